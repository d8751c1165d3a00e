//! Tests that with cluster mode off the members act as one server: every member answers a request as the primary would.

use std::time::Duration;

use ringmaster_node::bus::{Bus, Message, Scope};
use ringmaster_node::serve::Services;
use ringmaster_ring::{MemberId, ShardId, SlotRange};

use super::forwarding::Pair;
use super::harness::{Client, Node, until, with_secrets};

/// Two members. The first one is the primary.
fn pair() -> Pair {
    pair_with(with_secrets)
}

fn pair_with(services: impl Fn() -> Services) -> Pair {
    let mut pair = Pair::with_services(services, |_| {});
    pair.publish_ring(|ring| {
        // The harness's second shard is not running, and requests to all members would wait for it.
        ring.members.remove(&MemberId(3));
        ring.shards.remove(&ShardId(1));
        ring.shards.values_mut().for_each(|shard| shard.slots = vec![SlotRange::ALL]);
    });
    pair
}

fn resp3(node: &Node) -> Client {
    let mut client = node.connect();
    assert!(client.ask("HELLO 3").contains("proto 3"));
    client
}

#[test]
fn every_member_calls_itself_the_master_and_describes_the_primary() {
    let pair = pair();
    assert_eq!(pair.first.connect().ask("SET a 1"), "OK");
    assert_eq!(pair.first.connect().ask("CONFIG SET slowlog-log-slower-than 7777777"), "OK");
    for node in [&pair.first, &pair.second] {
        let mut client = node.connect();
        let hello = client.ask("HELLO 2 SETNAME shop");
        assert!(hello.contains("role master"), "{hello}");
        let id = client.ask("CLIENT ID");
        assert!(hello.contains(&format!(" id {id} ")), "{hello}, and then {id}");
        assert_eq!(client.ask("CLIENT GETNAME"), "shop");
        assert!(client.ask("ROLE").starts_with("[master "));
        let info = client.ask("INFO");
        for line in ["role:master", "db0:keys=1,expires=0"] {
            assert!(info.contains(line), "no {line} in {info}");
        }
        assert!(client.ask("CONFIG GET slowlog-log-slower-than").ends_with(" 7777777]"));
        assert_eq!(client.ask("SLOWLOG RESET"), "OK");
        assert_eq!(client.ask("SLOWLOG LEN"), "0");
    }
    // Commands that only set connection state are not forwarded to the primary.
    let before = pair.second.shared.stats.totals().forwarded;
    let mut client = pair.second.connect();
    for line in ["CLIENT SETNAME shop", "CLIENT SETINFO lib-name x", "SELECT 3"] {
        assert_eq!(client.ask(line), "OK");
    }
    assert_eq!(client.ask("PING"), "PONG");
    assert_eq!(pair.second.shared.stats.totals().forwarded, before);
    assert!(client.ask("CLIENT INFO").contains("name=shop") && client.ask("CLIENT INFO").contains("db=3"));
}

#[test]
fn a_failing_hello_is_answered_without_forwarding() {
    let pair = pair();
    for node in [&pair.first, &pair.second] {
        node.shared.acl.set_passwords(["secret"]);
    }
    let mut client = pair.second.connect();
    assert!(client.ask("HELLO 3").starts_with("-NOAUTH"));
    assert!(client.ask("HELLO 3 AUTH default wrong").starts_with("-WRONGPASS"));
    assert!(client.ask("INFO").starts_with("-NOAUTH"));
    assert_eq!(pair.second.shared.stats.totals().forwarded, 0, "no client has logged in");
    assert!(client.ask("HELLO 3 AUTH default secret").contains("role master"));
    assert_eq!(client.ask("GET a"), "nil");
}

#[test]
fn clients_are_listed_and_closed_through_any_member() {
    let pair = pair();
    let mut one = pair.first.connect();
    let mut other = pair.second.connect();
    let mut admin = pair.second.connect();
    one.ask("CLIENT SETNAME one");
    other.ask("CLIENT SETNAME other");
    let ids = [one.ask("CLIENT ID"), other.ask("CLIENT ID")];
    let list = admin.ask("CLIENT LIST");
    assert!(list.contains("name=one") && list.contains("name=other"), "{list}");
    let addr = other.stream.local_addr().unwrap();
    assert!(list.contains(&format!("addr={addr} ")), "its own address, not that of the member in between: {list}");
    for (id, mut client) in ids.into_iter().zip([one, other]) {
        assert_eq!(admin.ask(&format!("CLIENT KILL ID {id}")), "1");
        client.expect_closed();
    }
    assert_eq!(admin.ask("PING"), "PONG");
    // A client may kill its own connection, and still gets the reply.
    let id = admin.ask("CLIENT ID");
    assert_eq!(admin.ask(&format!("CLIENT KILL ID {id} SKIPME no")), "1");
    admin.expect_closed();
    let mut client = pair.second.connect();
    assert_eq!((client.ask("GET a"), client.ask("QUIT")), ("nil".into(), "OK".into()));
    client.expect_closed();
}

#[test]
fn subscribers_at_any_member_get_messages_and_are_counted() {
    let pair = pair();
    let mut listeners = [pair.first.connect(), pair.second.connect(), resp3(&pair.second)];
    for listener in &mut listeners {
        assert_eq!(listener.send("SUBSCRIBE news other").reply(), "[subscribe news 1]");
        assert_eq!(listener.reply(), "[subscribe other 2]");
        assert_eq!(listener.ask("PSUBSCRIBE n*"), "[psubscribe n* 3]");
        assert_eq!(listener.ask("UNSUBSCRIBE other"), "[unsubscribe other 2]");
    }
    for node in [&pair.first, &pair.second] {
        let mut client = node.connect();
        assert_eq!(client.ask("PUBSUB NUMSUB news other"), "[news 3 other 0]");
        assert_eq!(client.ask("PUBSUB NUMPAT"), "1");
        assert_eq!(client.ask("PUBLISH news hello"), "6");
        for listener in &mut listeners {
            assert_eq!(listener.reply(), "[message news hello]");
            assert_eq!(listener.reply(), "[pmessage n* news hello]");
        }
    }
    assert!(listeners[1].ask("GET a").starts_with("-ERR Can't execute 'get'"));
    assert_eq!(listeners[1].ask("PING"), "[pong ]");
    assert_eq!(listeners[2].ask("GET a"), "nil", "RESP3 tells messages from replies");
}

#[test]
fn a_subscriber_gets_every_message_once_while_the_primary_changes() {
    let mut pair = pair();
    let mut listeners = [pair.first.connect(), pair.second.connect(), resp3(&pair.first), resp3(&pair.second)];
    for listener in &mut listeners {
        assert_eq!(listener.ask("SUBSCRIBE news"), "[subscribe news 1]");
    }
    // Deliver to both members, as the message bus between them would.
    let publish = |pair: &Pair, text: &str| {
        let message = Message::new(Scope::Ring, b"news", text.as_bytes());
        pair.first.shared.deliver(&message);
        pair.second.shared.deliver(&message);
    };
    publish(&pair, "before");
    pair.hand_over();
    let mut client = pair.first.connect();
    let mut texts = vec!["before".to_owned()];
    for n in 0..50 {
        texts.push(format!("during {n}"));
        publish(&pair, texts.last().unwrap());
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(client.ask("PUBSUB NUMSUB news"), "[news 4]", "all are connected to the next primary");
    for listener in &mut listeners {
        for text in &texts {
            assert_eq!(listener.reply(), format!("[message news {text}]"));
        }
        listener.expect_silence();
    }
    assert_eq!(client.ask("PUBLISH news after"), "4");
    for listener in &mut listeners {
        assert_eq!(listener.reply(), "[message news after]");
    }
}

#[test]
fn a_message_that_reaches_the_next_primary_late_is_not_repeated() {
    let (bus, mut outgoing) = Bus::new();
    let mut pair = pair_with(|| Services { bus: Some(bus.clone()), ..with_secrets() });
    let mut listeners = [pair.first.connect(), pair.second.connect()];
    for listener in &mut listeners {
        assert_eq!(listener.ask("SUBSCRIBE news"), "[subscribe news 1]");
    }
    let mut client = pair.first.connect();
    assert_eq!(client.ask("PUBLISH news before"), "2");
    for listener in &mut listeners {
        assert_eq!(listener.reply(), "[message news before]");
    }
    pair.hand_over();
    until("both have subscribed at the next primary", || client.ask("PUBSUB NUMSUB news") == "[news 2]");
    pair.second.shared.deliver(&outgoing.queued.blocking_recv().unwrap());
    assert_eq!(client.ask("PUBLISH news after"), "2");
    for listener in &mut listeners {
        assert_eq!(listener.reply(), "[message news after]");
    }
}

#[test]
fn tracking_clients_at_any_member_get_invalidations() {
    let mut pair = pair();
    let mut cache = resp3(&pair.second);
    let mut old = pair.second.connect();
    let mut listener = pair.second.connect();
    assert_eq!(cache.ask("CLIENT TRACKING ON BCAST PREFIX a"), "OK");
    let id = listener.ask("CLIENT ID");
    assert_eq!(listener.ask("SUBSCRIBE __redis__:invalidate"), "[subscribe __redis__:invalidate 1]");
    assert_eq!(old.ask(&format!("CLIENT TRACKING ON REDIRECT {id}")), "OK");
    assert_eq!((old.ask("CLIENT GETREDIR"), old.ask("GET a")), (id, "nil".into()));
    assert_eq!(pair.first.connect().ask("SET a 1"), "OK");
    assert_eq!(listener.reply(), "[message __redis__:invalidate [a]]");
    assert_eq!(cache.reply(), "[invalidate [a]]");
    pair.hand_over();
    assert_eq!(cache.reply(), "[invalidate nil]", "invalidations may have been missed");
    until("the next primary tracks the client", || {
        let listed = pair.second.connect().ask("INFO clients");
        listed.contains("tracking_clients:1")
    });
    assert_eq!(pair.first.connect().ask("SET a 2"), "OK");
    let mut push = cache.reply();
    while push == "[invalidate nil]" {
        push = cache.reply();
    }
    assert_eq!(push, "[invalidate [a]]");
    // The new primary may not know the target of its REDIRECT yet, so this client has to reconnect.
    old.expect_closed();
}

#[test]
fn keyspace_notifications_arrive_through_any_member() {
    let mut pair = pair();
    assert_eq!(pair.second.connect().ask("CONFIG SET notify-keyspace-events KEA"), "OK");
    let mut listeners = [pair.first.connect(), pair.second.connect()];
    for listener in &mut listeners {
        assert_eq!(listener.ask("PSUBSCRIBE __keyevent@0__:*"), "[psubscribe __keyevent@0__:* 1]");
    }
    assert_eq!(pair.second.connect().ask("SET a 1"), "OK");
    for listener in &mut listeners {
        assert_eq!(listener.reply(), "[pmessage __keyevent@0__:* __keyevent@0__:set a]");
    }
    pair.hand_over();
    until("both listen to the next primary", || {
        pair.second.connect().ask("CLIENT LIST TYPE pubsub").lines().count() == 2
    });
}

#[test]
fn connection_state_carries_over_to_the_next_primary() {
    let mut pair = pair();
    let mut here = pair.first.connect();
    let mut there = pair.second.connect();
    for client in [&mut here, &mut there] {
        assert_eq!(client.ask("GET a"), "nil");
        assert_eq!(client.ask("CLIENT SETNAME shop"), "OK");
        assert_eq!(client.ask("CLIENT SETINFO lib-name redis-py"), "OK");
        assert_eq!(client.ask("SELECT 7"), "OK");
    }
    pair.hand_over();
    for client in [&mut here, &mut there] {
        let info = client.ask("CLIENT INFO");
        assert!(["name=shop", "lib-name=redis-py", "db=7"].iter().all(|part| info.contains(part)), "{info}");
        assert_eq!(client.ask("RESET"), "RESET");
        assert_eq!(client.ask("CLIENT GETNAME"), "nil");
    }
}

#[test]
fn logged_in_clients_survive_a_handover_after_a_password_change() {
    let mut pair = pair();
    let passwords = |pair: &Pair, password: &str| {
        for node in [&pair.first, &pair.second] {
            node.shared.acl.set_passwords([password]);
        }
    };
    passwords(&pair, "old");
    let mut here = pair.first.connect();
    let mut there = pair.second.connect();
    let mut logged_out = pair.second.connect();
    for client in [&mut here, &mut there] {
        assert_eq!(client.ask("AUTH old"), "OK");
        assert_eq!(client.ask("GET a"), "nil");
    }
    assert_eq!((logged_out.ask("AUTH old"), logged_out.ask("GET a")), ("OK".into(), "nil".into()));
    assert_eq!(logged_out.ask("RESET"), "RESET");
    passwords(&pair, "new");
    pair.hand_over();
    for client in [&mut here, &mut there] {
        assert_eq!(client.ask("GET a"), "nil");
    }
    assert!(logged_out.ask("GET a").starts_with("-NOAUTH"), "it had logged out");
    // A client that is not a member cannot use CLIENT FORWARDED to act as a user.
    let mut stranger = pair.second.connect();
    for words in ["CLIENT FORWARDED", "CLIENT FORWARDED MARKED", "CLIENT FORWARDED MARKED default 127.0.0.1:1 00"] {
        assert!(stranger.ask(words).starts_with("-NOAUTH"), "{words}");
    }
}

/// A value that is too large for the socket buffers.
const LARGE_BYTES: usize = 24 << 20;

#[test]
fn messages_are_not_interleaved_with_a_reply_while_the_primary_changes() {
    let mut pair = pair();
    let mut client = resp3(&pair.first);
    assert_eq!(client.ask("SUBSCRIBE news"), "[subscribe news 1]");
    let value = "v".repeat(LARGE_BYTES);
    pair.second.execute(&[b"SET".to_vec(), b"large".to_vec(), value.clone().into_bytes()]);
    pair.hand_over();
    assert_eq!(client.ask("GET small"), "nil");
    client.send("GET large");
    // The client has received part of the reply, and stops reading.
    assert_eq!(client.stream.peek(&mut [0]).unwrap(), 1);
    let deliver = |node: &Node, text: &str| {
        node.shared.deliver(&Message::new(Scope::Ring, b"news", text.as_bytes()));
    };
    deliver(&pair.first, "amid");
    std::thread::sleep(Duration::from_millis(50));
    assert!(client.reply() == value, "the value is whole");
    deliver(&pair.second, "behind");
    let mut message = client.reply();
    if message == "[message news amid]" {
        message = client.reply();
    }
    assert_eq!(message, "[message news behind]");
}

#[test]
fn no_message_comes_after_the_end_of_its_subscription() {
    let mut pair = pair();
    let mut clients = [pair.first.connect(), pair.second.connect()];
    for client in &mut clients {
        assert_eq!(client.ask("SUBSCRIBE news"), "[subscribe news 1]");
        assert_eq!(client.ask("PSUBSCRIBE n*"), "[psubscribe n* 2]");
    }
    pair.hand_over();
    until("the next primary knows them", || pair.second.connect().ask("PUBSUB NUMSUB news") == "[news 2]");
    let deliver = |node: &Node, text: &str| {
        node.shared.deliver(&Message::new(Scope::Ring, b"news", text.as_bytes()));
    };
    // This message is buffered until the member stops relaying the former primary's messages, and would then reach the
    // client.
    deliver(&pair.second, "early");
    std::thread::sleep(Duration::from_millis(20));
    for client in &mut clients {
        client.send("UNSUBSCRIBE news").send("PUNSUBSCRIBE n*");
        while client.reply() != "[punsubscribe n* 0]" {}
    }
    deliver(&pair.first, "late");
    std::thread::sleep(Duration::from_millis(1_100));
    for client in &mut clients {
        assert_eq!(client.ask("GET a"), "nil");
    }
}

#[test]
fn a_user_who_may_not_name_connections_is_served_through_any_member() {
    let mut pair = pair();
    assert_eq!(pair.first.connect().ask("ACL SETUSER ann on >pw ~shop:* +@read +@write"), "OK");
    assert_eq!(pair.second.connect().ask("ACL SETUSER ann on >pw ~shop:* +@read +@write"), "OK");
    let mut clients = [pair.first.connect(), pair.second.connect(), pair.second.connect()];
    for (client, version) in clients.iter_mut().zip([2, 2, 3]) {
        let hello = client.ask(&format!("HELLO {version} AUTH ann pw SETNAME till"));
        assert!(hello.contains(&format!("proto {version}")), "{hello}");
        assert_eq!(client.ask("GET shop:a"), "nil");
    }
    pair.hand_over();
    for client in &mut clients {
        assert_eq!(client.ask("GET shop:a"), "nil");
    }
    let listed = pair.second.connect().ask("CLIENT LIST");
    for client in &clients {
        let addr = format!(" addr={} ", client.stream.local_addr().unwrap());
        let info = listed.lines().find(|line| line.contains(&addr)).unwrap();
        assert!(info.contains(" name=till "), "{info}");
    }
}

#[test]
fn each_write_that_waits_at_a_replica_counts_as_one_blocked_client() {
    let pair = pair();
    let [primary, replica] = [&pair.first, &pair.second];
    assert_eq!(primary.connect().ask("CLIENT PAUSE 60000 WRITE"), "OK");
    let mut waiting = ["SET a 1", "SET b 1", "BLPOP jobs 0"].map(|request| (replica.connect(), request));
    waiting.iter_mut().for_each(|(client, request)| client.send(request).expect_silence());
    for node in [primary, replica] {
        until("three blocked clients", || node.connect().ask("INFO clients").contains("blocked_clients:3"));
    }
}
