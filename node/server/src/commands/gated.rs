//! Runs a command in the engine under the gate.
//!
//! The gate and the engine's slot table decide whether a command may run here, while the engine holds the command's
//! lanes. If it may not, the ring is read afterwards to find the member that can run it.

use std::cell::Cell;
use std::time::Duration;

use ringmaster_engine::{CommandSpec, Ctx, ExecOutcome, Flags, Group, Keys, Named, ReplyBuf};
use ringmaster_replica::{Access, Admission, Mono, TicketKind};
use ringmaster_ring::{Seq, Slot};

use super::diversion::Diversion;
use super::doubt;
use super::moment::Moment;
use super::session::{RequestOutcome, RerunKind, Session};
use crate::routing::{admission, admission_without_disk};
use crate::state::gate_access;
use crate::state::scripts::BUSY;
use crate::state::thread::Thread;

const TOO_FEW_COPIES: &str = "NOREPLICAS Not enough good replicas to write.";
const DISK_STOPPED: &str = "MISCONF The disk is full or has failed, so this write would be lost: see the server's log or the cluster's status.";
const LOADING: &str = "LOADING The cluster is being restored from a backup";
pub(super) const LOADING_STANDALONE: &str = "LOADING The server is loading the dataset in memory";
/// On a connection that clients share, a request waits for a script only until that script has run this long.
const SHARED_WAIT_MAX: Duration = Duration::from_millis(20);
/// A read with a longer reply is executed again on a private connection.
const SHARED_REPLY_BYTES_MAX: usize = 16 << 20;

/// The outcome of an execution under the gate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GatedOutcome {
    Replied {
        after: Seq,
        wrote: bool,
    },
    NotPermitted,
    /// The request is blocked. The caller holds the details of the wait.
    Waiting,
}

impl From<ExecOutcome> for GatedOutcome {
    fn from(executed: ExecOutcome) -> Self {
        match executed {
            ExecOutcome::Replied { after, wrote } => Self::Replied { after, wrote },
            ExecOutcome::NotPermitted => Self::NotPermitted,
        }
    }
}

/// Runs `execute` in the engine, if the gate permits it once the lanes are locked.
#[inline(always)]
pub(crate) fn run_gated(
    thread: &Thread,
    session: &mut Session,
    access: Access,
    slot: Option<Slot>,
    moment: Moment,
    reply: &mut ReplyBuf,
    execute: impl FnOnce(&Ctx<'_>, &mut ReplyBuf) -> GatedOutcome,
) -> RequestOutcome {
    run_gated_with_session(thread, session, access, slot, moment, reply, |ctx, _, reply| execute(ctx, reply))
}

/// Like [`run_gated`], but `execute` may also change the session.
#[inline(always)]
pub(crate) fn run_gated_with_session(
    thread: &Thread,
    session: &mut Session,
    access: Access,
    slot: Option<Slot>,
    moment: Moment,
    reply: &mut ReplyBuf,
    execute: impl FnOnce(&Ctx<'_>, &mut Session, &mut ReplyBuf) -> GatedOutcome,
) -> RequestOutcome {
    let gate = &thread.shared.gate;
    let ticket = gate.ticket(access);
    let verdict = Cell::new(None);
    let ignores_restore = session.request.ignores_restore;
    let permit = |asked: ringmaster_engine::Access| {
        // The engine knows whether the command writes; the session knows whether a replica may answer its reads.
        let needed = match gate_access(asked) {
            Access::Read if access == Access::ReplicaRead => Access::ReplicaRead,
            needed => needed,
        };
        let decision = match admission(thread, slot, needed, moment.now) {
            Admission::Refused if ignores_restore => gate.may_execute(needed, moment.now),
            Admission::Refused => {
                admission_without_disk(thread, slot, needed, asked == ringmaster_engine::Access::Delete, moment.now)
            }
            decision => decision,
        };
        verdict.set(Some(decision));
        decision == Admission::Yes
    };
    let mark = reply.len();
    let fetches = thread.shared.engine.tier.is_attached().then(|| session.fetches());
    let named = session.request.name.as_ref().map(|name| Named { name: *name, slot, unresolved: Cell::default() });
    let ctx = Ctx {
        now: moment.wall,
        db: session.db,
        touches: session.touches,
        permit: &permit,
        fetches: fetches.as_ref(),
        named: named.as_ref(),
        rights: None,
    };
    // A receipt copies the reply from the buffer, so the reply must be whole there.
    let was_sharing = named.is_some() && reply.set_sharing(false);
    let outcome = execute(&ctx, session, reply);
    if was_sharing {
        reply.set_sharing(true);
    }
    match outcome {
        // The engine rejected the command as malformed, before it accessed any data.
        GatedOutcome::Replied { .. } if verdict.get().is_none() => RequestOutcome::Replied,
        GatedOutcome::Waiting => RequestOutcome::Blocked(None),
        GatedOutcome::Replied { wrote: false, .. }
            if session.peer.is_shared() && is_too_large_to_share(thread, reply.bytes_from(mark)) =>
        {
            reply.truncate(mark);
            Diversion::Stalled.apply(thread, reply)
        }
        GatedOutcome::Replied { after, wrote } => {
            let ticket = ticket.wrote(wrote);
            if wrote {
                session.last_write = Some((ticket, after));
            }
            let rerun = (ticket.kind != TicketKind::Write).then_some(RerunKind::Request);
            RequestOutcome::Gated { ticket, after, rerun }
        }
        GatedOutcome::NotPermitted => {
            reply.truncate(mark);
            if let Some(cause) = named.and_then(|named| named.unresolved.get()) {
                return doubt::give_up(thread, session, cause, reply);
            }
            let diversion = match verdict.get() {
                Some(Admission::Refused) if thread.rings.was_restoring() && !ignores_restore => {
                    Diversion::Refuse(if thread.config.is_standalone { LOADING_STANDALONE } else { LOADING })
                }
                Some(Admission::Refused) if thread.shared.gate.disk_is_stopped() => Diversion::Refuse(DISK_STOPPED),
                Some(Admission::Refused) => Diversion::Refuse(TOO_FEW_COPIES),
                Some(Admission::Elsewhere) => Diversion::elsewhere(thread, session, slot, access),
                Some(Admission::Yes) if session.waits_for_tier() => Diversion::Park,
                // The command was permitted but not executed: a suspended script holds its lanes, or its log record has
                // to wait for replicas.
                Some(Admission::Yes) | None if thread.shared.scripts.are_busy() => Diversion::Refuse(BUSY),
                None if session.peer.is_shared() => wait_briefly(thread, session, moment.now),
                Some(Admission::Park | Admission::Yes) | None => Diversion::Park,
            };
            diversion.apply(thread, reply)
        }
    }
}

/// Whether a reply would hold up the other clients of a shared connection, or might get it closed.
fn is_too_large_to_share(thread: &Thread, reply_bytes: usize) -> bool {
    reply_bytes > SHARED_REPLY_BYTES_MAX.min(thread.limits().replies.hard_bytes() / 2)
}

/// Lets a request on a shared connection wait for a script's lanes, unless the script takes long.
#[cold]
fn wait_briefly(thread: &Thread, session: &mut Session, now: Mono) -> Diversion {
    let until = thread.shared.scripts.oldest_began().map(|began| began.plus(SHARED_WAIT_MAX));
    if until.is_some_and(|until| now >= until) {
        return Diversion::Stalled;
    }
    session.request.paused_until_ms = thread.shared.clock.ms_of(until.unwrap_or(now.plus(SHARED_WAIT_MAX)));
    Diversion::Park
}

/// The access that a command needs from the gate. `None` if the command neither reads nor writes data.
#[inline]
pub(crate) fn access_of(spec: &CommandSpec, session: &Session, cluster_mode: bool) -> Option<Access> {
    let may_write = spec.flags.has(Flags::SCRIPT) && !spec.flags.has(Flags::READONLY);
    if spec.flags.has(Flags::WRITE) || may_write {
        return Some(Access::Write);
    }
    // A replica may answer a cluster client that has sent READONLY, or a keyless command such as DBSIZE, which is about
    // the member that the client is connected to. Other clients do not know that there are several members.
    let is_about_member = || spec.keys == Keys::None && spec.group != Group::Search && !session.peer.is_forwarded;
    let allows_replica = cluster_mode && (session.readonly || is_about_member());
    spec.flags.has(Flags::READONLY).then_some(if allows_replica { Access::ReplicaRead } else { Access::Read })
}
