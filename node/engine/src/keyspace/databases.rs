//! Flushes and swaps whole databases in a lane.
//!
//! Databases 0 to 15 share their tables, so swapping two of them, or flushing one beside another, must visit each key.
//! A command therefore only notes that work in every lane. Whoever locks a lane next does it first
//! (docs/internals/adr/0039).

use ringmaster_ring::{Database, Slot};

use super::key_counts::KeyCounts;
use super::lane::sweep_of;
use super::watches::WatchEffect;
use super::{Key, Lane, is_bucket};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// A change that clients already see, but that the lane's tables do not reflect yet.
#[derive(Clone, Copy, Debug)]
pub(super) enum Deferred {
    Swap([Database; 2]),
    Flush(Database, LaneSlots),
}

/// The database that has the keys of `db` after `pair` was swapped.
pub(crate) fn swapped(db: Database, pair: [Database; 2]) -> Database {
    match pair {
        [a, b] if db == a => b,
        [a, b] if db == b => a,
        _ => db,
    }
}

impl Lane {
    /// Removes every key of `db`, or of all databases, in the slots of `among`.
    pub(crate) fn flush(&mut self, db: Option<Database>, among: LaneSlots, now: UnixMs) {
        self.begin_flush(db, among, now);
        self.catch_up();
    }

    /// Like [`flush`](Self::flush), in a time that does not depend on the number of keys. No key may be accessed before
    /// [`catch_up`](Self::catch_up).
    pub(crate) fn begin_flush(&mut self, db: Option<Database>, among: LaneSlots, now: UnixMs) {
        self.catch_up();
        self.preserve_all(db, among, None);
        self.waiting.touch_all(db);
        let is_flushed = |key_db, slot| db.is_none_or(|db| db == key_db) && among.contains(slot);
        self.tokens.void_where(is_flushed);
        self.rebuild_indexes(|of| db.is_none_or(|db| db == of) && of.slot().is_none_or(|slot| among.contains(slot)));
        self.notify_watchers(|lane, key| match lane.entry(key) {
            Some(entry) if is_flushed(key.db, key.slot) => WatchEffect::of_removal(entry, now),
            _ => WatchEffect::Unaffected,
        });
        match db {
            Some(db) if is_bucket(db) => self.take_bucket(db, among),
            Some(db) if self.counts.total(db).keys == 0 => {}
            Some(db) if (self.counts.total(db).keys as usize) < self.len_with(db, LaneSlots::ALL) => {
                self.deferred = Some(Deferred::Flush(db, among));
                self.counts.mark_unpublished(db);
                // Otherwise the database's counts would not be known.
                if !among.covers(self.counts.occupied) {
                    self.catch_up();
                }
            }
            Some(_) => self.take_shared(among),
            None => self.take_tables(among),
        }
    }

    /// Swaps two of the databases 0 to 15, in a time that does not depend on the number of keys. No key may be accessed
    /// before [`catch_up`](Self::catch_up).
    pub(crate) fn begin_swap(&mut self, pair: [Database; 2], now: UnixMs) {
        self.catch_up();
        pair.iter().for_each(|db| self.preserve_all(Some(*db), LaneSlots::ALL, Some(swapped(*db, pair))));
        pair.iter().for_each(|db| self.waiting.touch_all(Some(*db)));
        self.tokens.void_where(|db, _| pair.contains(&db));
        self.rebuild_indexes(|db| pair.contains(&db));
        self.notify_watchers(|lane, key| {
            let arriving = lane.entry(&Key::new(lane.seed, swapped(key.db, pair), key.bytes));
            match (lane.entry(key), arriving) {
                _ if !pair.contains(&key.db) => WatchEffect::Unaffected,
                (None, None) => WatchEffect::Unaffected,
                (Some(leaving), None) => WatchEffect::of_removal(leaving, now),
                (leaving, Some(arriving)) if leaving.into_iter().chain([arriving]).all(|it| it.is_expired(now)) => {
                    WatchEffect::ExpiredArrived
                }
                (_, Some(_)) => WatchEffect::Changed,
            }
        });
        if pair.iter().any(|db| self.counts.total(*db).keys > 0) {
            self.deferred = Some(Deferred::Swap(pair));
            pair.iter().for_each(|db| self.counts.mark_unpublished(*db));
        }
    }

    /// Does the work that a flush or a swap has deferred. Returns whether there was any.
    #[inline]
    pub(crate) fn catch_up(&mut self) -> bool {
        let is_behind = self.deferred.is_some();
        if is_behind {
            self.apply_deferred();
        }
        is_behind
    }

    /// The counts of one of the databases 0 to 15, as they will be after [`catch_up`](Self::catch_up).
    pub(super) fn visible_counts(&self, db: Database) -> KeyCounts {
        match self.deferred {
            Some(Deferred::Swap(pair)) => self.counts.total(swapped(db, pair)),
            Some(Deferred::Flush(flushed, _)) if flushed == db => KeyCounts::default(),
            _ => self.counts.total(db),
        }
    }

    #[cold]
    fn apply_deferred(&mut self) {
        let occupied = self.counts.occupied;
        match self.deferred.take() {
            Some(Deferred::Swap(pair)) => {
                occupied.indexes().for_each(|slot_index| self.swap_in_slot(pair, slot_index));
                // A freed entry was published as a key of the other database.
                pair.into_iter().for_each(|db| self.counts.mark_unpublished(db));
            }
            Some(Deferred::Flush(db, among)) => self.flush_shared(db, among.and(occupied)),
            None => {}
        }
    }

    fn flush_shared(&mut self, db: Database, among: LaneSlots) {
        let mut whole = LaneSlots::NONE;
        for slot_index in among.indexes() {
            let Some(table) = self.slots.get(slot_index) else { continue };
            match self.counts.in_slot(db, slot_index, table).keys as usize {
                0 => {}
                keys if keys == table.entries.len() => whole = whole.with(slot_index),
                _ => {
                    let entries = table.entries.iter().filter(|entry| entry.db() == db);
                    let names: Vec<Box<[u8]>> = entries.map(|entry| entry.key().into()).collect();
                    names.iter().for_each(|name| self.remove(&Key::new(self.seed, db, name)));
                }
            }
        }
        self.take_shared(whole);
    }

    /// Changes the database of each entry in place. A key keeps its place in the table, and a cold value its owner,
    /// because the database decides only the lowest bits of the hash.
    fn swap_in_slot(&mut self, pair @ [a, b]: [Database; 2], slot_index: usize) {
        let first = self.slots.get(slot_index).and_then(|table| table.entries.iter().next());
        if let Some(slot) = first.filter(|_| self.tagged.has(slot_index)).map(|entry| Slot::of_key(entry.key())) {
            // A tag flush applies to one database, so these entries would become valid again in the other.
            let mut budget = usize::MAX;
            self.free_flushed(slot, 0, &mut budget);
        }
        let Some(table) = self.slots.get_mut(slot_index) else { return };
        let [in_a, in_b] = pair.map(|db| self.counts.in_slot(db, slot_index, table));
        if in_a.keys + in_b.keys == 0 {
            return;
        }
        let stamp = self.flushed_tags.stamp();
        table.entries.update_all(self.seed, |entry| {
            if pair.contains(&entry.db()) {
                entry.set_db(swapped(entry.db(), pair), stamp);
            }
        });
        self.counts.change(a, slot_index, in_a, in_b);
        self.counts.change(b, slot_index, in_b, in_a);
        // A key may have moved to just before the point at which the expiry sweep resumes.
        self.sweeps.remove(&sweep_of(a, slot_index));
    }
}
