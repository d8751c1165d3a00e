//! The engine's side of slot migration: imports incoming slots, and removes the data of slots that have left.
//!
//! An import receives a keyspace scan of a range of the source shard's slots, with that shard's log records between the
//! chunks ([`Engine::scan_slots`], [`Engine::filter_slots`]). Unlike a full sync, an import is logged: each chunk and
//! each batch becomes one record of this shard's log, which also stores the progress ([`Import`]). So every replica
//! knows the progress, and a new primary can resume from there.
//!
//! ```text
//! begin_import ─▶ slots emptied, `slots_done` = 0
//! import_log, import_chunk, import_log … ─▶ `position` and `slots_done` grow
//! interrupted: begin_import with the state from `imports` ─▶ incomplete slots emptied, the scan resumes at the first
//! ```
//! [`SlotStates`] ensures that no client is served from these slots meanwhile.

use std::sync::{Mutex, MutexGuard, PoisonError};

use ringmaster_ring::{Database, RingEpoch, Rule, Seq, Slot, SlotRange};

use super::{Ctx, Engine, ExecOutcome, LaneGuard};
use crate::dictionary::DictionaryChange;
use crate::keyspace::{LANE_COUNT, lane_of, prefetch_bytes};
use crate::libraries::Libraries;
use crate::log::Batch;
use crate::permit::{Permit, WritePermit};
use crate::record::{self, BadRecord, Effect, Import, ReceiptChange, RecordWriter};
use crate::slots::{LaneSlots, SlotStates, lanes_of, overlap, ranges_of};

/// How much of a chunk is prefetched: as much as fits into the CPU cache next to the entries built from it.
const CHUNK_PREFETCH_BYTES: usize = 256 << 10;

/// The imports that the log has recorded.
#[derive(Default)]
pub struct Imports(Mutex<Vec<Import>>);

impl Imports {
    /// The imports recorded in the log, including finished ones. An import is removed once its slots are emptied.
    pub fn all(&self) -> Vec<Import> {
        self.lock().clone()
    }

    /// Empties the slots of `ranges` that are in these lanes, and removes the imports that include them.
    pub(super) fn empty_ranges(&self, lanes: &mut [LaneGuard<'_>], ranges: &[SlotRange], record: &mut RecordWriter) {
        let mut emptied = Vec::new();
        for lane in lanes {
            let selected = LaneSlots::of_ranges(lane.number, ranges);
            lane.clear_slots(selected);
            emptied.extend(selected.slots(lane.number));
        }
        emptied.sort_unstable();
        self.log_emptied(emptied.into_iter(), record);
    }

    /// Adds `EmptySlots` effects for these ascending slots to a record, and removes the imports that include them.
    fn log_emptied(&self, emptied: impl Iterator<Item = Slot>, record: &mut RecordWriter) {
        for slots in ranges_of(emptied) {
            record.push(&Effect::EmptySlots { slots });
            self.remove(&slots);
        }
    }

    pub(super) fn remove(&self, slots: &SlotRange) {
        self.lock().retain(|import| overlap(&import.slots, slots).is_none());
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<Import>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Engine {
    /// Which slots this member serves.
    pub fn slots(&self) -> &SlotStates {
        &self.slots
    }

    /// Starts or resumes an import: empties the incomplete slots, and logs the import. Returns the sequence number of
    /// the last record, or `None` if the write is not permitted. In that case some of these slots may have been
    /// emptied, as if the import had been interrupted.
    pub fn begin_import(&self, import: &Import, permit: Permit<'_>) -> Option<Seq> {
        if import.slots_done == 0 && !self.clear_stale_libraries(permit) {
            return None;
        }
        let first = lane_of(import.slots.first);
        let emptied = import.missing().filter(|_| Rule::ImportEmptiesFirst.holds());
        let mut last_seq = None;
        // The first slot's lane comes last, and always gets a record, so the import is logged even if all slots were
        // empty.
        for number in emptied.iter().flat_map(lanes_of).filter(|number| *number != first).chain([first]) {
            let Some(mut lane) = self.lanes.lock(number) else { continue };
            let selected = LaneSlots::of_ranges(number, emptied.as_slice());
            let logged = lane.slots_with_keys(selected);
            if number != first && logged == LaneSlots::NONE {
                // Empty the slots anyway: they may migrate back before their stale data was removed, and absent keys
                // can have refill tokens and watchers too.
                lane.clear_slots(selected);
                continue;
            }
            let Some(permit) = WritePermit::request(permit) else {
                last_seq = None;
                break;
            };
            let mut record = RecordWriter::default();
            lane.clear_slots(selected);
            self.imports.log_emptied(logged.slots(number), &mut record);
            record.push(&Effect::Import(*import));
            self.store_import(import);
            last_seq = Some(self.append_and_unlock(permit, vec![lane], record));
        }
        self.log.notify();
        last_seq
    }

    /// Applies a chunk that [`scan_slots`](Self::scan_slots) wrote at the source shard. `import` is the progress
    /// including this chunk. Returns `None`, and does nothing, if the write is not permitted.
    ///
    /// # Errors
    /// The chunk is malformed or does not match the data. Everything imported so far is invalid, and the import must
    /// restart.
    pub fn import_chunk(&self, import: &Import, chunk: &[u8], permit: Permit<'_>) -> Result<Option<Seq>, BadRecord> {
        // Another thread received the chunk. Decoding jumps from value to value, and would miss the CPU cache at each.
        prefetch_bytes(chunk, CHUNK_PREFETCH_BYTES);
        self.import(import, &[chunk], permit)
    }

    /// Like [`import_chunk`](Self::import_chunk), for records that [`filter_slots`](Self::filter_slots) returned at the
    /// source shard. They become one record, which is appended even if they change nothing here, because it stores the
    /// position in the source shard's log.
    ///
    /// # Errors
    /// As for [`import_chunk`](Self::import_chunk).
    pub fn import_log(&self, import: &Import, batch: &Batch, permit: Permit<'_>) -> Result<Option<Seq>, BadRecord> {
        let mut rest = &batch.bytes[..];
        let mut contents = Vec::new();
        while let Some((content, tail)) = record::split_frame(rest) {
            if !content.is_empty() {
                contents.push(content);
            }
            rest = tail;
        }
        if !rest.is_empty() {
            return Err(BadRecord::Short);
        }
        self.import(import, &contents, permit)
    }

    /// Empties slots that belong to another shard and are not being imported, one lane at a time, with one record per
    /// lane. Their memory is freed lazily ([`take_garbage`](super::LaneLocks::take_garbage)). `ring` is the epoch of
    /// the ring that assigns them to the other shard. Returns the sequence number of the last record, or `None` if
    /// there was nothing to empty or the write was not permitted.
    pub fn empty_slots(&self, slots: &[SlotRange], ring: RingEpoch, permit: Permit<'_>) -> Option<Seq> {
        let mut numbers: Vec<usize> = slots.iter().flat_map(lanes_of).collect();
        numbers.sort_unstable();
        numbers.dedup();
        let mut last = None;
        for number in numbers {
            let Some(mut lane) = self.lanes.lock(number) else { continue };
            let selected = LaneSlots::of_ranges(number, slots);
            let overlaps_lane = |import: &Import| LaneSlots::of_ranges(number, &[import.slots]).overlaps(selected);
            // A lane's slots are not adjacent, so each needs its own effect. Log only slots that have keys or an
            // import.
            let logged =
                if self.imports.lock().iter().any(overlaps_lane) { selected } else { lane.slots_with_keys(selected) };
            if logged == LaneSlots::NONE {
                // No record is needed, but clients that watch a key in these slots must still be notified.
                lane.clear_slots(selected);
                continue;
            }
            let Some(permit) = WritePermit::request(permit) else { break };
            let mut record = RecordWriter::default();
            record.push(&Effect::KnownRing(ring));
            self.slots.require_ring(ring);
            lane.clear_slots(selected);
            self.imports.log_emptied(logged.slots(number), &mut record);
            last = Some(if Rule::EmptyByLog.holds() {
                self.append_and_unlock(permit, vec![lane], record)
            } else {
                self.log.end().seq
            });
        }
        if last.is_some() {
            self.log.notify();
        }
        last
    }

    /// Removes the keys of one database, or of all, in some slots of this shard. This completes a flush that a client
    /// sent to the shard that owned the slots earlier. Not permitted unless all of the slots are served.
    pub fn flush_slots(&self, slots: &[SlotRange], db: Option<Database>, ctx: &Ctx<'_>) -> ExecOutcome {
        let Some(mut txn) = self.begin_write_in(slots, ctx) else { return ExecOutcome::NotPermitted };
        txn.set_command_name("flushall");
        txn.flush_slots(db, slots);
        self.finish(&mut txn)
    }

    fn import(&self, import: &Import, contents: &[&[u8]], permit: Permit<'_>) -> Result<Option<Seq>, BadRecord> {
        if let Some(ahead) = self.read_ahead_of(contents.iter().copied()) {
            ahead.finish();
        }
        let numbers = lanes_of_import(import, contents)?;
        // Changes to function libraries always lock the first lane.
        let rewritten = if numbers.first() == Some(&0) { self.without_library_deletions(contents)? } else { None };
        let rewritten = rewritten.as_ref().map(|writer| [writer.content()]);
        let contents = rewritten.as_ref().map_or(contents, |contents| &contents[..]);
        let mut lanes = self.lanes.lock_many(&numbers);
        let Some(permit) = WritePermit::request(permit) else { return Ok(None) };
        let mut record = RecordWriter::default();
        if let Err(bad) = contents.iter().try_for_each(|content| self.apply_effects(content, &mut lanes, None)) {
            // Some effects may have been applied. Replicas have received none of them, so the slots must be emptied.
            self.imports.empty_ranges(&mut lanes, &[import.slots], &mut record);
            self.append_and_unlock(permit, lanes, record);
            self.log.notify();
            return Err(bad);
        }
        self.store_import(import);
        let seq = self.log.number_unless_retaining(permit).unwrap_or_else(|| {
            record.reserve(contents.iter().map(|content| content.len()).sum::<usize>() + IMPORT_BYTES_MAX);
            record.push(&Effect::Import(*import));
            if Rule::ImportInLog.holds() {
                contents.iter().for_each(|content| record.push_content(content));
            }
            self.append_record(permit, record)
        });
        mark_and_unlock(lanes, |lane| lane.imported_seq = seq);
        self.log.notify();
        Ok(Some(seq))
    }

    /// Returns `contents` without the effects that delete function libraries, or `None` if `contents` can be used
    /// unchanged. Clients load and delete libraries themselves at every shard that has slots, so such a shard ignores
    /// the source shard's deletions. A shard without slots applies all of the source shard's changes.
    fn without_library_deletions(&self, contents: &[&[u8]]) -> Result<Option<RecordWriter>, BadRecord> {
        let effects = || contents.iter().flat_map(|content| record::effects(content));
        let removes =
            |effect: &Effect<'_>| matches!(effect, Effect::Libraries { change } if !Libraries::is_put(change));
        if !effects().any(|effect| effect.as_ref().is_ok_and(removes)) || !self.slots.owns_any() {
            return Ok(None);
        }
        let mut writer = RecordWriter::default();
        for effect in effects() {
            let effect = effect?;
            if !removes(&effect) {
                writer.push(&effect);
            }
        }
        Ok(Some(writer))
    }

    /// Deletes the libraries of a shard without slots: they remain from an abandoned import, or from when clients still
    /// used the shard. Returns `false` if the write was not permitted.
    fn clear_stale_libraries(&self, permit: Permit<'_>) -> bool {
        if self.libraries.is_empty() || self.slots.owns_any() {
            return true;
        }
        let lanes = self.lanes.lock_many(&[0]);
        let Some(permit) = WritePermit::request(permit) else { return false };
        let mut record = RecordWriter::default();
        self.libraries.clear();
        record.push(&Effect::Libraries { change: Libraries::FLUSH });
        self.append_and_unlock(permit, lanes, record);
        self.log.notify();
        true
    }

    /// Stores an import's progress. Call it before the record is appended, so that a full sync that starts meanwhile
    /// finds the progress either here or in the log.
    pub(super) fn store_import(&self, import: &Import) {
        self.slots.require_ring(import.ring);
        self.receipts.record_import(import.slots, self.now());
        let mut imports = self.imports.lock();
        imports.retain(|other| overlap(&other.slots, &import.slots).is_none());
        imports.push(*import);
    }

    /// Appends a record that no command wrote, and unlocks its lanes. The caller must notify the log's readers.
    pub(super) fn append_and_unlock(
        &self,
        permit: WritePermit,
        lanes: Vec<LaneGuard<'_>>,
        record: RecordWriter,
    ) -> Seq {
        let seq = self.append_record(permit, record);
        mark_and_unlock(lanes, |lane| lane.last_seq = seq);
        seq
    }

    fn append_record(&self, permit: WritePermit, mut record: RecordWriter) -> Seq {
        if record.len() > COPIED_BYTES_MAX {
            self.log.append_long(permit, record.take(), false)
        } else {
            record.finish(|framed| self.log.append(permit, framed))
        }
    }
}

/// A longer record is moved into the log as a separate allocation, instead of being copied.
const COPIED_BYTES_MAX: usize = 64 << 10;
/// An upper bound on the size of an encoded [`Import`].
const IMPORT_BYTES_MAX: usize = 80;

/// Calls `mark` on each of the lanes, and unlocks them. For records that no client command wrote.
fn mark_and_unlock(mut lanes: Vec<LaneGuard<'_>>, mark: impl Fn(&mut LaneGuard<'_>)) {
    for lane in &mut lanes {
        mark(lane);
        // No client is blocked on keys in slots that are not served.
        lane.waiting.forget_touched();
    }
}

/// The lanes that an import's effects touch, in ascending order. There is at least one, so that [`Engine::barrier`]
/// waits for the import. Fails if an effect concerns anything but the import's slots, scripts, functions, fences
/// and new dictionaries.
fn lanes_of_import(import: &Import, contents: &[&[u8]]) -> Result<Vec<usize>, BadRecord> {
    let mut numbers = Vec::new();
    for effect in contents.iter().flat_map(|content| record::effects(content)) {
        match effect? {
            Effect::Keyed { db, key, .. } | Effect::Usage { db, key, .. } if import.slots.contains(db.slot_of(key)) => {
                let number = lane_of(db.slot_of(key));
                if numbers.last() != Some(&number) {
                    numbers.push(number);
                }
            }
            Effect::Index { db, .. } if let Some(slot) = db.slot().filter(|slot| import.slots.contains(*slot)) => {
                numbers.push(lane_of(slot));
            }
            Effect::Transfer(transfer) => {
                let slot = transfer.slot().filter(|slot| import.slots.contains(*slot));
                numbers.push(lane_of(slot.ok_or(BadRecord::Diverged)?));
            }
            Effect::FlushSlots { slots, .. } | Effect::FlushTag { slots, .. }
                if overlap(&slots, &import.slots) == Some(slots) =>
            {
                numbers.extend(lanes_of(&slots));
            }
            Effect::Script { .. } | Effect::BucketScripts { .. } | Effect::Libraries { .. } => numbers.push(0),
            Effect::Dictionary(_, DictionaryChange::Add { .. }) => numbers.extend(0..LANE_COUNT),
            Effect::Receipts(ReceiptChange::Fence { .. }) => {}
            _ => return Err(BadRecord::Diverged),
        }
    }
    if numbers.is_empty() {
        numbers.push(lane_of(import.slots.first));
    }
    numbers.sort_unstable();
    numbers.dedup();
    Ok(numbers)
}
