//! Tests the replication stream, which is driven by both the serving thread and the `streams` thread.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use ringmaster_ring::ShardId;

use crate::support::cluster::{InProcessCluster, SHAPE, Shape, TIMEOUT};

const ONE_SHARD: Shape = Shape { shards: 1, long_timeouts: true, ..SHAPE };

fn set(mut client: &TcpStream, bytes: usize) {
    let request = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${bytes}\r\n{}\r\n", "v".repeat(bytes));
    client.write_all(request.as_bytes()).unwrap();
    let mut reply = [0; 5];
    client.read_exact(&mut reply).unwrap();
    assert_eq!(String::from_utf8_lossy(&reply), "+OK\r\n");
}

/// A client of the primary that has written enough for the replication stream to move to the serving thread.
fn writer(cluster: &InProcessCluster) -> TcpStream {
    let client = TcpStream::connect(("127.0.0.1", cluster.primary_of(ShardId(0)).port())).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    (0..200).for_each(|_| set(&client, 1));
    client
}

fn eventually(holds: impl Fn() -> bool) -> bool {
    let began = Instant::now();
    while !holds() && began.elapsed() < TIMEOUT / 2 {
        std::thread::sleep(Duration::from_millis(2));
    }
    holds()
}

#[test]
fn a_write_is_committed_while_the_serving_thread_is_blocked() {
    let cluster = InProcessCluster::new("blocked-serving-thread", ONE_SHARD);
    let client = writer(&cluster);
    let primary = cluster.primary_of(ShardId(0));
    let gate = Arc::clone(primary.control.driver().gate());
    let next = primary.engine.log().end().seq.next();
    let (report, reported) = mpsc::channel();
    let is_first = AtomicBool::new(true);
    // The serving thread calls this in the middle of the write.
    primary.engine.log().on_append(Box::new(move |_| {
        if is_first.swap(false, Ordering::Relaxed) {
            report.send(eventually(|| gate.committed() >= next)).unwrap();
        }
    }));
    set(&client, 1);
    assert!(reported.recv().unwrap());
}

#[test]
fn the_replica_has_every_acknowledged_write_while_the_stream_changes_threads() {
    let cluster = InProcessCluster::new("stream-changes-threads", ONE_SHARD);
    let client = writer(&cluster);
    let primary = cluster.primary_of(ShardId(0));
    let replica = cluster.members.iter().find(|member| member.id != primary.id).unwrap();
    for number in 1..=300 {
        set(&client, if number % 30 == 0 { 300 << 10 } else { 1 });
        assert_eq!(replica.engine.log().end(), primary.engine.log().end());
    }
    let end = primary.engine.log().end().seq;
    assert!(eventually(|| replica.control.driver().gate().replica_mark() == end), "the last commit is announced");
}
