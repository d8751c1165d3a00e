//! Ends a round with the loss of a shard's last in-sync copy, once the other clients have stopped.
//!
//! The shard must resume from its stale replica, with every write that is older than the time which the ring reports.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use ringmaster_ring::{Holder, Slot};
use rustix::process::Signal;

use crate::cluster::{Cluster, unless_disconnected, wait_for};
use crate::events::EventRunner;

const KEY: &str = "last-copy";
/// How long the client writes before the replica stops, and again after it has left the in-sync set.
const WRITING_TIME: Duration = Duration::from_millis(200);

pub fn lose(cluster: &Cluster, events: &EventRunner<'_>) -> anyhow::Result<()> {
    events.settle()?;
    let topology = cluster.topology();
    let (id, shard) = topology.ring.shard_of_slot(Slot::of_key(KEY.as_bytes())).context("no shard has the key")?;
    let (&member, &boot) = shard.in_sync.iter().find(|(it, _)| **it != shard.primary.member).context("no replica")?;
    let [primary, replica] = [shard.primary.member, member].map(|member| topology.process(member));
    let (primary, replica) = primary.zip(replica).context("a copy has no process")?;

    let mut acknowledged_ms = Vec::new();
    let mut append_for_a_while = || -> anyhow::Result<()> {
        let started = Instant::now();
        while started.elapsed() < WRITING_TIME {
            let reply = cluster.call(primary, &format!("RPUSH {KEY} x"))?;
            ensure!(reply.integer() == Some(acknowledged_ms.len() as i64 + 1), "unexpected reply: {reply}");
            acknowledged_ms.push(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis());
        }
        Ok(())
    };
    append_for_a_while()?;
    events.signal(replica, Signal::STOP);
    // The first of these waits until the replica has left the set.
    let appended = append_for_a_while().and_then(|()| append_for_a_while());
    events.kill(primary);
    events.signal(replica, Signal::CONT);
    appended?;

    let resumed = wait_for("the shard to continue", || {
        let now = cluster.refresh_topology().and_then(|topology| topology.ring.shards.get(&id).cloned());
        Ok(now.filter(|now| now.losses > shard.losses))
    })?;
    ensure!(resumed.primary == Holder { member, boot }, "the shard did not resume from its replica: {resumed:?}");
    let until_ms = resumed.stale.last_resume.and_then(|resume| resume.complete_until_ms).context("no time")?;
    let required = acknowledged_ms.iter().filter(|at_ms| **at_ms < u128::from(until_ms)).count();
    let kept = wait_for("the new primary to serve", || {
        Ok(unless_disconnected(cluster.call(replica, &format!("LLEN {KEY}")))?.and_then(|reply| reply.integer()))
    })?;
    ensure!(required > 0 && kept >= required as i64, "{kept} writes are left, and {required} are older than the loss");
    events.settle()
}
