//! A field of a large hash, in one allocation.
//!
//! ```text
//! name │ value │ expiry (8, if there is room for one; 0 means none)
//! ```
//! The head of the [`Thin`] is the length of the name, and its top bit says whether there is room for an expiry.

use super::Pair;
use crate::invariant::OrBug;
use crate::keyspace::hash::Seed;
use crate::keyspace::prefetch::prefetch;
use crate::keyspace::table::{Element, POINTER_BYTES};
use crate::keyspace::thin::Thin;
use crate::keyspace::value::Item;
use crate::time::UnixMs;

/// Names are limited to 512 MiB, so their lengths leave this bit free.
const EXPIRY: u32 = 1 << 31;
const EXPIRY_BYTES: usize = size_of::<u64>();

pub(crate) type Field = Thin<u32>;

impl Field {
    pub(super) fn of(name: &[u8], value: &[u8]) -> Self {
        Self::new(name.len() as u32, &[name, value])
    }

    pub(super) fn name(&self) -> &[u8] {
        self.bytes().get(..self.name_len()).or_bug()
    }

    pub(super) fn pair(&self) -> Pair<'_> {
        (Item::Bytes(self.name()), Item::Bytes(self.value()))
    }

    pub(super) fn expiry(&self) -> Option<UnixMs> {
        let at = self.bytes().last_chunk().filter(|_| self.has_room_for_expiry())?;
        Some(u64::from_le_bytes(*at)).filter(|at| *at > 0).map(UnixMs)
    }

    /// The memory that the field takes in a table.
    pub(super) fn accounted_bytes(&self) -> usize {
        Self::allocated(self.bytes().len()) + POINTER_BYTES
    }

    /// The field must not have an expiry.
    pub(super) fn set_value(&mut self, value: &[u8]) {
        let old = self.name_len()..self.name_len() + self.value().len();
        match self.bytes_mut().and_then(|bytes| bytes.get_mut(old)).filter(|old| old.len() == value.len()) {
            Some(old) => old.copy_from_slice(value),
            None => self.replace(Self::of(self.name(), value)),
        }
    }

    /// `at` must not be time 0. A cleared expiry keeps its room, because HSETEX clears one before it sets the next.
    pub(super) fn set_expiry(&mut self, at: Option<UnixMs>) {
        let at = at.map_or(0, |at| at.0).to_le_bytes();
        let has_room = self.has_room_for_expiry();
        match self.bytes_mut().filter(|_| has_room).and_then(|bytes| bytes.last_chunk_mut()) {
            Some(old) => *old = at,
            None => self.replace(Self::new(self.head() | EXPIRY, &[self.name(), self.value(), &at])),
        }
    }

    /// Frees the room for an expiry. The field must not have one.
    pub(super) fn shrink_to_fit(&mut self) {
        if self.has_room_for_expiry() {
            self.replace(Self::of(self.name(), self.value()));
        }
    }

    fn name_len(&self) -> usize {
        (self.head() & !EXPIRY) as usize
    }

    fn has_room_for_expiry(&self) -> bool {
        self.head() & EXPIRY != 0
    }

    fn value(&self) -> &[u8] {
        let end = self.bytes().len() - if self.has_room_for_expiry() { EXPIRY_BYTES } else { 0 };
        self.bytes().get(self.name_len()..end).or_bug()
    }

    /// Points this handle at another allocation, and keeps the hash bits that the table stored in it.
    fn replace(&mut self, mut other: Self) {
        other.set_tag(self.tag());
        *self = other;
    }
}

impl Element for Field {
    fn hash(&self, seed: Seed) -> u64 {
        seed.hash(self.name())
    }

    fn prefetch_hashed(&self) {
        prefetch(self.as_ptr());
    }

    fn tag(&self) -> u16 {
        self.tag()
    }

    fn set_tag(&mut self, tag: u16) {
        self.set_tag(tag);
    }
}
