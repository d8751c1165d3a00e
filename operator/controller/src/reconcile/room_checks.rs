//! Reads the Jobs that check whether a new member would fit without preempting another.

use std::collections::BTreeMap;

use k8s_openapi::api::batch::v1::Job;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt};
use ringmaster_plan::observed::RoomCheck;
use ringmaster_plan::{Observed, build, names};
use ringmaster_ring::MemberId;

use super::environment::events_about;
use super::observe::member_of;
use super::{ClusterError, with_timeout};

/// Reads the room checks. Sends a request only while some member has no StatefulSet yet.
pub(super) async fn observe(
    client: &Client,
    observed: &Observed,
) -> Result<BTreeMap<MemberId, RoomCheck>, ClusterError> {
    let mut members = observed.ring.iter().flat_map(|ring| ring.members.keys());
    if members.all(|id| observed.workloads.contains_key(id)) {
        return Ok(BTreeMap::new());
    }
    let cluster = &observed.cluster;
    let mut checks = BTreeMap::new();
    let api: Api<Job> = Api::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    let uid = cluster.uid().unwrap_or_default();
    let component = build::ROOM_CHECK;
    let selector = format!("app.kubernetes.io/component={component},{}={uid}", names::LABEL_CLUSTER);
    for job in with_timeout("list jobs", api.list(&ListParams::default().labels(&selector))).await? {
        let (Some(id), Some(created_at)) = (member_of(job.labels()), job.creation_timestamp()) else { continue };
        // A pod that has terminated was scheduled, whether it succeeded or failed.
        let has_passed = job.status.as_ref().is_some_and(|status| status.succeeded.max(status.failed) > Some(0));
        let has_pod = has_passed || job.status.as_ref().is_some_and(|status| status.active > Some(0));
        let lacks_class = !has_pod && lacks_class(client, &job).await;
        checks.insert(id, RoomCheck { created_at: created_at.0, has_passed, lacks_class });
    }
    Ok(checks)
}

async fn lacks_class(client: &Client, job: &Job) -> bool {
    let events = events_about(client, &job.namespace().unwrap_or_default(), &job.uid().unwrap_or_default()).await;
    events.iter().filter_map(|event| event.message.as_ref()).any(|message| message.contains("no PriorityClass"))
}
