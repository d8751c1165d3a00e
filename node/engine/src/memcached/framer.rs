//! Where the requests in a client's bytes begin and end.
//!
//! In: the bytes that were not consumed yet, however they were cut. Out: one [`Arrival`] at a time. A data block that is too large is never held.

use super::binary::{HEADER_BYTES, Header, Packet, REQUEST_MAGIC};
use super::{Line, find, takes_many_keys};

/// The longest line of a command that has one key at most.
const LINE_BYTES_MAX: usize = 8 << 10;

#[derive(Clone, Copy, Debug)]
pub struct FrameLimits {
    /// The longest line with many keys.
    pub line_bytes_max: usize,
    pub data_bytes_max: usize,
}

#[derive(Debug, Default)]
pub struct Framer {
    /// So many bytes are known to hold no end of a line.
    scanned: usize,
    /// What is still to come of a data block that is dropped.
    dropping: usize,
    /// The connection's first byte decides its protocol.
    is_binary: Option<bool>,
}

#[derive(Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "nearly every frame is a request, and none is kept")]
pub enum Arrival<'a> {
    /// More bytes have to come: at least so many.
    Incomplete(usize),
    /// So many bytes are to be consumed, and mean nothing.
    Dropped(usize),
    /// A request of `len` bytes, which are to be consumed. `text` is its line without the end.
    Request { text: &'a [u8], line: Line<'a>, data: ValueBlock<'a>, len: usize },
    /// The same in the binary protocol.
    Binary { packet: Packet<'a>, len: usize },
    /// A binary header is invalid. Nothing behind it can be understood.
    Malformed(Header),
    /// The line is too long. Nothing behind it can be understood.
    Endless,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueBlock<'a> {
    None,
    Block(&'a [u8]),
    /// It is dropped as it arrives: it is too large, or its line is refused.
    Dropped,
    /// It does not end where its line says.
    BadEnd,
}

impl Framer {
    /// The frame with which these bytes begin. They begin where the last frame ended.
    pub fn next<'a>(&mut self, bytes: &'a [u8], limits: FrameLimits) -> Arrival<'a> {
        match bytes.first() {
            None => return Arrival::Incomplete(1),
            Some(_) if self.dropping > 0 => {
                let len = self.dropping.min(bytes.len());
                self.dropping -= len;
                return Arrival::Dropped(len);
            }
            Some(first) if *self.is_binary.get_or_insert(*first == REQUEST_MAGIC) => {
                return self.next_packet(bytes, limits);
            }
            Some(_) => {}
        }
        let found = bytes.get(self.scanned..).and_then(|new| find(b'\n', new));
        self.scanned = found.map_or(bytes.len(), |found| self.scanned + found);
        if self.scanned > LINE_BYTES_MAX
            && (self.scanned > limits.line_bytes_max || !bytes.get(..LINE_BYTES_MAX).is_some_and(takes_many_keys))
        {
            return Arrival::Endless;
        }
        let Some((text, [_, behind @ ..])) = bytes.split_at_checked(self.scanned) else {
            return Arrival::Incomplete(1);
        };
        let mut len = text.len() + 1;
        let text = text.strip_suffix(b"\r").unwrap_or(text);
        let line = Line::parse(text);
        let data = match line.data_bytes {
            None => ValueBlock::None,
            Some(count) if count > limits.data_bytes_max || line.request.is_err() => {
                self.dropping = count + 2;
                ValueBlock::Dropped
            }
            Some(count) => {
                let Some(block) = behind.get(..count + 2) else { return Arrival::Incomplete(count + 2 - behind.len()) };
                len += block.len();
                block.strip_suffix(b"\r\n").map_or(ValueBlock::BadEnd, ValueBlock::Block)
            }
        };
        self.scanned = 0;
        Arrival::Request { text, line, data, len }
    }

    fn next_packet<'a>(&mut self, bytes: &'a [u8], limits: FrameLimits) -> Arrival<'a> {
        let Some(header) = Header::parse(bytes) else { return Arrival::Incomplete(HEADER_BYTES - bytes.len()) };
        let Some(value_bytes) = header.value_bytes() else { return Arrival::Malformed(header) };
        let dropped = if value_bytes > limits.data_bytes_max { value_bytes } else { 0 };
        let key = header.key_range();
        let len = key.end + value_bytes - dropped;
        let parts = [HEADER_BYTES..key.start, key.clone(), key.end..len].map(|part| bytes.get(part));
        let [Some(extras), Some(key), Some(value)] = parts else { return Arrival::Incomplete(len - bytes.len()) };
        self.dropping = dropped;
        Arrival::Binary { packet: Packet { header, extras, key, value: (dropped == 0).then_some(value) }, len }
    }
}
