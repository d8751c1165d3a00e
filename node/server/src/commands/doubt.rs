//! Handles requests that a lost member may have executed, and that a sidecar has offered again (ADR 0053).
//!
//! Such a request is *in doubt*. It gets the reply from its receipt, or is executed if it provably was not. Otherwise
//! its client is disconnected.

use ringmaster_engine::{CommandSpec, Flags, Handler, ReplyBuf, TxnCommand, Unresolved, lookup};
use ringmaster_ring::Feature;

use super::proxying::is_repeatable;
use super::session::{RequestOutcome, Session};
use crate::net::requests::split_requests;
use crate::proxy::naming::read_name;
use crate::proxy::upstream::UNANSWERABLE;
use crate::routing::scope::is_subscription_command;
use crate::state::refusals::Refusal;
use crate::state::thread::Thread;

/// The errors that every attempt of a request gets, or after which it is tried again.
const HARMLESS_ERRORS: [&[u8]; 4] = [b"-ERR wrong number", b"-ERR EXEC without MULTI", b"-CROSSSLOT", b"-THROTTLED"];

/// What it takes to offer a request again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Repeat {
    /// It changes nothing but its session.
    Freely,
    WithReceipt,
    Never,
}

/// The offset of the last request in `input` that needs a receipt, if `session` is about to execute that input again.
pub(crate) fn last_write(session: &Session, input: &[u8]) -> Result<Option<u64>, Refusal> {
    // Whether the open transaction writes, and whether it does anything that a stored reply would skip.
    let mut transaction = session.is_queueing().then_some((Repeat::Freely, false));
    let add = |(repeat, has_more): (Repeat, bool), request: TxnCommand<'_>| {
        (repeat.max(repeat_of(request)), has_more || !is_in_receipt(request.spec))
    };
    session.any_queued(|request| {
        transaction = transaction.map(|open| add(open, request));
        false
    });
    let mut last = None;
    for (offset, args) in split_requests(input) {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let Some(spec) = args.first().and_then(|name| lookup(name)) else { continue };
        let request = TxnCommand { spec, args: &args };
        let mut repeat = repeat_of(request);
        match spec.name {
            "multi" => transaction = transaction.or(Some((Repeat::Freely, false))),
            "discard" | "reset" => transaction = None,
            "exec" => {
                let (queued, has_more) = transaction.take().unwrap_or((Repeat::Freely, false));
                repeat = if queued == Repeat::WithReceipt && has_more { Repeat::Never } else { queued };
            }
            // A write after MULTI counts by itself too, since MULTI may have been refused.
            _ => transaction = transaction.map(|open| add(open, request)),
        }
        match repeat {
            Repeat::Freely => {}
            Repeat::WithReceipt => last = Some(offset),
            Repeat::Never => return Err(Refusal::Command),
        }
    }
    Ok(last)
}

fn repeat_of(request @ TxnCommand { spec, args }: TxnCommand<'_>) -> Repeat {
    let is_any = |words: &[&str]| {
        words.iter().any(|word| args.get(1).is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes())))
    };
    let is_harmless = match (spec.name, spec.handler) {
        // A flush may go on in other shards. After WAIT, the next primary would confirm writes that it has lost.
        ("flushall" | "flushdb" | "wait" | "waitaof" | "bgsave" | "debug" | "save" | "shutdown", _) => false,
        ("client", _) => !is_any(&["kill", "pause", "unblock", "unpause"]),
        ("script", _) => is_any(&["exists", "load"]),
        ("acl" | "commandlog" | "config" | "latency" | "slowlog", _) => {
            is_any(&["get", "getuser", "len", "list", "users", "whoami"])
        }
        // Subscribers may get a message twice around a crash in any case.
        ("publish" | "pubsub" | "spublish", _) => true,
        (_, Handler::Session(command)) if is_subscription_command(command) => true,
        _ if is_repeatable(request) => true,
        _ if is_in_receipt(spec) => return Repeat::WithReceipt,
        _ => false,
    };
    if is_harmless { Repeat::Freely } else { Repeat::Never }
}

/// Whether a stored reply can stand in for the command, because it changes only data or sends a message.
fn is_in_receipt(spec: &CommandSpec) -> bool {
    matches!(spec.handler, Handler::Data(_))
        || spec.flags.has(Flags::SCRIPT)
        || matches!(spec.name, "info" | "ping" | "publish" | "spublish" | "time" | "unwatch")
}

/// Takes the name of the next request from another member's marker. `None` if `args` are no such marker.
pub(super) fn take_marker(thread: &Thread, session: &mut Session, args: &[&[u8]]) -> Option<RequestOutcome> {
    let [word] = args else { return None };
    let is_from_member = session.peer.pooled.is_some() || session.peer.marks_replies && session.client.has_sidecar();
    let name = read_name(word).filter(|_| is_from_member)?;
    if !thread.shared.engine.has_feature(Feature::Receipts) {
        // The other member has a newer ring.
        return Some(RequestOutcome::Parked);
    }
    session.request.next_name = Some(name);
    Some(RequestOutcome::Replied)
}

/// Disconnects the client if a write in doubt was refused before its receipt was looked for. The error, which begins
/// at `mark`, would claim that the request was not executed.
#[cold]
pub(crate) fn distrust_error(
    thread: &Thread,
    session: &Session,
    outcome: RequestOutcome,
    (reply, mark): (&mut ReplyBuf, usize),
) -> RequestOutcome {
    let replied = reply.as_bytes().get(mark..).unwrap_or_default();
    let is_refusal = replied.starts_with(b"-") && !HARMLESS_ERRORS.iter().any(|error| replied.starts_with(error));
    if !is_refusal || !matches!(outcome, RequestOutcome::Replied) || session.is_queueing() {
        return outcome;
    }
    reply.truncate(mark);
    thread.shared.refusals.record(Refusal::Error);
    disconnect(session, reply)
}

#[cold]
pub(super) fn give_up(thread: &Thread, session: &Session, cause: Unresolved, reply: &mut ReplyBuf) -> RequestOutcome {
    match cause {
        // The client continues at another member.
        Unresolved::Superseded => {}
        Unresolved::Forgotten => thread.shared.refusals.record(Refusal::Forgotten),
        Unresolved::ReplyNotKept => thread.shared.refusals.record(Refusal::LongReply),
        Unresolved::Overtaken => thread.shared.refusals.record(Refusal::Overtaken),
    }
    disconnect(session, reply)
}

/// A shared connection is closed too, so that the client's later requests do not take effect without this one.
fn disconnect(session: &Session, reply: &mut ReplyBuf) -> RequestOutcome {
    if session.peer.is_forwarded {
        reply.raw(UNANSWERABLE);
    }
    RequestOutcome::Close
}
