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
//! before that index moves `index` by one. The filter does this as it sends the records.
//! The scan must know where to start before the records are sent, so it repeats the same adjustment. The two agree,
//! because both read the same records.
//!
//! A rename or a copy may put a value that the receiver lacks behind the cursor. The filter notes such keys in the
//! cursor, and the scan sends them again ([`Resend`]).
//!
//! A scan of a range of slots ([`Engine::scan_slots`], [`Engine::filter_slots`]) skips all other slots. The receiver
//! may resume with another sender, whose tables have another hash order. So a scan can resume only at the start of a
//! slot ([`Cursor::after_slots`]).

mod cold;
mod filter;
mod resend;
mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ringmaster_ring::{Position, RingEpoch, SLOT_COUNT, Seq, Slot, SlotRange};
use serde::{Deserialize, Serialize};

use self::cold::ColdEntry;
pub use self::cold::PendingChunk;
use self::filter::Filter;
pub use self::resend::Resend;
pub use self::scan::{Scan, ScanScope, ScanStep};
use crate::engine::{Engine, UnreadableValue};
use crate::keyspace::{
    DataType, Entry, Key, Lane, ScanPosition, Seed, ValueRef, ValueScan, home_of, lane_of, prefetch_bytes, with_value,
};
use crate::log::{Batch, Trimmed};
use crate::record::{BadRecord, Effect, Import, RecordWriter};
use crate::time::UnixMs;

/// How many bytes of records the scan reads at a time to adjust the cursor.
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
    #[serde(skip)]
    pub resend: Resend,
}

/// Lists the fields without nesting, as the golden files of the replication frames do.
impl fmt::Debug for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { slot, position, in_value: ScanPosition { element, index, stream }, resend: _ } = self;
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
    fn at_key(slot: Slot, position: u64) -> Self {
        Self { slot, position, in_value: ScanPosition::default(), resend: Resend::default() }
    }

    /// The end of the scan: everything is behind this cursor. Its hashes are `u64::MAX`, in the last slot.
    #[must_use]
    pub fn end() -> Self {
        let in_value = ScanPosition { element: u64::MAX, ..ScanPosition::default() };
        Self { in_value, ..Self::at_key(Slot::LAST, u64::MAX) }
    }

    #[must_use]
    pub fn is_end(&self) -> bool {
        self.is_past_all_keys() && !self.resend.is_open
    }

    fn is_past_all_keys(&self) -> bool {
        (self.slot, self.position, self.in_value.element) == (Slot::LAST, u64::MAX, u64::MAX)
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
        let reached = if self.is_past_all_keys() { SLOT_COUNT } else { self.slot.number() };
        let reached = self.resend.keys.keys().next().map_or(reached, |(slot, _)| slot.number());
        reached.clamp(slots.first.number(), slots.last.number() + 1) - slots.first.number()
    }

    /// The beginning of a slot, or the end if there is no such slot.
    fn at_slot(number: usize) -> Self {
        let slot = u16::try_from(number).ok().and_then(Slot::new);
        slot.map_or(Self::end(), |slot| Self::at_key(slot, 0))
    }
}

/// Why a keyspace scan cannot continue from a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScanError {
    /// The next lane is locked: retry shortly. Log records can be sent meanwhile.
    #[error("a command runs in the lane that is next")]
    Busy,
    /// A file would grow without end.
    #[error("clients rename or copy values faster than the scan can read them again")]
    Outrun,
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
        self.begin_chunk(ScanScope::FullSync, cursor, sent, bytes_max)?.finish(out)
    }

    /// Like [`scan_chunk`](Self::scan_chunk), for a range of slots that migrates to another shard. The scan starts at
    /// [`Cursor::after_slots`], and reaches [`Cursor::end`] where the range ends. The first chunk also contains the
    /// dictionaries, and the scripts and functions, which clients expect to find at every shard.
    pub fn scan_slots(
        &self,
        slots: &SlotRange,
        cursor: &Cursor,
        sent: Seq,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<ChunkInfo, ScanError> {
        self.begin_chunk(ScanScope::Slots { slots: *slots, slots_done: 0 }, cursor, sent, bytes_max)?.finish(out)
    }

    /// The first half of [`scan_chunk`](Self::scan_chunk), for any scope: everything except the wait for the disk tier.
    pub fn begin_chunk(
        &self,
        scope: ScanScope,
        cursor: &Cursor,
        mut sent: Seq,
        bytes_max: usize,
    ) -> Result<PendingChunk, ScanError> {
        let only = scope.slots();
        let start = only.map_or(Cursor::start(), |slots| Cursor::after_slots(0, &slots));
        let mut cursor = cursor.clone().max(start.clone());
        if cursor.is_end() {
            let info = ChunkInfo { next: Cursor::end(), at: self.log().end(), entries: 0 };
            return Ok(PendingChunk::new(self, info, RecordWriter::default(), Vec::new()));
        }
        // Read most of the records before locking the lane, so that few remain to be read under the lock.
        self.adjust(scope, &mut cursor, &mut sent, self.log().end().seq)?;
        if cursor.is_past_all_keys() || cursor.resend.is_due() {
            return self.begin_resent_chunk(scope, cursor, sent, bytes_max);
        }
        let lane = self.lanes.try_lock(lane_of(cursor.slot)).ok_or(ScanError::Busy)?;
        // While the lane is locked, its data reflects all of its records up to the log's end.
        let at = self.log().end();
        self.adjust(scope, &mut cursor, &mut sent, at.seq)?;
        let mut chunk = Chunk::new(self, bytes_max);
        // Dictionaries, scripts and libraries belong to no slot, and are sent first. They change before their record is
        // appended, so each change is in this chunk or in a later record.
        let begins = cursor == start;
        if begins {
            lane.dictionaries.describe().for_each(|(owner, add)| chunk.writer.push(&Effect::Dictionary(owner, add)));
            self.script_caches.describe(|effect| chunk.writer.push(effect));
            self.libraries.describe().for_each(|change| chunk.writer.push(&Effect::Libraries { change: &change }));
        }
        let stopped = chunk.add_slot(&lane, &cursor);
        let is_first = cursor == Cursor::start() && only.is_none();
        let shard_state =
            is_first.then(|| (self.imports.all(), self.slots().required_ring(), self.sources.lock().clone()));
        drop(lane);
        let last = only.map_or(Slot::LAST, |slots| slots.last);
        let mut next = stopped.unwrap_or_else(|| self.extend_chunk(&mut chunk, cursor.slot, last, at.seq));
        if !cursor.resend.keys.is_empty() {
            next.resend = Resend { name_at_cursor: next.resend.name_at_cursor, had_turn: false, ..cursor.resend };
        }
        if let Some((imports, required_ring, sources)) = shard_state {
            chunk.describe_imports(&imports, required_ring);
            sources.iter().for_each(|at| chunk.writer.push(&Effect::Source { position: &at.encode() }));
        }
        if begins {
            self.describe_receipts(scope, &mut chunk.writer);
        }
        Ok(PendingChunk::new(self, ChunkInfo { next, at, entries: chunk.entries }, chunk.writer, chunk.cold))
    }

    /// Begins a chunk of the keys that must be sent again, as far as their lanes are free.
    fn begin_resent_chunk(
        &self,
        scope: ScanScope,
        mut cursor: Cursor,
        mut sent: Seq,
        bytes_max: usize,
    ) -> Result<PendingChunk, ScanError> {
        let numbers: BTreeSet<usize> = cursor.resend.keys.keys().map(|(slot, _)| lane_of(*slot)).collect();
        let lanes: BTreeMap<usize, _> =
            numbers.iter().filter_map(|number| Some((*number, self.lanes.try_lock(*number)?))).collect();
        if lanes.is_empty() && !numbers.is_empty() {
            return Err(ScanError::Busy);
        }
        let at = self.log().end();
        self.adjust(scope, &mut cursor, &mut sent, at.seq)?;
        let is_last_round = cursor.is_past_all_keys();
        let resend = &mut cursor.resend;
        if is_last_round {
            resend.check_progress();
        }
        if scope.is_stored() && resend.is_outrun() {
            return Err(ScanError::Outrun);
        }
        let mut chunk = Chunk::new(self, resend.chunk_bytes(bytes_max).min(self.buffer_bytes_max()));
        resend.keys.retain(|&(slot, hash), resent| {
            let Some(lane) = lanes.get(&lane_of(slot)).filter(|_| !chunk.is_full()) else { return true };
            let entry = lane.entry(&Key { db: resent.db, slot, hash, bytes: &resent.name });
            let rest = entry.and_then(|entry| chunk.add_entry(lane, entry, &resent.in_value));
            rest.map(|in_value| resent.in_value = in_value).is_some()
        });
        drop(lanes);
        (resend.had_turn, resend.left_waiting) = (true, resend.keys.len());
        if resend.keys.is_empty() {
            *resend = Resend { name_at_cursor: resend.name_at_cursor.take(), ..Resend::default() };
        }
        Ok(PendingChunk::new(self, ChunkInfo { next: cursor, at, entries: chunk.entries }, chunk.writer, chunk.cold))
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
            if (lane.len() > 0 || lane.all_indexes().next().is_some())
                && let Some(stopped) = chunk.add_slot(&lane, &cursor)
            {
                return stopped;
            }
        }
        Cursor::end()
    }

    /// Adjusts the cursor as filtering the records after `sent` would.
    fn adjust(&self, scope: ScanScope, cursor: &mut Cursor, sent: &mut Seq, through: Seq) -> Result<(), ScanError> {
        while let Some(batch) = self.log().read_through(*sent, through, ADJUST_BYTES_MAX)? {
            Filter { seed: self.seed, scope, cursor }.adjust(&batch)?;
            *sent = batch.last;
        }
        Ok(())
    }

    /// Returns the batch with only the changes that are behind the cursor; later chunks contain the others. Sequence
    /// numbers are unchanged: a record without remaining changes stays as an empty record. The records adjust the
    /// cursor, so each batch must be filtered exactly once, in order.
    pub fn filter(&self, batch: &Batch, cursor: &mut Cursor) -> Result<Batch, BadRecord> {
        Filter { seed: self.seed, scope: ScanScope::FullSync, cursor }.batch(batch)
    }

    /// Like [`filter`](Self::filter), and also drops all changes outside `slots`.
    pub fn filter_slots(&self, slots: &SlotRange, batch: &Batch, cursor: &mut Cursor) -> Result<Batch, BadRecord> {
        Filter { seed: self.seed, scope: ScanScope::Slots { slots: *slots, slots_done: 0 }, cursor }.batch(batch)
    }
}

struct Chunk {
    writer: RecordWriter,
    bytes_max: usize,
    entries: usize,
    seed: Seed,
    /// The time from which the entries' idle times count.
    usage_at: UnixMs,
    /// The entries whose values must still be read from disk, and the total size of these values.
    cold: Vec<ColdEntry>,
    cold_bytes: usize,
}

impl Chunk {
    fn new(engine: &Engine, bytes_max: usize) -> Self {
        let writer = RecordWriter::default();
        let seed = engine.seed;
        let usage_at = engine.now();
        Self { writer, bytes_max, entries: 0, seed, usage_at, cold: Vec::new(), cold_bytes: 0 }
    }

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

    /// Writes the search indexes and the entries of one slot, from the cursor on. Returns the cursor at which it stopped,
    /// if the chunk is full before the slot ends.
    fn add_slot(&mut self, lane: &Lane, from: &Cursor) -> Option<Cursor> {
        for index in lane.all_indexes().filter(|index| from.position == 0 && home_of(index.db) == from.slot) {
            self.writer.push(&Effect::Index { db: index.db, name: &index.name, definition: &index.definition });
        }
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
            let in_value = if hash == from.position { &from.in_value } else { &ScanPosition::default() };
            let rest = if self.is_full() { Some(in_value.clone()) } else { self.add_entry(lane, entry, in_value) };
            if let Some(in_value) = rest {
                let resend = Resend { name_at_cursor: Some(entry.key().into()), ..Resend::default() };
                return Some(Cursor { slot: from.slot, position: hash, in_value, resend });
            }
        }
        None
    }

    /// Writes an entry of `lane`, starting at `from` in its value. Returns where to resume, if a part of it is left.
    fn add_entry(&mut self, lane: &Lane, entry: &Entry, from: &ScanPosition) -> Option<ScanPosition> {
        self.entries += 1;
        let full_at = self.bytes_max.saturating_sub(self.cold_bytes);
        let mut scan = ValueScan { entry, seed: self.seed, writer: &mut self.writer, full_at };
        let rest = with_value!(entry.value(), value => value.scan_value(from, &mut scan), _ => {
            // A cold or compressed value is sent whole, and replaces any parts of it that the receiver has.
            if let Some(cold) = entry.cold() {
                self.cold_bytes += cold.locator().len as usize;
                self.cold.push(ColdEntry::new(entry, cold));
            } else {
                entry.describe(|change| self.writer.push(&Effect::Keyed { db: entry.db(), key: entry.key(), change }));
            }
            None
        });
        if rest.is_none() {
            let hint = entry.usage().to_hint(lane.eviction.usage_kind(), self.usage_at);
            match self.cold.last_mut().filter(|_| entry.cold().is_some()) {
                Some(cold) => cold.hint = Some(hint),
                None => self.writer.push(&Effect::Usage { db: entry.db(), key: entry.key(), hint }),
            }
        }
        rest
    }
}
