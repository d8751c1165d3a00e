//! Builds the status of a cluster: counts, members, replacements, and conditions that the user can act on.

pub(super) mod migrations;
pub(super) mod standstill;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use ringmaster_ring::{CompressionUse, ConnectionCounts, Generation, Member, MemberId, Ring, Shard, ShardId, VoterId};

use super::draft::{Blocker, Draft};
use super::last_status::LastStatus;
use super::placement::Separation;
use super::replace::rounded;
use super::view::{NO_RING, NOT_FORMED, NOT_SERVING, View, replaced_by};
use super::{backups, differences, disks, following, health, loss, placement, reasons, recovery, shards, stale};
use crate::counted;
use crate::crd::{
    CacheClusterStatus, ConnectionCount, CopyCount, MemberCondition, MemberReport, MemberRole, ReplacementReport,
    ShardCount,
};
use crate::names::{self, PEER_PORT};
use crate::{Bytes, Timestamp};

/// Messages in conditions are cut at this many characters.
const MESSAGE_LENGTH_MAX: usize = 1_000;

pub(super) fn report(view: &View<'_>, draft: &Draft) -> CacheClusterStatus {
    let spec = view.spec;
    let (fewest, serving) = match view.ring {
        Some(ring) => {
            let serving = shards::with_slots(ring).filter(|(shard, _)| view.is_serving(ring, *shard));
            (fewest_copies(view, ring), serving.count())
        }
        None => (0, 0),
    };
    let members = match view.ring {
        Some(ring) => ring.members.iter().map(|(id, member)| of_member(view, draft, ring, *id, member)).collect(),
        None => view.observed.workloads.iter().map(|(id, workload)| of_founder(view, *id, workload.shard)).collect(),
    };
    let generation = view.ring.map(|ring| ring.generation).or(view.observed.identity.as_ref().map(|i| i.generation));
    let mut conditions = conditions(view, draft, fewest, serving);
    let problems = draft.blockers.iter().chain(&draft.warnings).chain(&view.observed.environment.held_back);
    conditions.extend(health::of_cluster(&view.observed.cluster, &conditions, problems, view.now));
    let (state, message) = summarize(&conditions);
    CacheClusterStatus {
        observed_generation: spec.observed_generation,
        state,
        message,
        conditions,
        binding: crate::connection::binding(view.observed),
        image: spec.image.clone(),
        memory: view.ring.and_then(|ring| most_memory(view, ring)).map(|memory| memory.to_string()).unwrap_or_default(),
        compression_ratio: view.ring.map(|ring| compression_ratio(view, ring)).unwrap_or_default(),
        ring_generation: generation.map_or(0, |generation| generation.0),
        ring_epoch: generation.and_then(|generation| newest_ring(view, generation)),
        feature_level: generation.and_then(|generation| feature_level(view, generation)),
        copies: CopyCount {
            wanted: i32::from(spec.copies),
            fewest: saturating_i32(fewest),
            summary: format!("{fewest}/{}", spec.copies),
        },
        shards: ShardCount {
            wanted: i32::from(spec.shards),
            serving: saturating_i32(serving),
            summary: format!("{serving}/{}", spec.shards),
            selector: view.ring.map(|ring| primaries_selector(view, ring)).unwrap_or_default(),
        },
        moves: view.ring.map(|ring| migrations::report(view, ring)).unwrap_or_default(),
        stalls: draft.stalls.clone(),
        connections: connections(view),
        members,
        follow: following::report(view),
        import_warnings: backups::import_warnings(view),
        canary: draft.canary.clone(),
        replacing: draft.replacing.iter().chain(&draft.postponed).map(|due| of_replacement(view, due)).collect(),
        accepted_spec: serde_json::to_string(&view.observed.cluster.spec.spelled_out()).unwrap_or_default(),
    }
}

/// The ring epoch to record. The survivors of a lost majority may have an outdated ring, so their epoch is never the
/// first one recorded.
fn newest_ring(view: &View<'_>, generation: Generation) -> Option<i64> {
    let known = view.last_status.newest_ring(generation);
    let ring = view.ring.filter(|ring| known.is_some() || !view.is_majority_silent(ring));
    known.max(ring.map(|ring| ring.epoch)).and_then(|epoch| i64::try_from(epoch.0).ok())
}

/// The feature level to record. It never decreases, whatever responds at a member's address, because the operator uses
/// it to decide whether the ring's token may be sent in plaintext.
fn feature_level(view: &View<'_>, generation: Generation) -> Option<i64> {
    let level = view.last_status.feature_level(generation).max(view.ring.map(|ring| ring.feature_level));
    level.map(|level| level.0.into())
}

/// The largest `memory.max` of the in-sync members. `None` unless it is known for all of them.
fn most_memory(view: &View<'_>, ring: &Ring) -> Option<Bytes> {
    let in_sync =
        ring.members.iter().filter(|(id, m)| m.is_active() && m.shard.is_some() && view.is_in_sync(ring, **id));
    // Deduplicate by template hash, so that only a few specs have to be parsed.
    let kinds: BTreeMap<&str, MemberId> = in_sync.map(|(id, member)| (member.template.as_str(), *id)).collect();
    let of_kind = |(template, id): (&str, MemberId)| match template == view.spec.template.0 {
        true => Some(view.spec.memory_max),
        false => view.member_spec(id, template).map(|spec| spec.memory_max),
    };
    kinds.into_iter().map(of_kind).collect::<Option<Vec<Bytes>>>()?.into_iter().max()
}

fn fewest_copies(view: &View<'_>, ring: &Ring) -> usize {
    shards::with_slots(ring).map(|(_, shard)| view.copies_in_sync(ring, shard)).min().unwrap_or(0)
}

/// Selects the pods of the primaries. An autoscaler multiplies by the number of pods that it finds, so it must find
/// only one per shard.
fn primaries_selector(view: &View<'_>, ring: &Ring) -> String {
    let primaries: Vec<String> = shards::with_slots(ring).map(|(_, shard)| shard.primary.member.to_string()).collect();
    let (cluster, member) = (names::LABEL_CLUSTER, names::LABEL_MEMBER);
    format!("{cluster}={},{member} in ({})", view.spec.uid, primaries.join(","))
}

/// The reason and message of the most important condition.
fn summarize(conditions: &[Condition]) -> (String, String) {
    let has = |kind: &str, status: &str| conditions.iter().find(|c| c.type_ == kind && c.status == status);
    let first = has("Degraded", "True")
        .or_else(|| has("Ready", "False").filter(|ready| ready.reason != NOT_FORMED))
        .or_else(|| has(differences::COPIES_DIFFER, "True"))
        .or_else(|| conditions.iter().find(|condition| condition.type_ == "Progressing"));
    first.map(|condition| (condition.reason.clone(), condition.message.clone())).unwrap_or_default()
}

/// `None` while there are none. A count is kept while it is nearly right, since each change is a write to the API server.
fn connections(view: &View<'_>) -> Option<ConnectionCount> {
    let sum = |count: fn(&ConnectionCounts) -> u64, last: i32| {
        let all = view.observed.statuses.values().map(|status| count(&status.connections));
        let now = i32::try_from(all.fold(0, u64::saturating_add)).unwrap_or(i32::MAX);
        if now.abs_diff(last) <= now.unsigned_abs() / 10 { last } else { now }
    };
    let last = view.last_status.connections().unwrap_or_default();
    let with_sidecar = sum(|counts| counts.with_sidecar, last.with_sidecar);
    let without_sidecar = sum(|counts| counts.without_sidecar, last.without_sidecar);
    Some(ConnectionCount { with_sidecar, without_sidecar }).filter(|count| *count != ConnectionCount::default())
}

/// The ratio over the primaries that have reported.
fn compression_ratio(view: &View<'_>, ring: &Ring) -> String {
    let primaries = || ring.shards.values().filter_map(|shard| view.observed.statuses.get(&shard.primary.member));
    let compressed: CompressionUse = primaries().flat_map(|status| status.compression.values().copied()).sum();
    compressed.ratio(primaries().map(|status| status.used_bytes).fold(0, u64::saturating_add))
}

fn of_replacement(view: &View<'_>, replacing: &super::draft::Replacement) -> ReplacementReport {
    ReplacementReport {
        member: view.name(replacing.member),
        spare: replacing.spare.map(|spare| view.name(spare)).unwrap_or_default(),
        reason: replacing.reason.clone(),
        waiting_for: replacing.waiting_for.clone(),
    }
}

fn of_member(view: &View<'_>, draft: &Draft, ring: &Ring, id: MemberId, member: &Member) -> MemberReport {
    let in_sync = view.is_in_sync(ring, id);
    let status = view.status(id);
    let is_primary = ring.shard_of_member(id).is_some_and(|(_, shard)| shard.primary.member == id);
    let role = match member.shard {
        _ if !member.is_active() => MemberRole::Retired,
        None => MemberRole::Witness,
        Some(_) if is_primary => MemberRole::Primary,
        Some(_) if replaced_by(ring, member).is_some() => MemberRole::Spare,
        Some(_) => MemberRole::Copy,
    };
    let state = match status {
        _ if !member.is_active() => MemberCondition::Lingering,
        _ if reasons::is_leaving(view, id, member) => MemberCondition::Leaving,
        _ if in_sync => MemberCondition::InSync,
        Some(_) => MemberCondition::Syncing,
        None if view.is_absent(ring, id) => MemberCondition::Absent,
        None => MemberCondition::Starting,
    };
    let is_absent = view.is_absent(ring, id);
    MemberReport {
        name: view.name(id),
        shard: member.shard.map(|shard| i32::from(shard.0)),
        role,
        state,
        zone: member.placement.zone.clone(),
        node: view.pod(id).and_then(|pod| pod.node.clone()).unwrap_or_else(|| member.placement.node.clone()),
        lag: status.filter(|_| !in_sync).map_or(0, |s| i64::try_from(rounded(s.lag_records)).unwrap_or(i64::MAX)),
        absent_since: is_absent.then(|| whole_seconds(view.absent_since(ring, id).unwrap_or(view.now))),
        silent_since: silent_since(view, id),
        received: view.received(ring, id),
        stalled_since: view.received(ring, id).map(|_| whole_seconds(view.stalled_since(ring, id).unwrap_or(view.now))),
        misplaced: misplaced(view, ring, id, member),
        placement_tried: placement_tried(view, draft, ring, id, member),
        failed_template: failed_template(view, draft, id, member),
        spare_lost_on: spare_lost_on(view, draft, id, member),
        resizing_since: draft.resizing_since.get(&id).copied().map(whole_seconds),
        creating_since: draft
            .creates(id)
            .then(|| whole_seconds(view.last_status.creating_since(id).unwrap_or(view.now))),
    }
}

/// The template hash with which the member's spare failed. It is kept until the member is retired or up to date.
fn failed_template(view: &View<'_>, draft: &Draft, id: MemberId, member: &Member) -> String {
    let is_settled = !member.is_active() || !view.is_outdated(member);
    let failed = draft.failed_templates.get(&id).map(String::as_str).or_else(|| view.last_status.failed_template(id));
    failed.filter(|_| !is_settled).unwrap_or_default().to_owned()
}

/// The node on which the member's spare was lost. It is kept until the member is retired.
fn spare_lost_on(view: &View<'_>, draft: &Draft, id: MemberId, member: &Member) -> String {
    let node = draft.lost_spares.get(&id).map(String::as_str).or_else(|| view.last_status.spare_lost_on(id));
    node.filter(|_| member.is_active()).unwrap_or_default().to_owned()
}

fn silent_since(view: &View<'_>, id: MemberId) -> Option<Time> {
    view.is_silent(id).then(|| whole_seconds(view.silent_since(id).unwrap_or(view.now)))
}

/// When the search for a better node failed. It is kept while the member is still badly placed, so that the search is
/// not retried immediately.
fn placement_tried(view: &View<'_>, draft: &Draft, ring: &Ring, id: MemberId, member: &Member) -> Option<Time> {
    let is_new = draft.placement_failed.contains(&id) && !reasons::has_placement_failed(view, id);
    match view.last_status.placement_tried(id) {
        _ if is_new => Some(whole_seconds(view.now)),
        Some(tried) if member.is_active() && is_unsettled(view, ring, id, member) => Some(whole_seconds(tried)),
        Some(_) | None => None,
    }
}

fn is_unsettled(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member) -> bool {
    // Between two of its spares, a canary has no replacement reason of its own, but the next spare must still know why
    // the last one failed.
    replaced_by(ring, member).is_some()
        || placement::is_misplaced(view, ring, id, member)
        || reasons::reason(view, ring, id, member).is_some()
}

fn of_founder(view: &View<'_>, id: MemberId, shard: Option<ringmaster_ring::ShardId>) -> MemberReport {
    let has_no_ring = view.has_no_ring(id);
    MemberReport {
        name: view.name(id),
        shard: shard.map(|shard| i32::from(shard.0)),
        role: MemberRole::Founder,
        state: MemberCondition::Starting,
        zone: view.node(id).map(|node| node.zone(&view.spec.placement).to_owned()).unwrap_or_default(),
        node: view.pod(id).and_then(|pod| pod.node.clone()).unwrap_or_default(),
        lag: 0,
        absent_since: None,
        silent_since: silent_since(view, id),
        received: has_no_ring.then_some(NO_RING),
        stalled_since: has_no_ring.then(|| whole_seconds(view.without_ring_since(id).unwrap_or(view.now))),
        misplaced: String::new(),
        placement_tried: None,
        failed_template: String::new(),
        spare_lost_on: String::new(),
        resizing_since: None,
        creating_since: None,
    }
}

/// Describes what is wrong with a member's placement, for example that it shares its node with an older copy of its
/// shard, or its zone although there are enough zones.
fn misplaced(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member) -> String {
    let separation = placement::separation_from_older(view, ring, id, member).filter(|_| member.is_active());
    let nodes = view.observed.nodes.iter().filter(|(name, node)| node.admits(name, &view.spec.placement));
    let zones = || nodes.clone().map(|(_, node)| node.zone(&view.spec.placement)).collect::<BTreeSet<_>>().len();
    match separation {
        _ if member.is_active() && placement::must_spread_votes(view, ring, id) => {
            "runs on a node whose loss would cost the ring its majority"
        }
        Some(Separation::SharesNode) => "shares its node with another copy of its shard",
        Some(Separation::SharesZone) if zones() >= usize::from(view.spec.copies) => {
            "shares its zone with another copy of its shard"
        }
        Some(Separation::SharesZone | Separation::Apart) | None => "",
    }
    .to_owned()
}

struct ConditionDraft {
    is_true: bool,
    reason: String,
    message: String,
}

impl ConditionDraft {
    fn new(is_true: bool, reason: &str, message: impl Into<String>) -> Self {
        Self { is_true, reason: reason.to_owned(), message: message.into() }
    }

    /// Converts the draft to a condition. The transition time is kept while the condition's status is unchanged.
    fn condition(self, kind: &str, generation: i64, last_status: LastStatus<'_>, now: Timestamp) -> Condition {
        let status = if self.is_true { "True" } else { "False" };
        Condition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: self.reason,
            message: truncate(self.message),
            observed_generation: Some(generation),
            last_transition_time: whole_seconds(last_status.condition_since(kind, status).unwrap_or(now)),
        }
    }
}

pub(super) fn truncate(message: String) -> String {
    match message.chars().count() > MESSAGE_LENGTH_MAX {
        true => message.chars().take(MESSAGE_LENGTH_MAX).chain(['…']).collect(),
        false => message,
    }
}

/// Truncates a time to seconds, as the API server does, so that the value read back equals the value written.
pub(crate) fn whole_seconds(time: Timestamp) -> Time {
    Time(Timestamp::from_second(time.as_second()).unwrap_or(time))
}

fn conditions(view: &View<'_>, draft: &Draft, fewest: usize, serving: usize) -> Vec<Condition> {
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
        data_lost.message = super::oom::with_cause(view, &data_lost.reason, data_lost.message);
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
        (disks::PERSISTENT, disks::condition(view, without_ring)),
        (backups::RESTORED, backups::condition(view)),
        (following::CAUGHT_UP, following::condition(view, unready)),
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
        true if super::addresses::are_pending(view, ring) => ConditionDraft::new(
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
        let (count, waiting_for) = (draft.replacing.len(), &first.waiting_for);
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
/// The reason reported when a rolling update has stopped because its canary failed.
pub const ROLL_ABORTED: &str = "RollAborted";
/// The reason reported when all or part of the spec is not applied.
pub const INVALID_SPEC: &str = "InvalidSpec";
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
    let (silent, all) = (view.silent_voters(ring).len(), ring.voters.len());
    let message = format!(
        "the ring has no quorum, with {silent} of {all} voters not responding: the operator cannot change anything until they are back"
    );
    if !view.has_lost_quorum(ring) {
        return message;
    }
    format!("{message}. If they are permanently lost, {}", recovery::recover_hint(view))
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
            let (lost, all) = (ring.voters.iter().filter(is_lost).count(), ring.voters.len());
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
        let (silent, all) = (view.silent_voters(ring).len(), ring.voters.len());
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

/// The `DataLost` reason when a whole generation of the ring was lost.
const RING_LOST: &str = "RingLost";

fn data_lost(view: &View<'_>, draft: &Draft) -> ConditionDraft {
    let Some(ring) = view.ring else {
        if draft.blockers.iter().any(|blocker| blocker.reason == loss::EVERY_COPY_LOST) {
            return ConditionDraft::new(true, RING_LOST, "all members were lost");
        }
        // The ring is unreachable, so keep reporting any earlier loss.
        return match view.last_status.data_loss() {
            Some(lost) => ConditionDraft::new(true, &lost.reason, lost.message.as_str()),
            None => ConditionDraft::new(false, "NothingLost", "no loss of acknowledged writes is known"),
        };
    };
    // A ring that is newer than the identity Secret is in the middle of a recovery.
    let identity = view.observed.identity.as_ref();
    let is_recovered = identity.is_some_and(|it| it.generation < ring.generation || !it.recovered.is_empty());
    let was_lost = view.last_status.data_loss().filter(|former| is_recovered && former.reason == RING_LOST);
    if let Some(former) = was_lost {
        return ConditionDraft::new(true, RING_LOST, former.message.as_str());
    }
    if ring.generation.0 > 1 && !is_recovered {
        let message =
            format!("the ring is at generation {}: all members of the previous generation were lost", ring.generation);
        return ConditionDraft::new(true, RING_LOST, message);
    }
    let unrecorded = shards::with_slots(ring).map(|(id, _)| id).filter(|id| loss::has_no_copy(view, ring, *id));
    let now = loss::lost_shards(ring).chain(unrecorded.filter(|_| view.lacks_quorum(ring)));
    let (undecided, now): (BTreeSet<ShardId>, _) = now.partition(|id| stale::may_remain(view, ring, *id));
    let empty_starts = |shard: &Shard| shard.losses.saturating_sub(shard.stale.resumes);
    let times = ring.shards.iter().map(|(id, shard)| (id, empty_starts(shard) + u32::from(now.contains(id))));
    let lost: Vec<String> = times
        .filter(|(_, times)| *times > 0)
        .map(|(id, times)| format!("shard {id} ({})", counted(times, "time")))
        .collect();
    let whole = (!lost.is_empty()).then(|| format!("all copies were lost: {}", lost.join(", ")));
    let reason = match &whole {
        Some(_) => "NoCopyLeft",
        None if undecided.is_empty() => "LastWritesLost",
        None => "NoCopyInSync",
    };
    let undecided =
        undecided.iter().map(|id| format!("shard {id} lost its last in-sync copy, and may have a stale one"));
    let partial = disks::lost_tails(view, ring).into_iter().chain(stale::resumes(view, ring));
    let losses: Vec<String> = whole.into_iter().chain(undecided).chain(partial).collect();
    match losses.is_empty() {
        true => ConditionDraft::new(false, "NothingLost", "no loss of acknowledged writes is known"),
        false => ConditionDraft::new(true, reason, losses.join("; ")),
    }
}

/// Whether a `DataLost` condition reports the same losses as this reason and message. Only the numbers in the messages
/// count, because another release of the operator may word them differently.
#[must_use]
pub fn is_same_loss(known: &Condition, reason: &str, message: &str) -> bool {
    fn numbers(text: &str) -> impl Iterator<Item = &str> {
        text.split(|c: char| !c.is_ascii_digit()).filter(|number| !number.is_empty())
    }
    known.reason == reason && numbers(&known.message).eq(numbers(message))
}

fn saturating_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}
