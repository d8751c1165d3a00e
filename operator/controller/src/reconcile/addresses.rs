//! Reads, repoints, recreates and deletes the Services that provide the shards' stable addresses. `guards` reconciles
//! the rest of their contents.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::{Api, ObjectList, Patch};
use kube::{Client, ResourceExt};
use ringmaster_plan::observed::AddressService;
use ringmaster_plan::{Observed, Plan, Timestamp, build, names};
use ringmaster_ring::{AddressTarget, ShardId, StableAddress};

use super::act::patch_params;
use super::refusals::Refusals;
use super::{guards, with_timeout};

pub(super) fn observed(services: &ObjectList<Service>) -> BTreeMap<(ShardId, StableAddress), AddressService> {
    services.iter().filter_map(address).collect()
}

/// A Service that has no IP yet counts as missing.
fn address(service: &Service) -> Option<((ShardId, StableAddress), AddressService)> {
    let (shard, index) = stable_address_of(service)?;
    let spec = service.spec.as_ref()?;
    let host = spec.cluster_ip.clone().filter(|ip| !ip.is_empty() && ip != "None")?;
    let member = spec.selector.as_ref().and_then(|selector| selector.get(names::LABEL_MEMBER)?.parse().ok());
    let unassigned_port = IntOrString::String(names::UNASSIGNED_PORT_NAME.to_owned());
    let is_fallback = spec.ports.iter().flatten().any(|port| port.target_port.as_ref() == Some(&unassigned_port));
    let target = member.map(|member| AddressTarget { member, is_fallback });
    let uid = service.uid()?;
    let created_at = service.creation_timestamp().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    Some(((shard, index), AddressService { uid, created_at, host, target }))
}

fn stable_address_of(service: &Service) -> Option<(ShardId, StableAddress)> {
    let number = |label| service.labels().get(label)?.parse().ok();
    number(names::LABEL_SHARD).map(ShardId).zip(number(names::LABEL_ADDRESS).map(StableAddress))
}

/// Points the `present` Services to their members, updates them in that list, and returns their kinds and names. It
/// changes nothing else in them, so that neither a pause nor a refused annotation keeps an address from following a
/// failover.
pub(super) async fn repoint(
    client: &Client,
    (observed, plan): (&Observed, &Plan),
    present: &mut [Service],
    refusals: &mut Refusals,
) -> Vec<String> {
    let Some((spec, addresses)) = plan.spec().zip(plan.addresses.as_ref()) else { return Vec::new() };
    let api: Api<Service> = Api::namespaced(client.clone(), &spec.namespace);
    let mut changed = Vec::new();
    for service in present.iter_mut().filter(|service| guards::belongs_to(&**service, &spec.uid)) {
        let Some((key, target)) = stable_address_of(service).and_then(|key| addresses.get_key_value(&key)) else {
            continue;
        };
        if observed.addresses.get(key).is_none_or(|address| address.target == Some(*target)) {
            continue;
        }
        let name = service.name_any();
        let patch = Patch::Strategic(build::repoint_patch(*target));
        match with_timeout("patch service", api.patch(&name, &patch_params(), &patch)).await {
            Ok(patched) => {
                *service = patched;
                changed.push(format!("Service {name}"));
            }
            Err(error) => refusals.record(&format!("Repointing Service {name}."), error),
        }
    }
    changed
}

/// Recreates deleted Services with the IP that was advertised to clients, and returns their kinds and names. If that IP
/// is taken, the Service is later created with another one.
pub(super) async fn reclaim(client: &Client, owner_uid: &str, wanted: &[Service], observed: &Observed) -> Vec<String> {
    let with_former_ip = |service: &Service| {
        let (shard, index) = stable_address_of(service).filter(|key| !observed.addresses.contains_key(key))?;
        let ip = observed.ring.as_ref()?.stable_addresses.of_shard(shard).get(usize::from(index.0))?;
        let mut service = service.clone();
        service.spec.as_mut()?.cluster_ip = Some(ip.clone());
        Some(service)
    };
    let missing: Vec<Service> = wanted.iter().filter_map(with_former_ip).collect();
    guards::reconcile(client, owner_uid, &missing, &[], &mut Refusals::default()).await
}

/// Deletes the Services of stable addresses that are no longer wanted. Returns whether it deleted any.
pub(super) async fn delete_unwanted(
    client: &Client,
    owner_uid: &str,
    wanted: &[Service],
    present: &[Service],
    refusals: &mut Refusals,
) -> bool {
    let wanted: BTreeSet<String> = wanted.iter().map(ResourceExt::name_any).collect();
    let is_unwanted = |service: &&Service| {
        service.labels().contains_key(names::LABEL_ADDRESS) && !wanted.contains(&service.name_any())
    };
    let mut changed = false;
    for service in present.iter().filter(is_unwanted) {
        changed |= guards::remove(client, owner_uid, &service.name_any(), present, refusals).await;
    }
    changed
}
