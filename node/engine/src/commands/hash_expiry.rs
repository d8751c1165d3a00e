//! Expiry of hash fields: the commands that set and report it, and HGETEX, HSETEX and HGETDEL.

use super::expiry::{ExpireConditions, ExpiryOption, ExpiryUnit};
use super::hashes::{expiry_of, restore_expiry};
use super::options::{int, is};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::Key;
use crate::record::Change;
use crate::resp::ReplyBuf;
use crate::time::UnixMs;

pub(crate) fn hexpire(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    expire_fields(txn, args, ExpiryUnit::Seconds, "hexpire", reply)
}

pub(crate) fn hpexpire(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    expire_fields(txn, args, ExpiryUnit::Milliseconds, "hpexpire", reply)
}

pub(crate) fn hexpireat(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    expire_fields(txn, args, ExpiryUnit::UnixSeconds, "hexpireat", reply)
}

pub(crate) fn hpexpireat(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    expire_fields(txn, args, ExpiryUnit::UnixMilliseconds, "hpexpireat", reply)
}

/// The new expiry of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expiry {
    /// The field expires at this time.
    At(UnixMs),
    /// The time has already passed, so the field is deleted.
    Past,
    /// The field does not expire.
    Never,
}

impl Expiry {
    /// Converts an amount to an expiry. A negative amount is an error, whether it is absolute or relative.
    fn parse(txn: &Txn<'_>, unit: ExpiryUnit, amount: &[u8], command: &'static str) -> Result<Self, CommandError> {
        if int(amount)? < 0 {
            return Err(CommandError::InvalidExpire(command));
        }
        let at = UnixMs(u64::try_from(unit.instant(amount, txn.now, command)?).unwrap_or(0));
        if at <= txn.now {
            return Ok(Self::Past);
        }
        Ok(Self::At(at))
    }

    /// Applies the expiry to a field, which must exist.
    fn apply(self, txn: &mut Txn<'_>, key: &Key<'_>, field: &[u8]) {
        match self {
            Self::At(at) => txn.apply(key, &Change::HashExpire { field, at: Some(at) }),
            Self::Never => txn.apply(key, &Change::HashExpire { field, at: None }),
            Self::Past => {
                txn.set_command_name("hexpired");
                txn.count_expired_field();
                txn.apply(key, &Change::HashDel { field });
            }
        }
    }
}

/// Returns the arguments after `FIELDS count`, of which there must be `width` per field. The arguments before FIELDS
/// are options, and are passed to `check_options`.
fn split_fields<'a, 'b>(
    rest: &'b [&'a [u8]],
    width: i64,
    check_options: impl FnOnce(&'b [&'a [u8]]) -> CommandResult,
) -> Result<&'b [&'a [u8]], CommandError> {
    // FIELDS does not count as a keyword if it is the last argument.
    let at = rest.iter().position(|word| is(word, "FIELDS")).filter(|at| at + 1 < rest.len());
    let (options, counted) = at.and_then(|at| rest.split_at_checked(at)).ok_or(CommandError::WrongFieldCount)?;
    check_options(options)?;
    let [_, count, fields @ ..] = counted else { return Err(CommandError::WrongFieldCount) };
    check_count(count, fields, width)?;
    Ok(fields)
}

/// The key and the fields of a request without options: `key FIELDS count field…`.
fn counted_fields<'a, 'b>(args: &'b [&'a [u8]]) -> Result<(&'a [u8], &'b [&'a [u8]]), CommandError> {
    let [_, key, word, count, fields @ ..] = args else { return Err(CommandError::Syntax) };
    if !is(word, "FIELDS") {
        return Err(CommandError::Syntax);
    }
    check_count(count, fields, 1)?;
    Ok((key, fields))
}

fn check_count(count: &[u8], fields: &[&[u8]], width: i64) -> CommandResult {
    let given = int(count)?.checked_mul(width).and_then(|given| usize::try_from(given).ok());
    if given == Some(fields.len()) && !fields.is_empty() { Ok(()) } else { Err(CommandError::WrongFieldCount) }
}

fn expire_fields(
    txn: &mut Txn<'_>,
    args: &[&[u8]],
    unit: ExpiryUnit,
    command: &'static str,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let [_, key, amount, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let mut conditions = ExpireConditions::default();
    let fields = split_fields(rest, 1, |options| {
        conditions = ExpireConditions::parse(options)?;
        Ok(())
    })?;
    let expiry = Expiry::parse(txn, unit, amount, command)?;
    let at = if let Expiry::At(UnixMs(at)) = expiry { i64::try_from(at).unwrap_or(i64::MAX) } else { 0 };
    change_fields(txn, key, fields, reply, |txn, key, field, before| {
        if !conditions.allow(before, at) {
            return 0;
        }
        expiry.apply(txn, key, field);
        if expiry == Expiry::Past { 2 } else { 1 }
    })
}

pub(crate) fn hpersist(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let (key, fields) = counted_fields(args)?;
    change_fields(txn, key, fields, reply, |txn, key, field, before| {
        if before.is_none() {
            return -1;
        }
        Expiry::Never.apply(txn, key, field);
        1
    })
}

/// Replies for each field with -2 if it does not exist, or else with the result of `change`, which receives the field's
/// current expiry.
fn change_fields(
    txn: &mut Txn<'_>,
    key: &[u8],
    fields: &[&[u8]],
    reply: &mut ReplyBuf,
    change: impl Fn(&mut Txn<'_>, &Key<'_>, &[u8], Option<UnixMs>) -> i64,
) -> CommandResult {
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let now = txn.now;
    txn.hash(&key)?;
    reply.array(fields.len());
    for field in fields {
        // Look up the hash again, since deleting an earlier field may have removed the whole key.
        let hash = txn.hash(&key)?;
        if hash.is_none_or(|hash| hash.get(seed, field).is_none()) {
            reply.integer(-2);
            continue;
        }
        let before = expiry_of(hash, field, now);
        reply.integer(change(txn, &key, field, before));
    }
    Ok(())
}

pub(crate) fn httl(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_expiries(txn, args, |at, now| (at - now).saturating_add(500) / 1000, reply)
}

pub(crate) fn hpttl(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_expiries(txn, args, |at, now| at - now, reply)
}

pub(crate) fn hexpiretime(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_expiries(txn, args, |at, _| at.saturating_add(500) / 1000, reply)
}

pub(crate) fn hpexpiretime(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    reply_expiries(txn, args, |at, _| at, reply)
}

/// Replies for each field with -2 if it does not exist, -1 if it has no expiry, or else `convert(expiry, now)`. The
/// expiry is always later than `now`.
fn reply_expiries(
    txn: &mut Txn<'_>,
    args: &[&[u8]],
    convert: fn(u64, u64) -> u64,
    reply: &mut ReplyBuf,
) -> CommandResult {
    let (key, fields) = match counted_fields(args) {
        Err(CommandError::WrongFieldCount) => return Err(CommandError::Syntax),
        read => read?,
    };
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let now = txn.now;
    let hash = txn.hash(&key)?;
    reply.array(fields.len());
    for field in fields {
        reply.integer(match hash.filter(|hash| hash.get(seed, field).is_some()) {
            None => -2,
            hash => match expiry_of(hash, field, now) {
                None => -1,
                Some(UnixMs(at)) => i64::try_from(convert(at, now.0)).unwrap_or(i64::MAX),
            },
        });
    }
    Ok(())
}

pub(crate) fn hgetex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let mut option = None;
    let fields = split_fields(rest, 1, |options| {
        option = match ExpiryOption::parse(options) {
            None if options.is_empty() => None,
            Some((option @ (ExpiryOption::Persist | ExpiryOption::Amount(..)), [])) => Some(option),
            _ => return Err(CommandError::Syntax),
        };
        Ok(())
    })?;
    let key = txn.key(key);
    txn.count_next_lookup();
    txn.hash(&key)?;
    let expiry = match option {
        Some(ExpiryOption::Amount(unit, amount)) => Some(Expiry::parse(txn, unit, amount, "hgetex")?),
        Some(_) => Some(Expiry::Never),
        None => None,
    };
    let seed = txn.engine.seed;
    let now = txn.now;
    reply.array(fields.len());
    for field in fields {
        let hash = txn.hash(&key)?;
        let Some(value) = hash.and_then(|hash| hash.get(seed, field)) else {
            reply.null();
            continue;
        };
        reply.bulk(&value.text());
        let before = expiry_of(hash, field, now);
        match expiry {
            None => {}
            Some(Expiry::Never) if before.is_none() => {}
            Some(expiry) => expiry.apply(txn, &key, field),
        }
    }
    Ok(())
}

pub(crate) fn hgetdel(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let (key, fields) = counted_fields(args)?;
    let key = txn.key(key);
    let seed = txn.engine.seed;
    txn.hash(&key)?;
    reply.array(fields.len());
    for field in fields {
        match txn.hash(&key)?.and_then(|hash| hash.get(seed, field)) {
            None => reply.null(),
            Some(value) => {
                reply.bulk(&value.text());
                txn.apply(&key, &Change::HashDel { field });
            }
        }
    }
    Ok(())
}

/// A condition that must hold for HSETEX to set any field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    KeyAbsent,
    KeyPresent,
    FieldsAbsent,
    FieldsPresent,
}

#[derive(Debug, Default)]
struct SetOptions<'a> {
    key_condition: Option<Condition>,
    field_condition: Option<Condition>,
    expiry: Option<ExpiryOption<'a>>,
}

impl<'a> SetOptions<'a> {
    fn parse(mut rest: &[&'a [u8]]) -> Result<Self, CommandError> {
        let mut options = Self::default();
        while let [word, tail @ ..] = rest {
            let (target, condition) = match () {
                () if is(word, "NX") => (&mut options.key_condition, Condition::KeyAbsent),
                () if is(word, "XX") => (&mut options.key_condition, Condition::KeyPresent),
                () if is(word, "FNX") => (&mut options.field_condition, Condition::FieldsAbsent),
                () if is(word, "FXX") => (&mut options.field_condition, Condition::FieldsPresent),
                () => {
                    let (expiry, tail) = ExpiryOption::parse(rest).ok_or(CommandError::Syntax)?;
                    if expiry == ExpiryOption::Persist || options.expiry.replace(expiry).is_some() {
                        return Err(CommandError::Syntax);
                    }
                    rest = tail;
                    continue;
                }
            };
            if target.replace(condition).is_some_and(|other| other != condition) {
                return Err(CommandError::Syntax);
            }
            rest = tail;
        }
        Ok(options)
    }
}

pub(crate) fn hsetex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, rest @ ..] = args else { return Err(CommandError::Syntax) };
    let mut options = SetOptions::default();
    let pairs = split_fields(rest, 2, |given| {
        options = SetOptions::parse(given)?;
        Ok(())
    })?;
    let (pairs, _) = pairs.as_chunks::<2>();
    let key = txn.key(key);
    let seed = txn.engine.seed;
    let now = txn.now;
    let exists = txn.hash(&key)?.is_some();
    if options.key_condition.is_some_and(|condition| (condition == Condition::KeyPresent) != exists) {
        reply.integer(0);
        return Ok(());
    }
    let expiry = match options.expiry {
        Some(ExpiryOption::Amount(unit, amount)) => Some(Expiry::parse(txn, unit, amount, "hsetex")?),
        _ => None,
    };
    let hash = txn.hash(&key)?;
    let has = |field: &[u8]| hash.is_some_and(|hash| hash.get(seed, field).is_some());
    let holds = options.field_condition.is_none_or(|condition| {
        let must_exist = condition == Condition::FieldsPresent;
        pairs.iter().all(|[field, _]| has(field) == must_exist)
    });
    if !holds {
        reply.integer(0);
        return Ok(());
    }
    if expiry == Some(Expiry::Past) {
        for [field, _] in pairs {
            if txn.hash(&key)?.is_some_and(|hash| hash.get(seed, field).is_some()) {
                Expiry::Past.apply(txn, &key, field);
            } else {
                txn.count_expired_field();
            }
        }
        reply.integer(1);
        return Ok(());
    }
    let kept: Vec<_> = match options.expiry {
        Some(ExpiryOption::Keep) => pairs.iter().map(|[field, _]| (field, expiry_of(hash, field, now))).collect(),
        _ => Vec::new(),
    };
    // Set all fields in a row, so that there is one keyspace event for them.
    pairs.iter().for_each(|[field, value]| txn.apply(&key, &Change::HashSet { field, value }));
    kept.into_iter().for_each(|(field, at)| restore_expiry(txn, &key, field, at));
    if let Some(expiry) = expiry {
        pairs.iter().for_each(|[field, _]| expiry.apply(txn, &key, field));
    }
    reply.integer(1);
    Ok(())
}
