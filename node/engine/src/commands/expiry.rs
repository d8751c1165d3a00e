//! Parsing of expiry times, which commands take as an argument or an option in one of four units, and of the conditions
//! NX, XX, GT and LT.

use super::CommandError;
use super::options::{int, is};
use crate::resp::text_of;
use crate::time::UnixMs;

/// The unit in which a command gives an expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpiryUnit {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

impl ExpiryUnit {
    /// Converts an amount to Unix milliseconds. The result may be in the past, or negative. `command` is the name for
    /// error messages.
    pub(super) fn instant(self, arg: &[u8], now: UnixMs, command: &'static str) -> Result<i64, CommandError> {
        let amount = int(arg)?;
        let ms = match self {
            Self::Seconds | Self::UnixSeconds => amount.checked_mul(1000),
            Self::Milliseconds | Self::UnixMilliseconds => Some(amount),
        };
        let base = match self {
            Self::Seconds | Self::Milliseconds => i64::try_from(now.0).unwrap_or(i64::MAX),
            Self::UnixSeconds | Self::UnixMilliseconds => 0,
        };
        ms.and_then(|ms| ms.checked_add(base)).ok_or(CommandError::InvalidExpire(command))
    }

    /// Like `instant`, but the amount must be positive.
    pub(super) fn positive_instant(
        self,
        arg: &[u8],
        now: UnixMs,
        command: &'static str,
    ) -> Result<UnixMs, CommandError> {
        if int(arg)? <= 0 {
            return Err(CommandError::InvalidExpire(command));
        }
        let ms = self.instant(arg, now, command)?;
        Ok(UnixMs(u64::try_from(ms).unwrap_or(0)))
    }
}

/// An expiry option of SET or GETEX. The amount is parsed only after all options have been read, since options may come
/// in any order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpiryOption<'a> {
    /// SET's KEEPTTL.
    Keep,
    /// GETEX's PERSIST.
    Persist,
    Amount(ExpiryUnit, &'a [u8]),
}

impl<'a> ExpiryOption<'a> {
    /// Parses an expiry option at the start of `words`, and returns it with the remaining words. Returns `None` if the
    /// first word is not an expiry option, or if the amount is missing.
    pub(super) fn parse<'b>(words: &'b [&'a [u8]]) -> Option<(Self, &'b [&'a [u8]])> {
        let (word, tail) = words.split_first()?;
        let unit = match () {
            () if is(word, "KEEPTTL") => return Some((Self::Keep, tail)),
            () if is(word, "PERSIST") => return Some((Self::Persist, tail)),
            () if is(word, "EX") => ExpiryUnit::Seconds,
            () if is(word, "PX") => ExpiryUnit::Milliseconds,
            () if is(word, "EXAT") => ExpiryUnit::UnixSeconds,
            () if is(word, "PXAT") => ExpiryUnit::UnixMilliseconds,
            () => return None,
        };
        let (amount, tail) = tail.split_first()?;
        Some((Self::Amount(unit, amount), tail))
    }
}

/// The conditions NX, XX, GT and LT of EXPIRE and similar commands.
#[derive(Debug, Default)]
pub(super) struct ExpireConditions {
    if_no_expiry: bool,
    if_expiry: bool,
    if_later: bool,
    if_earlier: bool,
}

impl ExpireConditions {
    pub(super) fn parse(options: &[&[u8]]) -> Result<Self, CommandError> {
        let mut conditions = Self::default();
        for word in options {
            match () {
                () if is(word, "NX") => conditions.if_no_expiry = true,
                () if is(word, "XX") => conditions.if_expiry = true,
                () if is(word, "GT") => conditions.if_later = true,
                () if is(word, "LT") => conditions.if_earlier = true,
                () => return Err(CommandError::UnsupportedOption(text_of(word))),
            }
        }
        let Self { if_no_expiry, if_expiry, if_later, if_earlier } = conditions;
        if if_no_expiry && (if_expiry || if_later || if_earlier) {
            return Err(CommandError::Other("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if if_later && if_earlier {
            return Err(CommandError::Other("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(conditions)
    }

    /// Whether the conditions allow changing the expiry from `before` to `at`. No expiry counts as infinitely late.
    pub(super) fn allow(&self, before: Option<UnixMs>, at: i64) -> bool {
        let before = before.map(|UnixMs(before)| i64::try_from(before).unwrap_or(i64::MAX));
        !(self.if_no_expiry && before.is_some()
            || self.if_expiry && before.is_none()
            || self.if_later && before.is_none_or(|before| at <= before)
            || self.if_earlier && before.is_some_and(|before| at >= before))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instants_that_do_not_fit_are_refused() {
        let now = UnixMs(1000);
        assert_eq!(ExpiryUnit::Seconds.instant(b"-5", now, "expire"), Ok(-4000));
        assert!(ExpiryUnit::Seconds.instant(b"9223372036854775807", now, "expire").is_err());
        assert!(ExpiryUnit::Milliseconds.instant(b"9223372036854775807", now, "expire").is_err());
        assert!(ExpiryUnit::UnixMilliseconds.instant(b"9223372036854775807", now, "expire").is_ok());
    }

    #[test]
    fn an_option_without_its_amount_does_not_parse() {
        let words: [&[u8]; 3] = [b"px", b"10", b"NX"];
        let expected: (_, &[&[u8]]) = (ExpiryOption::Amount(ExpiryUnit::Milliseconds, b"10"), &[b"NX"]);
        assert_eq!(ExpiryOption::parse(&words), Some(expected));
        assert_eq!(ExpiryOption::parse(&[b"EX"]), None);
        assert_eq!(ExpiryOption::parse(&[b"NX"]), None);
    }
}
