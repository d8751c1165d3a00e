//! Builds the trial Job that checks whether a new member would fit on a node. Its pod joins no ring and exits
//! immediately.

use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{owned, stateful_set};
use crate::{NewMember, Spec, names};

/// The Job's `app.kubernetes.io/component`, which no Service or PDB selects.
pub const ROOM_CHECK: &str = "room-check";
/// The pod is terminated this long after it was scheduled, even if an injected sidecar keeps running.
const ACTIVE_DEADLINE_S: i64 = 10;
/// How long the finished Job is kept, and so how long its result is valid.
const FINISHED_TTL_S: i32 = 20;

#[must_use]
pub fn room_check(spec: &Spec, like: &NewMember, priority_class: &str) -> Job {
    let template = stateful_set(spec, like).spec.unwrap_or_default().template;
    let mut pod = PodSpec {
        priority_class_name: Some(priority_class.to_owned()).filter(|class| !class.is_empty()),
        restart_policy: Some("Never".to_owned()),
        active_deadline_seconds: Some(ACTIVE_DEADLINE_S),
        termination_grace_period_seconds: Some(1),
        ..template.spec.unwrap_or_default()
    };
    let volumes: Vec<String> = pod.volumes.iter().flatten().map(|volume| volume.name.clone()).collect();
    for container in pod.containers.iter_mut().chain(pod.init_containers.iter_mut().flatten()) {
        // Drop the mounts of PVCs, which only a StatefulSet's pods get.
        container.volume_mounts.iter_mut().for_each(|mounts| mounts.retain(|mount| volumes.contains(&mount.name)));
    }
    pod.containers.iter_mut().for_each(|container| container.args = Some(vec!["--version".to_owned()]));
    let mut labels = like.spec(spec).pod.labels.clone();
    labels.extend(names::labels(&spec.name, &spec.uid));
    labels.insert("app.kubernetes.io/component".to_owned(), ROOM_CHECK.to_owned());
    labels.insert(names::LABEL_MEMBER.to_owned(), like.member.to_string());
    let name = names::room_check(&spec.name, like.member);
    let of_pod = ObjectMeta { labels: Some(labels.clone()), ..template.metadata.unwrap_or_default() };
    Job {
        metadata: ObjectMeta { labels: Some(labels), ..owned(spec, name) },
        spec: Some(JobSpec {
            template: PodTemplateSpec { metadata: Some(of_pod), spec: Some(pod) },
            backoff_limit: Some(0),
            ttl_seconds_after_finished: Some(FINISHED_TTL_S),
            ..JobSpec::default()
        }),
        status: None,
    }
}
