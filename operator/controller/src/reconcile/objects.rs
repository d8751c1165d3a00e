//! Converts Kubernetes objects to the summaries that the planner uses.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Node, Pod, PodCondition};
use kube::ResourceExt;
use ringmaster_plan::backups::JOB_CONTAINERS;
use ringmaster_plan::crd::CacheClusterSpec;
use ringmaster_plan::{Bytes, OOM_KILLED, Timestamp, build, names, observed};
use ringmaster_ring::Generation;

/// Waiting reasons that do not mean that a container is stuck, unless it waits too long.
const HARMLESS_WAITS: [&str; 2] = ["ContainerCreating", "PodInitializing"];

pub(super) fn read_labels(workload: &mut observed::Workload, labels: &BTreeMap<String, String>) {
    let generation = labels.get(names::LABEL_GENERATION).and_then(|text| text.parse().ok());
    workload.generation = generation.unwrap_or(Generation(1));
    workload.shard = labels.get(names::LABEL_SHARD).and_then(|text| text.parse().ok());
}

pub(super) fn stateful_set(set: &StatefulSet) -> observed::StatefulSet {
    observed::StatefulSet {
        uid: set.uid().unwrap_or_default(),
        template: set.annotations().get(names::ANNOTATION_TEMPLATE).cloned().unwrap_or_default(),
        recipe: set.annotations().get(names::ANNOTATION_RECIPE).cloned(),
        created_at: set.creation_timestamp().map_or(Timestamp::UNIX_EPOCH, |time| time.0),
        deleting: set.metadata.deletion_timestamp.is_some(),
        own_node_required: set.labels().contains_key(names::LABEL_OWN_NODE),
        restart_requested: is_restart_requested(set),
        is_scaled: set.spec.as_ref().and_then(|spec| spec.replicas).is_some_and(|replicas| replicas != 1),
    }
}

/// The annotation that `kubectl rollout restart` writes.
const ANNOTATION_RESTART: &str = "kubectl.kubernetes.io/restartedAt";

/// A value from `spec.pod.annotations` does not request a restart: the member was created with it.
fn is_restart_requested(set: &StatefulSet) -> bool {
    let of_pods = set.spec.as_ref().and_then(|spec| spec.template.metadata.as_ref()?.annotations.as_ref());
    let Some(present) = of_pods.and_then(|annotations| annotations.get(ANNOTATION_RESTART)) else { return false };
    let recipe = set.annotations().get(names::ANNOTATION_RECIPE);
    let recipe = recipe.and_then(|recipe| serde_json::from_str::<CacheClusterSpec>(recipe).ok());
    recipe.is_none_or(|recipe| recipe.pod.annotations.get(ANNOTATION_RESTART) != Some(present))
}

pub(crate) fn pod(pod: &Pod) -> observed::Pod {
    summarize_pod(&[build::CONTAINER], pod)
}

/// The pod of a backup or of a restore.
pub(crate) fn job_pod(pod: &Pod) -> observed::Pod {
    summarize_pod(&JOB_CONTAINERS, pod)
}

/// Containers whose names are not in `own_names` are sidecars.
fn summarize_pod(own_names: &[&str], pod: &Pod) -> observed::Pod {
    let status = pod.status.clone().unwrap_or_default();
    let conditions = status.conditions.unwrap_or_default();
    let containers = status.container_statuses.unwrap_or_default();
    let inits = status.init_container_statuses.unwrap_or_default();
    let own = containers.iter().find(|container| own_names.contains(&container.name.as_str()));
    let sidecar = own.and_then(|own| sidecar_problem(own, &inits, &containers));
    let is_blocked = sidecar.as_ref().is_some_and(|problem| problem.reason == names::SIDECAR_NOT_STARTED);
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready" && condition.status == "True");
    let scheduled = conditions.iter().find(|condition| condition.type_ == "PodScheduled" && condition.status == "True");
    // There is no container status until the kubelet has seen the pod.
    let is_created = own.is_some_and(|own| !is_being_created(own));
    let of_container = own.and_then(stuck_container).map(|problem| lowered_limit(pod).unwrap_or(problem));
    observed::Pod {
        uid: pod.uid().unwrap_or_default(),
        node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        killed_at: pod.metadata.deletion_timestamp.as_ref().map(|time| time.0),
        grace_s: pod.metadata.deletion_grace_period_seconds.unwrap_or(0),
        restarts: own.and_then(|own| u32::try_from(own.restart_count).ok()).unwrap_or(0),
        ready_since: ready.and_then(|ready| ready.last_transition_time.as_ref()).map(|time| time.0),
        is_withdrawn: conditions.iter().any(|condition| condition.reason.as_deref() == Some(names::COPY_LOST)),
        starting_since: scheduled
            .filter(|_| !is_created)
            .and_then(|scheduled| scheduled.last_transition_time.as_ref())
            .map(|time| time.0),
        problem: of_container.or(sidecar).or_else(|| unscheduled(&conditions)).or_else(|| {
            // An evicted or rejected pod has the reason in its status.
            let failed = status.phase.as_deref() == Some("Failed");
            failed.then(|| observed::PodProblem {
                reason: status.reason.clone().unwrap_or_else(|| "PodFailed".to_owned()),
                message: status.message.clone().unwrap_or_default(),
            })
        }),
        memory_limit: memory_limit(pod),
        oom_killed_at: own.and_then(oom_killed_at),
        never_ran: own.is_some_and(|own| was_never_started(own, is_blocked)),
        is_orphan: pod.owner_references().is_empty(),
        priority: pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0),
    }
}

/// The problem of a sidecar (from the spec, or injected) that keeps the member from starting or its pod from becoming
/// ready. Such problems have separate reasons, so that the member's image is not blamed.
fn sidecar_problem(
    member: &ContainerStatus,
    inits: &[ContainerStatus],
    containers: &[ContainerStatus],
) -> Option<observed::PodProblem> {
    let (reason, sidecar) = if is_being_created(member) {
        let blocks = |init: &&ContainerStatus| stuck_container(init).is_some() || failure(init).is_some();
        (names::SIDECAR_NOT_STARTED, inits.iter().find(blocks)?)
    } else {
        // An init container that has completed counts as ready.
        (names::SIDECAR_NOT_READY, inits.iter().chain(containers).find(|other| member.ready && !other.ready)?)
    };
    let waits = stuck_container(sidecar).map(|problem| format!("is in {}: {}", problem.reason, problem.message));
    let state = waits.or_else(|| failure(sidecar).map(|code| format!("exited with code {code}")));
    let message = format!("the container {} {}", sidecar.name, state.as_deref().unwrap_or("is not ready"));
    Some(observed::PodProblem { reason: reason.to_owned(), message })
}

/// The exit code of a container that has failed and was not restarted yet.
fn failure(container: &ContainerStatus) -> Option<i32> {
    Some(container.state.as_ref()?.terminated.as_ref()?.exit_code).filter(|code| *code != 0)
}

fn oom_killed_at(container: &ContainerStatus) -> Option<Timestamp> {
    let end =
        [&container.state, &container.last_state].into_iter().find_map(|state| state.as_ref()?.terminated.as_ref())?;
    end.finished_at.as_ref().filter(|_| end.reason.as_deref() == Some(OOM_KILLED)).map(|time| time.0)
}

fn member_container(pod: &Pod) -> Option<&Container> {
    pod.spec.as_ref()?.containers.iter().find(|container| container.name == build::CONTAINER)
}

fn memory_limit(pod: &Pod) -> Option<Bytes> {
    Bytes::parse(&member_container(pod)?.resources.as_ref()?.limits.as_ref()?.get("memory")?.0).ok()
}

/// Why a spare refuses to start, if its memory limit is the cause.
fn lowered_limit(pod: &Pod) -> Option<observed::PodProblem> {
    let minimum =
        member_container(pod)?.env.iter().flatten().find(|variable| variable.name == names::MEMORY_LIMIT_MIN)?;
    let limit = memory_limit(pod)?;
    let minimum = Bytes::parse(minimum.value.as_ref()?).ok()?;
    (limit < minimum).then(|| observed::PodProblem {
        reason: "MemoryLimitLowered".to_owned(),
        message: format!(
            "its memory limit was lowered from {minimum} to {limit}, so its primary would have to evict keys: exempt members from the admission webhook or autoscaler that did this, and delete the pod"
        ),
    })
}

/// Whether a container could not be started, for example because of its image, and never ran. Until the kubelet reports
/// this, the container may already have started.
fn was_never_started(container: &ContainerStatus, is_blocked: bool) -> bool {
    let has_ended = container.last_state.as_ref().is_some_and(|last| last.terminated.is_some());
    (is_blocked || stuck_container(container).is_some()) && container.restart_count == 0 && !has_ended
}

fn is_being_created(container: &ContainerStatus) -> bool {
    let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
    waiting.is_some_and(|waiting| waiting.reason.as_deref().is_none_or(|reason| HARMLESS_WAITS.contains(&reason)))
}

fn stuck_container(container: &ContainerStatus) -> Option<observed::PodProblem> {
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    let reason = waiting.reason.clone()?;
    if HARMLESS_WAITS.contains(&reason.as_str()) {
        return None;
    }
    let last = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    let ended = last.map_or_else(String::new, |last| match last.reason.as_deref() {
        Some(OOM_KILLED) => format!(" (it was {OOM_KILLED})"),
        _ => format!(" (exit code {})", last.exit_code),
    });
    let hint = match reason.as_str() {
        "ErrImagePull" | "ImagePullBackOff" => " (a private registry needs spec.imagePullSecrets)",
        _ => "",
    };
    Some(observed::PodProblem {
        reason,
        message: format!("{}{ended}{hint}", waiting.message.clone().unwrap_or_default()),
    })
}

fn unscheduled(conditions: &[PodCondition]) -> Option<observed::PodProblem> {
    let condition = conditions.iter().find(|c| c.type_ == "PodScheduled" && c.status == "False")?;
    Some(observed::PodProblem {
        reason: condition.reason.clone().unwrap_or_else(|| "Unschedulable".to_owned()),
        message: condition.message.clone().unwrap_or_default(),
    })
}

pub(crate) fn node(node: &Node) -> observed::Node {
    let spec = node.spec.clone().unwrap_or_default();
    let conditions = node.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let taints = spec.taints.unwrap_or_default().into_iter().map(|taint| observed::Taint {
        key: taint.key,
        value: taint.value.unwrap_or_default(),
        effect: taint.effect,
    });
    observed::Node {
        labels: node.labels().clone(),
        taints: taints.collect(),
        unschedulable: spec.unschedulable.unwrap_or(false),
        ready: conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True"),
        deleting: node.metadata.deletion_timestamp.is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn scheduled_pod(containers: serde_json::Value) -> observed::Pod {
        let conditions =
            json!([{"type": "PodScheduled", "status": "True", "lastTransitionTime": "2027-01-15T08:00:00Z"}]);
        let status = json!({"conditions": conditions, "containerStatuses": containers});
        pod(&serde_json::from_value(json!({"metadata": {}, "spec": {"containers": []}, "status": status})).unwrap())
    }

    fn container(state: serde_json::Value) -> serde_json::Value {
        json!([{"name": "node", "ready": false, "restartCount": 0, "image": "", "imageID": "", "state": state}])
    }

    #[test]
    fn a_failing_sidecar_is_named_and_does_not_count_as_a_crash_of_the_member() {
        let crashing =
            json!({"name": "agent", "restartCount": 4, "state": {"waiting": {"reason": "CrashLoopBackOff"}}});
        let running = json!({"name": "node", "ready": true, "state": {"running": {}}});
        let waiting = json!({"name": "node", "state": {"waiting": {"reason": "PodInitializing"}}});
        for (inits, containers, reason, never_ran) in [
            (json!([crashing]), json!([waiting]), "SidecarNotStarted", true),
            (json!([crashing]), json!([running]), "SidecarNotReady", false),
            (json!([]), json!([crashing, running]), "SidecarNotReady", false),
        ] {
            let status = json!({"initContainerStatuses": inits, "containerStatuses": containers});
            let pod = pod(&serde_json::from_value(json!({"spec": {"nodeName": "n"}, "status": status})).unwrap());
            assert_eq!((pod.restarts, pod.never_ran, pod.is_running()), (0, never_ran, !never_ran));
            let problem = pod.problem.unwrap();
            assert_eq!(problem.reason, reason);
            assert!(problem.message.starts_with("the container agent is in CrashLoopBackOff"), "{problem:?}");
        }
    }

    #[test]
    fn only_a_restart_annotation_that_is_not_from_the_spec_asks_for_a_restart() {
        let is_requested = |in_spec: serde_json::Value| {
            let recipe = json!({"shards": 1, "copies": 1, "pod": {"annotations": in_spec}}).to_string();
            let template = json!({"metadata": {"annotations": {ANNOTATION_RESTART: "noon"}}});
            let set = json!({"metadata": {"annotations": {names::ANNOTATION_RECIPE: recipe}}, "spec": {"template": template}});
            stateful_set(&serde_json::from_value(set).unwrap()).restart_requested
        };
        assert!(!is_requested(json!({ANNOTATION_RESTART: "noon"})));
        assert!(is_requested(json!({ANNOTATION_RESTART: "dawn"})) && is_requested(json!({})));
    }

    #[test]
    fn a_lowered_memory_limit_is_reported_as_the_cause_of_a_spares_crash() {
        let reason = |limit: &str| {
            let env = json!([{"name": names::MEMORY_LIMIT_MIN, "value": "1073741824"}]);
            let spec =
                json!({"containers": [{"name": "node", "env": env, "resources": {"limits": {"memory": limit}}}]});
            let status = json!({"containerStatuses": container(json!({"waiting": {"reason": "CrashLoopBackOff"}}))});
            pod(&serde_json::from_value(json!({"spec": spec, "status": status})).unwrap()).problem.unwrap().reason
        };
        assert_eq!([reason("512Mi"), reason("1Gi")], ["MemoryLimitLowered", "CrashLoopBackOff"]);
    }

    #[test]
    fn a_job_whose_container_cannot_start_names_the_cause() {
        let waiting = json!({"reason": "CreateContainerConfigError", "message": "secret not found"});
        for name in ["backup", "restore"] {
            let status = json!({"containerStatuses": [{"name": name, "state": {"waiting": waiting}}]});
            let pod = job_pod(&serde_json::from_value(json!({"status": status})).unwrap());
            assert_eq!(pod.problem.unwrap().message, "secret not found");
        }
    }

    #[test]
    fn a_container_not_yet_created_has_been_starting_since_its_pod_was_scheduled() {
        let since = Some("2027-01-15T08:00:00Z".parse().unwrap());
        assert_eq!(scheduled_pod(json!([])).starting_since, since);
        let creating = scheduled_pod(container(json!({"waiting": {"reason": "ContainerCreating"}})));
        assert_eq!((creating.starting_since, creating.problem), (since, None));
    }

    #[test]
    fn a_container_that_runs_or_was_refused_is_not_starting() {
        assert_eq!(scheduled_pod(container(json!({"running": {}}))).starting_since, None);
        let refused = scheduled_pod(container(json!({"waiting": {"reason": "ImagePullBackOff"}})));
        assert_eq!((refused.starting_since, refused.problem.unwrap().reason), (None, "ImagePullBackOff".to_owned()));
        assert!(refused.never_ran);
    }

    #[test]
    fn a_container_that_ran_before_or_may_be_running_counts_as_having_run() {
        assert!(!scheduled_pod(json!([])).never_ran);
        assert!(!scheduled_pod(container(json!({"waiting": {"reason": "ContainerCreating"}}))).never_ran);
        let mut ended = container(json!({"waiting": {"reason": "ImagePullBackOff"}}));
        ended[0]["lastState"] = json!({"terminated": {"exitCode": 1}});
        assert!(!scheduled_pod(ended).never_ran);
    }
}
