//! Cold values, which are stored in the disk tier: the stub that stays in memory, the payload on disk, and how a lane
//! swaps one for the other.
//!
//! Each type defines its payload ([`DataType::tier_payload`]).
//!
//! A swap does not change the data, so it writes no log record and notifies neither watchers nor blocked clients. Keys
//! of buckets and of search indexes stay in memory. So do lists and streams, because their blocked clients are served in
//! the middle of another request.

use std::num::NonZeroU8;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ringmaster_ring::{Database, Slot};

use super::hash::Seed;
use super::relocator::{DefragCursor, Relocator};
use super::table::Element;
use super::value::{DataType, Stored, Value, with_kind, with_value};
use super::{Entry, Extension, Key, Kind, Lane, SLOTS_PER_LANE, ValueRef, is_bucket};
use super::{Eviction, index_in_lane};
use crate::dictionary::{Compressed, Dictionary, DictionaryId, Frame};
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount};
use crate::record::Change;
use crate::time::UnixMs;

/// Longer strings and larger collections stay in memory, because a value is copied while its lane is locked.
const MOVED_STRING_BYTES_MAX: usize = 8 << 20;
const COLLECTION_BYTES_MAX: usize = 64 << 10;

/// One file of the disk tier. The file must exist as long as any reference to this `Segment` does.
#[derive(Debug)]
pub struct Segment {
    serial: u64,
    live_bytes: AtomicU64,
    /// The dictionaries of the segment's compressed strings. A stub has room only for an index into this list.
    dictionaries: Mutex<Vec<Arc<Dictionary>>>,
}

impl Segment {
    /// `serial` must be unique among the segment files of one engine.
    #[must_use]
    pub fn new(serial: u64) -> Arc<Self> {
        Arc::new(Self { serial, live_bytes: AtomicU64::new(0), dictionaries: Mutex::default() })
    }

    pub fn serial(&self) -> u64 {
        self.serial
    }

    /// How many of its bytes are still referenced by entries.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Relaxed)
    }

    fn dictionaries(&self) -> MutexGuard<'_, Vec<Arc<Dictionary>>> {
        self.dictionaries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps a dictionary for as long as the segment has live bytes. Returns its index plus one, unless the list is
    /// full.
    fn keep(&self, dictionary: &Arc<Dictionary>) -> Option<NonZeroU8> {
        let mut kept = self.dictionaries();
        let index = kept.iter().position(|other| Arc::ptr_eq(other, dictionary)).unwrap_or(kept.len());
        let number = NonZeroU8::new(u8::try_from(index + 1).ok()?)?;
        if index == kept.len() {
            kept.push(Arc::clone(dictionary));
        }
        Some(number)
    }
}

/// The location of a value in the disk tier. The bytes there never change.
#[derive(Clone, Debug)]
pub struct Locator {
    pub segment: Arc<Segment>,
    pub offset: u32,
    pub len: u32,
}

impl Locator {
    /// Identifies the location uniquely.
    pub(crate) fn id(&self) -> (u64, u32) {
        (self.segment.serial, self.offset)
    }
}

/// The stub that an entry holds instead of a value in the disk tier. Dropping it reduces the segment's live bytes.
#[derive(Debug)]
pub(crate) struct Cold {
    locator: Locator,
    pub(super) kind: Kind,
    pub(super) digest: u64,
    /// How much more memory the entry took with its value.
    saved_bytes: u32,
    /// When the value was last read, as the low 16 bits of the Unix time in seconds; 0 for never.
    read_at_s: u16,
    /// For a compressed string, the number that [`Segment::keep`] gave its dictionary.
    dictionary: Option<NonZeroU8>,
}

impl Cold {
    /// `None` if the segment cannot keep the dictionary.
    fn new(locator: Locator, kind: Kind, digest: u64, dictionary: Option<&Arc<Dictionary>>) -> Option<Self> {
        locator.segment.live_bytes.fetch_add(locator.len.into(), Ordering::Relaxed);
        let mut cold = Self { locator, kind, digest, saved_bytes: 0, read_at_s: 0, dictionary: None };
        if let Some(dictionary) = dictionary {
            cold.dictionary = Some(cold.locator.segment.keep(dictionary)?);
        }
        Some(cold)
    }

    /// The dictionary, if the payload is a compressed string.
    pub(crate) fn dictionary(&self) -> Option<Arc<Dictionary>> {
        let index = usize::from(self.dictionary?.get()) - 1;
        self.locator.segment.dictionaries().get(index).cloned()
    }

    pub(crate) fn locator(&self) -> &Locator {
        &self.locator
    }

    pub(crate) fn saved_bytes(&self) -> usize {
        self.saved_bytes as usize
    }

    /// Records a read. Returns the seconds since the previous read, if there was one.
    pub(crate) fn record_read(&mut self, now: UnixMs) -> Option<u16> {
        let now_s = ((now.0 / 1_000) as u16).max(1);
        Some(std::mem::replace(&mut self.read_at_s, now_s)).filter(|at| *at > 0).map(|at| now_s.wrapping_sub(at))
    }
}

impl Drop for Cold {
    fn drop(&mut self) {
        let segment = &self.locator.segment;
        let len = u64::from(self.locator.len);
        if segment.live_bytes.fetch_sub(len, Ordering::Relaxed) == len {
            // Check again under the lock: a new stub adds its bytes before it keeps its dictionary.
            let mut dictionaries = segment.dictionaries();
            if segment.live_bytes() == 0 {
                dictionaries.clear();
            }
        }
    }
}

impl Stored for Cold {
    fn heap_bytes(&self) -> usize {
        0
    }

    fn defragment(&mut self, _from: DefragCursor, _relocator: &mut Relocator) -> Option<DefragCursor> {
        None
    }
}

/// How many values of all lanes are in the disk tier, and how much memory that saves.
#[derive(Debug, Default)]
pub(crate) struct ColdTally {
    pub(crate) values: AtomicU64,
    pub(crate) saved_bytes: AtomicU64,
}

/// The counts of [`ColdTally`] for each slot of one lane, so that a whole slot can be removed at once.
#[derive(Debug)]
pub(super) struct ColdCounts {
    /// Empty until the lane first moves a value to disk.
    by_slot: Vec<(u64, u64)>,
    tally: Arc<ColdTally>,
}

impl ColdCounts {
    pub(super) fn new(tally: Arc<ColdTally>) -> Self {
        Self { by_slot: Vec::new(), tally }
    }

    pub(super) fn saved_bytes(&self, slot_index: usize) -> u64 {
        self.by_slot.get(slot_index).map_or(0, |(_, bytes)| *bytes)
    }

    fn add(&mut self, slot_index: usize, saved_bytes: usize) {
        self.by_slot.resize(SLOTS_PER_LANE, (0, 0));
        if let Some((values, bytes)) = self.by_slot.get_mut(slot_index) {
            (*values, *bytes) = (*values + 1, *bytes + saved_bytes as u64);
            self.tally.values.fetch_add(1, Ordering::Relaxed);
            self.tally.saved_bytes.fetch_add(saved_bytes as u64, Ordering::Relaxed);
        }
    }

    #[cold]
    pub(super) fn remove(&mut self, slot_index: usize, saved_bytes: usize) {
        self.subtract(slot_index, (1, saved_bytes as u64));
    }

    pub(super) fn remove_all(&mut self, slot_index: usize) {
        if let Some(all) = self.by_slot.get(slot_index).copied() {
            self.subtract(slot_index, all);
        }
    }

    fn subtract(&mut self, slot_index: usize, removed: (u64, u64)) {
        if let Some((values, bytes)) = self.by_slot.get_mut(slot_index) {
            (*values, *bytes) = (*values - removed.0, *bytes - removed.1);
            self.tally.values.fetch_sub(removed.0, Ordering::Relaxed);
            self.tally.saved_bytes.fetch_sub(removed.1, Ordering::Relaxed);
        }
    }
}

/// An entry whose value could move to the disk tier.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TierCandidate {
    pub(crate) slot: Slot,
    pub(crate) hash: u64,
    pub(crate) bytes: usize,
    /// Higher for entries that are used less.
    pub(crate) coldness: u64,
}

/// Totals of a search for values to move to disk: how many entries it sampled, and the memory of those that the policy
/// may evict.
#[derive(Debug, Default)]
pub(crate) struct SampleTotals {
    pub(crate) entries: usize,
    pub(crate) cold_bytes: usize,
    pub(crate) other_bytes: usize,
}

impl SampleTotals {
    fn add(&mut self, entry: &Entry, bytes: usize, policy: Eviction) {
        self.entries += 1;
        if policy.covers(entry) {
            *if entry.cold().is_some() { &mut self.cold_bytes } else { &mut self.other_bytes } += bytes;
        }
    }
}

/// A copy of a value that is being written to the disk tier. `slot` and `hash` identify its entry.
#[derive(Debug)]
pub struct OutgoingValue {
    pub slot: Slot,
    pub hash: u64,
    pub payload: Vec<u8>,
    kind: Kind,
    digest: u64,
    /// Set if the payload is a compressed string.
    dictionary: Option<Arc<Dictionary>>,
}

impl OutgoingValue {
    /// Computes the digest of a string. Call it without holding a lane, since the string may be long.
    pub(crate) fn finish(mut self) -> Self {
        if let Some(dictionary) = &self.dictionary {
            self.digest = ValueRef::Compressed(Compressed { dictionary, bytes: &self.payload }).digest();
        } else if self.kind == Kind::String {
            self.digest = ValueRef::String(&self.payload).digest();
        }
        self
    }
}

impl Change<'_> {
    /// Whether applying the change requires the key's current value.
    pub(crate) fn needs_value(&self) -> bool {
        !self.is_put() && !matches!(self, Self::Recompress { .. } | Self::Mark { .. } | Self::Del | Self::Expire { .. })
    }
}

impl Entry {
    /// Whether another member may have this value in its disk tier, and so know only the digest of the whole value. The
    /// size limit for collections is doubled, because that member may encode the collection differently. The
    /// largest difference is a packed hash or set of 512 elements, which takes less than that limit as a table.
    pub(crate) fn may_be_cold_elsewhere(&self) -> bool {
        match self.value() {
            _ if is_bucket(self.db()) => false,
            ValueRef::String(bytes) => bytes.len() <= MOVED_STRING_BYTES_MAX,
            ValueRef::Compressed(_) | ValueRef::Cold(_) => true,
            value => {
                with_kind!(value.kind(), Type => Type::HAS_TIER_FORMAT)
                    && self.bytes().saturating_sub(self.key().len()) <= 2 * COLLECTION_BYTES_MAX
            }
        }
    }

    /// Returns a copy of this entry with its value loaded from `payload`, the bytes read from disk. `None` if the value
    /// is not in the disk tier, or if the payload is invalid for its type.
    pub(crate) fn warmed(&self, seed: Seed, payload: &[u8]) -> Option<Self> {
        let mut warm = match (self.cold()?.kind, self.cold()?.dictionary()) {
            (_, Some(dictionary)) => self.with_compressed(Compressed::new(&dictionary, payload).ok()?),
            (Kind::String, None) => self.with_string(payload),
            (Kind::Json, None) => self.with_value(Value::Json(Arc::new(payload.to_vec()))),
            (kind, None) => self.with_collection(seed, kind, payload)?,
        };
        warm.set_usage(self.usage());
        Some(warm)
    }
}

impl Lane {
    /// The stub of a key whose value is in the disk tier, even if the key has expired.
    pub(crate) fn cold(&self, key: &Key<'_>) -> Option<&Cold> {
        self.entry(key)?.cold()
    }

    /// Adds a sampled entry to the totals, and returns it as a candidate if its value could move to disk.
    pub(crate) fn as_tier_candidate(
        &self,
        (slot, entry): (Slot, &Entry),
        bytes_min: usize,
        now: UnixMs,
        totals: &mut SampleTotals,
    ) -> Option<TierCandidate> {
        let bytes = entry.bytes();
        totals.add(entry, bytes, self.eviction);
        (is_movable(entry, bytes_min) && !self.is_flushed(entry) && !self.is_indexed(entry)).then(|| {
            let coldness = entry.usage().coldness(self.eviction.usage_kind(), now, || bytes);
            TierCandidate { slot, hash: entry.hash(self.seed), bytes, coldness }
        })
    }

    /// Copies a candidate's value, if it can still move to disk.
    pub(crate) fn copy_tier_candidate(
        &self,
        TierCandidate { slot, hash, .. }: TierCandidate,
        bytes_min: usize,
    ) -> Option<OutgoingValue> {
        let entry = self.entries(Database::ZERO, slot)?.get(hash, |entry| entry.hash(self.seed) == hash);
        let value = entry.filter(|entry| is_movable(entry, bytes_min))?.value();
        let digest = if value.kind() == Kind::String { 0 } else { value.digest() };
        let dictionary = entry?.compressed().map(|compressed| Arc::clone(compressed.dictionary));
        Some(OutgoingValue { slot, hash, payload: payload_of(value)?, kind: value.kind(), digest, dictionary })
    }

    /// Replaces an entry's value with a stub that points to `locator`, unless the value has changed since it was
    /// copied. Returns the old entry.
    pub(crate) fn make_cold(&mut self, outgoing: &OutgoingValue, locator: Locator) -> Option<Entry> {
        let seed = self.seed;
        let &OutgoingValue { slot, hash, ref payload, kind, digest, ref dictionary } = outgoing;
        let entry = self.entries(Database::ZERO, slot)?.get(hash, |entry| entry.hash(seed) == hash)?;
        let is_same = match entry.value() {
            value if value.kind() != kind || !is_movable(entry, 0) => false,
            ValueRef::String(bytes) => dictionary.is_none() && bytes == payload,
            ValueRef::Compressed(now) => {
                dictionary.as_ref().is_some_and(|it| Arc::ptr_eq(it, now.dictionary)) && now.bytes == payload
            }
            value => payload_of(value).is_some_and(|now| now == *payload),
        };
        let cold = is_same.then(|| Cold::new(locator, kind, digest, dictionary.as_ref()))??;
        let mut stub = entry.with_value(Value::Cold(Box::new(cold)));
        let saved_bytes = u32::try_from(entry.bytes().saturating_sub(stub.bytes())).ok()?;
        stub.cold_mut()?.saved_bytes = saved_bytes;
        self.swap_entry(slot, hash, stub)
    }

    /// Loads a key's value from `payload`, the bytes read from disk. Returns the old entry, or `None` if the value is
    /// not in the disk tier or the payload is invalid for its type.
    pub(crate) fn warm(&mut self, key: &Key<'_>, payload: &[u8]) -> Option<Entry> {
        debug_assert!(!is_bucket(key.db), "{key:?} is of a bucket");
        let warm = self.entry(key)?.warmed(self.seed, payload)?;
        self.swap_entry(key.slot, key.hash, warm)
    }

    /// Replaces the entry that has the same key as `other`, if there is one. Both must hold the same data. Returns the
    /// old entry.
    pub(crate) fn swap_entry(&mut self, slot: Slot, hash: u64, other: Entry) -> Option<Entry> {
        let slot_index = index_in_lane(slot);
        let table = self.slots.get_mut(slot_index)?;
        let entry = table.entries.get_mut(hash, |entry| entry.has_key(other.db(), other.key()))?;
        let bytes = other.bytes();
        let saved_bytes = other.cold().map(Cold::saved_bytes);
        let former = entry.replace(other);
        let former_bytes = former.bytes();
        table.used_bytes = table.used_bytes + bytes - former_bytes;
        self.used_bytes = self.used_bytes + bytes - former_bytes;
        if let Some(cold) = former.cold() {
            self.cold.remove(slot_index, cold.saved_bytes());
        }
        if let Some(saved_bytes) = saved_bytes {
            self.cold.add(slot_index, saved_bytes);
        }
        Some(former)
    }

    /// Whether an entry with this slot and hash points to `locator`.
    pub(crate) fn refers_to(&self, slot: Slot, hash: u64, locator: &Locator) -> bool {
        self.entries(Database::ZERO, slot)
            .is_some_and(|entries| entries.get(hash, |entry| is_stored_at(entry, locator)).is_some())
    }

    /// The hash and the locator of each entry in `slot` whose value is stored in `segment`.
    pub(crate) fn cold_in(&self, slot: Slot, segment: &Segment) -> Vec<(u64, Locator)> {
        let Some(entries) = self.entries(Database::ZERO, slot) else { return Vec::new() };
        let located = entries.iter().filter_map(|entry| Some((entry, &entry.cold()?.locator)));
        let in_segment = located.filter(|(_, locator)| locator.segment.serial == segment.serial);
        in_segment.map(|(entry, locator)| (entry.hash(self.seed), locator.clone())).collect()
    }

    /// Repoints the entry that refers to `from`, if it still exists, to the copy at `to`.
    pub(crate) fn relocate(&mut self, slot: Slot, hash: u64, from: &Locator, to: Locator) {
        let table = self.slots.get_mut(index_in_lane(slot));
        let entry = table.and_then(|table| table.entries.get_mut(hash, |entry| is_stored_at(entry, from)));
        if let Some(cold) = entry.and_then(Entry::cold_mut)
            && let Some(mut moved) = Cold::new(to, cold.kind, cold.digest, cold.dictionary().as_ref())
        {
            (moved.saved_bytes, moved.read_at_s) = (cold.saved_bytes, cold.read_at_s);
            *cold = moved;
        }
    }
}

/// Like [`Entry::describe`], for a value in the disk tier: visits the changes that recreate it under an absent key.
/// `None` if the payload is invalid for its type.
pub(crate) fn describe_cold(
    (kind, dictionary, payload): (Kind, Option<DictionaryId>, &[u8]),
    expires_at: Option<UnixMs>,
    extension: Extension<'_>,
    mut visit: impl FnMut(Change<'_>),
) -> Option<()> {
    if kind == Kind::String {
        visit(match dictionary.map(|dictionary| Frame { dictionary, bytes: payload }) {
            Some(frame) => Change::PutCompressed { frame, expires_at, extension },
            None => Change::put(payload, expires_at, extension),
        });
        return Some(());
    }
    with_kind!(kind, Type => Type::describe_tier_payload(payload, &mut visit))?;
    if expires_at.is_some() {
        visit(Change::Expire { at: expires_at });
    }
    Some(())
}

fn is_stored_at(entry: &Entry, locator: &Locator) -> bool {
    entry.cold().is_some_and(|cold| cold.locator.id() == locator.id())
}

fn is_movable(entry: &Entry, bytes_min: usize) -> bool {
    match entry.value() {
        ValueRef::String(bytes) | ValueRef::Compressed(Compressed { bytes, .. }) => {
            (bytes_min..=MOVED_STRING_BYTES_MAX).contains(&bytes.len())
        }
        value => {
            with_value!(value, value => value.can_move_to_tier(), _ => false)
                && (bytes_min..=COLLECTION_BYTES_MAX).contains(&entry.bytes().saturating_sub(entry.key().len()))
        }
    }
}

fn payload_of(value: ValueRef<'_>) -> Option<Vec<u8>> {
    match value {
        ValueRef::Compressed(compressed) => Some(compressed.bytes.to_vec()),
        _ => with_value!(value, value => value.tier_payload(), _ => None),
    }
}

#[cfg(debug_assertions)]
impl ColdCounts {
    pub(super) fn check_slot(&self, slot_index: usize, table: &super::SlotTable) -> Checked {
        let stubs = table.entries.iter().filter_map(Entry::cold);
        let actual = stubs.fold((0, 0), |(values, bytes), cold| (values + 1, bytes + cold.saved_bytes() as u64));
        recount("cold values and their bytes", self.by_slot.get(slot_index).copied().unwrap_or_default(), actual)
    }

    /// Compares the shared tally with the counts of all lanes.
    pub(super) fn check_tally(&self, lanes: &[&Lane]) -> Checked {
        let slots = lanes.iter().flat_map(|lane| &lane.cold.by_slot);
        let actual = slots.fold([0, 0], |[values, bytes], slot| [values + slot.0, bytes + slot.1]);
        let counted = [&self.tally.values, &self.tally.saved_bytes].map(|count| count.load(Ordering::Relaxed));
        recount("all cold values and their bytes", counted, actual)
    }
}
