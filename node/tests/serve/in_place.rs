//! Tests that a primary executes its own shard's requests at the proxy port itself, in order and without errors.

use std::sync::atomic::{AtomicBool, Ordering};

use ringmaster_ring::ShardId;

use super::harness::Client;
use super::sidecar_site::{TWO_SHARDS, ask_all};
use crate::support::cluster::InProcessCluster;

/// The key `b` is in shard 0, and `a` in shard 1.
fn at_primary_of_b(test: &'static str) -> (InProcessCluster, Client) {
    let cluster = InProcessCluster::new(test, TWO_SHARDS);
    assert_eq!(Client::connect(cluster.primary_of(ShardId(0)).port()).ask("DEL b"), "0");
    let client = Client::connect(cluster.primary_of(ShardId(0)).proxy_port());
    (cluster, client)
}

#[test]
fn a_primary_does_not_connect_to_itself() {
    let (cluster, mut client) = at_primary_of_b("in-place");
    let requests = "SET b 1|INCR b|EVAL return(redis.call('INCR',KEYS[1])) 1 b|SETNX b 9|GET b|LPUSH b x";
    assert!(ask_all(&mut client, requests).starts_with("OK|2|3|0|3|-WRONGTYPE"));
    let clients = Client::connect(cluster.primary_of(ShardId(0)).port()).ask("CLIENT LIST");
    assert_eq!(clients.matches("cmd=lpush").count(), 1, "{clients}");
    assert_eq!(client.ask("WAIT 1 0"), "1");
}

#[test]
fn silent_writes_to_several_shards_run_although_their_client_has_closed() {
    let (cluster, mut reader) = at_primary_of_b("in-place-closed");
    for count in 1..=20 {
        let mut client = Client::connect(cluster.primary_of(ShardId(0)).proxy_port());
        client.send_bytes(b"CLIENT REPLY OFF\r\nINCR b\r\nINCR a\r\n").half_close().expect_closed();
        assert_eq!(reader.ask("MGET a b"), format!("[{count} {count}]"));
    }
}

#[test]
fn pipelines_keep_their_order_through_handovers() {
    let own = ["INCR b", "GET b", "EVAL \"return redis.call('GET', KEYS[1])\" 1 b"];
    let mixed = ["INCR b", "INCR a", "GET b", "GET a"];
    for requests in [&own[..1], &own, &mixed] {
        let (cluster, mut client) = at_primary_of_b("in-place-handovers");
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                (0..6).for_each(|_| cluster.hand_over(ShardId(0)));
                is_over.store(true, Ordering::SeqCst);
            });
            let mut count = 0;
            while !is_over.load(Ordering::SeqCst) {
                client.send_bytes((requests.join("\r\n") + "\r\n").repeat(5).as_bytes());
                for _ in 0..5 {
                    count += 1;
                    requests.iter().for_each(|request| assert_eq!(client.reply(), count.to_string(), "{request}"));
                }
            }
        });
    }
}
