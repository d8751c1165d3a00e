//! Tests of leases from replicas: what they make possible, and a failure for each disabled rule. Member 0 is the first
//! primary, and a witness leads the ring.

use ringmaster_replica::*;
use ringmaster_ring::*;

use crate::protocol::scripted::{addition, hand_over_to, learn, trace_of};
use crate::protocol::world::{Envelope, FilterAction, MS, Packet, Setup, World};

const LEASE_MS: u64 = 400;

struct Script {
    rule: Rule,
    data: usize,
    run: fn(&mut World),
}

const SCRIPTS: &[Script] = &[
    Script { rule: Rule::AllReplicasGrant, data: 3, run: one_replica_stays_with_the_primary },
    Script { rule: Rule::AdditionMustGrant, data: 2, run: primary_misses_an_addition },
    Script { rule: Rule::PromotedOutwaitsGrant, data: 2, run: primary_is_declared_gone },
    Script { rule: Rule::PromotedOutwaitsGrant, data: 2, run: handover_without_release },
    Script { rule: Rule::GrantsNeedLongLease, data: 2, run: pair_is_declared_gone },
    Script { rule: Rule::LossOutwaitsLongLease, data: 2, run: pair_is_declared_gone },
    Script { rule: Rule::LossOutwaitsLongLease, data: 2, run: pair_is_declared_gone_under_a_new_leader },
    Script { rule: Rule::LossOutwaitsLastGrant, data: 2, run: replica_restarts_beside_a_forgotten_primary },
    Script { rule: Rule::LeavingEndsGrants, data: 2, run: |world| terminating_pair_is_declared_gone(world, 0) },
    Script { rule: Rule::LeavingEndsGrants, data: 2, run: |world| terminating_pair_is_declared_gone(world, 1) },
    Script { rule: Rule::LeaseRunsFromAsk, data: 2, run: grant_comes_late },
];

#[test]
fn each_dropped_rule_gives_two_primaries() {
    assert!(Rule::OF_GRANTS.iter().all(|rule| SCRIPTS.iter().any(|script| script.rule == *rule)));
    for (number, Script { rule, data, run }) in SCRIPTS.iter().enumerate() {
        let play = || {
            let mut world = serving_by_grants(*data);
            run(&mut world);
            world
        };
        let with = play();
        assert_eq!(with.violation, None, "script {number}, with {rule:?}:\n{}", trace_of(&with));
        assert!(
            matches!(with.serving()[..], [serving] if serving > 0),
            "script {number}: no successor serves:\n{}",
            trace_of(&with)
        );
        let failure = Mutations::only(*rule).during(play).violation.unwrap_or_default();
        assert!(failure.starts_with("two primaries"), "script {number}, without {rule:?}: {failure:?}");
    }
}

#[test]
fn a_healthy_shard_serves_without_a_leader_until_its_long_lease_ends() {
    let mut world = serving_by_grants(2);
    world.no_leader();
    for writes in 1..=8 {
        world.run_ms(10_000);
        world.write(0);
        world.run_ms(10);
        assert_eq!(world.ledger.acknowledged, writes);
    }
    world.run_ms(10_000);
    assert!(world.serving().is_empty());
    world.set_leader(2);
    world.run_ms(2_000);
    assert_eq!((world.serving(), world.shard().epoch), (vec![0], ShardEpoch(1)));
}

#[test]
fn without_a_leader_a_shard_stops_one_lease_after_its_replica() {
    let mut world = serving_by_grants(3);
    world.no_leader();
    world.pause(2, 1_000);
    world.run_ms(LEASE_MS);
    assert!(world.serving().is_empty());
}

#[test]
fn the_leader_neither_probes_nor_hears_from_a_healthy_shard_between_renewals() {
    let mut world = serving_by_grants(3);
    world.filter(FilterAction::Hold, |e| {
        matches!(e.packet, Packet::Probe | Packet::LeaseAsk { .. } | Packet::Suspect(_))
    });
    world.run_ms(8_000);
    assert_eq!((world.held(), world.serving()), (0, vec![0]));
    world.run_ms(2_000);
    assert!(world.held() > 0, "the long lease is renewed");
}

#[test]
fn a_primary_serves_without_a_gap_when_its_replica_falls_silent() {
    let mut world = serving_by_grants(2);
    world.pause(1, 5_000);
    for _ in 0..2_000 {
        world.run_ms(1);
        assert_eq!(world.serving(), [0]);
    }
}

#[test]
fn a_report_alone_deposes_nobody() {
    let mut world = serving_by_grants(2);
    world.cut.insert((0, 1));
    world.run_ms(3_000);
    assert_eq!((world.serving(), world.shard().epoch), (vec![0], ShardEpoch(1)));
}

#[test]
fn a_crashed_primary_is_replaced_in_about_one_lease() {
    let mut world = serving_by_grants(2);
    world.crash(0, false, None);
    world.run_ms(LEASE_MS + 100);
    assert_eq!(world.serving(), [1]);
}

#[test]
fn a_primary_that_cannot_renew_its_long_lease_is_replaced_before_that_ends() {
    let mut world = serving_by_grants(2);
    world.filter(FilterAction::Lose, |e| e.from == 0 && matches!(e.packet, Packet::LeaseAsk { .. }));
    world.run_ms(80_000);
    assert_eq!(world.serving(), [0]);
    world.run_ms(8_000);
    assert_eq!((world.serving(), world.violation), (vec![1], None));
}

#[test]
fn a_released_successor_does_not_outwait_its_grant() {
    let mut world = serving_by_grants(2);
    hand_over_to(&mut world, 1);
    world.run_ms(20);
    assert_eq!((world.serving(), world.violation), (vec![1], None));
}

/// A shard that serves on its replicas' lease renewals: the initial short leases from the leader have expired.
fn serving_by_grants(data: usize) -> World {
    let setup = Setup { shards: 1, data, copies: 2, witnesses: 2, drift_ppm: 1_000, failover_after_ms: 150, seed: 1 };
    let mut world = World::new(&setup);
    world.run_ms(1_010);
    assert_eq!(world.serving(), [0]);
    world
}

/// Partitions the network, so that the members in `island` reach only each other.
fn cut_off(world: &mut World, island: &'static [usize]) {
    world.filter(FilterAction::Lose, |e: &Envelope| island.contains(&e.from) != island.contains(&e.to));
}

fn replace_pair(world: &mut World) {
    cut_off(world, &[0, 1]);
    world.forget(0);
    world.forget(1);
    world.reserve().unwrap();
}

fn one_replica_stays_with_the_primary(world: &mut World) {
    cut_off(world, &[0, 1]);
    world.run_ms(2_000);
}

fn primary_misses_an_addition(world: &mut World) {
    world.filter(FilterAction::Hold, addition);
    world.reserve().unwrap();
    world.run_ms(300);
    cut_off(world, &[0, 1]);
    world.release_where(addition);
    world.run_ms(2_000);
}

fn primary_is_declared_gone(world: &mut World) {
    cut_off(world, &[0]);
    world.forget(0);
    world.run_ms(1_000);
}

fn handover_without_release(world: &mut World) {
    world.filter(FilterAction::Lose, learn(0));
    hand_over_to(world, 1);
    world.isolate(0);
    world.run_ms(1_000);
}

fn pair_is_declared_gone(world: &mut World) {
    // The wait counts from the last renewal, and not from the leader's election.
    world.run_ms(10_000);
    replace_pair(world);
    world.run_ms(90_000);
}

fn pair_is_declared_gone_under_a_new_leader(world: &mut World) {
    replace_pair(world);
    world.set_leader(2);
    world.run_ms(91_000);
}

fn replica_restarts_beside_a_forgotten_primary(world: &mut World) {
    cut_off(world, &[0]);
    world.crash(1, false, Some(MS));
    world.forget(0);
    world.run_ms(1_000);
}

fn terminating_pair_is_declared_gone(world: &mut World, terminating: usize) {
    world.input(terminating, Input::Leave);
    world.run_ms(100);
    replace_pair(world);
    world.run_ms(1_000);
}

fn grant_comes_late(world: &mut World) {
    let grant = |e: &Envelope| matches!(e.packet, Packet::Grant { .. });
    world.filter(FilterAction::Hold, grant);
    world.run_ms(60);
    primary_is_declared_gone(world);
    world.release_where(grant);
    world.run_ms(1);
}
