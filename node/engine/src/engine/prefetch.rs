//! Loading keys into the processor's caches before their requests are executed.
//!
//! A lookup is a chain of waits for memory. Here each link is asked for, for all keys, before any key's next link is read: so the keys of a batch wait
//! together, once for each link.

use std::sync::Mutex;

use ringmaster_ring::{Database, Slot};

use super::{Engine, Located};
use crate::keyspace::{Entry, Kind, Lane, SlotTable, Value, lane_of, place_of, prefetch};

/// How many keys are prefetched at once.
pub const PREFETCH_MAX: usize = 32;
/// Data of fewer bytes is near in any case: processors have caches of a megabyte or two. Tests have little data, and are to prefetch, too.
const NEAR_BYTES: u64 = if cfg!(debug_assertions) { 1 << 10 } else { 1 << 20 };
/// A longer argument is a value as a rule, and takes longer to hash than a wait for memory does.
const ELEMENT_BYTES_MAX: usize = 256;
const NOWHERE: Located = Located { db: Database::ZERO, slot: Slot::FIRST, hash: 0 };

impl Engine {
    /// Prefetches the first [`PREFETCH_MAX`] of these keys, for requests that are executed soon. Keys whose lanes are busy are left out.
    pub fn prefetch(&self, keys: impl Iterator<Item = Located>) {
        self.prefetch_lines::<2>(keys);
    }

    /// The same, and the elements that the requests name in large collections. `elements` has the keys again, each with the first and the last
    /// argument behind it: commands on hashes and sets name the element first, those on sorted sets last.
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

    /// The same as [`Engine::prefetch`] for items of memcached. Their flags and CAS values stand behind the value, which is often in a third cache line.
    pub fn prefetch_items(&self, keys: impl Iterator<Item = Located>) {
        self.prefetch_lines::<3>(keys);
    }

    /// Whether there is so much data that prefetching pays.
    pub fn is_far(&self) -> bool {
        self.used_bytes() >= NEAR_BYTES
    }

    /// Returns the kind of the first key's value, if that has its elements in a table.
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
        // The keys of a batch are alike as a rule, and short strings are not to pay for another look.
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

    /// Takes step 0 for all keys, then step 1 for those that said that another follows, and so on. Changes the order of the keys.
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
