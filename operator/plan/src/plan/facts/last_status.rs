//! Reads back the status that an earlier plan wrote. This is the only state that the operator keeps between plans.
//!
//! The status may be lost at any time, for example when a `CacheCluster` is restored from a backup. Each method states
//! what that costs: usually time, and never a copy or an operation in progress.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use ringmaster_ring::{FeatureLevel, Generation, MemberId, RingEpoch};

use super::vocabulary::{NOT_FORMED, NOT_SERVING, RESTORED};
use crate::crd::{CacheCluster, CanaryReport, ConnectionCount, FollowStatus, MemberReport, Stage, StallReport};
use crate::{Timestamp, names};

#[derive(Clone, Copy, Debug)]
pub(crate) struct LastStatus<'a> {
    cluster: &'a CacheCluster,
    /// Whether the bootstrap record exists, which is stored outside the status.
    has_bootstrap_record: bool,
    now: Timestamp,
}

impl<'a> LastStatus<'a> {
    pub(crate) fn new(cluster: &'a CacheCluster, has_bootstrap_record: bool, now: Timestamp) -> Self {
        Self { cluster, has_bootstrap_record, now }
    }

    /// The connections that were last reported. If the status is lost, the current ones are reported.
    pub(crate) fn connections(&self) -> Option<ConnectionCount> {
        self.cluster.status.as_ref()?.connections
    }

    /// Since when a member has been absent. If the status is lost, the member gets another `repairAfterSeconds` to come
    /// back.
    pub(crate) fn absent_since(&self, id: MemberId) -> Option<Timestamp> {
        self.past(self.report(id)?.absent_since.as_ref())
    }

    /// Since when a member's progress has been stuck at `received`. If the status is lost, the member gets another
    /// minute.
    pub(crate) fn stalled_since(&self, id: MemberId, received: i64) -> Option<Timestamp> {
        let report = self.report(id).filter(|report| report.received == Some(received))?;
        self.past(report.stalled_since.as_ref())
    }

    /// Since when a member has not responded. If the status is lost, this is reported half a minute later.
    pub(crate) fn silent_since(&self, id: MemberId) -> Option<Timestamp> {
        self.past(self.report(id)?.silent_since.as_ref())
    }

    /// When the last search for a better node for a member failed. If the status is lost, one more spare is created and
    /// cancelled.
    pub(crate) fn placement_tried(&self, id: MemberId) -> Option<Timestamp> {
        self.past(self.report(id)?.placement_tried.as_ref())
    }

    /// The template hash of a member's last spare, if that spare did not start. If the status is lost, the next spare
    /// uses the same template, and is cancelled after two minutes.
    pub(crate) fn failed_template(&self, id: MemberId) -> Option<&'a str> {
        self.report(id).map(|report| report.failed_template.as_str()).filter(|template| !template.is_empty())
    }

    /// The node on which a member's last spare was lost. If the status is lost, the next spare may be scheduled and
    /// lost there too.
    pub(crate) fn spare_lost_on(&self, id: MemberId) -> Option<&'a str> {
        self.report(id).map(|report| report.spare_lost_on.as_str()).filter(|node| !node.is_empty())
    }

    /// When the resize of a member's pod was requested. If the status is lost, the resize gets another half minute.
    pub(crate) fn resizing_since(&self, id: MemberId) -> Option<Timestamp> {
        self.past(self.report(id)?.resizing_since.as_ref())
    }

    /// When the operator first tried to create a member's StatefulSet. If the status is lost, a refused spare gets another
    /// two minutes.
    pub(crate) fn creating_since(&self, id: MemberId) -> Option<Timestamp> {
        self.past(self.report(id)?.creating_since.as_ref())
    }

    /// The canary's progress, or why it was aborted. If the status is lost, its trial restarts, and a rejected image
    /// gets one more canary.
    pub(crate) fn canary(&self) -> Option<&'a CanaryReport> {
        self.cluster.status.as_ref()?.canary.as_ref()
    }

    /// The slot migrations that found their target full under the current spec. If the status is lost, each is retried
    /// once.
    pub(crate) fn stalls(&self) -> &'a [StallReport] {
        let generation = self.cluster.metadata.generation.unwrap_or_default();
        let status = self.cluster.status.as_ref().filter(|status| status.observed_generation == generation);
        status.map(|status| status.stalls.as_slice()).unwrap_or_default()
    }

    /// Whether some shard has been unavailable for `seconds`. If the status is lost, the report is delayed by that
    /// long.
    pub(crate) fn is_unavailable_for(&self, seconds: i64) -> bool {
        let ready = self.condition("Ready").filter(|ready| ready.reason == NOT_SERVING);
        let since = ready.and_then(|ready| self.past(Some(&ready.last_transition_time)));
        since.is_some_and(|since| self.now.as_second().saturating_sub(since.as_second()) >= seconds)
    }

    /// Whether the cluster was ready. If the status is lost, a cluster with newly created Services is not ready until
    /// they are advertised.
    pub(crate) fn was_ready(&self) -> bool {
        self.condition("Ready").is_some_and(|ready| ready.status == "True")
    }

    /// Whether this cluster had a ring before, which then exists even if no member responds now. If the status is lost,
    /// the bootstrap record is used instead, so a ring that was only about to be formed counts as formed.
    pub(crate) fn ring_was_known(&self) -> bool {
        match self.condition("Ready") {
            Some(ready) => ready.reason != NOT_FORMED,
            None => self.has_bootstrap_record,
        }
    }

    /// The `DataLost` condition from when the ring, which counts the losses, was last reachable. If the status is lost,
    /// no loss is reported until the ring is reachable again.
    pub(crate) fn data_loss(&self) -> Option<&'a Condition> {
        self.condition("DataLost").filter(|condition| condition.status == "True")
    }

    /// Whether the restore had finished. If the status is lost, the first generation's ring reports it again. If that
    /// ring is lost too, the next one starts empty and reports `DataLost`.
    pub(crate) fn was_restored(&self) -> Option<bool> {
        self.condition(RESTORED).map(|condition| condition.status == "True")
    }

    /// The warnings about what an import skipped. If the status is lost, they remain only in the Job's log.
    pub(crate) fn import_warnings(&self) -> &'a [String] {
        self.cluster.status.as_ref().map(|status| status.import_warnings.as_slice()).unwrap_or_default()
    }

    /// The state of the migration from a source. If the status is lost, the ring reports it again. If the ring is lost
    /// too, no new ring is formed.
    pub(crate) fn follow(&self) -> Option<&'a FollowStatus> {
        self.cluster.status.as_ref()?.follow.as_ref()
    }

    /// Whether a cluster that followed a source is known to have cut over. If the status is lost, see [`Self::follow`].
    pub(crate) fn has_cut_over(&self) -> bool {
        let has_seen_ring = self.cluster.status.as_ref().is_some_and(|status| status.ring_epoch.is_some());
        let has_ended = has_seen_ring && self.cluster.spec.follow.is_none();
        self.follow().map_or(has_ended, |follow| follow.stage == Stage::Serving)
    }

    /// The newest ring epoch seen in a generation. If the status is lost, it is read again from a majority of the
    /// voters. Without a majority, a recovery warns that it cannot tell whether a surviving copy was removed from the
    /// in-sync set.
    pub(crate) fn newest_ring(&self, generation: Generation) -> Option<RingEpoch> {
        let status = self.cluster.status.as_ref().filter(|status| status.ring_generation == generation.0)?;
        u64::try_from(status.ring_epoch?).ok().map(RingEpoch)
    }

    /// The feature level of a generation's ring. If the status is lost, it is read from the ring again.
    pub(crate) fn feature_level(&self, generation: Generation) -> Option<FeatureLevel> {
        self.cluster.status.as_ref()?.level_of(generation)
    }

    /// The members' default image, for when the identity Secret that records it is missing. If the status is lost too,
    /// members appear outdated, but are kept because nothing is changed without that Secret.
    pub(crate) fn image(&self) -> Option<&'a str> {
        self.cluster.status.as_ref().map(|status| status.image.as_str()).filter(|image| !image.is_empty())
    }

    /// Since when a condition has had this value. If the status is lost, the condition appears newer than it is.
    pub(crate) fn condition_since(&self, kind: &str, status: &str) -> Option<Timestamp> {
        let condition = self.condition(kind).filter(|condition| condition.status == status)?;
        self.past(Some(&condition.last_transition_time))
    }

    fn condition(&self, kind: &str) -> Option<&'a Condition> {
        self.cluster.status.as_ref()?.conditions.iter().find(|condition| condition.type_ == kind)
    }

    fn report(&self, id: MemberId) -> Option<&'a MemberReport> {
        let name = names::member(self.cluster.metadata.name.as_deref()?, id);
        self.cluster.status.as_ref()?.members.iter().find(|report| report.name == name)
    }

    /// Caps a timestamp at the current time, because another operator may have written it with a clock that is ahead.
    fn past(&self, written: Option<&Time>) -> Option<Timestamp> {
        written.map(|time| time.0.min(self.now))
    }
}
