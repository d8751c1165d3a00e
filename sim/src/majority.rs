//! The bounds of the fault model: no fault but a power cut takes the majority of the ring's votes for good.

use std::collections::BTreeSet;

use ringmaster_ring::{MemberId, Ring, VoterId};

use crate::process::{Machine, Process};
use crate::world::World;

impl World {
    /// Whether this member's disk may be lost: the ring survives it, or is lost already. It survives while every other vote's disk is
    /// there, and there are enough. While a vote moves, that has to hold of the former voters, too. Only a power cut takes more.
    pub(crate) fn may_lose_disk(&self, member: MemberId) -> bool {
        let Some(ring) = self.checks.newest() else { return false };
        // What was left behind votes until it is switched off.
        if self.is_ring_lost() && !is_majority(&self.disks_left(), &ring.voters) {
            return true;
        }
        let lost = self.machines.get(&member).and_then(|machine| machine.voter);
        let kept: BTreeSet<VoterId> =
            self.machines.iter().filter(|(id, _)| **id != member).filter_map(|(_, machine)| machine.voter).collect();
        let survives = |voters: &BTreeSet<VoterId>| {
            voters.len() >= 3 && voters.iter().all(|voter| Some(*voter) == lost || kept.contains(voter))
        };
        self.electorates(ring).iter().all(survives)
    }

    /// Whether the ring survives the loss of all these members' disks at once.
    pub(crate) fn may_lose_disks(&self, members: &BTreeSet<MemberId>) -> bool {
        let others = self.machines.values().filter(|machine| !members.contains(&machine.member));
        let kept = others.filter_map(|machine| machine.voter).collect();
        members.iter().all(|member| self.may_lose_disk(*member))
            && self.checks.newest().is_some_and(|ring| self.electorates(ring).iter().all(|it| is_majority(&kept, it)))
    }

    /// Whether a ring that lives has too few voters to lose this machine, which was left behind and has a vote or may get one. The ring may be
    /// younger than the fault, so that `may_lose_disk` has judged another one.
    pub(crate) fn may_decide_majority(&self, machine: &Machine) -> bool {
        let (Some(ring), Some(voter)) = (self.checks.newest(), machine.voter) else { return false };
        let kept = self.disks_left();
        let others = kept.iter().copied().filter(|other| *other != voter).collect();
        let needs_it = |voters: &BTreeSet<VoterId>| match voters.len() {
            ..3 => voters.is_subset(&kept),
            // After a power cut the operator may give the ring up, on the word of whoever deleted this pod by force.
            _ => !self.was_cut && is_majority(&kept, voters) && !is_majority(&others, voters),
        };
        (ring.voters.contains(&voter) || ring.member_of_voter(voter).is_some())
            && self.electorates(ring).iter().any(needs_it)
    }

    /// Whether a vote was moving when disks were lost, so that each voter of the ring lacks a majority by its own log.
    pub(crate) fn is_vote_stranded(&self) -> bool {
        let Some(ring) = self.checks.newest().filter(|ring| !ring.voters.is_empty()) else { return false };
        let kept = self.disks_left();
        let mut voters = self.machines.values().filter(|it| it.voter.is_some_and(|voter| ring.voters.contains(&voter)));
        voters.all(|machine| {
            let control = machine.process.as_ref().and_then(Process::control);
            control.is_some_and(|it| it.consensus().electorates().iter().any(|voters| !is_majority(&kept, voters)))
        })
    }

    /// The votes that any machine has on its disk, also one that was left behind.
    fn disks_left(&self) -> BTreeSet<VoterId> {
        self.machines.values().chain(&self.left_behind).filter_map(|machine| machine.voter).collect()
    }

    /// The ring's voters, and each set of voters by which one of them still goes.
    fn electorates(&self, ring: &Ring) -> Vec<BTreeSet<VoterId>> {
        let votes = |machine: &&Machine| machine.voter.is_some_and(|voter| ring.voters.contains(&voter));
        let controls = self.machines.values().filter(votes).filter_map(|machine| machine.process.as_ref()?.control());
        controls.flat_map(|control| control.consensus().electorates()).chain([ring.voters.clone()]).collect()
    }

    /// Whether so many disks of voters are lost that the others are no majority.
    pub(crate) fn is_ring_lost(&self) -> bool {
        let Some(ring) = self.checks.newest() else { return false };
        let kept = self.machines.values().filter_map(|machine| machine.voter).collect();
        !ring.voters.is_empty() && !is_majority(&kept, &ring.voters)
    }
}

fn is_majority(some: &BTreeSet<VoterId>, voters: &BTreeSet<VoterId>) -> bool {
    some.intersection(voters).count() * 2 > voters.len()
}
