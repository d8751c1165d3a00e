//! The Service at which the whole cluster looks like one server: it leads to the outside port of members that serve.

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use ringmaster_ring::{Feature, Ring};

use super::owned;
use crate::{Spec, names};

/// What the Service was made from. Without it nobody would notice that an annotation is wanted no more: others add some of their own.
const ANNOTATION_EXPOSE: &str = "ringmaster.dev/expose";

/// None where the resource wants none, and while some members do not know the port.
#[must_use]
pub fn outside(spec: &Spec, ring: Option<&Ring>) -> Option<Service> {
    let expose = spec.expose.as_ref().filter(|_| ring.is_some_and(|ring| ring.has(Feature::Detours)))?;
    let mut selector = names::selector(&spec.uid);
    selector.insert(names::LABEL_HOLDS.to_owned(), names::HOLDS_DATA.to_owned());
    let port = ServicePort {
        name: Some("redis".to_owned()),
        port: i32::from(names::OUTSIDE_PORT),
        // By its number: pods that were made before the port had a name serve it, too.
        target_port: Some(IntOrString::Int(i32::from(names::OUTSIDE_PORT))),
        protocol: Some("TCP".to_owned()),
        ..ServicePort::default()
    };
    let mut metadata = owned(spec, names::outside_service(&spec.name));
    let mut annotations = expose.annotations.clone();
    annotations.insert(ANNOTATION_EXPOSE.to_owned(), serde_json::to_string(expose).unwrap_or_default());
    metadata.annotations = Some(annotations);
    let service = ServiceSpec {
        type_: Some(expose.r#type.name().to_owned()),
        selector: Some(selector),
        ports: Some(vec![port]),
        ..ServiceSpec::default()
    };
    Some(Service { metadata, spec: Some(service), ..Service::default() })
}
