//! Admission control for long records: how much memory they may take, and when they may be written.
//!
//! A record contains everything that a command changed. For ZUNIONSTORE or SPOP it may be as long as a
//! collection, however short the request was. It is held twice: in the log, beyond the log's budget if necessary, and
//! by each replica that receives it. So it is measured before the command changes anything. If there is no memory for
//! the record, the command is refused with Redis's OOM error. If the record would push records that replicas still need
//! out of the log, the command waits, because these replicas would lose their positions. Scripts and transactions that
//! have already started do not wait.

use super::{Engine, Txn};
use crate::commands::CommandError;
use crate::keyspace::{DataType, Entry, Key, is_bucket, with_kind};
use crate::log::LONG_RECORD_BYTES;
use crate::record::{Change, Effect, RecordWriter};

/// A frame of a replication stream carries at most 2 GiB.
const RECORD_BYTES_MAX: usize = (2 << 30) - LONG_RECORD_BYTES;
/// A record may take 1/N of the memory limit even when the data has reached that limit. A member's container has room
/// for it.
const HEADROOM_DIVISOR: u64 = 16;
/// The lower bound of that headroom, for small memory limits.
const HEADROOM_BYTES_MIN: u64 = (32 << 20) + LONG_RECORD_BYTES as u64;
/// An entry's description (the changes that recreate it) is at most this many times its size in memory. A small integer
/// takes one byte in a list, and up to nine in a record.
const DESCRIPTION_FACTOR_MAX: usize = 10;
/// The approximate overhead of removing one member in a record: the opcode and the member's length.
const REMOVAL_BYTES: usize = 3;

impl Txn<'_> {
    /// Reserves `bytes` more bytes for the record. A command whose record may be long must call it before it changes
    /// anything.
    pub(crate) fn reserve_record(&mut self, bytes: usize) -> Result<(), CommandError> {
        let Some(first) = &mut self.first else { return Ok(()) };
        // The changes for observers take memory for about as long as the record does.
        let record_bytes = first.record.len().saturating_add(bytes).saturating_add(self.unreported.bytes());
        if record_bytes > self.record_bytes_max {
            self.engine.admit_record(record_bytes, self.can_defer)?;
            first.record.reserve(bytes);
            if !self.can_defer {
                let engine = self.engine;
                engine.make_way(self.all_held_mut(), bytes);
            }
            // Reserve extra, because scripts grow their record in many small steps.
            self.record_bytes_max = record_bytes.saturating_add(LONG_RECORD_BYTES);
        }
        Ok(())
    }

    /// Like `reserve_record`, for the elements of a result that will be stored. They must also fit into the bucket.
    pub(crate) fn reserve_result(&mut self, elements: usize, bytes: usize) -> Result<(), CommandError> {
        self.check_result(elements, bytes)?;
        self.reserve_record(bytes)
    }

    /// Like `reserve_record`, for removing members that the request does not name.
    pub(crate) fn reserve_removal(&mut self, members: usize, bytes: usize) -> Result<(), CommandError> {
        self.reserve_record(bytes.saturating_add(members.saturating_mul(REMOVAL_BYTES)))
    }

    /// The largest result that may be stored, and the error for a larger one. A command that cannot measure its result
    /// beforehand stops at this size.
    pub(crate) fn result_bytes_max(&self) -> (usize, CommandError) {
        if is_bucket(self.db) {
            return (self.engine.bucket_bytes_max(self.db), CommandError::LargerThanBucket);
        }
        let room = usize::try_from(self.engine.available_bytes(0)).unwrap_or(usize::MAX);
        (room.min(RECORD_BYTES_MAX), CommandError::OutOfMemory)
    }

    /// Reserves the record space for recreating the value of `from` under the key `to`.
    pub(super) fn reserve_description(&mut self, from: &Key<'_>, to: &Key<'_>) -> Result<(), CommandError> {
        let may_be_long = |entry: &&Entry| {
            entry.bytes() > LONG_RECORD_BYTES / DESCRIPTION_FACTOR_MAX
                || with_kind!(entry.value().kind(), Type => Type::HAS_LONG_DESCRIPTION)
        };
        let bytes = self.peek(from).filter(may_be_long).map_or(0, |entry| description_bytes(entry, to));
        self.check_copies(bytes)?;
        self.reserve_record(bytes)
    }
}

impl Engine {
    /// Checks that a record of this length may be written now. An execution that has started cannot wait half-way for
    /// room in the log, so only a lack of memory refuses its record. The log may then drop records that a replica
    /// outside the in-sync set still needs, and that replica restarts its sync.
    fn admit_record(&self, bytes: usize, can_defer: bool) -> Result<(), CommandError> {
        let lacks_memory = |over_budget: usize| self.lacks_memory_for(bytes, over_budget);
        if bytes > RECORD_BYTES_MAX
            || (lacks_memory(self.log.bytes_over_budget()) && lacks_memory(self.log.keep_for_in_sync_only()))
        {
            return Err(CommandError::OutOfMemory);
        }
        if can_defer && !self.log.has_room_for(bytes) {
            return Err(CommandError::NotPermitted);
        }
        Ok(())
    }

    /// Whether there is no memory for a record while the log exceeds its budget by `over_budget` bytes.
    fn lacks_memory_for(&self, bytes: usize, over_budget: usize) -> bool {
        // With replicas the record is held twice: in the log, and as new data or in a replica's buffers.
        let copies = if self.log.is_kept() { 2 } else { 1 };
        self.lacks_memory(copies * bytes as u64, over_budget)
    }

    /// Whether there is no memory for a command's temporary copies, plus a record or reply of the same size.
    pub(crate) fn lacks_memory_for_copies(&self, bytes: usize) -> bool {
        self.lacks_memory(2 * bytes as u64, self.log.bytes_over_budget())
    }

    /// The largest buffer for which there is memory, if its receiver needs the same again.
    pub(crate) fn buffer_bytes_max(&self) -> usize {
        usize::try_from(self.available_bytes(self.log.bytes_over_budget()) / 2)
            .unwrap_or(usize::MAX)
            .min(RECORD_BYTES_MAX / 2)
    }

    pub(super) fn lacks_memory(&self, bytes: u64, over_budget: usize) -> bool {
        bytes > self.available_bytes(over_budget)
    }

    fn available_bytes(&self, over_budget: usize) -> u64 {
        let limit = self.limits.maxmemory_bytes();
        let headroom = (limit / HEADROOM_DIVISOR).max(HEADROOM_BYTES_MIN);
        let used = self.used_bytes().saturating_add(over_budget as u64);
        if limit == 0 { u64::MAX } else { limit.saturating_sub(used).saturating_add(2 * headroom) }
    }
}

/// The encoded size of the changes that recreate an entry under the key `to`.
fn description_bytes(entry: &Entry, to: &Key<'_>) -> usize {
    let mut scratch = RecordWriter::default();
    let mut bytes = 0;
    entry.describe(|change: Change<'_>| {
        scratch.push(&Effect::Keyed { db: to.db, key: to.bytes, change });
        if scratch.len() > 64 << 10 {
            bytes += scratch.len();
            scratch.clear();
        }
    });
    bytes + scratch.len()
}
