//! The replica's side of replication: applies the records and full sync chunks that the primary sends.

use std::sync::PoisonError;

use ringmaster_ring::{Database, Position, Seq, SlotRange};

use super::lanes::Lanes;
use super::work::Growth;
use super::{Cause, Engine, KeyChange, KeyLocation, LaneGuard, PREFETCH_MAX, SourcePosition, UnreadableValue};
use crate::keyspace::{self, Entry, Key, KeyEvent, LANE_COUNT, lane_of};
use crate::log::{Batch, LONG_RECORD_BYTES};
use crate::record::{self, BadRecord, CacheChange, Change, Effect, Transfer};
use crate::slots::{self, LaneSlots};
use crate::time::UnixMs;

/// Applying this many effects of a record takes at most a few milliseconds, unless one of them is itself large.
const EFFECTS_PER_STEP: usize = 4_096;

/// The key that a record's first effect changes. Most records have no other effect.
#[derive(Clone, Copy)]
struct FirstKey<'c> {
    key: Key<'c>,
    /// No other effect follows, except a receipt.
    is_only_key: bool,
}

impl Engine {
    /// Applies a batch of the primary's records in order, and adds them to the log. The batch must start right after
    /// the log's end.
    ///
    /// Concurrent readers never see a partly applied record. On an error, a part of the batch may have been applied
    /// while the log's end has not moved, so the replica needs a full sync.
    pub fn apply(&self, batch: &Batch) -> Result<(), BadRecord> {
        let Batch { first, last, ref bytes, .. } = *batch;
        let mut rest = &bytes[..];
        let mut found = 0;
        while let Some((_, tail)) = record::split_frame(rest) {
            (rest, found) = (tail, found + 1);
        }
        if !rest.is_empty() {
            return Err(BadRecord::Short);
        }
        if first.0.checked_add(found) != last.0.checked_add(1) {
            return Err(BadRecord::Count { first: first.0, last: last.0, found });
        }
        self.between_batches(|| {
            let frames = std::iter::successors(record::split_frame(bytes), |(_, tail)| record::split_frame(tail));
            let mut records = frames.map(|(content, _)| (content, self.first_key(content)));
            let mut group = Vec::with_capacity(PREFETCH_MAX.min(found as usize));
            let mut seq = first;
            while seq <= last {
                group.extend(records.by_ref().take(PREFETCH_MAX));
                if group.len() > 1 {
                    let keys = group.iter().filter_map(|(_, first)| Some(first.as_ref()?.key));
                    self.prefetch(keys.map(|Key { db, slot, hash, .. }| KeyLocation { db, slot, hash }));
                }
                for (content, first) in group.drain(..) {
                    self.apply_content(content, first, seq)?;
                    seq = seq.next();
                }
            }
            self.log.adopt(batch)
        })
    }

    fn first_key<'c>(&self, content: &'c [u8]) -> Option<FirstKey<'c>> {
        let mut effects = record::effects(content);
        let Ok(Effect::Keyed { db, key, .. }) = effects.next()? else { return None };
        let is_only_key =
            effects.is_done() || matches!(effects.next(), Some(Ok(Effect::Receipts(_)))) && effects.is_done();
        Some(FirstKey { key: Key::new(self.seed, db, key), is_only_key })
    }

    /// Runs `work` while no batch is being applied. In the middle of a batch the data is ahead of the log's end, so a
    /// [keyspace scan](Self::scan_chunk) at a replica must read each chunk inside this function.
    pub fn between_batches<T>(&self, work: impl FnOnce() -> T) -> T {
        let _applying = self.apply_lock.lock().unwrap_or_else(PoisonError::into_inner);
        work()
    }

    /// Applies a chunk that [`scan_chunk`](Self::scan_chunk) wrote.
    pub fn apply_chunk(&self, chunk: &[u8]) -> Result<(), BadRecord> {
        self.apply_content(chunk, None, Seq(0))
    }

    /// Completes a full sync. The data now reflects all records up to `end`, so every read of it waits until `end` is
    /// replicated.
    pub fn finish_scan(&self, end: Position) {
        for number in 0..LANE_COUNT {
            if let Some(mut lane) = self.lanes.lock(number) {
                lane.reset_seq(end.seq);
            }
        }
        self.log.reset(end);
        // The order of a full sync does not reflect the order in which clients use keys.
        self.hit_curves.reset_all();
    }

    /// Applies one record's effects while holding every lane that they touch. The effects are decoded twice instead of
    /// being collected, because one record may contain millions.
    fn apply_content<'c>(&self, content: &'c [u8], first: Option<FirstKey<'c>>, seq: Seq) -> Result<(), BadRecord> {
        let numbers = match first {
            Some(FirstKey { key, is_only_key: true }) => Lanes::One(lane_of(key.slot)),
            _ => lanes_of(content)?,
        };
        // Nearly every record has one lane, which needs no allocation.
        let (mut one, mut many);
        let lanes: &mut [LaneGuard<'_>] = match numbers {
            Lanes::One(number) => {
                one = self.lanes.lock(number);
                one.as_mut_slice()
            }
            lanes => {
                // Locking a lane does the work that an earlier flush or swap has deferred.
                let locked = lanes.numbers().filter_map(|number| self.lanes.lock(number));
                many = locked.inspect(|_| self.work.step()).collect::<Vec<_>>();
                &mut many
            }
        };
        self.work.set_computing(true);
        let reported_after = self.notifier.is_on().then_some(seq);
        let applied = self.apply_located(content, first.map(|first| first.key), lanes, reported_after);
        self.work.set_computing(false);
        applied?;
        lanes.iter_mut().for_each(|lane| {
            lane.last_seq = lane.last_seq.max(seq);
            // A replica serves no blocked requests.
            lane.waiting.forget_touched();
        });
        Ok(())
    }

    /// Applies the effects in a record's content to the held `lanes`. Reports them to observers with `reported_after`, if that is given.
    /// The last effect may leave deferred work, so the lanes must catch up before the caller accesses a key.
    pub(super) fn apply_effects(
        &self,
        content: &[u8],
        lanes: &mut [LaneGuard<'_>],
        reported_after: Option<Seq>,
    ) -> Result<(), BadRecord> {
        self.apply_located(content, None, lanes, reported_after)
    }

    /// Like [`Self::apply_effects`]. `previous` is the key of the first effect, if it was located already.
    fn apply_located<'c>(
        &self,
        content: &'c [u8],
        mut previous: Option<Key<'c>>,
        lanes: &mut [LaneGuard<'_>],
        mut reported_after: Option<Seq>,
    ) -> Result<(), BadRecord> {
        let now = self.now();
        let is_long = content.len() > LONG_RECORD_BYTES;
        let mut locate = |db, key: &'c [u8]| {
            let same = previous.filter(|previous| std::ptr::eq(previous.bytes, key));
            *previous.insert(same.unwrap_or_else(|| Key::new(self.seed, db, key)))
        };
        let mut effects = record::effects(content);
        let mut has_deferred = false;
        let mut growth = Growth::default();
        for number in 0_usize.. {
            let Some(effect) = (!effects.is_done()).then(|| effects.next()).flatten() else { break };
            if std::mem::take(&mut has_deferred) {
                lanes.iter_mut().for_each(|lane| _ = lane.catch_up());
            }
            if number % EFFECTS_PER_STEP == 0 {
                self.work.step();
            }
            match effect? {
                Effect::Flush { db } => {
                    self.hit_curves.record_flush(db);
                    self.compression.record_flush(db);
                    lanes.iter_mut().for_each(|lane| lane.begin_flush(db, LaneSlots::ALL, now));
                    has_deferred = true;
                    self.report_all_keys(db, reported_after);
                }
                Effect::Swap(pair) => {
                    self.work.add_swap(lanes.iter());
                    lanes.iter_mut().for_each(|lane| lane.begin_swap(pair, now));
                    has_deferred = true;
                    pair.iter().for_each(|db| self.report_all_keys(Some(*db), reported_after));
                }
                Effect::Transfer(transfer) => self.apply_transfer(transfer, lanes, reported_after)?,
                Effect::Dictionary(owner, change) => self.compression.apply(owner, change, lanes)?,
                Effect::FlushSlots { db, slots } => {
                    self.compression.record_flush(db);
                    lanes_in_range(slots, lanes).for_each(|(lane, selected)| lane.flush(db, selected, now));
                    self.report_all_keys(db, reported_after);
                }
                Effect::FlushTag { db, tag, slots } => {
                    if self.invalidate_tag(lanes.iter_mut(), (db, tag, slots)) {
                        self.report_all_keys(Some(db), reported_after);
                    }
                }
                Effect::EmptySlots { slots } => {
                    lanes_in_range(slots, lanes).for_each(|(lane, selected)| lane.clear_slots(selected));
                    self.imports.remove(&slots);
                }
                Effect::Import(import) => {
                    self.store_import(&import);
                    // No client was served from these slots, so none needs to be notified of their changes.
                    reported_after = None;
                }
                Effect::Source { position } => {
                    self.sources.set(SourcePosition::decode(position).ok_or(BadRecord::Short)?)
                }
                Effect::KnownRing(ring) => self.slots.require_ring(ring),
                Effect::Receipts(change) => self.apply_to_receipts(change),
                Effect::Script { body, is_pinned } => {
                    self.script_caches.apply(None, CacheChange::Insert { body, is_pinned })
                }
                Effect::FlushScripts => self.script_caches.apply(None, CacheChange::Flush),
                Effect::BucketScripts { bucket, change } => self.script_caches.apply(Some(bucket), change),
                Effect::Libraries { change } => self.libraries.apply(change)?,
                Effect::Index { db, name, definition } => self.define_index(lanes, (db, name), definition)?,
                Effect::Usage { db, key, hint } => {
                    let key = locate(db, key);
                    lane_for_key(lanes, &key)?.adopt_usage(&key, hint, now);
                }
                Effect::Keyed { db, key, change } => {
                    let key = locate(db, key);
                    if self.tier.is_attached() && change.needs_value() {
                        self.load_while_applying(lane_for_key(lanes, &key)?, &key, now)?;
                    }
                    if let Change::Splice { offset, .. } = change {
                        self.make_way_for_gap(lanes, &key, offset, &mut growth)?;
                    }
                    let lane = lane_for_key(lanes, &key)?;
                    lane.apply(&key, &change, now)?;
                    while effects.continues_elements() && change.adds_element() {
                        let elements = effects.further_elements().take(EFFECTS_PER_STEP);
                        lane.add_elements(&key, now, elements, |change| *change)?;
                        self.work.step();
                    }
                    // Do not replay deletions in the hit ratio simulation: a deletion may be an eviction, which a
                    // larger cache would not have needed.
                    if change.is_observable() && !matches!(change, Change::Del) {
                        self.hit_curves.record_write(&key, || lane.entry(&key), now);
                    }
                    if is_long && !lane.garbage.is_empty() {
                        // Free replaced values at once: they may be as large as the long record's new values, and both
                        // may not fit.
                        drop(std::mem::take(&mut lane.garbage));
                    }
                    if let Some(after) = reported_after.filter(|_| change.is_observable()) {
                        let is_deleted = lane.entry(&key).is_none();
                        self.notifier
                            .notify_one(KeyChange::new(&key, Cause::Primary, KeyEvent::of(&change), is_deleted), after);
                    }
                }
            }
        }
        Ok(())
    }

    /// Tells observers that any key of `db`, or of all databases, may have changed at the primary.
    fn report_all_keys(&self, db: Option<Database>, reported_after: Option<Seq>) {
        if let Some(after) = reported_after {
            self.notifier.notify_one(KeyChange::all_keys(db, Cause::Primary), after);
        }
    }

    /// Loads a cold value. The wait does not count as progress, because the disk may have stopped.
    pub(super) fn load_while_applying(
        &self,
        lane: &mut LaneGuard<'_>,
        key: &Key<'_>,
        now: UnixMs,
    ) -> Result<(), BadRecord> {
        self.work
            .while_waiting(|| self.load_for_record(lane, key, now))
            .map_err(|UnreadableValue| BadRecord::Unreadable)
    }

    /// Accounts for the zeros between the end of a string and a write at `offset`.
    fn make_way_for_gap(
        &self,
        lanes: &mut [LaneGuard<'_>],
        key: &Key<'_>,
        offset: u64,
        growth: &mut Growth,
    ) -> Result<(), BadRecord> {
        let held_bytes = lane_for_key(lanes, key)?.entry(key).map_or(0, Entry::bytes);
        let gap_bytes = usize::try_from(offset).unwrap_or(usize::MAX).saturating_sub(held_bytes);
        self.work.add_gap(gap_bytes);
        if let Some(bytes) = growth.add(gap_bytes) {
            self.make_way(lanes.iter_mut(), bytes);
        }
        Ok(())
    }
}

pub(super) fn lane_for_key<'l, 'e>(
    lanes: &'l mut [LaneGuard<'e>],
    key: &Key<'_>,
) -> Result<&'l mut LaneGuard<'e>, BadRecord> {
    let at = lanes.binary_search_by_key(&lane_of(key.slot), |lane| lane.number);
    at.ok().and_then(|at| lanes.get_mut(at)).ok_or(BadRecord::Diverged)
}

/// The lanes that contain slots of `range`, each with these slots.
fn lanes_in_range<'l, 'e>(
    range: SlotRange,
    lanes: &'l mut [LaneGuard<'e>],
) -> impl Iterator<Item = (&'l mut LaneGuard<'e>, LaneSlots)> {
    lanes.iter_mut().filter_map(move |lane| {
        let selected = LaneSlots::of_ranges(lane.number, &[range]);
        (selected != LaneSlots::NONE).then_some((lane, selected))
    })
}

/// The lanes that a record's effects touch, in ascending order. Fails if the record does not decode, so that none of it
/// is applied.
pub(super) fn lanes_of(content: &[u8]) -> Result<Lanes, BadRecord> {
    let mut numbers = Vec::new();
    let mut last = None;
    let mut previous: &[u8] = &[];
    for effect in record::effects(content) {
        let number = match effect? {
            // Consecutive effects on one collection share the same key slice.
            Effect::Keyed { key, .. } | Effect::Usage { key, .. }
                if std::ptr::eq::<[u8]>(std::mem::replace::<&[u8]>(&mut previous, key), key) =>
            {
                continue;
            }
            Effect::Transfer(Transfer { from: (from_db, from), to: (db, key), .. }) => {
                numbers.push(lane_of(from_db.slot_of(from)));
                lane_of(db.slot_of(key))
            }
            Effect::Flush { .. } | Effect::Swap(_) | Effect::Dictionary(..) => {
                numbers.extend(0..LANE_COUNT);
                continue;
            }
            Effect::FlushSlots { slots, .. } | Effect::FlushTag { slots, .. } | Effect::EmptySlots { slots } => {
                numbers.extend(slots::lanes_of(&slots));
                continue;
            }
            Effect::Index { db, .. } => {
                numbers.extend(keyspace::lanes_of(db));
                continue;
            }
            Effect::Import(_) | Effect::KnownRing(_) | Effect::Receipts(_) => continue,
            // A keyspace scan of this member starts in lane 0, and copies all script bodies while it holds that lane.
            Effect::Script { .. } | Effect::FlushScripts | Effect::BucketScripts { .. } | Effect::Libraries { .. } => 0,
            Effect::Source { .. } => 0,
            Effect::Keyed { db, key, .. } | Effect::Usage { db, key, .. } => lane_of(db.slot_of(key)),
        };
        // Effects of the same lane are usually consecutive, so skip repeats.
        numbers.extend(last.replace(number).filter(|before| *before != number));
    }
    Ok(match last {
        Some(number) if numbers.is_empty() => Lanes::One(number),
        _ => {
            numbers.extend(last);
            Lanes::many(numbers)
        }
    })
}
