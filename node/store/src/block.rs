//! The block format that follows the file header. Each block has a fixed-size head and a payload.
//!
//! A head's checksum also covers the file's header and the block's offset, so a block is valid in only one position.
//! Neither a stale block that the file system exposes again nor a block inside a client's value can be mistaken for
//! part of the file.

use std::io::{self, Read, Seek, SeekFrom, Write};

use bytes::{Buf, BufMut, Bytes};
use ringmaster_engine::Batch;
use ringmaster_ring::{Seq, ShardEpoch};

use crate::FormatError;
use crate::header::{FileHeader, FileKind, HEADER_BYTES};

pub(crate) const HEAD_BYTES: usize = 60;
const MARKER: [u8; 4] = *b"\xf5RMB";
/// A payload up to this length is copied after its head, so that both take one write. For a longer one, a second write
/// is cheaper.
const COPIED_BYTES_MAX: usize = 16 << 10;
/// How many bytes the search for later blocks reads at a time.
const WINDOW_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Records = 1,
    /// Records without the changes to keys that a scan has not reached yet.
    Filtered = 2,
    /// A chunk of a keyspace scan.
    Scan = 3,
    /// JSON: the end of a snapshot, or the manifest.
    Summary = 4,
    /// Follows each fsync of a log: all records before it are durable.
    Synced = 5,
}

/// The fields of a block's head, except the payload's length and checksum. Fields that a kind does not use are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) kind: Kind,
    pub(crate) epoch: ShardEpoch,
    pub(crate) first: Seq,
    pub(crate) last: Seq,
    pub(crate) wall_ms: u64,
    /// How many bytes of the file were durable before this block was written.
    pub(crate) synced: u64,
}

impl Head {
    pub(crate) fn of_kind(kind: Kind) -> Self {
        Self { kind, epoch: ShardEpoch(0), first: Seq(0), last: Seq(0), wall_ms: 0, synced: 0 }
    }

    pub(crate) fn of_batch(batch: &Batch) -> Self {
        let kind = if batch.filtered { Kind::Filtered } else { Kind::Records };
        Self { epoch: batch.entry_epoch, first: batch.first, last: batch.last, ..Self::of_kind(kind) }
    }

    pub(crate) fn batch(&self, bytes: Bytes) -> Batch {
        let filtered = self.kind == Kind::Filtered;
        Batch { entry_epoch: self.epoch, first: self.first, last: self.last, filtered, bytes }
    }
}

/// The length and checksum of a payload that has not been read yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PayloadInfo {
    bytes: u32,
    sum: u32,
}

fn head_sum(salt: u32, at: u64, head: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(salt);
    hasher.update(&at.to_le_bytes());
    hasher.update(head);
    hasher.finalize()
}

fn decode_head(salt: u32, at: u64, bytes: &[u8; HEAD_BYTES]) -> Option<(Head, PayloadInfo)> {
    let (summed, mut sum) = bytes.split_at(HEAD_BYTES - 4);
    let mut fields = summed.strip_prefix(&MARKER)?;
    if head_sum(salt, at, summed) != sum.get_u32_le() {
        return None;
    }
    let number = fields.get_u32_le();
    let kinds = [Kind::Records, Kind::Filtered, Kind::Scan, Kind::Summary, Kind::Synced];
    let kind = kinds.into_iter().find(|kind| *kind as u32 == number)?;
    let unread = PayloadInfo { bytes: fields.get_u32_le(), sum: fields.get_u32_le() };
    let [epoch, first, last, wall_ms, synced] = [(); 5].map(|()| fields.get_u64_le());
    Some((Head { kind, epoch: ShardEpoch(epoch), first: Seq(first), last: Seq(last), wall_ms, synced }, unread))
}

/// Writes a file header and then blocks. It must not be used after an error.
pub(crate) struct BlockWriter<W> {
    pub(crate) to: W,
    /// How many bytes were written.
    pub(crate) at: u64,
    salt: u32,
    buffer: Vec<u8>,
}

impl<W: Write> BlockWriter<W> {
    pub(crate) fn new(mut to: W, header: &FileHeader) -> io::Result<Self> {
        to.write_all(&header.encode())?;
        Ok(Self { to, at: HEADER_BYTES as u64, salt: header.salt(), buffer: Vec::new() })
    }

    pub(crate) fn write(&mut self, head: &Head, payload: &[u8]) -> io::Result<()> {
        let Head { kind, epoch, first, last, wall_ms, synced } = *head;
        let length = u32::try_from(payload.len()).map_err(|_| io::Error::other("a block has 4 GiB or more"))?;
        let buffer = &mut self.buffer;
        buffer.clear();
        buffer.put_slice(&MARKER);
        [kind as u32, length, crc32fast::hash(payload)].into_iter().for_each(|field| buffer.put_u32_le(field));
        [epoch.0, first.0, last.0, wall_ms, synced].into_iter().for_each(|field| buffer.put_u64_le(field));
        let sum = head_sum(self.salt, self.at, buffer);
        buffer.put_u32_le(sum);
        if payload.len() <= COPIED_BYTES_MAX {
            buffer.put_slice(payload);
            self.to.write_all(buffer)?;
        } else {
            self.to.write_all(buffer)?;
            self.to.write_all(payload)?;
        }
        self.at += (HEAD_BYTES + payload.len()) as u64;
        Ok(())
    }
}

/// Reads a header, and then blocks: the head of each, and then its payload.
pub(crate) struct BlockReader<R> {
    from: R,
    pub(crate) header: FileHeader,
    salt: u32,
    /// The offset of the block that is being read, or of the next one.
    pub(crate) at: u64,
}

impl<R: Read> BlockReader<R> {
    pub(crate) fn new(mut from: R, kind: FileKind) -> Result<Self, FormatError> {
        let header = FileHeader::read(&mut from, kind)?;
        Ok(Self { from, header, salt: header.salt(), at: HEADER_BYTES as u64 })
    }

    pub(crate) fn head(&mut self) -> Result<(Head, PayloadInfo), FormatError> {
        let mut bytes = [0; HEAD_BYTES];
        self.from.read_exact(&mut bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => self.damaged("it ends early"),
            _ => error.into(),
        })?;
        decode_head(self.salt, self.at, &bytes).ok_or(self.damaged("a block's head has a wrong checksum"))
    }

    pub(crate) fn payload(&mut self, unread: PayloadInfo) -> Result<Bytes, FormatError> {
        // Reserved but unwritten capacity uses no memory, whereas a growing buffer would need twice the payload's size.
        let mut payload = Vec::new();
        payload.try_reserve_exact(unread.bytes as usize).map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))?;
        self.from.by_ref().take(unread.bytes.into()).read_to_end(&mut payload)?;
        if payload.len() != unread.bytes as usize {
            return Err(self.damaged("it ends in the block"));
        }
        if crc32fast::hash(&payload) != unread.sum {
            return Err(self.damaged("a block has a wrong checksum"));
        }
        self.at += (HEAD_BYTES + payload.len()) as u64;
        Ok(payload.into())
    }

    pub(crate) fn block(&mut self) -> Result<(Head, Bytes), FormatError> {
        let (head, unread) = self.head()?;
        Ok((head, self.payload(unread)?))
    }

    pub(crate) fn damaged(&self, why: &'static str) -> FormatError {
        FormatError::Damaged { at: self.at, why }
    }
}

impl<R: Read + Seek> BlockReader<R> {
    pub(crate) fn skip(&mut self, unread: PayloadInfo) -> io::Result<()> {
        self.from.seek_relative(unread.bytes.into())?;
        self.at += HEAD_BYTES as u64 + u64::from(unread.bytes);
        Ok(())
    }

    /// The number of bytes from the current, unreadable block to the end of the file. `None` if a later block shows
    /// that the current one was durable, in which case it was not torn by a power cut.
    pub(crate) fn torn_bytes(mut self) -> io::Result<Option<u64>> {
        self.from.seek(SeekFrom::Start(self.at))?;
        let mut window = Vec::new();
        let mut begins = self.at;
        while self.from.by_ref().take(WINDOW_BYTES).read_to_end(&mut window)? > 0 {
            let offsets = (begins..).zip(window.windows(HEAD_BYTES));
            let mut heads = offsets.filter_map(|(at, bytes)| decode_head(self.salt, at, bytes.first_chunk()?));
            if heads.any(|(head, _)| head.synced > self.at) {
                return Ok(None);
            }
            let searched = window.len().saturating_sub(HEAD_BYTES - 1);
            window.drain(..searched);
            begins += searched as u64;
        }
        Ok(Some(begins + window.len() as u64 - self.at))
    }
}
