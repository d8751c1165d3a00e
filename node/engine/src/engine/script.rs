//! The engine's part in scripts: the cache of their bodies, and the execution of a script as one record.
//!
//! Owns which lanes a script holds and what it may do there ([`ScriptTxn`]); the interpreter belongs to the caller. A script's writes cannot be
//! taken back, and in its middle there are no more lanes to be had. So a script that may write holds all lanes from its start to its end, unless
//! it is known to use its declared keys alone: then it holds theirs. A script that only reads is run again with all lanes if it asks for a key
//! in another one.
//!
//! The cache is replicated with the data: a new body is a part of the record of the execution that brought it, and of every walk.
//!
//! **A script may be suspended** with its lanes held, while its thread does other things ([`ScriptTxn::rest`]). So may a long transaction.
//! Therefore a thread must not simply wait for a lane: the thread that suspended the script may be the same one, or may wait for this one.
//! [`Engine::hold_unless_busy`] gives up on the lanes of suspended scripts. It blocks only while no execution runs that may be suspended;
//! and such an execution begins only once no thread blocks in this way any more.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use ringmaster_ring::{Database, Slot};
use sha1::{Digest, Sha1};

use super::{Access, Ctx, Engine, Executed, Lanes, Lent, Txn, access_of, run};
use crate::commands::CommandError;
use crate::keyspace::{LANE_COUNT, lane_of};
use crate::record::Effect;
use crate::resp::ReplyBuf;
use crate::slots::SlotState;
use crate::table::{CommandSpec, Flags, Handler, Keys};

/// How many bodies that EVAL brought are kept: clients that generate scripts would fill the memory. Bodies that SCRIPT LOAD brought stay.
const EVALUATED_MAX: usize = 500;
/// The same limit in bytes.
const EVALUATED_BYTES_MAX: usize = 16 << 20;
/// When one of these bodies has to be removed, up to this many that were used in the meantime move to the end of the queue instead.
const SPARED_MAX: usize = 8;
/// How many removed bodies are remembered by their ids.
const GONE_MAX: usize = 64;

/// Loaded scripts and libraries may take this part of the memory limit. Nothing evicts them.
const CODE_DIVISOR: u64 = 4;
/// About what a body takes beside its text.
const BODY_BYTES: usize = 128;

/// The id of a script: the SHA-1 of its body.
pub type ScriptId = [u8; 20];

#[must_use]
pub fn script_id(body: &[u8]) -> ScriptId {
    Sha1::digest(body).into()
}

/// The bodies that EVALSHA finds.
#[derive(Debug, Default)]
pub(crate) struct Scripts {
    /// Raised whenever bodies are removed.
    generation: AtomicU64,
    bodies: RwLock<Bodies>,
    /// How many bodies may be removed to make room.
    evaluated: AtomicUsize,
    /// The size of all bodies in bytes.
    bytes: AtomicU64,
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

#[derive(Debug, Default)]
struct Bodies {
    by_id: BTreeMap<ScriptId, Body>,
    /// The bodies that may be removed, the next one first, and their size together in bytes.
    evaluated: VecDeque<ScriptId>,
    evaluated_bytes: usize,
    /// The bodies that were removed, the latest one last. `None`: all bodies were removed.
    gone: VecDeque<Option<ScriptId>>,
}

#[derive(Debug)]
struct Body {
    text: Arc<[u8]>,
    /// Whether the script was used since its body was put at the end of the queue.
    was_used: AtomicBool,
}

impl Bodies {
    /// The last body stays, however large it is: it is about to be executed.
    fn has_too_many(&self) -> bool {
        let count = self.evaluated.len();
        count > EVALUATED_MAX || self.evaluated_bytes > EVALUATED_BYTES_MAX && count > 1
    }
}

impl Scripts {
    /// The size of all bodies in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Adds a body: for good if it `stays`, otherwise at the end of the queue. If there are too many bodies, the first one in the queue is
    /// removed. All members that are told the same remove the same one.
    pub(crate) fn insert(&self, body: &[u8], stays: bool) {
        let id = script_id(body);
        let mut bodies = self.bodies.write().unwrap_or_else(PoisonError::into_inner);
        let is_new = bodies.by_id.insert(id, Body { text: body.into(), was_used: AtomicBool::new(false) }).is_none();
        if is_new {
            self.bytes.fetch_add(body.len() as u64, Ordering::Relaxed);
        }
        let place = bodies.evaluated.iter().position(|other| *other == id);
        if let Some(place) = place {
            bodies.evaluated.remove(place);
            bodies.evaluated_bytes -= body.len();
        }
        // A body that stays does so even if it is evaluated later.
        if !stays && (is_new || place.is_some()) {
            bodies.evaluated.push_back(id);
            bodies.evaluated_bytes += body.len();
        }
        while bodies.has_too_many()
            && let Some(first) = bodies.evaluated.pop_front()
        {
            let bytes = bodies.by_id.remove(&first).map_or(0, |gone| gone.text.len());
            bodies.evaluated_bytes -= bytes;
            self.bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
            self.note_gone(&mut bodies, Some(first));
        }
        self.evaluated.store(bodies.evaluated.len(), Ordering::Relaxed);
    }

    pub(crate) fn clear(&self) {
        let mut bodies = self.bodies.write().unwrap_or_else(PoisonError::into_inner);
        bodies.by_id.clear();
        bodies.evaluated.clear();
        bodies.evaluated_bytes = 0;
        self.bytes.store(0, Ordering::Relaxed);
        self.evaluated.store(0, Ordering::Relaxed);
        self.note_gone(&mut bodies, None);
    }

    fn note_gone(&self, bodies: &mut Bodies, id: Option<ScriptId>) {
        bodies.gone.push_back(id);
        if bodies.gone.len() > GONE_MAX {
            bodies.gone.pop_front();
        }
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// The bodies that would be removed next although they were used since they came. Each has to be inserted anew, here and at every
    /// replica.
    fn spared(&self) -> Vec<Arc<[u8]>> {
        if self.evaluated.load(Ordering::Relaxed) < EVALUATED_MAX {
            return Vec::new();
        }
        let bodies = self.bodies.read().unwrap_or_else(PoisonError::into_inner);
        let first = bodies.evaluated.iter().filter_map(|id| bodies.by_id.get(id));
        let used = first.take_while(|body| body.was_used.load(Ordering::Relaxed)).take(SPARED_MAX);
        used.map(|body| Arc::clone(&body.text)).collect()
    }

    fn note_use(&self, id: &ScriptId) {
        // While the queue is short, no body is removed soon, so its use does not matter.
        if self.evaluated.load(Ordering::Relaxed) > EVALUATED_MAX / 2 {
            let bodies = self.bodies.read().unwrap_or_else(PoisonError::into_inner);
            if let Some(body) = bodies.by_id.get(id) {
                body.was_used.store(true, Ordering::Relaxed);
            }
        }
    }

    /// All bodies, each with whether it stays. Those that may be removed come last, in the order of their queue.
    pub(crate) fn all(&self) -> Vec<(Arc<[u8]>, bool)> {
        let bodies = self.bodies.read().unwrap_or_else(PoisonError::into_inner);
        let evaluated: BTreeSet<&ScriptId> = bodies.evaluated.iter().collect();
        let staying = bodies.by_id.iter().filter(|(id, _)| !evaluated.contains(id)).map(|(_, body)| (body, true));
        let others = bodies.evaluated.iter().filter_map(|id| bodies.by_id.get(id)).map(|body| (body, false));
        staying.chain(others).map(|(body, stays)| (Arc::clone(&body.text), stays)).collect()
    }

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
    out_of_memory: bool,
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
                Called::Replied
            }
        }
    }

    /// Whether the script has changed anything. If so, it must not be ended half-way.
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
        if writes && self.out_of_memory && !self.wrote && spec.flags.has(Flags::DENYOOM) {
            return Err(CommandError::OutOfMemory);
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
        self.txn.slot = None;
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
    /// The body of a script, if it is known.
    pub fn script(&self, id: &ScriptId) -> Option<Arc<[u8]>> {
        let bodies = self.scripts.bodies.read().unwrap_or_else(PoisonError::into_inner);
        bodies.by_id.get(id).map(|body| Arc::clone(&body.text))
    }

    /// Notes that a script is executed, so that its body is not the next one to be removed.
    pub fn note_script_use(&self, id: &ScriptId) {
        self.scripts.note_use(id);
    }

    /// The scripts that were removed since a generation. `None` if they are not known one by one any more.
    pub fn scripts_gone_since(&self, generation: u64) -> Option<Vec<ScriptId>> {
        let bodies = self.scripts.bodies.read().unwrap_or_else(PoisonError::into_inner);
        let count = usize::try_from(self.scripts_generation().saturating_sub(generation)).unwrap_or(usize::MAX);
        let first = bodies.gone.len().checked_sub(count)?;
        bodies.gone.iter().skip(first).copied().collect()
    }

    /// Raised whenever bodies are removed: a script that was found before may be unknown now.
    pub fn scripts_generation(&self) -> u64 {
        self.scripts.generation.load(Ordering::Acquire)
    }

    /// How many scripts are kept, and their size in bytes.
    pub fn scripts_kept(&self) -> (usize, usize) {
        let bodies = self.scripts.bodies.read().unwrap_or_else(PoisonError::into_inner);
        (bodies.by_id.len(), bodies.by_id.values().map(|body| body.text.len()).sum())
    }

    /// Whether a script or a long transaction is suspended half-way. Whoever wants all lanes has to wait for it.
    pub fn is_any_suspended(&self) -> bool {
        self.scripts.any_rests()
    }

    /// Refuses a body that would make loaded scripts and libraries take too much of the memory.
    ///
    /// # Errors
    /// The text of the reply.
    pub fn check_room_for_script(&self, id: &ScriptId, body: &[u8]) -> Result<(), &'static str> {
        let bodies = self.scripts.bodies.read().unwrap_or_else(PoisonError::into_inner);
        let is_loaded = bodies.by_id.contains_key(id) && !bodies.evaluated.contains(id);
        drop(bodies);
        if is_loaded { Ok(()) } else { self.check_room_for_code(body.len() + BODY_BYTES) }
    }

    pub(super) fn check_room_for_code(&self, more_bytes: usize) -> Result<(), &'static str> {
        let bodies = self.scripts.bodies.read().unwrap_or_else(PoisonError::into_inner);
        let beside = (bodies.by_id.len() - bodies.evaluated.len()) * BODY_BYTES;
        let loaded = self.scripts.bytes().saturating_sub(bodies.evaluated_bytes as u64) + self.libraries.bytes();
        let limit = self.maxmemory_bytes();
        if more_bytes > 0 && limit > 0 && loaded + (beside + more_bytes) as u64 > limit / CODE_DIVISOR {
            return Err(
                "OOM scripts and functions may take a quarter of 'maxmemory': use SCRIPT FLUSH or FUNCTION DELETE",
            );
        }
        Ok(())
    }

    /// Keeps a body for EVALSHA, here and, by a record, at every replica.
    pub fn load_script(&self, body: &[u8], ctx: &Ctx<'_>) -> Executed {
        self.change_scripts(ctx, |txn| {
            self.scripts.insert(body, true);
            txn.note(&Effect::Script { body, stays: true });
        })
    }

    /// Keeps a body at this member alone, until others need its place.
    pub fn keep_script(&self, body: &[u8]) {
        self.scripts.insert(body, false);
    }

    /// Removes all bodies, here and, by a record, at every replica.
    pub fn flush_scripts(&self, ctx: &Ctx<'_>) -> Executed {
        self.change_scripts(ctx, |txn| {
            self.scripts.clear();
            txn.note(&Effect::FlushScripts);
        })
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
            let lanes = if wide { Lanes::all() } else { lanes_of_keys(ctx.db, call.keys) };
            let Ok(mut txn) = self.begin_unless_busy(lanes, ctx) else { return Executed::NotPermitted };
            if txn.holds_lanes() && !(ctx.permit)(call.access) {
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
            if self.run_script(&mut txn, call, wide, script, reply) {
                txn.give_back(lent);
                return match call.new_body {
                    // The script touched no data and held no lane, but the record of its body needs a lane.
                    Some(body) if !txn.holds_lanes() && call.access == Access::Write => {
                        self.change_scripts(ctx, |txn| self.keep_evaluated(txn, body))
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
        has_all: bool,
        script: ScriptFn<'_>,
        reply: &mut ReplyBuf,
    ) -> bool {
        // Room is made before anything is added to the record: nothing is evicted in the middle of a record.
        let out_of_memory = self.make_room_for_script(txn).is_err();
        match call.new_body {
            Some(body) if call.access == Access::Read => self.scripts.insert(body, false),
            Some(body) if txn.holds_lanes() => self.keep_evaluated(txn, body),
            _ => {}
        }
        let declared = call.keys.first().map(|key| txn.db.slot_of(key));
        let mut script_txn = ScriptTxn {
            engine: self,
            cluster_mode: self.cluster_mode,
            declared,
            slot: declared,
            one_slot: call.one_slot,
            read_only: call.access == Access::Read,
            out_of_memory,
            has_all,
            wrote: txn.has_changed() && call.new_body.is_none(),
            needs_lanes: false,
            rest: None,
            txn,
        };
        script(&mut script_txn, reply);
        !script_txn.needs_lanes
    }

    /// Keeps a body that EVAL brought, as a part of the record.
    fn keep_evaluated(&self, txn: &mut Txn<'_>, body: &[u8]) {
        for body in self.scripts.spared().iter().map(|spared| &**spared).chain([body]) {
            // The body is inserted before its record is written, so a walk finds it in one of the two.
            self.scripts.insert(body, false);
            txn.note(&Effect::Script { body, stays: false });
        }
    }

    pub(super) fn change_scripts(&self, ctx: &Ctx<'_>, change: impl FnOnce(&mut Txn<'_>)) -> Executed {
        // A walk begins in this lane, and takes all script bodies with it from there.
        let Ok(mut txn) = self.begin_unless_busy(Lanes::One(0), ctx) else { return Executed::NotPermitted };
        if !(ctx.permit)(Access::Write) {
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
