//! Tracks which tags were flushed, and so which entries are invalid (docs/internals/adr/0015).
//!
//! One counter numbers this process's tag flushes and refill tokens. An entry with tags stores the counter's value when
//! it is written: its *stamp*. The entry is *flushed* if one of its tags was flushed in its slot with a number above
//! that stamp. Commands, log records and scans then all treat the entry as absent. Replicas apply the same records in
//! the same order, so they reach the same result with their own numbers, and each member frees such entries without
//! writing a log record.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use ringmaster_ring::{Database, Slot, SlotRange};

use super::extension::Tag;
use super::watches::WatchEffect;
use super::{Entry, Key, Lane, index_in_lane};
use crate::slots::LaneSlots;

/// The most memory that one tag flush takes in the two maps of `FlushIndex`, whose nodes may be half empty.
pub(crate) const FLUSH_BYTES: usize = 128;

/// Shared by all lanes. A caller that records a flush must hold the lanes of its slots.
#[derive(Debug, Default)]
pub(crate) struct FlushedTags {
    counter: Arc<AtomicU64>,
    /// The number of the last flush.
    newest: AtomicU64,
    flushes: RwLock<FlushIndex>,
}

#[derive(Debug, Default)]
struct FlushIndex {
    numbers: BTreeMap<FlushScope, u64>,
    by_age: BTreeMap<u64, FlushScope>,
    /// Flush counts per bucket or database, keyed by [`Database::account`].
    by_account: BTreeMap<u8, AccountFlushes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FlushScope {
    db: Database,
    tag: Tag,
    first: Slot,
    last: Slot,
}

#[derive(Clone, Copy, Debug, Default)]
struct AccountFlushes {
    flushes: usize,
    /// The number of the most recent flush that has been forgotten.
    forgotten: u64,
}

impl FlushedTags {
    pub(crate) fn counter(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.counter)
    }

    /// The counter's current value, to store in an entry that is being written now. Only later flushes invalidate that
    /// entry.
    pub(super) fn stamp(&self) -> u64 {
        self.counter.load(Ordering::Relaxed)
    }

    pub(crate) fn newest(&self) -> u64 {
        self.newest.load(Ordering::Acquire)
    }

    pub(crate) fn record(&self, db: Database, tag: Tag, SlotRange { first, last }: SlotRange) {
        let mut flushes = self.flushes.write().unwrap_or_else(PoisonError::into_inner);
        let name = FlushScope { db, tag, first, last };
        let number = self.counter.fetch_add(1, Ordering::Relaxed) + 1;
        match flushes.numbers.insert(name, number) {
            Some(former) => drop(flushes.by_age.remove(&former)),
            None => flushes.by_account.entry(db.account()).or_default().flushes += 1,
        }
        flushes.by_age.insert(number, name);
        self.newest.store(number, Ordering::Release);
    }

    /// Whether a tag flush has invalidated the entry. For an entry without tags, this tests a single bit.
    #[inline]
    pub(crate) fn is_flushed(&self, entry: &Entry) -> bool {
        entry.may_be_extended() && self.is_extended_flushed(entry)
    }

    #[inline(never)]
    fn is_extended_flushed(&self, entry: &Entry) -> bool {
        let (extension, stamp) = entry.stamped_extension();
        !extension.tags.is_empty()
            && stamp < self.newest()
            && self.read().has_since(stamp, entry.db(), extension.tags, || entry.db().slot_of(entry.key()))
    }

    /// Whether one of these tags may have been flushed since the refill token `number` was issued for the key.
    pub(crate) fn voids(&self, number: u64, key: &Key<'_>, tags: &[Tag]) -> bool {
        if tags.is_empty() || number > self.newest() {
            return false;
        }
        let flushes = self.read();
        flushes.by_account.get(&key.db.account()).is_some_and(|account| account.forgotten > number)
            || flushes.has_since(number, key.db, tags, || key.slot)
    }

    /// How many flushes are stored.
    pub(crate) fn len(&self) -> usize {
        self.read().numbers.len()
    }

    pub(crate) fn len_of_db(&self, db: Database) -> usize {
        self.read().by_account.get(&db.account()).map_or(0, |account| account.flushes)
    }

    /// Forgets at most `count` flushes up to this number. The caller must have freed the entries that they invalidated.
    pub(crate) fn forget_through(&self, number: u64, count: usize) {
        let mut flushes = self.flushes.write().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..count {
            let Some(oldest) = flushes.by_age.first_entry().filter(|oldest| *oldest.key() <= number) else { break };
            let (forgotten, name) = oldest.remove_entry();
            flushes.numbers.remove(&name);
            let account = flushes.by_account.entry(name.db.account()).or_default();
            *account = AccountFlushes { flushes: account.flushes - 1, forgotten };
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, FlushIndex> {
        self.flushes.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FlushIndex {
    fn has_since(&self, since: u64, db: Database, tags: &[Tag], slot: impl Fn() -> Slot) -> bool {
        tags.iter().any(|&tag| {
            let at = |slot| FlushScope { db, tag, first: slot, last: slot };
            let mut candidates = self.numbers.range(at(Slot::FIRST)..=at(Slot::LAST));
            candidates.any(|(name, number)| *number > since && (name.first..=name.last).contains(&slot()))
        })
    }
}

impl Lane {
    /// Notifies the watchers of keys that have this tag. Call it before recording the flush.
    pub(crate) fn signal_flush(&mut self, db: Database, tag: Tag, slots: SlotRange) {
        self.notify_watchers(|lane, key| {
            let has_tag = lane.entry(key).is_some_and(|entry| entry.extension().tags.contains(&tag));
            if key.db == db && slots.contains(key.slot) && has_tag {
                WatchEffect::Changed
            } else {
                WatchEffect::Unaffected
            }
        });
    }

    /// The slots in which entries may have tags.
    pub(crate) fn tagged(&self) -> LaneSlots {
        self.tagged
    }

    /// Frees a slot's entries that tag flushes have invalidated, starting at the hash `from`. Examines at most `budget`
    /// entries, and subtracts them from `budget`. Returns the hash at which to resume, if entries remain.
    pub(crate) fn free_flushed(&mut self, slot: Slot, from: u64, budget: &mut usize) -> Option<u64> {
        let slot_index = index_in_lane(slot);
        let mut flushed = Vec::new();
        let mut has_tags = false;
        let mut next = None;
        for (hash, entry) in self.in_hash_order(slot, from) {
            if *budget == 0 {
                next = Some(hash);
                break;
            }
            *budget -= 1;
            if self.flushed_tags.is_flushed(entry) {
                flushed.push((entry.db(), hash, Box::<[u8]>::from(entry.key())));
            } else {
                has_tags |= !entry.extension().tags.is_empty();
            }
        }
        if from == 0 && next.is_none() && !has_tags {
            self.tagged = self.tagged.without(slot_index);
        }
        flushed.iter().for_each(|(db, hash, bytes)| self.remove(&Key { db: *db, slot, hash: *hash, bytes }));
        next
    }
}
