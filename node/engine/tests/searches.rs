//! Search indexes: a search equals a plain scan, on every copy, whatever has changed the keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Wake, Waker};

use proptest::prelude::*;
use ringmaster_engine::{
    BucketLimits, Ctx, Engine, EngineConfig, Eviction, ExecOutcome, Fetches, NextStep, PieceBuilder, ReplyBuf,
    TxnCommand, UnixMs, lookup,
};
use ringmaster_ring::{BucketPlacement, Database, Feature, FeatureLevel, Seq};

use crate::common::*;

const INDEXES: [(&str, &str); 2] = [
    ("hashes", "ON HASH PREFIX 1 doc: SCHEMA tag TAG number NUMERIC text TEXT"),
    ("documents", "ON JSON PREFIX 1 doc: SCHEMA $.tag AS tag TAG $.number AS number NUMERIC $.text AS text TEXT"),
];
const DATABASES: [Database; 2] = [Database::ZERO, Database::ZERO.with_number(1)];
const JOBS: Database = Database::of_bucket(17, BucketPlacement::OneShard);

/// The tag, the number and the text of a document.
type Fields = [Option<String>; 3];
type Predicate = fn(&Fields) -> bool;

const QUERIES: [(&str, Predicate); 6] = [
    ("*", |_| true),
    ("@tag:{t1|t2}", |[tag, ..]| matches!(tag.as_deref(), Some("t1" | "t2"))),
    ("-@tag:{t1}", |[tag, ..]| tag.as_deref() != Some("t1")),
    ("@number:[2 (5]", |[_, number, _]| number.as_ref().is_some_and(|it| (2..5).contains(&it.parse().unwrap()))),
    ("runs", |[.., text]| matches!(text.as_deref(), Some("run" | "running"))),
    ("@tag:{t0} | walk*", |[tag, _, text]| tag.as_deref() == Some("t0") || text.as_deref() == Some("walked")),
];

#[derive(Clone, Debug)]
enum Step {
    Command(usize, String),
    Wait(u64),
    ExpireActively,
    EvictHalf,
    Index,
    Compare,
}

fn one_server(seed: u64) -> Box<Engine> {
    Engine::new(EngineConfig { cluster_mode: false, hash_seed: [seed, 2], ..EngineConfig::default() }).into()
}

fn key() -> impl Strategy<Value = String> {
    prop_oneof![5 => (0..8).prop_map(|n| format!("doc:{n}")), 1 => (0..2).prop_map(|n| format!("other:{n}"))]
}

fn command() -> impl Strategy<Value = String> {
    let fields = || (key(), 0..4, 0..7, prop::sample::select(&["run", "running", "walked"][..]));
    let field = || prop::sample::select(&["tag", "number", "text"][..]);
    prop_oneof![
        12 => fields().prop_map(|(k, t, n, w)| format!("HSET {k} tag t{t} number {n} text {w}")),
        12 => fields().prop_map(|(k, t, n, w)| format!(r#"JSON.SET {k} $ '{{"tag":"t{t}","number":{n},"text":"{w}"}}'"#)),
        3 => key().prop_map(|k| format!("HINCRBY {k} number 2")),
        3 => key().prop_map(|k| format!("JSON.NUMINCRBY {k} $.number 2")),
        3 => (key(), field()).prop_map(|(k, f)| format!("HDEL {k} {f}")),
        3 => (key(), field()).prop_map(|(k, f)| format!("JSON.DEL {k} $.{f}")),
        4 => (key(), field(), 1..50).prop_map(|(k, f, ms)| format!("HPEXPIRE {k} {ms} FIELDS 1 {f}")),
        1 => (key(), field()).prop_map(|(k, f)| format!("HPERSIST {k} FIELDS 1 {f}")),
        4 => (key(), 1..50).prop_map(|(k, ms)| format!("PEXPIRE {k} {ms}")),
        2 => (prop::sample::select(&["PERSIST", "DEL", "UNLINK"][..]), key()).prop_map(|(name, k)| format!("{name} {k}")),
        1 => key().prop_map(|k| format!("SET {k} text")),
        4 => (key(), key()).prop_map(|(a, b)| format!("RENAME {a} {b}")),
        3 => (key(), key(), 0..2).prop_map(|(a, b, db)| format!("COPY {a} {b} DB {db} REPLACE")),
        3 => (key(), 0..2).prop_map(|(k, db)| format!("MOVE {k} {db}")),
        2 => Just("SWAPDB 0 1".to_owned()),
        1 => prop::sample::select(&["FLUSHDB", "FLUSHDB ASYNC", "FLUSHALL", "FT.DROPINDEX hashes", "FT.DROPINDEX documents DD"][..])
            .prop_map(str::to_owned),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        24 => (0..2_usize, command()).prop_map(|(db, line)| Step::Command(db, line)),
        3 => (1..30_u64).prop_map(Step::Wait),
        1 => Just(Step::ExpireActively),
        1 => Just(Step::EvictHalf),
        2 => Just(Step::Index),
        3 => Just(Step::Compare),
    ]
}

fn create_indexes(engine: &Engine, db: Database, now: UnixMs) {
    for (name, definition) in INDEXES {
        let reply = run_in_database(engine, db, &format!("FT.CREATE {name} {definition}"), now);
        assert!(reply == "OK" || reply == "(error) Index already exists", "{reply}");
    }
}

/// Compares the replies of searches with what the commands for single keys return.
fn compare(engine: &Engine, now: UnixMs) {
    for (db, (index, _)) in DATABASES.into_iter().flat_map(|db| INDEXES.map(|index| (db, index))) {
        let run = |line: String| run_in_database(engine, db, &line, now);
        let (kind, read) = if index == "hashes" { ("hash", "HGET") } else { ("ReJSON-RL", "JSON.GET") };
        let value = |key: &str, field: &str| {
            Some(run(format!("{read} {key} {field}")))
                .filter(|it| it.starts_with('"'))
                .map(|it| it.replace(['"', '\\'], ""))
        };
        // A hash whose fields have all expired keeps its type until it is removed.
        let exists = |key: &String| run(format!("TYPE {key}")) == kind && run(format!("HLEN {key}")) != "0";
        let keys = (0..8).map(|n| format!("doc:{n}")).filter(exists);
        let found = QUERIES.map(|(query, _)| run(format!("FT.SEARCH {index} '{query}' NOCONTENT DIALECT 2")));
        let scanned: Vec<_> =
            keys.map(|key| (["tag", "number", "text"].map(|field| value(&key, field)), key)).collect();
        for ((query, matches), found) in QUERIES.iter().zip(found) {
            let mut found: Vec<&str> =
                found.trim_matches(['[', ']']).split(' ').map(|it| it.trim_matches('"')).collect();
            let total = found.remove(0);
            found.sort_unstable();
            let expected: Vec<&str> =
                scanned.iter().filter(|(fields, _)| matches(fields)).map(|(_, key)| &**key).collect();
            assert_eq!((total, &found), (&*expected.len().to_string(), &expected), "{index} {query} in {db:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_search_equals_a_plain_scan_on_every_copy(steps in prop::collection::vec(step(), 1..120)) {
        let [primary, replica, spare] = [1, 2, 3].map(one_server);
        let mut now = NOW;
        DATABASES.into_iter().for_each(|db| create_indexes(&primary, db, now));
        for step in steps {
            match step {
                Step::Command(db, line) => {
                    run_in_database(&primary, DATABASES[db], &line, now);
                    DATABASES.into_iter().for_each(|db| create_indexes(&primary, db, now));
                }
                Step::Wait(ms) => now.0 += ms,
                Step::ExpireActively => drop(primary.expire_cycle(now, usize::MAX, &always)),
                Step::EvictHalf => {
                    primary.set_maxmemory(primary.used_bytes() - 600, Eviction::AllKeysRandom);
                    run_at(&primary, "SET filler 1", now);
                    primary.set_maxmemory(0, Eviction::AllKeysRandom);
                }
                Step::Index => [&primary, &replica].into_iter().for_each(|engine| _ = engine.index_step(now)),
                Step::Compare => compare(&primary, now),
            }
            replicate(&primary, &replica);
        }
        full_sync_into(&primary, &spare);
        prop_assert_eq!(digests(&primary), digests(&replica));
        prop_assert_eq!(digests(&primary), digests(&spare));
        [primary, replica, spare].iter().for_each(|engine| compare(engine, now));
    }
}

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn fill(engine: &Engine, db: Database, count: usize) {
    for n in 0..count {
        let reply = run_in_database(engine, db, &format!("HSET doc:{n} tag t{} number {n} text word{n}", n % 4), NOW);
        assert_eq!(reply, "3");
    }
}

fn count(engine: &Engine, db: Database, query: &str) -> String {
    run_in_database(engine, db, &format!("FT.SEARCH hashes {query} LIMIT 0 0"), NOW)
}

/// An engine whose indexer works only when the test calls [`Engine::index_step`].
fn with_indexer() -> Box<Engine> {
    let engine = one_server(1);
    engine.indexes.set_waker(Waker::noop().clone());
    engine
}

/// Returns how many steps the indexer took.
fn index_all(engine: &Engine) -> usize {
    std::iter::repeat_with(|| engine.index_step(NOW)).take_while(|next| *next != NextStep::WhenWoken).count()
}

/// Executes one command, or several as a transaction. `None` if the request has to wait for the indexer.
fn attempt(engine: &Engine, fetches: Option<&Fetches>, lines: &[&str]) -> Option<String> {
    let words: Vec<_> = lines.iter().map(|line| words(line)).collect();
    let args: Vec<Vec<&[u8]>> = words.iter().map(|words| words.iter().map(Vec::as_slice).collect()).collect();
    let queued: Vec<_> = args.iter().map(|args| TxnCommand { spec: lookup(args[0]).unwrap(), args }).collect();
    let ctx = Ctx { fetches, ..Ctx::new(NOW, Database::ZERO, &always) };
    let mut reply = ReplyBuf::default();
    let outcome = match queued[..] {
        [TxnCommand { spec, args }] => engine.execute(spec, args, &ctx, &mut reply),
        _ => engine.execute_transaction(&queued, &[], &ctx, &mut |_, _| None, &mut reply),
    };
    (outcome != ExecOutcome::NotPermitted).then(|| show(&reply.take()))
}

#[test]
fn a_search_leaves_a_long_build_to_the_indexer_and_is_then_complete() {
    let engine = with_indexer();
    fill(&engine, Database::ZERO, 5_000);
    create_indexes(&engine, Database::ZERO, NOW);
    assert!(engine.indexes.are_behind());
    let wakes = Arc::new(Wakes::default());
    let fetches = Fetches::with_waker(Arc::clone(&wakes).into());
    let search = || attempt(&engine, Some(&fetches), &["FT.SEARCH hashes @tag:{t1} LIMIT 0 0"]);
    assert_eq!(search(), None);
    assert_eq!(run(&engine, "HSET doc:late tag t1"), "1");
    assert!(index_all(&engine) > 10);
    assert!(!engine.indexes.are_behind());
    assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
    assert_eq!(search().unwrap(), "[1251]");
}

#[test]
fn a_waiting_search_sees_all_of_a_later_transaction_or_nothing() {
    let engine = with_indexer();
    create_indexes(&engine, Database::ZERO, NOW);
    index_all(&engine);
    fill(&engine, Database::ZERO, 2_000);
    run(&engine, "HSET doc:a tag token");
    let fetches = Fetches::with_waker(Waker::noop().clone());
    let search = || attempt(&engine, Some(&fetches), &["FT.SEARCH hashes @tag:{token} LIMIT 0 0"]);
    assert_eq!(search(), None);
    engine.index_step(NOW);
    // The search waits for the first of these keys already. The last one is far behind it in the backlog.
    let others: Vec<_> = (0..2_000).map(|n| format!("HSET doc:other{n} tag t0")).collect();
    let lines = ["DEL doc:a"].into_iter().chain(others.iter().map(String::as_str)).chain(["HSET doc:b tag token"]);
    attempt(&engine, None, &Vec::from_iter(lines)).unwrap();
    index_all(&engine);
    assert_eq!(search().unwrap(), "[1]");
}

#[test]
fn a_transaction_that_cannot_wait_does_not_build_a_large_index() {
    let engine = with_indexer();
    (0..500).for_each(|n| drop(run(&engine, &format!("HSET doc:{n} tag t0 blob {}", "x".repeat(50_000)))));
    create_indexes(&engine, Database::ZERO, NOW);
    let search = || attempt(&engine, None, &["DEL other", "FT.SEARCH hashes * LIMIT 0 0"]).unwrap();
    assert!(search().contains("send FT.SEARCH alone"));
    index_all(&engine);
    assert_eq!(search(), "[0 [500]]");
}

#[test]
fn a_transaction_does_not_wait_for_indexes_that_lack_memory() {
    let engine = with_indexer();
    engine.set_maxmemory(1 << 20, Eviction::NoEviction);
    fill_with_tags(&engine, 0..1_000);
    ["a", "b"].iter().for_each(|name| assert_eq!(run(&engine, &format!("FT.CREATE {name} SCHEMA tag TAG")), "OK"));
    let fetches = Fetches::with_waker(Waker::noop().clone());
    let reply = (0..5_000).find_map(|_| {
        engine.index_step(NOW);
        attempt(&engine, Some(&fetches), &["FT.SEARCH a *", "FT.SEARCH b *"])
    });
    assert_eq!(reply.expect("the transaction still waits").matches("OOM").count(), 2);
}

#[test]
fn an_index_counts_as_memory_until_it_is_dropped() {
    let engine = one_server(1);
    fill(&engine, Database::ZERO, 1_000);
    let without = engine.used_bytes();
    create_indexes(&engine, Database::ZERO, NOW);
    assert_eq!(count(&engine, Database::ZERO, "*"), "[1000]");
    assert!(engine.used_bytes() > without + 300_000);
    INDEXES.iter().for_each(|(name, _)| assert_eq!(run(&engine, &format!("FT.DROPINDEX {name}")), "OK"));
    assert_eq!(engine.used_bytes(), without);
}

#[test]
fn a_full_cache_finds_exactly_the_keys_that_it_still_has() {
    for eviction in [Eviction::AllKeysLru, Eviction::NoEviction] {
        let engine = one_server(1);
        engine.set_maxmemory(1 << 20, eviction);
        create_indexes(&engine, Database::ZERO, NOW);
        for n in 0..5_000 {
            run(&engine, &format!("HSET doc:{n} tag t{n} number {n} text word{n}"));
            (n % 50 == 0).then(|| engine.index_step(NOW));
        }
        assert_eq!(count(&engine, Database::ZERO, "*"), format!("[{}]", run(&engine, "DBSIZE")));
        assert!((500..4_000).contains(&run(&engine, "DBSIZE").parse().unwrap()));
        assert!(engine.used_bytes() < 9 << 17, "{eviction:?}: {}", engine.used_bytes());
    }
}

/// Writes hashes whose index takes many times their own memory.
fn fill_with_tags(engine: &Engine, numbers: std::ops::Range<usize>) {
    for n in numbers {
        run(engine, &format!("HSET doc:{n} tag {}", String::from_iter((0..30).map(|tag| format!("{n}x{tag},")))));
    }
}

#[test]
fn writers_that_outrun_the_indexer_evict_no_more_than_is_needed() {
    let sizes = [true, false].map(|is_paced| {
        let engine = one_server(1);
        engine.set_maxmemory(1 << 20, Eviction::AllKeysLru);
        create_indexes(&engine, Database::ZERO, NOW);
        for batch in 0..100 {
            fill_with_tags(&engine, 10 * batch..10 * (batch + 1));
            (is_paced || batch == 0).then(|| count(&engine, Database::ZERO, "*"));
        }
        while engine.index_step(NOW) != NextStep::WhenWoken {
            engine.evict_cycle(NOW, usize::MAX, &always);
        }
        run(&engine, "DBSIZE").parse::<usize>().unwrap()
    });
    assert!(sizes[0] > 200 && sizes[1] > sizes[0] * 8 / 10, "{sizes:?}");
}

#[test]
fn an_index_that_does_not_fit_stops_growing_and_can_be_dropped_with_its_documents() {
    let engine = one_server(1);
    engine.set_maxmemory(1 << 20, Eviction::NoEviction);
    fill_with_tags(&engine, 0..1_000);
    create_indexes(&engine, Database::ZERO, NOW);
    assert!(count(&engine, Database::ZERO, "*").starts_with("(error) OOM"));
    assert!(engine.used_bytes() < 9 << 17, "{}", engine.used_bytes());
    assert_eq!(["FT.DROPINDEX hashes DD", "DBSIZE"].map(|line| run(&engine, line)), ["OK", "0"]);
}

#[test]
fn a_sharded_cluster_searches_only_in_buckets_on_one_shard() {
    let [primary, spare] = [1, 2].map(|seed| {
        let engine =
            Box::new(Engine::new(EngineConfig { cluster_mode: true, hash_seed: [seed, 2], ..Default::default() }));
        let limits = BucketLimits { bytes_max: 1 << 30, placement: BucketPlacement::OneShard, ..Default::default() };
        engine.set_buckets(&[(17, limits)].into());
        engine
    });
    assert!(run(&primary, "FT.CREATE i SCHEMA a TAG").contains("clusterMode: false"));
    create_indexes(&primary, JOBS, NOW);
    fill(&primary, JOBS, 100);
    fill(&primary, Database::ZERO, 200);
    full_sync_into(&primary, &spare);
    assert_eq!([&primary, &spare].map(|engine| count(engine, JOBS, "@tag:{t1}")), ["[25]"; 2]);
}

#[test]
fn documents_and_indexes_wait_until_every_member_knows_them() {
    let engine = one_server(1);
    engine.set_feature_level(FeatureLevel(Feature::Documents.level().0 - 1));
    for line in ["JSON.SET k $ 1", "FT.CREATE i SCHEMA a TAG"] {
        assert!(run(&engine, line).starts_with("(error)"), "{line}");
    }
    assert_eq!(engine.log().end().seq.0, 0);
}

#[test]
fn a_restored_backup_has_its_indexes() {
    let [source, target] = [1, 2].map(one_server);
    create_indexes(&source, Database::ZERO, NOW);
    fill(&source, Database::ZERO, 100);
    let mut builder = PieceBuilder::new(ALL_SLOTS.into(), Default::default());
    builder.add_records(&source.log().read_after(Seq(0), usize::MAX).unwrap().unwrap()).unwrap();
    target.restore(&builder.take_piece(), &always).unwrap().unwrap();
    assert_eq!(count(&target, Database::ZERO, "@tag:{t1}"), "[25]");
}
