//! EVAL, FCALL and related commands. Each run of a script is replicated as one record.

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
use ringmaster_runtime::env::wall_now_us;
use ringmaster_script::{Host, HostReply, Script, Tick, is_on_fiber};

use self::cache::{answer_or_change, bucket_of, compile};
pub(super) use self::cache::{change, kill, parse_id, script};
use self::confinement::Confinement;
use super::permission::Rights;
use super::tracking::Reader;
use super::{Call, RequestOutcome, Session};
use crate::commands::counting::ScriptCalls;
use crate::commands::dispatch::{self, Moment};
use crate::routing;
use crate::state::acl::{Asked, User};
use crate::state::flush::{Flush, is_flush};
use crate::state::pubsub::View;
use crate::state::scripts::{BUSY, Lent, Slices, Watch};
use crate::state::thread::Thread;

pub(super) const NO_SCRIPT: &str = "NOSCRIPT No matching script.";

/// A validated request to run a script or a function.
struct Wanted<'a> {
    script: Rc<Script>,
    /// The body that EVAL sent, if it is not in the script cache yet.
    new_body: Option<&'a [u8]>,
    read_only: bool,
    /// The script declares no key and runs on a replica. It may not access data there: if it tries to, the primary runs
    /// it instead.
    gets_no_data: bool,
    keys: &'a [&'a [u8]],
    args: &'a [&'a [u8]],
    interpreter: Lent<'a>,
    /// `None` if the user is unrestricted.
    rights: Option<Rights>,
    /// The client whose reads are tracked, if it uses CLIENT TRACKING.
    reader: Option<Reader>,
    /// The request's arguments, if it calls a library function.
    function: Option<&'a [&'a [u8]]>,
    bucket: Option<BucketId>,
    /// The user of that bucket.
    bucket_user: Option<Arc<User>>,
    /// The client is connected to a proxy port, and sees the cluster as one server.
    is_proxied: bool,
}

impl<'a> Wanted<'a> {
    fn find(
        thread: &'a Thread,
        spec: &CommandSpec,
        request: &'a [&'a [u8]],
        (rights, reader): (Option<Rights>, Option<Reader>),
        session: &Session,
        slices: &mut Slices<'_>,
    ) -> Result<Self, String> {
        let bucket = bucket_of(thread, session)?;
        let Handler::Session(command) = spec.handler else { return Err(NO_SCRIPT.into()) };
        let by_id = matches!(command, SessionCommand::Evalsha | SessionCommand::EvalshaRo);
        let is_function = matches!(command, SessionCommand::Fcall | SessionCommand::FcallRo);
        let [_, script, count, rest @ ..] = request else { return Err(spec.wrong_arity()) };
        if by_id && script.len() != 40 {
            return Err(NO_SCRIPT.into());
        }
        let function = if is_function {
            let interpreter = thread.scripts.interpreter()?;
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
                let (interpreter, engine) = (thread.scripts.interpreter_of(bucket)?, &thread.shared.engine);
                slices.limit(session.db.bucket());
                let id = if by_id { parse_id(script).ok_or(NO_SCRIPT)? } else { script_id(script) };
                let compile = |body: &[u8]| compile(&interpreter, bucket, (&id, body), slices);
                // A body that does not compile is neither cached nor replicated.
                let (script, new_body) = match interpreter.compiled(&id).filter(|_| bucket.is_none()) {
                    Some(known) if by_id => (known, None),
                    None if by_id => (compile(&engine.script(bucket, &id).ok_or(NO_SCRIPT)?)?, None),
                    // A compiled body may still be missing from the cache, if the earlier request was not permitted.
                    _ => (compile(script)?, engine.script(bucket, &id).is_none().then_some(*script)),
                };
                engine.record_script_use(bucket, &id);
                (interpreter, script, new_body)
            }
        };
        Ok(Self {
            read_only: is_read_only(&script, spec.flags.has(Flags::READONLY))?,
            script,
            new_body,
            gets_no_data: false,
            keys,
            args,
            interpreter,
            rights,
            reader,
            function: is_function.then_some(request),
            bucket,
            bucket_user: bucket.map(|_| Arc::clone(session.user())),
            is_proxied: session.is_proxied,
        })
    }

    fn call(&self) -> ScriptCall<'_> {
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
        watch: Watch<'_, '_>,
        txn: &mut ScriptTxn<'_, '_>,
        published: &mut Published,
        reply: &mut ReplyBuf,
    ) -> bool {
        *published = Published::default();
        let Self { read_only, gets_no_data, reader, .. } = *self;
        let rights = self.rights.as_ref();
        let watch = watch.of_function(self.function);
        let start = reply.len();
        if self.script.declared().allows_oom {
            txn.allow_oom();
        }
        let mut commands = Commands {
            confinement: Confinement::begin(thread, self, txn),
            bucket_user: self.bucket_user.as_ref(),
            thread,
            watch,
            txn,
            published,
            read_only,
            gets_no_data,
            rights,
            reader,
            is_abandoned: false,
            time_us: None,
            calls: ScriptCalls::default(),
        };
        self.interpreter.run(&self.script, (self.keys, self.args), &mut commands, reply);
        if let Some(error) = commands.confinement.verdict(commands.txn, self.interpreter.abort_reason()) {
            commands.txn.roll_back();
            *commands.published = Published::default();
            reply.truncate(start);
            reply.error(&error);
        }
        if !commands.is_abandoned {
            commands.calls.count(thread, reply, start);
        }
        !commands.is_abandoned
    }
}

/// Whether a script must not write, because it declares `no-writes` or was called by a `_RO` command.
fn is_read_only(script: &Script, reads: bool) -> Result<bool, String> {
    let declared = script.declared();
    if reads && declared.has_shebang && !declared.no_writes {
        return Err("ERR Can not execute a script with write flag using *_ro command.".into());
    }
    Ok(reads || declared.no_writes)
}

/// A script's messages and flushes, which take effect elsewhere only after the script has been executed.
#[derive(Debug, Default)]
struct Published {
    messages: Vec<Message>,
    bytes: usize,
    /// The databases that the script has flushed in this shard.
    flushed: Option<Flush>,
}

/// Executes the commands that a script calls.
struct Commands<'a, 's, 't, 'e> {
    thread: &'a Thread,
    confinement: Confinement,
    bucket_user: Option<&'a Arc<User>>,
    watch: Watch<'a, 's>,
    txn: &'a mut ScriptTxn<'t, 'e>,
    published: &'a mut Published,
    read_only: bool,
    gets_no_data: bool,
    rights: Option<&'a Rights>,
    reader: Option<Reader>,
    /// The script was stopped in order to be executed again, here or on another member.
    is_abandoned: bool,
    /// The result of the script's first TIME call, in µs. Later calls return the same value.
    time_us: Option<u64>,
    calls: ScriptCalls,
}

impl Commands<'_, '_, '_, '_> {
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
            && let Some(denial) = rights.refusal(&self.thread.shared, &Asked { spec, args, db: self.txn.db() })
        {
            reply.error(&format!("ERR ACL failure in script: {denial}"));
            return HostReply::Replied;
        }
        // These commands count as writes: PFCOUNT may update its key, and only a script that may write may publish.
        let may_replicate = matches!(spec.name, "pfcount" | "publish" | "spublish");
        if self.gets_no_data
            && (may_replicate || spec.flags.has(Flags::WRITE) || self.asks_for_data_of_mine(spec, args))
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
        if shared.monitors.are_there() {
            shared.monitors.show(spec, args, (self.txn.db(), "lua"), self.thread.limits().messages.hard_bytes());
        }
        match spec.handler {
            _ if spec.flags.has(Flags::NOSCRIPT) => reply.error("ERR This Valkey command is not allowed from script"),
            Handler::Data(_) if !self.confinement.admits(spec, args) => return HostReply::Abandon,
            _ if self.thread.config.cluster_mode && self.asks_for_others(spec, args) => {
                reply.error("ERR Script attempted to access a non local key in a cluster node");
            }
            Handler::Data(_) => {
                let note = |was_executed| {
                    if let Some(reader) = self.reader {
                        reader.note(self.thread, (spec, args), was_executed);
                    }
                };
                note(false);
                let mark = reply.len();
                let called = self.txn.call(spec, args, reply);
                if is_flush(spec, args) && reply.as_bytes().get(mark) == Some(&b'+') {
                    // Slots migrate only in cluster mode, where a script cannot select another database.
                    self.published.flushed = Some(Flush::of(spec, self.txn.db()).and(self.published.flushed));
                }
                note(true);
                // A bucket's script can be rolled back, so it can be killed even after a write.
                if self.txn.has_written() && self.bucket_user.is_none() {
                    self.watch.note_write();
                }
                if spec.flags.has(Flags::WRITE) {
                    self.confinement.note_write(called, self.txn, self.published.bytes);
                }
                if called == CallOutcome::NeedsLanes {
                    return HostReply::Abandon;
                }
            }
            Handler::Session(command) => match about_member(command, args) {
                Some(answer) => self.ask(answer, spec, args, reply),
                None => self.without_data(command, args, reply),
            },
        }
        if self.confinement.is_violated() { HostReply::Abandon } else { HostReply::Replied }
    }
}

impl Host for Commands<'_, '_, '_, '_> {
    fn call(&mut self, args: &[&[u8]], reply: &mut ReplyBuf) -> HostReply {
        let mark = reply.len();
        let outcome = self.execute(args, reply);
        match outcome {
            HostReply::Replied => self.calls.note(self.thread, args, reply, mark),
            HostReply::Abandon => self.calls = ScriptCalls::default(),
        }
        outcome
    }

    fn permits(&mut self, args: &[&[u8]]) -> Option<bool> {
        let spec = args.first().and_then(|name| lookup(name))?;
        Some(self.rights.is_none_or(|rights| rights.permits(&Asked { spec, args, db: self.txn.db() })))
    }

    fn log(&mut self, level: u8, text: &str) {
        // A tenant must not flood the member's log.
        log(if self.bucket_user.is_some() { 0 } else { level }, text);
    }

    fn tick(&mut self, memory_bytes: usize) -> Tick {
        let tick = self.watch.tick(self.txn, memory_bytes);
        self.is_abandoned |= tick == Tick::Abandon;
        tick
    }
}

type Answer = fn(&Call<'_>, &mut ReplyBuf);

/// The handler of a command about this member, if scripts may call it.
fn about_member(command: SessionCommand, args: &[&[u8]]) -> Option<Answer> {
    let is = |word: &[u8]| args.get(1).is_some_and(|given| given.eq_ignore_ascii_case(word));
    match command {
        // These subcommands lock a lane, which the script may already hold.
        SessionCommand::Cluster if is(b"countkeysinslot") || is(b"getkeysinslot") || is(b"slot-stats") => None,
        SessionCommand::Cluster => Some(super::cluster::cluster),
        SessionCommand::Commandlog => Some(super::command_log::commandlog),
        SessionCommand::Info => Some(super::info::info),
        SessionCommand::Lastsave => Some(super::persistence::lastsave),
        SessionCommand::Slowlog => Some(super::command_log::slowlog),
        _ => None,
    }
}

/// Writes a script's `redis.log` message to the member's log.
pub(super) fn log(level: u8, text: &str) {
    match level {
        0 => tracing::debug!(script = text),
        1 | 2 => tracing::info!(script = text),
        _ => tracing::warn!(script = text),
    }
}

impl Commands<'_, '_, '_, '_> {
    fn asks_for_data_of_mine(&self, spec: &CommandSpec, args: &[&[u8]]) -> bool {
        matches!(routing::slot_of(self.txn.db(), spec, args, true), Ok(Some(slot)) if dispatch::is_mine(self.thread, slot))
    }

    /// Whether the command's key or shard channel belongs to another shard.
    fn asks_for_others(&self, spec: &CommandSpec, args: &[&[u8]]) -> bool {
        matches!(routing::slot_of(self.txn.db(), spec, args, true), Ok(Some(slot)) if !dispatch::is_mine(self.thread, slot))
    }

    fn publish(&mut self, scope: Scope, channel: &[u8], payload: &[u8], reply: &mut ReplyBuf) {
        let bytes = self.published.bytes.saturating_add(channel.len()).saturating_add(payload.len());
        let bytes = bytes.saturating_add(size_of::<Message>());
        self.confinement.note_write(CallOutcome::Replied, self.txn, bytes);
        if bytes > self.thread.shared.scripts.memory_bytes_max() {
            return reply.error("ERR not enough memory for what the script publishes");
        }
        let pubsub = &self.thread.shared.pubsub;
        let message = pubsub.message(self.txn.db().bucket(), scope, channel, payload);
        reply.count(pubsub.receivers(View::of(self.watch.client()), &message));
        self.published.messages.push(message);
        self.published.bytes = bytes;
    }

    /// Runs a command's handler in a temporary session.
    fn ask(&self, answer: Answer, spec: &'static CommandSpec, args: &[&[u8]], reply: &mut ReplyBuf) {
        let mut session = Session::new(Arc::clone(self.watch.client()), &self.thread.shared.acl);
        session.holds_lanes = true;
        if let Some(user) = self.bucket_user {
            session.act_as(Arc::clone(user));
            session.db = self.txn.db();
        }
        let Moment { now, wall } = Moment::read();
        answer(&Call { thread: self.thread, session: &mut session, spec, args, now, wall }, reply);
    }

    fn without_data(&mut self, command: SessionCommand, args: &[&[u8]], reply: &mut ReplyBuf) {
        match (command, args) {
            (SessionCommand::Command, args) => super::command::command(args, reply),
            (SessionCommand::Ping, args) => super::ping(args, false, reply),
            (SessionCommand::Pubsub, args) => {
                super::pubsub::pubsub(&self.thread.shared.pubsub, View::of(self.watch.client()), args, reply)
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
pub(super) fn go_to_fiber(thread: &Thread, session: &mut Session, reply: &mut ReplyBuf) -> ControlFlow<RequestOutcome> {
    if let Some(bucket) = session.bucket() {
        // One bucket must not occupy all of a thread's fibers.
        if thread.scripts.is_running(bucket.id) {
            return ControlFlow::Break(RequestOutcome::Parked);
        }
        let next_start_ms = thread.shared.scripts.next_start_ms(bucket.db.account());
        if !session.is_rerun && next_start_ms > thread.shared.now_ms() {
            session.paused_until_ms = next_start_ms;
            return ControlFlow::Break(RequestOutcome::Parked);
        }
    }
    if is_on_fiber() {
        session.runs_scripts = true;
        return ControlFlow::Continue(());
    }
    if thread.fibers.are_taken() && thread.shared.scripts.are_busy() {
        reply.error(BUSY);
        return ControlFlow::Break(RequestOutcome::Replied);
    }
    session.needs_fiber = !thread.fibers.are_taken();
    ControlFlow::Break(RequestOutcome::Parked)
}

/// `EVAL body count key… arg…`, `EVALSHA id …`, `EVAL_RO`, `EVALSHA_RO`.
pub(super) fn eval(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let thread = call.thread;
    if let ControlFlow::Break(outcome) = go_to_fiber(thread, call.session, reply) {
        return outcome;
    }
    thread.shared.note_use(call.now);
    let slot = match routing::slot_of(call.session.db, call.spec, call.args, thread.config.cluster_mode) {
        Ok(slot) => slot,
        Err(routing::CrossSlot) => {
            reply.error(routing::CROSS_SLOT);
            return RequestOutcome::Replied;
        }
    };
    if let Some(slot) = slot
        && !dispatch::is_mine(thread, slot)
    {
        return dispatch::send_to_primary(thread, call.session, slot, reply);
    }
    // Without a key, any slot of the shard routes the request to its primary.
    let leads_to = slot.or_else(|| dispatch::slot_of_primary(thread, call.now));
    let terms = (call.session.rights(&thread.shared), call.session.reader(reply.protocol()));
    let reads_at_copies = call.session.readonly && call.spec.flags.has(Flags::READONLY);
    // `slices` must be dropped only after the script's lanes have been released.
    let (mut slices, client) = (Slices::new(&thread.shared), Arc::clone(&call.session.client));
    let mut wanted = match Wanted::find(thread, call.spec, call.args, terms, call.session, &mut slices) {
        Ok(wanted) => wanted,
        Err(error) => {
            let may_ask_copies = reads_at_copies || slot.is_none() && call.asks_copy();
            let access = if may_ask_copies { Access::ReplicaRead } else { Access::Read };
            return refuse(call, &error, access, leads_to, reply);
        }
    };
    wanted.gets_no_data = slot.is_none() && !reads_at_copies && call.asks_copy();
    wanted.read_only |= wanted.gets_no_data;
    let access = match (call.spec.flags.has(Flags::READONLY), call.session.readonly) {
        _ if wanted.gets_no_data => Access::ReplicaRead,
        (true, true) => Access::ReplicaRead,
        (true, false) => Access::Read,
        _ if wanted.read_only && wanted.new_body.is_none() => Access::Read,
        _ => Access::Write,
    };
    let mut published = Published::default();
    let moment = Moment { now: call.now, wall: call.wall };
    let first_time = !call.session.is_rerun;
    let engine = &thread.shared.engine;
    let outcome = dispatch::gated(thread, call.session, access, leads_to, moment, reply, |ctx, reply| {
        let mut has_ended = true;
        let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
            let watch = Watch::new(&client, &mut slices, access, true);
            has_ended = wanted.run(thread, watch, txn, &mut published, reply);
        };
        let executed = engine.execute_script(&wanted.call(), ctx, &mut script, reply);
        if has_ended {
            return executed.into();
        }
        // Ask the gate again, so that its current answer decides whether the request is parked or redirected.
        let _refused = (ctx.permit)(if wanted.gets_no_data { DataAccess::Write } else { wanted.call().access });
        dispatch::Gated::NotPermitted
    });
    if first_time && matches!(outcome, RequestOutcome::Gated { .. } | RequestOutcome::Replied) {
        call.session.flushed = published.flushed;
        for message in published.messages {
            thread.shared.publish(message);
        }
    }
    outcome
}

/// Refuses a request whose script is unknown or invalid. Only a member that may serve reads can be sure of that: others
/// may have dropped their scripts, or not have received them yet.
fn refuse(
    call: &Call<'_>,
    error: &str,
    access: Access,
    leads_to: Option<Slot>,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    match call.thread.shared.gate.may_execute(access, call.now) {
        Admission::Elsewhere => return dispatch::elsewhere(call.thread, call.session, leads_to, access, reply),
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
    slices: &mut Slices<'_>,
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
    let terms = (rights, session.reader(reply.protocol()));
    let wanted = match Wanted::find(thread, queued.spec, queued.args, terms, session, slices) {
        Ok(wanted) => wanted,
        Err(error) => return reply.error(&error),
    };
    let mut published = Published::default();
    let mut run = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        // The earlier commands of the transaction have been executed, so this script cannot be abandoned.
        wanted.run(thread, Watch::new(&session.client, slices, access, false), txn, &mut published, reply);
    };
    script.run(&wanted.call(), &mut run, reply);
    session.unpublished.append(&mut published.messages);
    session.flushed = published.flushed.map(|flush| flush.and(session.flushed)).or(session.flushed);
}

/// Whether only writes are paused, and this is a scripting request that Valkey does not count as a write.
#[cold]
pub(in crate::commands) fn is_exempt_from_pause(
    thread: &Thread,
    session: &Session,
    spec: &'static CommandSpec,
    args: &[&[u8]],
) -> bool {
    match spec.handler {
        _ if !thread.shared.pause.allows_reads() => false,
        Handler::Session(SessionCommand::Script) => true,
        Handler::Session(SessionCommand::Function) => !TxnCommand { spec, args }.changes_scripts(),
        _ if spec.flags.has(Flags::SCRIPT) => {
            let wanted = Wanted::find(thread, spec, args, (None, None), session, &mut Slices::new(&thread.shared));
            wanted.is_ok_and(|wanted| wanted.read_only)
        }
        _ => false,
    }
}
