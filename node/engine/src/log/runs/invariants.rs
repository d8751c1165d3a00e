//! Checks that a log's runs hold one whole record for each sequence number, and counts their bytes again.

use ringmaster_ring::Seq;

use super::{LONG_DIVISOR, Mark, long_record_bytes};
use crate::invariant::{Checked, recount, require};
use crate::log::ShardLog;
use crate::record::split_frame;

impl ShardLog {
    pub(crate) fn check(&self) -> Checked {
        let runs = self.lock();
        let mut next = runs.kept_after.next();
        for run in &runs.sealed {
            require(run.first == next && !run.filtered, "the runs are consecutive and complete")?;
            next = run.last.next();
        }
        require(runs.open_first == next, "the open run follows the sealed ones")?;
        check_frames(&runs.open, runs.open_first, runs.end.seq)?;
        require(runs.marks.is_sorted_by_key(|mark| mark.seq), "the marks are in order")?;
        for &Mark { seq, offset } in &runs.marks {
            require(offset <= runs.open.len(), "a mark is in the open run")?;
            check_frames(runs.open.split_at(offset).1, seq, runs.end.seq)?;
        }
        let lengths = || runs.sealed.iter().map(|run| run.bytes.len());
        recount("the bytes of sealed runs", runs.sealed_bytes, lengths().sum())?;
        recount("the bytes of long records", runs.kept_long_bytes, runs.sealed.iter().map(long_record_bytes).sum())?;
        let is_longest = |bytes| bytes == runs.longest_bytes && bytes > self.log_bytes_max / LONG_DIVISOR;
        require(
            runs.longest_bytes == 0 || lengths().any(is_longest),
            "the run that is exempt from the budget is kept",
        )?;
        // Writes continue while the records of sealed runs are counted.
        let sealed = runs.sealed.clone();
        drop(runs);
        sealed.iter().try_for_each(|run| check_frames(&run.bytes, run.first, run.last))
    }
}

fn check_frames(mut bytes: &[u8], first: Seq, last: Seq) -> Checked {
    let mut next = first;
    while let Some((_, rest)) = split_frame(bytes) {
        (bytes, next) = (rest, next.next());
    }
    require(bytes.is_empty(), "a run ends with a whole record")?;
    recount("the record after a run", last.next(), next)
}
