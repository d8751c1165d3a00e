//! The last accepted spec, from which the operator continues while the resource's own spec is refused.
//!
//! Each status records the spec that it was planned from. The caller of [`plan()`](crate::plan()) puts that spec in the
//! place of a refused one, so that nothing else has to know which of the two it reads.

use crate::crd::{CacheCluster, CacheClusterSpec, Maintenance, Memory, OnDelete, Storage};
use crate::plan::default_image;
use crate::spec::describe_problems;
use crate::{Observed, Spec};

/// Replaces the observed spec with the last accepted one if it is invalid, or if the caller gives a `refusal`. Without
/// an earlier spec, it changes nothing.
pub fn fall_back(observed: &mut Observed, refusal: Option<String>) {
    let problems = || Spec::of(&observed.cluster, default_image(observed)).err();
    let Some(refusal) = refusal.or_else(|| Some(describe_problems(&problems()?))) else { return };
    let Some(mut spec) = recorded(&observed.cluster).or_else(|| of_members(observed)) else { return };
    // A pause and `onDelete: Retain` only prevent harm, so they take effect whatever else the spec says.
    let own = &observed.cluster.spec;
    spec.maintenance.paused = own.maintenance.paused;
    spec.storage.on_delete.take_if(|_| own.storage.on_delete != Some(OnDelete::Delete));
    observed.cluster.spec = spec;
    observed.environment.spec_refusal = Some(refusal);
}

/// The spec that the status records.
#[must_use]
pub fn recorded(cluster: &CacheCluster) -> Option<CacheClusterSpec> {
    serde_json::from_str(&cluster.status.as_ref()?.accepted_spec).ok()
}

/// The resource's spec and the last accepted one, if both are valid and their members differ. The caller can then ask
/// the API server whether it would accept the new members.
#[must_use]
pub fn member_change(observed: &Observed) -> Option<[Spec; 2]> {
    let (cluster, image) = (&observed.cluster, default_image(observed));
    let spec = recorded(cluster).filter(|spec| *spec != cluster.spec)?;
    let former = Spec::of(&CacheCluster { metadata: cluster.metadata.clone(), spec, status: None }, image).ok()?;
    let new = Spec::of(cluster, image).ok()?;
    (new.template != former.template).then_some([new, former])
}

/// Reconstructs a spec if the status records none, because an older operator wrote it. What needs a rolling update
/// comes from the newest member. So does an invalid window. The rest stays as the resource has it, since a member's
/// recipe may be years old.
fn of_members(observed: &Observed) -> Option<CacheClusterSpec> {
    let mut recipes = observed.workloads.values().rev().filter_map(|workload| workload.set.as_ref()?.recipe.as_ref());
    recipes.find_map(|recipe| with_recipe(&observed.cluster, recipe))
}

fn with_recipe(cluster: &CacheCluster, recipe: &str) -> Option<CacheClusterSpec> {
    let CacheClusterSpec {
        image,
        image_pull_secrets,
        memory,
        resources,
        threads,
        storage,
        placement,
        pod,
        maintenance,
        memcached,
        sentinel,
        ..
    } = serde_json::from_str(recipe).ok()?;
    let own = cluster.spec.clone();
    let spec = CacheClusterSpec {
        image,
        image_pull_secrets,
        memory: Memory { compression: own.memory.compression, ..memory },
        resources,
        threads,
        storage: Storage { on_delete: own.storage.on_delete, ..storage },
        placement,
        pod,
        memcached,
        sentinel,
        ..own
    };
    let former_window = Maintenance { window: maintenance.window, ..spec.maintenance.clone() };
    [spec.clone(), CacheClusterSpec { maintenance: former_window, ..spec }].into_iter().find(|spec| {
        Spec::of(&CacheCluster { metadata: cluster.metadata.clone(), spec: spec.clone(), status: None }, "").is_ok()
    })
}
