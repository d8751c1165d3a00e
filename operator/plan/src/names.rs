//! The names, labels and ports of all objects that belong to a cluster. They are defined only here.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use ringmaster_ring::{
    ADDRESS_PLACEHOLDER, BUCKET_DATABASES, Generation, MEMCACHED_PORT, MemberId, SHARD_PLACEHOLDER, ShardId,
    StableAddress,
};

use crate::persistence::VolumePart;

pub const LABEL_SHARD: &str = "ringmaster.dev/shard";
pub const LABEL_MEMBER: &str = "ringmaster.dev/member";
/// On a Service: which of its shard's stable addresses it provides.
pub const LABEL_ADDRESS: &str = "ringmaster.dev/place";
pub const LABEL_GENERATION: &str = "ringmaster.dev/generation";
/// The UID of the `CacheCluster`, so that a later cluster with the same name selects none of its predecessor's objects.
pub const LABEL_CLUSTER: &str = "ringmaster.dev/cluster";
/// On the PVCs of a cluster with `adoptVolumesOf`: the value of that field.
pub const LABEL_RING: &str = "ringmaster.dev/ring";
/// On a `CacheBackup` that a schedule has created: the UID of its `CacheCluster`.
pub const LABEL_SCHEDULED_FOR: &str = "ringmaster.dev/scheduled-for";
/// On a scheduled `CacheBackup`: a digest of its original name. It does not match in a copy with another name.
pub const ANNOTATION_SCHEDULED_AS: &str = "ringmaster.dev/scheduled-as";
pub const ANNOTATION_TEMPLATE: &str = "ringmaster.dev/template";
/// On a member's StatefulSet: its recipe, which is the serialized spec that the member was created from.
pub const ANNOTATION_RECIPE: &str = "ringmaster.dev/recipe";
/// On the PVCs of a store: the most data that a shard was allowed to hold on them.
pub const ANNOTATION_STORE_SIZE: &str = "ringmaster.dev/store-size";
/// On a `CacheCluster` with `spec.follow`: each new value starts a comparison with the source.
pub const ANNOTATION_VERIFY: &str = "ringmaster.dev/verify";
/// On a `CacheCluster` with `spec.follow`: the ID of a source that came back empty. It allows the cluster to erase its
/// copy of the data.
pub const ANNOTATION_ACCEPT_EMPTY: &str = "ringmaster.dev/accept-empty";
/// On a `CacheCluster` with `spec.follow`: each new value starts a full copy.
pub const ANNOTATION_COPY_AGAIN: &str = "ringmaster.dev/copy-again";
/// Prefixes of an [`ANNOTATION_VERIFY`] value that request a repair, or a list of the obstacles to a cut-over.
pub const VERIFY_REPAIR: &str = "repair";
pub const VERIFY_DRY_RUN: &str = "dry-run";
/// Tells the Cluster Autoscaler which local volumes are safe to lose.
pub const ANNOTATION_SAFE_VOLUMES: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
/// What a member holds: [`HOLDS_DATA`] or, for a witness, [`HOLDS_VOTE`].
pub const LABEL_HOLDS: &str = "ringmaster.dev/holds";
pub const HOLDS_DATA: &str = "data";
pub const HOLDS_VOTE: &str = "vote";
/// Set to [`REQUIRED`] on copies that were created with required anti-affinity to the other copies of their shard.
pub const LABEL_OWN_NODE: &str = "ringmaster.dev/own-node";
pub const REQUIRED: &str = "required";
/// The purpose of a volume: see [`VolumePart::name`].
pub const LABEL_VOLUME: &str = "ringmaster.dev/volume";
/// The value of [`LABEL_SHARD`] for a witness.
pub const SHARD_OF_WITNESS: &str = "witness";
/// Keeps an object out of Velero's backups. A restored resource has a new UID and cannot use the objects of the old
/// one.
pub const EXCLUDED_FROM_BACKUP: (&str, &str) = ("velero.io/exclude-from-backup", "true");
/// Velero puts this label on every object that it restores.
pub const LABEL_VELERO_RESTORE: &str = "velero.io/restore-name";
pub const ANNOTATION_ARGO_SYNC: &str = "argocd.argoproj.io/sync-options";
/// On a Service: the keys of the annotations from `spec.service`. It changes when one of them is removed.
pub const ANNOTATION_KEYS: &str = "ringmaster.dev/annotations";
/// On a Service: its `trafficDistribution` is from `spec.service`. The operator leaves any other one alone.
pub const ANNOTATION_TRAFFIC_DISTRIBUTION: &str = "ringmaster.dev/traffic-distribution";
/// The reason of a pod's problem if a sidecar keeps the member from starting.
pub const SIDECAR_NOT_STARTED: &str = "SidecarNotStarted";
/// The reason of a pod's problem if the member is ready and a sidecar is not.
pub const SIDECAR_NOT_READY: &str = "SidecarNotReady";
/// The reason of a pod's `Ready` condition while the operator keeps the pod out of the Services.
pub const COPY_LOST: &str = "RingmasterCopyLost";
/// The variable with a spare's lowest acceptable memory limit, in bytes.
pub const MEMORY_LIMIT_MIN: &str = "RINGMASTER_MEMORY_LIMIT_MIN";
/// The field manager of everything that the operator applies.
pub const MANAGER: &str = "ringmaster";

pub const CLIENT_PORT: u16 = 6379;
/// The members' default proxy port, where the whole cluster looks like a single server.
pub const PROXY_PORT: u16 = 6378;
/// The port for clients that connect through a stable address that is assigned to no member.
pub const UNASSIGNED_PORT: u16 = 9379;
/// The name of [`UNASSIGNED_PORT`] in a container.
pub const UNASSIGNED_PORT_NAME: &str = "guests";
pub const PEER_PORT: u16 = 7379;
pub const HTTP_PORT: u16 = 8379;
/// Where members serve keys over HTTP, once the cluster has a bucket.
pub const HTTP_API_PORT: u16 = 8080;
/// The name of the memcached port, in a container and in a Service.
pub const MEMCACHED_PORT_NAME: &str = "memcached";
pub const SENTINEL_PORT: u16 = 26379;
pub const SENTINEL_PORT_NAME: &str = "sentinel";

/// Every port on which a member may serve clients.
pub(crate) fn client_ports() -> impl Iterator<Item = RangeInclusive<u16>> {
    let of_bucket = |database: &u8| MEMCACHED_PORT + u16::from(*database);
    let open_buckets = of_bucket(BUCKET_DATABASES.start())..=of_bucket(BUCKET_DATABASES.end());
    let single = [CLIENT_PORT, PROXY_PORT, UNASSIGNED_PORT, HTTP_API_PORT, MEMCACHED_PORT, SENTINEL_PORT];
    single.into_iter().map(|port| port..=port).chain([open_buckets])
}

#[must_use]
pub fn network_policy(cluster: &str) -> String {
    format!("{cluster}-members")
}

/// A member's StatefulSet; its pod adds `-0`.
#[must_use]
pub fn member(cluster: &str, id: MemberId) -> String {
    format!("{cluster}-{id}")
}

#[must_use]
pub fn pod(cluster: &str, id: MemberId) -> String {
    pod_of(&member(cluster, id))
}

/// The pod of the member with this name.
#[must_use]
pub fn pod_of(member: &str) -> String {
    format!("{member}-0")
}

/// The trial Job that checks whether a new member fits on a node.
#[must_use]
pub fn room_check(cluster: &str, id: MemberId) -> String {
    format!("{}-room", member(cluster, id))
}

/// The Service that clients use.
#[must_use]
pub fn client_service(cluster: &str) -> String {
    cluster.to_owned()
}

/// The Service at which the whole cluster looks like one server.
#[must_use]
pub fn proxy_service(cluster: &str) -> String {
    format!("{cluster}-outside")
}

/// The headless Service by which members find each other.
#[must_use]
pub fn member_service(cluster: &str) -> String {
    format!("{cluster}-members")
}

/// The Service that provides one stable address of a shard.
#[must_use]
pub fn address(cluster: &str, shard: ShardId, number: StableAddress) -> String {
    format!("{cluster}-shard-{shard}-{number}")
}

/// The DNS name pattern of the stable addresses, with placeholders for the shard and address numbers.
#[must_use]
pub fn host_of_address(cluster: &str, namespace: &str) -> String {
    format!("{cluster}-shard-{SHARD_PLACEHOLDER}-{ADDRESS_PLACEHOLDER}.{namespace}.svc")
}

/// A command-line option that a member has if and only if it was created with `spec.tls`.
pub const CERTIFICATE_OPTION: &str = "--tls-certificate-file";

/// Stands for a member's serial in [`tls_host`], also on the member's command line.
pub const ANY_MEMBER: &str = "{member}";

/// Replaces each member, shard and address placeholder in a DNS name with `0`.
#[must_use]
pub fn with_numbers(host: &str) -> String {
    [ANY_MEMBER, SHARD_PLACEHOLDER, ADDRESS_PLACEHOLDER]
        .iter()
        .fold(host.to_owned(), |host, any| host.replace(any, "0"))
}

/// The hostname at which TLS clients reach a member. One wildcard in a certificate covers all members. Without cluster
/// mode no member is advertised, so this is the client Service.
#[must_use]
pub fn tls_host(cluster: &str, namespace: &str, cluster_mode: bool) -> String {
    match cluster_mode {
        true => format!("{}.{}.{namespace}.svc", pod_of(&format!("{cluster}-{ANY_MEMBER}")), member_service(cluster)),
        false => format!("{}.{namespace}.svc", client_service(cluster)),
    }
}

#[must_use]
pub fn disruption_budget(cluster: &str, shard: Option<ShardId>) -> String {
    match shard {
        Some(shard) => format!("{cluster}-shard-{shard}"),
        None => format!("{cluster}-witness"),
    }
}

/// The Secret with the identity of a ring generation. The name includes the cluster's UID: a kubelet that has cached an
/// immutable Secret for a terminating pod would give a new pod the cached contents, not those of a recreated Secret
/// with the same name.
#[must_use]
pub fn identity_secret(cluster: &str, uid: &str, generation: Generation) -> String {
    format!("{cluster}-ring-{}-{generation}", short_uid(uid))
}

/// The Secret that records which member may bootstrap a generation of the ring.
#[must_use]
pub fn bootstrap_secret(cluster: &str, uid: &str, generation: Generation) -> String {
    format!("{cluster}-birth-{}-{generation}", short_uid(uid))
}

/// The name of a volume in its pod; the PVC's name appends the pod's. It includes the cluster's UID, so that a later
/// cluster with the same name does not pick up retained PVCs.
#[must_use]
pub fn volume(uid: &str, part: VolumePart) -> String {
    format!("{}-{}", part.name(), short_uid(uid))
}

/// The first group of a UID, which is enough to distinguish clusters with the same name.
pub(crate) fn short_uid(uid: &str) -> &str {
    uid.split('-').next().unwrap_or(uid)
}

/// The labels of every object of a cluster.
#[must_use]
pub fn labels(cluster: &str, uid: &str) -> BTreeMap<String, String> {
    let labels = [
        ("app.kubernetes.io/name", "ringmaster"),
        ("app.kubernetes.io/component", "cache"),
        ("app.kubernetes.io/instance", cluster),
        ("app.kubernetes.io/managed-by", MANAGER),
        (LABEL_CLUSTER, uid),
        EXCLUDED_FROM_BACKUP,
    ];
    labels.into_iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
}

/// The label selector for all members of a cluster.
#[must_use]
pub fn selector(uid: &str) -> BTreeMap<String, String> {
    [("app.kubernetes.io/component", "cache"), (LABEL_CLUSTER, uid)]
        .into_iter()
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .collect()
}

/// The value of [`LABEL_SHARD`].
#[must_use]
pub fn shard_label(shard: Option<ShardId>) -> String {
    shard.map_or_else(|| SHARD_OF_WITNESS.to_owned(), |shard| shard.to_string())
}
