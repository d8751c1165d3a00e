//! Tests that a flush removes the keys written before it and none written after it, even right after a slot migration.
//! The key `b` is in slot 3300.

use ringmaster_ring::{Command, Holder, ShardChange};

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
fn a_flush_of_the_former_shard_empties_the_migrated_slots_whoever_flushed_them_before() {
    let cluster = with_buckets("flushed-once");
    let at = |shard, user, db| connect(cluster.primary_of(shard).port(), user, db);
    cluster.move_slots(slots(0, 4_000), SOURCE, TARGET);
    let flushes = ["FLUSHDB", "MULTI; FLUSHDB; EXEC", "EVAL redis.call('FLUSHDB') 0", "FLUSHALL"];
    for user in ["shop", ""] {
        for (db, flush) in (0..).zip(flushes) {
            let source = &mut at(SOURCE, user, db);
            let target = &mut at(TARGET, user, db);
            // A client with an outdated topology flushes only the former shard.
            for before in ["PING", "PING", flush] {
                ask(target, &format!("{before}; SET b old"));
                ask(source, flush);
                assert_eq!(ask(target, "GET b"), "nil", "{user} {flush} after {before}");
            }
        }
    }
}

#[test]
fn a_member_that_starts_after_the_migration_flushes_the_former_slots_too() {
    let mut cluster = with_buckets("flushed-later");
    cluster.move_slots(slots(0, 4_000), SOURCE, TARGET);
    let spare = cluster.start_spare(cluster.ring().shards[&SOURCE].primary.member);
    cluster.propose_until(
        "the spare serves",
        |ring| ring.shards[&SOURCE].primary.member == spare,
        |ring| {
            let to = Holder { member: spare, boot: ring.shards[&SOURCE].in_sync[&spare] };
            Command::on_shard(ring, SOURCE, ShardChange::Handover { to }).unwrap()
        },
    );
    cluster.until("the handover is done", |ring| ring.shards[&SOURCE].pending_from.is_none());
    let at = |shard| connect(cluster.primary_of(shard).port(), "", 0);
    ask(&mut at(TARGET), "SET b old");
    ask(&mut at(SOURCE), "FLUSHALL");
    assert_eq!(ask(&mut at(TARGET), "GET b"), "nil");
}
