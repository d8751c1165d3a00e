//! Enforces the memory share and the TTL limits of each bucket (tenant).
//!
//! The limits of each bucket in this shard are derived from the ring. A bucket above its share evicts its own keys, and
//! no other eviction removes any of them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ringmaster_ring::{BUCKET_DATABASES, BucketPlacement, BucketUse, Database};

use super::memory_limits::OVERSHOOT_DIVISOR;
use super::victims::{EvictionRequest, VictimQueue};
use super::{Ctx, Engine, Lanes, Txn};
use crate::commands::CommandError;
use crate::dictionary::Owner;
use crate::keyspace::{ELEMENT_BYTES, Eviction, Key, LANE_COUNT, is_bucket};
use crate::log::LONG_RECORD_BYTES;
use crate::memcached::{Counter, Counters};
use crate::permit::{Access, Permit};
use crate::record::Change;
use crate::time::UnixMs;

/// The most keys that one write evicts. Background eviction removes the rest.
const EVICTIONS_PER_WRITE_MAX: usize = 2_000;
/// A key's default TTL is shortened at random by up to 1/N, so that keys that were written together do not expire
/// together.
const TTL_JITTER_DIVISOR: u64 = 10;
/// The buckets' memory shares leave 1/N of a member's memory free, because a bucket evicts only once it exceeds its
/// share.
const HEADROOM_DIVISOR: u64 = 10;
/// One request may copy this multiple of the bucket's share: SORT holds elements, weights and values at once.
const COPIES_FACTOR: usize = 4;

/// A bucket's limits in one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BucketLimits {
    pub bytes_max: u64,
    /// For keys that are written without a time to live.
    pub ttl_default_ms: Option<u64>,
    pub ttl_max_ms: Option<u64>,
    pub placement: BucketPlacement,
    /// All keys of the bucket are on another shard, so this shard reserves no memory for it.
    pub is_on_other_shard: bool,
    /// Above `bytes_max`, the bucket rejects writes instead of evicting.
    pub rejects_when_full: bool,
}

/// The state of each bucket, by bucket number. A limit of 0 means none, and a `bytes_max` of 0 means that the bucket
/// does not exist.
#[derive(Debug)]
pub struct BucketStates {
    limits: [BucketState; 256],
    /// The sum of all `bytes_max`.
    reserved_bytes: AtomicU64,
    /// The memcached counters and the eviction queue of the databases outside buckets.
    memcached: Counters,
    victims: VictimQueue,
}

#[derive(Debug, Default)]
struct BucketState {
    bytes_max: AtomicU64,
    ttl_default_ms: AtomicU64,
    ttl_max_ms: AtomicU64,
    is_on_one_shard: AtomicBool,
    rejects_when_full: AtomicBool,
    victims: VictimQueue,
    /// The bucket's memory share before it was reduced. It applies while the bucket's usage may still include stale
    /// data of migrated slots, which must not cause live keys to be evicted. Otherwise 0.
    former_bytes_max: AtomicU64,
    /// Counts the CAS values generated for this bucket.
    cas_count: AtomicU64,
    memcached: Counters,
    /// By [`Refusal`].
    refusals: [AtomicU64; 2],
}

/// The limit of a bucket for which a request was refused.
#[derive(Clone, Copy, Debug)]
pub enum Refusal {
    Memory,
    Rate,
}

/// A bucket's metrics at one member.
#[derive(Clone, Copy, Debug, Default)]
pub struct BucketCounts {
    pub used: BucketUse,
    pub bytes_max: u64,
    pub evictions: u64,
    /// By [`Refusal`].
    pub refusals: [u64; 2],
}

impl Default for BucketStates {
    fn default() -> Self {
        Self {
            limits: std::array::from_fn(|_| BucketState::default()),
            reserved_bytes: AtomicU64::new(0),
            memcached: Counters::default(),
            victims: VictimQueue::default(),
        }
    }
}

impl BucketStates {
    fn get(&self, db: Database) -> Option<&BucketState> {
        self.limits.get(usize::from(db.account()))
    }

    /// Database 0 of every possible bucket, whether or not the bucket exists.
    pub(super) fn all(&self) -> impl Iterator<Item = Database> {
        BUCKET_DATABASES.map(Database::from_byte).map(|db| match self.get(db) {
            Some(limits) if limits.is_on_one_shard.load(Ordering::Relaxed) => {
                Database::of_bucket(db.account(), BucketPlacement::OneShard)
            }
            _ => db,
        })
    }

    fn bytes_max(&self, db: Database) -> Option<u64> {
        read_limit(&self.get(db)?.bytes_max)
    }

    /// The default and the maximum TTL.
    fn ttls_ms(&self, db: Database) -> (Option<u64>, Option<u64>) {
        self.get(db).map_or((None, None), |limits| (read_limit(&limits.ttl_default_ms), read_limit(&limits.ttl_max_ms)))
    }

    pub(super) fn next_cas_count(&self, db: Database) -> u64 {
        self.get(db).map_or(0, |limits| limits.cas_count.fetch_add(1, Ordering::Relaxed))
    }

    /// The counters of memcached's `stats` that a client of this database sees.
    pub fn memcached_counts(&self, db: Database) -> impl Iterator<Item = (&'static str, u64)> {
        self.memcached(db).totals()
    }

    fn memcached(&self, db: Database) -> &Counters {
        self.get(db).filter(|_| is_bucket(db)).map_or(&self.memcached, |limits| &limits.memcached)
    }

    pub(super) fn victims(&self, db: Database) -> &VictimQueue {
        self.get(db).filter(|_| is_bucket(db)).map_or(&self.victims, |limits| &limits.victims)
    }

    /// Whether a bucket rejects writes above its share, instead of evicting.
    pub(super) fn rejects_when_full(&self, db: Database) -> bool {
        self.get(db).is_some_and(|limits| limits.rejects_when_full.load(Ordering::Relaxed))
    }

    pub(crate) fn count_for_memcached(&self, db: Database, counter: Counter, key_hash: u64) {
        self.memcached(db).increment(counter, key_hash);
    }

    pub fn count_refusal(&self, db: Database, refusal: Refusal) {
        if let Some(count) = self.get(db).and_then(|limits| limits.refusals.get(refusal as usize)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn former_bytes_max(&self, db: Database) -> u64 {
        self.get(db).map_or(0, |limits| limits.former_bytes_max.load(Ordering::Relaxed))
    }
}

impl Engine {
    /// Replaces the set of buckets, which are given by number. Writes to any other bucket are refused from now on.
    pub fn set_buckets(&self, buckets: &BTreeMap<u8, BucketLimits>) {
        let local = buckets.values().filter(|config| !config.is_on_other_shard);
        let reserved_bytes = local.map(|config| config.bytes_max).fold(0, u64::saturating_add);
        self.buckets.reserved_bytes.store(reserved_bytes, Ordering::Relaxed);
        for (db, limits) in (0..=u8::MAX).zip(&self.buckets.limits) {
            let config = buckets.get(&db);
            limits
                .ttl_default_ms
                .store(config.and_then(|config| config.ttl_default_ms).unwrap_or(0), Ordering::Relaxed);
            limits.ttl_max_ms.store(config.and_then(|config| config.ttl_max_ms).unwrap_or(0), Ordering::Relaxed);
            limits.is_on_one_shard.store(config.is_some_and(|config| !config.placement.is_spread()), Ordering::Relaxed);
            limits.rejects_when_full.store(config.is_some_and(|config| config.rejects_when_full), Ordering::Relaxed);
            let bytes_max = config.map_or(0, |config| config.bytes_max.max(1));
            let before = limits.bytes_max.load(Ordering::Relaxed);
            if before == 0 && BUCKET_DATABASES.contains(&db) {
                // A deleted bucket may have had this number.
                limits.memcached.reset();
                limits.refusals.iter().for_each(|count| count.store(0, Ordering::Relaxed));
                limits.victims.reset();
                self.hit_curves.reset(Database::from_byte(db));
            }
            if before > 0 && config.is_none() {
                self.compression.retire(Owner(Some(db)));
            }
            if (1..before).contains(&bytes_max) {
                limits.former_bytes_max.fetch_max(before, Ordering::Relaxed);
            }
            // `Release`: a thread that sees the smaller share also sees `former_bytes_max`.
            limits.bytes_max.store(bytes_max, Ordering::Release);
        }
    }

    /// This member's keys and bytes in all databases of a bucket, including migrating slots. Waits for no lane.
    pub fn bucket_use(&self, bucket: u8) -> BucketUse {
        let db = Database::from_byte(bucket);
        BucketUse { keys: self.shared.tallies.keys(db), bytes: self.shared.tallies.bytes(db) }
    }

    /// `None` if the bucket does not exist, or has all of its keys on another shard.
    pub fn bucket_counts(&self, bucket: u8) -> Option<BucketCounts> {
        let db = self.buckets.all().find(|db| db.bucket() == Some(bucket))?;
        let limits = self.buckets.get(db).filter(|_| db.slot().is_none_or(|slot| self.slots.is_own(slot)))?;
        Some(BucketCounts {
            used: self.bucket_use(bucket),
            bytes_max: self.scale_to_member(db, read_limit(&limits.bytes_max)?) as u64,
            evictions: limits.memcached.totals().nth(Counter::Evictions as usize)?.1,
            refusals: limits.refusals.each_ref().map(|count| count.load(Ordering::Relaxed)),
        })
    }

    /// The usage of every bucket that has keys.
    pub fn bucket_uses(&self) -> BTreeMap<u8, BucketUse> {
        BUCKET_DATABASES.map(|db| (db, self.bucket_use(db))).filter(|(_, used)| used.keys > 0).collect()
    }

    /// Evicts up to about `budget` keys from each bucket that exceeds its share, and logs the deletions. Primaries
    /// only. Returns how many keys were evicted.
    pub fn evict_in_buckets(&self, now: UnixMs, budget: usize, permit: Permit<'_>) -> usize {
        self.apply_reduced_shares();
        self.evict_in_background(now, permit, |txn| {
            self.buckets.all().map(|db| self.evict_from_bucket(txn, db, None, budget)).sum()
        })
    }

    /// Removes a deleted bucket's keys and indexes from the shard's slots. Primaries only. `permit` is called while all
    /// lanes are held.
    pub fn empty_bucket(&self, bucket: u8, now: UnixMs, permit: Permit<'_>) {
        if !permit(Access::Write) {
            return;
        }
        // The ring no longer records the bucket's placement, so try both.
        let firsts = [BucketPlacement::Spread, BucketPlacement::OneShard].map(|it| Database::of_bucket(bucket, it));
        let with_keys = firsts.into_iter().flat_map(Database::siblings).find(|db| self.dbsize(*db) > 0);
        let with_index = || self.indexes.current().iter().map(|index| index.db).find(|db| db.bucket() == Some(bucket));
        let Some(db) = with_keys.or_else(with_index) else { return };
        if let Ok(mut txn) = self.begin_unless_busy(Lanes::all(), &Ctx { touches: false, ..Ctx::new(now, db, permit) })
            && txn.request_access(Access::Write)
        {
            txn.set_command_name("flushdb");
            txn.flush(None);
            self.finish(&mut txn);
        }
    }

    /// A bucket's share of this member's memory; 0 if there is no such bucket. If the member is too small for all
    /// shares, they shrink in proportion.
    pub fn bucket_bytes_max(&self, db: Database) -> usize {
        self.buckets.bytes_max(db).map_or(0, |bytes_max| self.scale_to_member(db, bytes_max))
    }

    /// The eviction policy that applies in a bucket.
    pub fn bucket_eviction(&self, db: Database) -> Eviction {
        if self.buckets.rejects_when_full(db) { Eviction::NoEviction } else { self.limits.eviction().for_buckets() }
    }

    /// How many bytes a bucket may hold before it evicts: its share, or its former larger share while that still
    /// applies.
    pub(super) fn effective_share(&self, db: Database) -> u64 {
        let or_former = |bytes_max: u64| bytes_max.max(self.buckets.former_bytes_max(db));
        self.buckets.bytes_max(db).map_or(0, |bytes_max| self.scale_to_member(db, or_former(bytes_max)) as u64)
    }

    /// Starts to enforce the buckets' reduced memory shares, once the usage counters cover only the shard's own slots.
    fn apply_reduced_shares(&self) {
        let former = self.buckets.all().map(|db| (db, self.buckets.former_bytes_max(db)));
        let former: Vec<(Database, u64)> = former.filter(|(_, bytes_max)| *bytes_max > 0).collect();
        let has_only_own = |number| {
            let own = self.slots.own_in(number);
            own.is_all() || self.lanes.lock_unless_busy(number).is_ok_and(|lane| lane.len_among(own) == lane.len())
        };
        // Wait while any slot is paused for migration: a new ring may reduce the share before such a slot is marked as
        // belonging to another shard.
        if former.is_empty() || self.slots.has_parked() || !(0..LANE_COUNT).all(has_only_own) {
            return;
        }
        for (db, seen) in former {
            if let Some(BucketState { former_bytes_max, .. }) = self.buckets.get(db) {
                let _unless_changed = former_bytes_max.compare_exchange(seen, 0, Ordering::Relaxed, Ordering::Relaxed);
            }
        }
    }

    fn scale_to_member(&self, db: Database, bytes_max: u64) -> usize {
        let reserved = self.buckets.reserved_bytes.load(Ordering::Relaxed);
        let room_in = |limit: u64| limit - limit / HEADROOM_DIVISOR;
        let scaled =
            |bytes: u64, part: u64, whole: u64| u128::from(bytes) * u128::from(part) / u128::from(whole.max(1));
        let share_of = |limit: u64| match room_in(limit) {
            room if limit > 0 && reserved > room => scaled(bytes_max, room, reserved),
            _ => u128::from(bytes_max),
        };
        let limit = self.limits.maxmemory_bytes();
        let configured = self.limits.configured_bytes.load(Ordering::Relaxed);
        let mut share = share_of(limit);
        if limit != configured {
            // The container is short of memory. Buckets give up only the missing amount, and may keep using memory that
            // other buckets leave unused.
            let by_use = scaled(self.shared.tallies.bytes(db), room_in(limit), self.used_bytes());
            share = share.max(by_use.min(share_of(configured)));
        }
        usize::try_from(share).unwrap_or(usize::MAX).max(1)
    }

    /// Evicts keys of a bucket before a write, or refuses the write.
    #[inline(never)]
    pub(super) fn make_room_in_bucket(
        &self,
        txn: &mut Txn<'_>,
        args: &[&[u8]],
        written_key: Option<&[u8]>,
    ) -> Result<(), CommandError> {
        let db = txn.db;
        let bytes = stored_bytes(args);
        self.check_fits(db, bytes)?;
        txn.check_hard_limit(bytes)
            .or_else(|_| txn.check_hard_limit(bytes.saturating_sub(txn.overwritten_bytes(args))))?;
        if !self.is_over_share(db) {
            return Ok(());
        }
        if self.buckets.rejects_when_full(db) {
            return Err(CommandError::BucketFull);
        }
        let protected = written_key.map(|key| txn.key(key));
        let evicted = self.evict_from_bucket(txn, db, protected.as_ref(), EVICTIONS_PER_WRITE_MAX);
        txn.appended |= evicted > 0;
        self.check_overshoot(db)
    }

    /// Refuses a write that does not fit into its bucket, in the middle of a transaction, where nothing can be evicted.
    pub(super) fn check_room_in_transaction(&self, db: Database, args: &[&[u8]]) -> Result<(), CommandError> {
        self.check_fits(db, stored_bytes(args))?;
        self.check_overshoot(db)
    }

    pub(super) fn check_fits(&self, db: Database, bytes: usize) -> Result<(), CommandError> {
        match self.bucket_bytes_max(db) {
            0 => Err(CommandError::BucketDeleted),
            bytes_max if bytes > bytes_max => Err(CommandError::LargerThanBucket),
            _ => Ok(()),
        }
    }

    /// Allows writes until the bucket holds twice its memory share: other threads write at the same time, and each
    /// write may be as large as the share.
    pub(super) fn check_overshoot(&self, db: Database) -> Result<(), CommandError> {
        let tolerated = self.effective_share(db).saturating_mul(2);
        if self.shared.tallies.bytes(db) > tolerated { Err(CommandError::BucketFull) } else { Ok(()) }
    }

    pub(super) fn is_over_share(&self, db: Database) -> bool {
        let bytes_max = self.effective_share(db);
        bytes_max > 0 && self.shared.tallies.bytes(db) > bytes_max
    }

    /// Evicts at most `budget` keys of a bucket while it exceeds its share. Returns how many were evicted.
    fn evict_from_bucket(&self, txn: &mut Txn<'_>, db: Database, protected: Option<&Key<'_>>, budget: usize) -> usize {
        let evicts = |_: &usize| {
            let bytes = self.shared.tallies.bytes(db);
            let bytes_max = self.effective_share(db);
            let is_urgent = bytes > bytes_max.saturating_add(bytes_max / OVERSHOOT_DIVISOR);
            (1..bytes).contains(&bytes_max)
                && !self.buckets.rejects_when_full(db)
                && self.evict_one(txn, EvictionRequest { db, protected, is_urgent })
        };
        (0..budget).take_while(evicts).count()
    }
}

fn read_limit(limit: &AtomicU64) -> Option<u64> {
    Some(limit.load(Ordering::Acquire)).filter(|limit| *limit > 0)
}

/// An estimate of how many bytes a request stores, including the overhead of each element.
pub(super) fn stored_bytes(args: &[&[u8]]) -> usize {
    args.iter().map(|arg| arg.len() + ELEMENT_BYTES).sum()
}

impl Txn<'_> {
    /// Refuses a result that is larger than the bucket's share, however short its request was. Other databases have no
    /// share.
    pub(crate) fn check_result(&self, elements: usize, bytes: usize) -> Result<(), CommandError> {
        if !is_bucket(self.db) {
            return Ok(());
        }
        let bytes = bytes.saturating_add(elements.saturating_mul(ELEMENT_BYTES));
        self.engine.check_fits(self.db, bytes)?;
        self.check_hard_limit(bytes)
    }

    /// How many bytes one request in a bucket may copy, as temporary data or into its record. `None` outside buckets.
    pub(crate) fn copied_bytes_max(&self) -> Option<usize> {
        let share = is_bucket(self.db).then(|| self.engine.bucket_bytes_max(self.db))?;
        Some(share.saturating_mul(COPIES_FACTOR).max(LONG_RECORD_BYTES))
    }

    pub(crate) fn check_copies(&self, bytes: usize) -> Result<(), CommandError> {
        let is_too_large = self.copied_bytes_max().is_some_and(|bytes_max| bytes > bytes_max);
        if is_too_large { Err(CommandError::LargerThanBucket) } else { Ok(()) }
    }

    /// Changes a key of a bucket, and applies the bucket's default and maximum TTL.
    #[inline(never)]
    pub(super) fn apply_in_bucket(&mut self, key: &Key<'_>, change: &Change<'_>) {
        let (ttl_default_ms, ttl_max_ms) = self.engine.buckets.ttls_ms(key.db);
        let UnixMs(now_ms) = self.now;
        let Some(ttl_ms) = ttl_default_ms.or(ttl_max_ms) else { return self.apply_verbatim(key, change) };
        let jitter_ms = self.lane_mut(key).rng.next() % (ttl_ms / TTL_JITTER_DIVISOR + 1);
        let latest = ttl_max_ms.map(|ttl_ms| UnixMs(now_ms.saturating_add(ttl_ms)));
        let limited = |at: Option<UnixMs>| at.into_iter().chain(latest).min();
        let new_key_expiry =
            |at: Option<UnixMs>| limited(at.or(Some(UnixMs(now_ms.saturating_add(ttl_ms - jitter_ms)))));
        let mut change = *change;
        match &mut change {
            Change::Put { expires_at, .. }
            | Change::PutExtended { expires_at, .. }
            | Change::PutCompressed { expires_at, .. } => *expires_at = new_key_expiry(*expires_at),
            Change::Expire { at } => *at = limited(*at),
            _ if self.peek(key).is_none() => {
                self.apply_verbatim(key, &change);
                if self.peek(key).is_some() {
                    self.write(key, &Change::Expire { at: new_key_expiry(None) });
                }
                return;
            }
            _ => {}
        }
        self.apply_verbatim(key, &change);
    }
}
