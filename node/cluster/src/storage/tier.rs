//! The disk tier's threads. One moves values out of memory and compacts the tier's files (*segments*), and the others
//! read values back on demand.
//!
//! They live as long as the engine, even across in-process restarts. In: the engine's requests, through `ColdStore`.
//! Out: segment files (`ringmaster-store`), and the state that [`Tier`] reports.

mod async_reads;
mod reads;

use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use async_reads::AsyncReads;
use parking_lot::Mutex;
use reads::Reads;
use ringmaster_engine::{ColdStore, Engine, Fetch, TierConfig, UnixMs};
use ringmaster_ring::{StorageCause, StorageProblem};
use ringmaster_runtime::env::{RealFiles, wall_now_ms};
use ringmaster_runtime::memory::defrag;
use ringmaster_runtime::threads::idle;
use ringmaster_store::{Files, Origin, SegmentReader, Segments, StoreError};

use super::log_writer::check_space;
use super::report::problem;
use super::throttle::Throttle;

/// Moving a smaller value would free less than twice the memory that its key still needs.
const VALUE_BYTES_MIN: usize = 256;
/// A segment file's size is 1/N of the tier's size, within the bounds below.
const SEGMENT_DIVISOR: u64 = 32;
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 64 << 20;
/// How often the mover thread checks memory usage, unless it is woken earlier.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// After a pass that found too few values to move to disk, the thread sleeps for this multiple of the search time.
const BACKOFF_FACTOR: u32 = 10;
/// How many compaction steps may follow one pass of moving values to disk. Together they read several times as much as
/// such a pass writes.
const REWRITES_MAX: usize = 8;
/// If one write or read takes longer than this, the disk is reported as slow, and client writes stop waiting for it.
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// How long a process keeps running after it has lost a value, so that the operator sees the problem.
const RELOAD_DELAY: Duration = Duration::from_secs(30);

/// The state of a member's disk tier. Any thread may read it without blocking on the disk.
#[derive(Debug)]
pub struct Tier {
    engine: Weak<Engine>,
    reads: Arc<Reads>,
    /// `None` if the system does not support asynchronous reads.
    async_reads: Option<AsyncReads>,
    mover: OnceLock<Thread>,
    facts: Mutex<TierFacts>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct TierFacts {
    pub(super) file_bytes: u64,
    /// How many values have left memory, and how many errors the disk has returned.
    pub(super) values_written: u64,
    pub(super) errors: u64,
    /// The problem that currently keeps values from moving to the disk.
    stopped: Option<StorageProblem>,
    /// The first value that could not be read, and when that was.
    lost: Option<(StorageProblem, Instant)>,
    /// Since when the mover thread has been waiting for the disk.
    writes_since: Option<Instant>,
}

/// The engine's handle to the tier. Dropping it stops the threads.
struct Handle(Arc<Tier>);

impl ColdStore for Handle {
    fn fetch(&self, fetch: Fetch) {
        match &self.0.async_reads {
            Some(async_reads) => async_reads.enqueue(fetch),
            None => self.0.reads.enqueue(fetch),
        }
    }

    fn request_offload(&self) {
        self.0.mover.get().into_iter().for_each(Thread::unpark);
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.async_reads.iter().for_each(AsyncReads::stop);
        self.0.reads.stop();
    }
}

impl Tier {
    /// Starts a tier of `size_bytes` for the engine, in a directory of its own.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub(super) fn start(
        engine: &Arc<Engine>,
        files: Arc<RealFiles>,
        origin: Origin,
        size_bytes: u64,
    ) -> io::Result<Arc<Self>> {
        let (reads, mover, facts) = Default::default();
        let reader = SegmentReader::new(Arc::clone(&files) as Arc<dyn Files>, origin);
        let async_reads = AsyncReads::new(Arc::clone(&files), reader.clone(), Arc::clone(&reads))
            .inspect_err(|error| tracing::info!(%error, "on this system a thread waits for each read of the tier"))
            .ok();
        let tier = Arc::new(Self { engine: Arc::downgrade(engine), reads, async_reads, mover, facts });
        let config = TierConfig { size_bytes, value_bytes_min: VALUE_BYTES_MIN };
        engine.tier.attach(config, Box::new(Handle(Arc::clone(&tier))));
        let own = Arc::clone(&tier);
        thread::Builder::new()
            .name("tier-ask".into())
            .spawn(move || own.async_reads.iter().for_each(AsyncReads::run_submitter))?;
        for number in 0..reads::THREADS {
            let tier = Arc::clone(&tier);
            let reader = reader.clone();
            let read = move || tier.reads.serve(number, &reader, |error| tier.record_loss(error));
            thread::Builder::new().name("tier-read".into()).spawn(read)?;
        }
        let segment_bytes = (size_bytes / SEGMENT_DIVISOR).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX) as u32;
        let mover = Mover {
            tier: Arc::clone(&tier),
            files,
            reader,
            segment_bytes,
            segments: None,
            backoff_until: None,
            rewrites_from: Instant::now(),
        };
        let thread = thread::Builder::new().name("tier".into()).spawn(move || mover.run())?;
        tier.mover.get_or_init(|| thread.thread().clone());
        Ok(tier)
    }

    /// Completes the asynchronous reads that blocked clients wait for. One serving thread runs this alongside its
    /// connections.
    pub(super) async fn finish_reads(&self) {
        if let Some(async_reads) = &self.async_reads {
            async_reads.run_completions().await;
        }
    }

    /// Marks the tier as stopped if the disk hangs, so that client writes stop waiting for it. Call this often.
    pub(super) fn watch(&self) {
        // Hold this lock throughout, because the mover thread takes it before it marks the tier as working again.
        let facts = self.facts.lock();
        if facts.writes_since.is_some_and(|since| since.elapsed() > SLOW_AFTER)
            && let Some(engine) = self.engine.upgrade()
        {
            engine.tier.set_stopped(true);
        }
    }

    /// Whether a value was lost more than [`RELOAD_DELAY`] ago. Only reloading the snapshot and the log can restore it.
    pub(super) fn needs_reload(&self) -> bool {
        self.facts.lock().lost.as_ref().is_some_and(|(_, at)| at.elapsed() > RELOAD_DELAY)
    }

    pub(super) fn problem(&self) -> Option<StorageProblem> {
        let TierFacts { lost, stopped, writes_since, .. } = self.facts();
        let waits_since = [writes_since, self.reads.oldest(), self.async_reads.as_ref().and_then(AsyncReads::oldest)];
        let is_slow = waits_since.into_iter().flatten().any(|since| since.elapsed() > SLOW_AFTER);
        let slow = is_slow.then(|| StorageProblem {
            cause: StorageCause::Slow,
            message: format!("the tier has been waiting for the disk for more than {} s", SLOW_AFTER.as_secs()),
        });
        lost.map(|(problem, _)| problem).or(stopped).or(slow)
    }

    pub(super) fn facts(&self) -> TierFacts {
        self.facts.lock().clone()
    }

    /// How many values were read.
    pub(super) fn values_read(&self) -> u64 {
        self.reads.count() + self.async_reads.as_ref().map_or(0, AsyncReads::count)
    }

    /// How many values were read without blocking a thread.
    pub(super) fn values_read_async(&self) -> u64 {
        self.async_reads.as_ref().map_or(0, AsyncReads::count_in_time)
    }

    fn record_loss(&self, error: &StoreError) {
        let cause = if error.io_kind().is_some() { StorageCause::Failing } else { StorageCause::Damaged };
        let mut facts = self.facts.lock();
        facts.errors += 1;
        if facts.lost.is_none() {
            facts.lost = Some((StorageProblem { cause, message: error.to_string() }, Instant::now()));
            drop(facts);
            tracing::error!(%error, "a value cannot be read from the tier");
        }
    }
}

/// The thread that moves values out of memory.
struct Mover {
    tier: Arc<Tier>,
    files: Arc<dyn Files>,
    reader: SegmentReader,
    segment_bytes: u32,
    /// None until the segments of earlier processes are removed.
    segments: Option<Segments>,
    /// Set if the last pass found too few values to move to disk. No new pass starts before this time, unless a client
    /// write is waiting for one.
    backoff_until: Option<Instant>,
    /// After a read error, no segment is compacted before this time, in case the error is transient.
    rewrites_from: Instant,
}

impl Mover {
    fn run(mut self) {
        while let Some(engine) = self.tier.engine.upgrade() {
            let outcome = self.step(&engine);
            self.publish(&engine, outcome.as_ref().err());
            drop(engine);
            // The entries that stand in for values on disk were allocated in this thread's heap, so this thread must
            // defragment it.
            let pause = defrag::step();
            match outcome {
                Ok(true) => idle::record_activity(),
                Ok(false) if pause.is_none() && idle::is_idle() => thread::park_timeout(super::IDLE_POLL_INTERVAL),
                Ok(false) => thread::park_timeout(pause.map_or(POLL_INTERVAL, |pause| pause.min(POLL_INTERVAL))),
                Err(_) => thread::sleep(RETRY_DELAY),
            }
        }
    }

    /// Does the work that is due. Returns whether the next step should follow immediately.
    fn step(&mut self, engine: &Engine) -> Result<bool, StoreError> {
        let Self { tier, files, backoff_until, rewrites_from, .. } = self;
        let segments = match &mut self.segments {
            Some(segments) => segments,
            none => none.insert(timed(tier, || Segments::begin(self.reader.clone(), self.segment_bytes))?),
        };
        timed(tier, || segments.remove_unused())?;
        let bytes = engine.memory_use().bytes_to_offload();
        let began = Instant::now();
        let is_backing_off = backoff_until.is_some_and(|until| began < until) && !engine.must_wait_for_round();
        let mut offloaded = Ok(0);
        if bytes == 0 {
            engine.end_round(false);
        } else if !is_backing_off {
            // The remaining space goes to the log and snapshots first, then to compaction, and only then to new values.
            offloaded = check_space(&**files, 4, "the tier").and_then(|()| {
                let mut throttle = Throttle::begin();
                let choice = engine.choose_outgoing(bytes, UnixMs(wall_now_ms()), || {
                    if !engine.memory_use().needs_round_soon() {
                        throttle.sleep_if_due();
                    }
                });
                *backoff_until = choice.is_short.then(|| Instant::now() + began.elapsed() * BACKOFF_FACTOR);
                let offloaded = timed(tier, || segments.make_cold(engine, &choice.values))?;
                engine.end_round(choice.is_short);
                tier.facts.lock().values_written += offloaded as u64;
                Ok(offloaded)
            });
        }
        // Compact even after an error, because that may free the missing space.
        let mut rewrites = 0;
        while rewrites < REWRITES_MAX && Instant::now() >= *rewrites_from && segments.wants_rewrite() {
            check_space(&**files, 3, "the tier")?;
            let rewritten = timed(tier, || segments.rewrite_some(engine));
            if let Some(error) = segments.take_loss() {
                tier.record_loss(&error);
            }
            // A read error here does not stop the tier: writes may still work, and the unreadable bytes may belong to a
            // deleted value.
            if let Some(error) = segments.take_read_error() {
                tier.facts.lock().errors += 1;
                tracing::warn!(%error, "the live values of a segment are copied one by one");
                *rewrites_from = Instant::now() + RETRY_DELAY;
            }
            if !rewritten? {
                break;
            }
            rewrites += 1;
        }
        Ok(offloaded? > 0 && backoff_until.is_none() || rewrites > 0)
    }

    fn publish(&self, engine: &Engine, error: Option<&StoreError>) {
        let mut facts = self.tier.facts.lock();
        let was_stopped = std::mem::replace(&mut facts.stopped, error.map(problem)).is_some();
        facts.errors += u64::from(error.is_some());
        facts.file_bytes = self.segments.as_ref().map_or(0, Segments::file_bytes);
        engine.tier.set_stopped(error.is_some());
        drop(facts);
        match error {
            Some(error) if !was_stopped => tracing::error!(%error, "no more values move to the tier"),
            None if was_stopped => tracing::info!("the tier goes on"),
            Some(_) | None => {}
        }
    }
}

/// Runs `work`, and records its start time so that a hanging disk can be detected.
fn timed<T>(tier: &Tier, work: impl FnOnce() -> T) -> T {
    tier.facts.lock().writes_since = Some(Instant::now());
    let outcome = work();
    tier.facts.lock().writes_since = None;
    outcome
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::{Ctx, EngineConfig, ReplyBuf, lookup};
    use ringmaster_ring::{BootId, ClusterUuid, Database, Generation, MemberId, ShardId};
    use ringmaster_store::{Fault, MemoryDisk};

    use super::*;

    #[test]
    fn a_read_error_pauses_only_the_compaction() {
        let engine = Arc::new(Engine::new(EngineConfig::default()));
        let disk = MemoryDisk::new(0);
        let run = |line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
            engine.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut ReplyBuf::default());
        };
        let (reads, mover, facts) = Default::default();
        let tier = Arc::new(Tier { engine: Arc::downgrade(&engine), reads, async_reads: None, mover, facts });
        engine
            .tier
            .attach(TierConfig { size_bytes: u64::MAX, value_bytes_min: 0 }, Box::new(Handle(Arc::clone(&tier))));
        let cluster = ClusterUuid(1);
        let generation = Generation(1);
        let files = disk.volumes().main;
        let origin = Origin { cluster, generation, shard: ShardId(0), member: MemberId(1), boot: BootId(1) };
        let reader = SegmentReader::new(Arc::clone(&files), origin);
        let segment_bytes = 64 << 10;
        let mut segments = Segments::begin(reader.clone(), segment_bytes).unwrap();
        run("SET live value");
        run("SETRANGE dead 100000 end");
        assert_eq!(
            segments.make_cold(&engine, &engine.choose_outgoing(usize::MAX, UnixMs(1), || {}).values).unwrap(),
            2
        );
        run("DEL dead");
        let segments = Some(segments);
        let began = Instant::now();
        let mut mover =
            Mover { tier, files, reader, segment_bytes, segments, backoff_until: None, rewrites_from: began };

        disk.fail_after(0, Fault::Error(io::ErrorKind::Other, u64::MAX));
        assert!(!mover.step(&engine).unwrap());
        assert!(mover.rewrites_from >= began + RETRY_DELAY);
        assert_eq!((mover.tier.facts().errors, mover.tier.problem()), (1, None));

        disk.restart();
        mover.rewrites_from = began;
        while mover.step(&engine).unwrap() {}
        assert!(mover.tier.problem().is_none() && !disk.files().contains_key("tier-0000000001"));
    }
}
