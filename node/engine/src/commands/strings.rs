//! String commands.

use super::comparisons::Comparison;
use super::expiry::{ExpiryOption, ExpiryUnit};
use super::options::{Words, byte_range, int, is};
use super::refills::getex_fill;
use super::{CommandError, CommandResult};
use crate::engine::{Token, Txn};
use crate::keyspace::{Entry, Extension, Key, Tag, tag_of};
use crate::record::Change;
use crate::resp::{ReplyBuf, fixed_add, parse_double, parse_int, write_int};
use crate::time::UnixMs;

/// The maximum number of tags per key. It bounds the cost of a read, which may have to look up each tag.
const TAGS_MAX: usize = 10_000;

pub(crate) fn get(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    reply_string(txn, &key, reply)
}

pub(crate) fn set(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, value, options @ ..] = args else { return Err(CommandError::Syntax) };
    let options = SetOptions::parse(options)?;
    let given = match options.expiry {
        Some(ExpiryOption::Amount(unit, amount)) => Some(unit.positive_instant(amount, txn.now, "set")?),
        _ => None,
    };
    let key = txn.key(key);
    let start = reply.len();
    if options.get {
        reply_string(txn, &key, reply)?;
    }
    let holds = match options.condition {
        None => true,
        Some(Condition::Absent) => txn.peek(&key).is_none(),
        Some(Condition::Present) => txn.peek(&key).is_some(),
        Some(Condition::Comparison(comparison)) => {
            let old = txn.peek(&key).map(|entry| entry.value().string());
            comparison.holds_for(old.transpose()?.as_deref())?
        }
        Some(Condition::Token(token)) => txn.admit_tagged_refill(&key, token, &options.tags),
    };
    if holds {
        let expires_at = match options.expiry {
            Some(ExpiryOption::Keep) => kept_expiry(txn, &key),
            _ => given,
        };
        if options.tags.is_empty() || expires_at.is_some_and(|at| at <= txn.now) {
            put(txn, &key, value, expires_at);
        } else {
            let extension = Extension { tags: &options.tags, ..Extension::default() };
            txn.apply(&key, &Change::PutExtended { value, expires_at, extension });
        }
    } else if matches!(options.condition, Some(Condition::Present | Condition::Comparison(_))) {
        txn.void_tokens(&key);
    }
    match (options.get, holds) {
        (true, _) => debug_assert!(reply.len() > start, "GET has replied"),
        (false, true) => reply.ok(),
        (false, false) => reply.null(),
    }
    Ok(())
}

pub(crate) fn setnx(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, value] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let absent = txn.peek(&key).is_none();
    if absent {
        put(txn, &key, value, None);
    }
    reply.integer(i64::from(absent));
    Ok(())
}

pub(crate) fn setex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    set_expiring(txn, args, ExpiryUnit::Seconds, "setex", reply)
}

pub(crate) fn psetex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    set_expiring(txn, args, ExpiryUnit::Milliseconds, "psetex", reply)
}

fn set_expiring(
    txn: &mut Txn<'_>,
    args: &[&[u8]],
    unit: ExpiryUnit,
    command: &'static str,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let [_, key, amount, value] = args else { return Err(CommandError::Syntax) };
    let at = unit.positive_instant(amount, txn.now, command)?;
    let key = txn.key(key);
    put(txn, &key, value, Some(at));
    reply.ok();
    Ok(())
}

pub(crate) fn getset(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, value] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    reply_string(txn, &key, reply)?;
    put(txn, &key, value, None);
    Ok(())
}

pub(crate) fn getdel(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    reply_string(txn, &key, reply)?;
    txn.delete(&key);
    Ok(())
}

pub(crate) fn getex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(CommandError::Syntax) };
    let expiry = match ExpiryOption::parse(options) {
        None if options.is_empty() => None,
        None => return getex_fill(txn, key, options, reply),
        Some((ExpiryOption::Persist, [])) => Some(None),
        Some((ExpiryOption::Amount(unit, amount), [])) => Some(Some(unit.positive_instant(amount, txn.now, "getex")?)),
        _ => return Err(CommandError::Syntax),
    };
    let key = txn.key(key);
    reply_string(txn, &key, reply)?;
    if matches!(expiry, Some(Some(_))) {
        txn.void_tokens(&key);
    }
    let Some(before) = txn.peek(&key).map(|entry| entry.expires_at()) else { return Ok(()) };
    match expiry {
        Some(Some(at)) if at <= txn.now => txn.expire_now(&key),
        Some(at) if at != before => txn.apply(&key, &Change::Expire { at }),
        _ => {}
    }
    Ok(())
}

pub(crate) fn mget(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, keys @ ..] = args else { return Err(CommandError::Syntax) };
    reply.array(keys.len());
    let reply_key = |txn: &mut Txn<'_>, key: &Key<'_>, _: &_| {
        txn.count_next_lookup();
        match txn.entry(key).map(|entry| reply_value(entry, reply)) {
            Some(Ok(())) => {}
            None | Some(Err(CommandError::WrongType)) => reply.null(),
            Some(Err(error)) => reply.error(&error.to_string()),
        }
    };
    txn.for_each_key(keys, |key| *key, reply_key);
    Ok(())
}

pub(crate) fn mset(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, pairs @ ..] = args else { return Err(CommandError::Syntax) };
    let (pairs, []) = pairs.as_chunks::<2>() else { return Err(CommandError::Arity("mset")) };
    put_all(txn, pairs);
    reply.ok();
    Ok(())
}

pub(crate) fn msetnx(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, pairs @ ..] = args else { return Err(CommandError::Syntax) };
    let (pairs, []) = pairs.as_chunks::<2>() else { return Err(CommandError::Arity("msetnx")) };
    let all_absent = pairs.iter().all(|[key, _]| txn.peek(&txn.key(key)).is_none());
    if all_absent {
        put_all(txn, pairs);
    }
    reply.integer(i64::from(all_absent));
    Ok(())
}

pub(crate) fn msetex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, count, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let count = parse_int(count).and_then(|count| i32::try_from(count).ok()).filter(|count| *count > 0);
    let count = count.ok_or(CommandError::Other("ERR invalid numkeys value or out of range"))?;
    let len = usize::try_from(count).ok().and_then(|count| count.checked_mul(2));
    let (pairs, options) = len.and_then(|len| rest.split_at_checked(len)).ok_or(CommandError::Syntax)?;
    let SetOptions { condition, expiry, get, tags } = SetOptions::parse(options)?;
    if get || !tags.is_empty() {
        return Err(CommandError::Syntax);
    }
    let given = match expiry {
        Some(ExpiryOption::Amount(unit, amount)) => Some(unit.positive_instant(amount, txn.now, "msetex")?),
        _ => None,
    };
    let (pairs, _) = pairs.as_chunks::<2>();
    let exists = |[key, _]: &[&[u8]; 2]| txn.peek(&txn.key(key)).is_some();
    let holds = match condition {
        None => true,
        Some(Condition::Absent) => !pairs.iter().any(exists),
        Some(Condition::Present) => pairs.iter().all(exists),
        Some(Condition::Comparison(_) | Condition::Token(_)) => return Err(CommandError::Syntax),
    };
    if !holds && matches!(condition, Some(Condition::Present)) {
        pairs.iter().for_each(|[key, _]| txn.void_tokens(&txn.key(key)));
    }
    for [key, value] in pairs.iter().filter(|_| holds) {
        let key = txn.key(key);
        let expires_at = match expiry {
            Some(ExpiryOption::Keep) => kept_expiry(txn, &key),
            _ => given,
        };
        put(txn, &key, value, expires_at);
    }
    reply.integer(i64::from(holds));
    Ok(())
}

pub(crate) fn delifeq(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, expected] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let is_equal = match txn.entry(&key) {
        None => false,
        Some(entry) => entry.value().with_string(|value| value == *expected)?,
    };
    if is_equal {
        txn.apply(&key, &Change::Del);
    } else {
        txn.void_tokens(&key);
    }
    reply.integer(i64::from(is_equal));
    Ok(())
}

pub(crate) fn incr(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    add(txn, key, 1, reply)
}

pub(crate) fn decr(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    add(txn, key, -1, reply)
}

pub(crate) fn incrby(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, by] = args else { return Err(CommandError::Syntax) };
    add(txn, key, int(by)?, reply)
}

pub(crate) fn decrby(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, by] = args else { return Err(CommandError::Syntax) };
    let by = int(by)?.checked_neg().ok_or(CommandError::DecrementOverflow)?;
    add(txn, key, by, reply)
}

pub(crate) fn incrbyfloat(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, by] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let old = match txn.entry(&key) {
        None => b"0".to_vec(),
        Some(entry) => entry.value().string()?.into_owned(),
    };
    if parse_double(&old).is_none() || parse_double(by).is_none() {
        return Err(CommandError::NotFloat);
    }
    let sum = fixed_add(&old, by).ok_or(CommandError::NotFinite)?;
    txn.replace_string(&key, &sum);
    reply.bulk(&sum);
    Ok(())
}

pub(crate) fn append(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, value] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let len = string_len(txn, &key)?;
    let total = txn.check_length(len.checked_add(value.len()))?;
    txn.apply(&key, &Change::Splice { offset: len as u64, bytes: value });
    reply.count(total);
    Ok(())
}

pub(crate) fn setrange(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, offset, value] = args else { return Err(CommandError::Syntax) };
    let offset = usize::try_from(int(offset)?).map_err(|_| CommandError::OffsetOutOfRange)?;
    let key = txn.key(key);
    let len = string_len(txn, &key)?;
    if value.is_empty() {
        reply.count(len);
        return Ok(());
    }
    let end = txn.check_length(offset.checked_add(value.len()))?;
    txn.reserve_gap(offset.saturating_sub(len))?;
    txn.apply(&key, &Change::Splice { offset: offset as u64, bytes: value });
    reply.count(len.max(end));
    Ok(())
}

pub(crate) fn getrange(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, start, end] = args else { return Err(CommandError::Syntax) };
    let start = int(start)?;
    let end = int(end)?;
    let key = txn.key(key);
    let Some(entry) = txn.entry(&key) else {
        reply.bulk(b"");
        return Ok(());
    };
    let part = |bytes: &[u8]| reply.bulk(bytes.get(byte_range(start, end, bytes.len())).unwrap_or_default());
    Ok(entry.value().with_string(part)?)
}

pub(crate) fn strlen(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    reply.count(txn.entry(&key).map_or(Some(0), |entry| entry.value().string_len()).ok_or(CommandError::WrongType)?);
    Ok(())
}

#[derive(Debug, Default)]
struct SetOptions<'a> {
    condition: Option<Condition<'a>>,
    expiry: Option<ExpiryOption<'a>>,
    get: bool,
    tags: Vec<Tag>,
}

#[derive(Debug)]
enum Condition<'a> {
    Absent,
    Present,
    Comparison(Comparison<'a>),
    Token(Token),
}

impl<'a> SetOptions<'a> {
    fn parse(mut rest: &[&'a [u8]]) -> Result<Self, CommandError> {
        let mut options = Self::default();
        while let [word, tail @ ..] = rest {
            let condition = match tail {
                _ if is(word, "NX") => Some((Condition::Absent, tail)),
                _ if is(word, "XX") => Some((Condition::Present, tail)),
                [token, tail @ ..] if is(word, "IFTOKEN") => {
                    let token = Token::parse(token).ok_or(CommandError::Other("ERR invalid refill token"))?;
                    Some((Condition::Token(token), tail))
                }
                [operand, tail @ ..] => {
                    Comparison::parse(word, operand).map(|comparison| (Condition::Comparison(comparison), tail))
                }
                [] => None,
            };
            rest = if let Some((condition, tail)) = condition {
                let is_repeated = matches!(
                    (&options.condition, &condition),
                    (Some(Condition::Absent), Condition::Absent) | (Some(Condition::Present), Condition::Present)
                );
                if options.condition.replace(condition).is_some() && !is_repeated {
                    return Err(CommandError::Syntax);
                }
                tail
            } else if is(word, "GET") {
                options.get = true;
                tail
            } else if is(word, "TAGS") && options.tags.is_empty() {
                let (names, tail) = split_tags(tail)?;
                options.tags = names.iter().map(|name| tag_of(name)).collect();
                tail
            } else {
                let (expiry, tail) = ExpiryOption::parse(rest).ok_or(CommandError::Syntax)?;
                if expiry == ExpiryOption::Persist || options.expiry.replace(expiry).is_some() {
                    return Err(CommandError::Syntax);
                }
                tail
            };
        }
        Ok(options)
    }
}

/// Splits the arguments after `TAGS` into the tag names and the remaining options.
fn split_tags<'a, 'b>(words: Words<'a, 'b>) -> Result<(Words<'a, 'b>, Words<'a, 'b>), CommandError> {
    let (count, rest) = words.split_first().ok_or(CommandError::Syntax)?;
    let count = usize::try_from(int(count)?).ok().filter(|count| *count <= TAGS_MAX);
    let count = count.ok_or_else(|| CommandError::Formatted(format!("ERR a key may have 0 to {TAGS_MAX} tags")))?;
    rest.split_at_checked(count).ok_or(CommandError::Syntax)
}

/// Sets a string. If its expiry has already passed, deletes the key instead.
fn put(txn: &mut Txn<'_>, key: &Key<'_>, value: &[u8], expires_at: Option<UnixMs>) {
    match expires_at {
        Some(at) if at <= txn.now => txn.expire_now(key),
        _ => txn.apply(key, &Change::Put { value, expires_at }),
    }
}

fn put_all(txn: &mut Txn<'_>, pairs: &[[&[u8]; 2]]) {
    txn.for_each_key(pairs, |[key, _]| key, |txn, key, [_, value]| put(txn, key, value, None));
}

fn add(txn: &mut Txn<'_>, key: &[u8], by: i64, reply: &mut ReplyBuf) -> CommandResult {
    let key = txn.key(key);
    let (old, expires_at, is_plain) = match txn.entry(&key) {
        None => (0, None, true),
        Some(entry) => {
            let old = entry.value().with_string(parse_int)?.ok_or(CommandError::NotInteger)?;
            (old, entry.expires_at(), entry.extension().is_empty())
        }
    };
    let sum = old.checked_add(by).ok_or(CommandError::Overflow)?;
    let mut digits = [0; 20];
    let value = write_int(sum, &mut digits);
    if is_plain {
        txn.apply(&key, &Change::Put { value, expires_at });
    } else {
        txn.replace_string(&key, value);
    }
    reply.integer(sum);
    Ok(())
}

/// Returns the key's current expiry for KEEPTTL. Also changes the command name used for keyspace events, so that no
/// event reports the expiry as new.
fn kept_expiry(txn: &mut Txn<'_>, key: &Key<'_>) -> Option<UnixMs> {
    txn.set_command_name("set-keepttl");
    txn.peek(key)?.expires_at()
}

/// Replies with a string, or null if the key is absent.
fn reply_string(txn: &mut Txn<'_>, key: &Key<'_>, reply: &mut ReplyBuf) -> CommandResult {
    txn.count_next_lookup();
    match txn.entry(key) {
        None => reply.null(),
        Some(entry) => reply_value(entry, reply)?,
    }
    Ok(())
}

#[inline]
fn reply_value(entry: &Entry, reply: &mut ReplyBuf) -> CommandResult {
    match entry.long_string() {
        Some(long) => reply.bulk_shared(long),
        // Nobody will get the reply, so it is not worth decompressing more values.
        None if entry.compressed().is_some() && reply.is_too_long() => {}
        None => reply.bulk(&entry.value().string()?),
    }
    Ok(())
}

/// The length of a string that is about to be changed in place. Fails if it cannot be decompressed.
fn string_len(txn: &mut Txn<'_>, key: &Key<'_>) -> Result<usize, CommandError> {
    match txn.entry(key) {
        None => Ok(0),
        Some(entry) => Ok(entry.value().with_string(<[u8]>::len)?),
    }
}
