//! The inputs and outputs of a [`LeaderCore`](super::LeaderCore).

use std::sync::Arc;

use ringmaster_ring::{BootId, Command, Holder, MemberId, Position, Ring, ShardEpoch, ShardId};

use crate::{AskId, Suspicion};

/// Identifies where to send the answer to a lease request. The I/O driver chooses it, and gets it back unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteId(pub u64);

/// Identifies one round in which a quorum confirms the leader. Unique within the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoundId(pub u64);

/// The result of probing a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// The member replied with its boot id and its log position. For `stale`, see
    /// [`MemberCore::stale_position`](crate::MemberCore::stale_position).
    Alive { boot: BootId, shard_epoch: ShardEpoch, position: Position, stale: Option<Position> },
    /// The connection to the member's address was refused.
    Refused,
    /// The probe timed out, both directly and through other members.
    Silent,
}

/// An event at this voter.
#[derive(Clone, Debug)]
pub enum LeadInput {
    /// This voter is the leader. It has applied an entry of its own term that this process proposed, and hence all
    /// earlier entries. Send this once per term, and again after a restart within a term. Send the newest ring first.
    ///
    /// All outputs until the next `Leading` belong to this term: see [`LeadOutput::Propose`].
    Leading,
    /// This voter is no longer the leader.
    NotLeading,
    /// The ring as applied at this voter.
    Ring(Arc<Ring>),
    /// A timer tick. Send one at least every eighth of a lease, and at
    /// [`LeaderCore::next_failover`](super::LeaderCore::next_failover).
    Tick,
    /// A member asks for a lease.
    LeaseAsk {
        route: RouteId,
        ask: AskId,
        shard: ShardId,
        epoch: ShardEpoch,
        holder: Holder,
    },
    /// A replica suspects that its primary has failed.
    Suspected(Suspicion),
    /// A quorum acknowledged this leader after [`LeadOutput::ConfirmQuorum`] of this round.
    QuorumConfirmed {
        round: RoundId,
    },
    QuorumFailed {
        round: RoundId,
    },
    Probed {
        member: MemberId,
        result: Probe,
    },
}

/// An action for the I/O driver. Actions must be performed in order.
#[derive(Clone, Debug)]
pub enum LeadOutput {
    /// Check with a quorum that this voter is still the leader, using heartbeats sent from now on. The confirmation
    /// must be in the Raft term of the last [`LeadInput::Leading`]; one in a later term counts as a failure.
    ConfirmQuorum { round: RoundId },
    /// Answer a request for a lease.
    Answer { route: RouteId, ask: AskId, granted: bool, prev_over: bool, is_long: bool },
    /// Propose this command to the ring. It must be refused unless its log entry has the term of the last
    /// [`LeadInput::Leading`]. A voter may be deposed and re-elected before it learns of either, and meanwhile it does
    /// not know the leases that the other leader granted. The proposal is repeated while it is still needed.
    Propose(Command),
    /// Check whether a member is alive, both directly and through other members.
    Probe { member: MemberId },
}
