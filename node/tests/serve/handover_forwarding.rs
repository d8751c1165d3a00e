//! Tests handover forwarding. After a handover, the former primary forwards the requests of cluster clients for a
//! while, and then redirects the clients one by one. The two members have separate data here, so a reply shows which
//! one executed the request.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use ringmaster_replica::Phase;
use ringmaster_ring::{Seq, ShardEpoch, ShardId};
use socket2::{Domain, Socket, Type};

use super::forwarding::{Pair, until_blocked};
use super::harness::{Client, ME, Node, OTHER, until, with_secrets};

/// The redirect to `to` for the slot of `b`, which both members serve in turn.
fn moved(to: &Node) -> String {
    format!("-MOVED 3300 127.0.0.1:{}", to.port())
}

fn pair() -> Pair {
    Pair::with_services(with_secrets, |config| config.cluster_mode = true)
}

/// A client that the first member has served.
fn client_of(pair: &Pair) -> Client {
    let mut client = pair.first.connect();
    assert_eq!(client.ask("SET b 100"), "OK");
    client
}

#[test]
fn a_client_is_forwarded_after_a_handover_and_can_read_the_new_topology() {
    let mut pair = pair();
    let mut client = client_of(&pair);
    let mut other = pair.first.connect();
    let id = client.ask("CLUSTER MYID");
    pair.begin_handover();
    client.send("INCR b").expect_silence();
    pair.end_handover();
    assert_eq!(client.reply(), "1", "by the second member");
    for count in 2..50 {
        assert_eq!(client.ask("INCR b"), count.to_string());
        if count % 10 == 0 {
            let topology = client.ask("CLUSTER SLOTS");
            assert!(topology.starts_with(&format!("[[0 8191 [127.0.0.1 {} ", pair.second.port())), "{topology}");
            assert_eq!(client.ask("CLUSTER MYID"), id, "the member that it is connected to answers");
        }
    }
    assert_eq!(other.ask("GET b"), "49");
    assert_eq!(other.ask("EVAL return{redis.call('INCR',KEYS[1])} 1 b"), "[50]");
    assert_eq!(other.ask("GET a"), "-MOVED 15495 127.0.0.1:7003", "it never served that slot");
    assert_eq!(pair.first.engine.log().end().seq, Seq(1));
    let stats = pair.first.shared.stats.totals();
    assert_eq!((stats.forwarded, stats.moved), (2, 1));
}

/// Client libraries load a script when they get NOSCRIPT, and give up if they get it again.
#[test]
fn a_script_that_is_loaded_at_the_former_primary_is_known_where_it_runs() {
    let mut pair = pair();
    let mut client = client_of(&pair);
    pair.hand_over();
    let id = client.ask("SCRIPT LOAD return{redis.call('INCR',KEYS[1])}");
    assert_eq!(client.ask(&format!("EVALSHA {id} 1 b")), "[1]");
    assert_eq!(client.ask("SCRIPT FLUSH"), "OK");
    assert!(client.ask(&format!("EVALSHA {id} 1 b")).starts_with("-NOSCRIPT"));
}

#[test]
fn a_retired_member_forwards_as_well() {
    let mut pair = pair();
    let mut client = client_of(&pair);
    pair.hand_over();
    assert_eq!(client.ask("INCR b"), "1");
    pair.retire_first(60);
    assert_eq!(client.ask("INCR b"), "2");
    assert_eq!(pair.first.connect().ask("INCR b"), "3");
    assert_eq!(client.ask("FLUSHALL"), "OK");
    assert_eq!(client.ask("EXISTS b"), "0");
}

/// Sends requests that alternate between local execution and forwarding. Returns the expected replies if the key's
/// value was `before`.
fn send_mixed(client: &mut Client, rounds: i32, before: i32) -> Vec<String> {
    let round = |n: i32| {
        client.send("INCR b").send(&format!("CLUSTER KEYSLOT {{b}}{n}")).send(&format!("PING {n}"));
        client.send("MULTI").send("INCR b").send("EXEC").send("GET b");
        let first = before + 2 * n + 1;
        let second = before + 2 * n + 2;
        let expected = [first.to_string(), "3300".into(), n.to_string(), "OK".into(), "QUEUED".into()];
        expected.into_iter().chain([format!("[{second}]"), second.to_string()])
    };
    (0..rounds).flat_map(round).collect()
}

#[test]
fn local_and_forwarded_replies_keep_their_order() {
    let mut pair = pair();
    let mut client = client_of(&pair);
    let mut expected = send_mixed(&mut client, 100, 100);
    let mut replies: Vec<String> = expected.iter().map(|_| client.reply()).collect();
    pair.begin_handover();
    let late = send_mixed(&mut client, 300, 0);
    pair.end_handover();
    replies.extend(late.iter().map(|_| client.reply()));
    expected.extend(late);
    assert_eq!(replies, expected);
    assert_eq!(pair.first.shared.stats.totals().forwarded, 1);
}

#[test]
fn a_transaction_is_executed_as_a_whole_by_the_successor() {
    let mut pair = pair();
    let mut client = client_of(&pair);
    let mut watching = client_of(&pair);
    assert_eq!(watching.ask("WATCH b"), "OK");
    for client in [&mut client, &mut watching] {
        assert_eq!(client.ask("MULTI"), "OK");
        assert_eq!(client.ask("INCR b"), "QUEUED");
    }
    pair.hand_over();
    assert_eq!(client.ask("INCR b"), "QUEUED");
    assert_eq!(client.ask("EXEC"), "[1 2]");
    assert_eq!(client.ask("EXEC"), "-ERR EXEC without MULTI");
    assert_eq!(client.ask("INCR b"), "3");
    assert_eq!(watching.ask("EXEC"), "nil", "the watched key may have changed");
    assert_eq!(watching.ask("WATCH b"), moved(&pair.second), "what is watched has to be watched there");
    assert_eq!(watching.ask("INCR b"), "4");
    // The successor could not execute a command that changes the client's connection, such as SUBSCRIBE.
    assert_eq!(client.ask("MULTI"), "OK");
    assert_eq!(client.ask("INCR b"), "QUEUED");
    assert_eq!(client.ask("SUBSCRIBE news"), "QUEUED");
    assert_eq!(client.ask("EXEC"), moved(&pair.second));
}

/// The forwarding member will resend the redirected request and all later ones to another member.
#[test]
fn a_forwarded_connection_executes_nothing_after_a_redirected_request() {
    let pair = pair();
    for requests in [&["SET a 1"][..], &["MULTI", "SET a 1", "EXEC"], &["WATCH a"]] {
        let mut member = pair.first.connect();
        assert_eq!(member.ask("CLIENT FORWARDED MARKED"), "OK");
        // Use a single write, because the connection may be closed before a second one.
        member.send_bytes(format!("{}\r\nINCR b\r\n", requests.join("\r\n")).as_bytes());
        if requests.len() > 1 {
            assert_eq!(member.reply(), "OK");
        }
        assert_eq!(member.reply(), "MOVED", "{requests:?}");
        member.expect_closed();
    }
    assert_eq!(pair.first.engine.log().end().seq, Seq(0));
}

#[test]
fn blocking_commands_and_wait_are_answered_by_the_successor() {
    let mut pair = pair();
    let mut before = client_of(&pair);
    let mut after = client_of(&pair);
    let mut gone = client_of(&pair);
    before.send("BLPOP {b}list 0");
    until_blocked(&pair.first);
    pair.hand_over();
    until_blocked(&pair.second);
    assert_eq!(after.ask("RPUSH {b}list x"), "1");
    assert_eq!(before.reply(), "[{b}list x]");
    assert_eq!(after.ask("WAIT 0 0"), "0");
    gone.send("BLPOP {b}list 0").send("CLUSTER MYID");
    until_blocked(&pair.second);
    drop(gone);
    until("no client is blocked", || pair.second.engine.lanes.waiter_count() == 0);
    assert_eq!(after.ask("RPUSH {b}list y"), "1");
    assert_eq!(after.ask("LLEN {b}list"), "1");
}

#[test]
fn a_waitaof_that_a_handover_interrupts_is_answered_by_the_successor() {
    let mut pair = pair();
    let mut client = client_of(&pair);
    client.send("WAITAOF 0 1 2000").expect_silence();
    pair.hand_over();
    // The successor reports that it has the client's write.
    pair.first.publish(|state| state.replica_mark = Seq(1));
    assert_eq!(client.reply(), "[0 0]");
    assert_eq!(client.ask("WAITAOF 0 0 0"), "[0 0]");
    assert!(pair.second.connect().ask("INFO commandstats").contains("cmdstat_waitaof"));
}

/// Makes the first member the primary again.
fn hand_back(pair: &mut Pair) {
    pair.publish_ring(|ring| {
        let shard = ring.shards.get_mut(&ShardId(0)).unwrap();
        (shard.epoch, shard.primary) = (shard.epoch.next(), ME);
    });
    pair.first.publish(|state| (state.phase, state.epoch) = (Phase::Primary, ShardEpoch(3)));
    pair.second.publish(|state| (state.phase, state.epoch) = (Phase::Replica, ShardEpoch(3)));
}

#[test]
fn handovers_do_not_extend_the_timeout_of_a_blocking_command() {
    let mut pair = pair();
    let mut clients = [(); 3].map(|()| client_of(&pair));
    let began = Instant::now();
    let requests = ["BLPOP {b}list 3", "BLMPOP 3 1 {b}list LEFT", "XREAD BLOCK 3000 STREAMS {b}stream $"];
    for (client, request) in clients.iter_mut().zip(requests) {
        client.send(request);
    }
    until("all wait", || pair.first.engine.lanes.waiter_count() == 3);
    std::thread::sleep(Duration::from_secs(1));
    pair.hand_over();
    until("all wait at the successor", || pair.second.engine.lanes.waiter_count() == 3);
    std::thread::sleep(Duration::from_secs(1));
    hand_back(&mut pair);
    for (client, request) in clients.iter_mut().zip(requests) {
        assert_eq!(client.reply(), "nil", "{request}");
        let waited_ms = began.elapsed().as_millis();
        assert!((2_900..3_900).contains(&waited_ms), "{request}: {waited_ms}");
    }
}

#[test]
fn a_timeout_that_expires_during_a_handover_does_not_shorten_later_blocking_commands() {
    let mut pair = pair();
    let mut client = client_of(&pair);
    client.send("BLPOP {b}list 0.5");
    std::thread::sleep(Duration::from_millis(100));
    pair.begin_handover();
    std::thread::sleep(Duration::from_millis(700));
    pair.end_handover();
    assert_eq!(client.reply(), "nil");
    hand_back(&mut pair);
    assert_eq!(client.ask("CLUSTER KEYSLOT b"), "3300");
    client.send("BLPOP {b}list 0").expect_silence();
    assert_eq!(pair.first.connect().ask("RPUSH {b}list x"), "1");
    assert_eq!(client.reply(), "[{b}list x]");
}

#[test]
fn reads_of_a_readonly_client_are_served_locally_instead_of_forwarded() {
    let mut pair = pair();
    let mut client = client_of(&pair);
    pair.hand_over();
    pair.first.publish(|state| state.replica_mark = Seq(u64::MAX));
    assert_eq!(client.ask("READONLY"), "OK");
    assert_eq!((client.ask("INCR b"), client.ask("GET b")), ("1".into(), "100".into()));
    client.send("INCR b").send("GET b").send("INCR b").send("GET b");
    assert_eq!([(); 4].map(|()| client.reply()), ["2", "100", "3", "100"]);
    assert_eq!(client.ask("READWRITE"), "OK");
    assert_eq!(client.ask("GET b"), "3");
}

#[test]
fn tracking_and_watching_clients_are_redirected_instead_of_forwarded() {
    let mut pair = pair();
    let mut tracking = client_of(&pair);
    let mut watching = client_of(&pair);
    let mut silent = client_of(&pair);
    tracking.ask("HELLO 3");
    assert_eq!(tracking.ask("CLIENT TRACKING ON"), "OK");
    assert_eq!(watching.ask("WATCH b"), "OK");
    silent.send("CLIENT REPLY OFF");
    pair.hand_over();
    tracking.send("GET b");
    // Skip the invalidations: any key that the client has cached may have changed.
    let reply = std::iter::repeat_with(|| tracking.reply()).find(|reply| reply != "[invalidate nil]");
    assert_eq!(reply.unwrap(), moved(&pair.second));
    assert_eq!(watching.ask("GET b"), moved(&pair.second));
    silent.send("INCR b").expect_silence();
    assert_eq!(pair.second.engine.log().end().seq, Seq(0));
}

#[test]
fn the_successor_executes_forwarded_requests_as_the_clients_user() {
    let mut pair = pair();
    for node in [&pair.first, &pair.second] {
        let mut admin = node.connect();
        assert_eq!(admin.ask("ACL SETUSER ann on >pw ~* +@all -del"), "OK");
    }
    assert_eq!(pair.first.connect().ask("ACL SETUSER bob on >pw ~* +@all"), "OK");
    let mut ann = pair.first.connect();
    let mut bob = pair.first.connect();
    assert_eq!((ann.ask("AUTH ann pw"), bob.ask("AUTH bob pw")), ("OK".into(), "OK".into()));
    assert_eq!(ann.ask("CLIENT SETNAME shop"), "OK");
    pair.hand_over();
    assert_eq!(ann.ask("SET b 1"), "OK");
    let clients = pair.second.connect().ask("CLIENT LIST");
    assert!(clients.contains("name=shop") && clients.contains("user=ann"), "{clients}");
    assert_eq!(pair.second.connect().ask("ACL SETUSER ann -get"), "OK");
    assert_eq!(ann.ask("GET b"), "-NOPERM User ann has no permissions to run the 'get' command");
    assert_eq!(bob.ask("GET b"), moved(&pair.second), "the successor does not know this user");
    assert_eq!(ann.ask("AUTH bob pw"), "OK");
    assert_eq!(ann.ask("GET b"), moved(&pair.second), "the former user's upstream connection is not reused");
}

#[test]
fn clients_do_not_notice_a_second_handover_either() {
    let mut pair = pair();
    let mut here = client_of(&pair);
    let mut there = pair.second.connect();
    pair.hand_over();
    assert_eq!((here.ask("INCR b"), there.ask("INCR b")), ("1".into(), "2".into()));
    pair.publish_ring(|ring| {
        let shard = ring.shards.get_mut(&ShardId(0)).unwrap();
        (shard.epoch, shard.primary) = (shard.epoch.next(), ME);
    });
    pair.second.publish(|state| state.phase = Phase::Frozen);
    here.send("INCR b");
    there.send("INCR b").expect_silence();
    pair.first.publish(|state| (state.phase, state.epoch) = (Phase::Primary, ShardEpoch(3)));
    pair.second.publish(|state| (state.phase, state.epoch) = (Phase::Replica, ShardEpoch(3)));
    let mut replies = [here.reply(), there.reply()];
    replies.sort();
    assert_eq!(replies, ["101", "102"], "executed by the first member, on its own data");
    assert_eq!((here.ask("INCR b"), there.ask("INCR b")), ("103".into(), "104".into()));
}

#[test]
fn clients_are_redirected_if_the_successor_cannot_be_reached() {
    let mut pair = pair();
    let mut client = client_of(&pair);
    let mut forwarded = client_of(&pair);
    pair.hand_over();
    assert_eq!(forwarded.ask("INCR b"), "1");
    let to = moved(&pair.second);
    pair.second.handle.take().unwrap().shutdown();
    assert_eq!(client.ask("INCR b"), to);
    assert_eq!(client.ask("INCR b"), to);
}

/// Opens a port at which connection attempts hang, as behind a NetworkPolicy, by filling its listen backlog. Also
/// returns the listener and the connections that fill the backlog.
fn blackhole_port() -> (Socket, Vec<TcpStream>, u16) {
    let listener = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    listener.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).unwrap();
    listener.listen(0).unwrap();
    let address = listener.local_addr().unwrap().as_socket().unwrap();
    let connect = || TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok();
    (listener, std::iter::from_fn(connect).collect(), address.port())
}

#[test]
fn an_unreachable_successor_delays_only_the_first_client() {
    // Other connections between members have a timeout of one second. Retry, because a busy machine can make one
    // attempt slow, but cannot make it faster than the member's timeout.
    until("the first client is redirected before an ordinary timeout", || {
        redirect_with_unreachable_successor() < Duration::from_millis(700)
    });
}

/// Returns how long the first client waited. The others must not wait at all.
fn redirect_with_unreachable_successor() -> Duration {
    let mut pair = pair();
    let mut clients = [(); 8].map(|()| client_of(&pair));
    let (listener, _waiting, port) = blackhole_port();
    pair.publish_ring(|ring| {
        ring.members.get_mut(&OTHER.member).unwrap().present.as_mut().unwrap().address.client_port = port;
    });
    pair.hand_over();
    let moved = format!("-MOVED 3300 127.0.0.1:{port}");
    let [first, others @ ..] = &mut clients;
    let began = Instant::now();
    assert_eq!(first.ask("INCR b"), moved);
    let waited = began.elapsed();
    // Drain the backlog, so that any further connection attempt is visible.
    listener.set_nonblocking(true).unwrap();
    while listener.accept().is_ok() {}
    for client in others {
        assert_eq!(client.ask("INCR b"), moved);
        assert!(listener.accept().is_err(), "the successor was tried again");
    }
    waited
}

#[test]
fn forwarded_clients_do_not_count_against_the_successors_connection_limit() {
    let mut pair = Pair::with_services(with_secrets, |config| {
        config.cluster_mode = true;
        config.limits.connections_max = 8;
    });
    let mut clients = [(); 3].map(|()| client_of(&pair));
    pair.hand_over();
    for (client, count) in clients.iter_mut().zip(1..) {
        assert_eq!(client.ask("INCR b"), count.to_string());
    }
    let mut there = [(); 8].map(|()| pair.second.connect());
    assert!(there.iter_mut().all(|client| client.ask("PING") == "PONG"));
    assert_eq!(pair.second.connect().reply(), "-ERR max number of clients reached");
    // Closing the forwarded clients must not free any of the successor's regular connections.
    drop(clients);
    pair.second.wait_for_clients(8);
    assert_eq!(pair.second.connect().reply(), "-ERR max number of clients reached");
    drop(there);
    pair.second.wait_for_clients(0);
    assert_eq!(pair.second.connect().ask("PING"), "PONG");
}

#[test]
fn redirects_start_at_a_different_time_for_each_connection() {
    let mut pair = pair();
    let mut clients = [(); 16].map(|()| client_of(&pair));
    pair.hand_over();
    let began = Instant::now();
    let mut redirected = Vec::new();
    while redirected.len() < clients.len() {
        let age = began.elapsed();
        assert!(age < Duration::from_secs(17), "{redirected:?}");
        let count =
            clients.iter_mut().filter_map(|client| client.ask("INCR b").strip_prefix("-MOVED").map(drop)).count();
        assert!(count >= redirected.len(), "a redirected client is never forwarded again");
        redirected.resize(count, age);
        std::thread::sleep(Duration::from_millis(20));
    }
    let first = redirected[0];
    let last = redirected[15];
    assert!(first > Duration::from_secs(9) && last - first > Duration::from_secs(2), "{redirected:?}");
}
