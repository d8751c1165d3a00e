//! What an [`Observed`] means: the questions that the parts of a plan ask of it.

use ringmaster_ring::{
    BootId, FeatureLevel, Holder, Member, MemberId, MemberStatus, Ring, Role, Shard, ShardId, VoterId,
};

use super::image::{self, Trust};
use super::remembered::Remembered;
use super::{disks, shards};
use crate::crd::OnNoRoom;
use crate::observed::{Birth, CertificateProblem, Node, Pod, StatefulSet, Workload};
use crate::{Observed, Spec, Timestamp, names};

/// Why a cluster is not ready that never had a ring.
pub(super) const NOT_FORMED: &str = "NotFormed";
/// Why one is not ready that has a ring.
pub(super) const NOT_SERVING: &str = "ShardsNotServing";

/// What a member has received that answers and knows no ring: less than any that knows one.
pub(super) const NO_RING: i64 = -1;
/// What one has received that is busy with its disk: whatever it says afterwards is news.
const AT_DISK: i64 = -2;

#[derive(Clone, Copy, Debug)]
pub(super) struct View<'a> {
    pub(super) observed: &'a Observed,
    pub(super) spec: &'a Spec,
    /// The ring of this cluster; none before it is formed.
    pub(super) ring: Option<&'a Ring>,
    pub(super) remembered: Remembered<'a>,
    pub(super) now: Timestamp,
    /// Whether members may be made from the image of the specification.
    pub(super) trust: Trust,
}

impl<'a> View<'a> {
    pub(super) fn new(observed: &'a Observed, spec: &'a Spec, remembered: Remembered<'a>, now: Timestamp) -> Self {
        // What members of a namesake or of a lost generation know is not this cluster's ring.
        let ring = observed.ring.as_ref().filter(|ring| {
            let generation = observed.identity.as_ref().map(|identity| identity.generation);
            ring.cluster == spec.uuid && generation.is_none_or(|generation| ring.generation >= generation)
        });
        let view = Self { observed, spec, ring, remembered, now, trust: Trust::Proven };
        Self { trust: ring.map_or(Trust::Proven, |ring| image::trust(&view, ring)), ..view }
    }

    pub(super) fn name(&self, member: MemberId) -> String {
        names::member(&self.spec.name, member)
    }

    pub(super) fn workload(&self, member: MemberId) -> Option<&'a Workload> {
        self.observed.workloads.get(&member)
    }

    pub(super) fn set(&self, member: MemberId) -> Option<&'a StatefulSet> {
        self.workload(member)?.set.as_ref()
    }

    pub(super) fn has_set(&self, member: MemberId) -> bool {
        self.set(member).is_some()
    }

    /// Whether a member was deleted to give its room to its spare.
    pub(super) fn has_made_room(&self, member: MemberId) -> bool {
        self.spec.on_no_room == OnNoRoom::ReplaceInPlace && !self.has_set(member)
    }

    pub(super) fn pod(&self, member: MemberId) -> Option<&'a Pod> {
        self.workload(member)?.pod.as_ref()
    }

    /// The node that its pod was scheduled to.
    pub(super) fn node_name(&self, member: MemberId) -> Option<&'a str> {
        self.pod(member)?.node.as_deref()
    }

    pub(super) fn node(&self, member: MemberId) -> Option<&'a Node> {
        self.observed.nodes.get(self.node_name(member)?)
    }

    /// Whether Services lead to its pod.
    pub(super) fn is_ready(&self, member: MemberId) -> bool {
        self.pod(member).is_some_and(|pod| pod.ready_since.is_some())
    }

    pub(super) fn hostname(&self, node: &str) -> String {
        self.observed.nodes.get(node).map_or(node, |found| found.hostname(node)).to_owned()
    }

    /// Whether its pod was scheduled to a node that is not ready or does not exist any more.
    pub(super) fn stands_on_lost_node(&self, member: MemberId) -> bool {
        let is_placed = self.pod(member).is_some_and(|pod| pod.node.is_some());
        is_placed && self.node(member).is_none_or(|node| !node.ready)
    }

    /// Whether a member that was there is out of sync and does not answer, or its node was lost before it came. One
    /// that has not started yet is not absent, however long that takes: its problem says what keeps it.
    pub(super) fn is_absent(&self, ring: &Ring, id: MemberId) -> bool {
        let Some(member) = ring.members.get(&id) else { return false };
        let was_there = member.present.is_some() || self.stands_on_lost_node(id);
        // The ring keeps the last copy in sync until its process is proven to be gone.
        let is_there = self.is_in_sync(ring, id) && !self.pod(id).is_some_and(|pod| self.has_never_run(id, pod));
        member.is_active() && was_there && !is_there && self.status(id).is_none()
    }

    pub(super) fn status(&self, member: MemberId) -> Option<&'a MemberStatus> {
        self.observed.statuses.get(&member)
    }

    /// What is wrong with the certificate that members are to have.
    pub(super) fn certificate_problem(&self) -> Option<&'a CertificateProblem> {
        self.observed.surroundings.certificate.as_ref().filter(|_| self.spec.tls.is_some())
    }

    pub(super) fn is_outdated(&self, member: &Member) -> bool {
        member.template != self.spec.template.0
    }

    /// Whether members are still made like this outdated one, because the image of the specification is not proven.
    pub(super) fn is_still_made(&self, member: &Member) -> bool {
        self.trust != Trust::Proven && self.is_outdated(member) && self.with_recipe(&member.template).is_some()
    }

    /// Whether a member has to go for what it was made from. After an aborted roll it stays.
    pub(super) fn is_to_roll(&self, member: &Member) -> bool {
        self.is_outdated(member) && !(self.trust == Trust::Refused && self.is_still_made(member))
    }

    /// Whether the ring has the member's process in sync, and nobody has proven that it is gone. A witness has no data:
    /// it counts while it answers.
    pub(super) fn is_in_sync(&self, ring: &Ring, id: MemberId) -> bool {
        let Some(member) = ring.members.get(&id) else { return false };
        let Some(holder) = holder(id, member).filter(|holder| !ring.is_superseded(*holder)) else { return false };
        match member.shard {
            Some(_) => ring.is_ready(holder),
            None => ring.is_ready(holder) && self.status(id).is_some_and(|s| s.presence.boot == holder.boot),
        }
    }

    pub(super) fn copies_in_sync(&self, ring: &Ring, shard: &Shard) -> usize {
        self.copies_left(ring, shard).count()
    }

    /// The copies of a shard that are in sync, as far as anybody can tell. The ring may not know of a loss, as when it
    /// has no quorum. So a copy does not count if its process is proven gone, if another process answers in its place,
    /// or if it is silent on a lost node.
    pub(super) fn copies_left(&self, ring: &Ring, shard: &Shard) -> impl Iterator<Item = MemberId> {
        let is_no_more = move |id: MemberId, boot: BootId| {
            ring.is_superseded(Holder { member: id, boot })
                || match self.status(id) {
                    Some(status) => status.presence.boot != boot,
                    None => self.stands_on_lost_node(id),
                }
        };
        shard.in_sync.iter().filter(move |(id, boot)| !is_no_more(**id, **boot)).map(|(id, _)| *id)
    }

    /// The voters of the ring that do not answer under the id by which they vote.
    pub(super) fn silent_voters(&self, ring: &Ring) -> Vec<VoterId> {
        let answers = |voter: &VoterId| {
            ring.member_of_voter(*voter)
                .and_then(|(id, _)| self.status(id))
                .is_some_and(|status| status.presence.voter == *voter)
        };
        ring.voters.iter().copied().filter(|voter| !answers(voter)).collect()
    }

    /// Whether nothing can be changed: half of the voters or more are silent, and no shard is served. While one is,
    /// either its lease has not expired yet, or it is only the operator that cannot hear the others.
    pub(super) fn lacks_quorum(&self, ring: &Ring) -> bool {
        self.hears_no_majority(ring) && !ring.shards.keys().any(|shard| self.is_serving(ring, *shard))
    }

    pub(super) fn hears_no_majority(&self, ring: &Ring) -> bool {
        !ring.voters.is_empty() && self.silent_voters(ring).len() * 2 >= ring.voters.len()
    }

    /// Whether half of the voters or more are silent, and Kubernetes does not have them running either: their pods have
    /// gone or are on lost nodes, or another process answers from a new disk.
    pub(super) fn lost_its_quorum(&self, ring: &Ring) -> bool {
        let is_lost = |voter: &VoterId| {
            ring.member_of_voter(*voter).is_none_or(|(id, _)| {
                let is_placed = self.pod(id).is_some_and(|pod| pod.node.is_some());
                !is_placed || self.stands_on_lost_node(id) || self.status(id).is_some()
            })
        };
        self.silent_voters(ring).iter().filter(|voter| is_lost(voter)).count() * 2 >= ring.voters.len()
    }

    /// The members that hold a seat of a shard or, for none, of the witness. A spare has no seat while its member is
    /// active.
    pub(super) fn seats<'r>(
        &self,
        ring: &'r Ring,
        shard: Option<ShardId>,
    ) -> impl Iterator<Item = (MemberId, &'r Member)> + use<'r> {
        ring.members
            .iter()
            .filter(move |(_, m)| m.is_active() && m.shard == shard && replaced_by(ring, m).is_none())
            .map(|(id, m)| (*id, m))
    }

    pub(super) fn wanted_seats(&self, shard: Option<ShardId>) -> usize {
        match shard {
            Some(shard) if self.ring.is_some_and(|ring| shards::is_abandoned(self, ring, shard)) => 0,
            Some(_) => usize::from(self.spec.copies),
            None => usize::from(self.wants_witness()),
        }
    }

    /// The witness comes before other members go, and goes after others have come.
    fn wants_witness(&self) -> bool {
        let has_two = |ring: &Ring| shards::with_slots(ring).count() * usize::from(self.spec.copies) == 2;
        self.spec.wants_witness() || self.ring.is_some_and(has_two)
    }

    /// Every shard that there is or is to be founded, and the witness.
    pub(super) fn places(&self) -> impl Iterator<Item = Option<ShardId>> + use<> {
        let shards = self.ring.map_or_else(|| self.spec.shard_ids().collect(), shards::all);
        shards.into_iter().map(Some).chain([None])
    }

    /// Whether the shard's primary says that it serves, or that it is about to after a handover, for which requests
    /// wait.
    pub(super) fn is_serving(&self, ring: &Ring, shard: ShardId) -> bool {
        let Some(shard) = ring.shards.get(&shard) else { return false };
        let Some(status) = self.status(shard.primary.member) else { return false };
        status.presence.boot == shard.primary.boot
            && match status.role {
                Role::Primary => status.serves,
                // A handover ends by a commit of the ring.
                Role::Handover => shard.pending_from.is_some() && !self.hears_no_majority(ring),
                Role::Replica | Role::Witness | Role::Idle | Role::Retired => false,
            }
    }

    /// Whether more nodes may take a member than a shard has copies. Then each copy can have a node of its own, and so
    /// can a spare.
    pub(super) fn has_nodes_to_spare(&self) -> bool {
        let nodes = self.observed.nodes.iter().filter(|(name, node)| node.admits(name, &self.spec.placement));
        nodes.count() > usize::from(self.spec.copies)
    }

    /// How many seconds have passed since `then`.
    pub(super) fn seconds_since(&self, then: Timestamp) -> i64 {
        self.now.as_second().saturating_sub(then.as_second())
    }

    /// Since when a member has been absent; none in the first plan that finds it so.
    pub(super) fn absent_since(&self, ring: &Ring, id: MemberId) -> Option<Timestamp> {
        self.remembered.absent_since(id).filter(|_| self.is_absent(ring, id))
    }

    /// The feature level of a member's process, if the ring has reached a higher one: it does not let the process in.
    pub(super) fn refused_level(&self, id: MemberId) -> Option<FeatureLevel> {
        let ring = self.ring.filter(|ring| ring.members.get(&id).is_some_and(Member::is_active))?;
        self.status(id).map(|status| status.presence.feature_level).filter(|level| *level < ring.feature_level)
    }

    /// How much a member has received that should be receiving something. For a replica out of sync whose primary
    /// serves, that is its position and the MiB of its sync. For a witness out of touch, and for a retired member that
    /// has not heard of it, it is the version of its ring.
    pub(super) fn received(&self, ring: &Ring, id: MemberId) -> Option<i64> {
        let (member, status) = (ring.members.get(&id)?, self.status(id)?);
        let ring_epoch = || status.ring_epoch.map_or(0, |epoch| i64::try_from(epoch.0).unwrap_or(i64::MAX));
        if !member.is_active() {
            let has_heard = matches!(status.role, Role::Retired | Role::Idle);
            return (!has_heard).then(ring_epoch);
        }
        let Some(shard) = member.shard else {
            let is_led = self.observed.statuses.values().any(|other| other.ring_leader.is_some());
            let is_out_of_touch = status.ring_epoch < Some(ring.epoch) || (is_led && status.ring_leader.is_none());
            return (is_out_of_touch && self.refused_level(id).is_none()).then(ring_epoch);
        };
        // With `sync: always` its disk keeps it out of the set. Whether it is replaced depends on what is wrong there.
        if status.storage.as_ref().is_some_and(|storage| storage.problem.is_some()) {
            return None;
        }
        let is_sent_to = !self.is_in_sync(ring, id) && self.refused_level(id).is_none() && self.is_serving(ring, shard);
        if is_sent_to && disks::is_at_work(status) {
            return Some(AT_DISK);
        }
        let synced_mib = status.sync.map_or(0, |sync| sync.bytes_done >> 20);
        is_sent_to.then(|| i64::try_from(status.position.seq.0.saturating_add(synced_mib)).unwrap_or(i64::MAX))
    }

    /// Since when a member has received nothing more; none in the first plan that finds it so.
    pub(super) fn stalled_since(&self, ring: &Ring, id: MemberId) -> Option<Timestamp> {
        self.remembered.stalled_since(id, self.received(ring, id)?)
    }

    /// Since when a member has answered that it knows no ring; none in the first plan that finds it so.
    pub(super) fn without_ring_since(&self, id: MemberId) -> Option<Timestamp> {
        self.remembered.stalled_since(id, NO_RING).filter(|_| self.knows_no_ring(id))
    }

    pub(super) fn knows_no_ring(&self, id: MemberId) -> bool {
        self.status(id).is_some_and(|status| status.ring_epoch.is_none())
    }

    /// Whether nothing ever ran in the pod of a member. Its kubelet says so, and the ring does not know better: a process may
    /// announce itself long before the kubelet reports that it runs.
    pub(super) fn has_never_run(&self, id: MemberId, pod: &Pod) -> bool {
        pod.never_ran && !self.has_announced(id, pod)
    }

    /// Whether the only voter that may form the ring answers.
    pub(super) fn has_founder(&self, birth: Birth) -> bool {
        self.status(birth.founder).is_some_and(|founder| founder.presence.voter == birth.voter)
    }

    /// Whether the ring knows of a process in this pod.
    pub(super) fn has_announced(&self, id: MemberId, pod: &Pod) -> bool {
        self.ring.and_then(|ring| ring.members.get(&id)?.present.as_ref()?.pod.as_ref()) == Some(&pod.uid)
    }

    /// Whether a member does not answer although its pod runs.
    pub(super) fn is_silent(&self, id: MemberId) -> bool {
        self.status(id).is_none() && self.pod(id).is_some_and(Pod::runs) && !self.stands_on_lost_node(id)
    }

    /// Since when a member has been silent; none in the first plan that finds it so.
    pub(super) fn silent_since(&self, id: MemberId) -> Option<Timestamp> {
        self.remembered.silent_since(id).filter(|_| self.is_silent(id))
    }

    /// The image that a member was made from, where its StatefulSet tells.
    pub(super) fn image(&self, id: MemberId) -> Option<String> {
        let template = &self.set(id)?.template;
        match *template == self.spec.template.0 {
            true => Some(self.spec.image.clone()),
            false => self.made_from(id, template).map(|spec| spec.image),
        }
    }

    /// The specification with this template, if any member was made from it.
    pub(super) fn spec_of(&self, template: &str) -> Option<Spec> {
        self.made_from(self.with_recipe(template)?, template)
    }

    fn with_recipe(&self, template: &str) -> Option<MemberId> {
        let has_it = |id: &MemberId| self.set(*id).is_some_and(|set| set.template == template && set.recipe.is_some());
        self.observed.workloads.keys().copied().find(has_it)
    }

    /// The specification that a member was made from, if it is the one with this template.
    pub(super) fn made_from(&self, id: MemberId, template: &str) -> Option<Spec> {
        let set = self.set(id).filter(|set| set.template == template)?;
        Spec::from_recipe(&self.observed.cluster, set.recipe.as_ref()?).filter(|spec| spec.template.0 == template)
    }
}

/// The member that a spare was made to replace, while that member is active.
pub(super) fn replaced_by(ring: &Ring, spare: &Member) -> Option<MemberId> {
    let replaced = spare.replaces.as_ref()?.member;
    ring.members.get(&replaced).filter(|m| m.is_active()).map(|_| replaced)
}

pub(super) fn holder(id: MemberId, member: &Member) -> Option<Holder> {
    member.boot().map(|boot| Holder { member: id, boot })
}
