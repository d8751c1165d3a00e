//! Tests which changes of a node call for another plan.

use ringmaster_plan::observed::{Node, Taint};
use ringmaster_plan::plan;
use ringmaster_ring::MemberId;

use crate::world::World;

fn is_affected(world: &World, name: &str, change: impl FnOnce(&mut Node)) -> bool {
    let before = world.nodes.get(name);
    let mut after = before.cloned().unwrap_or(Node { ready: true, ..Node::default() });
    change(&mut after);
    plan(&world.observed(), world.now).nodes.is_affected(name, before, Some(&after))
}

fn in_zone(zone: &str) -> impl FnOnce(&mut Node) {
    move |node| drop(node.labels.insert("topology.kubernetes.io/zone".to_owned(), zone.to_owned()))
}

#[test]
fn only_what_concerns_its_members_wakes_a_well_placed_cluster() {
    let world = World::settled("{shards: 1, copies: 2}");
    let own = world.node_of(MemberId(1)).unwrap();
    let empty = world.nodes.keys().find(|node| world.members_on(node).is_empty()).unwrap();
    let changes: [fn(&mut Node); 4] = [
        |node| node.unschedulable = true,
        |node| node.ready = false,
        |node| node.taints.push(Taint { key: "karpenter.sh/disrupted".to_owned(), ..Taint::default() }),
        |node| in_zone("zone-9")(node),
    ];
    for change in changes {
        assert!(is_affected(&world, own, change) && !is_affected(&world, empty, change));
    }
    assert!(!is_affected(&world, own, |node| drop(node.labels.insert("team".to_owned(), "shop".to_owned()))));
    assert!(!is_affected(&world, "new", in_zone("zone-9")));
    assert!(plan(&world.observed(), world.now).nodes.is_affected(own, world.nodes.get(own), None));
}

#[test]
fn a_new_node_wakes_a_cluster_only_if_a_member_would_move_there() {
    let settled_on = |nodes: &[(&str, &str)]| {
        let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 2}").unwrap(), nodes);
        world.settle(100);
        world.run(12);
        world
    };
    let one_zone = settled_on(&[("node1", "zone-1"), ("node2", "zone-1"), ("node3", "zone-1")]);
    assert!(is_affected(&one_zone, "new", in_zone("zone-2")) && !is_affected(&one_zone, "new", in_zone("zone-1")));
    let two_nodes = settled_on(&[("node1", "zone-1"), ("node2", "zone-2")]);
    assert!(is_affected(&two_nodes, "new", in_zone("zone-1")), "one node has the majority of the votes");
    assert!(!is_affected(&two_nodes, "new", |node| node.ready = false));
}
