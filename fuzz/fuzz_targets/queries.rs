//! Fuzzes search queries. The first byte chooses the dialect. No query may panic, and a page of results must agree with
//! their count.

#![no_main]

use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use ringmaster_search::{Budget, Content, Error, Index, Loaded, Request, Schema, Source};

const SCHEMA: &str = "SCHEMA a TEXT INDEXEMPTY b TEXT NOSTEM t TAG INDEXMISSING INDEXEMPTY n NUMERIC \
    v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC COSINE";
const DOCUMENTS: [&str; 3] = ["a=running dogs;b=the cat;t=x,y z;n=1;v=ab", "a=;t=;n=-inf;v=zz", "b=dog runs;n=2.5"];

/// A key is the text of its document.
struct Documents;

impl Source for Documents {
    fn load(&mut self, key: &[u8], _: Option<&[&[u8]]>, _: &mut Budget) -> Result<Option<Loaded>, Error> {
        Ok(Some(Loaded { content: content_of(key), is_changed: key.len() % 2 == 0 }))
    }
}

fn content_of(key: &[u8]) -> Content {
    Content::Hash(key.split(|byte| *byte == b';').map(|field| (field[..1].to_vec(), field[2..].to_vec())).collect())
}

static INDEX: LazyLock<(Arc<Schema>, Index)> = LazyLock::new(|| {
    let schema = Arc::new(Schema::parse(&Vec::from_iter(SCHEMA.split(' ').map(str::as_bytes))).expect("a schema"));
    let mut index = Index::new(Arc::clone(&schema));
    for key in DOCUMENTS.map(str::as_bytes) {
        index.insert(key, &content_of(key), None).expect("a valid document");
    }
    (schema, index)
});

fuzz_target!(|input: &[u8]| {
    let [dialect, query @ ..] = input else { return };
    let (schema, index) = &*INDEX;
    let dialect = [b'1' + dialect % 2];
    let args: [&[u8]; _] = [query, b"WITHSCORES", b"PARAMS", b"4", b"q", b"ac", b"p", b"1", b"DIALECT", &dialect];
    if let Ok(request) = Request::parse(schema, &args)
        && let Ok(results) = index.search(&request, &mut Documents, &mut Budget::new(1 << 26), 1 << 20)
    {
        assert_eq!(results.total, results.hits.len());
    }
});
