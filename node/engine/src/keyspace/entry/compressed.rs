//! Entries with a compressed string. Each is counted in its dictionary's usage for as long as it exists.

use std::sync::Arc;

use ringmaster_ring::Database;

use super::{Block, Entry, Extension, Value, encode_expiry, with_parts};
use crate::dictionary::Compressed;
use crate::time::UnixMs;

impl Entry {
    /// Like [`Entry::extended`], for a compressed string.
    pub(in crate::keyspace) fn extended_compressed(
        key: (Database, &[u8]),
        compressed: Compressed<'_>,
        expires_at: Option<UnixMs>,
        extension: &Extension<'_>,
        stamp: u64,
    ) -> Self {
        with_parts(extension, stamp, |parts| Self::of_compressed(key, compressed, expires_at.map(encode_expiry), parts))
    }

    /// Like [`Entry::with_value`], for a compressed string.
    pub(in crate::keyspace) fn with_compressed(&self, compressed: Compressed<'_>) -> Self {
        let expires = self.expires_at().map(encode_expiry);
        Self::of_compressed((self.db(), self.key()), compressed, expires, &[self.0.extension()])
    }

    pub(super) fn of_compressed(
        (db, key): (Database, &[u8]),
        compressed: Compressed<'_>,
        expires: Option<u64>,
        extension: &[&[u8]],
    ) -> Self {
        compressed.count(true);
        let value = Value::Compressed(Arc::clone(compressed.dictionary));
        Self(Block::with_frame(db, key, (value, compressed.bytes), expires, extension))
    }

    #[inline]
    pub(crate) fn compressed(&self) -> Option<Compressed<'_>> {
        let Value::Compressed(dictionary) = self.0.value()? else { return None };
        Some(Compressed { dictionary, bytes: self.0.frame() })
    }
}

impl Drop for Entry {
    #[inline]
    fn drop(&mut self) {
        if let Some(compressed) = self.compressed() {
            compressed.count(false);
        }
    }
}
