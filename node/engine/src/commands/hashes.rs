//! Hash commands.

use super::options::{int, is, signed_count, signed_pair_count};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::{Entry, HashRef, Item, Key, ValueRef};
use crate::record::Change;
use crate::resp::{Protocol, ReplyBuf, fixed_add, parse_double, write_int};
use crate::time::UnixMs;

pub(crate) fn hset(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let added = set_fields(txn, args, "hset")?;
    reply.integer(added);
    Ok(())
}

pub(crate) fn hmset(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    set_fields(txn, args, "hmset")?;
    reply.ok();
    Ok(())
}

/// Sets the fields, and returns how many of them are new.
fn set_fields(txn: &mut Txn<'_>, args: &[&[u8]], command: &'static str) -> Result<i64, CommandError> {
    let [_, key, pairs @ ..] = args else { return Err(CommandError::Syntax) };
    let (pairs, []) = pairs.as_chunks::<2>() else { return Err(CommandError::Arity(command)) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    txn.hash(&key)?;
    let mut added = 0;
    for [field, value] in pairs {
        let is_new = txn.hash(&key)?.is_none_or(|hash| hash.get(seed, field).is_none());
        txn.apply(&key, &Change::HashSet { field, value });
        added += i64::from(is_new);
    }
    Ok(added)
}

pub(crate) fn hsetnx(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, field, value] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let is_new = txn.hash(&key)?.is_none_or(|hash| hash.get(seed, field).is_none());
    if is_new {
        txn.apply(&key, &Change::HashSet { field, value });
    }
    reply.integer(i64::from(is_new));
    Ok(())
}

pub(crate) fn hget(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, field] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    match txn.hash(&key)?.and_then(|hash| hash.get(seed, field)) {
        Some(value) => reply.bulk(&value.text()),
        None => reply.null(),
    }
    Ok(())
}

pub(crate) fn hmget(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, fields @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let hash = txn.hash(&key)?;
    reply.array(fields.len());
    for field in fields {
        match hash.and_then(|hash| hash.get(seed, field)) {
            Some(value) => reply.bulk(&value.text()),
            None => reply.null(),
        }
    }
    Ok(())
}

pub(crate) fn hgetall(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let hash = txn.hash(&key)?;
    reply.map(hash.map_or(0, |hash| hash.len()));
    for (field, value) in hash.into_iter().flat_map(|hash| hash.iter()) {
        reply.bulk(&field.text());
        reply.bulk(&value.text());
    }
    Ok(())
}

pub(crate) fn hkeys(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let hash = txn.hash(&key)?;
    reply.array(hash.map_or(0, |hash| hash.len()));
    hash.into_iter().flat_map(|hash| hash.iter()).for_each(|(field, _)| reply.bulk(&field.text()));
    Ok(())
}

pub(crate) fn hvals(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let hash = txn.hash(&key)?;
    reply.array(hash.map_or(0, |hash| hash.len()));
    hash.into_iter().flat_map(|hash| hash.iter()).for_each(|(_, value)| reply.bulk(&value.text()));
    Ok(())
}

pub(crate) fn hdel(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, fields @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let mut deleted = 0;
    for field in fields {
        if txn.hash(&key)?.is_some_and(|hash| hash.get(seed, field).is_some()) {
            txn.apply(&key, &Change::HashDel { field });
            deleted += 1;
        }
    }
    reply.integer(deleted);
    Ok(())
}

pub(crate) fn hexists(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, field] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    reply.integer(i64::from(txn.hash(&key)?.is_some_and(|hash| hash.get(seed, field).is_some())));
    Ok(())
}

pub(crate) fn hlen(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    reply.count(txn.hash(&key)?.map_or(0, |hash| hash.len()));
    Ok(())
}

pub(crate) fn hstrlen(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, field] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    reply.count(txn.hash(&key)?.and_then(|hash| hash.get(seed, field)).map_or(0, Item::text_len));
    Ok(())
}

pub(crate) fn hincrby(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, field, by] = args else { return Err(CommandError::Syntax) };
    let by = int(by)?;
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let now = txn.now;
    let hash = txn.hash(&key)?;
    let old = match hash.and_then(|hash| hash.get(seed, field)) {
        None => 0,
        Some(old) => old.to_int().ok_or(CommandError::HashNotInteger)?,
    };
    let sum = old.checked_add(by).ok_or(CommandError::Overflow)?;
    let expires = expiry_of(hash, field, now);
    txn.apply(&key, &Change::HashSet { field, value: write_int(sum, &mut [0; 20]) });
    restore_expiry(txn, &key, field, expires);
    reply.integer(sum);
    Ok(())
}

pub(crate) fn hincrbyfloat(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, field, by] = args else { return Err(CommandError::Syntax) };
    match parse_double(by) {
        None => return Err(CommandError::NotFloat),
        Some(by) if by.is_infinite() => return Err(CommandError::Other("ERR value is NaN or Infinity")),
        Some(_) => {}
    }
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let now = txn.now;
    let hash = txn.hash(&key)?;
    let old = &hash.and_then(|hash| hash.get(seed, field)).unwrap_or(Item::Int(0)).text();
    if parse_double(old).is_none() {
        return Err(CommandError::HashNotFloat);
    }
    let sum = fixed_add(old, by).ok_or(CommandError::NotFinite)?;
    let expires = expiry_of(hash, field, now);
    txn.apply(&key, &Change::HashSet { field, value: &sum });
    restore_expiry(txn, &key, field, expires);
    reply.bulk(&sum);
    Ok(())
}

/// A field's expiry, if it has one in the future. Callers read it before they overwrite the field.
pub(super) fn expiry_of(hash: Option<HashRef<'_>>, field: &[u8], now: UnixMs) -> Option<UnixMs> {
    hash.and_then(|hash| hash.expiry(field)).filter(|at| *at > now)
}

/// Restores a field's expiry after a write, since setting a value clears the expiry. No keyspace event reports the
/// expiry as new.
pub(super) fn restore_expiry(txn: &mut Txn<'_>, key: &Key<'_>, field: &[u8], at: Option<UnixMs>) {
    if at.is_some() {
        txn.with_command_name("hash-keepttl", |txn| txn.apply(key, &Change::HashExpire { field, at }));
    }
}

pub(crate) fn hrandfield(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(CommandError::Syntax) };
    let (count, with_values) = match options {
        [] => (None, false),
        [count] => (Some(signed_count(count)?), false),
        [count, word] if is(word, "WITHVALUES") => (Some(signed_pair_count(count)?), true),
        _ => return Err(CommandError::Syntax),
    };
    let key = txn.key(key);
    let mut rng = txn.rng();
    let hash = txn.hash(&key)?;
    let Some(count) = count else {
        match hash.and_then(|hash| hash.sample(&mut rng)) {
            Some((field, _)) => reply.bulk(&field.text()),
            None => reply.null(),
        }
        return Ok(());
    };
    let Some(hash) = hash else {
        reply.array(0);
        return Ok(());
    };
    let requested = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let chosen: Vec<_> = if count < 0 {
        super::sets::draw(requested, || hash.sample(&mut rng))?
    } else {
        super::sets::choose(hash.iter(), |rng| hash.sample(rng), (hash.len(), requested), &mut rng)
    };
    let nested = with_values && reply.protocol() == Protocol::Resp3;
    reply.array(if with_values && !nested { chosen.len() * 2 } else { chosen.len() });
    for (field, value) in chosen {
        if nested {
            reply.array(2);
        }
        reply.bulk(&field.text());
        if with_values {
            reply.bulk(&value.text());
        }
    }
    Ok(())
}

impl Txn<'_> {
    /// The key's hash value, without its expired fields.
    pub(crate) fn hash(&mut self, key: &Key<'_>) -> Result<Option<HashRef<'_>>, CommandError> {
        let now = self.now;
        match self.entry(key).map(Entry::value) {
            None => Ok(None),
            Some(ValueRef::Hash(hash)) => Ok(Some(hash.at(now))),
            Some(_) => Err(CommandError::WrongType),
        }
    }
}
