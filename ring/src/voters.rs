//! Which members should vote. Votes follow the members: they move one at a time, towards zones that have none.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Holder, Member, MemberId, Ring, VoterId};

/// Rings of at least this many members have five voters; smaller ones have three, or as many as there are, kept odd.
pub const MEMBERS_FOR_FIVE_VOTERS: usize = 6;

/// One step towards the wanted voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteMove {
    /// Gives a vote, and takes one in the same membership change where one has to go.
    Give { to: VoterId, from: Option<VoterId> },
    /// Takes a vote that nobody needs.
    Take { from: VoterId },
}

/// The next vote to move, or none. `is_alive` says whether the consensus heard from a voter lately. `leader` leads the
/// consensus: its vote is the last to be taken, because taking it costs an election.
///
/// While a voter is silent only two kinds of votes move, one at a time, and only while a majority answers. First goes
/// the vote of a silent voter that is not wanted any more: its disk was lost and its member came back as another voter,
/// or its member was replaced. Then goes the vote of a member that has to leave, to a member that answers: otherwise
/// the member would take its vote along, and with it the majority. No such step leaves more silent voters than before,
/// or needs more of them.
#[must_use]
pub fn next_vote_move(ring: &Ring, leader: VoterId, is_alive: impl Fn(VoterId) -> bool) -> Option<VoteMove> {
    let wanted = wanted_voters(ring);
    let silent: Vec<VoterId> = ring.voters.iter().copied().filter(|voter| !is_alive(*voter)).collect();
    let to = wanted.iter().copied().find(|voter| !ring.voters.contains(voter) && is_alive(*voter));
    let mut unwanted: Vec<VoterId> = ring.voters.difference(&wanted).copied().collect();
    // A member may be back with a new disk before its former voter has been silent for long. The ring must not come to depend on that voter.
    unwanted.sort_by_key(|voter| (ring.member_of_voter(*voter).is_some(), *voter == leader, *voter));
    // A voter never comes back if its member is known under another voter id, or not at all.
    let comes_back = |voter: &VoterId| ring.member_of_voter(*voter).is_some_and(|(_, member)| member.is_active());
    let lost = silent.iter().filter(|voter| !wanted.contains(voter)).min_by_key(|voter| (comes_back(voter), **voter));
    let is_majority_alive = (ring.voters.len() - silent.len()) * 2 > ring.voters.len();
    let has_to_go = |voter: &&VoterId| {
        ring.member_of_voter(**voter)
            .is_some_and(|(id, member)| member.leaving || !member.is_active() || ring.spare_of(id).is_some())
    };
    match (lost, to) {
        (Some(_), _) if !is_majority_alive => None,
        (Some(lost), Some(to)) => Some(VoteMove::Give { to, from: Some(*lost) }),
        // No member can take the vote yet. Without it a majority is no larger, and its member can be taken back.
        (Some(lost), None) => Some(VoteMove::Take { from: *lost }),
        (None, Some(to)) if !silent.is_empty() && is_majority_alive => {
            unwanted.iter().find(has_to_go).map(|from| VoteMove::Give { to, from: Some(*from) })
        }
        (None, _) if !silent.is_empty() => None,
        (None, Some(to)) => {
            // An unwanted vote goes in the same step.
            Some(VoteMove::Give { to, from: unwanted.first().copied().filter(|_| ring.voters.len() >= wanted.len()) })
        }
        (None, None) => {
            let from = *unwanted.first()?;
            (ring.voters.len() > wanted.len()).then_some(VoteMove::Take { from })
        }
    }
}

/// The voters that the ring should have: present members whose replacement is not there yet, spread over zones and
/// nodes, present voters first, members that wait to leave after the others, and members that are gone last.
#[must_use]
pub fn wanted_voters(ring: &Ring) -> BTreeSet<VoterId> {
    // A process that is proven to be gone took its disk, and so its vote, with it.
    let is_gone = |member: &Member| member.gone.is_some() && member.gone == member.boot();
    let settled = members_when_settled(ring);
    // In a ring of one member the vote moves after the data: if a spare got the vote and died before it had them, the
    // member that serves would lose the ring.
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
                // A spare that is asked to end is taken back, unless it serves already: then the replacement goes on.
                let stays = !spare.leaving || ring.is_primary(spare_id);
                spare.present.is_some() && !is_gone(spare) && !is_early(spare_id, spare) && stays
            })
    };
    // A shard without slots is about to begin or to end. Its members can end with it only if they have no vote. They have one for as long as
    // others are too few: a ring that went from three voters to one would have two in between, and lose its majority with either.
    let has_slots = |member: &Member| {
        member.shard.is_none_or(|id| ring.shards.get(&id).is_some_and(|shard| !shard.slots.is_empty()))
    };
    let candidates: Vec<(VoterId, &Member)> = ring
        .members
        .iter()
        .filter(|(id, member)| member.is_active() && !is_replaced(**id) && !is_early(**id, member))
        .filter_map(|(_, member)| member.voter().map(|voter| (voter, member)))
        .collect();
    // Surplus members that wait to leave do not count, or their votes would never move. Members that wait for their
    // replacement do count, or votes would be taken away for nothing.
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

/// How many members the ring has when nothing is being replaced: the copies of each shard, and a witness beside two.
fn members_when_settled(ring: &Ring) -> usize {
    let shards = ring.shards.values().filter(|shard| !shard.slots.is_empty()).count();
    match shards * usize::from(ring.settings.copies) {
        2 => 3,
        members => members,
    }
}
