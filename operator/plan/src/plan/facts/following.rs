//! Whether a cluster still forwards to its source, and the spec that its members need while it does.

use ringmaster_ring::Ring;

use crate::crd::CacheClusterSpec;
use crate::{Observed, Spec};

/// Whether the ring sends requests to a source, or may do so again.
pub(crate) fn is_forwarding(ring: &Ring) -> bool {
    ring.settings.stage().is_some_and(|stage| !stage.is_serving())
}

/// Members keep the source's Secret for as long as they forward, even if `follow` was removed too early.
pub(crate) fn effective_spec(observed: &Observed, spec: Spec) -> Spec {
    if observed.cluster.spec.follow.is_some() || !observed.ring.as_ref().is_some_and(is_forwarding) {
        return spec;
    }
    let mut recipes = observed.workloads.values().rev().filter_map(|workload| workload.set.as_ref()?.recipe.as_ref());
    match recipes.find_map(|recipe| serde_json::from_str::<CacheClusterSpec>(recipe).ok()?.follow) {
        Some(follow) => spec.with_follow(follow),
        None => spec,
    }
}
