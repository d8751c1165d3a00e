//! Reduces log records to the changes that apply to what a scan's receiver has, and adjusts the cursor to them.

use std::cmp::Ordering;

use ringmaster_ring::{Database, SlotRange};

use super::{Cursor, ScanScope};
use crate::dictionary::DictionaryChange;
use crate::keyspace::{Key, ScanPosition, Seed};
use crate::log::{Batch, LONG_RECORD_BYTES};
use crate::record::{self, BadRecord, CacheChange, Change, Effect, RecordWriter, Transfer};
use crate::slots::overlap;

/// The filter of one scan.
pub(super) struct Filter<'s> {
    pub(super) seed: Seed,
    pub(super) scope: ScanScope,
    pub(super) cursor: &'s mut Cursor,
}

impl Filter<'_> {
    pub(super) fn batch(mut self, batch: &Batch) -> Result<Batch, BadRecord> {
        let mut bytes = Vec::new();
        let mut rest = &batch.bytes[..];
        let mut writer = RecordWriter::default();
        while let Some((content, tail)) = record::split_frame(rest) {
            if content.len() > LONG_RECORD_BYTES {
                writer.reserve(content.len());
            }
            record::effects(content).try_for_each(|effect| self.effect(effect?, &mut |passed| writer.push(&passed)))?;
            if tail.is_empty() && bytes.is_empty() {
                // The batch has only this record, as is the case for long records, so no copy is needed.
                return Ok(Batch { filtered: true, bytes: writer.take(), ..*batch });
            }
            writer.finish(|framed| bytes.extend_from_slice(framed));
            rest = tail;
        }
        if !rest.is_empty() {
            return Err(BadRecord::Short);
        }
        Ok(Batch { filtered: true, bytes: bytes.into(), ..*batch })
    }

    /// Adjusts the cursor exactly as [`batch`](Self::batch) does, but more cheaply.
    pub(super) fn adjust(mut self, batch: &Batch) -> Result<(), BadRecord> {
        let mut rest = &batch.bytes[..];
        while let Some((content, tail)) = record::split_frame(rest) {
            for effect in record::effects(content) {
                let effect = effect?;
                let has_resent_keys = !self.cursor.resend.keys.is_empty();
                let may_adjust = match effect {
                    Effect::Keyed { change: Change::ListInsert { .. } | Change::ListRemove { .. }, .. } => {
                        has_resent_keys || self.cursor.in_value.index > 0
                    }
                    Effect::Keyed { change, .. } => has_resent_keys && matches!(change, Change::Del),
                    _ => true,
                };
                if may_adjust {
                    self.effect(effect, &mut |_| {})?;
                }
            }
            rest = tail;
        }
        Ok(())
    }

    /// Calls `pass` with the effects that the receiver applies instead of this one.
    fn effect(&mut self, effect: Effect<'_>, pass: &mut impl FnMut(Effect<'_>)) -> Result<(), BadRecord> {
        match (effect, self.scope.slots()) {
            (Effect::Keyed { db, key, change }, only) => {
                let slot = db.slot_of(key);
                if only.is_none_or(|slots| slots.contains(slot)) {
                    self.change(&Key::in_slot(self.seed, db, slot, key), change, pass);
                }
            }
            (Effect::Transfer(transfer), None) => self.transfer(transfer, pass),
            (Effect::Swap(pair), None) => self.swap(pair, pass),
            // Slots migrate only in cluster mode, where no record swaps databases or transfers between slots.
            (Effect::Transfer(transfer), Some(slots)) => {
                if slots.contains(transfer.slot().ok_or(BadRecord::Diverged)?) {
                    self.transfer(transfer, pass);
                }
            }
            (Effect::Swap(_), Some(_)) => return Err(BadRecord::Diverged),
            (Effect::Receipts(_), None) if self.scope == ScanScope::Backup => {}
            // Other effects pass regardless of the cursor: the receiver must drop whatever they remove, if it has any
            // of it.
            (other, Some(slots)) => restrict_to_slots(&slots, other).into_iter().for_each(pass),
            (other, None) => pass(other),
        }
        Ok(())
    }

    /// Passes the part of a change that the receiver has the data for; later chunks contain the rest.
    fn change(&mut self, key: &Key<'_>, change: Change<'_>, pass: &mut impl FnMut(Effect<'_>)) {
        let passed = match self.compare(key) {
            _ if self.cursor.is_end() => Some(change),
            Ordering::Less => self.cursor.resend.filter_change(self.seed, key, change),
            Ordering::Equal => self.cursor.in_value.filter_change(self.seed, change),
            Ordering::Greater => None,
        };
        if let Some(change) = passed {
            pass(Effect::Keyed { db: key.db, key: key.bytes, change });
        }
    }

    fn transfer(&mut self, transfer: Transfer<'_>, pass: &mut impl FnMut(Effect<'_>)) {
        if self.cursor.is_end() {
            return pass(Effect::Transfer(transfer));
        }
        let [from, to] = [transfer.from, transfer.to].map(|(db, name)| Key::new(self.seed, db, name));
        let keeps_both = from.slot == to.slot || self.scope != ScanScope::Backup;
        let has_source = keeps_both && self.compare(&from).is_lt() && !self.cursor.resend.contains(&from);
        let is_behind = self.skip_if_begun(&to);
        if has_source && is_behind {
            self.cursor.resend.remove(&to);
            return pass(Effect::Transfer(transfer));
        }
        if !transfer.is_copy {
            self.change(&from, Change::Del, pass);
        }
        if is_behind {
            pass(Effect::Keyed { db: to.db, key: to.bytes, change: Change::Del });
            self.cursor.resend.insert(&to);
        }
    }

    /// The keys of one name are adjacent in the scan's order. So a swap keeps every key on its side of the cursor,
    /// except those of the name at the cursor.
    fn swap(&mut self, pair: [Database; 2], pass: &mut impl FnMut(Effect<'_>)) {
        pass(Effect::Swap(pair));
        self.cursor.resend.swap(self.seed, pair);
        let Some(name) = self.cursor.resend.name_at_cursor.clone() else { return };
        for key in pair.map(|db| Key::new(self.seed, db, &name)) {
            pass(Effect::Keyed { db: key.db, key: key.bytes, change: Change::Del });
            if self.skip_if_begun(&key) { self.cursor.resend.insert(&key) } else { self.cursor.resend.remove(&key) }
        }
    }

    /// Moves the cursor past a partly sent key whose value is replaced. Returns whether the key is now behind it.
    fn skip_if_begun(&mut self, key: &Key<'_>) -> bool {
        if self.compare(key).is_eq() && self.cursor.in_value.has_begun() {
            self.cursor.position = self.cursor.position.saturating_add(1);
            self.cursor.in_value = ScanPosition::default();
        }
        self.compare(key).is_lt()
    }

    fn compare(&self, key: &Key<'_>) -> Ordering {
        (key.slot, key.hash).cmp(&(self.cursor.slot, self.cursor.position))
    }
}

/// Restricts an effect that concerns more than one key to the slots that a shard imports. `None` if it does not apply
/// there.
fn restrict_to_slots<'a>(slots: &SlotRange, effect: Effect<'a>) -> Option<Effect<'a>> {
    match effect {
        Effect::Flush { db } => Some(Effect::FlushSlots { db, slots: *slots }),
        Effect::FlushSlots { db, slots: flushed } => {
            overlap(&flushed, slots).map(|slots| Effect::FlushSlots { db, slots })
        }
        Effect::EmptySlots { slots: emptied } => {
            overlap(&emptied, slots).map(|slots| Effect::FlushSlots { db: None, slots })
        }
        Effect::FlushTag { db, tag, slots: flushed } => {
            overlap(&flushed, slots).map(|slots| Effect::FlushTag { db, tag, slots })
        }
        Effect::Index { db, .. } => db.slot().filter(|slot| slots.contains(*slot)).map(|_| effect),
        // An extra script is harmless at a shard where clients did not load it.
        Effect::Script { .. } => Some(effect),
        Effect::Keyed { .. } | Effect::Transfer(_) | Effect::Swap(_) => Some(effect),
        Effect::BucketScripts { change, .. } => (change != CacheChange::Flush).then_some(effect),
        // The receiver may need a dictionary for keys that it imported earlier, so it drops dictionaries itself.
        Effect::Dictionary(_, change) => matches!(change, DictionaryChange::Add { .. }).then_some(effect),
        // The receiver decides which library changes to apply.
        Effect::Libraries { .. } => Some(effect),
        // Clients flush each shard's scripts themselves, and may have loaded new ones at the receiver since. This
        // shard's own imports are irrelevant to the receiver.
        Effect::FlushScripts | Effect::Import(_) | Effect::KnownRing(_) | Effect::Usage { .. } => None,
        Effect::Source { .. } => None,
        // The receiver could not tell the receipts of an abandoned import from true ones.
        Effect::Receipts(change) => change.fence().map(Effect::Receipts),
    }
}
