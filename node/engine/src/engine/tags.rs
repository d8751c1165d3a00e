//! Flushing a tag, and freeing what it has ended. `keyspace::tags` says which entries these are, and docs/internals/adr/0015 when a flush is forgotten.

use std::sync::PoisonError;

use ringmaster_ring::{Database, SlotRange};

use super::{Cause, Changed, Ctx, Engine, Executed, HeldLane};
use crate::keyspace::{FLUSH_BYTES, LANE_COUNT, Tag, slot_at};
use crate::record::Effect;
use crate::slots::LaneSlots;

/// Room for flushes is short: each database may still have this part of it, so that none takes FLUSHTAG from the others.
const DATABASE_DIVISOR: usize = 256;

/// The pass over all slots that frees flushed entries.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The flushes up to this number have no entries left.
    done: u64,
    under_way: Option<Pass>,
}

#[derive(Clone, Copy, Debug)]
struct Pass {
    /// The number of the last flush before it began.
    through: u64,
    lane: usize,
    place: usize,
    hash: u64,
}

impl Engine {
    /// Ends the keys of `ctx.db` that have a tag, in slots of this shard, and refuses refills with it that are under way. Its time does not
    /// depend on their number. Not permitted unless all of the slots are served, nor while there is no room to remember the flush.
    pub fn flush_tag(&self, slots: &[SlotRange], tag: Tag, ctx: &Ctx<'_>) -> Executed {
        let (flushed, flushes_max) = (&self.common.flushed_tags, self.flushes_max());
        if flushed.len() >= flushes_max && flushed.len_of_db(ctx.db) > flushes_max / DATABASE_DIVISOR {
            return Executed::NotPermitted;
        }
        let Some(mut txn) = self.begin_write_in(slots, ctx) else { return Executed::NotPermitted };
        let db = ctx.db;
        for &slots in slots {
            let cause = self.observed.is_on().then_some(Cause::Command("flushtag"));
            self.end_tagged(txn.all_held_mut(), (db, tag, slots), cause);
            txn.note(&Effect::FlushTag { db, tag, slots });
        }
        self.end(&mut txn)
    }

    /// Frees flushed entries, looking at no more than about `budget`, and forgets flushes that nothing needs any more. It writes no record,
    /// and is for replicas, too. To be called often. Returns whether room for flushes is short: then it should be called again at once.
    pub fn tag_cycle(&self, mut budget: usize) -> bool {
        let flushed = &self.common.flushed_tags;
        if flushed.len() == 0 {
            return false;
        }
        let forgotten_max = budget;
        let mut sweep = self.tag_sweep.lock().unwrap_or_else(PoisonError::into_inner);
        let through = flushed.newest();
        let due = (through > sweep.done).then_some(Pass { through, lane: 0, place: 0, hash: 0 });
        if let Some(mut pass) = sweep.under_way.take().or(due) {
            self.sweep_on(&mut pass, &mut budget);
            if pass.lane == LANE_COUNT {
                sweep.done = pass.through;
            } else {
                sweep.under_way = Some(pass);
            }
        }
        let is_short = flushed.len() > self.flushes_max() / 2;
        // To forget a flush refuses all older refills with tags. So it is kept for them while there is room.
        flushed.forget_through(if is_short { sweep.done } else { sweep.done.min(self.oldest_token()) }, forgotten_max);
        is_short
    }

    /// How many flushes of tags are remembered.
    pub fn flushed_tags(&self) -> u64 {
        self.common.flushed_tags.len() as u64
    }

    /// Whether no entry of a flushed tag is left. It returns false rather than wait for a sweep.
    pub(super) fn has_freed_flushed_keys(&self) -> bool {
        self.tag_sweep.try_lock().is_ok_and(|sweep| sweep.done >= self.common.flushed_tags.newest())
    }

    /// Notes a flush while the lanes of its slots are held. Observers are told with `cause`, if there is one.
    pub(super) fn end_tagged<'a, 'e: 'a>(
        &self,
        lanes: impl Iterator<Item = &'a mut HeldLane<'e>>,
        (db, tag, slots): (Database, Tag, SlotRange),
        cause: Option<Cause>,
    ) {
        let mut has_tags = false;
        for lane in lanes.filter(|lane| lane.tagged() != LaneSlots::NONE) {
            lane.signal_flush(db, tag, slots);
            has_tags = true;
        }
        self.common.flushed_tags.note(db, tag, slots);
        if let Some(cause) = cause.filter(|_| has_tags) {
            // Nobody knows which keys these are.
            self.observed.tell(&Changed::all_of(Some(db), cause));
        }
    }

    fn sweep_on(&self, pass: &mut Pass, budget: &mut usize) {
        while pass.lane < LANE_COUNT {
            let Ok(mut lane) = self.hold_unless_busy(pass.lane) else { return };
            while let Some(slot) = slot_at(pass.lane, pass.place) {
                if lane.tagged().contains(slot)
                    && let Some(hash) = lane.free_flushed(slot, pass.hash, budget)
                {
                    pass.hash = hash;
                    return;
                }
                (pass.place, pass.hash) = (pass.place + 1, 0);
            }
            (pass.lane, pass.place) = (pass.lane + 1, 0);
        }
    }

    /// The number of the oldest token of all lanes; 0 if one of them cannot be asked.
    fn oldest_token(&self) -> u64 {
        let of = |number| self.hold_unless_busy(number).map_or(Some(0), |lane| lane.tokens.oldest_number());
        (0..LANE_COUNT).filter_map(of).min().unwrap_or(u64::MAX)
    }

    fn flushes_max(&self) -> usize {
        self.bytes_beside_data() / FLUSH_BYTES
    }
}
