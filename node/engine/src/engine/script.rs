//! Executes a script as one record, and tracks suspended scripts.
//!
//! This file decides what a script may do in its lanes ([`ScriptTxn`]), and `locking` decides which lanes it holds. The
//! caller provides the interpreter.
//!
//! **A script may be suspended** with its lanes held, while its thread does other work ([`ScriptTxn::suspend`]). So may
//! a long transaction. Blocking on such a lane could deadlock, because only the thread that suspended the script can
//! resume it. That may be the blocked thread, or one that waits for a lane which the blocked thread holds.
//! [`lock_unless_busy`](super::LaneLocks::lock_unless_busy) therefore gives up on the lanes of suspended scripts. It
//! blocks only while no suspendable execution is running, and such an execution starts only once no thread is blocked
//! in this way.

mod locking;

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use ringmaster_ring::{Database, Slot};

use self::locking::Contention;
pub(super) use self::locking::Locking;
use super::buckets::stored_bytes;
use super::cold_load::ColdStubs;
use super::quota::BucketSize;
use super::{Ctx, Engine, ExecOutcome, Lanes, Txn, access_of, run};
use crate::commands::CommandError;
use crate::keyspace::{LANE_COUNT, is_bucket, lane_of};
use crate::permit::Access;
use crate::record::BucketId;
use crate::resp::ReplyBuf;
use crate::slots::SlotState;
use crate::table::{CommandSpec, Flags, Handler, Keys};

/// Tracks the suspendable executions: scripts and long transactions.
#[derive(Debug, Default)]
pub(crate) struct Suspensions {
    /// How many suspendable executions are running.
    running: AtomicUsize,
    /// How many threads are blocked on a lane because they found no suspendable execution running.
    blocked: AtomicUsize,
    suspended: SuspendedLanes,
    contention: Contention,
}

/// Which lanes suspended executions hold.
#[derive(Debug)]
struct SuspendedLanes {
    /// For each lane, how many suspended executions hold it. A transaction and a script in it both count.
    lanes: [AtomicU32; LANE_COUNT],
    total: AtomicU32,
}

impl Default for SuspendedLanes {
    fn default() -> Self {
        Self { lanes: [const { AtomicU32::new(0) }; LANE_COUNT], total: AtomicU32::new(0) }
    }
}

/// Marks an execution's lanes as suspended. No thread that serves clients waits for these lanes until the guard is
/// dropped.
#[derive(Debug)]
pub(super) struct SuspendGuard<'e> {
    suspended: &'e SuspendedLanes,
    lanes: Vec<usize>,
}

impl<'e> SuspendGuard<'e> {
    pub(super) fn begin(engine: &'e Engine, lanes: Vec<usize>) -> Self {
        let guard = Self { suspended: &engine.lanes.suspensions.suspended, lanes };
        guard.suspended.total.fetch_add(1, Ordering::AcqRel);
        for lane in guard.lanes() {
            lane.fetch_add(1, Ordering::AcqRel);
        }
        guard
    }

    /// Marks a lane that the execution has locked since the guard was created.
    fn add(&mut self, number: usize) {
        if let Some(lane) = self.suspended.lanes.get(number) {
            lane.fetch_add(1, Ordering::AcqRel);
            self.lanes.push(number);
        }
    }

    fn lanes(&self) -> impl Iterator<Item = &AtomicU32> {
        self.lanes.iter().filter_map(|number| self.suspended.lanes.get(*number))
    }
}

impl Drop for SuspendGuard<'_> {
    fn drop(&mut self) {
        for lane in self.lanes() {
            lane.fetch_sub(1, Ordering::AcqRel);
        }
        self.suspended.total.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Suspensions {
    /// Calls `wait`, which may block on a lane, unless a suspendable execution is running. None can start meanwhile.
    pub(super) fn unless_running<T>(&self, wait: impl FnOnce() -> T) -> Option<T> {
        self.blocked.fetch_add(1, Ordering::SeqCst);
        let waited = (self.running.load(Ordering::SeqCst) == 0).then(wait);
        self.blocked.fetch_sub(1, Ordering::SeqCst);
        waited
    }

    /// Whether a suspended execution holds a lane.
    pub(super) fn holds_lane(&self, lane: usize) -> bool {
        self.suspended.lanes.get(lane).is_some_and(|count| count.load(Ordering::Acquire) > 0)
    }

    /// Whether any execution is suspended.
    pub(super) fn has_suspended(&self) -> bool {
        self.suspended.total.load(Ordering::Acquire) > 0
    }
}

/// The parameters of one script execution.
#[derive(Clone, Copy, Debug)]
pub struct ScriptCall<'a> {
    /// The declared keys, which are in one slot in cluster mode.
    pub keys: &'a [&'a [u8]],
    /// A new script body, to be cached once the script is permitted to run.
    pub new_body: Option<&'a [u8]>,
    /// The bucket whose cache stores `new_body`.
    pub bucket: Option<BucketId>,
    /// Whether the script may write.
    pub access: Access,
    /// Whether the script is known to use only its declared keys.
    pub uses_only_declared_keys: bool,
    /// In cluster mode: whether all keys of the script must be in one slot. Otherwise this applies only to the keys of
    /// each command.
    pub one_slot: bool,
}

/// The outcome of one command of a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The reply, which may be an error, is in the buffer.
    Replied,
    /// The script must be restarted with more lanes, so abort it at once. It has changed nothing so far.
    NeedsLanes,
    /// Another execution holds a lane that the command needs. The command has not run: see [`ScriptTxn::call_or_wait`].
    LaneBusy,
    /// A write ran out of memory after earlier writes had succeeded. The error is in the buffer.
    OutOfMemory,
}

/// The callback that runs the script in the interpreter and writes the reply. It is called a second time if the first
/// run ended with [`CallOutcome::NeedsLanes`].
pub type ScriptFn<'a> = &'a mut dyn FnMut(&mut ScriptTxn<'_, '_>, &mut ReplyBuf);

/// A running script's access to the data.
pub struct ScriptTxn<'t, 'e> {
    txn: &'t mut Txn<'e>,
    engine: &'e Engine,
    cluster_mode: bool,
    /// In cluster mode: the slot of the first key.
    slot: Option<Slot>,
    /// The slot of the keys that the script declared. It was served when its lane was locked.
    declared: Option<Slot>,
    one_slot: bool,
    read_only: bool,
    /// Whether there was room for more data when the script began.
    memory_check: Result<(), CommandError>,
    /// The size of its bucket when the script began, if the bucket rejects writes when full.
    size_at_start: Option<BucketSize>,
    locking: Locking,
    /// Whether the script runs outside a transaction, so that it can be restarted until it has written.
    is_standalone: bool,
    wrote: bool,
    needs_lanes: bool,
    suspension: Option<SuspendGuard<'e>>,
}

impl std::fmt::Debug for ScriptTxn<'_, '_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ScriptTxn").field("slot", &self.slot).field("wrote", &self.wrote).finish_non_exhaustive()
    }
}

impl ScriptTxn<'_, '_> {
    /// Executes one data command, in the script's database.
    pub fn call(&mut self, spec: &CommandSpec, args: &[&[u8]], reply: &mut ReplyBuf) -> CallOutcome {
        let start = reply.len();
        match self.try_call(spec, args, reply) {
            Ok(outcome) => outcome,
            Err(error) => {
                reply.truncate(start);
                reply.error(&error.to_string());
                match error {
                    CommandError::OutOfMemory | CommandError::BucketFull | CommandError::LargerThanBucket
                        if self.wrote =>
                    {
                        CallOutcome::OutOfMemory
                    }
                    _ => CallOutcome::Replied,
                }
            }
        }
    }

    /// Lets the script add data although the member or its bucket was full when it began. The limits of the container
    /// and of a running script still apply.
    pub fn allow_oom(&mut self) {
        self.memory_check = self.engine.limits.check_container_memory();
    }

    /// Makes the script's writes undoable. Call it before the first command. After that, the script must neither swap
    /// databases nor flush all databases of the cluster.
    pub fn set_savepoint(&mut self) {
        self.txn.set_savepoint();
    }

    /// Undoes the script's writes, if it has a savepoint. The script must run no further command.
    pub fn roll_back(&mut self) {
        self.txn.roll_back();
    }

    /// Records that the script has changed nothing and will run again, so that its reply does not count.
    pub fn abandon(&mut self) {
        self.txn.named = None;
    }

    /// How much memory the script's writes have taken since the savepoint: for data, the record, and the undo log.
    #[must_use]
    pub fn added_bytes(&self) -> usize {
        self.txn.bytes_since_savepoint()
    }

    /// By how much the script has shrunk its bucket, if that bucket is on one shard. Otherwise 0.
    #[must_use]
    pub fn freed_bytes(&self) -> usize {
        if self.txn.db.slot().is_some() { self.txn.freed_since_savepoint() } else { 0 }
    }

    /// Whether the script has grown a non-evicting bucket beyond its hard limit. If that is still true when the script
    /// ends, it must be rolled back.
    #[must_use]
    pub fn has_overfilled_bucket(&self) -> bool {
        self.wrote && self.size_at_start.is_some_and(|before| self.txn.has_overfilled_bucket(before))
    }

    /// Whether no other shard can have keys of the script's database.
    #[must_use]
    pub fn sees_all_keys(&self) -> bool {
        self.txn.db.slot().is_some() || (0..LANE_COUNT).all(|number| self.engine.slots.own_in(number).is_all())
    }

    /// Whether the script has changed anything. If so, it must not be aborted without a rollback.
    #[must_use]
    pub fn has_written(&self) -> bool {
        self.wrote
    }

    /// Call this before suspending the script. From then until the script ends, requests that need its lanes return
    /// `NotPermitted` instead of waiting.
    pub fn suspend(&mut self) {
        self.lock_free_lanes();
        let engine = self.engine;
        let txn = &*self.txn;
        self.suspension.get_or_insert_with(|| SuspendGuard::begin(engine, txn.held_numbers()));
    }

    /// Whether a background thread is waiting for a lane. Usually that thread has records to apply at a replica.
    #[must_use]
    pub fn has_lane_waiters(&self) -> bool {
        self.engine.lanes.waiting_threads.load(Ordering::Relaxed) > 0
    }

    #[must_use]
    pub fn db(&self) -> Database {
        self.txn.db
    }

    pub fn select(&mut self, db: Database) {
        self.txn.db = db;
    }

    fn try_call(
        &mut self,
        spec: &CommandSpec,
        args: &[&[u8]],
        reply: &mut ReplyBuf,
    ) -> Result<CallOutcome, CommandError> {
        let writes = spec.flags.has(Flags::WRITE);
        if writes && self.read_only {
            return Err(CommandError::Other("ERR Write commands are not allowed from read-only scripts."));
        }
        // Once a script has written, it is allowed to finish even if memory is full.
        if writes && !self.wrote && spec.flags.has(Flags::DENYOOM) {
            self.memory_check.clone()?;
        }
        let lanes = self.lanes_of(spec, args)?;
        // A slot that is paused for migration may already be served by another shard. Restarting the script with all
        // lanes makes it wait until the slot's owner is known.
        let is_in_doubt = |slot: Slot| Some(slot) != self.declared && self.engine.slots.of(slot) == SlotState::Parked;
        let waits = self.locking == Locking::Fixed && self.txn.slot.is_some_and(is_in_doubt);
        if self.locking != Locking::All && (waits || !lanes.numbers().all(|number| self.lock_lane(number))) {
            return self.lacks_lane();
        }
        // If the script did not declare the key, the ownership of its slot has not been checked yet.
        if self.cluster_mode && self.txn.slot.is_some_and(|slot| !self.engine.slots.is_own(slot)) {
            return Err(CommandError::Other("ERR Script attempted to access a non local key in a cluster node"));
        }
        let Handler::Data(_) = spec.handler else { return Err(CommandError::NotData(spec.name)) };
        if writes && spec.flags.has(Flags::DENYOOM) {
            if self.size_at_start.is_some() {
                // Only the final size counts: a script may shrink a bucket that is far above a lowered quota.
                self.engine.check_fits(self.txn.db, stored_bytes(args))?;
            } else if is_bucket(self.txn.db) {
                self.engine.check_room_in_transaction(self.txn.db, args)?;
            }
            self.txn.reserve_record(args.iter().map(|arg| arg.len()).sum())?;
        }
        self.txn.wait = None;
        let result = run(spec, args, self.txn, reply);
        self.wrote |= writes && self.txn.has_changed();
        result.map(|()| CallOutcome::Replied)
    }

    /// Which lanes a command touches. In cluster mode its keys are in one slot.
    fn lanes_of(&mut self, spec: &CommandSpec, args: &[&[u8]]) -> Result<Lanes, CommandError> {
        // Reset the slot that the previous command set.
        self.txn.slot = self.txn.db.slot();
        if let Some(slot) = self.txn.slot {
            return Ok(Lanes::One(lane_of(slot)));
        }
        if spec.keys == Keys::None {
            return Ok(if access_of(spec).is_some() { Lanes::all() } else { Lanes::None });
        }
        // If a command's keys cannot be extracted, the command replies with an error before it looks up any key.
        let Ok(keys) = spec.keys_of(args) else { return Ok(Lanes::None) };
        // A subcommand that reads data but names no key (MEMORY STATS) reads all data. Any other command without a key
        // replies with an error.
        let reads_all = spec.keys == Keys::Subcommand && access_of(spec).is_some();
        let without_keys = || if reads_all { Lanes::all() } else { Lanes::None };
        if !self.cluster_mode {
            return Ok(match self.engine.lanes_of(self.txn.db, spec, args) {
                Ok(Lanes::None) => without_keys(),
                named => named.unwrap_or_else(|_| Lanes::all()),
            });
        }
        let mut lanes = None;
        let mut first = None;
        let db = self.txn.db;
        for slot in keys.map(|key| db.slot_of(key)) {
            let script_slot = *self.slot.get_or_insert(slot);
            if *first.get_or_insert(slot) != slot || self.one_slot && script_slot != slot {
                return Err(CommandError::Other(
                    "ERR Script attempted to access keys that do not hash to the same slot",
                ));
            }
            lanes = Some(Lanes::One(lane_of(slot)));
            self.txn.slot = Some(slot);
        }
        Ok(lanes.unwrap_or_else(without_keys))
    }
}

impl Engine {
    /// Executes a script as one record.
    pub fn execute_script(
        &self,
        call: &ScriptCall<'_>,
        ctx: &Ctx<'_>,
        script: ScriptFn<'_>,
        reply: &mut ReplyBuf,
    ) -> ExecOutcome {
        let _running = RunningGuard::begin(&self.lanes.suspensions);
        let start = reply.len();
        // An earlier attempt of the request may still be running, in any lanes.
        let is_in_doubt = ctx.named.is_some_and(|named| named.name.in_doubt_since.is_some());
        let mut locking = if is_in_doubt { Locking::All } else { self.locking_of(call, ctx.db) };
        loop {
            let lanes = locking.first_lanes(ctx.db, call.keys);
            let Ok(mut txn) = self.begin_unless_busy(lanes, ctx) else { return ExecOutcome::NotPermitted };
            let awaits_slots = locking == Locking::OnDemand && self.slots.has_parked();
            if awaits_slots || txn.holds_lanes() && !txn.request_access(call.access) {
                return ExecOutcome::NotPermitted;
            }
            if let Some(outcome) = self.recall(&txn, reply) {
                return outcome;
            }
            let writes = call.access == Access::Write;
            let loaded =
                if self.tier.is_attached() { txn.load_for_script(call.keys, writes) } else { Ok(ColdStubs::default()) };
            let stubs = match loaded {
                Ok(stubs) => stubs,
                Err(CommandError::NotPermitted) => return ExecOutcome::NotPermitted,
                Err(error) => {
                    reply.error(&error.to_string());
                    return self.finish_request(&mut txn, reply, start);
                }
            };
            let memory_check = match txn.write_permit().filter(|_| writes) {
                Some(_) => self.make_room_for_script(&mut txn, call.keys.first().copied()),
                // The script only reads, or it holds no lane and is restarted with lanes when it accesses a key.
                None => Ok(()),
            };
            if self.run_script(&mut txn, call, memory_check, (locking, true), script, reply) {
                txn.restore_stubs(stubs);
                return match call.new_body {
                    // The script touched no data and held no lane, but the record of its body needs a lane.
                    Some(body) if !txn.holds_lanes() && call.access == Access::Write => {
                        self.change_scripts(ctx, |txn| self.cache_eval_script(txn, call.bucket, body))
                    }
                    _ => self.finish_request(&mut txn, reply, start),
                };
            }
            txn.restore_stubs(stubs);
            reply.truncate(start);
            locking = Locking::All;
        }
    }

    /// Runs a script in an execution whose lanes are held. Returns `false` if the script must be restarted with more
    /// lanes.
    pub(super) fn run_script<'e>(
        &'e self,
        txn: &mut Txn<'e>,
        call: &ScriptCall<'_>,
        memory_check: Result<(), CommandError>,
        (locking, is_standalone): (Locking, bool),
        script: ScriptFn<'_>,
        reply: &mut ReplyBuf,
    ) -> bool {
        match call.new_body {
            Some(body) if call.access == Access::Read => self.cache_script_locally(call.bucket, body),
            Some(body) if txn.holds_lanes() => self.cache_eval_script(txn, call.bucket, body),
            _ => {}
        }
        let declared = call.keys.first().map(|key| txn.db.slot_of(key)).or(txn.db.slot());
        let mut script_txn = ScriptTxn {
            engine: self,
            cluster_mode: self.cluster_mode,
            declared,
            slot: declared,
            one_slot: call.one_slot,
            read_only: call.access == Access::Read,
            memory_check,
            size_at_start: self.buckets.rejects_when_full(txn.db).then(|| txn.bucket_size()),
            locking,
            is_standalone,
            wrote: txn.has_changed() && call.new_body.is_none(),
            needs_lanes: false,
            suspension: None,
            txn,
        };
        script(&mut script_txn, reply);
        script_txn.txn.release_savepoint();
        !script_txn.needs_lanes
    }

    pub(super) fn change_scripts(&self, ctx: &Ctx<'_>, change: impl FnOnce(&mut Txn<'_>)) -> ExecOutcome {
        // A keyspace scan starts in lane 0, and copies all script bodies while it holds that lane. A single-shard
        // bucket uses its own lane, so that the change cannot overlap the end of its slot's migration.
        let Ok(mut txn) = self.begin_unless_busy(Lanes::One(ctx.db.slot().map_or(0, lane_of)), ctx) else {
            return ExecOutcome::NotPermitted;
        };
        if !txn.request_access(Access::Write) {
            return ExecOutcome::NotPermitted;
        }
        change(&mut txn);
        self.finish(&mut txn)
    }
}

pub(super) fn lanes_of_keys(db: Database, keys: &[&[u8]]) -> Lanes {
    match keys {
        [] => Lanes::None,
        [key] => Lanes::One(lane_of(db.slot_of(key))),
        keys => Lanes::many(keys.iter().map(|key| lane_of(db.slot_of(key))).collect()),
    }
}

/// Counts a suspendable execution as running until the guard is dropped.
pub(super) struct RunningGuard<'a>(&'a Suspensions);

impl<'a> RunningGuard<'a> {
    /// The caller must hold no lane.
    pub(super) fn begin(suspensions: &'a Suspensions) -> Self {
        suspensions.running.fetch_add(1, Ordering::SeqCst);
        // Blocked threads assumed that no script is running. Wait until they have their lanes, so that none of them
        // finds its lane held by a script.
        while suspensions.blocked.load(Ordering::SeqCst) > 0 {
            std::thread::yield_now();
        }
        Self(suspensions)
    }
}

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::AcqRel);
    }
}
