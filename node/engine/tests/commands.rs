//! Checks exact replies. Each file in `tests/cases/*.txt` is a transcript that runs on its own engine.
//!
//! `> COMMAND` is executed with RESP2, and `3> COMMAND` with RESP3. The next line is the expected reply, as formatted
//! by `crate::common::show`. `@ MS` advances the clock. Expected replies follow the Redis and Valkey documentation, or
//! their source code where the documentation is silent.

use crate::common::{NOW, engine, execute, words};
use ringmaster_engine::{Ctx, Engine, EngineConfig, Protocol, ReplyBuf, UnixMs, lookup};
use ringmaster_ring::Database;

/// If `is_cold`, all eligible values are moved to a disk tier before each command.
fn run_transcript(name: &str, script: &str, is_cold: bool) {
    let cluster_mode = name != "search.txt";
    let engine = Engine::new(EngineConfig { hash_seed: [1, 2], cluster_mode, ..EngineConfig::default() });
    let mut now = NOW;
    let mut failures = Vec::new();
    let mut lines = script.lines().enumerate().filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'));
    while let Some((number, line)) = lines.next() {
        if let Some(ms) = line.strip_prefix("@ ") {
            now = UnixMs(now.0 + ms.parse::<u64>().unwrap());
            continue;
        }
        let (protocol, command) = match line.strip_prefix("3> ") {
            Some(command) => (Protocol::Resp3, command),
            None => {
                (Protocol::Resp2, line.strip_prefix("> ").unwrap_or_else(|| panic!("{name}:{}: {line}", number + 1)))
            }
        };
        let (_, expected) = lines.next().unwrap();
        if is_cold {
            crate::common::tier::make_all_cold(&engine);
        }
        let (_, reply) = execute(&engine, &words(command), now, protocol);
        // MEMORY USAGE reports the size in RAM, which differs for a cold value.
        if reply != expected && !(is_cold && command.starts_with("MEMORY USAGE")) {
            failures.push(format!("{name}:{}: {command}\n  expected {expected}\n  got      {reply}", number + 1));
        }
    }
    assert!(failures.is_empty(), "cold: {is_cold}\n{}", failures.join("\n"));
}

macro_rules! transcripts {
    ($($name:ident: $file:literal,)*) => {
        $(#[test]
        fn $name() {
            [false, true].into_iter().for_each(|is_cold| run_transcript($file, include_str!(concat!("cases/", $file)), is_cold));
        })*
    };
}

transcripts! {
    strings_reply_as_redis_does: "strings.txt",
    keys_reply_as_redis_does: "keys.txt",
    hashes_reply_as_redis_does: "hashes.txt",
    sorted_sets_reply_as_redis_does: "sorted_sets.txt",
    lists_reply_as_redis_does: "lists.txt",
    sets_reply_as_redis_does: "sets.txt",
    bits_reply_as_redis_does: "bits.txt",
    hyperloglogs_reply_as_redis_does: "hyperloglogs.txt",
    bloom_filters_reply_as_documented: "bloom_filters.txt",
    json_commands_reply_as_redis_does: "json.txt",
    searches_reply_as_redis_does: "search.txt",
    streams_reply_as_redis_does: "streams.txt",
    stream_groups_reply_as_redis_does: "stream_groups.txt",
    dumps_reply_as_redis_does: "dumps.txt",
    other_strings_reply_as_valkey_does: "other_strings.txt",
    geo_commands_reply_as_valkey_does: "geo.txt",
    sorting_replies_as_valkey_does: "sort.txt",
    expiring_fields_reply_as_valkey_does: "hash_expiry.txt",
    conditions_counters_and_combinations_reply_as_redis_8_does: "redis_8_values.txt",
    stream_deletions_and_releases_reply_as_redis_8_does: "redis_8_streams.txt",
}

#[test]
fn a_no_touch_client_resets_idle_time_only_with_touch() {
    let engine = engine();
    let later = UnixMs(NOW.0 + 10_000);
    assert_eq!(crate::common::run(&engine, "SET k v"), "OK");
    let ctx = Ctx { touches: false, ..Ctx::new(later, Database::ZERO, &|_| true) };
    for (args, idle_s) in [(&[&b"get"[..], b"k"][..], "10"), (&[b"strlen", b"k"], "10"), (&[b"touch", b"k"], "0")] {
        engine.execute(lookup(args[0]).unwrap(), args, &ctx, &mut ReplyBuf::default());
        assert_eq!(
            crate::common::run_at(&engine, "OBJECT IDLETIME k", later),
            idle_s,
            "after {}",
            args[0].escape_ascii()
        );
    }
}

#[test]
fn keys_that_expire_are_counted_for_each_database() {
    let engine = Engine::new(EngineConfig { cluster_mode: false, ..EngineConfig::default() });
    for (db, line, expected) in [
        (0, "SET a 1 PX 1000", [1, 0, 0]),
        (3, "SET a 1 PX 3000", [1, 1, 0]),
        (3, "SET b 1", [1, 1, 0]),
        (3, "PEXPIRE b 5000", [1, 2, 0]),
        (3, "SET b 2 PX 7000", [1, 2, 0]),
        (3, "RENAME b c", [1, 2, 0]),
        (3, "MOVE c 5", [1, 1, 1]),
        (3, "COPY a d", [1, 2, 1]),
        (3, "PERSIST d", [1, 1, 1]),
        (3, "SET a 2", [1, 0, 1]),
        (0, "SWAPDB 0 3", [0, 1, 1]),
        (5, "DEL c", [0, 1, 0]),
        (3, "FLUSHDB", [0, 0, 0]),
        (5, "SET a 1 PX 1000", [0, 0, 1]),
        (5, "SET b 1 PX 3000", [0, 0, 2]),
    ] {
        crate::common::run_in(&engine, db, line, NOW);
        assert_eq!([0, 3, 5].map(|db| engine.volatile_count_in(Database::from_byte(db))), expected, "{line}");
    }
    assert_eq!([0, 5].map(|db| engine.mean_ttl_ms(Database::from_byte(db), NOW)), [0, 2_000]);
    assert_eq!(
        engine.mean_ttl_ms(Database::from_byte(5), UnixMs(NOW.0 + 2_000)),
        1_000,
        "without the key that has expired"
    );
}
