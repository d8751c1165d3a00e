//! What members ask each other.

use std::sync::Arc;

use ringmaster_ring::{
    BootId, Command, Database, Generation, Holder, MemberId, Position, Presence, Ring, RingEpoch, ShardEpoch, ShardId,
    SlotRange, VoterId,
};
use ringmaster_runtime::control_plane::Proposed;
use serde::{Deserialize, Serialize};

use super::RingDelta;
use crate::consensus::{
    AppendRequest, AppendResponse, LogId, SnapshotRequest, SnapshotResponse, VoteRequest, VoteResponse,
};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// A newer ring. The sender knows it to be committed.
    News(RingNews),
    /// Asks for the ring, if it is newer than this.
    Pull { known: Option<(Generation, RingEpoch)> },
    /// A command for the ring. Only its leader takes it.
    Propose(Command),
    /// A primary asks for its lease. Only the ring's leader answers.
    AskLease(LeaseAsk),
    /// Asks who listens here.
    Identify,
    /// Asks a member how much of its shard's log it holds.
    Probe,
    /// Asks a member to probe another one.
    ProbeFor { member: MemberId },
    /// The cluster is being deleted: nobody needs to wait for a replacement.
    Disband,
    /// A client of another shard flushes slots that have moved from there to this member's. From the level of slot moves on.
    FlushSlots(FlushSlots),
    /// A client flushes a tag. From the level of extensions on.
    FlushTag(FlushTag),
    /// A replica reports its primary to the leader. Of level `ReplicaLeases`.
    Suspect(ringmaster_replica::Suspicion),
    /// The leader's newest ring, as its difference from an earlier one. Of level `LargeRings`.
    Delta(Box<RingDelta>),
    /// Only the ring's leader answers `Done`. Of level `LargeRings`.
    FindLeader,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Response {
    Done,
    /// None where the asker knows the newest ring that this member knows.
    News(Option<RingNews>),
    Proposed(Proposed),
    Lease {
        granted: bool,
        prev_over: bool,
    },
    Identified(Presence),
    Probed(ProbeReport),
    /// This member is not the ring's leader.
    NotLeader,
    /// Whether the slots were flushed, and every copy in sync holds that.
    Flushed(bool),
    /// A granted `Lease`, together with the long lease. Of level `ReplicaLeases`.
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
    /// Of the shard that has the slots.
    pub epoch: ShardEpoch,
    /// Grows with each request of a process. One that comes after a later one is refused: it would remove what was written since.
    pub number: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FlushTag {
    pub slots: Vec<SlotRange>,
    pub db: Database,
    /// The hash of its name.
    pub tag: [u8; 8],
    /// Of the shard that has the slots.
    pub epoch: ShardEpoch,
}

/// A ring that was committed, and who leads it as far as the sender knows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RingNews {
    pub ring: Arc<Ring>,
    pub leader: Option<MemberId>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LeaseAsk {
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
    },
    /// Its host answers that no such process is there.
    Refused,
    Silent,
}

/// A message for one voter. Another process may listen at its address by now.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ToVoter {
    pub voter: VoterId,
    pub request: RaftRequest,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RaftRequest {
    Append(AppendRequest),
    Vote(VoteRequest),
    Snapshot(SnapshotRequest),
    /// Asks whether the voter still follows this leader: whether it has voted for nobody since.
    Confirm {
        leader: VoterId,
        term: u64,
    },
    /// Asks whether the voter would vote for one whose log ends here.
    Canvass {
        last_log: Option<LogId>,
        /// The present leader asked for this election.
        leader_resigns: bool,
    },
    /// The leader resigns: the voter is to stand for election.
    Stand,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum RaftResponse {
    Append(AppendResponse),
    Vote(VoteResponse),
    Snapshot(SnapshotResponse),
    /// Yes, to a question.
    Confirmed,
    /// No; or this process is not that voter, or does not take part: it has just started, or failed.
    Unavailable,
}
