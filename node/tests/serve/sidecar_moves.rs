//! Tests that a sidecar's connections survive when their member leaves, with all their state.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ringmaster_node::ClientStats;
use ringmaster_ring::{Acks, Command, ConnectionCounts, MemberId, Ring, Settings, ShardId};

use super::harness::{Client, TIMEOUT, until};
use super::memcached::Memcached;
use super::sidecar_site::{ONE_SERVER, Site, TWO_SHARDS, ask_all};
use crate::support::cluster::{Member, SHAPE, Shape};

/// From the replica where connections begin: to the primary, to a replica, and to another replica.
const HOPS: [u32; 3] = [1, 3, 4];

#[test]
fn a_connection_keeps_its_user_settings_and_open_transaction() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut admin = site.direct();
    assert_eq!(admin.ask("ACL SETUSER ann on >first ~* &* +@all"), "OK");
    let mut client = site.connect();
    until("the user is known", || client.ask("HELLO 3 AUTH ann first SETNAME shop").contains("proto 3"));
    let id = client.ask("CLIENT ID");
    assert_eq!(client.ask("SELECT 3"), "OK");
    assert_eq!(admin.ask("ACL SETUSER ann resetpass >second"), "OK");
    let mut refused = site.connect();
    for (count, next) in (1..).zip(HOPS) {
        assert_eq!(ask_all(&mut client, "MULTI|INCR n"), "OK|QUEUED");
        assert!(ask_all(&mut refused, "MULTI|GET").starts_with("OK|-ERR wrong number"));
        site.move_to(next);
        assert_eq!(ask_all(&mut client, "ACL WHOAMI|EXEC"), format!("QUEUED|[{count} ann]"));
        assert_eq!(ask_all(&mut client, "CLIENT GETNAME|CLIENT ID"), format!("shop|{id}"));
        assert!(client.ask("CLIENT INFO").contains("resp=3"));
        assert!(refused.ask("EXEC").starts_with("-EXECABORT"));
    }
    assert_eq!(ask_all(&mut admin, "GET n|SELECT 3|GET n"), "nil|OK|3");
    until("only the last member counts them", || {
        site.member(4).shared().connections() == ConnectionCounts { with_sidecar: 2, without_sidecar: 0 }
            && site.member(1).shared().connections() == ConnectionCounts { with_sidecar: 0, without_sidecar: 1 }
    });
}

#[test]
fn each_request_of_a_long_pipeline_runs_once_and_a_half_close_arrives() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut client = site.connect();
    let is_over = AtomicBool::new(false);
    assert_eq!(client.ask("PING"), "PONG");
    let mut writer = Client::over(client.stream.try_clone().unwrap());
    let value = "v".repeat(100_000);
    std::thread::scope(|scope| {
        let sent = scope.spawn(|| {
            let batch = format!("*3\r\n$3\r\nSET\r\n$1\r\nv\r\n$100000\r\n{value}\r\n{}", "INCR n\r\n".repeat(50));
            let mut count = 0;
            while !is_over.load(Ordering::SeqCst) {
                writer.send_bytes(batch.as_bytes());
                count += 50;
                std::thread::sleep(Duration::from_millis(5));
            }
            writer.send("ECHO end").half_close();
            count
        });
        let received = scope.spawn(|| {
            let replies = std::iter::repeat_with(|| client.reply()).take_while(|reply| reply != "end");
            let counts = replies.filter(|reply| reply != "OK").zip(1_usize..);
            let count = counts.inspect(|(reply, count)| assert_eq!(*reply, count.to_string())).count();
            client.expect_eof();
            count
        });
        HOPS.into_iter().for_each(|next| site.move_to(next));
        is_over.store(true, Ordering::SeqCst);
        assert_eq!(sent.join().unwrap(), received.join().unwrap());
    });
}

/// The watch delays the handover by 3 s, by when the replies fill the sockets' buffers.
#[test]
fn a_pipeline_that_is_read_only_after_it_is_sent_survives_a_move() {
    let site = Site::new(ONE_SERVER, Member::port);
    site.route_to(1);
    let value = "v".repeat(100_000);
    assert_eq!(site.direct().ask(&format!("SET v {value}")), "OK");
    let mut clients = [30, 50, 70].map(|reads| (reads, site.connect()));
    clients.iter_mut().for_each(|(_, client)| assert_eq!(client.ask("WATCH w"), "OK"));
    site.leave_for(3);
    std::thread::sleep(Duration::from_millis(500));
    clients.iter_mut().for_each(|(reads, client)| _ = client.send_bytes(&b"GET v\r\n".repeat(*reads)));
    std::thread::sleep(Duration::from_secs(3));
    for (reads, client) in &mut clients {
        client.stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        (0..200).for_each(|_| _ = client.send(&format!("SET k {value}")));
        (0..*reads).for_each(|_| assert!(client.reply() == value));
        (0..200).for_each(|_| assert_eq!(client.reply(), "OK"));
    }
}

#[test]
fn a_request_that_fails_changes_nothing_that_a_move_would_show() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut admin = site.direct();
    assert_eq!(admin.ask("ACL SETUSER guest on >guest +acl|whoami +hello"), "OK");
    let [mut watcher, mut named] = [(); 2].map(|()| site.connect());
    assert!(ask_all(&mut watcher, "WATCH k|DISCARD").starts_with("OK|-ERR DISCARD without MULTI"));
    assert_eq!(named.ask("BLPOP nothing 0.01"), "nil");
    let hello = ["HELLO", "2", "AUTH", "guest", "guest", "SETNAME", "my app"].map(str::as_bytes);
    assert!(named.send_args(&hello).reply().starts_with("-ERR Client names"));
    assert_eq!(named.ask("ACL WHOAMI"), "default");
    site.move_to(3);
    assert_eq!(admin.ask("SET k theirs"), "OK");
    assert_eq!(ask_all(&mut watcher, "MULTI|SET k mine|EXEC"), "OK|QUEUED|nil");
    assert_eq!(named.ask("ACL WHOAMI"), "default");
}

#[test]
fn a_refused_transaction_stays_refused_when_its_connection_is_pinned() {
    let site = Site::new(ONE_SERVER, Member::port);
    site.route_to(1);
    let mut clients = [site.connect(), Client::connect(site.member(1).port())];
    for client in &mut clients {
        let replies = ask_all(client, "HELLO 3|CLIENT TRACKING ON|MULTI|SET a 1|SET a");
        assert!(replies.contains("|OK|OK|QUEUED|-ERR wrong number"), "{replies}");
    }
    site.cluster.hand_over(ShardId(0));
    site.move_to(4);
    for client in &mut clients {
        client.send("SET b 1").send("EXEC");
        let mut replies = std::iter::repeat_with(|| client.reply()).filter(|reply| reply != "[invalidate nil]");
        assert_eq!(replies.next().unwrap(), "QUEUED");
        assert!(replies.next().unwrap().starts_with("-EXECABORT"));
    }
    assert_eq!(site.direct().ask("MGET a b"), "[nil nil]");
}

#[test]
fn a_pinned_connection_keeps_what_its_transaction_has_set() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut clients = [site.connect(), Client::connect(site.member(3).port())];
    for client in &mut clients {
        let replies = ask_all(client, "HELLO 3|MULTI|SELECT 2|CLIENT SETNAME shop|SUBSCRIBE news|EXEC");
        assert!(replies.ends_with("|[OK OK [subscribe news 1]]"), "{replies}");
    }
    let mut unchanged = site.connect();
    assert_eq!(ask_all(&mut unchanged, "WATCH k|MULTI|SELECT 2|DISCARD"), "OK|OK|QUEUED|OK");
    site.cluster.hand_over(ShardId(0));
    site.move_to(4);
    assert_eq!([unchanged.ask("SET k 1"), site.direct().ask("GET k")], ["OK", "1"]);
    for client in &mut clients {
        let info = client.ask("CLIENT INFO");
        assert!([" name=shop ", " db=2 ", " sub=1 "].iter().all(|field| info.contains(field)), "{info}");
    }
}

#[test]
fn subscribers_get_each_keyspace_notification_once_while_the_primary_changes() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut writer = site.direct();
    assert_eq!(writer.ask("CONFIG SET notify-keyspace-events E$"), "OK");
    let has_setting =
        |member: &Member| Client::connect(member.port()).ask("CONFIG GET notify-keyspace-events").contains('$');
    until("the setting is known", || site.cluster.members.iter().all(has_setting));
    let mut subscribers =
        [site.connect(), Client::connect(site.member(1).port()), Client::connect(site.member(3).port())];
    for (subscriber, request) in subscribers.iter_mut().zip(["SUBSCRIBE", "PSUBSCRIBE", "SUBSCRIBE"]) {
        assert!(ask_all(subscriber, &format!("HELLO 3|{request} __keyevent@0__:set")).ends_with(" 1]"));
        // A blocked subscriber reaches the next primary later.
        subscriber.send("BLPOP nothing 0");
    }
    let count = std::thread::scope(|scope| {
        let handovers = scope.spawn(|| site.cluster.hand_over(ShardId(0)));
        let numbers = (0..).take_while(|number| *number < 100 || !handovers.is_finished());
        numbers.inspect(|number| assert_eq!(writer.ask(&format!("SET {number} 1")), "OK")).count()
    });
    assert_eq!(writer.ask("SET last 1"), "OK");
    for (index, subscriber) in subscribers.iter_mut().enumerate() {
        let key = || subscriber.reply().rsplit([' ', ']']).nth(1).unwrap().parse::<usize>().ok();
        let mut times = vec![0; count];
        std::iter::from_fn(key).for_each(|key| times[key] += 1);
        let wrong: Vec<_> = times.into_iter().enumerate().filter(|(_, times)| *times != 1).collect();
        assert_eq!(wrong, [], "how often subscriber {index} has heard of these of {count} keys");
        subscriber.expect_silence();
    }
}

#[test]
fn blocked_commands_move_with_their_position_and_their_remaining_time() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut direct = site.direct();
    let [mut worker, mut reader, mut patient] = [(); 3].map(|()| site.connect());
    let began = Instant::now();
    patient.send("BLPOP never 3");
    for next in HOPS {
        worker.send("BRPOP jobs 0").send("ECHO next");
        reader.send("XREAD BLOCK 0 STREAMS events $");
        worker.expect_silence();
        until("the reader waits", || direct.ask("CLIENT LIST").contains("cmd=xread"));
        reader.expect_silence();
        site.move_to(next);
        assert_eq!(ask_all(&mut direct, &format!("XADD events {next}-0 a b|LPUSH jobs {next}")), format!("{next}-0|1"));
        assert_eq!([worker.reply(), worker.reply()], [format!("[jobs {next}]"), "next".to_owned()]);
        assert_eq!(reader.reply(), format!("[[events [[{next}-0 [a b]]]]]"));
    }
    assert_eq!(patient.reply(), "nil");
    assert!(began.elapsed() >= Duration::from_secs(3));
}

#[test]
fn subscribers_get_each_message_once_and_in_order() {
    for shape in [ONE_SERVER, Shape { shards: 2, members: 2, cluster_mode: true, ..ONE_SERVER }] {
        let site = Site::new(shape, Member::port);
        let mut publisher = site.direct();
        let is_over = AtomicBool::new(false);
        let mut subscribers = ["SUBSCRIBE news", "PSUBSCRIBE n*", "SSUBSCRIBE news"].map(|request| {
            let mut subscriber = site.connect();
            assert!(subscriber.ask(request).ends_with(" 1]"));
            subscriber
        });
        let count = std::thread::scope(|scope| {
            let published = scope.spawn(|| {
                let numbers = (0..).take_while(|_| !is_over.load(Ordering::SeqCst));
                // Each text is published twice, so that equal messages meet at a move.
                let publish =
                    |number: u32| ask_all(&mut publisher, &format!("PUBLISH news {0}|SPUBLISH news {0}", number / 2));
                numbers.inspect(|_| std::thread::sleep(Duration::from_millis(1))).map(publish).count()
            });
            HOPS.into_iter().for_each(|next| site.move_to(next));
            until("the former members are done", || site.member(3).shared().connections().with_sidecar == 0);
            is_over.store(true, Ordering::SeqCst);
            published.join().unwrap()
        });
        for subscriber in &mut subscribers {
            for number in 0..count {
                let message = subscriber.reply();
                assert!(message.ends_with(&format!(" news {}]", number / 2)), "{message} is not number {number}");
            }
            assert_eq!(subscriber.ask("PING"), "[pong ]");
        }
    }
}

#[test]
fn a_watch_or_a_tracked_key_is_never_silently_lost() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut watcher = site.connect();
    let mut tracker = site.connect();
    assert!(ask_all(&mut tracker, "HELLO 3|CLIENT TRACKING ON").ends_with("|OK"));
    for next in HOPS {
        assert_eq!([watcher.ask("WATCH k"), tracker.ask("EXISTS t")], ["OK", "0"]);
        site.move_to(next);
        assert_eq!(ask_all(&mut watcher, "MULTI|SET k 1|EXEC"), "OK|QUEUED|nil");
        assert_eq!([tracker.reply(), tracker.ask("EXISTS t")], ["[invalidate nil]", "0"]);
        assert_eq!(ask_all(&mut site.direct(), "SET t 1|DEL t"), "OK|1");
        assert_eq!(tracker.reply(), "[invalidate [t]]");
    }
}

#[test]
fn a_client_of_several_shards_can_block_after_it_has_lost_a_watch() {
    let site = Site::new(TWO_SHARDS, Member::port);
    let mut client = site.connect();
    assert_eq!(client.ask("WATCH a"), "OK");
    site.move_to(1);
    assert_eq!(ask_all(&mut client, "BLPOP a 0.01|BLPOP b 0.01|MULTI|SET a 1|EXEC"), "nil|nil|OK|QUEUED|nil");
}

#[test]
fn wait_covers_the_writes_before_a_move() {
    let site = Site::new(TWO_SHARDS, Member::port);
    let configure = |ring: &Ring| Command::Configure {
        if_version: ring.settings_version,
        settings: Settings { acks: Acks::Primary, ..ring.settings.clone() },
    };
    site.cluster.propose_until("new settings", |ring| ring.settings.acks == Acks::Primary, configure);
    let mut client = site.connect();
    assert_eq!(ask_all(&mut client, "SET a 1|SET b 2"), "OK|OK");
    site.move_to(1);
    assert!(client.ask("WAIT 1 0").starts_with("-ERR"), "these writes span shards");
}

#[test]
fn a_memcached_client_moves_in_the_middle_of_a_value() {
    let site = Site::new(ONE_SERVER, |member| member.serving().memcached_port().unwrap());
    let mut client = Memcached::connect(site.sidecar.port);
    assert_eq!(client.ask("set n 0 0 1|0"), "STORED");
    for (count, next) in (1..).zip(HOPS) {
        client.send("set k 0 0 4|a");
        site.move_to(next);
        assert_eq!(client.ask("b|incr n 1|get k"), format!("STORED|{count}|VALUE k 0 4|a|b|END"));
    }
}

#[test]
fn a_retired_member_is_needed_until_its_idle_connections_have_moved() {
    let site = Site::new(ONE_SERVER, Member::port);
    site.cluster.until("three voters", |ring| ring.voters.len() == 3);
    let ring = site.cluster.ring();
    let is_free = |id: &u32| ring.members[&MemberId(*id)].voter().is_none_or(|voter| !ring.voters.contains(&voter));
    let id = (2..=4).find(is_free).unwrap();
    site.route_to(id);
    let mut client = site.connect();
    let member = MemberId(id);
    assert_eq!(client.ask("PING"), "PONG");
    let retire = |ring: &Ring| Command::Retire { member, if_version: ring.members[&member].version };
    site.cluster.propose_until("a retirement", |ring| !ring.members[&member].is_active(), retire);
    client.expect_silence();
    until("it is needed", || ClientStats::last_use_ms(site.member(id).shared()) == Some(0));
    site.route_to(1);
    until("it is no longer needed", || ClientStats::last_use_ms(site.member(id).shared()) != Some(0));
    assert_eq!(client.ask("PING"), "PONG");
}

#[test]
fn a_cluster_client_sees_one_node_at_a_sidecar_with_one_address() {
    let site = Site::new(SHAPE, Member::port);
    let mut client = site.connect();
    let port = site.sidecar.port;
    assert!(client.ask("CLUSTER SLOTS").starts_with(&format!("[[0 16383 [127.0.0.1 {port} ")));
    let nodes = client.ask("CLUSTER NODES");
    assert!(nodes.lines().count() == 1 && nodes.contains(&format!(" 127.0.0.1:{port}@")), "{nodes}");
    assert_eq!(ask_all(&mut client, "SET a 1|SET b 2|MGET a b|DBSIZE"), "OK|OK|[1 2]|2");
}

#[test]
fn a_transaction_that_selects_a_database_survives_a_handover_at_any_moment() {
    for shape in [ONE_SERVER, TWO_SHARDS] {
        let site = Site::new(shape, Member::port);
        for member in (1..=4).cycle().take(20) {
            site.route_to(member);
            std::thread::scope(|scope| {
                let handover = scope.spawn(|| site.cluster.hand_over(ShardId(0)));
                while !handover.is_finished() {
                    let mut client = site.connect();
                    assert_eq!(client.ask("MULTI"), "OK");
                    client.send_bytes(b"SELECT 2\r\nEXEC\r\nINCR b\r\nDEL b\r\n");
                    assert_eq!([(); 4].map(|()| client.reply()), ["QUEUED", "[OK]", "1", "1"]);
                }
            });
        }
    }
}

#[test]
fn a_subscriber_that_is_far_behind_gets_each_message_once() {
    let site = Site::new(ONE_SERVER, Member::port);
    let mut publisher = site.direct();
    let mut subscribers = [site.connect(), Client::connect(site.member(3).port())];
    subscribers.iter_mut().for_each(|it| assert_eq!(it.ask("SUBSCRIBE news"), "[subscribe news 1]"));
    let mut publish = |numbers: std::ops::Range<usize>| {
        numbers.for_each(|number| drop(publisher.ask(&format!("PUBLISH news {number:03}{}", "x".repeat(100_000)))));
    };
    publish(0..150);
    site.cluster.hand_over(ShardId(0));
    site.leave_for(4);
    publish(150..170);
    // This outlasts the time for which a subscriber hears from two members.
    std::thread::sleep(Duration::from_millis(2_500));
    for subscriber in &mut subscribers {
        (0..170).for_each(|number| assert_eq!(subscriber.reply()[..17], format!("[message news {number:03}")));
        subscriber.expect_silence();
    }
}

#[test]
fn a_pinned_connection_that_watches_is_closed_after_input_that_cannot_be_forwarded() {
    let site = Site::new(ONE_SERVER, Member::port);
    for input in ["*x\r\n", "SESSIONSTATE\r\n"] {
        let mut client = Client::connect(site.member(2).port());
        assert_eq!(client.ask("WATCH k"), "OK");
        client.send_bytes(input.as_bytes()).expect_closed();
    }
}
