//! Tests administrative commands: CLIENT, SLOWLOG, MONITOR, LATENCY, CONFIG, INFO, DEBUG and SHUTDOWN.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use ringmaster_engine::{Ctx, ReplyBuf, UnixMs, lookup};
use ringmaster_node::serve::{DebugCommand, Watchdog};
use ringmaster_ring::Database;
use ringmaster_testkit::wait::Wait;

use super::control_plane::FakeDeparture;
use super::harness::{Client, Node, TIMEOUT, until};

#[test]
fn client_pause_delays_commands_until_it_ends() {
    let node = Node::primary();
    let mut admin = node.connect();
    let mut client = node.connect();
    assert_eq!(admin.ask("CLIENT PAUSE 60000 WRITE"), "OK");
    assert_eq!(client.ask("GET b"), "nil");
    client.send("SET b 1").send("GET b").expect_silence();
    assert_eq!(admin.ask("CLIENT UNPAUSE"), "OK");
    assert_eq!((client.reply(), client.reply()), ("OK".into(), "1".into()));
    let began = Instant::now();
    assert_eq!(admin.ask("CLIENT PAUSE 150"), "OK");
    assert_eq!(client.ask("GET b"), "1");
    assert!(began.elapsed() >= Duration::from_millis(140), "{:?}", began.elapsed());
    for (line, error) in [
        ("CLIENT PAUSE x", "-ERR timeout is not an integer or out of range"),
        ("CLIENT PAUSE -1", "-ERR timeout is negative"),
        ("CLIENT PAUSE 1 SOME", "-ERR CLIENT PAUSE mode must be WRITE or ALL"),
    ] {
        assert_eq!(admin.ask(line), error);
    }
}

#[test]
fn client_pause_write_delays_a_transaction_only_for_its_writes() {
    let node = Node::primary();
    let mut admin = node.connect();
    let mut client = node.connect();
    let library = "#!lua name=l\nredis.register_function('writes', function() return 2 end) \
        redis.register_function{function_name='reads', callback=function() return 1 end, flags={'no-writes'}}";
    assert_eq!(admin.send_args(&[b"FUNCTION", b"LOAD", library.as_bytes()]).reply(), "l");
    for (request, waits, reply) in [
        ("EVAL|#!lua flags=no-writes\nreturn 1|0", false, "1"),
        ("EVAL_RO|return 1|0", false, "1"),
        ("FCALL|reads|0", false, "1"),
        ("FCALL_RO|reads|0", false, "1"),
        ("PUBSUB|CHANNELS", false, "[]"),
        ("SCRIPT|FLUSH", false, "OK"),
        ("EVAL|return 1|0", true, "1"),
        ("FCALL|writes|0", true, "2"),
        ("PUBLISH|news|x", true, "0"),
        ("DEL|b", true, "0"),
        ("FUNCTION|DELETE|l", true, "OK"),
    ] {
        let args: Vec<&[u8]> = request.split('|').map(str::as_bytes).collect();
        assert_eq!(
            [client.ask("MULTI"), client.ask("GET b"), client.send_args(&args).reply()],
            ["OK", "QUEUED", "QUEUED"]
        );
        assert_eq!(admin.ask("CLIENT PAUSE 600000 WRITE"), "OK");
        client.send("EXEC");
        if waits {
            client.expect_silence();
            admin.ask("CLIENT UNPAUSE");
        }
        assert_eq!(client.reply(), format!("[nil {reply}]"), "{request}");
        admin.ask("CLIENT UNPAUSE");
    }
}

/// Otherwise a busy primary with a slow replica would never remove its expired keys.
#[test]
fn only_a_pause_that_a_client_requests_stops_expiry() {
    let node = Node::primary();
    node.shared.hold_writes(Duration::from_secs(600));
    assert!(!node.shared.is_paused_by_client());
    for (request, is_paused) in [("CLIENT PAUSE 600000 WRITE", true), ("CLIENT UNPAUSE", false)] {
        assert_eq!(node.connect().ask(request), "OK");
        assert_eq!(node.shared.is_paused_by_client(), is_paused);
    }
}

#[test]
fn client_list_and_client_kill_apply_their_filters() {
    let node = Node::primary();
    let mut admin = node.connect();
    let mut subscriber = node.connect();
    let mut worker = node.connect();
    subscriber.ask("SUBSCRIBE a");
    worker.ask("CLIENT SETNAME worker");
    worker.send("BLPOP b 0").expect_silence();
    until("it waits", || node.engine.lanes.waiter_count() == 1);
    let count = |list: String| list.lines().count();
    assert_eq!(count(admin.ask("CLIENT LIST")), 3);
    assert_eq!(count(admin.ask("CLIENT LIST TYPE pubsub")), 1);
    assert_eq!(count(admin.ask("CLIENT LIST TYPE normal SKIPME yes")), 1);
    let list = admin.ask("CLIENT LIST NAME worker");
    assert!(list.contains("flags=b") && list.contains("cmd=blpop"), "{list}");
    assert!(admin.ask("CLIENT LIST TYPE other").starts_with("-ERR Unknown client type"));
    assert_eq!(admin.ask("CLIENT LIST ID x"), "-ERR syntax error");
    assert_eq!(admin.ask("CLIENT KILL TYPE pubsub"), "1");
    subscriber.expect_closed();
    assert_eq!(admin.ask("CLIENT KILL MAXAGE 1000"), "0");
    assert_eq!(admin.ask("CLIENT KILL MAXAGE 0"), "-ERR maxage should be greater than 0");
    assert_eq!(admin.ask("CLIENT KILL NAME worker NAME other"), "0", "the last of a repeated filter counts");
    assert_eq!(admin.ask("CLIENT KILL NAME worker NOT-NAME worker"), "0");
    assert_eq!(admin.ask("CLIENT KILL NAME other NAME worker"), "1");
    worker.expect_closed();
    // The worker's connection closes before its BLPOP is removed from the engine.
    Wait::up_to(Duration::from_secs(5)).until("the wait ends", || node.engine.lanes.waiter_count() == 0);
}

#[test]
fn slowlog_records_slow_commands() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 2"), "OK");
    client.ask("SLOWLOG RESET");
    client.ask("RPUSH b 1 2 3");
    client.ask("LRANGE b 0 -1");
    client.ask("KEYS *");
    let entries = client.ask("SLOWLOG GET 1");
    assert!(entries.starts_with("[[") && entries.contains("[KEYS *]"), "{entries}");
    assert_eq!(client.ask("SLOWLOG LEN"), "2");
    assert_eq!(client.ask("CONFIG SET slowlog-log-slower-than -1"), "OK");
    client.ask("SLOWLOG RESET");
    client.ask("KEYS *");
    assert_eq!(client.ask("SLOWLOG GET"), "[]");
    assert_eq!(client.ask("CONFIG GET slowlog-*"), "[slowlog-log-slower-than -1 slowlog-max-len 2]");
}

/// A threshold of 0 is used to see everything that an application sends, whatever the command and the client.
#[test]
fn the_slow_log_has_every_command_of_every_client_once_its_threshold_is_zero() {
    let node = Node::primary();
    let mut admin = node.connect();
    let mut client = node.connect();
    assert_eq!(client.ask("CLIENT SETNAME shop"), "OK");
    assert_eq!(admin.ask("CONFIG SET slowlog-log-slower-than 0"), "OK");
    let sent = ["SET b 1", "GET b", "MGET b b", "MULTI", "INCR b", "STRLEN b", "EXEC", "AUTH secret"];
    sent.into_iter().for_each(|words| drop(client.ask(words)));
    let log = admin.ask("SLOWLOG GET -1");
    for words in ["SET b 1", "GET b", "MGET b b", "INCR b", "STRLEN b", "AUTH (redacted)"] {
        let entry = format!("[{words}] {} shop]", client.stream.local_addr().unwrap());
        assert!(log.contains(&entry), "{entry} in {log}");
    }
    assert!(!log.contains("[EXEC]"), "its commands are there");
    assert_eq!(admin.ask("SLOWLOG RESET"), "OK");
    assert_eq!(admin.ask("COMMANDLOG LEN slow"), "1", "that request");
}

#[test]
fn the_command_logs_have_a_blocking_command_once_its_wait_has_ended() {
    let node = Node::primary();
    let mut admin = node.connect();
    let mut client = node.connect();
    let id = client.ask("CLIENT ID");
    assert_eq!(admin.ask("CONFIG SET slowlog-log-slower-than 0 commandlog-request-larger-than 0"), "OK");
    let counts = |admin: &mut Client, words: &str| {
        ["slow", "large-request"].map(|log| admin.ask(&format!("COMMANDLOG GET -1 {log}")).matches(words).count())
    };
    for (timeout, end) in [(1_001, "RPUSH b 1"), (1_002, "CLIENT UNBLOCK ID"), (1_003, "CLIENT UNBLOCK ID ERROR")] {
        let request = format!("BLPOP b {timeout}");
        client.send(&request);
        until("it waits", || admin.ask(&format!("CLIENT LIST ID {id}")).contains("flags=b"));
        assert_eq!(counts(&mut admin, &request), [0, 0], "{end}");
        assert_eq!(admin.ask(&end.replace("ID", &id)), "1");
        client.reply();
        assert_eq!(counts(&mut admin, &request), [1, 1], "{end}");
    }
    for request in ["BLPOP b 0.01", "WAIT 5 10"] {
        client.ask(request);
        assert_eq!(counts(&mut admin, request), [1, 1], "{request}");
    }
}

#[test]
fn the_slow_log_has_the_commands_that_a_script_has_executed() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("CONFIG SET slowlog-log-slower-than 0"), "OK");
    client.ask("EVAL redis.call('get','b');redis.pcall('get');redis.pcall('multi');redis.call('ping') 1 b");
    let log = client.ask("SLOWLOG GET -1");
    let [script, ping, get] = ["[EVAL ", "[ping]", "[get b]"].map(|words| log.find(words).unwrap());
    assert!(script < ping && ping < get && !log.contains("[get]") && !log.contains("[multi]"), "{log}");
}

/// A normally fast command may have to wait for a lock, and the server cannot know in advance that it should time that
/// command.
#[test]
fn the_slow_log_has_normally_fast_commands_that_were_delayed() {
    let node = Node::primary();
    let mut client = node.connect();
    let began = Instant::now();
    while !client.ask("SLOWLOG GET").contains("[GET b]") {
        assert!(began.elapsed() < TIMEOUT, "it is never there");
        let (begun, has_begun) = channel();
        let permit = |_| {
            begun.send(()).unwrap();
            std::thread::sleep(Duration::from_millis(50));
            true
        };
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let ctx = Ctx::new(UnixMs(1), Database::ZERO, &permit);
                node.engine.execute(lookup(b"del").unwrap(), &[b"del", b"b"], &ctx, &mut ReplyBuf::default())
            });
            has_begun.recv().unwrap();
            assert_eq!(client.ask("GET b"), "nil");
        });
    }
}

#[test]
fn commandlog_records_large_requests_and_large_replies_separately() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("CONFIG SET commandlog-request-larger-than 1000 commandlog-reply-larger-than 1000"), "OK");
    assert_eq!(client.send_args(&[b"SET", b"b", &[b'v'; 20_000]]).reply(), "OK");
    assert_eq!(client.ask("GET b").len(), 20_000);
    assert_eq!(
        (client.ask("COMMANDLOG LEN large-request"), client.ask("COMMANDLOG LEN large-reply")),
        ("1".into(), "1".into())
    );
    let entries = client.ask("COMMANDLOG GET -1 large-reply");
    assert!(entries.contains(" 20010 [GET b] "), "{entries}");
    assert_eq!(client.ask("COMMANDLOG RESET large-reply"), "OK");
    assert_eq!(client.ask("COMMANDLOG GET 1 large-reply"), "[]");
    assert!(client.ask("COMMANDLOG LEN huge").starts_with("-ERR type should be one of"));
}

#[test]
fn monitor_shows_other_clients_commands_without_passwords() {
    let node = Node::primary();
    let mut monitor = node.connect();
    let mut client = node.connect();
    assert_eq!(monitor.ask("MONITOR"), "OK");
    let sent = ["SET b 1", "CONFIG GET port", "AUTH secret", "MULTI", "GET b", "EXEC"];
    sent.into_iter().for_each(|words| drop(client.ask(words)));
    client.send_args(&[b"EVAL", b"return redis.call('GET', KEYS[1])", b"1", b"b"]).reply();
    let from = format!("[0 {}]", client.stream.local_addr().unwrap());
    for expected in [
        format!("{from} \"SET\" \"b\" \"1\""),
        format!("{from} \"AUTH\" \"(redacted)\""),
        format!("{from} \"MULTI\""),
        format!("{from} \"GET\" \"b\""),
        format!("{from} \"EXEC\""),
        "[0 lua] \"GET\" \"b\"".to_owned(),
        format!("{from} \"EVAL\" \"return redis.call('GET', KEYS[1])\" \"1\" \"b\""),
    ] {
        let line = monitor.reply();
        assert!(line.ends_with(&expected), "{line} instead of {expected}");
    }
    assert!(client.ask("CLIENT LIST").contains(" flags=O "));
    assert_eq!(monitor.ask("RESET"), "RESET");
    client.ask("GET b");
    monitor.expect_silence();
}

#[test]
fn latency_reports_slow_events_and_histograms() {
    let node = with_debug();
    let mut client = node.connect();
    assert!(client.ask("LATENCY DOCTOR").contains("disabled"));
    assert_eq!(client.ask("CONFIG SET latency-monitor-threshold 20"), "OK");
    (0..3).for_each(|_| assert_eq!(client.ask("PING"), "PONG"));
    assert_eq!(client.ask("DEBUG SLEEP 0.03"), "OK");
    let latest = client.ask("LATENCY LATEST");
    assert!(latest.starts_with("[[command 1"), "{latest}");
    assert_eq!(client.ask("LATENCY HISTORY command").matches('[').count(), 2);
    assert!(client.ask("LATENCY GRAPH command").contains("all time high"));
    assert_eq!((client.ask("LATENCY RESET"), client.ask("LATENCY LATEST")), ("1".into(), "[]".into()));
    let histogram = client.ask("LATENCY HISTOGRAM ping get");
    assert!(histogram.starts_with("[ping [calls 3 histogram_usec [") && histogram.ends_with(" 3]]]"), "{histogram}");
}

#[test]
fn config_set_accepts_harmless_settings_and_refuses_unsupported_ones_with_a_reason() {
    let node = Node::primary();
    let mut client = node.connect();
    for accepted in
        ["maxmemory-samples 10", "HZ 50 activedefrag yes", "slave-read-only yes", "maxmemory 0kb", "appendonly no"]
    {
        assert_eq!(client.ask(&format!("CONFIG SET {accepted}")), "OK", "{accepted}");
    }
    assert_eq!(client.send_args(&[b"CONFIG", b"SET", b"save", b""]).reply(), "OK");
    assert_eq!(client.ask("CONFIG GET hz maxmemory-samples"), "[hz 50 maxmemory-samples 10]");
    for (refused, why) in [
        ("hz 20 appendonly yes", "is set by 'storage'"),
        ("maxmemory 100mb", "change memory.max of the CacheCluster instead"),
        ("locale-collate de_DE", "compared byte by byte"),
        ("hz fast", "couldn't be parsed into an integer"),
        ("activedefrag 1", "argument must be 'yes' or 'no'"),
        ("hz 1 hz 2", "duplicate parameter"),
        ("lua-time-limit 1 busy-reply-threshold 2", "duplicate parameter"),
    ] {
        let reply = client.ask(&format!("CONFIG SET {refused}"));
        assert!(reply.starts_with("-ERR CONFIG SET failed") && reply.contains(why), "{refused}: {reply}");
    }
    assert_eq!(client.ask("CONFIG GET hz"), "[hz 50]", "all or nothing");
}

#[test]
fn acllog_max_len_and_latency_tracking_take_effect() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("CONFIG SET acllog-max-len 1 latency-tracking no"), "OK");
    for user in ["earlier", "later"] {
        assert!(client.ask(&format!("AUTH {user} secret")).starts_with("-WRONGPASS"));
    }
    let log = client.ask("ACL LOG");
    assert!(log.contains("later") && !log.contains("earlier"), "{log}");
    assert!(!client.ask("INFO latencystats").contains("p50"));
    assert_eq!(client.ask("CONFIG SET latency-tracking yes"), "OK");
    assert!(client.ask("INFO latencystats").contains("p50"));
}

/// Status pages and exporters read these fields without checking that they exist.
#[test]
fn info_has_the_fields_that_dashboards_read() {
    const FIELDS: &str = "redis_version redis_mode os tcp_port uptime_in_seconds uptime_in_days connected_clients \
        blocked_clients maxclients used_memory used_memory_human used_memory_rss used_memory_peak used_memory_peak_human \
        used_memory_lua_human maxmemory mem_fragmentation_ratio total_system_memory rdb_last_save_time rdb_bgsave_in_progress \
        rdb_last_bgsave_status aof_enabled total_connections_received total_commands_processed instantaneous_ops_per_sec \
        instantaneous_input_kbps instantaneous_output_kbps keyspace_hits keyspace_misses expired_keys evicted_keys \
        total_error_replies role connected_slaves used_cpu_sys used_cpu_user";
    let node = Node::primary();
    let mut client = node.connect();
    assert!(client.ask("NOSUCH").starts_with('-') && client.ask("GET").starts_with('-'));
    let info = client.ask("INFO");
    let value = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let missing: Vec<&str> = FIELDS.split_ascii_whitespace().filter(|name| value(name).is_none()).collect();
    assert_eq!(missing, <[&str; 0]>::default());
    assert_eq!((value("total_error_replies"), value("errorstat_ERR")), (Some("2"), Some("count=2")));
    assert!(client.ask("INFO latencystats").contains("latency_percentiles_usec_info:p50="));
}

fn with_debug() -> Node {
    Node::with(|config| (config.cluster_mode, config.debug_command) = (false, DebugCommand::Yes))
}

#[test]
fn debug_is_refused_unless_enabled_at_startup() {
    let node = Node::primary();
    assert!(node.connect().ask("DEBUG SLEEP 0").starts_with("-ERR DEBUG command not allowed."));
    let local = Node::with(|config| config.debug_command = DebugCommand::Local);
    assert_eq!(local.connect().ask("DEBUG SLEEP 0"), "OK");
    assert_eq!(local.connect().ask("CONFIG GET enable-debug-command"), "[enable-debug-command local]");
}

#[test]
fn the_watchdog_detects_a_stuck_serving_thread() {
    let node = with_debug();
    let is_stuck_within = |limit: Duration| {
        let began = Instant::now();
        let mut watchdog = Watchdog::new(25);
        while began.elapsed() < limit {
            if watchdog.is_any_stuck(&node.shared.stats) {
                return true;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        false
    };
    assert!(!is_stuck_within(Duration::from_millis(3_500)), "every thread runs");
    let mut client = node.connect();
    client.send("DEBUG SLEEP 6");
    assert!(is_stuck_within(Duration::from_secs(6)));
    assert_eq!(client.reply(), "OK");
}

#[test]
fn debug_digest_matches_valkey() {
    let node = with_debug();
    let mut client = node.connect();
    assert_eq!(client.ask("DEBUG DIGEST"), "0".repeat(40));
    for words in [
        "SET s hello",
        "SET n 12345",
        "RPUSH l a b 1 -7",
        "SADD u x y 3",
        "SADD i 1 2 3",
        "ZADD z 1 one 0.1 tenth -2.5 neg inf top 1e300 huge 3.14159265358979 pi 1e21 e21 1234567890123456789 big",
        "HSET h f v n 1",
        "XADD x 1-1 a 1 b 2",
        "XADD x 5-0 c 3",
        "SET e gone EX 100000",
    ] {
        client.ask(words);
    }
    client.send_args(&[b"SET", b"b", b""]).reply();
    // The digests that Valkey 9.1.2 returns for the same data.
    assert_eq!(
        client.ask("DEBUG DIGEST-VALUE s n b l u i z h x e nosuch"),
        "[36b23a1456b2dce2c3ed252c456761301dba8060 e1cf90774e995ae03de66e8109dc5cb9d9c2dc83 \
         8b3447c33a834b810e3e181b6fd6a2ee1020921c 65139943f97fad1fefacec05b5b8f12557f5b375 \
         415a07507e2348d139f9fd645a024f6be569dd65 2a462a3f51a1db89738ebbeef0c47ce1bbc85246 \
         8adc4aebece630e63beb7b6727410e20fade436a ad9a818d75d51dd3c55d5905f22259a91bbc4b14 \
         399e4603d6d46a82ff4ae306ca4f286e5db30ed5 f018727cd53efd60fcf7b833a11c8b0a8642fbb0 \
         0000000000000000000000000000000000000000]"
    );
    assert_eq!(client.ask("DEBUG DIGEST"), "a99b6e5806bf7a233a52081516bc4a33f9111d10");
    assert_eq!(client.ask("DEBUG RELOAD"), "OK");
    assert_eq!(client.ask("SELECT 3"), "OK");
    assert_eq!(client.ask("SET other v"), "OK");
    assert_eq!(client.ask("DEBUG DIGEST"), "7807eaabc4f9ef1f4339bf228b9c6a387b5c33c4");
}

#[test]
fn debug_shows_a_keys_encoding_and_disables_active_expiry() {
    let node = with_debug();
    let mut client = node.connect();
    assert_eq!(client.ask("SET k abc PX 1"), "OK");
    assert_eq!(client.ask("SET s abc"), "OK");
    assert_eq!(client.ask("DEBUG OBJECT nosuch"), "-ERR no such key");
    assert!(client.ask("DEBUG OBJECT s").contains(" encoding:embstr serializedlength:4 "));
    assert!(!client.ask("DEBUG OBJECT s FAST").contains("serializedlength"));
    assert_eq!(client.ask("DEBUG SET-ACTIVE-EXPIRE 0"), "OK");
    assert_eq!(client.ask("DEBUG SLEEP 0.01"), "OK");
    let far = ringmaster_engine::UnixMs(u64::MAX);
    assert_eq!(node.engine.expire_cycle(far, 100, &|_| true), 0);
    assert_eq!(client.ask("DEBUG SET-ACTIVE-EXPIRE 1"), "OK");
    assert_eq!(node.engine.expire_cycle(far, 100, &|_| true), 1);
    assert!(client.ask("DEBUG JMAP").starts_with("-ERR unknown subcommand or wrong number of arguments for 'JMAP'."));
    let cluster = Node::with(|config| config.debug_command = DebugCommand::Yes);
    let mut client = cluster.connect();
    assert!(client.ask("DEBUG OBJECT a").starts_with("-MOVED 15495 "), "its slot is elsewhere");
    assert_eq!(client.ask("DEBUG OBJECT b"), "-ERR no such key");
}

#[test]
fn shutdown_requests_the_members_replacement() {
    let node = Node::primary();
    let mut client = node.connect();
    assert_eq!(client.ask("SHUTDOWN"), "-ERR Errors trying to SHUTDOWN. Check logs.", "there is nobody to ask");
    assert_eq!(client.ask("SHUTDOWN ABORT"), "-ERR No shutdown in progress.");
    let is_leaving = Arc::new(AtomicBool::new(false));
    node.shared.attach(FakeDeparture(Arc::clone(&is_leaving)));
    for wrong in ["SHUTDOWN foo", "SHUTDOWN SAVE NOSAVE", "SHUTDOWN ABORT NOW"] {
        assert_eq!(client.ask(wrong), "-ERR syntax error");
    }
    assert!(client.ask("SHUTDOWN SAVE").starts_with("-ERR this member keeps no snapshots on disk"));
    assert!(!is_leaving.load(Ordering::SeqCst));
    client.send("SHUTDOWN NOSAVE NOW FORCE").expect_silence();
    until("it asks", || is_leaving.load(Ordering::SeqCst));
    let mut other = node.connect();
    assert_eq!(other.ask("SET b v"), "OK", "it serves until it is replaced");
    assert!(other.ask("SHUTDOWN ABORT").starts_with("-ERR this member has asked to be replaced"));
    let mut node = node;
    node.handle.take().unwrap().shutdown();
    client.expect_closed();
}

#[test]
fn commands_for_what_the_operator_or_ring_manages_are_refused_with_a_reason() {
    let node = Node::primary();
    let mut client = node.connect();
    for words in ["REPLICAOF NO ONE", "SLAVEOF 127.0.0.1 6379"] {
        assert!(client.ask(words).starts_with("-ERR REPLICAOF is not allowed: the operator decides"));
    }
    for words in ["SAVE", "BGSAVE", "BGSAVE SCHEDULE"] {
        assert!(client.ask(words).starts_with("-ERR this member keeps no snapshots on disk"));
    }
    assert_eq!(client.ask("BGSAVE nonsense"), "-ERR syntax error");
    assert!(client.ask("MODULE LOAD /x.so").starts_with("-ERR members load no modules"));
    assert_eq!(
        client.ask("MODULE LIST"),
        "[[name ReJSON ver 80000 path  args []] [name search ver 80000 path  args []]]"
    );
    assert!(client.ask("LASTSAVE").parse::<u64>().unwrap() > 1_700_000_000);
    assert!(client.ask("CLUSTER FAILOVER").starts_with("-ERR the ring decides"));
}
