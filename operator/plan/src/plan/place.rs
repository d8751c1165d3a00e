//! How near the copies of a shard are to each other, and the voters of the ring to each other; and whether another node
//! would be better.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ringmaster_ring::{Member, MemberId, Ring, VoterId};

use super::reasons;
use super::view::{View, replaced_by};
use crate::crd::OnCordon;
use crate::observed::{Node, Taint};

/// How near a copy is to others, from the worst to the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    SharesNode,
    /// The same zone: their nodes have the same value of the label by which copies are spread.
    SharesZone,
    Apart,
}

/// How near a copy is to these others; none before it has a node.
pub(super) fn standing(view: &View<'_>, id: MemberId, others: &[MemberId]) -> Option<Standing> {
    let name = view.node_name(id)?;
    Some(standing_on(view, name, view.node(id), others))
}

fn standing_on(view: &View<'_>, name: &str, node: Option<&Node>, others: &[MemberId]) -> Standing {
    let zone_of = |node: Option<&Node>| node.map(|node| node.zone(&view.spec.placement).to_owned());
    let zone = zone_of(node);
    if others.iter().any(|other| view.node_name(*other) == Some(name)) {
        Standing::SharesNode
    } else if zone.is_some() && others.iter().any(|other| zone_of(view.node(*other)) == zone) {
        Standing::SharesZone
    } else {
        Standing::Apart
    }
}

/// How near a copy is to the older ones of its shard. Of two that are too near, the younger one moves.
pub(super) fn among_older(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member) -> Option<Standing> {
    let older: Vec<MemberId> =
        view.seats(ring, Some(member.shard?)).map(|(other, _)| other).filter(|other| *other < id).collect();
    standing(view, id, &older)
}

/// Whether another node would be better and may take the member. Only the scheduler knows whether that node has room.
pub(super) fn is_misplaced(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member) -> bool {
    stands_too_near(view, ring, id, member) || crowds_votes(view, ring, id)
}

fn stands_too_near(view: &View<'_>, ring: &Ring, id: MemberId, member: &Member) -> bool {
    let (Some(shard), Some(present)) = (member.shard, among_older(view, ring, id, member)) else { return false };
    // Its own spare is on the better node by now, and is there for that.
    let is_own_spare = |other: &Member| other.replaces.as_ref().is_some_and(|replaces| replaces.member == id);
    // Retired members count until they have gone, since their nodes may refuse another copy.
    let others = ring.members.iter().filter(|(other, m)| m.shard == Some(shard) && **other != id && !is_own_spare(m));
    let others: Vec<MemberId> = others.map(|(other, _)| *other).collect();
    let mut nodes = view.observed.nodes.iter().filter(|(name, node)| node.admits(name, &view.spec.placement));
    present != Standing::Apart && nodes.any(|(name, node)| standing_on(view, name, Some(node), &others) > present)
}

/// Whether the ring would lose its majority with the node of this member, another node has no member, and this is the
/// member to move there. That happens when each of three nodes is drained in turn: the last one comes back empty.
pub(super) fn crowds_votes(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let Some(node) = view.node_name(id).filter(|node| holds_majority(view, ring, node)) else { return false };
    let seats = ring.members.iter().filter(|(other, member)| {
        member.is_active()
            && replaced_by(ring, member).is_none()
            && view.node_name(**other) == Some(node)
            && could_move(view, ring, **other)
    });
    // A member that is being replaced already stays the one to move. Otherwise it is the one whose move costs least.
    let next = seats.min_by_key(|(other, member)| {
        (ring.spare_of(**other).is_none(), ring.is_primary(**other), member.shard.is_some(), Reverse(**other))
    });
    next.is_some_and(|(next, _)| *next == id)
}

/// Whether the ring has no majority without the voters on this node. The vote of a spare counts where its member is,
/// because the vote moves before the member goes.
fn holds_majority(view: &View<'_>, ring: &Ring, node: &str) -> bool {
    let stands_there = |voter: &&VoterId| {
        let found = ring.member_of_voter(**voter);
        found.is_some_and(|(id, member)| view.node_name(replaced_by(ring, member).unwrap_or(id)) == Some(node))
    };
    let all = ring.voters.len();
    all >= 3 && ring.voters.iter().filter(stands_there).count() * 2 >= all
}

/// The members that this one should be apart from: the other copies of its shard or, for a witness, every other member;
/// its own spare is none of them.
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

/// Whether another copy of its shard was made lately without a claim to a node of its own, because no other node had
/// room.
pub(super) fn lacked_room_lately(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let has_data = ring.members.get(&id).is_some_and(|member| member.shard.is_some());
    has_data
        && kept_apart_from(ring, id)
            .into_iter()
            .filter_map(|other| view.set(other))
            .any(|set| !set.own_node_required && view.seconds_since(set.created_at) < reasons::PLACE_SOUGHT_EVERY_S)
}

/// The nodes of the members that this one should be apart from.
pub(super) fn nodes_of_others(view: &View<'_>, ring: &Ring, id: MemberId) -> Vec<String> {
    let nodes: BTreeSet<&str> =
        kept_apart_from(ring, id).into_iter().filter_map(|other| view.node_name(other)).collect();
    nodes.into_iter().map(str::to_owned).collect()
}

/// Whether an empty node would be as good for this member, or better.
fn could_move(view: &View<'_>, ring: &Ring, id: MemberId) -> bool {
    let others = kept_apart_from(ring, id);
    let present = standing(view, id, &others);
    view.observed.nodes.iter().any(|(name, node)| {
        node.admits(name, &view.spec.placement)
            && is_free(view, ring, name, id)
            && Some(standing_on(view, name, Some(node), &others)) >= present
    })
}

/// The nodes that members are to leave, and that would take new ones all the same because of their tolerations. A spare
/// there would be replaced again at once, and for ever.
pub(super) fn to_avoid(view: &View<'_>) -> Vec<String> {
    let leaving = view.observed.nodes.iter().filter(|(name, node)| {
        view.spec.on_cordon == OnCordon::Replace
            && node.leaving().is_some()
            && node.would_take(name, &view.spec.placement)
    });
    leaving.map(|(name, node)| node.hostname(name).to_owned()).collect()
}

/// The keys of the taints that say neither that a node is leaving nor that it is unwell. Empty unless there is a node
/// [`to_avoid`].
pub(super) fn ordinary_taints(view: &View<'_>) -> Vec<String> {
    if to_avoid(view).is_empty() {
        return Vec::new();
    }
    let is_ordinary = |taint: &&Taint| {
        let tainted = Node { taints: vec![(*taint).clone()], ..Node::default() };
        tainted.leaving().is_none() && !taint.key.starts_with("node.kubernetes.io/")
    };
    let taints = view.observed.nodes.values().flat_map(|node| &node.taints).filter(is_ordinary);
    Vec::from_iter(taints.map(|taint| taint.key.clone()).collect::<BTreeSet<_>>())
}

/// Whether a node has no member, or only the spare of this one.
fn is_free(view: &View<'_>, ring: &Ring, node: &str, id: MemberId) -> bool {
    let is_its_spare = |other: &MemberId| ring.members.get(other).and_then(|m| replaced_by(ring, m)) == Some(id);
    view.observed.workloads.keys().all(|other| view.node_name(*other) != Some(node) || is_its_spare(other))
}

/// Whether the place of a spare is better than that of its member; none before the spare has a node.
pub(super) fn is_improved(view: &View<'_>, ring: &Ring, id: MemberId, spare_id: MemberId) -> Option<bool> {
    let others = kept_apart_from(ring, id);
    let standing_of_spare = standing(view, spare_id, &others)?;
    let relieves =
        || crowds_votes(view, ring, id) && view.node_name(spare_id).is_some_and(|n| is_free(view, ring, n, id));
    Some(match standing(view, id, &others) {
        Some(present) if standing_of_spare == present => relieves(),
        present => Some(standing_of_spare) > present,
    })
}

/// The zone for the spare of a member that has its zone for itself. It should stay there, since the other zones have a copy each in
/// most clusters. Where no other node there takes it, a zone without a copy comes next: anywhere else it would be replaced at once.
pub(super) fn zone_for_spare(view: &View<'_>, ring: &Ring, id: MemberId) -> Option<String> {
    ring.members.get(&id)?.shard?;
    let others = kept_apart_from(ring, id);
    let stands_apart = standing(view, id, &others) == Some(Standing::Apart) && !crowds_votes(view, ring, id);
    let own = view.node(id)?.zone(&view.spec.placement);
    let free = view.observed.nodes.iter().filter(|(name, node)| {
        node.admits(name, &view.spec.placement)
            && !node.zone(&view.spec.placement).is_empty()
            && ![view.node_name(id), view.remembered.spare_lost_on(id)].contains(&Some(name.as_str()))
            && standing_on(view, name, Some(node), &others) == Standing::Apart
    });
    let members_on = |node: &str| ring.members.keys().filter(|id| view.node_name(**id) == Some(node)).count();
    let zones = free.map(|(name, node)| (node.zone(&view.spec.placement), members_on(name)));
    // A sole copy has no zone to avoid: the scheduler finds a node with room for it.
    let best = zones.min_by_key(|(zone, members)| (*zone != own, *members)).filter(|_| !others.is_empty());
    let zone = best.map_or(own, |(zone, _)| zone);
    (stands_apart && !zone.is_empty()).then(|| zone.to_owned())
}
