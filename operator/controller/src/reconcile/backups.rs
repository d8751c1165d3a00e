//! The backups of a cluster on Kubernetes: their resources, Jobs and statuses.
//!
//! Backups are reconciled together with their cluster, because the cluster's plan depends on them. A failure here does
//! not block the rest of the reconciliation. A cluster without backups costs no API request.

use std::fmt::Debug;
use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, DeleteParams, ListParams, PostParams, Preconditions};
use kube::runtime::events::EventType;
use kube::{Resource, ResourceExt};
use ringmaster_plan::backups::{
    self, BackupPlan, ClusterContext, JobState, Schedule, job_name, needs_restore_job, phase_of, plan_backup,
};
use ringmaster_plan::crd::{BackupPhase, CacheBackup, CacheBackupStatus};
use ringmaster_plan::observed::PodProblem;
use ringmaster_plan::{Blocker, Observed, Plan, Timestamp};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::act::publish;
use super::refusals::{describe, reason};
use super::status::write_status;
use super::{ActOutcome, ClusterError, Context, objects, restore, with_timeout};

/// How often a running Job is polled. Jobs are not watched.
const JOB_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Adds the state of a cluster's backups to `observed`. Also reconciles the restore Job, so that the plan can report a
/// failure to create it.
pub(super) async fn observe(context: &Context, observed: &mut Observed) -> Result<Vec<CacheBackup>, ClusterError> {
    if needs_restore_job(observed) {
        observed.environment.restore_problem = restore::reconcile_job(context, observed).await;
    }
    let cluster = &observed.cluster;
    let namespace = cluster.namespace().unwrap_or_default();
    let present = list(context, &namespace, &cluster.name_any(), cluster.spec.backup.is_some()).await?;
    let running = present.iter().find(|backup| phase_of(backup) == BackupPhase::Running);
    observed.environment.running_backup = running.map(ResourceExt::name_any);
    Ok(present)
}

/// Reconciles the backups that [`observe`] found, and merges the result into the cluster's outcome.
pub(super) async fn reconcile(
    context: &Context,
    (observed, plan): (&Observed, &Plan),
    present: Result<Vec<CacheBackup>, ClusterError>,
    outcome: &mut ActOutcome,
) {
    let inputs = ClusterContext { observed, plan, jobs: &context.jobs };
    if let Err(error) = async { try_reconcile(context, inputs, present?, outcome).await }.await {
        tracing::warn!(cluster = %observed.cluster.name_any(), %error, "failed to reconcile backups, will retry");
        outcome.failed.get_or_insert(error.kind());
        if observed.cluster.spec.backup.is_some() {
            let about = observed.cluster.object_ref(&());
            let why = describe(&error);
            publish(context, &about, EventType::Warning, "BackupsNotTaken", &why, "Backup".to_owned()).await;
        }
    }
}

/// Updates the status of backups whose cluster does not exist.
pub(super) async fn report_missing_cluster(
    context: &Context,
    namespace: &str,
    cluster: &str,
) -> Result<(), ClusterError> {
    for mut backup in list(context, namespace, cluster, false).await? {
        advance(context, None, &mut backup).await?;
    }
    Ok(())
}

async fn try_reconcile(
    context: &Context,
    inputs: ClusterContext<'_>,
    mut present: Vec<CacheBackup>,
    outcome: &mut ActOutcome,
) -> Result<(), ClusterError> {
    let cluster = &inputs.observed.cluster;
    let now = Timestamp::now();
    if cluster.metadata.deletion_timestamp.is_some() {
        return Ok(());
    }
    let api: Api<CacheBackup> = Api::namespaced(context.client.clone(), &cluster.namespace().unwrap_or_default());
    // One failed request must not keep a running backup from finishing, because slot migrations wait for it.
    let mut result = Ok(());
    // The cluster's status reports an invalid schedule.
    if let Ok(Some(schedule)) = Schedule::of(cluster, now) {
        outcome.due_in = schedule.next(now).and_then(|next| next.duration_since(now).try_into().ok());
        if let Some(due) = schedule.due(cluster, &present, now) {
            result = create(&api, &due).await.map(|created| present.extend(created));
        }
    }
    for backup in &mut present {
        result = result.and(advance(context, Some(inputs), backup).await);
    }
    if needs_restore_job(inputs.observed) || present.iter().any(|backup| !phase_of(backup).is_final()) {
        outcome.due_in = Some(outcome.due_in.map_or(JOB_POLL_INTERVAL, |due_in| due_in.min(JOB_POLL_INTERVAL)));
    }
    context.metrics.clusters.record_backups(cluster, &present);
    for expired in backups::obsolete(cluster, &present) {
        delete(&api, expired).await?;
    }
    result
}

/// Executes the next step of an unfinished backup, and writes its status.
async fn advance(
    context: &Context,
    inputs: Option<ClusterContext<'_>>,
    backup: &mut CacheBackup,
) -> Result<(), ClusterError> {
    if phase_of(backup).is_final() {
        return Ok(());
    }
    let jobs: Api<Job> = Api::namespaced(context.client.clone(), &backup.namespace().unwrap_or_default());
    // Only missing permission to read Jobs fails a backup. Other errors are transient, and may hide a Job that has
    // succeeded.
    let state = match with_timeout("get job", jobs.get_opt(&job_name(backup))).await {
        Ok(Some(job)) => Some(state_of(context, &job).await?),
        Ok(None) => None,
        Err(error) if matches!(&error, ClusterError::Api(kube::Error::Api(status)) if status.code == 403) => {
            let message = format!("the operator cannot read the Job: {}", describe(&error));
            Some(JobState::Forbidden(Blocker { reason: reason(&error), message }))
        }
        Err(error) => return Err(error),
    };
    let now = Timestamp::now();
    let BackupPlan { job, mut status } = plan_backup(backup, inputs, state, now);
    if let Some(job) = job
        && let Err(error) = create_job(context, &jobs, job).await
    {
        // The Job may have been created even though the request failed, so the status keeps the backup's URL.
        status = CacheBackupStatus {
            url: status.url,
            ..backups::status(backup, BackupPhase::Pending, creation_blocker(&error), now)
        };
    }
    write_status(&context.client, backup, &status).await?;
    if status.phase.is_final() {
        let kind = if status.phase == BackupPhase::Failed { EventType::Warning } else { EventType::Normal };
        let phase = format!("{:?}", status.phase);
        let name = backup.name_any();
        tracing::info!(backup = %name, namespace = ?backup.namespace(), %phase, "{}", status.message);
        publish(context, &backup.object_ref(&()), kind, &phase, &status.message, "Backup".to_owned()).await;
    }
    backup.status = Some(status);
    Ok(())
}

pub(super) async fn state_of(context: &Context, job: &Job) -> Result<JobState, ClusterError> {
    let api: Api<Pod> = Api::namespaced(context.client.clone(), &job.namespace().unwrap_or_default());
    let of_job = format!("batch.kubernetes.io/controller-uid={}", job.uid().unwrap_or_default());
    let pods = with_timeout("list pods", api.list(&ListParams::default().labels(&of_job))).await?.items;
    let has_failed = |pod: &&Pod| pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Failed"));
    let stuck = pods.iter().filter(|pod| !has_failed(pod)).find_map(|pod| objects::job_pod(pod).problem);
    let stuck = stuck.map(|PodProblem { reason, message }| Blocker { reason, message });
    let state = JobState::of(job, &pods, stuck, Timestamp::now());
    // A Job with a failure policy replaces a pod only after the pod has terminated, which a lost node never reports.
    let waits_for_end = job.spec.as_ref().is_some_and(|spec| spec.pod_failure_policy.is_some());
    let lost = pods.iter().filter(|pod| waits_for_end && !has_failed(pod)).find_map(|pod| lost_node(context, pod));
    Ok(match (state, lost) {
        (JobState::Running | JobState::Stuck(_), Some(node)) => JobState::Failed(Blocker {
            reason: "NodeLost".to_owned(),
            message: format!("the backup's pod was evicted from node {node}, which is not ready: take another backup"),
        }),
        (state, _) => state,
    })
}

/// The node of a pod that should have terminated by now, if that node is not ready.
fn lost_node(context: &Context, pod: &Pod) -> Option<String> {
    let pod = objects::job_pod(pod);
    let name = pod.node.filter(|_| pod.killed_at.is_some_and(|at| at < Timestamp::now()))?;
    (!context.nodes.current().get(&name)?.ready).then_some(name)
}

/// The backups of a cluster, except those that are being deleted.
async fn list(
    context: &Context,
    namespace: &str,
    cluster: &str,
    force: bool,
) -> Result<Vec<CacheBackup>, ClusterError> {
    let request = async {
        let api: Api<CacheBackup> = Api::namespaced(context.client.clone(), namespace);
        let of_cluster = ListParams::default().fields(&format!("spec.cluster={cluster}"));
        let listed = with_timeout("list cachebackups", api.list(&of_cluster)).await?;
        Ok(listed.into_iter().filter(|backup| backup.metadata.deletion_timestamp.is_none()).collect())
    };
    context.backups.list(namespace, cluster, force, request).await
}

/// Returns `None` if an object with that name already exists.
async fn create<K: Clone + Debug + Serialize + DeserializeOwned>(
    api: &Api<K>,
    object: &K,
) -> Result<Option<K>, ClusterError> {
    match with_timeout("create", api.create(&PostParams::default(), object)).await {
        Err(ClusterError::Api(kube::Error::Api(status))) if status.code == 409 => Ok(None),
        created => created.map(Some),
    }
}

pub(super) async fn create_job(context: &Context, api: &Api<Job>, mut job: Job) -> Result<(), ClusterError> {
    super::environment::fit_job(&context.client, &mut job).await;
    create(api, &job).await.map(drop)
}

/// Deletes the object with this UID, and its dependents.
pub(super) async fn delete<K: Resource + Clone + Debug + DeserializeOwned>(
    api: &Api<K>,
    object: &K,
) -> Result<(), ClusterError> {
    let preconditions = Some(Preconditions { uid: object.uid(), resource_version: None });
    match with_timeout(
        "delete",
        api.delete(&object.name_any(), &DeleteParams { preconditions, ..DeleteParams::background() }),
    )
    .await
    {
        Err(ClusterError::Api(kube::Error::Api(status))) if [404, 409].contains(&status.code) => Ok(()),
        deleted => deleted.map(drop),
    }
}

pub(super) fn creation_blocker(error: &ClusterError) -> Blocker {
    Blocker { reason: reason(error), message: format!("the operator cannot create the Job: {}", describe(error)) }
}
