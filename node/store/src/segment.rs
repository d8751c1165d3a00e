//! The format of a segment, which is one file of the disk tier: a file header, and then values, each preceded by a
//! short head.
//!
//! A value's checksum also covers the file's header and the value's offset, so it is valid in only one position.

use bytes::{Buf, BufMut};
use ringmaster_ring::Slot;

use crate::FormatError;

const HEAD_BYTES: usize = 18;
/// Each write ends at a multiple of this, so that a page with live values is never written again.
const PAGE_BYTES: usize = 4 << 10;
/// The slot number that marks an entry as page padding.
const PADDING: u16 = u16::MAX;

/// One value as stored in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentEntry<'a> {
    /// The slot and hash of the value's key. `None` for padding.
    pub(crate) owner: Option<(Slot, u64)>,
    pub(crate) payload: &'a [u8],
}

/// The bytes of one write to a segment.
#[derive(Debug)]
pub(crate) struct SegmentWrite {
    salt: u32,
    /// The file offset at which this write begins.
    start: u32,
    bytes: Vec<u8>,
}

impl SegmentWrite {
    /// `bytes` is the header if the file begins here, and otherwise empty.
    pub(crate) fn new(salt: u32, start: u32, bytes: Vec<u8>) -> Self {
        Self { salt, start, bytes }
    }

    /// Returns the offset and the length of the value with its head. Segments and values are far shorter than 4 GiB.
    pub(crate) fn add(&mut self, SegmentEntry { owner, payload }: SegmentEntry<'_>) -> (u32, u32) {
        let at = self.bytes.len();
        let (slot, hash) = owner.map_or((PADDING, 0), |(slot, hash)| (slot.number(), hash));
        let offset = self.start + at as u32;
        self.bytes.put_u32_le(payload.len() as u32);
        self.bytes.put_u16_le(slot);
        self.bytes.put_u64_le(hash);
        let sum = checksum(self.salt, offset, self.bytes.get(at..).unwrap_or_default(), payload);
        self.bytes.put_u32_le(sum);
        self.bytes.put_slice(payload);
        (offset, (HEAD_BYTES + payload.len()) as u32)
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        let end = self.bytes.len() + HEAD_BYTES;
        self.add(SegmentEntry { owner: None, payload: &vec![0; end.next_multiple_of(PAGE_BYTES) - end] });
        self.bytes
    }
}

/// The length, including its head, of the value that starts at `bytes`. `None` if `bytes` is too short to contain the
/// length.
pub(crate) fn length(bytes: &[u8]) -> Option<usize> {
    bytes.first_chunk().map(|len| HEAD_BYTES + u32::from_le_bytes(*len) as usize)
}

/// Verifies and decodes the value that was read at `offset`. `bytes` must be exactly that value with its head.
pub(crate) fn decode(salt: u32, offset: u32, bytes: &[u8]) -> Result<SegmentEntry<'_>, FormatError> {
    let damaged = |why| FormatError::Damaged { at: offset.into(), why };
    let whole = bytes.split_at_checked(HEAD_BYTES).filter(|_| length(bytes) == Some(bytes.len()));
    let (head, payload) = whole.ok_or(damaged("a value has another length"))?;
    let (mut fields, mut sum) = head.split_at(HEAD_BYTES - 4);
    if checksum(salt, offset, fields, payload) != sum.get_u32_le() {
        return Err(damaged("a value has a wrong checksum"));
    }
    fields.advance(4);
    Ok(SegmentEntry { owner: Slot::new(fields.get_u16_le()).map(|slot| (slot, fields.get_u64_le())), payload })
}

fn checksum(salt: u32, offset: u32, fields: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(salt);
    [&offset.to_le_bytes()[..], fields, payload].into_iter().for_each(|part| hasher.update(part));
    hasher.finalize()
}
