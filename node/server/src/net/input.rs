//! One connection's input buffer: the bytes that were read and are still needed.
//!
//! It also tracks where the current request begins, and the following requests that were parsed ahead. The bytes of an
//! executed request are kept for as long as it may have to be executed again. A request is identified by its offset in
//! the stream of all bytes that the peer has sent.

use std::collections::VecDeque;
use std::ops::Range;

use ringmaster_engine::{KeyLocation, ParseLimits, ParseStatus, ProtocolError, RequestParser, short_request};

use super::buffer_pool::{self, LONG_BYTES};

/// The initial and the maximum size of a read. A read may be larger while a large argument is arriving.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// The limit for a buffer that is sized after the previous request, before the next one's length is known.
const PRESIZED_BYTES_MAX: usize = 1 << 20;
/// An input that uses more memory than this is freed once it is empty.
const RETAINED_BYTES_MAX: usize = 16 << 10;
/// Bytes that are no longer needed are dropped from the front of the buffer once there are this many.
const COMPACT_BYTES: usize = 16 << 10;

/// A longer first argument is not located ahead. It is more likely a script or a message than a key, and slow to hash.
const LOCATED_BYTES_MAX: usize = 512;
/// How many requests are parsed before the first of them is executed.
const AHEAD_MAX: usize = 32;
/// The argument ranges of a request are copied from the parser to `ranges` only if it has at most this many arguments.
const ARGS_COPIED_MAX: usize = 1_024;

#[derive(Debug)]
pub(crate) struct Input {
    buf: Vec<u8>,
    /// Parses the bytes after the requests in `ahead`.
    parser: RequestParser,
    /// Where the current request begins in `buf`.
    at: usize,
    /// The offset in the stream at which `buf` begins.
    base: u64,
    read_bytes: usize,
    /// The length of the last request that was consumed.
    last_request_bytes: usize,
    /// Whether `buf` was allocated by [`Self::presize`], and may turn out to be too large.
    is_presized: bool,
    /// How many bytes have arrived since [`Self::take_arrived_bytes`].
    arrived_bytes: usize,
    /// The complete requests that were parsed ahead, starting with the current one, and their total length in bytes.
    ahead: VecDeque<ParsedRequest>,
    ahead_bytes: usize,
    /// The argument ranges of the requests that are or were in `ahead`, relative to the start of each request. The
    /// current request's ranges begin at `ranges_at`.
    ranges: Vec<Range<usize>>,
    ranges_at: usize,
    /// The protocol error in the bytes after the requests in `ahead`, if any.
    broken: Option<ProtocolError>,
    /// How many requests were consumed.
    consumed: u64,
    counted: CountProgress,
    replaced: Replaced,
}

/// How [`Input::replace`] has made offsets differ from those in the bytes that the peer has sent.
#[derive(Clone, Copy, Debug, Default)]
struct Replaced {
    /// The start and the end of the last replaced request, and the same positions in the peer's bytes.
    start: u64,
    sent_start: Option<u64>,
    end: u64,
    sent_end: u64,
}

/// The progress of [`Input::count_waiting`] through the unexecuted requests.
#[derive(Debug, Default)]
struct CountProgress {
    /// The stream offset of the end of the last counted request.
    end: u64,
    /// That request's number, counted from the start of the connection.
    number: u64,
    parser: RequestParser,
}

/// A request that was parsed ahead.
#[derive(Debug)]
struct ParsedRequest {
    len: usize,
    /// The number of arguments. `None` if only the parser has their ranges, as for inline requests and those with very
    /// many arguments. Such a request is always the last one in `ahead`.
    args: Option<usize>,
    /// The location in the keyspace of the first argument after the command name, usually the key, if it was looked up.
    located: Option<KeyLocation>,
}

impl Input {
    pub(crate) fn new() -> Self {
        Self {
            buf: Vec::new(),
            parser: RequestParser::new(),
            at: 0,
            base: 0,
            read_bytes: READ_BYTES_MIN,
            last_request_bytes: 0,
            is_presized: false,
            arrived_bytes: 0,
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            ranges: Vec::new(),
            ranges_at: 0,
            broken: None,
            consumed: 0,
            counted: CountProgress::default(),
            replaced: Replaced::default(),
        }
    }

    /// The length of the current request, if [`parse_ahead`](Self::parse_ahead) found one. The result stays the same
    /// until [`consume`](Self::consume) is called.
    pub(crate) fn request(&self) -> Result<Option<usize>, ProtocolError> {
        match (self.ahead.front(), &self.broken) {
            (Some(current), _) => Ok(Some(current.len)),
            (None, Some(error)) => Err(error.clone()),
            (None, None) => Ok(None),
        }
    }

    /// Whether no request is parsed ahead and none was found to be invalid.
    pub(crate) fn must_parse_ahead(&self) -> bool {
        self.ahead.is_empty() && self.broken.is_none()
    }

    /// Parses the available input, unless parsed requests are left. Returns whether it found several requests.
    pub(crate) fn parse_ahead(&mut self, limits: &ParseLimits) -> bool {
        if !self.must_parse_ahead() {
            return false;
        }
        self.ranges.clear();
        self.ranges_at = 0;
        // For an unauthenticated peer, parse one request at a time: each may authenticate it and change its limits.
        let count_max = if limits.authenticated { AHEAD_MAX } else { 1 };
        while self.ahead.len() < count_max {
            let rest = self.buf.get(self.at.saturating_add(self.ahead_bytes)..).unwrap_or_default();
            if rest.is_empty() {
                break;
            }
            let known = self.ranges.len();
            if !self.parser.is_mid_request()
                && let Some(len) = short_request(rest, limits, &mut self.ranges)
            {
                self.push_parsed(len, Some(self.ranges.len().saturating_sub(known)));
                continue;
            }
            match self.parser.advance(rest, limits) {
                Ok(ParseStatus::Incomplete) => break,
                Ok(ParseStatus::Complete { consumed })
                    if self.parser.is_inline() || self.parser.ranges(rest).1.len() > ARGS_COPIED_MAX =>
                {
                    self.push_parsed(consumed, None);
                    break;
                }
                Ok(ParseStatus::Complete { consumed }) => {
                    let (_, ranges) = self.parser.ranges(rest);
                    self.ranges.extend_from_slice(ranges);
                    self.push_parsed(consumed, Some(ranges.len()));
                }
                Err(error) => {
                    self.broken = Some(error);
                    break;
                }
            }
        }
        self.ahead.len() > 1
    }

    fn push_parsed(&mut self, len: usize, args: Option<usize>) {
        self.ahead.push_back(ParsedRequest { len, args, located: None });
        self.ahead_bytes = self.ahead_bytes.saturating_add(len);
    }

    /// Calls `locate` for each parsed request's first argument after the command name, which is usually the key.
    pub(crate) fn locate_ahead(&mut self, locate: impl Fn(&[u8]) -> KeyLocation) {
        let mut start = self.at;
        let mut ranges = self.ranges.get(self.ranges_at..).unwrap_or_default();
        for request in &mut self.ahead {
            let Some((own, tail)) = ranges.split_at_checked(request.args.unwrap_or(0)) else { return };
            let key = own.get(1).and_then(|key| self.buf.get(start..)?.get(key.clone()));
            request.located = key.filter(|key| key.len() <= LOCATED_BYTES_MAX).map(&locate);
            (start, ranges) = (start.saturating_add(request.len), tail);
        }
    }

    /// The key locations that [`locate_ahead`](Self::locate_ahead) found.
    pub(crate) fn located_ahead(&self) -> impl Iterator<Item = KeyLocation> {
        self.ahead.iter().filter_map(|request| request.located)
    }

    /// For each parsed request with arguments after its key: the key's location, and the first and last of those
    /// arguments.
    pub(crate) fn elements_ahead(&self) -> impl Iterator<Item = (KeyLocation, [&[u8]; 2])> {
        let mut start = self.at;
        let mut ranges = self.ranges.get(self.ranges_at..).unwrap_or_default();
        self.ahead.iter().filter_map(move |request| {
            let (own, tail) = ranges.split_at_checked(request.args?)?;
            let bytes = self.buf.get(start..)?;
            (start, ranges) = (start.saturating_add(request.len), tail);
            Some((request.located?, [bytes.get(own.get(2)?.clone())?, bytes.get(own.last()?.clone())?]))
        })
    }

    /// The location of the current request's key, if it was looked up.
    pub(crate) fn located(&self) -> Option<KeyLocation> {
        self.ahead.front()?.located
    }

    /// The arguments of the request that [`request`](Self::request) found.
    pub(crate) fn args(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        let rest = self.buf.get(self.at..).unwrap_or_default();
        let (source, ranges) = match self.ahead.front().and_then(|current| current.args) {
            Some(count) => {
                (rest, self.ranges.get(self.ranges_at..self.ranges_at.saturating_add(count)).unwrap_or_default())
            }
            None => self.parser.ranges(rest),
        };
        ranges.iter().map(move |range| source.get(range.clone()).unwrap_or_default())
    }

    /// The stream offset of the current request.
    pub(crate) fn offset(&self) -> u64 {
        self.base.saturating_add(self.at as u64)
    }

    /// Makes the request at a stream offset the current one again. Its bytes must not have been discarded yet.
    pub(crate) fn rewind(&mut self, offset: u64) {
        self.at = usize::try_from(offset.saturating_sub(self.base)).unwrap_or(self.at).min(self.at);
        // Drop the parsed requests, which start at the old position.
        self.parser = RequestParser::new();
        (self.ahead, self.ahead_bytes, self.broken) = (VecDeque::new(), 0, None);
        self.counted = CountProgress { end: self.offset(), number: self.consumed, parser: RequestParser::new() };
    }

    /// Replaces the current request, of `len` bytes, with another one.
    pub(crate) fn replace(&mut self, len: usize, request: &[u8]) {
        let end = self.at.saturating_add(len).min(self.buf.len());
        self.buf.splice(self.at.min(end)..end, request.iter().copied());
        self.rewind(self.offset());
        let sent_end = self.sent_offset(self.offset().saturating_add(len as u64)).unwrap_or(self.replaced.sent_end);
        let start = self.offset();
        let end = start.saturating_add(request.len() as u64);
        self.replaced = Replaced { start, sent_start: self.sent_offset(start), end, sent_end };
    }

    /// Converts an offset to one in the bytes that the peer has sent. `None` before a replaced request.
    pub(crate) fn sent_offset(&self, offset: u64) -> Option<u64> {
        let Replaced { start, sent_start, end, sent_end } = self.replaced;
        offset.checked_sub(end).map(|after| after.saturating_add(sent_end)).or(sent_start.filter(|_| offset == start))
    }

    /// How many requests were consumed.
    pub(crate) fn consumed(&self) -> u64 {
        self.consumed
    }

    /// The number of complete requests that were read but not executed yet. Each byte is parsed only once, however
    /// often this is called.
    pub(crate) fn count_waiting(&mut self, limits: &ParseLimits) -> u64 {
        if self.counted.end < self.offset() {
            self.counted = CountProgress { end: self.offset(), number: self.consumed, parser: RequestParser::new() };
        }
        let CountProgress { end, number, parser } = &mut self.counted;
        while let Some(rest) = usize::try_from(end.saturating_sub(self.base)).ok().and_then(|at| self.buf.get(at..))
            && let Ok(ParseStatus::Complete { consumed }) = parser.advance(rest, limits)
        {
            (*end, *number) = (end.saturating_add(consumed as u64), number.saturating_add(1));
        }
        number.saturating_sub(self.consumed)
    }

    /// Advances past the current request, of `len` bytes.
    pub(crate) fn consume(&mut self, len: usize) {
        self.consumed = self.consumed.saturating_add(1);
        self.last_request_bytes = len;
        self.at = self.at.saturating_add(len).min(self.buf.len());
        if let Some(current) = self.ahead.pop_front() {
            self.ahead_bytes = self.ahead_bytes.saturating_sub(current.len);
            self.ranges_at = self.ranges_at.saturating_add(current.args.unwrap_or(0));
        }
    }

    /// The bytes from a stream offset on. `None` if they were discarded.
    pub(crate) fn kept_from(&self, offset: u64) -> Option<&[u8]> {
        let start = usize::try_from(offset.checked_sub(self.base)?).ok()?;
        self.buf.get(start..)
    }

    /// Discards the bytes before the current request, but keeps those from `kept_from` on.
    pub(crate) fn forget(&mut self, kept_from: Option<u64>) {
        let kept = kept_from.and_then(|offset| usize::try_from(offset.saturating_sub(self.base)).ok());
        let done = kept.map_or(self.at, |kept| kept.min(self.at));
        if done == 0 {
            return;
        }
        if done == self.buf.len() {
            self.buf.clear();
        } else if done >= COMPACT_BYTES && done.saturating_mul(4) >= self.buf.len() {
            // At most three times as many bytes are moved as are dropped, so a long pipeline is not copied over and
            // over.
            self.buf.drain(..done);
        } else {
            return;
        }
        self.base = self.base.saturating_add(done as u64);
        self.at = self.at.saturating_sub(done);
        if self.buf.is_empty() && self.buf.capacity() > LONG_BYTES {
            buffer_pool::give_back(std::mem::take(&mut self.buf));
        }
        if self.buf.is_empty() && self.held_bytes() > RETAINED_BYTES_MAX {
            self.shrink();
        }
    }

    /// How many bytes were read and not consumed yet.
    pub(crate) fn unparsed(&self) -> usize {
        self.buf.len().saturating_sub(self.at)
    }

    /// The stream offset of the request that is arriving, and its length as far as it is known.
    pub(crate) fn arriving(&self) -> Option<(u64, usize)> {
        let arrived_bytes = || self.unparsed().saturating_sub(self.ahead_bytes);
        let bytes = self.parser.is_mid_request().then(|| self.parser.bytes_wanted().unwrap_or_else(arrived_bytes))?;
        Some((self.offset().saturating_add(self.ahead_bytes as u64), bytes))
    }

    /// How many bytes are buffered.
    pub(crate) fn bytes(&self) -> usize {
        self.buf.len()
    }

    /// The input's memory use in bytes, including spare capacity and parser state.
    pub(crate) fn held_bytes(&self) -> usize {
        let ranges = self.ranges.capacity().saturating_mul(size_of::<Range<usize>>());
        let parsers = self.parser.held_bytes().saturating_add(self.counted.parser.held_bytes());
        self.buf.capacity().saturating_add(ranges).saturating_add(parsers)
    }

    /// Frees the buffers if they are empty.
    pub(crate) fn shrink(&mut self) {
        if self.buf.is_empty() && self.ahead.is_empty() && self.broken.is_none() {
            let Self { base, read_bytes, last_request_bytes, consumed, replaced, .. } = *self;
            *self = Self { base, read_bytes, last_request_bytes, consumed, replaced, ..Self::new() };
        }
    }

    /// Whether the next read has to allocate a buffer first.
    pub(crate) fn has_no_buffer(&self) -> bool {
        self.buf.capacity() == 0
    }

    /// After a long request, allocates a buffer for another one of that length. That request then takes one read, and
    /// is not copied as the buffer grows. Call [`trim_presized`](Self::trim_presized) before the connection waits.
    pub(crate) fn presize(&mut self) {
        if self.has_no_buffer() && self.last_request_bytes > READ_BYTES_MAX {
            // A read that leaves room shows that the socket is drained, which saves a system call.
            self.buf.reserve_exact(self.last_request_bytes.min(PRESIZED_BYTES_MAX).saturating_add(READ_BYTES_MIN));
            self.is_presized = true;
        }
    }

    /// Frees the unused part of a presized buffer, unless a request is still arriving.
    pub(crate) fn trim_presized(&mut self) {
        if self.is_presized && !self.parser.is_mid_request() {
            self.is_presized = false;
            self.buf.shrink_to_fit();
        }
    }

    /// Returns the buffer, with spare capacity for the next read. The read size grows after reads that filled it. While
    /// a large argument is arriving, its missing part is reserved at once, but bounded by how much the peer has already
    /// sent.
    pub(crate) fn read_buffer(&mut self) -> &mut Vec<u8> {
        if self.has_no_buffer() && self.read_bytes > LONG_BYTES {
            self.buf = buffer_pool::take();
        }
        let parsed_end = self.at.saturating_add(self.ahead_bytes);
        let request_bytes = self.parser.bytes_wanted().unwrap_or(0);
        let mut wanted = request_bytes.saturating_add(parsed_end).saturating_sub(self.buf.len());
        let spare = self.buf.capacity().saturating_sub(self.buf.len());
        if request_bytes > READ_BYTES_MAX {
            // Growing the buffer would copy the whole request, so do not grow it for an argument that fits.
            if (1..=spare).contains(&wanted) {
                return &mut self.buf;
            }
            // Short arguments, such as an expiry, may follow.
            wanted = wanted.saturating_add(READ_BYTES_MIN);
        }
        // An argument's declared length is untrusted, so reserve no more than has already arrived, or one maximum read.
        let claimed = wanted.min(self.buf.len().max(READ_BYTES_MAX));
        // Grow geometrically, so that a large backlog of requests is rarely copied.
        let room = self.read_bytes.max(claimed).max(self.buf.len() / 4);
        if spare < self.read_bytes {
            // Reserve exactly, so that a large argument does not take twice its size.
            self.buf.reserve_exact(room);
        }
        &mut self.buf
    }

    /// Records that `count` bytes were read into the buffer, and adapts the read size.
    pub(crate) fn record_read(&mut self, count: usize) {
        self.arrived_bytes = self.arrived_bytes.saturating_add(count);
        if count >= self.read_bytes {
            self.read_bytes = self.read_bytes.saturating_mul(2).min(READ_BYTES_MAX);
        } else if count < self.read_bytes / 8 {
            self.read_bytes = (self.read_bytes / 2).max(READ_BYTES_MIN);
        }
    }

    pub(crate) fn take_arrived_bytes(&mut self) -> usize {
        std::mem::take(&mut self.arrived_bytes)
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::{Engine, EngineConfig};
    use ringmaster_ring::Database;

    use super::*;

    fn take(input: &mut Input) -> Option<Vec<Vec<u8>>> {
        input.parse_ahead(&ParseLimits::default());
        let len = input.request().unwrap()?;
        let args = input.args().map(<[u8]>::to_vec).collect();
        input.consume(len);
        Some(args)
    }

    #[test]
    fn requests_stay_readable_by_their_offset_until_they_are_forgotten() {
        let mut input = Input::new();
        input.read_buffer().extend_from_slice(b"PING a\r\nPING b\r\nPING");
        assert_eq!(take(&mut input).unwrap()[1], b"a");
        let second = input.offset();
        assert_eq!(take(&mut input).unwrap()[1], b"b");
        assert_eq!(take(&mut input), None);
        input.forget(Some(second));
        assert!(input.kept_from(second).unwrap().starts_with(b"PING b\r\n"));
        input.read_buffer().extend_from_slice(b" c\r\n");
        assert_eq!(take(&mut input).unwrap()[1], b"c");
        assert!(input.kept_from(second).unwrap().starts_with(b"PING b\r\n"));
        input.forget(None);
        assert_eq!((input.bytes(), input.offset()), (0, 24));
    }

    #[test]
    fn parsing_again_returns_the_same_current_request() {
        let mut input = Input::new();
        input.read_buffer().extend_from_slice(b"*1\r\n$4\r\nPING\r\n");
        for _ in 0..2 {
            input.parse_ahead(&ParseLimits::default());
            assert_eq!(input.request(), Ok(Some(14)));
        }
    }

    #[test]
    fn requests_are_parsed_ahead_and_an_error_is_reported_in_order() {
        let mut input = Input::new();
        input.read_buffer().extend_from_slice(
            b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*1\r\n$4\r\nPING\r\n*2\r\n$3\r\nGET\r\n$2\r\nbc\r\n*x\r\n",
        );
        assert!(input.parse_ahead(&ParseLimits::default()));
        let engine = Engine::new(EngineConfig::default());
        input.locate_ahead(|key| engine.locate(Database::ZERO, key));
        assert_eq!(
            input.located_ahead().collect::<Vec<_>>(),
            [engine.locate(Database::ZERO, b"a"), engine.locate(Database::ZERO, b"bc")]
        );
        assert_eq!(input.located(), Some(engine.locate(Database::ZERO, b"a")));
        let names: Vec<Vec<Vec<u8>>> = (0..3).map(|_| take(&mut input).unwrap()).collect();
        assert_eq!(
            names,
            [vec![b"GET".to_vec(), b"a".to_vec()], vec![b"PING".to_vec()], vec![b"GET".to_vec(), b"bc".to_vec()]]
        );
        assert!(!input.parse_ahead(&ParseLimits::default()));
        assert_eq!(input.request(), Err(ProtocolError::InvalidMultibulkLength));
    }

    #[test]
    fn arguments_after_the_keys_are_found_ahead() {
        let mut input = Input::new();
        input.read_buffer().extend_from_slice(b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n");
        input.read_buffer().extend_from_slice(b"*4\r\n$4\r\nZADD\r\n$1\r\nz\r\n$1\r\n7\r\n$1\r\nm\r\n");
        input.read_buffer().extend_from_slice(b"*3\r\n$4\r\nHGET\r\n$1\r\nh\r\n$1\r\nf\r\nHGET h inline\r\n");
        input.parse_ahead(&ParseLimits::default());
        let engine = Engine::new(EngineConfig::default());
        input.locate_ahead(|key| engine.locate(Database::ZERO, key));
        let expected = [
            (engine.locate(Database::ZERO, b"z"), [&b"7"[..], b"m"]),
            (engine.locate(Database::ZERO, b"h"), [&b"f"[..], b"f"]),
        ];
        assert_eq!(input.elements_ahead().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn after_a_rewind_the_same_requests_come_again() {
        let mut input = Input::new();
        input.read_buffer().extend_from_slice(b"PING a\r\nPING b\r\nPING c\r\nPING");
        let first = input.offset();
        for _ in 0..2 {
            assert_eq!(take(&mut input).unwrap()[1], b"a");
            assert_eq!(take(&mut input).unwrap()[1], b"b");
            input.rewind(first);
        }
        let all: Vec<_> = std::iter::from_fn(|| take(&mut input)).map(|args| args[1].clone()).collect();
        assert_eq!(all, [b"a", b"b", b"c"]);
    }

    #[test]
    fn a_request_is_replaced_in_place() {
        let mut input = Input::new();
        input.read_buffer().extend_from_slice(b"PING a\r\nPING b\r\nPING c\r\nPI");
        assert_eq!(take(&mut input).unwrap()[1], b"a");
        input.parse_ahead(&ParseLimits::default());
        input.replace(8, b"*2\r\n$4\r\nPING\r\n$5\r\nother\r\n");
        assert_eq!([0, 8, 33].map(|offset| input.sent_offset(offset)), [None, Some(8), Some(16)]);
        assert_eq!(take(&mut input).unwrap()[1], b"other");
        assert_eq!(take(&mut input).unwrap()[1], b"c");
        input.read_buffer().extend_from_slice(b"NG d\r\n");
        assert_eq!(take(&mut input).unwrap()[1], b"d");
    }

    #[test]
    fn requests_that_wait_are_counted_while_others_are_executed_and_arrive() {
        let limits = ParseLimits::default();
        let mut input = Input::new();
        input.read_buffer().extend_from_slice(&b"*1\r\n$4\r\nPING\r\n".repeat(40));
        assert_eq!(input.count_waiting(&limits), 40);
        for waiting in (30..40).rev() {
            take(&mut input).unwrap();
            assert_eq!(input.count_waiting(&limits), waiting);
        }
        input.forget(None);
        input.read_buffer().extend_from_slice(b"*1\r\n$4\r\nPI");
        assert_eq!(input.count_waiting(&limits), 30);
        input.read_buffer().extend_from_slice(b"NG\r\n");
        assert_eq!(input.count_waiting(&limits), 31);
        (0..31).for_each(|_| drop(take(&mut input).unwrap()));
        assert_eq!(input.count_waiting(&limits), 0);
    }

    #[test]
    fn the_ranges_of_very_many_arguments_are_not_copied() {
        let mut input = Input::new();
        input.read_buffer().extend_from_slice(b"*1\r\n$4\r\nPING\r\n*2000\r\n");
        input.read_buffer().extend_from_slice(&b"$1\r\na\r\n".repeat(2_000));
        input.read_buffer().extend_from_slice(b"*1\r\n$4\r\nECHO\r\n");
        let lengths: Vec<usize> = std::iter::from_fn(|| take(&mut input)).map(|args| args.len()).collect();
        assert_eq!(lengths, [1, 2_000, 1]);
        assert!(input.ranges.capacity() < 1_000, "only the parser holds the ranges");
    }

    #[test]
    fn unauthenticated_input_is_parsed_one_request_at_a_time() {
        let mut input = Input::new();
        input.read_buffer().extend_from_slice(b"*1\r\n$4\r\nPING\r\n*1\r\n$4\r\nPING\r\n");
        assert!(!input.parse_ahead(&ParseLimits::default().unauthenticated()));
        assert_eq!(input.request(), Ok(Some(14)));
    }

    fn set_of(value_bytes: usize) -> Vec<u8> {
        let value = "v".repeat(value_bytes);
        format!("*5\r\n$3\r\nSET\r\n$1\r\nk\r\n${value_bytes}\r\n{value}\r\n$2\r\nEX\r\n$1\r\n9\r\n").into_bytes()
    }

    /// Reads and executes a request as a connection does, in reads of at most `read_bytes_max` bytes. Returns the
    /// number of reads, and how many bytes were in the buffer each time that it grew.
    fn receive(input: &mut Input, mut request: &[u8], read_bytes_max: usize) -> (usize, usize) {
        let mut reads = 0;
        let mut copied_bytes = 0;
        let mut taken = 0;
        while !request.is_empty() {
            input.presize();
            let capacity = input.buf.capacity();
            let buf = input.read_buffer();
            copied_bytes += if buf.capacity() == capacity { 0 } else { buf.len() };
            let count = (buf.capacity() - buf.len()).min(read_bytes_max).min(request.len());
            assert!(count > 0);
            buf.extend_from_slice(request.split_off(..count).unwrap());
            input.record_read(count);
            taken += usize::from(take(input).is_some());
            input.forget(None);
            input.trim_presized();
            reads += 1;
        }
        assert_eq!(taken, 1);
        (reads, copied_bytes)
    }

    #[test]
    fn a_long_request_after_a_similar_one_is_not_copied() {
        for value_bytes in [READ_BYTES_MAX, 100_000, PRESIZED_BYTES_MAX] {
            let mut input = Input::new();
            receive(&mut input, &set_of(value_bytes), usize::MAX);
            assert_eq!(receive(&mut input, &set_of(value_bytes + 100), usize::MAX), (1, 0));
            assert_eq!(receive(&mut input, &set_of(value_bytes), 1_400).1, 0);
            assert!(input.has_no_buffer());
        }
    }

    #[test]
    fn a_presized_buffer_is_kept_only_for_a_request_that_is_arriving() {
        let mut input = Input::new();
        receive(&mut input, &set_of(4 * PRESIZED_BYTES_MAX), usize::MAX);
        input.presize();
        assert_eq!(input.buf.capacity(), PRESIZED_BYTES_MAX + READ_BYTES_MIN);
        input.trim_presized();
        assert!(input.has_no_buffer(), "nothing was read");
        input.presize();
        input.read_buffer().extend_from_slice(b"BLPOP list 0\r\n");
        input.parse_ahead(&ParseLimits::default());
        input.trim_presized();
        assert!(input.held_bytes() < READ_BYTES_MIN, "a blocked request keeps {} bytes", input.held_bytes());
        assert_eq!(take(&mut input).unwrap()[1], b"list");
    }

    #[test]
    fn a_declared_length_reserves_no_more_than_one_read() {
        let mut input = Input::new();
        input.read_buffer().extend_from_slice(b"*2\r\n$4\r\nECHO\r\n$100000000\r\n");
        assert_eq!(take(&mut input), None);
        input.presize();
        assert!(input.read_buffer().capacity() <= READ_BYTES_MAX + READ_BYTES_MIN);
    }
}
