//! The engine's part in scripts: the execution of a script as one record.
//!
//! Owns which lanes a script holds and what it may do there ([`ScriptTxn`]); the interpreter belongs to the caller. In the middle
//! of a script there are no more lanes to be had. So a script that may write holds all lanes from its start to its end,
//! unless it is known to use its declared keys alone: then it holds theirs. A script that only reads is run again with
//! all lanes if it asks for a key in another one. A bucket on one shard has all its keys in one lane.
//!
//! **A script may be suspended** with its lanes held, while its thread does other things ([`ScriptTxn::rest`]). So may a long transaction.
//! Therefore a thread must not simply wait for a lane: the thread that suspended the script may be the same one, or may wait for this one.
//! [`Engine::hold_unless_busy`] gives up on the lanes of suspended scripts. It blocks only while no execution runs that may be suspended;
//! and such an execution begins only once no thread blocks in this way any more.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use ringmaster_ring::{Database, Slot};

use super::buckets::stored_bytes;
use super::quota::BucketSize;
use super::{Access, BucketId, Ctx, Engine, Executed, Lanes, Lent, Txn, access_of, run};
use crate::commands::CommandError;
use crate::keyspace::{LANE_COUNT, is_bucket, lane_of};
use crate::resp::ReplyBuf;
use crate::slots::SlotState;
use crate::table::{CommandSpec, Flags, Handler, Keys};

/// The executions that may be suspended.
#[derive(Debug, Default)]
pub(crate) struct Scripts {
    /// How many executions are under way that may be suspended.
    running: AtomicUsize,
    /// How many threads block for a lane because they found that no such execution is under way.
    blocked: AtomicUsize,
    /// The lanes that suspended executions hold.
    resting: Resting,
}

/// Which lanes suspended executions hold.
#[derive(Debug)]
struct Resting {
    /// For each lane, how many suspended executions hold it. A transaction and a script in it both count.
    lanes: [AtomicU32; LANE_COUNT],
    all: AtomicU32,
}

impl Default for Resting {
    fn default() -> Self {
        Self { lanes: [const { AtomicU32::new(0) }; LANE_COUNT], all: AtomicU32::new(0) }
    }
}

/// A suspended execution and its lanes. No thread waits for these lanes as long as this lives.
#[derive(Debug)]
pub(super) struct Rest<'e> {
    resting: &'e Resting,
    lanes: Vec<usize>,
}

impl<'e> Rest<'e> {
    pub(super) fn begin(engine: &'e Engine, lanes: Vec<usize>) -> Self {
        let rest = Self { resting: &engine.scripts.resting, lanes };
        rest.resting.all.fetch_add(1, Ordering::AcqRel);
        for lane in rest.lanes() {
            lane.fetch_add(1, Ordering::AcqRel);
        }
        rest
    }

    fn lanes(&self) -> impl Iterator<Item = &AtomicU32> {
        self.lanes.iter().filter_map(|number| self.resting.lanes.get(*number))
    }
}

impl Drop for Rest<'_> {
    fn drop(&mut self) {
        for lane in self.lanes() {
            lane.fetch_sub(1, Ordering::AcqRel);
        }
        self.resting.all.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Scripts {
    /// Waits for a lane as long as it takes, if no script runs. No script begins meanwhile.
    pub(super) fn unless_running<T>(&self, wait: impl FnOnce() -> T) -> Option<T> {
        self.blocked.fetch_add(1, Ordering::SeqCst);
        let waited = (self.running.load(Ordering::SeqCst) == 0).then(wait);
        self.blocked.fetch_sub(1, Ordering::SeqCst);
        waited
    }

    /// Whether a suspended execution holds a lane.
    pub(super) fn rest_in(&self, lane: usize) -> bool {
        self.resting.lanes.get(lane).is_some_and(|rests| rests.load(Ordering::Acquire) > 0)
    }

    /// Whether any execution is suspended.
    pub(super) fn any_rests(&self) -> bool {
        self.resting.all.load(Ordering::Acquire) > 0
    }
}

/// What a script is executed with.
#[derive(Clone, Copy, Debug)]
pub struct ScriptCall<'a> {
    /// The declared keys, which are in one slot in cluster mode.
    pub keys: &'a [&'a [u8]],
    /// A new body, to be kept once the script is permitted to run.
    pub new_body: Option<&'a [u8]>,
    /// The bucket whose cache keeps that body.
    pub bucket: Option<BucketId>,
    /// Whether the script may write.
    pub access: Access,
    /// Whether the script is known to use no key but the declared ones.
    pub uses_declared_keys_alone: bool,
    /// In cluster mode: whether all its keys have to be in one slot. Otherwise each command's keys have to be.
    pub one_slot: bool,
}

/// The outcome of one command of a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Called {
    /// The reply, which may be an error, is in the buffer.
    Replied,
    /// The script has to begin anew with more lanes: end it at once. It has changed nothing so far.
    NeedsLanes,
    /// A write found no room after earlier ones had succeeded. The error is in the buffer.
    OutOfMemory,
}

/// The interpreter's part: it runs the script, which calls commands as it likes, and writes the reply. It is called a second time if the
/// first call ended by [`Called::NeedsLanes`].
pub type ScriptFn<'a> = &'a mut dyn FnMut(&mut ScriptTxn<'_, '_>, &mut ReplyBuf);

/// The data as a running script sees it.
pub struct ScriptTxn<'t, 'e> {
    txn: &'t mut Txn<'e>,
    engine: &'e Engine,
    cluster_mode: bool,
    /// In cluster mode: the slot of the first key.
    slot: Option<Slot>,
    /// The slot of the keys that the script declared. It was served when its lane was taken.
    declared: Option<Slot>,
    one_slot: bool,
    read_only: bool,
    /// Whether there was room for more data when the script began.
    room: Result<(), CommandError>,
    /// The size of its bucket when the script began, if the bucket rejects writes when full.
    size_at_start: Option<BucketSize>,
    has_all: bool,
    wrote: bool,
    needs_lanes: bool,
    rest: Option<Rest<'e>>,
}

impl std::fmt::Debug for ScriptTxn<'_, '_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ScriptTxn").field("slot", &self.slot).field("wrote", &self.wrote).finish_non_exhaustive()
    }
}

impl ScriptTxn<'_, '_> {
    /// Executes one command on data, in the script's database.
    pub fn call(&mut self, spec: &CommandSpec, args: &[&[u8]], reply: &mut ReplyBuf) -> Called {
        let start = reply.len();
        match self.try_call(spec, args, reply) {
            Ok(called) => called,
            Err(error) => {
                reply.truncate(start);
                reply.error(&error.to_string());
                match error {
                    CommandError::OutOfMemory | CommandError::BucketFull | CommandError::LargerThanBucket
                        if self.wrote =>
                    {
                        Called::OutOfMemory
                    }
                    _ => Called::Replied,
                }
            }
        }
    }

    /// Lets the script add data although the member or its bucket was full when it began. The limits of the container
    /// and of a running script still apply.
    pub fn allow_oom(&mut self) {
        self.room = self.engine.check_container();
    }

    /// Makes the script's writes undoable. To be called before its first command. The script must not swap databases
    /// then, nor flush all databases of the cluster.
    pub fn set_savepoint(&mut self) {
        self.txn.set_savepoint();
    }

    /// Undoes the script's writes, if it has a savepoint. It must call no further command.
    pub fn roll_back(&mut self) {
        self.txn.roll_back();
    }

    /// How much memory its writes have taken since the savepoint: for data, the record, and the undo log.
    #[must_use]
    pub fn added_bytes(&self) -> usize {
        self.txn.bytes_since_savepoint()
    }

    /// Whether the script has grown a bucket that evicts nothing beyond its hard limit. If that holds when the script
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

    /// Whether the script has changed anything. If so, it must not be ended half-way without a rollback.
    #[must_use]
    pub fn has_written(&self) -> bool {
        self.wrote
    }

    /// To be called before the script is suspended. From now on until the script ends, requests do not wait for its lanes: they are not
    /// permitted.
    pub fn rest(&mut self) {
        let (engine, txn) = (self.engine, &*self.txn);
        self.rest.get_or_insert_with(|| Rest::begin(engine, txn.held_numbers()));
    }

    /// Whether a thread that serves no clients waits for a lane. As a rule it has records to apply at a replica.
    #[must_use]
    pub fn is_in_the_way(&self) -> bool {
        self.engine.pressing.load(Ordering::Relaxed) > 0
    }

    #[must_use]
    pub fn db(&self) -> Database {
        self.txn.db
    }

    pub fn select(&mut self, db: Database) {
        self.txn.db = db;
    }

    fn try_call(&mut self, spec: &CommandSpec, args: &[&[u8]], reply: &mut ReplyBuf) -> Result<Called, CommandError> {
        let writes = spec.flags.has(Flags::WRITE);
        if writes && self.read_only {
            return Err(CommandError::Other("ERR Write commands are not allowed from read-only scripts."));
        }
        // Once it has written, a script comes to its end.
        if writes && !self.wrote && spec.flags.has(Flags::DENYOOM) {
            self.room.clone()?;
        }
        let lanes = self.lanes_of(spec, args)?;
        // Another shard may serve a parked slot by now. Who asks for all lanes waits until that is known.
        let is_in_doubt = |slot: Slot| Some(slot) != self.declared && self.engine.slots.of(slot) == SlotState::Parked;
        let waits = self.txn.slot.is_some_and(is_in_doubt);
        if !self.has_all && (waits || !lanes.numbers().all(|number| self.txn.held_mut(number).is_some())) {
            if self.wrote {
                return Err(CommandError::Other("ERR this command must come before the first write of a script"));
            }
            self.needs_lanes = true;
            return Ok(Called::NeedsLanes);
        }
        // Nobody has asked yet whose slot it is if the script did not declare the key.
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
        result.map(|()| Called::Replied)
    }

    /// Which lanes a command touches. In cluster mode its keys are in one slot.
    fn lanes_of(&mut self, spec: &CommandSpec, args: &[&[u8]]) -> Result<Lanes, CommandError> {
        // That of the command before.
        self.txn.slot = self.txn.db.slot();
        if let Some(slot) = self.txn.slot {
            return Ok(Lanes::One(lane_of(slot)));
        }
        if spec.keys == Keys::None {
            return Ok(if access_of(spec).is_some() { Lanes::all() } else { Lanes::None });
        }
        // If a command's keys cannot be found, the command replies with an error before it looks for any key.
        let Ok(keys) = spec.keys_of(args) else { return Ok(Lanes::None) };
        if !self.cluster_mode {
            return Ok(self.engine.lanes_of(self.txn.db, spec, args).unwrap_or_else(|_| Lanes::all()));
        }
        // A subcommand that reads data and names no key (MEMORY STATS) reads all data. Any other command needs a key, and its reply says
        // so.
        let looks_at_all = spec.keys == Keys::Subcommand && access_of(spec).is_some();
        let mut lanes = if looks_at_all { Lanes::all() } else { Lanes::None };
        let mut first = None;
        let db = self.txn.db;
        for slot in keys.map(|key| db.slot_of(key)) {
            let first_of_all = *self.slot.get_or_insert(slot);
            if *first.get_or_insert(slot) != slot || self.one_slot && first_of_all != slot {
                return Err(CommandError::Other(
                    "ERR Script attempted to access keys that do not hash to the same slot",
                ));
            }
            lanes = Lanes::One(lane_of(slot));
            self.txn.slot = Some(slot);
        }
        Ok(lanes)
    }
}

impl Engine {
    /// Whether a script or a long transaction is suspended half-way. Whoever wants all lanes has to wait for it.
    pub fn is_any_suspended(&self) -> bool {
        self.scripts.any_rests()
    }

    /// Executes a script as one record.
    pub fn execute_script(
        &self,
        call: &ScriptCall<'_>,
        ctx: &Ctx<'_>,
        script: ScriptFn<'_>,
        reply: &mut ReplyBuf,
    ) -> Executed {
        let _running = Running::begin(&self.scripts);
        let start = reply.len();
        let mut wide = !self.cluster_mode || call.access == Access::Write && !call.uses_declared_keys_alone;
        loop {
            let lanes = match ctx.db.slot() {
                Some(slot) => Lanes::One(lane_of(slot)),
                None if wide => Lanes::all(),
                None => lanes_of_keys(ctx.db, call.keys),
            };
            let Ok(mut txn) = self.begin_unless_busy(lanes, ctx) else { return Executed::NotPermitted };
            if txn.holds_lanes() && !txn.request_access(call.access) {
                return Executed::NotPermitted;
            }
            let writes = call.access == Access::Write;
            let lent = match if self.has_tier() { txn.warm_for_script(call.keys, writes) } else { Ok(Lent::default()) }
            {
                Ok(lent) => lent,
                Err(CommandError::NotPermitted) => return Executed::NotPermitted,
                Err(error) => {
                    reply.error(&error.to_string());
                    return self.end(&mut txn);
                }
            };
            let room = match txn.write_permit().filter(|_| writes) {
                Some(_) => self.make_room_for_script(&mut txn, call.keys.first().copied()),
                // The script only reads, or it holds no lane and starts again with lanes when it asks for a key.
                None => Ok(()),
            };
            if self.run_script(&mut txn, call, room, wide, script, reply) {
                txn.give_back(lent);
                return match call.new_body {
                    // The script touched no data and held no lane, but the record of its body needs a lane.
                    Some(body) if !txn.holds_lanes() && call.access == Access::Write => {
                        self.change_scripts(ctx, |txn| self.keep_evaluated(txn, call.bucket, body))
                    }
                    _ => self.end(&mut txn),
                };
            }
            txn.give_back(lent);
            reply.truncate(start);
            wide = true;
        }
    }

    /// Runs a script in an execution whose lanes are held. Returns whether the script came to its end.
    pub(super) fn run_script<'e>(
        &'e self,
        txn: &mut Txn<'e>,
        call: &ScriptCall<'_>,
        room: Result<(), CommandError>,
        has_all: bool,
        script: ScriptFn<'_>,
        reply: &mut ReplyBuf,
    ) -> bool {
        match call.new_body {
            Some(body) if call.access == Access::Read => self.keep_script(call.bucket, body),
            Some(body) if txn.holds_lanes() => self.keep_evaluated(txn, call.bucket, body),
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
            room,
            size_at_start: self.rejects_when_full(txn.db).then(|| txn.bucket_size()),
            has_all,
            wrote: txn.has_changed() && call.new_body.is_none(),
            needs_lanes: false,
            rest: None,
            txn,
        };
        script(&mut script_txn, reply);
        script_txn.txn.release_savepoint();
        !script_txn.needs_lanes
    }

    pub(super) fn change_scripts(&self, ctx: &Ctx<'_>, change: impl FnOnce(&mut Txn<'_>)) -> Executed {
        // A walk begins in this lane, and takes all script bodies with it from there. A bucket on one shard uses its
        // own lane, so that the change cannot overlap the end of its slot's migration.
        let Ok(mut txn) = self.begin_unless_busy(Lanes::One(ctx.db.slot().map_or(0, lane_of)), ctx) else {
            return Executed::NotPermitted;
        };
        if !txn.request_access(Access::Write) {
            return Executed::NotPermitted;
        }
        change(&mut txn);
        self.end(&mut txn)
    }
}

pub(super) fn lanes_of_keys(db: Database, keys: &[&[u8]]) -> Lanes {
    match keys {
        [] => Lanes::None,
        [key] => Lanes::One(lane_of(db.slot_of(key))),
        keys => Lanes::many(keys.iter().map(|key| lane_of(db.slot_of(key))).collect()),
    }
}

/// Counts an execution that may be suspended, for as long as it lasts.
pub(super) struct Running<'a>(&'a Scripts);

impl<'a> Running<'a> {
    /// The caller must hold no lane.
    pub(super) fn begin(scripts: &'a Scripts) -> Self {
        scripts.running.fetch_add(1, Ordering::SeqCst);
        // The threads that block for a lane have found that no script runs. They get the lane soon, and must not find it held by a script.
        while scripts.blocked.load(Ordering::SeqCst) > 0 {
            std::thread::yield_now();
        }
        Self(scripts)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::AcqRel);
    }
}
