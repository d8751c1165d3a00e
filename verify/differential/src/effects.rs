//! Observes the side effects of a step: the `INFO` counters that it increments, and its keyspace notifications.

use std::collections::BTreeMap;

use ringmaster_engine::{Flags, Protocol, lookup};

use crate::generate::has_one_slot;
use crate::target::{Connection, Endpoint, Step, command};

/// One key in each of three shards. Once the events of these keys have arrived, the events of all earlier commands have
/// too.
const MARKERS: [&[u8]; 3] = [b"{a}marker", b"{b}marker", b"{c}marker"];

/// Collects the counters and notifications of one server.
pub struct Observer {
    control: Connection,
    listener: Connection,
    counters: BTreeMap<String, i64>,
}

/// The side effects since the last call of [`Observer::take`].
#[derive(Clone, Debug)]
pub struct Effects {
    /// The counters that changed, and by how much.
    pub counters: BTreeMap<String, i64>,
    pub events: Vec<Event>,
}

#[derive(Clone, Debug)]
pub struct Event {
    /// The key, prefixed with its database: `0/name`.
    pub key: String,
    pub name: String,
}

impl Observer {
    pub fn start(endpoint: &Endpoint) -> anyhow::Result<Self> {
        let mut control = Connection::open(endpoint, Protocol::Resp2)?;
        let set = control.call(&command(&[b"CONFIG", b"SET", b"notify-keyspace-events", b"EAmn"]))?;
        anyhow::ensure!(set.text() == b"OK", "notifications cannot be enabled: {set}");
        let mut listener = Connection::open(endpoint, Protocol::Resp2)?;
        listener.call(&command(&[b"PSUBSCRIBE", b"__keyevent@*"]))?;
        Ok(Self { control, listener, counters: BTreeMap::new() })
    }

    pub fn take(&mut self) -> anyhow::Result<Effects> {
        let events = self.take_events()?;
        let info = self.control.call(&command(&[b"INFO", b"stats", b"commandstats", b"errorstats"]))?;
        let mut before = std::mem::replace(&mut self.counters, counters(&String::from_utf8_lossy(info.text())));
        *before.entry("cmdstat_set.calls".to_owned()).or_default() += i64::try_from(MARKERS.len())?;
        let changes = self.counters.iter().map(|(name, count)| (name, count - before.get(name).unwrap_or(&0)));
        let counters =
            changes.filter(|(_, change)| *change != 0).map(|(name, change)| (name.clone(), change)).collect();
        Ok(Effects { counters, events })
    }

    fn take_events(&mut self) -> anyhow::Result<Vec<Event>> {
        self.control.send(&MARKERS.map(|key| command(&[b"SET", key, b"1"])))?;
        for _ in MARKERS {
            self.control.read_reply()?;
        }
        let mut events = Vec::new();
        let mut markers = 0;
        while markers < MARKERS.len() {
            let message = self.listener.read_reply()?;
            let [_, _, channel, key] = message.elements() else { anyhow::bail!("{message} is no notification") };
            let channel = String::from_utf8_lossy(channel.text());
            let (db, name) = channel.trim_start_matches("__keyevent@").split_once("__:").unwrap_or_default();
            if MARKERS.contains(&key.text()) {
                markers += usize::from(name == "set");
            } else {
                events.push(Event { key: format!("{db}/{}", key.text().escape_ascii()), name: name.to_owned() });
            }
        }
        Ok(events)
    }
}

/// Parses the counters in an `INFO` reply. Skips those of `INFO` and `CLIENT LIST`, which the test itself sends.
fn counters(info: &str) -> BTreeMap<String, i64> {
    let mut counters = BTreeMap::new();
    for (name, value) in info.lines().filter_map(|line| line.rsplit_once(':')) {
        if name.starts_with("keyspace_") {
            counters.extend(value.parse().map(|count| (name.to_owned(), count)));
        } else if !matches!(name, "cmdstat_info" | "cmdstat_client|list") {
            let fields = value.split(',').filter_map(|field| field.split_once('='));
            for (field, count) in fields.filter(|(field, _)| field.ends_with("calls") || *field == "count") {
                counters.extend(count.parse().map(|count| (format!("{name}.{field}"), count)));
            }
        }
    }
    counters
}

/// Returns each kind of effect in which a step differs between the servers, with a description of both sides.
pub fn differences(
    step: &Step,
    at_proxy: bool,
    at_replica: bool,
    mut sides: [Effects; 2],
) -> Vec<(&'static str, String)> {
    drop_known_differences(step, at_proxy, at_replica, &mut sides);
    let counters = sides.each_ref().map(|effects| format!("{:?}", effects.counters));
    let events = sides.each_ref().map(|effects| {
        effects.events.iter().map(|Event { key, name }| format!("{name} {key}")).collect::<Vec<_>>().join(", ")
    });
    let differing = [("counters", counters), ("notifications", events)].into_iter().filter(|(_, [a, b])| a != b);
    differing.map(|(kind, [valkey, ours])| (kind, format!("\n  Valkey     {valkey}\n  Ringmaster {ours}"))).collect()
}

/// Removes the effects that are allowed to differ. `compatibility.md` and `statistics.md` in `docs/reference` give the
/// reasons.
fn drop_known_differences(step: &Step, at_proxy: bool, at_replica: bool, sides: &mut [Effects; 2]) {
    let [valkey, ours] = sides.clone();
    let has_word = |word: &str| step.commands().into_iter().flatten().any(|arg| arg == word.as_bytes());
    // The counters also include commands that scripts have called.
    let ran = |name: &str| valkey.counters.contains_key(&format!("cmdstat_{name}.calls"));
    // Prefixes of counter names, and full event names.
    let mut dropped: Vec<&str> = Vec::new();
    if has_word("RESETSTAT") {
        dropped.extend(["keyspace_", "cmdstat_", "errorstat_"]);
    }
    if has_word("BLOCK") || ran("spop") || valkey.counters.contains_key("errorstat_ERR.count") {
        dropped.extend(["keyspace_", "keymiss"]);
    }
    // SORT looks its patterns up in the order in which a set happens to be stored. The misses are still counted.
    if ran("sort") || ran("sort_ro") {
        dropped.push("keymiss");
    }
    // The proxy sends the command to all shards, and those without the script count an error.
    if at_proxy && ran("script|show") {
        dropped.extend(["cmdstat_script|show.failed_calls", "errorstat_NOSCRIPT"]);
    }
    if ran("script|flush") || ran("function|flush") || ran("function|restore") {
        dropped.push("cmdstat_config|get");
    }
    // The replies matched, so a script that only Valkey counts as failed must have returned an error inside an array.
    for (name, count) in &valkey.counters {
        let is_script = name.starts_with("cmdstat_eval") || name.starts_with("cmdstat_fcall");
        if is_script && name.ends_with(".failed_calls") && ours.counters.get(name) < Some(count) {
            dropped.extend([name.as_str(), "errorstat_"]);
        }
    }
    // Ringmaster counts an unknown subcommand as a rejected call of its container command.
    let is_container_counter = |name: &&str| {
        let command = name.strip_prefix("cmdstat_").and_then(|name| name.strip_suffix(".rejected_calls"));
        command.and_then(|name| lookup(name.as_bytes())).is_some_and(|spec| spec.flags.has(Flags::CONTAINER))
    };
    dropped.extend(ours.counters.keys().map(String::as_str).filter(is_container_counter));
    // Only one of the servers sends a notification when these commands change nothing.
    let unchanged = [("ltrim", "ltrim"), ("pfmerge", "pfadd"), ("bitfield", "setbit")];
    dropped.extend(unchanged.into_iter().filter(|(name, _)| ran(name)).map(|(_, event)| event));
    if ran("hsetex") && valkey.events.iter().any(|event| event.name == "hexpired") {
        dropped.extend(["new", "hset", "hexpire", "hexpired", "del"]);
    }
    if at_proxy || at_replica {
        // Members send these commands when they open connections to each other.
        dropped.push("cmdstat_hello.");
        dropped.extend(at_proxy.then_some("cmdstat_client|"));
        dropped.extend(valkey.counters.contains_key("errorstat_EXECABORT.count").then_some("cmdstat_multi."));
    }
    for Effects { counters, events } in sides {
        counters.retain(|name, _| !dropped.iter().any(|start| name.starts_with(start)));
        events.retain(|event| !dropped.contains(&event.name.as_str()));
        if at_proxy && !step.commands().into_iter().all(has_one_slot) {
            // Events of different shards have no defined order, and each shard counts its part of a split request.
            events.sort_by(|a, b| a.key.cmp(&b.key));
            counters.iter_mut().filter(|(name, _)| name.contains("stat_")).for_each(|(_, count)| *count = 1);
        }
    }
}
