//! Reconciles a cluster's Services and PDBs with the plan, and reports those that had to be restored.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt;
use kube::api::{Api, Patch};
use kube::runtime::events::EventType;
use ringmaster_plan::{Observed, Plan, Spec, build, names};
use serde_json::json;

use super::{RESTORED, network_policy, patch_params, publish};
use crate::reconcile::observe::Handles;
use crate::reconcile::refusals::Refusals;
use crate::reconcile::{Context, addresses, guards, reference, with_timeout};

/// Longer than the time between two reconciliations.
const CACHE_TTL: Duration = Duration::from_secs(3_600);

/// Returns whether it changed anything.
pub(super) async fn reconcile(
    context: &Context,
    (observed, handles): (&Observed, &Handles),
    plan: &Plan,
    refusals: &mut Refusals,
) -> bool {
    let mut present = handles.services.clone();
    let mut applied = addresses::repoint(&context.client, (observed, plan), &mut present, refusals).await;
    let mut changed = plan.blocks_evictions && close_pdbs(context, observed, &handles.pdbs, refusals).await;
    let Some((spec, wanted)) = &plan.desired else { return changed || !applied.is_empty() };
    let client = &context.client;
    let uid = spec.uid.as_str();
    let cluster = &observed.cluster;
    let pdbs = if plan.blocks_evictions { Vec::new() } else { build::pdbs(spec, wanted) };
    let mut services = build::services(spec).to_vec();
    if let Some(addresses) = &plan.addresses {
        services.extend(build::addresses(spec, addresses));
        changed |= addresses::delete_unwanted(client, uid, &services, &handles.services, refusals).await;
        applied.extend(addresses::reclaim(client, uid, &services, observed).await);
    }
    services.extend(build::proxy_service(spec, observed.ring.as_ref()));
    applied.extend(guards::reconcile(client, uid, &services, &present, refusals).await);
    if spec.expose.is_none() {
        let name = names::proxy_service(&spec.name);
        changed |= guards::remove(client, uid, &name, &handles.services, refusals).await;
    }
    applied.extend(guards::reconcile(client, uid, &pdbs, &handles.pdbs, refusals).await);
    if observed.ring.is_some() && !plan.blocks_evictions {
        changed |= delete_unused_pdbs(context, (observed, spec), &pdbs, &handles.pdbs).await;
    }

    let mut hasher = DefaultHasher::new();
    json!([services, pdbs]).to_string().hash(&mut hasher);
    // The same objects were up to date after the last reconciliation, so someone else has changed them.
    let was_up_to_date = context.rendered.get(uid) == Some(hasher.finish());
    for object in applied.iter().filter(|_| was_up_to_date) {
        let note = format!(
            "Restored the {object}, which was edited or deleted. Change service, expose or maintenance in the CacheCluster instead."
        );
        publish(context, &reference(cluster), EventType::Warning, RESTORED, &note, object.replace(' ', "/")).await;
    }
    context.rendered.insert(uid, if refusals.first().is_none() { hasher.finish() } else { 0 }, CACHE_TTL);
    network_policy::reconcile(client, cluster, spec, refusals).await || changed || !applied.is_empty()
}

/// Deletes the PDBs of shards and witnesses that are gone. Such a PDB blocks nothing, so a failure is only logged.
async fn delete_unused_pdbs(
    context: &Context,
    (observed, spec): (&Observed, &Spec),
    wanted: &[PodDisruptionBudget],
    present: &[PodDisruptionBudget],
) -> bool {
    // The ring may be stale, so a PDB also stays while it has a member to select.
    let of_members = observed.workloads.values().map(|workload| names::disruption_budget(&spec.name, workload.shard));
    let needed: BTreeSet<String> = wanted.iter().map(ResourceExt::name_any).chain(of_members).collect();
    let mut changed = false;
    for pdb in present.iter().filter(|pdb| !needed.contains(&pdb.name_any())) {
        changed |= guards::remove(&context.client, &spec.uid, &pdb.name_any(), present, &mut Refusals::default()).await;
    }
    changed
}

async fn close_pdbs(
    context: &Context,
    observed: &Observed,
    pdbs: &[PodDisruptionBudget],
    refusals: &mut Refusals,
) -> bool {
    let cluster = &observed.cluster;
    let mut changed = false;
    let (Some(ring), Some(uid)) = (&observed.ring, cluster.uid()) else { return false };
    let api: Api<PodDisruptionBudget> =
        Api::namespaced(context.client.clone(), &cluster.namespace().unwrap_or_default());
    for pdb in pdbs.iter().filter(|pdb| guards::belongs_to(*pdb, &uid)) {
        let Some(patch) = build::block_evictions_patch(pdb, ring) else { continue };
        context.rendered.insert(&uid, 0, CACHE_TTL);
        match with_timeout("patch budget", api.patch(&pdb.name_any(), &patch_params(), &Patch::Merge(patch))).await {
            Ok(_) => changed = true,
            Err(error) => refusals.record(&format!("Closing PodDisruptionBudget {}.", pdb.name_any()), error),
        }
    }
    changed
}
