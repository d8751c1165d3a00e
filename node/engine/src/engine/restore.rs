//! Restores from a backup: selects the data of one shard's slots, and writes it to that shard's log.
//!
//! A backup contains a keyspace scan of each shard, with the log records between its chunks. Applying their effects in
//! order rebuilds the data, and the effects of one slot do not depend on other slots: a scan passes no rename or copy
//! between slots. So any shard can restore any subset of the slots, whatever its hash seed. No key may expire or be
//! evicted meanwhile, because later effects build on it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ringmaster_ring::{Database, Seq, Slot, SlotRange};

use super::replica::lanes_of;
use super::{Engine, SourcePosition};
use crate::dictionary::{DictionaryChange, Owner};
use crate::keyspace::{Tag, home_of};
use crate::libraries::Libraries;
use crate::log::Batch;
use crate::permit::{Permit, WritePermit};
use crate::record::{self, BadRecord, Effect, RecordWriter, Transfer};
use crate::slots::{SlotState, overlap};

/// Collects a snapshot's changes to some slots into batches, called pieces, for [`Engine::restore`].
#[derive(Debug)]
pub struct PieceBuilder {
    slots: Vec<SlotRange>,
    /// Maps old bucket numbers to new ones. Keys of unlisted buckets are skipped.
    buckets: BTreeMap<u8, u8>,
    changes: BTreeMap<u8, u64>,
    /// The databases whose keys have been added so far, by their numbers in the snapshot.
    written: BTreeSet<Database>,
    writer: RecordWriter,
}

/// Why a batch of backup data was not restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadPiece {
    #[error(transparent)]
    Record(#[from] BadRecord),
    #[error("it holds a key of slot {0}, which this shard does not serve")]
    Slot(Slot),
}

impl PieceBuilder {
    /// The slot of a single-shard bucket depends on its number. So such a bucket is included if `buckets` lists it,
    /// regardless of `slots`.
    #[must_use]
    pub fn new(slots: Vec<SlotRange>, buckets: BTreeMap<u8, u8>) -> Self {
        Self { slots, buckets, changes: BTreeMap::new(), written: BTreeSet::new(), writer: RecordWriter::default() }
    }

    /// Adds a chunk that [`Engine::scan_chunk`] wrote.
    pub fn add_chunk(&mut self, chunk: &[u8]) -> Result<(), BadRecord> {
        record::effects(chunk).try_for_each(|effect| self.add(effect?))
    }

    pub fn add_records(&mut self, batch: &Batch) -> Result<(), BadRecord> {
        let mut rest = &batch.bytes[..];
        while let Some((content, tail)) = record::split_frame(rest) {
            self.add_chunk(content)?;
            rest = tail;
        }
        if rest.is_empty() { Ok(()) } else { Err(BadRecord::Short) }
    }

    /// The size of the data added since the last [`take_piece`](Self::take_piece).
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.writer.content().len()
    }

    /// Returns the data added since the last call, as one batch to restore.
    pub fn take_piece(&mut self) -> Bytes {
        let length = self.bytes();
        let framed = self.writer.take();
        framed.slice(framed.len().saturating_sub(length)..)
    }

    /// How often the snapshot has so far changed keys of these slots, by [account](Database::account) (database or
    /// bucket).
    #[must_use]
    pub fn changes(&self) -> &BTreeMap<u8, u64> {
        &self.changes
    }

    fn add(&mut self, effect: Effect<'_>) -> Result<(), BadRecord> {
        match effect {
            Effect::Keyed { db, key, change } => {
                if let Some(db) = self.select(db, db.slot_of(key)) {
                    self.writer.push(&Effect::Keyed { db, key, change });
                }
            }
            Effect::Transfer(transfer @ Transfer { from: (from_db, from), to: (db, key), is_copy }) => {
                let slot = transfer.slot().ok_or(BadRecord::Diverged)?;
                if let Some((from_db, db)) = self.renumbered(from_db).zip(self.select(db, slot)) {
                    self.writer.push(&Effect::Transfer(Transfer { from: (from_db, from), to: (db, key), is_copy }));
                }
            }
            Effect::Index { db, name, definition } => {
                if let Some(db) = self.select(db, home_of(db)) {
                    self.writer.push(&Effect::Index { db, name, definition });
                }
            }
            // Only a cluster with a single shard swaps databases, so no other snapshot has keys in them.
            Effect::Swap(pair) if pair.iter().any(|db| self.written.contains(db)) => {
                self.written.extend(pair);
                pair.iter().for_each(|db| *self.changes.entry(db.account()).or_default() += 1);
                self.writer.push(&effect);
            }
            Effect::Swap(_) => {}
            Effect::Script { .. } | Effect::FlushScripts | Effect::Libraries { .. } => self.writer.push(&effect),
            Effect::Flush { db } => self.add_flush(db, SlotRange { first: Slot::FIRST, last: Slot::LAST }, None),
            Effect::FlushSlots { db, slots } => self.add_flush(db, slots, None),
            Effect::EmptySlots { slots } => self.add_flush(None, slots, None),
            Effect::FlushTag { db, tag, slots } => self.add_flush(Some(db), slots, Some(tag)),
            Effect::Dictionary(owner, add @ DictionaryChange::Add { .. }) => {
                if let Some(db) = self.renumbered(owner.database()) {
                    self.writer.push(&Effect::Dictionary(Owner::of(db), add));
                }
            }
            // Another snapshot's values may need the same dictionary.
            Effect::Dictionary(_, DictionaryChange::Drop(_)) => {}
            // A restored bucket is a new bucket, with its own script cache.
            Effect::BucketScripts { .. } => {}
            Effect::Import(_) | Effect::KnownRing(_) | Effect::Source { .. } | Effect::Usage { .. } => {}
            Effect::Receipts(_) => {}
        }
        Ok(())
    }

    /// Notes that the snapshot changes a key of this database and slot. Returns the key's new database, if it is
    /// restored here.
    fn select(&mut self, db: Database, slot: Slot) -> Option<Database> {
        let is_in_slots = self.slots.iter().any(|range| range.contains(slot));
        if is_in_slots {
            *self.changes.entry(db.account()).or_default() += 1;
        }
        let new = self.renumbered(db).filter(|_| is_in_slots || db.slot().is_some())?;
        self.written.insert(db);
        Some(new)
    }

    /// Flushes only databases that this builder has written: the same slots may hold a bucket from another snapshot.
    fn add_flush(&mut self, only: Option<Database>, flushed: SlotRange, tag: Option<Tag>) {
        for old in self.written.iter().filter(|old| only.is_none_or(|only| only == **old)) {
            let Some(db) = self.renumbered(*old) else { continue };
            let ranges = match old.slot().zip(db.slot()) {
                Some((from, to)) if flushed.contains(from) => vec![SlotRange { first: to, last: to }],
                Some(_) => Vec::new(),
                None => self.slots.iter().filter_map(|range| overlap(range, &flushed)).collect(),
            };
            for slots in ranges {
                self.writer.push(&match tag {
                    Some(tag) => Effect::FlushTag { db, tag, slots },
                    None => Effect::FlushSlots { db: Some(db), slots },
                });
            }
        }
    }

    fn renumbered(&self, db: Database) -> Option<Database> {
        db.bucket().map_or(Some(db), |old| self.buckets.get(&old).map(|new| db.with_bucket(*new)))
    }
}

impl Engine {
    /// Removes all keys, scripts, functions and indexes in one record, because an earlier restore may have been
    /// interrupted. Returns the same as [`restore`](Self::restore).
    pub fn begin_restore(&self, permit: Permit<'_>) -> Result<Option<Seq>, BadPiece> {
        let mut piece = RecordWriter::default();
        let effects =
            [Effect::Flush { db: None }, Effect::FlushScripts, Effect::Libraries { change: Libraries::FLUSH }];
        effects.iter().for_each(|effect| piece.push(effect));
        for index in self.indexes.current() {
            piece.push(&Effect::Index { db: index.db, name: &index.name, definition: &[] });
        }
        if !self.sources.lock().is_empty() {
            piece.push(&Effect::Source { position: &SourcePosition::invalid().encode() });
        }
        self.restore(piece.content(), permit)
    }

    /// Applies a batch of backup data from a [`PieceBuilder`], and appends it to the log. Returns the sequence number
    /// of its record. Returns `None`, and does nothing, if the write is not permitted.
    ///
    /// # Errors
    /// The piece is malformed or does not match this shard. Everything restored so far is invalid, and some of it may
    /// have been removed.
    pub fn restore(&self, piece: &[u8], permit: Permit<'_>) -> Result<Option<Seq>, BadPiece> {
        self.check_piece(piece)?;
        let mut numbers: Vec<usize> = lanes_of(piece)?.numbers().collect();
        if numbers.is_empty() {
            // Lock at least one lane: `Engine::barrier` waits only for writers that hold one.
            numbers.push(0);
        }
        let mut lanes = self.lanes.lock_many(&numbers);
        let Some(permit) = WritePermit::request(permit) else { return Ok(None) };
        let compressed = lanes.first().and_then(|lane| self.compression.compress_record(lane, piece));
        let piece = compressed.as_ref().map_or(piece, RecordWriter::content);
        let mut record = RecordWriter::default();
        let applied = self.apply_effects(piece, &mut lanes, None);
        match applied {
            Ok(()) => {
                record.reserve(piece.len());
                record.push_content(piece);
            }
            // Some effects may have been applied. Replicas have received none of them, so the lanes must be emptied.
            Err(_) => self.imports.empty_ranges(&mut lanes, &[SlotRange::ALL], &mut record),
        }
        let seq = self.append_and_unlock(permit, lanes, record);
        self.log.notify();
        Ok(applied.map(|()| Some(seq))?)
    }

    pub(super) fn check_piece(&self, piece: &[u8]) -> Result<(), BadPiece> {
        let mut previous: &[u8] = &[];
        for effect in record::effects(piece) {
            match effect? {
                // Consecutive effects on one collection share the same key slice.
                Effect::Keyed { key, .. }
                    if std::ptr::eq::<[u8]>(std::mem::replace::<&[u8]>(&mut previous, key), key) => {}
                Effect::Keyed { db, key, .. } | Effect::Transfer(Transfer { to: (db, key), .. }) => {
                    let slot = db.slot_of(key);
                    if self.slots.of(slot) != SlotState::Served {
                        return Err(BadPiece::Slot(slot));
                    }
                }
                Effect::Import(_)
                | Effect::KnownRing(_)
                | Effect::Receipts(_)
                | Effect::EmptySlots { .. }
                | Effect::Dictionary(_, DictionaryChange::Drop(_)) => {
                    return Err(BadRecord::Diverged.into());
                }
                _ => {}
            }
        }
        Ok(())
    }
}
