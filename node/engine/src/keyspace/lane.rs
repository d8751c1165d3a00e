//! A lane: the tables of 64 slots, and what each [`Change`] means.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use ringmaster_ring::{Seq, Slot};

use super::entry::Entry;
use super::garbage::Garbage;
use super::hash::{Rng, Seed};
use super::prefetch::prefetch;
use super::queues::Queues;
use super::table::HashTable;
use super::tokens::Tokens;
use super::usage::{Noted, Usage};
use super::value::Value;
use super::waiting::BlockedQueues;
use super::watches::{Fate, Watches};
use super::{Key, SLOTS_PER_LANE};
use crate::engine::Eviction;
use crate::record::{BadRecord, Change, RecordWriter};
use crate::slots::LaneSlots;
use crate::stream_change::StreamChange;
use crate::time::UnixMs;

#[derive(Debug)]
pub(crate) struct Lane {
    pub(super) slots: Box<[SlotTable]>,
    /// The highest sequence of a record that touched this lane.
    pub(crate) last_seq: Seq,
    pub(crate) rng: Rng,
    pub(crate) eviction: Eviction,
    pub(super) queues: Queues,
    /// What whoever executes on this lane has changed and not committed.
    pub(crate) record: RecordWriter,
    pub(crate) garbage: Garbage,
    pub(crate) waiting: BlockedQueues,
    pub(crate) tokens: Tokens,
    /// No key of this lane expires before.
    pub(super) next_expiry: UnixMs,
    /// Of slots (by their place here) whose search for expired keys is not at its end: how far it has come, and the earliest expiry that it
    /// left behind.
    pub(super) sweeps: BTreeMap<usize, (u64, UnixMs)>,
    pub(super) seed: Seed,
    used_bytes: usize,
    len: usize,
    volatile: usize,
    /// How many keys each slot has of a database other than 0, by the database and the slot's place here. Nearly always there are none.
    in_others: BTreeMap<(u8, usize), usize>,
    watches: Watches,
}

/// One slot's entries. It is one line of the processor's cache, so that a lookup waits for it once.
#[derive(Debug)]
#[repr(align(64))]
pub(crate) struct SlotTable {
    /// Its tally counts the entries that have an expiry.
    pub(super) entries: HashTable<Entry>,
    /// What the entries take: so a slot can be taken out whole, whatever its size.
    used_bytes: usize,
    /// No key of this slot expires before.
    pub(super) next_expiry: UnixMs,
}

const _: () = assert!(size_of::<SlotTable>() == 64);

impl Default for SlotTable {
    fn default() -> Self {
        Self { entries: HashTable::default(), used_bytes: 0, next_expiry: UnixMs(u64::MAX) }
    }
}

impl Lane {
    pub(crate) fn new(seed: Seed, eviction: Eviction, number: usize, tokens: Tokens) -> Self {
        let Seed([k0, _]) = seed;
        Self {
            slots: (0..SLOTS_PER_LANE).map(|_| SlotTable::default()).collect(),
            last_seq: Seq(0),
            rng: Rng::new(k0.wrapping_add(number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            eviction,
            queues: Queues::default(),
            record: RecordWriter::default(),
            garbage: Garbage::default(),
            waiting: BlockedQueues::default(),
            tokens,
            next_expiry: UnixMs(u64::MAX),
            sweeps: BTreeMap::new(),
            seed,
            used_bytes: 0,
            len: 0,
            volatile: 0,
            in_others: BTreeMap::new(),
            watches: Watches::default(),
        }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// How many keys some of the slots have.
    pub(crate) fn len_among(&self, among: LaneSlots) -> usize {
        if among.is_all() { self.len } else { self.tables(among).map(|table| table.entries.len()).sum() }
    }

    /// How many keys with an expiry some of the slots have.
    pub(crate) fn volatile(&self, among: LaneSlots) -> usize {
        if among.is_all() {
            return self.volatile;
        }
        self.tables(among).map(|table| table.entries.tally as usize).sum()
    }

    /// How many keys of one database some of the slots have.
    pub(crate) fn len_of_db(&self, db: u8, among: LaneSlots) -> usize {
        let sum = |from, to| {
            let counts = self.in_others.range((from, 0)..=(to, SLOTS_PER_LANE));
            counts.filter(|((_, place), _)| among.has(*place)).map(|(_, count)| count).sum::<usize>()
        };
        if db == 0 { self.len_among(among) - sum(1, u8::MAX) } else { sum(db, db) }
    }

    pub(super) fn tables(&self, among: LaneSlots) -> impl Iterator<Item = &SlotTable> {
        self.slots.iter().enumerate().filter(move |(place, _)| among.has(*place)).map(|(_, table)| table)
    }

    /// The entries of a slot of this lane.
    pub(crate) fn entries(&self, slot: Slot) -> Option<&HashTable<Entry>> {
        self.slots.get(usize::from(slot.number()) % SLOTS_PER_LANE).map(|table| &table.entries)
    }

    pub(crate) fn entries_among(&self, among: LaneSlots) -> impl Iterator<Item = &Entry> {
        self.tables(among).flat_map(|table| table.entries.iter())
    }

    /// The entry of a key, expired or not.
    pub(crate) fn entry(&self, key: &Key<'_>) -> Option<&Entry> {
        self.entries(key.slot)?.get(key.hash, |entry| entry.is(key.db, key.bytes))
    }

    /// The entry of a key that has not expired.
    pub(crate) fn live(&self, key: &Key<'_>, now: UnixMs) -> Option<&Entry> {
        self.entry(key).filter(|entry| !entry.is_expired(now))
    }

    /// The same, noted as used.
    pub(crate) fn read(&mut self, key: &Key<'_>, now: UnixMs) -> Option<&Entry> {
        let (noted, rng) = (self.eviction.notes(), &mut self.rng);
        let table = self.slots.get_mut(usize::from(key.slot.number()) % SLOTS_PER_LANE)?;
        let entry = table.entries.get_mut(key.hash, |entry| entry.is(key.db, key.bytes))?;
        if entry.is_expired(now) {
            return None;
        }
        let (usage, mut touched) = (entry.usage(), entry.usage());
        touched.touch(noted, now, || rng.next());
        // Most reads of a second change nothing, and then the line stays as it is.
        if touched != usage {
            entry.set_usage(touched);
        }
        Some(entry)
    }

    /// Says how lately or how often a key was used, which is no change of its data.
    pub(crate) fn set_usage(&mut self, key: &Key<'_>, usage: Usage) {
        let table = self.slots.get_mut(usize::from(key.slot.number()) % SLOTS_PER_LANE);
        if let Some(entry) = table.and_then(|table| table.entries.get_mut(key.hash, |e| e.is(key.db, key.bytes))) {
            entry.set_usage(usage);
        }
    }

    /// Where the table of its first slot lies, for as long as the lane lives; the others follow it.
    pub(crate) fn tables_at(&self) -> usize {
        self.slots.as_ptr().addr()
    }

    /// Has the part of a slot's table come nearer that says where a key is.
    pub(crate) fn prefetch_place(&self, slot: Slot, hash: u64) {
        if let Some(entries) = self.entries(slot) {
            prefetch(entries.place(hash));
        }
    }

    /// The same for the entry itself.
    pub(crate) fn prefetch_entry(&self, slot: Slot, hash: u64) {
        if let Some(entry) = self.entries(slot).and_then(|entries| entries.get(hash, |_| true)) {
            entry.prefetch();
        }
    }

    /// Whether a key of this lane can have expired. Cheap, and rarely true without reason.
    pub(crate) fn may_have_expired(&self, now: UnixMs) -> bool {
        self.next_expiry <= now
    }

    /// Raises the flag once the key changes, if anyone still holds it then. Returns when the key expires, if it is to.
    pub(crate) fn watch(&mut self, key: &Key<'_>, changed: &Arc<AtomicBool>, now: UnixMs) -> Option<UnixMs> {
        let found_expired = self.entry(key).is_some_and(|entry| entry.is_expired(now));
        self.watches.add(key, changed, found_expired);
        self.live(key, now)?.expires_at()
    }

    /// Voids the refill tokens of a key. A request that waits for its refill gets the next one.
    #[inline]
    pub(crate) fn void_tokens(&mut self, key: &Key<'_>) {
        if self.tokens.void(key) && !self.waiting.is_empty() {
            self.waiting.touch(key);
        }
    }

    /// Changes a key, for a command as for a record. An error means that a record does not fit; the key may be half changed then.
    pub(crate) fn apply(&mut self, key: &Key<'_>, change: &Change<'_>, now: UnixMs) -> Result<(), BadRecord> {
        self.signal(key, change, now);
        let seed = self.seed;
        match *change {
            Change::Put { value, expires_at } => {
                let mut replaced = None;
                self.change(
                    key,
                    now,
                    || Entry::string(key.db, key.bytes, value, expires_at),
                    |entry| {
                        replaced = entry.put_string(value, expires_at);
                        Ok(())
                    },
                )?;
                self.garbage.extend(replaced);
                Ok(())
            }
            Change::Splice { offset, bytes } => {
                let offset = usize::try_from(offset).map_err(|_| BadRecord::Diverged)?;
                if self.entry(key).is_none() {
                    self.apply(key, &Change::Put { value: b"", expires_at: None }, now)?;
                }
                self.change_present(key, now, |entry| entry.splice(offset, bytes))
            }
            Change::Del => {
                self.remove(key);
                Ok(())
            }
            Change::Expire { at } => self.change_present(key, now, |entry| {
                entry.set_expires_at(at);
                Ok(())
            }),
            Change::HashSet { field, value } => self.change(
                key,
                now,
                || Entry::with_field(key.db, key.bytes, seed, field, value),
                |entry| entry.set_field(seed, field, value).then_some(()).ok_or(BadRecord::Diverged),
            ),
            Change::HashExpire { field, at } => {
                self.change_present(key, now, |entry| {
                    entry.set_field_expiry(seed, field, at).then_some(()).ok_or(BadRecord::Diverged)
                })?;
                if let Some(at) = at {
                    self.note_expiry(key.slot, at);
                }
                Ok(())
            }
            Change::HashDel { field } => self.shrink_entry(key, now, |entry| entry.remove_field(seed, field)),
            Change::ZSet { member, score } => self.update(
                key,
                now,
                || Value::SortedSet(Box::default()),
                |held| match held {
                    Value::SortedSet(set) if !score.is_nan() => {
                        set.set(seed, member, score);
                        Ok(())
                    }
                    _ => Err(BadRecord::Diverged),
                },
            ),
            Change::ZDel { member } => self.shrink(key, now, |value| match value {
                Value::SortedSet(set) => set.remove(seed, member),
                _ => false,
            }),
            Change::SetAdd { member } => self.update(
                key,
                now,
                || Value::Set(Box::default()),
                |held| match held {
                    Value::Set(set) => {
                        set.add(seed, member);
                        Ok(())
                    }
                    _ => Err(BadRecord::Diverged),
                },
            ),
            Change::SetDel { member } => self.shrink(key, now, |value| match value {
                Value::Set(set) => set.remove(seed, member),
                _ => false,
            }),
            Change::ListInsert { index, value } => {
                let index = usize::try_from(index).map_err(|_| BadRecord::Diverged)?;
                self.update(
                    key,
                    now,
                    || Value::List(Box::default()),
                    |held| match held {
                        Value::List(list) if index <= list.len() => {
                            list.insert(index, value);
                            Ok(())
                        }
                        _ => Err(BadRecord::Diverged),
                    },
                )
            }
            Change::ListReplace { index, value } => {
                self.shrink(key, now, |entry| match (entry, usize::try_from(index)) {
                    (Value::List(list), Ok(index)) => list.replace(index, value),
                    _ => false,
                })
            }
            Change::Stream(change) => self.update(
                key,
                now,
                || Value::Stream(Box::default()),
                |held| match held {
                    Value::Stream(stream) => stream.apply(&change).ok_or(BadRecord::Diverged),
                    _ => Err(BadRecord::Diverged),
                },
            ),
            Change::ListRemove { index, count } => {
                self.shrink(key, now, |value| match (value, usize::try_from(index), usize::try_from(count)) {
                    (Value::List(list), Ok(index), Ok(count)) => list.remove(index, count),
                    _ => false,
                })
            }
        }
    }

    /// Takes out every key of one database, or of all, in some of the slots.
    pub(crate) fn flush(&mut self, db: Option<u8>, among: LaneSlots, now: UnixMs) {
        self.waiting.touch_all(db);
        self.tokens.void_where(|of, slot| db.is_none_or(|db| db == of) && among.contains(slot));
        if !self.watches.is_empty() {
            let mut watches = std::mem::take(&mut self.watches);
            watches.tell_all(|of, bytes| {
                let key = Key::new(self.seed, of, bytes);
                match self.entry(&key) {
                    Some(entry) if db.is_none_or(|db| db == of) && among.contains(key.slot) => {
                        Fate::of_taking(entry, now)
                    }
                    _ => Fate::StaysAway,
                }
            });
            self.watches = watches;
        }
        match db {
            Some(db) if self.len_of_db(db, LaneSlots::ALL) < self.len => {
                let of_db = self.entries_among(among).filter(|entry| entry.db() == db);
                let doomed: Vec<Box<[u8]>> = of_db.map(|entry| entry.key().into()).collect();
                doomed.iter().for_each(|bytes| self.remove(&Key::new(self.seed, db, bytes)));
            }
            _ => self.take_tables(among),
        }
    }

    /// Empties slots whose keys another shard has from now on, or sends anew. Whoever watches a key there, or has a token for it, cannot
    /// know any more whether it changes.
    pub(crate) fn empty(&mut self, among: LaneSlots) {
        self.tokens.void_where(|_, slot| among.contains(slot));
        self.watches.tell_all(|_, bytes| match among.contains(Slot::of_key(bytes)) {
            true => Fate::Changes,
            false => Fate::StaysAway,
        });
        self.take_tables(among);
    }

    /// Takes whole slots out, in a time that does not depend on what they hold.
    fn take_tables(&mut self, among: LaneSlots) {
        let Self { slots, used_bytes, len, volatile, in_others, sweeps, garbage, .. } = self;
        for (place, table) in slots.iter_mut().enumerate() {
            if !among.has(place) || table.entries.is_empty() {
                continue;
            }
            let table = std::mem::take(table);
            *used_bytes -= table.used_bytes;
            *len -= table.entries.len();
            *volatile -= table.entries.tally as usize;
            sweeps.remove(&place);
            garbage.take_in(table.entries, table.used_bytes);
        }
        in_others.retain(|(_, place), _| !among.has(*place));
        self.next_expiry = self.slots.iter().map(|table| table.next_expiry).min().unwrap_or(UnixMs(u64::MAX));
    }

    pub(crate) fn digest(&self, slot: Slot) -> u64 {
        self.entries(slot).map_or(0, |entries| entries.iter().fold(0, |sum, entry| sum.wrapping_add(entry.digest())))
    }

    /// Changes a value other than a short string, made empty if the key is absent.
    fn update(
        &mut self,
        key: &Key<'_>,
        now: UnixMs,
        empty: impl FnOnce() -> Value,
        change: impl Fn(&mut Value) -> Result<(), BadRecord>,
    ) -> Result<(), BadRecord> {
        let change_entry = |entry: &mut Entry| match entry.value_mut() {
            Some(value) => change(value),
            None => Err(BadRecord::Diverged),
        };
        let mut made = Ok(());
        let make = || {
            let mut entry = Entry::new(key.db, key.bytes, empty());
            made = change_entry(&mut entry);
            entry
        };
        self.change(key, now, make, change_entry)?;
        made
    }

    /// Changes an entry that must be there.
    fn change_present(
        &mut self,
        key: &Key<'_>,
        now: UnixMs,
        change: impl FnOnce(&mut Entry) -> Result<(), BadRecord>,
    ) -> Result<(), BadRecord> {
        if self.entry(key).is_none() {
            return Err(BadRecord::Diverged);
        }
        self.change(key, now, || Entry::string(key.db, key.bytes, b"", None), change)
    }

    /// Changes an entry, or makes it if there is none; keeps the accounts.
    fn change(
        &mut self,
        key: &Key<'_>,
        now: UnixMs,
        make: impl FnOnce() -> Entry,
        change: impl FnOnce(&mut Entry) -> Result<(), BadRecord>,
    ) -> Result<(), BadRecord> {
        let place = usize::from(key.slot.number()) % SLOTS_PER_LANE;
        let Some(table) = self.slots.get_mut(place) else { return Ok(()) };
        let is = |entry: &Entry| entry.is(key.db, key.bytes);
        let (before_bytes, was_volatile, expires_at, bytes) = match table.entries.get_mut(key.hash, is) {
            Some(entry) => {
                let (before, was_volatile) = (entry.bytes(), entry.expires_at().is_some());
                change(entry)?;
                (before, was_volatile, entry.expires_at(), entry.bytes())
            }
            None => {
                let mut entry = make();
                entry.set_usage(match self.eviction.notes() {
                    Noted::Time => Usage::at(now),
                    Noted::Frequency => Usage::first(now),
                    Noted::Queue => self.queues.enter(key.hash),
                });
                self.len += 1;
                if key.db != 0 {
                    *self.in_others.entry((key.db, place)).or_default() += 1;
                }
                let after = (0, false, entry.expires_at(), entry.bytes());
                table.entries.insert(self.seed, key.hash, entry);
                after
            }
        };
        // Most writes change neither, and then the slot's line stays as it is.
        if bytes != before_bytes {
            self.used_bytes = self.used_bytes + bytes - before_bytes;
            table.used_bytes = table.used_bytes + bytes - before_bytes;
        }
        if expires_at.is_some() != was_volatile {
            self.volatile = self.volatile + usize::from(expires_at.is_some()) - usize::from(was_volatile);
            table.entries.tally = table.entries.tally + u32::from(expires_at.is_some()) - u32::from(was_volatile);
        }
        if let Some(at) = expires_at {
            table.next_expiry = table.next_expiry.min(at);
            self.next_expiry = self.next_expiry.min(at);
            if let Some((_, earliest)) = self.sweeps.get_mut(&place) {
                *earliest = (*earliest).min(at);
            }
        }
        Ok(())
    }

    /// Has the search for what has expired look at a slot in time.
    pub(super) fn note_expiry(&mut self, slot: Slot, at: UnixMs) {
        let place = usize::from(slot.number()) % SLOTS_PER_LANE;
        if let Some(table) = self.slots.get_mut(place) {
            table.next_expiry = table.next_expiry.min(at);
        }
        self.next_expiry = self.next_expiry.min(at);
        if let Some((_, earliest)) = self.sweeps.get_mut(&place) {
            *earliest = (*earliest).min(at);
        }
    }

    /// Changes the value of an entry that must be there, and removes the entry if that leaves an empty collection.
    fn shrink(&mut self, key: &Key<'_>, now: UnixMs, change: impl FnOnce(&mut Value) -> bool) -> Result<(), BadRecord> {
        self.shrink_entry(key, now, |entry| entry.value_mut().is_some_and(change))
    }

    fn shrink_entry(
        &mut self,
        key: &Key<'_>,
        now: UnixMs,
        change: impl FnOnce(&mut Entry) -> bool,
    ) -> Result<(), BadRecord> {
        let mut is_empty = false;
        self.change_present(key, now, |entry| {
            let fits = change(entry);
            is_empty = entry.is_empty_collection();
            fits.then_some(()).ok_or(BadRecord::Diverged)
        })?;
        if is_empty {
            self.remove(key);
        }
        Ok(())
    }

    /// Takes an entry out, to be put elsewhere.
    pub(crate) fn take(&mut self, key: &Key<'_>, now: UnixMs) -> Option<Entry> {
        self.signal(key, &Change::Del, now);
        self.take_out(key)
    }

    /// Puts an entry of this key where there is none.
    pub(crate) fn put(&mut self, key: &Key<'_>, entry: Entry, now: UnixMs) {
        self.signal(key, &Change::Put { value: b"", expires_at: None }, now);
        let next_field_expiry = entry.next_field_expiry();
        let put = self.change(key, now, || entry, |_| Err(BadRecord::Diverged));
        if let Some(at) = next_field_expiry {
            self.note_expiry(key.slot, at);
        }
        debug_assert!(put.is_ok(), "{key:?} is there");
    }

    fn remove(&mut self, key: &Key<'_>) {
        if let Some(mut entry) = self.take_out(key) {
            self.garbage.extend(entry.take_slow_value());
        }
    }

    fn take_out(&mut self, key: &Key<'_>) -> Option<Entry> {
        let place = usize::from(key.slot.number()) % SLOTS_PER_LANE;
        let table = self.slots.get_mut(place)?;
        let entry = table.entries.remove(self.seed, key.hash, |entry| entry.is(key.db, key.bytes))?;
        let (bytes, is_volatile) = (entry.bytes(), entry.expires_at().is_some());
        self.used_bytes -= bytes;
        table.used_bytes -= bytes;
        self.len -= 1;
        self.volatile -= usize::from(is_volatile);
        table.entries.tally -= u32::from(is_volatile);
        if key.db != 0
            && let Some(count) = self.in_others.get_mut(&(key.db, place))
        {
            *count -= 1;
            if *count == 0 {
                self.in_others.remove(&(key.db, place));
            }
        }
        Some(entry)
    }

    fn signal(&mut self, key: &Key<'_>, change: &Change<'_>, now: UnixMs) {
        if !self.waiting.is_empty() && may_end_a_wait(change) {
            self.waiting.touch(key);
        }
        if !self.watches.is_empty() {
            let taken = self.entry(key).filter(|_| matches!(change, Change::Del));
            let fate = taken.map_or(Fate::Changes, |entry| Fate::of_taking(entry, now));
            self.watches.tell(key, fate);
        }
    }
}

/// Whether somebody who waits for a key may have to hear of a change: what consumers do about entries that they have brings nothing.
fn may_end_a_wait(change: &Change<'_>) -> bool {
    use StreamChange::{Consumer, ConsumerDelete, Delete, Pending, PendingDelete, Trim};
    let of_consumers = |change: &StreamChange<'_>| {
        matches!(
            change,
            Consumer { .. }
                | ConsumerDelete { .. }
                | Pending { .. }
                | PendingDelete { .. }
                | Delete { .. }
                | Trim { .. }
        )
    };
    !matches!(change, Change::Stream(change) if of_consumers(change))
}
