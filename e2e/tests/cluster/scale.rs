//! Adds and removes shards with `kubectl scale`, so that slots migrate while clients write to them. No client may
//! notice, even during other maintenance, and a crash must not lose an acknowledged write.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use ringmaster_e2e::bed::{Bed, COPIES, SHARDS};
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::{Run, RunOutcome};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input, until};
use ringmaster_ring::SlotMove;
use serde_json::{Value, json};

use crate::claim;

/// Scaling from three shards to this number and back migrates two fifths of all slots each way.
const MORE: u16 = 5;
/// New members have to start and sync, and removed members redirect clients for a while.
const PATIENCE: Duration = Duration::from_secs(240);
/// With this sync time per shard, the first slot migration takes 11 s. That is enough to detect it and act, even on a
/// busy machine.
const SLOW_SYNC_S: u64 = 14;
/// The target load during scaling. It is only reported, since reaching it depends on the machine.
const WRITES_PER_S_GOAL: u64 = 2_000;

#[test]
fn shards_are_added_and_removed_unnoticed() {
    claim("shards_are_added_and_removed_unnoticed", |bed| async move {
        bed.preloaded().await?;
        let mut run = Run::start_on_moving_slots(&bed, &bed.cache, "scale").await?;
        run.control().await?;
        for shards in [MORE, SHARDS] {
            resize(&bed, &mut run, shards).await?;
        }
        finish(&bed, run).await?.must_be_flawless(COPIES)?;
        bed.preload("check").await
    });
}

#[test]
fn an_autoscaler_adds_and_removes_shards_unnoticed() {
    claim("an_autoscaler_adds_and_removes_shards_unnoticed", |bed| async move {
        bed.preloaded().await?;
        let mut run = Run::start_on_moving_slots(&bed, &bed.cache, "scale-hpa").await?;
        run.control().await?;
        let scaled = async {
            for shards in [MORE, SHARDS] {
                run.phase(&format!("{shards} shards")).await?;
                bound_autoscaler(&bed, shards).await?;
                bed.cache.resized(shards, PATIENCE).await?;
                autoscalers_find_the_primaries(&bed).await?;
            }
            Ok::<_, anyhow::Error>(())
        };
        let scaled = scaled.await;
        kubectl(&["-n", NAMESPACE, "delete", "hpa", &bed.cache.name, "--ignore-not-found"]).await?;
        scaled?;
        finish(&bed, run).await?.must_be_flawless(COPIES)?;
        bed.preload("check").await
    });
}

#[test]
fn a_number_of_shards_that_is_changed_back_while_slots_move_is_not_noticed() {
    claim("a_number_of_shards_that_is_changed_back_while_slots_move_is_not_noticed", |mut bed| async move {
        let mut run = with_slow_moves(&mut bed, "scale-back").await?;
        run.phase("changed back").await?;
        bed.cache.scale(MORE).await?;
        let moved = a_move_is_under_way(&bed).await?;
        bed.cache.scale(SHARDS).await?;
        was_in_the_middle(&bed, &moved).await?;
        bed.cache.resized(SHARDS, PATIENCE).await?;
        finish(&bed, run).await?.must_be_flawless(COPIES)?;
        bed.preload("check").await
    });
}

#[test]
fn a_node_is_drained_while_slots_move() {
    claim("a_node_is_drained_while_slots_move", |mut bed| async move {
        let mut run = with_slow_moves(&mut bed, "scale-drain").await?;
        for shards in [MORE, SHARDS] {
            run.phase(&format!("{shards} shards and a drain")).await?;
            let began = Instant::now();
            bed.cache.scale(shards).await?;
            let moved = a_move_is_under_way(&bed).await?;
            let source = Victim::Source.pod(&bed, &moved).await?;
            let node = node_of(&source).context("a member without a node")?;
            // A drain starts with a cordon, and the operator already reacts to that.
            kubectl(&["cordon", node]).await?;
            was_in_the_middle(&bed, &moved).await?;
            bed.kubernetes.drain(node, PATIENCE.as_secs()).await?;
            bed.kubernetes.uncordon_all().await?;
            bed.cache.resized(shards, PATIENCE).await?;
            let took = format!("took {} s", began.elapsed().as_secs());
            note(&bed.settings, "scale-drain", &format!("{shards} shards and a drain"), took)?;
        }
        finish(&bed, run).await?.must_be_flawless(COPIES)?;
        bed.preload("check").await
    });
}

#[test]
fn an_operator_that_is_killed_while_slots_move_is_not_noticed() {
    claim("an_operator_that_is_killed_while_slots_move_is_not_noticed", |mut bed| async move {
        let kills = [(Victim::Operator, MORE), (Victim::Operator, SHARDS)];
        kill_in_moves(&mut bed, "scale-operator", &kills).await?.must_be_flawless(COPIES)?;
        bed.preload("check").await
    });
}

/// The crash breaks connections, so clients resend requests, which may then take effect twice.
#[test]
fn a_member_that_is_killed_while_slots_move_loses_nothing_and_reaches_no_application() {
    claim("a_member_that_is_killed_while_slots_move_loses_nothing_and_reaches_no_application", |mut bed| async move {
        bed.settings.is_patient = true;
        let kills =
            [(Victim::Target, MORE), (Victim::Source, SHARDS), (Victim::RingLeader, MORE), (Victim::Target, SHARDS)];
        let outcome = kill_in_moves(&mut bed, "scale-kill", &kills).await?;
        outcome.must_have_kept_all()?;
        for (writer, summary) in &outcome.writers {
            ensure!(summary.errors == 0, "{writer}: errors reached the application: {:?}", summary.error_texts);
        }
        for (victim, shards) in kills.into_iter().filter(|(victim, _)| !matches!(victim, Victim::RingLeader)) {
            let phase = victim.phase(shards);
            ensure!(outcome.sampled_in(&phase)?.takeovers_in_moves > 0, "{phase}: no takeover in mid move");
        }
        bed.preload("check").await
    });
}

/// Scales to each number of shards in turn, and kills the victim during the slot migration.
async fn kill_in_moves(bed: &mut Bed, name: &str, kills: &[(Victim, u16)]) -> Result<RunOutcome> {
    bed.needs_nodes_at_hand()?;
    let mut run = with_slow_moves(bed, name).await?;
    for &(victim, shards) in kills {
        run.phase(&victim.phase(shards)).await?;
        bed.cache.scale(shards).await?;
        let moved = a_move_is_under_way(bed).await?;
        let pod = victim.pod(bed, &moved).await?;
        some_has_arrived(bed, &moved).await?;
        bed.kubernetes.signal(&bed.settings, &pod, "KILL").await?;
        was_in_the_middle(bed, &moved).await?;
        run.writing().await?;
        bed.cache.resized(shards, PATIENCE).await?;
    }
    finish(bed, run).await
}

/// The process that is killed during a slot migration.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Source,
    Target,
    RingLeader,
    Operator,
}

impl Victim {
    fn phase(self, shards: u16) -> String {
        format!("{shards} shards, {self:?} killed")
    }

    async fn pod(self, bed: &Bed, moved: &SlotMove) -> Result<Pod> {
        let shard = match self {
            Self::Source => moved.from,
            Self::Target => moved.to,
            Self::RingLeader => return bed.cache.pod(bed.cache.ring_leader().await?).await,
            Self::Operator => return bed.kubernetes.operator_pods().await?.into_iter().next().context("no operator"),
        };
        let ring = bed.cache.ring().await?;
        bed.cache.pod(ring.shards.get(&shard).context("no such shard")?.primary.member).await
    }
}

/// Changes the number of shards, waits until it is reached, and records how long that took.
async fn resize(bed: &Bed, run: &mut Run, shards: u16) -> Result<()> {
    run.phase(&format!("{shards} shards")).await?;
    let began = Instant::now();
    bed.cache.scale(shards).await?;
    bed.cache.resized(shards, PATIENCE).await?;
    note(&bed.settings, "scale", &format!("to {shards} shards"), format!("took {} s", began.elapsed().as_secs()))?;
    let serving = bed.cache.object().await?["status"]["shards"]["serving"].clone();
    ensure!(serving == shards, "the status says {serving} shards");
    Ok(())
}

/// Starts a run on a cluster with slow slot migrations, and completes its control phase.
async fn with_slow_moves(bed: &mut Bed, name: &str) -> Result<Run> {
    bed.settings.sync_s = SLOW_SYNC_S;
    bed.preloaded().await?;
    let mut run = Run::start_on_moving_slots(bed, &bed.cache, name).await?;
    run.control().await?;
    Ok(run)
}

/// Waits for slot migrations to start. Returns the largest, which lasts longest.
async fn a_move_is_under_way(bed: &Bed) -> Result<SlotMove> {
    until("slots to move", Duration::from_secs(120), || async {
        let moves = bed.cache.ring().await?.moves;
        Ok(moves.into_iter().max_by_key(|moved| moved.slots.count()).ok_or_else(|| "none do".to_owned()))
    })
    .await
}

/// Waits until some data has arrived, so that the successor of a killed process has partial progress to resume from.
async fn some_has_arrived(bed: &Bed, moved: &SlotMove) -> Result<()> {
    until("a part of the slots to arrive", Duration::from_secs(60), || async {
        let moves = bed.cache.object().await?["status"]["moves"].clone();
        let has_some =
            |report: &Value| report["slots"] == moved.slots.to_string() && report["percent"].as_u64() > Some(0);
        Ok(if moves.as_array().is_some_and(|moves| moves.iter().any(has_some)) {
            Ok(())
        } else {
            Err(moves.to_string())
        })
    })
    .await
}

/// Fails if the migration has finished, because the preceding action might then have come too late to overlap it.
async fn was_in_the_middle(bed: &Bed, moved: &SlotMove) -> Result<()> {
    let ring = until("a ring", Duration::from_secs(10), || async { Ok(Ok(bed.cache.ring().await?)) }).await?;
    let owner = ring.shard_of_slot(moved.slots.first).map(|(shard, _)| shard);
    ensure!(owner == Some(moved.from), "the claim came too late: the slots {} have moved already", moved.slots);
    Ok(())
}

/// Finishes a run, and records the load, errors and primary changes of each phase.
async fn finish(bed: &Bed, run: Run) -> Result<RunOutcome> {
    let outcome = run.finish().await?;
    for phase in outcome.sampled.phases.iter().skip(1) {
        let (name, takeovers) = (&phase.name, phase.takeovers_in_moves);
        let (rate, errors) = (outcome.writes_per_s(name), outcome.errors(name));
        let line = format!(
            "{rate:.0} writes/s (goal: {WRITES_PER_S_GOAL}), {errors} errors, {takeovers} takeovers in mid move"
        );
        note(&bed.settings, &outcome.name, name, line)?;
    }
    Ok(outcome)
}

/// Sets both bounds of an HPA to `shards`. An HPA enforces its bounds before it reads any metric, so this needs no
/// metrics server.
async fn bound_autoscaler(bed: &Bed, shards: u16) -> Result<()> {
    let name = &bed.cache.name;
    let manifest = json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
        "metadata": { "name": name, "namespace": NAMESPACE },
        "spec": {
            "scaleTargetRef": { "apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": "CacheCluster", "name": name },
            "minReplicas": shards, "maxReplicas": shards,
            "metrics": [{
                "type": "Resource",
                "resource": { "name": "cpu", "target": { "type": "AverageValue", "averageValue": "700m" } },
            }],
        },
    });
    run_with_input("kubectl", &["apply", "-f", "-"], &manifest.to_string()).await.map(drop)
}

/// Checks that the `scale` subresource selects exactly the primaries, because an HPA averages over the selected pods.
async fn autoscalers_find_the_primaries(bed: &Bed) -> Result<()> {
    let path =
        format!("/apis/cache.ringmaster.dev/v1alpha1/namespaces/{NAMESPACE}/cacheclusters/{}/scale", bed.cache.name);
    until("the selector to find the primaries", Duration::from_secs(30), || async {
        let scale: Value = serde_json::from_str(&kubectl(&["get", "--raw", &path]).await?)?;
        let selector = scale["status"]["selector"].as_str().context("there is no selector")?;
        let pods = bed.kubernetes.pods().list(&ListParams::default().labels(selector)).await?;
        let found: BTreeSet<String> = pods.into_iter().filter_map(|pod| pod.metadata.name).collect();
        let ring = bed.cache.ring().await?;
        let primaries: BTreeSet<String> =
            ring.shards.values().map(|shard| bed.cache.pod_name(shard.primary.member)).collect();
        Ok(if found == primaries { Ok(()) } else { Err(format!("it finds {found:?}, and not {primaries:?}")) })
    })
    .await
}
