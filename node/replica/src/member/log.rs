//! Tracks which data a member holds: a log up to some record, a partial full sync, or nothing.

use std::collections::VecDeque;

use ringmaster_ring::{Position, Seq, ShardEpoch};

use super::HeldLog;
use crate::History;

/// Whether the member's data matches a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Data {
    /// The data reflects the log up to its end.
    Whole,
    /// Part of a full sync. Useless unless that sync completes.
    Partial,
    /// The I/O driver was asked to drop the data, and has not confirmed it yet.
    Discarding,
}

/// Records that may be applied and are not yet reported as applied.
#[derive(Clone, Copy, Debug)]
struct PendingRecords {
    epoch: ShardEpoch,
    first: Seq,
    last: Seq,
}

#[derive(Debug)]
pub(super) struct Log {
    pub(super) data: Data,
    pub(super) history: History,
    /// The last record that is applied.
    pub(super) end: Seq,
    arriving: VecDeque<PendingRecords>,
}

impl Log {
    pub(super) fn new(held: HeldLog) -> Self {
        let HeldLog { history, end } = held;
        Self { data: Data::Whole, history, end, arriving: VecDeque::new() }
    }

    pub(super) fn position(&self) -> Position {
        // A forgotten epoch is older than any that is known, so 0 compares and matches as it should.
        Position { epoch: self.history.epoch_at(self.end).unwrap_or_default(), seq: self.end }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.data == Data::Whole && self.end == Seq(0)
    }

    /// Whether every record that was cleared for applying has been applied.
    pub(super) fn is_applied(&self) -> bool {
        self.arriving.is_empty()
    }

    /// Whether these records directly follow those that were already applied or cleared for applying.
    pub(super) fn continues_with(&self, epoch: ShardEpoch, first: Seq, last: Seq) -> bool {
        let (before, before_epoch) = match self.arriving.back() {
            Some(arriving) => (arriving.last, arriving.epoch),
            // Not `history.last_epoch()`, which may be an epoch that this member served without writing a record.
            None => (self.end, self.position().epoch),
        };
        first == before.next() && last >= first && epoch >= before_epoch
    }

    pub(super) fn allow(&mut self, epoch: ShardEpoch, first: Seq, last: Seq) {
        self.arriving.push_back(PendingRecords { epoch, first, last });
    }

    /// Marks the records up to `last` as applied.
    pub(super) fn mark_applied(&mut self, last: Seq) {
        while let Some(arriving) = self.arriving.front().copied().filter(|arriving| arriving.first <= last) {
            self.history.begin(arriving.epoch, arriving.first);
            self.end = self.end.max(arriving.last.min(last));
            if arriving.last > last {
                break;
            }
            self.arriving.pop_front();
        }
    }

    pub(super) fn assert_invariants(&self) {
        assert!(self.history.is_ordered(), "{:?} is not in order", self.history);
        for (before, after) in self.arriving.iter().zip(self.arriving.iter().skip(1)) {
            assert!(after.first == before.last.next() && after.epoch >= before.epoch, "{after:?} follows {before:?}");
        }
        if let Some(next) = self.arriving.front().filter(|_| self.data == Data::Whole) {
            assert!((next.first..=next.last).contains(&self.end.next()), "{next:?} does not follow {}", self.end);
        }
    }

    pub(super) fn reset(&mut self, history: History, end: Seq) {
        self.data = Data::Whole;
        self.history = history;
        self.end = end;
        self.arriving.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_served_an_epoch_without_a_record_follows_an_older_log_that_is_longer() {
        let mut log = Log::new(HeldLog::default());
        log.allow(ShardEpoch(5), Seq(1), Seq(50));
        log.mark_applied(Seq(50));
        log.history.begin(ShardEpoch(7), Seq(51));
        assert!(log.continues_with(ShardEpoch(6), Seq(51), Seq(53)));
        log.allow(ShardEpoch(6), Seq(51), Seq(53));
        log.mark_applied(Seq(53));
        assert_eq!(log.position(), Position { epoch: ShardEpoch(6), seq: Seq(53) });
        assert_eq!(log.history.last_epoch(), ShardEpoch(6));
    }

    #[test]
    fn records_that_leave_a_gap_or_go_back_do_not_continue_a_log() {
        let mut log = Log::new(HeldLog::default());
        log.allow(ShardEpoch(3), Seq(1), Seq(4));
        assert!(log.continues_with(ShardEpoch(3), Seq(5), Seq(5)));
        assert!(!log.continues_with(ShardEpoch(3), Seq(6), Seq(6)), "a gap");
        assert!(!log.continues_with(ShardEpoch(3), Seq(4), Seq(5)), "a repetition");
        assert!(!log.continues_with(ShardEpoch(2), Seq(5), Seq(5)), "an older epoch after a newer one");
        assert_eq!(log.end, Seq(0), "nothing is held before it is applied");
    }
}
