//! Finds the refusals of a spec that the planner cannot see: the resource cannot be decoded, or the API server would
//! refuse its members. The operator then continues from the [last accepted spec](ringmaster_plan::accepted).

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::Client;
use kube::api::{Api, PostParams};
use kube::core::Status;
use ringmaster_plan::crd::CacheCluster;
use ringmaster_plan::{INVALID_SPEC, NewMember, Observed, Spec, accepted, build};
use ringmaster_ring::{Generation, MemberId, ShardId};

use super::act::{is_about_affinity, post_params, write_standstill};
use super::environment::limit_ranges;
use super::{ClusterError, Context, decoded, with_timeout};
use crate::controller::MaybeDecoded;

/// The resource or, if it cannot be decoded, one with its last accepted spec and the reason. Without such a spec, this
/// names the field in the status and fails.
pub(super) async fn usable(
    context: &Context,
    found: MaybeDecoded<CacheCluster>,
) -> Result<(CacheCluster, Option<String>), ClusterError> {
    // Only the metadata and the status are read, so any spec will do.
    if let MaybeDecoded::Unreadable(object) = &found
        && let Ok(spec) = serde_json::from_value(serde_json::json!({"shards": 1, "copies": 1}))
    {
        let status = serde_json::from_value(object.status.clone()).ok();
        let cluster = CacheCluster { metadata: object.metadata.clone(), spec, status };
        let refusal = format!("the operator cannot decode this resource: {}", object.why);
        if let Some(mut spec) = accepted::recorded(&cluster) {
            spec.maintenance.paused = object.is_paused;
            accepted::remove_users(&mut spec, |name| object.users.iter().any(|user| user["name"] == name));
            return Ok((CacheCluster { spec, ..cluster }, Some(refusal)));
        }
        write_standstill(context, &cluster, INVALID_SPEC, refusal).await;
    }
    Ok((decoded(found)?, None))
}

/// Why the API server would refuse the members of a changed spec, by a dry run. A refusal that the last accepted spec
/// gets too, as from a full quota, is not the fault of the change. A change that cannot be checked waits as well.
pub(super) async fn refusal(client: &Client, observed: &Observed) -> Option<String> {
    let [new, former] = accepted::member_change(observed)?;
    match dry_run(client, &new).await? {
        error if error.is_transient() => Some(format!("the members of this spec could not be checked yet: {error}")),
        ClusterError::Api(kube::Error::Api(status)) if is_refusal(&status) => {
            let of_former = dry_run(client, &former).await;
            let is_same =
                matches!(of_former, Some(ClusterError::Api(kube::Error::Api(it))) if it.message == status.message);
            (!is_same).then(|| format!("the API server refuses the members of this spec: {}", status.message))
        }
        _ => None,
    }
}

/// A member whose affinity is denied is created with fewer rules, so that is no refusal.
fn is_refusal(status: &Status) -> bool {
    [400, 403, 422].contains(&status.code) && !is_about_affinity(&status.message)
}

async fn dry_run(client: &Client, spec: &Spec) -> Option<ClusterError> {
    // No member has the serial 0, so the name is free.
    let mut set = build::stateful_set(spec, &NewMember::anywhere(MemberId(0), Some(ShardId(0)), Generation(1)));
    build::fit_limit_ranges(set.spec.as_mut()?.template.spec.as_mut()?, &limit_ranges(client, &spec.namespace).await);
    let api: Api<StatefulSet> = Api::namespaced(client.clone(), &spec.namespace);
    with_timeout("dry run", api.create(&PostParams { dry_run: true, ..post_params() }, &set)).await.err()
}
