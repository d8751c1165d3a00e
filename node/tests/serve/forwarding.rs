//! Tests forwarding with cluster mode off: a client may connect to any member, and stays connected when the primary
//! changes. The two members have separate data here, so a reply shows which one executed the request.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringmaster_node::serve::{DebugCommand, ProxyPort, Replication, ServeConfig, Services};
use ringmaster_replica::Phase;
use ringmaster_ring::{MemberState, Position, ReplicaStatus, Ring, Seq, ShardEpoch, ShardId};

use super::control_plane::FakeReplicas;
use super::harness::{Client, ME, Node, OTHER, SILENCE, until, with_secrets};

/// The two members of a shard. The first one starts as the primary.
pub struct Pair {
    pub first: Node,
    pub second: Node,
}

impl Pair {
    pub fn new() -> Self {
        Self::with(|_| {})
    }

    pub fn with(change: impl Fn(&mut ServeConfig) + Copy) -> Self {
        Self::with_services(Services::default, change)
    }

    pub fn with_proxy_port(cluster_mode: bool) -> Self {
        Self::with_services(with_secrets, |config| {
            (config.cluster_mode, config.proxy_port) = (cluster_mode, ProxyPort::At(0));
        })
    }

    pub fn with_services(services: impl Fn() -> Services, change: impl Fn(&mut ServeConfig) + Copy) -> Self {
        let configure = |config: &mut ServeConfig| {
            config.cluster_mode = false;
            change(config);
        };
        let [first, second] = [ME, OTHER].map(|me| Node::as_member(me, services(), configure, |_| {}));
        let mut pair = Self { first, second };
        let ports = [(ME, pair.first.port()), (OTHER, pair.second.port())];
        pair.publish_ring(|ring| {
            for (holder, port) in ports {
                ring.members.get_mut(&holder.member).unwrap().present.as_mut().unwrap().address.client_port = port;
            }
        });
        pair.second.publish(|state| state.phase = Phase::Replica);
        pair
    }

    pub fn publish_ring(&mut self, change: impl Fn(&mut Ring)) {
        self.first.publish_ring(&change);
        self.second.publish_ring(&change);
    }

    /// Publishes a ring in which the second member is the primary, and freezes the first member.
    pub fn begin_handover(&mut self) {
        self.publish_ring(|ring| {
            let shard = ring.shards.get_mut(&ShardId(0)).unwrap();
            shard.epoch = shard.epoch.next();
            shard.pending_from = Some(ME);
            shard.primary = OTHER;
        });
        self.first.publish(|state| state.phase = Phase::Frozen);
        self.second.publish(|state| {
            state.phase = Phase::Pending;
            state.epoch = ShardEpoch(2);
        });
    }

    /// Makes the second member serve, and the first member its replica.
    pub fn end_handover(&mut self) {
        self.second.publish(|state| state.phase = Phase::Primary);
        self.first.publish(|state| {
            state.phase = Phase::Replica;
            state.epoch = ShardEpoch(2);
        });
    }

    pub fn hand_over(&mut self) {
        self.begin_handover();
        self.end_handover();
    }

    /// Retires the first member, in the ring and in its gate.
    pub fn retire_first(&mut self, linger_s: u32) {
        self.publish_ring(|ring| {
            ring.settings.linger_s = linger_s;
            ring.members.get_mut(&ME.member).unwrap().state = MemberState::Retired;
            ring.shards.get_mut(&ShardId(0)).unwrap().in_sync.remove(&ME.member);
        });
        self.first.publish(|state| state.phase = Phase::Retired);
    }
}

pub fn until_blocked(node: &Node) {
    until("the request waits for data", || node.engine.lanes.waiter_count() == 1);
}

#[test]
fn requests_at_a_replica_are_executed_by_the_primary() {
    let pair = Pair::new();
    let mut client = pair.second.connect();
    let mut direct = pair.first.connect();
    assert_eq!(client.ask("SET a 1"), "OK");
    assert_eq!(direct.ask("INCR a"), "2");
    assert_eq!(client.ask("GET a"), "2");
    assert_eq!(client.ask("GET none"), "nil");
    assert_eq!(client.ask("LPUSH a x"), "-WRONGTYPE Operation against a key holding the wrong kind of value");
    assert_eq!(client.ask("EVAL return{KEYS[1],redis.call('GET',KEYS[1])} 1 a"), "[a 2]");
    assert_eq!(client.ask("DBSIZE"), "1");
    assert_eq!(pair.second.engine.log().end().seq, Seq(0), "nothing was executed at the copy");
    assert_eq!(pair.second.shared.stats.totals().forwarded, 1);
}

#[test]
fn auth_hello_and_select_apply_at_the_primary() {
    let pair = Pair::new();
    for node in [&pair.first, &pair.second] {
        node.shared.acl.set_passwords(["secret"]);
    }
    let mut client = pair.second.connect();
    assert_eq!(client.ask("GET a"), "-NOAUTH Authentication required.");
    assert_eq!(client.ask("AUTH secret"), "OK");
    assert!(client.ask("HELLO 3").contains("proto 3"));
    assert_eq!(client.ask("SELECT 5"), "OK");
    assert_eq!(client.ask("HSET h f v"), "1");
    assert_eq!(client.ask("HGETALL h"), "[f v]");
    assert_eq!(client.ask("SELECT 6"), "OK");
    assert_eq!(client.ask("EXISTS h"), "0");
    let mut direct = pair.first.connect();
    assert_eq!(direct.ask("AUTH secret"), "OK");
    assert_eq!(direct.ask("SELECT 5"), "OK");
    assert_eq!(direct.ask("HGET h f"), "v");
}

#[test]
fn a_user_has_the_same_rights_at_the_primary() {
    let pair = Pair::new();
    let mut direct = pair.first.connect();
    for mut admin in [pair.first.connect(), pair.second.connect()] {
        assert_eq!(admin.ask("ACL SETUSER ann on >pw ~k* +get +set"), "OK");
    }
    let mut client = pair.second.connect();
    assert_eq!(client.ask("AUTH ann pw"), "OK");
    assert_eq!(client.ask("GET other"), "-NOPERM No permissions to access a key", "refused by the replica");
    assert_eq!(client.ask("SET k v"), "OK");
    assert_eq!(pair.second.shared.stats.totals().forwarded, 1);
    assert_eq!(client.ask("GET k"), "v");
    assert_eq!(client.ask("GET other"), "-NOPERM No permissions to access a key", "refused by the primary");
    assert_eq!(direct.ask("ACL SETUSER ann -set"), "OK");
    assert_eq!(client.ask("SET k v"), "-NOPERM User ann has no permissions to run the 'set' command");
    assert_eq!(direct.ask("ACL DELUSER ann"), "1");
    client.send("GET k").expect_closed();
}

#[test]
fn a_pipeline_and_large_values_come_back_in_order() {
    let pair = Pair::new();
    let mut client = pair.second.connect();
    let large = "x".repeat(3 << 20);
    for n in 0..500 {
        client.send("INCR n").send(&format!("SET k{n} {n}")).send(&format!("GET k{n}"));
    }
    client.send(&format!("SET large {large}")).send("GET large").send("ECHO end");
    for n in 0..500 {
        assert_eq!([client.reply(), client.reply(), client.reply()], [(n + 1).to_string(), "OK".into(), n.to_string()]);
    }
    assert_eq!(client.reply(), "OK");
    assert!(client.reply() == large);
    assert_eq!(client.reply(), "end");
}

#[test]
fn transactions_and_watches_work_through_a_replica() {
    let pair = Pair::new();
    let mut client = pair.second.connect();
    let mut direct = pair.first.connect();
    for words in ["WATCH a", "MULTI"] {
        assert_eq!(client.ask(words), "OK");
    }
    assert_eq!(client.ask("INCR a"), "QUEUED");
    assert_eq!(client.ask("EXEC"), "[1]");
    assert_eq!(client.ask("WATCH a"), "OK");
    assert_eq!(direct.ask("SET a 7"), "OK");
    assert_eq!(client.ask("MULTI"), "OK");
    assert_eq!(client.ask("INCR a"), "QUEUED");
    assert_eq!(client.ask("EXEC"), "nil");
    assert_eq!(client.ask("GET a"), "7");
    // This transaction starts at the replica, which executes MULTI itself.
    let mut fresh = pair.second.connect();
    assert_eq!(fresh.ask("MULTI"), "OK");
    assert_eq!(fresh.ask("INCR a"), "QUEUED");
    assert_eq!(fresh.ask("INCR a"), "QUEUED");
    assert_eq!(fresh.ask("EXEC"), "[8 9]");
    assert_eq!(fresh.ask("INCR a"), "10");
}

#[test]
fn a_transaction_may_be_larger_than_the_limit_on_requests_in_flight() {
    let pair = Pair::new();
    let mut client = pair.second.connect();
    assert_eq!(client.ask("GET a"), "nil", "forwarded from now on");
    let value = "x".repeat(300);
    assert_eq!(client.ask("MULTI"), "OK");
    for _ in 0..10 {
        for _ in 0..1_000 {
            client.send(&format!("RPUSH l {value}"));
        }
        (0..1_000).for_each(|_| assert_eq!(client.reply(), "QUEUED"));
    }
    assert!(client.ask("EXEC").ends_with(" 10000]"));
}

#[test]
fn a_request_during_a_handover_is_executed_by_the_successor() {
    let mut pair = Pair::new();
    let mut here = pair.first.connect();
    let mut there = pair.second.connect();
    assert_eq!((here.ask("INCR a"), there.ask("INCR a")), ("1".into(), "2".into()));
    pair.begin_handover();
    here.send("INCR a").expect_silence();
    there.send("INCR a").expect_silence();
    pair.end_handover();
    let mut replies = [here.reply(), there.reply()];
    replies.sort();
    assert_eq!(replies, ["1", "2"], "by the second member, whose data is its own");
    assert_eq!(pair.first.engine.log().end().seq, Seq(2));
    assert_eq!((here.ask("INCR a"), there.ask("INCR a")), ("3".into(), "4".into()));
}

#[test]
fn a_transaction_that_was_begun_before_a_handover_is_executed_after_it() {
    let mut pair = Pair::new();
    let mut here = pair.first.connect();
    let mut there = pair.second.connect();
    assert_eq!(there.ask("GET a"), "nil", "it is forwarded from here on");
    for client in [&mut here, &mut there] {
        assert_eq!(client.ask("MULTI"), "OK");
        assert_eq!(client.ask("INCR a"), "QUEUED");
    }
    pair.hand_over();
    assert_eq!(here.ask("EXEC"), "[1]");
    assert_eq!(there.ask("INCR a"), "QUEUED");
    assert_eq!(there.ask("EXEC"), "[2 3]");
    assert_eq!((here.ask("INCR a"), there.ask("INCR a")), ("4".into(), "5".into()));
    assert_eq!(pair.first.engine.log().end().seq, Seq(0));
}

#[test]
fn a_blocked_client_stays_blocked_at_the_successor() {
    let mut pair = Pair::new();
    let mut here = pair.first.connect();
    here.send("BLPOP b 0");
    until_blocked(&pair.first);
    pair.hand_over();
    until_blocked(&pair.second);
    assert_eq!(pair.first.connect().ask("RPUSH b x"), "1");
    assert_eq!(here.reply(), "[b x]");

    let mut pair = Pair::new();
    let mut there = pair.second.connect();
    there.send("BLPOP b 0");
    until_blocked(&pair.first);
    pair.hand_over();
    until_blocked(&pair.second);
    assert_eq!(pair.first.engine.lanes.waiter_count(), 0);
    assert_eq!(pair.second.connect().ask("RPUSH b x"), "1");
    assert_eq!(there.reply(), "[b x]");
}

#[test]
fn a_blocked_xread_misses_no_entry_that_the_successor_already_has() {
    let mut pair = Pair::new();
    let entry = |id: &str| ["XADD", "s", id, "f", "v"].map(|word| word.as_bytes().to_vec());
    pair.first.execute(&entry("1-1"));
    pair.second.execute(&entry("1-1"));
    let mut client = pair.first.connect();
    client.send("XREAD BLOCK 0 STREAMS s $");
    until_blocked(&pair.first);
    pair.second.execute(&entry("2-1"));
    pair.hand_over();
    assert_eq!(client.reply(), "[[s [[2-1 [f v]]]]]");
}

#[test]
fn reads_of_discarded_data_are_repeated_at_the_successor() {
    let mut pair = Pair::new();
    pair.first.publish(|state| state.committed = Seq(0));
    let mut writer = pair.first.connect();
    writer.send("SET a 1");
    until("the write is executed", || pair.first.engine.log().end().seq == Seq(1));
    let mut reader = pair.first.connect();
    reader.send("GET a").send("STRLEN a").expect_silence();
    pair.hand_over();
    reader.expect_silence();
    pair.first.publish(|state| state.lineage = 1);
    assert_eq!((reader.reply(), reader.reply()), ("nil".into(), "0".into()));
    assert_eq!(reader.ask("SET a 2"), "OK");
}

#[test]
fn a_write_without_a_reply_is_not_executed_again_with_the_reads_before_it() {
    let mut pair = Pair::new();
    pair.first.publish(|state| state.committed = Seq(0));
    let mut writer = pair.first.connect();
    writer.send("SET a 1");
    until("the write is executed", || pair.first.engine.log().end().seq == Seq(1));
    let mut client = pair.first.connect();
    client.send("GET a").send("CLIENT REPLY SKIP").send("INCR n").expect_silence();
    pair.hand_over();
    client.expect_silence();
    pair.first.publish(|state| state.lineage = 1);
    client.expect_closed();
    assert_eq!(pair.second.connect().ask("GET n"), "nil");
}

#[test]
fn a_script_cannot_pretend_that_another_member_is_the_primary() {
    let pair = Pair::new();
    let mut client = pair.second.connect();
    let body = "redis.call('INCR','n') return redis.error_reply('MOVED 0 :0')";
    assert_eq!(client.send_args(&[b"EVAL", body.as_bytes(), b"0"]).reply(), "-MOVED 0 :0");
    assert_eq!(client.ask("GET n"), "1");
}

#[test]
fn a_read_executed_before_a_handover_keeps_its_original_reply() {
    let mut pair = Pair::new();
    pair.first.publish(|state| state.committed = Seq(0));
    let mut client = pair.first.connect();
    client.send("INCR a").send("GET a").expect_silence();
    pair.first.until_executed(1);
    pair.hand_over();
    client.expect_silence();
    pair.first.publish(|state| state.replica_mark = Seq(1));
    assert_eq!((client.reply(), client.reply()), ("1".into(), "1".into()));
    assert_eq!(client.ask("GET a"), "nil", "the next one is read there");
}

#[test]
fn a_write_that_was_executed_is_never_executed_again() {
    let mut pair = Pair::new();
    pair.first.publish(|state| state.committed = Seq(0));
    let mut client = pair.first.connect();
    client.send("INCR a").send("INCR a").expect_silence();
    pair.first.until_executed(2);
    pair.hand_over();
    client.expect_silence();
    pair.first.publish(|state| state.replica_mark = Seq(2));
    assert_eq!((client.reply(), client.reply()), ("1".into(), "2".into()));
    assert_eq!(pair.second.engine.log().end().seq, Seq(0));
    assert_eq!(client.ask("INCR a"), "1", "the next one is executed there");
}

#[test]
fn a_retired_member_forwards_for_active_clients_and_closes_them_when_they_pause() {
    let mut pair = Pair::new();
    let mut client = pair.first.connect();
    let mut late = pair.first.connect();
    assert_eq!(client.ask("INCR a"), "1");
    pair.hand_over();
    pair.retire_first(1_000);
    for count in 1..=50 {
        assert_eq!(client.ask("INCR a"), count.to_string(), "by the successor");
    }
    client.expect_silence();
    // End the linger period.
    pair.retire_first(0);
    client.expect_eof();
    assert_eq!(late.ask("INCR a"), "51", "whatever comes is still executed");
    late.expect_eof();
}

#[test]
fn a_retired_member_closes_a_proxy_port_client_that_it_has_just_answered() {
    let mut pair = Pair::with_proxy_port(true);
    pair.hand_over();
    pair.retire_first(3);
    let mut client = Client::connect(pair.first.handle.as_ref().unwrap().proxy_port().unwrap());
    assert_eq!(client.ask("INCR b"), "1");
    client.expect_eof();
}

#[test]
fn a_busy_redis_py_client_gets_the_close_together_with_a_reply() {
    for cluster_mode in [false, true] {
        let mut pair = Pair::with_proxy_port(cluster_mode);
        pair.hand_over();
        let mut client = Client::connect(pair.first.handle.as_ref().unwrap().proxy_port().unwrap());
        assert_eq!(client.ask("CLIENT SETINFO LIB-NAME redis-py"), "OK");
        pair.retire_first(2);
        // Like redis-py, check the socket and then send. The test panics if a request hits a closed connection.
        for count in 1.. {
            assert_eq!(client.ask("INCR b"), count.to_string());
            client.stream.set_nonblocking(true).unwrap();
            if client.stream.peek(&mut [0]).is_ok() {
                break;
            }
            client.stream.set_nonblocking(false).unwrap();
        }
    }
}

#[test]
fn a_request_that_arrived_while_its_thread_was_busy_is_executed_before_the_close() {
    let mut pair = Pair::with(|config| (config.threads, config.debug_command) = (1, DebugCommand::Yes));
    let mut clients = [(); 20].map(|()| pair.first.connect());
    let mut busy = pair.first.connect();
    pair.hand_over();
    pair.retire_first(1);
    for client in &mut clients {
        client.ask("INCR a");
    }
    busy.send("DEBUG SLEEP 3");
    // Wait until every client has been idle for long enough to be closed.
    std::thread::sleep(Duration::from_millis(1_200));
    for client in &mut clients {
        client.send("INCR a");
    }
    for client in &mut clients {
        assert!((21..=40).contains(&client.reply().parse().unwrap()));
    }
}

#[test]
fn scripts_that_a_retired_member_has_dropped_are_found_by_the_primary() {
    let mut pair = Pair::new();
    let mut clients = [(); 5].map(|()| pair.first.connect());
    for client in &mut clients {
        assert_eq!(client.ask("PING"), "PONG");
    }
    pair.hand_over();
    pair.retire_first(1_000);
    let mut direct = pair.second.connect();
    let library = b"#!lua name=l\nredis.register_function('f', function() return 'found' end)";
    assert_eq!(direct.send_args(&[b"FUNCTION", b"LOAD", library]).reply(), "l");
    let id = direct.send_args(&[b"SCRIPT", b"LOAD", b"return 'found'"]).reply();
    let [by_name, read_only, by_id, queued, unknown] = &mut clients;
    assert_eq!(by_name.ask("FCALL f 0"), "found");
    assert_eq!(read_only.ask("FCALL_RO f 1 a"), "-ERR Can not execute a script with write flag using *_ro command.");
    assert_eq!(by_id.ask(&format!("EVALSHA {id} 0")), "found");
    assert_eq!(queued.ask("MULTI"), "OK");
    for request in ["FCALL f 0", &format!("EVALSHA {id} 1 a")] {
        assert_eq!(queued.ask(request), "QUEUED");
    }
    assert_eq!(queued.ask("EXEC"), "[found found]");
    assert_eq!(unknown.ask("FCALL other 0"), "-ERR Function not found", "the reply comes from the primary");
    assert_eq!(pair.first.shared.stats.totals().forwarded, 5);
}

#[test]
fn a_retired_member_closes_jedis_connections_at_their_next_ping() {
    let mut pair = Pair::new();
    let mut clients = ["jedis", "jedis", "redis-py"].map(|library| {
        let mut client = pair.first.connect();
        assert_eq!(client.ask(&format!("CLIENT SETINFO LIB-NAME {library}")), "OK");
        assert_eq!(client.ask("PING"), "PONG");
        client
    });
    pair.hand_over();
    assert_eq!(clients[0].ask("INCR a"), "1", "forwarded from now on");
    pair.publish_ring(|ring| {
        ring.members.get_mut(&ME.member).unwrap().state = MemberState::Retired;
        ring.shards.get_mut(&ShardId(0)).unwrap().in_sync.remove(&ME.member);
    });
    pair.first.publish(|state| state.phase = Phase::Retired);
    let [forwarded, idle, other] = &mut clients;
    assert_eq!(forwarded.ask("INCR a"), "2", "it is still good");
    forwarded.send("PING").expect_eof();
    idle.send("PING").expect_eof();
    assert_eq!(other.ask("PING"), "PONG", "this library sees the end of a connection");
}

#[test]
fn when_the_primary_dies_only_clients_with_unanswered_requests_are_closed() {
    let mut pair = Pair::new();
    let mut idle = pair.second.connect();
    let mut waiting = pair.second.connect();
    assert_eq!(idle.ask("SET a 1"), "OK");
    waiting.send("BLPOP b 0");
    until_blocked(&pair.first);
    pair.first.handle.take().unwrap().shutdown();
    waiting.expect_closed();
    // Wait until the idle client's upstream connection has also noticed the shutdown. A request sent before that would
    // count as possibly executed.
    std::thread::sleep(SILENCE);
    idle.send("SET a 2").expect_silence();
    pair.hand_over();
    assert_eq!(idle.reply(), "OK", "the request had not been forwarded before");
}

#[test]
fn subscriptions_and_tracking_carry_over_when_forwarding_starts() {
    let mut pair = Pair::new();
    let mut client = pair.second.connect();
    assert!(client.ask("HELLO 3").contains("proto 3"));
    assert_eq!(client.ask("SUBSCRIBE news"), "[subscribe news 1]");
    assert_eq!(client.ask("CLIENT TRACKING ON"), "OK");
    assert_eq!(client.ask("GET a"), "nil");
    let mut other = pair.first.connect();
    assert_eq!(other.ask("SET a 1"), "OK");
    assert_eq!(client.reply(), "[invalidate [a]]");
    assert_eq!(other.ask("PUBLISH news hello"), "1");
    assert_eq!(client.reply(), "[message news hello]");
    assert_eq!(client.ask("GET a"), "1");
    // Changes during the handover are not reported, so the client's whole cache is invalidated.
    pair.hand_over();
    assert_eq!(client.reply(), "[invalidate nil]");
    until("it is subscribed at the new primary", || pair.second.connect().ask("PUBLISH news again") == "1");
    let push = std::iter::repeat_with(|| client.reply()).find(|push| push != "[invalidate nil]");
    assert_eq!(push.unwrap(), "[message news again]");
}

#[test]
fn client_reply_off_suppresses_forwarded_replies() {
    let pair = Pair::new();
    let mut client = pair.second.connect();
    client.send("CLIENT REPLY OFF").send("INCR a").send("INCR a").expect_silence();
    pair.first.until_executed(2);
    assert_eq!(pair.first.connect().ask("GET a"), "2");
    client.send("CLIENT REPLY ON");
    assert_eq!(client.reply(), "OK");
    assert_eq!(client.ask("INCR a"), "3");
}

#[test]
fn requests_without_replies_are_read_no_faster_than_the_primary_executes_them() {
    let pair = Pair::new();
    let mut client = pair.second.connect();
    client.send("CLIENT REPLY OFF").send("BLPOP none 0");
    until_blocked(&pair.first);
    // The primary has stopped reading, so after a while this member must stop reading too.
    client.stream.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
    let value = vec![b'v'; 1 << 20];
    let mut written = 0;
    while client.stream.write_all(&value).is_ok() {
        written += value.len();
        assert!(written < 256 << 20, "it takes everything");
    }
}

#[test]
fn a_half_closed_client_gets_its_forwarded_replies() {
    let pair = Pair::new();
    let mut client = pair.second.connect();
    let mut requests = client.send("SET a 1");
    for _ in 0..5_000 {
        requests = requests.send("INCR a");
    }
    requests.half_close();
    assert_eq!(client.reply(), "OK");
    for count in 2..=5_001 {
        assert_eq!(client.reply(), count.to_string());
    }
    client.expect_closed();
    let mut silent = pair.second.connect();
    silent.send("CLIENT REPLY OFF").send("INCR a").send("INCR a").half_close();
    silent.expect_closed();
    assert_eq!(pair.first.connect().ask("GET a"), "5003");
    // A blocked client that disconnects must not pop an element.
    let mut waiting = pair.second.connect();
    waiting.send("BLPOP list 0");
    until_blocked(&pair.first);
    drop(waiting);
    until("no client is blocked", || pair.first.engine.lanes.waiter_count() == 0);
    assert_eq!(pair.first.connect().ask("RPUSH list x"), "1");
    assert_eq!(pair.first.connect().ask("LLEN list"), "1");
}

#[test]
fn wait_and_keyspace_subscriptions_are_forwarded_to_the_primary() {
    let pair = Pair::new();
    let mut client = pair.second.connect();
    assert_eq!(client.ask("WAIT 0 100"), "0");
    assert_eq!(pair.first.connect().ask("CONFIG SET notify-keyspace-events KEA"), "OK");
    let mut listener = pair.second.connect();
    assert_eq!(listener.ask("SUBSCRIBE __keyevent@0__:set"), "[subscribe __keyevent@0__:set 1]");
    assert_eq!(client.ask("SET a 1"), "OK");
    assert_eq!(listener.reply(), "[message __keyevent@0__:set a]");
}

#[test]
fn with_cluster_mode_on_nothing_is_forwarded() {
    let mut node = Node::primary();
    node.hand_over_in_ring();
    node.publish(|state| {
        state.phase = Phase::Replica;
        state.epoch = ShardEpoch(2);
    });
    let mut client = node.connect();
    assert_eq!(client.ask("SET b 1"), "-MOVED 3300 127.0.0.1:7002");
    assert_eq!(client.ask("FLUSHALL"), "-READONLY You can't write against a read only replica.");
}

#[test]
fn a_pending_wait_command_is_answered_by_the_successor() {
    let mut pair = Pair::new();
    let replica_seq = Arc::new(AtomicU64::new(0));
    let acknowledged = Arc::clone(&replica_seq);
    pair.second.shared.attach(FakeReplicas(move || Replication {
        copies: vec![ReplicaStatus {
            copy: ME,
            acknowledged: Position { seq: Seq(acknowledged.load(Ordering::Relaxed)), ..Position::default() },
            lag_records: 0,
            in_sync: false,
            follows: true,
        }],
        ..Replication::default()
    }));
    pair.second.execute(&["SET", "a", "1"].map(|word| word.as_bytes().to_vec()));
    let mut client = pair.first.connect();
    assert_eq!(client.ask("SET a 1"), "OK");
    client.send("WAIT 1 0").expect_silence();
    pair.hand_over();
    // The successor's replica is connected, but does not have the client's write yet.
    client.expect_silence();
    replica_seq.store(1, Ordering::Relaxed);
    assert_eq!(client.reply(), "1");
}
