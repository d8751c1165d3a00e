//! Limits the memory for the temporary copies that a command makes while it computes its result.
//!
//! A short request can copy most of the data: SORT with GET, or a union of large sets. The limits on replies and
//! records do not cover these copies, because neither has been written yet.

use super::{Engine, Txn};
use crate::commands::CommandError;
use crate::log::LONG_RECORD_BYTES;
use crate::resp::ReplyBuf;

/// Counts the temporary copies of one command. They may take as much memory as the client's reply or a write's record
/// may.
#[derive(Debug)]
pub(crate) struct CopyBudget<'e> {
    engine: &'e Engine,
    bytes: usize,
    /// Copies up to this size need no further check of free memory.
    granted_bytes: usize,
    /// In a bucket, the limit for copies beyond `granted_bytes`.
    bucket_bytes_max: Option<usize>,
}

impl<'e> CopyBudget<'e> {
    pub(crate) fn new(txn: &Txn<'e>, reply: &ReplyBuf) -> Self {
        // An unlimited reply buffer says nothing about the available memory.
        let reply_bytes = if reply.is_limited() { reply.room() } else { 0 };
        Self {
            engine: txn.engine,
            bytes: 0,
            granted_bytes: reply_bytes.max(LONG_RECORD_BYTES),
            bucket_bytes_max: txn.copied_bytes_max(),
        }
    }

    pub(crate) fn copy(&mut self, bytes: &[u8]) -> Result<Vec<u8>, CommandError> {
        self.reserve(bytes.len().saturating_add(size_of::<Vec<u8>>()))?;
        Ok(bytes.to_vec())
    }

    /// Counts memory that the caller is about to allocate.
    pub(crate) fn reserve(&mut self, bytes: usize) -> Result<(), CommandError> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > self.granted_bytes {
            if self.bucket_bytes_max.is_some_and(|bytes_max| self.bytes > bytes_max) {
                return Err(CommandError::LargerThanBucket);
            }
            if self.engine.lacks_memory_for_copies(self.bytes) {
                return Err(CommandError::OutOfMemory);
            }
            self.granted_bytes = self.bytes.saturating_add(LONG_RECORD_BYTES);
        }
        Ok(())
    }
}
