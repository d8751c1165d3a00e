//! Tests blocking commands over sockets, also while the member's role changes.

use std::time::{Duration, Instant};

use ringmaster_replica::Phase;
use ringmaster_ring::{Seq, ShardEpoch};

use super::harness::{Client, Node, until};

/// Sends `request` on a new connection, and returns once it blocks. The member under test owns the slot of `b` and
/// `{b}…`.
fn blocked_client(node: &Node, request: &str) -> Client {
    let before = node.engine.lanes.waiter_count();
    let mut client = node.connect();
    client.send(request);
    until(&format!("{request} waits"), || node.engine.lanes.waiter_count() > before);
    client
}

#[test]
fn a_push_unblocks_the_first_blocked_client_and_its_pipeline_continues() {
    let node = Node::primary();
    let mut one = blocked_client(&node, "BLPOP b 0");
    let mut two = blocked_client(&node, "BRPOP {b}other b 0");
    one.send("PING");
    one.expect_silence();
    let mut pusher = node.connect();
    assert_eq!(pusher.ask("RPUSH b x"), "1");
    assert_eq!((one.reply(), one.reply()), ("[b x]".into(), "PONG".into()));
    two.expect_silence();
    assert_eq!(pusher.ask("LPUSH b y"), "1");
    assert_eq!(two.reply(), "[b y]");
    assert_eq!(pusher.ask("EXISTS b"), "0");
    assert!(pusher.ask("INFO clients").contains("blocked_clients:0"));
}

#[test]
fn a_blocking_command_returns_null_at_its_timeout() {
    let node = Node::primary();
    let mut client = node.connect();
    let began = Instant::now();
    assert_eq!(client.ask("BLPOP b 0.1"), "nil");
    assert!(began.elapsed() >= Duration::from_millis(100), "{:?}", began.elapsed());
    assert!(began.elapsed() < Duration::from_secs(5));
    assert_eq!(client.ask("BLMOVE b {b}2 LEFT RIGHT 0.01"), "nil");
    assert_eq!(client.ask("BZPOPMIN b 0.01"), "nil");
    assert_eq!(client.ask("PING"), "PONG");
    assert_eq!(node.engine.lanes.waiter_count(), 0);
}

#[test]
fn readers_of_a_stream_wait_for_its_next_entry() {
    let node = Node::primary();
    let mut one = blocked_client(&node, "XREAD BLOCK 0 STREAMS b $");
    let mut two = blocked_client(&node, "XREAD BLOCK 10000 STREAMS b 0-5");
    let mut writer = node.connect();
    assert_eq!(writer.ask("XADD b 1-1 f v"), "1-1");
    assert_eq!(one.reply(), "[[b [[1-1 [f v]]]]]");
    assert_eq!(two.reply(), "[[b [[1-1 [f v]]]]]");
    assert_eq!(one.ask("XREAD BLOCK 20 STREAMS b $"), "nil");
}

#[test]
fn blocking_commands_do_not_block_in_a_transaction() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("MULTI"), "OK");
    assert_eq!(client.ask("BLPOP b 0"), "QUEUED");
    assert_eq!(client.ask("EXEC"), "[nil]");
}

#[test]
fn a_blocked_clients_reply_is_held_until_the_pop_is_committed() {
    let mut node = Node::primary();
    let mut client = blocked_client(&node, "BLPOP b 0");
    node.publish(|state| state.committed = Seq(1));
    let mut pusher = node.connect();
    assert_eq!(pusher.ask("RPUSH b x"), "1", "record 1");
    client.expect_silence();
    node.publish(|state| state.committed = Seq(2));
    assert_eq!(client.reply(), "[b x]");
}

#[test]
fn client_unblock_ends_another_clients_wait() {
    let node = Node::primary();
    let mut admin = node.connect();
    for (reason, reply) in
        [("", "nil"), (" TIMEOUT", "nil"), (" ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK")]
    {
        let mut client = node.connect();
        let id = client.ask("CLIENT ID");
        client.send("BLPOP b 0");
        until("it is unblocked", || admin.ask(&format!("CLIENT UNBLOCK {id}{reason}")) != "0");
        assert_eq!(client.reply(), reply);
        assert_eq!(admin.ask(&format!("CLIENT UNBLOCK {id}")), "0");
        assert_eq!(client.ask("PING"), "PONG");
    }
}

#[test]
fn a_blocked_client_that_disconnects_pops_nothing() {
    let node = Node::primary();
    drop(blocked_client(&node, "BLPOP b 0"));
    node.wait_for_clients(0);
    let mut pusher = node.connect();
    assert_eq!(pusher.ask("RPUSH b x"), "1");
    assert_eq!(pusher.ask("LLEN b"), "1");
}

#[test]
fn a_blocked_client_that_disconnects_pops_nothing_even_with_unread_pipelined_requests() {
    let node = Node::primary();
    let mut client = blocked_client(&node, "BLPOP b 0");
    client.send_bytes(&b"PING\r\n".repeat(20_000));
    drop(client);
    node.wait_for_clients(0);
    let mut pusher = node.connect();
    assert_eq!((pusher.ask("RPUSH b x"), pusher.ask("LLEN b")), ("1".into(), "1".into()));
}

#[test]
fn a_blocked_client_is_redirected_to_the_new_primary_after_a_handover() {
    let mut node = Node::primary();
    let mut client = blocked_client(&node, "BLPOP b 0");
    node.publish(|state| state.phase = Phase::Frozen);
    client.expect_silence();
    node.hand_over();
    assert_eq!(client.reply(), "-MOVED 3300 127.0.0.1:7002");
    assert_eq!(node.engine.lanes.waiter_count(), 0);
}

#[test]
fn a_blocked_client_whose_timeout_expires_during_a_handover_is_redirected_too() {
    let mut node = Node::primary();
    let mut client = blocked_client(&node, "BLPOP b 2");
    node.publish(|state| state.phase = Phase::Frozen);
    assert_eq!(client.reply_within(Duration::from_millis(2_150)), None);
    node.hand_over();
    assert_eq!(client.reply(), "-MOVED 3300 127.0.0.1:7002");
}

#[test]
fn a_client_stays_blocked_through_an_aborted_handover() {
    let mut node = Node::primary();
    let mut client = blocked_client(&node, "BLPOP b 0");
    node.publish(|state| state.phase = Phase::Frozen);
    node.publish(|state| {
        state.phase = Phase::Primary;
        state.epoch = ShardEpoch(2);
    });
    assert_eq!(node.connect().ask("RPUSH b x"), "1");
    assert_eq!(client.reply(), "[b x]");
}

#[test]
fn a_blocked_xread_gets_the_next_entry_after_an_aborted_handover() {
    let mut node = Node::primary();
    assert_eq!(node.connect().ask("XADD b 1-1 f v"), "1-1");
    let mut client = blocked_client(&node, "XREAD BLOCK 0 STREAMS b $");
    node.publish(|state| state.phase = Phase::Frozen);
    node.publish(|state| {
        state.phase = Phase::Primary;
        state.epoch = ShardEpoch(2);
    });
    assert_eq!(node.connect().ask("XADD b 1-2 f w"), "1-2");
    assert_eq!(client.reply(), "[[b [[1-2 [f w]]]]]");
}
