//! The hard limit of a bucket with `whenFull: Reject`.
//!
//! Such a bucket never evicts, so anything that it stores above its share would permanently take memory from other
//! buckets. A script is measured when it ends, and rolled back if it exceeds the limit. Other writes are estimated
//! before they run.

use ringmaster_ring::Database;

use super::{Engine, Txn};
use crate::commands::CommandError;

/// A bucket's hard limit exceeds its memory share by 1/N, so that the workers of a full job queue can still take jobs.
/// The slack of all buckets fits into the tenth of a member's memory that their shares leave free.
const SLACK_DIVISOR: u64 = 16;

/// A bucket's size as one execution sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct BucketSize {
    /// The size of the whole bucket, which other threads may change in other lanes.
    total_bytes: u64,
    /// The size of the data in the held lanes, which only this execution changes.
    lane_bytes: usize,
}

impl Engine {
    /// Whether a bucket rejects writes when full, and would exceed its hard limit with `added_bytes` more.
    pub(super) fn exceeds_hard_limit(&self, db: Database, added_bytes: usize) -> bool {
        if !self.buckets.rejects_when_full(db) {
            return false;
        }
        let share = self.effective_share(db);
        self.shared.tallies.bytes(db).saturating_add(added_bytes as u64) > share.saturating_add(share / SLACK_DIVISOR)
    }
}

impl Txn<'_> {
    /// Refuses a write that would exceed the hard limit, unless it can still be rolled back later.
    pub(super) fn check_hard_limit(&self, added_bytes: usize) -> Result<(), CommandError> {
        let is_refused = self.savepoint.is_none() && self.engine.exceeds_hard_limit(self.db, added_bytes);
        if is_refused { Err(CommandError::BucketFull) } else { Ok(()) }
    }

    /// The size of the value that a request overwrites, if it is a `SET` or one of its variants.
    pub(super) fn overwritten_bytes(&self, args: &[&[u8]]) -> usize {
        const OVERWRITING: [&[u8]; 4] = [b"set", b"setex", b"psetex", b"getset"];
        match args {
            [name, key, ..] if OVERWRITING.iter().any(|known| name.eq_ignore_ascii_case(known)) => {
                let key = self.key(key);
                self.lane(&key).entry(&key).map_or(0, |entry| entry.bytes())
            }
            _ => 0,
        }
    }

    pub(super) fn bucket_size(&self) -> BucketSize {
        BucketSize { total_bytes: self.engine.shared.tallies.bytes(self.db), lane_bytes: self.held_data_bytes() }
    }

    /// Whether the execution has grown its bucket since `before`, and leaves it above the hard limit.
    pub(super) fn has_overfilled_bucket(&self, before: BucketSize) -> bool {
        let has_grown = |now: BucketSize| now.total_bytes > before.total_bytes && now.lane_bytes > before.lane_bytes;
        self.engine.exceeds_hard_limit(self.db, 0) && has_grown(self.bucket_size())
    }
}
