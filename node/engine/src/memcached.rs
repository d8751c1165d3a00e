//! The requests of memcached's text, meta and [`binary`] protocols.
//!
//! This module defines their syntax and error messages. [`Framer`] splits a client's bytes into lines, parsed requests
//! and data blocks. The member that a client connects to parses a line to find its key. The key's primary parses the
//! line again to execute it (`commands::memcached`).

pub mod binary;
mod counters;
mod framer;
mod likely_keys;
mod listing;
mod meta;
mod operation;

pub use counters::COUNTER_NAMES;
pub(crate) use counters::{Counter, Counters};
pub use framer::{Arrival, FrameLimits, Framer, ValueBlock};
pub use likely_keys::LikelyKeys;
pub use listing::{LISTING_LINE, Listing, ListingFormat};
pub use operation::{Operation, Verb};
pub(crate) use operation::{StoreMode, instant_of};

/// The longest key, as it is written in a line.
pub const KEY_BYTES_MAX: usize = 250;

const UNKNOWN: &str = "ERROR";
const BAD_FORMAT: &str = "CLIENT_ERROR bad command line format";
const BAD_EXPTIME: &str = "CLIENT_ERROR invalid exptime argument";
const BAD_DELTA: &str = "CLIENT_ERROR invalid numeric delta argument";
const BAD_DELETE: &str = "CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]";
const DELAYED_FLUSH: &str = "CLIENT_ERROR flush_all with a delay is not supported";

/// A parsed command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line<'a> {
    /// The request, or the reply that refuses it.
    pub request: Result<Request<'a>, &'static str>,
    /// The length of the data block after the line, without its terminator. It is also set for a refused request, so
    /// that the data is not parsed as commands.
    pub data_bytes: Option<usize>,
    /// The client wants no reply, not even an error.
    pub noreply: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// `get`, `gets`, `gat`, `gats`. The operation applies to each key in `keys`, which is the rest of the line.
    Retrieve {
        operation: Operation<'a>,
        keys: &'a [u8],
    },
    /// A command about one key.
    Keyed(Operation<'a>),
    FlushAll,
    /// `stats`, with its argument.
    Stats(Option<&'a [u8]>),
    List(Listing),
    Verbosity,
    Version,
    /// `mn`.
    Noop,
    Quit,
}

/// The words of a line. Only spaces separate them.
#[derive(Clone, Debug)]
pub struct Words<'a>(pub &'a [u8]);

impl<'a> Iterator for Words<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let rest = self.0.get(self.0.iter().position(|byte| *byte != b' ')?..)?;
        let (word, rest) = rest.split_at_checked(find(b' ', rest).unwrap_or(rest.len()))?;
        self.0 = rest;
        Some(word)
    }
}

/// The index of a byte's first occurrence. Words and lines are too short to justify calling `memchr`, and too long to
/// search byte by byte.
fn find(wanted: u8, bytes: &[u8]) -> Option<usize> {
    const EACH: u64 = u64::from_le_bytes([1; 8]);
    let (chunks, rest) = bytes.as_chunks::<8>();
    for (number, chunk) in chunks.iter().enumerate() {
        // The XOR turns matching bytes into zeros, and the first zero is the first byte that borrows in the
        // subtraction.
        let word = u64::from_le_bytes(*chunk) ^ (EACH * u64::from(wanted));
        let borrows = word.wrapping_sub(EACH) & !word & (EACH << 7);
        if borrows != 0 {
            return Some(number * 8 + borrows.trailing_zeros() as usize / 8);
        }
    }
    Some(chunks.len() * 8 + rest.iter().position(|byte| *byte == wanted)?)
}

impl<'a> Line<'a> {
    #[must_use]
    pub fn parse(line: &'a [u8]) -> Self {
        let mut words = Words(line);
        let name = words.next().unwrap_or_default();
        let plain = |request| Self { request, data_bytes: None, noreply: false };
        match name {
            b"get" | b"gets" | b"gat" | b"gats" => plain(retrieval(name, words)),
            b"mg" => plain(meta::parse(Verb::Get, words).map(Request::Keyed)),
            b"md" => plain(meta::parse(Verb::Delete, words).map(Request::Keyed)),
            b"ma" => plain(meta::parse(Verb::Count, words).map(Request::Keyed)),
            b"me" => plain(meta::parse(Verb::Debug, words).map(Request::Keyed)),
            b"ms" => {
                let data_bytes = words.clone().nth(1).and_then(data_length);
                Self { request: meta::parse(Verb::Store, words).map(Request::Keyed), data_bytes, noreply: false }
            }
            b"mn" => plain(Ok(Request::Noop)),
            b"stats" => plain(match words.next() {
                Some(b"cachedump") => listing::cachedump(words).map(Request::List),
                kind => Ok(Request::Stats(kind)),
            }),
            b"lru_crawler" => plain(listing::crawl(words).map(Request::List)),
            b"version" => plain(Ok(Request::Version)),
            b"quit" => plain(Ok(Request::Quit)),
            _ => with_noreply(name, words.clone()).unwrap_or_else(|| {
                if matches!(name, b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas")
                    && let data_bytes @ Some(_) = words.clone().nth(3).and_then(data_length)
                {
                    // The value of a request with too few or too many words must not be executed as commands.
                    return Self { request: Err(BAD_FORMAT), data_bytes, noreply: false };
                }
                // The body of an HTTP request must not be executed as commands.
                let is_http = words.last().is_some_and(|word| word.starts_with(b"HTTP/"));
                plain(if is_http { Ok(Request::Quit) } else { Err(UNKNOWN) })
            }),
        }
    }
}

/// Whether a line that begins with these bytes may have any number of keys, and may therefore be very long.
fn takes_many_keys(beginning: &[u8]) -> bool {
    matches!(Words(beginning).next(), Some(b"get" | b"gets" | b"gat" | b"gats"))
}

fn retrieval<'a>(name: &[u8], mut words: Words<'a>) -> Result<Request<'a>, &'static str> {
    let mut operation = Operation::new(Verb::Get, b"");
    if name.starts_with(b"gat") {
        operation.exptime = Some(number(words.next().ok_or(UNKNOWN)?).ok_or(BAD_EXPTIME)?);
    }
    if name.ends_with(b"s") {
        operation.add(b'c');
    }
    if words.0.len() > KEY_BYTES_MAX && words.clone().any(|key| key.len() > KEY_BYTES_MAX) {
        return Err(BAD_FORMAT);
    }
    Ok(Request::Retrieve { operation, keys: words.0 })
}

/// Parses a command that may end with `noreply`. `None` if no such command has this name and number of words.
fn with_noreply<'a>(name: &[u8], words: Words<'a>) -> Option<Line<'a>> {
    let (mut buffer, mut count): ([&[u8]; 6], usize) = Default::default();
    for word in words {
        *buffer.get_mut(count)? = word;
        count += 1;
    }
    let args = buffer.get(..count)?;
    let mut noreply = args.last().is_some_and(|last| *last == b"noreply");
    let mut data_bytes = None;
    let operation = match (name, args) {
        (b"set" | b"add" | b"replace" | b"append" | b"prepend", &[key, flags, exptime, bytes, ref rest @ ..])
            if rest.len() <= 1 =>
        {
            data_bytes = data_length(bytes);
            data_bytes.and(storage(name, key, flags, exptime)).ok_or(BAD_FORMAT)
        }
        (b"cas", &[key, flags, exptime, bytes, cas, ..]) => {
            data_bytes = data_length(bytes);
            let stored = data_bytes.and(storage(name, key, flags, exptime)).zip(number(cas));
            stored.map(|(operation, cas)| Operation { compare: Some(cas), ..operation }).ok_or(BAD_FORMAT)
        }
        (b"incr" | b"decr", &[key, delta] | &[key, delta, _]) => {
            let mode = if name == b"incr" { StoreMode::Increment } else { StoreMode::Decrement };
            number(delta).map(|delta| Operation { mode, delta, ..Operation::new(Verb::Count, key) }).ok_or(BAD_DELTA)
        }
        (b"touch", &[key, exptime] | &[key, exptime, _]) => {
            let touch = |exptime| Operation { exptime: Some(exptime), ..Operation::new(Verb::Touch, key) };
            number(exptime).map(touch).ok_or(BAD_EXPTIME)
        }
        (b"delete", &[key, ref rest @ ..]) if rest.len() <= 2 => {
            // The key itself may be named `noreply`. Old clients send a time argument of 0 after the key.
            noreply &= !rest.is_empty();
            let is_valid = matches!(rest, [] | [b"0" | b"noreply"] | [b"0", b"noreply"]);
            is_valid.then(|| Operation::new(Verb::Delete, key)).ok_or(BAD_DELETE)
        }
        (b"flush_all", [] | [b"noreply"]) => return Some(Line { request: Ok(Request::FlushAll), data_bytes, noreply }),
        (b"flush_all", &[delay] | &[delay, _]) => {
            let request = match number::<i64>(delay) {
                None => Err(BAD_EXPTIME),
                Some(..=0) => Ok(Request::FlushAll),
                Some(_) => Err(DELAYED_FLUSH),
            };
            return Some(Line { request, data_bytes, noreply });
        }
        (b"verbosity", &[level] | &[level, _]) => {
            let request = number::<u32>(level).map(|_| Request::Verbosity).ok_or(BAD_FORMAT);
            return Some(Line { request, data_bytes, noreply });
        }
        _ => return None,
    };
    let is_too_long = args.first().is_some_and(|key| key.len() > KEY_BYTES_MAX);
    let request = if is_too_long { Err(BAD_FORMAT) } else { operation.map(Request::Keyed) };
    Some(Line { request, data_bytes, noreply })
}

fn storage<'a>(name: &[u8], key: &'a [u8], flags: &[u8], exptime: &[u8]) -> Option<Operation<'a>> {
    let mode = match name {
        b"add" => StoreMode::Add,
        b"replace" => StoreMode::Replace,
        b"append" => StoreMode::Append,
        b"prepend" => StoreMode::Prepend,
        _ => StoreMode::Set,
    };
    let client_flags = number(flags)?;
    let exptime = Some(number(exptime)?);
    Some(Operation { mode, client_flags, exptime, ..Operation::new(Verb::Store, key) })
}

fn data_length(word: &[u8]) -> Option<usize> {
    usize::try_from(number::<i32>(word)?).ok()
}

pub(crate) fn number<T: std::str::FromStr + TryFrom<u32>>(word: &[u8]) -> Option<T> {
    // Fast path: nearly all numbers have only a few digits, for which UTF-8 validation would dominate the cost.
    if (1..=9).contains(&word.len()) && word.iter().all(u8::is_ascii_digit) {
        return T::try_from(word.iter().fold(0, |number, digit| number * 10 + u32::from(digit - b'0'))).ok();
    }
    std::str::from_utf8(word).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_block_of_a_refused_request_is_known() {
        let long = "k".repeat(KEY_BYTES_MAX + 1);
        for line in [
            "set k x 0 7",
            "cas k 0 0 7 x",
            "cas k 0 0 7",
            "set k 0 0 7 a b c d",
            "ms k 7 !",
            &format!("add {long} 0 0 7"),
            &format!("ms {long} 7"),
        ] {
            let Line { request, data_bytes, .. } = Line::parse(line.as_bytes());
            assert!(request.is_err() && data_bytes == Some(7), "{line}");
        }
        for line in ["set k 0 0 -1", "set k 0 0 2147483648", "ms k", "ms k x"] {
            let Line { request, data_bytes, .. } = Line::parse(line.as_bytes());
            assert_eq!((request, data_bytes), (Err(BAD_FORMAT), None), "{line}");
        }
    }

    #[test]
    fn a_word_ends_at_its_first_space_whatever_its_bytes() {
        for (byte, len) in
            (0..=u8::MAX).filter(|byte| *byte != b' ').flat_map(|byte| (0..20).map(move |len| (byte, len)))
        {
            let word = vec![byte; len];
            assert_eq!(find(b' ', &word), None);
            assert_eq!(find(b' ', &[&word[..], b" !  behind"].concat()), Some(len));
        }
    }

    #[test]
    fn a_key_may_be_called_noreply() {
        for (line, noreply) in [("delete noreply", false), ("delete noreply noreply", true), ("get noreply", false)] {
            assert_eq!(Line::parse(line.as_bytes()).noreply, noreply, "{line}");
        }
    }
}
