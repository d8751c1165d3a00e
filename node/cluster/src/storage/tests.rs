//! Tests of the log writer on an in-memory disk, with a fake member whose [`DiskDuty`] and clock the test sets.
//! `tests/storage` tests real members on real disks.

use std::io::ErrorKind;
use std::sync::atomic::AtomicU64;

use ringmaster_engine::{Ctx, EngineConfig, Protocol, ReplyBuf, UnixMs, lookup};
use ringmaster_replica::{MemberCoreConfig, Output};
use ringmaster_ring::{
    BootId, ClusterUuid, Database, FeatureLevel, Generation, MemberId, Ring, ShardEpoch, StorageState, StorageStatus,
};
use ringmaster_runtime::control_plane::Persistence;
use ringmaster_runtime::fixture::{ME, ring_of_one};
use ringmaster_store::{Fault, MemoryDisk, OpenedStore, Store};

use super::*;

const DUTY: DiskDuty = DiskDuty { may_change: true, lineage: 0, is_whole: true, is_urgent: true, is_complete: false };

struct TestHost {
    engine: Arc<Engine>,
    now_ms: AtomicU64,
    duty: Mutex<DiskDuty>,
    /// An optional real replica core, which then provides the [`DiskDuty`]. All its lease requests are granted.
    core: Option<Mutex<MemberCore>>,
    committed: AtomicU64,
    inputs: Mutex<Vec<Input>>,
    appended: Mutex<Option<DiskProgress>>,
}

impl Host for TestHost {
    fn engine(&self) -> &Engine {
        &self.engine
    }

    fn now(&self) -> Mono {
        Mono(self.wall_ms() * 1_000_000)
    }

    fn wall_ms(&self) -> u64 {
        self.now_ms.load(Ordering::Relaxed)
    }

    fn duty(&self) -> Option<DiskDuty> {
        self.core.as_ref().map_or_else(|| Some(*self.duty.lock()), |core| core.lock().disk_duty())
    }

    fn complete_data(&self) -> Option<(u64, HeldLog)> {
        let duty = *self.duty.lock();
        let mut history = History::new();
        history.begin(ShardEpoch(1), Seq(1));
        duty.is_whole.then(|| (duty.lineage, HeldLog { history, end: self.engine.log().end().seq }))
    }

    fn committed(&self) -> Seq {
        Seq(self.committed.load(Ordering::Relaxed))
    }

    fn primary_history(&self) -> Option<History> {
        None
    }

    fn send_input(&self, input: Input) {
        self.inputs.lock().push(input.clone());
        let Some(core) = &self.core else { return };
        let mut outputs = Vec::new();
        core.lock().handle(input, self.now(), &mut outputs);
        for output in outputs {
            if let Output::AskLease { ask, .. } = output {
                self.send_input(Input::LeaseGranted { ask, prev_over: true, is_long: false });
            }
        }
    }

    fn offer(&self, _: Option<(u64, Logs)>) {}

    fn set_progress(&self, appended: Option<DiskProgress>) {
        *self.appended.lock() = appended;
    }

    fn wake(&self) {}

    fn pause(&self, span: Duration) {
        self.now_ms.fetch_add(span.as_millis() as u64, Ordering::Relaxed);
    }
}

struct Process {
    host: Arc<TestHost>,
    report: Arc<StorageReport>,
    writer: LogWriter,
    disk: MemoryDisk,
}

fn config(disk: &MemoryDisk, boot: u64) -> StoreConfig {
    let cluster = ClusterUuid(1);
    let generation = Generation(1);
    let origin = Origin { cluster, generation, shard: ShardId(0), member: MemberId(1), boot: BootId(boot) };
    StoreConfig { volumes: disk.volumes(), origin, log_file_bytes: 64 << 10, boots_max: 8 }
}

fn open_store(disk: &MemoryDisk) -> OpenedStore {
    Store::open(config(disk, 99)).unwrap()
}

impl Process {
    fn start(disk: &MemoryDisk, boot: u64) -> Self {
        Self::start_with(disk, boot, None)
    }

    fn start_with(disk: &MemoryDisk, boot: u64, core: Option<MemberCore>) -> Self {
        Self::start_reporting(disk, boot, core, |engine| StorageReport::new(SyncMode::EverySecond, false, engine))
    }

    fn start_reporting(
        disk: &MemoryDisk,
        boot: u64,
        core: Option<MemberCore>,
        report: fn(Arc<Engine>) -> StorageReport,
    ) -> Self {
        let engine = Arc::new(Engine::new(EngineConfig { log_bytes_max: 256 << 10, ..EngineConfig::default() }));
        engine.log().begin_epoch(ShardEpoch(1));
        let report = Arc::new(report(Arc::clone(&engine)));
        let now_ms = AtomicU64::new(1);
        let committed = AtomicU64::new(u64::MAX);
        let duty = Mutex::new(DUTY);
        let core = core.map(Mutex::new);
        let (inputs, appended) = Default::default();
        let host = Arc::new(TestHost { engine, now_ms, duty, core, committed, inputs, appended });
        let writer = load::load(Arc::clone(&host) as Arc<dyn Host>, config(disk, boot), Arc::clone(&report), None);
        Self { host, report, writer: writer.unwrap(), disk: disk.clone() }
    }

    fn run(&self, words: &[&str]) -> String {
        let args = words.iter().map(|word| word.as_bytes());
        let mut reply = ReplyBuf::new(Protocol::Resp2);
        let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
        self.host.engine.execute(lookup(words[0].as_bytes()).unwrap(), &args.collect::<Vec<_>>(), &ctx, &mut reply);
        String::from_utf8(reply.take()).unwrap()
    }

    /// Writes records of 1 kB each. Each stores its own sequence number in a key.
    fn write(&self, records: u64) {
        for _ in 0..records {
            let seq = self.end().next().to_string();
            self.run(&["MSET", "{k}seq", &seq, "{k}fill", &"x".repeat(1_000)]);
        }
    }

    fn end(&self) -> Seq {
        self.host.engine.log().end().seq
    }

    fn advance(&mut self, ms: u64) {
        self.host.now_ms.fetch_add(ms, Ordering::Relaxed);
        self.writer.step();
    }

    fn until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        let began = Instant::now();
        while !holds(self) {
            assert!(began.elapsed() < Duration::from_secs(60), "{what}: {:?}", self.status());
            self.advance(250);
            thread::sleep(Duration::from_micros(200));
        }
    }

    fn until_synced(&mut self) {
        self.until("all is synced", |it| it.synced() == Some(it.end()) && it.status().problem.is_none());
    }

    fn status(&self) -> StorageStatus {
        self.report.status(self.host.now())
    }

    fn health(&self) -> (StorageState, Option<StorageCause>) {
        (self.status().state, self.status().problem.map(|problem| problem.cause))
    }

    /// The synced sequence number last reported to the replica core for the current data set. `None` if the last report
    /// was that the disk has stopped.
    fn synced(&self) -> Option<Seq> {
        match self.host.inputs.lock().last() {
            Some(Input::Synced { lineage, seq }) if *lineage == self.host.duty.lock().lineage => Some(*seq),
            _ => None,
        }
    }

    /// Simulates a power cut, and returns the last record that the next process recovers.
    fn cut_power(self) -> Seq {
        let Self { disk, writer, .. } = self;
        disk.fail_after(0, Fault::Crash);
        drop(writer);
        disk.cut_power();
        let next = Self::start(&disk, 2);
        let seq = next.run(&["GET", "{k}seq"]).lines().nth(1).map_or(0, |seq| seq.parse().unwrap());
        assert_eq!(next.end(), Seq(seq));
        next.end()
    }
}

fn process() -> Process {
    Process::start(&MemoryDisk::new(1), 1)
}

#[test]
fn records_that_wait_together_share_an_fsync_which_comes_within_a_second() {
    let mut process = process();
    process.host.duty.lock().is_urgent = false;
    for _ in 0..8 {
        process.write(5);
        process.advance(100);
    }
    assert_eq!((process.synced(), process.status().unsynced_ms), (Some(Seq(0)), 800));
    process.advance(100);
    assert_eq!((process.synced(), process.status().unsynced_ms), (Some(Seq(40)), 0));
    assert_eq!(process.host.inputs.lock().len(), 3, "loaded, and synced twice");
    // A disk that hangs is still reported as slow.
    process.write(1);
    process.host.now_ms.fetch_add(2_001, Ordering::Relaxed);
    assert_eq!(process.health(), (StorageState::Writing, Some(StorageCause::Slow)));
    assert_eq!(process.cut_power(), Seq(40));
}

#[test]
fn a_process_that_is_killed_loses_no_record_that_the_disk_has_seen() {
    let mut process = process();
    process.host.duty.lock().is_urgent = false;
    process.run(&["SET", "short", "record"]);
    process.advance(1);
    assert_eq!(process.synced(), Some(Seq(0)));
    let Process { disk, writer, .. } = process;
    drop(writer);
    assert_eq!(Process::start(&disk, 2).end(), Seq(1));
}

#[test]
fn a_record_larger_than_the_free_space_does_not_use_the_reserve() {
    let mut process = process();
    process.disk.resize(1 << 20);
    process.write(1);
    process.until_synced();
    process.run(&["SET", "long", &"x".repeat(1 << 20)]);
    process.advance(1);
    assert_eq!(process.health(), (StorageState::Stopped, Some(StorageCause::Full)));
    let logs = process.disk.files().into_iter().filter(|(name, _)| name.starts_with("log-"));
    assert!(logs.map(|(_, bytes)| bytes.len()).sum::<usize>() < 2_000);
    process.disk.resize(64 << 20);
    process.until_synced();
}

#[test]
fn a_log_gap_triggers_a_snapshot_and_the_old_files_stay_valid_until_then() {
    let mut process = process();
    process.write(5);
    process.until_synced();
    process.write(1_000);
    process.advance(1);
    assert_eq!((process.synced(), process.health()), (None, (StorageState::Snapshotting, Some(StorageCause::Slow))));
    assert!(matches!(process.host.inputs.lock().last(), Some(Input::DiskFellBehind)));
    assert_eq!(open_store(&process.disk).held().end, Seq(5));
    process.write(5);
    process.until_synced();
    assert_eq!(process.cut_power(), Seq(1_010));
}

#[test]
fn the_disks_progress_is_published_as_soon_as_it_is_loaded() {
    let mut process = process();
    process.write(5);
    process.until_synced();
    let Process { disk, writer, .. } = process;
    drop(writer);
    let next = Process::start(&disk, 2);
    assert_eq!(next.host.appended.lock().map(|appended| appended.seq), Some(Seq(5)));
}

#[test]
fn a_small_volume_takes_many_times_its_size_of_writes() {
    let mut process = process();
    process.disk.resize(6 << 20);
    for _ in 0..150 {
        process.write(100);
        process.advance(100);
        process.until("the snapshot", |it| !it.report.facts().is_snapshotting);
        assert_eq!(process.health(), (StorageState::Writing, None));
    }
    assert!(process.report.facts().snapshots >= 5);
    assert_eq!(process.cut_power(), Seq(15_000));
}

#[test]
fn a_target_size_compacts_the_log_and_stops_no_write() {
    let report = |engine| StorageReport::new(SyncMode::Always, false, engine).with_target(1 << 20);
    let mut process = Process::start_reporting(&MemoryDisk::new(1), 1, None, report);
    for key in 0..30 {
        process.run(&["SET", &key.to_string(), &"x".repeat(100_000)]);
        process.write(1);
        process.until_synced();
        process.until("the snapshot", |it| !it.report.facts().is_snapshotting);
        assert_eq!(process.health(), (StorageState::Writing, None));
    }
    assert!(process.report.facts().snapshots >= 2);
    assert_eq!(process.cut_power(), Seq(60));
}

#[test]
fn with_sync_always_a_stopped_log_adopts_an_uncommitted_snapshot_and_loses_no_record() {
    let report = |engine| StorageReport::new(SyncMode::Always, false, engine);
    let mut process = Process::start_reporting(&MemoryDisk::new(1), 1, None, report);
    process.write(5);
    process.until_synced();
    process.host.committed.store(4, Ordering::Relaxed);
    assert!(process.report.request_snapshot());
    process.until("its file", |it| {
        it.disk.files().iter().any(|(name, bytes)| name.starts_with("snap") && bytes.ends_with(b"}"))
    });
    for _ in 0..20 {
        process.advance(1_000);
        thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(process.report.facts().snapshots, 0, "a working log waits for the commit");
    process.disk.resize(2 << 20);
    let free_bytes = process.disk.volumes().main.space().unwrap().free_bytes as usize;
    process.disk.put("somebody else's", Some(&vec![0; free_bytes - (32 << 10)]));
    process.write(1);
    process.until("it counts", |it| it.report.facts().snapshots == 1);
    assert!(open_store(&process.disk).boots().iter().any(|listed| listed.boot == BootId(1)), "the disk stays eligible");
    assert_eq!(process.cut_power(), Seq(5));
}

#[test]
fn a_snapshot_is_adopted_only_once_its_last_record_is_committed() {
    let mut process = process();
    process.write(5);
    process.until_synced();
    process.host.committed.store(4, Ordering::Relaxed);
    assert!(process.report.request_snapshot());
    let is_whole = |bytes: &Vec<u8>| bytes.ends_with(b"}");
    process.until("its file", |it| {
        it.disk.files().iter().any(|(name, bytes)| name.starts_with("snap") && is_whole(bytes))
    });
    for _ in 0..20 {
        process.advance(1_000);
        thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(process.report.facts().snapshots, 0);
    // The snapshot also waits for the commit while the log is out of space.
    process.disk.resize(2 << 20);
    let free_bytes = process.disk.volumes().main.space().unwrap().free_bytes as usize;
    process.disk.put("somebody else's", Some(&vec![0; free_bytes - (32 << 10)]));
    process.write(1);
    process.advance(1);
    assert_eq!(process.health(), (StorageState::Stopped, Some(StorageCause::Full)));
    assert_eq!(process.report.facts().snapshots, 0);
    process.host.committed.store(5, Ordering::Relaxed);
    process.until("it counts", |it| it.report.facts().snapshots == 1);
}

#[test]
fn a_backlog_of_records_does_not_eat_into_the_reserve() {
    let mut process = process();
    process.until_synced();
    process.disk.resize(2 << 20);
    let free_bytes = |process: &Process| process.disk.volumes().main.space().unwrap().free_bytes as usize;
    process.disk.put("somebody else's", Some(&vec![0; free_bytes(&process) - (200 << 10)]));
    process.write(180);
    process.advance(1);
    assert_eq!(process.health(), (StorageState::Stopped, Some(StorageCause::Full)));
    assert!(free_bytes(&process) >= 64 << 10);
}

#[test]
fn a_full_disk_keeps_its_reserve_and_resumes_after_it_grows() {
    let mut process = process();
    process.disk.resize(2 << 20);
    process.disk.put("somebody else's", Some(&vec![0; 1_900_000]));
    process.until_synced();
    while process.synced().is_some() {
        process.write(10);
        process.advance(1);
    }
    assert_eq!(process.health(), (StorageState::Stopped, Some(StorageCause::Full)));
    assert!(process.disk.volumes().main.space().unwrap().free_bytes > 32 << 10);
    process.write(1_000);
    process.advance(5_000);
    assert_eq!(process.synced(), None);
    process.disk.resize(64 << 20);
    process.until_synced();
    assert_eq!(process.end(), process.cut_power());
}

#[test]
fn a_read_only_disk_is_loaded_and_claimed_once_it_takes_writes() {
    let mut first = process();
    first.write(5);
    first.until_synced();
    first.disk.set_read_only(true);
    let mut process = Process::start(&first.disk, 2);
    process.advance(1);
    assert_eq!((process.end(), process.synced()), (Seq(5), None));
    assert_eq!(process.health(), (StorageState::Stopped, Some(StorageCause::ReadOnly)));
    process.disk.set_read_only(false);
    process.write(5);
    process.until_synced();
    assert_eq!(process.cut_power(), Seq(10));
}

#[test]
fn a_failed_fsync_is_followed_by_new_files_and_a_second_one_ends_the_writing() {
    let mut process = process();
    let fail_an_fsync = |process: &mut Process| {
        process.write(5);
        process.until_synced();
        process.write(1);
        process.disk.fail_after(1, Fault::Error(ErrorKind::Other, 0));
        process.advance(1);
        assert!(process.status().problem.unwrap().message.contains("fsync"));
    };
    fail_an_fsync(&mut process);
    assert_eq!((process.synced(), process.health()), (None, (StorageState::Stopped, Some(StorageCause::IoError))));
    process.until("a new snapshot", |it| it.report.facts().snapshots == 1);
    fail_an_fsync(&mut process);
    let calls = process.disk.calls();
    process.write(5);
    process.advance(100_000);
    assert_eq!((process.health(), process.disk.calls()), ((StorageState::Stopped, Some(StorageCause::Failing)), calls));
    assert_eq!(process.cut_power(), Seq(11));
}

#[test]
fn a_disk_that_cannot_be_read_is_tried_again_for_a_minute_and_then_left_alone() {
    let mut first = process();
    first.write(5);
    first.until_synced();
    first.disk.fail_after(1, Fault::Error(ErrorKind::Other, 5));
    assert_eq!(Process::start(&first.disk, 2).end(), Seq(5));
    let files = first.disk.files();
    first.disk.fail_after(1, Fault::Error(ErrorKind::Other, 1_000));
    let mut process = Process::start(&first.disk, 3);
    process.disk.restart();
    process.advance(5_000);
    assert_eq!((process.end(), process.health()), (Seq(0), (StorageState::Stopped, Some(StorageCause::Failing))));
    assert!(process.disk.files() == files);
}

/// Killing a process does not lose the page cache, so this is the only test of the real core with a disk that loses
/// unsynced pages.
#[test]
fn with_always_a_power_cut_at_any_call_loses_nothing_that_the_core_has_committed() {
    let ring = Arc::new(Ring { feature_level: FeatureLevel::SUPPORTED, ..ring_of_one() });
    let mut most = Seq(0);
    for call in 0..90 {
        let me = ME.member;
        let boot = ME.boot;
        let held = HeldLog::default();
        let core = MemberCore::new(MemberCoreConfig { me, boot, shard: ShardId(0), drift_ppm: 0, held });
        let mut process = Process::start_with(&MemoryDisk::new(call), 1, Some(core.with_disk(SyncMode::Always, true)));
        process.host.send_input(Input::Ring(Arc::clone(&ring)));
        process.disk.fail_after(call, Fault::Crash);
        let mut committed = Seq(0);
        for round in 0..20 {
            process.write(9);
            process.host.send_input(Input::LogEnd(process.end()));
            if round % 2 == 0 {
                process.advance(5);
            }
            committed = committed.max(process.host.core.as_ref().unwrap().lock().gate_state().committed);
        }
        assert!(process.cut_power() >= committed, "call {call}");
        most = most.max(committed);
    }
    assert!(most >= Seq(100), "only {most} were ever committed");
}

#[test]
fn files_are_untouched_until_they_may_change_and_list_no_boot_during_a_full_sync() {
    let mut process = process();
    process.write(5);
    process.until_synced();
    *process.host.duty.lock() = DiskDuty { may_change: false, lineage: 1, is_whole: false, ..DUTY };
    drop(process.host.engine.clear());
    let files = process.disk.files();
    process.advance(5_000);
    assert!(process.disk.files() == files);
    process.host.duty.lock().may_change = true;
    process.write(7);
    process.advance(5_000);
    assert_eq!((open_store(&process.disk).boots(), process.synced()), (&[][..], None));
    process.host.engine.finish_scan(process.host.engine.log().end());
    process.host.duty.lock().is_whole = true;
    process.until_synced();
    assert_eq!(open_store(&process.disk).boots().len(), 1);
    assert_eq!(process.cut_power(), Seq(7));
}

#[test]
fn files_are_closed_as_complete_only_with_every_record() {
    for is_read_only in [false, true] {
        let mut process = process();
        process.write(1_000);
        process.disk.set_read_only(is_read_only);
        while process.writer.close(Seq(1_000)).is_continue() {
            thread::yield_now();
        }
        process.disk.cut_power();
        let found = open_store(&process.disk);
        assert_eq!((found.boots()[0].is_complete, found.held().end == Seq(1_000)), (!is_read_only, !is_read_only));
    }
}

#[test]
fn whichever_call_fails_a_power_cut_loses_nothing_reported_as_synced() {
    for call in 0..150 {
        let mut process = Process::start(&MemoryDisk::new(call), 1);
        let kind = [ErrorKind::StorageFull, ErrorKind::Other][call as usize % 2];
        process.disk.fail_after(call / 2, Fault::Error(kind, call % 3));
        let mut promised = Seq(0);
        for round in 0..12 {
            process.write(if round == 6 { 300 } else { 20 });
            if round == 3 {
                process.report.request_snapshot();
            }
            process.advance(700);
            process.until("the snapshot", |it| !it.report.facts().is_snapshotting);
            promised = promised.max(process.synced().unwrap_or_default());
        }
        process.disk.restart();
        if call % 4 < 2 && process.health().1 != Some(StorageCause::Failing) {
            process.until_synced();
            promised = process.end();
        }
        assert!(process.cut_power() >= promised, "call {call}");
    }
}
