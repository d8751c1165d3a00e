//! Page alignment for direct reads, which bypass the page cache and must read whole pages into page-aligned memory.

use std::io;

pub(super) const PAGE_BYTES: usize = 4 << 10;

/// The distance from the start of `memory` to the next page boundary.
pub(super) fn bytes_before_page(memory: &[u8]) -> usize {
    memory.as_ptr().addr().wrapping_neg() % PAGE_BYTES
}

/// The pages of a file that cover a byte range, and their position in a buffer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pages {
    /// Where the pages start in the file, and in the buffer.
    pub(super) offset: u64,
    start: usize,
    /// The requested range: its offset in the first page, and its length.
    before: usize,
    len: usize,
}

impl Pages {
    /// The buffer grows as needed.
    pub(super) fn around(offset: u64, len: usize, buffer: &mut Vec<u8>) -> Self {
        let before = (offset % PAGE_BYTES as u64) as usize;
        buffer.resize(buffer.len().max((before + len).next_multiple_of(PAGE_BYTES) + PAGE_BYTES), 0);
        Self { offset: offset - before as u64, start: bytes_before_page(buffer), before, len }
    }

    /// The part of the buffer to read into.
    pub(super) fn target(self, buffer: &mut [u8]) -> &mut [u8] {
        let end = self.start + (self.before + self.len).next_multiple_of(PAGE_BYTES);
        buffer.get_mut(self.start..end).unwrap_or_default()
    }

    /// The requested bytes, after a read that returned `read_bytes`.
    pub(super) fn requested(self, buffer: &[u8], read_bytes: usize) -> io::Result<&[u8]> {
        let read = buffer.get(self.start..self.start + read_bytes);
        read.and_then(|read| read.get(self.before..self.before + self.len)).ok_or(io::ErrorKind::UnexpectedEof.into())
    }
}
