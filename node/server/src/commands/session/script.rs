//! EVAL, FCALL and related commands. Each run of a script is replicated as one log record.

mod cache;
mod confinement;

use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;

use ringmaster_engine::{
    Access as DataAccess, BucketId, CallOutcome, CommandSpec, Flags, Handler, QueuedScript, ReplyBuf, ScriptCall,
    ScriptTxn, SessionCommand, SubcommandError, TxnCommand, lookup, parse_int, script_id,
};
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::Slot;
use ringmaster_runtime::bus::{Message, Scope};
use ringmaster_runtime::env::{boot_now, wall_now_us};
use ringmaster_script::{Host, HostReply, Script, Tick, is_on_fiber};

use self::cache::{answer_or_change, bucket_of, compile};
pub(super) use self::cache::{apply_change, kill, parse_id, script};
use self::confinement::Confinement;
use super::permission::Rights;
use super::tracking::TrackedReader;
use super::{Call, RequestOutcome, Session};
use crate::commands::counting::ScriptCalls;
use crate::commands::diversion::Diversion;
use crate::commands::gated::{self, GatedOutcome};
use crate::commands::logging::{log_script_call, may_be_slow};
use crate::commands::moment::Moment;
use crate::commands::searching::Searcher;
use crate::routing;
use crate::state::acl::{AccessRequest, User};
use crate::state::flush::{Flush, is_flush};
use crate::state::pubsub::View;
use crate::state::scripts::{BUSY, InterpreterGuard, Owner, Supervisor, TimeSlices};
use crate::state::thread::Thread;

pub(super) const NO_SCRIPT: &str = "NOSCRIPT No matching script.";

/// A validated request to run a script or a function.
struct ScriptRequest<'a> {
    script: Rc<Script>,
    /// The body that EVAL sent, if it is not in the script cache yet.
    new_body: Option<&'a [u8]>,
    read_only: bool,
    /// The script declares no key and runs on a replica. It may not access data there: if it tries to, the primary runs
    /// it instead.
    is_keyless_on_replica: bool,
    keys: &'a [&'a [u8]],
    args: &'a [&'a [u8]],
    interpreter: InterpreterGuard<'a>,
    /// `None` if the user is unrestricted.
    rights: Option<Rights>,
    /// The client whose reads are tracked, if it uses CLIENT TRACKING.
    reader: Option<TrackedReader>,
    /// The request's arguments, if it calls a library function.
    function: Option<&'a [&'a [u8]]>,
    bucket: Option<BucketId>,
    /// The ACL user of the client's bucket.
    bucket_user: Option<Arc<User>>,
    /// The client is connected to a proxy port, and sees the cluster as one server.
    is_proxied: bool,
}

impl<'a> ScriptRequest<'a> {
    fn parse(
        thread: &'a Thread,
        spec: &CommandSpec,
        request: &'a [&'a [u8]],
        (rights, reader): (Option<Rights>, Option<TrackedReader>),
        session: &Session,
        slices: &mut TimeSlices<'_>,
    ) -> Result<Self, String> {
        let bucket = bucket_of(session)?;
        let Handler::Session(command) = spec.handler else { return Err(NO_SCRIPT.into()) };
        let by_id = matches!(command, SessionCommand::Evalsha | SessionCommand::EvalshaRo);
        let is_function = matches!(command, SessionCommand::Fcall | SessionCommand::FcallRo);
        let [_, script, count, rest @ ..] = request else { return Err(spec.wrong_arity()) };
        if by_id && script.len() != 40 {
            return Err(NO_SCRIPT.into());
        }
        let function = if is_function {
            let interpreter = thread.scripts.interpreter(Owner::Functions)?;
            let function = super::function::find(thread, &interpreter, script)?;
            Some((interpreter, function))
        } else {
            None
        };
        let count = parse_int(count).ok_or(match is_function {
            true => "ERR Bad number of keys provided",
            false => "ERR value is not an integer or out of range",
        })?;
        let count = usize::try_from(count).map_err(|_| "ERR Number of keys can't be negative")?;
        let (keys, args) =
            rest.split_at_checked(count).ok_or("ERR Number of keys can't be greater than number of args")?;
        let (interpreter, script, new_body) = match function {
            Some((interpreter, script)) => (interpreter, script, None),
            None => {
                let interpreter = thread.scripts.interpreter(Owner::Scripts(bucket))?;
                let engine = &thread.shared.engine;
                slices.limit(session.db.bucket());
                let id = if by_id { parse_id(script).ok_or(NO_SCRIPT)? } else { script_id(script) };
                let compile = |body: &[u8]| compile(&interpreter, bucket, (&id, body), slices);
                // A body that does not compile is neither cached nor replicated.
                let (script, new_body) = match interpreter.compiled(&id).filter(|_| bucket.is_none()) {
                    Some(known) if by_id => (known, None),
                    None if by_id => (compile(&engine.script_caches.body(bucket, &id).ok_or(NO_SCRIPT)?)?, None),
                    // A compiled body may still be missing from the cache, if the earlier request was not permitted.
                    _ => (compile(script)?, engine.script_caches.body(bucket, &id).is_none().then_some(*script)),
                };
                engine.script_caches.record_use(bucket, &id);
                (interpreter, script, new_body)
            }
        };
        Ok(Self {
            read_only: is_read_only(&script, spec.flags.has(Flags::READONLY))?,
            script,
            new_body,
            is_keyless_on_replica: false,
            keys,
            args,
            interpreter,
            rights,
            reader,
            function: is_function.then_some(request),
            bucket,
            bucket_user: bucket.map(|_| Arc::clone(session.identity.user())),
            is_proxied: session.peer.is_proxied || session.peer.at_proxy_port,
        })
    }

    fn engine_call(&self) -> ScriptCall<'_> {
        ScriptCall {
            keys: self.keys,
            new_body: self.new_body,
            bucket: self.bucket,
            access: if self.read_only { DataAccess::Read } else { DataAccess::Write },
            uses_only_declared_keys: self.script.uses_declared_keys_alone(),
            one_slot: self.script.declared().one_slot,
        }
    }

    /// Runs the script. Returns false if it was abandoned, in which case it has changed nothing.
    fn run(
        &self,
        thread: &Thread,
        supervisor: Supervisor<'_, '_>,
        txn: &mut ScriptTxn<'_, '_>,
        effects: &mut ScriptEffects,
        reply: &mut ReplyBuf,
    ) -> bool {
        *effects = ScriptEffects::default();
        let Self { read_only, is_keyless_on_replica, reader, .. } = *self;
        let rights = self.rights.as_ref();
        let supervisor = supervisor.of_function(self.function);
        let start = reply.len();
        if self.script.declared().allows_oom {
            txn.allow_oom();
        }
        let mut host = ScriptHost {
            confinement: Confinement::begin(thread, self, txn),
            bucket_user: self.bucket_user.as_ref(),
            thread,
            supervisor,
            txn,
            effects,
            read_only,
            is_keyless_on_replica,
            rights,
            reader,
            is_abandoned: false,
            time_us: None,
            memory_bytes: 0,
            calls: ScriptCalls::default(),
        };
        self.interpreter.run(&self.script, (self.keys, self.args), &mut host, reply);
        if let Some(error) = host.confinement.rollback_error(host.txn, self.interpreter.abort_reason()) {
            host.txn.roll_back();
            *host.effects = ScriptEffects::default();
            reply.truncate(start);
            reply.error(&error);
        }
        if host.is_abandoned {
            host.txn.abandon();
        } else {
            host.calls.count(thread, reply, start);
        }
        !host.is_abandoned
    }
}

/// Whether a script must not write, because it declares `no-writes` or was called by a `_RO` command.
fn is_read_only(script: &Script, is_ro_command: bool) -> Result<bool, String> {
    let declared = script.declared();
    if is_ro_command && declared.has_shebang && !declared.no_writes {
        return Err("ERR Can not execute a script with write flag using *_ro command.".into());
    }
    Ok(is_ro_command || declared.no_writes)
}

/// A script's messages and flushes, which take effect elsewhere only after the script has been executed.
#[derive(Debug, Default)]
struct ScriptEffects {
    messages: Vec<Message>,
    bytes: usize,
    /// The databases that the script has flushed in this shard.
    flushed: Option<Flush>,
}

/// Executes the commands that a script calls.
struct ScriptHost<'a, 's, 't, 'e> {
    thread: &'a Thread,
    confinement: Confinement,
    bucket_user: Option<&'a Arc<User>>,
    supervisor: Supervisor<'a, 's>,
    txn: &'a mut ScriptTxn<'t, 'e>,
    effects: &'a mut ScriptEffects,
    read_only: bool,
    is_keyless_on_replica: bool,
    rights: Option<&'a Rights>,
    reader: Option<TrackedReader>,
    /// The script was stopped in order to be executed again, here or on another member.
    is_abandoned: bool,
    /// The result of the script's first TIME call, in µs. Later calls return the same value.
    time_us: Option<u64>,
    /// The interpreter's memory at the last tick. It still counts while the script waits for a lane.
    memory_bytes: usize,
    calls: ScriptCalls,
}

impl ScriptHost<'_, '_, '_, '_> {
    fn execute(&mut self, args: &[&[u8]], reply: &mut ReplyBuf) -> HostReply {
        let Some(spec) = args.first().and_then(|name| lookup(name)) else {
            reply.error("ERR Unknown command called from script");
            return HostReply::Replied;
        };
        if !spec.accepts(args.len()) {
            reply.error("ERR Wrong number of args calling command from script");
            return HostReply::Replied;
        }
        match spec.check_subcommand(args) {
            Ok(()) => {}
            Err(error @ SubcommandError::Unknown { .. }) => {
                reply.error(&error.to_string());
                return HostReply::Replied;
            }
            Err(_) => {
                reply.error("ERR Wrong number of args calling command from script");
                return HostReply::Replied;
            }
        }
        if let Some(rights) = self.rights
            && !spec.flags.has(Flags::NOSCRIPT)
            && let Some(denial) = rights.refusal(&self.thread.shared, &AccessRequest { spec, args, db: self.txn.db() })
        {
            reply.error(&format!("ERR ACL failure in script: {denial}"));
            return HostReply::Replied;
        }
        // These commands count as writes: PFCOUNT may update its key, and only a script that may write may publish.
        let may_replicate = matches!(spec.name, "pfcount" | "publish" | "spublish");
        if self.is_keyless_on_replica
            && (may_replicate || spec.flags.has(Flags::WRITE) || self.uses_own_slot(spec, args))
        {
            // The client may have missed a handover. The primary runs the script again from the start.
            self.is_abandoned = true;
            return HostReply::Abandon;
        }
        if self.read_only && may_replicate {
            reply.error("ERR Write commands are not allowed from read-only scripts.");
            return HostReply::Replied;
        }
        let shared = &self.thread.shared;
        if shared.monitors.is_active() {
            shared.monitors.show(spec, args, (self.txn.db(), "lua"), self.thread.limits().messages.hard_bytes());
        }
        if spec.flags.has(Flags::NOSCRIPT) {
            reply.error("ERR This Valkey command is not allowed from script");
            return HostReply::Replied;
        }
        let mark = reply.len();
        let timed_from = (may_be_slow(spec) || shared.command_logs.times_all()).then(boot_now);
        match spec.handler {
            Handler::Data(_) if !self.confinement.admits(spec, args) => return HostReply::Abandon,
            _ if self.thread.config.cluster_mode && self.uses_foreign_slot(spec, args) => {
                reply.error("ERR Script attempted to access a non local key in a cluster node");
            }
            Handler::Data(_) => {
                let track_reads = |was_executed| {
                    if let Some(reader) = self.reader {
                        reader.track(self.thread, (spec, args), was_executed);
                    }
                };
                track_reads(false);
                let mut tick = Tick::Continue;
                let called = self.txn.call_or_wait(spec, args, reply, |txn| {
                    tick = self.supervisor.tick(txn, self.memory_bytes);
                    tick == Tick::Continue
                });
                match tick {
                    Tick::Continue => {}
                    Tick::Abort(reason) => return HostReply::Abort(reason),
                    Tick::Abandon => {
                        self.is_abandoned = true;
                        return HostReply::Abandon;
                    }
                }
                if is_flush(spec, args) && reply.as_bytes().get(mark) == Some(&b'+') {
                    // Slots migrate only in cluster mode, where a script cannot select another database.
                    self.effects.flushed = Some(Flush::of(spec, self.txn.db()).and(self.effects.flushed));
                }
                track_reads(true);
                // A bucket's script can be rolled back, so it can be killed even after a write.
                if self.txn.has_written() && self.bucket_user.is_none() {
                    self.supervisor.record_write();
                }
                if spec.flags.has(Flags::WRITE) {
                    self.confinement.check_limits(called, self.txn, self.effects.bytes);
                }
                if called == CallOutcome::NeedsLanes {
                    return HostReply::Abandon;
                }
            }
            Handler::Session(command) => match member_handler(command, args) {
                Some(answer) => self.call_in_temp_session(answer, spec, args, reply),
                None => self.call_session_command(command, args, reply),
            },
        }
        log_script_call(
            self.thread,
            self.supervisor.client(),
            (spec, args),
            timed_from,
            reply.len().saturating_sub(mark),
        );
        if self.confinement.is_violated() { HostReply::Abandon } else { HostReply::Replied }
    }
}

impl Host for ScriptHost<'_, '_, '_, '_> {
    fn call(&mut self, args: &[&[u8]], reply: &mut ReplyBuf) -> HostReply {
        let mark = reply.len();
        let outcome = self.execute(args, reply);
        match outcome {
            HostReply::Replied => self.calls.record(self.thread, args, reply, mark),
            HostReply::Abandon => self.calls = ScriptCalls::default(),
            HostReply::Abort(_) => {}
        }
        outcome
    }

    fn permits(&mut self, args: &[&[u8]]) -> Option<bool> {
        let spec = args.first().and_then(|name| lookup(name))?;
        Some(self.rights.is_none_or(|rights| rights.permits(&AccessRequest { spec, args, db: self.txn.db() })))
    }

    fn log(&mut self, level: u8, text: &str) {
        // A tenant must not flood the member's log.
        ringmaster_script::log(if self.bucket_user.is_some() { 0 } else { level }, text);
    }

    fn tick(&mut self, memory_bytes: usize) -> Tick {
        self.memory_bytes = memory_bytes;
        let tick = self.supervisor.tick(self.txn, memory_bytes);
        self.is_abandoned |= tick == Tick::Abandon;
        tick
    }
}

type ReplyFn = fn(&Call<'_>, &mut ReplyBuf);

/// The handler of a command about this member, if scripts may call it.
fn member_handler(command: SessionCommand, args: &[&[u8]]) -> Option<ReplyFn> {
    let is = |word: &[u8]| args.get(1).is_some_and(|given| given.eq_ignore_ascii_case(word));
    match command {
        // These subcommands lock a lane, which the script may already hold.
        SessionCommand::Cluster if is(b"countkeysinslot") || is(b"getkeysinslot") || is(b"slot-stats") => None,
        SessionCommand::Cluster => Some(super::cluster::cluster),
        SessionCommand::Commandlog => Some(super::command_log::commandlog),
        SessionCommand::Info => Some(super::info::info),
        SessionCommand::Lastsave => Some(super::persistence::lastsave),
        SessionCommand::Slowlog => Some(super::command_log::slowlog),
        SessionCommand::Wait if args.first().is_some_and(|name| name.eq_ignore_ascii_case(b"waitaof")) => {
            Some(super::persistence::waitaof_in_script)
        }
        _ => None,
    }
}

impl ScriptHost<'_, '_, '_, '_> {
    fn uses_own_slot(&self, spec: &CommandSpec, args: &[&[u8]]) -> bool {
        matches!(routing::slot_of(self.txn.db(), spec, args, true), Ok(Some(slot)) if routing::is_own_slot(self.thread, slot))
    }

    /// Whether the command's key or shard channel belongs to another shard.
    fn uses_foreign_slot(&self, spec: &CommandSpec, args: &[&[u8]]) -> bool {
        matches!(routing::slot_of(self.txn.db(), spec, args, true), Ok(Some(slot)) if !routing::is_own_slot(self.thread, slot))
    }

    fn publish(&mut self, scope: Scope, channel: &[u8], payload: &[u8], reply: &mut ReplyBuf) {
        let bytes = self.effects.bytes.saturating_add(channel.len()).saturating_add(payload.len());
        let bytes = bytes.saturating_add(size_of::<Message>());
        self.confinement.check_limits(CallOutcome::Replied, self.txn, bytes);
        if bytes > self.thread.shared.scripts.memory_bytes_max() {
            return reply.error("ERR not enough memory for what the script publishes");
        }
        let pubsub = &self.thread.shared.pubsub;
        let message = pubsub.message(self.txn.db().bucket(), scope, channel, payload);
        reply.count(pubsub.receivers(View::of(self.supervisor.client()), &message));
        self.effects.messages.push(message);
        self.effects.bytes = bytes;
    }

    /// Runs a command's handler in a temporary session.
    fn call_in_temp_session(&self, answer: ReplyFn, spec: &'static CommandSpec, args: &[&[u8]], reply: &mut ReplyBuf) {
        let mut session = Session::new(Arc::clone(self.supervisor.client()), &self.thread.shared.acl);
        session.request.holds_lanes = true;
        if let Some(user) = self.bucket_user {
            session.identity.act_as(Arc::clone(user));
            session.db = self.txn.db();
        }
        let Moment { now, wall } = Moment::read();
        answer(&Call { thread: self.thread, session: &mut session, spec, args, now, wall }, reply);
    }

    fn call_session_command(&mut self, command: SessionCommand, args: &[&[u8]], reply: &mut ReplyBuf) {
        match (command, args) {
            (SessionCommand::Command, args) => super::command::command(args, reply),
            (SessionCommand::Ping, args) => super::ping(args, false, reply),
            (SessionCommand::Pubsub, args) => {
                super::pubsub::pubsub(&self.thread.shared.pubsub, View::of(self.supervisor.client()), args, reply)
            }
            (SessionCommand::Publish, [_, channel, payload]) => self.publish(Scope::Ring, channel, payload, reply),
            (SessionCommand::Spublish, [_, channel, payload]) => self.publish(Scope::Shard, channel, payload, reply),
            (SessionCommand::Select, [_, db]) => match self.thread.shared.engine.select(self.txn.db(), db) {
                Ok(db) => {
                    self.txn.select(db);
                    reply.ok();
                }
                Err(error) => reply.error(error),
            },
            (SessionCommand::Time, _) => super::time(*self.time_us.get_or_insert_with(wall_now_us), reply),
            _ => reply.error("ERR This Valkey command is not allowed from script"),
        }
    }
}

/// Scripts run on a fiber, so that they can be suspended. Continues if the caller is on one, and otherwise breaks with
/// the request's outcome.
pub(super) fn require_fiber(
    thread: &Thread,
    session: &mut Session,
    reply: &mut ReplyBuf,
) -> ControlFlow<RequestOutcome> {
    if let Some(bucket) = session.identity.bucket() {
        // One bucket must not occupy all of a thread's fibers.
        if thread.scripts.is_running(bucket.id) {
            return ControlFlow::Break(RequestOutcome::Parked);
        }
        let next_start_ms = thread.shared.scripts.next_start_ms(bucket.db.account());
        if !session.request.is_rerun && next_start_ms > thread.shared.clock.now_ms() {
            session.request.paused_until_ms = next_start_ms;
            return ControlFlow::Break(RequestOutcome::Parked);
        }
    }
    if is_on_fiber() {
        session.turn.used_fiber = true;
        return ControlFlow::Continue(());
    }
    if thread.fibers.are_exhausted() && thread.shared.scripts.are_busy() {
        reply.error(BUSY);
        return ControlFlow::Break(RequestOutcome::Replied);
    }
    session.turn.needs_fiber = !thread.fibers.are_exhausted();
    ControlFlow::Break(RequestOutcome::Parked)
}

/// `EVAL body count key… arg…`, `EVALSHA id …`, `EVAL_RO`, `EVALSHA_RO`.
pub(super) fn eval(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let thread = call.thread;
    if let ControlFlow::Break(outcome) = require_fiber(thread, call.session, reply) {
        return outcome;
    }
    thread.shared.clock.record_use(call.now);
    let Ok(slot) = routing::slot_of(call.session.db, call.spec, call.args, thread.config.cluster_mode) else {
        return Diversion::Refuse(routing::CROSS_SLOT).apply(thread, reply);
    };
    if let Some(slot) = slot
        && !routing::is_own_slot(thread, slot)
    {
        return Diversion::to_primary(thread, call.session, slot).apply(thread, reply);
    }
    // Without a key, any slot of the shard routes the request to its primary.
    let routing_slot = slot.or_else(|| routing::slot_of_primary(thread, call.now));
    let checks = (call.session.rights(&thread.shared.acl), call.session.reader(reply.protocol()));
    let is_replica_read = call.session.readonly && call.spec.flags.has(Flags::READONLY);
    // `slices` must be dropped only after the script's lanes have been released.
    let mut slices = TimeSlices::new(&thread.shared);
    let client = Arc::clone(&call.session.client);
    let mut request = match ScriptRequest::parse(thread, call.spec, call.args, checks, call.session, &mut slices) {
        Ok(request) => request,
        Err(error) => {
            let allows_replica = is_replica_read || slot.is_none() && call.targets_replica();
            let access = if allows_replica { Access::ReplicaRead } else { Access::Read };
            return refuse(call, &error, access, routing_slot, reply);
        }
    };
    request.is_keyless_on_replica = slot.is_none() && !is_replica_read && call.targets_replica();
    request.read_only |= request.is_keyless_on_replica;
    let access = match (call.spec.flags.has(Flags::READONLY), call.session.readonly) {
        _ if request.is_keyless_on_replica => Access::ReplicaRead,
        (true, true) => Access::ReplicaRead,
        (true, false) => Access::Read,
        _ if request.read_only && request.new_body.is_none() => Access::Read,
        _ => Access::Write,
    };
    let mut effects = ScriptEffects::default();
    let moment = call.moment();
    let first_time = !call.session.request.is_rerun;
    let engine = &thread.shared.engine;
    let searcher = Searcher::new(&thread.shared, call.session);
    let outcome = gated::run_gated(thread, call.session, access, routing_slot, moment, reply, |ctx, reply| {
        let mut has_finished = true;
        let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
            let supervisor = Supervisor::new(&client, &mut slices, access, true);
            has_finished = request.run(thread, supervisor, txn, &mut effects, reply);
        };
        let executed = engine.execute_script(&request.engine_call(), &searcher.add_to(ctx), &mut script, reply);
        if has_finished {
            return executed.into();
        }
        // Ask the gate again, so that its current answer decides whether the request is retried later or redirected.
        let _refused =
            (ctx.permit)(if request.is_keyless_on_replica { DataAccess::Write } else { request.engine_call().access });
        GatedOutcome::NotPermitted
    });
    if first_time && matches!(outcome, RequestOutcome::Gated { .. } | RequestOutcome::Replied) {
        call.session.request.flushed = effects.flushed;
        call.session.publish_all(thread, effects.messages, &outcome);
    }
    outcome
}

/// Refuses a request whose script is unknown or invalid. Only a member that may serve reads can be sure of that: other
/// members may have dropped their scripts, or may not have received them yet.
fn refuse(
    call: &Call<'_>,
    error: &str,
    access: Access,
    routing_slot: Option<Slot>,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    match call.thread.shared.gate.may_execute(access, call.now) {
        Admission::Elsewhere => {
            return Diversion::elsewhere(call.thread, call.session, routing_slot, access).apply(call.thread, reply);
        }
        Admission::Park => return RequestOutcome::Parked,
        Admission::Yes | Admission::Refused => reply.error(error),
    }
    RequestOutcome::Replied
}

/// Runs a transaction's command that calls or manages scripts. A script's messages are added to the transaction's.
pub(super) fn run_queued(
    thread: &Thread,
    queued: &TxnCommand<'_>,
    script: QueuedScript<'_, '_>,
    (access, rights): (Access, Option<Rights>),
    slices: &mut TimeSlices<'_>,
    session: &mut Session,
    reply: &mut ReplyBuf,
) {
    if matches!(queued.spec.handler, Handler::Session(SessionCommand::Function)) {
        return super::function::run_queued(thread, queued.args, script, reply);
    }
    if !queued.spec.flags.has(Flags::SCRIPT) {
        if let Some((bucket, change)) = answer_or_change(thread, session, queued.args, slices, reply) {
            script.change_cache(bucket, change);
        }
        return;
    }
    let checks = (rights, session.reader(reply.protocol()));
    let request = match ScriptRequest::parse(thread, queued.spec, queued.args, checks, session, slices) {
        Ok(request) => request,
        Err(error) => return reply.error(&error),
    };
    let mut effects = ScriptEffects::default();
    let mut run = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        // The earlier commands of the transaction have been executed, so this script cannot be abandoned.
        request.run(thread, Supervisor::new(&session.client, slices, access, false), txn, &mut effects, reply);
    };
    script.run(&request.engine_call(), &mut run, reply);
    session.pending_messages.append(&mut effects.messages);
    session.request.flushed =
        effects.flushed.map(|flush| flush.and(session.request.flushed)).or(session.request.flushed);
}

/// Whether a request runs a known script or function that has the flag `no-writes`.
pub(in crate::commands) fn declares_no_writes(
    thread: &Thread,
    session: &Session,
    spec: &CommandSpec,
    args: &[&[u8]],
) -> bool {
    let request = ScriptRequest::parse(thread, spec, args, (None, None), session, &mut TimeSlices::new(&thread.shared));
    request.is_ok_and(|request| request.read_only)
}
