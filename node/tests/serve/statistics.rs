//! Tests what INFO, the metrics and CLIENT report. The expected values are those of Valkey 9.1.

use std::sync::Arc;

use ringmaster_node::ClientStats;

use super::forwarding::Pair;
use super::harness::{Client, Node, until};
use crate::support::buckets::{PASSWORD, bucket};
use crate::support::cluster::{InProcessCluster, SHAPE, Shape};

fn node() -> Node {
    Node::with(|config| config.cluster_mode = false)
}

/// Sends requests that are separated by semicolons.
fn run(client: &mut Client, requests: &str) {
    requests.split("; ").for_each(|request| drop(client.ask(request)));
}

/// Checks fields of INFO, ignoring their timings.
#[track_caller]
fn expect_info(client: &mut Client, fields: &str) {
    let info = client.ask("INFO all");
    let info = info.split(',').filter(|part| !part.starts_with("usec")).collect::<Vec<_>>().join(",");
    for field in fields.split(' ') {
        assert!(info.lines().any(|line| line == field || line.starts_with(&format!("{field},"))), "{field} in {info}");
    }
}

#[test]
fn commands_count_wherever_they_run() {
    let node = node();
    let mut client = node.connect();
    for (requests, fields) in [
        ("MGET a b c", "keyspace_hits:0 keyspace_misses:3"),
        ("DBSIZE; SCAN 0", "keyspace_hits:0 keyspace_misses:0"),
        (
            "MULTI; GET x; EXEC; EVAL redis.call('GET','x') 0",
            "keyspace_misses:2 cmdstat_get:calls=2 total_commands_processed:6",
        ),
        ("MULTI; SET k v; INCR k; EXEC", "cmdstat_set:calls=1 cmdstat_incr:calls=1,rejected_calls=0,failed_calls=1"),
        ("MULTI; GET k; DISCARD; GET k", "keyspace_hits:1 cmdstat_get:calls=1"),
        ("MULTI; EVAL redis.call('GET','k') 0; EXEC", "keyspace_hits:1 cmdstat_get:calls=1 cmdstat_eval:calls=1"),
        ("EVAL redis.pcall('incr') 0", "errorstat_ERR:count=1 cmdstat_incr:calls=0,rejected_calls=1"),
        ("EVAL redis.call('incr','k') 0", "errorstat_ERR:count=1 total_error_replies:1"),
        ("BLPOP q 0.01", "cmdstat_blpop:calls=1"),
        ("CONFIG GET port; CONFIG GET", "cmdstat_config|get:calls=1,rejected_calls=1"),
    ] {
        run(&mut client, &format!("CONFIG RESETSTAT; {requests}"));
        expect_info(&mut client, fields);
    }
}

#[test]
fn an_unblocked_command_counts_once_and_as_failed() {
    let node = node();
    let mut admin = node.connect();
    let mut blocked = node.connect();
    let id = blocked.ask("CLIENT ID");
    blocked.send("BLPOP q 0");
    while admin.ask(&format!("CLIENT UNBLOCK {id} ERROR")) != "1" {}
    assert!(blocked.reply().starts_with("-UNBLOCKED"));
    expect_info(&mut admin, "cmdstat_blpop:calls=1,rejected_calls=0,failed_calls=1 errorstat_UNBLOCKED:count=1");
}

#[test]
fn subcommands_are_named_everywhere_but_in_the_metrics() {
    let node = node();
    let mut client = node.connect();
    assert!(client.ask("COMMAND INFO CONFIG|get").starts_with("[[config|get -3 [admin noscript loading stale] 0 0 0 "));
    assert!(client.ask("COMMAND INFO object").contains("[object|encoding 3 [readonly] 2 2 1 "));
    assert_eq!(client.ask("COMMAND INFO config|nosuch get|"), "[nil nil]");
    assert_eq!(
        client.ask("COMMAND LIST FILTERBY PATTERN config*"),
        "[config config|get config|help config|resetstat config|rewrite config|set]"
    );
    for name in ["command", "command|info"] {
        assert!(client.ask(&format!("LATENCY HISTOGRAM {name}")).starts_with("[command|info [calls 3 "));
    }
    assert_eq!(calls(&*node.shared, "command"), 4);
}

fn calls(member: &dyn ClientStats, name: &str) -> u64 {
    member.commands().iter().filter(|command| command.name == name).map(|command| command.calls).sum()
}

#[test]
fn denials_are_counted_by_their_reason() {
    let node = node();
    let mut admin = node.connect();
    let mut user = node.connect();
    assert_eq!(admin.ask("ACL SETUSER u on nopass ~a db=0 +get +publish +select"), "OK");
    run(&mut user, "AUTH u x; SET a 1; GET b; GET c; PUBLISH c m; SELECT 1");
    expect_info(
        &mut admin,
        "acl_access_denied_cmd:1 acl_access_denied_key:2 acl_access_denied_channel:1 acl_access_denied_db:1",
    );
    run(&mut admin, "CONFIG RESETSTAT");
    expect_info(&mut admin, "acl_access_denied_key:0");
}

#[test]
fn a_bucket_sees_only_its_own_hits_and_misses() {
    let mut node = node();
    let mut create = |name: &str, db: u8| {
        node.publish_ring(|ring| {
            let buckets = &mut Arc::make_mut(&mut ring.buckets).buckets;
            buckets.retain(|_, bucket| bucket.db != db);
            buckets.insert(name.to_owned(), ringmaster_ring::Bucket { uid: name.to_owned(), ..bucket(db) });
        });
        let login = format!("AUTH {name} {PASSWORD}");
        until("the bucket exists", || node.connect().ask(&login) == "OK");
        let mut client = node.connect();
        run(&mut client, &login);
        client
    };
    let mut shop = create("shop", 16);
    let mut blog = create("blog", 17);
    run(&mut shop, "SET a 1; MGET a b c");
    run(&mut blog, "GET a");
    expect_info(&mut shop, "keyspace_hits:1 keyspace_misses:2");
    expect_info(&mut blog, "keyspace_hits:0 keyspace_misses:1");
    expect_info(&mut create("successor", 17), "keyspace_misses:0");
    expect_info(&mut node.connect(), "keyspace_hits:1 keyspace_misses:3");
}

#[test]
fn a_request_through_a_replica_counts_only_at_the_primary() {
    let pair = Pair::new();
    run(&mut pair.second.connect(), "GET a; GET a");
    assert_eq!([&pair.first, &pair.second].map(|node| calls(&*node.shared, "get")), [2, 0]);
    assert_eq!([&pair.first, &pair.second].map(|node| node.shared.stats.totals().commands), [2, 0]);
}

#[test]
fn a_request_at_the_proxy_port_counts_once_in_the_cluster() {
    let cluster = InProcessCluster::new("counted", Shape { shards: 2, ..SHAPE });
    run(&mut Client::connect(cluster.members[0].proxy_port()), "GET a; GET b; MULTI; GET a; EXEC; MGET a b c");
    let infos: Vec<String> =
        cluster.members.iter().map(|member| Client::connect(member.port()).ask("INFO all")).collect();
    let sum = |field: &str| -> u64 {
        let values = infos.iter().filter_map(|info| info.split_once(field)?.1.split([',', '\r']).next());
        values.map(|value| value.parse::<u64>().unwrap()).sum()
    };
    assert_eq!(
        ["cmdstat_get:calls=", "cmdstat_multi:calls=", "cmdstat_exec:calls=", "keyspace_misses:"].map(sum),
        [3, 1, 1, 6]
    );
}

#[test]
fn clients_are_listed_and_killed_by_filters() {
    let node = node();
    let mut admin = node.connect();
    let mut other = node.connect();
    let me = admin.ask("CLIENT ID");
    let id = other.ask("CLIENT ID");
    run(&mut other, "SELECT 9; CLIENT SETINFO lib-name x; CLIENT SETINFO lib-ver 1; CLIENT CAPA redirect; SUBSCRIBE c");
    let mut listed = |filter: &str| -> Vec<String> {
        let list = admin.ask(&format!("CLIENT LIST {filter}"));
        list.lines().map(|line| line.split([' ', '=']).nth(1).unwrap().to_owned()).collect()
    };
    for filter in ["DB 9", "LIB-NAME x", "LIB-VER 1", "CAPA r", "FLAGS P", "TYPE pubsub", &format!("ID 99 {id}")] {
        assert_eq!(listed(&format!("{filter} IP 127.0.0.1")), [id.as_str()], "{filter}");
        assert_eq!(listed(&format!("NOT-{filter}")), [me.as_str()], "NOT-{filter}");
    }
    for (filter, reply) in [
        ("IDLE 1000", "0"),
        ("IDLE 0", "-ERR idle should be greater than 0"),
        ("NOT-IDLE 1", "-ERR syntax error"),
        ("ID DB 9", "-ERR syntax error"),
        ("DB 16", "-ERR DB number should be between 0 and 15"),
        ("FLAGS q", "-ERR Unknown flags found in the provided filter: q"),
        (&format!("ID {me} {id}"), "1"),
    ] {
        assert_eq!(admin.ask(&format!("CLIENT KILL {filter}")), reply);
    }
    other.expect_closed();
}

#[test]
fn client_info_shows_distinct_watched_keys_and_the_running_command() {
    let node = node();
    let mut client = node.connect();
    run(&mut client, "WATCH k; WATCH k k");
    let info = client.ask("CLIENT INFO");
    assert!([" watch=1 ", " cmd=client|info ", " tot-cmds=2\n"].iter().all(|field| info.contains(field)), "{info}");
}

#[test]
fn client_info_counts_the_bytes_of_requests_and_replies() {
    let node = node();
    let mut client = node.connect();
    assert_eq!(client.send_bytes(b"PING\r\n").reply(), "PONG");
    let info = client.send_bytes(b"CLIENT INFO\r\n").reply();
    assert!(info.contains(" tot-net-in=19 tot-net-out=7 "), "{info}");
}

#[test]
fn client_pause_all_also_delays_another_client_pause() {
    let node = node();
    let mut client = node.connect();
    expect_info(&mut client, "paused_reason:none paused_actions:none paused_timeout_milliseconds:0");
    run(&mut client, "CLIENT PAUSE 600000 WRITE");
    expect_info(&mut client, "paused_reason:client_pause paused_actions:write");
    run(&mut client, "CLIENT PAUSE 600000 ALL");
    client.send("CLIENT PAUSE 10 WRITE").expect_silence();
    assert_eq!(node.connect().ask("CLIENT UNPAUSE"), "OK");
    assert_eq!(client.reply(), "OK");
}

#[test]
fn the_availability_zone_is_shown_once_it_is_set() {
    let node = node();
    let mut client = node.connect();
    assert!(!client.ask("HELLO").contains("availability_zone"));
    assert_eq!(client.ask("CONFIG SET availability-zone a"), "OK");
    assert!(client.ask("HELLO").ends_with(" availability_zone a]"));
    expect_info(&mut client, "availability_zone:a");
}

#[test]
fn an_expiry_in_the_past_counts_as_an_expiration() {
    let node = node();
    let mut client = node.connect();
    for (request, keys, fields) in [
        ("EXPIRE k -1", 1, 0),
        ("PEXPIREAT k 1", 1, 0),
        ("EXPIRE k -1 GT", 0, 0),
        ("EXPIRE none -1", 0, 0),
        ("SET k 2 PXAT 1", 1, 0),
        ("SET none 2 PXAT 1", 0, 0),
        ("GETEX k PXAT 1", 1, 0),
        ("HEXPIRE h 0 FIELDS 2 f none", 0, 1),
        ("HPEXPIREAT h 1 FIELDS 2 f g", 0, 2),
        ("HGETEX h PXAT 1 FIELDS 2 f none", 0, 1),
        ("HSETEX h PXAT 1 FIELDS 2 f 1 none 1", 0, 2),
    ] {
        run(&mut client, &format!("SET k 1; HSET h f 1 g 1; CONFIG RESETSTAT; {request}"));
        expect_info(&mut client, &format!("expired_keys:{keys} expired_fields:{fields}"));
    }
}

#[test]
fn info_counts_each_awaited_key_once() {
    let node = node();
    let mut admin = node.connect();
    let mut clients = Vec::new();
    run(&mut admin, "XGROUP CREATE s g $ MKSTREAM");
    expect_info(&mut admin, "total_blocking_keys:0 total_blocking_keys_on_nokey:0");
    for (request, keys, on_nokey, timeouts) in [
        ("BLPOP q r 0", 2, 0, 0),
        ("BLPOP q 0", 2, 0, 0),
        ("XREAD BLOCK 0 STREAMS s $", 3, 0, 0),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS s >", 3, 1, 0),
        ("XREADGROUP GROUP g d BLOCK 600000 STREAMS s >", 3, 1, 1),
    ] {
        let mut client = node.connect();
        client.send(request);
        clients.push(client);
        until("it waits", || admin.ask("CLIENT LIST").matches("flags=b").count() == clients.len());
        expect_info(&mut admin, &format!("total_blocking_keys:{keys} total_blocking_keys_on_nokey:{on_nokey}"));
        expect_info(&mut admin, &format!("clients_in_timeout_table:{timeouts}"));
    }
}
