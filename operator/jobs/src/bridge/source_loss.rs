//! Prevents a source that has lost data from erasing our copy, which may be the last one.
//!
//! A full copy may overwrite ours only if the source provably continues the data that we copied, or if the user has
//! accepted that source. Key counts prove nothing, because applications refill a source that has restarted.

use std::sync::Arc;

use ringmaster_engine::SourcePosition;
use ringmaster_plan::names::ANNOTATION_ACCEPT_EMPTY;
use ringmaster_ring::SlotRange;
use ringmaster_source::{Source, SourceShard};

use super::Bridge;
use super::server::Info;
use super::sink::{self, Sink};
use crate::backup::Failure;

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

/// Fails if the source's `shard` may have lost data that our copy has. Otherwise returns the `INFO` of its primary. Call
/// it before a full copy replaces the shard's slots.
pub(super) async fn check_source(bridge: &Arc<Bridge>, source: &Source, shard: &SourceShard) -> Result<Info, Failure> {
    let sinks = Sink::open_all(bridge, &shard.slots).await?;
    let server = primary_info(source, &shard.primary).await?;
    let id = server.ringmaster_history().or(server.text("run_id")).unwrap_or("unknown");
    if bridge.ring().settings.following.as_ref().is_none_or(|following| following.wanted.accepts(id)) {
        return Ok(server);
    }
    let held = sinks.iter().filter(|sink| sink.initial.keys > 0).flat_map(|sink| &sink.initial.positions);
    let mut at_risk: Vec<&SourcePosition> = held
        .filter(|at| !SlotRange::intersection(&at.slots, &shard.slots).is_empty() && !continues(&server, at))
        .collect();
    if !at_risk.is_empty() && !server.is_ringmaster() {
        // If the process that we copied from is still a primary, it has migrated these slots.
        for other in source.discover().await?.shards {
            let other = primary_info(source, &other.primary).await?;
            at_risk.retain(|at| other.text("run_id") != Some(&at.server));
        }
    }
    if at_risk.is_empty() {
        return Ok(server);
    }
    let our_keys: u64 = sinks.iter().map(|sink| sink.initial.keys).sum();
    let message = format!(
        "the source at {} may have lost data, as in a restart. Our copy of {our_keys} keys is kept. To serve it, run \
         cut-over --source-lost. To replace it with the source's data, annotate the CacheCluster with \
         {ANNOTATION_ACCEPT_EMPTY}={id}",
        shard.primary
    );
    Err(Failure::new(REWOUND, message))
}

/// Whether the server's data descends from the data that we copied up to the position `at`.
fn continues(server: &Info, at: &SourcePosition) -> bool {
    if server.is_ringmaster() {
        // At its proxy port, a Ringmaster shows the `run_id` of one shard, whatever has happened to the others.
        return server.ringmaster_history() == Some(&at.history);
    }
    let is_same_process = server.text("run_id") == Some(&at.server);
    let has_history = |field| server.text(field) == Some(&at.history);
    // A promoted replica may lack the last writes, but a failover must not stop the migration.
    let is_promoted = !server.was_never_replica() && (has_history("master_replid") || has_history("master_replid2"));
    let has_loaded_our_writes = has_history("master_replid2")
        && at.written != sink::SCANNED
        && server.number("second_repl_offset").is_some_and(|next| at.written < next);
    is_same_process || is_promoted || has_loaded_our_writes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_continued_by(fields: &str, written: u64) -> bool {
        let at = SourcePosition { history: "old".into(), server: "a".into(), written, ..SourcePosition::default() };
        continues(&Info::new(fields.replace(' ', "\r\n").as_bytes()), &at)
    }

    #[test]
    fn a_restarted_server_continues_only_from_a_snapshot_with_all_our_writes() {
        let restarted = "run_id:b total_net_repl_input_bytes:0 master_replid:new";
        let loaded = format!("{restarted} master_replid2:old second_repl_offset:101");
        assert!(is_continued_by(&loaded, 100));
        assert!(!is_continued_by(&loaded, 101));
        assert!(!is_continued_by(&loaded, sink::SCANNED));
        assert!(!is_continued_by(&format!("{restarted} db0:keys=1000000"), 100));
    }

    #[test]
    fn the_same_process_and_its_promoted_replica_continue() {
        assert!(is_continued_by("run_id:a master_replid:new", 100));
        let promoted = "run_id:b total_net_repl_input_bytes:9 second_repl_offset:1";
        assert!(is_continued_by(&format!("{promoted} master_replid2:old"), 100));
        assert!(!is_continued_by(&format!("{promoted} master_replid2:emptied"), 100));
    }

    #[test]
    fn a_ringmaster_continues_until_any_of_its_shards_loses_data() {
        assert!(is_continued_by("ringmaster_version:1 run_id:b ringmaster_history:old", sink::SCANNED));
        assert!(!is_continued_by("ringmaster_version:1 run_id:a ringmaster_history:new", sink::SCANNED));
        assert!(!is_continued_by("ringmaster_version:1 run_id:a master_replid:old", sink::SCANNED));
    }
}
