//! Tests processes and nodes that die or freeze without warning. Clients may see errors, but acknowledged writes
//! survive, and the copies are restored automatically.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, wait_for};
use ringmaster_ring::{BootId, Member, MemberId, Ring, ShardId};

use crate::run_test;

#[test]
fn a_killed_primary_loses_nothing_acknowledged() {
    run_test("a_killed_primary_loses_nothing_acknowledged", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_preloaded().await?;
        let leader = fixture.cache.ring_leader().await?;
        let ring = fixture.cache.ring().await?;
        let victim = ring.shards.values().map(|shard| shard.primary.member).find(|primary| *primary != leader);
        let victim = victim.context("every primary leads the ring")?;
        kill(&fixture, "kill-primary", victim).await
    });
}

#[test]
fn a_killed_ring_leader_loses_nothing_acknowledged() {
    run_test("a_killed_ring_leader_loses_nothing_acknowledged", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_preloaded().await?;
        let leader = fixture.cache.ring_leader().await?;
        kill(&fixture, "kill-leader", leader).await
    });
}

/// Kills a member while the ledgers write, and checks that no acknowledged write is lost.
pub(crate) async fn kill(fixture: &Fixture, name: &str, victim: MemberId) -> Result<()> {
    let pod = fixture.cache.pod(victim).await?;
    let node = node_of(&pod).unwrap_or_default().to_owned();
    let mut run = Run::start(fixture, &fixture.cache, name, &[&node]).await?;
    run.control_phase().await?;
    run.phase("crash").await?;
    let dead = boots(&fixture.cache.ring().await?, |member, _| member == victim);
    let started = Instant::now();
    fixture.kubernetes.signal(&fixture.settings, &pod, "KILL").await?;
    check_recovery(fixture, run, name, started, &dead).await
}

#[test]
fn a_primary_deleted_by_force_loses_nothing_acknowledged() {
    run_test("a_primary_deleted_by_force_loses_nothing_acknowledged", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let (primary, _) = fixture.cache.primary_and_replica(1).await?;
        let mut run = Run::start(&fixture, &fixture.cache, "force-delete", &[]).await?;
        run.control_phase().await?;
        run.phase("crash").await?;
        let dead = boots(&fixture.cache.ring().await?, |member, _| member == primary);
        let started = Instant::now();
        let pod = fixture.cache.pod_name(primary);
        kubectl(&["-n", NAMESPACE, "delete", "pod", &pod, "--force", "--grace-period=0"]).await?;
        check_recovery(&fixture, run, "force-delete", started, &dead).await
    });
}

#[test]
fn a_lost_node_loses_nothing_acknowledged() {
    run_test("a_lost_node_loses_nothing_acknowledged", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_preloaded().await?;
        let operator = fixture.kubernetes.leading_operator().await?;
        let ring = fixture.cache.ring().await?;
        let mut lost = None;
        for shard in ring.shards.values() {
            let node = node_of(&fixture.cache.pod(shard.primary.member).await?).unwrap_or_default().to_owned();
            if node_of(&operator) != Some(&node) {
                lost = Some(node);
            }
        }
        let node = lost.context("all primaries stand beside the operator")?;
        let mut run = Run::start(&fixture, &fixture.cache, "lose-node", &[&node]).await?;
        run.control_phase().await?;
        run.phase("crash").await?;
        let dead = boots(&fixture.cache.ring().await?, |_, member| member.placement.node == node);
        let started = Instant::now();
        node_tool(&fixture.settings.root, &["kill", &node]).await?;
        run.wait_writing().await?;
        wait_for_copies(&fixture, &dead).await?;
        record(&fixture.settings, "lose-node", "copies restored after", format!("{} s", started.elapsed().as_secs()))?;
        run.phase("node returns").await?;
        node_tool(&fixture.settings.root, &["start", &node]).await?;
        check_recovery(&fixture, run, "lose-node", started, &dead).await
    });
}

#[test]
fn a_frozen_replica_delays_writes_by_at_most_the_allowed_lag() {
    run_test("a_frozen_replica_delays_writes_by_at_most_the_allowed_lag", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_preloaded().await?;
        let leader = fixture.cache.ring_leader().await?;
        let ring = fixture.cache.ring().await?;
        let mut copies = ring.shards.iter().filter_map(|(id, shard)| {
            let copy = shard.in_sync.keys().find(|copy| **copy != shard.primary.member && **copy != leader)?;
            Some((*id, *copy))
        });
        let (shard, copy) = copies.next_back().context("every copy leads the ring")?;
        let pod = fixture.cache.pod(copy).await?;
        let node = node_of(&pod).unwrap_or_default().to_owned();
        let mut run = Run::start(&fixture, &fixture.cache, "freeze-copy", &[&node]).await?;
        run.control_phase().await?;
        run.phase("freeze").await?;
        fixture.kubernetes.signal(&fixture.settings, &pod, "STOP").await?;
        let removed = wait_out_of_sync(&fixture, shard, copy).await;
        let writing = run.wait_writing().await;
        run.phase("thaw").await?;
        fixture.kubernetes.signal(&fixture.settings, &pod, "CONT").await?;
        removed?;
        writing?;
        fixture.cache.wait_settled(Duration::from_secs(240)).await?;
        let outcome = run.finish().await?;
        outcome.check_safety()?;
        let stall_ms = outcome.longest_stall_ms("freeze");
        let lag_ms_max = f64::from(ring.settings.copy_lag_ms_max);
        // Allow for the normal latency on this machine, which the frozen replica does not cause.
        let usual_ms = outcome.longest_stall_ms("control");
        let waited = format!("{stall_ms:.0} ms (control: {usual_ms:.0} ms)");
        record(
            &fixture.settings,
            "freeze-copy",
            &format!("longest wait for a copy that may lag {lag_ms_max} ms"),
            &waited,
        )?;
        ensure!(stall_ms <= lag_ms_max + usual_ms, "writes waited {waited} for a copy that may lag {lag_ms_max} ms");
        fixture.preload("check").await
    });
}

async fn check_recovery(fixture: &Fixture, run: Run, name: &str, started: Instant, dead: &[BootId]) -> Result<()> {
    run.wait_writing().await?;
    wait_for_copies(fixture, dead).await?;
    record(&fixture.settings, name, "copies whole after", format!("{} s", started.elapsed().as_secs()))?;
    fixture.cache.wait_settled(Duration::from_secs(240)).await?;
    let outcome = run.finish().await?;
    outcome.check_safety()?;
    let stall =
        format!("{:.0} ms (control: {:.0} ms)", outcome.longest_stall_ms("crash"), outcome.longest_stall_ms("control"));
    record(&fixture.settings, name, "longest wait of a request", stall)?;
    fixture.preload("check").await
}

/// The boot IDs of the current processes of the selected members.
fn boots(ring: &Ring, is_selected: impl Fn(MemberId, &Member) -> bool) -> Vec<BootId> {
    let selected = ring.members.iter().filter(|(id, member)| is_selected(**id, member));
    selected.filter_map(|(_, member)| Some(member.present.as_ref()?.boot)).collect()
}

/// Waits until the ring shows all copies of every shard in sync, not counting the `dead` processes.
async fn wait_for_copies(fixture: &Fixture, dead: &[BootId]) -> Result<()> {
    wait_for("every shard to have its copies again", Duration::from_secs(240), || async {
        let ring = fixture.cache.ring().await?;
        let living =
            |in_sync: &BTreeMap<MemberId, BootId>| in_sync.values().filter(|boot| !dead.contains(boot)).count();
        let short = ring.shards.iter().find(|(_, shard)| living(&shard.in_sync) < COPIES);
        Ok(short.map_or(Ok(()), |(id, shard)| Err(format!("shard {id} has {:?}", shard.in_sync.keys()))))
    })
    .await
}

async fn wait_out_of_sync(fixture: &Fixture, shard: ShardId, copy: MemberId) -> Result<()> {
    wait_for(&format!("member {copy} to leave the in-sync set"), Duration::from_secs(30), || async {
        let ring = fixture.cache.ring().await?;
        let is_in_sync = ring.shards.get(&shard).is_some_and(|shard| shard.in_sync.contains_key(&copy));
        Ok(if is_in_sync { Err("it is in it".to_owned()) } else { Ok(()) })
    })
    .await
}
