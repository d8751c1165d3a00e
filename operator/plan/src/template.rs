//! The template hash, which decides whether a member is outdated. It covers the user's spec, and is fixed when the
//! member is created.
//!
//! Only values that differ from the first release's defaults are hashed. A field that a later release adds therefore
//! changes no hash unless a cluster uses it, and neither does anything that the operator itself adds to a pod. As a
//! result, upgrading the operator replaces no members.

use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use crate::Bytes;
use crate::crd::CacheClusterSpec;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TemplateHash(pub String);

impl TemplateHash {
    /// Hashes the fields of `spec` that affect a member, together with the effective image.
    #[must_use]
    pub fn of(spec: &CacheClusterSpec, image: &str) -> Self {
        let wanted = parts(spec, image);
        let first_defaults = first_defaults();
        let differing: Map<String, Value> =
            wanted.into_iter().filter(|(key, value)| first_defaults.get(key) != Some(value)).collect();
        // serde_json's map is ordered by key, so the text is canonical.
        let digest = Sha256::digest(Value::Object(differing).to_string());
        Self(hex::encode(digest.split_at(5).0))
    }
}

/// The fields that affect a member, flattened so that each is compared with its own default. `spec` is destructured
/// exhaustively, so that a new field must be explicitly included or excluded.
fn parts(spec: &CacheClusterSpec, image: &str) -> Map<String, Value> {
    let CacheClusterSpec {
        shards: _,
        copies: _,
        image: _,
        image_pull_secrets,
        memory,
        resources,
        threads,
        consistency: _,
        storage,
        placement,
        pod,
        // A new sync bandwidth limit is no reason to resync every member. It applies only to members created
        // afterwards.
        maintenance: _,
        auth,
        // Config, like users, is applied to running members.
        config: _,
        tls,
        expose: _,
        service: _,
        network_policy: _,
        memcached,
        cluster_mode,
        addresses: _,
        backup: _,
        restore_from: _,
        follow,
        sentinel,
        deletion_protection: _,
        adopt_volumes_of: _,
    } = spec;
    let value = json!({
        "image": image,
        "imagePullSecrets": image_pull_secrets,
        "memory.max": canonical(&memory.max),
        "memory.clients": canonical(&memory.clients),
        "memory.policy": memory.policy,
        "resources.requests.cpu": &*resources.requests.cpu,
        "resources.limits.cpu": &*resources.limits.cpu,
        "threads": threads,
        "storage.type": spec.storage_type(),
        "storage.size": canonical(&storage.size),
        "storage.limit": canonical(&storage.limit),
        "storage.className": storage.class_name,
        "storage.logVolume": storage.log_volume.as_ref().map(|log| [canonical(&log.size), log.class_name.clone()]),
        "storage.sync": storage.sync.unwrap_or_default(),
        "storage.tier.size": storage.tier.as_ref().map(|tier| canonical(&tier.size)),
        "placement.spread": placement.spread,
        "placement.nodeSelector": placement.node_selector,
        "placement.tolerations": placement.tolerations,
        "placement.nodeAffinity": placement.node_affinity,
        "pod.labels": pod.labels,
        "pod.annotations": pod.annotations,
        "pod.priorityClassName": pod.priority_class_name,
        "pod.serviceAccountName": pod.service_account_name,
        "pod.sidecars": pod.sidecars,
        "pod.volumes": pod.volumes,
        "pod.volumeMounts": pod.volume_mounts,
        "pod.env": pod.env,
        "pod.securityContext": pod.security_context,
        "auth.passwordSecret": auth.password_secret,
        // The TLS mode is left out, because it is applied to running members.
        "tls.secretName": tls.as_ref().map(|tls| &tls.secret_name),
        "tls.clientCertificates": tls.as_ref().and_then(|tls| tls.client_certificates.as_ref()),
        "clusterMode": cluster_mode,
        "memcached": memcached,
        // Members read the rest of `follow` from the ring.
        "follow.secretName": follow.as_ref().map_or("", |follow| &follow.secret_name),
        "sentinel.name": sentinel.as_ref().map(|sentinel| &sentinel.name),
    });
    match value {
        Value::Object(map) => map,
        _ => Map::new(),
    }
}

/// Normalizes a quantity, so that the same amount gives the same hash in any notation.
fn canonical(quantity: &str) -> String {
    Bytes::parse(quantity).map_or_else(|_| quantity.to_owned(), |bytes| bytes.to_string())
}

/// The default that each field had when it was first released. Never change an entry, even if the field's default
/// changes. Add an entry for each new field, or every member would count as outdated.
fn first_defaults() -> Map<String, Value> {
    let value = json!({
        "imagePullSecrets": [],
        "memory.max": "1Gi",
        "memory.clients": "",
        "memory.policy": "allkeys-lru",
        "resources.requests.cpu": "",
        "resources.limits.cpu": "",
        "threads": 0,
        "storage.type": "Memory",
        "storage.size": "",
        "storage.limit": "",
        "storage.className": "",
        "storage.logVolume": null,
        "storage.sync": "everySecond",
        "storage.tier.size": null,
        "placement.spread": "topology.kubernetes.io/zone",
        "placement.nodeSelector": {},
        "placement.tolerations": [],
        "placement.nodeAffinity": null,
        "pod.labels": {},
        "pod.annotations": {},
        "pod.priorityClassName": "",
        "pod.serviceAccountName": "",
        "pod.sidecars": [],
        "pod.volumes": [],
        "pod.volumeMounts": [],
        "pod.env": [],
        "pod.securityContext": null,
        "auth.passwordSecret": null,
        "tls.secretName": null,
        "tls.clientCertificates": null,
        "clusterMode": true,
        "memcached": false,
        "follow.secretName": "",
        "sentinel.name": null,
    });
    match value {
        Value::Object(map) => map,
        _ => Map::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(yaml: &str) -> CacheClusterSpec {
        serde_yaml::from_str(yaml).unwrap()
    }

    #[test]
    fn a_default_written_out_is_the_same_template() {
        let short = spec("{shards: 3, copies: 2}");
        let long =
            spec("{shards: 3, copies: 2, memory: {max: 1Gi, policy: allkeys-lru}, clusterMode: true, threads: 0}");
        assert_eq!(TemplateHash::of(&short, "a"), TemplateHash::of(&long, "a"));
    }

    /// A change of this hash restarts every cluster in the world once the operator is upgraded.
    #[test]
    fn the_hash_of_a_given_spec_never_changes() {
        let defaults = TemplateHash::of(&spec("{shards: 3, copies: 2}"), "ringmaster-node:1");
        assert_eq!(defaults.0, "91c6aaa5fd");
        // The API server stored the type in every resource that an earlier operator has members for.
        let tuned = spec(
            "{shards: 3, copies: 2, memory: {max: 2Gi, policy: noeviction}, resources: {requests: {cpu: 500m}}, storage: {type: Memory}}",
        );
        assert_eq!(TemplateHash::of(&tuned, "ringmaster-node:1").0, "98c076514a");
    }

    #[test]
    fn only_fields_that_affect_members_change_the_hash() {
        let base = TemplateHash::of(&spec("{shards: 3, copies: 2}"), "a");
        assert_ne!(base, TemplateHash::of(&spec("{shards: 3, copies: 2}"), "b"));
        assert_ne!(base, TemplateHash::of(&spec("{shards: 3, copies: 2, resources: {requests: {cpu: 500m}}}"), "a"));
        let same =
            spec("{shards: 3, copies: 3, maintenance: {maxSurge: 3, lingerSeconds: 1}, consistency: {minInSync: 2}}");
        assert_eq!(base, TemplateHash::of(&same, "a"));
        let labelled = spec("{shards: 3, copies: 2, pod: {serviceAccountName: cache}}");
        assert_ne!(base, TemplateHash::of(&labelled, "a"));
        let paused =
            spec("{shards: 3, copies: 2, pod: {}, maintenance: {paused: true, window: {from: '02:00', hours: 4}}}");
        assert_eq!(base, TemplateHash::of(&paused, "a"));
        let slower = spec("{shards: 3, copies: 2, maintenance: {syncBytesPerSecond: 50Mi}}");
        assert_eq!(base, TemplateHash::of(&slower, "a"));
        let with_tls = |mode: &str| {
            let tls = format!("{{shards: 3, copies: 2, tls: {{secretName: sessions-tls, mode: {mode}}}}}");
            TemplateHash::of(&spec(&tls), "a")
        };
        assert_ne!(base, with_tls("Optional"));
        assert_eq!(with_tls("Required"), with_tls("Optional"));
        let in_mebibytes = spec("{shards: 3, copies: 2, memory: {max: 1024Mi}}");
        assert_eq!(base, TemplateHash::of(&in_mebibytes, "a"));
    }
}
