//! Bloom filters: their layout, their false positive rate, their records, and strings that only look like a filter.
use std::ops::Range;

use crate::common::{NOW, digests, engine, engine_seeded, execute, replicate, run};
use ringmaster_engine::{Engine, Protocol};

const GOLDEN_ITEMS: &str = "ada \"\" grace an-item-of-several-words";

fn golden() -> Vec<u8> {
    let words = include_str!("golden/bloom-filter-1.txt").split_whitespace();
    words.flat_map(|word| u64::from_str_radix(word, 16).unwrap().to_be_bytes()).collect()
}

fn store(engine: &Engine, string: &[u8]) {
    assert_eq!(execute(engine, &[b"SET".into(), b"f".into(), string.into()], NOW, Protocol::Resp2).1, "OK");
}

/// Counts the ids for which `command` replies 1.
fn count(engine: &Engine, command: &str, ids: Range<usize>) -> usize {
    let args: Vec<Vec<u8>> =
        [command.into(), "f".into()].into_iter().chain(ids.map(|id| id.to_string().into())).collect();
    let (_, reply) = execute(engine, &args, NOW, Protocol::Resp2);
    assert!(!reply.contains("error"), "{command}");
    reply.matches('1').count()
}

#[test]
fn the_first_layout_is_read_and_written() {
    let engine = engine();
    store(&engine, &golden());
    assert_eq!(run(&engine, &format!("BF.MEXISTS f {GOLDEN_ITEMS} alan")), "[1 1 1 1 0]");
    let seed = "0123456789abcdef".repeat(2);
    run(&engine, &format!("BF.INSERT new ERROR 0.001 CAPACITY 2 EXPANSION 3 SEED {seed} ITEMS {GOLDEN_ITEMS}"));
    assert_eq!(run(&engine, "GET new"), run(&engine, "GET f"));
}

#[test]
fn no_item_is_missed_and_false_positives_match_the_error_rate() {
    const QUERIED: usize = 200_000;
    // This many items fill 8 layers if the first has a capacity of 100.
    const ADDED: usize = 25_500;
    for (error, shape) in [
        (0.1, "25500 NONSCALING"),
        (0.01, "25500 NONSCALING"),
        (0.001, "25500 NONSCALING"),
        (0.01, "25500"),
        (0.01, "100"),
    ] {
        let engine = engine();
        assert_eq!(run(&engine, &format!("BF.RESERVE f {error} {shape}")), "OK");
        assert_eq!(count(&engine, "BF.MADD", 0..ADDED).to_string(), run(&engine, "BF.CARD f"));
        assert_eq!(count(&engine, "BF.MEXISTS", 0..ADDED), ADDED);
        let wrong = count(&engine, "BF.MEXISTS", ADDED..ADDED + QUERIED) as f64;
        let expected = error * QUERIED as f64;
        let bits = run(&engine, "STRLEN f").parse::<f64>().unwrap() * 8.0 / ADDED as f64;
        println!("{error} {shape}: {:.3}% false positives, {bits:.1} bits an item", 100.0 * wrong / QUERIED as f64);
        // The upper bound is three standard deviations of the sample. A rate far below the target would waste memory.
        assert!((expected / 3.0..expected + 3.0 * expected.sqrt()).contains(&wrong), "{error} {shape}: {wrong}");
    }
}

#[test]
fn records_are_short_however_large_the_filter_is() {
    let primary = engine();
    let replica = engine_seeded(7);
    for (line, bytes_max) in [
        ("BF.RESERVE large 0.01 1000000", 110),
        ("BF.ADD large a", 70),
        ("BF.ADD large a", 0),
        ("BF.INSERT grows CAPACITY 1 EXPANSION 1000000 ITEMS a b", 270),
    ] {
        let before = primary.log().appended_bytes();
        run(&primary, line);
        let bytes = primary.log().appended_bytes() - before;
        assert!(bytes <= bytes_max, "{line}: {bytes}");
    }
    replicate(&primary, &replica);
    assert!(replica.used_bytes() > 2_000_000);
    assert_eq!(digests(&primary), digests(&replica));
    assert_eq!(run(&replica, "BF.MEXISTS grows a b c"), "[1 1 0]");
}

#[test]
fn a_filter_that_cannot_grow_any_more_keeps_its_items() {
    for (options, bytes_max, why) in
        [("EXPANSION 2", 300, "memory limit"), ("EXPANSION 1 TIGHTENING 0.99", 1 << 20, "layers")]
    {
        let engine = engine();
        engine.limits.set_string_bytes_max(bytes_max);
        run(&engine, &format!("BF.INSERT f CAPACITY 1 {options}"));
        let capacity_max = run(&engine, "BF.INFO f MAXSCALEDCAPACITY");
        let refused = (0..200).find(|id| run(&engine, &format!("BF.ADD f {id}")).contains(why)).unwrap();
        assert_eq!(count(&engine, "BF.MEXISTS", 0..refused), refused);
        assert_eq!(run(&engine, "BF.CARD f"), capacity_max);
    }
}

#[test]
fn a_damaged_filter_either_works_or_is_refused_unchanged() {
    let engine = engine();
    let golden = golden();
    engine.limits.set_string_bytes_max(1 << 16);
    let patched = |at: usize, bytes: &[u8]| [&golden[..at], bytes, &golden[at + bytes.len()..]].concat();
    let mut strings = vec![[&golden[..], &[0]].concat(), [&golden[..48], &golden[48..].repeat(100)].concat()];
    for (at, byte) in golden.iter().enumerate() {
        strings.push(golden[..at].to_vec());
        strings.extend((0..8).map(|bit| patched(at, &[byte ^ 1 << bit])));
        strings.extend([0, 1, u64::MAX >> 1, u64::MAX].map(|word| patched(at / 8 * 8, &word.to_le_bytes())));
    }
    let mut refused = 0;
    for string in &strings {
        store(&engine, string);
        let before = engine.log().end();
        let added = run(&engine, "BF.MADD f a b c d e f g h");
        let read = ["BF.MEXISTS f a b c d e f g h", "BF.CARD f", "BF.INFO f", "BF.INFO f MAXSCALEDCAPACITY"];
        let read = read.map(|line| run(&engine, line));
        let is_refused = added.contains("WRONGTYPE");
        assert!(read.iter().all(|reply| reply.contains("WRONGTYPE") == is_refused), "{string:?}: {read:?}");
        if is_refused {
            assert_eq!(engine.log().end(), before);
            refused += 1;
        } else {
            assert_eq!(string[..8], golden[..8], "another version is not guessed at");
            assert!(added.contains("error") || read[0] == "[1 1 1 1 1 1 1 1]", "{string:?}");
        }
    }
    assert!((500..strings.len() - 500).contains(&refused), "{refused}");
}
