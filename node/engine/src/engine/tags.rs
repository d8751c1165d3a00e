//! FLUSHTAG, and the sweep that frees the keys that it invalidated. `keyspace::tags` decides which keys these are.
//! docs/internals/adr/0015 explains when a flush is forgotten.

use std::sync::PoisonError;

use ringmaster_ring::{Database, SlotRange};

use super::{Cause, Ctx, Engine, ExecOutcome, KeyChange, LaneGuard, LaneLocks};
use crate::keyspace::{LANE_COUNT, Tag, slot_at};
use crate::record::Effect;
use crate::slots::LaneSlots;

/// When the table of tag flushes is full, each database may still use 1/N of it, so that one database cannot block
/// FLUSHTAG for the others.
const DATABASE_DIVISOR: usize = 256;

/// The state of the sweep over all slots that frees the entries with flushed tags.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The keys invalidated by tag flushes up to this flush number have all been freed.
    done: u64,
    in_progress: Option<Pass>,
}

#[derive(Clone, Copy, Debug)]
struct Pass {
    /// The number of the last tag flush before this pass over the slots began.
    through: u64,
    lane: usize,
    slot_index: usize,
    hash: u64,
}

impl Engine {
    /// Invalidates the keys of `ctx.db` that have `tag` in the given slots of this shard, and refuses pending refills
    /// with that tag. Its cost does not depend on the number of keys. Not permitted unless all of the slots are served
    /// and there is room to record the flush.
    pub fn flush_tag(&self, slots: &[SlotRange], tag: Tag, ctx: &Ctx<'_>) -> ExecOutcome {
        let flushed = &self.shared.flushed_tags;
        let flushes_max = self.limits.flushes_max();
        if flushed.len() >= flushes_max && flushed.len_of_db(ctx.db) > flushes_max / DATABASE_DIVISOR {
            return ExecOutcome::NotPermitted;
        }
        let Some(mut txn) = self.begin_write_in(slots, ctx) else { return ExecOutcome::NotPermitted };
        let db = ctx.db;
        for &slots in slots {
            if self.invalidate_tag(txn.all_held_mut(), (db, tag, slots)) && self.notifier.is_on() {
                // The affected keys are not known, so report all keys of the database.
                txn.unreported.push(&KeyChange::all_keys(Some(db), Cause::Command("flushtag")));
            }
            txn.log_effect(&Effect::FlushTag { db, tag, slots });
        }
        self.finish(&mut txn)
    }

    /// Frees entries with flushed tags, checking about `budget` entries at most, and forgets flushes that are no longer
    /// needed. It writes no record, so replicas run it too. Call it often. Returns whether the table of flushes is
    /// filling up, in which case it should be called again at once.
    pub fn tag_cycle(&self, mut budget: usize) -> bool {
        let flushed = &self.shared.flushed_tags;
        if flushed.len() == 0 {
            return false;
        }
        let forgotten_max = budget;
        let mut sweep = self.tag_sweep.lock().unwrap_or_else(PoisonError::into_inner);
        let through = flushed.newest();
        let due = (through > sweep.done).then_some(Pass { through, lane: 0, slot_index: 0, hash: 0 });
        if let Some(mut pass) = sweep.in_progress.take().or(due) {
            self.lanes.continue_sweep(&mut pass, &mut budget);
            if pass.lane == LANE_COUNT {
                sweep.done = pass.through;
            } else {
                sweep.in_progress = Some(pass);
            }
        }
        let is_filling_up = flushed.len() > self.limits.flushes_max() / 2;
        // Once a flush is forgotten, all tagged refills with older tokens are refused. So while there is room, keep
        // flushes that are newer than the oldest token.
        flushed.forget_through(
            if is_filling_up { sweep.done } else { sweep.done.min(self.lanes.oldest_token()) },
            forgotten_max,
        );
        is_filling_up
    }

    /// How many flushes of tags are remembered.
    pub fn flushed_tags(&self) -> u64 {
        self.shared.flushed_tags.len() as u64
    }

    /// Whether all entries with flushed tags have been freed. Returns `false` instead of waiting for a running sweep.
    pub(super) fn has_freed_flushed_keys(&self) -> bool {
        self.tag_sweep.try_lock().is_ok_and(|sweep| sweep.done >= self.shared.flushed_tags.newest())
    }

    /// Records the flush of a tag, while the lanes of its slots are held. Returns whether any key there has tags.
    pub(super) fn invalidate_tag<'a, 'e: 'a>(
        &self,
        lanes: impl Iterator<Item = &'a mut LaneGuard<'e>>,
        (db, tag, slots): (Database, Tag, SlotRange),
    ) -> bool {
        let mut has_tags = false;
        for lane in lanes.filter(|lane| lane.tagged() != LaneSlots::NONE) {
            lane.signal_flush(db, tag, slots);
            has_tags = true;
        }
        self.shared.flushed_tags.record(db, tag, slots);
        has_tags
    }
}

impl LaneLocks {
    fn continue_sweep(&self, pass: &mut Pass, budget: &mut usize) {
        while pass.lane < LANE_COUNT {
            let Ok(mut lane) = self.lock_unless_busy(pass.lane) else { return };
            while let Some(slot) = slot_at(pass.lane, pass.slot_index) {
                if lane.tagged().contains(slot)
                    && let Some(hash) = lane.free_flushed(slot, pass.hash, budget)
                {
                    pass.hash = hash;
                    return;
                }
                (pass.slot_index, pass.hash) = (pass.slot_index + 1, 0);
            }
            (pass.lane, pass.slot_index) = (pass.lane + 1, 0);
        }
    }

    /// The number of the oldest refill token in any lane; 0 if a lane is busy.
    fn oldest_token(&self) -> u64 {
        let oldest_in = |number| self.lock_unless_busy(number).map_or(Some(0), |lane| lane.tokens.oldest_number());
        (0..LANE_COUNT).filter_map(oldest_in).min().unwrap_or(u64::MAX)
    }
}
