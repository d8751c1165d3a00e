//! Requests: arrays of bulk strings, and inline commands for people with a terminal.
//!
//! The parser looks at each byte once, however the bytes arrive in pieces, and copies none but the quoted words of an
//! inline command. Source of the format: the RESP specification (redis.io/docs/reference/protocol-spec); error texts
//! are those of Redis, since clients and test suites match on them.

use std::ops::Range;

use crate::invariant::OrBug;

/// The most arguments to reserve space for before any has arrived.
const ARGS_RESERVED: usize = 64;

/// The size limits of one request. Exceeding any limit causes a [`ProtocolError`], after which the connection must be
/// closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParseLimits {
    /// The longest single argument.
    pub bulk_bytes_max: usize,
    /// The most arguments of one request, its name included.
    pub args_max: usize,
    /// The longest inline request, and the longest length line of a multibulk one.
    pub inline_bytes_max: usize,
    /// Whether the peer has authenticated. It only chooses the error's text: use [`ParseLimits::unauthenticated`].
    pub authenticated: bool,
}

impl ParseLimits {
    /// For a peer that has authenticated, or need not: 512 MiB an argument, 2^31 - 1 arguments, 64 KiB inline.
    pub const AUTHENTICATED: Self =
        Self { bulk_bytes_max: 512 << 20, args_max: (1 << 31) - 1, inline_bytes_max: 64 << 10, authenticated: true };

    /// For a peer that is still to authenticate: enough for HELLO and AUTH (as Redis: 10 arguments of 16 KiB).
    #[must_use]
    pub const fn unauthenticated(self) -> Self {
        Self { bulk_bytes_max: 16 << 10, args_max: 10, authenticated: false, ..self }
    }
}

impl Default for ParseLimits {
    fn default() -> Self {
        Self::AUTHENTICATED
    }
}

/// The result of parsing the request at the front of a buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseStatus {
    /// The request has not arrived in full.
    Incomplete,
    /// The first `consumed` bytes were a request. An empty line or an empty array gives a request without arguments,
    /// which should be ignored.
    Complete { consumed: usize },
}

/// The peer does not speak RESP, or goes beyond a limit. Reply `-ERR {self}` and close the connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("Protocol error: invalid multibulk length")]
    InvalidMultibulkLength,
    #[error("Protocol error: unauthenticated multibulk length")]
    UnauthenticatedMultibulkLength,
    #[error("Protocol error: invalid bulk length")]
    InvalidBulkLength,
    #[error("Protocol error: unauthenticated bulk length")]
    UnauthenticatedBulkLength,
    #[error("Protocol error: too big mbulk count string")]
    TooBigMultibulkCount,
    #[error("Protocol error: too big bulk count string")]
    TooBigBulkCount,
    #[error("Protocol error: too big inline request")]
    TooBigInline,
    #[error("Protocol error: expected '$', got '{}'", .0.escape_ascii())]
    ExpectedBulk(u8),
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    #[error("Protocol error: invalid CRLF in request")]
    InvalidCrlf,
    #[error("Protocol error: this port speaks the Redis protocol, not HTTP")]
    Http,
}

/// Finds the arguments of one request after another in a connection's buffer.
///
/// The buffer given to [`advance`](Self::advance) must always begin with the first byte of the present request; bytes
/// may be added at its end between calls. After [`ParseStatus::Complete`], read [`args`](Self::args), then drop
/// `consumed` bytes from the front of the buffer and call again: the next call begins a new request.
#[derive(Debug, Default)]
pub struct RequestParser {
    state: State,
    /// Where the next unseen byte is.
    at: usize,
    /// The arguments found so far, as ranges of the buffer, or of `unquoted` for an inline request.
    args: Vec<Range<usize>>,
    unquoted: Vec<u8>,
    inline: bool,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    Start,
    Args {
        missing: usize,
    },
    Bulk {
        missing: usize,
        len: usize,
    },
    Done,
}

impl RequestParser {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Continues parsing. An error is final, because the stream has lost its framing.
    pub fn advance(&mut self, buf: &[u8], limits: &ParseLimits) -> Result<ParseStatus, ProtocolError> {
        if self.state == State::Done {
            self.state = State::Start;
            self.at = 0;
            self.args.clear();
            self.unquoted.clear();
            self.inline = false;
        }
        loop {
            match self.state {
                State::Start => match buf.first() {
                    None => return Ok(ParseStatus::Incomplete),
                    Some(b'*') => {
                        let line = self.line(buf, limits, ProtocolError::TooBigMultibulkCount)?;
                        let Some(line) = line else { return Ok(ParseStatus::Incomplete) };
                        let missing = multibulk_length(line, limits)?;
                        self.args.reserve(missing.min(ARGS_RESERVED));
                        self.state = State::Args { missing };
                    }
                    Some(_) => return self.inline(buf, limits),
                },
                State::Args { missing: 0 } => return Ok(self.complete()),
                State::Args { missing } => {
                    match buf.get(self.at) {
                        None => return Ok(ParseStatus::Incomplete),
                        Some(b'$') => {}
                        Some(&other) => return Err(ProtocolError::ExpectedBulk(other)),
                    }
                    let line = self.line(buf, limits, ProtocolError::TooBigBulkCount)?;
                    let Some(line) = line else { return Ok(ParseStatus::Incomplete) };
                    self.state = State::Bulk { missing, len: bulk_length(line, limits)? };
                }
                State::Bulk { missing, len } => {
                    let end = self.at.saturating_add(len);
                    match buf.get(end..end.saturating_add(2)) {
                        None => return Ok(ParseStatus::Incomplete),
                        Some(b"\r\n") => {}
                        Some(_) => return Err(ProtocolError::InvalidCrlf),
                    }
                    if self.args.len() == self.args.capacity() {
                        // The declared argument count is untrusted, so grow the capacity to at most twice the number of
                        // arguments received.
                        self.args.reserve_exact(missing.min(self.args.len().max(ARGS_RESERVED)));
                    }
                    self.args.push(self.at..end);
                    self.at = end.saturating_add(2);
                    self.state = State::Args { missing: missing.saturating_sub(1) };
                }
                State::Done => return Ok(ParseStatus::Incomplete),
            }
        }
    }

    /// The arguments of the request that [`advance`](Self::advance) completed, in the buffer that it was given then.
    pub fn args<'a>(&'a self, buf: &'a [u8]) -> impl ExactSizeIterator<Item = &'a [u8]> + 'a {
        let (source, ranges) = self.ranges(buf);
        ranges.iter().map(move |range| source.get(range.clone()).or_bug())
    }

    /// The arguments as ranges, with the bytes that they index. These are `buf`, or the unquoted words of an inline
    /// request.
    #[must_use]
    pub fn ranges<'a>(&'a self, buf: &'a [u8]) -> (&'a [u8], &'a [Range<usize>]) {
        (if self.inline { &self.unquoted } else { buf }, &self.args)
    }

    /// Whether the parser is in the middle of an array.
    #[must_use]
    pub fn is_mid_request(&self) -> bool {
        matches!(self.state, State::Args { .. } | State::Bulk { .. })
    }

    /// Whether the request that [`advance`](Self::advance) completed was inline.
    #[must_use]
    pub fn is_inline(&self) -> bool {
        self.inline
    }

    /// The minimum buffer length at which [`advance`](Self::advance) can make progress, if known. Lets the caller
    /// reserve space for a large argument in one step.
    #[must_use]
    pub fn bytes_wanted(&self) -> Option<usize> {
        match self.state {
            State::Bulk { len, .. } => Some(self.at.saturating_add(len).saturating_add(2)),
            _ => None,
        }
    }

    /// The parser's own memory use in bytes, excluding the caller's buffer.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.args.capacity().saturating_mul(size_of::<Range<usize>>()).saturating_add(self.unquoted.capacity())
    }

    fn complete(&mut self) -> ParseStatus {
        self.state = State::Done;
        ParseStatus::Complete { consumed: self.at }
    }

    /// Returns the `*…\r\n` or `$…\r\n` line at `self.at` without its first byte and terminator, and advances past it.
    fn line<'a>(
        &mut self,
        buf: &'a [u8],
        limits: &ParseLimits,
        too_big: ProtocolError,
    ) -> Result<Option<&'a [u8]>, ProtocolError> {
        let rest = buf.get(self.at.saturating_add(1)..).unwrap_or_default();
        // A length has at most 20 digits, so a retry rescans only a few bytes.
        let Some(end) = rest.iter().take(limits.inline_bytes_max).position(|&b| b == b'\r') else {
            return if rest.len() >= limits.inline_bytes_max { Err(too_big) } else { Ok(None) };
        };
        match rest.get(end.saturating_add(1)) {
            None => return Ok(None),
            Some(b'\n') => {}
            Some(_) => return Err(ProtocolError::InvalidCrlf),
        }
        self.at = self.at.saturating_add(end).saturating_add(3);
        Ok(rest.get(..end))
    }

    fn inline(&mut self, buf: &[u8], limits: &ParseLimits) -> Result<ParseStatus, ProtocolError> {
        let rest = buf.get(self.at..).unwrap_or_default();
        let Some(newline) = rest.iter().position(|&b| b == b'\n') else {
            if buf.len() > limits.inline_bytes_max {
                return Err(ProtocolError::TooBigInline);
            }
            self.at = buf.len();
            return Ok(ParseStatus::Incomplete);
        };
        let end = self.at.saturating_add(newline);
        if end > limits.inline_bytes_max {
            return Err(ProtocolError::TooBigInline);
        }
        let line = buf.get(..end).or_bug();
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if is_http(line) {
            return Err(ProtocolError::Http);
        }
        self.inline = true;
        split_words(line, &mut self.unquoted, &mut self.args)?;
        self.at = end.saturating_add(1);
        Ok(self.complete())
    }
}

/// Detects HTTP, so that an attacker who makes a browser or a server send a request to this port cannot have its body
/// executed as commands.
fn is_http(line: &[u8]) -> bool {
    let begins_with = |word: &[u8]| line.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
    begins_with(b"POST ") || begins_with(b"Host:")
}

/// Fast path that parses a whole request in one call: appends the ranges of its arguments, and returns its length. It
/// handles only complete arrays with short arguments. For anything else it returns `None`, and the caller uses a
/// [`RequestParser`].
#[inline]
pub fn short_request(buf: &[u8], limits: &ParseLimits, ranges: &mut Vec<Range<usize>>) -> Option<usize> {
    let known = ranges.len();
    let (count, mut at) = short_length(buf, 0, b'*').filter(|(count, _)| *count <= limits.args_max)?;
    for _ in 0..count {
        let argument = short_length(buf, at, b'$').map(|(len, start)| start..start + len).filter(|argument| {
            argument.len() <= limits.bulk_bytes_max && buf.get(argument.end..argument.end + 2) == Some(b"\r\n")
        });
        let Some(argument) = argument else {
            ranges.truncate(known);
            return None;
        };
        at = argument.end + 2;
        ranges.push(argument);
    }
    Some(at)
}

/// Parses a complete length line of up to three digits. Returns the length, and where the next line begins.
#[inline(always)]
fn short_length(buf: &[u8], at: usize, kind: u8) -> Option<(usize, usize)> {
    let (&first, line) = buf.get(at..)?.split_first()?;
    let digit = |byte: &u8| usize::from(byte - b'0');
    let (length, digits) = match line {
        [a @ b'0'..=b'9', b'\r', b'\n', ..] => (digit(a), 1),
        [a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', ..] => (digit(a) * 10 + digit(b), 2),
        [a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', b'\r', b'\n', ..] => {
            (digit(a) * 100 + digit(b) * 10 + digit(c), 3)
        }
        _ => return None,
    };
    (first == kind).then_some((length, at + digits + 3))
}

fn multibulk_length(line: &[u8], limits: &ParseLimits) -> Result<usize, ProtocolError> {
    let length = super::parse_int(line).ok_or(ProtocolError::InvalidMultibulkLength)?;
    let length = usize::try_from(length.max(0)).map_err(|_| ProtocolError::InvalidMultibulkLength)?;
    match length {
        _ if length <= limits.args_max => Ok(length),
        _ if limits.authenticated => Err(ProtocolError::InvalidMultibulkLength),
        _ => Err(ProtocolError::UnauthenticatedMultibulkLength),
    }
}

fn bulk_length(line: &[u8], limits: &ParseLimits) -> Result<usize, ProtocolError> {
    let length = super::parse_int(line).ok_or(ProtocolError::InvalidBulkLength)?;
    let length = usize::try_from(length).map_err(|_| ProtocolError::InvalidBulkLength)?;
    match length {
        _ if length <= limits.bulk_bytes_max => Ok(length),
        _ if limits.authenticated => Err(ProtocolError::InvalidBulkLength),
        _ => Err(ProtocolError::UnauthenticatedBulkLength),
    }
}

/// Splits an inline request into words as a shell would: `"…"` with `\n \r \t \b \a \xHH` escapes, `'…'` with `\'`
/// only.
fn split_words(line: &[u8], out: &mut Vec<u8>, words: &mut Vec<Range<usize>>) -> Result<(), ProtocolError> {
    let mut bytes = line.iter().copied().peekable();
    loop {
        while bytes.next_if(|b| b.is_ascii_whitespace() || *b == 0x0b).is_some() {}
        if bytes.peek().is_none() {
            return Ok(());
        }
        let start = out.len();
        while let Some(byte) = bytes.next() {
            match byte {
                b'"' => double_quoted(&mut bytes, out)?,
                b'\'' => single_quoted(&mut bytes, out)?,
                _ if byte.is_ascii_whitespace() || byte == 0 => break,
                _ => out.push(byte),
            }
        }
        words.push(start..out.len());
    }
}

fn double_quoted(bytes: &mut (impl Iterator<Item = u8> + Clone), out: &mut Vec<u8>) -> Result<(), ProtocolError> {
    loop {
        match bytes.next().ok_or(ProtocolError::UnbalancedQuotes)? {
            b'"' => return Ok(()),
            b'\\' => match bytes.next().ok_or(ProtocolError::UnbalancedQuotes)? {
                b'n' => out.push(b'\n'),
                b'r' => out.push(b'\r'),
                b't' => out.push(b'\t'),
                b'b' => out.push(0x08),
                b'a' => out.push(0x07),
                b'x' => {
                    let mut ahead = bytes.clone();
                    match hex::FromHex::from_hex([ahead.next(), ahead.next()].map(Option::unwrap_or_default)) {
                        Ok::<[u8; 1], _>([byte]) => {
                            out.push(byte);
                            *bytes = ahead;
                        }
                        Err(_) => out.push(b'x'),
                    }
                }
                other => out.push(other),
            },
            other => out.push(other),
        }
    }
}

fn single_quoted(
    bytes: &mut std::iter::Peekable<impl Iterator<Item = u8>>,
    out: &mut Vec<u8>,
) -> Result<(), ProtocolError> {
    loop {
        match bytes.next().ok_or(ProtocolError::UnbalancedQuotes)? {
            b'\'' => return Ok(()),
            b'\\' if bytes.peek() == Some(&b'\'') => {
                bytes.next();
                out.push(b'\'');
            }
            other => out.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse_all(wire: &[u8], chunk: usize) -> Result<Vec<Vec<Vec<u8>>>, ProtocolError> {
        let mut parser = RequestParser::new();
        let mut buf = Vec::new();
        let mut requests = Vec::new();
        for piece in wire.chunks(chunk) {
            buf.extend_from_slice(piece);
            while let ParseStatus::Complete { consumed } = parser.advance(&buf, &ParseLimits::default())? {
                requests.push(parser.args(&buf).map(<[u8]>::to_vec).collect());
                buf.drain(..consumed);
            }
        }
        Ok(requests)
    }

    fn encode(requests: &[Vec<Vec<u8>>]) -> Vec<u8> {
        let mut wire = Vec::new();
        for args in requests {
            wire.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
            for arg in args {
                wire.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
                wire.extend_from_slice(arg);
                wire.extend_from_slice(b"\r\n");
            }
        }
        wire
    }

    proptest! {
        #[test]
        fn requests_round_trip_however_the_bytes_are_split(
            requests in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..6), 0..6),
            chunk in 1usize..50,
        ) {
            let wire = encode(&requests);
            prop_assert_eq!(parse_all(&wire, wire.len().max(1)).unwrap(), requests.clone());
            prop_assert_eq!(parse_all(&wire, chunk).unwrap(), requests.clone());
            prop_assert_eq!(parse_all(&wire, 1).unwrap(), requests);
        }

        #[test]
        fn the_fast_path_agrees_with_the_parser(
            requests in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..1_100), 0..4), 1..3),
            cut in 0usize..60,
            args_max in 0usize..5,
            bulk_bytes_max in 0usize..1_200,
        ) {
            let limits = ParseLimits { args_max, bulk_bytes_max, ..ParseLimits::default() };
            let wire = encode(&requests);
            let wire = &wire[..wire.len().saturating_sub(cut)];
            let mut parser = RequestParser::new();
            let mut ranges = vec![1..2, 7..9];
            if let Some(consumed) = short_request(wire, &limits, &mut ranges) {
                prop_assert_eq!(parser.advance(wire, &limits), Ok(ParseStatus::Complete { consumed }));
                prop_assert_eq!(&ranges[2..], parser.ranges(wire).1);
            } else {
                let is_short = requests[0].iter().all(|arg| arg.len() < 1_000);
                let is_whole = matches!(parser.advance(wire, &limits), Ok(ParseStatus::Complete { .. }));
                prop_assert!(!(is_short && is_whole), "{}", wire.escape_ascii());
            }
            prop_assert_eq!(&ranges[..2], &[1..2, 7..9]);
        }

        #[test]
        fn garbage_never_panics_and_reads_the_same_byte_by_byte(wire in prop::collection::vec(
            prop_oneof![Just(b'*'), Just(b'$'), Just(b'\r'), Just(b'\n'), Just(b'"'), Just(b'\\'), Just(b'1'), any::<u8>()], 0..80)
        ) {
            prop_assert_eq!(parse_all(&wire, wire.len().max(1)), parse_all(&wire, 1));
        }
    }

    #[test]
    fn inline_requests_are_split_as_a_shell_would() {
        let words = parse_all(b"SET key \"a b\\x41\\xyz\\n\" 'it\\'s'\r\n\r\nPING\n", 1000).unwrap();
        let expected: Vec<Vec<&[u8]>> = vec![vec![b"SET", b"key", b"a bAxyz\n", b"it's"], vec![], vec![b"PING"]];
        assert_eq!(words, expected);
    }

    #[test]
    fn a_request_may_have_more_than_a_million_arguments_and_holds_no_more_room_than_they_need() {
        const ARGS: usize = 1_100_000;
        let wire = [format!("*{ARGS}\r\n").into_bytes(), b"$1\r\nx\r\n".repeat(ARGS)].concat();
        let mut parser = RequestParser::new();
        assert_eq!(parser.advance(&wire, &ParseLimits::default()), Ok(ParseStatus::Complete { consumed: wire.len() }));
        assert_eq!(parser.args(&wire).len(), ARGS);
        assert_eq!(parser.held_bytes(), ARGS * size_of::<Range<usize>>());
        let mut claiming = RequestParser::new();
        assert_eq!(
            claiming.advance(b"*2147483647\r\n$1\r\nx\r\n", &ParseLimits::default()),
            Ok(ParseStatus::Incomplete)
        );
        assert!(claiming.held_bytes() < 4 << 10, "what is claimed takes nothing");
    }

    #[test]
    fn each_violation_has_its_own_error() {
        let cases: [(&[u8], &str); 11] = [
            (b"*1\rx$2\r\nab\r\n", "Protocol error: invalid CRLF in request"),
            (b"*1\r\n$2\rxab\r\n", "Protocol error: invalid CRLF in request"),
            (b"*1\r\n$2\r\nabcd\r\n", "Protocol error: invalid CRLF in request"),
            (b"host:cache\r\n", "Protocol error: this port speaks the Redis protocol, not HTTP"),
            (b"*2147483648\r\n", "Protocol error: invalid multibulk length"),
            (b"*abc\r\n", "Protocol error: invalid multibulk length"),
            (b"*1\r\n$-1\r\n", "Protocol error: invalid bulk length"),
            (b"*1\r\n$536870913\r\n", "Protocol error: invalid bulk length"),
            (b"*1\r\n+OK\r\n", "Protocol error: expected '$', got '+'"),
            (b"GET \"a\r\n", "Protocol error: unbalanced quotes in request"),
            (b"GET \"a\"b\"\r\n", "Protocol error: unbalanced quotes in request"),
        ];
        for (wire, message) in cases {
            assert_eq!(parse_all(wire, 1000).unwrap_err().to_string(), message);
            assert_eq!(short_request(wire, &ParseLimits::default(), &mut Vec::new()), None);
        }
        let long = vec![b'a'; (64 << 10) + 1];
        assert_eq!(parse_all(&long, 1 << 20).unwrap_err(), ProtocolError::TooBigInline);
    }

    #[test]
    fn a_peer_that_has_not_authenticated_gets_small_limits() {
        let limits = ParseLimits::default().unauthenticated();
        let refused = |wire: &[u8]| RequestParser::new().advance(wire, &limits).unwrap_err();
        assert_eq!(refused(b"*11\r\n"), ProtocolError::UnauthenticatedMultibulkLength);
        assert_eq!(refused(b"*1\r\n$16385\r\n"), ProtocolError::UnauthenticatedBulkLength);
    }
}
