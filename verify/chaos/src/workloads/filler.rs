//! Fills a tenant with strings, and keeps it full. Every value read must be intact and be the last one acknowledged.
//!
//! A second workload reads the same keys from replicas, where a value may be stale but must be intact.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use anyhow::ensure;
use rand::rngs::StdRng;
use rand::{Rng, RngCore, SeedableRng};
use ringmaster_differential::reply::Reply;
use ringmaster_engine::Protocol;

use super::{Client, NewWorkload, Workload};
use crate::request::{Outcome, Request, in_script, number, request, words};
use crate::scenario::Tenant;
use crate::session::{Route, Session};

const VALUE_BYTES_MEAN: usize = 32 << 10;
/// Far more than a dictionary can hold.
const NOISE_BYTES: usize = 1 << 20;
/// The number of keys for a tenant that the round does not fill.
const FEW_KEYS: usize = 24;
const BATCH: usize = 4;
const BULK_BATCH: usize = 64;
/// A replica stops a script that blocks replication for 100 ms. Any script can take that long if the process is paused.
const SCRIPT_STOPPED: &str = "ERR The script takes too long for a member that has to follow its primary";

struct Writer<'a> {
    tenant: Tenant,
    session: Session<'a>,
    rng: StdRng,
    keys: BTreeMap<usize, Versions>,
    last_version: usize,
}

/// The versions that a key may hold. `None` stands for a missing key.
#[derive(Debug, Default)]
struct Versions {
    acknowledged: Option<usize>,
    in_doubt: Vec<Option<usize>>,
}

pub fn start_writer<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let session = Session::new(client, Route::ClientPort, Protocol::Resp2);
    let later_session = client.session(&mut rng);
    let mut writer = Writer { tenant: client.tenant, session, rng, keys: BTreeMap::new(), last_version: 0 };
    for keys in Vec::from_iter(0..key_count(&client.tenant) / 3).chunks(BULK_BATCH) {
        writer.set(keys)?;
    }
    Ok(Box::new(Writer { session: later_session, ..writer }))
}

/// Three times the keys that fit, so that the tenant fills up again after scaling out.
fn key_count(tenant: &Tenant) -> usize {
    tenant.full_at_bytes.map_or(FEW_KEYS, |bytes| 3 * bytes / VALUE_BYTES_MEAN)
}

fn has_ttl(key: usize) -> bool {
    !key.is_multiple_of(4)
}

/// Three quarters of a value are random, so that the tenant also fills up if it compresses.
fn value(key: usize, version: usize) -> Vec<u8> {
    static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut noise = vec![0; NOISE_BYTES + 2 * VALUE_BYTES_MEAN];
        StdRng::seed_from_u64(0).fill_bytes(&mut noise);
        noise
    });
    let unit = format!("{version}@{key}.");
    let len = version * 7_919 % (2 * VALUE_BYTES_MEAN);
    let noise = &NOISE[version * 104_729 % NOISE_BYTES..][..len / 4 * 3];
    [unit.repeat(1 + len / 4 / unit.len()).as_bytes(), noise].concat()
}

/// Checks that a value is intact, and returns its version.
fn version_of(key: usize, reply: &Reply) -> anyhow::Result<Option<usize>> {
    let version = number(reply)?;
    ensure!(version.is_none_or(|version| reply.text() == value(key, version)), "fill:{key} has a damaged value");
    Ok(version)
}

impl Writer<'_> {
    /// Returns whether a write was refused.
    fn set(&mut self, keys: &[usize]) -> anyhow::Result<bool> {
        let writes = keys.iter().zip(self.last_version + 1..).map(|(key, version)| (*key, Some(version)));
        self.last_version += keys.len();
        self.write(&Vec::from_iter(writes))
    }

    /// Sets keys to versions, or deletes them. Returns whether a write was refused.
    fn write(&mut self, writes: &[(usize, Option<usize>)]) -> anyhow::Result<bool> {
        let requests = writes.iter().map(|&(key, version)| {
            let Some(version) = version else { return request!("UNLINK fill:{key}") };
            let mut command = words(&format!("SET fill:{key}{}", if has_ttl(key) { " EX 100000" } else { "" }));
            command.insert(2, value(key, version));
            Request::Single(command)
        });
        let outcomes = self.session.pipeline(requests.collect())?;
        for (&(key, version), outcome) in writes.iter().zip(&outcomes) {
            let versions = self.keys.entry(key).or_default();
            if outcome.is_acknowledged()? {
                versions.acknowledged = version;
            } else if *outcome == Outcome::InDoubt {
                versions.in_doubt.push(version);
            }
        }
        Ok(outcomes.contains(&Outcome::Refused))
    }

    fn check(&mut self, keys: &[usize]) -> anyhow::Result<()> {
        let get = |key: &usize| request!("GET fill:{key}");
        for (key, outcome) in keys.iter().zip(self.session.pipeline(keys.iter().map(get).collect())?) {
            let found = match outcome.reply()? {
                Some(reply) => version_of(*key, reply)?,
                None => version_of(*key, &self.session.retry(&get(key))?)?,
            };
            let versions = self.keys.entry(*key).or_default();
            let is_evicted = found.is_none() && self.tenant.may_evict(has_ttl(*key));
            let is_right = found == versions.acknowledged || versions.in_doubt.contains(&found) || is_evicted;
            ensure!(is_right, "fill:{key} holds version {found:?} instead of {versions:?}");
            versions.acknowledged = found;
        }
        Ok(())
    }

    fn random_keys(&mut self) -> [usize; BATCH] {
        std::array::from_fn(|_| self.rng.gen_range(0..key_count(&self.tenant)))
    }
}

impl Workload for Writer<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        let [written, deleted, read] = std::array::from_fn(|_| self.random_keys());
        if self.set(&written)? {
            // If the tenant does not evict, free some memory occasionally so that its other clients can write.
            self.write(&deleted.map(|key| (key, None)))?;
        }
        // Keys and fields that expire during the round test the comparison of copies.
        let name = read[0];
        let ttl_ms = self.rng.gen_range(1..500);
        self.session.pipeline(vec![
            request!("SET brief:{name} 1 PX {ttl_ms}"),
            request!("HSETEX brief PX {ttl_ms} FIELDS 1 {name} 1"),
        ])?;
        self.check(&read)
    }

    fn check_data(&mut self) -> anyhow::Result<()> {
        Vec::from_iter(self.keys.keys().copied()).chunks(BULK_BATCH).try_for_each(|keys| self.check(keys))
    }
}

struct Reader<'a> {
    key_count: usize,
    session: Session<'a>,
    rng: StdRng,
}

pub fn start_reader<'a>(client: &'a Client<'a>, rng: StdRng) -> NewWorkload<'a> {
    let session = Session::new(client, Route::Replica, Protocol::Resp2);
    Ok(Box::new(Reader { key_count: key_count(&client.tenant), session, rng }))
}

impl Workload for Reader<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        // The replica may have become the primary.
        if self.rng.gen_ratio(1, 20) {
            self.session.reconnect();
        }
        let key = self.rng.gen_range(0..self.key_count);
        let get = words(&format!("GET fill:{key}"));
        let script = in_script("EVAL_RO", &[&get[1]], &get);
        let mut requests = vec![Request::Single(script), Request::Transaction(vec![get.clone()]), Request::Single(get)];
        requests.rotate_left(key % 3);
        for outcome in self.session.pipeline(requests)? {
            if matches!(&outcome, Outcome::Executed(Reply::Error(error)) if error.starts_with(SCRIPT_STOPPED)) {
                continue;
            }
            if let Some(reply) = outcome.reply()? {
                version_of(key, reply.elements().first().unwrap_or(reply))?;
            }
        }
        Ok(())
    }
}
