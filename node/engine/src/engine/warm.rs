//! How cold values come back for those who need them: commands, and records that build on a value.
//!
//! Every command passes [`Txn::run_warm`], which puts the values of its keys in place first. So no command's own code meets a cold value. A
//! request whose values are not there yet has done nothing, and is put off until they are. Transactions and scripts ask for all keys that they
//! name before they begin. A command that cannot be put off any more waits with its lanes held, while a thread of the tier reads.
//!
//! A value that was only read is *lent*: the entry becomes cold again at once, and nothing has to be written. So a scan of cold keys pushes
//! nothing out of memory. The value stays if it was read shortly before, or if there is memory to spare.

use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use ringmaster_ring::{Database, Slot};

use super::{Engine, Fetches, Located, Queued, Txn, Unreadable};
use crate::commands::{CommandError, CommandResult};
use crate::keyspace::{Entry, Key, Lane, Locator, lane_of};
use crate::log::Batch;
use crate::record::{self, Effect};
use crate::table::{CommandSpec, Flags};
use crate::time::UnixMs;

/// A batch of short records may concern thousands of large values. Those beyond this are read one by one.
const READ_AHEAD_BYTES_MAX: u32 = 16 << 20;

/// A value that is read twice within about so many seconds stays in memory.
const READ_AGAIN_S: u16 = 2;
/// How long a command waits for the disk with its lanes held. It gets an error then.
const HELD_READ_MAX: Duration = Duration::from_secs(2);
/// Of the requests behind one that waits, larger values are not read ahead: the request may turn out not to need them.
const AHEAD_BYTES_MAX: u32 = 64 << 10;

/// What entries were before their values were put in place.
#[derive(Debug, Default)]
pub(crate) struct Lent {
    stubs: Vec<(Slot, u64, Entry)>,
    /// The length of the execution's record by then.
    record_bytes: usize,
}

/// The cold values that some records build on, while they are being read.
#[derive(Debug)]
pub struct ReadAhead<'e> {
    engine: &'e Engine,
    fetches: Fetches,
    keys: Vec<(Database, Box<[u8]>)>,
}

impl Txn<'_> {
    /// Runs a command with the values of its keys in memory.
    #[inline(never)]
    pub(super) fn run_warm(
        &mut self,
        spec: &CommandSpec,
        args: &[&[u8]],
        run: impl FnOnce(&mut Self) -> CommandResult,
    ) -> CommandResult {
        let keys = self.cold_among(read_keys(spec, args).map(|name| self.key(name)));
        if keys.is_empty() {
            return run(self);
        }
        if spec.flags.has(Flags::WRITE) {
            self.admit_warming()?;
        }
        let lent = self.warm(&keys)?;
        let outcome = run(self);
        self.give_back(lent);
        outcome
    }

    /// Puts the values in place that the commands of a transaction name.
    pub(super) fn warm_for_transaction(&mut self, queued: &[Queued<'_>], writes: bool) -> Result<Lent, CommandError> {
        let (mut db, mut keys) = (self.db, Vec::new());
        for Queued { spec, args } in queued {
            if let ("select", [_, number]) = (spec.name, args) {
                db = self.engine.select(db, number).unwrap_or(db);
            }
            keys.extend(self.cold_among(read_keys(spec, args).map(|name| self.key_in(db, name))));
        }
        self.warm_beforehand(&keys, writes)
    }

    /// The same for the keys that a script declares.
    pub(super) fn warm_for_script(&mut self, names: &[&[u8]], writes: bool) -> Result<Lent, CommandError> {
        let keys = self.cold_among(names.iter().map(|name| self.key(name)));
        self.may_put_off = true;
        let lent = self.warm_beforehand(&keys, writes);
        self.may_put_off = false;
        lent
    }

    /// An execution that may write also waits for room, which it cannot do once it has begun.
    fn warm_beforehand(&mut self, keys: &[Key<'_>], writes: bool) -> Result<Lent, CommandError> {
        match (writes, keys) {
            (false, _) => {}
            (true, []) => self.await_room()?,
            (true, _) => self.admit_warming()?,
        }
        self.warm(keys)
    }

    /// Those of the keys that are there and cold.
    pub(crate) fn cold_among<'k>(&self, keys: impl Iterator<Item = Key<'k>>) -> Vec<Key<'k>> {
        let is_held = |key: &Key<'_>| self.held_lane(lane_of(key.slot)).is_some();
        keys.filter(|key| is_held(key) && self.peek(key).is_some_and(|entry| entry.cold().is_some())).collect()
    }

    /// Puts the values of cold keys in place. To be called before the command changes anything: it may be put off.
    pub(crate) fn warm(&mut self, keys: &[Key<'_>]) -> Result<Lent, CommandError> {
        let mut lent = Lent { stubs: Vec::new(), record_bytes: self.record_bytes() };
        let Some(tier) = self.engine.tier.get().filter(|_| !keys.is_empty()) else { return Ok(lent) };
        let locators = || keys.iter().filter_map(|key| Some(self.lane(key).cold(key)?.locator()));
        if self.engine.lacks_memory_for_copies(locators().map(|locator| locator.len as usize).sum()) {
            return Err(CommandError::OutOfMemory);
        }
        let fetches = self.fetches_to_wait_with().cloned().unwrap_or_default();
        if locators().filter(|locator| !fetches.want(&*tier.store, locator, true)).count() > 0 {
            if self.fetches_to_wait_with().is_some() {
                fetches.note_wait();
                return Err(CommandError::NotPermitted);
            }
            tier.held_reads.fetch_add(1, Ordering::Relaxed);
            fetches.wait(HELD_READ_MAX);
        }
        for key in keys {
            match warm_from(self.lane_mut(key), key, &fetches) {
                Ok(stub) => lent.stubs.extend(stub.map(|stub| (key.slot, key.hash, stub))),
                Err(Unreadable) => {
                    self.give_back(lent);
                    return Err(CommandError::Unreadable);
                }
            }
        }
        Ok(lent)
    }

    /// Makes entries cold again, if the execution has changed nothing since their values were put in place.
    pub(super) fn give_back(&mut self, lent: Lent) {
        if lent.stubs.is_empty() || lent.record_bytes != self.record_bytes() {
            return;
        }
        let (now, has_spare, is_full) = (self.now, self.engine.has_memory_to_spare(), self.engine.is_beyond_memory());
        for (slot, hash, mut stub) in lent.stubs {
            let since_s = stub.cold_mut().and_then(|cold| cold.note_read(now));
            let stays = has_spare || !is_full && since_s.is_some_and(|since_s| since_s <= READ_AGAIN_S);
            if let Some(lane) = self.held_mut(lane_of(slot)).filter(|_| !stays) {
                lane.swap_entry(slot, hash, stub);
            }
        }
    }

    /// Puts the request off while memory is full and the tier is about to free some.
    pub(super) fn await_room(&self) -> CommandResult {
        let (engine, fetches) = (self.engine, self.fetches_to_wait_with());
        let tier = engine.tier.get().filter(|tier| engine.is_beyond_memory() && tier.makes_room(engine.used_bytes()));
        let Some((tier, fetches)) = tier.zip(fetches) else { return Ok(()) };
        let Some(waker) = fetches.waker() else { return Ok(()) };
        fetches.note_wait();
        tier.wake_after_round(waker);
        Err(CommandError::NotPermitted)
    }

    /// Whether values may come back to memory for good. Even a command that removes something needs the room for that.
    pub(crate) fn admit_warming(&self) -> CommandResult {
        self.await_room()?;
        let is_stuck = self.engine.tier.get().is_some_and(|tier| !tier.makes_room(self.engine.used_bytes()));
        if is_stuck && self.engine.is_far_beyond_memory() { Err(CommandError::OutOfMemory) } else { Ok(()) }
    }

    /// Where the values are collected, if the request can still be put off until they are there.
    fn fetches_to_wait_with(&self) -> Option<&Fetches> {
        self.fetches.filter(|_| self.may_put_off && !self.asks_again)
    }

    fn record_bytes(&self) -> usize {
        self.first.as_ref().map_or(0, |lane| lane.record.len())
    }
}

impl Engine {
    /// Begins to read the cold values of keys that the next requests of a client name, while its present request waits for the disk.
    pub fn fetch_ahead(&self, keys: impl Iterator<Item = Located>, fetches: &Fetches) {
        let Some(tier) = self.tier.get().filter(|_| fetches.is_reading()) else { return };
        for Located { db, slot, hash } in keys {
            let Some(lane) = self.try_hold(lane_of(slot)) else { continue };
            let entry = lane.entries(db, slot).and_then(|entries| entries.get(hash, |_| true));
            if let Some(cold) = entry.and_then(Entry::cold).filter(|cold| cold.locator().len <= AHEAD_BYTES_MAX) {
                fetches.want(&*tier.store, cold.locator(), true);
            }
        }
    }

    /// Begins to read the cold values that the records of a batch build on, so that [`apply`](Self::apply) need not wait for the disk. `None` if
    /// there are none.
    pub fn read_ahead(&self, batch: &Batch) -> Option<ReadAhead<'_>> {
        let mut rest = &batch.bytes[..];
        self.read_ahead_of(std::iter::from_fn(|| {
            let (content, behind) = record::split_frame(rest)?;
            rest = behind;
            Some(content)
        }))
    }

    pub(super) fn read_ahead_of<'a>(&self, contents: impl Iterator<Item = &'a [u8]>) -> Option<ReadAhead<'_>> {
        let tier = self.tier.get().filter(|_| self.common.cold.values.load(Ordering::Relaxed) > 0)?;
        let (mut ahead, mut last) = (ReadAhead { engine: self, fetches: Fetches::default(), keys: Vec::new() }, None);
        let mut room = READ_AHEAD_BYTES_MAX;
        for effect in contents.flat_map(record::effects) {
            let Ok(Effect::Keyed { db, key: name, change }) = effect else { continue };
            if last.replace((db, name)) == Some((db, name)) || !change.needs_value() {
                continue;
            }
            let key = Key::new(self.seed, db, name);
            if let Some(cold) = self.hold(lane_of(key.slot))?.cold(&key) {
                let Some(left) = room.checked_sub(cold.locator().len) else { break };
                room = left;
                ahead.fetches.want(&*tier.store, cold.locator(), true);
                ahead.keys.push((db, name.into()));
            }
        }
        (!ahead.keys.is_empty()).then_some(ahead)
    }

    /// Puts the value of a key in place for a record, if it is cold. Waits for the disk as long as it takes.
    #[inline(never)]
    pub(super) fn warm_for_record(&self, lane: &mut Lane, key: &Key<'_>, now: UnixMs) -> Result<(), Unreadable> {
        if let Some(cold) = lane.cold(key) {
            let fetches = self.read_now(cold.locator(), Duration::MAX);
            warm_from(lane, key, &fetches)?;
            // Records count as no use, and the value would leave again before the next one.
            lane.read(key, now);
        }
        Ok(())
    }

    /// Has `look` see an entry with its value, which is read if it is cold. The entry stays as it is.
    pub(super) fn with_value<R>(&self, entry: &Entry, look: impl FnOnce(&Entry) -> R) -> Result<R, Unreadable> {
        let Some(cold) = entry.cold() else { return Ok(look(entry)) };
        let payload = self.read_now(cold.locator(), HELD_READ_MAX).payload(cold.locator())?;
        Ok(look(&entry.warmed(self.seed, &payload).ok_or(Unreadable)?))
    }

    fn read_now(&self, locator: &Locator, limit: Duration) -> Fetches {
        let fetches = Fetches::default();
        if let Some(tier) = self.tier.get() {
            tier.held_reads.fetch_add(1, Ordering::Relaxed);
            fetches.want(&*tier.store, locator, true);
            fetches.wait(limit);
        }
        fetches
    }
}

impl ReadAhead<'_> {
    /// Ready once [`finish`](Self::finish) would not wait for the disk.
    pub fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        self.fetches.poll(cx)
    }

    /// Puts the values in place. One that has moved meanwhile, or is unreadable, is left to the record that needs it.
    pub fn finish(self) {
        let Self { engine, fetches, keys } = self;
        fetches.wait(Duration::MAX);
        let now = UnixMs(engine.now_ms.load(Ordering::Relaxed));
        for (db, name) in &keys {
            let key = Key::new(engine.seed, *db, name);
            if let Some(mut lane) = engine.hold(lane_of(key.slot))
                && warm_from(&mut lane, &key, &fetches).is_ok()
            {
                lane.read(&key, now);
            }
        }
    }
}

/// Gives a key the value that was read for it. Returns what its entry was, if that was cold.
fn warm_from(lane: &mut Lane, key: &Key<'_>, fetches: &Fetches) -> Result<Option<Entry>, Unreadable> {
    let Some(cold) = lane.cold(key) else { return Ok(None) };
    let payload = fetches.payload(cold.locator())?;
    lane.warm(key, &payload).map(Some).ok_or(Unreadable)
}

/// The keys whose values a request may look at. A command that is not listed here is taken to look at all.
fn read_keys<'a, 'b>(spec: &CommandSpec, args: &'b [&'a [u8]]) -> impl Iterator<Item = &'a [u8]> + use<'a, 'b> {
    let is_blind = match spec.name {
        "del" | "unlink" | "exists" | "touch" | "type" | "memory" => true,
        "ttl" | "pttl" | "expiretime" | "pexpiretime" => true,
        "expire" | "pexpire" | "expireat" | "pexpireat" | "persist" => true,
        "setex" | "psetex" | "setnx" | "mset" | "msetnx" | "msetex" => true,
        "set" => {
            const READING: [&[u8]; 5] = [b"GET", b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"];
            !args.iter().skip(3).any(|word| READING.iter().any(|option| word.eq_ignore_ascii_case(option)))
        }
        _ => false,
    };
    spec.keys_of(args).ok().filter(|_| !is_blind).into_iter().flatten()
}
