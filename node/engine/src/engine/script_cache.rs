//! The script bodies that EVALSHA finds: one cache for the cluster, and one for each bucket.
//!
//! The caches are replicated with the data: a new body is a part of the record of the execution that added it, and of
//! every keyspace scan. Where a function takes a `bucket`, `None` means the cluster's cache.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use super::{Ctx, Engine, ExecOutcome, Txn};
use crate::record::{BucketId, CacheChange, Effect, ScriptId, script_id};

/// How many bodies from EVAL are cached: otherwise clients that generate scripts would fill the memory. Bodies from
/// SCRIPT LOAD are pinned, and never evicted.
const EVALUATED_MAX: usize = 500;
/// The limit on the total size of the bodies from EVAL.
const EVALUATED_BYTES_MAX: usize = 16 << 20;
/// The limit on the size of a bucket's bodies from EVAL. Its bodies from SCRIPT LOAD have a separate limit of the same
/// size.
const BUCKET_BYTES_MAX: usize = 2 << 20;
/// Before a body is evicted, up to this many recently used bodies move from the front of the queue to its end.
const REQUEUED_MAX: usize = 8;
/// How many IDs of removed bodies are remembered.
const REMOVED_MAX: usize = 64;

/// Loaded scripts and libraries may take 1/N of the memory limit. They are never evicted.
const CODE_DIVISOR: u64 = 4;
/// The approximate overhead of a body, in addition to its text.
const BODY_OVERHEAD_BYTES: usize = 128;

/// The cluster's script cache, and those of the buckets.
#[derive(Debug, Default)]
pub struct ScriptCaches {
    cluster: ScriptCache,
    buckets: RwLock<BTreeMap<BucketId, ScriptCache>>,
    /// The size of all buckets' bodies.
    bucket_bytes: AtomicU64,
    /// How often any cache was flushed, and that count after the last flush of each.
    flushes: AtomicU64,
    last_flushes: RwLock<BTreeMap<Option<BucketId>, u64>>,
}

impl ScriptCaches {
    /// The body of a script, if it is known.
    pub fn body(&self, bucket: Option<BucketId>, id: &ScriptId) -> Option<Arc<[u8]>> {
        self.read(bucket, |cache| cache.bodies().by_id.get(id).map(|body| Arc::clone(&body.text)))
    }

    /// Marks a script as used, so that its body is not the next one to be evicted.
    pub fn record_use(&self, bucket: Option<BucketId>, id: &ScriptId) {
        self.read(bucket, |cache| cache.record_use(id));
    }

    pub fn buckets(&self) -> Vec<BucketId> {
        self.owners().flatten().collect()
    }

    /// The cluster's scripts that were removed since `generation`. `None` if they can no longer be listed individually.
    pub fn removed_since(&self, generation: u64) -> Option<Vec<ScriptId>> {
        let bodies = self.cluster.bodies();
        let count = usize::try_from(self.generation().saturating_sub(generation)).unwrap_or(usize::MAX);
        let first = bodies.removed.len().checked_sub(count)?;
        bodies.removed.iter().skip(first).copied().collect()
    }

    /// Counts removals from the cluster's script cache. After a change, a script that was found before may be unknown.
    pub fn generation(&self) -> u64 {
        self.cluster.generation.load(Ordering::Acquire)
    }

    /// How often any cache was flushed.
    pub fn flushes(&self) -> u64 {
        self.flushes.load(Ordering::Acquire)
    }

    /// Whether this cache was flushed after there had been so many `flushes`.
    pub fn was_flushed_after(&self, bucket: Option<BucketId>, flushes: u64) -> bool {
        self.last_flushes.read().unwrap_or_else(PoisonError::into_inner).get(&bucket) > Some(&flushes)
    }

    /// How many scripts the cluster's cache holds, and their size in bytes.
    pub fn size(&self) -> (usize, usize) {
        let bodies = self.cluster.bodies();
        (bodies.by_id.len(), bodies.by_id.values().map(|body| body.text.len()).sum())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.cluster.bytes() + self.bucket_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn apply(&self, bucket: Option<BucketId>, change: CacheChange<'_>) {
        if let CacheChange::Flush = change {
            let mut last_flushes = self.last_flushes.write().unwrap_or_else(PoisonError::into_inner);
            last_flushes.insert(bucket, self.flushes.fetch_add(1, Ordering::AcqRel) + 1);
        }
        let Some(bucket) = bucket else {
            return match change {
                CacheChange::Insert { body, is_pinned } => self.cluster.insert(body, is_pinned, EVALUATED_BYTES_MAX),
                CacheChange::Flush => self.cluster.clear(),
            };
        };
        let mut buckets = self.buckets.write().unwrap_or_else(PoisonError::into_inner);
        match change {
            CacheChange::Insert { body, is_pinned } => {
                buckets.entry(bucket).or_default().insert(body, is_pinned, BUCKET_BYTES_MAX)
            }
            CacheChange::Flush => drop(buckets.remove(&bucket)),
        }
        self.bucket_bytes.store(buckets.values().map(ScriptCache::bytes).sum(), Ordering::Relaxed);
    }

    pub(super) fn clear(&self) {
        self.owners().for_each(|bucket| self.apply(bucket, CacheChange::Flush));
    }

    /// Visits the effects that recreate the current contents of all caches.
    pub(crate) fn describe(&self, mut visit: impl FnMut(&Effect<'_>)) {
        for bucket in self.owners() {
            for (body, is_pinned) in self.read(bucket, ScriptCache::all) {
                visit(&CacheChange::Insert { body: &body, is_pinned }.effect(bucket));
            }
        }
    }

    fn owners(&self) -> impl Iterator<Item = Option<BucketId>> {
        let buckets: Vec<_> = self.buckets.read().unwrap_or_else(PoisonError::into_inner).keys().copied().collect();
        std::iter::once(None).chain(buckets.into_iter().map(Some))
    }

    fn read<T: Default>(&self, bucket: Option<BucketId>, read: impl FnOnce(&ScriptCache) -> T) -> T {
        let Some(bucket) = bucket else { return read(&self.cluster) };
        self.buckets.read().unwrap_or_else(PoisonError::into_inner).get(&bucket).map(read).unwrap_or_default()
    }
}

#[derive(Debug, Default)]
struct ScriptCache {
    /// Incremented whenever bodies are removed.
    generation: AtomicU64,
    bodies: RwLock<Bodies>,
    /// How many bodies are evictable.
    evictable: AtomicUsize,
    /// The size of all bodies in bytes.
    bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct Bodies {
    by_id: BTreeMap<ScriptId, Body>,
    /// The queue of evictable bodies, with the next victim first, and their total size in bytes.
    evictable: VecDeque<ScriptId>,
    evictable_bytes: usize,
    /// The IDs of removed bodies, newest last. `None` records that all bodies were removed.
    removed: VecDeque<Option<ScriptId>>,
}

#[derive(Debug)]
struct Body {
    text: Arc<[u8]>,
    /// Whether the script was used since its body was put at the end of the queue.
    was_used: AtomicBool,
}

impl Bodies {
    /// The newest body is kept however large it is, because it is about to be executed.
    fn has_too_many(&self, bytes_max: usize) -> bool {
        let count = self.evictable.len();
        count > EVALUATED_MAX || self.evictable_bytes > bytes_max && count > 1
    }
}

impl ScriptCache {
    /// The size of all bodies in bytes.
    fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Adds a body: permanently if it is pinned, otherwise at the end of the eviction queue. If there are too many
    /// bodies, evicts from the front of the queue. Members that apply the same changes evict the same bodies.
    fn insert(&self, body: &[u8], is_pinned: bool, evictable_bytes_max: usize) {
        let id = script_id(body);
        let mut bodies = self.bodies.write().unwrap_or_else(PoisonError::into_inner);
        let is_new = bodies.by_id.insert(id, Body { text: body.into(), was_used: AtomicBool::new(false) }).is_none();
        if is_new {
            self.bytes.fetch_add(body.len() as u64, Ordering::Relaxed);
        }
        let index = bodies.evictable.iter().position(|other| *other == id);
        if let Some(index) = index {
            bodies.evictable.remove(index);
            bodies.evictable_bytes -= body.len();
        }
        // A pinned body stays pinned, even if EVAL sends it again.
        if !is_pinned && (is_new || index.is_some()) {
            bodies.evictable.push_back(id);
            bodies.evictable_bytes += body.len();
        }
        while bodies.has_too_many(evictable_bytes_max)
            && let Some(first) = bodies.evictable.pop_front()
        {
            let bytes = bodies.by_id.remove(&first).map_or(0, |removed| removed.text.len());
            bodies.evictable_bytes -= bytes;
            self.bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
            self.record_removal(&mut bodies, Some(first));
        }
        self.evictable.store(bodies.evictable.len(), Ordering::Relaxed);
    }

    fn clear(&self) {
        let mut bodies = self.bodies.write().unwrap_or_else(PoisonError::into_inner);
        bodies.by_id.clear();
        bodies.evictable.clear();
        bodies.evictable_bytes = 0;
        self.bytes.store(0, Ordering::Relaxed);
        self.evictable.store(0, Ordering::Relaxed);
        self.record_removal(&mut bodies, None);
    }

    fn record_removal(&self, bodies: &mut Bodies, id: Option<ScriptId>) {
        bodies.removed.push_back(id);
        if bodies.removed.len() > REMOVED_MAX {
            bodies.removed.pop_front();
        }
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// The bodies at the front of the eviction queue that were used since they were queued. The caller reinserts them,
    /// here and at every replica.
    fn to_requeue(&self) -> Vec<Arc<[u8]>> {
        if self.evictable.load(Ordering::Relaxed) < EVALUATED_MAX {
            return Vec::new();
        }
        let bodies = self.bodies();
        let first = bodies.evictable.iter().filter_map(|id| bodies.by_id.get(id));
        let used = first.take_while(|body| body.was_used.load(Ordering::Relaxed)).take(REQUEUED_MAX);
        used.map(|body| Arc::clone(&body.text)).collect()
    }

    fn record_use(&self, id: &ScriptId) {
        // While the queue is short, no body is removed soon, so its use does not matter.
        if self.evictable.load(Ordering::Relaxed) > EVALUATED_MAX / 2 {
            let bodies = self.bodies();
            if let Some(body) = bodies.by_id.get(id) {
                body.was_used.store(true, Ordering::Relaxed);
            }
        }
    }

    /// All bodies, each with whether it is pinned. The evictable ones come last, in queue order.
    fn all(&self) -> Vec<(Arc<[u8]>, bool)> {
        let bodies = self.bodies();
        let evictable: BTreeSet<&ScriptId> = bodies.evictable.iter().collect();
        let pinned = bodies.by_id.iter().filter(|(id, _)| !evictable.contains(id)).map(|(_, body)| (body, true));
        let others = bodies.evictable.iter().filter_map(|id| bodies.by_id.get(id)).map(|body| (body, false));
        pinned.chain(others).map(|(body, is_pinned)| (Arc::clone(&body.text), is_pinned)).collect()
    }

    /// The memory that the pinned bodies take.
    fn loaded_bytes(&self) -> usize {
        let bodies = self.bodies();
        let overhead = (bodies.by_id.len() - bodies.evictable.len()) * BODY_OVERHEAD_BYTES;
        (self.bytes() as usize).saturating_sub(bodies.evictable_bytes) + overhead
    }

    fn is_loaded(&self, id: &ScriptId) -> bool {
        let bodies = self.bodies();
        bodies.by_id.contains_key(id) && !bodies.evictable.contains(id)
    }

    fn bodies(&self) -> RwLockReadGuard<'_, Bodies> {
        self.bodies.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Engine {
    /// Refuses a body that would make loaded scripts and libraries take too much of the memory.
    ///
    /// # Errors
    /// The error reply for the client.
    pub fn check_room_for_script(
        &self,
        bucket: Option<BucketId>,
        id: &ScriptId,
        body: &[u8],
    ) -> Result<(), &'static str> {
        let caches = &self.script_caches;
        let bytes = body.len() + BODY_OVERHEAD_BYTES;
        if caches.read(bucket, |cache| cache.is_loaded(id)) {
            Ok(())
        } else if bucket.is_none() {
            self.check_room_for_code(bytes)
        } else if caches.read(bucket, ScriptCache::loaded_bytes) + bytes > BUCKET_BYTES_MAX {
            Err("OOM the loaded scripts of a bucket may take 2 MiB: use SCRIPT FLUSH")
        } else if self.can_cache(bucket, body) {
            Ok(())
        } else {
            Err("OOM the scripts of all buckets may take a quarter of 'maxmemory': use SCRIPT FLUSH or EVAL")
        }
    }

    pub(super) fn check_room_for_code(&self, more_bytes: usize) -> Result<(), &'static str> {
        let loaded = self.script_caches.cluster.loaded_bytes() as u64 + self.libraries.bytes();
        let limit = self.limits.maxmemory_bytes();
        if more_bytes > 0 && limit > 0 && loaded + more_bytes as u64 > limit / CODE_DIVISOR {
            return Err(
                "OOM scripts and functions may take a quarter of 'maxmemory': use SCRIPT FLUSH or FUNCTION DELETE",
            );
        }
        Ok(())
    }

    /// Changes a script cache, and replicates the change in a record.
    pub fn change_script_cache(&self, bucket: Option<BucketId>, change: CacheChange<'_>, ctx: &Ctx<'_>) -> ExecOutcome {
        self.change_scripts(ctx, |txn| txn.change_script_cache(bucket, change))
    }

    /// Caches an evictable body at this member only, without a record.
    pub fn cache_script_locally(&self, bucket: Option<BucketId>, body: &[u8]) {
        if self.can_cache(bucket, body) {
            self.script_caches.apply(bucket, CacheChange::Insert { body, is_pinned: false });
        }
    }

    /// Caches a body from EVAL, and adds it to the execution's record.
    pub(super) fn cache_eval_script(&self, txn: &mut Txn<'_>, bucket: Option<BucketId>, body: &[u8]) {
        if self.can_cache(bucket, body) {
            let requeued = self.script_caches.read(bucket, ScriptCache::to_requeue);
            for body in requeued.iter().map(|used| &**used).chain([body]) {
                txn.change_script_cache(bucket, CacheChange::Insert { body, is_pinned: false });
            }
        }
    }

    /// Whether a body fits into the budget that all buckets share: the full caches of many buckets would not fit into a
    /// small member.
    fn can_cache(&self, bucket: Option<BucketId>, body: &[u8]) -> bool {
        let limit = self.limits.maxmemory_bytes();
        let used = self.script_caches.bucket_bytes.load(Ordering::Relaxed);
        bucket.is_none() || limit == 0 || used + body.len() as u64 <= limit / CODE_DIVISOR
    }
}

impl Txn<'_> {
    pub(super) fn change_script_cache(&mut self, bucket: Option<BucketId>, change: CacheChange<'_>) {
        // The cache changes before the record is appended, so a keyspace scan finds the change in the cache or in the
        // log.
        self.engine.script_caches.apply(bucket, change);
        self.log_effect(&change.effect(bucket));
    }
}
