//! Finding keys that have expired, and hashes of which fields have.
//!
//! Each slot knows a time before which nothing in it expires, and each lane the earliest of these, so that lanes without anything expired cost
//! one comparison. A slot that may have some is swept in hash order, in as many calls as the budget makes of it.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use ringmaster_ring::Database;

use super::{Key, Lane, Seed, SlotTable};
use crate::keyspace::ValueRef;
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// Keys by their databases and names.
pub(crate) type Names = Vec<(Database, Box<[u8]>)>;

/// What a search found.
#[derive(Debug, Default)]
pub(crate) struct Expired {
    pub(crate) keys: Names,
    /// Hashes that stay and have fields that have expired.
    pub(crate) hashes: Names,
}

impl Lane {
    /// What has expired in some of the slots, found while looking at no more than `budget` entries; what was not used stays in `budget`.
    ///
    /// The caller deletes all of it before it lets the lane go, or says with [`look_again`](Self::look_again) which hashes it left.
    pub(crate) fn find_expired(&mut self, now: UnixMs, among: LaneSlots, budget: &mut usize) -> Expired {
        if self.next_expiry > now {
            return Expired::default();
        }
        // Databases take turns, or a large table would use up every budget before later ones.
        let last = self.buckets.last_swept;
        let mut search =
            ExpirySearch { now, seed: self.seed, budget, sweeps: &mut self.sweeps, expired: Expired::default() };
        for (place, table) in self.slots.iter_mut().enumerate().filter(|(place, _)| among.has(*place)) {
            search.look_at((Database::ZERO, place), table);
        }
        for databases in [(Excluded(last), Unbounded), (Unbounded, Included(last))] {
            for (db, own) in self.buckets.of_db.range_mut(databases).filter(|(_, own)| own.next_expiry <= now) {
                if *search.budget > 0 {
                    self.buckets.last_swept = *db;
                }
                let mut earliest = UnixMs(u64::MAX);
                for (place, table) in own.iter_mut() {
                    if among.has(place) {
                        search.look_at((*db, place), table);
                    }
                    earliest = earliest.min(table.next_expiry);
                }
                own.next_expiry = earliest;
            }
        }
        let expired = search.expired;
        self.next_expiry = self.earliest_expiry();
        expired
    }

    /// At most so many fields of a hash that have expired, the one first that did so first.
    pub(crate) fn expired_fields(&self, key: &Key<'_>, now: UnixMs, count_max: usize) -> Vec<Box<[u8]>> {
        let Some(ValueRef::Hash(hash)) = self.entry(key).map(|entry| entry.value()) else { return Vec::new() };
        hash.expiries().take(count_max).take_while(|(_, at)| *at <= now).map(|(field, _)| field.into()).collect()
    }

    /// Has the next search come back to a hash in time.
    pub(crate) fn look_again(&mut self, key: &Key<'_>) {
        if let Some(at) = self.entry(key).and_then(|entry| entry.next_field_expiry()) {
            self.note_expiry(key, at);
        }
    }
}

struct ExpirySearch<'a> {
    now: UnixMs,
    seed: Seed,
    budget: &'a mut usize,
    sweeps: &'a mut BTreeMap<(Database, usize), (u64, UnixMs)>,
    expired: Expired,
}

impl ExpirySearch<'_> {
    /// Goes on with the sweep of a table, if something there may have expired and the budget is not spent.
    fn look_at(&mut self, sweep: (Database, usize), table: &mut SlotTable) {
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
