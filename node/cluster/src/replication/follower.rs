//! The replica's side of a replication stream: it connects to the primary that the replica core names, applies the
//! primary's records, and acknowledges them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ringmaster_engine::{BadRecord, Batch, UnixMs};
use ringmaster_replica::{Input, StreamStart};
use ringmaster_ring::{Seq, ShardEpoch};
use ringmaster_runtime::env::Env;
use ringmaster_runtime::memory::defrag;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, BufWriter, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};

use super::disk::{await_disk, await_tier, read_ahead};
use super::frame::{PIECE_BYTES, PrimaryFrame, ReplicaFrame};
use super::hints::HintFeed;
use super::receive::{ReceiveError, connect_to, read_with_payload};
use super::sender::RECORDS_BYTES_MAX;
use crate::control::{Driver, Upstream};
use crate::peer::{Identity, Purpose, write_frame};

/// How often a replica reports that it is still applying a long record: several times within the shortest `copyLagMs`.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
/// How often a replica that is out of memory checks whether it can continue.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(10);
const INDEX_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The size of the read buffer. A frame and its records take one system call if they fit. Most of a longer payload
/// bypasses the buffer, and is not copied.
const READ_BYTES: usize = 16 << 10;
/// After a payload of this size, more frames have probably arrived.
const BACKLOG_BYTES: usize = 32 << 10;
/// A replica that is behind may apply this many bytes of large records, each in its own frame, before it acknowledges
/// them together. A frame of small records is as long.
const UNACKNOWLEDGED_BYTES_MAX: usize = RECORDS_BYTES_MAX;
/// The largest size of a lease renewal request. Such a request in the read buffer does not count as a backlog.
const GRANT_REQUEST_BYTES_MAX: usize = 17;

type Reading<E> = BufReader<ReadHalf<<E as Env>::Stream>>;

#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Lost(#[from] ReceiveError),
    #[error("what it sent cannot be applied: {0}")]
    BadRecord(#[from] BadRecord),
    #[error("it sent what the replica core does not take now")]
    Unexpected,
    #[error("it refused: {0:?}")]
    Refused(ringmaster_replica::RefuseReason),
}

/// Opens each stream that the replica core requests, and reports to the core how it ended.
pub async fn follow<E: Env>(driver: Arc<Driver<E>>, identity: Identity) {
    let mut wanted = driver.following();
    loop {
        let Some(following) = *wanted.borrow_and_update() else {
            if wanted.changed().await.is_err() {
                return;
            }
            continue;
        };
        let session = Session { driver: Arc::clone(&driver), following };
        let ended = tokio::select! {
            biased;
            // The core wants another stream, or none.
            changed = wanted.changed() => match changed {
                Ok(()) => None,
                Err(_) => return,
            },
            broken = session.run(&identity) => Some(broken),
        };
        driver.end_sync();
        driver.clear_ack_channel(following.stream);
        if let Some(StreamError::BadRecord(error)) = &ended {
            if *error == BadRecord::Diverged {
                driver.report_unfit_record(following.epoch).await;
            }
            driver.fail(&format!("what the primary sent cannot be applied: {error}"));
        }
        if let Some(broken) = ended {
            let Upstream { stream, primary, epoch, .. } = following;
            tracing::debug!(primary = %primary.member, %epoch, %broken, "the stream ended");
            driver.handle(match broken {
                StreamError::Refused(reason) => Input::Refused { stream, reason },
                _ => Input::StreamLost { stream },
            });
            // The next stream has another id: wait until the core asks for it.
            if wanted.borrow().as_ref().is_some_and(|now| now.stream == stream) && wanted.changed().await.is_err() {
                return;
            }
        }
    }
}

/// One stream from one primary.
struct Session<E: Env> {
    driver: Arc<Driver<E>>,
    following: Upstream,
}

impl<E: Env> Session<E> {
    /// Runs until the stream breaks, and returns the reason.
    async fn run(&self, identity: &Identity) -> StreamError {
        match self.try_run(identity).await {
            Ok(never) => match never {},
            Err(broken) => broken,
        }
    }

    async fn try_run(&self, identity: &Identity) -> Result<std::convert::Infallible, StreamError> {
        let Upstream { stream: id, primary, epoch, last, may_discard } = self.following;
        let (reading, writing) = connect_to(&self.driver, identity, primary, Purpose::Stream).await?;
        let mut reading = BufReader::with_capacity(READ_BYTES, reading);
        let (outbox, outgoing) = mpsc::unbounded_channel();
        self.driver.env().spawn(write_frames(writing, outgoing));
        let from = self.driver.holder();
        // This fails only if the connection broke, which the next read reports.
        drop(outbox.send(ReplicaFrame::Subscribe { stream: id, from, epoch, last, may_discard }));
        self.driver.set_ack_channel(id, outbox);
        match self.read(&mut reading).await?.0 {
            PrimaryFrame::Accepted { epoch, start, bytes_total } => {
                self.driver.handle(Input::Accepted { stream: id, epoch, start });
                if start == StreamStart::Walk {
                    self.driver.await_scan_start(id).await;
                    tracing::info!(primary = %primary.member, bytes_total, "full sync begins");
                    self.driver.begin_sync(bytes_total);
                    self.receive_scan(&mut reading).await?;
                }
            }
            PrimaryFrame::Refused { reason } => return Err(StreamError::Refused(reason)),
            _ => return Err(StreamError::Unexpected),
        }
        let mut feed = HintFeed::default();
        let mut unacknowledged_bytes = 0;
        loop {
            let (frame, payload) = self.read(&mut reading).await?;
            let has_backlog = payload.len() >= BACKLOG_BYTES || reading.buffer().len() > GRANT_REQUEST_BYTES_MAX;
            let is_large_record = payload.len() >= BACKLOG_BYTES
                && matches!(frame, PrimaryFrame::Records { first, last, .. } if first == last);
            unacknowledged_bytes += if is_large_record { payload.len() } else { 0 };
            let hints = feed.poll(self.driver.env(), self.driver.engine(), self.driver.env().now());
            self.receive(frame, payload).await?;
            hints.into_iter().for_each(|hints| self.driver.reply(id, ReplicaFrame::Hints(hints.into())));
            // Acknowledgements are sent between two frames. Without a backlog the next read yields, and a yield here
            // would only add a system call. That read also sends the acknowledgement of the last large records.
            if has_backlog && (!is_large_record || unacknowledged_bytes >= UNACKNOWLEDGED_BYTES_MAX) {
                unacknowledged_bytes = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Receives a full sync: the scan's chunks and the records between them. Nothing is acknowledged until all of it
    /// has arrived.
    async fn receive_scan(&self, reading: &mut Reading<E>) -> Result<(), StreamError> {
        let Upstream { stream, primary, .. } = self.following;
        let driver = &self.driver;
        loop {
            let (frame, payload) = self.read(reading).await?;
            self.driver.add_synced_bytes(payload.len());
            await_tier(driver).await;
            self.await_memory().await;
            // A copy is in sync only once it can search.
            while driver.engine().indexes.are_behind() {
                driver.env().sleep(INDEX_POLL_INTERVAL).await;
            }
            match frame {
                PrimaryFrame::Walk { .. } => {
                    driver.engine().set_now(self.wall());
                    driver
                        .while_scanning(stream, |engine| engine.apply_chunk(&payload))
                        .ok_or(StreamError::Unexpected)??;
                }
                PrimaryFrame::Records { entry_epoch, first, last, filtered, .. } => {
                    let batch = Batch { entry_epoch, first, last, filtered, bytes: payload };
                    read_ahead(driver, &batch).await;
                    driver.while_scanning(stream, |engine| engine.apply(&batch)).ok_or(StreamError::Unexpected)??;
                }
                PrimaryFrame::WalkDone { epoch, end, history } => {
                    driver.while_scanning(stream, |engine| engine.finish_scan(end)).ok_or(StreamError::Unexpected)?;
                    self.driver.handle(Input::ScanDone { stream, epoch, end, history });
                    self.driver.end_sync();
                    tracing::info!(primary = %primary.member, %end, "full sync is complete");
                    return Ok(());
                }
                PrimaryFrame::Heartbeat { epoch, end, committed } => {
                    self.driver.handle(Input::Heartbeat { stream, epoch, end, committed });
                }
                PrimaryFrame::Hints => driver.engine().apply_primary_hints(&payload, self.wall()),
                PrimaryFrame::AskSync { .. } => {}
                PrimaryFrame::Accepted { .. }
                | PrimaryFrame::Refused { .. }
                | PrimaryFrame::Release { .. }
                | PrimaryFrame::AskGrant(_)
                | PrimaryFrame::ReadLease(_)
                | PrimaryFrame::Probe { .. }
                | PrimaryFrame::History { .. } => {
                    return Err(StreamError::Unexpected);
                }
            }
        }
    }

    async fn receive(&self, frame: PrimaryFrame, payload: Bytes) -> Result<(), StreamError> {
        let stream = self.following.stream;
        match frame {
            PrimaryFrame::Records { epoch, entry_epoch, first, last, committed, filtered } => {
                await_disk(&self.driver, payload.len()).await;
                await_tier(&self.driver).await;
                self.await_memory().await;
                let batch = Batch { entry_epoch, first, last, filtered, bytes: payload };
                if batch.bytes.len() <= PIECE_BYTES {
                    read_ahead(&self.driver, &batch).await;
                }
                let input = Input::Records { stream, epoch, entry_epoch, first, last, committed };
                if !self.driver.handle(input) {
                    return Err(StreamError::Unexpected);
                }
                if batch.bytes.len() > PIECE_BYTES {
                    return self.apply_blocking(batch, epoch).await;
                }
                self.driver.engine().apply(&batch)?;
                self.driver.disk_link().notify_append();
                self.driver.handle(Input::Applied { last: batch.end() });
            }
            PrimaryFrame::Heartbeat { epoch, end, committed } => {
                self.driver.handle(Input::Heartbeat { stream, epoch, end, committed });
            }
            PrimaryFrame::AskGrant(request) => {
                if self.driver.gate().take_readers() {
                    self.driver.handle(Input::HasReaders);
                }
                self.driver.handle(Input::GrantAsked { stream, request });
            }
            PrimaryFrame::ReadLease(lease) => {
                self.driver.handle(Input::ReadLease { stream, lease });
            }
            PrimaryFrame::AskSync { seq } => {
                self.driver.handle(Input::SyncAwaited(seq));
            }
            PrimaryFrame::Probe { at } => self.driver.answer_probe(self.following, at, &payload),
            PrimaryFrame::Hints => self.driver.engine().apply_primary_hints(&payload, self.wall()),
            PrimaryFrame::Release { epoch, last } => {
                self.driver.handle(Input::Release { stream, epoch, last });
            }
            PrimaryFrame::Accepted { .. }
            | PrimaryFrame::Refused { .. }
            | PrimaryFrame::History { .. }
            | PrimaryFrame::Walk { .. }
            | PrimaryFrame::WalkDone { .. } => return Err(StreamError::Unexpected),
        }
        Ok(())
    }

    fn wall(&self) -> UnixMs {
        UnixMs(self.driver.env().wall_ms())
    }

    /// Waits while the container is out of memory. As a last resort, the replica stops reading data, and so falls out
    /// of sync.
    async fn await_memory(&self) {
        while self.driver.is_memory_exhausted() {
            self.driver.env().sleep(MEMORY_POLL_INTERVAL).await;
        }
    }

    /// Applies a long record on a blocking thread, and meanwhile reports progress to the primary.
    async fn apply_blocking(&self, batch: Batch, epoch: ShardEpoch) -> Result<(), StreamError> {
        let (sender, mut receiver) = oneshot::channel();
        let driver = Arc::clone(&self.driver);
        self.driver.env().spawn_blocking(move || {
            // The stream may end before the record is applied, but the core still waits for the result.
            let applied = driver.engine().apply(&batch);
            if applied.is_ok() {
                driver.disk_link().notify_append();
                driver.handle(Input::Applied { last: batch.end() });
            }
            if let Err(Err(error)) = sender.send(applied) {
                driver.fail(&format!("what the primary sent cannot be applied: {error}"));
            }
            // The record's data was allocated in this thread's heap, so this thread must defragment it.
            defrag::finish();
        });
        let mut steps = 0;
        loop {
            tokio::select! {
                biased;
                applied = &mut receiver => return Ok(applied.map_err(|_| StreamError::Unexpected)??),
                () = self.driver.env().sleep(PROGRESS_INTERVAL) => {
                    // A replica that makes no progress reports nothing.
                    if self.driver.engine().work.advances(&mut steps) {
                        self.keep_alive(epoch);
                    }
                }
            }
        }
    }

    async fn read(&self, reading: &mut Reading<E>) -> Result<(PrimaryFrame, Bytes), ReceiveError> {
        read_with_payload(self.driver.env(), reading, |frame| {
            if let PrimaryFrame::Records { epoch, .. } | PrimaryFrame::Walk { epoch, .. } = frame {
                self.keep_alive(*epoch);
            }
        })
        .await
    }

    /// Feeds the core a synthetic heartbeat in the middle of a long record. The core then answers the primary, which
    /// shows that this replica is alive.
    fn keep_alive(&self, epoch: ShardEpoch) {
        let stream = self.following.stream;
        self.driver.handle(Input::Heartbeat { stream, epoch, end: Seq(0), committed: Seq(0) });
    }
}

/// Writes the replica's frames. If several acknowledgements wait, only the last is sent, since it covers the others.
async fn write_frames<S>(writing: WriteHalf<S>, mut outgoing: mpsc::UnboundedReceiver<ReplicaFrame>)
where
    S: AsyncRead + AsyncWrite + Send + Unpin,
{
    let is_ack = |frame: &ReplicaFrame| matches!(frame, ReplicaFrame::Ack { .. } | ReplicaFrame::AckWithDisk { .. });
    // An acknowledgement and a lease renewal share one system call.
    let mut writing = BufWriter::new(writing);
    let mut frames = Vec::new();
    while outgoing.recv_many(&mut frames, usize::MAX).await > 0 {
        let last_ack = frames.iter().rposition(is_ack);
        for (number, frame) in frames.drain(..).enumerate() {
            if (!is_ack(&frame) || Some(number) == last_ack) && write_frame(&mut writing, &frame).await.is_err() {
                return;
            }
        }
        if writing.flush().await.is_err() {
            return;
        }
    }
}
