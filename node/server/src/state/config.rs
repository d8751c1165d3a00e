//! CONFIG GET and CONFIG SET: every setting of Valkey 9.1, its value here, and the effect of changing it.
//!
//! This module validates values, and explains why some settings cannot be changed. Each effective value is stored by
//! the component that uses it. [`StoredSettings`] holds the values of the remaining settings.
//!
//! A change has two steps, so that a request with several settings changes all of them or none: [`Change::parse`]
//! rejects invalid changes, and [`Change::apply`] cannot fail.

mod names;
pub(crate) mod standalone;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use names::{ALIASES, FIXED, WITHOUT_EFFECT};
use parking_lot::Mutex;
use ringmaster_ring::SyncMode;
use ringmaster_runtime::env::boot_now;

use super::Shared;
use super::acl::denied_commands_problem;
use super::command_log::Measure;
use super::limits::{ClientLimits, SETTINGS, parse_bytes};
use super::notifications::Classes;
use super::options::ServeConfig;
use super::pause::Pause;

/// The type of a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueType {
    YesNo,
    /// An inclusive range.
    Integer(i64, i64),
    /// A size such as `64mb`.
    Bytes,
    OneOf(&'static [&'static str]),
    Text,
    /// The letters of keyspace notifications.
    Events,
    /// Numbers from 0 to 100.
    Percentiles,
}

/// A setting that has the same effect as in Valkey. Client limits are separate: see [`SETTINGS`].
struct LiveSetting {
    name: &'static str,
    form: ValueType,
    show: fn(&Shared) -> String,
    /// Called only with valid values.
    set: fn(&Shared, &str),
}

const MAX: i64 = i64::MAX;
const PERCENTILES: &str = "latency-tracking-info-percentiles";
const TRACKING: &str = "latency-tracking";
const DEFRAG: &str = "activedefrag";
// Valkey has none of these four.
const DENIED: &str = ringmaster_ring::DENIED_COMMANDS;
const REPLICA_READS: &str = "linearizable-replica-reads";
const SCRIPT_TIME: &str = "bucket-script-time-limit";
const SPLIT: &str = "proxy-split-transactions";
/// This setting is fixed, except that a cluster which migrates from this one sets it to [`FENCED`] to stop writes, as
/// it would on Valkey.
const FENCE: &str = "min-replicas-to-write";
const FENCED: &str = "99";

const LIVE: &[LiveSetting] = &[
    LiveSetting {
        name: "acllog-max-len",
        form: ValueType::Integer(0, MAX),
        show: |shared| shared.acl.log_len_max().to_string(),
        set: |shared, len| shared.acl.set_log_len_max(number(len)),
    },
    LiveSetting {
        name: DEFRAG,
        form: ValueType::YesNo,
        show: |shared| if shared.stored_settings.defragments() { "yes" } else { "no" }.to_owned(),
        set: |shared, defragments| shared.stored_settings.put(DEFRAG, defragments),
    },
    LiveSetting {
        name: SCRIPT_TIME,
        form: ValueType::Integer(1, super::scripts::TIME_LIMIT_MS_MAX as i64),
        show: |shared| shared.scripts.bucket_time_limit_ms.load(Relaxed).to_string(),
        set: |shared, ms| shared.scripts.bucket_time_limit_ms.store(number(ms), Relaxed),
    },
    LiveSetting {
        name: "busy-reply-threshold",
        form: ValueType::Integer(0, MAX),
        show: |shared| shared.scripts.threshold_ms().load(Relaxed).to_string(),
        set: |shared, ms| shared.scripts.threshold_ms().store(number(ms), Relaxed),
    },
    LiveSetting {
        name: "cluster-slot-stats-enabled",
        form: ValueType::YesNo,
        show: |shared| if shared.traffic.has_slot_stats() { "yes" } else { "no" }.to_owned(),
        set: |shared, enabled| shared.traffic.set_slot_stats(enabled == "yes"),
    },
    LiveSetting {
        name: "commandlog-execution-slower-than",
        form: ValueType::Integer(-1, MAX),
        show: |shared| shared.command_logs.of(Measure::Time).threshold().to_string(),
        set: |shared, us| shared.command_logs.set_threshold(Measure::Time, number(us)),
    },
    LiveSetting {
        name: "commandlog-large-reply-max-len",
        form: ValueType::Integer(0, MAX),
        show: |shared| shared.command_logs.of(Measure::Reply).len_max().to_string(),
        set: |shared, len| shared.command_logs.of(Measure::Reply).set_len_max(number(len)),
    },
    LiveSetting {
        name: "commandlog-large-request-max-len",
        form: ValueType::Integer(0, MAX),
        show: |shared| shared.command_logs.of(Measure::Request).len_max().to_string(),
        set: |shared, len| shared.command_logs.of(Measure::Request).set_len_max(number(len)),
    },
    LiveSetting {
        name: "commandlog-reply-larger-than",
        form: ValueType::Integer(-1, MAX),
        show: |shared| shared.command_logs.of(Measure::Reply).threshold().to_string(),
        set: |shared, bytes| shared.command_logs.set_threshold(Measure::Reply, number(bytes)),
    },
    LiveSetting {
        name: "commandlog-request-larger-than",
        form: ValueType::Integer(-1, MAX),
        show: |shared| shared.command_logs.of(Measure::Request).threshold().to_string(),
        set: |shared, bytes| shared.command_logs.set_threshold(Measure::Request, number(bytes)),
    },
    LiveSetting {
        name: "commandlog-slow-execution-max-len",
        form: ValueType::Integer(0, MAX),
        show: |shared| shared.command_logs.of(Measure::Time).len_max().to_string(),
        set: |shared, len| shared.command_logs.of(Measure::Time).set_len_max(number(len)),
    },
    LiveSetting {
        name: DENIED,
        form: ValueType::Text,
        show: |shared| shared.stored_settings.get(DENIED).unwrap_or_default(),
        set: |shared, names| {
            shared.acl.set_denied_commands(names);
            shared.stored_settings.put(DENIED, names);
        },
    },
    LiveSetting {
        name: "latency-monitor-threshold",
        form: ValueType::Integer(0, MAX),
        show: |shared| shared.command_logs.latency_threshold_ms().to_string(),
        set: |shared, ms| shared.command_logs.set_latency_threshold_ms(number(ms)),
    },
    LiveSetting {
        name: TRACKING,
        form: ValueType::YesNo,
        show: |shared| if shared.stored_settings.tracks_latency() { "yes" } else { "no" }.to_owned(),
        set: |shared, tracks| shared.stored_settings.put(TRACKING, tracks),
    },
    LiveSetting {
        name: PERCENTILES,
        form: ValueType::Percentiles,
        show: |shared| shared.stored_settings.percentiles_text(),
        set: |shared, percentiles| shared.stored_settings.put(PERCENTILES, percentiles),
    },
    LiveSetting {
        name: REPLICA_READS,
        form: ValueType::YesNo,
        show: |shared| if shared.reads_own_copy.load(Relaxed) { "yes" } else { "no" }.to_owned(),
        set: |shared, enabled| shared.reads_own_copy.store(enabled == "yes", Relaxed),
    },
    LiveSetting {
        name: "notify-keyspace-events",
        form: ValueType::Events,
        show: |shared| shared.notifications.classes(None).to_string(),
        set: |shared, letters| {
            shared.notifications.set(Classes::parse(letters).unwrap_or_default());
            shared.observe();
        },
    },
    LiveSetting {
        name: SPLIT,
        form: ValueType::YesNo,
        show: |shared| if shared.stored_settings.splits_transactions() { "yes" } else { "no" }.to_owned(),
        set: |shared, splits| shared.stored_settings.put(SPLIT, splits),
    },
    LiveSetting {
        name: "tracking-table-max-keys",
        form: ValueType::Integer(0, MAX),
        show: |shared| shared.tracking.keys_max().to_string(),
        set: |shared, keys| shared.tracking.set_keys_max(number(keys)),
    },
];

/// Parses a number that was already validated. One that does not fit the type becomes the default.
fn number<T: std::str::FromStr + Default>(text: &str) -> T {
    text.parse().unwrap_or_default()
}

/// The values that clients have set for settings that no other component stores.
#[derive(Debug, Default)]
pub(crate) struct StoredSettings(Mutex<BTreeMap<&'static str, String>>);

impl StoredSettings {
    /// Whether `activedefrag` is on, so that the member defragments even without memory pressure.
    pub(crate) fn defragments(&self) -> bool {
        self.get(DEFRAG).is_none_or(|defragments| defragments == "yes")
    }

    /// Whether the proxy port divides a transaction of writes among the slots of its keys.
    pub(crate) fn splits_transactions(&self) -> bool {
        self.get(SPLIT).is_some_and(|splits| splits == "yes")
    }

    /// Whether INFO shows each command's latencies. They are always measured, for the metrics.
    pub(crate) fn tracks_latency(&self) -> bool {
        self.get(TRACKING).is_none_or(|tracks| tracks == "yes")
    }

    /// The percentiles that INFO shows of each command's times.
    pub(crate) fn percentiles(&self) -> Vec<f64> {
        self.percentiles_text().split_ascii_whitespace().filter_map(|percentile| percentile.parse().ok()).collect()
    }

    fn percentiles_text(&self) -> String {
        self.get(PERCENTILES).unwrap_or_else(|| "50 99 99.9".to_owned())
    }

    fn get(&self, name: &'static str) -> Option<String> {
        self.0.lock().get(name).cloned()
    }

    fn put(&self, name: &'static str, value: &str) {
        self.0.lock().insert(name, value.to_owned());
    }
}

/// Every setting and its value, by name.
pub(crate) fn all(shared: &Shared, config: &ServeConfig) -> BTreeMap<&'static str, String> {
    let fixed = fixed().map(|(name, value, _)| (name, member_value(name, shared, config).unwrap_or(value.to_owned())));
    let without_effect = WITHOUT_EFFECT
        .iter()
        .map(|(name, value, _)| (*name, shared.stored_settings.get(name).unwrap_or_else(|| (*value).to_owned())));
    let live = LIVE.iter().map(|live| (live.name, (live.show)(shared)));
    let limits = shared.limits.current();
    let limits = SETTINGS.iter().map(|setting| (setting.name, (setting.show)(&limits)));
    let mut all: BTreeMap<_, _> = fixed.chain(without_effect).chain(live).chain(limits).collect();
    for (alias, name) in ALIASES {
        if let Some(value) = all.get(name).cloned() {
            all.insert(alias, value);
        }
    }
    all
}

/// The zone that INFO and HELLO report, for clients that prefer members in their own zone: the setting, or else the
/// member's zone in the ring. Empty if there is neither.
pub(crate) fn availability_zone(shared: &Shared) -> String {
    let in_ring = || Some(shared.ring()?.members.get(&shared.holder.member)?.placement.zone.clone());
    shared.stored_settings.get("availability-zone").filter(|zone| !zone.is_empty()).or_else(in_ring).unwrap_or_default()
}

/// The fixed settings: name, value, and why other values are refused.
fn fixed() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    FIXED.iter().flat_map(|(why, settings)| {
        let settings = settings.split_ascii_whitespace().filter_map(|setting| setting.split_once('='));
        settings.map(|(name, value)| (name, value, *why))
    })
}

/// The value of a fixed setting, if it depends on the member.
fn member_value(name: &str, shared: &Shared, config: &ServeConfig) -> Option<String> {
    Some(match name {
        "acl-pubsub-default" if shared.acl.grants_all_channels() => "allchannels".to_owned(),
        "bind" => config.bind.clone(),
        "cluster-enabled" => if config.cluster_mode { "yes" } else { "no" }.to_owned(),
        "databases" => shared.engine.database_count.load(Relaxed).to_string(),
        "dir" => std::env::current_dir().map(|dir| dir.display().to_string()).unwrap_or_default(),
        "enable-debug-command" => config.debug_command.name().to_owned(),
        "io-threads" => config.threads.to_string(),
        "maxmemory" => shared.engine.limits.maxmemory_bytes().to_string(),
        "maxmemory-policy" => shared.engine.limits.eviction().name().to_owned(),
        FENCE if shared.pause.is_fenced.load(Relaxed) => FENCED.to_owned(),
        "port" => config.client_port.to_string(),
        "unixsocket" => config.unix_socket.as_ref()?.path.display().to_string(),
        "unixsocketperm" => format!("{:o}", config.unix_socket.as_ref()?.mode?),
        _ => return None,
    })
}

/// Why a setting is not changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Unknown,
    /// The value is invalid, or the setting cannot be changed here.
    Because(String),
}

impl From<String> for Refusal {
    fn from(why: String) -> Self {
        Self::Because(why)
    }
}

/// A valid change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    /// The setting's canonical name, in lower case.
    pub(crate) name: &'static str,
    /// As CONFIG GET shows it.
    pub(crate) value: String,
}

impl Change {
    /// Parses and validates a change from a client.
    pub(crate) fn of_client(shared: &Shared, config: &ServeConfig, name: &str, value: &str) -> Result<Self, Refusal> {
        let change = Self::parse(shared, config, name, value)?;
        if change.name == DENIED && change.value != shared.stored_settings.get(DENIED).unwrap_or_default() {
            let why = "only 'config' of the CacheCluster, or the configuration of a standalone server, can change it";
            return Err(why.to_owned().into());
        }
        // Other values of this setting have no effect either, but they promise no more than a member does.
        let syncs_always = || shared.storage().is_some_and(|disk| disk.status(boot_now()).sync == SyncMode::Always);
        if change.name == "appendfsync" && change.value == "always" && !syncs_always() {
            return Err("set storage.sync of the CacheCluster, or --sync of a standalone server".to_owned().into());
        }
        Ok(change)
    }

    /// Parses and validates a change from any source.
    pub(crate) fn parse(shared: &Shared, config: &ServeConfig, name: &str, value: &str) -> Result<Self, Refusal> {
        let name = &*canonical_setting_name(name);
        if let Some(live) = LIVE.iter().find(|live| live.name == name) {
            return Ok(Self { name: live.name, value: live.form.read(value)? });
        }
        if let Some((name, _, form)) = WITHOUT_EFFECT.iter().find(|(other, ..)| *other == name) {
            return Ok(Self { name, value: form.read(value)? });
        }
        if let Some(setting) = SETTINGS.iter().find(|setting| setting.name == name) {
            let mut limits = shared.limits.current();
            // Valkey's own example for this setting is a percentage of `maxmemory`.
            let percent = value.strip_suffix('%').filter(|_| name == "maxmemory-clients").and_then(|n| n.parse().ok());
            let bytes =
                percent.map(|percent: u64| shared.engine.limits.maxmemory_bytes().saturating_mul(percent) / 100);
            let value = bytes.map_or_else(|| value.to_owned(), |bytes| bytes.to_string());
            return match (setting.set)(&mut limits, &value) {
                Some(()) => Ok(Self { name: setting.name, value: (setting.show)(&limits) }),
                None => Err("argument couldn't be parsed into what it is to be".to_owned().into()),
            };
        }
        if let Some(change) = standalone::parse(shared, name, value).filter(|_| config.is_standalone) {
            return Ok(change?);
        }
        if name == FENCE && ["0", FENCED].contains(&value) {
            return Ok(Self { name: FENCE, value: value.to_owned() });
        }
        let (name, current, why) = fixed().find(|(other, ..)| *other == name).ok_or(Refusal::Unknown)?;
        let current = member_value(name, shared, config).unwrap_or_else(|| current.to_owned());
        let same_bytes = || parse_bytes(value).is_some_and(|bytes| Some(bytes) == parse_bytes(&current));
        // Many clients set the current value again at every start.
        if current.eq_ignore_ascii_case(value.trim()) || same_bytes() {
            return Ok(Self { name, value: current });
        }
        Err(why.to_owned().into())
    }

    /// Whether a client's change does anything. A setting that it cannot change may be set to its current value.
    pub(crate) fn has_effect(&self, pause: &Pause) -> bool {
        let moves_fence = self.name == FENCE && (self.value == FENCED) != pause.is_fenced.load(Relaxed);
        moves_fence || self.name != DENIED && !fixed().any(|(name, ..)| name == self.name)
    }

    pub(crate) fn apply(&self, shared: &Shared) {
        let Self { name, value } = self;
        if let Some(live) = LIVE.iter().find(|live| live.name == *name) {
            (live.set)(shared, value);
        } else if let Some(setting) = SETTINGS.iter().find(|setting| setting.name == *name) {
            shared.limit_clients(|limits| (setting.set)(limits, value));
        } else if WITHOUT_EFFECT.iter().any(|(other, ..)| other == name) {
            shared.stored_settings.put(name, value);
        } else if *name == FENCE {
            shared.pause.is_fenced.store(value == FENCED, Relaxed);
        }
    }
}

/// The names that a `CacheCluster` may list in its `config`.
pub fn setting_names() -> impl Iterator<Item = &'static str> {
    let with_effect = LIVE.iter().map(|live| live.name).chain(SETTINGS.iter().map(|setting| setting.name));
    with_effect.chain(WITHOUT_EFFECT.iter().map(|(name, ..)| *name))
}

/// A setting's name in lower case, and today's name for an alias.
#[must_use]
pub fn canonical_setting_name(name: &str) -> String {
    let name = name.to_ascii_lowercase();
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, name)| (*name).to_owned())
}

/// Whether CONFIG SET of this setting changes what a member does. `None` if Valkey has no such setting.
#[must_use]
pub fn setting_has_effect(name: &str) -> Option<bool> {
    let has_effect = LIVE.iter().any(|live| live.name == name) || SETTINGS.iter().any(|setting| setting.name == name);
    setting_names().chain(fixed().map(|(name, ..)| name)).any(|known| known == name).then_some(has_effect)
}

/// Validates a setting of a `CacheCluster`, and returns the problem if there is one.
#[must_use]
pub fn setting_problem(name: &str, value: &str) -> Option<String> {
    let name = name.to_ascii_lowercase();
    // One setting under two names would have two values.
    if let Some((_, name)) = ALIASES.iter().find(|(alias, _)| *alias == name) {
        return Some(format!("is called {name} now"));
    }
    if name == DENIED {
        return denied_commands_problem(value);
    }
    if name == "rename-command" {
        return Some(format!("commands cannot be renamed: list them in {DENIED} to deny them to every user"));
    }
    let live = LIVE.iter().map(|live| (live.name, live.form));
    let mut forms = live.chain(WITHOUT_EFFECT.iter().map(|(name, _, form)| (*name, *form)));
    if let Some((_, form)) = forms.find(|(other, _)| *other == name) {
        return form.read(value).err();
    }
    if let Some(setting) = SETTINGS.iter().find(|setting| setting.name == name) {
        let is_percent =
            name == "maxmemory-clients" && value.strip_suffix('%').is_some_and(|n| n.parse::<u64>().is_ok());
        let is_valid = is_percent || (setting.set)(&mut ClientLimits::default(), value).is_some();
        return (!is_valid).then(|| "the value cannot be read".to_owned());
    }
    let fixed = fixed().find(|(other, ..)| *other == name);
    Some(fixed.map_or("there is no such setting".to_owned(), |(_, _, why)| format!("cannot be changed so: {why}")))
}

impl ValueType {
    /// Returns the normalized value, or Valkey's error message if it is invalid.
    fn read(self, text: &str) -> Result<String, String> {
        let number = || text.parse::<i64>().map_err(|_| "argument couldn't be parsed into an integer".to_owned());
        match self {
            Self::YesNo => one_of(&["yes", "no"], text).ok_or("argument must be 'yes' or 'no'".to_owned()),
            Self::Integer(from, to) => match number()? {
                number if (from..=to).contains(&number) => Ok(number.to_string()),
                _ => Err(format!("argument must be between {from} and {to} inclusive")),
            },
            Self::Bytes => {
                let bytes = parse_bytes(text).ok_or("argument must be a memory value")?;
                Ok(bytes.to_string())
            }
            Self::OneOf(words) => one_of(words, text)
                .ok_or_else(|| format!("argument(s) must be one of the following: {}", words.join(", "))),
            Self::Text => Ok(text.to_owned()),
            Self::Events => Classes::parse(text)
                .map(|classes| classes.to_string())
                .ok_or("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.".to_owned()),
            Self::Percentiles => {
                let is_percentile =
                    |word: &str| word.parse::<f64>().is_ok_and(|percent| (0.0..=100.0).contains(&percent));
                match text.split_ascii_whitespace().all(is_percentile) {
                    true => Ok(text.to_owned()),
                    false => Err(format!("{PERCENTILES} parameters should sit between [0.0,100.0]")),
                }
            }
        }
    }
}

fn one_of(words: &[&str], text: &str) -> Option<String> {
    words.iter().find(|word| word.eq_ignore_ascii_case(text)).map(|word| (*word).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names that `CONFIG GET *` returns in Valkey 9.1.
    const NAMES_OF_VALKEY: &str = include_str!("config/valkey_names.txt");

    #[test]
    fn every_valkey_setting_is_in_exactly_one_table() {
        let limits = SETTINGS.iter().map(|setting| setting.name);
        let names = LIVE.iter().map(|live| live.name).chain(limits).chain(fixed().map(|(name, ..)| name));
        let mut names: Vec<&str> = names.chain(WITHOUT_EFFECT.iter().map(|(name, ..)| *name)).collect();
        assert!(ALIASES.iter().all(|(_, name)| names.contains(name)));
        names.extend(ALIASES.iter().map(|(alias, _)| *alias));
        names.retain(|name| ![DENIED, REPLICA_READS, SCRIPT_TIME, SPLIT].contains(name));
        names.sort_unstable();
        assert_eq!(names, NAMES_OF_VALKEY.lines().collect::<Vec<_>>());
    }

    #[test]
    fn invalid_settings_in_a_resource_are_explained() {
        for (name, value) in [
            ("notify-keyspace-events", "Ex"),
            ("Timeout", "60"),
            ("maxmemory-clients", "5%"),
            ("commandlog-slow-execution-max-len", "7"),
            ("appendfsync", "no"),
            (DENIED, "FLUSHALL, config|set bgrewriteaof"),
        ] {
            assert_eq!(setting_problem(name, value), None, "{name}");
        }
        for (name, value) in [
            ("notify-keyspace-events", "?"),
            ("timeout", "long"),
            ("port", "1"),
            ("nosuch", "1"),
            (DENIED, "flushdb flushal"),
            (DENIED, "config|sett"),
            (DENIED, "auth"),
            ("slowlog-max-len", "7"),
            ("requirepass", "secret"),
        ] {
            let problem = setting_problem(name, value).unwrap();
            assert!(!problem.contains("secret "), "{name}: {problem}");
        }
    }

    #[test]
    fn settings_without_effect_have_valid_defaults() {
        for (name, value, form) in WITHOUT_EFFECT {
            assert_eq!(form.read(value).as_deref(), Ok(*value), "{name}");
        }
    }
}
