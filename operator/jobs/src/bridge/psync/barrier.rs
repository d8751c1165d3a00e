//! Answers barrier requests: proves that our shards have committed every write that the source had acknowledged at a
//! given moment.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use redis::cmd;
use ringmaster_engine::{SourcePosition, SourceState};
use ringmaster_ring::{ShardId, SlotRange};
use ringmaster_source::Connection;

use super::Follower;
use super::stream::{ReplicationStream, SourceOffset, StreamStatus};
use crate::backup::Failure;
use crate::bridge::server::Info;
use crate::bridge::{Barrier, Bridge, Purpose, sink};

const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn answer(follower: Arc<Follower>, streams: Vec<Arc<ReplicationStream>>, request: Barrier) {
    let Barrier { purpose, repairs, mut reached } = request;
    for stream in &streams {
        let own = repairs.iter().filter(|key| stream.shard.has_key(&key.name)).cloned();
        stream.status.send_modify(|status| status.repairs.extend(own));
    }
    let proof = tokio::select! {
        proof = prove(&follower, &streams, purpose == Purpose::Exact) => proof,
        () = reached.closed() => return,
    };
    match proof {
        Ok(()) => _ = reached.send(()),
        Err(failure) => tracing::debug!(%failure, "the copy has not caught up"),
    }
}

async fn prove(follower: &Follower, streams: &[Arc<ReplicationStream>], is_exact: bool) -> Result<(), Failure> {
    // Check the topology too, because after a failover the old primary still reports its role for some seconds.
    let is_current = async {
        let shards = if is_exact { follower.source.discover().await?.shards } else { Vec::new() };
        require(
            shards.iter().all(|shard| streams.iter().any(|stream| stream.is_for(shard))),
            "the topology has changed",
        )
    };
    let (targets, ()) =
        tokio::try_join!(try_join_all(streams.iter().map(|stream| catch_up(stream, is_exact))), is_current)?;
    let shards = sink::slots_by_shard(&follower.bridge.ring(), &[SlotRange::ALL]);
    let confirmations = shards.into_iter().map(|(shard, slots)| confirm(&follower.bridge, shard, slots, &targets));
    try_join_all(confirmations).await.map(drop)
}

/// Waits until the stream has passed the source primary's offset. The offset is read only once, because pings keep
/// raising it.
async fn catch_up(stream: &ReplicationStream, is_exact: bool) -> Result<(Vec<SlotRange>, SourceOffset), Failure> {
    let target = read_offset(stream, is_exact).await?;
    let is_behind = |at: &SourceOffset| at.replication_id == target.replication_id && at.offset < target.offset;
    let is_done =
        |status: &StreamStatus| status.repairs.is_empty() && !status.committed.as_ref().is_some_and(is_behind);
    drop(stream.status.subscribe().wait_for(is_done).await);
    Ok((stream.shard.slots.clone(), target))
}

async fn read_offset(stream: &ReplicationStream, is_exact: bool) -> Result<SourceOffset, Failure> {
    // An exact barrier reconnects, because the address may be a DNS name that now resolves to another server.
    let cached = stream.control.lock().await.take().filter(|_| !is_exact);
    let mut connection = match cached {
        Some(connection) => connection,
        None => stream.follower.source.connect(&stream.shard.primary).await?,
    };
    connection.set_response_timeout(REPLY_TIMEOUT);
    let server = Info::read(&connection, &["replication"]).await?;
    let slots_checked = check_slots(stream, &mut connection).await;
    stream.status.send_modify(|status| {
        if status.committed.is_some() {
            status.problem = slots_checked.clone().err();
        }
    });
    slots_checked?;
    let replication_id = server.text("master_replid").unwrap_or_default().to_owned();
    let is_followed = stream.status.borrow().committed.as_ref().is_some_and(|at| at.replication_id == replication_id);
    require(is_followed && server.text("role") == Some("master"), "the source has failed over")?;
    *stream.control.lock().await = Some(connection);
    Ok(SourceOffset { replication_id, offset: server.number("master_repl_offset").unwrap_or(u64::MAX) })
}

/// Checks the position that our shard itself reports, because it may have lost pieces since it acknowledged them.
async fn confirm(
    bridge: &Bridge,
    shard: ShardId,
    slots: Vec<SlotRange>,
    targets: &[(Vec<SlotRange>, SourceOffset)],
) -> Result<(), Failure> {
    let current_slots = |at: &SourcePosition| {
        let reached = targets.iter().filter(|(_, target)| {
            at.state == SourceState::Following && at.history == target.replication_id && at.offset >= target.offset
        });
        reached.flat_map(|(slots, _)| SlotRange::intersection(&at.slots, slots)).collect()
    };
    require(sink::has_copy(bridge, shard, slots, current_slots).await?, "a shard lacks a part of the stream")
}

/// Fails while a primary of a Redis Cluster is migrating slots. The keys that it has already sent are then covered by
/// neither primary's stream.
pub(super) async fn check_slots(stream: &ReplicationStream, connection: &mut Connection) -> Result<(), Failure> {
    if !stream.is_cluster {
        return Ok(());
    }
    let nodes: String = cmd("CLUSTER").arg("NODES").query_async(connection).await?;
    if own_slots(&nodes) == Some(SlotRange::union(&stream.shard.slots, &[])) {
        return Ok(());
    }
    let address = &stream.shard.primary;
    let message =
        format!("the source at {address} is migrating slots. If that does not end, run redis-cli --cluster fix");
    Err(Failure::new("SourceResharding", message))
}

/// Parses the node's own slots from `CLUSTER NODES`. Returns `None` if a slot is marked as migrating or importing.
fn own_slots(nodes: &str) -> Option<Vec<SlotRange>> {
    let own = nodes.lines().find(|line| line.split(' ').nth(2).is_some_and(|flags| flags.contains("myself")))?;
    let ranges = own.split_whitespace().skip(8).map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        SlotRange::new(first.parse().ok()?, last.parse().ok()?)
    });
    Some(SlotRange::union(&ranges.collect::<Option<Vec<_>>>()?, &[]))
}

fn require(condition: bool, message: &str) -> Result<(), Failure> {
    if condition { Ok(()) } else { Err(Failure::new("NotCaughtUp", message)) }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    #[test]
    fn a_node_has_its_slots_unless_one_is_migrating() {
        let nodes = "a h:1@2 master - 0 0 1 connected 9-99\nb h:3@4 myself,master - 0 0 2 connected 0-7 8";
        assert_eq!(own_slots(nodes), Some(vec![SlotRange::new(0, 8).unwrap()]));
        assert_eq!(own_slots(&format!("{nodes} [8->-a]")), None);
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..1_000 {
            let garbage: String = (0..9).filter_map(|_| "019 -[\né".chars().choose(&mut rng)).collect();
            assert!(own_slots(&format!("{nodes}{garbage}")).is_none_or(|slots| slots[0].count() >= 8));
        }
    }
}
