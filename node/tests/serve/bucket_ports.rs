//! Tests buckets over memcached and HTTP. The ports are open only while a bucket needs them, and the credentials or the
//! port decide which keys a client sees.

use std::net::TcpStream;
use std::sync::Arc;

use ringmaster_node::serve::ProtocolPort;
use ringmaster_ring::{Bucket, BucketPlacement, BucketsChange, Command, Ring, ShardId};
use ringmaster_testkit::ports::{free_port, free_ports};

use super::harness::{Client, until};
use super::http_api::HttpClient;
use super::memcached::{Memcached, node_with};
use crate::support::buckets::{PASSWORD, bucket};
use crate::support::cluster::{InProcessCluster, SHAPE, Shape};

/// Headers that log in the users `shop` and `blog` with [`PASSWORD`].
const SHOP: &str = "|Authorization: Basic c2hvcDpvcGVuLXNlc2FtZQ==";
const BLOG: &str = "|Authorization: Basic YmxvZzpvcGVuLXNlc2FtZQ==";

fn is_listening(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_ok()
}

#[test]
fn ports_are_open_while_a_bucket_needs_them() {
    // A bucket's own port is the shared port plus its database number.
    let http = free_port();
    let open = free_ports(17) + 16;
    let mut node = node_with(|config| {
        config.memcached_port = ProtocolPort::ForBuckets(open - 16);
        config.http_api_port = ProtocolPort::ForBuckets(http);
    });
    assert_eq!(node.connect().ask("SET k unrelated"), "OK");
    assert!(!is_listening(open) && !is_listening(http));
    let list = |ring: &mut Ring, is_open| {
        Arc::make_mut(&mut ring.buckets)
            .buckets
            .insert("shop".to_owned(), Bucket { is_open, ttl_max_ms: Some(4_999_000), ..bucket(16) });
    };
    node.publish_ring(|ring| list(ring, true));
    until("the ports are open", || [open - 16, open, http].into_iter().all(is_listening));
    let mut client = Memcached::connect(open);
    assert_eq!(client.ask("get k|set k 0 0 4|shop"), "END|STORED");
    assert!(client.ask("mg k t").starts_with("HD t4"), "its longest TTL holds");
    assert_eq!(HttpClient::connect(http).ask(&format!("GET /keys/k{SHOP}"), ""), "200 shop");
    assert_eq!(HttpClient::connect(http).ask("GET /keys/k", ""), "200 unrelated");
    let mut common = Memcached::connect(open - 16);
    assert_eq!(common.ask("get k"), "VALUE k 0 9|unrelated|END");
    node.shared.acl.set_passwords(["other"]);
    let logged_in = Memcached::connect(open - 16).ask(&format!("set x 0 0 16|shop {PASSWORD}|get k"));
    assert_eq!(logged_in, "STORED|VALUE k 0 4|shop|END");
    node.publish_ring(|ring| list(ring, false));
    client.expect_eof();
    until("the bucket's own port is closed", || !is_listening(open));
    node.publish_ring(|ring| Arc::make_mut(&mut ring.buckets).buckets.clear());
    until("all ports are closed", || !is_listening(http));
}

#[test]
fn each_bucket_has_its_own_keys_and_limits_at_every_member() {
    let cluster = InProcessCluster::new("bucket-ports", Shape { members: 1, copies: 1, ..SHAPE });
    let shop = Bucket { memory_bytes: 1 << 20, ..bucket(16) };
    let blog = Bucket { requests_per_s: Some(40), ..bucket(17) };
    let buckets = [("shop".to_owned(), shop), ("blog".to_owned(), blog)];
    cluster.propose_until(
        "the ring has buckets",
        |ring| !ring.buckets.is_empty(),
        |ring| Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets: buckets.clone().into() }),
    );
    for member in &cluster.members {
        until("the member knows them", || Client::connect(member.port()).ask(&format!("AUTH blog {PASSWORD}")) == "OK");
    }
    let mut web = HttpClient::connect(cluster.primary_of(ShardId(0)).serving().http_api_port().unwrap());
    // The member behind `web` owns the key `b`, and the other member owns `a`.
    for key in ["b", "a"] {
        assert_eq!(web.ask(&format!("PUT /keys/{key}{SHOP}"), "shop"), "204");
        assert_eq!(
            [BLOG, "", SHOP].map(|user| web.send(&format!("GET /keys/{key}{user}"), "").status),
            [404, 404, 200]
        );
        assert_eq!(web.send(&format!("PUT /keys/{key}{SHOP}"), &"x".repeat(1 << 20)).status, 413);
        let refused =
            (0..100_000).map(|_| web.send(&format!("GET /keys/{key}{BLOG}"), "")).find(|got| got.status != 404);
        let refused = refused.unwrap();
        assert_eq!((refused.status, refused.header("retry-after")), (429, Some("1")));
        assert_eq!(web.ask(&format!("GET /keys/{key}{SHOP}"), ""), "200 shop");
    }
    // The batch has more keys than the rate limit allows in one burst.
    let batch = serde_json::json!({ "keys": vec!["a"; 25] }).to_string();
    let mut answers = std::iter::repeat_with(|| web.send(&format!("POST /get{BLOG}"), &batch).status);
    assert_eq!(answers.find(|status| *status != 429), Some(200));
    assert_eq!(web.ask("PUT /keys/a", "unrelated"), "204");
    assert_eq!([web.ask(&format!("DELETE /keys{SHOP}"), ""), web.ask("GET /keys/a", "")], ["204", "200 unrelated"]);
    assert_eq!(web.ask(&format!("GET /keys/a{SHOP}"), ""), "404");
}

#[test]
fn above_its_rate_limit_a_buckets_pipelines_wait_and_keep_their_order() {
    let cluster = InProcessCluster::new("bucket-pipelines", Shape { members: 1, copies: 1, ..SHAPE });
    let shop = Bucket { memory_bytes: 1 << 20, requests_per_s: Some(400), ..bucket(16) };
    let buckets = [("shop".to_owned(), shop)];
    cluster.propose_until(
        "the ring has the bucket",
        |ring| !ring.buckets.is_empty(),
        |ring| Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets: buckets.clone().into() }),
    );
    for member in &cluster.members {
        until("the member knows it", || Client::connect(member.port()).ask(&format!("AUTH shop {PASSWORD}")) == "OK");
        member.shared().acl.set_passwords(["other"]);
    }
    let member = cluster.primary_of(ShardId(0));
    let mut client = Memcached::connect(member.serving().memcached_port().unwrap());
    assert_eq!(client.ask(&format!("set x 0 0 16|shop {PASSWORD}")), "STORED");
    // This member owns the key `b`, and the other member owns `a`. Each shard admits a burst of 200 requests.
    for key in ["b", "a"] {
        let requests: Vec<String> = (0..130).map(|n| format!("set {key} 0 0 3 noreply|{n:03}|mg {key} v")).collect();
        let expected: Vec<String> = (0..130).map(|n| format!("VA 3|{n:03}")).collect();
        assert_eq!(client.ask(&requests.join("|")), expected.join("|"));
    }
    // A `set` whose value does not fit deletes the key's old value, but not a value that is written later.
    let large = format!("set b 0 0 {} noreply|{}", 600 << 10, "x".repeat(600 << 10));
    assert_eq!(client.ask(&format!("{large}|set b 0 0 1|y")), "STORED");
    assert_eq!([client.ask("mg b v"), client.ask(&large), client.ask("mg b v")], ["VA 1|y", "", "EN"]);
}

#[test]
fn every_protocol_finds_the_keys_of_a_bucket_on_one_shard_through_any_member() {
    let cluster =
        InProcessCluster::new("one-shard-ports", Shape { members: 1, copies: 1, long_timeouts: true, ..SHAPE });
    let buckets = [("shop".to_owned(), Bucket { placement: BucketPlacement::OneShard, ..bucket(16) })];
    cluster.propose_until(
        "the ring has the bucket",
        |ring| !ring.buckets.is_empty(),
        |ring| Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets: buckets.clone().into() }),
    );
    for member in &cluster.members {
        until("the member knows it", || Client::connect(member.port()).ask(&format!("AUTH shop {PASSWORD}")) == "OK");
        member.shared().acl.set_passwords(["other"]);
    }
    for serving in [0, 1].map(|shard| cluster.primary_of(ShardId(shard)).serving()) {
        let mut web = HttpClient::connect(serving.http_api_port().unwrap());
        let mut client = Memcached::connect(serving.memcached_port().unwrap());
        assert_eq!(client.ask(&format!("set x 0 0 16|shop {PASSWORD}|set b 0 0 1|2")), "STORED|STORED");
        assert_eq!(web.ask(&format!("PUT /keys/a{SHOP}"), "1"), "204");
        assert_eq!(client.ask("get a b"), "VALUE a 0 1|1|VALUE b 0 1|2|END");
        assert_eq!([0, 1].map(|shard| cluster.primary_of(ShardId(shard)).engine.lanes.key_count()), [2, 0]);
        assert_eq!(client.ask("flush_all|get a b"), "OK|END");
    }
}
