//! Tests that long requests wait their turn, where together they would exceed the clients' memory.

use std::sync::Barrier;

use super::harness::{Client, until};
use super::sidecar_site::{ONE_SERVER, Site};
use crate::support::cluster::{InProcessCluster, Member, SHAPE};

/// A quarter of the clients' memory, as 32 MiB is by default.
const VALUE_BYTES: usize = 4 << 20;

fn limit_memory(cluster: &InProcessCluster, bytes: usize) {
    assert_eq!(Client::connect(cluster.members[0].port()).ask(&format!("CONFIG SET maxmemory-clients {bytes}")), "OK");
    for member in &cluster.members {
        until("the limit", || {
            Client::connect(member.port()).ask("CONFIG GET maxmemory-clients").contains(&bytes.to_string())
        });
    }
}

fn write_at_once(clients: impl Iterator<Item = Client>) {
    send_at_once(clients, &[b"SET", b"large", &vec![b'v'; VALUE_BYTES]]);
}

fn send_at_once(clients: impl Iterator<Item = Client>, request: &[&[u8]]) {
    let clients = Vec::from_iter(clients);
    let barrier = &Barrier::new(clients.len());
    std::thread::scope(|scope| {
        for mut client in clients {
            scope.spawn(move || {
                barrier.wait();
                (0..2).for_each(|_| assert_eq!(client.send_args(request).reply(), "OK"));
            });
        }
    });
}

#[test]
fn eight_long_writes_succeed_at_a_primary_at_its_replica_and_behind_a_sidecar() {
    let site = Site::new(ONE_SERVER, Member::port);
    limit_memory(&site.cluster, 4 * VALUE_BYTES);
    for members in [[0, 0], [1, 1], [0, 1]] {
        write_at_once((0..8).map(|number| Client::connect(site.cluster.members[members[number % 2]].port())));
    }
    write_at_once((0..8).map(|_| site.connect()));
}

#[test]
fn eight_long_writes_to_one_shard_succeed_through_all_proxy_ports() {
    let cluster = InProcessCluster::new("long-requests", SHAPE);
    limit_memory(&cluster, 4 * VALUE_BYTES);
    write_at_once(cluster.members[..4].iter().cycle().take(8).map(|member| Client::connect(member.proxy_port())));
}

#[test]
fn eight_writes_with_many_arguments_succeed() {
    let cluster = InProcessCluster::new("long-request-arguments", ONE_SERVER);
    limit_memory(&cluster, 48 << 20);
    let value = vec![b'v'; 128 << 10];
    let request = [vec![&b"MSET"[..]], [&b"large"[..], &value].repeat(96)].concat();
    send_at_once((0..8).map(|_| Client::connect(cluster.members[0].port())), &request);
}

#[test]
fn a_client_that_stalls_in_a_long_request_stops_no_other() {
    let cluster = InProcessCluster::new("long-request-stalls", ONE_SERVER);
    limit_memory(&cluster, 4 * VALUE_BYTES);
    let port = cluster.members[0].port();
    let mut stalled = Client::connect(port);
    stalled.send_bytes(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${VALUE_BYTES}\r\n").as_bytes());
    assert_eq!(Client::connect(port).ask("PING"), "PONG");
    write_at_once([Client::connect(port)].into_iter());
    assert_eq!(stalled.send_bytes(&vec![b'v'; VALUE_BYTES]).send_bytes(b"\r\n").reply(), "OK");
}
