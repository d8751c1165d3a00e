//! Chooses which members should be Raft voters. Votes move one at a time as members change, preferring zones that have
//! no voter.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Holder, Member, MemberId, Ring, VoterId};

/// Rings with at least this many members have five voters. Smaller rings have three, or one if there are fewer than
/// three members.
pub const MEMBERS_FOR_FIVE_VOTERS: usize = 6;

/// One Raft membership change towards the desired voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteMove {
    /// Adds a voter, and removes `from` in the same membership change if it is set.
    Give { to: VoterId, from: Option<VoterId> },
    /// Removes a surplus voter.
    Take { from: VoterId },
}

/// Returns the next membership change, if any. `is_alive` says whether Raft has recently received a message from a
/// voter. `leader` is the Raft leader, whose vote is removed last because that forces an election.
///
/// While any voter is unreachable, only two kinds of votes move, one at a time, and only while a majority is reachable.
/// First is the vote of an unreachable voter that is no longer wanted, because its member lost its disk and returned as
/// another voter, or was replaced. Second is the vote of a member that must leave, which moves to a reachable member.
/// Otherwise that vote would be lost with the member, and the majority with it. Neither step increases the number of
/// unreachable voters, or the reliance on them.
#[must_use]
pub fn next_vote_move(ring: &Ring, leader: VoterId, is_alive: impl Fn(VoterId) -> bool) -> Option<VoteMove> {
    let wanted = wanted_voters(ring);
    let silent: Vec<VoterId> = ring.voters.iter().copied().filter(|voter| !is_alive(*voter)).collect();
    let to = wanted.iter().copied().find(|voter| !ring.voters.contains(voter) && is_alive(*voter));
    let mut unwanted: Vec<VoterId> = ring.voters.difference(&wanted).copied().collect();
    // A member may return with a new disk while its former voter still counts as alive. Remove that voter first, so
    // that the quorum never depends on it.
    unwanted.sort_by_key(|voter| (ring.member_of_voter(*voter).is_some(), *voter == leader, *voter));
    // A voter never returns if its member now has another voter ID, or is not in the ring.
    let comes_back = |voter: &VoterId| ring.member_of_voter(*voter).is_some_and(|(_, member)| member.is_active());
    let lost = silent.iter().filter(|voter| !wanted.contains(voter)).min_by_key(|voter| (comes_back(voter), **voter));
    let is_majority_alive = (ring.voters.len() - silent.len()) * 2 > ring.voters.len();
    let must_leave = |voter: &&VoterId| {
        ring.member_of_voter(**voter)
            .is_some_and(|(id, member)| member.leaving || !member.is_active() || ring.spare_of(id).is_some())
    };
    match (lost, to) {
        (Some(_), _) if !is_majority_alive => None,
        (Some(lost), Some(to)) => Some(VoteMove::Give { to, from: Some(*lost) }),
        // No member can take the vote yet. Removing the unreachable voter does not raise the number of votes needed,
        // and lets the operator roll back a lost spare.
        (Some(lost), None) => Some(VoteMove::Take { from: *lost }),
        (None, Some(to)) if !silent.is_empty() && is_majority_alive => {
            unwanted.iter().find(must_leave).map(|from| VoteMove::Give { to, from: Some(*from) })
        }
        (None, _) if !silent.is_empty() => None,
        (None, Some(to)) => {
            // An unwanted voter is removed in the same step.
            Some(VoteMove::Give { to, from: unwanted.first().copied().filter(|_| ring.voters.len() >= wanted.len()) })
        }
        (None, None) => {
            let from = *unwanted.first()?;
            (ring.voters.len() > wanted.len()).then_some(VoteMove::Take { from })
        }
    }
}

/// The voters that the ring should have, chosen from announced members whose replacement is not ready yet. They are
/// spread over zones and nodes, and ties go to current voters. Members that are leaving come after the others, and
/// members that are gone come last.
#[must_use]
pub fn wanted_voters(ring: &Ring) -> BTreeSet<VoterId> {
    // A process that is proven gone has lost its disk, and therefore its vote.
    let is_gone = |member: &Member| member.gone.is_some() && member.gone == member.boot();
    let settled = members_when_settled(ring);
    // In a one-member ring, the vote moves only after the data has. If a spare got the vote and died before it had the
    // data, the serving member would be left without a quorum.
    let is_early = |id: MemberId, member: &Member| {
        let replaced = member.replaces.as_ref().and_then(|replaces| ring.members.get(&replaces.member));
        let is_ready = member.boot().is_some_and(|boot| ring.is_ready(Holder { member: id, boot }));
        settled == 1 && replaced.is_some_and(Member::is_active) && !is_ready
    };
    let with_spare: BTreeSet<MemberId> =
        ring.members.values().filter_map(|member| Some(member.replaces.as_ref()?.member)).collect();
    let is_replaced = |id| {
        with_spare.contains(&id)
            && ring.spare_of(id).is_some_and(|(spare_id, spare)| {
                // A spare that is asked to exit is rolled back, unless it is already the primary. In that case the
                // replacement continues.
                let stays = !spare.leaving || ring.is_primary(spare_id);
                spare.present.is_some() && !is_gone(spare) && !is_early(spare_id, spare) && stays
            })
    };
    // A shard without slots is being created or removed, and can be removed only once its members have no votes. They
    // keep their votes while there are too few other members: going from three voters to one passes through two, where
    // losing either voter loses the quorum.
    let has_slots = |member: &Member| {
        member.shard.is_none_or(|id| ring.shards.get(&id).is_some_and(|shard| !shard.slots.is_empty()))
    };
    let candidates: Vec<(VoterId, &Member)> = ring
        .members
        .iter()
        .filter(|(id, member)| member.is_active() && !is_replaced(**id) && !is_early(**id, member))
        .filter_map(|(_, member)| member.voter().map(|voter| (voter, member)))
        .collect();
    // Surplus members that are leaving do not count, or their votes would never move. Members that wait for their
    // replacement do count, or votes would be removed needlessly.
    let stays = |member: &Member| has_slots(member) && !member.leaving && !is_gone(member);
    let staying = candidates.iter().filter(|(_, member)| stays(member)).count();
    let count = match candidates.len().min(settled).max(staying) {
        n if n >= MEMBERS_FOR_FIVE_VOTERS => 5,
        n if n >= 3 => 3,
        n => n.min(1),
    };
    let mut chosen = BTreeSet::new();
    let mut per_zone: BTreeMap<&str, usize> = BTreeMap::new();
    let mut per_node: BTreeMap<&str, usize> = BTreeMap::new();
    while chosen.len() < count {
        let next = candidates.iter().filter(|(voter, _)| !chosen.contains(voter)).min_by_key(|(voter, member)| {
            let in_zone = per_zone.get(member.placement.zone.as_str()).copied().unwrap_or(0);
            let on_node = per_node.get(member.placement.node.as_str()).copied().unwrap_or(0);
            (
                is_gone(member),
                !has_slots(member),
                member.leaving,
                in_zone,
                on_node,
                !ring.voters.contains(voter),
                *voter,
            )
        });
        let Some((voter, member)) = next else { break };
        chosen.insert(*voter);
        *per_zone.entry(&member.placement.zone).or_default() += 1;
        *per_node.entry(&member.placement.node).or_default() += 1;
    }
    chosen
}

/// How many members the ring has when none is being replaced: the copies of each shard, plus a witness if there are
/// exactly two copies in total.
fn members_when_settled(ring: &Ring) -> usize {
    let shards = ring.shards.values().filter(|shard| !shard.slots.is_empty()).count();
    match shards * usize::from(ring.settings.copies) {
        2 => 3,
        members => members,
    }
}
