//! Tests FUNCTION, FCALL and CLUSTERSCAN over sockets.

use super::harness::{Client, Node, until};

fn node() -> Node {
    Node::primary()
}

fn load(client: &mut Client, code: &str) -> String {
    client.send_args(&[b"FUNCTION", b"LOAD", b"REPLACE", code.as_bytes()]).reply()
}

const COUNTER: &str = "#!lua name=counter\n\
                       redis.register_function('add', function(k, a) return redis.call('INCRBY', k[1], a[1]) end)\n\
                       redis.register_function{function_name='show', flags={'no-writes'}, callback=function(k)\n\
                       return redis.call('GET', k[1]) end}";

#[test]
fn functions_are_called_by_name_alone_and_in_transactions() {
    let node = node();
    let mut client = node.connect();
    assert_eq!(load(&mut client, COUNTER), "counter");
    assert_eq!(client.ask("FCALL add 1 b 5"), "5");
    assert_eq!(client.ask("FCALL_RO show 1 b"), "5");
    assert_eq!(client.ask("FCALL_RO add 1 b 5"), "-ERR Can not execute a script with write flag using *_ro command.");
    assert_eq!(client.ask("FCALL nothing 0"), "-ERR Function not found");
    assert_eq!(client.ask("MULTI"), "OK");
    for queued in ["FCALL add 1 b 2", "FUNCTION DELETE counter", "FCALL add 1 b 2"] {
        assert_eq!(client.ask(queued), "QUEUED");
    }
    assert_eq!(client.ask("EXEC"), "[7 OK -ERR Function not found]");
    assert_eq!(client.ask("FUNCTION LIST"), "[]");
}

#[test]
fn an_endless_function_appears_in_function_stats_and_can_be_killed() {
    let node = node();
    let mut looping = node.connect();
    let mut other = node.connect();
    let code = "#!lua name=endless\nredis.register_function('loop', function() while true do end end)";
    assert_eq!(load(&mut other, code), "endless");
    looping.send("FCALL loop 1 b").expect_silence();
    let running = "[running_script [name loop command [FCALL loop 1 b] duration_ms ";
    until(running, || other.ask("FUNCTION STATS").contains(running));
    assert_eq!(other.ask("FUNCTION KILL"), "OK");
    assert!(looping.reply().contains("Script killed by user"));
    assert!(other.ask("FUNCTION STATS").starts_with("[running_script nil "));
}

#[test]
fn clusterscan_continues_from_shard_to_shard() {
    let node = node();
    let mut client = node.connect();
    for key in ["b", "{b}2", "2"] {
        assert_eq!(client.ask(&format!("SET {key} 1")), "OK");
    }
    let parse = |reply: &str| -> (String, Vec<String>) {
        let (cursor, keys) = reply.trim_matches(['[', ']']).split_once(' ').unwrap_or((reply, ""));
        let keys = keys.trim_matches('[').split(' ').filter(|key| !key.is_empty()).map(str::to_owned);
        (cursor.to_owned(), keys.collect())
    };
    let mut cursor = "0".to_owned();
    let mut found = Vec::new();
    let mut calls = 0;
    let moved = loop {
        let reply = client.ask(&format!("CLUSTERSCAN {cursor} COUNT 1"));
        if reply.starts_with('-') {
            break reply;
        }
        let (next, keys) = parse(&reply);
        found.extend(keys);
        (cursor, calls) = (next, calls + 1);
        assert!(calls < 20, "{cursor}: {found:?}");
    };
    found.sort();
    assert_eq!(found, ["2", "b", "{b}2"]);
    assert_eq!(moved, "-MOVED 8192 127.0.0.1:7003", "the scan continues at the other shard");
}

#[test]
fn variables_and_settings_last_until_their_owner_is_replaced_or_flushed() {
    let node = node();
    let mut client = node.connect();
    let tally = "#!lua name=tally\nlocal calls = 0\n\
                 redis.register_function('tally', function() calls = calls + 1 return calls end)\n\
                 redis.register_function('price', function() return cjson.encode(1234.56) end)";
    for removal in ["PING", "FUNCTION FLUSH", "FUNCTION DELETE tally"] {
        client.ask(removal);
        assert_eq!(load(&mut client, tally), "tally");
        assert_eq!(client.ask("FCALL tally 0"), "1", "{removal}");
        assert_eq!([load(&mut client, COUNTER), client.ask("SCRIPT FLUSH")], ["counter", "OK"]);
        assert_eq!(client.ask("FCALL TALLY 0"), "2", "{removal}");
    }
    assert_eq!([load(&mut client, tally), client.ask("FCALL tally 0")], ["tally", "1"]);

    let price = "EVAL return(cjson.encode(1234.56)) 0";
    assert_eq!(client.ask("EVAL return(cjson.encode_number_precision(2)) 0"), "2");
    let replies = [price, "FCALL price 0", "SCRIPT FLUSH", price].map(|request| client.ask(request));
    assert_eq!(replies, ["1.2e+03", "1234.56", "OK", "1234.56"]);

    let rounding =
        "#!lua name=tally\nredis.register_function('round', function() cjson.encode_number_precision(2) end)";
    assert_eq!(load(&mut client, rounding), "tally");
    for request in ["FCALL round 0", "FUNCTION DELETE tally", "FUNCTION DELETE counter", "FUNCTION FLUSH"] {
        assert!(!client.ask(request).contains("ERR"), "{request}");
    }
    assert_eq!([load(&mut client, tally), client.ask("FCALL price 0")], ["tally", "1234.56"]);
}
