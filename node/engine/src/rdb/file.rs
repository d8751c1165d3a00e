//! The header and trailer of an RDB file. The header includes the function libraries. The trailer is an end marker and
//! a checksum.

use serde::{Deserialize, Serialize};

use super::{checksum, kind, opcode, write};
use crate::time::UnixMs;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RdbVersion {
    Redis10,
    /// Adds the time of each stream consumer's last successful read.
    Redis11,
    /// Adds field TTLs. Valkey does not load it.
    Redis12,
    /// Version 11 with field TTLs. Redis does not load it.
    Valkey80,
}

impl RdbVersion {
    #[must_use]
    pub fn has_field_ttls(self) -> bool {
        matches!(self, Self::Redis12 | Self::Valkey80)
    }

    /// The servers that can load this RDB version.
    #[must_use]
    pub fn readers(self) -> &'static str {
        match self {
            Self::Redis10 => "Valkey, and Redis 7.0 or later",
            Self::Redis11 => "Valkey, and Redis 7.2 or later",
            Self::Redis12 => "Redis 7.4 or later",
            Self::Valkey80 => "Valkey 9 or later",
        }
    }

    fn magic(self) -> &'static [u8] {
        match self {
            Self::Redis10 => b"REDIS0010",
            Self::Redis11 => b"REDIS0011",
            Self::Redis12 => b"REDIS0012",
            Self::Valkey80 => b"VALKEY080",
        }
    }
}

/// An RDB file that is being written. It is valid only once the bytes from [`end`](Self::end) are appended.
pub struct RdbFile(crc_fast::Digest);

impl RdbFile {
    /// Starts a file, and returns it together with its header bytes.
    pub fn begin<'a>(version: RdbVersion, now: UnixMs, libraries: impl Iterator<Item = &'a [u8]>) -> (Self, Vec<u8>) {
        let mut header = version.magic().to_vec();
        for (name, value) in [("redis-bits", 64), ("ctime", now.0 / 1_000)] {
            header.push(opcode::AUX);
            write::string(name.as_bytes(), &mut header);
            write::string(value.to_string().as_bytes(), &mut header);
        }
        for code in libraries {
            header.push(kind::LIBRARY);
            write::string(code, &mut header);
        }
        let mut file = Self(checksum());
        file.add(&header);
        (file, header)
    }

    /// Adds the next bytes of the file to its checksum.
    pub fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The last bytes of the file.
    #[must_use]
    pub fn end(mut self) -> Vec<u8> {
        self.add(&[opcode::EOF]);
        [&[opcode::EOF][..], &self.0.finalize().to_le_bytes()].concat()
    }
}
