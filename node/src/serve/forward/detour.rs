//! With cluster mode on, clients send their requests to the primaries that they know. After a handover the former primary forwards them for a while, before it
//! redirects its clients: docs/internals/adr/0010 says why, and for how long.
//!
//! Owns which slots this member was the primary of until lately ([`Detours`]), and what one connection is forwarded for ([`Detour`]). In: rings, and requests. Out:
//! whether a request makes a detour, or is for this member, which then goes on with the connection.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::{Flags, Handler, SessionCommand, lookup};
use ringmaster_replica::Mono;
use ringmaster_ring::{Feature, Holder, Ring, RingEpoch, Shard, ShardId, Slot, SlotRange};

use super::meaning::Meaning;
use super::upstream::Upstream;
use super::{Agreed, Forward, Requests};
use crate::env::boot_now;
use crate::serve::dispatch::slot_of;
use crate::serve::input::Input;
use crate::serve::registry::Registration;
use crate::serve::session::{ReplyMode, Session};
use crate::serve::stream::ClientStream;
use crate::serve::thread::Thread;
use crate::serve::topology::Topology;

/// For how long after a handover nobody is redirected. By then Redisson has read the topology, which it does every 5 s. No other library suffers
/// as much from a redirection.
const UNNOTICED: Duration = Duration::from_secs(10);
/// Within how long after that all connections are redirected, each from a moment of its own on. Some clients read the topology only then, and they are not to do
/// so all at once.
const SPREAD_MS: u64 = 5_000;
/// How often in a row a request may come back because the members' rings differ. Then its client is redirected.
const TRIES_MAX: u32 = 100;
/// For how long a client of the outside port keeps a way of its own, from its last use on: once to twice this time.
const ALONE: Duration = Duration::from_secs(10);
/// The same for one on which keys are watched.
const WATCHED: Duration = Duration::from_secs(600);

/// What this member was the primary of until lately.
#[derive(Debug, Default)]
pub(in crate::serve) struct Detours {
    served: Mutex<Served>,
    /// How many connections make a detour at present. Each takes a second socket.
    under_way: AtomicUsize,
}

#[derive(Debug, Default)]
struct Served {
    /// The newest ring that was looked at, and what this member is the primary of by it.
    ring: RingEpoch,
    shards: Vec<(ShardId, Vec<SlotRange>)>,
    left: Vec<Left>,
}

/// What this member handed over.
#[derive(Debug)]
struct Left {
    slots: Vec<SlotRange>,
    at: Mono,
    successor: Successor,
}

/// Whether this member can reach the next primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Successor {
    Unknown,
    Reached,
    /// The first one to try could not: nobody else is to wait for that.
    OutOfReach,
}

impl Left {
    fn holds(&self, slot: Slot) -> bool {
        self.slots.iter().any(|range| range.contains(slot))
    }
}

impl Detours {
    /// Notes what a ring says. Every ring has to be noted before its successor: what this member was the primary of shows by the two.
    fn note(&self, ring: &Ring, me: Holder, now: Mono) {
        let mut served = self.served.lock();
        if ring.epoch <= served.ring {
            return;
        }
        let is_mine = |shard: &Shard| shard.primary == me;
        let was_handed_over = |id: &ShardId| ring.shards.get(id).is_some_and(|shard| !is_mine(shard));
        let former = std::mem::take(&mut served.shards);
        served.left.retain(|left| now.since(left.at) <= longest());
        if ring.has(Feature::Detours) {
            let left = former.into_iter().filter(|(id, _)| was_handed_over(id));
            served.left.extend(left.map(|(_, slots)| Left { slots, at: now, successor: Successor::Unknown }));
        }
        served.ring = ring.epoch;
        served.shards = ring
            .shards
            .iter()
            .filter(|(_, shard)| is_mine(shard))
            .map(|(id, shard)| (*id, shard.slots.clone()))
            .collect();
    }

    /// When this member handed a slot over, if that was lately and the next primary is not out of its reach.
    fn left(&self, slot: Slot) -> Option<Mono> {
        let served = self.served.lock();
        let left = served.left.iter().rev().find(|left| left.holds(slot))?;
        (left.successor != Successor::OutOfReach).then_some(left.at)
    }

    /// Notes whether the next primary of a slot could be reached. Once it was, a failure is that of one connection.
    pub(super) fn note_way(&self, slot: Slot, is_there: bool) {
        let mut served = self.served.lock();
        let Some(left) = served.left.iter_mut().rev().find(|left| left.holds(slot)) else { return };
        match left.successor {
            _ if is_there => left.successor = Successor::Reached,
            Successor::Unknown => {
                tracing::warn!(
                    "the next primary cannot be reached at its port for clients, which are redirected therefore"
                );
                left.successor = Successor::OutOfReach;
            }
            Successor::Reached | Successor::OutOfReach => {}
        }
    }

    /// A slot of what it handed over last: it leads to the next primary.
    fn last_left(&self) -> Option<Slot> {
        let served = self.served.lock();
        served.left.last().and_then(|left| left.slots.first()).map(|range| range.first)
    }
}

fn longest() -> Duration {
    UNNOTICED.saturating_add(Duration::from_millis(SPREAD_MS))
}

/// For how long after a handover the requests of a connection make detours.
fn lasts_for(client: u64) -> Duration {
    // The fractional parts of the golden ratio's multiples lie evenly, however many there are.
    let part = client.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    UNNOTICED.saturating_add(Duration::from_millis(part.saturating_mul(SPREAD_MS) >> 32))
}

/// What a session remembers of its detours.
#[derive(Debug, Default)]
pub(in crate::serve) struct Detoured {
    /// When the next primary could not be reached. What was handed over before that is redirected.
    failed: Option<Mono>,
    /// How often in a row a request came back.
    tries: u32,
    /// Where another member has executed requests of this session last.
    pub(in crate::serve) last: Option<Slot>,
    kept: Kept,
    watching: Watching,
    /// The next primary does not want to hear this client.
    is_refused: bool,
}

/// Keys that a client of the outside port watches at their primary.
#[derive(Debug, Default)]
struct Watching {
    slot: Option<Slot>,
    way: Kept,
}

impl Detoured {
    /// The slot of the keys that are watched at another member.
    pub(in crate::serve) fn watched(&self) -> Option<Slot> {
        self.watching.slot
    }

    /// Whether keys were watched, and nobody knows whether they have changed since.
    pub(in crate::serve) fn has_lost_watch(&self) -> bool {
        self.watching.slot.is_some() && !self.watching.way.is_there()
    }

    pub(in crate::serve) fn end_watch(&mut self) {
        self.watching = Watching::default();
    }

    pub(super) fn take_refusal(&mut self) -> bool {
        std::mem::take(&mut self.is_refused)
    }
}

/// The way of the last detour, for the next one. It is closed when there can be no next one.
#[derive(Default)]
struct Kept(Option<(Mono, Rc<Cell<Option<Way>>>)>);

struct Way {
    upstream: Upstream,
    /// What the primary was told there.
    agreed: Agreed,
    counted: Counted,
}

impl Kept {
    fn keep(&mut self, way: Way, until: Mono) {
        if let Some((_, place)) = self.0.as_ref().filter(|(ends, _)| *ends == until) {
            return place.set(Some(way));
        }
        let place = Rc::new(Cell::new(Some(way)));
        let kept = Rc::downgrade(&place);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(until.since(boot_now())).await;
            drop(kept.upgrade().and_then(|place| place.take()));
        });
        self.0 = Some((until, place));
    }

    fn take(&self) -> Option<Way> {
        self.0.as_ref()?.1.take()
    }

    fn is_there(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, place)| {
            let way = place.take();
            let is_there = way.is_some();
            place.set(way);
            is_there
        })
    }
}

impl fmt::Debug for Kept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kept").finish_non_exhaustive()
    }
}

/// Notes what this member is the primary of. To be called before clients are served, and with each new ring.
pub(in crate::serve) fn note_ring(thread: &Thread, topology: &Topology) {
    thread.shared.detours.note(&topology.ring, thread.shared.holder, boot_now());
}

/// Whether the primary of a slot is to execute a request of a client that is connected here, by way of this member.
pub(in crate::serve) fn makes_detour(thread: &Thread, session: &Session, topology: &Topology, slot: Slot) -> bool {
    let (shared, now) = (&thread.shared, boot_now());
    let detours = &shared.detours;
    note_ring(thread, topology);
    let is_due = |at: Mono| {
        let has_failed = session.detoured.failed.is_some_and(|failed| failed >= at);
        !has_failed && now.since(at) < lasts_for(session.client.id)
    };
    // Without the members' secret the next primary could not know who the client is. And each detour takes the place of a client.
    let is_possible = || {
        let taken = shared.registry.count().saturating_add(detours.under_way.load(Ordering::Relaxed));
        shared.secrets.get().is_some() && session.may_be_lent() && taken < thread.limits().connections_max
    };
    detours.left(slot).is_some_and(is_due) && is_possible()
}

/// The slot that leads a request without keys to the next primary, if that is to execute it by way of this member.
pub(in crate::serve) fn detour_without_keys(thread: &Thread, session: &Session) -> Option<Slot> {
    let topology = thread.rings.newest()?;
    note_ring(thread, &topology);
    thread.shared.detours.last_left().filter(|slot| makes_detour(thread, session, &topology, *slot))
}

/// What a connection is forwarded for: the requests for one primary that come one after another, or a single one of the outside port that needs a way of its
/// own.
pub(in crate::serve) struct Detour {
    /// It leads to that primary.
    pub(super) slot: Slot,
    until: Mono,
    /// The client accepts reads from a replica, which this member may be.
    readonly: bool,
    /// It is for one request of the outside port. Nobody is redirected there.
    pub(super) is_alone: bool,
    /// Keys are watched on the way, so no other one will do.
    pub(super) watches: bool,
    pub(super) tries: u32,
    has_begun: bool,
    /// The next request is not for that primary.
    pub(super) is_over: bool,
    pub(super) failure: Option<Failure>,
    /// Another member has answered a request.
    pub(super) was_answered: bool,
    /// This member goes on with the connection.
    pub(super) returns: bool,
    /// It is the connection's first one.
    pub(super) is_first: bool,
    /// What the connection's last detour has left.
    way: Option<(Upstream, Agreed)>,
    counted: Counted,
}

/// Why the oldest request without a reply was not executed, nor any behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The primary could not be reached.
    NotThere,
    /// The primary does not want to hear this client.
    Refused,
    /// It is the primary no longer, or not yet.
    NotPrimary,
}

/// Counts a detour that is under way.
struct Counted(Rc<Thread>);

impl Counted {
    fn new(thread: Rc<Thread>) -> Self {
        thread.shared.detours.under_way.fetch_add(1, Ordering::Relaxed);
        Self(thread)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.shared.detours.under_way.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection with which this member goes on.
pub(in crate::serve) struct Returned {
    pub(in crate::serve) stream: ClientStream,
    pub(in crate::serve) registration: Registration,
    /// The present request is the first one that no other member has executed.
    pub(in crate::serve) input: Input,
    /// Replies that the client has not taken yet.
    pub(in crate::serve) to_client: Vec<u8>,
    pub(in crate::serve) has_said_all: bool,
    /// The same as in [`Parts`](super::Parts).
    pub(in crate::serve) waits_until: Option<(u64, Option<Mono>)>,
    pub(in crate::serve) detour: Detour,
}

impl Detour {
    /// `is_watch`: the present request is WATCH.
    pub(in crate::serve) fn new(thread: &Rc<Thread>, session: &Session, slot: Slot, is_watch: bool) -> Self {
        let (detoured, is_alone) = (&session.detoured, session.is_outside);
        // While requests are queued, the present one is EXEC.
        let watches = is_alone && detoured.watched().is_some() && (is_watch || session.is_queueing());
        let until = match thread.shared.detours.left(slot).unwrap_or(Mono::ZERO) {
            _ if is_alone => end_of(ALONE),
            at => at.plus(lasts_for(session.client.id)),
        };
        let kept = if watches { &detoured.watching.way } else { &detoured.kept };
        let (way, counted) = match kept.take() {
            Some(Way { upstream, agreed, counted }) => (Some((upstream, agreed)), counted),
            None => (None, Counted::new(Rc::clone(thread))),
        };
        Self {
            slot,
            until,
            readonly: session.readonly,
            is_alone,
            watches,
            tries: session.detoured.tries,
            has_begun: false,
            is_over: false,
            failure: None,
            was_answered: false,
            returns: false,
            is_first: session.detoured.last.is_none(),
            way,
            counted,
        }
    }

    /// The way of the last detour, if it still serves a client that has agreed on this.
    pub(super) fn known_way(&mut self, agreed: &Agreed, begun: &Requests) -> Option<Upstream> {
        let (upstream, known) = self.way.take()?;
        if known == *agreed { upstream.again(begun) } else { None }
    }

    /// For how long it may still last.
    pub(super) fn left(&self) -> Duration {
        self.until.since(boot_now())
    }

    /// Whether a request is for the same primary. The first one was found to be.
    fn takes(&mut self, topology: Option<&Topology>, args: &[&[u8]]) -> bool {
        if !std::mem::replace(&mut self.has_begun, true) {
            return true;
        }
        if self.is_alone {
            return false;
        }
        let (Some(spec), Some(topology)) = (args.first().and_then(|name| lookup(name)), topology) else { return false };
        match spec.handler {
            // It is about what was written before it.
            Handler::Session(SessionCommand::Wait) => return true,
            Handler::Session(SessionCommand::Ping) => return !self.left().is_zero(),
            Handler::Session(_) if !spec.flags.has(Flags::SCRIPT) => return false,
            Handler::Session(_) | Handler::Data(_) => {}
        }
        let Ok(Some(slot)) = slot_of(spec, args, true) else { return false };
        let is_for_copies = self.readonly && spec.flags.has(Flags::READONLY);
        let primary = |slot| topology.owner_of(slot).map(|owner| owner.primary);
        !self.left().is_zero() && !is_for_copies && primary(slot) == primary(self.slot)
    }
}

/// The end of the period after the present one: many ways are then closed by one timer.
fn end_of(period: Duration) -> Mono {
    let Mono(now) = boot_now();
    let passed = now.checked_rem(Mono::ZERO.plus(period).0).unwrap_or(0);
    Mono(now.saturating_sub(passed)).plus(period.saturating_mul(2))
}

impl Session {
    /// Takes over what became of requests that were to make a detour.
    pub(in crate::serve) fn come_back(&mut self, detour: Detour) {
        let Detour { slot, until, failure, was_answered, way, counted, is_alone, watches, .. } = detour;
        if was_answered {
            if self.is_queueing() {
                // The first of them was EXEC.
                self.abort_transaction();
            }
            if self.reply_mode == ReplyMode::Skip {
                // This was the request without a reply.
                self.reply_mode = ReplyMode::On;
            }
            self.detoured.last = Some(slot);
            self.detoured.tries = 0;
        }
        if watches && was_answered {
            self.detoured.watching.slot = Some(slot);
        }
        if let Some((upstream, agreed)) = way.filter(|_| until > boot_now()) {
            let (kept, until) = match watches {
                true => (&mut self.detoured.watching.way, end_of(WATCHED)),
                false => (&mut self.detoured.kept, until),
            };
            kept.keep(Way { upstream, agreed, counted }, until);
        }
        let tries = self.detoured.tries.saturating_add(1);
        match failure {
            None => {}
            Some(Failure::Refused) if is_alone && tries > TRIES_MAX => {
                (self.detoured.is_refused, self.detoured.tries) = (true, 0);
            }
            Some(_) if is_alone => self.detoured.tries = tries,
            Some(Failure::NotPrimary) if tries <= TRIES_MAX => self.detoured.tries = tries,
            Some(Failure::NotPrimary | Failure::NotThere | Failure::Refused) => {
                self.detoured = Detoured { failed: Some(boot_now()), ..Detoured::default() };
            }
        }
    }
}

impl Forward {
    /// Whether the present request goes where those before it went. If not, this member goes on with it once they are answered.
    pub(super) fn goes_along(&mut self) -> bool {
        let Some(detour) = &mut self.detour else { return true };
        if detour.is_over {
            return false;
        }
        let args: Vec<&[u8]> = self.input.args().collect();
        // An empty line gets no reply.
        let goes_along = args.is_empty() || detour.takes(self.thread.rings.newest().as_deref(), &args);
        detour.is_over = !goes_along;
        goes_along
    }

    /// Ends a detour once the requests before this one are answered. Says whether there is one.
    pub(super) fn end_detour(&mut self) -> bool {
        let Some(detour) = &mut self.detour else { return false };
        detour.is_over = true;
        true
    }

    /// Whether this member goes on with the connection now. `primary` is who executes its requests, by the newest ring.
    pub(super) fn returns(&mut self, primary: Option<Holder>, is_quiet: bool) -> bool {
        let me = self.thread.shared.holder;
        let (is_idle, has_way) = (self.sent.is_empty(), self.upstream.is_some());
        let Some(detour) = self.detour.as_mut().filter(|_| !self.ending) else { return false };
        let leads_nowhere = match detour.is_alone {
            true => detour.watches,
            false => primary.is_none_or(|primary| primary == me),
        };
        if !has_way && !is_idle && leads_nowhere {
            detour.failure.get_or_insert(Failure::NotPrimary);
        }
        let is_over = detour.is_over || detour.is_alone || !has_way || self.has_said_all || detour.left().is_zero();
        detour.returns = detour.failure.is_some() || is_quiet && is_over;
        detour.returns
    }

    /// Notes that the primary has not executed the requests that it owes replies to. Says whether the connection makes a detour, and so returns.
    pub(super) fn fail_detour(&mut self, failure: Failure) -> bool {
        let Some(detour) = &mut self.detour else { return false };
        detour.failure = Some(failure);
        if failure == Failure::NotThere {
            self.thread.shared.detours.note_way(detour.slot, false);
        }
        self.upstream = None;
        true
    }

    /// What this member goes on with, if it does.
    pub(super) fn into_returned(self) -> Option<Returned> {
        let Self {
            detour,
            stream,
            registration,
            mut input,
            to_client,
            has_said_all,
            sent,
            upstream,
            agreed,
            watches,
            ..
        } = self;
        let mut detour = detour.filter(|detour| detour.returns)?;
        detour.watches = watches;
        detour.way = upstream.and_then(|mut upstream| upstream.rests().then_some((upstream, agreed)));
        let mut waits_until = None;
        if let Some(first) = sent.front() {
            input.rewind(first.offset);
            if let Meaning::Waits(until) = first.meaning {
                waits_until = Some((first.offset, Some(until)));
            }
        }
        Some(Returned { stream, registration, input, to_client, has_said_all, waits_until, detour })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_redirected_one_after_another() {
        let mut moments: Vec<Duration> = (1..=1_000).map(lasts_for).collect();
        moments.sort();
        assert!(*moments.first().unwrap() >= UNNOTICED && *moments.last().unwrap() < longest());
        let most = moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
        assert!(most < Duration::from_millis(20), "{most:?} without any");
    }
}
