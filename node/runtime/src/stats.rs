//! The figures that the server and the cluster report for status and metrics.

use ringmaster_ring::{LongestWrite, RequestRates, Work};

/// One number of one member.
#[derive(Clone, Debug)]
pub struct Sample {
    /// Without the prefix `ringmaster_`, and without `_total`.
    pub name: &'static str,
    pub help: &'static str,
    pub value: SampleValue,
}

#[derive(Clone, Copy, Debug)]
pub enum SampleValue {
    /// Only grows while the process lives.
    Counter(u64),
    Gauge(f64),
}

pub fn gauge(name: &'static str, help: &'static str, value: f64) -> Sample {
    Sample { name, help, value: SampleValue::Gauge(value) }
}

/// What the serving side knows of its clients.
pub trait ClientStats: Send + Sync {
    /// How many are connected.
    fn clients(&self) -> u64;
    /// How many of them use TLS; none where they cannot.
    fn clients_over_tls(&self) -> Option<u64> {
        None
    }
    /// The same, but at least 1 if such a client has left in the last `_within_ms`.
    fn clients_lately_over_tls(&self, _within_ms: u64) -> u64 {
        0
    }
    /// How long ago a client last sent a command, in ms.
    fn last_use_ms(&self) -> Option<u64>;
    /// The longest write of the last minute.
    fn longest_write(&self) -> Option<LongestWrite> {
        None
    }
    /// What was executed for them.
    fn work(&self) -> Work {
        Work::new()
    }
    /// Their present request rates.
    fn rates(&self) -> Option<RequestRates> {
        None
    }
    /// Whether any user needs a password.
    fn has_passwords(&self) -> bool {
        false
    }
    /// Its counters and gauges.
    fn samples(&self) -> Vec<Sample>;
    /// Every command that was sent; none where no client is served.
    fn commands(&self) -> Vec<CommandTotals> {
        Vec::new()
    }
}

/// What is known of one command's executions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandTotals {
    pub name: &'static str,
    pub calls: u64,
    /// How long all of them took, as an estimate: not every execution is timed.
    pub execution_us: u64,
    /// The same up to the last one that was timed: this never shrinks.
    pub timed_ns: u64,
    /// Refused before execution.
    pub rejected: u64,
    /// Answered with an error.
    pub failed: u64,
    /// How the times of those executions are spread.
    pub times: Times,
}

/// How many executions took how long: the first number counts those of up to 1 µs, and each further one those of up to twice as long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times(pub [u64; TIMES]);

/// The last of these numbers counts whatever took longer than a minute.
pub const TIMES: usize = 27;

impl Times {
    pub fn place(nanos: u64) -> usize {
        let us = nanos.div_ceil(1_000).max(1);
        // 2^place is the smallest power of two that is not below it.
        let place = u64::BITS - (us - 1).leading_zeros();
        usize::try_from(place).unwrap_or(TIMES).min(TIMES - 1)
    }

    pub fn sum(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Adds so many executions of the same duration.
    pub fn note(&mut self, nanos: u64, count: u64) {
        if let Some(sum) = self.0.get_mut(Self::place(nanos)) {
            *sum += count;
        }
    }

    /// Adds those of another command.
    pub fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum = sum.saturating_add(count));
    }

    /// How many executions took longer than half of so many µs and at most so many; none stands for any longer time.
    pub fn counts(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        self.0.into_iter().enumerate().map(|(place, count)| ((place + 1 < TIMES).then_some(1 << place), count))
    }

    /// How many of `calls` took at most so many µs, for each time that any took.
    pub fn steps(&self, calls: u64) -> impl Iterator<Item = (u64, u64)> {
        let (sum, mut seen) = (u128::from(self.sum().max(1)), 0);
        self.0.into_iter().enumerate().filter(|(_, count)| *count > 0).map(move |(place, count)| {
            seen += count;
            let within = u128::from(seen) * u128::from(calls) / sum;
            (1 << place, u64::try_from(within).unwrap_or(u64::MAX))
        })
    }

    /// The time in µs that this part of the executions did not exceed, in percent.
    #[must_use]
    pub fn percentile(&self, percent: f64) -> u64 {
        let wanted = (self.sum() as f64 * percent / 100.0).ceil().max(1.0) as u64;
        self.steps(self.sum()).find(|(_, seen)| *seen >= wanted).map_or(0, |(within_us, _)| within_us)
    }
}
