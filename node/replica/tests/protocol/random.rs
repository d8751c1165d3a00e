//! Random schedules: planned operations, which must cause no disruption, and faults of every kind.

use ringmaster_replica::*;
use ringmaster_ring::*;

use crate::protocol::world::{MS, Network, REGIONS, Setup, World};

pub const SLICE_MS: u64 = 20;
pub const SLICES: u64 = 150;
const NODES_MAX: usize = 9;
/// An upper bound on the ring commits in one run, far above what any run needs.
const COMMITS_MAX: usize = 400;
/// The default number of runs with planned operations.
const PLANNED_SEEDS: u64 = 200;

/// One run with all kinds of faults: crashes with and without a disk, partitions, delays, packet loss, pauses and clock
/// drift.
fn faulty(seed: u64) -> World {
    let mut choice = crate::protocol::rng::Rng::new(seed ^ 0xFA);
    let setup = Setup {
        shards: 1,
        data: choice.between(1, 4) as usize,
        copies: choice.between(1, 3) as u16,
        witnesses: 2,
        drift_ppm: 20_000,
        failover_after_ms: if choice.per_mille(700) { 150 } else { 500 },
        seed,
    };
    let mut world = World::of_seed(&setup, &[]);
    let (fault_rate, crashes) = pick_fault_profile(&mut world, &mut choice);
    for _ in 0..SLICES {
        if world.violation.is_some() {
            return world;
        }
        fault(&mut world, fault_rate, crashes);
        operate(&mut world, ShardId(0), 30);
        clients(&mut world);
        world.run_ms(SLICE_MS);
    }
    world
}

/// Picks random clock drift and network quality. Returns the per-mille rates of other faults and of crashes.
pub fn pick_fault_profile(world: &mut World, choice: &mut crate::protocol::rng::Rng) -> (u64, u64) {
    for index in 0..world.nodes.len() {
        let rate = world.rng.between(0, 18_000) as i64 - 9_000;
        world.set_clock_rate_ppm(index, rate);
    }
    world.network = Network {
        delay_us: (100, choice.between(500, 5_000)),
        slow_per_mille: choice.between(0, 40),
        slow_ms: (5, choice.between(20, 700)),
        lost_per_mille: choice.between(0, 30),
    };
    (choice.between(2, 25), choice.between(0, 15))
}

pub fn fault(world: &mut World, fault_rate: u64, crashes: u64) {
    let count = world.nodes.len() as u64;
    let victim = world.rng.below(count) as usize;
    if world.rng.per_mille(crashes) {
        let disk = world.rng.per_mille(300);
        let back_ms = world.rng.between(1, 900);
        if world.nodes[victim].alive {
            world.crash(victim, disk, Some(back_ms * MS));
        }
    }
    if world.rng.per_mille(crashes / 3) && world.nodes[victim].alive {
        let back_ms = world.rng.between(1, 3_000);
        world.power_off(victim, back_ms * MS);
    }
    if world.rng.per_mille(fault_rate) {
        world.isolate(victim);
    }
    if world.rng.per_mille(fault_rate) {
        let other = world.rng.below(count) as usize;
        world.cut.insert((victim, other));
    }
    if world.rng.per_mille(60) {
        world.heal();
        world.gossip();
    }
    if world.rng.per_mille(fault_rate) {
        let ms = world.rng.between(20, 900);
        world.pause(victim, ms);
    }
    if world.rng.per_mille(fault_rate) {
        world.no_leader();
    }
    if world.leader.is_none() && world.rng.per_mille(250) && world.nodes[victim].alive {
        world.set_leader(victim);
    }
    if world.rng.per_mille(20) {
        let keep = world.rng.below(5);
        world.trim(victim, keep);
    }
}

/// Performs random operator actions: handovers, new spares and retirements.
pub fn operate(world: &mut World, id: ShardId, per_mille: u64) {
    let shard = world.ring().shards[&id].clone();
    if world.rng.per_mille(per_mille) {
        let candidates: Vec<Holder> =
            shard.in_sync.iter().map(|(member, boot)| Holder { member: *member, boot: *boot }).collect();
        if let Some(to) = world.rng.pick(&candidates) {
            world.change_of(id, ShardChange::Handover { to });
        }
    }
    let copies = usize::from(world.ring().settings.copies);
    let active = world.ring().members_of(id).count();
    if active < copies + 1 && world.nodes.len() < NODES_MAX && world.rng.per_mille(per_mille) {
        world.reserve_for(id);
    }
    if shard.in_sync.len() > copies && world.rng.per_mille(per_mille) {
        let candidates: Vec<MemberId> = shard.in_sync.keys().copied().collect();
        if let Some(member) = world.rng.pick(&candidates) {
            world.retire(member.0 as usize);
        }
    }
}

fn clients(world: &mut World) {
    for _ in 0..world.rng.below(4) {
        let at = world.rng.below(world.nodes.len() as u64) as usize;
        let at = world.serving().first().copied().filter(|_| world.rng.per_mille(900)).unwrap_or(at);
        if world.rng.per_mille(500) {
            world.write(at);
        } else {
            let clock_read_at = Mono(world.clock(at).0 - world.rng.below(2) * world.rng.below(MS));
            let access = if world.rng.per_mille(500) { Access::Read } else { Access::ReplicaRead };
            world.read(at, access, clock_read_at);
        }
    }
}

/// Checks that, once faults stop, every slot is served again, all live copies rejoin their in-sync sets, and all
/// migrations finish.
pub fn recovers(world: &mut World) -> Result<(), String> {
    world.heal();
    world.network = Network::calm();
    for index in 0..world.nodes.len() {
        if !world.nodes[index].alive {
            world.crash(index, true, Some(MS));
        }
    }
    if world.leader.is_none() {
        world.run_ms(50);
        world.set_leader(0);
    }
    for _ in 0..150 {
        world.gossip();
        world.run_ms(100);
        if let Some(violation) = &world.violation {
            return Err(violation.clone());
        }
        let ring = world.ring().clone();
        let mut active =
            ring.shards.iter().flat_map(|(id, shard)| ring.members_of(*id).map(move |(id, _)| (id, shard)));
        let in_sync = active.all(|(id, shard)| shard.has_in_sync(world.holder(id.0 as usize)));
        let serving: Vec<usize> =
            (0..REGIONS).filter_map(|region| world.serving_region(region).first().copied()).collect();
        if in_sync && serving.len() == REGIONS && world.unfinished().is_none() {
            let before = world.ledger.acknowledged;
            let written =
                serving.iter().enumerate().filter(|(region, at)| world.write_to(**at, *region).is_some()).count();
            world.run_ms(100);
            if written == REGIONS && world.ledger.acknowledged >= before + REGIONS && world.unanswered() == 0 {
                return Ok(());
            }
        }
    }
    let state: Vec<_> = world.nodes.iter().map(|n| (n.alive, n.replica.gate_state(), n.replica.sync_state())).collect();
    let ring = world.ring();
    let unanswered = world.unanswered();
    Err(format!("does not recover: {:?} {state:?} unanswered {unanswered}, {:?}", ring.shards, world.unfinished()))
}

/// One run with only planned operations.
fn planned(seed: u64) -> World {
    let mut choice = crate::protocol::rng::Rng::new(seed ^ 0x91);
    let copies = choice.between(1, 3);
    let setup = Setup {
        shards: 1,
        data: copies as usize,
        copies: copies as u16,
        witnesses: 2,
        drift_ppm: 20_000,
        failover_after_ms: if choice.per_mille(700) { 150 } else { 500 },
        seed,
    };
    let mut world = World::of_seed(&setup, &[]);
    world.network =
        Network { delay_us: (100, choice.between(200, 8_000)), slow_per_mille: 0, slow_ms: (0, 0), lost_per_mille: 0 };
    world.run_ms(300);
    world.planned = true;
    for _ in 0..SLICES {
        if world.violation.is_some() {
            return world;
        }
        operate(&mut world, ShardId(0), 120);
        if world.rng.per_mille(10) {
            let leader = world.rng.below(world.nodes.len() as u64) as usize;
            world.set_leader(leader);
        }
        clients(&mut world);
        world.run_ms(SLICE_MS);
    }
    world
}

/// The seeds that the environment variables select, or this tier's share of the first `default` seeds.
pub fn seeds(default: u64) -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match (number("RINGMASTER_SEED"), number("RINGMASTER_SEEDS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, seeds) => 0..seeds.unwrap_or(default / u64::from(crate::SEARCH_DIVISOR)),
    }
}

fn report(world: &World) {
    for line in world.trace.iter().flatten() {
        println!("{line}");
    }
}

pub fn check_run(seed: u64, world: &mut World, test: &str) {
    let outcome = match world.violation.clone() {
        Some(violation) => Err(violation),
        None => recovers(world),
    };
    if let Err(what) = outcome {
        report(world);
        panic!(
            "seed {seed}: {what}\nreplay: RINGMASTER_SEED={seed} cargo test -p ringmaster-replica --test integration {test}"
        );
    }
}

#[test]
fn no_fault_loses_a_write_or_makes_two_primaries_and_every_shard_recovers() {
    let mut acknowledged = 0;
    let mut reads = 0;
    let mut epochs = 0;
    let mut steps = 0;
    let mut losses = 0;
    let mut commits = 0;
    for seed in seeds(400) {
        let mut world = faulty(seed);
        check_run(seed, &mut world, "no_fault");
        acknowledged += world.ledger.acknowledged;
        reads += world.ledger.reads;
        epochs += world.shard().epoch.0;
        // This count would reveal members that are endlessly added and removed.
        commits = commits.max(world.rings.len());
        steps += world.steps;
        losses += world.losses;
    }
    println!("{steps} steps, {acknowledged} writes, {reads} reads, {epochs} epochs, {losses} whole losses");
    println!("at most {commits} commits in a run");
    assert!(commits < COMMITS_MAX, "{commits} commits in one run of a few seconds");
    assert!(acknowledged > 0 && reads > 0, "a run in which nobody is served shows nothing");
}

#[test]
fn planned_work_keeps_every_copy_and_answers_every_write() {
    let mut acknowledged = 0;
    let mut handovers = 0;
    for seed in seeds(PLANNED_SEEDS) {
        let mut world = planned(seed);
        check_run(seed, &mut world, "planned_work");
        assert_eq!(world.ledger.closed, 0, "seed {seed}");
        acknowledged += world.ledger.acknowledged;
        handovers += world.shard().epoch.0 - 1;
    }
    println!("{acknowledged} writes, {handovers} handovers");
    let runs = seeds(PLANNED_SEEDS).count() as u64;
    // A single run may contain no handover.
    assert!(runs < PLANNED_SEEDS || handovers > 2 * runs, "{handovers} handovers in {runs} runs: they show little");
    assert!(acknowledged as u64 > 20 * runs, "{acknowledged} writes in {runs} runs: they show little");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in 0..20 {
        let a = faulty(seed);
        let b = faulty(seed);
        assert_eq!((a.hash, a.steps), (b.hash, b.steps), "seed {seed}");
    }
}
