//! What is left of a cluster whose ring lost the majority of its voters for good, and the next step towards going on with it.
//!
//! People ask for it, with `ringmaster recover`. The operator does nothing of this by itself: nobody but them knows that what is silent stays so. In:
//! what is observed, and who may form which later generation. Out: the next step and what will come of it, or why there is none. Nothing is
//! remembered between two steps, so that whoever takes them may be killed at any instruction, and anybody may go on.
//!
//! The order of the steps keeps an operator that looks meanwhile, of whatever version, from taking survivors for members of a lost generation: until the
//! new ring is formed the survivors tell the former one, and the Secret of its generation comes last.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use ringmaster_ring::{
    Feature, Generation, LONG_LEASE, Member, MemberId, MemberStatus, OnDataLoss, Position, Presence, Remnant, Ring,
    RingEpoch, ShardId, SlotMove, StorageState, Succession, Survivor, VoterId,
};

use super::remembered::Remembered;
use super::view::View;
use super::{following, image, image_in_force, volumes};
use crate::observed::{Birth, Identity, OUT_OF_SERVICE};
use crate::{Observed, Spec, Timestamp, names};

/// What becomes of a shard of which no copy in sync is left, but one that was behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StaleCopies {
    /// It goes on with that copy. Acknowledged writes may be missing.
    Keep,
    /// It has lost its data, and does what `consistency.onDataLoss` says.
    Drop,
}

/// A recovery that can go on.
#[derive(Clone, Debug, PartialEq)]
pub struct Recovery {
    pub next: RecoveryStep,
    /// What will be kept and what is lost, for people: a line each.
    pub outcome: String,
}

#[derive(Clone, Debug, PartialEq)]
pub enum RecoveryStep {
    /// Have these processes begin anew, with their data, as members of this generation.
    BeginAnew { generation: Generation, members: Vec<MemberId> },
    /// Create the birth Secret of the generation. Never overwrite one.
    RecordBirth(Birth),
    /// Wait for [`Succession::lease_wait`], then ask the founder to form the generation.
    Succeed { founder: MemberId, succession: Box<Succession> },
    /// Create the Secret of the generation, with the token of the one before: members know no other. Nothing is left to do after it.
    CreateIdentity(Identity),
}

/// Finds out what can be recovered. `births` are those of the generations after that of the ring's Secret, in order.
///
/// # Errors
/// Why nothing is to be done, or must not be: a sentence for people.
pub fn recover(
    observed: &Observed,
    births: &[Birth],
    stale: Option<StaleCopies>,
    now: Timestamp,
) -> Result<Recovery, String> {
    let resized = super::resize::in_force(observed);
    let observed = &*super::birth::in_force(&resized);
    let remembered = Remembered::new(&observed.cluster, observed.birth.is_some(), now);
    let spec = Spec::of(&observed.cluster, image_in_force(observed, remembered)).map_err(|problems| {
        let list: Vec<String> = problems.iter().map(ToString::to_string).collect();
        format!("the spec is invalid: {}", list.join("; "))
    })?;
    let view = View::new(observed, &spec, remembered, now);
    let Some(identity) = &observed.identity else {
        return Err("the Secret with the ring's identity is missing, and members accept no commands without its token"
            .to_owned());
    };
    let Some(ring) = view.ring else {
        return Err(format!(
            "no responding member has the ring of {}, so there is nothing to recover from. If all members are permanently lost, the operator starts a new ring once their pods are gone",
            spec.name
        ));
    };
    if ring.generation > identity.generation {
        return Ok(finish(&view, ring, identity));
    }
    let (silent, all) = (view.silent_voters(ring).len(), ring.voters.len());
    if silent * 2 < all {
        let answering = all.saturating_sub(silent);
        return Err(format!(
            "{answering} of {all} voters of the ring respond, which is a majority, so no recovery is needed"
        ));
    }
    refuse_while_others_may_live(&view)?;
    refuse_while_disks_are_read(&view)?;
    refuse_while_data_is_held_by_older_versions(&view, ring)?;
    let survivors: BTreeMap<MemberId, &MemberStatus> = survivors(&view, ring).collect();
    let generation = generation_after(&view, identity, births);
    // Data that was written under a later ring may lack slots which this one still gives to its shard.
    let of_data = survivors.values().filter_map(|status| status.ring_epoch_of_data).max();
    let newest = view.remembered.newest_ring(ring.generation).max(of_data.filter(|epoch| *epoch > ring.epoch));
    let succession = succession(&view, ring, newest, generation, &survivors, stale);
    let outcome = outcome(&view, &succession, newest, stale)?;
    let behind: Vec<MemberId> =
        survivors.iter().filter(|(_, status)| status.generation < generation).map(|(id, _)| *id).collect();
    let birth = births.iter().find(|birth| birth.generation == generation);
    let next = match birth {
        _ if !behind.is_empty() => RecoveryStep::BeginAnew { generation, members: behind },
        Some(birth) => RecoveryStep::Succeed { founder: birth.founder, succession: Box::new(succession) },
        None => {
            let Some((founder, status)) = survivors.iter().min_by_key(|(id, status)| (!holds_data(status), **id))
            else {
                return Err(format!(
                    "no remaining member can continue. If the others are permanently lost, {}",
                    way_to_start_empty(&view)
                ));
            };
            RecoveryStep::RecordBirth(Birth { generation, founder: *founder, voter: status.presence.voter })
        }
    };
    Ok(Recovery { next, outcome })
}

/// The ring is formed, and its Secret is not written yet.
fn finish(view: &View<'_>, ring: &Ring, former: &Identity) -> Recovery {
    let made_before =
        |id: &&MemberId| view.workload(**id).is_some_and(|workload| workload.generation < ring.generation);
    let recovered: BTreeSet<MemberId> = ring.members.keys().filter(made_before).copied().collect();
    let outcome = format!("Generation {} of the ring is formed.\n", ring.generation);
    let identity = Identity { generation: ring.generation, recovered, ..former.clone() };
    Recovery { next: RecoveryStep::CreateIdentity(identity), outcome }
}

/// Those that answer, know the ring and can form another one. One that was started since has no data, and a place in the ring all the same.
fn survivors<'a>(view: &View<'a>, ring: &Ring) -> impl Iterator<Item = (MemberId, &'a MemberStatus)> {
    those_left(view, ring).filter(|(_, status)| can_succeed(ring, &status.presence))
}

/// Whether the version of a member knows how to begin anew, and what the former ring used.
fn can_succeed(ring: &Ring, presence: &Presence) -> bool {
    presence.feature_level >= ring.feature_level.max(Feature::Succession.level())
}

pub(super) fn holds_data(status: &MemberStatus) -> bool {
    status.position > Position::default()
}

/// The end of a sentence.
pub(super) fn way_to_recover(view: &View<'_>) -> String {
    let (name, namespace) = (&view.spec.name, &view.spec.namespace);
    format!(
        "`kubectl exec -n ringmaster-system deploy/ringmaster -- /ringmaster recover {name} -n {namespace}` shows what is left, and recovers the cluster from it"
    )
}

/// The end of a sentence.
pub(super) fn way_to_start_empty(view: &View<'_>) -> String {
    let (namespace, label, uid) = (&view.spec.namespace, names::LABEL_CLUSTER, &view.spec.uid);
    let kinds = if view.observed.volumes.is_empty() { "pods" } else { "pvc,pods" };
    format!(
        "`kubectl delete {kinds} -n {namespace} -l {label}={uid} --force` discards all data and starts a new, empty ring"
    )
}

/// What a member holds is not known before it has read its disk.
fn refuse_while_disks_are_read(view: &View<'_>) -> Result<(), String> {
    let loads = |status: &MemberStatus| status.storage.as_ref().is_some_and(|disk| disk.state == StorageState::Loading);
    match view.observed.statuses.iter().find(|(_, status)| loads(status)) {
        Some((id, _)) => Err(format!(
            "{} is still loading its data from disk: repeat the command when it has finished",
            view.name(*id)
        )),
        None => Ok(()),
    }
}

/// A member of feature level 1 cannot begin anew, and would refuse after others have done so for good. One that holds no data is not needed.
fn refuse_while_data_is_held_by_older_versions(view: &View<'_>, ring: &Ring) -> Result<(), String> {
    let too_old: Vec<MemberId> = those_left(view, ring)
        .filter(|(_, status)| !can_succeed(ring, &status.presence) && holds_data(status))
        .map(|(id, _)| id)
        .collect();
    if too_old.is_empty() {
        return Ok(());
    }
    let names: Vec<String> = too_old.iter().map(|id| view.name(*id)).collect();
    let hint = match survivors(view, ring).next() {
        Some(_) => {
            let pods: Vec<String> = too_old.iter().map(|id| names::pod(&view.spec.name, *id)).collect();
            let (namespace, pods) = (&view.spec.namespace, pods.join(" "));
            format!(
                "`kubectl delete pod -n {namespace} {pods} --force` discards their data so that the others can recover"
            )
        }
        None => way_to_start_empty(view),
    };
    Err(format!(
        "the image of {} is too old to recover without a majority of the ring. Wait for the voters or, if they are permanently lost, {hint}",
        names.join(", ")
    ))
}

/// Members of the ring that answer and know it.
fn those_left<'a>(view: &View<'a>, ring: &Ring) -> impl Iterator<Item = (MemberId, &'a MemberStatus)> {
    let is_member = |id: &MemberId| ring.members.get(id).is_some_and(Member::is_active);
    let knows_ring = |status: &MemberStatus| status.ring_epoch.is_some() && status.generation >= ring.generation;
    view.observed
        .statuses
        .iter()
        .filter(move |(id, status)| is_member(id) && knows_ring(status))
        .map(|(id, s)| (*id, s))
}

/// A founder that was lost before it formed its generation leaves that to nobody.
fn generation_after(view: &View<'_>, identity: &Identity, births: &[Birth]) -> Generation {
    match births.last() {
        Some(birth) if view.has_founder(*birth) => birth.generation,
        Some(birth) => birth.generation.next(),
        None => identity.generation.next(),
    }
}

fn succession(
    view: &View<'_>,
    ring: &Ring,
    newest: Option<RingEpoch>,
    generation: Generation,
    survivors: &BTreeMap<MemberId, &MemberStatus>,
    stale: Option<StaleCopies>,
) -> Succession {
    let survivors = survivors.iter().map(|(id, status)| {
        let survivor = Survivor {
            former_boot: status.former_boot.unwrap_or(status.presence.boot),
            presence: status.presence.clone(),
            position: status.position,
        };
        (*id, survivor)
    });
    Succession {
        generation,
        former: Ring { settings: following::after_recovery(view, ring), ..ring.clone() },
        is_former_outdated: newest > Some(ring.epoch),
        survivors: survivors.collect(),
        takes_stale: stale == Some(StaleCopies::Keep),
        template: image::proven_template(view, ring),
        next_serial: view.observed.workloads.keys().next_back().map_or(ring.next_serial, |last| last.next()),
    }
}

/// The beginning of a sentence.
const MISSED_CHANGES: &str =
    "the remaining members missed the latest changes of the ring, which may have removed them from the in-sync set: ";

/// Whoever is silent and may come back may vote, know a newer ring, or hold what the others lack. One is gone for good whose pod is gone, whose node
/// is gone or out of service, or in whose place a process on another disk answers.
fn refuse_while_others_may_live(view: &View<'_>) -> Result<(), String> {
    let mut doubts = String::new();
    for id in view.observed.workloads.keys().filter(|id| view.status(**id).is_none()) {
        let Some(pod) = view.pod(*id).filter(|pod| !view.has_never_run(*id, pod)) else { continue };
        let Some(name) = pod.node.as_deref() else { continue };
        let Some(node) = view.observed.nodes.get(name) else { continue };
        // Nothing has run in a pod whose container is not made yet, as far as a node can tell that answers.
        let is_new = node.ready && pod.starting_since.is_some() && !view.has_announced(*id, pod);
        if is_new || node.taints.iter().any(|taint| taint.key == OUT_OF_SERVICE) {
            continue;
        }
        let (member, namespace) = (view.name(*id), &view.spec.namespace);
        let hint = match node.ready {
            true => format!("kubectl delete pod -n {namespace} {} --force", names::pod(&view.spec.name, *id)),
            false => format!("kubectl delete node {name}"),
        };
        let state = if node.ready { "" } else { ", which is not ready" };
        // Writing to a text does not fail.
        let _ = write!(doubts, "\n  {member} on {name}{state}: `{hint}`");
    }
    // A volume brings back a vote and data whatever has become of its pod.
    for id in view.observed.volumes.keys().filter(|id| view.status(**id).is_none()) {
        for claim in volumes::kept(view, *id).filter(|claim| claim.capacity.is_some()) {
            let (member, namespace) = (view.name(*id), &view.spec.namespace);
            let _ = write!(doubts, "\n  {member} with its volume: `kubectl delete pvc -n {namespace} {}`", claim.name);
        }
    }
    if doubts.is_empty() {
        return Ok(());
    }
    Err(format!(
        "members that do not respond may still be running, with newer state or data than the others. Wait for them or, if they are permanently lost and their machines are off, remove them:{doubts}"
    ))
}

/// What will come of it. `newest` is the newest ring that was ever seen.
fn outcome(
    view: &View<'_>,
    succession: &Succession,
    newest: Option<RingEpoch>,
    stale: Option<StaleCopies>,
) -> Result<String, String> {
    let Succession { former: ring, survivors, generation, .. } = succession;
    let at = |id: &MemberId| {
        let position = survivors.get(id).map_or_else(String::new, |survivor| format!(" ({})", survivor.position));
        format!("{}{position}", view.name(*id))
    };
    // Some survivors may have begun anew already, with another vote.
    let is_left = |voter: &&VoterId| {
        let member = ring.member_of_voter(**voter);
        member.is_some_and(|(id, member)| {
            survivors
                .get(&id)
                .is_some_and(|left| Some(left.former_boot) == member.boot() || left.presence.voter == **voter)
        })
    };
    let (left, all) = (ring.voters.iter().filter(is_left).count(), ring.voters.len());
    let gone = all.saturating_sub(left);
    let mut text = format!("{gone} of {all} voters of the ring are gone. Generation {generation}:\n");
    let was_in_sync = |shard: &ShardId| matches!(succession.remnant(*shard), Remnant::InSync { .. } | Remnant::Disk(_));
    for shard in ring.shards.keys() {
        let fate = match succession.remnant(*shard) {
            Remnant::InSync { most_advanced, copies } => {
                let others: Vec<String> = copies.iter().filter(|copy| **copy != most_advanced).map(at).collect();
                let beside =
                    if others.is_empty() { String::new() } else { format!(", together with {}", others.join(", ")) };
                format!("resumes from {}, which was in sync{beside}", at(&most_advanced))
            }
            Remnant::Disk(disk) => {
                let kept = match (disk.is_complete, Timestamp::from_millisecond(disk.written_ms.cast_signed())) {
                    (true, _) => "has every acknowledged write".to_owned(),
                    (false, Ok(last)) if disk.written_ms > 0 => format!("may lack writes after {last:.0}"),
                    (false, _) => "may lack the latest writes".to_owned(),
                };
                format!("resumes from the disk of {}, which was in sync and {kept}", at(&disk.holder.member))
            }
            Remnant::Stale(copy) => match stale {
                Some(StaleCopies::Keep) => {
                    format!("resumes from {}, which was behind: acknowledged writes may be lost", at(&copy))
                }
                Some(StaleCopies::Drop) => lost(ring, *shard),
                None => {
                    let why = if succession.is_former_outdated { MISSED_CHANGES } else { "" };
                    return Err(format!(
                        "{why}shard {shard} has no in-sync copy left, only {}, which was behind. Choose `--stale-copies keep` to resume from it, although acknowledged writes may be missing, or `--stale-copies drop` to discard the shard's data",
                        at(&copy)
                    ));
                }
            },
            Remnant::Nothing => lost(ring, *shard),
        };
        let _ = writeln!(text, "  shard {shard} {fate}");
    }
    for SlotMove { slots, from, to, .. } in &ring.moves {
        let _ = writeln!(
            text,
            "  slots {slots} were migrating and stay with shard {from}. If only the lost members knew that shard {to} had taken them over, later writes to them are lost"
        );
    }
    if succession.is_former_outdated {
        let _ = writeln!(text, "  {MISSED_CHANGES}none counts as in sync");
    } else if newest.is_none() && ring.shards.keys().any(was_in_sync) {
        let _ = writeln!(
            text,
            "  the status does not show whether the lost members changed the ring later: a copy that was partitioned before they were lost may lack acknowledged writes"
        );
    } else if ring.shards.iter().any(|(id, shard)| was_in_sync(id) && !survivors.contains_key(&shard.primary.member)) {
        let _ = writeln!(
            text,
            "  this is the ring as the operator last saw it. If the operator was down when a primary was lost, a replica that was partitioned earlier may lack acknowledged writes"
        );
    }
    if succession.lease_wait() >= LONG_LEASE {
        let seconds = LONG_LEASE.as_secs();
        let _ = writeln!(
            text,
            "  no shard is served for {seconds} s during the recovery, because lost copies may still hold a lease"
        );
    }
    let gone = ring.members.iter().filter(|(id, member)| member.is_active() && !survivors.contains_key(id));
    let gone: Vec<String> = gone.map(|(id, _)| view.name(*id)).collect();
    if !gone.is_empty() {
        let _ = writeln!(text, "  permanently lost: {}", gone.join(", "));
    }
    Ok(text)
}

fn lost(ring: &Ring, shard: ShardId) -> String {
    let has_no_slots = ring.shards.get(&shard).is_some_and(|shard| shard.slots.is_empty());
    let state = if has_no_slots { "has no slots" } else { "has lost its data" };
    let then = match ring.on_data_loss(shard) {
        OnDataLoss::StartEmpty => "starts empty",
        OnDataLoss::Wait => "waits because consistency.onDataLoss is Wait",
    };
    format!("{state} and {then}")
}
