//! Empties databases, in the slots that the shard owns.

use ringmaster_ring::{Database, Slot, SlotRange};

use super::{Cause, KeyChange, Txn};
use crate::keyspace::{LANE_COUNT, is_bucket, lane_of};
use crate::record::Effect;
use crate::slots::{self, LaneSlots};

impl Txn<'_> {
    /// Removes every key of one database, or of all, in the slots that the shard owns. In a bucket, "all" means the
    /// bucket's databases. Every lane that can have such keys must be held. Keys of other slots are left alone: they
    /// are either being imported, or stale data that is removed separately.
    pub(crate) fn flush(&mut self, db: Option<Database>) {
        let engine = self.engine;
        let now = self.now;
        let bucket = Some(self.db).filter(|own| is_bucket(*own));
        if engine.notifier.is_on() {
            self.unreported.push(&KeyChange::all_keys(db.or(bucket), Cause::Command(self.command)));
        }
        let flushed = match (db, bucket) {
            (None, Some(own)) => own.siblings().map(Some).collect(),
            _ => vec![db],
        };
        let is_flushed = |of| flushed.iter().any(|db| db.is_none_or(|db| db == of));
        self.drop_flushed_indexes(|db, home| is_flushed(db) && engine.slots.is_own(home));
        flushed.iter().flatten().for_each(|db| self.log_flush(*db));
        flushed.iter().for_each(|db| engine.hit_curves.record_flush(*db));
        engine.compression.record_flush(db.or(bucket));
        let mut own = [LaneSlots::NONE; LANE_COUNT];
        let mut has_foreign_keys = self.held().count() < LANE_COUNT;
        for lane in self.all_held_mut() {
            let Some(owned) = own.get_mut(lane.number) else { continue };
            *owned = engine.slots.own_in(lane.number);
            has_foreign_keys |= lane.len_among(*owned) < lane.len();
            flushed.iter().for_each(|db| lane.begin_flush(*db, *owned, now));
        }
        if !engine.limits.eviction().is_all_keys() && engine.memory_use().is_over_maxmemory() {
            // Otherwise the client's next write could still be refused for lack of memory.
            self.all_held_mut().for_each(|lane| _ = lane.catch_up());
        }
        self.catch_up_unless_done();
        let was_flushed = |slot: &Slot| own.get(lane_of(*slot)).is_some_and(|owned| owned.contains(*slot));
        let ranges = match db.or(bucket).and_then(Database::slot) {
            Some(slot) => slots::ranges_of([slot].into_iter().filter(was_flushed)),
            None if own.iter().all(|owned| owned.is_all()) => vec![SlotRange::ALL],
            None => slots::ranges_of(Slot::all().filter(was_flushed)),
        };
        for db in flushed {
            if has_foreign_keys {
                ranges.iter().for_each(|&slots| self.log_effect(&Effect::FlushSlots { db, slots }));
            } else {
                self.log_effect(&Effect::Flush { db });
            }
        }
    }

    /// Does the work that a flush or a swap has deferred, unless the execution accesses no more keys.
    pub(super) fn catch_up_unless_done(&mut self) {
        if !self.is_standalone() || self.has_ready_keys() {
            self.all_held_mut().for_each(|lane| _ = lane.catch_up());
        }
    }

    /// Like `flush`, but only in the given slots, whose lanes must be held.
    pub(super) fn flush_slots(&mut self, db: Option<Database>, ranges: &[SlotRange]) {
        if self.engine.notifier.is_on() {
            self.unreported.push(&KeyChange::all_keys(db, Cause::Command(self.command)));
        }
        self.drop_flushed_indexes(|of, home| db.is_none_or(|db| db == of) && ranges.iter().any(|it| it.contains(home)));
        self.engine.hit_curves.record_flush(db);
        self.engine.compression.record_flush(db);
        let now = self.now;
        for lane in self.all_held_mut() {
            let selected = LaneSlots::of_ranges(lane.number, ranges);
            lane.flush(db, selected, now);
        }
        ranges.iter().for_each(|slots| self.log_effect(&Effect::FlushSlots { db, slots: *slots }));
    }
}
