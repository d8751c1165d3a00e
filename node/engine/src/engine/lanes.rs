//! Lane locking: which lanes a command needs, and how a thread waits for one.
//!
//! A thread that serves clients never waits for a lane that a suspended script holds, because only that same thread may
//! be able to resume the script.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_ring::{Database, Position, Slot, SlotRange};

use super::{Ctx, Engine, LaneBusy, LaneGuard, Txn};
use crate::keyspace::{LANE_COUNT, lane_of};
use crate::permit::Access;
use crate::slots::{self, LaneSlots};
use crate::table::{CommandSpec, Flags, Keys, KeysError};

/// While scripts run, a request polls for a contended lane. It yields this many times, and then sleeps for
/// `POLL_INTERVAL` between polls.
const POLLS_BEFORE_SLEEP: u32 = 64;
const POLL_INTERVAL: Duration = Duration::from_micros(50);

/// The numbers of the lanes to lock, ascending and without duplicates.
pub(super) enum Lanes {
    None,
    One(usize),
    Many(Vec<usize>),
}

impl Lanes {
    pub(super) fn all() -> Self {
        Self::Many((0..LANE_COUNT).collect())
    }

    pub(super) fn many(mut numbers: Vec<usize>) -> Self {
        numbers.sort_unstable();
        numbers.dedup();
        Self::Many(numbers)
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
    /// Locks and unlocks every lane once. If the caller changed the permit before the call, no execution under the old
    /// permit is running any more when the call returns. Returns the end of the log.
    pub fn barrier(&self) -> Result<Position, LaneBusy> {
        (0..LANE_COUNT).try_for_each(|number| self.lock_unless_busy(number).map(drop))?;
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

    /// Locks all of these lanes, or none. An execution that needs every lane gets `LaneBusy` while any slot is parked
    /// (paused for a migration).
    #[inline(always)]
    pub(super) fn begin_unless_busy<'e>(&'e self, lanes: Lanes, ctx: &Ctx<'e>) -> Result<Txn<'e>, LaneBusy> {
        self.set_now(ctx.now);
        if let Lanes::One(number) = lanes {
            let lane = self.lock_unless_busy(number)?;
            return Ok(Txn::with(self, Some(lane), Vec::new(), ctx));
        }
        let lanes: Result<Vec<LaneGuard<'e>>, LaneBusy> =
            lanes.numbers().map(|number| self.lock_unless_busy(number)).collect();
        let lanes = lanes?;
        if lanes.len() == LANE_COUNT && self.slots.has_parked() {
            return Err(LaneBusy);
        }
        Ok(Txn::new(self, lanes.into_iter(), ctx))
    }

    /// Locks the lanes of these slots, if all of the slots are served and a write is permitted. Other slots may be
    /// parked.
    pub(super) fn begin_write_in<'e>(&'e self, ranges: &[SlotRange], ctx: &Ctx<'e>) -> Option<Txn<'e>> {
        self.set_now(ctx.now);
        let numbers = Lanes::many(ranges.iter().flat_map(slots::lanes_of).collect()).numbers();
        let lanes: Vec<_> = numbers.map(|number| self.lock_unless_busy(number).ok()).collect::<Option<_>>()?;
        let is_served = |lane: &LaneGuard<'_>| {
            let requested = LaneSlots::of_ranges(lane.number, ranges);
            requested.and(self.slots.served_in(lane.number)) == requested
        };
        let mut txn = Txn::new(self, lanes.into_iter(), ctx);
        (txn.held().all(is_served) && txn.request_access(Access::Write)).then_some(txn)
    }

    /// Waits for a lane, unless a suspended script holds it.
    #[inline]
    pub(crate) fn lock_unless_busy(&self, number: usize) -> Result<LaneGuard<'_>, LaneBusy> {
        match self.lanes.get(number).ok_or(LaneBusy)?.try_lock() {
            Ok(guard) => Ok(LaneGuard::new(self, number, guard)),
            Err(_) => self.lock_contended(number),
        }
    }

    #[cold]
    fn lock_contended(&self, number: usize) -> Result<LaneGuard<'_>, LaneBusy> {
        let mut polls: u32 = 0;
        loop {
            if let Some(lane) = self.suspensions.unless_running(|| self.lock_lane(number)) {
                return lane.ok_or(LaneBusy);
            }
            if let Some(lane) = self.try_lock_lane(number) {
                return Ok(lane);
            }
            // The lane's holder may itself be waiting for a lane of a suspended script, which the current thread may
            // have suspended.
            let may_deadlock = self.lane_waiters.load(Ordering::Acquire) > 0 && self.suspensions.has_suspended();
            if self.suspensions.holds_lane(number) || may_deadlock {
                return Err(LaneBusy);
            }
            polls = polls.saturating_add(1);
            if polls < POLLS_BEFORE_SLEEP {
                std::thread::yield_now();
            } else {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Blocks until a lane is free. Do not call it on threads that serve clients: such a thread may have suspended a
    /// script that holds the lane.
    pub(crate) fn lock_lane(&self, number: usize) -> Option<LaneGuard<'_>> {
        if let Some(lane) = self.try_lock_lane(number) {
            return Some(lane);
        }
        self.lane_waiters.fetch_add(1, Ordering::Relaxed);
        // Poisoning can be ignored: a panic while a lane is held exits the process, since the data may be half changed.
        let guard = self.lanes.get(number).map(|lane| lane.lock().unwrap_or_else(PoisonError::into_inner));
        self.lane_waiters.fetch_sub(1, Ordering::Relaxed);
        Some(LaneGuard::new(self, number, guard?))
    }

    pub(crate) fn try_lock_lane(&self, number: usize) -> Option<LaneGuard<'_>> {
        let guard = self.lanes.get(number)?.try_lock().ok()?;
        Some(LaneGuard::new(self, number, guard))
    }
}
