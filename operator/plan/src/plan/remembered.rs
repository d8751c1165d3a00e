//! What the operator wrote into the status with an earlier plan and reads again: the only thing that it remembers.
//!
//! The status may be lost at any time, as where somebody restores a `CacheCluster` from a backup. Each function says what
//! that costs: mostly time, and neither a copy nor the end of what is under way.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use ringmaster_ring::{FeatureLevel, Generation, MemberId, RingEpoch};

use super::backups::RESTORED;
use super::view::{NOT_FORMED, NOT_SERVING};
use crate::crd::{CacheCluster, CanaryReport, FollowStatus, MemberReport, Stage, StallReport};
use crate::{Timestamp, names};

#[derive(Clone, Copy, Debug)]
pub(super) struct Remembered<'a> {
    cluster: &'a CacheCluster,
    /// Whether it is written down, outside of the status, who may form a ring.
    is_birth_recorded: bool,
    now: Timestamp,
}

impl<'a> Remembered<'a> {
    pub(super) fn new(cluster: &'a CacheCluster, is_birth_recorded: bool, now: Timestamp) -> Self {
        Self { cluster, is_birth_recorded, now }
    }

    /// Since when a member has been absent. Lost: it has `repairAfterSeconds` once more to come back.
    pub(super) fn absent_since(&self, id: MemberId) -> Option<Timestamp> {
        self.past(self.report(id)?.absent_since.as_ref())
    }

    /// Since when a member has received nothing beyond `received`. Lost: it has a minute once more to receive something.
    pub(super) fn stalled_since(&self, id: MemberId, received: i64) -> Option<Timestamp> {
        let report = self.report(id).filter(|report| report.received == Some(received))?;
        self.past(report.stalled_since.as_ref())
    }

    /// Since when a member has not answered. Lost: people are told half a minute later.
    pub(super) fn silent_since(&self, id: MemberId) -> Option<Timestamp> {
        self.past(self.report(id)?.silent_since.as_ref())
    }

    /// When a better place was last sought for a member in vain. Lost: it is sought once more, by a spare that is taken back.
    pub(super) fn placement_tried(&self, id: MemberId) -> Option<Timestamp> {
        self.past(self.report(id)?.placement_tried.as_ref())
    }

    /// What the last spare for a member was made from, if that did not start. Lost: the next spare is made from it as well,
    /// and taken back after two minutes.
    pub(super) fn failed_template(&self, id: MemberId) -> Option<&'a str> {
        self.report(id).map(|report| report.failed_template.as_str()).filter(|template| !template.is_empty())
    }

    /// The node on which the last spare for a member was lost. Lost: the next spare may go there as well, and is lost again.
    pub(super) fn spare_lost_on(&self, id: MemberId) -> Option<&'a str> {
        self.report(id).map(|report| report.spare_lost_on.as_str()).filter(|node| !node.is_empty())
    }

    /// Since when the pod of a member is to be resized. Lost: it has half a minute once more.
    pub(super) fn resizing_since(&self, id: MemberId) -> Option<Timestamp> {
        self.past(self.report(id)?.resizing_since.as_ref())
    }

    /// How far a canary has come, or why it was aborted. Lost: its trial begins anew, and an image that was refused gets one more canary.
    pub(super) fn canary(&self) -> Option<&'a CanaryReport> {
        self.cluster.status.as_ref()?.canary.as_ref()
    }

    /// The moves that found their target full under the present specification. Lost: each is tried once more.
    pub(super) fn stalls(&self) -> &'a [StallReport] {
        let generation = self.cluster.metadata.generation.unwrap_or_default();
        let status = self.cluster.status.as_ref().filter(|status| status.observed_generation == generation);
        status.map(|status| status.stalls.as_slice()).unwrap_or_default()
    }

    /// Whether some shard has not been served for so long. Lost: people are told so much later.
    pub(super) fn has_not_served_for(&self, seconds: i64) -> bool {
        let ready = self.condition("Ready").filter(|ready| ready.reason == NOT_SERVING);
        let since = ready.and_then(|ready| self.past(Some(&ready.last_transition_time)));
        since.is_some_and(|since| self.now.as_second().saturating_sub(since.as_second()) >= seconds)
    }

    /// Whether clients could use the cluster. Lost: one whose Services were made a moment ago is not ready until clients are told of these.
    pub(super) fn was_ready(&self) -> bool {
        self.condition("Ready").is_some_and(|ready| ready.status == "True")
    }

    /// Whether this cluster had a ring before: then it exists, whoever can be asked now. Lost: the record of who may form a
    /// ring counts instead, so that a ring that was about to be formed is taken for one that was.
    pub(super) fn ring_was_known(&self) -> bool {
        match self.condition("Ready") {
            Some(ready) => ready.reason != NOT_FORMED,
            None => self.is_birth_recorded,
        }
    }

    /// What was said of lost data while the ring could be asked, which counts the losses. Lost: nothing is said of them until
    /// it can be asked again.
    pub(super) fn data_loss(&self) -> Option<&'a Condition> {
        self.condition("DataLost").filter(|condition| condition.status == "True")
    }

    /// Whether the restore of a backup had ended. Lost: the first ring tells it again. If that is lost as well, the next one begins empty and
    /// says `DataLost`.
    pub(super) fn was_restored(&self) -> Option<bool> {
        self.condition(RESTORED).map(|condition| condition.status == "True")
    }

    /// What an import left out. Lost: only the log of its Job says so.
    pub(super) fn import_warnings(&self) -> &'a [String] {
        self.cluster.status.as_ref().map(|status| status.import_warnings.as_slice()).unwrap_or_default()
    }

    /// How far a migration was. Lost: the ring tells it again. If that is lost as well, no other ring is formed.
    pub(super) fn follow(&self) -> Option<&'a FollowStatus> {
        self.cluster.status.as_ref()?.follow.as_ref()
    }

    /// Whether a cluster that has followed a source is known to have cut over. Lost: as for [`Self::follow`].
    pub(super) fn has_cut_over(&self) -> bool {
        let has_seen_ring = self.cluster.status.as_ref().is_some_and(|status| status.ring_epoch.is_some());
        let has_ended = has_seen_ring && self.cluster.spec.follow.is_none();
        self.follow().map_or(has_ended, |follow| follow.stage == Stage::Serving)
    }

    /// The newest ring of a generation that was seen. Lost: it is learnt anew from a majority of the voters. Without one, a recovery says
    /// that it cannot tell whether a copy that is left was taken out of the in-sync set.
    pub(super) fn newest_ring(&self, generation: Generation) -> Option<RingEpoch> {
        let status = self.cluster.status.as_ref().filter(|status| status.ring_generation == generation.0)?;
        u64::try_from(status.ring_epoch?).ok().map(RingEpoch)
    }

    /// The feature level of a generation's ring. Lost: it is read from the ring again.
    pub(super) fn feature_level(&self, generation: Generation) -> Option<FeatureLevel> {
        self.cluster.status.as_ref()?.level_of(generation)
    }

    /// What members were made from that name no image, where the Secret that says so is gone. Lost: members seem outdated, and
    /// stay, since nothing is changed without the Secret.
    pub(super) fn image(&self) -> Option<&'a str> {
        self.cluster.status.as_ref().map(|status| status.image.as_str()).filter(|image| !image.is_empty())
    }

    /// Since when a condition has had this status. Lost: it seems younger than it is.
    pub(super) fn condition_since(&self, kind: &str, status: &str) -> Option<Timestamp> {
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

    /// Another operator may have written the time, by a clock that is ahead of this one: what has begun has begun by now.
    fn past(&self, written: Option<&Time>) -> Option<Timestamp> {
        written.map(|time| time.0.min(self.now))
    }
}
