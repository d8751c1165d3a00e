//! INFO for a client that sees one server: the texts of all primaries, merged into that of one standalone server.
//!
//! Counts and sizes are added, and ratios are computed from the sums. Fields that describe a process (its version,
//! uptime and replicas) are taken from the first primary. The other members add their clients, and the requests that
//! they have answered themselves.

use memchr::{memchr, memchr_iter};
use ringmaster_engine::{Flags, lookup};

use crate::state::stats::human;

/// Sections that describe one process.
const PROCESS_SECTIONS: [&str; 3] = ["# Server", "# Replication", "# Cluster"];
/// Flags, peaks and durations: the greatest value stands for the cluster.
const GREATEST: [&str; 15] = [
    "loading",
    "aof_enabled",
    "rdb_bgsave_in_progress",
    "active_defrag_running",
    "tier_exhausted",
    "memory_pressure",
    "client_recent_max_input_buffer",
    "client_recent_max_output_buffer",
    "paused_timeout_milliseconds",
    "storage_unsynced_ms",
    "number_of_cached_scripts",
    "rdb_last_bgsave_time_sec",
    "rdb_current_bgsave_time_sec",
    "aof_last_rewrite_time_sec",
    "aof_current_rewrite_time_sec",
];
/// Status values that any other value overrides, so that a problem in one shard is visible.
const HEALTHY: [&str; 3] = ["ok", "none", "Writing"];
/// The starts of the lines that count for every member, not only for primaries.
const OF_EVERY_MEMBER: [&str; 13] = [
    "connected_clients:",
    "blocked_clients:",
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
    let counts = |line: &&str| line.starts_with(['#', '\r']) || OF_EVERY_MEMBER.iter().any(|it| line.starts_with(it));
    let mut kept = String::with_capacity(text.len());
    for line in lines(text).filter(counts) {
        match field(line) {
            // The writes that a replica has executed are from its time as a primary. Monitors of writes must not see
            // them come and go with it. But it rejects malformed and forbidden writes itself.
            Some((name, values)) if counts_writes(name) => {
                if let Some(rejected) =
                    values.split(',').find(|it| it.starts_with("rejected_calls=") && !it.ends_with("=0"))
                {
                    kept.extend([name, ":calls=0,usec=0,usec_per_call=0.00,", rejected, ",failed_calls=0\r\n"]);
                }
            }
            _ => kept.push_str(line),
        }
    }
    kept
}

fn counts_writes(name: &str) -> bool {
    let command = name.strip_prefix("cmdstat_").and_then(|rest| lookup(rest.split('|').next()?.as_bytes()));
    command.is_some_and(|spec| spec.flags.has(Flags::WRITE) || spec.flags.has(Flags::SCRIPT))
}

/// The lines of a text, with their ends. The standard library's searches take several times as long.
fn lines(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let (line, rest) = text.split_at_checked(memchr(b'\n', text.as_bytes()).map_or(text.len(), |at| at + 1))?;
        text = rest;
        (!line.is_empty()).then_some(line)
    })
}

/// The name and the value in a line.
fn field(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.split_at_checked(memchr(b':', line.as_bytes())?)?;
    Some((name, rest.get(1..)?.strip_suffix("\r\n")?))
}

/// The title line and the other lines of each section.
fn sections(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let is_title = |at: &usize| at.checked_sub(1).is_none_or(|before| text.as_bytes().get(before) == Some(&b'\n'));
    let mut starts = memchr_iter(b'#', text.as_bytes()).filter(is_title).peekable();
    std::iter::from_fn(move || {
        let start = starts.next()?;
        // An empty line separates two sections.
        let section = text.get(start..starts.peek().map_or(text.len(), |next| next.saturating_sub(2)))?;
        section.split_at_checked(lines(section).next()?.len())
    })
}

/// Makes a standalone server's text say that it is a node of Redis Cluster.
pub(crate) fn in_cluster_mode(text: &str) -> String {
    text.replace("\nredis_mode:standalone", "\nredis_mode:cluster")
        .replace("\ncluster_enabled:0", "\ncluster_enabled:1")
}

/// The values that the primaries have for each name, in the order of the names' first appearance.
struct Fields<'a>(Vec<(&'a str, Vec<&'a str>)>);

/// Merges the replies of all primaries to one `INFO` request. A field that only some of them have is kept.
pub(crate) fn merge_info(texts: &[&str]) -> String {
    if let [only] = texts {
        return (*only).to_owned();
    }
    let mut merged = String::with_capacity(texts.iter().map(|text| text.len()).max().unwrap_or(0) * 9 / 8);
    for (title, bodies) in Fields::of(texts.iter().copied().flat_map(sections)).0 {
        let Some((first, others)) = bodies.split_first() else { continue };
        merged.extend([if merged.is_empty() { "" } else { "\r\n" }, title]);
        if others.iter().all(|other| other.is_empty()) || PROCESS_SECTIONS.contains(&title.trim_end()) {
            merged.push_str(first);
        } else {
            merge_section(first, others, title.trim_end() == "# Keyspace", &mut merged);
        }
    }
    merged
}

/// Appends the merged lines of a section. A replica contributes to few of them, and the rest are only copied. So a
/// ratio can be computed only from fields that one of the `others` has too.
fn merge_section<'a>(first: &'a str, others: &[&'a str], is_sorted: bool, merged: &mut String) {
    let mut shared = Fields::of(others.iter().copied().flat_map(lines).filter_map(field));
    // Each name, with its line if that is to be copied.
    let mut all = Vec::with_capacity(first.len() / 16);
    for (line, (name, value)) in lines(first).filter_map(|line| Some((line, field(line)?))) {
        let values = shared.0.iter_mut().find(|(other, _)| *other == name);
        all.push((name, values.is_none().then_some(line)));
        values.into_iter().for_each(|(_, values)| values.insert(0, value));
    }
    for (name, _) in &shared.0 {
        if !all.iter().any(|(known, line)| line.is_none() && known == name) {
            all.push((name, None));
        }
    }
    if is_sorted {
        all.sort_by_key(|(name, _)| (name.len(), *name));
    }
    for (name, line) in all {
        match line {
            Some(line) => merged.push_str(line),
            None => merged.extend([name, ":", &shared.merge(name), "\r\n"]),
        }
    }
}

impl<'a> Fields<'a> {
    fn of(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut fields: Vec<(&str, Vec<&str>)> = Vec::new();
        for (name, value) in pairs {
            match fields.iter_mut().find(|(known, _)| *known == name) {
                Some((_, values)) => values.push(value),
                None => fields.push((name, vec![value])),
            }
        }
        Self(fields)
    }

    fn get(&self, name: &str) -> &[&'a str] {
        self.0.iter().find(|(known, _)| *known == name).map_or(&[], |(_, values)| values)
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
                .0
                .iter()
                .map(|(name, _)| format!("{name}={}", parts.merge(name)))
                .collect::<Vec<_>>()
                .join(",");
        }
        let (digits, unit) = first.strip_suffix('%').map_or((*first, ""), |digits| (digits, "%"));
        if digits.parse::<f64>().is_err() {
            return (*values.iter().find(|value| !HEALTHY.contains(value)).unwrap_or(first)).to_owned();
        }
        let decimals = digits.split_once('.').map_or(0, |(_, decimals)| decimals.len());
        match self.merge_numbers(name).filter(|number| number.is_finite()) {
            // Formatting a whole number as a float takes ten times as long.
            Some(number) if decimals == 0 && number.fract() == 0.0 => format!("{}{unit}", number as i128),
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
            _ if is_percentile || GREATEST.contains(&name) => self.numbers(name).reduce(f64::max)?,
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
        let primary = "# Server\nexecutable:/a#b\n\n# Stats\nexpired_keys:1\nkeyspace_hits:2\n\n# Errorstats\n";
        let replica = "# Stats\r\nexpired_keys:5\r\nkeyspace_hits:3\r\n\r\n# Errorstats\r\nerrorstat_A:count=1\r\n";
        assert_eq!(
            merged([primary, &of_every_member(replica).replace('\r', "")]),
            primary.replace("hits:2", "hits:5") + "errorstat_A:count=1\n"
        );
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
