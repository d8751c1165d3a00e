//! The Redis serialisation protocol, versions 2 and 3: requests in, replies out.
//!
//! Owns the wire format and its limits, but not the meaning of commands. In: bytes as they arrive. Out: the ranges of a
//! request's arguments ([`RequestParser`]), or the bytes of a reply ([`ReplyBuf`]).

mod number;
mod reply;
mod request;
mod shared;
mod text;

pub(crate) use number::{fixed_add, parse_double, write_int};
pub use number::{parse_int, write_double};
pub use reply::{Lookups, Protocol, ReplyBuf, reserve_for};
pub use request::{ParseLimits, ParseStatus, ProtocolError, RequestParser, short_request};
pub use text::text_of;

/// The error replies that both commands and the reader of RESTORE payloads give.
pub(crate) const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";
pub(crate) const STRING_TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";
