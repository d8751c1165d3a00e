//! Builds one Service for each stable address of each shard. Such a Service points to one member at a time.

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use ringmaster_ring::{AddressTarget, ShardId, StableAddress};
use serde_json::{Value, json};

use super::services::{annotated, port, selecting};
use crate::plan::Addresses;
use crate::{Spec, names};

#[must_use]
pub fn addresses(spec: &Spec, addresses: &Addresses) -> Vec<Service> {
    addresses.iter().map(|((shard, number), target)| address(spec, *shard, *number, *target)).collect()
}

/// A strategic merge patch that points an existing Service to another member.
#[must_use]
pub fn repoint_patch(target: AddressTarget) -> Value {
    json!({"spec": {"selector": {names::LABEL_MEMBER: target.member.to_string()}, "ports": [port_to(target)]}})
}

fn address(spec: &Spec, shard: ShardId, number: StableAddress, target: AddressTarget) -> Service {
    let mut metadata = annotated(spec, names::address(&spec.name, shard, number), &spec.service.member_annotations);
    let labels = metadata.labels.get_or_insert_default();
    labels.insert(names::LABEL_SHARD.to_owned(), names::shard_label(Some(shard)));
    labels.insert(names::LABEL_ADDRESS.to_owned(), number.to_string());
    let mut selector = names::selector(&spec.uid);
    selector.insert(names::LABEL_MEMBER.to_owned(), target.member.to_string());
    let service = ServiceSpec {
        type_: Some("ClusterIP".to_owned()),
        // The ring decides which member the address points to. A member that is not ready redirects its clients.
        publish_not_ready_addresses: Some(true),
        ..selecting(selector, vec![port_to(target)])
    };
    Service { metadata, spec: Some(service), ..Service::default() }
}

fn port_to(target: AddressTarget) -> ServicePort {
    // A member that stands in for an unassigned address needs a separate port to recognize that address's clients.
    let name = if target.is_fallback { names::UNASSIGNED_PORT_NAME } else { "redis" };
    ServicePort { target_port: Some(IntOrString::String(name.to_owned())), ..port("redis", names::CLIENT_PORT) }
}
