//! memcached's binary protocol, as a translation to the text and meta commands.
//!
//! Converts a [`Packet`] from the framer into a [`Request`], and builds the responses. A request for a key is
//! translated into a line for the `MC.*` commands, so primaries need not implement this protocol.

mod response;

use super::KEY_BYTES_MAX;

pub use response::{Response, Status};

pub(super) const REQUEST_MAGIC: u8 = 0x80;
pub(super) const HEADER_BYTES: usize = 24;

/// The fixed-size header of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    magic: u8,
    opcode: u8,
    key_bytes: u16,
    extras_bytes: u8,
    /// Extras, key and value together.
    body_bytes: u32,
    opaque: [u8; 4],
    cas: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet<'a> {
    pub header: Header,
    pub(super) extras: &'a [u8],
    pub key: &'a [u8],
    /// `None` if the value is too large, and is discarded as it arrives.
    pub(super) value: Option<&'a [u8]>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// To be executed as `command key line [data]`, and answered by [`Header::respond_to_keyed`].
    Keyed {
        command: &'static str,
        line: String,
        data: Option<&'a [u8]>,
    },
    /// SASL PLAIN.
    LogIn {
        user: &'a [u8],
        password: &'a [u8],
    },
    /// The response is fixed, and needs no server state.
    Answered(Response<'static>),
    TooLarge,
    FlushAll,
    /// The packet's key selects the group of statistics.
    Stats,
    Version,
    Quit,
}

/// The command of an opcode. The quiet variants map to the same command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    Get,
    GetAndTouch,
    Touch,
    Set,
    Add,
    Replace,
    Append,
    Prepend,
    Delete,
    Increment,
    Decrement,
    Flush,
    Stats,
    Noop,
    Version,
    Quit,
    SaslList,
    SaslAuth,
    Unknown,
}

impl<'a> Packet<'a> {
    #[must_use]
    pub fn request(&self) -> Request<'a> {
        let command = self.header.command();
        let cas = self.header.cas;
        let value = match self.value {
            None if command != Command::Unknown => return Request::TooLarge,
            value => value.unwrap_or_default(),
        };
        let extra = |at: usize, len: usize| {
            self.extras.iter().skip(at).take(len).fold(0, |number, byte| number << 8 | u64::from(*byte))
        };
        // A key may contain any byte, so it is passed separately, and the line has `-` in its place.
        let keyed = |command, line| Request::Keyed { command, line, data: None };
        let compare = if cas == 0 { String::new() } else { format!(" C{cas}") };
        let store = |mode: char| Request::Keyed {
            command: "mc.set",
            line: format!("ms - {} M{mode} F{} T{} c{compare}", value.len(), extra(0, 4), extra(4, 4)),
            data: Some(value),
        };
        let count = |mode: char| {
            let create = match extra(16, 4) {
                0xffff_ffff => String::new(),
                exptime => format!(" N{exptime} J{}", extra(8, 8)),
            };
            keyed("mc.incr", format!("ma - M{mode} D{} v c{create}{compare}", extra(0, 8)))
        };
        match command {
            // Use `gets` rather than `mg`, which could acquire a refill token that this protocol cannot report to the
            // client.
            Command::Get => keyed("mc.get", "gets".to_owned()),
            Command::GetAndTouch | Command::Touch => keyed("mc.touch", format!("gats {}", extra(0, 4))),
            Command::Add if cas == 0 => store('E'),
            Command::Set | Command::Add => store('S'),
            Command::Replace => store('R'),
            Command::Append => store('A'),
            Command::Prepend => store('P'),
            Command::Delete => keyed("mc.del", format!("md -{compare}")),
            Command::Increment => count('I'),
            Command::Decrement => count('D'),
            Command::Flush if extra(0, 4) == 0 => Request::FlushAll,
            Command::Flush => {
                Request::Answered(Status::NotSupported.with_value(b"flush with a delay is not supported"))
            }
            Command::Stats => Request::Stats,
            Command::Noop => Request::Answered(Status::Success.into()),
            Command::Version => Request::Version,
            Command::Quit => Request::Quit,
            Command::SaslList => Request::Answered(Status::Success.with_value(b"PLAIN")),
            Command::SaslAuth => {
                // RFC 4616. The first part names an identity to act as, which grants nothing here.
                let mut parts = value.splitn(3, |byte| *byte == 0).skip(1);
                match (self.key, parts.next(), parts.next()) {
                    (b"PLAIN", Some(user), Some(password)) => Request::LogIn { user, password },
                    _ => Request::Answered(Status::AuthFailure.into()),
                }
            }
            Command::Unknown => Request::Answered(Status::UnknownCommand.into()),
        }
    }
}

impl Header {
    /// `None` if the bytes end before the header does.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let (&[magic, opcode, key_high, key_low, extras_bytes, ..], rest) = bytes.split_first_chunk::<8>()?;
        let (body_bytes, rest) = rest.split_first_chunk()?;
        let (opaque, rest) = rest.split_first_chunk()?;
        Some(Self {
            magic,
            opcode,
            key_bytes: u16::from_be_bytes([key_high, key_low]),
            extras_bytes,
            body_bytes: u32::from_be_bytes(*body_bytes),
            opaque: *opaque,
            cas: u64::from_be_bytes(*rest.first_chunk()?),
        })
    }

    /// Where the key is in the packet. The extras come before it, and the value after it.
    #[must_use]
    pub fn key_range(&self) -> std::ops::Range<usize> {
        let start = HEADER_BYTES + usize::from(self.extras_bytes);
        start..start + usize::from(self.key_bytes)
    }

    /// The length of the value. `None` if the magic byte is wrong, or the lengths are invalid for the command.
    pub(super) fn value_bytes(&self) -> Option<usize> {
        let extras = usize::from(self.extras_bytes);
        let key = usize::from(self.key_bytes);
        let value = usize::try_from(self.body_bytes).ok()?.checked_sub(extras + key)?;
        let fits = matches!(
            (self.command(), extras, key, value),
            (Command::Get | Command::Delete, 0, 1.., 0)
                | (Command::GetAndTouch | Command::Touch, 4, 1.., 0)
                | (Command::Set | Command::Add | Command::Replace, 8, 1.., _)
                | (Command::Append | Command::Prepend | Command::SaslAuth, 0, 1.., _)
                | (Command::Increment | Command::Decrement, 20, 1.., 0)
                | (Command::Flush, 0 | 4, 0, 0)
                | (Command::Stats, 0, _, 0)
                | (Command::Noop | Command::Version | Command::Quit | Command::SaslList, 0, 0, 0)
                | (Command::Unknown, ..)
        );
        (fits && self.magic == REQUEST_MAGIC && key <= KEY_BYTES_MAX).then_some(value)
    }

    #[must_use]
    pub fn needs_authentication(&self) -> bool {
        !matches!(self.command(), Command::SaslList | Command::SaslAuth | Command::Version | Command::Quit)
    }

    /// Whether the request stores its value unconditionally.
    #[must_use]
    pub fn is_plain_set(&self) -> bool {
        self.command() == Command::Set && self.cas == 0
    }

    fn command(&self) -> Command {
        match self.opcode {
            0x00 | 0x09 | 0x0c | 0x0d => Command::Get,
            0x01 | 0x11 => Command::Set,
            0x02 | 0x12 => Command::Add,
            0x03 | 0x13 => Command::Replace,
            0x04 | 0x14 => Command::Delete,
            0x05 | 0x15 => Command::Increment,
            0x06 | 0x16 => Command::Decrement,
            0x07 | 0x17 => Command::Quit,
            0x08 | 0x18 => Command::Flush,
            0x0a => Command::Noop,
            0x0b => Command::Version,
            0x0e | 0x19 => Command::Append,
            0x0f | 0x1a => Command::Prepend,
            0x10 => Command::Stats,
            0x1c => Command::Touch,
            0x1d | 0x1e | 0x23 | 0x24 => Command::GetAndTouch,
            0x20 => Command::SaslList,
            0x21 | 0x22 => Command::SaslAuth,
            _ => Command::Unknown,
        }
    }

    /// The outcome that a quiet command does not report.
    fn quiet_status(&self) -> Option<Status> {
        match self.opcode {
            0x09 | 0x0d | 0x1e | 0x24 => Some(Status::NotFound),
            0x11..=0x1a => Some(Status::Success),
            _ => None,
        }
    }

    fn returns_key(&self) -> bool {
        matches!(self.opcode, 0x0c | 0x0d | 0x23 | 0x24)
    }
}
