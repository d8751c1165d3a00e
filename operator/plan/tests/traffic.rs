//! Tests that the Services follow the ring before Kubernetes notices a lost node, and never lose the live copy.

use ringmaster_plan::{Step, plan};
use ringmaster_ring::{MemberId, ShardId};

use crate::world::World;

const PAIR: &str = "{shards: 1, copies: 2}";

fn primary(world: &World) -> MemberId {
    world.ring.as_ref().unwrap().shards[&ShardId(0)].primary.member
}

fn ready(world: &World) -> Vec<u32> {
    let ready = world.workloads.iter().filter(|(_, it)| it.pod.as_ref().is_some_and(|pod| pod.ready_since.is_some()));
    ready.map(|(id, _)| id.0).collect()
}

fn is_target(world: &World, member: MemberId) -> bool {
    world.addresses.values().any(|address| address.target.unwrap().member == member)
}

/// The member's node stops, but still counts as ready.
fn silence(world: &mut World, member: MemberId) -> String {
    let node = world.node_of(member).unwrap().to_owned();
    world.unreachable_nodes.insert(node.clone());
    world.silent_kubelets.insert(node.clone());
    node
}

#[test]
fn a_silent_copy_leaves_every_service_whatever_the_spec_says_and_returns() {
    let edits: [fn(&mut World); 3] =
        [|_| {}, |world| world.cluster.spec.maintenance.paused = true, |world| world.cluster.spec.shards = 0];
    for (edit, (lost, other)) in edits.into_iter().flat_map(|edit| [(edit, (1, 2)), (edit, (2, 1))]) {
        let mut world = World::settled(PAIR);
        edit(&mut world);
        let node = silence(&mut world, MemberId(lost));
        world.run(2);
        assert_eq!((ready(&world), is_target(&world, MemberId(lost))), (vec![other, 3], false));
        // The kubelet has yet to report.
        world.unreachable_nodes.remove(&node);
        world.run(6);
        assert_eq!((ready(&world), is_target(&world, MemberId(lost))), (vec![1, 2, 3], true));
    }
}

#[test]
fn a_copy_that_only_the_operator_cannot_reach_stays_in_the_services() {
    let mut world = World::settled(PAIR);
    let node = world.node_of(primary(&world)).unwrap().to_owned();
    world.hidden_nodes.insert(node.clone());
    world.silent_kubelets.insert(node);
    world.run(5);
    assert_eq!(ready(&world), [1, 2, 3]);
}

#[test]
fn a_copy_that_does_not_know_that_it_is_cut_off_leaves_the_services() {
    let mut world = World::settled(PAIR);
    let lost = primary(&world);
    let before = world.observed();
    silence(&mut world, lost);
    world.turn(|| true);
    let mut observed = world.observed();
    observed.statuses.insert(lost, before.statuses[&lost].clone());
    let first = plan(&observed, world.now).steps.remove(0).step;
    assert!(matches!(first, Step::SetReady { member, is_ready: false, .. } if member == lost), "{first:?}");
}

/// The operator reaches only the former primary, whose ring has the other copy as out of sync.
#[test]
fn an_operator_on_the_wrong_side_of_a_partition_changes_no_service() {
    let mut world = World::settled(PAIR);
    let node = silence(&mut world, MemberId(2));
    world.run(2);
    let old = world.observed();
    world.unreachable_nodes.remove(&node);
    world.run(8);
    silence(&mut world, MemberId(1));
    world.run(2);
    let mut observed = world.observed();
    (observed.ring, observed.statuses) = (old.ring, [(MemberId(1), old.statuses[&MemberId(1)].clone())].into());
    let planned = plan(&observed, world.now);
    assert!(planned.addresses.unwrap().values().all(|target| target.member == MemberId(2)));
    observed.cluster.status = None;
    for steps in [planned.steps, plan(&observed, world.now).steps] {
        assert!(steps.iter().all(|it| !matches!(it.step, Step::SetReady { .. })), "{steps:?}");
    }
}
