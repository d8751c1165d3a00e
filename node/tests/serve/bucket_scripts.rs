//! Tests the scripts of buckets: their limits, their rollback, and their isolation from other buckets.

use std::sync::Arc;

use ringmaster_engine::UnixMs;
use ringmaster_node::serve::maintain_buckets;
use ringmaster_ring::{Bucket, BucketPlacement, BucketsChange, Command, Ring, ShardId, SlotRange};

use super::forwarding::until_blocked;
use super::harness::{Client, Node, until};
use crate::support::buckets::{PASSWORD, bucket};
use crate::support::cluster::{InProcessCluster, SHAPE, Shape};

const TOO_LONG: &str = "-ERR the script exceeded bucket-script-time-limit, and was rolled back";
const DOES_NOT_FIT: &str = "-OOM the script's writes do not fit into the bucket, and were rolled back";
const WRITES: &str =
    "redis.call('SET','k','new') redis.call('RPUSH','queue','job') redis.call('PUBLISH','shop:news','x')";
const SPIN: &str = "while true do end";

pub fn eval(client: &mut Client, body: &str, keys: &[&str]) -> String {
    send_eval(client, body, keys).reply()
}

pub fn send_eval<'c>(client: &'c mut Client, body: &str, keys: &[&str]) -> &'c mut Client {
    let count = keys.len().to_string();
    let args = [&["EVAL", body, &count], keys].concat();
    client.send_args(&args.iter().map(|arg| arg.as_bytes()).collect::<Vec<_>>())
}

fn jobs() -> Bucket {
    Bucket { placement: BucketPlacement::OneShard, memory_bytes: 1 << 20, ..bucket(17) }
}

fn queue() -> Bucket {
    Bucket { rejects_when_full: true, memory_bytes: 1 << 20, ..bucket(18) }
}

/// The node has one thread, so that all clients compete for the same interpreters and stacks.
fn node_with_buckets() -> Node {
    Node::with_first_ring(
        |config| (config.cluster_mode, config.threads, config.script_memory_bytes_max) = (false, 1, 8 << 20),
        |ring| {
            Arc::make_mut(&mut ring.buckets).buckets =
                [("shop".into(), bucket(16)), ("jobs".into(), jobs()), ("queue".into(), queue())].into();
        },
    )
}

fn node(limit_ms: u32) -> Node {
    let node = node_with_buckets();
    assert_eq!(node.connect().ask(&format!("CONFIG SET bucket-script-time-limit {limit_ms}")), "OK");
    node
}

pub fn log_in(port: u16, name: &str) -> Client {
    let auth = format!("AUTH {name} {PASSWORD}");
    until("the member knows the bucket", || Client::connect(port).ask(&auth) == "OK");
    let mut client = Client::connect(port);
    assert_eq!(client.ask(&auth), "OK");
    client
}

#[test]
fn a_script_that_writes_and_loops_leaves_no_trace() {
    let node = node(30);
    let [mut shop, mut worker, mut listener] = ["shop"; 3].map(|name| log_in(node.port(), name));
    assert_eq!(shop.ask("SET k old EXAT 9000000000"), "OK");
    assert_eq!(listener.ask("PSUBSCRIBE *"), "[psubscribe * 1]");
    worker.send("BLPOP queue 0");
    until_blocked(&node);
    assert_eq!(node.connect().ask("CONFIG SET notify-keyspace-events KEAm"), "OK");
    let used = node.engine.bucket_use(16);
    for endless in [
        SPIN,
        "while true do pcall(function() while true do end end) end",
        "local function spin() while true do end end xpcall(spin, spin)",
        "string.find(('a'):rep(99), ('a*'):rep(30) .. 'b')",
        "while true do redis.pcall('INCR', 'n') end",
        "redis.call('FLUSHDB') redis.call('GET', 'k') while true do end",
    ] {
        assert_eq!(eval(&mut shop, &format!("{WRITES} {endless}"), &[]), TOO_LONG, "{endless}");
        assert_eq!([shop.ask("GET k"), shop.ask("EXPIRETIME k")], ["old", "9000000000"]);
        assert_eq!(node.engine.bucket_use(16), used);
    }
    assert_eq!(eval(&mut shop, "redis.call('PUBLISH', 'shop:news', 'first')", &[]), "nil");
    assert_eq!(listener.reply(), "[pmessage * shop:news first]");
    assert_eq!(eval(&mut shop, "return redis.call('RPUSH', 'queue', 'first')", &[]), "1");
    assert_eq!(worker.reply(), "[queue first]");
    assert_eq!(listener.reply(), "[pmessage * __keyspace@0__:queue rpush]");
}

#[test]
fn neighbours_are_served_while_a_bucket_keeps_sending_endless_scripts() {
    let node = node(30);
    assert_eq!(node.connect().ask("CONFIG SET busy-reply-threshold 1"), "OK");
    let mut neighbour = log_in(node.port(), "jobs");
    let mut shops = ["shop"; 6].map(|name| log_in(node.port(), name));
    // Together these scripts would run for minutes. The ones that write hold all lanes.
    for (shop, writes) in shops.iter_mut().zip([WRITES, ""].into_iter().cycle()) {
        (0..300).for_each(|_| _ = send_eval(shop, &format!("{writes} {SPIN}"), &[]));
    }
    until("a script has run", || !node.engine.script_caches.buckets().is_empty());
    for round in 1..=5 {
        assert_eq!(neighbour.ask("INCR n"), round.to_string());
        assert_eq!(eval(&mut neighbour, "return redis.call('GET', 'n')", &[]), round.to_string());
    }
}

#[test]
fn the_scripts_of_a_transaction_share_one_limit_and_roll_back_alone() {
    let node = node(30);
    for mut client in ["shop", "jobs"].map(|name| log_in(node.port(), name)) {
        client.ask("MULTI");
        client.ask("SET k a");
        for rest in ["", SPIN, ""] {
            eval(&mut client, &format!("redis.call('APPEND', 'k', 'b') {rest}"), &[]);
        }
        client.ask("APPEND k c");
        assert_eq!(client.ask("EXEC"), format!("[OK nil {TOO_LONG} {TOO_LONG} 3]"));
        assert_eq!(client.ask("GET k"), "abc");
    }
}

#[test]
fn a_script_without_keys_is_routed_by_the_slot_of_its_bucket() {
    let own = Bucket { db: 16, ..jobs() };
    let slot = own.database().slot().unwrap();
    let mut node =
        Node::with_first_ring(|_| {}, |ring| Arc::make_mut(&mut ring.buckets).buckets = [("jobs".into(), own)].into());
    let [mut alone, mut queueing] = ["jobs"; 2].map(|name| log_in(node.port(), name));
    for (request, reply) in [("SCRIPT FLUSH", "[OK]"), ("DBSIZE", "[0]")] {
        assert_eq!(["MULTI", request, "EXEC"].map(|request| queueing.ask(request)), ["OK", "QUEUED", reply]);
    }
    let slots = SlotRange { first: slot, last: slot };
    node.park_slots(&[slots]);
    send_eval(&mut alone, WRITES, &[]).expect_silence();
    assert_eq!([queueing.ask("MULTI"), eval(&mut queueing, WRITES, &[])], ["OK", "QUEUED"]);
    queueing.send("EXEC").expect_silence();
    node.move_slots(slots);
    for reply in [alone.reply(), queueing.reply(), alone.ask("DBSIZE"), alone.ask("FLUSHDB")] {
        assert!(reply.starts_with("-MOVED"), "{reply}");
    }
    assert_eq!(node.engine.log().end().seq.0, 1, "only SCRIPT FLUSH has a record");
}

#[test]
fn running_out_of_memory_rolls_a_script_back_but_its_own_error_does_not() {
    let node = node(5_000);
    let mut jobs = log_in(node.port(), "jobs");
    for greedy in [
        "pcall(function() while true do big = big .. big end end)",
        "for i = 1, 30 do redis.pcall('SET', i, big) end",
        "while true do redis.pcall('SET', 'k', big) end",
        "while true do redis.pcall('PUBLISH', 'jobs:news', big) end",
    ] {
        let reply = eval(&mut jobs, &format!("redis.call('SET', 'k', 1) local big = ('x'):rep(1e5) {greedy}"), &[]);
        assert!(reply.starts_with("-OOM") && reply.ends_with("rolled back"), "{greedy}: {reply}");
        assert_eq!(jobs.ask("DBSIZE"), "0");
    }
    assert!(eval(&mut jobs, "redis.call('SET', 'k', 1) redis.call('LPOP', 'k')", &[]).starts_with("-WRONGTYPE"));
    assert_eq!(jobs.ask("GET k"), "1");
    assert!(eval(&mut jobs, &" ".repeat(2 << 20), &[]).contains("1 MiB"));
}

#[test]
fn a_script_that_overfills_a_rejecting_bucket_is_rolled_back() {
    let node = node(5_000);
    let mut queue = log_in(node.port(), "queue");
    eval(&mut queue, "for job = 1, 100 do redis.call('RPUSH', 'jobs', job) end", &[]);
    let work = "return redis.call('SET', redis.call('LPOP', 'jobs'), ('x'):rep(2e4))";
    let done = (0..100).take_while(|_| eval(&mut queue, work, &[]) == "OK").count();
    assert_eq!(eval(&mut queue, work, &[]), DOES_NOT_FIT);
    assert_eq!(queue.ask("LLEN jobs"), (100 - done).to_string());
    let share_bytes = self::queue().memory_bytes / 2;
    assert!((share_bytes..=share_bytes + share_bytes / 16).contains(&node.engine.bucket_use(18).bytes));
    let shrink = "redis.call('DEL', 1) redis.call('SET', 1, ('x'):rep(2e5)) return redis.call('SET', 1, 'x')";
    assert_eq!(eval(&mut queue, shrink, &[]), "OK");
}

#[test]
fn allow_oom_writes_only_into_the_slack_of_a_full_bucket() {
    let node = node(5_000);
    let mut queue = log_in(node.port(), "queue");
    assert!((0..200).any(|key| queue.ask(&format!("SETRANGE {key} 10000 x")).starts_with("-OOM")));
    let set = |bytes: u32| format!("#!lua flags=allow-oom\nreturn redis.call('SET', 'k', ('x'):rep({bytes}))");
    assert_eq!([100, 100_000].map(|bytes| eval(&mut queue, &set(bytes), &[])), ["OK", DOES_NOT_FIT]);
}

#[test]
fn a_script_sees_nothing_of_its_neighbours() {
    let node = node(5_000);
    let mut neighbours = [node.connect(), log_in(node.port(), "jobs")];
    let mut id = String::new();
    for neighbour in &mut neighbours {
        id = neighbour.ask("SCRIPT LOAD return'secret'");
        let body =
            "cjson.encode_max_depth(7) for db = 0, 1 do redis.call('SELECT', db) redis.call('SET', 'k', 'v') end";
        assert_eq!(eval(neighbour, body, &[]), "nil");
    }
    let mut shop = log_in(node.port(), "shop");
    assert_eq!(shop.ask(&format!("SCRIPT EXISTS {id}")), "[0]");
    for request in [format!("EVALSHA {id} 0"), format!("EVALSHA_RO {id} 0"), format!("SCRIPT SHOW {id}")] {
        assert!(shop.ask(&request).starts_with("-NOSCRIPT"), "{request}");
    }
    assert_eq!(eval(&mut shop, "return cjson.encode_max_depth()", &[]), "1000");
    let probe = "for db = -1, 256 do redis.pcall('SELECT', db)
        if redis.call('GET', 'k') or redis.call('DBSIZE') > 0 then return db end end return redis.call('FLUSHALL')";
    assert_eq!(eval(&mut shop, probe, &[]), "OK");
    let fields = |info: String| info.lines().map(|line| line.split(':').next().unwrap().to_owned()).collect::<Vec<_>>();
    assert_eq!(fields(eval(&mut shop, "return redis.call('INFO', 'all')", &[])), fields(shop.ask("INFO all")));
    for command in ["'SLOWLOG', 'GET'", "'MEMORY', 'STATS'", "'SWAPDB', 0, 1"] {
        assert!(eval(&mut shop, &format!("return redis.call({command})"), &[]).contains("ACL failure"), "{command}");
    }
    assert_eq!(shop.ask("SCRIPT FLUSH"), "OK");
    for neighbour in &mut neighbours {
        assert_eq!([neighbour.ask(&format!("EVALSHA {id} 0")), neighbour.ask("GET k")], ["secret", "v"]);
        assert_eq!(neighbour.ask("SCRIPT FLUSH"), "OK");
        assert!(neighbour.ask(&format!("EVALSHA {id} 0")).starts_with("-NOSCRIPT"));
    }
}

#[test]
fn deleting_a_bucket_deletes_its_cached_scripts() {
    let mut node = node(5_000);
    let [mut shop, mut jobs] = ["shop", "jobs"].map(|name| log_in(node.port(), name));
    let [id, _] = [&mut shop, &mut jobs].map(|client| client.ask("SCRIPT LOAD return'secret'"));
    node.publish_ring(|ring| Arc::make_mut(&mut ring.buckets).buckets.get_mut("shop").unwrap().uid = "next".into());
    shop.expect_closed();
    assert!(log_in(node.port(), "shop").ask(&format!("EVALSHA {id} 0")).starts_with("-NOSCRIPT"));
    maintain_buckets(&node.engine, &|| Some(Arc::new(node.ring.clone())), (UnixMs(1), 1), &|_| true);
    assert_eq!(node.engine.script_caches.buckets().len(), 1);
    assert_eq!(jobs.ask(&format!("EVALSHA {id} 0")), "secret");
}

#[test]
fn cached_scripts_survive_handovers_and_migrations_and_rolled_back_writes_reach_no_replica() {
    let cluster = InProcessCluster::new("bucket-scripts", Shape { shards: 2, ..SHAPE });
    let buckets = [("jobs".to_owned(), jobs()), ("shop".to_owned(), Bucket { memory_bytes: 1 << 20, ..bucket(16) })];
    let change = |ring: &Ring| BucketsChange { if_version: ring.buckets.version, buckets: buckets.clone().into() };
    cluster.propose_until(
        "the ring has the buckets",
        |ring| !ring.buckets.is_empty(),
        |ring| Command::Buckets(change(ring)),
    );
    cluster.members.iter().for_each(|member| drop(log_in(member.proxy_port(), "jobs")));
    let [mut client, mut shop] = ["jobs", "shop"].map(|name| log_in(cluster.members[0].proxy_port(), name));

    let release = shop.ask("SCRIPT LOAD return(redis.call('DEL',KEYS[1]))");
    for lock in ["a", "b"] {
        assert_eq!(
            [shop.ask(&format!("SET {lock} 1 NX")), shop.ask(&format!("EVALSHA {release} 1 {lock}"))],
            ["OK", "1"]
        );
    }
    assert!(eval(&mut shop, "return redis.call('DBSIZE')", &[]).contains("OneShard"));

    let id = client.ask("SCRIPT LOAD return{redis.call('INCR','a'),redis.call('INCR','b'),redis.call('DBSIZE')}");
    assert_eq!(client.ask(&format!("EVALSHA {id} 0")), "[1 1 2]");
    assert_eq!(eval(&mut client, &format!("redis.call('MSET', 'a', 9, 'c', 9) {SPIN}"), &[]), TOO_LONG);
    cluster.hand_over(ShardId(1));
    assert_eq!(client.ask(&format!("EVALSHA {id} 2 a b")), "[2 2 2]");
    let slot = jobs().database().slot().unwrap();
    cluster.move_slots(SlotRange { first: slot, last: slot }, ShardId(1), ShardId(0));
    assert_eq!(client.ask(&format!("EVALSHA {id} 0")), "[3 3 2]");
    assert_eq!(client.ask(&format!("SCRIPT EXISTS {id} {release}")), "[1 0]");
}
