//! Measures how long writes wait when a shard's primary changes: in planned handovers, and after `kill -9`. Run it by
//! hand with `e2e/run takeovers`, on an otherwise idle machine. Each measurement is printed with its goal, but a test
//! fails only if an acknowledged write is lost.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use ringmaster_e2e::bed::{Bed, COPIES, SHARDS};
use ringmaster_e2e::figures::{Spread, note};
use ringmaster_e2e::kubernetes::restarts_of;
use ringmaster_e2e::proposer::Proposer;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::tools::until;
use ringmaster_ring::{Command, Holder, MemberId, Ring, Shard, ShardChange, ShardId};
use serde_json::json;

use crate::claim;

const HANDOVERS: usize = 20;
const KILLS: usize = 30;
/// A kubelet restarts a container immediately the first time, after 10 s the second time, and then doubles the delay.
/// Creating a new cluster is faster than waiting for that.
const KILLS_A_CLUSTER: usize = 10;
/// For this long after a primary change, the test starts no process, which would take CPU time from the members.
const UNDISTURBED: Duration = Duration::from_millis(1_000);

#[test]
fn handovers_under_load_lose_nothing_and_are_measured() {
    claim("handovers_under_load_lose_nothing_and_are_measured", |mut bed| async move {
        // Aim above the goal of 2,000: a ledger skips writes when it falls behind, and sends no deletes in its first
        // seconds.
        bed.settings.writes_per_s = 2_200;
        bed.with_no_clusters_but(&[&bed.cache.name]).await?;
        bed.preloaded().await?;
        let proposer = Proposer::at(&bed, bed.cache.ring_leader().await?).await?;
        measure_handovers(&bed, "handovers", async |to| hand_over(&proposer, to).await).await?;
        // `kubectl ringmaster promote` starts kubectl and queries every member through the API server, all on the
        // members' CPUs.
        measure_handovers(&bed, "promotions", async |to| bed.cache.promote(to).await).await?;
        bed.preload("check").await
    });
}

/// Hands a shard over to `member`, as the operator does in a drain or a rolling update.
async fn hand_over(proposer: &Proposer, member: MemberId) -> Result<()> {
    let ring = proposer.ring().await?;
    let (id, shard) = ring.shard_of_member(member).context("a copy without a shard")?;
    let to = Holder { member, boot: *shard.in_sync.get(&member).context("a replica that is not in sync")? };
    let command = Command::on_shard(&ring, id, ShardChange::Handover { to }).context("no such shard")?;
    proposer.propose(&command).await?;
    until("the handover to end", Duration::from_secs(30), || async {
        tokio::time::sleep(UNDISTURBED / 2).await;
        let ring = proposer.ring().await?;
        let has_ended = ring.shards.get(&id).is_some_and(|shard| shard.primary == to && shard.pending_from.is_none());
        Ok(if has_ended { Ok(()) } else { Err(format!("member {member} does not serve")) })
    })
    .await
}

async fn measure_handovers(bed: &Bed, name: &str, make_primary: impl AsyncFn(MemberId) -> Result<()>) -> Result<()> {
    let mut run = Run::start_light(bed, &bed.cache, name).await?;
    run.control().await?;
    let mut rounds = Vec::new();
    for (round, shard) in (0..SHARDS).cycle().take(HANDOVERS).enumerate() {
        let (handover, control) = (format!("handover {round}"), format!("control {round}"));
        run.phase(&format!("before {round}")).await?;
        let (_, replica) = bed.cache.primary_and_replica(shard).await?;
        run.phase(&handover).await?;
        let began = Instant::now();
        make_primary(replica).await?;
        tokio::time::sleep(UNDISTURBED / 2).await;
        // The maximum latency grows with the observation time, so the control phase must last equally long.
        let took = began.elapsed();
        run.phase(&control).await?;
        tokio::time::sleep(took).await;
        rounds.push((ShardId(shard), handover, control));
    }
    let outcome = run.finish_briefly().await?;
    outcome.must_have_kept_all()?;
    let (mut controls, mut writes, mut pulses, mut rate) = (Vec::new(), Vec::new(), Vec::new(), 0.0);
    let mut beside_others = Vec::new();
    for (shard, handover, control) in &rounds {
        // Kubernetes' reaction to a handover takes CPU time from all shards, so also subtract the other shards' mean
        // gap.
        let mut of_others = 0.0;
        for other in (0..SHARDS).map(ShardId).filter(|other| other != shard) {
            of_others += outcome.longest_pulse_ms(handover, other)? / f64::from(SHARDS - 1);
        }
        beside_others.push(outcome.longest_pulse_ms(handover, *shard)? - of_others);
        controls.push(outcome.longest_stall_ms(control));
        writes.push(outcome.longest_stall_ms(handover) - outcome.longest_stall_ms(control));
        pulses.push(outcome.longest_pulse_ms(handover, *shard)? - outcome.longest_pulse_ms(control, *shard)?);
        rate += outcome.writes_per_s(handover) / HANDOVERS as f64;
    }
    note(&bed.settings, name, "load", format!("{rate:.0} writes/s (goal: 2000)"))?;
    note_spread(bed, name, "longest request of go-redis in the control", controls, "")?;
    note_spread(bed, name, "longest request of go-redis above the control", writes, " (goal: median 20 ms)")?;
    note_spread(bed, name, "longest without a write above the control", pulses, " (goal: median 20 ms)")?;
    note_spread(bed, name, "longest without a write above the other shards' then", beside_others, "")
}

#[test]
fn killed_primaries_lose_nothing_and_are_measured() {
    claim("killed_primaries_lose_nothing_and_are_measured", |mut bed| async move {
        bed.needs_nodes_at_hand()?;
        bed.settings.writes_per_s = 500;
        bed.with_ledgers().await?;
        let (mut leaders, mut others) = (Vec::new(), Vec::new());
        for first in (0..KILLS).step_by(KILLS_A_CLUSTER) {
            let mut run = on_a_new_cluster(&bed, &format!("kills-from-{first}")).await?;
            let mut kills = Vec::new();
            for round in first..first + KILLS_A_CLUSTER {
                let (leads, phase) = (round % 3 == 0, format!("kill {round}"));
                run.phase(&format!("before {round}")).await?;
                kills.push((leads, kill_a_primary(&bed, &mut run, &phase, leads).await?, phase));
            }
            let outcome = run.finish_briefly().await?;
            outcome.must_have_kept_all()?;
            for (leads, shard, phase) in kills {
                if leads { &mut leaders } else { &mut others }.push(outcome.longest_pulse_ms(&phase, shard)?);
            }
        }
        let all = [&leaders[..], &others[..]].concat();
        note_spread(&bed, "kills", "without a write", all, " (goals: median 400 ms, worst 600 ms)")?;
        note_spread(&bed, "kills", "of these, the ring's leader", leaders, "")?;
        note_spread(&bed, "kills", "of these, other primaries", others, "")?;
        // Other tests expect the shared cluster to have the fixture's spec.
        bed.cache.delete().await
    });
}

/// Starts a run on a new cluster. It holds only the ledger's keys, so a restarted member is soon back in sync.
async fn on_a_new_cluster(bed: &Bed, name: &str) -> Result<Run> {
    bed.with_no_clusters_but(&[]).await?;
    let mut spec = bed.spec();
    // Do not replace a member while its kubelet delays the restart.
    spec["maintenance"] = json!({ "repairAfterSeconds": 300 });
    bed.cache.apply(&spec).await?;
    bed.cache.settled(Duration::from_secs(180)).await?;
    Run::start_light(bed, &bed.cache, name).await
}

/// Kills a primary that is or is not the ring's leader, and waits until it is back in sync. Returns its shard.
async fn kill_a_primary(bed: &Bed, run: &mut Run, phase: &str, leads: bool) -> Result<ShardId> {
    let leader =
        until("a leader of the ring", Duration::from_secs(30), || async { Ok(Ok(bed.cache.ring_leader().await?)) })
            .await?;
    let (ring, pods) = (bed.cache.ring().await?, bed.cache.pods().await?);
    let restarts = |id: &MemberId| pods.get(&bed.cache.pod_name(*id)).map_or(i32::MAX, restarts_of);
    let copies = ring.shards.values().flat_map(|shard| &shard.in_sync);
    let fitting = copies.filter(|(id, _)| (**id == leader) == leads);
    let victim = fitting.min_by_key(|(id, _)| (restarts(id), !ring.is_primary(**id)));
    let victim = victim.map(|(member, boot)| Holder { member: *member, boot: *boot }).context("no copy fits")?;
    let (shard, _) = ring.shard_of_member(victim.member).context("a copy without a shard")?;
    if !ring.is_primary(victim.member) {
        bed.cache.promote(victim.member).await?;
    }
    let pod = bed.cache.pod(victim.member).await?;
    run.phase(phase).await?;
    bed.kubernetes.signal(&bed.settings, &pod, "KILL").await?;
    tokio::time::sleep(UNDISTURBED).await;
    until("every copy and every voter to be back", Duration::from_secs(180), || async {
        let now = bed.cache.ring().await?;
        let is_back = now.is_superseded(victim) && is_whole(&now, victim) && now.voters.len() >= ring.voters.len();
        Ok(if is_back { Ok(()) } else { Err(format!("member {} is not", victim.member)) })
    })
    .await?;
    Ok(shard)
}

/// Whether the ring could survive the next crash: no shard and no vote still depends on a dead process.
fn is_whole(ring: &Ring, dead: Holder) -> bool {
    let has_copies =
        |shard: &Shard| shard.in_sync.len() >= COPIES && !shard.has_in_sync(dead) && shard.pending_from.is_none();
    ring.shards.values().all(has_copies) && ring.voters.iter().all(|voter| ring.member_of_voter(*voter).is_some())
}

fn note_spread(bed: &Bed, test: &str, what: &str, measured_ms: Vec<f64>, goal: &str) -> Result<()> {
    let spread = Spread::of(measured_ms).context("nothing was measured")?;
    note(&bed.settings, test, what, format!("{spread}{goal}"))
}
