//! Builds the Service for the members' proxy port, where the whole cluster looks like a single server.

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use ringmaster_ring::Ring;

use super::owned;
use crate::{Spec, names};

/// Stores the `spec.expose` that the Service was built from. Other controllers add annotations too, so without it the
/// operator could not detect that the user has removed one.
const ANNOTATION_EXPOSE: &str = "ringmaster.dev/expose";

/// Returns `None` without `spec.expose`, and until there is a ring.
#[must_use]
pub fn proxy_service(spec: &Spec, ring: Option<&Ring>) -> Option<Service> {
    let expose = spec.expose.as_ref().filter(|_| ring.is_some())?;
    let mut selector = names::selector(&spec.uid);
    selector.insert(names::LABEL_HOLDS.to_owned(), names::HOLDS_DATA.to_owned());
    let port = ServicePort {
        name: Some("redis".to_owned()),
        port: i32::from(names::PROXY_PORT),
        // A number and not a name, because pods that were created before the port had a name also serve it.
        target_port: Some(IntOrString::Int(i32::from(names::PROXY_PORT))),
        protocol: Some("TCP".to_owned()),
        ..ServicePort::default()
    };
    let mut metadata = owned(spec, names::proxy_service(&spec.name));
    let mut annotations = expose.annotations.clone();
    annotations.insert(ANNOTATION_EXPOSE.to_owned(), serde_json::to_string(expose).unwrap_or_default());
    metadata.annotations = Some(annotations);
    let service = ServiceSpec {
        type_: Some(expose.r#type.name().to_owned()),
        selector: Some(selector),
        ports: Some(vec![port]),
        ..ServiceSpec::default()
    };
    Some(super::for_clients(metadata, service, spec.service.traffic_distribution))
}
