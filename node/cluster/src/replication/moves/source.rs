//! The source's side: one task reads what the target says of itself, one sends.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use ringmaster_engine::{Batch, Scan, ScanScope, ScanStep, ShardLog, SlotState, WalkError};
use ringmaster_replica::{Input, Mono, MoveStart, Output, StreamId};
use ringmaster_ring::{Holder, Position, Rule, Seq, ShardEpoch, SlotRange, Version};
use ringmaster_runtime::env::{Env, within};
use tokio::io::{AsyncWriteExt, BufWriter, ReadHalf, WriteHalf, split};
use tokio::sync::mpsc;

use super::frame::{SourceFrame, Taken, TargetFrame};
use super::pause::{Pauses, WRITES_FOR};
use crate::control::Driver;
use crate::peer::{FrameError, Peer, read_frame};
use crate::replication::chunk::{LANE_BUSY, next_step};
use crate::replication::frame::write_with_payload;
use crate::replication::limiter::Bandwidth;
use crate::replication::pace::Progress;
use crate::replication::sender::{Order, ReplicaStream};

/// About how many bytes of records go into one frame. The target applies all of them at once, under all lanes that they touch.
const RECORDS_BYTES_MAX: usize = 128 << 10;
/// How many bytes of the walk go into one frame. Writing it down here and applying it there holds up the clients of a lane.
const WALK_BYTES: usize = 128 << 10;
/// How long the walk keeps its processor before it offers it to others. A thread that serves clients may be waiting for that processor, and the
/// kernel would step in only at its next tick, milliseconds later. An offer after every chunk halves the walk's speed beside busy processes.
const WALK_TURN: Duration = Duration::from_micros(750);
/// How long records are collected before they are sent. The target writes a record of its own for each frame.
const COLLECTED: Duration = Duration::from_millis(1);
/// How often the target hears that it has everything although nothing changed in the slots.
const HEARTBEAT: Duration = Duration::from_millis(20);
/// A target that lacks no more than this has it within a moment, during which the slots can stand still.
const CLOSE_BYTES: usize = 128 << 10;
/// How much of the log may wait to be looked at meanwhile. Most of it is about other slots as a rule, and is not sent.
const UNSEEN_BYTES_MAX: usize = 2 << 20;
/// The place that the target has written down may fall behind by this part of the room that the log has left for it.
const UNNOTED_DIVISOR: usize = 4;
/// A target that has said nothing for so long does not take the slots within a moment: it is told of heartbeats, and answers them.
const PROMPT: Duration = Duration::from_millis(100);
/// How long a target may take to say what it wants, and how long it may be silent afterwards.
const ASK_LIMIT: Duration = Duration::from_secs(2);
const SILENCE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the scan cannot continue: {0}")]
    Walk(#[from] WalkError),
    #[error("the target was silent for too long")]
    Silent,
    #[error("the slots do not move there any more, or the role ended")]
    Closed,
}

/// Serves a target that connected, until either side ends the stream.
pub async fn serve_slots<E: Env>(driver: Arc<Driver<E>>, bandwidth: Bandwidth, stream: E::Stream, peer: Peer) {
    let (mut reading, writing) = split(stream);
    let first = within(driver.env(), ASK_LIMIT, read_frame::<TargetFrame>(&mut reading)).await;
    let Some(Ok(TargetFrame::Ask { stream: id, from, to, slots, begun, epoch, has })) = first else { return };
    if (from.member, from.boot) != (peer.member, peer.boot) {
        return;
    }
    let (sender, orders) = ReplicaStream::open();
    let progress = Arc::clone(&sender.progress);
    driver.register_move((from, id), slots, sender);
    driver.tell_log_end();
    let log = driver.engine().log();
    let (kept_after, log_end, at) = (log.kept_after(), log.end(), has.map(|has| has.position));
    driver.handle(Input::MoveAsked { stream: id, from, to, slots, begun, epoch, at, kept_after, log_end: log_end.seq });
    let sent = Sent::default();
    let mut source = Source {
        driver: Arc::clone(&driver),
        bandwidth,
        to: BufWriter::with_capacity(64 << 10, writing),
        orders,
        slots,
        scan: Scan::new(ScanScope::Slots { slots, whole: 0 }, log_end, RECORDS_BYTES_MAX),
        noted: log_end.seq,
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

/// What was sent, for the tasks that read the target's reports and that have writers pause.
#[derive(Debug, Default)]
struct Sent {
    pieces: Mutex<Pieces>,
    /// The last record that was looked at. Noted after the piece that holds what it changed.
    passed: AtomicU64,
    /// How many pieces there were when the walk was done, plus one; 0 until then.
    walked: AtomicU64,
    /// The target has reported those pieces.
    is_whole: AtomicBool,
    /// The target answers at once, and has been accepted.
    is_prompt: AtomicBool,
}

/// The pieces that were sent.
#[derive(Debug, Default)]
struct Pieces {
    count: u64,
    /// The lengths of those that the target has not reported yet.
    under_way: VecDeque<usize>,
    bytes_under_way: usize,
}

impl Pieces {
    fn send(&mut self, bytes: usize) {
        self.count += 1;
        self.under_way.push_back(bytes);
        self.bytes_under_way += bytes;
    }

    /// Takes in that so many have arrived.
    fn arrived(&mut self, count: u64) {
        while self.under_way.len() as u64 > self.count.saturating_sub(count)
            && let Some(bytes) = self.under_way.pop_front()
        {
            self.bytes_under_way -= bytes;
        }
    }
}

impl Sent {
    /// How much of the log a target has that reports this, and whether it has the whole walk.
    fn reached(&self, seq: Seq, pieces: u64) -> (Seq, bool) {
        let passed = Seq(self.passed.load(Ordering::Acquire));
        let mut sent = self.pieces.lock();
        sent.arrived(pieces);
        let has_all = sent.under_way.is_empty();
        drop(sent);
        let is_whole = self.walked.load(Ordering::Acquire).checked_sub(1).is_some_and(|walked| pieces >= walked);
        self.is_whole.store(is_whole, Ordering::Relaxed);
        (if has_all { seq.max(passed) } else { seq }, is_whole)
    }

    /// How much more the target lacks than it may; none if it lacks little enough.
    fn lacks_too_much(&self, log: &ShardLog) -> Option<usize> {
        let unseen = log.lag_after(Seq(self.passed.load(Ordering::Acquire))).lacks_bytes;
        // Until the walk has arrived, most of what is under way belongs to it, and a pause of writers would not make it less.
        let under_way = if self.is_whole.load(Ordering::Relaxed) { self.pieces.lock().bytes_under_way } else { 0 };
        (under_way > CLOSE_BYTES || unseen > UNSEEN_BYTES_MAX).then_some(under_way + unseen)
    }
}

/// Reads how far the target is until it breaks the stream, and tells the core whether it is close.
async fn read_reports<E: Env>(
    driver: &Driver<E>,
    reading: &mut ReadHalf<E::Stream>,
    (from, stream): (Holder, StreamId),
    progress: &Progress,
    sent: &Sent,
) -> Ended {
    let (mut was_close, mut last) = (false, None);
    let mut tell = |is_close| {
        if std::mem::replace(&mut was_close, is_close) != is_close {
            driver.tell_log_end();
            driver.handle(Input::MoveReached { stream, from, is_close });
        }
    };
    loop {
        let mut next = pin!(read_frame::<TargetFrame>(reading));
        let mut report = within(driver.env(), PROMPT, &mut next).await;
        let is_late = report.is_none();
        if is_late {
            sent.is_prompt.store(false, Ordering::Relaxed);
            tell(false);
            report = within(driver.env(), SILENCE_MAX, next).await;
        }
        match report {
            Some(Ok(TargetFrame::Reached { seq, pieces })) => {
                // A target that cannot go on repeats itself, to show that it lives. No writer is to pause for it.
                if last.replace((seq, pieces)) == Some((seq, pieces)) && is_late {
                    continue;
                }
                let (seq, is_whole) = sent.reached(seq, pieces);
                if is_whole {
                    progress.note_acknowledged(seq, driver.env().now());
                }
                sent.is_prompt.store(true, Ordering::Relaxed);
                let is_close = is_whole && sent.lacks_too_much(driver.engine().log()).is_none();
                tell(is_close && !driver.engine().is_any_suspended());
            }
            Some(Ok(TargetFrame::Ask { .. })) => return Ended::Closed,
            Some(Err(error)) => return error.into(),
            None => return Ended::Silent,
        }
    }
}

/// Has clients' writes into the slots pause while the target lacks too much to catch up by itself.
async fn pause_writers<E: Env>(driver: &Driver<E>, slots: SlotRange, sent: &Sent) -> Infallible {
    let (env, mut pauses) = (driver.env(), Pauses::default());
    loop {
        let is_prompt = sent.is_prompt.load(Ordering::Relaxed);
        let lacks_bytes = sent.lacks_too_much(driver.engine().log()).filter(|_| is_prompt);
        if let Some(pause) = pauses.next(lacks_bytes) {
            let _until_then = driver.pause_writes(slots);
            env.sleep(pause).await;
        }
        env.sleep(WRITES_FOR).await;
    }
}

struct Source<'a, E: Env> {
    driver: Arc<Driver<E>>,
    bandwidth: Bandwidth,
    to: BufWriter<WriteHalf<E::Stream>>,
    orders: mpsc::UnboundedReceiver<Order>,
    slots: SlotRange,
    /// Every change behind its cursor and up to its position was sent.
    scan: Scan,
    /// Up to where the target has written down how far it is.
    noted: Seq,
    progress: &'a Progress,
    sent: &'a Sent,
    heartbeat_at: Mono,
}

impl<E: Env> Source<'_, E> {
    async fn run(&mut self, has: Option<Taken>) -> Result<(), Ended> {
        let start = loop {
            match self.orders.recv().await.ok_or(Ended::Closed)? {
                Order::Core(Output::OpenMove { start, .. }) => break start,
                Order::Core(Output::RefuseMove { .. }) => {
                    self.send(&SourceFrame::Refused, &[]).await?;
                    return self.flush().await;
                }
                Order::Core(Output::CloseMove { .. }) | Order::Broken => return Err(Ended::Closed),
                Order::Core(_) | Order::Check(_) | Order::Compared { .. } => {}
            }
        };
        let (position, whole) = match (start, has) {
            (MoveStart::After(position), Some(has)) => (position, has.whole),
            // What was written while the request waited is a part of the walk.
            _ => (self.driver.engine().log().end(), 0),
        };
        self.scan = Scan::new(ScanScope::Slots { slots: self.slots, whole }, position, RECORDS_BYTES_MAX);
        self.noted = self.scan.position().seq;
        self.sent.passed.store(self.scan.position().seq.0, Ordering::Release);
        let accepted = SourceFrame::Accepted { start, at: self.scan.position(), bytes_total: self.bytes_behind(whole) };
        self.send(&accepted, &[]).await?;
        self.flush().await?;
        if !self.scan.cursor().is_end() {
            self.walk().await?;
        }
        let pieces = self.sent.pieces.lock().count;
        self.sent.walked.store(pieces.saturating_add(1), Ordering::Release);
        self.follow_log().await
    }

    /// About how many bytes the walk has to bring where the target has so many whole slots: as if all slots of the shard were alike.
    fn bytes_behind(&self, whole: u16) -> u64 {
        let ring = self.driver.ring();
        let shard = ring.as_ref().and_then(|ring| ring.shard_of_slot(self.slots.first));
        let owned: usize = shard.map_or(1, |(_, shard)| shard.slots.iter().map(SlotRange::count).sum());
        let missing = self.slots.count().saturating_sub(whole.into());
        self.driver.engine().data_bytes() * missing as u64 / owned.max(1) as u64
    }

    /// Sends the slots' data, and the changes of what was sent already.
    async fn walk(&mut self) -> Result<(), Ended> {
        let engine = Arc::clone(self.driver.engine());
        self.progress.note_walk();
        let mut turn_began = self.driver.env().now();
        let mut noted = self.noted;
        loop {
            if self.scan.is_between_chunks() {
                if self.driver.env().now() >= turn_began.plus(WALK_TURN) {
                    std::thread::yield_now();
                    turn_began = self.driver.env().now();
                }
                self.obey_pending().await?;
                self.heartbeat_if_due().await?;
                noted = self.noted;
            }
            match next_step(&mut self.scan, &engine, WALK_BYTES).await? {
                ScanStep::Records(batch) => self.pass(&batch).await?,
                ScanStep::Chunk(chunk) => {
                    self.flush_records_after(noted).await?;
                    if !chunk.is_empty() || self.scan.cursor().is_end() {
                        self.send_piece(&SourceFrame::Walk { now: self.taken() }, &chunk).await?;
                        tokio::task::yield_now().await;
                        let pause = self.bandwidth.book(chunk.len(), self.driver.env().now());
                        self.send_log_for(pause).await?;
                    }
                }
                ScanStep::Busy => self.send_log_for(LANE_BUSY).await?,
                ScanStep::Done => return self.flush().await,
            }
        }
    }

    /// Pauses the walk, for the bandwidth limit or for a busy lane, and sends the log meanwhile.
    async fn send_log_for(&mut self, pause: Duration) -> Result<(), Ended> {
        let env = self.driver.env().clone();
        let until = env.now().plus(pause);
        while env.now() < until {
            self.send_log().await?;
            self.heartbeat_if_due().await?;
            env.sleep(until.since(env.now()).min(HEARTBEAT / 4)).await;
        }
        Ok(())
    }

    async fn follow_log(&mut self) -> Result<(), Ended> {
        let env = self.driver.env().clone();
        loop {
            let news = self.driver.log_news();
            self.send_log().await?;
            self.keep_resumable().await?;
            self.heartbeat_if_due().await?;
            let collect = async {
                tokio::select! {
                    biased;
                    () = news => env.sleep(COLLECTED).await,
                    () = env.sleep(HEARTBEAT) => {}
                }
            };
            tokio::select! {
                biased;
                order = self.orders.recv() => self.obey(order.unwrap_or(Order::Broken)).await?,
                () = collect => {}
            }
        }
    }

    /// Has the target write down how far it is before writes to other slots push that place out of the log. The next stream would begin anew otherwise.
    async fn keep_resumable(&mut self) -> Result<(), Ended> {
        let engine = self.driver.engine();
        // A target that asks for the slots writes nothing more of them.
        if self.noted >= self.scan.position().seq || engine.slots().of(self.slots.first) != SlotState::Served {
            return Ok(());
        }
        let lag = engine.log().lag_after(self.noted);
        if lag.lacks_bytes < lag.room_bytes / UNNOTED_DIVISOR {
            return Ok(());
        }
        self.send_records(&nothing_at(self.scan.position())).await?;
        self.flush().await
    }

    async fn heartbeat_if_due(&mut self) -> Result<(), Ended> {
        let now = self.driver.env().now();
        if now < self.heartbeat_at {
            return Ok(());
        }
        self.heartbeat_at = now.plus(HEARTBEAT);
        self.send(&SourceFrame::Passed { seq: self.scan.position().seq }, &[]).await?;
        self.flush().await
    }

    async fn obey_pending(&mut self) -> Result<(), Ended> {
        while let Ok(order) = self.orders.try_recv() {
            self.obey(order).await?;
        }
        Ok(())
    }

    async fn obey(&mut self, order: Order) -> Result<(), Ended> {
        match order {
            Order::Core(Output::ReleaseMove { epoch, version, last, .. }) => self.release(epoch, version, last).await,
            Order::Core(Output::CloseMove { .. }) | Order::Broken => Err(Ended::Closed),
            Order::Core(_) | Order::Check(_) | Order::Compared { .. } => Ok(()),
        }
    }

    /// Sends what is left, has the target write down that it has everything, and tells it that the slots stand still.
    async fn release(&mut self, epoch: ShardEpoch, version: Version, last: Position) -> Result<(), Ended> {
        if Rule::TakeNeedsLog.holds() {
            self.send_log_through(last.seq).await?;
            if self.noted < last.seq {
                self.send_records(&nothing_at(self.scan.position())).await?;
            }
        }
        self.send(&SourceFrame::Released { epoch, version, last }, &[]).await?;
        self.flush().await
    }

    /// Sends what has changed in the slots until now, unless they were taken. They are emptied here after the order to end this stream was given:
    /// who reads the log's end first, and then looks at the orders, never sends that on.
    async fn send_log(&mut self) -> Result<(), Ended> {
        let end = self.driver.engine().log().end().seq;
        self.obey_pending().await?;
        self.send_log_through(end).await
    }

    async fn send_log_through(&mut self, through: Seq) -> Result<(), Ended> {
        let noted = self.noted;
        while let Some(batch) = self.scan.records(self.driver.engine(), through)? {
            self.pass(&batch).await?;
        }
        self.flush_records_after(noted).await
    }

    /// Sends the scan's latest records, unless they change nothing in the slots.
    async fn pass(&mut self, batch: &Batch) -> Result<(), Ended> {
        if !is_void(batch) {
            self.send_records(batch).await?;
        }
        self.sent.passed.store(batch.last.0, Ordering::Release);
        Ok(())
    }

    async fn flush_records_after(&mut self, noted: Seq) -> Result<(), Ended> {
        if self.noted > noted { self.flush().await } else { Ok(()) }
    }

    async fn send_records(&mut self, batch: &Batch) -> Result<(), Ended> {
        let Batch { entry_epoch, first, last, .. } = *batch;
        let frame = SourceFrame::Records { entry_epoch, first, last, now: self.taken() };
        self.send_piece(&frame, &batch.bytes).await
    }

    async fn send_piece(&mut self, frame: &SourceFrame, payload: &[u8]) -> Result<(), Ended> {
        self.sent.pieces.lock().send(payload.len());
        self.send(frame, payload).await?;
        self.noted = self.scan.position().seq;
        self.progress.note_sent(self.scan.position().seq, self.driver.env().now());
        Ok(())
    }

    /// What the target has once it took in everything that was sent.
    fn taken(&self) -> Taken {
        Taken { position: self.scan.position(), whole: self.scan.cursor().whole(&self.slots) }
    }

    async fn flush(&mut self) -> Result<(), Ended> {
        self.to.flush().await.map_err(FrameError::from)?;
        Ok(())
    }

    async fn send(&mut self, frame: &SourceFrame, payload: &[u8]) -> Result<(), Ended> {
        write_with_payload(&mut self.to, frame, payload).await?;
        Ok(())
    }
}

/// Whether no record of a batch changes anything: then each is the single byte of an empty frame.
fn is_void(batch: &Batch) -> bool {
    batch.bytes.len() as u64 <= batch.last.0.saturating_sub(batch.first.0) + 1
}

/// A record that changes nothing.
fn nothing_at(position: Position) -> Batch {
    let Position { epoch: entry_epoch, seq } = position;
    Batch { entry_epoch, first: seq, last: seq, filtered: true, bytes: Bytes::from_static(&[0]) }
}
