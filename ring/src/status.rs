//! What a member says of itself, to the operator, to tools and to people: the body of `GET /v1/status`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    BootId, ClusterUuid, Generation, Holder, MemberId, Position, Presence, Rejection, RingEpoch, ShardId, SlotRange,
    StorageStatus, VoterId, Work,
};

/// One member's own view. It decides nothing: the ring does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    pub cluster: ClusterUuid,
    pub generation: Generation,
    pub member: MemberId,
    pub shard: Option<ShardId>,
    /// What this process announces, or would announce once there is a ring.
    pub presence: Presence,
    /// The newest ring that it knows; none before the ring was formed or found.
    pub ring_epoch: Option<RingEpoch>,
    /// A later ring, which its primary knew when it emptied or took in slots. Older members do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring_epoch_of_data: Option<RingEpoch>,
    /// The member that it takes for the ring's leader.
    pub ring_leader: Option<MemberId>,
    pub role: Role,
    /// Whether it would execute a write now: it is primary, has a lease, and enough copies are in sync. Members that
    /// leave this out serve if their role says so.
    #[serde(default = "unless_denied")]
    pub serves: bool,
    /// Whether the ring has this process in the in-sync set of its shard.
    pub in_sync: bool,
    pub position: Position,
    /// How many records behind its primary it is, as far as it knows; 0 at the primary.
    pub lag_records: u64,
    /// The full sync that it receives.
    pub sync: Option<SyncProgress>,
    /// The replicas that follow it, where it is a primary.
    pub copies: Vec<ReplicaStatus>,
    pub keys: u64,
    pub used_bytes: u64,
    pub clients: u64,
    /// How many of them use TLS. It is at least 1 until `linger_s` after the last one has left: some clients connect for each request.
    #[serde(default, skip_serializing_if = "is_none")]
    pub clients_over_tls: u64,
    /// How many ms ago a client last sent a command, or the member was retired, whichever was later. None if neither
    /// happened.
    pub last_client_use_ms: Option<u64>,
    /// How many ms ago it heard that it is retired.
    #[serde(default)]
    pub retired_ms: Option<u64>,
    /// The process was asked to end and waits for its replacement.
    pub terminating: bool,
    /// It gives no votes for the ring, since its disk is full. It serves all the same.
    #[serde(default)]
    pub disk_full: bool,
    /// This process has begun anew, with its data, for a generation that is not formed yet. Until it is, it tells the ring before that, which
    /// knew it under this boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_boot: Option<BootId>,
    /// The voters by this member's own log, which outlives its process: whoever leads the ring needs a majority of each
    /// set. There are two sets while votes move, and none before the member took part. Older members do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub electorates: Option<Vec<BTreeSet<VoterId>>>,
    /// The slots that it takes in from other shards, where it is a primary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub imports: Vec<ImportProgress>,
    /// None if no write has ended here in the last minute, or the member is too old to say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub longest_write: Option<LongestWrite>,
    /// What it has executed for clients. Older members do not say.
    #[serde(default, skip_serializing_if = "Work::is_empty")]
    pub work: Work,
    /// What it holds in the databases of buckets, also of deleted ones. Those without keys are left out.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub buckets: std::collections::BTreeMap<u8, crate::BucketUse>,
    /// For how much data its container has room now. None if it would not notice more room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room_bytes: Option<u64>,
    /// None if it keeps its data in memory alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<StorageStatus>,
    /// Older members do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rates: Option<crate::RequestRates>,
    /// By the bucket's name, and under the empty name for the keys outside buckets. Those without lookups are left out.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub hit_curves: std::collections::BTreeMap<String, crate::HitCurve>,
}

fn is_none(count: &u64) -> bool {
    *count == 0
}

fn unless_denied() -> bool {
    true
}

/// What a member does at present.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Serves its shard.
    Primary,
    /// About to serve, or about to stop: requests wait.
    Handover,
    /// Follows its primary. `Copy` in what members and tools say to each other, as at feature level 1.
    #[serde(rename = "Copy")]
    Replica,
    /// Votes, and holds no data.
    Witness,
    /// Holds no role: it has just started, or knows no ring.
    Idle,
    /// Holds no role and gets none again.
    Retired,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SyncProgress {
    pub bytes_done: u64,
    /// As the primary estimated it at the start.
    pub bytes_total: u64,
    pub bytes_per_second: u64,
}

/// How far the data has come of slots that move to this shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImportProgress {
    pub slots: SlotRange,
    pub from: ShardId,
    pub progress: SyncProgress,
}

/// The write of the last minute that took longest, from when the member turned to it until its reply could leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LongestWrite {
    pub took_us: u64,
    /// How many seconds ago it ended.
    pub ago_s: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaStatus {
    pub copy: Holder,
    pub acknowledged: Position,
    pub lag_records: u64,
    pub in_sync: bool,
    /// Whether it follows at present. One that was lost stays in sync until the ring takes it out, but nobody should
    /// rely on it.
    #[serde(default)]
    pub follows: bool,
}

/// The answer to an accepted proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Applied {
    pub ring_epoch: RingEpoch,
}

/// The answer to a proposal that was not applied. With a rejection the ring refused it; without one it is unknown
/// whether it was applied (no leader answered in time).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", from = "Refusal")]
pub struct NotApplied {
    pub rejection: Option<Rejection>,
    pub message: String,
}

/// [`NotApplied`] as it is read.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Refusal {
    rejection: Option<Rejection>,
    message: String,
}

impl From<Refusal> for NotApplied {
    /// Of a rejection that this version does not know the message says more than its name.
    fn from(Refusal { rejection, message }: Refusal) -> Self {
        let rejection = rejection.map(|rejection| match rejection {
            Rejection::Newer { .. } => Rejection::Newer { why: message.clone() },
            known => known,
        });
        Self { rejection, message }
    }
}
