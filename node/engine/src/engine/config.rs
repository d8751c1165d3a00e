//! The engine's configuration.

use crate::keyspace::Eviction;

/// The settings of an engine. The memory limit and the eviction policy can be changed later with
/// [`Engine::set_maxmemory`](crate::Engine::set_maxmemory).
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// Seeds the hash of every table, so that clients cannot force collisions. A keyspace scan can be resumed only
    /// between members with the same seed.
    pub hash_seed: [u64; 2],
    /// 0 for no limit.
    pub maxmemory_bytes: u64,
    pub eviction: Eviction,
    /// How many bytes of records are kept for replicas to read.
    pub log_bytes_max: usize,
    /// If false, the keys of one command may be in several slots. The engine executes such commands either way; the
    /// server checks the slots.
    pub cluster_mode: bool,
}

impl Default for EngineConfig {
    fn default() -> Self {
        Self {
            hash_seed: [0; 2],
            maxmemory_bytes: 0,
            eviction: Eviction::NoEviction,
            log_bytes_max: 64 << 20,
            cluster_mode: true,
        }
    }
}
