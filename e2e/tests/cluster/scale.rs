//! Adds and removes shards with `kubectl scale`, so that slots migrate while clients write to them. No client may
//! notice, even during other maintenance, and a crash must not lose an acknowledged write.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, Fixture, SHARDS};
use ringmaster_e2e::kubernetes::node_of;
use ringmaster_e2e::run::{Run, RunOutcome};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, run_with_input, wait_for};
use ringmaster_ring::SlotMove;
use serde_json::{Value, json};

use crate::run_test;

/// Scaling from three shards to this number and back migrates two fifths of all slots each way.
const MORE_SHARDS: u16 = 5;
/// New members have to start and sync, and removed members redirect clients for a while.
const TIMEOUT: Duration = Duration::from_secs(240);
/// With this sync time per shard, the first slot migration takes 11 s. That is enough to detect it and act, even on a
/// busy machine.
const SLOW_SYNC_S: u64 = 14;
/// The target load during scaling. It is only reported, since reaching it depends on the machine.
const WRITES_PER_S_GOAL: u64 = 2_000;

#[test]
fn shards_are_added_and_removed_unnoticed() {
    run_test("shards_are_added_and_removed_unnoticed", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let mut run = Run::start_on_moving_slots(&fixture, &fixture.cache, "scale").await?;
        run.control_phase().await?;
        for shards in [MORE_SHARDS, SHARDS] {
            resize(&fixture, &mut run, shards).await?;
        }
        finish(&fixture, run).await?.check_no_disruption(COPIES)?;
        fixture.preload("check").await
    });
}

#[test]
fn an_autoscaler_adds_and_removes_shards_unnoticed() {
    run_test("an_autoscaler_adds_and_removes_shards_unnoticed", |fixture| async move {
        fixture.ensure_preloaded().await?;
        let mut run = Run::start_on_moving_slots(&fixture, &fixture.cache, "scale-hpa").await?;
        run.control_phase().await?;
        let scaled = async {
            for shards in [MORE_SHARDS, SHARDS] {
                run.phase(&format!("{shards} shards")).await?;
                pin_autoscaler(&fixture, shards).await?;
                fixture.cache.wait_resized(shards, TIMEOUT).await?;
                check_scale_selector(&fixture).await?;
            }
            Ok::<_, anyhow::Error>(())
        };
        let scaled = scaled.await;
        kubectl(&["-n", NAMESPACE, "delete", "hpa", &fixture.cache.name, "--ignore-not-found"]).await?;
        scaled?;
        finish(&fixture, run).await?.check_no_disruption(COPIES)?;
        fixture.preload("check").await
    });
}

#[test]
fn scaling_back_while_slots_migrate_is_not_noticed() {
    run_test("scaling_back_while_slots_migrate_is_not_noticed", |mut fixture| async move {
        let mut run = start_slow_run(&mut fixture, "scale-back").await?;
        run.phase("changed back").await?;
        fixture.cache.scale(MORE_SHARDS).await?;
        let migration = wait_for_migration(&fixture).await?;
        fixture.cache.scale(SHARDS).await?;
        check_still_migrating(&fixture, &migration).await?;
        fixture.cache.wait_resized(SHARDS, TIMEOUT).await?;
        finish(&fixture, run).await?.check_no_disruption(COPIES)?;
        fixture.preload("check").await
    });
}

#[test]
fn a_node_is_drained_while_slots_migrate() {
    run_test("a_node_is_drained_while_slots_migrate", |mut fixture| async move {
        let mut run = start_slow_run(&mut fixture, "scale-drain").await?;
        for shards in [MORE_SHARDS, SHARDS] {
            run.phase(&format!("{shards} shards and a drain")).await?;
            let started = Instant::now();
            fixture.cache.scale(shards).await?;
            let migration = wait_for_migration(&fixture).await?;
            let source = Victim::Source.pod(&fixture, &migration).await?;
            let node = node_of(&source).context("a member without a node")?;
            // A drain starts with a cordon, and the operator already reacts to that.
            kubectl(&["cordon", node]).await?;
            check_still_migrating(&fixture, &migration).await?;
            fixture.kubernetes.drain(node, TIMEOUT.as_secs()).await?;
            fixture.kubernetes.uncordon_all().await?;
            fixture.cache.wait_resized(shards, TIMEOUT).await?;
            let took = format!("took {} s", started.elapsed().as_secs());
            record(&fixture.settings, "scale-drain", &format!("{shards} shards and a drain"), took)?;
        }
        finish(&fixture, run).await?.check_no_disruption(COPIES)?;
        fixture.preload("check").await
    });
}

#[test]
fn killing_the_operator_while_slots_migrate_is_not_noticed() {
    run_test("killing_the_operator_while_slots_migrate_is_not_noticed", |mut fixture| async move {
        let kills = [(Victim::Operator, MORE_SHARDS), (Victim::Operator, SHARDS)];
        kill_in_migrations(&mut fixture, "scale-operator", &kills).await?.check_no_disruption(COPIES)?;
        fixture.preload("check").await
    });
}

/// The crash breaks connections, so clients resend requests, which may then take effect twice.
#[test]
fn a_member_killed_while_slots_migrate_causes_no_loss_and_no_application_error() {
    run_test("a_member_killed_while_slots_migrate_causes_no_loss_and_no_application_error", |mut fixture| async move {
        fixture.settings.has_long_retries = true;
        let kills = [
            (Victim::Target, MORE_SHARDS),
            (Victim::Source, SHARDS),
            (Victim::RingLeader, MORE_SHARDS),
            (Victim::Target, SHARDS),
        ];
        let outcome = kill_in_migrations(&mut fixture, "scale-kill", &kills).await?;
        outcome.check_safety()?;
        for (writer, summary) in &outcome.writers {
            ensure!(summary.errors == 0, "{writer}: errors reached the application: {:?}", summary.error_texts);
        }
        for (victim, shards) in kills.into_iter().filter(|(victim, _)| !matches!(victim, Victim::RingLeader)) {
            let phase = victim.phase(shards);
            ensure!(outcome.sampled_in(&phase)?.takeovers_in_moves > 0, "{phase}: no takeover in mid move");
        }
        fixture.preload("check").await
    });
}

/// Scales to each number of shards in turn, and kills the victim during the slot migration.
async fn kill_in_migrations(fixture: &mut Fixture, name: &str, kills: &[(Victim, u16)]) -> Result<RunOutcome> {
    fixture.require_node_access()?;
    let mut run = start_slow_run(fixture, name).await?;
    for &(victim, shards) in kills {
        run.phase(&victim.phase(shards)).await?;
        fixture.cache.scale(shards).await?;
        let migration = wait_for_migration(fixture).await?;
        let pod = victim.pod(fixture, &migration).await?;
        wait_for_progress(fixture, &migration).await?;
        fixture.kubernetes.signal(&fixture.settings, &pod, "KILL").await?;
        check_still_migrating(fixture, &migration).await?;
        run.wait_writing().await?;
        fixture.cache.wait_resized(shards, TIMEOUT).await?;
    }
    finish(fixture, run).await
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

    async fn pod(self, fixture: &Fixture, migration: &SlotMove) -> Result<Pod> {
        let shard = match self {
            Self::Source => migration.from,
            Self::Target => migration.to,
            Self::RingLeader => return fixture.cache.pod(fixture.cache.ring_leader().await?).await,
            Self::Operator => return fixture.kubernetes.leading_operator().await,
        };
        let ring = fixture.cache.ring().await?;
        fixture.cache.pod(ring.shards.get(&shard).context("no such shard")?.primary.member).await
    }
}

/// Changes the number of shards, waits until it is reached, and records how long that took.
async fn resize(fixture: &Fixture, run: &mut Run, shards: u16) -> Result<()> {
    run.phase(&format!("{shards} shards")).await?;
    let started = Instant::now();
    fixture.cache.scale(shards).await?;
    fixture.cache.wait_resized(shards, TIMEOUT).await?;
    record(
        &fixture.settings,
        "scale",
        &format!("to {shards} shards"),
        format!("took {} s", started.elapsed().as_secs()),
    )?;
    let serving = fixture.cache.object().await?["status"]["shards"]["serving"].clone();
    ensure!(serving == shards, "the status says {serving} shards");
    Ok(())
}

/// Starts a run on a cluster with slow slot migrations, and completes its control phase.
async fn start_slow_run(fixture: &mut Fixture, name: &str) -> Result<Run> {
    fixture.settings.sync_s = SLOW_SYNC_S;
    fixture.ensure_preloaded().await?;
    let mut run = Run::start_on_moving_slots(fixture, &fixture.cache, name).await?;
    run.control_phase().await?;
    Ok(run)
}

/// Waits for slot migrations to start. Returns the largest, which lasts longest.
async fn wait_for_migration(fixture: &Fixture) -> Result<SlotMove> {
    wait_for("slots to move", Duration::from_secs(120), || async {
        let moves = fixture.cache.ring().await?.moves;
        Ok(moves.into_iter().max_by_key(|migration| migration.slots.count()).ok_or_else(|| "none do".to_owned()))
    })
    .await
}

/// Waits until some data has arrived, so that the successor of a killed process has partial progress to resume from.
async fn wait_for_progress(fixture: &Fixture, migration: &SlotMove) -> Result<()> {
    wait_for("a part of the slots to arrive", Duration::from_secs(60), || async {
        let moves = fixture.cache.object().await?["status"]["moves"].clone();
        let has_some =
            |report: &Value| report["slots"] == migration.slots.to_string() && report["percent"].as_u64() > Some(0);
        Ok(if moves.as_array().is_some_and(|moves| moves.iter().any(has_some)) {
            Ok(())
        } else {
            Err(moves.to_string())
        })
    })
    .await
}

/// Fails if the migration has finished, because the preceding action might then have come too late to overlap it.
async fn check_still_migrating(fixture: &Fixture, migration: &SlotMove) -> Result<()> {
    let ring = wait_for("a ring", Duration::from_secs(10), || async { Ok(Ok(fixture.cache.ring().await?)) }).await?;
    let owner = ring.shard_of_slot(migration.slots.first).map(|(shard, _)| shard);
    ensure!(owner == Some(migration.from), "the claim came too late: the slots {} have moved already", migration.slots);
    Ok(())
}

/// Finishes a run, and records the load, errors and primary changes of each phase.
async fn finish(fixture: &Fixture, run: Run) -> Result<RunOutcome> {
    let outcome = run.finish().await?;
    for phase in outcome.sampled.phases.iter().skip(1) {
        let name = &phase.name;
        let takeovers = phase.takeovers_in_moves;
        let rate = outcome.writes_per_s(name);
        let errors = outcome.errors(name);
        let line = format!(
            "{rate:.0} writes/s (goal: {WRITES_PER_S_GOAL}), {errors} errors, {takeovers} takeovers in mid move"
        );
        record(&fixture.settings, &outcome.name, name, line)?;
    }
    Ok(outcome)
}

/// Sets both bounds of an HPA to `shards`. An HPA enforces its bounds before it reads any metric, so this needs no
/// metrics server.
async fn pin_autoscaler(fixture: &Fixture, shards: u16) -> Result<()> {
    let name = &fixture.cache.name;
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
async fn check_scale_selector(fixture: &Fixture) -> Result<()> {
    let path = format!(
        "/apis/cache.ringmaster.dev/v1alpha1/namespaces/{NAMESPACE}/cacheclusters/{}/scale",
        fixture.cache.name
    );
    wait_for("the selector to find the primaries", Duration::from_secs(30), || async {
        let scale: Value = serde_json::from_str(&kubectl(&["get", "--raw", &path]).await?)?;
        let selector = scale["status"]["selector"].as_str().context("there is no selector")?;
        let pods = fixture.kubernetes.pods().list(&ListParams::default().labels(selector)).await?;
        let found: BTreeSet<String> = pods.into_iter().filter_map(|pod| pod.metadata.name).collect();
        let ring = fixture.cache.ring().await?;
        let primaries: BTreeSet<String> =
            ring.shards.values().map(|shard| fixture.cache.pod_name(shard.primary.member)).collect();
        Ok(if found == primaries { Ok(()) } else { Err(format!("it finds {found:?}, and not {primaries:?}")) })
    })
    .await
}
