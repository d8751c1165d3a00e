//! Writes JSON documents and hashes, and compares searches with a ledger. A search must show every acknowledged write,
//! and no key that was deleted, has expired or was evicted.
//!
//! A tenant whose keys are on several shards cannot have an index. Its documents are only read by their keys.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_differential::reply::Reply;
use ringmaster_engine::Protocol;
use ringmaster_ring::Feature;

use super::{Client, NewWorkload, Workload};
use crate::request::{Outcome, Request, number, request, words};
use crate::session::Session;

/// Documents with an even number are JSON, and the others are hashes.
const DOCUMENTS: usize = 200;
const INDEXES: [(&str, &str); 2] = [
    ("json", "ON JSON PREFIX 1 indexed: SCHEMA $.version AS version NUMERIC $.tag AS tag TAG"),
    ("hashes", "ON HASH PREFIX 1 indexed: SCHEMA version NUMERIC tag TAG"),
];
const TAGS: usize = 3;
const WRITES_PER_STEP: usize = 4;

struct Searches<'a> {
    client: &'a Client<'a>,
    session: Session<'a>,
    rng: StdRng,
    /// The version of each document. Its tag is the version modulo [`TAGS`].
    ledger: BTreeMap<usize, usize>,
    last_version: usize,
    has_indexes: bool,
}

pub fn start<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let mut session = client.session(&mut rng);
    session.protocol = Protocol::Resp2;
    Ok(Box::new(Searches { client, session, rng, ledger: BTreeMap::new(), last_version: 0, has_indexes: false }))
}

impl Workload for Searches<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        let cluster = self.client.cluster;
        if !cluster.topology().ring.has(Feature::Documents) {
            return self.session.call(request!("EXISTS indexed:0")).map(drop);
        }
        (0..WRITES_PER_STEP).try_for_each(|_| self.write())?;
        if !self.has_indexes && (!cluster.scenario.cluster_mode || self.session.bucket_slot().is_some()) {
            self.has_indexes = self.create_indexes()?;
        }
        let tag = self.rng.gen_range(0..TAGS);
        self.compare(&format!("@tag:{{t{tag}}}"), |version| version % TAGS == tag)
    }

    fn check_data(&mut self) -> anyhow::Result<()> {
        self.compare("@version:[0,+inf]", |_| true)?;
        for (document, version) in self.ledger.clone() {
            let stored = self.read(document)?;
            let is_evicted = stored.is_none() && self.client.tenant.may_evict_any_key();
            ensure!(stored == Some(version) || is_evicted, "document {document} has {stored:?} instead of {version}");
        }
        Ok(())
    }
}

impl Searches<'_> {
    fn create_indexes(&mut self) -> anyhow::Result<bool> {
        let outcomes = self.session.pipeline(INDEXES.map(|(name, rest)| request!("FT.CREATE {name} {rest}")).into())?;
        let exists = |outcome: &Outcome| match outcome {
            Outcome::Executed(Reply::Error(error)) if error == "Index already exists" => Ok(true),
            outcome => outcome.is_acknowledged(),
        };
        outcomes.iter().try_fold(true, |all, outcome| Ok(exists(outcome)? && all))
    }

    fn write(&mut self) -> anyhow::Result<()> {
        self.last_version += 1;
        let version = self.last_version;
        let tag = version % TAGS;
        let document = self.rng.gen_range(0..DOCUMENTS);
        let key = format!("indexed:{document}");
        let (request, after) = match self.rng.gen_range(0..10) {
            0 => (request!("DEL {key}"), None),
            1 => (request!("PEXPIRE {key} 1"), None),
            _ if document % 2 == 1 => (request!("HSET {key} version {version} tag t{tag}"), Some(version)),
            _ => {
                let create = words(&format!(r#"JSON.SET {key} $ {{"version":0}} NX"#));
                let merge = words(&format!(r#"JSON.MERGE {key} $ {{"version":{version},"tag":"t{tag}"}}"#));
                (Request::Transaction(vec![create, merge]), Some(version))
            }
        };
        let outcome = self.session.call(request)?;
        if after.is_none() {
            std::thread::sleep(Duration::from_millis(2));
        }
        let stored = match outcome {
            Outcome::Refused => return Ok(()),
            Outcome::Executed(_) => outcome.reply().map(|_| after)?,
            Outcome::InDoubt => {
                self.client.wait_out_in_flight_requests()?;
                self.read(document)?
            }
        };
        let before = self.ledger.remove(&document);
        let is_evicted = stored.is_none() && self.client.tenant.may_evict_any_key();
        ensure!(stored == after || stored == before || is_evicted, "{key} has {stored:?}, not {before:?} or {after:?}");
        self.ledger.extend(stored.map(|version| (document, version)));
        Ok(())
    }

    fn read(&mut self, document: usize) -> anyhow::Result<Option<usize>> {
        let command = if document % 2 == 1 { "HGET" } else { "JSON.GET" };
        number(&self.session.retry(&request!("{command} indexed:{document} version"))?)
    }

    /// Compares the results of a query in both indexes with the ledger's documents whose versions match.
    fn compare(&mut self, query: &str, matches: impl Fn(usize) -> bool) -> anyhow::Result<()> {
        if !self.has_indexes {
            return Ok(());
        }
        let mut found = BTreeMap::new();
        for (name, _) in INDEXES {
            let search = request!("FT.SEARCH {name} {query} RETURN 1 version LIMIT 0 {DOCUMENTS}");
            let reply = self.session.retry(&search)?;
            for [key, fields] in reply.elements()[1..].as_chunks().0 {
                let document: usize = String::from_utf8_lossy(key.text()).trim_start_matches("indexed:").parse()?;
                found.insert(document, fields.elements().get(1).map(number).transpose()?.flatten());
            }
        }
        for (document, version) in self.ledger.clone().into_iter().filter(|(_, version)| matches(*version)) {
            match found.remove(&document) {
                None if self.client.tenant.may_evict_any_key() && self.read(document)?.is_none() => {
                    self.ledger.remove(&document);
                }
                shown => ensure!(shown == Some(Some(version)), "{query} shows {shown:?} of {document}, not {version}"),
            }
        }
        ensure!(found.is_empty(), "{query} finds documents that the ledger lacks: {found:?}");
        Ok(())
    }
}
