//! The state of one execution (a command, transaction or script): the lanes that it holds, its access to their keys,
//! and the record of its changes.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use ringmaster_ring::{Database, Seq, Slot};

use super::lookups::LookupCounter;
use super::lost_keys::Loss;
use super::observe::Unreported;
use super::savepoint::Savepoint;
use super::work::Growth;
use super::{Cause, Ctx, Engine, Fetches, IndexRights, KeyChange, KeyLocation, LaneBusy, LaneGuard, Named, WaitSpec};
use crate::commands::CommandError;
use crate::keyspace::{
    Entry, Eviction, Key, KeyEvent, Lane, Rng, STRING_BYTES_MAX, Usage, is_bucket, lane_of, lanes_of,
};
use crate::log::{LONG_RECORD_BYTES, OWN_RUN_BYTES_MIN};
use crate::permit::{Access, Permit, WritePermit};
use crate::record::{Change, Effect};
use crate::table::{CommandSpec, Flags};
use crate::time::UnixMs;

/// One execution. Commands read entries through it and change them through [`Txn::apply`], which also adds the change
/// to the record.
pub(crate) struct Txn<'e> {
    pub(crate) engine: &'e Engine,
    /// The time by which keys and fields expire. It is 0 for commands replicated from a Redis or Valkey source, so that
    /// nothing expires.
    pub(crate) now: UnixMs,
    /// The real time, even for commands replicated from a Redis or Valkey source.
    pub(crate) clock: UnixMs,
    pub(crate) db: Database,
    /// Whether [`Txn::entry`] counts as a use of the key.
    touches: bool,
    pub(super) permit: Permit<'e>,
    /// Set once the gate has allowed writes to the held lanes.
    write_permit: Option<WritePermit>,
    pub(super) fetches: Option<&'e Fetches>,
    pub(super) named: Option<&'e Named>,
    pub(super) rights: Option<&'e dyn IndexRights>,
    /// A refill token is not in the record, but its reply must not be lost.
    pub(super) has_issued_token: bool,
    /// The slot of all keys that are accessed, if it is known beforehand.
    pub(super) slot: Option<Slot>,
    /// The locked lanes in ascending order of their numbers. There is nearly always one, which needs no allocation.
    pub(super) first: Option<LaneGuard<'e>>,
    others: Vec<LaneGuard<'e>>,
    /// A key whose location the caller has already computed. It is recognized by the address of its name.
    cached_key: Option<CachedKey>,
    /// The highest sequence number of the lanes that were visited and unlocked again.
    pub(super) visited_seq: Seq,
    /// Whether any record was appended, even if only for evicted keys. If so, the replication streams must be woken.
    pub(super) appended: bool,
    /// The running command, and the last event reported to observers. Further events of the same kind for the same key
    /// are not reported.
    pub(super) command: &'static str,
    last_event: Option<(Box<[u8]>, KeyEvent)>,
    pub(super) unreported: Unreported,
    pub(super) lookups: LookupCounter,
    pub(super) savepoint: Option<Box<Savepoint>>,
    /// What the last command would block on, if it found no data.
    pub(crate) wait: Option<WaitSpec>,
    /// A blocked command is being retried, and may again find no data.
    pub(crate) is_retry: bool,
    /// Whether the execution can still be deferred, so that its request is retried later. False for a script, and for a
    /// transaction that has started.
    pub(super) can_defer: bool,
    /// The record may grow to this many bytes without another admission check.
    pub(super) record_bytes_max: usize,
    pub(super) growth: Growth,
}

/// The commands that make room. Pops and acknowledgements are not among them, because a job would run twice if they
/// were lost.
const DELETIONS: [&str; 10] = [
    "del",
    "unlink",
    "mc.del",
    "flushdb",
    "flushall",
    "ltrim",
    "xtrim",
    "zremrangebylex",
    "zremrangebyrank",
    "zremrangebyscore",
];

/// The address and length of a key's name, and the key's location.
#[derive(Clone, Copy)]
struct CachedKey {
    addr: usize,
    len: usize,
    location: KeyLocation,
}

impl<'e> Txn<'e> {
    pub(super) fn new(engine: &'e Engine, mut lanes: impl Iterator<Item = LaneGuard<'e>>, ctx: &Ctx<'e>) -> Self {
        let first = lanes.next();
        Self::with(engine, first, lanes.collect(), ctx)
    }

    /// An execution that holds `first` and `others`: usually a single lane, or none.
    #[inline]
    pub(super) fn with(
        engine: &'e Engine,
        first: Option<LaneGuard<'e>>,
        others: Vec<LaneGuard<'e>>,
        ctx: &Ctx<'e>,
    ) -> Self {
        let Ctx { now, db, touches, permit, fetches, named, rights } = *ctx;
        Self {
            engine,
            now,
            clock: now,
            db,
            touches,
            permit,
            write_permit: None,
            fetches,
            named,
            rights,
            has_issued_token: false,
            slot: None,
            first,
            others,
            cached_key: None,
            visited_seq: Seq(0),
            appended: false,
            command: "",
            last_event: None,
            unreported: Unreported::default(),
            lookups: LookupCounter::default(),
            savepoint: None,
            wait: None,
            is_retry: false,
            can_defer: false,
            record_bytes_max: LONG_RECORD_BYTES,
            growth: Growth::default(),
        }
    }

    pub(crate) fn key<'k>(&self, bytes: &'k [u8]) -> Key<'k> {
        self.key_in(self.db, bytes)
    }

    /// Caches a key's location. The key's name must stay at its address for as long as this execution lives.
    pub(super) fn cache_key(&mut self, key: &[u8], location: KeyLocation) {
        self.cached_key = Some(CachedKey { addr: key.as_ptr().addr(), len: key.len(), location });
    }

    /// Like `key`, in any database. Keys of the same name are in the same lane.
    pub(crate) fn key_in<'k>(&self, db: Database, bytes: &'k [u8]) -> Key<'k> {
        if let Some(CachedKey { addr, len, location }) = self.cached_key
            && (addr, len, location.db) == (bytes.as_ptr().addr(), bytes.len(), db)
        {
            let key = Key { db, slot: location.slot, hash: location.hash, bytes };
            debug_assert_eq!(key.hash, Key::new(self.engine.seed, db, bytes).hash, "another name in its place");
            return key;
        }
        match self.slot {
            Some(slot) => Key::in_slot(self.engine.seed, db, slot, bytes),
            None => Key::new(self.engine.seed, db, bytes),
        }
    }

    /// The live entry of a key. This counts as a use of the key, unless the client has set `CLIENT NO-TOUCH`.
    pub(crate) fn entry(&mut self, key: &Key<'_>) -> Option<&Entry> {
        if self.touches { self.touch(key) } else { self.peek(key) }
    }

    /// The live entry of a key. This counts as a use even with `CLIENT NO-TOUCH`, as TOUCH requires.
    pub(crate) fn touch(&mut self, key: &Key<'_>) -> Option<&Entry> {
        let entry = lane_of_key(&mut self.first, &mut self.others, key).read(key, self.now);
        if self.lookups.record(entry.is_some()) {
            self.engine.report_lookup(key, entry, self.now, self.command, &self.unreported, self.can_defer);
        }
        entry
    }

    /// The live entry of a key, without counting a use.
    pub(crate) fn peek(&self, key: &Key<'_>) -> Option<&Entry> {
        let entry = self.lane(key).live(key, self.now);
        if self.lookups.record(entry.is_some()) {
            self.engine.report_lookup(key, entry, self.now, self.command, &self.unreported, self.can_defer);
        }
        entry
    }

    /// Refuses a string that would become too long. `None` means that the length overflowed.
    pub(crate) fn check_length(&self, bytes: Option<usize>) -> Result<usize, CommandError> {
        bytes.filter(|bytes| *bytes <= self.string_bytes_max()).ok_or(CommandError::StringTooLong)
    }

    pub(crate) fn string_bytes_max(&self) -> usize {
        let bytes_max = self.engine.limits.string_bytes_max.load(Ordering::Relaxed).min(STRING_BYTES_MAX);
        if is_bucket(self.db) { bytes_max.min(self.engine.bucket_bytes_max(self.db)) } else { bytes_max }
    }

    /// Whether the command runs outside any transaction or script.
    pub(crate) fn is_standalone(&self) -> bool {
        self.can_defer
    }

    /// The eviction policy of a key's lane.
    pub(crate) fn eviction(&self, key: &Key<'_>) -> Eviction {
        self.lane(key).eviction
    }

    pub(crate) fn set_usage(&mut self, key: &Key<'_>, usage: Usage) {
        self.lane_mut(key).set_usage(key, usage);
    }

    /// A random number generator for commands such as SPOP.
    pub(crate) fn rng(&mut self) -> Rng {
        Rng::new(match &mut self.first {
            Some(lane) => lane.rng.next(),
            None => self.engine.random(),
        })
    }

    /// Changes a key and adds the change to the record. The command has checked that the change fits the key's type.
    #[inline]
    pub(crate) fn apply(&mut self, key: &Key<'_>, change: &Change<'_>) {
        if is_bucket(key.db) { self.apply_in_bucket(key, change) } else { self.apply_verbatim(key, change) }
    }

    /// Like [`apply`](Self::apply) for each of many changes that [add an element](Change::adds_element), but cheaper.
    /// Each element is dropped as soon as it is stored.
    pub(crate) fn add_elements<T>(
        &mut self,
        key: &Key<'_>,
        elements: impl IntoIterator<Item = T>,
        change_of: impl Fn(&T) -> Change<'_>,
    ) {
        let mut elements = elements.into_iter().peekable();
        let now = self.clock;
        // The first change creates the key and notifies clients. A rollback needs the inverse of each change.
        let one_by_one = if self.savepoint.is_some() { usize::MAX } else { 1 };
        elements.by_ref().take(one_by_one).for_each(|element| self.apply(key, &change_of(&element)));
        let Some(first) = self.first.as_mut().filter(|_| elements.peek().is_some()) else { return };
        let mut record = std::mem::take(&mut first.record);
        let log = |element: &T| record.push(&Effect::Keyed { db: key.db, key: key.bytes, change: change_of(element) });
        let added = self.lane_mut(key).add_elements(key, now, elements.inspect(log), &change_of);
        debug_assert!(added.is_ok(), "an element does not fit {key:?}");
        if let Some(first) = &mut self.first {
            first.record = record;
        }
        self.engine.hit_curves.record_write(key, || self.lane(key).entry(key), now);
    }

    pub(super) fn apply_verbatim(&mut self, key: &Key<'_>, change: &Change<'_>) {
        let now = self.now;
        let lane = self.lane_mut(key);
        // An expired entry is invisible to readers, so the write must neither build on its value nor inherit its
        // expiry.
        if lane.may_have_expired(now) && lane.entry(key).is_some_and(|entry| entry.is_expired(now)) {
            self.engine.removals.expired.fetch_add(1, Ordering::Relaxed);
            if self.engine.notifier.is_on() {
                self.unreported.push(&KeyChange::removal(key, Cause::Expired));
            }
            if !change.is_put() {
                self.write(key, &Change::Del);
            }
            if matches!(change, Change::Del) {
                return;
            }
        }
        let is_observed = self.engine.notifier.is_on();
        if is_observed && !matches!(change, Change::Del) {
            self.notify_if_new(key);
        }
        self.write(key, change);
        if is_observed {
            self.notify(key, change);
        }
    }

    /// Deletes a key, and returns whether it existed. Its refill tokens are invalidated either way.
    pub(crate) fn delete(&mut self, key: &Key<'_>) -> bool {
        let now = self.now;
        let lane = self.lane_mut(key);
        if lane.live(key, now).is_none() {
            lane.void_tokens(key);
            self.engine.hit_curves.record_write(key, || None, now);
            return false;
        }
        self.apply(key, &Change::Del);
        true
    }

    /// Deletes a destination key before a command stores its result there. If there is a result, observers see only
    /// that, and not the deletion.
    pub(crate) fn clear_destination(&mut self, key: &Key<'_>, has_result: bool) {
        match self.peek(key) {
            None => self.void_tokens(key),
            Some(_) if has_result => {
                self.write(key, &Change::Del);
                // As in Valkey, only COPY and RESTORE emit a `new` event when they overwrite a key.
                if self.engine.notifier.is_on() && !matches!(self.command, "copy" | "restore") {
                    self.last_event = Some((key.bytes.into(), KeyEvent::New));
                }
            }
            Some(_) => self.apply(key, &Change::Del),
        }
    }

    /// Adds an effect to the record. The caller changes the data itself.
    pub(super) fn log_effect(&mut self, effect: &Effect<'_>) {
        // An execution without lanes changes nothing.
        debug_assert!(self.first.is_some(), "{effect:?} without a lane");
        if let Some(first) = &mut self.first {
            first.record.push(effect);
        }
    }

    /// Whether the record holds any change.
    pub(super) fn has_changed(&self) -> bool {
        self.first.as_ref().is_some_and(|lane| !lane.record.is_empty())
    }

    /// Sets the name of the running command, and resets the deduplication of events.
    pub(super) fn begin_command(&mut self, name: &'static str) {
        self.command = name;
        if self.last_event.is_some() {
            self.last_event = None;
        }
    }

    /// Sets the command name that observers see for the following changes.
    pub(crate) fn set_command_name(&mut self, name: &'static str) {
        self.command = name;
    }

    /// Runs `change`, and reports its changes to observers under `name`, even if they repeat an earlier event.
    pub(crate) fn with_command_name(&mut self, name: &'static str, change: impl FnOnce(&mut Self)) {
        let command = std::mem::replace(&mut self.command, name);
        self.last_event = None;
        change(self);
        self.command = command;
    }

    /// Visits the lanes from `first` on until `visit` breaks. A lane that is not held yet is locked for its visit only.
    pub(crate) fn visit_lanes(
        &mut self,
        first: usize,
        mut visit: impl FnMut(usize, &mut Lane) -> ControlFlow<()>,
    ) -> Result<(), CommandError> {
        // A single-shard bucket has all its keys in one lane, which may already be held.
        let lanes = lanes_of(self.db);
        for number in first.max(lanes.start)..lanes.end {
            if self.visit_lane(number, |lane| visit(number, lane))?.is_break() {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn visit_lane<T>(
        &mut self,
        number: usize,
        visit: impl FnOnce(&mut Lane) -> T,
    ) -> Result<T, CommandError> {
        if let Some(lane) = self.held_mut(number) {
            return Ok(visit(lane));
        }
        let mut lane = self.engine.lanes.lock_unless_busy(number).map_err(|LaneBusy| CommandError::NotPermitted)?;
        self.check_visit()?;
        self.visited_seq = self.visited_seq.max(lane.last_seq);
        Ok(visit(&mut lane))
    }

    /// Checks that the execution may read data outside its held lanes.
    pub(super) fn check_visit(&self) -> Result<(), CommandError> {
        let may_read = (self.permit)(Access::Read) && !self.engine.slots.has_parked();
        if may_read { Ok(()) } else { Err(CommandError::NotPermitted) }
    }

    /// Calls `write` with a lane, and with a function that requests a write permit for it. Returns `None` if the lane
    /// is busy: only an execution that holds no lane may wait for one.
    #[inline]
    pub(super) fn write_in_lane<T>(
        &mut self,
        number: usize,
        write: impl FnOnce(&mut LaneGuard<'e>, &dyn Fn() -> Option<WritePermit>) -> T,
    ) -> Option<T> {
        let engine = self.engine;
        let gate = self.permit;
        let granted = self.write_permit;
        let may_wait = !self.holds_lanes();
        if let Some(lane) = self.held_mut(number) {
            return Some(write(lane, &|| granted));
        }
        let mut lane =
            if may_wait { engine.lanes.lock_unless_busy(number).ok()? } else { engine.lanes.try_lock(number)? };
        Some(write(&mut lane, &|| WritePermit::request(gate)))
    }

    /// Adds a lane that the caller has just locked. The record stays in the lowest lane.
    pub(super) fn add_lane(&mut self, mut lane: LaneGuard<'e>) {
        let Some(first) = &mut self.first else { return self.first = Some(lane) };
        if lane.number < first.number {
            std::mem::swap(&mut lane.record, &mut first.record);
            std::mem::swap(&mut lane, first);
        }
        self.others.insert(self.others.partition_point(|other| other.number < lane.number), lane);
    }

    pub(super) fn holds_lanes(&self) -> bool {
        self.first.is_some()
    }

    /// Asks the gate for access to the held lanes. Keeps the permit if it allows a write.
    #[inline]
    pub(super) fn request_access(&mut self, access: Access) -> bool {
        if access == Access::Read {
            return (self.permit)(access);
        }
        self.write_permit = WritePermit::request(self.permit);
        self.write_permit.is_some()
    }

    /// Asks the gate again after it has refused a write, if these commands do nothing but read and remove data.
    #[cold]
    pub(super) fn request_deletion<'c>(&mut self, specs: impl IntoIterator<Item = &'c CommandSpec>) -> bool {
        let mut writes = specs.into_iter().filter(|spec| !spec.flags.has(Flags::READONLY)).peekable();
        if writes.peek().is_some() && writes.all(|spec| DELETIONS.contains(&spec.name)) {
            self.write_permit = WritePermit::request_deletion(self.permit);
        }
        self.write_permit.is_some()
    }

    pub(super) fn write_permit(&self) -> Option<WritePermit> {
        self.write_permit
    }

    pub(super) fn held_numbers(&self) -> Vec<usize> {
        self.first.iter().chain(&self.others).map(|lane| lane.number).collect()
    }

    pub(super) fn held(&self) -> impl Iterator<Item = &LaneGuard<'e>> {
        self.first.iter().chain(&self.others)
    }

    pub(super) fn all_held_mut(&mut self) -> impl Iterator<Item = &mut LaneGuard<'e>> {
        self.first.iter_mut().chain(&mut self.others)
    }

    /// Calls `work` with all held lanes as one slice.
    pub(super) fn with_lanes<R>(&mut self, work: impl FnOnce(&mut [LaneGuard<'e>]) -> R) -> R {
        let mut lanes: Vec<_> = self.first.take().into_iter().chain(self.others.drain(..)).collect();
        let result = work(&mut lanes);
        lanes.iter_mut().for_each(|lane| _ = lane.catch_up());
        let mut lanes = lanes.into_iter();
        (self.first, self.others) = (lanes.next(), lanes.collect());
        result
    }

    pub(super) fn held_mut(&mut self, number: usize) -> Option<&mut LaneGuard<'e>> {
        find_lane(&mut self.first, &mut self.others, number)
    }

    /// Appends the record, if anything changed, and notifies observers. Returns the highest sequence number of the lanes
    /// accessed, and whether anything was appended. The lanes stay locked, and later changes go into a new record.
    pub(super) fn commit(&mut self) -> (Seq, bool) {
        let after = self.append_record().max(self.visited_seq);
        self.unreported.report(&self.engine.notifier, after);
        (after, self.appended)
    }

    /// Returns the highest sequence number of the held lanes.
    #[inline]
    fn append_record(&mut self) -> Seq {
        let Some(first) = &mut self.first else { return Seq(0) };
        if !first.record.is_empty() {
            #[allow(clippy::expect_used, reason = "otherwise this copy has diverged, and must not serve any longer")]
            let permit = self.write_permit.expect("only an execution with a write permit changes data");
            let log = &self.engine.log;
            let seq = if first.record.len() > LONG_RECORD_BYTES {
                log.append_long(permit, first.record.take(), self.can_defer)
            } else if first.record.len() > OWN_RUN_BYTES_MIN && first.record.fills_buffer() && log.is_kept() {
                // The log would copy the record into an allocation of the same size.
                log.append_long(permit, first.record.take(), false)
            } else {
                first.record.finish(|framed| log.append(permit, framed))
            };
            first.last_seq = seq;
            self.others.iter_mut().for_each(|lane| lane.last_seq = seq);
            self.appended = true;
        }
        self.others.iter().fold(first.last_seq, |last, lane| last.max(lane.last_seq))
    }

    /// Unlocks the lanes. Changes that were not committed get no record.
    #[inline(always)]
    pub(super) fn unlock(&mut self) {
        let Some(first) = &mut self.first else { return };
        if !first.record.is_empty() {
            first.record.clear();
        }
        self.first = None;
        if !self.others.is_empty() {
            self.others.clear();
        }
    }

    /// Whether the execution changed keys on which requests are blocked ("ready keys").
    pub(super) fn has_ready_keys(&self) -> bool {
        self.first.as_ref().is_some_and(|lane| lane.waiting.has_touched())
            || self.others.iter().any(|lane| lane.waiting.has_touched())
    }

    /// The number of ready keys in each held lane.
    pub(super) fn ready_counts(&self) -> Vec<usize> {
        self.first.iter().chain(&self.others).map(|lane| lane.waiting.touched()).collect()
    }

    /// Discards the ready keys that were added after [`ready_counts`](Self::ready_counts) returned `counts`.
    pub(super) fn truncate_ready_keys(&mut self, counts: &[usize]) {
        let lanes = self.first.iter_mut().chain(&mut self.others);
        lanes.zip(counts).for_each(|(lane, count)| lane.waiting.forget_after(*count));
    }

    /// Removes and returns one ready key.
    pub(super) fn take_ready_key(&mut self) -> Option<(Database, Box<[u8]>)> {
        self.first.iter_mut().chain(&mut self.others).find_map(|lane| lane.waiting.take_touched())
    }

    /// The context for another execution with the same time, database and permit.
    pub(super) fn ctx(&self) -> Ctx<'e> {
        Ctx { touches: self.touches, fetches: self.fetches, ..Ctx::new(self.now, self.db, self.permit) }
    }

    /// Changes a key and adds the change to the record, without notifying observers. A string may be compressed.
    pub(super) fn write(&mut self, key: &Key<'_>, change: &Change<'_>) {
        let compression = &self.engine.compression;
        match compression.is_on_anywhere().then(|| compression.compress(self.lane(key), key.db, change)).flatten() {
            Some(compressed) => self.write_as_it_is(key, &compressed.change()),
            None => self.write_as_it_is(key, change),
        }
    }

    #[inline]
    fn write_as_it_is(&mut self, key: &Key<'_>, change: &Change<'_>) {
        if self.change(key, change) {
            self.log_effect(&Effect::Keyed { db: key.db, key: key.bytes, change: *change });
        }
    }

    /// Changes a key without adding to the record. Returns whether the change fits the current value, which it must.
    pub(super) fn change(&mut self, key: &Key<'_>, change: &Change<'_>) -> bool {
        if self.savepoint.is_some() {
            self.log_undo(key, change);
        }
        let engine = self.engine;
        let now = self.clock;
        let touches = self.touches;
        let lane = self.lane_mut(key);
        lane.void_tokens(key);
        let saved_usage = if touches { None } else { lane.entry(key).map(Entry::usage) };
        let applied = lane.apply(key, change, now);
        if let Some(usage) = saved_usage {
            lane.set_usage(key, usage);
        }
        engine.hit_curves.record_write(key, || lane.entry(key), now);
        debug_assert!(applied.is_ok(), "{change:?} does not fit {key:?}");
        applied.is_ok()
    }

    /// Emits a `New` event if the key does not exist. Call it before the key is written.
    #[cold]
    pub(super) fn notify_if_new(&mut self, key: &Key<'_>) {
        if self.lane(key).live(key, self.now).is_none() {
            self.notify_event(key, KeyEvent::New, false);
        }
    }

    /// Notifies observers of a change, once for all elements that a command changes in the same way.
    #[cold]
    pub(super) fn notify(&mut self, key: &Key<'_>, change: &Change<'_>) {
        let is_deleted = self.lane(key).entry(key).is_none();
        self.notify_event(key, KeyEvent::of(change), is_deleted);
    }

    fn notify_event(&mut self, key: &Key<'_>, event: KeyEvent, is_deleted: bool) {
        // Compare only the kind of event: the first element of a new list has `at_start` set, whichever end it is
        // pushed to.
        let is_same_kind = |last: &KeyEvent| std::mem::discriminant(last) == std::mem::discriminant(&event);
        let is_repeated =
            self.last_event.as_ref().is_some_and(|(last_key, last)| **last_key == *key.bytes && is_same_kind(last));
        let event = match event {
            _ if !is_repeated => event,
            KeyEvent::Put { .. } => event,
            // Removing the last of several elements deletes the key.
            _ if is_deleted => KeyEvent::Del,
            _ => return,
        };
        self.last_event = Some((key.bytes.into(), event));
        self.unreported.push(&KeyChange::new(key, Cause::Command(self.command), event, is_deleted));
    }

    #[inline]
    pub(super) fn held_lane(&self, number: usize) -> Option<&LaneGuard<'e>> {
        match &self.first {
            Some(first) if first.number == number => Some(first),
            _ => {
                let at = self.others.binary_search_by_key(&number, |lane| lane.number).ok();
                at.and_then(|at| self.others.get(at))
            }
        }
    }

    pub(super) fn lane(&self, key: &Key<'_>) -> &Lane {
        #[allow(
            clippy::expect_used,
            reason = "commands touch only keys that the table names, whose lanes are held from the start"
        )]
        self.held_lane(lane_of(key.slot)).expect("the key's lane is held")
    }

    pub(super) fn lane_mut(&mut self, key: &Key<'_>) -> &mut Lane {
        lane_of_key(&mut self.first, &mut self.others, key)
    }
}

#[inline]
fn find_lane<'t, 'e>(
    first: &'t mut Option<LaneGuard<'e>>,
    others: &'t mut [LaneGuard<'e>],
    number: usize,
) -> Option<&'t mut LaneGuard<'e>> {
    match first {
        Some(first) if first.number == number => Some(first),
        _ => {
            let at = others.binary_search_by_key(&number, |lane| lane.number).ok()?;
            others.get_mut(at)
        }
    }
}

impl Engine {
    /// Passes a lookup that counts as a hit or a miss to the hit curves, and adds a miss to `unreported`.
    #[inline]
    fn report_lookup(
        &self,
        key: &Key<'_>,
        found: Option<&Entry>,
        now: UnixMs,
        command: &'static str,
        unreported: &Unreported,
        is_standalone: bool,
    ) {
        self.hit_curves.record_lookup(key, found, now);
        if found.is_none() {
            self.lost_keys.record(Loss::Miss, key);
            if self.notifier.is_on() {
                unreported.push_miss(key, command, is_standalone);
            }
        }
    }
}

#[inline]
#[allow(
    clippy::expect_used,
    reason = "commands touch only keys that the table names, whose lanes are held from the start"
)]
fn lane_of_key<'t, 'e>(
    first: &'t mut Option<LaneGuard<'e>>,
    others: &'t mut [LaneGuard<'e>],
    key: &Key<'_>,
) -> &'t mut Lane {
    find_lane(first, others, lane_of(key.slot)).expect("the key's lane is held")
}

impl Drop for Txn<'_> {
    fn drop(&mut self) {
        self.unlock();
    }
}
