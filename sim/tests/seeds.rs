//! The seeds that every change has to pass.

use ringmaster_ring::SyncMode;
use ringmaster_sim::plot::Plot;
use ringmaster_sim::scenario::{Disks, Fault, Weather};
use ringmaster_sim::world::{Options, Report, run};

fn run_well(options: &Options) -> Report {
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
    let reports: Vec<Report> = (0..100).map(|seed| run_well(&Options::of_seed(seed))).collect();
    let writes: u64 = reports.iter().map(|report| report.counts.writes).sum();
    assert!(writes > 30_000, "only {writes} writes were acknowledged: the simulation has come to prove little");
    let rose = reports.iter().filter(|report| report.rose).count();
    assert!(rose >= 10, "only {rose} rings of an older version were rolled to this one");
    let moved: usize = reports.iter().map(|report| report.moved).sum();
    assert!(moved > 100, "parts of the slots got another shard only {moved} times");
}

/// These scenarios set up races that random faults rarely reach.
#[test]
fn plots_of_slot_moves_hold_every_invariant() {
    for plot in Plot::ALL.into_iter().filter(|plot| plot.moves_slots()) {
        assert_plot_holds(plot, 5);
    }
}

fn assert_plot_holds(plot: Plot, seeds: u64) -> Vec<Report> {
    let run_seed = |seed| {
        let report = run(&Options { plot: Some(plot), ..Options::of_seed(seed) }).expect("a runtime");
        assert!(report.violations.is_empty(), "--plot {plot:?} --seed {seed}: {:#?}", report.violations);
        report
    };
    (0..seeds).map(run_seed).collect()
}

#[test]
fn healthy_shards_serve_while_a_majority_of_the_voters_is_stopped_for_a_minute() {
    assert!(assert_plot_holds(Plot::VotersStopped, 1).iter().all(|report| report.losses == 0));
}

#[test]
fn a_shard_that_is_cut_off_and_declared_gone_stops_before_its_successor_serves() {
    assert!(assert_plot_holds(Plot::ShardLeftBehind, 1).iter().all(|report| report.losses == 1));
}

#[test]
fn a_restart_of_all_pods_does_not_wait_for_the_long_lease() {
    assert!(assert_plot_holds(Plot::AllPodsRestart, 3).iter().any(|report| report.recoveries > 0));
}

#[test]
fn tags_refills_and_buckets_hold_while_slots_move_in_a_storm() {
    let (mut moved, mut flushed, mut stored, mut void) = (0, 0, 0, 0);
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

/// The seeds cover, in order: an import that is abandoned during a pause, a reply that outlives its shard's log, a lost
/// voter with a recent heartbeat, and a process that announces itself from a deleted pod.
#[test]
fn storms_that_met_rare_orders_of_events_hold_every_invariant() {
    for seed in [4_094, 6_232, 7_758, 8_591] {
        run_well(&Options { moves: true, ..Options::of_seed(seed) });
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
fn storms_after_which_a_cluster_stayed_stuck_end_well() {
    for seed in [23_255, 23_491, 46_415, 31_290, 37_814, 45_632, 53_000] {
        run_well(&Options { moves: true, ..Options::of_seed(seed) });
    }
}

/// The seeds cover, in order: two voters orphaned at once, an orphaned voter that outlives a power cut, and (three
/// seeds) a power cut while the second voter is added and the first voter's pod is deleted.
#[test]
fn storms_at_the_bounds_of_the_fault_model_end_well() {
    for seed in [57_683, 4_076, 65_286, 67_042, 96_148] {
        run_well(&Options { moves: true, ..Options::of_seed(seed) });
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
            run_well(&Options { moves, ..Options::of_seed(seed) });
        }
    }
}

#[test]
fn planned_work_is_noticed_by_no_client() {
    let (mut writes, mut primaries_changed, mut spares) = (0, 0, 0);
    for seed in 1_000..1_030 {
        let options = Options { weather: Some(Weather::Planned), ..Options::of_seed(seed) };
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
fn a_lost_ring_is_given_up_although_its_founder_is_left() {
    let fault = Some(Fault::PowerCut { back_after_ms: 500, disks: Disks::FoundersKept });
    let report = run(&Options { weather: Some(Weather::Showers), fault, ..Options::of_seed(1) }).expect("a runtime");
    assert!(report.violations.is_empty(), "{:#?}", report.violations);
}

#[test]
fn a_ring_that_lost_most_disks_or_all_is_followed_by_another() {
    for (seed, disks) in [Disks::MostLost, Disks::AllLost].into_iter().cycle().take(6).enumerate() {
        let fault = Some(Fault::PowerCut { back_after_ms: 500, disks });
        let report = run(&Options { weather: Some(Weather::Showers), fault, ..Options::of_seed(seed as u64) });
        let report = report.expect("a runtime");
        assert!(report.violations.is_empty(), "seed {seed}: {:#?}", report.violations);
        assert!(report.losses > 0, "seed {seed}: the ring outlived its disks");
    }
}

#[test]
fn a_ring_whose_members_all_come_back_with_other_addresses_forms_again() {
    for seed in 0..6 {
        let fault = Some(Fault::PowerCut { back_after_ms: 1_500, disks: Disks::Kept });
        let report =
            run(&Options { weather: Some(Weather::Showers), fault, ..Options::of_seed(seed) }).expect("a runtime");
        assert!(report.violations.is_empty(), "seed {seed}: {:#?}", report.violations);
        assert!(report.losses > 0, "seed {seed}: data in memory outlived a power cut, so there was none");
    }
}
