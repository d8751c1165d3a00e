//! Tests the nodes that a cluster client sees through its sidecar: they lead to the shards, and together answer as one
//! cluster, whether or not they match the shards.

use std::net::TcpStream;
use std::sync::atomic::Ordering;

use ringmaster_node::ClientStats;
use ringmaster_ring::{FeatureLevel, ShardId, Slot, SlotRange};
use ringmaster_sidecar::nodes::Node;

use super::harness::{Client, until};
use super::sidecar_site::{Site, TWO_SHARDS, ask_all};
use crate::support::cluster::Shape;

fn nodes(site: &Site, count: u8) -> Vec<(Client, SlotRange)> {
    let connect = |node: Node| Client::over(TcpStream::connect((node.ip(), site.sidecar.port)).unwrap());
    Node::all(count).map(|(node, slots)| (connect(node), slots)).collect()
}

/// The address and the slots of each node that is shown.
fn shown(client: &mut Client) -> Vec<String> {
    let address_and_slots = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        format!("{} {}", words[1].split(':').next().unwrap(), words[8])
    };
    client.ask("CLUSTER NODES").lines().map(address_and_slots).collect()
}

fn words(array: &str) -> Vec<String> {
    array.replace(['[', ']'], " ").split_whitespace().map(str::to_owned).collect()
}

fn is_in(slots: SlotRange, name: &str) -> bool {
    slots.contains(Slot::of_key(name.as_bytes()))
}

#[test]
fn a_sidecar_keeps_the_nodes_that_matched_the_shards_when_it_started() {
    let mut site = Site::with_nodes(TWO_SHARDS);
    let halves = ["127.0.2.1 0-8191", "127.0.2.2 8192-16383"];
    assert_eq!(shown(&mut site.connect()), halves);
    assert!(site.connect().ask("CLUSTERSCAN 0").contains("covers only one member"));
    let ids = nodes(&site, 2).into_iter().map(|(mut client, _)| client.ask("CLUSTER MYID")).collect::<Vec<_>>();
    assert_ne!(ids[0], ids[1]);
    site.cluster.move_slots(SlotRange::new(0, 4_095).unwrap(), ShardId(0), ShardId(1));
    site.route_to(4);
    assert_eq!(shown(&mut site.connect()), halves);
    assert_eq!(nodes(&site, 2).into_iter().map(|(mut client, _)| client.ask("CLUSTER MYID")).collect::<Vec<_>>(), ids);
    until("a new sidecar shows quarters", || {
        site.restart_with_nodes();
        shown(&mut site.connect())[..2] == ["127.0.4.1 0-4095", "127.0.4.2 4096-8191"]
    });
}

#[test]
fn one_shard_and_the_previous_release_are_shown_as_one_node() {
    let previous = Shape { level: FeatureLevel::PREVIOUS_RELEASE, ..TWO_SHARDS };
    for shape in [Shape { shards: 1, ..TWO_SHARDS }, previous] {
        assert_eq!(shown(&mut Site::with_nodes(shape).connect()), ["127.0.0.1 0-16383"]);
    }
}

#[test]
fn the_connection_of_a_node_moves_to_its_shard_and_serves_any_key() {
    let site = Site::with_nodes(TWO_SHARDS);
    let (mut client, slots) = nodes(&site, 2).remove(1);
    assert!(is_in(slots, "a") && !is_in(slots, "b"));
    assert_eq!(client.ask("MSET a 1 b 2"), "OK");
    for moves in 1..=2 {
        until("the connection has moved", || {
            (0..20).for_each(|_| assert_eq!(client.ask("SET a 1"), "OK"));
            site.sidecar.counters.moved.load(Ordering::SeqCst) == moves
        });
        assert_eq!(ask_all(&mut client, "GET a|GET b"), "1|2");
        let primary = site.cluster.primary_of(ShardId(1));
        until("the primary has it", || primary.shared().connections().with_sidecar == 1);
        site.cluster.hand_over(ShardId(1));
    }
}

#[test]
fn later_connections_of_a_node_begin_at_its_shard_until_that_member_is_gone() {
    let mut site = Site::with_nodes(TWO_SHARDS);
    let (mut first, _) = nodes(&site, 2).remove(1);
    assert_eq!(first.ask("SET a 1"), "OK");
    until("one request has moved it", || site.sidecar.counters.moved.load(Ordering::SeqCst) == 1);
    let (mut second, _) = nodes(&site, 2).remove(1);
    assert_eq!(ask_all(&mut second, "PING"), "PONG");
    until("the primary has both", || site.cluster.primary_of(ShardId(1)).shared().connections().with_sidecar == 2);
    drop((first, second));
    site.cluster.kill_primary_of(ShardId(1));
    assert_eq!(nodes(&site, 2).remove(1).0.ask("SET b 2"), "OK");
}

#[test]
fn each_node_answers_for_its_own_keys_and_localhost_for_all() {
    let site = Site::with_nodes(TWO_SHARDS);
    site.cluster.move_slots(SlotRange::new(100, 3_000).unwrap(), ShardId(0), ShardId(1));
    let mut whole = site.connect();
    let mut keys: Vec<String> = (0..200).map(|number| format!("k{number}")).collect();
    keys.sort();
    for count in [2, 3, 12] {
        keys.iter().for_each(|key| assert_eq!(whole.ask(&format!("SET {key} 1")), "OK"));
        let mut size = 0;
        for (mut client, slots) in nodes(&site, count) {
            let mut listed = words(&client.ask("KEYS *"));
            let mut scanned = Vec::new();
            let mut cursor = "0".to_owned();
            loop {
                let mut page = words(&client.ask(&format!("SCAN {cursor} COUNT 7")));
                cursor = page.remove(0);
                scanned.extend(page);
                if cursor == "0" {
                    break;
                }
            }
            listed.sort();
            scanned.sort();
            let own: Vec<String> = keys.iter().filter(|key| is_in(slots, key)).cloned().collect();
            assert_eq!((&listed, &scanned), (&own, &own), "{slots:?}");
            size += client.ask("DBSIZE").parse::<usize>().unwrap();
        }
        assert_eq!((size, whole.ask("DBSIZE"), words(&whole.ask("KEYS *")).len()), (200, "200".to_owned(), 200));
        for (mut client, _) in nodes(&site, count) {
            assert_eq!(ask_all(&mut client, "FLUSHDB|KEYS *"), "OK|[]");
        }
        assert_eq!(whole.ask("DBSIZE"), "0");
    }
}

#[test]
fn a_library_that_is_loaded_at_each_node_reaches_each_shard_once() {
    let site = Site::with_nodes(TWO_SHARDS);
    let code = b"#!lua name=shop\nredis.register_function('one', function() return 1 end)";
    let mut whole = site.connect();
    for count in [2, 5] {
        for (mut client, _) in nodes(&site, count) {
            assert_eq!(client.send_args(&[b"FUNCTION", b"LOAD", code]).reply(), "shop");
        }
        assert_eq!(ask_all(&mut whole, "FCALL one 1 a|FCALL one 1 b"), "1|1");
        nodes(&site, count).iter_mut().for_each(|(client, _)| assert_eq!(client.ask("FUNCTION DELETE shop"), "OK"));
        assert_eq!(whole.ask("FUNCTION LIST"), "[]");
    }
}

#[test]
fn a_notification_and_a_subscriber_are_reported_by_one_node() {
    let site = Site::with_nodes(Shape { is_attached: true, ..TWO_SHARDS });
    let mut whole = site.connect();
    assert_eq!(whole.ask("CONFIG SET notify-keyspace-events E$"), "OK");
    for port in site.cluster.ports() {
        until("all have the setting", || Client::connect(port).ask("CONFIG GET notify-keyspace-events").contains('E'));
    }
    let channel = "__keyevent@0__:set";
    let mut subscribers = nodes(&site, 3);
    for (client, _) in &mut subscribers {
        client.ask(&format!("SUBSCRIBE {channel}"));
        client.ask("SUBSCRIBE news");
        client.ask("PING");
    }
    let mut askers = nodes(&site, 3);
    until("each subscriber is counted once", || {
        let counts = askers.iter_mut().map(|(client, _)| words(&client.ask("PUBSUB NUMSUB news")).remove(1));
        counts.map(|count| count.parse::<usize>().unwrap()).sum::<usize>() == 3
    });
    let script = b"return redis.call('PUBSUB', 'NUMSUB', 'news')[2]";
    for ((client, _), key) in askers.iter_mut().zip([b"b", b"c", b"a"]) {
        (0..200).for_each(|_| assert_eq!(client.send_args(&[b"EVAL", script, b"1", key]).reply(), "3"));
    }
    for key in ["a", "b", "c"] {
        assert_eq!(whole.ask(&format!("SET {key} 1")), "OK");
        let (client, _) = subscribers.iter_mut().find(|(_, slots)| is_in(*slots, key)).unwrap();
        assert_eq!(client.reply(), format!("[message {channel} {key}]"));
    }
    whole.ask("PUBLISH news all");
    for (client, _) in &mut subscribers {
        assert_eq!(client.reply(), "[message news all]");
        client.expect_silence();
    }
}
