//! Tests of what is planned while no member reports a ring: at bootstrap, after restarts, and after a ring is lost.

use crate::world::World;
use ringmaster_plan::{Observed, Step, plan};
use ringmaster_ring::{Command, FeatureLevel, Generation, LONG_LEASE, MemberId, VoterId};

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];

/// The ring could later assign the same member number to another member, possibly in another shard.
#[test]
fn no_member_is_created_while_all_members_of_a_ring_have_just_restarted() {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 3}").unwrap(), &NODES);
    world.settle(60);
    let mut observed = world.observed();
    observed.ring = None;
    observed.statuses.values_mut().for_each(|status| status.ring_epoch = None);
    observed.cluster.spec.shards = 2;
    let steps = plan(&observed, world.now).steps;
    assert!(!steps.iter().any(|planned| matches!(planned.step, Step::CreateMember(_))), "{steps:?}");
}

/// Such a member was created while no member responded, and the ring has since assigned its number to another shard.
#[test]
fn a_member_whose_shard_does_not_match_the_ring_is_deleted() {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 3}").unwrap(), &NODES);
    world.settle(60);
    let mut observed = world.observed();
    let deleted = |observed: &Observed| -> Vec<MemberId> {
        let steps = plan(observed, world.now).steps.into_iter();
        steps
            .filter_map(
                |planned| if let Step::DeleteMember { member, .. } = planned.step { Some(member) } else { None },
            )
            .collect()
    };
    assert_eq!(deleted(&observed), []);
    observed.statuses.get_mut(&MemberId(3)).unwrap().shard = None;
    assert_eq!(deleted(&observed), [MemberId(3)]);
}

#[test]
fn a_lost_ring_is_replaced_although_a_member_is_unschedulable() {
    assert_lost_ring_is_replaced(&[MemberId(3)]);
}

#[test]
fn a_lost_ring_is_replaced_although_no_disk_has_a_record_of_it() {
    assert_lost_ring_is_replaced(&[]);
}

/// Simulates a power cut that destroys the disks of all voters except `with_disks`, and leaves the founder's pod
/// unscheduled. Asserts that a new generation is planned.
fn assert_lost_ring_is_replaced(with_disks: &[MemberId]) {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 3}").unwrap(), &NODES);
    world.settle(60);
    let mut observed = world.observed();
    observed.ring = None;
    for (id, status) in &mut observed.statuses {
        status.ring_epoch = None;
        if !with_disks.contains(id) {
            status.presence.voter = VoterId(1_000 + u64::from(id.0));
            status.electorates = Vec::new();
        }
    }
    let first = *observed.workloads.keys().next().unwrap();
    observed.statuses.remove(&first);
    observed.workloads.get_mut(&first).unwrap().pod.as_mut().unwrap().node = None;
    let next = |observed: &Observed| {
        let steps = plan(observed, world.now).steps.into_iter();
        steps
            .filter_map(
                |planned| if let Step::CreateIdentity(next) = planned.step { Some(next.generation) } else { None },
            )
            .next()
    };
    assert_eq!(next(&observed), Some(Generation(2)));

    observed.workloads.get_mut(&first).unwrap().pod.as_mut().unwrap().node = Some("node1".to_owned());
    assert_eq!(next(&observed), None, "it may hold a vote");
}

#[test]
fn the_next_generation_waits_for_the_long_lease_to_expire_unless_shards_have_one_copy() {
    for (spec, waits) in [("{shards: 1, copies: 3}", true), ("{shards: 3, copies: 1}", false)] {
        let mut world = World::new(serde_yaml::from_str(spec).unwrap(), &NODES);
        world.settle(60);
        let mut observed = world.observed();
        (observed.ring, observed.bootstrap) = (None, None);
        observed.identity.as_mut().unwrap().generation = Generation(2);
        observed.workloads.values_mut().for_each(|workload| workload.generation = Generation(2));
        for status in observed.statuses.values_mut() {
            (status.generation, status.ring_epoch, status.electorates) = (Generation(2), None, Vec::new());
        }
        observed.cluster.status = Some(plan(&observed, world.now).status);
        let forms = |after| {
            plan(&observed, world.now + after)
                .steps
                .iter()
                .any(|planned| matches!(planned.step, Step::RecordBootstrap(_)))
        };
        assert_eq!(forms(LONG_LEASE), !waits, "{spec}");
        assert!(forms(LONG_LEASE * 2), "{spec}");
    }
}

/// A newly started operator uses this level to decide whether it may send the ring's token to a member in plaintext.
#[test]
fn the_feature_level_in_the_status_never_drops_whatever_members_report() {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 3}").unwrap(), &NODES);
    world.settle(60);
    let mut observed = world.observed();
    let reached = observed.ring.as_ref().unwrap().feature_level;
    assert!(reached > FeatureLevel::FIRST);
    observed.ring.as_mut().unwrap().feature_level = FeatureLevel::FIRST;
    assert_eq!(plan(&observed, world.now).status.level_of(Generation(1)), Some(reached));
    observed.ring = None;
    let status = plan(&observed, world.now).status;
    assert_eq!((status.level_of(Generation(1)), status.level_of(Generation(2))), (Some(reached), None));
}

/// The leader postpones raising the level while a shard is down. Otherwise that shard would have to wait for a long
/// lease to expire (rule L12).
#[test]
fn the_operator_leaves_raising_the_feature_level_to_the_rings_leader() {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 3}").unwrap(), &NODES);
    world.settle(60);
    let mut observed = world.observed();
    observed.ring.as_mut().unwrap().feature_level = FeatureLevel(9);
    let steps = plan(&observed, world.now).steps;
    assert!(!steps.iter().any(|planned| matches!(planned.step, Step::Propose(Command::RaiseFeatureLevel { .. }))));
}
