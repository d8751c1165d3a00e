//! Compares the source's data with the cluster's while both are being written to.
//!
//! For each primary of the source, it scans the keys and compares their fingerprints with ours. Then it lists our keys
//! in the same slots, and checks that they exist at the source. Because the copy lags, a mismatch only makes a key a
//! suspect, which [`recheck`] examines again.

mod recheck;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringmaster_engine::{Fingerprint, ScriptId, UnixMs, script_id};
use ringmaster_ring::{SlotRange, Verification};
use ringmaster_runtime::jobs::verify::{KeyCursor, KeyName, KeyPage, Query};
use ringmaster_source::Source;

use super::loader::blocking;
use super::server::{Dump, DumpLimits, PAGE_KEYS, Server, describe_key, now};
use super::{BarrierSender, Bridge, Purpose, inspect};
use crate::backup::{Failure, with_retries};

const DIFFERENT_EXAMPLES_MAX: u64 = 20;
const BUSY_EXAMPLES_MAX: u64 = 5;
/// Redis before 7.0 reports only the remaining TTL, so two readings of the same expiry differ.
const EXPIRY_TOLERANCE_MS: u64 = 1_000;
/// Dumping a larger value could stall the source until it fails over, or exhaust the bridge's memory.
const VALUE_BYTES_MAX: u64 = 64 << 20;
const LIBRARY_ROUNDS: usize = 4;

pub(super) async fn run(
    bridge: &Arc<Bridge>,
    source: &Arc<Source>,
    barriers: &BarrierSender,
    request: String,
) -> Verification {
    let result = Verification { request, ..Verification::default() };
    let mut verifier = Verifier { bridge, barriers, result, suspects: BTreeSet::new() };
    verifier.publish();
    let error = verifier.compare(source).await.err().map(|failure| failure.message);
    Verification { is_finished: true, error, ..verifier.result }
}

struct Verifier<'a> {
    bridge: &'a Bridge,
    barriers: &'a BarrierSender,
    result: Verification,
    suspects: BTreeSet<KeyName>,
}

impl Verifier<'_> {
    async fn compare(&mut self, source: &Source) -> Result<(), Failure> {
        with_retries(|_| self.catch_up()).await?;
        let mut servers = Vec::new();
        for shard in source.discover().await?.shards {
            let server = Server::connect(source, &shard.primary).await?;
            self.compare_source_keys(&server).await?;
            self.find_extra_keys(&server, &shard.slots).await?;
            self.recheck_suspects(&server).await?;
            servers.push(shard.primary);
        }
        self.compare_libraries(source, &servers).await
    }

    async fn compare_source_keys(&mut self, server: &Server) -> Result<(), Failure> {
        let bridge = self.bridge;
        let mut cursor = server.begin_scan().await?;
        while let Some(mut keys) = server.scan(&mut cursor).await? {
            keys.retain(|key| !bridge.skips(&key.name));
            let sizes = server.sizes(&keys).await?;
            let limits = server.dump_limits(&sizes).await?;
            let (keys, sizes) = self.without_large(limits, keys, sizes);
            let now = now();
            let ours = with_retries(|_| async { inspect::fingerprints(bridge, &bridge.ring(), &keys, now).await });
            let (theirs, ours) = tokio::try_join!(fingerprints(server, limits.batches(&keys, &sizes), now), ours)?;
            for ((key, theirs), ours) in keys.into_iter().zip(theirs).zip(ours) {
                match differences(server, theirs, ours).is_empty() {
                    true => self.result.equal += u64::from(theirs.is_some()),
                    false => drop(self.suspects.insert(key)),
                }
            }
            self.end_page(server).await?;
        }
        Ok(())
    }

    /// Removes the keys whose dumps would harm the source, and counts them as busy (not compared).
    fn without_large(&mut self, limits: DumpLimits, keys: Vec<KeyName>, sizes: Vec<u64>) -> (Vec<KeyName>, Vec<u64>) {
        let mut small = (Vec::new(), Vec::new());
        for (key, bytes) in keys.into_iter().zip(sizes) {
            self.bridge.record_size(key.db, &key.name, bytes);
            match bytes {
                _ if bytes > VALUE_BYTES_MAX => self.record_busy(&key, "is too large"),
                _ if bytes > limits.value_bytes => self.record_busy(&key, "needs too much of the source's free memory"),
                _ => small.extend([(key, bytes)]),
            }
        }
        small
    }

    async fn find_extra_keys(&mut self, server: &Server, slots: &[SlotRange]) -> Result<(), Failure> {
        let bridge = self.bridge;
        let ring = self.bridge.ring();
        for (id, shard) in &ring.shards {
            let common = SlotRange::intersection(slots, &shard.slots);
            let mut cursors: Vec<_> = common.into_iter().map(|slots| KeyCursor { slots, hash: 0 }).collect();
            while let Some(cursor) = cursors.pop() {
                let fetch_page = |_| async { bridge.client.query(&bridge.ring(), *id, Query::Keys(cursor)).await };
                let KeyPage { mut keys, next } = with_retries(fetch_page).await?;
                cursors.extend(next);
                keys.retain(|key| !bridge.skips(&key.name));
                keys.sort_by_key(|key| key.db);
                let exist: Vec<bool> =
                    server.query_each(&keys, |pipeline, key| pipeline.cmd("EXISTS").arg(key)).await?;
                self.suspects.extend(keys.into_iter().zip(exist).filter(|(_, exists)| !exists).map(|(key, _)| key));
                self.end_page(server).await?;
            }
        }
        Ok(())
    }

    async fn end_page(&mut self, server: &Server) -> Result<(), Failure> {
        self.publish();
        if self.suspects.len() >= PAGE_KEYS { self.recheck_suspects(server).await } else { Ok(()) }
    }

    /// Each of our shards must have every function library. If the source's primaries disagree, any of their versions
    /// is accepted.
    async fn compare_libraries(&mut self, source: &Source, primaries: &[String]) -> Result<(), Failure> {
        let mut different: Option<BTreeSet<String>> = None;
        for _ in 0..LIBRARY_ROUNDS {
            let Some(before) = libraries(source, primaries).await? else {
                self.bridge.warn("The source forbids FUNCTION LIST, so functions are not verified.".into());
                return Ok(());
            };
            let read = |_| async {
                self.catch_up().await?;
                inspect::summaries(self.bridge).await
            };
            let ours = with_retries(read).await?;
            let after = libraries(source, primaries).await?.unwrap_or_default();
            let names = before.keys().chain(ours.iter().flat_map(|shard| shard.libraries.keys()));
            let remaining = different.get_or_insert_with(|| names.cloned().collect());
            remaining.retain(|name| {
                let is_match = |id: Option<&ScriptId>| match (before.get(name), id) {
                    (Some(versions), Some(id)) => versions.contains(id),
                    (theirs, ours) => theirs.is_none() && ours.is_none(),
                };
                before.get(name) == after.get(name) && !ours.iter().all(|shard| is_match(shard.libraries.get(name)))
            });
            if remaining.is_empty() {
                break;
            }
        }
        for name in different.unwrap_or_default() {
            self.record_difference(format!("The function library {name:?} differs."));
        }
        Ok(())
    }

    /// The copier cannot answer during a failover, so this fails with a reason that [`with_retries`] retries.
    async fn catch_up(&self) -> Result<(), Failure> {
        self.barriers.wait(Purpose::Exact).await.map_err(|failure| Failure::of_member(&failure.message))
    }

    /// Counts a difference. Among the examples, differences are listed before busy keys.
    fn record_difference(&mut self, example: String) {
        if self.result.different < DIFFERENT_EXAMPLES_MAX {
            self.result.examples.insert(self.result.different as usize, example);
        }
        self.result.different += 1;
    }

    fn record_busy(&mut self, key: &KeyName, why: &str) {
        if self.result.busy < BUSY_EXAMPLES_MAX {
            self.result.examples.push(format!("{} {why} to be compared.", describe_key(key)));
        }
        self.result.busy += 1;
    }

    fn publish(&self) {
        self.bridge.update_report(|report| report.verification = Some(self.result.clone()));
    }
}

/// The versions of each function library, or `None` if the source forbids `FUNCTION LIST`.
async fn libraries(source: &Source, primaries: &[String]) -> Result<Option<BTreeMap<String, Vec<ScriptId>>>, Failure> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for address in primaries {
        let Some(found) = Server::connect(source, address).await?.libraries().await? else { return Ok(None) };
        found.into_iter().for_each(|(name, code)| all.entry(name).or_default().push(script_id(&code)));
    }
    Ok(Some(all))
}

/// Returns the source's fingerprint of each key, in the order of the keys.
async fn fingerprints(
    server: &Server,
    batches: Vec<&[KeyName]>,
    now: UnixMs,
) -> Result<Vec<Option<Fingerprint>>, Failure> {
    let mut all = Vec::new();
    for batch in batches {
        let dumps = server.dump(batch).await?;
        let digest = move |(KeyName { db, name }, dump): (KeyName, Option<Dump>)| {
            let found = dump.map_or(Ok(None), |dump| Fingerprint::of_dump(&name, &dump.payload, dump.expires_at, now));
            found.map_err(|error| Failure::new(error.reason(), format!("in database {db}, {error}")))
        };
        let keys = batch.to_vec();
        all.extend(blocking(move || keys.into_iter().zip(dumps).map(digest).collect::<Result<Vec<_>, _>>()).await?);
    }
    Ok(all)
}

/// The ways in which our copy of a key differs, each as the end of a sentence about the key.
fn differences(server: &Server, theirs: Option<Fingerprint>, ours: Option<Fingerprint>) -> Vec<&'static str> {
    let (Fingerprint { value, field_expiries, groups, expires_at_ms }, ours) = match (theirs, ours) {
        (None, None) => return Vec::new(),
        (Some(_), None) => return vec!["is missing here"],
        (None, Some(_)) => return vec!["exists only here"],
        (Some(theirs), Some(ours)) => (theirs, ours),
    };
    let has_same_expiry = match expires_at_ms.zip(ours.expires_at_ms) {
        Some((theirs, ours)) if server.is_before_7 => theirs.abs_diff(ours) <= EXPIRY_TOLERANCE_MS,
        _ => expires_at_ms == ours.expires_at_ms,
    };
    let parts = [
        (value == ours.value, "has a different value"),
        (has_same_expiry, "has a different expiry"),
        (field_expiries == ours.field_expiries, "has different field expiries"),
        (groups == ours.groups, "has different consumer groups"),
    ];
    parts.into_iter().filter(|(is_same, _)| !is_same).map(|(_, how)| how).collect()
}
