//! Follows one primary of the source. The stream resumes from our shards' position, or copies the primary's slots
//! again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use ringmaster_engine::{FollowSteps, SourcePosition, SourceState};
use ringmaster_replay::{COMMAND_FAILED, NEEDS_ONE_SERVER};
use ringmaster_runtime::jobs::verify::KeyName;
use ringmaster_source::{Connection, SourceShard, SourceTopology};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, sleep_until, timeout};

use super::connection::{FORBIDDEN, PsyncConnection};
use super::repair::Repair;
use super::replay::{router_for, send_next};
use super::spool::Spool;
use super::{Follower, barrier, copy};
use crate::backup::Failure;
use crate::bridge::server::Info;
use crate::bridge::sink::{self, Sink};
use crate::bridge::source_loss;

/// The total disk space for the RDB files of all streams. Their commands get the same amount again.
const SPOOL_BYTES: usize = 1 << 30;
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Each full copy forks the source, so the delay between copies grows up to this limit. It is reset once a stream has
/// run for this long.
const COPY_DELAY_MAX: Duration = Duration::from_secs(300);
/// How often an idle stream checks that no shard has lost data.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// A primary that gains slots is copied again once its slots have been stable for this long.
const SLOTS_SETTLE_DELAY: Duration = Duration::from_secs(2);

const STOPPED_WARNING: &str =
    "Following has once stopped at a command that fails here: make sure that no application still sends it.";

pub(super) struct ReplicationStream {
    pub(super) follower: Arc<Follower>,
    pub(super) shard: SourceShard,
    pub(super) is_cluster: bool,
    pub(super) status: watch::Sender<StreamStatus>,
    /// The connection that barriers use.
    pub(super) control: Mutex<Option<Connection>>,
    spool_bytes: usize,
}

#[derive(Default)]
pub(super) struct StreamStatus {
    /// The offset that all our shards have committed. `None` unless commands are being applied.
    pub(super) committed: Option<SourceOffset>,
    pub(super) problem: Option<Failure>,
    /// Keys that are to be copied again. They are forgotten when the stream breaks.
    pub(super) repairs: Vec<KeyName>,
}

/// A replication ID and offset.
pub(super) struct SourceOffset {
    pub(super) replication_id: String,
    pub(super) offset: u64,
}

/// The backoff state for full copies, since the stream last ran steadily.
#[derive(Default)]
struct CopyBackoff {
    count: u32,
    /// Whether the last attempt requested a full copy.
    was_requested: bool,
    following_since: Option<Instant>,
    /// When the next full copy may start. A resume costs the source nothing, and is never delayed.
    next_at: Option<Instant>,
}

impl CopyBackoff {
    fn record_failure(&mut self) {
        if self.following_since.take().is_some_and(|since| since.elapsed() > COPY_DELAY_MAX) {
            *self = Self::default();
        }
        if std::mem::take(&mut self.was_requested) {
            let delay = RETRY_DELAY.saturating_mul(4_u32.saturating_pow(self.count)).min(COPY_DELAY_MAX);
            (self.count, self.next_at) = (self.count + 1, Some(Instant::now() + delay));
        }
    }
}

impl ReplicationStream {
    pub(super) fn new(follower: Arc<Follower>, topology: &SourceTopology, shard: SourceShard) -> Self {
        let is_cluster = topology.is_cluster;
        let spool_bytes = SPOOL_BYTES / topology.shards.len().max(1);
        Self { follower, shard, is_cluster, spool_bytes, status: watch::Sender::default(), control: Mutex::default() }
    }

    pub(super) fn is_for(&self, shard: &SourceShard) -> bool {
        self.shard.primary == shard.primary && self.shard.slots == shard.slots
    }

    pub(super) async fn run(self: Arc<Self>) -> Failure {
        let mut backoff = CopyBackoff::default();
        loop {
            let Err(failure) = self.attempt(&mut backoff).await;
            if failure.reason == FORBIDDEN || self.follower.bridge.ring().settings.following.is_none() {
                return failure;
            }
            if matches!(failure.reason, COMMAND_FAILED | NEEDS_ONE_SERVER) {
                return self.stop(failure).await;
            }
            if failure.message.contains("failed: OOM") {
                let message = &failure.message;
                self.follower
                    .bridge
                    .warn(format!("Raise memory.max, or the application will get this error: {message}"));
            }
            self.set_status(None, Some(failure));
            backoff.record_failure();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Stops following after a command that cannot be replayed. A full copy would skip past the command, and hide that
    /// the application will fail after the cut-over. So only `copy-again` or a new bridge starts one, and a warning
    /// remains.
    async fn stop(&self, mut failure: Failure) -> Failure {
        let remedy = match failure.reason {
            NEEDS_ONE_SERVER => {
                "Create the cluster again with that setting; or change the application, and run copy-again"
            }
            _ if failure.message.contains("maximum allowed size") => "Raise memory.clients, and run copy-again",
            _ => "Change the application, and run copy-again; or add its keys to skipKeys, which leaves them behind",
        };
        self.follower.bridge.warn(STOPPED_WARNING.to_owned());
        failure.message += &format!(". Following has stopped. {remedy}");
        for mut sink in Sink::open_all(&self.follower.bridge, &self.shard.slots).await.unwrap_or_default() {
            let to = SourcePosition { state: SourceState::Invalid, ..sink.position.clone() };
            // If this fails, the next bridge stops at the same command.
            drop(sink.advance(FollowSteps::default(), to).await);
        }
        self.set_status(None, Some(failure));
        std::future::pending().await
    }

    fn set_status(&self, committed: Option<SourceOffset>, problem: Option<Failure>) {
        if let Some(failure) = problem.as_ref().filter(|_| self.status.borrow().problem != problem) {
            tracing::warn!("{failure}");
        }
        self.status.send_replace(StreamStatus { committed, problem, repairs: Vec::new() });
        self.follower.changed.notify_one();
    }

    async fn attempt(&self, backoff: &mut CopyBackoff) -> Result<Infallible, Failure> {
        let bridge = &self.follower.bridge;
        let (mut connection, mut sinks, full_copy) = self.connect(backoff).await?;
        let spool = || Spool::new(&bridge.task.spool_dir, self.spool_bytes);
        let file = spool()?;
        let commands = spool()?;
        let receive = async {
            if full_copy.is_some() {
                connection.receive_file(&file).await?;
            }
            // After a disconnect, the spooled commands are still applied, because the source's backlog may no longer
            // have them.
            let Err(broken) = connection.receive_commands(&commands).await;
            commands.close();
            Ok(broken)
        };
        let apply = async {
            if let Some((server, offset)) = &full_copy {
                copy::load(self, server, *offset, &file, &mut sinks).await?;
            }
            backoff.following_since = Some(Instant::now());
            self.apply_commands(&commands, &mut sinks).await
        };
        Err(tokio::try_join!(receive, apply)?.0)
    }

    /// Opens the replication connection. For a full copy, also returns the server's `INFO` and the offset of its RDB
    /// file.
    async fn connect(
        &self,
        backoff: &mut CopyBackoff,
    ) -> Result<(PsyncConnection, Vec<Sink>, Option<(Info, u64)>), Failure> {
        let Follower { bridge, source, .. } = &*self.follower;
        let address = &self.shard.primary;
        let server = source_loss::primary_info(source, address).await?;
        check_version(address, &server)?;
        let mut sinks = Sink::open_all(bridge, &self.shard.slots).await?;
        let filter = sink::filter_digest(bridge);
        let resumed: Option<Vec<_>> =
            sinks.iter().map(|sink| resume_position(&sink.position, &server, filter)).collect();
        let lowest = resumed.iter().flatten().map(|at| at.offset).min();
        let oldest = server.number("repl_backlog_first_byte_offset").unwrap_or(0);
        if let Some(at) = backoff.next_at.filter(|_| lowest.is_none_or(|offset| offset + 1 < oldest)) {
            sleep_until(at.into()).await;
        }
        if sinks.iter().any(|sink| sink.position.state == SourceState::Invalid && !sink.position.history.is_empty()) {
            bridge.warn(STOPPED_WARNING.to_owned());
        }
        if lowest.is_none() {
            self.prepare_copy(&sinks).await?;
        }
        let mut connection = PsyncConnection::new(address, source.open(address).await?);
        let replication_id = server.text("master_replid").unwrap_or_default().to_owned();
        backoff.was_requested = lowest.is_none();
        let reply = connection.start(lowest.map(|offset| (&replication_id[..], offset))).await?;
        let changed =
            || Failure::new("SourceUnreachable", format!("the source at {address} has just changed its history"));
        let Some(offset) = reply.full_copy_at else {
            let resumed = resumed.filter(|_| reply.replication_id == replication_id).ok_or_else(changed)?;
            try_join_all(sinks.iter_mut().zip(resumed).map(|(sink, to)| sink.advance(FollowSteps::default(), to)))
                .await?;
            tracing::info!("resuming the stream of {address}");
            return Ok((connection, sinks, None));
        };
        backoff.was_requested = true;
        // Check again, because only now is it certain which process sends the file.
        let server = source_loss::check_source(bridge, source, &self.shard).await?;
        if server.text("master_replid") != Some(&reply.replication_id) {
            return Err(changed());
        }
        if lowest.is_some() {
            bridge.warn(format!(
                "The backlog of {address} was too short to resume, so it was copied again: raise its repl-backlog-size."
            ));
        }
        tracing::info!("copying all keys of {address}");
        self.set_status(None, None);
        copy::report_start(&self.follower, &self.shard.slots, &server);
        Ok((connection, sinks, Some((server, offset))))
    }

    /// Runs the checks that would reject a full copy, so that the source does not fork for nothing.
    async fn prepare_copy(&self, sinks: &[Sink]) -> Result<(), Failure> {
        let Follower { bridge, source, .. } = &*self.follower;
        if self.is_cluster && sinks.iter().any(|sink| sink.initial.keys > 0) {
            sleep(SLOTS_SETTLE_DELAY).await;
        }
        barrier::check_slots(self, &mut source.connect(&self.shard.primary).await?).await?;
        source_loss::check_source(bridge, source, &self.shard).await.map(drop)
    }

    /// Applies spooled commands until the spool is closed and empty.
    async fn apply_commands(&self, spool: &Spool, sinks: &mut [Sink]) -> Result<(), Failure> {
        let bridge = &self.follower.bridge;
        let mut router = router_for(bridge, sinks);
        self.set_status(lowest_offset(sinks), None);
        let mut repair = None;
        loop {
            let key = self.status.borrow().repairs.first().cloned();
            if let Some(key) = key.filter(|_| repair.is_none()) {
                repair = Some(Repair::read(&self.follower.source, &self.shard.primary, key, sinks).await?);
            }
            if let Some(due) = repair.take_if(|repair| repair.offset <= router.offset()) {
                due.apply(sinks).await?;
                self.status.send_modify(|status| drop(status.repairs.remove(0)));
                continue;
            }
            router.stop_at = repair.as_ref().map(|repair| repair.offset);
            if !router.has_more() {
                if timeout(CONFIRM_INTERVAL, spool.readable()).await.is_err() {
                    try_join_all(sinks.iter().map(Sink::confirm)).await?;
                    continue;
                }
                let Some(bytes) = spool.read().await? else { return Ok(()) };
                router.feed(&bytes);
            }
            router = send_next(router, sinks).await?;
            router.take_warnings().into_iter().for_each(|warning| bridge.warn(warning));
            self.status.send_modify(|status| status.committed = lowest_offset(sinks));
        }
    }
}

fn lowest_offset(sinks: &[Sink]) -> Option<SourceOffset> {
    let lowest = sinks.iter().map(|sink| &sink.position).min_by_key(|at| at.offset)?;
    Some(SourceOffset { replication_id: lowest.history.clone(), offset: lowest.offset })
}

/// Before 7.0, Redis replicates relative times and whole scripts.
fn check_version(address: &str, server: &Info) -> Result<(), Failure> {
    if server.is_ringmaster() {
        return Err(Failure::new(FORBIDDEN, "the source is a Ringmaster"));
    }
    if server.major_version() >= Some(7) && server.text("master_replid").is_some() {
        return Ok(());
    }
    Err(Failure::new(FORBIDDEN, format!("the source at {address} does not replicate like Redis 7.0 or later")))
}

/// Translates our position into the server's current replication history. Returns `None` if the stream cannot resume,
/// for example because our data has writes that the server lacks.
fn resume_position(position: &SourcePosition, server: &Info, filter: u64) -> Option<SourcePosition> {
    let replication_id = server.text("master_replid").unwrap_or_default().to_owned();
    let shared = match position.history.as_str() {
        id if id == replication_id => position.offset,
        id if Some(id) == server.text("master_replid2") => server.number("second_repl_offset")?.checked_sub(1)?,
        _ => return None,
    };
    // A promoted replica starts its stream with SELECT, so the position's database needs no correction.
    let resumed = SourcePosition {
        offset: position.offset.min(shared),
        history: replication_id,
        server: server.text("run_id").unwrap_or_default().to_owned(),
        ..position.clone()
    };
    (position.state == SourceState::Following && position.filter == filter && position.written <= shared)
        .then_some(resumed)
}
