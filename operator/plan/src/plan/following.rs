//! Plans for a cluster that follows a source. The planner passes the user's requests to the ring, where the bridge
//! reads them. It never changes the migration's stage, because only the bridge can tell when a cut-over is safe.

mod status;

use kube::ResourceExt;
use ringmaster_ring::{COPY_REQUEST, FollowRequests, FollowSettings, FollowStage, Generation, Ring, Settings, VOLUMES};

use super::draft::Draft;
use super::view::View;
use crate::crd::{CacheClusterSpec, Follow, FollowProblem, FollowStatus, Serve, Stage, StorageSync};
use crate::{Observed, Spec, names};

pub use status::{CAUGHT_UP, progress};
pub(super) use status::{condition, report};

/// Reasons for which a cut-over waits although nothing is wrong.
const TRANSIENT: [&str; 2] = ["NotCaughtUp", "ClusterChanged"];

/// Whether the ring sends requests to a source, or may do so again.
pub(crate) fn is_forwarding(ring: &Ring) -> bool {
    ring.settings.stage().is_some_and(|stage| !stage.is_serving())
}

/// Members keep the source's Secret for as long as they forward, even if `follow` was removed too early.
pub(super) fn effective_spec(observed: &Observed, spec: Spec) -> Spec {
    if observed.cluster.spec.follow.is_some() || !observed.ring.as_ref().is_some_and(is_forwarding) {
        return spec;
    }
    let mut recipes = observed.workloads.values().rev().filter_map(|workload| workload.set.as_ref()?.recipe.as_ref());
    match recipes.find_map(|recipe| serde_json::from_str::<CacheClusterSpec>(recipe).ok()?.follow) {
        Some(follow) => spec.with_follow(follow),
        None => spec,
    }
}

/// The initial `following` setting of a new ring. A later generation follows the source only if no earlier one can have
/// cut over.
pub(super) fn at_bootstrap(view: &View<'_>, generation: Generation) -> Option<Box<FollowSettings>> {
    let follow = view.observed.cluster.spec.follow.as_ref()?;
    let was_forwarding = |former: &FollowStatus| former.stage == Stage::Forwarding && !former.cut_over_pending;
    let is_due = generation == Generation(1)
        || follow.serve == Serve::Source && view.last_status.follow().is_some_and(was_forwarding);
    let wanted = requests(view, follow);
    is_due.then(|| Box::new(FollowSettings { url: follow.url.clone(), stage: FollowStage::Forwarding, wanted }))
}

/// Blocks the bootstrap if it is unknown whether the lost ring had cut over. Forwarding could bring back outdated data,
/// and serving would split the applications between two writers. Returns whether it blocked.
pub(super) fn refuse_unknown_stage(view: &View<'_>, generation: Generation, draft: &mut Draft) -> bool {
    let has_followed = view.observed.cluster.spec.follow.is_some() || view.last_status.follow().is_some();
    let is_unknown = has_followed && at_bootstrap(view, generation).is_none() && !view.last_status.has_cut_over();
    if is_unknown {
        draft.block(
            "CutOverUnknown",
            "all members were lost, and it is unknown whether they had cut over: delete the CacheCluster and create it again, without follow to start empty. To follow the source again, first set its min-replicas-to-write back if that is 99",
        );
    }
    is_unknown
}

/// The settings with which survivors recover. They may have missed the cut-over.
pub(super) fn after_recovery(view: &View<'_>, ring: &Ring) -> Settings {
    match is_forwarding(ring) && view.last_status.has_cut_over() {
        true => Settings { restoring: None, following: None, ..ring.settings.clone() },
        false => ring.settings.clone(),
    }
}

/// What [`Settings::following`] should be.
pub(super) fn desired(view: &View<'_>, ring: &Ring) -> Option<Box<FollowSettings>> {
    let mut following = ring.settings.following.clone()?;
    match (&view.observed.cluster.spec.follow, following.stage.is_serving()) {
        (None, true) => return None,
        (None, false) => following.wanted.cut_over = false,
        // Keep the URL after the cut-over, or the bridge would fence a server that was never followed.
        (Some(follow), true) => following.wanted.unfenced = follow.unfenced,
        (Some(follow), false) => (following.url, following.wanted) = (follow.url.clone(), requests(view, follow)),
    }
    Some(following)
}

fn requests(view: &View<'_>, follow: &Follow) -> FollowRequests {
    // An annotation may be far longer than anything that belongs in the ring.
    const LENGTH_MAX: usize = 1_024;
    let annotations = view.observed.cluster.annotations();
    let annotation = |key: &str| -> String {
        annotations.get(key).map_or("", |text| text.trim()).chars().take(LENGTH_MAX).collect()
    };
    let mut words = vec![annotation(names::ANNOTATION_ACCEPT_EMPTY)];
    words.extend(follow.accept.iter().map(|loss| loss.name().to_owned()));
    let copy = Some(annotation(names::ANNOTATION_COPY_AGAIN)).filter(|request| !request.is_empty());
    words.extend(copy.map(|request| format!("{COPY_REQUEST}{}", request.replace(' ', "_"))));
    let on_volumes = view.spec.persistence.as_ref().filter(|_| view.spec.volumes().is_some());
    words.extend(on_volumes.map(|persistence| match persistence.sync {
        StorageSync::EverySecond => format!("{VOLUMES}everySecond"),
        StorageSync::Always => format!("{VOLUMES}always"),
    }));
    let hold_ms = follow.hold_seconds.map(|seconds| seconds.unsigned_abs().saturating_mul(1_000));
    FollowRequests {
        cut_over: follow.serve == Serve::Here,
        unfenced: follow.unfenced,
        ignore_clients: follow.ignore_clients,
        hold_ms: hold_ms.unwrap_or(FollowRequests::default().hold_ms),
        verify: annotation(names::ANNOTATION_VERIFY),
        words: words.join(" "),
    }
}

pub(super) fn report_progress(view: &View<'_>, draft: &mut Draft) {
    let Some(status) = report(view) else { return };
    let Some(follow) = &view.observed.cluster.spec.follow else {
        if status.stage != Stage::Serving {
            draft.block(
                "FollowRemoved",
                "follow was removed before the cut-over, so members keep forwarding: put it back, or move the applications back to the source and delete the CacheCluster",
            );
        }
        return;
    };
    if let Some(FollowProblem { reason, message }) = &status.problem {
        draft.warn(reason, message);
    }
    if let Some(FollowProblem { reason, message }) = status.cut_over_problem.as_ref()
        && status.cut_over_pending
        && !TRANSIENT.contains(&reason.as_str())
    {
        draft.warn(reason, format!("the cut-over is waiting: {message}"));
    }
    let is_verifying = status.verification.is_some_and(|verification| !verification.finished);
    match (status.stage, follow.serve) {
        (Stage::Serving, Serve::Source) => draft.warn(
            "AlreadyServing",
            "the cluster serves its own data and cannot forward to the source: set follow.serve to Here, or remove follow",
        ),
        (Stage::Serving, Serve::Here) => draft.notes.push("remove follow once the source is retired".to_owned()),
        (_, Serve::Here) => draft.activities.push("cutting over".to_owned()),
        _ if !status.progress.is_empty() => draft.activities.push(format!("copying {}: {}", follow.url, status.progress)),
        _ if is_verifying => draft.activities.push("comparing the data with the source".to_owned()),
        _ => draft.notes.push(format!("following {} until the cut-over", follow.url)),
    }
}
