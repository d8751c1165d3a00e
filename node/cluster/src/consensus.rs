//! The consensus that holds the ring: openraft, its log on our disk, its state machine the ring.
//!
//! In: commands and Raft messages. Out: the committed ring, as a watch, and who leads. Nobody outside this module names
//! openraft, so that its next version can follow.

mod elections;
mod log;
mod network;
mod recent;
mod ring;
mod runtime;
mod state;

use std::io::Cursor;

pub use log::leave_former_generation;
pub use ring::{Consensus, ConsensusError, Leadership, RaftTiming};

/// A command of the ring, as Raft carries it.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Proposal {
    pub command: ringmaster_ring::Command,
    /// The term in which a leader decided this on the leases that it granted. In another term another leader may have
    /// granted others.
    pub if_term: Option<u64>,
}

/// What came of a command when it was applied.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct CommandOutcome(pub Result<ringmaster_ring::RingEpoch, ringmaster_ring::Rejection>);

/// Where a voter listens for Raft, as the membership remembers it. The address in the ring is newer, and is used first.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RaftNode {
    pub host: String,
    pub peer_port: u16,
}

openraft::declare_raft_types!(
    pub Types:
        D = Proposal,
        R = CommandOutcome,
        NodeId = u64,
        Node = RaftNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = runtime::PatientTokio,
);

pub type LogId = openraft::LogId<u64>;
pub type AppendRequest = openraft::raft::AppendEntriesRequest<Types>;
pub type AppendResponse = openraft::raft::AppendEntriesResponse<u64>;
pub type VoteRequest = openraft::raft::VoteRequest<u64>;
pub type VoteResponse = openraft::raft::VoteResponse<u64>;
pub type SnapshotRequest = openraft::raft::InstallSnapshotRequest<Types>;
pub type SnapshotResponse = openraft::raft::InstallSnapshotResponse<u64>;
