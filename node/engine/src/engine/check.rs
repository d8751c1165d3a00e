//! Compares two copies of a shard in bounded steps (ADR 0035).
//!
//! The primary writes a [`Probe`]: a run of items, each with its digest at one log position. The replica digests the
//! same items at that position. Items name keys and elements, so the members' hash orders do not matter. Counts reveal
//! the keys and elements that only the replica has.
//!
//! Neither side waits for a lane, reads the disk tier, checks the time, or counts a use of a key.

mod item;

use ringmaster_ring::{Database, Seq, Slot};

use self::item::Item;
use super::{Engine, PREFETCH_MAX};
use crate::keyspace::{Entry, ITEM_BYTES, Key, LANE_COUNT, Lane, PREFETCH_STEPS, Part, Seed, lane_of, slot_at};
use crate::record::{Change, take_u64};
use crate::time::UnixMs;

/// How many entries one step may visit to count keys in slots that may contain keys with flushed tags.
const COUNTED_ENTRIES_MAX: usize = 8_192;
/// The most bytes of data that one probe may be asked to cover.
const PROBE_BYTES_MAX: usize = 1 << 20;
/// The primary never digests a value of nearly this size as one item. So if the replica's value is larger, it differs,
/// and need not be read.
const WHOLE_BYTES_MAX: usize = 32 << 20;

/// The progress of one comparison pass over the shard's data. It is valid only for the engine that returned it.
#[derive(Clone, Debug, Default)]
pub struct CheckCursor {
    first_lane: usize,
    lanes_done: usize,
    /// The slot's index in its lane.
    slot_index: usize,
    /// The hash of the next key.
    hash: u64,
    /// The next part of that key to digest, encoded. Empty if the key has not been started.
    part: Vec<u8>,
}

impl CheckCursor {
    /// Starts a comparison pass. `offset` selects the starting point, so that interrupted passes do not all cover the
    /// same keys.
    #[must_use]
    pub fn start(offset: u64) -> Self {
        Self { first_lane: offset as usize % LANE_COUNT, ..Self::default() }
    }

    #[must_use]
    pub fn is_end(&self) -> bool {
        self.lanes_done >= LANE_COUNT
    }
}

/// The digests that the primary sends to a replica in one step of a comparison pass.
#[derive(Debug)]
pub struct Probe {
    /// The digests reflect the data after this record.
    pub at: Seq,
    /// The input of [`Engine::compare`].
    pub items: Vec<u8>,
    /// About how much data the items cover.
    pub data_bytes: usize,
    pub next: CheckCursor,
    budget_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Comparison {
    Equal,
    Differs(Slot),
    /// A lane was busy, the log was at another position, or the probe did not decode. The step must be repeated.
    Undecided,
}

/// A decoded item of a probe, with its slot and key at the replica.
struct ExpectedItem<'a> {
    item: Item<'a>,
    slot: Slot,
    /// The key that the probe named last.
    key: Option<Key<'a>>,
    digest: u64,
}

impl Engine {
    /// Digests about `bytes_max` bytes of one lane, from the cursor on. Returns `None` if the lane is busy.
    pub fn probe(&self, from: &CheckCursor, bytes_max: usize) -> Option<Probe> {
        let lane = self.lanes.try_lock((from.first_lane + from.lanes_done) % LANE_COUNT)?;
        // While the lane is locked, its data reflects all of its records up to the log's end.
        let at = self.log().end().seq;
        let bytes_max = bytes_max.clamp(1, PROBE_BYTES_MAX);
        let mut probe = Probe { at, items: Vec::new(), data_bytes: 0, next: from.clone(), budget_bytes: bytes_max };
        let mut count_budget = COUNTED_ENTRIES_MAX;
        while let Some(slot) = slot_at(lane.number, probe.next.slot_index) {
            if !probe_keys(self.seed, &lane, slot, bytes_max, &mut probe) {
                return Some(probe);
            }
            if let Some(count) = self.count_unflushed(&lane, slot, &mut count_budget) {
                probe.push(Item::KeyCount(slot), count);
            }
            probe.next = CheckCursor { slot_index: probe.next.slot_index + 1, hash: 0, part: Vec::new(), ..probe.next };
        }
        (probe.next.lanes_done, probe.next.slot_index) = (from.lanes_done + 1, 0);
        Some(probe)
    }

    /// Compares the items of a primary's probe with this copy. No record may be applied meanwhile.
    pub fn compare(&self, at: Seq, items: &[u8]) -> Comparison {
        (self.log().end().seq == at).then(|| self.compare_items(items)).flatten().unwrap_or(Comparison::Undecided)
    }

    /// For tests: replaces a value by a string without logging it, so that this copy differs. Returns whether it did.
    pub fn corrupt_for_test(&self, db: Database, key: &[u8], now: UnixMs) -> bool {
        let key = Key::new(self.seed, db, key);
        let Ok(mut lane) = self.lanes.lock_unless_busy(lane_of(key.slot)) else { return false };
        let Some(entry) = lane.entry(&key) else { return false };
        let value = format!("altered-{:x}", entry.digest());
        let change = Change::Put { value: value.as_bytes(), expires_at: entry.expires_at() };
        lane.apply(&key, &change, now).is_ok()
    }

    fn compare_items(&self, items: &[u8]) -> Option<Comparison> {
        let mut count_budget = COUNTED_ENTRIES_MAX;
        // The primary may run a version that maps slots to lanes differently.
        for lane_items in decode(self.seed, items)?.chunk_by(|a, b| lane_of(a.slot) == lane_of(b.slot)) {
            let lane = self.lanes.try_lock(lane_of(lane_items.first()?.slot))?;
            for batch in lane_items.chunks(PREFETCH_MAX) {
                prefetch_expected(self.seed, &lane, batch);
                if let Some(differing) = batch.iter().find(|expected| !self.matches(&lane, expected, &mut count_budget))
                {
                    return Some(Comparison::Differs(differing.slot));
                }
            }
        }
        Some(Comparison::Equal)
    }

    fn matches(&self, lane: &Lane, expected: &ExpectedItem<'_>, count_budget: &mut usize) -> bool {
        let entry = || lane.entry(expected.key.as_ref()?);
        let found = match expected.item {
            Item::KeyCount(slot) => self.count_unflushed(lane, slot, count_budget).or(Some(expected.digest)),
            Item::WholeKey(..) => entry().filter(|it| value_bytes(it) <= WHOLE_BYTES_MAX).map(Entry::digest),
            Item::KeyHeader(..) => entry().map(Entry::header_digest),
            Item::Part(part) => entry().and_then(|it| it.value().digest_part(self.seed, part)).map(|it| it.hash),
        };
        found == Some(expected.digest)
    }

    /// Counts the keys of a slot, except those with flushed tags, which each member frees at its own pace. Returns
    /// `None` if that would visit more than `count_budget` entries.
    fn count_unflushed(&self, lane: &Lane, slot: Slot, count_budget: &mut usize) -> Option<u64> {
        let (count, _) = lane.keys_and_bytes(slot);
        if !lane.tagged().contains(slot) || self.has_freed_flushed_keys() {
            return Some(count);
        }
        *count_budget = count_budget.checked_sub(count as usize)?;
        Some(lane.in_hash_order(slot, 0).filter(|(_, entry)| !lane.is_flushed(entry)).count() as u64)
    }
}

impl Probe {
    fn push(&mut self, item: Item<'_>, digest: u64) {
        item.write(&mut self.items);
        self.items.extend_from_slice(&digest.to_le_bytes());
    }

    fn spend(&mut self, bytes: usize) {
        self.data_bytes += bytes;
        self.budget_bytes = self.budget_bytes.saturating_sub(bytes + ITEM_BYTES);
    }
}

/// Adds the keys of a slot until the budget is spent. Returns whether it reached the end of the slot.
fn probe_keys(seed: Seed, lane: &Lane, slot: Slot, bytes_max: usize, probe: &mut Probe) -> bool {
    for (hash, entry) in lane.in_hash_order(slot, probe.next.hash) {
        if std::mem::replace(&mut probe.next.hash, hash) != hash {
            probe.next.part.clear();
        }
        if probe.budget_bytes == 0 {
            return false;
        }
        if lane.is_flushed(entry) {
            probe.spend(0);
        } else if value_bytes(entry) <= bytes_max || entry.may_be_cold_elsewhere() || entry.compressed().is_some() {
            probe.push(Item::WholeKey(entry.db(), entry.key()), entry.digest());
            probe.spend(entry.key().len() + value_bytes(entry));
        } else if !probe_parts(seed, entry, probe) {
            return false;
        }
    }
    true
}

/// Adds parts of a large key until the budget is spent. Returns whether it reached the last part.
fn probe_parts(seed: Seed, entry: &Entry, probe: &mut Probe) -> bool {
    probe.push(Item::KeyHeader(entry.db(), entry.key()), entry.header_digest());
    let from = std::mem::take(&mut probe.next.part);
    for part in entry.value().parts(seed, Part::take(&mut &from[..])) {
        if probe.budget_bytes == 0 {
            part.write(&mut probe.next.part);
            return false;
        }
        if let Some(digest) = entry.value().digest_part(seed, part) {
            probe.push(Item::Part(part), digest.hash);
            probe.spend(digest.bytes);
        }
    }
    probe.spend(entry.key().len());
    true
}

fn decode<'a>(seed: Seed, mut items: &'a [u8]) -> Option<Vec<ExpectedItem<'a>>> {
    let mut decoded = Vec::new();
    let mut key = None;
    while !items.is_empty() {
        let item = Item::take(&mut items)?;
        let digest = take_u64(&mut items)?;
        let slot = match item {
            Item::KeyCount(slot) => slot,
            Item::WholeKey(db, name) | Item::KeyHeader(db, name) => key.insert(Key::new(seed, db, name)).slot,
            Item::Part(_) => key?.slot,
        };
        decoded.push(ExpectedItem { item, slot, key, digest });
    }
    Some(decoded)
}

/// The items are in the primary's hash order, so without prefetching each lookup here would miss the CPU cache.
fn prefetch_expected(seed: Seed, lane: &Lane, batch: &[ExpectedItem<'_>]) {
    let mut keys = Vec::new();
    let mut elements = Vec::new();
    for expected in batch {
        match (expected.item, expected.key) {
            (Item::WholeKey(..), Some(key)) => keys.push(key),
            (Item::Part(Part::Element(name)), Some(key)) => {
                let value = lane.likely_entry(key.db, key.slot, key.hash).and_then(Entry::heap_value);
                elements.extend(value.map(|value| (value, seed.hash(&name.text()))));
            }
            _ => {}
        }
    }
    for step in 0..PREFETCH_STEPS {
        keys.iter().for_each(|key| _ = lane.prefetch_lookup(key.db, key.slot, key.hash, step));
        elements.iter().for_each(|(value, hash)| _ = value.prefetch_lookup(*hash, step));
    }
    keys.iter().filter_map(|key| lane.likely_entry(key.db, key.slot, key.hash)).for_each(|entry| entry.prefetch(2));
    elements.iter().for_each(|(value, hash)| value.prefetch_element(*hash));
}

/// About how many bytes a digest of the value reads. A string's spare capacity does not count.
fn value_bytes(entry: &Entry) -> usize {
    entry.value().string_len().unwrap_or_else(|| entry.expanded_bytes().saturating_sub(entry.key().len()))
}
