//! Loads cold values (values that are only on disk) for the commands and records that need them.
//!
//! Every command runs through [`Txn::run_loaded`], which first loads the values of its keys. So no command handler sees
//! a cold value. A request whose values have not arrived has changed nothing, and is deferred until they have.
//! Transactions and scripts request all keys that they name before they start. A command that can no longer be deferred
//! blocks with its lanes held, while a thread of the disk tier reads.
//!
//! A value that was only read is loaded temporarily: its cold stub is restored at once, and nothing must be written to
//! disk. So reading many cold keys pushes nothing out of memory. The value stays in memory if it was also read shortly
//! before, or if there is memory to spare.

use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use ringmaster_ring::{Database, Slot};

use super::{Engine, Fetches, KeyLocation, Txn, TxnCommand, UnreadableValue};
use crate::commands::{CommandError, CommandResult};
use crate::keyspace::{Cold, Entry, Key, Lane, lane_of};
use crate::log::Batch;
use crate::memcached::LISTING_LINE;
use crate::record::{self, Effect};
use crate::table::{CommandSpec, Flags};
use crate::time::UnixMs;

/// The most bytes of cold values that are read ahead for one batch of records. Short records may refer to thousands of
/// large values. Further values are read one by one.
const READ_AHEAD_BYTES_MAX: u32 = 16 << 20;

/// A value that is read twice within about this many seconds stays in memory.
const REREAD_WINDOW_S: u16 = 2;
/// How long a command waits for the disk with its lanes held, before it fails.
const BLOCKING_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Larger values are not read ahead for pipelined requests, which may turn out not to need them.
const FETCH_AHEAD_BYTES_MAX: u32 = 64 << 10;

/// The stubs (entries that point to disk) that loaded values have replaced, kept so that they can be restored.
#[derive(Debug, Default)]
pub(crate) struct ColdStubs {
    entries: Vec<(Slot, u64, Entry)>,
    /// The length of the execution's record when the values were loaded.
    record_bytes: usize,
}

/// The pending reads of the cold values that some records modify.
#[derive(Debug)]
pub struct ReadAhead<'e> {
    engine: &'e Engine,
    fetches: Fetches,
    keys: Vec<(Database, Box<[u8]>)>,
}

impl Txn<'_> {
    /// Runs a command with the values of its keys in memory.
    #[inline(never)]
    pub(super) fn run_loaded(
        &mut self,
        spec: &CommandSpec,
        args: &[&[u8]],
        run: impl FnOnce(&mut Self) -> CommandResult,
    ) -> CommandResult {
        let keys = self.cold_keys(read_keys(spec, args).map(|name| self.key(name)));
        if keys.is_empty() {
            return run(self);
        }
        if spec.flags.has(Flags::WRITE) {
            self.admit_load()?;
        }
        let stubs = self.load_cold(&keys)?;
        let outcome = run(self);
        self.restore_stubs(stubs);
        outcome
    }

    /// Loads the cold values of the keys that a transaction's commands name.
    pub(super) fn load_for_transaction(
        &mut self,
        queued: &[TxnCommand<'_>],
        writes: bool,
    ) -> Result<ColdStubs, CommandError> {
        let mut db = self.db;
        let mut keys = Vec::new();
        for TxnCommand { spec, args } in queued {
            if let ("select", [_, number]) = (spec.name, args) {
                db = self.engine.select(db, number).unwrap_or(db);
            }
            keys.extend(self.cold_keys(read_keys(spec, args).map(|name| self.key_in(db, name))));
        }
        self.load_before_start(&keys, writes)
    }

    /// Loads the cold values of the keys that a script declares.
    pub(super) fn load_for_script(&mut self, names: &[&[u8]], writes: bool) -> Result<ColdStubs, CommandError> {
        let keys = self.cold_keys(names.iter().map(|name| self.key(name)));
        self.can_defer = true;
        let stubs = self.load_before_start(&keys, writes);
        self.can_defer = false;
        stubs
    }

    /// Loads values before an execution starts. An execution that may write also waits for free memory now, because it
    /// cannot wait later.
    fn load_before_start(&mut self, keys: &[Key<'_>], writes: bool) -> Result<ColdStubs, CommandError> {
        match (writes, keys) {
            (false, _) => {}
            (true, []) => self.defer_if_full()?,
            (true, _) => self.admit_load()?,
        }
        self.load_cold(keys)
    }

    /// Returns the keys that exist and are cold.
    pub(crate) fn cold_keys<'k>(&self, keys: impl Iterator<Item = Key<'k>>) -> Vec<Key<'k>> {
        let is_held = |key: &Key<'_>| self.held_lane(lane_of(key.slot)).is_some();
        keys.filter(|key| is_held(key) && self.peek(key).is_some_and(|entry| entry.cold().is_some())).collect()
    }

    /// Loads the values of cold keys. Call it before the command changes anything, because it may defer the command.
    pub(crate) fn load_cold(&mut self, keys: &[Key<'_>]) -> Result<ColdStubs, CommandError> {
        let mut stubs = ColdStubs { entries: Vec::new(), record_bytes: self.record_bytes() };
        let Some(tier) = self.engine.tier.get().filter(|_| !keys.is_empty()) else { return Ok(stubs) };
        let locators = || keys.iter().filter_map(|key| Some(self.lane(key).cold(key)?.locator()));
        if self.engine.lacks_memory_for_copies(locators().map(|locator| locator.len as usize).sum()) {
            return Err(CommandError::OutOfMemory);
        }
        let fetches = self.fetches_if_deferrable().cloned().unwrap_or_default();
        if locators().filter(|locator| !fetches.request(&*tier.store, locator, true)).count() > 0 {
            if self.fetches_if_deferrable().is_some() {
                fetches.record_wait();
                return Err(CommandError::NotPermitted);
            }
            tier.blocking_reads.fetch_add(1, Ordering::Relaxed);
            fetches.wait(BLOCKING_READ_TIMEOUT);
        }
        for key in keys {
            match install_value(self.lane_mut(key), key, &fetches) {
                Ok(stub) => stubs.entries.extend(stub.map(|stub| (key.slot, key.hash, stub))),
                Err(UnreadableValue) => {
                    self.restore_stubs(stubs);
                    return Err(CommandError::Unreadable);
                }
            }
        }
        Ok(stubs)
    }

    /// Makes the entries cold again, unless the execution has changed anything since their values were loaded.
    pub(super) fn restore_stubs(&mut self, stubs: ColdStubs) {
        if stubs.entries.is_empty() || stubs.record_bytes != self.record_bytes() {
            return;
        }
        let memory = self.engine.memory_use();
        let now = self.now;
        let has_spare = memory.has_memory_to_spare();
        let is_full = memory.is_over_maxmemory();
        for (slot, hash, mut stub) in stubs.entries {
            let since_s = stub.cold_mut().and_then(|cold| cold.record_read(now));
            let stays = has_spare || !is_full && since_s.is_some_and(|since_s| since_s <= REREAD_WINDOW_S);
            if let Some(lane) = self.held_mut(lane_of(slot)).filter(|_| !stays) {
                lane.swap_entry(slot, hash, stub);
            }
        }
    }

    /// Defers the request while memory is full and the disk tier is about to free some.
    pub(super) fn defer_if_full(&self) -> CommandResult {
        let engine = self.engine;
        let fetches = self.fetches_if_deferrable();
        let memory = engine.memory_use();
        let tier = engine.tier.get().filter(|tier| memory.is_over_maxmemory() && tier.can_free_memory(memory.used));
        let Some((tier, fetches)) = tier.zip(fetches) else { return Ok(()) };
        let Some(waker) = fetches.waker() else { return Ok(()) };
        fetches.record_wait();
        tier.wake_after_round(waker);
        Err(CommandError::NotPermitted)
    }

    /// Checks that there is memory to load values permanently. Even a command that removes elements needs that memory.
    pub(crate) fn admit_load(&self) -> CommandResult {
        self.defer_if_full()?;
        let memory = self.engine.memory_use();
        let is_stuck = self.engine.tier.get().is_some_and(|tier| !tier.can_free_memory(memory.used));
        if is_stuck && memory.is_far_over_maxmemory() { Err(CommandError::OutOfMemory) } else { Ok(()) }
    }

    /// The client's set of disk reads, if the request can still be deferred until its values arrive.
    fn fetches_if_deferrable(&self) -> Option<&Fetches> {
        self.fetches.filter(|_| self.can_defer && !self.is_retry)
    }

    fn record_bytes(&self) -> usize {
        self.first.as_ref().map_or(0, |lane| lane.record.len())
    }
}

impl Engine {
    /// Starts reading the cold values for a client's pipelined requests, while its current request waits for the disk.
    pub fn fetch_ahead(&self, keys: impl Iterator<Item = KeyLocation>, fetches: &Fetches) {
        let Some(tier) = self.tier.get().filter(|_| fetches.is_reading()) else { return };
        for KeyLocation { db, slot, hash } in keys {
            let Some(lane) = self.lanes.try_lock(lane_of(slot)) else { continue };
            let entry = lane.entries(db, slot).and_then(|entries| entries.get(hash, |_| true));
            if let Some(cold) = entry.and_then(Entry::cold).filter(|cold| cold.locator().len <= FETCH_AHEAD_BYTES_MAX) {
                fetches.request(&*tier.store, cold.locator(), true);
            }
        }
    }

    /// Starts reading the cold values that the records of a batch modify, so that [`apply`](Self::apply) need not wait
    /// for the disk. `None` if there are none.
    pub fn read_ahead(&self, batch: &Batch) -> Option<ReadAhead<'_>> {
        let mut rest = &batch.bytes[..];
        self.read_ahead_of(std::iter::from_fn(|| {
            let (content, tail) = record::split_frame(rest)?;
            rest = tail;
            Some(content)
        }))
    }

    pub(super) fn read_ahead_of<'a>(&self, contents: impl Iterator<Item = &'a [u8]>) -> Option<ReadAhead<'_>> {
        let tier = self.tier.get().filter(|_| self.shared.cold.values.load(Ordering::Relaxed) > 0)?;
        let mut ahead = ReadAhead { engine: self, fetches: Fetches::default(), keys: Vec::new() };
        let mut last = None;
        let mut budget = READ_AHEAD_BYTES_MAX;
        for effect in contents.flat_map(record::effects) {
            let ((db, name), needs_value) = match effect {
                Ok(Effect::Keyed { db, key, change }) => ((db, key), change.needs_value()),
                Ok(Effect::Transfer(transfer)) => (transfer.from, true),
                _ => continue,
            };
            if last.replace((db, name)) == Some((db, name)) || !needs_value {
                continue;
            }
            let key = Key::new(self.seed, db, name);
            if let Some(cold) = self.lanes.lock(lane_of(key.slot))?.cold(&key) {
                let Some(left) = budget.checked_sub(cold.locator().len) else { break };
                budget = left;
                ahead.fetches.request(&*tier.store, cold.locator(), true);
                ahead.keys.push((db, name.into()));
            }
        }
        (!ahead.keys.is_empty()).then_some(ahead)
    }

    /// Loads a key's value for a record, if it is cold. Waits for the disk without a timeout.
    #[inline(never)]
    pub(super) fn load_for_record(&self, lane: &mut Lane, key: &Key<'_>, now: UnixMs) -> Result<(), UnreadableValue> {
        if let Some(cold) = lane.cold(key) {
            let fetches = self.tier.read_blocking(cold.locator(), Duration::MAX);
            install_value(lane, key, &fetches)?;
            // Mark the key as recently used. Applying a record does not, so the value could move to disk again before
            // the next record.
            lane.read(key, now);
        }
        Ok(())
    }

    /// Calls `visit` with an entry including its plain value, which is read from disk if it is cold. The stored entry
    /// is unchanged.
    pub(super) fn with_value<R>(&self, entry: &Entry, visit: impl FnOnce(&Entry) -> R) -> Result<R, UnreadableValue> {
        let read = |cold: &Cold| {
            let payload = self.tier.read_blocking(cold.locator(), BLOCKING_READ_TIMEOUT).payload(cold.locator())?;
            entry.warmed(self.seed, &payload).ok_or(UnreadableValue)
        };
        let warm = entry.cold().map(read).transpose()?;
        let entry = warm.as_ref().unwrap_or(entry);
        let Some(compressed) = entry.compressed() else { return Ok(visit(entry)) };
        let mut plain = entry.with_string(&compressed.decompress().map_err(|_| UnreadableValue)?);
        plain.set_usage(entry.usage());
        Ok(visit(&plain))
    }
}

impl ReadAhead<'_> {
    /// Ready once [`finish`](Self::finish) would not wait for the disk.
    pub fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        self.fetches.poll(cx)
    }

    /// Puts the values that were read into their entries. A value that has moved meanwhile, or is unreadable, is read
    /// again when its record is applied.
    pub fn finish(self) {
        let Self { engine, fetches, keys } = self;
        fetches.wait(Duration::MAX);
        let now = UnixMs(engine.now_ms.load(Ordering::Relaxed));
        for (db, name) in &keys {
            let key = Key::new(engine.seed, *db, name);
            if let Some(mut lane) = engine.lanes.lock(lane_of(key.slot))
                && install_value(&mut lane, &key, &fetches).is_ok()
            {
                lane.read(&key, now);
            }
        }
    }
}

/// Installs the fetched value of a key. Returns the cold entry that it replaces, if the key was cold.
fn install_value(lane: &mut Lane, key: &Key<'_>, fetches: &Fetches) -> Result<Option<Entry>, UnreadableValue> {
    let Some(cold) = lane.cold(key) else { return Ok(None) };
    let payload = fetches.payload(cold.locator())?;
    lane.warm(key, &payload).map(Some).ok_or(UnreadableValue)
}

/// The keys whose values a request may read. A command that is not listed here is assumed to read all of its keys.
fn read_keys<'a, 'b>(spec: &CommandSpec, args: &'b [&'a [u8]]) -> impl Iterator<Item = &'a [u8]> + use<'a, 'b> {
    let ignores_values = match spec.name {
        "del" | "unlink" | "exists" | "touch" | "type" | "memory" => true,
        "ttl" | "pttl" | "expiretime" | "pexpiretime" => true,
        "expire" | "pexpire" | "expireat" | "pexpireat" | "persist" => true,
        "setex" | "psetex" | "setnx" | "mset" | "msetnx" | "msetex" => true,
        "mc.get" => args.get(2) == Some(&LISTING_LINE),
        "set" => {
            const READING: [&[u8]; 5] = [b"GET", b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"];
            !args.iter().skip(3).any(|word| READING.iter().any(|option| word.eq_ignore_ascii_case(option)))
        }
        _ => false,
    };
    spec.keys_of(args).ok().filter(|_| !ignores_values).into_iter().flatten()
}
