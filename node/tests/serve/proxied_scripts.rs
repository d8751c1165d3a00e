//! Tests that at the proxy port, no script silently sees only one shard's part of the data.

use ringmaster_ring::ShardId;

use super::bucket_scripts::eval;
use super::harness::Client;
use crate::support::cluster::{InProcessCluster, SHAPE, Shape};

const ON_ALL_KEYS: [&str; 6] = ["'KEYS', '*'", "'SCAN', 0", "'DBSIZE'", "'RANDOMKEY'", "'FLUSHDB'", "'FLUSHALL'"];

#[track_caller]
fn assert_refused(reply: &str) {
    assert!(reply.contains("-ERR on this port") && reply.contains("changed nothing"), "{reply}");
}

#[test]
fn a_script_that_needs_other_shards_is_refused_and_changes_nothing() {
    let cluster = InProcessCluster::new("partial-scripts", Shape { shards: 2, ..SHAPE });
    let mut client = Client::connect(cluster.members[0].proxy_port());
    assert_eq!(client.ask("MSET a old b old"), "OK");
    assert_eq!(eval(&mut client, "return {redis.call('ECHO', 'x'), #redis.call('TIME')}", &[]), "[x 2]");
    for command in ON_ALL_KEYS.into_iter().chain(["'GET', 'a'", "'DEL', 'b'"]) {
        assert_refused(&eval(&mut client, &format!("pcall(redis.pcall, {command}) return 1"), &[]));
    }
    for command in ON_ALL_KEYS {
        let body = format!("redis.call('SET', KEYS[1], 'new') redis.pcall({command})");
        assert_refused(&eval(&mut client, &body, &["a"]));
        client.ask("MULTI");
        eval(&mut client, &body, &["b"]);
        assert_refused(&client.ask("EXEC"));
    }
    let library = b"#!lua name=l\nredis.register_function('count', function() return redis.call('DBSIZE') end)";
    assert_eq!(client.send_args(&[b"FUNCTION", b"LOAD", library]).reply(), "l");
    for request in ["FCALL count 0", "FCALL count 1 a", "EVAL_RO return(redis.call('DBSIZE')) 1 a"] {
        assert_refused(&client.ask(request));
    }
    assert_eq!(client.ask("MGET a b"), "[old old]");
    assert_eq!(eval(&mut client, "return redis.call('INCR', '{a}undeclared')", &["a"]), "1");

    // A cluster client addresses a single shard on purpose, also while the former primary forwards its requests.
    let mut direct = Client::connect(cluster.primary_of(ShardId(0)).port());
    assert_eq!(eval(&mut direct, "return redis.call('KEYS', '*')", &[]), "[b]");
    cluster.hand_over(ShardId(0));
    let reply = eval(&mut direct, "return redis.call('KEYS', '*')", &["b"]);
    assert!(reply == "[b]" || reply.starts_with("-MOVED"), "{reply}");
}

#[test]
fn with_one_shard_a_script_without_keys_sees_all_of_them() {
    let cluster = InProcessCluster::new("whole-scripts", Shape { shards: 1, members: 1, copies: 1, ..SHAPE });
    let mut client = Client::connect(cluster.members[0].proxy_port());
    assert_eq!(client.ask("MSET a old b old"), "OK");
    let body = "for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('DEL', key) end";
    assert_eq!([eval(&mut client, body, &[]), client.ask("DBSIZE")], ["nil", "0"]);
}
