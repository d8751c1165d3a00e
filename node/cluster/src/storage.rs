//! Persistence, which treats the disk as one more copy of the shard. The storage thread loads the files, and then
//! follows the log like a replica.
//!
//! In: the engine's log, and the replica core's [`DiskDuty`]. Out: files (`ringmaster-store`), and three inputs for the
//! core: `Loaded`, `Synced` and `DiskStopped`. No other thread blocks on the storage thread. A member without a disk
//! runs none of this.
//!
//! | file | job |
//! |---|---|
//! | `load` | loads the files into the engine at startup |
//! | `log_writer` | appends, syncs, schedules snapshots, and recovers from errors |
//! | `snapshot` | the thread that writes one snapshot |
//! | `tier` | the threads that move values out of memory and read them back |
//! | `throttle` | slows down background work |
//! | `report` | provides the data for the status, metrics and INFO |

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
use ringmaster_replica::{DiskDuty, HeldLog, History, Input, MemberCore, Mono};
use ringmaster_ring::{DISK_BOOTS_MAX, Seq, ShardId, StorageCause, StorageProblem, SyncMode};
pub use ringmaster_runtime::control_plane::StorageFacts;
use ringmaster_runtime::env::{Env, Quota, RealEnv, RealFiles};
use ringmaster_runtime::threads::idle;
use ringmaster_store::{Logs, Origin, StoreConfig, Volumes};
use tier::Tier;

use crate::control::Driver;
use crate::peer::Identity;
use crate::replication::{Appended, primary_history};

/// The maximum size of one log file.
const LOG_FILE_BYTES: u64 = 64 << 20;
/// How often the storage thread polls the log when no fsync is awaited.
const LOOK: Duration = Duration::from_millis(10);
/// The poll interval in an idle process, where the next record wakes the thread.
const IDLE_LOOK: Duration = Duration::from_millis(200);
/// How long an exiting process waits for its disk.
const CLOSE_LIMIT: Duration = Duration::from_secs(20);
/// How long an in-process restart waits for the disk. This is short, because the process answers no probes meanwhile,
/// and may hold the shard's last copy in memory.
const ANEW_LIMIT: Duration = Duration::from_secs(2);

/// Where and how a member keeps its data on a disk.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    pub directory: PathBuf,
    pub log_directory: PathBuf,
    /// `None` if the files may fill their file system.
    pub quota: Option<Arc<Quota>>,
    /// The log is compacted as on a volume of at most this size. The files may still grow beyond it.
    pub target_bytes: u64,
    pub sync: SyncMode,
    pub shard: ShardId,
    /// Set if the storage thread of an earlier generation is stuck in a system call, and may still change a file. No
    /// other thread may then touch the files.
    pub is_abandoned: Arc<AtomicBool>,
    /// How many bytes of data the disk tier may hold beyond the memory limit. `None` without a disk tier.
    pub tier_bytes: Option<u64>,
    /// The disk tier, once started. Like the engine, it survives an in-process restart.
    pub tier: OnceLock<Arc<Tier>>,
}

impl StorageConfig {
    /// Starts the engine's disk tier, if one is configured and not running yet. The caller must have locked the
    /// directory.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub fn start_tier(&self, engine: &Arc<Engine>, identity: &Identity) -> io::Result<()> {
        let Some(size_bytes) = self.tier_bytes.filter(|_| !engine.has_tier()) else { return Ok(()) };
        let files = Arc::new(self.files(&self.directory.join("tier")));
        let tier = Tier::start(engine, files, self.origin(identity), size_bytes)?;
        self.tier.get_or_init(|| tier);
        Ok(())
    }

    fn files(&self, directory: &std::path::Path) -> RealFiles {
        RealFiles::new(directory).with_quota(self.quota.clone())
    }

    fn origin(&self, identity: &Identity) -> Origin {
        let Identity { cluster, generation, member, boot, .. } = *identity;
        Origin { cluster, generation, shard: self.shard, member, boot }
    }

    /// Creates the report that the storage thread updates.
    pub fn report(&self, engine: Arc<Engine>) -> Arc<StorageReport> {
        let has_log_volume = !RealFiles::new(&self.directory).shares_volume_with(&RealFiles::new(&self.log_directory));
        let report = StorageReport::new(self.sync, has_log_volume, engine).with_target(self.target_bytes);
        Arc::new(report.with_tier(self.tier.get().cloned()))
    }
}

/// The storage threads' interface to the rest of the member.
trait Host: Send + Sync + 'static {
    fn engine(&self) -> &Engine;
    fn now(&self) -> Mono;
    fn wall_ms(&self) -> u64;
    /// The core's current requirements for the disk. `None` once nothing may be written any more.
    fn duty(&self) -> Option<DiskDuty>;
    /// The lineage and log history of the data. `None` during a full sync or while the data is being discarded.
    fn whole(&self) -> Option<(u64, HeldLog)>;
    /// The last record that no later primary will replace.
    fn committed(&self) -> Seq;
    /// Fetches the history of the shard's primary, if one answers in time.
    fn primary_history(&self) -> Option<History>;
    fn tell(&self, input: Input);
    /// Makes the log files of a lineage available for catching up replicas.
    fn offer(&self, logs: Option<(u64, Logs)>);
    /// Publishes the disk's progress, for throttling writers. `None` while the disk does not follow the log.
    fn note_appended(&self, appended: Option<Appended>);
    /// Makes the log writer run its next step immediately.
    fn wake(&self);
    /// Sleeps for `duration`, or until [`Host::wake`].
    fn pause(&self, span: Duration);
}

/// The storage thread, which owns a member's files.
pub struct Storage {
    host: Arc<RealHost>,
    thread: JoinHandle<()>,
    is_abandoned: Arc<AtomicBool>,
}

impl Storage {
    /// Starts the storage thread, which loads the files. After an in-process restart, `held` describes the engine's
    /// data, and nothing is loaded.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn start(
        config: &StorageConfig,
        driver: &Arc<Driver<RealEnv>>,
        identity: &Identity,
        runtime: tokio::runtime::Handle,
        held: Option<HeldLog>,
        report: Arc<StorageReport>,
    ) -> io::Result<Self> {
        let (main, log) = (config.files(&config.directory), config.files(&config.log_directory));
        let volumes = Volumes { main: Arc::new(main), log: Arc::new(log) };
        // On a small volume, full-size log files could rarely be deleted.
        let capacity_bytes = volumes.log.space().map_or(u64::MAX, |room| room.capacity_bytes).min(config.target_bytes);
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

    /// Stops the member's acknowledgements and replies, and then closes the files cleanly. Gives up on a stuck disk.
    pub fn close_for_good(self) {
        // Until `close` stores the final state, the storage thread has no duty and waits.
        let core = self.host.driver.fall_silent();
        self.close(core.as_ref().and_then(last_word), CLOSE_LIMIT);
    }

    /// Closes the files for an in-process restart, after all tasks have stopped. Gives up on a stuck disk.
    pub fn close_to_begin_anew(self) {
        self.close(self.host.driver.inspect(last_word).flatten(), ANEW_LIMIT);
        // Without a duty, the thread exits as soon as its current system call returns.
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

/// The core's disk duty and data state after it acknowledged its last write.
type LastWord = (DiskDuty, Option<(u64, HeldLog)>);

/// Returns `None` while the files are still loading, because there is nothing to close then.
fn last_word(core: &MemberCore) -> Option<LastWord> {
    Some((core.disk_duty().filter(|_| !core.is_loading())?, core.whole()))
}

struct RealHost {
    driver: Arc<Driver<RealEnv>>,
    identity: Identity,
    runtime: tokio::runtime::Handle,
    /// Once set, this is used instead of the core's state.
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

    fn whole(&self) -> Option<(u64, HeldLog)> {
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
