//! Empties databases, in the slots that the shard owns.

use ringmaster_ring::{Database, Slot, SlotRange};

use super::{Cause, Changed, Txn};
use crate::keyspace::{LANE_COUNT, is_bucket, lane_of};
use crate::record::Effect;
use crate::slots::{self, LaneSlots};

impl Txn<'_> {
    /// Removes every key of one database, or of all, in the slots that the shard owns. In a bucket, "all" means the
    /// bucket's databases. Every lane that can have such keys must be held. Keys of other slots are left alone: they
    /// are either being imported, or stale data that is removed separately.
    pub(crate) fn flush(&mut self, db: Option<Database>) {
        let (engine, now, bucket) = (self.engine, self.now, Some(self.db).filter(|own| is_bucket(*own)));
        if engine.observed.is_on() {
            self.announce(&Changed::all_of(db.or(bucket), Cause::Command(self.command)));
        }
        let flushed = match (db, bucket) {
            (None, Some(own)) => own.siblings().filter(|db| engine.has_database(*db)).map(Some).collect(),
            _ => vec![db],
        };
        flushed.iter().flatten().for_each(|db| self.log_flush(*db));
        flushed.iter().for_each(|db| engine.hit_curves.note_flush(*db));
        let (mut own, mut has_others) = ([LaneSlots::NONE; LANE_COUNT], self.held().count() < LANE_COUNT);
        for lane in self.all_held_mut() {
            let Some(among) = own.get_mut(lane.number) else { continue };
            *among = engine.slots.own_in(lane.number);
            has_others |= lane.len_among(*among) < lane.len();
            flushed.iter().for_each(|db| lane.flush(*db, *among, now));
        }
        let was_flushed = |slot: &Slot| own.get(lane_of(*slot)).is_some_and(|among| among.contains(*slot));
        let only = db.or(bucket).and_then(Database::slot).map(|slot| SlotRange { first: slot, last: slot });
        let ranges = slots::ranges_of(slots::slots_of(&only.unwrap_or(SlotRange::ALL)).filter(was_flushed));
        for db in flushed {
            self.remember_flush(db, &ranges);
            if has_others {
                ranges.iter().for_each(|&slots| self.note(&Effect::FlushSlots { db, slots }));
            } else {
                self.note(&Effect::Flush { db });
            }
        }
    }

    /// Like `flush`, but only in the given slots, whose lanes must be held.
    pub(super) fn flush_slots(&mut self, db: Option<Database>, ranges: &[SlotRange]) {
        if self.engine.observed.is_on() {
            self.announce(&Changed::all_of(db, Cause::Command(self.command)));
        }
        self.engine.hit_curves.note_flush(db);
        let now = self.now;
        for lane in self.all_held_mut() {
            let among = LaneSlots::of_ranges(lane.number, ranges);
            lane.flush(db, among, now);
        }
        ranges.iter().for_each(|slots| self.note(&Effect::FlushSlots { db, slots: *slots }));
    }
}
