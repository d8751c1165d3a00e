//! Tests what clients see of a slot migration: their requests wait briefly, and are then redirected to the new shard.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringmaster_node::serve::OnFlushed;
use ringmaster_replica::Phase;
use ringmaster_ring::{RingEpoch, Seq, SlotRange};

use super::control_plane::Flushes;
use super::forwarding::until;
use super::harness::{Client, Node};

/// The slots that migrate. They include the slot of `b`, but not that of `c`, which is in the same shard.
fn leaving() -> SlotRange {
    SlotRange::new(3_000, 3_999).unwrap()
}

const MOVED: &str = "-MOVED 3300 127.0.0.1:7003";

#[test]
fn requests_wait_for_slots_that_are_stopped_and_are_sent_where_these_went() {
    let mut node = Node::primary();
    node.connect().ask("SET b 1");
    node.share_slots(&[leaving()]);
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
    node.give_away(leaving());
    let replies: Vec<String> = clients.iter_mut().map(Client::reply).collect();
    assert_eq!(replies[..2], [MOVED, MOVED]);
    assert_eq!(replies[2], "OK");
    assert!(["0", "1"].contains(&replies[3].as_str()), "{replies:?}");
}

#[test]
fn requests_go_on_where_the_slots_stay_after_all() {
    let node = Node::primary();
    node.share_slots(&[leaving()]);
    let mut client = node.connect();
    client.send("INCR b").send("INCR b").expect_silence();
    node.share_slots(&[]);
    assert_eq!((client.reply(), client.reply()), ("1".into(), "2".into()));
}

/// The source may already have seen the migration's commit, and be redirecting its clients here.
#[test]
fn requests_wait_for_slots_that_are_about_to_come() {
    let mut node = Node::primary();
    assert_eq!(node.connect().ask("GET a"), "-MOVED 15495 127.0.0.1:7003");
    let coming = SlotRange::new(15_000, 15_999).unwrap();
    node.share_slots(&[coming]);
    let (mut client, mut with_transaction) = (node.connect(), node.connect());
    client.send("SET a 1").expect_silence();
    assert_eq!((with_transaction.ask("MULTI"), with_transaction.ask("INCR a")), ("OK".into(), "QUEUED".into()));
    with_transaction.send("EXEC").expect_silence();
    node.publish_ring(|ring| {
        for (shard, state) in &mut ring.shards {
            state.slots = match shard.0 {
                0 => SlotRange::union(&state.slots, &[coming]),
                _ => SlotRange::difference(&state.slots, &[coming]),
            };
        }
    });
    node.share_slots(&[]);
    assert_eq!(client.reply(), "OK");
    assert!(with_transaction.reply().starts_with('['));
}

#[test]
fn who_waits_for_data_is_sent_after_it() {
    let mut node = Node::primary();
    let mut waiting = node.connect();
    waiting.send("BLPOP b 0");
    let began = Instant::now();
    while node.engine.waiter_count() == 0 {
        assert!(began.elapsed() < Duration::from_secs(10), "it does not wait");
        std::thread::sleep(Duration::from_millis(2));
    }
    node.share_slots(&[leaving()]);
    waiting.expect_silence();
    node.give_away(leaving());
    assert_eq!(waiting.reply(), MOVED);
}

#[test]
fn a_transaction_on_slots_that_went_is_sent_after_them_and_one_that_watched_there_fails() {
    let mut node = Node::primary();
    let (mut there, mut here) = (node.connect(), node.connect());
    for (client, key) in [(&mut there, "b"), (&mut here, "c")] {
        assert_eq!(client.ask("WATCH b"), "OK");
        client.ask("MULTI");
        assert_eq!(client.ask(&format!("INCR {key}")), "QUEUED");
    }
    node.give_away(leaving());
    assert_eq!(there.ask("EXEC"), MOVED);
    assert_eq!(here.ask("EXEC"), "nil", "the key may have changed elsewhere");
    assert_eq!(here.ask("GET c"), "nil");
}

#[test]
fn who_keeps_keys_of_slots_that_went_is_told_not_to_rely_on_them() {
    let mut node = Node::primary();
    let mut reader = node.connect();
    reader.ask("HELLO 3");
    reader.ask("CLIENT TRACKING ON");
    reader.ask("GET b");
    reader.ask("GET c");
    node.give_away(leaving());
    assert_eq!(reader.reply(), "[invalidate [b]]");
    reader.expect_silence();
}

#[test]
fn who_hears_of_all_keys_is_told_to_rely_on_none_when_slots_go() {
    let mut node = Node::primary();
    node.share_slots(&[]);
    let mut reader = node.connect();
    reader.ask("HELLO 3");
    reader.ask("CLIENT TRACKING ON BCAST");
    node.share_slots(&[leaving()]);
    reader.expect_silence();
    node.give_away(leaving());
    assert_eq!(reader.reply(), "[invalidate nil]");
    reader.expect_silence();
}

#[test]
fn subscriptions_to_channels_of_slots_that_went_end() {
    let mut node = Node::primary();
    let mut subscriber = node.connect();
    subscriber.ask("SSUBSCRIBE b");
    subscriber.ask("SSUBSCRIBE c");
    node.give_away(leaving());
    assert_eq!(subscriber.reply(), "[sunsubscribe b 1]");
    subscriber.expect_silence();
}

#[test]
fn a_replica_answers_by_no_older_ring_than_its_data_names() {
    let mut node = Node::primary();
    node.execute(&["SET", "b", "1"].map(|word| word.as_bytes().to_vec()));
    node.publish(|state| {
        state.phase = Phase::Replica;
        state.replica_mark = Seq(u64::MAX);
    });
    node.share_slots(&[]);
    let mut reader = node.connect();
    reader.ask("READONLY");
    assert_eq!(reader.ask("GET b"), "1");
    // The primary already had the next ring, in which these slots belong to another shard.
    let next = RingEpoch(node.ring.epoch.0 + 1);
    assert!(node.engine.empty_slots(&[leaving()], next, &|_| true).is_some());
    reader.send("GET b").expect_silence();
    node.give_away(leaving());
    assert_eq!(reader.reply(), MOVED);
}

/// Records the flushes of migrated slots that the node requests from other shards. The test decides when each one
/// completes.
fn flushes_elsewhere(node: &Node) -> Arc<Mutex<Vec<OnFlushed>>> {
    let begun = Arc::<Mutex<Vec<OnFlushed>>>::default();
    node.shared.attach(Flushes(Arc::clone(&begun)));
    begun
}

#[test]
fn slots_that_left_are_flushed_by_transactions_and_scripts_too() {
    let node = Node::primary();
    let begun = flushes_elsewhere(&node);
    let mut client = node.connect();
    client.send("SET b 1").send("FLUSHALL").send("SET b 2");
    client.send("MULTI").send("INCR b").send("FLUSHALL ASYNC").send("INCR b").send("EXEC").send("GET b");
    client
        .send_args(&[b"EVAL", b"redis.call('FLUSHALL') return redis.call('INCRBY', 'b', 5)", b"1", b"b"])
        .send("GET b");
    let replies = ["OK", "OK", "OK", "OK", "QUEUED", "QUEUED", "QUEUED", "[3 OK 1]", "1", "5", "5"];
    for (at, due) in replies.into_iter().enumerate() {
        if [1, 7, 9].contains(&at) {
            client.expect_silence();
            until("other shards are asked", || !begun.lock().unwrap().is_empty());
            let mut begun = begun.lock().unwrap();
            assert_eq!(begun.len(), 1, "reply {at} waits for other shards");
            begun.remove(0)(true);
        }
        assert_eq!(client.reply(), due, "reply {at}");
    }
    // A FLUSHALL that fails does not flush other shards.
    assert_eq!(client.ask("FLUSHALL now"), "-ERR syntax error");
    client.send("MULTI").send("FLUSHALL now").send("EXEC");
    assert_eq!([client.reply(), client.reply(), client.reply()], ["OK", "QUEUED", "[-ERR syntax error]"]);
    assert!(client.send_args(&[b"EVAL_RO", b"return redis.call('FLUSHALL')", b"0"]).reply().starts_with("-ERR Write"));
    assert!(begun.lock().unwrap().is_empty());
}

#[test]
fn who_flushes_learns_if_slots_that_left_were_not_flushed() {
    let node = Node::primary();
    let begun = flushes_elsewhere(&node);
    let mut client = node.connect();
    for (requests, error) in
        [(&["FLUSHALL"][..], "-TRYAGAIN Slots"), (&["MULTI", "FLUSHALL", "EXEC"], "-ERR The request was")]
    {
        for request in requests {
            client.send(request);
        }
        (1..requests.len()).for_each(|_| drop(client.reply()));
        client.expect_silence();
        until("other shards are asked", || !begun.lock().unwrap().is_empty());
        begun.lock().unwrap().remove(0)(false);
        let reply = client.reply();
        assert!(reply.starts_with(error), "{reply}");
        assert_eq!(client.ask("PING"), "PONG");
    }
}
