//! SELECT and SWAPDB.

use ringmaster_ring::{Database, Feature};

use super::{Cause, Engine, KeyChange, Txn};
use crate::commands::{CommandError, parse_database};
use crate::keyspace::{Entry, Key, Lane};
use crate::record::{Change, Effect};
use crate::slots::LaneSlots;

fn entries_of(lane: &Lane, databases: [Database; 2]) -> impl Iterator<Item = &Entry> {
    lane.entries_with(Database::ZERO, LaneSlots::ALL).filter(move |entry| databases.contains(&entry.db()))
}

impl Engine {
    /// Resolves the argument of SELECT for a client in the database `current`. The result is never outside the client's
    /// bucket.
    ///
    /// # Errors
    /// The error reply for the client.
    pub fn select(&self, current: Database, number: &[u8]) -> Result<Database, &'static str> {
        let db = current.with_number(parse_database(number)?);
        if !self.has_database(db) {
            return Err("ERR databases other than 0 need a newer version on all members: an upgrade is under way");
        }
        Ok(db)
    }

    /// Whether the ring's feature level allows keys in a database.
    pub fn has_database(&self, db: Database) -> bool {
        db.number() == 0 || !self.cluster_mode && db.bucket().is_none() || self.has_feature(Feature::OneServer)
    }
}

impl Txn<'_> {
    /// Swaps the contents of two databases. Every lane must be held.
    pub(crate) fn swap(&mut self, a: Database, b: Database) -> Result<(), CommandError> {
        if self.engine.has_feature(Feature::KeyOperations) {
            let now = self.now;
            self.engine.work.add_swap(self.held());
            self.all_held_mut().for_each(|lane| lane.begin_swap([a, b], now));
            self.catch_up_unless_done();
            self.log_effect(&Effect::Swap([a, b]));
        } else {
            self.swap_each_key(a, b)?;
        }
        if self.engine.notifier.is_on() {
            [a, b]
                .iter()
                .for_each(|db| self.unreported.push(&KeyChange::all_keys(Some(*db), Cause::Command("swapdb"))));
        }
        Ok(())
    }

    /// Swaps two databases with a record that contains all their data, which older members can apply.
    fn swap_each_key(&mut self, a: Database, b: Database) -> Result<(), CommandError> {
        let (now, clock, seed) = (self.now, self.clock, self.engine.seed);
        if self.engine.tier.is_attached() {
            self.load_databases([a, b])?;
        }
        let bytes = self.held().flat_map(|lane| entries_of(lane, [a, b])).map(Entry::bytes_at_level_13).sum();
        self.reserve_record(bytes)?;
        for number in self.held_numbers() {
            let Some(lane) = self.held_mut(number) else { continue };
            lane.tokens.void_where(|db, _| db == a || db == b);
            let names: Vec<(Database, Box<[u8]>)> =
                entries_of(lane, [a, b]).map(|entry| (entry.db(), entry.key().into())).collect();
            let mut removed = Vec::with_capacity(names.len());
            for (db, name) in &names {
                let key = Key::new(seed, *db, name);
                let entry = self.held_mut(number).and_then(|lane| lane.take(&key, now));
                self.log_effect(&Effect::Keyed { db: *db, key: name, change: Change::Del });
                removed.extend(entry.filter(|entry| !entry.is_expired(now)));
            }
            for entry in removed {
                let (db, name) = (if entry.db() == a { b } else { a }, entry.key().to_vec());
                let entry = entry.renamed(db, &name);
                entry.describe(|change| self.log_effect(&Effect::Keyed { db, key: &name, change }));
                if let Some(lane) = self.held_mut(number) {
                    lane.put(&Key::new(seed, db, &name), entry, clock);
                }
            }
        }
        Ok(())
    }

    /// Loads all cold values of two databases into memory, if they fit.
    fn load_databases(&mut self, databases: [Database; 2]) -> Result<(), CommandError> {
        let cold = || self.held().flat_map(|lane| entries_of(lane, databases)).filter(|entry| entry.cold().is_some());
        let saved_bytes = cold().filter_map(Entry::cold).map(|cold| cold.saved_bytes()).sum();
        if self.engine.lacks_memory_for_copies(saved_bytes) {
            return Err(CommandError::OutOfMemory);
        }
        let names: Vec<(Database, Box<[u8]>)> = cold().map(|entry| (entry.db(), entry.key().into())).collect();
        let keys = self.cold_keys(names.iter().map(|(db, name)| self.key_in(*db, name)));
        if !keys.is_empty() {
            self.admit_load()?;
        }
        self.load_cold(&keys).map(drop)
    }
}
