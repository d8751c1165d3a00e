//! Builds a bucket's Kubernetes objects: a Service and a Secret that are named after the bucket and deleted with it.

use k8s_openapi::api::core::v1::{Secret, Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::{Resource, ResourceExt};
use ringmaster_ring::{BUCKET_DATABASES, Bucket, MEMCACHED_PORT};

use crate::crd::{CacheBucket, CacheCluster};
use crate::{connection, names};

pub const KEY_OF_PASSWORD: &str = "password";
/// The label selector for the objects of all buckets.
pub const LABEL_SELECTOR: &str = "app.kubernetes.io/name=ringmaster,app.kubernetes.io/component=bucket";

/// Builds the bucket's Service. It targets ports on which any member serves any key. The target ports are numbers and
/// not names, because adding a bucket does not recreate the members' pods.
#[must_use]
pub fn service(resource: &CacheBucket, cluster: &CacheCluster, bucket: &Bucket) -> Service {
    let mut selector = names::selector(&cluster.uid().unwrap_or_default());
    selector.insert(names::LABEL_HOLDS.to_owned(), names::HOLDS_DATA.to_owned());
    let ports = [
        ("redis", names::CLIENT_PORT, names::PROXY_PORT),
        ("http", 80, names::HTTP_API_PORT),
        (names::MEMCACHED_PORT_NAME, MEMCACHED_PORT, bucket.memcached_port().unwrap_or(MEMCACHED_PORT)),
    ];
    let ports = ports.map(|(name, port, target)| ServicePort {
        name: Some(name.to_owned()),
        port: i32::from(port),
        target_port: Some(IntOrString::Int(i32::from(target))),
        protocol: Some("TCP".to_owned()),
        ..ServicePort::default()
    });
    let spec = ServiceSpec { selector: Some(selector), ports: Some(ports.to_vec()), ..ServiceSpec::default() };
    let distribution = cluster.spec.service.as_ref().and_then(|service| service.traffic_distribution);
    crate::build::for_clients(owned(resource), spec, distribution)
}

/// The database of this cluster that a Service exposes without a password, if any.
pub(super) fn open_database(service: &Service, cluster: &CacheCluster) -> Option<u8> {
    let spec = service.spec.as_ref()?;
    if spec.selector.as_ref()?.get(names::LABEL_CLUSTER) != cluster.metadata.uid.as_ref() {
        return None;
    }
    let port = spec.ports.as_ref()?.iter().find(|port| port.port == i32::from(MEMCACHED_PORT))?;
    let Some(IntOrString::Int(target)) = port.target_port else { return None };
    u8::try_from(target.saturating_sub(MEMCACHED_PORT.into())).ok().filter(|db| BUCKET_DATABASES.contains(db))
}

/// Builds the bucket's Secret, with the entries that the Service Binding specification defines.
#[must_use]
pub fn secret(resource: &CacheBucket, cluster: &CacheCluster, password: &str) -> Secret {
    connection::secret(owned(resource), cluster, &host(resource), Some((&resource.name_any(), password.as_bytes())))
}

pub(super) fn host(resource: &CacheBucket) -> String {
    format!("{}.{}.svc", resource.name_any(), resource.namespace().unwrap_or_default())
}

/// The labels differ from the cluster's, so that selectors for the cluster's Services, such as a ServiceMonitor's, do
/// not match a bucket's Service.
fn owned(resource: &CacheBucket) -> ObjectMeta {
    let name = resource.name_any();
    let labels = [("name", "ringmaster"), ("component", "bucket"), ("instance", &name), ("managed-by", names::MANAGER)];
    let labels = labels.map(|(key, value)| (format!("app.kubernetes.io/{key}"), value.to_owned()));
    let (excluded, yes) = names::EXCLUDED_FROM_BACKUP;
    ObjectMeta {
        labels: Some(labels.into_iter().chain([(excluded.to_owned(), yes.to_owned())]).collect()),
        name: Some(name),
        namespace: resource.namespace(),
        owner_references: resource.controller_owner_ref(&()).map(|owner| vec![owner]),
        ..ObjectMeta::default()
    }
}
