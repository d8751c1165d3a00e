//! The source shard's side of a slot migration stream: it concurrently sends the data and reads the target's progress
//! reports.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use ringmaster_engine::{Batch, Scan, ScanError, ScanScope, ScanStep, ShardLog, SlotState};
use ringmaster_replica::{Input, Mono, MoveStart, Output, StreamId};
use ringmaster_ring::{Holder, Position, Rule, Seq, ShardEpoch, SlotRange, Version};
use ringmaster_runtime::env::{Env, within};
use tokio::io::{AsyncWriteExt, BufWriter, ReadHalf, WriteHalf, split};
use tokio::sync::mpsc;

use super::frame::{SourceFrame, Taken, TargetFrame};
use super::pause::{Pauses, WRITE_WINDOW};
use super::time_slice::TimeSlice;
use crate::control::Driver;
use crate::peer::{FrameError, Peer, read_frame};
use crate::replication::chunk::{BUSY_LANE_DELAY, next_step};
use crate::replication::frame::write_with_payload;
use crate::replication::limiter::Bandwidth;
use crate::replication::pace::Progress;
use crate::replication::sender::{Order, ReplicaStream};

/// About how many bytes of records go into one frame. The target applies all of them at once, under all lanes that they
/// touch.
const RECORDS_BYTES_MAX: usize = 128 << 10;
/// The size of a scan chunk. Encoding it here and applying it on the target each block the clients of one lane.
const CHUNK_BYTES: usize = 128 << 10;
/// How long records are batched before they are sent, because the target writes one log record per frame.
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// How often the source shard sends its log position while nothing changes in the slots.
const HEARTBEAT: Duration = Duration::from_millis(20);
/// A target that lags by at most this much catches up so quickly that the source shard may stop serving the slots.
const CLOSE_BYTES: usize = 128 << 10;
/// The slots are not handed over while more than this much of the log remains to be searched for changes to them. Most
/// of it usually concerns other slots, and is not sent.
const UNFILTERED_BYTES_MAX: usize = 2 << 20;
/// The target's resume point is advanced once the log written since that point reaches 1/N of the log's remaining
/// capacity.
const CHECKPOINT_DIVISOR: usize = 4;
/// A target answers every heartbeat. If it is silent for this long, it would not take over the slots quickly either.
const RESPONSIVE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a target may take to send its first frame, and how long it may be silent afterwards.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the scan cannot continue: {0}")]
    Scan(#[from] ScanError),
    #[error("the target was silent for too long")]
    Silent,
    #[error("the slots do not move there any more, or the role ended")]
    Closed,
}

/// Serves a target that connected, until either side ends the stream.
pub async fn serve_slots<E: Env>(driver: Arc<Driver<E>>, bandwidth: Bandwidth, stream: E::Stream, peer: Peer) {
    let (mut reading, writing) = split(stream);
    let first = within(driver.env(), REQUEST_TIMEOUT, read_frame::<TargetFrame>(&mut reading)).await;
    let Some(Ok(TargetFrame::Ask { stream: id, from, to, slots, begun, epoch, has })) = first else { return };
    if (from.member, from.boot) != (peer.member, peer.boot) {
        return;
    }
    let (sender, orders) = ReplicaStream::open();
    let progress = Arc::clone(&sender.progress);
    driver.register_move((from, id), slots, sender);
    driver.report_log_end();
    let log = driver.engine().log();
    let kept_after = log.kept_after();
    let log_end = log.end();
    let at = has.map(|has| has.position);
    driver.handle(Input::MoveAsked { stream: id, from, to, slots, begun, epoch, at, kept_after, log_end: log_end.seq });
    let sent = SendState::default();
    let mut source = Source {
        driver: Arc::clone(&driver),
        bandwidth,
        to: BufWriter::with_capacity(64 << 10, writing),
        orders,
        slots,
        scan: Scan::new(ScanScope::Slots { slots, slots_done: 0 }, log_end, RECORDS_BYTES_MAX),
        checkpoint: log_end.seq,
        progress: &progress,
        sent: &sent,
        heartbeat_at: driver.env().now(),
    };
    let reason = tokio::select! {
        biased;
        ended = read_reports(&driver, &mut reading, (from, id), &progress, &sent) => ended.to_string(),
        ended = source.run(has) => ended.err().map(|error| error.to_string()).unwrap_or_default(),
        never = pause_writers(&driver, slots, &sent) => match never {},
    };
    tracing::info!(%slots, target = %from.member, reason, "the stream of slots ended");
    driver.unregister_move((from, id));
}

/// The sender's progress, shared with the tasks that read the target's reports and that pause writers.
#[derive(Debug, Default)]
struct SendState {
    pieces: Mutex<Pieces>,
    /// The last log record that was searched for changes to the slots. It is stored only after the frame with its
    /// changes was counted in `pieces`.
    passed: AtomicU64,
    /// The number of data frames sent by the end of the scan, plus one. 0 until then.
    scan_pieces: AtomicU64,
    /// The target has acknowledged all data frames of the scan.
    has_scan: AtomicBool,
    /// The target has been accepted and answers promptly.
    is_responsive: AtomicBool,
}

/// Counts the data frames that were sent.
#[derive(Debug, Default)]
struct Pieces {
    count: u64,
    /// The sizes of the data frames that the target has not acknowledged yet.
    in_flight: VecDeque<usize>,
    bytes_in_flight: usize,
}

impl Pieces {
    fn send(&mut self, bytes: usize) {
        self.count += 1;
        self.in_flight.push_back(bytes);
        self.bytes_in_flight += bytes;
    }

    /// Records that the target has received `count` data frames in total.
    fn acknowledge(&mut self, count: u64) {
        while self.in_flight.len() as u64 > self.count.saturating_sub(count)
            && let Some(bytes) = self.in_flight.pop_front()
        {
            self.bytes_in_flight -= bytes;
        }
    }
}

impl SendState {
    /// Processes a target's report. Returns the sequence number up to which the target has the log, and whether it has
    /// the whole scan.
    fn reached(&self, seq: Seq, pieces: u64) -> (Seq, bool) {
        let passed = Seq(self.passed.load(Ordering::Acquire));
        let mut sent = self.pieces.lock();
        sent.acknowledge(pieces);
        let has_all = sent.in_flight.is_empty();
        drop(sent);
        let has_scan =
            self.scan_pieces.load(Ordering::Acquire).checked_sub(1).is_some_and(|scan_pieces| pieces >= scan_pieces);
        self.has_scan.store(has_scan, Ordering::Relaxed);
        (if has_all { seq.max(passed) } else { seq }, has_scan)
    }

    /// Returns the target's lag in bytes if it is too large to hand over the slots, and otherwise `None`.
    fn excessive_lag(&self, log: &ShardLog) -> Option<usize> {
        let unfiltered = log.lag_after(Seq(self.passed.load(Ordering::Acquire))).lacks_bytes;
        // Until the scan has arrived, most bytes in flight belong to the scan, and pausing writers would not reduce
        // them.
        let in_flight = if self.has_scan.load(Ordering::Relaxed) { self.pieces.lock().bytes_in_flight } else { 0 };
        (in_flight > CLOSE_BYTES || unfiltered > UNFILTERED_BYTES_MAX).then_some(in_flight + unfiltered)
    }
}

/// Reads the target's reports until the stream breaks, and notifies the core whether the target has nearly caught up.
async fn read_reports<E: Env>(
    driver: &Driver<E>,
    reading: &mut ReadHalf<E::Stream>,
    (from, stream): (Holder, StreamId),
    progress: &Progress,
    sent: &SendState,
) -> StreamError {
    let mut was_close = false;
    let mut last = None;
    let mut set_close = |is_close| {
        if std::mem::replace(&mut was_close, is_close) != is_close {
            driver.report_log_end();
            driver.handle(Input::MoveReached { stream, from, is_close });
        }
    };
    loop {
        let mut next = pin!(read_frame::<TargetFrame>(reading));
        let mut report = within(driver.env(), RESPONSIVE_TIMEOUT, &mut next).await;
        let is_late = report.is_none();
        if is_late {
            sent.is_responsive.store(false, Ordering::Relaxed);
            set_close(false);
            report = within(driver.env(), SILENCE_TIMEOUT, next).await;
        }
        match report {
            Some(Ok(TargetFrame::Reached { seq, pieces })) => {
                // A stuck target repeats its last report as a heartbeat. Writers must not pause for such a target.
                if last.replace((seq, pieces)) == Some((seq, pieces)) && is_late {
                    continue;
                }
                let (seq, has_scan) = sent.reached(seq, pieces);
                if has_scan {
                    progress.record_ack(seq, driver.env().now());
                }
                sent.is_responsive.store(true, Ordering::Relaxed);
                let is_close = has_scan && sent.excessive_lag(driver.engine().log()).is_none();
                set_close(is_close && !driver.engine().lanes.is_any_suspended());
            }
            Some(Ok(TargetFrame::Ask { .. })) => return StreamError::Closed,
            Some(Err(error)) => return error.into(),
            None => return StreamError::Silent,
        }
    }
}

/// Pauses client writes to the slots while the target lags too much to catch up by itself.
async fn pause_writers<E: Env>(driver: &Driver<E>, slots: SlotRange, sent: &SendState) -> Infallible {
    let env = driver.env();
    let mut pauses = Pauses::default();
    loop {
        let is_responsive = sent.is_responsive.load(Ordering::Relaxed);
        let lag_bytes = sent.excessive_lag(driver.engine().log()).filter(|_| is_responsive);
        if let Some(pause) = pauses.next(lag_bytes) {
            let _guard = driver.pause_writes(slots);
            env.sleep(pause).await;
        }
        env.sleep(WRITE_WINDOW).await;
    }
}

struct Source<'a, E: Env> {
    driver: Arc<Driver<E>>,
    bandwidth: Bandwidth,
    to: BufWriter<WriteHalf<E::Stream>>,
    orders: mpsc::UnboundedReceiver<Order>,
    slots: SlotRange,
    /// Tracks what was sent: the data before its cursor, and all changes to that data up to its log position.
    scan: Scan,
    /// The log position of the last data frame sent, which the target stores as its resume point.
    checkpoint: Seq,
    progress: &'a Progress,
    sent: &'a SendState,
    heartbeat_at: Mono,
}

impl<E: Env> Source<'_, E> {
    async fn run(&mut self, has: Option<Taken>) -> Result<(), StreamError> {
        let start = loop {
            match self.orders.recv().await.ok_or(StreamError::Closed)? {
                Order::Core(Output::OpenMove { start, .. }) => break start,
                Order::Core(Output::RefuseMove { .. }) => {
                    self.send(&SourceFrame::Refused, &[]).await?;
                    return self.flush().await;
                }
                Order::Core(Output::CloseMove { .. }) | Order::Broken => return Err(StreamError::Closed),
                Order::Core(_) | Order::Check(_) | Order::Compared { .. } | Order::AwaitCommit(_) => {}
            }
        };
        let (position, whole) = match (start, has) {
            (MoveStart::After(position), Some(has)) => (position, has.whole),
            // The scan covers any writes made while the request was waiting.
            _ => (self.driver.engine().log().end(), 0),
        };
        self.scan = Scan::new(ScanScope::Slots { slots: self.slots, slots_done: whole }, position, RECORDS_BYTES_MAX);
        self.checkpoint = self.scan.position().seq;
        self.sent.passed.store(self.scan.position().seq.0, Ordering::Release);
        let accepted = SourceFrame::Accepted { start, at: self.scan.position(), bytes_total: self.bytes_left(whole) };
        self.send(&accepted, &[]).await?;
        self.flush().await?;
        if !self.scan.cursor().is_end() {
            self.send_scan().await?;
        }
        let pieces = self.sent.pieces.lock().count;
        self.sent.scan_pieces.store(pieces.saturating_add(1), Ordering::Release);
        self.follow_log().await
    }

    /// Estimates the bytes left to scan when the target has `whole` complete slots, assuming that all slots have the
    /// same size.
    fn bytes_left(&self, whole: u16) -> u64 {
        let ring = self.driver.ring();
        let shard = ring.as_ref().and_then(|ring| ring.shard_of_slot(self.slots.first));
        let owned: usize = shard.map_or(1, |(_, shard)| shard.slots.iter().map(SlotRange::count).sum());
        let missing = self.slots.count().saturating_sub(whole.into());
        self.driver.engine().data_bytes() * missing as u64 / owned.max(1) as u64
    }

    /// Sends the slots' data, interleaved with changes to the data that was already sent.
    async fn send_scan(&mut self) -> Result<(), StreamError> {
        let engine = Arc::clone(self.driver.engine());
        self.progress.start_scan();
        let mut slice = TimeSlice::begin(self.driver.env());
        let mut checkpoint = self.checkpoint;
        loop {
            if self.scan.is_between_chunks() {
                slice.yield_if_over(self.driver.env());
                self.handle_orders().await?;
                self.heartbeat_if_due().await?;
                checkpoint = self.checkpoint;
            }
            match next_step(&mut self.scan, &engine, CHUNK_BYTES).await? {
                ScanStep::Records(batch) => self.forward(&batch).await?,
                ScanStep::Chunk(chunk) => {
                    self.flush_records_after(checkpoint).await?;
                    if !chunk.is_empty() || self.scan.cursor().is_end() {
                        self.send_piece(&SourceFrame::Walk { now: self.target_progress() }, &chunk).await?;
                        tokio::task::yield_now().await;
                        let pause = self.bandwidth.charge(chunk.len(), self.driver.env().now());
                        self.send_log_for(pause).await?;
                    }
                }
                ScanStep::Busy => self.send_log_for(BUSY_LANE_DELAY).await?,
                ScanStep::Done => return self.flush().await,
            }
        }
    }

    /// Pauses the scan, for the bandwidth limit or for a busy lane, and sends the log meanwhile.
    async fn send_log_for(&mut self, pause: Duration) -> Result<(), StreamError> {
        let env = self.driver.env().clone();
        let until = env.now().plus(pause);
        while env.now() < until {
            self.send_log().await?;
            self.heartbeat_if_due().await?;
            env.sleep(until.since(env.now()).min(HEARTBEAT / 4)).await;
        }
        Ok(())
    }

    async fn follow_log(&mut self) -> Result<(), StreamError> {
        let env = self.driver.env().clone();
        loop {
            let appended = self.driver.next_append();
            self.send_log().await?;
            self.keep_resumable().await?;
            self.heartbeat_if_due().await?;
            let collect = async {
                tokio::select! {
                    biased;
                    () = appended => env.sleep(BATCH_DELAY).await,
                    () = env.sleep(HEARTBEAT) => {}
                }
            };
            tokio::select! {
                biased;
                order = self.orders.recv() => self.handle_order(order.unwrap_or(Order::Broken)).await?,
                () = collect => {}
            }
        }
    }

    /// Advances the target's stored position before writes to other slots push it out of the log. Otherwise the next
    /// stream would have to restart the import.
    async fn keep_resumable(&mut self) -> Result<(), StreamError> {
        let engine = self.driver.engine();
        // Once this shard has stopped serving the slots, the target may have proposed `TakeSlots`, and then writes
        // nothing more to them.
        if self.checkpoint >= self.scan.position().seq || engine.slots().of(self.slots.first) != SlotState::Served {
            return Ok(());
        }
        let lag = engine.log().lag_after(self.checkpoint);
        if lag.lacks_bytes < lag.room_bytes / CHECKPOINT_DIVISOR {
            return Ok(());
        }
        self.send_records(&noop_at(self.scan.position())).await?;
        self.flush().await
    }

    async fn heartbeat_if_due(&mut self) -> Result<(), StreamError> {
        let now = self.driver.env().now();
        if now < self.heartbeat_at {
            return Ok(());
        }
        self.heartbeat_at = now.plus(HEARTBEAT);
        self.send(&SourceFrame::Passed { seq: self.scan.position().seq }, &[]).await?;
        self.flush().await
    }

    async fn handle_orders(&mut self) -> Result<(), StreamError> {
        while let Ok(order) = self.orders.try_recv() {
            self.handle_order(order).await?;
        }
        Ok(())
    }

    async fn handle_order(&mut self, order: Order) -> Result<(), StreamError> {
        match order {
            Order::Core(Output::ReleaseMove { epoch, version, last, .. }) => self.release(epoch, version, last).await,
            Order::Core(Output::CloseMove { .. }) | Order::Broken => Err(StreamError::Closed),
            Order::Core(_) | Order::Check(_) | Order::Compared { .. } | Order::AwaitCommit(_) => Ok(()),
        }
    }

    /// Sends the remaining records, makes the target store the final position, and then reports that this shard has
    /// stopped serving the slots.
    async fn release(&mut self, epoch: ShardEpoch, version: Version, last: Position) -> Result<(), StreamError> {
        if Rule::TakeNeedsLog.holds() {
            self.send_log_through(last.seq).await?;
            if self.checkpoint < last.seq {
                self.send_records(&noop_at(self.scan.position())).await?;
            }
        }
        self.send(&SourceFrame::Released { epoch, version, last }, &[]).await?;
        self.flush().await
    }

    /// Sends the slots' changes up to the current end of the log. After `TakeSlots`, the source shard empties the
    /// slots, but only after ordering this stream to close. Reading the log's end before checking the orders ensures
    /// that this deletion is never sent.
    async fn send_log(&mut self) -> Result<(), StreamError> {
        let end = self.driver.engine().log().end().seq;
        self.handle_orders().await?;
        self.send_log_through(end).await
    }

    async fn send_log_through(&mut self, through: Seq) -> Result<(), StreamError> {
        let checkpoint = self.checkpoint;
        while let Some(batch) = self.scan.records(self.driver.engine(), through)? {
            self.forward(&batch).await?;
        }
        self.flush_records_after(checkpoint).await
    }

    /// Sends the scan's latest records, unless they change nothing in the slots.
    async fn forward(&mut self, batch: &Batch) -> Result<(), StreamError> {
        if !is_noop(batch) {
            self.send_records(batch).await?;
        }
        self.sent.passed.store(batch.last.0, Ordering::Release);
        Ok(())
    }

    async fn flush_records_after(&mut self, checkpoint: Seq) -> Result<(), StreamError> {
        if self.checkpoint > checkpoint { self.flush().await } else { Ok(()) }
    }

    async fn send_records(&mut self, batch: &Batch) -> Result<(), StreamError> {
        let Batch { entry_epoch, first, last, .. } = *batch;
        let frame = SourceFrame::Records { entry_epoch, first, last, now: self.target_progress() };
        self.send_piece(&frame, &batch.bytes).await
    }

    async fn send_piece(&mut self, frame: &SourceFrame, payload: &[u8]) -> Result<(), StreamError> {
        self.sent.pieces.lock().send(payload.len());
        self.send(frame, payload).await?;
        self.checkpoint = self.scan.position().seq;
        self.progress.record_sent(self.scan.position().seq, self.driver.env().now());
        Ok(())
    }

    /// The target's progress once it has written everything that was sent.
    fn target_progress(&self) -> Taken {
        Taken { position: self.scan.position(), whole: self.scan.cursor().slots_done(&self.slots) }
    }

    async fn flush(&mut self) -> Result<(), StreamError> {
        self.to.flush().await.map_err(FrameError::from)?;
        Ok(())
    }

    async fn send(&mut self, frame: &SourceFrame, payload: &[u8]) -> Result<(), StreamError> {
        write_with_payload(&mut self.to, frame, payload).await?;
        Ok(())
    }
}

/// Whether the batch has no changes. Each such record is the single byte of an empty frame.
fn is_noop(batch: &Batch) -> bool {
    batch.bytes.len() as u64 <= batch.last.0.saturating_sub(batch.first.0) + 1
}

/// A batch of one record without changes.
fn noop_at(position: Position) -> Batch {
    let Position { epoch: entry_epoch, seq } = position;
    Batch { entry_epoch, first: seq, last: seq, filtered: true, bytes: Bytes::from_static(&[0]) }
}
