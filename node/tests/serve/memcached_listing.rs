//! Tests the memcached commands that list keys. The expected formats and errors are those of memcached 1.6.

use ringmaster_ring::{Bucket, BucketPlacement, BucketsChange, Command, ShardId, SlotRange};

use super::harness::{Client, Node, until};
use super::memcached::{Memcached, node, node_with};
use crate::support::buckets::{PASSWORD, bucket};
use crate::support::cluster::{InProcessCluster, SHAPE, Shape};

/// A primary that has all slots.
fn sole_node() -> Node {
    let mut node = node_with(|config| config.cluster_mode = false);
    node.publish_ring(|ring| {
        ring.shards.get_mut(&ShardId(0)).unwrap().slots = SlotRange::split(1);
        ring.shards.get_mut(&ShardId(1)).unwrap().slots.clear();
    });
    node
}

/// The lines of a reply in ascending order, followed by its last line.
fn sorted(reply: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = reply.split('|').collect();
    let last = lines.pop();
    lines.sort_unstable();
    lines.extend(last);
    lines
}

fn log_in(client: &mut Memcached, user: &str, password: &str) {
    let credentials = format!("{user} {password}");
    assert_eq!(client.send(&format!("set x 0 0 {}|{credentials}", credentials.len())).line(), "STORED");
}

#[test]
fn each_listing_has_memcacheds_format() {
    let node = sole_node();
    let mut client = Memcached::of(&node);
    let mut resp = node.connect();
    assert_eq!(client.ask("stats items|stats cachedump 1 0|lru_crawler metadump all"), "END|END|END");
    assert_eq!(client.ask("ms a/%~_.-*é 2 E7 T2100000000|xy|ms YSBi 1 b E8|x"), "HD|HD");
    for request in ["SET plain abc", "HSET hash f v", &format!("SET {} v", "k".repeat(251))] {
        resp.ask(request);
    }
    assert_eq!(client.ask("stats items"), "STAT items:1:number 5|STAT items:1:age 0|END");
    assert_eq!(sorted(&client.ask("lru_crawler mgdump all")), ["mg YSBi b", "mg a/%~_.-*é", "mg plain", "EN"]);
    // A second may begin between the primary's and the frontend's readings of the clock.
    until("an exact expiry", || {
        sorted(&client.ask("stats cachedump 1 0"))
            == ["ITEM a/%~_.-*é [2 b; 2100000000 s]", "ITEM plain [3 b; 0 s]", "END"]
    });
    for classes in ["all", "hash", "1", "2,1,"] {
        until("an exact expiry", || {
            let reply = client.ask(&format!("lru_crawler metadump {classes}"));
            let is_fixed = |word: &&str| !word.starts_with("la=") && !word.starts_with("size=");
            let fixed = |line: &&str| line.split(' ').filter(is_fixed).collect::<Vec<_>>().join(" ");
            sorted(&reply).iter().map(fixed).eq([
                "key=a%20b exp=-1 cas=8 fetch=yes cls=1",
                "key=a%2F%25~_.-%2A%C3%A9 exp=2100000000 cas=7 fetch=yes cls=1",
                "key=plain exp=-1 cas=0 fetch=yes cls=1",
                "END",
            ])
        });
    }
    let info = resp.ask("INFO stats memcached");
    for field in ["keyspace_hits:0", "memcached_get_hits:0", "refill_keys:0"] {
        assert!(info.lines().any(|line| line == field), "a listing leaves no trace: {field} in {info}");
    }
    assert_eq!(client.ask("stats cachedump 1 1").matches("ITEM").count(), 1);
    for (request, reply) in [
        ("stats cachedump 0 0", "END"),
        ("stats cachedump 63 0", "END"),
        ("stats cachedump 64 0", "CLIENT_ERROR Illegal slab id"),
        ("stats cachedump 1", "CLIENT_ERROR bad command line"),
        ("stats cachedump 1 -1", "CLIENT_ERROR bad command line format"),
        ("lru_crawler metadump 2,63", "END"),
        ("lru_crawler mgdump 2", "EN"),
        ("lru_crawler metadump 0", "BADCLASS invalid class id"),
        ("lru_crawler metadump 1,64", "BADCLASS invalid class id"),
        ("lru_crawler metadump ,", "NOTSTARTED no items to crawl"),
        ("lru_crawler metadump", "ERROR"),
        ("lru_crawler metadump all x", "ERROR"),
    ] {
        assert_eq!(client.ask(request), reply, "{request}");
    }
}

#[test]
fn a_listing_has_only_the_keys_that_its_user_may_read() {
    let node = sole_node();
    let mut resp = node.connect();
    for request in ["MSET k 1 b 2", "ACL SETUSER some on >secret ~k* +@read", "ACL SETUSER none on >secret ~* +mc.get"]
    {
        assert_eq!(resp.ask(request), "OK");
    }
    node.shared.acl.set_passwords(["other"]);
    let mut some = Memcached::of(&node);
    let mut none = Memcached::of(&node);
    assert_eq!(some.send("lru_crawler metadump all").line(), "CLIENT_ERROR unauthenticated");
    log_in(&mut some, "some", "secret");
    assert_eq!(some.ask("lru_crawler mgdump all|stats cachedump 1 1"), "mg k|EN|ITEM k [1 b; 0 s]|END");
    assert_eq!(resp.ask("ACL LOG"), "[]");
    log_in(&mut none, "none", "secret");
    let refusal = none.ask("lru_crawler mgdump all");
    assert!(refusal.starts_with("CLIENT_ERROR ") && refusal.ends_with("'scan' command"), "{refusal}");
}

#[test]
fn a_listing_that_lacks_a_shard_ends_with_an_error() {
    let node = node();
    let mut client = Memcached::of(&node);
    assert_eq!(client.ask("set b 0 0 1|x"), "STORED");
    let reply = client.ask("lru_crawler mgdump all");
    assert!(reply.starts_with("mg b|SERVER_ERROR ") && reply.matches('|').count() == 1, "{reply}");
}

#[test]
fn every_member_lists_the_keys_of_all_shards_or_of_the_clients_bucket() {
    let cluster =
        InProcessCluster::new("memcached-listing", Shape { members: 1, copies: 1, long_timeouts: true, ..SHAPE });
    let buckets = [
        ("shop".to_owned(), bucket(16)),
        ("blog".to_owned(), Bucket { placement: BucketPlacement::OneShard, ..bucket(17) }),
    ];
    cluster.propose_until(
        "the ring has the buckets",
        |ring| !ring.buckets.is_empty(),
        |ring| Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets: buckets.clone().into() }),
    );
    for member in &cluster.members {
        until("the member knows them", || Client::connect(member.port()).ask(&format!("AUTH shop {PASSWORD}")) == "OK");
        // Only a client that has to authenticate can log in with the text protocol.
        member.shared().acl.set_passwords([PASSWORD]);
    }
    for user in ["default", "shop", "blog"] {
        let mut clients = [0, 1].map(|index| Memcached::at(&cluster.members[index]));
        clients.iter_mut().for_each(|client| log_in(client, user, PASSWORD));
        let keys: Vec<String> = (1_000..2_200).map(|number| format!("{user}-{number}")).collect();
        let sets: Vec<String> = keys.iter().map(|key| format!("set {key} 0 0 1 noreply|x")).collect();
        assert_eq!(clients[0].ask(&sets.join("|")), "");
        let lines: Vec<String> = keys.iter().map(|key| format!("mg {key}")).chain(["EN".to_owned()]).collect();
        for client in &mut clients {
            assert!(sorted(&client.ask("lru_crawler mgdump all")) == lines, "{user}");
            assert_eq!(client.ask("stats cachedump 1 700").matches("ITEM").count(), 700);
            assert!(client.ask("stats items").starts_with("STAT items:1:number 1200|"));
        }
    }
}
