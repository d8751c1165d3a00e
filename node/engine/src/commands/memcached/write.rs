//! The memcached write commands: the storage commands and `ms`; `incr`, `decr` and `ma`; `delete` and `md`; and
//! `touch`.
//!
//! A command that misses its key invalidates the key's refill tokens, as `SET … XX` does, because the command would
//! have changed the value that a refill is about to store. A CAS mismatch invalidates no tokens.

use super::{Item, STALE, count_stat, expire, is_expired, next_cas, push_number, push_ttl, status_code};
use crate::commands::{CommandError, CommandResult};
use crate::engine::{ItemKind, Token, Txn};
use crate::keyspace::{Key, Marks};
use crate::memcached::{Counter, Operation, StoreMode, instant_of, number};
use crate::record::Change;
use crate::resp::ReplyBuf;
use crate::time::UnixMs;

const NOT_NUMERIC: CommandError = CommandError::Other("CLIENT_ERROR cannot increment or decrement non-numeric value");

/// The reason why a write changed nothing.
#[derive(Clone, Copy, Debug)]
enum WriteFailure {
    NotStored,
    Exists,
    NotFound,
}

impl WriteFailure {
    fn word(self, operation: &Operation<'_>) -> &'static [u8] {
        match (self, operation.meta.is_some()) {
            (Self::NotStored, false) => b"NOT_STORED",
            (Self::NotStored, true) => b"NS",
            (Self::Exists, false) => b"EXISTS",
            (Self::Exists, true) => b"EX",
            (Self::NotFound, false) => b"NOT_FOUND",
            (Self::NotFound, true) => b"NF",
        }
    }

    fn reply(self, operation: &Operation<'_>, reply: &mut ReplyBuf) -> CommandResult {
        reply.bulk(&operation.reply_line(self.word(operation), |_, _| {}));
        Ok(())
    }
}

pub(super) fn store(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    operation: &Operation<'_>,
    (data, token): (&[u8], Option<Token>),
    reply: &mut ReplyBuf,
) -> CommandResult {
    let old = Item::find(txn, key)?;
    let marks = Marks { flags: operation.client_flags, bits: 0, cas: next_cas(txn, key, operation) };
    let stored = match operation.mode {
        // The refill token is no longer valid. Either the client read its value before a deletion, so that value is
        // stale, or it gave up the refill and is writing a new value, so the stored item is stale. The two cases are
        // indistinguishable, so keep neither value.
        _ if token.is_some_and(|token| !txn.admit_refill(key, token)) => {
            if old.is_some() {
                txn.delete(key);
            }
            Ok(data.len())
        }
        StoreMode::Append | StoreMode::Prepend => extend(txn, key, operation, old, (data, marks))?,
        _ => replace(txn, key, operation, old, (data, marks))?,
    };
    count_store_stats(txn, key, operation, stored);
    let (word, cas, len): (&[u8], _, _) = match stored {
        Ok(_) if operation.meta.is_none() => {
            reply.bulk(b"STORED");
            return Ok(());
        }
        Ok(_) if operation.has(b'q') => {
            reply.null();
            return Ok(());
        }
        Ok(len) => (b"HD", reported_cas(txn, key, operation, marks.cas), len),
        Err(failure) => (failure.word(operation), 0, data.len()),
    };
    reply.bulk(&operation.reply_line(word, |letter, line| match letter {
        b'c' => push_number(line, b" c", cas),
        b's' => push_number(line, b" s", len as u64),
        _ => {}
    }));
    Ok(())
}

/// The length of the stored value, or the reason why nothing was stored.
type StoreResult = Result<usize, WriteFailure>;

fn count_store_stats(txn: &Txn<'_>, key: &Key<'_>, operation: &Operation<'_>, stored: StoreResult) {
    count_stat(txn, key, Counter::Sets);
    if stored.is_ok() {
        count_stat(txn, key, Counter::StoredItems);
    }
    if operation.compare.is_some() && matches!(operation.mode, StoreMode::Set | StoreMode::Replace) {
        let counter = match stored {
            Ok(_) => Counter::CasHits,
            Err(WriteFailure::Exists) => Counter::CasMismatches,
            Err(WriteFailure::NotFound | WriteFailure::NotStored) => Counter::CasMisses,
        };
        count_stat(txn, key, counter);
    }
}

/// `set`, `add`, `replace` and `cas`.
fn replace(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    operation: &Operation<'_>,
    old: Option<Item>,
    (data, mut marks): (&[u8], Marks),
) -> Result<StoreResult, CommandError> {
    let mut expires_at = operation.exptime.and_then(|exptime| instant_of(exptime, txn.now));
    match (operation.mode, operation.compare, old) {
        (StoreMode::Add, _, Some(_)) => {
            txn.entry(key);
            return Ok(Err(WriteFailure::NotStored));
        }
        (StoreMode::Add, _, None) => {}
        // An absent key passes a CAS check only with the CAS value of the empty item that `mg` returned for `N`.
        (_, Some(cas), None) if operation.meta.is_none() || txn.token_cas(key, ItemKind::EmptyItem) != Some(cas) => {
            return Ok(Err(WriteFailure::NotFound));
        }
        (_, Some(cas), Some(old)) if !old.has_cas(txn, key, cas) => {
            if !operation.has(b'I') || cas >= old.marks.cas {
                return Ok(Err(WriteFailure::Exists));
            }
            // With the `I` flag, an outdated refill is stored but marked stale, until a newer one arrives.
            (marks.bits, expires_at) = (STALE, old.expires_at);
        }
        (StoreMode::Replace, None, None) => {
            txn.void_tokens(key);
            return Ok(Err(WriteFailure::NotStored));
        }
        _ => {}
    }
    put(txn, key, data, expires_at, marks);
    Ok(Ok(data.len()))
}

/// `append` and `prepend`: the item keeps its flags and its expiry.
fn extend(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    operation: &Operation<'_>,
    old: Option<Item>,
    (data, marks): (&[u8], Marks),
) -> Result<StoreResult, CommandError> {
    let Some(old) = old else {
        let Some(vivify) = operation.vivify else {
            txn.void_tokens(key);
            return Ok(Err(WriteFailure::NotStored));
        };
        put(txn, key, data, instant_of(vivify, txn.now), marks);
        return Ok(Ok(data.len()));
    };
    if has_cas_mismatch(txn, key, operation, &old) {
        return Ok(Err(WriteFailure::Exists));
    }
    let len = txn.check_length(old.len.checked_add(data.len()))?;
    if operation.mode == StoreMode::Append {
        // A compressed value may turn out to be damaged.
        txn.peek(key).map(|entry| entry.value().string()).transpose()?;
        txn.apply(key, &Change::Splice { offset: old.len as u64, bytes: data });
    } else {
        txn.reserve_record(len)?;
        let joined = txn.peek(key).map(|entry| entry.value().with_string(|value| [data, value].concat()));
        txn.replace_string(key, &joined.transpose()?.unwrap_or_default());
    }
    txn.set_marks(key, Marks { flags: old.marks.flags, ..marks })?;
    Ok(Ok(len))
}

pub(super) fn incr_or_decr(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    operation: &Operation<'_>,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let now = txn.now;
    let cas = next_cas(txn, key, operation);
    let mut digits = Vec::with_capacity(20);
    let old = Item::find(txn, key)?;
    let (hits, misses) = match operation.mode {
        StoreMode::Decrement => (Counter::DecrHits, Counter::DecrMisses),
        _ => (Counter::IncrHits, Counter::IncrMisses),
    };
    let before = match (old, operation.vivify) {
        (None, None) => {
            count_stat(txn, key, misses);
            txn.void_tokens(key);
            return WriteFailure::NotFound.reply(operation, reply);
        }
        (None, Some(vivify)) => {
            push_number(&mut digits, b"", operation.initial);
            // If both `N` and `T` give an expiry, the flag that comes last wins.
            let exptime = operation.exptime.filter(|_| operation.precedes_touch(b'N')).unwrap_or(vivify);
            put(txn, key, &digits, instant_of(exptime, now), Marks { cas, ..Marks::default() });
            count_stat(txn, key, Counter::StoredItems);
            instant_of(vivify, now)
        }
        (Some(old), _) if has_cas_mismatch(txn, key, operation, &old) => {
            return WriteFailure::Exists.reply(operation, reply);
        }
        (Some(old), _) => {
            let current = txn.peek(key).map(|entry| entry.value().with_string(parse_counter)).transpose()?.flatten();
            let current = current.ok_or(NOT_NUMERIC)?;
            let next = match operation.mode {
                StoreMode::Decrement => current.saturating_sub(operation.delta),
                _ => current.wrapping_add(operation.delta),
            };
            push_number(&mut digits, b"", next);
            txn.replace_string(key, &digits);
            txn.set_marks(key, Marks { cas, ..old.marks })?;
            if let Some(exptime) = operation.exptime {
                expire(txn, key, old.expires_at, instant_of(exptime, now));
            }
            count_stat(txn, key, hits);
            old.expires_at
        }
    };
    if operation.meta.is_none() {
        reply.bulk(&digits);
        return Ok(());
    }
    // memcached replies for a newly created counter even in quiet mode.
    if operation.has(b'q') && old.is_some() {
        reply.null();
        return Ok(());
    }
    let after = txn.peek(key).map_or(Some(now), |entry| entry.expires_at());
    let reported_expiry = if operation.exptime.is_some() && operation.precedes_touch(b't') { before } else { after };
    let line = operation.reply_line(&status_code(operation, digits.len()), |letter, line| match letter {
        b'c' => push_number(line, b" c", reported_cas(txn, key, operation, cas)),
        b't' => push_ttl(line, reported_expiry, now),
        _ => {}
    });
    if operation.has(b'v') {
        reply.array(3);
        reply.bulk(&line);
        reply.bulk(&digits);
        reply.null();
    } else {
        reply.bulk(&line);
    }
    Ok(())
}

/// Parses the number at the start of a value. Spaces may surround it, because memcached pads numbers that have become
/// shorter.
fn parse_counter(value: &[u8]) -> Option<u64> {
    number(value.trim_ascii_start().split(u8::is_ascii_whitespace).next()?)
}

pub(super) fn delete(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    operation: &Operation<'_>,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let Some(old) = Item::find(txn, key)? else {
        count_stat(txn, key, Counter::DeleteMisses);
        // A client gives up its refill by deleting with the CAS value of the empty item that `N` returned.
        if operation.compare.is_none_or(|cas| txn.token_cas(key, ItemKind::EmptyItem) == Some(cas)) {
            txn.void_tokens(key);
        }
        return WriteFailure::NotFound.reply(operation, reply);
    };
    if operation.compare.is_some_and(|cas| !old.has_cas(txn, key, cas)) {
        return WriteFailure::Exists.reply(operation, reply);
    }
    let expires_at = operation.exptime.map_or(old.expires_at, |exptime| instant_of(exptime, txn.now));
    let bits = if operation.has(b'I') { STALE } else { 0 };
    let cas = next_cas(txn, key, operation);
    if operation.has(b'x') {
        put(txn, key, b"", expires_at, Marks { flags: operation.client_flags, bits, cas });
    } else if operation.has(b'I') && !old.has_tags {
        txn.set_marks(key, Marks { flags: old.marks.flags, bits, cas })?;
        expire(txn, key, old.expires_at, expires_at);
    } else {
        txn.apply(key, &Change::Del);
    }
    count_stat(txn, key, Counter::DeleteHits);
    match operation.meta {
        None => reply.bulk(b"DELETED"),
        Some(_) if operation.has(b'q') => reply.null(),
        Some(_) => reply.bulk(&operation.reply_line(b"HD", |_, _| {})),
    }
    Ok(())
}

pub(super) fn touch(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    operation: &Operation<'_>,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let Some(old) = Item::find(txn, key)? else {
        count_stat(txn, key, Counter::TouchMisses);
        txn.void_tokens(key);
        return WriteFailure::NotFound.reply(operation, reply);
    };
    count_stat(txn, key, Counter::TouchHits);
    txn.touch(key);
    expire(txn, key, old.expires_at, operation.exptime.and_then(|exptime| instant_of(exptime, txn.now)));
    reply.bulk(b"TOUCHED");
    Ok(())
}

/// The CAS value to report after a write. The write may have left no item, if its expiry was in the past.
fn reported_cas(txn: &Txn<'_>, key: &Key<'_>, operation: &Operation<'_>, cas: u64) -> u64 {
    if txn.peek(key).is_some() || operation.new_cas.is_some() { cas } else { txn.unused_cas() }
}

/// Whether the request's CAS value differs from the item's, for commands in which 0 means no comparison.
fn has_cas_mismatch(txn: &mut Txn<'_>, key: &Key<'_>, operation: &Operation<'_>, item: &Item) -> bool {
    operation.compare.is_some_and(|cas| cas != 0 && !item.has_cas(txn, key, cas))
}

/// Stores an item. If its expiry has already passed, deletes the key instead.
fn put(txn: &mut Txn<'_>, key: &Key<'_>, value: &[u8], expires_at: Option<UnixMs>, marks: Marks) {
    if is_expired(expires_at, txn.now) {
        txn.delete(key);
    } else {
        txn.put_marked(key, value, expires_at, marks);
    }
}
