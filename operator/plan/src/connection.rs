//! The Secrets from which applications learn how to connect to a cluster or a bucket.
//!
//! In: the resource and a password. Out: a Secret with the entries of the Service Binding specification.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{LocalObjectReference, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource, ResourceExt};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use ringmaster_ring::Author;

use crate::buckets::needs_no_password;
use crate::crd::{CacheCluster, CacheClusterSpec, SecretKey, TlsMode};
use crate::observed::Workload;
use crate::{Observed, names};

/// The entries that are absent if clients need no password.
pub const LOGIN_KEYS: [&str; 2] = ["username", "password"];
/// Where an application reaches its sidecar.
const SIDECAR_HOST: &str = "127.0.0.1";
/// All but the unreserved characters of a URI.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The name of a cluster's connection Secret.
#[must_use]
pub fn secret_name(cluster: &str) -> String {
    format!("{cluster}-connection")
}

/// The connection Secret to name in the status. A Secret that the cluster does not own is never named.
pub(crate) fn binding(observed: &Observed) -> Option<LocalObjectReference> {
    match &observed.environment.connection_secret {
        Some(Ok(())) => Some(LocalObjectReference { name: secret_name(&observed.cluster.name_any()) }),
        Some(Err(problem)) if problem.reason == "NameTaken" => None,
        Some(Err(_)) | None => observed.cluster.status.as_ref()?.binding.clone(),
    }
}

/// The Secret keys from which the connection Secret may take its password, in order of preference: that of the spec,
/// and the others that members mount, the newest first. `None` stands for no password.
#[must_use]
pub fn password_sources(observed: &Observed) -> Vec<Option<SecretKey>> {
    let wanted = observed.cluster.default_password();
    let mounted: Vec<_> = observed.workloads.values().rev().map(mounted_password).filter(Option::is_some).collect();
    // Until a member mounts the spec's Secret, the next edit would revoke its password at once, so it comes last. A
    // user in `auth.users` is not mounted, but applied through the ring.
    let is_listed = observed.cluster.spec.auth.listed_default().is_some();
    let is_first = wanted.is_none() || is_listed || mounted.contains(&wanted);
    let mut sources = Vec::new();
    for source in is_first.then(|| wanted.clone()).into_iter().chain(mounted).chain([wanted]) {
        if !sources.contains(&source) {
            sources.push(source);
        }
    }
    sources
}

/// The Secret key that a member reads the passwords of `default` from.
pub(crate) fn mounted_password(workload: &Workload) -> Option<SecretKey> {
    serde_json::from_str::<CacheClusterSpec>(workload.set.as_ref()?.recipe.as_ref()?).ok()?.auth.password_secret
}

/// Whether a member should accept a password from `source`, going by the ring and by the Secret that it mounts. This is
/// for members that cannot be asked. It misses that a kubelet takes a minute to deliver a changed Secret.
#[must_use]
pub fn should_accept(observed: &Observed, workload: &Workload, source: Option<&SecretKey>, digest: &str) -> bool {
    let in_ring = observed.ring.as_ref().and_then(|ring| ring.users.users.get("default"));
    match in_ring.filter(|user| user.author == Author::Resource) {
        Some(user) => user.rules.0.contains(digest) || needs_no_password(&user.rules.0),
        None => mounted_password(workload).is_none_or(|mounted| Some(&mounted) == source),
    }
}

/// The first password in a Secret's value. Members accept every line as a password.
#[must_use]
pub fn first_password<'a>(secret: &'a Secret, key: &str) -> Option<&'a [u8]> {
    let lines = secret.data.as_ref()?.get(key)?.0.split(|byte| *byte == b'\n');
    lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line)).find(|line| !line.is_empty())
}

/// The Secret that stores a generated password.
#[must_use]
pub fn password_secret(cluster: &CacheCluster, at: &SecretKey, password: &str) -> Secret {
    let data = Some([(at.key.clone(), ByteString(password.into()))].into());
    Secret { metadata: owned(cluster, at.name.clone()), data, ..Secret::default() }
}

/// A cluster's connection Secret, which logs in as `default`.
#[must_use]
pub fn cluster_secret(cluster: &CacheCluster, password: Option<&[u8]>) -> Secret {
    let name = cluster.name_any();
    let host = format!("{}.{}.svc", names::client_service(&name), cluster.namespace().unwrap_or_default());
    secret(owned(cluster, secret_name(&name)), cluster, &host, password.map(|password| ("default", password)))
}

/// `login` is the username and the password.
pub(crate) fn secret(metadata: ObjectMeta, cluster: &CacheCluster, host: &str, login: Option<(&str, &[u8])>) -> Secret {
    let port = names::CLIENT_PORT.to_string();
    let needs_tls = cluster.spec.tls.as_ref().is_some_and(|tls| tls.mode == TlsMode::Required);
    let user_info =
        login.map(|(user, password)| format!("{user}:{}@", percent_encode(password, ESCAPED))).unwrap_or_default();
    let uri = format!("{}://{user_info}{host}:{port}", if needs_tls { "rediss" } else { "redis" });
    // A sidecar adds TLS itself.
    let sidecar_uri = format!("redis://{user_info}{SIDECAR_HOST}:{port}");
    let entries = [
        ("type", "redis"),
        ("provider", names::MANAGER),
        ("host", host),
        ("port", &port),
        ("uri", &uri),
        ("sidecar-host", SIDECAR_HOST),
        ("sidecar-uri", &sidecar_uri),
    ];
    let login = login.into_iter().flat_map(|(user, password)| LOGIN_KEYS.into_iter().zip([user.as_bytes(), password]));
    let entries = entries.into_iter().map(|(key, value)| (key, value.as_bytes())).chain(login);
    Secret {
        metadata,
        type_: Some("servicebinding.io/redis".to_owned()),
        data: Some(entries.map(|(key, value)| (key.to_owned(), ByteString(value.into()))).collect()),
        ..Secret::default()
    }
}

fn owned(cluster: &CacheCluster, name: String) -> ObjectMeta {
    ObjectMeta {
        name: Some(name),
        namespace: cluster.namespace(),
        labels: Some(names::labels(&cluster.name_any(), &cluster.uid().unwrap_or_default())),
        owner_references: cluster.controller_owner_ref(&()).map(|owner| vec![owner]),
        ..ObjectMeta::default()
    }
}
