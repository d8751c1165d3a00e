//! Finds expired keys, and hashes with expired fields.
//!
//! Each slot keeps a lower bound on its expiry times, and each lane the minimum of those, so a lane with nothing
//! expired costs one comparison. A slot that may have expired keys is swept in hash order, over as many calls as the
//! budget requires.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use ringmaster_ring::Database;

use super::{Key, Lane, Seed, SlotTable};
use crate::keyspace::ValueRef;
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// A list of keys, each as its database and name.
pub(crate) type KeyNames = Vec<(Database, Box<[u8]>)>;

/// The result of a search for expired data.
#[derive(Debug, Default)]
pub(crate) struct ExpiredKeys {
    pub(crate) keys: KeyNames,
    /// Hashes that have not expired themselves but have expired fields.
    pub(crate) hashes: KeyNames,
}

impl Lane {
    /// Finds expired data in the slots of `among`. Examines at most `budget` entries, and subtracts them from `budget`.
    ///
    /// Before it unlocks the lane, the caller must delete everything found, or call
    /// [`reschedule_expiry`](Self::reschedule_expiry) for each hash that it did not finish.
    pub(crate) fn find_expired(&mut self, now: UnixMs, among: LaneSlots, budget: &mut usize) -> ExpiredKeys {
        if self.next_expiry > now {
            return ExpiredKeys::default();
        }
        // The databases of buckets take turns going first. Otherwise a large table could use up the budget of every
        // call, and later tables would never be swept.
        let last = self.buckets.last_swept;
        let mut search =
            ExpirySearch { now, seed: self.seed, budget, sweeps: &mut self.sweeps, expired: ExpiredKeys::default() };
        for (slot_index, table) in self.slots.iter_mut().enumerate().filter(|(slot_index, _)| among.has(*slot_index)) {
            search.sweep_table((Database::ZERO, slot_index), table);
        }
        for databases in [(Excluded(last), Unbounded), (Unbounded, Included(last))] {
            for (db, db_tables) in
                self.buckets.by_db.range_mut(databases).filter(|(_, db_tables)| db_tables.next_expiry <= now)
            {
                if *search.budget > 0 {
                    self.buckets.last_swept = *db;
                }
                let mut earliest = UnixMs(u64::MAX);
                for (slot_index, table) in db_tables.iter_mut() {
                    if among.has(slot_index) {
                        search.sweep_table((*db, slot_index), table);
                    }
                    earliest = earliest.min(table.next_expiry);
                }
                db_tables.next_expiry = earliest;
            }
        }
        let expired = search.expired;
        self.next_expiry = self.earliest_expiry();
        expired
    }

    /// Up to `count_max` expired fields of a hash, earliest first.
    pub(crate) fn expired_fields(&self, key: &Key<'_>, now: UnixMs, count_max: usize) -> Vec<Box<[u8]>> {
        let Some(ValueRef::Hash(hash)) = self.entry(key).map(|entry| entry.value()) else { return Vec::new() };
        hash.expiries()
            .take(count_max)
            .take_while(|(_, at)| *at <= now)
            .map(|(field, _)| (*field.text()).into())
            .collect()
    }

    /// Schedules a hash to be swept again when its next field expires.
    pub(crate) fn reschedule_expiry(&mut self, key: &Key<'_>) {
        if let Some(at) = self.entry(key).and_then(|entry| entry.next_field_expiry()) {
            self.schedule_expiry(key, at);
        }
    }
}

struct ExpirySearch<'a> {
    now: UnixMs,
    seed: Seed,
    budget: &'a mut usize,
    sweeps: &'a mut BTreeMap<(Database, usize), (u64, UnixMs)>,
    expired: ExpiredKeys,
}

impl ExpirySearch<'_> {
    /// Continues the sweep of a table, if it may have expired keys and the budget is not spent.
    fn sweep_table(&mut self, sweep: (Database, usize), table: &mut SlotTable) {
        let Self { now, seed, ref mut budget, ref mut sweeps, ref mut expired } = *self;
        if table.next_expiry > now || **budget == 0 {
            return;
        }
        let (from, mut earliest) = sweeps.remove(&sweep).unwrap_or((0, UnixMs(u64::MAX)));
        for (hash, entry) in table.entries.iter_from(seed, from) {
            if **budget == 0 {
                sweeps.insert(sweep, (hash, earliest));
                return;
            }
            **budget -= 1;
            if entry.is_expired(now) {
                expired.keys.push((entry.db(), entry.key().into()));
                continue;
            }
            earliest = earliest.min(entry.expires_at().unwrap_or(earliest));
            match entry.next_field_expiry() {
                Some(at) if at <= now => expired.hashes.push((entry.db(), entry.key().into())),
                Some(at) => earliest = earliest.min(at),
                None => {}
            }
        }
        table.next_expiry = earliest;
    }
}
