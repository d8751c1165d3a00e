//! INFO for a client that sees one server: the texts of all primaries, merged into that of one standalone server.
//!
//! Counts and sizes are added, and ratios are computed from the sums. Fields that describe a process (its version,
//! uptime and replicas) are taken from the first primary. The other members add their clients, and the requests that
//! they have answered themselves.

use std::collections::BTreeMap;

use ringmaster_engine::{Flags, lookup};

use crate::state::stats::human;

/// Sections that describe one process.
const PROCESS_SECTIONS: [&str; 3] = ["# Server", "# Replication", "# Cluster"];
/// Flags, peaks and durations: the greatest value stands for the cluster.
const GREATEST: &str = "loading aof_enabled rdb_bgsave_in_progress active_defrag_running tier_exhausted memory_pressure \
    client_recent_max_input_buffer client_recent_max_output_buffer paused_timeout_milliseconds storage_unsynced_ms \
    number_of_cached_scripts rdb_last_bgsave_time_sec rdb_current_bgsave_time_sec aof_last_rewrite_time_sec \
    aof_current_rewrite_time_sec";
/// Status values that any other value overrides, so that a problem in one shard is visible.
const HEALTHY: [&str; 3] = ["ok", "none", "Writing"];
/// The starts of the lines that count for every member, not only for primaries.
const OF_EVERY_MEMBER: [&str; 12] = [
    "connected_clients:",
    "total_connections_received:",
    "rejected_connections:",
    "total_commands_processed:",
    "instantaneous_ops_per_sec:",
    "keyspace_hits:",
    "keyspace_misses:",
    "total_error_replies:",
    "replica_reads:",
    "cmdstat_",
    "errorstat_",
    "memcached_",
];

/// Whether the arguments of an `INFO` select a section, which is shown `by_default` if there are none.
pub(crate) fn is_selected(requested: &[&[u8]], section: &str, by_default: bool) -> bool {
    let names = |name: &str| requested.iter().any(|requested| requested.eq_ignore_ascii_case(name.as_bytes()));
    by_default && (requested.is_empty() || names("default")) || names(section) || names("all") || names("everything")
}

/// Removes the fields that count only for primaries from a member's text.
pub(crate) fn of_every_member(text: &str) -> String {
    let is_write = |name: &str| {
        let command = name.strip_prefix("cmdstat_").and_then(|rest| lookup(rest.split('|').next()?.as_bytes()));
        command.is_some_and(|spec| spec.flags.has(Flags::WRITE) || spec.flags.has(Flags::SCRIPT))
    };
    let counts = |line: &&str| line.starts_with(['#', '\r']) || OF_EVERY_MEMBER.iter().any(|it| line.starts_with(it));
    // The writes that a replica has executed are from its time as a primary. Monitors of writes must not see them come
    // and go with it. But it rejects malformed and forbidden writes itself.
    let without_writes = |line: &str| match line.split_once(':') {
        Some((name, values)) if is_write(name) => {
            let rejected = values.split(',').find(|it| it.starts_with("rejected_calls=") && !it.ends_with("=0"))?;
            Some(format!("{name}:calls=0,usec=0,usec_per_call=0.00,{rejected},failed_calls=0\r\n"))
        }
        _ => Some(line.to_owned()),
    };
    text.split_inclusive('\n').filter(counts).filter_map(without_writes).collect()
}

/// Makes a standalone server's text say that it is a node of Redis Cluster.
pub(crate) fn in_cluster_mode(text: &str) -> String {
    text.replace("\nredis_mode:standalone", "\nredis_mode:cluster")
        .replace("\ncluster_enabled:0", "\ncluster_enabled:1")
}

/// The values that the primaries have for each name, and the names in the order of their first appearance.
#[derive(Default)]
struct Fields<'a> {
    names: Vec<&'a str>,
    values: BTreeMap<&'a str, Vec<&'a str>>,
}

/// Merges the replies of all primaries to one `INFO` request. A field that only some of them have is kept.
pub(crate) fn merge_info(texts: &[&str]) -> String {
    if let [only] = texts {
        return (*only).to_owned();
    }
    let sections = texts.iter().flat_map(|text| text.split("\r\n\r\n")).filter(|section| !section.is_empty());
    let sections = Fields::of(sections.map(|section| section.split_once("\r\n").unwrap_or((section, ""))));
    let mut merged = String::with_capacity(texts.iter().map(|text| text.len()).max().unwrap_or(0) * 9 / 8);
    for title in &sections.names {
        merged.extend([if merged.is_empty() { "" } else { "\r\n" }, title, "\r\n"]);
        match sections.get(title) {
            [first, others @ ..] if !others.is_empty() && !PROCESS_SECTIONS.contains(title) => {
                merge_section(first, others, *title == "# Keyspace", &mut merged);
            }
            [first, ..] if !first.is_empty() => merged.extend([first.trim_end_matches("\r\n"), "\r\n"]),
            _ => {}
        }
    }
    merged
}

/// Appends the merged lines of a section. A replica contributes to few of them, and the rest are only copied.
fn merge_section<'a>(first: &'a str, others: &[&'a str], is_sorted: bool, merged: &mut String) {
    let pairs = |body: &'a str| body.lines().filter_map(|line| line.split_once(':'));
    let (mut lines, mut fields) = (Vec::new(), Fields::of(others.iter().copied().flat_map(pairs)));
    for (name, value) in pairs(first) {
        fields.values.get_mut(name).into_iter().for_each(|values| values.insert(0, value));
        lines.push((name, value));
    }
    let known = lines.len();
    for name in &fields.names {
        if !lines.iter().take(known).any(|(known, _)| known == name) {
            lines.push((name, ""));
        }
    }
    if is_sorted {
        lines.sort_by_key(|(name, _)| (name.len(), *name));
    }
    for (name, value) in lines {
        let of_several = fields.values.contains_key(name).then(|| fields.merge(name));
        merged.extend([name, ":", of_several.as_deref().unwrap_or(value), "\r\n"]);
    }
}

impl<'a> Fields<'a> {
    fn of(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut fields = Self::default();
        for (name, value) in pairs {
            if !fields.values.contains_key(name) {
                fields.names.push(name);
            }
            fields.values.entry(name).or_default().push(value);
        }
        fields
    }

    fn get(&self, name: &str) -> &[&'a str] {
        self.values.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    fn numbers(&self, name: &str) -> impl Iterator<Item = f64> {
        self.get(name).iter().filter_map(|value| value.parse().ok())
    }

    fn sum(&self, name: &str) -> f64 {
        self.numbers(name).sum()
    }

    fn merge(&self, name: &str) -> String {
        let values = self.get(name);
        let [first, _, ..] = values else { return values.concat() };
        if let Some(bytes) = name.strip_suffix("_human") {
            return human(self.sum(bytes) as u64);
        }
        if first.split(',').all(|part| part.contains('=')) {
            let parts =
                Self::of(values.iter().flat_map(|value| value.split(',')).filter_map(|part| part.split_once('=')));
            return parts
                .names
                .iter()
                .map(|name| format!("{name}={}", parts.merge(name)))
                .collect::<Vec<_>>()
                .join(",");
        }
        let (digits, unit) = first.strip_suffix('%').map_or((*first, ""), |digits| (digits, "%"));
        if digits.parse::<f64>().is_err() {
            return (*values.iter().find(|value| !HEALTHY.contains(value)).unwrap_or(first)).to_owned();
        }
        let decimals = digits.split_once('.').map_or(0, |(_, decimals)| decimals.len());
        match self.merge_numbers(name).filter(|number| number.is_finite()) {
            Some(number) => format!("{number:.decimals$}{unit}"),
            None => (*first).to_owned(),
        }
    }

    /// Merges a numeric field. Returns `None` if the first primary's value should be used.
    fn merge_numbers(&self, name: &str) -> Option<f64> {
        let is_percentile = name.strip_prefix('p').is_some_and(|percent| percent.parse::<f64>().is_ok());
        Some(match name {
            "usec_per_call" => self.sum("usec") / self.sum("calls"),
            "avg_ttl" => {
                let total: f64 = self.numbers(name).zip(self.numbers("expires")).map(|(ttl, keys)| ttl * keys).sum();
                total / self.sum("expires")
            }
            "used_memory_peak_perc" => 100.0 * self.sum("used_memory") / self.sum("used_memory_peak"),
            "allocator_frag_ratio" => self.sum("allocator_active") / self.sum("allocator_allocated"),
            "allocator_rss_ratio" | "mem_fragmentation_ratio" => {
                self.sum("used_memory_rss") / (self.sum("used_memory") + self.sum("used_memory_overhead"))
            }
            "rdb_last_save_time" => self.numbers(name).reduce(f64::min)?,
            _ if name.ends_with("_perc") || name.ends_with("_ratio") => return None,
            _ if is_percentile || GREATEST.split(' ').any(|other| other == name) => {
                self.numbers(name).reduce(f64::max)?
            }
            _ => self.sum(name),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(texts: [&str; 2]) -> String {
        let texts = texts.map(|text| text.replace('\n', "\r\n"));
        merge_info(&[&texts[0], &texts[1]]).replace("\r\n", "\n")
    }

    #[test]
    fn the_cluster_looks_like_one_server_with_the_sections_of_its_primaries() {
        let first = "# Server\ntcp_port:6379\n\n# Modules\n\n# Replication\nrole:master\n\n# Keyspace\n";
        let second = first.replace("role:master\n", "role:master\nslave0:ip=b,port=1\n");
        assert_eq!(merged([first, &second]), first);
        assert_eq!(merged(["", ""]), "");
        assert_eq!(
            merged(["# Keyspace\ndb10:keys=1\n", "# Keyspace\ndb2:keys=5\n"]),
            "# Keyspace\ndb2:keys=5\ndb10:keys=1\n"
        );
    }

    #[test]
    fn each_field_is_merged_by_its_meaning() {
        for (first, second, both) in [
            ("keyspace_hits:3", "keyspace_hits:4", "keyspace_hits:7"),
            ("used_cpu_sys:0.250000", "used_cpu_sys:1.500000", "used_cpu_sys:1.750000"),
            (
                "maxmemory:512\nmaxmemory_human:512B",
                "maxmemory:512\nmaxmemory_human:512B",
                "maxmemory:1024\nmaxmemory_human:1.00K",
            ),
            ("aof_enabled:1\nloading:0", "aof_enabled:1\nloading:1", "aof_enabled:1\nloading:1"),
            ("aof_last_write_status:ok", "aof_last_write_status:err", "aof_last_write_status:err"),
            ("rdb_last_save_time:9", "rdb_last_save_time:7", "rdb_last_save_time:7"),
            ("rss_overhead_ratio:1.00", "rss_overhead_ratio:1.00", "rss_overhead_ratio:1.00"),
            ("errorstat_A:count=1", "errorstat_B:count=2", "errorstat_A:count=1\nerrorstat_B:count=2"),
            (
                "x:calls=1,usec=9,usec_per_call=9.00",
                "x:calls=3,usec=1,usec_per_call=0.33",
                "x:calls=4,usec=10,usec_per_call=2.50",
            ),
            ("x:p50=1.000,p99.9=8.000", "x:p50=2.000,p99.9=4.000", "x:p50=2.000,p99.9=8.000"),
            ("db0:expires=1,avg_ttl=100", "db0:expires=3,avg_ttl=20", "db0:expires=4,avg_ttl=40"),
            ("db0:expires=0,avg_ttl=0", "db0:expires=0,avg_ttl=0", "db0:expires=0,avg_ttl=0"),
        ] {
            let [first, second, both] = [first, second, both].map(|fields| format!("# Stats\n{fields}\n"));
            assert_eq!(merged([&first, &second]), both);
        }
    }
}
