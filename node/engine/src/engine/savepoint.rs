//! A savepoint: the state to which an execution can roll back (docs/internals/adr/0024).
//!
//! No client sees an execution's changes before it ends: it holds their lanes, its record is not in the log, and
//! blocked requests are served afterwards. Observers would be notified immediately, so their events are buffered here.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use ringmaster_ring::{Database, SlotRange};

use super::{KeyChange, Txn};
use crate::keyspace::{Key, KeyEvent, Lane, LockedLanes, UndoLog};
use crate::record::Change;

/// Miss events are dropped once the buffered events take this many bytes: no other limit bounds a script that only
/// reads.
const MISS_BYTES_MAX: usize = 4 << 20;

/// A buffered event, and its key.
type BufferedEvent = (KeyChange<'static>, Option<Box<[u8]>>);

#[derive(Debug, Default)]
pub(super) struct Savepoint {
    pub(super) undo: UndoLog,
    events: RefCell<Vec<BufferedEvent>>,
    event_bytes: Cell<usize>,
    flushes: BTreeMap<Option<Database>, Vec<SlotRange>>,
    record_len: usize,
    /// The size of the held lanes' data and of the record.
    footprint_bytes: usize,
    /// The size of the held lanes' data alone.
    data_bytes: usize,
}

impl Savepoint {
    pub(super) fn buffer_event(&self, change: &KeyChange<'_>) {
        let bytes = self.event_bytes.get() + size_of::<BufferedEvent>() + change.key.map_or(0, <[u8]>::len);
        if change.event != KeyEvent::Miss || bytes <= MISS_BYTES_MAX {
            self.event_bytes.set(bytes);
            self.events.borrow_mut().push((KeyChange { key: None, ..*change }, change.key.map(Box::from)));
        }
    }
}

impl Txn<'_> {
    pub(super) fn set_savepoint(&mut self) {
        let record_len = self.first.as_ref().map_or(0, |lane| lane.record.len());
        let (footprint_bytes, data_bytes) = (self.footprint_bytes(), self.held_data_bytes());
        self.savepoint = Some(Box::new(Savepoint { record_len, footprint_bytes, data_bytes, ..Savepoint::default() }));
    }

    /// Keeps the changes since the savepoint, if there is one, and notifies observers of them.
    pub(super) fn release_savepoint(&mut self) {
        let Some(savepoint) = self.savepoint.take() else { return };
        savepoint.undo.discard(self);
        savepoint.flushes.iter().for_each(|(db, slots)| self.remember_flush(*db, slots));
        for (change, key) in savepoint.events.into_inner() {
            self.engine.notifier.notify(&KeyChange { key: key.as_deref(), ..change });
        }
    }

    /// Undoes the changes since the savepoint, if there is one. Watches that they triggered stay triggered, and refill
    /// tokens stay invalid: both only make a client retry.
    pub(super) fn roll_back(&mut self) {
        let (Some(savepoint), now) = (self.savepoint.take(), self.now) else { return };
        savepoint.undo.roll_back(self, now);
        if let Some(first) = &mut self.first {
            first.record.truncate(savepoint.record_len);
        }
    }

    /// How much more memory is in use than at the savepoint. Data that only moved to the undo log adds nothing.
    pub(super) fn bytes_since_savepoint(&self) -> usize {
        let Some(savepoint) = &self.savepoint else { return 0 };
        let held_bytes = savepoint.undo.bytes() + savepoint.event_bytes.get();
        (self.footprint_bytes() + held_bytes).saturating_sub(savepoint.footprint_bytes)
    }

    /// Notifies observers of a change. With a savepoint, the event is buffered until the change can no longer be rolled
    /// back.
    pub(super) fn notify_or_buffer(&self, change: &KeyChange<'_>) {
        match &self.savepoint {
            Some(savepoint) => savepoint.buffer_event(change),
            None => self.engine.notifier.notify(change),
        }
    }

    /// Records that a client has flushed these slots, once that can no longer be rolled back.
    pub(super) fn remember_flush(&mut self, db: Option<Database>, slots: &[SlotRange]) {
        match &mut self.savepoint {
            Some(savepoint) => drop(savepoint.flushes.insert(db, slots.to_vec())),
            None => self.engine.slots.flushed.insert(db, slots),
        }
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
        self.held().map(|lane| lane.used_bytes() + lane.record.len() + lane.garbage.bytes()).sum()
    }
}

impl LockedLanes for Txn<'_> {
    fn lane_for(&mut self, key: &Key<'_>) -> &mut Lane {
        self.lane_mut(key)
    }
}
