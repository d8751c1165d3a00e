//! Measures a replica's lag in the work that records name, so that writers are throttled for it as they are for bytes.

use std::collections::VecDeque;

use ringmaster_engine::Lag;
use ringmaster_replica::Mono;
use ringmaster_ring::Seq;

use super::Writers;

#[derive(Debug, Default)]
pub(crate) struct WorkHistory {
    /// How fast clients cause work.
    pub(crate) writers: Writers,
    /// The engine's total work before the first sample.
    base_bytes: u64,
    /// The log's end and the total work, for each period in which that rose.
    samples: VecDeque<(Seq, u64)>,
}

impl WorkHistory {
    /// Call this once per period.
    pub(crate) fn record(&mut self, end: Seq, total_bytes: u64, now: Mono) {
        self.writers.record(total_bytes, now);
        if total_bytes > self.total_bytes() {
            self.samples.push_back((end, total_bytes));
        }
    }

    /// Drops the samples that every replica has reached, and those of a log that was discarded.
    pub(crate) fn forget(&mut self, reached: Seq, end: Seq) {
        while let Some((_, bytes)) = self.samples.pop_front_if(|(seq, _)| *seq <= reached || *seq > end) {
            self.base_bytes = bytes;
        }
    }

    /// The lag of a replica that has all records up to `seq`. Work takes no room in the log.
    pub(crate) fn lag_after(&self, seq: Seq) -> Lag {
        let reached = self.samples.iter().take_while(|(end, _)| *end <= seq).last();
        let taken_bytes = reached.map_or(self.base_bytes, |(_, bytes)| *bytes);
        let lacks_bytes = usize::try_from(self.total_bytes() - taken_bytes).unwrap_or(usize::MAX);
        Lag { taken_bytes, lacks_bytes, room_bytes: usize::MAX }
    }

    fn total_bytes(&self) -> u64 {
        self.samples.back().map_or(self.base_bytes, |(_, bytes)| *bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_lacks_the_work_of_the_periods_that_it_has_not_reached() {
        let mut history = WorkHistory::default();
        for (end, total_bytes) in [(10, 100), (20, 100), (30, 700)] {
            history.record(Seq(end), total_bytes, Mono(end));
        }
        let lacks = |history: &WorkHistory| [9, 10, 29, 30].map(|seq| history.lag_after(Seq(seq)).lacks_bytes);
        assert_eq!(lacks(&history), [700, 600, 600, 0]);
        history.forget(Seq(10), Seq(30));
        assert_eq!(lacks(&history), [600, 600, 600, 0]);
        history.forget(Seq(0), Seq(0));
        assert_eq!((lacks(&history), history.lag_after(Seq(0)).taken_bytes), ([0; 4], 700));
    }
}
