//! The copy check: equal copies are never reported as different, every alteration is found, and steps are bounded.

use proptest::prelude::*;
use ringmaster_engine::{CheckCursor, Comparison, Engine, UnixMs};
use ringmaster_ring::Database;

use crate::buckets::LARGE_QUOTA;
use crate::common::tier::make_all_cold;
use crate::common::writes::command;
use crate::common::{
    ALL_SLOTS, NOW, always, digests, engine_seeded, flush_tag, full_sync_into, replicate, run, run_in, sweep_tags,
};

/// A bucket's values never move to the tier, so even small ones are compared in parts.
const BUCKET: u8 = 16;

struct Pair {
    primary: Engine,
    replica: Engine,
}

impl Pair {
    fn new(db: u8, lines: &[String]) -> Self {
        let pair = Self { primary: engine(1), replica: engine(2) };
        lines.iter().for_each(|line| drop(run_in(&pair.primary, db, line, NOW)));
        full_sync_into(&pair.primary, &pair.replica);
        pair
    }

    /// Runs a command on the replica only.
    fn alter(&self, db: u8, line: &str) {
        run_in(&self.replica, db, line, NOW);
        self.replica.log().reset(self.primary.log().end());
    }

    /// Compares the two copies in one full pass, and returns whether they differ. `meanwhile` is called after each step
    /// that covered data.
    fn differs(&self, bytes_max: usize, mut meanwhile: impl FnMut(usize)) -> bool {
        let mut cursor = CheckCursor::start(bytes_max as u64);
        while !cursor.is_end() {
            let probe = self.primary.probe(&cursor, bytes_max).unwrap();
            replicate(&self.primary, &self.replica);
            match self.replica.compare(probe.at, &probe.items) {
                Comparison::Equal => cursor = probe.next,
                Comparison::Differs(_) => return true,
                Comparison::Undecided => panic!("no lane is busy"),
            }
            if probe.data_bytes > 0 {
                meanwhile(probe.data_bytes);
            }
        }
        false
    }
}

fn engine(seed: u64) -> Engine {
    let engine = engine_seeded(seed);
    engine.set_buckets(&[(BUCKET, LARGE_QUOTA)].into());
    engine
}

/// One key of each type, all in one slot.
fn every_type(elements: usize) -> Vec<String> {
    let mut lines = vec!["SET {k}string 0 TAGS 1 tag".to_owned(), "XGROUP CREATE {k}stream g 0 MKSTREAM".to_owned()];
    lines.extend((1..=elements).flat_map(additions));
    lines
}

/// The data whose digests are stored in the golden file.
fn golden_pair() -> Pair {
    let mut lines = every_type(2);
    lines.extend(["EXPIRE {k}set 100", "HEXPIRE {k}hash 100 FIELDS 1 e1"].map(str::to_owned));
    Pair::new(BUCKET, &lines)
}

fn additions(n: usize) -> [String; 7] {
    [
        format!("APPEND {{k}}string {n:0100}"),
        format!("HSET {{k}}hash e{n} v"),
        format!("SADD {{k}}set e{n}"),
        format!("ZADD {{k}}zset {n} e{n}"),
        format!("RPUSH {{k}}list e{n}"),
        format!("XADD {{k}}stream 1-{n} f v"),
        format!("XREADGROUP GROUP g c{n} STREAMS {{k}}stream >"),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48 / crate::SEARCH_DIVISOR, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn equal_copies_never_differ(
        db in prop::sample::select(&[0, BUCKET][..]),
        lines in prop::collection::vec(command(), 10..40),
        events in prop::collection::vec((command(), 0_u8..20), 0..80),
        bytes_max in 1_usize..2_000,
    ) {
        let pair = Pair::new(db, &lines);
        let mut events = events.iter();
        let mut now = NOW;
        let mut disturb = |_| {
            for (line, event) in events.by_ref().take(3) {
                run_in(&pair.primary, db, line, now);
                let either = if event % 2 == 0 { &pair.primary } else { &pair.replica };
                match event {
                    0 | 1 => drop(make_all_cold(either)),
                    2 | 3 => sweep_tags(either),
                    4 | 5 => assert!(flush_tag(&pair.primary, db, &ALL_SLOTS, "all")),
                    6 | 7 => now = UnixMs(now.0 + 1_500),
                    8 => _ = pair.primary.expire_cycle(now, 100, &always),
                    _ => {}
                }
            }
        };
        for _ in 0..3 {
            prop_assert!(!pair.differs(bytes_max, &mut disturb));
        }
    }

    #[test]
    fn any_write_at_the_replica_alone_is_found(
        db in prop::sample::select(&[0, BUCKET][..]),
        lines in prop::collection::vec(command(), 0..40),
        alteration in command(),
        bytes_max in 1_usize..2_000,
        is_cold: bool,
    ) {
        let pair = Pair::new(db, &lines);
        pair.alter(db, &alteration);
        if is_cold {
            make_all_cold(&pair.replica);
        }
        prop_assert_eq!(pair.differs(bytes_max, drop), digests(&pair.primary) != digests(&pair.replica));
    }
}

#[test]
fn each_kind_of_alteration_is_found_in_whole_keys_and_in_parts() {
    for alteration in [
        "SET extra 1",
        "SET {k}extra 1",
        "DEL {k}set",
        "RENAME {k}set {k}other",
        "SET {k}list text",
        "EXPIRE {k}zset 100",
        "SETRANGE {k}string 0 x",
        "APPEND {k}string x",
        "HSET {k}hash e7 w",
        "HSET {k}hash extra v",
        "HDEL {k}hash e7",
        "HEXPIRE {k}hash 100 FIELDS 1 e7",
        "SADD {k}set extra",
        "SREM {k}set e7; SADD {k}set other",
        "ZADD {k}zset 7.5 e7",
        "ZADD {k}zset 0 extra",
        "LSET {k}list 0 x",
        "RPUSH {k}list extra",
        "LMOVE {k}list {k}list LEFT RIGHT",
        "XDEL {k}stream 1-7",
        "XSETID {k}stream 9-9",
        "XGROUP CREATE {k}stream extra 0",
        "XGROUP SETID {k}stream g 0",
        "XGROUP CREATECONSUMER {k}stream g extra",
        "XACK {k}stream g 1-7",
        "XCLAIM {k}stream g c2 0 1-1 JUSTID",
    ] {
        let pair = Pair::new(BUCKET, &every_type(150));
        alteration.split("; ").for_each(|line| pair.alter(BUCKET, line));
        assert!(pair.differs(100, drop) && pair.differs(usize::MAX, drop), "{alteration}");
    }
}

#[test]
fn an_extra_key_is_found_beside_flushed_keys_that_only_one_copy_has_freed() {
    let pair = Pair::new(0, &every_type(1));
    assert!(flush_tag(&pair.primary, 0, &ALL_SLOTS, "tag"));
    sweep_tags(&pair.primary);
    assert!(!pair.differs(100, drop));
    pair.alter(0, "SET {k}extra 1");
    assert!(pair.differs(100, drop));
}

#[test]
fn a_pass_over_large_growing_keys_ends_in_bounded_steps() {
    let pair = Pair::new(BUCKET, &every_type(1_000));
    let mut elements = 1_000;
    assert!(!pair.differs(4_096, |bytes| {
        assert!(bytes <= 3 * 4_096, "{bytes}");
        assert!(elements < 10_000, "the pass does not end");
        elements += 1;
        additions(elements).iter().for_each(|line| drop(run_in(&pair.primary, BUCKET, line, NOW)));
        // These two grow faster than they are checked.
        let long = "x".repeat(5_000);
        run_in(&pair.primary, BUCKET, &format!("APPEND {{k}}string {long}"), NOW);
        run_in(&pair.primary, BUCKET, &format!("RPUSH {{k}}list {long}"), NOW);
    }));
}

#[test]
fn a_probe_from_another_log_position_is_undecided() {
    let pair = Pair::new(0, &[]);
    run(&pair.primary, "SET '' 1");
    let probe = pair.primary.probe(&CheckCursor::start(0), 100).unwrap();
    assert_eq!(pair.replica.compare(probe.at, &probe.items), Comparison::Undecided);
}

#[test]
fn a_check_does_not_reset_idle_time() {
    let pair = Pair::new(0, &["SET k 1".to_owned()]);
    let idle_s = || run_in(&pair.primary, 0, "OBJECT IDLETIME k", UnixMs(NOW.0 + 100_000));
    assert_eq!(idle_s(), "100");
    assert!(pair.replica.corrupt_for_test(Database::ZERO, b"k", NOW) && pair.differs(100, drop));
    assert_eq!(idle_s(), "100");
}

/// If a new version computed different digests, it would falsely report a mismatch with a primary of an older version.
#[test]
fn the_probes_of_level_14_still_compare_equal() {
    let pair = golden_pair();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/probes-14.bin");
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        let mut items = Vec::new();
        for bytes_max in [1, usize::MAX] {
            let mut cursor = CheckCursor::start(0);
            while !cursor.is_end() {
                let probe = pair.primary.probe(&cursor, bytes_max).unwrap();
                items.extend(probe.items.iter().filter(|_| probe.data_bytes > 0));
                cursor = probe.next;
            }
        }
        std::fs::write::<_, Vec<u8>>(path, items).unwrap();
    }
    assert_eq!(pair.replica.compare(pair.replica.log().end().seq, &std::fs::read(path).unwrap()), Comparison::Equal);
}

#[test]
fn a_damaged_probe_neither_panics_nor_changes_the_replica() {
    let Pair { primary, replica } = golden_pair();
    let probe = include_bytes!("golden/probes-14.bin");
    let largest_number = [&[0xff; 9][..], &[1]].concat();
    for at in 0..probe.len() {
        replica.compare(replica.log().end().seq, &probe[..at]);
        for damage in [&[][..], &[0], &[3], &[8], &[0x7f], &[0xff], &largest_number] {
            replica.compare(replica.log().end().seq, &[&probe[..at], damage, &probe[at + 1..]].concat());
        }
    }
    assert_eq!(digests(&replica), digests(&primary));
}
