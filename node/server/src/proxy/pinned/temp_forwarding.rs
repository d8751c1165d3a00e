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

use super::PinnedConnection;
use super::effects::Effect;
use crate::net::input::Input;
use crate::net::requests::Requests;
use crate::net::stream::ClientStream;
use crate::proxy::connection_state::ConnectionState;
use crate::proxy::upstream::Upstream;
use crate::routing::{ClientMode, Route, route};
use crate::state::handovers::forwarding_duration;
use crate::state::registry::{Client, Registration};
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// How many times in a row a request may be returned unexecuted because the members' rings differ. After that its
/// client is redirected.
const TRIES_MAX: u32 = 100;
/// How long a client keeps the upstream connection of a single request after the last use: between one and two times this
/// period.
const DEDICATED_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a connection on which keys are watched.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The state that a session keeps from one [`TempForwarding`] to the next.
#[derive(Debug, Default)]
pub(crate) struct ForwardingState {
    /// When the next primary was last unreachable. Requests for slots that were handed over before then are redirected.
    pub(crate) failed: Option<Mono>,
    /// How many times in a row a request was returned unexecuted.
    tries: u32,
    /// The slot for which another member last executed requests of this session.
    pub(crate) last: Option<Slot>,
    cached: CachedConnection,
    watching: RemoteWatch,
    /// How many times in a row the primary has refused this client. A restarted primary does so until this member
    /// learns of the restart.
    refusals: u32,
}

/// Keys that a client of the proxy port watches at their primary.
#[derive(Debug, Default)]
struct RemoteWatch {
    slot: Option<Slot>,
    connection: CachedConnection,
}

impl ForwardingState {
    /// The slot of the keys that are watched at another member.
    pub(crate) fn watched(&self) -> Option<Slot> {
        self.watching.slot
    }

    /// Whether keys were watched on a connection that is now closed, so that it is unknown whether they have changed.
    pub(crate) fn has_lost_watch(&self) -> bool {
        self.watching.slot.is_some() && !self.watching.connection.is_present()
    }

    pub(crate) fn end_watch(&mut self) {
        self.watching = RemoteWatch::default();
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
struct CachedConnection(Option<(Mono, Rc<Cell<Option<IdleConnection>>>)>);

struct IdleConnection {
    upstream: Upstream,
    /// The client's state as it was replayed on this connection.
    state: ConnectionState,
    guard: ForwardingGuard,
}

impl CachedConnection {
    fn store(&mut self, connection: IdleConnection, until: Mono) {
        if let Some((_, cell)) = self.0.as_ref().filter(|(ends, _)| *ends == until) {
            return cell.set(Some(connection));
        }
        let cell = Rc::new(Cell::new(Some(connection)));
        let weak = Rc::downgrade(&cell);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(until.since(boot_now())).await;
            drop(weak.upgrade().and_then(|cell| cell.take()));
        });
        self.0 = Some((until, cell));
    }

    fn take(&self) -> Option<IdleConnection> {
        self.0.as_ref()?.1.take()
    }

    fn is_present(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, cell)| {
            let connection = cell.take();
            let is_present = connection.is_some();
            cell.set(connection);
            is_present
        })
    }
}

impl fmt::Debug for CachedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedConnection").finish_non_exhaustive()
    }
}

/// One temporary forwarding. It covers either consecutive requests for one primary, or a single proxy-port request that
/// needs a dedicated connection.
pub(crate) struct TempForwarding {
    /// A slot of the primary to forward to.
    pub(super) slot: Slot,
    db: Database,
    until: Mono,
    /// Until when the upstream connection is kept for the next forwarding.
    cached_until: Mono,
    /// The client accepts reads from a replica, which this member may be.
    readonly: bool,
    /// It covers one request at the proxy port, where clients are never redirected.
    pub(super) is_dedicated: bool,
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
    pub(super) resumes: bool,
    /// This is the connection's first forwarding.
    pub(super) is_first: bool,
    /// The upstream connection that the previous forwarding has left, with its replayed state.
    connection: Option<(Upstream, ConnectionState)>,
    guard: ForwardingGuard,
}

/// Why the oldest unanswered request, and all after it, were not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The primary could not be reached.
    Unreachable,
    /// The primary has refused this client.
    Refused,
    /// The member is no longer the primary, or not yet.
    NotPrimary,
}

/// Counts a forwarding as in progress until the guard is dropped.
struct ForwardingGuard(Rc<Thread>);

impl ForwardingGuard {
    fn new(thread: Rc<Thread>) -> Self {
        thread.shared.handovers.forwarding_count.fetch_add(1, Ordering::Relaxed);
        Self(thread)
    }
}

impl Drop for ForwardingGuard {
    fn drop(&mut self) {
        self.0.shared.handovers.forwarding_count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection that this member resumes serving.
pub(crate) struct ResumedConnection {
    pub(crate) stream: ClientStream,
    pub(crate) registration: Registration,
    /// The input's current request is the first one that no other member has executed.
    pub(crate) input: Input,
    /// Replies that are not yet written to the client.
    pub(crate) to_client: Vec<u8>,
    pub(crate) is_input_closed: bool,
    /// See [`Parts::waits_until`](super::Parts::waits_until).
    pub(crate) waits_until: Option<(u64, Option<Mono>)>,
    pub(crate) temporary: TempForwarding,
}

impl TempForwarding {
    /// `needs_watch` is true if the current request is WATCH or EXEC.
    pub(crate) fn new(
        thread: &Rc<Thread>,
        client: &Client,
        previous: &ForwardingState,
        (db, slot): (Database, Slot),
        needs_watch: bool,
    ) -> Self {
        let is_dedicated = client.at_proxy_port.load(Ordering::Relaxed);
        let watches = is_dedicated && previous.watched().is_some() && needs_watch;
        let (until, cached_until) = match thread.shared.handovers.handed_over_at(slot) {
            _ if is_dedicated => [end_of(DEDICATED_IDLE_TIMEOUT); 2].into(),
            Some(at) => [at.plus(forwarding_duration(client.id)); 2].into(),
            // A replica forwards one slow read.
            None => (Mono::ZERO, end_of(DEDICATED_IDLE_TIMEOUT)),
        };
        let cached = if watches { &previous.watching.connection } else { &previous.cached };
        let (connection, guard) = match cached.take() {
            Some(IdleConnection { upstream, state, guard }) => (Some((upstream, state)), guard),
            None => (None, ForwardingGuard::new(Rc::clone(thread))),
        };
        Self {
            slot,
            db,
            until,
            cached_until,
            readonly: client.info.readonly.load(Ordering::Relaxed),
            is_dedicated,
            watches,
            tries: previous.tries,
            has_begun: false,
            is_over: false,
            failure: None,
            was_answered: false,
            was_refused: false,
            command: None,
            was_overtaken: false,
            resumes: false,
            is_first: previous.last.is_none(),
            connection,
            guard,
        }
    }

    /// Returns the previous forwarding's upstream connection, if it is still open and its replayed state equals
    /// `state`.
    pub(super) fn reuse_connection(&mut self, state: &ConnectionState, begun: &Requests) -> Option<Upstream> {
        let (upstream, known) = self.connection.take()?;
        if known == *state { upstream.reuse(begun) } else { None }
    }

    /// Closes the connection to the primary, because a transaction may have changed its state.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// The time until the forwarding expires.
    pub(super) fn time_left(&self) -> Duration {
        self.until.since(boot_now())
    }

    /// Whether a request is for the same primary. The caller has already checked the first request.
    fn accepts(&mut self, topology: Option<&Topology>, args: &[&[u8]]) -> bool {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.command = args.first().and_then(|name| lookup(name));
            return true;
        }
        if self.is_dedicated {
            return false;
        }
        let (Some(spec), Some(topology)) = (args.first().and_then(|name| lookup(name)), topology) else { return false };
        match route(ClientMode::Cluster { reads_from_replicas: self.readonly }, self.db, spec, args) {
            Route::History => true,
            _ if self.time_left().is_zero() => false,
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

impl ForwardingState {
    /// Records the outcome of a forwarding, and caches its upstream connection.
    pub(crate) fn finish(&mut self, temporary: TempForwarding) {
        let TempForwarding {
            slot,
            cached_until: until,
            failure,
            was_answered,
            connection,
            guard,
            is_dedicated,
            watches,
            ..
        } = temporary;
        if was_answered {
            self.last = Some(slot);
            self.tries = 0;
        }
        if watches && was_answered {
            self.watching.slot = Some(slot);
        }
        if let Some((upstream, state)) = connection.filter(|_| until > boot_now()) {
            let (cached, until) = match watches {
                true => (&mut self.watching.connection, end_of(WATCH_IDLE_TIMEOUT)),
                false => (&mut self.cached, until),
            };
            cached.store(IdleConnection { upstream, state, guard }, until);
        }
        self.count_failure(failure, is_dedicated);
    }

    fn count_failure(&mut self, failure: Option<Failure>, is_dedicated: bool) {
        self.refusals = if failure == Some(Failure::Refused) { self.refusals.saturating_add(1) } else { 0 };
        let tries = self.tries.saturating_add(1);
        match failure {
            None => {}
            Some(_) if is_dedicated => self.tries = tries,
            Some(Failure::NotPrimary) if tries <= TRIES_MAX => self.tries = tries,
            Some(Failure::NotPrimary | Failure::Unreachable | Failure::Refused) => {
                *self = ForwardingState { failed: Some(boot_now()), ..ForwardingState::default() };
            }
        }
    }
}

impl PinnedConnection {
    /// Whether the current request goes to the same primary as the previous ones. If not, this member resumes serving
    /// the connection once those are answered.
    pub(super) fn continues_forwarding(&mut self) -> bool {
        let Some(temporary) = &mut self.temporary else { return true };
        if temporary.is_over {
            return false;
        }
        let args: Vec<&[u8]> = self.input.args().collect();
        // An empty line gets no reply.
        let continues_forwarding = args.is_empty() || temporary.accepts(self.thread.rings.newest().as_deref(), &args);
        temporary.is_over = !continues_forwarding;
        continues_forwarding
    }

    /// Ends a temporary forwarding once the earlier requests are answered. Returns false if the forwarding is not
    /// temporary.
    pub(super) fn end_temporary(&mut self) -> bool {
        let Some(temporary) = &mut self.temporary else { return false };
        temporary.is_over = true;
        true
    }

    /// Whether this member resumes serving the connection now. `primary` is the target of its requests in the newest
    /// ring.
    pub(super) fn should_resume(&mut self, primary: Option<Holder>, is_quiet: bool) -> bool {
        let me = self.thread.shared.holder;
        let is_idle = self.sent.is_empty();
        let has_connection = self.upstream.is_some();
        let Some(temporary) = self.temporary.as_mut().filter(|_| !self.ending) else { return false };
        let leads_nowhere = match temporary.is_dedicated {
            true => temporary.watches,
            false => primary.is_none_or(|primary| primary == me),
        };
        if !has_connection && !is_idle && leads_nowhere {
            temporary.failure.get_or_insert(Failure::NotPrimary);
        }
        let is_over = temporary.is_over
            || temporary.is_dedicated
            || !has_connection
            || self.is_input_closed
            || temporary.time_left().is_zero();
        temporary.resumes = temporary.failure.is_some() || is_quiet && is_over;
        temporary.resumes
    }

    /// Records that the primary has not executed the unanswered requests. Returns whether the forwarding is temporary,
    /// in which case this member resumes serving the connection.
    pub(super) fn fail_temporary(&mut self, failure: Failure) -> bool {
        let Some(temporary) = &mut self.temporary else { return false };
        temporary.failure = Some(failure);
        if failure == Failure::Unreachable {
            self.thread.shared.handovers.record_reachable(temporary.slot, false);
        }
        self.upstream = None;
        true
    }

    /// Returns the connection if this member resumes serving it.
    pub(super) fn into_resumed(self) -> Option<ResumedConnection> {
        let Self {
            temporary,
            stream,
            registration,
            mut input,
            to_client,
            is_input_closed,
            sent,
            upstream,
            state,
            watches,
            mut waits_until,
            ..
        } = self;
        let mut temporary = temporary.filter(|temporary| temporary.resumes)?;
        temporary.watches = watches;
        temporary.connection = upstream.and_then(|mut upstream| upstream.suspend().then_some((upstream, state)));
        if let Some(first) = sent.front() {
            input.rewind(first.offset);
            if let Effect::Waits(until) = first.effect {
                waits_until = Some((first.offset, until));
            }
        }
        Some(ResumedConnection { stream, registration, input, to_client, is_input_closed, waits_until, temporary })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_during_an_outage_do_not_count_as_refusals() {
        let mut session = ForwardingState::default();
        for failure in [Failure::Unreachable, Failure::NotPrimary, Failure::Refused] {
            (0..TRIES_MAX).for_each(|_| session.count_failure(Some(failure), true));
            assert!(!session.take_refusal(), "{failure:?}");
        }
        session.count_failure(Some(Failure::Refused), true);
        assert_eq!([session.take_refusal(), session.take_refusal()], [true, false]);
    }
}
