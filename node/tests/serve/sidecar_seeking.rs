//! Tests that a sidecar's connection moves to the primary if it writes, and only if its client loses nothing.

use std::sync::atomic::Ordering;

use ringmaster_node::ClientStats;
use ringmaster_ring::ShardId;

use super::harness::{Client, until};
use super::sidecar_site::{ONE_SERVER, Site, ask_all};
use crate::support::cluster::{Member, Shape};

fn moves(site: &Site) -> u64 {
    site.sidecar.counters.moved.load(Ordering::SeqCst)
}

/// Writes until the connection has moved, and checks that each write runs once.
fn write_until_moved(site: &Site, client: &mut Client, count: &mut u64) {
    let before = moves(site);
    until("the connection has moved", || {
        client.send_bytes("INCR n\r\n".repeat(20).as_bytes());
        for _ in 0..20 {
            *count += 1;
            assert_eq!(client.reply(), count.to_string());
        }
        moves(site) > before
    });
}

#[test]
fn a_connection_that_writes_follows_the_primary_with_its_state() {
    for shape in [ONE_SERVER, Shape { cluster_mode: true, ..ONE_SERVER }] {
        let site = Site::new(shape, Member::port);
        let mut client = site.connect();
        assert_eq!(ask_all(&mut client, "SELECT 3|CLIENT SETNAME shop"), "OK|OK");
        let mut count = 0;
        for _ in 0..3 {
            write_until_moved(&site, &mut client, &mut count);
            assert_eq!(ask_all(&mut client, "CLIENT GETNAME|GET n"), format!("shop|{count}"));
            let primary = site.cluster.primary_of(ShardId(0));
            until("the primary has it", || primary.shared().connections().with_sidecar == 1);
            site.cluster.hand_over(ShardId(0));
        }
    }
}

#[test]
fn a_connection_from_the_proxy_port_follows_the_primary_and_still_sees_one_server() {
    let site = Site::new(Shape { cluster_mode: true, ..ONE_SERVER }, Member::proxy_port);
    let mut client = site.connect();
    let mut count = 0;
    for _ in 0..2 {
        write_until_moved(&site, &mut client, &mut count);
        assert_eq!(client.ask("CLUSTER SLOTS"), "-ERR This instance has cluster support disabled");
        assert!(client.ask("INFO cluster").contains("cluster_enabled:0"));
        site.cluster.hand_over(ShardId(0));
    }
}

#[test]
fn a_connection_stays_if_it_hardly_writes_or_would_lose_something() {
    let site = Site::new(Shape { cluster_mode: true, ..ONE_SERVER }, Member::port);
    let mut admin = site.direct();
    assert_eq!(admin.ask("ACL SETUSER ann on >first ~* +@all"), "OK");
    let [mut reader, mut watcher, mut tracker, mut outdated] = [(); 4].map(|()| site.connect());
    assert_eq!(watcher.ask("WATCH w"), "OK");
    assert!(ask_all(&mut tracker, "HELLO 3|CLIENT TRACKING ON").ends_with("OK"));
    until("the user is known", || outdated.ask("AUTH ann first") == "OK");
    assert_eq!(admin.ask("ACL SETUSER ann resetpass >second"), "OK");
    until("the password has changed", || Client::connect(site.member(2).port()).ask("AUTH ann second") == "OK");
    for _ in 0..200 {
        reader.send_bytes(format!("{}SET r 1\r\n", "PING\r\n".repeat(20)).as_bytes());
        assert_eq!((0..21).map(|_| reader.reply()).last().unwrap(), "OK");
        assert_eq!([&mut watcher, &mut tracker, &mut outdated].map(|client| client.ask("SET k 1")), ["OK"; 3]);
    }
    assert_eq!(moves(&site), 0);
    assert_eq!(ask_all(&mut watcher, "MULTI|SET w 1|EXEC"), "OK|QUEUED|[OK]");
    write_until_moved(&site, &mut watcher, &mut 0);
}

#[test]
fn long_values_arrive_whole_at_a_client_that_reads_late() {
    let site = Site::new(ONE_SERVER, Member::port);
    site.route_to(1);
    let mut client = site.connect();
    for len in [65_535, 65_536, 65_537, 131_072, 3_000_001] {
        let value: String = (0..len).map(|at| char::from(b'a' + (at % 23) as u8)).collect();
        assert_eq!(client.send_args(&[b"SET", b"k", value.as_bytes()]).reply(), "OK");
        let count = 12_000_000 / len;
        client.send_bytes("GET k\r\nPING\r\n".repeat(count).as_bytes());
        (0..count).for_each(|_| assert!(client.reply() == value && client.reply() == "PONG", "{len} bytes"));
    }
}
