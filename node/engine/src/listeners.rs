//! A list of callbacks that can be registered while the engine is in use.

use std::fmt;
use std::sync::OnceLock;

/// Listeners in order of registration. None is ever removed: a process registers one, plus one each time it restarts
/// with its existing data. Calling them takes no lock.
pub(crate) struct Listeners<F: ?Sized>(OnceLock<Box<ListenerNode<F>>>);

struct ListenerNode<F: ?Sized> {
    listener: Box<F>,
    next: Listeners<F>,
}

impl<F: ?Sized> Listeners<F> {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    pub(crate) fn add(&self, listener: Box<F>) {
        let mut node = Box::new(ListenerNode { listener, next: Self::new() });
        let mut end = self;
        while let Err(rejected) = end.0.set(node) {
            node = rejected;
            let Some(last) = end.0.get() else { return };
            end = &last.next;
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &F> {
        std::iter::successors(self.0.get(), |node| node.next.0.get()).map(|node| &*node.listener)
    }
}

impl<F: ?Sized> Default for Listeners<F> {
    fn default() -> Self {
        Self::new()
    }
}

impl<F: ?Sized> fmt::Debug for Listeners<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Listeners({})", self.iter().count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_listeners_are_called_in_order_of_registration() {
        let listeners: Listeners<dyn Fn(u32) -> u32> = Listeners::new();
        assert_eq!(listeners.iter().count(), 0);
        listeners.add(Box::new(|n| n + 1));
        listeners.add(Box::new(|n| n + 2));
        listeners.add(Box::new(|n| n + 3));
        assert_eq!(listeners.iter().map(|listener| listener(10)).collect::<Vec<_>>(), [11, 12, 13]);
    }
}
