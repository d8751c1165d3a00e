//! Blocking commands during a migration. Such a command is sent to the source repeatedly with a short timeout (a
//! slice), and is dispatched again after each slice. So neither a handover nor the pause before a cut-over has to
//! cancel it.

use std::rc::Rc;
use std::time::Duration;

use ringmaster_engine::{Flags, Protocol, TxnCommand, parse_int};
use ringmaster_replica::Mono;
use ringmaster_ring::{Database, SlotRange};

use super::{own_slots, send, translate};
use crate::commands::diversion::Diversion;
use crate::commands::session::replication::configured_replicas;
use crate::commands::session::{Call, RequestOutcome, parse};
use crate::proxy::pinned::time_left::{Unit, timeout_of};
use crate::proxy::proxied::ProxiedRequest;
use crate::proxy::source::relay::Operation;
use crate::proxy::source::request::Request;
use crate::proxy::source::waits::{ReplicaWait, SLICE};
use crate::state::following::Permit;

/// Some servers round a timeout of one millisecond down to 0, which means no timeout.
const SLICE_MIN: Duration = Duration::from_millis(2);
const NEGATIVE: &str = "ERR timeout is negative";

/// A request that stays at the front of its connection until the source has replied.
#[derive(Debug)]
pub(crate) struct SourceWait {
    pub(crate) proxied: Rc<ProxiedRequest>,
    pub(crate) next: NextStep,
}

/// What to do with the source's reply, unless it is an error.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NextStep {
    Reply,
    /// If the reply is null, dispatch the request again until its deadline.
    Repeat {
        deadline: Option<Mono>,
        is_read: bool,
    },
    /// The reply is a rewritten request. Dispatch it instead of the original.
    Replace,
    /// The reply belongs to a transaction that selects this database.
    Select(Database),
}

pub(super) struct Timeout {
    /// The index of the timeout among the arguments.
    index: usize,
    unit: Unit,
    /// `None` if the command waits forever.
    duration: Option<Duration>,
}

/// Parses the timeout of a blocking request. `None` if the request does not block.
pub(super) fn parse_timeout(call: &Call<'_>) -> Result<Option<Timeout>, &'static str> {
    let Some((index, unit)) = timeout_of(call.args).filter(|_| call.spec.flags.has(Flags::BLOCKING)) else {
        return Ok(None);
    };
    Ok(Some(Timeout { index, unit, duration: parse_duration(call.arg(index), unit)? }))
}

fn parse_duration(arg: &[u8], unit: Unit) -> Result<Option<Duration>, &'static str> {
    let seconds = match unit {
        Unit::Seconds => parse::<f64>(arg).ok_or("ERR timeout is not a float or out of range")?,
        Unit::Milliseconds => parse_int(arg).ok_or("ERR timeout is not an integer or out of range")? as f64 / 1_000.0,
    };
    let duration = Duration::try_from_secs_f64(seconds)
        .map_err(|_| if seconds < 0.0 { NEGATIVE } else { "ERR timeout is out of range" })?;
    Ok((seconds > 0.0).then_some(duration))
}

pub(super) fn send_slice(
    call: &mut Call<'_>,
    timeout: Timeout,
    permit: Permit,
    protocol: Protocol,
) -> Result<RequestOutcome, Diversion> {
    let Call { spec, args, now, .. } = *call;
    let streams = spec.keys_of(args).map_or(0, Iterator::count);
    let (operation, next) = if spec.name == "xread" && args.iter().rev().take(streams).any(|id| *id == b"$") {
        (
            Operation::ResolveStreamEnds { args: args.iter().map(|arg| arg.to_vec()).collect(), streams },
            NextStep::Replace,
        )
    } else {
        let duration = if call.session.request.may_wait {
            timeout.duration.unwrap_or(SLICE).clamp(SLICE_MIN, SLICE)
        } else {
            SLICE_MIN
        };
        let text = timeout.unit.format(duration.as_millis());
        let args: Vec<_> =
            args.iter().enumerate().map(|(at, arg)| if at == timeout.index { text.as_bytes() } else { arg }).collect();
        let mut request = Request { blocks_for: Some(duration), ..Request::default() };
        translate::append(call, TxnCommand { spec, args: &args }, protocol, &mut request)?;
        let next = NextStep::Repeat {
            deadline: timeout.duration.map(|duration| now.plus(duration)),
            is_read: !request.writes,
        };
        (Operation::Request(request), next)
    };
    Ok(RequestOutcome::AtSource(Box::new(SourceWait { proxied: send(call, operation, Some(permit), protocol), next })))
}

/// `WAIT replicas timeout-ms`.
pub(super) fn wait(call: &mut Call<'_>, protocol: Protocol) -> Result<RequestOutcome, Diversion> {
    let wanted = parse(call.arg(1)).ok_or("ERR value is not an integer or out of range")?;
    let deadline = parse_duration(call.arg(2), Unit::Milliseconds)?.map(|duration| call.now.plus(duration));
    let copies = call.topology().and_then(|topology| Some(topology.listed_members(topology.my_shard()?.0).count()));
    // A client of the proxy port may have written to any shard.
    let slots = if call.session.peer.is_proxied { vec![SlotRange::ALL] } else { own_slots(call) };
    let own_replicas = copies.unwrap_or(0).saturating_sub(1).min(configured_replicas(call.thread).max(wanted));
    let wait = ReplicaWait { slots, wanted, own_replicas, deadline };
    let proxied = send(call, Operation::Wait(wait), None, protocol);
    Ok(RequestOutcome::AtSource(Box::new(SourceWait { proxied, next: NextStep::Reply })))
}
