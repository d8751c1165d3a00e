//! Temporary forwarding: in cluster mode, a client's connection is pinned to a primary for some requests, and is then
//! served by this member again.
//!
//! It is used for cluster clients just after a handover, and for requests at the proxy port that cannot use a pooled
//! connection.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::{CommandSpec, lookup};
use ringmaster_replica::Mono;
use ringmaster_ring::{Database, Holder, Slot};
use ringmaster_runtime::env::boot_now;

use super::Forward;
use super::meaning::Meaning;
use crate::net::input::Input;
use crate::net::requests::Requests;
use crate::net::stream::ClientStream;
use crate::proxy::agreed::Agreed;
use crate::proxy::upstream::Upstream;
use crate::routing::{Entry, Route, route};
use crate::state::handovers::lasts_for;
use crate::state::registry::{Client, Registration};
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// How many times in a row a request may be returned unexecuted because the members' rings differ. After that its
/// client is redirected.
const TRIES_MAX: u32 = 100;
/// How long a proxy-port client keeps its dedicated upstream connection after the last use: between one and two times
/// this period.
const ALONE: Duration = Duration::from_secs(10);
/// The same for a connection on which keys are watched.
const WATCHED: Duration = Duration::from_secs(600);

/// The state that a session keeps from one [`TempForwarding`] to the next.
#[derive(Debug, Default)]
pub(crate) struct Detoured {
    /// When the next primary was last unreachable. Requests for slots that were handed over before then are redirected.
    pub(crate) failed: Option<Mono>,
    /// How many times in a row a request was returned unexecuted.
    tries: u32,
    /// The slot for which another member last executed requests of this session.
    pub(crate) last: Option<Slot>,
    kept: Kept,
    watching: Watching,
    /// How many times in a row the primary has refused this client. A restarted primary does so until this member
    /// learns of the restart.
    refusals: u32,
}

/// Keys that a client of the proxy port watches at their primary.
#[derive(Debug, Default)]
struct Watching {
    slot: Option<Slot>,
    connection: Kept,
}

impl Detoured {
    /// The slot of the keys that are watched at another member.
    pub(crate) fn watched(&self) -> Option<Slot> {
        self.watching.slot
    }

    /// Whether keys were watched on a connection that is now closed, so that it is unknown whether they have changed.
    pub(crate) fn has_lost_watch(&self) -> bool {
        self.watching.slot.is_some() && !self.watching.connection.is_there()
    }

    pub(crate) fn end_watch(&mut self) {
        self.watching = Watching::default();
    }

    pub(crate) fn take_refusal(&mut self) -> bool {
        let is_refused = self.refusals > TRIES_MAX;
        if is_refused {
            (self.refusals, self.tries) = (0, 0);
        }
        is_refused
    }
}

/// Caches the upstream connection of the last forwarding for the next one, and closes it at a deadline.
#[derive(Default)]
struct Kept(Option<(Mono, Rc<Cell<Option<IdleConnection>>>)>);

struct IdleConnection {
    upstream: Upstream,
    /// The client's state as it was replayed on this connection.
    agreed: Agreed,
    counted: Counted,
}

impl Kept {
    fn keep(&mut self, connection: IdleConnection, until: Mono) {
        if let Some((_, place)) = self.0.as_ref().filter(|(ends, _)| *ends == until) {
            return place.set(Some(connection));
        }
        let place = Rc::new(Cell::new(Some(connection)));
        let kept = Rc::downgrade(&place);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(until.since(boot_now())).await;
            drop(kept.upgrade().and_then(|place| place.take()));
        });
        self.0 = Some((until, place));
    }

    fn take(&self) -> Option<IdleConnection> {
        self.0.as_ref()?.1.take()
    }

    fn is_there(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, place)| {
            let connection = place.take();
            let is_there = connection.is_some();
            place.set(connection);
            is_there
        })
    }
}

impl fmt::Debug for Kept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kept").finish_non_exhaustive()
    }
}

/// One temporary forwarding. It covers either consecutive requests for one primary, or a single proxy-port request that
/// needs a dedicated connection.
pub(crate) struct Detour {
    /// A slot of the primary to forward to.
    pub(super) slot: Slot,
    db: Database,
    until: Mono,
    /// The client accepts reads from a replica, which this member may be.
    readonly: bool,
    /// It covers one request at the proxy port, where clients are never redirected.
    pub(super) is_alone: bool,
    /// Keys are watched on the upstream connection, so no other connection can be used.
    pub(super) watches: bool,
    pub(super) tries: u32,
    has_begun: bool,
    /// The next request is not for the same primary.
    pub(super) is_over: bool,
    pub(super) failure: Option<Failure>,
    /// Another member has answered a request.
    pub(crate) was_answered: bool,
    /// That member's last reply was an error.
    pub(crate) was_refused: bool,
    /// The command of the first request.
    pub(super) command: Option<&'static CommandSpec>,
    /// An invalidation was sent ahead of the reply to a read, and may concern the key that was read.
    pub(crate) was_overtaken: bool,
    /// This member resumes serving the connection.
    pub(super) returns: bool,
    /// This is the connection's first forwarding.
    pub(super) is_first: bool,
    /// The upstream connection that the previous forwarding has left, with its replayed state.
    connection: Option<(Upstream, Agreed)>,
    counted: Counted,
}

/// Why the oldest unanswered request, and all after it, were not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The primary could not be reached.
    NotThere,
    /// The primary has refused this client.
    Refused,
    /// The member is no longer the primary, or not yet.
    NotPrimary,
}

/// Counts a forwarding as in progress until the guard is dropped.
struct Counted(Rc<Thread>);

impl Counted {
    fn new(thread: Rc<Thread>) -> Self {
        thread.shared.handovers.under_way.fetch_add(1, Ordering::Relaxed);
        Self(thread)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.shared.handovers.under_way.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection that this member resumes serving.
pub(crate) struct Returned {
    pub(crate) stream: ClientStream,
    pub(crate) registration: Registration,
    /// The input's current request is the first one that no other member has executed.
    pub(crate) input: Input,
    /// Replies that are not yet written to the client.
    pub(crate) to_client: Vec<u8>,
    pub(crate) has_said_all: bool,
    /// See [`Parts::waits_until`](super::Parts::waits_until).
    pub(crate) waits_until: Option<(u64, Option<Mono>)>,
    pub(crate) detour: Detour,
}

impl Detour {
    /// `needs_watch` is true if the current request is WATCH or EXEC.
    pub(crate) fn new(
        thread: &Rc<Thread>,
        client: &Client,
        detoured: &Detoured,
        (db, slot): (Database, Slot),
        needs_watch: bool,
    ) -> Self {
        let is_alone = client.at_proxy_port.load(Ordering::Relaxed);
        let watches = is_alone && detoured.watched().is_some() && needs_watch;
        let until = match thread.shared.handovers.left(slot).unwrap_or(Mono::ZERO) {
            _ if is_alone => end_of(ALONE),
            at => at.plus(lasts_for(client.id)),
        };
        let kept = if watches { &detoured.watching.connection } else { &detoured.kept };
        let (connection, counted) = match kept.take() {
            Some(IdleConnection { upstream, agreed, counted }) => (Some((upstream, agreed)), counted),
            None => (None, Counted::new(Rc::clone(thread))),
        };
        Self {
            slot,
            db,
            until,
            readonly: client.shown.readonly.load(Ordering::Relaxed),
            is_alone,
            watches,
            tries: detoured.tries,
            has_begun: false,
            is_over: false,
            failure: None,
            was_answered: false,
            was_refused: false,
            command: None,
            was_overtaken: false,
            returns: false,
            is_first: detoured.last.is_none(),
            connection,
            counted,
        }
    }

    /// Returns the previous forwarding's upstream connection, if it is still open and its replayed state equals
    /// `state`.
    pub(super) fn known_connection(&mut self, agreed: &Agreed, begun: &Requests) -> Option<Upstream> {
        let (upstream, known) = self.connection.take()?;
        if known == *agreed { upstream.again(begun) } else { None }
    }

    /// Closes the connection to the primary, because a transaction may have changed its state.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// The time until the forwarding expires.
    pub(super) fn left(&self) -> Duration {
        self.until.since(boot_now())
    }

    /// Whether a request is for the same primary. The caller has already checked the first request.
    fn takes(&mut self, topology: Option<&Topology>, args: &[&[u8]]) -> bool {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.command = args.first().and_then(|name| lookup(name));
            return true;
        }
        if self.is_alone {
            return false;
        }
        let (Some(spec), Some(topology)) = (args.first().and_then(|name| lookup(name)), topology) else { return false };
        match route(Entry::Cluster { reads_from_replicas: self.readonly }, self.db, spec, args) {
            Route::History => true,
            _ if self.left().is_zero() => false,
            Route::Primary(slot) => topology.primary_of(slot) == topology.primary_of(self.slot),
            _ => spec.name == "ping",
        }
    }
}

/// The end of the period after the current one. Rounding up lets many uses share one deadline, and so one timer.
fn end_of(period: Duration) -> Mono {
    let Mono(now) = boot_now();
    let passed = now.checked_rem(Mono::ZERO.plus(period).0).unwrap_or(0);
    Mono(now.saturating_sub(passed)).plus(period.saturating_mul(2))
}

impl Detoured {
    /// Records the outcome of a forwarding, and caches its upstream connection.
    pub(crate) fn come_back(&mut self, detour: Detour) {
        let Detour { slot, until, failure, was_answered, connection, counted, is_alone, watches, .. } = detour;
        if was_answered {
            self.last = Some(slot);
            self.tries = 0;
        }
        if watches && was_answered {
            self.watching.slot = Some(slot);
        }
        if let Some((upstream, agreed)) = connection.filter(|_| until > boot_now()) {
            let (kept, until) = match watches {
                true => (&mut self.watching.connection, end_of(WATCHED)),
                false => (&mut self.kept, until),
            };
            kept.keep(IdleConnection { upstream, agreed, counted }, until);
        }
        self.count_failure(failure, is_alone);
    }

    fn count_failure(&mut self, failure: Option<Failure>, is_alone: bool) {
        self.refusals = if failure == Some(Failure::Refused) { self.refusals.saturating_add(1) } else { 0 };
        let tries = self.tries.saturating_add(1);
        match failure {
            None => {}
            Some(_) if is_alone => self.tries = tries,
            Some(Failure::NotPrimary) if tries <= TRIES_MAX => self.tries = tries,
            Some(Failure::NotPrimary | Failure::NotThere | Failure::Refused) => {
                *self = Detoured { failed: Some(boot_now()), ..Detoured::default() };
            }
        }
    }
}

impl Forward {
    /// Whether the current request goes to the same primary as the previous ones. If not, this member resumes serving
    /// the connection once those are answered.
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

    /// Ends a temporary forwarding once the earlier requests are answered. Returns false if the forwarding is not
    /// temporary.
    pub(super) fn end_detour(&mut self) -> bool {
        let Some(detour) = &mut self.detour else { return false };
        detour.is_over = true;
        true
    }

    /// Whether this member resumes serving the connection now. `primary` is the target of its requests in the newest
    /// ring.
    pub(super) fn returns(&mut self, primary: Option<Holder>, is_quiet: bool) -> bool {
        let me = self.thread.shared.holder;
        let (is_idle, has_connection) = (self.sent.is_empty(), self.upstream.is_some());
        let Some(detour) = self.detour.as_mut().filter(|_| !self.ending) else { return false };
        let leads_nowhere = match detour.is_alone {
            true => detour.watches,
            false => primary.is_none_or(|primary| primary == me),
        };
        if !has_connection && !is_idle && leads_nowhere {
            detour.failure.get_or_insert(Failure::NotPrimary);
        }
        let is_over =
            detour.is_over || detour.is_alone || !has_connection || self.has_said_all || detour.left().is_zero();
        detour.returns = detour.failure.is_some() || is_quiet && is_over;
        detour.returns
    }

    /// Records that the primary has not executed the unanswered requests. Returns whether the forwarding is temporary,
    /// in which case this member resumes serving the connection.
    pub(super) fn fail_detour(&mut self, failure: Failure) -> bool {
        let Some(detour) = &mut self.detour else { return false };
        detour.failure = Some(failure);
        if failure == Failure::NotThere {
            self.thread.shared.handovers.note_reachable(detour.slot, false);
        }
        self.upstream = None;
        true
    }

    /// Returns the connection if this member resumes serving it.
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
        detour.connection = upstream.and_then(|mut upstream| upstream.rests().then_some((upstream, agreed)));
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
    fn attempts_during_an_outage_do_not_count_as_refusals() {
        let mut session = Detoured::default();
        for failure in [Failure::NotThere, Failure::NotPrimary, Failure::Refused] {
            (0..TRIES_MAX).for_each(|_| session.count_failure(Some(failure), true));
            assert!(!session.take_refusal(), "{failure:?}");
        }
        session.count_failure(Some(Failure::Refused), true);
        assert_eq!([session.take_refusal(), session.take_refusal()], [true, false]);
    }
}
