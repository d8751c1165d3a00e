//! Workloads: the requests to send, and the replies to expect.
//!
//! Keys, values and members are derived from a number, so every reply can be checked byte for byte wherever the
//! protocol determines it. Nothing here allocates: if the client is slower than the server, the server sleeps between
//! requests, and its wakeups cost CPU.

use std::ops::Deref;
use std::sync::LazyLock;

/// The wire protocol that a client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Resp,
    /// memcached's text protocol.
    Memcached,
    /// Ringmaster's HTTP API, with these credentials for Basic authentication.
    Http {
        credentials: &'static str,
    },
}

/// The number of fields or members in each hash or sorted set.
const ELEMENTS: u64 = 4;
/// The exponent of Zipf's law, as in YCSB (Cooper et al., SoCC 2010).
const ZIPF_EXPONENT: f64 = 0.99;
const VALUE_BYTES_MAX: usize = 256 << 10;
/// A value is its key followed by a slice of `LETTERS`. The slice starts at one of this many offsets.
const LETTER_OFFSETS: usize = 251;
static LETTERS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    (0..(VALUE_BYTES_MAX + LETTER_OFFSETS) as u64).map(|at| b'a' + (scrambled(at) % 26) as u8).collect()
});

/// A Lua rate limiter. It counts calls in a window of ARGV[1] ms, and returns whether there were at most ARGV[2]. It
/// must be one line, without double quotes.
pub(crate) const LIMITER: &str = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end \
                                  return n <= tonumber(ARGV[2]) and 1 or 0";
/// The SHA-1 of `LIMITER`, for EVALSHA.
pub(crate) const LIMITER_SHA: &str = "d44204219b72b4f0624df1859a0509113544f432";

/// A workload. Each of its requests is derived from a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) request: Request,
    /// The number of distinct keys. Each number below this maps to its own key, unless `is_zipf` is set.
    pub(crate) keys: u64,
    /// Whether some keys are more popular than others, by Zipf's law.
    pub(crate) is_zipf: bool,
    /// The size of string values, from 16 bytes to 256 KiB.
    pub(crate) value_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Set,
    Get,
    /// This many GETs for each SET.
    Mix(u64),
    /// DEL of an existing key, so each request number may be used only once.
    Del,
    Incr,
    Hset,
    Lpush,
    Zadd,
    /// A rate limiter, as a script.
    RateLimit,
    SetWithExpiry,
    /// SET of keys that no other request uses. They expire over the second that starts at `from_ms`, in Unix time.
    SetExpiring {
        from_ms: u64,
    },
    /// This and the other `Fill` requests create one new item per request number.
    FillHash,
    /// Sets an expiry on a hash that `FillHash` created.
    ExpireHash,
    FillSortedSet,
    FillSet,
    FillList,
}

/// The expected reply to a request.
#[derive(Debug)]
pub(crate) enum ExpectedReply {
    /// These bytes.
    Exactly(&'static [u8]),
    /// The value for this key number, with this length in bytes.
    Value(u64, usize),
    /// Any integer.
    Integer,
    /// The HTTP status 204.
    NoContent,
    /// This many RESP2 replies. None may contain an error, or be a miss: a null or an empty array.
    Successes(usize),
}

impl Request {
    /// The default load for this request: a million equally popular keys, with values of 64 bytes.
    pub(crate) const fn load(self) -> Load {
        Load { request: self, keys: 1_000_000, is_zipf: false, value_bytes: 64 }
    }

    pub(crate) fn name(self) -> String {
        let name = match self {
            Self::Set => "SET",
            Self::Get => "GET",
            Self::Mix(reads) => return format!("GET and SET {reads}:1"),
            Self::Del => "DEL",
            Self::Incr => "INCR",
            Self::Hset => "HSET",
            Self::Lpush => "LPUSH",
            Self::Zadd => "ZADD",
            Self::RateLimit => "EVALSHA of a rate limiter",
            Self::SetWithExpiry => "SET with an expiry",
            Self::SetExpiring { .. } => "SET that expires within a second",
            Self::FillHash => "HSET of five fields",
            Self::ExpireHash => "EXPIRE",
            Self::FillSortedSet => "ZADD to one key",
            Self::FillSet => "SADD to one key",
            Self::FillList => "RPUSH to one key",
        };
        name.to_owned()
    }

    pub(crate) fn is_supported_by(self, protocol: Protocol) -> bool {
        protocol == Protocol::Resp || matches!(self, Self::Set | Self::Get | Self::Mix(_) | Self::SetWithExpiry)
    }
}

impl Load {
    /// The load that creates all keys of this one, when it is run once for each number below `keys`.
    pub(crate) fn fill_load(self) -> Self {
        let is_on_strings = matches!(self.request, Request::Get | Request::Mix(_) | Request::Del);
        Self { request: if is_on_strings { Request::Set } else { self.request }, is_zipf: false, ..self }
    }

    /// Maps a request number to a request and a key number. A `Mix` resolves to `Get` or `Set`.
    pub(crate) fn draw(self, number: u64) -> (Request, u64) {
        let request = match self.request {
            Request::Mix(reads) if scrambled(!number).is_multiple_of(reads + 1) => Request::Set,
            Request::Mix(_) => Request::Get,
            other => other,
        };
        // Scramble the rank, so that popular keys were not created consecutively and are not adjacent in memory.
        (request, if self.is_zipf { scrambled(zipf_rank(number, self.keys)) } else { number } % self.keys)
    }

    /// Encodes the request with this number into `out`, and returns the expected reply.
    pub(crate) fn encode(self, protocol: Protocol, number: u64, out: &mut Vec<u8>) -> ExpectedReply {
        match protocol {
            Protocol::Resp => self.encode_resp(number, out),
            Protocol::Memcached => self.encode_memcached(number, out),
            Protocol::Http { credentials } => self.encode_http(credentials, number, out),
        }
    }

    fn encode_resp(self, number: u64, out: &mut Vec<u8>) -> ExpectedReply {
        let (request, key) = self.draw(number);
        let name = &key_of(key);
        let element = number / self.keys % ELEMENTS;
        let (args, expect): (&[&[u8]], ExpectedReply) = match request {
            Request::Set => return self.encode_set(key, &[], out),
            Request::SetWithExpiry => return self.encode_set(key, &[b"EX", b"86400"], out),
            Request::SetExpiring { from_ms } => {
                return self.encode_set(
                    self.keys + key,
                    &[b"PXAT", &decimal(from_ms + scrambled(number) % 1_000)],
                    out,
                );
            }
            Request::Get | Request::Mix(_) => (&[b"GET", name], ExpectedReply::Value(key, self.value_bytes)),
            Request::Del => (&[b"DEL", name], ExpectedReply::Exactly(b":1\r\n")),
            Request::Incr => (&[b"INCR", name], ExpectedReply::Integer),
            Request::Hset => (
                &[b"HSET", name, &element_of(element), &element_of(scrambled(number) % 100_000_000)],
                ExpectedReply::Integer,
            ),
            Request::Lpush => (&[b"LPUSH", name, &element_of(key)], ExpectedReply::Integer),
            Request::Zadd => (
                &[b"ZADD", name, &decimal(scrambled(number) % 1_000_000), &element_of(element)],
                ExpectedReply::Integer,
            ),
            Request::RateLimit => {
                (&[b"EVALSHA", LIMITER_SHA.as_bytes(), b"1", name, b"600000", b"100"], ExpectedReply::Integer)
            }
            Request::FillHash => {
                let [a, b, c, d, e] = &[0, 1, 2, 3, 4].map(|field| element_of(key * 5 + field));
                append_command(
                    out,
                    &[b"HSET", name, b"field1", a, b"field2", b, b"field3", c, b"field4", d, b"field5", e],
                );
                return ExpectedReply::Exactly(b":5\r\n");
            }
            Request::ExpireHash => (&[b"EXPIRE", name, b"86400"], ExpectedReply::Exactly(b":1\r\n")),
            Request::FillSortedSet => (
                &[b"ZADD", b"board", &decimal(scrambled(key) % 1_000_000_000), &element_of(key)],
                ExpectedReply::Exactly(b":1\r\n"),
            ),
            Request::FillSet => (&[b"SADD", b"set", &element_of(key)], ExpectedReply::Exactly(b":1\r\n")),
            Request::FillList => (&[b"RPUSH", b"list", &element_of(key)], ExpectedReply::Integer),
        };
        append_command(out, args);
        expect
    }

    fn encode_set(self, key: u64, options: &[&[u8]], out: &mut Vec<u8>) -> ExpectedReply {
        let (name, letters) = value_of(key, self.value_bytes);
        append(out, &[b"*", &decimal(3 + options.len() as u64), b"\r\n$3\r\nSET\r\n$16\r\n", &name, b"\r\n$"]);
        append(out, &[&decimal(self.value_bytes as u64), b"\r\n", &name, letters, b"\r\n"]);
        options.iter().for_each(|option| append_bulk(out, option));
        ExpectedReply::Exactly(b"+OK\r\n")
    }

    /// Sends every request other than GET as a PUT.
    fn encode_http(self, credentials: &str, number: u64, out: &mut Vec<u8>) -> ExpectedReply {
        let (request, key) = self.draw(number);
        let (name, letters) = value_of(key, self.value_bytes);
        let method = if request == Request::Get { b"GET /keys/" } else { b"PUT /keys/" };
        append(out, &[method, &name, b" HTTP/1.1\r\nHost: bench\r\nAuthorization: Basic ", credentials.as_bytes()]);
        if request == Request::Get {
            append(out, &[b"\r\n\r\n"]);
            return ExpectedReply::Value(key, self.value_bytes);
        }
        append(out, &[b"\r\nContent-Length: ", &decimal(self.value_bytes as u64), b"\r\n\r\n", &name, letters]);
        ExpectedReply::NoContent
    }

    /// Encodes GET as a memcached `get`, and every other request as a `set`.
    fn encode_memcached(self, number: u64, out: &mut Vec<u8>) -> ExpectedReply {
        let (request, key) = self.draw(number);
        let (name, letters) = value_of(key, self.value_bytes);
        if request == Request::Get {
            append(out, &[b"get ", &name, b"\r\n"]);
            return ExpectedReply::Value(key, self.value_bytes);
        }
        let flags_and_ttl: &[u8] = if request == Request::SetWithExpiry { b" 0 86400 " } else { b" 0 0 " };
        let length = decimal(self.value_bytes as u64);
        append(out, &[b"set ", &name, flags_and_ttl, &length, b"\r\n", &name, letters, b"\r\n"]);
        ExpectedReply::Exactly(b"STORED\r\n")
    }
}

impl ExpectedReply {
    /// Returns the length of the reply at the start of `input`, or `None` if it is incomplete. An unexpected reply is
    /// an error that quotes it.
    pub(crate) fn check(&self, protocol: Protocol, input: &[u8]) -> anyhow::Result<Option<usize>> {
        match *self {
            Self::Exactly(bytes) => match_prefix(input, &[bytes]),
            Self::NoContent => http_response(input, b"204", &[]),
            Self::Successes(count) => successes(input, count),
            Self::Integer => match input.iter().position(|&byte| byte == b'\n') {
                None => Ok(None),
                Some(end) => match input.get(..end) {
                    Some([b':', digits @ .., b'\r']) if digits.iter().all(u8::is_ascii_digit) => Ok(Some(end + 1)),
                    _ => Err(unexpected(input)),
                },
            },
            Self::Value(key, bytes) => {
                let (name, letters) = value_of(key, bytes);
                let length = decimal(bytes as u64);
                match protocol {
                    Protocol::Resp => match_prefix(input, &[b"$", &length, b"\r\n", &name, letters, b"\r\n"]),
                    Protocol::Http { .. } => http_response(input, b"200", &[&name, letters]),
                    Protocol::Memcached => match_prefix(
                        input,
                        &[b"VALUE ", &name, b" 0 ", &length, b"\r\n", &name, letters, b"\r\nEND\r\n"],
                    ),
                }
            }
        }
    }
}

/// Checks that `input` starts with the concatenated parts of `reply`. Returns their length, or `None` if more input is
/// needed.
#[inline(always)]
fn match_prefix(input: &[u8], reply: &[&[u8]]) -> anyhow::Result<Option<usize>> {
    let mut rest = input;
    for part in reply {
        match rest.strip_prefix(*part) {
            Some(tail) => rest = tail,
            None if part.starts_with(rest) => return Ok(None),
            None => return Err(unexpected(input)),
        }
    }
    Ok(Some(input.len() - rest.len()))
}

/// Checks that `input` starts with a response with this status and body. Returns its length, or `None` if more input is
/// needed.
fn http_response(input: &[u8], status: &[u8], body: &[&[u8]]) -> anyhow::Result<Option<usize>> {
    match_prefix(input, &[b"HTTP/1.1 ", status])?;
    let Some(head) = input.windows(4).position(|end| end == b"\r\n\r\n").map(|at| at + 4) else { return Ok(None) };
    Ok(match_prefix(input.get(head..).unwrap_or_default(), body)?.map(|body| head + body))
}

/// Checks the first `count` replies in `input` for [`ExpectedReply::Successes`], and returns their length.
fn successes(input: &[u8], count: usize) -> anyhow::Result<Option<usize>> {
    let mut rest = input;
    for _ in 0..count {
        if [&b"$-1\r"[..], b"*-1\r", b"*0\r"].iter().any(|miss| rest.starts_with(miss)) {
            return Err(unexpected(rest));
        }
        let mut unread = 1;
        while unread > 0 {
            let Some(end) = rest.iter().position(|&byte| byte == b'\n') else { return Ok(None) };
            // A null has a negative length, which does not parse.
            let length = || str::from_utf8(rest.get(1..end.checked_sub(1)?)?).ok()?.parse::<usize>().ok();
            let (elements, body_bytes) = match rest.first() {
                Some(b'+' | b':') => (0, 0),
                Some(b'$') => (0, length().map_or(0, |length| length + 2)),
                Some(b'*') => (length().unwrap_or(0), 0),
                _ => return Err(unexpected(rest)),
            };
            let Some(after) = rest.get(end + 1 + body_bytes..) else { return Ok(None) };
            (rest, unread) = (after, unread - 1 + elements);
        }
    }
    Ok(Some(input.len() - rest.len()))
}

fn unexpected(input: &[u8]) -> anyhow::Error {
    anyhow::anyhow!("unexpected reply: {}", input.get(..120).unwrap_or(input).escape_ascii())
}

/// Appends a command in RESP.
pub(crate) fn append_command(out: &mut Vec<u8>, args: &[&[u8]]) {
    append(out, &[b"*", &decimal(args.len() as u64), b"\r\n"]);
    args.iter().for_each(|arg| append_bulk(out, arg));
}

fn append_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    append(out, &[b"$", &decimal(bytes.len() as u64), b"\r\n", bytes, b"\r\n"]);
}

#[inline(always)]
fn append(out: &mut Vec<u8>, parts: &[&[u8]]) {
    parts.iter().for_each(|part| out.extend_from_slice(part));
}

/// Hashes a number with the finaliser of SplitMix64.
pub(crate) fn scrambled(number: u64) -> u64 {
    let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Draws a rank from 1 to `ranks` by inverting the integral of Zipf's law. A table of ten million cumulative weights
/// would stall the client on cache misses.
fn zipf_rank(number: u64, ranks: u64) -> u64 {
    let share = scrambled(number) as f64 / u64::MAX as f64;
    let power = 1.0 - ZIPF_EXPONENT;
    let first = 0.5f64.powf(power);
    let last = (ranks as f64 + 0.5).powf(power);
    ((first + share * (last - first)).powf(power.recip()) + 0.5) as u64
}

/// The 16-byte key for a number.
pub(crate) fn key_of(number: u64) -> [u8; 16] {
    let mut key = *b"key:000000000000";
    write_digits(&mut key, number);
    key
}

/// The 16-byte element of a collection for a number.
fn element_of(number: u64) -> [u8; 16] {
    let mut text = *b"element-00000000";
    write_digits(&mut text, number);
    text
}

/// The value for a key number, `bytes` long, in two parts. The first part is the key, which makes the value unique.
pub(crate) fn value_of(number: u64, bytes: usize) -> ([u8; 16], &'static [u8]) {
    let key = key_of(number);
    let from = number as usize % LETTER_OFFSETS;
    (key, LETTERS.get(from..from + bytes.saturating_sub(key.len())).unwrap_or_default())
}

pub(crate) fn numbered_key(prefix: &[u8], number: u64) -> Vec<u8> {
    [prefix, &decimal(number)].concat()
}

/// The digits of a number.
pub(crate) struct Decimal {
    digits: [u8; 20],
    count: usize,
}

impl Deref for Decimal {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.digits.get(self.digits.len() - self.count..).unwrap_or_default()
    }
}

pub(crate) fn decimal(number: u64) -> Decimal {
    let mut digits = [b'0'; 20];
    let count = write_digits(&mut digits, number).max(1);
    Decimal { digits, count }
}

/// Writes the number's digits at the end of `text`. Returns how many it wrote, which is none for 0.
fn write_digits(text: &mut [u8], mut number: u64) -> usize {
    let mut count = 0;
    for digit in text.iter_mut().rev() {
        if number == 0 {
            break;
        }
        *digit = b'0' + (number % 10) as u8;
        (number, count) = (number / 10, count + 1);
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_at_any_depth_or_a_miss_is_no_success() {
        let check = |input: &[u8]| ExpectedReply::Successes(2).check(Protocol::Resp, input);
        let replies = b"*3\r\n$-1\r\n*1\r\n:-1\r\n$4\r\n\r\n-x\r\n+OK\r\n";
        assert!((0..replies.len()).all(|end| check(&replies[..end]).unwrap().is_none()));
        assert_eq!(check(&[&replies[..], b"-ERR\r\n"].concat()).unwrap(), Some(replies.len()));
        for second in ["-ERR\r\n", "*2\r\n:1\r\n-ERR\r\n", "$-1\r\n", "*-1\r\n", "*0\r\n"] {
            assert!(check(format!("+OK\r\n{second}").as_bytes()).is_err(), "{second}");
        }
    }

    #[test]
    fn an_http_response_is_checked_by_status_and_body() {
        let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nab";
        let check = |input: &[u8], status: &[u8], body: &[u8]| http_response(input, status, &[body]).ok();
        assert_eq!(check(response, b"200", b"ab"), Some(Some(response.len())));
        assert!((0..response.len()).all(|end| check(&response[..end], b"200", b"ab") == Some(None)));
        assert_eq!((check(response, b"204", b""), check(response, b"200", b"ac")), (None, None));
    }

    #[test]
    fn a_reply_is_checked_byte_for_byte_and_may_be_incomplete() {
        let (key, letters) = value_of(7, 64);
        let reply = [&b"$64\r\n"[..], &key, letters, b"\r\n+OK\r\n"].concat();
        let check = |expect: ExpectedReply, input: &[u8]| expect.check(Protocol::Resp, input).ok();
        assert_eq!(check(ExpectedReply::Value(7, 64), &reply), Some(Some(71)));
        assert_eq!(check(ExpectedReply::Value(7, 64), &reply[..40]), Some(None));
        assert_eq!(check(ExpectedReply::Value(8, 64), &reply), None);
        assert_eq!(check(ExpectedReply::Integer, b":12\r\n"), Some(Some(5)));
        assert_eq!(check(ExpectedReply::Integer, b"-ERR no\r\n"), None);
        assert_eq!(check(ExpectedReply::Exactly(b"+OK\r\n"), b"-E"), None);
    }

    #[test]
    fn keys_and_values_have_the_documented_sizes() {
        assert_eq!((key_of(9_999_999).len(), element_of(5).len()), (16, 16));
        for bytes in [64, 1_024, VALUE_BYTES_MAX] {
            assert_eq!(16 + value_of(LETTER_OFFSETS as u64 - 1, bytes).1.len(), bytes);
        }
        let mut out = Vec::new();
        Request::Get.load().encode(Protocol::Resp, 12, &mut out);
        assert_eq!(out, b"*2\r\n$3\r\nGET\r\n$16\r\nkey:000000000012\r\n");
    }

    #[test]
    fn a_zipf_mix_has_the_expected_write_ratio_and_key_popularity() {
        let load = Load { is_zipf: true, ..Request::Mix(9).load() };
        let drawn: Vec<(Request, u64)> = (0..100_000).map(|number| load.draw(number)).collect();
        let writes = drawn.iter().filter(|(request, _)| *request == Request::Set).count();
        assert!((9_500..10_500).contains(&writes), "{writes} writes");
        // By Zipf's law, the most popular of a million keys gets 6.5% of requests, and the tenth 0.67%.
        let times = |rank| drawn.iter().filter(|(_, key)| *key == scrambled(rank) % load.keys).count();
        assert!(
            (6_000..7_500).contains(&times(1)) && (550..800).contains(&times(10)),
            "{} and {}",
            times(1),
            times(10)
        );
    }
}
