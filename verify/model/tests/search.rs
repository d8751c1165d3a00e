//! Small searches: the protocols hold, and every mutation is caught. `ci/full model` runs the large ones.

use ringmaster_model::{
    MutationInfo, Outcome, carry, check, cut_over, grants, moves, reads, receipts, resume, shard, sidecar,
};

/// The expected numbers of states show that a change to a model has not silently made some states unreachable.
#[test]
fn small_configurations_hold_in_all_of_their_states() {
    for (model, options, states, transitions, depth) in [
        ("shard", "writes=1 failovers=1 additions=1", 61_688, 299_265, 22),
        ("grants", "commits=1 false-deaths=2 withdrawals=1", 10_898, 58_554, 14),
        ("reads", "writes=1 moves=1 commits=1 acks-changes=1", 132_321, 793_442, 25),
        ("moves", "source=2 writes=1 failovers=1", 36_418, 195_523, 28),
        ("resume", "writes=3 failovers=2 removals=2 additions=2", 998_356, 1_458_254, 27),
        ("cut-over", "writes=1 failovers=1 crashes=1 aborts=1", 99_927, 405_137, 59),
        ("sidecar", "requests=3 moves=1 losses=1", 510_057, 1_448_875, 39),
        ("receipts", "requests=2 losses=1 failovers=1 jobs=1 evictions=1", 450_738, 951_252, 21),
        ("carry", "messages=3 progress-every=1", 353, 780, 11),
    ] {
        assert_eq!(check(model, options), Ok(Outcome::Holds { states, transitions, depth }), "{model} {options}");
    }
}

#[test]
fn every_broken_rule_of_a_shard_is_caught() {
    shard::Mutation::ALL.iter().for_each(|mutation| assert_caught("shard", mutation));
}

#[test]
fn every_broken_rule_of_leases_from_replicas_is_caught() {
    grants::Mutation::ALL.iter().for_each(|mutation| assert_caught("grants", mutation));
}

#[test]
fn every_broken_rule_of_reads_at_replicas_is_caught() {
    reads::Mutation::ALL.iter().for_each(|mutation| assert_caught("reads", mutation));
}

#[test]
fn every_broken_rule_of_slot_migration_is_caught() {
    moves::Mutation::ALL.iter().for_each(|mutation| assert_caught("moves", mutation));
}

#[test]
fn every_broken_rule_of_resuming_from_a_stale_copy_is_caught() {
    resume::Mutation::ALL.iter().for_each(|mutation| assert_caught("resume", mutation));
}

#[test]
fn every_broken_rule_of_the_cut_over_is_caught() {
    cut_over::Mutation::ALL.iter().for_each(|mutation| assert_caught("cut-over", mutation));
}

#[test]
fn every_broken_rule_of_moving_a_connection_is_caught() {
    sidecar::Mutation::ALL.iter().for_each(|mutation| assert_caught("sidecar", mutation));
    carry::Mutation::ALL.iter().for_each(|mutation| assert_caught("carry", mutation));
}

#[test]
fn every_broken_rule_of_receipts_is_caught() {
    receipts::Mutation::ALL.iter().for_each(|mutation| assert_caught("receipts", mutation));
}

fn assert_caught(model: &str, mutation: &MutationInfo) {
    let outcome = check(model, &format!("mutation={} {}", mutation.name, mutation.options));
    let is_caught = matches!(&outcome, Ok(Outcome::Fails { violation, trace, .. })
        if *violation == mutation.violation && !trace.is_empty());
    assert!(is_caught, "{mutation:?}: {outcome:?}");
}

#[test]
fn invalid_options_are_rejected() {
    for (model, options, message) in [
        (
            "ring",
            "",
            "unknown model ring: use shard, grants, reads, moves, resume, cut-over, sidecar, receipts or carry",
        ),
        ("shard", "write=1", "unknown option write"),
        ("shard", "writes", "writes is not KEY=VALUE"),
        ("moves", "writes=4", "writes must be between 0 and 3"),
        ("moves", "mutation=None", "invalid value None for mutation"),
    ] {
        assert_eq!(check(model, options), Err(message.to_owned()));
    }
}
