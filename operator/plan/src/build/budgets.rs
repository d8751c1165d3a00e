//! One disruption budget for each shard, which keeps `kubectl drain` from taking a copy away before its spare is in
//! sync. The ring refuses the same once more.

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use ringmaster_ring::{Ring, ShardId};
use serde_json::{Value, json};

use super::owned;
use crate::crd::OnCordon;
use crate::plan::Guards;
use crate::{Spec, names};

/// Members leave a cordoned node by themselves, so no eviction is admitted before they have. With `onCordon: Ignore`
/// they stay, and the eviction is what has them replaced: it is admitted for one member at a time, which serves until
/// its spare has taken over.
#[must_use]
pub fn budgets(spec: &Spec, guards: &Guards) -> Vec<PodDisruptionBudget> {
    let evicted = match spec.on_cordon {
        OnCordon::Replace => 0,
        OnCordon::Ignore => 1,
    };
    let shards = guards.shards.iter().map(|shard| budget(spec, Some(*shard), guards.copies.saturating_sub(evicted)));
    let empty = guards.empty_shards.iter().map(|shard| budget(spec, Some(*shard), 0));
    let witness = guards.witness.then(|| budget(spec, None, 1 - evicted));
    shards.chain(empty).chain(witness).collect()
}

/// A merge patch with which a present budget admits no eviction of a ready member. None if it admits none already.
#[must_use]
pub fn closed_budget(budget: &PodDisruptionBudget, ring: &Ring) -> Option<Value> {
    let budget = budget.spec.as_ref()?;
    let ready = match budget.selector.as_ref()?.match_labels.as_ref()?.get(names::LABEL_SHARD)?.parse() {
        Ok(shard) => ring.shards.contains_key(&shard).then_some(ring.settings.copies)?,
        Err(_) => 1,
    };
    let is_closed = matches!(budget.min_available, Some(IntOrString::Int(present)) if present >= ready.into());
    (!is_closed).then(|| json!({"spec": {"minAvailable": ready, "maxUnavailable": null}}))
}

fn budget(spec: &Spec, shard: Option<ShardId>, ready: u16) -> PodDisruptionBudget {
    let mut selector = names::selector(&spec.uid);
    selector.insert(names::LABEL_SHARD.to_owned(), names::shard_label(shard));
    PodDisruptionBudget {
        metadata: owned(spec, names::disruption_budget(&spec.name, shard)),
        spec: Some(PodDisruptionBudgetSpec {
            // A number and no percentage: Kubernetes would take a percentage of one pod, since each StatefulSet wants
            // one.
            min_available: Some(IntOrString::Int(i32::from(ready))),
            selector: Some(LabelSelector { match_labels: Some(selector), ..LabelSelector::default() }),
            // Spares and retired members are not ready. They may be evicted unless the shard is short of copies.
            // Kubernetes never takes a budget of 0 for healthy, and would keep what is not ready for ever.
            unhealthy_pod_eviction_policy: Some(if ready == 0 { "AlwaysAllow" } else { "IfHealthyBudget" }.to_owned()),
            ..PodDisruptionBudgetSpec::default()
        }),
        ..PodDisruptionBudget::default()
    }
}
