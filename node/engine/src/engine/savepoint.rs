//! A savepoint: the state to which an execution can roll back (docs/internals/adr/0024).
//!
//! No client sees an execution's changes before it ends: it holds their lanes, its record is not in the log, and
//! blocked requests and observers learn of them afterwards.

use ringmaster_ring::Database;

use super::Txn;
use crate::keyspace::{Key, Lane, LockedLanes, UndoLog};
use crate::record::Change;

#[derive(Debug, Default)]
pub(super) struct Savepoint {
    pub(super) undo: UndoLog,
    /// The search indexes that were created or dropped: their names, and their former definitions.
    pub(super) definitions: Vec<(Database, Vec<u8>, Vec<u8>)>,
    record_len: usize,
    unreported_len: usize,
    /// The size of the held lanes' data, the record and the unreported changes.
    footprint_bytes: usize,
    /// The size of the held lanes' data alone.
    data_bytes: usize,
}

impl Txn<'_> {
    pub(super) fn set_savepoint(&mut self) {
        let record_len = self.first.as_ref().map_or(0, |lane| lane.record.len());
        let footprint_bytes = self.footprint_bytes();
        let data_bytes = self.held_data_bytes();
        let unreported_len = self.unreported.len();
        let savepoint = Savepoint { record_len, unreported_len, footprint_bytes, data_bytes, ..Savepoint::default() };
        self.savepoint = Some(Box::new(savepoint));
    }

    /// Keeps the changes since the savepoint, if there is one.
    pub(super) fn release_savepoint(&mut self) {
        let Some(savepoint) = self.savepoint.take() else { return };
        savepoint.undo.discard(self);
    }

    /// Undoes the changes since the savepoint, if there is one. Watches that they triggered stay triggered, and refill
    /// tokens stay invalid: both only make a client retry.
    pub(super) fn roll_back(&mut self) {
        let (Some(savepoint), now) = (self.savepoint.take(), self.now) else { return };
        savepoint.undo.roll_back(self, now);
        savepoint.definitions.iter().rev().for_each(|(db, name, former)| self.set_definition((*db, name), former));
        self.unreported.truncate(savepoint.unreported_len);
        if let Some(first) = &mut self.first {
            first.record.truncate(savepoint.record_len);
        }
    }

    /// How much more memory is in use than at the savepoint. Data that only moved to the undo log adds nothing.
    pub(super) fn bytes_since_savepoint(&self) -> usize {
        let Some(savepoint) = &self.savepoint else { return 0 };
        (self.footprint_bytes() + savepoint.undo.bytes()).saturating_sub(savepoint.footprint_bytes)
    }

    /// Saves the undo information for a change. Call it before the change is applied.
    #[cold]
    pub(super) fn log_undo(&mut self, key: &Key<'_>, change: &Change<'_>) {
        let (Some(mut savepoint), now) = (self.savepoint.take(), self.now) else { return };
        savepoint.undo.before(self.lane_mut(key), key, change, now);
        self.savepoint = Some(savepoint);
    }

    /// Moves the keys that a flush is about to remove to the undo log.
    pub(super) fn log_flush(&mut self, db: Database) {
        let (Some(mut savepoint), engine, now) = (self.savepoint.take(), self.engine, self.now) else { return };
        for lane in self.all_held_mut() {
            let entries = lane.entries_with(db, engine.slots.own_in(lane.number)).filter(|entry| entry.db() == db);
            let names: Vec<Box<[u8]>> = entries.map(|entry| entry.key().into()).collect();
            for name in names {
                savepoint.undo.before(lane, &Key::new(engine.seed, db, &name), &Change::Del, now);
            }
        }
        self.savepoint = Some(savepoint);
    }

    /// By how much the held lanes' data has shrunk since the savepoint.
    pub(super) fn freed_since_savepoint(&self) -> usize {
        self.savepoint.as_ref().map_or(0, |savepoint| savepoint.data_bytes.saturating_sub(self.held_data_bytes()))
    }

    pub(super) fn held_data_bytes(&self) -> usize {
        self.held().map(|lane| lane.used_bytes()).sum()
    }

    fn footprint_bytes(&self) -> usize {
        let in_lanes = self.held().map(|lane| lane.used_bytes() + lane.record.len() + lane.garbage.bytes());
        in_lanes.sum::<usize>() + self.unreported.bytes()
    }
}

impl LockedLanes for Txn<'_> {
    fn lane_for(&mut self, key: &Key<'_>) -> &mut Lane {
        self.lane_mut(key)
    }
}
