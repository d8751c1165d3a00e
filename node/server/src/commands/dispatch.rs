//! Dispatches one request: refuses, redirects or parks it, or passes it to the engine or a session command.
//!
//! This file fixes the order of those checks, but does not decide which member serves a request. The gate and the
//! engine's slot table decide whether a command may run here, while the engine holds the command's lanes. If it may
//! not, the ring, which is read after them, names the member that runs it.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::{
    CommandSpec, Ctx, ExecOutcome, Flags, Group, Handler, KeyLocation, Keys, ReplyBuf, SessionCommand, SlotState,
    UnixMs, lookup,
};
use ringmaster_replica::{Access, Admission, Mono, TicketKind};
use ringmaster_ring::{Seq, Slot};
use ringmaster_runtime::admission::admission_to_slot;
use ringmaster_runtime::env::{boot_now, wall_now_ms};

use super::counting::{DispatchResult, count_error, count_refusal};
use super::proxying::proxy;
use super::session::{
    Call, RequestOutcome, RerunKind, Session, following, is_immediate, is_internal, queue_command, scan_all_shards,
    unknown_command,
};
use super::temp_forwarding::{keyless_forward_slot, should_forward};
use super::{blocked, rate_limit};
use crate::proxy::upstream::{DONE, NOT_PRIMARY};
use crate::routing::redirect_loop::would_loop;
use crate::routing::scope::{can_forward_listeners, forwards_to_primary};
use crate::routing::{CROSS_SLOT, ClientMode, CrossSlot, Route, is_primary, route, slot_of};
use crate::state::acl::{Acl, CommandId};
use crate::state::command_log::{Measure, Origin};
use crate::state::flush::{self, Flush};
use crate::state::latency::Sample;
use crate::state::registry::Client;
use crate::state::scripts::BUSY;
use crate::state::thread::Thread;
use crate::state::topology::Owner;
use crate::state::{Shared, buckets, gate_access, tracking};

pub(crate) const NEEDS_AUTH: &str = "NOAUTH Authentication required.";
const TOO_FEW_COPIES: &str = "NOREPLICAS Not enough good replicas to write.";
const DISK_STOPPED: &str =
    "MISCONF The disk takes no writes, and storage.sync is always: see the status of the cluster.";
const LOADING: &str = "LOADING The cluster is being restored from a backup";
const NOT_SERVED: &str = "CLUSTERDOWN Hash slot not served";
pub(crate) const NO_RING: &str = "CLUSTERDOWN The cluster is down";
const RETIRED: &str = "CLUSTERDOWN This member is retired";
const READ_ONLY: &str = "READONLY You can't write against a read only replica.";
const STALE: &str = "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.";

/// The keys of most commands: the first argument alone.
const ONE_KEY_FIRST: Keys = Keys::Range { first: 1, last: 1, step: 1 };

/// The time at which a batch of requests is executed. The clock is read once per batch, and again before replies are
/// sent, because safety depends on that time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) now: Mono,
    pub(crate) wall: UnixMs,
}

impl Moment {
    pub(crate) fn read() -> Self {
        Self { now: boot_now(), wall: UnixMs(wall_now_ms()) }
    }

    /// Reads the monotonic clock again, for sending the batch's replies. The wall-clock time is unchanged.
    pub(crate) fn refreshed(self) -> Self {
        Self { now: boot_now(), ..self }
    }
}

/// Executes or refuses the request in `args`, which is not empty. `located` is the precomputed location of its first
/// argument, if that is a key.
pub(crate) fn request(
    thread: &Thread,
    session: &mut Session,
    (args, located): (&[&[u8]], Option<KeyLocation>),
    moment: Moment,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    let counters = &thread.counters;
    let Some(spec) = args.first().and_then(|name| lookup(name)) else {
        if super::sentinel::answer_on_data_port(thread, session, args, reply) {
            return RequestOutcome::Replied;
        }
        session.refuse_transaction();
        counters.commands().add(1);
        counters.unknown.add(1);
        let error = unknown_command(args);
        count_error(thread, error.as_bytes());
        reply.error(&error);
        return RequestOutcome::Replied;
    };
    let id = CommandId::of_request(spec, args);
    if let Some(refusal) = request_error(spec, session, &thread.shared.acl, args) {
        return refuse(thread, session, id, &refusal, reply);
    }
    if !session.is_unrestricted(&thread.shared.acl) {
        if let Some(denial) = session.denial(&thread.shared, spec, args) {
            return refuse_by_acl(thread, session, (spec, id), &denial, reply);
        }
        match rate_limit::delay_ms(&thread.shared, session, spec, moment.now) {
            None => {}
            Some(wait_ms) if session.rejects_when_throttled => {
                return refuse(thread, session, id, &rate_limit::throttled_error(wait_ms), reply);
            }
            Some(wait_ms) => {
                session.paused_until_ms = thread.shared.ms_of(moment.now).saturating_add(wait_ms);
                return RequestOutcome::Parked;
            }
        }
    }
    if session.is_resp2_subscriber(reply.protocol()) && !is_allowed_to_subscribers(spec) {
        let error = format!(
            "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
            spec.name
        );
        return refuse(thread, session, id, &error, reply);
    }
    let now_ms = || thread.shared.ms_of(moment.now);
    if let Some(until_ms) = thread.shared.pause.holds((spec, args), session.is_writing_exec(spec), now_ms)
        && !super::session::script::is_exempt_from_pause(thread, session, spec, args)
    {
        session.paused_until_ms = until_ms;
        return RequestOutcome::Parked;
    }
    let mark = reply.len();
    if session.is_queueing() && !is_immediate(spec) {
        if thread.shared.monitors.is_active() {
            feed_monitors(thread, session, (spec, args));
        }
        let outcome = queue_command(thread, session, spec, args, moment, reply);
        if let Some(error @ [b'-', ..]) = reply.as_bytes().get(mark..) {
            count_refusal(thread, id, error);
        }
        return outcome;
    }
    // Fast commands and string commands are usually so short that reading the clock would be much of their cost.
    let may_be_slow = !spec.flags.has(Flags::FAST) && spec.group != Group::String;
    let is_sampled = counters.of_command(id).is_some_and(|command| command.is_sampled());
    let is_observed = thread.shared.traffic.is_observed();
    let times_all = thread.shared.command_logs.times_all() || is_observed && thread.shared.traffic.has_slot_stats();
    let timed_from = (may_be_slow || is_sampled || times_all).then(boot_now);
    let _invalidations = thread.shared.tracking.is_active().then(|| {
        if session.is_tracked() {
            session.track_reads(thread, (spec, args), reply.protocol(), false);
        }
        tracking::Batch::begin(session.writer)
    });
    let mut forwarded = if session.at_proxy_port { proxy(thread, session, (spec, args), moment, reply) } else { None };
    if session.may_be_following && forwarded.is_none() {
        forwarded = following::request(Call { thread, session, spec, args, now: moment.now, wall: moment.wall }, reply);
    }
    let outcome = match (forwarded, spec.handler) {
        (Some(outcome), _) => outcome,
        (None, Handler::Session(_)) if needs_primary(thread, session, spec, args) => {
            route_elsewhere(thread, session, None, Access::Write, reply)
        }
        (None, Handler::Session(command)) => {
            session.client.set_last_command(id);
            let Moment { now, wall } = moment;
            let outcome = Call { thread, session: &mut *session, spec, args, now, wall }.run(command, reply);
            if session.marks_replies && matches!(outcome, RequestOutcome::Confirmed(_)) {
                reply.raw(DONE);
            }
            outcome
        }
        (None, Handler::Data(_)) => execute_data(thread, session, spec, (args, located), moment, reply),
    };
    let lookups = reply.take_lookups();
    if matches!(outcome, RequestOutcome::Parked) {
        // The request will be tried again, and is counted then.
        session.rate_turn = buckets::RateTurn::At(Mono(0));
        return outcome;
    }
    if session.is_tracked() && !matches!(spec.handler, Handler::Session(SessionCommand::Client)) {
        session.track_reads(thread, (spec, args), reply.protocol(), true);
        // A request that is to be forwarded on a pinned connection may be dispatched again before it is sent.
        if !matches!(outcome, RequestOutcome::Forward(_)) {
            session.reset_caching();
        }
    }
    session.client.record_command(id, thread.shared.ms_of(moment.now));
    let took = match timed_from {
        Some(began) => Some(thread.stopwatch.end(began)),
        None => thread.stopwatch.lap(moment.now),
    };
    if let Some(took) = took {
        session.turn_time = session.turn_time.saturating_add(took);
        // The commands of a transaction are logged individually.
        if thread.shared.command_logs.wants(took) && !matches!(spec.handler, Handler::Session(SessionCommand::Exec)) {
            log_duration(thread, session, (spec, args), took, moment);
        }
    }
    let replied = reply.as_bytes().get(mark..).unwrap_or_default();
    if thread.shared.command_logs.may_be_long(session.request_bytes.max(replied.len()))
        && !matches!(outcome, RequestOutcome::Proxied(_) | RequestOutcome::Forward(_))
    {
        log_sizes(thread, session, (spec, args), replied.len(), moment);
    }
    let took = took.filter(|_| timed_from.is_some());
    DispatchResult { id, spec, args, outcome: &outcome, replied, lookups, took, is_observed }.count(thread, session);
    if thread.shared.monitors.is_active() {
        feed_monitors(thread, session, (spec, args));
    }
    outcome
}

/// With cluster mode off: whether this replica must forward a command that does not pass through the gate.
pub(super) fn needs_primary(thread: &Thread, session: &Session, spec: &CommandSpec, args: &[&[u8]]) -> bool {
    let mode = || ClientMode::Standalone { forwards_listeners: can_forward_listeners(thread) };
    forwards_to_primary(thread) && route(mode(), session.db, spec, args) != Route::Local
}

/// Refuses a request that no member would execute. If the client has begun a transaction, the transaction is discarded.
#[cold]
fn refuse(thread: &Thread, session: &mut Session, id: CommandId, error: &str, reply: &mut ReplyBuf) -> RequestOutcome {
    session.refuse_transaction();
    count_refusal(thread, id, error.as_bytes());
    reply.error(error);
    RequestOutcome::Replied
}

/// Refuses a request that the user's ACL rules do not permit.
#[cold]
fn refuse_by_acl(
    thread: &Thread,
    session: &mut Session,
    (spec, id): (&CommandSpec, CommandId),
    denial: &str,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    if matches!(spec.handler, Handler::Session(SessionCommand::Exec)) {
        session.abort_transaction();
        let error = format!("EXECABORT Transaction discarded because of: NOPERM {denial}");
        return refuse(thread, session, id, &error, reply);
    }
    refuse(thread, session, id, &format!("NOPERM {denial}"), reply)
}

/// Adds a command's duration to the slow log and the latency monitor, if it reaches their thresholds.
pub(crate) fn log_duration(
    thread: &Thread,
    session: &Session,
    (spec, args): (&CommandSpec, &[&[u8]]),
    took: Duration,
    moment: Moment,
) {
    let Shared { command_logs, latency, .. } = &*thread.shared;
    let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    if command_logs.of(Measure::Time).wants(took_us) {
        command_logs.of(Measure::Time).add(took_us, spec, args, origin(session, moment));
    }
    let took_ms = took_us / 1_000;
    if command_logs.is_latency_event(took) {
        let event = if spec.flags.has(Flags::FAST) { "fast-command" } else { "command" };
        latency.record(event, Sample { unix_s: moment.wall.0 / 1_000, took_ms });
    }
}

#[cold]
fn log_sizes(
    thread: &Thread,
    session: &Session,
    (spec, args): (&CommandSpec, &[&[u8]]),
    reply_bytes: usize,
    moment: Moment,
) {
    for (measure, bytes) in [(Measure::Request, session.request_bytes), (Measure::Reply, reply_bytes)] {
        let log = thread.shared.command_logs.of(measure);
        if log.wants(bytes as u64) {
            log.add(bytes as u64, spec, args, origin(session, moment));
        }
    }
}

fn origin(session: &Session, moment: Moment) -> Origin {
    let (addr, name) = (session.client.addr.to_string(), session.client.names.lock().name.clone());
    Origin { unix_s: moment.wall.0 / 1_000, addr, name }
}

#[cold]
fn feed_monitors(thread: &Thread, session: &Session, (spec, args): (&CommandSpec, &[&[u8]])) {
    if is_internal(spec, args) {
        return;
    }
    let from = session.client.addr.to_string();
    thread.shared.monitors.show(spec, args, (session.db, &from), thread.limits().messages.hard_bytes());
}

fn is_allowed_to_subscribers(spec: &CommandSpec) -> bool {
    use SessionCommand::{
        Ping, Psubscribe, Punsubscribe, Quit, Reset, Ssubscribe, Subscribe, Sunsubscribe, Unsubscribe,
    };
    matches!(
        spec.handler,
        Handler::Session(
            Psubscribe | Punsubscribe | Ssubscribe | Subscribe | Sunsubscribe | Unsubscribe | Ping | Quit | Reset
        )
    )
}

/// The error for a request that no member would execute: it is malformed, or the client has not authenticated.
fn request_error(spec: &CommandSpec, session: &Session, acl: &Acl, args: &[&[u8]]) -> Option<String> {
    if !spec.accepts(args.len()) {
        return Some(spec.wrong_arity());
    }
    if let Err(error) = spec.check_subcommand(args) {
        return Some(error.to_string());
    }
    // CLIENT FORWARDED needs no prior AUTH: the forwarding member proves the client's identity in it.
    let must_authenticate = !session.has_authenticated() && !spec.flags.has(Flags::NO_AUTH) && !is_internal(spec, args);
    (must_authenticate && !session.is_authenticated(acl)).then(|| NEEDS_AUTH.to_owned())
}

/// Executes a data command, or routes it to the member that serves it. Also used to execute a request again.
pub(crate) fn execute_data(
    thread: &Thread,
    session: &mut Session,
    spec: &'static CommandSpec,
    (args, located): (&[&[u8]], Option<KeyLocation>),
    moment: Moment,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    let shared = &thread.shared;
    shared.record_use(moment.now);
    let cluster_mode = thread.config.cluster_mode;
    let Some(access) = access_of(spec, session, cluster_mode) else {
        // The command touches no data: any member may answer.
        let ctx = Ctx { now: moment.wall, db: session.db, touches: true, permit: &|_| true, fetches: None };
        let _nothing_to_wait_for = shared.engine.execute(spec, args, &ctx, reply);
        return RequestOutcome::Replied;
    };
    if cluster_mode && session.is_forwarded && spec.name == "scan" {
        return scan_all_shards(thread, session, args, moment, reply);
    }
    // An earlier request of the pipeline may have entered or left a bucket since the key was located.
    let located = located.filter(|located| located.db() == session.db);
    let slot = match located {
        Some(located) if cluster_mode && spec.keys == ONE_KEY_FIRST => Ok(Some(located.slot())),
        _ => slot_of(session.db, spec, args, cluster_mode),
    };
    let slot = match slot {
        Ok(slot) => slot,
        Err(CrossSlot) => {
            reply.error(CROSS_SLOT);
            return RequestOutcome::Replied;
        }
    };
    if let Some(slot) = slot
        && !is_own_slot(thread, slot)
    {
        return route_to_primary(thread, session, slot, reply);
    }
    let (access, routing_slot) = match slot {
        None if cluster_mode && spec.keys != Keys::None => match spec.keys_of(args) {
            // The request names no key (MEMORY STATS, for example), so it is about this member.
            Ok(_) if access == Access::Read => (Access::ReplicaRead, None),
            Ok(_) => (access, None),
            // The arguments are invalid, so no key can be found. The primary reports the error, and any slot of this
            // shard routes the request there.
            Err(_) => (access, thread.rings.first_of_mine()),
        },
        slot => (access, slot),
    };
    // A blocked request is served by the write that adds its data. So requests block only on the primary, and a replica
    // replies at once with the data that it has.
    let may_wait = || shared.gate.may_execute(Access::Write, moment.now) != Admission::Elsewhere;
    if spec.may_block(args) && session.may_wait && (access == Access::Write || may_wait()) {
        return blocked::execute(thread, session, spec, args, (access, routing_slot), moment, reply);
    }
    let mark = reply.len();
    let engine = &shared.engine;
    let outcome = run_gated(thread, session, access, routing_slot, moment, reply, |ctx, reply| {
        engine.execute_at(slot, located, spec, args, ctx, reply).into()
    });
    if flush::is_flush(spec, args) && reply.as_bytes().get(mark) == Some(&b'+') {
        session.flushed = Some(Flush { is_alone: true, ..Flush::of(spec, session.db) });
    }
    let timed_out = !session.may_wait && spec.flags.has(Flags::BLOCKING);
    if timed_out && reply.as_bytes().get(mark..) == Some(b"$-1\r\n") {
        // A request that timed out always gets the null array, even if its command replies with a null string when it
        // does not block.
        reply.truncate(mark);
        reply.null_array();
    }
    outcome
}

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
    let (verdict, ignores_restore) = (Cell::new(None), session.ignores_restore);
    let permit = |needed: ringmaster_engine::Access| {
        // The engine knows whether the command writes; the session knows whether a replica may answer its reads.
        let needed = match gate_access(needed) {
            Access::Read if access == Access::ReplicaRead => Access::ReplicaRead,
            needed => needed,
        };
        let decision = match admission(thread, slot, needed, moment.now) {
            Admission::Refused if ignores_restore => gate.may_execute(needed, moment.now),
            decision => decision,
        };
        verdict.set(Some(decision));
        decision == Admission::Yes
    };
    let mark = reply.len();
    let fetches = thread.shared.engine.has_tier().then(|| session.fetches());
    let ctx =
        Ctx { now: moment.wall, db: session.db, touches: session.touches, permit: &permit, fetches: fetches.as_ref() };
    match execute(&ctx, session, reply) {
        // The engine rejected the command as malformed, before it accessed any data.
        GatedOutcome::Replied { .. } if verdict.get().is_none() => RequestOutcome::Replied,
        GatedOutcome::Waiting => RequestOutcome::Blocked(None),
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
            match verdict.get() {
                Some(Admission::Refused) if thread.rings.was_restoring() && !ignores_restore => reply.error(LOADING),
                Some(Admission::Refused) if thread.shared.gate.disk_is_stopped() => reply.error(DISK_STOPPED),
                Some(Admission::Refused) => reply.error(TOO_FEW_COPIES),
                Some(Admission::Elsewhere) => return route_elsewhere(thread, session, slot, access, reply),
                Some(Admission::Yes) if session.waits_for_tier() => return RequestOutcome::Parked,
                // The command was permitted but not executed: a suspended script holds its lanes, or its record has to
                // wait for replicas.
                Some(Admission::Yes) | None if thread.shared.scripts.are_busy() => reply.error(BUSY),
                Some(Admission::Park | Admission::Yes) | None => return RequestOutcome::Parked,
            }
            RequestOutcome::Replied
        }
    }
}

/// Asks whether a command may run now, in the slot of its keys if it has any. The answer is valid only while the caller
/// holds the command's lanes, because slots may migrate in or out at any time. The engine itself delays commands that
/// cover all keys.
pub(crate) fn admission(thread: &Thread, slot: Option<Slot>, access: Access, now: Mono) -> Admission {
    let decision = thread.shared.gate.may_execute(access, now);
    if matches!(decision, Admission::Yes | Admission::Refused) && thread.rings.is_restoring() {
        return Admission::Refused;
    }
    if decision == Admission::Yes && access == Access::Write && thread.shared.pause.is_fenced.load(Ordering::Relaxed) {
        return Admission::Refused;
    }
    if decision != Admission::Yes || !thread.config.cluster_mode {
        return decision;
    }
    admission_to_slot(thread.shared.engine.slots(), slot, access)
}

/// Whether this member is a replica in cluster mode. A request without keys is then meant for this member itself.
pub(crate) fn is_replica(thread: &Thread, now: Mono) -> bool {
    thread.config.cluster_mode
        && thread.shared.gate.may_execute(Access::Write, now) == Admission::Elsewhere
        && thread.rings.newest().is_some_and(|topology| !topology.is_retired() && !is_primary(thread, &topology))
}

/// In cluster mode, if another member is this shard's primary: a slot by which to route keyless requests to it.
pub(crate) fn slot_of_primary(thread: &Thread, now: Mono) -> Option<Slot> {
    let is_serving = || thread.shared.gate.may_execute(Access::Write, now) != Admission::Elsewhere;
    if !thread.config.cluster_mode || is_serving() { None } else { thread.rings.first_of_mine() }
}

/// Whether `slot` belongs to this member's shard, according to the ring. A slot that this member has asked to take over
/// also counts: other members may see that commit first and redirect their clients here. Requests for such a slot wait
/// until this member sees the commit too (rule M7).
pub(crate) fn is_own_slot(thread: &Thread, slot: Slot) -> bool {
    thread.rings.is_mine(slot) || thread.shared.engine.slots().of(slot) == SlotState::Parked
}

/// The access that a command needs from the gate. `None` if the command neither reads nor writes data.
pub(crate) fn access_of(spec: &CommandSpec, session: &Session, cluster_mode: bool) -> Option<Access> {
    let may_write = spec.flags.has(Flags::SCRIPT) && !spec.flags.has(Flags::READONLY);
    if spec.flags.has(Flags::WRITE) || may_write {
        return Some(Access::Write);
    }
    // A replica may answer a cluster client that has sent READONLY, or a keyless command such as DBSIZE, which is about
    // the member that the client is connected to. Other clients do not know that there are several members.
    let allows_replica = cluster_mode && (session.readonly || spec.keys == Keys::None && !session.is_forwarded);
    spec.flags.has(Flags::READONLY).then_some(if allows_replica { Access::ReplicaRead } else { Access::Read })
}

/// Handles a request that the gate says another member must serve: forwards, redirects, parks or refuses it.
pub(crate) fn route_elsewhere(
    thread: &Thread,
    session: &Session,
    slot: Option<Slot>,
    access: Access,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    if let Some(slot) = slot {
        return route_to_primary(thread, session, slot, reply);
    }
    let topology = thread.rings.newest();
    if topology.as_ref().is_some_and(|topology| is_primary(thread, topology)) {
        // The ring already names this member as primary, and the gate is about to catch up.
        return RequestOutcome::Parked;
    }
    if session.is_forwarded && topology.is_some() {
        return reply_not_primary(reply);
    }
    if !thread.config.cluster_mode && topology.is_some() {
        return RequestOutcome::Forward(None);
    }
    if access == Access::Write
        && let Some(slot) = keyless_forward_slot(thread, session)
    {
        return RequestOutcome::Forward(Some(slot));
    }
    let error = match topology {
        None => NO_RING,
        Some(topology) if topology.is_retired() => RETIRED,
        Some(_) if access == Access::Write => READ_ONLY,
        Some(_) => STALE,
    };
    reply.error(error);
    RequestOutcome::Replied
}

/// Replies to a forwarding member that neither this request nor any later one is executed here. That member resends
/// them all to the primary, which it looks up in its own ring.
pub(crate) fn reply_not_primary(reply: &mut ReplyBuf) -> RequestOutcome {
    reply.raw(NOT_PRIMARY);
    RequestOutcome::Close
}

/// Routes a request to the primary of `slot`: forwards it for a while after a handover, and otherwise redirects.
pub(crate) fn route_to_primary(thread: &Thread, session: &Session, slot: Slot, reply: &mut ReplyBuf) -> RequestOutcome {
    let topology = thread.rings.newest();
    let is_me = |owner: &Owner| owner.primary == thread.shared.holder;
    if session.is_forwarded && topology.as_ref().is_some_and(|topology| !topology.owner_of(slot).is_some_and(is_me)) {
        return reply_not_primary(reply);
    }
    let is_elsewhere = |owner: &Owner| owner.primary.member != thread.shared.holder.member && owner.endpoint.is_some();
    match topology.filter(|topology| topology.owner_of(slot).is_some_and(is_elsewhere)) {
        Some(topology) if should_forward(thread, session, &topology, slot) => RequestOutcome::Forward(Some(slot)),
        _ => redirect(thread, &session.client, slot, reply),
    }
}

/// Replies MOVED with the slot's primary. The ring that names it is at least as new as the gate that refused the
/// request.
pub(crate) fn redirect(thread: &Thread, client: &Client, slot: Slot, reply: &mut ReplyBuf) -> RequestOutcome {
    let Some(topology) = thread.rings.newest() else {
        reply.error(NO_RING);
        return RequestOutcome::Replied;
    };
    let Some(owner) = topology.owner_of(slot) else {
        reply.error(NOT_SERVED);
        return RequestOutcome::Replied;
    };
    let me = thread.shared.holder;
    match &owner.endpoint {
        // The ring already names this member as primary, and the gate is about to catch up.
        _ if owner.primary == me => return RequestOutcome::Parked,
        // The ring still names a former process of this member.
        _ if owner.primary.member == me.member => reply.error(NOT_SERVED),
        None => reply.error(NOT_SERVED),
        Some(endpoint) => {
            thread.counters.moved().add(1);
            let tls_endpoint = thread.tls_of(client).and_then(|tls| topology.endpoint_over(tls, owner.primary.member));
            reply.error(&format!("MOVED {slot} {}", tls_endpoint.as_ref().unwrap_or(endpoint)));
            if would_loop(thread, &topology, client, owner.primary.member) {
                return RequestOutcome::Close;
            }
        }
    }
    RequestOutcome::Replied
}
