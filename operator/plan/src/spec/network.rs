//! Checks `service` and `networkPolicy`.

use std::net::IpAddr;

use k8s_openapi::api::networking::v1::NetworkPolicyPeer;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::embedded::decode;
use crate::crd::{NetworkPolicySettings, ServiceSettings};

/// The size limit for Service annotations. A large cluster copies them to hundreds of Services.
const ANNOTATIONS_BYTES_MAX: usize = 8 << 10;

/// The peers of [`NetworkPolicySettings`], decoded. An empty list admits nobody.
#[derive(Clone, Debug, PartialEq)]
pub struct AllowedPeers {
    pub clients: Vec<NetworkPolicyPeer>,
    pub monitoring: Vec<NetworkPolicyPeer>,
}

pub(super) fn peers(policy: &NetworkPolicySettings, reject: &mut impl FnMut(&'static str, &str)) -> AllowedPeers {
    let clients = match &policy.clients {
        Some(clients) => decode("spec.networkPolicy.clients", clients, reject, peer_problem),
        None => vec![NetworkPolicyPeer { pod_selector: Some(LabelSelector::default()), ..Default::default() }],
    };
    AllowedPeers {
        clients,
        monitoring: decode("spec.networkPolicy.monitoring", &policy.monitoring, reject, peer_problem),
    }
}

fn peer_problem(peer: &NetworkPolicyPeer) -> Option<String> {
    let mut ranges = peer.ip_block.iter().flat_map(|block| block.except.iter().flatten().chain([&block.cidr]));
    if let Some(range) = ranges.find(|range| !is_cidr(range)) {
        return Some(format!("{range:?} is not a CIDR range, such as 10.0.0.0/28, or 10.0.0.1/32 for one address"));
    }
    let has_selector = peer.pod_selector.is_some() || peer.namespace_selector.is_some();
    (has_selector == peer.ip_block.is_some())
        .then(|| "needs either an ipBlock, or a podSelector, a namespaceSelector or both".to_owned())
}

fn is_cidr(range: &str) -> bool {
    let Some((address, bits)) = range.split_once('/') else { return false };
    matches!(
        (address.parse::<IpAddr>(), bits.parse::<u8>()),
        (Ok(IpAddr::V4(_)), Ok(0..=32)) | (Ok(IpAddr::V6(_)), Ok(0..=128))
    )
}

/// Validates Service annotations. With an invalid one the API server would reject the whole Service, and its address
/// could not follow a replacement.
pub(super) fn check_annotations(service: &ServiceSettings, reject: &mut impl FnMut(&'static str, &str)) {
    let ServiceSettings { annotations, member_annotations, traffic_distribution: _ } = service;
    for (field, all) in
        [("spec.service.annotations", annotations), ("spec.service.memberAnnotations", member_annotations)]
    {
        if all.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > ANNOTATIONS_BYTES_MAX {
            reject(field, &format!("must be at most {} KiB in total", ANNOTATIONS_BYTES_MAX >> 10));
        } else if let Some(key) = all.keys().find(|key| !is_qualified_name(key)) {
            reject(field, &format!("{key:?} is not a valid annotation key, such as example.com/owner"));
        }
    }
}

pub(super) fn is_qualified_name(key: &str) -> bool {
    let is_word = |word: &str, inner: &[char]| {
        !word.is_empty()
            && word.trim_matches(inner) == word
            && word.chars().all(|c| c.is_ascii_alphanumeric() || inner.contains(&c))
    };
    let is_name = |name: &str| name.len() <= 63 && is_word(name, &['-', '_', '.']);
    match key.split_once('/') {
        Some((domain, name)) => {
            domain.len() <= 253 && domain.split('.').all(|label| is_word(label, &['-'])) && is_name(name)
        }
        None => is_name(key),
    }
}
