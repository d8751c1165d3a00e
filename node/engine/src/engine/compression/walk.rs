//! Walks over the keyspace, and compresses strings again with their owner's current dictionary.

use ringmaster_ring::{Database, SLOT_COUNT, Slot};

use super::PLAIN_BYTES_MIN;
use crate::dictionary::{DictionaryId, Owner, PLAIN_BYTES_MAX};
use crate::engine::Engine;
use crate::keyspace::{Entry, Key, Lane, lane_of};
use crate::permit::{Permit, WritePermit};
use crate::record::{Change, Effect, RecordWriter};
use crate::slots::SlotState;

/// While a lane is locked, about this many bytes are compressed, or this many other keys are skipped.
const STEP_BYTES: usize = 16 << 10;
const STEP_KEYS: usize = 512;

/// The position of a walk, which starts over after the last slot.
#[derive(Debug, Default)]
pub(super) struct Walk {
    slot: u16,
    hash: u64,
}

/// Which of an owner's strings a walk rewrites.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rewrite {
    /// Those of other dictionaries. A string that APPEND or SETBIT has made plain stays so.
    Compressed,
    All,
}

/// A string in its new form.
struct Rewritten {
    db: Database,
    name: Box<[u8]>,
    dictionary: Option<DictionaryId>,
    bytes: Vec<u8>,
}

impl Walk {
    /// Rewrites a few strings. Returns whether that has finished a slot, or `None` if it may not write now.
    pub(super) fn step(
        &mut self,
        engine: &Engine,
        rewrite_of: impl Fn(Owner) -> Option<Rewrite>,
        permit: Permit<'_>,
    ) -> Option<bool> {
        let slot = Slot::new(self.slot)?;
        let mut lane = engine.lanes.lock_unless_busy(lane_of(slot)).ok()?;
        let permit = WritePermit::request(permit)?;
        let mut rewritten = Vec::new();
        let mut next = None;
        let mut bytes = 0;
        if lane.len() > 0 && engine.slots.of(slot) == SlotState::Served {
            for (count, (hash, entry)) in lane.in_hash_order(slot, self.hash).enumerate() {
                if (bytes >= STEP_BYTES || count >= STEP_KEYS) && hash != self.hash {
                    next = Some(hash);
                    break;
                }
                if rewrite_of(Owner::of(entry.db())).is_some_and(|rewrite| is_due(engine, &lane, entry, rewrite)) {
                    bytes += entry.value().string_len().unwrap_or(0);
                    rewritten.extend(rewrite(engine, &lane, entry));
                }
            }
        }
        let mut record = RecordWriter::default();
        for Rewritten { db, name, dictionary, bytes } in &rewritten {
            let change = Change::Recompress { dictionary: *dictionary, bytes };
            if lane.apply(&Key::in_slot(engine.seed, *db, slot, name), &change, engine.now()).is_ok() {
                record.push(&Effect::Keyed { db: *db, key: name, change });
            }
        }
        if !record.is_empty() {
            // No client can observe this record, so reads need not wait for it.
            lane.imported_seq = record.finish(|framed| engine.log.append(permit, framed));
            drop(lane);
            engine.log.notify();
        }
        *self = next.map_or(Self { slot: (self.slot + 1) % SLOT_COUNT, hash: 0 }, |hash| Self { hash, ..*self });
        Some(next.is_none())
    }
}

fn is_due(engine: &Engine, lane: &Lane, entry: &Entry, rewrite: Rewrite) -> bool {
    let current = lane.dictionaries.current(Owner::of(entry.db())).map(|dictionary| dictionary.id);
    let len_min = if engine.compression.is_eager() { 0 } else { PLAIN_BYTES_MIN };
    let is_due = match (entry.compressed(), entry.value().string_len()) {
        (Some(compressed), _) => Some(compressed.dictionary.id) != current,
        (None, Some(len)) => rewrite == Rewrite::All && current.is_some() && (len_min..=PLAIN_BYTES_MAX).contains(&len),
        (None, None) => false,
    };
    is_due && !lane.is_flushed(entry)
}

/// `None` if the string should stay as it is. While memory is full, no string grows.
fn rewrite(engine: &Engine, lane: &Lane, entry: &Entry) -> Option<Rewritten> {
    let db = entry.db();
    let plain = entry.value().string().ok()?;
    let compressed = lane
        .dictionaries
        .current(Owner::of(db))
        .and_then(|dictionary| Some((Some(dictionary.id), engine.compression.frame_of(dictionary, &plain)?)));
    let before = entry.compressed().map(|compressed| compressed.bytes.len());
    let (dictionary, bytes) = compressed.or_else(|| before.map(|_| (None, plain.into_owned())))?;
    let is_full = || engine.memory_use().is_over_maxmemory() || engine.is_over_share(db);
    let grows = before.is_some_and(|before| bytes.len() > before);
    (!(grows && is_full())).then(|| Rewritten { db, name: entry.key().into(), dictionary, bytes })
}
