//! The proxy port: with cluster mode on, too, the whole cluster looks like one server there, for tools, load balancers and clients without cluster
//! support.
//!
//! Owns who executes a client's request: this member, if the request is about the connection; the primary of its slot; the primaries of several, among
//! which it is divided where that keeps its meaning; or one that it needs a connection of its own to. Data is never touched here, not even where this member has
//! it: so all requests of a client go by the same ways, and none overtakes another.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmaster_engine::{CommandSpec, Flags, Handler, Protocol, ReplyBuf, SessionCommand, slot_of_scan};
use ringmaster_replica::Mono;
use ringmaster_ring::{Database, Feature, Slot};
use ringmaster_runtime::env::boot_now;

use super::dispatch::{CROSS_SLOT, NO_RING};
use super::session::{RequestOutcome, Session};
use crate::net::requests::Requests;
use crate::proxy::agreed::ReplyMode;
use crate::proxy::exchange::{Caller, Exchange, Join, Part};
use crate::proxy::pinned::Detour;
use crate::proxy::pool::Pool;
use crate::proxy::pool::Terms;
use crate::routing::slot_of;
use crate::state::handovers::{lasts_for, note_ring};
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// It leads to a primary where any will do.
const ANY: Slot = Slot::FIRST;
const TOO_EARLY: &str =
    "ERR this port serves data once all members have a version that knows it: use port 6379 until then";
const REFUSED: &str = "ERR the member that has the data refuses this client: does it know the user?";
const HALF_A_PAIR: &str = "ERR wrong number of arguments for 'mset' command";
const COVERS_ALL: &str = "ERR this command covers all shards, and cannot be a part of a transaction on this port";
const WATCHES_SEVERAL: &str = "CROSSSLOT Keys that are watched have to be in one slot: give them the same {tag}";
const OF_SHARD: &str =
    "ERR channels of shards are not served on this port: use SUBSCRIBE, or a client with cluster support on port 6379";
const LISTENS: &str =
    "ERR this port needs another connection for what waits or is a transaction while this one is subscribed";
const TRACKS: &str = "ERR changes of keys are not told on this port: use a client with cluster support on port 6379";

/// Who executes a request.
enum Executor {
    /// This member: it is about the connection.
    Here,
    /// The primary of a slot, on a connection that clients share.
    Of(Slot),
    /// The same on a connection of its own, since it may take long, or leaves something behind.
    Alone(Slot),
    /// Several primaries.
    Parts(Vec<Part>, Join),
    /// Nobody: it would change nothing.
    Nobody,
    Refused(&'static str),
}

/// What a session remembers of the connections that it shares.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    caller: Option<Rc<Caller>>,
    terms: Option<Rc<Terms>>,
}

impl Shares {
    pub(crate) fn caller(&self) -> Option<&Rc<Caller>> {
        self.caller.as_ref()
    }

    /// How many bytes are held for requests under way.
    pub(crate) fn held_bytes(&self) -> usize {
        self.caller.as_ref().map_or(0, |caller| caller.held_bytes())
    }
}

/// Has other members execute a request of a client at the proxy port. None if this member is to do it.
pub(crate) fn execute_outside(
    thread: &Thread,
    session: &mut Session,
    (spec, args): (&'static CommandSpec, &[&[u8]]),
    reply: &mut ReplyBuf,
) -> Option<RequestOutcome> {
    let topology = thread.rings.newest();
    let executor = executor_of(session, spec, args, topology.as_deref());
    if let Executor::Here = executor {
        return None;
    }
    thread.shared.note_use(boot_now());
    let Some(topology) = topology else {
        reply.error(NO_RING);
        return Some(RequestOutcome::Replied);
    };
    if !topology.ring.has(Feature::Detours) || thread.shared.secrets.get().is_none() {
        reply.error(TOO_EARLY);
        return Some(RequestOutcome::Replied);
    }
    let may_change = [Flags::WRITE, Flags::SCRIPT, Flags::PUBSUB].into_iter().any(|flag| spec.flags.has(flag));
    let is_read = spec.flags.has(Flags::READONLY) || !may_change;
    let (parts, join) = match executor {
        Executor::Here => return None,
        Executor::Refused(error) => {
            reply.error(error);
            return Some(RequestOutcome::Replied);
        }
        Executor::Nobody => {
            reply.ok();
            return Some(RequestOutcome::Replied);
        }
        Executor::Alone(_) if session.detoured.take_refusal() => {
            reply.error(REFUSED);
            return Some(RequestOutcome::Replied);
        }
        Executor::Alone(_) if session.listens() => {
            reply.error(LISTENS);
            return Some(RequestOutcome::Replied);
        }
        Executor::Alone(slot) => return Some(RequestOutcome::Forward(Some(slot))),
        Executor::Of(slot) => {
            if !is_read {
                session.detoured.last = Some(slot);
            }
            (vec![part(slot, args, is_read)], Join::First)
        }
        Executor::Parts(parts, join) => (parts, join),
    };
    let terms = terms_of(session, reply.protocol());
    let caller = session.shares.caller.get_or_insert_with(|| {
        thread.counters.forwarded().add(1);
        Caller::new(Arc::clone(&session.client))
    });
    if !caller.goes_by(topology.ring.epoch, &terms) {
        return Some(RequestOutcome::Parked);
    }
    let exchange = Exchange::new(caller, &terms, parts, join);
    Pool::of_thread().send(thread, Some(&topology), &exchange);
    Some(RequestOutcome::Asked(exchange))
}

/// The terms of a client; the same as for the request before it, as a rule.
pub(crate) fn terms_of(session: &mut Session, protocol: Protocol) -> Rc<Terms> {
    let user = session.has_authenticated().then(|| session.full_user_name());
    let over_tls = session.client.over_tls.load(Ordering::Relaxed);
    let is_impatient = session.is_impatient;
    if let Some(terms) = &session.shares.terms
        && (terms.user.as_deref(), terms.protocol, terms.touches) == (user, protocol, session.touches)
        && terms.is_impatient == is_impatient
    {
        return Rc::clone(terms);
    }
    let terms = Terms { user: user.map(<[u8]>::to_vec), protocol, touches: session.touches, over_tls, is_impatient };
    Rc::clone(session.shares.terms.insert(Rc::new(terms)))
}

pub(crate) fn part(slot: Slot, args: &[&[u8]], is_read: bool) -> Part {
    let mut request = Requests::default();
    request.add(args);
    Part { slot, shard: None, request: request.into_wire(), is_read }
}

fn executor_of(session: &Session, spec: &'static CommandSpec, args: &[&[u8]], topology: Option<&Topology>) -> Executor {
    match spec.handler {
        Handler::Session(command) => executor_of_session(session, command, spec, args, topology),
        Handler::Data(_) if !spec.flags.has(Flags::READONLY) && !spec.flags.has(Flags::WRITE) => Executor::Here,
        Handler::Data(_) => match (spec.name, slot_of(session.db, spec, args, true)) {
            ("dbsize", _) => of_all(args, true, topology, Join::Sum),
            ("keys", _) => of_all(args, true, topology, Join::Chain),
            ("randomkey", _) => of_all(args, true, topology, Join::Any),
            ("flushall" | "flushdb", _) => of_all(args, false, topology, Join::First),
            ("scan", _) => Executor::Of(session.db.slot().or_else(|| slot_of_scan(args.get(1)?)).unwrap_or(ANY)),
            (_, Ok(slot)) if waits(spec, args) => Executor::Alone(slot.unwrap_or(ANY)),
            (_, Ok(slot)) => Executor::Of(slot.unwrap_or(ANY)),
            ("mget", Err(_)) => of_slots(args, 1, true, Join::Places),
            ("exists" | "touch", Err(_)) => of_slots(args, 1, true, |_| Join::Sum),
            ("del" | "unlink", Err(_)) => of_slots(args, 1, false, |_| Join::Sum),
            ("mset", Err(_)) if args.len().is_multiple_of(2) => Executor::Refused(HALF_A_PAIR),
            ("mset", Err(_)) => of_slots(args, 2, false, |_| Join::First),
            (_, Err(_)) => Executor::Refused(CROSS_SLOT),
        },
    }
}

fn executor_of_session(
    session: &Session,
    command: SessionCommand,
    spec: &CommandSpec,
    args: &[&[u8]],
    topology: Option<&Topology>,
) -> Executor {
    use SessionCommand::{
        Client, Eval, EvalRo, Evalsha, EvalshaRo, Exec, Fcall, FcallRo, Function, Info, Role, Script, Spublish,
        Ssubscribe, Wait, Watch,
    };
    let is = |word: &str| args.get(1).is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
    match command {
        Eval | EvalRo | Evalsha | EvalshaRo | Fcall | FcallRo | Spublish => match slot_of(session.db, spec, args, true)
        {
            // A script may take long, and everybody behind it on a shared connection would wait. Who listens has no other connection.
            Ok(slot) if spec.flags.has(Flags::SCRIPT) && !session.listens() => Executor::Alone(slot.unwrap_or(ANY)),
            Ok(slot) => Executor::Of(slot.unwrap_or(ANY)),
            Err(_) => Executor::Refused(CROSS_SLOT),
        },
        // Which of the members answers does not matter, as long as it is a primary: some clients write to no other server.
        Info | Role => Executor::Of(ANY),
        Script | Function if is("kill") => of_all(args, true, topology, Join::AnySuccess),
        Script if is("show") => of_all(args, true, topology, Join::AnySuccess),
        Script if is("exists") => of_all(args, true, topology, Join::Least),
        Script if is("load") || is("flush") => of_all(args, true, topology, Join::First),
        Function if ["load", "delete", "flush", "restore"].into_iter().any(is) => {
            of_all(args, false, topology, Join::First)
        }
        Function => Executor::Of(ANY),
        Wait => Executor::Alone(session.detoured.last.unwrap_or(ANY)),
        Exec => session.slot_of_transaction().map_or(Executor::Here, |slot| Executor::Alone(slot.unwrap_or(ANY))),
        Watch if session.is_queueing() => Executor::Here,
        // EXEC will fail.
        Watch if session.detoured.has_lost_watch() => Executor::Nobody,
        Watch => match (slot_of(session.db, spec, args, true), session.detoured.watched()) {
            (Ok(Some(slot)), watched) if watched.is_none_or(|watched| watched == slot) => Executor::Alone(slot),
            _ => Executor::Refused(WATCHES_SEVERAL),
        },
        Ssubscribe => Executor::Refused(OF_SHARD),
        Client if is("tracking") || is("caching") => Executor::Refused(TRACKS),
        _ => Executor::Here,
    }
}

/// Whether a request may wait for data.
fn waits(spec: &CommandSpec, args: &[&[u8]]) -> bool {
    // Without this option XREAD and XREADGROUP do not.
    let is_asked_to = || args.iter().any(|arg| arg.eq_ignore_ascii_case(b"block"));
    spec.may_block(args) && (!spec.name.starts_with("xread") || is_asked_to())
}

/// The whole request for the primary of each shard.
fn of_all(args: &[&[u8]], is_read: bool, topology: Option<&Topology>, join: Join) -> Executor {
    let shards = topology.into_iter().flat_map(|topology| &topology.ring.shards);
    let slots = shards.filter_map(|(id, shard)| Some((*id, shard.slots.first()?.first)));
    Executor::Parts(slots.map(|(id, slot)| Part { shard: Some(id), ..part(slot, args, is_read) }).collect(), join)
}

/// A part for each slot, with all of its keys. Each key has `step - 1` arguments behind it.
fn of_slots(args: &[&[u8]], step: usize, is_read: bool, join: impl FnOnce(Vec<Vec<usize>>) -> Join) -> Executor {
    let [name, keys @ ..] = args else { return Executor::Here };
    let mut slots: BTreeMap<Slot, (Vec<&[u8]>, Vec<usize>)> = BTreeMap::new();
    for (place, key) in keys.chunks(step).enumerate() {
        let slot = Slot::of_key(key.first().copied().unwrap_or_default());
        let (args, places) = slots.entry(slot).or_insert_with(|| (vec![*name], Vec::new()));
        args.extend_from_slice(key);
        places.push(place);
    }
    let (parts, places) = slots.into_iter().map(|(slot, (args, places))| (part(slot, &args, is_read), places)).unzip();
    Executor::Parts(parts, join(places))
}

/// The slot of a request that MULTI queues at the proxy port, or why it cannot be a part of a transaction.
pub(crate) fn slot_in_transaction(
    db: Database,
    spec: &CommandSpec,
    args: &[&[u8]],
) -> Result<Option<Slot>, &'static str> {
    match spec.name {
        "dbsize" | "keys" | "randomkey" | "flushall" | "flushdb" | "scan" | "script" | "function" => Err(COVERS_ALL),
        _ => slot_of(db, spec, args, true).map_err(|_| CROSS_SLOT),
    }
}

/// Whether the primary of a slot is to execute a request of a client that is connected here, by way of this member.
pub(crate) fn makes_detour(thread: &Thread, session: &Session, topology: &Topology, slot: Slot) -> bool {
    let (shared, now) = (&thread.shared, boot_now());
    let handovers = &shared.handovers;
    note_ring(thread, topology);
    let is_due = |at: Mono| {
        let has_failed = session.detoured.failed.is_some_and(|failed| failed >= at);
        !has_failed && now.since(at) < lasts_for(session.client.id)
    };
    // Without the members' secret the next primary could not know who the client is. And each detour takes the place of a client.
    let is_possible = || {
        let taken = shared.registry.count().saturating_add(handovers.under_way.load(Ordering::Relaxed));
        shared.secrets.get().is_some() && session.may_be_lent() && taken < thread.limits().connections_max
    };
    handovers.left(slot).is_some_and(is_due) && is_possible()
}

/// The slot that leads a request without keys to the next primary, if that is to execute it by way of this member.
pub(crate) fn detour_without_keys(thread: &Thread, session: &Session) -> Option<Slot> {
    let topology = thread.rings.newest()?;
    note_ring(thread, &topology);
    thread.shared.handovers.last_left().filter(|slot| makes_detour(thread, session, &topology, *slot))
}

impl Session {
    /// Prepares to forward the present request over a connection of its own. `is_watch`: that request is WATCH.
    pub(crate) fn detour(&self, thread: &Rc<Thread>, slot: Slot, is_watch: bool) -> Detour {
        // While requests are queued, the present one is EXEC.
        Detour::new(thread, &self.client, &self.detoured, (self.db, slot), is_watch || self.is_queueing())
    }

    /// Takes the connection back after a detour.
    pub(crate) fn come_back(&mut self, detour: Detour) {
        if detour.was_answered {
            if self.is_queueing() {
                // The first of them was EXEC.
                self.abort_transaction();
            }
            if self.reply_mode == ReplyMode::Skip {
                // This was the request without a reply.
                self.reply_mode = ReplyMode::On;
            }
        }
        self.detoured.come_back(detour);
    }
}
