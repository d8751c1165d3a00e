//! The target's side of a slot migration stream. Each import runs in its own task for as long as the replica core
//! requests it.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ringmaster_engine::{BadRecord, Batch};
use ringmaster_replica::{Input, MoveStart, StreamId};
use ringmaster_ring::Seq;
use ringmaster_runtime::env::{Env, within};
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot, watch};

use super::arrival::Arrival;
use super::frame::{SourceFrame, Taken, TargetFrame};
use super::time_slice::TimeSlice;
use crate::control::{Driver, ImportRequest, Piece, is_scan_done};
use crate::peer::{Identity, Purpose, write_frame};
use crate::replication::receive::{ReceiveError, connect_to, read_with_payload};

/// How often a target repeats its last report while it has no new one.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before retrying imported data that cannot be written yet, for example because this shard's replicas lag.
const RETRY_DELAY: Duration = Duration::from_millis(2);
/// How many bytes may be read but not yet written, plus one more frame of any size.
const READ_AHEAD_BYTES: u32 = 4 << 20;
/// A write of at least this many bytes means that the source shard is ahead, and more data is waiting.
const BEHIND_BYTES: usize = 256 << 10;
/// The minimum size charged for a frame, so that frames without a payload are bounded too.
const FRAME_BYTES: u32 = 1 << 10;

#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Lost(#[from] ReceiveError),
    #[error("what it sent cannot be applied: {0}")]
    BadRecord(#[from] BadRecord),
    #[error("it sent what has no place here")]
    Unexpected,
    #[error("it refused")]
    Refused,
    #[error("the slots are not wanted any more")]
    Stopped,
}

/// Opens each import stream that the replica core requests, and reports to the core when it ends.
pub async fn import_slots<E: Env>(driver: Arc<Driver<E>>, identity: Identity) {
    let mut wanted = driver.imports();
    // Each session has a channel of its own. Tokio wakes the receivers of one channel in random order, which a
    // simulation could not repeat.
    let mut sessions = BTreeMap::new();
    loop {
        let imports = wanted.borrow_and_update().clone();
        sessions.retain(|stream, _| imports.contains_key(stream));
        for (stream, importing) in imports {
            let start = || {
                let (sender, may_begin) = watch::channel(false);
                driver.env().spawn(Session { driver: Arc::clone(&driver), importing, may_begin }.run(identity.clone()));
                sender
            };
            sessions.entry(stream).or_insert_with(start).send_replace(importing.may_begin);
        }
        if wanted.changed().await.is_err() {
            return;
        }
    }
}

/// A frame that was read ahead.
struct BufferedFrame<'a> {
    frame: SourceFrame,
    payload: Bytes,
    /// The frame's share of [`READ_AHEAD_BYTES`].
    room: SemaphorePermit<'a>,
}

/// Batches of imported data in order, each with the import's progress once it is written.
type Pieces = VecDeque<(Taken, Piece)>;

/// Buffered data frames that are written together.
struct PieceGroup<'a> {
    queue: Pieces,
    room: Vec<SemaphorePermit<'a>>,
    bytes: usize,
    /// The frame or error that followed the data frames. It is handled after they are written.
    trailing: Result<Option<SourceFrame>, ReceiveError>,
}

impl<'a> PieceGroup<'a> {
    fn collect(
        first: Result<BufferedFrame<'a>, ReceiveError>,
        arrived: &mut mpsc::UnboundedReceiver<Result<BufferedFrame<'a>, ReceiveError>>,
    ) -> Self {
        let mut group = Self { queue: VecDeque::new(), room: Vec::new(), bytes: 0, trailing: Ok(None) };
        let mut next = Some(first);
        while let Some(one) = next {
            group.trailing = one.map(|one| group.add(one));
            // Leave the other half of the read-ahead budget for frames that arrive during the write.
            let wants_more = matches!(group.trailing, Ok(None)) && group.bytes < READ_AHEAD_BYTES as usize / 2;
            next = if wants_more { arrived.try_recv().ok() } else { None };
        }
        group
    }

    /// Adds the frame if it carries data, and otherwise returns it.
    fn add(&mut self, BufferedFrame { frame, payload, room }: BufferedFrame<'a>) -> Option<SourceFrame> {
        self.bytes += payload.len();
        self.queue.push_back(match frame {
            SourceFrame::Walk { now } => (now, Piece::Scan(payload)),
            SourceFrame::Records { entry_epoch, first, last, now } => {
                (now, Piece::Log(Batch { entry_epoch, first, last, filtered: true, bytes: payload }))
            }
            other => return Some(other),
        });
        self.room.push(room);
        None
    }
}

/// One stream from one source shard.
struct Session<E: Env> {
    driver: Arc<Driver<E>>,
    importing: ImportRequest,
    /// Closed once the core no longer wants the import.
    may_begin: watch::Receiver<bool>,
}

impl<E: Env> Session<E> {
    async fn run(mut self, identity: Identity) {
        let ImportRequest { stream, slots, source, .. } = self.importing;
        let mut may_begin = self.may_begin.clone();
        let stopped = async move { drop(may_begin.wait_for(|_| false).await) };
        let broken = tokio::select! {
            biased;
            () = stopped => StreamError::Stopped,
            broken = self.try_run(&identity) => match broken {
                Ok(never) => match never {},
                Err(broken) => broken,
            },
        };
        tracing::info!(%slots, source = %source.member, %broken, "the stream of slots ended");
        if let StreamError::BadRecord(error) = &broken {
            tracing::error!(%slots, %error, "the slots are taken in anew");
        }
        self.driver.import_ended(stream);
    }

    async fn try_run(&mut self, identity: &Identity) -> Result<Infallible, StreamError> {
        let ImportRequest { stream: id, slots, begun, from: shard, source, epoch, .. } = self.importing;
        let driver = Arc::clone(&self.driver);
        let env = driver.env();
        let (mut reading, writing) = connect_to(&driver, identity, source, Purpose::Slots).await?;
        let (outbox, outgoing) = mpsc::unbounded_channel();
        env.spawn(write_frames(env.clone(), writing, outgoing));
        let has = self.run_blocking(move |driver| driver.stored_import(id)).await?;
        let taken = has.map(|import| Taken { position: import.position, whole: import.slots_done });
        let to = driver.shard().ok_or(StreamError::Stopped)?;
        // Sending fails only if the connection broke, which the next read reports.
        let ask = TargetFrame::Ask { stream: id, from: driver.holder(), to, slots, begun, epoch, has: taken };
        let _ = outbox.send(ask);
        let (start, at) = match self.read(&mut reading).await?.0 {
            SourceFrame::Accepted { start, at, bytes_total } => {
                driver.start_import_meter(id, bytes_total);
                (start, at)
            }
            SourceFrame::Refused => return Err(StreamError::Refused),
            _ => return Err(StreamError::Unexpected),
        };
        driver.handle(Input::ImportAccepted { stream: id, start });
        let whole = match (start, taken) {
            (MoveStart::After(_), Some(taken)) => taken.whole,
            _ => 0,
        };
        if start == MoveStart::Walk {
            // The core permits emptying the slots only once none of its pending proposals depends on their current
            // data.
            self.may_begin.wait_for(|may_begin| *may_begin).await.map_err(|_| StreamError::Stopped)?;
        }
        tracing::info!(%slots, from = %shard, ?start, whole, "slots are taken in");
        let initial = Taken { position: at, whole };
        if is_scan_done(slots, whole) {
            driver.report_imported(id, at, true, driver.engine().log().end().seq);
        } else {
            // Empty any partly imported slot, which the source shard sends again in full.
            self.write(VecDeque::from([(initial, Piece::Start)])).await?;
        }
        // Writing takes most of the time, because it touches new memory. Read the next frames meanwhile.
        let room = Semaphore::new(READ_AHEAD_BYTES as usize);
        let (buffer, arrived) = mpsc::unbounded_channel();
        tokio::select! {
            biased;
            never = self.read_ahead(&mut reading, &room, buffer) => match never {},
            broken = self.import(arrived, initial, &outbox) => broken,
        }
    }

    /// Queues each frame, and finally the error that ended the stream, so that the frames before it are still written.
    async fn read_ahead<'a>(
        &self,
        reading: &mut ReadHalf<E::Stream>,
        room: &'a Semaphore,
        buffer: mpsc::UnboundedSender<Result<BufferedFrame<'a>, ReceiveError>>,
    ) -> Infallible {
        // The semaphore is never closed, and the receiver lives as long as this future.
        while room.acquire_many(FRAME_BYTES).await.is_ok() {
            match self.read(reading).await {
                Ok((frame, payload)) => {
                    let bytes = u32::try_from(payload.len()).unwrap_or(u32::MAX).clamp(FRAME_BYTES, READ_AHEAD_BYTES);
                    let Ok(room) = room.acquire_many(bytes).await else { break };
                    drop(buffer.send(Ok(BufferedFrame { frame, payload, room })));
                }
                Err(lost) => {
                    drop(buffer.send(Err(lost)));
                    break;
                }
            }
        }
        std::future::pending().await
    }

    /// Writes the buffered data frames, several at a time, and reports the progress to the source shard. `initial` is
    /// the progress at the start.
    async fn import(
        &self,
        mut arrived: mpsc::UnboundedReceiver<Result<BufferedFrame<'_>, ReceiveError>>,
        initial: Taken,
        outbox: &mpsc::UnboundedSender<TargetFrame>,
    ) -> Result<Infallible, StreamError> {
        let ImportRequest { stream, slots, .. } = self.importing;
        let env = self.driver.env();
        let mut reached = initial.position.seq;
        let mut written = 0;
        let mut arrival = if is_scan_done(slots, initial.whole) { Arrival::Reported } else { Arrival::Scanning };
        loop {
            let first = arrived.recv().await.ok_or(StreamError::Stopped)?;
            let PieceGroup { queue, room, bytes, trailing } = PieceGroup::collect(first, &mut arrived);
            self.driver.add_import_bytes(stream, bytes);
            if let Some(&(has, _)) = queue.back() {
                let count = queue.len() as u64;
                self.write(queue).await?;
                if is_scan_done(slots, has.whole) {
                    arrival.record_scan_end(self.driver.engine().log().end().seq, written, env.now());
                }
                (reached, written) = (has.position.seq, written + count);
            }
            drop(room);
            let seq = match trailing? {
                None => reached,
                Some(SourceFrame::Passed { seq }) => seq.max(reached),
                Some(SourceFrame::Released { epoch, version, last }) => {
                    self.driver.handle(Input::MoveReleased { stream, epoch, version, last });
                    reached
                }
                Some(_) => return Err(StreamError::Unexpected),
            };
            let is_held = |own| self.driver.inspect(|core| core.copies_hold(own)) == Some(true);
            let pieces = arrival.report(written, env.now(), is_held);
            let _ = outbox.send(TargetFrame::Reached { seq, pieces });
            // With a backlog, pass the buffered data to the writing thread before reading more frames. Otherwise that
            // thread would be idle during the read.
            if bytes < BEHIND_BYTES {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Writes imported data to this shard's log and keyspace, once the gate permits it and the replicas keep up. The
    /// write runs on a blocking thread, because this thread also feeds the replicas, and a script may hold a lane for a
    /// long time.
    async fn write(&self, mut pieces: Pieces) -> Result<(), StreamError> {
        let ImportRequest { stream, .. } = self.importing;
        loop {
            while !self.driver.has_room_for_import() {
                self.driver.env().sleep(RETRY_DELAY).await;
            }
            pieces = self.run_blocking(move |driver| write_permitted(driver, stream, pieces)).await??;
            if pieces.is_empty() {
                return Ok(());
            }
            self.driver.env().sleep(RETRY_DELAY).await;
        }
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Driver<E>) -> T + Send + 'static,
    ) -> Result<T, StreamError> {
        let (sender, receiver) = oneshot::channel();
        let driver = Arc::clone(&self.driver);
        // The import may be stopped before the result is sent.
        self.driver.env().spawn_blocking(move || {
            drop(sender.send(work(&driver)));
            // The imported data was allocated in this thread's heap, so this thread must defragment it.
            ringmaster_runtime::memory::defrag::finish();
        });
        receiver.await.map_err(|_| StreamError::Stopped)
    }

    async fn read(&self, reading: &mut ReadHalf<E::Stream>) -> Result<(SourceFrame, Bytes), ReceiveError> {
        read_with_payload(self.driver.env(), reading, |_| {}).await
    }
}

/// Writes batches of imported data while there is room and the gate permits it. Returns the remaining batches.
fn write_permitted<E: Env>(driver: &Driver<E>, stream: StreamId, mut pieces: Pieces) -> Result<Pieces, BadRecord> {
    let mut slice = TimeSlice::begin(driver.env());
    while let Some((now, piece)) = pieces.front()
        && driver.write_import(stream, (now.position, now.whole), piece)?
    {
        pieces.pop_front();
        if pieces.is_empty() || !driver.has_room_for_import() {
            break;
        }
        slice.yield_if_over(driver.env());
    }
    Ok(pieces)
}

/// Writes the target's frames, and repeats the last report while there is no new one. The source shard treats a silent
/// target as dead.
async fn write_frames<E: Env>(
    env: E,
    mut writing: WriteHalf<E::Stream>,
    mut outgoing: mpsc::UnboundedReceiver<TargetFrame>,
) {
    let mut last = TargetFrame::Reached { seq: Seq(0), pieces: 0 };
    loop {
        let next = within(&env, HEARTBEAT_INTERVAL, outgoing.recv()).await;
        let mut frame = match next {
            Some(Some(frame)) => frame,
            Some(None) => return,
            None => last,
        };
        while let (TargetFrame::Reached { .. }, Ok(newer)) = (&frame, outgoing.try_recv()) {
            frame = newer;
        }
        if write_frame(&mut writing, &frame).await.is_err() || writing.flush().await.is_err() {
            return;
        }
        if matches!(frame, TargetFrame::Reached { .. }) {
            last = frame;
        }
    }
}
