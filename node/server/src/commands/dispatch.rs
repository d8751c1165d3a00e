//! Takes one request through four stages: admit, route, execute and record.
//!
//! This file fixes the order of all checks. Only the frontend calls it: the modules that it calls return a decision or
//! an outcome, and never call back. The gate is checked last, during the execution (`gated.rs`).

use std::ops::ControlFlow::{self, Break, Continue};

use ringmaster_engine::{
    CommandSpec, Flags, Handler, KeyLocation, Protocol, ReplyBuf, SessionCommand, TxnCommand, lookup,
};
use ringmaster_replica::{Access, Mono};
use ringmaster_runtime::env::boot_now;
use ringmaster_runtime::wire;

use super::counting::{DispatchResult, count_error, count_refusal};
use super::data::execute_data;
use super::diversion::Diversion;
use super::logging::{feed_monitors, log_duration, log_sizes, may_be_slow};
use super::moment::Moment;
use super::proxying::{self, PooledPlan};
use super::session::following::{self, SourceRequest};
use super::session::{
    Call, NEEDS_AUTH, RequestOutcome, Session, is_immediate, is_internal, queue_command, unknown_command,
};
use super::{audit, doubt, own_copy, pausing, rate_limit, sentinel};
use crate::proxy::pool::NEXT_CLIENT;
use crate::proxy::sidecar::greeting_in;
use crate::proxy::upstream::{DONE, SESSION_STATE, mark_with};
use crate::routing::scope::is_subscription_command;
use crate::state::acl::{Acl, CommandId};
use crate::state::audit::Action;
use crate::state::thread::Thread;
use crate::state::{buckets, tracking};

/// A request for a known command. Its methods are the stages.
#[derive(Clone, Copy)]
struct Request<'a> {
    thread: &'a Thread,
    id: CommandId,
    spec: &'static CommandSpec,
    args: &'a [&'a [u8]],
    located: Option<KeyLocation>,
    moment: Moment,
}

/// Where a request is executed.
enum Destination {
    Local,
    /// Other members, over pooled connections.
    Members(PooledPlan),
    /// The migration source.
    Source(SourceRequest),
}

/// What the statistics need to know from before a request's execution.
struct Measurement {
    /// The offset of the reply in the buffer.
    mark: usize,
    /// `None` if the command is not timed.
    timed_from: Option<Mono>,
    /// Whether traffic is being counted by slot or by key.
    is_observed: bool,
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
    if !thread.config.cluster_mode {
        session.peer.is_at_replica = !thread.shared.gate.is_primary() && proxying::can_use_pool(thread, session);
    }
    let spec = args.first().and_then(|name| lookup(name));
    if session.peer.needs_proxy() && own_copy::must_wait(session, spec, args, moment.now) {
        return RequestOutcome::Parked;
    }
    let Some(spec) = spec else { return answer_unknown(thread, session, args, reply) };
    let request = Request { thread, id: CommandId::of_request(spec, args), spec, args, located, moment };
    if let Break(outcome) = request.admit(session, reply) {
        return outcome;
    }
    if session.is_queueing() && !is_immediate(spec) {
        return request.queue(session, reply);
    }
    let measurement = request.begin_measurement(reply.len());
    let _invalidations = thread.shared.tracking.is_active().then(|| {
        if session.is_tracked() {
            session.track_reads(thread, (spec, args), reply.protocol(), false);
        }
        tracking::Batch::begin(session.writer)
    });
    let outcome = match request.read_own_copy(session, reply) {
        Some(outcome) => outcome,
        None => match request.route(session, reply.protocol()) {
            Ok(destination) => request.execute(session, destination, reply),
            Err(diversion) => diversion.apply(thread, reply),
        },
    };
    request.record(session, measurement, &outcome, reply);
    outcome
}

// Each stage has one caller. Inlining them keeps `Request` out of memory on the path of a GET or SET.
impl<'a> Request<'a> {
    /// Refuses or delays a request that its client may not send now, whichever member would execute it.
    #[inline(always)]
    fn admit(self, session: &mut Session, reply: &mut ReplyBuf) -> ControlFlow<RequestOutcome> {
        let Self { thread, id, spec, args, moment, .. } = self;
        if let Some(refusal) = request_error(spec, session, &thread.shared.acl, args) {
            return Break(refuse(thread, session, id, &refusal, reply));
        }
        if !session.identity.is_unrestricted(&thread.shared.acl) {
            if let Some(denial) = session.denial(&thread.shared, spec, args) {
                return Break(refuse_by_acl(thread, session, (spec, id), &denial, reply));
            }
            match rate_limit::delay_ms(&thread.shared.bucket_rates, session, spec, moment.now) {
                None => {}
                Some(wait_ms) if session.peer.rejects_when_throttled => {
                    return Break(refuse(thread, session, id, &rate_limit::throttled_error(wait_ms), reply));
                }
                Some(wait_ms) => {
                    session.request.paused_until_ms = thread.shared.clock.ms_of(moment.now).saturating_add(wait_ms);
                    return Break(RequestOutcome::Parked);
                }
            }
        }
        let is_from_member = || session.peer.marks_replies && is_internal(spec, args);
        if session.is_resp2_subscriber(reply.protocol()) && !is_allowed_to_subscribers(spec) && !is_from_member() {
            let error = format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                spec.name
            );
            return Break(refuse(thread, session, id, &error, reply));
        }
        let now_ms = || thread.shared.clock.ms_of(moment.now);
        if let Some(until_ms) = thread.shared.pause.active_until_ms(now_ms)
            && pausing::must_wait(thread, session, TxnCommand { spec, args })
        {
            session.request.paused_until_ms = until_ms;
            return Break(RequestOutcome::Parked);
        }
        Continue(())
    }

    /// Adds the request to the client's transaction.
    #[inline(always)]
    fn queue(self, session: &mut Session, reply: &mut ReplyBuf) -> RequestOutcome {
        let Self { thread, id, spec, args, moment, .. } = self;
        let mark = reply.len();
        if thread.shared.monitors.is_active() {
            feed_monitors(thread, session, (spec, args));
        }
        let outcome = queue_command(thread, session, spec, args, moment, reply);
        if let Some(error @ [b'-', ..]) = reply.as_bytes().get(mark..) {
            count_refusal(thread, session.db, id, error);
        }
        outcome
    }

    #[inline(always)]
    fn begin_measurement(self, mark: usize) -> Measurement {
        let Self { thread, id, spec, .. } = self;
        let is_sampled = thread.counters.of_command(id).is_some_and(|command| command.is_sampled());
        let is_observed = thread.shared.traffic.is_observed();
        let times_all = thread.shared.command_logs.times_all() || is_observed;
        Measurement { mark, timed_from: (may_be_slow(spec) || is_sampled || times_all).then(boot_now), is_observed }
    }

    /// Answers a read that would otherwise be proxied, if this member's copy is certain to be current.
    #[inline(always)]
    fn read_own_copy(self, session: &mut Session, reply: &mut ReplyBuf) -> Option<RequestOutcome> {
        let Self { thread, spec, args, located, moment, .. } = self;
        let applies = session.peer.needs_proxy() || session.request.tries_own_copy;
        if applies { own_copy::read(thread, session, spec, (args, located), moment, reply) } else { None }
    }

    /// Decides where the request is executed. Writes no reply.
    #[inline(always)]
    fn route(self, session: &mut Session, protocol: Protocol) -> Result<Destination, Diversion> {
        let Self { thread, spec, args, .. } = self;
        if proxying::may_apply(thread, session, spec)
            && let Some(plan) = proxying::plan(self.call(session), protocol)?
        {
            return Ok(Destination::Members(plan));
        }
        let is_following = !session.following.is_over && following::is_active(thread, session)?;
        if matches!(spec.handler, Handler::Session(_))
            && proxying::needs_primary(thread, session, TxnCommand { spec, args })
        {
            return Err(Diversion::elsewhere(thread, session, None, Access::Write));
        }
        if is_following && let Some(request) = following::plan(self.call(session))? {
            return Ok(Destination::Source(request));
        }
        Ok(Destination::Local)
    }

    #[inline(always)]
    fn execute(self, session: &mut Session, destination: Destination, reply: &mut ReplyBuf) -> RequestOutcome {
        let Self { thread, id, spec, args, located, moment } = self;
        match (destination, spec.handler) {
            (Destination::Local, Handler::Data(_)) => {
                execute_data(thread, session, spec, (args, located), moment, reply)
            }
            (Destination::Local, Handler::Session(command)) => {
                session.client.set_last_command(id);
                // The replies of transactions and scripts are read back from the buffer, so they must be whole there.
                let was_sharing = reply.set_sharing(false);
                let outcome = self.call(session).run(command, reply);
                reply.set_sharing(was_sharing);
                if session.peer.marks_replies && matches!(outcome, RequestOutcome::Confirmed(_)) {
                    reply.raw(DONE);
                }
                outcome
            }
            (Destination::Members(plan), _) => {
                session.client.set_last_command(id);
                plan.send(self.call(session), reply.protocol())
            }
            (Destination::Source(request), _) => {
                let flush = audit::flush_for_source(session, spec, args);
                let sent = request.send(self.call(session), reply.protocol());
                if let Some(command) = flush.filter(|_| sent.is_ok()) {
                    audit::log(&thread.shared, session, Action::Flush, command.as_bytes());
                }
                sent.unwrap_or_else(|diversion| diversion.apply(thread, reply))
            }
        }
    }

    /// Updates client tracking, the statistics and the logs, and reports the request to MONITOR clients.
    #[inline(always)]
    fn record(self, session: &mut Session, measurement: Measurement, outcome: &RequestOutcome, reply: &mut ReplyBuf) {
        let Self { thread, id, spec, args, moment, .. } = self;
        let Measurement { mark, timed_from, is_observed } = measurement;
        let lookups = reply.take_lookups();
        if matches!(outcome, RequestOutcome::Parked) {
            // The request will be tried again, and is counted then.
            session.request.rate_turn = buckets::RateTurn::At(Mono(0));
            return;
        }
        if session.is_tracked() && !matches!(spec.handler, Handler::Session(SessionCommand::Client)) {
            session.track_reads(thread, (spec, args), reply.protocol(), true);
            // A request that is to be forwarded on a dedicated connection may be dispatched again before it is sent.
            if !matches!(outcome, RequestOutcome::Forward(_)) {
                session.reset_caching();
            }
        }
        session.is_changed |= matches!(spec.handler, Handler::Session(command) if changes_session(command));
        session.client.record_command(id, thread.shared.clock.ms_of(moment.now));
        let took = match timed_from {
            Some(began) => Some(thread.stopwatch.end(began)),
            None => thread.stopwatch.lap(moment.now),
        };
        // A request that waits is logged when its wait ends.
        let waits = matches!(outcome, RequestOutcome::Blocked(_) | RequestOutcome::WaitReplicas { .. });
        if waits {
            session.request.took_before_wait = took.unwrap_or_default();
        }
        // A request that another member executes is logged there.
        let is_logged = !waits && !matches!(outcome, RequestOutcome::Proxied(_) | RequestOutcome::Forward(_));
        if let Some(took) = took {
            session.turn.time = session.turn.time.saturating_add(took);
            // The commands of a transaction are logged individually.
            if thread.shared.command_logs.wants(took)
                && is_logged
                && !matches!(spec.handler, Handler::Session(SessionCommand::Exec))
            {
                log_duration(thread, &session.client, (spec, args), took, moment);
            }
        }
        let replied = reply.as_bytes().get(mark..).unwrap_or_default();
        let reply_bytes = reply.bytes_from(mark);
        if thread.shared.command_logs.may_be_long(session.request.bytes.max(reply_bytes)) && is_logged {
            log_sizes(thread, &session.client, (spec, args), (session.request.bytes, reply_bytes), moment);
        }
        let took = took.filter(|_| timed_from.is_some());
        DispatchResult { id, spec, args, outcome, replied, reply_bytes, lookups, took, is_observed }
            .count(thread, session);
        if thread.shared.monitors.is_active() {
            feed_monitors(thread, session, (spec, args));
        }
    }

    #[inline(always)]
    fn call(self, session: &'a mut Session) -> Call<'a> {
        let Self { thread, spec, args, moment: Moment { now, wall }, .. } = self;
        Call { thread, session, spec, args, now, wall }
    }
}

/// Answers a request that is not in the command table: a sidecar's greeting, a member's note or question, a
/// Sentinel command, or an unknown one.
#[cold]
fn answer_unknown(thread: &Thread, session: &mut Session, args: &[&[u8]], reply: &mut ReplyBuf) -> RequestOutcome {
    if let Some(outcome) = doubt::take_marker(thread, session, args) {
        return outcome;
    }
    if session.peer.marks_replies && args == [SESSION_STATE] {
        reply.raw(&mark_with(SESSION_STATE, &wire::encode(&session.state(reply.protocol())).unwrap_or_default()));
        return RequestOutcome::Replied;
    }
    if let ([NEXT_CLIENT, addr, name], Some(_)) = (args, session.peer.pooled) {
        session.client.pooled_sender.set(addr, name);
        return RequestOutcome::Replied;
    }
    if session.client.last_command().is_none()
        && let Some(greeting) = greeting_in(thread, &session.client, args)
    {
        session.greeting = Some(Box::new(greeting));
        return RequestOutcome::Close;
    }
    if !sentinel::answer_on_data_port(thread, session, args, reply) {
        session.refuse_transaction();
        thread.counters.commands().add(1);
        thread.counters.unknown.add(1);
        let error = unknown_command(args);
        count_error(thread, error.as_bytes());
        reply.error(&error);
    }
    RequestOutcome::Replied
}

/// Refuses a request that no member would execute. If the client has begun a transaction, the transaction is discarded.
#[cold]
fn refuse(thread: &Thread, session: &mut Session, id: CommandId, error: &str, reply: &mut ReplyBuf) -> RequestOutcome {
    session.refuse_transaction();
    count_refusal(thread, session.db, id, error.as_bytes());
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

/// Whether a command may change the state that a sidecar's ticket holds.
fn changes_session(command: SessionCommand) -> bool {
    use SessionCommand::{Auth, Client, Discard, Exec, Hello, Monitor, Multi, Reset, Select, Unwatch, Watch};
    matches!(command, Auth | Client | Discard | Exec | Hello | Monitor | Multi | Reset | Select | Unwatch | Watch)
        || is_subscription_command(command)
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
    let must_authenticate =
        !session.identity.has_authenticated() && !spec.flags.has(Flags::NO_AUTH) && !is_internal(spec, args);
    (must_authenticate && !session.identity.is_authenticated(acl)).then(|| NEEDS_AUTH.to_owned())
}
