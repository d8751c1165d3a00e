//! Computes how long client writes wait for lagging replicas.
//!
//! A replica that is faster than the writers catches up by itself, however large its lag, so writers do not wait for
//! it. If the writers are faster, the log would eventually drop records that the replica lacks, and a new replica would
//! restart its full sync forever. Writers then get only the share of time that the replica's speed allows.
//!
//! In: each replica's log position, once per period. Out: how much of the next period writers must wait.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::Lag;
use ringmaster_replica::Mono;
use ringmaster_ring::Seq;
use ringmaster_runtime::memory::Demand;

/// During a full sync's scan, writers run freely up to a quarter of this lag, and stop completely at this lag. The scan
/// advances only once the stream has sent the log, so this limit reserves part of the stream for the scan.
const SCAN_LAG_BYTES_MAX: usize = 4 << 20;
/// Throttled writers get this fraction of the replica's speed, and the rest reduces its lag. At the end of a scan, the
/// kernel's buffers may hold seconds of data for a slow network. With a small margin, catching up would take many times
/// as long.
const WRITERS_SHARE: f64 = 0.5;
/// A replica has nearly caught up if, without further writes, it would do so within this time.
const CLOSE_TIME: Duration = Duration::from_millis(50);
/// A lag this small counts as nearly caught up at any speed, because the log cannot measure lag more precisely.
const CLOSE_BYTES_MIN: usize = 4 << 10;
/// To get in sync, a replica must briefly hold the very last record. If writers never allow that, they are paused once
/// per this interval, for `LAST_RECORD_WAIT`.
const LAST_RECORD_INTERVAL: Duration = Duration::from_secs(1);
const LAST_RECORD_WAIT: Duration = Duration::from_millis(100);
/// Writers do not wait for a replica that has made no progress for this long, because it may have stopped permanently.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Speeds are averaged over roughly this long.
const AVERAGE_WINDOW: Duration = Duration::from_millis(200);
/// A smaller share of time than this pauses writers completely.
const SHARE_MIN: f64 = 0.05;

/// A stream's progress, written by its tasks and read by others.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The last record that the replica acknowledged. It acknowledges nothing during a scan, so until then this is the
    /// last record sent.
    reached: AtomicU64,
    /// When `reached` was last updated, or 0 if never.
    moved_at: AtomicU64,
    is_scanning: AtomicBool,
    /// The replica is being sent records from the disk. Writers cannot push those out of the log, so they do not wait
    /// for it.
    reads_disk: AtomicBool,
    /// The measures that the replica last requested because of its memory pressure.
    pub(crate) memory_demand: Mutex<Demand>,
}

/// A snapshot of the [`Progress`] of a replica that is not stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamPosition {
    pub(crate) seq: Seq,
    pub(crate) is_scanning: bool,
}

impl Progress {
    pub(super) fn start_scan(&self) {
        self.is_scanning.store(true, Ordering::Relaxed);
    }

    pub(super) fn set_reads_disk(&self, reads: bool) {
        self.reads_disk.store(reads, Ordering::Relaxed);
    }

    /// Sent records count as progress only during the scan, because the kernel keeps accepting data for a dead peer for
    /// a long time.
    pub(super) fn record_sent(&self, seq: Seq, now: Mono) {
        if self.is_scanning.load(Ordering::Relaxed) {
            self.move_to(seq, now);
        }
    }

    /// Records an acknowledgement, and returns whether it repeats the previous position.
    pub(super) fn record_ack(&self, seq: Seq, now: Mono) -> bool {
        self.is_scanning.store(false, Ordering::Relaxed);
        let is_repeated = self.reached.load(Ordering::Relaxed) == seq.0;
        self.move_to(seq, now);
        is_repeated
    }

    fn move_to(&self, seq: Seq, now: Mono) {
        self.reached.store(seq.0, Ordering::Relaxed);
        self.moved_at.store(now.0, Ordering::Relaxed);
    }

    pub(crate) fn reached(&self, now: Mono) -> Option<StreamPosition> {
        let moved_at = Some(Mono(self.moved_at.load(Ordering::Relaxed))).filter(|at| *at > Mono::ZERO)?;
        let seq = Seq(self.reached.load(Ordering::Relaxed));
        let is_scanning = self.is_scanning.load(Ordering::Relaxed);
        (now.since(moved_at) < STALL_TIMEOUT && !self.reads_disk.load(Ordering::Relaxed))
            .then_some(StreamPosition { seq, is_scanning })
    }
}

/// A stream's stage, which determines how writers are throttled for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The replica is receiving a full sync's scan.
    Scanning,
    /// The replica lacks only log records, and is not in sync yet.
    CatchingUp,
    /// Replies wait for this replica anyway. Throttling only keeps the log from dropping records that it lacks.
    InSync,
    /// The receiver is the target of a slot migration. Only writes to those slots pause for it: see `moves::pause`.
    Importing,
}

/// Measures how fast clients write while they are not paused.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    speed: Speed,
    sampled_at: Mono,
    held: Duration,
}

impl Writers {
    /// Records the total bytes ever appended to the log. Call this once per period, before [`Pace::wait`].
    pub(crate) fn record(&mut self, appended_bytes: u64, now: Mono) {
        let free = now.since(self.sampled_at).saturating_sub(std::mem::take(&mut self.held));
        self.sampled_at = now;
        self.speed.record(appended_bytes, free);
    }

    /// Records that writers are paused for `duration` from now.
    pub(crate) fn record_pause(&mut self, duration: Duration) {
        self.held = duration;
    }

    /// The share of a period that writers need to write `bytes`.
    fn share_for(&self, bytes: f64, period: Duration) -> f64 {
        let writes = self.speed.average.max(self.speed.latest) * period.as_secs_f64();
        if writes > bytes { bytes / writes } else { 1.0 }
    }
}

/// The throttling state for one replica.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    speed: Speed,
    sampled_at: Mono,
    /// When writers next pause so that the replica gets the last record, and when the current such pause ends.
    last_record_at: Option<Mono>,
    last_record_until: Mono,
}

impl Pace {
    /// Returns how much of the next `period` writers must wait for this replica. Call this once per period.
    pub(crate) fn wait(&mut self, stage: Stage, lag: Lag, writers: &Writers, now: Mono, period: Duration) -> Duration {
        let Lag { taken_bytes, lacks_bytes, room_bytes } = lag;
        self.measure_speed(stage, taken_bytes, lacks_bytes, now);
        let log_bytes_max = lacks_bytes.saturating_add(room_bytes);
        // In every stage, the writes of one period must not push records that the replica lacks out of the log.
        let safe = writers.share_for(room_bytes as f64 / 2.0, period);
        let share = match stage {
            Stage::Scanning => share_during_scan(lacks_bytes, SCAN_LAG_BYTES_MAX.min(log_bytes_max / 2)),
            Stage::InSync if lacks_bytes > log_bytes_max / 4 => self.catch_up_share(writers, period),
            Stage::InSync | Stage::Importing => 1.0,
            Stage::CatchingUp => {
                let is_close = self.is_close(lacks_bytes);
                match is_close {
                    _ if self.waits_for_last_record(is_close, now) => 0.0,
                    true => 1.0,
                    false => self.catch_up_share(writers, period),
                }
            }
        };
        // Always leave writers some time if the replica has no lag. Waiting would free no more of the log, and the
        // speed of fully paused writers cannot be measured.
        let share = share.min(safe).max(if lacks_bytes == 0 { SHARE_MIN } else { 0.0 });
        // A full pause lasts slightly longer than the period, because the next call may be late.
        if share < SHARE_MIN { period * 5 / 4 } else { period.mul_f64(1.0 - share) }
    }

    fn measure_speed(&mut self, stage: Stage, taken_bytes: u64, lacks_bytes: usize, now: Mono) {
        let duration = now.since(std::mem::replace(&mut self.sampled_at, now));
        if lacks_bytes == 0 || stage == Stage::Scanning {
            // The replica is limited by the writers, or the scan uses most of the stream. Neither shows how fast it can
            // apply records.
            self.speed.begin(taken_bytes);
        } else {
            self.speed.record_if_grown(taken_bytes, duration);
        }
    }

    fn is_close(&self, lacks_bytes: usize) -> bool {
        lacks_bytes as f64 <= self.speed.average * CLOSE_TIME.as_secs_f64() || lacks_bytes <= CLOSE_BYTES_MIN
    }

    /// The share of time that keeps writers slower than the replica.
    fn catch_up_share(&self, writers: &Writers, period: Duration) -> f64 {
        if self.speed.average == 0.0 {
            // The replica's speed is not measured yet.
            return 1.0;
        }
        writers.share_for(self.speed.average * WRITERS_SHARE * period.as_secs_f64(), period)
    }

    /// Whether writers must pause so that the replica gets the last record. They do only if it nearly caught up earlier
    /// and still is not in sync.
    fn waits_for_last_record(&mut self, is_close: bool, now: Mono) -> bool {
        if now < self.last_record_until {
            return true;
        }
        let due = is_close && self.last_record_at.is_some_and(|at| now >= at);
        if due {
            self.last_record_until = now.plus(LAST_RECORD_WAIT);
        }
        if due || (is_close && self.last_record_at.is_none()) {
            self.last_record_at = Some(now.plus(LAST_RECORD_INTERVAL));
        }
        due
    }
}

/// During the scan, the writers' share of time falls linearly with the replica's lag.
fn share_during_scan(lacks_bytes: usize, most: usize) -> f64 {
    let least = most / 4;
    let beyond = lacks_bytes.saturating_sub(least) as f64 / (most - least).max(1) as f64;
    (1.0 - beyond).max(0.0)
}

/// Measures the growth of a byte counter, per second.
#[derive(Debug, Default)]
struct Speed {
    count: Option<u64>,
    duration: Duration,
    latest: f64,
    average: f64,
}

impl Speed {
    /// Starts a new sample at `count`, ignoring the growth since the last one.
    fn begin(&mut self, count: u64) {
        (self.count, self.duration) = (Some(count), Duration::ZERO);
    }

    /// Records the counter's value after another `duration` in which it could grow.
    fn record(&mut self, count: u64, duration: Duration) {
        self.duration += duration;
        let Some(before) = self.count else { return self.begin(count) };
        if self.duration.is_zero() {
            return;
        }
        self.latest = count.saturating_sub(before) as f64 / self.duration.as_secs_f64();
        let weight = if self.average == 0.0 { 1.0 } else { self.duration.div_duration_f64(AVERAGE_WINDOW).min(1.0) };
        self.average += (self.latest - self.average) * weight;
        self.begin(count);
    }

    /// Like [`Self::record`], but takes no sample while the counter is unchanged, because a long record may be in
    /// transit.
    fn record_if_grown(&mut self, count: u64, duration: Duration) {
        if self.count == Some(count) {
            self.duration += duration;
        } else {
            self.record(count, duration);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_millis(20);
    const MB: u64 = 1_000_000;
    const LOG_BYTES_MAX: u64 = 64 << 20;
    const RECORD_BYTES: u64 = 1_000;

    /// A simulated stream that advances in 1 ms steps. Speeds are in bytes per second.
    struct Simulation {
        log_bytes_max: u64,
        writers: u64,
        replica: u64,
        lacks: u64,
        stage: Stage,
    }

    /// The result of a simulation.
    #[derive(Debug)]
    struct Outcome {
        ms: u64,
        held_ms: u64,
        lag_max: u64,
    }

    impl Simulation {
        /// Runs until the replica has the last record, or for at most `ms_max`.
        fn run(&self, ms_max: u64) -> Outcome {
            let Self { log_bytes_max, writers, replica, mut lacks, stage } = *self;
            let mut pace = Pace::default();
            let mut speed = Writers::default();
            let mut held_until = Mono::ZERO;
            let mut appended = lacks;
            let mut pending = 0;
            let mut held_ms = 0;
            let mut lag_max = 0;
            for ms in 0..ms_max {
                let now = Mono(1).plus(Duration::from_millis(ms));
                if ms % 20 == 0 {
                    speed.record(appended, now);
                    let lag = Lag {
                        taken_bytes: appended - lacks,
                        lacks_bytes: lacks as usize,
                        room_bytes: (log_bytes_max - lacks) as usize,
                    };
                    let wait = pace.wait(stage, lag, &speed, now, PERIOD);
                    speed.record_pause(wait);
                    held_until = now.plus(wait);
                }
                // What is written in this step arrives in the next one.
                lacks -= lacks.min(replica / 1_000);
                if now < held_until {
                    held_ms += 1;
                } else {
                    pending += writers / 1_000;
                    let written = pending / RECORD_BYTES * RECORD_BYTES;
                    (pending, appended, lacks) = (pending - written, appended + written, lacks + written);
                }
                assert!(lacks <= log_bytes_max, "after {ms} ms the log drops what the replica lacks");
                lag_max = lag_max.max(lacks);
                if lacks == 0 && stage == Stage::CatchingUp {
                    return Outcome { ms, held_ms, lag_max };
                }
            }
            Outcome { ms: ms_max, held_ms, lag_max }
        }
    }

    #[test]
    fn writers_do_not_wait_for_a_faster_replica_whatever_its_lag() {
        for lacks in [1, 12, 40, 60].map(|size| size * MB) {
            for writers in [MB / 2, 10 * MB, 50 * MB] {
                let replica = 100 * MB;
                let stream =
                    Simulation { log_bytes_max: LOG_BYTES_MAX, writers, replica, lacks, stage: Stage::CatchingUp };
                let outcome = stream.run(10_000);
                assert!(outcome.ms < 3_000, "{lacks} bytes behind writers of {writers}: {outcome:?}");
                // Writers that never pause give the replica no chance to hold the last record.
                let for_last_record = if writers > MB { LAST_RECORD_WAIT.as_millis() as u64 } else { 0 };
                assert!(outcome.held_ms <= for_last_record, "{lacks} bytes behind writers of {writers}: {outcome:?}");
            }
        }
    }

    #[test]
    fn faster_writers_are_slowed_but_not_stopped_until_the_replica_catches_up() {
        for (log_bytes_max, lacks, writers, replica) in [
            (LOG_BYTES_MAX, 40 * MB, 200 * MB, 50 * MB),
            (LOG_BYTES_MAX, 62 * MB, 120 * MB, 100 * MB),
            (LOG_BYTES_MAX, MB, 500 * MB, 20 * MB),
            (1 << 20, MB / 2, 20 * MB, 4 * MB),
        ] {
            let outcome = Simulation { log_bytes_max, writers, replica, lacks, stage: Stage::CatchingUp }.run(60_000);
            assert!(outcome.ms < 3_000 + 12 * 1_000 * lacks / replica, "{writers} against {replica}: {outcome:?}");
            let written = (outcome.ms - outcome.held_ms) * writers / 1_000;
            let carried = outcome.ms * replica / 1_000;
            assert!(written * 2 > carried - lacks, "{writers} against {replica}: they were stopped: {outcome:?}");
        }
    }

    #[test]
    fn a_slow_in_sync_replica_does_not_fall_out_of_the_log() {
        let writers = 200 * MB;
        let replica = 50 * MB;
        let stream = Simulation { log_bytes_max: LOG_BYTES_MAX, writers, replica, lacks: 0, stage: Stage::InSync };
        let outcome = stream.run(30_000);
        assert!(outcome.lag_max < LOG_BYTES_MAX / 2, "{outcome:?}");
        assert!(outcome.held_ms < 30_000 * 4 / 5, "{outcome:?}");
    }

    #[test]
    fn a_long_record_in_transit_does_not_make_a_replica_count_as_slow() {
        let mut pace = Pace::default();
        let mut writers = Writers::default();
        let mut now = Mono(1);
        let mut wait = |taken_bytes: u64, lacks_bytes: usize, appended: u64| {
            now = now.plus(PERIOD);
            writers.record(appended, now);
            let lag = Lag { taken_bytes, lacks_bytes, room_bytes: 60 << 20 };
            pace.wait(Stage::CatchingUp, lag, &writers, now, PERIOD)
        };
        for sample in 1..=10 {
            wait(sample * 2 * MB, 30 << 20, sample * 20_000);
        }
        for sample in 1..=40 {
            assert_eq!(wait(20 * MB, 100 << 20, 200_000 + sample * 20_000), Duration::ZERO, "sample {sample}");
        }
    }

    #[test]
    fn during_the_scan_the_wait_grows_with_the_replicas_lag() {
        let wait = |lacks_bytes: usize, log_bytes_max: usize| {
            let lag = Lag { taken_bytes: 0, lacks_bytes, room_bytes: log_bytes_max - lacks_bytes };
            Pace::default().wait(Stage::Scanning, lag, &Writers::default(), Mono(1), PERIOD)
        };
        let most = SCAN_LAG_BYTES_MAX;
        assert_eq!(wait(most / 4, 64 << 20), Duration::ZERO);
        assert_eq!(wait(most * 5 / 8, 64 << 20), PERIOD / 2);
        assert!(wait(most + 1, 64 << 20) > PERIOD, "all of the time");
        assert!(wait(501, 1_000) > PERIOD, "before a small log drops anything");
    }

    /// At the end of a scan, the kernel's buffers can hold more than a small log does.
    #[test]
    fn writers_stop_while_a_replica_lags_by_more_than_the_log_holds() {
        let mut pace = Pace::default();
        let lag = Lag { taken_bytes: 0, lacks_bytes: 4 << 20, room_bytes: 0 };
        assert!(pace.wait(Stage::CatchingUp, lag, &busy_writers(), Mono(1), PERIOD) > PERIOD, "all of the time");
    }

    #[test]
    fn one_long_record_in_a_short_moment_does_not_stop_writers_for_good() {
        let mut pace = Pace::default();
        let mut writers = busy_writers();
        let mut now = Mono(1).plus(PERIOD * 4);
        writers.record_pause(PERIOD - Duration::from_micros(100));
        let lag = Lag { taken_bytes: 34 * MB, lacks_bytes: 0, room_bytes: LOG_BYTES_MAX as usize };
        let waits = [(); 2].map(|()| {
            now = now.plus(PERIOD);
            writers.record(lag.taken_bytes, now);
            let wait = pace.wait(Stage::InSync, lag, &writers, now, PERIOD);
            writers.record_pause(wait);
            wait
        });
        assert!(waits[0] > PERIOD / 2 && waits[1].is_zero(), "{waits:?}");
    }

    fn busy_writers() -> Writers {
        let mut writers = Writers::default();
        (0..5).for_each(|sample| writers.record(sample * MB, Mono(1).plus(PERIOD * sample as u32)));
        writers
    }

    #[test]
    fn writers_do_not_wait_for_a_stalled_replica() {
        let progress = Progress::default();
        let now = Mono(5_000_000_000);
        progress.start_scan();
        assert_eq!(progress.reached(now), None, "nothing was sent yet");
        progress.record_sent(Seq(7), now);
        assert_eq!(progress.reached(now), Some(StreamPosition { seq: Seq(7), is_scanning: true }));
        assert_eq!(progress.reached(now.plus(STALL_TIMEOUT)), None);
    }

    #[test]
    fn after_the_first_ack_only_acks_count_as_progress() {
        let progress = Progress::default();
        let now = Mono(5_000_000_000);
        progress.start_scan();
        progress.record_sent(Seq(9), now);
        assert!(!progress.record_ack(Seq(7), now));
        progress.record_sent(Seq(9), now);
        assert_eq!(progress.reached(now), Some(StreamPosition { seq: Seq(7), is_scanning: false }));
        assert!(progress.record_ack(Seq(7), now), "it has come no further");
        progress.record_sent(Seq(99), now.plus(STALL_TIMEOUT));
        assert_eq!(
            progress.reached(now.plus(STALL_TIMEOUT)),
            None,
            "nobody waits for one that takes all and holds nothing"
        );
    }
}
