//! The keyspace scan: reads a shard's data in chunks, interleaved with the log records of concurrent changes. Every
//! full sync and every slot migration works this way. Data is *behind* the cursor once the scan has passed it. [`Scan`]
//! runs this loop:
//!
//! ```text
//! cursor = Cursor::start(), sent = log.end() at the start
//! until cursor.is_end():
//!     chunk = engine.scan_chunk(&cursor, sent, …)                some entries, and `at`: the log's end when it began
//!     send filter(log records sent+1 ..= chunk.at, &mut cursor)  what changed behind the cursor since
//!     send chunk; cursor = chunk.next; sent = chunk.at
//! then the plain log from `sent` on
//! ```
//! After each step, the receiver holds exactly the data that was behind the cursor at the sender after the record
//! `sent`. This relies on three things. A chunk ends before any lane that was written after `at`, so the whole chunk
//! reflects the same record. The hash order does not change when tables grow. The filter passes a change if and only if
//! the changed data is behind the cursor.
//!
//! A chunk has the format of a record's content. It contains whole strings, and hashes, sets and sorted sets element by
//! element. A large collection is sent in pieces, in the hash order of its elements; `element` tracks the progress. A
//! stream is also sent in pieces: its entries by ID, then each group with its consumers and pending entries; `stream`
//! tracks the progress.
//!
//! A list is also sent in pieces, starting at its head. Its elements are ordered only by index, and indexes shift. The
//! receiver holds the first `index` elements as they are at `sent`. So each record that inserts or removes an element
//! before that index moves `index` by one ([`Cursor::filter_change`]). The filter does this as it sends the records.
//! The scan must know where to start before the records are sent, so it repeats the same adjustment. The two agree,
//! because both read the same records.
//!
//! A scan of a range of slots ([`Engine::scan_slots`], [`Engine::filter_slots`]) skips all other slots. The receiver
//! may resume with another sender, whose tables have another hash order. So a scan can resume only at the start of a
//! slot ([`Cursor::after_slots`]).

mod cold;
mod scan;

use std::fmt;

use ringmaster_ring::{Feature, Position, RingEpoch, SLOT_COUNT, Seq, Slot, SlotRange};
use serde::{Deserialize, Serialize};

use self::cold::ColdEntry;
pub use self::cold::PendingChunk;
pub use self::scan::{Scan, ScanScope, ScanStep};
use crate::engine::{Engine, UnreadableValue};
use crate::keyspace::{
    DataType, Entry, Key, Lane, ScanPosition, Seed, ValueRef, ValueScan, lane_of, prefetch_bytes, with_value,
};
use crate::log::{Batch, LONG_RECORD_BYTES, Trimmed};
use crate::record::{self, BadRecord, CacheChange, Change, Effect, Import, RecordWriter};
use crate::slots::overlap;
use crate::time::UnixMs;

/// How many bytes of records the scan reads at a time to adjust the cursor's list index.
const ADJUST_BYTES_MAX: usize = 256 << 10;
/// How much of the next string is prefetched while the current one is copied. The hardware prefetcher handles the rest
/// of a longer string.
const STRING_PREFETCH_BYTES: usize = 2 << 10;
/// A chunk's buffer is preallocated up to this size, and grows only beyond it.
const RESERVED_BYTES_MAX: usize = 1 << 20;
/// A chunk ends at each multiple of this many slots. Its receiver locks the lanes of all its slots together.
const CHUNK_SLOTS: u16 = 64;

/// The progress of a keyspace scan. Everything that sorts before the cursor, in the order of the cursor's fields, is
/// *behind* it.
///
/// `position` is a key hash: the hash order does not change when tables grow. Hashes are valid only for engines with
/// the same hash seed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Cursor {
    pub slot: Slot,
    pub position: u64,
    /// The progress inside the collection at that key.
    pub in_value: ScanPosition,
}

/// Lists the fields without nesting, as the golden files of the replication frames do.
impl fmt::Debug for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { slot, position, in_value: ScanPosition { element, index, stream } } = self;
        let mut cursor = f.debug_struct("Cursor");
        cursor.field("slot", slot).field("position", position);
        cursor.field("element", element).field("index", index).field("stream", stream).finish()
    }
}

/// The metadata of one chunk of a keyspace scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkInfo {
    /// Where the next chunk begins.
    pub next: Cursor,
    /// The chunk contains its entries as they were after this record, regardless of later records.
    pub at: Position,
    /// How many entries, or parts of one entry, the chunk contains. 0 for a run of empty slots; such a chunk still
    /// advances the scan.
    pub entries: usize,
}

impl Cursor {
    /// The start of the scan: nothing is behind this cursor.
    #[must_use]
    pub fn start() -> Self {
        // The empty key is in slot 0, because its CRC16 is 0.
        Self::at_key(Slot::of_key(b""), 0)
    }

    /// The beginning of the key with this hash.
    pub(crate) fn at_key(slot: Slot, position: u64) -> Self {
        Self { slot, position, in_value: ScanPosition::default() }
    }

    /// The end of the scan: everything is behind this cursor. Its hashes are `u64::MAX`, in the last slot.
    #[must_use]
    pub fn end() -> Self {
        let slot = Slot::new(SLOT_COUNT - 1).unwrap_or(Self::start().slot);
        Self { slot, position: u64::MAX, in_value: ScanPosition { element: u64::MAX, ..ScanPosition::default() } }
    }

    #[must_use]
    pub fn is_end(&self) -> bool {
        *self == Self::end()
    }

    /// The cursor at which a scan of `slots` resumes once the first `slots_done` of them have arrived completely.
    #[must_use]
    pub fn after_slots(slots_done: u16, slots: &SlotRange) -> Self {
        let next = usize::from(slots.first.number()) + usize::from(slots_done);
        if next > slots.last.number().into() { Self::end() } else { Self::at_slot(next) }
    }

    /// How many slots of a range have arrived completely once a scan has reached this cursor.
    #[must_use]
    pub fn slots_done(&self, slots: &SlotRange) -> u16 {
        let reached = if self.is_end() { SLOT_COUNT } else { self.slot.number() };
        reached.clamp(slots.first.number(), slots.last.number() + 1) - slots.first.number()
    }

    /// The beginning of a slot, or the end if there is no such slot.
    fn at_slot(number: usize) -> Self {
        let slot = u16::try_from(number).ok().and_then(Slot::new);
        slot.map_or(Self::end(), |slot| Self::at_key(slot, 0))
    }

    /// Returns the part of a change that is behind the cursor, which must be sent as a record; later chunks contain the
    /// rest. If the change inserts or removes elements of the list at the cursor, it also adjusts the cursor.
    fn filter_change<'a>(&mut self, seed: Seed, key: &Key<'_>, change: Change<'a>) -> Option<Change<'a>> {
        if self.is_end() {
            return Some(change);
        }
        match (key.slot, key.hash).cmp(&(self.slot, self.position)) {
            std::cmp::Ordering::Less => Some(change),
            std::cmp::Ordering::Greater => None,
            std::cmp::Ordering::Equal => self.in_value.filter_change(seed, change),
        }
    }
}

/// Why a keyspace scan cannot continue from a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScanError {
    /// The next lane is locked: retry shortly. Log records can be sent meanwhile.
    #[error("a command runs in the lane that is next")]
    Busy,
    #[error(transparent)]
    Trimmed(#[from] Trimmed),
    #[error(transparent)]
    BadRecord(#[from] BadRecord),
    #[error(transparent)]
    Unreadable(#[from] UnreadableValue),
}

impl Engine {
    /// Appends the entries from the cursor on to `out`: about `bytes_max` bytes, and at least one entry if the slot has
    /// any.
    ///
    /// Locks one lane at a time, without waiting for it. A run of empty slots gives an empty chunk. `sent` is the last
    /// record that the cursor reflects: the last one that was filtered with it, or the `at` of the previous chunk. On
    /// an error nothing is written. Cold values are read from the disk tier after the lane is unlocked.
    pub fn scan_chunk(
        &self,
        cursor: &Cursor,
        sent: Seq,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<ChunkInfo, ScanError> {
        self.begin_chunk(None, cursor, sent, bytes_max)?.finish(out)
    }

    /// Like [`scan_chunk`](Self::scan_chunk), for a range of slots that migrates to another shard. The scan starts at
    /// [`Cursor::after_slots`], and reaches [`Cursor::end`] where the range ends. The first chunk also contains the
    /// scripts and functions, because clients expect to find them at every shard.
    pub fn scan_slots(
        &self,
        slots: &SlotRange,
        cursor: &Cursor,
        sent: Seq,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<ChunkInfo, ScanError> {
        self.begin_chunk(Some(slots), cursor, sent, bytes_max)?.finish(out)
    }

    /// The first half of [`scan_chunk`](Self::scan_chunk), or of [`scan_slots`](Self::scan_slots) with `only`:
    /// everything except the wait for the disk tier.
    pub fn begin_chunk(
        &self,
        only: Option<&SlotRange>,
        cursor: &Cursor,
        mut sent: Seq,
        bytes_max: usize,
    ) -> Result<PendingChunk, ScanError> {
        let start = only.map_or(Cursor::start(), |slots| Cursor::after_slots(0, slots));
        let mut cursor = cursor.clone().max(start.clone());
        let number = lane_of(cursor.slot);
        if cursor.is_end() {
            let info = ChunkInfo { next: Cursor::end(), at: self.log().end(), entries: 0 };
            return Ok(PendingChunk::new(self, info, RecordWriter::default(), Vec::new()));
        }
        // Read most of the records before locking the lane, so that few remain to be read under the lock.
        self.adjust_list_index(&mut cursor, &mut sent, self.log().end().seq)?;
        let lane = self.lanes.try_lock(number).ok_or(ScanError::Busy)?;
        // While the lane is locked, its data reflects all of its records up to the log's end.
        let at = self.log().end();
        self.adjust_list_index(&mut cursor, &mut sent, at.seq)?;
        let (writer, seed) = (RecordWriter::default(), self.seed);
        let usage_at = self.has_feature(Feature::UsageHints).then(|| self.now());
        let mut chunk = Chunk { writer, bytes_max, entries: 0, seed, usage_at, cold: Vec::new(), cold_bytes: 0 };
        // Scripts and libraries belong to no slot, and are sent first. They change before their record is appended, so
        // each change is in this chunk or in a later record.
        if cursor == start {
            self.script_caches.describe(|effect| chunk.writer.push(effect));
            self.libraries.describe().for_each(|change| chunk.writer.push(&Effect::Libraries { change: &change }));
        }
        let stopped = chunk.add_slot(&lane, &cursor);
        let is_first = cursor == Cursor::start() && only.is_none();
        let shard_state =
            is_first.then(|| (self.imports.all(), self.slots().required_ring(), self.sources.lock().clone()));
        drop(lane);
        let last = only.map_or(Slot::LAST, |slots| slots.last);
        let next = stopped.unwrap_or_else(|| self.extend_chunk(&mut chunk, cursor.slot, last, at.seq));
        if let Some((imports, required_ring, sources)) = shard_state {
            chunk.describe_imports(&imports, required_ring);
            sources.iter().for_each(|at| chunk.writer.push(&Effect::Source { position: &at.encode() }));
        }
        Ok(PendingChunk::new(self, ChunkInfo { next, at, entries: chunk.entries }, chunk.writer, chunk.cold))
    }

    /// Adds the slots after `done` up to `last`, while their lanes are free and unchanged since the record `at`.
    /// Returns the cursor at which it stopped.
    fn extend_chunk(&self, chunk: &mut Chunk, done: Slot, last: Slot, at: Seq) -> Cursor {
        for number in done.number() + 1..=last.number() {
            let cursor = Cursor::at_slot(number.into());
            if number.is_multiple_of(CHUNK_SLOTS) {
                return cursor;
            }
            let Some(lane) = self.lanes.try_lock(lane_of(cursor.slot)).filter(|lane| lane.changed_seq() <= at) else {
                return cursor;
            };
            if lane.len() > 0
                && let Some(stopped) = chunk.add_slot(&lane, &cursor)
            {
                return stopped;
            }
        }
        Cursor::end()
    }

    /// If the cursor is inside a list, adjusts its index as filtering the records after `sent` would.
    fn adjust_list_index(&self, cursor: &mut Cursor, sent: &mut Seq, through: Seq) -> Result<(), ScanError> {
        while cursor.in_value.index > 0
            && let Some(batch) = self.log().read_through(*sent, through, ADJUST_BYTES_MAX)?
        {
            let mut rest = &batch.bytes[..];
            while let Some((content, tail)) = record::split_frame(rest) {
                for effect in record::effects(content) {
                    // Only these changes move the cursor, so no other key needs to be hashed.
                    if let Effect::Keyed { db, key, change } = effect?
                        && matches!(change, Change::ListInsert { .. } | Change::ListRemove { .. })
                    {
                        cursor.filter_change(self.seed, &Key::new(self.seed, db, key), change);
                    }
                }
                rest = tail;
            }
            *sent = batch.last;
        }
        Ok(())
    }

    /// Returns the batch with only the changes that are behind the cursor; later chunks contain the others. Sequence
    /// numbers are unchanged: a record without remaining changes stays as an empty record. The records adjust the
    /// cursor, so each batch must be filtered exactly once, in order.
    pub fn filter(&self, batch: &Batch, cursor: &mut Cursor) -> Result<Batch, BadRecord> {
        filter_batch(self.seed, None, batch, cursor)
    }

    /// Like [`filter`](Self::filter), and also drops all changes outside `slots`.
    pub fn filter_slots(&self, slots: &SlotRange, batch: &Batch, cursor: &mut Cursor) -> Result<Batch, BadRecord> {
        filter_batch(self.seed, Some(slots), batch, cursor)
    }
}

fn filter_batch(seed: Seed, only: Option<&SlotRange>, batch: &Batch, cursor: &mut Cursor) -> Result<Batch, BadRecord> {
    let mut bytes = Vec::new();
    let (mut rest, mut writer) = (&batch.bytes[..], RecordWriter::default());
    while let Some((content, tail)) = record::split_frame(rest) {
        if content.len() > LONG_RECORD_BYTES {
            writer.reserve(content.len());
        }
        filter_record(seed, only, content, cursor, &mut writer)?;
        if tail.is_empty() && bytes.is_empty() {
            // The batch has only this record, as is the case for long records, so no copy is needed.
            return Ok(Batch { filtered: true, bytes: writer.take(), ..*batch });
        }
        writer.finish(|framed| bytes.extend_from_slice(framed));
        rest = tail;
    }
    if !rest.is_empty() {
        return Err(BadRecord::Short);
    }
    Ok(Batch { filtered: true, bytes: bytes.into(), ..*batch })
}

fn filter_record(
    seed: Seed,
    only: Option<&SlotRange>,
    content: &[u8],
    cursor: &mut Cursor,
    writer: &mut RecordWriter,
) -> Result<(), BadRecord> {
    for effect in record::effects(content) {
        let passed = match effect? {
            Effect::Keyed { db, key, change } => {
                let slot = db.slot_of(key);
                let is_wanted = only.is_none_or(|slots| slots.contains(slot));
                let passed =
                    is_wanted.then(|| cursor.filter_change(seed, &Key::in_slot(seed, db, slot, key), change)).flatten();
                passed.map(|change| Effect::Keyed { db, key, change })
            }
            // Other effects pass regardless of the cursor: the receiver must drop whatever they remove, if it has
            // any of it.
            other => match only {
                Some(slots) => restrict_to_slots(slots, other),
                None => Some(other),
            },
        };
        if let Some(effect) = passed {
            writer.push(&effect);
        }
    }
    Ok(())
}

/// Restricts an effect that concerns more than one key to the slots that a shard imports. `None` if it does not apply
/// there.
fn restrict_to_slots<'a>(slots: &SlotRange, effect: Effect<'a>) -> Option<Effect<'a>> {
    match effect {
        Effect::Flush { db } => Some(Effect::FlushSlots { db, slots: *slots }),
        Effect::FlushSlots { db, slots: flushed } => {
            overlap(&flushed, slots).map(|slots| Effect::FlushSlots { db, slots })
        }
        Effect::EmptySlots { slots: emptied } => {
            overlap(&emptied, slots).map(|slots| Effect::FlushSlots { db: None, slots })
        }
        Effect::FlushTag { db, tag, slots: flushed } => {
            overlap(&flushed, slots).map(|slots| Effect::FlushTag { db, tag, slots })
        }
        // An extra script is harmless at a shard where clients did not load it.
        Effect::Script { .. } | Effect::Keyed { .. } => Some(effect),
        Effect::BucketScripts { change, .. } => (change != CacheChange::Flush).then_some(effect),
        // The receiver decides which library changes to apply.
        Effect::Libraries { .. } => Some(effect),
        // Clients flush each shard's scripts themselves, and may have loaded new ones at the receiver since. This
        // shard's own imports are irrelevant to the receiver.
        Effect::FlushScripts | Effect::Import(_) | Effect::KnownRing(_) | Effect::Usage { .. } => None,
        Effect::Source { .. } => None,
    }
}

struct Chunk {
    writer: RecordWriter,
    bytes_max: usize,
    entries: usize,
    seed: Seed,
    /// The time from which the entries' idle times count. `None` if the receiver cannot read usage hints.
    usage_at: Option<UnixMs>,
    /// The entries whose values must still be read from disk, and the total size of these values.
    cold: Vec<ColdEntry>,
    cold_bytes: usize,
}

impl Chunk {
    fn is_full(&self) -> bool {
        self.entries > 0 && self.writer.content().len() + self.cold_bytes >= self.bytes_max
    }

    /// Writes the migration state that a replica needs: the imports, and the latest ring that the log refers to.
    fn describe_imports(&mut self, imports: &[Import], required_ring: RingEpoch) {
        if required_ring > RingEpoch(0) {
            self.writer.push(&Effect::KnownRing(required_ring));
        }
        imports.iter().for_each(|import| self.writer.push(&Effect::Import(*import)));
    }

    /// Writes the entries of one slot from the cursor on. Returns the cursor at which it stopped, if the chunk is full
    /// before the slot ends.
    fn add_slot(&mut self, lane: &Lane, from: &Cursor) -> Option<Cursor> {
        let entries = lane.in_hash_order(from.slot, from.position);
        let mut entries = entries.filter(|(_, entry)| !lane.is_flushed(entry)).peekable();
        if self.entries == 0 && entries.peek().is_some() {
            // Growing by doubling would copy the chunk twice more. The extra eighth is for the last entry, which
            // exceeds `bytes_max`.
            let bytes = self.bytes_max.min(RESERVED_BYTES_MAX);
            self.writer.reserve(bytes + bytes / 8);
        }
        while let Some((hash, entry)) = entries.next() {
            if let Some(ValueRef::String(next)) = entries.peek().map(|(_, next)| next.value()) {
                prefetch_bytes(next, STRING_PREFETCH_BYTES);
            }
            let here = if hash == from.position { from } else { &Cursor::at_key(from.slot, hash) };
            if self.is_full() {
                return Some(here.clone());
            }
            if let Some(next) = self.entry(entry, here) {
                return Some(next);
            }
            let Some(hint) = self.usage_at.map(|now| entry.usage().to_hint(lane.eviction.usage_kind(), now)) else {
                continue;
            };
            match self.cold.last_mut().filter(|_| entry.cold().is_some()) {
                Some(cold) => cold.hint = Some(hint),
                None => self.writer.push(&Effect::Usage { db: entry.db(), key: entry.key(), hint }),
            }
        }
        None
    }

    /// Writes an entry from the cursor on, which may point into the middle of it. Returns the cursor at which to
    /// resume, if a part of the entry is left.
    fn entry(&mut self, entry: &Entry, from: &Cursor) -> Option<Cursor> {
        self.entries += 1;
        let full_at = self.bytes_max.saturating_sub(self.cold_bytes);
        let mut scan = ValueScan { entry, seed: self.seed, writer: &mut self.writer, full_at };
        let next = with_value!(entry.value(), value => value.scan_value(&from.in_value, &mut scan), cold => {
            // A cold value is sent whole, and replaces any parts of it that the receiver has.
            self.cold_bytes += cold.locator().len as usize;
            self.cold.push(ColdEntry::new(entry, cold.locator().clone()));
            None
        });
        next.map(|in_value| Cursor { in_value, ..*from })
    }
}
