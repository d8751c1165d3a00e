//! The LATENCY monitor: recent latency spikes by event type, recorded once `latency-monitor-threshold` is set.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;

/// The samples kept per event type, as in Valkey.
const SAMPLES_MAX: usize = 160;

/// One latency spike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) unix_s: u64,
    pub(crate) took_ms: u64,
}

/// The events of one kind.
#[derive(Clone, Debug, Default)]
pub(crate) struct Series {
    /// The worst spike of each second, oldest first.
    pub(crate) samples: VecDeque<Sample>,
    /// The all-time maximum.
    pub(crate) max_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct LatencyMonitor(Mutex<BTreeMap<&'static str, Series>>);

impl LatencyMonitor {
    pub(crate) fn record(&self, event: &'static str, sample: Sample) {
        let mut events = self.0.lock();
        let series = events.entry(event).or_default();
        series.max_ms = series.max_ms.max(sample.took_ms);
        match series.samples.back_mut() {
            Some(last) if last.unix_s == sample.unix_s => last.took_ms = last.took_ms.max(sample.took_ms),
            _ => series.samples.push_back(sample),
        }
        if series.samples.len() > SAMPLES_MAX {
            series.samples.pop_front();
        }
    }

    pub(crate) fn all(&self) -> BTreeMap<&'static str, Series> {
        self.0.lock().clone()
    }

    /// Clears the named event types, or all if none is named. Returns how many were cleared.
    pub(crate) fn reset(&self, named: &[&[u8]]) -> usize {
        let mut events = self.0.lock();
        let before = events.len();
        events.retain(|event, _| {
            !named.is_empty() && !named.iter().any(|name| name.eq_ignore_ascii_case(event.as_bytes()))
        });
        before.saturating_sub(events.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_second_keeps_one_sample_and_old_ones_are_dropped() {
        let monitor = LatencyMonitor::default();
        for (unix_s, took_ms) in [(1, 5), (1, 9), (1, 7), (2, 6)] {
            monitor.record("command", Sample { unix_s, took_ms });
        }
        let series = monitor.all().remove("command").unwrap();
        assert_eq!(series.max_ms, 9);
        assert_eq!(series.samples, [Sample { unix_s: 1, took_ms: 9 }, Sample { unix_s: 2, took_ms: 6 }]);
        (10..10 + SAMPLES_MAX as u64).for_each(|unix_s| monitor.record("command", Sample { unix_s, took_ms: 1 }));
        assert_eq!(monitor.all().remove("command").unwrap().samples.front().unwrap().unix_s, 10);
        assert_eq!((monitor.reset(&[b"other"]), monitor.reset(&[b"COMMAND"]), monitor.reset(&[])), (0, 1, 0));
    }
}
