//! Tests planned maintenance: drains, rolling updates, pod deletions with a grace period, and an operator that is
//! killed meanwhile. No client may notice, and no shard may ever lack a copy.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ringmaster_e2e::bed::{Bed, COPIES, LINGER_S};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::{Run, RunOutcome};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, until};
use ringmaster_ring::MemberId;
use serde_json::json;

use crate::claim;

/// A drain waits for each member's rate-limited sync, and for its linger time.
const DRAIN_S: u64 = 240;
const SETTLES: Duration = Duration::from_secs(240);

#[test]
fn a_drain_of_each_node_in_turn_is_not_noticed() {
    claim("a_drain_of_each_node_in_turn_is_not_noticed", |bed| async move {
        bed.preloaded().await?;
        let mut run = Run::start(&bed, &bed.cache, "drain-each", &[]).await?;
        run.control().await?;
        // A second baseline: a drain starts and stops pods, which itself slows down the members on this shared machine.
        run.phase("other pods").await?;
        bed.start_and_end_other_pods().await?;
        for node in bed.kubernetes.workers().await? {
            let phase = format!("drain {node}");
            run.phase(&phase).await?;
            let began = Instant::now();
            bed.kubernetes.drain(&node, DRAIN_S).await?;
            note(&bed.settings, "drain-each", &phase, format!("took {} s", began.elapsed().as_secs()))?;
            node_has_no_member(&bed, &node).await?;
            bed.kubernetes.uncordon_all().await?;
            bed.cache.settled(SETTLES).await?;
        }
        judge(&bed, run).await
    });
}

#[test]
fn two_nodes_with_both_copies_of_a_shard_are_drained_at_once() {
    claim("two_nodes_with_both_copies_of_a_shard_are_drained_at_once", |bed| async move {
        bed.preloaded().await?;
        let (primary, copy) = bed.cache.primary_and_replica(0).await?;
        let nodes = [node_under(&bed.cache, primary).await?, node_under(&bed.cache, copy).await?];
        let mut run = Run::start(&bed, &bed.cache, "drain-both", &[]).await?;
        run.control().await?;
        run.phase("drain both").await?;
        let began = Instant::now();
        let [first, second] = &nodes;
        tokio::try_join!(bed.kubernetes.drain(first, DRAIN_S), bed.kubernetes.drain(second, DRAIN_S))?;
        note(&bed.settings, "drain-both", "both drains", format!("took {} s", began.elapsed().as_secs()))?;
        for node in &nodes {
            node_has_no_member(&bed, node).await?;
        }
        bed.kubernetes.uncordon_all().await?;
        bed.cache.settled(SETTLES).await?;
        judge(&bed, run).await
    });
}

#[test]
fn a_roll_of_every_member_is_not_noticed() {
    claim("a_roll_of_every_member_is_not_noticed", |bed| async move {
        bed.preloaded().await?;
        let before: BTreeSet<String> = bed.cache.pods().await?.into_keys().collect();
        let mut run = Run::start(&bed, &bed.cache, "roll", &[]).await?;
        run.control().await?;
        run.phase("roll").await?;
        let began = Instant::now();
        let cpu = format!("{}m", 301 + std::process::id() % 40);
        bed.cache.patch(&json!({ "resources": { "requests": { "cpu": cpu } } })).await?;
        bed.cache.settled(Duration::from_secs(480)).await?;
        note(&bed.settings, "roll", "all members", format!("took {} s", began.elapsed().as_secs()))?;
        let after: BTreeSet<String> = bed.cache.pods().await?.into_keys().collect();
        ensure!(before.is_disjoint(&after), "some members were not replaced: {before:?} -> {after:?}");
        judge(&bed, run).await
    });
}

#[test]
fn small_shards_take_writes_while_their_members_are_replaced() {
    claim("small_shards_take_writes_while_their_members_are_replaced", |bed| async move {
        bed.preloaded().await?;
        let (small, keys) = (Cache::new(&bed.kubernetes, "small"), 70_000);
        // Two shards of about 10 MB, which fits into a primary's log, so spares sync from the log alone and at full
        // speed.
        small
            .apply(&json!({
                "shards": 2, "copies": COPIES, "memory": { "max": "128Mi", "policy": "noeviction" },
                "resources": { "requests": { "cpu": "200m" } },
                "maintenance": { "lingerSeconds": LINGER_S },
            }))
            .await?;
        small.settled(Duration::from_secs(120)).await?;
        bed.preload_other(&small, keys, "load").await?;
        let mut run = Run::start(&bed, &small, "small-shards", &[]).await?;
        run.control().await?;
        run.phase("roll").await?;
        let before = small.pods().await?;
        small.patch(&json!({ "resources": { "requests": { "cpu": "201m" } } })).await?;
        small.settled(SETTLES).await?;
        let after = small.pods().await?;
        ensure!(before.keys().all(|pod| !after.contains_key(pod)), "some members were not replaced");
        let outcome = run.finish().await?;
        outcome.must_be_flawless(COPIES)?;
        bed.preload_other(&small, keys, "check").await?;
        // A bug that stalls writes at each replacement would do so four times in this update. Noise on this machine
        // causes at most one stall.
        let stops = outcome.stops("roll");
        ensure!(stops < 2, "shards took no write {stops} times while others took many");
        small.delete().await
    });
}

#[test]
fn a_deleted_pod_serves_until_it_is_replaced() {
    claim("a_deleted_pod_serves_until_it_is_replaced", |bed| async move {
        bed.preloaded().await?;
        let (primary, _) = bed.cache.primary_and_replica(0).await?;
        let pod = bed.cache.pod_name(primary);
        let mut run = Run::start(&bed, &bed.cache, "delete-pod", &[]).await?;
        run.control().await?;
        run.phase("delete").await?;
        let began = Instant::now();
        kubectl(&["-n", NAMESPACE, "delete", "pod", &pod, "--timeout=240s"]).await?;
        note(&bed.settings, "delete-pod", "kubectl delete pod", format!("took {} s", began.elapsed().as_secs()))?;
        bed.cache.settled(SETTLES).await?;
        judge(&bed, run).await
    });
}

/// This is how a spot instance or a node shutdown ends a pod. There is no time for a spare, and in this test no node
/// for one either.
#[test]
fn a_primary_with_half_a_minute_left_hands_over_to_the_replica_that_there_is() {
    claim("a_primary_with_half_a_minute_left_hands_over_to_the_replica_that_there_is", |bed| async move {
        bed.preloaded().await?;
        let (primary, _) = bed.cache.primary_and_replica(0).await?;
        let pod = bed.cache.pod_name(primary);
        let mut run = Run::start(&bed, &bed.cache, "half-a-minute", &[]).await?;
        run.control().await?;
        for node in bed.kubernetes.workers().await? {
            kubectl(&["cordon", &node]).await?;
        }
        run.phase("delete").await?;
        kubectl(&["-n", NAMESPACE, "delete", "pod", &pod, "--grace-period=30", "--timeout=120s"]).await?;
        bed.kubernetes.uncordon_all().await?;
        bed.cache.settled(SETTLES).await?;
        run.finish().await?.must_be_flawless(1)?;
        bed.preload("check").await
    });
}

#[test]
fn an_operator_killed_in_a_drain_goes_on() {
    claim("an_operator_killed_in_a_drain_goes_on", |bed| async move {
        bed.needs_nodes_at_hand()?;
        bed.preloaded().await?;
        let operator = bed.kubernetes.operator_pods().await?.into_iter().next().context("no operator")?;
        let operator_node = node_of(&operator).unwrap_or_default().to_owned();
        let node = node_with_a_primary_but_not(&bed, &operator_node).await?;
        let mut run = Run::start(&bed, &bed.cache, "kill-operator", &[]).await?;
        run.control().await?;
        let before: BTreeSet<String> = bed.cache.pods().await?.into_keys().collect();
        run.phase("drain, operator killed").await?;
        let began = Instant::now();
        let (drained, killed) = tokio::join!(bed.kubernetes.drain(&node, DRAIN_S), async {
            a_spare_is_on_its_way(&bed.cache, &before).await?;
            bed.kubernetes.signal(&bed.settings, &operator, "KILL").await
        });
        killed?;
        drained?;
        note(&bed.settings, "kill-operator", "drain", format!("took {} s", began.elapsed().as_secs()))?;
        bed.kubernetes.uncordon_all().await?;
        bed.kubernetes.operator_ready().await?;
        bed.cache.settled(SETTLES).await?;
        judge(&bed, run).await
    });
}

#[test]
fn a_drain_with_single_copies_loses_no_key() {
    claim("a_drain_with_single_copies_loses_no_key", |bed| async move {
        bed.preloaded().await?;
        let single = Cache::new(&bed.kubernetes, "single");
        single
            .apply(&json!({
                "shards": 2, "copies": 1, "memory": { "max": "128Mi", "policy": "noeviction" },
                "maintenance": { "lingerSeconds": LINGER_S },
            }))
            .await?;
        single.settled(Duration::from_secs(120)).await?;
        let pod = single.pods().await?.into_values().next().context("no member")?;
        let node = node_of(&pod).context("no node")?.to_owned();
        bed.preload_other(&single, 50_000, "load").await?;
        let mut run = Run::start(&bed, &single, "single-copies", &[]).await?;
        run.control().await?;
        run.phase("drain").await?;
        let began = Instant::now();
        bed.kubernetes.drain(&node, DRAIN_S).await?;
        note(&bed.settings, "single-copies", "drain", format!("took {} s", began.elapsed().as_secs()))?;
        bed.kubernetes.uncordon_all().await?;
        single.settled(SETTLES).await?;
        run.finish().await?.must_be_flawless(1)?;
        bed.preload_other(&single, 50_000, "check").await?;
        single.delete().await
    });
}

/// Finishes the run, and checks that clients noticed nothing and that the preloaded keys are intact.
async fn judge(bed: &Bed, run: Run) -> Result<()> {
    let outcome: RunOutcome = run.finish().await?;
    outcome.must_be_flawless(COPIES)?;
    bed.preload("check").await
}

/// Waits until a spare's pod exists. The replacement has then started, and takes some more seconds.
async fn a_spare_is_on_its_way(cache: &Cache, before: &BTreeSet<String>) -> Result<()> {
    until("the pod of a spare", Duration::from_secs(60), || async {
        let pods: BTreeSet<String> = cache.pods().await?.into_keys().collect();
        Ok(if pods.is_subset(before) { Err(format!("only {pods:?} are there")) } else { Ok(()) })
    })
    .await
}

pub(crate) async fn node_under(cache: &Cache, member: MemberId) -> Result<String> {
    let pod = cache.pod(member).await?;
    Ok(node_of(&pod).context("a member without a node")?.to_owned())
}

async fn node_with_a_primary_but_not(bed: &Bed, avoided: &str) -> Result<String> {
    let ring = bed.cache.ring().await?;
    for shard in ring.shards.values() {
        let node = node_under(&bed.cache, shard.primary.member).await?;
        if node != avoided {
            return Ok(node);
        }
    }
    anyhow::bail!("all primaries stand on {avoided}")
}

pub(crate) async fn node_has_no_member(bed: &Bed, node: &str) -> Result<()> {
    let pods = bed.cache.pods().await?;
    let left: Vec<&String> = pods.iter().filter(|(_, pod)| node_of(pod) == Some(node)).map(|(name, _)| name).collect();
    ensure!(left.is_empty(), "{left:?} are still on the drained {node}");
    Ok(())
}
