//! Tests the commands about the connection and the server, such as AUTH, CLIENT, COMMAND, INFO and WAIT.

use redis::Commands;
use ringmaster_node::serve::Replication;
use ringmaster_ring::{Holder, Member, MemberId, Position, ReplaceReason, ReplacedMember, ReplicaStatus, Seq};

use super::control_plane::FakeReplicas;
use super::harness::{Node, OTHER};

#[test]
fn an_ordinary_client_reads_and_writes() {
    let node = Node::primary();
    let mut redis = node.redis();
    let () = redis.set("b", "value").unwrap();
    let value: String = redis.get("b").unwrap();
    assert_eq!(value, "value");
    let added: u32 = redis.zadd("{b}recent", "file", 7).unwrap();
    assert_eq!(added, 1);
    let files: Vec<(String, f64)> = redis.zrevrange_withscores("{b}recent", 0, -1).unwrap();
    assert_eq!(files, [("file".to_owned(), 7.0)]);
    let many: Vec<u64> = redis::pipe().incr("{b}n", 1).incr("{b}n", 1).query(&mut redis).unwrap();
    assert_eq!(many, [1, 2]);
}

#[test]
fn nothing_is_served_without_a_password_and_either_of_two_is_accepted() {
    let node = Node::primary();
    node.shared.acl.set_passwords(["old", "new"]);
    let mut client = node.connect();
    assert_eq!(client.ask("GET b"), "-NOAUTH Authentication required.");
    assert!(client.ask("HELLO 3").starts_with("-NOAUTH HELLO must be called with the client already authenticated"));
    assert_eq!(client.ask("AUTH wrong"), "-WRONGPASS invalid username-password pair or user is disabled.");
    assert_eq!(client.ask("AUTH root new"), "-WRONGPASS invalid username-password pair or user is disabled.");
    assert_eq!(client.ask("AUTH old"), "OK");
    assert_eq!(client.ask("GET b"), "nil");
    assert_eq!(client.ask("RESET"), "RESET");
    assert_eq!(client.ask("GET b"), "-NOAUTH Authentication required.");
    assert!(client.ask("HELLO 2 AUTH default new SETNAME me").contains("proto 2"));
    assert_eq!(client.ask("CLIENT GETNAME"), "me");
    assert_eq!(node.shared.stats.totals().auth_failures, 2);
}

#[test]
fn auth_fails_if_no_password_is_set() {
    let node = Node::primary();
    assert!(node.connect().ask("AUTH x").starts_with("-ERR AUTH <password> called without any password configured"));
}

#[test]
fn connections_can_be_named_listed_and_killed() {
    let node = Node::primary();
    let mut one = node.connect();
    let mut two = node.connect();
    assert_eq!(one.ask("CLIENT SETNAME worker"), "OK");
    assert_eq!(one.ask("CLIENT SETINFO LIB-NAME redis-py"), "OK");
    assert_eq!(one.ask("CLIENT SETINFO LIB-VER 8.1"), "OK");
    assert_eq!(one.ask("CLIENT CAPA redirect"), "OK");
    assert!(
        one.send_args(&[b"CLIENT", b"SETNAME", b"a b"]).reply().starts_with("-ERR Client names cannot contain spaces")
    );
    let id = one.ask("CLIENT ID");
    let list = two.ask("CLIENT LIST");
    assert_eq!(list.lines().count(), 2, "{list}");
    let line = list.lines().find(|line| line.starts_with(&format!("id={id} "))).unwrap();
    for field in
        ["name=worker", "cmd=client|id", "resp=2", "lib-name=redis-py", "lib-ver=8.1", "user=default", "flags=N"]
    {
        assert!(line.split(' ').any(|part| part == field), "{field} in {line}");
    }
    assert!(two.ask("CLIENT INFO").contains("cmd=client|info"));
    assert_eq!(two.ask(&format!("CLIENT KILL ID {id}")), "1");
    one.expect_closed();
    assert_eq!(two.ask("CLIENT KILL 1.2.3.4:5"), "-ERR No such client");
    assert_eq!(two.ask("CLIENT KILL SKIPME no"), "1");
    two.expect_closed();
}

#[test]
fn replies_can_be_turned_off() {
    let node = Node::primary();
    let mut client = node.connect();
    client.send("CLIENT REPLY OFF").send("SET b 1").send("PING").send("CLIENT REPLY ON");
    assert_eq!(client.reply(), "OK", "of CLIENT REPLY ON");
    client.send("CLIENT REPLY SKIP").send("INCR b").send("GET b");
    assert_eq!(client.reply(), "2");
}

#[test]
fn command_subcommands_describe_commands_and_their_keys() {
    let node = Node::primary();
    let mut client = node.connect();
    let count: usize = client.ask("COMMAND COUNT").parse().unwrap();
    assert!(count > 100, "{count}");
    assert!(client.ask("COMMAND INFO get").starts_with("[[get 2 [readonly fast] 1 1 1 "));
    assert_eq!(client.ask("COMMAND GETKEYS MSET a 1 b 2"), "[a b]");
    assert_eq!(client.ask("COMMAND GETKEYSANDFLAGS LMOVE a b LEFT LEFT"), "[[a [RW access delete]] [b [RW insert]]]");
    assert_eq!(client.ask("COMMAND GETKEYSANDFLAGS SPUBLISH a b"), "-ERR The command has no key arguments");
    assert_eq!(client.ask("COMMAND LIST FILTERBY PATTERN hget*"), "[hget hgetall hgetdel hgetex]");
    assert!(client.ask("COMMAND DOCS get").contains("summary"));
    client.send("COMMAND");
    assert!(client.reply().len() > 10_000);
}

#[test]
fn info_has_the_fields_that_clients_and_exporters_read() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("SET b 1"), "OK");
    assert_eq!(client.ask("GET b"), "1");
    assert_eq!(client.ask("GET {b}none"), "nil");
    let info = client.ask("INFO");
    for line in [
        "redis_version:7.2.4",
        "redis_mode:cluster",
        "connected_clients:1",
        "loading:0",
        "role:master",
        "master_repl_offset:1",
        "cluster_enabled:1",
        "db0:keys=1,expires=0,avg_ttl=0",
        "keyspace_hits:1",
        "keyspace_misses:1",
        "total_connections_received:1",
    ] {
        assert!(info.lines().any(|field| field == line), "{line} in {info}");
    }
    let stats = client.ask("INFO commandstats");
    assert!(stats.contains("cmdstat_get:calls=2,") && !stats.contains("redis_version"), "{stats}");
    assert_eq!(client.ask("CONFIG RESETSTAT"), "OK");
    assert!(!client.ask("INFO commandstats").contains("cmdstat_get"));
    assert_eq!(client.ask("CONFIG GET maxmemory-pol*"), "[maxmemory-policy noeviction]");
    assert!(client.ask("CONFIG SET maxmemory 1").starts_with("-ERR CONFIG SET failed"));
    assert!(client.ask("CONFIG SET NoSuch 1").ends_with("for CONFIG SET - 'NoSuch'"), "as it was written");
}

#[test]
fn replicas_are_counted_by_wait_and_listed_by_info_and_role() {
    let node = Node::primary();
    let copies = std::sync::Arc::new(std::sync::Mutex::new(Seq(0)));
    let acknowledged = std::sync::Arc::clone(&copies);
    node.shared.attach(FakeReplicas(move || Replication {
        copies: vec![ReplicaStatus {
            copy: OTHER,
            acknowledged: Position { seq: *acknowledged.lock().unwrap(), ..Position::default() },
            lag_records: 0,
            in_sync: true,
            follows: true,
        }],
        ..Replication::default()
    }));
    let mut client = node.connect();
    assert_eq!(client.ask("SET b 1"), "OK");
    assert_eq!(client.ask("WAIT 1 60"), "0", "no copy has it when the time is over");
    client.send("WAIT 1 0").send("PING").expect_silence();
    *copies.lock().unwrap() = Seq(1);
    assert_eq!(client.reply(), "1");
    assert_eq!(client.reply(), "PONG");
    assert_eq!(client.ask("WAIT 0 0"), "1");
    assert_eq!(client.ask("WAIT 1 -1"), "-ERR timeout is negative");
    assert!(client.ask("INFO replication").contains("slave0:ip=127.0.0.1,port=7002,state=online,offset=1,lag=0"));
    assert_eq!(client.ask("ROLE"), "[master 1 [[127.0.0.1 7002 1]]]");
}

#[test]
fn without_a_disk_waitaof_confirms_nothing() {
    let node = Node::primary();
    let mut client = node.connect();
    for (arguments, reply) in [
        ("0 0 0", "[0 0]"),
        ("0 1 20", "[0 0]"),
        ("1 0 0", "-ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled."),
        ("2 0 0", "-ERR value is out of range, value must between 0 and 1"),
        ("0 -1 0", "-ERR value is out of range, must be positive"),
        ("0 0 -1", "-ERR timeout is negative"),
        ("0 0 x", "-ERR timeout is not an integer or out of range"),
    ] {
        assert_eq!(client.ask(&format!("WAITAOF {arguments}")), reply, "{arguments}");
    }
    assert_eq!(["MULTI", "WAITAOF 0 1 0", "EXEC"].map(|request| client.ask(request)), ["OK", "QUEUED", "[[0 0]]"]);
    assert_eq!(client.send_args(&[b"EVAL", b"return redis.call('WAITAOF', 0, 1, 0)", b"0"]).reply(), "[0 0]");
}

#[test]
fn the_extra_replica_of_a_replacement_is_counted_only_on_request() {
    const SPARE: Holder = Holder { member: MemberId(99), ..OTHER };
    let mut node = Node::primary();
    node.publish_ring(|ring| {
        let replaces = Some(ReplacedMember { member: OTHER.member, reason: ReplaceReason::NodeCordoned });
        ring.members.insert(SPARE.member, Member { replaces, ..ring.members[&OTHER.member].clone() });
    });
    node.shared.attach(FakeReplicas(|| {
        let replica = |copy, seq| ReplicaStatus {
            copy,
            acknowledged: Position { seq: Seq(seq), ..Position::default() },
            lag_records: 0,
            in_sync: true,
            follows: true,
        };
        Replication { copies: vec![replica(SPARE, 7), replica(OTHER, 5)], ..Replication::default() }
    }));
    let mut client = node.connect();
    let info = client.ask("INFO replication");
    assert!(info.contains("connected_slaves:1") && info.contains("offset=7") && !info.contains("slave1:"), "{info}");
    assert_eq!(["WAIT 0 0", "WAIT 1 0", "WAIT 2 0", "WAIT 3 1"].map(|wait| client.ask(wait)), ["1", "1", "2", "2"]);
}

#[test]
fn a_replica_that_is_not_in_sync_is_neither_listed_nor_counted() {
    let node = Node::primary();
    node.shared.attach(FakeReplicas(|| Replication {
        copies: vec![ReplicaStatus {
            copy: OTHER,
            acknowledged: Position::default(),
            lag_records: 0,
            in_sync: false,
            follows: true,
        }],
        ..Replication::default()
    }));
    let mut client = node.connect();
    let info = client.ask("INFO replication");
    assert!(info.contains("connected_slaves:0") && !info.contains("slave0:"), "{info}");
    assert_eq!(client.ask("ROLE"), "[master 0 []]");
}

#[test]
fn info_counts_the_keys_that_expire_in_each_database() {
    let node = Node::with(|config| config.cluster_mode = false);
    let mut client = node.connect();
    for request in ["SET a 1", "SELECT 3", "SET a 1 EX 100000", "SET b 1"] {
        assert_eq!(client.ask(request), "OK");
    }
    let info = client.ask("INFO keyspace");
    assert!(info.contains("db0:keys=1,expires=0,avg_ttl=0"), "{info}");
    let mean_ms = info.lines().find_map(|line| line.strip_prefix("db3:keys=2,expires=1,avg_ttl="));
    assert!(mean_ms.is_some_and(|ms| ms.parse::<u64>().unwrap() > 0), "{info}");
}

#[test]
fn with_cluster_mode_off_there_are_databases_and_no_cluster() {
    let node = Node::with(|config| config.cluster_mode = false);
    let mut client = node.connect();
    assert_eq!(client.ask("MSET a 1 b 2 foo 3"), "OK", "keys of any slots");
    assert_eq!(client.ask("SELECT 3"), "OK");
    assert_eq!(client.ask("GET a"), "nil");
    assert_eq!(client.ask("SELECT 16"), "-ERR DB index is out of range");
    assert_eq!(client.ask("CLUSTER SLOTS"), "-ERR This instance has cluster support disabled");
    assert_eq!(client.ask("SELECT 0"), "OK");
    assert_eq!(client.ask("MGET a b foo"), "[1 2 3]");
    assert!(client.ask("INFO cluster").contains("cluster_enabled:0"));
}
