//! The limits on clients, each with its Redis name and its default.
//!
//! Owns the current limits ([`Limits`]), which `CONFIG SET` changes at run time, and their text format ([`SETTINGS`]).
//! `registry` counts each client's memory. Each limit is enforced where the limited resource grows.
//!
//! The defaults derive from the total memory for clients ([`ClientLimits::with_memory`]). One client may hold half of
//! it, so that a single client is closed before it affects all others. `docs/reference/limits.md` explains the limits
//! to users.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The memory limit for one client is the total for all clients divided by this.
const ONE_CLIENT_DIVISOR: usize = 2;

/// The approximate memory for tracking one key for client-side caching.
const TRACKED_KEY_BYTES: usize = 256;

/// The minimum size that a queued request counts for against the query buffer limit.
const QUEUED_REQUEST_BYTES: usize = 512;

/// The longest keepalive time that the kernel accepts.
const KEEPALIVE_S_MAX: u64 = 32_767;

/// The limits on clients. Sizes are in bytes. 0 means no limit where it does in Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientLimits {
    /// `maxclients`: further connections get an error and are closed.
    pub connections_max: usize,
    /// `maxmemory-clients`: the total memory for all clients. Beyond it, the client that holds the most is closed. 0
    /// means no limit.
    pub memory_bytes_max: usize,
    /// `proto-max-bulk-len`: the longest argument of a request.
    pub argument_bytes_max: usize,
    /// `client-query-buffer-limit`: a client whose unfinished request is longer is closed, and a transaction that is
    /// longer is refused.
    pub query_bytes_max: usize,
    /// `client-output-buffer-limit normal`: a client with more unsent reply bytes than this is closed.
    pub replies: OutputLimit,
    /// `client-output-buffer-limit pubsub`: the same for subscribers.
    pub messages: OutputLimit,
    /// `timeout`: a client that sends no command for this many seconds is closed. 0 means no limit.
    pub idle_s_max: u64,
    /// `tcp-keepalive`: the idle seconds before the kernel probes the peer. A change applies only to new connections. 0
    /// disables it.
    pub keepalive_s: u64,
}

/// The limits on one client's unsent output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimit {
    /// No more than this may wait at any time. 0 means no limit.
    pub hard_bytes: usize,
    /// No more than this may wait for longer than `soft_s` seconds. 0 means no limit.
    pub soft_bytes: usize,
    pub soft_s: u64,
}

impl ClientLimits {
    /// The defaults for a total client memory of `memory_bytes_max`, where 0 means unlimited.
    #[must_use]
    pub fn with_memory(memory_bytes_max: usize) -> Self {
        let of_one = |bytes: usize| bytes.min(share_of_one(memory_bytes_max));
        Self {
            connections_max: 10_000,
            memory_bytes_max,
            argument_bytes_max: of_one(512 << 20),
            query_bytes_max: of_one(1 << 30),
            replies: OutputLimit { hard_bytes: of_one(1 << 30), soft_bytes: 0, soft_s: 0 },
            messages: OutputLimit { hard_bytes: of_one(32 << 20), soft_bytes: of_one(8 << 20), soft_s: 60 },
            idle_s_max: 0,
            keepalive_s: 60,
        }
    }

    /// How many connections of other members are exempt from `maxclients`. They may use only half of the spare file
    /// descriptors, since the member needs some itself.
    pub(crate) fn forwarded_max(&self) -> usize {
        ringmaster_runtime::env::open_files_limit().saturating_sub(self.connections_max) / 2
    }

    /// Whether to keep reading from a client that is not reading its replies, and has `requests` queued requests of
    /// `bytes` in total. A client that writes a whole pipeline reads nothing until it has sent all of it. Its queue may
    /// use part of the per-client memory limit, as long as the total of all clients (`together_bytes`) leaves memory to
    /// spare. Each request counts for at least [`QUEUED_REQUEST_BYTES`], so a client that sends short requests and
    /// never reads costs little memory.
    pub(crate) fn can_queue(&self, requests: u64, bytes: usize, together_bytes: usize) -> bool {
        let most_of = |bytes: usize| bytes / 4 * 3;
        let has_spare_memory = self.memory_bytes_max == 0 || together_bytes <= most_of(self.memory_bytes_max);
        has_spare_memory
            && bytes <= most_of(self.query_bytes_max)
            && requests < (self.query_bytes_max / QUEUED_REQUEST_BYTES) as u64
    }

    /// How many bytes one script may use.
    #[must_use]
    pub fn script_bytes_max(&self) -> usize {
        (256 << 20).min(share_of_one(self.memory_bytes_max))
    }

    /// `tracking-table-max-keys`: how many keys are tracked for client-side caching.
    #[must_use]
    pub fn tracked_keys_max(&self) -> usize {
        1_000_000.min(share_of_one(self.memory_bytes_max) / TRACKED_KEY_BYTES)
    }

    /// The default client memory of a member with `data_bytes_max` for data. Its container has room for at least this
    /// much, whichever operator version created it.
    #[must_use]
    pub fn default_memory(data_bytes_max: u64) -> u64 {
        (data_bytes_max / 8).max(64 << 20)
    }
}

/// How much one client may hold, given a total of `memory_bytes_max`, where 0 means unlimited.
fn share_of_one(memory_bytes_max: usize) -> usize {
    let together = if memory_bytes_max == 0 { usize::MAX } else { memory_bytes_max };
    together / ONE_CLIENT_DIVISOR
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self::with_memory(0)
    }
}

impl OutputLimit {
    /// The hard limit, or `usize::MAX` if there is none.
    pub(crate) fn hard_bytes(&self) -> usize {
        if self.hard_bytes == 0 { usize::MAX } else { self.hard_bytes }
    }

    /// Whether `bytes` exceeds the soft limit.
    pub(crate) fn is_soft_exceeded(&self, bytes: usize) -> bool {
        self.soft_bytes > 0 && bytes > self.soft_bytes
    }
}

/// The current limits.
#[derive(Debug, Default)]
pub(crate) struct Limits {
    /// Incremented by every change, so that threads can detect changes without the lock.
    version: AtomicU64,
    current: Mutex<ClientLimits>,
    /// Mirrors the value in `current`, for threads without a cached copy.
    memory_bytes_max: AtomicUsize,
}

impl Limits {
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut ClientLimits) -> T) -> T {
        let mut current = self.current.lock();
        let result = change(&mut current);
        self.memory_bytes_max.store(current.memory_bytes_max, Ordering::Relaxed);
        self.version.fetch_add(1, Ordering::Release);
        result
    }

    pub(crate) fn current(&self) -> ClientLimits {
        *self.current.lock()
    }

    pub(crate) fn memory_bytes_max(&self) -> usize {
        self.memory_bytes_max.load(Ordering::Relaxed)
    }
}

/// One thread's cached copy of the limits.
#[derive(Debug, Default)]
pub(crate) struct CachedLimits {
    version: Cell<u64>,
    limits: Cell<ClientLimits>,
}

impl CachedLimits {
    #[inline]
    pub(crate) fn of(&self, limits: &Limits) -> ClientLimits {
        let version = limits.version.load(Ordering::Acquire);
        if self.version.replace(version) != version {
            self.limits.set(*limits.current.lock());
        }
        self.limits.get()
    }
}

/// A limit's name and text format, for `CONFIG` and command-line flags.
pub(crate) struct Setting {
    pub(crate) name: &'static str,
    pub(crate) show: fn(&ClientLimits) -> String,
    /// Returns `None` if the text is not a valid value.
    pub(crate) set: fn(&mut ClientLimits, &str) -> Option<()>,
}

pub(crate) const SETTINGS: [Setting; 7] = [
    Setting {
        name: "maxclients",
        show: |limits| limits.connections_max.to_string(),
        set: |limits, text| put(&mut limits.connections_max, text.parse().ok().filter(|max| *max > 0)),
    },
    Setting {
        name: "maxmemory-clients",
        show: |limits| limits.memory_bytes_max.to_string(),
        set: |limits, text| put(&mut limits.memory_bytes_max, parse_bytes(text)),
    },
    Setting {
        name: "proto-max-bulk-len",
        show: |limits| limits.argument_bytes_max.to_string(),
        set: |limits, text| put(&mut limits.argument_bytes_max, parse_bytes(text).filter(|max| *max >= 1 << 20)),
    },
    Setting {
        name: "client-query-buffer-limit",
        show: |limits| limits.query_bytes_max.to_string(),
        set: |limits, text| put(&mut limits.query_bytes_max, parse_bytes(text).filter(|max| *max >= 1 << 20)),
    },
    Setting {
        name: "client-output-buffer-limit",
        show: |ClientLimits { replies, messages, .. }| {
            let show = |OutputLimit { hard_bytes, soft_bytes, soft_s }| format!("{hard_bytes} {soft_bytes} {soft_s}");
            // Replication uses another port, where nothing is buffered.
            format!("normal {} slave 0 0 0 pubsub {}", show(*replies), show(*messages))
        },
        set: |limits, text| {
            let words: Vec<&str> = text.split_ascii_whitespace().collect();
            let (classes, []) = words.as_chunks::<4>() else { return None };
            let mut changed = *limits;
            for [class, hard, soft, soft_s] in classes {
                let hard_bytes = parse_bytes(hard)?;
                let soft_bytes = parse_bytes(soft)?;
                let limit = OutputLimit { hard_bytes, soft_bytes, soft_s: soft_s.parse().ok()? };
                match class.to_ascii_lowercase().as_str() {
                    "normal" => changed.replies = limit,
                    "pubsub" => changed.messages = limit,
                    "slave" | "replica" => {}
                    _ => return None,
                }
            }
            (!classes.is_empty()).then(|| *limits = changed)
        },
    },
    Setting {
        name: "timeout",
        show: |limits| limits.idle_s_max.to_string(),
        set: |limits, text| put(&mut limits.idle_s_max, text.parse().ok()),
    },
    Setting {
        name: "tcp-keepalive",
        show: |limits| limits.keepalive_s.to_string(),
        set: |limits, text| {
            put(&mut limits.keepalive_s, text.parse().ok().filter(|seconds| *seconds <= KEEPALIVE_S_MAX))
        },
    },
];

fn put<T>(target: &mut T, value: Option<T>) -> Option<()> {
    value.map(|value| *target = value)
}

/// Sets a limit from its Redis name and value, such as `maxmemory-clients` and `64mb`.
///
/// # Errors
/// There is no such limit, or the text is not a valid value.
pub fn set_limit(limits: &mut ClientLimits, name: &str, text: &str) -> Result<(), String> {
    let setting = SETTINGS.iter().find(|setting| setting.name == name).ok_or("there is no such limit")?;
    (setting.set)(limits, text).ok_or_else(|| format!("{text:?} is no value of it"))
}

/// Parses a size in the format of Redis's configuration files: `100mb` is in units of 1,024, `100m` in units of 1,000.
#[must_use]
pub fn parse_bytes(text: &str) -> Option<usize> {
    const UNITS: [(&str, usize); 7] = [
        ("kb", 1 << 10),
        ("mb", 1 << 20),
        ("gb", 1 << 30),
        ("k", 1_000),
        ("m", 1_000_000),
        ("g", 1_000_000_000),
        ("b", 1),
    ];
    let text = text.to_ascii_lowercase();
    let (number, unit) =
        UNITS.iter().find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?, *unit))).unwrap_or((&text, 1));
    number.parse::<usize>().ok()?.checked_mul(unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_limit_round_trips_through_its_text() {
        for limits in [ClientLimits::default(), ClientLimits::with_memory(64 << 20)] {
            for Setting { name, show, .. } in SETTINGS {
                let mut again = limits;
                assert_eq!(set_limit(&mut again, name, &show(&limits)), Ok(()), "{name}");
                assert_eq!(again, limits, "{name}");
            }
        }
    }

    #[test]
    fn sizes_use_redis_units_and_an_invalid_value_changes_nothing() {
        let mut limits = ClientLimits::default();
        set_limit(&mut limits, "maxmemory-clients", "3mb").unwrap();
        set_limit(&mut limits, "client-output-buffer-limit", "pubsub 2k 1KB 5").unwrap();
        assert_eq!(limits.memory_bytes_max, 3 << 20);
        assert_eq!(limits.messages, OutputLimit { hard_bytes: 2_000, soft_bytes: 1 << 10, soft_s: 5 });
        let before = limits;
        for (name, wrong) in [
            ("maxmemory-clients", "3 mb"),
            ("maxmemory-clients", "99999999999gb"),
            ("maxclients", "0"),
            ("client-output-buffer-limit", "pubsub 1 1"),
            ("client-output-buffer-limit", "pubsub 1 1 1 friends 1 1 1"),
            ("client-output-buffer-limit", ""),
            ("nosuch", "1"),
        ] {
            assert!(set_limit(&mut limits, name, wrong).is_err(), "{name} {wrong}");
        }
        assert_eq!(limits, before);
    }

    #[test]
    fn a_thread_sees_a_change_at_its_next_read() {
        let limits = Limits::default();
        let seen = CachedLimits::default();
        limits.change(|limits| limits.connections_max = 7);
        assert_eq!(seen.of(&limits).connections_max, 7);
        limits.change(|limits| limits.connections_max = 8);
        assert_eq!(seen.of(&limits).connections_max, 8);
    }
}
