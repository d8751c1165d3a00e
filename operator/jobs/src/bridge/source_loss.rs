//! Prevents a source that has lost its data from erasing our copy, which may be the last one.

use std::sync::Arc;

use ringmaster_engine::{FollowSteps, SourcePosition};
use ringmaster_source::{Source, SourceShard};

use super::Bridge;
use super::server::Info;
use super::sink::{self, Sink};
use crate::backup::Failure;

pub(super) const EMPTY: &str = "SourceEmpty";
pub(super) const REWOUND: &str = "SourceRewound";

/// Reads a server's `INFO`. Fails unless it is a primary that has loaded its data.
pub(super) async fn primary_info(source: &Source, address: &str) -> Result<Info, Failure> {
    let why = match Info::read(&source.connect(address).await?, &["ALL"]).await? {
        info if info.number("loading") == Some(1) => "is loading its data",
        info if info.text("role") == Some("slave") => "is no longer a primary",
        info => return Ok(info),
    };
    Err(Failure::new("SourceUnreachable", format!("the source at {address} {why}")))
}

/// Fails if the source's `shard` has lost data that our copy has. Otherwise returns the `INFO` of its primary. Call it
/// before a full copy replaces the shard's slots.
pub(super) async fn check_source(bridge: &Arc<Bridge>, source: &Source, shard: &SourceShard) -> Result<Info, Failure> {
    let sinks = Sink::open_all(bridge, &shard.slots).await?;
    let server = primary_info(source, &shard.primary).await?;
    let id = server.text("run_id").unwrap_or("unknown").to_owned();
    let our_keys: u64 = sinks.iter().map(|sink| sink.initial.keys).sum();
    let ring = bridge.ring();
    if our_keys == 0 || ring.settings.following.as_ref().is_none_or(|following| following.wanted.accepts(&id)) {
        return Ok(server);
    }
    let mut held = Vec::new();
    for sink in &sinks {
        let parts = sink
            .initial
            .positions
            .iter()
            .filter_map(|at| at.narrowed(&ringmaster_replay::intersection(&at.slots, &shard.slots)));
        held.extend(parts.filter(|at| !at.slots.is_empty()).map(|at| (sink.shard, at)));
    }
    let positions: Vec<&SourcePosition> = held.iter().map(|(_, at)| at).collect();
    let is_rewound = positions.iter().any(|at| is_rewound(&server, at));
    let must_keep = is_rewound || positions.iter().any(|at| at.empty_server == id);
    let is_restarted =
        server.was_never_replica() && positions.iter().any(|at| !at.server.is_empty() && at.server != id);
    if !must_keep && !has_lost_data(source, shard, &server, positions, our_keys).await? {
        if is_restarted {
            bridge.warn(format!(
                "The source at {} has restarted with {} keys, which replace our copy of {our_keys}. Writes that it had not saved are lost.",
                shard.primary,
                server.keys()
            ));
        }
        return Ok(server);
    }
    // Store the decision in our shards, so that it survives a restart of the bridge and writes that refill the source.
    for (shard, from) in held {
        let to = SourcePosition { empty_server: id.clone(), ..from.clone() };
        sink::send(bridge, shard, FollowSteps::default().into_piece(Some(&from), &to)).await?;
    }
    let (reason, how) = match is_rewound {
        true => (REWOUND, "from an older snapshot"),
        false => (EMPTY, "without its data, or without most of it"),
    };
    let message = format!(
        "the source at {} has restarted {how}. Our copy of {our_keys} keys is kept. To serve it, run cut-over \
         --source-lost. Otherwise restore the source; or, to erase our copy, annotate the CacheCluster with \
         ringmaster.dev/accept-empty={id}",
        shard.primary
    );
    Err(Failure::new(reason, message))
}

/// Whether a server has loaded a snapshot of the replication history that we follow, but without some writes that we
/// have. A promoted replica may lack writes too, but is excluded because a failover must not stop the migration.
fn is_rewound(server: &Info, at: &SourcePosition) -> bool {
    server.was_never_replica()
        && server.text("master_replid2") == Some(&at.history)
        && at.written != sink::SCANNED
        && server.number("second_repl_offset").is_some_and(|next| at.written >= next)
}

async fn has_lost_data(
    source: &Source,
    shard: &SourceShard,
    server: &Info,
    mut held: Vec<&SourcePosition>,
    our_keys: u64,
) -> Result<bool, Failure> {
    let has_few_keys = server.keys().saturating_mul(2) < our_keys;
    if server.is_ringmaster() && has_lost_a_shard(server, our_keys) {
        return Ok(true);
    }
    held.retain(|at| !at.server.is_empty());
    if held.is_empty() {
        return Ok(has_few_keys);
    }
    // If the process that we copied from is still a primary, it has deleted or migrated its keys on purpose.
    held.retain(|at| server.text("run_id") != Some(&at.server));
    for other in source.discover().await?.shards {
        if !held.is_empty() && other.primary != shard.primary {
            let other = primary_info(source, &other.primary).await?;
            held.retain(|at| other.text("run_id") != Some(&at.server));
        }
    }
    let histories = ["master_replid", "master_replid2"].map(|field| server.text(field));
    Ok(held.iter().any(|at| has_few_keys || started_empty(server) && !histories.contains(&Some(&at.history))))
}

/// Detects a loss from the key count. At its proxy port, a Ringmaster looks like one process, even after one of its
/// shards has restarted empty.
fn has_lost_a_shard(server: &Info, our_keys: u64) -> bool {
    const MISSING_KEYS_MIN: u64 = 100;
    let has_flushed = server.calls().any(|(command, _)| command.starts_with("flush"));
    !has_flushed && our_keys.saturating_sub(server.keys()) > MISSING_KEYS_MIN.max(our_keys / 10)
}

/// Whether a server started without data, however many keys clients have written since.
fn started_empty(server: &Info) -> bool {
    // A new node of a Redis Cluster starts empty too, but imports its keys from another node.
    let has_imported = server.calls().any(|(command, _)| matches!(command, "restore-asking" | "cluster|syncslots"));
    // `rdb_last_load_keys_loaded` does not count the commands of an append-only file.
    server.number("rdb_last_load_keys_loaded") == Some(0)
        && server.number("aof_enabled") == Some(0)
        && !has_imported
        && !server.is_ringmaster()
}
