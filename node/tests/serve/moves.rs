//! Tests what clients see of a slot migration: their requests wait briefly, and are then redirected to the new shard.

use std::sync::{Arc, Mutex};

use ringmaster_node::serve::OnFlushed;
use ringmaster_replica::Phase;
use ringmaster_ring::{RingEpoch, Seq, SlotRange};

use super::control_plane::FakeFlushes;
use super::harness::{Client, Node, until};

/// The slots that migrate. They include the slot of `b`, but not that of `c`, which is in the same shard.
fn leaving() -> SlotRange {
    SlotRange::new(3_000, 3_999).unwrap()
}

const MOVED: &str = "-MOVED 3300 127.0.0.1:7003";

#[test]
fn requests_wait_for_frozen_slots_and_are_then_redirected_to_the_new_shard() {
    let mut node = Node::primary();
    node.connect().ask("SET b 1");
    node.park_slots(&[leaving()]);
    let mut clients: Vec<Client> = ["GET b", "SET b 2", "FLUSHALL", "DBSIZE"]
        .into_iter()
        .map(|request| {
            let mut client = node.connect();
            client.send(request).expect_silence();
            client
        })
        .collect();
    assert_eq!(node.connect().ask("SET c 1"), "OK", "other slots are served");
    assert_eq!(node.engine.log().end().seq.0, 2, "nothing else was executed");
    node.move_slots(leaving());
    let replies: Vec<String> = clients.iter_mut().map(Client::reply).collect();
    assert_eq!(replies[..2], [MOVED, MOVED]);
    assert_eq!(replies[2], "OK");
    assert!(["0", "1"].contains(&replies[3].as_str()), "{replies:?}");
}

#[test]
fn requests_resume_if_the_migration_is_aborted() {
    let node = Node::primary();
    node.park_slots(&[leaving()]);
    let mut client = node.connect();
    client.send("INCR b").send("INCR b").expect_silence();
    node.park_slots(&[]);
    assert_eq!((client.reply(), client.reply()), ("1".into(), "2".into()));
}

/// The source may already have seen the migration's commit, and be redirecting its clients here.
#[test]
fn requests_wait_for_incoming_slots() {
    let mut node = Node::primary();
    assert_eq!(node.connect().ask("GET a"), "-MOVED 15495 127.0.0.1:7003");
    let incoming = SlotRange::new(15_000, 15_999).unwrap();
    node.park_slots(&[incoming]);
    let mut client = node.connect();
    let mut with_transaction = node.connect();
    client.send("SET a 1").expect_silence();
    assert_eq!((with_transaction.ask("MULTI"), with_transaction.ask("INCR a")), ("OK".into(), "QUEUED".into()));
    with_transaction.send("EXEC").expect_silence();
    node.publish_ring(|ring| {
        for (shard, state) in &mut ring.shards {
            state.slots = match shard.0 {
                0 => SlotRange::union(&state.slots, &[incoming]),
                _ => SlotRange::difference(&state.slots, &[incoming]),
            };
        }
    });
    node.park_slots(&[]);
    assert_eq!(client.reply(), "OK");
    assert!(with_transaction.reply().starts_with('['));
}

#[test]
fn a_blocked_client_is_redirected_when_its_slot_migrates() {
    let mut node = Node::primary();
    let mut waiting = node.connect();
    waiting.send("BLPOP b 0");
    until("it waits", || node.engine.lanes.waiter_count() > 0);
    node.park_slots(&[leaving()]);
    waiting.expect_silence();
    node.move_slots(leaving());
    assert_eq!(waiting.reply(), MOVED);
}

#[test]
fn a_transaction_on_migrated_slots_is_redirected_and_one_that_watched_them_is_aborted() {
    let mut node = Node::primary();
    let mut there = node.connect();
    let mut here = node.connect();
    for (client, key) in [(&mut there, "b"), (&mut here, "c")] {
        assert_eq!(client.ask("WATCH b"), "OK");
        client.ask("MULTI");
        assert_eq!(client.ask(&format!("INCR {key}")), "QUEUED");
    }
    node.move_slots(leaving());
    assert_eq!(there.ask("EXEC"), MOVED);
    assert_eq!(here.ask("EXEC"), "nil", "the key may have changed elsewhere");
    assert_eq!(here.ask("GET c"), "nil");
}

#[test]
fn tracked_keys_are_invalidated_when_their_slots_migrate() {
    let mut node = Node::primary();
    let mut reader = node.connect();
    reader.ask("HELLO 3");
    reader.ask("CLIENT TRACKING ON");
    reader.ask("GET b");
    reader.ask("GET c");
    node.move_slots(leaving());
    assert_eq!(reader.reply(), "[invalidate [b]]");
    reader.expect_silence();
}

#[test]
fn a_bcast_tracking_client_gets_a_full_invalidation_when_slots_migrate() {
    let mut node = Node::primary();
    node.park_slots(&[]);
    let mut reader = node.connect();
    reader.ask("HELLO 3");
    reader.ask("CLIENT TRACKING ON BCAST");
    node.park_slots(&[leaving()]);
    reader.expect_silence();
    node.move_slots(leaving());
    assert_eq!(reader.reply(), "[invalidate nil]");
    reader.expect_silence();
}

#[test]
fn shard_subscriptions_end_when_their_slots_migrate() {
    let mut node = Node::primary();
    let mut subscriber = node.connect();
    subscriber.ask("SSUBSCRIBE b");
    subscriber.ask("SSUBSCRIBE c");
    node.move_slots(leaving());
    assert_eq!(subscriber.reply(), "[sunsubscribe b 1]");
    subscriber.expect_silence();
}

#[test]
fn a_replica_delays_reads_until_its_ring_is_as_new_as_its_data() {
    let mut node = Node::primary();
    node.execute(&["SET", "b", "1"].map(|word| word.as_bytes().to_vec()));
    node.publish(|state| {
        state.phase = Phase::Replica;
        state.replica_mark = Seq(u64::MAX);
    });
    node.park_slots(&[]);
    let mut reader = node.connect();
    reader.ask("READONLY");
    assert_eq!(reader.ask("GET b"), "1");
    // The primary already had the next ring, in which these slots belong to another shard.
    let next = RingEpoch(node.ring.epoch.0 + 1);
    assert!(node.engine.empty_slots(&[leaving()], next, &|_| true).is_some());
    reader.send("GET b").expect_silence();
    node.move_slots(leaving());
    assert_eq!(reader.reply(), MOVED);
}

/// Records the flushes of migrated slots that the node requests from other shards. The test decides when each one
/// completes.
fn record_remote_flushes(node: &Node) -> Arc<Mutex<Vec<OnFlushed>>> {
    let pending = Arc::<Mutex<Vec<OnFlushed>>>::default();
    node.shared.attach(FakeFlushes(Arc::clone(&pending)));
    pending
}

#[test]
fn migrated_slots_are_flushed_by_transactions_and_scripts_too() {
    let node = Node::primary();
    let pending = record_remote_flushes(&node);
    let mut client = node.connect();
    client.send("SET b 1").send("FLUSHALL").send("SET b 2");
    client.send("MULTI").send("INCR b").send("FLUSHALL ASYNC").send("INCR b").send("EXEC").send("GET b");
    client
        .send_args(&[b"EVAL", b"redis.call('FLUSHALL') return redis.call('INCRBY', 'b', 5)", b"1", b"b"])
        .send("GET b");
    let replies = ["OK", "OK", "OK", "OK", "QUEUED", "QUEUED", "QUEUED", "[3 OK 1]", "1", "5", "5"];
    for (at, expected) in replies.into_iter().enumerate() {
        if [1, 7, 9].contains(&at) {
            client.expect_silence();
            until("other shards are asked", || !pending.lock().unwrap().is_empty());
            let mut pending = pending.lock().unwrap();
            assert_eq!(pending.len(), 1, "reply {at} waits for other shards");
            pending.remove(0)(true);
        }
        assert_eq!(client.reply(), expected, "reply {at}");
    }
    // A FLUSHALL that fails does not flush other shards.
    assert_eq!(client.ask("FLUSHALL now"), "-ERR syntax error");
    client.send("MULTI").send("FLUSHALL now").send("EXEC");
    assert_eq!([client.reply(), client.reply(), client.reply()], ["OK", "QUEUED", "[-ERR syntax error]"]);
    assert!(client.send_args(&[b"EVAL_RO", b"return redis.call('FLUSHALL')", b"0"]).reply().starts_with("-ERR Write"));
    assert!(pending.lock().unwrap().is_empty());
}

#[test]
fn a_flush_returns_an_error_if_migrated_slots_could_not_be_flushed() {
    let node = Node::primary();
    let pending = record_remote_flushes(&node);
    let mut client = node.connect();
    for (requests, error) in
        [(&["FLUSHALL"][..], "-TRYAGAIN Slots"), (&["MULTI", "FLUSHALL", "EXEC"], "-ERR The request was")]
    {
        for request in requests {
            client.send(request);
        }
        (1..requests.len()).for_each(|_| drop(client.reply()));
        client.expect_silence();
        until("other shards are asked", || !pending.lock().unwrap().is_empty());
        pending.lock().unwrap().remove(0)(false);
        let reply = client.reply();
        assert!(reply.starts_with(error), "{reply}");
        assert_eq!(client.ask("PING"), "PONG");
    }
}
