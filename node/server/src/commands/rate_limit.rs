//! Rate limits of buckets: which requests count against the limit, and how long they are delayed.

use ringmaster_engine::{CommandSpec, Flags, Handler, SessionCommand};
use ringmaster_replica::Mono;

use super::session::{Peer, Session};
use crate::state::buckets::{BucketRates, NS_PER_MS, RateTurn};

/// Charges a request to the rate limit of the client's bucket, if any. Returns the delay if the request must wait. Call
/// this again when the request is retried.
pub(crate) fn delay_ms(rates: &BucketRates, session: &mut Session, spec: &CommandSpec, now: Mono) -> Option<u64> {
    let rate = rates.0.get(usize::from(session.identity.bucket()?.db.account()))?;
    let due = match std::mem::replace(&mut session.request.rate_turn, RateTurn::None) {
        RateTurn::At(due) => due,
        RateTurn::None if is_exempt(session.peer, spec) => return None,
        RateTurn::None => rate.take_turn(now, !session.peer.rejects_when_throttled),
    };
    let wait_ns = due.0.checked_sub(now.0).filter(|wait_ns| *wait_ns > 0)?;
    if !session.peer.rejects_when_throttled {
        session.request.rate_turn = RateTurn::At(due);
    }
    Some(wait_ns.div_ceil(NS_PER_MS))
}

/// Requests that set up a connection are exempt. A proxied request is charged at the member that executes it.
fn is_exempt(peer: Peer, spec: &CommandSpec) -> bool {
    match spec.handler {
        Handler::Session(SessionCommand::Exec | SessionCommand::Multi) => peer.needs_proxy(),
        Handler::Session(_) if spec.flags.has(Flags::SCRIPT) => peer.needs_proxy(),
        Handler::Session(command) => spec.flags.has(Flags::NO_AUTH) || command == SessionCommand::Client,
        Handler::Data(_) => peer.needs_proxy() && spec.accesses_data(),
    }
}

pub(crate) fn throttled_error(wait_ms: u64) -> String {
    format!("THROTTLED {wait_ms} ms until the bucket's rate allows another request")
}
