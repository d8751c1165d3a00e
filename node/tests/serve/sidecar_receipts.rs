//! Tests that a write behind the sidecar runs once, and gets its true reply, whichever of its messages is lost.

use std::time::{Duration, Instant};

use ringmaster_ring::{Acks, Command, Ring, Settings, ShardId, SlotRange};

use super::faulty_network::{Direction, FaultySite};
use super::harness::{Client, until};
use super::memcached::Memcached;
use super::sidecar_site::{ONE_SERVER, TWO_SHARDS, ask_all};
use crate::support::cluster::Member;

const DIRECTIONS: [Direction; 2] = [Direction::Requests, Direction::Replies];

/// Sends a pipeline, loses it or its replies, and returns the replies that arrive nevertheless. `meanwhile` runs
/// before the sidecar notices the loss. Lost requests reach their member in the end.
fn ask_through_loss(
    site: &FaultySite,
    client: &mut Client,
    (direction, requests): (Direction, &str),
    meanwhile: impl FnOnce(),
) -> String {
    let held = site.hold(direction);
    client.send_bytes(format!("{}\r\n", requests.replace('|', "\r\n")).as_bytes());
    held.until_lost();
    meanwhile();
    held.cut();
    let replies: Vec<_> = requests.split('|').map_while(|_| client.reply_unless_closed()).collect();
    held.deliver_late();
    replies.join("|")
}

#[test]
fn each_kind_of_write_runs_once_at_any_member() {
    let writes = [
        ("INCR a", "1"),
        ("INCR a|INCR b|GET a", "2|1|2"),
        ("MULTI|INCR a|GET a|EXEC", "OK|QUEUED|QUEUED|[3 3]"),
        ("EVAL \"return redis.call('incr', KEYS[1])\" 1 a", "4"),
        ("DEL a b", "2"),
        ("RPUSH jobs x y|BLPOP jobs 0", "2|[jobs x]"),
        ("BLMOVE jobs jobs LEFT LEFT 0|LPOP jobs|LPOP jobs", "y|y|nil"),
        ("XADD s 1-0 k v|XGROUP CREATE s g 0", "1-0|OK"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "[[s [[1-0 [k v]]]]]"),
        ("XACK s g 1-0|DEL s", "1|1"),
    ];
    for shape in [ONE_SERVER, TWO_SHARDS] {
        let site = FaultySite::new(shape, Member::port);
        for (direction, first, next) in DIRECTIONS.into_iter().flat_map(|it| [(it, 1, 2), (it, 2, 1), (it, 2, 3)]) {
            for (requests, expected) in writes {
                site.route_to(first);
                let mut client = site.connect();
                site.route_to(next);
                let replies = ask_through_loss(&site, &mut client, (direction, requests), || {});
                assert_eq!(
                    replies,
                    expected,
                    "{requests}: {direction:?} at {first}, then {next}: {:?}",
                    site.take_closes()
                );
            }
            assert_eq!(site.direct().ask("DBSIZE"), "0");
        }
    }
}

#[test]
fn the_next_primary_knows_whether_a_watched_transaction_ran() {
    for shape in [ONE_SERVER, TWO_SHARDS] {
        let site = FaultySite::new(shape, Member::port);
        let mut client = site.connect();
        for (direction, expected) in DIRECTIONS.into_iter().zip(["nil", "[1]"]) {
            assert_eq!(ask_all(&mut client, "WATCH b|MULTI|INCR b"), "OK|OK|QUEUED");
            let hand_over = || site.cluster.hand_over(ShardId(0));
            assert_eq!(ask_through_loss(&site, &mut client, (direction, "EXEC"), hand_over), expected);
        }
        assert_eq!(client.ask("GET b"), "1");
    }
}

#[test]
fn a_member_that_only_seems_lost_takes_no_job() {
    for (shape, first) in [ONE_SERVER, TWO_SHARDS].into_iter().flat_map(|shape| [(shape, 1), (shape, 2)]) {
        let site = FaultySite::new(shape, Member::port);
        site.route_to(first);
        let mut worker = site.connect();
        let mut primary = Client::connect(site.cluster.primary_of(ShardId(0)).port());
        let mut waiters = || primary.ask("CLIENT LIST").lines().filter(|it| it.contains("cmd=blpop")).count();
        worker.send("BLPOP b 0").expect_silence();
        let of_one_link = until("the worker waits", || Some(waiters()).filter(|count| *count > 0));
        let held = site.hold(Direction::Requests);
        held.cut();
        until("it waits twice", || waiters() > of_one_link);
        worker.expect_silence();
        assert_eq!([site.direct().ask("RPUSH b x y"), worker.reply()], ["2", "[b x]"]);
        assert_eq!(worker.ask("LRANGE b 0 -1"), "[y]");
    }
}

#[test]
fn a_connection_is_closed_and_counted_if_its_reply_cannot_be_known() {
    let site = FaultySite::new(TWO_SHARDS, Member::port);
    let cases = [
        ("FLUSHALL", "", "command"),
        ("SCAN 0|INCR b", "", "overtaken"),
        ("GET b|INCR b", "", "overtaken"),
        ("SETRANGE b 1100000 x|GETDEL b", "1100001", "long_reply"),
    ];
    for (requests, expected, reason) in cases {
        let replies = ask_through_loss(&site, &mut site.connect(), (Direction::Replies, requests), || {});
        assert_eq!((replies.as_str(), site.take_closes()), (expected, vec![reason]), "{requests}");
    }
    let move_slots = || site.cluster.move_slots(SlotRange::new(0, 4_000).unwrap(), ShardId(0), ShardId(1));
    assert_eq!(ask_through_loss(&site, &mut site.connect(), (Direction::Replies, "INCR b"), move_slots), "");
    assert_eq!((site.direct().ask("GET b").as_str(), site.take_closes()), ("1", vec!["forgotten"]));

    let configure = |ring: &Ring| Command::Configure {
        if_version: ring.settings_version,
        settings: Settings { acks: Acks::Primary, ..ring.settings.clone() },
    };
    site.cluster.propose_until("new settings", |ring| ring.settings.acks == Acks::Primary, configure);
    until("a write without a receipt", || {
        ask_through_loss(&site, &mut site.connect(), (Direction::Replies, "INCR b"), || {}).is_empty()
    });
    assert_eq!(site.take_closes(), ["no_receipts"]);
}

#[test]
fn a_blocked_request_keeps_the_time_that_it_has_not_waited() {
    let site = FaultySite::new(ONE_SERVER, Member::port);
    let mut client = site.connect();
    let began = Instant::now();
    assert_eq!(client.send("BLPOP a 0.5").send("BLPOP b 1").reply(), "nil");
    client.expect_silence();
    site.hold(Direction::Requests).cut();
    assert_eq!(client.reply(), "nil");
    assert!(began.elapsed() >= Duration::from_millis(1_400));
}

#[test]
fn a_memcached_write_runs_once() {
    let site = FaultySite::new(TWO_SHARDS, |member| member.serving().memcached_port().unwrap());
    let mut client = Memcached::connect(site.sidecar.port);
    for (direction, next) in DIRECTIONS.into_iter().flat_map(|it| [(it, 1), (it, 2), (it, 3)]) {
        assert_eq!(client.ask("set a 0 0 1|0|set b 0 0 1|0"), "STORED|STORED");
        site.route_to(next);
        let held = site.hold(direction);
        client.send("incr a 1|incr b 2|append a 0 0 1|0|delete b");
        held.until_lost();
        held.cut();
        assert_eq!([(); 4].map(|()| client.line()), ["1", "2", "STORED", "DELETED"], "{direction:?} {next}");
        held.deliver_late();
        assert_eq!(client.ask("get a b"), "VALUE a 0 2|10|END");
    }
}
