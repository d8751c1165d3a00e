//! The memcached read commands: `get` and its variants, `mg` and `me`.

use super::{Item, code_of, expire, has_ended, push_number, push_ttl, seconds_until, tally};
use crate::commands::CommandResult;
use crate::engine::{Shown, Token, Txn};
use crate::keyspace::{Entry, Key, Marks};
use crate::memcached::{Counter, Operation, instant_of};
use crate::resp::{ReplyBuf, write_int};
use crate::time::UnixMs;

/// How long the client that received the `W` flag has the exclusive right to refill the key, unless `N` gives a time.
const HOLD_MS: u64 = 30_000;

/// A plain `get`, which changes nothing and returns no CAS value.
pub(super) fn plain_get(txn: &mut Txn<'_>, key: &Key<'_>, reply: &mut ReplyBuf) {
    let shown = txn.entry(key).and_then(|entry| {
        let (mut flags, mut len) = ([0; 20], [0; 20]);
        let flags = write_int(entry.marks().flags.into(), &mut flags);
        entry.value().with_string(|value| {
            let len = write_int(i64::try_from(value.len()).unwrap_or(i64::MAX), &mut len);
            reply.bulk_of([b"VALUE ", key.bytes, b" ", flags, b" ", len, b"\r\n", value]);
        })
    });
    tally(txn, key, if shown.is_some() { Counter::GetHits } else { Counter::GetMisses });
    if shown.is_none() {
        reply.null();
    }
}

pub(super) fn get(txn: &mut Txn<'_>, key: &Key<'_>, operation: &Operation<'_>, reply: &mut ReplyBuf) -> CommandResult {
    let now = txn.now;
    txn.count_next_lookup();
    let found = Item::find(txn, key);
    let counter = match (&found, operation.exptime) {
        (Ok(Some(_)), None) => Counter::GetHits,
        (Ok(Some(_)), Some(_)) => Counter::TouchHits,
        (_, Some(_)) if operation.meta.is_none() => Counter::TouchMisses,
        _ => Counter::GetMisses,
    };
    tally(txn, key, counter);
    let item = match found {
        Ok(Some(item)) => item,
        Ok(None) => {
            miss(txn, key, operation, reply);
            return Ok(());
        }
        // A key of another type counts as a miss, and cannot be refilled.
        Err(_) => {
            reply.null();
            return Ok(());
        }
    };
    // A client that sends the current CAS value already has the value, so omit it.
    let is_known = operation.compare.is_some_and(|cas| item.has_cas(txn, key, cas));
    let operation = if is_known { &operation.without(b'v') } else { operation };
    let idle_s = if operation.has(b'l') { idle_s(txn, key) } else { 0 };
    let mut expires_at = operation.exptime.map_or(item.expires_at, |exptime| instant_of(exptime, now));
    // If the touch expires the item, the item is returned one last time and then deleted.
    let is_last = has_ended(expires_at, now);
    if operation.exptime.is_some() && !is_last {
        expire(txn, key, item.expires_at, expires_at);
        // The bucket's limit may have shortened the expiry.
        expires_at = txn.peek(key).and_then(Entry::expires_at);
    }
    let (line, token) = if operation.meta.is_some() {
        let expiry_for = |letter| if operation.precedes_touch(letter) { item.expires_at } else { expires_at };
        let limit = operation.recache.and_then(|recache| instant_of(recache, now));
        let ends_soon = limit.is_some_and(|limit| expiry_for(b'R').is_some_and(|at| at < limit));
        let is_held = txn.is_refill_held(key);
        let held_until = UnixMs(now.0.saturating_add(HOLD_MS));
        let is_due = (item.is_stale() || ends_soon) && !item.has_tags;
        let token = if is_due { txn.give_token(key, held_until) } else { None };
        let shown = Item { expires_at: expiry_for(b't'), ..item };
        let mut line = describe(txn, key, operation, &shown, Some(idle_s));
        for (holds, flag) in [(is_held, b" Z"), (item.is_stale(), b" X"), (token.is_some(), b" W")] {
            if holds {
                line.extend_from_slice(flag);
            }
        }
        (line, token)
    } else {
        (value_line(txn, key, operation, &item), None)
    };
    let entry = if operation.has(b'u') { txn.peek(key) } else { txn.entry(key) };
    let shown = entry.and_then(|entry| entry.value().with_string(|value| give(operation, &line, value, token, reply)));
    if shown.is_none() {
        reply.null();
    }
    if is_last {
        txn.delete(key);
    }
    Ok(())
}

/// Replies to a miss. With the `N` flag, the client receives an empty item. That item is not stored: it exists only as
/// the key's refill tokens.
fn miss(txn: &mut Txn<'_>, key: &Key<'_>, operation: &Operation<'_>, reply: &mut ReplyBuf) {
    let Some(vivify) = operation.vivify else {
        if operation.exptime.is_some() {
            txn.void_tokens(key);
        }
        return reply.null();
    };
    let held_until = instant_of(vivify, txn.now).unwrap_or(UnixMs(txn.now.0.saturating_add(HOLD_MS)));
    let token = txn.give_token(key, held_until);
    if let Some(cas) = token.and(operation.new_cas) {
        txn.choose_cas_of_tokens(key, cas);
    }
    let marks = Marks { cas: txn.give_cas_of_tokens(key, Shown::EmptyItem), ..Marks::default() };
    let empty = Item { marks, expires_at: txn.refill_held_until(key), ..Item::default() };
    let mut line = describe(txn, key, operation, &empty, None);
    line.extend_from_slice(if token.is_some() { b" W" } else { b" Z" });
    give(operation, &line, b"", token, reply);
}

fn give(operation: &Operation<'_>, line: &[u8], value: &[u8], token: Option<Token>, reply: &mut ReplyBuf) {
    reply.array(3);
    reply.bulk(line);
    match operation.meta.is_none() || operation.has(b'v') {
        true => reply.bulk(value),
        false => reply.null(),
    }
    match token {
        Some(token) => reply.bulk(token.to_string().as_bytes()),
        None => reply.null(),
    }
}

/// `VALUE key flags bytes [cas]`.
fn value_line(txn: &mut Txn<'_>, key: &Key<'_>, operation: &Operation<'_>, item: &Item) -> Vec<u8> {
    let mut line = Vec::with_capacity(key.bytes.len() + 64);
    line.extend_from_slice(b"VALUE ");
    line.extend_from_slice(key.bytes);
    push_number(&mut line, b" ", item.marks.flags.into());
    push_number(&mut line, b" ", item.len as u64);
    if operation.has(b'c') {
        push_number(&mut line, b" ", item.cas(txn, key));
    }
    line
}

/// The reply line of `mg`. `idle_s` is `None` for an item that is not stored.
fn describe(txn: &mut Txn<'_>, key: &Key<'_>, operation: &Operation<'_>, item: &Item, idle_s: Option<u64>) -> Vec<u8> {
    operation.reply_line(&code_of(operation, item.len), |letter, line| match letter {
        b'c' => push_number(line, b" c", item.cas(txn, key)),
        b'f' => push_number(line, b" f", item.marks.flags.into()),
        // Entries do not record whether they were read, so every stored item counts as read before.
        b'h' => push_number(line, b" h", idle_s.is_some().into()),
        b'l' => push_number(line, b" l", idle_s.unwrap_or(0)),
        b's' => push_number(line, b" s", item.len as u64),
        b't' => push_ttl(line, item.expires_at, txn.now),
        _ => {}
    })
}

pub(super) fn debug(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    operation: &Operation<'_>,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let Ok(Some(item)) = Item::find(txn, key) else {
        reply.null();
        return Ok(());
    };
    let mut line = [b"ME ", operation.key].concat();
    match item.expires_at {
        None => line.extend_from_slice(b" exp=-1"),
        Some(at) => push_number(&mut line, b" exp=", seconds_until(at, txn.now)),
    }
    push_number(&mut line, b" la=", idle_s(txn, key));
    push_number(&mut line, b" cas=", item.cas(txn, key));
    push_number(&mut line, b" fetch=yes cls=1 size=", txn.peek(key).map_or(0, Entry::bytes) as u64);
    reply.bulk(&line);
    Ok(())
}

/// The key's idle time in seconds, or 0 if the eviction policy does not track access times.
fn idle_s(txn: &Txn<'_>, key: &Key<'_>) -> u64 {
    let kind = txn.eviction(key).usage_kind();
    txn.peek(key).filter(|_| kind.has_idle_time()).map_or(0, |entry| entry.usage().idle_ms(kind, txn.now) / 1_000)
}
