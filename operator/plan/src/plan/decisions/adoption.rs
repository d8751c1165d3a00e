//! Starts a cluster from the retained volumes of a deleted one (ADR 0037).
//!
//! The new cluster takes the old ring's identity. From then on it is a cluster whose pods have all been lost: its
//! members restart from their volumes. A cluster that takes the place of an earlier one does not start empty by accident.

use std::collections::BTreeSet;

use kube::ResourceExt;
use ringmaster_ring::OnDataLoss;

use super::draft::Draft;
use super::step::Step;
use crate::observed::Identity;
use crate::plan::facts::view::View;
use crate::plan::facts::volumes::{self, retained};
use crate::{counted, names};

pub(super) fn adopt(view: &View<'_>, draft: &mut Draft) {
    let members = view.observed.volumes.keys().copied();
    let pvcs = || members.clone().flat_map(|id| volumes::live_pvcs(view, id));
    let recovered: BTreeSet<_> = members.clone().filter(|id| volumes::live_pvcs(view, *id).next().is_some()).collect();
    let (Some(&first_serial), Some(generation)) = (recovered.first(), pvcs().map(|claim| claim.generation).max())
    else {
        let found = retained(view).unwrap_or_else(|| "no earlier cluster with this name left any".to_owned());
        let message = format!(
            "there are no volumes of the cluster {}: create the CacheCluster again, with the former name and another adoptVolumesOf, or without it; {found}",
            view.spec.ring_uid
        );
        return draft.block("VolumesMissing", message);
    };
    let shards = pvcs().filter_map(|claim| claim.shard).collect::<BTreeSet<_>>().len();
    if view.spec.volumes().is_none() || shards > usize::from(view.spec.shards) {
        let message = format!("adopting these volumes needs storage.type: Volume and shards: {shards}");
        return draft.block("InvalidSpec", message);
    }
    let store_size = pvcs().last().and_then(|newest| newest.store_size);
    if let Some(size) = store_size.filter(|_| view.spec.store_size() < store_size) {
        let message = format!(
            "these volumes may hold {size} for each shard that must not be evicted: adopting them needs a memory.policy other than allkeys-…, and that much memory.max and storage.tier.size together. You can change both afterwards"
        );
        return draft.block("InvalidSpec", message);
    }
    draft.activities.push("adopting the retained volumes".to_owned());
    let why = format!("Adopting the volumes of {}.", counted(recovered.len(), "member"));
    let image = view.observed.defaults.image.clone();
    let identity = Identity { uuid: view.spec.uuid, generation, first_serial, image, recovered };
    draft.step(Step::CreateIdentity(identity), why);
}

/// Blocks a new cluster with volumes that would start empty in the place of an earlier one, unless its spec accepts
/// that. Its clients would find their data gone, and their new writes would conflict with it. Returns whether it blocked.
pub(super) fn refuse_empty_start(view: &View<'_>, draft: &mut Draft) -> bool {
    let cluster = &view.observed.cluster;
    let has_origin = cluster.spec.restore_from.is_some() || cluster.spec.follow.is_some();
    if has_origin || view.spec.volumes().is_none() || view.spec.on_data_loss == OnDataLoss::StartEmpty {
        return false;
    }
    let label = names::LABEL_VELERO_RESTORE;
    let message = match retained(view) {
        Some(found) => format!("{found}. To start empty instead, delete those PVCs"),
        None if cluster.labels().contains_key(label) => format!(
            "Velero restored this resource without its data: create it again with restoreFrom. To start empty instead, remove its label {label}"
        ),
        None => return false,
    };
    draft.block("WouldStartEmpty", message);
    true
}
