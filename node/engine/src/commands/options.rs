//! Helpers for parsing arguments: numbers, option keywords and ranks.

use super::CommandError;
use crate::resp::{ReplyBuf, parse_double, parse_int};

/// Arguments of a request.
pub(super) type Words<'a, 'b> = &'b [&'a [u8]];

pub(super) fn int(arg: &[u8]) -> Result<i64, CommandError> {
    parse_int(arg).ok_or(CommandError::NotInteger)
}

pub(super) fn float(arg: &[u8]) -> Result<f64, CommandError> {
    parse_double(arg).ok_or(CommandError::NotFloat)
}

/// Parses a database number.
///
/// # Errors
/// Returns the error reply if the argument is not a valid database number.
pub fn parse_database(arg: &[u8], count: u8) -> Result<u8, &'static str> {
    let number = parse_int(arg).ok_or("ERR value is not an integer or out of range")?;
    if i32::try_from(number).is_err() {
        return Err("ERR value is out of range, value must between -2147483648 and 2147483647");
    }
    u8::try_from(number).ok().filter(|db| *db < count).ok_or("ERR DB index is out of range")
}

/// Whether `arg` equals the keyword `word`, ignoring case.
pub(super) fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

/// Parses a count of 0 or more. Text that is not an integer gets the same error as a negative number.
pub(super) fn non_negative(arg: &[u8]) -> Result<usize, CommandError> {
    parse_int(arg).and_then(|count| usize::try_from(count).ok()).ok_or(CommandError::NotPositive)
}

/// Parses a count or rank whose sign selects a mode. Rejects `i64::MIN`, which cannot be negated.
pub(super) fn signed_count(arg: &[u8]) -> Result<i64, CommandError> {
    let out_of_range = CommandError::Other(
        "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
    );
    Some(int(arg)?).filter(|count| *count != i64::MIN).ok_or(out_of_range)
}

/// Like `signed_count`, but with half the range, for replies that have two elements per count.
pub(super) fn signed_pair_count(arg: &[u8]) -> Result<i64, CommandError> {
    let count = signed_count(arg)?;
    let halves = -(i64::MAX / 2)..=i64::MAX / 2;
    Some(count).filter(|count| halves.contains(count)).ok_or(CommandError::Other("ERR value is out of range"))
}

/// Parses an unsigned number in a cursor or a stream ID. Text that is not in Redis's strict integer format is parsed as
/// by `strtoull`, which allows leading spaces and a sign. A negative number then wraps around from 2^64.
pub(super) fn unsigned(arg: &[u8]) -> Option<u64> {
    if let Some(number) = parse_int(arg) {
        return u64::try_from(number).ok();
    }
    let text = arg.trim_ascii_start();
    let (is_negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    let number: u64 =
        digits.iter().all(u8::is_ascii_digit).then(|| std::str::from_utf8(digits).ok()?.parse().ok())??;
    Some(if is_negative { number.wrapping_neg() } else { number })
}

/// Replies to the HELP subcommand of `command`. Each of `lines` is either a subcommand's syntax or the description of
/// the line before it.
pub(super) fn reply_help(command: &str, lines: &[&str], reply: &mut ReplyBuf) {
    reply.array(lines.len() + 3);
    reply.simple(&format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    lines.iter().for_each(|line| reply.simple(line));
    reply.simple("HELP");
    reply.simple("    Print this help.");
}

/// Converts the inclusive ranks `start` and `end` to a half-open range within `len` elements. Negative ranks count from
/// the end.
pub(super) fn rank_range(start: i64, end: i64, len: usize) -> std::ops::Range<usize> {
    let len = i64::try_from(len).unwrap_or(i64::MAX);
    let from_end = |rank: i64| if rank < 0 { rank.saturating_add(len) } else { rank };
    let start = from_end(start).max(0);
    let end = from_end(end).min(len.saturating_sub(1));
    if start > end {
        return 0..0;
    }
    usize::try_from(start).unwrap_or(0)..usize::try_from(end).map_or(0, |end| end.saturating_add(1))
}

/// Like [`rank_range`] for the bytes of a string, with one difference: an `end` before the first byte selects the first
/// byte, unless `start` is also negative and greater than `end`.
pub(super) fn byte_range(start: i64, end: i64, len: usize) -> std::ops::Range<usize> {
    if start < 0 && end < 0 && start > end { 0..0 } else { clamped_byte_range(start, end, len) }
}

/// Like [`byte_range`], but an `end` before the first byte always selects the first byte.
pub(super) fn clamped_byte_range(start: i64, end: i64, len: usize) -> std::ops::Range<usize> {
    let first = i64::try_from(len).map_or(i64::MIN, |len| -len);
    rank_range(start, end.max(first), len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_count_from_either_end() {
        assert_eq!(rank_range(0, -1, 5), 0..5);
        assert_eq!(rank_range(-3, -2, 5), 2..4);
        assert_eq!(rank_range(-100, 100, 5), 0..5);
        assert_eq!(rank_range(5, 10, 5), 0..0);
        assert_eq!(rank_range(3, 1, 5), 0..0);
        assert_eq!(rank_range(0, -6, 5), 0..0);
        assert_eq!(rank_range(0, -1, 0), 0..0);
        assert_eq!(rank_range(i64::MIN, i64::MAX, 5), 0..5);
    }

    #[test]
    fn unsigned_numbers_are_read_as_by_strtoull() {
        for (text, number) in [
            ("7", Some(7)),
            ("-7", None),
            ("-0", Some(0)),
            ("-07", Some(u64::MAX - 6)),
            ("+7", Some(7)),
            (" 007", Some(7)),
            ("7 ", None),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
            ("", None),
            ("-", None),
            ("0x7", None),
        ] {
            assert_eq!(unsigned(text.as_bytes()), number, "{text:?}");
        }
    }

    #[test]
    fn an_end_before_the_string_is_its_first_byte() {
        assert_eq!(byte_range(0, -11, 5), 0..1);
        assert_eq!(byte_range(-14, -13, 5), 0..1);
        assert_eq!(byte_range(-13, -14, 5), 0..0);
        assert_eq!(byte_range(1, -11, 5), 0..0);
        assert_eq!(byte_range(0, -1, 0), 0..0);
    }
}
