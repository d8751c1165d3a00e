//! Slots that come from another shard, and slots that have gone to one.
//!
//! An import is a walk over a range of another shard's slots, with that shard's log between the walk's chunks ([`Engine::walk_slots`],
//! [`Engine::filter_slots`]). Unlike a full sync it is written: each chunk and each batch becomes one record of the own log, which also says how
//! far the import has come ([`Import`]). So every replica knows as much as the primary, and whoever follows the primary goes on from there.
//!
//! ```text
//! begin_import ─▶ slots emptied, `whole` = 0
//! import_log, import_walk, import_log … ─▶ `position` and `whole` grow
//! broken off: begin_import with what `imports` says ─▶ slots that are not whole are emptied, the walk goes on at the first of them
//! ```
//! Nobody is served from these slots meanwhile: [`SlotStates`] says so.

use std::sync::{MutexGuard, PoisonError};

use ringmaster_ring::{Database, Position, RingEpoch, Rule, Seq, ShardId, Slot, SlotRange};

use super::{Ctx, Engine, Executed, HeldLane, Libraries, Permit, WritePermit};
use crate::keyspace::{lane_of, prefetch_bytes};
use crate::log::Batch;
use crate::record::{self, BadRecord, Effect, RecordWriter};
use crate::slots::{LaneSlots, SlotStates, lanes_of, overlap, ranges_of};

/// How much of a chunk is prefetched: what a processor's cache holds beside the entries that are made of it.
const CHUNK_PREFETCH_BYTES: usize = 256 << 10;

/// How far an import of slots has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Import {
    pub slots: SlotRange,
    /// The ring that began the move. An import goes on only for the move for which it was begun.
    pub begun: RingEpoch,
    pub from: ShardId,
    /// The last record of the source shard's log that the whole slots show.
    pub position: Position,
    /// How many slots from the first on have arrived whole. The others have to be sent anew if the import breaks off.
    pub whole: u16,
    /// The ring that the primary of the target knew.
    pub ring: RingEpoch,
}

impl Import {
    /// The slots that have not arrived whole.
    #[must_use]
    pub fn missing(&self) -> Option<SlotRange> {
        let first = self.slots.first.number().checked_add(self.whole).and_then(Slot::new)?;
        (first <= self.slots.last).then_some(SlotRange { first, ..self.slots })
    }
}

impl Engine {
    /// Which slots this member serves.
    pub fn slots(&self) -> &SlotStates {
        &self.slots
    }

    /// The imports that the log tells of, also those that came to their end. An import is forgotten once its slots are emptied.
    pub fn imports(&self) -> Vec<Import> {
        self.lock_imports().clone()
    }

    /// Begins an import, or has one go on: empties the slots that are not whole, and notes the import. Returns the number of its last record, or
    /// `None` if it is not permitted: then some of these slots may have been emptied, as if their import had broken off.
    pub fn begin_import(&self, import: &Import, permit: Permit<'_>) -> Option<Seq> {
        if import.whole == 0 && !self.forget_libraries_unless_known(permit) {
            return None;
        }
        let first = lane_of(import.slots.first);
        let emptied = import.missing().filter(|_| Rule::ImportEmptiesFirst.holds());
        let mut begun = None;
        // In the end the import is noted, whatever there was.
        for number in emptied.iter().flat_map(lanes_of).filter(|number| *number != first).chain([first]) {
            let Some(mut lane) = self.hold(number) else { continue };
            let among = LaneSlots::of_ranges(number, emptied.as_slice());
            let logged = lane.slots_with_keys(among);
            if number != first && logged == LaneSlots::NONE {
                // Slots may come back before they were emptied as leftovers, and absent keys have tokens and watchers, too.
                lane.empty(among);
                continue;
            }
            let Some(permit) = WritePermit::request(permit) else {
                begun = None;
                break;
            };
            let mut record = RecordWriter::default();
            lane.empty(among);
            self.note_emptied(logged.slots(number), &mut record);
            record.push(&Effect::Import(*import));
            self.note_import(import);
            begun = Some(self.append_apart(permit, vec![lane], record));
        }
        self.log.notify();
        begun
    }

    /// Takes a chunk that [`walk_slots`](Self::walk_slots) wrote at the source. `import` says how far the import has come with it. `None`: it is not
    /// permitted, and nothing was done.
    ///
    /// # Errors
    /// The chunk does not fit. What had arrived of the import is void: it has to begin anew.
    pub fn import_walk(&self, import: &Import, chunk: &[u8], permit: Permit<'_>) -> Result<Option<Seq>, BadRecord> {
        // Another thread has read it. Decoding jumps from value to value, and would wait for memory at each.
        prefetch_bytes(chunk, CHUNK_PREFETCH_BYTES);
        self.import(import, &[chunk], permit)
    }

    /// The same for records that [`filter_slots`](Self::filter_slots) returned at the source. They become one record, which is written even if
    /// they change nothing here: it says up to where the source's log was seen.
    ///
    /// # Errors
    /// As [`import_walk`](Self::import_walk).
    pub fn import_log(&self, import: &Import, batch: &Batch, permit: Permit<'_>) -> Result<Option<Seq>, BadRecord> {
        let (mut rest, mut contents) = (&batch.bytes[..], Vec::new());
        while let Some((content, behind)) = record::split_frame(rest) {
            if !content.is_empty() {
                contents.push(content);
            }
            rest = behind;
        }
        if !rest.is_empty() {
            return Err(BadRecord::Short);
        }
        self.import(import, &contents, permit)
    }

    /// Empties slots that belong to another shard and are not on their way here: one lane at a time, each by a record of its own. Their memory is
    /// freed elsewhere ([`take_dropped`](Self::take_dropped)). `ring` is the ring that says whose they are. Returns the number of the last record;
    /// `None` if there was nothing to empty, or if it was not permitted.
    pub fn empty_slots(&self, slots: &[SlotRange], ring: RingEpoch, permit: Permit<'_>) -> Option<Seq> {
        let mut numbers: Vec<usize> = slots.iter().flat_map(lanes_of).collect();
        numbers.sort_unstable();
        numbers.dedup();
        let mut last = None;
        for number in numbers {
            let Some(mut lane) = self.hold(number) else { continue };
            let among = LaneSlots::of_ranges(number, slots);
            let is_noted = |import: &Import| LaneSlots::of_ranges(number, &[import.slots]).overlaps(among);
            // A lane's slots are not adjacent, so each costs an effect. Replicas need those with keys or with an import.
            let logged = if self.lock_imports().iter().any(is_noted) { among } else { lane.slots_with_keys(among) };
            if logged == LaneSlots::NONE {
                // Who watches a key there has to know all the same.
                lane.empty(among);
                continue;
            }
            let Some(permit) = WritePermit::request(permit) else { break };
            let mut record = RecordWriter::default();
            record.push(&Effect::KnownRing(ring));
            self.slots.note_ring(ring);
            lane.empty(among);
            self.note_emptied(logged.slots(number), &mut record);
            last = Some(if Rule::EmptyByLog.holds() {
                self.append_apart(permit, vec![lane], record)
            } else {
                self.log.end().seq
            });
        }
        if last.is_some() {
            self.log.notify();
        }
        last
    }

    /// Removes the keys of one database, or of all, in slots of this shard. For a client that asks this of another shard, whose slots they were a moment
    /// ago. Skips slots that a client has flushed here since they came. Not permitted unless all slots are served.
    pub fn flush_slots(&self, slots: &[SlotRange], db: Option<Database>, ctx: &Ctx<'_>) -> Executed {
        let Some(mut txn) = self.begin_write_in(slots, ctx) else { return Executed::NotPermitted };
        let unflushed = self.slots.flushed.unflushed(db, slots);
        if !unflushed.is_empty() {
            txn.name_command("flushall");
            txn.flush_slots(db, &unflushed);
        }
        self.end(&mut txn)
    }

    fn import(&self, import: &Import, contents: &[&[u8]], permit: Permit<'_>) -> Result<Option<Seq>, BadRecord> {
        if let Some(ahead) = self.read_ahead_of(contents.iter().copied()) {
            ahead.finish();
        }
        let numbers = lanes_of_import(import, contents)?;
        // Changes of libraries take the first lane.
        let rewritten = if numbers.first() == Some(&0) { self.sparing_own_libraries(contents)? } else { None };
        let rewritten = rewritten.as_ref().map(|writer| [writer.content()]);
        let contents = rewritten.as_ref().map_or(contents, |contents| &contents[..]);
        let mut lanes = self.hold_together(&numbers);
        let Some(permit) = WritePermit::request(permit) else { return Ok(None) };
        let mut record = RecordWriter::default();
        if let Err(bad) = contents.iter().try_for_each(|content| self.carry_out(content, &mut lanes, false)) {
            // Some of it may have been carried out. Replicas have seen none of it, so none of it stays.
            self.empty(&mut lanes, &[import.slots], &mut record);
            self.append_apart(permit, lanes, record);
            self.log.notify();
            return Err(bad);
        }
        self.note_import(import);
        let seq = self.log.number_unless_kept(permit).unwrap_or_else(|| {
            record.reserve(contents.iter().map(|content| content.len()).sum::<usize>() + IMPORT_BYTES_MAX);
            record.push(&Effect::Import(*import));
            if Rule::ImportInLog.holds() {
                contents.iter().for_each(|content| record.push_content(content));
            }
            self.append_record(permit, record)
        });
        let_go(lanes, |lane| lane.imported_seq = seq);
        self.log.notify();
        Ok(Some(seq))
    }

    /// Clients load and delete libraries at each shard that they know, and they know those that have slots. Such a shard keeps its libraries whatever
    /// is deleted at the source: these are the contents without that, if there is any. A shard without slots follows the source in everything.
    fn sparing_own_libraries(&self, contents: &[&[u8]]) -> Result<Option<RecordWriter>, BadRecord> {
        let effects = || contents.iter().flat_map(|content| record::effects(content));
        let removes = |effect: &Effect<'_>| matches!(effect, Effect::Libraries { change } if !Libraries::adds(change));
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

    /// A shard without slots has its libraries from an import that came to nothing, or from before clients forgot it. Says whether that was permitted.
    fn forget_libraries_unless_known(&self, permit: Permit<'_>) -> bool {
        if self.libraries().is_empty() || self.slots.owns_any() {
            return true;
        }
        let lanes = self.hold_together(&[0]);
        let Some(permit) = WritePermit::request(permit) else { return false };
        let mut record = RecordWriter::default();
        self.libraries.clear();
        record.push(&Effect::Libraries { change: Libraries::FLUSH });
        self.append_apart(permit, lanes, record);
        self.log.notify();
        true
    }

    /// Empties the slots of `ranges` that are in these lanes, and forgets the imports of which they are a part.
    pub(super) fn empty(&self, lanes: &mut [HeldLane<'_>], ranges: &[SlotRange], record: &mut RecordWriter) {
        let mut emptied = Vec::new();
        for lane in lanes {
            let among = LaneSlots::of_ranges(lane.number, ranges);
            lane.empty(among);
            emptied.extend(among.slots(lane.number));
        }
        emptied.sort_unstable();
        self.note_emptied(emptied.into_iter(), record);
    }

    /// Adds these ascending slots to a record as emptied, and forgets the imports of which they are a part.
    fn note_emptied(&self, emptied: impl Iterator<Item = Slot>, record: &mut RecordWriter) {
        for slots in ranges_of(emptied) {
            record.push(&Effect::EmptySlots { slots });
            self.forget_imports(&slots);
        }
    }

    /// Notes how far an import has come, before its record is appended: a full sync that begins meanwhile finds it in one of the two.
    pub(super) fn note_import(&self, import: &Import) {
        self.slots.note_ring(import.ring);
        let mut imports = self.lock_imports();
        imports.retain(|other| overlap(&other.slots, &import.slots).is_none());
        imports.push(*import);
    }

    pub(super) fn forget_imports(&self, slots: &SlotRange) {
        self.lock_imports().retain(|import| overlap(&import.slots, slots).is_none());
    }

    pub(super) fn lock_imports(&self) -> MutexGuard<'_, Vec<Import>> {
        self.imports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends a record that no command has written, and lets its lanes go. The caller notifies the log's readers.
    pub(super) fn append_apart(&self, permit: WritePermit, lanes: Vec<HeldLane<'_>>, record: RecordWriter) -> Seq {
        let seq = self.append_record(permit, record);
        let_go(lanes, |lane| lane.last_seq = seq);
        seq
    }

    fn append_record(&self, permit: WritePermit, mut record: RecordWriter) -> Seq {
        if record.len() > COPIED_BYTES_MAX {
            self.log.append_long(permit, record.take(), false)
        } else {
            record.finish(|framed| self.log.append(permit, framed))
        }
    }

    /// Locks these ascending lanes. At first it does not wait for one while it holds another, which clients may need.
    /// On a busy member they may never be free at the same time, so later attempts wait for commands, and the last one for
    /// suspended scripts, too.
    pub(super) fn hold_together(&self, numbers: &[usize]) -> Vec<HeldLane<'_>> {
        if let [number] = numbers {
            return self.hold(*number).into_iter().collect();
        }
        for attempt in 0..2 * LOCK_ATTEMPTS {
            let hold = |number| {
                if attempt < LOCK_ATTEMPTS { self.try_hold(number) } else { self.hold_unless_busy(number).ok() }
            };
            let lanes: Result<Vec<_>, usize> = numbers.iter().map(|number| hold(*number).ok_or(*number)).collect();
            match lanes {
                Ok(lanes) => return lanes,
                Err(busy) => drop(self.hold(busy)),
            }
        }
        numbers.iter().filter_map(|number| self.hold(*number)).collect()
    }
}

const LOCK_ATTEMPTS: usize = 8;
/// The log takes a longer record without a copy, in an allocation of its own.
const COPIED_BYTES_MAX: usize = 64 << 10;
/// More than what a record says of its import.
const IMPORT_BYTES_MAX: usize = 80;

/// Marks and unlocks the lanes of a record that no command has written.
fn let_go(mut lanes: Vec<HeldLane<'_>>, mark: impl Fn(&mut HeldLane<'_>)) {
    for lane in &mut lanes {
        mark(lane);
        // Nobody waits for data in slots that are not served.
        lane.waiting.forget_touched();
    }
}

/// The lanes that contents of an import touch, in ascending order; at least one, so that a barrier waits for the import. Fails if they concern
/// anything but the import's slots, scripts and functions.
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
            Effect::FlushSlots { slots, .. } | Effect::FlushTag { slots, .. }
                if overlap(&slots, &import.slots) == Some(slots) =>
            {
                numbers.extend(lanes_of(&slots));
            }
            Effect::Script { .. } | Effect::BucketScripts { .. } | Effect::Libraries { .. } => numbers.push(0),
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
