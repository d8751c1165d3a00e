//! Reads, expands and deletes a cluster's PVCs, and sets their owner.

use std::collections::BTreeMap;

use futures::StreamExt;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{Api, DeleteParams, ListParams, ObjectList, Patch, Preconditions};
use kube::{Client, ResourceExt};
use ringmaster_plan::crd::{CacheCluster, StorageType};
use ringmaster_plan::observed::{VolumeClaim, Workload};
use ringmaster_plan::persistence::VolumePart;
use ringmaster_plan::{Bytes, PERSISTENT, Spec, VolumeChange, VolumeStep, build, names};
use ringmaster_ring::MemberId;

use super::act::{StepOutcome, patch_params};
use super::environment::EVENT_QUERIES_MAX;
use super::observe::member_of;
use super::{ClusterError, exclusion, objects, with_timeout};

/// The reasons of the events in which Kubernetes explains why a PVC is not bound.
const UNBOUND_REASONS: [&str; 2] = ["ProvisioningFailed", "FailedBinding"];

/// The PVCs that are labelled with a cluster's name.
#[derive(Debug, Default)]
pub(super) struct ClusterVolumes {
    pub(super) own: BTreeMap<MemberId, Vec<VolumeClaim>>,
    /// How many PVCs remain from each earlier cluster with this name, by the UID of its ring.
    pub(super) retained: BTreeMap<String, usize>,
    /// The cluster's own PVCs that are not yet excluded from Velero backups.
    pub(super) unexcluded: Vec<PersistentVolumeClaim>,
}

/// Reads the PVCs. They are read after the StatefulSets, so a missing PVC was either deleted or is about to be created.
///
/// # Errors
/// If the PVCs cannot be listed. Treating them as missing would declare their data lost.
pub(super) async fn observe(
    client: &Client,
    cluster: &CacheCluster,
    sets: &ObjectList<StatefulSet>,
) -> Result<ClusterVolumes, ClusterError> {
    let mut found = ClusterVolumes::default();
    if !may_have_volumes(cluster, sets) {
        return Ok(found);
    }
    let namespace = cluster.namespace().unwrap_or_default();
    let uid = cluster.uid().unwrap_or_default();
    let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &namespace);
    let of_name = format!(
        "app.kubernetes.io/component=cache,app.kubernetes.io/managed-by={},app.kubernetes.io/instance={}",
        names::MANAGER,
        cluster.name_any()
    );
    let pvcs = with_timeout("list persistentvolumeclaims", api.list(&ListParams::default().labels(&of_name))).await?;
    let own = pvcs.iter().filter(|pvc| pvc.labels().get(names::LABEL_CLUSTER) == Some(&uid));
    found.unexcluded = exclusion::unlabelled(own);
    for pvc in &pvcs {
        let ring_uid = pvc.labels().get(names::LABEL_RING).or(pvc.labels().get(names::LABEL_CLUSTER));
        if let Some(other) = ring_uid.filter(|ring_uid| *ring_uid != cluster.ring_uid()) {
            // A PVC that was never bound has no data.
            let is_pending = pvc.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Pending"));
            if pvc.metadata.deletion_timestamp.is_none() && !is_pending {
                *found.retained.entry(other.clone()).or_default() += 1;
            }
        } else if let Some((member, pvc)) = member_of(pvc.labels()).zip(volume_claim(pvc, &uid)) {
            found.own.entry(member).or_default().push(pvc);
        }
    }
    let events: Api<Event> = Api::namespaced(client.clone(), &namespace);
    let unbound = found.own.values().flatten().filter(|pvc| pvc.capacity.is_none());
    let uids: Vec<String> = unbound.take(EVENT_QUERIES_MAX).map(|pvc| pvc.uid.clone()).collect();
    let answers = futures::stream::iter(uids).map(|uid| unbound_reason(events.clone(), uid));
    let mut bind_errors: BTreeMap<String, Option<String>> = answers.buffer_unordered(EVENT_QUERIES_MAX).collect().await;
    for pvc in found.own.values_mut().flatten() {
        pvc.bind_error = bind_errors.remove(&pvc.uid).flatten();
    }
    Ok(found)
}

/// A cluster that never had a volume costs no request, and needs no permission to list PVCs. The `PERSISTENT` condition
/// stays until the last PVC is gone.
fn may_have_volumes(cluster: &CacheCluster, sets: &ObjectList<StatefulSet>) -> bool {
    let mut templates = sets.iter().filter_map(|set| set.spec.as_ref()?.volume_claim_templates.as_ref()).flatten();
    let mut conditions = cluster.status.iter().flat_map(|status| &status.conditions);
    cluster.spec.storage_type() == StorageType::Volume
        || !cluster.spec.adopt_volumes_of.is_empty()
        || templates.next().is_some()
        || conditions.any(|condition| condition.type_ == PERSISTENT)
}

/// Returns `None` for a PVC that was not created by one of the operator's StatefulSets.
fn volume_claim(pvc: &PersistentVolumeClaim, cluster_uid: &str) -> Option<VolumeClaim> {
    let word = pvc.labels().get(names::LABEL_VOLUME)?;
    let part = [VolumePart::Data, VolumePart::Log].into_iter().find(|part| part.name() == word)?;
    let mut of_member = Workload::default();
    objects::read_labels(&mut of_member, pvc.labels());
    let storage = |amounts: &BTreeMap<String, Quantity>| Bytes::parse(&amounts.get("storage")?.0).ok();
    let spec = pvc.spec.as_ref()?;
    let requested = spec.resources.as_ref().and_then(|resources| storage(resources.requests.as_ref()?));
    Some(VolumeClaim {
        name: pvc.name_any(),
        uid: pvc.uid().unwrap_or_default(),
        part,
        generation: of_member.generation,
        shard: of_member.shard,
        requested: requested.unwrap_or_default(),
        capacity: pvc.status.as_ref().and_then(|status| storage(status.capacity.as_ref()?)),
        store_size: pvc.annotations().get(names::ANNOTATION_STORE_SIZE).and_then(|size| Bytes::parse(size).ok()),
        deleting: pvc.metadata.deletion_timestamp.is_some(),
        is_owned_by_cluster: pvc.owner_references().iter().any(|owner| owner.uid == cluster_uid),
        is_protected: pvc.annotations().contains_key(names::ANNOTATION_ARGO_SYNC),
        is_retained: pvc.labels().get(names::LABEL_CLUSTER).is_none_or(|uid| uid != cluster_uid),
        bind_error: None,
    })
}

/// Why the PVC with this UID is not bound, which only its events show. No step depends on the result.
async fn unbound_reason(events: Api<Event>, uid: String) -> (String, Option<String>) {
    let about = ListParams::default().fields(&format!("involvedObject.uid={uid}"));
    let events = with_timeout("list events", events.list(&about)).await.map(|events| events.items).unwrap_or_default();
    let bind_errors =
        events.into_iter().filter(|event| event.reason.as_deref().is_some_and(|it| UNBOUND_REASONS.contains(&it)));
    let newest = bind_errors.max_by_key(|event| event.last_timestamp.as_ref().map(|at| at.0));
    (uid, newest.and_then(|event| event.message))
}

pub(super) async fn execute(client: &Client, spec: &Spec, step: &VolumeStep) -> Result<StepOutcome, ClusterError> {
    let VolumeStep { name, uid, change, member: _ } = step;
    let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &spec.namespace);
    let patch = async |patch| {
        with_timeout("patch persistentvolumeclaim", api.patch(name, &patch_params(), &Patch::Strategic(patch)))
            .await
            .map(drop)
    };
    let done = match *change {
        VolumeChange::Grow(size) => patch(build::expand_pvc_patch(uid, size)).await,
        VolumeChange::SetOwned(is_owned) => patch(build::pvc_owner_patch(spec, uid, is_owned)).await,
        VolumeChange::Protect => patch(build::protect_pvc_patch(uid)).await,
        VolumeChange::SetStoreSize(size) => patch(build::store_size_patch(uid, size)).await,
        VolumeChange::Adopt => patch(build::adopt_pvc_patch(spec, uid)).await,
        VolumeChange::Delete => {
            let preconditions = Some(Preconditions { uid: Some(uid.clone()), resource_version: None });
            let params = DeleteParams { preconditions, ..DeleteParams::default() };
            with_timeout("delete persistentvolumeclaim", api.delete(name, &params)).await.map(drop)
        }
    };
    match done {
        Ok(()) => Ok(StepOutcome::Done),
        // The PVC was deleted, or was replaced by another with the same name.
        Err(ClusterError::Api(kube::Error::Api(status))) if [404, 409].contains(&status.code) => {
            Ok(StepOutcome::AlreadyDone)
        }
        // It is not an error if the StorageClass forbids expansion: the member is replaced instead.
        Err(ClusterError::Api(kube::Error::Api(status))) if matches!(change, VolumeChange::Grow(_)) => {
            Ok(StepOutcome::Refused(status.message.clone()))
        }
        Err(error) => Err(error),
    }
}
