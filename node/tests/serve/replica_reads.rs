//! Tests the reads that replicas answer under a lease, with complete members.

use ringmaster_ring::{Bucket, BucketsChange, Command, Ring, ShardId, Slot, SlotRange};

use super::bucket_scripts::log_in;
use super::harness::{Client, until};
use super::memcached::Memcached;
use crate::support::buckets::bucket;
use crate::support::cluster::{InProcessCluster, Member, SHAPE, Shape};

/// A primary and a replica, with cluster mode off.
pub fn pair(test: &'static str) -> InProcessCluster {
    InProcessCluster::new(test, Shape { shards: 1, cluster_mode: false, long_timeouts: true, ..SHAPE })
}

pub fn replica(cluster: &InProcessCluster) -> &Member {
    let primary = cluster.primary_of(ShardId(0)).id;
    cluster.members.iter().find(|member| member.shard() == ShardId(0) && member.id != primary).unwrap()
}

/// A client of the primary and one of the replica.
pub fn clients(cluster: &InProcessCluster) -> [Client; 2] {
    [cluster.primary_of(ShardId(0)), replica(cluster)].map(|member| Client::connect(member.port()))
}

pub fn add_buckets(cluster: &InProcessCluster, buckets: &[(&str, Bucket)]) {
    let change = |ring: &Ring| {
        let buckets = buckets.iter().map(|(name, bucket)| ((*name).to_owned(), bucket.clone())).collect();
        Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets })
    };
    cluster.propose_until("the ring has the buckets", |ring| !ring.buckets.is_empty(), change);
    cluster.members.iter().for_each(|member| drop(log_in(member.port(), buckets[0].0)));
}

/// A numeric field of INFO.
pub fn info(client: &mut Client, field: &str) -> u64 {
    let text = client.ask("INFO");
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.unwrap_or_else(|| panic!("no {field} in {text}")).parse().unwrap()
}

/// Whether a replica answers the requests that `send` makes.
fn is_at_replica(cluster: &InProcessCluster, send: impl FnOnce()) -> bool {
    let mut observer = Client::connect(cluster.members[0].proxy_port());
    let before = info(&mut observer, "replica_reads");
    send();
    info(&mut observer, "replica_reads") > before
}

fn until_at_replica(cluster: &InProcessCluster, client: &mut Client, request: &str, reply: &str) {
    until(request, || is_at_replica(cluster, || assert_eq!(client.ask(request), reply)));
}

#[test]
fn a_replica_answers_reads_with_the_last_acknowledged_write() {
    let cluster = pair("fresh-reads");
    for _ in 0..2 {
        let [mut primary, mut reader] = clients(&cluster);
        assert!(reader.ask("HELLO 3").contains("master"));
        until_at_replica(&cluster, &mut reader, "EXISTS missing", "0");
        for value in 0..200 {
            assert_eq!(primary.ask(&format!("SET k {value}")), "OK");
            assert_eq!(reader.ask("GET k"), value.to_string());
            reader.send_bytes(b"GET k\nPING\nINCR k\nGET k\n");
            let [before, after] = [value, value + 1].map(|value| value.to_string());
            assert_eq!([(); 4].map(|()| reader.reply()), [before, "PONG".to_owned(), after.clone(), after]);
        }
        until_at_replica(&cluster, &mut reader, "GET k", "200");
        cluster.hand_over(ShardId(0));
        until_at_replica(&cluster, &mut primary, "GET k", "200");
    }
}

fn fill_list(client: &mut Client, key: &str) {
    let request = format!("RPUSH {key}{}", format!(" {}", "x".repeat(1_000)).repeat(2_000));
    assert_eq!(client.ask(&request), "2000");
}

#[test]
fn a_read_that_visits_a_large_value_goes_to_the_primary() {
    let cluster = pair("slow-reads");
    let [mut primary, mut reader] = clients(&cluster);
    fill_list(&mut primary, "large");
    assert_eq!([primary.ask("RPUSH small x"), primary.ask("SADD set x")], ["1", "1"]);
    let members: String = (0..30_000).map(|score| format!(" {score} member-{score}")).collect();
    assert_eq!(primary.ask(&format!("ZADD board{members}")), "30000");
    for (request, is_quick) in [
        ("ZRANGEBYSCORE board 5 6", true),
        ("ZRANGE board 6 5 BYSCORE REV", true),
        ("ZREVRANGEBYSCORE board +inf 0 LIMIT 0 10", true),
        ("ZREVRANGEBYSCORE board +inf 0 LIMIT 29999 10", false),
        ("LPOS small y", true),
        ("LLEN large", true),
        ("LRANGE large 0 9", true),
        ("LRANGE large -10 -1", true),
        ("SRANDMEMBER set -10", true),
        ("LPOS large y", false),
        ("LRANGE large 0 -1", false),
        ("SRANDMEMBER set -20000", false),
    ] {
        let reply = primary.ask(request);
        until_at_replica(
            &cluster,
            &mut reader,
            if is_quick { request } else { "LLEN small" },
            if is_quick { &reply } else { "1" },
        );
        assert!(is_quick || !is_at_replica(&cluster, || assert_eq!(reader.ask(request), reply)), "{request}");
    }
}

#[test]
fn a_readonly_client_gets_a_slow_read_from_the_primary_without_a_redirect() {
    let cluster = InProcessCluster::new("slow-readonly", Shape { shards: 1, long_timeouts: true, ..SHAPE });
    let [mut primary, mut reader] = clients(&cluster);
    fill_list(&mut primary, "large");
    assert_eq!(reader.ask("READONLY"), "OK");
    until("the replica serves", || reader.ask("LLEN large") == "2000");
    let connections = info(&mut primary, "total_connections_received");
    reader.send_bytes(b"LPOS large y\nLLEN large\nMULTI\nLPOS large y\nEXEC\n");
    assert_eq!([(); 5].map(|()| reader.reply()), ["nil", "2000", "OK", "QUEUED", "[nil]"]);
    (0..10).for_each(|_| assert_eq!(reader.ask("LPOS large y"), "nil"));
    assert!(info(&mut primary, "total_connections_received") - connections < 4);
    let calls = primary.ask("INFO commandstats");
    assert!(calls.contains("cmdstat_lpos:calls=12,") && !calls.contains("cmdstat_llen"), "{calls}");
}

#[test]
fn a_read_that_depends_on_a_clock_or_a_copy_goes_to_the_primary() {
    let cluster = pair("doubtful-reads");
    let [mut primary, mut reader] = clients(&cluster);
    for write in ["SET later 1 EX 1000", "HSET hash a 1 b 2", "SADD set a"] {
        primary.ask(write);
    }
    for request in ["TTL later", "OBJECT IDLETIME later", "SSCAN set 0", "HKEYS hash", "SCAN 0", "DBSIZE"] {
        until_at_replica(&cluster, &mut reader, "GET later", "1");
        assert!(!is_at_replica(&cluster, || drop(reader.ask(request))), "{request}");
    }
    // The primary expires nothing during the pause, so the replica certainly still has the key and the field.
    primary.send_bytes(b"MULTI\nSET soon 1 PX 400\nHPEXPIRE hash 400 FIELDS 1 a\nCLIENT PAUSE 60000 WRITE\nEXEC\n");
    assert_eq!([(); 5].map(|()| primary.reply())[4], "[OK [1] OK]");
    for request in ["GET soon", "MGET later soon", "HGET hash b"] {
        until_at_replica(&cluster, &mut reader, "GET later", "1");
        assert!(!is_at_replica(&cluster, || drop(reader.ask(request))), "{request}");
    }
}

#[test]
fn settings_send_reads_to_the_primary() {
    let cluster = pair("reads-off");
    let [mut primary, mut reader] = clients(&cluster);
    for (name, off, on) in [
        ("linearizable-replica-reads", "no", "yes"),
        ("notify-keyspace-events", "Em", "E"),
        ("slowlog-log-slower-than", "0", "10000"),
    ] {
        until_at_replica(&cluster, &mut reader, "GET k", "nil");
        assert_eq!(primary.ask(&format!("CONFIG SET {name} {off}")), "OK");
        until(name, || !is_at_replica(&cluster, || (0..50).for_each(|_| drop(reader.ask("GET k")))));
        assert_eq!(primary.ask(&format!("CONFIG SET {name} {on}")), "OK");
    }
}

#[test]
fn a_monitor_and_a_pause_cover_the_clients_of_the_replica() {
    let cluster = pair("monitored-reads");
    let [mut primary, mut reader] = clients(&cluster);
    until_at_replica(&cluster, &mut reader, "GET k", "nil");
    assert_eq!(primary.ask("CLIENT PAUSE 60000"), "OK");
    reader.send("GET k").expect_silence();
    assert_eq!([primary.ask("CLIENT UNPAUSE"), reader.reply()], ["OK", "nil"]);

    until_at_replica(&cluster, &mut reader, "GET k", "nil");
    assert_eq!([primary.ask("MONITOR"), reader.ask("GET seen"), reader.ask("SET last 1")], ["OK", "nil", "OK"]);
    let lines = std::iter::repeat_with(|| primary.reply()).take_while(|line| !line.contains("last"));
    assert_eq!(lines.filter(|line| line.contains("seen")).count(), 1);
}

#[test]
fn statistics_include_the_reads_of_the_replica() {
    let cluster = pair("counted-reads");
    let [mut primary, mut reader] = clients(&cluster);
    primary.ask("SET k v");
    until_at_replica(&cluster, &mut reader, "GET k", "v");
    assert_eq!(reader.ask("CONFIG RESETSTAT"), "OK");
    for request in ["GET k", "GET k", "GET missing", "SET k"] {
        reader.ask(request);
    }
    for client in [&mut primary, &mut reader] {
        assert_eq!([info(client, "keyspace_hits"), info(client, "keyspace_misses")], [2, 1]);
        let commands = client.ask("INFO commandstats");
        assert!(commands.contains("cmdstat_get:calls=3,"), "{commands}");
        assert!(commands.contains("cmdstat_set:calls=0,usec=0,usec_per_call=0.00,rejected_calls=1,"), "{commands}");
        assert!(client.ask("INFO").contains("db0:keys=1,"));
    }
    assert_eq!(primary.ask("CONFIG SET commandlog-reply-larger-than 0"), "OK");
    until("the command log has a read at the replica", || {
        primary.ask("COMMANDLOG RESET large-reply");
        is_at_replica(&cluster, || drop(reader.ask("GET logged")))
            && primary.ask("COMMANDLOG GET -1 large-reply").contains("GET logged")
    });
}

#[test]
fn info_in_a_pipeline_shows_the_writes_before_it_and_none_after_it() {
    let cluster = pair("pipelined-info");
    for mut client in clients(&cluster) {
        assert_eq!(client.ask("FLUSHALL"), "OK");
        let pipeline: String = (1..=20).map(|key| format!("SET {key} v\r\nINFO\r\nINFO all\r\n")).collect();
        client.send_bytes(pipeline.as_bytes());
        for keys in 1..=20 {
            assert_eq!(client.reply(), "OK");
            for text in [client.reply(), client.reply()] {
                assert!(text.contains(&format!("db0:keys={keys},")), "{keys}: {text}");
            }
        }
    }
}

#[test]
fn a_bucket_with_a_rate_limit_is_read_at_the_primary() {
    let cluster = pair("limited-reads");
    add_buckets(&cluster, &[("free", bucket(16)), ("limited", Bucket { requests_per_s: Some(1_000), ..bucket(17) })]);
    let [mut free, mut limited] = ["free", "limited"].map(|name| log_in(replica(&cluster).port(), name));
    assert_eq!([free.ask("SET k 1"), limited.ask("SET k 2")], ["OK", "OK"]);
    until_at_replica(&cluster, &mut free, "GET k", "1");
    assert!(!is_at_replica(&cluster, || assert_eq!(limited.ask("GET k"), "2")));
    assert_eq!(info(&mut limited, "keyspace_hits"), 1);
}

#[test]
fn a_users_rights_apply_to_reads_at_the_replica() {
    let cluster = pair("permitted-reads");
    let [mut primary, mut reader] = clients(&cluster);
    assert_eq!(primary.ask("ACL SETUSER app on >secret ~app:* +get"), "OK");
    until("the replica knows the user", || reader.ask("AUTH app secret") == "OK");
    until_at_replica(&cluster, &mut reader, "GET app:1", "nil");
    assert!(reader.ask("GET other").starts_with("-NOPERM") && reader.ask("EXISTS app:1").starts_with("-NOPERM"));
}

#[test]
fn the_proxy_port_reads_its_own_shard_until_the_slot_moves() {
    let cluster = InProcessCluster::new("proxied-reads", Shape { long_timeouts: true, ..SHAPE });
    // The key `b` is in shard 0, and `a` in shard 1.
    let mut reader = Client::connect(replica(&cluster).proxy_port());
    assert_eq!(reader.ask("MSET a 1 b 2"), "OK");
    until_at_replica(&cluster, &mut reader, "GET b", "2");
    assert!(!is_at_replica(&cluster, || assert_eq!(reader.ask("GET a"), "1")));
    let slot = Slot::of_key(b"b").number();
    cluster.move_slots(SlotRange::new(slot, slot).unwrap(), ShardId(0), ShardId(1));
    assert_eq!(Client::connect(cluster.primary_of(ShardId(1)).proxy_port()).ask("SET b 3"), "OK");
    assert_eq!(reader.ask("GET b"), "3");
}

#[test]
fn memcached_reads_at_the_replica_unless_they_need_a_token() {
    let cluster = pair("memcached-reads");
    let mut reader = Memcached::at(replica(&cluster));
    assert_eq!(
        reader.ask("set k 0 0 1|1|get k|set k 0 0 1|2|get k"),
        "STORED|VALUE k 0 1|1|END|STORED|VALUE k 0 1|2|END"
    );
    let mut hits = 2;
    for (request, reply) in [("get k", "VALUE k 0 1|2|END"), ("mg k v", "VA 1|2")] {
        until(request, || {
            hits += 1;
            is_at_replica(&cluster, || assert_eq!(reader.ask(request), reply))
        });
    }
    assert!(reader.ask("stats").contains(&format!("STAT get_hits {hits}|")));
    // The primary makes up the CAS value of a string from a RESP client.
    let [mut primary, _] = clients(&cluster);
    primary.ask("SET other 1");
    let mut cas = String::new();
    assert!(!is_at_replica(&cluster, || cas = reader.ask("mg other c").replace("HD c", "")));
    assert_eq!(reader.ask(&format!("cas other 0 0 1 {cas}|2")), "STORED");
}
