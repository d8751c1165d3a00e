//! Executes a request on this member's own copy, for a client whose other requests are proxied. A replica answers reads,
//! and needs a read lease for that. A primary also executes writes and scripts *in place*, as for a direct client. In any
//! doubt the request is proxied like the others.

use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::{CommandSpec, Ctx, ExecOutcome, Flags, Handler, KeyLocation, Keys, ReplyBuf};
use ringmaster_replica::{Access, Admission, Answer, Mono, TicketKind};
use ringmaster_ring::Slot;
use ringmaster_runtime::env::boot_now;

use super::moment::Moment;
use super::session::{RequestOutcome, RerunKind, Session};
use crate::routing::{admission, slot_of};
use crate::state::following::follows;
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// After a request had to wait for one that ran in place, the client's requests are proxied for this long. A pipeline
/// for several shards would otherwise wait for a commit at each change of the shard.
const IN_PLACE_PAUSE: Duration = Duration::from_secs(1);

/// What decides whether a client's next request may run in place.
#[derive(Debug, Default)]
pub(crate) struct InPlace {
    paused_until: Mono,
    /// The gate may hold a read that this member has answered as a replica. No write may follow it here, because the
    /// read is repeated at the primary if the read lease ends.
    has_replica_read: bool,
    /// The client's last request for data ran on this member.
    pub(crate) was_last: bool,
}

impl InPlace {
    /// Records that a request has to wait for earlier replies that the gate holds.
    pub(super) fn record_wait(&mut self, now: Mono) {
        self.paused_until = now.plus(IN_PLACE_PAUSE);
    }
}

/// Whether a request has to wait for earlier replies that the gate holds. Further reads may pass, because all of them
/// can be sent to the primary if the gate rejects the first. So may a request that could run in place.
pub(super) fn must_wait(session: &mut Session, spec: Option<&CommandSpec>, args: &[&[u8]], now: Mono) -> bool {
    let may_pass = |spec: &CommandSpec| spec.suits_any_copy(args) || session.peer.at_proxy_port && suits_in_place(spec);
    let waits = session.request.follows_gated_reply && !spec.is_some_and(may_pass);
    if waits {
        session.proxy.in_place.record_wait(now);
    }
    waits
}

/// Whether this member executes a request for one slot in place. The request must not block.
pub(super) fn runs_in_place(
    thread: &Thread,
    session: &mut Session,
    (spec, slot): (&CommandSpec, Slot),
    topology: &Topology,
    now: Mono,
) -> bool {
    let InPlace { paused_until, has_replica_read, .. } = &mut session.proxy.in_place;
    *has_replica_read &= session.request.follows_gated_reply;
    !*has_replica_read
        && now >= *paused_until
        // Requests without keys are routed to this slot, and could not follow it to its next primary.
        && slot != Slot::FIRST
        && topology.is_mine(slot)
        && topology.primary_of(slot) == Some(thread.shared.holder)
        && suits_in_place(spec)
        && !session.proxy.is_busy()
        && !needs_session_at_primary(thread, session, topology)
}

fn suits_in_place(spec: &CommandSpec) -> bool {
    spec.keys != Keys::None && (matches!(spec.handler, Handler::Data(_)) || spec.flags.has(Flags::SCRIPT))
}

/// Executes a request if it is a read that any copy may answer. Otherwise writes nothing, and returns `None`. `moment` must have been read
/// after the request arrived (rule R1).
pub(super) fn read(
    thread: &Thread,
    session: &mut Session,
    spec: &'static CommandSpec,
    (args, located): (&[&[u8]], Option<KeyLocation>),
    moment: Moment,
    reply: &mut ReplyBuf,
) -> Option<RequestOutcome> {
    let shared = &thread.shared;
    let cluster_mode = thread.config.cluster_mode;
    if !spec.suits_any_copy(args) {
        return None;
    }
    let slot = slot_of(session.db, spec, args, cluster_mode).ok()?;
    if cluster_mode && !slot.is_some_and(|slot| thread.rings.is_mine(slot)) || !is_allowed(thread, session) {
        return None;
    }
    shared.gate.record_reader();
    shared.clock.record_use(moment.now);
    let ticket = shared.gate.ticket(Access::AnyCopyRead);
    let mark = reply.len();
    let may_read = || admission(thread, slot, Access::AnyCopyRead, moment.now) == Admission::Yes;
    let permit = |needed| needed == ringmaster_engine::Access::Read && may_read();
    let fetches = shared.engine.tier.is_attached().then(|| session.fetches());
    let ctx = Ctx { touches: session.touches, fetches: fetches.as_ref(), ..Ctx::new(moment.wall, session.db, &permit) };
    let located = located.filter(|located| located.db() == session.db);
    let ExecOutcome::Replied { after, .. } = shared.engine.read_at_any_copy(slot, located, spec, args, &ctx, reply)
    else {
        reply.truncate(mark);
        return (session.waits_for_tier() && may_read()).then_some(RequestOutcome::Parked);
    };
    // The reply waits until what it shows is committed (rule R10).
    let answer = shared.gate.answer(&ticket, after, boot_now());
    let is_replica = ticket.kind == TicketKind::ReplicaRead;
    match answer {
        Answer::Rerun | Answer::Close => {
            reply.truncate(mark);
            return None;
        }
        Answer::Wait if is_replica => shared.control().await_commit(after),
        Answer::Wait | Answer::Send => {}
    }
    thread.counters.replica_reads().add(is_replica.into());
    session.proxy.in_place.was_last = true;
    // If an earlier read has to be executed again, this one has to follow it.
    if answer == Answer::Send && !session.request.follows_gated_reply {
        return Some(RequestOutcome::Replied);
    }
    session.proxy.in_place.has_replica_read |= is_replica;
    Some(RequestOutcome::Gated { ticket, after, rerun: Some(RerunKind::Request) })
}

fn is_allowed(thread: &Thread, session: &Session) -> bool {
    let shared = &thread.shared;
    let Some(topology) = thread.rings.newest() else { return false };
    // The primary reports missing keys. If the slow log takes every command, only the primary's can show their order.
    let needs_primary = needs_session_at_primary(thread, session, &topology)
        || shared.notifications.reports_misses(session.db.bucket())
        || shared.command_logs.wants(Duration::ZERO);
    // A read must not overtake the client's earlier requests (rule R11).
    shared.reads_own_copy.load(Ordering::Relaxed)
        && !needs_primary
        && session.proxy.caller().is_none_or(|caller| caller.leaves_own_shard_alone(topology.ring.epoch))
}

/// Whether only a forwarded session may execute the client's requests: it has the client's state, counts a bucket's
/// requests, or passes them on to the migration source.
fn needs_session_at_primary(thread: &Thread, session: &Session, topology: &Topology) -> bool {
    session.is_tracked()
        || session.request.is_in_doubt()
        || session.is_listener()
        || session.forwarding.watched().is_some()
        || thread.shared.bucket_rates.is_limited(session.db)
        || follows(&topology.ring)
}
