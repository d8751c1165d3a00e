//! The I/O driver of the replica core ([`MemberCore`]), the state machine that makes this member's replication
//! decisions. Every input goes through [`Driver::handle`], which immediately executes the core's outputs.
//!
//! One lock covers the core and the execution of its outputs, so they are executed before the next input. Serving
//! threads read the gate, and take that lock only for INFO, ROLE and WAIT, and once per batch of writes and per
//! acknowledgement. No thread waits for a command to finish while it holds the lock, because Raft and the leases need
//! it.

mod check;
mod disk;
mod memory;
mod reads;
mod streams;
mod ticks;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::{Engine, GarbageBatch, LaneBusy};
use ringmaster_replica::{
    AskId, Gate, HeldLog, History, Input, MemberCore, Mono, Output, StreamId, Suspicion, SyncState,
};
use ringmaster_ring::{Address, Command, Holder, MemberId, Position, Ring, Seq, ShardEpoch, ShardId, SyncProgress};
use ringmaster_runtime::batch;
use ringmaster_runtime::control_plane::Replication;
use ringmaster_runtime::env::Env;
pub(crate) use streams::LogGuard;
use tokio::sync::{Notify, mpsc, watch};

use super::moves::Moves;
use super::view::KnownRing;
use crate::replication::{CheckCounters, DiskLink, Order, ReplicaFrame, ReplicaStream, WorkHistory, Writers};

/// While waiting for running commands to finish, the delay before retrying a lane that a suspended script holds.
const BARRIER_RETRY_DELAY: Duration = Duration::from_millis(1);

/// A request from the driver to the ring's leader, sent by a background task.
#[derive(Debug)]
pub enum RingRequest {
    AskLease { ask: AskId, shard: ShardId, epoch: ShardEpoch, holder: Holder },
    Propose(Command),
    Suspect(Suspicion),
}

/// The arguments of [`Driver::new`].
pub struct DriverParts<E: Env> {
    pub env: E,
    pub holder: Holder,
    /// `None` for a witness.
    pub replica: Option<MemberCore>,
    pub engine: Arc<Engine>,
    pub gate: Arc<Gate>,
    pub view: KnownRing,
    /// Wakes the serving threads that wait for the gate.
    pub wake: Box<dyn Fn() + Send + Sync>,
    /// Makes clients' writes wait for this long.
    pub hold_writes: Box<dyn Fn(Duration) + Send + Sync>,
    /// Whether this member has to see every read of its shard, and so issues no read leases.
    pub wants_all_reads: Box<dyn Fn() -> bool + Send + Sync>,
    pub requests: mpsc::UnboundedSender<RingRequest>,
    /// Frees all data of a member that is not serving. Returns once the memory is free, because new data will replace
    /// it.
    pub free_data: Box<dyn Fn(GarbageBatch) + Send + Sync>,
    /// Exits the process because its data is inconsistent. The next process starts without data.
    pub fatal: Box<dyn Fn(&str) + Send + Sync>,
}

/// One member's replica core, together with the resources that it controls.
pub struct Driver<E: Env> {
    env: E,
    holder: Holder,
    replica: Mutex<Option<MemberCore>>,
    engine: Arc<Engine>,
    gate: Arc<Gate>,
    view: KnownRing,
    wake: Box<dyn Fn() + Send + Sync>,
    hold_writes: Box<dyn Fn(Duration) + Send + Sync>,
    wants_all_reads: Box<dyn Fn() -> bool + Send + Sync>,
    requests: mpsc::UnboundedSender<RingRequest>,
    free_data: Box<dyn Fn(GarbageBatch) + Send + Sync>,
    fatal: Box<dyn Fn(&str) + Send + Sync>,
    following: watch::Sender<Option<Upstream>>,
    /// The streams to replicas. The core picks the active one for each replica, and the others are about to close.
    streams: Mutex<BTreeMap<(Holder, StreamId), ReplicaStream>>,
    /// How many other readers, such as backups and exports, use the log: see [`LogGuard`].
    log_readers: AtomicUsize,
    /// Whether the log has a reader other than the storage thread, or may soon have one.
    has_readers: AtomicBool,
    writers: Mutex<Writers>,
    work: Mutex<WorkHistory>,
    memory: memory::OwnMemory,
    moves: Moves,
    activity: ticks::Activity,
    /// The stream whose full sync may be applied now. It is borrowed while a chunk is applied, so that it cannot change
    /// meanwhile.
    scan_stream: watch::Sender<Option<StreamId>>,
    /// The channel for sending acknowledgements to the primary, and the stream that it belongs to.
    acks: Mutex<Option<(StreamId, mpsc::UnboundedSender<ReplicaFrame>)>>,
    /// The last record whose commit the primary was asked to report, on the current stream.
    awaited_commit: AtomicU64,
    appended: Arc<Notify>,
    /// Like `appended`, but only for appends by threads that do not batch their writes.
    appended_unbatched: Arc<Notify>,
    committed_moved: Arc<Notify>,
    /// Notified when client replies start to depend on replicas' acknowledgements. Only one task waits on this, so a
    /// notification is stored until that task receives it.
    acks_wait: Notify,
    /// Whether the log has grown since its end was last reported to the core.
    log_grew: Arc<AtomicBool>,
    /// Whether a serving thread has batched writes for which the replication streams have not been woken yet.
    has_batch: Arc<AtomicBool>,
    sync: Mutex<Option<SyncMeter>>,
    has_disk: bool,
    duty_watch: disk::DutyWatch,
    disk_link: Arc<DiskLink>,
    check_counters: CheckCounters,
    myself: Weak<Self>,
}

/// A replication stream that the core wants this member to open to a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Upstream {
    pub(crate) stream: StreamId,
    pub(crate) primary: Holder,
    pub(crate) epoch: ShardEpoch,
    pub(crate) last: Position,
    pub(crate) may_discard: bool,
}

/// Work that remains after the core's lock is released.
#[derive(Default)]
struct FollowUp {
    /// Serving threads that wait for the gate must be woken.
    wake: bool,
    /// The caller may apply the records that its input described.
    apply: bool,
}

/// Measures the progress of an incoming full sync or slot import.
#[derive(Clone, Copy, Debug)]
pub(super) struct SyncMeter {
    started: Mono,
    bytes_done: u64,
    bytes_total: u64,
}

impl SyncMeter {
    pub(super) fn new(started: Mono, bytes_total: u64) -> Self {
        Self { started, bytes_done: 0, bytes_total }
    }

    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes_done = self.bytes_done.saturating_add(bytes as u64);
    }

    pub(super) fn progress(&self, now: Mono) -> SyncProgress {
        let elapsed_ms = now.since(self.started).as_millis().max(1);
        let rate = u128::from(self.bytes_done) * 1_000 / elapsed_ms;
        SyncProgress {
            bytes_done: self.bytes_done,
            bytes_total: self.bytes_total,
            bytes_per_second: u64::try_from(rate).unwrap_or(u64::MAX),
        }
    }
}

impl<E: Env> std::fmt::Debug for Driver<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").field("holder", &self.holder).finish_non_exhaustive()
    }
}

impl<E: Env> Driver<E> {
    pub fn new(parts: DriverParts<E>) -> Arc<Self> {
        let DriverParts {
            env,
            holder,
            replica,
            engine,
            gate,
            view,
            wake,
            hold_writes,
            wants_all_reads,
            requests,
            free_data,
            fatal,
        } = parts;
        let appended = Arc::new(Notify::new());
        let log_grew = Arc::new(AtomicBool::new(false));
        let notify = Arc::clone(&appended);
        let grew = Arc::clone(&log_grew);
        let appended_unbatched = Arc::new(Notify::new());
        let unbatched = Arc::clone(&appended_unbatched);
        let has_batch = Arc::new(AtomicBool::new(false));
        let acks = Arc::clone(&gate);
        let batched = Arc::clone(&has_batch);
        engine.log().on_append(Box::new(move |is_kept| {
            grew.store(true, Ordering::Release);
            // If no replica reads the log and no reply waits for a replica, there is no task to wake. If that has just
            // changed, the control plane's next tick catches up.
            if !is_kept && acks.acks_at_primary() {
                return;
            }
            if batch::add_write() {
                batched.store(true, Ordering::Release);
            } else {
                unbatched.notify_waiters();
                notify.notify_waiters();
            }
        }));
        Arc::new_cyclic(|myself| Self {
            env,
            holder,
            has_disk: replica.as_ref().is_some_and(|core| core.disk_duty().is_some()),
            duty_watch: disk::DutyWatch::default(),
            disk_link: Arc::default(),
            check_counters: CheckCounters::default(),
            replica: Mutex::new(replica),
            engine,
            gate,
            view,
            wake,
            hold_writes,
            wants_all_reads,
            requests,
            free_data,
            fatal,
            following: watch::Sender::new(None),
            streams: Mutex::default(),
            log_readers: AtomicUsize::new(0),
            has_readers: AtomicBool::new(true),
            writers: Mutex::default(),
            work: Mutex::default(),
            memory: memory::OwnMemory::default(),
            moves: Moves::default(),
            activity: ticks::Activity::default(),
            scan_stream: watch::Sender::new(None),
            acks: Mutex::default(),
            awaited_commit: AtomicU64::new(0),
            appended,
            appended_unbatched,
            committed_moved: Arc::default(),
            acks_wait: Notify::new(),
            log_grew,
            has_batch,
            sync: Mutex::default(),
            myself: Weak::clone(myself),
        })
    }

    /// Passes an input to the core and executes its outputs. Returns whether the caller may apply the records that the
    /// input described.
    pub fn handle(&self, input: Input) -> bool {
        self.handle_with(|| input)
    }

    /// Passes a ring that changed only for other shards. Every member gets every change, so it must not count as
    /// activity by itself: in a large cluster, no member would ever be idle.
    pub(super) fn handle_ring_of_others(&self, ring: Arc<Ring>) {
        self.step(|| Input::Ring(ring), |_| true);
    }

    /// Like [`Self::handle`], but builds the input while the core is locked.
    fn handle_with(&self, input: impl FnOnce() -> Input) -> bool {
        self.step(input, ticks::is_routine)
    }

    fn step(&self, input: impl FnOnce() -> Input, is_routine: fn(&Input) -> bool) -> bool {
        let mut replica = self.replica.lock();
        let Some(core) = replica.as_mut() else { return false };
        let mut outputs = Vec::new();
        let input = input();
        let now = self.env.now();
        let is_routine = is_routine(&input);
        core.handle(input, now, &mut outputs);
        if !is_routine || !outputs.iter().all(ticks::is_routine_output) {
            self.activity.record(now);
        }
        let mut follow_up = FollowUp::default();
        let epoch = core.gate_state().epoch;
        for output in outputs {
            self.perform(output, epoch, &mut follow_up);
        }
        let has_new_duty = core.disk_duty().is_some_and(|duty| self.duty_watch.update(duty));
        drop(replica);
        if has_new_duty {
            self.duty_watch.notify();
        }
        if follow_up.wake {
            (self.wake)();
        }
        follow_up.apply
    }

    fn perform(&self, output: Output, epoch: ShardEpoch, follow_up: &mut FollowUp) {
        match output {
            Output::Publish(state) => {
                let before = self.gate.committed();
                let acked_at_primary = self.gate.acks_at_primary();
                follow_up.wake |= self.gate.publish(&state);
                if self.gate.committed() != before {
                    self.committed_moved.notify_waiters();
                }
                if acked_at_primary && !self.gate.acks_at_primary() {
                    self.acks_wait.notify_one();
                }
            }
            Output::Serve { epoch, start } => {
                self.engine.log().begin_epoch(epoch);
                self.engine.refills.begin_tenure(self.holder.boot, epoch);
                tracing::info!(%epoch, %start, "serving");
            }
            Output::Barrier => self.run_blocking(|driver| Input::Barrier { end: driver.wait_for_commands() }),
            Output::Discard => {
                self.scan_stream.send_replace(None);
                self.run_blocking(|driver| {
                    (driver.free_data)(driver.engine.clear());
                    Input::Discarded
                });
            }
            Output::AskLease { ask, shard, epoch, holder } => {
                self.send(RingRequest::AskLease { ask, shard, epoch, holder })
            }
            Output::Propose(command) => self.send(RingRequest::Propose(command)),
            Output::Suspect(suspicion) => self.send(RingRequest::Suspect(suspicion)),
            Output::Follow { stream, primary, epoch, last, may_discard } => {
                self.scan_stream.send_replace(None);
                self.following.send_replace(Some(Upstream { stream, primary, epoch, last, may_discard }));
            }
            Output::Unfollow { stream } => {
                self.scan_stream.send_if_modified(|current| current.take_if(|id| *id == stream).is_some());
                self.following.send_if_modified(|following| {
                    let ends = following.is_some_and(|f| f.stream == stream);
                    following.take_if(|_| ends);
                    ends
                });
            }
            Output::SendAck { stream, epoch, seq, disk: None, to: _ } => {
                self.reply(stream, ReplicaFrame::Ack { epoch, seq })
            }
            Output::SendAck { stream, epoch, seq, disk: Some(disk), to: _ } => {
                self.reply(stream, ReplicaFrame::AckWithDisk { epoch, seq, disk });
            }
            Output::SendGrant { stream, epoch, asked_at, to: _ } => {
                self.reply(stream, ReplicaFrame::Grant { epoch, asked_at })
            }
            Output::AskReadLease { stream, asked_at } => self.reply(stream, ReplicaFrame::AskReadLease { asked_at }),
            Output::ReturnReadLease { stream } => self.reply(stream, ReplicaFrame::ReturnReadLease),
            Output::OpenStream { stream, to, .. } => {
                self.close_other_streams(to.member, stream);
                self.send_order(to, stream, output);
            }
            Output::RefuseStream { stream, to, .. }
            | Output::CloseStream { stream, to }
            | Output::SendReadLease { stream, to, .. }
            | Output::AskSync { stream, to, .. }
            | Output::Release { stream, to, .. } => self.send_order(to, stream, output),
            Output::BeginScan { stream } => {
                self.scan_stream.send_replace(Some(stream));
            }
            Output::Apply { .. } => follow_up.apply = true,
            Output::Freeze => self.run_blocking(|driver| Input::Frozen { end: driver.wait_for_commands() }),
            Output::Slots(_)
            | Output::OpenMove { .. }
            | Output::RefuseMove { .. }
            | Output::CloseMove { .. }
            | Output::ReleaseMove { .. }
            | Output::Import { .. }
            | Output::StopImport { .. }
            | Output::BeginImport { .. }
            | Output::Empty { .. } => follow_up.wake |= self.perform_move(output, epoch),
        }
    }

    /// Runs `work`, which may wait for running commands, on a blocking thread, and passes its result to the core.
    pub(super) fn run_blocking(&self, work: impl FnOnce(&Self) -> Input + Send + 'static) {
        let myself = Weak::clone(&self.myself);
        self.env.spawn_blocking(move || {
            if let Some(driver) = myself.upgrade() {
                driver.handle(work(&driver));
            }
        });
    }

    /// Wakes waiting requests, so that they check again whether they may run.
    pub(super) fn wake_clients(&self) {
        (self.wake)();
    }

    fn send(&self, request: RingRequest) {
        // The receiver lives as long as the process.
        drop(self.requests.send(request));
    }

    /// Sends a frame to the primary.
    pub(crate) fn reply(&self, stream: StreamId, frame: ReplicaFrame) {
        if let Some((_, acks)) = self.acks.lock().as_ref().filter(|(of, _)| *of == stream) {
            // The stream may have broken. The next stream acknowledges again.
            drop(acks.send(frame));
        }
    }

    fn send_order(&self, replica: Holder, stream: StreamId, output: Output) {
        if let Some(stream) = self.streams.lock().get(&(replica, stream)) {
            // The stream may have broken, in which case the replica reconnects.
            drop(stream.orders.send(Order::Core(output)));
        }
    }

    fn close_other_streams(&self, replica: MemberId, active: StreamId) {
        for ((holder, id), stream) in self.streams.lock().iter() {
            if holder.member == replica && *id != active {
                // The stream may have ended by itself.
                drop(stream.orders.send(Order::Broken));
            }
        }
    }

    /// Reports the end of the log to the core, if the log has grown.
    pub fn report_log_end(&self) {
        if self.log_grew.swap(false, Ordering::AcqRel) {
            self.handle_with(|| Input::LogEnd(self.engine.log().end().seq));
        }
    }

    /// Triggers the replication of the serving threads' batched writes. Without replicas, commits them directly and
    /// wakes no other thread.
    pub(crate) fn announce_batch(&self) {
        if !self.has_batch.swap(false, Ordering::AcqRel) {
            return;
        }
        let has_readers = self.has_readers.load(Ordering::SeqCst);
        if !has_readers || !self.gate.acks_at_primary() {
            self.report_log_end();
        }
        if has_readers {
            self.appended.notify_waiters();
        }
    }

    /// Completes the next time the streams are woken for new log records. Records that were appended before the call
    /// are in the log already.
    pub(crate) fn next_append(&self) -> impl Future<Output = ()> + Send + use<E> {
        next_notification(&self.appended)
    }

    /// Completes the next time the committed sequence number changes.
    pub(crate) fn next_commit(&self) -> impl Future<Output = ()> + Send + use<E> {
        next_notification(&self.committed_moved)
    }

    /// Reports each unbatched append to the core immediately, while replies wait for replicas. Otherwise the control
    /// plane's tick reports them. Runs on the replication thread.
    pub async fn watch_log(self: Arc<Self>) {
        loop {
            if self.gate.acks_at_primary() {
                // Waking this task for each write would cost a serving thread more than most writes do.
                self.acks_wait.notified().await;
                continue;
            }
            let appended = next_notification(&self.appended_unbatched);
            self.report_log_end();
            appended.await;
        }
    }

    pub(crate) fn committed(&self) -> Seq {
        self.gate.committed()
    }

    /// Where each epoch began in the log.
    pub(crate) fn history(&self) -> History {
        self.inspect(|replica| replica.history().clone()).unwrap_or_default()
    }

    // ---- used by the stream from the primary

    pub(crate) fn following(&self) -> watch::Receiver<Option<Upstream>> {
        self.following.subscribe()
    }

    /// Completes once the old data is discarded and the stream's full sync may be applied. Never completes if the core
    /// wants another stream.
    pub(crate) async fn await_scan_start(&self, stream: StreamId) {
        // The sender lives as long as this driver.
        drop(self.scan_stream.subscribe().wait_for(|scan_stream| *scan_stream == Some(stream)).await);
    }

    /// Applies a chunk of a full sync, unless the core has cancelled that sync.
    pub(crate) fn while_scanning<T>(&self, stream: StreamId, apply: impl FnOnce(&Engine) -> T) -> Option<T> {
        let scan_stream = self.scan_stream.borrow();
        (*scan_stream == Some(stream)).then(|| apply(&self.engine))
    }

    /// Exits the process.
    pub(crate) fn fail(&self, why: &str) {
        (self.fatal)(why);
    }

    pub(crate) fn clear_ack_channel(&self, stream: StreamId) {
        self.acks.lock().take_if(|(of, _)| *of == stream);
    }

    pub(crate) fn set_ack_channel(&self, stream: StreamId, acks: mpsc::UnboundedSender<ReplicaFrame>) {
        *self.acks.lock() = Some((stream, acks));
        self.awaited_commit.store(0, Ordering::Relaxed);
    }

    /// The address of a process, according to the ring.
    pub(crate) fn address_of(&self, holder: Holder) -> Option<Address> {
        self.view.ring()?.members.get(&holder.member)?.present.as_ref().map(|presence| presence.address.clone())
    }

    pub(crate) fn begin_sync(&self, bytes_total: u64) {
        *self.sync.lock() = Some(SyncMeter::new(self.env.now(), bytes_total));
    }

    pub(crate) fn add_synced_bytes(&self, bytes: usize) {
        if let Some(sync) = self.sync.lock().as_mut() {
            sync.add(bytes);
        }
    }

    pub(crate) fn end_sync(&self) {
        *self.sync.lock() = None;
    }

    /// Permanently stops this member from serving clients and applying records, and returns the log history of its
    /// data. Call this after the tasks that apply records have stopped. Waits for running commands.
    pub fn shut_down(&self) -> HeldLog {
        let Some(core) = self.stop_serving() else { return HeldLog::default() };
        core.into_held(self.wait_for_commands()).unwrap_or_else(|| {
            (self.free_data)(self.engine.clear());
            HeldLog::default()
        })
    }

    /// Waits for all currently running commands, and returns the end of the log.
    fn wait_for_commands(&self) -> Seq {
        loop {
            match self.engine.barrier() {
                Ok(end) => return end.seq,
                Err(LaneBusy) => std::thread::sleep(BARRIER_RETRY_DELAY),
            }
        }
    }

    // ---- accessors for any thread

    pub fn env(&self) -> &E {
        &self.env
    }

    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    pub fn gate(&self) -> &Arc<Gate> {
        &self.gate
    }

    pub fn holder(&self) -> Holder {
        self.holder
    }

    pub(crate) fn disk_link(&self) -> &Arc<DiskLink> {
        &self.disk_link
    }

    pub(super) fn moves(&self) -> &Moves {
        &self.moves
    }

    /// The shard of which this member holds a copy, according to the ring.
    pub(crate) fn shard(&self) -> Option<ShardId> {
        self.view.ring()?.members.get(&self.holder.member)?.shard
    }

    /// Reads from the core, or returns `None` on a witness. `read` must be quick, because it holds the core's lock.
    pub fn inspect<T>(&self, read: impl FnOnce(&MemberCore) -> T) -> Option<T> {
        self.replica.lock().as_ref().map(read)
    }

    /// The progress of the full sync that this member receives.
    pub fn sync_progress(&self) -> Option<SyncProgress> {
        self.sync.lock().map(|sync| sync.progress(self.env.now()))
    }

    /// The replication state that INFO, ROLE and WAIT report.
    pub fn replication(&self) -> Replication {
        self.report_log_end();
        let of_shard = self.inspect(|replica| (replica.replicas(), replica.sync_state() == SyncState::Following));
        let (copies, linked) = of_shard.unwrap_or_default();
        Replication { copies, sync: self.sync_progress(), linked }
    }

    pub fn ring(&self) -> Option<Arc<Ring>> {
        self.view.ring()
    }
}

/// Completes at the next notification after the call.
fn next_notification(notify: &Arc<Notify>) -> impl Future<Output = ()> + Send + use<> {
    let mut notified = Box::pin(Arc::clone(notify).notified_owned());
    notified.as_mut().enable();
    notified
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use ringmaster_engine::{Ctx, EngineConfig, Protocol, ReplyBuf, UnixMs, lookup};
    use ringmaster_replica::MemberCoreConfig;
    use ringmaster_ring::{Database, MemberState, RingEpoch};
    use ringmaster_runtime::env::{RealDisk, RealEnv};
    use ringmaster_runtime::fixture::{ME, ring_of_one};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn primary(engine: &Arc<Engine>) -> Arc<Driver<RealEnv>> {
        let config = MemberCoreConfig {
            me: ME.member,
            boot: ME.boot,
            shard: ShardId(0),
            drift_ppm: 0,
            held: HeldLog::default(),
        };
        let driver = Driver::new(DriverParts {
            env: RealEnv::new("127.0.0.1", RealDisk::open(&std::env::temp_dir()).unwrap()),
            holder: ME,
            replica: Some(MemberCore::new(config)),
            engine: Arc::clone(engine),
            gate: Arc::new(Gate::default()),
            view: KnownRing::default(),
            wake: Box::new(|| {}),
            hold_writes: Box::new(|_| {}),
            wants_all_reads: Box::new(|| false),
            requests: mpsc::unbounded_channel().0,
            free_data: Box::new(drop),
            fatal: Box::new(|why| panic!("{why}")),
        });
        driver.handle(Input::Ring(Arc::new(ring_of_one())));
        driver
    }

    #[tokio::test]
    async fn a_retired_primary_waits_for_a_running_command_without_blocking_the_core() {
        let engine = Arc::new(Engine::new(EngineConfig::default()));
        let driver = primary(&engine);
        let (runs, running) = channel();
        let (end, ended) = channel::<()>();
        let executing = Arc::clone(&engine);
        let command = std::thread::spawn(move || {
            // The engine calls `permit` while it holds the lane.
            let permit = |_| {
                runs.send(()).unwrap();
                ended.recv().is_ok()
            };
            let ctx = Ctx::new(UnixMs(1), Database::ZERO, &permit);
            executing.execute(lookup(b"SET").unwrap(), &[b"SET", b"a", b"1"], &ctx, &mut ReplyBuf::new(Protocol::Resp2))
        });
        running.recv_timeout(TIMEOUT).unwrap();
        let mut retired = ring_of_one();
        retired.epoch = RingEpoch(retired.epoch.0 + 1);
        retired.members.get_mut(&ME.member).unwrap().state = MemberState::Retired;
        let shared = Arc::clone(&driver);
        let handling = tokio::task::spawn_blocking(move || shared.handle(Input::Ring(Arc::new(retired))));
        let was_handled = tokio::time::timeout(TIMEOUT, handling).await.is_ok();
        end.send(()).unwrap();
        assert!(was_handled, "Raft and the leases would have waited for the command");
        command.join().unwrap();
        let dropped = async {
            while engine.lanes.key_count() > 0
                || driver.inspect(|replica| replica.position()) != Some(Position::default())
            {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, dropped).await.expect("the data is dropped once the command has ended");
    }
}
