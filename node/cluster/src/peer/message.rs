//! The requests and responses between members.

use std::sync::Arc;

use ringmaster_ring::{
    BootId, Command, Database, Generation, Holder, MemberId, Position, Presence, Ring, RingEpoch, ShardEpoch, ShardId,
    SlotRange, VoterId,
};
use ringmaster_runtime::control_plane::ProposalOutcome;
use serde::{Deserialize, Serialize};

use super::RingDelta;
use crate::consensus::{
    AppendRequest, AppendResponse, LogId, SnapshotRequest, SnapshotResponse, VoteRequest, VoteResponse,
};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// A newer ring. The sender knows it to be committed.
    #[serde(rename = "News")]
    Update(RingUpdate),
    /// Asks for the ring, if it is newer than `known`.
    Pull { known: Option<(Generation, RingEpoch)> },
    /// A command for the ring. Only the leader accepts it.
    Propose(Command),
    /// A primary asks for its lease. Only the ring's leader answers.
    AskLease(LeaseRequest),
    /// Asks the process at this address to identify itself.
    Identify,
    /// Asks a member how much of its shard's log it holds.
    Probe,
    /// Asks a member to probe another one.
    ProbeFor { member: MemberId },
    /// The cluster is being deleted, so members need not wait for replacements.
    Disband,
    /// A client flushed another shard, from which these slots have migrated to the receiver's shard. Requires the
    /// feature level of slot migration.
    FlushSlots(FlushSlots),
    /// A client flushes a tag. Requires the feature level of extensions.
    FlushTag(FlushTag),
    /// A replica reports to the leader that its primary may have failed. Requires the feature `ReplicaLeases`.
    Suspect(ringmaster_replica::Suspicion),
    /// The leader's newest ring, as a delta from an earlier one. Requires the feature `LargeRings`.
    Delta(Box<RingDelta>),
    /// Only the ring's leader answers `Done`. Requires the feature `LargeRings`.
    FindLeader,
    /// Answered with `Done` once the receiver has this ring or a newer one. Requires the feature `HiddenForwarding`.
    AwaitRing { generation: Generation, epoch: RingEpoch },
    /// A replica tells its primary that it is still applying a batch. Requires the feature `BusyReplicas`.
    Busy { stream: ringmaster_replica::StreamId },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    Done,
    /// `None` if the responder has no newer ring than the requester.
    #[serde(rename = "News")]
    Update(Option<RingUpdate>),
    Proposed(ProposalOutcome),
    Lease {
        granted: bool,
        prev_over: bool,
    },
    Identified(Presence),
    Probed(ProbeReport),
    /// This member is not the ring's leader.
    NotLeader,
    /// Whether the slots were flushed and the flush is committed.
    Flushed(bool),
    /// Grants a lease, and also the longer lease under which the primary's replicas may renew it. Requires the feature
    /// `ReplicaLeases`.
    LongLease {
        prev_over: bool,
    },
    /// This member does not have the ring that a delta is based on.
    NeedsWholeRing,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FlushSlots {
    pub slots: Vec<SlotRange>,
    /// None for all databases.
    pub db: Option<Database>,
    /// The epoch of the shard that owns the slots.
    pub epoch: ShardEpoch,
    /// Increases with each request of a process. A request that arrives out of order is refused, because it would
    /// delete data written since.
    pub number: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FlushTag {
    pub slots: Vec<SlotRange>,
    pub db: Database,
    /// The hash of the tag's name.
    pub tag: [u8; 8],
    /// The epoch of the shard that owns the slots.
    pub epoch: ShardEpoch,
}

/// A committed ring, and its leader as far as the sender knows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RingUpdate {
    pub ring: Arc<Ring>,
    pub leader: Option<MemberId>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LeaseRequest {
    pub shard: ShardId,
    pub epoch: ShardEpoch,
    pub holder: Holder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeReport {
    Alive {
        boot: BootId,
        shard_epoch: ShardEpoch,
        position: Position,
        /// As [`MemberCore::stale_position`](ringmaster_replica::MemberCore::stale_position).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stale: Option<Position>,
    },
    /// The member's host refused the connection.
    Refused,
    Silent,
}

/// A Raft request that names its recipient, because another process may have taken over the voter's address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VoterRequest {
    pub voter: VoterId,
    pub request: RaftRequest,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RaftRequest {
    Append(AppendRequest),
    Vote(VoteRequest),
    Snapshot(SnapshotRequest),
    /// Asks whether the voter still follows this leader, meaning that it has cast no later vote.
    Confirm {
        leader: VoterId,
        term: u64,
    },
    /// A pre-vote: asks whether the voter would vote for a candidate whose log ends at `last_log`.
    Canvass {
        last_log: Option<LogId>,
        /// The current leader resigned or is known to be gone.
        leader_resigns: bool,
    },
    /// The leader is resigning, and asks this voter to start an election.
    Stand,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum RaftResponse {
    Append(AppendResponse),
    Vote(VoteResponse),
    Snapshot(SnapshotResponse),
    /// The positive answer to `Confirm`, `Canvass` or `Stand`.
    Confirmed,
    /// The negative answer. Also sent if this process is not the addressed voter, has just started, or has failed.
    Unavailable,
}
