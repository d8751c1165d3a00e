//! Tests the gate while a member's role changes: a client never gets an error, or a reply that could later prove wrong.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringmaster_node::ClientStats;
use ringmaster_replica::{Mono, Phase};
use ringmaster_ring::{DiskClaim, Ring, Seq, ShardEpoch};

use super::harness::{ME, Node, SILENCE};

/// A key of shard 0, and its slot.
const KEY: &str = "b";
const SLOT: u16 = 3300;

fn moved() -> String {
    format!("-MOVED {SLOT} 127.0.0.1:7002")
}

#[test]
fn a_reply_waits_until_the_data_in_it_is_committed() {
    let mut node = Node::primary();
    node.publish(|state| state.committed = Seq(0));
    let mut writer = node.connect();
    let mut reader = node.connect();
    writer.send(&format!("INCR {KEY}")).expect_silence();
    node.until_executed(1);
    reader.send(&format!("GET {KEY}")).expect_silence();
    node.publish(|state| state.committed = Seq(1));
    assert_eq!(writer.reply(), "1");
    assert_eq!(reader.reply(), "1");
}

#[test]
fn replies_behind_a_held_one_wait_for_it() {
    let mut node = Node::primary();
    node.publish(|state| state.committed = Seq(0));
    let mut client = node.connect();
    client.send("SET b 1").send("PING").expect_silence();
    node.publish(|state| state.committed = Seq(1));
    assert_eq!(client.reply(), "OK");
    assert_eq!(client.reply(), "PONG");
}

#[test]
fn with_acks_primary_no_reply_waits_for_replicas() {
    let mut node = Node::primary();
    node.publish(|state| {
        state.committed = Seq(0);
        state.acks = ringmaster_ring::Acks::Primary;
    });
    assert_eq!(node.connect().ask("SET b 1"), "OK");
}

#[test]
fn a_request_at_a_frozen_primary_is_not_executed_and_is_redirected_once_its_successor_serves() {
    let mut node = Node::primary();
    node.hand_over_in_ring();
    node.publish(|state| state.phase = Phase::Frozen);
    let mut client = node.connect();
    client.send("INCR b").send("PING").expect_silence();
    assert_eq!(node.engine.log().end().seq, Seq(0), "nothing was executed");
    node.publish(|state| {
        state.phase = Phase::Replica;
        state.epoch = ShardEpoch(2);
    });
    assert_eq!(client.reply(), moved());
    assert_eq!(client.reply(), "PONG");
    assert_eq!(node.engine.log().end().seq, Seq(0));
}

#[test]
fn a_request_at_a_frozen_primary_that_resumes_is_executed_once() {
    let mut node = Node::primary();
    node.publish(|state| state.phase = Phase::Frozen);
    let mut client = node.connect();
    client.send("INCR b").send("INCR b").expect_silence();
    node.publish(|state| {
        state.phase = Phase::Primary;
        state.epoch = ShardEpoch(3);
    });
    assert_eq!(client.reply(), "1");
    assert_eq!(client.reply(), "2");
    assert!(node.shared.stats.totals().parked >= 1);
}

#[test]
fn a_successor_parks_requests_until_it_serves() {
    let mut node = Node::primary();
    node.publish(|state| state.phase = Phase::Pending);
    let mut client = node.connect();
    client.send("INCR b").expect_silence();
    node.publish(|state| state.phase = Phase::Primary);
    assert_eq!(client.reply(), "1");
}

#[test]
fn an_executed_write_is_answered_once_the_successor_has_committed_it() {
    let mut node = Node::primary();
    node.publish(|state| state.committed = Seq(0));
    let mut client = node.connect();
    client.send("INCR b").expect_silence();
    node.until_executed(1);
    node.hand_over_in_ring();
    node.publish(|state| state.phase = Phase::Frozen);
    node.publish(|state| {
        state.phase = Phase::Replica;
        state.epoch = ShardEpoch(2);
    });
    client.expect_silence();
    node.publish(|state| state.replica_mark = Seq(1));
    assert_eq!(client.reply(), "1");
    assert_eq!(client.ask("INCR b"), moved(), "and a further one is not executed here");
}

#[test]
fn reads_and_writes_executed_before_a_handover_keep_their_original_replies() {
    let mut node = Node::primary();
    node.publish(|state| state.committed = Seq(0));
    let mut client = node.connect();
    client.send("SET b 1").send("GET b").send("HGETALL {b}h").send("DEL b").send("GET b").expect_silence();
    node.until_executed(2);
    node.hand_over_in_ring();
    node.publish(|state| state.phase = Phase::Frozen);
    client.expect_silence();
    node.publish(|state| {
        state.phase = Phase::Replica;
        state.epoch = ShardEpoch(2);
    });
    client.expect_silence();
    node.publish(|state| state.replica_mark = Seq(2));
    assert_eq!(client.reply(), "OK");
    assert_eq!(client.reply(), "1", "what was read before it was deleted is not lost");
    assert_eq!(client.reply(), "[]");
    assert_eq!(client.reply(), "1", "deleted");
    assert_eq!(client.reply(), "nil");
    assert_eq!(client.ask("GET b"), moved(), "and a further one is not executed here");
}

#[test]
fn reads_of_an_aborted_handover_are_answered_by_the_same_member() {
    let mut node = Node::primary();
    node.publish(|state| state.committed = Seq(0));
    let mut reader = node.connect();
    let mut writer = node.connect();
    writer.send("INCR b").expect_silence();
    node.until_executed(1);
    reader.send("GET b").send("ECHO behind").expect_silence();
    node.publish(|state| state.phase = Phase::Frozen);
    reader.expect_silence();
    node.publish(|state| {
        state.phase = Phase::Primary;
        state.epoch = ShardEpoch(3);
        state.committed = Seq(1);
    });
    assert_eq!(writer.reply(), "1");
    assert_eq!(reader.reply(), "1");
    assert_eq!(reader.reply(), "behind");
}

#[test]
fn when_data_is_discarded_a_pending_write_is_disconnected_and_a_read_is_retried() {
    let mut node = Node::primary();
    node.publish(|state| state.committed = Seq(0));
    let mut writer = node.connect();
    let mut reader = node.connect();
    writer.send("INCR b").expect_silence();
    node.until_executed(1);
    reader.send("GET b").expect_silence();
    node.hand_over_in_ring();
    node.publish(|state| {
        state.phase = Phase::Replica;
        state.epoch = ShardEpoch(2);
        state.lineage = 1;
        state.replica_mark = Seq(9);
    });
    writer.expect_closed();
    assert_eq!(reader.reply(), moved());
    assert_eq!(node.shared.stats.totals().unanswerable, 1);
}

#[test]
fn a_script_that_read_discarded_data_runs_again() {
    let mut node = Node::primary();
    let mut writer = node.connect();
    let mut reader = node.connect();
    let script: [&[u8]; 4] = [b"EVAL", b"return redis.call('GET', KEYS[1])", b"1", b"b"];
    assert_eq!(reader.send_args(&script).reply(), "nil", "from here on it is known");
    node.publish(|state| state.committed = Seq(1));
    writer.send("SET b 1").expect_silence();
    node.until_executed(2);
    reader.send_args(&script).expect_silence();
    // Store the value that replaces the discarded write.
    node.execute(&[b"SET".to_vec(), b"b".to_vec(), b"2".to_vec()]);
    node.publish(|state| {
        state.epoch = ShardEpoch(3);
        state.lineage = 1;
        state.committed = Seq(3);
    });
    assert_eq!(reader.reply(), "2");
    assert_eq!(reader.ask("PING"), "PONG", "and once");
    writer.expect_closed();
}

#[test]
fn a_reply_whose_lease_expired_before_it_was_sent_waits_for_the_next_lease() {
    let mut node = Node::primary();
    node.publish(|state| state.committed = Seq(0));
    node.lease_for(Duration::from_millis(100));
    let mut client = node.connect();
    client.send("INCR b").expect_silence();
    node.publish(|state| state.committed = Seq(1));
    client.expect_silence();
    node.publish(|state| state.lease_until = Mono(u64::MAX));
    assert_eq!(client.reply(), "1");
}

#[test]
fn without_a_lease_nothing_is_executed() {
    let mut node = Node::primary();
    node.publish(|state| state.lease_until = Mono::ZERO);
    let mut client = node.connect();
    client.send("INCR b").expect_silence();
    assert_eq!(node.engine.log().end().seq, Seq(0));
    node.publish(|state| state.lease_until = Mono(u64::MAX));
    assert_eq!(client.reply(), "1");
}

#[test]
fn with_too_few_copies_writes_are_refused_and_reads_are_not() {
    let mut node = Node::primary();
    node.publish(|state| state.writes_refused = true);
    let mut client = node.connect();
    assert_eq!(client.ask("SET b 1"), "-NOREPLICAS Not enough good replicas to write.");
    assert!(client.ask("DEL b").starts_with("-NOREPLICAS"));
    assert_eq!(client.ask("GET b"), "nil");
}

#[test]
fn without_a_working_disk_only_reads_and_deletions_are_executed() {
    let mut node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("RPUSH b 1 2 3"), "3");
    node.publish(|state| state.disk_is_stopped = true);
    for line in ["SET b 1", "LPOP b", "EVAL redis.call('LPOP',KEYS[1]) 1 b"] {
        assert!(client.ask(line).starts_with("-MISCONF"), "{line}");
    }
    for (other, is_refused) in [("RPUSH b 4", true), ("LLEN b", false)] {
        for line in ["MULTI", "LTRIM b 0 0", other] {
            client.ask(line);
        }
        assert_eq!(client.ask("EXEC").contains("MISCONF"), is_refused, "{other}");
    }
    assert_eq!(["LLEN b", "DEL b", "FLUSHALL"].map(|line| client.ask(line)), ["1", "1", "OK"]);
}

#[test]
fn only_an_evicting_cache_on_ephemeral_storage_takes_writes_without_a_working_disk() {
    for (lasts, policy, reply) in
        [(false, "allkeys-lru", "OK"), (false, "volatile-lru", "-MISCONF"), (true, "allkeys-lru", "-MISCONF")]
    {
        let add_disk = |ring: &mut Ring| {
            let presence = ring.members.get_mut(&ME.member).unwrap().present.as_mut().unwrap();
            presence.disk = Some(DiskClaim { lasts, ..DiskClaim::default() });
        };
        let mut node = Node::with_first_ring(|_| {}, add_disk);
        node.publish(|state| state.disk_is_stopped = true);
        let mut client = node.connect();
        node.engine.limits.set_eviction(policy.parse().unwrap());
        assert!(client.ask("SET b 1").starts_with(reply), "{policy}, lasts: {lasts}");
    }
}

#[test]
fn a_replica_serves_only_readonly_clients_and_only_committed_data() {
    let mut node = Node::primary();
    let mut writer = node.connect();
    assert_eq!(writer.ask("SET b 1"), "OK");
    node.hand_over();
    let mut reader = node.connect();
    assert_eq!(reader.ask("GET b"), moved());
    assert_eq!(reader.ask("READONLY"), "OK");
    reader.send("GET b").expect_silence();
    node.publish(|state| state.replica_mark = Seq(1));
    assert_eq!(reader.reply(), "1");
    assert_eq!(reader.ask("SET b 2"), moved());
    assert_eq!(reader.ask("READWRITE"), "OK");
    assert_eq!(reader.ask("GET b"), moved());
    assert_eq!(reader.ask("READONLY"), "OK");
    node.publish(|state| state.fresh_until = Mono::ZERO);
    assert_eq!(reader.ask("GET b"), moved(), "the replica has had no contact with its primary for too long");
}

#[test]
fn when_the_ring_is_ahead_of_the_gate_requests_wait_instead_of_being_redirected_in_a_loop() {
    let mut node = Node::primary();
    node.publish(|state| state.phase = Phase::Idle);
    let mut client = node.connect();
    client.send("INCR b").expect_silence();
    node.publish(|state| state.phase = Phase::Primary);
    assert_eq!(client.reply(), "1");
}

/// Every acknowledged INCR counts once, however often the primary freezes and resumes, and no wake-up is missed.
#[test]
fn increments_count_once_through_many_changes_of_role() {
    const CLIENTS: usize = 16;
    let mut node = Node::primary();
    node.publish(|state| state.committed = Seq(0));
    let port = node.port();
    let engine = Arc::clone(&node.engine);
    let node = Arc::new(Mutex::new(node));
    let stop = Arc::new(AtomicBool::new(false));
    let publisher = {
        let node = Arc::clone(&node);
        let stop = Arc::clone(&stop);
        std::thread::spawn(move || {
            let mut round = 0u64;
            while !stop.load(Ordering::Relaxed) {
                round += 1;
                let mut node = node.lock().unwrap();
                match round % 40 {
                    30 => node.publish(|state| state.phase = Phase::Frozen),
                    35 => node.publish(|state| {
                        state.phase = Phase::Primary;
                        state.epoch = state.epoch.next();
                    }),
                    _ => {
                        let end = engine.log().end().seq;
                        node.publish(|state| state.committed = end);
                    }
                }
                drop(node);
                std::thread::sleep(Duration::from_micros(200));
            }
            let end = engine.log().end().seq;
            node.lock().unwrap().publish(|state| {
                state.phase = Phase::Primary;
                state.committed = end.max(state.committed);
            });
        })
    };
    let began = Instant::now();
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| {
            std::thread::spawn(move || {
                let mut client = super::harness::Client::connect(port);
                let key = format!("{{b}}{number}");
                let mut acknowledged = 0u64;
                while began.elapsed() < Duration::from_secs(2) {
                    client.send(&format!("INCR {key}")).send(&format!("GET {key}"));
                    acknowledged += 1;
                    assert_eq!(client.reply(), acknowledged.to_string(), "counted once");
                    assert_eq!(client.reply(), acknowledged.to_string());
                }
                acknowledged
            })
        })
        .collect();
    let total: u64 = clients.into_iter().map(|client| client.join().unwrap()).sum();
    stop.store(true, Ordering::Relaxed);
    publisher.join().unwrap();
    let node = node.lock().unwrap();
    assert_eq!(node.engine.log().end().seq, Seq(total));
    assert!(node.shared.stats.totals().parked > 0, "some requests were caught by a freeze");
    assert!(total > 100, "{total}");
}

#[test]
fn a_half_closed_client_gets_its_pending_replies() {
    let mut node = Node::with(|config| config.threads = 1);
    node.publish(|state| state.committed = Seq(0));
    let mut client = node.connect();
    let mut other = node.connect();
    client.send("SET b 1").send("GET b").half_close().expect_silence();
    assert_eq!(other.ask("PING"), "PONG");
    node.publish(|state| state.committed = Seq(1));
    assert_eq!((client.reply(), client.reply()), ("OK".to_owned(), "1".to_owned()));
    assert_eq!(other.ask("PING"), "PONG");
    assert_eq!(node.shared.clients(), 1, "their thread closed it before it turned to the next client");
    client.expect_closed();
}

#[test]
fn a_parked_request_is_not_executed_after_its_client_disconnects() {
    let mut node = Node::primary();
    node.publish(|state| state.phase = Phase::Frozen);
    let mut client = node.connect();
    client.send("INCR b").expect_silence();
    drop(client);
    node.wait_for_clients(0);
    node.publish(|state| state.phase = Phase::Primary);
    std::thread::sleep(SILENCE);
    assert_eq!(node.engine.log().end().seq, Seq(0), "the request was dropped with its client");
}

#[test]
fn a_wait_command_during_a_handover_counts_the_former_primary_as_a_replica() {
    let mut node = Node::primary();
    let mut writer = node.connect();
    let mut reader = node.connect();
    assert_eq!(writer.ask("SET b 1"), "OK");
    writer.send("WAIT 1 0").expect_silence();
    node.hand_over();
    writer.expect_silence();
    node.publish(|state| state.replica_mark = Seq(1));
    assert_eq!(writer.reply(), "1", "the successor counts the write as committed");
    assert_eq!(writer.ask("WAIT 2 50"), "1", "no more are known");
    assert!(reader.ask("WAIT 1 0").starts_with("-ERR WAIT cannot be used with replica instances."), "it wrote nothing");
    node.publish(|state| state.lineage = 1);
    assert!(writer.ask("WAIT 1 0").starts_with("-UNBLOCKED"), "its write may be lost");
}

#[test]
fn a_former_primary_lets_no_successor_confirm_a_write_that_was_lost() {
    let mut node = Node::primary();
    let [mut early, mut late] = [(); 2].map(|()| node.connect());
    assert_eq!([early.ask("SET b 1"), late.ask("SET b 2")], ["OK", "OK"]);
    early.send("WAITAOF 0 1 0").expect_silence();
    node.hand_over();
    late.send("WAITAOF 0 1 0").expect_silence();
    early.expect_silence();
    node.publish(|state| state.lineage = 1);
    assert!([early.reply(), late.reply()].iter().all(|reply| reply.starts_with("-UNBLOCKED")));
}

#[test]
fn wait_at_a_former_primary_counts_no_replica_until_one_is_confirmed() {
    let mut node = Node::primary();
    let mut writer = node.connect();
    assert_eq!(writer.ask("SET b 1"), "OK");
    node.hand_over();
    assert_eq!(writer.ask("WAIT 1 50"), "0");
    node.publish(|state| state.replica_mark = Seq(1));
    node.publish_ring(|ring| ring.settings.copies = 1);
    node.retire_me();
    assert_eq!(writer.ask("WAIT 1 0"), "0", "the successor has no replica, and needs none");
}
