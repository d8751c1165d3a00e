//! Vector searches against a plain scan, and the limits. The engine's tests cover the other kinds of query.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;

use crate::{Budget, Content, Error, Index, Loaded, Request, Results, Schema, Source};

#[derive(Default)]
struct Keys(BTreeMap<Vec<u8>, Content>);

impl Source for Keys {
    fn load(&mut self, key: &[u8], _: Option<&[&[u8]]>, _: &mut Budget) -> Result<Option<Loaded>, Error> {
        Ok(self.0.get(key).map(|content| Loaded { content: content.clone(), is_changed: false }))
    }
}

struct Fixture {
    schema: Arc<Schema>,
    index: Index,
    keys: Keys,
}

impl Fixture {
    fn new(definition: &str) -> Self {
        let schema = Arc::new(Schema::parse(&Vec::from_iter(definition.split(' ').map(str::as_bytes))).unwrap());
        Self { index: Index::new(Arc::clone(&schema)), schema, keys: Keys::default() }
    }

    fn of_vectors(algorithm: &str, dimensions: usize, metric: &str) -> Self {
        Self::new(&format!(
            "SCHEMA v VECTOR {algorithm} 6 TYPE FLOAT32 DIM {dimensions} DISTANCE_METRIC {metric} t TAG"
        ))
    }

    fn set(&mut self, key: usize, fields: &[(&str, &[u8])]) -> Result<(), Error> {
        let content = Content::Hash(fields.iter().map(|(name, value)| ((*name).into(), value.to_vec())).collect());
        self.keys.0.insert(key.to_string().into(), content.clone());
        self.index.insert(key.to_string().as_bytes(), &content, None)
    }

    fn search(&mut self, query: &str, vector: &[f32]) -> Result<Results, Error> {
        let blob = blob(vector);
        let mut args = vec![query.as_bytes()];
        args.extend("NOCONTENT LIMIT 0 1000 DIALECT 2 PARAMS 2 q".split(' ').map(str::as_bytes));
        args.push(&blob);
        self.search_within(&args, Budget::new(1 << 32))
    }

    fn search_within(&mut self, args: &[&[u8]], mut budget: Budget) -> Result<Results, Error> {
        self.index.search(&Request::parse(&self.schema, args)?, &mut self.keys, &mut budget, usize::MAX)
    }

    fn keys_found(&mut self, query: &str, vector: &[f32]) -> Vec<usize> {
        let hits = self.search(query, vector).unwrap().hits;
        hits.into_iter().map(|hit| String::from_utf8(hit.key).unwrap().parse().unwrap()).collect()
    }
}

fn blob(vector: &[f32]) -> Vec<u8> {
    vector.iter().flat_map(|component| component.to_le_bytes()).collect()
}

fn distance(metric: &str, a: &[f32], b: &[f32]) -> f64 {
    let sum = |term: fn(f64, f64) -> f64| a.iter().zip(b).map(|(a, b)| term((*a).into(), (*b).into())).sum::<f64>();
    match metric {
        "L2" => sum(|a, b| (a - b) * (a - b)),
        "IP" => 1.0 - sum(|a, b| a * b),
        _ => 1.0 - sum(|a, b| a * b) / (sum(|a, _| a * a) * sum(|_, b| b * b)).sqrt().max(f64::MIN_POSITIVE),
    }
}

/// Pseudo-random vectors around a few centers, none of which is the origin.
fn clustered(count: usize, dimensions: usize, seed: u64) -> Vec<Vec<f32>> {
    let noise = |n: u64| {
        let mixed = (n ^ seed).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        ((mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 40) as f32 / (1 << 23) as f32 - 1.0
    };
    let component = |n: u64, at: u64| 0.5 + noise((n % 97) << 16 | at) + 0.8 * noise((n + 100) << 16 | at);
    (0..count as u64).map(|n| (0..dimensions as u64).map(|at| component(n, at)).collect()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_flat_field_finds_exactly_the_nearest_and_those_in_range(
        metric in prop::sample::select(&["L2", "IP", "COSINE"][..]),
        dimensions in prop::sample::select(&[1, 2, 7, 64, 100][..]),
        exponents in prop::collection::vec(prop_oneof![9 => Just(0), 1 => -6..6], 2..200),
        count in 0..20_usize,
        seed: u64,
    ) {
        let mut fixture = Fixture::of_vectors("FLAT", dimensions, metric);
        let mut vectors = clustered(exponents.len(), dimensions, seed);
        vectors.iter_mut().zip(exponents).for_each(|(vector, exponent)| vector.iter_mut().for_each(|it| *it *= 10_f32.powi(exponent)));
        let query = vectors.pop().unwrap();
        for (key, vector) in vectors.iter().enumerate() {
            fixture.set(key, &[("v", &blob(vector)), ("t", [b"even", &b"odd"[..]][key % 2])]).unwrap();
        }
        (0..vectors.len()).step_by(5).for_each(|key| fixture.index.remove(key.to_string().as_bytes()));
        // A search reports distances with the precision of the field's type.
        let distance_of = |key: usize| distance(metric, &query, &vectors[key]) as f32;
        for (filter, step) in [("*", 1), ("@t:{even}", 2)] {
            let mut all: Vec<f32> = (0..vectors.len()).step_by(step).filter(|key| key % 5 != 0).map(distance_of).collect();
            all.sort_by(f32::total_cmp);
            let found = fixture.keys_found(&format!("({filter})=>[KNN {count} @v $q]"), &query);
            prop_assert_eq!(found.into_iter().map(distance_of).collect::<Vec<_>>(), &all[..count.min(all.len())]);
            let radius = f64::from(all.get(count).map_or(1.0, |it| it.abs()));
            let found = fixture.keys_found(&format!("{filter} @v:[VECTOR_RANGE {radius} $q]"), &query);
            prop_assert_eq!(found.len(), all.iter().filter(|it| f64::from(**it) <= radius).count());
        }
    }
}

#[test]
fn a_large_hnsw_field_finds_nearly_all_of_the_nearest_also_after_removals() {
    const DIMENSIONS: usize = 130;
    const QUERIES: usize = 20;
    let mut vectors = clustered(6_000 + QUERIES, DIMENSIONS, 1);
    let queries = vectors.split_off(6_000);
    for metric in ["L2", "IP", "COSINE"] {
        let mut fixture = Fixture::of_vectors("HNSW", DIMENSIONS, metric);
        vectors.iter().enumerate().for_each(|(key, vector)| fixture.set(key, &[("v", &blob(vector))]).unwrap());
        (0..vectors.len()).step_by(3).for_each(|key| fixture.index.remove(key.to_string().as_bytes()));
        let mut hits = 0;
        for query in &queries {
            let present = (0..vectors.len()).filter(|key| key % 3 != 0);
            let mut all: Vec<_> = present.map(|key| (distance(metric, query, &vectors[key]), key)).collect();
            all.sort_by(|a, b| a.0.total_cmp(&b.0));
            let found = fixture.keys_found("*=>[KNN 10 @v $q]", query);
            hits += all[..10].iter().filter(|(_, key)| found.contains(key)).count();
        }
        assert!(hits >= QUERIES * 10 * 98 / 100, "{metric}: {hits}");
    }
}

#[test]
fn an_index_gives_its_memory_back() {
    let mut fixture =
        Fixture::new("SCHEMA a TEXT SORTABLE b TAG c NUMERIC v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2");
    for key in 0..1_000 {
        let text = format!("running runs word{key} shared{}", key % 7);
        fixture.set(key, &[("a", text.as_bytes()), ("b", text.as_bytes()), ("c", b"1"), ("v", b"ab")]).unwrap();
    }
    assert!(fixture.index.bytes() > 400_000);
    (0..1_000).for_each(|key| fixture.index.remove(key.to_string().as_bytes()));
    assert_eq!(fixture.index.bytes(), 0);
}

#[test]
fn a_document_with_too_many_words_or_bytes_is_left_out() {
    let mut fixture = Fixture::new("SCHEMA a TEXT NOSTEM");
    let text = |different: usize| (0..100_001).map(|n| format!("w{} ", n % different)).collect::<String>();
    fixture.set(1, &[("a", text(1_000).as_bytes())]).unwrap();
    assert!(fixture.set(2, &[("a", text(100_001).as_bytes())]).unwrap_err().to_string().contains("100000 different"));
    assert_eq!(fixture.keys_found("w7", &[]), [1]);
    let mut fixture =
        Fixture::new(&format!("SCHEMA{}", String::from_iter((0..20).map(|n| format!(" a AS a{n} TAG SORTABLE")))));
    assert!(fixture.set(1, &[("a", &[b'x'; 1 << 20])]).unwrap_err().to_string().contains("exceed"));
}

#[test]
fn oversized_queries_are_refused() {
    let mut fixture = Fixture::of_vectors("FLAT", 2, "L2");
    for (query, vector, cause) in [
        ("(".repeat(100_000), vec![], "nested more than 128"),
        ("-".repeat(100_000), vec![], "nested more than 128"),
        ("a ".repeat(600_000), vec![], "longer than"),
        ("$q ".repeat(100), vec![0.0; 100_000], "bytes of parameters"),
        ("*=>[KNN 1 @v $q]".into(), vec![0.0; 100_000], "does not match"),
        ("*=>[KNN 1 @v $q]".into(), vec![0.0, f32::NAN], "not finite"),
    ] {
        let error = fixture.search(&query, &vector).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn planning_a_query_counts_as_work() {
    let mut fixture = Fixture::new(&format!("SCHEMA{}", String::from_iter((0..30).map(|n| format!(" t{n} TEXT")))));
    fixture.set(1, &[("t0", b"b")]).unwrap();
    let mut search = |depth: usize, words: usize| {
        let query = format!("{}(absent {}){}", "(b ".repeat(depth), "b ".repeat(words), ")".repeat(depth));
        fixture.search_within(&[query.as_bytes()], Budget::new(1_000_000)).map(|results| results.hits.len())
    };
    assert_eq!([search(2, 5), search(40, 5_000)], [Ok(0), Err(Error::OverBudget)]);
}

#[test]
fn a_search_gives_way_while_it_is_interrupted() {
    let mut fixture = Fixture::new("SCHEMA t TAG");
    fixture.set(1, &[("t", b"a")]).unwrap();
    let outcomes = [1, 0].map(|count| {
        let budget = Budget { left: usize::MAX, interruptions: Some(Arc::new(count.into())) };
        fixture.search_within(&[b"@t:{a}"], budget).map(|results| results.hits.len())
    });
    assert_eq!(outcomes, [Err(Error::Busy), Ok(1)]);
}

#[test]
fn a_search_reports_that_a_hit_has_vanished() {
    let mut fixture = Fixture::new("SCHEMA t TAG");
    fixture.set(1, &[("t", b"a")]).unwrap();
    let has_lost_hit =
        |fixture: &mut Fixture| fixture.search_within(&[b"*"], Budget::new(1 << 32)).unwrap().has_lost_hit;
    assert!(!has_lost_hit(&mut fixture));
    fixture.keys.0.clear();
    assert!(has_lost_hit(&mut fixture));
}
