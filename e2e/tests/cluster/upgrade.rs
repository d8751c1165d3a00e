//! Upgrades from the first release to this version as a user would. Chart, values, manifests and members start as those
//! of the release, and change one after the other. Members of both versions serve in one ring, also during a rollback.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use ringmaster_e2e::bed::{COPIES, LINGER_S, SHARDS, SKIPPED};
use ringmaster_e2e::cache::{Cache, condition};
use ringmaster_e2e::figures::note;
use ringmaster_e2e::kubernetes::processes;
use ringmaster_e2e::run::Run;
use ringmaster_e2e::tools::until;
use ringmaster_ring::{Feature, FeatureLevel, MemberId};
use serde_json::json;

use crate::claim;

const RUN: &str = "release-and-back";
/// Short, so that a canary passes through its phases among old members without spending time on observation.
pub(crate) const CANARY_S: u32 = 2;
/// The linger time of the release's example. Its members advertise pod addresses, and go-redis asks a pod for the
/// topology for up to a minute after the pod has left the ring. If that pod does not reply, go-redis closes its
/// connections to members that it does not know yet, and resends their requests (docs/use/clients.md).
const DEFAULT_LINGER_S: u32 = 60;
const SETTLES: Duration = Duration::from_secs(120);
/// A rolling update takes two minutes on two idle cores, and has taken more than five on a busy host.
const ROLLS: Duration = Duration::from_secs(600);

#[test]
fn a_roll_from_the_first_release_and_back_is_not_noticed() {
    claim("a_roll_from_the_first_release_and_back_is_not_noticed", |mut bed| async move {
        // Two clusters are updated, each under load. At the other tests' write rate, two cores fall so far behind that
        // members fail over.
        bed.settings.writes_per_s /= 3;
        let Some(release) = bed.settings.first_release.clone() else {
            bail!("{SKIPPED}: E2E_FIRST_RELEASE names no release");
        };
        let (old, new) = (&release.chart, bed.settings.chart());
        let values = ["-f", &release.values()];
        let plain = Cache::new(&bed.kubernetes, "plain");
        // The release's own example, which is the shared cluster with defaults, and one with many settings.
        let manifests = [
            release.folder.join("docs/examples/sessions.yaml"),
            bed.settings.root.join("e2e/tests/cluster/upgrade/plain.yaml"),
        ];
        let lingers_s = [DEFAULT_LINGER_S, LINGER_S];

        bed.uninstall().await?;
        bed.install(old, &values).await?;
        bed.with_operator().await?;
        for (cache, file) in [&bed.cache, &plain].into_iter().zip(&manifests) {
            cache.apply_file(file).await?;
        }
        bed.preloaded().await?;
        plain.settled(SETTLES).await?;
        let level = bed.cache.ring().await?.feature_level;
        let mut runs = [
            Run::start(&bed, &bed.cache, RUN, &[]).await?,
            Run::start_plain(&bed, &plain, "release-and-back-plain").await?,
        ];
        begin(&mut runs, "control").await?;
        tokio::time::sleep(Duration::from_secs(bed.settings.control_s)).await;

        begin(&mut runs, "new operator").await?;
        let before = [processes(&bed.cache.pods().await?), processes(&plain.pods().await?)];
        bed.install(&new, &values).await?;
        bed.kubernetes.operator_ready().await?;
        for (cache, linger_s) in [&bed.cache, &plain].into_iter().zip(lingers_s) {
            // Change a field that replaces no member. Once the change is observed, the new operator has reconciled the
            // cluster.
            cache.patch(&json!({ "maintenance": { "lingerSeconds": linger_s + 1 } })).await?;
            cache.settled(SETTLES).await?;
        }
        if !level.has(Feature::SlotMoves) {
            no_slots_move_among_old_members(&bed.cache).await?;
        }
        let after = [processes(&bed.cache.pods().await?), processes(&plain.pods().await?)];
        ensure!(before == after, "members were touched: {before:?} -> {after:?}");

        begin(&mut runs, "some members new").await?;
        bed.cache.patch(&json!({ "image": new.node_image, "maintenance": { "canarySeconds": CANARY_S } })).await?;
        both_versions_serve(&bed.cache, &new.node_image).await?;
        ensure!(bed.cache.ring().await?.feature_level == level, "old members do not know a higher level");

        begin(&mut runs, "back").await?;
        bed.cache.patch(&json!({ "image": old.node_image })).await?;
        served_alone_by(&bed.cache, &old.node_image, SHARDS).await?;
        ensure!(bed.cache.ring().await?.feature_level == level, "old members serve at a higher level");

        begin(&mut runs, "all members new").await?;
        let began = Instant::now();
        for ((cache, shards), linger_s) in [(&bed.cache, SHARDS), (&plain, 1)].into_iter().zip(lingers_s) {
            // Restore the linger time of the manifests.
            let maintenance = json!({ "lingerSeconds": linger_s, "canarySeconds": CANARY_S });
            let to_new = json!({ "image": new.node_image, "maintenance": maintenance });
            cache.patch(&to_new).await?;
            // Update one cluster while the other's members linger. Starting the pods of both at once starves members of
            // CPU for seconds, which counts as a member failure.
            served_alone_by(cache, &new.node_image, shards).await?;
        }
        for cache in [&bed.cache, &plain] {
            cache.settled(ROLLS).await?;
            all_run(cache, &new.node_image).await?;
            let risen = highest_level(cache).await?;
            ensure!(risen == FeatureLevel::SUPPORTED, "{} stays at feature level {risen}", cache.name);
            note(&bed.settings, RUN, &format!("feature level of {}", cache.name), format!("{level}, then {risen}"))?;
        }
        note(&bed.settings, RUN, "all members", format!("took {} s", began.elapsed().as_secs()))?;

        for (cache, file) in [&bed.cache, &plain].into_iter().zip(&manifests) {
            let said = cache.apply_file(file).await?;
            ensure!(said.trim_end().ends_with("unchanged"), "the release's manifest: {said}");
        }
        let [clustered, unclustered] = runs;
        clustered.finish().await?.must_be_flawless(COPIES)?;
        unclustered.finish().await?.must_be_flawless(COPIES)?;
        bed.preload("check").await?;
        // Other tests expect the shared cluster to have the fixture's spec.
        bed.cache.delete().await?;
        plain.delete().await
    });
}

#[test]
fn the_documented_rollback_of_the_operator_keeps_newer_fields_and_the_password() {
    claim("the_documented_rollback_of_the_operator_keeps_newer_fields_and_the_password", |bed| async move {
        let Some(release) = bed.settings.first_release.clone() else {
            bail!("{SKIPPED}: E2E_FIRST_RELEASE names no release");
        };
        bed.uninstall().await?;
        bed.with_operator().await?;
        let cache = Cache::new(&bed.kubernetes, "rolled-back");
        let (auth, maintenance) = (json!({ "generatePassword": true }), json!({ "onNoRoom": "ReplaceInPlace" }));
        let memory = json!({ "max": "64Mi" });
        cache
            .apply(&json!({ "shards": 1, "copies": 1, "memory": memory, "auth": auth, "maintenance": maintenance }))
            .await?;
        cache.settled(SETTLES).await?;
        let auth = json!({ "generatePassword": false, "passwordSecret": { "name": "rolled-back-password" } });
        cache.patch(&json!({ "auth": auth })).await?;
        cache.settled(SETTLES).await?;

        bed.install(&release.chart, &["--reset-then-reuse-values", "--set", "crds.install=false"]).await?;
        // Write once under the old operator. With the old CRD, this would drop the fields that it lacks.
        cache.patch(&json!({ "maintenance": { "lingerSeconds": LINGER_S } })).await?;
        bed.install(&bed.settings.chart(), &["--set", "crds.install=true"]).await?;
        bed.kubernetes.operator_ready().await?;
        cache.settled(ROLLS).await?;
        let spec = cache.object().await?["spec"].take();
        ensure!(spec["maintenance"]["onNoRoom"] == "ReplaceInPlace", "the rollback has erased a field: {spec}");
        let pods = serde_json::to_value(cache.pods().await?)?;
        let mut pods = pods.as_object().into_iter().flatten();
        ensure!(pods.all(|(_, pod)| pod.to_string().contains("rolled-back-password")), "a member has no password");
        cache.delete().await
    });
}

/// Requests one more shard, and reverts the request once the status explains why it is not fulfilled.
async fn no_slots_move_among_old_members(cache: &Cache) -> Result<()> {
    cache.patch(&json!({ "shards": SHARDS + 1 })).await?;
    until("the status to say that members are too old", SETTLES, || async {
        let object = cache.object().await?;
        Ok(match condition(&object, "Progressing") {
            Some(found) if found["status"] == "False" && found["reason"] == "MembersTooOld" => Ok(()),
            other => Err(format!("Progressing is {other:?}")),
        })
    })
    .await?;
    let ring = until("a ring", SETTLES, || async { Ok(Ok(cache.ring().await?)) }).await?;
    let (shards, moves) = (ring.shards.len(), ring.moves);
    ensure!(shards == usize::from(SHARDS) && moves.is_empty(), "there are {shards} shards, and the moves {moves:?}");
    cache.patch(&json!({ "shards": SHARDS })).await?;
    cache.settled(SETTLES).await
}

async fn begin(runs: &mut [Run], phase: &str) -> Result<()> {
    for run in runs {
        run.phase(phase).await?;
    }
    Ok(())
}

/// The in-sync members, split into those that run this image and the others.
async fn serving(cache: &Cache, image: &str) -> Result<(Vec<MemberId>, Vec<MemberId>)> {
    let (ring, images) = (cache.ring().await?, cache.images().await?);
    let in_sync = ring.shards.values().flat_map(|shard| shard.in_sync.keys().copied());
    Ok(in_sync.partition(|id| images.get(&cache.pod_name(*id)).is_some_and(|found| found == image)))
}

/// Waits until at least two in-sync members run this image, while others do not.
pub(crate) async fn both_versions_serve(cache: &Cache, image: &str) -> Result<()> {
    until("two members of this version", ROLLS, || async {
        let (new, old) = serving(cache, image).await?;
        let both = new.len() >= 2 && !old.is_empty();
        Ok(if both { Ok(()) } else { Err(format!("there are {new:?} beside {old:?}")) })
    })
    .await
}

/// Waits until all copies of `shards` shards are on members that run this image.
pub(crate) async fn served_alone_by(cache: &Cache, image: &str, shards: u16) -> Result<()> {
    until(&format!("members of {image} alone in {}", cache.name), ROLLS, || async {
        let (wanted, others) = serving(cache, image).await?;
        let is_done = others.is_empty() && wanted.len() == usize::from(shards) * COPIES;
        Ok(if is_done { Ok(()) } else { Err(format!("{others:?} serve, too")) })
    })
    .await
}

pub(crate) async fn all_run(cache: &Cache, image: &str) -> Result<()> {
    let images = cache.images().await?;
    ensure!(images.values().all(|found| found == image), "not all run {image}: {images:?}");
    Ok(())
}

/// Waits until the ring has the highest feature level that all its members support.
pub(crate) async fn highest_level(cache: &Cache) -> Result<FeatureLevel> {
    until("the highest feature level", SETTLES, || async {
        let ring = cache.ring().await?;
        let known = ring.members.values().filter_map(|member| Some(member.present.as_ref()?.feature_level)).min();
        Ok(if known == Some(ring.feature_level) {
            Ok(ring.feature_level)
        } else {
            Err(format!("the ring is at {}, its members know {known:?}", ring.feature_level))
        })
    })
    .await
}
