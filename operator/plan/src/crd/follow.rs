//! Migration from a running Redis or Valkey: `spec.follow`, `spec.sentinel`, and their status.

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{cel, cels};

/// Until the cut-over the source has the only complete copy of the data.
pub(super) const REMOVED_AFTER_CUT_OVER: &str = "has(self.spec.follow) || !has(oldSelf.spec.follow) \
    || has(self.status) && has(self.status.follow) && self.status.follow.stage == 'Serving'";
pub(super) const CUT_OVER_IS_FINAL: &str = "!has(self.spec.follow) || !has(oldSelf.spec.follow) \
    || self.spec.follow.serve == 'Here' || oldSelf.spec.follow.serve == 'Source' \
    || !has(self.status) || !has(self.status.follow) || self.status.follow.stage != 'Serving'";

/// The running Redis or Valkey to migrate from.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Follow {
    /// The address of the source: `redis://HOST:PORT` for a server or any node of a cluster, or
    /// `redis+sentinel://HOST:PORT/NAME` for Sentinel. Write `rediss` for TLS, and separate several hosts with commas.
    /// It can be corrected until the cut-over. Example: `redis://old:6379`.
    #[schemars(extend("maxLength" = 1024, "x-kubernetes-validations" = cels([
        ("!self.contains('@') && !self.contains('?')", "follow.url must not contain a user, a password or options: put credentials into the Secret that follow.secretName names"),
        ("self.matches('(?i)^(redis|valkey)s?(://[^/]+(/0?)?|[-+]sentinel://[^/]+/[^/]+/?)$')", "follow.url must look like redis://old:6379 or redis+sentinel://old:26379/mymaster, with rediss for TLS and without a database"),
    ])))]
    pub url: String,
    /// A Secret in this namespace with the source's credentials. All keys are optional: `username`, `password`,
    /// `sentinel-username`, `sentinel-password`, `ca.crt`, `tls.crt`, `tls.key`, and `password.USER` for each restricted
    /// user that runs scripts. Default: none. Referencing a different Secret starts a rolling update.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = [super::rules::object_name("secretName")]))]
    pub secret_name: String,
    /// Who executes requests. `Source`: members forward them to the source. `Here`: the cluster cuts over as soon as it
    /// safely can. It can be set back to `Source` only until the cut-over has happened. Default: `Source`.
    #[serde(default)]
    pub serve: Serve,
    /// Glob patterns of keys that are not copied, such as the values of modules. Default: none. Example: `["tmp:*"]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skip_keys: Vec<String>,
    /// Cut over even if the source cannot be paused or made to reject writes, as at managed services. Writes that
    /// bypass this cluster may then be lost. Default: `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfenced: bool,
    /// Cut over even if applications are still connected to the source. Default: `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignore_clients: bool,
    /// The losses that do not stop the migration. A warning in the status names each one when it applies. Default:
    /// none. Example: `[TooLittleMemory]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub accept: Vec<Loss>,
    /// How long an attempt to cut over may hold requests, in seconds from 1 to 30. After that, members forward them
    /// again. Default: `2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-validations" = cel("self >= 1 && self <= 30", "follow.holdSeconds must be between 1 and 30")))]
    pub hold_seconds: Option<i32>,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Serve {
    #[default]
    Source,
    Here,
}

/// The reason for refusing a cut-over that `follow.ignoreClients` overrides.
pub const CLIENTS_AT_SOURCE: &str = "ClientsAtSource";
/// The reason for refusing a cut-over that `follow.unfenced` overrides.
pub const CANNOT_FENCE: &str = "CannotFence";

/// A loss that stops a migration unless `follow.accept` names it.
#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Loss {
    TooLittleMemory,
    LargeKeys,
    Eviction,
    Persistence,
    Scripts,
    Buckets,
    Tags,
    SourceFull,
    SourceLost,
}

impl Loss {
    pub const ALL: [Self; 9] = [
        Self::TooLittleMemory,
        Self::LargeKeys,
        Self::Eviction,
        Self::Persistence,
        Self::Scripts,
        Self::Buckets,
        Self::Tags,
        Self::SourceFull,
        Self::SourceLost,
    ];

    /// Its name in the spec, which is also the reason in the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::TooLittleMemory => "TooLittleMemory",
            Self::LargeKeys => "LargeKeys",
            Self::Eviction => "Eviction",
            Self::Persistence => "Persistence",
            Self::Scripts => "Scripts",
            Self::Buckets => "Buckets",
            Self::Tags => "Tags",
            Self::SourceFull => "SourceFull",
            Self::SourceLost => ringmaster_ring::SOURCE_LOST,
        }
    }
}

/// Answers for clients that are configured for Redis Sentinel.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sentinel {
    /// The name of the primary that clients ask for. Example: `mymaster`.
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = cel("self.matches('^[!-~]+$')", "sentinel.name must be printable ASCII without spaces, for example mymaster")))]
    pub name: String,
}

/// The state of a migration.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FollowStatus {
    /// `Forwarding`: the source executes requests. `Holding`: requests wait for the cut-over. `Serving`: the cluster
    /// has cut over, and serves its own data.
    pub stage: Stage,
    /// How far the full copy is, while one is running.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub progress: String,
    /// How far the copy is behind the source, in milliseconds, rounded up to 100 or a higher power of ten.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<i64>,
    /// Up to 20 applications that are still connected to the source.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clients_at_source: Vec<String>,
    /// What does not carry over, such as users, settings and unsupported commands.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Why copying has stopped or, after the cut-over, what is wrong at the source.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<FollowProblem>,
    /// The latest comparison of the source with the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verification: Option<VerificationStatus>,
    /// Whether a cut-over may happen at any moment. It stays true until a withdrawal has reached the members.
    pub cut_over_pending: bool,
    /// Why the requested cut-over has not happened yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cut_over_problem: Option<FollowProblem>,
    /// When the operator first saw that the cluster had cut over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cut_over_at: Option<Time>,
    /// How long the cut-over held requests, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_ms: Option<i64>,
    /// Whether every server of the source rejects writes.
    pub fenced: bool,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    #[default]
    Forwarding,
    Holding,
    Serving,
}

impl From<&ringmaster_ring::FollowStage> for Stage {
    fn from(stage: &ringmaster_ring::FollowStage) -> Self {
        match stage {
            ringmaster_ring::FollowStage::Forwarding => Self::Forwarding,
            ringmaster_ring::FollowStage::Holding => Self::Holding,
            ringmaster_ring::FollowStage::Serving { .. } => Self::Serving,
        }
    }
}

/// What holds up a migration.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowProblem {
    /// The cause, in one word.
    pub reason: String,
    /// A human-readable explanation.
    pub message: String,
}

impl fmt::Display for FollowProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.reason, self.message)
    }
}

/// A comparison of the source with the cluster. Counts are rounded down while it runs.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VerificationStatus {
    /// The value of the annotation `ringmaster.dev/verify` when it began. A new value starts another comparison. One
    /// that begins with `repair` copies differing keys again, and one that begins with `dry-run` also lists `obstacles`.
    pub request: String,
    /// Whether it has ended.
    pub finished: bool,
    /// Whether it has ended without an error or a difference.
    pub passed: bool,
    /// The number of keys with the same value and expiry on both sides.
    pub equal: i64,
    /// The number of keys that differ, or that only one side has.
    pub different: i64,
    /// The number of keys that were not compared, because they changed during every attempt, or exceed 64 MiB or
    /// what the source's free memory allows.
    pub busy: i64,
    /// The number of keys that differed and were copied again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repaired: Option<i64>,
    /// After a dry run: what refuses a cut-over unless a flag allows it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub obstacles: Vec<FollowProblem>,
    /// Some of the different and busy keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub examples: Vec<String>,
    /// Why it could not finish.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

impl fmt::Display for VerificationStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { request: _, finished, passed, equal, different, busy, repaired, obstacles: _, examples, error } =
            self;
        let state = match (finished, passed) {
            (false, _) => "running",
            (true, true) => "passed",
            (true, false) => "failed",
        };
        let equal = crate::counted(equal, "key");
        write!(
            f,
            "verification {state}: {equal} equal, {different} different, {busy} too busy or too large to compare"
        )?;
        repaired.iter().try_for_each(|repaired| write!(f, ", {repaired} repaired"))?;
        let mut details = std::iter::once(error).chain(examples).filter(|line| !line.is_empty());
        details.try_for_each(|line| write!(f, "\n  {line}"))
    }
}
