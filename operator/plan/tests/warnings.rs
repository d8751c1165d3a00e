//! Tests of the status's early warnings about nodes, autoscalers and kubelets.

use std::time::Duration;

use crate::world::World;
use ringmaster_plan::observed::{Node, Taint};
use ringmaster_plan::{Observed, plan};
use ringmaster_ring::{MemberId, SyncProgress};

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];

fn settled_world(spec: &str) -> World {
    let mut world = World::new(serde_yaml::from_str(spec).unwrap(), &NODES);
    world.settle(60);
    world
}

/// Three copies, and member 4 as the spare for the one on a cordoned node.
fn world_with_spare() -> World {
    let mut world = settled_world("{shards: 1, copies: 3}");
    world.cordon("node1", true);
    (0..3).for_each(|_| drop(world.turn(|| true)));
    world
}

fn condition(world: &World, observed: &Observed, kind: &str) -> (String, String) {
    let conditions = plan(observed, world.now).status.conditions;
    let found = conditions.into_iter().find(|condition| condition.type_ == kind).unwrap();
    (found.status, found.reason)
}

fn expected(status: &str, reason: &str) -> (String, String) {
    (status.to_owned(), reason.to_owned())
}

#[test]
fn a_cluster_is_ready_only_once_its_service_has_a_ready_pod() {
    let world = settled_world("{shards: 1, copies: 3}");
    let mut observed = world.observed();
    assert_eq!(condition(&world, &observed, "Ready"), expected("True", "Serving"));
    for workload in observed.workloads.values_mut() {
        workload.pod.as_mut().unwrap().ready_since = None;
    }
    assert_eq!(condition(&world, &observed, "Ready"), expected("False", "NoPodReady"));
}

#[test]
fn tolerations_that_make_karpenter_skip_members_are_reported_only_under_karpenter() {
    let mut world = settled_world("{shards: 1, copies: 3, placement: {tolerations: [{operator: Exists}]}}");
    assert_eq!(condition(&world, &world.observed(), "Degraded"), expected("False", "AsExpected"));
    world.nodes.get_mut("node1").unwrap().labels.insert("karpenter.sh/nodepool".to_owned(), "default".to_owned());
    assert_eq!(condition(&world, &world.observed(), "Degraded"), expected("True", "DrainsDoNotWait"));
}

#[test]
fn budgets_that_allow_no_eviction_are_reported_on_aks() {
    for (on_cordon, degraded) in [("Replace", ("True", "BudgetsBlockUpgrades")), ("Ignore", ("False", "AsExpected"))] {
        let mut world = settled_world(&format!("{{shards: 1, copies: 2, maintenance: {{onCordon: {on_cordon}}}}}"));
        let labels = &mut world.nodes.get_mut("node1").unwrap().labels;
        labels.insert("kubernetes.azure.com/cluster".to_owned(), "MC_shop".to_owned());
        assert_eq!(condition(&world, &world.observed(), "Degraded"), expected(degraded.0, degraded.1));
    }
}

#[test]
fn a_spare_is_reported_absent_only_after_some_seconds() {
    let mut world = world_with_spare();
    let mut observed = world.observed();
    let spare = MemberId(4);
    observed.statuses.remove(&spare).unwrap();
    observed.ring.as_mut().unwrap().shards.values_mut().for_each(|shard| _ = shard.in_sync.remove(&spare));
    assert_eq!(condition(&world, &observed, "Degraded"), expected("False", "AsExpected"));
    observed.cluster.status = Some(plan(&observed, world.now).status);
    world.now += Duration::from_secs(10);
    assert_eq!(condition(&world, &observed, "Degraded"), expected("True", "MemberAbsent"));
}

#[test]
fn a_sync_that_would_outlast_its_drain_is_reported_when_it_starts() {
    let mut world = world_with_spare();
    let spare = MemberId(4);
    let degraded = |world: &World, gib: u64| {
        let mut observed = world.observed();
        let sync = SyncProgress { bytes_done: 0, bytes_total: gib << 30, bytes_per_second: 1 << 25 };
        observed.statuses.get_mut(&spare).unwrap().sync = Some(sync);
        condition(world, &observed, "Degraded")
    };
    assert_eq!(degraded(&world, 1), expected("False", "AsExpected"));
    assert_eq!(degraded(&world, 60), expected("True", "SyncTooSlow"));
    // 20 GiB syncs in time for a drain, but not within the ten-minute grace period of a deleted pod.
    assert_eq!(degraded(&world, 20), expected("False", "AsExpected"));
    world.delete_pod(MemberId(1));
    assert_eq!(degraded(&world, 20), expected("True", "SyncTooSlow"));
}

#[test]
fn a_sync_that_is_nearly_done_has_a_second_left() {
    let world = world_with_spare();
    let mut observed = world.observed();
    let sync = SyncProgress { bytes_done: 1 << 20, bytes_total: 2 << 20, bytes_per_second: 1 << 25 };
    observed.statuses.get_mut(&MemberId(4)).unwrap().sync = Some(sync);
    let replacing = format!("{:?}", plan(&observed, world.now).status.replacing);
    assert!(replacing.contains("50% (1 of 2 MiB, about 1 s left)"), "{replacing}");
}

#[test]
fn a_spare_waits_for_the_node_that_an_autoscaler_starts() {
    let seconds_until_cancelled = |is_scaling_up: bool| {
        // The witness is on the third node.
        let mut world = settled_world("{shards: 1, copies: 2}");
        world.full_nodes.extend(["node3".to_owned(), "node4".to_owned()]);
        world.environment.pending_scale_ups.extend((1..99).filter(|_| is_scaling_up).map(MemberId));
        world.cordon("node1", true);
        (0..600).position(|_| {
            world.turn(|| true);
            world.log.iter().any(|line| line.contains("cannot be scheduled on a node without another copy"))
        })
    };
    let alone = seconds_until_cancelled(false).unwrap();
    let with_autoscaler = seconds_until_cancelled(true).unwrap();
    assert!((120..150).contains(&alone) && (420..450).contains(&with_autoscaler), "{alone} s, {with_autoscaler} s");
}

#[test]
fn nodes_that_a_cloud_is_about_to_remove_are_recognized_by_their_taints() {
    let is_leaving = |key: &str, value: &str| {
        let taint = Taint { key: key.to_owned(), value: value.to_owned(), effect: "NoSchedule".to_owned() };
        Node { taints: vec![taint], ready: true, ..Node::default() }.leave_reason().is_some()
    };
    assert!(is_leaving("remediator.kubernetes.azure.com/unschedulable", ""));
    assert!(is_leaving("eks.amazonaws.com/nodegroup", "unschedulable"));
    assert!(!is_leaving("eks.amazonaws.com/nodegroup", "caches"));
}

#[test]
fn a_loss_of_data_names_the_oom_kill_that_caused_it() {
    let mut world = settled_world("{shards: 1, copies: 2}");
    for id in [MemberId(1), MemberId(2)] {
        world.restart_process(id);
        world.workloads.get_mut(&id).unwrap().pod.as_mut().unwrap().oom_killed_at = Some(world.now);
    }
    let loss = |world: &mut World| {
        (0..20).for_each(|_| drop(world.turn(|| true)));
        let conditions = &world.cluster.status.as_ref().unwrap().conditions;
        conditions.iter().find(|condition| condition.type_ == "DataLost").unwrap().message.clone()
    };
    let message = loss(&mut world);
    assert!(message.contains("OOMKilled"), "{message}");
    world.now += Duration::from_secs(3_600);
    assert_eq!(loss(&mut world), message);
    assert_eq!(condition(&world, &world.observed(), "Degraded"), expected("False", "AsExpected"));
}

/// A changed message would otherwise raise the alert `DataLost` again after an upgrade of the operator.
#[test]
fn a_loss_message_from_an_earlier_release_is_not_a_new_loss() {
    let mut world = settled_world("{shards: 1, copies: 2}");
    [MemberId(1), MemberId(2)].into_iter().for_each(|id| world.restart_process(id));
    (0..20).for_each(|_| drop(world.turn(|| true)));
    let conditions = world.cluster.status.unwrap().conditions;
    let loss = conditions.iter().find(|condition| condition.type_ == "DataLost").unwrap();
    assert!(ringmaster_plan::is_same_loss(loss, "NoCopyLeft", "every copy was lost of shard 0: 1 times"));
    assert!(!ringmaster_plan::is_same_loss(loss, "NoCopyLeft", "every copy was lost of shard 0: 2 times"));
}
