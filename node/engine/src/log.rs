//! The shard's log (its replication backlog): every change to its data, numbered in one sequence, and retained up to a
//! budget of bytes.
//!
//! Owns the sequence numbers and bytes of recent records. In: records, appended by
//! [`Engine::execute`](crate::Engine::execute) while it holds the lanes that they change, or adopted by a replica as it
//! receives them. Out: [`Batch`]es for replicas.
//!
//! A record gets its sequence number and is stored under the log's own lock. A thread takes that lock last, holds it
//! only to copy a few bytes, and locks no lane meanwhile.

mod runs;

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use ringmaster_ring::{Position, Seq, ShardEpoch};

pub(crate) use self::runs::OWN_RUN_BYTES_MIN;
use self::runs::{LONG_DIVISOR, RUN_BYTES_MIN, Runs};
use crate::listeners::Listeners;
use crate::permit::WritePermit;
use crate::record::BadRecord;

/// A longer record takes a while to send and to apply. A replica reports its progress meanwhile.
pub(crate) const LONG_RECORD_BYTES: usize = 1 << 20;

/// A run of consecutive records from one epoch, in the form in which they are sent to a replica.
#[derive(Clone, PartialEq, Eq)]
pub struct Batch {
    /// The epoch in which these records were first appended. A replica that has applied them is at the position (this
    /// epoch, `last`).
    pub entry_epoch: ShardEpoch,
    pub first: Seq,
    pub last: Seq,
    /// Whether changes ahead of a scan's cursor were left out ([`Engine::filter`](crate::Engine::filter)). Such a batch
    /// is valid only for the replica that receives that scan, and [`Engine::apply`](crate::Engine::apply) does not
    /// retain it for others.
    pub filtered: bool,
    /// The records, one after another. `record` owns their format.
    pub bytes: Bytes,
}

impl Batch {
    #[must_use]
    pub fn end(&self) -> Position {
        Position { epoch: self.entry_epoch, seq: self.last }
    }

    /// The records after `after` up to `through`, without a copy. `None` if the batch has none of them.
    #[must_use]
    pub fn between(&self, after: Seq, through: Seq) -> Option<Self> {
        let first = self.first.max(after.next());
        (first <= self.last.min(through)).then(|| runs::cut(self, first, through, usize::MAX))
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { entry_epoch, first, last, filtered, bytes } = self;
        write!(f, "Batch({entry_epoch}:{first}..={last}, {} bytes, filtered: {filtered})", bytes.len())
    }
}

/// The log no longer keeps the records that were asked for, or never had them: the reader needs a full sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log keeps records after {kept_after} up to {end}, not those after {asked}")]
pub struct Trimmed {
    pub asked: Seq,
    pub kept_after: Seq,
    pub end: Seq,
}

/// How far a reader is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// The total bytes appended before the first record that the reader lacks.
    pub taken_bytes: u64,
    /// How many bytes of records the reader lacks.
    pub lacks_bytes: usize,
    /// How many bytes can be appended before the log drops records that the reader lacks.
    pub room_bytes: usize,
}

/// The sequence numbers up to which replicas have received the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeldThrough {
    /// The minimum over all in-sync replicas.
    pub in_sync: Seq,
    /// The minimum over all replicas, including those in a full sync, which can restart if the log drops records that
    /// they lack.
    pub all: Seq,
}

type Listener = dyn Fn(bool) + Send + Sync;

/// One shard's log. All methods may be called from any thread.
pub struct ShardLog {
    inner: Mutex<Runs>,
    listeners: Listeners<Listener>,
    /// A copy of `Runs::is_retaining`, for threads that can tolerate a stale value.
    is_retaining: AtomicBool,
    /// The two fields of [`HeldThrough`].
    held_in_sync: AtomicU64,
    held_by_all: AtomicU64,
    /// Set when a command is waiting for replicas to catch up, so that there is room for its long record.
    is_awaited: AtomicBool,
    log_bytes_max: usize,
}

impl ShardLog {
    #[must_use]
    pub(crate) fn new(log_bytes_max: usize) -> Self {
        Self {
            inner: Mutex::new(Runs::new(log_bytes_max)),
            listeners: Listeners::new(),
            is_retaining: AtomicBool::new(true),
            held_in_sync: AtomicU64::new(0),
            held_by_all: AtomicU64::new(0),
            is_awaited: AtomicBool::new(false),
            log_bytes_max,
        }
    }

    /// The last record that was appended or adopted: its sequence number, and the epoch in which it was appended.
    /// While the caller holds a lane, that lane reflects all records up to this position.
    pub fn end(&self) -> Position {
        self.lock().end
    }

    /// Sets the epoch of records that are appended from now on. The end of the log does not change before the next
    /// append.
    pub fn begin_epoch(&self, epoch: ShardEpoch) {
        self.lock().epoch = epoch;
    }

    /// Records above this sequence number can be read.
    pub fn kept_after(&self) -> Seq {
        self.lock().kept_after
    }

    /// The total bytes of records ever retained. Excludes long records whose commands waited for room, so that other
    /// writers are not delayed for the same bytes.
    pub fn appended_bytes(&self) -> u64 {
        let inner = self.lock();
        inner.appended_bytes - inner.long_bytes
    }

    /// The lag of a reader that has all records up to `seq`. The numbers are approximate, because the log stores
    /// records in groups (runs).
    pub fn lag_after(&self, seq: Seq) -> Lag {
        let inner = self.lock();
        let (lacks_bytes, longest_bytes) = inner.bytes_after(seq);
        // A record that would take much of the budget does not count against it.
        let exempt = if longest_bytes > self.log_bytes_max / LONG_DIVISOR { longest_bytes } else { 0 };
        Lag {
            taken_bytes: inner.appended_bytes.saturating_sub(lacks_bytes as u64),
            lacks_bytes,
            room_bytes: (self.log_bytes_max + exempt).saturating_sub(lacks_bytes),
        }
    }

    /// Records how far replicas have received the log. The longest record that they lack does not count against the
    /// log's byte budget. Otherwise one oversized record would put every replica out of sync. No long record that an
    /// in-sync replica lacks counts either, since there was memory for each when it was written.
    pub fn set_held(&self, HeldThrough { in_sync, all }: HeldThrough) {
        self.held_in_sync.store(in_sync.0, Ordering::Relaxed);
        self.held_by_all.store(all.0, Ordering::Relaxed);
    }

    /// Sets whether records are retained for readers, which is the initial state. Otherwise records are only numbered,
    /// and a reader needs a full sync.
    pub fn set_retaining(&self, is_retaining: bool) {
        let mut inner = self.lock();
        inner.is_retaining = is_retaining;
        self.is_retaining.store(is_retaining, Ordering::Relaxed);
        // The records may total a gigabyte, so free them outside the lock to let writes continue.
        let released = if is_retaining { None } else { Some(inner.release()) };
        drop(inner);
        drop(released);
    }

    /// The records that follow `after`: about `bytes_max` bytes, but at least one record. `None` if there is none yet.
    ///
    /// A batch never spans two entry epochs: call again for the rest.
    pub fn read_after(&self, after: Seq, bytes_max: usize) -> Result<Option<Batch>, Trimmed> {
        self.read_through(after, Seq(u64::MAX), bytes_max)
    }

    /// Like [`read_after`](Self::read_after), but returns no record beyond `through`. A scan sends these before a chunk
    /// that was read at `through`.
    pub fn read_through(&self, after: Seq, through: Seq, bytes_max: usize) -> Result<Option<Batch>, Trimmed> {
        let mut inner = self.lock();
        if after < inner.kept_after || after > inner.end.seq {
            return Err(Trimmed { asked: after, kept_after: inner.kept_after, end: inner.end.seq });
        }
        let first = after.next();
        if first > inner.end.seq || first > through {
            return Ok(None);
        }
        Ok(inner.read(first, through, bytes_max))
    }

    /// Stores records that a replica received, with the numbers and the epoch that they came with.
    ///
    /// # Errors
    /// The batch does not continue the log, so this copy has diverged. An empty log accepts any batch: a full sync
    /// starts wherever the primary's log is.
    pub fn adopt(&self, batch: &Batch) -> Result<(), BadRecord> {
        let mut inner = self.lock();
        let continues = batch.first == inner.end.seq.next();
        if !continues && inner.end.seq != Seq(0) {
            return Err(BadRecord::OutOfSequence { first: batch.first.0, end: inner.end.seq.0 });
        }
        if !inner.is_retaining || batch.filtered || !continues {
            // Records are missing before the batch or in it, so no record up to its end can be passed on.
            inner.restart(batch.end());
            return Ok(());
        }
        if batch.bytes.len() < RUN_BYTES_MIN {
            inner.extend(&batch.bytes, batch.end());
        } else {
            inner.push(batch.clone(), self.log_bytes_max);
        }
        // The primary checked that it has memory for its long records. This member may not have memory for more than
        // one.
        let HeldThrough { all, .. } = self.held();
        inner.trim(self.log_bytes_max, HeldThrough { in_sync: batch.last, all });
        Ok(())
    }

    /// Drops every record and continues after `end`. Used at the end of a full sync, and when the data is discarded.
    pub fn reset(&self, end: Position) {
        self.lock().restart(end);
    }

    /// Adds a listener, in addition to earlier ones. It is called after an append, on the thread that executed the
    /// command and outside of every lock, so it must only wake other threads. Its argument is whether records are
    /// retained for readers.
    pub fn on_append(&self, wake: Box<Listener>) {
        self.listeners.add(wake);
    }

    /// Appends a record with its frame, under the next sequence number. The caller holds the lanes that the record
    /// changes.
    pub(crate) fn append(&self, _: WritePermit, framed: &[u8]) -> Seq {
        let mut inner = self.lock();
        let epoch = inner.epoch;
        let seq = inner.end.seq.next();
        if !inner.is_retaining {
            inner.skip_to(Position { epoch, seq });
            return seq;
        }
        if framed.len() < OWN_RUN_BYTES_MIN {
            inner.extend(framed, Position { epoch, seq });
        } else {
            let bytes = Bytes::copy_from_slice(framed);
            inner.push(Batch { entry_epoch: epoch, first: seq, last: seq, filtered: false, bytes }, self.log_bytes_max);
        }
        inner.trim(self.log_bytes_max, self.held());
        inner.end.seq
    }

    /// Like [`append`](Self::append), for a long record, which is not copied. `has_waited` is true if the record's
    /// command was able to wait for room in the log, even if it did not need to.
    pub(crate) fn append_long(&self, _: WritePermit, framed: Bytes, has_waited: bool) -> Seq {
        let mut inner = self.lock();
        let epoch = inner.epoch;
        let seq = inner.end.seq.next();
        if inner.is_retaining {
            inner.long_bytes += if has_waited { framed.len() as u64 } else { 0 };
            let run = Batch { entry_epoch: epoch, first: seq, last: seq, filtered: false, bytes: framed };
            inner.push(run, self.log_bytes_max);
            inner.trim(self.log_bytes_max, self.held());
        } else {
            inner.skip_to(Position { epoch, seq });
        }
        seq
    }

    /// If records are not retained, assigns the next sequence number so that the caller can skip writing the record.
    /// The caller holds its lanes.
    pub(crate) fn number_unless_retaining(&self, _: WritePermit) -> Option<Seq> {
        let mut inner = self.lock();
        let next = Position { epoch: inner.epoch, seq: inner.end.seq.next() };
        (!inner.is_retaining).then(|| {
            inner.skip_to(next);
            next.seq
        })
    }

    /// Whether a long record can be appended without dropping records that replicas still lack. If not,
    /// [`Self::is_awaited`] returns true afterwards.
    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        let (lacks_bytes, longest_bytes) = self.lock().bytes_after(self.held().all);
        // The longest record does not count against the budget. Half of the budget is left for records that are written
        // before replicas have received this one.
        let in_budget = (lacks_bytes + bytes).saturating_sub(longest_bytes.max(bytes));
        let has_room = in_budget <= self.log_bytes_max / 2;
        if !has_room {
            self.is_awaited.store(true, Ordering::Relaxed);
        }
        has_room
    }

    /// Whether the slowest reader lacks over a quarter of the budget, so that background work should not add records.
    pub fn has_slow_reader(&self) -> bool {
        self.lock().bytes_after(self.held().all).0 > self.log_bytes_max / 4
    }

    /// Whether a command was deferred since the last call, to wait for replicas to catch up. Clears the flag.
    pub fn is_awaited(&self) -> bool {
        self.is_awaited.load(Ordering::Relaxed) && self.is_awaited.swap(false, Ordering::Relaxed)
    }

    /// Whether records are kept for replicas, and not only numbered.
    pub fn is_kept(&self) -> bool {
        self.is_retaining.load(Ordering::Relaxed)
    }

    /// How many bytes are retained beyond the budget, for replicas that lack them.
    pub(crate) fn bytes_over_budget(&self) -> usize {
        self.lock().bytes().saturating_sub(self.log_bytes_max)
    }

    /// Drops the records that are retained beyond the budget only for replicas that are not in sync. Returns how many
    /// bytes remain beyond it.
    pub(crate) fn keep_for_in_sync_only(&self) -> usize {
        let mut inner = self.lock();
        let HeldThrough { in_sync, .. } = self.held();
        inner.trim(self.log_bytes_max, HeldThrough { in_sync, all: in_sync });
        inner.bytes().saturating_sub(self.log_bytes_max)
    }

    /// Whether a record takes long to send and to apply.
    pub fn is_long(&self, seq: Seq) -> bool {
        let inner = self.lock();
        let at = inner.sealed.partition_point(|run| run.last < seq);
        inner
            .sealed
            .get(at)
            .is_some_and(|run| run.first == seq && run.last == seq && run.bytes.len() > LONG_RECORD_BYTES)
    }

    /// Calls the listeners. Called after an append, once no lane is held any more.
    pub(crate) fn notify(&self) {
        self.listeners.iter().for_each(|wake| wake(self.is_retaining.load(Ordering::Relaxed)));
    }

    fn held(&self) -> HeldThrough {
        let [in_sync, all] = [&self.held_in_sync, &self.held_by_all].map(|held| Seq(held.load(Ordering::Relaxed)));
        HeldThrough { in_sync, all }
    }

    fn lock(&self) -> MutexGuard<'_, Runs> {
        // No code here panics while holding the lock, and a panic terminates the process anyway.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for ShardLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.lock();
        write!(f, "ShardLog(after {} up to {})", inner.kept_after, inner.end)
    }
}

#[cfg(test)]
mod tests {
    use super::runs::{CHUNK_BYTES, MARK_BYTES, RUN_OVERHEAD_BYTES};
    use super::*;
    use crate::record;
    use proptest::prelude::*;

    fn permit() -> WritePermit {
        WritePermit::request(&|_| true).unwrap()
    }

    fn framed(content: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        record::write_frame(content, &mut bytes);
        bytes
    }

    fn records(batch: &Batch) -> Vec<Vec<u8>> {
        let mut found = Vec::new();
        let mut rest = &batch.bytes[..];
        while let Some((content, tail)) = record::split_frame(rest) {
            found.push(content.to_vec());
            rest = tail;
        }
        assert!(rest.is_empty());
        assert_eq!(found.len() as u64, batch.last.0 - batch.first.0 + 1);
        found
    }

    /// Generates record contents: mostly short ones, and some that exceed the threshold for long records.
    fn content() -> impl Strategy<Value = Vec<u8>> {
        let filled = |len: std::ops::Range<usize>| (any::<u8>(), len).prop_map(|(byte, len)| vec![byte; len]);
        prop_oneof![
            9 => prop::collection::vec(any::<u8>(), 0..20),
            6 => filled(100..900),
            1 => filled(RUN_BYTES_MIN - 10..RUN_BYTES_MIN + 10),
            1 => filled(OWN_RUN_BYTES_MIN - 10..2 * OWN_RUN_BYTES_MIN),
        ]
    }

    #[derive(Clone, Debug)]
    enum Step {
        Append(Vec<u8>),
        Epoch,
        Read { back: u64, bytes_max: usize, through: u64 },
    }

    fn step() -> impl Strategy<Value = Step> {
        let bytes_max = prop_oneof![0usize..60, 0usize..10_000];
        prop_oneof![
            12 => content().prop_map(Step::Append),
            1 => Just(Step::Epoch),
            8 => (0u64..30, bytes_max, 0u64..40).prop_map(|(back, bytes_max, through)| Step::Read { back, bytes_max, through }),
        ]
    }

    proptest! {
        #[test]
        fn readers_find_every_record_once_in_order_with_its_epoch(
            log_bytes_max in prop_oneof![Just(200), Just(20_000), Just(1 << 20)],
            steps in prop::collection::vec(step(), 0..120),
        ) {
            let log = ShardLog::new(log_bytes_max);
            let mut model: Vec<(ShardEpoch, Vec<u8>)> = Vec::new();
            let mut epoch = ShardEpoch(0);
            for step in steps {
                prop_assert_eq!(log.check(), Ok(()));
                match step {
                    Step::Append(content) => {
                        let seq = log.append(permit(), &framed(&content));
                        model.push((epoch, content));
                        prop_assert_eq!(seq.0, model.len() as u64);
                        prop_assert_eq!(log.end(), Position { epoch, seq });
                    }
                    Step::Epoch => {
                        epoch = epoch.next();
                        log.begin_epoch(epoch);
                    }
                    Step::Read { back, bytes_max, through } => {
                        let after = Seq((model.len() as u64).saturating_sub(back));
                        let through = Seq(after.0 + through);
                        match log.read_through(after, through, bytes_max) {
                            Err(trimmed) => prop_assert!(after < trimmed.kept_after),
                            Ok(None) => prop_assert!(after.0 == model.len() as u64 || through == after),
                            Ok(Some(batch)) => {
                                prop_assert_eq!(batch.first, after.next());
                                prop_assert!(batch.last <= through);
                                for (offset, content) in records(&batch).into_iter().enumerate() {
                                    let (entry_epoch, expected) = &model[after.0 as usize + offset];
                                    prop_assert_eq!((*entry_epoch, &content), (batch.entry_epoch, expected));
                                }
                            }
                        }
                    }
                }
            }
        }

        #[test]
        fn a_replica_can_serve_the_records_that_it_adopted(
            contents in prop::collection::vec(content(), 1..40),
            bytes_max in prop_oneof![Just(10), Just(3000), Just(100_000)],
            written_at_once in 1usize..20,
        ) {
            let primary = ShardLog::new(1 << 20);
            let replica = ShardLog::new(1 << 20);
            for some in contents.chunks(written_at_once) {
                for content in some {
                    primary.append(permit(), &framed(content));
                }
                while let Some(batch) = primary.read_after(replica.end().seq, bytes_max).unwrap() {
                    replica.adopt(&batch).unwrap();
                }
            }
            prop_assert_eq!(replica.check(), Ok(()));
            prop_assert_eq!(replica.end(), primary.end());
            let mut all = Vec::new();
            let mut after = Seq(0);
            while let Some(batch) = replica.read_after(after, 100).unwrap() {
                all.extend(records(&batch));
                after = batch.last;
            }
            prop_assert_eq!(all, contents);
        }
    }

    #[test]
    fn records_that_are_read_one_by_one_cost_little_more_than_their_bytes() {
        let budget = 1 << 20;
        let primary = ShardLog::new(budget);
        let replica = ShardLog::new(budget);
        let content = framed(&[7; 24]);
        let count = 100_000;
        for _ in 0..count {
            let seq = primary.append(permit(), &content);
            let batch = primary.read_after(replica.end().seq, CHUNK_BYTES).unwrap().unwrap();
            assert_eq!((batch.first, batch.last, &batch.bytes[..]), (seq, seq, &content[..]));
            replica.adopt(&batch).unwrap();
        }
        for log in [&primary, &replica] {
            let inner = log.lock();
            let kept = usize::try_from(count - inner.kept_after.0).unwrap() * content.len();
            assert!(inner.bytes() <= budget && kept > budget * 9 / 10, "{kept} of {} bytes", inner.bytes());
            assert!(inner.sealed.len() <= budget / CHUNK_BYTES, "{} runs", inner.sealed.len());
            assert!(inner.sealed.iter().all(|run| run.bytes.len() > CHUNK_BYTES / 2));
            assert!(inner.marks.len() <= CHUNK_BYTES / MARK_BYTES, "{} marks", inner.marks.len());
        }
    }

    #[test]
    fn a_small_budget_is_respected() {
        let log = ShardLog::new(2 << 10);
        for _ in 0..1000 {
            let seq = log.append(permit(), &framed(&[7; 24]));
            assert_eq!(log.read_after(Seq(seq.0 - 1), 100).unwrap().unwrap().last, seq);
        }
        let kept = (1000 - log.kept_after().0) * 25;
        assert!((1 << 10..2 << 10).contains(&kept), "{kept} bytes");
    }

    #[test]
    fn a_record_longer_than_the_budget_is_kept_until_replicas_hold_it() {
        let log = ShardLog::new(64 << 10);
        let long = framed(&vec![7; 200 << 10]);
        let seq = log.append(permit(), &long);
        for _ in 0..100 {
            log.append(permit(), &framed(b"short"));
        }
        assert_eq!(log.read_after(Seq(0), 1).unwrap().unwrap().bytes, long);
        log.set_held(HeldThrough { in_sync: seq, all: seq });
        log.append(permit(), &framed(b"short"));
        assert_eq!(log.kept_after(), seq);
        assert!(log.lock().bytes() <= 64 << 10);
        // Two long records would take too much.
        log.append(permit(), &long);
        log.append(permit(), &long);
        assert_eq!(log.read_after(seq, 1).unwrap_err().kept_after, Seq(log.end().seq.0 - 1));
    }

    #[test]
    fn long_records_are_kept_for_in_sync_replicas_and_dropped_for_others() {
        let log = ShardLog::new(1 << 20);
        let long = framed(&vec![7; 3 << 20]);
        let first = log.append(permit(), &framed(b"short"));
        for _ in 0..3 {
            log.append(permit(), &long);
        }
        assert_eq!(log.kept_after(), Seq(0), "replicas in sync lack them");
        log.set_held(HeldThrough { in_sync: log.end().seq, all: first });
        log.append(permit(), &framed(b"short"));
        assert_eq!(log.kept_after(), Seq(3), "one of them is kept for a replica in a full sync");
        assert_eq!(log.keep_for_in_sync_only(), 0);
        assert_eq!(log.kept_after(), Seq(4));
    }

    #[test]
    fn a_reader_is_slow_while_it_lacks_a_quarter_of_the_budget() {
        let log = ShardLog::new(1 << 20);
        let appended = Vec::from_iter((0..300).map(|_| log.append(permit(), &framed(&[7; 1_000]))));
        for (all, is_slow) in [(appended[0], true), (appended[100], false)] {
            log.set_held(HeldThrough { in_sync: log.end().seq, all });
            assert_eq!(log.has_slow_reader(), is_slow);
        }
    }

    #[test]
    fn the_budget_counts_what_each_run_costs() {
        let log = ShardLog::new(1 << 20);
        for epoch in 0..100_000 {
            log.begin_epoch(ShardEpoch(epoch));
            log.append(permit(), &framed(b"a run of its own"));
        }
        let inner = log.lock();
        assert!(inner.sealed.len() * RUN_OVERHEAD_BYTES <= 1 << 20, "{} runs", inner.sealed.len());
    }

    #[test]
    fn lag_is_reported_in_bytes() {
        let log = ShardLog::new(1 << 20);
        let record = framed(&[7; 99]);
        for _ in 0..5000 {
            log.append(permit(), &record);
        }
        for seq in [0, 1000, 4999, 5000] {
            let lag = log.lag_after(Seq(seq));
            let lacks = (5000 - usize::try_from(seq).unwrap()) * record.len();
            assert!((lacks..=lacks + CHUNK_BYTES).contains(&lag.lacks_bytes), "{lag:?} after {seq}");
            assert_eq!(lag.taken_bytes + lag.lacks_bytes as u64, 5000 * record.len() as u64);
            assert_eq!(lag.room_bytes + lag.lacks_bytes, 1 << 20);
        }
        assert_eq!(log.lag_after(Seq(5000)).lacks_bytes, 0);
        // A reader that keeps up with the newest records has little lag.
        let mut after = Seq(5000);
        for _ in 0..100 {
            log.append(permit(), &record);
            after = log.read_after(after, 1).unwrap().unwrap().last;
        }
        log.append(permit(), &record);
        assert!(log.lag_after(after).lacks_bytes <= record.len() + 2 * MARK_BYTES, "{:?}", log.lag_after(after));
        // A long record does not count against the budget, so it takes no room from other records.
        let short = log.appended_bytes();
        let long = framed(&vec![7; 4 << 20]);
        log.append_long(permit(), long.clone().into(), true);
        assert!(log.lag_after(after).room_bytes > 900 << 10, "{:?}", log.lag_after(after));
        assert_eq!(log.appended_bytes(), short);
        log.append_long(permit(), long.clone().into(), false);
        assert_eq!(log.appended_bytes(), short + long.len() as u64, "a script waits for no room: later writers do");
    }

    #[test]
    fn without_retention_records_are_only_numbered() {
        let log = ShardLog::new(1000);
        log.append(permit(), &framed(b"kept"));
        log.set_retaining(false);
        assert_eq!(log.append(permit(), &framed(b"not kept")), Seq(2));
        assert_eq!((log.end().seq, log.kept_after()), (Seq(2), Seq(2)));
        assert!(log.read_after(Seq(0), 100).is_err() && log.read_after(Seq(1), 100).is_err());
        log.set_retaining(true);
        log.append(permit(), &framed(b"kept again"));
        assert!(log.read_after(Seq(1), 100).is_err());
        assert_eq!(records(&log.read_after(Seq(2), 100).unwrap().unwrap()), [b"kept again"]);
    }

    #[test]
    fn a_gap_in_the_sequence_is_never_hidden() {
        let log = ShardLog::new(1000);
        let batch = |first, last, filtered| Batch {
            entry_epoch: ShardEpoch(1),
            first: Seq(first),
            last: Seq(last),
            filtered,
            bytes: framed(b"x").into(),
        };
        log.adopt(&batch(1, 1, false)).unwrap();
        assert_eq!(log.kept_after(), Seq(0));
        log.adopt(&batch(2, 2, true)).unwrap();
        assert_eq!((log.end().seq, log.kept_after()), (Seq(2), Seq(2)));
        for (first, is_retaining) in [(2, true), (4, true), (2, false), (4, false)] {
            log.set_retaining(is_retaining);
            assert_eq!(log.adopt(&batch(first, first, false)), Err(BadRecord::OutOfSequence { first, end: 2 }));
        }
        log.set_retaining(true);
        log.reset(Position::default());
        log.adopt(&batch(9, 9, false)).unwrap();
        assert_eq!((log.end().seq, log.kept_after()), (Seq(9), Seq(9)));
        assert!(log.read_after(Seq(5), 100).is_err());
        assert!(log.read_after(Seq(10), 100).is_err());
    }
}
