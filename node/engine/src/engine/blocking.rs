//! Requests that wait for data: BLPOP and its kin, XREAD, XREADGROUP, and GETEX with WAIT.
//!
//! Owns a waiting request ([`Waiter`]) and how it is served. The waiter stands in a queue in its key's lane. An execution that brings data
//! serves the waiters before it unlocks the lane. So no other request comes in between, and the waiter that came first is served first.
//! What a waiter takes is a record of its own, behind the record that brought the data. Data that a transaction brings is handed out after
//! the transaction's last command.
//!
//! ```text
//! execute_or_wait ─ nothing there ─▶ queue of each key (in its lane)
//! any write ─ its record ─ for each key it touched that has a queue: run the first waiter's command again, its record, wake it
//! ```
//! If a waiter has keys in lanes that the write does not hold (cluster mode off), it is served right after the write, with its lanes locked
//! anew.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringmaster_ring::{Database, Seq};

use super::{Access, Ctx, Engine, Executed, Lanes, Permit, Txn, run};
use crate::keyspace::{Key, Kind, lane_of};
use crate::resp::{Protocol, ReplyBuf};
use crate::slots::SlotState;
use crate::table::{CommandSpec, Flags};
use crate::time::UnixMs;

/// The keys whose waiters are tried again without a write, and from when on.
pub(super) type Retries = BTreeMap<(Database, Box<[u8]>), UnixMs>;

/// No retry lies further ahead, so a key whose waiters have left is soon forgotten.
const RETRY_DELAY_MS_MAX: u64 = 1_000;

/// The outcome of a request that may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    Done(Executed),
    /// There is no data for the request yet. Its waiter is queued, and nothing was replied. Without a timeout it waits for ever.
    Waiting {
        timeout: Option<Duration>,
    },
}

/// A request that waits until data comes for it.
pub struct Waiter {
    spec: &'static CommandSpec,
    args: Vec<Vec<u8>>,
    db: Database,
    protocol: Protocol,
    state: Mutex<State>,
    /// Called once the waiter is served, while lanes are held: it must neither block nor call the engine.
    wake: Box<dyn Fn() + Send + Sync>,
    /// Asked with the arguments before the waiter is served, under the same conditions as `wake`.
    is_permitted: Box<Permission>,
    /// It was not permitted when its data came, and is never served.
    is_refused: AtomicBool,
}

type Permission = dyn Fn(&[&[u8]]) -> bool + Send + Sync;

#[derive(Debug)]
enum State {
    /// Not queued yet.
    New,
    Waiting(Kind),
    Served(Served),
    Over,
}

/// What a waiter was served with. As with any reply, hold it back until `after` is replicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Served {
    pub reply: Vec<u8>,
    pub after: Seq,
    pub wrote: bool,
}

/// How a command that found no data would wait for it. If the command must not wait, its reply counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    pub(crate) kind: Kind,
    /// Which arguments are the keys whose data the command waits for.
    pub(crate) keys: std::ops::Range<usize>,
    pub(crate) timeout: Option<Duration>,
    /// The request that is executed once there is data, if it differs from the original one: `$` means the end of a stream as it is now.
    pub(crate) instead: Option<Vec<Vec<u8>>>,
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

    /// A waiter whose client may lose the right to the request during the wait.
    pub fn with_permission(
        spec: &'static CommandSpec,
        args: &[&[u8]],
        db: Database,
        protocol: Protocol,
        wake: impl Fn() + Send + Sync + 'static,
        is_permitted: impl Fn(&[&[u8]]) -> bool + Send + Sync + 'static,
    ) -> Arc<Self> {
        let (args, state) = (args.iter().map(|arg| arg.to_vec()).collect(), Mutex::new(State::New));
        let (wake, is_permitted, is_refused) = (Box::new(wake), Box::new(is_permitted), AtomicBool::new(false));
        Arc::new(Self { spec, args, db, protocol, state, wake, is_permitted, is_refused })
    }

    /// Whether data came for the request when it was no longer permitted. The waiter was woken then.
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Acquire)
    }

    /// The request that is executed once there is data: as it was sent, or with the meaning that `$` had then.
    pub fn args(&self) -> Vec<&[u8]> {
        self.args.iter().map(Vec::as_slice).collect()
    }

    /// What the waiter was served with. Only the first call returns it.
    pub fn take(&self) -> Option<Served> {
        let mut state = self.state();
        if !matches!(*state, State::Served(_)) {
            return None;
        }
        match std::mem::replace(&mut *state, State::Over) {
            State::Served(served) => Some(served),
            State::New | State::Waiting(_) | State::Over => None,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the request reads from a consumer group, which may be deleted before data comes.
    pub(crate) fn reads_group(&self) -> bool {
        self.spec.name == "xreadgroup"
    }

    /// Whether the request waits for another caller's refill, which it takes over if that fails.
    pub(crate) fn awaits_refill(&self) -> bool {
        self.spec.flags.has(Flags::WAIT_OPTION)
    }

    fn waits_for(&self) -> Option<Kind> {
        match *self.state() {
            State::Waiting(kind) => Some(kind),
            State::New | State::Served(_) | State::Over => None,
        }
    }

    fn is_over(&self) -> bool {
        matches!(*self.state(), State::Over | State::Served(_))
    }
}

impl fmt::Debug for Waiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { spec, db, state, args: _, protocol: _, wake: _, is_permitted: _, is_refused: _ } = self;
        f.debug_struct("Waiter")
            .field("command", &spec.name)
            .field("db", db)
            .field("state", state)
            .finish_non_exhaustive()
    }
}

impl Engine {
    /// As [`execute`](Self::execute). But if there is no data for the request yet, the waiter that `make` returns for the given arguments
    /// is queued. End the wait with [`withdraw`](Self::withdraw), whatever its outcome.
    pub fn execute_or_wait(
        &self,
        spec: &CommandSpec,
        args: &[&[u8]],
        ctx: &Ctx<'_>,
        reply: &mut ReplyBuf,
        make: impl FnOnce(&[&[u8]]) -> Arc<Waiter>,
    ) -> Attempt {
        let start = reply.len();
        let mut txn = match self.prepare(None, spec, args, ctx, reply) {
            Ok(txn) => txn,
            Err(executed) => return Attempt::Done(executed),
        };
        if !self.attempt(spec, args, &mut txn, reply) {
            return Attempt::Done(self.put_off(txn));
        }
        let Some(wait) = txn.wait.take() else { return Attempt::Done(self.end(&mut txn)) };
        reply.truncate(start);
        let waiter = match &wait.instead {
            Some(instead) => make(&instead.iter().map(Vec::as_slice).collect::<Vec<_>>()),
            None => make(args),
        };
        *waiter.state() = State::Waiting(wait.kind);
        for key in args.get(wait.keys.clone()).unwrap_or_default() {
            let key = txn.key(key);
            if let Some(lane) = txn.held_mut(lane_of(key.slot)) {
                lane.waiting.push(&key, &waiter);
            }
        }
        // The execution may have deleted expired keys or evicted others. That is recorded all the same.
        let _nothing_replied = self.end(&mut txn);
        Attempt::Waiting { timeout: wait.timeout }
    }

    /// Ends a wait: the waiter is not served afterwards. Returns what it was served with, if that came first and was not taken yet.
    pub fn withdraw(&self, waiter: &Waiter) -> Option<Served> {
        let before = std::mem::replace(&mut *waiter.state(), State::Over);
        let served = match before {
            State::Served(served) => Some(served),
            State::New | State::Waiting(_) | State::Over => None,
        };
        for key in &waiter.args {
            // An argument that is not a key has no queue with this waiter in it. If a long script holds a lane, a later execution removes
            // the waiter there.
            if let Ok(mut lane) = self.hold_unless_busy(lane_of(waiter.db.slot_of(key))) {
                lane.waiting.remove(waiter.db, key, waiter);
            }
        }
        served
    }

    /// How many requests wait for data, for INFO. A request that waits for several keys counts for each.
    pub fn waiting(&self) -> u64 {
        self.sum_over_lanes(|lane, _| lane.waiting.len())
    }

    /// Serves the requests that wait for keys that were touched, while the lanes are held. Returns the keys whose first waiter needs other
    /// lanes, too.
    pub(super) fn serve_waiters(&self, txn: &mut Txn<'_>) -> Vec<(Database, Box<[u8]>)> {
        let mut apart = Vec::new();
        if !txn.request_access(Access::Write) {
            // The lease or the slot was lost meanwhile, and may come back without another write.
            while let Some(key) = txn.take_touched() {
                self.leave_for_later(key);
            }
            return apart;
        }
        while let Some((db, bytes)) = txn.take_touched() {
            let key = Key::new(self.seed, db, &bytes);
            let mut place = 0;
            while let Some(waiter) = txn.held_mut(lane_of(key.slot)).and_then(|lane| lane.waiting.get(&key, place)) {
                if waiter.is_over() {
                    if let Some(lane) = txn.held_mut(lane_of(key.slot)) {
                        lane.waiting.remove(db, &bytes, &waiter);
                    }
                    continue;
                }
                if !self.may_serve(txn, &key, &waiter) {
                    place += 1;
                    if txn.peek(&key).is_none() {
                        let Some(next) = next_without_data(txn, &key, place) else { break };
                        place = next;
                    }
                    continue;
                }
                let lanes = self.lanes_of(waiter.db, waiter.spec, &waiter.args());
                if lanes.is_ok_and(|lanes| lanes.numbers().all(|number| txn.held_mut(number).is_some())) {
                    if !self.serve(txn, &waiter) {
                        place += 1;
                    }
                } else {
                    apart.push((db, bytes));
                    break;
                }
            }
        }
        apart
    }

    /// Serves the requests that could not be served when their data came: a long script held their lanes, or that was not permitted. To be
    /// called now and then.
    pub fn serve_left_waiters(&self, now: UnixMs, permit: Permit<'_>) {
        let mut keys = Vec::new();
        self.retries().retain(|key, at| {
            keys.extend((*at <= now).then(|| key.clone()));
            *at > now
        });
        if !keys.is_empty() {
            self.serve_apart(keys, &Ctx { now, db: Database::ZERO, touches: true, permit, fetches: None });
        }
    }

    fn leave_for_later(&self, key: (Database, Box<[u8]>)) {
        self.retries().insert(key, UnixMs(0));
    }

    pub(super) fn retries(&self) -> MutexGuard<'_, Retries> {
        self.left_waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Serves the requests that wait for these keys and need more lanes than the execution held that brought the data.
    pub(super) fn serve_apart(&self, keys: Vec<(Database, Box<[u8]>)>, ctx: &Ctx<'_>) {
        let mut keys = std::collections::VecDeque::from(keys);
        while let Some((db, bytes)) = keys.pop_front() {
            let key = Key::new(self.seed, db, &bytes);
            let mut place = 0;
            loop {
                let Ok(lane) = self.hold_unless_busy(lane_of(key.slot)) else {
                    self.leave_for_later((db, bytes));
                    break;
                };
                let Some(waiter) = lane.waiting.get(&key, place) else { break };
                drop(lane);
                let Ok(lanes) = self.lanes_of(waiter.db, waiter.spec, &waiter.args()) else { break };
                let lanes = Lanes::many(lanes.numbers().chain([lane_of(key.slot)]).collect());
                let Ok(mut txn) = self.begin_unless_busy(lanes, ctx) else {
                    self.leave_for_later((db, bytes));
                    break;
                };
                let state = self.slots.of(key.slot);
                if state == SlotState::Elsewhere {
                    break;
                }
                if state == SlotState::Parked || !txn.request_access(Access::Write) {
                    self.leave_for_later((db, bytes));
                    break;
                }
                if txn.peek(&key).is_none() {
                    let Some(next) = next_without_data(&mut txn, &key, place) else { break };
                    if next > place {
                        place = next;
                        continue;
                    }
                }
                if !self.may_serve(&mut txn, &key, &waiter) || !self.serve(&mut txn, &waiter) {
                    place += 1;
                }
                // The request may have moved data to another key (BLMOVE) that other requests wait for.
                let (more, appended) = (self.serve_waiters(&mut txn), txn.appended);
                drop(txn);
                if appended {
                    self.log.notify();
                }
                keys.extend(more);
            }
        }
    }

    /// Whether a waiter still waits, and for data of the kind that is there. A reader of a consumer group is served in any case: if the
    /// group was deleted, the reader is told so.
    fn may_serve(&self, txn: &mut Txn<'_>, key: &Key<'_>, waiter: &Waiter) -> bool {
        let there = txn.peek(key).map(|entry| entry.value().kind());
        match waiter.waits_for() {
            None => false,
            // A key of a slot that has left is absent here, whatever its shard has.
            Some(_) if waiter.awaits_refill() => {
                self.slots.of(key.slot) == SlotState::Served && (there.is_some() || !txn.is_refill_held(key))
            }
            awaited if awaited == there => true,
            Some(_) => waiter.reads_group(),
        }
    }

    /// Runs a waiter's command again on the waiter's behalf. Returns whether that ended its wait.
    fn serve(&self, txn: &mut Txn<'_>, waiter: &Arc<Waiter>) -> bool {
        // The state stays locked while the command runs, so that the wait does not end in the middle of it.
        let mut state = waiter.state();
        if !matches!(*state, State::Waiting(_)) {
            return false;
        }
        let (args, mut reply) = (waiter.args(), ReplyBuf::new(waiter.protocol));
        if waiter.is_refused() || !(waiter.is_permitted)(&args) {
            waiter.is_refused.store(true, Ordering::Release);
            drop(state);
            (waiter.wake)();
            return false;
        }
        let present_db = std::mem::replace(&mut txn.db, waiter.db);
        txn.wait = None;
        let touched = txn.touched();
        txn.asks_again = true;
        let result = run(waiter.spec, &args, txn, &mut reply);
        txn.asks_again = false;
        if let Err(error) = &result {
            reply.clear();
            reply.error(&error.to_string());
        }
        let waits_on = result.is_ok() && txn.wait.take().is_some();
        let keys: Vec<Key<'_>> = args.iter().skip(1).map(|arg| txn.key(arg)).collect();
        txn.db = present_db;
        if waits_on {
            // The attempt itself may be a change (XREADGROUP notes that it saw the consumer), but it brings no data. If it counted, the
            // command would be tried for ever.
            txn.forget_touched_after(&touched);
            txn.commit();
            return false;
        }
        let (after, wrote) = txn.commit();
        if waiter.reads_group() {
            // A request that reads from a group brings no data for others.
            txn.forget_touched_after(&touched);
        }
        for key in keys {
            if let Some(lane) = txn.held_mut(lane_of(key.slot)) {
                lane.waiting.remove(key.db, key.bytes, waiter);
            }
        }
        *state = State::Served(Served { reply: reply.take(), after, wrote });
        drop(state);
        (waiter.wake)();
        true
    }
}

impl Txn<'_> {
    /// Has [`Engine::serve_left_waiters`] run the key's waiters again, at this time or earlier.
    pub(crate) fn retry_waiters_at(&self, key: &Key<'_>, at: UnixMs) {
        let latest = UnixMs(self.now.0.saturating_add(RETRY_DELAY_MS_MAX));
        let mut retries = self.engine.retries();
        let due = retries.entry((key.db, key.bytes.into())).or_insert(latest);
        *due = at.min(*due);
    }
}

/// The place of the next waiter, from one on, that is served although its key is absent.
fn next_without_data(txn: &mut Txn<'_>, key: &Key<'_>, place: usize) -> Option<usize> {
    let is_held = txn.is_refill_held(key);
    txn.lane(key).waiting.next_without_data(key, place, is_held)
}
