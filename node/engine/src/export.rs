//! Reads the keyspace as the entries of an RDB file, while commands run.
//!
//! The export scans slots in order, and each slot in hash order, which is stable when tables grow. So a key that exists
//! throughout is written exactly once, with a value that it had at one instant. Different keys are read at different
//! instants. The outputs for whole slots can be concatenated, even if different members wrote them.

mod large;
mod summary;

use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::{Database, Ring, Slot, SlotRange};
use serde::{Deserialize, Serialize};
pub use summary::{Affected, ExportError, ExportedLibrary, Loss, Summary};

use crate::dictionary::{Compressed, Dictionary};
use crate::engine::{Engine, Fetches, LaneGuard};
use crate::keyspace::{
    Cold, Entry, Eviction, Extension, Key, Kind, Lane, LaneShared, Locator, Tokens, ValueRef, describe_cold, lane_of,
    with_value,
};
use crate::rdb::write::{self, Offset, Piece};
pub use crate::rdb::{RdbFile, RdbVersion};
use crate::rdb::{RdbType, opcode};
use crate::slots::SlotState;
use crate::time::UnixMs;

/// About how much data is read each time a lane is locked.
const STEP_BYTES: usize = 128 << 10;
/// Examining a key counts as reading this many bytes.
const KEY_COST_BYTES: usize = 64;
/// A key that uses more memory than this is read in several steps.
const LARGE_KEY_BYTES: usize = 1 << 20;

/// The parameters of an export. Also the body of `POST /v1/export`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExportRequest {
    pub slots: SlotRange,
    /// The number of a bucket, or `None` for the keys outside buckets.
    pub bucket: Option<u8>,
    /// With `None`, keys are only counted, and the summary lists the function libraries.
    pub version: Option<RdbVersion>,
    /// Whether to encode streams for servers before Redis 8.8 and Valkey 9.1. Those servers add a padding byte after
    /// listpack items of three particular lengths, and newer ones do not. The RDB version is the same, but neither kind
    /// of server reads the other's encoding.
    pub pads_lengths: bool,
    /// Once the export has read about this many bytes, it finishes the current slot and stops.
    pub bytes_max: u64,
}

/// The environment in which an export runs. No lane is locked when these methods are called, and an error ends the
/// export.
pub trait ExportHost {
    fn now(&self) -> UnixMs;

    /// Takes the output of one step, which may be empty.
    fn write(&mut self, bytes: &[u8]) -> Result<(), ExportError>;

    /// Waits briefly, because the next slot cannot be read yet.
    fn wait(&mut self) -> Result<(), ExportError>;

    /// How much memory a temporary copy of a large key may take.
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
    /// Writes the keys of the requested slots to `host`, and returns the last slot that was read. This call blocks, and
    /// the replication log must retain its records until the call returns.
    pub fn export(&self, request: ExportRequest, host: &mut dyn ExportHost) -> Result<(Slot, Summary), ExportError> {
        let mut export = Export {
            engine: self,
            request,
            host,
            out: Vec::new(),
            db: None,
            read_bytes: 0,
            summary: Summary::default(),
        };
        if request.version.is_none() && request.bucket.is_none() {
            export.summary.libraries = self.libraries.all().iter().map(|library| library.as_ref().into()).collect();
        }
        for slot in Slot::all().filter(|slot| request.slots.contains(*slot)) {
            let mut next = Some(0);
            while let Some(from) = next {
                next = export.step(slot, from)?;
            }
            if export.read_bytes >= request.bytes_max {
                return Ok((slot, export.summary));
            }
        }
        Ok((request.slots.last, export.summary))
    }
}

struct Export<'a> {
    engine: &'a Engine,
    request: ExportRequest,
    host: &'a mut dyn ExportHost,
    out: Vec<u8>,
    /// The database that was last selected in the RDB output.
    db: Option<Database>,
    read_bytes: u64,
    summary: Summary,
}

/// A key whose value is read from the disk tier after its lane is unlocked. That is safe because values on disk never
/// change.
struct ColdKey {
    db: Database,
    name: Box<[u8]>,
    kind: Kind,
    dictionary: Option<Arc<Dictionary>>,
    expires_at: Option<UnixMs>,
    locator: Locator,
}

impl<'a> Export<'a> {
    /// Writes keys of a slot, starting at the hash `from`. Returns the hash at which to continue.
    fn step(&mut self, slot: Slot, from: u64) -> Result<Option<u64>, ExportError> {
        let (mut cold, mut large) = (Vec::new(), Vec::new());
        let (mut bytes, mut last, mut next) = (0, None, None);
        let now = self.host.now();
        let lane = self.lock(slot)?;
        for (hash, entry) in lane.in_hash_order(slot, from) {
            if last.replace(hash) != Some(hash) && bytes >= STEP_BYTES {
                next = Some(hash);
                break;
            }
            bytes += KEY_COST_BYTES;
            if entry.db().bucket() != self.request.bucket || !lane.is_live(entry, now) {
                continue;
            }
            let Some(value) = live_value(entry, now) else { continue };
            let Some(version) = self.request.version else {
                self.summary.count(entry, value);
                continue;
            };
            // Compact values expand when they are encoded.
            let expanded_bytes = entry.bytes_at_level_13() + entry.compressed().map_or(0, Compressed::len);
            bytes += expanded_bytes;
            if let Some(locator) = entry.cold().map(|cold| cold.locator().clone()) {
                bytes += locator.len as usize;
                self.summary.count_extension(entry);
                let (db, name, expires_at) = (entry.db(), entry.key().into(), entry.expires_at());
                let dictionary = entry.cold().and_then(Cold::dictionary);
                cold.push(ColdKey { db, name, kind: value.kind(), dictionary, expires_at, locator });
            } else if expanded_bytes > LARGE_KEY_BYTES {
                large.push((entry.db(), entry.key().to_vec(), entry.bytes()));
            } else {
                self.write_piece(entry, value, Piece::whole(version))?;
            }
        }
        drop(lane);
        self.read_bytes += bytes as u64;
        if let Some(version) = self.request.version {
            self.write_cold(cold, version)?;
            for (db, name, bytes) in large {
                self.write_large(&Key::new(self.engine.seed, db, &name), bytes, version)?;
            }
        }
        self.flush().map(|()| next)
    }

    /// Locks the lane of a slot that this shard serves.
    fn lock(&mut self, slot: Slot) -> Result<LaneGuard<'a>, ExportError> {
        let engine = self.engine;
        loop {
            if let Some(lane) = engine.lanes.try_lock(lane_of(slot)).filter(|_| engine.slots().is_current()) {
                match engine.slots().of(slot) {
                    SlotState::Served => return Ok(lane),
                    SlotState::Elsewhere => return Err(ExportError::SlotsMoved),
                    SlotState::Parked => {}
                }
            }
            self.host.wait()?;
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

    fn write_cold(&mut self, mut keys: Vec<ColdKey>, version: RdbVersion) -> Result<(), ExportError> {
        if keys.is_empty() {
            return Ok(());
        }
        keys.sort_unstable_by_key(|key| key.locator.id());
        let (fetches, mut lane) = (Fetches::default(), self.private_lane());
        keys.iter().for_each(|key| self.engine.tier.fetch_for_scan(&key.locator, &fetches));
        fetches.wait(Duration::MAX);
        for ColdKey { db, name, kind, dictionary, expires_at, locator } in &keys {
            let (key, mut fits) = (Key::new(self.engine.seed, *db, name), true);
            let payload = fetches.payload(locator).map_err(|_| ExportError::Unreadable)?;
            let plain = dictionary.as_ref().map(|dictionary| Compressed { dictionary, bytes: &payload }.decompress());
            let plain = plain.transpose().map_err(|_| ExportError::Unreadable)?;
            let described = describe_cold(
                (*kind, None, plain.as_deref().unwrap_or(&payload)),
                *expires_at,
                Extension::default(),
                |change| {
                    fits &= lane.apply(&key, &change, UnixMs(0)).is_ok();
                },
            );
            let entry = described.and(lane.entry(&key)).filter(|_| fits).ok_or(ExportError::Unreadable)?;
            self.write_piece(entry, entry.value(), Piece::whole(version))?;
        }
        Ok(())
    }

    /// An empty lane outside the keyspace, in which to rebuild values.
    fn private_lane(&self) -> Lane {
        Lane::new(self.engine.seed, Eviction::NoEviction, 0, Tokens::default(), &LaneShared::default())
    }

    fn flush(&mut self) -> Result<(), ExportError> {
        self.host.write(&self.out)?;
        self.out.clear();
        Ok(())
    }
}

/// The value without its expired fields, if anything is left of it.
fn live_value(entry: &Entry, now: UnixMs) -> Option<ValueRef<'_>> {
    match entry.value() {
        ValueRef::Hash(hash) => Some(hash.at(now)).filter(|hash| hash.len() > 0).map(ValueRef::Hash),
        value => Some(value),
    }
}
