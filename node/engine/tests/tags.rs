//! Tags, without connections: compares a primary and its replica with a model, and checks the memory use of tag
//! flushes.
use std::collections::{BTreeMap, BTreeSet};

use crate::common::{
    ALL_SLOTS, NOW, always, engine, engine_seeded, flush_tag, full_sync_into, replicate, run, run_in, sweep_tags,
};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use ringmaster_engine::{Ctx, Cursor, Engine, EngineConfig, Protocol, ReplyBuf, TxnCommand, lookup};
use ringmaster_ring::{BootId, Database, RingEpoch, ShardEpoch, Slot, SlotRange};

/// Key `n` of the model is `NAMES[n % 3]` in database `n / 3`.
const NAMES: [&str; 3] = ["a", "b", "{a}c"];
const KEYS: usize = 6;

type Tags = BTreeSet<u8>;

#[derive(Clone, Debug)]
enum Step {
    Set(Tags),
    Append,
    Incr,
    Del,
    Push,
    Rename(usize),
    Copy(usize),
    Move,
    GetOrFill,
    /// Uses the token that was issued this many tokens before the latest.
    Refill(usize, Tags),
    Flush(u8),
    /// The primary (if true) or the replica checks this many entries, and frees those with flushed tags.
    Sweep(bool, usize),
    Failover,
    NewReplica,
}

fn step() -> impl Strategy<Value = Step> {
    use Step::*;
    let tags = || prop::collection::btree_set(0..3u8, 0..3);
    prop_oneof![
        10 => tags().prop_map(Set),
        8 => (0..3u8).prop_map(Flush),
        6 => Just(GetOrFill),
        6 => (0..3usize, tags()).prop_map(|(back, tags)| Refill(back, tags)),
        2 => (0..3usize).prop_map(Rename),
        2 => (0..3usize).prop_map(Copy),
        4 => (any::<bool>(), 1..4usize).prop_map(|(at_primary, budget)| Sweep(at_primary, budget)),
        8 => prop::sample::select(vec![Append, Append, Incr, Incr, Del, Push, Move, Failover]),
        1 => Just(NewReplica),
    ]
}

struct IssuedToken {
    key: usize,
    token: String,
    /// The key has not changed since the token was issued.
    is_valid: bool,
    is_last: bool,
    flushed_since: Tags,
}

struct World {
    primary: Engine,
    replica: Engine,
    keys: BTreeMap<usize, (String, Tags)>,
    issued: Vec<IssuedToken>,
    epoch: u64,
}

fn member(seed: u64) -> Engine {
    Engine::new(EngineConfig { hash_seed: [seed, 1], cluster_mode: false, ..EngineConfig::default() })
}

fn run_on(engine: &Engine, key: usize, line: &str) -> String {
    run_in(engine, (key / 3) as u8, &line.replace('$', NAMES[key % 3]), NOW)
}

fn tags_option(tags: &Tags) -> String {
    tags.iter().fold(format!("TAGS {}", tags.len()), |line, tag| format!("{line} t{tag}"))
}

impl World {
    fn invalidate(&mut self, key: usize) {
        self.issued.iter_mut().filter(|issued| issued.key == key).for_each(|issued| issued.is_valid = false);
    }

    fn put(&mut self, key: usize, entry: Option<(String, Tags)>) {
        self.invalidate(key);
        match entry {
            Some(entry) => self.keys.insert(key, entry),
            None => self.keys.remove(&key),
        };
    }

    fn perform(&mut self, key: usize, step: &Step) {
        let before = self.keys.get(&key).cloned();
        let db = key / 3;
        match step {
            Step::Set(tags) => {
                assert_eq!(run_on(&self.primary, key, &format!("SET $ 1 {}", tags_option(tags))), "OK");
                self.put(key, Some(("1".to_owned(), tags.clone())));
            }
            Step::Append => {
                run_on(&self.primary, key, "APPEND $ 1");
                let (value, tags) = before.unwrap_or_default();
                self.put(key, Some((value + "1", tags)));
            }
            Step::Incr => {
                let (value, tags) = before.unwrap_or(("0".to_owned(), Tags::new()));
                let Ok(number) = value.parse::<i32>() else { return };
                assert_eq!(run_on(&self.primary, key, "INCR $"), (number + 1).to_string());
                self.put(key, Some(((number + 1).to_string(), tags)));
            }
            Step::Del => {
                assert_eq!(run_on(&self.primary, key, "DEL $"), u8::from(before.is_some()).to_string());
                self.put(key, None);
            }
            // A list that replaces a flushed string must not be flushed with it.
            Step::Push if before.is_none() => {
                assert_eq!([0, 1].map(|_| run_on(&self.primary, key, "RPUSH $ x")), ["1", "2"]);
                run_on(&self.primary, key, "DEL $");
                self.invalidate(key);
            }
            Step::Rename(name) | Step::Copy(name) if before.is_some() && *name != key % 3 => {
                let is_copy = matches!(step, Step::Copy(_));
                let line = if is_copy { "COPY $ TO REPLACE" } else { "RENAME $ TO" };
                run_on(&self.primary, key, &line.replace("TO", NAMES[*name]));
                self.put(db * 3 + name, before);
                if !is_copy {
                    self.put(key, None);
                }
            }
            Step::Move if run_on(&self.primary, key, &format!("MOVE $ {}", 1 - db)) == "1" => {
                self.put((key + 3) % KEYS, before);
                self.put(key, None);
            }
            Step::Push | Step::Rename(_) | Step::Copy(_) | Step::Move => {}
            Step::GetOrFill => {
                let reply = run_on(&self.primary, key, "GETEX $ FILL 0");
                assert_eq!(reply.starts_with("[(nil) \"t"), before.is_none(), "{reply}");
                if before.is_none() {
                    self.issued.iter_mut().filter(|issued| issued.key == key).for_each(|issued| issued.is_last = false);
                    let token = reply.split('"').nth(1).unwrap().to_owned();
                    self.issued.push(IssuedToken {
                        key,
                        token,
                        is_valid: true,
                        is_last: true,
                        flushed_since: Tags::new(),
                    });
                }
            }
            Step::Refill(back, tags) => self.refill(*back, tags),
            Step::Flush(tag) => {
                assert!(flush_tag(&self.primary, db as u8, &ALL_SLOTS, &format!("t{tag}")));
                self.keys.retain(|key, (_, tags)| key / 3 != db || !tags.contains(tag));
                self.issued
                    .iter_mut()
                    .filter(|issued| issued.key / 3 == db)
                    .for_each(|issued| _ = issued.flushed_since.insert(*tag));
            }
            Step::Sweep(at_primary, budget) => {
                _ = if *at_primary { &self.primary } else { &self.replica }.tag_cycle(*budget)
            }
            Step::Failover => {
                std::mem::swap(&mut self.primary, &mut self.replica);
                self.epoch += 1;
                self.primary.refills.begin_tenure(BootId(1), ShardEpoch(self.epoch));
                (0..KEYS).for_each(|key| self.invalidate(key));
            }
            Step::NewReplica => {
                self.replica = member(self.epoch + 2);
                full_sync_into(&self.primary, &self.replica);
            }
        }
    }

    fn refill(&mut self, back: usize, tags: &Tags) {
        let Some(IssuedToken { key, token, is_valid, is_last, flushed_since }) = self.issued.iter().rev().nth(back)
        else {
            return;
        };
        let key = *key;
        let is_valid = *is_valid;
        let is_stored = run_on(&self.primary, key, &format!("SET $ 2 IFTOKEN {token} {}", tags_option(tags))) == "OK";
        let is_allowed = is_valid && flushed_since.is_disjoint(tags);
        // A tag flush is forgotten once every key's latest refill token is newer than the flush. Older tokens may then
        // be refused.
        assert!(is_stored == is_allowed || is_allowed && !is_last && !flushed_since.is_empty(), "stored: {is_stored}");
        if is_stored {
            self.put(key, Some(("2".to_owned(), tags.clone())));
        } else if is_valid {
            self.invalidate(key);
        }
    }

    fn check(&self) {
        replicate(&self.primary, &self.replica);
        for key in 0..KEYS {
            let expected = self.keys.get(&key).map_or("(nil)".to_owned(), |(value, _)| format!("\"{value}\""));
            assert_eq!(
                [&self.primary, &self.replica].map(|engine| run_on(engine, key, "GET $")),
                [&*expected; 2],
                "key {key}"
            );
            let slot = Slot::of_key(NAMES[key % 3].as_bytes());
            assert_eq!(self.primary.lanes.slot_digest(slot), self.replica.lanes.slot_digest(slot));
        }
    }
}

#[test]
fn a_tag_flush_invalidates_exactly_the_keys_and_refills_with_that_tag() {
    let config = Config { cases: 80, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let checked = runner.run(&prop::collection::vec((0..KEYS, step()), 0..80), |steps| {
        let mut world =
            World { primary: member(0), replica: member(1), keys: BTreeMap::new(), issued: Vec::new(), epoch: 0 };
        for (key, step) in &steps {
            world.perform(*key, step);
            world.check();
        }
        for engine in [&world.primary, &world.replica] {
            sweep_tags(engine);
            assert_eq!(engine.lanes.key_count(), world.keys.len() as u64);
            run(engine, "FLUSHALL");
            sweep_tags(engine);
            assert_eq!((engine.used_bytes(), engine.flushed_tags()), (0, 0));
        }
        Ok(())
    });
    checked.unwrap();
}

#[test]
fn no_command_finds_a_flushed_key_before_it_is_freed() {
    let engine = engine();
    run(&engine, &format!("SET long {} TAGS 1 t", "x".repeat(2_000)));
    run(&engine, &format!("SET {} v EX 100 TAGS 2 other t", "k".repeat(600)));
    assert!(flush_tag(&engine, 0, &ALL_SLOTS, "t"));
    assert_eq!(engine.lanes.key_count(), 2);
    let reads =
        ["KEYS *", "SCAN 0 COUNT 100", "RANDOMKEY", "EXISTS long", "TYPE long", "TTL long", "DUMP long", "STRLEN long"];
    assert_eq!(reads.map(|line| run(&engine, line)), ["[]", "[\"0\" []]", "(nil)", "0", "none", "-2", "(nil)", "0"]);
    assert!(engine.keys_in_slot(Database::ZERO, Slot::of_key(b"long"), 9).unwrap().is_empty());
    sweep_tags(&engine);
    assert_eq!((engine.lanes.key_count(), engine.used_bytes(), engine.volatile_key_count()), (0, 0, 0));
}

#[test]
fn a_flush_is_one_short_record_however_many_keys_it_invalidates() {
    let engine = engine();
    (0..2_000).for_each(|n| drop(run(&engine, &format!("SET k{n} v TAGS 1 all"))));
    let before = engine.log().end().seq;
    assert!(flush_tag(&engine, 0, &ALL_SLOTS, "all"));
    while engine.flushed_tags() > 0 {
        let keys_before = engine.lanes.key_count();
        engine.tag_cycle(100);
        assert!(keys_before - engine.lanes.key_count() <= 100);
    }
    let batch = engine.log().read_after(before, 1 << 20).unwrap().unwrap();
    assert!(batch.first == batch.last && batch.bytes.len() < 20, "{batch:?}");
    assert_eq!(engine.lanes.key_count(), 0);
}

#[test]
fn a_flush_is_remembered_for_older_tokens_until_memory_is_short_and_then_they_are_refused() {
    let engine = engine();
    // There is room for 8 flushes.
    engine.limits.set_memory_limit(64 << 10);
    let tokens =
        ["a", "b"].map(|key| run(&engine, &format!("GETEX {key} FILL 9")).split('"').nth(1).unwrap().to_owned());
    assert!(flush_tag(&engine, 0, &ALL_SLOTS, "first"));
    sweep_tags(&engine);
    assert_eq!(run(&engine, &format!("SET a v IFTOKEN {} TAGS 1 other", tokens[0])), "OK");
    let recorded = (0..20).take_while(|n| flush_tag(&engine, 0, &ALL_SLOTS, &format!("t{n}"))).count();
    assert_eq!(recorded, 7, "further ones wait");
    assert!(flush_tag(&engine, 1, &ALL_SLOTS, "of another database"));
    sweep_tags(&engine);
    assert_eq!(engine.flushed_tags(), 0);
    assert_eq!(run(&engine, &format!("SET b v IFTOKEN {} TAGS 1 first", tokens[1])), "(nil)");
    assert!(run(&engine, "GETEX b FILL 9").contains("\"t"), "the next caller need not wait for the hold");
}

#[test]
fn a_flush_is_refused_unless_all_its_slots_are_served() {
    let engine = engine();
    let halves = SlotRange::split(2);
    engine.slots().set(RingEpoch(2), &halves[..1], &halves[1..]);
    assert_eq!(
        [&halves[..1], &halves[1..], &halves].map(|slots| flush_tag(&engine, 0, slots, "t")),
        [true, false, false]
    );
}

#[test]
fn a_transaction_that_watches_a_flushed_key_fails() {
    for (tag, expected) in [("t", "*-1\r\n"), ("other", "*1\r\n$1\r\nv\r\n")] {
        let engine = engine();
        run(&engine, "SET k v TAGS 1 t");
        let watch = engine.watch(Database::ZERO, b"k", NOW).unwrap();
        flush_tag(&engine, 0, &ALL_SLOTS, tag);
        let queued = [TxnCommand { spec: lookup(b"get").unwrap(), args: &[b"GET", b"k"] }];
        let ctx = Ctx::new(NOW, Database::ZERO, &always);
        let mut reply = ReplyBuf::new(Protocol::Resp2);
        engine.execute_transaction(&queued, &[watch], &ctx, &mut |_, _| None, &mut reply);
        assert_eq!(reply.as_bytes(), expected.as_bytes());
    }
}

#[test]
fn a_partly_sent_collection_does_not_outlive_the_flushed_string_that_replaced_it() {
    let primary = engine();
    let copy = engine_seeded(2);
    run(&primary, "RPUSH k a b c d e f g h");
    let mut cursor = Cursor::start();
    let mut sent = primary.log().end().seq;
    let mut has_changed = false;
    copy.log().reset(primary.log().end());
    while !cursor.is_end() {
        let mut chunk = Vec::new();
        let scanned = primary.scan_chunk(&cursor, sent, 1, &mut chunk).unwrap();
        while let Some(batch) = primary.log().read_through(sent, scanned.at.seq, 500).unwrap() {
            copy.apply(&primary.filter(&batch, &mut cursor).unwrap()).unwrap();
            sent = batch.last;
        }
        copy.apply_chunk(&chunk).unwrap();
        cursor = scanned.next;
        if cursor.in_value.index > 0 && !std::mem::replace(&mut has_changed, true) {
            run(&primary, "SET k v TAGS 1 t");
            flush_tag(&primary, 0, &ALL_SLOTS, "t");
            sweep_tags(&primary);
        }
    }
    assert!(has_changed);
    assert_eq!(copy.lanes.key_count(), 0);
}

#[test]
fn tags_require_a_valid_count() {
    let engine = engine();
    let wrong = ["SET k v TAGS 2 t", "SET k v TAGS", "SET k v TAGS 1 a TAGS 1 b", "MSETEX 1 k v TAGS 1 t"];
    assert_eq!(wrong.map(|line| run(&engine, line)), ["(error) ERR syntax error"; 4]);
    assert_eq!(run(&engine, "SET k v TAGS 10001 t"), "(error) ERR a key may have 0 to 10000 tags");
    assert_eq!(run(&engine, "SET k v TAGS 1 NX EX 5 GET"), "(nil)");
    assert_eq!(run(&engine, "TTL k"), "5");
}

/// Records are stored on disk, including the hashes of their tags, so the encoding must not change.
#[test]
fn records_with_tags_have_a_stable_encoding() {
    let engine = engine();
    let before = engine.log().end().seq;
    run(&engine, "SET k v PXAT 1700000000001 TAGS 1 row:7");
    flush_tag(&engine, 3, &ALL_SLOTS, "row:7");
    let batch = engine.log().read_after(before, 1 << 20).unwrap().unwrap();
    let text = hex::encode(&batch.bytes);
    assert_eq!(text, "17011500016b82d095ffbc3109007dba4f78d99f875201760e0154037dba4f78d99f875200ff7f");
}
