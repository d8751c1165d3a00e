//! The driver's part in slot migrations: it tracks the streams to target shards, writes the data from source shards,
//! and updates slot ownership.
//!
//! The replica core decides, and the tasks in `replication::moves` transfer the data. A target writes each incoming
//! batch of data (a [`Piece`]) as one record of its own log, and only while it is the primary of the epoch in which the
//! core requested the import.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use ringmaster_engine::{BadRecord, Batch, Eviction, Import, SlotState, UnixMs};
use ringmaster_replica::{Access, Admission, Input, Mono, Output, SlotShares, StreamId};
use ringmaster_ring::{Holder, ImportProgress, Position, RingEpoch, Rule, Seq, ShardEpoch, ShardId, SlotRange};
use ringmaster_runtime::env::Env;
use tokio::sync::watch;

use super::Driver;
use super::driver::SyncMeter;
use super::flushes::Flushes;
use crate::replication::{Order, ReplicaStream};

/// The import pauses while this shard's replicas lag by more than this, so that client writes still reach them quickly.
const AHEAD_BYTES_MAX: usize = 2 << 20;
/// During an import, the data may exceed the memory limit by 1/N of it, because eviction can lag a little.
const OVERSHOOT_DIVISOR: u64 = 16;

/// The state of this shard's outgoing and incoming slot migrations.
#[derive(Debug)]
pub(super) struct Moves {
    /// The streams to other shards' primaries.
    streams: Mutex<BTreeMap<(Holder, StreamId), MoveStream>>,
    /// The imports that the core has requested from other shards.
    imports: watch::Sender<Imports>,
    /// The progress of each running import.
    progress: Mutex<BTreeMap<StreamId, SyncMeter>>,
    /// Read-locked while imported data is written. Taking the write lock ensures that stopped streams write nothing
    /// more.
    writing: RwLock<()>,
    /// The time until which client writes are throttled for replicas.
    writers_wait_until: Mutex<Mono>,
    pub(super) flushes: Flushes,
}

/// The handle of the task that streams slots to a target.
#[derive(Debug)]
struct MoveStream {
    slots: SlotRange,
    stream: ReplicaStream,
}

pub(crate) type Imports = BTreeMap<StreamId, ImportRequest>;

/// An import of slots from another shard, as requested by the core.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ImportRequest {
    pub(crate) stream: StreamId,
    pub(crate) slots: SlotRange,
    pub(crate) begun: RingEpoch,
    pub(crate) from: ShardId,
    pub(crate) source: Holder,
    /// The epoch of the source shard.
    pub(crate) epoch: ShardEpoch,
    /// Whether the slots may be emptied to restart the import.
    pub(crate) may_begin: bool,
    /// The epoch in which this member serves its own shard.
    own_epoch: ShardEpoch,
}

/// The unit of data that a target writes as one record.
#[derive(Clone, Debug)]
pub(crate) enum Piece {
    /// Carries no data, and empties the slots that were only partly imported.
    Start,
    Scan(Bytes),
    Log(Batch),
}

impl Default for Moves {
    fn default() -> Self {
        Self {
            streams: Mutex::default(),
            imports: watch::Sender::new(Imports::new()),
            progress: Mutex::default(),
            writing: RwLock::default(),
            writers_wait_until: Mutex::default(),
            flushes: Flushes::default(),
        }
    }
}

impl Moves {
    pub(super) fn each_stream(&self, mut visit: impl FnMut(&mut ReplicaStream)) {
        self.streams.lock().values_mut().for_each(|sent| visit(&mut sent.stream));
    }

    pub(super) fn has_streams(&self) -> bool {
        !self.streams.lock().is_empty()
    }

    pub(super) fn set_writers_wait(&self, until: Mono) {
        *self.writers_wait_until.lock() = until;
    }

    fn send_order(&self, to: Holder, stream: StreamId, output: Output) {
        if let Some(sent) = self.streams.lock().get(&(to, stream)) {
            // The stream may have broken, in which case the target reconnects.
            drop(sent.stream.orders.send(Order::Core(output)));
        }
    }

    /// Closes all streams for `slots` except `active`.
    fn close_others(&self, active: (Holder, StreamId), slots: SlotRange) {
        for (of, sent) in self.streams.lock().iter() {
            if *of != active && sent.slots == slots {
                // The stream may have ended by itself.
                drop(sent.stream.orders.send(Order::Broken));
            }
        }
    }

    /// Waits for writes in progress, so that streams stopped before this call write nothing more.
    fn await_writes(&self) {
        drop(self.writing.write());
    }
}

impl<E: Env> Driver<E> {
    /// Executes one of the core's migration outputs. `own_epoch` is the epoch that this member served at the time.
    /// Returns whether waiting requests must be woken.
    pub(super) fn perform_move(&self, output: Output, own_epoch: ShardEpoch) -> bool {
        match output {
            Output::Slots(SlotShares { ring, served, parked }) => {
                self.engine().slots().set(ring, &served, &parked);
                return true;
            }
            Output::OpenMove { stream, to, slots, .. } => {
                self.moves().close_others((to, stream), slots);
                self.moves().send_order(to, stream, output);
            }
            Output::RefuseMove { stream, to }
            | Output::CloseMove { stream, to }
            | Output::ReleaseMove { stream, to, .. } => self.moves().send_order(to, stream, output),
            Output::Import { stream, slots, begun, from, source, epoch } => {
                let may_begin = false;
                let importing = ImportRequest { stream, slots, begun, from, source, epoch, may_begin, own_epoch };
                self.moves().imports.send_modify(|imports| {
                    imports.insert(stream, importing);
                });
            }
            Output::BeginImport { stream } => self.moves().imports.send_modify(|imports| {
                if let Some(importing) = imports.get_mut(&stream) {
                    importing.may_begin = true;
                }
            }),
            Output::StopImport { stream } => {
                self.forget_import(stream);
            }
            Output::Empty { slots, ring } => {
                self.run_blocking(move |driver| driver.purge_slots(&slots, ring, own_epoch))
            }
            _ => {}
        }
        false
    }

    /// Whether this member currently serves as the primary of `epoch`, and so may write.
    pub fn serves_in(&self, epoch: ShardEpoch) -> bool {
        let gate = self.gate();
        gate.may_execute(Access::Write, self.env().now()) == Admission::Yes && gate.ticket(Access::Write).epoch == epoch
    }

    fn purge_slots(&self, slots: &[SlotRange], ring: RingEpoch, own_epoch: ShardEpoch) -> Input {
        self.moves().await_writes();
        let is_done = Cell::new(true);
        let permit = |_| {
            is_done.set(self.serves_in(own_epoch) || !Rule::EmptyByLog.holds());
            is_done.get()
        };
        if let Some(seq) = self.engine().empty_slots(slots, ring, &permit) {
            tracing::info!(?slots, %seq, "slots of other shards were emptied");
        }
        Input::Emptied { is_done: is_done.get() }
    }

    // ---- used by the streams to targets

    pub(crate) fn register_move(&self, of: (Holder, StreamId), slots: SlotRange, stream: ReplicaStream) {
        self.moves().streams.lock().insert(of, MoveStream { slots, stream });
        self.update_log_retention();
    }

    pub(crate) fn unregister_move(&self, (from, stream): (Holder, StreamId)) {
        self.moves().streams.lock().remove(&(from, stream));
        self.update_log_retention();
        self.handle(Input::MoveLost { stream, from });
    }

    /// Pauses client writes to `slots` until the returned guard is dropped, which must happen within milliseconds.
    pub(crate) fn pause_writes(&self, slots: SlotRange) -> WritePause<'_, E> {
        self.engine().slots().pause_writes(slots, true);
        WritePause { driver: self, slots }
    }

    // ---- used by the streams from source shards

    pub(crate) fn imports(&self) -> watch::Receiver<Imports> {
        self.moves().imports.subscribe()
    }

    /// Returns the engine's stored progress for a requested import. First waits until earlier streams have stopped
    /// writing.
    pub(crate) fn stored_import(&self, stream: StreamId) -> Option<Import> {
        self.moves().await_writes();
        let ImportRequest { slots, begun, from, .. } = self.moves().imports.borrow().get(&stream).copied()?;
        let is_match = |import: &Import| (import.slots, import.started_in, import.from) == (slots, begun, from);
        self.engine().imports.all().into_iter().find(is_match)
    }

    /// Whether more data may be imported now. Imports wait while client writes are throttled, while this shard's
    /// replicas lag, and while memory is short.
    pub(crate) fn has_room_for_import(&self) -> bool {
        let engine = self.engine();
        let limit = self.engine().limits.maxmemory_bytes();
        let margin = limit / OVERSHOOT_DIVISOR;
        // Imported data counts against the limit for clients too. Without eviction, leave a margin so that their writes
        // are not rejected.
        let bytes_max = match engine.limits.eviction() {
            Eviction::NoEviction if engine.is_tier_running_out() => return false,
            Eviction::NoEviction => limit - margin,
            policy if policy.is_all_keys() => limit.saturating_add(margin),
            // Above the limit, this policy may find no key to evict.
            _ => limit,
        };
        (limit == 0 || engine.counted_bytes() <= bytes_max)
            && !engine.must_wait_for_round()
            && !engine.limits.is_out_of_memory()
            && engine.log().lag_after(self.committed()).lacks_bytes <= AHEAD_BYTES_MAX
            && self.env().now() >= *self.moves().writers_wait_until.lock()
    }

    /// Writes a batch of imported data and reports it to the replica core. Returns false if the core has stopped the
    /// import, or if the gate does not permit the write now.
    ///
    /// # Errors
    /// The batch does not fit the existing data. The import must restart, and the engine's stored progress reflects
    /// that.
    pub(crate) fn write_import(
        &self,
        stream: StreamId,
        (position, whole): (Position, u16),
        piece: &Piece,
    ) -> Result<bool, BadRecord> {
        let writing = self.moves().writing.read();
        let Some(importing) = self.moves().imports.borrow().get(&stream).copied() else { return Ok(false) };
        let ImportRequest { slots, begun, from, own_epoch, .. } = importing;
        let ring = self.ring().map_or(begun, |ring| ring.epoch);
        let import = Import { slots, started_in: begun, from, position, slots_done: whole, ring };
        // Once this member has proposed `TakeSlots`, the slots must not change until the outcome is known (rule M6).
        // The source shard may already have seen the commit and emptied them. Once this member serves the slots,
        // imported data that is still waiting for its lane must not be written either.
        let is_read_only =
            || self.engine().slots().of(slots.first) != SlotState::Elsewhere && Rule::ImportStandsWhileTaking.holds();
        let permit = |_| self.serves_in(own_epoch) && !is_read_only();
        // The source's receipts for the imported writes are older than this.
        self.engine().set_now(UnixMs(self.env().wall_ms()));
        let own = match piece {
            Piece::Start => self.engine().begin_import(&import, &permit),
            Piece::Scan(chunk) => self.engine().import_chunk(&import, chunk, &permit)?,
            Piece::Log(batch) => self.engine().import_log(&import, batch, &permit)?,
        };
        drop(writing);
        let Some(own) = own else { return Ok(false) };
        self.report_imported(stream, position, is_scan_done(slots, whole), own);
        Ok(true)
    }

    pub(crate) fn start_import_meter(&self, stream: StreamId, bytes_total: u64) {
        self.moves().progress.lock().insert(stream, SyncMeter::new(self.env().now(), bytes_total));
    }

    pub(crate) fn add_import_bytes(&self, stream: StreamId, bytes: usize) {
        if let Some(import) = self.moves().progress.lock().get_mut(&stream) {
            import.add(bytes);
        }
    }

    /// The progress of each of this member's imports.
    pub fn import_progress(&self) -> Vec<ImportProgress> {
        let imports = self.moves().imports.borrow();
        let progress = self.moves().progress.lock();
        let now = self.env().now();
        let of = |(stream, sync): (&StreamId, &SyncMeter)| {
            let ImportRequest { slots, from, .. } = *imports.get(stream)?;
            Some(ImportProgress { slots, from, progress: sync.progress(now) })
        };
        progress.iter().filter_map(of).collect()
    }

    /// Reports an import's progress to the replica core. That progress is stored in this shard's log at or before the
    /// sequence number `own`.
    pub(crate) fn report_imported(&self, stream: StreamId, position: Position, is_whole: bool, own: Seq) {
        self.report_log_end();
        self.handle(Input::Imported { stream, position, is_whole, own });
    }

    /// Handles the end of an import stream. The core requests a new stream if it still wants the slots.
    pub(crate) fn import_ended(&self, stream: StreamId) {
        self.moves().progress.lock().remove(&stream);
        if self.forget_import(stream) {
            self.handle(Input::ImportLost { stream });
        }
    }

    /// Removes an import, and returns whether it was still requested.
    fn forget_import(&self, stream: StreamId) -> bool {
        self.moves().imports.send_if_modified(|imports| imports.remove(&stream).is_some())
    }
}

/// Pauses writes to slots whose migration target lags too much: see [`Driver::pause_writes`].
pub(crate) struct WritePause<'a, E: Env> {
    driver: &'a Driver<E>,
    slots: SlotRange,
}

impl<E: Env> Drop for WritePause<'_, E> {
    fn drop(&mut self) {
        self.driver.engine().slots().pause_writes(self.slots, false);
        self.driver.wake_clients();
    }
}

/// Whether the scan is finished, given that it has completed the first `whole` of `slots`.
pub(crate) fn is_scan_done(slots: SlotRange, whole: u16) -> bool {
    u32::from(slots.first.number()) + u32::from(whole) > u32::from(slots.last.number())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ringmaster_engine::{Ctx, Cursor, Engine, EngineConfig, Protocol, ReplyBuf, UnixMs, lookup};
    use ringmaster_replica::{Gate, HeldLog, MemberCore, MemberCoreConfig, MoveStart};
    use ringmaster_ring::{BootId, Command, Database, MemberId, Ring, Slot};
    use ringmaster_runtime::env::{RealDisk, RealEnv};
    use ringmaster_runtime::fixture::{ME, ring_with_slot_migration};
    use tokio::sync::mpsc;

    use super::*;
    use crate::control::{DriverParts, KnownRing, RingRequest};

    const SOURCE: ShardId = ShardId(0);
    const TARGET: ShardId = ShardId(1);
    const OTHER: Holder = Holder { member: MemberId(2), boot: BootId(2) };

    /// The primary of a shard, with a lease, in a ring that has a slot migration in progress.
    struct Primary {
        driver: Arc<Driver<RealEnv>>,
        view: KnownRing,
        requests: mpsc::UnboundedReceiver<RingRequest>,
    }

    impl Primary {
        fn of(shard: ShardId) -> Self {
            let config =
                MemberCoreConfig { me: ME.member, boot: ME.boot, shard, drift_ppm: 0, held: HeldLog::default() };
            let (sender, requests) = mpsc::unbounded_channel();
            let view = KnownRing::default();
            let driver = Driver::new(DriverParts {
                env: RealEnv::new("127.0.0.1", RealDisk::open(&std::env::temp_dir()).unwrap()),
                holder: ME,
                replica: Some(MemberCore::new(config)),
                engine: Arc::new(Engine::new(EngineConfig::default())),
                gate: Arc::new(Gate::default()),
                view: view.clone(),
                wake: Box::new(|| {}),
                hold_writes: Box::new(|_| {}),
                wants_all_reads: Box::new(|| false),
                requests: sender,
                free_data: Box::new(drop),
                fatal: Box::new(|why| panic!("{why}")),
            });
            let mut primary = Self { driver, view, requests };
            primary.learn(ring_with_slot_migration(shard));
            primary
        }

        fn learn(&mut self, ring: Ring) {
            let ring = Arc::new(ring);
            self.view.offer(&ring);
            self.driver.update_log_retention();
            self.driver.handle(Input::Ring(ring));
            self.proposals();
        }

        /// Grants the primary's lease requests, and returns its proposals.
        fn proposals(&mut self) -> Vec<Command> {
            let mut proposals = Vec::new();
            while let Ok(request) = self.requests.try_recv() {
                match request {
                    RingRequest::AskLease { ask, .. } => {
                        self.driver.handle(Input::LeaseGranted { ask, prev_over: true, is_long: false });
                    }
                    RingRequest::Propose(command) => proposals.push(command),
                    RingRequest::Suspect(_) => {}
                }
            }
            proposals
        }
    }

    fn moving() -> SlotRange {
        SlotRange::new(0, 99).unwrap()
    }

    fn write(engine: &Engine, key: &str) {
        let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
        engine.execute(
            lookup(b"SET").unwrap(),
            &[b"SET", key.as_bytes(), b"1"],
            &ctx,
            &mut ReplyBuf::new(Protocol::Resp2),
        );
    }

    /// The source shard empties the slots once it sees `TakeSlots` commit. Its stream may carry that deletion to a
    /// target that has not seen the commit yet.
    #[tokio::test]
    async fn nothing_is_written_to_slots_that_this_member_asked_to_take() {
        let mut target = Primary::of(TARGET);
        let driver = Arc::clone(&target.driver);
        let stream = *driver.imports().borrow().keys().next().unwrap();
        driver.handle(Input::ImportAccepted { stream, start: MoveStart::Walk });
        let at = |seq| Position { epoch: ShardEpoch(1), seq: Seq(seq) };
        assert!(driver.write_import(stream, (at(0), 0), &Piece::Start).unwrap());

        let source = Engine::new(EngineConfig::default());
        let is_moving = |key: &String| moving().contains(Slot::of_key(key.as_bytes()));
        write(&source, &(0..).map(|number| format!("key-{number}")).find(is_moving).unwrap());
        let mut cursor = Cursor::start();
        while !cursor.is_end() {
            let mut chunk = Vec::new();
            cursor = source.scan_slots(&moving(), &cursor, Seq(1), 1 << 20, &mut chunk).unwrap().next;
            if !chunk.is_empty() || cursor.is_end() {
                let now = (at(1), cursor.slots_done(&moving()));
                assert!(driver.write_import(stream, now, &Piece::Scan(chunk.into())).unwrap());
            }
        }
        let ring = driver.ring().unwrap();
        let from = ring.condition(SOURCE).unwrap();
        driver.handle(Input::MoveReleased { stream, epoch: from.epoch, version: from.version, last: at(1) });
        assert!(matches!(target.proposals()[..], [Command::TakeSlots { .. }]));

        source.empty_slots(&[moving()], ring.epoch, &|_| true).unwrap();
        let emptied = source.log().read_after(Seq(1), 1 << 20).unwrap().unwrap();
        let emptied = Piece::Log(source.filter_slots(&moving(), &emptied, &mut Cursor::end()).unwrap());
        assert!(!driver.write_import(stream, (at(2), 100), &emptied).unwrap());
        assert_eq!(driver.engine().lanes.key_count(), 1);

        // After `TakeSlots`, the slots are served shortly before their import is stopped.
        driver.engine().slots().set(ring.epoch, &[moving()], &[]);
        assert!(!driver.write_import(stream, (at(2), 100), &emptied).unwrap());
        assert_eq!(driver.engine().lanes.key_count(), 1);

        // The source shard serves the slots again, which invalidates the `TakeSlots` proposal. Further records
        // therefore count as client changes.
        target.learn(ring.apply(&Command::MoveSlots { slots: moving(), from: SOURCE, to: TARGET }).unwrap());
        assert!(driver.write_import(stream, (at(2), 100), &emptied).unwrap());
        assert_eq!(driver.engine().lanes.key_count(), 0);
    }

    #[tokio::test]
    async fn a_shard_of_one_copy_keeps_its_log_for_a_target_whose_stream_broke() {
        let mut source = Primary::of(SOURCE);
        let driver = Arc::clone(&source.driver);
        let of = (OTHER, StreamId(1));
        driver.register_move(of, moving(), ReplicaStream::open().0);
        // Write to a slot that the source shard owns. Any other slot would be emptied, which adds a record.
        write(driver.engine(), "b");
        driver.unregister_move(of);
        write(driver.engine(), "b");
        assert_eq!(driver.engine().log().kept_after(), Seq(0));
        source.learn(driver.ring().unwrap().apply(&Command::AbortMove { slots: moving() }).unwrap());
        assert_eq!(driver.engine().log().kept_after(), Seq(2), "nobody reads it any more");
    }
}
