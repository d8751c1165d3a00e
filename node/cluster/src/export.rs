//! Runs an RDB export on a thread of its own, at any in-sync copy: some slots for `ringmaster export`, or the whole
//! shard as a file for `SYNC`.
//!
//! An export survives a handover. It succeeds only once every write that it has seen is committed.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use ringmaster_engine::UnixMs;
use ringmaster_engine::export::{
    ExportError, ExportHost, ExportRequest, Loss, RdbFile, RdbVersion, Summary, check_serving,
};
use ringmaster_replica::{Access, Admission};
use ringmaster_ring::SlotRange;
use ringmaster_runtime::control_plane::ExportEvent;
use ringmaster_runtime::env::{Env, RealEnv};
use ringmaster_runtime::memory::cgroup;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{self, Receiver, Sender};

use crate::control::Driver;

/// How many exports a process runs at a time.
const EXPORTS_MAX: usize = 2;
/// Output is sent in chunks of about this size. Up to `CHUNKS_WAITING` of them may be queued for the socket.
const CHUNK_BYTES: usize = 128 << 10;
const CHUNKS_WAITING: usize = 8;
/// The thread alternates between working and sleeping for this long, so that it uses at most half a core.
const SLICE: Duration = Duration::from_millis(2);
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(15);
const READER_TIMEOUT: Duration = Duration::from_secs(120);

/// Exports RDB entries without the file's header and footer. The client decides whether to [`check_serving`].
pub fn slots(driver: Arc<Driver<RealEnv>>, request: ExportRequest) -> Receiver<ExportEvent<Summary>> {
    spawn(driver, move |export| {
        let exported = export.driver.engine().export(&request, export)?;
        export.await_commit().map(|()| exported)
    })
}

/// Exports this member's shard, without buckets, as a whole file.
pub(crate) fn file(driver: Arc<Driver<RealEnv>>, functions_only: bool) -> Receiver<ExportEvent<()>> {
    spawn(driver, move |export| {
        check_serving(&*export.driver.ring().ok_or(ExportError::NotInSync)?)?;
        let slots = if functions_only { Vec::new() } else { export.own_slots()? };
        let version = export.scan(&slots, None)?.default_version();
        let libraries = export.driver.engine().libraries.all();
        let (file, header) = RdbFile::begin(version, export.now(), libraries.iter().map(|library| &*library.code));
        (export.file, export.chunk) = (Some(file), header);
        let summary = export.scan(&slots, Some(version))?;
        if summary.affected.contains_key(&Loss::FieldTtls) && !version.has_field_ttls() {
            return Err(ExportError::NewFieldTtls);
        }
        export.await_commit()?;
        export.chunk.extend(export.file.take().into_iter().flat_map(RdbFile::end));
        if let Some(key) = &summary.unportable_stream {
            tracing::warn!("the RDB file for SYNC needs Redis 8.8 or Valkey 9.1 at least, because of the stream {key}");
        }
        for loss in summary.losses(version) {
            tracing::warn!("the RDB file for SYNC cannot hold everything: {loss}");
        }
        Ok(())
    })
}

fn spawn<T: Send + 'static>(
    driver: Arc<Driver<RealEnv>>,
    work: impl FnOnce(&mut Export<'_, T>) -> Result<T, ExportError> + Send + 'static,
) -> Receiver<ExportEvent<T>> {
    static RUNNING: Semaphore = Semaphore::const_new(EXPORTS_MAX);
    let (sender, events) = mpsc::channel(CHUNKS_WAITING);
    let refusal = sender.clone();
    let run = move |permit| {
        let mut export = Export::new(&driver, sender);
        let result = export.await_sync().and_then(|()| work(&mut export));
        let result = result.and_then(|result| export.send_chunk().map(|()| result));
        drop(permit);
        // The reader may have gone.
        drop(export.send(ExportEvent::End(result)));
    };
    let thread = thread::Builder::new().name("export".to_owned());
    if !RUNNING.try_acquire().is_ok_and(|permit| thread.spawn(move || run(permit)).is_ok()) {
        drop(refusal.try_send(ExportEvent::End(Err(ExportError::TooMany))));
    }
    events
}

struct Export<'a, T> {
    driver: &'a Driver<RealEnv>,
    /// The gate's `lineage` counter at the start of the export. It changes if this member discards its data.
    lineage: u64,
    sender: Sender<ExportEvent<T>>,
    chunk: Vec<u8>,
    file: Option<RdbFile>,
    slept_at: Instant,
    blocked_since: Option<Instant>,
}

impl<'a, T> Export<'a, T> {
    fn new(driver: &'a Driver<RealEnv>, sender: Sender<ExportEvent<T>>) -> Self {
        let lineage = driver.gate().ticket(Access::ReplicaRead).lineage;
        Self { driver, lineage, sender, chunk: Vec::new(), file: None, slept_at: Instant::now(), blocked_since: None }
    }

    /// Waits until this member may serve reads, which it cannot during a handover.
    fn await_sync(&mut self) -> Result<(), ExportError> {
        loop {
            let ring = self.driver.ring().ok_or(ExportError::NotInSync)?;
            if !ring.shards.values().any(|shard| shard.has_in_sync(self.driver.holder())) {
                return Err(ExportError::NotInSync);
            }
            if self.driver.gate().may_execute(Access::ReplicaRead, self.driver.env().now()) == Admission::Yes {
                return Ok(());
            }
            self.wait()?;
        }
    }

    /// The slots of this member's shard. Fails during a slot migration, when the files of all shards together could
    /// miss a slot.
    fn own_slots(&self) -> Result<Vec<SlotRange>, ExportError> {
        let ring = self.driver.ring().filter(|ring| ring.moves.is_empty()).ok_or(ExportError::SlotsMoved)?;
        let (_, shard) = ring.shard_of_member(self.driver.holder().member).ok_or(ExportError::NotInSync)?;
        Ok(shard.slots.clone())
    }

    fn scan(&mut self, ranges: &[SlotRange], version: Option<RdbVersion>) -> Result<Summary, ExportError> {
        let request = ExportRequest { slots: ranges.to_vec(), bucket: None, version, pads_lengths: false };
        self.driver.engine().export(&request, self)
    }

    fn await_commit(&mut self) -> Result<(), ExportError> {
        let engine = self.driver.engine();
        let gate = self.driver.gate();
        let end = engine.between_batches(|| engine.log().end().seq);
        while gate.committed().max(gate.replica_mark()) < end {
            self.wait()?;
        }
        // This takes the core's lock, so the gate then shows any earlier decision to drop the data.
        let _history = self.driver.history();
        self.check()
    }

    fn check(&self) -> Result<(), ExportError> {
        if self.driver.gate().ticket(Access::ReplicaRead).lineage != self.lineage || self.driver.gate().is_retired() {
            return Err(ExportError::NotInSync);
        }
        if self.sender.is_closed() { Err(ExportError::ReaderGone) } else { Ok(()) }
    }

    fn send_chunk(&mut self) -> Result<(), ExportError> {
        let chunk = std::mem::take(&mut self.chunk);
        self.send(ExportEvent::Bytes(chunk))
    }

    fn send(&self, mut event: ExportEvent<T>) -> Result<(), ExportError> {
        let began = Instant::now();
        loop {
            match self.sender.try_send(event) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(unsent)) if began.elapsed() < READER_TIMEOUT => event = unsent,
                Err(_) => return Err(ExportError::ReaderGone),
            }
            thread::sleep(SLICE);
        }
    }
}

impl<T> ExportHost for Export<'_, T> {
    fn now(&self) -> UnixMs {
        UnixMs(self.driver.env().wall_ms())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), ExportError> {
        self.blocked_since = None;
        for bytes in bytes.chunks(CHUNK_BYTES) {
            self.file.iter_mut().for_each(|file| file.add(bytes));
            self.chunk.extend_from_slice(bytes);
            if self.chunk.len() >= CHUNK_BYTES {
                self.send_chunk()?;
            }
        }
        if self.slept_at.elapsed() >= SLICE {
            thread::sleep(SLICE);
            self.slept_at = Instant::now();
        }
        self.check()
    }

    fn wait(&mut self) -> Result<(), ExportError> {
        let blocked = self.blocked_since.get_or_insert_with(Instant::now).elapsed();
        // Most commands hold a lane for microseconds.
        thread::sleep(blocked.min(SLICE));
        if blocked > BLOCKED_TIMEOUT { Err(ExportError::Blocked) } else { self.check() }
    }

    fn copy_bytes_max(&self) -> usize {
        let free = cgroup::own().and_then(|group| Some(group.limit()?.saturating_sub(group.held_bytes()?)));
        // All exports together leave half of the free memory to the clients.
        free.map_or(usize::MAX, |free| free as usize / (2 * EXPORTS_MAX))
    }
}
