//! Slot migrations and their progress.

use ringmaster_ring::{Ring, ShardId, SlotRange, SyncProgress};

use super::members::seconds_left;
use super::rounding::rounded;
use super::view::View;
use crate::crd::MoveReport;

/// The granularity of the reported progress. A status that changed with each MiB would be rewritten constantly.
const PERCENT_STEP: u64 = 10;

/// A slot migration that is in progress or should start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Migration {
    pub(crate) slots: SlotRange,
    pub(crate) from: ShardId,
    pub(crate) to: ShardId,
}

/// The progress of a migration, as reported by the target's primary.
pub(crate) fn progress(view: &View<'_>, ring: &Ring, moved: &Migration) -> Option<SyncProgress> {
    let target = ring.shards.get(&moved.to).and_then(|shard| view.status(shard.primary.member));
    let import = target.and_then(|status| status.imports.iter().find(|import| import.slots == moved.slots));
    import.map(|import| import.progress)
}

pub(crate) fn of_move(view: &View<'_>, ring: &Ring, moved: &Migration) -> MoveReport {
    let progress = progress(view, ring, moved);
    MoveReport {
        slots: format!("{}-{}", moved.slots.first, moved.slots.last),
        from: i32::from(moved.from.0),
        to: i32::from(moved.to.0),
        percent: progress.map_or(0, percent),
        seconds_left: progress.and_then(seconds_left).and_then(|seconds| i64::try_from(rounded(seconds)).ok()),
    }
}

/// The percentage transferred, capped below 100: more may be sent than was first estimated, and the last step is the
/// ring's commit.
fn percent(progress: SyncProgress) -> i32 {
    let SyncProgress { bytes_done, bytes_total, bytes_per_second: _ } = progress;
    let percent = bytes_done.saturating_mul(100) / bytes_total.max(1) / PERCENT_STEP * PERCENT_STEP;
    i32::try_from(percent.min(100 - PERCENT_STEP)).unwrap_or(0)
}
