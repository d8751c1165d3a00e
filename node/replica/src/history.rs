//! Records the sequence number at which each epoch (one primary's term of office) began in a log.
//!
//! If the records with the same sequence number in two logs have the same epoch, the logs are equal up to that point,
//! because an epoch has one primary and a primary only appends. So a member can check whether its log is a prefix of
//! another without comparing records.

use ringmaster_ring::{Position, Rule, Seq, ShardEpoch};
use serde::{Deserialize, Serialize};

/// How many epochs a history remembers. A log that ends in an older epoch is not recognized as a prefix, so its member
/// needs a full sync.
pub const HISTORY_EPOCHS_MAX: usize = 256;

/// The first sequence number of each epoch that has records in a log, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    begins: Vec<(ShardEpoch, Seq)>,
}

impl History {
    /// Whether the epochs rise, and none begins before the previous one.
    pub(crate) fn is_ordered(&self) -> bool {
        self.begins.is_sorted_by(|(epoch, first), (next_epoch, next_first)| epoch < next_epoch && first <= next_first)
    }

    /// The history of an empty log.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The epoch of record `seq`, or `None` if it is unknown or forgotten. Sequence 0 (an empty log) has epoch 0.
    #[must_use]
    pub fn epoch_at(&self, seq: Seq) -> Option<ShardEpoch> {
        if seq == Seq(0) {
            return Some(ShardEpoch(0));
        }
        self.begins.iter().rev().find(|(_, first)| *first <= seq).map(|(epoch, _)| *epoch)
    }

    /// Whether a log that ends at `last` is a prefix of this history's log, which ends at `end`.
    #[must_use]
    pub fn is_prefix(&self, last: Position, end: Seq) -> bool {
        let is_same_epoch = self.epoch_at(last.seq) == Some(last.epoch) || !Rule::TailMatchesByEpoch.holds();
        last.seq <= end && is_same_epoch
    }

    /// Records that `epoch` starts at sequence `first`.
    pub fn begin(&mut self, epoch: ShardEpoch, first: Seq) {
        // An epoch without records leaves no trace.
        while self.begins.last().is_some_and(|(_, start)| *start >= first) {
            self.begins.pop();
        }
        if self.begins.last().is_none_or(|(last, _)| *last < epoch) {
            self.begins.push((epoch, first));
        }
        if self.begins.len() > HISTORY_EPOCHS_MAX {
            self.begins.remove(0);
        }
    }

    /// The most recent epoch in the history.
    #[must_use]
    pub fn last_epoch(&self) -> ShardEpoch {
        self.begins.last().map_or(ShardEpoch(0), |(epoch, _)| *epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(epoch: u64, seq: u64) -> Position {
        Position { epoch: ShardEpoch(epoch), seq: Seq(seq) }
    }

    fn history(begins: &[(u64, u64)]) -> History {
        let mut history = History::new();
        for (epoch, first) in begins {
            history.begin(ShardEpoch(*epoch), Seq(*first));
        }
        history
    }

    #[test]
    fn a_log_continues_another_only_if_its_epoch_at_that_sequence_is_the_same() {
        let log = history(&[(1, 1), (3, 6)]);
        let prefix = |last| log.is_prefix(last, Seq(9));
        assert!(prefix(at(0, 0)));
        assert!(prefix(at(1, 5)));
        assert!(prefix(at(3, 9)));
        assert!(!prefix(at(1, 6)), "written by a primary that was deposed");
        assert!(!prefix(at(2, 6)));
        assert!(!prefix(at(3, 10)), "longer");
    }

    #[test]
    fn an_epoch_without_records_leaves_no_trace() {
        let log = history(&[(1, 1), (2, 4), (3, 4)]);
        assert_eq!(log.epoch_at(Seq(3)), Some(ShardEpoch(1)));
        assert_eq!(log.epoch_at(Seq(4)), Some(ShardEpoch(3)));
        assert_eq!(log, history(&[(1, 1), (3, 4)]));
    }

    #[test]
    fn a_forgotten_epoch_is_no_prefix() {
        let log = history(&(1..=300).map(|n| (n, n)).collect::<Vec<_>>());
        assert!(!log.is_prefix(at(1, 1), Seq(300)));
        assert!(log.is_prefix(at(299, 299), Seq(300)));
    }
}
