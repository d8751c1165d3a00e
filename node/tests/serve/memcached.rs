//! Tests the memcached protocol: the data that it shares with RESP, and its replies while roles change.
//! `e2e/frameworks/test_memcached.py` compares the replies with those of memcached itself.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};

use ringmaster_engine::Eviction;
use ringmaster_node::serve::{ProtocolPort, ServeConfig, Services};
use ringmaster_replica::Phase;
use ringmaster_ring::{Seq, ShardId, SlotRange};
use ringmaster_testkit::ports::free_port;

use super::harness::{Client, ME, Node, until};
use crate::support::cluster::{InProcessCluster, Member, SHAPE, Shape, TIMEOUT};

pub struct Memcached(BufReader<TcpStream>);

impl Memcached {
    pub fn connect(port: u16) -> Self {
        let stream = Client::connect(port).stream;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    pub fn of(node: &Node) -> Self {
        Self::connect(node.handle.as_ref().unwrap().memcached_port().unwrap())
    }

    pub fn at(member: &Member) -> Self {
        Self::connect(member.serving().memcached_port().unwrap())
    }

    /// Sends lines that are separated by `|`.
    pub fn send(&mut self, lines: &str) -> &mut Self {
        self.0.get_mut().write_all(format!("{}\r\n", lines.replace('|', "\r\n")).as_bytes()).unwrap();
        self
    }

    pub fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.0.read_line(&mut line).unwrap() > 0, "the connection was closed");
        // Only the lines of `lru_crawler metadump` have no carriage return.
        line.strip_suffix(if line.starts_with("key=") { "\n" } else { "\r\n" }).unwrap().to_owned()
    }

    /// Sends `lines`, and returns all reply lines, also separated by `|`.
    pub fn ask(&mut self, lines: &str) -> String {
        self.send(&format!("{lines}|mn"));
        std::iter::repeat_with(|| self.line()).take_while(|line| line != "MN").collect::<Vec<_>>().join("|")
    }

    pub fn expect_eof(&mut self) {
        assert_eq!(self.0.read(&mut [0]).unwrap(), 0);
    }

    fn cas_of(&mut self, key: &str) -> String {
        self.ask(&format!("mg {key} c")).strip_prefix("HD c").unwrap().to_owned()
    }
}

/// A primary with the memcached and HTTP API ports. Of the keys in these tests, `a` belongs to the other shard, whose
/// member is unreachable.
pub fn node() -> Node {
    node_with(|_| {})
}

pub fn node_with(configure: impl FnOnce(&mut ServeConfig)) -> Node {
    node_with_services(Services::default(), configure)
}

pub fn node_with_services(services: Services, configure: impl FnOnce(&mut ServeConfig)) -> Node {
    let ports = |config: &mut ServeConfig| {
        (config.memcached_port, config.http_api_port) = (ProtocolPort::At(0), ProtocolPort::At(0));
        configure(config);
    };
    let nowhere = free_port();
    Node::as_member(ME, services, ports, |ring| {
        ring.members
            .values_mut()
            .skip(1)
            .for_each(|other| other.present.as_mut().unwrap().address.client_port = nowhere);
    })
}

#[test]
fn items_are_the_strings_that_clients_of_resp_see() {
    let node = node();
    let mut client = Memcached::of(&node);
    let mut resp = node.connect();
    assert_eq!(client.ask("set k 4294967295 100 2|41"), "STORED");
    assert_eq!((resp.ask("INCR k"), resp.ask("EXPIRE k 200 XX")), ("42".into(), "1".into()));
    assert_eq!(client.ask("get k"), "VALUE k 4294967295 2|42|END");
    assert_eq!(resp.ask("SET k 18446744073709551615"), "OK");
    assert_eq!(client.ask("mg k f t|incr k 2|decr k 5"), "HD f0 t-1|1|0");
    assert_eq!(client.ask("ms Yg== 1 b k|x"), "HD kYg== b");
    assert_eq!((resp.ask("GETDEL b"), resp.ask("HSET b f v")), ("x".into(), "1".into()));
    let refused = "CLIENT_ERROR the key holds a Redis type other than a string";
    assert_eq!(client.ask("get b|mg b v N9|set b 0 0 1|x|delete b"), format!("END|EN|{refused}|{refused}"));
}

#[test]
fn every_write_in_either_protocol_invalidates_the_cas_value() {
    let node = node();
    let mut client = Memcached::of(&node);
    let mut resp = node.connect();
    for is_by_resp in [false, true] {
        for change in ["APPEND k 0", "INCR k", "SET k 1", "SETRANGE k 0 2", "SETBIT k 7 0", "INCRBYFLOAT k 1"] {
            let stored = if is_by_resp { resp.ask("SET k 1") } else { client.ask("set k 0 0 1|1") };
            assert!(stored == "OK" || stored == "STORED");
            let cas = client.cas_of("k");
            assert_eq!(client.cas_of("k"), cas);
            assert!(!resp.ask(change).starts_with('-'));
            assert_eq!(client.ask(&format!("cas k 0 0 1 {cas}|x")), "EXISTS", "{change}");
            let cas = client.cas_of("k");
            assert_eq!(client.ask(&format!("cas k 0 0 1 {cas}|x|cas k 0 0 1 {cas}|y")), "STORED|EXISTS", "{change}");
        }
    }
}

#[test]
fn rename_and_copy_do_not_carry_the_cas_value_over() {
    let node = node();
    let mut client = Memcached::of(&node);
    let mut resp = node.connect();
    for change in ["RENAME {k}2 k", "COPY {k}2 k REPLACE"] {
        assert_eq!(client.ask("ms k 1 E7|a|ms {k}2 1 E7 F5|b"), "HD|HD");
        assert!(!resp.ask(change).starts_with('-'));
        assert_eq!(client.ask("cas k 0 0 1 7|x|get k"), "EXISTS|VALUE k 5 1|b|END", "{change}");
    }
}

#[test]
fn a_cas_value_is_invalid_once_its_item_is_flushed() {
    let cluster = InProcessCluster::new("memcached-ends", Shape { shards: 1, members: 1, copies: 1, ..SHAPE });
    let mut client = Memcached::at(&cluster.members[0]);
    let mut resp = Client::connect(cluster.members[0].port());
    assert_eq!(resp.ask("SET k old EX 500 TAGS 1 row"), "OK");
    assert_eq!(client.ask("mg k R900"), "HD", "its refill would outlast a flush of the tag");
    let cas = client.cas_of("k");
    assert_eq!(resp.ask("FLUSHTAG row"), "OK");
    assert_eq!(client.ask(&format!("ms k 1 C{cas}|x|cas k 0 0 1 {cas}|x")), "NF|NOT_FOUND");
    assert_eq!(resp.ask("SET k old TAGS 1 row"), "OK");
    assert_eq!(client.ask("md k I|mg k"), "HD|EN");
}

#[test]
fn a_refill_that_is_sent_again_is_still_a_refill() {
    let mut node = node_with(|config| config.memcached_timeout_ms = 50);
    let mut client = Memcached::of(&node);
    assert_eq!((client.ask("mg k N90"), node.connect().ask("DEL k")), ("HD W".into(), "0".into()));
    node.publish(|state| state.phase = Phase::Pending);
    assert!(client.ask("set k 0 0 3|old").starts_with("SERVER_ERROR "));
    node.publish(|state| state.phase = Phase::Primary);
    assert_eq!(client.ask("set k 0 0 3|old|get k"), "STORED|END");
}

#[test]
fn requests_that_had_to_wait_hold_no_more_memory_than_others() {
    let mut node = node_with(|config| {
        (config.memcached_timeout_ms, config.limits.replies.hard_bytes) = (60_000, 8 << 20);
    });
    let mut client = Memcached::of(&node);
    assert_eq!(client.ask(&format!("set k 0 0 {}|{}", 1 << 20, "x".repeat(1 << 20))), "STORED");
    let many = format!("get{}", " k".repeat(30));
    assert!(client.ask(&many).len() > 30 << 20, "a few at a time are never too much");
    node.publish(|state| state.phase = Phase::Pending);
    client.send(&many);
    until("the client waits", || node.connect().ask("INFO clients").contains("blocked_clients:1"));
    node.publish(|state| state.phase = Phase::Primary);
    client.expect_eof();
}

#[test]
fn a_refill_never_brings_back_what_was_deleted() {
    let node = node();
    let mut winner = Memcached::of(&node);
    let mut other = Memcached::of(&node);
    let mut resp = node.connect();
    assert_eq!((winner.ask("mg k v N90"), other.ask("mg k v N90|get k")), ("VA 0 W|".into(), "VA 0 Z||END".into()));
    assert_eq!(resp.ask("GETEX k FILL 9"), "[nil nil]", "one client refills, whichever protocol it speaks");
    assert_eq!(winner.ask("set k 0 0 3|new|get k|delete k"), "STORED|VALUE k 0 3|new|END|DELETED");
    // A refill without a CAS value.
    assert_eq!((winner.ask("mg k N90"), resp.ask("DEL k")), ("HD W".into(), "0".into()));
    assert_eq!(winner.ask("set k 0 0 3|old|get k"), "STORED|END");
    // A refill with a CAS value.
    for (deletes, reply) in [(true, "NF|EN"), (false, "HD|VA 1|x")] {
        let won = winner.ask("mg k c N90");
        let cas = won.strip_prefix("HD c").unwrap().strip_suffix(" W").unwrap();
        assert!(!deletes || other.ask("delete k") == "NOT_FOUND");
        assert_eq!(other.ask(&format!("ms k 1 C{cas}|x|mg k v")), reply);
    }
}

#[test]
fn a_stale_item_is_read_while_one_client_refills_it() {
    let node = node();
    let mut winner = Memcached::of(&node);
    let mut other = Memcached::of(&node);
    assert_eq!(other.ask("ms k 3 F7 T100|old"), "HD");
    let before = other.cas_of("k");
    assert_eq!((other.ask("md k I"), winner.ask("mg k v f")), ("HD".into(), "VA 3 f7 X W|old".into()));
    assert_eq!(other.ask("mg k T200|mg k"), "HD Z X|HD Z X", "a longer life voids nothing");
    assert_eq!(winner.ask("ms k 3|new|mg k v"), "HD|VA 3|new");
    assert_eq!(other.ask(&format!("ms k 4 C{before}|late|ms k 4 I C{before}|late|mg k v")), "EX|HD|VA 4 X W|late");
    assert_eq!(winner.ask("ms k 1 E77 c|x|md k x C77 E78|mg k s c"), "HD c77|HD|HD s0 c78");
}

#[test]
fn a_request_that_times_out_gets_an_error_and_the_connection_stays_open() {
    let mut node = node_with(|config| config.memcached_timeout_ms = 50);
    let mut client = Memcached::of(&node);
    assert_eq!(client.ask("set k 0 0 1|1"), "STORED");
    let lacking = client.ask("get a k");
    assert!(lacking.starts_with("VALUE k 0 1|1|SERVER_ERROR ") && !lacking.ends_with("END"), "{lacking}");
    node.publish(|state| state.phase = Phase::Pending);
    let parked = client.ask("incr k 1|incr k 1 noreply");
    assert!(parked.starts_with("SERVER_ERROR ") && parked.ends_with("was not executed"), "{parked}");
    node.publish(|state| (state.phase, state.committed) = (Phase::Primary, Seq(0)));
    for request in ["incr k 10", "get k"] {
        let unconfirmed = client.ask(request);
        assert!(unconfirmed.starts_with("SERVER_ERROR ") && unconfirmed.ends_with("may have been executed"));
    }
    node.publish(|state| state.committed = Seq(u64::MAX));
    assert_eq!(client.ask("get k"), "VALUE k 0 2|11|END");
}

#[test]
fn a_reply_waits_for_the_replicas() {
    let mut node = node_with(|config| config.memcached_timeout_ms = 60_000);
    node.publish(|state| state.committed = Seq(0));
    let mut client = Memcached::of(&node);
    client.send("set k 0 0 1|1");
    until("the client waits", || node.connect().ask("INFO clients").contains("blocked_clients:1"));
    client.0.get_ref().set_nonblocking(true).unwrap();
    assert!(client.0.fill_buf().is_err(), "no reply was due");
    client.0.get_ref().set_nonblocking(false).unwrap();
    node.publish(|state| state.committed = Seq(1));
    assert_eq!(client.line(), "STORED");
}

#[test]
fn memcached_clients_log_in_as_acl_users_and_get_their_permissions() {
    let node = node();
    let mut resp = node.connect();
    assert_eq!(resp.ask("ACL SETUSER reader on >secret ~k* +@read"), "OK");
    assert_eq!(resp.ask("SET k v"), "OK");
    node.shared.acl.set_passwords(["other"]);
    let mut client = Memcached::of(&node);
    for (request, reply) in [
        ("get k", "CLIENT_ERROR unauthenticated"),
        ("ms k 5|get k", "CLIENT_ERROR unauthenticated"),
        ("set x 0 0 12|reader wrong", "CLIENT_ERROR authentication failure"),
        ("set x 0 0 6|secret", "CLIENT_ERROR bad authentication token format"),
        ("set x 0 0 13|reader secret", "STORED"),
    ] {
        assert_eq!(client.send(request).line(), reply, "{request}");
    }
    assert_eq!(client.ask("get k"), "VALUE k 0 1|v|END");
    for request in ["get b", "set k 0 0 1|x", "delete k", "touch k 1", "mg k T1", "incr k 1"] {
        let refusal = client.ask(request);
        assert!(refusal.starts_with("CLIENT_ERROR ") && refusal.contains("o permissions"), "{request}: {refusal}");
    }
    // A write cannot be disguised as a read.
    assert_eq!(resp.send_args(&[b"MC.GET", b"k", b"delete k"]).reply(), "-ERR syntax error");
}

#[test]
fn an_oversized_or_malformed_request_is_refused_and_its_data_is_not_executed() {
    let node = node_with(|config| config.limits.argument_bytes_max = 1 << 20);
    let mut client = Memcached::of(&node);
    let most = "x".repeat(1 << 20);
    assert!(client.ask(&format!("set k 0 0 {}|{most}|mg k v", most.len())) == format!("STORED|VA 1048576|{most}"));
    assert_eq!(client.ask("set k x 0 8|delete k|mg k s"), "CLIENT_ERROR bad command line format|HD s1048576");
    let too_large = format!("set k 0 0 {}|{most}x|get k", most.len() + 1);
    assert_eq!(client.ask(&too_large), "SERVER_ERROR object too large for cache|END");
    assert_eq!(client.ask("flush_all 10"), "CLIENT_ERROR flush_all with a delay is not supported");
    assert_eq!(client.send(&format!("mg k {most}")).line(), "CLIENT_ERROR line too long");
}

#[test]
fn mg_omits_an_unchanged_value_and_accepts_a_client_chosen_cas_value() {
    let node = node();
    let mut client = Memcached::of(&node);
    assert_eq!(client.ask("ms k 2 E5|hi|mg k C5 v c|mg k C6 v c"), "HD|HD c5|VA 2 c5|hi");
    assert_eq!(client.ask("mg b N900 E77 c|mg b N900 E78 c"), "HD c77 W|HD c77 Z");
    assert_eq!(client.ask("md b|ms b 1 C77|x"), "NF|NF", "a deletion ends the refill");
    assert_eq!(client.ask("mg b N900 E79 c|ms b 1 C77|x|ms b 1 C79|y"), "HD c79 W|NF|HD");
}

#[test]
fn a_set_that_runs_out_of_memory_deletes_the_old_value() {
    let node = node();
    let mut client = Memcached::of(&node);
    assert_eq!(client.ask("set k 0 0 3|old|set b 0 0 3|old"), "STORED|STORED");
    node.engine.set_maxmemory(1, Eviction::NoEviction);
    assert_eq!(client.ask("set k 0 0 3|new"), "SERVER_ERROR out of memory storing object");
    assert_eq!(client.ask("get k b"), "VALUE b 0 3|old|END");
}

#[test]
fn every_member_serves_the_keys_of_all_shards_and_cas_values_outlast_a_handover() {
    let cluster = InProcessCluster::new("memcached-every", Shape { long_timeouts: true, ..SHAPE });
    let keys: Vec<String> = (0..1_500).map(|number| format!("key-{number}")).collect();
    let mut first = Memcached::at(&cluster.members[0]);
    let sets: Vec<String> = keys.iter().map(|key| format!("set {key} 5 0 {} noreply|{key}", key.len())).collect();
    assert_eq!(first.ask(&sets.join("|")), "");
    let values: String = keys.iter().map(|key| format!("VALUE {key} 5 {}|{key}|", key.len())).collect();
    for member in &cluster.members {
        let mut client = Memcached::at(member);
        assert!(client.ask(&format!("get none {}", keys.join(" "))) == format!("{values}END"));
        assert!(client.ask("stats").contains("|STAT curr_items 1500|"));
    }
    let cas = first.cas_of("key-0");
    [0, 1].into_iter().for_each(|shard| cluster.hand_over(ShardId(shard)));
    assert_eq!(first.ask(&format!("cas key-0 0 0 1 {cas}|x|mg key-1 f")), "STORED|HD f5");
    assert_eq!(first.ask(&format!("flush_all|get {}", keys.join(" "))), "OK|END");
}

#[test]
fn pipelines_are_executed_once_and_in_order_while_primaries_change_and_slots_move() {
    let cluster = InProcessCluster::new("memcached-moves", Shape { long_timeouts: true, ..SHAPE });
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for (number, member) in cluster.members.iter().enumerate() {
            let mut client = Memcached::at(member);
            let is_over = &is_over;
            scope.spawn(move || {
                let keys = ["a", "b", "c"].map(|tag| format!("{{{tag}}}{number}"));
                keys.iter().for_each(|key| assert_eq!(client.ask(&format!("set {key} 0 0 1|0")), "STORED"));
                let requests: Vec<String> = keys.iter().cycle().take(12).map(|key| format!("incr {key} 1")).collect();
                for round in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    let expected: Vec<String> = (0..12).map(|at| (round * 4 + at / 3 + 1).to_string()).collect();
                    assert_eq!(client.ask(&requests.join("|")), expected.join("|"));
                }
            });
        }
        let changes = scope.spawn(|| {
            let slots = SlotRange::split(4)[0];
            for (from, to) in [(0, 1), (1, 0)] {
                [0, 1, 0].into_iter().for_each(|shard| cluster.hand_over(ShardId(shard)));
                cluster.move_slots(slots, ShardId(from), ShardId(to));
                cluster.until("the move is over", |ring| ring.moves.is_empty());
            }
        });
        let changed = changes.join();
        is_over.store(true, Ordering::Relaxed);
        changed.unwrap();
    });
}

#[test]
fn a_connection_outlasts_the_death_of_another_member() {
    let mut cluster = InProcessCluster::new("memcached-death", SHAPE);
    let mut client = Memcached::at(cluster.primary_of(ShardId(0)));
    assert_eq!(client.ask("set a 9 0 1|x"), "STORED");
    cluster.until("three members vote", |ring| ring.voters.len() >= 3);
    cluster.kill_primary_of(ShardId(1));
    assert_eq!(client.ask("get a"), "VALUE a 9 1|x|END");
}

#[test]
fn the_body_of_an_http_request_is_not_executed() {
    let node = node();
    Memcached::of(&node).send("POST / HTTP/1.1|Host: cache||set b 0 0 1|x").expect_eof();
    assert_eq!(Memcached::of(&node).ask("get b"), "END");
}
