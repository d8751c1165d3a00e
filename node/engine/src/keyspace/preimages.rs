//! Lets an export read the keyspace as it was at one instant, while commands change it (docs/internals/adr/0029).
//!
//! Each lane knows which of its keys the export has yet to read. Before the first change to such a key, the lane queues
//! a copy of it, the *preimage*, and notes that the export must skip the key. A key that was absent is only noted.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use ringmaster_ring::{Database, Slot};

use super::{Entry, Key, Kind, Lane, Locator, index_in_lane, is_bucket, sip, slot_at};
use crate::dictionary::Dictionary;
use crate::slots::LaneSlots;

/// A larger value is not copied, because its lane would stay locked for too long.
const VALUE_BYTES_MAX: usize = 256 << 20;
/// A flush or a swap locks all lanes, so it visits at most this many keys in each of them for an export.
const VISITED_KEYS_MAX: usize = 2 << 10;
/// The memory that a note about a skipped key takes.
const NOTE_BYTES: usize = 48;

/// A copy of a key, outside the keyspace.
#[derive(Debug)]
pub(crate) struct Preimage {
    /// Holds an empty string if the value is in the disk tier.
    pub(crate) entry: Entry,
    pub(crate) cold: Option<ColdValue>,
}

/// A value that can be read without a lock, because values on disk never change.
#[derive(Debug)]
pub(crate) struct ColdValue {
    pub(crate) kind: Kind,
    pub(crate) dictionary: Option<Arc<Dictionary>>,
    pub(crate) locator: Locator,
}

impl Preimage {
    pub(crate) fn of(entry: &Entry) -> Self {
        let cold = entry.cold().map(|cold| ColdValue {
            kind: entry.value().kind(),
            dictionary: cold.dictionary(),
            locator: cold.locator().clone(),
        });
        Self { entry: entry.duplicate(entry.db(), entry.key()).unwrap_or_else(|| entry.with_string(b"")), cold }
    }

    /// The memory that the preimage of `entry` takes.
    fn bytes_for(entry: &Entry) -> usize {
        size_of::<Self>() + entry.bytes()
    }
}

/// Why the data of an export's instant is gone.
#[derive(Debug)]
pub(crate) enum InstantLost {
    NoRoom,
    TooLarge { name: Box<[u8]>, bytes: usize },
    Flushed,
    SlotsMoved,
}

/// The state of one export that all lanes share.
#[derive(Debug, Default)]
pub(crate) struct Preimages {
    /// The exported bucket, or `None` for the keys outside buckets.
    bucket: Option<u8>,
    /// The preimages that the export has yet to take, each with its share of `held_bytes`.
    queue: Mutex<Vec<(Preimage, usize)>>,
    held_bytes: AtomicUsize,
    pub(crate) bytes_max: AtomicUsize,
    pub(crate) lost: OnceLock<InstantLost>,
}

impl Preimages {
    pub(crate) fn new(bucket: Option<u8>) -> Self {
        Self { bucket, ..Self::default() }
    }

    pub(crate) fn count(&self) -> usize {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Takes the latest queued preimage, or the one of `key`.
    pub(crate) fn take(&self, key: Option<&Key<'_>>) -> Option<Preimage> {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let is_wanted = |entry: &Entry| key.is_none_or(|key| entry.has_key(key.db, key.bytes));
        let index = queue.iter().rposition(|(preimage, _)| is_wanted(&preimage.entry))?;
        let (preimage, bytes) = queue.swap_remove(index);
        self.held_bytes.fetch_sub(bytes, Ordering::Relaxed);
        Some(preimage)
    }

    fn reserve(&self, bytes: usize) -> bool {
        self.held_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= self.bytes_max.load(Ordering::Relaxed)
    }

    fn add(&self, entry: &Entry) {
        let bytes = Preimage::bytes_for(entry);
        if bytes > VALUE_BYTES_MAX.min(self.bytes_max.load(Ordering::Relaxed)) {
            self.lose(InstantLost::TooLarge { name: entry.key().into(), bytes });
        } else if self.reserve(bytes) {
            let preimage = Preimage::of(entry);
            self.queue.lock().unwrap_or_else(PoisonError::into_inner).push((preimage, bytes));
        } else {
            self.lose(InstantLost::NoRoom);
        }
    }

    fn lose(&self, why: InstantLost) {
        self.lost.get_or_init(|| why);
    }
}

/// The progress of one export in one lane. It reads slots in ascending order, and each slot in hash order.
#[derive(Debug)]
pub(crate) struct Reader {
    preimages: Arc<Preimages>,
    lane: usize,
    /// The slots that the export has not finished.
    unread: LaneSlots,
    /// The slot and hash at which the export continues.
    next: (Slot, u64),
    /// The unread keys that the export must skip. A second hash tells apart keys whose first hashes collide.
    skipped: BTreeSet<(Slot, u64, u64)>,
}

impl Reader {
    pub(crate) fn new(preimages: Arc<Preimages>, lane: usize, unread: LaneSlots) -> Self {
        Self { preimages, lane, unread, next: (Slot::of_key(b""), 0), skipped: BTreeSet::new() }
    }

    pub(crate) fn skips(&self, key: &Key<'_>) -> bool {
        !self.skipped.is_empty() && self.skipped.contains(&identity(key))
    }

    /// Notes that the export must skip `key`. Returns whether it would have read the key otherwise.
    pub(crate) fn skip(&mut self, key: &Key<'_>) -> bool {
        let is_unread = self.unread.contains(key.slot) && (key.slot, key.hash) >= self.next;
        let is_new = is_unread && self.reads(Some(key.db)) && self.skipped.insert(identity(key));
        if is_new && !self.preimages.reserve(NOTE_BYTES) {
            self.preimages.lose(InstantLost::NoRoom);
        }
        is_new
    }

    /// Records that the export continues at the hash `next` of `slot`, or has finished that slot.
    pub(crate) fn advance(&mut self, slot: Slot, next: Option<u64>) {
        if next.is_none() {
            self.unread = self.unread.without(index_in_lane(slot));
        }
        let hash = next.unwrap_or(u64::MAX);
        self.next = (slot, hash);
        let ahead = self.skipped.split_off(&(slot, hash, 0));
        let passed = std::mem::replace(&mut self.skipped, ahead);
        self.preimages.held_bytes.fetch_sub(passed.len() * NOTE_BYTES, Ordering::Relaxed);
    }

    /// Whether the export still needs data of `db`, or of any database.
    fn reads(&self, db: Option<Database>) -> bool {
        db.is_none_or(|db| db.bucket() == self.preimages.bucket) && self.preimages.lost.get().is_none()
    }

    fn preserve(&mut self, lane: &Lane, key: &Key<'_>) {
        if self.skip(key)
            && let Some(entry) = lane.entry(key)
        {
            self.preimages.add(entry);
        }
    }

    /// Preserves the keys of `db`, or of all databases, in the slots of `among`. They may move to `destination`.
    fn preserve_all(&mut self, lane: &Lane, db: Option<Database>, among: LaneSlots, destination: Option<Database>) {
        if !self.reads(db) {
            return;
        }
        let number = self.lane;
        let may_have_keys = |index: &usize| {
            db.is_none_or(|db| {
                let table = lane.table_at(db, *index);
                table.is_some_and(|table| is_bucket(db) || lane.counts.in_slot(db, *index, table).keys > 0)
            })
        };
        let slots = self.unread.and(among).indexes().filter(may_have_keys).filter_map(|index| slot_at(number, index));
        let mut entries = slots.flat_map(|slot| lane.in_hash_order(slot, 0));
        for (_, entry) in entries.by_ref().take(VISITED_KEYS_MAX) {
            if db.is_none_or(|db| db == entry.db()) {
                for db in destination.into_iter().chain([entry.db()]) {
                    self.preserve(lane, &Key::new(lane.seed, db, entry.key()));
                }
            }
        }
        if entries.next().is_some() {
            self.preimages.lose(InstantLost::Flushed);
        }
    }
}

fn identity(key: &Key<'_>) -> (Slot, u64, u64) {
    (key.slot, key.hash, sip::<1, 3>([key.hash, 0], key.bytes))
}

impl Lane {
    pub(crate) fn add_reader(&mut self, reader: Reader) {
        self.readers.push(reader);
        self.is_observed = true;
    }

    pub(crate) fn remove_reader(&mut self, preimages: &Arc<Preimages>) -> Option<Reader> {
        let index = self.readers.iter().position(|reader| Arc::ptr_eq(&reader.preimages, preimages))?;
        Some(self.readers.swap_remove(index))
    }

    pub(crate) fn reader(&self, preimages: &Arc<Preimages>) -> Option<&Reader> {
        self.readers.iter().find(|reader| Arc::ptr_eq(&reader.preimages, preimages))
    }

    pub(crate) fn reader_mut(&mut self, preimages: &Arc<Preimages>) -> Option<&mut Reader> {
        self.readers.iter_mut().find(|reader| Arc::ptr_eq(&reader.preimages, preimages))
    }

    /// Call this before a key changes.
    pub(super) fn preserve(&mut self, key: &Key<'_>) {
        self.for_each_reader(|reader, lane| reader.preserve(lane, key));
    }

    /// Call this before the keys of `db`, or of all databases, are deleted or move to the database `destination`.
    pub(super) fn preserve_all(&mut self, db: Option<Database>, among: LaneSlots, destination: Option<Database>) {
        self.for_each_reader(|reader, lane| reader.preserve_all(lane, db, among, destination));
    }

    /// Fails the exports that have yet to read any of these slots, which are being emptied for a migration.
    pub(super) fn abandon_slots(&self, among: LaneSlots) {
        let affected = self.readers.iter().filter(|reader| reader.unread.overlaps(among));
        affected.for_each(|reader| reader.preimages.lose(InstantLost::SlotsMoved));
    }

    fn for_each_reader(&mut self, act: impl Fn(&mut Reader, &Self)) {
        let mut readers = std::mem::take(&mut self.readers);
        readers.iter_mut().for_each(|reader| act(reader, self));
        self.readers = readers;
    }
}
