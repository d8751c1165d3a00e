//! Two databases that change places.

use super::{Cause, Changed, Txn, What};
use crate::commands::CommandError;
use crate::keyspace::{Entry, Key, Lane};
use crate::record::{Change, Effect};
use crate::slots::LaneSlots;

fn entries_of(lane: &Lane, databases: [u8; 2]) -> impl Iterator<Item = &Entry> {
    lane.entries_with(0, LaneSlots::ALL).filter(move |entry| databases.contains(&entry.db()))
}

impl Txn<'_> {
    /// Gives each of two databases what the other has. Every lane must be held.
    ///
    /// The record holds all of that data. It cannot tell a replica to swap: a replica that is being filled has only a part of each database.
    pub(crate) fn swap(&mut self, a: u8, b: u8) -> Result<(), CommandError> {
        let (now, seed) = (self.now, self.engine.seed);
        if self.engine.has_tier() {
            self.warm_databases([a, b])?;
        }
        let bytes = self.held().flat_map(|lane| entries_of(lane, [a, b])).map(Entry::bytes).sum();
        self.reserve_record(bytes)?;
        for number in self.held_numbers() {
            let Some(lane) = self.held_mut(number) else { continue };
            lane.tokens.void_where(|db, _| db == a || db == b);
            let names: Vec<(u8, Box<[u8]>)> =
                entries_of(lane, [a, b]).map(|entry| (entry.db(), entry.key().into())).collect();
            let mut taken = Vec::with_capacity(names.len());
            for (db, name) in &names {
                let key = Key::new(seed, *db, name);
                let entry = self.held_mut(number).and_then(|lane| lane.take(&key, now));
                self.note(&Effect::Keyed { db: *db, key: name, change: Change::Del });
                taken.extend(entry.filter(|entry| !entry.is_expired(now)));
            }
            for entry in taken {
                let (db, name) = (if entry.db() == a { b } else { a }, entry.key().to_vec());
                let entry = entry.renamed(db, &name);
                entry.describe(|change| self.note(&Effect::Keyed { db, key: &name, change }));
                if let Some(lane) = self.held_mut(number) {
                    lane.put(&Key::new(seed, db, &name), entry, now);
                }
            }
        }
        if self.engine.observed.is_on() {
            for db in [a, b] {
                let cause = Cause::Command("swapdb");
                self.engine.observed.tell(&Changed { db, key: None, cause, what: What::Other, is_gone: true });
            }
        }
        Ok(())
    }

    /// Brings all values of two databases back to memory, if there is room for them.
    fn warm_databases(&mut self, databases: [u8; 2]) -> Result<(), CommandError> {
        let cold = || self.held().flat_map(|lane| entries_of(lane, databases)).filter(|entry| entry.cold().is_some());
        let saved_bytes = cold().filter_map(Entry::cold).map(|cold| cold.saved_bytes()).sum();
        if self.engine.lacks_memory_for_copies(saved_bytes) {
            return Err(CommandError::OutOfMemory);
        }
        let names: Vec<(u8, Box<[u8]>)> = cold().map(|entry| (entry.db(), entry.key().into())).collect();
        let keys = self.cold_among(names.iter().map(|(db, name)| self.key_in(*db, name)));
        if !keys.is_empty() {
            self.admit_warming()?;
        }
        self.warm(&keys).map(drop)
    }
}
