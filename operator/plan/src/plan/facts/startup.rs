//! Diagnoses why a member does not start, and describes its progress until it is in sync.

use ringmaster_ring::{Member, MemberId};

use super::members::{is_busy, is_loading, seconds_left};
use super::rounding::rounded;
use super::view::View;
use super::{users, volumes};
use crate::names::{self, SIDECAR_NOT_READY};
use crate::observed::{Pod, PodProblem, StatefulSet, Workload};

pub(crate) const POD_NOT_CREATED: &str = "PodNotCreated";

/// A StatefulSet creates its pod within this time, unless the pod is rejected.
const POD_CREATE_TIMEOUT_S: i64 = 15;

/// How long pulling the image and mounting volumes may take before the operator reports a problem.
const CONTAINER_CREATE_TIMEOUT_S: i64 = 60;
/// The reason of a member's problem while its trial pod finds no node.
pub(crate) const WOULD_PREEMPT: &str = "WouldPreempt";
/// A trial pod that finds room finishes within this time.
const CHECK_TIMEOUT_S: i64 = 30;
/// How long the sidecars of a new member may take to become ready before the status reports them.
const READY_TIMEOUT_S: i64 = 30;

/// What keeps a member from running, as far as Kubernetes says, or from joining the ring.
pub(crate) fn problem(view: &View<'_>, id: MemberId) -> Option<PodProblem> {
    let Some(workload) = view.workload(id) else { return would_preempt(view, id) };
    if let Some(refused) =
        version_problem(view, id).or_else(|| unreadable_password(view, workload)).or_else(|| volumes::unbound(view, id))
    {
        return Some(refused);
    }
    match (&workload.pod, &workload.set) {
        // The pod is only waiting for a retired member to free a node.
        (Some(_), _) if awaited_node(view, id).is_some() => None,
        // The problem is resolved, but the kubelet has not reported that yet.
        (Some(pod), _) if pod.never_ran && !view.has_never_run(id, pod) => None,
        (Some(pod), _) => pod.problem.clone().or_else(|| container_not_created(view, id, pod)),
        (None, Some(set)) => pod_not_created(view, id, set),
        (None, None) => None,
    }
}

/// Why a StatefulSet has no pod. It reports the cause only in events, not in its status.
fn pod_not_created(view: &View<'_>, id: MemberId, set: &StatefulSet) -> Option<PodProblem> {
    let refusal = view.observed.environment.pod_rejections.get(&id);
    if refusal.is_none() && view.seconds_since(set.created_at) < POD_CREATE_TIMEOUT_S {
        return None;
    }
    let namespace = &view.spec.namespace;
    let events = format!("`kubectl get events -n {namespace} --field-selector reason=FailedCreate`");
    let message = match refusal {
        None => format!(
            "its StatefulSet has not created a pod, perhaps because a quota or an admission webhook rejects it: see {events}"
        ),
        Some(refusal) => {
            // Strip the pod's name, or the same error would count as a separate problem for each member.
            let why = refusal.split_once(" is forbidden: ").map_or(refusal.as_str(), |(_, why)| why);
            format!("its pod cannot be created: {why}. {}", advice(why, namespace).unwrap_or(format!("See {events}")))
        }
    };
    Some(PodProblem { reason: POD_NOT_CREATED.to_owned(), message })
}

/// Advice for an API server rejection, chosen by matching its message.
fn advice(refusal: &str, namespace: &str) -> Option<String> {
    let has = |words: &str| refusal.contains(words);
    if has("exceeded quota") && (has("requests.storage") || has("persistentvolumeclaims")) {
        return Some(format!(
            "The quota must leave room for a spare's volumes in addition to those of the members: `kubectl describe quota -n {namespace}`"
        ));
    }
    if has("exceeded quota") || has("failed quota") {
        return Some(format!(
            "The quota must leave room for a spare in addition to the members: `kubectl describe quota -n {namespace}`. Lowering spec.memory.max or spec.resources also helps"
        ));
    }
    let field = if has("PriorityClass") {
        "Check spec.pod.priorityClassName"
    } else if has("service account") || has("serviceaccount") {
        "Check spec.pod.serviceAccountName"
    } else if has("admission webhook") || has("ValidatingAdmissionPolicy") {
        "Add what the policy requires to spec.pod.labels or spec.pod.annotations"
    } else if has("limit to request ratio") || has(" usage per ") {
        "Make spec.resources, spec.memory.max and the resources of sidecars fit the LimitRange"
    } else if has("PodSecurity") || has(" is invalid: ") {
        "Check the sidecars, volumes and securityContext in spec.pod"
    } else {
        return None;
    };
    Some(format!("{field}: `kubectl edit cachecluster -n {namespace}`"))
}

/// The kubelet mounts the Secret before it creates the container, and reports a missing one only in events.
fn unreadable_password(view: &View<'_>, workload: &Workload) -> Option<PodProblem> {
    let is_starting = workload.pod.as_ref().is_some_and(|pod| pod.starting_since.is_some());
    password_problem(view).filter(|_| is_starting)
}

/// What is wrong with the Secret that `auth.passwordSecret` names.
pub(crate) fn password_problem(view: &View<'_>) -> Option<PodProblem> {
    let problem = view.observed.environment.password.as_ref()?;
    let wanted = view.spec.password.as_ref()?;
    let message = users::describe_problem(problem, wanted, &view.spec.namespace, "auth.passwordSecret");
    Some(PodProblem { reason: "PasswordMissing".to_owned(), message })
}

/// The retired member, and its node, that an unschedulable member is waiting for. Anti-affinity keeps a second copy of
/// the shard off that node, which the scheduler reports as a lack of nodes.
fn awaited_node<'a>(view: &View<'a>, id: MemberId) -> Option<(MemberId, &'a str)> {
    let ring = view.ring?;
    let set = view.stateful_set(id)?;
    let is_refused = view.pod(id).is_some_and(|pod| pod.node.is_none() && pod.problem.is_some());
    let shard = ring.members.get(&id)?.shard.filter(|_| is_refused && set.own_node_required)?;
    let retired = ring.members.iter().filter(|(_, member)| !member.is_active() && member.shard == Some(shard));
    let mut nodes = retired.filter_map(|(id, _)| Some((*id, view.node_name(*id)?, view.node(*id)?)));
    let found = nodes.find(|(_, name, node)| node.admits(name, &view.spec.placement))?;
    Some((found.0, found.1))
}

/// The problem of a running process that the ring rejects because its version is too old.
fn version_problem(view: &View<'_>, id: MemberId) -> Option<PodProblem> {
    let level = view.refused_level(id)?;
    let needed = view.ring?.feature_level;
    let image = view.image(id).unwrap_or_else(|| "its image".to_owned());
    Some(PodProblem {
        reason: "ImageTooOld".to_owned(),
        message: format!(
            "{image} supports feature level {level}, but the ring is at level {needed} and cannot go back: set an image that supports that level"
        ),
    })
}

/// Reports a container that takes too long to be created. A failed volume mount appears only in events, so the pod's
/// status shows nothing but the delay.
fn container_not_created(view: &View<'_>, id: MemberId, pod: &Pod) -> Option<PodProblem> {
    let since = pod.starting_since?;
    (view.seconds_since(since) >= CONTAINER_CREATE_TIMEOUT_S).then(|| PodProblem {
        reason: "ContainerCreating".to_owned(),
        message: format!(
            "its container has not been created, perhaps because of a missing Secret or volume, or a slow image pull: see `kubectl describe pod {} -n {}`",
            names::pod(&view.spec.name, id),
            view.spec.namespace
        ),
    })
}

pub(crate) fn waiting_for(view: &View<'_>, id: MemberId, member: &Member) -> String {
    let name = view.name(id);
    if let Some((retired, node)) = awaited_node(view, id) {
        return format!("{} to free {node} for {name}, which it does once its clients have left", view.name(retired));
    }
    if let Some(PodProblem { reason, message }) = problem(view, id) {
        return format!("{name} to start: {reason}: {message}");
    }
    let Some(status) = view.status(id) else {
        return match view.pod(id) {
            _ if view.is_on_lost_node(id) => format!("the node of {name} to be ready again"),
            None => format!("{name} to be created"),
            Some(pod) if pod.node.is_none() => format!("{name} to be scheduled"),
            Some(pod) if pod.is_withdrawn => format!("{name} to respond again"),
            Some(_) => format!("{name} to start"),
        };
    };
    if is_busy(status) {
        let work = if is_loading(status) { "load its data from" } else { "write its data to" };
        return format!("{name} to {work} its disk");
    }
    if member.boot() != Some(status.presence.boot) {
        return format!("{name} to join the ring");
    }
    let Some(sync) = status.sync else {
        let up_to = if status.lag_records > 0 { "up to " } else { "" };
        return format!(
            "{name} to be in sync, {up_to}{} behind",
            crate::counted(rounded(status.lag_records), "record")
        );
    };
    let mebibytes = |bytes: u64| bytes >> 20;
    let percent = sync.bytes_done.saturating_mul(100).checked_div(sync.bytes_total).unwrap_or(0).min(100);
    let about = seconds_left(sync).map(|seconds| format!(", about {seconds} s left")).unwrap_or_default();
    format!("{name} to sync: {percent}% ({} of {} MiB{about})", mebibytes(sync.bytes_done), mebibytes(sync.bytes_total))
}

fn would_preempt(view: &View<'_>, id: MemberId) -> Option<PodProblem> {
    let check = view.observed.environment.room_checks.get(&id)?;
    (!check.has_passed && !check.lacks_class && view.seconds_since(check.created_at) >= CHECK_TIMEOUT_S).then(|| PodProblem {
        reason: WOULD_PREEMPT.to_owned(),
        message: "there is no room for it, and with the new pod.priorityClassName it could preempt another member: make room for one more pod, or revert that field".to_owned(),
    })
}

/// The sidecar that keeps a running member's pod from being ready, and so out of the cluster's Service.
pub(crate) fn unready_sidecar<'a>(view: &View<'a>, id: MemberId) -> Option<&'a PodProblem> {
    let is_due = view.seconds_since(view.stateful_set(id)?.created_at) >= READY_TIMEOUT_S;
    let pod = view.pod(id).filter(|pod| is_due && !pod.is_deleting())?;
    pod.problem.as_ref().filter(|problem| problem.reason == SIDECAR_NOT_READY)
}
