//! The memory monitor, which runs on the main thread. It measures memory use, starts defragmentation rounds, and passes
//! the decisions of `pressure` to the member.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringmaster_cluster::control::Driver;
use ringmaster_runtime::env::RealEnv;
use ringmaster_runtime::heap;
use ringmaster_runtime::memory::cgroup::{self, Resident};
use ringmaster_runtime::memory::defrag::{self, Urgency};
use ringmaster_runtime::memory::pressure::{Decision, Level, Pressure, Reading, margin_of};
use ringmaster_runtime::memory::{Demand, LEVEL, level};
use ringmaster_runtime::stats::{Sample, SampleValue};
use ringmaster_runtime::threads::idle;
use ringmaster_server::Shared;

/// Memory is measured so often that writers cannot fill the container between two measurements, even at this rate.
const WRITERS_BYTES_PER_MS: u64 = 4 << 20;
const MEASURE_INTERVAL_MIN: Duration = Duration::from_millis(5);
const MEASURE_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// How often the container's limit and the memory of its other processes are read, which is more expensive.
const CGROUP_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A defragmentation round starts when the overhead (memory other than data) has grown by the data's size divided by
/// this, and by at least `GROWTH_BYTES_MIN`.
const GROWTH_DIVISOR: u64 = 32;
const GROWTH_BYTES_MIN: u64 = 4 << 20;
/// The minimum time between two defragmentation rounds.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// A final round runs this long after the last needed one, for memory that was freed in between. By then, idle threads
/// for blocking work have exited.
const LAST_ROUND_DELAY: Duration = Duration::from_secs(2);
/// While writers are nearly stopped, eviction waits at most this long for defragmentation.
const DEFRAG_WAIT_MAX: Duration = Duration::from_secs(2);
/// Transparent huge pages are used from this much data on. Their unused parts, up to 25 MiB, then add a tenth.
const LARGE_PAGES_FROM_BYTES: u64 = 256 << 20;

type Member = (Weak<Driver<RealEnv>>, Weak<Shared>);

/// The monitored member, which is that of the current generation.
static WATCHED: Mutex<Option<Member>> = Mutex::new(None);

/// Makes the monitor watch this member from now on.
pub(crate) fn watch(driver: &Arc<Driver<RealEnv>>, shared: &Arc<Shared>) {
    *WATCHED.lock() = Some((Arc::downgrade(driver), Arc::downgrade(shared)));
}

/// Runs the monitor until `has_exited` returns true. Must be called on the main thread.
pub(crate) fn run_until(has_exited: impl Fn() -> bool) {
    defrag::take_slabs();
    idle::record_activity();
    let mut monitor = Monitor::new();
    let mut measure_at = Instant::now();
    while !has_exited() {
        if measure_at <= Instant::now() {
            let watched = WATCHED.lock().clone();
            let member = watched.and_then(|(driver, shared)| driver.upgrade().zip(shared.upgrade()));
            let pause = member.and_then(|(driver, shared)| monitor.measure(&driver, &shared));
            measure_at = Instant::now() + pause.unwrap_or(MEASURE_INTERVAL_MAX);
        }
        let pause = defrag::step().inspect(|_| idle::record_activity()).unwrap_or(MEASURE_INTERVAL_MAX);
        idle::sleep(pause.min(measure_at.saturating_duration_since(Instant::now())));
    }
}

pub(crate) fn samples() -> [Sample; 5] {
    let gauge = |name, help, value: u64| ringmaster_runtime::stats::gauge(name, help, value as f64);
    let stats = defrag::stats();
    let limit = cgroup::own().and_then(cgroup::Cgroup::limit);
    let levels =
        "0 none, 1 defragmenting harder, 2 slowing writes, 3 evicting or refusing writes for the container's limit";
    [
        gauge(
            "memory_resident_bytes",
            "Resident memory of the process",
            ringmaster_runtime::memory::resident_bytes().unwrap_or(0),
        ),
        gauge("memory_fragmented_bytes", "Memory that defragmentation can free", stats.fragmented_bytes),
        gauge("memory_container_limit_bytes", "Memory limit of the container; 0 for none", limit.unwrap_or(0)),
        gauge("memory_pressure", levels, level()),
        Sample { name: "defrag_moves", help: "Allocations moved", value: SampleValue::Counter(stats.moved) },
    ]
}

struct Monitor {
    began: Instant,
    pressure: Pressure,
    decision: Decision,
    limit_bytes: Option<u64>,
    /// The container's memory use beyond this process's anonymous memory, in the last two readings. The kernel's totals
    /// can lag.
    other_bytes: [u64; 2],
    container_read_at: Option<Instant>,
    urgency: Urgency,
    round_began: Instant,
    is_last_round_due: bool,
    /// The lowest overhead (memory other than data) since the last round.
    overhead_bytes_min: u64,
    /// The number and start time of the defragmentation round that a memory pressure decision is waiting for. Memory
    /// counts as compact once every active thread finds nothing to free in that round or a later one.
    awaited_round: Option<(u64, Instant)>,
    /// The peak resident memory since defragmentation began to free scattered pages.
    defrag_peak_bytes: u64,
}

impl Monitor {
    fn new() -> Self {
        Self {
            began: Instant::now(),
            pressure: Pressure::default(),
            decision: Decision::default(),
            limit_bytes: None,
            other_bytes: [0; 2],
            container_read_at: None,
            urgency: Urgency::Usual,
            round_began: Instant::now(),
            is_last_round_due: false,
            overhead_bytes_min: u64::MAX,
            awaited_round: None,
            defrag_peak_bytes: 0,
        }
    }

    /// Returns the delay until the next measurement, or `None` if the kernel does not report memory use.
    fn measure(&mut self, driver: &Driver<RealEnv>, shared: &Shared) -> Option<Duration> {
        let resident = cgroup::resident()?;
        let data_bytes = driver.engine().used_bytes();
        self.read_container(resident);
        let held_bytes = resident.anonymous_bytes + self.other_bytes.into_iter().min().unwrap_or(0);
        let reading = self.limit_bytes.map(|limit_bytes| Reading {
            now_ms: self.began.elapsed().as_millis() as u64,
            limit_bytes,
            held_bytes,
            client_bytes_left: shared.client_bytes_left(),
            data_bytes,
            evicts: driver.engine().limits.eviction().is_all_keys(),
            is_compact: self.awaited_round.is_some_and(|(round, began)| {
                defrag::is_exhausted(round, began)
                    || self.decision.nearly_stops_writers() && began.elapsed() > DEFRAG_WAIT_MAX
            }),
        });
        let decision = reading.map(|reading| self.pressure.decide(&reading)).unwrap_or_default();
        reading.iter().for_each(|reading| log_change(self.decision, decision, reading));
        (self.decision, *LEVEL.lock()) = (decision, decision.level);
        driver.report_memory(decision.demand, decision.is_exhausted);
        self.begin_round_if_due(driver, shared, resident, data_bytes);
        self.update_huge_pages(resident, data_bytes);
        let free_bytes = self.limit_bytes.map_or(u64::MAX, |limit| limit.saturating_sub(held_bytes));
        let has_pressure = decision.level > Level::None;
        if has_pressure || decision.demand != Demand::default() {
            idle::record_activity();
        }
        let pause = Duration::from_millis(free_bytes / WRITERS_BYTES_PER_MS / if has_pressure { 4 } else { 1 });
        Some(pause.clamp(MEASURE_INTERVAL_MIN, MEASURE_INTERVAL_MAX))
    }

    fn read_container(&mut self, resident: Resident) {
        let Some(group) = cgroup::own() else { return };
        if self.container_read_at.is_none_or(|at| at.elapsed() >= CGROUP_POLL_INTERVAL) {
            self.limit_bytes = group.limit();
            let held = self.limit_bytes.and_then(|_| group.held_bytes()).unwrap_or(0);
            let [_, last] = self.other_bytes;
            self.other_bytes = [last, held.saturating_sub(resident.anonymous_bytes)];
            self.container_read_at = Some(Instant::now());
        }
    }

    fn begin_round_if_due(&mut self, driver: &Driver<RealEnv>, shared: &Shared, resident: Resident, data_bytes: u64) {
        let Decision { level, awaits_defrag, .. } = self.decision;
        let (urgency, growth_bytes) = match self.limit_bytes {
            Some(limit) if level > Level::None => (Urgency::Pressure, margin_of(limit) / 2),
            _ if shared.defragments() => (Urgency::Usual, data_bytes / GROWTH_DIVISOR),
            _ => (Urgency::Off, data_bytes / GROWTH_DIVISOR),
        };
        let overhead = resident.anonymous_bytes.saturating_sub(data_bytes);
        self.overhead_bytes_min = self.overhead_bytes_min.min(overhead);
        let has_grown = overhead - self.overhead_bytes_min >= growth_bytes.max(GROWTH_BYTES_MIN);
        let is_needed = has_grown || awaits_defrag || urgency != self.urgency;
        let since = self.round_began.elapsed();
        if !awaits_defrag {
            self.awaited_round = None;
        }
        if is_needed && since >= ROUND_INTERVAL_MIN || self.is_last_round_due && since >= LAST_ROUND_DELAY {
            let round = defrag::begin_round(Arc::downgrade(driver.engine()), urgency);
            (self.urgency, self.round_began, self.overhead_bytes_min) = (urgency, Instant::now(), overhead);
            self.is_last_round_due = is_needed;
            self.awaited_round = self.awaited_round.or(awaits_defrag.then_some((round, self.round_began)));
        }
    }

    /// The kernel merges small pages into huge pages on its own, which would fill the gaps that defragmentation has
    /// freed. So huge pages are disabled until data has filled these gaps.
    fn update_huge_pages(&mut self, resident: Resident, data_bytes: u64) {
        if data_bytes < LARGE_PAGES_FROM_BYTES {
            self.defrag_peak_bytes = 0;
        } else if defrag::stats().is_running {
            self.defrag_peak_bytes = self.defrag_peak_bytes.max(resident.bytes);
        }
        let has_gaps = resident.bytes < self.defrag_peak_bytes - self.defrag_peak_bytes / 16;
        heap::allow_large_pages(
            data_bytes >= LARGE_PAGES_FROM_BYTES && !has_gaps && self.decision.level == Level::None,
        );
    }
}

fn log_change(before: Decision, now: Decision, reading: &Reading) {
    let Reading { limit_bytes, held_bytes, data_bytes, .. } = *reading;
    if now.is_exhausted && !before.is_exhausted {
        tracing::error!(limit_bytes, held_bytes, data_bytes, "the container is full: this member takes no more data");
    } else if now.demand.refuses_writes && !before.demand.refuses_writes {
        tracing::warn!(limit_bytes, held_bytes, data_bytes, "the container is almost full: writes get OOM errors");
    }
    if let Some(data_bytes_max) = now.demand.data_bytes_max
        && before.demand.data_bytes_max.is_none_or(|before| data_bytes_max < before)
    {
        tracing::warn!(limit_bytes, held_bytes, data_bytes_max, "lowered the data limit to fit the container");
    }
}
