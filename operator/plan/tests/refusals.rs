//! Tests of how the status reports steps that were refused.

use crate::world::World;
use ringmaster_plan::{Blocker, plan, plan_refused};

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
