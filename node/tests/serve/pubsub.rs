//! Tests pub/sub over sockets.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringmaster_node::bus::{Message, Scope};
use ringmaster_replica::Phase;

use super::harness::Node;

#[test]
fn a_message_reaches_channels_and_patterns_in_either_protocol() {
    let node = Node::primary();
    let mut resp2 = node.connect();
    let mut resp3 = node.connect();
    let mut publisher = node.connect();
    assert_eq!(resp2.ask("SUBSCRIBE news other"), "[subscribe news 1]");
    assert_eq!(resp2.reply(), "[subscribe other 2]");
    assert!(resp3.ask("HELLO 3").contains("proto 3"));
    assert_eq!(resp3.ask("PSUBSCRIBE n?ws N*"), "[psubscribe n?ws 1]");
    assert_eq!(resp3.reply(), "[psubscribe N* 2]");
    assert_eq!(publisher.ask("PUBLISH news hello"), "2", "case counts in patterns");
    assert_eq!(resp2.reply(), "[message news hello]");
    assert_eq!(resp3.reply(), "[pmessage n?ws news hello]");
    assert_eq!(publisher.ask("PUBLISH nobody hello"), "0");
    assert_eq!(publisher.ask("PUBSUB CHANNELS"), "[news other]");
    assert_eq!(publisher.ask("PUBSUB CHANNELS o*"), "[other]");
    assert_eq!(publisher.ask("PUBSUB NUMSUB news none"), "[news 1 none 0]");
    assert_eq!(publisher.ask("PUBSUB NUMPAT"), "2");
    let list = publisher.ask("CLIENT LIST");
    assert!(list.contains("flags=P") && list.contains("sub=2 psub=0") && list.contains("sub=0 psub=2"), "{list}");
}

#[test]
fn a_resp2_subscriber_is_limited_to_pubsub_commands_and_a_resp3_subscriber_is_not() {
    let node = Node::primary();
    let mut resp2 = node.connect();
    let mut resp3 = node.connect();
    assert_eq!(resp2.ask("SUBSCRIBE a"), "[subscribe a 1]");
    assert_eq!(
        resp2.ask("GET b"),
        "-ERR Can't execute 'get': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
    );
    assert_eq!(resp2.ask("PING"), "[pong ]");
    assert_eq!(resp2.ask("PING x"), "[pong x]");
    assert_eq!(resp2.ask("UNSUBSCRIBE"), "[unsubscribe a 0]");
    assert_eq!(resp2.ask("UNSUBSCRIBE"), "[unsubscribe nil 0]");
    assert_eq!(resp2.ask("PING"), "PONG");
    resp3.ask("HELLO 3");
    assert_eq!(resp3.ask("SUBSCRIBE a"), "[subscribe a 1]");
    assert_eq!(resp3.ask("SET b 1"), "OK");
    assert_eq!(resp3.ask("PUBLISH a x"), "1");
    assert_eq!(resp3.reply(), "[message a x]", "its own message follows the reply");
    assert_eq!(resp3.ask("RESET"), "RESET");
    assert_eq!(resp2.ask("PUBLISH a x"), "0");
}

#[test]
fn subscriptions_end_with_their_connection() {
    let node = Node::primary();
    let mut subscriber = node.connect();
    subscriber.ask("SUBSCRIBE a");
    drop(subscriber);
    node.wait_for_clients(0);
    assert_eq!(node.connect().ask("PUBSUB CHANNELS"), "[]");
}

#[test]
fn a_transaction_publishes_when_it_is_executed() {
    let node = Node::primary();
    let mut subscriber = node.connect();
    let mut publisher = node.connect();
    subscriber.ask("SUBSCRIBE a");
    for (line, reply) in [("MULTI", "OK"), ("SET b 1", "QUEUED"), ("PUBLISH a x", "QUEUED")] {
        assert_eq!(publisher.ask(line), reply);
    }
    subscriber.expect_silence();
    assert_eq!(publisher.ask("EXEC"), "[OK 1]");
    assert_eq!(subscriber.reply(), "[message a x]");
    subscriber.ask("SSUBSCRIBE b");
    for line in ["MULTI", "SPUBLISH b x"] {
        publisher.ask(line);
    }
    subscriber.expect_silence();
    assert_eq!(publisher.ask("EXEC"), "[1]");
    assert_eq!(subscriber.reply(), "[smessage b x]");
    publisher.ask("WATCH b");
    node.connect().ask("SET b 2");
    for line in ["MULTI", "PUBLISH a y", "SET b 3"] {
        publisher.ask(line);
    }
    assert_eq!(publisher.ask("EXEC"), "nil");
    subscriber.expect_silence();
}

#[test]
fn shard_channels_are_served_by_the_owner_of_their_slot() {
    let mut node = Node::primary();
    let mut subscriber = node.connect();
    let mut publisher = node.connect();
    assert_eq!(subscriber.ask("SSUBSCRIBE b {b}2"), "[ssubscribe b 1]");
    assert_eq!(subscriber.reply(), "[ssubscribe {b}2 2]");
    assert_eq!(publisher.ask("SPUBLISH b x"), "1");
    assert_eq!(subscriber.reply(), "[smessage b x]");
    assert_eq!(publisher.ask("PUBLISH b x"), "0", "another name space");
    assert_eq!(publisher.ask("PUBSUB SHARDCHANNELS"), "[b {b}2]");
    assert!(publisher.ask("SSUBSCRIBE foo").starts_with("-MOVED 12182 "));
    assert!(publisher.ask("SPUBLISH foo x").starts_with("-MOVED 12182 "));
    assert!(publisher.ask("SSUBSCRIBE b c").starts_with("-CROSSSLOT"));
    assert_eq!(subscriber.ask("SUNSUBSCRIBE {b}2"), "[sunsubscribe {b}2 1]");
    // Move all slots to the other shard.
    node.publish_ring(|ring| {
        let mine = std::mem::take(&mut ring.shards.get_mut(&ringmaster_ring::ShardId(0)).unwrap().slots);
        ring.shards.get_mut(&ringmaster_ring::ShardId(1)).unwrap().slots.extend(mine);
    });
    node.publish(|state| state.epoch = state.epoch.next());
    assert_eq!(subscriber.reply(), "[sunsubscribe b 0]");
}

#[test]
fn subscribers_of_a_retired_member_get_all_messages_until_it_exits() {
    let mut node = Node::primary();
    let mut subscriber = node.connect();
    let mut late = node.connect();
    subscriber.ask("SUBSCRIBE a");
    subscriber.ask("SSUBSCRIBE b");
    node.hand_over_in_ring();
    node.publish(|state| state.phase = Phase::Frozen);
    node.retire_me();
    // A new subscription is still accepted, because this may be the only member that the client knows.
    assert_eq!(late.ask("SUBSCRIBE a"), "[subscribe a 1]");
    assert_eq!(node.connect().ask("SSUBSCRIBE b"), "[ssubscribe b 1]");
    assert!(node.connect().ask("SSUBSCRIBE foo").starts_with("-MOVED 12182 "), "of another shard");
    subscriber.expect_silence();
    for (scope, channel) in [(Scope::Ring, "a"), (Scope::Shard, "b")] {
        node.shared.deliver(&Message::new(scope, channel.as_bytes(), b"x"));
    }
    assert_eq!((subscriber.reply(), subscriber.reply()), ("[message a x]".into(), "[smessage b x]".into()));
    assert_eq!(late.reply(), "[message a x]");
    node.handle.take().unwrap().shutdown();
    // The member closes without sending `unsubscribe`: clients would treat that as their own request, and would not
    // resubscribe elsewhere.
    subscriber.expect_eof();
    late.expect_eof();
}

#[test]
fn a_retired_member_redirects_its_subscribers_before_it_exits() {
    let mut node = Node::primary();
    let mut subscriber = node.connect();
    let mut other = node.connect();
    subscriber.ask("SUBSCRIBE foo");
    other.ask("CLIENT SETINFO lib-name node-redis");
    other.ask("SUBSCRIBE foo");
    node.hand_over_in_ring();
    node.publish(|state| state.phase = Phase::Frozen);
    node.retire_me();
    assert!(!node.shared.redirect_subscribers().is_zero());
    subscriber.expect_eof();
    for request in ["SUBSCRIBE foo", "PSUBSCRIBE foo"] {
        let mut again = node.connect();
        assert!(again.ask(request).starts_with("-MOVED 12182 "), "{request}");
        again.expect_eof();
    }
    assert!(node.connect().ask("CLUSTER NODES").contains("master"));
    assert_eq!(other.ask("SUBSCRIBE bar"), "[subscribe bar 2]", "node-redis needs no redirect");
}

#[test]
fn a_member_without_subscribers_waits_for_none() {
    let node = Node::primary();
    let mut client = node.connect();
    client.ask("PING");
    assert_eq!(node.shared.redirect_subscribers(), Duration::ZERO);
}

#[test]
fn a_subscriber_that_also_sends_requests_is_closed_only_in_a_pause() {
    // This is retried, because a busy machine may stall this thread, which counts as a pause.
    let works_without_a_pause = || {
        let mut node = Node::primary();
        let mut client = node.connect();
        client.ask("HELLO 3");
        let mut last_sent = Instant::now();
        client.ask("SUBSCRIBE __keyevent@0__:set");
        node.hand_over();
        client.stream.set_read_timeout(Some(super::harness::TIMEOUT)).unwrap();
        for _ in 0..100 {
            let sent = Instant::now();
            let mut reply = [0; 7];
            if client.stream.write_all(b"ECHO x\r\n").and_then(|()| client.stream.read_exact(&mut reply)).is_err() {
                assert!(last_sent.elapsed() >= Duration::from_millis(90), "it was sent away at work");
                return false;
            }
            assert_eq!(&reply, b"$1\r\nx\r\n");
            last_sent = sent;
            std::thread::sleep(Duration::from_millis(2));
        }
        client.expect_eof();
        true
    };
    assert!((0..20).any(|_| works_without_a_pause()));
}

#[test]
fn subscribers_of_the_booksleeve_channel_are_notified_of_role_changes() {
    let mut node = Node::primary();
    let mut listener = node.connect();
    let mut other = node.connect();
    listener.ask("SUBSCRIBE __Booksleeve_MasterChanged");
    other.ask("PSUBSCRIBE *");
    node.publish_ring(|_| {});
    listener.expect_silence();
    node.hand_over();
    let message = "[message __Booksleeve_MasterChanged *]";
    assert_eq!(listener.reply(), message);
    assert_eq!(listener.reply(), message, "repeated for clients that were already reading the roles");
    other.expect_silence();
}

#[test]
fn publishing_counts_as_use_of_the_member() {
    for request in ["PUBLISH b x", "SPUBLISH b x"] {
        let node = Node::primary();
        let mut publisher = node.connect();
        publisher.ask("PING");
        assert_eq!(node.shared.last_use_ms(), None);
        publisher.ask(request);
        assert!(node.shared.last_use_ms().is_some(), "{request}");
    }
}

#[test]
fn keyspace_subscribers_are_disconnected_after_a_handover() {
    let mut node = Node::primary();
    let mut listener = node.connect();
    let mut subscriber = node.connect();
    listener.ask("PSUBSCRIBE __keyevent@0__:*");
    subscriber.ask("SUBSCRIBE a");
    node.hand_over();
    listener.expect_eof();
    subscriber.expect_silence();
    // A client that subscribes at a replica is assumed to do so on purpose, and stays connected.
    let mut listener = node.connect();
    listener.ask("PSUBSCRIBE __keyevent@0__:*");
    listener.expect_silence();
}

#[test]
fn client_reply_skip_does_not_drop_push_messages() {
    let node = Node::primary();
    let mut client = node.connect();
    client.ask("HELLO 3");
    client.ask("SUBSCRIBE a");
    client.send("CLIENT REPLY SKIP").send("PUBLISH a x");
    assert_eq!(client.reply(), "[message a x]");
    assert_eq!(client.ask("CLIENT TRACKING ON"), "OK");
    assert_eq!(client.ask("GET b"), "nil");
    client.send_bytes(b"SET b 1\r\nCLIENT REPLY SKIP\r\nPUBLISH c x\r\n");
    assert_eq!((client.reply(), client.reply()), ("OK".into(), "[invalidate [b]]".into()));
}

#[test]
fn messages_from_other_members_are_delivered() {
    let node = Node::primary();
    let mut subscriber = node.connect();
    subscriber.ask("SUBSCRIBE a");
    subscriber.ask("SSUBSCRIBE b");
    let shared = Arc::clone(&node.shared);
    for scope in [Scope::Ring, Scope::Shard] {
        for channel in ["a", "b"] {
            shared.deliver(&Message::new(scope, channel.as_bytes(), b"x"));
        }
    }
    assert_eq!((subscriber.reply(), subscriber.reply()), ("[message a x]".into(), "[smessage b x]".into()));
    subscriber.expect_silence();
}

#[test]
fn a_subscriber_that_does_not_read_is_closed_and_others_get_everything() {
    let node = Node::with(|config| config.limits.messages.hard_bytes = 1 << 20);
    let mut slow = node.connect();
    let mut publisher = node.connect();
    slow.ask("SUBSCRIBE a");
    let payload = vec![b'x'; 100_000];
    let mut reached = String::new();
    for _ in 0..2_000 {
        reached = publisher.send_args(&[b"PUBLISH", b"a", &payload]).reply();
        if reached == "0" {
            break;
        }
    }
    assert_eq!(reached, "0", "it was closed");
    slow.stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    slow.expect_closed();
}

/// Released members derive the encoding of a message's payload from `Vec<u8>`.
#[test]
fn a_message_between_members_has_the_encoding_of_its_plain_fields() {
    use ringmaster_runtime::bus::{Message, Scope};
    use ringmaster_runtime::wire::{decode, encode};

    #[derive(serde::Serialize)]
    struct Plain {
        scope: Scope,
        channel: Vec<u8>,
        payload: Vec<u8>,
    }

    for len in [0, 1, 255, 256, 65_535, 65_536] {
        let payload: Vec<u8> = (0..=u8::MAX).cycle().take(len).collect();
        let message = Message::new(Scope::Ring, b"news", &payload);
        let plain = encode(&Plain { scope: Scope::Ring, channel: b"news".to_vec(), payload }).unwrap();
        assert!(encode(&message).unwrap() == plain && decode::<Message>(&plain).unwrap() == message, "{len}");
    }
}
