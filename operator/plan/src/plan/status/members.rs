//! Builds `status.members`, including the timers that later plans read back.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use ringmaster_ring::{Member, MemberId, Ring};

use crate::crd::{MemberCondition, MemberReport, MemberRole};
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::members::replaced_by;
use crate::plan::facts::placement::{self, Separation};
use crate::plan::facts::reasons;
use crate::plan::facts::rounding::{rounded, whole_seconds};
use crate::plan::facts::view::{NO_RING, View};

pub(super) fn of_member(view: &View<'_>, draft: &Draft, ring: &Ring, id: MemberId, member: &Member) -> MemberReport {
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

pub(super) fn of_founder(view: &View<'_>, id: MemberId, shard: Option<ringmaster_ring::ShardId>) -> MemberReport {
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
