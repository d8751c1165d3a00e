//! How and when members are replaced.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Amount, cel, rules};

/// How and when the operator replaces members.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Maintenance {
    /// What happens when a node is cordoned, or tainted by an autoscaler that is about to remove it. `Replace`: its
    /// members are replaced immediately. `Ignore`: they stay until they are evicted, for example by `kubectl drain`,
    /// and are then replaced, one per shard at a time. Default: `Replace`.
    pub on_cordon: OnCordon,
    /// What happens when a quota or full nodes leave no room for a spare. `Wait`: the replacement waits. `ReplaceInPlace`:
    /// the operator stops one replica of a shard at a time and gives its room to the spare, so that drains and rolling
    /// updates finish. The shard has one copy fewer meanwhile, and the replica's clients must reconnect. It needs more
    /// `copies` than `consistency.minInSync`. Default: `Wait`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_no_room: Option<OnNoRoom>,
    /// The number of members that a rolling update replaces at a time, from 1 to 20. Default: automatic, which is a
    /// quarter of the members, at most 16, and one per shard.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 20", "maintenance.maxSurge must be between 1 and 20")))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_surge: Option<i32>,
    /// How long the operator waits for a lost member to come back before replacing it, in seconds from 1 to 86400.
    /// Default: `60`.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 86400", "maintenance.repairAfterSeconds must be between 1 and 86400")))]
    pub repair_after_seconds: i32,
    /// How long a replaced member keeps running to redirect clients, in seconds from 0 to 3600, counted from its last
    /// client request. The member stops after ten minutes in any case, or after this time if that is longer. Clients
    /// should refresh the cluster topology at least this often. Default: automatic, which is a few seconds if clients
    /// find another member at the same address, and otherwise 60.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 0 && self <= 3600", "maintenance.lingerSeconds must be between 0 and 3600")))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub linger_seconds: Option<i32>,
    /// The bandwidth limit for all the full syncs that one member sends, in bytes per second, at least `64Ki`. Default:
    /// no limit. Example: `50Mi`. Changes apply only to members that are created afterwards.
    #[schemars(extend("x-kubernetes-validations" = cel("string(self) == '' || (string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Ki')) >= 0)", "maintenance.syncBytesPerSecond must be empty or a quantity of at least 64Ki, for example 50Mi")))]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub sync_bytes_per_second: Amount,
    /// How long the first member with a new image (the canary) must run as a replica, and then again as a primary,
    /// before the rolling update continues, in seconds from 0 to 86400. `0` disables the canary and automatic rollback.
    /// Default: `60`.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 0 && self <= 86400", "maintenance.canarySeconds must be between 0 and 86400")))]
    #[serde(skip_serializing_if = "is_default_canary")]
    pub canary_seconds: i32,
    /// With `true`, the operator does not add, replace or remove members, even when their node is drained. Members keep
    /// serving and still fail over, and the Services follow. Changes to users and passwords still apply. Default: `false`.
    #[serde(skip_serializing_if = "is_false")]
    pub paused: bool,
    /// The maintenance window. Rolling updates and other replacements that are not urgent start only inside it. Drains
    /// and repairs of lost members start immediately. Default: no window, so replacements start at any time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<Window>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn is_false(flag: &bool) -> bool {
    !flag
}

const CANARY_S: i32 = 60;

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn is_default_canary(seconds: &i32) -> bool {
    *seconds == CANARY_S
}

impl Maintenance {
    /// `maxSurge`, or none for automatic.
    #[must_use]
    pub fn surge_max(&self) -> Option<usize> {
        self.max_surge.map(|members| usize::try_from(members).unwrap_or(0))
    }

    /// `lingerSeconds`, or none for automatic.
    #[must_use]
    pub fn linger_s(&self) -> Option<u32> {
        self.linger_seconds.map(|seconds| u32::try_from(seconds).unwrap_or(0))
    }
}

impl Default for Maintenance {
    fn default() -> Self {
        Self {
            on_cordon: OnCordon::Replace,
            on_no_room: None,
            max_surge: None,
            repair_after_seconds: 60,
            linger_seconds: None,
            sync_bytes_per_second: Amount::default(),
            canary_seconds: CANARY_S,
            paused: false,
            window: None,
        }
    }
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnCordon {
    Replace,
    Ignore,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnNoRoom {
    #[default]
    Wait,
    ReplaceInPlace,
}

/// A weekly maintenance window.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Window {
    /// The days on which the window opens. Default: every day. Example: `[Sat, Sun]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub days: Vec<Day>,
    /// The time at which the window opens, as `HH:MM`. Example: `"02:00"`.
    #[schemars(extend("x-kubernetes-validations" = cel("self.matches('^([01][0-9]|2[0-3]):[0-5][0-9]$')", "maintenance.window.from must be a time from 00:00 to 23:59, for example \"02:00\""), "maxLength" = 16))]
    pub from: String,
    /// The length of the window, in hours from 1 to 24. A replacement that is in progress when the window closes is
    /// completed.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 24", "maintenance.window.hours must be between 1 and 24")))]
    pub hours: i32,
    /// The IANA time zone of `from`. Default: `UTC`. Example: `Europe/Berlin`.
    #[serde(default = "utc")]
    #[schemars(extend("maxLength" = 64, "x-kubernetes-validations" = [rules::time_zone()]))]
    pub time_zone: String,
}

fn utc() -> String {
    "UTC".to_owned()
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Day {
    Mon,
    Tue,
    Wed,
    Thu,
    Fri,
    Sat,
    Sun,
}
