//! Writing strings that have an extension: marks, or tags. `keyspace::extension` says what these are.

use ringmaster_ring::Feature;

use super::Txn;
use crate::commands::CommandError;
use crate::keyspace::{Extension, Key, Marks};
use crate::record::Change;
use crate::time::UnixMs;

impl Txn<'_> {
    /// Refuses an extension that replicas could not read.
    pub(crate) fn check_extensions(&self) -> Result<(), CommandError> {
        if self.engine.has(Feature::Extensions) { Ok(()) } else { Err(CommandError::ExtensionsTooNew) }
    }

    /// Makes a key this string with these marks, whatever it was.
    pub(crate) fn put_marked(
        &mut self,
        key: &Key<'_>,
        value: &[u8],
        expires_at: Option<UnixMs>,
        marks: Marks,
    ) -> Result<(), CommandError> {
        if marks != Marks::default() {
            self.check_extensions()?;
        }
        self.apply(key, &Change::put(value, expires_at, Extension { marks, tags: &[] }));
        Ok(())
    }

    /// Gives a string other marks. Its value, expiry and tags stay.
    pub(crate) fn set_marks(&mut self, key: &Key<'_>, marks: Marks) -> Result<(), CommandError> {
        let entry = self.peek(key).ok_or(CommandError::NoSuchKey)?;
        entry.value().string().ok_or(CommandError::WrongType)?;
        if entry.marks() == marks {
            self.void_tokens(key);
            return Ok(());
        }
        self.check_extensions()?;
        self.apply(key, &Change::Mark { marks });
        Ok(())
    }

    /// For a value that came from another key: its `cas` may be one that a client holds for this key.
    pub(super) fn forget_cas(&mut self, key: &Key<'_>) {
        if let Some(marks) = self.peek(key).map(|entry| entry.marks()).filter(|marks| marks.cas != 0) {
            self.write(key, &Change::Mark { marks: Marks { cas: 0, ..marks } });
        }
    }

    /// Gives a key a value that was worked out from its present one. Its expiry, tags and marks stay, but for `cas`, which names a value.
    pub(crate) fn replace_string(&mut self, key: &Key<'_>, value: &[u8]) {
        let kept = self.peek(key).map(|entry| (entry.expires_at(), entry.marks(), entry.extension().tags.to_vec()));
        let (expires_at, marks, tags) = kept.unwrap_or_default();
        self.apply(key, &Change::put(value, expires_at, Extension { marks: Marks { cas: 0, ..marks }, tags: &tags }));
    }
}
