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

fn start_rollout((shards, copies): (u8, u8), from: &str, to: &str) -> World {
    let maintenance = "{canarySeconds: 15, repairAfterSeconds: 5}";
    let spec = format!("{{shards: {shards}, copies: {copies}, image: '{from}', maintenance: {maintenance}}}");
    let mut world = World::new(serde_yaml::from_str(&spec).unwrap(), &NODES);
    world.settle(100);
    run_turns(&mut world, 5);
    to.clone_into(&mut world.cluster.spec.image);
    world
}

fn run_turns(world: &mut World, turns: u32) {
    (0..turns).for_each(|_| drop(world.turn(|| true)));
}

fn run_until(world: &mut World, phase: CanaryPhase) -> CanaryReport {
    let found = (0..400).find_map(|_| world.turn(|| true).status.canary.filter(|canary| canary.phase == phase));
    found.unwrap_or_else(|| panic!("never {phase:?}:\n{}", world.log.join("\n")))
}

/// Returns the canary and the member that it replaces.
fn canary_and_member(world: &World) -> (MemberId, MemberId) {
    let (id, canary) = world.ring.as_ref().unwrap().members.last_key_value().unwrap();
    (*id, canary.replaces.as_ref().unwrap().member)
}

fn node_of(world: &World, id: MemberId) -> String {
    world.node_of(id).unwrap().to_owned()
}

/// Asserts that the cluster settles with all of its copies and no data loss, and that every member runs `image`.
fn assert_settles_on(world: &mut World, image: &str) {
    let status = world.settle(900).status;
    let ring = world.ring.as_ref().unwrap();
    let log = world.log.join("\n");
    let active = ring.members.iter().filter(|(_, member)| member.is_active());
    assert_eq!(active.map(|(id, _)| world.image_of(*id)).collect::<BTreeSet<_>>(), BTreeSet::from([image]), "{log}");
    assert_eq!((status.copies.fewest, status.shards.serving), (status.copies.wanted, status.shards.wanted), "{log}");
    assert!(ring.shards.values().all(|shard| shard.losses == 0), "{log}");
    let expected = (world.cluster.spec.image != image).then_some(Aborted);
    assert_eq!(status.canary.map(|canary| canary.phase), expected, "{log}");
}

/// Runs `disrupt` once in each phase of a canary, for a good and a bad image, and checks the verdict. `disrupt` gets
/// the canary and the member that it replaces.
fn disrupt_each_phase(shapes: &[(u8, u8)], is_planned: bool, disrupt: impl Fn(&mut World, MemberId, MemberId)) {
    let scenarios =
        [(SLOW, Starting, 1), (SLOW, Following, 3), (SLOW, Serving, 5), (SLOW, Aborted, 0), (GOOD, Serving, 5)];
    let all = shapes.iter().flat_map(|shape| scenarios.map(|scenario| (*shape, scenario)));
    for (shape, (image, phase, turns)) in all.step_by(crate::SEARCH_DIVISOR as usize) {
        let mut world = start_rollout(shape, OLD, image);
        run_until(&mut world, phase);
        run_turns(&mut world, turns);
        world.log.push(format!("-- {shape:?}, {image}, {phase:?}"));
        let (canary, member) = canary_and_member(&world);
        disrupt(&mut world, canary, member);
        assert_settles_on(&mut world, if image == GOOD { GOOD } else { OLD });
        assert!(!is_planned || world.fewest_copies >= usize::from(shape.1), "{}", world.log.join("\n"));
    }
}

const SHAPES: [(u8, u8); 4] = [(1, 2), (2, 2), (3, 1), (1, 1)];

#[test]
fn drains_do_not_wait_for_a_canary() {
    disrupt_each_phase(&SHAPES, true, |world, canary, _| world.drain(&node_of(world, canary), 45));
    disrupt_each_phase(&SHAPES, true, |world, _, member| world.drain(&node_of(world, member), 45));
}

#[test]
fn deleted_pods_do_not_wait_for_a_canary() {
    let delete = |world: &mut World, id| {
        world.delete_pod(id);
        run_turns(world, 70);
        assert!(!world.workloads.contains_key(&id), "{}", world.log.join("\n"));
    };
    disrupt_each_phase(&SHAPES, true, |world, canary, _| delete(world, canary));
    disrupt_each_phase(&SHAPES, true, |world, _, member| delete(world, member));
}

/// The canary may already hold the vote of the member that it replaces, and then needs a spare of its own.
#[test]
fn a_deleted_pod_is_replaced_although_only_the_nodes_of_its_shard_have_room() {
    disrupt_each_phase(&[(1, 3)], true, |world, _, member| {
        let empty = world.nodes.keys().filter(|node| world.members_on(node).is_empty());
        world.full_nodes = empty.cloned().collect();
        world.delete_pod(member);
        run_turns(world, 300);
        assert!(!world.workloads.contains_key(&member), "{}", world.log.join("\n"));
        world.full_nodes.clear();
    });
}

#[test]
fn a_lost_node_is_repaired_and_does_not_change_the_verdict() {
    disrupt_each_phase(&SHAPES[..2], false, |world, canary, _| world.lose_node(&node_of(world, canary)));
    disrupt_each_phase(&SHAPES[..2], false, |world, _, member| world.lose_node(&node_of(world, member)));
}

#[test]
fn a_wiped_status_does_not_change_the_verdict() {
    disrupt_each_phase(&SHAPES, true, |world, _, _| world.cluster.status = None);
}

#[test]
fn scaling_shards_and_copies_does_not_change_the_verdict() {
    disrupt_each_phase(&[(2, 2)], true, |world, _, _| (world.cluster.spec.shards, world.cluster.spec.copies) = (3, 3));
    disrupt_each_phase(&[(2, 3)], false, |world, _, _| (world.cluster.spec.shards, world.cluster.spec.copies) = (1, 2));
}

#[test]
fn an_operator_that_dies_before_it_writes_the_status_creates_only_one_canary() {
    let mut world = start_rollout((2, 2), OLD, SLOW);
    for turn in 0..200 {
        let before = world.cluster.status.clone();
        world.turn(|| true);
        if turn % 3 != 0 {
            world.cluster.status = before;
        }
    }
    assert_settles_on(&mut world, OLD);
    assert_eq!(world.ring.unwrap().next_serial, MemberId(6));
}

#[test]
fn a_serving_canary_is_rolled_back_when_the_image_is_reverted() {
    let mut world = start_rollout((2, 2), OLD, GOOD);
    run_until(&mut world, Serving);
    run_turns(&mut world, 5);
    OLD.clone_into(&mut world.cluster.spec.image);
    assert_settles_on(&mut world, OLD);
    assert_eq!(world.workloads.keys().map(|id| id.0).collect::<Vec<_>>(), [1, 2, 3, 4]);
}

#[test]
fn errors_or_a_crash_of_the_serving_canary_abort_the_rollout() {
    let mut world = start_rollout((2, 2), OLD, "failing:2");
    assert_eq!(run_until(&mut world, Aborted).reason, "Failing");
    assert_settles_on(&mut world, OLD);
    "crashing:2".clone_into(&mut world.cluster.spec.image);
    world.cluster.spec.maintenance.canary_seconds = 40;
    run_until(&mut world, Serving);
    assert_eq!(run_until(&mut world, Aborted).reason, "Ended");
    assert_settles_on(&mut world, OLD);
}

#[test]
fn a_temporarily_or_permanently_heavier_workload_does_not_abort_the_rollout() {
    for afterwards_ns in [1_000, 20_000] {
        let mut world = start_rollout((2, 2), OLD, GOOD);
        run_until(&mut world, Serving);
        world.request_ns = 20_000;
        assert_eq!(run_until(&mut world, Following).reason, "Slow");
        world.request_ns = afterwards_ns;
        assert_settles_on(&mut world, GOOD);
    }
}

#[test]
fn three_dropouts_or_one_long_dropout_abort_the_rollout() {
    for (dropouts, turns, image) in [(2, 2, GOOD), (3, 2, OLD), (1, 100, OLD)] {
        let mut world = start_rollout((1, 2), OLD, GOOD);
        for _ in 0..dropouts {
            run_until(&mut world, Following);
            world.partitioned_nodes.insert(node_of(&world, canary_and_member(&world).0));
            run_turns(&mut world, turns);
            world.partitioned_nodes.clear();
        }
        assert_settles_on(&mut world, image);
    }
}

#[test]
fn a_canary_reports_that_it_was_not_compared_if_the_old_primary_had_no_requests() {
    let mut world = start_rollout((2, 2), "idle:1", GOOD);
    assert!(run_until(&mut world, Passed).message.contains("not compared"));
    assert_settles_on(&mut world, GOOD);
}

#[test]
fn changing_canary_seconds_retries_the_image_and_zero_skips_the_canary() {
    let mut world = start_rollout((2, 2), OLD, SLOW);
    assert_settles_on(&mut world, OLD);
    world.cluster.spec.maintenance.canary_seconds += 1;
    assert_eq!(run_until(&mut world, Aborted).member, "sessions-6");
    world.cluster.spec.maintenance.canary_seconds = 0;
    assert_settles_on(&mut world, SLOW);
}

#[test]
fn a_canary_stays_if_its_member_is_lost_and_the_former_image_too() {
    let mut world = start_rollout((2, 2), OLD, GOOD);
    run_until(&mut world, Following);
    world.missing_images.insert(OLD.to_owned());
    world.lose_node(&node_of(&world, canary_and_member(&world).1));
    assert_settles_on(&mut world, GOOD);
}

#[test]
fn a_drain_that_waits_for_room_does_not_deploy_the_rejected_image() {
    let mut world = start_rollout((2, 2), OLD, SLOW);
    assert_settles_on(&mut world, OLD);
    world.refuses_pods = true;
    world.cordon("node1", true);
    run_turns(&mut world, 150);
    world.refuses_pods = false;
    assert_settles_on(&mut world, OLD);
}

/// Keeps a member out of sync for five turns by restarting it. `reason` is the problem that its pod reports meanwhile.
fn keep_out_of_sync(world: &mut World, id: MemberId, reason: Option<&str>) {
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
        run_turns(world, 1);
    }
    report(world, None);
}

#[test]
fn a_crash_looping_member_aborts_the_rollout_only_if_the_canary_has_served() {
    for (phase, image) in [(Following, GOOD), (Serving, OLD)] {
        let mut world = start_rollout((2, 2), OLD, GOOD);
        run_until(&mut world, phase);
        run_turns(&mut world, 5);
        let (_, member) = canary_and_member(&world);
        keep_out_of_sync(&mut world, member, Some("CrashLoopBackOff"));
        assert_settles_on(&mut world, image);
    }
}

#[test]
fn a_canary_is_aborted_if_a_replica_twice_fails_to_sync_from_it_or_none_syncs() {
    for (shape, times, image) in [((2, 2), 1, GOOD), ((2, 2), 2, OLD), ((3, 1), 1, OLD)] {
        let mut world = start_rollout(shape, OLD, GOOD);
        for _ in 0..times {
            run_until(&mut world, Serving);
            run_turns(&mut world, 5);
            let (_, member) = canary_and_member(&world);
            keep_out_of_sync(&mut world, member, None);
        }
        assert_settles_on(&mut world, image);
    }
}

#[test]
fn a_canary_that_serves_nobody_is_aborted() {
    let mut world = start_rollout((2, 2), OLD, "deaf:2");
    assert!(run_until(&mut world, Aborted).message.contains("answered 0 commands"));
    assert_settles_on(&mut world, OLD);
}

#[test]
fn a_spare_whose_image_cannot_be_pulled_does_not_deploy_the_rejected_image() {
    let mut world = start_rollout((2, 2), OLD, SLOW);
    assert_settles_on(&mut world, OLD);
    world.missing_images.insert(OLD.to_owned());
    world.cordon("node1", true);
    run_turns(&mut world, 300);
    world.missing_images.clear();
    assert_settles_on(&mut world, OLD);
}

#[test]
fn a_recovery_does_not_deploy_the_rejected_image() {
    let mut world = start_rollout((3, 1), OLD, SLOW);
    assert_settles_on(&mut world, OLD);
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
