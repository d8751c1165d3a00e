//! Writes the status of a cluster or of a bucket.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use kube::api::{Api, Patch, PatchParams};
use kube::core::object::HasStatus;
use kube::{Client, Resource, ResourceExt};
use ringmaster_plan::names;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::act::patch_params;
use super::guards::replacement_patch;
use super::{ClusterError, with_timeout};
use crate::controller::MaybeDecoded;

/// Writes the status if it has changed. With outdated CRDs, writes only the fields that they declare.
pub(super) async fn write_status<K>(client: &Client, resource: &K, status: &K::Status) -> Result<(), ClusterError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + HasStatus + Clone + DeserializeOwned + Debug,
    K::Status: PartialEq + Serialize,
{
    match apply_status(client, resource, status).await {
        Err(ClusterError::CrdsOutdated) => merge_status(client, resource, status).await,
        applied => applied,
    }
}

/// Unlike an apply, a merge patch drops unknown fields.
pub(super) async fn merge_status<K>(client: &Client, resource: &K, status: &K::Status) -> Result<(), ClusterError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + HasStatus + Clone + DeserializeOwned + Debug,
    K::Status: Serialize,
{
    let status = replacement_patch(&json!(resource.status()), &json!(status));
    let patch = json!({"metadata": {"resourceVersion": resource.meta().resource_version}, "status": status});
    send(client, resource, &patch_params(), &Patch::Merge(patch)).await
}

pub(super) async fn apply_status<K>(client: &Client, resource: &K, status: &K::Status) -> Result<(), ClusterError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + HasStatus + Clone + DeserializeOwned + Debug,
    K::Status: PartialEq + Serialize,
{
    if resource.status() == Some(status) || resource.meta().deletion_timestamp.is_some() {
        return Ok(());
    }
    let patch = json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        // The resource version protects the status of a newer resource with the same name.
        "metadata": {"resourceVersion": resource.meta().resource_version},
        "status": status,
    });
    send(client, resource, &PatchParams::apply(names::MANAGER).force(), &Patch::Apply(patch)).await
}

async fn send<K>(client: &Client, resource: &K, params: &PatchParams, patch: &Patch<Value>) -> Result<(), ClusterError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug,
{
    // The response contains the whole object, which may not be decodable.
    let api: Api<MaybeDecoded<K>> = Api::namespaced(client.clone(), &resource.namespace().unwrap_or_default());
    match with_timeout("patch status", api.patch_status(&resource.name_any(), params, patch)).await {
        // The resource was deleted or changed in the meantime, which triggers another reconciliation.
        Err(ClusterError::Api(kube::Error::Api(status))) if [404, 409].contains(&status.code) => Ok(()),
        Err(ClusterError::Api(kube::Error::Api(status))) if status.message.contains("field not declared in schema") => {
            Err(ClusterError::CrdsOutdated)
        }
        other => other.map(drop),
    }
}
