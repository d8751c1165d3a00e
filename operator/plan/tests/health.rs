//! Tests of the conditions that deployment tools wait for. `e2e/tests/cluster/gitops.rs` checks them with those tools'
//! own code.

use ringmaster_plan::crd::{BackupPhase, CacheBackup, CacheClusterStatus};
use ringmaster_plan::{Blocker, Timestamp, backups};

use crate::world::World;

fn new_world() -> World {
    let nodes = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];
    World::new(serde_yaml::from_str("{shards: 1, copies: 2}").unwrap(), &nodes)
}

fn settled_world() -> World {
    let mut world = new_world();
    world.settle(60);
    world
}

fn health(status: &CacheClusterStatus) -> String {
    let summaries: Vec<_> =
        status.conditions.iter().filter(|it| ["Reconciling", "Stalled"].contains(&&*it.type_)).collect();
    match summaries[..] {
        [] => "Healthy".to_owned(),
        [stalled] if stalled.type_ == "Stalled" => format!("Stalled {}", stalled.reason),
        [_] => "Reconciling".to_owned(),
        _ => panic!("{summaries:?}"),
    }
}

/// Applies a spec with these fields, and returns the health states that the cluster passes through within `seconds`.
fn states(world: &mut World, fields: &str, seconds: usize) -> Vec<String> {
    world.cluster.spec = serde_yaml::from_str(&format!("{{shards: 1, copies: 2, {fields}}}")).unwrap();
    *world.cluster.metadata.generation.as_mut().unwrap() += 1;
    let mut states: Vec<String> = (0..seconds).map(|_| health(&world.turn(|| true).status)).collect();
    states.dedup();
    states
}

#[test]
fn a_cluster_is_healthy_only_once_its_creation_or_update_has_finished() {
    let mut world = new_world();
    for fields in [
        "auth: {generatePassword: false}",
        "auth: {generatePassword: true}",
        "image: 'ringmaster-node:2'",
        "memory: {max: 2Gi}",
    ] {
        assert_eq!(states(&mut world, fields, 500), ["Reconciling", "Healthy"], "{fields}");
    }
}

#[test]
fn naming_the_secret_of_a_generated_password_replaces_no_member() {
    let mut world = new_world();
    states(&mut world, "auth: {generatePassword: true}", 60);
    let name = world.cluster.generated_password().unwrap().name;
    assert_eq!(states(&mut world, &format!("auth: {{passwordSecret: {{name: {name}}}}}"), 5), ["Healthy"]);
}

#[test]
fn an_invalid_spec_and_a_rollback_stall_until_the_spec_is_fixed() {
    let mut world = settled_world();
    for fields in
        ["auth: {generatePassword: true, passwordSecret: {name: a}}", "backup: {to: 's3://b', schedule: never}"]
    {
        assert_eq!(states(&mut world, fields, 3), ["Stalled InvalidSpec"], "{fields}");
    }
    assert_eq!(states(&mut world, "image: 'bad:2'", 200), ["Reconciling", "Stalled RollAborted"]);
    assert_eq!(states(&mut world, "", 3), ["Healthy"]);
}

#[test]
fn a_possibly_transient_problem_stalls_only_after_the_deadline() {
    let fields = "placement: {nodeSelector: {pool: missing}}";
    for mut world in [new_world(), settled_world()] {
        assert_eq!(states(&mut world, fields, 500), ["Reconciling"]);
        assert_eq!(states(&mut world, fields, 300), ["Reconciling", "Stalled Unschedulable"]);
        assert_eq!(states(&mut world, "", 200), ["Reconciling", "Healthy"]);
    }
}

#[test]
fn a_paused_cluster_is_healthy_only_if_it_serves() {
    let fields = "threads: 2, maintenance: {paused: true}";
    assert_eq!(states(&mut settled_world(), fields, 3), ["Healthy"]);
    assert_eq!(states(&mut new_world(), fields, 3), ["Reconciling"]);
}

#[test]
fn unresponsive_voters_are_reported_while_the_shards_still_serve() {
    let world = settled_world();
    let mut observed = world.observed();
    observed.statuses.retain(|id, _| world.ring.as_ref().unwrap().is_primary(*id));
    let status = ringmaster_plan::plan(&observed, world.now).status;
    assert_eq!(status.shards.serving, 1);
    assert!(status.message.contains("2 of 3 voters do not respond"), "{}", status.message);
}

#[test]
fn a_backup_is_healthy_only_once_it_is_complete() {
    let backup = CacheBackup::new("now", serde_yaml::from_str("{cluster: sessions}").unwrap());
    let true_conditions = [BackupPhase::Running, BackupPhase::Failed, BackupPhase::Completed].map(|phase| {
        let why = Blocker { reason: String::new(), message: String::new() };
        let conditions = backups::status(&backup, phase, why, Timestamp::UNIX_EPOCH).conditions;
        conditions.into_iter().filter(|it| it.status == "True").map(|it| it.type_).collect::<String>()
    });
    assert_eq!(true_conditions, ["Reconciling", "Stalled", "Complete"]);
}

#[test]
fn the_status_counts_connections_but_ignores_small_changes() {
    let mut world = World::settled("{shards: 1, copies: 3}");
    assert_eq!(world.cluster.status.as_ref().unwrap().connections, None);
    for (at_each_member, reported) in [(100, 300), (105, 300), (120, 360), (0, 0)] {
        world.connections = ringmaster_ring::ConnectionCounts { with_sidecar: at_each_member, without_sidecar: 1 };
        world.run(2);
        let count = world.cluster.status.as_ref().unwrap().connections.unwrap();
        assert_eq!((count.with_sidecar, count.without_sidecar), (reported, 3));
    }
}
