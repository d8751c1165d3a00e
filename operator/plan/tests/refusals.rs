//! Tests of specs and steps that are refused: only the change stops, and the status says why.

use crate::world::World;
use ringmaster_plan::crd::OnDelete;
use ringmaster_plan::{Blocker, Step, blocked_status, plan, plan_refused};
use ringmaster_ring::MemberId;

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];

fn forbidden() -> Vec<Blocker> {
    vec![Blocker { reason: "Forbidden".to_owned(), message: "not done: exceeded quota".to_owned() }]
}

#[test]
fn a_refused_step_is_reported_in_the_conditions_and_changes_no_step() {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 3}").unwrap(), &NODES);
    world.settle(60);
    world.cordon("node1", true);
    let observed = world.observed();
    let refused = plan_refused(&observed, forbidden(), world.now);
    assert_eq!(refused.steps, plan(&observed, world.now).steps);
    for (kind, status) in [("Progressing", "False"), ("Degraded", "True"), ("Ready", "True")] {
        let condition = refused.status.conditions.iter().find(|condition| condition.type_ == kind).unwrap();
        assert_eq!(condition.status, status, "{condition:?}");
        assert!(kind == "Ready" || condition.reason == "Forbidden" && condition.message.contains("exceeded quota"));
    }
}

/// Otherwise every reconcile would write the status of a cluster that waits for quota.
#[test]
fn the_same_refusal_leaves_the_status_as_it_is() {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 3}").unwrap(), &NODES);
    world.settle(60);
    world.cordon("node1", true);
    let mut observed = world.observed();
    let first = plan_refused(&observed, forbidden(), world.now).status;
    observed.cluster.status = Some(first.clone());
    let later = ringmaster_plan::Timestamp::from_second(world.now.as_second() + 100).unwrap();
    assert_eq!(plan_refused(&observed, forbidden(), later).status, first);
}

const PAIR: &str = "{shards: 1, copies: 2}";

fn misspell_time_zone(world: &mut World) {
    world.cluster.spec.maintenance.window = serde_yaml::from_str("{from: '02:00', hours: 1, timeZone: CEST}").unwrap();
}

fn add_label(world: &mut World, label: &str) {
    world.cluster.spec.pod.labels.insert(label.to_owned(), "shop".to_owned());
}

/// Cordons the node of member 1, and returns whether it is empty after this many turns.
fn drains_within(world: &mut World, turns: u32) -> bool {
    let node = world.node_of(MemberId(1)).unwrap().to_owned();
    world.cordon(&node, true);
    world.run(turns);
    world.members_on(&node).is_empty()
}

#[test]
fn a_refused_edit_changes_nothing_and_stops_no_drain() {
    let edits: [fn(&mut World); 3] =
        [misspell_time_zone, |world| add_label(world, "cost center"), |world| add_label(world, "forbidden")];
    for edit in edits {
        let mut world = World::settled(PAIR);
        world.forbidden_labels.insert("forbidden".to_owned());
        (world.cluster.spec.copies, world.cluster.spec.threads) = (3, 2);
        edit(&mut world);
        let planned = world.turn(|| true);
        assert!(planned.steps.is_empty() && !planned.blocks_evictions);
        assert!(drains_within(&mut world, 20), "{}", world.log.join("\n"));
        assert!(world.condition("Stalled").starts_with("True InvalidSpec"), "{}", world.condition("Stalled"));
        assert_eq!((world.fewest_copies, world.workloads.len()), (2, 3));
    }
}

#[test]
fn lost_copies_are_reported_and_return_although_the_spec_is_invalid() {
    for lost in [&[1, 2][..], &[1, 2, 3]] {
        let mut world = World::settled(PAIR);
        misspell_time_zone(&mut world);
        lost.iter().for_each(|id| world.kill_pod(MemberId(*id)));
        assert_eq!(world.turn(|| true).status.copies.summary, "0/2");
        assert!(world.condition("Ready").starts_with("False"));
        world.run(200);
        for kind in ["Ready", "Redundant", "DataLost", "Stalled"] {
            assert!(world.condition(kind).starts_with("True"), "{kind} {}", world.condition(kind));
        }
    }
}

/// The members' own spec is older than the last accepted one.
#[test]
fn a_refused_edit_does_not_take_back_an_earlier_one() {
    let mut world = World::settled("{shards: 2, copies: 2}");
    (world.cluster.spec.shards, world.cluster.spec.threads) = (1, 2);
    world.run(2);
    misspell_time_zone(&mut world);
    world.settle(300);
    assert_eq!(world.ring.as_ref().unwrap().shards.len(), 1);
    assert!(world.workloads.keys().all(|id| id.0 > 4), "{}", world.log.join("\n"));
}

#[test]
fn a_spec_that_was_invalid_before_the_operator_was_upgraded_stops_no_drain() {
    let mut world = World::settled(PAIR);
    world.cluster.status.as_mut().unwrap().accepted_spec.clear();
    misspell_time_zone(&mut world);
    world.cluster.spec.threads = 2;
    assert!(drains_within(&mut world, 20));
    assert_eq!(world.workloads.keys().map(|id| id.0).collect::<Vec<_>>(), [2, 3, 4]);
}

#[test]
fn a_spec_that_is_rebuilt_from_the_members_keeps_a_valid_window() {
    let mut world = World::settled(PAIR);
    world.cluster.status.as_mut().unwrap().accepted_spec.clear();
    world.cluster.spec.maintenance.window = serde_yaml::from_str("{from: '02:00', hours: 1}").unwrap();
    add_label(&mut world, "cost center");
    assert!(world.turn(|| true).status.accepted_spec.contains("02:00"));
}

#[test]
fn volumes_can_be_retained_while_the_spec_is_refused() {
    let mut world = World::settled("{shards: 1, copies: 2, storage: {type: Volume, onDelete: Delete}}");
    misspell_time_zone(&mut world);
    assert!(world.turn(|| true).steps.is_empty());
    world.cluster.spec.storage.on_delete = Some(OnDelete::Retain);
    let steps = world.turn(|| true).steps;
    assert!(!steps.is_empty() && steps.iter().all(|planned| matches!(planned.step, Step::Volume(_))), "{steps:?}");
}

#[test]
fn a_policy_that_refuses_an_accepted_spec_holds_a_drain_for_two_minutes() {
    let mut world = World::settled(PAIR);
    add_label(&mut world, "team");
    world.turn(|| true);
    world.forbidden_labels.insert("team".to_owned());
    assert!(drains_within(&mut world, 160), "{}", world.log.join("\n"));
    world.forbidden_labels.clear();
    world.settle(300);
    assert!(world.workloads.values().all(|it| it.set.as_ref().unwrap().recipe.as_ref().unwrap().contains("team")));
    assert_eq!(world.fewest_copies, 2);
}

#[test]
fn an_operator_that_cannot_observe_claims_nothing() {
    let mut world = World::settled(PAIR);
    let status = blocked_status(&world.cluster, "LookFailed", "forbidden".to_owned(), world.now);
    assert_eq!((&*status.copies.summary, &*status.shards.summary), ("?/2", "?/1"));
    world.cluster.status = Some(status);
    for kind in ["Ready", "Redundant", "Degraded", "DataLost"] {
        assert!(world.condition(kind).starts_with("Unknown LookFailed"), "{kind} {}", world.condition(kind));
    }
    assert!(world.turn(|| true).steps.is_empty() && world.condition("Ready").starts_with("True"));
}
