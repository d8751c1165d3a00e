//! Tests of stable addresses: clients keep using the same Services while the members behind them change.

use std::collections::{BTreeMap, BTreeSet};

use crate::world::World;
use k8s_openapi::api::core::v1::ServiceSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use ringmaster_plan::crd::ClientAddresses;
use ringmaster_plan::names;
use ringmaster_plan::{Observed, Spec, build, plan};
use ringmaster_ring::{MemberId, Ring, ShardId, StableAddress};

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];

fn world(spec: &str) -> World {
    World::new(serde_yaml::from_str(spec).unwrap(), &NODES)
}

fn settled_world(spec: &str) -> World {
    let mut world = world(spec);
    world.settle(60);
    world
}

fn ring(world: &World) -> &Ring {
    world.ring.as_ref().unwrap()
}

fn members(world: &World) -> BTreeSet<MemberId> {
    ring(world).members.iter().filter(|(_, member)| member.is_active()).map(|(id, _)| *id).collect()
}

fn address_counts(world: &World) -> Vec<usize> {
    ring(world).stable_addresses.addresses.hosts.values().map(Vec::len).collect()
}

#[test]
fn addresses_stay_while_every_member_is_replaced() {
    let mut world = settled_world("{shards: 2, copies: 2, addresses: Services}");
    let advertised = ring(&world).stable_addresses.clone();
    let before = members(&world);
    assert_eq!(address_counts(&world), [3, 3]);
    world.cluster.spec.image = "ringmaster-node:2".to_owned();
    *world.cluster.metadata.generation.as_mut().unwrap() += 1;
    while !members(&world).is_disjoint(&before) {
        world.turn(|| true);
        assert_eq!(ring(&world).stable_addresses, advertised);
    }
    world.settle(400);
    for member in members(&world) {
        assert!(ring(&world).stable_address_of(member).is_some(), "{member} has no address");
        assert!(world.is_routed_to(ring(&world), member));
    }
}

#[test]
fn a_new_cluster_advertises_services_by_the_time_it_is_ready() {
    let mut world = world("{shards: 2, copies: 2}");
    let mut before_bootstrap = BTreeMap::new();
    for turn in 0.. {
        assert!(turn < 60, "it does not get ready");
        let plan = world.turn(|| true);
        if world.ring.is_none() {
            before_bootstrap = plan.addresses.unwrap_or(before_bootstrap);
        }
        if plan.status.conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True") {
            break;
        }
    }
    assert_eq!(address_counts(&world), [3, 3]);
    assert_eq!(plan(&world.observed(), world.now).addresses, Some(before_bootstrap), "no Service changed its target");
}

#[test]
fn a_cluster_created_without_services_keeps_advertising_pods() {
    let mut world = settled_world("{shards: 2, copies: 2, addresses: Pods}");
    world.cluster.spec.addresses = None;
    world.cluster.spec.shards = 3;
    world.settle(200);
    assert_eq!((address_counts(&world).len(), world.addresses.len()), (0, 0));
}

#[test]
fn deleted_services_are_recreated_at_the_same_addresses() {
    let mut world = settled_world("{shards: 2, copies: 2}");
    world.addresses.clear();
    (0..20).for_each(|_| drop(world.turn(|| true)));
    assert_eq!((address_counts(&world), world.addresses.len()), (vec![3, 3], 6));
}

#[test]
fn a_new_cluster_that_cannot_get_all_its_services_does_without_them() {
    let mut world = world("{shards: 1, copies: 2}");
    let mut reasons = Vec::new();
    for _ in 0..60 {
        world.addresses.remove(&(ShardId(0), StableAddress(2)));
        let conditions = world.turn(|| true).status.conditions;
        reasons.extend(conditions.into_iter().filter(|it| it.type_ == "Ready").map(|it| it.reason));
    }
    reasons.dedup();
    assert!(reasons.ends_with(&["NoAddressesYet".to_owned(), "Serving".to_owned()]), "{reasons:?}");
    assert_eq!((address_counts(&world).len(), world.addresses.len()), (0, 0));
    assert_eq!(plan(&world.observed(), world.now).status.state, "Settled");
}

/// A new Service is unreachable until its routing rules have propagated to the nodes.
#[test]
fn a_service_is_advertised_only_after_a_propagation_delay() {
    let mut world = settled_world("{shards: 2, copies: 2, addresses: Pods}");
    world.cluster.spec.addresses = Some(ClientAddresses::Services);
    while address_counts(&world).is_empty() {
        world.turn(|| true);
    }
    let youngest = world.addresses.values().map(|address| address.created_at).max().unwrap();
    assert!(world.now.as_second() - youngest.as_second() >= 10);
}

#[test]
fn the_number_of_addresses_grows_and_shrinks_with_the_number_of_copies() {
    let mut world = settled_world("{shards: 1, copies: 2, addresses: Services}");
    let two = ring(&world).stable_addresses.of_shard(ShardId(0)).to_vec();
    world.cluster.spec.copies = 3;
    world.settle(90);
    assert_eq!(address_counts(&world), [4]);
    assert_eq!(ring(&world).stable_addresses.of_shard(ShardId(0))[..3], two);
    world.cluster.spec.copies = 1;
    world.settle(200);
    let highest_assigned =
        ring(&world).members_of(ShardId(0)).filter_map(|(_, member)| member.stable_address).max().unwrap();
    assert_eq!(address_counts(&world), [usize::from(highest_assigned.0 + 1).max(2)]);
    assert_eq!(world.addresses.len(), address_counts(&world)[0]);
}

#[test]
fn the_addresses_of_a_removed_shard_stay_until_its_members_are_gone() {
    let mut world = settled_world("{shards: 2, copies: 2, addresses: Services}");
    world.cluster.spec.shards = 1;
    while !world.addresses.keys().all(|(shard, _)| *shard == ShardId(0)) {
        world.turn(|| true);
        let has_members = ring(&world).members.values().any(|member| member.shard == Some(ShardId(1)));
        let has_addresses = world.addresses.keys().any(|(shard, _)| *shard == ShardId(1));
        assert!(has_addresses || !has_members);
    }
    assert_eq!(address_counts(&world), [3]);
}

#[test]
fn pods_are_advertised_if_cluster_mode_is_off() {
    let world = settled_world("{shards: 1, copies: 2, addresses: Services, clusterMode: false}");
    assert_eq!((world.addresses.len(), address_counts(&world).len()), (0, 0));
}

#[test]
fn switching_to_services_and_back_replaces_no_member() {
    let mut world = settled_world("{shards: 1, copies: 2, addresses: Pods}");
    let before = members(&world);
    assert_eq!((address_counts(&world).len(), world.addresses.len()), (0, 0));
    for (addresses, expected) in [(ClientAddresses::Services, 3), (ClientAddresses::Pods, 0)] {
        world.cluster.spec.addresses = Some(addresses);
        (0..20).for_each(|_| drop(world.turn(|| true)));
        assert_eq!((address_counts(&world).iter().sum::<usize>(), world.addresses.len()), (expected, 3));
    }
    // An administrator deletes the Services once no client uses them.
    world.addresses.clear();
    world.settle(5);
    assert!(world.addresses.is_empty());
    assert_eq!(members(&world), before);
}

#[test]
fn no_address_is_advertised_until_every_service_exists() {
    let world = settled_world("{shards: 1, copies: 2, addresses: Services}");
    let mut observed = world.observed();
    let ring = observed.ring.as_mut().unwrap();
    ring.stable_addresses = ringmaster_ring::StableAddresses::default();
    let advertises = |observed: &Observed| {
        plan(observed, world.now).steps.iter().any(|planned| planned.why.contains("stable addresses"))
    };
    assert!(advertises(&observed));
    observed.addresses.remove(&(ShardId(0), StableAddress(2)));
    assert!(!advertises(&observed));
}

#[test]
fn each_service_selects_one_member_and_an_unassigned_one_uses_a_separate_port() {
    let world = settled_world("{shards: 1, copies: 2, addresses: Services}");
    let spec = Spec::of(&world.cluster, "ringmaster-node:1").unwrap();
    let desired = plan(&world.observed(), world.now).addresses.unwrap();
    let selected = build::addresses(&spec, &desired).into_iter().map(|service| {
        let ServiceSpec { selector, ports, .. } = service.spec.unwrap();
        let selector = selector.unwrap();
        let port = ports.unwrap().remove(0);
        assert!(names::selector(&spec.uid).iter().all(|(key, value)| selector.get(key) == Some(value)));
        assert_eq!(port.port, 6379);
        let Some(IntOrString::String(target)) = port.target_port else { panic!("no named port") };
        (service.metadata.name.unwrap(), (selector[names::LABEL_MEMBER].clone(), target))
    });
    let selected: BTreeMap<String, (String, String)> = selected.collect();
    let primary = ring(&world).shards[&ShardId(0)].primary.member;
    let replica = *members(&world).iter().find(|member| **member != primary).unwrap();
    let entry = |index: u16, member: MemberId, port: &str| {
        (format!("sessions-shard-0-{index}"), (member.to_string(), port.to_owned()))
    };
    let index_of = |member: MemberId| ring(&world).members[&member].stable_address.unwrap().0;
    let expected = [
        entry(index_of(primary), primary, "redis"),
        entry(index_of(replica), replica, "redis"),
        entry(2, primary, "guests"),
    ];
    assert_eq!(selected, BTreeMap::from(expected));
}
