//! The serving threads' counters.
//!
//! Each serving thread writes its own set, on its own cache lines, so that counting costs a plain addition.
//! [`Stats::totals`] reads and sums all sets.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use ringmaster_engine::{CommandSpec, Group, Lookups, commands};
use ringmaster_replica::Mono;
use ringmaster_ring::{CommandWork, LongestWrite, Work, log_time};
use ringmaster_runtime::stats::{CommandTotals, TIME_BUCKETS, TimeHistogram};

use super::acl::CommandId;
use super::longest::LongestWrites;

/// How many distinct error codes are counted, as in Valkey.
const ERROR_CODES_MAX: usize = 128;
/// A longer first word is not treated as an error code. Scripts can return any text as an error.
const ERROR_CODE_BYTES_MAX: usize = 32;

/// Errors with which a healthy member asks clients to retry, elsewhere or later. Every handover causes some.
const RETRY_ERRORS: [&[u8]; 7] =
    [b"MOVED ", b"ASK ", b"TRYAGAIN ", b"CLUSTERDOWN ", b"READONLY ", b"NOSCRIPT ", b"THROTTLED "];

/// The counters of all serving threads.
#[derive(Debug, Default)]
pub struct Stats {
    /// Unset until the serving threads start.
    threads: OnceLock<Vec<Arc<Counters>>>,
    /// How many replies were errors, by the error's code.
    errors: Mutex<BTreeMap<String, u64>>,
    /// How many requests ACL rules denied, by the reason that `ACL LOG` shows.
    denials: Mutex<BTreeMap<&'static str, u64>>,
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// One thread's counters. Only that thread adds to them.
        #[derive(Debug)]
        #[repr(align(128))]
        pub(crate) struct Counters {
            $($name: Counter,)*
            commands_by_id: Vec<CommandCounters>,
            /// Hits and misses, indexed by bucket number. Index 0 counts those outside buckets.
            bucket_lookups: [[Counter; 2]; 256],
            pub(crate) longest_writes: LongestWrites,
            /// Requests for commands that this version does not know.
            pub(crate) unknown: Counter,
            /// A heartbeat for the watchdog: increases for as long as the thread runs.
            pub(crate) pulse: Counter,
        }

        /// The sums of all serving threads since the process started, or since `CONFIG RESETSTAT`.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct Totals {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counters {
            fn new() -> Self {
                let commands_by_id = CommandId::all().map(|_| CommandCounters::default()).collect();
                let (longest_writes, unknown, pulse) = Default::default();
                let bucket_lookups = std::array::from_fn(|_| Default::default());
                Self { $($name: Counter::default(),)* commands_by_id, bucket_lookups, longest_writes, unknown, pulse }
            }

            fn add_to(&self, totals: &mut Totals) {
                $(totals.$name = totals.$name.saturating_add(self.$name.read());)*
            }

            fn reset(&self) {
                $(self.$name.set(0);)*
                self.unknown.set(0);
                self.bucket_lookups.iter().flatten().for_each(|counter| counter.set(0));
                self.commands_by_id.iter().for_each(CommandCounters::reset);
            }

            $(
                pub(crate) fn $name(&self) -> &Counter {
                    &self.$name
                }
            )*
        }
    };
}

counters! {
    /// Requests that were executed or refused.
    commands,
    connections_accepted,
    /// Connections refused because there were already `connections_max`.
    connections_refused,
    bytes_read,
    bytes_written,
    /// Requests answered with MOVED.
    moved,
    /// Connections that were forwarded to the primary, with cluster mode off.
    forwarded,
    /// Reads that this member answered as a replica, under a read lease.
    replica_reads,
    /// Requests that had to wait because the member's role was about to change.
    parked,
    /// Reads that were executed again because a role change invalidated the first reply.
    rerun,
    /// Connections closed because an executed request can never get a correct reply.
    unanswerable,
    protocol_errors,
    /// Connections closed because their replies were not read.
    slow_readers,
    auth_failures,
    /// Replies that were errors.
    errors,
    /// Keys that commands read and found.
    keyspace_hits,
    /// Keys that commands read and did not find.
    keyspace_misses,
}

/// The memory figures that INFO reports beside the current ones.
#[derive(Debug)]
pub(crate) struct MemoryStats {
    /// The process's resident memory before it held any data.
    pub(crate) startup_bytes: u64,
    peak_bytes: AtomicU64,
    bucket_peak_bytes: Mutex<BTreeMap<u8, u64>>,
}

impl MemoryStats {
    pub(super) fn at_startup() -> Self {
        let startup_bytes = ringmaster_runtime::memory::resident_bytes().unwrap_or(0);
        Self { startup_bytes, peak_bytes: AtomicU64::new(0), bucket_peak_bytes: Mutex::default() }
    }

    /// Records the data's current size, and returns the highest size so far.
    pub(crate) fn sample_peak(&self, used_bytes: u64) -> u64 {
        self.peak_bytes.fetch_max(used_bytes, Ordering::Relaxed).max(used_bytes)
    }

    /// Like [`Self::sample_peak`], for the data of one bucket.
    pub(crate) fn sample_bucket_peak(&self, bucket: u8, used_bytes: u64) -> u64 {
        let mut peaks = self.bucket_peak_bytes.lock();
        *peaks.entry(bucket).and_modify(|peak| *peak = used_bytes.max(*peak)).or_insert(used_bytes)
    }

    pub(super) fn reset_bucket_peak(&self, bucket: u8) {
        self.bucket_peak_bytes.lock().remove(&bucket);
    }
}

/// Recent per-second rates.
#[derive(Debug, Default)]
pub(crate) struct Rates {
    pub(crate) commands: AtomicU64,
    pub(crate) bytes_read: AtomicU64,
    pub(crate) bytes_written: AtomicU64,
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
}

impl Rates {
    /// Updates the rates from two snapshots of the totals.
    pub(crate) fn update(&self, before: &Totals, now: &Totals, elapsed_ms: u64) {
        let rate = |before: u64, now: u64| now.saturating_sub(before).saturating_mul(1_000) / elapsed_ms.max(1);
        self.commands.store(rate(before.commands, now.commands), Ordering::Relaxed);
        self.bytes_read.store(rate(before.bytes_read, now.bytes_read), Ordering::Relaxed);
        self.bytes_written.store(rate(before.bytes_written, now.bytes_written), Ordering::Relaxed);
        self.hits.store(rate(before.keyspace_hits, now.keyspace_hits), Ordering::Relaxed);
        self.misses.store(rate(before.keyspace_misses, now.keyspace_misses), Ordering::Relaxed);
    }
}

/// One in this many executions is timed.
pub(crate) const SAMPLE_INTERVAL: u64 = 32;

impl Stats {
    /// The counters for `threads` serving threads, created on the first call.
    pub(crate) fn of_threads(&self, threads: usize) -> &[Arc<Counters>] {
        self.threads.get_or_init(|| (0..threads).map(|_| Arc::new(Counters::new())).collect())
    }

    fn threads(&self) -> &[Arc<Counters>] {
        self.threads.get().map(Vec::as_slice).unwrap_or_default()
    }

    /// Each thread's heartbeat counter.
    pub(crate) fn pulses(&self) -> impl Iterator<Item = u64> {
        self.threads().iter().map(|thread| thread.pulse.read())
    }

    /// The longest write of the last minute on any thread.
    pub(crate) fn longest_write(&self, now: Mono) -> Option<LongestWrite> {
        let of_threads = self.threads().iter().filter_map(|thread| thread.longest_writes.longest(now));
        of_threads.max_by_key(|write| write.took_us)
    }

    /// The sums over all threads.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        self.threads().iter().for_each(|thread| thread.add_to(&mut totals));
        totals
    }

    /// The totals of every command that was sent at least once. A container command includes its subcommands.
    #[must_use]
    pub fn by_command(&self) -> Vec<CommandTotals> {
        commands().filter_map(|spec| self.sum(spec.name, CommandId::from(spec).with_subcommands())).collect()
    }

    /// Like [`Self::by_command`], but lists each subcommand separately, as in `config|get`.
    pub(crate) fn by_subcommand(&self) -> Vec<CommandTotals> {
        CommandId::all().filter_map(|id| self.sum(id.name(), std::iter::once(id))).collect()
    }

    fn counters_of(&self, ids: impl Iterator<Item = CommandId>) -> impl Iterator<Item = &CommandCounters> {
        ids.flat_map(|id| self.threads().iter().filter_map(move |thread| thread.of_command(id)))
    }

    fn sum(&self, name: &'static str, ids: impl Iterator<Item = CommandId>) -> Option<CommandTotals> {
        let times = TimeHistogram::default();
        let mut sum = CommandTotals { name, calls: 0, execution_us: 0, timed_ns: 0, rejected: 0, failed: 0, times };
        for counted in self.counters_of(ids).filter(|counted| counted.all_calls() > 0 || counted.rejected.read() > 0) {
            sum.calls = sum.calls.saturating_add(counted.all_calls());
            sum.execution_us = sum.execution_us.saturating_add(counted.execution_us());
            sum.timed_ns = sum.timed_ns.saturating_add(counted.timed_ns.read());
            sum.rejected = sum.rejected.saturating_add(counted.rejected.read());
            sum.failed = sum.failed.saturating_add(counted.failed.read());
            sum.times.0.iter_mut().zip(&counted.times).for_each(|(sum, count)| *sum += count.read());
        }
        (sum.calls > 0 || sum.rejected > 0).then_some(sum)
    }

    fn counters_of_bucket(&self, bucket: u8) -> impl Iterator<Item = &[Counter; 2]> {
        self.threads().iter().filter_map(move |thread| thread.bucket_lookups.get(usize::from(bucket)))
    }

    /// The hits and misses in a bucket, or outside buckets for 0.
    pub fn lookups_of_bucket(&self, bucket: u8) -> Lookups {
        let read = |[hits, misses]: &[Counter; 2]| Lookups { hits: hits.read(), misses: misses.read() };
        self.counters_of_bucket(bucket).map(read).fold(Lookups::default(), Lookups::plus)
    }

    /// A new bucket may have the number of a deleted one, and must not see its counts.
    pub(crate) fn reset_bucket(&self, bucket: u8) {
        self.counters_of_bucket(bucket).flatten().for_each(|counter| counter.set(0));
    }

    pub(crate) fn record_denial(&self, reason: &'static str) {
        *self.denials.lock().entry(reason).or_default() += 1;
    }

    pub(crate) fn denials(&self, reason: &str) -> u64 {
        self.denials.lock().get(reason).copied().unwrap_or(0)
    }

    /// The executed work, excluding connection, cluster and server commands. Clients send those whenever they connect
    /// to a new primary, and expect some of them to fail.
    pub(crate) fn work(&self) -> Work {
        let is_work = |spec: &&CommandSpec| !matches!(spec.group, Group::Cluster | Group::Connection | Group::Server);
        let known = commands().filter(is_work).map(|spec| {
            let sum = |read: fn(&CommandCounters) -> u64| {
                self.counters_of(CommandId::from(spec).with_subcommands()).map(read).fold(0, u64::wrapping_add)
            };
            let work = CommandWork {
                succeeded: sum(|it| it.succeeded.read()),
                failed: sum(|it| it.failed_permanently.read()),
                timed: sum(|it| it.timed_successes.read()),
                log_time: sum(|it| it.log_time.read()),
            };
            (spec.name, work)
        });
        let failed = self.threads().iter().map(|thread| thread.unknown.read()).sum();
        let all = known.chain([("unknown", CommandWork { failed, ..CommandWork::default() })]);
        all.filter(|(_, work)| *work != CommandWork::default()).map(|(name, work)| (name.to_owned(), work)).collect()
    }

    /// Resets all counters. Concurrent additions by other threads may survive the reset.
    pub(crate) fn reset(&self) {
        self.threads().iter().for_each(|thread| thread.reset());
        self.errors.lock().clear();
        self.denials.lock().clear();
    }

    /// Counts an error reply by its first word. A one-word error has no code, and counts as `ERR`.
    #[cold]
    pub(crate) fn record_error(&self, reply: &[u8]) {
        let text = reply.strip_prefix(b"-").unwrap_or(reply);
        let end = text.iter().take(ERROR_CODE_BYTES_MAX + 1).position(u8::is_ascii_whitespace);
        let code = end.filter(|end| text.get(*end) == Some(&b' ')).and_then(|end| text.get(..end)).unwrap_or(b"ERR");
        // These characters would break the line of INFO.
        let code = String::from_utf8_lossy(code).replace(['#', ':'], "_");
        let mut errors = self.errors.lock();
        if let Some(count) = errors.get_mut(&*code) {
            *count = count.saturating_add(1);
        } else if errors.len() < ERROR_CODES_MAX {
            errors.insert(code, 1);
        }
    }

    /// How many replies were errors, by the error's code.
    #[must_use]
    pub fn errors(&self) -> BTreeMap<String, u64> {
        self.errors.lock().clone()
    }
}

impl Counters {
    pub(crate) fn of_command(&self, id: CommandId) -> Option<&CommandCounters> {
        self.commands_by_id.get(usize::from(id.0))
    }

    #[inline]
    pub(crate) fn add_lookups(&self, bucket: Option<u8>, lookups: Lookups) {
        self.keyspace_hits().add(lookups.hits);
        self.keyspace_misses().add(lookups.misses);
        if let Some([hits, misses]) = self.bucket_lookups.get(usize::from(bucket.unwrap_or(0))) {
            hits.add(lookups.hits);
            misses.add(lookups.misses);
        }
    }
}

/// A number that one thread adds to and any thread reads.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        // One writer: no locked instruction is needed.
        self.set(self.read().wrapping_add(count));
    }

    pub(crate) fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
pub(crate) struct CommandCounters {
    /// Top-level executions. Only these are timed, and only these count as [`Work`].
    calls: Counter,
    /// Requests that another member counts.
    skipped: Counter,
    /// Executions by transactions and scripts.
    pub(crate) nested: Counter,
    pub(crate) rejected: Counter,
    succeeded: Counter,
    pub(crate) failed: Counter,
    /// Failed and rejected requests that clients do not retry.
    failed_permanently: Counter,
    timed_successes: Counter,
    log_time: Counter,
    /// How many of `calls` the timed samples represent.
    timed_calls: Counter,
    timed_ns: Counter,
    times: [Counter; TIME_BUCKETS],
}

impl CommandCounters {
    /// Counts an execution, with its reply if that is an error, and with its time if it was timed.
    #[inline]
    pub(crate) fn count(&self, error: Option<&[u8]>, nanos: Option<u64>) {
        self.calls.add(1);
        match error {
            None => self.succeeded.add(1),
            Some(error) => self.count_failure(error),
        }
        let Some(nanos) = nanos else { return };
        self.sample(nanos);
        if error.is_none() {
            self.timed_successes.add(1);
            self.log_time.add(log_time(nanos));
        }
    }

    #[cold]
    fn count_failure(&self, error: &[u8]) {
        self.failed.add(1);
        self.failed_permanently.add(is_final(error).into());
    }

    pub(crate) fn reject(&self, error: &[u8]) {
        self.rejected.add(1);
        self.failed_permanently.add(is_final(error).into());
    }

    /// Records a request that another member counts, so that a member that only forwards does not time every request.
    pub(crate) fn skip(&self) {
        self.skipped.add(1);
    }

    fn all_calls(&self) -> u64 {
        self.calls.read().wrapping_add(self.nested.read())
    }

    /// Whether the next execution is one of those that are timed.
    pub(crate) fn is_sampled(&self) -> bool {
        self.calls.read().wrapping_add(self.skipped.read()).is_multiple_of(SAMPLE_INTERVAL)
    }

    /// Records the duration of the last execution. It is weighted by the calls since the previous sample, so that
    /// commands that are always timed weigh the same as others.
    pub(crate) fn sample(&self, nanos: u64) {
        let calls = self.calls.read();
        let weight = calls.saturating_sub(self.timed_calls.read());
        self.timed_calls.set(calls);
        self.timed_ns.add(nanos.saturating_mul(weight));
        if let Some(count) = self.times.get(TimeHistogram::bucket_of(nanos)) {
            count.add(weight);
        }
    }

    fn execution_us(&self) -> u64 {
        let calls = self.all_calls();
        let timed = self.timed_calls.read();
        let ns = self.timed_ns.read();
        let estimate = u128::from(ns) * u128::from(calls) / u128::from(timed.max(1)) / 1_000;
        u64::try_from(estimate).unwrap_or(u64::MAX)
    }

    fn reset(&self) {
        let Self {
            calls,
            skipped,
            nested,
            rejected,
            succeeded,
            failed,
            failed_permanently,
            timed_successes,
            log_time,
            timed_calls,
            timed_ns,
            times,
        } = self;
        [skipped, nested, succeeded, failed_permanently, timed_successes, log_time]
            .into_iter()
            .for_each(|counter| counter.set(0));
        [calls, rejected, failed, timed_calls, timed_ns].into_iter().chain(times).for_each(|counter| counter.set(0));
    }
}

fn is_final(error: &[u8]) -> bool {
    !RETRY_ERRORS.iter().any(|code| error.strip_prefix(b"-").unwrap_or(error).starts_with(code))
}

/// Formats a byte count as Redis does, for example `1.50G`.
pub(crate) fn human(bytes: u64) -> String {
    const UNITS: [(&str, u32); 4] = [("T", 40), ("G", 30), ("M", 20), ("K", 10)];
    match UNITS.iter().find(|(_, shift)| bytes >> shift > 0) {
        Some((unit, shift)) => format!("{:.2}{unit}", bytes as f64 / (1u64 << shift) as f64),
        None => format!("{bytes}B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shortened_as_redis_does() {
        for (bytes, text) in [(0, "0B"), (1_023, "1023B"), (1 << 10, "1.00K"), (1_610_612_736, "1.50G")] {
            assert_eq!(human(bytes), text);
        }
    }

    #[test]
    fn every_command_is_counted_in_its_own_row() {
        for spec in commands() {
            assert_eq!(CommandId::from(spec).name(), spec.name);
        }
    }

    #[test]
    fn totals_are_sums_over_threads_and_a_reset_clears_them() {
        let stats = Stats::default();
        for thread in stats.of_threads(3) {
            thread.moved().add(2);
        }
        assert_eq!(stats.totals(), Totals { moved: 6, ..Totals::default() });
        stats.reset();
        assert_eq!(stats.totals(), Totals::default());
    }

    #[test]
    fn times_are_bucketed_by_powers_of_two_and_scaled_to_all_calls() {
        let mut times = TimeHistogram::default();
        for us in [0, 1, 2, 3, 4, 5, 70_000_000, u64::MAX / 1_000] {
            times.0[TimeHistogram::bucket_of(us * 1_000)] += 1;
        }
        let steps: Vec<_> = times.cumulative(80).collect();
        assert_eq!(steps, [(1, 20), (2, 30), (4, 50), (8, 60), (1 << 26, 80)]);
        assert_eq!([50.0, 75.0, 100.0].map(|percent| times.percentile(percent)), [4, 8, 1 << 26]);
        assert_eq!(TimeHistogram::default().percentile(99.0), 0);
    }

    #[test]
    fn work_leaves_out_redirections_and_what_clients_send_when_they_connect() {
        let stats = Stats::default();
        for thread in stats.of_threads(2) {
            let of = |name: &[u8]| thread.of_command(ringmaster_engine::lookup(name).unwrap().into()).unwrap();
            of(b"GET").count(None, Some(1_024));
            of(b"GET").count(None, None);
            of(b"GET").count(Some(b"-MOVED 1 10.0.0.1:6379"), Some(50));
            of(b"GET").count(Some(b"-WRONGTYPE no string"), None);
            of(b"HELLO").count(Some(b"-NOPROTO unsupported"), None);
        }
        let gets = CommandWork { succeeded: 4, failed: 2, timed: 2, log_time: 320 };
        assert_eq!(stats.work(), Work::from([("get".to_owned(), gets)]));
        stats.reset();
        assert!(stats.work().is_empty());
    }

    #[test]
    fn errors_are_counted_by_their_code() {
        let stats = Stats::default();
        let no_code = format!("-{}\r\n", "X".repeat(ERROR_CODE_BYTES_MAX + 1));
        ["-ERR no such key\r\n", "-WRONGTYPE x\r\n", "-ERR other\r\n", "-LONELY\r\n", &no_code]
            .iter()
            .for_each(|reply| stats.record_error(reply.as_bytes()));
        let expected = [("ERR", 4), ("WRONGTYPE", 1)].map(|(code, count)| (code.to_owned(), count));
        assert_eq!(stats.errors(), BTreeMap::from(expected));
        stats.reset();
        assert!(stats.errors().is_empty());
    }

    #[test]
    fn a_timed_execution_stands_for_those_since_the_last_one() {
        let counters = CommandCounters::default();
        for us in [2, 4] {
            counters.calls.add(SAMPLE_INTERVAL);
            counters.sample(us * 1_000);
        }
        assert_eq!(counters.timed_ns.read(), 6_000 * SAMPLE_INTERVAL);
        // These calls are not timed, so only the estimate grows.
        counters.calls.add(2);
        assert_eq!(
            (counters.execution_us(), counters.timed_ns.read()),
            (6 * SAMPLE_INTERVAL + 6, 6_000 * SAMPLE_INTERVAL)
        );
    }

    #[test]
    fn what_a_scrape_reads_never_shrinks() {
        let stats = Stats::default();
        let [thread] = stats.of_threads(1) else { panic!("one thread") };
        let counters = &thread.commands_by_id[0];
        let mut before = (0, Vec::new());
        // A slow first execution among fast ones.
        for took_ns in std::iter::once(100_000_000).chain([1_000; 200]) {
            let is_sampled = counters.is_sampled();
            counters.calls.add(1);
            if is_sampled {
                counters.sample(took_ns);
            }
            let command = stats.by_command().remove(0);
            let now = (command.timed_ns, command.times.counts().map(|(_, count)| count).collect::<Vec<_>>());
            assert!(now.0 >= before.0 && now.1.iter().zip(&before.1).all(|(now, before)| now >= before));
            before = now;
        }
        assert_eq!(before.1.iter().sum::<u64>(), 193);
    }
}
