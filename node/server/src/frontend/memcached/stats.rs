//! The `stats` command: sums the `INFO` and `DBSIZE` replies that all primaries give this user, and reports them under
//! memcached's names. Replicas add their clients, and the reads that they have answered.

use std::collections::BTreeMap;

use ringmaster_engine::memcached::COUNTER_NAMES;
use ringmaster_engine::memcached::binary::{Response, Status};
use ringmaster_engine::parse_int;
use ringmaster_runtime::env::wall_now_ms;

use super::VERSION;
use super::replies::ReplyFormat;
use crate::frontend::adapter::{Adapter, Disconnect, Refusal, Values};
use crate::proxy::info::of_every_member;

/// Each statistic, and the `INFO` fields that it sums. If a name is listed twice, the first entry whose fields all
/// primaries report is used.
const STATS: &[(&str, &[&str])] = &[
    ("curr_connections", &["connected_clients"]),
    ("total_connections", &["total_connections_received"]),
    ("rejected_connections", &["rejected_connections"]),
    ("bytes_read", &["total_net_input_bytes"]),
    ("bytes_written", &["total_net_output_bytes"]),
    ("limit_maxbytes", &["maxmemory"]),
    ("bytes", &["used_memory"]),
    ("evictions", &["evicted_keys"]),
    ("reclaimed", &["expired_keys"]),
    ("cmd_touch", &["memcached_touch_hits", "memcached_touch_misses"]),
    ("cmd_get", &["memcached_get_hits", "memcached_get_misses"]),
    ("get_hits", &["memcached_get_hits"]),
    ("get_misses", &["memcached_get_misses"]),
    // During an upgrade, older primaries have only these.
    ("cmd_get", &["keyspace_hits", "keyspace_misses"]),
    ("get_hits", &["keyspace_hits"]),
    ("get_misses", &["keyspace_misses"]),
];

type Stats = Vec<(&'static str, String)>;

pub(super) async fn write(
    adapter: &mut Adapter,
    format: ReplyFormat,
    kind: &[u8],
    output: &mut Vec<u8>,
) -> Result<(), Disconnect> {
    let stats = match kind {
        b"" => general(adapter).await?,
        b"settings" => Ok(settings(adapter)),
        b"items" => items(adapter).await?,
        // There are no slab classes.
        b"slabs" | b"sizes" => Ok(Vec::new()),
        _ => {
            format.write(b"ERROR", Status::NotFound.into(), output);
            return Ok(());
        }
    };
    match stats {
        Ok(stats) => {
            for (name, value) in stats {
                let response = Response { key: name.as_bytes(), ..Status::Success.with_value(value.as_bytes()) };
                format.write(format!("STAT {name} {value}").as_bytes(), response, output);
            }
            format.write(b"END", Status::Success.into(), output);
        }
        Err(refusal) => format.refuse(refusal, output),
    }
    Ok(())
}

fn settings(adapter: &Adapter) -> Stats {
    let limits = adapter.thread.limits();
    vec![
        ("maxconns", limits.connections_max.to_string()),
        ("item_size_max", limits.argument_bytes_max.to_string()),
        ("cas_enabled", "yes".to_owned()),
        ("binding_protocol", "auto-negotiate".to_owned()),
    ]
}

/// Reports all keys as the items of slab class 1, for the clients that then list each class.
async fn items(adapter: &mut Adapter) -> Result<Result<Stats, Refusal<'_>>, Disconnect> {
    adapter.clear();
    let sizes = adapter.add(&[b"DBSIZE"]);
    adapter.complete().await?;
    let adapter = &*adapter;
    let size = |[size, ..]: Values<'_>| size.and_then(parse_int).unwrap_or(0);
    Ok(match sizes.map(|step| adapter.reply(step).map(size)).sum::<Result<i64, _>>() {
        Ok(0) => Ok(Vec::new()),
        // The age of the oldest item is unknown, but monitoring tools expect the field.
        Ok(count) => Ok(vec![("items:1:number", count.to_string()), ("items:1:age", "0".to_owned())]),
        Err(refusal) if refusal.code() == b"NOPERM" => Ok(Vec::new()),
        Err(refusal) => Err(refusal),
    })
}

async fn general(adapter: &mut Adapter) -> Result<Result<Stats, Refusal<'_>>, Disconnect> {
    adapter.clear();
    let sizes = adapter.add(&[b"DBSIZE"]);
    let info: [&[u8]; 6] = [b"INFO", b"clients", b"memory", b"stats", b"cpu", b"memcached"];
    let infos = adapter.add(&info);
    let of_replicas = adapter.add_for_replicas(&info);
    adapter.complete().await?;
    let adapter = &*adapter;
    let mut refusals = sizes.clone().chain(infos.clone()).filter_map(|step| adapter.reply(step).err());
    // Omit statistics that the user may not see. Fail on any other error, because a sum that lacks a shard would be
    // wrong.
    if let Some(refusal) = refusals.find(|refusal| refusal.code() != b"NOPERM") {
        return Ok(Err(refusal));
    }
    let text =
        |step| adapter.reply(step).ok().and_then(|[text, ..]| std::str::from_utf8(text?).ok()).unwrap_or_default();
    let mut stats = vec![
        ("pid", std::process::id().to_string()),
        ("uptime", (adapter.thread.shared.clock.now_ms() / 1_000).to_string()),
        ("time", (wall_now_ms() / 1_000).to_string()),
        ("version", VERSION.to_owned()),
        ("pointer_size", usize::BITS.to_string()),
        ("threads", adapter.thread.config.threads.to_string()),
    ];
    let items: Option<u64> = sizes.map(|step| text(step).parse::<u64>().ok()).sum();
    stats.extend(items.map(|items| ("curr_items", items.to_string())));
    let of_replicas: String = of_replicas.map(text).map(of_every_member).collect();
    stats.extend(merge(infos.map(text), &of_replicas, adapter.session.db.slot().is_some()));
    Ok(Ok(stats))
}

/// Computes the statistics from each primary's `INFO`, and from the lines that replicas add.
fn merge<'a>(
    infos: impl Iterator<Item = &'a str>,
    of_replicas: &'a str,
    is_on_one_shard: bool,
) -> BTreeMap<&'static str, String> {
    let fields_of = |info: &'a str| info.lines().filter_map(|line| line.split_once(':'));
    let infos: Vec<BTreeMap<_, _>> = infos.map(|info| fields_of(info).collect()).collect();
    let mut stats = BTreeMap::new();
    let mut add = |name: &'static str, fields: &[&str]| {
        // Some values must not be summed: every shard counts each flush, and every shard reports the whole limit of a
        // single-shard bucket.
        let is_repeated = name == "cmd_flush" || name == "limit_maxbytes" && is_on_one_shard;
        let combine = if is_repeated { u64::max } else { u64::saturating_add };
        let added = fields_of(of_replicas).filter(|(field, _)| fields.contains(field)).map(|(_, value)| Some(value));
        let mut values =
            infos.iter().flat_map(|info| fields.iter().map(|field| info.get(*field).copied())).chain(added);
        if let Some(total) = values.try_fold(0, |total, value| Some(combine(total, value?.parse().ok()?))) {
            stats.entry(name).or_insert(total.to_string());
        }
    };
    STATS.iter().for_each(|(name, fields)| add(name, fields));
    COUNTER_NAMES.iter().for_each(|name| add(name, &[&format!("memcached_{name}")]));
    for (name, field) in [("rusage_user", "used_cpu_user"), ("rusage_system", "used_cpu_sys")] {
        let seconds: Option<f64> = infos.iter().map(|info| info.get(field)?.parse::<f64>().ok()).sum();
        stats.extend(seconds.map(|seconds| (name, format!("{seconds:.6}"))));
    }
    stats
}
