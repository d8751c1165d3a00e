//! Reconciles the Job that fills a cluster from a backup or a source, and reads the Job's reports.

use std::collections::BTreeMap;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use kube::runtime::events::EventType;
use ringmaster_client::members::{Endpoint, Members};
use ringmaster_plan::backups::{self, JobState, RestoreOrigin, RestoreTask, needs_restore_job};
use ringmaster_plan::crd::{CacheCluster, CacheClusterStatus};
use ringmaster_plan::{Blocker, CAUGHT_UP, Observed, RESTORED, Timestamp};
use ringmaster_ring::{BridgePhase, BridgeReport, MemberId};

use super::act::publish;
use super::backups::{create_job, creation_blocker, delete, state_of};
use super::{ClusterError, Context, reference, with_timeout};

/// How many primaries to query. Every primary receives the report, but a new primary has none yet.
const PRIMARIES_TO_QUERY: usize = 3;
/// The minimum age at which a bridge's Job is recreated.
const RECREATE_AFTER_S: i64 = 10;

/// Reads the bridge's report. The final report, with an import's warnings, is read after the ring has started serving.
pub async fn bridge_report(
    members: &Members,
    endpoints: &BTreeMap<MemberId, Endpoint>,
    token: &str,
    observed: &Observed,
) -> Option<BridgeReport> {
    let conditions = &observed.cluster.status.as_ref()?.conditions;
    let was_restoring = conditions.iter().any(|it| it.type_ == RESTORED && it.status == "False");
    let is_expected = was_restoring || needs_restore_job(observed);
    let ring = observed.ring.as_ref().filter(|_| is_expected)?;
    let primaries = ring.shards.values().map(|shard| shard.primary.member);
    let primaries: Vec<_> =
        primaries.filter(|id| observed.statuses.contains_key(id)).take(PRIMARIES_TO_QUERY).collect();
    for primary in primaries {
        if let Ok(Some(report)) = members.read_bridge_report(endpoints.get(&primary)?, token).await {
            return Some(report);
        }
    }
    None
}

/// Ensures that only one Job exists, with the task that the spec asks for. Returns the Job's problem, if any.
pub(super) async fn reconcile_job(context: &Context, observed: &Observed) -> Option<Blocker> {
    let problem = try_reconcile_job(context, observed).await.unwrap_or_else(|error| Some(creation_blocker(&error)));
    missing_secret(context, observed).await.or(problem)
}

async fn try_reconcile_job(context: &Context, observed: &Observed) -> Result<Option<Blocker>, ClusterError> {
    let cluster = &observed.cluster;
    let wanted = match backups::restore_job(observed, &context.jobs) {
        Ok(wanted) => wanted,
        Err(why) => return Ok(Some(why)),
    };
    let api: Api<Job> = Api::namespaced(context.client.clone(), &cluster.namespace().unwrap_or_default());
    let of_restore = ListParams::default().labels(&backups::restore_selector(&cluster.uid().unwrap_or_default()));
    let present = with_timeout("list jobs", api.list(&of_restore)).await?;
    let follows = cluster.spec.follow.is_some();
    let mut name = wanted.as_ref().and_then(|wanted| wanted.metadata.name.as_ref());
    // A new Job would start from nothing, so an outdated one that works may finish its copy. A bridge that has caught up
    // is replaced, because it runs for as long as the migration lasts.
    let report = observed.environment.bridge.as_ref();
    let makes_progress =
        |it: &BridgeReport| it.problem.is_none() && matches!(it.phase, BridgePhase::Checking | BridgePhase::Copying);
    let is_copying = !follows || report.is_none_or(makes_progress);
    let is_outdated = |job: &&Job| {
        job.metadata.name.as_ref() != name && wanted.as_ref().is_some_and(|wanted| backups::is_same_task(job, wanted))
    };
    if let Some(job) = present.iter().find(is_outdated).filter(|_| is_copying)
        && matches!(state_of(context, job).await?, JobState::Running | JobState::Done(_))
    {
        name = job.metadata.name.as_ref();
    }
    let (kept, others): (Vec<&Job>, Vec<&Job>) =
        present.iter().partition(|job| job.metadata.name.as_ref() == name && !(follows && has_lost_its_pod(job)));
    for other in others {
        delete(&api, other).await?;
    }
    match (kept.first(), &wanted) {
        // A bridge that is reporting has recovered from whatever stopped its previous container.
        (Some(_), _) if follows && observed.environment.bridge.is_some() => Ok(None),
        (Some(job), _) => Ok(match state_of(context, job).await? {
            JobState::Stuck(why) | JobState::Forbidden(why) | JobState::Failed(why) => Some(why),
            JobState::Running | JobState::Done(_) => None,
        }),
        (None, Some(wanted)) => create_job(context, &api, wanted.clone()).await.map(|()| None),
        (None, None) => Ok(None),
    }
}

/// Whether a Job should be recreated. After each eviction, Kubernetes doubles the delay before the next pod, up to
/// minutes, and the source's backlog would overflow meanwhile. A new Job gets its pod at once.
fn has_lost_its_pod(job: &Job) -> bool {
    let age_s = job.creation_timestamp().map_or(0, |created| Timestamp::now().as_second() - created.0.as_second());
    job.status
        .as_ref()
        .filter(|_| age_s >= RECREATE_AFTER_S)
        .is_some_and(|status| status.active.unwrap_or(0) == 0 && status.failed.max(status.succeeded) > Some(0))
}

/// Reports a missing Secret with the source's credentials. The pod starts without it, so the bridge itself can only
/// report a failed login.
async fn missing_secret(context: &Context, observed: &Observed) -> Option<Blocker> {
    let RestoreTask { origin, secret_name, .. } = RestoreTask::of(observed).ok()??;
    let is_healthy = observed.environment.bridge.as_ref().is_some_and(|report| report.problem.is_none());
    if is_healthy || secret_name.is_empty() || !matches!(origin, RestoreOrigin::Server(_)) {
        return None;
    }
    let api: Api<Secret> = Api::namespaced(context.client.clone(), &observed.cluster.namespace()?);
    with_timeout("get secret", api.get_opt(&secret_name)).await.ok()?.is_none().then(|| Blocker {
        reason: "SecretMissing".to_owned(),
        message: format!(
            "there is no Secret {secret_name} with the source's credentials: create it, or correct secretName"
        ),
    })
}

/// Writes an event when the copy has caught up, and when the cluster has cut over.
pub(super) async fn report_milestone(context: &Context, cluster: &CacheCluster, status: &CacheClusterStatus) {
    let reached = |status: &CacheClusterStatus| {
        let condition = status.conditions.iter().find(|it| it.type_ == CAUGHT_UP && it.status == "True")?;
        Some((condition.reason.clone(), condition.message.clone()))
    };
    let former = cluster.status.as_ref().and_then(reached);
    if let Some((reason, message)) = reached(status).filter(|now| former.as_ref() != Some(now)) {
        publish(context, &reference(cluster), EventType::Normal, &reason, &message, "Follow".to_owned()).await;
    }
}
