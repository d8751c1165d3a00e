//! `GETEX key FILL hold [BELOW ttl] [WAIT timeout]`: a read that issues a refill token, which permits one client to
//! store a value that it loads from the backing database. See `engine::refills` for the rules.

use std::time::Duration;

use super::blocking::timeout;
use super::options::is;
use super::{CommandError, CommandResult};
use crate::engine::{Txn, WaitSpec};
use crate::keyspace::Kind;
use crate::resp::ReplyBuf;
use crate::time::UnixMs;

/// Replies with the value and a token, each of which may be null.
pub(super) fn getex_fill(txn: &mut Txn<'_>, key: &[u8], options: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let FillOptions { hold_ms, below_ms, wait } = FillOptions::parse(options)?;
    let key = txn.key(key);
    let UnixMs(now_ms) = txn.now;
    reply.array(2);
    txn.count_next_lookup();
    let (is_absent, expires_soon) = match txn.entry(&key) {
        None => {
            reply.null();
            (true, false)
        }
        Some(entry) => {
            entry.value().with_string(|value| reply.bulk(value))?;
            (false, entry.expires_at().is_some_and(|at| at.0.saturating_sub(now_ms) < below_ms))
        }
    };
    if (is_absent || expires_soon)
        && let Some(token) = txn.issue_token(&key, UnixMs(now_ms.saturating_add(hold_ms)))
    {
        reply.bulk(token.to_string().as_bytes());
        return Ok(());
    }
    reply.null();
    if is_absent && let Some(timeout) = wait {
        txn.wait = Some(WaitSpec { kind: Kind::String, keys: 1..2, timeout, retry_args: None });
    }
    Ok(())
}

struct FillOptions {
    hold_ms: u64,
    below_ms: u64,
    /// `Some` if the caller waits for another client's refill. The inner value is the timeout, if there is one.
    wait: Option<Option<Duration>>,
}

impl FillOptions {
    fn parse(words: &[&[u8]]) -> Result<Self, CommandError> {
        let (pairs, []) = words.as_chunks::<2>() else { return Err(CommandError::Syntax) };
        let mut hold = None;
        let mut below = None;
        let mut wait = None;
        for [word, seconds] in pairs {
            let option = match () {
                () if is(word, "FILL") => &mut hold,
                () if is(word, "BELOW") => &mut below,
                () if is(word, "WAIT") => &mut wait,
                () => return Err(CommandError::Syntax),
            };
            if option.replace(*seconds).is_some() {
                return Err(CommandError::Syntax);
            }
        }
        Ok(Self {
            hold_ms: duration_ms(hold.ok_or(CommandError::Syntax)?)?,
            below_ms: below.map_or(Ok(0), duration_ms)?,
            wait: wait.map(timeout).transpose()?,
        })
    }
}

fn duration_ms(seconds: &[u8]) -> Result<u64, CommandError> {
    let duration = timeout(seconds).map_err(|_| CommandError::Other("ERR FILL and BELOW take seconds, 0 or more"))?;
    Ok(u64::try_from(duration.unwrap_or_default().as_millis()).unwrap_or(u64::MAX))
}
