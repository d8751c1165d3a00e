//! Builds one Service for each stable address of each shard. Such a Service points to one member at a time.

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use ringmaster_ring::{AddressTarget, ShardId, StableAddress};

use super::services::{annotated, port, selecting};
use crate::plan::Addresses;
use crate::{Spec, names};

#[must_use]
pub fn addresses(spec: &Spec, addresses: &Addresses) -> Vec<Service> {
    addresses.iter().map(|((shard, number), target)| address(spec, *shard, *number, *target)).collect()
}

fn address(spec: &Spec, shard: ShardId, number: StableAddress, target: AddressTarget) -> Service {
    let AddressTarget { member, is_fallback } = target;
    let mut metadata = annotated(spec, names::address(&spec.name, shard, number), &spec.service.member_annotations);
    let labels = metadata.labels.get_or_insert_default();
    labels.insert(names::LABEL_SHARD.to_owned(), names::shard_label(Some(shard)));
    labels.insert(names::LABEL_ADDRESS.to_owned(), number.to_string());
    let mut selector = names::selector(&spec.uid);
    selector.insert(names::LABEL_MEMBER.to_owned(), member.to_string());
    // A member that stands in for an unassigned address needs a separate port to recognize that address's clients.
    let port_name = if is_fallback { names::UNASSIGNED_PORT_NAME } else { "redis" };
    let target_port = Some(IntOrString::String(port_name.to_owned()));
    let port = ServicePort { target_port, ..port("redis", names::CLIENT_PORT) };
    let service = ServiceSpec {
        type_: Some("ClusterIP".to_owned()),
        // The ring decides which member the address points to. A member that is not ready redirects its clients.
        publish_not_ready_addresses: Some(true),
        ..selecting(selector, vec![port])
    };
    Service { metadata, spec: Some(service), ..Service::default() }
}
