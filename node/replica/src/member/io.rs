//! What goes into a [`MemberCore`](super::MemberCore) and what comes out of it.

use std::sync::Arc;

use ringmaster_ring::{
    Command, DiskBoot, Holder, Position, Ring, RingEpoch, Seq, ShardEpoch, ShardId, SlotRange, Version,
};
use serde::{Deserialize, Serialize};

use super::{DiskAck, Held};
use crate::{GateState, History, Mono};

/// One request for a lease, unique in its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AskId(pub u64);

/// One attempt of a replica to follow its primary. Numbered by the replica, so unique together with its boot id. Everything
/// that travels on the stream carries it, so that nothing of a former attempt is taken for this one's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StreamId(pub u64);

/// A primary asks a replica for a grant. It is also the primary's sign of life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantRequest {
    /// By the primary's clock. The replica sends it back.
    pub asked_at: Mono,
    /// The primary needs the ring's leader, and gets no lease from it.
    pub is_stuck: bool,
}

/// An in-sync replica tells the leader that its primary is silent or stuck, or that their stream is broken.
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
    /// With the log record after this one: the replica's log is a beginning of the primary's.
    After(Seq),
    /// With a walk over all data, then the log: what the replica has is of no use.
    Walk,
}

/// Where the stream of a slot move begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveStart {
    /// The target goes on with what it took in so far: the source's log follows after this position, and the walk where it is not done.
    After(Position),
    /// With a walk over the slots, which the target empties first.
    Walk,
}

/// Whose the slots are, for the threads that serve. What is in neither list belongs to another shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotShares {
    /// The ring that says so.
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
    /// The replica would have to discard what it has, and it is, or believes to be, in the in-sync set: it keeps its data
    /// until the primary has taken it out (rule 2).
    MustLeave,
    /// The replica is retired or unknown to the ring.
    NotWanted,
}

/// What happened. Inputs of one stream come in the order of that stream.
#[derive(Clone, Debug)]
pub enum Input {
    /// A ring document. Older ones than the newest known are ignored.
    Ring(Arc<Ring>),
    /// Time went on: at [`MemberCore::next_deadline`](super::MemberCore::next_deadline), and at least every eighth of a
    /// lease unless the member is idle.
    Tick,
    /// As primary: the log now ends here. Monotone; may lag behind the data path.
    LogEnd(Seq),
    /// What [`Output::AskLease`] asked for. Late and unknown ones are ignored; a refusal needs no input.
    LeaseGranted {
        ask: AskId,
        /// Every other grant on the shard is over (rule 10).
        prev_over: bool,
        /// The leader granted the long lease, too.
        is_long: bool,
    },
    /// As replica: the primary asks for a grant.
    GrantAsked { stream: StreamId, request: GrantRequest },
    /// As primary: what [`Output::SendGrant`] said at a replica.
    Granted { from: Holder, epoch: ShardEpoch, asked_at: Mono },
    /// The process was asked to end: ask the ring for a replacement.
    Leave,
    /// Withdraws [`Input::Leave`].
    Stay,

    /// The files are read, and the data is `held`. Before this is given in, all of it is synced and the disk names this process, unless that fails.
    /// It names it as complete only with `sync: always`, and if an earlier boot is: the ring knows of disks then.
    Loaded {
        held: Held,
        /// As in [`DiskClaim`](ringmaster_ring::DiskClaim).
        boots: Vec<DiskBoot>,
        written_ms: u64,
    },
    /// The disk names this process, and holds the data of this [lineage](super::DiskDuty::lineage) up to `seq`. That stays so while the lineage does.
    Synced { lineage: u64, seq: Seq },
    /// Nothing is written to the disk any more, until the next [`Input::Synced`].
    DiskStopped,

    /// A replica wants to follow. `kept_after` and `log_end` are the shell's, read from the log when the request came:
    /// records after `kept_after` can still be read, and `log_end` is the last.
    Subscribe {
        stream: StreamId,
        from: Holder,
        /// The shard's epoch as the replica knows it.
        epoch: ShardEpoch,
        /// The replica's last record; 0:0 if it has none.
        last: Position,
        /// The replica has seen itself outside the in-sync set in this epoch, or has nothing.
        may_discard: bool,
        kept_after: Seq,
        log_end: Seq,
    },
    /// A replica is in the middle of a record that takes long to send or to apply: it is not late with it, nor with what follows.
    Busy { stream: StreamId, from: Holder },
    /// A replica's stream broke, was closed by the replica, or could not be served from the log any more.
    ReplicaLost { stream: StreamId, from: Holder },
    /// A replica holds everything up to `seq`, said in `epoch`.
    Ack { stream: StreamId, from: Holder, epoch: ShardEpoch, seq: Seq },
    /// The same from a replica that has a disk.
    AckWithDisk { stream: StreamId, from: Holder, epoch: ShardEpoch, seq: Seq, disk: DiskAck },
    /// After [`Output::Barrier`]: nothing runs under the old gate any more, and the log ends at `end` for good.
    Barrier { end: Seq },

    /// The primary opened the stream that [`Output::Follow`] asked for.
    Accepted { stream: StreamId, epoch: ShardEpoch, start: StreamStart },
    /// The primary did not open it. The stream is over.
    Refused { stream: StreamId, reason: RefuseReason },
    /// The stream broke, or could not be opened. It is over.
    StreamLost { stream: StreamId },
    /// Log records came, all of `entry_epoch`. They may be applied only when [`Output::Apply`] says so. Not given in
    /// during a walk: see [`Output::Walk`].
    Records {
        stream: StreamId,
        /// The epoch under which the primary sends.
        epoch: ShardEpoch,
        entry_epoch: ShardEpoch,
        first: Seq,
        last: Seq,
        /// What the primary counts as committed.
        committed: Seq,
    },
    /// The primary is there. Sent at least three times per `failover_after_ms`, to every replica and during walks too, and
    /// at once when `committed` has moved and nothing else says so: a former primary answers by it.
    Heartbeat { stream: StreamId, epoch: ShardEpoch, end: Seq, committed: Seq },
    /// The records up to `last` are applied, as [`Output::Apply`] allowed.
    Applied { last: Position },
    /// The walk is done: this member's data is that of a log with this history, up to `end`.
    WalkDone { stream: StreamId, epoch: ShardEpoch, end: Position, history: History },
    /// The data is dropped, as [`Output::Discard`] said.
    Discarded,
    /// The former primary has sent its last record and serves no more (rule 7).
    Release { stream: StreamId, epoch: ShardEpoch, last: Position },

    // ---- as the source of a slot move
    /// The target's primary asks for the slots. Answered by [`Output::OpenMove`] or [`Output::RefuseMove`], perhaps later.
    MoveAsked {
        stream: StreamId,
        from: Holder,
        to: ShardId,
        slots: SlotRange,
        /// [`SlotMove::begun`](ringmaster_ring::SlotMove::begun), as the target knows it.
        begun: RingEpoch,
        /// The epoch of this shard, as the target knows it.
        epoch: ShardEpoch,
        /// Up to where the target has this shard's log; none if it has nothing for this move.
        at: Option<Position>,
        /// As in [`Input::Subscribe`].
        kept_after: Seq,
        log_end: Seq,
    },
    /// How far the target has come. `is_close`: the walk is done, what the target lacks is little, and no long script runs here.
    MoveReached { stream: StreamId, from: Holder, is_close: bool },
    /// The stream broke, or could not be served from the log any more.
    MoveLost { stream: StreamId, from: Holder },
    /// After [`Output::Freeze`]: nothing runs in parked slots any more, and what ran there is in the log up to `end`.
    Frozen { end: Seq },

    // ---- as the target of a slot move
    /// The source opened the stream that [`Output::Import`] asked for.
    ImportAccepted { stream: StreamId, start: MoveStart },
    /// The data now has the source's log up to `position`, whose epoch is that of its record. Given in once after a start with
    /// [`MoveStart::After`], too.
    Imported {
        stream: StreamId,
        position: Position,
        /// The walk is done.
        is_whole: bool,
        /// This shard's record that brought it, or a later one.
        own: Seq,
    },
    /// The source serves the slots no more since its log's record `last`, which came before this, in this epoch and version of its shard.
    MoveReleased { stream: StreamId, epoch: ShardEpoch, version: Version, last: Position },
    /// The source refused, or the stream broke. It is over.
    ImportLost { stream: StreamId },

    /// The answer to [`Output::Empty`]. Not done: the gate did not permit it, and it is asked for again if it is still needed.
    Emptied { is_done: bool },
}

/// What to do, in this order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send this to the ring's leader. It may get lost; another follows.
    AskLease {
        ask: AskId,
        shard: ShardId,
        epoch: ShardEpoch,
        holder: Holder,
    },
    /// Send this to the ring's leader. It may get lost; another follows.
    Suspect(Suspicion),
    /// Answer a [`GrantRequest`] on the stream that brought it.
    SendGrant {
        stream: StreamId,
        to: Holder,
        epoch: ShardEpoch,
        asked_at: Mono,
    },
    /// Propose this to the ring. What became of it is seen in the ring alone (rule 5); while it is still wanted it is
    /// proposed again.
    Propose(Command),
    /// New state for the serving threads. After [`Output::Serve`] and before [`Output::Barrier`] and [`Output::Propose`] of the same call.
    Publish(GateState),

    /// Serve: the log goes on after `start` with records of `epoch`.
    Serve {
        epoch: ShardEpoch,
        start: Position,
    },
    /// Take and release every lane once, then give in [`Input::Barrier`].
    Barrier,
    /// Open the stream to a replica, on the connection on which it asked. Any earlier stream to this member is replaced.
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
    /// Send the replica every record up to `last` under `epoch`, on the stream it has, then the release.
    Release {
        stream: StreamId,
        to: Holder,
        epoch: ShardEpoch,
        last: Position,
    },

    /// Connect to `primary` and send it a `Subscribe` of these values. Replaces the stream followed so far: nothing
    /// more of that one is applied or given in. Ends with [`Input::Accepted`], [`Input::Refused`] or
    /// [`Input::StreamLost`].
    Follow {
        stream: StreamId,
        primary: Holder,
        epoch: ShardEpoch,
        last: Position,
        may_discard: bool,
    },
    /// Close the stream followed so far: nothing more of it is applied or given in.
    Unfollow {
        stream: StreamId,
    },
    /// Begin to apply the walk of this stream: its pieces and the filtered records between them, which are the shell's
    /// business until [`Input::WalkDone`]. The data is empty now.
    Walk {
        stream: StreamId,
    },
    /// Apply these records, which the last [`Input::Records`] described, then give in [`Input::Applied`].
    Apply {
        stream: StreamId,
        first: Seq,
        last: Seq,
    },
    /// Tell the primary that this member holds everything up to `seq`.
    SendAck {
        stream: StreamId,
        to: Holder,
        epoch: ShardEpoch,
        seq: Seq,
        /// With this it arrives as [`Input::AckWithDisk`]. None below the level of [`Feature::Storage`](ringmaster_ring::Feature::Storage).
        disk: Option<DiskAck>,
    },
    /// Drop all data and reset the log to nothing, then give in [`Input::Discarded`].
    Discard,

    /// Whose the slots are, before [`Output::Publish`] of the same call. Not said below the level of
    /// [`Feature::SlotMoves`](ringmaster_ring::Feature::SlotMoves): the shard's own slots are served then.
    Slots(SlotShares),

    // ---- as the source of a slot move
    /// Open the stream to the target, on the connection on which it asked. Any earlier stream of these slots is replaced.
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
    /// Take and release every lane once, then give in [`Input::Frozen`]. After [`Output::Slots`] of the same call.
    Freeze,
    /// Send the target the log up to `last`, then the release.
    ReleaseMove {
        stream: StreamId,
        to: Holder,
        slots: SlotRange,
        epoch: ShardEpoch,
        version: Version,
        last: Position,
    },

    // ---- as the target of a slot move. What these write, and [`Output::Empty`], may be written only while this member serves in the epoch in
    // which they came: the permit has to ask that under the lanes.
    /// Connect to the primary of the source and ask it for the slots, from where the data's own notes of this move say. Waits until the task of
    /// an earlier stream of these slots has ended. Ends with [`Input::ImportLost`], unless [`Output::StopImport`] comes first.
    Import {
        stream: StreamId,
        slots: SlotRange,
        begun: RingEpoch,
        from: ShardId,
        source: Holder,
        /// Of the source's shard.
        epoch: ShardEpoch,
    },
    StopImport {
        stream: StreamId,
    },
    /// After a start with [`MoveStart::Walk`]: empty the slots, and take in what comes. Nothing is taken in before.
    BeginImport {
        stream: StreamId,
    },

    /// Drop what there is in these slots, by records, and note there that the ring of this epoch was known. Then give in [`Input::Emptied`],
    /// also where there was nothing.
    Empty {
        slots: Vec<SlotRange>,
        ring: RingEpoch,
    },
}
