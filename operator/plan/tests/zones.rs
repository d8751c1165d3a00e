//! Tests of which zone a spare is assigned to.

use crate::world::World;
use ringmaster_plan::Step;

/// Drains `node1`, and returns the zone of the spare for its copy. The other copy is in `zone-2`.
fn zone_of_spare(more_nodes: &[(&str, &str)]) -> Option<String> {
    let spec = serde_yaml::from_str("{shards: 1, copies: 2}").unwrap();
    let nodes = [&[("node1", "zone-1"), ("node2", "zone-2")], more_nodes].concat();
    let mut world = World::new(spec, &nodes);
    more_nodes.iter().for_each(|(node, _)| world.cordon(node, true));
    while world.ring.is_none() {
        world.turn(|| true);
    }
    more_nodes.iter().for_each(|(node, _)| world.cordon(node, false));
    world.settle(200);
    world.cordon("node1", true);
    let steps = (0..10).flat_map(|_| world.turn(|| true).steps);
    let mut created =
        steps.filter_map(|planned| if let Step::CreateMember(new) = planned.step { Some(new) } else { None });
    created.find(|new| new.shard.is_some()).unwrap().zone
}

#[test]
fn a_spare_stays_in_its_zone_or_goes_to_one_without_a_copy() {
    let zone = |name: &str| Some(name.to_owned());
    assert_eq!(zone_of_spare(&[("node3", "zone-2"), ("node4", "zone-3"), ("node5", "zone-1")]), zone("zone-1"));
    assert_eq!(zone_of_spare(&[("node3", "zone-2"), ("node4", "zone-3")]), zone("zone-3"));
    assert_eq!(zone_of_spare(&[("node3", ""), ("node4", "zone-3")]), zone("zone-3"), "a node without a zone");
    assert_eq!(zone_of_spare(&[("node3", "zone-2")]), zone("zone-1"), "an autoscaler may start a node there");
}
