//! The state of a cluster that continuously copies (*follows*) a Redis or Valkey server, its source, until the
//! cut-over.
//!
//! Following is an open-ended restore: [`Settings::restoring`] stays set until [`Command::CutOver`].
//!
//! ```text
//! Forwarding ⇄ Holding ─ CutOver ─▶ Serving
//! ```
//!
//! [`Command::CutOver`]: crate::Command::CutOver

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Rejection, Ring, Settings, ShardEpoch, ShardId, Version};

/// A former primary may still relay a reply from the source for this long after it last held its lease.
pub const LATE_REPLY_MAX: Duration = Duration::from_secs(4);
/// A cut-over starts only after every primary has served this long in its epoch. By then, no former primary can relay a
/// late reply.
pub const SETTLED_AFTER: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FollowSettings {
    /// A [`SourceUrl`](crate::SourceUrl), which never contains a password.
    pub url: String,
    pub stage: FollowStage,
    pub wanted: FollowRequests,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowStage {
    /// Primaries forward requests to the source.
    Forwarding,
    /// Primaries pause requests, for [`FollowRequests::hold_ms`] at most.
    Holding,
    /// The cluster serves its own data.
    Serving { writes: SourceWrites },
}

/// How many write commands each primary of the source had executed at the cut-over, by its `run_id`. The extra key
/// `min-replicas-to-write` holds that setting's value from before writes were blocked on the source.
pub type SourceWrites = BTreeMap<String, u64>;

/// The `CacheCluster`'s requests to the bridge. They travel in the ring, because the bridge has no access to the API
/// server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FollowRequests {
    pub cut_over: bool,
    /// Cut over even if the source cannot be paused or made to refuse writes, or does not list its clients.
    pub unfenced: bool,
    /// Cut over even if applications are still connected to the source.
    pub ignore_clients: bool,
    pub hold_ms: u32,
    /// Each new value requests a verification, whose result repeats the value.
    pub verify: String,
    /// Further requests, separated by spaces: the losses that the user has accepted, [`COPY_REQUEST`] and [`VOLUMES`].
    /// They share this field because members of every version preserve it.
    #[serde(rename = "acceptEmpty")]
    pub words: String,
}

/// The prefix of a word in [`FollowRequests::words`]. Each change of that word requests a new full copy.
pub const COPY_REQUEST: &str = "copy=";
/// The prefix of a word in [`FollowRequests::words`] that says that the cluster has volumes. Its `storage.sync` follows.
pub const VOLUMES: &str = "volumes=";
/// The accepted loss that lets a cut-over serve the copy without the source's last writes.
pub const SOURCE_LOST: &str = "SourceLost";

impl FollowRequests {
    /// Whether the user has accepted `loss`: the name of a kind of data loss, or the ID of a source that is allowed to
    /// erase the cluster's copy.
    #[must_use]
    pub fn accepts(&self, loss: &str) -> bool {
        self.words.split(' ').any(|word| word == loss)
    }

    #[must_use]
    pub fn copy_request(&self) -> Option<&str> {
        self.words.split(' ').find_map(|word| word.strip_prefix(COPY_REQUEST))
    }

    /// The `storage.sync` of the cluster's volumes. `None` if its data does not outlive its pods.
    #[must_use]
    pub fn volume_sync(&self) -> Option<&str> {
        self.words.split(' ').find_map(|word| word.strip_prefix(VOLUMES))
    }
}

impl Default for FollowRequests {
    fn default() -> Self {
        let (verify, words) = Default::default();
        Self { cut_over: false, unfenced: false, ignore_clients: false, hold_ms: 2_000, verify, words }
    }
}

impl FollowStage {
    #[must_use]
    pub fn is_serving(&self) -> bool {
        matches!(self, Self::Serving { .. })
    }
}

impl Settings {
    #[must_use]
    pub fn stage(&self) -> Option<&FollowStage> {
        self.following.as_ref().map(|following| &following.stage)
    }

    /// The same settings at another stage.
    #[must_use]
    pub fn with_stage(&self, stage: FollowStage) -> Self {
        let following = self.following.clone().map(|following| Box::new(FollowSettings { stage, ..*following }));
        Self { following, ..self.clone() }
    }

    /// Refuses a settings change that would start a migration from a source, skip the cut-over, or undo the cut-over.
    pub(crate) fn check_following(&self, next: &Self) -> Result<(), Rejection> {
        let is_allowed = match (self.stage(), next.stage()) {
            (None, after) => after.is_none(),
            (Some(before), after) if before.is_serving() => after.is_none_or(|after| after == before),
            (Some(_), after) => after.is_some_and(|after| !after.is_serving()) && next.restoring.is_some(),
        };
        let why = "following begins when the ring is formed, and ends with a cut-over";
        if is_allowed { Ok(()) } else { Err(Rejection::BadSettings { why: why.to_owned() }) }
    }
}

impl Ring {
    /// The epoch of each shard that owns slots.
    #[must_use]
    pub fn epochs(&self) -> BTreeMap<ShardId, ShardEpoch> {
        let with_slots = self.shards.iter().filter(|(_, shard)| !shard.slots.is_empty());
        with_slots.map(|(id, shard)| (*id, shard.epoch)).collect()
    }

    /// Commits the cut-over. Fails if the settings version has changed, since primaries may have resumed forwarding, or
    /// if a shard's epoch has changed, since that shard may lack data.
    pub(crate) fn cut_over(
        &mut self,
        if_version: Version,
        if_epochs: &BTreeMap<ShardId, ShardEpoch>,
        writes: SourceWrites,
    ) -> Result<(), Rejection> {
        if if_version != self.settings_version {
            return Err(Rejection::StaleVersion { named: if_version, now: self.settings_version });
        }
        if self.settings.stage() != Some(&FollowStage::Holding) {
            return Err(Rejection::BadSettings { why: "a cut-over needs the stage Holding".to_owned() });
        }
        for (shard, now) in self.epochs() {
            let named = if_epochs.get(&shard).copied().unwrap_or_default();
            if named != now {
                return Err(Rejection::StaleEpoch { named, now });
            }
        }
        self.settings = Settings { restoring: None, ..self.settings.with_stage(FollowStage::Serving { writes }) };
        self.settings_version = self.settings_version.next();
        Ok(())
    }
}
