//! Tells of what keeps nothing from going on today, and will cost a drain its order or a spare its start.

use super::draft::Draft;
use super::replace;
use super::view::View;
use crate::observed::{self, CertificateProblem, Node};

pub(super) fn tell(view: &View<'_>, draft: &mut Draft) {
    let budgets = &view.observed.surroundings.budgets;
    if !budgets.is_empty() {
        draft.warn(
            "SeveralBudgets",
            format!(
                "Kubernetes evicts no pod that several disruption budgets select, so `kubectl drain` fails at members: delete {}, or have it select other pods",
                budgets.join(", ")
            ),
        );
    }
    let has_karpenter = view.observed.nodes.values().any(Node::is_made_for_pods);
    if has_karpenter && observed::is_ignored_by_karpenter(&view.spec.placement) {
        draft.warn(
            "DrainsDoNotWait",
            "Karpenter waits for no pod that tolerates its taint karpenter.sh/disrupted, and members do: name the keys in placement.tolerations that they need",
        );
    }
    if let Some(CertificateProblem { reason, message, is_tolerable: _ }) = view.certificate_problem() {
        draft.warn(reason, message.clone());
    }
    let misfits: Vec<String> = view.observed.surroundings.misfits.iter().map(ToString::to_string).collect();
    if !misfits.is_empty() {
        let why =
            format!("users or settings stay as they are, because members would not understand {}", misfits.join("; "));
        draft.warn("InvalidSpec", why);
    }
    // Members that run have read it. The next one could not.
    if let Some(problem) = replace::password_problem(view)
        && draft.blockers.iter().all(|blocker| blocker.reason != problem.reason)
    {
        draft.warn(&problem.reason, format!("no member can be made: {}", problem.message));
    }
}
