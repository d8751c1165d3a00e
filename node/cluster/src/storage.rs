//! The disk as one more copy of the shard. A thread of its own loads the files, and then follows the log as a replica does.
//!
//! In: the engine's log, and the [`DiskDuty`] that the replica core names. Out: files (`ringmaster-store`), and three inputs of the core: `Loaded`,
//! `Synced` and `DiskStopped`. No other thread waits for this one, and a member without a disk has none of this.
//!
//! | file | job |
//! |---|---|
//! | `load` | from the files to the engine, at the start |
//! | `keeper` | appends, syncs, decides on snapshots, and goes on after errors |
//! | `snapshot` | the thread that writes one snapshot |
//! | `tier` | the threads that move values out of memory and read them back |
//! | `leisure` | the pace of work that nobody waits for |
//! | `report` | what the status, the metrics and INFO say |

mod load;
mod log_writer;
mod report;
mod snapshot;
#[cfg(test)]
mod tests;
mod throttle;
mod tier;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use log_writer::LogWriter;
use parking_lot::Mutex;
pub use report::StorageReport;
use ringmaster_engine::Engine;
use ringmaster_replica::{DiskDuty, Held, History, Input, MemberCore, Mono};
use ringmaster_ring::{DISK_BOOTS_MAX, Seq, ShardId, StorageCause, StorageProblem, SyncMode};
pub use ringmaster_runtime::control_plane::StorageFacts;
use ringmaster_runtime::env::{Env, Quota, RealEnv, RealFiles};
use ringmaster_runtime::threads::idle;
use ringmaster_store::{Logs, Origin, StoreConfig, Volumes};
use tier::Tier;

use crate::control::Driver;
use crate::peer::Identity;
use crate::replication::{Appended, primary_history};

/// The size of one file of the log, at most.
const LOG_FILE_BYTES: u64 = 64 << 20;
/// How often the thread looks at the log while nobody waits for it.
const LOOK: Duration = Duration::from_millis(10);
/// The same in an idle process, where the next record wakes the thread.
const IDLE_LOOK: Duration = Duration::from_millis(200);
/// How long a process that ends waits for its disk.
const CLOSE_LIMIT: Duration = Duration::from_secs(20);
/// The same for one that begins anew. It answers no probe meanwhile, and its memory may hold the shard's last copy.
const ANEW_LIMIT: Duration = Duration::from_secs(2);

/// Where and how a member keeps its data on a disk.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    pub directory: PathBuf,
    pub log_directory: PathBuf,
    /// None where the files may fill their file system.
    pub quota: Option<Arc<Quota>>,
    /// The log is compacted as on a volume of at most this size. The files may still grow beyond it.
    pub target_bytes: u64,
    pub sync: SyncMode,
    pub shard: ShardId,
    /// The thread of an earlier generation is stuck in a call, and may yet change a file. No other thread of this process touches them.
    pub is_abandoned: Arc<AtomicBool>,
    /// By how much the data may exceed the memory. None without a disk tier.
    pub tier_bytes: Option<u64>,
    /// The tier once it has begun. It stays with the engine when the process begins anew.
    pub tier: OnceLock<Arc<Tier>>,
}

impl StorageConfig {
    /// Gives the engine its tier, if it is to have one and has none. The caller has locked the directory.
    ///
    /// # Errors
    /// The system gives no thread.
    pub fn start_tier(&self, engine: &Arc<Engine>, identity: &Identity) -> io::Result<()> {
        let Some(size_bytes) = self.tier_bytes.filter(|_| !engine.has_tier()) else { return Ok(()) };
        let files = Arc::new(self.files(&self.directory.join("tier")));
        let tier = Tier::start(engine, files, self.origin(identity), size_bytes)?;
        self.tier.get_or_init(|| tier);
        Ok(())
    }

    fn files(&self, directory: &std::path::Path) -> RealFiles {
        RealFiles::new(directory).within(self.quota.clone())
    }

    fn origin(&self, identity: &Identity) -> Origin {
        let Identity { cluster, generation, member, boot, .. } = *identity;
        Origin { cluster, generation, shard: self.shard, member, boot }
    }

    /// Where the thread will say what it does.
    pub fn report(&self, engine: Arc<Engine>) -> Arc<StorageReport> {
        let has_log_volume = !RealFiles::new(&self.directory).shares_volume_with(&RealFiles::new(&self.log_directory));
        let report = StorageReport::new(self.sync, has_log_volume, engine).with_target(self.target_bytes);
        Arc::new(report.with_tier(self.tier.get().cloned()))
    }
}

/// The rest of the member, as the threads of this module see it.
trait Host: Send + Sync + 'static {
    fn engine(&self) -> &Engine;
    fn now(&self) -> Mono;
    fn wall_ms(&self) -> u64;
    /// None once nothing may be written any more.
    fn duty(&self) -> Option<DiskDuty>;
    /// As [`MemberCore::whole`].
    fn whole(&self) -> Option<(u64, Held)>;
    /// The last record that no later primary will replace.
    fn committed(&self) -> Seq;
    /// The history of the process that serves the shard, if one does so soon.
    fn primary_history(&self) -> Option<History>;
    fn tell(&self, input: Input);
    /// Offers the durable records of a lineage to replicas.
    fn offer(&self, logs: Option<(u64, Logs)>);
    /// Tells those who write to the log how far the disk has come. None while it does not follow.
    fn note_appended(&self, appended: Option<Appended>);
    /// Has the log writer take its next step at once.
    fn wake(&self);
    /// Waits for so long, or until [`Host::wake`].
    fn pause(&self, span: Duration);
}

/// The thread that has a member's files.
pub struct Storage {
    host: Arc<RealHost>,
    thread: JoinHandle<()>,
    is_abandoned: Arc<AtomicBool>,
}

impl Storage {
    /// Begins to load the files. A process that has begun anew says what its engine holds, and loads nothing.
    ///
    /// # Errors
    /// The system gives no thread.
    pub fn start(
        config: &StorageConfig,
        driver: &Arc<Driver<RealEnv>>,
        identity: &Identity,
        runtime: tokio::runtime::Handle,
        held: Option<Held>,
        report: Arc<StorageReport>,
    ) -> io::Result<Self> {
        let (main, log) = (config.files(&config.directory), config.files(&config.log_directory));
        let volumes = Volumes { main: Arc::new(main), log: Arc::new(log) };
        // On a small volume, files of the full size could hardly ever be dropped.
        let capacity_bytes = volumes.log.room().map_or(u64::MAX, |room| room.capacity_bytes).min(config.target_bytes);
        let store = StoreConfig {
            volumes,
            origin: config.origin(identity),
            log_file_bytes: (capacity_bytes / 32).clamp(1 << 20, LOG_FILE_BYTES),
            boots_max: DISK_BOOTS_MAX,
        };
        let host = Arc::new(RealHost {
            driver: Arc::clone(driver),
            identity: identity.clone(),
            runtime,
            last_word: Mutex::default(),
            closes: AtomicBool::new(false),
        });
        let woken = Arc::downgrade(driver);
        driver.on_disk_duty(Box::new(move || woken.upgrade().iter().for_each(|driver| driver.disk_link().wake())));
        let link = Arc::clone(driver.disk_link());
        driver.engine().log().on_append(Box::new(move |_| link.note_records()));
        let (of_thread, is_abandoned) = (Arc::clone(&host), config.is_abandoned.load(Ordering::Acquire));
        let thread = thread::Builder::new().name("storage".into()).spawn(move || {
            of_thread.driver.disk_link().attach();
            let host = Arc::clone(&of_thread) as Arc<dyn Host>;
            if is_abandoned {
                let message = "a call to the disk has not returned".to_owned();
                load::go_without(&*host, &report, StorageProblem { cause: StorageCause::Failing, message }, held);
            } else if let Some(keeper) = load::load(host, store, report, held) {
                of_thread.keep(keeper);
            }
        })?;
        Ok(Self { host, thread, is_abandoned: Arc::clone(&config.is_abandoned) })
    }

    /// Ends the member's part in its shard, and then closes the files in good order. Does not wait for a disk that is stuck.
    pub fn close_for_good(self) {
        // Until the last word is there the thread has no duty, and waits.
        let core = self.host.driver.fall_silent();
        self.close(core.as_ref().and_then(last_word), CLOSE_LIMIT);
    }

    /// Closes the files of a process that begins anew, whose tasks have all ended. Does not wait for a disk that is stuck either.
    pub fn close_to_begin_anew(self) {
        self.close(self.host.driver.inspect(last_word).flatten(), ANEW_LIMIT);
        // Without a duty the thread ends as soon as its present call returns.
        if !self.ends_within(ANEW_LIMIT) {
            self.is_abandoned.store(true, Ordering::Release);
        }
    }

    fn close(&self, last_word: Option<LastWord>, limit: Duration) {
        *self.host.last_word.lock() = Some(last_word);
        self.host.closes.store(true, Ordering::Release);
        self.host.wake();
        if !self.ends_within(limit) {
            tracing::warn!("the disk is too slow to be closed in good order");
        }
        *self.host.last_word.lock() = Some(None);
    }

    fn ends_within(&self, limit: Duration) -> bool {
        let began = Instant::now();
        while !self.thread.is_finished() && began.elapsed() < limit {
            thread::sleep(LOOK / 5);
        }
        self.thread.is_finished()
    }
}

/// What the core said when it had acknowledged its last write.
type LastWord = (DiskDuty, Option<(u64, Held)>);

/// None while the files are loaded: there is nothing to close then.
fn last_word(core: &MemberCore) -> Option<LastWord> {
    Some((core.disk_duty().filter(|_| !core.is_loading())?, core.whole()))
}

struct RealHost {
    driver: Arc<Driver<RealEnv>>,
    identity: Identity,
    runtime: tokio::runtime::Handle,
    /// Once it is set, it counts in place of the core.
    last_word: Mutex<Option<Option<LastWord>>>,
    closes: AtomicBool,
}

impl RealHost {
    fn keep(&self, mut keeper: LogWriter) {
        let link = self.driver.disk_link();
        while !self.closes.load(Ordering::Acquire) {
            let idle_at = idle::is_idle().then(|| self.engine().log().end().seq);
            let awaited_after = keeper.step().or(idle_at);
            link.await_records(awaited_after.is_some());
            if awaited_after.is_none_or(|after| self.engine().log().end().seq == after) {
                thread::park_timeout(if idle_at.is_some() { IDLE_LOOK } else { LOOK });
            }
            link.await_records(false);
        }
        let end = self.engine().log().end().seq;
        while keeper.close(end).is_continue() {
            thread::park_timeout(LOOK);
        }
    }
}

impl Host for RealHost {
    fn engine(&self) -> &Engine {
        self.driver.engine()
    }

    fn now(&self) -> Mono {
        self.driver.env().now()
    }

    fn wall_ms(&self) -> u64 {
        self.driver.env().wall_ms()
    }

    fn duty(&self) -> Option<DiskDuty> {
        let last_word = self.last_word.lock().clone();
        last_word.map_or_else(|| self.driver.disk_duty(), |word| Some(word?.0))
    }

    fn whole(&self) -> Option<(u64, Held)> {
        let last_word = self.last_word.lock().clone();
        last_word.map_or_else(|| self.driver.inspect(MemberCore::whole).flatten(), |word| word?.1)
    }

    fn committed(&self) -> Seq {
        self.driver.gate().committed().max(self.driver.gate().replica_mark())
    }

    fn primary_history(&self) -> Option<History> {
        let (driver, identity) = (Arc::clone(&self.driver), self.identity.clone());
        let (tell, told) = std::sync::mpsc::channel();
        self.runtime.spawn(async move { drop(tell.send(primary_history(&driver, &identity).await)) });
        told.recv().ok().flatten()
    }

    fn tell(&self, input: Input) {
        self.driver.tell_log_end();
        self.driver.handle(input);
    }

    fn offer(&self, logs: Option<(u64, Logs)>) {
        self.driver.disk_link().offer(logs);
    }

    fn note_appended(&self, appended: Option<Appended>) {
        self.driver.disk_link().note_appended(appended);
    }

    fn pause(&self, span: Duration) {
        thread::park_timeout(span);
    }

    fn wake(&self) {
        self.driver.disk_link().wake();
    }
}
