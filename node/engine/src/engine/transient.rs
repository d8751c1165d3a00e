//! What a command copies while it works out its result: how much of the member's memory that may take.
//!
//! A short request can ask for copies of most of the data: SORT with GET, or a union of large sets. No limit of a reply or a record sees them, since
//! neither is written yet.

use super::{Engine, Txn};
use crate::commands::CommandError;
use crate::log::LONG_RECORD_BYTES;
use crate::resp::ReplyBuf;

/// Counts the copies of one command. They may take as much as a reply of the client, or as the record of a write.
#[derive(Debug)]
pub(crate) struct Transient<'e> {
    engine: &'e Engine,
    bytes: usize,
    /// Up to here no memory has to be asked for.
    granted_bytes: usize,
    /// Beyond that, a bucket gets no more than this.
    bucket_bytes_max: Option<usize>,
}

impl<'e> Transient<'e> {
    pub(crate) fn new(txn: &Txn<'e>, reply: &ReplyBuf) -> Self {
        // A reply without a limit says nothing about the memory that there is.
        let reply_bytes = if reply.is_limited() { reply.room() } else { 0 };
        Self {
            engine: txn.engine,
            bytes: 0,
            granted_bytes: reply_bytes.max(LONG_RECORD_BYTES),
            bucket_bytes_max: txn.copied_bytes_max(),
        }
    }

    pub(crate) fn copy(&mut self, bytes: &[u8]) -> Result<Vec<u8>, CommandError> {
        self.bytes = self.bytes.saturating_add(bytes.len()).saturating_add(size_of::<Vec<u8>>());
        if self.bytes > self.granted_bytes {
            if self.bucket_bytes_max.is_some_and(|bytes_max| self.bytes > bytes_max) {
                return Err(CommandError::LargerThanBucket);
            }
            if self.engine.lacks_memory_for_copies(self.bytes) {
                return Err(CommandError::OutOfMemory);
            }
            self.granted_bytes = self.bytes.saturating_add(LONG_RECORD_BYTES);
        }
        Ok(bytes.to_vec())
    }
}
