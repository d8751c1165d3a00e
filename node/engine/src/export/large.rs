//! Exports a key that is too large to encode while its lane stays locked.
//!
//! RDB puts a collection's length first, so the value must not change while it is written. The value is therefore
//! copied as in a full sync: in pieces, with concurrent changes applied from the replication log. If there is no memory
//! for a copy, the value is read in place, and a write to the key fails the export.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::summary::quote_name;
use super::{Export, ExportError, RdbVersion, STEP_BYTES, live_value};
use crate::keyspace::{Key, Lane};
use crate::keyspace_scan::{Cursor, Scan, ScanError, ScanStep};
use crate::rdb::write::Piece;
use crate::record::{self, BadRecord, Change, Effect};
use crate::time::UnixMs;

impl Export<'_> {
    pub(super) fn write_large(&mut self, key: &Key<'_>, bytes: usize, version: RdbVersion) -> Result<(), ExportError> {
        let copy = if bytes <= self.host.copy_bytes_max() { self.copy(key)? } else { None };
        let (now, changed) = (self.host.now(), Arc::new(AtomicBool::new(false)));
        let key_changed = || ExportError::KeyChanged { key: quote_name(key.bytes), bytes: bytes as u64 };
        let mut next = Some(0);
        while let Some(from) = next {
            self.flush()?;
            let mut locked;
            let lane: &Lane = match &copy {
                Some(copy) => copy,
                None => {
                    locked = self.lock(key.slot)?;
                    if from == 0 {
                        locked.watch(key, &changed, now);
                    }
                    &locked
                }
            };
            let found = lane.live(key, now).and_then(|entry| Some((entry, live_value(entry, now)?)));
            let Some((entry, value)) = found else { return if from == 0 { Ok(()) } else { Err(key_changed()) } };
            if changed.load(Ordering::Acquire) || entry.cold().is_some() {
                return Err(key_changed());
            }
            let piece = Piece { seed: Some(self.engine.seed), from, full_at: STEP_BYTES, ..Piece::whole(version) };
            next = self.write_piece(entry, value, piece)?;
        }
        Ok(())
    }

    /// Returns a private lane with a copy of the key, if the key still exists. Returns `None` if the replication log
    /// has dropped records that the copy needs.
    fn copy(&mut self, key: &Key<'_>) -> Result<Option<Lane>, ExportError> {
        let (engine, mut step_bytes) = (self.engine, STEP_BYTES);
        let begin = || Scan::snapshot_from(Cursor::at_key(key.slot, key.hash), engine.log().end(), STEP_BYTES);
        let is_at_key = |scan: &Scan| (scan.cursor().slot, scan.cursor().position) == (key.slot, key.hash);
        let (mut scan, mut copy) = (begin(), self.lane_for_copy(key)?);
        while is_at_key(&scan) {
            match scan.step(engine, step_bytes) {
                // A rename or a swap has replaced the value. Larger steps outrun a client that keeps doing so.
                Ok(ScanStep::Records(_)) if !is_at_key(&scan) => {
                    (scan, copy) = (begin(), self.lane_for_copy(key)?);
                    step_bytes = step_bytes.saturating_mul(2).min(engine.buffer_bytes_max());
                }
                Ok(ScanStep::Records(batch)) => {
                    let mut rest = &batch.bytes[..];
                    while let Some((content, following)) = record::split_frame(rest) {
                        apply(content, key, &mut copy)?;
                        rest = following;
                    }
                }
                Ok(ScanStep::Chunk(chunk)) => {
                    apply(&chunk, key, &mut copy)?;
                    self.flush()?;
                }
                Ok(ScanStep::Busy) | Err(ScanError::Busy) => self.host.wait()?,
                Ok(ScanStep::Done) => break,
                Err(ScanError::Trimmed(_) | ScanError::Outrun) => return Ok(None),
                Err(ScanError::BadRecord(_) | ScanError::Unreadable(_)) => return Err(ExportError::Unreadable),
            }
        }
        // The slot may have migrated away before the copy began.
        drop(self.lock(key.slot)?);
        Ok(Some(copy))
    }

    /// An empty private lane with the shard's dictionaries, because a compressed string may overwrite the key.
    fn lane_for_copy(&mut self, key: &Key<'_>) -> Result<Lane, ExportError> {
        let mut lane = self.private_lane();
        lane.dictionaries = Arc::clone(&self.lock(key.slot)?.dictionaries);
        Ok(lane)
    }
}

/// Applies to `copy` the changes to `key` that a log record or a full-sync chunk contains.
fn apply(content: &[u8], key: &Key<'_>, copy: &mut Lane) -> Result<(), ExportError> {
    let unreadable = |_: BadRecord| ExportError::Unreadable;
    for effect in record::effects(content) {
        let change = match effect.map_err(unreadable)? {
            Effect::Keyed { db, key: name, change } if (db, name) == (key.db, key.bytes) => change,
            Effect::Flush { db } if db.is_none_or(|db| db == key.db) => Change::Del,
            Effect::FlushSlots { db, slots } if db.is_none_or(|db| db == key.db) && slots.contains(key.slot) => {
                Change::Del
            }
            Effect::EmptySlots { slots } if slots.contains(key.slot) => return Err(ExportError::SlotsMoved),
            Effect::Dictionary(owner, change) => {
                copy.dictionaries = Arc::new(copy.dictionaries.changed(owner, change).ok_or(ExportError::Unreadable)?);
                continue;
            }
            _ => continue,
        };
        copy.apply(key, &change, UnixMs(0)).map_err(unreadable)?;
    }
    drop(std::mem::take(&mut copy.garbage));
    Ok(())
}
