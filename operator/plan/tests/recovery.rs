//! Tests of `ringmaster recover` when the surviving members may have stale or incomplete data.

use crate::world::World;
use ringmaster_plan::{RecoveryStep, StaleCopies, recover};
use ringmaster_ring::{FeatureLevel, MemberId, ShardId, SlotMove, SlotRange};

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];

/// The replica on `node2` is partitioned and removed from the in-sync set. Then the other nodes are lost permanently,
/// and the replica returns.
fn replica_that_missed_its_removal() -> World {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 2}").unwrap(), &NODES);
    world.settle(60);
    world.lose_node("node2");
    run_turns(&mut world, 10);
    assert_eq!(world.ring.as_ref().unwrap().fewest_copies(), 1);
    for node in ["node1", "node3"] {
        world.members_on(node).into_iter().for_each(|id| world.kill_pod(id));
        world.remove_node(node);
    }
    world.restore_node("node2");
    run_turns(&mut world, 5);
    world
}

fn run_turns(world: &mut World, turns: u32) {
    (0..turns).for_each(|_| drop(world.turn(|| true)));
}

fn condition(world: &World, kind: &str) -> (String, String) {
    let conditions = &world.cluster.status.as_ref().unwrap().conditions;
    let found = conditions.iter().find(|condition| condition.type_ == kind).unwrap();
    (found.status.clone(), found.reason.clone())
}

#[test]
fn a_copy_that_missed_its_removal_is_used_only_with_consent_and_counts_as_a_loss() {
    let mut world = replica_that_missed_its_removal();
    let refusal = world.recover(None).unwrap_err();
    assert!(refusal.contains("--stale-copies"), "{refusal}");
    world.recover(Some(StaleCopies::Keep)).unwrap();
    world.settle(100);
    assert_eq!(world.ring.as_ref().unwrap().shards.values().map(|shard| shard.losses).sum::<u32>(), 1);
    assert_eq!(condition(&world, "DataLost"), ("True".to_owned(), "NoCopyLeft".to_owned()));
    assert_eq!(condition(&world, "Ready").0, "True");
}

/// The status is rebuilt from the survivor's ring, which does not show whether the lost members had a newer one.
#[test]
fn without_the_status_the_preview_reports_that_the_copy_may_be_stale() {
    let mut world = replica_that_missed_its_removal();
    world.cluster.status = None;
    run_turns(&mut world, 5);
    let recovery = recover(&world.observed(), &[], None, world.now).unwrap();
    assert!(recovery.outcome.contains("does not show whether"), "{}", recovery.outcome);
}

/// The copy's primary has migrated slots away and deleted their data. Neither the copy nor the operator has received
/// the ring that records the migration.
#[test]
fn a_copy_whose_data_is_newer_than_every_ring_is_used_only_with_consent() {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 2}").unwrap(), &NODES);
    world.settle(60);
    for node in ["node1", "node3"] {
        world.members_on(node).into_iter().for_each(|id| world.kill_pod(id));
        world.remove_node(node);
    }
    let mut observed = world.observed();
    let known = world.ring.as_ref().unwrap().epoch;
    observed.statuses.values_mut().for_each(|status| status.ring_epoch_of_data = Some(known));
    assert!(recover(&observed, &[], None, world.now).is_ok());
    observed.statuses.values_mut().for_each(|status| status.ring_epoch_of_data = Some(known.next()));
    let refusal = recover(&observed, &[], None, world.now).unwrap_err();
    assert!(refusal.contains("missed the latest changes") && refusal.contains("--stale-copies"), "{refusal}");
}

#[test]
fn a_copy_that_knows_the_newest_ring_is_in_sync() {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 2}").unwrap(), &NODES);
    world.settle(60);
    for node in ["node1", "node3"] {
        world.members_on(node).into_iter().for_each(|id| world.kill_pod(id));
        world.remove_node(node);
    }
    let recovery = recover(&world.observed(), &[], None, world.now).unwrap();
    assert!(recovery.outcome.contains("which was in sync"), "{}", recovery.outcome);
    assert!(!recovery.outcome.contains("does not show whether"), "{}", recovery.outcome);
    assert!(recovery.outcome.contains("If the operator was down"), "{}", recovery.outcome);
}

#[test]
fn the_preview_names_slots_whose_migration_may_have_finished_unobserved() {
    let mut world = World::new(serde_yaml::from_str("{shards: 2, copies: 2}").unwrap(), &NODES);
    world.settle(60);
    [1, 3].into_iter().for_each(|id| world.kill_pod(MemberId(id)));
    let mut observed = world.observed();
    assert!(!recover(&observed, &[], None, world.now).unwrap().outcome.contains("were migrating"));
    let ring = observed.ring.as_mut().unwrap();
    let slots = SlotRange::new(0, 99).unwrap();
    ring.moves.push(SlotMove { slots, from: ShardId(0), to: ShardId(1), begun: ring.epoch });
    let outcome = recover(&observed, &[], None, world.now).unwrap().outcome;
    assert!(outcome.contains(&format!("slots {slots} were migrating and stay with shard 0")), "{outcome}");
}

#[test]
fn a_lost_shard_is_reported_as_waiting_only_if_it_has_slots() {
    let spec = "{shards: 3, copies: 1, consistency: {onDataLoss: Wait}}";
    let mut world = World::new(serde_yaml::from_str(spec).unwrap(), &NODES);
    world.settle(60);
    [2, 3].into_iter().for_each(|id| world.kill_pod(MemberId(id)));
    let mut observed = world.observed();
    observed.ring.as_mut().unwrap().shards.get_mut(&ShardId(2)).unwrap().slots.clear();
    let outcome = recover(&observed, &[], None, world.now).unwrap().outcome;
    assert!(outcome.contains("shard 1 has lost its data and waits"), "{outcome}");
    assert!(outcome.contains("shard 2 has no slots and starts empty"), "{outcome}");
}

#[test]
fn a_process_in_the_ring_may_be_running_although_its_kubelet_has_not_reported_it() {
    let mut world = World::new(serde_yaml::from_str("{shards: 2, copies: 2}").unwrap(), &NODES);
    world.settle(60);
    [1, 3].into_iter().for_each(|id| world.kill_pod(MemberId(id)));
    let mut observed = world.observed();
    observed.statuses.remove(&MemberId(4));
    observed.workloads.get_mut(&MemberId(4)).unwrap().pod.as_mut().unwrap().starting_since = Some(world.now);
    let refusal = recover(&observed, &[], None, world.now).unwrap_err();
    assert!(refusal.contains("may still be running") && refusal.contains("sessions-4 on"), "{refusal}");
}

#[test]
fn an_older_member_that_holds_no_data_is_left_out() {
    let mut world = World::new(serde_yaml::from_str("{shards: 2, copies: 2}").unwrap(), &NODES);
    world.settle(60);
    [1, 3].into_iter().for_each(|id| world.kill_pod(MemberId(id)));
    run_turns(&mut world, 5);
    let mut observed = world.observed();
    // Member 1 has restarted empty since, and has received the ring.
    let ring_epoch = observed.statuses[&MemberId(2)].ring_epoch;
    let started = observed.statuses.get_mut(&MemberId(1)).unwrap();
    (started.ring_epoch, started.presence.feature_level) = (ring_epoch, FeatureLevel::FIRST);
    let next = recover(&observed, &[], None, world.now).unwrap().next;
    let RecoveryStep::Restart { members, .. } = next else { panic!("{next:?}") };
    assert_eq!(members, [MemberId(2), MemberId(4)]);
}
