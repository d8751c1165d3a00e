//! Plans for a cluster that follows a source. The planner passes the user's requests to the ring, where the bridge
//! reads them. It never changes the migration's stage, because only the bridge can tell when a cut-over is safe.

use kube::ResourceExt;
use ringmaster_ring::{COPY_REQUEST, FollowRequests, FollowSettings, FollowStage, Generation, Ring, Settings, VOLUMES};

use super::draft::Draft;
use crate::crd::{Follow, FollowStatus, Serve, Stage, StorageSync};
use crate::names;
use crate::plan::facts::following::is_forwarding;
use crate::plan::facts::view::View;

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
