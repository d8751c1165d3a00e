//! Tests scripts over sockets: data access, the gate, and scripts that never finish.

use ringmaster_engine::{Eviction, LaneBusy};
use ringmaster_replica::Phase;
use ringmaster_ring::Seq;

use super::harness::{Client, Node, TIMEOUT, until, until_reply};

const BUSY: &str = "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";

fn eval(client: &mut Client, body: &str, rest: &[&str]) -> String {
    let mut args: Vec<&[u8]> = vec![b"EVAL", body.as_bytes()];
    args.extend(rest.iter().map(|arg| arg.as_bytes()));
    client.send_args(&args).reply()
}

/// The common fixed-window rate limiter: it counts requests, and the first one starts the window.
const LIMITER: &str = "local n = redis.call('INCR', KEYS[1]) \
                       if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end \
                       return {n, redis.call('PTTL', KEYS[1])}";

#[test]
fn a_rate_limiter_counts_in_one_record() {
    let node = Node::primary();
    let mut client = node.connect();
    assert!(eval(&mut client, LIMITER, &["1", "b", "10000"]).starts_with("[1 "));
    assert!(eval(&mut client, LIMITER, &["1", "b", "10000"]).starts_with("[2 "));
    assert_eq!(node.engine.log().end().seq, Seq(2), "one record each");
    let id = client.send_args(&[b"SCRIPT", b"LOAD", LIMITER.as_bytes()]).reply();
    assert_eq!(id.len(), 40);
    assert!(client.ask(&format!("EVALSHA {id} 1 b 10000")).starts_with("[3 "));
    assert!(client.ask(&format!("EVALSHA {} 1 b 10000", id.to_uppercase())).starts_with("[4 "));
    assert_eq!(client.ask(&format!("SCRIPT EXISTS {id} {}", "0".repeat(40))), "[1 0]");
    assert_eq!(client.ask("SCRIPT FLUSH"), "OK");
    assert_eq!(client.ask(&format!("EVALSHA {id} 1 b 1")), "-NOSCRIPT No matching script.");
    assert_eq!(client.ask("PING"), "PONG");
}

#[test]
fn script_errors_match_redis() {
    let node = Node::primary();
    let mut client = node.connect();
    client.ask("SET b text");
    let wrong = eval(&mut client, "return redis.call('LPUSH', KEYS[1], 1)", &["1", "b"]);
    assert!(
        wrong.starts_with("-WRONGTYPE Operation against a key holding the wrong kind of value script: "),
        "{wrong}"
    );
    assert!(wrong.ends_with(", on @user_script:1."), "{wrong}");
    for (body, error) in [
        ("return redis.call('nosuch')", "-ERR Unknown command called from script script: "),
        ("return redis.call('get')", "-ERR Wrong number of args calling command from script script: "),
        ("return redis.call('multi')", "-ERR This Valkey command is not allowed from script script: "),
        (
            "#!lua\nreturn redis.call('get', 'c')",
            "-ERR Script attempted to access keys that do not hash to the same slot script: ",
        ),
    ] {
        let reply = eval(&mut client, body, &["1", "b"]);
        assert!(reply.starts_with(error), "{body}: {reply}");
    }
    assert!(eval(&mut client, "return 1", &["2", "b"]).starts_with("-ERR Number of keys can't be greater"));
    assert!(eval(&mut client, "return 1", &["-1", "b"]).starts_with("-ERR Number of keys can't be negative"));
    assert!(eval(&mut client, "return 1", &["1", "foo"]).starts_with("-MOVED 12182 "));
    assert!(eval(&mut client, "return 1", &["2", "b", "foo"]).starts_with("-CROSSSLOT"));
    let read_only = client.send_args(&[b"EVAL_RO", b"return redis.call('SET', KEYS[1], 1)", b"1", b"b"]).reply();
    assert!(read_only.starts_with("-ERR Write commands are not allowed from read-only scripts."), "{read_only}");
    assert_eq!(client.send_args(&[b"EVAL_RO", b"return redis.call('GET', KEYS[1])", b"1", b"b"]).reply(), "text");
    assert_eq!(
        eval(&mut client, "return redis.pcall('LPUSH', KEYS[1], 1).err", &["1", "b"]),
        "WRONGTYPE Operation against a key holding the wrong kind of value"
    );
}

#[test]
fn a_script_may_access_undeclared_keys() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(eval(&mut client, "redis.call('SET', 'b', ARGV[1]) return redis.call('GET', 'b')", &["0", "x"]), "x");
    assert_eq!(eval(&mut client, "return redis.call('DBSIZE')", &["0"]), "1");
    assert_eq!(eval(&mut client, "return {1, 2, 'three'}", &["0"]), "[1 2 three]");
    assert!(eval(&mut client, "return redis.call('GET', 'foo')", &["0"]).contains("non local key"));
    let node = Node::with(|config| config.cluster_mode = false);
    let mut client = node.connect();
    let body = "redis.call('SELECT', 3) redis.call('SET', KEYS[1] .. 'x', 1) redis.call('SET', 'foo', 2) return redis.call('DBSIZE')";
    assert_eq!(eval(&mut client, body, &["1", "b"]), "2");
    client.ask("SELECT 3");
    assert_eq!(client.ask("MGET bx foo"), "[1 2]");
}

#[test]
fn a_script_may_use_every_key_that_its_member_serves() {
    let node = Node::primary();
    let mut client = node.connect();
    for key in ["b", "c", "2", "x"] {
        // Ignore the reply: keys of the other shard are refused.
        client.ask(&format!("SET {key} 1"));
    }
    let before: usize = client.ask("DBSIZE").parse().unwrap();
    assert!(before > 1, "keys of several slots");
    let delete = "redis.call('SET', 'b', 2) local keys = redis.call('KEYS', ARGV[1]) \
                  for _, key in ipairs(keys) do redis.call('DEL', key) end return #keys";
    assert_eq!(eval(&mut client, delete, &["0", "*"]), before.to_string());
    assert_eq!(client.ask("DBSIZE"), "0");
    let declared = format!("#!lua flags=allow-cross-slot-keys\n{delete}");
    assert_eq!(eval(&mut client, &declared, &["0", "*"]), "1");
    client.ask("MULTI");
    assert_eq!(eval(&mut client, delete, &["1", "b", "*"]), "QUEUED");
    assert_eq!(client.ask("EXEC"), "[1]");
}

#[test]
fn time_is_constant_within_a_script_and_has_microsecond_resolution() {
    let node = Node::primary();
    let mut client = node.connect();
    let body = "local a = redis.call('TIME') for i = 1, 1e5 do end local b = redis.call('TIME') return {a[1] == b[1] and a[2] == b[2], a[2]}";
    let mut times: Vec<String> = (0..50).map(|_| eval(&mut client, body, &["0"])).collect();
    assert!(times.iter().all(|time| time.starts_with("[1 ")), "{times:?}");
    times.extend((0..50).map(|_| client.ask("TIME")));
    times.sort_unstable();
    times.dedup();
    assert!(times.len() > 95, "100 requests are told apart by {} times", times.len());
}

#[test]
fn scripts_run_in_transactions_and_publish() {
    let node = Node::primary();
    let mut client = node.connect();
    let mut subscriber = node.connect();
    subscriber.ask("SUBSCRIBE a");
    client.ask("MULTI");
    client.ask("SET b 5");
    let body = "redis.call('PUBLISH', 'a', 'x') return redis.call('INCR', KEYS[1])";
    assert_eq!(eval(&mut client, body, &["1", "b"]), "QUEUED");
    client.ask("GET b");
    assert_eq!(client.ask("EXEC"), "[OK 6 6]");
    assert_eq!(node.engine.log().end().seq, Seq(1), "one record");
    assert_eq!(subscriber.reply(), "[message a x]");
    assert_eq!(eval(&mut client, body, &["1", "b"]), "7");
    assert_eq!(subscriber.reply(), "[message a x]");
    subscriber.expect_silence();
}

/// Redisson's locks notify their waiters in this way.
#[test]
fn scripts_publish_to_the_channels_of_their_shard() {
    let node = Node::primary();
    let mut client = node.connect();
    let mut subscriber = node.connect();
    subscriber.ask("SSUBSCRIBE b");
    let body = "return redis.call('SPUBLISH', KEYS[1], ARGV[1])";
    assert_eq!(eval(&mut client, body, &["1", "b", "x"]), "1");
    assert_eq!(subscriber.reply(), "[smessage b x]");
    client.ask("MULTI");
    assert_eq!(eval(&mut client, body, &["1", "b", "y"]), "QUEUED");
    subscriber.expect_silence();
    assert_eq!(client.ask("EXEC"), "[1]");
    assert_eq!(subscriber.reply(), "[smessage b y]");
    assert_eq!(eval(&mut client, "return redis.call('PUBSUB', 'SHARDNUMSUB', 'b')", &["0"]), "[b 1]");
    let elsewhere = eval(&mut client, "return redis.call('SPUBLISH', 'foo', 'x')", &["1", "b"]);
    assert!(elsewhere.starts_with("-ERR Script attempted to access a non local key in a cluster node"), "{elsewhere}");
}

#[test]
fn scripts_can_call_info() {
    let node = Node::primary();
    let mut client = node.connect();
    client.ask("SET b 1");
    // Some scripts read INFO to keep separate data for each server process, or refuse to run if eviction is enabled.
    let body = "redis.call('SET', KEYS[1], '2') return redis.call('INFO', ARGV[1])";
    for (section, field) in [
        ("server", "run_id:"),
        ("memory", "maxmemory_policy:"),
        ("replication", "role:master\r\nconnected_slaves:1\r\nslave0:ip=127.0.0.1,port=7002,state=online"),
        ("everything", "redis_version:"),
    ] {
        let info = eval(&mut client, body, &["1", "b", section]);
        assert!(info.contains(field), "{section}: {info}");
    }
}

#[test]
fn a_script_unblocks_blocked_clients_and_never_blocks_itself() {
    let node = Node::primary();
    let mut waiting = node.connect();
    let mut client = node.connect();
    waiting.send("BLPOP b 0");
    waiting.expect_silence();
    assert_eq!(eval(&mut client, "return redis.call('RPUSH', KEYS[1], 'x')", &["1", "b"]), "1");
    assert_eq!(waiting.reply(), "[b x]");
    assert_eq!(
        eval(&mut client, "return redis.call('BLPOP', KEYS[1], 0)", &["1", "b"]),
        "nil",
        "as if its time were up"
    );
}

#[test]
fn a_script_waits_for_its_commit_and_is_redirected_after_a_handover() {
    let mut node = Node::primary();
    let mut client = node.connect();
    let body = "return redis.call('SET', KEYS[1], 1)";
    assert_eq!(eval(&mut client, body, &["1", "b"]), "OK");
    node.publish(|state| state.committed = Seq(1));
    client.send_args(&[b"EVAL", body.as_bytes(), b"1", b"b"]).expect_silence();
    node.publish(|state| state.committed = Seq(2));
    assert_eq!(client.reply(), "OK");
    node.publish(|state| state.phase = Phase::Frozen);
    client.send_args(&[b"EVAL", body.as_bytes(), b"1", b"b"]).expect_silence();
    node.hand_over_in_ring();
    node.publish(|state| state.phase = Phase::Replica);
    assert_eq!(client.reply(), "-MOVED 3300 127.0.0.1:7002");
}

#[test]
fn a_script_whose_reply_takes_forever_to_encode_causes_busy_and_can_be_killed() {
    let node = one_thread(50);
    let mut client = node.connect();
    let mut other = node.connect();
    let body = "local t = {} for i = 1, 60 do t = {t, t} end return t";
    client.send_args(&[b"EVAL", body.as_bytes(), b"1", b"b"]);
    until_reply(&mut other, "GET b", &format!("-{BUSY}"));
    assert_eq!(other.ask("PING"), "PONG");
    assert_eq!(other.ask("SCRIPT KILL"), "OK");
    assert!(client.reply().contains("Script killed by user"), "it was killed");
    assert_eq!(other.ask("GET b"), "nil");
}

/// A node with one serving thread, which all clients share with the scripts.
fn one_thread(busy_reply_threshold_ms: u64) -> Node {
    Node::with(|config| {
        config.threads = 1;
        config.busy_reply_threshold_ms = busy_reply_threshold_ms;
    })
}

#[test]
fn an_endless_script_blocks_only_clients_that_need_its_keys_until_it_is_killed() {
    let node = one_thread(0);
    let mut looping = node.connect();
    let mut other = node.connect();
    let mut waiting = node.connect();
    assert_eq!(other.ask("SET 2 1"), "OK");
    looping.send_args(&[b"EVAL", b"while true do end", b"1", b"b"]).expect_silence();
    for count in 2..100 {
        assert_eq!(other.ask("INCR 2"), count.to_string(), "other keys are served, on the same thread");
    }
    waiting.send("GET b").expect_silence();
    assert_eq!(other.ask("CONFIG SET busy-reply-threshold 1"), "OK");
    assert_eq!(waiting.reply(), format!("-{BUSY}"), "the request waited, and then got BUSY");
    assert_eq!(waiting.ask("GET b"), format!("-{BUSY}"));
    assert_eq!(waiting.ask("GET 2"), "99");
    assert_eq!(other.ask("SCRIPT KILL"), "OK");
    assert!(looping.reply().contains("Script killed by user with SCRIPT KILL"));
    assert!(other.ask("SCRIPT KILL").starts_with("-NOTBUSY"));
    assert_eq!(looping.ask("SET b 1"), "OK");
    assert_eq!(waiting.ask("GET b"), "1");
}

/// A thread must never block on the lanes of a script that it has suspended itself, because no other thread would
/// resume the script.
#[test]
fn no_request_deadlocks_on_a_script_that_its_own_thread_has_suspended() {
    for (cluster_mode, keys) in [(true, "1"), (false, "0")] {
        let node = Node::with(|config| {
            config.threads = 1;
            config.cluster_mode = cluster_mode;
            config.busy_reply_threshold_ms = 0;
        });
        let mut looping = node.connect();
        assert_eq!(looping.ask("RPUSH b 1 2"), "2");
        let mut wire: Vec<&[u8]> = vec![b"EVAL", b"while true do end", keys.as_bytes()];
        wire.extend((keys == "1").then_some(b"b".as_slice()));
        looping.send_args(&wire).expect_silence();
        let requests = [
            "GET b",
            "BLPOP b 0",
            "BLMOVE b b LEFT LEFT 0",
            "DEL b",
            "FLUSHALL",
            "DBSIZE",
            "RANDOMKEY",
            "SCAN 0",
            "KEYS *",
            "WATCH b",
            "INFO everything",
            "CONFIG GET *",
            "CONFIG SET notify-keyspace-events KEA",
            "CLUSTER COUNTKEYSINSLOT 3300",
            "CLUSTER GETKEYSINSLOT 3300 10",
            "CLIENT TRACKING ON REDIRECT 1",
            "CLIENT LIST",
            "MEMORY USAGE b",
            "OBJECT ENCODING b",
            "SCRIPT LOAD x",
            "SCRIPT FLUSH",
            "EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0",
            "ACL LIST",
            "SLOWLOG GET",
        ];
        let mut clients: Vec<Client> = requests.iter().map(|_| node.connect()).collect();
        for (client, request) in clients.iter_mut().zip(requests) {
            client.send(request);
            assert_eq!(node.connect().ask("PING"), "PONG", "after {request}");
        }
        let mut queueing = node.connect();
        assert_eq!((queueing.ask("MULTI"), queueing.ask("LPOP b")), ("OK".into(), "QUEUED".into()));
        queueing.send("EXEC").expect_silence();
        assert_eq!(node.connect().ask("SCRIPT KILL"), "OK");
        assert!(looping.reply().contains("Script killed"));
        // The waiting requests are served now, in any order.
        assert!(queueing.reply().starts_with('['));
        assert!(clients[0].reply_within(TIMEOUT).is_some(), "GET b");
    }
}

#[test]
fn a_thread_runs_four_scripts_at_once_and_a_fifth_gets_busy() {
    let node = one_thread(0);
    let mut looping: Vec<Client> = (0..4).map(|_| node.connect()).collect();
    for client in &mut looping {
        client.send_args(&[b"EVAL", b"while true do end", b"0"]);
    }
    let mut fifth = node.connect();
    fifth.send_args(&[b"EVAL", b"return 5", b"0"]).expect_silence();
    let mut other = node.connect();
    assert_eq!(other.ask("CONFIG SET busy-reply-threshold 1"), "OK");
    assert_eq!(fifth.reply(), format!("-{BUSY}"));
    assert!(node.engine.barrier().is_ok(), "without keys they hold none");
    assert_eq!(other.ask("SET b 1"), "OK");
    assert_eq!(other.ask("SCRIPT KILL"), "OK");
    for client in &mut looping {
        assert!(client.reply().contains("Script killed"));
    }
    assert_eq!(eval(&mut fifth, "return 5", &["0"]), "5");
}

#[test]
fn a_script_that_has_written_is_not_killed_and_its_effects_are_one_record() {
    let node = one_thread(50);
    let mut looping = node.connect();
    let mut other = node.connect();
    let body: &[u8] = b"redis.call('SET', KEYS[1], 1) for i = 1, 1e8 do end return redis.call('INCR', KEYS[1])";
    looping.send_args(&[b"EVAL", body, b"1", b"b"]).expect_silence();
    assert!(other.ask("SCRIPT KILL").starts_with("-UNKILLABLE "));
    assert_eq!(other.ask("SET 2 1"), "OK");
    assert_eq!(node.engine.log().end().seq, Seq(1), "nothing of it is in the log before its end");
    assert_eq!(looping.reply(), "2");
    assert_eq!(node.engine.log().end().seq, Seq(2));
}

#[test]
fn a_script_that_has_not_written_does_not_delay_a_handover() {
    let mut node = one_thread(5_000);
    let mut looping = node.connect();
    let mut transaction = node.connect();
    looping.send_args(&[b"EVAL", b"while true do end", b"1", b"b"]).expect_silence();
    until("the script is running", || node.engine.barrier() == Err(LaneBusy));
    node.publish(|state| state.phase = Phase::Frozen);
    looping.expect_silence();
    until("it is put off", || node.engine.barrier().is_ok());
    transaction.ask("MULTI");
    transaction.ask("GET b");
    transaction.send("EXEC").expect_silence();
    node.hand_over_in_ring();
    node.publish(|state| state.phase = Phase::Replica);
    assert_eq!(looping.reply(), "-MOVED 3300 127.0.0.1:7002", "it was not executed, so it is redirected");
    assert_eq!(transaction.reply(), "-MOVED 3300 127.0.0.1:7002");
}

#[test]
fn a_running_script_survives_its_clients_disconnect_and_does_not_block_shutdown() {
    let mut node = one_thread(5_000);
    let mut looping = node.connect();
    looping.send_args(&[b"EVAL", b"while true do pcall(function() while true do end end) end", b"1", b"b"]);
    looping.expect_silence();
    drop(looping);
    assert_eq!(node.connect().ask("SET 2 1"), "OK");
    node.handle.take().unwrap().shutdown();
    assert!(node.engine.barrier().is_ok(), "it let go of its lanes");
}

#[test]
fn the_no_writes_flag_is_enforced_by_evalsha_too() {
    let node = Node::primary();
    let mut client = node.connect();
    let body: &[u8] = b"#!lua flags=no-writes\nreturn redis.call('SET', KEYS[1], 'x')";
    let refused = "-ERR Write commands are not allowed from read-only scripts.";
    assert!(client.send_args(&[b"EVAL", body, b"1", b"b"]).reply().starts_with(refused));
    let id = client.send_args(&[b"SCRIPT", b"LOAD", body]).reply();
    assert!(client.ask(&format!("EVALSHA {id} 1 b")).starts_with(refused));
    let writes: &[u8] = b"#!lua\nreturn 1";
    let reply = client.send_args(&[b"EVAL_RO", writes, b"0"]).reply();
    assert_eq!(reply, "-ERR Can not execute a script with write flag using *_ro command.");
}

#[test]
fn scripts_get_the_same_arity_checks_as_transactions() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("MULTI"), "OK");
    assert_eq!(client.ask("XGROUP DESTROY b"), "-ERR wrong number of arguments for 'xgroup|destroy' command");
    assert_eq!(client.ask("EXEC"), "-EXECABORT Transaction discarded because of previous errors.");
    assert_eq!(client.ask("MULTI"), "OK");
    assert_eq!(client.ask("MULTI"), "-ERR Command 'multi' not allowed inside a transaction");
    assert_eq!(client.ask("EXEC"), "-EXECABORT Transaction discarded because of previous errors.");
    let reply = client.send_args(&[b"EVAL", b"return redis.pcall('XGROUP', 'DESTROY', 'b')", b"0"]).reply();
    assert_eq!(reply, "-ERR Wrong number of args calling command from script");
    let reply = client.send_args(&[b"EVAL", b"return redis.pcall('PING', 'a', 'b')", b"0"]).reply();
    assert_eq!(reply, "-ERR wrong number of arguments for 'ping' command");
}

#[test]
fn a_script_may_call_server_commands_that_need_no_lane() {
    let node = Node::primary();
    let mut client = node.connect();
    for request in ["CLUSTER KEYSLOT b", "CLUSTER MYID", "SLOWLOG GET 0", "COMMANDLOG LEN large-reply", "LASTSAVE"] {
        let body = format!("return redis.call('{}')", request.replace(' ', "', '"));
        let expected = client.ask(request);
        assert!(!expected.starts_with('-'), "{request}: {expected}");
        assert_eq!(eval(&mut client, &body, &["1", "b"]), expected, "{request}");
    }
    for call in ["'CLUSTER', 'COUNTKEYSINSLOT', 3300", "'CLUSTER', 'GETKEYSINSLOT', 3300, 1", "'WAIT', 0, 0"] {
        let reply = eval(&mut client, &format!("return redis.pcall({call})"), &["1", "b"]);
        assert_eq!(reply, "-ERR This Valkey command is not allowed from script", "{call}");
    }
}

#[test]
fn script_show_returns_a_script_by_its_id() {
    let node = Node::primary();
    let mut client = node.connect();
    let id = client.send_args(&[b"SCRIPT", b"LOAD", b"return 1"]).reply();
    assert_eq!(client.ask(&format!("SCRIPT SHOW {id}")), "return 1");
    assert_eq!(client.ask("SCRIPT FLUSH"), "OK");
    assert_eq!(client.ask(&format!("SCRIPT SHOW {id}")), "-NOSCRIPT No matching script.");
}

#[test]
fn loaded_scripts_take_a_quarter_of_the_memory_at_most() {
    let node = Node::primary();
    node.engine.limits.set_memory_limit(1 << 20);
    let mut client = node.connect();
    let mut load = |n: usize| client.ask(&format!("SCRIPT LOAD return({n})--{}", "x".repeat(100_000)));
    let ids = [0, 1].map(&mut load);
    assert!(ids.iter().all(|id| id.len() == 40), "{ids:?}");
    assert!(load(2).starts_with("-OOM"));
    assert_eq!(load(0), ids[0], "clients load their scripts at each start");
    assert_eq!(client.ask("EVAL return(7) 0"), "7");
}

#[test]
fn client_pause_write_delays_only_scripts_that_may_write() {
    let node = Node::primary();
    let mut admin = node.connect();
    let mut client = node.connect();
    assert_eq!(admin.ask("CLIENT PAUSE 600000 WRITE"), "OK");
    let body = b"#!lua flags=no-writes\nreturn 1";
    assert_eq!(client.send_args(&[b"EVAL", body, b"0"]).reply(), "1");
    let id = client.send_args(&[b"SCRIPT", b"LOAD", body]).reply();
    assert_eq!([client.ask(&format!("EVALSHA {id} 0")), client.ask("FUNCTION LIST")], ["1", "[]"]);
    client.send("EVAL return(2) 0").expect_silence();
    assert_eq!([admin.ask("CLIENT UNPAUSE"), client.reply()], ["OK", "2"]);
}

#[test]
fn watch_waits_for_a_script_and_only_a_later_write_aborts_the_transaction() {
    let node = one_thread(0);
    let mut looping = node.connect();
    let mut other = node.connect();
    let mut watching = node.connect();
    for (meanwhile, outcome) in [("GET {b}mine", "[1]"), ("DEL {b}mine", "nil")] {
        looping.send_args(&[b"EVAL", b"while true do end", b"1", b"b"]);
        until("the script holds the lane", || node.engine.lanes.is_any_suspended());
        watching.send("WATCH {b}mine").expect_silence();
        assert_eq!(other.ask("SCRIPT KILL"), "OK");
        looping.reply();
        assert_eq!(watching.reply(), "OK");
        other.ask(meanwhile);
        assert_eq!(["MULTI", "INCR {b}mine", "EXEC"].map(|line| watching.ask(line)), ["OK", "QUEUED", outcome]);
    }
}

#[test]
fn allow_oom_lets_scripts_and_functions_write_until_the_container_is_full() {
    let node = one_thread(0);
    let mut client = node.connect();
    let set = "return redis.call('SET', KEYS[1], 'v')";
    let library = format!(
        "#!lua name=l\nredis.register_function{{function_name='f', flags={{'allow-oom'}}, \
         callback=function(KEYS) {set} end}}"
    );
    assert_eq!(client.send_args(&[b"FUNCTION", b"LOAD", library.as_bytes()]).reply(), "l");
    assert_eq!(client.ask("SET k v"), "OK");
    node.engine.set_maxmemory(1, Eviction::NoEviction);
    assert!(eval(&mut client, &format!("#!lua\n{set}"), &["1", "k"]).starts_with("-OOM"));
    assert_eq!(eval(&mut client, &format!("#!lua flags=allow-oom\n{set}"), &["1", "k"]), "OK");
    assert_eq!(client.ask("FCALL f 1 k"), "OK");
    node.engine.limits.set_out_of_memory(true);
    assert!(client.ask("FCALL f 1 k").starts_with("-OOM"));
}
