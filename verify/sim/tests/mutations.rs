//! Mutation tests: disabling any rule of the protocol must cause a failure. [`detector`] lists the scenario that
//! detects each one.

use std::sync::atomic::{AtomicUsize, Ordering};

use ringmaster_replica::{Mutations, Rule};
use ringmaster_sim::scenario::FaultProfile;
use ringmaster_sim::scripted::ScriptedScenario;
use ringmaster_sim::violation::{Invariant, Violation};
use ringmaster_sim::world::{Options, run};

/// How many seeds to try. One seed in fifty triggers the rarest failure, and any change to the members' code changes
/// which seeds do.
const SEEDS: u64 = 300;

/// The tests that replay fixed message schedules, each with and without a rule.
const SCHEDULES: &str = concat!(
    include_str!("../../../node/replica/tests/protocol/scripted.rs"),
    include_str!("../../../node/replica/tests/protocol/moves.rs"),
    include_str!("../../../node/replica/tests/protocol/disks.rs"),
    include_str!("../../../node/replica/tests/protocol/grants.rs")
);

/// The scenario that fails when a rule is disabled.
enum Detector {
    /// A cluster under this scripted scenario.
    Scripted(ScriptedScenario),
    /// A cluster under either of two scripted scenarios, since neither reliably sets up the failure.
    Either(ScriptedScenario, ScriptedScenario),
    /// A cluster under random faults of this profile.
    Random(FaultProfile),
    /// A test with a fixed order of messages for one or two shards, for a race of milliseconds that simulated clusters
    /// hit too rarely.
    Schedule,
}

fn detector(rule: Rule) -> Detector {
    match rule {
        Rule::FailoverWaitsForGrants => Detector::Scripted(ScriptedScenario::PrimariesCutOff),
        Rule::LeaseRunsFromAsk => Detector::Scripted(ScriptedScenario::PrimariesStopped),
        Rule::LeaseAllowsForDrift => Detector::Scripted(ScriptedScenario::ClocksApart),
        Rule::NoGrantsDuringFailover => Detector::Schedule,
        Rule::NewLeaderWaits => Detector::Scripted(ScriptedScenario::PrimariesLeftBehind),
        Rule::QuorumAfterAsk => Detector::Scripted(ScriptedScenario::PrimariesCutOff),
        Rule::RemovalSeenCommitted => Detector::Scripted(ScriptedScenario::ReplicasRestart),
        Rule::AdditionNeedsUnion => Detector::Scripted(ScriptedScenario::ReplicasRestart),
        Rule::AdditionHasNoTimeout => Detector::Schedule,
        Rule::AdditionNeedsMark => Detector::Scripted(ScriptedScenario::SlowReplicas),
        Rule::AdditionNamesBoot => Detector::Schedule,
        Rule::RolesNameBoot => Detector::Random(FaultProfile::Storm),
        Rule::AcksNameBoot => Detector::Schedule,
        Rule::ChangesAreConditional => Detector::Schedule,
        Rule::NoDiscardInSet => Detector::Schedule,
        Rule::UnfreezeByCommit => Detector::Schedule,
        Rule::SuccessorWaits => Detector::Scripted(ScriptedScenario::Handovers),
        Rule::OneHandoverAtATime => Detector::Schedule,
        Rule::PreviousOverMeansAllGrants => Detector::Scripted(ScriptedScenario::HandoversInTheDark),
        Rule::StoppedReleases => Detector::Random(FaultProfile::Planned),
        Rule::ReleaseNeedsTail => Detector::Schedule,
        Rule::FormerAnswersByMark => Detector::Scripted(ScriptedScenario::Handovers),
        Rule::ReadsAreGated => Detector::Scripted(ScriptedScenario::PrimariesCutOff),
        Rule::LeaseAtFlush => Detector::Schedule,
        Rule::RetireCounts => Detector::Schedule,
        Rule::TailMatchesByEpoch => Detector::Scripted(ScriptedScenario::PrimariesCutOff),
        Rule::FreezeBeforeTake
        | Rule::FreezeEndsByVersion
        | Rule::TakeNamesSource
        | Rule::MovesRaiseVersions
        | Rule::ServeAfterTake
        | Rule::ImportInLog
        | Rule::ImportsAreNoLeftovers
        | Rule::LeftoversAreEmptied => Detector::Scripted(ScriptedScenario::SlotsMove),
        Rule::FreezeStopsReads => Detector::Either(ScriptedScenario::RingsComeLate, ScriptedScenario::TakesAreSlow),
        Rule::EmptyByLog => Detector::Scripted(ScriptedScenario::RingsComeLate),
        Rule::ReplicasGoByNoOlderRing => Detector::Scripted(ScriptedScenario::ReplicasAreRead),
        Rule::TakeNamesTarget | Rule::ImportStandsWhileTaking | Rule::EmptyAfterTake => {
            Detector::Scripted(ScriptedScenario::TakesAreSlow)
        }
        Rule::TakeNeedsLog => Detector::Scripted(ScriptedScenario::TailsComeLate),
        Rule::TakeNeedsCopies => Detector::Scripted(ScriptedScenario::TargetsDie),
        Rule::ReleaseNeedsCopies => Detector::Scripted(ScriptedScenario::SourcesComeBack),
        Rule::ImportMatchesByEpoch => Detector::Scripted(ScriptedScenario::SourcesDie),
        Rule::ImportEmptiesFirst => Detector::Scripted(ScriptedScenario::ImportsBreak),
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
        | Rule::TakeNeedsDisks => Detector::Schedule,
        Rule::PromotedOutwaitsGrant => Detector::Scripted(ScriptedScenario::PrimariesLeftBehind),
        // `ScriptedScenario::ShardLeftBehind` detects these too, but takes seconds per run.
        Rule::LossOutwaitsLongLease | Rule::GrantsNeedLongLease => Detector::Schedule,
        Rule::AllReplicasGrant | Rule::AdditionMustGrant | Rule::LossOutwaitsLastGrant | Rule::LeavingEndsGrants => {
            Detector::Schedule
        }
        Rule::ReadsNeedLease => Detector::Scripted(ScriptedScenario::PrimariesCutOff),
    }
}

/// Runs seeds with the rule disabled until one fails. That seed must pass with the rule enabled.
fn check(rule: Rule) {
    let clusters = match detector(rule) {
        Detector::Scripted(scripted) => vec![(None, Some(scripted))],
        Detector::Either(one, other) => vec![(None, Some(one)), (None, Some(other))],
        Detector::Random(profile) => vec![(Some(profile), None)],
        Detector::Schedule => {
            assert!(SCHEDULES.contains(&format!("rule: Rule::{rule:?},")), "{rule:?} has no schedule");
            return;
        }
    };
    let violations = |(profile, scripted): (Option<FaultProfile>, Option<ScriptedScenario>), seed, mutations| {
        run(&Options { mutations, profile, scripted, ..Options::of_seed(seed) }).expect("a runtime").violations
    };
    let is_unsafe = |violation: &Violation| violation.invariant != Invariant::Recovers;
    let mut runs = clusters.into_iter().flat_map(|cluster| (0..SEEDS).map(move |seed| (cluster, seed)));
    let found = runs.find(|(cluster, seed)| violations(*cluster, *seed, Mutations::only(rule)).iter().any(is_unsafe));
    let Some((cluster, seed)) = found else { panic!("nothing goes wrong without {rule:?}") };
    let with_rule = violations(cluster, seed, Mutations::none());
    assert!(with_rule.is_empty(), "{rule:?}: seed {seed} is no good with the rule either: {with_rule:#?}");
}

#[test]
fn every_rule_is_needed() {
    let rules = [&Rule::OF_SHARDS[..], &Rule::OF_MOVES, &Rule::OF_DISKS, &Rule::OF_GRANTS, &Rule::OF_READS].concat();
    let next = AtomicUsize::new(0);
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
