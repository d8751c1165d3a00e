//! What a member does for backups: it sends a snapshot of its shard, and as a primary it takes the pieces of a restore
//! or of a source that the cluster follows.
//!
//! Both come by HTTP, from whoever shows the ring's token. A member knows nothing of object storage, and holds no credentials for it.

mod follow;
mod restore;
mod snapshot;

pub use follow::{follow, positions};
pub use restore::{PieceError, Restoring};
use ringmaster_ring::{ShardEpoch, ShardId, SlotRange};
use serde::{Deserialize, Serialize};
pub use snapshot::Snapshot;

/// The media type of a snapshot that carries its outcome in the body, because proxies drop trailers. Each frame is a
/// big-endian `u32` and that many bytes. After an empty frame, the rest of the body is the outcome.
pub const FRAMED: &str = "application/vnd.ringmaster.snapshot-frames";
/// The trailer of a snapshot that is not [`FRAMED`]: [`WHOLE`], or why it broke off.
pub const OUTCOME: &str = "ringmaster-outcome";
pub const WHOLE: &str = "whole";

/// The body of `POST /v1/snapshot`. A member refuses unless its shard has exactly these slots from the first byte to the last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedSnapshot {
    pub shard: ShardId,
    pub slots: Vec<SlotRange>,
}

/// The query of `POST /v1/restore`: where a piece belongs. No piece may be carried out twice, or after a later attempt has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PiecePlace {
    /// Has to be what [`Settings::restoring`](ringmaster_ring::Settings::restoring) says.
    pub run: u32,
    /// Counts the attempts of this run at this shard.
    pub attempt: u32,
    /// All pieces of an attempt go to the primary of one epoch.
    pub epoch: ShardEpoch,
    /// Counts the pieces of the attempt. Piece 0 has no content, and empties the shard.
    pub piece: u64,
}

/// The query of `POST /v1/follow` and `POST /v1/positions`. Only the primary of this epoch answers, and only this run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceFence {
    pub run: u32,
    pub epoch: ShardEpoch,
}

impl PiecePlace {
    fn fence(self) -> PieceFence {
        PieceFence { run: self.run, epoch: self.epoch }
    }
}
