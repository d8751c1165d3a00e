//! Chooses the placement rules and the size that every new member starts from.

use ringmaster_ring::{Generation, MemberId, ShardId};

use super::memory;
use super::step::NewMember;
use crate::plan::facts::placement;
use crate::plan::facts::view::View;

pub(super) fn new_member(
    view: &View<'_>,
    generation: Generation,
    member: MemberId,
    shard: Option<ShardId>,
) -> NewMember {
    NewMember {
        own_node_required: shard.is_some() && view.has_nodes_to_spare(),
        may_share_node: view.observed.nodes.values().any(|node| node.is_karpenter()),
        on_openshift: view.observed.nodes.values().any(|node| node.is_openshift()),
        hard_avoid: placement::to_avoid(view),
        ordinary_taints: placement::ordinary_taints(view),
        data: memory::required_data_size(view, shard),
        ..NewMember::anywhere(member, shard, generation)
    }
}
