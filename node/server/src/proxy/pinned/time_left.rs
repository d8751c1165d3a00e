//! Shortens the timeout of a blocking request that is sent to the next primary, so that a handover does not restart it.
//!
//! The request's deadline is computed when it first arrives. When the request is sent, its timeout argument is replaced
//! with the remaining time.

use std::time::Duration;

use ringmaster_engine::{ParseLimits, ParseStatus, RequestParser, lookup};
use ringmaster_replica::Mono;

use crate::net::requests::Requests;

#[derive(Clone, Copy)]
pub(crate) enum Unit {
    Seconds,
    Milliseconds,
}

impl Unit {
    pub(crate) fn format(self, ms: u128) -> String {
        match self {
            Self::Seconds => format!("{}.{:03}", ms / 1_000, ms % 1_000),
            Self::Milliseconds => ms.to_string(),
        }
    }
}

/// The deadline of a request that blocks now. `None` if it does not block, or blocks forever.
pub(crate) fn end_of_wait(args: &[&[u8]], now: Mono) -> Option<Mono> {
    let (index, unit) = timeout_of(args)?;
    let timeout: f64 = std::str::from_utf8(args.get(index)?).ok()?.parse().ok()?;
    let seconds = if let Unit::Seconds = unit { timeout } else { timeout / 1_000.0 };
    let duration = Duration::try_from_secs_f64(seconds).ok().filter(|duration| !duration.is_zero())?;
    Some(now.plus(duration))
}

/// Rewrites the encoded `request` so that it times out at `until`. Returns `None` if it does not block.
pub(crate) fn with_deadline(until: Mono, now: Mono, request: &[u8], limits: &ParseLimits) -> Option<Requests> {
    let mut parser = RequestParser::new();
    let Ok(ParseStatus::Complete { .. }) = parser.advance(request, limits) else { return None };
    let mut args: Vec<&[u8]> = parser.args(request).collect();
    let (index, unit) = timeout_of(&args)?;
    // 0 would mean for ever.
    let left_ms = until.since(now).as_micros().div_ceil(1_000).max(1);
    let left = unit.format(left_ms);
    *args.get_mut(index)? = left.as_bytes();
    let mut request = Requests::default();
    request.add(&args);
    Some(request)
}

/// The index and the unit of a blocking request's timeout argument.
pub(crate) fn timeout_of(args: &[&[u8]]) -> Option<(usize, Unit)> {
    let spec = lookup(args.first()?)?;
    match spec.name {
        "blmove" | "blpop" | "brpop" | "brpoplpush" | "bzpopmax" | "bzpopmin" => {
            Some((args.len().checked_sub(1)?, Unit::Seconds))
        }
        "blmpop" | "bzmpop" => Some((1, Unit::Seconds)),
        "xread" | "xreadgroup" => {
            let mut at: usize = 1;
            loop {
                let len = match args.get(at)?.to_ascii_lowercase().as_slice() {
                    b"block" => return Some((at.saturating_add(1), Unit::Milliseconds)),
                    b"noack" => 1,
                    b"count" | b"claim" => 2,
                    b"group" => 3,
                    _ => return None,
                };
                at = at.saturating_add(len);
            }
        }
        _ => Some((spec.wait_option(args)?, Unit::Seconds)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The request as it is forwarded after it has waited for 1.5 s.
    fn later(request: &str) -> Option<String> {
        let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        let until = end_of_wait(&args, Mono::ZERO)?;
        let now = Mono::ZERO.plus(Duration::from_millis(1_500));
        let line = format!("{request}\r\n");
        let sent = with_deadline(until, now, line.as_bytes(), &ParseLimits::AUTHENTICATED)?;
        let sent = String::from_utf8(sent.wire().to_vec()).unwrap();
        Some(sent.lines().filter(|line| !line.starts_with(['*', '$'])).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_request_asks_for_the_time_that_is_left() {
        for (request, expected) in [
            ("BLPOP a b 30", Some("BLPOP a b 28.500")),
            ("brpoplpush a b 1.6", Some("brpoplpush a b 0.100")),
            ("BLMOVE a b LEFT LEFT 1", Some("BLMOVE a b LEFT LEFT 0.001")),
            ("BZMPOP 2 1 a MIN", Some("BZMPOP 0.500 1 a MIN")),
            ("XREAD COUNT 5 BLOCK 2000 STREAMS block 0", Some("XREAD COUNT 5 BLOCK 500 STREAMS block 0")),
            (
                "XREADGROUP GROUP block block CLAIM 9 NOACK BLOCK 2000 STREAMS s >",
                Some("XREADGROUP GROUP block block CLAIM 9 NOACK BLOCK 500 STREAMS s >"),
            ),
            ("XREAD STREAMS block 5", None),
            ("GETEX wait FILL 9 WAIT 2 BELOW 5", Some("GETEX wait FILL 9 WAIT 0.500 BELOW 5")),
            ("GETEX wait FILL 9", None),
            ("BLPOP a 0", None),
            ("BLPOP a x", None),
            ("BLPOP a -1", None),
            ("BLPOP a inf", None),
            ("LPOP a 5", None),
        ] {
            assert_eq!(later(request).as_deref(), expected, "{request}");
        }
    }
}
