//! Decides which lanes a script starts with, and how it gets further ones ([`Locking`]). A script holds each lane until
//! it ends. A single-shard bucket has all its keys in one lane.
//!
//! A script that locks lanes on demand is the one exception to the lock order: it may need a lane below one that it
//! holds. It never blocks on such a lane, but polls, and each kind of holder releases the lane in the end:
//!
//! - The script holds lane 0 from its start. That excludes a second script of its kind, and every thread that locks all
//!   lanes. A pass over the lanes, such as [`Engine::barrier`], cannot get ahead of the script either.
//! - A command or a transaction may be waiting for a lane of the script. Polling counts as running, so the script is
//!   suspended after a time slice. Then the holder gives up, as it does for any suspended script.
//! - A replica blocks on lanes to apply a record. Only read-only scripts run there, which restart and do not wait. In a
//!   transaction they hold all lanes.
//! - Imports and restores take lane 0 before they block on one lane while holding another.
//!
//! Like a script with all lanes, it does not start while a slot is paused for migration. A slot that is paused later
//! moves only after a barrier, and so after the script.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use ringmaster_ring::Database;

use super::{CallOutcome, ScriptCall, ScriptTxn, lanes_of_keys};
use crate::commands::CommandError;
use crate::engine::exec::COMMANDS_PER_SUSPEND_CHECK;
use crate::engine::{Engine, Lanes, TxnCommand, access_of};
use crate::keyspace::{LANE_COUNT, is_bucket, lane_of};
use crate::permit::Access;
use crate::resp::ReplyBuf;
use crate::table::CommandSpec;

/// How often a script yields the processor and tries a lane again, before the lane counts as busy.
const RETRIES: usize = 16;
/// How long a script sleeps before it tries a busy lane again.
const POLL_INTERVAL: Duration = Duration::from_micros(50);
/// After a script has found a lane busy, this many scripts start with all lanes. Together they cost about as much as
/// one wait for a time slice.
const CAUTIOUS_STARTS: u32 = 64;

/// The lanes that a script starts with, and what happens if a command needs another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::engine) enum Locking {
    All,
    /// The lanes of the declared keys. For another lane, the script restarts with all lanes unless it has written.
    Fixed,
    /// Like `Fixed`, but the script takes another lane if it is free. It should need none: this is the safety net for a
    /// wrong [`ScriptCall::uses_only_declared_keys`].
    Declared,
    /// Lane 0 and the lanes of the declared keys. The script locks other lanes when its commands need them.
    OnDemand,
}

impl Locking {
    pub(super) fn first_lanes(self, db: Database, keys: &[&[u8]]) -> Lanes {
        match (db.slot(), self) {
            (Some(slot), _) => Lanes::One(lane_of(slot)),
            (None, Self::All) => Lanes::all(),
            // With cluster mode off, only the gate sends a script to the primary, and asking the gate takes a lane.
            (None, Self::Declared | Self::OnDemand) if keys.is_empty() => Lanes::One(0),
            (None, Self::Fixed | Self::Declared) => lanes_of_keys(db, keys),
            (None, Self::OnDemand) => Lanes::many(keys.iter().map(|key| lane_of(db.slot_of(key))).chain([0]).collect()),
        }
    }
}

/// Counts down the scripts that start with all lanes, because a script has recently found a lane busy.
#[derive(Debug, Default)]
pub(super) struct Contention(AtomicU32);

impl Contention {
    fn record(&self) {
        self.0.store(CAUTIOUS_STARTS, Ordering::Relaxed);
    }

    /// Counts a script's start, and returns whether it needs all lanes. Concurrent starts may count as one.
    fn count_start(&self) -> bool {
        let left = self.0.load(Ordering::Relaxed).checked_sub(1);
        left.inspect(|left| self.0.store(*left, Ordering::Relaxed)).is_some()
    }
}

impl Engine {
    /// How a script outside a transaction locks lanes in its first run.
    pub(super) fn locking_of(&self, call: &ScriptCall<'_>, db: Database) -> Locking {
        if self.cluster_mode && (call.access != Access::Write || call.uses_only_declared_keys) {
            return Locking::Fixed;
        }
        // A new body is cached before its record is appended, so no other script may find it meanwhile.
        if call.new_body.is_some() || self.scripts_need_all_lanes(db) {
            Locking::All
        } else if call.uses_only_declared_keys {
            Locking::Declared
        } else if self.lanes.suspensions.contention.count_start() {
            Locking::All
        } else {
            Locking::OnDemand
        }
    }

    /// Whether a transaction must lock all lanes for its scripts. If not, they lock lanes on demand.
    pub(in crate::engine) fn queued_scripts_need_all_lanes(&self, db: Database, queued: &[TxnCommand<'_>]) -> bool {
        // A long transaction may be suspended between its commands, and marks its lanes only the first time. EVAL and
        // SCRIPT LOAD may bring a new body.
        queued.len() >= COMMANDS_PER_SUSPEND_CHECK
            || queued.iter().any(|command| matches!(command.spec.name, "eval" | "eval_ro") || command.changes_scripts())
            || queued.iter().all(|command| access_of(command.spec) != Some(Access::Write))
            || self.scripts_need_all_lanes(db)
            || self.lanes.suspensions.contention.count_start()
    }

    /// Whether no script in this database may lock lanes on demand at present.
    fn scripts_need_all_lanes(&self, db: Database) -> bool {
        // A bucket's limits apply to all its lanes together, so other clients' writes could make a script exceed them.
        // If long scripts could overlap without end, a request that needs all lanes would never get them.
        is_bucket(db) || self.lanes.is_any_suspended()
    }
}

impl ScriptTxn<'_, '_> {
    /// Like [`call`](Self::call), but waits while a lane is busy. Meanwhile it calls `pause` repeatedly, which must
    /// [`suspend`](Self::suspend) the script at the end of its time slice, and returns whether the script may continue.
    /// If it may not, the outcome is [`CallOutcome::LaneBusy`], and the caller must stop the script.
    pub fn call_or_wait(
        &mut self,
        spec: &CommandSpec,
        args: &[&[u8]],
        reply: &mut ReplyBuf,
        mut pause: impl FnMut(&mut Self) -> bool,
    ) -> CallOutcome {
        loop {
            match self.call(spec, args, reply) {
                CallOutcome::LaneBusy if pause(self) => std::thread::sleep(POLL_INTERVAL),
                outcome => return outcome,
            }
        }
    }

    /// Locks a lane if the script needs to, may and can. Returns whether the script holds the lane.
    pub(super) fn lock_lane(&mut self, number: usize) -> bool {
        if self.txn.held_lane(number).is_some() {
            return true;
        }
        self.locking != Locking::Fixed
            && (self.try_add_lane(number)
                || (0..RETRIES).any(|_| {
                    std::thread::yield_now();
                    self.try_add_lane(number)
                }))
    }

    /// Gives a long script that locks on demand every lane that is free. The script's clock stands still, so it should
    /// not meet keys that other clients have since seen expire.
    pub(super) fn lock_free_lanes(&mut self) {
        if self.locking == Locking::OnDemand
            && (0..LANE_COUNT).filter(|at| self.txn.held_lane(*at).is_some() || self.try_add_lane(*at)).count()
                == LANE_COUNT
        {
            self.locking = Locking::All;
        }
    }

    /// The outcome of a command for which the script could not lock a lane.
    pub(super) fn lacks_lane(&mut self) -> Result<CallOutcome, CommandError> {
        if self.locking == Locking::OnDemand {
            self.engine.lanes.suspensions.contention.record();
            if !(self.is_standalone && self.read_only) {
                return Ok(CallOutcome::LaneBusy);
            }
        }
        if self.wrote {
            return Err(CommandError::Other("ERR this command must come before the first write of a script"));
        }
        self.needs_lanes = true;
        Ok(CallOutcome::NeedsLanes)
    }

    fn try_add_lane(&mut self, number: usize) -> bool {
        let Some(lane) = self.engine.lanes.try_lock(number) else { return false };
        self.txn.add_lane(lane);
        if let Some(suspension) = &mut self.suspension {
            suspension.add(number);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::Slot;

    use super::*;
    use crate::{Ctx, EngineConfig, ExecOutcome, UnixMs, lookup};

    #[test]
    fn a_script_and_a_command_that_wait_for_each_other_do_not_deadlock() {
        let engine = Engine::new(EngineConfig { cluster_mode: false, ..EngineConfig::default() });
        let ctx = || Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
        let incr = lookup(b"incr").unwrap();
        let del = lookup(b"del").unwrap();
        let [low, high] = [b"a", b"b"].map(|key| lane_of(Slot::of_key(key)));
        assert!(0 < low && low < high);
        let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
            txn.call(incr, &[b"incr", b"b"], reply);
            std::thread::scope(|scope| {
                let command =
                    scope.spawn(|| engine.execute(del, &[b"del", b"a", b"b"], &ctx(), &mut ReplyBuf::default()));
                while engine.lanes.try_lock(low).is_some() {
                    std::thread::yield_now();
                }
                txn.call_or_wait(incr, &[b"incr", b"a"], reply, |txn| {
                    txn.suspend();
                    true
                });
                assert_eq!(command.join().unwrap(), ExecOutcome::NotPermitted);
            });
        };
        let call = ScriptCall {
            keys: &[],
            new_body: None,
            bucket: None,
            access: Access::Write,
            uses_only_declared_keys: false,
            one_slot: false,
        };
        let mut reply = ReplyBuf::default();
        engine.execute_script(&call, &ctx(), &mut script, &mut reply);
        assert_eq!(reply.as_bytes(), b":1\r\n:1\r\n");
    }
}
