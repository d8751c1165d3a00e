//! The preconditions for retiring a member.

use ringmaster_ring::{Member, MemberId, Ring, ShardId};

/// Why a member cannot be retired yet. The ring enforces the same rules; checking them here lets the status say what
/// the replacement waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RetirementBlocker {
    /// The member is a voter.
    Voter,
    /// The member is the primary of its shard.
    Primary,
    /// The member is handing its shard over.
    Handover,
    /// This shard would have too few copies in sync.
    Copies(ShardId),
}

impl std::fmt::Display for RetirementBlocker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Voter => f.write_str("its vote to move to another member"),
            Self::Primary => f.write_str("another member to become primary"),
            Self::Handover => f.write_str("a handover to end"),
            Self::Copies(shard) => write!(f, "another copy of shard {shard} to be in sync"),
        }
    }
}

pub(crate) fn blocks_retirement(ring: &Ring, id: MemberId, member: &Member) -> Option<RetirementBlocker> {
    if member.voter().is_some_and(|voter| ring.voters.contains(&voter)) {
        return Some(RetirementBlocker::Voter);
    }
    let (shard_id, shard) = ring.shard_of_member(id)?;
    if shard.pending_from.is_some_and(|from| from.member == id) {
        return Some(RetirementBlocker::Handover);
    }
    if shard.primary.member == id {
        return Some(RetirementBlocker::Primary);
    }
    let left = ring.live_copies_without(shard, id);
    let counts = shard.in_sync.contains_key(&id);
    (counts && left < usize::from(ring.settings.copies)).then_some(RetirementBlocker::Copies(shard_id))
}
