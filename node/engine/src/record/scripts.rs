//! The IDs of scripts and of their caches, and the changes that a record makes to a cache.

use sha1::{Digest, Sha1};

use super::Effect;

/// The id of a script: the SHA-1 of its body.
pub type ScriptId = [u8; 20];

#[must_use]
pub fn script_id(body: &[u8]) -> ScriptId {
    Sha1::digest(body).into()
}

/// Identifies a bucket's cache. Unlike a bucket's number, it is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BucketId(pub(crate) u64);

impl BucketId {
    #[must_use]
    pub fn of(unique_name: &[u8]) -> Self {
        Self(u64::from_le_bytes(script_id(unique_name).first_chunk().copied().unwrap_or_default()))
    }
}

/// A change of one cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheChange<'a> {
    /// Adds a body. Unless it is pinned, it may later be evicted.
    Insert {
        body: &'a [u8],
        is_pinned: bool,
    },
    Flush,
}

impl<'a> CacheChange<'a> {
    pub(crate) fn effect(self, bucket: Option<BucketId>) -> Effect<'a> {
        match (bucket, self) {
            (Some(bucket), change) => Effect::BucketScripts { bucket, change },
            (None, Self::Insert { body, is_pinned }) => Effect::Script { body, is_pinned },
            (None, Self::Flush) => Effect::FlushScripts,
        }
    }
}
