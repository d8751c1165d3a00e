//! Tests that no client hears of a write before it is committed, and that messages keep their order meanwhile.

use ringmaster_ring::Seq;

use super::bucket_scripts::send_eval;
use super::harness::{Client, Node};

/// A primary that commits nothing, and a client that has sent `requests` in RESP3.
fn with_listener(requests: &[&str]) -> (Node, Client) {
    let mut node = Node::primary();
    let mut listener = node.connect();
    for request in ["HELLO 3"].iter().chain(requests) {
        assert!(!listener.ask(request).starts_with('-'), "{request}");
    }
    node.publish(|state| state.committed = Seq(0));
    (node, listener)
}

#[test]
fn a_message_waits_for_the_write_before_it() {
    let script = "redis.call('SET', KEYS[1], 1) redis.call('PUBLISH', 'news', 'x')";
    let senders: [&dyn Fn(&mut Client); 4] = [
        &|client| _ = client.send_bytes(b"SET b 1\nPUBLISH news x\n"),
        &|client| _ = client.send_bytes(b"MULTI\nPUBLISH news x\nSET b 1\nEXEC\n"),
        &|client| _ = client.send_bytes(b"CLIENT REPLY OFF\nSET b 1\nPUBLISH news x\n"),
        &|client| _ = send_eval(client, script, &["b"]),
    ];
    for send in senders {
        let (mut node, mut listener) = with_listener(&["SUBSCRIBE news"]);
        let mut writer = node.connect();
        send(&mut writer);
        node.until_executed(1);
        listener.expect_silence();
        assert_eq!(node.connect().ask("PUBLISH news other"), "1");
        assert_eq!(listener.reply(), "[message news other]", "this one follows no write");
        node.publish(|state| state.committed = Seq(u64::MAX));
        assert_eq!(listener.reply(), "[message news x]");
    }
}

#[test]
fn notifications_and_invalidations_leave_with_each_commit() {
    for (setup, first, second) in [
        (
            ["CONFIG SET notify-keyspace-events E$", "SUBSCRIBE __keyevent@0__:set"],
            "[message __keyevent@0__:set {b}1]",
            "[message __keyevent@0__:set {b}2]",
        ),
        (["PING", "CLIENT TRACKING ON BCAST"], "[invalidate [{b}1]]", "[invalidate [{b}2]]"),
        (["CLIENT TRACKING ON", "MGET {b}1 {b}2"], "[invalidate [{b}1]]", "[invalidate [{b}2]]"),
    ] {
        let (mut node, mut listener) = with_listener(&setup);
        // The writer disconnects, so no connection waits for these commits.
        node.connect().send_bytes(b"SET {b}1 x\nSET {b}2 x\n");
        node.until_executed(2);
        for (committed, push) in [(1, first), (2, second)] {
            listener.expect_silence();
            node.publish(|state| state.committed = Seq(committed));
            assert_eq!(listener.reply(), push);
        }
    }
}

#[test]
fn a_connection_keeps_the_order_of_its_messages_and_subscriptions() {
    let (mut node, mut client) = with_listener(&["SUBSCRIBE news"]);
    client.send_bytes(b"SET b 1\nPUBLISH news 1\nMULTI\nPUBLISH news 2\nEXEC\nPUBLISH news 3\nUNSUBSCRIBE\n");
    node.until_executed(1);
    node.publish(|state| state.committed = Seq(1));
    let replies = [(); 10].map(|()| client.reply());
    assert_eq!(replies[..6], ["OK", "1", "OK", "QUEUED", "[1]", "1"]);
    assert_eq!(replies[6..], ["[message news 1]", "[message news 2]", "[message news 3]", "[unsubscribe news 0]"]);
}

#[test]
fn a_write_that_was_lost_sends_no_message_but_its_invalidation() {
    let (mut node, mut listener) = with_listener(&["SUBSCRIBE news", "CLIENT TRACKING ON BCAST"]);
    let mut writer = node.connect();
    writer.send_bytes(b"SET b 1\nPUBLISH news x\n").expect_silence();
    node.until_executed(1);
    node.publish(|state| state.lineage += 1);
    writer.expect_closed();
    assert_eq!(node.connect().ask("PUBLISH news later"), "1");
    let pushes = std::iter::repeat_with(|| listener.reply()).take_while(|push| push != "[message news later]");
    let pushes: Vec<String> = pushes.filter(|push| push != "[invalidate nil]").collect();
    assert_eq!(pushes, ["[invalidate [b]]"]);
}

#[test]
fn a_connection_stops_while_too_many_messages_wait() {
    let (mut node, _listener) = with_listener(&[]);
    let script = "redis.call('INCR', KEYS[1]) return redis.call('PUBLISH', 'news', string.rep('x', 5000000))";
    let mut writer = node.connect();
    (0..10).for_each(|_| _ = send_eval(&mut writer, script, &["b"]));
    node.until_executed(4);
    writer.expect_silence();
    assert_eq!(node.engine.log().end().seq, Seq(4));
    node.publish(|state| state.committed = Seq(u64::MAX));
    assert_eq!([(); 10].map(|()| writer.reply()), ["0"; 10]);
}
