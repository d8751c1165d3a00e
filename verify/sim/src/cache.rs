//! A simulated client of the caching features. It tags keys, flushes tags, refills keys with tokens, and uses the same
//! key names in the default database and in two buckets.
//!
//! In: its own random seed. Out: one request at a time, with the outcome recorded in the [`ledger`]. It prefers slots
//! that are migrating, or have just migrated.

pub(crate) mod ledger;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringmaster_cluster::peer::{read_frame, write_frame};
use ringmaster_engine::{BucketLimits, Engine};
use ringmaster_runtime::env::{Env, within};
use tokio::io::AsyncWriteExt;

use self::ledger::{Action, CacheOp, DATABASES};
use crate::client::{MEMBERS, Mode, Workload};
use crate::env::SimEnv;
use crate::net::SimStream;
use crate::scenario::SLOT_RANGES;
use crate::serve::{CLIENT_PORT, ReadFrom, Request, Response};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// Long enough for a failover. With a longer timeout, a run would end after only a few requests.
const REPLY_TIMEOUT: Duration = Duration::from_millis(600);
/// How long the client waits before it retries a request that no member accepted.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How many times the client sends a request that is not executed.
const ATTEMPTS_MAX: u32 = 8;
/// The most requests in a burst on one key, and the longest pause after a burst.
const BURST_MAX: u64 = 5;
const PAUSE_MS_MAX: u64 = 100;
/// A quota that no bucket comes near, so that nothing is evicted.
const BUCKET_BYTES: u64 = 64 << 20;
/// How often a member frees flushed keys and drops its records of flushes. The interval is long, so that both still
/// exist when slots migrate.
const SWEEP_INTERVAL: Duration = Duration::from_millis(700);
const SWEPT_KEYS_MAX: usize = 1_000;

/// Sets up a member's buckets and sweeps its flushed tags, as a real node's server and background maintenance do.
pub(crate) async fn run_maintenance(env: SimEnv, engine: Arc<Engine>) {
    let limits = BucketLimits { bytes_max: BUCKET_BYTES, ..BucketLimits::default() };
    engine.set_buckets(&DATABASES.into_iter().filter(|db| *db > 0).map(|db| (db, limits)).collect());
    loop {
        env.sleep(SWEEP_INTERVAL).await;
        engine.tag_cycle(SWEPT_KEYS_MAX);
    }
}

pub(crate) struct CacheClient {
    env: SimEnv,
    workload: Arc<Workload>,
    connections: BTreeMap<String, SimStream>,
    /// The member that last served each slot range.
    servers: BTreeMap<u16, String>,
}

impl CacheClient {
    pub(crate) fn new(env: SimEnv, workload: Arc<Workload>) -> Self {
        Self { env, workload, connections: BTreeMap::new(), servers: BTreeMap::new() }
    }

    /// Sends requests as the workload's current phase requires, and finally reads every key once.
    pub(crate) async fn run(mut self) {
        loop {
            match self.workload.mode() {
                Mode::Wait => self.env.sleep(RETRY_DELAY).await,
                Mode::Work => {
                    self.send_burst().await;
                    self.env.sleep(Duration::from_millis(self.env.random() % PAUSE_MS_MAX)).await;
                }
                Mode::FinalRead => break,
            }
        }
        let used = self.workload.ledger.lock().cache.used_keys();
        for (range, db) in used {
            while !self.perform(range, db, Action::Get).await {
                self.env.sleep(RETRY_DELAY).await;
            }
        }
        self.workload.record_finished();
    }

    /// Sends a burst of requests for one key.
    async fn send_burst(&mut self) {
        let moved = self.workload.ledger.lock().cache.moved_ranges().to_vec();
        let moved = self.pick(&moved).filter(|_| !self.env.random().is_multiple_of(4));
        let range = moved.unwrap_or_else(|| u16::try_from(self.env.random() % u64::from(SLOT_RANGES)).unwrap_or(0));
        let db = self.pick(&DATABASES).unwrap_or(0);
        for _ in 0..=self.env.random() % BURST_MAX {
            let has_token = self.workload.ledger.lock().cache.has_token(range, db);
            let action = match self.env.random() % 20 {
                0..4 => Action::Get,
                4..8 => Action::Set { has_tags: true },
                8 => Action::Set { has_tags: false },
                9..11 => Action::Delete,
                11..13 => Action::FlushOwn,
                13 => Action::FlushShared,
                _ if has_token => Action::Refill,
                _ => Action::Fill,
            };
            if !self.perform(range, db, action).await {
                return;
            }
        }
    }

    /// Sends a request until a member executes it. Returns whether a reply arrived.
    async fn perform(&mut self, range: u16, db: u8, action: Action) -> bool {
        let Some(op) = self.workload.ledger.lock().cache.begin(range, db, action) else { return false };
        let request = Request { args: op.args(), db, read_from: ReadFrom::Primary };
        for _ in 0..ATTEMPTS_MAX {
            let known = self.servers.remove(&range);
            let Some(server) = known.or_else(|| self.any_member()) else { break };
            let Some(mut stream) = self.connection(&server).await else {
                self.env.sleep(RETRY_DELAY).await;
                continue;
            };
            let Some(response) = self.call(&mut stream, &request).await else { return self.record_unknown(&op) };
            self.connections.insert(server.clone(), stream);
            let reply = match response {
                Response::Reply(executed) => executed.bytes,
                Response::Flushed(true) => b"+OK\r\n".to_vec(),
                Response::Flushed(false) => return self.record_unknown(&op),
                Response::Moved { host } => {
                    self.servers.insert(range, host);
                    continue;
                }
                Response::Down | Response::Refused => {
                    self.env.sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            let reply = String::from_utf8_lossy(&reply);
            self.workload.trace.log(format_args!("cache client {op} = {reply:?} by {server}"));
            self.servers.insert(range, server);
            self.workload.ledger.lock().cache.complete(&op, &reply);
            return true;
        }
        false
    }

    /// Records the request's outcome as unknown. Returns false, so that [`Self::perform`] can return the result.
    fn record_unknown(&self, op: &CacheOp) -> bool {
        self.workload.trace.log(format_args!("cache client {op} unknown"));
        self.workload.ledger.lock().cache.record_unknown(op);
        false
    }

    async fn call(&self, stream: &mut SimStream, request: &Request) -> Option<Response> {
        write_frame(stream, request).await.ok()?;
        stream.flush().await.ok()?;
        within(&self.env, REPLY_TIMEOUT, read_frame::<Response>(stream)).await?.ok()
    }

    async fn connection(&mut self, server: &str) -> Option<SimStream> {
        if let Some(open) = self.connections.remove(server).filter(SimStream::is_open) {
            return Some(open);
        }
        within(&self.env, CONNECT_TIMEOUT, self.env.connect(server, CLIENT_PORT)).await?.ok()
    }

    fn any_member(&self) -> Option<String> {
        self.pick(self.workload.directory.lock().get(MEMBERS)?)
    }

    fn pick<T: Clone>(&self, items: &[T]) -> Option<T> {
        let index = self.env.random().checked_rem(items.len() as u64)?;
        items.get(usize::try_from(index).ok()?).cloned()
    }
}
