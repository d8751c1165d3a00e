//! Tests that the sessions which share a trunk remain clients of their own.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::faulty_network::{Direction, FaultySite};
use super::harness::{Client, until};
use super::sidecar_site::{ONE_SERVER, Site};
use crate::support::cluster::Member;

fn connect_as(site: &Site, name: &str) -> Client {
    let mut client = site.connect();
    assert_eq!(client.ask(&format!("CLIENT SETNAME {name}")), "OK");
    client
}

/// The addresses of the clients whose names begin like this.
fn addresses(admin: &mut Client, name: &str) -> BTreeSet<String> {
    let list = admin.ask("CLIENT LIST");
    let words = list.lines().filter(|line| line.contains(&format!(" name={name}"))).flat_map(|line| line.split(' '));
    words.filter_map(|word| Some(word.strip_prefix("addr=")?.to_owned())).collect()
}

#[test]
fn each_session_is_listed_and_killed_alone() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut admin = site.direct();
    let mut clients = ["app-a", "app-b", "app-c"].map(|name| connect_as(&site, name));
    assert!(site.sidecar.counters.trunks.load(Ordering::SeqCst) > 0);
    assert_eq!([addresses(&mut admin, "app").len(), addresses(&mut admin, "").len()], [3, 4]);
    let address = addresses(&mut admin, "app-b").pop_first().unwrap();
    assert_eq!(admin.ask(&format!("CLIENT KILL ADDR {address}")), "1");
    clients[1].expect_eof();
    assert_eq!(admin.ask("CLIENT KILL TYPE normal"), "2");
    clients.iter_mut().for_each(Client::expect_eof);
    assert_eq!(site.sidecar.counters.resumed.load(Ordering::SeqCst), 0);
}

#[test]
fn sessions_count_against_maxclients() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut admin = Client::connect(site.member(2).port());
    assert_eq!(admin.ask("CONFIG SET maxclients 12"), "OK");
    until("the limit holds", || admin.ask("CONFIG GET maxclients") == "[maxclients 12]");
    let answered = |mut client: Client| (client.send("PING").reply_unless_closed()? == "PONG").then_some(client);
    let mut clients = Vec::from_iter((0..20).map_while(|_| answered(site.connect())));
    // The administrator and the sidecar's watch have the other two places.
    assert_eq!(clients.len(), 10);
    assert_eq!(site.connect().ask("PING"), "-ERR max number of clients reached");
    assert!(clients.iter_mut().all(|client| client.ask("PING") == "PONG"));
}

#[test]
fn the_idle_timeout_closes_a_session_and_not_its_trunk() {
    let site = Site::new(ONE_SERVER, Member::port);
    assert_eq!(site.direct().ask("CONFIG SET timeout 1"), "OK");
    let mut subscriber = site.connect();
    assert_eq!(subscriber.ask("SUBSCRIBE news"), "[subscribe news 1]");
    connect_as(&site, "idle").expect_eof();
    assert_eq!(subscriber.ask("PING"), "[pong ]");
    assert_eq!(site.sidecar.counters.resumed.load(Ordering::SeqCst), 0);
}

#[test]
fn a_cut_trunk_loses_and_repeats_no_write_of_its_sessions() {
    let site = FaultySite::new(ONE_SERVER, Member::port);
    let mut clients = Vec::from_iter((0..20).map(|_| site.connect()));
    for (round, direction) in [Direction::Requests, Direction::Replies].into_iter().cycle().take(6).enumerate() {
        let held = site.hold(direction);
        clients.iter_mut().for_each(|client| _ = client.send("INCR count"));
        held.until_lost();
        held.cut();
        let replies = BTreeSet::from_iter(clients.iter_mut().map(|client| client.reply().parse::<usize>().unwrap()));
        assert_eq!(replies, BTreeSet::from_iter(20 * round + 1..=20 * (round + 1)));
        held.deliver_late();
    }
    assert_eq!(site.direct().ask("GET count"), "120");
}

#[test]
fn many_large_writers_wait_their_turn() {
    let site = Site::new(ONE_SERVER, Member::port);
    site.route_to(1);
    assert_eq!(site.direct().ask("CONFIG SET maxmemory-clients 32mb"), "OK");
    let clients = Vec::from_iter((0..100).map(|_| connect_as(&site, "writer")));
    let value = vec![b'x'; 1 << 20];
    std::thread::scope(|scope| {
        for mut client in clients {
            let value = &value;
            scope.spawn(move || assert_eq!(client.send_args(&[b"SET", b"key", value]).reply(), "OK"));
        }
    });
}

#[test]
fn a_full_memory_evicts_the_slow_sessions_and_not_their_trunk() {
    let site = FaultySite::new(ONE_SERVER, Member::port);
    let mut admin = site.direct();
    let mut idle = site.connect();
    let mut subscribers = Vec::from_iter((0..100).map(|_| site.connect()));
    subscribers.iter_mut().for_each(|client| assert_eq!(client.ask("SUBSCRIBE news"), "[subscribe news 1]"));
    assert_eq!(admin.ask("CONFIG SET maxmemory-clients 4mb"), "OK");
    let paused = site.pause();
    until("a client is evicted", || {
        admin.ask(&format!("PUBLISH news {}", "x".repeat(20_000)));
        !admin.ask("INFO stats").contains("evicted_clients:0")
    });
    drop(paused);
    assert_eq!(idle.ask("PING"), "PONG");
    assert_eq!(site.sidecar.counters.resumed.load(Ordering::SeqCst), 0);
}
