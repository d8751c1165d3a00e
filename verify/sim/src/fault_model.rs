//! The limits of the fault model: only a power cut may permanently destroy a majority of the ring's voters.

use std::collections::BTreeSet;

use ringmaster_ring::{MemberId, Ring, VoterId};

use crate::process::{Machine, Process};
use crate::world::World;

impl World {
    /// Whether a fault may destroy this member's disk, because the ring would survive that or is already lost. The ring
    /// survives if it has at least three voters, and all the others still have their disks. During a membership change,
    /// that must also hold for the old set of voters. Only a power cut may destroy more.
    pub(crate) fn may_lose_disk(&self, member: MemberId) -> bool {
        let Some(ring) = self.checks.newest() else { return false };
        // A process whose pod was force-deleted still votes until its machine is powered off.
        if self.is_ring_lost() && !is_majority(&self.surviving_voters(), &ring.voters) {
            return true;
        }
        let lost = self.machines.get(&member).and_then(|machine| machine.voter);
        let kept: BTreeSet<VoterId> =
            self.machines.iter().filter(|(id, _)| **id != member).filter_map(|(_, machine)| machine.voter).collect();
        let survives = |voters: &BTreeSet<VoterId>| {
            voters.len() >= 3 && voters.iter().all(|voter| Some(*voter) == lost || kept.contains(voter))
        };
        self.voter_sets(ring).iter().all(survives)
    }

    /// Whether the ring survives the loss of all these members' disks at once.
    pub(crate) fn may_lose_disks(&self, members: &BTreeSet<MemberId>) -> bool {
        let others = self.machines.values().filter(|machine| !members.contains(&machine.member));
        let kept = others.filter_map(|machine| machine.voter).collect();
        members.iter().all(|member| self.may_lose_disk(*member))
            && self.checks.newest().is_some_and(|ring| self.voter_sets(ring).iter().all(|it| is_majority(&kept, it)))
    }

    /// Whether a live ring may need this machine, whose pod was force-deleted, for its majority, because the machine is
    /// a voter or may become one. The ring may be newer than the fault, in which case `may_lose_disk` checked a
    /// different ring.
    pub(crate) fn may_need_for_majority(&self, machine: &Machine) -> bool {
        let (Some(ring), Some(voter)) = (self.checks.newest(), machine.voter) else { return false };
        let kept = self.surviving_voters();
        let others = kept.iter().copied().filter(|other| *other != voter).collect();
        let needs_it = |voters: &BTreeSet<VoterId>| match voters.len() {
            ..3 => voters.is_subset(&kept),
            // After a power cut, the operator may abandon the ring, because it trusts that a force-deleted pod is gone.
            _ => !self.had_power_cut && is_majority(&kept, voters) && !is_majority(&others, voters),
        };
        (ring.voters.contains(&voter) || ring.member_of_voter(voter).is_some())
            && self.voter_sets(ring).iter().any(needs_it)
    }

    /// Whether disks were lost during a membership change, so that no voter can reach a majority of the voter sets in
    /// its own log.
    pub(crate) fn is_membership_change_stuck(&self) -> bool {
        let Some(ring) = self.checks.newest().filter(|ring| !ring.voters.is_empty()) else { return false };
        let kept = self.surviving_voters();
        let mut voters = self.machines.values().filter(|it| it.voter.is_some_and(|voter| ring.voters.contains(&voter)));
        voters.all(|machine| {
            let control = machine.process.as_ref().and_then(Process::control);
            control.is_some_and(|it| it.consensus().electorates().iter().any(|voters| !is_majority(&kept, voters)))
        })
    }

    /// The voters whose disks still exist, including those on machines whose pods were force-deleted.
    fn surviving_voters(&self) -> BTreeSet<VoterId> {
        self.machines.values().chain(&self.orphans).filter_map(|machine| machine.voter).collect()
    }

    /// The ring's voters, and every voter set that one of them still uses in Raft.
    fn voter_sets(&self, ring: &Ring) -> Vec<BTreeSet<VoterId>> {
        let is_voter = |machine: &&Machine| machine.voter.is_some_and(|voter| ring.voters.contains(&voter));
        let controls =
            self.machines.values().filter(is_voter).filter_map(|machine| machine.process.as_ref()?.control());
        controls.flat_map(|control| control.consensus().electorates()).chain([ring.voters.clone()]).collect()
    }

    /// Whether so many voters have lost their disks that the rest are no majority.
    pub(crate) fn is_ring_lost(&self) -> bool {
        let Some(ring) = self.checks.newest() else { return false };
        let kept = self.machines.values().filter_map(|machine| machine.voter).collect();
        !ring.voters.is_empty() && !is_majority(&kept, &ring.voters)
    }
}

fn is_majority(some: &BTreeSet<VoterId>, voters: &BTreeSet<VoterId>) -> bool {
    some.intersection(voters).count() * 2 > voters.len()
}
