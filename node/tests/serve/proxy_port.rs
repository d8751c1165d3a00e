//! Tests the proxy port of a cluster with three shards, where all members act as one server for clients without cluster
//! support. These tests run complete members, each with its own copy of the data.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringmaster_node::serve::ProxyPort;
use ringmaster_ring::{BootId, ShardId, Slot, SlotRange};

use super::forwarding::Pair;
use super::harness::{Client, ME, Node};
use crate::support::cluster::{InProcessCluster, SHAPE, Shape, owns};

/// One key for each of the three shards, in shard order.
const KEYS: [&str; 3] = ["b", "c", "a"];

pub fn cluster(test: &'static str) -> InProcessCluster {
    let cluster = InProcessCluster::new(test, Shape { shards: 3, ..SHAPE });
    let shards = SlotRange::split(3);
    for (key, range) in KEYS.iter().zip(shards) {
        assert!(range.contains(Slot::of_key(key.as_bytes())), "{key}");
    }
    cluster
}

pub fn clients(cluster: &InProcessCluster) -> Vec<Client> {
    cluster.members.iter().map(|member| Client::connect(member.proxy_port())).collect()
}

#[test]
fn every_member_serves_the_keys_of_all_shards() {
    let cluster = cluster("every");
    for (number, mut client) in clients(&cluster).into_iter().enumerate() {
        for key in KEYS {
            assert_eq!(client.ask(&format!("INCR {key}")), (number + 1).to_string());
            assert_eq!(
                client.ask(&format!("EVAL return{{redis.call('GET',KEYS[1])}} 1 {key}")),
                format!("[{}]", number + 1)
            );
        }
        assert!(client.ask("HELLO 3").contains("mode standalone role master"));
        let info = client.ask("INFO");
        assert!(info.contains("role:master") && info.contains("cluster_enabled:0"), "{info}");
        assert_eq!(client.ask("CLUSTER SLOTS"), "-ERR This instance has cluster support disabled");
        assert_eq!(client.ask("GET none"), "nil");
        assert_eq!(client.ask("LPUSH a x"), "-WRONGTYPE Operation against a key holding the wrong kind of value");
        assert_eq!(client.ask("ECHO x"), "x");
    }
    // The regular client port is unaffected.
    let mut direct = Client::connect(cluster.primary_of(ShardId(0)).port());
    assert_eq!(direct.ask("GET b"), "6");
    assert!(direct.ask("GET a").starts_with("-MOVED 15495 "));
}

#[test]
fn requests_for_keys_of_several_shards_are_split() {
    let cluster = cluster("divided");
    let mut client = Client::connect(cluster.members[0].proxy_port());
    assert_eq!(client.ask("MSET b 1 c 2 a 3 {b}x 4 b 5"), "OK");
    assert_eq!(client.ask("MGET a none b {b}x c a"), "[3 nil 5 4 2 3]");
    assert_eq!(client.ask("EXISTS a b c a none"), "4");
    assert_eq!(client.ask("TOUCH a b none"), "2");
    assert_eq!(client.ask("DBSIZE"), "4");
    assert_eq!(["JSON.SET x $ [1]", "JSON.SET y $ [2]"].map(|line| client.ask(line)), ["OK"; 2]);
    assert_eq!(client.ask("JSON.MGET y none a x [0]"), "[2 nil nil 1]");
    assert_eq!(client.ask("DEL x y"), "2");
    assert!(["a", "b", "c", "{b}x"].contains(&client.ask("RANDOMKEY").as_str()));
    let keys = client.ask("KEYS *");
    assert!(
        keys.len() == "[a b c {b}x]".len() && ["a", "b", "c", "{b}x"].iter().all(|key| keys.contains(key)),
        "{keys}"
    );
    assert_eq!(client.ask("DEL a none"), "1");
    assert_eq!(client.ask("UNLINK a b c none"), "2");
    assert_eq!(client.ask("DBSIZE"), "1");
    for (request, reply) in [
        ("SUNION a b", "-CROSSSLOT Keys in request don't hash to the same slot"),
        ("MSETNX a 1 b 2", "-CROSSSLOT Keys in request don't hash to the same slot"),
        ("JSON.MSET a $ 1 b $ 2", "-CROSSSLOT Keys in request don't hash to the same slot"),
        ("MSET a 1 b", "-ERR wrong number of arguments for 'mset' command"),
        ("SELECT 16", "-ERR DB index is out of range"),
        ("FLUSHALL now", "-ERR syntax error"),
        ("FLUSHALL", "OK"),
        ("DBSIZE", "0"),
        ("RANDOMKEY", "nil"),
    ] {
        assert_eq!(client.ask(request), reply, "{request}");
    }
    let id = client.send_args(&[b"SCRIPT", b"LOAD", b"return redis.call('INCR', KEYS[1])"]).reply();
    for key in KEYS {
        assert_eq!(client.ask(&format!("EVALSHA {id} 1 {key}")), "1");
    }
    assert_eq!(client.ask(&format!("SCRIPT EXISTS {id} {}", "0".repeat(40))), "[1 0]");
    assert_eq!(client.ask(&format!("SCRIPT SHOW {id}")), "return redis.call('INCR', KEYS[1])");
}

#[test]
fn a_scan_finds_every_key_once_although_slots_move() {
    let cluster = cluster("scanned");
    let mut client = Client::connect(cluster.members[3].proxy_port());
    let mut expected: Vec<String> = (0..500).map(|number| format!("key-{number}")).collect();
    for key in &expected {
        client.send(&format!("SET {key} 1"));
    }
    assert!(expected.iter().all(|_| client.reply() == "OK"));
    let mut cursor = "0".to_owned();
    let mut found = Vec::new();
    let mut calls = 0;
    loop {
        let reply = client.ask(&format!("SCAN {cursor} COUNT 20"));
        let (next, keys) = reply.trim_matches(['[', ']']).split_once(" [").unwrap();
        found.extend(keys.split(' ').filter(|key| !key.is_empty()).map(str::to_owned));
        next.clone_into(&mut cursor);
        calls += 1;
        if calls == 10 {
            cluster.move_slots(SlotRange::new(0, 2_000).unwrap(), ShardId(0), ShardId(2));
            cluster.hand_over(ShardId(1));
        }
        if cursor == "0" {
            break;
        }
    }
    assert!(calls > 20, "{calls}");
    found.sort();
    expected.sort();
    assert_eq!(found, expected);
    assert_eq!(client.ask("SCAN x"), "-ERR invalid cursor");
}

#[test]
fn replies_of_all_shards_come_in_the_order_of_the_requests() {
    let cluster = cluster("ordered");
    let mut client = Client::connect(cluster.members[1].proxy_port());
    let mut expected = Vec::new();
    for round in 1..=200 {
        for key in KEYS {
            client.send(&format!("INCR {key}"));
            expected.push(round.to_string());
        }
        client.send("PING").send("MGET a b c").send("CLIENT REPLY SKIP").send("GET a");
        expected.extend(["PONG".to_owned(), format!("[{round} {round} {round}]")]);
        if round % 50 == 0 {
            client.send("MULTI").send("GET a").send("EXEC").send("BLPOP none 0.01");
            expected.extend(["OK".into(), "QUEUED".into(), format!("[{round}]"), "nil".into()]);
        }
    }
    let replies: Vec<String> = expected.iter().map(|_| client.reply()).collect();
    assert_eq!(replies, expected);
}

#[test]
fn transactions_are_limited_to_one_slot() {
    let cluster = cluster("transactions");
    let mut client = Client::connect(cluster.members[0].proxy_port());
    let mut other = Client::connect(cluster.members[5].proxy_port());
    for key in KEYS {
        assert_eq!(client.ask("MULTI"), "OK");
        assert_eq!(client.ask(&format!("SET {key} 1")), "QUEUED");
        assert_eq!(client.ask(&format!("INCR {key}")), "QUEUED");
        assert_eq!(client.ask("PUBLISH news x"), "QUEUED");
        assert_eq!(client.ask("EXEC"), "[OK 2 0]");
    }
    assert_eq!(client.ask("EXEC"), "-ERR EXEC without MULTI");
    let exec = |client: &mut Client, requests: &[&str]| {
        client.ask("MULTI");
        requests.iter().for_each(|request| drop(client.ask(request)));
        client.ask("EXEC")
    };
    assert_eq!(
        exec(&mut client, &["INCR a", "INCR b"]),
        "-CROSSSLOT A transaction can only use keys of one slot: give them the same {tag}"
    );
    assert!(exec(&mut client, &["FLUSHALL"]).starts_with("-EXECABORT"));
    assert_eq!(client.ask("MGET a b c"), "[2 2 2]", "nothing of these was executed");
    // Transactions with a watched key.
    for (change, outcome) in [("GET c", "[3]"), ("INCR c", "nil")] {
        assert_eq!(client.ask("WATCH c"), "OK");
        assert_eq!(client.ask("GET a"), "2", "elsewhere, meanwhile");
        other.ask(change);
        assert_eq!(exec(&mut client, &["INCR c"]), outcome, "{change}");
    }
    assert_eq!(client.ask("WATCH c"), "OK");
    assert_eq!(
        client.ask("WATCH a"),
        "-CROSSSLOT Keys that are watched have to be in one slot: give them the same {tag}"
    );
    assert_eq!(client.ask("UNWATCH"), "OK");
    other.ask("INCR c");
    assert_eq!(exec(&mut client, &["INCR c"]), "[6]", "it is watched no more");
    // After a handover it is unknown whether a watched key has changed, so EXEC aborts.
    assert_eq!(client.ask("WATCH c"), "OK");
    cluster.hand_over(ShardId(1));
    assert_eq!(exec(&mut client, &["INCR c"]), "nil");
    assert_eq!(exec(&mut client, &["INCR c"]), "[7]");
}

#[test]
fn blocked_clients_and_subscribers_do_not_delay_others() {
    let cluster = cluster("waiting");
    let port = cluster.members[2].proxy_port();
    let mut blocked = Client::connect(port);
    let mut listener = Client::connect(port);
    let mut client = Client::connect(port);
    assert_eq!(listener.ask("SUBSCRIBE news"), "[subscribe news 1]");
    for key in KEYS {
        blocked.send(&format!("BLPOP {{{key}}}list 0"));
        blocked.expect_silence();
        assert_eq!(client.ask(&format!("RPUSH {{{key}}}list x")), "1");
        assert_eq!(blocked.reply(), format!("[{{{key}}}list x]"));
        assert_eq!(client.ask("PUBLISH news hi"), "1");
        assert_eq!(listener.reply(), "[message news hi]");
        assert_eq!(client.ask(&format!("SET {key} 1")), "OK");
        assert_eq!(client.ask("WAIT 1 0"), "1");
    }
}

/// Starts an endless script on the key `b`. Returns its client, and a key of the same shard that the script does not
/// block.
fn loop_at_b(port: u16) -> (Client, String) {
    let mut looping = Client::connect(port);
    looping.send_args(&[b"EVAL", b"while true do end", b"1", b"b"]).expect_silence();
    let is_near = |key: &String| SlotRange::split(3)[0].contains(Slot::of_key(key.as_bytes()));
    (looping, (0..).map(|number| format!("key-{number}")).find(is_near).unwrap())
}

#[test]
fn a_long_script_does_not_block_other_clients_and_can_be_killed() {
    let cluster = cluster("looping");
    let port = cluster.members[2].proxy_port();
    let (mut looping, other) = loop_at_b(port);
    // Use enough connections that some share a thread with the script's client.
    for count in 1..=12 {
        assert_eq!(Client::connect(port).ask(&format!("INCR {other}")), count.to_string());
    }
    assert_eq!(Client::connect(port).ask("SCRIPT KILL"), "OK");
    assert!(looping.reply().contains("Script killed"));
    looping.send("CLIENT REPLY SKIP").send("EVAL return{redis.call('INCR',KEYS[1])} 1 b");
    assert_eq!((looping.ask("GET b"), looping.ask("GET b")), ("1".into(), "1".into()));
}

#[test]
fn no_request_overtakes_one_that_was_sent_with_other_connection_settings() {
    let cluster = cluster("terms");
    let port = cluster.members[2].proxy_port();
    let (_looping, other) = loop_at_b(port);
    let mut client = Client::connect(port);
    let mut direct = Client::connect(cluster.primary_of(ShardId(0)).port());
    client.send("SET b 1").send("CLIENT NO-TOUCH ON").send(&format!("INCR {other}"));
    client.expect_silence();
    assert_eq!(direct.ask(&format!("GET {other}")), "nil", "the request before it was not executed");
    assert_eq!(direct.ask("SCRIPT KILL"), "OK");
    assert_eq!([(); 3].map(|()| client.reply()), ["OK", "OK", "1"]);
}

#[test]
fn plain_clients_notice_no_handover() {
    let cluster = cluster("handed-over");
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..12)
        .map(|number| {
            let stop = Arc::clone(&stop);
            let port = cluster.members[number % 6].proxy_port();
            std::thread::spawn(move || {
                let mut client = Client::connect(port);
                let mut rounds = 0_u64;
                while !stop.load(Ordering::Relaxed) {
                    rounds += 1;
                    // Half of the clients send one request at a time, and the others pipeline.
                    let keys = (0..6).map(|key| format!("{key}-of-{number}"));
                    if number % 2 == 0 {
                        keys.for_each(|key| assert_eq!(client.ask(&format!("INCR {key}")), rounds.to_string()));
                    } else {
                        for key in keys {
                            client.send(&format!("INCR {key}"));
                        }
                        (0..6).for_each(|_| assert_eq!(client.reply(), rounds.to_string()));
                        assert_eq!(client.ask("BLPOP none 0.001"), "nil");
                    }
                }
                rounds
            })
        })
        .collect();
    for _ in 0..4 {
        for shard in 0..3 {
            cluster.hand_over(ShardId(shard));
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    let moving = SlotRange::new(0, 3_000).unwrap();
    cluster.move_slots(moving, ShardId(0), ShardId(1));
    assert!(owns(&cluster.ring(), ShardId(1), moving));
    stop.store(true, Ordering::Relaxed);
    let rounds: u64 = writers.into_iter().map(|writer| writer.join().unwrap()).sum();
    println!("{} requests through 12 handovers and a move of slots", rounds * 6);
}

#[test]
fn a_member_starts_without_the_default_proxy_port_if_it_is_in_use() {
    let port_of = |node: &Node| node.handle.as_ref().unwrap().proxy_port();
    let first = Node::with(|config| config.proxy_port = ProxyPort::At(0));
    let taken = port_of(&first).unwrap();
    let second = Node::with(|config| config.proxy_port = ProxyPort::IfFree(taken));
    assert_eq!((port_of(&second), second.connect().ask("PING").as_str()), (None, "PONG"));
}

#[test]
fn users_keep_their_rights_and_connections_outlive_passwords() {
    let cluster = InProcessCluster::new("users", Shape { shards: 3, is_attached: false, ..SHAPE });
    let run_at_all = |request: &str| {
        for member in &cluster.members {
            assert_eq!(Client::connect(member.port()).ask(request), "OK", "{request}");
        }
    };
    run_at_all("ACL SETUSER ann on >pw ~* +@all -del");
    let mut client = Client::connect(cluster.members[4].proxy_port());
    assert_eq!(client.ask("AUTH ann wrong"), "-WRONGPASS invalid username-password pair or user is disabled.");
    assert_eq!(client.ask("AUTH ann pw"), "OK");
    assert_eq!(client.ask("SET a 1"), "OK");
    run_at_all("ACL SETUSER ann resetpass >other");
    for key in KEYS {
        assert_eq!(client.ask(&format!("SET {key} 2")), "OK", "also over a new upstream connection");
        let denial = "-NOPERM User ann has no permissions to run the 'del' command";
        assert_eq!(client.ask(&format!("DEL {key}")), denial);
        assert_eq!(client.ask("DEL a b c"), denial);
    }
    assert_eq!(client.ask("MGET a b c"), "[2 2 2]");
    // The member that executes a request checks it against its own ACL.
    assert_eq!(Client::connect(cluster.primary_of(ShardId(0)).port()).ask("ACL SETUSER ann -get"), "OK");
    assert_eq!(client.ask("GET b"), "-NOPERM User ann has no permissions to run the 'get' command");
    assert_eq!(client.ask("GET a"), "2");
}

#[test]
fn requests_wait_while_the_ring_has_an_earlier_boot_of_the_primary() {
    let mut pair = Pair::with_proxy_port(true);
    for node in [&pair.first, &pair.second] {
        node.shared.acl.set_passwords(["pw"]);
    }
    let set_boot = |pair: &mut Pair, boot| {
        pair.publish_ring(|ring| {
            ring.shards.get_mut(&ShardId(0)).unwrap().primary.boot = boot;
            ring.members.get_mut(&ME.member).unwrap().present.as_mut().unwrap().boot = boot;
        });
    };
    set_boot(&mut pair, BootId(7));
    let mut client = Client::connect(pair.second.handle.as_ref().unwrap().proxy_port().unwrap());
    assert_eq!(client.ask("AUTH pw"), "OK");
    // Wait for longer than a member keeps retrying a primary that refuses it.
    assert_eq!(client.send("SET b 1").reply_within(Duration::from_secs(4)), None);
    set_boot(&mut pair, ME.boot);
    assert_eq!(client.reply(), "OK");
}
