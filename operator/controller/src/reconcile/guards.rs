//! Reconciles Services, PDBs and NetworkPolicies with their rendered form, and deletes those that are no longer wanted.
//! Objects are compared first, so a settled cluster causes no write requests. An object with the same name but another
//! owner is left alone.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use kube::api::{Api, DeleteParams, Patch, PatchParams, Preconditions};
use kube::{Client, Resource, ResourceExt};
use ringmaster_plan::names;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::refusals::Refusals;
use super::{ClusterError, with_timeout};

/// Applies the `wanted` objects that differ from the `present` ones. Returns the kind and name of each changed object.
pub(super) async fn reconcile<K>(
    client: &Client,
    owner_uid: &str,
    wanted: &[K],
    present: &[K],
    refusals: &mut Refusals,
) -> Vec<String>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + Serialize + DeserializeOwned,
{
    let mut changed = Vec::new();
    for object in wanted {
        let named = || format!("{} {}", K::kind(&()), object.name_any());
        match reconcile_one(client, owner_uid, object, present).await {
            Ok(has_changed) => changed.extend(has_changed.then(named)),
            Err(error) => refusals.record(&format!("Applying {}.", named()), error),
        }
    }
    changed
}

pub(super) async fn reconcile_one<K>(
    client: &Client,
    owner_uid: &str,
    wanted: &K,
    listed: &[K],
) -> Result<bool, ClusterError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + Serialize + DeserializeOwned,
{
    let name = wanted.name_any();
    let api: Api<K> = Api::namespaced(client.clone(), &wanted.namespace().unwrap_or_default());
    // The list contains only objects with our labels, but an object without them may have this name.
    let present = match listed.iter().find(|present| present.name_any() == name) {
        Some(present) => Some(present.clone()),
        None => with_timeout("get", api.get_opt(&name)).await?,
    };
    let params = match &present {
        Some(present) if !belongs_to(present, owner_uid) => return Err(ClusterError::name_taken(present, wanted)),
        Some(present) if covers(present, wanted) => return Ok(false),
        Some(_) => PatchParams::apply(names::MANAGER).force(),
        // Not forced, since someone else may be creating an object with this name right now.
        None => PatchParams::apply(names::MANAGER),
    };
    let after = match (with_timeout("apply", api.patch(&name, &params, &Patch::Apply(wanted))).await, &present) {
        // Someone has set a field that conflicts with one of ours, such as a PDB's `maxUnavailable`.
        (Err(ClusterError::Api(kube::Error::Api(status))), Some(present)) if status.code == 422 => {
            let [present, wanted] = [present, wanted].map(|object| json!({"spec": json!(object).get("spec")}));
            let patch = Patch::Merge(replacement_patch(&present, &wanted));
            // The next reconciliation applies the metadata. If the metadata was the invalid part, the first error is
            // returned.
            let replaced = with_timeout("patch", api.patch(&name, &super::act::patch_params(), &patch)).await;
            let is_changed = |after: &K| json!(after).get("spec") != present.get("spec");
            replaced.ok().filter(is_changed).ok_or(kube::Error::Api(status))?
        }
        (applied, _) => applied?,
    };
    Ok(present.is_none_or(|present| present.resource_version() != after.resource_version()))
}

/// The merge patch that turns one value into another.
pub(super) fn replacement_patch(present: &Value, wanted: &Value) -> Value {
    let (Value::Object(present), Value::Object(wanted)) = (present, wanted) else { return wanted.clone() };
    let removed = present.keys().map(|key| (key.clone(), Value::Null));
    let set = wanted
        .iter()
        .map(|(key, value)| (key.clone(), replacement_patch(present.get(key).unwrap_or(&Value::Null), value)));
    Value::Object(removed.chain(set).collect())
}

/// Deletes an object that is no longer wanted, if it exists and belongs to the cluster. Returns whether it was deleted.
pub(super) async fn remove<K>(
    client: &Client,
    owner_uid: &str,
    name: &str,
    listed: &[K],
    refusals: &mut Refusals,
) -> bool
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned,
{
    let is_target = |object: &&K| object.name_any() == name && belongs_to(*object, owner_uid);
    let Some(present) = listed.iter().find(is_target) else { return false };
    let api: Api<K> = Api::namespaced(client.clone(), &present.namespace().unwrap_or_default());
    let preconditions = Some(Preconditions { uid: present.uid(), resource_version: None });
    match with_timeout("delete", api.delete(name, &DeleteParams { preconditions, ..DeleteParams::default() })).await {
        Ok(_) => true,
        // The object was deleted, or was replaced by another with the same name.
        Err(ClusterError::Api(kube::Error::Api(status))) if [404, 409].contains(&status.code) => false,
        Err(error) => {
            refusals.record(&format!("Deleting {} {name}.", K::kind(&())), error);
            false
        }
    }
}

/// Whether the cluster is the object's controlling owner. A mere owner reference, or the cluster's labels, are not
/// enough.
pub(super) fn belongs_to(object: &impl Resource, owner_uid: &str) -> bool {
    object.owner_references().iter().any(|owner| owner.controller == Some(true) && owner.uid == owner_uid)
}

/// Whether the present object contains everything in the wanted one. Additions by others, such as the API server's
/// defaults, are ignored.
fn covers<K: Resource + Serialize>(present: &K, wanted: &K) -> bool {
    // These annotations show that the user has removed something from the spec.
    let differs = |key: &&str| present.annotations().get(*key) != wanted.annotations().get(*key);
    if [names::ANNOTATION_KEYS, names::ANNOTATION_TRAFFIC_DISTRIBUTION].iter().any(differs) {
        return false;
    }
    match (serde_json::to_value(present), serde_json::to_value(wanted)) {
        (Ok(present), Ok(wanted)) => contains(&present, &wanted),
        _ => false,
    }
}

fn contains(present: &Value, wanted: &Value) -> bool {
    match (present, wanted) {
        (Value::Object(present), Value::Object(wanted)) => wanted.iter().all(|(key, wanted)| {
            // A selector with one more label selects other pods, and a policy with one more peer admits more.
            // The API server replaces these as a whole.
            let is_atomic = ["selector", "podSelector", "ingress", "policyTypes"].contains(&key.as_str());
            let is_covered = |present: &Value| if is_atomic { present == wanted } else { contains(present, wanted) };
            present.get(key).is_some_and(is_covered)
        }),
        // The API server merges lists entry by entry, so applying our entries never removes one that someone else
        // added.
        (Value::Array(present), Value::Array(wanted)) => {
            wanted.iter().all(|wanted| present.iter().any(|present| contains(present, wanted)))
        }
        (present, wanted) => present == wanted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_of_the_server_and_what_others_added_are_no_drift() {
        let present = json!({"spec": {"ports": [{"port": 1}, {"port": 6379, "nodePort": 0}], "clusterIP": "10.0.0.1"}});
        assert!(contains(&present, &json!({"spec": {"ports": [{"port": 6379}]}})));
    }

    #[test]
    fn a_label_that_somebody_added_to_a_selector_is_drift() {
        let present = json!({"spec": {"selector": {"app": "cache", "track": "stable"}}});
        assert!(!contains(&present, &json!({"spec": {"selector": {"app": "cache"}}})));
    }

    #[test]
    fn a_replacement_patch_removes_unwanted_fields_at_every_depth() {
        let present = json!({"a": 1, "b": {"c": 2, "d": 3}});
        let wanted = json!({"b": {"c": 4}, "e": [5]});
        assert_eq!(replacement_patch(&present, &wanted), json!({"a": null, "b": {"c": 4, "d": null}, "e": [5]}));
    }

    #[test]
    fn a_changed_and_a_missing_entry_are_drift() {
        let present = json!({"spec": {"ports": [{"port": 6379}, {"port": 1}], "minAvailable": 1}});
        assert!(!contains(&present, &json!({"spec": {"minAvailable": 2}})));
        assert!(!contains(&present, &json!({"spec": {"selector": {}}})));
        assert!(!contains(&present, &json!({"spec": {"ports": [{"port": 6379}, {"port": 7379}]}})));
        assert!(!contains(&present, &json!({"spec": {"ports": [{"port": 6379, "name": "redis"}]}})));
    }
}
