//! Tests of slot migration between two shards: random schedules with all kinds of faults, and a scripted failure for
//! each disabled rule.
//!
//! Members 0 and 1 hold the first shard, 2 and 3 the second, and a witness leads the ring. Region 1, a range of slots,
//! moves from the first shard to the second.

use ringmaster_replica::*;
use ringmaster_ring::*;

use crate::protocol::random::{SLICE_MS, SLICES, check_run, fault, operate, pick_fault_profile, seeds};
use crate::protocol::scripted::{frames, learn, removal, run_until_serves, trace_of};
use crate::protocol::world::{
    Envelope, FilterAction, Frame, MoveFrame, Network, Packet, REGIONS, Region, Setup, World, slots_of,
};

const FIRST: ShardId = ShardId(0);
const SECOND: ShardId = ShardId(1);
/// The region (range of slots) that the scripted scenarios migrate.
const MOVED: Region = 1;

// --- random schedules ---

/// Migrates the two middle regions back and forth, aborts some migrations, and restarts others.
pub fn move_some(world: &mut World, per_mille: u64) {
    if !world.rng.per_mille(per_mille) {
        return;
    }
    let region = 1 + world.rng.below(2) as usize;
    let slots = slots_of(region);
    let from = world.owner(region);
    if world.rng.per_mille(200) {
        world.commit(&Command::AbortMove { slots });
    } else {
        world.commit(&Command::MoveSlots { slots, from, to: ShardId(1 - from.0) });
    }
}

pub fn clients(world: &mut World) {
    for _ in 0..world.rng.below(5) {
        let region = world.rng.below(REGIONS as u64) as usize;
        let anybody = world.rng.below(world.nodes.len() as u64) as usize;
        let at = world.serving_region(region).first().copied().filter(|_| world.rng.per_mille(900)).unwrap_or(anybody);
        if world.rng.per_mille(500) {
            world.write_to(at, region);
        } else {
            let access = if world.rng.per_mille(500) { Access::Read } else { Access::ReplicaRead };
            let (at, now) =
                if access == Access::Read { (at, world.clock(at)) } else { (anybody, world.clock(anybody)) };
            world.read(at, access, now);
        }
    }
}

fn two_shards(seed: u64, choice: &mut crate::protocol::rng::Rng) -> World {
    let copies = choice.between(1, 2);
    let setup = Setup {
        shards: 2,
        data: choice.between(copies, 3) as usize,
        copies: copies as u16,
        witnesses: 2,
        drift_ppm: 20_000,
        failover_after_ms: if choice.per_mille(700) { 150 } else { 500 },
        seed,
    };
    World::of_seed(&setup, &[])
}

/// One run with migrations, planned operations and all kinds of faults.
fn faulty(seed: u64) -> World {
    let mut choice = crate::protocol::rng::Rng::new(seed ^ 0x30FA);
    let mut world = two_shards(seed, &mut choice);
    let (fault_rate, crashes) = pick_fault_profile(&mut world, &mut choice);
    for _ in 0..SLICES {
        if world.violation.is_some() {
            return world;
        }
        fault(&mut world, fault_rate, crashes);
        move_some(&mut world, 60);
        for shard in [FIRST, SECOND] {
            operate(&mut world, shard, 15);
        }
        clients(&mut world);
        world.run_ms(SLICE_MS);
    }
    world
}

/// Counts the migrations that changed a region's owner.
fn completed_moves(world: &World) -> usize {
    let owners = |ring: &Ring| [1, 2].map(|region| ring.shard_of_slot(slots_of(region).first).map(|(id, _)| id));
    world.rings.windows(2).filter(|pair| owners(&pair[0]) != owners(&pair[1])).count()
}

#[test]
fn no_fault_in_mid_move_loses_a_write_or_leaves_a_slot_to_nobody() {
    let mut acknowledged = 0;
    let mut moved = 0;
    let mut commits = 0;
    for seed in seeds(400) {
        let mut world = faulty(seed);
        check_run(seed, &mut world, "in_mid_move");
        acknowledged += world.ledger.acknowledged;
        moved += completed_moves(&world);
        commits = commits.max(world.rings.len());
    }
    println!("{acknowledged} writes, {moved} moves, at most {commits} commits in a run");
    let runs = seeds(400).count();
    assert!(runs < 400 || moved > runs, "{moved} moves in {runs} runs: they show little");
}

#[test]
fn moves_without_faults_end_soon_and_close_no_connection() {
    let mut moved = 0;
    for seed in seeds(40) {
        let mut choice = crate::protocol::rng::Rng::new(seed ^ 0x3091);
        let mut world = two_shards(seed, &mut choice);
        world.network = Network { delay_us: (100, choice.between(200, 3_000)), ..Network::calm() };
        world.run_ms(500);
        for _ in 0..20 {
            let region = 1 + world.rng.below(2) as usize;
            let slots = slots_of(region);
            let from = world.owner(region);
            let to = ShardId(1 - from.0);
            if !world.ring().has_enough_copies(to) {
                break;
            }
            assert!(world.commit(&Command::MoveSlots { slots, from, to }));
            for _ in 0..30 {
                clients(&mut world);
                world.run_ms(10);
            }
            assert_eq!(world.violation, None, "seed {seed}: {}", trace_of(&world));
            assert_eq!(world.owner(region), to, "seed {seed}: not moved after 300 ms: {}", trace_of(&world));
            moved += 1;
        }
        check_run(seed, &mut world, "moves_without_faults");
        assert_eq!(world.ledger.closed, 0, "seed {seed}");
    }
    assert!(moved > 500 || seeds(40).count() < 40, "{moved} moves");
}

// --- one script for each disabled rule ---

struct Script {
    rule: Rule,
    copies: u16,
    /// The start of the violation message that is expected without the rule.
    fails_by: &'static str,
    run: fn(&mut World),
}

const SCRIPTS: &[Script] = &[
    Script { rule: Rule::FreezeBeforeTake, copies: 2, fails_by: "two primaries", run: source_learns_late },
    Script { rule: Rule::FreezeEndsByVersion, copies: 2, fails_by: "two primaries", run: take_is_slow },
    Script { rule: Rule::FreezeStopsReads, copies: 2, fails_by: "stale read", run: source_is_read_after_the_take },
    Script { rule: Rule::TakeNeedsLog, copies: 2, fails_by: "lost write", run: last_record_is_lost },
    Script {
        rule: Rule::TakeNeedsCopies,
        copies: 2,
        fails_by: "lost write",
        run: target_dies_before_its_replica_has_it,
    },
    Script { rule: Rule::ReleaseNeedsCopies, copies: 2, fails_by: "lost write", run: former_source_answers },
    Script { rule: Rule::TakeNamesSource, copies: 2, fails_by: "two primaries", run: source_resumes_before_the_take },
    Script { rule: Rule::TakeNamesTarget, copies: 1, fails_by: "lost write", run: target_fails_over_before_the_take },
    Script { rule: Rule::MovesRaiseVersions, copies: 2, fails_by: "lost write", run: move_is_aborted_and_begun_again },
    Script { rule: Rule::ImportStandsWhileTaking, copies: 2, fails_by: "lost write", run: import_restarts },
    Script { rule: Rule::ServeAfterTake, copies: 2, fails_by: "lost write", run: target_is_written_before_the_take },
    Script {
        rule: Rule::ImportMatchesByEpoch,
        copies: 2,
        fails_by: "lost write",
        run: sources_with_tails_of_equal_length,
    },
    Script { rule: Rule::ImportInLog, copies: 1, fails_by: "lost write", run: replica_of_target_resumes },
    Script {
        rule: Rule::ImportEmptiesFirst,
        copies: 2,
        fails_by: "deleted key back",
        run: key_is_deleted_between_scans,
    },
    Script { rule: Rule::EmptyAfterTake, copies: 2, fails_by: "lost write", run: take_waits },
    Script { rule: Rule::ImportsAreNoLeftovers, copies: 2, fails_by: "lost write", run: nothing_goes_wrong },
    Script { rule: Rule::EmptyByLog, copies: 2, fails_by: "lost write", run: replica_of_target_knows_an_older_ring },
    Script { rule: Rule::ReplicasGoByNoOlderRing, copies: 2, fails_by: "replica 1 shows", run: replica_is_read },
    Script { rule: Rule::LeftoversAreEmptied, copies: 2, fails_by: "member 0 keeps", run: nothing_goes_wrong },
];

#[test]
fn each_dropped_rule_of_moves_fails_and_no_schedule_fails_with_all_rules() {
    let wrong: Vec<String> = Rule::OF_MOVES.into_iter().filter_map(|rule| check_rule(rule).err()).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}

/// The target takes the slots without a lease, and therefore without committing its replica's acknowledgements.
#[test]
fn nobody_is_added_without_the_slots_that_were_taken() {
    let setup =
        Setup { shards: 2, data: 2, copies: 2, witnesses: 2, drift_ppm: 1_000, failover_after_ms: 150, seed: 1 };
    let mut world = World::new(&setup);
    world.run_ms(500);
    write_and_wait(&mut world);
    world.filter(FilterAction::Lose, removal);
    world.filter(FilterAction::Lose, |e| e.to == 2 && matches!(e.packet, Packet::LeaseAnswer { .. }));
    world.filter(FilterAction::Hold, frames(2, 3));
    begin(&mut world);
    world.run_ms(450);
    world.release_where(frames(2, 3));
    world.run_ms(30);
    assert_eq!(world.owner(MOVED), SECOND, "{}", trace_of(&world));

    let spare = world.reserve_for(SECOND).unwrap();
    world.filter(FilterAction::Hold, move |e| {
        e.to == spare && matches!(e.packet, Packet::Stream { what: Frame::Records { .. } | Frame::Scan { .. }, .. })
    });
    world.run_ms(200);
    assert!(world.held() > 0 && !world.ring().shards[&SECOND].has_in_sync(world.holder(spare)), "{}", trace_of(&world));
}

fn check_rule(rule: Rule) -> Result<(), String> {
    let script = SCRIPTS.iter().find(|script| script.rule == rule).ok_or(format!("{rule:?} has no schedule"))?;
    let with = play(script);
    if let Some(violation) = &with.violation {
        return Err(format!("{rule:?} holds, and yet {violation}:\n{}", trace_of(&with)));
    }
    let without = Mutations::only(rule).during(|| play(script));
    let failure = without.violation.clone().unwrap_or_default();
    let fails = failure.starts_with(script.fails_by);
    if fails { Ok(()) } else { Err(format!("without {rule:?}: {failure:?}\n{}", trace_of(&without))) }
}

fn play(script: &Script) -> World {
    let copies = script.copies;
    let setup = Setup { shards: 2, data: 2, copies, witnesses: 2, drift_ppm: 1_000, failover_after_ms: 150, seed: 1 };
    let mut world = World::new(&setup);
    world.run_ms(500);
    assert_eq!(world.serving(), [0, 2], "at the start of {:?}: {}", script.rule, trace_of(&world));
    (script.run)(&mut world);
    world
}

// --- packet filters ---

fn take(e: &Envelope) -> bool {
    matches!(&e.packet, Packet::Propose { command: Command::TakeSlots { .. }, .. })
}

/// Matches the source shard's proposal to resume serving its paused slots.
fn end_of_freeze(e: &Envelope) -> bool {
    let of_other_shard = |replica: &Holder| replica.member >= MemberId(2);
    matches!(&e.packet, Packet::Propose { command: Command::Shard { shard: FIRST, change: ShardChange::Remove(replica), .. }, .. } if of_other_shard(replica))
}

fn move_frames(what: fn(&MoveFrame) -> bool) -> impl Fn(&Envelope) -> bool + 'static {
    move |e| matches!(&e.packet, Packet::MoveStream { what: frame, .. } if what(frame))
}

fn progress(e: &Envelope) -> bool {
    matches!(e.packet, Packet::MoveAck { .. })
}

// --- shared steps ---

fn begin(world: &mut World) {
    assert!(world.commit(&Command::MoveSlots { slots: slots_of(MOVED), from: FIRST, to: SECOND }));
}

fn write_and_wait(world: &mut World) {
    let before = world.ledger.acknowledged;
    assert!(world.write_to(0, MOVED).is_some());
    world.run_ms(20);
    assert!(world.ledger.acknowledged > before || world.violation.is_some());
}

/// Starts the migration, and runs until the target's `TakeSlots` proposal is held back. The source shard's slots are
/// still paused then.
fn begin_and_hold_the_take(world: &mut World) {
    world.filter(FilterAction::Hold, take);
    begin(world);
    for _ in 0..500 {
        if world.held() > 0 || world.violation.is_some() {
            return;
        }
        world.run_ms(1);
    }
    panic!("nobody asks to take the slots: {}", trace_of(world));
}

/// Trims the source shard's log, so that it cannot resume from any position that the target may have.
fn trim_source_log(world: &mut World) {
    world.filter(FilterAction::Lose, move_frames(|what| matches!(what, MoveFrame::Log { .. })));
    world.write_to(0, 0).unwrap();
    world.run_ms(5);
    world.trim(0, 0);
}

// --- the schedules ---

fn nothing_goes_wrong(world: &mut World) {
    write_and_wait(world);
    begin(world);
    world.run_ms(500);
    if let (None, Some(left)) = (&world.violation, world.unfinished()) {
        world.fail(left);
    }
}

fn source_learns_late(world: &mut World) {
    begin_and_hold_the_take(world);
    world.filter(FilterAction::Hold, learn(0));
    world.release_where(take);
    world.run_ms(30);
    assert!(world.violation.is_some() || world.serving_region(MOVED) == [2]);
}

fn take_is_slow(world: &mut World) {
    begin_and_hold_the_take(world);
    world.run_ms(70);
    world.filter(FilterAction::Hold, learn(0));
    world.release_where(take);
    world.run_ms(30);
}

fn source_is_read_after_the_take(world: &mut World) {
    begin_and_hold_the_take(world);
    world.filter(FilterAction::Hold, learn(0));
    world.release_where(take);
    world.run_ms(30);
    assert!(world.write_to(2, MOVED).is_some());
    world.run_ms(20);
    let now = world.clock(0);
    assert!(world.read(0, Access::Read, now), "it serves its other slots");
    world.run_ms(20);
}

fn last_record_is_lost(world: &mut World) {
    world.filter(FilterAction::Hold, progress);
    begin(world);
    world.run_ms(30);
    world.filter(FilterAction::Lose, move_frames(|what| matches!(what, MoveFrame::Log { .. })));
    write_and_wait(world);
    world.release_where(progress);
    world.run_ms(200);
}

fn target_dies_before_its_replica_has_it(world: &mut World) {
    write_and_wait(world);
    world.filter(FilterAction::Hold, frames(2, 3));
    begin(world);
    world.run_ms(100);
    world.crash(2, false, None);
    world.run_ms(2_000);
}

fn former_source_answers(world: &mut World) {
    // Only member 0 gets this write. Member 1 is then promoted although member 0 is alive, because member 0 gets no
    // lease.
    world.filter(FilterAction::Hold, frames(0, 1));
    world.filter(FilterAction::Lose, |e| {
        e.from == 0 && matches!(e.packet, Packet::LeaseAsk { .. } | Packet::Propose { .. })
    });
    world.filter(FilterAction::Lose, removal);
    world.write_to(0, MOVED).unwrap();
    run_until_serves(world, 1);
    begin(world);
    world.run_ms(200);
    world.lose_held();
    let to = world.holder(0);
    world.change(ShardChange::Handover { to });
    world.run_ms(1_500);
}

fn source_resumes_before_the_take(world: &mut World) {
    begin_and_hold_the_take(world);
    // Raises only the source's version.
    let nobody = world.holder(5);
    assert!(world.change(ShardChange::Remove(nobody)));
    world.run_ms(3);
    world.filter(FilterAction::Hold, learn(0));
    world.release_where(take);
    world.run_ms(5);
}

fn target_fails_over_before_the_take(world: &mut World) {
    write_and_wait(world);
    world.filter(FilterAction::Hold, end_of_freeze);
    begin_and_hold_the_take(world);
    trim_source_log(world);
    world.filter(FilterAction::Hold, move_frames(|what| matches!(what, MoveFrame::Scan { .. })));
    world.crash(2, false, None);
    run_until_serves(world, 3);
    world.run_ms(100);
    world.release_where(take);
    world.run_ms(100);
}

fn move_is_aborted_and_begun_again(world: &mut World) {
    write_and_wait(world);
    begin_and_hold_the_take(world);
    assert!(world.commit(&Command::AbortMove { slots: slots_of(MOVED) }));
    world.run_ms(20);
    begin(world);
    world.release_where(take);
    world.run_ms(5);
}

fn import_restarts(world: &mut World) {
    write_and_wait(world);
    world.filter(FilterAction::Hold, end_of_freeze);
    begin_and_hold_the_take(world);
    trim_source_log(world);
    world.filter(FilterAction::Hold, move_frames(|what| matches!(what, MoveFrame::Scan { .. })));
    world.break_moves_from(0);
    world.run_ms(300);
    world.release_where(take);
    world.run_ms(20);
}

fn target_is_written_before_the_take(world: &mut World) {
    begin_and_hold_the_take(world);
    world.write_to(2, MOVED);
    world.run_ms(20);
}

fn sources_with_tails_of_equal_length(world: &mut World) {
    // The target imports a write that only member 0 has. Member 1 is promoted and executes a different write with the
    // same sequence.
    world.filter(FilterAction::Hold, frames(0, 1));
    world.write_to(0, MOVED).unwrap();
    begin(world);
    world.run_ms(30);
    world.filter(FilterAction::Lose, |e| {
        e.from == 0 && matches!(e.packet, Packet::LeaseAsk { .. } | Packet::Propose { .. })
    });
    let asks = |e: &Envelope| matches!(e.packet, Packet::MoveAsk { .. });
    world.filter(FilterAction::Hold, asks);
    run_until_serves(world, 1);
    assert!(world.write_to(1, MOVED).is_some());
    world.run_ms(1);
    world.release_where(asks);
    world.run_ms(1_500);
}

fn replica_of_target_resumes(world: &mut World) {
    write_and_wait(world);
    world.filter(FilterAction::Hold, frames(2, 3));
    begin(world);
    world.run_ms(30);
    world.crash(2, false, None);
    world.lose_held();
    world.run_ms(1_500);
}

fn key_is_deleted_between_scans(world: &mut World) {
    write_and_wait(world);
    world.filter(FilterAction::Lose, progress);
    begin(world);
    world.run_ms(30);
    world.break_moves_from(0);
    write_and_wait(world);
    trim_source_log(world);
    world.lose_held();
    world.run_ms(500);
}

fn take_waits(world: &mut World) {
    write_and_wait(world);
    begin_and_hold_the_take(world);
    world.run_ms(30);
}

fn replica_of_target_knows_an_older_ring(world: &mut World) {
    write_and_wait(world);
    let nobody = world.holder(5);
    world.filter(FilterAction::Hold, learn(3));
    assert!(world.change(ShardChange::Remove(nobody)));
    let before = world.rings.len() - 1;
    world.filter(FilterAction::Hold, take);
    begin(world);
    world.run_ms(30);
    world.release_where(move |e| e.to == 3 && matches!(e.packet, Packet::Learn { index } if index == before));
    world.run_ms(5);
    world.release_where(take);
    world.run_ms(5);
    world.crash(2, false, None);
    world.release_held();
    world.run_ms(1_500);
}

fn replica_is_read(world: &mut World) {
    write_and_wait(world);
    world.filter(FilterAction::Hold, learn(1));
    begin(world);
    world.run_ms(200);
    let now = world.clock(1);
    world.read(1, Access::ReplicaRead, now);
    world.run_ms(5);
}
