//! Loads keys into the CPU caches before their requests are executed.
//!
//! A lookup is a chain of dependent cache misses. This module prefetches one step of the chain for all keys of a batch
//! before it reads the next step for any key. So the misses of a batch overlap, and the batch waits only once per step.

use std::sync::Mutex;

use ringmaster_ring::{Database, Slot};

use super::{Engine, KeyLocation, LaneLocks, Txn};
use crate::invariant::OrBug;
use crate::keyspace::{Entry, Key, Kind, Lane, SlotTable, Value, index_in_lane, lane_of, prefetch};

/// How many keys are prefetched at once.
pub const PREFETCH_MAX: usize = 32;
/// A request with fewer keys does not prefetch them.
const REQUEST_KEYS_MIN: usize = 4;
/// Less data than this stays in the CPU caches anyway, which hold a megabyte or two. Debug builds use a low threshold,
/// so that tests with little data prefetch too.
const CPU_CACHE_BYTES: u64 = if cfg!(debug_assertions) { 1 << 10 } else { 1 << 20 };
/// A longer argument is usually a value, and hashing it takes longer than a cache miss.
const ELEMENT_BYTES_MAX: usize = 256;
const PLACEHOLDER: KeyLocation = KeyLocation { db: Database::ZERO, slot: Slot::FIRST, hash: 0 };

impl Engine {
    /// Prefetches the first [`PREFETCH_MAX`] of these keys, for requests that are executed soon. Keys in busy lanes are
    /// skipped.
    pub fn prefetch(&self, keys: impl Iterator<Item = KeyLocation>) {
        self.prefetch_lines::<2>(keys);
    }

    /// Like [`Engine::prefetch`], and also prefetches the elements that the requests name in large collections.
    /// `elements` repeats the keys, each with the first and the last argument after it: hash and set commands name the
    /// element first, sorted set commands last.
    pub fn prefetch_requests<'a>(
        &self,
        keys: impl Iterator<Item = KeyLocation>,
        elements: impl Iterator<Item = (KeyLocation, [&'a [u8]; 2])>,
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
    pub fn prefetch_items(&self, keys: impl Iterator<Item = KeyLocation>) {
        self.prefetch_lines::<3>(keys);
    }

    /// Whether the data is large enough for prefetching to pay off.
    pub fn should_prefetch(&self) -> bool {
        self.used_bytes() >= CPU_CACHE_BYTES
    }

    /// Prefetches `LINES` cache lines of each key's entry. Returns the type of the first key's value, if that value
    /// keeps its elements in a hash table.
    fn prefetch_lines<const LINES: usize>(&self, keys: impl Iterator<Item = KeyLocation>) -> Option<Kind> {
        if !self.should_prefetch() {
            return None;
        }
        let mut batch = [(PLACEHOLDER, ()); PREFETCH_MAX];
        let mut count = 0;
        for (item, key) in batch.iter_mut().zip(keys) {
            (*item, count) = ((key, ()), count + 1);
            self.lanes.prefetch_table(key.slot);
        }
        let keys = batch.get_mut(..count)?;
        let first = *keys.first()?;
        self.lanes.run_steps(keys, |lane, (KeyLocation { db, slot, hash }, ()), step| {
            lane.prefetch_lookup(db, slot, hash, step)
        });
        self.lanes.run_steps(keys, |lane, (key, ()), _| {
            likely_entry(lane, key).into_iter().for_each(|entry| entry.prefetch(LINES));
            false
        });
        let prefetch_value =
            |lane: &Lane, (key, ()), step| likely_value(lane, key).is_some_and(|value| value.prefetch(step));
        // The keys of a batch are usually alike. Test only the first, so that short strings do not pay for another
        // pass.
        if !self.lanes.run_step(first, 0, prefetch_value) {
            return None;
        }
        self.lanes.run_steps(keys, prefetch_value);
        let lane = self.lanes.mutexes.get(lane_of(first.0.slot))?.try_lock().ok()?;
        likely_value(&lane, first.0).filter(|value| value.has_table()).map(|value| value.view().kind())
    }

    fn prefetch_elements<'a>(&self, elements: impl Iterator<Item = (KeyLocation, &'a [u8])>) {
        let mut batch = [(PLACEHOLDER, 0); PREFETCH_MAX];
        let mut count = 0;
        let elements = elements.filter(|(_, element)| element.len() <= ELEMENT_BYTES_MAX);
        for (item, (key, element)) in batch.iter_mut().zip(elements) {
            (*item, count) = ((key, self.seed.hash(element)), count + 1);
        }
        let elements = batch.get_mut(..count).or_bug();
        self.lanes.run_steps(elements, |lane, (key, hash), step| {
            likely_value(lane, key).is_some_and(|value| value.prefetch_lookup(hash, step))
        });
        self.lanes.run_steps(elements, |lane, (key, hash), _| {
            likely_value(lane, key).into_iter().for_each(|value| value.prefetch_element(hash));
            false
        });
    }
}

impl Txn<'_> {
    /// Calls `visit` with the key of each item. The keys of a batch are prefetched together, so that their cache misses
    /// overlap.
    pub(crate) fn for_each_key<'k, T>(
        &mut self,
        items: &[T],
        name_of: impl Fn(&T) -> &'k [u8],
        mut visit: impl FnMut(&mut Self, &Key<'k>, &T),
    ) {
        if items.len() < REQUEST_KEYS_MIN || !self.engine.should_prefetch() {
            return items.iter().for_each(|item| visit(self, &self.key(name_of(item)), item));
        }
        for batch in items.chunks(PREFETCH_MAX) {
            let keys: Vec<_> = batch.iter().map(|item| self.key(name_of(item))).collect();
            self.prefetch_held(&keys);
            keys.iter().zip(batch).for_each(|(key, item)| visit(self, key, item));
        }
    }

    /// Like [`Engine::prefetch`], for keys whose lanes this execution holds.
    fn prefetch_held(&self, keys: &[Key<'_>]) {
        keys.iter().for_each(|key| self.engine.lanes.prefetch_table(key.slot));
        let mut in_lanes: Vec<_> = keys.iter().map(|key| (self.lane(key), key)).collect();
        in_steps(&mut in_lanes, |(lane, key), step| lane.prefetch_lookup(key.db, key.slot, key.hash, step));
        let entries = in_lanes.iter().filter_map(|(lane, key)| lane.likely_entry(key.db, key.slot, key.hash));
        entries.for_each(|entry| entry.prefetch(2));
    }
}

impl LaneLocks {
    #[inline]
    fn prefetch_table(&self, slot: Slot) {
        if let Some(tables) = self.table_addrs.get(lane_of(slot)) {
            let offset = index_in_lane(slot) * size_of::<SlotTable>();
            prefetch(std::ptr::without_provenance::<SlotTable>(tables.wrapping_add(offset)));
        }
    }

    /// Runs [`in_steps`] for the keys whose lanes are free.
    #[inline(always)]
    fn run_steps<T: Copy>(&self, keys: &mut [(KeyLocation, T)], action: impl Fn(&Lane, (KeyLocation, T), u8) -> bool) {
        in_steps(keys, |key, step| self.run_step(key, step, &action));
    }

    #[inline(always)]
    fn run_step<T>(
        &self,
        key: (KeyLocation, T),
        step: u8,
        action: impl Fn(&Lane, (KeyLocation, T), u8) -> bool,
    ) -> bool {
        matches!(self.mutexes.get(lane_of(key.0.slot)).map(Mutex::try_lock), Some(Ok(lane)) if action(&lane, key, step))
    }
}

/// Calls `action` with step 0 for all keys, then with step 1 for the keys for which it returned `true`, and so on.
/// Reorders the keys.
#[inline(always)]
fn in_steps<T: Copy>(mut keys: &mut [T], action: impl Fn(T, u8) -> bool) {
    let mut step = 0;
    while !keys.is_empty() {
        let mut left = 0;
        for at in 0..keys.len() {
            let has_next = keys.get(at).is_some_and(|key| action(*key, step));
            keys.swap(left, at);
            left += usize::from(has_next);
        }
        (keys, step) = (keys.get_mut(..left).or_bug(), step + 1);
    }
}

#[inline(always)]
fn likely_entry(lane: &Lane, KeyLocation { db, slot, hash }: KeyLocation) -> Option<&Entry> {
    lane.likely_entry(db, slot, hash)
}

#[inline(always)]
fn likely_value(lane: &Lane, key: KeyLocation) -> Option<&Value> {
    likely_entry(lane, key)?.heap_value()
}
