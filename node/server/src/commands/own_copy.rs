//! Answers a read from this member's own copy, for a client whose other requests go to a primary. A replica needs a
//! read lease for that. In any doubt the read is proxied like the other requests.

use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::{CommandSpec, Ctx, ExecOutcome, KeyLocation, ReplyBuf};
use ringmaster_replica::{Access, Admission, Answer, TicketKind};
use ringmaster_runtime::env::boot_now;

use super::moment::Moment;
use super::session::{RequestOutcome, RerunKind, Session};
use crate::routing::{admission, slot_of};
use crate::state::following::follows;
use crate::state::thread::Thread;

/// Whether a request has to wait for earlier replies that the gate holds. Only further reads may pass, because all of
/// them can be sent to the primary if the gate rejects the first.
pub(super) fn must_wait(session: &Session, spec: Option<&CommandSpec>, args: &[&[u8]]) -> bool {
    session.request.follows_gated_reply && !spec.is_some_and(|spec| spec.suits_any_copy(args))
}

/// Executes a request if it is such a read. Otherwise writes nothing, and returns `None`. `moment` must have been read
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
    // If an earlier read has to be executed again, this one has to follow it.
    Some(match answer == Answer::Send && !session.request.follows_gated_reply {
        true => RequestOutcome::Replied,
        false => RequestOutcome::Gated { ticket, after, rerun: Some(RerunKind::Request) },
    })
}

fn is_allowed(thread: &Thread, session: &Session) -> bool {
    let shared = &thread.shared;
    let Some(topology) = thread.rings.newest() else { return false };
    let ring = &topology.ring;
    let is_enabled = shared.reads_own_copy.load(Ordering::Relaxed) && !follows(ring);
    // The primary has the client's state, counts a bucket's requests, and reports missing keys. If the slow log takes
    // every command, only the primary's can show their order.
    let needs_primary = session.is_tracked()
        || session.request.is_in_doubt()
        || session.is_listener()
        || session.forwarding.watched().is_some()
        || shared.bucket_rates.is_limited(session.db)
        || shared.notifications.reports_misses(session.db.bucket())
        || shared.command_logs.wants(Duration::ZERO);
    // A read must not overtake the client's earlier requests (rule R11).
    is_enabled
        && !needs_primary
        && session.proxy.caller().is_none_or(|caller| caller.leaves_own_shard_alone(ring.epoch))
}
