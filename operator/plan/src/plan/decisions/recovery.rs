//! Plans the recovery of a cluster whose ring has permanently lost the majority of its voters.
//!
//! The user starts a recovery with `ringmaster recover`. The operator never does, because only the user knows that the
//! unreachable members will not come back. In: the observed state, and the bootstrap records of later generations. Out:
//! the next step and its expected outcome, or the reason why there is none. No state is kept between steps, so the
//! command may be killed at any instruction and run again from anywhere.
//!
//! The order of the steps keeps a concurrently running operator, of any version, from mistaking survivors for members
//! of a lost generation. The survivors report the old ring until the new one is formed, and the new generation's Secret
//! is written last.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use ringmaster_ring::{
    FeatureLevel, Generation, LONG_LEASE, Member, MemberId, MemberStatus, OnDataLoss, Presence, Ring, RingEpoch,
    ShardId, SlotMove, StorageState, Succession, SurvivingData, Survivor, VoterId,
};

use super::following;
use crate::observed::{BootstrapRecord, Identity, OUT_OF_SERVICE};
use crate::plan::facts::inputs::{self, default_image};
use crate::plan::facts::last_status::LastStatus;
use crate::plan::facts::loss::start_empty_hint;
use crate::plan::facts::members::holds_data;
use crate::plan::facts::view::View;
use crate::plan::facts::{image, volumes};
use crate::{Observed, Spec, Timestamp, names};

/// What to do with a shard that has no in-sync copy left, only one that was behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StaleCopies {
    /// Resume from that copy. Acknowledged writes may be missing.
    Keep,
    /// Treat the shard's data as lost, and apply `consistency.onDataLoss`.
    Drop,
}

/// The next step of a recovery, and its expected outcome.
#[derive(Clone, Debug, PartialEq)]
pub struct Recovery {
    pub next: RecoveryStep,
    /// A description for the user of what will be kept and what is lost, one item per line.
    pub outcome: String,
}

#[derive(Clone, Debug, PartialEq)]
pub enum RecoveryStep {
    /// Restart these processes, with their data, as members of this generation.
    Restart { generation: Generation, members: Vec<MemberId> },
    /// Create the bootstrap Secret of the generation. Never overwrite one.
    RecordBootstrap(BootstrapRecord),
    /// Wait for [`Succession::lease_wait`], then ask the founder to form the generation.
    Succeed { founder: MemberId, succession: Box<Succession> },
    /// Create the generation's identity Secret. It reuses the previous token, which is the only one that the members
    /// know. This is the last step.
    CreateIdentity(Identity),
}

/// Plans the next recovery step. `records` are the bootstrap records, in order, of the generations after that of the
/// identity Secret.
///
/// # Errors
/// A message for the user that explains why recovery is unnecessary or unsafe.
pub fn recover(
    observed: &Observed,
    records: &[BootstrapRecord],
    stale: Option<StaleCopies>,
    now: Timestamp,
) -> Result<Recovery, String> {
    let resized = inputs::with_current_templates(observed);
    let observed = &*inputs::with_record(&resized);
    let last_status = LastStatus::new(&observed.cluster, observed.bootstrap.is_some(), now);
    let spec = Spec::of(&observed.cluster, default_image(observed)).map_err(|problems| {
        let list: Vec<String> = problems.iter().map(ToString::to_string).collect();
        format!("the spec is invalid: {}", list.join("; "))
    })?;
    let view = View::new(observed, &spec, last_status, now);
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
    let silent = view.silent_voters(ring).len();
    let all = ring.voters.len();
    if silent * 2 < all {
        let answering = all.saturating_sub(silent);
        return Err(format!(
            "{answering} of {all} voters of the ring respond, which is a majority, so no recovery is needed"
        ));
    }
    check_others_are_gone(&view)?;
    check_none_loading(&view)?;
    if let Some(refusal) = view.too_old_members() {
        return Err(refusal);
    }
    let survivors: BTreeMap<MemberId, &MemberStatus> = survivors(&view, ring).collect();
    let generation = generation_after(&view, identity, records);
    // Data that was written under a newer ring may lack slots that this ring still assigns to its shard.
    let of_data = survivors.values().filter_map(|status| status.ring_epoch_of_data).max();
    let newest = view.last_status.newest_ring(ring.generation).max(of_data.filter(|epoch| *epoch > ring.epoch));
    let succession = succession(&view, ring, newest, generation, &survivors, stale);
    let outcome = outcome(&view, &succession, newest, stale)?;
    let behind: Vec<MemberId> =
        survivors.iter().filter(|(_, status)| status.generation < generation).map(|(id, _)| *id).collect();
    let record = records.iter().find(|record| record.generation == generation);
    let next = match record {
        _ if !behind.is_empty() => RecoveryStep::Restart { generation, members: behind },
        Some(record) => RecoveryStep::Succeed { founder: record.founder, succession: Box::new(succession) },
        None => {
            let Some((founder, status)) = survivors.iter().min_by_key(|(id, status)| (!holds_data(status), **id))
            else {
                return Err(format!(
                    "no remaining member can continue. If the others are permanently lost, {}",
                    start_empty_hint(&view)
                ));
            };
            RecoveryStep::RecordBootstrap(BootstrapRecord {
                generation,
                founder: *founder,
                voter: status.presence.voter,
            })
        }
    };
    Ok(Recovery { next, outcome })
}

/// The last step: the new ring is formed, but its identity Secret is not written yet.
fn finish(view: &View<'_>, ring: &Ring, former: &Identity) -> Recovery {
    let is_older = |id: &&MemberId| view.workload(**id).is_some_and(|workload| workload.generation < ring.generation);
    let recovered: BTreeSet<MemberId> = ring.members.keys().filter(is_older).copied().collect();
    let outcome = format!("Generation {} of the ring is formed.\n", ring.generation);
    let identity = Identity { generation: ring.generation, recovered, ..former.clone() };
    Recovery { next: RecoveryStep::CreateIdentity(identity), outcome }
}

/// The members that respond, have the ring and can form a new one. A member that has restarted since has no data, but
/// still belongs to the ring.
fn survivors<'a>(view: &View<'a>, ring: &Ring) -> impl Iterator<Item = (MemberId, &'a MemberStatus)> {
    responding_members(view, ring).filter(|(_, status)| can_succeed(ring, &status.presence))
}

/// Whether a member's version is recent enough, and supports all features that the old ring used.
fn can_succeed(ring: &Ring, presence: &Presence) -> bool {
    presence.feature_level >= ring.feature_level.max(FeatureLevel::PREVIOUS_RELEASE)
}

/// Fails while a member is loading from disk, because its data is unknown until then.
fn check_none_loading(view: &View<'_>) -> Result<(), String> {
    let loads = |status: &MemberStatus| status.storage.as_ref().is_some_and(|disk| disk.state == StorageState::Loading);
    match view.observed.statuses.iter().find(|(_, status)| loads(status)) {
        Some((id, _)) => Err(format!(
            "{} is still loading its data from disk: repeat the command when it has finished",
            view.name(*id)
        )),
        None => Ok(()),
    }
}

/// The active members that respond and have the ring.
fn responding_members<'a>(view: &View<'a>, ring: &Ring) -> impl Iterator<Item = (MemberId, &'a MemberStatus)> {
    let is_member = |id: &MemberId| ring.members.get(id).is_some_and(Member::is_active);
    let knows_ring = |status: &MemberStatus| status.ring_epoch.is_some() && status.generation >= ring.generation;
    view.observed
        .statuses
        .iter()
        .filter(move |(id, status)| is_member(id) && knows_ring(status))
        .map(|(id, s)| (*id, s))
}

/// The generation to form. If a founder was lost before it formed its generation, no other member may form that one, so
/// it is skipped.
fn generation_after(view: &View<'_>, identity: &Identity, records: &[BootstrapRecord]) -> Generation {
    match records.last() {
        Some(record) if view.has_founder(*record) => record.generation,
        Some(record) => record.generation.next(),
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

/// The start of a message about survivors with an outdated ring.
const MISSED_CHANGES: &str =
    "the remaining members missed the latest changes of the ring, which may have removed them from the in-sync set: ";

/// Fails if an unreachable member may come back: it could vote, have a newer ring, or hold data that the others lack. A
/// member is permanently gone if its pod is gone, its node is gone or out of service, or a process with a different
/// disk responds in its place.
fn check_others_are_gone(view: &View<'_>) -> Result<(), String> {
    let mut doubts = String::new();
    for id in view.observed.workloads.keys().filter(|id| view.status(**id).is_none()) {
        let Some(pod) = view.pod(*id).filter(|pod| !view.has_never_run(*id, pod)) else { continue };
        let Some(name) = pod.node.as_deref() else { continue };
        let Some(node) = view.observed.nodes.get(name) else { continue };
        // If a ready node reports that the container is not created yet, nothing has run in the pod.
        let is_new = node.ready && pod.starting_since.is_some() && !view.has_announced(*id, pod);
        if is_new || node.taints.iter().any(|taint| taint.key == OUT_OF_SERVICE) {
            continue;
        }
        let member = view.name(*id);
        let namespace = &view.spec.namespace;
        let hint = match node.ready {
            true => format!("kubectl delete pod -n {namespace} {} --force", names::pod(&view.spec.name, *id)),
            false => format!("kubectl delete node {name}"),
        };
        let state = if node.ready { "" } else { ", which is not ready" };
        // Writing to a `String` cannot fail.
        let _ = write!(doubts, "\n  {member} on {name}{state}: `{hint}`");
    }
    // A volume can bring back a vote and data even if its pod is gone.
    for id in view.observed.volumes.keys().filter(|id| view.status(**id).is_none()) {
        for claim in volumes::live_pvcs(view, *id).filter(|claim| claim.capacity.is_some()) {
            let member = view.name(*id);
            let namespace = &view.spec.namespace;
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

/// Describes the outcome of the recovery for the user. `newest` is the newest ring epoch that was ever seen.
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
    // Some survivors may have restarted already, with a new voter ID.
    let is_left = |voter: &&VoterId| {
        let member = ring.member_of_voter(**voter);
        member.is_some_and(|(id, member)| {
            survivors
                .get(&id)
                .is_some_and(|left| Some(left.former_boot) == member.boot() || left.presence.voter == **voter)
        })
    };
    let left = ring.voters.iter().filter(is_left).count();
    let all = ring.voters.len();
    let gone = all.saturating_sub(left);
    let mut text = format!("{gone} of {all} voters of the ring are gone. Generation {generation}:\n");
    let was_in_sync = |shard: &ShardId| {
        matches!(succession.surviving_data(*shard), SurvivingData::InSync { .. } | SurvivingData::Disk(_))
    };
    for shard in ring.shards.keys() {
        let fate = match succession.surviving_data(*shard) {
            SurvivingData::InSync { most_advanced, copies } => {
                let others: Vec<String> = copies.iter().filter(|copy| **copy != most_advanced).map(at).collect();
                let beside =
                    if others.is_empty() { String::new() } else { format!(", together with {}", others.join(", ")) };
                format!("resumes from {}, which was in sync{beside}", at(&most_advanced))
            }
            SurvivingData::Disk(disk) => {
                let kept = match (disk.is_complete, Timestamp::from_millisecond(disk.written_ms.cast_signed())) {
                    (true, _) => "has every acknowledged write".to_owned(),
                    (false, Ok(last)) if disk.written_ms > 0 => format!("may lack writes after {last:.0}"),
                    (false, _) => "may lack the latest writes".to_owned(),
                };
                format!("resumes from the disk of {}, which was in sync and {kept}", at(&disk.holder.member))
            }
            SurvivingData::Stale(copy) => match stale {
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
            SurvivingData::Nothing => lost(ring, *shard),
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
        OnDataLoss::ResumeStale => "resumes from a stale copy, or starts empty",
        OnDataLoss::Wait => "waits because consistency.onDataLoss is Wait",
    };
    format!("{state} and {then}")
}
