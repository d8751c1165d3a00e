//! Creates a cluster's generated password, and keeps its connection Secret up to date.
//!
//! A failure here is reported in the status and does not block maintenance.

use std::collections::BTreeMap;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::{Api, PostParams};
use ringmaster_client::members::CONCURRENT_REQUESTS;
use ringmaster_plan::connection::{
    LOGIN_KEYS, cluster_secret, first_password, password_secret, password_sources, secret_name, should_accept,
};
use ringmaster_plan::crd::{CacheCluster, SecretKey};
use ringmaster_plan::observed::{PasswordDigests, Workload};
use ringmaster_plan::{Blocker, Observed, names};
use ringmaster_ring::MemberId;

use super::guards::belongs_to;
use super::observe::Handles;
use super::refusals::{describe, reason};
use super::users::CACHE_TTL;
use super::{ClusterError, Context, new_password, with_timeout};

/// The generation and annotations of a resource. Changing either makes the operator read its Secrets at once.
pub(super) type Revision = (Option<i64>, BTreeMap<String, String>);

/// Returns whether the connection Secret is up to date, or `None` if that cannot be determined now.
pub(super) async fn reconcile(
    context: &Context,
    observed: &Observed,
    handles: &Handles,
) -> Option<Result<(), Blocker>> {
    let cluster = &observed.cluster;
    let uid = cluster.uid()?;
    let revision = (cluster.metadata.generation, cluster.annotations().clone());
    if context.connection_secrets.get(&uid).as_ref() == Some(&revision) {
        return Some(Ok(()));
    }
    match update(context, observed, handles).await {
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

/// Publishes the first password that all members accept. Returns false if the update must wait for the password of the
/// spec, or for maintenance to be unpaused.
async fn update(context: &Context, observed: &Observed, handles: &Handles) -> Result<bool, ClusterError> {
    let cluster = &observed.cluster;
    let api = &Api::namespaced(context.client.clone(), &cluster.namespace().unwrap_or_default());
    let present = with_timeout("get secret", api.get_opt(&secret_name(&cluster.name_any()))).await?;
    // A pause does not block the rotation of a password that is in use.
    let is_in_use = present.is_some() || cluster.status.as_ref().is_some_and(|status| status.binding.is_some());
    if cluster.spec.maintenance.paused && !is_in_use {
        return Ok(false);
    }
    generate_password(api, cluster).await?;
    let sources = password_sources(observed);
    // With `default` turned off, members accept nothing, and the Secret still has to give the address.
    let has_no_password = sources == [None];
    for source in &sources {
        let secret = match source {
            Some(source) => with_timeout("get secret", api.get_opt(&source.name)).await?.unwrap_or_default(),
            None => Secret::default(),
        };
        let password = source.as_ref().and_then(|source| first_password(&secret, &source.key));
        if source.is_some() && password.is_none() {
            continue;
        }
        let is_published = present.as_ref().is_some_and(|present| first_password(present, "password") == password);
        if is_published || has_no_password || is_accepted(context, (observed, handles), source.as_ref(), password).await
        {
            write(api, cluster, present, cluster_secret(cluster, password)).await?;
            return Ok(*source == cluster.default_password());
        }
    }
    Ok(false)
}

/// Whether every member that clients can reach through the Service lets them in with this password, or without one.
async fn is_accepted(
    context: &Context,
    (observed, handles): (&Observed, &Handles),
    source: Option<&SecretKey>,
    password: Option<&[u8]>,
) -> bool {
    // Only a member that needs no password accepts the empty one.
    let digest = PasswordDigests::digest(password.unwrap_or_default());
    let is_ready = |workload: &Workload| workload.pod.as_ref().is_some_and(|pod| pod.ready_since.is_some());
    let copies = observed.workloads.iter().filter(|(_, workload)| workload.shard.is_some());
    // While none is ready, any of them may be the next.
    let is_any_ready = copies.clone().any(|(_, workload)| is_ready(workload));
    let ready = copies.filter(|(_, workload)| is_ready(workload) || !is_any_ready);
    let ask = async |id: &MemberId, workload: &Workload| {
        let answer = match handles.endpoints.get(id).zip(handles.token.as_ref()) {
            Some((endpoint, token)) => context.members.accepts_password(endpoint, token, &digest).await,
            None => None,
        };
        answer.unwrap_or_else(|| should_accept(observed, workload, source, &digest))
    };
    let questions: Vec<_> = ready.map(|(id, workload)| ask(id, workload)).collect();
    futures::stream::iter(questions).buffer_unordered(CONCURRENT_REQUESTS).all(std::future::ready).await
}

async fn write(
    api: &Api<Secret>,
    cluster: &CacheCluster,
    present: Option<Secret>,
    wanted: Secret,
) -> Result<(), ClusterError> {
    let Some(present) = present else {
        return with_timeout("create secret", api.create(&params(), &wanted)).await.map(drop);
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
    Ok(())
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
