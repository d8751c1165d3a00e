//! A simulated cache of sampled keys, without names or values. It shows which keys another memory size would keep.

use ringmaster_ring::Database;

use crate::keyspace::{DEAD_RANK, Element, Entry, Eviction, HashTable, Key, Seed, Usage};
use crate::time::UnixMs;

/// How many keys one eviction compares.
const KEYS_PER_VICTIM: usize = 8;
/// A key counts for at most 1/N of the current memory size. Otherwise one huge sampled key would represent many huge
/// keys.
const KEY_DIVISOR: f64 = 16.0;
/// The keys are already hashed, so the table needs no seed.
const NO_SEED: Seed = Seed([0; 2]);

#[derive(Debug, Default)]
pub(super) struct Miniature {
    keys: HashTable<SampledKey>,
    bytes: u64,
    /// The hash at which the next eviction starts sampling.
    hand: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SampledKey {
    pub(super) hash: u64,
    pub(super) db: Database,
    tag: u16,
    usage: Usage,
    bytes: u32,
    /// The real cache missed the key, so the next write is a refill that this simulated cache would not have needed.
    awaits_refill: bool,
    expires_at: Option<UnixMs>,
}

/// The parameters for replaying one lookup or write.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayParams {
    capacity_bytes: u64,
    key_bytes_max: u32,
    policy: Eviction,
    now: UnixMs,
}

impl ReplayParams {
    pub(super) fn new(present_bytes: f64, factor: f64, policy: Eviction, now: UnixMs) -> Self {
        // A simulated cache implements neither S3-FIFO's ghost queue nor its second chances. LRU responds to memory
        // size much as S3-FIFO does.
        let policy = if policy == Eviction::AllKeysS3Fifo { Eviction::AllKeysLru } else { policy };
        let key_bytes_max = (present_bytes / KEY_DIVISOR) as u32;
        Self { capacity_bytes: (present_bytes * factor) as u64, key_bytes_max, policy, now }
    }

    fn bytes_of(self, entry: &Entry) -> u32 {
        u32::try_from(entry.data_bytes()).unwrap_or(u32::MAX).min(self.key_bytes_max)
    }
}

impl Miniature {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the lookup hits here. `found` is the real result.
    pub(super) fn look_up(&mut self, key: &Key<'_>, found: Option<&Entry>, params: ReplayParams) -> bool {
        let ReplayParams { policy, now, .. } = params;
        let random = self.hand >> u32::BITS;
        if let Some(sampled) = self.live(key.hash, now) {
            sampled.usage = sampled.usage.touched(policy.usage_kind(), now, || random ^ now.0);
            sampled.awaits_refill = found.is_none();
            return true;
        }
        // The application would now refill the key. If the real cache missed it too, that write follows anyway.
        if found.is_some() {
            self.write(key, found, params);
        }
        false
    }

    /// `entry` is the key's state after the write.
    pub(super) fn write(&mut self, key: &Key<'_>, entry: Option<&Entry>, params: ReplayParams) {
        let Key { db, hash, .. } = *key;
        let ReplayParams { policy, now, .. } = params;
        let Some(entry) = entry else { return self.remove(hash) };
        let kind = policy.usage_kind();
        let bytes = params.bytes_of(entry);
        let expires_at = entry.expires_at();
        if let Some(sampled) = self.live(hash, now) {
            if std::mem::take(&mut sampled.awaits_refill) {
                return;
            }
            (sampled.usage, sampled.expires_at) = (sampled.usage.written(kind, now, || now.0), expires_at);
            let before = std::mem::replace(&mut sampled.bytes, bytes);
            self.bytes = self.bytes - u64::from(before) + u64::from(bytes);
            self.make_room(params);
            return;
        }
        self.remove(hash);
        if self.make_room(params) {
            let usage = Usage::first(kind, now);
            self.keys.insert(
                NO_SEED,
                hash,
                SampledKey { hash, db, tag: 0, usage, bytes, awaits_refill: false, expires_at },
            );
            self.bytes += u64::from(bytes);
        }
    }

    pub(super) fn retain(&mut self, should_keep: impl Fn(&SampledKey) -> bool) {
        let dropped: Vec<u64> = self.keys.iter().filter(|key| !should_keep(key)).map(|key| key.hash).collect();
        dropped.into_iter().for_each(|hash| self.remove(hash));
    }

    fn live(&mut self, hash: u64, now: UnixMs) -> Option<&mut SampledKey> {
        self.keys.get_mut(hash, |key| key.hash == hash).filter(|key| !key.is_expired(now))
    }

    fn remove(&mut self, hash: u64) {
        self.bytes -= self.keys.remove(NO_SEED, hash, |key| key.hash == hash).map_or(0, |key| key.bytes.into());
    }

    /// Evicts keys until the data fits. Returns whether it does.
    fn make_room(&mut self, ReplayParams { capacity_bytes, policy, now, .. }: ReplayParams) -> bool {
        while self.bytes > capacity_bytes {
            let mut count = KEYS_PER_VICTIM;
            let mut victim = None;
            let is_evictable = |key: &SampledKey| policy.is_all_keys() || key.expires_at.is_some();
            for from in [self.hand, 0] {
                let next = self.keys.visit_from(from, &mut count, is_evictable, |_, key| {
                    let rank = policy.rank(key.usage, key.expires_at, now, || key.bytes as usize);
                    victim = victim.max(Some((rank, key.hash)));
                });
                self.hand = next.unwrap_or(0);
                if count == 0 {
                    break;
                }
            }
            match victim {
                Some((rank, hash)) if policy != Eviction::NoEviction || rank == DEAD_RANK => self.remove(hash),
                _ => return false,
            }
        }
        true
    }
}

impl SampledKey {
    pub(super) fn is_expired(&self, now: UnixMs) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

impl Element for SampledKey {
    fn hash(&self, _: Seed) -> u64 {
        self.hash
    }

    fn tag(&self) -> u16 {
        self.tag
    }

    fn set_tag(&mut self, tag: u16) {
        self.tag = tag;
    }
}
