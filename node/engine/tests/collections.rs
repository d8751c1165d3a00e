//! How hashes, sets, sorted sets and lists are stored: their sizes, their encodings, and scans during a conversion.

use std::collections::BTreeSet;

use ringmaster_engine::Engine;

use crate::common::{engine, engines_seeded, run};

/// Runs `line` for each number. `#` stands for the number, and `@` for the number with 12 digits.
fn fill(engine: &Engine, line: &str, numbers: std::ops::Range<usize>) {
    for number in numbers {
        let reply = run(engine, &line.replace('#', &number.to_string()).replace('@', &format!("{number:012}")));
        assert!(!reply.starts_with("(error)"), "{line}: {reply}");
    }
}

#[test]
fn an_item_takes_less_memory_than_in_valkey() {
    let fields = |count: usize| (0..count).map(|number| format!(" field{number} @")).collect::<String>();
    // The command that adds an item, the items of one key, and the bytes per item here and in Valkey 9.1.
    let rows = [
        (format!("HSET k000000001234{}", fields(20)), 1, 460.0, 563.6),
        (format!("HSET k000000001234 data {}{}", "v".repeat(300), fields(6)), 1, 524.0, 689.2),
        ("HSET k123 # 100#".to_owned(), 400, 7.9, 9.1),
        ("HSETEX a EX 900 FIELDS 1 @ @".to_owned(), 5_000, 70.1, 80.7),
        ("SADD k123 100#".to_owned(), 400, 3.5, 4.5),
        ("SADD k12345 @".to_owned(), 5, 18.4, 25.0),
        ("ZADD k1234 17000000# 500#".to_owned(), 50, 11.8, 13.3),
        ("ZADD k123 # @".to_owned(), 300, 54.6, 71.4),
        ("RPUSH k123 1000#".to_owned(), 200, 4.9, 5.6),
        ("RPUSH k12345 @".to_owned(), 3, 22.7, 35.0),
    ];
    for (line, items, bytes_max, valkey_bytes) in rows {
        let engine = engine();
        let before = engine.used_bytes();
        fill(&engine, &line, 0..items);
        let bytes = (engine.used_bytes() - before) as f64 / items as f64;
        assert!(bytes <= bytes_max && bytes < valkey_bytes, "{line:.40}: {bytes}");
    }
}

#[test]
fn a_thinned_collection_counts_about_as_much_as_a_new_one() {
    const PEAK: usize = 4_000;
    let long = "v".repeat(1_100);
    // The commands that add an element, and those that remove it.
    let rows: [(&[&str], &[&str]); 7] = [
        (&[&format!("HSET k # {long:.70}")], &["HDEL k #"]),
        (&[&format!("HSETEX k EX 900 FIELDS 1 # {long:.70}")], &["HDEL k #"]),
        (&[&format!("SADD k #{long:.70}")], &[&format!("SREM k #{long:.70}")]),
        (&[&format!("ZADD k # #{long:.70}")], &[&format!("ZREM k #{long:.70}")]),
        (&[&format!("RPUSH k #{long}")], &[&format!("LREM k 1 #{long}")]),
        (&["XADD k #-1 f @"], &["XDEL k #-1"]),
        (&["XADD k #-1 f @", "XREADGROUP GROUP g c STREAMS k >"], &["XDEL k #-1", "XACK k g #-1"]),
    ];
    for (add, remove) in rows {
        let [thinned, new] = engines_seeded([1, 1]);
        let apply = |engine: &Engine, lines: &[&str], number: usize| {
            lines.iter().for_each(|line| fill(engine, line, number..number + 1));
        };
        if add.len() > 1 {
            [&thinned, &new].into_iter().for_each(|engine| fill(engine, "XGROUP CREATE k g 0 MKSTREAM", 0..1));
        }
        let (kept, removed): (Vec<_>, Vec<_>) = (0..PEAK).partition(|number| number % 100 == 0);
        (0..PEAK).for_each(|number| apply(&thinned, add, number));
        removed.into_iter().for_each(|number| apply(&thinned, remove, number));
        kept.iter().for_each(|number| apply(&new, add, *number));
        thinned.check_invariants().unwrap();
        // An element may be left with a block of its own, and a pending entry also with chunks of IDs.
        let bytes = thinned.used_bytes();
        let bytes_max = new.used_bytes() + (128 * add.len() * kept.len()) as u64;
        assert!(bytes <= bytes_max, "{:.30}: {bytes} of {bytes_max}", add[0]);
    }
}

#[test]
fn encodings_change_at_the_default_limits_of_valkey() {
    let long = "x".repeat(65);
    for (line, len_max, small, large) in [
        ("HSET k f# #", 512, "listpack", "hashtable"),
        ("SADD k #", 512, "intset", "hashtable"),
        ("SADD k m#", 128, "listpack", "hashtable"),
        ("ZADD k # m#", 128, "listpack", "skiplist"),
        ("RPUSH k @", 584, "listpack", "quicklist"),
    ] {
        let engine = engine();
        let encoding = || run(&engine, "OBJECT ENCODING k").replace('"', "");
        for (numbers, expected) in [(0..3, small), (3..len_max, small), (len_max..len_max + 1, large)] {
            fill(&engine, line, numbers);
            assert_eq!(encoding(), expected, "{line}");
        }
        if let Some(start) = line.strip_suffix('#') {
            run(&engine, "DEL k");
            run(&engine, &format!("{start}{long}").replace('#', "1"));
            assert_eq!(encoding(), large, "{line}");
        }
    }
}

#[test]
fn a_small_set_of_integers_is_in_ascending_order() {
    for len in [5, 400] {
        let engine = engine();
        let mut ints: Vec<i64> = (0..len).map(|number| (-3i64).wrapping_pow(number)).collect();
        ints.iter().for_each(|int| assert_eq!(run(&engine, &format!("SADD k {int}")), "1"));
        ints.sort_unstable();
        let expected: Vec<String> = ints.iter().map(|int| format!("\"{int}\"")).collect();
        assert_eq!(run(&engine, "SMEMBERS k"), format!("[{}]", expected.join(" ")));
        assert_eq!(run(&engine, "SMISMEMBER k 1 01 +1 1.0 2"), "[1 0 0 0 0]");
    }
}

#[test]
fn a_union_has_each_member_once_however_its_sources_store_it() {
    let engine = engine();
    fill(&engine, "ZADD {k}a 1 #", 0..10);
    fill(&engine, "SADD {k}b #", 5..300);
    fill(&engine, "ZADD {k}c 1 #", 7..1_000);
    assert_eq!(run(&engine, "ZUNIONSTORE {k}d 3 {k}c {k}a {k}b"), "1000");
    assert_eq!(run(&engine, "ZMSCORE {k}d 0 5 7 10 300"), r#"["1" "2" "3" "2" "1"]"#);
    fill(&engine, "SADD {k}table #", 200..1_000);
    assert_eq!(run(&engine, "SADD {k}packed 7 x 07 999"), "4");
    assert_eq!(run(&engine, "SUNIONSTORE {k}small {k}b {k}packed"), "298");
    assert_eq!(run(&engine, "SUNIONSTORE {k}b {k}table {k}b {k}packed"), "997");
    assert_eq!(run(&engine, "SCARD {k}b"), "997");
}

#[test]
fn a_scan_returns_the_elements_that_stay_when_a_table_is_replaced_by_a_small_collection() {
    for (add, scan) in
        [("HSET k # v", "HSCAN k # NOVALUES"), ("SADD k #", "SSCAN k #"), ("ZADD k 1 #", "ZSCAN k # NOSCORES")]
    {
        let engine = engine();
        let step = |cursor: &str| -> Vec<String> {
            let reply = run(&engine, &scan.replace('#', cursor)).replace(['[', ']', '"'], "");
            reply.split_whitespace().map(str::to_owned).collect()
        };
        fill(&engine, add, 0..600);
        let cursor = step("0").remove(0);
        assert_ne!(cursor, "0");
        run(&engine, "DEL k");
        fill(&engine, add, 0..100);
        let mut rest = step(&cursor);
        assert_eq!(rest.remove(0), "0");
        assert_eq!(BTreeSet::from_iter(rest), (0..100).map(|number| number.to_string()).collect());
    }
}

#[test]
fn a_negative_count_is_met_exactly_or_refused() {
    let engine = engine();
    for (write, command) in [("SADD k a", "SRANDMEMBER"), ("HSET k a 1", "HRANDFIELD"), ("ZADD k 1 a", "ZRANDMEMBER")] {
        run(&engine, "DEL k");
        run(&engine, write);
        assert_eq!(run(&engine, &format!("{command} k -3")), r#"["a" "a" "a"]"#);
        assert!(run(&engine, &format!("{command} k -1048577")).contains("at most 1048576 elements"), "{command}");
    }
}
