//! Evaluates how well the copies of a shard and the ring's voters are spread over nodes and zones, and whether another
//! node would be better.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ringmaster_ring::{Member, MemberId, Ring, VoterId};

use super::members::replaced_by;
use super::view::View;
use crate::crd::OnCordon;
use crate::observed::{Node, Taint};

/// How often the operator retries to find a better node. Only the scheduler knows whether a node has room, and the only
/// way to ask it is to create a spare.
pub(super) const PLACEMENT_INTERVAL_S: i64 = 600;

/// How well a copy is separated from the other copies, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Separation {
    SharesNode,
    /// The nodes have the same value of the `placement.spread` label.
    SharesZone,
    Apart,
}

/// How well a copy is separated from `others`. `None` before it is scheduled.
fn separation(view: &View<'_>, id: MemberId, others: &[MemberId]) -> Option<Separation> {
    let name = view.node_name(id)?;
    Some(separation_on(view, name, view.node(id), others))
}

fn separation_on(view: &View<'_>, name: &str, node: Option<&Node>, others: &[MemberId]) -> Separation {
    let zone_of = |node: Option<&Node>| node.map(|node| node.zone(&view.spec.placement).to_owned());
    let zone = zone_of(node);
    if others.iter().any(|other| view.node_name(*other) == Some(name)) {
        Separation::SharesNode
    } else if zone.is_some() && others.iter().any(|other| zone_of(view.node(*other)) == zone) {
        Separation::SharesZone
    } else {
        Separation::Apart
    }
}

/// How well a copy is separated from the older copies of its shard. Of two copies that are too close, the younger one
/// moves.
pub(crate) fn separation_from_older(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member) -> Option<Separation> {
    let older: Vec<MemberId> =
        view.regular_members(ring, Some(member.shard?)).map(|(other, _)| other).filter(|other| *other < id).collect();
    separation(view, id, &older)
}

/// Whether a better node exists that admits the member. Only the scheduler knows whether that node has room.
pub(crate) fn is_misplaced(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member) -> bool {
    is_too_close(view, ring, id, member) || must_spread_votes(view, ring, id)
}

fn is_too_close(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member) -> bool {
    let (Some(shard), Some(present)) = (member.shard, separation_from_older(view, ring, id, member)) else {
        return false;
    };
    // Ignore the member's own spare, which may already be on the better node for this very purpose.
    let is_own_spare = |other: &Member| other.replaces.as_ref().is_some_and(|replaces| replaces.member == id);
    // Retired members count until they are gone, because their anti-affinity may repel another copy.
    let others = ring.members.iter().filter(|(other, m)| m.shard == Some(shard) && **other != id && !is_own_spare(m));
    let others: Vec<MemberId> = others.map(|(other, _)| *other).collect();
    let mut nodes = view.observed.nodes.iter().filter(|(name, node)| node.admits(name, &view.spec.placement));
    present != Separation::Apart && nodes.any(|(name, node)| separation_on(view, name, Some(node), &others) > present)
}

/// Whether this member should move to an empty node, because losing its current node would cost the ring its majority.
/// That happens when each of three nodes is drained in turn: the last one comes back empty.
pub(crate) fn must_spread_votes(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let Some(node) = view.node_name(id).filter(|node| holds_majority(view, ring, node)) else { return false };
    let candidates = ring.members.iter().filter(|(other, member)| {
        member.is_active()
            && replaced_by(ring, member).is_none()
            && view.node_name(**other) == Some(node)
            && could_move(view, ring, **other)
    });
    // Prefer a member that is already being replaced, and otherwise the one that is cheapest to move.
    let next = candidates.min_by_key(|(other, member)| {
        (ring.spare_of(**other).is_none(), ring.is_primary(**other), member.shard.is_some(), Reverse(**other))
    });
    next.is_some_and(|(next, _)| *next == id)
}

/// Whether the ring would lose its majority without the voters on this node. A spare's vote is counted on the node of
/// the member that it replaces, because the vote moves before that member is removed.
pub(super) fn holds_majority(view: &View<'_>, ring: &Ring, node: &str) -> bool {
    let is_there = |voter: &&VoterId| {
        let found = ring.member_of_voter(**voter);
        found.is_some_and(|(id, member)| view.node_name(replaced_by(ring, member).unwrap_or(id)) == Some(node))
    };
    let all = ring.voters.len();
    all >= 3 && ring.voters.iter().filter(is_there).count() * 2 >= all
}

/// The members that this one should not share a node with: the other copies of its shard or, for a witness, every other
/// member. Its own spare is excluded.
fn kept_apart_from(ring: &Ring, id: MemberId) -> Vec<MemberId> {
    let shard = ring.members.get(&id).and_then(|member| member.shard);
    let others = ring.members.iter().filter(|(other, member)| {
        member.is_active()
            && **other != id
            && replaced_by(ring, member) != Some(id)
            && (shard.is_none() || member.shard == shard)
    });
    others.map(|(other, _)| *other).collect()
}

/// Whether another copy of the shard was recently created without requiring its own node, because no other node had
/// room.
pub(crate) fn lacked_room_recently(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let has_data = ring.members.get(&id).is_some_and(|member| member.shard.is_some());
    has_data
        && kept_apart_from(ring, id)
            .into_iter()
            .filter_map(|other| view.stateful_set(other))
            .any(|set| !set.own_node_required && view.seconds_since(set.created_at) < PLACEMENT_INTERVAL_S)
}

/// The nodes of the members that this one should be apart from.
pub(crate) fn nodes_of_others(view: &View<'_>, ring: &Ring, id: MemberId) -> Vec<String> {
    let nodes: BTreeSet<&str> =
        kept_apart_from(ring, id).into_iter().filter_map(|other| view.node_name(other)).collect();
    nodes.into_iter().map(str::to_owned).collect()
}

/// Whether an empty node would be as good for this member, or better.
fn could_move(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let others = kept_apart_from(ring, id);
    let present = separation(view, id, &others);
    view.observed.nodes.iter().any(|(name, node)| {
        node.admits(name, &view.spec.placement)
            && is_free(view, ring, name, id)
            && Some(separation_on(view, name, Some(node), &others)) >= present
    })
}

/// The nodes that members must leave, but whose taints new members would tolerate. A spare there would be replaced
/// again immediately, in an endless loop.
pub(crate) fn to_avoid(view: &View<'_>) -> Vec<String> {
    let leaving = view.observed.nodes.iter().filter(|(name, node)| {
        view.spec.on_cordon == OnCordon::Replace
            && node.leave_reason().is_some()
            && node.is_schedulable(name, &view.spec.placement)
    });
    leaving.map(|(name, node)| node.hostname(name).to_owned()).collect()
}

/// The keys of the taints that mark a node as neither leaving nor unhealthy. Empty unless there is a node [`to_avoid`].
pub(crate) fn ordinary_taints(view: &View<'_>) -> Vec<String> {
    if to_avoid(view).is_empty() {
        return Vec::new();
    }
    let is_ordinary = |taint: &&Taint| {
        let tainted = Node { taints: vec![(*taint).clone()], ..Node::default() };
        tainted.leave_reason().is_none() && !taint.key.starts_with("node.kubernetes.io/")
    };
    let taints = view.observed.nodes.values().flat_map(|node| &node.taints).filter(is_ordinary);
    Vec::from_iter(taints.map(|taint| taint.key.clone()).collect::<BTreeSet<_>>())
}

/// Whether a node has no member, or only the spare of this one.
fn is_free(view: &View<'_>, ring: &Ring, node: &str, id: MemberId) -> bool {
    let is_its_spare = |other: &MemberId| ring.members.get(other).and_then(|m| replaced_by(ring, m)) == Some(id);
    view.observed.workloads.keys().all(|other| view.node_name(*other) != Some(node) || is_its_spare(other))
}

/// Whether a spare is better placed than the member that it replaces. `None` before the spare is scheduled.
pub(crate) fn is_improved(view: &View<'_>, ring: &Ring, id: MemberId, spare_id: MemberId) -> Option<bool> {
    let others = kept_apart_from(ring, id);
    let of_spare = separation(view, spare_id, &others)?;
    let relieves =
        || must_spread_votes(view, ring, id) && view.node_name(spare_id).is_some_and(|n| is_free(view, ring, n, id));
    Some(match separation(view, id, &others) {
        Some(present) if of_spare == present => relieves(),
        present => Some(of_spare) > present,
    })
}

/// The preferred zone for the spare of a member that is its shard's only copy in its zone. The spare should stay in
/// that zone, because in most clusters every other zone already has a copy. If no other node there admits it, a zone
/// without a copy is next best. Anywhere else the spare would be misplaced and replaced again.
pub(crate) fn zone_for_spare(view: &View<'_>, ring: &Ring, id: MemberId) -> Option<String> {
    ring.members.get(&id)?.shard?;
    let others = kept_apart_from(ring, id);
    let is_apart = separation(view, id, &others) == Some(Separation::Apart) && !must_spread_votes(view, ring, id);
    let own = view.node(id)?.zone(&view.spec.placement);
    let free = view.observed.nodes.iter().filter(|(name, node)| {
        node.admits(name, &view.spec.placement)
            && !node.zone(&view.spec.placement).is_empty()
            && ![view.node_name(id), view.last_status.spare_lost_on(id)].contains(&Some(name.as_str()))
            && separation_on(view, name, Some(node), &others) == Separation::Apart
    });
    let members_on = |node: &str| ring.members.keys().filter(|id| view.node_name(**id) == Some(node)).count();
    let zones = free.map(|(name, node)| (node.zone(&view.spec.placement), members_on(name)));
    // A sole copy has no zone to avoid: the scheduler finds a node with room for it.
    let best = zones.min_by_key(|(zone, members)| (*zone != own, *members)).filter(|_| !others.is_empty());
    let zone = best.map_or(own, |(zone, _)| zone);
    (is_apart && !zone.is_empty()).then(|| zone.to_owned())
}
