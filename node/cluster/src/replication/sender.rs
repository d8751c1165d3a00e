//! The primary's side of a replication stream: it concurrently sends records and reads the replica's acknowledgements.
//!
//! A full sync is a scan of the data, with log records between its chunks. Before a chunk that was read at log position
//! `at`, the stream sends every record up to `at`, omitting changes to data that the scan has not reached. So the
//! replica needs no extra buffer, and the log only has to cover the stream's lag.
//!
//! A stream that follows the log is a [shared task](SharedTask): a serving thread sends its own writes and reads
//! their acknowledgements, without waking the replication thread.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use ringmaster_engine::{Batch, Comparison, Scan, ScanError, ScanScope, ScanStep, Trimmed, UnixMs};
use ringmaster_replica::{Input, Mono, Output, StreamId, StreamStart};
use ringmaster_ring::{Holder, Position, Seq, ShardEpoch};
use ringmaster_runtime::env::{Env, within};
use ringmaster_runtime::shared_task::{SharedSocket, SharedTask};
use tokio::io::BufReader;
use tokio::sync::{mpsc, oneshot};

use super::check::Checker;
use super::chunk::{BUSY_LANE_DELAY, next_step};
use super::disk;
use super::frame::{PrimaryFrame, ReplicaFrame};
use super::hints::HintFeed;
use super::limiter::Bandwidth;
use super::pace::{Pace, Progress};
use super::queue::FrameQueue;
use crate::control::Driver;
use crate::peer::{FrameError, Peer, read_frame};

/// About how many bytes of records go into one frame.
pub(super) const RECORDS_BYTES_MAX: usize = 256 << 10;
/// The bounds of a scan chunk's size. Within them, a chunk is as large as the log data sent since the previous chunk,
/// so that writers cannot starve the scan.
const CHUNK_BYTES_MIN: usize = 128 << 10;
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// How many bytes of acknowledgements are read at a time.
const ACKS_BYTES: usize = 1 << 10;
/// How often an idle stream sends a heartbeat.
const HEARTBEAT: Duration = Duration::from_millis(60);
/// After this long, a lease renewal request is sent along with the next record or heartbeat.
const GRANT_INTERVAL: Duration = Duration::from_millis(30);
/// The committed sequence number is sent with the next record. If no record follows within this time, a heartbeat
/// carries it, or sooner if a reply at the replica waits for it.
const MARK_DELAY: Duration = Duration::from_millis(2);
/// A serving thread sends at most this much at a time. More would keep its clients waiting.
const SHARED_BYTES_MAX: usize = 2 << 20;
/// After a write to a replica has failed, how long the frames that it sent before it closed the stream are still read.
const LAST_FRAMES_TIMEOUT: Duration = Duration::from_millis(10);
/// How long a replica may take to send its first frame.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Trimmed(#[from] Trimmed),
    #[error("the scan cannot continue: {0}")]
    Scan(#[from] ScanError),
    #[error("the role ended")]
    Closed,
}

/// Serves a replica that connected, until either side ends the stream.
pub async fn serve_stream<E: Env>(driver: Arc<Driver<E>>, bandwidth: Bandwidth, stream: E::Stream, peer: Peer) {
    let env = driver.env().clone();
    let task = Arc::<SharedTask>::default();
    let socket = SharedSocket::new(stream);
    let serving = serve(driver, bandwidth, Arc::clone(&task), socket.clone(), peer);
    task.run(&env, socket, serving).await;
}

async fn serve<E: Env>(
    driver: Arc<Driver<E>>,
    bandwidth: Bandwidth,
    task: Arc<SharedTask>,
    socket: SharedSocket<E::Stream>,
    peer: Peer,
) {
    let env = driver.env().clone();
    let mut reading = socket.clone();
    let mut writing = socket;
    let first = within(&env, SUBSCRIBE_TIMEOUT, read_frame::<ReplicaFrame>(&mut reading)).await;
    if let Some(Ok(ReplicaFrame::AskHistory)) = first {
        return disk::send_history(&driver, &mut writing).await;
    }
    let Some(Ok(ReplicaFrame::Subscribe { stream: id, from, epoch, last, may_discard })) = first else { return };
    if (from.member, from.boot) != (peer.member, peer.boot) {
        return;
    }
    let (stream, orders) = ReplicaStream::open();
    let progress = Arc::clone(&stream.progress);
    let to_sender = stream.orders.downgrade();
    driver.register_stream(from, id, stream);
    driver.report_log_end();
    let log = driver.engine().log();
    let kept_after = log.kept_after();
    let log_end = log.end().seq;
    let is_on_disk = last.seq < kept_after && disk::logs_after(&driver, last.seq).is_some();
    progress.set_reads_disk(is_on_disk);
    let kept_after = if is_on_disk { last.seq } else { kept_after };
    driver.handle(Input::Subscribe { stream: id, from, epoch, last, may_discard, kept_after, log_end });
    let mut sender = Sender {
        driver: Arc::clone(&driver),
        bandwidth,
        task,
        to: FrameQueue::new(writing),
        orders,
        replica: peer,
        epoch,
        sent: Seq(0),
        log_bytes: 0,
        progress: Arc::clone(&progress),
        sent_committed: Seq(0),
        awaited_commit: Seq(0),
        grant_due_at: None,
        checker: Checker::new(Arc::clone(&driver), from),
        hints: HintFeed::default(),
    };
    let mut acknowledgements = pin!(read_acknowledgements(&driver, &mut reading, id, from, &progress, &to_sender));
    // When either half ends, close the connection, so that the replica notices at once.
    let reason = tokio::select! {
        biased;
        broken = &mut acknowledgements => broken.to_string(),
        ended = sender.run() => {
            if matches!(ended, Err(StreamError::Frame(_))) {
                // The replica's last frame may give its read lease back.
                within(&env, LAST_FRAMES_TIMEOUT, acknowledgements).await;
            }
            ended.err().map(|error| error.to_string()).unwrap_or_default()
        }
    };
    sender.task.go_home().await;
    tracing::debug!(replica = %from.member, version = peer.version, reason, "stream ended");
    driver.unregister_stream(from, id);
}

/// Reads acknowledgements until the replica breaks the stream.
async fn read_acknowledgements<E: Env>(
    driver: &Driver<E>,
    reading: &mut SharedSocket<E::Stream>,
    stream: StreamId,
    from: Holder,
    progress: &Progress,
    to_sender: &mpsc::WeakUnboundedSender<Order>,
) -> StreamError {
    // Without a buffer each frame would take three system calls: for its length, for its bytes, and to learn that no
    // more has come.
    let mut reading = BufReader::with_capacity(ACKS_BYTES, reading);
    // This fails only if the stream is ending.
    let send_order = |order| _ = to_sender.upgrade().map(|orders| orders.send(order).is_ok());
    loop {
        let (epoch, seq, disk) = match read_frame::<ReplicaFrame>(&mut reading).await {
            Ok(ReplicaFrame::Ack { epoch, seq }) => (epoch, seq, None),
            Ok(ReplicaFrame::AckWithDisk { epoch, seq, disk }) => (epoch, seq, Some(disk)),
            Ok(ReplicaFrame::Memory(demand)) => {
                *progress.memory_demand.lock() = demand;
                continue;
            }
            Ok(ReplicaFrame::Grant { epoch, asked_at }) => {
                driver.handle(Input::Granted { from, epoch, asked_at });
                continue;
            }
            Ok(ReplicaFrame::Compared { comparison, took }) => {
                send_order(Order::Compared { comparison, took });
                continue;
            }
            Ok(ReplicaFrame::AskReadLease { asked_at }) => {
                driver.handle_read_lease_request(stream, from, asked_at);
                continue;
            }
            Ok(ReplicaFrame::ReturnReadLease) => {
                driver.handle(Input::ReadLeaseReturned { stream, from });
                continue;
            }
            Ok(ReplicaFrame::AwaitCommit { seq }) => {
                send_order(Order::AwaitCommit(seq));
                continue;
            }
            Ok(ReplicaFrame::Hints(hints)) => {
                driver.engine().apply_replica_hints(&hints, UnixMs(driver.env().wall_ms()));
                continue;
            }
            Ok(_) => return StreamError::Closed,
            Err(error) => return error.into(),
        };
        // The log need not keep what the replica has in its memory.
        let held = disk.map_or(seq, |disk| disk.held);
        let is_repeated = progress.record_ack(held, driver.env().now());
        driver.handle_ack(stream, from, epoch, seq, disk);
        if is_repeated && seq == held && driver.engine().log().is_long(held.next()) {
            driver.handle(Input::Busy { stream, from });
        }
    }
}

/// The handle through which other tasks control and observe a stream.
#[derive(Debug)]
pub(crate) struct ReplicaStream {
    pub(crate) orders: mpsc::UnboundedSender<Order>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) pace: Pace,
    /// Like `pace`, for the work that the records name.
    pub(crate) work_pace: Pace,
}

impl ReplicaStream {
    /// Returns the handle, and the receiver from which the stream's task reads its orders.
    pub(crate) fn open() -> (Self, mpsc::UnboundedReceiver<Order>) {
        let (orders, received) = mpsc::unbounded_channel();
        (Self { orders, progress: Arc::default(), pace: Pace::default(), work_pace: Pace::default() }, received)
    }
}

/// An order to the task of a stream.
#[derive(Debug)]
pub(crate) enum Order {
    /// An output of the replica core for this stream.
    Core(Output),
    /// Compare all data now, and answer whether the replica differs.
    Check(oneshot::Sender<bool>),
    /// The replica's result of comparing the primary's digests with its own data.
    Compared {
        comparison: Comparison,
        took: Duration,
    },
    /// A reply at the replica waits until this record is committed.
    AwaitCommit(Seq),
    Broken,
}

struct Sender<E: Env> {
    driver: Arc<Driver<E>>,
    bandwidth: Bandwidth,
    task: Arc<SharedTask>,
    to: FrameQueue<SharedSocket<E::Stream>>,
    orders: mpsc::UnboundedReceiver<Order>,
    replica: Peer,
    /// The shard epoch that this stream's frames carry.
    epoch: ShardEpoch,
    sent: Seq,
    /// How many bytes of the log were sent since the last scan chunk.
    log_bytes: usize,
    progress: Arc<Progress>,
    sent_committed: Seq,
    /// Commits up to this record are reported without delay.
    awaited_commit: Seq,
    /// When the next lease renewal request is due. `None` until the stream follows the log.
    grant_due_at: Option<Mono>,
    checker: Checker<E>,
    hints: HintFeed,
}

impl<E: Env> Sender<E> {
    async fn run(&mut self) -> Result<(), StreamError> {
        let start = loop {
            match self.orders.recv().await.ok_or(StreamError::Closed)? {
                Order::Core(Output::OpenStream { epoch, start, .. }) => {
                    self.epoch = epoch;
                    break start;
                }
                Order::Core(Output::RefuseStream { reason, .. }) => {
                    self.send(&PrimaryFrame::Refused { reason }).await?;
                    self.to.flush().await?;
                    return Ok(());
                }
                Order::Core(_) | Order::Check(_) | Order::Compared { .. } | Order::AwaitCommit(_) => {}
                Order::Broken => return Err(StreamError::Closed),
            }
        };
        let bytes_total = self.driver.engine().data_bytes();
        let accepted = PrimaryFrame::Accepted { epoch: self.epoch, start, bytes_total };
        self.send(&accepted).await?;
        match start {
            StreamStart::After(seq) => self.send_from_disk(seq).await?,
            StreamStart::Walk => self.send_scan().await?,
        }
        self.follow_log().await
    }

    /// Sends the records after `after` from the disk, if the in-memory log has dropped them. Continues until that log
    /// holds the next records and is not about to drop them, or until the disk has no more.
    async fn send_from_disk(&mut self, after: Seq) -> Result<(), StreamError> {
        let driver = Arc::clone(&self.driver);
        let engine = Arc::clone(self.driver.engine());
        let is_safely_in_memory = |after| {
            let lag = engine.log().lag_after(after);
            after >= engine.log().kept_after() && lag.lacks_bytes < lag.room_bytes
        };
        self.sent = after;
        let mut reader = None;
        while (self.sent > after || after < engine.log().kept_after()) && !is_safely_in_memory(self.sent) {
            let reopen = || Some(disk::logs_after(&driver, self.sent)?.read_after(self.sent));
            let Some(reading) = reader.take().or_else(reopen) else { break };
            self.progress.set_reads_disk(true);
            self.to.flush().await?;
            let Some((reading, batches)) = disk::read_some(&driver, reading, self.sent).await else { break };
            self.handle_orders().await?;
            // A handover has meanwhile sent the remaining records from memory.
            if batches.first().is_some_and(|batch| batch.first != self.sent.next()) {
                break;
            }
            for batch in &batches {
                self.send_batch(batch).await?;
            }
            reader = (!batches.is_empty()).then_some(reading);
        }
        self.progress.set_reads_disk(false);
        Ok(())
    }

    /// Sends a full sync: all data, interleaved with changes to the data that was already sent.
    async fn send_scan(&mut self) -> Result<(), StreamError> {
        let engine = Arc::clone(self.driver.engine());
        self.progress.set_reads_disk(false);
        self.progress.start_scan();
        let mut scan = Scan::new(ScanScope::FullSync, engine.log().end(), RECORDS_BYTES_MAX);
        self.sent = scan.position().seq;
        let mut heartbeat_at = self.driver.env().now();
        loop {
            if scan.is_between_chunks() {
                self.handle_orders().await?;
                self.send_hints(self.driver.env().now()).await?;
                if self.driver.env().now() >= heartbeat_at {
                    self.heartbeat().await?;
                    heartbeat_at = self.driver.env().now().plus(HEARTBEAT);
                }
            }
            match next_step(&mut scan, &engine, self.log_bytes.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX)).await? {
                ScanStep::Records(batch) => self.send_batch(&batch).await?,
                ScanStep::Chunk(chunk) if chunk.is_empty() => {}
                ScanStep::Chunk(chunk) => {
                    let chunk_bytes = chunk.len();
                    self.to.send(&PrimaryFrame::Walk { epoch: self.epoch, next: scan.cursor() }, chunk).await?;
                    self.log_bytes = 0;
                    self.progress.record_sent(self.sent, self.driver.env().now());
                    // Acknowledgements and the records of other streams are handled between two chunks.
                    tokio::task::yield_now().await;
                    let pause = self.bandwidth.charge(chunk_bytes, self.driver.env().now());
                    self.drain_log_for(pause, &mut scan).await?;
                }
                ScanStep::Busy => self.drain_log_for(BUSY_LANE_DELAY, &mut scan).await?,
                ScanStep::Done => break,
            }
        }
        let end = engine.log().end();
        self.send_log_through(end.seq).await?;
        // An order that came during these writes may have ended the stream. The data may then be gone, too.
        self.handle_orders().await?;
        if engine.log().end().seq < self.sent {
            return Err(StreamError::Closed);
        }
        let history = self.driver.history();
        self.send(&PrimaryFrame::WalkDone { epoch: self.epoch, end, history }).await?;
        self.to.flush().await?;
        Ok(())
    }

    /// Pauses the scan, for the bandwidth limit or for a busy lane, and sends the log meanwhile.
    async fn drain_log_for(&mut self, pause: Duration, scan: &mut Scan) -> Result<(), StreamError> {
        let env = self.driver.env().clone();
        let until = env.now().plus(pause);
        while env.now() < until {
            self.handle_orders().await?;
            let end = self.driver.engine().log().end().seq;
            while let Some(batch) = scan.records(self.driver.engine(), end)? {
                self.send_batch(&batch).await?;
            }
            self.heartbeat().await?;
            env.sleep(until.since(env.now()).min(HEARTBEAT / 5)).await;
        }
        Ok(())
    }

    async fn follow_log(&mut self) -> Result<(), StreamError> {
        let env = self.driver.env().clone();
        self.grant_due_at = Some(Mono::ZERO);
        self.ask_for_grant(env.now()).await?;
        // One timer covers many writes, because moving a timer to an earlier time costs a system call.
        let mut timer = pin!(env.sleep(HEARTBEAT));
        let mut is_idle = true;
        let mut sent_before = self.sent;
        loop {
            let appended = self.driver.next_append();
            // Read the log's end before the orders, so that no record written after a close order is sent.
            let end = self.driver.engine().log().end().seq;
            self.handle_orders().await?;
            let awaits_commit = is_idle || self.awaited_commit > self.sent_committed;
            let moved = OptionFuture::from(awaits_commit.then(|| self.driver.next_commit()));
            self.send_log_through(end).await?;
            let now = env.now();
            self.send_hints(now).await?;
            if self.awaited_commit.min(self.driver.committed()) > self.sent_committed {
                self.heartbeat().await?;
            }
            self.to.flush().await?;
            if self.checker.poll(self.epoch, end, now) {
                self.send_probe().await?;
            }
            if is_idle && self.driver.committed() > self.sent_committed {
                (is_idle, sent_before) = (false, self.sent);
                timer.set(env.sleep(MARK_DELAY));
            }
            tokio::select! {
                biased;
                order = self.orders.recv() => self.handle_order(order.unwrap_or(Order::Broken)).await?,
                () = appended => {}
                _ = moved, if awaits_commit => {}
                () = &mut timer => {
                    is_idle = std::mem::replace(&mut sent_before, self.sent) == self.sent;
                    if is_idle {
                        self.heartbeat().await?;
                    }
                    timer.set(env.sleep(if is_idle && !self.checker.is_requested() { HEARTBEAT } else { MARK_DELAY }));
                    // If replies do not wait for the replica, sending from a serving thread would only take time from
                    // clients.
                    if self.driver.gate().acks_at_primary() {
                        self.task.go_home().await;
                    } else {
                        self.task.share();
                    }
                }
            }
        }
    }

    async fn send_hints(&mut self, now: Mono) -> Result<(), StreamError> {
        for hints in self.hints.poll(self.driver.env(), self.driver.engine(), now) {
            self.to.send(&PrimaryFrame::Hints, hints).await?;
        }
        Ok(())
    }

    /// Sends the consistency check's next digests, directly after the record at which they were computed.
    async fn send_probe(&mut self) -> Result<(), StreamError> {
        self.task.go_home().await;
        let Some((at, items)) = self.checker.probe() else { return Ok(()) };
        self.handle_orders().await?;
        self.send_log_through(at).await?;
        self.to.send(&PrimaryFrame::Probe { at }, items.into()).await?;
        self.to.flush().await?;
        Ok(())
    }

    async fn heartbeat(&mut self) -> Result<(), StreamError> {
        let committed = self.driver.committed();
        let end = self.driver.engine().log().end().seq;
        self.sent_committed = committed;
        self.send(&PrimaryFrame::Heartbeat { epoch: self.epoch, end, committed }).await?;
        self.ask_for_grant(self.driver.env().now()).await?;
        self.to.flush().await?;
        self.progress.record_sent(self.sent, self.driver.env().now());
        Ok(())
    }

    async fn handle_orders(&mut self) -> Result<(), StreamError> {
        while let Ok(order) = self.orders.try_recv() {
            self.handle_order(order).await?;
        }
        Ok(())
    }

    async fn handle_order(&mut self, order: Order) -> Result<(), StreamError> {
        match order {
            Order::Core(Output::Release { epoch, last, .. }) => self.release(epoch, last).await,
            Order::Core(Output::SendReadLease { lease, .. }) => self.send(&PrimaryFrame::ReadLease(lease)).await,
            Order::Core(Output::AskSync { seq, .. }) => self.send(&PrimaryFrame::AskSync { seq }).await,
            Order::Core(Output::CloseStream { .. }) | Order::Broken => Err(StreamError::Closed),
            Order::Check(result) => {
                self.checker.request(result);
                Ok(())
            }
            Order::Compared { comparison, took } => {
                self.checker.receive(comparison, took);
                Ok(())
            }
            Order::AwaitCommit(seq) => {
                self.awaited_commit = self.awaited_commit.max(seq);
                Ok(())
            }
            Order::Core(_) => Ok(()),
        }
    }

    /// In a handover, sends the last records under the new primary's epoch, and then reports that this member has
    /// stopped executing commands.
    async fn release(&mut self, epoch: ShardEpoch, last: Position) -> Result<(), StreamError> {
        self.epoch = epoch;
        self.send_log_through(last.seq).await?;
        self.send(&PrimaryFrame::Release { epoch, last }).await?;
        self.to.flush().await?;
        tracing::info!(to = %self.replica.member, %epoch, %last, "released");
        Ok(())
    }

    async fn send_log_through(&mut self, through: Seq) -> Result<(), StreamError> {
        let engine = Arc::clone(self.driver.engine());
        let mut bytes = 0_usize;
        while let Some(batch) = engine.log().read_through(self.sent, through, RECORDS_BYTES_MAX)? {
            bytes = bytes.saturating_add(batch.bytes.len());
            if bytes > SHARED_BYTES_MAX {
                self.task.go_home().await;
            }
            self.send_batch(&batch).await?;
        }
        Ok(())
    }

    async fn send_batch(&mut self, batch: &Batch) -> Result<(), StreamError> {
        let committed = self.driver.committed();
        let frame = PrimaryFrame::Records {
            epoch: self.epoch,
            entry_epoch: batch.entry_epoch,
            first: batch.first,
            last: batch.last,
            committed,
            filtered: batch.filtered,
        };
        self.to.send(&frame, batch.bytes.clone()).await?;
        self.sent = batch.last;
        self.log_bytes = self.log_bytes.saturating_add(batch.bytes.len());
        let now = self.driver.env().now();
        self.progress.record_sent(self.sent, now);
        self.sent_committed = committed;
        self.ask_for_grant(now).await
    }

    /// Adds a lease renewal request to the write buffer, if one is due.
    async fn ask_for_grant(&mut self, now: Mono) -> Result<(), StreamError> {
        let Some(due_at) = self.grant_due_at.as_mut().filter(|due_at| now >= **due_at) else { return Ok(()) };
        *due_at = now.plus(GRANT_INTERVAL);
        match self.driver.inspect(|core| core.grant_request(now)).flatten() {
            Some(request) => self.send(&PrimaryFrame::AskGrant(request)).await,
            None => Ok(()),
        }
    }

    async fn send(&mut self, frame: &PrimaryFrame) -> Result<(), StreamError> {
        Ok(self.to.send(frame, Bytes::new()).await?)
    }
}
