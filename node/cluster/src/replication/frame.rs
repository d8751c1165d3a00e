//! The frames of a stream. If a frame has a payload, the payload follows as raw bytes, so that records are not copied.

use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use ringmaster_engine::{Comparison, Cursor};
use ringmaster_replica::{DiskAck, GrantRequest, History, Mono, ReadLease, RefuseReason, StreamId, StreamStart};
use ringmaster_ring::{Holder, Position, Seq, ShardEpoch};
use ringmaster_runtime::memory::Demand;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::peer::{FrameError, encode_frame, read_frame};

/// From a replica to its primary.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ReplicaFrame {
    /// The first frame, with the replica's position.
    Subscribe { stream: StreamId, from: Holder, epoch: ShardEpoch, last: Position, may_discard: bool },
    /// The replica holds everything up to `seq`, in this epoch.
    Ack { epoch: ShardEpoch, seq: Seq },
    /// Like `Ack`, from a replica that has a disk.
    AckWithDisk { epoch: ShardEpoch, seq: Seq, disk: DiskAck },
    /// Sent instead of `Subscribe` by a member that is loading its disk. Answered by [`PrimaryFrame::History`], or
    /// refused.
    AskHistory,
    /// The restrictions that a replica short of memory asks its primary to apply: a data size limit, or pausing or
    /// refusing writes. Repeated while the pressure lasts.
    Memory(Demand),
    /// Answers [`PrimaryFrame::AskGrant`].
    Grant { epoch: ShardEpoch, asked_at: Mono },
    /// Answers [`PrimaryFrame::Probe`].
    Compared { comparison: Comparison, took: Duration },
    /// The keys that clients have read on the replica.
    Hints(Vec<u8>),
    /// Asks for [`PrimaryFrame::ReadLease`].
    AskReadLease { asked_at: Mono },
    /// The replica has stopped reading under this stream's leases. It sends nothing more.
    ReturnReadLease,
    /// A reply waits until this record is committed, so the primary should report that without delay.
    AwaitCommit { seq: Seq },
}

/// From a primary to a replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PrimaryFrame {
    Accepted {
        epoch: ShardEpoch,
        start: StreamStart,
        bytes_total: u64,
    },
    Refused {
        reason: RefuseReason,
    },
    /// Records `first..=last`; the payload holds them.
    Records {
        epoch: ShardEpoch,
        entry_epoch: ShardEpoch,
        first: Seq,
        last: Seq,
        committed: Seq,
        filtered: bool,
    },
    Heartbeat {
        epoch: ShardEpoch,
        end: Seq,
        committed: Seq,
    },
    /// A chunk of a full sync's scan, up to the cursor `next`. The payload holds the entries.
    Walk {
        epoch: ShardEpoch,
        next: Cursor,
    },
    /// The full sync is complete: the replica holds everything up to `end`.
    WalkDone {
        epoch: ShardEpoch,
        end: Position,
        history: History,
    },
    /// In a handover, the old primary will execute nothing more. `last` is the last record that it wrote.
    Release {
        epoch: ShardEpoch,
        last: Position,
    },
    /// Where each epoch began in the primary's log.
    History {
        history: History,
    },
    /// Asks the replica to renew the primary's lease.
    AskGrant(GrantRequest),
    /// The payload holds digests of some data as of the record `at`.
    Probe {
        at: Seq,
    },
    /// The payload holds the usage of keys that clients have read.
    Hints,
    /// Answers [`ReplicaFrame::AskReadLease`].
    ReadLease(ReadLease),
    /// A client waits until the replica's disk has this record. Requires
    /// [`Feature::SyncRequests`](ringmaster_ring::Feature::SyncRequests).
    AskSync {
        seq: Seq,
    },
}

/// No payload is longer than this many bytes. The longest payloads are single records of the longest values.
const PAYLOAD_BYTES_MAX: usize = 2 << 30;
/// How many bytes of a payload are read at a time.
pub(crate) const PIECE_BYTES: usize = 1 << 20;

pub(crate) async fn write_with_payload(
    to: &mut (impl AsyncWrite + Unpin),
    frame: &impl Serialize,
    payload: &[u8],
) -> Result<(), FrameError> {
    let head = encode_head(frame, payload)?;
    // Write both in one call. A header sent ahead of a long payload would wake the receiver needlessly.
    to.write_all_buf(&mut Buf::chain(&head[..], payload)).await?;
    Ok(())
}

/// The bytes that precede a frame's payload.
pub(super) fn encode_head(frame: &impl Serialize, payload: &[u8]) -> Result<Vec<u8>, FrameError> {
    let length = u32::try_from(payload.len()).ok().filter(|_| payload.len() <= PAYLOAD_BYTES_MAX);
    let length = length.ok_or(FrameError::TooLong { bytes: payload.len() })?;
    encode_frame(&(frame, length))
}

/// Reads a frame, and the length of the payload that follows it.
pub(crate) async fn read_head<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
) -> Result<(T, usize), FrameError> {
    let (frame, length): (T, u32) = read_frame(from).await?;
    let length = length as usize;
    if length > PAYLOAD_BYTES_MAX {
        return Err(FrameError::TooLong { bytes: length });
    }
    Ok((frame, length))
}

/// Reads the next part of a payload of `length` bytes.
pub(crate) async fn read_piece(
    from: &mut (impl AsyncRead + Unpin),
    payload: &mut BytesMut,
    length: usize,
) -> Result<(), FrameError> {
    let piece_bytes = length.saturating_sub(payload.len()).min(PIECE_BYTES);
    payload.reserve(piece_bytes);
    // `read_exact` would require zeroing the buffer first.
    let mut piece = payload.limit(piece_bytes);
    while piece.has_remaining_mut() {
        if from.read_buf(&mut piece).await? == 0 {
            return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::{BootId, MemberId, RingEpoch, Slot};

    use super::*;
    use crate::peer::write_frame;

    #[tokio::test]
    async fn a_payload_is_read_to_its_end_and_no_further() {
        let bytes: Vec<u8> = (0..=250).cycle().take(PIECE_BYTES + 100).collect();
        let (first, second) = bytes.split_at(7);
        let mut from = AsyncReadExt::chain(first, second);
        let mut payload = BytesMut::new();
        let length = PIECE_BYTES + 60;
        read_piece(&mut from, &mut payload, length).await.unwrap();
        assert_eq!(payload.len(), PIECE_BYTES);
        read_piece(&mut from, &mut payload, length).await.unwrap();
        assert!(payload == bytes[..length]);
        // 40 bytes are left.
        let mut cut = BytesMut::new();
        assert!(read_piece(&mut from, &mut cut, 41).await.is_err());
        assert_eq!(cut, bytes[length..]);
    }

    /// Frames are encoded without field names, and adjacent releases replicate to each other, so the encoding of level
    /// 1 must never change. Add a new frame as the last variant. `WRITE_GOLDEN=1` regenerates the file, which is
    /// allowed only for an unreleased format.
    #[tokio::test]
    async fn the_frames_of_0_1_are_these_bytes() {
        let epoch = ShardEpoch(2);
        let seq = Seq(300);
        let position = Position { epoch, seq };
        let from = Holder { member: MemberId(4), boot: BootId(5) };
        let mut history = History::new();
        history.begin(epoch, seq);
        let mut next = Cursor { slot: Slot::new(300).unwrap(), position: 7, ..Cursor::start() };
        next.in_value.element = 8;
        let replicas = [
            ReplicaFrame::Subscribe { stream: StreamId(9), from, epoch, last: position, may_discard: true },
            ReplicaFrame::Ack { epoch, seq },
        ];
        let primaries = [
            PrimaryFrame::Accepted { epoch, start: StreamStart::After(seq), bytes_total: 6 },
            PrimaryFrame::Accepted { epoch, start: StreamStart::Walk, bytes_total: 6 },
            PrimaryFrame::Refused { reason: RefuseReason::NotPrimary },
            PrimaryFrame::Refused { reason: RefuseReason::MustLeave },
            PrimaryFrame::Refused { reason: RefuseReason::NotWanted },
            PrimaryFrame::Records { epoch, entry_epoch: epoch, first: seq, last: seq, committed: seq, filtered: false },
            PrimaryFrame::Heartbeat { epoch, end: seq, committed: seq },
            PrimaryFrame::Walk { epoch, next },
            PrimaryFrame::WalkDone { epoch, end: position, history },
            PrimaryFrame::Release { epoch, last: position },
        ];
        assert_golden("frames-0.1.txt", &replicas, &primaries).await;
    }

    #[tokio::test]
    async fn the_frames_about_disks_are_these_bytes() {
        let epoch = ShardEpoch(2);
        let seq = Seq(300);
        let mut history = History::new();
        history.begin(epoch, seq);
        let disk = DiskAck { held: Seq(301), synced: Some(seq), is_stopped: false, syncs_first: true };
        let replicas = [ReplicaFrame::AckWithDisk { epoch, seq, disk }, ReplicaFrame::AskHistory];
        assert_golden("frames-of-disks.txt", &replicas, &[PrimaryFrame::History { history }]).await;
    }

    #[tokio::test]
    async fn the_frames_about_memory_are_these_bytes() {
        let demand = Demand { data_bytes_max: Some(300), writers_wait_percent: 40, refuses_writes: true };
        assert_golden("frames-of-memory.txt", &[Demand::default(), demand].map(ReplicaFrame::Memory), &[]).await;
    }

    #[tokio::test]
    async fn the_frames_about_grants_are_these_bytes() {
        let asked_at = Mono(300);
        let request = PrimaryFrame::AskGrant(GrantRequest { asked_at, is_stuck: true });
        assert_golden("frames-of-grants.txt", &[ReplicaFrame::Grant { epoch: ShardEpoch(2), asked_at }], &[request])
            .await;
    }

    #[tokio::test]
    async fn the_frames_about_checks_are_these_bytes() {
        let answers = [Comparison::Equal, Comparison::Differs(Slot::LAST), Comparison::Undecided]
            .map(|comparison| ReplicaFrame::Compared { comparison, took: Duration::from_nanos(300) });
        assert_golden("frames-of-checks.txt", &answers, &[PrimaryFrame::Probe { at: Seq(300) }]).await;
    }

    #[tokio::test]
    async fn the_frames_about_usage_are_these_bytes() {
        assert_golden("frames-of-usage.txt", &[ReplicaFrame::Hints(vec![b'p'])], &[PrimaryFrame::Hints]).await;
    }

    #[tokio::test]
    async fn the_frames_about_reads_are_these_bytes() {
        let asked_at = Mono(300);
        let seq = Seq(301);
        let replicas =
            [ReplicaFrame::AskReadLease { asked_at }, ReplicaFrame::ReturnReadLease, ReplicaFrame::AwaitCommit { seq }];
        let lease = ReadLease { asked_at, length: Duration::from_nanos(302), ring: RingEpoch(3), end: seq };
        assert_golden("frames-of-reads.txt", &replicas, &[PrimaryFrame::ReadLease(lease)]).await;
    }

    #[tokio::test]
    async fn the_frame_about_syncs_is_these_bytes() {
        assert_golden("frames-of-syncs.txt", &[], &[PrimaryFrame::AskSync { seq: Seq(300) }]).await;
    }

    async fn assert_golden(name: &str, replicas: &[ReplicaFrame], primaries: &[PrimaryFrame]) {
        let mut text = String::new();
        for frame in replicas {
            let mut bytes = Vec::new();
            write_frame(&mut bytes, frame).await.unwrap();
            text += &format!("{frame:?}\n    {bytes:02x?}\n");
        }
        for frame in primaries {
            let mut bytes = Vec::new();
            write_with_payload(&mut bytes, frame, b"p").await.unwrap();
            text += &format!("{frame:?}\n    {bytes:02x?}\n");
        }
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden").join(name);
        if std::env::var_os("WRITE_GOLDEN").is_some() {
            std::fs::write(&path, &text).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
    }
}
