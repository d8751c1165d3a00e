//! Tests in which a copy is lost just before another member would be retired.

use crate::world::World;
use ringmaster_plan::{Step, plan};
use ringmaster_ring::{Command, Holder};

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];

fn proposals(world: &World) -> Vec<Command> {
    let steps = plan(&world.observed(), world.now).steps.into_iter();
    steps.filter_map(|it| if let Step::Propose(command) = it.step { Some(command) } else { None }).collect()
}

/// Returns a cluster in a drain whose next step retires a member, and the primary, which is not being drained.
fn before_a_retirement() -> (World, Holder) {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 3}").unwrap(), &NODES);
    world.settle(60);
    world.cordon("node2", true);
    for _ in 0..120 {
        if let [Command::Retire { .. }] = proposals(&world)[..] {
            let primary = world.ring.as_ref().unwrap().shards.values().next().unwrap().primary;
            return (world, primary);
        }
        world.turn(|| true);
    }
    panic!("nobody is retired:\n{}", world.log.join("\n"));
}

#[test]
fn a_lost_copy_is_reported_to_the_ring_before_another_is_retired() {
    let (mut world, primary) = before_a_retirement();
    world.kill_pod(primary.member);
    assert_eq!(proposals(&world), [Command::Gone(primary)]);
}

#[test]
fn no_retirement_counts_on_a_copy_that_is_gone() {
    let (mut world, primary) = before_a_retirement();
    world.kill_pod(primary.member);
    world.execute(&Step::Propose(Command::Gone(primary))).unwrap();
    let proposed = proposals(&world);
    assert!(!proposed.iter().any(|command| matches!(command, Command::Retire { .. })), "{proposed:?}");
    let replacing = plan(&world.observed(), world.now).status.replacing;
    assert_eq!(replacing[0].waiting_for, "another copy of shard 0 to be in sync");
}

#[test]
fn a_deleted_pod_is_reported_to_the_ring_even_if_the_cluster_is_paused_or_its_spec_is_invalid() {
    for spec in ["{shards: 3, copies: 1, maintenance: {paused: true}}", "{shards: 0, copies: 1}"] {
        let mut world = World::new(serde_yaml::from_str("{shards: 3, copies: 1}").unwrap(), &NODES);
        world.settle(60);
        let primary = world.ring.as_ref().unwrap().shards.values().next().unwrap().primary;
        world.cluster.spec = serde_yaml::from_str(spec).unwrap();
        // There is no earlier spec to continue from.
        world.cluster.status.as_mut().unwrap().accepted_spec.clear();
        let planned = plan(&world.observed(), world.now);
        assert!(planned.desired.is_none() && planned.steps.is_empty(), "{spec}");
        world.kill_pod(primary.member);
        assert_eq!(proposals(&world), [Command::Gone(primary)], "{spec}");
        let mut other_cluster = world.observed();
        other_cluster.cluster.metadata.uid = Some("0dd00000-0000-4000-8000-000000000009".to_owned());
        assert_eq!(plan(&other_cluster, world.now).steps, [], "{spec}");
        world.execute(&Step::Propose(Command::Gone(primary))).unwrap();
        assert_eq!(plan(&world.observed(), world.now).steps, [], "{spec}");
    }
}
