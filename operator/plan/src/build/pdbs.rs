//! Builds one PodDisruptionBudget for each shard, which keeps `kubectl drain` from evicting a copy before its spare is
//! in sync. The ring enforces the same rule independently.

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use ringmaster_ring::{Ring, ShardId};
use serde_json::{Value, json};

use super::owned;
use crate::crd::OnCordon;
use crate::plan::PdbTargets;
use crate::{Spec, names};

/// By default members leave a cordoned node on their own, so the PDBs allow no eviction until they have left. With
/// `onCordon: Ignore` they stay, and the eviction itself triggers the replacement. The PDBs then allow one eviction at
/// a time, and the evicted member serves until its spare has taken over.
#[must_use]
pub fn pdbs(spec: &Spec, targets: &PdbTargets) -> Vec<PodDisruptionBudget> {
    let evicted = match spec.on_cordon {
        OnCordon::Replace => 0,
        OnCordon::Ignore => 1,
    };
    let shards = targets.shards.iter().map(|shard| pdb(spec, Some(*shard), targets.copies.saturating_sub(evicted)));
    let empty = targets.empty_shards.iter().map(|shard| pdb(spec, Some(*shard), 0));
    let witness = targets.witness.then(|| pdb(spec, None, 1 - evicted));
    shards.chain(empty).chain(witness).collect()
}

/// A merge patch that makes an existing PDB forbid the eviction of any ready member. `None` if it already does.
#[must_use]
pub fn block_evictions_patch(pdb: &PodDisruptionBudget, ring: &Ring) -> Option<Value> {
    let pdb = pdb.spec.as_ref()?;
    let ready = match pdb.selector.as_ref()?.match_labels.as_ref()?.get(names::LABEL_SHARD)?.parse() {
        Ok(shard) => ring.shards.contains_key(&shard).then_some(ring.settings.copies)?,
        Err(_) => 1,
    };
    let is_closed = matches!(pdb.min_available, Some(IntOrString::Int(present)) if present >= ready.into());
    (!is_closed).then(|| json!({"spec": {"minAvailable": ready, "maxUnavailable": null}}))
}

fn pdb(spec: &Spec, shard: Option<ShardId>, ready: u16) -> PodDisruptionBudget {
    let mut selector = names::selector(&spec.uid);
    selector.insert(names::LABEL_SHARD.to_owned(), names::shard_label(shard));
    PodDisruptionBudget {
        metadata: owned(spec, names::disruption_budget(&spec.name, shard)),
        spec: Some(PodDisruptionBudgetSpec {
            // An absolute number: Kubernetes would apply a percentage to a single pod, because each StatefulSet has one
            // replica.
            min_available: Some(IntOrString::Int(i32::from(ready))),
            selector: Some(LabelSelector { match_labels: Some(selector), ..LabelSelector::default() }),
            // Spares and retired members are not ready. They may be evicted unless the shard is short of copies.
            // Kubernetes never considers a PDB with `minAvailable: 0` healthy, so `IfHealthyBudget` would block the
            // eviction of unready pods forever.
            unhealthy_pod_eviction_policy: Some(if ready == 0 { "AlwaysAllow" } else { "IfHealthyBudget" }.to_owned()),
            ..PodDisruptionBudgetSpec::default()
        }),
        ..PodDisruptionBudget::default()
    }
}
