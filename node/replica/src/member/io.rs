//! The inputs and outputs of a [`MemberCore`](super::MemberCore).

use std::sync::Arc;
use std::time::Duration;

use ringmaster_ring::{
    Command, DiskBoot, Holder, Position, Ring, RingEpoch, Seq, ShardEpoch, ShardId, SlotRange, Version,
};
use serde::{Deserialize, Serialize};

use super::{DiskAck, HeldLog};
use crate::{GateState, History, Mono};

/// Identifies a lease request. Unique within the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AskId(pub u64);

/// Identifies one attempt of a replica to follow its primary. The replica assigns it, so it is unique together with the
/// replica's boot id. Every message on the stream carries it, so that messages of an earlier attempt are recognized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StreamId(pub u64);

/// A primary's request that a replica renew its lease. It also serves as the primary's heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantRequest {
    /// The time of the request on the primary's clock. The replica echoes it.
    pub asked_at: Mono,
    /// The primary needs a lease from the ring's leader, but gets none.
    pub is_stuck: bool,
}

/// A primary's promise to a replica that no member acknowledges a write without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLease {
    /// The time of the request on the replica's clock.
    pub asked_at: Mono,
    /// How long the promise lasts, on the primary's clock.
    pub length: Duration,
    /// The primary's ring, and the end of its log. The replica needs both before it reads.
    pub ring: RingEpoch,
    pub end: Seq,
}

/// An in-sync replica's report to the leader that its primary is silent or stuck, or that their stream is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspicion {
    pub shard: ShardId,
    pub epoch: ShardEpoch,
    /// How long ago the primary was last known to be healthy.
    pub silent_ms: u64,
}

/// Where a stream begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamStart {
    /// With the log record after this one, because the replica's log is a prefix of the primary's.
    After(Seq),
    /// With a full sync: a scan of all data, then the log. The replica's data is discarded.
    Walk,
}

/// Where the stream of a slot migration begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveStart {
    /// The target shard resumes its import. The source shard sends its log after this position, and the rest of an
    /// unfinished scan.
    After(Position),
    /// The target shard empties the slots, and the source shard then scans and sends all data in them.
    Walk,
}

/// Slot ownership, for the serving threads. A slot that is in neither list belongs to another shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotShares {
    /// The epoch of the ring from which these lists were derived.
    pub ring: RingEpoch,
    pub served: Vec<SlotRange>,
    /// Requests wait: the slots are about to leave this shard, or to become its own.
    pub parked: Vec<SlotRange>,
}

/// Why a primary does not open a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefuseReason {
    /// This member is not the primary of that epoch.
    NotPrimary,
    /// The replica would have to discard its data, but is in the in-sync set or believes that it is. It keeps its data
    /// until the primary has removed it from the set (rule 2).
    MustLeave,
    /// The replica is retired or unknown to the ring.
    NotWanted,
}

/// An event for a member. The inputs of one stream must arrive in that stream's order.
#[derive(Clone, Debug)]
pub enum Input {
    /// A ring document. It is ignored unless it is newer than the known one.
    Ring(Arc<Ring>),
    /// A timer tick. Send one at [`MemberCore::next_deadline`](super::MemberCore::next_deadline), and at least every
    /// eighth of a lease unless the member is idle.
    Tick,
    /// As primary: the log now ends here. The value never decreases, and may lag behind the actual writes.
    LogEnd(Seq),
    /// The leader granted an [`Output::AskLease`] request. Late answers and answers to unknown requests are ignored. A
    /// refusal needs no input.
    LeaseGranted {
        ask: AskId,
        /// Every other lease that was granted for the shard has expired (rule 10).
        prev_over: bool,
        /// The leader also granted a [`LONG_LEASE`](ringmaster_ring::LONG_LEASE), during which replicas may renew the
        /// lease.
        is_long: bool,
    },
    /// As replica: the primary asks this member to renew its lease.
    GrantAsked { stream: StreamId, request: GrantRequest },
    /// As primary: a replica's [`Output::SendGrant`] has arrived.
    Granted { from: Holder, epoch: ShardEpoch, asked_at: Mono },
    /// As replica: clients have sent reads that a read lease would let this member answer.
    HasReaders,
    /// As primary: a replica's [`Output::AskReadLease`] has arrived. `log_end` must be read while the core is locked.
    ReadLeaseAsked { stream: StreamId, from: Holder, asked_at: Mono, log_end: Seq },
    /// As replica: the primary's [`Output::SendReadLease`] has arrived.
    ReadLease { stream: StreamId, lease: ReadLease },
    /// As primary: a replica's [`Output::ReturnReadLease`] has arrived.
    ReadLeaseReturned { stream: StreamId, from: Holder },
    /// The process was asked to terminate, and requests a replacement from the ring.
    Leave,
    /// Withdraws [`Input::Leave`].
    Stay,

    /// The files are loaded, and `held` describes their log. Before this input, the driver syncs them and records this
    /// process's boot ID on the disk, unless that fails. The new entry has `is_complete` set only with `sync: always`
    /// and if an earlier entry has it set, which proves that the ring supports disks.
    Loaded {
        held: HeldLog,
        /// As in [`DiskClaim`](ringmaster_ring::DiskClaim).
        boots: Vec<DiskBoot>,
        written_ms: u64,
    },
    /// The disk lists this process's boot ID and holds the data up to `seq`. That remains true until the data is
    /// replaced, which changes [`DiskDuty::lineage`](super::DiskDuty::lineage).
    Synced { lineage: u64, seq: Seq },
    /// The disk accepts no more writes, until the next [`Input::Synced`].
    DiskStopped,
    /// The disk works, but was too slow to follow the log. It needs a snapshot before the next [`Input::Synced`].
    DiskFellBehind,
    /// A client waits until the disks hold the log up to this record. A replica learns that from [`Output::AskSync`].
    SyncAwaited(Seq),

    /// A replica requests a stream. The I/O driver reads `kept_after` and `log_end` from the log when the request
    /// arrives: records after `kept_after` are still readable, and `log_end` is the last one.
    Subscribe {
        stream: StreamId,
        from: Holder,
        /// The shard's epoch as the replica knows it.
        epoch: ShardEpoch,
        /// The replica's last record; 0:0 if it has none.
        last: Position,
        /// The replica has seen itself outside the in-sync set in this epoch, or has no data.
        may_discard: bool,
        kept_after: Seq,
        log_end: Seq,
    },
    /// A replica is working on a record that takes long to send or apply. It does not count as late for that record or
    /// the following ones.
    Busy { stream: StreamId, from: Holder },
    /// This replica reads nothing from its stream while it applies a slow record, so the primary is not silent.
    Applying { stream: StreamId },
    /// A replica's stream broke, was closed by the replica, or could not be served from the log any more.
    ReplicaLost { stream: StreamId, from: Holder },
    /// A replica acknowledges, in `epoch`, that it holds all records up to `seq`.
    Ack { stream: StreamId, from: Holder, epoch: ShardEpoch, seq: Seq },
    /// Like [`Input::Ack`], from a replica that has a disk.
    AckWithDisk { stream: StreamId, from: Holder, epoch: ShardEpoch, seq: Seq, disk: DiskAck },
    /// Answers [`Output::Barrier`]: no command runs under the old gate state any more, and `end` is the log's final
    /// end.
    Barrier { end: Seq },

    /// The primary opened the stream that [`Output::Follow`] asked for.
    Accepted { stream: StreamId, epoch: ShardEpoch, start: StreamStart },
    /// The primary refused to open the stream.
    Refused { stream: StreamId, reason: RefuseReason },
    /// The stream broke, or could not be opened.
    StreamLost { stream: StreamId },
    /// Log records arrived, all written in `entry_epoch`. They may be applied only after [`Output::Apply`]. Not used
    /// during a full sync: see [`Output::BeginScan`].
    Records {
        stream: StreamId,
        /// The epoch under which the primary sends.
        epoch: ShardEpoch,
        entry_epoch: ShardEpoch,
        first: Seq,
        last: Seq,
        /// The last record that the primary has committed.
        committed: Seq,
    },
    /// The primary's heartbeat. It is sent to every replica at least three times per `failover_after_ms`, also during a
    /// full sync. It is also sent at once when `committed` advances and no other message carries it, because a former
    /// primary's replies wait for that value.
    Heartbeat { stream: StreamId, epoch: ShardEpoch, end: Seq, committed: Seq },
    /// The records up to `last` are applied, as [`Output::Apply`] allowed.
    Applied { last: Position },
    /// The full sync is complete: this member's data matches a log with this history, up to `end`.
    ScanDone { stream: StreamId, epoch: ShardEpoch, end: Position, history: History },
    /// Answers [`Output::Discard`]: the data has been dropped.
    Discarded,
    /// The former primary has sent its last record and no longer serves (rule 7).
    Release { stream: StreamId, epoch: ShardEpoch, last: Position },

    // ---- as the source shard of a slot migration
    /// The target shard's primary asks for the slots. Answered by [`Output::OpenMove`] or [`Output::RefuseMove`],
    /// perhaps later.
    MoveAsked {
        stream: StreamId,
        from: Holder,
        to: ShardId,
        slots: SlotRange,
        /// [`SlotMove::begun`](ringmaster_ring::SlotMove::begun), as the target knows it.
        begun: RingEpoch,
        /// The epoch of this shard, as the target knows it.
        epoch: ShardEpoch,
        /// How far the target has imported this shard's log. `None` if it has no data for this migration.
        at: Option<Position>,
        /// As in [`Input::Subscribe`].
        kept_after: Seq,
        log_end: Seq,
    },
    /// The target shard's progress. `is_close` means that the scan is done, the target has nearly caught up, and no
    /// long script is running on this member.
    MoveReached { stream: StreamId, from: Holder, is_close: bool },
    /// The stream broke, or could not be served from the log any more.
    MoveLost { stream: StreamId, from: Holder },
    /// Answers [`Output::Freeze`]: no command is still running in the slots that were paused for migration, and all
    /// their writes are in the log up to `end`.
    Frozen { end: Seq },

    // ---- as the target shard of a slot migration
    /// The source shard opened the stream that [`Output::Import`] asked for.
    ImportAccepted { stream: StreamId, start: MoveStart },
    /// The source shard's log has been imported up to `position`, which carries the epoch of that record. Also sent
    /// once after a start with [`MoveStart::After`].
    Imported {
        stream: StreamId,
        position: Position,
        /// The scan of the slots is complete.
        is_whole: bool,
        /// The local record that imported `position`, or a later one.
        own: Seq,
    },
    /// The source shard stopped serving the slots after its record `last`, which it sent before this message. That
    /// holds for as long as the source shard has this epoch and version.
    MoveReleased { stream: StreamId, epoch: ShardEpoch, version: Version, last: Position },
    /// The source shard refused the stream, or the stream broke.
    ImportLost { stream: StreamId },

    /// Answers [`Output::Empty`]. `is_done` is false if the gate did not permit the write. The output is then repeated
    /// if it is still needed.
    Emptied { is_done: bool },
}

/// An action for the I/O driver. Actions must be performed in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send this lease request to the ring's leader. It may be lost, because it is repeated.
    AskLease {
        ask: AskId,
        shard: ShardId,
        epoch: ShardEpoch,
        holder: Holder,
    },
    /// Send this report to the ring's leader. It may be lost, because it is repeated.
    Suspect(Suspicion),
    /// Answer a [`GrantRequest`] on the stream on which it arrived.
    SendGrant {
        stream: StreamId,
        to: Holder,
        epoch: ShardEpoch,
        asked_at: Mono,
    },
    /// Ask the primary for a read lease. It may refuse by not answering.
    AskReadLease {
        stream: StreamId,
        asked_at: Mono,
    },
    SendReadLease {
        stream: StreamId,
        to: Holder,
        lease: ReadLease,
    },
    /// Tell the primary that this member has stopped reading under the leases of this stream. The stream then ends.
    ReturnReadLease {
        stream: StreamId,
    },
    /// Ask a replica to sync its disk up to `seq` without delay. It may be lost, because the disk syncs soon anyway.
    AskSync {
        stream: StreamId,
        to: Holder,
        seq: Seq,
    },
    /// Propose this command to the ring. Only the ring shows its outcome (rule 5). The proposal is repeated while it is
    /// still needed.
    Propose(Command),
    /// Publish this state to the serving threads. Within one call, a new role comes after [`Output::Serve`] and before
    /// [`Output::Barrier`] and [`Output::Propose`].
    Publish(GateState),

    /// Start serving: the log continues after `start` with records of `epoch`.
    Serve {
        epoch: ShardEpoch,
        start: Position,
    },
    /// Lock and release every lane once, then report [`Input::Barrier`].
    Barrier,
    /// Open the stream to a replica, on the connection on which it asked. Any earlier stream to this member is
    /// replaced.
    OpenStream {
        stream: StreamId,
        to: Holder,
        epoch: ShardEpoch,
        start: StreamStart,
    },
    RefuseStream {
        stream: StreamId,
        to: Holder,
        reason: RefuseReason,
    },
    CloseStream {
        stream: StreamId,
        to: Holder,
    },
    /// Send the replica every record up to `last` under `epoch`, on its existing stream. Then send the message that
    /// this member has stopped executing.
    Release {
        stream: StreamId,
        to: Holder,
        epoch: ShardEpoch,
        last: Position,
    },

    /// Connect to `primary` and send it a `Subscribe` with these values. This replaces the current stream, whose
    /// remaining messages must not be applied or reported. Answered by [`Input::Accepted`], [`Input::Refused`] or
    /// [`Input::StreamLost`].
    Follow {
        stream: StreamId,
        primary: Holder,
        epoch: ShardEpoch,
        last: Position,
        may_discard: bool,
    },
    /// Close the current stream. Its remaining messages must not be applied or reported.
    Unfollow {
        stream: StreamId,
    },
    /// Start applying this stream's full sync: the scan's chunks and the filtered records between them. The I/O driver
    /// handles them on its own until [`Input::ScanDone`]. The data is empty at this point.
    BeginScan {
        stream: StreamId,
    },
    /// Apply these records, which the last [`Input::Records`] described, then report [`Input::Applied`].
    Apply {
        stream: StreamId,
        first: Seq,
        last: Seq,
    },
    /// Acknowledge to the primary that this member holds all records up to `seq`.
    SendAck {
        stream: StreamId,
        to: Holder,
        epoch: ShardEpoch,
        seq: Seq,
        /// If set, the primary receives [`Input::AckWithDisk`]. `None` below the level of
        /// [`Feature::Storage`](ringmaster_ring::Feature::Storage).
        disk: Option<DiskAck>,
    },
    /// Drop all data and empty the log, then report [`Input::Discarded`].
    Discard,

    /// Update slot ownership. Comes before [`Output::Publish`] of the same call.
    Slots(SlotShares),

    // ---- as the source shard of a slot migration
    /// Open the stream to the target, on the connection on which it asked. Any earlier stream of these slots is
    /// replaced.
    OpenMove {
        stream: StreamId,
        to: Holder,
        slots: SlotRange,
        start: MoveStart,
    },
    RefuseMove {
        stream: StreamId,
        to: Holder,
    },
    CloseMove {
        stream: StreamId,
        to: Holder,
    },
    /// Lock and release every lane once, then report [`Input::Frozen`]. Comes after [`Output::Slots`] of the same call.
    Freeze,
    /// Send the target shard the log up to `last`, then the message that this shard has stopped serving `slots`.
    ReleaseMove {
        stream: StreamId,
        to: Holder,
        slots: SlotRange,
        epoch: ShardEpoch,
        version: Version,
        last: Position,
    },

    // ---- as the target of a slot migration
    // These actions, and [`Output::Empty`], may write only while this member serves the epoch in which they were
    // emitted. The write permit must check that while the lanes are locked.
    /// Connect to the source shard's primary and request the slots, starting from the import position stored with the
    /// data. First wait for the task of any earlier stream of these slots to exit. Ends with [`Input::ImportLost`],
    /// unless [`Output::StopImport`] comes first.
    Import {
        stream: StreamId,
        slots: SlotRange,
        begun: RingEpoch,
        from: ShardId,
        source: Holder,
        /// The epoch of the source shard.
        epoch: ShardEpoch,
    },
    StopImport {
        stream: StreamId,
    },
    /// After a start with [`MoveStart::Walk`]: empty the slots, then apply the incoming data. None may be applied
    /// earlier.
    BeginImport {
        stream: StreamId,
    },

    /// Delete all data in these slots through log records, which carry the ring epoch `ring`. Then report
    /// [`Input::Emptied`], even if the slots were already empty.
    Empty {
        slots: Vec<SlotRange>,
        ring: RingEpoch,
    },
}
