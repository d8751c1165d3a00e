//! The undo log, which restores keys to their state before a series of changes.
//!
//! In: each [`Change`], before it is applied. The cost of logging depends on the size of the change, not that of the
//! key: a changed element is logged as the inverse change, and a value that is replaced or deleted moves here without a
//! copy.

use std::rc::Rc;
use std::sync::Arc;

use ringmaster_ring::{Database, Slot};

use super::{DataType, Entry, Key, Lane, Seed, StreamChange, Value, with_value};
use crate::record::{Change, Effect, RecordWriter};
use crate::time::UnixMs;

#[derive(Debug, Default)]
pub(crate) struct UndoLog {
    steps: Vec<Step>,
    /// The changes of all [`Action::Replay`] steps, in their order.
    inverses: RecordWriter,
    /// The size of the names and entries in `steps`.
    held_bytes: usize,
}

#[derive(Debug)]
struct Step {
    key: OwnedKey,
    action: Action,
}

#[derive(Debug)]
enum Action {
    /// Replace whatever the key holds with this.
    Restore(Option<Entry>),
    /// Apply the inverses from this offset on.
    Replay(usize),
    /// Shorten a long string.
    Truncate {
        len: usize,
        capacity: usize,
    },
    RenameTo(Box<OwnedKey>),
}

#[derive(Clone, Debug)]
struct OwnedKey {
    db: Database,
    slot: Slot,
    hash: u64,
    bytes: Rc<[u8]>,
}

impl OwnedKey {
    fn as_key(&self) -> Key<'_> {
        Key { db: self.db, slot: self.slot, hash: self.hash, bytes: &self.bytes }
    }
}

/// Access to the locked lanes of all keys in an undo log.
pub(crate) trait LockedLanes {
    fn lane_for(&mut self, key: &Key<'_>) -> &mut Lane;
}

impl UndoLog {
    pub(crate) fn bytes(&self) -> usize {
        self.steps.len() * size_of::<Step>() + self.inverses.len() + self.held_bytes
    }

    /// Logs a change that the caller applies next. If the change discards the key's value, this moves the value into
    /// the undo log.
    pub(crate) fn before(&mut self, lane: &mut Lane, key: &Key<'_>, change: &Change<'_>, now: UnixMs) {
        if self.steps.last().is_some_and(|last| matches!(last.action, Action::Restore(_)) && last.key.as_key() == *key)
        {
            return;
        }
        let Some(entry) = lane.entry(key) else { return self.push(key, Action::Restore(None)) };
        match (change, entry.heap_value()) {
            (Change::Del, _) => return self.push(key, Action::Restore(lane.take(key, now))),
            _ if change.is_put() => {
                // An overwritten key keeps its usage, so a placeholder carries that over.
                let usage = entry.usage();
                self.push(key, Action::Restore(lane.take(key, now)));
                lane.put(key, Entry::string(key.db, key.bytes, b"", None), now);
                return lane.set_usage(key, usage);
            }
            // The inverse repeats the field names for each entry, so a copy of the stream may be far smaller.
            (Change::Stream(StreamChange::Trim { before }), Some(Value::Stream(stream)))
                if stream.text_bytes_before(*before) > entry.bytes() =>
            {
                let copy = entry.duplicate(key.db, key.bytes).map(|mut copy| {
                    copy.set_usage(entry.usage());
                    copy
                });
                return self.push(key, Action::Restore(copy));
            }
            (Change::Splice { .. }, Some(Value::Bytes(long))) => {
                self.push(key, Action::Truncate { len: long.len(), capacity: long.capacity() });
            }
            _ => {}
        }
        self.push(key, Action::Replay(self.inverses.len()));
        let mut emit = |change: Change<'_>| self.inverses.push(&Effect::Keyed { db: key.db, key: key.bytes, change });
        invert(entry, change, lane.seed, &mut emit);
        // A collection that loses its last element loses its expiry, too.
        if entry.expires_at().is_some() || matches!(change, Change::Expire { .. }) {
            emit(Change::Expire { at: entry.expires_at() });
        }
    }

    /// Logs that an entry has moved to a key that was absent.
    pub(crate) fn renamed(&mut self, from: &Key<'_>, to: &Key<'_>) {
        let from = Box::new(self.own(from));
        self.push(to, Action::RenameTo(from));
    }

    /// Undoes all changes, the latest first.
    pub(crate) fn roll_back(mut self, lanes: &mut impl LockedLanes, now: UnixMs) {
        while let Some(Step { key, action }) = self.steps.pop() {
            let key = &key.as_key();
            let lane = lanes.lane_for(key);
            match action {
                Action::Restore(entry) => {
                    lane.notify_change(key, &Change::Del, now);
                    lane.remove(key);
                    put_back(lane, key, entry, now);
                }
                Action::Replay(start) => {
                    for change in self.inverses.changes_of_last_key(start, key.db, key.bytes) {
                        let applied = lane.apply(key, &change, now);
                        debug_assert!(applied.is_ok(), "{change:?} does not fit {key:?}");
                    }
                    self.inverses.truncate(start);
                }
                Action::Truncate { len, capacity } => {
                    let mut entry = lane.take(key, now);
                    if let Some(Value::Bytes(long)) = entry.as_mut().and_then(Entry::value_mut) {
                        let long = Arc::make_mut(long);
                        long.truncate(len);
                        long.shrink_to(capacity);
                    }
                    put_back(lane, key, entry, now);
                }
                Action::RenameTo(former) => {
                    let former = &former.as_key();
                    let entry = lane.take(key, now).map(|entry| {
                        let usage = entry.usage();
                        let mut entry = entry.renamed(former.db, former.bytes);
                        entry.set_usage(usage);
                        entry
                    });
                    put_back(lanes.lane_for(former), former, entry, now);
                }
            }
        }
    }

    /// Keeps all changes. Large values that they replaced are freed lazily.
    pub(crate) fn discard(self, lanes: &mut impl LockedLanes) {
        for Step { key, action } in self.steps {
            if let Action::Restore(Some(mut entry)) = action {
                lanes.lane_for(&key.as_key()).garbage.extend(entry.take_slow_value());
            }
        }
    }

    fn push(&mut self, key: &Key<'_>, action: Action) {
        if let Action::Restore(Some(entry)) = &action {
            self.held_bytes += entry.bytes();
        }
        let key = self.own(key);
        self.steps.push(Step { key, action });
    }

    fn own(&mut self, key: &Key<'_>) -> OwnedKey {
        if let Some(last) = self.steps.last().filter(|last| last.key.as_key() == *key) {
            return last.key.clone();
        }
        self.held_bytes += key.bytes.len();
        OwnedKey { db: key.db, slot: key.slot, hash: key.hash, bytes: key.bytes.into() }
    }
}

fn put_back(lane: &mut Lane, key: &Key<'_>, entry: Option<Entry>, now: UnixMs) {
    let Some(entry) = entry else { return };
    let usage = entry.usage();
    if entry.cold().is_some() {
        // Only `swap_entry` updates the counts of values in the disk tier, so insert a placeholder and swap it.
        lane.put(key, entry.with_string(b""), now);
        lane.swap_entry(key.slot, key.hash, entry);
    } else {
        lane.put(key, entry, now);
    }
    lane.set_usage(key, usage);
}

/// Emits the changes that restore an entry's value after `change`.
fn invert(entry: &Entry, change: &Change<'_>, seed: Seed, emit: &mut impl FnMut(Change<'_>)) {
    match change {
        Change::Expire { .. } => {}
        Change::Mark { .. } => emit(Change::Mark { marks: entry.marks() }),
        Change::Splice { .. } if entry.long_string().is_none() => entry.describe(emit),
        _ => {
            let inverted = with_value!(entry.value(), value => value.invert(seed, *change, &mut *emit), _ => None);
            debug_assert!(inverted.is_some(), "{change:?} has no inverse for {entry:?}");
            if matches!(change, Change::Splice { .. }) && entry.marks().cas != 0 {
                emit(Change::Mark { marks: entry.marks() });
            }
        }
    }
}
