//! The bytes of a segment of the disk tier: a header, and then values, each behind a short head.
//!
//! The checksum of a value covers the file's header and the value's offset, too. So it is valid in one place only.

use bytes::{Buf, BufMut};
use ringmaster_ring::Slot;

use crate::FormatError;

const HEAD_BYTES: usize = 18;
/// Each write ends at a multiple of this, so that no page is written again once values in it count.
const PAGE_BYTES: usize = 4 << 10;
/// In place of a slot: these bytes only fill a page.
const FILLER: u16 = u16::MAX;

/// One value as it lies in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stored<'a> {
    /// The slot and the hash of its key; none for what only fills a page.
    pub(crate) owner: Option<(Slot, u64)>,
    pub(crate) payload: &'a [u8],
}

/// The bytes of one write to a segment.
#[derive(Debug)]
pub(crate) struct SegmentWrite {
    salt: u32,
    /// Where in the file it begins.
    start: u32,
    bytes: Vec<u8>,
}

impl SegmentWrite {
    /// `bytes` is the header if the file begins here, and otherwise empty.
    pub(crate) fn new(salt: u32, start: u32, bytes: Vec<u8>) -> Self {
        Self { salt, start, bytes }
    }

    /// Returns the offset and the length of the value with its head. Segments and values are far shorter than 4 GiB.
    pub(crate) fn add(&mut self, Stored { owner, payload }: Stored<'_>) -> (u32, u32) {
        let (at, (slot, hash)) = (self.bytes.len(), owner.map_or((FILLER, 0), |(slot, hash)| (slot.number(), hash)));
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
        self.add(Stored { owner: None, payload: &vec![0; end.next_multiple_of(PAGE_BYTES) - end] });
        self.bytes
    }
}

/// How long the value is, with its head, that begins with these bytes. `None` if they are too few to tell.
pub(crate) fn length(bytes: &[u8]) -> Option<usize> {
    bytes.first_chunk().map(|len| HEAD_BYTES + u32::from_le_bytes(*len) as usize)
}

/// Checks the value that was read at `offset`. `bytes` have to be all of it and no more.
pub(crate) fn decode(salt: u32, offset: u32, bytes: &[u8]) -> Result<Stored<'_>, FormatError> {
    let damaged = |why| FormatError::Damaged { at: offset.into(), why };
    let whole = bytes.split_at_checked(HEAD_BYTES).filter(|_| length(bytes) == Some(bytes.len()));
    let (head, payload) = whole.ok_or(damaged("a value has another length"))?;
    let (mut fields, mut sum) = head.split_at(HEAD_BYTES - 4);
    if checksum(salt, offset, fields, payload) != sum.get_u32_le() {
        return Err(damaged("a value has a wrong checksum"));
    }
    fields.advance(4);
    Ok(Stored { owner: Slot::new(fields.get_u16_le()).map(|slot| (slot, fields.get_u64_le())), payload })
}

fn checksum(salt: u32, offset: u32, fields: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(salt);
    [&offset.to_le_bytes()[..], fields, payload].into_iter().for_each(|part| hasher.update(part));
    hasher.finalize()
}
