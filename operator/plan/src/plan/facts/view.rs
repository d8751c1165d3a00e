//! [`View`]: the queries on an [`Observed`] that all parts of the planner share.

use std::sync::Arc;

use ringmaster_ring::{
    BootId, FeatureLevel, Holder, Member, MemberId, MemberStatus, Ring, Role, Shard, ShardId, UPGRADE_STEP, VoterId,
};

use super::last_status::LastStatus;
use super::members::{gone_process, holder, is_busy, replaced_by};
use super::shards;
use crate::crd::OnNoRoom;
use crate::observed::{BootstrapRecord, CertificateProblem, Node, Pod, StatefulSet, Workload};
use crate::{Observed, Spec, Timestamp, names};

/// The `received` value of a member that responds but has no ring. It is lower than that of any member with a ring.
pub(crate) const NO_RING: i64 = -1;
/// The `received` value of a member that is loading or writing its data. Any later value counts as progress.
const DISK_BUSY: i64 = -2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The image has run, or the canary is disabled, or there is no known image to roll back to.
    Proven,
    /// Only a canary may be created from the image.
    Untried,
    /// The image's canary was aborted.
    Refused,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct View<'a> {
    pub(crate) observed: &'a Observed,
    pub(crate) spec: &'a Spec,
    /// The ring of this cluster; none before it is formed.
    pub(crate) ring: Option<&'a Ring>,
    pub(crate) last_status: LastStatus<'a>,
    pub(crate) now: Timestamp,
    /// Whether members may be created from the spec's image.
    pub(crate) trust: Trust,
}

impl<'a> View<'a> {
    pub(crate) fn name(&self, member: MemberId) -> String {
        names::member(&self.spec.name, member)
    }

    pub(crate) fn workload(&self, member: MemberId) -> Option<&'a Workload> {
        self.observed.workloads.get(&member)
    }

    pub(crate) fn stateful_set(&self, member: MemberId) -> Option<&'a StatefulSet> {
        self.workload(member)?.set.as_ref()
    }

    pub(crate) fn has_stateful_set(&self, member: MemberId) -> bool {
        self.stateful_set(member).is_some()
    }

    /// Whether a member was deleted to give its room to its spare.
    pub(crate) fn has_made_room(&self, member: MemberId) -> bool {
        self.spec.on_no_room == OnNoRoom::ReplaceInPlace && !self.has_stateful_set(member)
    }

    pub(crate) fn pod(&self, member: MemberId) -> Option<&'a Pod> {
        self.workload(member)?.pod.as_ref()
    }

    /// The node that its pod was scheduled to.
    pub(crate) fn node_name(&self, member: MemberId) -> Option<&'a str> {
        self.pod(member)?.node.as_deref()
    }

    pub(crate) fn node(&self, member: MemberId) -> Option<&'a Node> {
        self.observed.nodes.get(self.node_name(member)?).map(Arc::as_ref)
    }

    /// Whether the member's pod is ready, so that Services route to it.
    pub(crate) fn is_ready(&self, member: MemberId) -> bool {
        self.pod(member).is_some_and(|pod| pod.ready_since.is_some())
    }

    pub(crate) fn hostname(&self, node: &str) -> String {
        self.observed.nodes.get(node).map_or(node, |found| found.hostname(node)).to_owned()
    }

    /// Whether its pod was scheduled to a node that is not ready or does not exist any more.
    pub(crate) fn is_on_lost_node(&self, member: MemberId) -> bool {
        let is_placed = self.pod(member).is_some_and(|pod| pod.node.is_some());
        is_placed && self.node(member).is_none_or(|node| !node.ready)
    }

    /// Whether a member is out of sync and unreachable, after it had joined or after its node was lost. A member that
    /// has not started yet is not absent, however long that takes; it is reported through its pod's problem.
    pub(crate) fn is_absent(&self, ring: &Ring, id: MemberId) -> bool {
        let Some(member) = ring.members.get(&id) else { return false };
        let was_there = member.present.is_some() || self.is_on_lost_node(id);
        // The ring keeps the last copy in sync until its process is proven to be gone.
        let is_there = self.is_in_sync(ring, id) && !self.pod(id).is_some_and(|pod| self.has_never_run(id, pod));
        member.is_active() && was_there && !is_there && self.status(id).is_none()
    }

    pub(crate) fn status(&self, member: MemberId) -> Option<&'a MemberStatus> {
        self.observed.statuses.get(&member)
    }

    /// The problem with the members' TLS certificate, if any.
    pub(crate) fn certificate_problem(&self) -> Option<&'a CertificateProblem> {
        self.observed.environment.certificate.as_ref().filter(|_| self.spec.tls.is_some())
    }

    pub(crate) fn is_outdated(&self, member: &Member) -> bool {
        member.template != self.spec.template.0
    }

    /// Whether new members still use this outdated member's template, because the spec's image is not proven.
    pub(crate) fn is_template_in_use(&self, member: &Member) -> bool {
        self.trust != Trust::Proven && self.is_outdated(member) && self.with_recipe(&member.template).is_some()
    }

    /// Whether a rolling update must replace this member. After an aborted update it stays.
    pub(crate) fn needs_rollout(&self, member: &Member) -> bool {
        self.is_outdated(member) && !(self.trust == Trust::Refused && self.is_template_in_use(member))
    }

    /// Whether the ring lists the member's process as in sync, and the process is not proven gone. A witness has no
    /// data, so it counts as in sync while it responds.
    pub(crate) fn is_in_sync(&self, ring: &Ring, id: MemberId) -> bool {
        let Some(member) = ring.members.get(&id) else { return false };
        let Some(holder) = holder(id, member).filter(|holder| !ring.is_superseded(*holder)) else { return false };
        match member.shard {
            Some(_) => ring.is_ready(holder),
            None => ring.is_ready(holder) && self.status(id).is_some_and(|s| s.presence.boot == holder.boot),
        }
    }

    pub(crate) fn copies_in_sync(&self, ring: &Ring, shard: &Shard) -> usize {
        self.copies_left(ring, shard).count()
    }

    /// The copies of a shard that are in sync, as far as the operator can tell. The ring may not know of a loss, for
    /// example when it has no quorum. A copy therefore does not count if its process is proven gone, if another process
    /// responds in its place, or if it is unreachable and has lost its pod or its node.
    pub(crate) fn copies_left(&self, ring: &Ring, shard: &Shard) -> impl Iterator<Item = MemberId> {
        let is_gone = move |id: MemberId, boot: BootId| {
            ring.is_superseded(Holder { member: id, boot })
                || match self.status(id) {
                    Some(status) => status.presence.boot != boot,
                    None => self.is_on_lost_node(id) || gone_process(self.observed, ring, id).is_some(),
                }
        };
        shard.in_sync.iter().filter(move |(id, boot)| !is_gone(**id, **boot)).map(|(id, _)| *id)
    }

    /// The ring's voters that do not respond with their voter ID.
    pub(crate) fn silent_voters(&self, ring: &Ring) -> Vec<VoterId> {
        let answers = |voter: &VoterId| {
            ring.member_of_voter(*voter)
                .and_then(|(id, _)| self.status(id))
                .is_some_and(|status| status.presence.voter == *voter)
        };
        ring.voters.iter().copied().filter(|voter| !answers(voter)).collect()
    }

    /// Whether the ring cannot commit changes: at least half of the voters are unreachable, and no shard is serving. If
    /// a shard is serving, either its lease has not expired yet, or only the operator is cut off from the voters.
    pub(crate) fn lacks_quorum(&self, ring: &Ring) -> bool {
        self.is_majority_silent(ring) && !ring.shards.keys().any(|shard| self.is_serving(ring, *shard))
    }

    /// Whether an earlier plan has seen a newer ring, so that only members that lag behind respond now.
    pub(crate) fn is_stale(&self, ring: &Ring) -> bool {
        self.last_status.newest_ring(ring.generation) > Some(ring.epoch)
    }

    pub(crate) fn is_majority_silent(&self, ring: &Ring) -> bool {
        !ring.voters.is_empty() && self.silent_voters(ring).len() * 2 >= ring.voters.len()
    }

    /// Whether at least half of the voters are unreachable and not running according to Kubernetes: their pods are gone
    /// or on lost nodes, or another process responds from a new disk.
    pub(crate) fn has_lost_quorum(&self, ring: &Ring) -> bool {
        let is_lost = |voter: &VoterId| {
            ring.member_of_voter(*voter).is_none_or(|(id, _)| {
                let is_placed = self.pod(id).is_some_and(|pod| pod.node.is_some());
                !is_placed || self.is_on_lost_node(id) || self.status(id).is_some()
            })
        };
        self.silent_voters(ring).iter().filter(|voter| is_lost(voter)).count() * 2 >= ring.voters.len()
    }

    /// The active members of a shard, or the witnesses for `None`, without spares. A spare counts only once the member
    /// that it replaces is retired.
    pub(crate) fn regular_members<'r>(
        &self,
        ring: &'r Ring,
        shard: Option<ShardId>,
    ) -> impl Iterator<Item = (MemberId, &'r Member)> + use<'r> {
        ring.members
            .iter()
            .filter(move |(_, m)| m.is_active() && m.shard == shard && replaced_by(ring, m).is_none())
            .map(|(id, m)| (*id, m))
    }

    pub(crate) fn desired_count(&self, shard: Option<ShardId>) -> usize {
        match shard {
            Some(shard) if self.ring.is_some_and(|ring| shards::is_abandoned(self.spec, ring, shard)) => 0,
            Some(_) => usize::from(self.spec.copies),
            None => usize::from(self.wants_witness()),
        }
    }

    /// Whether the cluster needs a witness. It is added before scaling down to two members, and removed only after
    /// scaling up.
    fn wants_witness(&self) -> bool {
        let has_two = |ring: &Ring| shards::with_slots(ring).count() * usize::from(self.spec.copies) == 2;
        self.spec.wants_witness() || self.ring.is_some_and(has_two)
    }

    /// Every shard that exists or is being founded, followed by `None` for the witness.
    pub(crate) fn groups(&self) -> impl Iterator<Item = Option<ShardId>> + use<> {
        let shards = self.ring.map_or_else(|| self.spec.shard_ids().collect(), shards::all);
        shards.into_iter().map(Some).chain([None])
    }

    /// Whether the shard's primary reports that it is serving, or is completing a handover, during which requests wait.
    pub(crate) fn is_serving(&self, ring: &Ring, shard: ShardId) -> bool {
        let Some(shard) = ring.shards.get(&shard) else { return false };
        let Some(status) = self.status(shard.primary.member) else { return false };
        status.presence.boot == shard.primary.boot
            && match status.role {
                Role::Primary => status.serves,
                // A handover completes only when the ring commits it, which needs a majority.
                Role::Handover => shard.pending_from.is_some() && !self.is_majority_silent(ring),
                Role::Replica | Role::Witness | Role::Idle | Role::Retired => false,
            }
    }

    /// Whether more nodes admit members than a shard has copies. Each copy can then have its own node, and so can a
    /// spare.
    pub(crate) fn has_nodes_to_spare(&self) -> bool {
        let nodes = self.observed.nodes.iter().filter(|(name, node)| node.admits(name, &self.spec.placement));
        nodes.count() > usize::from(self.spec.copies)
    }

    /// How many seconds have passed since `then`.
    pub(crate) fn seconds_since(&self, then: Timestamp) -> i64 {
        self.now.as_second().saturating_sub(then.as_second())
    }

    /// Since when a member has been absent. `None` in the first plan that detects it.
    pub(crate) fn absent_since(&self, ring: &Ring, id: MemberId) -> Option<Timestamp> {
        self.last_status.absent_since(id).filter(|_| self.is_absent(ring, id))
    }

    /// The feature level of a member's process, if it is below the ring's, so that the ring rejects the process.
    pub(crate) fn refused_level(&self, id: MemberId) -> Option<FeatureLevel> {
        let ring = self.ring.filter(|ring| ring.members.get(&id).is_some_and(Member::is_active))?;
        self.status(id).map(|status| status.presence.feature_level).filter(|level| *level < ring.feature_level)
    }

    /// Says which members run a release before the previous one, and what to do. `None` if none does, or if the ring
    /// is recent: such a ring refuses those members itself.
    pub(crate) fn too_old_members(&self) -> Option<String> {
        let counts = |id: &MemberId| match self.ring {
            Some(ring) => ring.feature_level.is_too_old() && ring.members.get(id).is_some_and(Member::is_active),
            None => self.observed.bootstrap.is_some(),
        };
        let is_old =
            |(id, status): &(&MemberId, &MemberStatus)| status.presence.feature_level.is_too_old() && counts(id);
        let (first, _) = self.observed.statuses.iter().find(is_old)?;
        Some(format!("{} is older than 0.4.0: {UPGRADE_STEP}", self.name(*first)))
    }

    /// A progress counter for a member that should be receiving data. For an out-of-sync replica whose primary is
    /// serving, it is the replica's position plus the MiB synced. For a witness that lags behind the ring, or a retired
    /// member that does not know of its retirement yet, it is the member's ring epoch.
    pub(crate) fn received(&self, ring: &Ring, id: MemberId) -> Option<i64> {
        let member = ring.members.get(&id)?;
        let status = self.status(id)?;
        let ring_epoch = || status.ring_epoch.map_or(0, |epoch| i64::try_from(epoch.0).unwrap_or(i64::MAX));
        if !member.is_active() {
            let knows_it = matches!(status.role, Role::Retired | Role::Idle);
            return (!knows_it).then(ring_epoch);
        }
        let Some(shard) = member.shard else {
            let is_led = self.observed.statuses.values().any(|other| other.ring_leader.is_some());
            let is_out_of_touch = status.ring_epoch < Some(ring.epoch) || (is_led && status.ring_leader.is_none());
            return (is_out_of_touch && self.refused_level(id).is_none()).then(ring_epoch);
        };
        // With `sync: always`, a disk problem keeps the member out of the in-sync set. That is not a stall: the kind of
        // disk problem decides whether it is replaced.
        if status.storage.as_ref().is_some_and(|storage| storage.problem.is_some()) {
            return None;
        }
        let is_sent_to = !self.is_in_sync(ring, id) && self.refused_level(id).is_none() && self.is_serving(ring, shard);
        if is_sent_to && is_busy(status) {
            return Some(DISK_BUSY);
        }
        let synced_mib = status.sync.map_or(0, |sync| sync.bytes_done >> 20);
        is_sent_to.then(|| i64::try_from(status.position.seq.0.saturating_add(synced_mib)).unwrap_or(i64::MAX))
    }

    /// Since when a member has made no progress. `None` in the first plan that detects it.
    pub(crate) fn stalled_since(&self, ring: &Ring, id: MemberId) -> Option<Timestamp> {
        self.last_status.stalled_since(id, self.received(ring, id)?)
    }

    /// Since when a member has reported that it has no ring. `None` in the first plan that detects it.
    pub(crate) fn without_ring_since(&self, id: MemberId) -> Option<Timestamp> {
        self.last_status.stalled_since(id, NO_RING).filter(|_| self.has_no_ring(id))
    }

    pub(crate) fn has_no_ring(&self, id: MemberId) -> bool {
        self.status(id).is_some_and(|status| status.ring_epoch.is_none())
    }

    /// Whether nothing has ever run in a member's pod. The kubelet must report so, and the ring must not list a process
    /// in that pod: a process may join long before the kubelet reports it as running.
    pub(crate) fn has_never_run(&self, id: MemberId, pod: &Pod) -> bool {
        pod.never_ran && !self.has_announced(id, pod)
    }

    /// Whether the only voter that may form the ring answers.
    pub(crate) fn has_founder(&self, record: BootstrapRecord) -> bool {
        self.status(record.founder).is_some_and(|founder| founder.presence.voter == record.voter)
    }

    /// Whether the ring knows of a process in this pod.
    pub(crate) fn has_announced(&self, id: MemberId, pod: &Pod) -> bool {
        self.ring.and_then(|ring| ring.members.get(&id)?.present.as_ref()?.pod.as_ref()) == Some(&pod.uid)
    }

    /// Whether a member does not answer although its pod runs.
    pub(crate) fn is_silent(&self, id: MemberId) -> bool {
        self.status(id).is_none() && self.pod(id).is_some_and(Pod::is_running) && !self.is_on_lost_node(id)
    }

    /// Since when a member has not responded. `None` in the first plan that detects it.
    pub(crate) fn silent_since(&self, id: MemberId) -> Option<Timestamp> {
        self.last_status.silent_since(id).filter(|_| self.is_silent(id))
    }

    /// The image that a member was created with, if its StatefulSet records it.
    pub(crate) fn image(&self, id: MemberId) -> Option<String> {
        let template = &self.stateful_set(id)?.template;
        match *template == self.spec.template.0 {
            true => Some(self.spec.image.clone()),
            false => self.member_spec(id, template).map(|spec| spec.image),
        }
    }

    /// The spec with this template hash, if any member was created from it.
    pub(crate) fn spec_of(&self, template: &str) -> Option<Spec> {
        self.member_spec(self.with_recipe(template)?, template)
    }

    fn with_recipe(&self, template: &str) -> Option<MemberId> {
        let has_it =
            |id: &MemberId| self.stateful_set(*id).is_some_and(|set| set.template == template && set.recipe.is_some());
        self.observed.workloads.keys().copied().find(has_it)
    }

    /// The spec that a member was created from, if it has this template hash.
    pub(crate) fn member_spec(&self, id: MemberId, template: &str) -> Option<Spec> {
        let set = self.stateful_set(id).filter(|set| set.template == template)?;
        Spec::from_recipe(&self.observed.cluster, set.recipe.as_ref()?).filter(|spec| spec.template.0 == template)
    }
}
