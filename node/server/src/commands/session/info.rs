//! The INFO command, with one function per section.
//!
//! Dashboards and exporters read many fields without checking that they exist. So a field about something that cannot
//! happen here has the value that Redis reports when it has never happened.

use std::fmt::{Display, Write as _};
use std::sync::atomic::Ordering;

use ringmaster_engine::{AwaitedKeys, ReplyBuf};
use ringmaster_ring::{CompressionUse, Database};
use ringmaster_runtime::memory::defrag;

use super::{Call, client_filter, replication};
use crate::proxy::info::is_selected;
use crate::state::pubsub::Kind;
use crate::state::stats::human;
use crate::state::{REDIS_VERSION, config, process};

/// Appends a section's lines to the text.
type Section = fn(&Call<'_>, &mut Lines);

/// The sections in their order, and whether they are shown when none is named.
const SECTIONS: [(&str, &str, bool, Section); 14] = [
    ("server", "Server", true, server),
    ("clients", "Clients", true, clients),
    ("memory", "Memory", true, memory),
    ("persistence", "Persistence", true, super::persistence::section),
    ("stats", "Stats", true, stats),
    ("replication", "Replication", true, |call, lines| replication::section(call, &mut lines.0)),
    ("cpu", "CPU", true, cpu),
    ("modules", "Modules", true, |_, _| {}),
    ("commandstats", "Commandstats", false, commandstats),
    ("errorstats", "Errorstats", true, errorstats),
    ("latencystats", "Latencystats", false, latencystats),
    ("memcached", "Memcached", false, memcached),
    ("cluster", "Cluster", true, cluster),
    ("keyspace", "Keyspace", true, keyspace),
];

/// The sections for a bucket's clients, which reveal nothing about the activity of other tenants.
const BUCKET_SECTIONS: [(&str, &str, bool, Section); 9] = [
    ("server", "Server", true, server),
    ("clients", "Clients", true, connected_clients),
    ("memory", "Memory", true, bucket_memory),
    ("persistence", "Persistence", true, |call, lines| lines.add("loading", u8::from(call.topology().is_none()))),
    ("stats", "Stats", true, bucket_stats),
    ("replication", "Replication", true, |call, lines| {
        lines.add("role", if call.is_master() { "master" } else { "slave" })
    }),
    ("memcached", "Memcached", false, memcached),
    ("cluster", "Cluster", true, cluster),
    ("keyspace", "Keyspace", true, keyspace),
];

#[derive(Default)]
pub(super) struct Lines(String);

impl Lines {
    pub(super) fn add(&mut self, name: &str, value: impl Display) {
        self.0.push_str(name);
        self.0.push(':');
        // Writing to a string does not fail.
        let _ = write!(self.0, "{value}");
        self.0.push_str("\r\n");
    }

    /// Like [`Self::add`], in half the time.
    pub(super) fn add_count(&mut self, name: &str, count: impl itoa::Integer) {
        self.0.extend([name, ":", itoa::Buffer::new().format(count), "\r\n"]);
    }

    /// Adds the same value under each of the space-separated `names`.
    pub(super) fn add_all(&mut self, value: impl Display, names: &str) {
        let value = value.to_string();
        names.split_ascii_whitespace().for_each(|name| self.0.extend([name, ":", &value, "\r\n"]));
    }

    /// Adds a byte count, and its human-readable form as `<name>_human`.
    fn add_bytes(&mut self, name: &str, bytes: u64) {
        self.add_count(name, bytes);
        self.0.extend([name, "_human:", &human(bytes), "\r\n"]);
    }

    fn add_compression(&mut self, used: CompressionUse) {
        let CompressionUse { values, plain_bytes, stored_bytes, dictionaries, dictionary_bytes } = used;
        self.add("compressed_values", values);
        self.add("compressed_plain_bytes", plain_bytes);
        self.add("compressed_stored_bytes", stored_bytes);
        self.add("compression_dictionaries", dictionaries);
        self.add("compression_dictionary_bytes", dictionary_bytes);
    }

    fn add_peak(&mut self, used_bytes: u64, peak_bytes: u64) {
        self.add_bytes("used_memory_peak", peak_bytes);
        self.add("used_memory_peak_perc", format_args!("{:.2}%", percent(used_bytes, peak_bytes)));
    }
}

/// `INFO [section…]`, where `all`, `everything` and `default` each select several sections.
pub(super) fn info(call: &Call<'_>, reply: &mut ReplyBuf) {
    let requested = call.args_from(1);
    let mut lines = Lines(String::with_capacity(8 << 10));
    let sections: &[_] = if call.session.identity.bucket().is_some() { &BUCKET_SECTIONS } else { &SECTIONS };
    for &(name, title, by_default, section) in sections {
        if is_selected(requested, name, by_default) {
            if !lines.0.is_empty() {
                lines.0.push_str("\r\n");
            }
            lines.0.extend(["# ", title, "\r\n"]);
            section(call, &mut lines);
        }
    }
    if requested.first().is_some_and(|name| name.eq_ignore_ascii_case(b"follow"))
        && call.session.identity.bucket().is_none()
    {
        follow(call, &mut lines);
    }
    reply.verbatim("txt", lines.0.as_bytes());
}

/// `INFO follow [TOKEN]`, for the bridge of a cluster that migrates from this one. Like any `INFO` at the proxy port,
/// it reaches every primary. Each primary publishes TOKEN after its earlier keyspace notifications, and the merged
/// reply says how many primaries did.
fn follow(call: &Call<'_>, lines: &mut Lines) {
    let shared = call.shared();
    let Some(ring) = shared.ring() else { return };
    lines.0.push_str("# Follow\r\n");
    lines.add("primaries", 1);
    lines.add("buckets", ring.buckets.buckets.keys().map(|name| format!("{name} ")).collect::<String>());
    call.args_from(2).iter().take(1).for_each(|token| shared.send_barrier(token));
}

fn server(call: &Call<'_>, lines: &mut Lines) {
    let shared = call.shared();
    let config = &call.thread.config;
    let uptime_s = shared.clock.now_ms() / 1_000;
    lines.add("redis_version", REDIS_VERSION);
    lines.add("server_name", "ringmaster");
    lines.add("ringmaster_version", env!("CARGO_PKG_VERSION"));
    if let Some(history) = history(call) {
        lines.add(ringmaster_source::HISTORY_FIELD, history);
    }
    lines.add("redis_git_sha1", "00000000");
    lines.add_all(0, "redis_git_dirty redis_build_id");
    lines.add("redis_mode", if call.is_cluster_client() { "cluster" } else { "standalone" });
    lines.add("os", &*process::SYSTEM);
    lines.add("arch_bits", usize::BITS);
    lines.add("multiplexing_api", "epoll");
    lines.add("process_id", std::process::id());
    lines.add("process_supervised", "no");
    // 40 characters, as in Redis. It changes whenever the process restarts.
    lines.add("run_id", format_args!("{:0>40}", shared.holder.boot.to_string()));
    lines.add("tcp_port", config.client_port);
    lines.add("server_time_usec", ringmaster_runtime::env::wall_now_us());
    lines.add("uptime_in_seconds", uptime_s);
    lines.add("uptime_in_days", uptime_s / 86_400);
    lines.add_all(10, "hz configured_hz");
    // Unix seconds, truncated to 24 bits.
    lines.add("lru_clock", call.wall.0 / 1_000 % (1 << 24));
    lines.add("executable", &*process::EXECUTABLE);
    lines.add("config_file", "");
    lines.add("io_threads_active", config.threads);
    lines.add("availability_zone", config::availability_zone(shared).replace(['\r', '\n'], " "));
}

/// Identifies the cluster's data until any shard loses an acknowledged write.
fn history(call: &Call<'_>) -> Option<String> {
    let ring = call.shared().ring().filter(|ring| ring.has(ringmaster_ring::Feature::FollowedExactly))?;
    // All standalone servers have the same cluster ID.
    if call.thread.config.is_standalone {
        return Some(call.shared().holder.boot.to_string());
    }
    let losses: u64 = ring.shards.values().map(|it| u64::from(it.losses) + u64::from(it.disks.tails_lost)).sum();
    Some(format!("{}-{}-{losses}", ring.cluster, ring.generation.0))
}

fn connected_clients(call: &Call<'_>, lines: &mut Lines) {
    lines.add("connected_clients", client_filter::visible(call).len());
}

fn clients(call: &Call<'_>, lines: &mut Lines) {
    let shared = call.shared();
    let clients = shared.registry.totals();
    connected_clients(call, lines);
    lines.add_count("cluster_connections", 0);
    lines.add_count("maxclients", call.thread.limits().connections_max);
    lines.add_count("client_recent_max_input_buffer", clients.largest_query_bytes);
    lines.add_count("client_recent_max_output_buffer", clients.largest_reply_bytes);
    lines.add_count("blocked_clients", clients.blocked);
    lines.add_count("tracking_clients", shared.tracking.clients());
    lines.add_count("pubsub_clients", clients.subscribers);
    lines.add_count("watching_clients", clients.watching);
    lines.add_count("clients_in_timeout_table", clients.awaiting_timeout);
    lines.add_count("total_watched_keys", clients.watched_keys);
    let (actions, left_ms) = shared.pause.status(shared.clock.ms_of(call.now));
    lines.add("paused_reason", if left_ms > 0 { "client_pause" } else { "none" });
    lines.add("paused_actions", actions);
    lines.add_count("paused_timeout_milliseconds", left_ms);
    // Counting these keys locks every lane, and a calling script holds some.
    if !call.session.request.holds_lanes {
        let keys = if clients.awaiting_data > 0 { shared.engine.lanes.awaited_keys() } else { AwaitedKeys::default() };
        lines.add_count("total_blocking_keys", keys.all);
        lines.add_count("total_blocking_keys_on_nokey", keys.by_group_readers);
    }
}

fn memory(call: &Call<'_>, lines: &mut Lines) {
    let shared = call.shared();
    let engine = &call.shared().engine;
    let used = engine.used_bytes();
    let limit = engine.limits.maxmemory_bytes();
    let peak = shared.memory.sample_peak(shared.engine.used_bytes());
    let resident = ringmaster_runtime::memory::resident_bytes().unwrap_or(used);
    let (scripts, script_bytes) = engine.script_caches.size();
    lines.add_bytes("used_memory", used);
    lines.add_bytes("used_memory_rss", resident);
    lines.add_peak(used, peak);
    // The overhead is the memory at startup, plus the buffers for clients and replicas.
    let backlog = engine.log().lag_after(engine.log().kept_after()).lacks_bytes as u64;
    let startup = shared.memory.startup_bytes;
    let clients = shared.registry.memory_bytes() as u64;
    let overhead = startup.saturating_add(clients).saturating_add(backlog);
    let accounted = used.saturating_add(overhead);
    lines.add_count("used_memory_overhead", overhead);
    lines.add_count("used_memory_startup", startup);
    lines.add_count("used_memory_dataset", used);
    lines.add("used_memory_dataset_perc", format_args!("{:.2}%", percent(used, used)));
    let defrag = defrag::stats();
    lines.add_count("allocator_allocated", used);
    lines.add_count("allocator_active", used.saturating_add(defrag.fragmented_bytes));
    lines.add_count("allocator_resident", resident);
    lines.add_bytes("total_system_memory", *process::SYSTEM_BYTES);
    lines.add_bytes("used_memory_lua", shared.registry.totals().script_bytes as u64);
    lines.add_bytes("used_memory_scripts", script_bytes as u64);
    lines.add_compression(engine.compression.usage().into_values().sum());
    lines.add_count("number_of_cached_scripts", scripts);
    lines.add_bytes("maxmemory", limit);
    lines.add("maxmemory_policy", engine.limits.eviction());
    let unaccounted = resident.saturating_sub(accounted);
    let fragmentation = percent(used.saturating_add(defrag.fragmented_bytes), used) / 100.0;
    lines.add("allocator_frag_ratio", format_args!("{fragmentation:.2}"));
    lines.add_count("allocator_frag_bytes", defrag.fragmented_bytes);
    lines.add_all(
        format_args!("{:.2}", percent(resident, accounted) / 100.0),
        "allocator_rss_ratio mem_fragmentation_ratio",
    );
    lines.add_all(unaccounted, "allocator_rss_bytes mem_fragmentation_bytes");
    lines.add("rss_overhead_ratio", "1.00");
    lines.add_all(0, "rss_overhead_bytes mem_not_counted_for_evict");
    lines.add_all(0, "mem_clients_slaves mem_cluster_links mem_aof_buffer");
    lines.add_count("mem_clients_normal", clients);
    lines.add_count("mem_replication_backlog", backlog);
    lines.add("mem_allocator", "mimalloc");
    lines.add_count("active_defrag_running", u8::from(defrag.is_running));
    lines.add_count("memory_pressure", ringmaster_runtime::memory::level());
}

fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 { 100.0 } else { part as f64 * 100.0 / whole as f64 }
}

fn stats(call: &Call<'_>, lines: &mut Lines) {
    let shared = call.shared();
    let engine = &call.shared().engine;
    let totals = shared.stats.totals();
    let rates = &shared.rates;
    let kbps = |bytes: &std::sync::atomic::AtomicU64| format!("{:.2}", bytes.load(Ordering::Relaxed) as f64 / 1_024.0);
    lines.add_count("total_connections_received", totals.connections_accepted);
    lines.add_count("total_commands_processed", totals.commands);
    lines.add_count("instantaneous_ops_per_sec", rates.commands.load(Ordering::Relaxed));
    lines.add_count("total_net_input_bytes", totals.bytes_read);
    lines.add_count("total_net_output_bytes", totals.bytes_written);
    lines.add("instantaneous_input_kbps", kbps(&rates.bytes_read));
    lines.add("instantaneous_output_kbps", kbps(&rates.bytes_written));
    lines.add_count("rejected_connections", totals.connections_refused);
    lines.add_count("expired_keys", engine.removals.expired_keys());
    lines.add_count("expired_fields", engine.removals.expired_fields());
    lines.add("expired_stale_perc", "0.00");
    lines.add_all(0, "expired_time_cap_reached_count expire_cycle_cpu_milliseconds");
    let refills = engine.refills.counts();
    lines.add_count("refill_keys", refills.keys);
    lines.add_count("refill_tokens", refills.issued);
    lines.add_count("refills_refused", refills.refused);
    lines.add_count("evicted_keys", engine.removals.evicted_keys());
    lines.add_count("evicted_clients", shared.registry.evicted());
    lines.add_all(0, "evicted_scripts total_eviction_exceeded_time current_eviction_exceeded_time");
    lines.add_count("keyspace_hits", totals.keyspace_hits);
    lines.add_count("keyspace_misses", totals.keyspace_misses);
    lines.add_count("pubsub_channels", shared.pubsub.count(Kind::Channel));
    lines.add_count("pubsub_patterns", shared.pubsub.count(Kind::Pattern));
    lines.add_count("pubsubshard_channels", shared.pubsub.count(Kind::ShardChannel));
    let tracked = shared.tracking.totals();
    lines.add_count("tracking_total_keys", tracked.keys);
    lines.add_count("tracking_total_items", tracked.items);
    lines.add_count("tracking_total_prefixes", tracked.prefixes);
    lines.add_all(
        0,
        "latest_fork_usec total_forks migrate_cached_sockets slave_expires_tracked_keys active_defrag_misses \
         active_defrag_key_hits active_defrag_key_misses unexpected_error_replies",
    );
    lines.add_count("active_defrag_hits", defrag::stats().moved);
    lines.add_count("total_error_replies", totals.errors);
    lines.add_count("acl_access_denied_auth", totals.auth_failures);
    lines.add_count("acl_access_denied_cmd", shared.stats.denials("command"));
    lines.add_count("acl_access_denied_key", shared.stats.denials("key"));
    lines.add_count("acl_access_denied_channel", shared.stats.denials("channel"));
    lines.add_count("acl_access_denied_db", shared.stats.denials("database"));
    lines.add_count("client_output_buffer_limit_disconnections", totals.slow_readers);
    // Fields that only Ringmaster has.
    lines.add_count("moved_replies", totals.moved);
    lines.add_count("replica_reads", totals.replica_reads);
    lines.add_count("parked_requests", totals.parked);
    lines.add_count("rerun_reads", totals.rerun);
    lines.add_count("unanswerable_connections", totals.unanswerable);
    lines.add_count("protocol_errors", totals.protocol_errors);
}

fn memcached(call: &Call<'_>, lines: &mut Lines) {
    for (name, count) in call.shared().engine.buckets.memcached_counts(call.session.db) {
        lines.add(&format!("memcached_{name}"), count);
    }
}

fn cpu(_: &Call<'_>, lines: &mut Lines) {
    let used = process::cpu_times().unwrap_or_default();
    lines.add("used_cpu_sys", format_args!("{:.6}", used.system_s));
    lines.add("used_cpu_user", format_args!("{:.6}", used.user_s));
    lines.add_all("0.000000", "used_cpu_sys_children used_cpu_user_children");
}

fn commandstats(call: &Call<'_>, lines: &mut Lines) {
    for command in call.shared().stats.by_subcommand() {
        let per_call = command.execution_us as f64 / command.calls.max(1) as f64;
        let of_command = format_args!(
            "calls={},usec={},usec_per_call={per_call:.2},rejected_calls={},failed_calls={}",
            command.calls, command.execution_us, command.rejected, command.failed
        )
        .to_string();
        lines.add(&format!("cmdstat_{}", command.name), of_command);
    }
}

fn errorstats(call: &Call<'_>, lines: &mut Lines) {
    for (code, count) in call.shared().stats.errors() {
        lines.add(&format!("errorstat_{code}"), format_args!("count={count}"));
    }
}

fn latencystats(call: &Call<'_>, lines: &mut Lines) {
    if !call.shared().stored_settings.tracks_latency() {
        return;
    }
    let percentiles = call.shared().stored_settings.percentiles();
    for command in call.shared().stats.by_subcommand().iter().filter(|command| command.times.sum() > 0) {
        let times = percentiles.iter().map(|p| format!("p{p}={}.000", command.times.percentile(*p)));
        lines.add(&format!("latency_percentiles_usec_{}", command.name), times.collect::<Vec<_>>().join(","));
    }
}

fn cluster(call: &Call<'_>, lines: &mut Lines) {
    lines.add("cluster_enabled", u8::from(call.is_cluster_client()));
}

fn keyspace(call: &Call<'_>, lines: &mut Lines) {
    let engine = &call.shared().engine;
    if call.session.request.holds_lanes {
        // Counting keys locks every lane, and the calling script holds some.
        return;
    }
    for (db, keys) in engine.sibling_sizes(call.session.db).into_iter().filter(|(_, keys)| *keys > 0) {
        database(call, &format!("db{}", db.number()), (db, keys), lines);
    }
}

/// Adds the keyspace line of a database.
fn database(call: &Call<'_>, name: &str, (db, keys): (Database, u64), lines: &mut Lines) {
    let engine = &call.shared().engine;
    // Other clients may write between the two counts, so cap the second.
    let expires = engine.volatile_count_in(db).min(keys);
    let mean_ms = if expires > 0 { engine.mean_ttl_ms(db, call.wall) } else { 0 };
    lines.add(name, format_args!("keys={keys},expires={expires},avg_ttl={mean_ms}"));
}

fn bucket_stats(call: &Call<'_>, lines: &mut Lines) {
    let Some(bucket) = call.session.db.bucket() else { return };
    let lookups = call.shared().stats.lookups_of_bucket(bucket);
    lines.add("keyspace_hits", lookups.hits);
    lines.add("keyspace_misses", lookups.misses);
}

fn bucket_memory(call: &Call<'_>, lines: &mut Lines) {
    let engine = &call.shared().engine;
    let db = call.session.db;
    let used = engine.bucket_use(db.account()).bytes;
    lines.add_bytes("used_memory", used);
    lines.add_peak(used, call.shared().memory.sample_bucket_peak(db.account(), used));
    lines.add_bytes("maxmemory", engine.bucket_bytes_max(db) as u64);
    lines.add("maxmemory_policy", engine.bucket_eviction(db));
    lines.add_compression(engine.compression.usage().remove(&db.account()).unwrap_or_default());
}
