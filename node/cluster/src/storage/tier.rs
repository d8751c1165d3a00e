//! The threads of the disk tier. One moves values out of memory and rewrites segments; the others read for whoever needs a value.
//!
//! They live as long as the engine does, which may be through several generations of the ring. In: the engine's wishes, as a `ColdStore`. Out:
//! segments (`ringmaster-store`), and what [`Tier`] tells of them.

mod quick;
mod reads;

use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quick::QuickReads;
use reads::Reads;
use ringmaster_engine::{ColdStore, Engine, Fetch, TierConfig, UnixMs};
use ringmaster_ring::{StorageCause, StorageProblem};
use ringmaster_runtime::env::{RealFiles, wall_now_ms};
use ringmaster_runtime::memory::defrag;
use ringmaster_runtime::threads::idle;
use ringmaster_store::{Files, Origin, SegmentReader, Segments, StoreError};

use super::log_writer::check_room;
use super::report::problem;
use super::throttle::Throttle;

/// A smaller value would free less than twice of what its key keeps in memory.
const VALUE_BYTES_MIN: usize = 256;
/// A segment has this part of the tier's size, within these bounds.
const SEGMENT_DIVISOR: u64 = 32;
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 64 << 20;
/// How often the thread looks at the memory while nobody waits for it, and how soon it tries again after an error.
const LOOK: Duration = Duration::from_millis(10);
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// After a round that has found too little to move, the thread rests so many times as long as the search took.
const REST_FACTOR: u32 = 10;
/// How many steps of rewriting may follow one round. Together they read several times what a round writes.
const REWRITES_MAX: usize = 8;
/// A disk that takes longer for one write or read is told as slow, and writes of clients wait for it no more.
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// For how long a process that has lost a value goes on, so that the operator hears of it.
const LOST_TOLD_FOR: Duration = Duration::from_secs(30);

/// What is known of a member's tier. Any thread may ask, and none waits for the disk.
#[derive(Debug)]
pub struct Tier {
    engine: Weak<Engine>,
    reads: Arc<Reads>,
    /// None where the system has no such reads.
    quick: Option<QuickReads>,
    mover: OnceLock<Thread>,
    facts: Mutex<TierFacts>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct TierFacts {
    pub(super) file_bytes: u64,
    /// How many values have left memory, and how many errors the disk has returned.
    pub(super) values_written: u64,
    pub(super) errors: u64,
    /// Why no value leaves memory now.
    stopped: Option<StorageProblem>,
    /// The first value that could not be read, and when that was.
    lost: Option<(StorageProblem, Instant)>,
    /// Since when the thread that moves values has been waiting for the disk.
    writes_since: Option<Instant>,
}

/// What the engine holds. The threads end when it is dropped.
struct Handle(Arc<Tier>);

impl ColdStore for Handle {
    fn fetch(&self, fetch: Fetch) {
        match &self.0.quick {
            Some(quick) => quick.ask(fetch),
            None => self.0.reads.ask(fetch),
        }
    }

    fn hurry(&self) {
        self.0.mover.get().into_iter().for_each(Thread::unpark);
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.quick.iter().for_each(QuickReads::end);
        self.0.reads.end();
    }
}

impl Tier {
    /// Gives an engine a tier of this size in a directory of its own.
    ///
    /// # Errors
    /// The system gives no thread.
    pub(super) fn start(
        engine: &Arc<Engine>,
        files: Arc<RealFiles>,
        origin: Origin,
        size_bytes: u64,
    ) -> io::Result<Arc<Self>> {
        let (reads, mover, facts) = Default::default();
        let reader = SegmentReader::new(Arc::clone(&files) as Arc<dyn Files>, origin);
        let quick = QuickReads::new(Arc::clone(&files), reader.clone(), Arc::clone(&reads))
            .inspect_err(|error| tracing::info!(%error, "on this system a thread waits for each read of the tier"))
            .ok();
        let tier = Arc::new(Self { engine: Arc::downgrade(engine), reads, quick, mover, facts });
        let config = TierConfig { size_bytes, value_bytes_min: VALUE_BYTES_MIN };
        engine.attach_tier(config, Box::new(Handle(Arc::clone(&tier))));
        let own = Arc::clone(&tier);
        thread::Builder::new()
            .name("tier-ask".into())
            .spawn(move || own.quick.iter().for_each(QuickReads::begin_all))?;
        for number in 0..reads::THREADS {
            let (tier, reader) = (Arc::clone(&tier), reader.clone());
            let read = move || tier.reads.serve(number, &reader, |error| tier.note_loss(error));
            thread::Builder::new().name("tier-read".into()).spawn(read)?;
        }
        let segment_bytes = (size_bytes / SEGMENT_DIVISOR).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX) as u32;
        let mover = Mover {
            tier: Arc::clone(&tier),
            files,
            reader,
            segment_bytes,
            segments: None,
            rests_until: None,
            rewrites_from: Instant::now(),
        };
        let thread = thread::Builder::new().name("tier".into()).spawn(move || mover.run())?;
        tier.mover.get_or_init(|| thread.thread().clone());
        Ok(tier)
    }

    /// Takes in the values that are read for parked clients. One serving thread runs this beside its connections.
    pub(super) async fn finish_reads(&self) {
        if let Some(quick) = &self.quick {
            quick.finish_all().await;
        }
    }

    /// Has writes go on without a disk that hangs. To be called often.
    pub(super) fn watch(&self) {
        // The thread that moves values takes this lock before it says that the disk works again.
        let facts = self.facts.lock();
        if facts.writes_since.is_some_and(|since| since.elapsed() > SLOW_AFTER)
            && let Some(engine) = self.engine.upgrade()
        {
            engine.set_tier_stopped(true);
        }
    }

    /// Whether a value is lost that only the snapshot and the log can bring back, and that has been told for long enough.
    pub(super) fn needs_reload(&self) -> bool {
        self.facts.lock().lost.as_ref().is_some_and(|(_, at)| at.elapsed() > LOST_TOLD_FOR)
    }

    pub(super) fn problem(&self) -> Option<StorageProblem> {
        let TierFacts { lost, stopped, writes_since, .. } = self.facts();
        let waits_since = [writes_since, self.reads.oldest(), self.quick.as_ref().and_then(QuickReads::oldest)];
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
        self.reads.count() + self.quick.as_ref().map_or(0, QuickReads::count)
    }

    /// For how many of them no thread had to wait.
    pub(super) fn values_read_quickly(&self) -> u64 {
        self.quick.as_ref().map_or(0, QuickReads::count_in_time)
    }

    fn note_loss(&self, error: &StoreError) {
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
    /// The last round has found too little. No other begins before this time, unless a write waits for it.
    rests_until: Option<Instant>,
    /// After an error of a read no segment is written anew before this time, so that the error can pass.
    rewrites_from: Instant,
}

impl Mover {
    fn run(mut self) {
        while let Some(engine) = self.tier.engine.upgrade() {
            let outcome = self.step(&engine);
            self.publish(&engine, outcome.as_ref().err());
            drop(engine);
            // The entries of cold values are in this thread's heap.
            let pause = defrag::step();
            match outcome {
                Ok(true) => idle::note_activity(),
                Ok(false) if pause.is_none() && idle::is_idle() => thread::park_timeout(super::IDLE_LOOK),
                Ok(false) => thread::park_timeout(pause.map_or(LOOK, |pause| pause.min(LOOK))),
                Err(_) => thread::sleep(AGAIN_AFTER),
            }
        }
    }

    /// Does what is due. Says whether the next step should follow at once.
    fn step(&mut self, engine: &Engine) -> Result<bool, StoreError> {
        let Self { tier, files, rests_until, rewrites_from, .. } = self;
        let segments = match &mut self.segments {
            Some(segments) => segments,
            none => none.insert(on_disk(tier, || Segments::begin(self.reader.clone(), self.segment_bytes))?),
        };
        on_disk(tier, || segments.remove_unused())?;
        let (bytes, began) = (engine.bytes_to_cool(), Instant::now());
        let is_resting = rests_until.is_some_and(|until| began < until) && !engine.awaits_round();
        let mut cooled = Ok(0);
        if bytes == 0 {
            engine.end_round(false);
        } else if !is_resting {
            // The log and a snapshot have the first claims to the room that is left, and rewriting has the next.
            cooled = check_room(&**files, 4, "the tier").and_then(|()| {
                let mut leisure = Throttle::begin();
                let choice = engine.choose_leaving(bytes, UnixMs(wall_now_ms()), || {
                    if !engine.needs_round_soon() {
                        leisure.rest_if_due();
                    }
                });
                *rests_until = choice.is_short.then(|| Instant::now() + began.elapsed() * REST_FACTOR);
                let cooled = on_disk(tier, || segments.cool(engine, &choice.values))?;
                engine.end_round(choice.is_short);
                tier.facts.lock().values_written += cooled as u64;
                Ok(cooled)
            });
        }
        // Also after an error: it may make the room that is missing.
        let mut rewrites = 0;
        while rewrites < REWRITES_MAX && Instant::now() >= *rewrites_from && segments.wants_rewrite() {
            check_room(&**files, 3, "the tier")?;
            let rewritten = on_disk(tier, || segments.rewrite_some(engine));
            if let Some(error) = segments.take_loss() {
                tier.note_loss(&error);
            }
            // The disk may well take writes, and the bytes may be those of a dead value: then nothing is lost.
            if let Some(error) = segments.take_read_error() {
                tier.facts.lock().errors += 1;
                tracing::warn!(%error, "the live values of a segment are copied one by one");
                *rewrites_from = Instant::now() + AGAIN_AFTER;
            }
            if !rewritten? {
                break;
            }
            rewrites += 1;
        }
        Ok(cooled? > 0 && rests_until.is_none() || rewrites > 0)
    }

    fn publish(&self, engine: &Engine, error: Option<&StoreError>) {
        let mut facts = self.tier.facts.lock();
        let was_stopped = std::mem::replace(&mut facts.stopped, error.map(problem)).is_some();
        facts.errors += u64::from(error.is_some());
        facts.file_bytes = self.segments.as_ref().map_or(0, Segments::file_bytes);
        engine.set_tier_stopped(error.is_some());
        drop(facts);
        match error {
            Some(error) if !was_stopped => tracing::error!(%error, "no more values move to the tier"),
            None if was_stopped => tracing::info!("the tier goes on"),
            Some(_) | None => {}
        }
    }
}

/// Notes for how long `work` waits for the disk.
fn on_disk<T>(tier: &Tier, work: impl FnOnce() -> T) -> T {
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
    fn an_error_of_a_read_pauses_the_rewriting_and_nothing_else() {
        let (engine, disk) = (Arc::new(Engine::new(EngineConfig::default())), MemoryDisk::new(0));
        let run = |line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let ctx = Ctx { now: UnixMs(1), db: Database::ZERO, touches: true, permit: &|_| true, fetches: None };
            engine.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut ReplyBuf::default());
        };
        let (reads, mover, facts) = Default::default();
        let tier = Arc::new(Tier { engine: Arc::downgrade(&engine), reads, quick: None, mover, facts });
        engine
            .attach_tier(TierConfig { size_bytes: u64::MAX, value_bytes_min: 0 }, Box::new(Handle(Arc::clone(&tier))));
        let (cluster, generation, files) = (ClusterUuid(1), Generation(1), disk.volumes().main);
        let origin = Origin { cluster, generation, shard: ShardId(0), member: MemberId(1), boot: BootId(1) };
        let (reader, segment_bytes) = (SegmentReader::new(Arc::clone(&files), origin), 64 << 10);
        let mut segments = Segments::begin(reader.clone(), segment_bytes).unwrap();
        run("SET live value");
        run("SETRANGE dead 100000 end");
        assert_eq!(segments.cool(&engine, &engine.choose_leaving(usize::MAX, UnixMs(1), || {}).values).unwrap(), 2);
        run("DEL dead");
        let (segments, began) = (Some(segments), Instant::now());
        let mut mover = Mover { tier, files, reader, segment_bytes, segments, rests_until: None, rewrites_from: began };

        disk.fail_after(0, Fault::Error(io::ErrorKind::Other, u64::MAX));
        assert!(!mover.step(&engine).unwrap());
        assert!(mover.rewrites_from >= began + AGAIN_AFTER);
        assert_eq!((mover.tier.facts().errors, mover.tier.problem()), (1, None));

        disk.restart();
        mover.rewrites_from = began;
        while mover.step(&engine).unwrap() {}
        assert!(mover.tier.problem().is_none() && !disk.files().contains_key("tier-0000000001"));
    }
}
