//! Creates a cluster's generated password, and keeps its connection Secret up to date.
//!
//! A failure here is reported in the status and does not block maintenance.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::{Api, PostParams};
use ringmaster_plan::connection::{
    LOGIN_KEYS, cluster_secret, first_password, password_secret, password_source, secret_name,
};
use ringmaster_plan::crd::{CacheCluster, SecretKey};
use ringmaster_plan::{Blocker, Observed, names};

use super::guards::belongs_to;
use super::refusals::{describe, reason};
use super::users::CACHE_TTL;
use super::{ClusterError, Context, new_password, with_timeout};

/// The generation and annotations of a resource. Changing either makes the operator read its Secrets at once.
pub(super) type Revision = (Option<i64>, BTreeMap<String, String>);

/// Returns whether the connection Secret is up to date, or `None` if that cannot be determined now.
pub(super) async fn reconcile(context: &Context, observed: &Observed) -> Option<Result<(), Blocker>> {
    let cluster = &observed.cluster;
    let (uid, revision) = (cluster.uid()?, (cluster.metadata.generation, cluster.annotations().clone()));
    if context.connection_secrets.get(&uid).as_ref() == Some(&revision) {
        return Some(Ok(()));
    }
    match update(&Api::namespaced(context.client.clone(), &cluster.namespace()?), observed).await {
        Ok(true) => {
            context.connection_secrets.insert(&uid, revision, CACHE_TTL);
            Some(Ok(()))
        }
        Ok(false) | Err(ClusterError::Timeout(_)) => None,
        // Someone else wrote the Secret after it was read. The next reconciliation reads it again.
        Err(ClusterError::Api(kube::Error::Api(status))) if status.code == 409 => None,
        Err(error) => {
            let message = format!("the connection Secret cannot be written: {}", describe(&error));
            Some(Err(Blocker { reason: reason(&error), message }))
        }
    }
}

/// Returns false if the update must wait for a password, or for maintenance to be unpaused.
async fn update(api: &Api<Secret>, observed: &Observed) -> Result<bool, ClusterError> {
    let cluster = &observed.cluster;
    let present = with_timeout("get secret", api.get_opt(&secret_name(&cluster.name_any()))).await?;
    // A pause does not block the rotation of a password that is in use.
    let is_in_use = present.is_some() || cluster.status.as_ref().is_some_and(|status| status.binding.is_some());
    if cluster.spec.maintenance.paused && !is_in_use {
        return Ok(false);
    }
    generate_password(api, cluster).await?;
    let wanted = match password_source(observed) {
        None => cluster_secret(cluster, None),
        Some(SecretKey { name, key }) => {
            let source = with_timeout("get secret", api.get_opt(&name)).await?.unwrap_or_default();
            let Some(password) = first_password(&source, &key) else { return Ok(false) };
            cluster_secret(cluster, Some(password))
        }
    };
    let Some(present) = present else {
        return with_timeout("create secret", api.create(&params(), &wanted)).await.map(|_| true);
    };
    if !belongs_to(&present, &cluster.uid().unwrap_or_default()) {
        return Err(ClusterError::NameTaken { kind: "Secret".to_owned(), name: present.name_any() });
    }
    // Keys that others added are kept. The resource version prevents overwriting a newer Secret with the same name.
    let mut updated = present.clone();
    let data = updated.data.get_or_insert_default();
    data.retain(|key, _| !LOGIN_KEYS.contains(&key.as_str()));
    data.extend(wanted.data.unwrap_or_default());
    if updated != present {
        with_timeout("update secret", api.replace(&present.name_any(), &params(), &updated)).await?;
    }
    Ok(true)
}

/// Creates the Secret for `auth.generatePassword` if it is missing.
async fn generate_password(api: &Api<Secret>, cluster: &CacheCluster) -> Result<(), ClusterError> {
    if let Some(at) = cluster.generated_password()
        && with_timeout("get secret", api.get_opt(&at.name)).await?.is_none()
    {
        with_timeout("create secret", api.create(&params(), &password_secret(cluster, &at, &new_password()))).await?;
    }
    Ok(())
}

fn params() -> PostParams {
    PostParams { field_manager: Some(names::MANAGER.to_owned()), ..PostParams::default() }
}
