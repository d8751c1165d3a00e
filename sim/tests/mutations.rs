//! Mutation tests: disabling any rule of the protocol must cause a failure. [`detector`] lists the scenario that
//! detects each one.

use std::sync::atomic::{AtomicUsize, Ordering};

use ringmaster_replica::{Mutations, Rule};
use ringmaster_sim::plot::Plot;
use ringmaster_sim::scenario::Weather;
use ringmaster_sim::violation::{Promise, Violation};
use ringmaster_sim::world::{Options, run};

/// How many seeds to try. One seed in fifty triggers the rarest failure, and any change to the members' code changes
/// which seeds do.
const SEEDS: u64 = 300;

/// The tests that replay fixed message schedules, each with and without a rule.
const SCRIPTS: &str = concat!(
    include_str!("../../node/replica/tests/protocol/scripted.rs"),
    include_str!("../../node/replica/tests/protocol/moves.rs"),
    include_str!("../../node/replica/tests/protocol/disks.rs"),
    include_str!("../../node/replica/tests/protocol/grants.rs")
);

/// The scenario that fails when a rule is disabled.
enum Finder {
    /// A cluster under this scripted scenario.
    Plot(Plot),
    /// A cluster under either of two scripted scenarios, since neither reliably sets up the failure.
    Either(Plot, Plot),
    /// A cluster under random faults of this profile.
    Weather(Weather),
    /// A fixed message schedule for one or two shards, for a race of milliseconds that simulated clusters hit too
    /// rarely.
    Script,
}

fn finder(rule: Rule) -> Finder {
    match rule {
        Rule::FailoverWaitsForGrants => Finder::Plot(Plot::PrimariesCutOff),
        Rule::LeaseRunsFromAsk => Finder::Plot(Plot::PrimariesStopped),
        Rule::LeaseAllowsForDrift => Finder::Plot(Plot::ClocksApart),
        Rule::NoGrantsDuringFailover => Finder::Script,
        Rule::NewLeaderWaits => Finder::Plot(Plot::PrimariesLeftBehind),
        Rule::QuorumAfterAsk => Finder::Plot(Plot::PrimariesCutOff),
        Rule::RemovalSeenCommitted => Finder::Plot(Plot::ReplicasRestart),
        Rule::AdditionNeedsUnion => Finder::Plot(Plot::ReplicasRestart),
        Rule::AdditionHasNoTimeout => Finder::Script,
        Rule::AdditionNeedsMark => Finder::Plot(Plot::SlowReplicas),
        Rule::AdditionNamesBoot => Finder::Script,
        Rule::RolesNameBoot => Finder::Weather(Weather::Storm),
        Rule::AcksNameBoot => Finder::Script,
        Rule::ChangesAreConditional => Finder::Script,
        Rule::NoDiscardInSet => Finder::Script,
        Rule::UnfreezeByCommit => Finder::Script,
        Rule::SuccessorWaits => Finder::Plot(Plot::Handovers),
        Rule::OneHandoverAtATime => Finder::Script,
        Rule::PreviousOverMeansAllGrants => Finder::Plot(Plot::HandoversInTheDark),
        Rule::StoppedReleases => Finder::Weather(Weather::Planned),
        Rule::ReleaseNeedsTail => Finder::Script,
        Rule::FormerAnswersByMark => Finder::Plot(Plot::Handovers),
        Rule::ReadsAreGated => Finder::Plot(Plot::PrimariesCutOff),
        Rule::LeaseAtFlush => Finder::Script,
        Rule::RetireCounts => Finder::Script,
        Rule::TailMatchesByEpoch => Finder::Plot(Plot::PrimariesCutOff),
        Rule::FreezeBeforeTake
        | Rule::FreezeEndsByVersion
        | Rule::TakeNamesSource
        | Rule::MovesRaiseVersions
        | Rule::ServeAfterTake
        | Rule::ImportInLog
        | Rule::ImportsAreNoLeftovers
        | Rule::LeftoversAreEmptied => Finder::Plot(Plot::SlotsMove),
        Rule::FreezeStopsReads => Finder::Either(Plot::RingsComeLate, Plot::TakesAreSlow),
        Rule::EmptyByLog => Finder::Plot(Plot::RingsComeLate),
        Rule::ReplicasGoByNoOlderRing => Finder::Plot(Plot::ReplicasAreRead),
        Rule::TakeNamesTarget | Rule::ImportStandsWhileTaking | Rule::EmptyAfterTake => {
            Finder::Plot(Plot::TakesAreSlow)
        }
        Rule::TakeNeedsLog => Finder::Plot(Plot::TailsComeLate),
        Rule::TakeNeedsCopies => Finder::Plot(Plot::TargetsDie),
        Rule::ReleaseNeedsCopies => Finder::Plot(Plot::SourcesComeBack),
        Rule::ImportMatchesByEpoch => Finder::Plot(Plot::SourcesDie),
        Rule::ImportEmptiesFirst => Finder::Plot(Plot::ImportsBreak),
        Rule::DiskNamesBoot
        | Rule::DiskStandsInSet
        | Rule::AcksFollowSync
        | Rule::CommitFollowsSync
        | Rule::AdditionNeedsDisk
        | Rule::SyncNamesLineage
        | Rule::RecoveryWaitsForAll
        | Rule::RecoveryTakesGreatest
        | Rule::DisksRaiseVersion
        | Rule::EmptyVoidsDisks
        | Rule::TakeNeedsDisks => Finder::Script,
        Rule::PromotedOutwaitsGrant => Finder::Plot(Plot::PrimariesLeftBehind),
        // `ScriptedScenario::ShardLeftBehind` detects these too, but takes seconds per run.
        Rule::LossOutwaitsLongLease | Rule::GrantsNeedLongLease => Finder::Script,
        Rule::AllReplicasGrant | Rule::AdditionMustGrant | Rule::LossOutwaitsLastGrant | Rule::LeavingEndsGrants => {
            Finder::Script
        }
    }
}

/// Runs seeds with the rule disabled until one fails. That seed must pass with the rule enabled.
fn check(rule: Rule) {
    let clusters = match finder(rule) {
        Finder::Plot(plot) => vec![(None, Some(plot))],
        Finder::Either(one, other) => vec![(None, Some(one)), (None, Some(other))],
        Finder::Weather(weather) => vec![(Some(weather), None)],
        Finder::Script => {
            assert!(SCRIPTS.contains(&format!("rule: Rule::{rule:?},")), "{rule:?} has no schedule");
            return;
        }
    };
    let violations = |(weather, plot): (Option<Weather>, Option<Plot>), seed, mutations| {
        run(&Options { mutations, weather, plot, ..Options::of_seed(seed) }).expect("a runtime").violations
    };
    let is_unsafe = |violation: &Violation| violation.promise != Promise::Recovers;
    let mut runs = clusters.into_iter().flat_map(|cluster| (0..SEEDS).map(move |seed| (cluster, seed)));
    let found = runs.find(|(cluster, seed)| violations(*cluster, *seed, Mutations::only(rule)).iter().any(is_unsafe));
    let Some((cluster, seed)) = found else { panic!("nothing goes wrong without {rule:?}") };
    let with_rule = violations(cluster, seed, Mutations::none());
    assert!(with_rule.is_empty(), "{rule:?}: seed {seed} is no good with the rule either: {with_rule:#?}");
}

#[test]
fn every_rule_is_needed() {
    let (rules, next) =
        ([&Rule::OF_SHARDS[..], &Rule::OF_MOVES, &Rule::OF_DISKS, &Rule::OF_GRANTS].concat(), AtomicUsize::new(0));
    let work = || {
        while let Some(rule) = rules.get(next.fetch_add(1, Ordering::Relaxed)) {
            check(*rule);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(work);
        scope.spawn(work);
    });
}
