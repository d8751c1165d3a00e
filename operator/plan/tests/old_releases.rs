//! The planner refuses the processes of releases before the previous one, and works on the rings that they stored.

use ringmaster_plan::{plan, recover};
use ringmaster_ring::{FeatureLevel, MemberId, UPGRADE_STEP};

use crate::world::World;

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];
const TOO_OLD: FeatureLevel = FeatureLevel(FeatureLevel::PREVIOUS_RELEASE.0 - 1);

fn new_world() -> World {
    World::new(serde_yaml::from_str("{shards: 1, copies: 3}").unwrap(), &NODES)
}

/// A settled cluster whose ring lists every process at `level`.
fn with_stored_ring(level: FeatureLevel) -> World {
    let mut world = new_world();
    world.settle(60);
    let ring = world.ring.as_mut().unwrap();
    ring.feature_level = level;
    ring.members.values_mut().for_each(|member| member.present.as_mut().unwrap().feature_level = level);
    world
}

#[test]
fn a_cluster_with_a_running_old_member_is_left_alone_and_names_the_upgrade_step() {
    let mut world = with_stored_ring(TOO_OLD);
    world.cordon("node1", true);
    let mut observed = world.observed();
    assert_ne!(plan(&observed, world.now).steps, [], "recent processes on an old ring are drained");
    observed.statuses.get_mut(&MemberId(2)).unwrap().presence.feature_level = TOO_OLD;
    for ring in [observed.ring.clone(), None] {
        observed.ring = ring;
        let planned = plan(&observed, world.now);
        assert!(planned.steps.is_empty() && planned.spec().is_none() && planned.blocks_evictions);
        let stalled = planned.status.conditions.iter().find(|condition| condition.type_ == "Stalled").unwrap();
        assert_eq!(stalled.reason, "MembersTooOld");
        assert!(stalled.message.contains("sessions-2") && stalled.message.contains(UPGRADE_STEP), "{stalled:?}");
    }
}

#[test]
fn recovery_refuses_a_running_old_member() {
    let mut world = with_stored_ring(TOO_OLD);
    [1, 3].into_iter().for_each(|id| world.kill_pod(MemberId(id)));
    let mut observed = world.observed();
    assert!(recover(&observed, &[], None, world.now).is_ok());
    observed.statuses.get_mut(&MemberId(2)).unwrap().presence.feature_level = TOO_OLD;
    assert!(recover(&observed, &[], None, world.now).unwrap_err().contains(UPGRADE_STEP));
}

#[test]
fn old_founders_form_no_ring_until_the_image_changes() {
    let mut world = new_world();
    world.cluster.spec.image = "old".to_owned();
    world.levels.insert("old".to_owned(), TOO_OLD);
    (0..30).for_each(|_| drop(world.turn(|| true)));
    assert_eq!((&world.ring, &*world.cluster.status.as_ref().unwrap().state), (&None, "MembersTooOld"));
    world.cluster.spec.image = "new".to_owned();
    world.settle(100);
    assert_eq!(world.ring.unwrap().feature_level, FeatureLevel::SUPPORTED);
}

#[test]
fn a_stored_ring_of_any_level_replaces_a_missing_member_and_then_rises() {
    for level in 1..FeatureLevel::PREVIOUS_RELEASE.0 {
        let mut world = with_stored_ring(FeatureLevel(level));
        world.lose_node("node1");
        world.turn(|| true);
        assert_eq!(world.ring.as_ref().unwrap().feature_level, FeatureLevel(level));
        world.members_on("node1").into_iter().for_each(|id| world.kill_pod(id));
        world.remove_node("node1");
        world.settle(600);
        assert_eq!(world.ring.unwrap().feature_level, FeatureLevel::SUPPORTED, "from level {level}");
    }
}
