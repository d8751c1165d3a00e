//! Records that are long: what they may take of the member's memory, and when they may be written.
//!
//! A record holds all that a command changed. That of RENAME, COPY or ZUNIONSTORE is as long as the collection, however short the request was. It is
//! held twice: in the log, beside its budget if it must be, and by each replica that receives it. So it is measured before the command changes
//! anything. A record for which there is no memory is refused as Redis refuses a write without memory. A command whose record would push out of
//! the log what replicas still lack has to wait: otherwise they would lose their places. Scripts and transactions that have begun go on.

use super::{Engine, Txn};
use crate::commands::CommandError;
use crate::keyspace::{Entry, Key, ValueRef, is_bucket};
use crate::log::LONG_RECORD_BYTES;
use crate::record::{Change, Effect, RecordWriter};

/// A frame of a stream carries no more than 2 GiB.
const RECORD_BYTES_MAX: usize = (2 << 30) - LONG_RECORD_BYTES;
/// What a record may take although the data has filled its memory: this part of that memory. A member's container has room for it.
const BESIDE_DATA_DIVISOR: u64 = 16;
/// The same at least.
const BESIDE_DATA_BYTES_MIN: u64 = (32 << 20) + LONG_RECORD_BYTES as u64;
/// A description takes no more than so many times what its entry takes in memory.
const DESCRIPTION_FACTOR_MAX: usize = 8;
/// About what the removal of a member takes in a record beside the member: its kind and the member's length.
const REMOVAL_BYTES: usize = 3;

impl Txn<'_> {
    /// Makes room for so many more bytes of the record. To be called before the command changes anything, where the record may be long.
    pub(crate) fn reserve_record(&mut self, bytes: usize) -> Result<(), CommandError> {
        let Some(first) = &mut self.first else { return Ok(()) };
        let record_bytes = first.record.len().saturating_add(bytes);
        if record_bytes > self.record_bytes_max {
            self.engine.admit_record(record_bytes, self.may_put_off)?;
            first.record.reserve(bytes);
            // Scripts write little by little.
            self.record_bytes_max = record_bytes.saturating_add(LONG_RECORD_BYTES);
        }
        Ok(())
    }

    /// The same for the elements of a result that is stored, which have to fit into a bucket, too.
    pub(crate) fn reserve_result(&mut self, elements: usize, bytes: usize) -> Result<(), CommandError> {
        self.check_result(elements, bytes)?;
        self.reserve_record(bytes)
    }

    /// The same for the removal of members that the request does not name.
    pub(crate) fn reserve_removal(&mut self, members: usize, bytes: usize) -> Result<(), CommandError> {
        self.reserve_record(bytes.saturating_add(members.saturating_mul(REMOVAL_BYTES)))
    }

    /// No longer result is stored, and why. A command that cannot measure its result beforehand stops there.
    pub(crate) fn result_bytes_max(&self) -> (usize, CommandError) {
        if is_bucket(self.db) {
            return (self.engine.bucket_bytes_max(self.db), CommandError::LargerThanBucket);
        }
        let room = usize::try_from(self.engine.room_bytes(0)).unwrap_or(usize::MAX);
        (room.min(RECORD_BYTES_MAX), CommandError::OutOfMemory)
    }

    /// Makes room for a record that describes what a key holds, as another key.
    pub(super) fn reserve_description(&mut self, from: &Key<'_>, to: &Key<'_>) -> Result<(), CommandError> {
        // The description of a stream repeats two names for each pending entry.
        let may_be_long = |entry: &&Entry| {
            entry.bytes() > LONG_RECORD_BYTES / DESCRIPTION_FACTOR_MAX || matches!(entry.value(), ValueRef::Stream(_))
        };
        let bytes = self.peek(from).filter(may_be_long).map_or(0, |entry| description_bytes(entry, to));
        self.check_copies(bytes)?;
        self.reserve_record(bytes)
    }

    /// Makes `to` what `from` is.
    pub(crate) fn copy(&mut self, from: &Key<'_>, to: &Key<'_>) -> Result<(), CommandError> {
        self.check_result(0, self.peek(from).map_or(0, Entry::bytes))?;
        self.reserve_description(from, to)?;
        // Also where it has expired: it must lend nothing to what comes.
        if self.peek(to).is_some() {
            self.make_way(to, self.peek(from).is_some());
        } else if self.lane(to).entry(to).is_some() {
            self.apply(to, &Change::Del);
        }
        let Some(mut record) = self.first.as_mut().map(|first| std::mem::take(&mut first.record)) else {
            return Ok(());
        };
        let start = record.len();
        if let Some(entry) = self.peek(from) {
            entry.describe(|change| record.push(&Effect::Keyed { db: to.db, key: to.bytes, change }));
        }
        // What was written down is carried out, so that a long value is described once.
        let is_observed = self.engine.observed.is_on() && record.len() > start;
        if is_observed {
            self.tell_if_new(to);
        }
        for change in record.changes_of_last_key(start, to.db, to.bytes) {
            self.change(to, &change);
        }
        if is_observed {
            self.tell(to, &Change::Put { value: b"", expires_at: None });
        }
        if let Some(first) = &mut self.first {
            first.record = record;
        }
        self.forget_cas(to);
        Ok(())
    }
}

impl Engine {
    /// Whether a record of this length may be written now. An execution that has begun cannot wait half-way for room in the log: only a lack of
    /// memory refuses its record. The log may then drop what a replica lacks that is not in sync yet, and that replica begins anew.
    fn admit_record(&self, bytes: usize, may_put_off: bool) -> Result<(), CommandError> {
        let lacks_memory = |beside_budget: usize| self.lacks_memory_for(bytes, beside_budget);
        if bytes > RECORD_BYTES_MAX
            || (lacks_memory(self.log.bytes_beside_budget()) && lacks_memory(self.log.keep_for_in_sync_only()))
        {
            return Err(CommandError::OutOfMemory);
        }
        if may_put_off && !self.log.has_room_for(bytes) {
            return Err(CommandError::NotPermitted);
        }
        Ok(())
    }

    /// Whether there is no memory for a record while the log holds so many bytes beside its budget.
    fn lacks_memory_for(&self, bytes: usize, beside_budget: usize) -> bool {
        // With replicas it is held twice: in the log, and in what it makes of the data or of a replica's buffers.
        let times = if self.log.is_kept() { 2 } else { 1 };
        self.lacks_memory(times * bytes as u64, beside_budget)
    }

    /// Whether there is no memory for what a command copies before it writes a record or a reply, which may be as long again.
    pub(super) fn lacks_memory_for_copies(&self, bytes: usize) -> bool {
        self.lacks_memory(2 * bytes as u64, self.log.bytes_beside_budget())
    }

    fn lacks_memory(&self, bytes: u64, beside_budget: usize) -> bool {
        bytes > self.room_bytes(beside_budget)
    }

    fn room_bytes(&self, beside_budget: usize) -> u64 {
        let limit = self.maxmemory_bytes();
        let beside = (limit / BESIDE_DATA_DIVISOR).max(BESIDE_DATA_BYTES_MIN);
        let taken = self.used_bytes().saturating_add(beside_budget as u64);
        if limit == 0 { u64::MAX } else { limit.saturating_sub(taken).saturating_add(2 * beside) }
    }
}

/// How long the changes are that describe an entry under a key.
fn description_bytes(entry: &Entry, to: &Key<'_>) -> usize {
    let (mut scratch, mut bytes) = (RecordWriter::default(), 0);
    entry.describe(|change: Change<'_>| {
        scratch.push(&Effect::Keyed { db: to.db, key: to.bytes, change });
        if scratch.len() > 64 << 10 {
            bytes += scratch.len();
            scratch.clear();
        }
    });
    bytes + scratch.len()
}
