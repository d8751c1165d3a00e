//! Plans the backups of one cluster: when each starts, and what its status reports.
//!
//! In: a `CacheBackup`, its cluster's observed state and plan, the state of its Job, and the time. Out: the Job to
//! create, and the status. The Job does the work, and stays correct whatever happens to the cluster meanwhile. The
//! preconditions checked here only save it from failed attempts.

mod job;
mod location;
mod origin;
mod restore;
mod schedule;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use ringmaster_ring::Command;

use crate::crd::{BackupPhase, BackupSettings, CacheBackup, CacheBackupStatus, CacheCluster};
use crate::plan::{health, is_forwarding, whole_seconds};
use crate::{Blocker, Observed, Plan, Spec, Step, Timestamp};

use job::JobBuilder;
pub use job::{EXIT_FAILED, JOB_CONTAINERS, JobReport, JobSettings, JobState, JobStats, job_name, restore_selector};
pub use location::{BadLocation, Location};
pub use origin::{BadOrigin, RestoreOrigin};
pub use restore::{RestoreTask, is_same_task, needs_restore_job, restore_job};
pub use schedule::{Schedule, obsolete};

/// The default timeout of a backup, in seconds. The `CacheBackup` or its cluster can override it.
pub const DEADLINE_S: i32 = 3_600;

/// The status reason of a `CacheBackup` that Velero restored along with its namespace. It does not mean that a backup
/// failed.
pub const RESOURCE_RESTORED: &str = "ResourceRestored";

/// The backup's cluster, as seen by the current reconciliation.
#[derive(Clone, Copy, Debug)]
pub struct ClusterContext<'a> {
    pub observed: &'a Observed,
    pub plan: &'a Plan,
    pub jobs: &'a JobSettings,
}

#[derive(Clone, Debug, PartialEq)]
pub struct BackupPlan {
    /// The Job to create before the status is written.
    pub job: Option<Job>,
    pub status: CacheBackupStatus,
}

#[must_use]
pub fn phase_of(backup: &CacheBackup) -> BackupPhase {
    backup.status.as_ref().map(|status| status.phase).unwrap_or_default()
}

/// Plans the next step of an unfinished backup. `context` is `None` if its cluster does not exist, and `job` is `None`
/// if its Job does not.
#[must_use]
pub fn plan_backup(
    backup: &CacheBackup,
    context: Option<ClusterContext<'_>>,
    job: Option<JobState>,
    now: Timestamp,
) -> BackupPlan {
    let has_job = !matches!(job, None | Some(JobState::Forbidden(_)));
    let mut plan = next_step(backup, context, job, now);
    // The status update that recorded the new Job and its URL may have been lost.
    if (has_job || plan.job.is_some()) && plan.status.url.is_empty() {
        let at = context.and_then(|context| folder(backup, &context.observed.cluster).ok());
        plan.status.url = at.map(|at| at.to_string()).unwrap_or_default();
    }
    plan
}

fn next_step(
    backup: &CacheBackup,
    context: Option<ClusterContext<'_>>,
    job: Option<JobState>,
    now: Timestamp,
) -> BackupPlan {
    let former = backup.status.clone().unwrap_or_default();
    let only = |phase, why| BackupPlan { job: None, status: status(backup, phase, why, now) };
    let cluster = context.map(|context| &context.observed.cluster);
    let left_s = deadline(backup, cluster) - now.as_second();
    let waits_for = match (job, context) {
        (Some(JobState::Done(stats)), _) => return BackupPlan { job: None, status: completed(backup, stats, now) },
        (Some(JobState::Failed(why)), _) => return only(BackupPhase::Failed, why),
        // An existing Job may still be running, so slot migrations keep waiting for it.
        (Some(JobState::Forbidden(why)), _)
            if former.phase == BackupPhase::Running && left_s + 2 * job::DEADLINE_GRACE_S > 0 =>
        {
            return only(BackupPhase::Running, why);
        }
        (Some(JobState::Forbidden(why)), _) => why,
        (Some(_), None) => return only(BackupPhase::Failed, blocker("ClusterMissing", "its cluster was deleted")),
        (Some(JobState::Running), _) if left_s + 2 * job::DEADLINE_GRACE_S > 0 => {
            return only(BackupPhase::Running, running(backup));
        }
        (Some(JobState::Running), _) => running(backup),
        (Some(JobState::Stuck(why)), _) => why,
        (None, _) if is_restored(backup) => {
            let message = "Velero restored this resource, so the backup is not taken again. \
                A backup that the original resource completed is still in object storage";
            return only(BackupPhase::Failed, blocker(RESOURCE_RESTORED, message));
        }
        (None, None) => {
            blocker("ClusterMissing", format!("there is no CacheCluster {} in this namespace", backup.spec.cluster))
        }
        (None, Some(_)) if left_s <= 0 => blocker(&former.reason, former.message),
        (None, Some(context)) => match (folder(backup, &context.observed.cluster), backup_job_builder(context)) {
            (Err(why), _) => return only(BackupPhase::Failed, why),
            (Ok(_), Err(why)) => why,
            (Ok(at), Ok(builder)) => {
                let status = status(backup, BackupPhase::Running, running(backup), now);
                let job = job_of(backup, &context.observed.cluster, builder, &at, left_s);
                return BackupPlan { job: Some(job), status };
            }
        },
    };
    if left_s > 0 {
        return only(BackupPhase::Pending, waits_for);
    }
    let message = format!("the backup did not finish within deadlineSeconds: {}", waits_for.message);
    only(BackupPhase::Failed, blocker("DeadlineExceeded", message.trim_end_matches([':', ' '])))
}

/// A restored resource has lost its status, and would otherwise look like a new request.
fn is_restored(backup: &CacheBackup) -> bool {
    backup.labels().contains_key(crate::names::LABEL_VELERO_RESTORE)
}

/// Builds the status of a backup in the given phase. The URL is kept from the previous status.
#[must_use]
pub fn status(backup: &CacheBackup, phase: BackupPhase, why: Blocker, now: Timestamp) -> CacheBackupStatus {
    let former = backup.status.clone().unwrap_or_default();
    let truth = if phase == BackupPhase::Completed { "True" } else { "False" };
    let same = former.conditions.iter().find(|former| former.type_ == "Complete" && former.status == truth);
    let complete = Condition {
        type_: "Complete".to_owned(),
        status: truth.to_owned(),
        reason: if why.reason.is_empty() { format!("{phase:?}") } else { why.reason.clone() },
        message: why.message.clone(),
        observed_generation: backup.metadata.generation,
        last_transition_time: same.map_or_else(|| whole_seconds(now), |same| same.last_transition_time.clone()),
    };
    let summary = match phase {
        BackupPhase::Pending | BackupPhase::Running => Some(health::RECONCILING),
        BackupPhase::Failed if why.reason != RESOURCE_RESTORED => Some(health::STALLED),
        BackupPhase::Failed | BackupPhase::Completed => None,
    };
    let summary = summary.map(|kind| health::summary(kind, &complete, &former.conditions, now));
    CacheBackupStatus {
        observed_generation: backup.metadata.generation,
        phase,
        reason: why.reason,
        message: why.message,
        conditions: [complete].into_iter().chain(summary).collect(),
        url: former.url,
        finished_at: phase.is_final().then(|| whole_seconds(now)),
        ..CacheBackupStatus::default()
    }
}

fn completed(backup: &CacheBackup, stats: Option<JobStats>, now: Timestamp) -> CacheBackupStatus {
    let why = match stats.as_ref().filter(|stats| !stats.warning.is_empty()) {
        Some(stats) => blocker("OlderOnesStay", format!("the backup is complete and verified, but {}", stats.warning)),
        None => blocker("", "the backup is complete and verified"),
    };
    let signed = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
    CacheBackupStatus {
        bytes: stats.as_ref().map(|stats| signed(stats.bytes)),
        size: stats.as_ref().map(|stats| size(stats.bytes)).unwrap_or_default(),
        keys: stats.as_ref().map(|stats| signed(stats.keys)),
        verified: true,
        kept_before_drop: stats.as_ref().map(|stats| stats.kept_before_drop.clone()).unwrap_or_default(),
        oldest_kept: stats.map(|stats| stats.oldest_kept).unwrap_or_default(),
        ..status(backup, BackupPhase::Completed, why, now)
    }
}

/// Formats a byte count for display, for example `1.5Gi`.
#[must_use]
pub fn size(bytes: u64) -> String {
    let units = [(40, "Ti"), (30, "Gi"), (20, "Mi")];
    let (shift, unit) = units.into_iter().find(|(shift, _)| bytes >> shift > 0).unwrap_or((10, "Ki"));
    format!("{:.1}{unit}", bytes as f64 / (1u64 << shift) as f64)
}

fn running(backup: &CacheBackup) -> Blocker {
    blocker("", format!("the Job {} is taking the backup", job_name(backup)))
}

/// The backup's deadline, in Unix seconds.
fn deadline(backup: &CacheBackup, cluster: Option<&CacheCluster>) -> i64 {
    let of_cluster = cluster.and_then(|cluster| cluster.spec.backup.as_ref()?.deadline_seconds);
    let created = backup.creation_timestamp().map_or(0, |created| created.0.as_second());
    created + i64::from(backup.spec.deadline_seconds.or(of_cluster).unwrap_or(DEADLINE_S))
}

/// Returns the backup's own setting or, if that is empty, the cluster's.
fn own_or_cluster<'a>(own: &'a str, cluster: &'a CacheCluster, field: fn(&BackupSettings) -> &String) -> &'a str {
    cluster.spec.backup.as_ref().filter(|_| own.is_empty()).map_or(own, |settings| field(settings))
}

/// The folder in which a backup is stored. The folder of a scheduled backup is named after its time only.
fn folder(backup: &CacheBackup, cluster: &CacheCluster) -> Result<Location, Blocker> {
    let to = own_or_cluster(&backup.spec.to, cluster, |settings| &settings.to);
    if to.is_empty() {
        return Err(blocker(
            "NoDestination",
            "the backup has no destination: set spec.to here, or spec.backup.to in the CacheCluster",
        ));
    }
    let to: Location = to.parse().map_err(|error: BadLocation| blocker("InvalidSpec", error.to_string()))?;
    let name = backup.name_any();
    let cluster_name = cluster.name_any();
    let time = name.strip_prefix(&format!("{cluster_name}-")).filter(|_| schedule::is_scheduled(backup, cluster));
    Ok(to.child(&cluster_name).child(time.unwrap_or(&name)))
}

fn job_of(backup: &CacheBackup, cluster: &CacheCluster, builder: JobBuilder<'_>, at: &Location, left_s: i64) -> Job {
    let mut arguments = vec![format!("--url={at}"), format!("--deadline-seconds={left_s}")];
    // A scheduled `CacheBackup` gets no `--run`: the folder alone identifies the run, so the resource finds its backup
    // even if it is deleted and recreated.
    match cluster.spec.backup.as_ref().filter(|_| schedule::is_scheduled(backup, cluster)) {
        Some(settings) => arguments.push(format!("--keep={}", settings.keep.max(1))),
        None => arguments.push(format!("--run={}", backup.uid().unwrap_or_default())),
    }
    builder.backup(
        backup,
        arguments,
        own_or_cluster(&backup.spec.secret_name, cluster, |settings| &settings.secret_name),
        left_s,
    )
}

/// Returns the builder for a backup's Job, or the reason why the backup cannot start yet.
fn backup_job_builder(context: ClusterContext<'_>) -> Result<JobBuilder<'_>, Blocker> {
    let builder = job_builder(context.observed, context.plan.spec(), context.jobs)?;
    let starts_migration =
        context.plan.steps.iter().any(|planned| matches!(planned.step, Step::Propose(Command::MoveSlots { .. })));
    if is_forwarding(builder.ring) {
        Err(blocker("ClusterNotReady", "the cluster has not cut over from its source yet"))
    } else if builder.ring.settings.restoring.is_some() {
        Err(blocker("ClusterNotReady", "the cluster is being restored"))
    } else if starts_migration || !builder.ring.moves.is_empty() {
        Err(blocker("SlotsMove", "waiting for slot migration to finish"))
    } else {
        Ok(builder)
    }
}

fn job_builder<'a>(
    observed: &'a Observed,
    spec: Option<&'a Spec>,
    settings: &'a JobSettings,
) -> Result<JobBuilder<'a>, Blocker> {
    if settings.image.is_empty() {
        let message =
            "the operator does not know which image to use for Jobs: set RINGMASTER_OPERATOR_IMAGE, as the chart does";
        return Err(blocker("ImageUnknown", message));
    }
    match (spec, &observed.ring) {
        (Some(spec), Some(ring)) => Ok(JobBuilder { spec, ring, settings }),
        _ => Err(blocker("ClusterNotReady", format!("the CacheCluster {} is not ready", observed.cluster.name_any()))),
    }
}

fn blocker(reason: &str, message: impl Into<String>) -> Blocker {
    Blocker { reason: reason.to_owned(), message: message.into() }
}
