//! Decides when the target of a slot migration reports the end of the scan to the source shard.
//!
//! The source shard stops serving the slots soon after that report, and clients then wait until the target's replicas
//! and disks hold the slots. Those lag far behind after a scan. So the target reports the scan's last data frames
//! (*pieces*) only once they have caught up, and the source shard keeps serving clients meanwhile.
//!
//! In: the number of pieces written, and the progress of the target's copies. Out: the number of pieces to report. No
//! safety rule depends on this.

use std::time::Duration;

use ringmaster_replica::Mono;
use ringmaster_ring::Seq;

/// The longest wait for the target's replicas and disks. The source shard tracks each data frame until it is reported,
/// so a stopped disk must not delay the report forever.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(super) enum Arrival {
    Scanning,
    /// The scan ended at sequence number `own` of the target's log. Until the target's copies hold that record, only
    /// the first `reported` data frames are reported.
    Replicating {
        own: Seq,
        reported: u64,
        since: Mono,
    },
    Reported,
}

impl Arrival {
    /// Records that the scan ended with the record `own`. Only the first call counts, because later records keep
    /// arriving and the wait would never end.
    pub(super) fn record_scan_end(&mut self, own: Seq, reported: u64, now: Mono) {
        if matches!(self, Self::Scanning) {
            *self = Self::Replicating { own, reported, since: now };
        }
    }

    /// Returns how many of the `written` data frames may be reported to the source shard.
    pub(super) fn report(&mut self, written: u64, now: Mono, is_held: impl FnOnce(Seq) -> bool) -> u64 {
        if let Self::Replicating { own, reported, since } = *self {
            if now.since(since) < REPLICATION_TIMEOUT && !is_held(own) {
                return reported;
            }
            *self = Self::Reported;
        }
        written
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_the_scan_waits_for_the_copies_and_later_pieces_do_not() {
        let mut arrival = Arrival::Scanning;
        let now = Mono::ZERO;
        assert_eq!(arrival.report(3, now, |_| false), 3);
        arrival.record_scan_end(Seq(50), 3, now);
        arrival.record_scan_end(Seq(60), 5, now);
        assert_eq!(arrival.report(6, now, |own| own <= Seq(49)), 3);
        assert_eq!(arrival.report(6, now, |own| own <= Seq(50)), 6);
        arrival.record_scan_end(Seq(70), 6, now);
        assert_eq!(arrival.report(7, now, |_| false), 7);
    }

    #[test]
    fn the_wait_for_lagging_copies_times_out() {
        let mut arrival = Arrival::Scanning;
        arrival.record_scan_end(Seq(50), 3, Mono::ZERO);
        assert_eq!(arrival.report(6, Mono::ZERO.plus(REPLICATION_TIMEOUT), |_| false), 6);
    }
}
