//! Loads keys into the CPU caches before their requests are executed.
//!
//! A lookup is a chain of dependent cache misses. This module prefetches one step of the chain for all keys of a batch
//! before it reads the next step for any key. So the misses of a batch overlap, and the batch waits only once per step.

use std::sync::Mutex;

use ringmaster_ring::{Database, Slot};

use super::{Engine, Located};
use crate::keyspace::{Entry, Kind, Lane, SlotTable, Value, lane_of, place_of, prefetch};

/// How many keys are prefetched at once.
pub const PREFETCH_MAX: usize = 32;
/// Less data than this stays in the CPU caches anyway, which hold a megabyte or two. Debug builds use a low threshold,
/// so that tests with little data prefetch too.
const NEAR_BYTES: u64 = if cfg!(debug_assertions) { 1 << 10 } else { 1 << 20 };
/// A longer argument is usually a value, and hashing it takes longer than a cache miss.
const ELEMENT_BYTES_MAX: usize = 256;
const NOWHERE: Located = Located { db: Database::ZERO, slot: Slot::FIRST, hash: 0 };

impl Engine {
    /// Prefetches the first [`PREFETCH_MAX`] of these keys, for requests that are executed soon. Keys in busy lanes are
    /// skipped.
    pub fn prefetch(&self, keys: impl Iterator<Item = Located>) {
        self.prefetch_lines::<2>(keys);
    }

    /// Like [`Engine::prefetch`], and also prefetches the elements that the requests name in large collections.
    /// `elements` repeats the keys, each with the first and the last argument after it: hash and set commands name the
    /// element first, sorted set commands last.
    pub fn prefetch_requests<'a>(
        &self,
        keys: impl Iterator<Item = Located>,
        elements: impl Iterator<Item = (Located, [&'a [u8]; 2])>,
    ) {
        if let Some(kind) = self.prefetch_lines::<2>(keys) {
            self.prefetch_elements(elements.map(|(key, [first, last])| match kind {
                Kind::SortedSet => (key, last),
                _ => (key, first),
            }));
        }
    }

    /// Like [`Engine::prefetch`], for memcached items. Their flags and CAS values are stored after the value, often in
    /// a third cache line.
    pub fn prefetch_items(&self, keys: impl Iterator<Item = Located>) {
        self.prefetch_lines::<3>(keys);
    }

    /// Whether the data is large enough for prefetching to pay off.
    pub fn is_far(&self) -> bool {
        self.used_bytes() >= NEAR_BYTES
    }

    /// Prefetches `LINES` cache lines of each key's entry. Returns the type of the first key's value, if that value
    /// keeps its elements in a hash table.
    fn prefetch_lines<const LINES: usize>(&self, keys: impl Iterator<Item = Located>) -> Option<Kind> {
        if !self.is_far() {
            return None;
        }
        let (mut places, mut count) = ([(NOWHERE, ()); PREFETCH_MAX], 0);
        for (place, key) in places.iter_mut().zip(keys) {
            (*place, count) = ((key, ()), count + 1);
            if let Some(tables) = self.tables_at.get(lane_of(key.slot)) {
                let offset = place_of(key.slot) * size_of::<SlotTable>();
                prefetch(std::ptr::without_provenance::<SlotTable>(tables.wrapping_add(offset)));
            }
        }
        let keys = places.get_mut(..count)?;
        let first = *keys.first()?;
        self.in_steps(keys, |lane, (Located { db, slot, hash }, ()), step| lane.prefetch_place(db, slot, hash, step));
        self.in_steps(keys, |lane, (key, ()), _| {
            likely_entry(lane, key).into_iter().for_each(|entry| entry.prefetch(LINES));
            false
        });
        let to_value = |lane: &Lane, (key, ()), step| likely_value(lane, key).is_some_and(|value| value.prefetch(step));
        // The keys of a batch are usually alike. Test only the first, so that short strings do not pay for another
        // pass.
        if !self.take_step(first, 0, to_value) {
            return None;
        }
        self.in_steps(keys, to_value);
        let lane = self.lanes.get(lane_of(first.0.slot))?.try_lock().ok()?;
        likely_value(&lane, first.0).filter(|value| value.has_table()).map(|value| value.view().kind())
    }

    fn prefetch_elements<'a>(&self, elements: impl Iterator<Item = (Located, &'a [u8])>) {
        let (mut places, mut count) = ([(NOWHERE, 0); PREFETCH_MAX], 0);
        let elements = elements.filter(|(_, element)| element.len() <= ELEMENT_BYTES_MAX);
        for (place, (key, element)) in places.iter_mut().zip(elements) {
            (*place, count) = ((key, self.seed.hash(element)), count + 1);
        }
        let elements = places.get_mut(..count).unwrap_or_default();
        self.in_steps(elements, |lane, (key, hash), step| {
            likely_value(lane, key).is_some_and(|value| value.prefetch_place(hash, step))
        });
        self.in_steps(elements, |lane, (key, hash), _| {
            likely_value(lane, key).into_iter().for_each(|value| value.prefetch_element(hash));
            false
        });
    }

    /// Calls `action` with step 0 for all keys, then with step 1 for the keys for which it returned `true`, and so on.
    /// Reorders the keys.
    #[inline(always)]
    fn in_steps<T: Copy>(&self, mut keys: &mut [(Located, T)], take: impl Fn(&Lane, (Located, T), u8) -> bool) {
        let mut step = 0;
        while !keys.is_empty() {
            let mut left = 0;
            for at in 0..keys.len() {
                let goes_on = keys.get(at).is_some_and(|key| self.take_step(*key, step, &take));
                keys.swap(left, at);
                left += usize::from(goes_on);
            }
            (keys, step) = (keys.get_mut(..left).unwrap_or_default(), step + 1);
        }
    }

    #[inline(always)]
    fn take_step<T>(&self, key: (Located, T), step: u8, take: impl Fn(&Lane, (Located, T), u8) -> bool) -> bool {
        matches!(self.lanes.get(lane_of(key.0.slot)).map(Mutex::try_lock), Some(Ok(lane)) if take(&lane, key, step))
    }
}

#[inline(always)]
fn likely_entry(lane: &Lane, Located { db, slot, hash }: Located) -> Option<&Entry> {
    lane.likely_entry(db, slot, hash)
}

#[inline(always)]
fn likely_value(lane: &Lane, key: Located) -> Option<&Value> {
    likely_entry(lane, key)?.value_apart()
}
