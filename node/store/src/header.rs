//! The header of every file: its kind, its format version and its owner.
//!
//! The header's layout must never change, so that a reader can distinguish a later version from damage.

use std::fmt;
use std::io::{self, Read};

use bytes::{Buf, BufMut};
use ringmaster_ring::{BootId, ClusterUuid, Generation, MemberId, ShardId};

use crate::FormatError;

pub(crate) const VERSION: u32 = 1;
pub(crate) const HEADER_BYTES: usize = 60;

/// The process that wrote a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub cluster: ClusterUuid,
    pub generation: Generation,
    pub shard: ShardId,
    pub member: MemberId,
    pub boot: BootId,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, generation, shard, member, boot: _ } = self;
        write!(f, "member {member} of shard {shard} in generation {generation} of cluster {cluster}")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileKind {
    Manifest,
    Log,
    Snapshot,
    Segment,
}

impl FileKind {
    fn magic(self) -> &'static [u8; 8] {
        match self {
            Self::Manifest => b"RMMANIF\n",
            Self::Log => b"RMSHLOG\n",
            Self::Snapshot => b"RMSNAPS\n",
            Self::Segment => b"RMTIERS\n",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileHeader {
    pub(crate) kind: FileKind,
    pub(crate) origin: Origin,
    /// The number in the file's name, or 0 if the name has none.
    pub(crate) serial: u64,
}

impl FileHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Origin { cluster, generation, shard, member, boot } = self.origin;
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.put_slice(self.kind.magic());
        bytes.put_u32_le(VERSION);
        bytes.put_u128_le(cluster.0);
        bytes.put_u32_le(generation.0);
        bytes.put_u16_le(shard.0);
        bytes.put_u16_le(0);
        bytes.put_u32_le(member.0);
        bytes.put_u64_le(boot.0);
        bytes.put_u64_le(self.serial);
        bytes.put_u32_le(crc32fast::hash(&bytes));
        bytes
    }

    pub(crate) fn read(from: &mut impl Read, kind: FileKind) -> Result<Self, FormatError> {
        let damaged = |why| FormatError::Damaged { at: 0, why };
        let mut bytes = [0; HEADER_BYTES];
        from.read_exact(&mut bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged("the header ends early"),
            _ => error.into(),
        })?;
        let (summed, mut sum) = bytes.split_at(HEADER_BYTES - 4);
        let mut fields = summed.strip_prefix(kind.magic()).ok_or(damaged("another kind of file begins"))?;
        if crc32fast::hash(summed) != sum.get_u32_le() {
            return Err(damaged("the header has a wrong checksum"));
        }
        match fields.get_u32_le() {
            VERSION => {}
            found => return Err(FormatError::LaterVersion { found }),
        }
        let cluster = ClusterUuid(fields.get_u128_le());
        let generation = Generation(fields.get_u32_le());
        let shard = ShardId(fields.get_u16_le());
        fields.advance(2);
        let member = MemberId(fields.get_u32_le());
        let boot = BootId(fields.get_u64_le());
        Ok(Self { kind, origin: Origin { cluster, generation, shard, member, boot }, serial: fields.get_u64_le() })
    }

    /// The seed for the checksums of this file's blocks, which is the header's own checksum.
    pub(crate) fn salt(&self) -> u32 {
        self.encode().last_chunk().copied().map_or(0, u32::from_le_bytes)
    }
}
