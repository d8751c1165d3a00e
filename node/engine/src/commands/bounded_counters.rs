//! INCREX: an increment with optional bounds and an expiry, for rate limiters.

use std::borrow::Cow;

use super::expiry::ExpiryOption;
use super::options::{float, int, is};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::{Entry, StringError};
use crate::record::Change;
use crate::resp::{ReplyBuf, fixed_add, parse_double, parse_int};

const CROSSED_BOUNDS: CommandError = CommandError::Other("ERR LBOUND can't be greater than UBOUND");

pub(crate) fn increx(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(CommandError::Syntax) };
    let options = Options::parse(options)?;
    let expiry = match options.expiry {
        Some(ExpiryOption::Amount(unit, amount)) => Some(Some(unit.positive_instant(amount, txn.now, "increx")?)),
        other => other.map(|_| None),
    };
    let key = txn.key(key);
    let entry = txn.entry(&key);
    let keeps_expiry = options.keeps_expiry && entry.and_then(Entry::expires_at).is_some();
    let old = match entry.map_or(Ok(Cow::Borrowed(&b"0"[..])), |entry| entry.value().string()) {
        Err(StringError::WrongType) => None,
        old => Some(old?),
    };
    let old = old.as_deref();
    let sum = if options.is_float { options.add_float(old, reply)? } else { options.add_integer(old, reply)? };
    match (sum, expiry.filter(|_| !keeps_expiry)) {
        (None, _) => txn.void_tokens(&key),
        (_, Some(Some(at))) if at <= txn.now => txn.expire_now(&key),
        (Some(sum), expiry) => {
            txn.set_command_name(if options.is_float { "incrbyfloat" } else { "incrby" });
            txn.replace_string(&key, &sum);
            if let Some(at) = expiry.filter(|at| *at != txn.peek(&key).and_then(Entry::expires_at)) {
                txn.apply(&key, &Change::Expire { at });
            }
        }
    }
    Ok(())
}

/// The numbers stay text until all options are read, because BYFLOAT decides their type.
#[derive(Debug, Default)]
struct Options<'a> {
    increment: Option<&'a [u8]>,
    is_float: bool,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturates: bool,
    expiry: Option<ExpiryOption<'a>>,
    /// ENX: keep the key's expiry if it already has one.
    keeps_expiry: bool,
}

impl<'a> Options<'a> {
    fn parse(mut rest: &[&'a [u8]]) -> Result<Self, CommandError> {
        let mut options = Self::default();
        while let [word, tail @ ..] = rest {
            let (is_repeated, tail) = match tail {
                _ if is(word, "SATURATE") => (std::mem::replace(&mut options.saturates, true), tail),
                _ if is(word, "ENX") => (std::mem::replace(&mut options.keeps_expiry, true), tail),
                [number, tail @ ..] if is(word, "LBOUND") => (options.lower.replace(number).is_some(), tail),
                [number, tail @ ..] if is(word, "UBOUND") => (options.upper.replace(number).is_some(), tail),
                [number, tail @ ..] if is(word, "BYINT") || is(word, "BYFLOAT") => {
                    options.is_float = is(word, "BYFLOAT");
                    (options.increment.replace(number).is_some(), tail)
                }
                _ => {
                    let (expiry, tail) = ExpiryOption::parse(rest).ok_or(CommandError::Syntax)?;
                    (options.expiry.replace(expiry).is_some(), tail)
                }
            };
            if is_repeated {
                return Err(CommandError::Syntax);
            }
            rest = tail;
        }
        match (options.expiry, options.keeps_expiry) {
            (Some(ExpiryOption::Keep), _) | (Some(ExpiryOption::Persist), true) => Err(CommandError::Syntax),
            (None, true) => Err(CommandError::Other("ERR ENX flag requires an expiration")),
            _ => Ok(options),
        }
    }

    /// Replies with the new value and the applied increment. Returns the value to store, unless the bounds reject it.
    /// `old` is `None` for a key that is not a string.
    fn add_integer(&self, old: Option<&[u8]>, reply: &mut ReplyBuf) -> Result<Option<Vec<u8>>, CommandError> {
        let number = |name: &str, text: Option<&[u8]>, default| {
            let invalid = || CommandError::Formatted(format!("ERR {name} is not an integer or out of range"));
            text.map_or(Some(default), parse_int).ok_or_else(invalid)
        };
        let increment = number("Increment", self.increment, 1)?;
        let lower = number("LBOUND", self.lower, i64::MIN)?;
        let upper = number("UBOUND", self.upper, i64::MAX)?;
        if lower > upper {
            return Err(CROSSED_BOUNDS);
        }
        let old = int(old.ok_or(CommandError::WrongType)?)?;
        let bounded = old.saturating_add(increment).clamp(lower, upper);
        let sum = (self.saturates || old.checked_add(increment) == Some(bounded)).then_some(bounded);
        let new = sum.unwrap_or(old);
        let applied = new.checked_sub(old).ok_or(CommandError::Other("ERR applied increment would overflow"))?;
        reply.array(2);
        reply.integer(new);
        reply.integer(applied);
        Ok(sum.map(|sum| sum.to_string().into_bytes()))
    }

    /// Like `add_integer`, but with the decimal arithmetic of INCRBYFLOAT.
    fn add_float(&self, old: Option<&[u8]>, reply: &mut ReplyBuf) -> Result<Option<Vec<u8>>, CommandError> {
        let number = |name: &str, text: &[u8]| {
            parse_double(text).ok_or_else(|| CommandError::Formatted(format!("ERR {name} is not a valid float")))
        };
        let increment = self.increment.unwrap_or_default();
        if number("Increment", increment)?.is_infinite() {
            return Err(CommandError::Other("ERR BYFLOAT increment cannot be Infinity"));
        }
        let lower = self.lower.unwrap_or(b"-inf");
        let upper = self.upper.unwrap_or(b"inf");
        let bounds = number("LBOUND", lower)?..=number("UBOUND", upper)?;
        if bounds.is_empty() {
            return Err(CROSSED_BOUNDS);
        }
        let old = old.ok_or(CommandError::WrongType)?;
        if float(old)?.is_infinite() {
            return Err(CommandError::Other("ERR value cannot be Infinity"));
        }
        let add =
            |a: &[u8], b: &[u8]| fixed_add(a, b).ok_or(CommandError::Other("ERR applied increment would be Infinity"));
        let sum = add(old, increment)?;
        let (new, is_stored) = match float(&sum)? {
            value if bounds.contains(&value) => (sum, true),
            _ if !self.saturates => (add(old, b"0")?, false),
            value => (add(if value < *bounds.start() { lower } else { upper }, b"0")?, true),
        };
        let applied = match old {
            [b'-', digits @ ..] => add(&new, digits)?,
            [b'+', digits @ ..] | digits => add(&new, &[b"-", digits].concat())?,
        };
        reply.array(2);
        reply.decimal(&String::from_utf8_lossy(&new));
        reply.decimal(&String::from_utf8_lossy(&applied));
        Ok(is_stored.then_some(new))
    }
}
