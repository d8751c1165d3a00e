//! RENAME, MOVE and COPY, which give a key the entry of another key, at the primary and at a replica.
//!
//! The record names only the two keys (docs/internals/adr/0039). It contains the whole value instead if a slot
//! migration could separate the keys, or for a copy that follows other changes in its record.

use ringmaster_ring::Seq;

use super::replica::lane_for_key;
use super::work::Growth;
use super::{Cause, Engine, KeyChange, LaneGuard, Txn};
use crate::commands::CommandError;
use crate::keyspace::{Entry, Key, KeyEvent, Lane};
use crate::record::{BadRecord, Change, Effect, Transfer};
use crate::time::UnixMs;

/// What observers are told about the destination.
const REPLACED: Change<'static> = Change::Put { value: b"", expires_at: None };

impl Txn<'_> {
    /// Renames the key `from` to `to`, replacing any previous value.
    pub(crate) fn rename(&mut self, from: &Key<'_>, to: &Key<'_>) -> Result<(), CommandError> {
        if from == to {
            return Ok(());
        }
        let logs_names = self.can_log_names(from, to);
        if !logs_names {
            self.reserve_description(from, to)?;
        }
        self.void_tokens(from);
        if self.lane(to).entry(to).is_some() {
            // Observers are notified only of the entry that replaces this one.
            self.write(to, &Change::Del);
        }
        self.transfer([from, to], false, logs_names);
        if let Some(savepoint) = &mut self.savepoint {
            savepoint.undo.renamed(from, to);
        }
        self.engine.hit_curves.record_write(from, || None, self.clock);
        self.clear_cas(to);
        if self.engine.notifier.is_on() {
            self.notify(from, &Change::Del);
            self.notify(to, &REPLACED);
        }
        Ok(())
    }

    /// Copies the entry of `from` to `to`, replacing any previous value.
    pub(crate) fn copy(&mut self, from: &Key<'_>, to: &Key<'_>) -> Result<(), CommandError> {
        let bytes = self.peek(from).map_or(0, Entry::bytes);
        self.check_result(0, bytes)?;
        // Older replicas free a replaced copy only after a short record. So the record's length has to limit the memory
        // of a script or a transaction that copies many times.
        let logs_names = self.can_log_names(from, to) && !self.has_changed();
        if logs_names {
            self.reserve_growth(bytes)?;
        } else {
            self.reserve_description(from, to)?;
        }
        // Delete the destination even if it has expired, so that it counts as expired.
        if self.peek(to).is_some() {
            self.clear_destination(to, true);
        } else if self.lane(to).entry(to).is_some() {
            self.apply(to, &Change::Del);
        }
        self.log_undo(to, &Change::Del);
        self.transfer([from, to], true, logs_names);
        if self.engine.notifier.is_on() {
            self.notify(to, &REPLACED);
        }
        self.clear_cas(to);
        Ok(())
    }

    /// Whether the record can name the two keys, instead of containing the value.
    fn can_log_names(&self, from: &Key<'_>, to: &Key<'_>) -> bool {
        from.slot == to.slot || !self.engine.cluster_mode
    }

    /// Gives the absent key `to` the entry of `from`, and adds that to the record.
    fn transfer(&mut self, [from, to]: [&Key<'_>; 2], is_copy: bool, logs_names: bool) {
        let now = self.clock;
        let Some(entry) = entry_for(self.lane_mut(from), [from, to], is_copy, now) else { return };
        if logs_names {
            if is_copy {
                self.engine.work.add_copy(&entry);
            }
            self.log_effect(&Effect::Transfer(Transfer {
                from: (from.db, from.bytes),
                to: (to.db, to.bytes),
                is_copy,
            }));
        } else {
            if !is_copy {
                self.log_effect(&Effect::Keyed { db: from.db, key: from.bytes, change: Change::Del });
            }
            entry.describe(|change| self.log_effect(&Effect::Keyed { db: to.db, key: to.bytes, change }));
        }
        self.void_tokens(to);
        if self.engine.notifier.is_on() {
            self.notify_if_new(to);
        }
        self.engine.hit_curves.record_write(to, || Some(&entry), now);
        self.lane_mut(to).put(to, entry, now);
    }
}

impl Engine {
    /// Applies a record's transfer to the held `lanes`. Reports it to observers with `reported_after`, if that is given.
    pub(super) fn apply_transfer(
        &self,
        Transfer { from, to, is_copy }: Transfer<'_>,
        lanes: &mut [LaneGuard<'_>],
        reported_after: Option<Seq>,
    ) -> Result<(), BadRecord> {
        let now = self.now();
        let [from, to] = [from, to].map(|(db, name)| Key::new(self.seed, db, name));
        let source = lane_for_key(lanes, &from)?;
        // The disk tier finds a cold value's entry by the hash of its key, so a cold value cannot change its key.
        self.load_while_applying(source, &from, now)?;
        if let Some(original) = source.entry(&from).filter(|_| is_copy) {
            self.work.add_copy(original);
            if let Some(bytes) = Growth::default().add(original.bytes()) {
                self.make_way(lanes.iter_mut(), bytes);
            }
        }
        let entry = entry_for(lane_for_key(lanes, &from)?, [&from, &to], is_copy, now).ok_or(BadRecord::Diverged)?;
        self.hit_curves.record_write(&to, || Some(&entry), now);
        let target = lane_for_key(lanes, &to)?;
        target.apply(&to, &Change::Del, now)?;
        target.put(&to, entry, now);
        if let Some(after) = reported_after {
            let deleted = (!is_copy).then_some((from, Change::Del));
            for (key, change) in deleted.into_iter().chain([(to, REPLACED)]) {
                let event = KeyEvent::of(&change);
                let is_deleted = change == Change::Del;
                self.notifier.notify_one(KeyChange::new(&key, Cause::Primary, event, is_deleted), after);
            }
        }
        Ok(())
    }
}

/// The entry of `from`, or a copy of it, under the key `to`.
fn entry_for(lane: &mut Lane, [from, to]: [&Key<'_>; 2], is_copy: bool, now: UnixMs) -> Option<Entry> {
    if is_copy {
        lane.entry(from)?.duplicate(to.db, to.bytes)
    } else {
        Some(lane.take(from, now)?.renamed(to.db, to.bytes))
    }
}
