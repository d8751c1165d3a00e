//! Writes strings that have an extension: tags, or memcached metadata (`Marks`: flags, stale bit and CAS value). See
//! `keyspace::extension`.

use super::Txn;
use crate::commands::CommandError;
use crate::keyspace::{Extension, Key, Marks};
use crate::record::Change;
use crate::time::UnixMs;

impl Txn<'_> {
    /// Sets a key to a string with the given memcached metadata, replacing any previous value.
    pub(crate) fn put_marked(&mut self, key: &Key<'_>, value: &[u8], expires_at: Option<UnixMs>, marks: Marks) {
        self.apply(key, &Change::put(value, expires_at, Extension { marks, tags: &[] }));
    }

    /// Replaces a string's memcached metadata. Its value, expiry and tags are unchanged.
    pub(crate) fn set_marks(&mut self, key: &Key<'_>, marks: Marks) -> Result<(), CommandError> {
        let entry = self.peek(key).ok_or(CommandError::NoSuchKey)?;
        entry.value().string_len().ok_or(CommandError::WrongType)?;
        if entry.marks() == marks {
            self.void_tokens(key);
            return Ok(());
        }
        self.apply(key, &Change::Mark { marks });
        Ok(())
    }

    /// Clears the CAS value of an entry that was copied or renamed from another key. It could equal a CAS value that a
    /// client holds for this key.
    pub(super) fn clear_cas(&mut self, key: &Key<'_>) {
        if let Some(marks) = self.peek(key).map(|entry| entry.marks()).filter(|marks| marks.cas != 0) {
            self.write(key, &Change::Mark { marks: Marks { cas: 0, ..marks } });
        }
    }

    /// Replaces a string by a value computed from the current one. Keeps its expiry, tags and memcached metadata,
    /// except `cas`, which identifies the old value.
    pub(crate) fn replace_string(&mut self, key: &Key<'_>, value: &[u8]) {
        let kept = self.peek(key).map(|entry| (entry.expires_at(), entry.marks(), entry.extension().tags.to_vec()));
        let (expires_at, marks, tags) = kept.unwrap_or_default();
        self.apply(key, &Change::put(value, expires_at, Extension { marks: Marks { cas: 0, ..marks }, tags: &tags }));
    }
}
