//! Bootstraps a cluster's ring in four steps: write its identity, create the founders (the initial members), record
//! which of them may form the ring, and form it. Each step is persisted before the next starts, and never overwritten.
//!
//! A lost generation is replaced by the next one only if it provably can never elect a leader again: see
//! [`is_ring_lost`].

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::{
    Formation, FoundingMember, Generation, LONG_LEASE, MemberId, MemberStatus, OnDataLoss, Placement, Ring, Settings,
    ShardId, SlotRange,
};

use super::draft::Draft;
use super::new_member::new_member;
use super::step::{KILL_GRACE_S, NewMember, Step};
use super::{adoption, backups, following, users, volumes};
use crate::names::{self, PEER_PORT};
use crate::observed::{BootstrapRecord, Identity, Pod, Workload};
use crate::plan::facts::loss::{self, NO_RING_TIMEOUT_S, is_ring_overdue};
use crate::plan::facts::members::is_loading;
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::{EVERY_COPY_LOST, MEMBERS_TOO_OLD};
use crate::plan::facts::{disks, reasons, startup};

pub(crate) fn reconcile(view: &View<'_>, draft: &mut Draft) {
    match &view.observed.identity {
        None => write_identity(view, draft),
        Some(identity) if identity.uuid != view.spec.uuid => draft.block(
            "FormerClusterRemains",
            "the ring's Secret belongs to an earlier cluster with this name: delete it first",
        ),
        Some(identity) => form_ring(view, identity, draft),
    }
}

/// Whether the Secret of the ring's generation is missing, or only an earlier generation's exists. Without its token,
/// members reject the operator's commands and new members cannot start.
pub(crate) fn is_identity_missing(view: &View<'_>, ring: &Ring) -> bool {
    view.observed.identity.as_ref().is_none_or(|identity| identity.generation < ring.generation)
}

pub(crate) fn report_missing_identity(view: &View<'_>, draft: &mut Draft) {
    let next = view.observed.identity.as_ref().map_or(Generation(1), |identity| identity.generation.next());
    let generation = view.ring.map_or(next, |ring| ring.generation);
    let secret = names::identity_secret(&view.spec.name, &view.spec.uid, generation);
    // An earlier generation's Secret is still the newest one if a recovery was not completed.
    let hint = match view.observed.identity {
        Some(_) => "If `ringmaster recover` was interrupted, run it again. Otherwise restore",
        None => "Restore",
    };
    draft.block(
        "IdentityMissing",
        format!(
            "members exist, but the Secret {secret} with the ring's identity is missing, so the operator cannot change anything. {hint} the Secret from a backup, or move the data to a new CacheCluster whose spec.follow names this one"
        ),
    );
}

fn write_identity(view: &View<'_>, draft: &mut Draft) {
    if !view.observed.workloads.is_empty() {
        report_missing_identity(view, draft);
        return;
    }
    if view.spec.ring_uid != view.spec.uid {
        return adoption::adopt(view, draft);
    }
    if adoption::refuse_empty_start(view, draft) {
        return;
    }
    draft.activities.push("creating the ring's identity".to_owned());
    let identity = Identity {
        uuid: view.spec.uuid,
        generation: Generation(1),
        first_serial: MemberId(1),
        image: view.observed.defaults.image.clone(),
        recovered: BTreeSet::new(),
    };
    draft.step(Step::CreateIdentity(identity), "Creating the Secret with the ring's identity.");
}

fn form_ring(view: &View<'_>, identity: &Identity, draft: &mut Draft) {
    let knows_a_ring = |status: &&MemberStatus| status.ring_epoch.is_some() && status.generation == identity.generation;
    if view.observed.statuses.values().any(|status| knows_a_ring(&status)) {
        draft.activities.push("reading the ring from the members".to_owned());
        return;
    }
    drop_former_generations(view, identity, draft);
    let record = view.observed.bootstrap.filter(|record| record.generation == identity.generation);
    if record.is_none() {
        drop_outdated_founders(view, identity, draft);
    } else if volumes::await_members(view, identity, draft) {
        return;
    }
    let founders = founders(view, identity, record.is_some());
    create_founders(view, identity, &founders, draft);
    let Some(answers) = founder_statuses(view, identity, &founders) else {
        // An unscheduled founder has no disk, so its answer is not needed to decide whether the ring is lost.
        let is_past_forming = |record| was_formed(view, identity) || !view.has_founder(record);
        if record.is_some_and(is_past_forming) && is_ring_lost(view) {
            succeed_lost_generation(view, identity, draft);
        } else {
            report_missing_founders(view, identity, &founders, record.is_some(), draft);
        }
        return;
    };
    if answers.values().any(|status| status.presence.feature_level.is_too_old()) {
        let message = format!("the image {} is older than 0.4.0: set spec.image to a newer one", view.spec.image);
        return draft.block(MEMBERS_TOO_OLD, message);
    }
    let since = answers.keys().filter_map(|id| view.without_ring_since(*id)).min();
    let waited_s = since.map_or(0, |since| view.seconds_since(since));
    let wait_s = lease_wait_s(view, identity);
    match record {
        None => {
            let Some((founder, status)) = answers.first_key_value() else { return };
            if waited_s < wait_s {
                return await_long_lease("all members", draft);
            }
            draft.activities.push("forming the ring".to_owned());
            let record =
                BootstrapRecord { generation: identity.generation, founder: *founder, voter: status.presence.voter };
            draft.step(
                Step::RecordBootstrap(record),
                format!("Selecting {} to bootstrap the ring.", view.name(*founder)),
            );
        }
        Some(record) if can_form(view, record, &answers) => {
            if following::refuse_unknown_stage(view, identity.generation, draft) {
                return;
            }
            draft.activities.push("forming the ring".to_owned());
            let formation = Box::new(formation(view, identity, &answers));
            let step = Step::Form { founder: record.founder, formation };
            draft.step(step, format!("Bootstrapping the ring on {}.", view.name(record.founder)));
            if waited_s >= wait_s + NO_RING_TIMEOUT_S {
                report_missing_ring(view, identity, draft);
            }
        }
        Some(_) if is_ring_lost(view) => succeed_lost_generation(view, identity, draft),
        Some(_) => {
            draft.activities.push("waiting for voters that may come back".to_owned());
            report_missing_ring(view, identity, draft);
        }
    }
}

/// Whether the founder responds with its original disk, and is not a survivor of a ring that it already formed. Asking
/// it again is harmless while the other voters may come back, and pointless once they cannot.
fn can_form(view: &View<'_>, record: BootstrapRecord, answers: &BTreeMap<MemberId, &MemberStatus>) -> bool {
    // Data on a disk show that the ring was formed.
    let is_new = disks::with_data(view).next().is_none();
    let founder = answers.get(&record.founder).filter(|founder| is_new && founder.presence.voter == record.voter);
    founder.is_some_and(|founder| !has_votes(founder) || !is_ring_lost(view))
}

/// Whether a member's disk records a set of voters, which proves that the ring of its generation was formed.
fn has_votes(status: &MemberStatus) -> bool {
    !status.electorates.is_empty()
}

/// Whether the disk of any responding member proves that the ring of this generation was formed.
fn was_formed(view: &View<'_>, identity: &Identity) -> bool {
    let of_generation = |status: &&MemberStatus| status.generation == identity.generation;
    view.observed.statuses.values().filter(of_generation).any(has_votes)
}

/// The initial members that each shard and the witness should have. Until the bootstrap is recorded nothing depends on
/// a founder, so one with an outdated spec or on a lost node is simply recreated.
fn founders(view: &View<'_>, identity: &Identity, is_recorded: bool) -> Vec<Founder> {
    let mut next_serial = identity.first_serial;
    for (id, _) in of_generation(view, identity) {
        next_serial = next_serial.max(id.next());
    }
    // Once a ring is formed it assigns all member numbers, including those for later spec changes. A founder created
    // outside the ring would take a later member's number, possibly with a different shard.
    let was_formed = was_formed(view, identity);
    let mut founders = Vec::new();
    for shard in view.groups() {
        let present = of_generation(view, identity).filter(|(id, workload)| {
            let is_outdated = workload.set.as_ref().is_some_and(|set| set.template != view.spec.template.0);
            let is_lost = is_on_bad_node(view, *id, is_recorded);
            // A founder that was deleted because of its node may keep its pod for as long as that node is unreachable.
            let is_wanted = if is_recorded { !is_lost || workload.set.is_some() } else { !is_lost && !is_outdated };
            workload.shard == shard && is_wanted
        });
        let mut members: Vec<Founder> =
            present.take(view.desired_count(shard)).map(|(member, _)| Founder { member, shard }).collect();
        while !was_formed && members.len() < view.desired_count(shard) {
            members.push(Founder { member: next_serial, shard });
            next_serial = next_serial.next();
        }
        founders.extend(members);
    }
    founders
}

/// Whether the founder's node is lost or, before the bootstrap is recorded, about to be removed.
fn is_on_bad_node(view: &View<'_>, id: MemberId, is_recorded: bool) -> bool {
    view.is_on_lost_node(id) || !is_recorded && reasons::is_on_leaving_node(view, id)
}

#[derive(Clone, Copy, Debug)]
struct Founder {
    member: MemberId,
    shard: Option<ShardId>,
}

/// Picks a zone for each unscheduled copy: one without another copy of its shard and, among those, the one with the
/// fewest founders per node. The scheduler cannot do this, because it sees one pod at a time and trades zones off
/// against empty nodes.
fn zones(view: &View<'_>, founders: &[Founder]) -> BTreeMap<MemberId, String> {
    let mut nodes: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, node) in view.observed.nodes.iter().filter(|(name, node)| node.admits(name, &view.spec.placement)) {
        *nodes.entry(node.zone(&view.spec.placement)).or_default() += 1;
    }
    let placed = founders.iter().filter_map(|it| Some((*it, view.node(it.member)?.zone(&view.spec.placement))));
    let mut chosen: Vec<(Founder, &str)> = placed.collect();
    let is_spread = nodes.len() > 1 && !nodes.contains_key("");
    for founder in founders.iter().filter(|it| is_spread && it.shard.is_some() && view.node(it.member).is_none()) {
        let best = nodes.iter().min_by_key(|(zone, nodes)| {
            let there = || chosen.iter().filter(|(_, taken)| taken == *zone);
            let copies = there().filter(|(other, _)| other.shard == founder.shard).count();
            // In thousandths, since they are compared as whole numbers.
            (copies, (there().count() * 1_000).checked_div(**nodes))
        });
        chosen.extend(best.map(|(zone, _)| (*founder, *zone)));
    }
    chosen.into_iter().map(|(founder, zone)| (founder.member, zone.to_owned())).collect()
}

fn of_generation<'a>(view: &View<'a>, identity: &'a Identity) -> impl Iterator<Item = (MemberId, &'a Workload)> {
    let generation = identity.generation;
    let all = view.observed.workloads.iter().map(|(id, w)| (*id, w));
    all.filter(move |(id, w)| w.generation == generation || identity.recovered.contains(id))
}

fn create_founders(view: &View<'_>, identity: &Identity, founders: &[Founder], draft: &mut Draft) {
    // A running but unreachable member may have the ring. Founders created outside that ring would be orphans.
    if view.last_status.ring_was_known() && view.observed.workloads.keys().any(|id| view.is_silent(*id)) {
        return;
    }
    let mut zones = zones(view, founders);
    for Founder { member, shard } in founders {
        // A pod without its StatefulSet is being deleted, and its name is free only once it is gone. The same applies
        // to a PVC, which may have a different StorageClass.
        if view.workload(*member).is_none() && !view.observed.volumes.contains_key(member) {
            let zone = zones.remove(member);
            let new = NewMember { zone, ..new_member(view, identity.generation, *member, *shard) };
            draft.step(Step::CreateMember(new), format!("Creating {} as an initial member.", view.name(*member)));
        }
    }
}

/// Deletes the members of lost generations, except those that were recovered into this one. A new generation exists
/// only if the old one cannot come back, so they just occupy capacity that the new members need.
fn drop_former_generations(view: &View<'_>, identity: &Identity, draft: &mut Draft) {
    let is_lost = |id: &MemberId, w: &Workload| w.generation < identity.generation && !identity.recovered.contains(id);
    for (id, workload) in view.observed.workloads.iter().filter(|(id, w)| is_lost(id, w)) {
        // A member that still has the lost ring would wait for that ring to retire it.
        let is_waiting =
            |pod: &&Pod| pod.grace_s > KILL_GRACE_S && view.status(*id).is_some() && !view.has_no_ring(*id);
        if let Some(pod) = workload.pod.as_ref().filter(is_waiting) {
            let why = format!("Stopping {}: no ring will replace it.", view.name(*id));
            draft.step(Step::KillPod { member: *id, uid: pod.uid.clone() }, why);
        }
        let Some(set) = workload.set.as_ref().filter(|set| !set.deleting) else { continue };
        let why =
            format!("Deleting {}: it belongs to generation {}, which was lost.", view.name(*id), workload.generation);
        draft.step(Step::DeleteMember { member: *id, uid: set.uid.clone() }, why);
    }
}

fn drop_outdated_founders(view: &View<'_>, identity: &Identity, draft: &mut Draft) {
    for (id, workload) in of_generation(view, identity) {
        let Some(set) = workload.set.as_ref().filter(|set| !set.deleting) else { continue };
        // A running but unreachable member may belong to a ring that no other member can report now.
        let why = if view.is_silent(id) && view.last_status.ring_was_known() {
            continue;
        } else if set.template != view.spec.template.0 {
            "was created from an older spec"
        } else if view.is_on_lost_node(id) {
            "is on a node that is not ready"
        } else if reasons::is_on_leaving_node(view, id) {
            "is on a node that is being removed"
        } else {
            continue;
        };
        let why = format!("Deleting {}: it {why} and has not joined a ring.", view.name(id));
        draft.step(Step::DeleteMember { member: id, uid: set.uid.clone() }, why);
    }
}

/// The statuses of all founders. `None` while any of them does not respond, is loading or terminating, or belongs to
/// another ring.
fn founder_statuses<'a>(
    view: &View<'a>,
    identity: &Identity,
    founders: &[Founder],
) -> Option<BTreeMap<MemberId, &'a MemberStatus>> {
    let mut answers = BTreeMap::new();
    for founder in founders {
        let status = view.status(founder.member)?;
        let is_of_this_ring = status.cluster == identity.uuid && status.generation == identity.generation;
        if !is_of_this_ring || is_loading(status) || view.pod(founder.member).is_none_or(Pod::is_deleting) {
            return None;
        }
        answers.insert(founder.member, status);
    }
    Some(answers)
}

fn report_missing_founders(
    view: &View<'_>,
    identity: &Identity,
    founders: &[Founder],
    is_recorded: bool,
    draft: &mut Draft,
) {
    let silent: Vec<MemberId> =
        founders.iter().map(|founder| founder.member).filter(|member| view.status(*member).is_none()).collect();
    let total = founders.len();
    let answering = total - silent.len();
    draft.activities.push(match is_recorded {
        true => format!("waiting for members that may have the ring: {answering} of {total} responding"),
        false => format!("waiting for the initial members: {answering} of {total} started"),
    });
    for member in silent {
        if let Some(mut problem) = startup::problem(view, member) {
            if problem.reason.contains("Image") && view.observed.cluster.spec.image.is_empty() {
                problem.message.push_str(
                    ". A cluster keeps the image that was the operator's default at its creation: set another one in spec.image, or create the cluster again",
                );
            }
            draft.cannot_start(view.name(member), problem);
        }
    }
    if identity.generation > Generation(1) {
        draft.activities.push(format!("forming generation {} of the ring", identity.generation));
    }
}

/// The founders hold no data, so all of them start in sync.
fn formation(view: &View<'_>, identity: &Identity, answers: &BTreeMap<MemberId, &MemberStatus>) -> Formation {
    let spec = view.spec;
    let following = following::at_bootstrap(view, identity.generation);
    let restoring = following.as_ref().map(|_| 0).or(backups::at_bootstrap(view, identity.generation));
    let defaults = Settings { copies: spec.copies, restoring, following, ..Settings::default() };
    let members = answers.iter().map(|(id, status)| {
        let set = view.stateful_set(*id);
        let node = view.pod(*id).and_then(|pod| pod.node.clone()).unwrap_or_default();
        let zone = view.node(*id).map(|node| node.zone(&spec.placement).to_owned()).unwrap_or_default();
        let member = FoundingMember {
            shard: status.shard,
            template: set.map_or_else(|| spec.template.0.clone(), |set| set.template.clone()),
            placement: Placement { zone, node },
            presence: status.presence.clone(),
        };
        (*id, member)
    });
    let next_serial = view.observed.workloads.keys().next_back().map_or(identity.first_serial, |last| last.next());
    Formation {
        cluster: identity.uuid,
        generation: identity.generation,
        settings: spec.settings(&defaults),
        members: members.collect(),
        shards: spec.shard_ids().zip(SlotRange::split(spec.shards).into_iter().map(|range| vec![range])).collect(),
        next_serial: next_serial.max(identity.first_serial),
        users: users::initial(view),
    }
}

/// Starts a new generation when some members still have the ring, but it has lost all data and its quorum.
pub(crate) fn start_over(view: &View<'_>, draft: &mut Draft) {
    view.observed.identity.iter().for_each(|identity| succeed_lost_generation(view, identity, draft));
}

/// Starts the next generation after a ring that can never elect a leader again. With the founder's disk gone, it is
/// unknown whether that ring was ever formed, so the next generation uses new serials.
fn succeed_lost_generation(view: &View<'_>, lost: &Identity, draft: &mut Draft) {
    if let Some(member) = disks::with_data(view).next() {
        let name = view.name(member);
        let recover = loss::recover_hint(view);
        let message = format!(
            "a majority of the ring's voters lost their disks, but the disk of {name} still has data, so the operator deletes nothing. {recover}"
        );
        draft.block("RingLost", message);
        return;
    }
    if view.spec.on_data_loss == OnDataLoss::Wait && view.last_status.ring_was_known() {
        let restores = backups::at_bootstrap(view, lost.generation.next()).is_some();
        let then = match following::at_bootstrap(view, lost.generation.next()) {
            Some(_) => "follow the source again",
            None if restores => "restore the backup again",
            None => "restart empty",
        };
        draft.block(
            EVERY_COPY_LOST,
            format!("all members were lost, and the cluster is waiting because consistency.onDataLoss is Wait: set it to StartEmpty to {then}"),
        );
        return;
    }
    draft.activities.push("starting a new generation of the ring".to_owned());
    let last = view.observed.workloads.keys().next_back().copied().unwrap_or(lost.first_serial);
    let identity = Identity {
        generation: Generation(lost.generation.0.saturating_add(1)),
        // Leave a gap for serials that the lost ring may have assigned beyond the surviving members.
        first_serial: MemberId(last.0.saturating_add(1_000)),
        recovered: BTreeSet::new(),
        ..lost.clone()
    };
    let why = format!(
        "Starting a new ring: generation {} cannot elect a leader again, and all of its data is lost.",
        lost.generation
    );
    draft.step(Step::CreateIdentity(identity), why);
}

/// How long the founders of a generation wait, because force-deleted members of the lost one may still serve under a
/// long lease (rule L11). The founders were created after its last renewal.
fn lease_wait_s(view: &View<'_>, identity: &Identity) -> i64 {
    let succeeds_a_ring = identity.generation.0 > 1 && view.last_status.ring_was_known();
    match succeeds_a_ring && view.spec.copies > 1 {
        // Add a second, because the status rounds times down.
        true => LONG_LEASE.as_secs().cast_signed() + 1,
        false => 0,
    }
}

/// Reports how to proceed if every responding member has been without a ring for too long. None of them has data in
/// memory to lose, because a member gets data only once it has a ring.
fn report_missing_ring(view: &View<'_>, identity: &Identity, draft: &mut Draft) {
    if view.observed.statuses.keys().all(|id| is_ring_overdue(view, *id)) {
        let hint = match disks::with_data(view).next().is_none() && loss::all_respond(view) {
            true => loss::start_empty_hint(view),
            false => loss::recover_hint(view),
        };
        draft.block(
            "RingLost",
            format!(
                "no member has the ring of generation {}: a voter may still come back, or the members cannot reach each other on port {PEER_PORT}. If neither is the case, {hint}",
                identity.generation,
            ),
        );
    }
}

/// Whether the ring can never elect a leader again. A candidate needs a majority of the voters listed in its own log.
/// The ring is therefore lost if every existing pod responds, and none of them has that majority. No other voter can
/// come back, because a voter's disk either lives as long as its pod, or is a volume whose member has already
/// responded.
///
/// A restart count proves nothing by itself, because the kubelet reports it late.
fn is_ring_lost(view: &View<'_>) -> bool {
    view.observed.workloads.iter().all(|(id, workload)| {
        let Some(pod) = workload.pod.as_ref().filter(|pod| pod.node.is_some()) else { return true };
        let Some(status) = view.status(*id).filter(|status| status.ring_epoch.is_none()) else { return false };
        !loss::could_win_election(view, &status.electorates) && !pod.is_deleting()
    })
}

pub(crate) fn await_long_lease(lost: &str, draft: &mut Draft) {
    let seconds = LONG_LEASE.as_secs();
    draft.activities.push(format!(
        "waiting up to {seconds} s for a lease to expire, because the former pods of {lost} may still be running"
    ));
}
