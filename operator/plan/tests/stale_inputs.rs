//! Tests with observations that are stale, or that carry timestamps from skewed clocks.

use crate::world::World;
use ringmaster_plan::{Observed, Step, plan};
use ringmaster_ring::{Command, MemberId};

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];

fn settled_world(copies: u32) -> World {
    let spec = serde_yaml::from_str(&format!("{{shards: 1, copies: {copies}}}")).unwrap();
    let mut world = World::new(spec, &NODES);
    world.settle(100);
    world
}

/// Clock skew must not lengthen any of the planner's waits.
#[test]
fn clocks_that_are_ahead_do_not_delay_a_rollout() {
    let mut world = settled_world(3);
    world.clock_skew_s = 3_600;
    world.cluster.spec.image = "ringmaster-node:2".to_owned();
    world.settle(300);
    let templates = world.ring.as_ref().unwrap().members.values().map(|member| member.template.clone());
    assert!(templates.collect::<std::collections::BTreeSet<_>>().len() == 1, "{}", world.log.join("\n"));
}

#[test]
fn clocks_that_are_behind_leave_a_spare_the_time_to_find_a_node() {
    let mut world = settled_world(2);
    world.clock_skew_s = -3_600;
    NODES.iter().for_each(|(node, _)| assert!(world.full_nodes.insert((*node).to_owned())));
    world.cordon("node1", true);
    (0..60).for_each(|_| drop(world.turn(|| true)));
    assert!(world.log.iter().any(|line| line.contains("Creating sessions-4, the spare")), "{:?}", world.log);
    assert!(world.log.iter().all(|line| !line.contains("Removing the spare")), "{:?}", world.log);
}

/// The operator polls the members before it reads the ring, and a pod may be deleted in between.
#[test]
fn a_member_status_from_before_a_pod_deletion_does_not_cancel_the_replacement() {
    let mut world = settled_world(3);
    let statuses = world.observed().statuses;
    world.delete_pod(MemberId(1));
    world.turn(|| false);
    assert!(world.ring.as_ref().unwrap().members[&MemberId(1)].leaving);
    let observed = Observed { statuses, ..world.observed() };
    let steps = plan(&observed, world.now).steps;
    assert!(steps.iter().all(|planned| !matches!(planned.step, Step::Propose(Command::Stay(_)))), "{steps:#?}");
}
