//! Tests of raising the memory limit. Running pods are resized in place where possible, and replaced by spares
//! otherwise.

use crate::world::World;
use ringmaster_plan::{Bytes, Spec, Step, build};
use ringmaster_ring::MemberId;
use serde_json::Value;

/// Two copies and a witness, whose `memory.max` has just been raised from 1Gi to 2Gi.
fn with_raised_memory() -> World {
    let nodes = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];
    let spec = "{shards: 1, copies: 2, maintenance: {canarySeconds: 15}}";
    let mut world = World::new(serde_yaml::from_str(spec).unwrap(), &nodes);
    world.reports_capacity = true;
    world.settle(100);
    world.cluster.spec.memory.max = "2Gi".into();
    world
}

fn members(world: &World) -> Vec<u32> {
    world.workloads.keys().map(|id| id.0).collect()
}

fn allowed_gib(world: &World) -> u64 {
    world.ring.as_ref().unwrap().settings.memory_bytes_max.unwrap() >> 30
}

#[test]
fn more_memory_needs_no_new_member_and_less_does() {
    let mut world = with_raised_memory();
    world.wipe_status_after.insert(world.turns + 1);
    assert_eq!(world.settle(5).status.memory, "2Gi");
    assert_eq!((members(&world), allowed_gib(&world)), (vec![1, 2, 3], 2));
    world.cluster.spec.memory.max = "1Gi".into();
    world.settle(200);
    assert_eq!((members(&world)[0], allowed_gib(&world)), (4, 1), "none of the first three is left");
}

#[test]
fn a_member_on_a_full_node_is_replaced_before_the_data_limit_is_raised() {
    let mut world = with_raised_memory();
    world.full_nodes.insert(world.node_of(MemberId(2)).unwrap().to_owned());
    (0..29).for_each(|_| drop(world.turn(|| true)));
    assert_eq!((members(&world), allowed_gib(&world)), (vec![1, 2, 3], 1));
    world.settle(100);
    assert_eq!((members(&world), allowed_gib(&world), world.fewest_copies), (vec![1, 3, 4], 2, 2));
}

#[test]
fn an_unknown_capacity_or_a_second_spec_change_requires_spares() {
    let changes: [fn(&mut World); 2] = [|world| world.reports_capacity = false, |world| world.cluster.spec.threads = 2];
    for change in changes {
        let mut world = with_raised_memory();
        change(&mut world);
        world.settle(200);
        assert_eq!((members(&world)[0], allowed_gib(&world)), (4, 2), "none of the first three is left");
        assert!(!world.log.iter().any(|line| line.starts_with("Resizing")));
    }
}

#[test]
fn the_former_specification_of_a_resized_member_has_its_new_size() {
    let mut world = with_raised_memory();
    world.settle(5);
    "slow:2".clone_into(&mut world.cluster.spec.image);
    world.settle(200);
    world.delete_pod(MemberId(1));
    world.settle(200);
    let limit = |id| world.workloads[&MemberId(id)].pod.as_ref().unwrap().memory_limit;
    assert_eq!((world.image_of(MemberId(5)), limit(5)), ("ringmaster-node:1", limit(2)));
}

#[test]
fn the_next_pod_of_a_resized_member_has_the_size_of_a_new_one() {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 1}").unwrap(), &[("node1", "zone-1")]);
    let mut steps = (0..5).flat_map(|_| world.turn(|| true).steps);
    let new =
        steps.find_map(|planned| if let Step::CreateMember(new) = planned.step { Some(new) } else { None }).unwrap();
    let small = build::stateful_set(&Spec::of(&world.cluster, "a").unwrap(), &new);
    world.cluster.spec.memory.max = "8Gi".into();
    let spec = Spec::of(&world.cluster, "a").unwrap();
    let patch = build::resized_stateful_set(&spec, &small, Some(build::MemberMemory::of(Bytes(8 << 30), None).limit()));
    let large = serde_json::to_value(build::stateful_set(&spec, &new)).unwrap();
    assert_eq!(patch["metadata"]["annotations"], large["metadata"]["annotations"]);
    let mut patched = serde_json::to_value(&small).unwrap();
    merge(&mut patched, &patch);
    assert_eq!(patched["spec"], large["spec"]);
    // An older operator or a LimitRange has given the member a larger request.
    for (request, resized) in [("1600Mi", "11456Mi"), ("1500Mi", "10740Mi"), ("1376Mi", "10336Mi")] {
        let mut set = serde_json::to_value(&small).unwrap();
        set["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"]["memory"] = request.into();
        let patch = build::resized_pod(&spec, &serde_json::from_value(set).unwrap(), "", Bytes(11_456 << 20));
        assert_eq!(patch["spec"]["containers"][0]["resources"]["requests"]["memory"], resized);
    }
}

/// Applies a strategic merge patch. Lists of objects are merged by `name`.
fn merge(into: &mut Value, patch: &Value) {
    match (into, patch) {
        (into, Value::Object(fields)) => fields.iter().for_each(|(key, value)| merge(&mut into[key], value)),
        (Value::Array(existing), Value::Array(items)) if items[0].is_object() => {
            for item in items {
                merge(existing.iter_mut().find(|it| it["name"] == item["name"]).unwrap(), item);
            }
        }
        (into, _) => into.clone_from(patch),
    }
}

#[test]
fn members_that_outgrow_their_grace_period_are_replaced_even_after_small_steps() {
    let mut world = with_raised_memory();
    for (max, expected) in [("4Gi", [1, 2, 3]), ("6Gi", [1, 2, 3]), ("8Gi", [3, 4, 5])] {
        world.cluster.spec.memory.max = max.into();
        world.settle(200);
        assert_eq!(members(&world), expected, "{max}");
    }
    assert_eq!((allowed_gib(&world), world.fewest_copies), (8, 2));
}

#[test]
fn a_lower_limit_waits_for_the_window_even_in_a_drain() {
    let mut world = World::settled("{shards: 1, copies: 2, memory: {max: 2Gi}}");
    let limit = |world: &World, id| world.workloads[&MemberId(id)].pod.as_ref().unwrap().memory_limit;
    world.cluster.spec.maintenance.window = serde_yaml::from_str("{from: '02:00', hours: 1}").unwrap();
    (world.cluster.spec.memory.max, world.cluster.spec.copies) = ("1Gi".into(), 3);
    world.delete_pod(MemberId(1));
    world.settle(100);
    assert_eq!((members(&world), allowed_gib(&world)), (vec![2, 4, 5], 2));
    assert_eq!([limit(&world, 4), limit(&world, 5)], [limit(&world, 2); 2]);
    world.cluster.spec.maintenance.window = None;
    world.settle(200);
    assert_eq!(allowed_gib(&world), 1);
}

#[test]
fn a_postponed_limit_holds_no_drain_whose_member_could_not_start_again() {
    let mut world = World::settled("{shards: 1, copies: 2, image: 'node:1', memory: {max: 2Gi}}");
    world.cluster.spec.maintenance =
        serde_yaml::from_str("{canarySeconds: 0, window: {from: '02:00', hours: 1}}").unwrap();
    (world.cluster.spec.memory.max, world.cluster.spec.image) = ("1Gi".into(), "node:2".to_owned());
    world.missing_images.insert("node:1".to_owned());
    let node = world.node_of(MemberId(1)).unwrap().to_owned();
    world.cordon(&node, true);
    world.run(200);
    assert!(world.members_on(&node).is_empty() && allowed_gib(&world) == 2, "{}", world.log.join("\n"));
}
