//! Tests that a canary passes or fails because of its image alone, whatever else happens to the cluster.
//! `cases/canary_*` record the individual steps.

use std::collections::BTreeSet;

use crate::world::World;
use ringmaster_plan::crd::CanaryPhase::{self, Aborted, Following, Passed, Serving, Starting};
use ringmaster_plan::crd::CanaryReport;
use ringmaster_plan::observed::PodProblem;
use ringmaster_ring::MemberId;

const NODES: [(&str, &str); 5] =
    [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3"), ("node5", "zone-1")];
const OLD: &str = "ringmaster-node:1";
const GOOD: &str = "ringmaster-node:2";
const SLOW: &str = "slow:2";

fn rolling((shards, copies): (u8, u8), from: &str, to: &str) -> World {
    let maintenance = "{canarySeconds: 15, repairAfterSeconds: 5}";
    let spec = format!("{{shards: {shards}, copies: {copies}, image: '{from}', maintenance: {maintenance}}}");
    let mut world = World::new(serde_yaml::from_str(&spec).unwrap(), &NODES);
    world.settle(100);
    pass(&mut world, 5);
    to.clone_into(&mut world.cluster.spec.image);
    world
}

fn pass(world: &mut World, turns: u32) {
    (0..turns).for_each(|_| drop(world.turn(|| true)));
}

fn until(world: &mut World, phase: CanaryPhase) -> CanaryReport {
    let found = (0..400).find_map(|_| world.turn(|| true).status.canary.filter(|canary| canary.phase == phase));
    found.unwrap_or_else(|| panic!("never {phase:?}:\n{}", world.log.join("\n")))
}

/// Returns the canary and the member that it replaces.
fn pair(world: &World) -> (MemberId, MemberId) {
    let (id, canary) = world.ring.as_ref().unwrap().members.last_key_value().unwrap();
    (*id, canary.replaces.as_ref().unwrap().member)
}

fn node_of(world: &World, id: MemberId) -> String {
    world.node_of(id).unwrap().to_owned()
}

/// Asserts that the cluster settles with all of its copies and no data loss, and that every member runs `image`.
fn ends_with(world: &mut World, image: &str) {
    let status = world.settle(900).status;
    let (ring, log) = (world.ring.as_ref().unwrap(), world.log.join("\n"));
    let active = ring.members.iter().filter(|(_, member)| member.is_active());
    assert_eq!(active.map(|(id, _)| world.image_of(*id)).collect::<BTreeSet<_>>(), BTreeSet::from([image]), "{log}");
    assert_eq!((status.copies.fewest, status.shards.serving), (status.copies.wanted, status.shards.wanted), "{log}");
    assert!(ring.shards.values().all(|shard| shard.losses == 0), "{log}");
    let expected = (world.cluster.spec.image != image).then_some(Aborted);
    assert_eq!(status.canary.map(|canary| canary.phase), expected, "{log}");
}

/// Runs `disrupt` once in each phase of a canary, for a good and a bad image, and checks the verdict. `disrupt` gets
/// the canary and the member that it replaces.
fn at_any_time(shapes: &[(u8, u8)], is_planned: bool, deed: impl Fn(&mut World, MemberId, MemberId)) {
    let times = [(SLOW, Starting, 1), (SLOW, Following, 3), (SLOW, Serving, 5), (SLOW, Aborted, 0), (GOOD, Serving, 5)];
    for (shape, (image, phase, turns)) in shapes.iter().flat_map(|shape| times.map(|time| (*shape, time))) {
        let mut world = rolling(shape, OLD, image);
        until(&mut world, phase);
        pass(&mut world, turns);
        world.log.push(format!("-- {shape:?}, {image}, {phase:?}"));
        let (canary, member) = pair(&world);
        deed(&mut world, canary, member);
        ends_with(&mut world, if image == GOOD { GOOD } else { OLD });
        assert!(!is_planned || world.fewest_copies >= usize::from(shape.1), "{}", world.log.join("\n"));
    }
}

const SHAPES: [(u8, u8); 4] = [(1, 2), (2, 2), (3, 1), (1, 1)];

#[test]
fn drains_do_not_wait_for_a_canary() {
    at_any_time(&SHAPES, true, |world, canary, _| world.drain(&node_of(world, canary), 45));
    at_any_time(&SHAPES, true, |world, _, member| world.drain(&node_of(world, member), 45));
}

#[test]
fn deleted_pods_do_not_wait_for_a_canary() {
    let delete = |world: &mut World, id| {
        world.delete_pod(id);
        pass(world, 70);
        assert!(!world.workloads.contains_key(&id), "{}", world.log.join("\n"));
    };
    at_any_time(&SHAPES, true, |world, canary, _| delete(world, canary));
    at_any_time(&SHAPES, true, |world, _, member| delete(world, member));
}

/// The canary may already hold the vote of the member that it replaces, and then needs a spare of its own.
#[test]
fn a_deleted_pod_goes_although_only_the_nodes_of_its_shard_have_room() {
    at_any_time(&[(1, 3)], true, |world, _, member| {
        let empty = world.nodes.keys().filter(|node| world.members_on(node).is_empty());
        world.full = empty.cloned().collect();
        world.delete_pod(member);
        pass(world, 300);
        assert!(!world.workloads.contains_key(&member), "{}", world.log.join("\n"));
        world.full.clear();
    });
}

#[test]
fn a_lost_node_is_repaired_and_decides_nothing() {
    at_any_time(&SHAPES[..2], false, |world, canary, _| world.lose_node(&node_of(world, canary)));
    at_any_time(&SHAPES[..2], false, |world, _, member| world.lose_node(&node_of(world, member)));
}

#[test]
fn a_wiped_status_decides_nothing() {
    at_any_time(&SHAPES, true, |world, _, _| world.cluster.status = None);
}

#[test]
fn other_numbers_of_shards_and_copies_decide_nothing() {
    at_any_time(&[(2, 2)], true, |world, _, _| (world.cluster.spec.shards, world.cluster.spec.copies) = (3, 3));
    at_any_time(&[(2, 3)], false, |world, _, _| (world.cluster.spec.shards, world.cluster.spec.copies) = (1, 2));
}

#[test]
fn an_operator_that_dies_before_it_writes_the_status_makes_one_canary() {
    let mut world = rolling((2, 2), OLD, SLOW);
    for turn in 0..200 {
        let before = world.cluster.status.clone();
        world.turn(|| true);
        if turn % 3 != 0 {
            world.cluster.status = before;
        }
    }
    ends_with(&mut world, OLD);
    assert_eq!(world.ring.unwrap().next_serial, MemberId(6));
}

#[test]
fn a_canary_that_serves_is_taken_back_with_its_image() {
    let mut world = rolling((2, 2), OLD, GOOD);
    until(&mut world, Serving);
    pass(&mut world, 5);
    OLD.clone_into(&mut world.cluster.spec.image);
    ends_with(&mut world, OLD);
    assert_eq!(world.workloads.keys().map(|id| id.0).collect::<Vec<_>>(), [1, 2, 3, 4]);
}

#[test]
fn errors_and_a_crash_of_the_primary_abort() {
    let mut world = rolling((2, 2), OLD, "failing:2");
    assert_eq!(until(&mut world, Aborted).reason, "Failing");
    ends_with(&mut world, OLD);
    "crashing:2".clone_into(&mut world.cluster.spec.image);
    world.cluster.spec.maintenance.canary_seconds = 40;
    until(&mut world, Serving);
    assert_eq!(until(&mut world, Aborted).reason, "Ended");
    ends_with(&mut world, OLD);
}

#[test]
fn requests_that_get_heavier_for_a_while_or_for_good_abort_nothing() {
    for afterwards_ns in [1_000, 20_000] {
        let mut world = rolling((2, 2), OLD, GOOD);
        until(&mut world, Serving);
        world.request_ns = 20_000;
        assert_eq!(until(&mut world, Following).reason, "Slow");
        world.request_ns = afterwards_ns;
        ends_with(&mut world, GOOD);
    }
}

#[test]
fn the_third_dropout_aborts_and_so_does_one_that_lasts() {
    for (dropouts, turns, image) in [(2, 2, GOOD), (3, 2, OLD), (1, 100, OLD)] {
        let mut world = rolling((1, 2), OLD, GOOD);
        for _ in 0..dropouts {
            until(&mut world, Following);
            world.cut_off.insert(node_of(&world, pair(&world).0));
            pass(&mut world, turns);
            world.cut_off.clear();
        }
        ends_with(&mut world, image);
    }
}

#[test]
fn a_canary_after_members_without_counters_says_that_it_was_not_compared() {
    let mut world = rolling((2, 2), "uncounted:1", GOOD);
    assert!(until(&mut world, Passed).message.contains("not compared"));
    ends_with(&mut world, GOOD);
}

#[test]
fn other_canary_seconds_try_again_and_none_roll_at_once() {
    let mut world = rolling((2, 2), OLD, SLOW);
    ends_with(&mut world, OLD);
    world.cluster.spec.maintenance.canary_seconds += 1;
    assert_eq!(until(&mut world, Aborted).member, "sessions-6");
    world.cluster.spec.maintenance.canary_seconds = 0;
    ends_with(&mut world, SLOW);
}

#[test]
fn a_canary_stays_if_its_member_is_lost_and_the_former_image_too() {
    let mut world = rolling((2, 2), OLD, GOOD);
    until(&mut world, Following);
    world.missing_images.insert(OLD.to_owned());
    world.lose_node(&node_of(&world, pair(&world).1));
    ends_with(&mut world, GOOD);
}

#[test]
fn a_drain_that_waits_for_room_does_not_bring_the_refused_image_in() {
    let mut world = rolling((2, 2), OLD, SLOW);
    ends_with(&mut world, OLD);
    world.refuses_pods = true;
    world.cordon("node1", true);
    pass(&mut world, 150);
    world.refuses_pods = false;
    ends_with(&mut world, OLD);
}

/// Keeps a member out of sync for five turns by restarting it. `reason` is the problem that its pod reports meanwhile.
fn keep_behind(world: &mut World, id: MemberId, reason: Option<&str>) {
    let report = |world: &mut World, reason: Option<&str>| {
        if let Some(pod) = world.workloads.get_mut(&id).and_then(|workload| workload.pod.as_mut()) {
            pod.problem = reason.map(|reason| PodProblem { reason: reason.to_owned(), message: String::new() });
        }
    };
    for _ in 0..5 {
        if world.node_of(id).is_some() && world.observed().statuses.contains_key(&id) {
            world.restart_process(id);
        }
        report(world, reason);
        pass(world, 1);
    }
    report(world, None);
}

#[test]
fn a_member_that_keeps_crashing_aborts_the_roll_only_if_the_canary_has_served() {
    for (phase, image) in [(Following, GOOD), (Serving, OLD)] {
        let mut world = rolling((2, 2), OLD, GOOD);
        until(&mut world, phase);
        pass(&mut world, 5);
        let (_, member) = pair(&world);
        keep_behind(&mut world, member, Some("CrashLoopBackOff"));
        ends_with(&mut world, image);
    }
}

#[test]
fn a_canary_is_aborted_if_a_copy_twice_does_not_follow_it_or_none_does() {
    for (shape, times, image) in [((2, 2), 1, GOOD), ((2, 2), 2, OLD), ((3, 1), 1, OLD)] {
        let mut world = rolling(shape, OLD, GOOD);
        for _ in 0..times {
            until(&mut world, Serving);
            pass(&mut world, 5);
            let (_, member) = pair(&world);
            keep_behind(&mut world, member, None);
        }
        ends_with(&mut world, image);
    }
}

#[test]
fn a_canary_that_serves_nobody_is_aborted() {
    let mut world = rolling((2, 2), OLD, "deaf:2");
    assert!(until(&mut world, Aborted).message.contains("answered 0 commands"));
    ends_with(&mut world, OLD);
}

#[test]
fn a_spare_that_cannot_be_pulled_does_not_bring_the_refused_image_in() {
    let mut world = rolling((2, 2), OLD, SLOW);
    ends_with(&mut world, OLD);
    world.missing_images.insert(OLD.to_owned());
    world.cordon("node1", true);
    pass(&mut world, 300);
    world.missing_images.clear();
    ends_with(&mut world, OLD);
}

#[test]
fn a_recovery_does_not_bring_the_refused_image_in() {
    let mut world = rolling((3, 1), OLD, SLOW);
    ends_with(&mut world, OLD);
    for id in [MemberId(1), MemberId(2)] {
        let node = node_of(&world, id);
        world.kill_pod(id);
        world.remove_node(&node);
    }
    world.recover(None).unwrap();
    let members = &world.ring.as_ref().unwrap().members;
    assert!(members.values().all(|member| member.template == members[&MemberId(3)].template));
    assert_eq!(world.settle(300).status.shards.serving, 3);
    assert_eq!(world.images(), BTreeSet::from([OLD]));
}
