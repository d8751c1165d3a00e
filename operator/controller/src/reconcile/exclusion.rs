//! Excludes from Velero backups the StatefulSets and PVCs that an earlier release created. Only their metadata changes,
//! so no pod restarts. Pods and Secrets are left unchanged, because the operator has no permission to patch them.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{Api, Patch};
use kube::{Client, Resource, ResourceExt};
use ringmaster_plan::names::EXCLUDED_FROM_BACKUP;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::act::patch_params;
use super::with_timeout;

/// The most objects of one kind that a reconciliation patches, so that labelling does not delay a large cluster's next
/// steps.
const BATCH_MAX: usize = 16;

/// A cluster's objects that lack the Velero exclusion label.
#[derive(Debug)]
pub(crate) struct PendingExclusions {
    pub(super) sets: Vec<StatefulSet>,
    pub(super) pvcs: Vec<PersistentVolumeClaim>,
}

/// Copies the next objects to patch. Any value of the label counts, so that a user can set it to `false`.
pub(super) fn unlabelled<'a, K: Resource + Clone + 'a>(objects: impl Iterator<Item = &'a K>) -> Vec<K> {
    let (label, _) = EXCLUDED_FROM_BACKUP;
    objects.filter(|object| !object.labels().contains_key(label)).take(BATCH_MAX).cloned().collect()
}

impl PendingExclusions {
    /// Nothing depends on the label, so a failure is only logged, and the next reconciliation tries again.
    pub(super) async fn exclude(&self, client: &Client, namespace: &str) {
        label(Api::namespaced(client.clone(), namespace), &self.sets).await;
        label(Api::namespaced(client.clone(), namespace), &self.pvcs).await;
    }
}

async fn label<K>(api: Api<K>, objects: &[K])
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned,
{
    let (label, value) = EXCLUDED_FROM_BACKUP;
    for object in objects {
        let name = object.name_any();
        let patch = Patch::Merge(json!({"metadata": {"uid": object.uid(), "labels": {label: value}}}));
        if let Err(error) = with_timeout("patch labels", api.patch(&name, &patch_params(), &patch)).await {
            tracing::warn!(kind = %K::kind(&()), %name, %error, "failed to exclude an object from Velero backups");
            return;
        }
    }
}
