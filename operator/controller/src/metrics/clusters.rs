//! The Prometheus metrics of each `CacheCluster`: the numbers and conditions in its status, and the outcomes of its
//! replacements.
//!
//! In: every status that is written. Out: series with the labels `namespace` and `cachecluster`, for as long as the
//! cluster exists.

use std::collections::BTreeMap;
use std::fmt::Error;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kube::ResourceExt;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::histogram::Histogram;
use ringmaster_plan::backups::{RESOURCE_RESTORED, Schedule};
use ringmaster_plan::crd::{BackupPhase, CacheBackup, CacheCluster, CacheClusterStatus, CanaryPhase, MemberRole};
use ringmaster_plan::{Observed, Timestamp, UNKNOWN, names};
use ringmaster_ring::ReplaceReason;

use crate::reconcile::new_loss;

/// The reason of a condition while maintenance is paused.
const PAUSED: &str = "Paused";

/// Histogram buckets for a replacement's duration in seconds: from seconds for an empty member to an hour for a large
/// one.
const REPLACEMENT_BUCKETS_S: [f64; 10] = [5.0, 10.0, 20.0, 40.0, 80.0, 160.0, 320.0, 640.0, 1_280.0, 3_600.0];

/// The metrics of every managed cluster, by namespace and name.
#[derive(Debug, Default)]
pub struct Clusters(Mutex<BTreeMap<(String, String), ClusterMetrics>>);

#[derive(Debug)]
struct ClusterMetrics {
    /// `None` while the operator cannot observe the cluster.
    numbers: Option<[i64; 8]>,
    /// Each condition's type, reason, and whether its status is `True`.
    conditions: Vec<(String, String, bool)>,
    data_lost: Option<Timestamp>,
    /// A separate metric, because `Degraded` has only one reason and another problem may take precedence.
    has_wrong_certificate: bool,
    /// How many replacements finished, by reason and outcome.
    replacements: BTreeMap<(String, Outcome), u64>,
    replacement_seconds: Histogram,
    backups: [Option<i64>; 4],
}

/// How a replacement ended: the spare replaced its member, or the replacement was rolled back.
type Outcome = &'static str;
const DONE: Outcome = "done";
const GIVEN_UP: Outcome = "given_up";

impl Default for ClusterMetrics {
    fn default() -> Self {
        use ReplaceReason::{Differs, Lost, Misplaced, NodeCordoned, Outdated, Terminating};
        // Start every series at 0, because Prometheus sees no increase in a series that begins at 1.
        let reasons = [NodeCordoned, Terminating, Outdated, Lost, Misplaced, Differs].into_iter();
        let ends = reasons.flat_map(|reason| [DONE, GIVEN_UP].map(|outcome| ((reason.to_string(), outcome), 0)));
        Self {
            numbers: None,
            conditions: Vec::new(),
            data_lost: None,
            has_wrong_certificate: false,
            replacements: ends.collect(),
            replacement_seconds: Histogram::new(REPLACEMENT_BUCKETS_S),
            backups: [None; 4],
        }
    }
}

/// The name and help text of each of [`ClusterMetrics::numbers`].
const NUMBERS: [(&str, &str); 8] = [
    ("shards", "Available shards"),
    ("shards_wanted", "Desired shards"),
    ("copies", "In-sync copies of the shard that has the fewest"),
    ("copies_wanted", "Desired copies of each shard"),
    ("replacing", "Members that are being replaced or are waiting for replacement"),
    ("paused", "1 while maintenance is paused"),
    ("canary", "1 while a canary of a new image is being tested"),
    ("roll_aborted", "1 while the spec has an image whose canary failed"),
];

/// The name and help text of each of [`ClusterMetrics::backups`].
const BACKUP_GAUGES: [(&str, &str); 4] = [
    ("backup_timestamp_seconds", "When the newest existing backup completed"),
    ("backup_bytes", "Size of that backup in object storage"),
    ("backup_failed", "1 if the most recently finished backup failed"),
    ("backup_due_timestamp_seconds", "When the next scheduled backup must have completed"),
];

impl Clusters {
    /// Updates the backup metrics from all of a cluster's backups.
    pub(crate) fn record_backups(&self, cluster: &CacheCluster, backups: &[CacheBackup]) {
        let statuses = backups.iter().filter_map(|backup| backup.status.as_ref());
        let statuses = statuses.filter(|status| status.reason != RESOURCE_RESTORED);
        let ended = statuses.filter_map(|status| Some((status.finished_at.as_ref()?.0.as_second(), status)));
        let completed = ended.clone().filter(|(_, status)| status.phase == BackupPhase::Completed);
        let newest = completed.max_by_key(|(at, _)| *at);
        let last = ended.max_by_key(|(at, _)| *at);
        self.lock().entry(key(cluster)).or_default().backups = [
            newest.map(|(at, _)| at),
            newest.and_then(|(_, status)| status.bytes),
            last.map(|(_, status)| (status.phase == BackupPhase::Failed).into()),
            Schedule::completion_due(cluster, newest.map(|(at, _)| at)),
        ];
    }

    /// Records the status that a reconciliation produced, and counts the replacements that have ended since the
    /// previous status.
    pub fn record_reconciliation(&self, observed: &Observed, status: &CacheClusterStatus, now: Timestamp) {
        self.record_status(&observed.cluster, status, now);
        self.count_replacements(observed, status, now);
        self.lock().entry(key(&observed.cluster)).or_default().has_wrong_certificate =
            observed.environment.certificate.is_some();
    }

    /// Records a new status. `cluster.status` is still the previous one.
    pub(crate) fn record_status(&self, cluster: &CacheCluster, status: &CacheClusterStatus, now: Timestamp) {
        let mut clusters = self.lock();
        let entry = clusters.entry(key(cluster)).or_default();
        // Also updated here, so that it is set even if backups cannot be listed: none is taken in that case.
        let [newest, .., due] = &mut entry.backups;
        *due = Schedule::completion_due(cluster, *newest);
        let CacheClusterStatus { shards, copies, replacing, conditions, .. } = status;
        let is_paused = conditions.iter().any(|condition| condition.reason == PAUSED);
        let is_aborted = status.canary.as_ref().map(|canary| canary.phase == CanaryPhase::Aborted);
        let (known, unknown): (Vec<_>, Vec<_>) = conditions.iter().partition(|it| it.status != UNKNOWN);
        entry.numbers = unknown.is_empty().then_some([
            shards.serving.into(),
            shards.wanted.into(),
            copies.fewest.into(),
            copies.wanted.into(),
            i64::try_from(replacing.len()).unwrap_or(i64::MAX),
            is_paused.into(),
            (is_aborted == Some(false)).into(),
            (is_aborted == Some(true)).into(),
        ]);
        let conditions = known.iter().map(|it| (it.type_.clone(), it.reason.clone(), it.status == "True"));
        entry.conditions = conditions.collect();
        let loss = status.conditions.iter().find(|it| it.type_ == "DataLost" && it.status == "True");
        entry.data_lost = match new_loss(cluster.status.as_ref(), status) {
            Some(_) => Some(now),
            // After an operator restart, use the time at which the condition became `True`.
            None => loss.map(|loss| entry.data_lost.unwrap_or(loss.last_transition_time.0)),
        };
    }

    /// Withdraws the numbers and conditions of a cluster that cannot be reconciled, since they may no longer be true.
    pub(crate) fn withdraw(&self, namespace: &str, name: &str) {
        let mut clusters = self.lock();
        let entry = clusters.entry((namespace.to_owned(), name.to_owned())).or_default();
        if entry.numbers.take().is_some() {
            entry.conditions.clear();
        }
    }

    /// Counts the replacements that are in the previous status but not in the new one.
    fn count_replacements(&self, observed: &Observed, status: &CacheClusterStatus, now: Timestamp) {
        let Some(former) = &observed.cluster.status else { return };
        // Without the ring, the progress of replacements is unknown.
        if observed.ring.is_none() {
            return;
        }
        let mut clusters = self.lock();
        let entry = clusters.entry(key(&observed.cluster)).or_default();
        for was in former.replacing.iter().filter(|was| !was.spare.is_empty()) {
            if status.replacing.iter().any(|is| is.member == was.member && is.spare == was.spare) {
                continue;
            }
            let stays = |member: &str| {
                status.members.iter().any(|report| report.name == member && report.role != MemberRole::Retired)
            };
            let outcome = if stays(&was.member) { GIVEN_UP } else { DONE };
            let count = entry.replacements.entry((was.reason.clone(), outcome)).or_default();
            *count = count.saturating_add(1);
            let name = observed.cluster.name_any();
            let spare = observed.workloads.iter().find(|(id, _)| names::member(&name, **id) == was.spare);
            if let Some(set) = spare.and_then(|(_, spare)| spare.set.as_ref()).filter(|_| outcome == DONE) {
                entry.replacement_seconds.observe(now.duration_since(set.created_at).as_secs_f64());
            }
        }
    }

    /// Removes the series of a deleted cluster.
    pub(crate) fn forget(&self, namespace: &str, name: &str) {
        self.lock().remove(&(namespace.to_owned(), name.to_owned()));
    }

    /// Removes all series, because another operator reports on the clusters now.
    pub(crate) fn forget_all(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, String), ClusterMetrics>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn key(cluster: &CacheCluster) -> (String, String) {
    (cluster.namespace().unwrap_or_default(), cluster.name_any())
}

impl Collector for Clusters {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let clusters = self.lock();
        let labelled = || {
            clusters.iter().map(|((namespace, name), entry)| {
                ([("namespace", namespace.as_str()), ("cachecluster", name.as_str())], entry)
            })
        };
        for (index, (name, help)) in NUMBERS.into_iter().enumerate() {
            let name = format!("cachecluster_{name}");
            let mut family = encoder.encode_descriptor(&name, help, None, MetricType::Gauge)?;
            for (labels, number) in labelled().filter_map(|(labels, entry)| Some((labels, *entry.numbers?.get(index)?)))
            {
                family.encode_family(&labels)?.encode_gauge(&number)?;
            }
        }
        let help = "0 while the operator cannot observe the cluster, and so exports no counts of its shards and copies";
        let mut family = encoder.encode_descriptor("cachecluster_observed", help, None, MetricType::Gauge)?;
        for (labels, entry) in labelled() {
            family.encode_family(&labels)?.encode_gauge(&i64::from(entry.numbers.is_some()))?;
        }
        for (index, (name, help)) in BACKUP_GAUGES.into_iter().enumerate() {
            let name = format!("cachecluster_{name}");
            let mut family = encoder.encode_descriptor(&name, help, None, MetricType::Gauge)?;
            for (labels, number) in
                labelled().filter_map(|(labels, entry)| Some((labels, (*entry.backups.get(index)?)?)))
            {
                family.encode_family(&labels)?.encode_gauge(&number)?;
            }
        }
        let help = "Whether a condition is True, with its current reason";
        let mut family = encoder.encode_descriptor("cachecluster_condition", help, None, MetricType::Gauge)?;
        for ([namespace, cluster], entry) in labelled() {
            for (kind, reason, holds) in &entry.conditions {
                let labels = [namespace, cluster, ("type", kind.as_str()), ("reason", reason.as_str())];
                family.encode_family(&labels)?.encode_gauge(&i64::from(*holds))?;
            }
        }
        let name = "cachecluster_certificate_wrong";
        let help = "1 while the Secret in tls.secretName is missing or invalid";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (labels, entry) in labelled() {
            family.encode_family(&labels)?.encode_gauge(&i64::from(entry.has_wrong_certificate))?;
        }
        let name = "cachecluster_data_lost_timestamp_seconds";
        let help = "When a shard last lost all of its copies";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (labels, entry) in labelled() {
            if let Some(lost) = entry.data_lost {
                family.encode_family(&labels)?.encode_gauge(&lost.as_second())?;
            }
        }
        let help = "Finished replacements of members, by reason and outcome";
        let mut family = encoder.encode_descriptor("replacements", help, None, MetricType::Counter)?;
        for ([namespace, cluster], entry) in labelled() {
            for ((reason, outcome), count) in &entry.replacements {
                let labels = [namespace, cluster, ("reason", reason.as_str()), ("outcome", outcome)];
                family.encode_family(&labels)?.encode_counter::<NoLabelSet, u64, f64>(count, None)?;
            }
        }
        let help = "Time from the creation of a spare until it has replaced its member";
        let mut family = encoder.encode_descriptor("replacement_seconds", help, None, MetricType::Histogram)?;
        for (labels, entry) in labelled() {
            entry.replacement_seconds.encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_plan::observed::{Defaults, StatefulSet, Workload};
    use ringmaster_ring::{MemberId, Ring};
    use serde_json::{Value, json};

    use super::*;
    use crate::metrics::Metrics;

    fn time(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn status(value: Value) -> CacheClusterStatus {
        serde_json::from_value(value).unwrap()
    }

    fn condition(kind: &str, status: &str, reason: &str, message: &str) -> Value {
        let since = "1970-01-01T00:01:00Z";
        json!({"type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": since})
    }

    fn sessions(status: Option<CacheClusterStatus>) -> CacheCluster {
        let mut cluster =
            CacheCluster::new("sessions", serde_json::from_value(json!({"shards": 1, "copies": 2})).unwrap());
        cluster.metadata.namespace = Some("shop".to_owned());
        cluster.status = status;
        cluster
    }

    /// The series with this name, without their common prefix.
    fn series(metrics: &Metrics, name: &str) -> Vec<String> {
        let begin = format!("ringmaster_{name}{{namespace=\"shop\",cachecluster=\"sessions\"");
        let text = metrics.text().unwrap();
        text.lines().filter_map(|line| Some(line.strip_prefix(&begin)?.trim_start_matches(',').to_owned())).collect()
    }

    #[test]
    fn a_status_becomes_numbers_and_conditions_until_its_cluster_is_deleted() {
        let metrics = Metrics::default();
        let current = status(json!({
            "shards": {"wanted": 3, "serving": 2}, "copies": {"wanted": 2, "fewest": 1},
            "conditions": [condition("Ready", "False", "ShardsNotServing", ""), condition("Progressing", "False", "Paused", "")],
        }));
        metrics.clusters.record_status(&sessions(None), &current, time(100));
        for (name, value) in [("shards", 2), ("shards_wanted", 3), ("copies", 1), ("copies_wanted", 2), ("paused", 1)] {
            assert_eq!(series(&metrics, &format!("cachecluster_{name}")), [format!("}} {value}")], "{name}");
        }
        let conditions = ["type=\"Ready\",reason=\"ShardsNotServing\"} 0", "type=\"Progressing\",reason=\"Paused\"} 0"];
        assert_eq!(series(&metrics, "cachecluster_condition"), conditions);
        metrics.clusters.forget("shop", "sessions");
        assert!(!metrics.text().unwrap().contains("sessions"));
    }

    #[test]
    fn each_loss_has_its_time_also_after_a_restart_of_the_operator() {
        let lost = |times: u32| {
            let message = format!("every copy was lost of shard 0: {times} times");
            status(json!({"conditions": [condition("DataLost", "True", "NoCopyLeft", &message)]}))
        };
        let metrics = Metrics::default();
        let name = "cachecluster_data_lost_timestamp_seconds";
        metrics.clusters.record_status(&sessions(None), &status(json!({})), time(100));
        assert!(series(&metrics, name).is_empty());
        metrics.clusters.record_status(&sessions(Some(lost(1))), &lost(1), time(200));
        assert_eq!(series(&metrics, name), ["} 60"]);
        metrics.clusters.record_status(&sessions(Some(lost(1))), &lost(2), time(300));
        metrics.clusters.record_status(&sessions(Some(lost(2))), &lost(2), time(400));
        assert_eq!(series(&metrics, name), ["} 300"]);
    }

    #[test]
    fn a_replacement_counts_when_it_ends() {
        let replacing =
            |spare: &str| json!({"member": "sessions-1", "spare": spare, "reason": "Outdated", "waitingFor": ""});
        let with = |replacing: Vec<Value>, role: &str| {
            status(json!({
                "members": [{"name": "sessions-1", "role": role, "state": "InSync", "lag": 0}], "replacing": replacing,
            }))
        };
        let ring: Ring = serde_json::from_str(include_str!("../../../../ring/tests/golden/ring-0.1.json")).unwrap();
        let set = StatefulSet {
            uid: String::new(),
            template: String::new(),
            recipe: None,
            created_at: time(100),
            deleting: false,
            own_node_required: false,
            restart_requested: false,
            is_scaled: false,
        };
        let spare = Workload { set: Some(set), ..Workload::default() };
        let observed = |former: CacheClusterStatus| Observed {
            cluster: sessions(Some(former)),
            defaults: Defaults::default(),
            identity: None,
            bootstrap: None,
            workloads: BTreeMap::from([(MemberId(3), spare.clone())]),
            volumes: BTreeMap::new(),
            nodes: Default::default(),
            statuses: BTreeMap::new(),
            ring: Some(ring.clone()),
            addresses: Default::default(),
            environment: Default::default(),
        };
        let metrics = Metrics::default();
        let count_between = |former: &CacheClusterStatus, now: &CacheClusterStatus| {
            metrics.clusters.count_replacements(&observed(former.clone()), now, time(130));
        };
        let second = with(vec![replacing("sessions-2")], "Copy");
        let third = with(vec![replacing("sessions-3")], "Copy");
        count_between(&with(vec![replacing("")], "Copy"), &second);
        count_between(&second, &second);
        count_between(&second, &third);
        count_between(&third, &with(Vec::new(), "Retired"));
        let counts = series(&metrics, "replacements_total");
        for (outcome, count) in [("done", 1), ("given_up", 1)] {
            let line = format!("reason=\"Outdated\",outcome=\"{outcome}\"}} {count}");
            assert!(counts.contains(&line), "{line} is not in {counts:?}");
        }
        assert_eq!(series(&metrics, "replacement_seconds_sum"), ["} 30.0"]);
    }
}
