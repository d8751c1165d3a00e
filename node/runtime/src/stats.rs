//! The statistics that the server and the cluster report for status and metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use ringmaster_ring::{LongestWrite, RequestRates, Work};

/// One metric value of one member.
#[derive(Clone, Debug)]
pub struct Sample {
    /// Without the prefix `ringmaster_`, and without `_total`.
    pub name: &'static str,
    pub help: &'static str,
    pub value: SampleValue,
}

#[derive(Clone, Debug)]
pub enum SampleValue {
    /// Never decreases during the life of the process.
    Counter(u64),
    Gauge(f64),
    /// A counter for each value of the label `reason`.
    ByReason(Vec<(&'static str, u64)>),
}

pub fn by_reason(name: &'static str, help: &'static str, reasons: &[&'static str], counts: &[AtomicU64]) -> Sample {
    let counts = counts.iter().map(|count| count.load(Ordering::Relaxed));
    Sample { name, help, value: SampleValue::ByReason(reasons.iter().copied().zip(counts).collect()) }
}

pub fn gauge(name: &'static str, help: &'static str, value: f64) -> Sample {
    Sample { name, help, value: SampleValue::Gauge(value) }
}

/// The server's statistics about its clients.
pub trait ClientStats: Send + Sync {
    /// How many clients are connected.
    fn clients(&self) -> u64;
    /// How many clients use TLS. `None` if TLS is not offered.
    fn clients_over_tls(&self) -> Option<u64> {
        None
    }
    /// How many clients use TLS, but at least 1 if one has disconnected in the last `_within_ms`.
    fn recent_clients_over_tls(&self, _within_ms: u64) -> u64 {
        0
    }
    /// The applications' connections, with and without a sidecar.
    fn connections(&self) -> ringmaster_ring::ConnectionCounts {
        ringmaster_ring::ConnectionCounts::default()
    }
    /// How long ago a client last sent a command, in ms.
    fn last_use_ms(&self) -> Option<u64>;
    /// The longest write of the last minute.
    fn longest_write(&self) -> Option<LongestWrite> {
        None
    }
    /// The work that was executed for clients.
    fn work(&self) -> Work {
        Work::new()
    }
    /// The current request rates.
    fn rates(&self) -> Option<RequestRates> {
        None
    }
    /// Whether any user needs a password.
    fn has_passwords(&self) -> bool {
        false
    }
    /// The server's counters and gauges.
    fn samples(&self) -> Vec<Sample>;
    /// The totals for each command that clients have sent. Empty if this member serves no clients.
    fn commands(&self) -> Vec<CommandTotals> {
        Vec::new()
    }
}

/// The statistics of one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandTotals {
    pub name: &'static str,
    pub calls: u64,
    /// The estimated total execution time. Not every execution is timed.
    pub execution_us: u64,
    /// The total execution time up to the last timed execution. Unlike the estimate, it never decreases.
    pub timed_ns: u64,
    /// Refused before execution.
    pub rejected: u64,
    /// Answered with an error.
    pub failed: u64,
    /// The distribution of execution times.
    pub times: TimeHistogram,
}

/// A histogram of execution times. The first bucket counts times up to 1 µs, and each further bucket doubles the bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeHistogram(pub [u64; TIME_BUCKETS]);

/// The number of histogram buckets. The last one counts times over a minute.
pub const TIME_BUCKETS: usize = 27;

impl TimeHistogram {
    pub fn bucket_of(nanos: u64) -> usize {
        let us = nanos.div_ceil(1_000).max(1);
        // 2^bucket is the smallest power of two that is at least `us`.
        let bucket = u64::BITS - (us - 1).leading_zeros();
        usize::try_from(bucket).unwrap_or(TIME_BUCKETS).min(TIME_BUCKETS - 1)
    }

    pub fn sum(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Records `count` executions of the same duration.
    pub fn record(&mut self, nanos: u64, count: u64) {
        if let Some(sum) = self.0.get_mut(Self::bucket_of(nanos)) {
            *sum += count;
        }
    }

    /// Merges another histogram into this one.
    pub fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum = sum.saturating_add(count));
    }

    /// Each bucket's upper bound in µs, and its count. The last bucket has no bound.
    pub fn counts(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        self.0
            .into_iter()
            .enumerate()
            .map(|(bucket, count)| ((bucket + 1 < TIME_BUCKETS).then_some(1 << bucket), count))
    }

    /// The cumulative distribution, scaled to `calls`: for each non-empty bucket, its bound in µs and the number of
    /// calls within that bound.
    pub fn cumulative(&self, calls: u64) -> impl Iterator<Item = (u64, u64)> {
        let sum = u128::from(self.sum().max(1));
        let mut seen = 0;
        self.0.into_iter().enumerate().filter(|(_, count)| *count > 0).map(move |(bucket, count)| {
            seen += count;
            let within = u128::from(seen) * u128::from(calls) / sum;
            (1 << bucket, u64::try_from(within).unwrap_or(u64::MAX))
        })
    }

    /// The time in µs that `percent` percent of the executions did not exceed.
    #[must_use]
    pub fn percentile(&self, percent: f64) -> u64 {
        let wanted = (self.sum() as f64 * percent / 100.0).ceil().max(1.0) as u64;
        self.cumulative(self.sum()).find(|(_, seen)| *seen >= wanted).map_or(0, |(within_us, _)| within_us)
    }
}
