//! The NetworkPolicy that `spec.networkPolicy` asks for. It restricts only connections to members.

use std::ops::RangeInclusive;

use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::owned;
use super::scheduling::all_members;
use crate::spec::AllowedPeers;
use crate::{Spec, names};

/// Under Istio's ambient mode, the kubelet's probes come from these link-local addresses.
const MESH_PROBES: [&str; 2] = ["169.254.7.127/32", "fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128"];

/// None unless the resource asks for one. It opens all client ports, used or not, so that it fits old and new members
/// during a rolling update.
#[must_use]
pub fn network_policy(spec: &Spec, operator_namespace: &str) -> Option<NetworkPolicy> {
    let AllowedPeers { clients, monitoring } = spec.network_policy.clone()?;
    // The pods of the cluster's Jobs have this label, too.
    let own = NetworkPolicyPeer { pod_selector: labelled(names::LABEL_CLUSTER, &spec.uid), ..Default::default() };
    let operator = NetworkPolicyPeer {
        namespace_selector: labelled("kubernetes.io/metadata.name", operator_namespace),
        pod_selector: labelled("app.kubernetes.io/component", "operator"),
        ip_block: None,
    };
    let http = || tcp(names::HTTP_PORT..=names::HTTP_PORT);
    let rules = [
        (vec![own], None),
        (vec![operator], Some(vec![http()])),
        (MESH_PROBES.map(block).into(), Some(vec![http()])),
        (clients, Some(names::client_ports().map(tcp).chain(sidecar_ports(spec)).collect())),
        (monitoring, Some([http()].into_iter().chain(sidecar_ports(spec)).collect())),
    ];
    // A rule without peers would admit everybody.
    let rules = rules.into_iter().filter(|(from, _)| !from.is_empty());
    let policy = NetworkPolicySpec {
        pod_selector: Some(all_members(spec)),
        policy_types: Some(vec!["Ingress".to_owned()]),
        ingress: Some(rules.map(|(from, ports)| NetworkPolicyIngressRule { from: Some(from), ports }).collect()),
        egress: None,
    };
    Some(NetworkPolicy { metadata: owned(spec, names::network_policy(&spec.name)), spec: Some(policy) })
}

fn block(cidr: &str) -> NetworkPolicyPeer {
    NetworkPolicyPeer { ip_block: Some(IPBlock { cidr: cidr.to_owned(), except: None }), ..Default::default() }
}

fn labelled(key: &str, value: &str) -> Option<LabelSelector> {
    Some(LabelSelector { match_labels: Some([(key.to_owned(), value.to_owned())].into()), match_expressions: None })
}

fn tcp(ports: RangeInclusive<u16>) -> NetworkPolicyPort {
    let (first, last) = ports.into_inner();
    NetworkPolicyPort {
        port: Some(IntOrString::Int(first.into())),
        end_port: (last > first).then_some(last.into()),
        protocol: Some("TCP".to_owned()),
    }
}

fn sidecar_ports(spec: &Spec) -> impl Iterator<Item = NetworkPolicyPort> {
    let ports = spec.pod_extras.sidecars.iter().flat_map(|sidecar| sidecar.ports.iter().flatten());
    ports.map(|port| NetworkPolicyPort {
        port: Some(IntOrString::Int(port.container_port)),
        end_port: None,
        protocol: Some(port.protocol.as_deref().unwrap_or("TCP").to_owned()),
    })
}
