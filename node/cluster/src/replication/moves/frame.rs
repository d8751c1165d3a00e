//! The frames of a slot migration stream. As in a replication stream, a payload follows its frame as raw bytes. Add a
//! new frame as the last variant.

use ringmaster_replica::{MoveStart, StreamId};
use ringmaster_ring::{Holder, Position, RingEpoch, Seq, ShardEpoch, ShardId, SlotRange, Version};
use serde::{Deserialize, Serialize};

/// From the target shard to the source shard.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum TargetFrame {
    /// The first frame: the slots that the target wants, and its progress from earlier streams.
    Ask {
        stream: StreamId,
        from: Holder,
        to: ShardId,
        slots: SlotRange,
        begun: RingEpoch,
        /// The epoch of the source shard, as the target knows it.
        epoch: ShardEpoch,
        has: Option<Taken>,
    },
    /// The target has the source shard's log up to `seq`, and has written at least `pieces` data frames of this stream.
    /// Repeated as a heartbeat.
    Reached { seq: Seq, pieces: u64 },
}

/// A target's progress in importing the slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Taken {
    /// The position in the source shard's log up to which the target has all changes to the scanned data.
    pub(super) position: Position,
    /// How many slots, counted from the first, are completely scanned.
    pub(super) whole: u16,
}

/// From the source shard to the target shard. The data frames, which have a payload, are called *pieces*.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum SourceFrame {
    /// The stream starts after position `at` of the source shard's log. `bytes_total` is the estimated size of the
    /// scan.
    Accepted { start: MoveStart, at: Position, bytes_total: u64 },
    /// This member is not the source shard's primary, or the migration is no longer in its ring.
    Refused,
    /// A chunk of the scan. The payload holds the entries, and `now` is the target's progress once it has written them.
    Walk { now: Taken },
    /// Changes to the slots. The payload holds the records `first..=last`, which were appended in `entry_epoch`.
    Records { entry_epoch: ShardEpoch, first: Seq, last: Seq, now: Taken },
    /// Nothing else changed in the slots up to this record.
    Passed { seq: Seq },
    /// The source shard has stopped serving the slots, in this epoch and version of the shard. Everything up to `last`
    /// was sent.
    Released { epoch: ShardEpoch, version: Version, last: Position },
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::{BootId, MemberId};

    use super::*;
    use crate::peer::write_frame;
    use crate::replication::frame::write_with_payload;

    /// Pins the encoding of the frames of feature level 4, as `replication::frame` does for level 1. `WRITE_GOLDEN=1`
    /// regenerates the file, which is allowed only for an unreleased format.
    #[tokio::test]
    async fn the_frames_of_level_4_are_these_bytes() {
        let epoch = ShardEpoch(2);
        let seq = Seq(300);
        let version = Version(7);
        let position = Position { epoch, seq };
        let from = Holder { member: MemberId(4), boot: BootId(5) };
        let slots = SlotRange::new(100, 8_191).unwrap();
        let now = Taken { position, whole: 600 };
        let ask = |has| TargetFrame::Ask {
            stream: StreamId(9),
            from,
            to: ShardId(1),
            slots,
            begun: RingEpoch(8),
            epoch,
            has,
        };
        let targets = [ask(None), ask(Some(now)), TargetFrame::Reached { seq, pieces: 3 }];
        let sources = [
            SourceFrame::Accepted { start: MoveStart::After(position), at: position, bytes_total: 6 },
            SourceFrame::Accepted { start: MoveStart::Walk, at: position, bytes_total: 6 },
            SourceFrame::Refused,
            SourceFrame::Walk { now },
            SourceFrame::Records { entry_epoch: epoch, first: seq, last: seq, now },
            SourceFrame::Passed { seq },
            SourceFrame::Released { epoch, version, last: position },
        ];
        let mut text = String::new();
        for frame in &targets {
            let mut bytes = Vec::new();
            write_frame(&mut bytes, frame).await.unwrap();
            text += &format!("{frame:?}\n    {bytes:02x?}\n");
        }
        for frame in &sources {
            let mut bytes = Vec::new();
            write_with_payload(&mut bytes, frame, b"p").await.unwrap();
            text += &format!("{frame:?}\n    {bytes:02x?}\n");
        }
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/frames-of-moves.txt");
        if std::env::var_os("WRITE_GOLDEN").is_some() {
            std::fs::write(&path, &text).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
    }
}
