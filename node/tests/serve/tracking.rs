//! Tests client-side caching (CLIENT TRACKING) and keyspace notifications.

use std::time::Duration;

use super::harness::{Client, Node};

fn resp3(node: &Node) -> Client {
    let mut client = node.connect();
    client.ask("HELLO 3");
    client
}

#[test]
fn a_client_that_read_a_key_gets_one_invalidation_when_it_changes() {
    let node = Node::primary();
    let mut reader = resp3(&node);
    let mut writer = node.connect();
    assert_eq!(reader.ask("CLIENT TRACKING ON"), "OK");
    writer.ask("SET b 1");
    reader.expect_silence();
    assert_eq!(reader.ask("GET b"), "1");
    assert_eq!(reader.ask("MGET {b}1 {b}2"), "[nil nil]");
    writer.ask("SET b 2");
    assert_eq!(reader.reply(), "[invalidate [b]]");
    writer.ask("SET b 3");
    reader.expect_silence();
    writer.ask("HSET {b}2 f v");
    assert_eq!(reader.reply(), "[invalidate [{b}2]]");
    reader.ask("GET b");
    writer.ask("FLUSHALL");
    assert_eq!(reader.reply(), "[invalidate nil]");
    reader.ask("GET b");
    assert_eq!(reader.ask("SET b 4"), "OK");
    assert_eq!(reader.reply(), "[invalidate [b]]", "of its own");
    assert_eq!(reader.ask("CLIENT TRACKING OFF"), "OK");
    reader.ask("GET b");
    writer.ask("SET b 5");
    reader.expect_silence();
}

#[test]
fn tracking_honours_prefixes_options_and_redirects() {
    let node = Node::primary();
    let mut client = resp3(&node);
    let mut writer = node.connect();
    assert_eq!(client.ask("CLIENT TRACKING ON BCAST PREFIX b: PREFIX {b} NOLOOP"), "OK");
    writer.ask("MSET b 1 {b}x 1");
    assert_eq!(client.reply(), "[invalidate [{b}x]]");
    client.ask("SET {b}x 2");
    client.expect_silence();
    assert_eq!(client.ask("CLIENT TRACKINGINFO"), "[flags [on bcast noloop] redirect 0 prefixes [b: {b}]]");
    client.ask("CLIENT TRACKING OFF");

    assert_eq!(client.ask("CLIENT TRACKING ON OPTIN"), "OK");
    client.ask("GET b");
    writer.ask("SET b 2");
    client.expect_silence();
    assert_eq!(client.ask("CLIENT CACHING YES"), "OK");
    client.ask("GET b");
    writer.ask("SET b 3");
    assert_eq!(client.reply(), "[invalidate [b]]");

    // New prefixes are added to the existing ones.
    client.ask("CLIENT TRACKING OFF");
    assert_eq!(client.ask("CLIENT TRACKING ON BCAST PREFIX {b}u"), "OK");
    assert_eq!(client.ask("CLIENT TRACKING ON BCAST PREFIX {b}o"), "OK");
    for key in ["{b}u1", "{b}o1"] {
        writer.ask(&format!("SET {key} 1"));
        assert_eq!(client.reply(), format!("[invalidate [{key}]]"));
    }
    assert_eq!(
        client.ask("CLIENT TRACKING ON BCAST PREFIX {b}"),
        "-ERR Prefix '{b}' overlaps with an existing prefix '{b}o'. Prefixes for a single client must not overlap."
    );

    // With RESP2, invalidations are redirected to another connection.
    let mut old = node.connect();
    let mut listener = node.connect();
    let id = listener.ask("CLIENT ID");
    listener.ask("SUBSCRIBE __redis__:invalidate");
    assert_eq!(old.ask(&format!("CLIENT TRACKING ON REDIRECT {id}")), "OK");
    assert_eq!(old.ask("CLIENT GETREDIR"), id);
    old.ask("GET b");
    writer.ask("SET b 4");
    assert_eq!(listener.reply(), "[message __redis__:invalidate [b]]");
    listener.ask("UNSUBSCRIBE");
    old.ask("GET b");
    writer.ask("SET b 5");
    assert_eq!(listener.ask("GET b"), "5", "an unsubscribed client gets no invalidation");
    for (line, error) in [
        ("CLIENT TRACKING ON PREFIX x", "-ERR PREFIX option requires BCAST mode to be enabled"),
        ("CLIENT TRACKING ON OPTIN OPTOUT", "-ERR You can't specify both OPTIN mode and OPTOUT mode"),
        ("CLIENT TRACKING ON REDIRECT 99999", "-ERR The client ID you want redirect to does not exist"),
        ("CLIENT TRACKING MAYBE", "-ERR syntax error"),
    ] {
        assert_eq!(old.ask(line), error);
    }
}

#[test]
fn keys_that_a_script_reads_are_tracked_for_its_client() {
    let node = Node::primary();
    let mut reader = resp3(&node);
    let mut writer = node.connect();
    writer.ask("MSET b 1 {b}2 1");
    reader.ask("CLIENT TRACKING ON");
    assert_eq!(reader.ask("EVAL return{redis.call('GET',KEYS[1])} 2 b {b}2"), "[1]");
    writer.ask("SET {b}2 2");
    writer.ask("SET b 2");
    assert_eq!(reader.reply(), "[invalidate [b]]");
}

#[test]
fn a_change_of_role_invalidates_all_client_caches() {
    let mut node = Node::primary();
    let mut reader = resp3(&node);
    reader.ask("CLIENT TRACKING ON");
    reader.ask("GET b");
    node.hand_over();
    assert_eq!(reader.reply(), "[invalidate nil]");
}

#[test]
fn commands_send_their_keyspace_notifications() {
    let node = Node::primary();
    let mut listener = node.connect();
    let mut client = node.connect();
    assert_eq!(client.ask("CONFIG GET notify-keyspace-events"), "[notify-keyspace-events ]");
    assert_eq!(client.ask("CONFIG SET notify-keyspace-events KEA"), "OK");
    assert_eq!(client.ask("CONFIG GET notify-keyspace-events"), "[notify-keyspace-events AKE]");
    listener.ask("PSUBSCRIBE __keyevent@0__:*");
    for (line, events) in [
        ("SET b 1", &["set b"][..]),
        ("SET b 1 EX 100", &["set b", "expire b"]),
        ("INCR b", &["incrby b"]),
        ("PERSIST b", &["persist b"]),
        ("RENAME b {b}2", &["rename_from b", "rename_to {b}2"]),
        ("RPUSH {b}l x y z", &["rpush {b}l"]),
        ("LPOP {b}l 3", &["lpop {b}l", "del {b}l"]),
        ("HSET {b}h f 1 g 2", &["hset {b}h"]),
        ("ZADD {b}z 1 m", &["zadd {b}z"]),
        ("SADD {b}s m n", &["sadd {b}s"]),
        ("XADD {b}x 1-1 f v", &["xadd {b}x"]),
        ("XADD {b}x MAXLEN 1 2-1 f v", &["xadd {b}x", "xtrim {b}x"]),
        ("XGROUP CREATE {b}x g 0", &["xgroup-create {b}x"]),
        ("XGROUP CREATECONSUMER {b}x g c", &["xgroup-createconsumer {b}x"]),
        ("XREADGROUP GROUP g c STREAMS {b}x >", &[]),
        ("XREADGROUP GROUP g reader STREAMS {b}x >", &["xgroup-createconsumer {b}x"]),
        ("XCLAIM {b}x g claimer 0 2-1 LASTID 3-1", &["xgroup-createconsumer {b}x"]),
        ("XAUTOCLAIM {b}x g another 0 0", &["xgroup-createconsumer {b}x"]),
        ("XAUTOCLAIM {b}x g reader 0 0", &[]),
        ("XACK {b}x g 2-1", &[]),
        ("XGROUP DELCONSUMER {b}x g c", &["xgroup-delconsumer {b}x"]),
        ("XGROUP SETID {b}x g 0", &["xgroup-setid {b}x"]),
        ("XGROUP DESTROY {b}x g", &["xgroup-destroy {b}x"]),
        ("XDEL {b}x 2-1", &["xdel {b}x"]),
        ("XSETID {b}x 9-9", &["xsetid {b}x"]),
        ("DEL {b}2", &["del {b}2"]),
        // A command that overwrites a key sends only its own event, and no `del`.
        ("SUNIONSTORE {b}z {b}s", &["sunionstore {b}z"]),
        ("ZUNIONSTORE {b}z 1 {b}s", &["zunionstore {b}z"]),
        ("SORT {b}s ALPHA STORE {b}z", &["sortstore {b}z"]),
        ("COPY {b}s {b}z REPLACE", &["copy_to {b}z"]),
        ("SDIFFSTORE {b}z {b}s {b}s", &["del {b}z"]),
        ("GET none{b}", &[]),
        ("SET {b}e 1 PX 1", &["set {b}e", "expire {b}e"]),
        ("SET {b}e 1 PX 1", &["expired {b}e", "set {b}e", "expire {b}e"]),
        ("HSET {b}e f v", &["expired {b}e", "hset {b}e"]),
    ] {
        // Wait, so that a key with a TTL of 1 ms has expired before the next command.
        std::thread::sleep(Duration::from_millis(2));
        client.ask(line);
        let mut received = Vec::new();
        for _ in events {
            let message = listener.reply();
            let rest = message.strip_prefix("[pmessage __keyevent@0__:* __keyevent@0__:").unwrap().to_owned();
            received.push(rest.strip_suffix(']').unwrap().to_owned());
        }
        received.sort();
        let mut expected = events.to_vec();
        expected.sort_unstable();
        assert_eq!(received, expected, "{line}");
    }
    listener.expect_silence();
    assert_eq!(client.ask("CONFIG SET notify-keyspace-events q").split(' ').next(), Some("-ERR"));
    assert_eq!(client.send_args(&[b"CONFIG", b"SET", b"notify-keyspace-events", b""]).reply(), "OK");
    client.ask("SET b 1");
    listener.expect_silence();
}

#[test]
fn new_keys_misses_and_past_expiries_have_events() {
    let node = Node::primary();
    let mut listener = node.connect();
    let mut client = node.connect();
    client.ask("CONFIG SET notify-keyspace-events EAnm");
    listener.ask("PSUBSCRIBE __keyevent*");
    for (request, events) in [
        ("SET b 1", "new b, set b"),
        ("SET b 1", "set b"),
        ("EXPIRE b 0", "expired b"),
        ("MGET b b", "keymiss b, keymiss b"),
        ("SET b 1", "new b, set b"),
        ("GETEX b EXAT 1", "expired b"),
        ("SET b 1", "new b, set b"),
        ("SET b 1 EXAT 1", "expired b"),
        ("SADD b x y", "new b, sadd b"),
        ("SUNIONSTORE {b}2 b", "new {b}2, sunionstore {b}2"),
        ("SUNIONSTORE {b}2 b", "sunionstore {b}2"),
        ("COPY b {b}2 REPLACE", "new {b}2, copy_to {b}2"),
        ("RENAME b {b}2", "new {b}2, rename_from b, rename_to {b}2"),
    ] {
        client.ask(request);
        for event in events.split(", ") {
            assert_eq!(listener.reply(), format!("[pmessage __keyevent* __keyevent@0__:{event}]"), "{request}");
        }
    }
    listener.expect_silence();
}

#[test]
fn a_write_that_keeps_the_expiry_of_fields_has_one_event() {
    let node = Node::primary();
    let mut listener = node.connect();
    let mut client = node.connect();
    assert_eq!(client.ask("HSETEX b PXAT 9000000000000 FIELDS 2 x 1 y 1"), "1");
    client.ask("CONFIG SET notify-keyspace-events EA");
    listener.ask("PSUBSCRIBE __keyevent*");
    for (request, event) in [
        ("HINCRBY b x 1", "hincrby"),
        ("HINCRBYFLOAT b x 0.5", "hincrbyfloat"),
        ("HSETEX b KEEPTTL FIELDS 4 x 2 y 2 z 2 x 3", "hset"),
    ] {
        client.ask(request);
        assert_eq!(listener.reply(), format!("[pmessage __keyevent* __keyevent@0__:{event} b]"), "{request}");
    }
    listener.expect_silence();
    assert_eq!(client.ask("HPEXPIRETIME b FIELDS 3 x y z"), "[9000000000000 9000000000000 -1]");
}

#[test]
fn a_reply_comes_before_the_pushes_that_its_request_causes() {
    let node = Node::primary();
    let mut client = resp3(&node);
    assert_eq!(client.send("CLIENT REPLY OFF").ask("SUBSCRIBE c"), "[subscribe c 1]");
    client.ask("CLIENT REPLY ON");
    assert_eq!([client.ask("PUBLISH c m"), client.reply()], ["1", "[message c m]"]);
    client.ask("CLIENT TRACKING ON");
    client.ask("LLEN b");
    client.send("BLMOVE {b}from b LEFT LEFT 0").expect_silence();
    node.connect().ask("RPUSH {b}from x");
    assert_eq!([client.reply(), client.reply()], ["x", "[invalidate [b]]"]);
}

#[test]
fn a_broadcast_names_all_keys_of_a_request_in_one_message() {
    let node = Node::primary();
    let mut client = resp3(&node);
    client.ask("CLIENT TRACKING ON BCAST");
    node.connect().ask("MSET {b}y 1 {b}x 2 {b}y 3");
    assert_eq!(client.reply(), "[invalidate [{b}x {b}y]]");
    assert!(client.ask("INFO stats").contains("tracking_total_prefixes:1\r"));
}

#[test]
fn lowering_tracking_table_max_keys_invalidates_keys() {
    let node = Node::primary();
    let mut client = resp3(&node);
    client.ask("CLIENT TRACKING ON");
    client.ask("MGET {b}x {b}y {b}z");
    node.connect().ask("CONFIG SET tracking-table-max-keys 1");
    let evicted = [client.reply(), client.reply()];
    assert!(client.ask("INFO stats").contains("tracking_total_keys:1\r\ntracking_total_items:1\r"));
    // Any of the keys may remain.
    node.connect().ask("MSET {b}x 1 {b}y 1 {b}z 1");
    let mut all = [&evicted[..], &[client.reply()]].concat();
    all.sort();
    assert_eq!(all, ["[invalidate [{b}x]]", "[invalidate [{b}y]]", "[invalidate [{b}z]]"]);
}
