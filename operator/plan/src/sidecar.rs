//! Builds what an application's pod needs in order to reach a cluster or a bucket through a sidecar (ADR 0050).
//!
//! The chart's `sidecar-injection.yaml` builds the same container.

use k8s_openapi::api::core::v1::{
    ConfigMapProjection, Container, ContainerPort, EmptyDirVolumeSource, ExecAction, KeyToPath, PodSpec, Probe,
    ProjectedVolumeSource, ResourceRequirements, SeccompProfile, SecretProjection, SecurityContext, Volume,
    VolumeMount, VolumeProjection,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;
use ringmaster_ring::{MEMCACHED_PORT, SIDECAR_HTTP_PORT};

use crate::build::restricted_container;
use crate::crd::CacheCluster;
use crate::names::{CLIENT_PORT, PROXY_PORT};

/// The name of the container, of its port, and of its volume for TLS.
const NAME: &str = "ringmaster";
const TLS_FOLDER: &str = "/etc/ringmaster/tls";
const SOCKETS_VOLUME: &str = "ringmaster-sockets";
const SOCKETS_FOLDER: &str = "/run/ringmaster";

/// What a sidecar connects to.
#[derive(Debug)]
pub struct Upstream<'a> {
    pub cluster: &'a CacheCluster,
    pub bucket: Option<&'a str>,
    /// Where the trusted `ca.crt` is taken from: the ConfigMap, or else this Secret, or else the cluster's own.
    pub ca_config_map: Option<&'a str>,
    /// It may also hold a client certificate.
    pub tls_secret: Option<&'a str>,
}

/// What the application's pod and its namespace demand of the sidecar's container.
#[derive(Debug)]
pub struct Fit<'a> {
    pub image: &'a str,
    /// Amounts by resource, which replace the default ones or add to them.
    pub requests: &'a [(String, String)],
    pub limits: &'a [(String, String)],
    /// Without it, the user is the pod's, or else the image's.
    pub run_as_user: Option<i64>,
    /// The application's containers that connect through Unix sockets.
    pub socket_users: &'a [String],
}

/// The fields to merge into the application's pod.
#[must_use]
pub fn pod_fields(upstream: &Upstream<'_>, fit: &Fit<'_>) -> PodSpec {
    let Upstream { cluster, bucket, .. } = *upstream;
    let service = bucket.map_or_else(|| cluster.name_any(), str::to_owned);
    let host = format!("{service}.{}.svc", cluster.namespace().unwrap_or_default());
    let ports = [
        Some(CLIENT_PORT),
        bucket.is_none().then_some(PROXY_PORT),
        (bucket.is_some() || cluster.spec.memcached).then_some(MEMCACHED_PORT),
    ];
    let routes = ports.into_iter().flatten().map(|port| format!("{host}:{port}"));
    let tls = tls_volume(upstream).map(|volume| (volume, "tls", TLS_FOLDER));
    let sockets = (!fit.socket_users.is_empty()).then(|| (sockets_volume(), "sockets", SOCKETS_FOLDER));
    let folders: Vec<_> = tls.into_iter().chain(sockets).collect();
    let options = folders.iter().map(|(_, option, folder)| format!("--{option}={folder}"));
    let mounts = folders.iter().map(|(volume, _, folder)| mount(&volume.name, folder));
    let container = Container {
        args: Some(std::iter::once("sidecar".to_owned()).chain(options).chain(routes).collect()),
        volume_mounts: (!folders.is_empty()).then(|| mounts.collect()),
        ..container(fit)
    };
    let socket_user = |name: &String| Container {
        name: name.clone(),
        volume_mounts: Some(vec![mount(SOCKETS_VOLUME, SOCKETS_FOLDER)]),
        ..Container::default()
    };
    PodSpec {
        init_containers: Some(vec![container]),
        containers: fit.socket_users.iter().map(socket_user).collect(),
        volumes: (!folders.is_empty()).then(|| folders.into_iter().map(|(volume, ..)| volume).collect()),
        image_pull_secrets: Some(cluster.spec.image_pull_secrets.clone()).filter(|secrets| !secrets.is_empty()),
        ..PodSpec::default()
    }
}

/// It has no liveness probe, and by default no CPU limit: a restart or a pause would hit every connection of the pod.
fn container(&Fit { image, requests, limits, run_as_user, socket_users: _ }: &Fit<'_>) -> Container {
    let port = i32::from(SIDECAR_HTTP_PORT);
    // Istio would lead an HTTP probe through its proxy, which may start only after this container.
    let command = ["/ringmaster-node", "health", "--http-port", &port.to_string()].map(str::to_owned);
    let amounts = |defaults: &[(&str, &str)], chosen: &[(String, String)]| {
        let defaults = defaults.iter().map(|&(resource, amount)| (resource.to_owned(), amount.to_owned()));
        Some(defaults.chain(chosen.iter().cloned()).map(|(resource, amount)| (resource, Quantity(amount))).collect())
    };
    let seccomp_profile = Some(SeccompProfile { type_: "RuntimeDefault".to_owned(), localhost_profile: None });
    Container {
        name: NAME.to_owned(),
        image: Some(image.to_owned()),
        restart_policy: Some("Always".to_owned()),
        ports: Some(vec![ContainerPort { name: Some(NAME.to_owned()), container_port: port, ..Default::default() }]),
        startup_probe: Some(Probe {
            exec: Some(ExecAction { command: Some(command.into()) }),
            timeout_seconds: Some(5),
            period_seconds: Some(1),
            failure_threshold: Some(60),
            ..Probe::default()
        }),
        resources: Some(ResourceRequirements {
            requests: amounts(&[("cpu", "50m"), ("memory", "16Mi")], requests),
            limits: amounts(&[("memory", "256Mi")], limits),
            claims: None,
        }),
        security_context: Some(SecurityContext { seccomp_profile, run_as_user, ..restricted_container() }),
        ..Container::default()
    }
}

fn mount(volume: &str, folder: &str) -> VolumeMount {
    VolumeMount { name: volume.to_owned(), mount_path: folder.to_owned(), ..VolumeMount::default() }
}

/// The cluster autoscaler does not evict a pod whose `emptyDir` is on a disk.
fn sockets_volume() -> Volume {
    let empty_dir = Some(EmptyDirVolumeSource { medium: Some("Memory".to_owned()), ..Default::default() });
    Volume { name: SOCKETS_VOLUME.to_owned(), empty_dir, ..Volume::default() }
}

/// The volume is projected, because a second patch replaces its sources whole. It never has the members' key.
fn tls_volume(&Upstream { cluster, ca_config_map, tls_secret, .. }: &Upstream<'_>) -> Option<Volume> {
    let own = cluster.spec.tls.as_ref().map(|tls| tls.secret_name.as_str())?;
    let only = |keys: &[&str]| {
        Some(keys.iter().map(|&key| KeyToPath { key: key.to_owned(), path: key.to_owned(), mode: None }).collect())
    };
    let config_map = ca_config_map.map(|name| VolumeProjection {
        config_map: Some(ConfigMapProjection { name: name.to_owned(), items: only(&["ca.crt"]), optional: None }),
        ..VolumeProjection::default()
    });
    let secret = match (tls_secret, ca_config_map) {
        (Some(name), Some(_)) => Some((name, only(&["tls.crt", "tls.key"]))),
        (Some(name), None) => Some((name, None)),
        (None, Some(_)) => None,
        (None, None) => Some((own, only(&["ca.crt"]))),
    };
    let secret = secret.map(|(name, items)| VolumeProjection {
        secret: Some(SecretProjection { name: name.to_owned(), items, optional: None }),
        ..VolumeProjection::default()
    });
    let projected =
        ProjectedVolumeSource { sources: Some(config_map.into_iter().chain(secret).collect()), default_mode: None };
    Some(Volume { name: NAME.to_owned(), projected: Some(projected), ..Volume::default() })
}
