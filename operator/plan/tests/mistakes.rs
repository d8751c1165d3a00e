//! Tests of administrators' mistakes, and of clusters without room for a spare. No data may be lost, and the cluster
//! must be able to make progress again.

use std::collections::BTreeSet;

use k8s_openapi::jiff::SignedDuration;
use proptest::prelude::*;
use ringmaster_plan::crd::OnNoRoom;
use ringmaster_plan::{Step, build, plan};
use ringmaster_ring::{BootId, MemberId, ShardId};

use crate::world::World;

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];
const PAIR: &str = "{shards: 1, copies: 2, maintenance: {canarySeconds: 3}}";

fn settled_on(nodes: &[(&str, &str)], spec: &str) -> World {
    let mut world = World::new(serde_yaml::from_str(spec).unwrap(), nodes);
    world.settle(100);
    world.run(12);
    world
}

fn members(world: &World) -> Vec<MemberId> {
    world.workloads.keys().copied().collect()
}

fn assert_intact(world: &World) {
    let log = world.log.join("\n");
    assert!(world.condition("DataLost").starts_with("False"), "{}\n{log}", world.condition("DataLost"));
    assert!(world.condition("Redundant").starts_with("True") && world.condition("Ready").starts_with("True"), "{log}");
    assert_eq!(world.rings_formed, 1, "{log}");
}

#[test]
fn a_scaled_and_an_orphaned_stateful_set_are_repaired_without_a_replacement() {
    let mut world = World::settled(PAIR);
    world.scale_stateful_set(MemberId(1), 2);
    world.orphan(MemberId(2));
    world.settle(5);
    assert!(world.workloads.values().all(|workload| workload.set.as_ref().is_some_and(|set| !set.is_scaled)));
    assert_eq!(members(&world), [1, 2, 3].map(MemberId));
    assert!(world.log.iter().any(|line| line.contains("change shards or copies in the CacheCluster")));
}

#[test]
fn all_pods_deleted_under_a_full_quota_keep_the_data() {
    for (shards, copies) in [(1, 2), (1, 3), (3, 2), (2, 2)] {
        let mut world = World::settled(&format!("{{shards: {shards}, copies: {copies}}}"));
        world.fill_quota();
        members(&world).into_iter().for_each(|id| world.delete_pod(id));
        world.run(20);
        assert!(world.condition("Progressing").contains("is killed at 2027-"), "{}", world.condition("Progressing"));
        assert_eq!(world.fewest_copies, copies, "a copy was given up before the quota had its time");
        world.settle(900);
        assert_intact(&world);
    }
}

#[test]
fn the_copy_with_the_longest_remaining_grace_period_is_not_stopped() {
    let mut world = World::settled(PAIR);
    world.fill_quota();
    world.delete_pod(MemberId(2));
    world.run(320);
    let now = world.now;
    world.workloads.get_mut(&MemberId(1)).unwrap().pod.as_mut().unwrap().delete_within(30, now);
    world.run(5);
    assert!(!world.log.iter().any(|line| line.contains("Stopping sessions-2")), "{}", world.log.join("\n"));
    world.settle(900);
    assert_intact(&world);
}

#[test]
fn one_deleted_pod_waits_for_its_spare_as_long_as_it_can() {
    let mut world = World::settled(PAIR);
    world.fill_quota();
    world.delete_pod(MemberId(2));
    world.run(500);
    world.quota = usize::MAX;
    world.settle(60);
    assert_eq!(world.fewest_copies, 2);
}

#[test]
fn a_rolling_update_without_room_waits_and_suggests_the_field_that_lets_it_finish() {
    for spec in [
        PAIR,
        "{shards: 3, copies: 2, maintenance: {canarySeconds: 3}}",
        "{shards: 1, copies: 2, storage: {type: Volume}, maintenance: {canarySeconds: 3}}",
    ] {
        let mut world = World::settled(spec);
        let before = members(&world);
        world.fill_quota();
        world.cluster.spec.image = "ringmaster-node:2".to_owned();
        world.run(100);
        assert!(world.condition("Progressing").contains("maintenance.onNoRoom: ReplaceInPlace"), "{spec}");
        assert_eq!(world.fewest_copies, 2);
        world.cluster.spec.maintenance.on_no_room = Some(OnNoRoom::ReplaceInPlace);
        world.settle(1_500);
        assert_intact(&world);
        assert_eq!((world.images(), world.fewest_copies), (BTreeSet::from(["ringmaster-node:2"]), 1));
        assert!(members(&world).iter().all(|id| !before.contains(id)));
    }
}

#[test]
fn a_primary_that_cannot_sync_its_spare_hands_over_first() {
    let mut world = World::settled(PAIR);
    let primary = world.ring.as_ref().unwrap().shards[&ShardId(0)].primary.member;
    world.blocks_syncs = Some(primary);
    world.delete_pod(primary);
    world.settle(60);
    assert!(!members(&world).contains(&primary) && world.fewest_copies == 2);
    assert_intact(&world);
}

#[test]
fn a_primary_whose_replica_stays_hands_over_before_its_spare_has_started() {
    let mut world = settled_on(&NODES, PAIR);
    let primary = world.ring.as_ref().unwrap().shards[&ShardId(0)].primary.member;
    let node = world.node_of(primary).unwrap().to_owned();
    world.fill_quota();
    world.cordon(&node, true);
    world.run(6);
    let ring = world.ring.as_ref().unwrap();
    assert!(ring.spare_of(primary).is_some_and(|(spare, _)| !ring.is_advertised(spare)));
    assert!(!ring.is_primary(primary) && ring.is_advertised(primary));
}

#[test]
fn a_bad_image_is_rolled_back_in_place() {
    let mut world = World::settled("{shards: 1, copies: 2, maintenance: {onNoRoom: ReplaceInPlace}}");
    world.fill_quota();
    world.cluster.spec.image = "bad".to_owned();
    world.run(500);
    assert_intact(&world);
    assert!(world.condition("Progressing").starts_with("False RollAborted"));
}

#[test]
fn full_nodes_are_drained_one_after_another_with_replacement_in_place() {
    let mut world = settled_on(&NODES[..3], "{shards: 1, copies: 2, maintenance: {onNoRoom: ReplaceInPlace}}");
    world.pods_per_node = 1;
    for (node, _) in &NODES[..3] {
        world.drain(node, 400);
        world.cordon(node, false);
        world.settle(900);
    }
    assert_intact(&world);
}

#[test]
fn a_spec_that_no_node_satisfies_costs_no_copy() {
    let mut world = World::settled("{shards: 1, copies: 2, maintenance: {onNoRoom: ReplaceInPlace}}");
    world.cluster.spec.placement.node_selector.insert("pool".to_owned(), "mistyped".to_owned());
    world.run(400);
    assert_eq!(world.fewest_copies, 2);
}

#[test]
fn a_new_priority_class_preempts_no_member() {
    for (before, after) in [("", "high"), ("low", ""), ("high", "low"), ("deleted", "high")] {
        let spec = format!("{{shards: 1, copies: 1, pod: {{priorityClassName: '{before}'}}}}");
        let mut world = settled_on(&NODES[..1], &spec);
        world.pods_per_node = 1;
        after.clone_into(&mut world.cluster.spec.pod.priority_class_name);
        world.run(700);
        assert!(world.condition("Progressing").contains("make room for one more pod"), "{before} to {after}");
        world.pods_per_node = 2;
        world.settle(100);
        assert_intact(&world);
        assert_eq!((world.preempted, members(&world).contains(&MemberId(1))), (0, false));
    }
}

#[test]
fn a_pair_that_lost_both_copies_starts_empty_although_its_witness_survives() {
    let mut world = World::settled(PAIR);
    [1, 2].into_iter().for_each(|id| world.kill_pod(MemberId(id)));
    world.run(3);
    assert!(world.condition("DataLost").starts_with("True"));
    assert!(!world.condition("Degraded").contains("--force"));
    world.run(5);
    // A witness that was the ring's leader still reports itself as the leader.
    let mut observed = world.observed();
    observed.statuses.values_mut().for_each(|status| status.ring_leader = Some(MemberId(3)));
    let later = plan(&observed, world.now + SignedDuration::from_secs(10));
    assert!(later.steps.iter().any(|planned| matches!(planned.step, Step::CreateIdentity(_))), "{:?}", later.steps);
    world.settle(150);
    assert!(world.condition("Ready").starts_with("True") && world.condition("DataLost").starts_with("True"));
    assert_eq!((world.rings_formed, world.workloads.len()), (2, 3));
}

#[test]
fn no_ring_starts_empty_while_a_copy_may_be_left_or_the_user_wants_to_wait() {
    let mut world = World::settled(PAIR);
    world.kill_pod(MemberId(1));
    let node = world.node_of(MemberId(2)).unwrap().to_owned();
    world.lose_node(&node);
    world.run(400);
    assert_eq!(world.rings_formed, 1);
    assert!(world.condition("DataLost").starts_with("False") && !world.condition("Degraded").contains("--force"));

    let mut world = World::settled("{shards: 1, copies: 2, consistency: {onDataLoss: Wait}}");
    [1, 2].into_iter().for_each(|id| world.kill_pod(MemberId(id)));
    world.run(400);
    assert_eq!(world.rings_formed, 1);
    assert!(world.condition("Progressing").starts_with("False EveryCopyLost"));
}

#[test]
fn a_new_cluster_adopts_the_volumes_of_a_deleted_one_and_so_does_the_next() {
    let mut world = World::settled("{shards: 2, copies: 2, storage: {type: Volume, sync: always}}");
    let before = members(&world);
    for _ in 0..2 {
        world.delete_and_adopt();
        world.settle(200);
        assert_intact(&world);
        assert_eq!(members(&world), before);
        assert!(world.storage.pvcs.values().flatten().all(|pvc| !pvc.is_retained && !pvc.deleting));
    }
}

#[test]
fn a_member_that_is_back_with_its_volume_is_not_replaced_before_it_has_announced_itself() {
    let world = World::settled("{shards: 1, copies: 2, storage: {type: Volume}}");
    for is_terminating in [false, true] {
        let mut observed = world.observed();
        observed.ring.as_mut().unwrap().members.get_mut(&MemberId(2)).unwrap().leaving = true;
        let status = observed.statuses.get_mut(&MemberId(2)).unwrap();
        (status.presence.boot, status.terminating) = (BootId(999), is_terminating);
        let steps = format!("{:?}", plan(&observed, world.now).steps);
        assert_eq!(steps.contains("Replacing sessions-2"), is_terminating, "{steps}");
    }
}

#[test]
fn a_cluster_with_fewer_shards_than_its_volumes_does_not_adopt_them() {
    let mut world = World::settled("{shards: 2, copies: 1, storage: {type: Volume}}");
    world.delete_and_adopt();
    world.cluster.spec.shards = 1;
    world.run(5);
    assert!(world.identity.is_none() && world.condition("Progressing").contains("shards: 2"));
}

#[test]
fn a_cluster_that_would_evict_the_data_of_a_store_does_not_adopt_its_volumes() {
    for (memory, adopts) in [
        ("{}", false),
        ("{max: 4Gi}", false),
        ("{policy: noeviction}", false),
        ("{max: 4Gi, policy: noeviction}", true),
    ] {
        let mut world = World::settled("{shards: 1, copies: 1, memory: {max: 4Gi, policy: noeviction}}");
        world.delete_and_adopt();
        world.cluster.spec.memory = serde_yaml::from_str(memory).unwrap();
        world.run(5);
        assert_eq!(world.identity.is_some(), adopts, "{memory}");
        assert_eq!(world.condition("Stalled").contains("may hold 4Gi"), !adopts, "{memory}");
    }
}

#[test]
fn a_cluster_that_finds_no_volumes_to_adopt_does_not_start_empty() {
    let spec = "{shards: 1, copies: 2, storage: {type: Volume}, adoptVolumesOf: 00000000-0000-4000-8000-000000000009}";
    let mut world = World::new(serde_yaml::from_str(spec).unwrap(), &NODES);
    world.environment.retained_volumes.insert("the-right-uid".to_owned(), 3);
    world.run(10);
    assert!(world.identity.is_none() && world.condition("Stalled").contains("`adoptVolumesOf: the-right-uid`"));
}

#[test]
fn a_recreated_cluster_does_not_start_empty_until_its_retained_volumes_are_deleted() {
    for consistency in ["{}", "{onDataLoss: ResumeStale}"] {
        let spec = format!("{{shards: 1, copies: 2, storage: {{type: Volume}}, consistency: {consistency}}}");
        let mut world = World::new(serde_yaml::from_str(&spec).unwrap(), &NODES);
        world.environment.retained_volumes.insert("former-uid".to_owned(), 3);
        world.run(10);
        let stalled = world.condition("Stalled");
        assert!(stalled.starts_with("True WouldStartEmpty"), "{stalled}");
        assert!(world.identity.is_none() && stalled.contains("`adoptVolumesOf: former-uid`"));
        world.environment.retained_volumes.clear();
        world.settle(100);
        assert_eq!(world.rings_formed, 1);
    }
}

#[test]
fn a_cluster_that_velero_restored_starts_empty_only_without_volumes_or_on_request() {
    for (fields, starts) in [
        ("storage: {type: Volume}", false),
        ("storage: {type: Volume}, restoreFrom: {url: 's3://bucket/sessions/first'}", true),
        ("storage: {type: Volume}, consistency: {onDataLoss: StartEmpty}", true),
        ("storage: {type: Memory}", true),
    ] {
        let spec = format!("{{shards: 1, copies: 2, {fields}}}");
        let mut world = World::new(serde_yaml::from_str(&spec).unwrap(), &NODES);
        world.cluster.metadata.labels = Some([("velero.io/restore-name".to_owned(), "monday".to_owned())].into());
        world.run(3);
        assert_eq!(world.identity.is_some(), starts, "{fields}");
    }
}

#[test]
fn a_deleted_bootstrap_record_does_not_lose_the_volumes() {
    let mut world = World::settled("{shards: 1, copies: 2, storage: {type: Volume, sync: always}}");
    members(&world).into_iter().for_each(|id| world.kill_pod(id));
    world.workloads.clear();
    world.bootstrap = None;
    world.settle(200);
    assert_intact(&world);
    assert_eq!(members(&world), [1, 2, 3].map(MemberId));
}

#[test]
fn pdbs_block_evictions_while_the_operator_creates_no_spares() {
    let mut world = World::settled("{shards: 1, copies: 2, maintenance: {onCordon: Ignore}}");
    let open = plan(&world.observed(), world.now);
    let (spec, targets) = open.desired.as_ref().unwrap();
    let closed = build::pdbs(spec, targets)
        .into_iter()
        .map(|it| build::block_evictions_patch(&it, world.ring.as_ref().unwrap()));
    assert_eq!(closed.map(|patch| patch.unwrap()["spec"]["minAvailable"].clone()).collect::<Vec<_>>(), [2, 1]);
    world.cluster.spec.maintenance.paused = true;
    let paused = plan(&world.observed(), world.now);
    (world.cluster.spec.maintenance.paused, world.cluster.spec.copies) = (false, 0);
    let refused = plan(&world.observed(), world.now);
    world.cluster.status = None;
    let unusable = plan(&world.observed(), world.now);
    assert_eq!([open, paused, refused, unusable].map(|plan| plan.blocks_evictions), [false, true, false, true]);
}

/// An action of a careless administrator.
#[derive(Clone, Debug)]
enum Mistake {
    Scale(usize, u8),
    Orphan(usize),
    DeletePod(usize),
    DeleteShard(u16),
    DeleteAllPods,
    FillQuota,
    PriorityClass(&'static str),
    Image(u8),
    AllowInPlace,
    WipeStatus,
    /// An edit that the operator refuses, or its correction.
    Typo(bool),
    /// A label that the API server refuses: at once, or only once the spec was accepted.
    ForbiddenLabel {
        is_late: bool,
    },
    Pause(bool),
    Wait(u8),
}

fn mistake() -> impl Strategy<Value = Mistake> {
    prop_oneof![
        (0..12_usize, 0..3_u8).prop_map(|(nth, replicas)| Mistake::Scale(nth, replicas)),
        (0..12_usize).prop_map(Mistake::Orphan),
        (0..12_usize).prop_map(Mistake::DeletePod),
        (0..2_u16).prop_map(Mistake::DeleteShard),
        Just(Mistake::DeleteAllPods),
        Just(Mistake::FillQuota),
        Just(Mistake::AllowInPlace),
        (1..60_u8).prop_map(Mistake::Wait),
    ]
    .boxed()
    .prop_union(spec_mistake().boxed())
}

/// The mistakes that leave the members and their room alone.
fn spec_mistake() -> impl Strategy<Value = Mistake> {
    prop_oneof![
        prop::sample::select(&["", "low", "high"][..]).prop_map(Mistake::PriorityClass),
        (1..3_u8).prop_map(Mistake::Image),
        Just(Mistake::WipeStatus),
        prop::bool::weighted(0.8).prop_map(Mistake::Typo),
        any::<bool>().prop_map(|is_late| Mistake::ForbiddenLabel { is_late }),
        any::<bool>().prop_map(Mistake::Pause),
        (1..60_u8).prop_map(Mistake::Wait),
    ]
}

fn apply_mistake(world: &mut World, mistake: &Mistake) {
    let all = members(world);
    let nth = |nth: &usize| all[nth % all.len()];
    match mistake {
        Mistake::Scale(member, replicas) => world.scale_stateful_set(nth(member), *replicas),
        Mistake::Orphan(member) => world.orphan(nth(member)),
        Mistake::DeletePod(member) => world.delete_pod(nth(member)),
        Mistake::DeleteShard(shard) => {
            let of_shard = all.iter().filter(|id| world.workloads[id].shard == Some(ShardId(*shard)));
            of_shard.copied().collect::<Vec<_>>().into_iter().for_each(|id| world.delete_pod(id));
        }
        Mistake::DeleteAllPods => all.iter().for_each(|id| world.delete_pod(*id)),
        Mistake::FillQuota => {
            world.quota = world.ring.as_ref().unwrap().members.values().filter(|it| it.replaces.is_none()).count()
        }
        Mistake::PriorityClass(class) => (*class).clone_into(&mut world.cluster.spec.pod.priority_class_name),
        Mistake::Image(version) => world.cluster.spec.image = format!("ringmaster-node:{version}"),
        Mistake::AllowInPlace => world.cluster.spec.maintenance.on_no_room = Some(OnNoRoom::ReplaceInPlace),
        Mistake::WipeStatus => world.cluster.status = None,
        Mistake::Typo(is_made) => {
            let window = "{from: '02:00', hours: 1, timeZone: CEST}";
            world.cluster.spec.maintenance.window = is_made.then(|| serde_yaml::from_str(window).unwrap());
        }
        Mistake::ForbiddenLabel { is_late } => {
            world.cluster.spec.pod.labels.insert("team".to_owned(), "shop".to_owned());
            world.run((*is_late).into());
            world.forbidden_labels.insert("team".to_owned());
        }
        Mistake::Pause(is_paused) => world.cluster.spec.maintenance.paused = *is_paused,
        Mistake::Wait(turns) => world.run((*turns).into()),
    }
}

/// Runs a turn, and checks that its status claims no more than the members have reported.
fn truthful_turn(world: &mut World) -> bool {
    let observed = world.observed();
    let planned = world.turn(|| true);
    let shards = || observed.ring.iter().flat_map(|ring| ring.shards.values());
    let has_pod = |id: &&MemberId| observed.workloads.get(id).is_some_and(|workload| workload.pod.is_some());
    let fewest = shards().map(|shard| shard.in_sync.keys().filter(has_pod).count()).min().unwrap_or(0);
    let serving = observed.statuses.values().filter(|status| status.serves).count();
    let copies = &planned.status.copies;
    let status = &planned.status;
    assert!(copies.fewest as usize <= fewest && status.shards.serving as usize <= serving, "{status:#?}");
    assert!(!world.condition("Redundant").starts_with("True") || fewest >= copies.wanted as usize, "{status:#?}");
    assert!(!world.condition("Ready").starts_with("True") || serving >= shards().count().max(1), "{status:#?}");
    planned.busy
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 8, ..ProptestConfig::with_cases(ProptestConfig::default().cases / 8 / crate::SEARCH_DIVISOR) })]

    /// The quota stays full until every pod's grace period has expired.
    #[test]
    fn a_careless_administrator_loses_no_data(
        (shards, copies) in prop::sample::select(&[(1, 2), (1, 3), (2, 2)][..]),
        mistakes in prop::collection::vec(mistake(), 1..9),
    ) {
        let mut world = World::settled(&format!("{{shards: {shards}, copies: {copies}, maintenance: {{canarySeconds: 3}}}}"));
        mistakes.iter().for_each(|mistake| apply_mistake(&mut world, mistake));
        world.cluster.spec.maintenance.paused = false;
        (0..650).take_while(|_| truthful_turn(&mut world)).count();
        world.quota = usize::MAX;
        world.forbidden_labels.clear();
        world.settle(1_500);
        assert_intact(&world);
        prop_assert!(world.workloads.values().all(|workload| workload.set.as_ref().is_some_and(|set| !set.is_scaled)));
    }

    #[test]
    fn a_lost_copy_is_replaced_and_a_drain_ends_whatever_the_spec_says(
        (shards, copies) in prop::sample::select(&[(1, 2), (1, 3), (2, 2)][..]),
        mistakes in prop::collection::vec(spec_mistake(), 1..6),
        is_lost in any::<bool>(),
        nth in 0..12_usize,
    ) {
        let mut world = World::settled(&format!("{{shards: {shards}, copies: {copies}, maintenance: {{canarySeconds: 3}}}}"));
        mistakes.iter().for_each(|mistake| apply_mistake(&mut world, mistake));
        let node = NODES[nth % NODES.len()].0;
        // The ring must keep its majority.
        let holds_one = world.members_on(node).len() == 1 && world.cluster.status.as_ref().is_some_and(|it| it.replacing.is_empty());
        if is_lost && holds_one { world.lose_node(node) } else { world.cordon(node, true) }
        let is_done = (0..700).any(|_| {
            truthful_turn(&mut world);
            let ring = world.ring.as_ref().unwrap();
            let has_left = world.members_on(node).iter().all(|id| ring.members.get(id).is_none_or(|it| !it.is_active()));
            has_left && world.condition("Redundant").starts_with("True") || world.cluster.spec.maintenance.paused
        });
        prop_assert!(is_done, "{:#?}\n{}", world.cluster.status, world.log.join("\n"));
        prop_assert_eq!(world.cluster.spec.maintenance.paused, world.condition("Progressing").starts_with("False Paused"));
        prop_assert!(world.condition("DataLost").starts_with("False"));
    }
}
