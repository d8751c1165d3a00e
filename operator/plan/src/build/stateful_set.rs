//! Renders a member as a StatefulSet with one replica. The StatefulSet is written once and never applied again: any
//! change other than more memory creates a new member.
//!
//! **The rule**: the image is pinned, but the operator is not. A cluster keeps the image that it was created with,
//! while a newer operator renders the StatefulSets of its spares. Whatever is rendered for a spec must therefore start
//! under the previous release's image too. An argument, path or port that this release introduces may be rendered only
//! if the spec sets a field that is introduced with it, and nothing that the previous image needs may be removed.
//! Environment variables are safe, because an image ignores unknown ones. `tests/golden/` records the output; any other
//! change to it breaks the next spare of every cluster that has an older image.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetUpdateStrategy};
use k8s_openapi::api::core::v1::{
    Capabilities, Container, ContainerPort, EmptyDirVolumeSource, EnvVar, EnvVarSource, HTTPGetAction, KeyToPath,
    ObjectFieldSelector, PodSpec, PodTemplateSpec, Probe, ResourceFieldSelector, SeccompProfile, SecretVolumeSource,
    SecurityContext, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::migration::{self, SOURCE_SECRET_DIR, SOURCE_VOLUME, source_volume};
use super::resources::{data_medium, memory, resources};
use super::scheduling::{affinity, spread, tolerations};
use super::volumes::{mount_path, pvc_templates};
use super::{desired_volumes, member_arguments, member_environment, mount, owned, storage_folders};
use crate::crd::Tls;
use crate::persistence::Medium;
use crate::plan::NewMember;
use crate::{Bytes, Spec, names};

/// The name of a member's container.
pub const CONTAINER: &str = "node";

/// The minimum termination grace period, in seconds. A terminating member uses it to wait for its replacement.
pub const GRACE_S: i64 = 600;

/// The grace period after a failed probe. A hung member serves nothing, so the normal grace period would be an outage.
const HUNG_GRACE_S: i64 = 10;

/// The highest sync speed that the grace period assumes. The real speed is unknown when a member is created.
const SYNC_BYTES_PER_SECOND: u64 = 32 << 20;

/// The termination grace period for members of this size, in seconds. It is twice the time to fully sync every copy,
/// because all copies may have to be replaced and share one bandwidth limit, plus some time to find a node and start.
pub(super) fn grace_s(spec: &Spec, data: Bytes) -> i64 {
    let limit = spec.sync_bytes_per_second.map_or(SYNC_BYTES_PER_SECOND, |limit| limit.0.min(SYNC_BYTES_PER_SECOND));
    let sync_s = data.0.saturating_add(spec.tier().unwrap_or_default().0).div_ceil(limit.max(1));
    let sync_s = i64::try_from(sync_s).unwrap_or(i64::MAX).saturating_mul(i64::from(spec.copies));
    sync_s.saturating_mul(2).saturating_add(GRACE_S / 2).clamp(GRACE_S, GRACE_S_MAX)
}

/// The variable with the member's non-data memory. The process uses it to compute how much of a raised limit is for
/// data.
pub(super) const BESIDE_DATA: &str = "RINGMASTER_MEMORY_BESIDE_DATA";

/// The pod's namespace. Members refuse peers from another one.
const NAMESPACE_VARIABLE: &str = "POD_NAMESPACE";

/// The `fsGroup`: it owns the volumes, and is a supplementary group of the member's process.
const VOLUME_GROUP: i64 = 65_532;

/// A day.
const GRACE_S_MAX: i64 = 86_400;

#[must_use]
pub fn stateful_set(spec: &Spec, new: &NewMember) -> StatefulSet {
    let spec = new.spec(spec);
    let name = spec.member_name(new.member);
    let mut metadata = owned(spec, name);
    // The operator's own labels override the user's, because it selects its objects by them.
    let mut labels = spec.pod.labels.clone();
    labels.extend(metadata.labels.clone().unwrap_or_default());
    labels.extend(labels_of(new));
    metadata.labels = Some(labels.clone());
    metadata.annotations = Some(BTreeMap::from([
        (names::ANNOTATION_TEMPLATE.to_owned(), spec.template.0.clone()),
        (names::ANNOTATION_RECIPE.to_owned(), spec.recipe()),
    ]));
    let mut selector = names::selector(&spec.uid);
    selector.insert(names::LABEL_MEMBER.to_owned(), new.member.to_string());
    StatefulSet {
        metadata,
        spec: Some(StatefulSetSpec {
            replicas: Some(1),
            service_name: Some(names::member_service(&spec.name)),
            selector: LabelSelector { match_labels: Some(selector), ..LabelSelector::default() },
            pod_management_policy: Some("Parallel".to_owned()),
            update_strategy: Some(StatefulSetUpdateStrategy {
                type_: Some("OnDelete".to_owned()),
                ..StatefulSetUpdateStrategy::default()
            }),
            revision_history_limit: Some(1),
            volume_claim_templates: pvc_templates(spec, new, &labels),
            template: PodTemplateSpec {
                metadata: Some(ObjectMeta {
                    labels: Some(labels),
                    annotations: Some(pod_annotations(spec)),
                    ..ObjectMeta::default()
                }),
                spec: Some(pod(spec, new)),
            },
            ..StatefulSetSpec::default()
        }),
        ..StatefulSet::default()
    }
}

fn pod_annotations(spec: &Spec) -> BTreeMap<String, String> {
    let mut annotations = spec.pod.annotations.clone();
    // Without this annotation an autoscaler never removes a node whose pods have an emptyDir. The data volume is safe
    // to lose, because the member's vote moves first.
    let data = spec.volumes().is_none().then_some("data");
    let local = spec.pod_extras.volumes.iter().filter(|volume| volume.empty_dir.is_some());
    let safe: Vec<&str> = data.into_iter().chain(local.map(|volume| volume.name.as_str())).collect();
    if !safe.is_empty() {
        annotations.insert(names::ANNOTATION_SAFE_VOLUMES.to_owned(), safe.join(","));
    }
    annotations
}

fn labels_of(new: &NewMember) -> BTreeMap<String, String> {
    let holds = if new.shard.is_some() { names::HOLDS_DATA } else { names::HOLDS_VOTE };
    let own_node = new.own_node_required.then(|| (names::LABEL_OWN_NODE, names::REQUIRED.to_owned()));
    [
        (names::LABEL_MEMBER, new.member.to_string()),
        (names::LABEL_SHARD, names::shard_label(new.shard)),
        (names::LABEL_GENERATION, new.generation.to_string()),
        (names::LABEL_HOLDS, holds.to_owned()),
    ]
    .into_iter()
    .chain(own_node)
    .map(|(key, value)| (key.to_owned(), value))
    .collect()
}

fn pod(spec: &Spec, new: &NewMember) -> PodSpec {
    let mut restricted = restricted_pod(spec);
    let security = restricted.security_context.get_or_insert_default();
    if spec.volumes().is_some() {
        // A new volume is owned by root. OpenShift assigns the group itself, and rejects any other.
        security.fs_group = security.fs_group.or((!new.on_openshift).then_some(VOLUME_GROUP));
        security.fs_group_change_policy.get_or_insert_with(|| "OnRootMismatch".to_owned());
    }
    let extras = &spec.pod_extras;
    PodSpec {
        containers: vec![container(spec, new)],
        init_containers: (!extras.sidecars.is_empty()).then(|| extras.sidecars.iter().cloned().map(sidecar).collect()),
        volumes: Some([volumes(spec, new), extras.volumes.clone()].concat()),
        tolerations: Some(tolerations(spec, new)).filter(|tolerations| !tolerations.is_empty()),
        affinity: Some(affinity(spec, new)),
        topology_spread_constraints: Some(spread(spec, new)),
        termination_grace_period_seconds: Some(grace_s(spec, new.memory_max(spec))),
        ..restricted
    }
}

/// A native sidecar: the kubelet stops it only after the member, which may serve for minutes after SIGTERM.
fn sidecar(container: Container) -> Container {
    let restricted = restricted_container();
    let mut context = container.security_context.unwrap_or_default();
    context.allow_privilege_escalation = context.allow_privilege_escalation.or(restricted.allow_privilege_escalation);
    context.capabilities = context.capabilities.or(restricted.capabilities);
    Container { restart_policy: Some("Always".to_owned()), security_context: Some(context), ..container }
}

/// The settings that all pods of a cluster share, including those of its Jobs.
pub(crate) fn restricted_pod(spec: &Spec) -> PodSpec {
    let placement = &spec.placement;
    // By default, the user and group come from the image or the namespace, because OpenShift accepts only the IDs that
    // it assigns.
    let mut security = spec.pod_extras.security_context.clone().unwrap_or_default();
    security.run_as_non_root.get_or_insert(true);
    security
        .seccomp_profile
        .get_or_insert(SeccompProfile { type_: "RuntimeDefault".to_owned(), localhost_profile: None });
    PodSpec {
        image_pull_secrets: Some(spec.image_pull_secrets.clone()).filter(|secrets| !secrets.is_empty()),
        node_selector: Some(placement.node_selector.clone()).filter(|selector| !selector.is_empty()),
        tolerations: Some(placement.tolerations.clone()).filter(|tolerations| !tolerations.is_empty()),
        // As PID 1, the process would ignore a SIGTERM that arrives before its handler is installed, and a pod deleted
        // during startup would stay for the whole grace period. With a shared namespace, another process is PID 1.
        share_process_namespace: Some(true),
        service_account_name: non_empty(&spec.pod.service_account_name),
        automount_service_account_token: Some(false),
        priority_class_name: non_empty(&spec.pod.priority_class_name),
        enable_service_links: Some(false),
        security_context: Some(security),
        ..PodSpec::default()
    }
}

pub(crate) fn restricted_container() -> SecurityContext {
    SecurityContext {
        allow_privilege_escalation: Some(false),
        read_only_root_filesystem: Some(true),
        run_as_non_root: Some(true),
        capabilities: Some(Capabilities { drop: Some(vec!["ALL".to_owned()]), add: None }),
        ..SecurityContext::default()
    }
}

fn non_empty(name: &str) -> Option<String> {
    Some(name.to_owned()).filter(|name| !name.is_empty())
}

fn container(spec: &Spec, new: &NewMember) -> Container {
    let ports = [
        ("redis", names::CLIENT_PORT),
        ("outside", names::PROXY_PORT),
        ("peer", names::PEER_PORT),
        ("http", names::HTTP_PORT),
    ];
    let unassigned = serves_unassigned(spec, new).then_some((names::UNASSIGNED_PORT_NAME, names::UNASSIGNED_PORT));
    let sentinel = new.shard.and(spec.sentinel.as_ref()).map(|_| (names::SENTINEL_PORT_NAME, names::SENTINEL_PORT));
    Container {
        name: CONTAINER.to_owned(),
        image: Some(spec.image.clone()),
        image_pull_policy: Some("IfNotPresent".to_owned()),
        args: Some(arguments(spec, new)),
        env: Some([environment(spec, new), spec.pod_extras.env.clone()].concat()),
        ports: Some(
            ports
                .into_iter()
                .chain(unassigned)
                .chain(sentinel)
                .chain(memcached_port(spec, new).map(|port| (names::MEMCACHED_PORT_NAME, port)))
                .map(|(name, number)| ContainerPort {
                    name: Some(name.to_owned()),
                    container_port: i32::from(number),
                    protocol: Some("TCP".to_owned()),
                    ..ContainerPort::default()
                })
                .collect(),
        ),
        resources: Some(resources(spec, new)),
        volume_mounts: Some([volume_mounts(spec, new), spec.pod_extras.volume_mounts.clone()].concat()),
        // A process may have to wait for its predecessor to release the volume, and then loads all of its data.
        startup_probe: spec.persistence.as_ref().map(|_| Probe {
            failure_threshold: Some(i32::try_from(grace_s(spec, new.memory_max(spec))).unwrap_or(i32::MAX)),
            termination_grace_period_seconds: Some(HUNG_GRACE_S),
            ..probe("/livez", 1, 5)
        }),
        liveness_probe: Some(Probe {
            failure_threshold: Some(6),
            termination_grace_period_seconds: Some(HUNG_GRACE_S),
            ..probe("/livez", 10, 5)
        }),
        readiness_probe: Some(Probe { failure_threshold: Some(2), ..probe("/readyz", 1, 1) }),
        security_context: Some(restricted_container()),
        ..Container::default()
    }
}

/// Whether the member may receive clients of unassigned stable addresses, and so needs a port for them.
fn serves_unassigned(spec: &Spec, new: &NewMember) -> bool {
    new.shard.is_some() && spec.cluster_mode
}

fn memcached_port(spec: &Spec, new: &NewMember) -> Option<u16> {
    (spec.memcached && new.shard.is_some()).then_some(ringmaster_ring::MEMCACHED_PORT)
}

fn environment(spec: &Spec, new: &NewMember) -> Vec<EnvVar> {
    let mut variables = member_environment(spec, new);
    variables.insert(0, (BESIDE_DATA, memory(spec, new).beside_data().0.to_string()));
    variables.extend(storage_folders(spec, new, mount_path));
    variables.extend(memcached_port(spec, new).map(|port| ("RINGMASTER_MEMCACHED_PORT", port.to_string())));
    variables.extend(migration::environment(spec, new));
    let limit_min = new.replaced_limit.map(|replaced| replaced.min(memory(spec, new).limit()));
    variables.extend(limit_min.map(|limit| (names::MEMORY_LIMIT_MIN, limit.0.to_string())));
    let variables = variables.into_iter().map(|(name, value)| EnvVar {
        name: name.to_owned(),
        value: Some(value),
        value_from: None,
    });
    let of_pod = [
        from_pod("RINGMASTER_ANNOUNCE_HOST", "status.podIP"),
        from_pod("RINGMASTER_NODE_NAME", "spec.nodeName"),
        // The ring uses this to know which pod a process runs in.
        from_pod("POD_UID", "metadata.uid"),
        // The process checks its pod's name, so that a second pod of the StatefulSet refuses to start.
        from_pod("POD_NAME", "metadata.name"),
        from_pod(NAMESPACE_VARIABLE, "metadata.namespace"),
    ];
    let unassigned = serves_unassigned(spec, new).then(|| EnvVar {
        name: "RINGMASTER_GUEST_PORT".to_owned(),
        value: Some(names::UNASSIGNED_PORT.to_string()),
        value_from: None,
    });
    of_pod.into_iter().chain(unassigned).chain(variables).chain(ephemeral_storage_bounds(spec, new)).collect()
}

fn arguments(spec: &Spec, new: &NewMember) -> Vec<String> {
    // The kubelet expands the variable, so a copy of this StatefulSet in another namespace does not find the original.
    let seeds = format!("{}.$({NAMESPACE_VARIABLE}).svc:{}", names::member_service(&spec.name), names::PEER_PORT);
    let mut arguments = member_arguments(spec, new);
    arguments.extend([
        "--token-file=/etc/ringmaster/ring/token".to_owned(),
        "--data-dir=/data".to_owned(),
        format!("--client-port={}", names::CLIENT_PORT),
        format!("--peer-port={}", names::PEER_PORT),
        format!("--http-port={}", names::HTTP_PORT),
        format!("--seeds={seeds}"),
    ]);
    if spec.password.is_some() {
        arguments.push("--password-file=/etc/ringmaster/auth/password".to_owned());
    }
    if spec.tls.is_some() {
        arguments.extend([
            format!("{}=/etc/ringmaster/tls/tls.crt", names::CERTIFICATE_OPTION),
            "--tls-key-file=/etc/ringmaster/tls/tls.key".to_owned(),
            format!("--tls-host={}", spec.tls_host()),
        ]);
    }
    arguments.extend(spec.tls.iter().flat_map(|tls| tls.client_arguments("/etc/ringmaster/client-ca/ca.crt")));
    arguments
}

/// Tells a member how much of its node's disk to aim for, and how much it may use. The limit comes from the pod,
/// because a LimitRange may add one. For a pod without a limit the kubelet gives the node's allocatable storage.
fn ephemeral_storage_bounds(spec: &Spec, new: &NewMember) -> Vec<EnvVar> {
    let Some(Medium::Ephemeral { size, .. }) = data_medium(spec, new) else { return Vec::new() };
    let size = size.map(|size| EnvVar {
        name: "RINGMASTER_STORAGE_SIZE".to_owned(),
        value: Some(size.0.to_string()),
        value_from: None,
    });
    let field = ResourceFieldSelector { resource: "limits.ephemeral-storage".to_owned(), ..Default::default() };
    let limit = EnvVar {
        name: "RINGMASTER_STORAGE_LIMIT".to_owned(),
        value: None,
        value_from: Some(EnvVarSource { resource_field_ref: Some(field), ..EnvVarSource::default() }),
    };
    size.into_iter().chain([limit]).collect()
}

/// A volume with a whole Secret or, with `only`, one of its keys at a given path.
pub(super) fn secret_volume(name: &str, secret: String, only: Option<(&str, &str)>) -> Volume {
    Volume {
        name: name.to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret),
            // World-readable, because root owns the files and the member's user is not known here.
            default_mode: Some(0o444),
            items: only.map(|(key, path)| vec![KeyToPath { key: key.to_owned(), path: path.to_owned(), mode: None }]),
            optional: None,
        }),
        ..Volume::default()
    }
}

pub(crate) fn token_volume(spec: &Spec, generation: ringmaster_ring::Generation) -> Volume {
    secret_volume("ring", names::identity_secret(&spec.name, &spec.uid, generation), Some(("token", "token")))
}

fn volumes(spec: &Spec, new: &NewMember) -> Vec<Volume> {
    let data =
        Volume { name: "data".to_owned(), empty_dir: Some(EmptyDirVolumeSource::default()), ..Volume::default() };
    let token = token_volume(spec, new.generation);
    let password =
        spec.password.as_ref().map(|from| secret_volume("auth", from.name.clone(), Some((&from.key, "password"))));
    let tls = spec.tls.as_ref().map(|tls| secret_volume("tls", tls.secret_name.clone(), None));
    let client_ca = spec.tls.as_ref().and_then(Tls::client_ca_secret);
    let client_ca = client_ca.map(|name| secret_volume("client-ca", name.to_owned(), Some(("ca.crt", "ca.crt"))));
    let data = spec.volumes().is_none().then_some(data);
    let source = new.shard.and(spec.source_secret()).map(source_volume);
    data.into_iter().chain([token]).chain(password).chain(tls).chain(client_ca).chain(source).collect()
}

fn volume_mounts(spec: &Spec, new: &NewMember) -> Vec<VolumeMount> {
    let password = spec.password.as_ref().map(|_| mount("auth", "/etc/ringmaster/auth", true));
    let tls = spec.tls.as_ref().map(|_| mount("tls", "/etc/ringmaster/tls", true));
    let data = spec.volumes().is_none().then(|| mount("data", "/data", false));
    let client_ca = spec
        .tls
        .as_ref()
        .and_then(Tls::client_ca_secret)
        .map(|_| mount("client-ca", "/etc/ringmaster/client-ca", true));
    let parts = desired_volumes(spec, new).into_iter().map(|volume| volume.part);
    let claimed = parts.map(|part| mount(&names::volume(&spec.ring_uid, part), &mount_path(part), false));
    data.into_iter()
        .chain(claimed)
        .chain([mount("ring", "/etc/ringmaster/ring", true)])
        .chain(password)
        .chain(tls)
        .chain(client_ca)
        .chain(new.shard.and(spec.source_secret()).map(|_| mount(SOURCE_VOLUME, SOURCE_SECRET_DIR, true)))
        .collect()
}

fn probe(path: &str, period_s: i32, timeout_s: i32) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::String("http".to_owned()),
            ..HTTPGetAction::default()
        }),
        period_seconds: Some(period_s),
        timeout_seconds: Some(timeout_s),
        ..Probe::default()
    }
}

fn from_pod(name: &str, field: &str) -> EnvVar {
    EnvVar {
        name: name.to_owned(),
        value_from: Some(EnvVarSource {
            field_ref: Some(ObjectFieldSelector { field_path: field.to_owned(), api_version: None }),
            ..EnvVarSource::default()
        }),
        ..EnvVar::default()
    }
}
