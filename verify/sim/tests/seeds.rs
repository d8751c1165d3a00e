//! The seeds that every change has to pass.

use ringmaster_ring::SyncMode;
use ringmaster_sim::scenario::{DiskLoss, Fault, FaultProfile};
use ringmaster_sim::scripted::ScriptedScenario;
use ringmaster_sim::world::{Options, Report, run};

fn assert_passes(options: &Options) -> Report {
    let report = run(options).expect("a runtime");
    let Report { violations, seed, .. } = &report;
    let moves = if options.moves { " --moves" } else { "" };
    assert!(
        violations.is_empty(),
        "{violations:#?}\ncargo run --release -p ringmaster-sim -- --seed {seed}{moves} --trace"
    );
    report
}

#[test]
fn a_hundred_seeds_hold_every_invariant() {
    let reports: Vec<Report> = (0..100).map(|seed| assert_passes(&Options::of_seed(seed))).collect();
    let writes: u64 = reports.iter().map(|report| report.counts.writes).sum();
    assert!(writes > 30_000, "only {writes} writes were acknowledged: the simulation has come to prove little");
    let upgraded = reports.iter().filter(|report| report.was_upgraded).count();
    assert!(upgraded >= 10, "only {upgraded} rings of an older version were upgraded to this one");
    let moved: usize = reports.iter().map(|report| report.moved).sum();
    assert!(moved > 100, "slot ranges changed their shard only {moved} times");
}

/// These scenarios set up races that random faults rarely reach.
#[test]
fn scripted_slot_migrations_hold_every_invariant() {
    for scripted in ScriptedScenario::ALL.into_iter().filter(|scripted| scripted.moves_slots()) {
        assert_scripted_passes(scripted, 5);
    }
}

fn assert_scripted_passes(scripted: ScriptedScenario, seeds: u64) -> Vec<Report> {
    let run_seed = |seed| {
        let report = run(&Options { scripted: Some(scripted), ..Options::of_seed(seed) }).expect("a runtime");
        assert!(report.violations.is_empty(), "--plot {scripted:?} --seed {seed}: {:#?}", report.violations);
        report
    };
    (0..seeds).map(run_seed).collect()
}

#[test]
fn healthy_shards_serve_while_a_majority_of_the_voters_is_stopped_for_a_minute() {
    assert!(assert_scripted_passes(ScriptedScenario::VotersStopped, 1).iter().all(|report| report.losses == 0));
}

#[test]
fn a_shard_that_is_cut_off_and_declared_gone_stops_before_its_successor_serves() {
    assert!(assert_scripted_passes(ScriptedScenario::ShardLeftBehind, 1).iter().all(|report| report.losses == 1));
}

#[test]
fn a_shard_that_resumes_from_a_stale_copy_has_every_older_write() {
    assert!(assert_scripted_passes(ScriptedScenario::LastCopiesDie, 8).iter().any(|report| report.resumes > 0));
}

#[test]
fn a_restart_of_all_pods_does_not_wait_for_the_long_lease() {
    assert!(assert_scripted_passes(ScriptedScenario::AllPodsRestart, 3).iter().any(|report| report.recoveries > 0));
}

#[test]
fn tags_refills_and_buckets_stay_correct_while_slots_migrate_under_faults() {
    let mut moved = 0;
    let mut flushed = 0;
    let mut stored = 0;
    let mut void = 0;
    for seed in 0..12 {
        let report = run(&Options { moves: true, ..Options::of_seed(seed) }).expect("a runtime");
        assert!(report.violations.is_empty(), "--moves --seed {seed}: {:#?}", report.violations);
        moved += report.moved;
        flushed += report.cache.flushed;
        stored += report.cache.refills_stored;
        void += report.cache.refills_void;
    }
    assert!([moved as u64, flushed, stored, void].iter().all(|count| *count >= 6), "{moved} {flushed} {stored} {void}");
}

/// The seeds cover, in order: a slot import that is abandoned during a pause, a reply that arrives after its shard has
/// lost its log, a lost voter with a recent heartbeat, and a process that announces itself from a deleted pod.
#[test]
fn seeds_with_rare_event_orders_hold_every_invariant() {
    for seed in [4_094, 6_232, 7_758, 8_591] {
        assert_passes(&Options { moves: true, ..Options::of_seed(seed) });
    }
}

/// The seeds cover these cases:
///
/// - The operator's last step starts a slot migration.
/// - Two founding members are created while a ring exists.
/// - A leader restarts while the other voters are gone.
/// - A retired leader has an address that the ring does not know.
/// - A leader is elected while its vote is moving to another member.
/// - A burst of records causes writes to be throttled.
#[test]
fn seeds_that_once_left_a_cluster_stuck_recover() {
    for seed in [23_255, 23_491, 46_415, 31_290, 37_814, 45_632, 53_000] {
        assert_passes(&Options { moves: true, ..Options::of_seed(seed) });
    }
}

/// The seeds cover, in order: two voters whose pods are force-deleted at once, a force-deleted voter that outlives a
/// power cut, and (three seeds) a power cut while the second voter is added and the first voter's pod is deleted.
#[test]
fn seeds_at_the_limits_of_the_fault_model_recover() {
    for seed in [57_683, 4_076, 65_286, 67_042, 96_148] {
        assert_passes(&Options { moves: true, ..Options::of_seed(seed) });
    }
}

#[test]
fn with_volumes_a_power_cut_loses_no_more_than_sync_allows() {
    for sync in [SyncMode::Always, SyncMode::EverySecond] {
        let mut recoveries = 0;
        for seed in 0..8 {
            let report = run(&Options { storage: Some(sync), ..Options::of_seed(seed) }).expect("a runtime");
            assert!(report.violations.is_empty(), "--storage {sync:?} --seed {seed}: {:#?}", report.violations);
            recoveries += report.recoveries;
        }
        assert!(recoveries >= 4, "{sync:?}: only {recoveries} shards went on from a disk");
    }
}

#[test]
fn seeds_that_once_failed_pass() {
    for line in include_str!("../seeds.txt").lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        if let Some(seed) = words.next() {
            let seed = seed.parse().expect("a seed at the beginning of the line");
            let moves = words.next().inspect(|flag| assert_eq!(*flag, "--moves")).is_some();
            assert_passes(&Options { moves, ..Options::of_seed(seed) });
        }
    }
}

#[test]
fn clients_do_not_notice_planned_maintenance() {
    let mut writes = 0;
    let mut primaries_changed = 0;
    let mut spares = 0;
    for seed in 1_000..1_030 {
        let options = Options { profile: Some(FaultProfile::Planned), ..Options::of_seed(seed) };
        let report = run(&options).expect("a runtime");
        assert!(report.violations.is_empty(), "seed {seed}: {:#?}", report.violations);
        assert_eq!((report.counts.unknown, report.counts.errors, report.losses), (0, 0, 0), "seed {seed}");
        writes += report.counts.writes;
        primaries_changed += report.primaries_changed;
        spares += report.spares;
    }
    assert!(
        writes > 4_000 && primaries_changed >= 8 && spares >= 4,
        "{writes} {primaries_changed} {spares}: too little happened"
    );
}

/// The only surviving voter is the member that formed the ring.
#[test]
fn a_lost_ring_is_replaced_even_if_its_founder_survives() {
    let fault = Some(Fault::PowerCut { back_after_ms: 500, disks: DiskLoss::AllButFounderLost });
    let report =
        run(&Options { profile: Some(FaultProfile::Showers), fault, ..Options::of_seed(1) }).expect("a runtime");
    assert!(report.violations.is_empty(), "{:#?}", report.violations);
}

#[test]
fn a_ring_that_lost_most_or_all_disks_is_replaced() {
    for (seed, disks) in [DiskLoss::MostLost, DiskLoss::AllLost].into_iter().cycle().take(6).enumerate() {
        let fault = Some(Fault::PowerCut { back_after_ms: 500, disks });
        let report = run(&Options { profile: Some(FaultProfile::Showers), fault, ..Options::of_seed(seed as u64) });
        let report = report.expect("a runtime");
        assert!(report.violations.is_empty(), "seed {seed}: {:#?}", report.violations);
        assert!(report.losses > 0, "seed {seed}: the ring outlived its disks");
    }
}

#[test]
fn a_ring_recovers_after_all_members_restart_with_new_addresses() {
    for seed in 0..6 {
        let fault = Some(Fault::PowerCut { back_after_ms: 1_500, disks: DiskLoss::NoneLost });
        let report =
            run(&Options { profile: Some(FaultProfile::Showers), fault, ..Options::of_seed(seed) }).expect("a runtime");
        assert!(report.violations.is_empty(), "seed {seed}: {:#?}", report.violations);
        assert!(report.losses > 0, "seed {seed}: data in memory outlived a power cut, so there was none");
    }
}
