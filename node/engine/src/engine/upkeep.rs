//! What an engine does of itself: expiring and evicting, as records, letting data go, and defragmenting.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use ringmaster_ring::{Database, Position};

use super::{Cause, Changed, Dropped, Engine, Eviction, HeldLane, LaneBusy, Permit, Txn, What, WritePermit};
use crate::commands::CommandError;
use crate::keyspace::{DefragPass, Garbage, Key, LANE_COUNT, Names, Spared, is_bucket};
use crate::memcached::Counter;
use crate::record::{Change, Effect, RecordWriter};
use crate::slots::LaneSlots;
use crate::table::CommandSpec;
use crate::time::UnixMs;

/// How many keys one write evicts at most before it goes on: it pays for itself, and the background evictor for the rest.
const EVICTIONS_PER_WRITE_MAX: usize = 16;
/// How many where these are not enough: what is left then is the housekeeper's, and writes are refused meanwhile.
const EVICTIONS_AT_ONCE_MAX: usize = 20_000;
/// How many other lanes a write tries for something to evict when its own has nothing.
const LANES_TRIED_MAX: usize = 8;
/// With a policy that evicts, writes may go beyond the limit by this part of it while the evictor catches up.
const OVERSHOOT_DIVISOR: u64 = 16;

impl Engine {
    /// Deletes expired keys and fields, looking at no more than about `budget` of them, as records; primaries only. Returns how many went.
    ///
    /// Call it often with a small budget. It returns fewer than there are if the budget ends, and goes on from there.
    pub fn expire_cycle(&self, now: UnixMs, budget: usize, permit: Permit<'_>) -> usize {
        self.set_now(now);
        if !self.expires_actively.load(Ordering::Relaxed) {
            return 0;
        }
        let (mut left, mut gone) = (budget, 0);
        for _ in 0..LANE_COUNT {
            if left == 0 {
                break;
            }
            let number = self.expire_lane.fetch_add(1, Ordering::Relaxed) % LANE_COUNT;
            let Ok(mut lane) = self.hold_unless_busy(number) else { continue };
            if !lane.may_have_expired(now) {
                continue;
            }
            let Some(permit) = WritePermit::request(permit) else { break };
            let expired = lane.find_expired(now, self.slots.served_in(number), &mut left);
            gone += expired.keys.len();
            self.delete(permit, &mut lane, &expired.keys, Cause::Expired, now);
            gone += self.delete_expired_fields(permit, &mut lane, &expired.hashes, now, &mut left);
        }
        if gone > 0 {
            self.log.notify();
        }
        gone
    }

    /// Whether a primary's cycles may have work by `at`, even if no command comes.
    pub fn has_upkeep_by(&self, at: UnixMs) -> bool {
        let expires = |number| self.try_hold(number).is_none_or(|lane| lane.may_have_expired(at));
        let has_retries = !self.retries().is_empty();
        has_retries
            || self.refills.needs_cycle.load(Ordering::Relaxed)
            || self.common.flushed_tags.len() > 0
            || (0..LANE_COUNT).any(expires)
    }

    /// Whether [`Self::expire_cycle`] does anything: `DEBUG SET-ACTIVE-EXPIRE`.
    pub fn set_active_expiry(&self, on: bool) {
        self.expires_actively.store(on, Ordering::Relaxed);
    }

    /// Evicts at most about `budget` keys while memory is over its limit, as records; primaries only. Returns how many went.
    pub fn evict_cycle(&self, now: UnixMs, budget: usize, permit: Permit<'_>) -> usize {
        let (mut gone, mut fruitless) = (0, 0);
        while gone < budget && self.is_over_limit() {
            let Some(number) = self.eviction_turns.next_lane(&self.slots, fruitless) else { break };
            let Ok(mut lane) = self.hold_unless_busy(number) else {
                fruitless += 1;
                continue;
            };
            let Some(permit) = WritePermit::request(permit) else { break };
            if self.evict_one(permit, &mut lane, Database::ZERO, now, None) {
                (gone, fruitless) = (gone + 1, 0);
            } else {
                fruitless += 1;
            }
        }
        if gone > 0 {
            self.log.notify();
        }
        gone
    }

    /// Takes one step of a pass: checks about `budget` allocations of one lane, and moves those in sparse pages to the calling thread's heap. It
    /// changes no data and writes no record, so replicas do it too. Returns whether the pass is complete.
    ///
    /// # Errors
    /// Somebody holds the lane. It never waits.
    pub fn defragment(&self, pass: &mut DefragPass, budget: usize) -> Result<bool, LaneBusy> {
        if let Some(number) = pass.lane() {
            self.try_hold(number).ok_or(LaneBusy)?.defragment(pass, budget);
        }
        Ok(pass.lane().is_none())
    }

    /// Discards all data without a record, and the log. Its end is then position 0:0: call [`ShardLog::reset`](crate::ShardLog::reset) if it
    /// is another.
    pub fn clear(&self) -> Dropped {
        let mut lanes: Vec<HeldLane<'_>> = (0..LANE_COUNT).filter_map(|number| self.hold(number)).collect();
        self.script_caches.clear();
        self.lock_imports().clear();
        self.lock_sources().clear();
        self.slots.forget_named_ring();
        self.slots.flushed.retain(&[]);
        self.libraries.clear();
        let now = UnixMs(self.now_ms.load(Ordering::Relaxed));
        let mut garbage = Garbage::default();
        for lane in &mut lanes {
            lane.flush(None, LaneSlots::ALL, now);
            (lane.last_seq, lane.imported_seq) = Default::default();
            garbage.append(std::mem::take(&mut lane.garbage));
        }
        self.log.reset(Position::default());
        Dropped { garbage }
    }

    /// Large values and flushed tables that commands took out since the last call.
    pub fn take_dropped(&self) -> Dropped {
        let garbage = std::mem::take(&mut *self.garbage.lock().unwrap_or_else(PoisonError::into_inner));
        Dropped { garbage }
    }

    /// Changes the limit (0 for none) and the policy. Waits for every lane: not for threads that serve clients.
    pub fn set_maxmemory(&self, maxmemory_bytes: u64, eviction: Eviction) {
        self.limit_memory(maxmemory_bytes);
        self.eviction.store(eviction as usize, Ordering::Relaxed);
        for mut lane in (0..LANE_COUNT).filter_map(|number| self.hold(number)) {
            lane.eviction = eviction;
        }
    }

    /// Changes the limit alone, whatever is held.
    pub fn limit_memory(&self, maxmemory_bytes: u64) {
        self.lower_memory(maxmemory_bytes, maxmemory_bytes);
    }

    /// The same where the container has room for less than was configured.
    pub fn lower_memory(&self, configured_bytes: u64, maxmemory_bytes: u64) {
        self.configured_bytes.store(configured_bytes, Ordering::Relaxed);
        self.maxmemory_bytes.store(maxmemory_bytes, Ordering::Relaxed);
    }

    /// While this is set, writes that need memory get `OOM` whatever the policy: the container is full, and eviction does not help.
    pub fn set_out_of_memory(&self, is_out: bool) {
        self.is_out_of_memory.store(is_out, Ordering::Relaxed);
    }

    pub fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory.load(Ordering::Relaxed)
    }

    /// How long commands may make strings, within the 512 MiB that no string exceeds: one of them may ask for all that at once (SETRANGE).
    pub fn set_string_bytes_max(&self, bytes_max: usize) {
        self.string_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// 0 for no limit.
    pub fn maxmemory_bytes(&self) -> u64 {
        self.maxmemory_bytes.load(Ordering::Relaxed)
    }

    pub fn eviction(&self) -> Eviction {
        Eviction::ALL.get(self.eviction.load(Ordering::Relaxed)).copied().unwrap_or_default()
    }

    /// Tells the time to an engine that executes nothing: a replica notes with it when keys came in, which eviction asks after a failover.
    pub fn set_now(&self, now: UnixMs) {
        // The line is shared by all threads: it is written once a millisecond at most.
        if self.now_ms.load(Ordering::Relaxed) < now.0 {
            self.now_ms.fetch_max(now.0, Ordering::Relaxed);
        }
    }

    /// Evicts before a write that needs memory, or refuses it.
    pub(super) fn make_room(&self, txn: &mut Txn<'_>, spec: &CommandSpec, args: &[&[u8]]) -> Result<(), CommandError> {
        self.check_container()?;
        // A request without keys holds no lane, and so has no permit. Its command rejects the arguments.
        let Some(permit) = txn.write_permit() else { return Ok(()) };
        // The record of a write that adds something is about as long as its request, unless the command knows better.
        let bytes = args.iter().map(|arg| arg.len()).sum();
        // A key that is being written is a poor choice.
        let written = || spec.keys_of(args).ok().and_then(|mut keys| keys.next());
        if is_bucket(txn.db) {
            self.make_room_in_bucket(permit, txn, args, written())?;
        }
        if self.has_tier() {
            txn.await_room()?;
        }
        txn.reserve_record(bytes)?;
        if !self.is_over_limit() {
            return Ok(());
        }
        let spared = written().map(|key| txn.key(key));
        self.evict_for(permit, txn, spared.as_ref())
    }

    /// The same before a script. In the middle of one nothing is evicted: its record is not written yet.
    pub(super) fn make_room_for_script(
        &self,
        permit: WritePermit,
        txn: &mut Txn<'_>,
        first_key: Option<&[u8]>,
    ) -> Result<(), CommandError> {
        if is_bucket(txn.db) {
            self.make_room_in_bucket(permit, txn, &[], first_key)?;
        }
        self.check_container()?;
        if !self.is_over_limit() {
            return Ok(());
        }
        self.evict_for(permit, txn, None)
    }

    /// Whether a script in a transaction has room. It evicts nothing, because earlier commands may have read the keys.
    pub(super) fn check_room_for_queued_script(&self, txn: &mut Txn<'_>) -> Result<(), CommandError> {
        if is_bucket(txn.db) && !txn.has_changed() {
            self.check_room_in_transaction(txn.db, &[])?;
            if self.rejects_when_full(txn.db) && self.is_over_share(txn.db) {
                return Err(CommandError::BucketFull);
            }
        }
        self.check_container()?;
        if self.is_over_limit() { self.refuse_beyond(self.tolerated_bytes(txn)) } else { Ok(()) }
    }

    pub(super) fn check_container(&self) -> Result<(), CommandError> {
        if self.is_out_of_memory() { Err(CommandError::OutOfMemory) } else { Ok(()) }
    }

    fn refuse_beyond(&self, tolerated_bytes: u64) -> Result<(), CommandError> {
        if self.counted_bytes() > tolerated_bytes { Err(CommandError::OutOfMemory) } else { Ok(()) }
    }

    /// Up to where writes are accepted: who evicts may be a little late.
    fn tolerated_bytes(&self, txn: &mut Txn<'_>) -> u64 {
        let (limit, held) = (self.maxmemory_bytes(), txn.held_numbers());
        match txn.held_mut(held.first().copied().unwrap_or(0)).map(|lane| lane.eviction) {
            None | Some(Eviction::NoEviction) => limit,
            Some(_) => limit.saturating_add(limit / OVERSHOOT_DIVISOR),
        }
    }

    fn evict_for(&self, permit: WritePermit, txn: &mut Txn<'_>, spared: Option<&Key<'_>>) -> Result<(), CommandError> {
        let (held, tolerated) = (txn.held_numbers(), self.tolerated_bytes(txn));
        let now = txn.now;
        for eviction in 0..EVICTIONS_AT_ONCE_MAX {
            // A few for each write are enough, unless the keys are much smaller than what is written.
            let has_done_its_share = eviction >= EVICTIONS_PER_WRITE_MAX && self.counted_bytes() <= tolerated;
            if !self.is_over_limit() || has_done_its_share {
                break;
            }
            // Then the keys of other lanes have their turn first.
            let is_gone = eviction >= EVICTIONS_PER_WRITE_MAX && self.evict_elsewhere(&held, now, txn);
            let mut own = held.iter().cycle().skip(eviction % held.len().max(1)).take(held.len());
            if !is_gone
                && !own.any(|number| {
                    txn.held_mut(*number).is_some_and(|lane| self.evict_one(permit, lane, Database::ZERO, now, spared))
                })
                && !self.evict_elsewhere(&held, now, txn)
            {
                break;
            }
            txn.appended = true;
        }
        self.refuse_beyond(tolerated)
    }

    /// Evicts one key of a lane that nobody holds at the moment.
    fn evict_elsewhere(&self, held: &[usize], now: UnixMs, txn: &Txn<'_>) -> bool {
        for failures in 0..LANES_TRIED_MAX {
            let Some(number) = self.eviction_turns.next_lane(&self.slots, failures) else { break };
            // Locks of the standard library must not be tried by their holder.
            if held.contains(&number) {
                continue;
            }
            if let Some(mut lane) = self.try_hold(number)
                && let Some(permit) = WritePermit::request(txn.permit)
                && self.evict_one(permit, &mut lane, Database::ZERO, now, None)
            {
                return true;
            }
        }
        false
    }

    /// Evicts a key of the bucket that `db` names, or else one of no bucket.
    pub(super) fn evict_one(
        &self,
        permit: WritePermit,
        lane: &mut HeldLane<'_>,
        db: Database,
        now: UnixMs,
        spared: Option<&Key<'_>>,
    ) -> bool {
        let served = self.slots.served_in(lane.number);
        let cold = self.tier.get().is_some_and(|tier| tier.spares_cold(self.used_bytes())) && self.is_beyond_memory();
        let mut find = |cold| lane.find_victim(db, now, served, Spared { key: spared, cold });
        match find(cold).or_else(|| cold.then(|| find(false))?) {
            None => false,
            Some(victim) => {
                self.delete(permit, lane, &[victim], Cause::Evicted, now);
                self.count_for_memcached(db, Counter::Evictions, lane.number as u64);
                true
            }
        }
    }

    /// Deletes keys of a lane, as one record of its own.
    fn delete(
        &self,
        permit: WritePermit,
        lane: &mut HeldLane<'_>,
        keys: &[(Database, Box<[u8]>)],
        cause: Cause,
        now: UnixMs,
    ) {
        let counter = if cause == Cause::Expired { &self.expired } else { &self.evicted };
        counter.fetch_add(keys.len() as u64, Ordering::Relaxed);
        // What somebody else has not committed yet stays where it is.
        let mut record =
            if lane.record.is_empty() { std::mem::take(&mut lane.record) } else { RecordWriter::default() };
        for (db, bytes) in keys {
            let key = Key::new(self.seed, *db, bytes);
            if self.observed.is_on() {
                let changed = Changed { db: *db, key: Some(bytes), cause, what: What::Del, is_gone: true };
                self.observed.tell(&changed);
            }
            if lane.apply(&key, &Change::Del, now).is_ok() {
                record.push(&Effect::Keyed { db: *db, key: bytes, change: Change::Del });
            }
        }
        if !record.is_empty() {
            lane.last_seq = record.finish(|framed| self.log.append(permit, framed));
        }
        if lane.record.is_empty() {
            lane.record = record;
        }
        lane.settle();
    }

    /// Deletes fields of hashes that have expired, as records, up to the budget. Returns how many went.
    fn delete_expired_fields(
        &self,
        permit: WritePermit,
        lane: &mut HeldLane<'_>,
        hashes: &Names,
        now: UnixMs,
        budget: &mut usize,
    ) -> usize {
        let mut gone = 0;
        for (db, name) in hashes {
            let key = Key::new(self.seed, *db, name);
            let fields = lane.expired_fields(&key, now, *budget);
            *budget -= fields.len();
            gone += fields.len();
            self.expired_fields.fetch_add(fields.len() as u64, Ordering::Relaxed);
            let mut record = RecordWriter::default();
            for field in &fields {
                let change = Change::HashDel { field };
                if lane.apply(&key, &change, now).is_ok() {
                    record.push(&Effect::Keyed { db: *db, key: name, change });
                }
            }
            if self.observed.is_on() && !fields.is_empty() {
                let (what, is_gone) = (What::Remove { at_start: false }, lane.entry(&key).is_none());
                self.observed.tell(&Changed { db: *db, key: Some(name), cause: Cause::Expired, what, is_gone });
            }
            if !record.is_empty() {
                lane.last_seq = record.finish(|framed| self.log.append(permit, framed));
            }
            lane.look_again(&key);
        }
        lane.settle();
        gone
    }

    fn is_over_limit(&self) -> bool {
        let limit = self.maxmemory_bytes();
        limit > 0 && self.counted_bytes() > limit
    }
}
