//! Decides whether members may be created from the spec's image, and which template to use otherwise.
//!
//! An image is proven once a data member that is not a spare has run it. A canary remains a spare until it has passed,
//! so this can be derived from the ring and the StatefulSets, without the status.

use std::collections::BTreeSet;

use ringmaster_ring::{Member, MemberId, ReplaceReason, Ring};

use super::members::replaced_by;
use super::view::{Trust, View};
use crate::crd::CanaryPhase;
use crate::observed::PodProblem;

/// The Kubernetes reasons for a container that fails to start, possibly because of its image.
const IMAGE_PROBLEMS: [&str; 9] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "ImageInspectError",
    "CreateContainerConfigError",
    "CreateContainerError",
    "RunContainerError",
    CRASH_LOOP,
];
pub(crate) const CRASH_LOOP: &str = "CrashLoopBackOff";

pub(super) fn trust(view: &View<'_>, ring: &Ring) -> Trust {
    let spec = view.spec;
    if established(ring).all(|member| !view.is_outdated(member)) {
        return Trust::Proven;
    }
    let aborted = view.last_status.canary().filter(|canary| canary.phase == CanaryPhase::Aborted);
    if aborted.is_some_and(|canary| canary.template == spec.template.0 && canary.seconds == spec.canary_s) {
        Trust::Refused
    } else if needs_canary(view, ring, &spec.template.0) {
        Trust::Untried
    } else {
        Trust::Proven
    }
}

/// The spare that is testing an image. The spec may name a different image by now.
pub(crate) fn canary(view: &View<'_>, ring: &Ring) -> Option<MemberId> {
    let is_rollout = |spare: &Member| spare.replaces.as_ref().is_some_and(|it| it.reason == ReplaceReason::Outdated);
    let is_refused = |spare: &Member| view.trust == Trust::Refused && !view.is_outdated(spare);
    let spares = ring.members.iter().filter(|(_, m)| m.is_active() && replaced_by(ring, m).is_some());
    let mut spares = spares.filter(|(_, spare)| spare.shard.is_some() && is_rollout(spare));
    spares.find(|(_, spare)| is_refused(spare) || needs_canary(view, ring, &spare.template)).map(|(id, _)| *id)
}

/// The template hash for a member that is not a canary: the current spec's if its image is proven, otherwise the newest
/// member's.
pub(crate) fn proven_template(view: &View<'_>, ring: &Ring) -> String {
    let mut former = established(ring).rev().filter(|member| view.trust != Trust::Proven && view.is_outdated(member));
    let former = former.find(|member| view.spec_of(&member.template).is_some());
    former.map_or(&view.spec.template.0, |member| &member.template).clone()
}

/// What keeps a member from running, if its image may be the cause.
pub(crate) fn problem<'a>(view: &View<'a>, id: MemberId) -> Option<&'a PodProblem> {
    let problem = view.pod(id)?.problem.as_ref().filter(|_| !view.is_on_lost_node(id));
    problem.filter(|problem| IMAGE_PROBLEMS.contains(&problem.reason.as_str()))
}

fn needs_canary(view: &View<'_>, ring: &Ring, template: &str) -> bool {
    let templates: BTreeSet<&str> = established(ring).map(|member| member.template.as_str()).collect();
    if view.spec.canary_s == 0 || templates.contains(template) {
        return false;
    }
    let image_of = |template: &str| match template == view.spec.template.0 {
        true => Some(view.spec.image.clone()),
        false => view.spec_of(template).map(|spec| spec.image),
    };
    let proven: Vec<String> = templates.into_iter().filter_map(image_of).collect();
    !proven.is_empty() && image_of(template).is_some_and(|image| !proven.contains(&image))
}

/// The data members that have run and are not spares.
fn established(ring: &Ring) -> impl DoubleEndedIterator<Item = &Member> {
    let have_run = ring.members.values().filter(|m| m.is_active() && m.shard.is_some() && m.present.is_some());
    have_run.filter(|member| replaced_by(ring, member).is_none())
}
