//! Compression: clients see the same values, every copy stores the same bytes, and dictionaries come and go by
//! themselves. The properties of replication, slot migration and restores also use compressed values.

use std::collections::BTreeMap;
use std::ops::Range;

use proptest::prelude::*;
use ringmaster_engine::*;
use ringmaster_ring::{CompressionUse, Database, Seq, ShardEpoch, SlotRange};

use crate::common::tier::make_all_cold;
use crate::common::writes::{command, key};
use crate::common::*;

const SHOP: u8 = 16;
const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

/// About 400 bytes of JSON. Each `kind` has other field names.
fn document(kind: u64, number: usize) -> String {
    let mix = |a: u64, b: u64| (a * 1_000_003 + b + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    let fields = (0..14).map(|field| format!(r#""{:016x}":{}"#, mix(kind, field), mix(number as u64, field) % 9_000));
    format!(r#"{{"id":{number},"description":"an article of our shop",{}}}"#, Vec::from_iter(fields).join(","))
}

/// A primary with compression on, outside buckets and in one bucket.
struct Primary {
    engine: Engine,
    compressor: Compressor,
    now: UnixMs,
}

impl Primary {
    fn new() -> Self {
        let engine = engine();
        engine.set_buckets(&[(SHOP, BucketLimits { bytes_max: 64 << 20, ..BucketLimits::default() })].into());
        engine.compression.configure(true, &[SHOP]);
        Self { engine, compressor: Compressor::default(), now: NOW }
    }

    /// With 2,000 compressed documents in database 0.
    fn filled() -> Self {
        let mut primary = Self::new();
        primary.fill(0, 1, 0..2_000);
        primary.settle(0);
        primary
    }

    fn fill(&self, db: u8, kind: u64, numbers: Range<usize>) {
        for number in numbers {
            assert_eq!(run_in(&self.engine, db, &format!("SET k{number} '{}'", document(kind, number)), NOW), "OK");
        }
    }

    /// Stores strings of 1,000 bytes that are random, but for some zeros at their end.
    fn fill_with_noise(&self, count: usize, zeros: usize) {
        let mut state = 1_u64;
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        };
        for number in 0..count {
            let value = (0..1_000).map(|at| if at < 1_000 - zeros { next() } else { 0 }).collect();
            execute(&self.engine, &[b"SET".to_vec(), format!("noise{number}").into(), value], NOW, Protocol::Resp2);
        }
    }

    /// Lets time pass, and does all background work.
    fn settle(&mut self, after_ms: u64) {
        self.now.0 += after_ms;
        for _ in 0..2 {
            drop(self.engine.lanes.take_garbage());
            while self.compressor.step(&self.engine, self.now, &|| false, &always) {}
        }
    }

    fn usage(&self, db: u8) -> CompressionUse {
        self.engine.compression.usage().remove(&db).unwrap_or_default()
    }
}

fn assert_documents(engine: &Engine, db: u8, kind: u64, numbers: Range<usize>) {
    for number in numbers {
        let document = document(kind, number);
        let reply = run_in(engine, db, &format!("GET k{number}"), NOW);
        assert_eq!(reply, show(format!("${}\r\n{document}\r\n", document.len()).as_bytes()));
    }
}

/// The whole log, as a piece of a backup.
fn backup(engine: &Engine, buckets: BTreeMap<u8, u8>) -> Vec<u8> {
    let mut builder = PieceBuilder::new(vec![SlotRange::ALL], buckets);
    let mut read = Seq(0);
    while let Some(batch) = engine.log().read_after(read, usize::MAX).unwrap() {
        builder.add_records(&batch).unwrap();
        read = batch.last;
    }
    builder.take_piece().to_vec()
}

#[test]
fn documents_take_less_than_half_the_memory_at_every_copy_as_estimated() {
    let mut primary = Primary::new();
    primary.fill(0, 1, 0..6_000);
    let plain = primary.engine.used_bytes();
    let estimate = primary.engine.estimate_compression(None);
    primary.settle(0);
    let stored = primary.engine.used_bytes();
    assert!(2 * (stored - primary.usage(0).dictionary_bytes) < plain, "{stored} of {plain}");
    let is_near = |estimate: u64, actual: u64| estimate.abs_diff(actual) < actual / 6;
    assert!(is_near(estimate.plain_bytes, plain), "{estimate:?} for {plain}");
    assert!(is_near(estimate.compressed_bytes, stored), "{estimate:?} for {stored}");

    primary.fill(0, 1, 6_000..6_100);
    let plain_bytes = (0..6_100).map(|number| document(1, number).len() as u64).sum();
    assert_eq!((primary.usage(0).values, primary.usage(0).plain_bytes), (6_100, plain_bytes));
    let replica = engine_seeded(2);
    let spare = engine_seeded(3);
    replicate(&primary.engine, &replica);
    full_sync_into(&primary.engine, &spare);
    for copy in [&replica, &spare] {
        assert_eq!(
            (copy.used_bytes(), copy.compression.usage()),
            (primary.engine.used_bytes(), [(0, primary.usage(0))].into())
        );
        assert_documents(copy, 0, 1, 0..6_100);
    }
}

#[test]
fn short_long_random_and_patched_strings_stay_plain() {
    let mut primary = Primary::filled();
    let random =
        (0..1_000_u64).map(|n| (n + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31).wrapping_mul(n | 1) >> 56);
    for value in [vec![b'a'; 127], vec![b'a'; (256 << 10) + 1], random.map(|byte| byte as u8).collect()] {
        execute(&primary.engine, &[b"SET".to_vec(), b"other".to_vec(), value], NOW, Protocol::Resp2);
        assert_eq!(primary.usage(0).values, 2_000);
    }
    let elements = Vec::from_iter((0..500).map(|number| number.to_string())).join(" ");
    for line in
        ["APPEND k0 x", "SETRANGE k1 0 x", "SETBIT k2 0 1", "BF.ADD filter a", &format!("PFADD count {elements}")]
    {
        assert!(!run(&primary.engine, line).contains("ERR"));
    }
    primary.settle(DAY_MS);
    assert_eq!(primary.usage(0).values, 1_997);
}

#[test]
fn random_data_gets_no_dictionary() {
    let mut primary = Primary::new();
    primary.fill_with_noise(1_000, 0);
    primary.settle(0);
    assert_eq!(primary.engine.compression.dictionary_bytes(), 0);
}

#[test]
fn switching_it_on_in_a_full_cache_evicts_nothing_and_refuses_no_write() {
    for eviction in [Eviction::NoEviction, Eviction::AllKeysLru] {
        let mut primary = Primary::new();
        primary.fill(0, 1, 0..6_000);
        primary.engine.set_maxmemory(primary.engine.used_bytes() + 1_000, eviction);
        while primary.compressor.step(&primary.engine, NOW, &|| false, &always) {
            primary.engine.evict_cycle(NOW, 1_000, &always);
            assert_eq!(run(&primary.engine, "SET probe x"), "OK");
        }
        assert_eq!(primary.usage(0).values, 6_000);
        assert_eq!(primary.engine.counted_bytes(), primary.engine.used_bytes(), "the dictionary counts from now on");
    }
}

#[test]
fn documents_get_a_dictionary_soon_after_data_that_had_none() {
    let mut primary = Primary::new();
    primary.fill_with_noise(2_000, 0);
    (0..10).for_each(|_| primary.settle(DAY_MS));
    primary.fill(0, 1, 0..1_500);
    primary.settle(0);
    assert_eq!(primary.usage(0).values, 1_500);
}

#[test]
fn an_old_dictionary_is_replaced_even_if_most_strings_no_longer_shrink() {
    let mut primary = Primary::filled();
    // The zeros make these worth a try.
    primary.fill_with_noise(5_000, 60);
    primary.settle(60_000);
    let end = primary.engine.log().end();
    let before = primary.usage(0);
    primary.settle(DAY_MS);
    assert!(primary.engine.log().end().seq.0 > end.seq.0 + 1_000);
    assert_eq!((before.values, primary.usage(0).values, primary.usage(0).dictionaries), (2_000, 2_000, 1));
}

#[test]
fn a_dictionary_is_replaced_when_the_data_changes_or_after_a_day_and_clients_notice_nothing() {
    let mut primary = Primary::filled();
    let end = primary.engine.log().end();
    primary.settle(60_000);
    assert_eq!(primary.engine.log().end(), end, "the same data needs no other dictionary");

    primary.fill(0, 2, 0..2_000);
    let before = primary.usage(0);
    primary.settle(60_000);
    assert!(primary.usage(0).stored_bytes < before.stored_bytes / 2 && primary.usage(0).dictionaries == 1);

    let end = primary.engine.log().end();
    let later = UnixMs(NOW.0 + 2 * DAY_MS);
    primary.fill(0, 2, 0..1_000);
    run(&primary.engine, "DEL k1999");
    let watch = primary.engine.watch(Database::ZERO, b"k7", NOW).unwrap();
    let idle = run_at(&primary.engine, "OBJECT IDLETIME k7", later);
    primary.settle(DAY_MS);
    assert!(primary.engine.log().end().seq.0 > end.seq.0 + 2_000 && primary.usage(0).dictionaries == 1);
    assert_eq!(run_at(&primary.engine, "OBJECT IDLETIME k7", later), idle);
    let ctx = Ctx::new(NOW, Database::ZERO, &always);
    let mut reply = ReplyBuf::default();
    primary.engine.execute_transaction(&[], &[watch], &ctx, &mut |_, _| None, &mut reply);
    assert_eq!(reply.as_bytes(), b"*0\r\n");
    assert_documents(&primary.engine, 0, 2, 0..1_999);
}

#[test]
fn unchanged_data_is_rewritten_only_once_a_day() {
    let mut primary = Primary::filled();
    let first = primary.engine.log().end();
    primary.settle(DAY_MS);
    let second = primary.engine.log().end();
    primary.settle(60_000);
    assert!(second.seq > first.seq && primary.engine.log().end() == second && primary.usage(0).dictionaries == 1);
}

#[test]
fn no_dictionary_outlives_a_flush() {
    let mut primary = Primary::filled();
    run(&primary.engine, "FLUSHALL");
    primary.engine.catch_up();
    drop(primary.engine.lanes.take_garbage());
    primary.fill(0, 1, 0..10);
    assert_eq!(primary.usage(0).values, 10);
    primary.settle(60_000);
    let replica = engine_seeded(2);
    replicate(&primary.engine, &replica);
    for copy in [&primary.engine, &replica] {
        assert!(copy.compression.usage().is_empty());
        assert_documents(copy, 0, 1, 0..10);
    }
}

#[test]
fn switching_it_off_decompresses_nothing_and_the_dictionary_goes_with_its_last_value() {
    let mut primary = Primary::filled();
    primary.engine.compression.configure(false, &[]);
    primary.fill(0, 1, 1..2_000);
    primary.settle(2 * DAY_MS);
    assert_eq!((primary.usage(0).values, primary.usage(0).dictionaries), (1, 1));
    assert_documents(&primary.engine, 0, 1, 0..2_000);
    run(&primary.engine, "DEL k0");
    primary.settle(0);
    assert!(!primary.engine.compression.is_in_use());
}

#[test]
fn values_in_the_disk_tier_keep_their_dictionary() {
    let mut primary = Primary::filled();
    let segment = make_all_cold(&primary.engine);
    assert_eq!(primary.usage(0).values, 0);
    assert!(segment.live_bytes() < 2_000 * 200, "the tier has the compressed bytes");
    primary.settle(2 * DAY_MS);
    let spare = engine_seeded(2);
    full_sync_into(&primary.engine, &spare);
    [&primary.engine, &spare].iter().for_each(|copy| assert_documents(copy, 0, 1, 0..2_000));
    run(&primary.engine, "FLUSHALL");
    primary.engine.catch_up();
    primary.settle(0);
    assert!(primary.engine.compression.usage().is_empty());
}

#[test]
fn a_bucket_has_its_own_dictionary_which_follows_it_into_a_restore_and_not_to_its_successor() {
    let mut primary = Primary::filled();
    primary.fill(SHOP, 1, 0..2_000);
    assert_eq!(primary.usage(SHOP).values, 0);
    primary.settle(0);
    assert_eq!((primary.usage(SHOP).values, primary.usage(SHOP).dictionaries), (2_000, 1));

    let restored = engine_seeded(2);
    let without = engine_seeded(3);
    restored.restore(&backup(&primary.engine, [(SHOP, 20)].into()), &always).unwrap();
    without.restore(&backup(&primary.engine, BTreeMap::new()), &always).unwrap();
    assert_documents(&restored, 20, 1, 0..2_000);
    let owners = |engine: &Engine| Vec::from_iter(engine.compression.usage().into_keys());
    assert_eq!([owners(&restored), owners(&without)], [vec![0, 20], vec![0]]);

    primary.engine.set_buckets(&BTreeMap::new());
    primary.engine.set_buckets(&[(SHOP, BucketLimits { bytes_max: 64 << 20, ..BucketLimits::default() })].into());
    primary.fill(SHOP, 1, 2_000..2_010);
    assert_eq!(primary.usage(SHOP).values, 2_000);
}

#[test]
fn a_plain_backup_is_compressed_as_it_is_restored() {
    let plain = Primary::new();
    let primary = Primary::filled();
    plain.fill(0, 1, 2_000..3_000);
    primary.engine.restore(&backup(&plain.engine, BTreeMap::new()), &always).unwrap();
    assert_eq!(primary.usage(0).values, 3_000);
}

#[test]
fn a_damaged_dictionary_or_value_gets_an_error() {
    let primary = Primary::filled();
    let mut chunk = Vec::new();
    primary.engine.scan_chunk(&Cursor::start(), primary.engine.log().end().seq, 1, &mut chunk).unwrap();
    let end = primary.engine.log().end().seq;
    primary.fill(0, 1, 0..1);
    let mut builder = PieceBuilder::new(vec![SlotRange::ALL], BTreeMap::new());
    builder.add_records(&primary.engine.log().read_after(end, usize::MAX).unwrap().unwrap()).unwrap();
    let mut write = builder.take_piece().to_vec();
    let copy = engine_seeded(2);

    let mut damaged = chunk.clone();
    damaged[1_000] ^= 1;
    assert_eq!(copy.apply_chunk(&damaged).and_then(|()| copy.apply_chunk(&write)), Err(BadRecord::Dictionary));

    let at = write.len() - 10;
    write[at] ^= 1;
    copy.apply_chunk(&chunk).and_then(|()| copy.apply_chunk(&write)).unwrap();
    for line in ["GET k0", "MGET k0", "GETRANGE k0 0 1", "APPEND k0 x", "DUMP k0", "BITCOUNT k0", "MC.GET k0 get"] {
        assert!(run(&copy, line).contains("IOERR the compressed value is damaged"), "{line}");
    }
    assert_eq!([run(&copy, "SET k0 new"), run(&copy, "GET k0")], ["OK", "\"new\""]);
}

/// Set `WRITE_GOLDEN` to write the file. Other versions of Zstandard may give other bytes, so only reading is compared.
#[test]
fn the_compressed_records_of_level_14_can_be_read() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/compressed-14.bin");
    if std::env::var_os("WRITE_GOLDEN").is_some() && !std::fs::exists(path).unwrap() {
        let source = engine();
        for round in 0..2 {
            run(&source, &format!("SET k{round} '{}'", document(1, round)));
            compress_eagerly(&source, UnixMs(NOW.0 + round as u64), usize::MAX, false);
        }
        run(&source, &format!("SET k2 '{}' PXAT 4000000000000 TAGS 1 t", document(1, 2)));
        std::fs::write(path, source.log().read_after(Seq(0), usize::MAX).unwrap().unwrap().bytes).unwrap();
    }
    let copy = engine();
    let bytes = std::fs::read(path).unwrap();
    let records = |last| Batch {
        first: Seq(1),
        last: Seq(last),
        entry_epoch: ShardEpoch(0),
        filtered: false,
        bytes: bytes.clone().into(),
    };
    let Err(BadRecord::Count { found, .. }) = copy.apply(&records(0)) else { panic!("the file has no records") };
    copy.apply(&records(found)).unwrap();
    assert_documents(&copy, 0, 1, 0..3);
    assert_eq!(run(&copy, "PEXPIRETIME k2"), "4000000000000");
    assert_eq!((copy.compression.usage()[&0].values, copy.compression.usage()[&0].dictionaries), (3, 1));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40 / crate::SEARCH_DIVISOR))]

    #[test]
    fn replies_are_the_same_with_every_string_compressed(
        lines in prop::collection::vec(prop_oneof![
            // The members that SPOP picks differ between engines.
            20 => command().prop_filter("", |line| !line.starts_with("SPOP")),
            10 => (prop::sample::select(vec!["GET", "STRLEN", "BITCOUNT", "GETDEL", "DUMP", "DIGEST", "PFCOUNT"]), key())
                .prop_map(|(name, key)| format!("{name} {key}")),
            1 => Just(String::new()),
        ], 0..200),
    ) {
        let plain = engine();
        let compressed = engine();
        for (number, line) in (0..).zip([String::new()].iter().chain(&lines)) {
            let now = UnixMs(NOW.0 + number);
            if line.is_empty() {
                compress_eagerly(&compressed, now, usize::MAX, false);
            } else {
                prop_assert_eq!(run_at(&compressed, line, now), run_at(&plain, line, now), "{}", line);
            }
        }
        prop_assert!(digests(&compressed) == digests(&plain));
    }
}
