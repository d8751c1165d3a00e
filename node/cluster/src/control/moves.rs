//! What the driver does for slots that move: the streams to their targets, what is taken in from their sources, and whose the slots are.
//!
//! The replica core decides; the tasks in `replication::moves` carry the data. What a target takes in is written here, each piece as one record of the
//! own log, while the member serves in the epoch in which the core asked for it.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use ringmaster_engine::{BadRecord, Batch, Eviction, Import, SlotState};
use ringmaster_replica::{Access, Admission, Input, Mono, Output, SlotShares, StreamId};
use ringmaster_ring::{Holder, ImportProgress, Position, RingEpoch, Rule, Seq, ShardEpoch, ShardId, SlotRange};
use ringmaster_runtime::env::Env;
use tokio::sync::watch;

use super::Driver;
use super::driver::SyncMeter;
use super::flushes::Flushes;
use crate::replication::{Order, ReplicaStream};

/// How much the own replicas may lack before nothing more is taken in. What clients write has to reach them soon.
const AHEAD_BYTES_MAX: usize = 2 << 20;
/// Up to this part of the limit the data may go beyond it while slots are taken in: the evictor may be a little late.
const OVERSHOOT_DIVISOR: u64 = 16;

/// Slots that move from this shard and to it.
#[derive(Debug)]
pub(super) struct Moves {
    /// The streams to other shards' primaries.
    streams: Mutex<BTreeMap<(Holder, StreamId), MoveStream>>,
    /// What the core wants from other shards.
    imports: watch::Sender<Imports>,
    /// How far those have come that are under way.
    progress: Mutex<BTreeMap<StreamId, SyncMeter>>,
    /// Held while a piece is written. Whoever takes the other side of it knows that nothing more comes of streams that were stopped before.
    writing: RwLock<()>,
    /// Until when clients' writes wait for replicas.
    writers_wait_until: Mutex<Mono>,
    pub(super) flushes: Flushes,
}

/// The task of a stream to a target.
#[derive(Debug)]
struct MoveStream {
    slots: SlotRange,
    stream: ReplicaStream,
}

pub(crate) type Imports = BTreeMap<StreamId, Importing>;

/// Slots that the core wants from another shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Importing {
    pub(crate) stream: StreamId,
    pub(crate) slots: SlotRange,
    pub(crate) begun: RingEpoch,
    pub(crate) from: ShardId,
    pub(crate) source: Holder,
    /// Of the source's shard.
    pub(crate) epoch: ShardEpoch,
    /// The slots may be emptied, for an import that begins anew.
    pub(crate) may_begin: bool,
    /// The epoch in which this member serves its own shard.
    own_epoch: ShardEpoch,
}

/// What a target writes at a time.
#[derive(Clone, Debug)]
pub(crate) enum Piece {
    /// Nothing: slots that are not whole are emptied.
    Beginning,
    Walk(Bytes),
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

    pub(super) fn note_writers_wait(&self, until: Mono) {
        *self.writers_wait_until.lock() = until;
    }

    fn order(&self, to: Holder, stream: StreamId, output: Output) {
        if let Some(sent) = self.streams.lock().get(&(to, stream)) {
            // The stream may have broken: the target connects anew.
            drop(sent.stream.orders.send(Order::Core(output)));
        }
    }

    /// Of the streams of the same slots only one goes on.
    fn end_others(&self, stays: (Holder, StreamId), slots: SlotRange) {
        for (of, sent) in self.streams.lock().iter() {
            if *of != stays && sent.slots == slots {
                // The stream may have ended by itself.
                drop(sent.stream.orders.send(Order::Broken));
            }
        }
    }

    /// Returns once nothing is written any more for streams that were stopped before the call.
    fn settle(&self) {
        drop(self.writing.write());
    }
}

impl<E: Env> Driver<E> {
    /// Carries out what the core decided about slots. `own_epoch` is the epoch that this member served when it did. Says whether requests that
    /// wait have something to look at.
    pub(super) fn perform_move(&self, output: Output, own_epoch: ShardEpoch) -> bool {
        match output {
            Output::Slots(SlotShares { ring, served, parked }) => {
                self.engine().slots().set(ring, &served, &parked);
                return true;
            }
            Output::OpenMove { stream, to, slots, .. } => {
                self.moves().end_others((to, stream), slots);
                self.moves().order(to, stream, output);
            }
            Output::RefuseMove { stream, to }
            | Output::CloseMove { stream, to }
            | Output::ReleaseMove { stream, to, .. } => self.moves().order(to, stream, output),
            Output::Import { stream, slots, begun, from, source, epoch } => {
                let may_begin = false;
                let importing = Importing { stream, slots, begun, from, source, epoch, may_begin, own_epoch };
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
            Output::Empty { slots, ring } => self.apart(move |driver| driver.empty(&slots, ring, own_epoch)),
            _ => {}
        }
        false
    }

    /// Whether this member may write what the core asked for while it served in this epoch.
    pub fn serves_in(&self, epoch: ShardEpoch) -> bool {
        let gate = self.gate();
        gate.may_execute(Access::Write, self.env().now()) == Admission::Yes && gate.ticket(Access::Write).epoch == epoch
    }

    fn empty(&self, slots: &[SlotRange], ring: RingEpoch, own_epoch: ShardEpoch) -> Input {
        self.moves().settle();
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

    // ---- what the streams to targets need

    pub(crate) fn register_move(&self, of: (Holder, StreamId), slots: SlotRange, stream: ReplicaStream) {
        self.moves().streams.lock().insert(of, MoveStream { slots, stream });
        self.keep_log();
    }

    pub(crate) fn unregister_move(&self, (from, stream): (Holder, StreamId)) {
        self.moves().streams.lock().remove(&(from, stream));
        self.keep_log();
        self.handle(Input::MoveLost { stream, from });
    }

    /// Has clients write nothing into slots until the end of this pause, which is to be dropped within milliseconds.
    pub(crate) fn pause_writes(&self, slots: SlotRange) -> WritePause<'_, E> {
        self.engine().slots().pause_writes(slots, true);
        WritePause { driver: self, slots }
    }

    // ---- what the streams from sources need

    pub(crate) fn imports(&self) -> watch::Receiver<Imports> {
        self.moves().imports.subscribe()
    }

    /// What the data holds of an import that the core wants, by its own notes. Waits until nothing more comes of earlier streams.
    pub(crate) fn taken_in(&self, stream: StreamId) -> Option<Import> {
        self.moves().settle();
        let Importing { slots, begun, from, .. } = self.moves().imports.borrow().get(&stream).copied()?;
        let is_meant = |import: &Import| (import.slots, import.begun, import.from) == (slots, begun, from);
        self.engine().imports().into_iter().find(is_meant)
    }

    /// Whether more may be taken in. It waits as clients' writes do, and for as long as the own replicas are behind or memory is short.
    pub(crate) fn has_room_for_import(&self) -> bool {
        let (engine, limit) = (self.engine(), self.engine().maxmemory_bytes());
        let part = limit / OVERSHOOT_DIVISOR;
        // What is taken in counts for clients, too: where nothing is evicted, their writes would be refused for it.
        let most = match engine.eviction() {
            Eviction::NoEviction if engine.is_tier_running_out() => return false,
            Eviction::NoEviction => limit - part,
            policy if policy.takes_any_key() => limit.saturating_add(part),
            // Beyond the limit there may be no key left that could make room.
            _ => limit,
        };
        (limit == 0 || engine.counted_bytes() <= most)
            && !engine.awaits_round()
            && !engine.is_out_of_memory()
            && engine.log().lag_after(self.committed()).lacks_bytes <= AHEAD_BYTES_MAX
            && self.env().now() >= *self.moves().writers_wait_until.lock()
    }

    /// Writes a piece, and tells the core. Says whether it was written: not if the core does not want it any more, or if the gate does not permit
    /// it now.
    ///
    /// # Errors
    /// The piece does not fit what is there. The import has to begin anew, and the data's notes say so.
    pub(crate) fn write_import(
        &self,
        stream: StreamId,
        (position, whole): (Position, u16),
        piece: &Piece,
    ) -> Result<bool, BadRecord> {
        let writing = self.moves().writing.read();
        let Some(importing) = self.moves().imports.borrow().get(&stream).copied() else { return Ok(false) };
        let Importing { slots, begun, from, own_epoch, .. } = importing;
        let ring = self.ring().map_or(begun, |ring| ring.epoch);
        let import = Import { slots, begun, from, position, whole, ring };
        // Slots that this member asked to take are parked. They stay as they are until it is known what became of that (rule M6): the source may
        // have seen that they were taken, and have emptied them. Once they are served, a piece that still waits for its lane comes too late.
        let stands_still =
            || self.engine().slots().of(slots.first) != SlotState::Elsewhere && Rule::ImportStandsWhileTaking.holds();
        let permit = |_| self.serves_in(own_epoch) && !stands_still();
        let own = match piece {
            Piece::Beginning => self.engine().begin_import(&import, &permit),
            Piece::Walk(chunk) => self.engine().import_walk(&import, chunk, &permit)?,
            Piece::Log(batch) => self.engine().import_log(&import, batch, &permit)?,
        };
        drop(writing);
        let Some(own) = own else { return Ok(false) };
        self.note_imported(stream, position, is_whole(slots, whole), own);
        Ok(true)
    }

    pub(crate) fn import_begins(&self, stream: StreamId, bytes_total: u64) {
        self.moves().progress.lock().insert(stream, SyncMeter::new(self.env().now(), bytes_total));
    }

    pub(crate) fn note_import_bytes(&self, stream: StreamId, bytes: usize) {
        if let Some(import) = self.moves().progress.lock().get_mut(&stream) {
            import.add(bytes);
        }
    }

    /// The slots that this member takes in.
    pub fn import_progress(&self) -> Vec<ImportProgress> {
        let (imports, progress, now) = (self.moves().imports.borrow(), self.moves().progress.lock(), self.env().now());
        let of = |(stream, sync): (&StreamId, &SyncMeter)| {
            let Importing { slots, from, .. } = *imports.get(stream)?;
            Some(ImportProgress { slots, from, progress: sync.progress(now) })
        };
        progress.iter().filter_map(of).collect()
    }

    /// Tells the core how far an import is. `own` is the record that brought it there, or a later one.
    pub(crate) fn note_imported(&self, stream: StreamId, position: Position, is_whole: bool, own: Seq) {
        self.tell_log_end();
        self.handle(Input::Imported { stream, position, is_whole, own });
    }

    /// The stream of an import is over. The core asks for another one if it still wants the slots.
    pub(crate) fn import_ended(&self, stream: StreamId) {
        self.moves().progress.lock().remove(&stream);
        if self.forget_import(stream) {
            self.handle(Input::ImportLost { stream });
        }
    }

    /// Says whether the core still wanted it.
    fn forget_import(&self, stream: StreamId) -> bool {
        self.moves().imports.send_if_modified(|imports| imports.remove(&stream).is_some())
    }
}

/// Slots of which the target lacks too much: see [`Driver::pause_writes`].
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

/// Whether the walk has brought so many slots that none is left.
pub(crate) fn is_whole(slots: SlotRange, whole: u16) -> bool {
    u32::from(slots.first.number()) + u32::from(whole) > u32::from(slots.last.number())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ringmaster_engine::{Ctx, Cursor, Engine, EngineConfig, Protocol, ReplyBuf, UnixMs, lookup};
    use ringmaster_replica::{Gate, Held, MemberCore, MemberCoreConfig, MoveStart};
    use ringmaster_ring::{BootId, Command, Database, MemberId, Ring, Slot};
    use ringmaster_runtime::env::{RealDisk, RealEnv};
    use ringmaster_runtime::fixture::{ME, ring_that_moves};
    use tokio::sync::mpsc;

    use super::*;
    use crate::control::{DriverParts, KnownRing, RingRequest};

    const SOURCE: ShardId = ShardId(0);
    const TARGET: ShardId = ShardId(1);
    const OTHER: Holder = Holder { member: MemberId(2), boot: BootId(2) };

    /// The primary of a shard, with a lease, in a ring of which some slots move.
    struct Primary {
        driver: Arc<Driver<RealEnv>>,
        view: KnownRing,
        requests: mpsc::UnboundedReceiver<RingRequest>,
    }

    impl Primary {
        fn of(shard: ShardId) -> Self {
            let config = MemberCoreConfig { me: ME.member, boot: ME.boot, shard, drift_ppm: 0, held: Held::default() };
            let (errands, requests) = mpsc::unbounded_channel();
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
                errands,
                graveyard: Box::new(drop),
                fatal: Box::new(|why| panic!("{why}")),
            });
            let mut primary = Self { driver, view, requests };
            primary.learn(ring_that_moves(shard));
            primary
        }

        fn learn(&mut self, ring: Ring) {
            let ring = Arc::new(ring);
            self.view.offer(&ring);
            self.driver.keep_log();
            self.driver.handle(Input::Ring(ring));
            self.proposals();
        }

        /// What it asks of the ring but for leases, which it gets.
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
        let ctx = Ctx { now: UnixMs(1), db: Database::ZERO, touches: true, permit: &|_| true, fetches: None };
        engine.execute(
            lookup(b"SET").unwrap(),
            &[b"SET", key.as_bytes(), b"1"],
            &ctx,
            &mut ReplyBuf::new(Protocol::Resp2),
        );
    }

    /// The source empties the slots once it sees that they were taken. Its stream may carry that to a target which has not seen it yet.
    #[tokio::test]
    async fn nothing_is_written_to_slots_that_this_member_asked_to_take() {
        let mut target = Primary::of(TARGET);
        let driver = Arc::clone(&target.driver);
        let stream = *driver.imports().borrow().keys().next().unwrap();
        driver.handle(Input::ImportAccepted { stream, start: MoveStart::Walk });
        let at = |seq| Position { epoch: ShardEpoch(1), seq: Seq(seq) };
        assert!(driver.write_import(stream, (at(0), 0), &Piece::Beginning).unwrap());

        let source = Engine::new(EngineConfig::default());
        let is_moving = |key: &String| moving().contains(Slot::of_key(key.as_bytes()));
        write(&source, &(0..).map(|number| format!("key-{number}")).find(is_moving).unwrap());
        let mut cursor = Cursor::start();
        while !cursor.is_end() {
            let mut walk = Vec::new();
            cursor = source.walk_slots(&moving(), &cursor, Seq(1), 1 << 20, &mut walk).unwrap().next;
            if !walk.is_empty() || cursor.is_end() {
                let now = (at(1), cursor.whole(&moving()));
                assert!(driver.write_import(stream, now, &Piece::Walk(walk.into())).unwrap());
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
        assert_eq!(driver.engine().key_count(), 1);

        // Slots that were taken are served a moment before their import is stopped.
        driver.engine().slots().set(ring.epoch, &[moving()], &[]);
        assert!(!driver.write_import(stream, (at(2), 100), &emptied).unwrap());
        assert_eq!(driver.engine().key_count(), 1);

        // The freeze has ended, and with it the proposal: what comes now are changes by clients.
        target.learn(ring.apply(&Command::MoveSlots { slots: moving(), from: SOURCE, to: TARGET }).unwrap());
        assert!(driver.write_import(stream, (at(2), 100), &emptied).unwrap());
        assert_eq!(driver.engine().key_count(), 0);
    }

    #[tokio::test]
    async fn a_shard_of_one_copy_keeps_its_log_for_a_target_whose_stream_broke() {
        let mut source = Primary::of(SOURCE);
        let (driver, of) = (Arc::clone(&source.driver), (OTHER, StreamId(1)));
        driver.register_move(of, moving(), ReplicaStream::open().0);
        // In a slot of the source: another one would be emptied, which is a record, too.
        write(driver.engine(), "b");
        driver.unregister_move(of);
        write(driver.engine(), "b");
        assert_eq!(driver.engine().log().kept_after(), Seq(0));
        source.learn(driver.ring().unwrap().apply(&Command::AbortMove { slots: moving() }).unwrap());
        assert_eq!(driver.engine().log().kept_after(), Seq(2), "nobody reads it any more");
    }
}
