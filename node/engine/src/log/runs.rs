//! Stores the recent records of a shard's log as runs of consecutive records, which can be sent to replicas unchanged.
//! The newest run is still open for appending.
//!
//! In: records with their sequence numbers. Out: runs or parts of runs, without copying if they are long enough to
//! justify that.

#[cfg(debug_assertions)]
mod invariants;

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use ringmaster_ring::{Position, Seq, ShardEpoch};

use super::{Batch, HeldThrough, LONG_RECORD_BYTES};
use crate::invariant::OrBug;
use crate::record;

/// The size of one allocation of the log. A reader that wants much of the newest allocation gets the filled part of it
/// without a copy.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// A run of records below this size is not sealed (closed and shared without a copy), since the overhead would exceed
/// its size. Its records are copied for a reader, and so are records that a replica receives in such a short batch.
pub(super) const RUN_BYTES_MIN: usize = 4 << 10;
/// A longer record gets an allocation of its own, since it would leave much of the present one empty.
pub(crate) const OWN_RUN_BYTES_MIN: usize = CHUNK_BYTES / 4;
/// The approximate overhead of a run: its entry in the queue, and that of its allocation.
pub(super) const RUN_OVERHEAD_BYTES: usize = size_of::<Batch>() + 64;
/// A record that is longer than 1/N of the log's byte budget does not count against the budget while a replica lacks
/// it.
pub(super) const LONG_DIVISOR: usize = 4;
/// The smallest distance in bytes between two records whose offsets are stored in `marks`.
pub(super) const MARK_BYTES: usize = 1 << 10;

/// The recent records of one log. Nothing in here locks.
pub(super) struct Runs {
    /// The epoch of the records that are appended from now on.
    pub(super) epoch: ShardEpoch,
    pub(super) end: Position,
    pub(super) kept_after: Seq,
    /// Whether records are retained for readers.
    pub(super) is_retaining: bool,
    /// Sealed runs, oldest first, consecutive up to the open run.
    pub(super) sealed: VecDeque<Batch>,
    sealed_bytes: usize,
    /// The length in bytes of all records that were ever kept.
    pub(super) appended_bytes: u64,
    /// How many of these bytes belong to long records whose commands waited for room.
    pub(super) long_bytes: u64,
    /// The length of all sealed runs that are long records.
    kept_long_bytes: usize,
    /// The length of the longest sealed run, if that is a record which takes much of the budget by itself; otherwise 0.
    longest_bytes: usize,
    /// The open run: records after the last sealed one, all of `open_epoch`.
    open: BytesMut,
    open_first: Seq,
    open_epoch: ShardEpoch,
    /// The length at which the open run is full: the size of its allocation, or less if that would take much of the
    /// log's byte budget.
    chunk_bytes: usize,
    /// The offsets of some records in the open run, in order, so that a reader of the newest records need not scan the
    /// whole run.
    pub(super) marks: Vec<Mark>,
}

/// A record, and where its frame begins in its run.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    seq: Seq,
    offset: usize,
}

impl Runs {
    pub(super) fn new(log_bytes_max: usize) -> Self {
        Self {
            epoch: ShardEpoch(0),
            end: Position::default(),
            kept_after: Seq(0),
            is_retaining: true,
            sealed: VecDeque::new(),
            sealed_bytes: 0,
            appended_bytes: 0,
            long_bytes: 0,
            kept_long_bytes: 0,
            longest_bytes: 0,
            open: BytesMut::new(),
            open_first: Seq(1),
            open_epoch: ShardEpoch(0),
            chunk_bytes: CHUNK_BYTES.min(log_bytes_max / 4),
            marks: Vec::new(),
        }
    }

    /// Advances the log past a record that is not retained.
    pub(super) fn skip_to(&mut self, end: Position) {
        self.end = end;
        (self.kept_after, self.open_first) = (end.seq, end.seq.next());
    }

    /// Appends records to the open run. The last of them is at `end`.
    pub(super) fn extend(&mut self, records: &[u8], end: Position) {
        let room = self.open.capacity().min(self.chunk_bytes).saturating_sub(self.open.len());
        if end.epoch != self.open_epoch || records.len() > room {
            self.seal();
            self.open_epoch = end.epoch;
        }
        if records.len() > self.open.capacity() {
            self.open.reserve(self.chunk_bytes.max(records.len()));
        }
        self.open.extend_from_slice(records);
        self.appended_bytes += records.len() as u64;
        self.end = end;
    }

    /// Appends a sealed run.
    pub(super) fn push(&mut self, run: Batch, bytes_max: usize) {
        self.seal();
        self.end = run.end();
        self.open_first = run.last.next();
        self.sealed_bytes += run.bytes.len();
        self.appended_bytes += run.bytes.len() as u64;
        self.kept_long_bytes += long_record_bytes(&run);
        if run.bytes.len() > bytes_max / LONG_DIVISOR {
            self.longest_bytes = self.longest_bytes.max(run.bytes.len());
        }
        self.sealed.push_back(run);
    }

    /// The records from `first` on, up to `through` and up to about `bytes_max` bytes, but at least one. `first` must
    /// still be in the log.
    pub(super) fn read(&mut self, first: Seq, through: Seq, bytes_max: usize) -> Option<Batch> {
        if first >= self.open_first {
            let from = self.mark_of(first);
            if self.open.len() - from.offset < RUN_BYTES_MIN {
                return Some(self.copy_open(from, first, through, bytes_max));
            }
            self.seal();
        }
        let at = self.sealed.partition_point(|run| run.last < first);
        self.sealed.get(at).map(|run| cut(run, first, through, bytes_max))
    }

    /// The last stored offset at or before the record `seq` in the open run.
    fn mark_of(&self, seq: Seq) -> Mark {
        let after = self.marks.partition_point(|mark| mark.seq <= seq);
        let mark = after.checked_sub(1).and_then(|at| self.marks.get(at));
        mark.copied().unwrap_or(Mark { seq: self.open_first, offset: 0 })
    }

    /// The bytes that follow a record, and the length of the longest run among them, which may be a single record.
    pub(super) fn bytes_after(&self, seq: Seq) -> (usize, usize) {
        let unread = self.sealed.iter().rev().take_while(|run| run.last > seq).map(|run| run.bytes.len());
        unread.fold((self.open_bytes_after(seq), 0), |(sum, longest), bytes| (sum + bytes, longest.max(bytes)))
    }

    /// How many bytes of the open run follow a record. The result may be too high, because only some records' offsets
    /// are stored.
    fn open_bytes_after(&self, seq: Seq) -> usize {
        if self.end.seq > seq { self.open.len() - self.mark_of(seq.next()).offset } else { 0 }
    }

    /// Copies records from the open run, which stays open.
    fn copy_open(&mut self, from: Mark, first: Seq, through: Seq, bytes_max: usize) -> Batch {
        let (last, range) = find(&self.open, from, first, through, bytes_max);
        let bytes = Bytes::copy_from_slice(self.open.get(range.clone()).or_bug());
        // The next read of the newest records will probably start where this one ended.
        if range.end >= self.marks.last().map_or(0, |mark| mark.offset) + MARK_BYTES {
            self.marks.push(Mark { seq: last.next(), offset: range.end });
        }
        Batch { entry_epoch: self.open_epoch, first, last, filtered: false, bytes }
    }

    /// Seals the open run. Its bytes stay where they are, and the rest of the allocation takes the next records.
    fn seal(&mut self) {
        if !self.open.is_empty() {
            let bytes = self.open.split().freeze();
            self.sealed_bytes += bytes.len();
            let entry_epoch = self.open_epoch;
            let first = self.open_first;
            let last = self.end.seq;
            self.sealed.push_back(Batch { entry_epoch, first, last, filtered: false, bytes });
        }
        self.open_first = self.end.seq.next();
        self.marks.clear();
    }

    /// About how many bytes the log holds.
    pub(super) fn bytes(&self) -> usize {
        self.sealed_bytes + self.sealed.len() * RUN_OVERHEAD_BYTES + self.open.len()
    }

    /// Drops the oldest runs until the rest fits the budget. The open run always stays.
    pub(super) fn trim(&mut self, bytes_max: usize, held: HeldThrough) {
        while self.bytes() > bytes_max {
            let exempt_bytes = match self.sealed.front().map_or(Seq(0), |oldest| oldest.last) {
                last if last > held.in_sync => self.kept_long_bytes.max(self.longest_bytes),
                last if last > held.all => self.longest_bytes,
                _ => 0,
            };
            if self.bytes() - exempt_bytes <= bytes_max {
                return;
            }
            let Some(oldest) = self.sealed.pop_front() else { return };
            self.sealed_bytes -= oldest.bytes.len();
            self.kept_long_bytes -= long_record_bytes(&oldest);
            self.kept_after = oldest.last;
            if oldest.bytes.len() == self.longest_bytes {
                let others = self.sealed.iter().map(|run| run.bytes.len());
                self.longest_bytes = others.filter(|bytes| *bytes > bytes_max / LONG_DIVISOR).max().unwrap_or(0);
            }
        }
    }

    /// Removes every record, and returns their buffers so that the caller can drop them outside the lock.
    pub(super) fn release(&mut self) -> impl Sized + use<> {
        let held = (std::mem::take(&mut self.sealed), std::mem::take(&mut self.open));
        self.restart(self.end);
        held
    }

    pub(super) fn restart(&mut self, end: Position) {
        self.sealed.clear();
        (self.sealed_bytes, self.kept_long_bytes, self.longest_bytes) = (0, 0, 0);
        self.open.clear();
        self.end = end;
        self.kept_after = end.seq;
        self.open_first = end.seq.next();
        self.marks.clear();
    }
}

/// The length of a run that is one long record; 0 for any other.
fn long_record_bytes(run: &Batch) -> usize {
    if run.first == run.last && run.bytes.len() > LONG_RECORD_BYTES { run.bytes.len() } else { 0 }
}

/// The part of a run from `first` on, up to `through` and up to about `bytes_max` bytes.
pub(super) fn cut(run: &Batch, first: Seq, through: Seq, bytes_max: usize) -> Batch {
    if first == run.first && run.last <= through && run.bytes.len() <= bytes_max {
        return run.clone();
    }
    let (last, range) = find(&run.bytes, Mark { seq: run.first, offset: 0 }, first, through, bytes_max);
    Batch { entry_epoch: run.entry_epoch, first, last, filtered: false, bytes: run.bytes.slice(range) }
}

/// Finds the records from `first` on, up to `through` and up to about `bytes_max` bytes. Returns the last one's
/// sequence number, and their byte range in the run. The search begins at `from`, which is at or before `first`.
fn find(run: &[u8], from: Mark, first: Seq, through: Seq, bytes_max: usize) -> (Seq, Range<usize>) {
    let Mark { mut seq, offset } = from;
    let mut start = offset;
    let mut end = offset;
    let mut last = seq;
    let mut rest = run.get(offset..).or_bug();
    while let Some((_, tail)) = record::split_frame(rest) {
        let record_end = run.len() - tail.len();
        if seq < first {
            start = record_end;
        } else if seq > through || (seq > first && record_end - start > bytes_max) {
            break;
        } else {
            last = seq;
        }
        end = record_end;
        seq = seq.next();
        rest = tail;
    }
    (last, start..end)
}
