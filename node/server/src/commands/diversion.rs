//! Decides what happens to a request that this member does not execute now, and acts on that decision.
//!
//! The functions that decide write no reply, so a caller may inspect a [`Diversion`] and choose another one. Only
//! [`Diversion::apply`] writes the reply and counts a redirect.

use std::time::Duration;

use ringmaster_engine::{ReplyBuf, TxnCommand};
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::Slot;

use super::moment::Moment;
use super::session::{RequestOutcome, Session};
use super::temp_forwarding::{keyless_forward_slot, should_forward};
use crate::proxy::upstream::{NOT_PRIMARY, STALLED};
use crate::routing::is_primary;
use crate::routing::redirect_loop::would_loop;
use crate::state::registry::Client;
use crate::state::thread::Thread;
use crate::state::topology::Owner;

const NOT_SERVED: &str = "CLUSTERDOWN Hash slot not served";
pub(crate) const NO_RING: &str = "CLUSTERDOWN The cluster is down";
const RETIRED: &str = "CLUSTERDOWN This member is retired";
const READ_ONLY: &str = "READONLY You can't write against a read only replica.";
const STALE: &str = "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.";
/// After the primary was unreachable, a client's slow reads are redirected for this long.
const FORWARDING_RETRY_DELAY: Duration = Duration::from_secs(10);

/// What happens to a request instead of its execution.
#[derive(Debug)]
#[must_use]
pub(crate) enum Diversion {
    /// The request is retried when the gate or the ring has changed.
    Park,
    /// The request is forwarded to the primary, which in cluster mode is the primary of this slot.
    Forward(Option<Slot>),
    /// The client gets a MOVED error. If following it may lead back to this connection, the connection is closed.
    Moved { error: String, closes: bool },
    /// Tells the forwarding member that neither this request nor any later one is executed here. That member resends
    /// them all to the primary, which it looks up in its own ring.
    NotPrimary,
    /// Like `NotPrimary`, but the request would hold up the other clients of a shared connection.
    Stalled,
    /// The client gets this error.
    Refuse(&'static str),
    /// The request would have no effect, so it just gets this reply.
    NoOp(Vec<u8>),
}

impl From<&'static str> for Diversion {
    fn from(error: &'static str) -> Self {
        Self::Refuse(error)
    }
}

impl Diversion {
    /// Decides what to do with a request that, according to the gate, another member must serve.
    pub(crate) fn elsewhere(thread: &Thread, session: &Session, slot: Option<Slot>, access: Access) -> Self {
        if let Some(slot) = slot {
            return Self::to_primary(thread, session, slot);
        }
        let topology = thread.rings.newest();
        if topology.as_ref().is_some_and(|topology| is_primary(thread, topology)) {
            // The ring already names this member as primary, and the gate is about to catch up.
            return Self::Park;
        }
        if session.peer.is_forwarded && topology.is_some() {
            return Self::NotPrimary;
        }
        if !thread.config.cluster_mode && topology.is_some() {
            return Self::Forward(None);
        }
        if access == Access::Write
            && let Some(slot) = keyless_forward_slot(thread, session)
        {
            return Self::Forward(Some(slot));
        }
        Self::Refuse(match topology {
            None => NO_RING,
            Some(topology) if topology.is_retired() => RETIRED,
            Some(_) if access == Access::Write => READ_ONLY,
            Some(_) => STALE,
        })
    }

    /// Routes a request to the primary of `slot`: forwards it for a while after a handover, and otherwise redirects.
    pub(crate) fn to_primary(thread: &Thread, session: &Session, slot: Slot) -> Self {
        if session.peer.at_proxy_port {
            // The request was to run in place. It is proxied once the ring names the next primary.
            return Self::Park;
        }
        let topology = thread.rings.newest();
        let is_me = |owner: &Owner| owner.primary == thread.shared.holder;
        if session.peer.is_forwarded
            && topology.as_ref().is_some_and(|topology| !topology.owner_of(slot).is_some_and(is_me))
        {
            return Self::NotPrimary;
        }
        let is_elsewhere =
            |owner: &Owner| owner.primary.member != thread.shared.holder.member && owner.endpoint.is_some();
        match topology.filter(|topology| topology.owner_of(slot).is_some_and(is_elsewhere)) {
            Some(topology) if should_forward(thread, session, &topology, slot) => Self::Forward(Some(slot)),
            _ => Self::redirect(thread, &session.client, slot),
        }
    }

    /// Sends a cluster client's `READONLY` reads to the primary, if they could keep this replica from replicating.
    pub(crate) fn of_slow_reads(
        thread: &Thread,
        session: &Session,
        slot: Option<Slot>,
        reads: &[TxnCommand<'_>],
        moment: Moment,
    ) -> Option<Self> {
        let shared = &thread.shared;
        let is_replica = shared.gate.may_execute(Access::Write, moment.now) == Admission::Elsewhere;
        let slot = slot.filter(|_| is_replica && shared.engine.are_slow_reads(session.db, reads, moment.wall))?;
        let has_failed = session.forwarding.failed.is_some_and(|at| moment.now.since(at) < FORWARDING_RETRY_DELAY);
        let can_forward = shared.secrets.is_some() && session.can_forward() && !has_failed;
        Some(if can_forward { Self::Forward(Some(slot)) } else { Self::redirect(thread, &session.client, slot) })
    }

    /// Redirects to the slot's primary. The ring used here is at least as new as the gate state that refused the
    /// request.
    pub(crate) fn redirect(thread: &Thread, client: &Client, slot: Slot) -> Self {
        let Some(topology) = thread.rings.newest() else { return Self::Refuse(NO_RING) };
        let Some(owner) = topology.owner_of(slot) else { return Self::Refuse(NOT_SERVED) };
        let me = thread.shared.holder;
        let primary = owner.primary;
        match &owner.endpoint {
            // The ring already names this member as primary, and the gate is about to catch up.
            _ if primary == me => Self::Park,
            // The ring still names a former process of this member.
            _ if primary.member == me.member => Self::Refuse(NOT_SERVED),
            None => Self::Refuse(NOT_SERVED),
            Some(endpoint) => {
                let tls_endpoint = thread.tls_of(client).and_then(|tls| topology.endpoint_over(tls, primary.member));
                let error = format!("MOVED {slot} {}", tls_endpoint.as_ref().unwrap_or(endpoint));
                Self::Moved { error, closes: would_loop(thread, &topology, client, primary.member) }
            }
        }
    }

    /// Writes the reply, if there is one, and returns what the connection must do next.
    pub(crate) fn apply(self, thread: &Thread, reply: &mut ReplyBuf) -> RequestOutcome {
        match self {
            Self::Park => return RequestOutcome::Parked,
            Self::Forward(slot) => return RequestOutcome::Forward(slot),
            Self::Moved { error, closes } => {
                thread.counters.moved().add(1);
                reply.error(&error);
                if closes {
                    return RequestOutcome::Close;
                }
            }
            Self::NotPrimary | Self::Stalled => {
                reply.raw(if matches!(self, Self::Stalled) { STALLED } else { NOT_PRIMARY });
                return RequestOutcome::Close;
            }
            Self::Refuse(error) => reply.error(error),
            Self::NoOp(bytes) => reply.raw(&bytes),
        }
        RequestOutcome::Replied
    }
}
