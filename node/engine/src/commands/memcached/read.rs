//! The memcached read commands: `get` and its variants, `mg` and `me`. It also describes items for listings.

use super::{Item, count_stat, expire, is_expired, push_number, push_ttl, seconds_until, status_code};
use crate::commands::CommandResult;
use crate::engine::{ItemKind, Token, Txn};
use crate::keyspace::{Entry, Key, Kind, Marks, UsageKind, lane_of};
use crate::memcached::{Counter, Operation, instant_of};
use crate::resp::{ReplyBuf, write_int};
use crate::time::UnixMs;

/// How long the client that received the `W` flag has the exclusive right to refill the key, unless `N` gives a time.
const HOLD_MS: u64 = 30_000;

/// A plain `get`, which changes nothing and returns no CAS value.
pub(super) fn plain_get(txn: &mut Txn<'_>, key: &Key<'_>, reply: &mut ReplyBuf) -> CommandResult {
    let returned = txn.entry(key).filter(|entry| entry.value().kind() == Kind::String).map(|entry| {
        let mut flags = [0; 20];
        let mut len = [0; 20];
        let flags = write_int(entry.marks().flags.into(), &mut flags);
        entry.value().with_string(|value| {
            let len = write_int(i64::try_from(value.len()).unwrap_or(i64::MAX), &mut len);
            reply.bulk_of([b"VALUE ", key.bytes, b" ", flags, b" ", len, b"\r\n", value]);
        })
    });
    let returned = returned.transpose()?;
    count_stat(txn, key, if returned.is_some() { Counter::GetHits } else { Counter::GetMisses });
    if returned.is_none() {
        reply.null();
    }
    Ok(())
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
    count_stat(txn, key, counter);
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
    let is_unchanged = operation.compare.is_some_and(|cas| item.has_cas(txn, key, cas));
    let operation = if is_unchanged { &operation.without(b'v') } else { operation };
    let idle_entry = operation.has(b'l').then(|| txn.peek(key)).flatten();
    let idle_s = idle_entry.map_or(0, |entry| idle_s(entry, txn.eviction(key).usage_kind(), now));
    let mut expires_at = operation.exptime.map_or(item.expires_at, |exptime| instant_of(exptime, now));
    // If the touch expires the item, the item is returned one last time and then deleted.
    let expires_now = is_expired(expires_at, now);
    if operation.exptime.is_some() && !expires_now {
        expire(txn, key, item.expires_at, expires_at);
        // The bucket's limit may have shortened the expiry.
        expires_at = txn.peek(key).and_then(Entry::expires_at);
    }
    let (line, token) = if operation.meta.is_some() {
        let expiry_for = |letter| if operation.precedes_touch(letter) { item.expires_at } else { expires_at };
        let limit = operation.recache.and_then(|recache| instant_of(recache, now));
        let expires_soon = limit.is_some_and(|limit| expiry_for(b'R').is_some_and(|at| at < limit));
        let is_held = txn.is_refill_held(key);
        let held_until = UnixMs(now.0.saturating_add(HOLD_MS));
        let needs_refill = (item.is_stale() || expires_soon) && !item.has_tags;
        let token = if needs_refill { txn.issue_token(key, held_until) } else { None };
        let returned = Item { expires_at: expiry_for(b't'), ..item };
        let mut line = meta_line(txn, key, operation, &returned, Some(idle_s));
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
    let returned =
        entry.map(|entry| entry.value().with_string(|value| reply_item(operation, &line, value, token, reply)));
    if returned.transpose()?.is_none() {
        reply.null();
    }
    if expires_now {
        txn.delete(key);
    }
    Ok(())
}

/// Replies to a miss. With the `N` flag, the client receives an empty placeholder item. Only the key's refill tokens
/// are stored, not the placeholder.
fn miss(txn: &mut Txn<'_>, key: &Key<'_>, operation: &Operation<'_>, reply: &mut ReplyBuf) {
    let Some(vivify) = operation.vivify else {
        if operation.exptime.is_some() {
            txn.void_tokens(key);
        }
        return reply.null();
    };
    let held_until = instant_of(vivify, txn.now).unwrap_or(UnixMs(txn.now.0.saturating_add(HOLD_MS)));
    let token = txn.issue_token(key, held_until);
    if let Some(cas) = token.and(operation.new_cas) {
        txn.set_token_cas(key, cas);
    }
    let marks = Marks { cas: txn.ensure_token_cas(key, ItemKind::EmptyItem), ..Marks::default() };
    let empty = Item { marks, expires_at: txn.refill_held_until(key), ..Item::default() };
    let mut line = meta_line(txn, key, operation, &empty, None);
    line.extend_from_slice(if token.is_some() { b" W" } else { b" Z" });
    reply_item(operation, &line, b"", token, reply);
}

fn reply_item(operation: &Operation<'_>, line: &[u8], value: &[u8], token: Option<Token>, reply: &mut ReplyBuf) {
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
fn meta_line(txn: &mut Txn<'_>, key: &Key<'_>, operation: &Operation<'_>, item: &Item, idle_s: Option<u64>) -> Vec<u8> {
    operation.reply_line(&status_code(operation, item.len), |letter, line| match letter {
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
    let cas = item.cas(txn, key);
    let kind = txn.eviction(key).usage_kind();
    match txn.peek(key) {
        Some(entry) => reply.bulk(&debug_line(operation.key, entry, cas, kind, txn.now)),
        None => reply.null(),
    }
    Ok(())
}

/// Like `me`, but leaves no trace: the lookup is no hit, and an item without a stored CAS value gets no refill token.
/// The line ends with the value's length, unless the value is on disk.
pub(super) fn list(txn: &mut Txn<'_>, key: &Key<'_>, reply: &mut ReplyBuf) -> CommandResult {
    let now = txn.now;
    let kind = txn.eviction(key).usage_kind();
    txn.visit_lane(lane_of(key.slot), |lane| {
        let Some(entry) = lane.live(key, now).filter(|entry| entry.value().kind() == Kind::String) else {
            return reply.null();
        };
        let mut line = debug_line(b"-", entry, entry.marks().cas, kind, now);
        if let Some(len) = entry.value().string_len() {
            push_number(&mut line, b" len=", len as u64);
        }
        reply.bulk(&line);
    })
}

/// The reply line of `me`.
fn debug_line(name: &[u8], entry: &Entry, cas: u64, kind: UsageKind, now: UnixMs) -> Vec<u8> {
    let mut line = [b"ME ", name].concat();
    match entry.expires_at() {
        None => line.extend_from_slice(b" exp=-1"),
        Some(at) => push_number(&mut line, b" exp=", seconds_until(at, now)),
    }
    push_number(&mut line, b" la=", idle_s(entry, kind, now));
    push_number(&mut line, b" cas=", cas);
    push_number(&mut line, b" fetch=yes cls=1 size=", entry.data_bytes() as u64);
    line
}

/// An entry's idle time in seconds, or 0 if the eviction policy does not track access times.
fn idle_s(entry: &Entry, kind: UsageKind, now: UnixMs) -> u64 {
    if kind.has_idle_time() { entry.usage().idle_ms(kind, now) / 1_000 } else { 0 }
}
