//! Tests planned maintenance: drains, rolling updates, pod deletions with a grace period, and an operator that is
//! killed meanwhile. No client may notice, and no shard may ever lack a copy.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture, LINGER_S};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::{Run, RunOutcome};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, wait_for};
use ringmaster_ring::MemberId;
use serde_json::json;

use crate::run_test;

/// A drain waits for each member's rate-limited sync, and for its linger time.
const DRAIN_S: u64 = 240;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(240);

#[test]
fn a_drain_of_each_node_in_turn_is_not_noticed() {
    run_test("a_drain_of_each_node_in_turn_is_not_noticed", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let mut run = Run::start(&fixture, &fixture.cache, "drain-each", &[]).await?;
        run.control_phase().await?;
        // A second baseline: a drain starts and stops pods, which itself slows down the members on this shared machine.
        run.phase("other pods").await?;
        fixture.churn_unrelated_pods().await?;
        for node in fixture.kubernetes.workers().await? {
            let phase = format!("drain {node}");
            run.phase(&phase).await?;
            let started = Instant::now();
            fixture.kubernetes.drain(&node, DRAIN_S).await?;
            record(&fixture.settings, "drain-each", &phase, format!("took {} s", started.elapsed().as_secs()))?;
            check_drained(&fixture, &node).await?;
            fixture.kubernetes.uncordon_all().await?;
            fixture.cache.wait_settled(SETTLE_TIMEOUT).await?;
        }
        finish_and_check(&fixture, run).await
    });
}

#[test]
fn two_nodes_with_both_copies_of_a_shard_are_drained_at_once() {
    run_test("two_nodes_with_both_copies_of_a_shard_are_drained_at_once", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let (primary, copy) = fixture.cache.primary_and_replica(0).await?;
        let nodes = [node_of_member(&fixture.cache, primary).await?, node_of_member(&fixture.cache, copy).await?];
        let mut run = Run::start(&fixture, &fixture.cache, "drain-both", &[]).await?;
        run.control_phase().await?;
        run.phase("drain both").await?;
        let started = Instant::now();
        let [first, second] = &nodes;
        tokio::try_join!(fixture.kubernetes.drain(first, DRAIN_S), fixture.kubernetes.drain(second, DRAIN_S))?;
        record(&fixture.settings, "drain-both", "both drains", format!("took {} s", started.elapsed().as_secs()))?;
        for node in &nodes {
            check_drained(&fixture, node).await?;
        }
        fixture.kubernetes.uncordon_all().await?;
        fixture.cache.wait_settled(SETTLE_TIMEOUT).await?;
        finish_and_check(&fixture, run).await
    });
}

#[test]
fn a_rollout_of_every_member_is_not_noticed() {
    run_test("a_rollout_of_every_member_is_not_noticed", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let before: BTreeSet<String> = fixture.cache.pods().await?.into_keys().collect();
        let mut run = Run::start(&fixture, &fixture.cache, "roll", &[]).await?;
        run.control_phase().await?;
        run.phase("roll").await?;
        let started = Instant::now();
        let cpu = format!("{}m", 301 + std::process::id() % 40);
        fixture.cache.patch(&json!({ "resources": { "requests": { "cpu": cpu } } })).await?;
        fixture.cache.wait_settled(Duration::from_secs(480)).await?;
        record(&fixture.settings, "roll", "all members", format!("took {} s", started.elapsed().as_secs()))?;
        let after: BTreeSet<String> = fixture.cache.pods().await?.into_keys().collect();
        ensure!(before.is_disjoint(&after), "some members were not replaced: {before:?} -> {after:?}");
        finish_and_check(&fixture, run).await
    });
}

#[test]
fn small_shards_accept_writes_while_their_members_are_replaced() {
    run_test("small_shards_accept_writes_while_their_members_are_replaced", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let small = Cache::new(&fixture.kubernetes, "small");
        let keys = 70_000;
        // Two shards of about 10 MB, which fits into a primary's log, so spares sync from the log alone and at full
        // speed.
        small
            .apply(&json!({
                "shards": 2, "copies": COPIES, "memory": { "max": "128Mi", "policy": "noeviction" },
                "resources": { "requests": { "cpu": "200m" } },
                "maintenance": { "lingerSeconds": LINGER_S },
            }))
            .await?;
        small.wait_settled(Duration::from_secs(120)).await?;
        fixture.preload_other(&small, keys, "load").await?;
        let mut run = Run::start(&fixture, &small, "small-shards", &[]).await?;
        run.control_phase().await?;
        run.phase("roll").await?;
        let before = small.pods().await?;
        small.patch(&json!({ "resources": { "requests": { "cpu": "201m" } } })).await?;
        small.wait_settled(SETTLE_TIMEOUT).await?;
        let after = small.pods().await?;
        ensure!(before.keys().all(|pod| !after.contains_key(pod)), "some members were not replaced");
        let outcome = run.finish().await?;
        outcome.check_no_disruption(COPIES)?;
        fixture.preload_other(&small, keys, "check").await?;
        // A bug that stalls writes at each replacement would do so four times in this update. Noise on this machine
        // causes at most one stall.
        let stalls = outcome.shard_stalls("roll");
        ensure!(stalls < 2, "shards took no write {stalls} times while others took many");
        small.delete().await
    });
}

#[test]
fn a_deleted_pod_serves_until_it_is_replaced() {
    run_test("a_deleted_pod_serves_until_it_is_replaced", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let (primary, _) = fixture.cache.primary_and_replica(0).await?;
        let pod = fixture.cache.pod_name(primary);
        let mut run = Run::start(&fixture, &fixture.cache, "delete-pod", &[]).await?;
        run.control_phase().await?;
        run.phase("delete").await?;
        let started = Instant::now();
        kubectl(&["-n", NAMESPACE, "delete", "pod", &pod, "--timeout=240s"]).await?;
        record(
            &fixture.settings,
            "delete-pod",
            "kubectl delete pod",
            format!("took {} s", started.elapsed().as_secs()),
        )?;
        fixture.cache.wait_settled(SETTLE_TIMEOUT).await?;
        finish_and_check(&fixture, run).await
    });
}

/// This is how a spot instance or a node shutdown ends a pod. There is no time for a spare, and in this test no node
/// for one either.
#[test]
fn a_primary_with_30_seconds_left_hands_over_to_its_existing_replica() {
    run_test("a_primary_with_30_seconds_left_hands_over_to_its_existing_replica", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let (primary, _) = fixture.cache.primary_and_replica(0).await?;
        let pod = fixture.cache.pod_name(primary);
        let mut run = Run::start(&fixture, &fixture.cache, "half-a-minute", &[]).await?;
        run.control_phase().await?;
        for node in fixture.kubernetes.workers().await? {
            kubectl(&["cordon", &node]).await?;
        }
        run.phase("delete").await?;
        kubectl(&["-n", NAMESPACE, "delete", "pod", &pod, "--grace-period=30", "--timeout=120s"]).await?;
        fixture.kubernetes.uncordon_all().await?;
        fixture.cache.wait_settled(SETTLE_TIMEOUT).await?;
        run.finish().await?.check_no_disruption(1)?;
        fixture.preload("check").await
    });
}

#[test]
fn an_operator_killed_in_a_drain_resumes_it() {
    run_test("an_operator_killed_in_a_drain_resumes_it", |fixture| async move {
        fixture.require_node_access()?;
        fixture.ensure_preloaded().await?;
        let operator = fixture.kubernetes.leading_operator().await?;
        let operator_node = node_of(&operator).unwrap_or_default().to_owned();
        let node = primary_node_except(&fixture, &operator_node).await?;
        let mut run = Run::start(&fixture, &fixture.cache, "kill-operator", &[]).await?;
        run.control_phase().await?;
        let before: BTreeSet<String> = fixture.cache.pods().await?.into_keys().collect();
        run.phase("drain, operator killed").await?;
        let started = Instant::now();
        let (drained, killed) = tokio::join!(fixture.kubernetes.drain(&node, DRAIN_S), async {
            wait_for_spare(&fixture.cache, &before).await?;
            fixture.kubernetes.signal(&fixture.settings, &operator, "KILL").await
        });
        killed?;
        drained?;
        record(&fixture.settings, "kill-operator", "drain", format!("took {} s", started.elapsed().as_secs()))?;
        fixture.kubernetes.uncordon_all().await?;
        fixture.kubernetes.wait_for_operator().await?;
        fixture.cache.wait_settled(SETTLE_TIMEOUT).await?;
        finish_and_check(&fixture, run).await
    });
}

#[test]
fn a_drain_with_single_copies_loses_no_key() {
    run_test("a_drain_with_single_copies_loses_no_key", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let single = Cache::new(&fixture.kubernetes, "single");
        single
            .apply(&json!({
                "shards": 2, "copies": 1, "memory": { "max": "128Mi", "policy": "noeviction" },
                "maintenance": { "lingerSeconds": LINGER_S },
            }))
            .await?;
        single.wait_settled(Duration::from_secs(120)).await?;
        let pod = single.pods().await?.into_values().next().context("no member")?;
        let node = node_of(&pod).context("no node")?.to_owned();
        fixture.preload_other(&single, 50_000, "load").await?;
        let mut run = Run::start(&fixture, &single, "single-copies", &[]).await?;
        run.control_phase().await?;
        run.phase("drain").await?;
        let started = Instant::now();
        fixture.kubernetes.drain(&node, DRAIN_S).await?;
        record(&fixture.settings, "single-copies", "drain", format!("took {} s", started.elapsed().as_secs()))?;
        fixture.kubernetes.uncordon_all().await?;
        single.wait_settled(SETTLE_TIMEOUT).await?;
        run.finish().await?.check_no_disruption(1)?;
        fixture.preload_other(&single, 50_000, "check").await?;
        single.delete().await
    });
}

/// Finishes the run, and checks that clients noticed nothing and that the preloaded keys are intact.
async fn finish_and_check(fixture: &Fixture, run: Run) -> Result<()> {
    let outcome: RunOutcome = run.finish().await?;
    outcome.check_no_disruption(COPIES)?;
    fixture.preload("check").await
}

/// Waits until a spare's pod exists. The replacement has then started, and needs a few more seconds to finish.
async fn wait_for_spare(cache: &Cache, before: &BTreeSet<String>) -> Result<()> {
    wait_for("the pod of a spare", Duration::from_secs(60), || async {
        let pods: BTreeSet<String> = cache.pods().await?.into_keys().collect();
        Ok(if pods.is_subset(before) { Err(format!("only {pods:?} are there")) } else { Ok(()) })
    })
    .await
}

pub(crate) async fn node_of_member(cache: &Cache, member: MemberId) -> Result<String> {
    let pod = cache.pod(member).await?;
    Ok(node_of(&pod).context("a member without a node")?.to_owned())
}

async fn primary_node_except(fixture: &Fixture, avoided: &str) -> Result<String> {
    let ring = fixture.cache.ring().await?;
    for shard in ring.shards.values() {
        let node = node_of_member(&fixture.cache, shard.primary.member).await?;
        if node != avoided {
            return Ok(node);
        }
    }
    anyhow::bail!("all primaries stand on {avoided}")
}

pub(crate) async fn check_drained(fixture: &Fixture, node: &str) -> Result<()> {
    let pods = fixture.cache.pods().await?;
    let left: Vec<&String> = pods.iter().filter(|(_, pod)| node_of(pod) == Some(node)).map(|(name, _)| name).collect();
    ensure!(left.is_empty(), "{left:?} are still on the drained {node}");
    Ok(())
}
