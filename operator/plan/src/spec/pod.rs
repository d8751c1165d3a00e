//! Checks what `spec.pod` adds to members' pods. It rejects conflicts with the operator's own settings, and access to
//! the node or the Kubernetes API, which the right to edit a cache must not give. It leaves the general
//! rules for pods to the API server.

use std::collections::BTreeSet;
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, ContainerPort, EnvVar, PodSecurityContext, Volume, VolumeMount};

use super::embedded::decode;
use super::network::is_qualified_name;
use crate::build::CONTAINER;
use crate::crd::{OWN_LABELS, PodSettings};
use crate::names;

const OWN_VOLUMES: [&str; 6] = ["data", "ring", "auth", "tls", "client-ca", "source"];
const OWN_PATHS: [&str; 3] = ["/data", "/log", "/etc/ringmaster"];
/// Services and probes refer to ports by these names.
const OWN_PORTS: [&str; 7] = [
    "redis",
    "outside",
    "peer",
    "http",
    names::UNASSIGNED_PORT_NAME,
    names::MEMCACHED_PORT_NAME,
    names::SENTINEL_PORT_NAME,
];
/// The member's options that the operator does not rely on.
const FREE_OPTIONS: [&str; 7] = [
    "RINGMASTER_LOG",
    "RINGMASTER_LOG_FORMAT",
    "RINGMASTER_CONNECTIONS_MAX",
    "RINGMASTER_CLIENT_LIMIT",
    "RINGMASTER_BUSY_REPLY_THRESHOLD",
    "RINGMASTER_MEMCACHED_PATIENCE_MS",
    "RINGMASTER_ENABLE_DEBUG_COMMAND",
];

/// The Kubernetes objects of [`PodSettings`], decoded.
#[derive(Clone, Debug, PartialEq)]
pub struct PodExtras {
    pub sidecars: Vec<Container>,
    pub volumes: Vec<Volume>,
    pub volume_mounts: Vec<VolumeMount>,
    pub env: Vec<EnvVar>,
    pub security_context: Option<PodSecurityContext>,
}

pub(super) fn read(pod: &PodSettings, reject: &mut impl FnMut(&'static str, &str)) -> PodExtras {
    if pod.labels.keys().any(|label| OWN_LABELS.iter().any(|own| label.starts_with(own))) {
        let why =
            "must not begin with ringmaster.dev/ or app.kubernetes.io/, which the operator uses to select members";
        reject("spec.pod.labels", why);
    }
    for (field, all) in [("spec.pod.labels", &pod.labels), ("spec.pod.annotations", &pod.annotations)] {
        if let Some(key) = all.keys().find(|key| !is_qualified_name(key)) {
            reject(field, &format!("{key:?} is not a valid key, such as example.com/cost-center"));
        }
    }
    let mut taken = BTreeSet::new();
    let volumes = decode("spec.pod.volumes", &pod.volumes, reject, |volume: &Volume| {
        name_problem(&volume.name, &OWN_VOLUMES, &mut taken).or_else(|| volume_problem(volume))
    });
    taken.clear();
    let sidecars = decode("spec.pod.sidecars", &pod.sidecars, reject, |sidecar: &Container| {
        name_problem(&sidecar.name, &[CONTAINER], &mut taken).or_else(|| sidecar_problem(sidecar, &volumes))
    });
    let volume_mounts = decode("spec.pod.volumeMounts", &pod.volume_mounts, reject, |mount: &VolumeMount| {
        missing_volume(mount, &volumes).or_else(|| path_problem(&mount.mount_path))
    });
    taken.clear();
    let env = decode("spec.pod.env", &pod.env, reject, |EnvVar { name, .. }: &EnvVar| {
        name_problem(name, &["POD_UID", "POD_NAMESPACE"], &mut taken).or_else(|| option_problem(name))
    });
    let security_context =
        decode("spec.pod.securityContext", pod.security_context.as_slice(), reject, user_problem).pop();
    PodExtras { sidecars, volumes, volume_mounts, env, security_context }
}

fn name_problem(name: &str, reserved: &[&str], taken: &mut BTreeSet<String>) -> Option<String> {
    if name.is_empty() {
        Some("name is required".to_owned())
    } else if reserved.contains(&name) {
        Some(format!("the operator uses the name {name:?}: choose another"))
    } else {
        (!taken.insert(name.to_owned())).then(|| format!("the name {name:?} is listed twice"))
    }
}

fn volume_problem(volume: &Volume) -> Option<String> {
    let mut sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
    let why = "hostPath and serviceAccountToken are not allowed, because a cache gets no access to its node or the API";
    (volume.host_path.is_some() || sources.any(|source| source.service_account_token.is_some())).then(|| why.to_owned())
}

fn sidecar_problem(sidecar: &Container, volumes: &[Volume]) -> Option<String> {
    if sidecar.image.as_deref().is_none_or(str::is_empty) {
        return Some("image is required".to_owned());
    }
    if sidecar.restart_policy.as_deref().is_some_and(|policy| policy != "Always") {
        return Some(
            "restartPolicy must be Always or left out, because a sidecar runs as long as its member".to_owned(),
        );
    }
    let context = sidecar.security_context.clone().unwrap_or_default();
    let adds_capabilities = context.capabilities.and_then(|own| own.add).is_some_and(|added| !added.is_empty());
    let has_host_port = sidecar.ports.iter().flatten().any(|port| port.host_port > Some(0));
    if context.privileged == Some(true) || adds_capabilities || has_host_port {
        let why =
            "privileged, capabilities.add and hostPort are not allowed, because a cache gets no access to its node";
        return Some(why.to_owned());
    }
    let of_mounts = sidecar.volume_mounts.iter().flatten().find_map(|mount| missing_volume(mount, volumes));
    of_mounts.or_else(|| sidecar.ports.iter().flatten().find_map(port_problem))
}

fn port_problem(port: &ContainerPort) -> Option<String> {
    let Ok(number @ 1..) = u16::try_from(port.container_port) else {
        return Some("containerPort must be between 1 and 65535".to_owned());
    };
    let is_own = [names::PEER_PORT, names::HTTP_PORT].contains(&number)
        || names::client_ports().any(|ports| ports.contains(&number));
    if is_own {
        return Some(format!("members use port {number}: choose another"));
    }
    let name = port.name.as_deref().filter(|name| OWN_PORTS.contains(name))?;
    Some(format!("members have a port named {name:?}: choose another name"))
}

fn missing_volume(mount: &VolumeMount, volumes: &[Volume]) -> Option<String> {
    let is_missing = volumes.iter().all(|volume| volume.name != mount.name);
    is_missing.then(|| format!("the volume {:?} is not in pod.volumes", mount.name))
}

fn path_problem(path: &str) -> Option<String> {
    if !path.starts_with('/') || path.split('/').any(|part| part == "..") {
        return Some("mountPath must be an absolute path without `..`".to_owned());
    }
    let own = OWN_PATHS.iter().find(|own| Path::new(path).starts_with(own) || Path::new(own).starts_with(path))?;
    Some(format!("the mountPath {path:?} overlaps {own}, which members use: choose another"))
}

fn option_problem(name: &str) -> Option<String> {
    (name.starts_with("RINGMASTER_") && !FREE_OPTIONS.contains(&name))
        .then(|| format!("{name:?} is reserved for the operator. You can set {}", FREE_OPTIONS.join(", ")))
}

fn user_problem(context: &PodSecurityContext) -> Option<String> {
    let why = "runAsUser must not be 0, because members never run as root: set it on the sidecar that needs it";
    (context.run_as_user == Some(0)).then(|| why.to_owned())
}
