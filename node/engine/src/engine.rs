//! The engine: the locked lanes, the replication log, and the single code path that executes commands.
//!
//! Lock order: lanes by ascending number, then the log. No thread waits for a lane while it holds a higher one. A
//! thread that evicts keys or scans the keyspace only tries to lock further lanes. So does a script that locks them on
//! demand: see `script::locking`.

mod any_copy;
mod blocking;
mod buckets;
mod cas;
mod check;
mod cold_load;
mod compression;
mod config;
mod copy_budget;
mod count;
mod databases;
mod debug;
mod eviction;
mod exec;
mod extensions;
mod fetch;
mod flush;
mod follow;
mod functions;
mod hints;
mod hit_curves;
mod import;
mod index_definitions;
mod indexing;
mod inspect;
#[cfg(debug_assertions)]
mod invariants;
mod lane_locks;
mod lanes;
mod long_record;
mod lookups;
mod lost_keys;
mod maintenance;
mod memory_limits;
mod named;
mod observe;
mod prefetch;
mod quota;
mod read_cost;
mod refills;
mod replica;
mod restore;
mod sampler;
mod savepoint;
mod script;
mod script_cache;
mod sizes;
mod tags;
mod tier;
mod transaction;
mod transfer;
mod txn;
mod victims;
mod work;

use std::fmt;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use ringmaster_ring::{DATABASES, Database, Feature, FeatureLevel, Seq, Slot};

use crate::commands::CommandError;
use crate::keyspace::{Garbage, IndexesShared, LANE_COUNT, Lane, LaneShared, Seed, lane_of};
use crate::libraries::Libraries;
use crate::log::ShardLog;
use crate::permit::{Access, Permit};
use crate::receipts::Receipts;
use crate::resp::ReplyBuf;
use crate::slots::SlotStates;
use crate::table::{CommandSpec, Flags, Handler, Keys};
use crate::time::UnixMs;

pub(crate) use blocking::WaitSpec;
pub use blocking::{AwaitedKeys, BlockingOutcome, Waiter, WaiterReply};
pub use buckets::{BucketCounts, BucketLimits, BucketStates, Refusal};
pub(crate) use cas::ItemKind;
pub use check::{CheckCursor, Comparison, Probe};
pub use cold_load::ReadAhead;
pub use compression::{Compression, Compressor};
pub use config::EngineConfig;
pub(crate) use copy_budget::CopyBudget;
pub use count::RemovalCounts;
pub use fetch::{ColdStore, Fetch, Fetches, UnreadableValue};
pub use follow::{FollowError, FollowPiece, FollowSteps, SourcePosition, SourceProgress, SourceState};
pub use hit_curves::HitCurves;
pub use import::Imports;
pub use index_definitions::IndexRights;
pub use indexing::{Indexes, NextStep};
pub use inspect::Fingerprint;
pub(crate) use lane_locks::LaneGuard;
pub use lane_locks::LaneLocks;
use lanes::{Lanes, LockedLanes};
pub use lost_keys::{LostKeys, LostKeysSample};
pub use maintenance::ExpiryCycle;
pub use memory_limits::MemoryLimits;
pub use named::Named;
pub use observe::{Cause, ChangeNotifier, KeyChange, KeyChanges};
pub use prefetch::PREFETCH_MAX;
pub(crate) use refills::Token;
pub use refills::{RefillCounts, Refills};
pub use restore::{BadPiece, PieceBuilder};
pub use script::{CallOutcome, ScriptCall, ScriptFn, ScriptTxn};
pub use script_cache::ScriptCaches;
pub use sizes::{KeySize, SlotSize};
pub use tier::{DiskTier, MemoryUse, OffloadBatch, TierConfig, TierCounts};
pub use transaction::{QueuedScript, QueuedScriptFn, SessionFn, SuspendFn, TransactionHooks, TxnCommand, Watch};
pub(crate) use txn::Txn;
pub use work::Work;

/// A key's database, slot and hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyLocation {
    db: Database,
    slot: Slot,
    hash: u64,
}

impl KeyLocation {
    #[must_use]
    pub fn slot(&self) -> Slot {
        self.slot
    }

    #[must_use]
    pub fn db(&self) -> Database {
        self.db
    }
}

/// The context of one execution: a command, a transaction or a script.
#[derive(Clone, Copy)]
pub struct Ctx<'a> {
    pub now: UnixMs,
    pub db: Database,
    /// Whether reads count as a use of their keys. False after `CLIENT NO-TOUCH ON`: reads then affect neither idle
    /// times nor eviction.
    pub touches: bool,
    /// Called while the lanes are held, before any change. If it returns `false`, nothing is executed and no reply is
    /// written.
    pub permit: Permit<'a>,
    /// A request that must wait for the disk tier or the indexer returns `NotPermitted`, and `fetches` wakes its client
    /// when it should be retried. With `None`, the execution blocks instead.
    pub fetches: Option<&'a Fetches>,
    /// Set for a request that must run at most once, although a sidecar may offer it again.
    pub named: Option<&'a Named>,
    /// Set for a restricted user's request that may use a search index.
    pub rights: Option<&'a dyn IndexRights>,
}

impl<'a> Ctx<'a> {
    /// A context whose reads count as a use, and that blocks on the disk.
    #[must_use]
    pub fn new(now: UnixMs, db: Database, permit: Permit<'a>) -> Self {
        Self { now, db, touches: true, permit, fetches: None, named: None, rights: None }
    }
}

impl fmt::Debug for Ctx<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { now, db, touches, permit: _, fetches: _, named: _, rights: _ } = self;
        f.debug_struct("Ctx").field("now", now).field("db", db).field("touches", touches).finish_non_exhaustive()
    }
}

/// A suspended script or long transaction holds the lane. The caller's own thread may have suspended it, so the caller
/// must not wait. Nothing was done; retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a script that takes long holds the data")]
pub struct LaneBusy;

/// The outcome of an execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecOutcome {
    /// The reply, which may be an error, is in the buffer. Do not send it until the record `after` is replicated: the
    /// latest record that changed any of the accessed lanes (0: none). `wrote` is true if any record was appended, even
    /// if only for evicted keys.
    Replied { after: Seq, wrote: bool },
    /// The [`Permit`] callback refused access. Nothing was executed and no reply was written.
    NotPermitted,
}

/// Data that was removed from the keyspace but is not freed yet. Dropping it takes time in proportion to its size, so
/// do that on a thread that serves no clients.
#[derive(Debug, Default)]
#[must_use = "drop it on a thread that serves nobody"]
pub struct GarbageBatch {
    garbage: Garbage,
}

impl GarbageBatch {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.garbage.is_empty()
    }

    /// The size of the data when it left the keyspace. It does not shrink as the data is freed.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.garbage.bytes() as u64
    }

    /// Frees about `count` entries and collection elements, and returns how many: 0 only if nothing is left. Freeing in
    /// small steps eases the load on the threads that allocated the memory, since it is returned to them.
    pub fn drop_some(&mut self, count: usize) -> usize {
        self.garbage.drop_some(count)
    }
}

/// The data that one member holds for its shard. Shared by all serving threads as an `Arc`.
///
/// Operations that involve several fields are methods of the engine. The others are methods of the public fields.
pub struct Engine {
    pub(crate) seed: Seed,
    log: ShardLog,
    pub expiry_cycle: ExpiryCycle,
    pub removals: RemovalCounts,
    pub limits: MemoryLimits,
    pub lanes: LaneLocks,
    /// The latest time that a caller passed to the engine. Replicas use it: see [`Engine::set_now`].
    now_ms: AtomicU64,
    pub hit_curves: HitCurves,
    pub lost_keys: LostKeys,
    pub script_caches: ScriptCaches,
    pub libraries: Libraries,
    pub indexes: Indexes,
    /// How many databases clients may select. Only a standalone server can have fewer than [`DATABASES`].
    pub database_count: AtomicU8,
    pub receipts: Receipts,
    pub compression: Compression,
    /// Keys with blocked requests that could not be served yet and must be retried.
    waiter_retries: blocking::Retries,
    /// How many requests have blocked so far. The count orders the waiters in their queues.
    waiter_arrivals: AtomicU64,
    pub refills: Refills,
    shared: LaneShared,
    tag_sweep: Mutex<tags::Sweep>,
    pub buckets: BucketStates,
    pub(crate) slots: SlotStates,
    pub imports: Imports,
    pub(crate) sources: follow::Sources,
    /// Counts the random numbers generated so far. Each number is the hash of this counter.
    random_counter: AtomicU64,
    pub notifier: ChangeNotifier,
    pub work: Work,
    /// Held while a batch is applied, and taken before any lane: see [`Engine::between_batches`].
    apply_lock: Mutex<()>,
    /// The ring's feature level, which determines the records that replicas can read.
    feature_level: AtomicU32,
    pub cluster_mode: bool,
    pub tier: DiskTier,
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine")
            .field("log", &self.log)
            .field("used_bytes", &self.lanes.used_bytes())
            .finish_non_exhaustive()
    }
}

impl Engine {
    #[must_use]
    pub fn new(config: EngineConfig) -> Self {
        let EngineConfig { hash_seed, maxmemory_bytes, eviction, log_bytes_max, cluster_mode } = config;
        let seed = Seed(hash_seed);
        let refills = Refills::new(seed);
        let shared = LaneShared::default();
        let tokens = || refills.tokens_of_lane(shared.flushed_tags.counter());
        let lanes: Vec<Lane> =
            (0..LANE_COUNT).map(|number| Lane::new(seed, eviction, number, tokens(), &shared)).collect();
        Self {
            seed,
            log: ShardLog::new(log_bytes_max),
            expiry_cycle: ExpiryCycle::default(),
            removals: RemovalCounts::default(),
            limits: MemoryLimits::new(maxmemory_bytes, eviction),
            lanes: LaneLocks::new(lanes),
            now_ms: AtomicU64::new(0),
            hit_curves: HitCurves::default(),
            lost_keys: LostKeys::default(),
            script_caches: ScriptCaches::default(),
            libraries: Libraries::default(),
            indexes: Indexes::new(IndexesShared { tallies: Arc::clone(&shared.tallies), ..IndexesShared::default() }),
            database_count: AtomicU8::new(DATABASES),
            receipts: Receipts::default(),
            compression: Compression::default(),
            waiter_retries: blocking::Retries::default(),
            waiter_arrivals: AtomicU64::new(0),
            refills,
            shared,
            tag_sweep: Mutex::default(),
            buckets: BucketStates::default(),
            slots: SlotStates::default(),
            imports: Imports::default(),
            sources: follow::Sources::default(),
            random_counter: AtomicU64::new(0),
            notifier: ChangeNotifier::default(),
            work: Work::default(),
            apply_lock: Mutex::default(),
            feature_level: AtomicU32::new(FeatureLevel::SUPPORTED.0),
            cluster_mode,
            tier: DiskTier::default(),
        }
    }

    pub fn log(&self) -> &ShardLog {
        &self.log
    }

    /// Adopts the ring's feature level. A member calls this before its gate permits a write.
    pub fn set_feature_level(&self, level: FeatureLevel) {
        self.feature_level.store(level.0, Ordering::Relaxed);
    }

    /// Whether every replica can read the record operations of `feature`.
    pub fn has_feature(&self, feature: Feature) -> bool {
        FeatureLevel(self.feature_level.load(Ordering::Relaxed)).has(feature)
    }

    /// Executes one command; `args[0]` is its name. The caller has checked that this member owns the slots of the keys,
    /// and in cluster mode that the keys are in one slot.
    ///
    /// The engine also checks arity and subcommand. It appends at most one record for the command. Each key that it
    /// must evict first gets a separate record.
    pub fn execute(&self, spec: &CommandSpec, args: &[&[u8]], ctx: &Ctx<'_>, reply: &mut ReplyBuf) -> ExecOutcome {
        self.execute_at(None, None, spec, args, ctx, reply)
    }

    /// Like [`execute`](Self::execute), for a caller that knows the slot of all keys, or has located the first argument
    /// if that is a key.
    pub fn execute_at(
        &self,
        slot: Option<Slot>,
        first_key: Option<KeyLocation>,
        spec: &CommandSpec,
        args: &[&[u8]],
        ctx: &Ctx<'_>,
        reply: &mut ReplyBuf,
    ) -> ExecOutcome {
        self.execute_if(slot, first_key, (spec, args), ctx, reply, |_| true)
    }

    /// Executes a command if `condition` holds once its lanes are locked.
    #[inline(always)]
    fn execute_if(
        &self,
        slot: Option<Slot>,
        first_key: Option<KeyLocation>,
        (spec, args): (&CommandSpec, &[&[u8]]),
        ctx: &Ctx<'_>,
        reply: &mut ReplyBuf,
        condition: impl FnOnce(&Txn<'_>) -> bool,
    ) -> ExecOutcome {
        let only_key = || first_key.filter(|key| matches!(spec.keys, Keys::FIRST) && key.db == ctx.db);
        let mut txn = match self.lock_for(slot.or_else(|| Some(only_key()?.slot)), spec, args, ctx, reply) {
            Ok((first, others)) => Txn::with(self, first, others, ctx),
            Err(outcome) => return outcome,
        };
        if !txn.request_access_for(spec) {
            return ExecOutcome::NotPermitted;
        }
        if let Some(outcome) = self.recall(&txn, reply) {
            return outcome;
        }
        let start = reply.len();
        txn.slot = slot;
        if let (Some(location), [_, key, ..]) = (first_key, args) {
            txn.cache_key(key, location);
        }
        if condition(&txn) && self.try_run(spec, args, &mut txn, reply) {
            return self.finish_request(&mut txn, reply, start);
        }
        self.defer(&mut txn)
    }

    /// Ends an execution that will be retried later. It has changed nothing, but may have evicted keys.
    fn defer(&self, txn: &mut Txn<'_>) -> ExecOutcome {
        txn.unlock();
        if txn.appended {
            self.log.notify();
        }
        ExecOutcome::NotPermitted
    }

    /// Computes the slot and the hash of a key once, for every later use.
    #[inline]
    #[must_use]
    pub fn locate(&self, db: Database, key: &[u8]) -> KeyLocation {
        KeyLocation { db, slot: db.slot_of(key), hash: self.seed.hash_key(db, key) }
    }

    /// Checks a command's arity and subcommand, and locks its lanes. The caller builds the [`Txn`], which is too large
    /// to be moved for each request.
    #[inline(always)]
    fn lock_for(
        &self,
        slot: Option<Slot>,
        spec: &CommandSpec,
        args: &[&[u8]],
        ctx: &Ctx<'_>,
        reply: &mut ReplyBuf,
    ) -> Result<LockedLanes<'_>, ExecOutcome> {
        let refused = |reply: &mut ReplyBuf, error: &CommandError| {
            reply.error(&error.to_string());
            ExecOutcome::Replied { after: Seq(0), wrote: false }
        };
        if !spec.accepts(args.len()) {
            return Err(refused(reply, &CommandError::Arity(spec.name)));
        }
        if let Err(error) = spec.check_subcommand(args) {
            return Err(refused(reply, &error.into()));
        }
        // If the keys cannot be extracted, the arguments are invalid, and the handler replies with the error. All lanes
        // are locked in case the handler accepts the arguments after all.
        let lanes = match slot {
            Some(slot) => Lanes::One(lane_of(slot)),
            None => self.lanes_of(ctx.db, spec, args).unwrap_or_else(|_| Lanes::all()),
        };
        self.lock_unless_busy(lanes, ctx).map_err(|LaneBusy| ExecOutcome::NotPermitted)
    }

    /// Runs `read` in an execution that holds no lane, so that it can lock one lane at a time with
    /// [`Txn::visit_lanes`].
    pub(crate) fn read_lanes(
        &self,
        ctx: &Ctx<'_>,
        reply: &mut ReplyBuf,
        read: impl FnOnce(&mut Txn<'_>, &mut ReplyBuf) -> Result<(), CommandError>,
    ) -> ExecOutcome {
        let start = reply.len();
        let mut txn = Txn::with(self, None, Vec::new(), ctx);
        if let Err(error) = read(&mut txn, reply) {
            reply.truncate(start);
            if error == CommandError::NotPermitted {
                return ExecOutcome::NotPermitted;
            }
            reply.error(&error.to_string());
        }
        // No lane is held, so a later write of the request's pipeline may have run until now.
        if let Some(outcome) = self.recall(&txn, reply) {
            reply.truncate(start);
            return outcome;
        }
        self.finish(&mut txn)
    }

    /// Runs a command. Returns whether it was permitted. If so, the reply is in the buffer; it may be an error.
    #[inline(always)]
    fn try_run(&self, spec: &CommandSpec, args: &[&[u8]], txn: &mut Txn<'_>, reply: &mut ReplyBuf) -> bool {
        let start = reply.len();
        txn.can_defer = true;
        let room = if spec.flags.has(Flags::DENYOOM) { self.make_room(txn, spec, args) } else { Ok(()) };
        match room.and_then(|()| run(spec, args, txn, reply)) {
            Ok(()) => {}
            Err(CommandError::NotPermitted) => {
                reply.truncate(start);
                return false;
            }
            Err(error) => {
                reply.truncate(start);
                reply.error(&error.to_string());
            }
        }
        true
    }

    /// Appends the record, unlocks the lanes, and only then wakes the replication streams.
    #[inline(always)]
    fn finish(&self, txn: &mut Txn<'_>) -> ExecOutcome {
        let (after, wrote) = txn.commit();
        if txn.has_ready_keys() {
            // Blocked requests may use keys in any slot of the held lanes.
            txn.slot = None;
            self.serve_and_unlock(txn);
        } else {
            txn.unlock();
        }
        if wrote {
            self.log.notify();
        }
        ExecOutcome::Replied { after, wrote }
    }

    /// Serves the blocked requests that waited for the written keys, and then unlocks the lanes.
    #[cold]
    fn serve_and_unlock(&self, txn: &mut Txn<'_>) {
        let cross_lane = self.serve_waiters(txn);
        let ctx = txn.ctx();
        txn.unlock();
        if !cross_lane.is_empty() {
            self.lock_and_serve(cross_lane, &ctx);
        }
        self.log.notify();
    }

    /// A pseudo-random number. Not suitable for secrets.
    pub(crate) fn random(&self) -> u64 {
        self.seed.hash(&self.random_counter.fetch_add(1, Ordering::Relaxed).to_le_bytes())
    }
}

impl Txn<'_> {
    /// Refuses a write whose record an older replica could not read.
    pub(crate) fn check_feature(&self, feature: Feature) -> Result<(), CommandError> {
        let refusal = CommandError::Other("ERR this command is available once all members have been upgraded");
        self.engine.has_feature(feature).then_some(()).ok_or(refusal)
    }

    /// Asks the gate for permission to run a command in the held lanes.
    #[inline(always)]
    fn request_access_for(&mut self, spec: &CommandSpec) -> bool {
        access_of(spec).is_none_or(|access| !self.holds_lanes() || self.request_access(access))
            || self.request_deletion([spec])
    }
}

/// The access that a command needs. `None` for a command that touches no data, such as ECHO.
fn access_of(spec: &CommandSpec) -> Option<Access> {
    if spec.flags.has(Flags::WRITE) || (spec.flags.has(Flags::SCRIPT) && !spec.flags.has(Flags::READONLY)) {
        Some(Access::Write)
    } else {
        spec.flags.has(Flags::READONLY).then_some(Access::Read)
    }
}

#[inline(always)]
fn run(spec: &CommandSpec, args: &[&[u8]], txn: &mut Txn<'_>, reply: &mut ReplyBuf) -> Result<(), CommandError> {
    txn.begin_command(spec.name);
    let Handler::Data(command) = spec.handler else { return Err(CommandError::NotData(spec.name)) };
    let mut counted = |txn: &mut Txn<'_>| {
        txn.lookups.begin(spec);
        let result = (command.0)(txn, args, reply);
        reply.add_lookups(txn.lookups.end());
        result
    };
    if txn.engine.tier.is_attached() { txn.run_loaded(spec, args, counted) } else { counted(txn) }
}
