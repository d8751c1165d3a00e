//! Persistence, which treats the disk as one more copy of the shard. The storage thread loads the files, and then
//! follows the log like a replica.
//!
//! In: the engine's log, and the replica core's [`DiskDuty`]. Out: files (`ringmaster-store`), and four inputs for the
//! core: `Loaded`, `Synced`, `DiskStopped` and `DiskFellBehind`. No other thread blocks on the storage thread. A member
//! without a disk runs none of this.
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
use ringmaster_runtime::control_plane::Persistence;
pub use ringmaster_runtime::control_plane::StorageFacts;
use ringmaster_runtime::env::{Env, Quota, RealEnv, RealFiles};
use ringmaster_runtime::threads::idle;
use ringmaster_store::{Logs, Origin, StoreConfig, Volumes};
use tier::Tier;

use crate::control::Driver;
use crate::peer::Identity;
use crate::replication::{DiskProgress, primary_history};

/// The maximum size of one log file.
const LOG_FILE_BYTES: u64 = 64 << 20;
/// How often the storage thread polls the log when no fsync is awaited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The poll interval in an idle process, where the next record wakes the thread.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long an exiting process waits for its disk.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long an in-process restart waits for the disk. This is short, because the process answers no probes meanwhile,
/// and may hold the shard's last copy in memory.
const RESTART_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// Set if the storage thread from before an in-process restart is stuck in a system call, and may still change a
    /// file. No other thread may then touch the files.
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
        let Some(size_bytes) = self.tier_bytes.filter(|_| !engine.tier.is_attached()) else { return Ok(()) };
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
    /// The data's `lineage` counter, which changes whenever the data is discarded, and its log history. `None` during a
    /// full sync or while the data is being discarded.
    fn complete_data(&self) -> Option<(u64, HeldLog)>;
    /// The last record that no later primary will replace.
    fn committed(&self) -> Seq;
    /// Asks the shard's primary where each epoch began in its log. `None` if no primary answers in time.
    fn primary_history(&self) -> Option<History>;
    fn send_input(&self, input: Input);
    /// Offers the log files' durable records to replicas that catch up. The number is their data's `lineage` counter.
    fn offer(&self, logs: Option<(u64, Logs)>);
    /// Publishes the disk's progress, for throttling writers. `None` while the disk does not follow the log.
    fn set_progress(&self, appended: Option<DiskProgress>);
    /// Makes the log writer run its next step immediately.
    fn wake(&self);
    /// Sleeps for `duration`, or until [`Host::wake`].
    fn pause(&self, duration: Duration);
}

/// The storage thread, which owns a member's files.
pub struct Storage {
    host: Arc<RealHost>,
    thread: JoinHandle<()>,
    report: Arc<StorageReport>,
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
        let main = config.files(&config.directory);
        let log = config.files(&config.log_directory);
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
            final_state: Mutex::default(),
            is_closing: AtomicBool::new(false),
        });
        let woken = Arc::downgrade(driver);
        driver.on_disk_duty(Box::new(move || woken.upgrade().iter().for_each(|driver| driver.disk_link().wake())));
        let link = Arc::clone(driver.disk_link());
        driver.engine().log().on_append(Box::new(move |_| link.notify_append()));
        let thread_host = Arc::clone(&host);
        let is_abandoned = config.is_abandoned.load(Ordering::Acquire);
        let kept_report = Arc::clone(&report);
        let thread = thread::Builder::new().name("storage".into()).spawn(move || {
            thread_host.driver.disk_link().attach();
            let host = Arc::clone(&thread_host) as Arc<dyn Host>;
            if is_abandoned {
                let message = "a call to the disk has not returned".to_owned();
                load::run_without_disk(&*host, &report, StorageProblem { cause: StorageCause::Failing, message }, held);
            } else if let Some(writer) = load::load(host, store, report, held) {
                thread_host.run(writer);
            }
        })?;
        Ok(Self { host, thread, report: kept_report, is_abandoned: Arc::clone(&config.is_abandoned) })
    }

    /// Stops the member's acknowledgements and replies, and then closes the files cleanly. Gives up on a stuck disk.
    /// Returns whether the disk has every write.
    #[must_use]
    pub fn close_for_exit(self) -> bool {
        // Until `close` stores the final state, `Host::duty` returns `None` and the storage thread waits.
        let core = self.host.driver.stop_serving();
        let state = core.as_ref().and_then(final_state);
        let end = state.is_some().then(|| self.host.engine().log().end().seq);
        self.close(state, CLOSE_TIMEOUT);
        end.is_none_or(|end| self.report.facts().synced.seq >= end)
    }

    /// Closes the files for an in-process restart, after all tasks have stopped. Gives up on a stuck disk.
    pub fn close_for_restart(self) {
        self.close(self.host.driver.inspect(final_state).flatten(), RESTART_TIMEOUT);
        // `Host::duty` now returns `None`, so the thread exits as soon as its current system call returns.
        if !self.exits_within(RESTART_TIMEOUT) {
            self.is_abandoned.store(true, Ordering::Release);
        }
    }

    fn close(&self, final_state: Option<FinalState>, timeout: Duration) {
        *self.host.final_state.lock() = Some(final_state);
        self.host.is_closing.store(true, Ordering::Release);
        self.host.wake();
        if !self.exits_within(timeout) {
            tracing::warn!("the disk is too slow to be closed in good order");
        }
        *self.host.final_state.lock() = Some(None);
    }

    fn exits_within(&self, timeout: Duration) -> bool {
        let began = Instant::now();
        while !self.thread.is_finished() && began.elapsed() < timeout {
            thread::sleep(POLL_INTERVAL / 5);
        }
        self.thread.is_finished()
    }
}

/// The replica core's requirements for the disk, and the state of its data, after it acknowledged its last write.
type FinalState = (DiskDuty, Option<(u64, HeldLog)>);

/// Returns `None` while the files are still loading, because there is nothing to close then.
fn final_state(core: &MemberCore) -> Option<FinalState> {
    Some((core.disk_duty().filter(|_| !core.is_loading())?, core.whole()))
}

struct RealHost {
    driver: Arc<Driver<RealEnv>>,
    identity: Identity,
    runtime: tokio::runtime::Handle,
    /// Once set, this is used instead of the core's state.
    final_state: Mutex<Option<Option<FinalState>>>,
    is_closing: AtomicBool,
}

impl RealHost {
    fn run(&self, mut writer: LogWriter) {
        let link = self.driver.disk_link();
        while !self.is_closing.load(Ordering::Acquire) {
            let idle_at = idle::is_idle().then(|| self.engine().log().end().seq);
            let awaited_after = writer.step().or(idle_at);
            link.await_records(awaited_after.is_some());
            if awaited_after.is_none_or(|after| self.engine().log().end().seq == after) {
                thread::park_timeout(if idle_at.is_some() { IDLE_POLL_INTERVAL } else { POLL_INTERVAL });
            }
            link.await_records(false);
        }
        let end = self.engine().log().end().seq;
        while writer.close(end).is_continue() {
            thread::park_timeout(POLL_INTERVAL);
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
        let final_state = self.final_state.lock().clone();
        final_state.map_or_else(|| self.driver.disk_duty(), |state| Some(state?.0))
    }

    fn complete_data(&self) -> Option<(u64, HeldLog)> {
        let final_state = self.final_state.lock().clone();
        final_state.map_or_else(|| self.driver.inspect(MemberCore::whole).flatten(), |state| state?.1)
    }

    fn committed(&self) -> Seq {
        self.driver.gate().committed().max(self.driver.gate().replica_mark())
    }

    fn primary_history(&self) -> Option<History> {
        let driver = Arc::clone(&self.driver);
        let identity = self.identity.clone();
        let (sender, receiver) = std::sync::mpsc::channel();
        self.runtime.spawn(async move { drop(sender.send(primary_history(&driver, &identity).await)) });
        receiver.recv().ok().flatten()
    }

    fn send_input(&self, input: Input) {
        self.driver.report_log_end();
        self.driver.handle(input);
    }

    fn offer(&self, logs: Option<(u64, Logs)>) {
        self.driver.disk_link().offer(logs);
    }

    fn set_progress(&self, appended: Option<DiskProgress>) {
        self.driver.disk_link().set_progress(appended);
    }

    fn pause(&self, duration: Duration) {
        thread::park_timeout(duration);
    }

    fn wake(&self) {
        self.driver.disk_link().wake();
    }
}
