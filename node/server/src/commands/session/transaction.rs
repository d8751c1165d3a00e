//! MULTI, EXEC, DISCARD, WATCH: requests that are queued and then executed as one.
//!
//! This file owns the queue. In cluster mode all of a transaction's keys are in one slot. If the member loses its role
//! before EXEC, the transaction is redirected as a whole. A read-only transaction can be rerun from its queue, like any
//! read.

mod early_commands;
pub(super) mod forwarded;
mod proxied;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use ringmaster_engine::{
    CommandSpec, Flags, Handler, LaneBusy, QueuedScript, ReplyBuf, SessionCommand, SuspendFn, TransactionHooks,
    TxnCommand, Watch, lookup, reserve_for,
};
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::{Database, ShardEpoch, Slot};
use ringmaster_runtime::env::boot_now;

use self::early_commands::{EarlySettings, precompute_replies};
use super::{Call, RequestOutcome, RerunKind, Session};
use crate::commands::counting::count_queued;
use crate::commands::diversion::Diversion;
use crate::commands::gated;
use crate::commands::logging::log_duration;
use crate::commands::moment::Moment;
use crate::commands::searching::Searcher;
use crate::net::requests::Requests;
use crate::routing;
use crate::state::acl::AccessRequest;
use crate::state::flush::{Flush, is_flush};
use crate::state::scripts::{BUSY, TimeSlices};
use crate::state::thread::Thread;
use crate::state::traffic::Execution;

const ABORTED: &str = "EXECABORT Transaction discarded because of previous errors.";
const TOO_LONG: &str = "ERR the transaction is longer than a client may keep here";

/// Approximate memory per watched key, in the session and in the key's lane.
const WATCH_BYTES: usize = 128;
/// A transaction with more commands than this is executed in time slices, so that other clients are served meanwhile.
const UNSLICED_COMMANDS_MAX: usize = 512;

/// The commands that EXEC will execute.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    commands: Vec<QueuedCommand>,
    /// The arguments of all commands, concatenated, and the end offset of each. There may be a million of them.
    args: Vec<u8>,
    ends: Vec<usize>,
    watches: Vec<Watch>,
    /// The database that a queued SELECT has chosen, if any.
    db: Option<Database>,
    /// The slot of the keys so far, and whether a key was in another one.
    slot: Option<Slot>,
    crosses_slots: bool,
    /// A request was refused instead of being queued, so EXEC will refuse the transaction.
    refused: bool,
}

#[derive(Debug)]
struct QueuedCommand {
    spec: &'static CommandSpec,
    /// The number of arguments.
    args: usize,
}

/// The keys that a connection watches.
#[derive(Debug, Default)]
pub(super) struct WatchedKeys {
    keys: Vec<Watch>,
    names: BTreeSet<(Database, Box<[u8]>)>,
    /// The total length of the keys' names, in bytes.
    name_bytes: usize,
    /// The shard's epoch when the first key was watched. Changes made in other epochs cannot be detected.
    epoch: ShardEpoch,
    /// Keys were watched at the migration source. The cluster may have cut over since.
    is_at_source: bool,
    /// Keys were watched at a former primary.
    is_lost: bool,
}

impl WatchedKeys {
    pub(super) fn held_bytes(&self) -> usize {
        self.keys.capacity().saturating_mul(WATCH_BYTES).saturating_add(self.name_bytes)
    }
}

impl Session {
    /// Whether requests are queued until EXEC.
    pub(crate) fn is_queueing(&self) -> bool {
        self.transaction.is_some()
    }

    /// The database in which a command that arrives now will run.
    pub(super) fn db_of(&self, spec: &CommandSpec) -> Database {
        let selected = self.transaction.as_ref().and_then(|transaction| transaction.db);
        selected.filter(|_| !is_immediate(spec)).unwrap_or(self.db)
    }

    /// The database that a request selects, if it is a SELECT that will succeed.
    fn selected_by(&self, thread: &Thread, spec: &CommandSpec, args: &[&[u8]]) -> Option<Database> {
        let selects = matches!(spec.handler, Handler::Session(SessionCommand::Select));
        thread.shared.engine.select(self.db, args.get(1).filter(|_| selects)?).ok()
    }

    /// Whether any queued command satisfies `predicate`.
    pub(crate) fn any_queued(&self, predicate: impl FnMut(TxnCommand<'_>) -> bool) -> bool {
        let Some(transaction) = &self.transaction else { return false };
        transaction.queued(&transaction.args()).into_iter().any(predicate)
    }

    /// The length of the open transaction's arguments.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.transaction.as_ref().map_or(0, |transaction| transaction.args.len())
    }

    /// Discards the transaction, because EXEC itself may not be executed.
    pub(crate) fn abort_transaction(&mut self) {
        drop(self.discard());
    }

    /// Makes EXEC refuse the transaction, because a request could not be queued.
    pub(crate) fn refuse_transaction(&mut self) {
        if let Some(transaction) = &mut self.transaction {
            transaction.refused = true;
        }
    }

    pub(super) fn is_watching(&self) -> bool {
        !self.watched.keys.is_empty() || self.watched.is_at_source || self.watched.is_lost
    }

    /// Whether the client has watched keys whose changes can no longer be detected.
    pub(crate) fn has_lost_watch(&self) -> bool {
        self.watched.is_lost || self.forwarding.has_lost_watch()
    }

    /// Makes the next EXEC return null, unless UNWATCH comes first.
    pub(super) fn lose_watch(&mut self) {
        self.watched.is_lost = true;
    }

    /// Ends the transaction and every watch.
    pub(super) fn discard(&mut self) -> Option<Box<Transaction>> {
        self.forwarding.end_watch();
        self.watched = WatchedKeys::default();
        self.client.info.watched.store(0, Ordering::Relaxed);
        self.client.info.multi.store(-1, Ordering::Relaxed);
        self.transaction.take()
    }
}

impl Transaction {
    /// MULTI and the requests that were queued since.
    pub(super) fn as_requests(&self) -> Requests {
        let mut requests = Requests::default();
        requests.add(&[b"MULTI"]);
        if self.refused {
            // It lacks its argument, so the other member refuses the transaction too.
            requests.add(&[b"ECHO"]);
        } else {
            self.queued(&self.args()).iter().for_each(|queued| requests.add(queued.args));
        }
        requests
    }

    pub(super) fn is_refused(&self) -> bool {
        self.refused
    }

    /// Whether the transaction can be forwarded while the connection stays on this member.
    fn can_forward(&self) -> bool {
        self.watches.is_empty() && self.is_stateless()
    }

    /// Whether the transaction leaves the connection's state unchanged.
    fn is_stateless(&self) -> bool {
        self.commands.iter().all(|command| match command.spec.handler {
            Handler::Data(_) | Handler::Session(SessionCommand::Ping | SessionCommand::Publish) => true,
            Handler::Session(_) => command.spec.flags.has(Flags::SCRIPT),
        })
    }

    /// Whether the transaction runs in time slices, because it is long or has scripts.
    fn is_sliced(&self) -> bool {
        self.commands.len() > UNSLICED_COMMANDS_MAX
            || self.commands.iter().any(|command| command.spec.flags.has(Flags::SCRIPT))
    }

    fn push(&mut self, spec: &'static CommandSpec, args: &[&[u8]]) {
        for arg in args {
            reserve_for(&mut self.args, arg.len());
            self.args.extend_from_slice(arg);
            self.ends.push(self.args.len());
        }
        self.commands.push(QueuedCommand { spec, args: args.len() });
    }

    /// How many bytes the transaction holds.
    pub(super) fn held_bytes(&self) -> usize {
        let Self { commands, args, ends, watches, db: _, slot: _, crosses_slots: _, refused: _ } = self;
        let fixed = commands.capacity() * size_of::<QueuedCommand>() + ends.capacity() * size_of::<usize>();
        args.capacity().saturating_add(fixed).saturating_add(watches.capacity() * WATCH_BYTES)
    }

    /// The arguments of all commands, as one list.
    fn args(&self) -> Vec<&[u8]> {
        let mut start = 0;
        let arg = |end: &usize| self.args.get(std::mem::replace(&mut start, *end)..*end).unwrap_or_default();
        self.ends.iter().map(arg).collect()
    }

    /// Splits the result of [`args`](Self::args) into commands.
    fn queued<'a>(&self, args: &'a [&'a [u8]]) -> Vec<TxnCommand<'a>> {
        let mut rest = args;
        let queued = |command: &QueuedCommand| {
            let (args, tail) = rest.split_at_checked(command.args).unwrap_or_default();
            rest = tail;
            TxnCommand { spec: command.spec, args }
        };
        self.commands.iter().map(queued).collect()
    }
}

/// Whether a command that comes after MULTI is executed at once instead of being queued.
pub(crate) fn is_immediate(spec: &CommandSpec) -> bool {
    use SessionCommand::{Discard, Exec, Multi, Quit, Reset, Watch};
    matches!(spec.handler, Handler::Session(Discard | Exec | Multi | Quit | Reset | Watch))
}

/// Queues a request until EXEC.
pub(crate) fn queue_command(
    thread: &Thread,
    session: &mut Session,
    spec: &'static CommandSpec,
    args: &[&[u8]],
    moment: Moment,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    let refused = match check_queueable(thread, session, spec, args, moment, reply) {
        ControlFlow::Continue(slot) => {
            let selected = session.selected_by(thread, spec, args);
            let Some(transaction) = &mut session.transaction else { return RequestOutcome::Replied };
            let added: usize = args.iter().map(|arg| arg.len()).sum();
            if transaction.held_bytes().saturating_add(added) <= thread.limits().query_bytes_max {
                transaction.crosses_slots |=
                    slot.is_some_and(|slot| transaction.slot.is_some_and(|other| other != slot));
                transaction.crosses_slots |= session.peer.at_proxy_port
                    && slot.is_none()
                    && routing::slot_of(session.db, spec, args, true).is_err();
                transaction.slot = transaction.slot.or(slot);
                transaction.db = selected.or(transaction.db);
                transaction.push(spec, args);
                let count = i64::try_from(transaction.commands.len()).unwrap_or(i64::MAX);
                session.client.info.multi.store(count, Ordering::Relaxed);
                reply.simple("QUEUED");
                return RequestOutcome::Replied;
            }
            reply.error(TOO_LONG);
            RequestOutcome::Replied
        }
        ControlFlow::Break(refused) => refused,
    };
    session.refuse_transaction();
    refused
}

/// Checks whether a request can be queued. Continues with the slot of its keys, or writes an error and breaks.
fn check_queueable(
    thread: &Thread,
    session: &Session,
    spec: &'static CommandSpec,
    args: &[&[u8]],
    moment: Moment,
    reply: &mut ReplyBuf,
) -> ControlFlow<RequestOutcome, Option<Slot>> {
    let refuse = |error: &str, reply: &mut ReplyBuf| {
        reply.error(error);
        ControlFlow::Break(RequestOutcome::Replied)
    };
    if spec.flags.has(Flags::NO_MULTI) {
        return refuse(&not_in_a_transaction(spec), reply);
    }
    // The reply of EXEC could not express what CLIENT REPLY does to the replies of the queued commands.
    if let [_, subcommand, ..] = args
        && spec.name == "client"
        && subcommand.eq_ignore_ascii_case(b"reply")
    {
        return refuse("ERR Command 'client|reply' not allowed inside a transaction", reply);
    }
    if session.peer.at_proxy_port {
        return match proxied::slot_to_queue(&thread.shared.stored_settings, session.db, spec, args) {
            Ok(slot) => ControlFlow::Continue(slot),
            Err(error) => refuse(error, reply),
        };
    }
    let Ok(slot) = routing::slot_of(session.db, spec, args, thread.config.cluster_mode) else {
        return refuse(routing::CROSS_SLOT, reply);
    };
    let (Some(at), Some(access)) = (slot, gated::access_of(spec, session, thread.config.cluster_mode)) else {
        return ControlFlow::Continue(slot);
    };
    // This is only an early check, which EXEC repeats. If the role is about to change, EXEC waits for the change.
    let served_here =
        routing::is_own_slot(thread, at) && thread.shared.gate.may_execute(access, moment.now) != Admission::Elsewhere;
    if served_here {
        return ControlFlow::Continue(slot);
    }
    match Diversion::to_primary(thread, session, at) {
        Diversion::Park | Diversion::Forward(_) => ControlFlow::Continue(slot),
        refusal => ControlFlow::Break(refusal.apply(thread, reply)),
    }
}

fn not_in_a_transaction(spec: &CommandSpec) -> String {
    format!("ERR Command '{}' not allowed inside a transaction", spec.name)
}

pub(super) fn multi(call: &mut Call<'_>, reply: &mut ReplyBuf) {
    if call.session.is_queueing() {
        call.session.refuse_transaction();
        return reply.error(&not_in_a_transaction(call.spec));
    }
    call.session.transaction = Some(Box::default());
    call.session.client.info.multi.store(0, Ordering::Relaxed);
    reply.ok();
}

pub(super) fn discard(call: &mut Call<'_>, reply: &mut ReplyBuf) {
    if !call.session.is_queueing() {
        return reply.error("ERR DISCARD without MULTI");
    }
    drop(call.session.discard());
    reply.ok();
}

/// `WATCH key…`.
pub(super) fn watch(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    if call.session.is_queueing() {
        call.session.refuse_transaction();
        reply.error(&not_in_a_transaction(call.spec));
        return RequestOutcome::Replied;
    }
    let thread = call.thread;
    let Ok(slot) = routing::slot_of(call.session.db, call.spec, call.args, thread.config.cluster_mode) else {
        return Diversion::Refuse(routing::CROSS_SLOT).apply(thread, reply);
    };
    if let Some(slot) = slot {
        let verdict = routing::admission(thread, Some(slot), Access::Read, call.now);
        if !routing::is_own_slot(thread, slot) || verdict == Admission::Elsewhere {
            // Keys have to be watched by the connection that executes the transaction.
            let diversion = match call.session.peer.is_forwarded {
                true => Diversion::to_primary(thread, call.session, slot),
                false => Diversion::redirect(thread, &call.session.client, slot),
            };
            return diversion.apply(thread, reply);
        }
        if verdict == Admission::Park {
            return RequestOutcome::Parked;
        }
    } else {
        match thread.shared.gate.may_execute(Access::Read, call.now) {
            Admission::Elsewhere => {
                return Diversion::elsewhere(thread, call.session, None, Access::Read).apply(thread, reply);
            }
            Admission::Park => return RequestOutcome::Parked,
            Admission::Yes | Admission::Refused => {}
        }
    }
    // The epoch is read before the keys are watched. If it changes in between, EXEC fails rather than succeeds.
    let epoch = thread.shared.gate.ticket(Access::Read).epoch;
    let db = call.session.db;
    let watched = &mut call.session.watched;
    if watched.keys.is_empty() {
        watched.epoch = epoch;
    }
    let registered = call.args.iter().skip(1).try_for_each(|key| {
        let name = (db, Box::from(*key));
        if !watched.names.contains(&name) {
            watched.keys.push(thread.shared.engine.watch(db, key, call.wall)?);
            watched.names.insert(name);
            // The name is stored twice: here and in the key's lane.
            watched.name_bytes += 2 * key.len();
        }
        Ok(())
    });
    call.session.client.info.watched.store(watched.keys.len(), Ordering::Relaxed);
    match registered {
        Ok(()) => reply.ok(),
        Err(LaneBusy) if thread.shared.scripts.are_busy() => reply.error(BUSY),
        // The next attempt continues with the remaining keys.
        Err(LaneBusy) => return RequestOutcome::Parked,
    }
    RequestOutcome::Replied
}

pub(super) fn unwatch(call: &mut Call<'_>, reply: &mut ReplyBuf) {
    call.session.forwarding.end_watch();
    call.session.watched = WatchedKeys::default();
    call.session.client.info.watched.store(0, Ordering::Relaxed);
    reply.ok();
}

/// `EXEC`. Ends the transaction and its watches, unless the request is forwarded or has to be retried.
pub(super) fn exec(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let Some(transaction) = &call.session.transaction else {
        reply.error("ERR EXEC without MULTI");
        return RequestOutcome::Replied;
    };
    let watches_epoch = (!call.session.watched.keys.is_empty()).then_some(call.session.watched.epoch);
    let epoch = call.thread.shared.gate.ticket(Access::Read).epoch;
    if transaction.refused || transaction.crosses_slots || call.session.peer.at_proxy_port {
        match call.session.proxy_error(call.thread, transaction).filter(|_| call.session.peer.at_proxy_port) {
            _ if transaction.refused => reply.error(ABORTED),
            Some(error) => reply.error(error),
            None if transaction.crosses_slots => reply.error(routing::CROSS_SLOT),
            // At the proxy port, a valid transaction gets here only if the state of its WATCH was lost, so a key may
            // have changed.
            None => reply.null_array(),
        }
        drop(call.session.discard());
        return RequestOutcome::Replied;
    }
    let WatchedKeys { is_at_source, is_lost, .. } = call.session.watched;
    let is_lost_elsewhere = call.session.request.name.is_some_and(|name| name.has_lost_watch);
    // The member lost its role, or the cluster has cut over. It is unknown whether a watched key changed meanwhile.
    let is_lost = is_at_source || is_lost || is_lost_elsewhere || watches_epoch.is_some_and(|watched| watched != epoch);
    if is_lost && call.session.request.is_in_doubt() {
        // A receipt takes precedence.
        call.session.watched.keys = vec![Watch::lost(transaction.slot.unwrap_or(Slot::FIRST))];
    } else if is_lost {
        reply.null_array();
        drop(call.session.discard());
        return RequestOutcome::Replied;
    }
    let Some(mut transaction) = call.session.transaction.take() else { return RequestOutcome::Replied };
    transaction.watches.append(&mut call.session.watched.keys);
    let transaction: Rc<Transaction> = Rc::from(transaction);
    let moment = call.moment();
    let outcome = execute(call.thread, call.session, &transaction, true, moment, reply);
    let outcome = match outcome {
        RequestOutcome::Forward(Some(slot)) if !transaction.can_forward() => {
            Diversion::redirect(call.thread, &call.session.client, slot).apply(call.thread, reply)
        }
        outcome => outcome,
    };
    match outcome {
        RequestOutcome::Parked | RequestOutcome::Forward(_) => {
            // The execution only borrowed the transaction, so there is no other reference to it.
            if let Ok(mut transaction) = Rc::try_unwrap(transaction) {
                call.session.watched.keys.append(&mut transaction.watches);
                call.session.transaction = Some(Box::new(transaction));
            }
        }
        _ => drop(call.session.discard()),
    }
    outcome
}

/// Executes a transaction, for the first time or again.
pub(crate) fn execute(
    thread: &Thread,
    session: &mut Session,
    transaction: &Rc<Transaction>,
    first_time: bool,
    moment: Moment,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    let is_long = transaction.commands.len() > UNSLICED_COMMANDS_MAX;
    if transaction.is_sliced()
        && let ControlFlow::Break(outcome) = super::script::require_fiber(thread, session, reply)
    {
        return outcome;
    }
    let cluster_mode = thread.config.cluster_mode;
    let args = transaction.args();
    let mut queued = transaction.queued(&args);
    let accesses = queued.iter().filter_map(|queued| match queued.changes_scripts() {
        true => Some(Access::Write),
        false => gated::access_of(queued.spec, session, cluster_mode),
    });
    // The strictest access of all commands: a transaction that writes is executed at a primary or nowhere.
    let access = accesses.fold(Access::ReplicaRead, |strictest, access| match (strictest, access) {
        (Access::Write, _) | (_, Access::Write) => Access::Write,
        (Access::Read, _) | (_, Access::Read) => Access::Read,
        _ => Access::ReplicaRead,
    });
    if let Some(slot) = transaction.slot
        && !routing::is_own_slot(thread, slot)
    {
        return Diversion::to_primary(thread, session, slot).apply(thread, reply);
    }
    if access == Access::ReplicaRead
        && let Some(diversion) = Diversion::of_slow_reads(thread, session, transaction.slot, &queued, moment)
    {
        return diversion.apply(thread, reply);
    }
    if session.is_tracked() {
        for TxnCommand { spec, args } in &queued {
            session.track_reads(thread, (spec, args), reply.protocol(), false);
        }
    }
    let denials = recheck_permissions(thread, session, &mut queued);
    let rights = session.rights(&thread.shared.acl);
    // A watched key that has changed stays changed, so no command of this transaction will be executed.
    let has_watch_failed = transaction.watches.iter().any(|watch| watch.has_changed(moment.wall));
    let mut settings = EarlySettings::new(thread);
    let precomputed = if has_watch_failed {
        Vec::new()
    } else {
        precompute_replies(thread, session, &queued, (denials, &mut settings), moment, reply)
    };
    settings.hold_back();
    let mut precomputed = precomputed.into_iter();
    session.pending_messages.clear();
    let engine = &thread.shared.engine;
    // `slices` must be dropped only after the transaction's lanes have been released.
    let slices = RefCell::new(TimeSlices::new(&thread.shared));
    let mark = reply.len();
    let began = boot_now();
    let mut times = Vec::new();
    let mut db = session.db;
    let searcher = Searcher::new(&thread.shared, session);
    let outcome = gated::run_gated_with_session(
        thread,
        session,
        access,
        transaction.slot,
        moment,
        reply,
        |ctx, session, reply| {
            let ctx = &searcher.add_to(ctx);
            session.request.in_transaction = true;
            let session = RefCell::new(session);
            let mut session_fn = |queued: &TxnCommand<'_>, reply: &mut ReplyBuf| {
                let session = &mut **session.borrow_mut();
                match precomputed.next()? {
                    Some(answer) => reply.raw(&answer),
                    None => run_session_command(thread, session, queued, moment, reply),
                }
                Some(session.db)
            };
            let mut script_fn = |script: QueuedScript<'_, '_>, queued: &TxnCommand<'_>, reply: &mut ReplyBuf| {
                let session = &mut **session.borrow_mut();
                let slices = &mut *slices.borrow_mut();
                super::script::run_queued(thread, queued, script, (access, rights.clone()), slices, session, reply);
            };
            let mut yield_now = |before_yield: &mut dyn FnMut()| {
                let mut slices = slices.borrow_mut();
                if slices.is_over(boot_now()) {
                    before_yield();
                    // A transaction that has started always runs to completion, whatever is waiting for it.
                    slices.suspend();
                }
            };
            let yield_now: Option<SuspendFn<'_>> = if is_long { Some(&mut yield_now) } else { None };
            let logs = &thread.shared.command_logs;
            let traffic = &thread.shared.traffic;
            let mut on_command_done = |index: usize, replied: &[u8]| {
                let is_timed = logs.times_all() || traffic.has_slot_stats();
                let took =
                    if is_timed { Some(thread.stopwatch.precise_lap(began)) } else { thread.stopwatch.lap(began) };
                if let Some(&TxnCommand { spec, args }) = queued.get(index).filter(|_| first_time) {
                    let db = session.borrow().db;
                    count_queued(thread, db, args, replied);
                    if traffic.is_observed() {
                        let reply_bytes = replied.len();
                        traffic.count(engine, Execution { db, spec, args, reply_bytes, took });
                    }
                }
                times.extend(took.filter(|took| logs.wants(*took)).map(|took| (index, took)));
                settings.turns_events_on(index)
            };
            let mut parts = TransactionHooks {
                session: &mut session_fn,
                script: Some(&mut script_fn),
                suspend: yield_now,
                on_reply: Some(&mut on_command_done),
            };
            let executed = engine.execute_transaction_with(&queued, &transaction.watches, ctx, &mut parts, reply);
            session.into_inner().request.in_transaction = false;
            executed.into()
        },
    );
    settings.release();
    for (index, took) in times {
        if let Some(TxnCommand { spec, args }) = queued.get(index) {
            log_duration(thread, &session.client, (spec, args), took, moment);
        }
    }
    let messages = std::mem::take(&mut session.pending_messages);
    let mut flushed = session.request.flushed.take();
    for TxnCommand { spec, args } in &queued {
        db = session.selected_by(thread, spec, args).unwrap_or(db);
        if is_flush(spec, args) {
            flushed = Some(Flush::of(spec, db).and(flushed));
        }
    }
    let replied = reply.as_bytes().get(mark..).unwrap_or_default();
    if first_time && replied.starts_with(b"*") && !replied.starts_with(b"*-1") {
        session.request.flushed = flushed;
        session.publish_all(thread, messages, &outcome);
    }
    if session.is_tracked() && !matches!(outcome, RequestOutcome::Parked) {
        for TxnCommand { spec, args } in &queued {
            session.track_reads(thread, (spec, args), reply.protocol(), true);
        }
    }
    match outcome {
        RequestOutcome::Gated { ticket, after, rerun: Some(RerunKind::Request) } => {
            RequestOutcome::Gated { ticket, after, rerun: Some(RerunKind::Transaction(Rc::clone(transaction))) }
        }
        outcome => outcome,
    }
}

/// Checks the queued commands of a restricted user again, because the users may have changed since they were queued.
/// Replaces each denied command with PING, which touches no data. Returns the errors for those commands, by index.
fn recheck_permissions<'a>(
    thread: &Thread,
    session: &mut Session,
    queued: &mut [TxnCommand<'a>],
) -> BTreeMap<usize, String> {
    let mut denials = BTreeMap::new();
    if session.identity.is_unrestricted(&thread.shared.acl) {
        return denials;
    }
    let Some(ping) = lookup(b"ping") else { return denials };
    let mut db = session.db;
    for (at, queued) in queued.iter_mut().enumerate() {
        let TxnCommand { spec, args } = *queued;
        if let Some(denial) = session.denial_at_exec(&thread.shared, &AccessRequest { spec, args, db }) {
            denials.insert(at, denial);
            queued.spec = ping;
        } else {
            db = session.selected_by(thread, spec, args).unwrap_or(db);
        }
    }
    denials
}

/// Executes a transaction's session command that does not involve scripts.
fn run_session_command(
    thread: &Thread,
    session: &mut Session,
    &TxnCommand { spec, args }: &TxnCommand<'_>,
    Moment { now, wall }: Moment,
    reply: &mut ReplyBuf,
) {
    let Handler::Session(command) = spec.handler else { return };
    let outcome = Call { thread, session: &mut *session, spec, args, now, wall }.run(command, reply);
    // WAIT and WAITAOF do not wait in a transaction.
    match outcome {
        RequestOutcome::WaitReplicas { copies, disks: Some(disks), .. } => {
            disks.try_reply(thread, copies, true, reply);
        }
        RequestOutcome::WaitReplicas { copies, .. } => {
            reply.count(super::replicas_with_write(thread, session.last_write, copies));
        }
        _ => {}
    }
}
