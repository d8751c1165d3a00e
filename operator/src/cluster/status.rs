//! Writes the status of a cluster or of a bucket.

use k8s_openapi::NamespaceResourceScope;
use kube::api::{Api, Patch, PatchParams};
use kube::core::object::HasStatus;
use kube::{Client, Resource, ResourceExt};
use ringmaster_plan::names;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{ClusterError, within};
use crate::controller::Watched;

/// Writes the status if it has changed.
pub(super) async fn write_status<K>(client: &Client, resource: &K, status: &K::Status) -> Result<(), ClusterError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + HasStatus
        + Clone
        + DeserializeOwned
        + std::fmt::Debug,
    K::Status: PartialEq + Serialize,
{
    if resource.status() == Some(status) || resource.meta().deletion_timestamp.is_some() {
        return Ok(());
    }
    // The response holds the whole object, which may not fit its type.
    let api: Api<Watched<K>> = Api::namespaced(client.clone(), &resource.namespace().unwrap_or_default());
    let patch = json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        // A new resource with this name has another resource version, and keeps its own status.
        "metadata": {"resourceVersion": resource.meta().resource_version},
        "status": status,
    });
    let params = PatchParams::apply(names::MANAGER).force();
    match within("patch status", api.patch_status(&resource.name_any(), &params, &Patch::Apply(&patch))).await {
        // It was deleted or changed meanwhile, which leads to another reconciliation.
        Err(ClusterError::Api(kube::Error::Api(status))) if [404, 409].contains(&status.code) => Ok(()),
        other => other.map(drop),
    }
}
