//! Blocking requests: BLPOP and similar commands, XREAD, XREADGROUP, and GETEX with WAIT.
//!
//! A blocked request is a [`Waiter`], queued in its key's lane. An execution that adds data serves the waiters before
//! it unlocks the lane. So no other request can run in between, and waiters are served in arrival order. A waiter's
//! changes get a separate record, after the record that added the data. Data that a transaction adds is served after
//! the transaction's last command.
//!
//! ```text
//! execute_or_wait ─ no data ─▶ queue of each key (in its lane)
//! any write ─ its record ─ for each written key with a queue: rerun the first waiter, append its record, wake it
//! ```
//! If a waiter has keys in lanes that the write does not hold (cluster mode off), it is served right after the write,
//! in a new execution that locks its lanes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use ringmaster_ring::{Database, Seq};

use super::{Ctx, Engine, ExecOutcome, LaneLocks, Lanes, Txn, run};
use crate::invariant::OrBug;
use crate::keyspace::{BlockedRequest, DbKey, Key, Kind, lane_of};
use crate::permit::{Access, Permit};
use crate::receipts::RequestName;
use crate::resp::{Protocol, ReplyBuf};
use crate::slots::SlotState;
use crate::table::{CommandSpec, Flags};
use crate::time::UnixMs;

/// The keys whose waiters must be retried even without a write, each with the time of the retry.
#[derive(Default)]
pub(super) struct Retries(Mutex<BTreeMap<DbKey, UnixMs>>);

impl Retries {
    pub(super) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    pub(super) fn schedule(&self, key: DbKey) {
        self.lock().insert(key, UnixMs(0));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<DbKey, UnixMs>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The longest delay of a retry, so that a key whose waiters have left is soon removed from [`Retries`].
const RETRY_DELAY_MS_MAX: u64 = 1_000;

/// The outcome of a request that may block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockingOutcome {
    Done(ExecOutcome),
    /// There is no data for the request yet. Its waiter is queued, and no reply was written. Without a timeout it waits
    /// forever.
    Waiting {
        timeout: Option<Duration>,
    },
}

/// A request that is blocked until data arrives.
pub struct Waiter {
    spec: &'static CommandSpec,
    args: Vec<Vec<u8>>,
    db: Database,
    protocol: Protocol,
    state: Mutex<State>,
    /// Set when the request is queued.
    arrival: OnceLock<u64>,
    name: OnceLock<Option<RequestName>>,
    /// Called once the waiter is served, while lanes are held: it must neither block nor call the engine.
    wake: Box<dyn Fn() + Send + Sync>,
    /// Called with the arguments before the waiter is served, under the same conditions as `wake`.
    is_permitted: Box<PermissionFn>,
    /// The request was no longer permitted when its data arrived, so it is never served.
    is_refused: AtomicBool,
}

type PermissionFn = dyn Fn(&[&[u8]]) -> bool + Send + Sync;

#[derive(Debug)]
enum State {
    /// Not queued yet.
    New,
    Waiting(Kind),
    Served(WaiterReply),
    Finished,
}

/// The reply to a served waiter. Like any reply, it must not be sent until the record `after` is replicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaiterReply {
    pub reply: Vec<u8>,
    pub after: Seq,
    pub wrote: bool,
}

/// How many keys have waiters.
#[derive(Clone, Copy, Debug, Default)]
pub struct AwaitedKeys {
    pub all: usize,
    /// The keys for which an XREADGROUP waits. Deleting such a key ends the wait.
    pub by_group_readers: usize,
}

/// The keys and timeout with which a command that found no data would block. Where blocking is not allowed, the reply
/// that the command has already written is sent instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WaitSpec {
    pub(crate) kind: Kind,
    /// The positions of the arguments that are the keys to wait for.
    pub(crate) keys: std::ops::Range<usize>,
    pub(crate) timeout: Option<Duration>,
    /// The arguments to execute once there is data, if they differ from the original ones: `$` is replaced by the
    /// stream's current last ID.
    pub(crate) retry_args: Option<Vec<Vec<u8>>>,
}

impl Waiter {
    pub fn new(
        spec: &'static CommandSpec,
        args: &[&[u8]],
        db: Database,
        protocol: Protocol,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> Arc<Self> {
        Self::with_permission(spec, args, db, protocol, wake, |_| true)
    }

    /// Creates a waiter whose client may lose its permission for the request during the wait.
    pub fn with_permission(
        spec: &'static CommandSpec,
        args: &[&[u8]],
        db: Database,
        protocol: Protocol,
        wake: impl Fn() + Send + Sync + 'static,
        is_permitted: impl Fn(&[&[u8]]) -> bool + Send + Sync + 'static,
    ) -> Arc<Self> {
        let args = args.iter().map(|arg| arg.to_vec()).collect();
        let state = Mutex::new(State::New);
        let wake = Box::new(wake);
        let is_permitted = Box::new(is_permitted);
        let is_refused = AtomicBool::new(false);
        let (arrival, name) = Default::default();
        Arc::new(Self { spec, args, db, protocol, state, arrival, name, wake, is_permitted, is_refused })
    }

    /// Whether the request was no longer permitted when its data arrived. The waiter is woken in that case, too.
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Acquire)
    }

    /// The arguments that are executed once there is data: as the client sent them, but with `$` resolved.
    pub fn args(&self) -> Vec<&[u8]> {
        self.args.iter().map(Vec::as_slice).collect()
    }

    /// Takes the reply, if the waiter was served. Later calls return `None`.
    pub fn take(&self) -> Option<WaiterReply> {
        let mut state = self.state();
        if !matches!(*state, State::Served(_)) {
            return None;
        }
        match std::mem::replace(&mut *state, State::Finished) {
            State::Served(served) => Some(served),
            State::New | State::Waiting(_) | State::Finished => None,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn awaited_kind(&self) -> Option<Kind> {
        match *self.state() {
            State::Waiting(kind) => Some(kind),
            State::New | State::Served(_) | State::Finished => None,
        }
    }

    fn is_finished(&self) -> bool {
        matches!(*self.state(), State::Finished | State::Served(_))
    }
}

impl BlockedRequest for Waiter {
    fn arrival(&self) -> u64 {
        // No queue has a waiter with the number `u64::MAX`, so cancelling a wait that never began removes nothing.
        self.arrival.get().copied().unwrap_or(u64::MAX)
    }

    fn reads_group(&self) -> bool {
        self.spec.name == "xreadgroup"
    }

    fn awaits_refill(&self) -> bool {
        self.spec.flags.has(Flags::WAIT_OPTION)
    }
}

impl fmt::Debug for Waiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { spec, db, state, .. } = self;
        f.debug_struct("Waiter")
            .field("command", &spec.name)
            .field("db", db)
            .field("state", state)
            .finish_non_exhaustive()
    }
}

impl Engine {
    /// Like [`execute`](Self::execute), but if there is no data for the request yet, calls `new_waiter` with the
    /// arguments to retry and queues the result. End the wait with [`cancel_wait`](LaneLocks::cancel_wait), whatever
    /// its outcome.
    pub fn execute_or_wait(
        &self,
        spec: &CommandSpec,
        args: &[&[u8]],
        ctx: &Ctx<'_>,
        reply: &mut ReplyBuf,
        new_waiter: impl FnOnce(&[&[u8]]) -> Arc<Waiter>,
    ) -> BlockingOutcome {
        let start = reply.len();
        let mut txn = match self.lock_for(None, spec, args, ctx, reply) {
            Ok((first, others)) => Txn::with(self, first, others, ctx),
            Err(outcome) => return BlockingOutcome::Done(outcome),
        };
        if !txn.request_access_for(spec) {
            return BlockingOutcome::Done(ExecOutcome::NotPermitted);
        }
        if let Some(outcome) = self.recall(&txn, reply) {
            return BlockingOutcome::Done(outcome);
        }
        if !self.try_run(spec, args, &mut txn, reply) {
            return BlockingOutcome::Done(self.defer(&mut txn));
        }
        let Some(wait) = txn.wait.take() else {
            return BlockingOutcome::Done(self.finish_request(&mut txn, reply, start));
        };
        reply.truncate(start);
        let waiter = match &wait.retry_args {
            Some(retry_args) => new_waiter(&retry_args.iter().map(Vec::as_slice).collect::<Vec<_>>()),
            None => new_waiter(args),
        };
        waiter.name.get_or_init(|| txn.begin_named_wait());
        *waiter.state() = State::Waiting(wait.kind);
        // The lanes of all its keys are held, so the waiter gets a higher number than any waiter in their queues.
        waiter.arrival.get_or_init(|| self.waiter_arrivals.fetch_add(1, Ordering::Relaxed));
        for key in args.get(wait.keys.clone()).or_bug() {
            let key = txn.key(key);
            if let Some(lane) = txn.held_mut(lane_of(key.slot)) {
                lane.waiting.push(&key, Arc::<Waiter>::clone(&waiter));
            }
        }
        // The execution may have deleted expired keys or evicted others, which still needs a record.
        let _nothing_replied = self.finish(&mut txn);
        BlockingOutcome::Waiting { timeout: wait.timeout }
    }

    /// Serves the requests that are blocked on the written keys, while the lanes are held. Returns the keys whose first
    /// waiter also needs other lanes.
    pub(super) fn serve_waiters(&self, txn: &mut Txn<'_>) -> Vec<DbKey> {
        let mut cross_lane = Vec::new();
        if !txn.request_access(Access::Write) {
            // The lease or the slot was lost meanwhile. The member may regain it without another write to these keys,
            // so schedule a retry.
            while let Some(key) = txn.take_ready_key() {
                self.waiter_retries.schedule(key);
            }
            return cross_lane;
        }
        while let Some((db, bytes)) = txn.take_ready_key() {
            let key = Key::new(self.seed, db, &bytes);
            let mut from = 0;
            while let Some(waiter) =
                txn.held_mut(lane_of(key.slot)).and_then(|lane| lane.waiting.next::<Waiter>(&key, from))
            {
                from = waiter.arrival() + 1;
                if waiter.is_finished() {
                    if let Some(lane) = txn.held_mut(lane_of(key.slot)) {
                        lane.waiting.remove(db, &bytes, &*waiter);
                    }
                    continue;
                }
                if !self.can_serve(txn, &key, &waiter) {
                    if txn.peek(&key).is_none() {
                        let Some(next) = next_without_data(txn, &key, from) else { break };
                        from = next;
                    }
                    continue;
                }
                let lanes = self.lanes_of(waiter.db, waiter.spec, &waiter.args());
                if lanes.is_ok_and(|lanes| lanes.numbers().all(|number| txn.held_mut(number).is_some())) {
                    self.serve(txn, &waiter);
                } else {
                    cross_lane.push((db, bytes));
                    break;
                }
            }
        }
        cross_lane
    }

    /// Retries the requests that could not be served when their data arrived, because a suspended script held their
    /// lanes or the permit was refused. Call it periodically.
    pub fn retry_waiters(&self, now: UnixMs, permit: Permit<'_>) {
        let mut keys = Vec::new();
        self.waiter_retries.lock().retain(|key, at| {
            keys.extend((*at <= now).then(|| key.clone()));
            *at > now
        });
        if !keys.is_empty() {
            self.lock_and_serve(keys, &Ctx::new(now, Database::ZERO, permit));
        }
    }

    /// Serves the requests that are blocked on `keys`, each in a new execution that locks all the lanes that it needs.
    pub(super) fn lock_and_serve(&self, keys: Vec<DbKey>, ctx: &Ctx<'_>) {
        let mut keys = std::collections::VecDeque::from(keys);
        while let Some((db, bytes)) = keys.pop_front() {
            let key = Key::new(self.seed, db, &bytes);
            let mut from = 0;
            loop {
                let Ok(lane) = self.lanes.lock_unless_busy(lane_of(key.slot)) else {
                    self.waiter_retries.schedule((db, bytes));
                    break;
                };
                let Some(waiter) = lane.waiting.next::<Waiter>(&key, from) else { break };
                drop(lane);
                let Ok(lanes) = self.lanes_of(waiter.db, waiter.spec, &waiter.args()) else { break };
                let lanes = Lanes::many(lanes.numbers().chain([lane_of(key.slot)]).collect());
                let Ok(mut txn) = self.begin_unless_busy(lanes, ctx) else {
                    self.waiter_retries.schedule((db, bytes));
                    break;
                };
                let state = self.slots.of(key.slot);
                if state == SlotState::Elsewhere {
                    break;
                }
                if state == SlotState::Parked || !txn.request_access(Access::Write) {
                    self.waiter_retries.schedule((db, bytes));
                    break;
                }
                if txn.peek(&key).is_none() {
                    let Some(next) = next_without_data(&mut txn, &key, from) else { break };
                    if next > waiter.arrival() {
                        from = next;
                        continue;
                    }
                }
                from = waiter.arrival() + 1;
                if self.can_serve(&mut txn, &key, &waiter) {
                    self.serve(&mut txn, &waiter);
                }
                // The request may have moved data to another key (BLMOVE) that other requests wait for.
                let more = self.serve_waiters(&mut txn);
                let appended = txn.appended;
                drop(txn);
                if appended {
                    self.log.notify();
                }
                keys.extend(more);
            }
        }
    }

    /// Whether a waiter is still blocked, and the key holds the type that it waits for. A consumer group's reader is
    /// served in any case, so that it gets an error if the group was deleted.
    fn can_serve(&self, txn: &mut Txn<'_>, key: &Key<'_>, waiter: &Waiter) -> bool {
        let stored_kind = txn.peek(key).map(|entry| entry.value().kind());
        match waiter.awaited_kind() {
            None => false,
            // A key of a migrated slot looks absent here, even if its new shard has it.
            Some(_) if waiter.awaits_refill() => {
                self.slots.of(key.slot) == SlotState::Served && (stored_kind.is_some() || !txn.is_refill_held(key))
            }
            awaited if awaited == stored_kind => true,
            Some(_) => waiter.reads_group(),
        }
    }

    /// Reruns a waiter's command. That ends its wait, unless the command again finds no data or is refused.
    fn serve(&self, txn: &mut Txn<'_>, waiter: &Arc<Waiter>) {
        // The state stays locked while the command runs, so that the wait cannot be cancelled half-way.
        let mut state = waiter.state();
        if !matches!(*state, State::Waiting(_)) {
            return;
        }
        let args = waiter.args();
        let mut reply = ReplyBuf::new(waiter.protocol);
        let name = waiter.name.get().and_then(Option::as_ref);
        let is_superseded = || name.is_some_and(|name| self.receipts.is_superseded(name));
        if waiter.is_refused() || !(waiter.is_permitted)(&args) || is_superseded() {
            waiter.is_refused.store(true, Ordering::Release);
            drop(state);
            (waiter.wake)();
            return;
        }
        let saved_db = std::mem::replace(&mut txn.db, waiter.db);
        txn.wait = None;
        let ready_counts = txn.ready_counts();
        txn.is_retry = true;
        let result = run(waiter.spec, &args, txn, &mut reply);
        txn.is_retry = false;
        if let Err(error) = &result {
            reply.clear();
            reply.error(&error.to_string());
        }
        let still_waits = result.is_ok() && txn.wait.take().is_some();
        let keys: Vec<Key<'_>> = args.iter().skip(1).map(|arg| txn.key(arg)).collect();
        txn.db = saved_db;
        if still_waits {
            // The retry itself may change the key (XREADGROUP updates the consumer's last-seen time), but adds no data.
            // If that change made the key ready again, the command would be retried forever.
            txn.truncate_ready_keys(&ready_counts);
            txn.commit();
            return;
        }
        if let Some(name) = name {
            txn.add_receipt(name, &reply, 0);
        }
        let (after, wrote) = txn.commit();
        if waiter.reads_group() {
            // Reading from a group adds no data for other waiters.
            txn.truncate_ready_keys(&ready_counts);
        }
        for key in keys {
            if let Some(lane) = txn.held_mut(lane_of(key.slot)) {
                lane.waiting.remove(key.db, key.bytes, &**waiter);
            }
        }
        *state = State::Served(WaiterReply { reply: reply.take(), after, wrote });
        drop(state);
        (waiter.wake)();
    }
}

impl LaneLocks {
    /// Ends a wait, so that the waiter is never served afterwards. Returns its reply if it was already served and the
    /// reply has not been taken.
    pub fn cancel_wait(&self, waiter: &Waiter) -> Option<WaiterReply> {
        let before = std::mem::replace(&mut *waiter.state(), State::Finished);
        let served = match before {
            State::Served(served) => Some(served),
            State::New | State::Waiting(_) | State::Finished => None,
        };
        for key in &waiter.args {
            // Removing is harmless for an argument that is not a key. If a suspended script holds the lane, a later
            // execution removes the waiter from it.
            if let Ok(mut lane) = self.lock_unless_busy(lane_of(waiter.db.slot_of(key))) {
                lane.waiting.remove(waiter.db, key, waiter);
            }
        }
        served
    }

    /// Counts the keys that requests wait for, for INFO.
    pub fn awaited_keys(&self) -> AwaitedKeys {
        let mut keys = AwaitedKeys::default();
        for lane in self.each_unless_busy() {
            for has_group_reader in lane.waiting.has_group_readers() {
                keys.all += 1;
                keys.by_group_readers += usize::from(has_group_reader);
            }
        }
        keys
    }

    /// How many requests wait for data. A request that waits for several keys counts for each.
    pub fn waiter_count(&self) -> u64 {
        self.each_unless_busy().map(|lane| lane.waiting.len() as u64).sum()
    }
}

impl Txn<'_> {
    /// Makes [`Engine::retry_waiters`] rerun the key's waiters, at `at` or earlier.
    pub(crate) fn retry_waiters_at(&self, key: &Key<'_>, at: UnixMs) {
        let latest = UnixMs(self.now.0.saturating_add(RETRY_DELAY_MS_MAX));
        let mut retries = self.engine.waiter_retries.lock();
        let due = retries.entry((key.db, key.bytes.into())).or_insert(latest);
        *due = at.min(*due);
    }
}

/// The arrival number, from `from` on, of the next waiter that can be served although its key is absent.
fn next_without_data(txn: &mut Txn<'_>, key: &Key<'_>, from: u64) -> Option<u64> {
    let is_held = txn.is_refill_held(key);
    txn.lane(key).waiting.next_without_data(key, from, is_held)
}
