//! Measures how long writes wait when a shard's primary changes: in planned handovers, and after `kill -9`. Run it by
//! hand with `e2e/run takeovers`, on an otherwise idle machine. Each measurement is printed with its goal, but a test
//! fails only if an acknowledged write is lost.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use ringmaster_e2e::figures::{Distribution, record};
use ringmaster_e2e::fixture::{COPIES, Fixture, SHARDS};
use ringmaster_e2e::kubernetes::restarts_of;
use ringmaster_e2e::proposer::Proposer;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::tools::wait_for;
use ringmaster_ring::{Command, Holder, MemberId, Ring, Shard, ShardChange, ShardId};
use serde_json::json;

use crate::run_test;

const HANDOVERS: usize = 20;
const KILLS: usize = 30;
/// A kubelet restarts a container immediately the first time, after 10 s the second time, and then doubles the delay.
/// Creating a new cluster is faster than waiting for that.
const KILLS_PER_CLUSTER: usize = 10;
/// For this long after a primary change, the test starts no process, which would take CPU time from the members.
const QUIET_TIME: Duration = Duration::from_millis(1_000);

#[test]
fn handovers_under_load_lose_nothing_and_are_measured() {
    run_test("handovers_under_load_lose_nothing_and_are_measured", |mut fixture| async move {
        // Aim above the goal of 2,000: a ledger skips writes when it falls behind, and sends no deletes in its first
        // seconds.
        fixture.settings.writes_per_s = 2_200;
        fixture.delete_clusters_except(&[&fixture.cache.name]).await?;
        fixture.ensure_preloaded().await?;
        let proposer = Proposer::connect(&fixture, fixture.cache.ring_leader().await?).await?;
        measure_handovers(&fixture, "handovers", async |to| hand_over(&proposer, to).await).await?;
        // `kubectl ringmaster promote` starts kubectl and queries every member through the API server, all on the
        // members' CPUs.
        measure_handovers(&fixture, "promotions", async |to| fixture.cache.promote(to).await).await?;
        fixture.preload("check").await
    });
}

/// Hands a shard over to `member`, as the operator does in a drain or a rolling update.
async fn hand_over(proposer: &Proposer, member: MemberId) -> Result<()> {
    let ring = proposer.ring().await?;
    let (id, shard) = ring.shard_of_member(member).context("a copy without a shard")?;
    let to = Holder { member, boot: *shard.in_sync.get(&member).context("a replica that is not in sync")? };
    let command = Command::on_shard(&ring, id, ShardChange::Handover { to }).context("no such shard")?;
    proposer.propose(&command).await?;
    wait_for("the handover to end", Duration::from_secs(30), || async {
        tokio::time::sleep(QUIET_TIME / 2).await;
        let ring = proposer.ring().await?;
        let has_ended = ring.shards.get(&id).is_some_and(|shard| shard.primary == to && shard.pending_from.is_none());
        Ok(if has_ended { Ok(()) } else { Err(format!("member {member} does not serve")) })
    })
    .await
}

async fn measure_handovers(
    fixture: &Fixture,
    name: &str,
    make_primary: impl AsyncFn(MemberId) -> Result<()>,
) -> Result<()> {
    let mut run = Run::start_light(fixture, &fixture.cache, name).await?;
    run.control_phase().await?;
    let mut rounds = Vec::new();
    for (round, shard) in (0..SHARDS).cycle().take(HANDOVERS).enumerate() {
        let handover = format!("handover {round}");
        let control = format!("control {round}");
        run.phase(&format!("before {round}")).await?;
        let (_, replica) = fixture.cache.primary_and_replica(shard).await?;
        run.phase(&handover).await?;
        let started = Instant::now();
        make_primary(replica).await?;
        tokio::time::sleep(QUIET_TIME / 2).await;
        // The maximum latency grows with the observation time, so the control phase must last equally long.
        let took = started.elapsed();
        run.phase(&control).await?;
        tokio::time::sleep(took).await;
        rounds.push((ShardId(shard), handover, control));
    }
    let outcome = run.finish_without_phases().await?;
    outcome.check_safety()?;
    let mut controls = Vec::new();
    let mut writes = Vec::new();
    let mut gaps = Vec::new();
    let mut rate = 0.0;
    let mut above_others = Vec::new();
    for (shard, handover, control) in &rounds {
        // Kubernetes' reaction to a handover takes CPU time from all shards, so also subtract the other shards' mean
        // gap.
        let mut others_mean = 0.0;
        for other in (0..SHARDS).map(ShardId).filter(|other| other != shard) {
            others_mean += outcome.longest_write_gap_ms(handover, other)? / f64::from(SHARDS - 1);
        }
        above_others.push(outcome.longest_write_gap_ms(handover, *shard)? - others_mean);
        controls.push(outcome.longest_stall_ms(control));
        writes.push(outcome.longest_stall_ms(handover) - outcome.longest_stall_ms(control));
        gaps.push(outcome.longest_write_gap_ms(handover, *shard)? - outcome.longest_write_gap_ms(control, *shard)?);
        rate += outcome.writes_per_s(handover) / HANDOVERS as f64;
    }
    record(&fixture.settings, name, "load", format!("{rate:.0} writes/s (goal: 2000)"))?;
    record_distribution(fixture, name, "longest request of go-redis in the control", controls, "")?;
    record_distribution(
        fixture,
        name,
        "longest request of go-redis above the control",
        writes,
        " (goal: median 20 ms)",
    )?;
    record_distribution(fixture, name, "longest without a write above the control", gaps, " (goal: median 20 ms)")?;
    record_distribution(fixture, name, "longest without a write above the other shards' then", above_others, "")
}

#[test]
fn killed_primaries_lose_nothing_and_are_measured() {
    run_test("killed_primaries_lose_nothing_and_are_measured", |mut fixture| async move {
        fixture.require_node_access()?;
        fixture.settings.writes_per_s = 500;
        fixture.ensure_ledgers().await?;
        let mut leaders = Vec::new();
        let mut others = Vec::new();
        for first in (0..KILLS).step_by(KILLS_PER_CLUSTER) {
            let mut run = run_on_new_cluster(&fixture, &format!("kills-from-{first}")).await?;
            let mut kills = Vec::new();
            for round in first..first + KILLS_PER_CLUSTER {
                let is_leader = round % 3 == 0;
                let phase = format!("kill {round}");
                run.phase(&format!("before {round}")).await?;
                kills.push((is_leader, kill_a_primary(&fixture, &mut run, &phase, is_leader).await?, phase));
            }
            let outcome = run.finish_without_phases().await?;
            outcome.check_safety()?;
            for (is_leader, shard, phase) in kills {
                if is_leader { &mut leaders } else { &mut others }.push(outcome.longest_write_gap_ms(&phase, shard)?);
            }
        }
        let all = [&leaders[..], &others[..]].concat();
        record_distribution(&fixture, "kills", "without a write", all, " (goals: median 400 ms, worst 600 ms)")?;
        record_distribution(&fixture, "kills", "of these, the ring's leader", leaders, "")?;
        record_distribution(&fixture, "kills", "of these, other primaries", others, "")?;
        // Other tests expect the shared cluster to have the fixture's spec.
        fixture.cache.delete().await
    });
}

/// Starts a run on a new cluster. It holds only the ledger's keys, so a restarted member is soon back in sync.
async fn run_on_new_cluster(fixture: &Fixture, name: &str) -> Result<Run> {
    fixture.delete_clusters_except(&[]).await?;
    let mut spec = fixture.spec();
    // Do not replace a member while its kubelet delays the restart.
    spec["maintenance"] = json!({ "repairAfterSeconds": 300 });
    fixture.cache.apply(&spec).await?;
    fixture.cache.wait_settled(Duration::from_secs(180)).await?;
    Run::start_light(fixture, &fixture.cache, name).await
}

/// Kills a primary, and waits until it is back in sync. Returns its shard. `is_leader` selects whether the victim is
/// the ring's leader.
async fn kill_a_primary(fixture: &Fixture, run: &mut Run, phase: &str, is_leader: bool) -> Result<ShardId> {
    let leader = wait_for("a leader of the ring", Duration::from_secs(30), || async {
        Ok(Ok(fixture.cache.ring_leader().await?))
    })
    .await?;
    let ring = fixture.cache.ring().await?;
    let pods = fixture.cache.pods().await?;
    let restarts = |id: &MemberId| pods.get(&fixture.cache.pod_name(*id)).map_or(i32::MAX, restarts_of);
    let copies = ring.shards.values().flat_map(|shard| &shard.in_sync);
    let candidates = copies.filter(|(id, _)| (**id == leader) == is_leader);
    let victim = candidates.min_by_key(|(id, _)| (restarts(id), !ring.is_primary(**id)));
    let victim = victim.map(|(member, boot)| Holder { member: *member, boot: *boot }).context("no copy fits")?;
    let (shard, _) = ring.shard_of_member(victim.member).context("a copy without a shard")?;
    if !ring.is_primary(victim.member) {
        fixture.cache.promote(victim.member).await?;
    }
    let pod = fixture.cache.pod(victim.member).await?;
    run.phase(phase).await?;
    fixture.kubernetes.signal(&fixture.settings, &pod, "KILL").await?;
    tokio::time::sleep(QUIET_TIME).await;
    wait_for("every copy and every voter to be back", Duration::from_secs(180), || async {
        let now = fixture.cache.ring().await?;
        let is_back = now.is_superseded(victim) && is_recovered(&now, victim) && now.voters.len() >= ring.voters.len();
        Ok(if is_back { Ok(()) } else { Err(format!("member {} is not", victim.member)) })
    })
    .await?;
    Ok(shard)
}

/// Whether the ring could survive the next crash: no shard and no vote still depends on a dead process.
fn is_recovered(ring: &Ring, dead: Holder) -> bool {
    let has_copies =
        |shard: &Shard| shard.in_sync.len() >= COPIES && !shard.has_in_sync(dead) && shard.pending_from.is_none();
    ring.shards.values().all(has_copies) && ring.voters.iter().all(|voter| ring.member_of_voter(*voter).is_some())
}

fn record_distribution(fixture: &Fixture, test: &str, metric: &str, measured_ms: Vec<f64>, goal: &str) -> Result<()> {
    let distribution = Distribution::of(measured_ms).context("nothing was measured")?;
    record(&fixture.settings, test, metric, format!("{distribution}{goal}"))
}
