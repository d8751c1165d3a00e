//! Builds a cluster's conditions: `Ready`, `Progressing`, `Redundant` and `Degraded`, and the list of all of them.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use ringmaster_ring::{Member, MemberId, Ring, VoterId};

use super::data_loss::data_lost;
use super::verdict::ConditionDraft;
use super::{backups, differences, follow, oom, persistence};
use crate::counted;
use crate::names::PEER_PORT;
use crate::plan::decisions::addresses;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::placement::{self, Separation};
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::{Blocker, NOT_FORMED, NOT_SERVING, RESTORED, ROLL_ABORTED};
use crate::plan::facts::{following, loss, reasons, shards};

pub(super) fn conditions(view: &View<'_>, draft: &Draft, fewest: usize, serving: usize) -> Vec<Condition> {
    let generation = view.spec.observed_generation;
    let degraded = degraded(view, draft);
    let mut progressing = progressing(view, draft);
    if progressing.reason == SETTLED && degraded.is_true {
        progressing.message =
            progressing.message.replace(ALL_IS_WELL, "the operator has nothing to do: see the Degraded condition");
    } else if !view.observed.environment.held_back.is_empty() {
        progressing.message = progressing.message.replace(ALL_IS_WELL, "the operator waits for a decision");
    }
    let mut data_lost = data_lost(view, draft);
    if data_lost.is_true {
        data_lost.message = oom::with_cause(view, &data_lost.reason, data_lost.message);
    }
    let ready = ready(view, serving);
    let unready = (!ready.is_true).then(|| Blocker { reason: ready.reason.clone(), message: ready.message.clone() });
    let verdicts = [
        ("Ready", ready),
        ("Progressing", progressing),
        ("Redundant", redundant(view, fewest)),
        ("Degraded", degraded),
        ("DataLost", data_lost),
    ];
    let without_ring = || {
        let ConditionDraft { reason, message, .. } = no_ring(view);
        Blocker { reason, message }
    };
    let optional = [
        (persistence::PERSISTENT, persistence::condition(view, without_ring)),
        (RESTORED, backups::condition(view)),
        (follow::CAUGHT_UP, follow::condition(view, unready)),
        (differences::COPIES_DIFFER, differences::condition(view)),
    ];
    let optional = optional.into_iter().filter_map(|(kind, verdict)| {
        verdict.map(|(is_true, Blocker { reason, message })| (kind, ConditionDraft { is_true, reason, message }))
    });
    verdicts
        .into_iter()
        .chain(optional)
        .map(|(kind, verdict)| verdict.condition(kind, generation, view.last_status, view.now))
        .collect()
}

/// The condition while no ring is visible. If one was seen before, it is formed and its members are unreachable, which
/// is a different problem.
fn no_ring(view: &View<'_>) -> ConditionDraft {
    match view.last_status.ring_was_known() {
        true => ConditionDraft::new(false, "RingUnknown", "no member that has the ring responds"),
        false => ConditionDraft::new(false, NOT_FORMED, "the ring is not formed yet"),
    }
}

fn ready(view: &View<'_>, serving: usize) -> ConditionDraft {
    let Some(ring) = view.ring else { return no_ring(view) };
    let not_serving: Vec<String> = shards::with_slots(ring)
        .filter(|(shard, _)| !view.is_serving(ring, *shard))
        .map(|(shard, of_ring)| {
            let primary = view.name(of_ring.primary.member);
            match of_ring.in_sync.len() < usize::from(ring.settings.min_in_sync) {
                true => format!("writes to shard {shard} (primary {primary} has fewer copies in sync than minInSync)"),
                false => format!("shard {shard} (primary {primary})"),
            }
        })
        .collect();
    let can_connect = || ring.members.iter().any(|(id, member)| member.shard.is_some() && view.is_ready(*id));
    match not_serving.is_empty() {
        true if ring.settings.restoring.is_some() && !following::is_forwarding(ring) => {
            ConditionDraft::new(false, backups::RESTORING, "clients get LOADING until the restore has finished")
        }
        // The Service has no endpoints until a kubelet has probed a member.
        true if !can_connect() => ConditionDraft::new(
            false,
            "NoPodReady",
            "all shards are available, but clients cannot connect until a pod is ready",
        ),
        true if addresses::are_pending(view, ring) => ConditionDraft::new(
            false,
            "NoAddressesYet",
            "all shards are available, but their stable addresses are not advertised yet",
        ),
        true if following::is_forwarding(ring) => {
            ConditionDraft::new(true, "Forwarding", "forwarding requests to the source until the cut-over")
        }
        true => ConditionDraft::new(true, "Serving", format!("serving {}", counted(serving, "shard"))),
        false => ConditionDraft::new(false, NOT_SERVING, format!("unavailable: {}", not_serving.join(", "))),
    }
}

/// The `Progressing` condition: true while steps are being taken, and false when there is nothing to do or the next
/// step is blocked.
fn progressing(view: &View<'_>, draft: &Draft) -> ConditionDraft {
    let postponed = draft.postponed.len();
    if view.spec.paused {
        let mut message = "the operator changes nothing because maintenance.paused is set".to_owned();
        if postponed > 0 {
            message.push_str(&format!(": {} to replace", counted(postponed, "member")));
        }
        return ConditionDraft::new(false, PAUSED, message);
    }
    if let Some(ring) = view.ring.filter(|ring| awaits_quorum(view, ring)) {
        return ConditionDraft::new(false, WITHOUT_QUORUM, without_quorum(view, ring));
    }
    if let Some(blocker) = draft.blockers.first() {
        let messages: Vec<&str> = draft.blockers.iter().map(|o| o.message.as_str()).collect();
        return ConditionDraft::new(false, &blocker.reason, messages.join("; "));
    }
    let shards = view.ring.map(|ring| shards::with_slots(ring).count());
    let resized = match shards.filter(|present| *present != usize::from(view.spec.shards)) {
        Some(present) => format!("scaling from {present} to {}: ", counted(view.spec.shards, "shard")),
        None => String::new(),
    };
    if let Some(first) = draft.replacing.first() {
        let count = draft.replacing.len();
        let waiting_for = &first.waiting_for;
        let message = format!("{resized}replacing {}; waiting for {waiting_for}", counted(count, "member"));
        return ConditionDraft::new(true, "Replacing", message);
    }
    match draft.activities.first() {
        Some(activity) => ConditionDraft::new(true, "Working", format!("{resized}{activity}")),
        None if let Some(first) = draft.postponed.first() => ConditionDraft::new(
            false,
            POSTPONED,
            format!("{} to replace; waiting for {}", counted(postponed, "member"), first.waiting_for),
        ),
        None if let Some(aborted) = draft.warnings.iter().find(|warning| warning.reason == ROLL_ABORTED) => {
            ConditionDraft::new(false, ROLL_ABORTED, aborted.message.as_str())
        }
        None if !draft.notes.is_empty() => {
            ConditionDraft::new(false, SETTLED, format!("{ALL_IS_WELL}; {}", draft.notes.join("; ")))
        }
        None => ConditionDraft::new(false, SETTLED, ALL_IS_WELL),
    }
}

const ALL_IS_WELL: &str = "the cluster matches its spec";
/// The `Progressing` reason when there is nothing to do.
pub const SETTLED: &str = "Settled";
const PAUSED: &str = "Paused";
const POSTPONED: &str = "WaitingForWindow";
/// The `Progressing` reasons that do not indicate a problem.
pub const IDLE_REASONS: [&str; 3] = [SETTLED, PAUSED, POSTPONED];

const WITHOUT_QUORUM: &str = "RingWithoutQuorum";

fn awaits_quorum(view: &View<'_>, ring: &Ring) -> bool {
    view.lacks_quorum(ring) && !loss::is_total_loss(view, ring)
}

/// The message for a ring without a quorum. It advises waiting for the voters or, if Kubernetes has lost them too,
/// running `recover`, which discards nothing silently.
fn without_quorum(view: &View<'_>, ring: &Ring) -> String {
    let silent = view.silent_voters(ring).len();
    let all = ring.voters.len();
    let message = format!(
        "the ring has no quorum, with {silent} of {all} voters not responding: the operator cannot change anything until they are back"
    );
    if !view.has_lost_quorum(ring) {
        return message;
    }
    format!("{message}. If they are permanently lost, {}", loss::recover_hint(view))
}

fn redundant(view: &View<'_>, fewest: usize) -> ConditionDraft {
    let wanted = usize::from(view.spec.copies);
    if fewest >= wanted {
        return ConditionDraft::new(
            true,
            "EveryCopyInSync",
            format!("every shard has {} in sync", counted(wanted, "copy")),
        );
    }
    let Some(ring) = view.ring else { return no_ring(view) };
    let counts = shards::with_slots(ring).map(|(id, shard)| (id, view.copies_in_sync(ring, shard)));
    let short = counts.filter(|(_, copies)| *copies < wanted);
    let list: Vec<String> = short.map(|(id, copies)| format!("shard {id} has {copies}")).collect();
    ConditionDraft::new(
        false,
        "CopiesMissing",
        format!("every shard should have {} in sync, but {}", counted(wanted, "copy"), list.join(", ")),
    )
}

/// How long a spare may be unreachable before the status reports it.
const SPARE_ABSENT_TIMEOUT_S: i64 = 10;

fn degraded(view: &View<'_>, draft: &Draft) -> ConditionDraft {
    let mut problems: Vec<(&str, String)> = Vec::new();
    if let Some(ring) = view.ring {
        if awaits_quorum(view, ring) {
            problems.push((WITHOUT_QUORUM, without_quorum(view, ring)));
        } else if !view.lacks_quorum(ring) {
            // A briefly unreachable voter is not a problem, but one whose disk is gone never comes back.
            let is_lost = |voter: &&VoterId| ring.member_of_voter(**voter).is_none();
            let lost = ring.voters.iter().filter(is_lost).count();
            let all = ring.voters.len();
            if lost > 0 {
                let message = format!(
                    "{lost} of {all} voters of the ring lost their disks: their votes have to move to other members"
                );
                problems.push(("VotersLost", message));
            }
        }
        // Do not report shared nodes if Kubernetes has only one node, because the user cannot fix that.
        let crowded = ring.members.iter().filter(|(id, member)| {
            view.observed.nodes.len() > 1
                && member.is_active()
                && placement::separation_from_older(view, ring, **id, member) == Some(Separation::SharesNode)
        });
        for (id, _) in crowded {
            let message = format!(
                "{} shares its node with another copy of its shard, so one node failure would lose both",
                view.name(*id)
            );
            problems.push(("CopiesShareNode", message));
        }
        // A spare may join the ring before Kubernetes has published its pod's address.
        let is_missed = |id: MemberId, member: &Member| match member.replaces {
            Some(_) => {
                view.absent_since(ring, id).is_some_and(|since| view.seconds_since(since) >= SPARE_ABSENT_TIMEOUT_S)
            }
            None => view.is_absent(ring, id),
        };
        for (id, _) in ring.members.iter().filter(|(id, member)| is_missed(**id, member)) {
            problems.push(("MemberAbsent", format!("{} is unreachable", view.name(*id))));
        }
        for id in ring.members.keys().filter(|id| reasons::is_stalled(view, ring, **id, reasons::STALLED_S)) {
            let message = format!(
                "{} is not in sync and receives no data: check that it can reach the other members on port {PEER_PORT}",
                view.name(*id)
            );
            problems.push(("MemberStalled", message));
        }
    }
    for problem in draft.blockers.iter().chain(&draft.warnings) {
        problems.push((problem.reason.as_str(), problem.message.clone()));
    }
    if let Some(ring) = view.ring.filter(|ring| view.is_majority_silent(ring) && !view.lacks_quorum(ring)) {
        let silent = view.silent_voters(ring).len();
        let all = ring.voters.len();
        let message = format!(
            "{silent} of {all} voters do not respond: if they are down, the ring has no quorum, and the shards that still serve stop when their leases expire"
        );
        problems.push(("VotersUnreachable", message));
    }
    match problems.first() {
        Some((reason, _)) => {
            let list: Vec<&str> = problems.iter().map(|(_, message)| message.as_str()).collect();
            ConditionDraft::new(true, reason, list.join("; "))
        }
        None => ConditionDraft::new(false, "AsExpected", "no problems detected"),
    }
}
