//! Limits how many clusters are reconciled at a time, overall and in each namespace.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// How many clusters are reconciled at the same time. The others wait in FIFO order.
const TURNS: usize = 32;
/// One namespace gets at most this many turns (concurrent reconciliations), so that its slow members cannot block other
/// namespaces.
const TURNS_PER_NAMESPACE: usize = 8;

#[derive(Debug)]
pub(crate) struct Turns {
    all: Semaphore,
    /// The namespaces in which a cluster has a turn or waits for one.
    namespaces: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl Turns {
    pub(crate) fn new() -> Self {
        Self { all: Semaphore::new(TURNS), namespaces: Mutex::default() }
    }

    /// Waits for a turn, which lasts until the result is dropped. The semaphores are never closed.
    pub(super) async fn take(&self, namespace: &str) -> Option<(OwnedSemaphorePermit, SemaphorePermit<'_>)> {
        let in_namespace = self.of_namespace(namespace).acquire_owned().await.ok()?;
        Some((in_namespace, self.all.acquire().await.ok()?))
    }

    fn of_namespace(&self, namespace: &str) -> Arc<Semaphore> {
        let mut namespaces = self.namespaces.lock().unwrap_or_else(PoisonError::into_inner);
        namespaces.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            namespaces.retain(|_, turns| turns.strong_count() > 0);
            let turns = Arc::new(Semaphore::new(TURNS_PER_NAMESPACE));
            namespaces.insert(namespace.to_owned(), Arc::downgrade(&turns));
            turns
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_busy_namespace_leaves_turns_for_the_others() {
        let turns = Turns::new();
        let take_all = |namespace| std::iter::from_fn(|| turns.take(namespace).now_or_never()).collect::<Vec<_>>();
        let held = ["a", "b", "c", "d", "e"].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [8, 8, 8, 8, 0]);
        drop(held);
        assert_eq!(take_all("e").len(), TURNS_PER_NAMESPACE);
    }
}
