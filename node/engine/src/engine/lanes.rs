//! Which lanes a command needs, and how an execution begins by locking them.

use ringmaster_ring::{Database, Position, Slot, SlotRange};

use super::{Ctx, Engine, LaneBusy, LaneGuard, Txn};
use crate::keyspace::{LANE_COUNT, lane_of};
use crate::permit::Access;
use crate::slots::{self, LaneSlots};
use crate::table::{CommandSpec, Flags, Keys, KeysError};

/// The numbers of the lanes to lock, ascending and without duplicates.
pub(super) enum Lanes {
    None,
    One(usize),
    Many(Vec<usize>),
}

/// The guard of the lowest lane, and those of the others.
pub(super) type LockedLanes<'e> = (Option<LaneGuard<'e>>, Vec<LaneGuard<'e>>);

impl Lanes {
    pub(super) fn all() -> Self {
        Self::Many((0..LANE_COUNT).collect())
    }

    pub(super) fn many(mut numbers: Vec<usize>) -> Self {
        numbers.sort_unstable();
        numbers.dedup();
        if let [number] = numbers[..] { Self::One(number) } else { Self::Many(numbers) }
    }

    pub(super) fn numbers(self) -> impl Iterator<Item = usize> {
        let (one, many) = match self {
            Self::None => (None, Vec::new()),
            Self::One(number) => (Some(number), Vec::new()),
            Self::Many(numbers) => (None, numbers),
        };
        one.into_iter().chain(many)
    }
}

impl Engine {
    /// Locks and unlocks every lane once, to wait for running commands. If the caller has just revoked a permission at
    /// the gate, no command still runs with that permission when this returns. Returns the end of the log.
    pub fn barrier(&self) -> Result<Position, LaneBusy> {
        (0..LANE_COUNT).try_for_each(|number| self.lanes.lock_unless_busy(number).map(drop))?;
        Ok(self.log.end())
    }

    /// Which lanes a command touches.
    pub(super) fn lanes_of(&self, db: Database, spec: &CommandSpec, args: &[&[u8]]) -> Result<Lanes, KeysError> {
        if spec.keys == Keys::None {
            let writes = spec.flags.has(Flags::WRITE);
            return Ok(if writes { Lanes::all() } else { Lanes::None });
        }
        if let Some(slot) = db.slot() {
            return Ok(Lanes::One(lane_of(slot)));
        }
        // In cluster mode, SORT refuses BY and GET patterns that refer to another slot.
        if !self.cluster_mode && spec.key_pattern(args).is_some() {
            return Ok(Lanes::all());
        }
        let mut keys = spec.keys_of(args)?.map(|key| lane_of(Slot::of_key(key)));
        let Some(first) = keys.next() else { return Ok(Lanes::None) };
        match keys.next() {
            None => Ok(Lanes::One(first)),
            Some(second) => Ok(Lanes::many([first, second].into_iter().chain(keys).collect())),
        }
    }

    /// Begins an execution that holds these lanes.
    pub(super) fn begin_unless_busy<'e>(&'e self, lanes: Lanes, ctx: &Ctx<'e>) -> Result<Txn<'e>, LaneBusy> {
        let (first, others) = self.lock_unless_busy(lanes, ctx)?;
        Ok(Txn::with(self, first, others, ctx))
    }

    /// Locks all of these lanes, or none. An execution that needs every lane gets `LaneBusy` while any slot is parked
    /// (paused for a migration).
    #[inline(always)]
    pub(super) fn lock_unless_busy(&self, lanes: Lanes, ctx: &Ctx<'_>) -> Result<LockedLanes<'_>, LaneBusy> {
        self.set_now(ctx.now);
        match lanes {
            Lanes::One(number) => Ok((Some(self.lanes.lock_unless_busy(number)?), Vec::new())),
            lanes => self.lock_several(lanes),
        }
    }

    fn lock_several(&self, lanes: Lanes) -> Result<LockedLanes<'_>, LaneBusy> {
        let mut numbers = lanes.numbers();
        let first = numbers.next().map(|number| self.lanes.lock_unless_busy(number)).transpose()?;
        let mut others = Vec::with_capacity(numbers.size_hint().0);
        for number in numbers {
            others.push(self.lanes.lock_unless_busy(number)?);
        }
        if others.len() == LANE_COUNT - 1 && self.slots.has_parked() {
            return Err(LaneBusy);
        }
        Ok((first, others))
    }

    /// Locks the lanes of these slots, if all of the slots are served and a write is permitted. Other slots may be
    /// paused for migration.
    pub(super) fn begin_write_in<'e>(&'e self, ranges: &[SlotRange], ctx: &Ctx<'e>) -> Option<Txn<'e>> {
        self.set_now(ctx.now);
        let numbers = Lanes::many(ranges.iter().flat_map(slots::lanes_of).collect()).numbers();
        let lanes: Vec<_> = numbers.map(|number| self.lanes.lock_unless_busy(number).ok()).collect::<Option<_>>()?;
        let is_served = |lane: &LaneGuard<'_>| {
            let requested = LaneSlots::of_ranges(lane.number, ranges);
            requested.and(self.slots.served_in(lane.number)) == requested
        };
        let mut txn = Txn::new(self, lanes.into_iter(), ctx);
        (txn.held().all(is_served) && txn.request_access(Access::Write)).then_some(txn)
    }
}
