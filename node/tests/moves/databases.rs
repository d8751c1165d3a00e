//! Tests numbered databases and single-shard buckets during slot migrations.

use redis::cluster::ClusterClient;
use redis::{Connection, ConnectionLike, Value};
use ringmaster_ring::{Bucket, BucketPlacement, BucketsChange, Command, Ring};
use ringmaster_testkit::wait::Wait;

use super::{SOURCE, TARGET, slots};
use crate::support::buckets::{PASSWORD, bucket};
use crate::support::cluster::{InProcessCluster, SHAPE, Shape, TIMEOUT};

/// A cluster with two buckets: `jobs` is in slot 544, and `shop` is spread over all shards.
pub fn with_buckets(test: &'static str) -> InProcessCluster {
    let cluster = InProcessCluster::new(test, Shape { long_timeouts: true, ..SHAPE });
    let jobs = Bucket { placement: BucketPlacement::OneShard, memory_bytes: 1 << 20, ..bucket(16) };
    let buckets = || [("jobs".to_owned(), jobs.clone()), ("shop".to_owned(), bucket(17))].into();
    let change = |ring: &Ring| Command::Buckets(BucketsChange { if_version: ring.buckets.version, buckets: buckets() });
    cluster.propose_until("there are buckets", |ring| !ring.buckets.is_empty(), change);
    cluster.ports().into_iter().for_each(|port| drop(connect(port, "jobs", 1)));
    cluster
}

fn url(port: u16, user: &str, db: u8) -> String {
    let credentials = if user.is_empty() { String::new() } else { format!("{user}:{PASSWORD}@") };
    format!("redis://{credentials}127.0.0.1:{port}/{db}")
}

/// Connects as `user`, retrying until the member has that user.
pub fn connect(port: u16, user: &str, db: u8) -> Connection {
    let client = redis::Client::open(url(port, user, db)).unwrap();
    Wait::up_to(TIMEOUT).until("a connection", || client.get_connection())
}

fn show(value: &Value) -> String {
    match value {
        Value::Okay => "OK".to_owned(),
        Value::Int(number) => number.to_string(),
        Value::SimpleString(text) => text.clone(),
        Value::BulkString(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Array(values) => format!("[{}]", values.iter().map(show).collect::<Vec<_>>().join(" ")),
        other => format!("{other:?}"),
    }
}

/// Sends requests that are separated by semicolons, and returns the last reply.
pub fn ask(connection: &mut dyn ConnectionLike, requests: &str) -> String {
    let mut reply = Value::Nil;
    for request in requests.split(';') {
        let words: Vec<&str> = request.split_whitespace().collect();
        reply = redis::Cmd::new().arg(words).query(connection).unwrap_or_else(|error| panic!("{request}: {error}"));
    }
    show(&reply)
}

#[test]
fn databases_migrate_with_their_slots_and_a_flush_affects_only_its_own_database() {
    let cluster = with_buckets("databases");
    let at = |shard, user, db| connect(cluster.primary_of(shard).port(), user, db);
    for user in ["", "shop"] {
        // The key b is in slot 3300.
        let client = &mut at(SOURCE, user, 0);
        assert_eq!(
            ask(client, "SET b one; MOVE b 1; SET b zero; COPY b b DB 2; COPY b b DB 3; SELECT 1; GET b"),
            "one"
        );
        assert!(ask(client, "INFO keyspace").contains("db3:keys=1,"));
    }
    let owner = &mut at(SOURCE, "", 1);
    assert_eq!(ask(owner, "CLUSTER COUNTKEYSINSLOT 3300"), "1");
    assert_eq!(ask(owner, "SELECT 4; CLUSTER GETKEYSINSLOT 3300 9"), "[]");
    assert_eq!(ask(owner, "EVAL redis.call('SELECT',1)return(redis.call('GET','b')) 1 b"), "one");
    let sources = ["", "shop"].map(|user| at(SOURCE, user, 2));
    cluster.move_slots(slots(0, 4_000), SOURCE, TARGET);
    for mut source in sources {
        ask(&mut source, "MULTI; FLUSHDB; SELECT 3; FLUSHDB; SELECT 0; EXEC");
    }
    for user in ["", "shop"] {
        assert_eq!([0, 1, 2, 3].map(|db| ask(&mut at(TARGET, user, db), "GET b")), ["zero", "one", "nil", "nil"]);
    }
    let shop = &mut at(TARGET, "shop", 1);
    assert_eq!(ask(shop, &format!("AUTH shop {PASSWORD}; GET b")), "one");
    assert_eq!(ask(shop, "FLUSHALL; SELECT 0; GET b"), "nil");
    assert_eq!(ask(&mut at(TARGET, "", 1), "GET b"), "one");
}

#[test]
fn a_shard_with_few_slots_left_keeps_an_equal_share_of_a_spread_bucket() {
    let cluster = with_buckets("few-slots");
    let shop = &mut connect(cluster.primary_of(SOURCE).port(), "shop", 0);
    let value = "x".repeat(100_000);
    assert_eq!(ask(shop, &format!("SET b {value}")), "OK");
    // The key b is in slot 3300.
    cluster.move_slots(slots(0, 3_299), SOURCE, TARGET);
    cluster.move_slots(slots(3_301, 8_191), SOURCE, TARGET);
    assert_eq!(ask(shop, &format!("SET {{b}}2 {value}")), "OK");
    assert_eq!(ask(shop, "EXISTS b {b}2"), "2");
}

#[test]
fn a_nearly_full_single_shard_bucket_allows_multi_key_commands_and_migrates_as_a_whole() {
    let cluster = with_buckets("one-shard");
    let proxy = cluster.primary_of(TARGET).proxy_port();
    let jobs = &mut connect(proxy, "jobs", 0);
    (0..90).for_each(|key| drop(ask(jobs, &format!("SET {key} {key:010000}"))));
    for (from, to) in [(SOURCE, TARGET), (TARGET, SOURCE)] {
        let worker = std::thread::spawn(move || ask(&mut connect(proxy, "jobs", 0), "BRPOP high low 0"));
        cluster.move_slots(slots(544, 544), from, to);
        assert_eq!(ask(jobs, "MULTI; MSETNX a 1 b 2; RENAME a c; DEL b c; LPUSH low job; EXEC"), "[1 OK 2 1]");
        assert_eq!(worker.join().unwrap(), "[low job]");
        assert_eq!(ask(jobs, "DBSIZE"), "90");
        assert_eq!(ask(jobs, "SCAN 0 MATCH 89 COUNT 1000"), "[0 [89]]");
        let direct = &mut connect(cluster.primary_of(from).port(), "jobs", 0);
        assert_eq!(ask(direct, "CLUSTER KEYSLOT any"), "544");
        assert!(ask(direct, "CLUSTER SLOTS").starts_with("[[0 16383 "));
        let client = ClusterClient::new([url(cluster.primary_of(from).port(), "jobs", 0)]).unwrap();
        assert_eq!(ask(&mut client.get_connection().unwrap(), "STRLEN 1"), "10000");
    }
}
