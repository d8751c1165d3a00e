//! Replicates the ring with Raft, using openraft. The log is on the member's disk, and the ring is the state machine.
//!
//! In: commands and Raft messages. Out: the committed ring, as a watch channel, and the current leader. No other module
//! refers to openraft, which keeps upgrading it simple.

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

/// A ring command as stored in a Raft entry.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Proposal {
    pub command: ringmaster_ring::Command,
    /// The term in which the leader made this decision, based on the leases that it had granted. The command is
    /// rejected in any other term, whose leader may have granted other leases.
    pub if_term: Option<u64>,
    /// When the leader proposed a change of a shard, in milliseconds since 1970. The ring ignores it below the level of
    /// `Feature::StaleCopies`, since older voters drop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proposed_ms: Option<u64>,
}

/// The result of applying a command.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct CommandOutcome(pub Result<ringmaster_ring::RingEpoch, ringmaster_ring::Rejection>);

/// A voter's Raft address as stored in the Raft membership. The address in the ring is newer and takes precedence.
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
        AsyncRuntime = runtime::RaftRuntime,
);

pub type LogId = openraft::LogId<u64>;
pub type AppendRequest = openraft::raft::AppendEntriesRequest<Types>;
pub type AppendResponse = openraft::raft::AppendEntriesResponse<u64>;
pub type VoteRequest = openraft::raft::VoteRequest<u64>;
pub type VoteResponse = openraft::raft::VoteResponse<u64>;
pub type SnapshotRequest = openraft::raft::InstallSnapshotRequest<Types>;
pub type SnapshotResponse = openraft::raft::InstallSnapshotResponse<u64>;
