//! Warns about problems that block nothing now, but will later disrupt a drain or keep a spare from starting.

use crate::buckets::adopted_buckets;
use crate::crd::{CanaryPhase, CanaryReport, OnCordon};
use crate::names::SIDECAR_NOT_READY;
use crate::observed::{self, CertificateProblem};
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::startup::{self, unready_sidecar};
use crate::plan::facts::view::{Trust, View};
use crate::plan::facts::vocabulary::{INVALID_SPEC, ROLL_ABORTED};
use crate::spec::describe_problems;

pub(crate) fn report(view: &View<'_>, draft: &mut Draft) {
    let pdbs = &view.observed.environment.foreign_pdbs;
    if !pdbs.is_empty() {
        draft.warn(
            "SeveralBudgets",
            format!(
                "`kubectl drain` cannot evict members, because several PodDisruptionBudgets select them: delete {}, or change the selector",
                pdbs.join(", ")
            ),
        );
    }
    let adopted = view.ring.into_iter().flat_map(|ring| adopted_buckets(&view.observed.cluster, ring));
    draft.notes.extend(adopted.map(|(name, _)| {
        format!("the adopted volumes hold the bucket {name}: create that CacheBucket to use it, or to delete it")
    }));
    let has_karpenter = view.observed.nodes.values().any(|node| node.is_karpenter());
    if has_karpenter && observed::is_ignored_by_karpenter(&view.spec.placement) {
        draft.warn(
            "DrainsDoNotWait",
            "Karpenter does not wait for pods that tolerate the taint karpenter.sh/disrupted, and the members do: limit placement.tolerations to the keys that they need",
        );
    }
    if view.spec.on_cordon == OnCordon::Replace && view.observed.nodes.values().any(|node| node.is_aks()) {
        draft.warn(
            "BudgetsBlockUpgrades",
            "AKS may refuse to upgrade while a PodDisruptionBudget allows no eviction, as those of this cluster do until a node is cordoned: set maintenance.onCordon to Ignore",
        );
    }
    if let Some(CertificateProblem { reason, message, is_tolerable: _ }) = view.certificate_problem() {
        draft.warn(reason, message.clone());
    }
    let problems = describe_problems(&view.observed.environment.invalid_settings);
    if !problems.is_empty() {
        draft.warn(INVALID_SPEC, format!("users or settings are not updated because members would reject {problems}"));
    }
    if let Some(Err(problem)) = &view.observed.environment.connection_secret {
        draft.warnings.push(problem.clone());
    }
    draft.notes.extend(view.observed.environment.held_back.iter().map(|held| held.message.clone()));
    // Running members have already read the password, but a new member could not.
    if let Some(problem) = startup::password_problem(view)
        && draft.blockers.iter().all(|blocker| blocker.reason != problem.reason)
    {
        draft.warn(&problem.reason, format!("new members cannot start: {}", problem.message));
    }
}

/// Preserves the last canary report if this plan cannot judge the canary, and warns about an aborted rolling update.
pub(crate) fn report_canary(view: &View<'_>, draft: &mut Draft) {
    if view.trust == Trust::Refused || view.ring.is_none() || view.spec.paused {
        draft.canary = view.last_status.canary().filter(|canary| canary.template == view.spec.template.0).cloned();
    }
    if let Some(CanaryReport { phase: CanaryPhase::Aborted, image, message, .. }) = &draft.canary {
        let message = format!(
            "the rolling update to {image} was aborted, and the members keep their image: {message}. Change spec.image, or change maintenance.canarySeconds to retry"
        );
        draft.warn(ROLL_ABORTED, message);
    }
}

/// Reports the first member with a failing sidecar, unless a replacement reports one already.
pub(crate) fn report_sidecar(view: &View<'_>, draft: &mut Draft) {
    let active = view.ring.iter().flat_map(|ring| &ring.members).filter(|(_, member)| member.is_active());
    let first = active.map(|(id, _)| *id).find_map(|id| Some((id, unready_sidecar(view, id)?)));
    if let Some((id, problem)) = first
        && draft.blockers.iter().all(|blocker| blocker.reason != SIDECAR_NOT_READY)
    {
        draft.warn(SIDECAR_NOT_READY, format!("the pod of {} is not ready: {}", view.name(id), problem.message));
    }
}
