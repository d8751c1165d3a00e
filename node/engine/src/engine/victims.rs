//! Chooses the keys to evict from a whole member, or a whole bucket (ADR 0036).
//!
//! One sample of all lanes fills a queue with its highest-ranked keys, and the following evictions take them in order.
//! A thread that holds the queue only tries to lock lanes, so a thread that holds lanes may wait for the queue.

use std::cmp::Reverse;
use std::sync::{Mutex, MutexGuard, PoisonError};

use ringmaster_ring::Database;

use super::lost_keys::Loss;
use super::sampler::{SAMPLE_KEYS, Sampler};
use super::{Cause, Engine, LaneGuard, Txn};
use crate::keyspace::{
    DEAD_RANK, Entry, Eviction, Hand, Key, LANE_COUNT, Pool, Rng, is_bucket, lanes_of, protect_small_queue,
};
use crate::memcached::Counter;
use crate::permit::WritePermit;
use crate::time::UnixMs;

/// One sampled key in this many is evicted.
const KEYS_PER_VICTIM: usize = 8;
/// Replaces `KEYS_PER_VICTIM` for policies that rank by size. They must sample more often, because large values are
/// replaced much faster than the average key.
const KEYS_PER_VICTIM_BY_SIZE: usize = 16;
/// While more than one sampled key in this many has expired, no live key is evicted.
const KEYS_PER_DEAD_KEY: usize = 64;
/// A queue of eviction candidates is valid until the next key expires, within these bounds.
const QUEUE_MIN_MS: u64 = 100;
const QUEUE_MAX_MS: u64 = 10_000;
/// How many samples one eviction takes before it gives up.
const SAMPLES_MAX: usize = 8;
/// How many used keys S3-FIFO requeues during one eviction before it evicts one of them.
const REQUEUES_MAX: usize = 64;

/// The parameters of one eviction.
#[derive(Clone, Copy, Debug)]
pub(super) struct EvictionRequest<'a> {
    /// Selects the pool: a database of the bucket, or any database outside buckets.
    pub(super) db: Database,
    /// The key that is being written, which must not be evicted.
    pub(super) protected: Option<&'a Key<'a>>,
    /// Memory is so short that it is better to evict a poorly chosen key, or to wait for another thread's sample, than
    /// to evict nothing.
    pub(super) is_urgent: bool,
}

/// The next keys to evict from one pool: a bucket, or all keys outside buckets.
#[derive(Debug, Default)]
pub(super) struct VictimQueue(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    sampler: Sampler,
    /// The best victim comes last.
    victims: Vec<Victim>,
    rules: Option<EvictionRules>,
    sampled_at: UnixMs,
    valid_until: UnixMs,
}

/// The eviction rules with which a queue was filled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EvictionRules {
    policy: Eviction,
    /// Keys whose values are in the disk tier are evicted only if there are no others.
    protects_cold: bool,
}

struct Sample {
    keys: Vec<Victim>,
    /// About how many keys of the pool were in busy lanes.
    missed: usize,
    /// No key in the sampled lanes expires before this time.
    next_expiry: UnixMs,
}

#[derive(Clone, Copy, Debug)]
struct Victim {
    rank: u64,
    /// A random number that breaks ties between equal ranks.
    tiebreak: u16,
    lane: u16,
    /// See [`EvictionRules::protects_cold`].
    is_protected: bool,
    at: Hand,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EvictOutcome {
    Removed,
    Requeued,
    /// The key was used or removed since the sample, its slot is not served, or its lane is busy.
    Skipped,
    NotPermitted,
}

impl VictimQueue {
    /// Empties the queue of a deleted bucket.
    pub(super) fn reset(&self) {
        self.lock(true).into_iter().for_each(|mut queue| *queue = Queue::default());
    }

    fn lock(&self, waits: bool) -> Option<MutexGuard<'_, Queue>> {
        if waits { Some(self.0.lock().unwrap_or_else(PoisonError::into_inner)) } else { self.0.try_lock().ok() }
    }
}

impl Engine {
    /// Evicts one key, in a separate record. Returns whether it removed a key.
    pub(super) fn evict_one(&self, txn: &mut Txn<'_>, request: EvictionRequest<'_>) -> bool {
        let rules = self.eviction_rules(request.db);
        if rules.policy == Eviction::NoEviction {
            return false;
        }
        // If another thread holds the queue, an ordinary write leaves eviction to later writes. Urgent and background
        // evictions wait.
        let must_wait = request.is_urgent || !txn.holds_lanes();
        let mut samples = 0;
        let mut requeues = 0;
        loop {
            let Some(mut queue) = self.buckets.victims(request.db).lock(must_wait) else { return false };
            if queue.victims.is_empty() || queue.rules != Some(rules) || txn.now >= queue.valid_until {
                samples += 1;
                if samples > SAMPLES_MAX + requeues {
                    return false;
                }
                self.refill_queue(&mut queue, txn, request, rules);
            }
            let (victim, sampled_at) = match queue.victims.pop() {
                Some(victim) => (victim, queue.sampled_at),
                None if must_wait && queue.sampler.pool_len() > 0 => continue,
                None => return false,
            };
            drop(queue);
            let may_requeue = rules.policy == Eviction::AllKeysS3Fifo && requeues < REQUEUES_MAX;
            let now = txn.now;
            let outcome = txn.write_in_lane(victim.lane.into(), |lane, permit| {
                let served = self.slots.served_in(lane.number);
                let Some(slot) = victim.at.slot(lane.number).filter(|slot| served.contains(*slot)) else {
                    return EvictOutcome::Skipped;
                };
                // Skip a key that was used since the sample, which has lowered its rank.
                let is_victim = |entry: &Entry| {
                    lane.rank(rules.policy, entry, sampled_at) >= victim.rank && !request.protects(entry)
                };
                let Some(entry) = lane.find_victim(rules.policy, victim.at, is_victim) else {
                    return EvictOutcome::Skipped;
                };
                let db = entry.db();
                let name = Box::<[u8]>::from(entry.key());
                let Some(permit) = permit() else { return EvictOutcome::NotPermitted };
                self.remove_victim(permit, lane, &Key::in_slot(self.seed, db, slot, &name), may_requeue, now)
            });
            match outcome.unwrap_or(EvictOutcome::Skipped) {
                EvictOutcome::Removed => return true,
                EvictOutcome::Requeued => requeues += 1,
                EvictOutcome::Skipped => {}
                EvictOutcome::NotPermitted => return false,
            }
        }
    }

    fn remove_victim(
        &self,
        permit: WritePermit,
        lane: &mut LaneGuard<'_>,
        key: &Key<'_>,
        may_requeue: bool,
        now: UnixMs,
    ) -> EvictOutcome {
        match lane.entry(key).map(|entry| entry.is_expired(now)) {
            // The key's tag was flushed, so every copy frees it without a record.
            None => {
                lane.remove(key);
                lane.sync_used_bytes();
            }
            Some(true) => self.delete_keys(permit, lane, [*key], Cause::Expired, now),
            Some(false) if may_requeue && lane.requeue(key, now) => return EvictOutcome::Requeued,
            Some(false) => {
                self.delete_keys(permit, lane, [*key], Cause::Evicted, now);
                self.buckets.count_for_memcached(key.db, Counter::Evictions, key.hash);
                self.lost_keys.record(Loss::Eviction, key);
            }
        }
        EvictOutcome::Removed
    }

    fn eviction_rules(&self, db: Database) -> EvictionRules {
        if is_bucket(db) {
            return EvictionRules { policy: self.limits.eviction().for_buckets(), protects_cold: false };
        }
        let protects_cold = self.tier.get().is_some_and(|tier| tier.protects_cold(self.used_bytes()));
        EvictionRules {
            policy: self.limits.eviction(),
            protects_cold: protects_cold && self.memory_use().is_over_maxmemory(),
        }
    }

    /// Replaces the queue's victims with those of a new sample.
    #[inline(never)]
    fn refill_queue(&self, queue: &mut Queue, txn: &Txn<'_>, request: EvictionRequest<'_>, rules: EvictionRules) {
        let mut sample = self.sample_lanes(&mut queue.sampler, txn, (request, rules), 0);
        if sample.missed > queue.sampler.pool_len() / 2 {
            // Most keys were in busy lanes. The few keys in the free lanes would be evicted however hot they are.
            sample.keys.clear();
            if request.is_urgent {
                sample = self.sample_lanes(&mut queue.sampler, txn, (request, rules), sample.missed);
            }
        }
        queue.victims.clear();
        queue.victims.extend_from_slice(choose_victims(&mut sample.keys, rules.policy));
        (queue.rules, queue.sampled_at) = (Some(rules), txn.now);
        queue.valid_until = UnixMs(sample.next_expiry.0.clamp(txn.now.0 + QUEUE_MIN_MS, txn.now.0 + QUEUE_MAX_MS));
    }

    /// Samples the pool in every lane that is held or free. `skipped` is the number of keys in lanes that are expected
    /// to be busy.
    fn sample_lanes(
        &self,
        sampler: &mut Sampler,
        txn: &Txn<'_>,
        (request, EvictionRules { policy, protects_cold }): (EvictionRequest<'_>, EvictionRules),
        skipped: usize,
    ) -> Sample {
        let pool = Pool { db: request.db, is_volatile: policy.is_volatile() };
        let mut keys = Vec::with_capacity(SAMPLE_KEYS + LANE_COUNT);
        let mut rng = Rng::new(self.random());
        let mut next_expiry = UnixMs(u64::MAX);
        let mut is_busy = |number: &usize| {
            let held = txn.held_lane(*number);
            let locked = if held.is_none() { self.lanes.try_lock(*number) } else { None };
            let Some(lane) = held.or(locked.as_ref()) else { return true };
            next_expiry = next_expiry.min(lane.next_expiry());
            sampler.sample(lane, (pool, self.slots.served_in(*number)), skipped, |at, entry| {
                if !request.protects(entry) {
                    let rank = lane.rank(policy, entry, txn.now);
                    let is_protected = protects_cold && entry.cold().is_some();
                    keys.push(Victim { rank, tiebreak: rng.next() as u16, lane: *number as u16, is_protected, at });
                }
            });
            false
        };
        let mut busy: Vec<usize> = lanes_of(request.db).filter(&mut is_busy).collect();
        busy.retain(is_busy);
        Sample { keys, missed: busy.into_iter().map(|number| sampler.pool_len_in(number)).sum(), next_expiry }
    }
}

impl EvictionRequest<'_> {
    fn protects(&self, entry: &Entry) -> bool {
        self.protected.is_some_and(|key| entry.has_key(key.db, key.bytes))
    }
}

/// The keys of a sample that should be evicted, with the best victim last.
fn choose_victims(sample: &mut Vec<Victim>, policy: Eviction) -> &[Victim] {
    if sample.iter().any(|victim| !victim.is_protected) {
        sample.retain(|victim| !victim.is_protected || victim.rank == DEAD_RANK);
    }
    if policy == Eviction::AllKeysS3Fifo {
        protect_small_queue(sample, |victim| &mut victim.rank);
    }
    let dead = sample.iter().filter(|victim| victim.rank == DEAD_RANK).count();
    let count = match policy {
        _ if dead > sample.len() / KEYS_PER_DEAD_KEY => dead,
        Eviction::AllKeysDensity => sample.len().div_ceil(KEYS_PER_VICTIM_BY_SIZE),
        _ => sample.len().div_ceil(KEYS_PER_VICTIM),
    };
    if count < sample.len() {
        sample.select_nth_unstable_by_key(count, |victim| Reverse((victim.rank, victim.tiebreak)));
        sample.truncate(count);
    }
    sample.sort_unstable_by_key(|victim| (victim.rank, victim.tiebreak));
    sample
}
