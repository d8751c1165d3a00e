//! The bridge: a Job that fills a cluster from RDB or append-only files, or from a running Redis, Valkey or memcached.
//!
//! It keeps no state, and no client's request passes through it. So it may be killed and started again at any time.

mod check;
mod clients;
mod cut_over;
mod durability;
mod fence;
mod files;
mod following;
mod inspect;
mod loader;
mod memcached;
mod psync;
mod run;
mod scan;
mod server;
mod sink;
mod source_loss;
mod verify;
mod waits;
mod warnings;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringmaster_plan::crd::Loss;
use ringmaster_ring::{BridgePhase, BridgeProblem, BridgeReport, FollowRequests, Ring, SourceUrl};
use ringmaster_runtime::jobs::verify::KeyName;
use ringmaster_source::SourceError;
pub(crate) use run::run;
use tokio::sync::{mpsc, oneshot, watch};

use crate::backup::{Credentials, Failure, RingClient};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The parameters of one run of the bridge.
pub(crate) struct Task {
    pub(crate) origin: Origin,
    /// Glob patterns of the keys to leave out.
    pub(crate) skip_keys: Vec<String>,
    /// The maximum TTL of a key that is copied from memcached.
    pub(crate) max_ttl_s: u32,
    /// A folder for temporary files.
    pub(crate) spool_dir: PathBuf,
}

pub(crate) enum Origin {
    /// An RDB file on this machine, or a folder of them.
    Local(PathBuf),
    /// The `s3://` URL of an RDB file, or of a folder of them.
    Bucket(String, Credentials),
    /// A running server, and the folder of its Secret. It is followed if the ring's settings have `following`, and
    /// otherwise copied once.
    Server(SourceUrl, Option<PathBuf>),
}

/// The state that all tasks of one run share.
struct Bridge {
    client: Arc<RingClient>,
    task: Task,
    /// This run's value of `Settings::restoring`. Primaries reject data from earlier runs.
    run: u32,
    /// Refreshed every [`POLL_INTERVAL`].
    ring: watch::Sender<Arc<Ring>>,
    report: watch::Sender<BridgeReport>,
    warnings: Mutex<warnings::Warnings>,
    /// As of the last check that reached the source. Before the first, it stops no cut-over.
    source_durability: watch::Sender<durability::Durability>,
}

impl Bridge {
    fn ring(&self) -> Arc<Ring> {
        Arc::clone(&self.ring.borrow())
    }

    async fn refresh_ring(&self) -> Result<Arc<Ring>, Failure> {
        self.ring.send_replace(self.client.ring().await?);
        Ok(self.ring())
    }

    /// The user's requests from the CacheCluster. `None` after the cut-over, and for a one-time import.
    fn user_requests(&self) -> Option<FollowRequests> {
        let following = self.ring.borrow().settings.following.clone()?;
        (!following.stage.is_serving()).then_some(following.wanted)
    }

    fn is_following(&self) -> bool {
        self.report.borrow().phase == BridgePhase::Following
    }

    fn lag_ms(&self) -> Option<u64> {
        self.report.borrow().lag_ms
    }

    fn update_report(&self, change: impl FnOnce(&mut BridgeReport)) {
        self.report.send_modify(change);
    }

    fn accepts(&self, loss: Loss) -> bool {
        self.user_requests().is_some_and(|wanted| wanted.accepts(loss.name()))
    }

    fn copy_request(&self) -> Option<String> {
        self.ring().settings.following.as_ref()?.wanted.copy_request().map(str::to_owned)
    }

    fn skips(&self, key: &[u8]) -> bool {
        self.task.skip_keys.iter().any(|pattern| ringmaster_engine::matches_glob(pattern.as_bytes(), key))
    }
}

/// A request to the copier to catch up. The copier replies once every shard has committed all writes that the source
/// had acknowledged when the request arrived. It drops the request if it cannot confirm that.
struct Barrier {
    purpose: Purpose,
    /// Keys that differ from the source. They are copied again before the reply.
    repairs: Vec<KeyName>,
    reached: oneshot::Sender<()>,
}

/// What a [`Barrier`] is for. Each purpose needs the steps of the former ones, and costlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    /// It measures the lag, and may skip keys that are costly to copy.
    Lag,
    /// It answers a client's `WAIT`, and covers every key.
    Wait,
    /// It serves a verification or the cut-over, and also covers function libraries and the source's topology.
    Exact,
}

type BarrierRequests = mpsc::UnboundedReceiver<Barrier>;

struct BarrierSender(mpsc::UnboundedSender<Barrier>);

impl BarrierSender {
    fn new() -> (Self, BarrierRequests) {
        let (sender, requests) = mpsc::unbounded_channel();
        (Self(sender), requests)
    }

    async fn wait(&self, purpose: Purpose) -> Result<(), Failure> {
        self.request(purpose, Vec::new()).await
    }

    async fn repair(&self, keys: Vec<KeyName>) -> Result<(), Failure> {
        self.request(Purpose::Exact, keys).await
    }

    async fn request(&self, purpose: Purpose, repairs: Vec<KeyName>) -> Result<(), Failure> {
        let (reached, answer) = oneshot::channel();
        drop(self.0.send(Barrier { purpose, repairs, reached }));
        answer.await.map_err(|_| Failure::new("NotCaughtUp", "the copy has not caught up with the source"))
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn spool_failed(error: std::io::Error) -> Failure {
    Failure::new("SpoolFailed", format!("the bridge cannot use its temporary file: {error}. Check its node's disk"))
}

impl From<SourceError> for Failure {
    fn from(error: SourceError) -> Self {
        Self::new(error.reason(), error.to_string())
    }
}

impl From<redis::RedisError> for Failure {
    fn from(error: redis::RedisError) -> Self {
        let reason = if error.is_io_error() { "SourceUnreachable" } else { "SourceUnsuitable" };
        Self::new(reason, format!("a request to the source failed: {error}"))
    }
}

impl From<Failure> for BridgeProblem {
    fn from(Failure { reason, message }: Failure) -> Self {
        Self { reason: reason.to_owned(), message }
    }
}
