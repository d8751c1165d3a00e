//! Tests of how many members are replaced at a time, and how long retired members linger.

use std::collections::BTreeSet;

use ringmaster_plan::observed::Taint;
use ringmaster_plan::{Step, plan};
use ringmaster_ring::{MemberId, Ring, ShardId};

use crate::world::World;

const NODES: [(&str, &str); 5] = [("n1", "a"), ("n2", "b"), ("n3", "c"), ("n4", "d"), ("n5", "e")];

fn settled_world(spec: &str) -> World {
    let mut world = World::new(serde_yaml::from_str(spec).unwrap(), &NODES);
    world.settle(100);
    world
}

fn ring(world: &World) -> &Ring {
    world.ring.as_ref().unwrap()
}

/// The shard of each spare.
fn spares(world: &World) -> Vec<ShardId> {
    let ring = ring(world);
    let active = ring.members.iter().filter(|(_, member)| member.is_active());
    active.filter_map(|(id, _)| ring.spare_of(*id)?.1.shard).collect()
}

/// Runs `turns` turns, and returns the highest number of simultaneous spares. Asserts that no shard has two.
fn peak_spares(world: &mut World, turns: u32) -> usize {
    let counts = (0..turns).map(|_| {
        world.turn(|| true);
        let spares = spares(world);
        assert_eq!(spares.iter().collect::<BTreeSet<_>>().len(), spares.len());
        spares.len()
    });
    counts.max().unwrap()
}

/// The shards that still have one of their founding members.
fn not_replaced(world: &World) -> BTreeSet<ShardId> {
    let founders = u32::try_from(world.cluster.spec.shards * world.cluster.spec.copies).unwrap();
    ring(world).members.range(..=MemberId(founders)).filter_map(|(_, member)| member.shard).collect()
}

#[test]
fn a_rolling_update_replaces_a_quarter_of_the_members_at_a_time_unless_max_surge_is_set() {
    for (spec, expected) in [
        ("{shards: 1, copies: 3}", 1),
        ("{shards: 3, copies: 2}", 2),
        ("{shards: 10, copies: 2}", 5),
        ("{shards: 3, copies: 2, maintenance: {maxSurge: 1}}", 1),
    ] {
        let mut world = settled_world(spec);
        world.cluster.spec.threads = 2;
        assert_eq!(peak_spares(&mut world, 100), expected, "{spec}");
        assert_eq!(not_replaced(&world), BTreeSet::new(), "{spec}");
        assert!(world.fewest_copies >= 2);
    }
}

/// Returns a cluster whose rolling update has reached three of eight members, and the first updated member.
fn rollout_in_progress() -> (World, MemberId) {
    let mut world = settled_world("{shards: 4, copies: 2, maintenance: {maxSurge: 1}}");
    let first = ring(&world).next_serial;
    world.cluster.spec.threads = 2;
    while ring(&world).next_serial.0 < first.0 + 3 {
        world.turn(|| true);
    }
    world.cluster.spec.maintenance.paused = true;
    peak_spares(&mut world, 15);
    world.cluster.spec.maintenance.paused = false;
    world.cluster.spec.maintenance.max_surge = Some(8);
    (world, first)
}

#[test]
fn a_shard_that_lacks_a_copy_blocks_only_itself_unless_an_updated_member_has_crashed() {
    let (world, updated) = rollout_in_progress();
    let degraded_shard = ring(&world).members[&updated].shard.unwrap();
    let mut observed = world.observed();
    observed.ring.as_mut().unwrap().shards.get_mut(&degraded_shard).unwrap().in_sync.remove(&updated);
    for (restarts, waiting) in [(0, 1), (1, 5)] {
        observed.workloads.get_mut(&updated).unwrap().pod.as_mut().unwrap().restarts = restarts;
        let replacing = plan(&observed, world.now).status.replacing;
        let count = |text: &str| replacing.iter().filter(|it| it.waiting_for.contains(text)).count();
        assert_eq!((count("all of its copies"), count("its spare to be created")), (waiting, 5 - waiting));
    }
}

#[test]
fn a_retired_member_is_deleted_early_only_with_automatic_lingering() {
    for (fields, deleted_after_s) in [
        ("", 6),
        ("maintenance: {lingerSeconds: 60}", 60),
        ("expose: {type: LoadBalancer}, auth: {passwordSecret: {name: p}}", 60),
    ] {
        let mut world = settled_world(&format!("{{shards: 3, copies: 2, {fields}}}"));
        let id = world.members_on("n2")[0];
        world.has_stale_client = true;
        world.cordon("n2", true);
        peak_spares(&mut world, 30);
        let mut observed = world.observed();
        let first = (0..100).find(|seconds| {
            let status = observed.statuses.get_mut(&id).unwrap();
            (status.retired_ms, status.last_client_use_ms) = (Some(seconds * 1_000), Some(seconds * 1_000));
            plan(&observed, world.now).steps.iter().any(|planned| matches!(planned.step, Step::DeleteMember { .. }))
        });
        assert_eq!(first, Some(deleted_after_s), "{fields}");
    }
}

/// A cluster on three nodes that EKS has tainted for an update. Two more nodes are their replacements.
fn in_eks_update() -> World {
    let mut world = World::new(serde_yaml::from_str("{shards: 4, copies: 2}").unwrap(), &NODES);
    let mut new = world.nodes.split_off("n4");
    world.settle(100);
    let [key, value, effect] = ["eks.amazonaws.com/nodegroup", "unschedulable", "NoSchedule"].map(str::to_owned);
    let taint = Taint { key, value, effect };
    world.nodes.values_mut().for_each(|node| node.taints.push(taint.clone()));
    world.nodes.append(&mut new);
    world
}

#[test]
fn members_leave_the_old_nodes_of_an_eks_group_a_few_at_a_time() {
    let mut world = in_eks_update();
    assert_eq!(peak_spares(&mut world, 100), 2);
    assert_eq!(not_replaced(&world), BTreeSet::new());
}

#[test]
fn copies_share_a_new_eks_node_only_when_an_old_one_is_drained() {
    let mut world = in_eks_update();
    world.full_nodes.insert("n5".to_owned());
    peak_spares(&mut world, 200);
    let shards: Vec<_> = world.members_on("n4").iter().map(|id| ring(&world).members[id].shard).collect();
    assert_eq!((shards.len(), shards.iter().collect::<BTreeSet<_>>().len()), (4, 4));
    let old = ["n1", "n2", "n3"].into_iter().find(|node| !world.members_on(node).is_empty()).unwrap();
    world.drain(old, 200);
    assert_eq!(world.fewest_copies, 2);
}
