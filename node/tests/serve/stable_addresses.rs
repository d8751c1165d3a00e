//! Tests what clients see of stable addresses, which stay the same when members are replaced.

use std::collections::BTreeMap;

use ringmaster_ring::{MemberId, ShardId, StableAddress, StableAddressTable, Version};
use ringmaster_testkit::ports::free_port;

use super::harness::{Client, Node};

/// A node with stable addresses: the first shard has two copies and the second has one, and each has one unassigned
/// address.
pub fn with_stable_addresses() -> Node {
    add_stable_addresses(Node::primary())
}

pub fn add_stable_addresses(mut node: Node) -> Node {
    node.publish_ring(|ring| {
        for (member, index) in [(1, 0), (2, 1), (3, 0)] {
            ring.members.get_mut(&MemberId(member)).unwrap().stable_address = Some(StableAddress(index));
        }
        let hosts = |shard: u16, count| (0..count).map(|index| format!("10.96.{shard}.{index}")).collect();
        ring.stable_addresses.version = Version(1);
        ring.stable_addresses.addresses = StableAddressTable {
            port: 6379,
            hosts: BTreeMap::from([(ShardId(0), hosts(0, 3)), (ShardId(1), hosts(1, 2))]),
            names: "{shard}-{place}.places.test".to_owned(),
        };
    });
    node
}

#[test]
fn replies_contain_stable_addresses_instead_of_pod_addresses() {
    let node = with_stable_addresses();
    let id = |serial: u32| format!("{serial:08x}{:032x}", 0xabc);
    let one = id(1);
    let two = id(2);
    let three = id(3);
    let mut client = node.connect();
    assert_eq!(client.ask("GET foo"), "-MOVED 12182 10.96.1.0:6379");
    assert_eq!(
        client.ask("CLUSTER SLOTS"),
        format!(
            "[[0 8191 [10.96.0.0 6379 {one} []] [10.96.0.1 6379 {two} []]] [8192 16383 [10.96.1.0 6379 {three} []]]]"
        )
    );
    let requests = ["CLUSTER NODES", "CLUSTER SHARDS", "INFO replication", "ROLE"];
    for reply in requests.map(|words| client.ask(words)) {
        assert!(!reply.contains("127.0.0.1"), "{reply}");
    }
}

#[test]
fn an_unassigned_address_is_listed_as_a_failed_replica() {
    let node = with_stable_addresses();
    let mut client = node.connect();
    let nodes = client.ask("CLUSTER NODES");
    let free: Vec<&str> = nodes.lines().filter(|line| line.contains("fail")).collect();
    let id = |start: &str| format!("{start}{:032x}", 0xabc);
    let line = |start, host, primary| format!("{} {host}:6379@0 slave,fail {} 0 0 1 connected", id(start), id(primary));
    assert_eq!(free, [line("f0020000", "10.96.0.2", "00000001"), line("f0010001", "10.96.1.1", "00000003")]);
    assert_eq!(nodes.lines().count(), 5);
    assert_eq!(client.ask("CLUSTER SHARDS").matches("health fail").count(), 2);
    assert_eq!(client.ask(&format!("CLUSTER REPLICAS {}", id("00000001"))).matches("slave").count(), 2);
}

/// A node with a guest port, which is the target of unassigned addresses.
fn with_guest_port() -> (Node, u16) {
    let port = free_port();
    let node = add_stable_addresses(Node::with(|config| config.guest_port = Some(port)));
    (node, port)
}

/// Hands over to the other member, and assigns it the stable address `index`.
fn hand_over(node: &mut Node, index: u16) {
    node.publish_ring(|ring| ring.members.get_mut(&MemberId(2)).unwrap().stable_address = Some(StableAddress(index)));
    node.hand_over();
}

/// Leaves the client in the middle of a request, whose end the test sends later.
fn begin_request(mut client: Client) -> Client {
    assert_eq!(client.ask("SET b 1"), "OK");
    client.send_bytes(b"*2\r\n$3\r\nGET\r\n");
    client
}

#[test]
fn a_guest_port_client_is_closed_if_a_redirect_could_return_it_to_the_same_connection() {
    let (mut node, port) = with_guest_port();
    let busy = begin_request(Client::connect(port));
    let mut idle = Client::connect(port);
    let mut others = node.connect();
    assert_eq!((idle.ask("GET b"), others.ask("GET b")), ("1".to_owned(), "1".to_owned()));
    hand_over(&mut node, 2);
    idle.expect_eof();
    let mut busy = busy;
    let moved = "-MOVED 3300 10.96.0.2:6379";
    assert_eq!(busy.send_bytes(b"$1\r\nb\r\n").reply(), moved);
    busy.expect_eof();
    for _ in 0..3 {
        assert_eq!(others.ask("GET b"), moved, "this client did not connect through the guest port");
    }
}

#[test]
fn a_retired_member_closes_a_client_that_it_redirects_to_its_own_former_address() {
    for (index, is_own_address) in [(0, true), (2, false)] {
        let mut node = with_stable_addresses();
        let mut client = begin_request(node.connect());
        hand_over(&mut node, 1);
        node.retire_me();
        node.publish_ring(|ring| {
            ring.members.get_mut(&MemberId(2)).unwrap().stable_address = Some(StableAddress(index))
        });
        let moved = format!("-MOVED 3300 10.96.0.{index}:6379");
        assert_eq!(client.send_bytes(b"$1\r\nb\r\n").reply(), moved);
        match is_own_address {
            true => client.expect_eof(),
            false => assert_eq!(client.ask("GET b"), moved),
        }
    }
}
