//! Parses the RESP2 replies to an adapter's commands: one value, an array of at most three, or a page of SCAN.

use std::borrow::Cow;
use std::time::Duration;

/// The values of a reply. `None` stands for a null or missing value.
pub(crate) type Values<'a> = [Option<&'a [u8]>; 3];

/// A reply of SCAN.
pub(crate) struct ScanPage {
    pub(crate) cursor: Vec<u8>,
    pub(crate) keys: Vec<Vec<u8>>,
}

/// A Redis error reply: a code, followed by a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Refusal<'a>(pub(super) &'a [u8]);

const UNREADABLE: Refusal<'_> = Refusal(b"TRYAGAIN a member sent what is no reply");

impl<'a> Refusal<'a> {
    pub(crate) fn code(self) -> &'a [u8] {
        self.0.split(|byte| *byte == b' ').next().unwrap_or_default()
    }

    /// For a `THROTTLED` error: how long the client must wait before its next request.
    pub(crate) fn throttled_for(self) -> Option<Duration> {
        let wait_ms = self.text().split(' ').next()?.parse().ok();
        wait_ms.filter(|_| self.code() == b"THROTTLED").map(Duration::from_millis)
    }

    pub(crate) fn text(self) -> Cow<'a, str> {
        String::from_utf8_lossy(self.0.get(self.code().len() + 1..).unwrap_or_default())
    }
}

pub(super) fn read(reply: &[u8]) -> Result<Values<'_>, Refusal<'_>> {
    let (kind, text, tail) = line(reply).ok_or(UNREADABLE)?;
    let mut rest = match kind {
        b'-' => return Err(Refusal(text)),
        b'*' => tail,
        _ => reply,
    };
    let mut values = Values::default();
    for target in &mut values {
        if !rest.is_empty() {
            (*target, rest) = value(rest).ok_or(UNREADABLE)?;
        }
    }
    Ok(values)
}

pub(super) fn read_scan_page(reply: &[u8]) -> Result<ScanPage, Refusal<'_>> {
    let (kind, text, tail) = line(reply).ok_or(UNREADABLE)?;
    if kind == b'-' {
        return Err(Refusal(text));
    }
    let Some((Some(cursor), tail)) = value(tail) else { return Err(UNREADABLE) };
    let (_, _, mut rest) = line(tail).ok_or(UNREADABLE)?;
    let mut keys = Vec::new();
    while !rest.is_empty() {
        let (key, tail) = value(rest).ok_or(UNREADABLE)?;
        keys.extend(key.map(<[u8]>::to_vec));
        rest = tail;
    }
    Ok(ScanPage { cursor: cursor.to_vec(), keys })
}

/// Parses the value at the start of `bytes`, and returns it with the remaining bytes.
fn value(bytes: &[u8]) -> Option<(Option<&[u8]>, &[u8])> {
    match line(bytes)? {
        (b'$', b"-1", tail) => Some((None, tail)),
        (b'$', len, tail) => {
            let (value, tail) = tail.split_at_checked(length(len)?)?;
            Some((Some(value), tail.strip_prefix(b"\r\n")?))
        }
        (b'+' | b':', text, tail) => Some((Some(text), tail)),
        _ => None,
    }
}

fn length(digits: &[u8]) -> Option<usize> {
    let add = |sum: usize, digit: &u8| sum.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)? as usize);
    digits.iter().try_fold(0, add).filter(|_| !digits.is_empty())
}

/// Splits `bytes` into the type byte, the rest of the first line, and the remaining bytes.
fn line(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (line, tail) = bytes.split_at_checked(bytes.iter().position(|byte| *byte == b'\n')? + 1)?;
    let (kind, text) = line.strip_suffix(b"\r\n")?.split_first()?;
    Some((*kind, text, tail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_truncated_within_a_value_is_an_error() {
        let whole = b"*3\r\n$4\r\na\r\nb\r\n$-1\r\n:7\r\n";
        assert_eq!(read(whole), Ok([Some(&b"a\r\nb"[..]), None, Some(b"7")]));
        assert!((5..14).all(|len| read(&whole[..len]).is_err()));
        let refusal = read(b"-OOM no room\r\n").unwrap_err();
        assert_eq!((refusal.code(), &*refusal.text()), (&b"OOM"[..], "no room"));
    }
}
