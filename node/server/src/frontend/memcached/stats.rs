//! `stats`: what all primaries tell this user in `INFO` and `DBSIZE`, summed up and under memcached's names.

use std::fmt::Display;

use ringmaster_runtime::env::wall_now_ms;

use super::VERSION;
use super::replies::{write_line, write_refusal};
use crate::frontend::adapter::{Adapter, Closed};

/// Each figure, and the fields of `INFO` that it is the sum of.
const FIGURES: [(&str, &[&str]); 12] = [
    ("curr_connections", &["connected_clients"]),
    ("total_connections", &["total_connections_received"]),
    ("rejected_connections", &["rejected_connections"]),
    ("cmd_get", &["keyspace_hits", "keyspace_misses"]),
    ("get_hits", &["keyspace_hits"]),
    ("get_misses", &["keyspace_misses"]),
    ("bytes_read", &["total_net_input_bytes"]),
    ("bytes_written", &["total_net_output_bytes"]),
    ("limit_maxbytes", &["maxmemory"]),
    ("bytes", &["used_memory"]),
    ("evictions", &["evicted_keys"]),
    ("reclaimed", &["expired_keys"]),
];

pub(super) async fn write(adapter: &mut Adapter, kind: Option<&[u8]>, output: &mut Vec<u8>) -> Result<(), Closed> {
    match kind {
        None => return general(adapter, output).await,
        Some(b"settings") => {
            let limits = adapter.thread.limits();
            stat("maxconns", limits.connections_max, output);
            stat("item_size_max", limits.argument_bytes_max, output);
            stat("cas_enabled", "yes", output);
            stat("binding_protocol", "ascii", output);
            write_line(b"END", output);
        }
        // There are no slabs.
        Some(b"items" | b"slabs" | b"sizes") => write_line(b"END", output),
        Some(_) => write_line(b"ERROR", output),
    }
    Ok(())
}

async fn general(adapter: &mut Adapter, output: &mut Vec<u8>) -> Result<(), Closed> {
    adapter.clear();
    let sizes = adapter.add_for_all_shards(&[b"DBSIZE"]);
    let infos = adapter.add_for_all_shards(&[b"INFO", b"clients", b"memory", b"stats"]);
    adapter.settle().await?;
    let mut refusals = sizes.clone().chain(infos.clone()).filter_map(|step| adapter.reply(step).err());
    // What the user may not see is left out. A sum that lacks a shard would be wrong.
    if let Some(refusal) = refusals.find(|refusal| refusal.code() != b"NOPERM") {
        write_refusal(refusal, output);
        return Ok(());
    }
    let text = |step| adapter.reply(step).ok().and_then(|[text, ..]| std::str::from_utf8(text?).ok());
    stat("pid", std::process::id(), output);
    stat("uptime", adapter.thread.shared.uptime_ms() / 1_000, output);
    stat("time", wall_now_ms() / 1_000, output);
    stat("version", VERSION, output);
    stat("pointer_size", usize::BITS, output);
    stat("threads", adapter.thread.config.threads, output);
    let mut sum = |name, numbers: &mut dyn Iterator<Item = &str>| {
        if let Some(sum) = numbers.filter_map(|number| number.parse().ok()).reduce(u64::saturating_add) {
            stat(name, sum, output);
        }
    };
    sum("curr_items", &mut sizes.filter_map(text));
    for (name, fields) in FIGURES {
        let lines = infos.clone().filter_map(text).flat_map(str::lines).filter_map(|line| line.split_once(':'));
        sum(name, &mut lines.filter(|(field, _)| fields.contains(field)).map(|(_, number)| number));
    }
    write_line(b"END", output);
    Ok(())
}

fn stat(name: &str, value: impl Display, output: &mut Vec<u8>) {
    write_line(format!("STAT {name} {value}").as_bytes(), output);
}
