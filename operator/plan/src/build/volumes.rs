//! A member's volumes: the PVC templates in its StatefulSet, their mount paths, and later patches of the PVCs.
//!
//! The StatefulSet creates the PVCs, so that a pod gets them again even while no operator runs. It never deletes them,
//! because the ring may still need their data after the StatefulSet is gone.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec, VolumeResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Value, json};

use super::owned;
use crate::persistence::{DesiredVolume, VolumePart};
use crate::plan::NewMember;
use crate::{Bytes, Spec, names};

/// The path at which a pod mounts a volume.
pub(super) fn mount_path(part: VolumePart) -> String {
    format!("/{}", part.name())
}

/// The volumes that a member gets.
#[must_use]
pub fn desired_volumes(spec: &Spec, new: &NewMember) -> Vec<DesiredVolume> {
    new.spec(spec).volumes().map(|volumes| volumes.of_member(new.shard)).unwrap_or_default()
}

/// The environment variables with the directories that a member writes to. `folder` gives the location of a volume.
#[must_use]
pub fn storage_folders(
    spec: &Spec,
    new: &NewMember,
    folder: impl Fn(VolumePart) -> String,
) -> Vec<(&'static str, String)> {
    let spec = new.spec(spec);
    if spec.persistence.is_none() || new.shard.is_none() {
        return Vec::new();
    }
    // Use a subdirectory, because the volume's root also holds `lost+found` and the ring's log.
    let inside = |part| format!("{}/shard", folder(part));
    let has_log = spec.volumes().is_some_and(|volumes| volumes.log.is_some());
    let log = has_log.then(|| ("RINGMASTER_STORAGE_LOG_DIR", inside(VolumePart::Log)));
    std::iter::once(("RINGMASTER_STORAGE_DIR", inside(VolumePart::Data))).chain(log).collect()
}

/// The PVCs get their member's `labels`, so that the member can be recreated from the PVCs alone.
pub(super) fn pvc_templates(
    spec: &Spec,
    new: &NewMember,
    labels: &BTreeMap<String, String>,
) -> Option<Vec<PersistentVolumeClaim>> {
    let template = |DesiredVolume { part, size, class }| {
        let mut labels = labels.clone();
        labels.insert(names::LABEL_VOLUME.to_owned(), VolumePart::name(part).to_owned());
        if spec.ring_uid != spec.uid {
            labels.insert(names::LABEL_RING.to_owned(), spec.ring_uid.clone());
        }
        let requests = BTreeMap::from([("storage".to_owned(), Quantity(Bytes::to_string(&size)))]);
        let mut annotations = protection();
        let store_size = new.spec(spec).store_size();
        annotations.extend(store_size.map(|size| (names::ANNOTATION_STORE_SIZE.to_owned(), size.to_string())));
        PersistentVolumeClaim {
            metadata: ObjectMeta {
                name: Some(names::volume(&spec.ring_uid, part)),
                labels: Some(labels),
                annotations: Some(annotations),
                ..ObjectMeta::default()
            },
            spec: Some(PersistentVolumeClaimSpec {
                access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
                storage_class_name: class,
                resources: Some(VolumeResourceRequirements { requests: Some(requests), limits: None }),
                ..PersistentVolumeClaimSpec::default()
            }),
            status: None,
        }
    };
    let templates: Vec<PersistentVolumeClaim> = desired_volumes(spec, new).into_iter().map(template).collect();
    (!templates.is_empty()).then_some(templates)
}

/// When Argo CD tracks by label, it treats a PVC without an owner as part of the Application that is named like the
/// cluster.
fn protection() -> BTreeMap<String, String> {
    let annotations = [
        (names::ANNOTATION_ARGO_SYNC, "Prune=false,Delete=false"),
        ("argocd.argoproj.io/compare-options", "IgnoreExtraneous"),
    ];
    annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

/// A strategic merge patch that keeps Argo CD from deleting the PVC with this UID.
#[must_use]
pub fn protect_pvc_patch(uid: &str) -> Value {
    json!({"metadata": {"uid": uid, "annotations": protection()}})
}

/// A strategic merge patch that sets [`names::ANNOTATION_STORE_SIZE`] on the PVC with this UID.
#[must_use]
pub fn store_size_patch(uid: &str, size: Bytes) -> Value {
    json!({"metadata": {"uid": uid, "annotations": {names::ANNOTATION_STORE_SIZE: size.to_string()}}})
}

/// A strategic merge patch that labels the retained PVC with this UID as the cluster's.
#[must_use]
pub fn adopt_pvc_patch(spec: &Spec, uid: &str) -> Value {
    json!({"metadata": {"uid": uid, "labels": {names::LABEL_CLUSTER: spec.uid, names::LABEL_RING: spec.ring_uid}}})
}

/// A strategic merge patch that expands the PVC with this UID.
#[must_use]
pub fn expand_pvc_patch(uid: &str, size: Bytes) -> Value {
    json!({"metadata": {"uid": uid}, "spec": {"resources": {"requests": {"storage": size.to_string()}}}})
}

/// A strategic merge patch that adds or removes the cluster as an owner of the PVC, and so decides whether the PVC is
/// deleted with it.
#[must_use]
pub fn pvc_owner_patch(spec: &Spec, uid: &str, is_owned: bool) -> Value {
    let owners = match is_owned {
        true => {
            // The StatefulSet controller complains about a PVC that has another controller.
            let plain = |owner| OwnerReference { controller: None, block_owner_deletion: None, ..owner };
            let owners = owned(spec, String::new()).owner_references.unwrap_or_default();
            json!(owners.into_iter().map(plain).collect::<Vec<_>>())
        }
        false => json!([{"$patch": "delete", "uid": spec.uid}]),
    };
    json!({"metadata": {"uid": uid, "ownerReferences": owners}})
}
