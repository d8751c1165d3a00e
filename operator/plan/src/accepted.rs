//! The last accepted spec, from which the operator continues while the resource's own spec is refused, or while a
//! default would harm the running cluster.
//!
//! Each status records the spec that it was planned from. The caller of [`plan()`](crate::plan()) puts that spec in the
//! place of a refused one, so that nothing else has to know which of the two it reads.

use crate::buckets::needs_no_password;
use crate::connection::mounted_password;
use crate::crd::{CacheCluster, CacheClusterSpec, Maintenance, Memory, OnDelete, Storage, StorageType};
use crate::observed::Workload;
use crate::plan::{default_image, of_resource};
use crate::spec::describe_problems;
use crate::{Blocker, Observed, Spec};

/// The reason reported while a cluster without a password waits for an explicit `auth.generatePassword`.
pub(crate) const PASSWORD_UNDECIDED: &str = "PasswordUndecided";
/// The reason reported while a cache with volumes waits for an explicit `storage.type`.
pub(crate) const STORAGE_UNDECIDED: &str = "StorageUndecided";

/// Keeps what a running cluster has where a default would lock out its clients or delete its volumes. Such a change
/// waits until the spec asks for it by name. The rest of the spec applies.
pub fn hold_back(observed: &mut Observed) {
    let former = recorded(&observed.cluster);
    let is_open = is_open(observed, former.as_ref());
    let has_volumes = former.as_ref().is_none_or(|former| former.storage_type() == StorageType::Volume)
        && observed.volumes.values().flatten().any(|pvc| pvc.capacity.is_some());
    let spec = &mut observed.cluster.spec;
    let mut report = |reason: &str, message: &str| {
        observed.environment.held_back.push(Blocker { reason: reason.to_owned(), message: message.to_owned() });
    };
    if is_open && spec.auth.generate_password.is_none() && spec.generates_password() {
        spec.auth.generate_password = Some(false);
        // Other users need a definition of `default`, and dropping its former one could widen its rights.
        match former.as_ref().filter(|former| former.admits_anyone()).and_then(|former| former.auth.listed_default()) {
            Some(default) => spec.auth.users.push(default.clone()),
            None => spec.auth.users.clear(),
        }
        report(
            PASSWORD_UNDECIDED,
            "the cluster still admits clients without a password, because the default password would lock them out. Set auth.generatePassword to false to keep it open, or to true once the clients send a password. Any new auth.users wait for that choice",
        );
    }
    if has_volumes && spec.storage.r#type.is_none() && spec.storage_type() != StorageType::Volume {
        spec.storage.r#type = Some(StorageType::Volume);
        report(
            STORAGE_UNDECIDED,
            "the cluster keeps its volumes, although its memory.policy has none by default. Set storage.type to Volume to keep them, or to Memory to delete them",
        );
    }
}

/// Whether the oldest member admits clients without a password. The `former` spec only fills in what cannot be observed,
/// because it may record an edit that was reverted before the members had it.
fn is_open(observed: &Observed, former: Option<&CacheClusterSpec>) -> bool {
    let was_open = former.map(CacheClusterSpec::admits_anyone);
    let has_recipe = |workload: &&Workload| workload.set.as_ref().is_some_and(|set| set.recipe.is_some());
    let oldest = observed.workloads.values().find(has_recipe);
    match (observed.ring.as_ref().map(|ring| of_resource(ring, "default")), oldest) {
        (Some(Some(default)), _) => needs_no_password(&default.rules.0),
        (Some(None), Some(oldest)) => mounted_password(oldest).is_none(),
        (None, Some(oldest)) => mounted_password(oldest).is_none() && was_open != Some(false),
        (_, None) => was_open.unwrap_or(!observed.workloads.is_empty()),
    }
}

/// Replaces the observed spec with the last accepted one if it is invalid, or if the caller gives a `refusal`. Without
/// an earlier spec, it changes nothing.
pub fn fall_back(observed: &mut Observed, refusal: Option<String>) {
    let problems = || Spec::of(&observed.cluster, default_image(observed)).err();
    let Some(refusal) = refusal.or_else(|| Some(describe_problems(&problems()?))) else { return };
    let Some(mut spec) = recorded(&observed.cluster).or_else(|| of_members(observed)) else { return };
    // A pause, `onDelete: Retain` and the removal of a user only prevent harm, so they take effect whatever else the
    // spec says.
    let own = &observed.cluster.spec;
    spec.maintenance.paused = own.maintenance.paused;
    spec.storage.on_delete.take_if(|_| own.storage.on_delete != Some(OnDelete::Delete));
    remove_users(&mut spec, |name| own.auth.users.iter().any(|user| user.name == name));
    observed.cluster.spec = spec;
    observed.environment.spec_refusal = Some(refusal);
}

/// Removes the users that a refused spec no longer lists. `default` stays, because without its entry the accepted spec
/// would require no password.
pub fn remove_users(accepted: &mut CacheClusterSpec, is_listed: impl Fn(&str) -> bool) {
    accepted.auth.users.retain(|user| user.name == "default" || is_listed(&user.name));
}

/// The spec that the status records.
#[must_use]
pub fn recorded(cluster: &CacheCluster) -> Option<CacheClusterSpec> {
    CacheClusterSpec::from_record(&cluster.status.as_ref()?.accepted_spec)
}

/// The resource's spec and the last accepted one, if both are valid and their members differ. The caller can then ask
/// the API server whether it would accept the new members.
#[must_use]
pub fn member_change(observed: &Observed) -> Option<[Spec; 2]> {
    let cluster = &observed.cluster;
    let image = default_image(observed);
    let spec = recorded(cluster).filter(|spec| *spec != cluster.spec.spelled_out())?;
    let former = Spec::of(&CacheCluster { metadata: cluster.metadata.clone(), spec, status: None }, image).ok()?;
    let new = Spec::of(cluster, image).ok()?;
    (new.template != former.template).then_some([new, former])
}

/// Reconstructs a spec if the status records none, for example because it was lost. What needs a rolling update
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
    } = CacheClusterSpec::from_record(recipe)?;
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
