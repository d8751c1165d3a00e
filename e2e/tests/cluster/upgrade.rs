//! Upgrades from the newest release to this version as a user would. Chart, values, manifests and members start as those
//! of the release, and change one after the other. Members of both versions serve in one ring, also during a rollback.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::figures::record;
use ringmaster_e2e::fixture::{COPIES, LINGER_S, SHARDS, SKIPPED};
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{run, wait_for};
use ringmaster_ring::{FeatureLevel, MemberId};
use serde_json::json;

use crate::run_test;

const RUN: &str = "release-and-back";
/// Short, so that a canary passes through its phases among old members without spending time on observation.
pub(crate) const CANARY_S: u32 = 2;
/// The linger time of the release's example. Its members advertise pod addresses, and go-redis asks a pod for the
/// topology for up to a minute after the pod has left the ring. If that pod does not reply, go-redis closes its
/// connections to members that it does not know yet, and resends their requests (docs/use/clients.md).
const DEFAULT_LINGER_S: u32 = 60;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// A rolling update takes two minutes on two idle cores, and has taken more than five on a busy host.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(600);

#[test]
fn an_upgrade_from_the_newest_release_and_its_rollback_are_not_noticed() {
    run_test("an_upgrade_from_the_newest_release_and_its_rollback_are_not_noticed", |mut fixture| async move {
        // Two clusters are updated, each under load. At the other tests' write rate, two cores fall so far behind that
        // members fail over.
        fixture.settings.writes_per_s /= 3;
        let Some(release) = fixture.settings.newest_release.clone() else {
            bail!("{SKIPPED}: E2E_RELEASED names no release");
        };
        let old = &release.chart;
        let new = fixture.settings.chart();
        let values = ["-f", &release.values()];
        let plain = Cache::new(&fixture.kubernetes, "plain");
        // The release's own example, which is the shared cluster with defaults, and one with many settings.
        let manifests = [
            release.folder.join("docs/examples/sessions.yaml"),
            fixture.settings.root.join("e2e/tests/cluster/upgrade/plain.yaml"),
        ];
        let lingers_s = [DEFAULT_LINGER_S, LINGER_S];

        fixture.uninstall().await?;
        fixture.install(old, &values).await?;
        fixture.ensure_operator().await?;
        for (cache, file) in [&fixture.cache, &plain].into_iter().zip(&manifests) {
            cache.apply_file(file).await?;
        }
        fixture.ensure_preloaded().await?;
        plain.wait_settled(SETTLE_TIMEOUT).await?;
        let level = fixture.cache.ring().await?.feature_level;
        let mut runs = [
            Run::start(&fixture, &fixture.cache, RUN, &[]).await?,
            Run::start_plain(&fixture, &plain, "release-and-back-plain").await?,
        ];
        start_phase(&mut runs, "control").await?;
        tokio::time::sleep(Duration::from_secs(fixture.settings.control_s)).await;

        start_phase(&mut runs, "new operator").await?;
        let before = [processes(&fixture.cache.pods().await?), processes(&plain.pods().await?)];
        fixture.install(&new, &values).await?;
        fixture.kubernetes.wait_for_operator().await?;
        for (cache, linger_s) in [&fixture.cache, &plain].into_iter().zip(lingers_s) {
            // Change a field that replaces no member. Once the change is observed, the new operator has reconciled the
            // cluster.
            cache.patch(&json!({ "maintenance": { "lingerSeconds": linger_s + 1 } })).await?;
            cache.wait_settled(SETTLE_TIMEOUT).await?;
        }
        let after = [processes(&fixture.cache.pods().await?), processes(&plain.pods().await?)];
        ensure!(before == after, "members were touched: {before:?} -> {after:?}");

        start_phase(&mut runs, "some members new").await?;
        fixture.cache.patch(&json!({ "image": new.node_image, "maintenance": { "canarySeconds": CANARY_S } })).await?;
        wait_for_mixed_versions(&fixture.cache, &new.node_image).await?;
        ensure!(fixture.cache.ring().await?.feature_level == level, "old members do not know a higher level");

        start_phase(&mut runs, "back").await?;
        fixture.cache.patch(&json!({ "image": old.node_image })).await?;
        wait_for_image(&fixture.cache, &old.node_image, SHARDS).await?;
        ensure!(fixture.cache.ring().await?.feature_level == level, "old members serve at a higher level");

        start_phase(&mut runs, "all members new").await?;
        let started = Instant::now();
        for ((cache, shards), linger_s) in [(&fixture.cache, SHARDS), (&plain, 1)].into_iter().zip(lingers_s) {
            // Restore the linger time of the manifests.
            let maintenance = json!({ "lingerSeconds": linger_s, "canarySeconds": CANARY_S });
            let to_new = json!({ "image": new.node_image, "maintenance": maintenance });
            cache.patch(&to_new).await?;
            // Update one cluster while the other's members linger. Starting the pods of both at once starves members of
            // CPU for seconds, which counts as a member failure.
            wait_for_image(cache, &new.node_image, shards).await?;
        }
        for cache in [&fixture.cache, &plain] {
            cache.wait_settled(ROLLOUT_TIMEOUT).await?;
            check_all_images(cache, &new.node_image).await?;
            let new_level = wait_for_highest_level(cache).await?;
            ensure!(new_level == FeatureLevel::SUPPORTED, "{} stays at feature level {new_level}", cache.name);
            record(
                &fixture.settings,
                RUN,
                &format!("feature level of {}", cache.name),
                format!("{level}, then {new_level}"),
            )?;
        }
        record(&fixture.settings, RUN, "all members", format!("took {} s", started.elapsed().as_secs()))?;

        for (cache, file) in [&fixture.cache, &plain].into_iter().zip(&manifests) {
            let output = cache.apply_file(file).await?;
            ensure!(output.trim_end().ends_with("unchanged"), "the release's manifest: {output}");
        }
        let [clustered, unclustered] = runs;
        clustered.finish().await?.check_no_disruption(COPIES)?;
        unclustered.finish().await?.check_no_disruption(COPIES)?;
        fixture.preload("check").await?;
        // Other tests expect the shared cluster to have the fixture's spec.
        fixture.cache.delete().await?;
        plain.delete().await
    });
}

#[test]
fn the_documented_rollback_of_the_operator_keeps_newer_fields_and_the_password() {
    run_test("the_documented_rollback_of_the_operator_keeps_newer_fields_and_the_password", |fixture| async move {
        let Some(release) = fixture.settings.newest_release.clone() else {
            bail!("{SKIPPED}: E2E_RELEASED names no release");
        };
        fixture.uninstall().await?;
        fixture.ensure_operator().await?;
        let cache = Cache::new(&fixture.kubernetes, "rolled-back");
        let auth = json!({ "generatePassword": true });
        let maintenance = json!({ "onNoRoom": "ReplaceInPlace" });
        let memory = json!({ "max": "64Mi" });
        cache
            .apply(&json!({ "shards": 1, "copies": 1, "memory": memory, "auth": auth, "maintenance": maintenance }))
            .await?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;
        let auth = json!({ "generatePassword": false, "passwordSecret": { "name": "rolled-back-password" } });
        cache.patch(&json!({ "auth": auth })).await?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;

        fixture.install(&release.chart, &["--reset-then-reuse-values", "--set", "crds.install=false"]).await?;
        // Write once under the old operator. If the CRD had been rolled back too, this would drop the newer fields.
        cache.patch(&json!({ "maintenance": { "lingerSeconds": LINGER_S } })).await?;
        fixture.install(&fixture.settings.chart(), &["--set", "crds.install=true"]).await?;
        fixture.kubernetes.wait_for_operator().await?;
        cache.wait_settled(ROLLOUT_TIMEOUT).await?;
        let spec = cache.object().await?["spec"].take();
        ensure!(spec["maintenance"]["onNoRoom"] == "ReplaceInPlace", "the rollback has erased a field: {spec}");
        let pods = serde_json::to_value(cache.pods().await?)?;
        let mut pods = pods.as_object().into_iter().flatten();
        ensure!(pods.all(|(_, pod)| pod.to_string().contains("rolled-back-password")), "a member has no password");
        cache.delete().await
    });
}

#[test]
fn the_four_documented_steps_upgrade_the_operator_and_a_cluster() {
    run_test("the_four_documented_steps_upgrade_the_operator_and_a_cluster", |fixture| async move {
        let settings = &fixture.settings;
        let cache = &fixture.cache;
        let Some(release) = &settings.newest_release else {
            bail!("{SKIPPED}: E2E_RELEASED names no release");
        };
        fixture.uninstall().await?;
        fixture.install(&release.chart, &[]).await?;
        fixture.ensure_operator().await?;
        let maintenance = json!({ "lingerSeconds": LINGER_S });
        cache.apply_unchanged(&json!({ "shards": 1, "copies": 2, "maintenance": maintenance })).await?;
        cache.wait_settled(SETTLE_TIMEOUT).await?;

        let page = std::fs::read_to_string(settings.root.join("docs/operate/upgrades.md"))?;
        // Only the commands of the numbered steps are indented this far.
        let commands: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("       ")).collect();
        // The tests' images do not have the chart's version as their tag.
        let script = commands
            .join("\n")
            .replace("helm upgrade", &format!("helm upgrade --set {}", settings.chart().image_values()))
            .replace("kubectl", &format!("kubectl -n {NAMESPACE}"))
            .replace("REGISTRY/ringmaster-node:NEW", &settings.node_image);
        run("env", &["--chdir", &settings.root.to_string_lossy(), "bash", "-e", "-c", &script]).await?;

        check_all_images(cache, &settings.node_image).await?;
        let operator = fixture.kubernetes.leading_operator().await?;
        let image = operator.spec.and_then(|spec| spec.containers.into_iter().next()?.image);
        ensure!(image.as_ref() == Some(&settings.operator_image), "the operator runs {image:?}");
        cache.delete().await
    });
}

async fn start_phase(runs: &mut [Run], phase: &str) -> Result<()> {
    for run in runs {
        run.phase(phase).await?;
    }
    Ok(())
}

/// The in-sync members, split into those that run this image and the others.
async fn members_by_image(cache: &Cache, image: &str) -> Result<(Vec<MemberId>, Vec<MemberId>)> {
    let ring = cache.ring().await?;
    let images = cache.images().await?;
    let in_sync = ring.shards.values().flat_map(|shard| shard.in_sync.keys().copied());
    Ok(in_sync.partition(|id| images.get(&cache.pod_name(*id)).is_some_and(|found| found == image)))
}

/// Waits until at least two in-sync members run this image, while others do not.
pub(crate) async fn wait_for_mixed_versions(cache: &Cache, image: &str) -> Result<()> {
    wait_for("two members of this version", ROLLOUT_TIMEOUT, || async {
        let (new, old) = members_by_image(cache, image).await?;
        let both = new.len() >= 2 && !old.is_empty();
        Ok(if both { Ok(()) } else { Err(format!("there are {new:?} beside {old:?}")) })
    })
    .await
}

/// Waits until all copies of `shards` shards are on members that run this image.
pub(crate) async fn wait_for_image(cache: &Cache, image: &str, shards: u16) -> Result<()> {
    wait_for(&format!("members of {image} alone in {}", cache.name), ROLLOUT_TIMEOUT, || async {
        let (matching, others) = members_by_image(cache, image).await?;
        let is_done = others.is_empty() && matching.len() == usize::from(shards) * COPIES;
        Ok(if is_done { Ok(()) } else { Err(format!("{others:?} serve, too")) })
    })
    .await
}

pub(crate) async fn check_all_images(cache: &Cache, image: &str) -> Result<()> {
    let images = cache.images().await?;
    ensure!(images.values().all(|found| found == image), "not all run {image}: {images:?}");
    Ok(())
}

/// Waits until the ring has the highest feature level that all its members support.
pub(crate) async fn wait_for_highest_level(cache: &Cache) -> Result<FeatureLevel> {
    wait_for("the highest feature level", SETTLE_TIMEOUT, || async {
        let ring = cache.ring().await?;
        let supported = ring.members.values().filter_map(|member| Some(member.present.as_ref()?.feature_level)).min();
        Ok(if supported == Some(ring.feature_level) {
            Ok(ring.feature_level)
        } else {
            Err(format!("the ring is at {}, its members know {supported:?}", ring.feature_level))
        })
    })
    .await
}
