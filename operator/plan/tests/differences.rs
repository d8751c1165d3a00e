//! Tests of how the ring and the operator handle a replica whose data differs from its primary's.

use ringmaster_plan::{Step, plan};
use ringmaster_ring::{CheckResult, Command, Holder, REPAIRS_MAX, Rejection, Ring, Shard, ShardChange, ShardId};

use crate::world::World;

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];
const SHARD: ShardId = ShardId(0);

fn settled_world() -> World {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 2}").unwrap(), &NODES);
    world.settle(60);
    world
}

fn ring(world: &World) -> &Ring {
    world.ring.as_ref().unwrap()
}

fn shard(world: &World) -> &Shard {
    &ring(world).shards[&SHARD]
}

/// Records the result of a copy check for the newest in-sync replica.
fn record_check(world: &mut World, differs: bool) -> CheckResult {
    let Shard { in_sync, primary, epoch, .. } = shard(world);
    let replica = in_sync.iter().map(|(&member, &boot)| Holder { member, boot }).rfind(|it| it != primary).unwrap();
    let result = CheckResult { shard: SHARD, epoch: *epoch, replica, differs };
    assert!(ring(world).lacks_result(result));
    world.execute(&Step::Propose(Command::RecordCheck(result))).unwrap();
    assert!(!ring(world).lacks_result(result));
    result
}

fn differ_reason(world: &World) -> Option<String> {
    let conditions = plan(&world.observed(), world.now).status.conditions;
    conditions.into_iter().find(|condition| condition.type_ == "CopiesDiffer").map(|condition| condition.reason)
}

fn run_until(world: &mut World, is_done: impl Fn(&World) -> bool) {
    let is_reached = (0..400).any(|_| {
        world.turn(|| true);
        is_done(world)
    });
    assert!(is_reached, "{}", world.log.join("\n"));
}

#[test]
fn a_differing_replica_is_replaced_without_losing_a_copy_until_that_has_failed_too_often() {
    let mut world = settled_world();
    for _ in 0..REPAIRS_MAX {
        let replica = record_check(&mut world, true).replica;
        assert_eq!(differ_reason(&world).unwrap(), "ReplicaDiffers");
        world.settle(200);
        assert!(!shard(&world).has_in_sync(replica) && differ_reason(&world).is_none());
    }
    let replica = record_check(&mut world, true).replica;
    world.settle(200);
    assert!(shard(&world).has_in_sync(replica));
    assert_eq!((differ_reason(&world).unwrap().as_str(), world.fewest_copies), ("RepairsFailed", 2));
    record_check(&mut world, false);
    record_check(&mut world, true);
    assert_eq!(differ_reason(&world).unwrap(), "ReplicaDiffers");
}

#[test]
fn a_replacement_for_another_reason_keeps_the_count_of_repairs() {
    let mut world = settled_world();
    for _ in 0..REPAIRS_MAX {
        record_check(&mut world, true);
        world.settle(200);
    }
    let node = world.node_of(*shard(&world).in_sync.keys().last().unwrap()).unwrap().to_owned();
    world.cordon(&node, true);
    world.settle(200);
    record_check(&mut world, true);
    assert_eq!(differ_reason(&world).unwrap(), "RepairsFailed");
}

#[test]
fn without_room_a_differing_replica_stays_in_sync_and_keeps_its_mark_over_a_restart() {
    let mut world = settled_world();
    world.refuses_pods = true;
    let replica = record_check(&mut world, true).replica;
    (0..200).for_each(|_| drop(world.turn(|| true)));
    assert!(shard(&world).has_in_sync(replica));
    let member = &ring(&world).members[&replica.member];
    let mut presence = member.present.clone().unwrap();
    presence.boot.0 += 1_000;
    let restart = Command::Announce { member: replica.member, if_version: member.version, presence };
    assert!(ring(&world).apply(&restart).unwrap().differs(replica.member));
}

#[test]
fn a_differing_replica_gets_no_handover_but_is_kept_after_a_failover() {
    let mut world = settled_world();
    let result = record_check(&mut world, true);
    let to = result.replica;
    let change = |change| Command::on_shard(ring(&world), SHARD, change).unwrap();
    let refusal = ring(&world).apply(&change(ShardChange::Handover { to }));
    assert_eq!(refusal, Err(Rejection::CopyDiffers { member: to.member }));
    world.execute(&Step::Propose(change(ShardChange::Failover { to, drop_former: false }))).unwrap();
    assert!(matches!(ring(&world).apply(&Command::RecordCheck(result)), Err(Rejection::StaleEpoch { .. })));
    world.settle(200);
    assert_eq!((shard(&world).primary, differ_reason(&world).unwrap().as_str()), (to, "DifferingCopyServes"));
    record_check(&mut world, false);
    assert_eq!(differ_reason(&world), None);
}

#[test]
fn a_drain_ends_with_correct_copies_although_the_replica_and_the_spare_differ() {
    let mut world = settled_world();
    let primary = shard(&world).primary;
    let node = world.node_of(primary.member).unwrap().to_owned();
    world.cordon(&node, true);
    run_until(&mut world, |world| ring(world).spare_of(primary.member).is_some());
    let replica = record_check(&mut world, true).replica;
    run_until(&mut world, |world| shard(world).in_sync.len() == 3);
    let spare = record_check(&mut world, true);
    world.settle(300);
    assert!([primary, replica, spare.replica].iter().all(|copy| !shard(&world).has_in_sync(*copy)));
    assert_eq!((differ_reason(&world), world.fewest_copies), (None, 2));
}

#[test]
fn a_difference_between_a_canary_and_another_copy_aborts_the_rolling_update() {
    for canary_serves in [false, true] {
        let mut world = settled_world();
        let canary = ring(&world).next_serial;
        let primary = shard(&world).primary;
        world.cluster.spec = serde_yaml::from_str("{shards: 1, copies: 2, image: 'node:next'}").unwrap();
        run_until(&mut world, |world| {
            let shard = shard(world);
            shard.in_sync.contains_key(&canary) && (shard.primary != primary) == canary_serves
        });
        let result = record_check(&mut world, true);
        if canary_serves {
            world.execute(&Step::Propose(Command::RecordCheck(CheckResult { replica: primary, ..result }))).unwrap();
        }
        run_until(&mut world, |world| !shard(world).in_sync.contains_key(&canary) && differ_reason(world).is_none());
        assert_eq!(plan(&world.observed(), world.now).status.canary.unwrap().reason, "Differs");
    }
}

#[test]
fn a_replica_whose_repairs_failed_does_not_abort_a_later_rolling_update() {
    let mut world = settled_world();
    for _ in 0..=REPAIRS_MAX {
        record_check(&mut world, true);
        world.settle(200);
    }
    assert_eq!(differ_reason(&world).unwrap(), "RepairsFailed");
    let first_new = ring(&world).next_serial;
    world.cluster.spec = serde_yaml::from_str("{shards: 1, copies: 2, image: 'node:next'}").unwrap();
    run_until(&mut world, |world| shard(world).in_sync.keys().all(|copy| *copy >= first_new));
}
