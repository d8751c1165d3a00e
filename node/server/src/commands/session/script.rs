//! EVAL, FCALL and their kin, and SCRIPT: scripts against the data, as one record each.

use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;

use ringmaster_engine::{
    Access as DataAccess, Called, CommandSpec, Ctx, Flags, Handler, Queued, QueuedScript, ReplyBuf, ScriptCall,
    ScriptId, ScriptTxn, SessionCommand, SubcommandError, lookup, parse_int, script_id,
};
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::Slot;
use ringmaster_runtime::bus::{Message, Scope};
use ringmaster_runtime::env::wall_now_us;
use ringmaster_script::{Host, HostReply, Script, Tick, is_on_fiber};

use super::permission::Rights;
use super::tracking::Reader;
use super::{Call, RequestOutcome, Session};
use crate::commands::dispatch::{self, Moment};
use crate::commands::proxying::detour_without_keys;
use crate::routing;
use crate::state::acl::Asked;
use crate::state::flush::{Flush, is_flush};
use crate::state::pubsub::Kind;
use crate::state::scripts::{BUSY, Lent, NotKilled, Slices, Watch};
use crate::state::thread::Thread;

const NO_SCRIPT: &str = "NOSCRIPT No matching script.";

/// A request to run a script, with everything found out that can be refused.
struct Wanted<'a> {
    script: Rc<Script>,
    /// EVAL brought a body that is not known yet.
    new_body: Option<&'a [u8]>,
    read_only: bool,
    /// It names no key, and runs at a replica: there it gets no data, and if it asks for some, the primary is to run it.
    gets_no_data: bool,
    keys: &'a [&'a [u8]],
    args: &'a [&'a [u8]],
    interpreter: Lent<'a>,
    /// None if its user may do everything.
    rights: Option<Rights>,
    /// Whose reads they are, if that is to be noted.
    reader: Option<Reader>,
    /// The request, if it is for a function of a library.
    function: Option<&'a [&'a [u8]]>,
}

impl<'a> Wanted<'a> {
    fn find(
        thread: &'a Thread,
        spec: &CommandSpec,
        request: &'a [&'a [u8]],
        (rights, reader): (Option<Rights>, Option<Reader>),
    ) -> Result<Self, String> {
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
        let reads = spec.flags.has(Flags::READONLY);
        if let Some((interpreter, script)) = function {
            let read_only = is_read_only(&script, reads)?;
            return Ok(Self {
                script,
                new_body: None,
                read_only,
                gets_no_data: false,
                keys,
                args,
                interpreter,
                rights,
                reader,
                function: Some(request),
            });
        }
        let interpreter = thread.scripts.interpreter()?;
        let engine = &thread.shared.engine;
        let id = if by_id { parse_id(script).ok_or(NO_SCRIPT)? } else { script_id(script) };
        // A body that does not compile is neither kept nor recorded.
        let (script, new_body) = match interpreter.compiled(&id) {
            Some(known) if by_id => (known, None),
            None if by_id => (interpreter.compile(&id, &engine.script(&id).ok_or(NO_SCRIPT)?)?, None),
            // It may have been compiled for a request that was not permitted then.
            _ => (interpreter.compile(&id, script)?, engine.script(&id).is_none().then_some(*script)),
        };
        engine.note_script_use(&id);
        let read_only = is_read_only(&script, reads)?;
        let function = None;
        Ok(Self { script, new_body, read_only, gets_no_data: false, keys, args, interpreter, rights, reader, function })
    }

    fn call(&self) -> ScriptCall<'_> {
        ScriptCall {
            keys: self.keys,
            new_body: self.new_body,
            access: if self.read_only { DataAccess::Read } else { DataAccess::Write },
            uses_declared_keys_alone: self.script.uses_declared_keys_alone(),
            one_slot: self.script.declared().one_slot,
        }
    }

    /// Says whether the script came to its end; if not, it has changed nothing.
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
        let mut commands = Commands {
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
        };
        self.interpreter.run(&self.script, (self.keys, self.args), &mut commands, reply);
        !commands.is_abandoned
    }
}

/// Whether a script may not write: it says so itself, or `reads` does.
fn is_read_only(script: &Script, reads: bool) -> Result<bool, String> {
    let declared = script.declared();
    if reads && declared.flags && !declared.no_writes {
        return Err("ERR Can not execute a script with write flag using *_ro command.".into());
    }
    Ok(reads || declared.no_writes)
}

/// What a script has published: it goes out once the script was executed.
#[derive(Debug, Default)]
struct Published {
    messages: Vec<Message>,
    bytes: usize,
    /// What it has flushed of this shard.
    flushed: Option<Flush>,
}

/// The commands that a script calls.
struct Commands<'a, 's, 't, 'e> {
    thread: &'a Thread,
    watch: Watch<'a, 's>,
    txn: &'a mut ScriptTxn<'t, 'e>,
    published: &'a mut Published,
    read_only: bool,
    gets_no_data: bool,
    rights: Option<&'a Rights>,
    reader: Option<Reader>,
    /// It was ended because it is to be executed again, or elsewhere.
    is_abandoned: bool,
    /// What TIME says in all of the script, once it was asked: in µs.
    time_us: Option<u64>,
}

impl Host for Commands<'_, '_, '_, '_> {
    fn call(&mut self, args: &[&[u8]], reply: &mut ReplyBuf) -> HostReply {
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
        // Counting may write in the field, and so says the error; telling others is for who may write.
        let may_replicate = matches!(spec.name, "pfcount" | "publish" | "spublish");
        if self.gets_no_data
            && (may_replicate || spec.flags.has(Flags::WRITE) || self.asks_for_data_of_mine(spec, args))
        {
            // The client may have missed a handover: the primary executes the script from its beginning.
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
                    // Slots move only with cluster mode on, where scripts have no other database.
                    self.published.flushed = Some(Flush::of(spec, self.txn.db()).and(self.published.flushed));
                }
                note(true);
                if self.txn.has_written() {
                    self.watch.note_write();
                }
                if called == Called::NeedsLanes {
                    return HostReply::Abandon;
                }
            }
            Handler::Session(command) => match about_member(command, args) {
                Some(answer) => self.ask(answer, spec, args, reply),
                None => self.without_data(command, args, reply),
            },
        }
        HostReply::Replied
    }

    fn permits(&mut self, args: &[&[u8]]) -> Option<bool> {
        let spec = args.first().and_then(|name| lookup(name))?;
        Some(self.rights.is_none_or(|rights| rights.permits(&Asked { spec, args, db: self.txn.db() })))
    }

    fn log(&mut self, level: u8, text: &str) {
        log(level, text);
    }

    fn tick(&mut self, memory_bytes: usize) -> Tick {
        let tick = self.watch.tick(self.txn, memory_bytes);
        self.is_abandoned |= tick == Tick::Abandon;
        tick
    }
}

type Answer = fn(&Call<'_>, &mut ReplyBuf);

/// What answers a command about the member, if a script may call it.
fn about_member(command: SessionCommand, args: &[&[u8]]) -> Option<Answer> {
    let is = |word: &[u8]| args.get(1).is_some_and(|given| given.eq_ignore_ascii_case(word));
    match command {
        // These lock a lane, and the script may hold it.
        SessionCommand::Cluster if is(b"countkeysinslot") || is(b"getkeysinslot") => None,
        SessionCommand::Cluster => Some(super::cluster::cluster),
        SessionCommand::Commandlog => Some(super::command_log::commandlog),
        SessionCommand::Info => Some(super::info::info),
        SessionCommand::Lastsave => Some(super::persistence::lastsave),
        SessionCommand::Slowlog => Some(super::command_log::slowlog),
        _ => None,
    }
}

/// What a script logs.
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

    /// Whether a key, or the channel of a shard, is at another member.
    fn asks_for_others(&self, spec: &CommandSpec, args: &[&[u8]]) -> bool {
        matches!(routing::slot_of(self.txn.db(), spec, args, true), Ok(Some(slot)) if !dispatch::is_mine(self.thread, slot))
    }

    fn publish(&mut self, scope: Scope, channel: &[u8], payload: &[u8], reply: &mut ReplyBuf) {
        let bytes = self.published.bytes.saturating_add(channel.len()).saturating_add(payload.len());
        if bytes > self.thread.shared.scripts.memory_bytes_max() {
            return reply.error("ERR not enough memory for what the script publishes");
        }
        let kind = match scope {
            Scope::Ring => Kind::Channel,
            Scope::Shard => Kind::ShardChannel,
        };
        reply.count(self.thread.shared.pubsub.subscribers(kind, channel));
        self.published.messages.push(Message::new(scope, channel, payload));
        self.published.bytes = bytes;
    }

    /// Answers a command as if a connection of its own asked.
    fn ask(&self, answer: Answer, spec: &'static CommandSpec, args: &[&[u8]], reply: &mut ReplyBuf) {
        let mut session = Session::new(Arc::clone(self.watch.client()), &self.thread.shared.acl);
        session.holds_lanes = true;
        let Moment { now, wall } = Moment::read();
        answer(&Call { thread: self.thread, session: &mut session, spec, args, now, wall }, reply);
    }

    fn without_data(&mut self, command: SessionCommand, args: &[&[u8]], reply: &mut ReplyBuf) {
        match (command, args) {
            (SessionCommand::Command, args) => super::command::command(args, reply),
            (SessionCommand::Ping, args) => super::ping(args, false, reply),
            (SessionCommand::Pubsub, args) => super::pubsub::pubsub(&self.thread.shared.pubsub, args, reply),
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

/// Scripts are executed where they can be left half-way. Breaks with what becomes of the request if this is not there.
pub(super) fn go_to_fiber(thread: &Thread, session: &mut Session, reply: &mut ReplyBuf) -> ControlFlow<RequestOutcome> {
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
            reply.error(dispatch::CROSS_SLOT);
            return RequestOutcome::Replied;
        }
    };
    if let Some(slot) = slot
        && !dispatch::is_mine(thread, slot)
    {
        return dispatch::send_to_primary(thread, call.session, slot, reply);
    }
    // Without a key, any slot of the shard leads to its primary.
    let leads_to = slot.or_else(|| dispatch::slot_of_primary(thread, call.now));
    let terms = (call.session.rights(&thread.shared), call.session.reader(reply.protocol()));
    let reads_at_copies = call.session.readonly && call.spec.flags.has(Flags::READONLY);
    let mut wanted = match Wanted::find(thread, call.spec, call.args, terms) {
        Ok(wanted) => wanted,
        Err(error) => {
            let may_ask_copies = reads_at_copies || slot.is_none() && call.asks_copy();
            let access = if may_ask_copies { Access::ReplicaRead } else { Access::Read };
            return refuse(call, &error, access, leads_to, reply);
        }
    };
    wanted.gets_no_data = wanted.keys.is_empty() && !reads_at_copies && call.asks_copy();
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
    // Dropped once its lanes are free.
    let (mut slices, client) = (Slices::new(&thread.shared), Arc::clone(&call.session.client));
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
        // Asked once more, so that the request is parked or redirected by what the gate says now.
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

/// Refuses a request whose script was not found, or is wrong. Only a member that may answer reads can say so: others may have dropped their scripts,
/// or not have received them yet.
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

/// A command of a transaction that runs a script, or is about scripts; what it publishes is added to what the transaction does.
pub(super) fn run_queued(
    thread: &Thread,
    queued: &Queued<'_>,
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
        match answer_or_change(thread, queued.args, reply) {
            Some(Change::Load { body, .. }) => script.load(body),
            Some(Change::Flush) => script.flush(),
            None => {}
        }
        return;
    }
    let terms = (rights, session.reader(reply.protocol()));
    let wanted = match Wanted::find(thread, queued.spec, queued.args, terms) {
        Ok(wanted) => wanted,
        Err(error) => return reply.error(&error),
    };
    let mut published = Published::default();
    let mut run = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        // What was queued before it has been executed: it comes to its end.
        wanted.run(thread, Watch::new(&session.client, slices, access, false), txn, &mut published, reply);
    };
    script.run(&wanted.call(), &mut run, reply);
    session.unpublished.append(&mut published.messages);
    session.flushed = published.flushed.map(|flush| flush.and(session.flushed)).or(session.flushed);
}

/// `SCRIPT LOAD|EXISTS|SHOW|FLUSH|KILL`.
pub(super) fn script(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let mark = reply.len();
    let Some(wanted) = answer_or_change(call.thread, call.args, reply) else { return RequestOutcome::Replied };
    let thread = call.thread;
    let engine = &thread.shared.engine;
    // A former primary has the next one run this client's scripts, so that one has to know them.
    if call.asks_copy() && detour_without_keys(thread, call.session).is_none() {
        // Clients tell every member, one after the other. What the shard knows is the primary's to say.
        if let Change::Load { body, .. } = wanted {
            engine.keep_script(body);
        }
        return RequestOutcome::Replied;
    }
    // Whether it is done is not known yet.
    reply.truncate(mark);
    change(call, reply, |ctx, reply| match wanted {
        Change::Load { id, body } => {
            reply.bulk(hex(&id).as_bytes());
            engine.load_script(body, ctx).into()
        }
        Change::Flush => {
            reply.ok();
            engine.flush_scripts(ctx).into()
        }
    })
}

/// What SCRIPT does to the bodies that are known.
enum Change<'a> {
    Load { id: ScriptId, body: &'a [u8] },
    Flush,
}

/// Writes the reply to SCRIPT, and says what is to be changed, if anything is.
fn answer_or_change<'a>(thread: &Thread, args: &'a [&'a [u8]], reply: &mut ReplyBuf) -> Option<Change<'a>> {
    let [_, subcommand, rest @ ..] = args else { return None };
    match (subcommand.to_ascii_uppercase().as_slice(), rest) {
        (b"LOAD", [body]) => {
            let id = script_id(body);
            if let Err(error) = thread.shared.engine.check_room_for_script(&id, body) {
                reply.error(error);
                return None;
            }
            let compiled = thread.scripts.interpreter().and_then(|interpreter| interpreter.compile(&id, body));
            if let Err(error) = compiled {
                reply.error(&error);
                return None;
            }
            reply.bulk(hex(&id).as_bytes());
            return Some(Change::Load { id, body });
        }
        (b"EXISTS", asked) => {
            reply.array(asked.len());
            for id in asked {
                let known = parse_id(id).is_some_and(|id| thread.shared.engine.script(&id).is_some());
                reply.integer(known.into());
            }
        }
        (b"SHOW", [id]) => match parse_id(id).and_then(|id| thread.shared.engine.script(&id)) {
            Some(body) => reply.bulk(&body),
            None => reply.error(NO_SCRIPT),
        },
        (b"FLUSH", rest) => {
            let is_mode = |mode: &[u8]| mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async");
            if matches!(rest, []) || matches!(rest, [mode] if is_mode(mode)) {
                reply.ok();
                return Some(Change::Flush);
            }
            reply.error("ERR SCRIPT FLUSH only support SYNC|ASYNC option");
        }
        (b"KILL", _) => kill(thread, reply),
        _ => super::client::write_help(
            "SCRIPT",
            &["EXISTS <sha1> [<sha1> ...]", "FLUSH [ASYNC|SYNC]", "KILL", "LOAD <script>", "SHOW <sha1>"],
            reply,
        ),
    }
    None
}

/// Ends the scripts and functions that take long.
pub(super) fn kill(thread: &Thread, reply: &mut ReplyBuf) {
    match thread.shared.scripts.kill() {
        Ok(()) => reply.ok(),
        Err(NotKilled::NoneRuns) => reply.error("NOTBUSY No scripts in execution right now."),
        Err(NotKilled::HasWritten) => reply.error(
            "UNKILLABLE Sorry the script already executed write commands against the dataset. You can either wait \
             the script termination or kill the server in a hard way using the SHUTDOWN NOSAVE command.",
        ),
    }
}

/// Changes the scripts or libraries that are known: a write like any other.
pub(super) fn change(
    call: &mut Call<'_>,
    reply: &mut ReplyBuf,
    execute: impl FnOnce(&Ctx<'_>, &mut ReplyBuf) -> dispatch::Gated,
) -> RequestOutcome {
    let moment = Moment { now: call.now, wall: call.wall };
    dispatch::gated(call.thread, call.session, Access::Write, None, moment, reply, execute)
}

fn parse_id(hex: &[u8]) -> Option<ScriptId> {
    let (pairs, []) = hex.as_chunks::<2>() else { return None };
    let mut id = ScriptId::default();
    if pairs.len() != id.len() {
        return None;
    }
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    for (byte, [high, low]) in id.iter_mut().zip(pairs) {
        *byte = digit(*high)? << 4 | digit(*low)?;
    }
    Some(id)
}

fn hex(id: &ScriptId) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}
