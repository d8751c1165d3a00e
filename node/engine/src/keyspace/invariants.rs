//! Checks a lane's tables and entries, and counts again all that the lane counts as it changes them.

use std::collections::BTreeMap;

use ringmaster_ring::{BUCKET_DATABASES, DATABASES, Database};

use super::buckets::TABLE_BYTES;
use super::{Entry, KeyCounts, Lane, SlotTable, is_bucket, slot_at};
use crate::invariant::{Checked, recount, require};
use crate::slots::LaneSlots;
use crate::time::UnixMs;

/// A hash may store a later time as an earlier one than its table was told. No clock reaches either.
const DISTANT: UnixMs = UnixMs(1 << 62);

impl Lane {
    /// Checks the lane with this number, which must have caught up with deferred work.
    pub(crate) fn check(&self, number: usize) -> Checked {
        let of_buckets = self.buckets.by_db.iter().flat_map(|(db, db_tables)| {
            db_tables.indexed_among(LaneSlots::ALL).map(move |(slot_index, table)| (*db, slot_index, table))
        });
        let shared = self.slots.iter().enumerate().map(|(slot_index, table)| (Database::ZERO, slot_index, table));
        let mut counts = KeyCounts::default();
        let mut bytes = 0;
        for (db, slot_index, table) in shared.chain(of_buckets) {
            self.check_table(db, (number, slot_index), table)?;
            (counts, bytes) = (counts + KeyCounts::of_table(table), bytes + table.used_bytes);
        }
        recount("a lane's keys", KeyCounts { keys: self.len() as u32, volatile: self.volatile as u32 }, counts)?;
        recount("a lane's bytes", self.used_bytes, bytes)?;
        self.check_databases()?;
        self.tokens.check()
    }

    /// Checks the totals that these lanes, which are all of an engine, keep together.
    pub(crate) fn check_shared_totals(lanes: &[&Self]) -> Checked {
        let Some(first) = lanes.first() else { return Ok(()) };
        let mut by_account = BTreeMap::<u8, (u64, u64)>::new();
        for (db, db_tables) in lanes.iter().flat_map(|lane| &lane.buckets.by_db) {
            let (keys, bytes) = by_account.entry(db.account()).or_default();
            for table in db_tables.among(LaneSlots::ALL) {
                (*keys, *bytes) = (*keys + table.entries.len() as u64, *bytes + table.used_bytes as u64);
            }
        }
        for account in BUCKET_DATABASES {
            let db = Database::from_byte(account);
            let tallies = &first.buckets.tallies;
            let actual = by_account.get(&account).copied().unwrap_or_default();
            recount("a bucket's keys and bytes", (tallies.keys(db), tallies.key_bytes(db)), actual)?;
        }
        first.cold.check_tally(lanes)
    }

    /// `db` is 0 for a table that the databases 0 to 15 share.
    fn check_table(&self, db: Database, (number, slot_index): (usize, usize), table: &SlotTable) -> Checked {
        table.entries.check(self.seed)?;
        let of_bucket = self.buckets.by_db.get(&db).map(|db_tables| db_tables.next_expiry);
        let next_expiry = table.next_expiry.max(self.next_expiry).max(of_bucket.unwrap_or(UnixMs(0))).min(DISTANT);
        let mut volatile = 0;
        let mut bytes = 0;
        for entry in table.entries.iter() {
            let is_of_db = if is_bucket(db) { entry.db() == db } else { !is_bucket(entry.db()) };
            let is_in_slot = Some(entry.db().slot_of(entry.key())) == slot_at(number, slot_index);
            require(is_of_db && is_in_slot, "an entry is in its table")
                .and_then(|()| self.check_entry(entry, slot_index, next_expiry))
                .map_err(|broken| broken.within(format_args!("key '{}'", entry.key().escape_ascii())))?;
            volatile += u32::from(entry.expires_at().is_some());
            bytes += entry.bytes();
        }
        recount("a table's keys with an expiry", table.entries.tally, volatile)?;
        if is_bucket(db) {
            require(!table.entries.is_empty(), "no table of a bucket is empty")?;
            return recount("a table's bytes", table.used_bytes, TABLE_BYTES + bytes);
        }
        recount("a table's bytes", table.used_bytes, bytes)?;
        recount("a slot's having keys", self.counts.occupied.has(slot_index), !table.entries.is_empty())?;
        self.cold.check_slot(slot_index, table)
    }

    fn check_entry(&self, entry: &Entry, slot_index: usize, next_expiry: UnixMs) -> Checked {
        entry.check(self.seed)?;
        require(!entry.is_empty_collection(), "no collection is empty")?;
        let mut times = entry.expires_at().into_iter().chain(entry.next_field_expiry());
        require(times.all(|at| at >= next_expiry), "a sweep is due when a key or a field expires")?;
        let is_marked = entry.extension().tags.is_empty() || self.tagged.has(slot_index);
        require(is_marked, "a slot with tags is marked")
    }

    fn check_databases(&self) -> Checked {
        for db in (0..DATABASES).map(Database::from_byte) {
            let mut total = KeyCounts::default();
            for (slot_index, table) in self.counts.occupied.indexes().filter_map(|at| Some((at, self.slots.get(at)?))) {
                let own = table.entries.iter().filter(|entry| entry.db() == db);
                let actual = own.fold(KeyCounts::default(), |sum, it| sum + KeyCounts::one(it.expires_at().is_some()));
                recount("a database's keys in a slot", self.counts.in_slot(db, slot_index, table), actual)?;
                total = total + actual;
            }
            recount("a database's keys", self.counts.total(db), total)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::{Eviction, Key, LaneShared, Seed, Tokens, index_in_lane, lane_of};
    use crate::record::Change;

    #[test]
    fn a_broken_lane_names_what_is_wrong() {
        let seed = Seed([1, 2]);
        let key = Key::new(seed, Database::ZERO, b"k");
        let after = |damage: &dyn Fn(&mut Lane)| {
            let mut lane = Lane::new(seed, Eviction::NoEviction, 0, Tokens::default(), &LaneShared::default());
            lane.apply(&key, &Change::Put { value: b"v", expires_at: Some(UnixMs(9)) }, UnixMs(1)).unwrap();
            damage(&mut lane);
            lane.check(lane_of(key.slot)).map_or_else(|broken| broken.to_string(), |()| "OK".to_owned())
        };
        assert_eq!(after(&|_| {}), "OK");
        assert!(after(&|lane| lane.used_bytes = 1).starts_with("a lane's bytes: counted 1, found "));
        assert_eq!(
            after(&|lane| lane.slots[index_in_lane(key.slot)].next_expiry = UnixMs(10)),
            "key 'k': it is not true that a sweep is due when a key or a field expires"
        );
    }
}
