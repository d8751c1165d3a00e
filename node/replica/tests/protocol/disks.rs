//! Tests of shards with disks: random schedules with power cuts and disk failures, and a scripted failure for each
//! disabled rule.
//!
//! Members 0 and 1 hold the first shard, 0 serves it, and a witness leads the ring.

use ringmaster_replica::*;
use ringmaster_ring::SyncMode::{Always, EverySecond};
use ringmaster_ring::*;

use crate::protocol::moves::{clients, move_some};
use crate::protocol::random::{SLICE_MS, SLICES, check_run, fault, operate, pick_fault_profile, seeds};
use crate::protocol::rng::Rng;
use crate::protocol::scripted::{run_until_serves, trace_of};
use crate::protocol::world::{Envelope, FilterAction, MS, Packet, Setup, World, slots_of};

// --- random schedules ---

/// Every data member loses power at almost the same moment, and restarts after a random delay.
fn cut_power(world: &mut World, back_ms_max: u64) {
    for index in 0..world.nodes.len() {
        if world.nodes[index].alive && world.nodes[index].shard.is_some() {
            let back_ms = world.rng.between(1, back_ms_max);
            world.power_off(index, back_ms * MS);
            let moment = world.rng.below(3);
            world.run_ms(moment);
        }
    }
}

fn disk_fault(world: &mut World, per_mille: u64) {
    let victim = world.rng.below(world.nodes.len() as u64) as usize;
    if world.rng.per_mille(per_mille) {
        world.stop_disk(victim, true);
    }
    if world.rng.per_mille(80) {
        world.stop_disk(victim, false);
    }
    if !world.nodes[victim].alive && world.rng.per_mille(per_mille) {
        world.lose_disk(victim);
    }
    if !world.nodes[victim].alive && world.rng.per_mille(30) {
        world.commit(&Command::Gone(world.holder(victim)));
    }
    if world.rng.per_mille(per_mille / 2) && world.nodes[victim].alive && world.nodes[victim].shard.is_some() {
        world.input(victim, Input::Leave);
    }
}

/// One run with power cuts, also during recoveries, in addition to all other faults.
fn faulty(seed: u64, modes: &[SyncMode]) -> World {
    let mut choice = Rng::new(seed ^ 0xD15C);
    let shards = choice.between(1, 2) as u16;
    let copies = choice.between(1, 2);
    let data = choice.between(copies, 3) as usize;
    let setup =
        Setup { shards, data, copies: copies as u16, witnesses: 2, drift_ppm: 20_000, failover_after_ms: 150, seed };
    let mut world = World::of_seed(&setup, modes);
    world.sync_ms_max = choice.between(1, 30);
    let (fault_rate, crashes) = pick_fault_profile(&mut world, &mut choice);
    let cuts = choice.between(3, 15);
    let disk_faults = choice.below(2) * choice.between(2, 20);
    for _ in 0..2 * SLICES {
        if world.violation.is_some() {
            return world;
        }
        fault(&mut world, fault_rate / 3, crashes / 2);
        disk_fault(&mut world, disk_faults);
        if world.rng.per_mille(cuts) {
            cut_power(&mut world, 400);
        }
        if shards > 1 {
            move_some(&mut world, 40);
        }
        (0..shards).for_each(|shard| operate(&mut world, ShardId(shard), 15));
        clients(&mut world);
        world.run_ms(SLICE_MS);
    }
    (0..world.nodes.len()).for_each(|index| world.stop_disk(index, false));
    // Let pauses end first: a pause delays a restart, and a member that is not running cannot become the leader.
    world.run_ms(1_000);
    world
}

/// Returns how many recoveries there were, and how many of them may have lost writes.
fn run_seeds(modes: &[SyncMode], test: &str) -> (usize, usize) {
    let mut acknowledged = 0;
    let mut recoveries = 0;
    let mut inexact = 0;
    for seed in seeds(SEEDS) {
        let mut world = faulty(seed, modes);
        check_run(seed, &mut world, test);
        acknowledged += world.ledger.acknowledged;
        recoveries += world.recoveries;
        inexact += world.ring().shards.values().map(|shard| shard.disks.tails_lost as usize).sum::<usize>();
    }
    println!("{acknowledged} writes, {recoveries} recoveries, {inexact} of them not complete");
    let runs = seeds(SEEDS).count();
    assert!(runs < SEEDS as usize || (recoveries > runs && acknowledged > 20 * runs), "the runs show little");
    (recoveries, inexact)
}

const SEEDS: u64 = 60;

#[test]
fn with_sync_always_no_power_cut_loses_a_write() {
    let (recoveries, inexact) = run_seeds(&[Always], "with_sync_always");
    assert!(inexact <= recoveries / 10, "only a disk that has not named its process as complete yet is not");
}

#[test]
fn with_sync_every_second_a_power_cut_loses_two_seconds_at_most() {
    run_seeds(&[EverySecond], "with_sync_every_second");
}

#[test]
fn with_members_of_both_modes_each_disk_keeps_its_promise() {
    run_seeds(&[Always, EverySecond, EverySecond], "both_modes");
}

// --- scripted schedules ---

struct Script {
    rule: Rule,
    sync: SyncMode,
    fails_by: &'static str,
    run: fn(&mut World),
}

const LOST: &str = "lost write";
const SCRIPTS: &[Script] = &[
    Script { rule: Rule::DiskNamesBoot, sync: Always, fails_by: LOST, run: removed_replica_is_back_first },
    Script { rule: Rule::DiskStandsInSet, sync: Always, fails_by: LOST, run: power_is_cut_in_mid_recovery },
    Script { rule: Rule::AcksFollowSync, sync: Always, fails_by: LOST, run: |world| slow_disk_is_left(world, 1, 0) },
    Script { rule: Rule::CommitFollowsSync, sync: Always, fails_by: LOST, run: |world| slow_disk_is_left(world, 0, 1) },
    Script { rule: Rule::AdditionNeedsDisk, sync: EverySecond, fails_by: LOST, run: spare_has_no_snapshot },
    Script {
        rule: Rule::SyncNamesLineage,
        sync: EverySecond,
        fails_by: LOST,
        run: sync_of_a_dropped_tail_is_reported_late,
    },
    Script { rule: Rule::RecoveryWaitsForAll, sync: EverySecond, fails_by: LOST, run: primary_is_only_cut_off },
    Script { rule: Rule::RecoveryTakesGreatest, sync: EverySecond, fails_by: LOST, run: disk_of_primary_is_behind },
    Script { rule: Rule::DisksRaiseVersion, sync: Always, fails_by: LOST, run: disk_comes_as_the_shard_is_given_up },
    Script { rule: Rule::EmptyVoidsDisks, sync: EverySecond, fails_by: "write 0 is back", run: cut_after_empty_start },
    Script { rule: Rule::TakeNeedsDisks, sync: EverySecond, fails_by: LOST, run: power_is_cut_after_a_take },
];

#[test]
fn each_dropped_rule_of_disks_fails_and_no_schedule_fails_with_all_rules() {
    for rule in Rule::OF_DISKS {
        let script = SCRIPTS.iter().find(|script| script.rule == rule);
        let script = script.unwrap_or_else(|| panic!("{rule:?} has no schedule"));
        let play = || {
            let mut world = settled_world(if rule == Rule::TakeNeedsDisks { 2 } else { 1 }, script.sync);
            (script.run)(&mut world);
            world
        };
        let with = play();
        assert_eq!(with.violation, None, "{rule:?} holds, and yet:\n{}", trace_of(&with));
        let without = Mutations::only(rule).during(play);
        let failure = without.violation.clone().unwrap_or_default();
        assert!(failure.starts_with(script.fails_by), "without {rule:?}: {failure:?}\n{}", trace_of(&without));
    }
}

fn settled_world(shards: u16, sync: SyncMode) -> World {
    let setup = Setup { shards, data: 2, copies: 2, witnesses: 2, drift_ppm: 1_000, failover_after_ms: 150, seed: 1 };
    let mut world = World::with_disks(&setup, &[sync]);
    configure(&mut world, |settings| settings.disk_wait_s = Some(1));
    world.run_ms(500);
    acknowledged_write(&mut world, 0);
    world.run_ms(3_500);
    world
}

fn configure(world: &mut World, change: impl FnOnce(&mut Settings)) {
    let if_version = world.ring().settings_version;
    let mut settings = world.ring().settings.clone();
    change(&mut settings);
    assert!(world.commit(&Command::Configure { if_version, settings }));
}

fn acknowledged_write(world: &mut World, at: usize) {
    acknowledged_write_within(world, at, 50);
}

fn acknowledged_write_within(world: &mut World, at: usize, ms: u64) {
    let before = world.ledger.acknowledged;
    world.write(at);
    world.run_ms(ms);
    assert_eq!(world.ledger.acknowledged, before + 1, "{}", trace_of(world));
}

fn stores(index: usize) -> impl Fn(&Envelope) -> bool + 'static {
    move |e| e.to == index && matches!(e.packet, Packet::Stored(_))
}

fn recovery_proposals(e: &Envelope) -> bool {
    let Packet::Propose { command: Command::Shard { change, .. }, .. } = &e.packet else { return false };
    matches!(change, ShardChange::Recover { .. } | ShardChange::StartEmpty { .. })
}

/// Cuts the power of `members`, and destroys the disks of the first `lost` of them. All of them restart.
fn cut(world: &mut World, members: &[usize], lost: usize) {
    members.iter().for_each(|index| world.power_off(*index, 100 * MS));
    members[..lost].iter().for_each(|index| world.lose_disk(*index));
    world.lose_held();
    world.run_ms(3_000);
}

fn remove_permanently(world: &mut World, index: usize) {
    world.crash(index, false, None);
    assert!(world.commit(&Command::Gone(world.holder(index))));
}

fn removed_replica_is_back_first(world: &mut World) {
    world.power_off(1, 2_500 * MS);
    world.run_ms(2_000);
    acknowledged_write(world, 0);
    // Longer than the leader waits for this member's long lease before it recovers from the other member's disk.
    world.power_off(0, 97_000 * MS);
    world.run_ms(99_000);
}

fn power_is_cut_in_mid_recovery(world: &mut World) {
    world.filter(FilterAction::Hold, recovery_proposals);
    [0, 1].into_iter().for_each(|index| world.power_off(index, 100 * MS));
    world.run_ms(1_000);
    cut(world, &[0, 1], 0);
}

fn slow_disk_is_left(world: &mut World, slow: usize, other: usize) {
    world.filter(FilterAction::Hold, stores(slow));
    // The sync of the first write is in progress, and may survive the power cut.
    world.write(0);
    world.run_ms(20);
    world.write(0);
    world.run_ms(100);
    cut(world, &[other, slow], 1);
}

fn spare_has_no_snapshot(world: &mut World) {
    world.trim(0, 0);
    let spare = world.reserve().unwrap();
    world.filter(FilterAction::Hold, move |e| {
        e.to == spare && matches!(&e.packet, Packet::Stored(step) if !step.deletes())
    });
    world.run_ms(1_000);
    cut(world, &[0, 1, spare], 2);
}

fn sync_of_a_dropped_tail_is_reported_late(world: &mut World) {
    world.isolate(0);
    world.write(0);
    world.filter(FilterAction::Hold, |e| e.to == 0 && matches!(e.packet, Packet::Synced { .. }));
    run_until_serves(world, 1);
    world.run_ms(1_500);
    world.filter(FilterAction::Hold, |e| {
        e.to == 0 && matches!(&e.packet, Packet::Stored(step) if step.is_after_full_sync())
    });
    world.heal();
    world.gossip();
    world.run_ms(500);
    world.release_where(|e| matches!(e.packet, Packet::Synced { .. }));
    world.run_ms(500);
    cut(world, &[1, 0], 1);
}

/// Makes a member's disk hang, so that it lacks a write that is several seconds old.
fn leave_behind(world: &mut World, index: usize) {
    world.filter(FilterAction::Hold, stores(index));
    world.run_ms(1_200);
    acknowledged_write(world, 0);
    world.run_ms(3_500);
}

fn primary_is_only_cut_off(world: &mut World) {
    leave_behind(world, 1);
    world.isolate(0);
    cut(world, &[1], 0);
}

fn disk_of_primary_is_behind(world: &mut World) {
    leave_behind(world, 0);
    cut(world, &[0, 1], 0);
}

fn disk_comes_as_the_shard_is_given_up(world: &mut World) {
    world.filter(FilterAction::Hold, recovery_proposals);
    world.power_off(0, 100 * MS);
    world.lose_disk(0);
    world.power_off(1, 3_000 * MS);
    assert!(world.commit(&Command::Gone(world.holder(1))));
    world.run_ms(3_500);
    world.release_held();
    world.run_ms(1_000);
}

fn cut_after_empty_start(world: &mut World) {
    world.power_off(1, 2_500 * MS);
    world.run_ms(2_000);
    remove_permanently(world, 0);
    world.filter(FilterAction::Hold, |e| matches!(&e.packet, Packet::Stored(step) if step.deletes()));
    // The leader first outwaits member 0's long lease.
    world.run_ms(93_000);
    assert_eq!((world.serving(), world.shard().losses), (vec![1], 1), "{}", trace_of(world));
    cut(world, &[1], 0);
}

fn power_is_cut_after_a_take(world: &mut World) {
    world.write_to(0, 1);
    world.run_ms(3_500);
    world.filter(FilterAction::Hold, stores(2));
    world.filter(FilterAction::Hold, stores(3));
    world.run_ms(1_100);
    assert!(world.commit(&Command::MoveSlots { slots: slots_of(1), from: ShardId(0), to: ShardId(1) }));
    world.run_ms(500);
    cut(world, &[0, 1, 2, 3], 0);
}

// --- other guarantees to users ---

fn recovery(world: &World) -> (Option<bool>, u32, u32) {
    assert_eq!(world.violation, None, "{}", trace_of(world));
    let shard = world.shard();
    (shard.disks.recovery.map(|recovery| recovery.is_complete), shard.disks.tails_lost, shard.losses)
}

#[test]
fn the_ring_says_whether_a_recovery_may_have_lost_writes() {
    for (sync, expected) in [(Always, (Some(true), 0, 0)), (EverySecond, (Some(false), 1, 0))] {
        let mut world = settled_world(1, sync);
        cut(&mut world, &[0, 1], 0);
        assert_eq!((recovery(&world), world.shard().in_sync.len()), (expected, 2));
    }
}

#[test]
fn one_complete_disk_is_enough_although_the_other_member_is_not_proven_gone() {
    let mut world = settled_world(1, Always);
    world.power_off(0, 60_000 * MS);
    cut(&mut world, &[1], 0);
    assert_eq!(recovery(&world), (None, 0, 0), "the other disk may go further, and gets some seconds to appear");
    world.run_ms(5_000);
    assert_eq!((recovery(&world), world.serving()), ((Some(true), 0, 0), vec![1]));
}

#[test]
fn a_shard_waits_for_a_disk_that_may_return_but_no_longer_than_configured() {
    let mut world = settled_world(1, EverySecond);
    configure(&mut world, |settings| settings.disk_wait_s = Some(5));
    remove_permanently(&mut world, 0);
    cut(&mut world, &[1], 0);
    let outlook = world.ring().recovery_outlook(ShardId(0));
    assert!(matches!(outlook, Some(RecoveryOutlook::AwaitsDisks { best: Some(_), .. })), "{outlook:?}");
    world.run_ms(3_000);
    assert_eq!((recovery(&world), world.serving()), ((Some(false), 1, 0), vec![1]));
}

#[test]
fn a_disk_that_is_full_outlasts_two_power_cuts() {
    let mut world = settled_world(1, EverySecond);
    [0, 1].into_iter().for_each(|index| world.stop_disk(index, true));
    cut(&mut world, &[0, 1], 0);
    cut(&mut world, &[0, 1], 0);
    assert_eq!(recovery(&world), (Some(false), 2, 0));
    assert_eq!(world.ledger.observed.count(), 1);
}

#[test]
fn copies_that_are_all_terminating_lose_nothing_when_they_are_killed() {
    let mut world = settled_world(1, EverySecond);
    [0, 1].into_iter().for_each(|index| world.input(index, Input::Leave));
    world.run_ms(200);
    acknowledged_write(&mut world, 0);
    cut(&mut world, &[0, 1], 0);
    assert_eq!(recovery(&world), (Some(true), 0, 0));
}

#[test]
fn with_sync_always_a_copy_whose_disk_is_slow_or_stopped_leaves_the_set() {
    for (index, is_slow) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut world = settled_world(1, Always);
        match is_slow {
            true => world.filter(FilterAction::Hold, stores(index)),
            false => world.stop_disk(index, true),
        }
        world.write(0);
        world.run_ms(3_000);
        let other = 1 - index;
        assert_eq!((world.serving(), world.shard().in_sync.len()), (vec![other], 1), "{}", trace_of(&world));
        assert_eq!((world.unanswered(), world.ledger.acknowledged), (0, 2));
        world.release_held();
        world.stop_disk(index, false);
        world.run_ms(2_000);
        assert_eq!((world.violation.clone(), world.shard().in_sync.len()), (None, 2));
    }
}

#[test]
fn with_all_disks_full_clients_only_read_and_every_second_still_deletes() {
    for (sync, deletions, copies) in [(Always, Admission::Refused, 1), (EverySecond, Admission::Yes, 2)] {
        let mut world = settled_world(1, sync);
        [0, 1].into_iter().for_each(|index| world.stop_disk(index, true));
        world.write(0);
        world.run_ms(3_000);
        let primary = world.shard().primary.member.0 as usize;
        let now = world.clock(primary);
        assert_eq!(world.nodes[primary].gate.may_execute(Access::Write, now), deletions);
        assert_eq!(client_write(&world), Admission::Refused);
        assert!(world.read(primary, Access::Read, now));
        world.run_ms(10);
        assert_eq!((world.ledger.reads, world.shard().in_sync.len()), (1, copies));
        [0, 1].into_iter().for_each(|index| world.stop_disk(index, false));
        world.run_ms(2_000);
        assert_eq!((world.violation.clone(), world.unanswered(), world.shard().in_sync.len()), (None, 0, 2));
        assert_eq!(client_write(&world), Admission::Yes);
    }
}

/// The primary's decision about a client's write.
fn client_write(world: &World) -> Admission {
    let primary = world.shard().primary.member.0 as usize;
    world.nodes[primary].gate.may_store(Access::Write, world.clock(primary))
}

#[test]
fn with_every_second_writes_continue_while_one_in_sync_disk_works() {
    for stopped in [0, 1] {
        let mut world = settled_world(1, EverySecond);
        world.stop_disk(stopped, true);
        world.write(0);
        for _ in 0..500 {
            world.run_ms(10);
            assert_ne!(client_write(&world), Admission::Refused);
        }
        remove_permanently(&mut world, 1 - stopped);
        world.run_ms(3_000);
        assert_eq!(client_write(&world), Admission::Refused, "{}", trace_of(&world));
    }
}

#[test]
fn an_awaited_record_is_synced_at_once_and_counted_only_on_disks_that_have_it() {
    for stopped in [None, Some(1)] {
        let mut world = settled_world(1, EverySecond);
        stopped.into_iter().for_each(|index| world.stop_disk(index, true));
        // These writes take less than the interval between two ordinary syncs.
        for _ in 0..5 {
            let seq = world.nodes[0].replica.position().seq.next();
            world.write(0).unwrap();
            assert_eq!(world.nodes[0].replica.disks_with(seq), SyncedDisks::default());
            world.input(0, Input::SyncAwaited(seq));
            world.run_ms(50);
            let replicas = usize::from(stopped.is_none());
            assert_eq!(world.nodes[0].replica.disks_with(seq), SyncedDisks { own: true, replicas });
            assert!(!world.nodes[0].replica.disk_duty().unwrap().is_urgent);
        }
    }
}

#[test]
fn with_every_second_disks_that_fell_behind_refuse_no_write() {
    let mut world = settled_world(1, EverySecond);
    for index in [0, 1] {
        world.filter(FilterAction::Hold, stores(index));
        world.input(index, Input::DiskFellBehind);
    }
    world.write(0);
    world.run_ms(40_000);
    assert_eq!(client_write(&world), Admission::Yes);
}

#[test]
fn with_every_second_writes_are_refused_once_every_disk_has_hung_for_long() {
    let mut world = settled_world(1, EverySecond);
    [0, 1].into_iter().for_each(|index| world.filter(FilterAction::Hold, stores(index)));
    world.write(0);
    world.run_ms(25_000);
    assert_eq!(client_write(&world), Admission::Yes);
    world.run_ms(10_000);
    assert_eq!(client_write(&world), Admission::Refused);
    world.release_held();
    world.run_ms(100);
    assert_eq!(client_write(&world), Admission::Yes);
}

#[test]
fn with_sync_always_a_spare_joins_while_clients_write_without_a_pause() {
    let mut world = settled_world(1, Always);
    world.sync_ms_max = 30;
    remove_permanently(&mut world, 1);
    world.run_ms(500);
    let spare = world.reserve().unwrap();
    for _ in 0..300 {
        world.write(0);
        world.run_ms(3);
    }
    assert!(world.shard().has_in_sync(world.holder(spare)), "{}", trace_of(&world));
}

#[test]
fn a_disk_that_takes_long_to_load_is_not_given_up() {
    let mut world = settled_world(1, Always);
    world.filter(FilterAction::Hold, |e| e.to == 0 && matches!(e.packet, Packet::Loaded));
    [0, 1].into_iter().for_each(|index| world.power_off(index, 300 * MS));
    world.lose_disk(1);
    assert!(world.commit(&Command::Gone(world.holder(0))));
    world.run_ms(5_000);
    assert_eq!((recovery(&world), world.serving()), ((None, 0, 0), vec![]));
    world.release_held();
    world.run_ms(2_000);
    assert_eq!((recovery(&world), world.serving()), ((Some(true), 0, 0), vec![0]));
}

#[test]
fn with_sync_every_second_a_primary_whose_disk_has_stopped_hands_over_to_a_disk_that_works() {
    let mut world = settled_world(1, EverySecond);
    world.stop_disk(0, true);
    acknowledged_write(&mut world, 0);
    world.run_ms(4_000);
    assert_eq!((world.serving(), world.shard().in_sync.len(), world.shard().epoch), (vec![1], 2, ShardEpoch(2)));
}

#[test]
fn with_sync_always_reads_are_served_while_every_disk_hangs() {
    let mut world = settled_world(1, Always);
    [0, 1].into_iter().for_each(|index| world.filter(FilterAction::Hold, stores(index)));
    world.write(0);
    world.run_ms(8_000);
    let primary = world.shard().primary.member.0 as usize;
    let now = world.clock(primary);
    assert_eq!(world.nodes[primary].gate.may_execute(Access::Write, now), Admission::Refused);
    assert!(world.read(primary, Access::Read, now));
    world.run_ms(10);
    assert_eq!((world.ledger.reads, world.unanswered(), world.ledger.closed), (1, 0, 1));
}

#[test]
fn with_sync_always_a_write_that_no_disk_takes_closes_its_connection() {
    for hands_over in [false, true] {
        let mut world = settled_world(1, Always);
        world.stop_disk(0, true);
        match hands_over {
            true => world.filter(FilterAction::Hold, stores(1)),
            false => world.stop_disk(1, true),
        }
        world.write(0);
        world.run_ms(8_000);
        assert!(!hands_over || world.shard().primary == world.holder(1), "{}", trace_of(&world));
        let outcome = (world.unanswered(), world.ledger.closed, world.violation.clone());
        assert_eq!(outcome, (0, 1, None), "{}", trace_of(&world));
    }
}
