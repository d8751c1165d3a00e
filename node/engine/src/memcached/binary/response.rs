//! Responses of the binary protocol, and their translation from the replies of the `MC.*` commands.

use super::{Command, HEADER_BYTES, Header};
use crate::memcached::{Words, number};

const RESPONSE_MAGIC: u8 = 0x81;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Success = 0x00,
    NotFound = 0x01,
    Exists = 0x02,
    TooLarge = 0x03,
    InvalidArguments = 0x04,
    NotStored = 0x05,
    NotNumeric = 0x06,
    AuthFailure = 0x20,
    UnknownCommand = 0x81,
    OutOfMemory = 0x82,
    NotSupported = 0x83,
    InternalError = 0x84,
    TemporaryFailure = 0x86,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response<'a> {
    pub status: Status,
    pub cas: u64,
    pub extras: &'a [u8],
    pub key: &'a [u8],
    pub value: &'a [u8],
}

impl Status {
    #[must_use]
    pub fn with_value(self, value: &[u8]) -> Response<'_> {
        Response { status: self, cas: 0, extras: b"", key: b"", value }
    }
}

/// A status with the message that memcached gives it.
impl From<Status> for Response<'_> {
    fn from(status: Status) -> Self {
        let message = match status {
            Status::Success | Status::NotSupported | Status::InternalError | Status::TemporaryFailure => "",
            Status::NotFound => "Not found",
            Status::Exists => "Data exists for key.",
            Status::TooLarge => "Too large.",
            Status::InvalidArguments => "Invalid arguments",
            Status::NotStored => "Not stored.",
            Status::NotNumeric => "Non-numeric server-side value for incr or decr",
            Status::AuthFailure => "Auth failure.",
            Status::UnknownCommand => "Unknown command",
            Status::OutOfMemory => "Out of memory",
        };
        status.with_value(message.as_bytes())
    }
}

impl Header {
    /// Writes a response to this request, unless it is a quiet command that suppresses this status.
    pub fn respond(&self, Response { status, cas, extras, key, value }: Response<'_>, output: &mut Vec<u8>) {
        if self.quiet_status() == Some(status) {
            return;
        }
        let body_bytes = extras.len() + key.len() + value.len();
        output.reserve(HEADER_BYTES + body_bytes);
        output.extend([RESPONSE_MAGIC, self.opcode]);
        output.extend((key.len() as u16).to_be_bytes());
        output.extend([extras.len() as u8, 0]);
        output.extend((status as u16).to_be_bytes());
        output.extend((body_bytes as u32).to_be_bytes());
        output.extend(self.opaque);
        output.extend(cas.to_be_bytes());
        [extras, key, value].into_iter().for_each(|part| output.extend_from_slice(part));
    }

    /// Responds to a keyed request with the reply line and the data that its command returned. A miss has no line.
    pub fn respond_to_keyed(&self, key: &[u8], line: Option<&[u8]>, data: Option<&[u8]>, output: &mut Vec<u8>) {
        let key = if self.returns_key() { key } else { b"" };
        match line {
            None if key.is_empty() => self.respond(Status::NotFound.into(), output),
            None => self.respond(Response { key, ..Status::NotFound.with_value(b"") }, output),
            Some(line) => self.translate(key, line, data.unwrap_or_default(), output).unwrap_or_else(|| {
                self.respond(Status::InternalError.with_value(b"the primary's reply is not understood"), output);
            }),
        }
    }

    fn translate(&self, key: &[u8], line: &[u8], data: &[u8], output: &mut Vec<u8>) -> Option<()> {
        // The numbers are read from the end, because the key before them may contain spaces.
        let mut words = line.rsplit(|byte| *byte == b' ');
        let cas = words.next().and_then(|word| number(word.strip_prefix(b"c").unwrap_or(word))).unwrap_or(0);
        let success = Response { cas, key, ..Status::Success.into() };
        match (Words(line).next()?, self.command()) {
            (b"VALUE", command) => {
                let flags = number::<u32>(words.nth(1)?)?.to_be_bytes();
                let value = if command == Command::Touch { b"" } else { data };
                self.respond(Response { extras: &flags, value, ..success }, output);
            }
            (b"VA", _) => self.respond(Response { value: &number::<u64>(data)?.to_be_bytes(), ..success }, output),
            (b"HD", _) => self.respond(success, output),
            (b"EX", _) | (b"NS", Command::Add) => self.respond(Status::Exists.into(), output),
            (b"NF", _) | (b"NS", Command::Replace) => self.respond(Status::NotFound.into(), output),
            (b"NS", _) => self.respond(Status::NotStored.into(), output),
            _ => return None,
        }
        Some(())
    }
}
