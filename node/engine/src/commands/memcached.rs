//! `MC.GET`, `MC.TOUCH`, `MC.SET`, `MC.INCR` and `MC.DEL`: each executes a memcached command for one key on the key's
//! primary.
//!
//! The arguments are `key line [data [token]]`, where `line` is the client's command line and `token` turns a `set`
//! into a refill. The reply is one of: null, for a miss or a quiet command; a reply line, followed by the data for
//! `get`; or `[line, data, token]`, where the last two may be null.
//!
//! An item is a string with [`Marks`]: memcached's flags, stale bit and CAS value. Each write by these commands gives
//! the item a new CAS value, which is replicated with it. A string written by a Redis command has no stored CAS value,
//! and neither has an absent key. Their CAS value is derived from the key's refill tokens.

mod read;
mod write;

use super::options::is;
use super::{CommandError, CommandResult};
use crate::engine::{ItemKind, Token, Txn};
use crate::invariant::OrBug;
use crate::keyspace::{Extension, Key, Marks};
use crate::memcached::{Counter, LISTING_LINE, Line, Operation, Request, Verb, Words};
use crate::record::Change;
use crate::resp::ReplyBuf;
use crate::time::UnixMs;

/// The bit in [`Marks::bits`] that marks an item as stale. A stale item may be read while one client refills it.
const STALE: u8 = 1;

pub(crate) fn memcached(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [name, key, line, rest @ ..] = args else { return Err(CommandError::Syntax) };
    // Fast path for the most common request, which needs no parsing and only one key lookup.
    if *line == b"get" && rest.is_empty() && is(name, "mc.get") {
        return read::plain_get(txn, &txn.key(key), reply);
    }
    if *line == LISTING_LINE && is(name, "mc.get") {
        return read::list(txn, &txn.key(key), reply);
    }
    let operation = match Line::parse(line).request {
        Ok(Request::Keyed(operation)) => operation,
        Ok(Request::Retrieve { operation, keys }) if Words(keys).next().is_none() => operation,
        _ => return Err(CommandError::Syntax),
    };
    // The gate and the ACL check used the `MC.*` name, so the line must be a command of that kind.
    if !is(name, operation.command()) {
        return Err(CommandError::Syntax);
    }
    let key = txn.key(key);
    match (operation.verb, rest) {
        (Verb::Get, []) => read::get(txn, &key, &operation, reply),
        (Verb::Debug, []) => read::debug(txn, &key, &operation, reply),
        (Verb::Store, [data]) => write::store(txn, &key, &operation, (data, None), reply),
        (Verb::Store, [data, token]) => {
            let token = Token::parse(token).ok_or(CommandError::Syntax)?;
            write::store(txn, &key, &operation, (data, Some(token)), reply)
        }
        (Verb::Count, []) => write::incr_or_decr(txn, &key, &operation, reply),
        (Verb::Delete, []) => write::delete(txn, &key, &operation, reply),
        (Verb::Touch, []) => write::touch(txn, &key, &operation, reply),
        _ => Err(CommandError::Syntax),
    }
}

/// The metadata of a string, as memcached commands need it.
#[derive(Clone, Copy, Debug, Default)]
struct Item {
    marks: Marks,
    expires_at: Option<UnixMs>,
    len: usize,
    /// Whether the key has tags. Memcached clients cannot pass tags, so flushing a tag would not invalidate their
    /// refill.
    has_tags: bool,
}

impl Item {
    fn find(txn: &Txn<'_>, key: &Key<'_>) -> Result<Option<Self>, CommandError> {
        let Some(entry) = txn.peek(key) else { return Ok(None) };
        let len = entry.value().string_len().ok_or(CommandError::WrongType)?;
        let Extension { marks, tags } = entry.extension();
        Ok(Some(Self { marks, expires_at: entry.expires_at(), len, has_tags: !tags.is_empty() }))
    }

    fn is_stale(&self) -> bool {
        self.marks.bits & STALE != 0
    }

    fn cas(&self, txn: &mut Txn<'_>, key: &Key<'_>) -> u64 {
        if self.marks.cas == 0 { txn.ensure_token_cas(key, ItemKind::StoredItem) } else { self.marks.cas }
    }

    fn has_cas(&self, txn: &mut Txn<'_>, key: &Key<'_>, cas: u64) -> bool {
        if self.marks.cas == 0 { txn.token_cas(key, ItemKind::StoredItem) == Some(cas) } else { self.marks.cas == cas }
    }
}

fn count_stat(txn: &Txn<'_>, key: &Key<'_>, counter: Counter) {
    txn.engine.buckets.count_for_memcached(key.db, counter, key.hash);
}

/// The CAS value that a write gives to its item.
fn next_cas(txn: &Txn<'_>, key: &Key<'_>, operation: &Operation<'_>) -> u64 {
    operation.new_cas.unwrap_or_else(|| txn.new_cas(key))
}

fn is_expired(at: Option<UnixMs>, now: UnixMs) -> bool {
    at.is_some_and(|at| at <= now)
}

/// Changes an item's expiry. Extending the expiry invalidates nothing, so a refill in progress keeps its token.
fn expire(txn: &mut Txn<'_>, key: &Key<'_>, before: Option<UnixMs>, at: Option<UnixMs>) {
    let change = Change::Expire { at };
    match (before, at) {
        _ if is_expired(at, txn.now) => txn.apply(key, &Change::Del),
        _ if before == at => {}
        (_, None) => txn.apply_keeping_tokens(key, &change),
        (Some(before), Some(at)) if before < at => txn.apply_keeping_tokens(key, &change),
        _ => txn.apply(key, &change),
    }
}

/// Appends ` t` and the remaining seconds, rounded up, or -1 if the item does not expire.
fn push_ttl(line: &mut Vec<u8>, expires_at: Option<UnixMs>, now: UnixMs) {
    match expires_at {
        None => line.extend_from_slice(b" t-1"),
        Some(at) => push_number(line, b" t", seconds_until(at, now)),
    }
}

fn seconds_until(at: UnixMs, now: UnixMs) -> u64 {
    at.0.saturating_sub(now.0).div_ceil(1_000)
}

fn push_number(line: &mut Vec<u8>, prefix: &[u8], mut number: u64) {
    line.extend_from_slice(prefix);
    let start = line.len();
    loop {
        line.push(b'0' + (number % 10) as u8);
        number /= 10;
        if number == 0 {
            break;
        }
    }
    line.get_mut(start..).or_bug().reverse();
}

/// The status code of a meta reply: `VA` with the value's length if the client asked for the value, or else `HD`.
fn status_code(operation: &Operation<'_>, len: usize) -> Vec<u8> {
    let mut code = Vec::with_capacity(16);
    match operation.has(b'v') {
        true => push_number(&mut code, b"VA ", len as u64),
        false => code.extend_from_slice(b"HD"),
    }
    code
}
