//! Tests recovery of a ring that has permanently lost its majority: the next generation serves the data of one
//! surviving process.
//!
//! The tests kill real processes and delete their disks. They check the results against acknowledged writes.

use std::collections::BTreeMap;

use crate::support::nodes::{cluster, succession, until};
use ringmaster_ring::*;

#[test]
fn a_replica_alone_serves_every_acknowledged_write_in_the_next_generation() {
    let (_folder, mut nodes) = cluster("alone", 200);
    let before = nodes[1].status();
    nodes[0].kill_and_wipe();
    nodes[2].kill_and_wipe();
    let survivor = &nodes[1];
    until("it to miss the others", || survivor.status().ring_leader.is_none());

    let now = survivor.recover(Generation(2));
    assert_eq!((now.former_boot, now.position, now.keys), (Some(before.presence.boot), before.position, 200));
    assert!(now.presence.boot != before.presence.boot && now.presence.voter != before.presence.voter);
    assert!(!now.serves && !now.in_sync);
    // A retry, as after a lost response, changes nothing.
    assert_eq!(survivor.recover(Generation(2)).presence, now.presence);
    let former: Ring = survivor.get("/v1/ring").unwrap();
    assert_eq!(former.generation, Generation(1), "it reports the former ring until there is a new one");

    let succession = succession(former, &now);
    for _ in 0..2 {
        let (status, body) = survivor.post("/v1/succeed", &succession);
        assert_eq!(status, 200, "{body}");
    }
    until("it to serve", || survivor.status().serves);
    for write in 0..200 {
        assert_eq!(survivor.command(&["GET", &format!("key-{write}")]).as_deref(), Some("kept"), "key-{write}");
    }
    assert_eq!(survivor.command(&["SET", "after", "1"]).as_deref(), Some("+OK"));
    assert!(survivor.status().position > now.position);

    // When the process restarts, its pod's options still name the first generation. It loses its data, but stays a
    // member of the new generation.
    nodes[1].restart();
    let again = nodes[1].status();
    assert_eq!((again.generation, again.presence.voter), (Generation(2), now.presence.voter));
    nodes[1].until("its ring", |ring| ring.generation == Generation(2));
}

#[test]
fn recover_is_refused_while_the_ring_has_a_leader() {
    let (_folder, nodes) = cluster("led", 1);
    let body = BTreeMap::from([("generation", Generation(2))]);
    let (status, why) =
        until("a leader that all know", || nodes[1].status().ring_leader.map(|_| nodes[1].post("/v1/recover", &body)));
    assert_eq!(status, 409, "{why}");
    assert!(why.contains("has a leader"), "{why}");
    assert_eq!(nodes[1].status().generation, Generation(1));
    assert_eq!(nodes[0].command(&["GET", "key-0"]).as_deref(), Some("kept"));
}

/// While a majority is alive, the leader keeps trying to reach a lost voter, which may take minutes to return.
#[test]
fn the_leader_pauses_between_attempts_to_reach_a_dead_voter() {
    let (_folder, mut nodes) = cluster("gone", 0);
    let leader = until("a leader", || nodes[0].status().ring_leader);
    let gone = nodes.iter().rposition(|node| node.member != leader).unwrap();
    nodes[gone].kill();
    let port = std::net::TcpListener::bind(("127.0.0.1", nodes[gone].ports[1])).unwrap();
    // Commit an entry that the dead voter lacks.
    let placement = Placement { zone: "elsewhere".to_owned(), node: String::new() };
    let place = Command::Place { member: leader, placement: placement.clone() };
    until("the entry", || {
        nodes[0].post("/v1/propose", &place);
        nodes[0].get("/v1/ring").filter(|ring: &Ring| ring.members[&leader].placement == placement)
    });

    port.set_nonblocking(true).unwrap();
    while port.accept().is_ok() {}
    let began = std::time::Instant::now();
    let mut calls = 0;
    while began.elapsed().as_secs() < 2 {
        match port.accept() {
            Ok(_) => calls += 1,
            Err(_) => std::thread::sleep(std::time::Duration::from_micros(100)),
        }
    }
    // A slow machine can only reduce the number of connection attempts.
    assert!((1..400).contains(&calls), "{calls} calls in two seconds");
}
