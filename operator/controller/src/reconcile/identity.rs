//! Reads, writes and restores the Secrets that hold a ring's identity and its bootstrap record.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::runtime::events::EventType;
use kube::{Api, Client, ResourceExt};
use rand::Rng;
use ringmaster_plan::crd::CacheCluster;
use ringmaster_plan::observed::{BootstrapRecord, Identity};
use ringmaster_plan::{Observed, build, names};
use ringmaster_ring::{Generation, MemberId};

use super::act::{RESTORED, post_params, publish};
use super::{ClusterError, Context, reference, with_timeout};

/// The token that members of the newest generation accept.
pub async fn token(client: &Client, cluster: &CacheCluster) -> Result<Option<String>, ClusterError> {
    Ok(newest(client, cluster).await?.map(|(_, token)| token))
}

/// Finds the newest identity and its token. The operator can only read Secrets by name, so this starts at the
/// generation in the status and tries later ones. If that generation is missing, it tries earlier ones.
pub(super) async fn newest(
    client: &Client,
    cluster: &CacheCluster,
) -> Result<Option<(Identity, String)>, ClusterError> {
    let known = cluster.status.as_ref().map_or(0, |status| status.ring_generation).max(1);
    let mut newest = None;
    for generation in known..=u32::MAX {
        let Some(found) = read(client, cluster, Generation(generation)).await? else { break };
        newest = Some(found);
    }
    for generation in (1..known).rev() {
        if newest.is_none() {
            newest = read(client, cluster, Generation(generation)).await?;
        }
    }
    Ok(newest)
}

async fn read(
    client: &Client,
    cluster: &CacheCluster,
    generation: Generation,
) -> Result<Option<(Identity, String)>, ClusterError> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    let name = names::identity_secret(&cluster.name_any(), &cluster.uid().unwrap_or_default(), generation);
    let Some(secret) = with_timeout("get secret", secrets.get_opt(&name)).await? else { return Ok(None) };
    let undecodable = || ClusterError::Undecodable { name, why: "a key is missing or invalid".to_owned() };
    identity_of(&secret).map(Some).ok_or_else(undecodable)
}

/// Recreates deleted identity Secrets: the newest one from memory, and those of earlier generations that members still
/// mount. Returns whether it created any.
pub(super) async fn restore(context: &Context, observed: &Observed) -> Result<bool, ClusterError> {
    let cluster = &observed.cluster;
    let Some((newest, token)) = context.tokens.newest(cluster) else { return Ok(false) };
    let mounted = newest.recovered.iter().filter_map(|id| Some(observed.workloads.get(id)?.generation));
    let mut missing: BTreeSet<Generation> = mounted.filter(|generation| *generation < newest.generation).collect();
    if observed.identity.as_ref().is_none_or(|found| found.generation < newest.generation) {
        missing.insert(newest.generation);
    }
    let mut has_written = false;
    for generation in missing {
        if read(&context.client, cluster, generation).await?.is_some() {
            continue;
        }
        let secret = identity_secret(cluster, &Identity { generation, ..newest.clone() }, token.clone());
        let secrets: Api<Secret> = Api::namespaced(context.client.clone(), &cluster.namespace().unwrap_or_default());
        with_timeout("create secret", secrets.create(&post_params(), &secret)).await?;
        let note =
            format!("Restored the deleted Secret {}. Keep it: no member can start without it.", secret.name_any());
        tracing::warn!(cluster = %cluster.name_any(), namespace = ?cluster.namespace(), "{note}");
        publish(context, &reference(cluster), EventType::Warning, RESTORED, &note, secret.name_any()).await;
        has_written = true;
    }
    Ok(has_written)
}

fn identity_of(secret: &Secret) -> Option<(Identity, String)> {
    let data = secret.data.as_ref()?;
    let identity = Identity {
        uuid: field(data, "uuid")?,
        generation: field(data, "generation")?,
        first_serial: field(data, "firstSerial")?,
        image: field(data, "image")?,
        recovered: recovered(data)?,
    };
    Some((identity, field(data, "token")?))
}

/// `None` if the list is invalid: without it, the recovered members would be considered lost.
fn recovered(data: &BTreeMap<String, ByteString>) -> Option<BTreeSet<MemberId>> {
    match data.contains_key("recovered") {
        true => field::<String>(data, "recovered")?.split(',').map(|id| id.parse().ok()).collect(),
        false => Some(BTreeSet::new()),
    }
}

pub(super) async fn read_bootstrap(
    client: &Client,
    namespace: &str,
    name: &str,
    uid: &str,
    generation: Generation,
) -> Result<Option<BootstrapRecord>, ClusterError> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let secret_name = names::bootstrap_secret(name, uid, generation);
    let Some(secret) = with_timeout("get secret", secrets.get_opt(&secret_name)).await? else { return Ok(None) };
    let record = secret.data.as_ref().and_then(|data| {
        Some(BootstrapRecord {
            generation: field(data, "generation")?,
            founder: field(data, "founder")?,
            voter: field(data, "voter")?,
        })
    });
    // An unreadable record still exists, so this is an error rather than `None`.
    record
        .map(Some)
        .ok_or(ClusterError::Undecodable { name: secret_name, why: "a key is missing or invalid".to_owned() })
}

fn field<T: FromStr>(data: &BTreeMap<String, ByteString>, key: &str) -> Option<T> {
    std::str::from_utf8(&data.get(key)?.0).ok()?.trim().parse().ok()
}

pub(super) fn random_token() -> String {
    let token: [u8; 32] = rand::thread_rng().r#gen();
    hex::encode(token)
}

pub(super) fn identity_secret(cluster: &CacheCluster, identity: &Identity, token: String) -> Secret {
    let Identity { uuid, generation, first_serial, image, recovered } = identity;
    let recovered: Vec<String> = recovered.iter().map(ToString::to_string).collect();
    let recovered = (!recovered.is_empty()).then(|| ("recovered", recovered.join(",")));
    let fields = [
        ("uuid", uuid.to_string()),
        ("generation", generation.to_string()),
        ("firstSerial", first_serial.to_string()),
        ("image", image.clone()),
        ("token", token),
    ];
    let fields: Vec<_> = fields.into_iter().chain(recovered).collect();
    secret(
        cluster,
        names::identity_secret(&cluster.name_any(), &cluster.uid().unwrap_or_default(), *generation),
        &fields,
    )
}

pub(super) fn bootstrap_secret(cluster: &CacheCluster, bootstrap: &BootstrapRecord) -> Secret {
    let BootstrapRecord { generation, founder, voter } = bootstrap;
    let fields =
        [("generation", generation.to_string()), ("founder", founder.to_string()), ("voter", voter.to_string())];
    secret(
        cluster,
        names::bootstrap_secret(&cluster.name_any(), &cluster.uid().unwrap_or_default(), *generation),
        &fields,
    )
}

fn secret(cluster: &CacheCluster, name: String, fields: &[(&str, String)]) -> Secret {
    let data = fields.iter().map(|(key, value)| ((*key).to_owned(), ByteString(value.clone().into_bytes())));
    Secret {
        metadata: build::owned_by(cluster, name),
        data: Some(data.collect()),
        immutable: Some(true),
        type_: Some("ringmaster.dev/ring".to_owned()),
        ..Secret::default()
    }
}
