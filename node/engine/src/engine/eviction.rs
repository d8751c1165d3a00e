//! Keeps the data within the memory limit: decides how many keys to evict, and when to refuse a write.
//!
//! `victims` chooses the keys, and `buckets` applies the limits of buckets.

use ringmaster_ring::Database;

use super::victims::EvictionRequest;
use super::{Ctx, Engine, Txn};
use crate::commands::CommandError;
use crate::keyspace::{Key, is_bucket};
use crate::permit::{Access, Permit};
use crate::table::CommandSpec;
use crate::time::UnixMs;

/// The most keys that one write normally evicts before it runs. Background eviction removes the rest.
const EVICTIONS_PER_WRITE_MAX: usize = 16;
/// The most keys that one write evicts while memory is far over the limit. Background eviction removes the rest, and
/// writes are refused meanwhile.
const URGENT_EVICTIONS_MAX: usize = 20_000;
const INDEX_SLACK_DIVISOR: u64 = 16;

impl Engine {
    /// Evicts at most `budget` keys while memory is over its limit, and logs the deletions. Primaries only. Returns how
    /// many keys were evicted.
    pub fn evict_cycle(&self, now: UnixMs, budget: usize, permit: Permit<'_>) -> usize {
        self.evict_in_background(now, permit, |txn| {
            let evicts = |_: &usize| {
                let is_urgent = self.counted_bytes() > self.limits.tolerated_bytes();
                self.is_over_limit()
                    && self.evict_one(txn, EvictionRequest { db: Database::ZERO, protected: None, is_urgent })
            };
            (0..budget).take_while(evicts).count()
        })
    }

    /// Calls `evict` with an execution that holds no lane. Both return how many keys were evicted.
    pub(super) fn evict_in_background(
        &self,
        now: UnixMs,
        permit: Permit<'_>,
        evict: impl FnOnce(&mut Txn<'_>) -> usize,
    ) -> usize {
        // This check only saves replicas from sampling. Each eviction requests the permit again while it holds its
        // lane.
        if !permit(Access::Write) {
            return 0;
        }
        let ctx = Ctx { touches: false, ..Ctx::new(now, Database::ZERO, permit) };
        let evicted = evict(&mut Txn::with(self, None, Vec::new(), &ctx));
        if evicted > 0 {
            self.log.notify();
        }
        evicted
    }

    /// Evicts before a write that needs memory, or refuses the write.
    pub(super) fn make_room(&self, txn: &mut Txn<'_>, spec: &CommandSpec, args: &[&[u8]]) -> Result<(), CommandError> {
        self.limits.check_container_memory()?;
        // A request without keys holds no lane, and so has no permit. Its command rejects the arguments.
        if txn.write_permit().is_none() {
            return Ok(());
        }
        // Estimate the record's length from the request. Commands with longer records reserve more themselves.
        let bytes = args.iter().map(|arg| arg.len()).sum();
        // Avoid evicting the key that is being written.
        let written_key = || spec.keys_of(args).ok().and_then(|mut keys| keys.next());
        if is_bucket(txn.db) {
            self.make_room_in_bucket(txn, args, written_key())?;
        }
        if self.tier.is_attached() {
            txn.defer_if_full()?;
        }
        txn.reserve_record(bytes)?;
        if !self.is_over_limit() {
            return Ok(());
        }
        let protected = written_key().map(|key| txn.key(key));
        self.evict_for_write(txn, protected.as_ref())
    }

    /// Like `make_room`, before a script starts. Nothing is evicted during a script, because its record is not in the
    /// log yet.
    pub(super) fn make_room_for_script(&self, txn: &mut Txn<'_>, first_key: Option<&[u8]>) -> Result<(), CommandError> {
        if is_bucket(txn.db) {
            self.make_room_in_bucket(txn, &[], first_key)?;
        }
        self.limits.check_container_memory()?;
        if !self.is_over_limit() {
            return Ok(());
        }
        self.evict_for_write(txn, None)
    }

    /// Checks that there is memory for a script in a transaction. It evicts nothing, because earlier commands may have
    /// read the keys.
    pub(super) fn check_room_for_queued_script(&self, txn: &mut Txn<'_>) -> Result<(), CommandError> {
        if is_bucket(txn.db) && !txn.has_changed() {
            self.check_room_in_transaction(txn.db, &[])?;
            if self.buckets.rejects_when_full(txn.db) && self.is_over_share(txn.db) {
                return Err(CommandError::BucketFull);
            }
        }
        self.limits.check_container_memory()?;
        if self.is_over_limit() { self.check_memory_limit(self.limits.tolerated_bytes()) } else { Ok(()) }
    }

    /// Whether a search index may take another document. It gets more room than writes do, because a write is admitted
    /// on an estimate of what its indexes will add.
    pub(super) fn has_room_for_indexes(&self, db: Database) -> bool {
        let limit = self.limits.maxmemory_bytes();
        let used = self.used_bytes().saturating_sub(self.compression.uncounted_bytes());
        (limit == 0 || used <= self.limits.tolerated_bytes().saturating_add(limit / INDEX_SLACK_DIVISOR))
            && self.limits.check_container_memory().is_ok()
            && (!is_bucket(db) || self.effective_share(db) == 0 || self.check_overshoot(db).is_ok())
    }

    fn check_memory_limit(&self, tolerated_bytes: u64) -> Result<(), CommandError> {
        if self.counted_bytes() > tolerated_bytes { Err(CommandError::OutOfMemory) } else { Ok(()) }
    }

    fn evict_for_write(&self, txn: &mut Txn<'_>, protected: Option<&Key<'_>>) -> Result<(), CommandError> {
        let tolerated = self.limits.tolerated_bytes();
        for evicted in 0..URGENT_EVICTIONS_MAX {
            // A few evictions per write are enough, unless the evicted keys are much smaller than the written ones.
            let is_urgent = self.counted_bytes() > tolerated;
            let is_needed = is_urgent || evicted < EVICTIONS_PER_WRITE_MAX && self.is_over_limit();
            if !is_needed || !self.evict_one(txn, EvictionRequest { db: Database::ZERO, protected, is_urgent }) {
                break;
            }
            txn.appended = true;
        }
        self.check_memory_limit(tolerated)
    }

    fn is_over_limit(&self) -> bool {
        let limit = self.limits.maxmemory_bytes();
        limit > 0 && self.counted_bytes() > limit
    }
}
