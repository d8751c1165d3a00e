//! How and when members are replaced.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Amount, cel};

/// How members are replaced.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Maintenance {
    /// What happens when a node is cordoned, or tainted by an autoscaler that is about to remove it. `Replace`: its members are
    /// replaced at once. `Ignore`: they stay until they are evicted, as `kubectl drain` does, and are replaced then, one of each
    /// shard at a time. Default: Replace.
    pub on_cordon: OnCordon,
    /// How many members are replaced at a time after the specification has changed, from 1 to 20. Default: 1.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 20", "maintenance.maxSurge must lie between 1 and 20")))]
    pub max_surge: i32,
    /// For how many seconds a lost member may come back by itself, from 1 to 86400. After that it is replaced. Default: 60.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 86400", "maintenance.repairAfterSeconds must lie between 1 and 86400")))]
    pub repair_after_seconds: i32,
    /// For how many seconds a replaced member stays to redirect clients to the others, from 0 to 3600. They are counted from its
    /// last use by a client, and end after ten minutes in any case, or after this time if it is longer. Clients should read the
    /// cluster's topology at least as often. Default: 60.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 0 && self <= 3600", "maintenance.lingerSeconds must lie between 0 and 3600")))]
    pub linger_seconds: i32,
    /// How many bytes a member sends each second, at most, to all members that it fills with data. At least 64Ki. Default: empty,
    /// which is no limit. Example: 50Mi. A change holds for members that are created after it.
    #[schemars(extend("x-kubernetes-validations" = cel("string(self) == '' || (string(self).size() <= 32 && isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('64Ki')) >= 0)", "maintenance.syncBytesPerSecond must be empty or a quantity of at least 64Ki, for example 50Mi")))]
    #[serde(skip_serializing_if = "Amount::is_none")]
    pub sync_bytes_per_second: Amount,
    /// For how many seconds the first member of another image has to follow its primary, and then for how many it has to serve, before
    /// any other member is made from that image. From 0 to 86400; with 0 there is no canary, and no roll is aborted. Default: 60.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 0 && self <= 86400", "maintenance.canarySeconds must lie between 0 and 86400")))]
    #[serde(skip_serializing_if = "is_default_canary")]
    pub canary_seconds: i32,
    /// With `true` the operator leaves everything as it is: no member is added, replaced or removed, also where somebody drains its
    /// node. The members go on by themselves, with failovers, too. Users and passwords still follow. Default: false.
    #[serde(skip_serializing_if = "is_false")]
    pub paused: bool,
    /// When members may be replaced that nobody waits for, as after a change of the specification. Drains and the repair of lost
    /// members wait for no window. Default: at any time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<Window>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks for it")]
fn is_false(flag: &bool) -> bool {
    !flag
}

const CANARY_S: i32 = 60;

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks for it")]
fn is_default_canary(seconds: &i32) -> bool {
    *seconds == CANARY_S
}

impl Default for Maintenance {
    fn default() -> Self {
        Self {
            on_cordon: OnCordon::Replace,
            max_surge: 1,
            repair_after_seconds: 60,
            linger_seconds: 60,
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

/// A time of the week.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Window {
    /// On which days it opens. Default: on every day. Example: `[Sat, Sun]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub days: Vec<Day>,
    /// When it opens, in hours and minutes. Example: "02:00".
    #[schemars(extend("x-kubernetes-validations" = cel("self.matches('^([01][0-9]|2[0-3]):[0-5][0-9]$')", "maintenance.window.from must be a time from 00:00 to 23:59, for example \"02:00\""), "maxLength" = 16))]
    pub from: String,
    /// For how many hours it stays open, from 1 to 24. A replacement that has begun is brought to its end.
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 24", "maintenance.window.hours must lie between 1 and 24")))]
    pub hours: i32,
    /// The time zone of `from`, by its name in the IANA's database. Default: UTC. Example: Europe/Berlin.
    #[serde(default = "utc")]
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
