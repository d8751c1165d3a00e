//! Decides when a scheduled backup is due, and which old `CacheBackup` resources can be deleted.

use std::collections::BTreeMap;

use chrono::DateTime;
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;

use super::job::digest;
use super::{DEADLINE_S, Location, phase_of};
use crate::crd::{BackupPhase, CacheBackup, CacheBackupSpec, CacheCluster};
use crate::{Timestamp, names};

/// If the operator misses a scheduled time, it still starts the backup up to this many seconds late.
const LATE_S_MAX: i64 = 3_600;
/// A late backup starts only if at least this many seconds remain before the next scheduled one.
const LEFT_S_MIN: i64 = 30;
/// How many `CacheBackup` resources of failed scheduled backups are retained.
const FAILED_KEPT: usize = 3;

/// A five-field cron expression, in UTC.
#[derive(Clone, Debug)]
pub struct Schedule(Cron);

impl Schedule {
    /// Parses the cluster's schedule. Returns `None` if it has none.
    ///
    /// # Errors
    /// A message that explains why the expression is invalid.
    pub fn of(cluster: &CacheCluster, now: Timestamp) -> Result<Option<Self>, String> {
        let text = cluster.spec.backup.as_ref().map(|backup| backup.schedule.as_str()).unwrap_or_default();
        if text.is_empty() {
            return Ok(None);
        }
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).sloppy_ranges(true);
        let wrong = |why: &dyn std::fmt::Display| {
            format!("backup.schedule must be a cron expression such as \"0 3 * * *\", but is {text:?}: {why}")
        };
        let schedule = Self(parser.build().parse(text).map_err(|error| wrong(&error))?);
        schedule.next(now).ok_or_else(|| wrong(&"it never matches a date"))?;
        Ok(Some(schedule))
    }

    /// The Unix time by which the next scheduled backup must have completed, given when the newest backup did. An
    /// invalid schedule is overdue at once. None without a schedule.
    #[must_use]
    pub fn completion_due(cluster: &CacheCluster, newest_s: Option<i64>) -> Option<i64> {
        let since_s = starts_at(cluster)?.as_second().max(newest_s.unwrap_or(i64::MIN));
        let since = Timestamp::from_second(since_s).ok()?;
        let Ok(schedule) = Self::of(cluster, since) else { return Some(since_s) };
        let deadline_s = cluster.spec.backup.as_ref()?.deadline_seconds.unwrap_or(DEADLINE_S);
        Some(schedule?.next(since)?.as_second() + i64::from(deadline_s))
    }

    /// The first scheduled time after `now`.
    #[must_use]
    pub fn next(&self, now: Timestamp) -> Option<Timestamp> {
        let next = self.0.find_next_occurrence(&DateTime::from_timestamp(now.as_second(), 0)?, false).ok()?;
        Timestamp::from_second(next.timestamp()).ok()
    }

    fn last(&self, now: Timestamp) -> Option<Timestamp> {
        let last = self.0.find_previous_occurrence(&DateTime::from_timestamp(now.as_second(), 0)?, true).ok()?;
        Timestamp::from_second(last.timestamp()).ok()
    }

    /// Returns the `CacheBackup` to create now, if one is due. Its name contains the scheduled time, so creating it is
    /// idempotent.
    #[must_use]
    pub fn due(&self, cluster: &CacheCluster, present: &[CacheBackup], now: Timestamp) -> Option<CacheBackup> {
        let settings = cluster.spec.backup.as_ref()?;
        let last = self.last(now)?;
        let left_s = self.next(now).map_or(i64::MAX, |next| next.as_second() - now.as_second());
        let name = format!("{}-{}", cluster.name_any(), last.strftime("%Y%m%d-%H%M"));
        let is_due = now.as_second() - last.as_second() <= LATE_S_MAX
            && left_s >= LEFT_S_MIN
            && starts_at(cluster).is_some_and(|start| start < last)
            && present.iter().all(|backup| backup.name_any() != name);
        let deadline_s = settings.deadline_seconds.unwrap_or(DEADLINE_S).min(i32::try_from(left_s).unwrap_or(i32::MAX));
        // The resource has no owner, because users need it after the cluster is deleted.
        let metadata = ObjectMeta {
            annotations: Some(BTreeMap::from([(names::ANNOTATION_SCHEDULED_AS.to_owned(), digest(&name))])),
            name: Some(name),
            namespace: cluster.namespace(),
            labels: Some(BTreeMap::from([
                (names::LABEL_SCHEDULED_FOR.to_owned(), cluster.uid()?),
                (names::EXCLUDED_FROM_BACKUP.0.to_owned(), names::EXCLUDED_FROM_BACKUP.1.to_owned()),
            ])),
            ..ObjectMeta::default()
        };
        let spec = CacheBackupSpec {
            cluster: cluster.name_any(),
            to: settings.to.clone(),
            secret_name: settings.secret_name.clone(),
            deadline_seconds: Some(deadline_s),
        };
        is_due.then_some(CacheBackup { metadata, spec, status: None })
    }
}

/// A schedule starts with its cluster or, if that follows a source, with the cut-over.
fn starts_at(cluster: &CacheCluster) -> Option<Timestamp> {
    match cluster.status.as_ref().and_then(|status| status.follow.as_ref()) {
        Some(follow) => follow.cut_over_at.as_ref().map(|at| at.0),
        None => cluster.creation_timestamp().map(|created| created.0),
    }
}

/// Whether this cluster's own schedule created the resource. The label alone is not enough: users copy a resource with
/// its labels to take a manual backup.
pub(super) fn is_scheduled(backup: &CacheBackup, cluster: &CacheCluster) -> bool {
    backup.labels().get(names::LABEL_SCHEDULED_FOR).is_some_and(|uid| Some(uid) == cluster.metadata.uid.as_ref())
        && backup.annotations().get(names::ANNOTATION_SCHEDULED_AS) == Some(&digest(&backup.name_any()))
}

/// Returns the scheduled `CacheBackup` resources to delete: those whose data a later backup has pruned, and failed ones
/// beyond the newest few.
#[must_use]
pub fn obsolete<'a>(cluster: &CacheCluster, present: &'a [CacheBackup]) -> Vec<&'a CacheBackup> {
    let mut scheduled: Vec<&CacheBackup> = present.iter().filter(|backup| is_scheduled(backup, cluster)).collect();
    scheduled.sort_by_key(|backup| std::cmp::Reverse(backup.name_any()));
    let statuses = scheduled.iter().filter_map(|backup| backup.status.as_ref());
    let kept: Vec<(Location, &Vec<String>)> =
        statuses.filter_map(|status| Some((status.oldest_kept.parse().ok()?, &status.kept_before_drop))).collect();
    let is_deleted = |backup: &&CacheBackup| {
        let Some(at) = backup.status.as_ref().and_then(|status| status.url.parse::<Location>().ok()) else {
            return false;
        };
        let (parent, name) = at.split();
        kept.iter().any(|(oldest, before_drop)| {
            parent == oldest.split().0 && at < *oldest && before_drop.iter().all(|kept| kept != name)
        })
    };
    let in_phase = |phase| scheduled.iter().copied().filter(move |backup| phase_of(backup) == phase);
    in_phase(BackupPhase::Completed).filter(is_deleted).chain(in_phase(BackupPhase::Failed).skip(FAILED_KEPT)).collect()
}
