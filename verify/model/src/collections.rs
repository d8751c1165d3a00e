//! Fixed-size collections, so that a whole state is `Copy` and cheap to hash.

#![allow(clippy::indexing_slicing, reason = "an index out of range is a bug in a model, and must stop the search")]

use std::ops::{Deref, DerefMut, Index, IndexMut};

/// One value for each ID below `N`, such as one for each member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Table<T, const N: usize>(pub(crate) [T; N]);

impl<T: Copy + Default, const N: usize> Default for Table<T, N> {
    fn default() -> Self {
        Self([T::default(); N])
    }
}

impl<T, const N: usize> Index<u8> for Table<T, N> {
    type Output = T;

    fn index(&self, id: u8) -> &T {
        &self.0[usize::from(id)]
    }
}

impl<T, const N: usize> IndexMut<u8> for Table<T, N> {
    fn index_mut(&mut self, id: u8) -> &mut T {
        &mut self.0[usize::from(id)]
    }
}

/// A list of at most `N` items. Unused elements hold the default value, so that they do not affect equality.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct List<T, const N: usize> {
    length: u8,
    items: [T; N],
}

impl<T: Copy + Default, const N: usize> Default for List<T, N> {
    fn default() -> Self {
        Self { length: 0, items: [T::default(); N] }
    }
}

impl<T: Copy + Default, const N: usize> List<T, N> {
    pub(crate) fn length(&self) -> u8 {
        self.length
    }

    /// Appends the item unless the list is full. Returns whether it did.
    pub(crate) fn push(&mut self, item: T) -> bool {
        let Some(element) = self.items.get_mut(usize::from(self.length)) else { return false };
        *element = item;
        self.length += 1;
        true
    }

    pub(crate) fn pop_first(&mut self) -> Option<T> {
        let first = *self.first()?;
        *self = self.iter().skip(1).copied().collect();
        Some(first)
    }

    pub(crate) fn retain(&mut self, keep: impl FnMut(&T) -> bool) {
        *self = self.iter().copied().filter(keep).collect();
    }
}

impl<T: Copy + Default, const N: usize> FromIterator<T> for List<T, N> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut list = Self::default();
        items.into_iter().for_each(|item| assert!(list.push(item), "more than {N} items"));
        list
    }
}

impl<T: std::hash::Hash, const N: usize> std::hash::Hash for List<T, N> {
    fn hash<H: std::hash::Hasher>(&self, hasher: &mut H) {
        (**self).hash(hasher);
    }
}

impl<T, const N: usize> Deref for List<T, N> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items[..usize::from(self.length)]
    }
}

impl<T, const N: usize> DerefMut for List<T, N> {
    fn deref_mut(&mut self) -> &mut [T] {
        &mut self.items[..usize::from(self.length)]
    }
}

/// The committed versions of the ring, starting with the oldest that some member still uses. It is never empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RingLog<R>(List<R, 8>);

impl<R: Copy + Default> RingLog<R> {
    pub(crate) fn new(first: R) -> Self {
        Self([first].into_iter().collect())
    }

    pub(crate) fn latest_index(&self) -> u8 {
        self.0.length - 1
    }

    pub(crate) fn latest(&self) -> &R {
        self.at(self.latest_index())
    }

    pub(crate) fn at(&self, index: u8) -> &R {
        &self.0.items[usize::from(index)]
    }

    pub(crate) fn all_mut(&mut self) -> &mut [R] {
        &mut self.0
    }

    /// Appends a ring version. Returns false if the log is full, which bounds how far a member can fall behind.
    pub(crate) fn commit(&mut self, ring: R) -> bool {
        self.0.push(ring)
    }

    pub(crate) fn forget_before(&mut self, index: u8) {
        self.0 = self.0.iter().skip(index.into()).copied().collect();
    }
}

/// A set of IDs below 8.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Set(u8);

impl Set {
    pub(crate) fn contains(self, id: u8) -> bool {
        self.0 & (1 << id) != 0
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn is_subset(self, other: Self) -> bool {
        self.without(other).is_empty()
    }

    pub(crate) fn insert(&mut self, id: u8) {
        self.0 |= 1 << id;
    }

    pub(crate) fn remove(&mut self, id: u8) {
        self.0 &= !(1 << id);
    }

    pub(crate) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(crate) fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

impl FromIterator<u8> for Set {
    fn from_iter<I: IntoIterator<Item = u8>>(ids: I) -> Self {
        Self(ids.into_iter().fold(0, |bits, id| bits | (1 << id)))
    }
}
