//! Tests automatic lingering: which clients a retired member waits for, and how it moves them to other members.

use std::io::Write;
use std::time::Duration;

use ringmaster_node::ClientStats;
use ringmaster_ring::{Ring, ShardId};

use super::forwarding::Pair;
use super::harness::{Client, ME, Node, until};
use super::stable_addresses::with_stable_addresses;

const MOVING: &str = "[MOVING 1 0 nil]";

fn is_needed(node: &Node) -> bool {
    std::thread::sleep(Duration::from_millis(20));
    ClientStats::last_use_ms(&*node.shared) == Some(0)
}

/// A pair whose first member has handed over.
fn pair(cluster_mode: bool) -> Pair {
    let mut pair = Pair::with_proxy_port(cluster_mode);
    pair.hand_over();
    pair
}

#[test]
fn a_retired_member_lingers_for_an_idle_client_only_if_closing_would_cause_an_error() {
    let mut pair = pair(false);
    let mut idle = pair.first.connect();
    assert_eq!(idle.ask("SET a 1"), "OK");
    pair.publish_ring(|ring| ring.settings.quick_linger = true);
    pair.retire_first(600);
    for request in ["MULTI", "WATCH a", "BLPOP list 0", "CLIENT SETINFO LIB-NAME jedis"] {
        let mut client = pair.first.connect();
        client.send_bytes(format!("GET a\r\n{request}\r\n").as_bytes());
        until(request, || is_needed(&pair.first) && is_needed(&pair.first));
        drop(client);
        until("only the idle client is left", || !is_needed(&pair.first));
    }
    idle.expect_eof();
}

#[test]
fn a_subscriber_of_redis_py_notices_the_close_at_its_next_write() {
    for cluster_mode in [false, true] {
        let mut pair = pair(cluster_mode);
        let port = pair.first.handle.as_ref().unwrap().proxy_port().unwrap();
        let clients = [
            ("redis-py", "SUBSCRIBE result", true),
            ("redis-py", "UNSUBSCRIBE result", true),
            ("redis-py", "GET b", false),
            ("ioredis", "SUBSCRIBE result", false),
        ]
        .map(|(library, request, is_reset)| {
            let mut client = Client::connect(port);
            assert_eq!(client.ask(&format!("CLIENT SETINFO LIB-NAME {library}")), "OK");
            assert_eq!(client.ask("GET b"), "nil");
            client.ask(request);
            (client, format!("{library}, {request}, cluster mode: {cluster_mode}"), is_reset)
        });
        pair.retire_first(1);
        for (mut client, case, is_reset) in clients {
            let _waits_for_the_close = client.stream.peek(&mut [0]);
            assert_eq!(client.stream.write_all(b"SUBSCRIBE next\r\n").is_err(), is_reset, "{case}");
        }
    }
}

#[test]
fn an_idle_cluster_connection_of_redis_rs_keeps_a_retired_member_for_the_full_time() {
    let mut node = with_stable_addresses();
    node.publish_ring(|ring| (ring.settings.quick_linger, ring.settings.linger_s) = (true, 600));
    node.hand_over();
    node.retire_me();
    assert!(!is_needed(&node));
    let _idle = redis::Client::open(("127.0.0.1", node.port())).unwrap().get_connection().unwrap();
    until("the client may ask this member for the topology", || is_needed(&node));
    node.publish_ring(|ring| ring.settings.linger_s = 0);
    until("the full time is over", || !is_needed(&node));
}

#[test]
fn a_member_without_a_stable_address_lingers_for_the_full_time() {
    let changes: [fn(&mut Ring); 3] = [
        |ring| ring.stable_addresses.addresses.hosts.clear(),
        |ring| ring.members.get_mut(&ME.member).unwrap().stable_address = None,
        |ring| drop(ring.shards.remove(&ShardId(0))),
    ];
    for change in changes {
        let mut node = with_stable_addresses();
        node.publish_ring(|ring| (ring.settings.quick_linger, ring.settings.linger_s) = (true, 600));
        node.hand_over();
        node.retire_me();
        assert!(!is_needed(&node));
        node.publish_ring(change);
        until("a client may still know its address", || is_needed(&node));
        node.publish_ring(|ring| ring.settings.linger_s = 0);
        until("the full time is over", || !is_needed(&node));
    }
}

#[test]
fn lettuce_is_disconnected_after_a_redirect_and_other_cluster_clients_are_not() {
    let mut node = with_stable_addresses();
    let mut lettuce = node.connect();
    let mut other = node.connect();
    assert_eq!(lettuce.ask("CLIENT SETINFO LIB-NAME Lettuce"), "OK");
    node.publish_ring(|ring| ring.settings.quick_linger = true);
    node.hand_over();
    node.retire_me();
    assert_eq!(other.ask("MULTI"), "OK");
    until("the member knows that it is retired", || is_needed(&node));
    assert_eq!(other.ask("DISCARD"), "OK");
    std::thread::sleep(Duration::from_secs(17));
    for client in [&mut lettuce, &mut other] {
        assert_eq!(client.ask("GET bar"), "-MOVED 5061 10.96.0.1:6379");
    }
    lettuce.expect_eof();
    assert_eq!(other.ask("PING"), "PONG");
}

#[test]
fn maintenance_notifications_need_resp3_and_a_known_endpoint_type() {
    let node = Node::primary();
    let mut client = node.connect();
    assert!(client.ask("CLIENT MAINT_NOTIFICATIONS ON").contains("HELLO 3"));
    client.ask("HELLO 3");
    for right in ["on", "OFF", "ON moving-endpoint-type none", "ON MOVING-ENDPOINT-TYPE external-fqdn"] {
        assert_eq!(client.ask(&format!("CLIENT MAINT_NOTIFICATIONS {right}")), "OK");
    }
    for wrong in ["maybe", "ON moving-endpoint-type", "ON moving-endpoint-type pigeon", "OFF now"] {
        assert!(client.ask(&format!("CLIENT MAINT_NOTIFICATIONS {wrong}")).starts_with("-ERR syntax error"));
    }
}

#[test]
fn moving_precedes_one_reply_of_a_forwarded_connection() {
    let pair = pair(false);
    let port = pair.first.port();
    check_moving(pair, port);
}

#[test]
fn moving_precedes_one_reply_at_the_proxy_port() {
    let pair = pair(true);
    let port = pair.first.handle.as_ref().unwrap().proxy_port().unwrap();
    check_moving(pair, port);
}

fn check_moving(mut pair: Pair, port: u16) {
    let connect = |(library, endpoint, then, gets_push): (&'static str, &str, &'static str, bool)| {
        let mut client = Client::connect(port);
        client.ask("HELLO 3");
        assert_eq!(client.ask(&format!("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type {endpoint}")), "OK");
        assert_eq!(client.ask(&format!("CLIENT SETINFO LIB-NAME {library}")), "OK");
        client.ask(then);
        (client, (library, then), gets_push)
    };
    let clients = [
        ("go-redis(,go1.25)", "internal-ip", "GET b", true),
        ("Lettuce", "external-fqdn", "PING", true),
        ("redis-py", "none", "PING", true),
        ("redis-py", "internal-ip", "PING", false),
        ("node-redis", "none", "PING", false),
        ("unknown", "internal-ip", "PING", false),
        ("Lettuce", "none", "MULTI", false),
        ("Lettuce", "none", "WATCH b", false),
        ("Lettuce", "none", "SUBSCRIBE news", false),
        ("Lettuce", "none", "HELLO 2", false),
        ("Lettuce", "none", "CLIENT MAINT_NOTIFICATIONS OFF", false),
    ];
    let mut clients = clients.map(connect);
    let (mut busy, ..) = connect(("Lettuce", "none", "PING", true));
    pair.retire_first(600);
    until("the push is due", || busy.ask("GET b") == MOVING);
    clients[0].0.expect_silence();
    for (mut client, case, gets_push) in clients {
        assert_eq!(client.ask("GET b") == MOVING, gets_push, "{case:?}");
        if gets_push {
            assert_eq!([client.reply(), client.ask("GET b")], ["nil", "nil"], "{case:?}");
        }
    }
}
