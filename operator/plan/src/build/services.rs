//! Builds the client Service, and the headless Service through which members discover each other.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::owned;
use crate::crd::TrafficDistribution;
use crate::{Spec, names};

#[must_use]
pub fn services(spec: &Spec) -> [Service; 2] {
    let mut data = names::selector(&spec.uid);
    data.insert(names::LABEL_HOLDS.to_owned(), names::HOLDS_DATA.to_owned());
    // The proxy port lets `kubectl port-forward` reach all shards.
    let mut ports = vec![port("redis", names::CLIENT_PORT), port("outside", names::PROXY_PORT)];
    // The target port is a name, so the Service skips members that were created without that port.
    ports.extend(spec.memcached.then(|| port(names::MEMCACHED_PORT_NAME, ringmaster_ring::MEMCACHED_PORT)));
    ports.extend(spec.sentinel.as_ref().map(|_| port(names::SENTINEL_PORT_NAME, names::SENTINEL_PORT)));
    let client = ServiceSpec { type_: Some("ClusterIP".to_owned()), ..selecting(data, ports) };
    let members = ServiceSpec {
        cluster_ip: Some("None".to_owned()),
        // Members are not ready before the ring is formed, and the ring is not formed before members find each other.
        publish_not_ready_addresses: Some(true),
        ..selecting(
            names::selector(&spec.uid),
            vec![port("redis", names::CLIENT_PORT), opaque("peer", names::PEER_PORT), opaque("http", names::HTTP_PORT)],
        )
    };
    let of_client = annotated(spec, names::client_service(&spec.name), &spec.service.annotations);
    let of_members = annotated(spec, names::member_service(&spec.name), &spec.service.member_annotations);
    [
        for_clients(of_client, client, spec.service.traffic_distribution),
        Service { metadata: of_members, spec: Some(members), ..Service::default() },
    ]
}

/// A Service that spreads clients over members.
pub(crate) fn for_clients(
    mut metadata: ObjectMeta,
    spec: ServiceSpec,
    distribution: Option<TrafficDistribution>,
) -> Service {
    let traffic_distribution = distribution.map(|distribution| match distribution {
        // Both mean the same, but Kubernetes accepts the newer name only from 1.34 on.
        TrafficDistribution::PreferSameZone => "PreferClose".to_owned(),
        _ => format!("{distribution:?}"),
    });
    if let Some(name) = traffic_distribution.clone() {
        metadata.annotations.get_or_insert_default().insert(names::ANNOTATION_TRAFFIC_DISTRIBUTION.to_owned(), name);
    }
    Service { metadata, spec: Some(ServiceSpec { traffic_distribution, ..spec }), ..Service::default() }
}

/// The metadata of a Service with the user's annotations.
pub(super) fn annotated(spec: &Spec, name: String, annotations: &BTreeMap<String, String>) -> ObjectMeta {
    let mut metadata = owned(spec, name);
    if !annotations.is_empty() {
        let keys = (names::ANNOTATION_KEYS.to_owned(), Vec::from_iter(annotations.keys().cloned()).join(","));
        metadata.annotations.get_or_insert_default().extend(annotations.clone().into_iter().chain([keys]));
    }
    metadata
}

/// A port that service meshes must pass through as TCP. Istio treats a port named `http` as HTTP, but ours may carry
/// TLS and is addressed by pod IP.
fn opaque(name: &str, number: u16) -> ServicePort {
    ServicePort { app_protocol: Some("tcp".to_owned()), ..port(name, number) }
}

pub(super) fn selecting(selector: BTreeMap<String, String>, ports: Vec<ServicePort>) -> ServiceSpec {
    ServiceSpec { selector: Some(selector), ports: Some(ports), ..ServiceSpec::default() }
}

pub(super) fn port(name: &str, number: u16) -> ServicePort {
    ServicePort {
        name: Some(name.to_owned()),
        port: i32::from(number),
        target_port: Some(IntOrString::String(name.to_owned())),
        protocol: Some("TCP".to_owned()),
        ..ServicePort::default()
    }
}
