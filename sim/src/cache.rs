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

use self::ledger::{DATABASES, Deed, Step};
use crate::client::{MEMBERS, Mode, Workload};
use crate::env::SimEnv;
use crate::net::SimStream;
use crate::scenario::PARTS;
use crate::serve::{Ask, CLIENT_PORT, Told};

const CONNECT_LIMIT: Duration = Duration::from_millis(100);
/// Long enough for a failover. With a longer timeout, a run would end after only a few requests.
const ANSWER_LIMIT: Duration = Duration::from_millis(600);
/// How long the client waits before it retries a request that no member accepted.
const AGAIN: Duration = Duration::from_millis(20);
/// How many times the client sends a request that is not executed.
const HOPS_MAX: u32 = 8;
/// The most requests in a burst on one key, and the longest pause after a burst.
const BURST_MAX: u64 = 5;
const REST_MS: u64 = 100;
/// A quota that no bucket comes near, so that nothing is evicted.
const BUCKET_BYTES: u64 = 64 << 20;
/// How often a member frees flushed keys and drops its records of flushes. The interval is long, so that both still
/// exist when slots migrate.
const SWEEPS_EVERY: Duration = Duration::from_millis(700);
const SWEPT_KEYS_MAX: usize = 1_000;

/// Sets up a member's buckets and sweeps its flushed tags, as a real node's server and background maintenance do.
pub(crate) async fn keep_house(env: SimEnv, engine: Arc<Engine>) {
    let limits = BucketLimits { bytes_max: BUCKET_BYTES, ..BucketLimits::default() };
    engine.set_buckets(&DATABASES.into_iter().filter(|db| *db > 0).map(|db| (db, limits)).collect());
    loop {
        env.sleep(SWEEPS_EVERY).await;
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

    /// Follows the workload's mode, and finally reads every key once.
    pub(crate) async fn run(mut self) {
        loop {
            match self.workload.mode() {
                Mode::Wait => self.env.sleep(AGAIN).await,
                Mode::Work => {
                    self.work().await;
                    self.env.sleep(Duration::from_millis(self.env.random() % REST_MS)).await;
                }
                Mode::Settle => break,
            }
        }
        let used = self.workload.ledger.lock().cache.used();
        for (part, db) in used {
            while !self.perform(part, db, Deed::Get).await {
                self.env.sleep(AGAIN).await;
            }
        }
        self.workload.note_settled();
    }

    /// Sends a burst of requests for one key.
    async fn work(&mut self) {
        let moved = self.workload.ledger.lock().cache.moved_last().to_vec();
        let moved = self.pick(&moved).filter(|_| !self.env.random().is_multiple_of(4));
        let part = moved.unwrap_or_else(|| u16::try_from(self.env.random() % u64::from(PARTS)).unwrap_or(0));
        let db = self.pick(&DATABASES).unwrap_or(0);
        for _ in 0..=self.env.random() % BURST_MAX {
            let has_token = self.workload.ledger.lock().cache.has_token(part, db);
            let deed = match self.env.random() % 20 {
                0..4 => Deed::Get,
                4..8 => Deed::Set { has_tags: true },
                8 => Deed::Set { has_tags: false },
                9..11 => Deed::Delete,
                11..13 => Deed::FlushOwn,
                13 => Deed::FlushShared,
                _ if has_token => Deed::Refill,
                _ => Deed::Fill,
            };
            if !self.perform(part, db, deed).await {
                return;
            }
        }
    }

    /// Sends a request until a member executes it. Returns whether a reply arrived.
    async fn perform(&mut self, part: u16, db: u8, deed: Deed) -> bool {
        let Some(step) = self.workload.ledger.lock().cache.begin(part, db, deed) else { return false };
        let ask = Ask { args: step.args(), db, at_replica: false };
        for _ in 0..HOPS_MAX {
            let known = self.servers.remove(&part);
            let Some(server) = known.or_else(|| self.any_member()) else { break };
            let Some(mut stream) = self.connection(&server).await else {
                self.env.sleep(AGAIN).await;
                continue;
            };
            let Some(told) = self.call(&mut stream, &ask).await else { return self.give_up(&step) };
            self.connections.insert(server.clone(), stream);
            let reply = match told {
                Told::Reply(executed) => executed.bytes,
                Told::Flushed(true) => b"+OK\r\n".to_vec(),
                Told::Flushed(false) => return self.give_up(&step),
                Told::Moved { host } => {
                    self.servers.insert(part, host);
                    continue;
                }
                Told::Down | Told::Refused => {
                    self.env.sleep(AGAIN).await;
                    continue;
                }
            };
            let reply = String::from_utf8_lossy(&reply);
            self.workload.trace.line(format_args!("cache client {step} = {reply:?} by {server}"));
            self.servers.insert(part, server);
            self.workload.ledger.lock().cache.complete(&step, &reply);
            return true;
        }
        false
    }

    /// Records the request's outcome as unknown. Returns false, so that [`Self::perform`] can return the result.
    fn give_up(&self, step: &Step) -> bool {
        self.workload.trace.line(format_args!("cache client {step} unknown"));
        self.workload.ledger.lock().cache.give_up(step);
        false
    }

    async fn call(&self, stream: &mut SimStream, ask: &Ask) -> Option<Told> {
        write_frame(stream, ask).await.ok()?;
        stream.flush().await.ok()?;
        within(&self.env, ANSWER_LIMIT, read_frame::<Told>(stream)).await?.ok()
    }

    async fn connection(&mut self, server: &str) -> Option<SimStream> {
        if let Some(open) = self.connections.remove(server).filter(SimStream::is_open) {
            return Some(open);
        }
        within(&self.env, CONNECT_LIMIT, self.env.connect(server, CLIENT_PORT)).await?.ok()
    }

    fn any_member(&self) -> Option<String> {
        self.pick(self.workload.directory.lock().get(MEMBERS)?)
    }

    fn pick<T: Clone>(&self, among: &[T]) -> Option<T> {
        let index = self.env.random().checked_rem(among.len() as u64)?;
        among.get(usize::try_from(index).ok()?).cloned()
    }
}
