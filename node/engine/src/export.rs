//! Reads the keyspace as the entries of an RDB file, while commands run.
//!
//! The entries show all requested slots as they were at one instant. The export scans the slots in order, and each slot
//! in hash order, which is stable when tables grow. If a command changes a key before the scan reaches it, the export
//! writes the key's [`Preimage`] instead. The outputs for different slots can be concatenated.

mod summary;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_ring::{Database, Ring, Slot, SlotRange};
use serde::{Deserialize, Serialize};
pub use summary::{Affected, ExportError, ExportedLibrary, Loss, Summary};

use crate::dictionary::Compressed;
use crate::engine::{Engine, Fetches, LaneGuard};
use crate::keyspace::{
    ColdValue, Entry, Eviction, Extension, Key, Kind, LANE_COUNT, Lane, LaneShared, Preimage, Preimages, Reader,
    Tokens, ValueRef, describe_cold, home_of, lane_of, with_value,
};
use crate::rdb::write::{self, Offset, Piece};
pub use crate::rdb::{RdbFile, RdbVersion};
use crate::rdb::{RdbType, opcode};
use crate::slots::{LaneSlots, SlotState};
use crate::time::UnixMs;

/// About how much data is read each time a lane is locked.
const STEP_BYTES: usize = 128 << 10;
/// Examining a key counts as reading this many bytes.
const KEY_COST_BYTES: usize = 64;
/// A key that uses more memory than this is read in several steps.
const LARGE_KEY_BYTES: usize = 1 << 20;
/// A large string up to this size is read from a copy, because it could move to the disk tier between two steps.
const COPIED_STRING_BYTES_MAX: usize = 16 << 20;
/// How often the export asks how much memory its preimages may take.
const MEASURE_INTERVAL_MS: u64 = 100;

/// The parameters of an export. Also the body of `POST /v1/export`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExportRequest {
    pub slots: Vec<SlotRange>,
    /// The number of a bucket, or `None` for the keys outside buckets.
    pub bucket: Option<u8>,
    /// With `None`, keys are only counted, at different instants, and the summary lists the function libraries.
    pub version: Option<RdbVersion>,
    /// Whether to encode streams for servers before Redis 8.8 and Valkey 9.1. Those servers add a padding byte after
    /// listpack items of three particular lengths, and newer ones do not. The RDB version is the same, but neither kind
    /// of server reads the other's encoding.
    pub pads_lengths: bool,
}

/// The environment in which an export runs. No lane is locked when these methods are called, and an error ends the
/// export.
pub trait ExportHost {
    fn now(&self) -> UnixMs;

    /// Takes the output of one step, which may be empty.
    fn write(&mut self, bytes: &[u8]) -> Result<(), ExportError>;

    /// Waits briefly, because the next slot cannot be read yet.
    fn wait(&mut self) -> Result<(), ExportError>;

    /// How much memory the copies of changed keys may take.
    fn copy_bytes_max(&self) -> usize;
}

/// Fails while the cluster is being restored or is still migrating from another server.
pub fn check_serving(ring: &Ring) -> Result<(), ExportError> {
    match (&ring.settings.restoring, &ring.settings.following) {
        (None, _) => Ok(()),
        (Some(_), None) => Err(ExportError::Restoring),
        (Some(_), Some(_)) => Err(ExportError::Following),
    }
}

impl Engine {
    /// Writes the keys of the requested slots to `host`. This call blocks. After an error, the output is invalid.
    pub fn export(&self, request: &ExportRequest, host: &mut dyn ExportHost) -> Result<Summary, ExportError> {
        let mut export = Export {
            engine: self,
            request,
            began: host.now(),
            measured: UnixMs(0),
            host,
            preimages: Arc::new(Preimages::new(request.bucket)),
            out: Vec::new(),
            db: None,
            summary: Summary::default(),
        };
        let slots: Vec<Slot> = Slot::all().filter(|slot| request.slots.iter().any(|it| it.contains(*slot))).collect();
        if request.version.is_some() {
            export.fix_instant(&slots)?;
        } else if request.bucket.is_none() {
            export.summary.libraries = self.libraries.all().iter().map(|library| library.as_ref().into()).collect();
        }
        let indexes = self.indexes.current().into_iter().filter(|index| index.db.bucket() == request.bucket);
        for index in indexes.filter(|index| request.slots.iter().any(|it| it.contains(home_of(index.db)))) {
            export.summary.record_loss(Loss::SearchIndex, &index.name);
        }
        for slot in slots {
            let mut next = Some(0);
            while let Some(from) = next {
                next = export.step(slot, from)?;
            }
        }
        Ok(std::mem::take(&mut export.summary))
    }
}

struct Export<'a> {
    engine: &'a Engine,
    request: &'a ExportRequest,
    host: &'a mut dyn ExportHost,
    /// Keys and fields that have expired by this time are left out.
    began: UnixMs,
    /// When the memory for `preimages` was last measured.
    measured: UnixMs,
    preimages: Arc<Preimages>,
    out: Vec<u8>,
    /// The database that was last selected in the RDB output.
    db: Option<Database>,
    summary: Summary,
}

impl Drop for Export<'_> {
    fn drop(&mut self) {
        for number in self.lanes() {
            // The reader's notes are freed after its lane is unlocked.
            let reader = self.engine.lanes.lock(number).and_then(|mut lane| lane.remove_reader(&self.preimages));
            drop(reader);
        }
    }
}

impl<'a> Export<'a> {
    /// The lanes in which the export has a [`Reader`], in ascending order.
    fn lanes(&self) -> Vec<usize> {
        let has_slots = |number: &usize| LaneSlots::of_ranges(*number, &self.request.slots) != LaneSlots::NONE;
        (0..LANE_COUNT).filter(|_| self.request.version.is_some()).filter(has_slots).collect()
    }

    /// Makes the lanes preserve their current data, at a moment when this shard serves all of `slots`.
    fn fix_instant(&mut self, slots: &[Slot]) -> Result<(), ExportError> {
        let states = self.engine.slots();
        self.preimages.bytes_max.store(self.host.copy_bytes_max(), Ordering::Relaxed);
        loop {
            let mut lanes = self.engine.lanes.lock_many(&self.lanes());
            if states.is_current() {
                match slots.iter().map(|slot| states.of(*slot)).find(|state| *state != SlotState::Served) {
                    Some(SlotState::Elsewhere) => return Err(ExportError::SlotsMoved),
                    Some(SlotState::Parked | SlotState::Served) => {}
                    None => {
                        for lane in &mut lanes {
                            let unread = LaneSlots::of_ranges(lane.number, &self.request.slots);
                            let reader = Reader::new(Arc::clone(&self.preimages), lane.number, unread);
                            lane.add_reader(reader);
                        }
                        return Ok(());
                    }
                }
            }
            drop(lanes);
            self.host.wait()?;
        }
    }

    /// Writes keys of a slot, starting at the hash `from`, and then the preimages. Returns the hash at which to
    /// continue.
    fn step(&mut self, slot: Slot, from: u64) -> Result<Option<u64>, ExportError> {
        let mut copies = Vec::new();
        let mut large = None;
        let mut bytes = 0;
        let mut last = None;
        let mut next = None;
        let mut lane = self.lock(slot)?;
        let reader = lane.reader(&self.preimages);
        for (hash, entry) in lane.in_hash_order(slot, from) {
            if last.replace(hash) != Some(hash) && bytes >= STEP_BYTES {
                next = Some(hash);
                break;
            }
            bytes += KEY_COST_BYTES;
            let key = Key { db: entry.db(), slot, hash, bytes: entry.key() };
            let is_skipped = reader.is_some_and(|reader| reader.skips(&key));
            if key.db.bucket() != self.request.bucket || is_skipped || lane.is_flushed(entry) {
                continue;
            }
            let Some(value) = self.live_value(entry) else { continue };
            let Some(version) = self.request.version else {
                self.summary.count(entry, value);
                continue;
            };
            // Compact values expand when they are encoded.
            let expanded_bytes = entry.expanded_bytes() + entry.compressed().map_or(0, Compressed::len);
            bytes += expanded_bytes + entry.cold().map_or(0, |cold| cold.locator().len as usize);
            let copied_bytes_max = if matches!(value.kind(), Kind::String | Kind::Json) {
                COPIED_STRING_BYTES_MAX
            } else {
                LARGE_KEY_BYTES
            };
            if entry.cold().is_none() && expanded_bytes <= LARGE_KEY_BYTES {
                self.write_piece(entry, value, Piece::whole(version))?;
            } else if entry.bytes() <= copied_bytes_max {
                copies.push(Preimage::of(entry));
            } else {
                large = Some((key.db, key.bytes.to_vec()));
                next = Some(hash);
                break;
            }
        }
        if let Some(reader) = lane.reader_mut(&self.preimages) {
            reader.advance(slot, next);
        }
        drop(lane);
        if let Some(version) = self.request.version {
            self.write_copies(copies, version)?;
            if let Some((db, name)) = large {
                self.write_in_place(&Key::new(self.engine.seed, db, &name), version)?;
            }
            self.write_preimages(version)?;
        }
        self.flush().map(|()| next)
    }

    fn lock(&mut self, slot: Slot) -> Result<LaneGuard<'a>, ExportError> {
        loop {
            if let Some(lane) = self.engine.lanes.try_lock(lane_of(slot)) {
                return Ok(lane);
            }
            self.host.wait()?;
        }
    }

    /// Writes a large key in pieces. If a command changes it meanwhile, the remaining pieces come from its preimage.
    fn write_in_place(&mut self, key: &Key<'_>, version: RdbVersion) -> Result<(), ExportError> {
        let mut from = 0;
        loop {
            self.flush()?;
            let mut lane = self.lock(key.slot)?;
            let has_changed = lane.reader(&self.preimages).is_some_and(|reader| reader.skips(key));
            // Once the instant is lost, changes are no longer noted.
            self.check_instant()?;
            if has_changed {
                drop(lane);
                let preimage = self.preimages.take(Some(key)).ok_or(ExportError::Flushed)?;
                return self.write_from(&preimage.entry, from, version);
            }
            // A tag flush removes a key without changing it.
            let entry = lane.entry(key).ok_or(ExportError::Flushed)?;
            let Some(next) = self.write_step(entry, from, version)? else {
                lane.reader_mut(&self.preimages).into_iter().for_each(|reader| _ = reader.skip(key));
                return Ok(());
            };
            from = next;
        }
    }

    /// Writes the queued preimages, in batches of about one step.
    fn write_preimages(&mut self, version: RdbVersion) -> Result<(), ExportError> {
        // Commands may queue preimages as fast as they are written. The scan must advance too, so that this ends.
        let mut queued = self.preimages.count();
        while queued > 0 {
            let mut copies = Vec::new();
            let mut bytes = 0;
            while queued > 0 && bytes < STEP_BYTES {
                queued -= 1;
                let Some(copy) = self.preimages.take(None) else { break };
                bytes += copy.entry.bytes() + copy.cold.as_ref().map_or(0, |cold| cold.locator.len as usize);
                copies.push(copy);
            }
            self.write_copies(copies, version)?;
            self.flush()?;
        }
        Ok(())
    }

    fn write_copies(&mut self, mut copies: Vec<Preimage>, version: RdbVersion) -> Result<(), ExportError> {
        copies.retain(|copy| !copy.entry.is_expired(self.began));
        copies.sort_by_key(|copy| copy.cold.as_ref().map(|cold| cold.locator.id()));
        let fetches = Fetches::default();
        let cold = copies.iter().filter_map(|copy| copy.cold.as_ref());
        if cold.inspect(|cold| self.engine.tier.fetch_for_scan(&cold.locator, &fetches)).count() > 0 {
            fetches.wait(Duration::MAX);
        }
        let mut scratch = None;
        for Preimage { entry, cold } in &copies {
            match cold {
                None => self.write_from(entry, 0, version)?,
                Some(cold) => {
                    self.summary.count_extension(entry);
                    let key = Key::new(self.engine.seed, entry.db(), entry.key());
                    let lane = scratch.get_or_insert_with(|| self.private_lane());
                    self.write_from(rebuild(lane, &key, entry.expires_at(), cold, &fetches)?, 0, version)?;
                }
            }
        }
        Ok(())
    }

    /// Writes an entry that is outside the keyspace, from this offset in its value on.
    fn write_from(&mut self, entry: &Entry, mut from: Offset, version: RdbVersion) -> Result<(), ExportError> {
        if from == 0 && entry.expanded_bytes() <= STEP_BYTES {
            // In one piece, small hashes and sets keep their order.
            let Some(value) = self.live_value(entry) else { return Ok(()) };
            self.write_piece(entry, value, Piece::whole(version))?;
        } else {
            while let Some(next) = self.write_step(entry, from, version)? {
                self.flush()?;
                from = next;
            }
        }
        if self.out.len() >= STEP_BYTES { self.flush() } else { Ok(()) }
    }

    /// Writes one step's worth of a value. Returns the offset of the rest, if there is any.
    fn write_step(&mut self, entry: &Entry, from: Offset, version: RdbVersion) -> Result<Option<Offset>, ExportError> {
        let Some(value) = self.live_value(entry) else { return Ok(None) };
        let piece = Piece { seed: Some(self.engine.seed), from, full_at: STEP_BYTES, ..Piece::whole(version) };
        self.write_piece(entry, value, piece)
    }

    /// The value without its expired fields, unless the key has expired or nothing is left of it.
    fn live_value<'e>(&self, entry: &'e Entry) -> Option<ValueRef<'e>> {
        match entry.value() {
            _ if entry.is_expired(self.began) => None,
            ValueRef::Hash(hash) => Some(hash.at(self.began)).filter(|hash| hash.len() > 0).map(ValueRef::Hash),
            value => Some(value),
        }
    }

    /// Writes one piece of the entry's value. Returns the offset of the next piece, if there is one.
    fn write_piece(&mut self, entry: &Entry, value: ValueRef<'_>, piece: Piece) -> Result<Option<Offset>, ExportError> {
        value.with_plain(|value| self.write_plain_piece(entry, value, piece)).map_err(|_| ExportError::Unreadable)
    }

    fn write_plain_piece(&mut self, entry: &Entry, value: ValueRef<'_>, piece: Piece) -> Option<Offset> {
        if piece.from == 0 {
            self.begin_entry(entry, value, piece.version);
        }
        let next = Piece { pads_lengths: self.request.pads_lengths, ..piece }.write(value, &mut self.out);
        if with_value!(value, value => value.depends_on_padding(piece.from, next), _ => false) {
            self.summary.unportable_stream = Some(summary::quote_name(entry.key()));
        }
        next
    }

    /// Writes the opcodes, the type and the key that precede a value.
    fn begin_entry(&mut self, entry: &Entry, value: ValueRef<'_>, version: RdbVersion) {
        self.summary.count(entry, value);
        if self.db.replace(entry.db()) != Some(entry.db()) {
            self.out.push(opcode::SELECT_DB);
            write::length(entry.db().number().into(), &mut self.out);
        }
        if let Some(UnixMs(at)) = entry.expires_at() {
            self.out.push(opcode::EXPIRE_MS);
            self.out.extend_from_slice(&i64::try_from(at).unwrap_or(i64::MAX).to_le_bytes());
        }
        self.out.push(write::kind_of(value, version));
        write::string(entry.key(), &mut self.out);
    }

    /// An empty lane outside the keyspace, in which to rebuild values.
    fn private_lane(&self) -> Lane {
        Lane::new(self.engine.seed, Eviction::NoEviction, 0, Tokens::default(), &LaneShared::default())
    }

    fn flush(&mut self) -> Result<(), ExportError> {
        self.host.write(&self.out)?;
        self.out.clear();
        let now = self.host.now();
        if now.0.abs_diff(self.measured.0) >= MEASURE_INTERVAL_MS {
            self.measured = now;
            self.preimages.bytes_max.store(self.host.copy_bytes_max(), Ordering::Relaxed);
        }
        self.check_instant()
    }

    fn check_instant(&self) -> Result<(), ExportError> {
        self.preimages.lost.get().map_or(Ok(()), |why| Err(why.into()))
    }
}

/// Rebuilds a key in `lane` from the value that was fetched from the disk tier.
fn rebuild<'l>(
    lane: &'l mut Lane,
    key: &Key<'_>,
    expires_at: Option<UnixMs>,
    ColdValue { kind, dictionary, locator }: &ColdValue,
    fetches: &Fetches,
) -> Result<&'l Entry, ExportError> {
    let payload = fetches.payload(locator).map_err(|_| ExportError::Unreadable)?;
    let plain = dictionary.as_ref().map(|dictionary| Compressed { dictionary, bytes: &payload }.decompress());
    let plain = plain.transpose().map_err(|_| ExportError::Unreadable)?;
    let stored = (*kind, None, plain.as_deref().unwrap_or(&payload));
    let mut fits = true;
    let described = describe_cold(stored, expires_at, Extension::default(), |change| {
        fits &= lane.apply(key, &change, UnixMs(0)).is_ok();
    });
    described.and(lane.entry(key)).filter(|_| fits).ok_or(ExportError::Unreadable)
}
