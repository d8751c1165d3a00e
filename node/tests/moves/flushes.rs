//! Tests that a flush removes the keys written before it and none written after it, even right after a slot migration.
//! The key `b` is in slot 3300.

use super::databases::{ask, connect, with_buckets};
use super::{SOURCE, TARGET, slots};

#[test]
fn writes_pipelined_behind_a_flush_at_the_proxy_port_survive() {
    let cluster = with_buckets("refill");
    cluster.move_slots(slots(0, 4_000), SOURCE, TARGET);
    for (user, flush) in [("shop", "FLUSHDB"), ("shop", "FLUSHALL"), ("", "FLUSHDB"), ("", "FLUSHALL")] {
        let client = &mut connect(cluster.primary_of(SOURCE).proxy_port(), user, 0);
        let mut pipeline = redis::pipe();
        pipeline.set("b", "old").cmd(flush);
        for key in 0..100 {
            pipeline.set(key, "new");
        }
        pipeline.exec(client).unwrap();
        assert_eq!([ask(client, "GET b"), ask(client, "DBSIZE")], ["nil", "100"], "{user} {flush}");
    }
}

#[test]
fn the_former_shard_does_not_repeat_a_flush_that_the_new_shard_has_executed() {
    let cluster = with_buckets("flushed-once");
    let at = |shard, user, db| connect(cluster.primary_of(shard).port(), user, db);
    cluster.move_slots(slots(0, 4_000), SOURCE, TARGET);
    let flushes = ["FLUSHDB", "MULTI; FLUSHDB; EXEC", "EVAL redis.call('FLUSHDB') 0", "FLUSHALL"];
    for user in ["shop", ""] {
        for (db, flush) in (0..).zip(flushes) {
            let (source, target) = (&mut at(SOURCE, user, db), &mut at(TARGET, user, db));
            // A client with an outdated topology flushes only the former shard, and may do so repeatedly.
            for _ in 0..2 {
                ask(target, "SET b old");
                ask(source, flush);
                assert_eq!(ask(target, "GET b"), "nil", "{user} {flush}");
            }
            ask(target, &format!("{flush}; SET b new"));
            ask(source, flush);
            assert_eq!(ask(target, "GET b"), "new", "{user} {flush}");
        }
    }
}

#[test]
fn a_flush_from_before_a_slot_left_does_not_count_when_it_returns() {
    let cluster = with_buckets("flushed-before");
    let at = |shard| connect(cluster.primary_of(shard).port(), "", 0);
    ask(&mut at(SOURCE), "FLUSHALL; SET b old");
    cluster.move_slots(slots(0, 4_000), SOURCE, TARGET);
    cluster.move_slots(slots(0, 4_000), TARGET, SOURCE);
    ask(&mut at(TARGET), "FLUSHALL");
    assert_eq!(ask(&mut at(SOURCE), "GET b"), "nil");
}
