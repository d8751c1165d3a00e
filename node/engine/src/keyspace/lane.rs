//! A lane: the tables of 64 slots, and their counts of keys, memory and expiry times.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use ringmaster_ring::{Database, Seq, Slot};

use super::buckets::{BucketTables, BucketTallies, is_bucket};
use super::change::may_unblock;
use super::cold::{Cold, ColdCounts, ColdTally};
use super::databases::Deferred;
use super::entry::Entry;
use super::extension::Extension;
use super::garbage::Garbage;
use super::hash::{Rng, Seed};
use super::hints::HintQueue;
use super::indexes::{SearchIndex, Transition};
use super::key_counts::{KeyCounts, SharedCounts};
use super::preimages::Reader;
use super::queues::Ghosts;
use super::table::HashTable;
use super::tags::FlushedTags;
use super::tokens::Tokens;
use super::usage::{Usage, UsageKind};
use super::waiting::BlockedQueues;
use super::watches::{WatchEffect, Watches};
use super::{Eviction, Key, SLOTS_PER_LANE, index_in_lane};
use crate::dictionary::Dictionaries;
use crate::record::{BadRecord, Change, RecordWriter};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

#[derive(Debug)]
pub(crate) struct Lane {
    /// The tables that databases 0 to 15 share.
    pub(super) slots: Box<[SlotTable]>,
    pub(super) buckets: BucketTables,
    pub(super) flushed_tags: Arc<FlushedTags>,
    pub(crate) dictionaries: Arc<Dictionaries>,
    /// The slots in which entries may have tags.
    pub(super) tagged: LaneSlots,
    /// The sequence number of the last log record that touched this lane, not counting imports (`imported_seq`).
    /// Replies to reads wait until that record is committed.
    pub(crate) last_seq: Seq,
    /// The last log record in which this primary imported migrating slots' data into this lane, or compressed strings
    /// again. Reads need not wait for it: imported slots are served only once every in-sync copy has it (rule M4).
    pub(crate) imported_seq: Seq,
    pub(crate) rng: Rng,
    pub(crate) eviction: Eviction,
    pub(super) ghosts: Ghosts,
    pub(super) hints: Arc<HintQueue>,
    /// The changes that the thread holding the lane's lock has made and not yet appended to the log.
    pub(crate) record: RecordWriter,
    pub(crate) garbage: Garbage,
    pub(crate) waiting: BlockedQueues,
    pub(crate) tokens: Tokens,
    /// A lower bound on the expiry times in this lane.
    pub(super) next_expiry: UnixMs,
    /// The expiry sweeps in progress, by table (see [`sweep_of`]): the hash at which to resume, and the earliest expiry
    /// among the entries already swept.
    pub(super) sweeps: BTreeMap<(Database, usize), (u64, UnixMs)>,
    pub(super) seed: Seed,
    pub(super) used_bytes: usize,
    pub(super) cold: ColdCounts,
    len: usize,
    pub(super) volatile: usize,
    pub(super) counts: SharedCounts,
    pub(super) deferred: Option<Deferred>,
    pub(super) watches: Watches,
    /// The exports in progress.
    pub(super) readers: Vec<Reader>,
    /// The search indexes that can have keys in this lane.
    pub(super) indexes: BTreeMap<Database, Vec<Arc<SearchIndex>>>,
    /// There may be watches, readers or indexes. Usually false, so a write checks only this.
    pub(super) is_observed: bool,
}

/// State shared by all lanes of an engine.
#[derive(Debug, Default)]
pub(crate) struct LaneShared {
    pub(crate) flushed_tags: Arc<FlushedTags>,
    pub(crate) tallies: Arc<BucketTallies>,
    pub(crate) cold: Arc<ColdTally>,
    pub(crate) hints: Arc<HintQueue>,
}

/// One slot's entries. The struct fills exactly one cache line, so a lookup takes at most one cache miss on it.
#[derive(Debug)]
#[repr(align(64))]
pub(crate) struct SlotTable {
    /// `entries.tally` counts the entries that have an expiry.
    pub(super) entries: HashTable<Entry>,
    /// The memory used by the entries, tracked so that a slot of any size can be removed in constant time.
    pub(super) used_bytes: usize,
    /// A lower bound on the expiry times in this slot.
    pub(super) next_expiry: UnixMs,
}

const _: () = assert!(size_of::<SlotTable>() == 64);

impl Default for SlotTable {
    fn default() -> Self {
        Self { entries: HashTable::default(), used_bytes: 0, next_expiry: UnixMs(u64::MAX) }
    }
}

impl Lane {
    pub(crate) fn new(seed: Seed, eviction: Eviction, number: usize, tokens: Tokens, shared: &LaneShared) -> Self {
        let Seed([k0, _]) = seed;
        Self {
            slots: (0..SLOTS_PER_LANE).map(|_| SlotTable::default()).collect(),
            buckets: BucketTables::new(Arc::clone(&shared.tallies)),
            flushed_tags: Arc::clone(&shared.flushed_tags),
            dictionaries: Arc::default(),
            tagged: LaneSlots::NONE,
            last_seq: Seq(0),
            imported_seq: Seq(0),
            rng: Rng::new(k0.wrapping_add(number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            eviction,
            ghosts: Ghosts::default(),
            hints: Arc::clone(&shared.hints),
            record: RecordWriter::default(),
            garbage: Garbage::default(),
            waiting: BlockedQueues::default(),
            tokens,
            next_expiry: UnixMs(u64::MAX),
            sweeps: BTreeMap::new(),
            seed,
            used_bytes: 0,
            cold: ColdCounts::new(Arc::clone(&shared.cold)),
            len: 0,
            volatile: 0,
            counts: SharedCounts::new(),
            deferred: None,
            watches: Watches::default(),
            readers: Vec::new(),
            indexes: BTreeMap::new(),
            is_observed: false,
        }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The entry of a key, expired or not. An entry that a tag flush has invalidated counts as absent.
    pub(crate) fn entry(&self, key: &Key<'_>) -> Option<&Entry> {
        debug_assert!(self.deferred.is_none(), "{key:?} is read before {:?}", self.deferred);
        let entry = self.entries(key.db, key.slot)?.get(key.hash, |entry| entry.has_key(key.db, key.bytes));
        entry.filter(|entry| !self.is_flushed(entry))
    }

    /// The entry of a key that has not expired.
    pub(crate) fn live(&self, key: &Key<'_>, now: UnixMs) -> Option<&Entry> {
        self.entry(key).filter(|entry| !entry.is_expired(now))
    }

    /// The address of the lane's array of slot tables, which is stable for the life of the lane.
    pub(crate) fn tables_addr(&self) -> usize {
        self.slots.as_ptr().addr()
    }

    /// Prefetches one step of a lookup in a slot's table: see [`HashTable::prefetch`].
    pub(crate) fn prefetch_lookup(&self, db: Database, slot: Slot, hash: u64, step: u8) -> bool {
        self.entries(db, slot).is_some_and(|entries| entries.prefetch(hash, step))
    }

    /// The entry that most likely belongs to a key with this hash. Finding it reads no entry's memory.
    pub(crate) fn likely_entry(&self, db: Database, slot: Slot, hash: u64) -> Option<&Entry> {
        self.entries(db, slot)?.get(hash, |_| true)
    }

    /// A lower bound on the expiry times in this lane.
    pub(crate) fn next_expiry(&self) -> UnixMs {
        self.next_expiry
    }

    /// Whether any key in this lane may have expired. Cheap, and false positives are rare.
    pub(crate) fn may_have_expired(&self, now: UnixMs) -> bool {
        self.next_expiry <= now
    }

    /// Registers `changed` to be set when the key changes, unless the watcher has dropped it by then. Returns the key's
    /// expiry, if it has one.
    pub(crate) fn watch(&mut self, key: &Key<'_>, changed: &Arc<AtomicBool>, now: UnixMs) -> Option<UnixMs> {
        let found_expired = self.entry(key).is_some_and(|entry| entry.is_expired(now));
        self.watches.add(key, changed, found_expired);
        self.is_observed = true;
        self.live(key, now)?.expires_at()
    }

    /// Invalidates a key's refill tokens, which permit clients to store its value after a cache miss. A request that is
    /// waiting for the refill gets the next token.
    #[inline]
    pub(crate) fn void_tokens(&mut self, key: &Key<'_>) {
        if self.tokens.void(key) && !self.waiting.is_empty() {
            self.waiting.touch(key);
        }
    }

    /// Empties slots whose keys now belong to another shard, or that another shard will send again. Changes to those
    /// keys can no longer be observed here, so their watches fire and their refill tokens are invalidated.
    pub(crate) fn clear_slots(&mut self, among: LaneSlots) {
        self.abandon_slots(among);
        self.tokens.void_where(|_, slot| among.contains(slot));
        self.watches.notify_all(|db, bytes| match among.contains(db.slot_of(bytes)) {
            true => WatchEffect::Changed,
            false => WatchEffect::Unaffected,
        });
        self.drop_indexes(|index| index.db.slot().is_some_and(|slot| among.contains(slot)));
        self.rebuild_indexes(|db| db.slot().is_none());
        self.take_tables(among);
    }

    /// The sequence number of the last log record that touched this lane, including imports.
    pub(crate) fn changed_seq(&self) -> Seq {
        self.last_seq.max(self.imported_seq)
    }

    /// Removes whole slots, in a time that does not depend on their size.
    pub(super) fn take_tables(&mut self, among: LaneSlots) {
        let buckets: Vec<Database> = self.buckets.by_db.keys().copied().collect();
        buckets.into_iter().for_each(|db| self.take_bucket(db, among));
        self.take_shared(among);
    }

    pub(super) fn take_shared(&mut self, among: LaneSlots) {
        let taken = among.and(self.counts.occupied);
        for slot_index in taken.indexes() {
            if let Some(table) = self.slots.get_mut(slot_index).map(std::mem::take) {
                self.subtract_table(sweep_of(Database::ZERO, slot_index), &table);
                self.counts.remove_table(slot_index, &table);
                self.cold.remove_all(slot_index);
                self.garbage.add_table(table);
            }
        }
        if self.len == 0 {
            self.next_expiry = UnixMs(u64::MAX);
        } else if taken != LaneSlots::NONE {
            self.next_expiry = self.earliest_expiry();
        }
    }

    pub(super) fn take_bucket(&mut self, db: Database, among: LaneSlots) {
        let (slots, tables) = self.buckets.take(db, among);
        slots.indexes().zip(&tables).for_each(|(slot_index, table)| self.subtract_table((db, slot_index), table));
        self.garbage.add_tables(tables);
    }

    /// Subtracts a removed table from the lane's counters.
    fn subtract_table(&mut self, sweep: (Database, usize), table: &SlotTable) {
        self.used_bytes -= table.used_bytes;
        self.len -= table.entries.len();
        self.ghosts.shrink_for(self.len);
        self.volatile -= table.entries.tally as usize;
        self.sweeps.remove(&sweep);
    }

    pub(crate) fn digest(&self, slot: Slot) -> u64 {
        let entries = self.in_hash_order(slot, 0).filter(|(_, entry)| !self.is_flushed(entry));
        entries.fold(0, |sum, (_, entry)| sum.wrapping_add(entry.digest()))
    }

    /// The tag flush counter to store in an entry that is being written now, or 0 if it has no tags.
    pub(super) fn stamp(&mut self, key: &Key<'_>, extension: &Extension<'_>) -> u64 {
        if extension.tags.is_empty() {
            return 0;
        }
        self.tagged = self.tagged.with(index_in_lane(key.slot));
        self.flushed_tags.stamp()
    }

    /// Modifies an entry, which must exist.
    pub(super) fn change_present(
        &mut self,
        key: &Key<'_>,
        now: UnixMs,
        change: impl FnOnce(&mut Entry) -> Result<(), BadRecord>,
    ) -> Result<(), BadRecord> {
        if self.entry(key).is_none() {
            return Err(BadRecord::Diverged);
        }
        // Expiry also calls this function, so the change does not count as a use of the key for eviction. A command
        // that should count as a use has already read the key.
        self.change_entry(key, now, false, || Entry::string(key.db, key.bytes, b"", None), change)
    }

    /// Modifies an entry, or creates it if it is missing. This counts as a use of the key, on every copy of the shard.
    pub(super) fn change(
        &mut self,
        key: &Key<'_>,
        now: UnixMs,
        create: impl FnOnce() -> Entry,
        change: impl FnOnce(&mut Entry) -> Result<(), BadRecord>,
    ) -> Result<(), BadRecord> {
        self.change_entry(key, now, true, create, change)
    }

    /// Modifies or creates an entry, and updates the counters.
    fn change_entry(
        &mut self,
        key: &Key<'_>,
        now: UnixMs,
        is_use: bool,
        create: impl FnOnce() -> Entry,
        change: impl FnOnce(&mut Entry) -> Result<(), BadRecord>,
    ) -> Result<(), BadRecord> {
        debug_assert!(self.deferred.is_none(), "{key:?} is written before {:?}", self.deferred);
        let slot_index = index_in_lane(key.slot);
        let kind = self.eviction.usage_kind();
        if is_bucket(key.db) {
            self.used_bytes += self.buckets.ensure_table(key.db, slot_index);
        }
        let Some(table) = table_of(&mut self.slots, &mut self.buckets, key) else { return Ok(()) };
        let is_match = |entry: &Entry| entry.has_key(key.db, key.bytes);
        let (before_bytes, was_volatile, expires_at, bytes) = match table.entries.get_mut(key.hash, is_match) {
            Some(entry) => {
                let before = entry.bytes();
                let was_volatile = entry.expires_at().is_some();
                let saved_bytes = entry.cold().map(Cold::saved_bytes);
                if self.flushed_tags.is_flushed(entry) {
                    self.garbage.extend(entry.replace(create()).take_slow_value());
                } else {
                    change(entry)?;
                }
                if is_use {
                    entry.set_usage(entry.usage().written(kind, now, || self.rng.next()));
                }
                if let Some(saved_bytes) = saved_bytes.filter(|_| entry.cold().is_none()) {
                    self.cold.remove(slot_index, saved_bytes);
                }
                (before, was_volatile, entry.expires_at(), entry.bytes())
            }
            None => {
                let mut entry = create();
                entry.set_usage(Usage::first(kind, now));
                if kind == UsageKind::Queue && self.ghosts.take(key.hash) {
                    entry.set_usage(Usage::queued(now, true, 0));
                }
                self.len += 1;
                if !is_bucket(key.db) {
                    self.counts.change(key.db, slot_index, KeyCounts::default(), KeyCounts::one(false));
                    self.counts.occupied = self.counts.occupied.with(slot_index);
                }
                let after = (0, false, entry.expires_at(), entry.bytes());
                table.entries.insert(self.seed, key.hash, entry);
                after
            }
        };
        // Most writes change neither the size nor the expiry, and then the slot's cache line is not dirtied.
        if bytes != before_bytes {
            self.used_bytes = self.used_bytes + bytes - before_bytes;
            table.used_bytes = table.used_bytes + bytes - before_bytes;
        }
        if expires_at.is_some() != was_volatile {
            self.volatile = self.volatile + usize::from(expires_at.is_some()) - usize::from(was_volatile);
            table.entries.tally = table.entries.tally + u32::from(expires_at.is_some()) - u32::from(was_volatile);
            if !is_bucket(key.db) {
                self.counts.change(key.db, slot_index, KeyCounts::one(was_volatile), KeyCounts::one(!was_volatile));
            }
        }
        if let Some(at) = expires_at {
            table.next_expiry = table.next_expiry.min(at);
            self.schedule_lane_expiry(key, at);
        }
        if is_bucket(key.db) {
            self.buckets.tallies.change(key.db, (usize::from(before_bytes > 0), before_bytes), (1, bytes));
        }
        Ok(())
    }

    /// Lowers the expiry bounds of a key's table and lane, so that the table is swept at `at`.
    pub(super) fn schedule_expiry(&mut self, key: &Key<'_>, at: UnixMs) {
        if let Some(table) = table_of(&mut self.slots, &mut self.buckets, key) {
            table.next_expiry = table.next_expiry.min(at);
        }
        self.schedule_lane_expiry(key, at);
    }

    #[inline]
    fn schedule_lane_expiry(&mut self, key: &Key<'_>, at: UnixMs) {
        self.next_expiry = self.next_expiry.min(at);
        if let Some((_, earliest)) = self.sweeps.get_mut(&sweep_of(key.db, index_in_lane(key.slot))) {
            *earliest = (*earliest).min(at);
        }
        if is_bucket(key.db)
            && let Some(db_tables) = self.buckets.by_db.get_mut(&key.db)
        {
            db_tables.next_expiry = db_tables.next_expiry.min(at);
        }
    }

    /// Removes and returns an entry, so that it can be inserted elsewhere.
    pub(crate) fn take(&mut self, key: &Key<'_>, now: UnixMs) -> Option<Entry> {
        self.notify_change(key, &Change::Del, now);
        self.unlink(key)
    }

    /// Inserts an entry under a key that must be absent.
    pub(crate) fn put(&mut self, key: &Key<'_>, mut entry: Entry, now: UnixMs) {
        self.notify_change(key, &Change::Put { value: b"", expires_at: None }, now);
        self.notify_indexes_of(key, || Some((entry.value().kind(), Transition::ADDED)));
        if !entry.extension().tags.is_empty() {
            // Store the current tag flush counter in the entry, so that earlier tag flushes in its new database or slot
            // do not invalidate it.
            let stamp = self.stamp(key, &entry.extension());
            entry.set_marks(entry.marks(), stamp);
        }
        let next_field_expiry = entry.next_field_expiry();
        let put = self.change(key, now, || entry, |_| Err(BadRecord::Diverged));
        if let Some(at) = next_field_expiry {
            self.schedule_expiry(key, at);
        }
        debug_assert!(put.is_ok(), "{key:?} is there");
    }

    pub(crate) fn remove(&mut self, key: &Key<'_>) {
        if let Some(mut entry) = self.unlink(key) {
            self.garbage.extend(entry.take_slow_value());
        }
    }

    fn unlink(&mut self, key: &Key<'_>) -> Option<Entry> {
        let slot_index = index_in_lane(key.slot);
        let table = table_of(&mut self.slots, &mut self.buckets, key)?;
        let entry = table.entries.remove(self.seed, key.hash, |entry| entry.has_key(key.db, key.bytes))?;
        let bytes = entry.bytes();
        let is_volatile = entry.expires_at().is_some();
        self.used_bytes -= bytes;
        table.used_bytes -= bytes;
        self.len -= 1;
        self.ghosts.shrink_for(self.len);
        self.volatile -= usize::from(is_volatile);
        table.entries.tally -= u32::from(is_volatile);
        if let Some(cold) = entry.cold() {
            self.cold.remove(slot_index, cold.saved_bytes());
        }
        let is_last = table.entries.is_empty();
        if is_bucket(key.db) {
            self.buckets.tallies.change(key.db, (1, bytes), (0, 0));
            if is_last {
                self.take_bucket(key.db, LaneSlots::NONE.with(slot_index));
            }
        } else {
            self.counts.change(key.db, slot_index, KeyCounts::one(is_volatile), KeyCounts::default());
            if is_last {
                self.counts.occupied = self.counts.occupied.without(slot_index);
            }
        }
        Some(entry)
    }

    pub(super) fn notify_change(&mut self, key: &Key<'_>, change: &Change<'_>, now: UnixMs) {
        if !self.waiting.is_empty() && may_unblock(change) {
            self.waiting.touch(key);
        }
        if self.is_observed {
            self.notify_observers(key, change, now);
        }
    }

    #[cold]
    fn notify_observers(&mut self, key: &Key<'_>, change: &Change<'_>, now: UnixMs) {
        self.preserve(key);
        self.notify_indexes(key, change);
        if !self.watches.is_empty() {
            let taken = self.entry(key).filter(|_| matches!(change, Change::Del));
            let effect = taken.map_or(WatchEffect::Changed, |entry| WatchEffect::of_removal(entry, now));
            self.watches.notify(key, effect);
        }
        self.is_observed = !self.watches.is_empty() || !self.readers.is_empty() || !self.indexes.is_empty();
    }
}

#[inline]
pub(super) fn table_of<'l>(
    shared: &'l mut [SlotTable],
    buckets: &'l mut BucketTables,
    key: &Key<'_>,
) -> Option<&'l mut SlotTable> {
    if is_bucket(key.db) {
        buckets.table_mut(key.db, index_in_lane(key.slot))
    } else {
        shared.get_mut(index_in_lane(key.slot))
    }
}

/// Identifies a table by its database (0 for the shared tables) and its slot's index in the lane.
pub(super) fn sweep_of(db: Database, slot_index: usize) -> (Database, usize) {
    (if is_bucket(db) { db } else { Database::ZERO }, slot_index)
}
