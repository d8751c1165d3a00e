//! The memory limit, the eviction policy, and the budgets that follow from them. They can change at runtime.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use super::Engine;
use crate::commands::CommandError;
use crate::keyspace::{Eviction, FLUSH_BYTES, LANE_COUNT, TOKEN_KEY_BYTES};

/// With a policy that evicts, writes may exceed the memory limit by 1/N while eviction catches up.
pub(super) const OVERSHOOT_DIVISOR: u64 = 16;
/// Refill tokens may take 1/N of the memory limit, in addition to the data.
const METADATA_DIVISOR: u64 = 64;
/// The memory that refill tokens may take if there is no memory limit.
const METADATA_BYTES_DEFAULT: u64 = 64 << 20;

/// The limits on the memory of the data.
pub struct MemoryLimits {
    /// 0 for no limit.
    maxmemory_bytes: AtomicU64,
    /// The configured memory limit. `maxmemory_bytes` is lower while the container is short of memory.
    pub(super) configured_bytes: AtomicU64,
    /// See [`Self::set_out_of_memory`].
    is_out_of_memory: AtomicBool,
    /// The maximum length of a string: see [`Self::set_string_bytes_max`].
    pub(super) string_bytes_max: AtomicUsize,
    /// The eviction policy of all lanes, as its index in [`Eviction::ALL`].
    eviction: AtomicUsize,
    /// Whether some lanes still have an earlier policy.
    is_eviction_pending: AtomicBool,
}

impl MemoryLimits {
    pub(super) fn new(maxmemory_bytes: u64, eviction: Eviction) -> Self {
        Self {
            maxmemory_bytes: AtomicU64::new(maxmemory_bytes),
            configured_bytes: AtomicU64::new(maxmemory_bytes),
            is_out_of_memory: AtomicBool::new(false),
            string_bytes_max: AtomicUsize::new(usize::MAX),
            eviction: AtomicUsize::new(eviction as usize),
            is_eviction_pending: AtomicBool::new(false),
        }
    }

    /// Changes only the memory limit. Waits for no lane.
    pub fn set_memory_limit(&self, maxmemory_bytes: u64) {
        self.lower_memory_limit(maxmemory_bytes, maxmemory_bytes);
    }

    /// Sets a memory limit below the configured one, for a container that is short of memory.
    pub fn lower_memory_limit(&self, configured_bytes: u64, maxmemory_bytes: u64) {
        self.configured_bytes.store(configured_bytes, Ordering::Relaxed);
        self.maxmemory_bytes.store(maxmemory_bytes, Ordering::Relaxed);
    }

    /// Changes only the eviction policy. Lanes follow it after [`Engine::apply_eviction`].
    pub fn set_eviction(&self, eviction: Eviction) {
        self.eviction.store(eviction as usize, Ordering::Relaxed);
        self.is_eviction_pending.store(true, Ordering::Release);
    }

    /// While this is set, writes that need memory get `OOM` whatever the policy: the container is full, and eviction
    /// does not help.
    pub fn set_out_of_memory(&self, is_out: bool) {
        self.is_out_of_memory.store(is_out, Ordering::Relaxed);
    }

    pub fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory.load(Ordering::Relaxed)
    }

    /// Limits the length of strings, within the fixed maximum of 512 MiB. A single SETRANGE can allocate that much at
    /// once.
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

    pub(super) fn check_container_memory(&self) -> Result<(), CommandError> {
        if self.is_out_of_memory.load(Ordering::Relaxed) { Err(CommandError::OutOfMemory) } else { Ok(()) }
    }

    /// The memory use up to which writes are accepted. It allows for eviction that lags a little.
    pub(super) fn tolerated_bytes(&self) -> u64 {
        let limit = self.maxmemory_bytes();
        if self.eviction() == Eviction::NoEviction { limit } else { limit.saturating_add(limit / OVERSHOOT_DIVISOR) }
    }

    /// The memory budget of refill tokens. Flushed tags have a separate budget of the same size.
    fn metadata_bytes_max(&self) -> usize {
        let bytes = match self.maxmemory_bytes() {
            0 => METADATA_BYTES_DEFAULT,
            limit => limit / METADATA_DIVISOR,
        };
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    pub(super) fn token_keys_max(&self) -> usize {
        self.metadata_bytes_max() / TOKEN_KEY_BYTES
    }

    pub(super) fn flushes_max(&self) -> usize {
        self.metadata_bytes_max() / FLUSH_BYTES
    }
}

impl Engine {
    /// Changes the memory limit (0 for none) and the eviction policy.
    pub fn set_maxmemory(&self, maxmemory_bytes: u64, eviction: Eviction) {
        self.limits.set_memory_limit(maxmemory_bytes);
        self.limits.set_eviction(eviction);
        self.apply_eviction();
    }

    /// Gives the lanes a changed eviction policy. Those of a suspended script get it in a later call. The caller must
    /// hold no lane.
    pub fn apply_eviction(&self) {
        if self.limits.is_eviction_pending.swap(false, Ordering::Acquire) {
            let applied = self.lanes.each_unless_busy().map(|mut lane| lane.eviction = self.limits.eviction()).count();
            self.limits.is_eviction_pending.fetch_or(applied < LANE_COUNT, Ordering::Release);
        }
    }
}
