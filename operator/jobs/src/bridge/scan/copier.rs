//! Keeps the keys of one source primary current. It alternates between reading and writing, so an old value never
//! overwrites a newer one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use redis::Value;
use ringmaster_plan::crd::Loss;
use ringmaster_runtime::jobs::verify::KeyName;
use ringmaster_source::{Source, SourceShard};

use super::silent_writes::Counters;
use super::subscription::Subscription;
use super::writer::Writer;
use super::{FLUSHED, probe};
use crate::backup::Failure;
use crate::bridge::Bridge;
use crate::bridge::server::{Cursor, Dump, DumpLimits, PAGE_KEYS, Server, describe_key};
use crate::bridge::sink::ProblemGuard;

/// Dumping a key blocks the source. A key of this size is therefore copied at most once per `LARGE_KEY_INTERVAL`,
/// except for a verification, the cut-over or a client's `WAIT`.
const LARGE_KEY_BYTES: u64 = 1 << 20;
const LARGE_KEY_INTERVAL: Duration = Duration::from_secs(10);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_secs(1);
const LARGE_KEY_WARNINGS_MAX: usize = 3;
/// Copying more streams than this takes a noticeable part of the time for which a cut-over holds requests.
const MANY_STREAMS: usize = 10_000;
/// The first byte of a stream's dump, in each version of its format.
const STREAM_TYPES: [u8; 5] = [15, 19, 21, 26, 27];

pub(super) struct Copier {
    bridge: Arc<Bridge>,
    pub(super) server: Server,
    pub(super) writer: Writer,
    cursor: Cursor,
    /// `None` for a one-time import.
    change_feed: Option<(Subscription, Counters)>,
    /// Keys that have changed since they were copied.
    pub(super) stale: BTreeSet<KeyName>,
    streams_with_groups: BTreeSet<KeyName>,
    /// When each large key was copied.
    large_keys: BTreeMap<KeyName, Instant>,
    warned_keys: BTreeSet<KeyName>,
}

impl Copier {
    /// Connects to the source. Writes nothing yet.
    pub(super) async fn open(bridge: &Arc<Bridge>, source: &Source, shard: &SourceShard) -> Result<Self, Failure> {
        // Connect before the writer checks for an empty source, so that any restart after that check breaks this
        // connection.
        let server = Server::connect(source, &shard.primary).await?;
        let writer = Writer::open(bridge, source, shard).await?;
        let mut change_feed = None;
        if bridge.ring().settings.following.is_some() {
            let subscription = probe::subscribe(bridge, source, &server, shard).await?;
            change_feed = Some((subscription, Counters::new(bridge, &server.info().await?)));
        }
        let bridge = Arc::clone(bridge);
        let cursor = server.begin_scan().await?;
        let (stale, streams_with_groups, large_keys, warned_keys) = Default::default();
        Ok(Self { bridge, server, writer, cursor, change_feed, stale, streams_with_groups, large_keys, warned_keys })
    }

    /// Copies the changed keys and the next page of the scan. Returns whether the scan has more pages.
    pub(super) async fn copy_page(&mut self) -> Result<bool, Failure> {
        self.copy_changes(false).await?;
        let Some(mut keys) = self.server.scan(&mut self.cursor).await? else {
            return self.keep_alive().await.map(|()| false);
        };
        keys.retain(|key| !self.bridge.skips(&key.name));
        let bytes = self.copy(&keys, false).await?;
        self.bridge.update_report(|report| {
            report.keys_done += keys.len() as u64;
            report.bytes_done += bytes;
        });
        Ok(true)
    }

    /// Ends the scan. Fails if it may have missed keys that the source has lost.
    pub(super) async fn end_scan(&mut self) -> Result<(), Failure> {
        match self.catch_up(false).await {
            // A flush deletes keys on purpose. The next step notices it again, when the copy is complete.
            Err(failure) if failure.reason == FLUSHED => Ok(()),
            other => other,
        }
    }

    /// Copies the changed keys, and deletes a page of a former copy's keys. Returns whether there are more pages.
    pub(super) async fn delete_page(&mut self) -> Result<bool, Failure> {
        self.copy_changes(false).await?;
        self.keep_alive().await?;
        self.writer.delete_unseen().await
    }

    /// The source may close a connection that is idle while other shards are copied.
    async fn keep_alive(&self) -> Result<(), Failure> {
        self.server.run(redis::pipe().cmd("PING")).await
    }

    /// Copies every write that the source had acknowledged before the call. It only reads from the source, whose writes
    /// may be paused. Without `with_costly`, it skips large keys and consumer groups.
    pub(super) async fn catch_up(&mut self, with_costly: bool) -> Result<(), Failure> {
        if let Some((subscription, counters)) = &mut self.change_feed {
            let received_before = subscription.received();
            let info = self.server.info().await?;
            if info.ringmaster_history() != self.server.history.as_deref() {
                return Err(Failure::new("SourceChanged", "the source has lost data, or has been upgraded"));
            }
            subscription.sync(&self.server).await?;
            counters.update(&info, received_before..subscription.received())?;
            if with_costly {
                probe::check_setting(&self.server).await?;
                if counters.take_group_changes() {
                    self.stale.extend(self.streams_with_groups.iter().cloned());
                }
            }
        }
        self.copy_changes(with_costly).await?;
        self.writer.confirm().await
    }

    pub(super) async fn copy_changes(&mut self, with_large: bool) -> Result<(), Failure> {
        let Some((subscription, _)) = &self.change_feed else { return Ok(()) };
        self.stale.append(&mut subscription.take()?);
        self.warn_of_long_hold();
        let is_due =
            |key: &KeyName| with_large || self.large_keys.get(key).is_none_or(|at| at.elapsed() > LARGE_KEY_INTERVAL);
        let due: Vec<KeyName> = self.stale.extract_if(.., is_due).collect();
        for keys in due.chunks(PAGE_KEYS) {
            self.copy(keys, true).await?;
        }
        Ok(())
    }

    /// Copies the keys, and returns the total size of their dumps.
    async fn copy(&mut self, keys: &[KeyName], is_atomic: bool) -> Result<u64, Failure> {
        let (limits, sizes) = self.wait_for_memory(keys).await?;
        let mut bytes = 0;
        let mut estimates = sizes.iter();
        for batch in limits.batches(keys, &sizes) {
            let dumps: Vec<_> = batch.iter().cloned().zip(self.server.dump(batch).await?).collect();
            for ((key, dump), estimate) in dumps.iter().zip(&mut estimates) {
                let length = payload(dump.as_ref()).len() as u64;
                bytes += length;
                // A dump is compressed, but the time that it takes depends on the value's uncompressed size.
                self.record_size(key, length.max(*estimate));
            }
            if self.change_feed.is_some() {
                self.record_groups(&dumps).await?;
            }
            self.writer.replace(dumps, is_atomic).await?;
        }
        Ok(bytes)
    }

    /// Waits until the source can dump the largest of these keys without evicting others. Returns the source's limits
    /// and the keys' sizes.
    async fn wait_for_memory(&self, keys: &[KeyName]) -> Result<(DumpLimits, Vec<u64>), Failure> {
        let mut problem = ProblemGuard::new(&self.bridge);
        let loss = Loss::SourceFull;
        loop {
            let sizes = self.server.sizes(keys).await?;
            let limits = self.server.dump_limits(&sizes).await?;
            let too_large = keys.iter().zip(&sizes).find(|(_, bytes)| **bytes > limits.value_bytes);
            let Some((key, _)) = too_large.filter(|_| !self.bridge.accepts(loss)) else { return Ok((limits, sizes)) };
            let message = format!(
                "{} cannot be read without making the source evict keys or refuse writes: raise its maxmemory, or add the key to skipKeys",
                describe_key(key)
            );
            if self.change_feed.is_none() {
                return Err(Failure::new(loss.name(), message));
            }
            let message = format!("{message}, or add {} to follow.accept", loss.name());
            problem.set(Some(Failure::new(loss.name(), message)));
            tokio::time::sleep(MEMORY_POLL_INTERVAL).await;
        }
    }

    fn record_size(&mut self, key: &KeyName, bytes: u64) {
        if bytes < LARGE_KEY_BYTES {
            self.large_keys.remove(key);
        } else {
            self.large_keys.insert(key.clone(), Instant::now());
            self.bridge.record_size(key.db, &key.name, bytes);
        }
    }

    /// Records which keys are streams with consumer groups. Creating a group sends a notification, so none is missed.
    async fn record_groups(&mut self, dumps: &[(KeyName, Option<Dump>)]) -> Result<(), Failure> {
        let mut streams = Vec::new();
        for (key, dump) in dumps {
            self.streams_with_groups.remove(key);
            if payload(dump.as_ref()).first().is_some_and(|kind| STREAM_TYPES.contains(kind)) {
                streams.push(key.clone());
            }
        }
        let groups: Vec<Value> = self
            .server
            .query_each(&streams, |pipeline, key| pipeline.ignore_errors().cmd("XINFO").arg("GROUPS").arg(key))
            .await?;
        let with_groups = streams.into_iter().zip(groups).filter(|(_, groups)| *groups != Value::Array(Vec::new()));
        self.streams_with_groups.extend(with_groups.map(|(key, _)| key));
        Ok(())
    }

    fn warn_of_long_hold(&mut self) {
        let remedy = "while it holds requests: raise spec.follow.holdSeconds if it runs out of time.";
        for key in self.stale.iter().filter(|key| self.large_keys.contains_key(key)) {
            if self.warned_keys.len() < LARGE_KEY_WARNINGS_MAX && self.warned_keys.insert(key.clone()) {
                self.bridge
                    .warn(format!("{} is large and busy, so the cut-over copies it again {remedy}", describe_key(key)));
            }
        }
        if self.streams_with_groups.len() > MANY_STREAMS {
            self.bridge.warn(format!("The cut-over copies over {MANY_STREAMS} streams with groups again {remedy}"));
        }
    }
}

fn payload(dump: Option<&Dump>) -> &[u8] {
    dump.map_or(&[], |dump| &dump.payload)
}
