//! The requests that take a snapshot of a shard, and that send it pieces of restored or migrated data.

use ringmaster_ring::{ShardEpoch, ShardId, SlotRange};
use serde::{Deserialize, Serialize};

/// The media type of a snapshot that carries its outcome in the body, because proxies drop trailers. Each frame is a
/// big-endian `u32` and that many bytes. After an empty frame, the rest of the body is the outcome.
pub const FRAMED: &str = "application/vnd.ringmaster.snapshot-frames";
/// The outcome of a complete snapshot. Any other outcome is the reason why the snapshot failed.
pub const WHOLE: &str = "whole";
/// How many consecutive pieces of a restore may be in flight to one primary: one that it receives, one that it applies,
/// and one that its replicas apply.
pub const PIECES_IN_FLIGHT_MAX: usize = 3;

/// The body of `POST /v1/snapshot`. The snapshot fails unless the member's shard owns exactly these slots for the whole
/// transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSpec {
    pub shard: ShardId,
    pub slots: Vec<SlotRange>,
}

/// The query of `POST /v1/restore`, which identifies one piece of the restored data. No piece may be applied twice, or
/// after a later attempt has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceId {
    /// Must equal [`Settings::restoring`](ringmaster_ring::Settings::restoring).
    pub run: u32,
    /// The number of the attempt to restore this shard, within this run.
    pub attempt: u32,
    /// The shard's epoch. All of an attempt's data must go to the same primary, in this epoch.
    pub epoch: ShardEpoch,
    /// The piece's number within the attempt. Piece 0 has no content, and empties the shard.
    pub piece: u64,
}

/// The query of `POST /v1/follow` and `POST /v1/positions`. Only the primary of `epoch` answers, and only while `run`
/// is the ring's current restore run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceFence {
    pub run: u32,
    pub epoch: ShardEpoch,
}

impl PieceId {
    #[must_use]
    pub fn fence(self) -> PieceFence {
        PieceFence { run: self.run, epoch: self.epoch }
    }
}
