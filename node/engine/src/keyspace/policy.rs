//! The eviction policies and their names.

use std::fmt;
use std::str::FromStr;

/// The eviction policy: Redis's values of `maxmemory-policy`, and two more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Eviction {
    #[default]
    NoEviction,
    AllKeysLru,
    AllKeysLfu,
    /// Not in Redis: evicts keys that were used only once first, so that scans do not displace hot keys.
    AllKeysS3Fifo,
    /// Not in Redis: evicts the keys with the fewest uses relative to their idle time and size first.
    AllKeysDensity,
    AllKeysRandom,
    VolatileLru,
    VolatileLfu,
    VolatileRandom,
    VolatileTtl,
}

impl Eviction {
    pub const ALL: [Self; 10] = [
        Self::NoEviction,
        Self::AllKeysLru,
        Self::AllKeysLfu,
        Self::AllKeysS3Fifo,
        Self::AllKeysDensity,
        Self::AllKeysRandom,
        Self::VolatileLru,
        Self::VolatileLfu,
        Self::VolatileRandom,
        Self::VolatileTtl,
    ];

    /// Whether the policy may evict any key (`allkeys-*`). If so, writes continue however full memory is.
    #[must_use]
    pub fn is_all_keys(self) -> bool {
        self != Self::NoEviction && !self.is_volatile()
    }

    /// The policy that buckets use: the `allkeys-*` policy that ranks by the same usage data as this one.
    #[must_use]
    pub fn for_buckets(self) -> Self {
        match self {
            Self::AllKeysLfu | Self::VolatileLfu => Self::AllKeysLfu,
            Self::AllKeysS3Fifo | Self::AllKeysDensity => self,
            _ => Self::AllKeysLru,
        }
    }

    /// The name that `CONFIG GET maxmemory-policy` shows.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NoEviction => "noeviction",
            Self::AllKeysLru => "allkeys-lru",
            Self::AllKeysLfu => "allkeys-lfu",
            Self::AllKeysS3Fifo => "allkeys-s3fifo",
            Self::AllKeysDensity => "allkeys-density",
            Self::AllKeysRandom => "allkeys-random",
            Self::VolatileLru => "volatile-lru",
            Self::VolatileLfu => "volatile-lfu",
            Self::VolatileRandom => "volatile-random",
            Self::VolatileTtl => "volatile-ttl",
        }
    }
}

impl fmt::Display for Eviction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The name does not match any eviction policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown eviction policy '{0}'")]
pub struct UnknownEviction(pub String);

impl FromStr for Eviction {
    type Err = UnknownEviction;
    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|policy| policy.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| UnknownEviction(name.to_owned()))
    }
}
