//! Commands for keys of any type: deleting, expiring, renaming, counting and flushing.

use std::ops::ControlFlow;

use ringmaster_ring::Database;

use super::expiry::{ExpireConditions, ExpiryUnit};
use super::options::is;
use super::{CommandError, CommandResult, glob};
use crate::engine::Txn;
use crate::keyspace::Entry;
use crate::memcached::Counter;
use crate::record::Change;
use crate::resp::ReplyBuf;
use crate::time::UnixMs;

pub(crate) fn del(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, keys @ ..] = args else { return Err(CommandError::Syntax) };
    let mut deleted = 0;
    txn.for_each_key(keys, |key| *key, |txn, key, _| deleted += i64::from(txn.delete(key)));
    reply.integer(deleted);
    Ok(())
}

pub(crate) fn exists(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, keys @ ..] = args else { return Err(CommandError::Syntax) };
    reply.count(keys.iter().filter(|key| txn.count_lookup(key)).count());
    Ok(())
}

pub(crate) fn touch(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, keys @ ..] = args else { return Err(CommandError::Syntax) };
    let mut touched = 0;
    for key in keys {
        let key = txn.key(key);
        txn.count_next_lookup();
        touched += i64::from(txn.touch(&key).is_some());
    }
    reply.integer(touched);
    Ok(())
}

pub(crate) fn type_of(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    reply.simple(txn.peek(&txn.key(key)).map_or("none", |entry| entry.value().kind().name()));
    Ok(())
}

pub(crate) fn expire(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    expire_at(txn, args, ExpiryUnit::Seconds, "expire", reply)
}

pub(crate) fn pexpire(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    expire_at(txn, args, ExpiryUnit::Milliseconds, "pexpire", reply)
}

pub(crate) fn expireat(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    expire_at(txn, args, ExpiryUnit::UnixSeconds, "expireat", reply)
}

pub(crate) fn pexpireat(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    expire_at(txn, args, ExpiryUnit::UnixMilliseconds, "pexpireat", reply)
}

fn expire_at(
    txn: &mut Txn<'_>,
    args: &[&[u8]],
    unit: ExpiryUnit,
    command: &'static str,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let [_, key, amount, options @ ..] = args else { return Err(CommandError::Syntax) };
    let conditions = ExpireConditions::parse(options)?;
    let at = unit.instant(amount, txn.now, command)?;
    let key = txn.key(key);
    // A client may invalidate a key by shortening its expiry instead of deleting it. The backing database has then
    // changed, so invalidate the key's refill tokens even if the key stays as it is.
    txn.void_tokens(&key);
    let Some(before) = txn.entry(&key).map(|entry| entry.expires_at()) else {
        reply.integer(0);
        return Ok(());
    };
    let holds = conditions.allow(before, at);
    if holds {
        match u64::try_from(at) {
            Ok(at) if at > txn.now.0 => txn.apply(&key, &Change::Expire { at: Some(UnixMs(at)) }),
            _ => txn.expire_now(&key),
        }
    }
    reply.integer(i64::from(holds));
    Ok(())
}

pub(crate) fn ttl(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_expiry(txn, args, |at, now| at.saturating_sub(now).saturating_add(500) / 1000, reply)
}

pub(crate) fn pttl(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_expiry(txn, args, |at, now| at.saturating_sub(now), reply)
}

pub(crate) fn expiretime(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_expiry(txn, args, |at, _| at.saturating_add(500) / 1000, reply)
}

pub(crate) fn pexpiretime(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_expiry(txn, args, |at, _| at, reply)
}

/// Replies with -2 if the key does not exist, -1 if it has no expiry, or else `convert(expiry, now)`.
fn reply_expiry(txn: &Txn<'_>, args: &[&[u8]], convert: fn(u64, u64) -> u64, reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    reply.integer(match txn.peek(&txn.key(key)).map(|entry| entry.expires_at()) {
        None => -2,
        Some(None) => -1,
        Some(Some(UnixMs(at))) => i64::try_from(convert(at, txn.now.0)).unwrap_or(i64::MAX),
    });
    Ok(())
}

pub(crate) fn persist(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let expires = txn.entry(&key).is_some_and(|entry| entry.expires_at().is_some());
    if expires {
        txn.apply(&key, &Change::Expire { at: None });
    }
    reply.integer(i64::from(expires));
    Ok(())
}

pub(crate) fn rename(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, from, to] = args else { return Err(CommandError::Syntax) };
    if txn.peek(&txn.key(from)).is_none() {
        return Err(CommandError::NoSuchKey);
    }
    if from != to {
        let from = txn.key(from);
        let to = txn.key(to);
        txn.rename(&from, &to)?;
    }
    reply.ok();
    Ok(())
}

pub(crate) fn renamenx(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, from, to] = args else { return Err(CommandError::Syntax) };
    if txn.peek(&txn.key(from)).is_none() {
        return Err(CommandError::NoSuchKey);
    }
    let from = txn.key(from);
    let to = txn.key(to);
    let free = txn.peek(&to).is_none();
    if free {
        txn.rename(&from, &to)?;
    }
    reply.integer(i64::from(free));
    Ok(())
}

pub(crate) fn copy(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, from, to, options @ ..] = args else { return Err(CommandError::Syntax) };
    let mut replace = false;
    let mut db = txn.db;
    let mut rest = options;
    loop {
        rest = match rest {
            [] => break,
            [word, tail @ ..] if is(word, "REPLACE") => {
                replace = true;
                tail
            }
            [word, number, tail @ ..] if is(word, "DB") => {
                db = txn.engine.select(txn.db, number).map_err(CommandError::Other)?;
                tail
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    if from == to && db == txn.db {
        return Err(CommandError::Other("ERR source and destination objects are the same"));
    }
    let from = txn.key(from);
    let to = txn.key_in(db, to);
    txn.count_next_lookup();
    let can_copy = txn.peek(&from).is_some() && (replace || txn.peek(&to).is_none());
    if can_copy {
        txn.copy(&from, &to)?;
    }
    reply.integer(i64::from(can_copy));
    Ok(())
}

pub(crate) fn keys(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, pattern] = args else { return Err(CommandError::Syntax) };
    let db = txn.db;
    let now = txn.now;
    let slots = txn.engine.slots();
    let counts = txn.keys_by_lane()?;
    let mut found = Vec::<Vec<u8>>::new();
    for (number, _) in counts.iter().enumerate().filter(|(_, count)| **count > 0) {
        txn.visit_lane(number, |lane| {
            let entries = lane.entries_with(db, slots.own_in(number));
            let live = entries.filter(|entry| entry.db() == db && !entry.is_expired(now));
            found.extend(live.filter(|entry| glob::matches(pattern, entry.key())).map(|entry| entry.key().to_vec()));
        })?;
    }
    reply.array(found.len());
    found.iter().for_each(|key| reply.bulk(key));
    Ok(())
}

pub(crate) fn dbsize(txn: &mut Txn<'_>, _: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply.count(txn.key_count()?);
    Ok(())
}

/// How many random samples RANDOMKEY tries before it falls back to the first key that it finds. A sample fails if the
/// key is expired or in another database.
const RANDOM_KEY_DRAWS: usize = 100;

pub(crate) fn randomkey(txn: &mut Txn<'_>, _: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let db = txn.db;
    let now = txn.now;
    let slots = txn.engine.slots();
    let mut rng = txn.rng();
    let counts = txn.keys_by_lane()?;
    let rank = rng.below(counts.iter().map(|&count| count as usize).sum());
    let mut passed = 0;
    let chosen = counts.iter().position(|&count| {
        passed += count as usize;
        rank < passed
    });
    let mut found = None;
    if let Some(chosen) = chosen {
        // Start at the chosen lane and continue if necessary, since the lane may have been emptied after it was
        // counted.
        txn.visit_lanes(chosen, |number, lane| {
            let own = slots.own_in(number);
            let is_eligible = |entry: &&Entry| entry.db() == db && lane.is_live(entry, now);
            let drawn = (0..RANDOM_KEY_DRAWS).filter_map(|_| lane.sample(db, own, &mut rng)).find(is_eligible);
            found = drawn.or_else(|| lane.entries_with(db, own).find(is_eligible)).map(|entry| entry.key().to_vec());
            if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
    }
    match found {
        Some(key) => reply.bulk(&key),
        None => reply.null(),
    }
    Ok(())
}

pub(crate) fn flushdb(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let db = txn.db;
    flush(txn, args, Some(db), reply)
}

pub(crate) fn flushall(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    flush(txn, args, None, reply)
}

/// SYNC and ASYNC behave the same: the keys are gone at once, and another thread frees their memory.
fn flush(txn: &mut Txn<'_>, args: &[&[u8]], db: Option<Database>, reply: &mut ReplyBuf) -> CommandResult {
    match args {
        [_] => {}
        [_, word] if is(word, "SYNC") || is(word, "ASYNC") => {}
        _ => return Err(CommandError::Syntax),
    }
    txn.flush(db);
    txn.engine.buckets.count_for_memcached(txn.db, Counter::Flushes, 0);
    reply.ok();
    Ok(())
}
