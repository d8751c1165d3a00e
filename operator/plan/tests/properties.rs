//! Property tests of the planner, with random maintenance, operator crashes and incomplete observations.

use crate::world::World;
use proptest::prelude::*;
use ringmaster_plan::crd::CacheClusterSpec;
use ringmaster_plan::{Observed, Step, plan};
use ringmaster_ring::{Command, MemberId, Shard, SlotRange};

const NODES: [(&str, &str); 5] =
    [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3"), ("node5", "zone-1")];

/// An administrator's action during planned maintenance.
#[derive(Clone, Debug)]
enum Action {
    Cordon(usize),
    Uncordon(usize),
    DeletePod(usize),
    Image(u8),
    Surge(u8),
    Shards(u8),
    Wait(u8),
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        (0..NODES.len()).prop_map(Action::Cordon),
        (0..NODES.len()).prop_map(Action::Uncordon),
        (0..12_usize).prop_map(Action::DeletePod),
        (1..4_u8).prop_map(Action::Image),
        (1..4_u8).prop_map(Action::Surge),
        (1..5_u8).prop_map(Action::Shards),
        (1..15_u8).prop_map(Action::Wait),
    ]
}

fn spec(shards: i32, copies: i32) -> CacheClusterSpec {
    serde_yaml::from_str(&format!("{{shards: {shards}, copies: {copies}, maintenance: {{canarySeconds: 3}}}}")).unwrap()
}

fn shape() -> impl Strategy<Value = (i32, i32)> {
    prop_oneof![Just((1, 2)), Just((1, 3)), Just((2, 2)), Just((3, 1)), Just((3, 2))]
}

fn settled_world(shards: i32, copies: i32) -> World {
    let mut world = World::new(spec(shards, copies), &NODES);
    world.settle(100);
    world
}

fn perform(world: &mut World, action: &Action, mut should_execute: impl FnMut() -> bool) {
    match action {
        Action::Cordon(node) => world.cordon(NODES[*node].0, true),
        Action::Uncordon(node) => world.cordon(NODES[*node].0, false),
        Action::DeletePod(nth) => {
            // Only `cases/spare_asked_to_end.yaml` deletes the pod of a spare. If the spare already holds its member's
            // vote, the replacement waits for the spare's grace period to expire, which this test does not model.
            let ring = world.ring.as_ref().unwrap();
            let is_spare = |id: &MemberId| ring.members.get(id).is_some_and(|member| member.replaces.is_some());
            let ids: Vec<MemberId> = world.workloads.keys().copied().filter(|id| !is_spare(id)).collect();
            if let Some(id) = ids.get(nth % ids.len().max(1)) {
                world.delete_pod(*id);
            }
        }
        Action::Image(version) => world.cluster.spec.image = format!("ringmaster-node:{version}"),
        Action::Surge(surge) => world.cluster.spec.maintenance.max_surge = Some(i32::from(*surge)),
        Action::Shards(shards) => world.cluster.spec.shards = i32::from(*shards),
        Action::Wait(turns) => (0..*turns).for_each(|_| drop(world.turn(&mut should_execute))),
    }
}

fn uncordon_and_settle(world: &mut World) {
    NODES.iter().for_each(|(node, _)| world.cordon(node, false));
    world.settle(900);
}

fn check_final_state(world: &World, copies: i32) -> Result<(), TestCaseError> {
    prop_assert!(world.fewest_copies >= copies as usize, "{} copies\n{}", world.fewest_copies, world.log.join("\n"));
    prop_assert_eq!(world.rings_formed, 1);
    let ring = world.ring.as_ref().unwrap();
    prop_assert!(ring.shards.values().all(|shard| shard.losses == 0), "data lost\n{}", world.log.join("\n"));
    let shards = world.cluster.spec.shards;
    prop_assert_eq!(ring.shards.len(), shards as usize, "{}", world.log.join("\n"));
    prop_assert!(ring.moves.is_empty() && ring.check().is_ok());
    let slots = |shard: &Shard| shard.slots.iter().map(SlotRange::count).sum::<usize>();
    let least = ring.shards.values().map(slots).min();
    let most = ring.shards.values().map(slots).max();
    prop_assert!(most.unwrap() - least.unwrap() <= 1, "{:?}", ring.shards);
    let data = ring.members.values().filter(|member| member.shard.is_some()).count();
    prop_assert_eq!(data, (shards * copies) as usize, "{}", world.log.join("\n"));
    prop_assert!(ring.members.values().all(|member| member.is_active()));
    prop_assert_eq!(world.workloads.len(), ring.members.len());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64 / crate::SEARCH_DIVISOR, ..ProptestConfig::default() })]

    /// Runs any planned maintenance in any order, while the operator dies between any two steps and sometimes loses its
    /// status. No copy is ever missing, and the cluster finally matches its spec.
    #[test]
    fn planned_maintenance_keeps_every_copy_and_finishes(
        (shards, copies) in shape(),
        actions in prop::collection::vec(any_action(), 0..12),
        mut coin_flips in prop::collection::vec(any::<bool>(), 1..200),
        wiped_after in prop::collection::btree_set(0..250_u32, 0..6),
    ) {
        let mut world = settled_world(shards, copies);
        world.wipe_status_after = wiped_after;
        for action in &actions {
            perform(&mut world, action, || {
                coin_flips.rotate_left(1);
                coin_flips[0]
            });
        }
        uncordon_and_settle(&mut world);
        check_final_state(&world, copies)?;
    }

    /// Two operators act on the same cluster, and one of them on an observation that is several turns old.
    #[test]
    fn a_second_operator_with_a_stale_observation_does_no_harm(
        (shards, copies) in shape(),
        actions in prop::collection::vec(any_action(), 0..8),
        age in 0..6_usize,
    ) {
        let mut world = settled_world(shards, copies);
        let mut observations: Vec<Observed> = Vec::new();
        for action in actions.iter().chain([&Action::Wait(12)]) {
            perform(&mut world, action, || true);
            observations.push(world.observed());
            let old = &observations[observations.len().saturating_sub(age + 1)];
            for planned in plan(old, world.now).steps {
                // A stale step may be rejected: a serial is assigned only if the proposal expects that serial. A stale
                // step may also recreate the StatefulSet of a member that the ring has removed.
                let _refused = world.execute(&planned.step);
            }
            world.turn(|| true);
        }
        uncordon_and_settle(&mut world);
        check_final_state(&world, copies)?;
    }

    /// Whatever the observation lacks, `plan` returns a plan, and the same one each time.
    #[test]
    fn planning_never_panics_and_is_deterministic(
        (shards, copies) in shape(),
        actions in prop::collection::vec(any_action(), 0..6),
        missing in prop::collection::vec(any::<bool>(), 40),
        number in any::<i32>(),
        text in "\\PC{0,12}",
    ) {
        let mut world = settled_world(shards, copies);
        actions.iter().for_each(|action| perform(&mut world, action, || true));
        let mut observed = world.observed();
        let mut holes = missing.iter().copied();
        let mut is_missing = || holes.next().unwrap_or(false);
        if is_missing() { observed.ring = None; }
        if is_missing() { observed.identity = None; }
        if is_missing() { observed.bootstrap = None; }
        if is_missing() { observed.cluster.status = None; }
        if is_missing() { observed.cluster.metadata.uid = None; }
        if is_missing() { observed.cluster.spec.shards = number; }
        if is_missing() { observed.cluster.spec.copies = number; }
        if is_missing() { observed.cluster.spec.memory.max = text.as_str().into(); }
        if is_missing() { observed.cluster.metadata.name = Some(text); }
        observed.workloads.retain(|_, _| !is_missing());
        observed.statuses.retain(|_, _| !is_missing());
        std::sync::Arc::make_mut(&mut observed.nodes).retain(|_, _| !is_missing());
        prop_assert_eq!(plan(&observed, world.now), plan(&observed, world.now));
    }

    /// A settled cluster is left alone: the plan has no steps, and the status does not change.
    #[test]
    fn a_settled_cluster_stays_as_it_is((shards, copies) in shape()) {
        let mut world = settled_world(shards, copies);
        // The last votes move without the operator, and each such change creates a new version of the ring.
        (0..5).for_each(|_| drop(world.turn(|| true)));
        let status = world.cluster.status.clone();
        for _ in 0..5 {
            let plan = world.turn(|| true);
            prop_assert!(plan.steps.is_empty() && !plan.busy);
            prop_assert_eq!(Some(plan.status), status.clone());
        }
    }

    /// Members that hold data are deleted only after the ring has retired them.
    #[test]
    fn nothing_is_deleted_that_the_ring_has_not_retired(
        (shards, copies) in shape(),
        actions in prop::collection::vec(any_action(), 0..12),
    ) {
        let mut world = settled_world(shards, copies);
        for action in &actions {
            perform(&mut world, action, || true);
            for planned in plan(&world.observed(), world.now).steps {
                let ring = world.ring.as_ref().unwrap();
                match planned.step {
                    Step::DeleteMember { member, .. } => {
                        prop_assert!(ring.members.get(&member).is_none_or(|member| !member.is_active()));
                    }
                    Step::Propose(Command::Retire { member, .. }) => {
                        let shard = ring.shard_of_member(member).map(|(_, shard)| shard);
                        prop_assert!(shard.is_none_or(|shard| shard.primary.member != member));
                    }
                    _ => {}
                }
            }
        }
    }
}
