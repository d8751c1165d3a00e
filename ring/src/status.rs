//! A member's status report for the operator, tools and users: the body of `GET /v1/status`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    BootId, ClusterUuid, Generation, Holder, MemberId, Position, Presence, Rejection, RingEpoch, ShardId, SlotRange,
    StorageStatus, VoterId, Work,
};

/// How long `GET /v1/status?generation=G&after=EPOCH` waits for a newer ring.
pub const STATUS_WAIT: Duration = Duration::from_secs(120);

/// One member's own view. It is informational: only the ring is authoritative.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    pub cluster: ClusterUuid,
    pub generation: Generation,
    pub member: MemberId,
    pub shard: Option<ShardId>,
    /// What this process announces, or would announce once there is a ring.
    pub presence: Presence,
    /// The epoch of the newest ring that this member knows. `None` until the ring is formed or discovered.
    pub ring_epoch: Option<RingEpoch>,
    /// The epoch of a newer ring, which this member's primary knew when it emptied or imported slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring_epoch_of_data: Option<RingEpoch>,
    /// The member that this member believes to be the Raft leader.
    pub ring_leader: Option<MemberId>,
    pub role: Role,
    /// Whether the member would execute a write now: it is the primary, has a lease, and enough copies are in sync. If
    /// a member omits this field, its role alone says whether it serves.
    #[serde(default = "serves_by_default")]
    pub serves: bool,
    /// Whether the ring has this process in the in-sync set of its shard.
    pub in_sync: bool,
    pub position: Position,
    /// How many records the member is behind its primary, as far as it knows. 0 on a primary.
    pub lag_records: u64,
    /// The full sync that the member is receiving.
    pub sync: Option<SyncProgress>,
    /// On a primary: its replicas.
    pub copies: Vec<ReplicaStatus>,
    pub keys: u64,
    pub used_bytes: u64,
    pub clients: u64,
    /// How many clients use TLS. It stays at least 1 until `linger_s` after the last one has left, because some clients
    /// reconnect for each request.
    #[serde(default, skip_serializing_if = "is_none")]
    pub clients_over_tls: u64,
    #[serde(default, skip_serializing_if = "ConnectionCounts::is_empty")]
    pub connections: ConnectionCounts,
    /// How many ms ago a client last sent a command, or the member was retired, whichever was later. None if neither
    /// happened.
    pub last_client_use_ms: Option<u64>,
    /// How many ms ago the member learned that it is retired.
    #[serde(default)]
    pub retired_ms: Option<u64>,
    /// The process was asked to exit, and waits for its replacement.
    pub terminating: bool,
    /// The member does not vote in Raft, because its disk is full. It still serves clients.
    #[serde(default)]
    pub disk_full: bool,
    /// Set if this process has restarted, keeping its data, to join a new ring that is not formed yet. Until then it
    /// reports the previous ring, in which it had this boot ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_boot: Option<BootId>,
    /// The voters according to this member's own Raft log, which outlives its process. A leader needs a majority of
    /// each set. There are two sets during a membership change, and none before the member has joined Raft.
    #[serde(default)]
    pub electorates: Vec<BTreeSet<VoterId>>,
    /// On a primary: the slots that it is importing from other shards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub imports: Vec<ImportProgress>,
    /// `None` if no write has completed here in the last minute, or if the member's version does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub longest_write: Option<LongestWrite>,
    /// Statistics of the commands that the member has executed for clients.
    #[serde(default, skip_serializing_if = "Work::is_empty")]
    pub work: Work,
    /// The member's usage by bucket number, including deleted buckets. Buckets without keys are omitted.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub buckets: std::collections::BTreeMap<u8, crate::BucketUse>,
    /// How much data fits into the container's current memory limit. `None` if the member would not notice a higher
    /// limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room_bytes: Option<u64>,
    /// `None` if the member stores data only in memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<StorageStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rates: Option<crate::RequestRates>,
    /// By bucket name, with the empty name for keys outside buckets. Entries without lookups are omitted.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub hit_curves: std::collections::BTreeMap<String, crate::HitCurve>,
    /// By bucket number, with 0 for the strings outside buckets. Entries without a dictionary are omitted.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub compression: std::collections::BTreeMap<u8, crate::CompressionUse>,
    /// Whether `POST /v1/flushes` would return any. Only that route names users and addresses, since it needs the token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_flushes: bool,
}

/// A client's flush, as the member that executed it reports it to the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FlushReport {
    /// Such as `FLUSHALL`, or `FLUSHDB in database 2`.
    pub command: String,
    pub user: String,
    pub host: IpAddr,
    pub unix_ms: u64,
}

impl FlushReport {
    /// Whether the two differ only in their time.
    #[must_use]
    pub fn repeats(&self, other: &Self) -> bool {
        self.command == other.command && self.user == other.user && self.host == other.host
    }
}

/// The default port of a sidecar's probe and metrics.
pub const SIDECAR_HTTP_PORT: u16 = 9378;

/// The connections that applications have opened to a member. Those that other members forward are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionCounts {
    pub with_sidecar: u64,
    pub without_sidecar: u64,
}

impl ConnectionCounts {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

fn is_none(count: &u64) -> bool {
    *count == 0
}

fn serves_by_default() -> bool {
    true
}

/// A member's current role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Serves its shard.
    Primary,
    /// About to serve, or about to stop: requests wait.
    Handover,
    /// Replicates from its primary. Serialized as `Copy`, its name at feature level 1.
    #[serde(rename = "Copy")]
    Replica,
    /// Votes, and holds no data.
    Witness,
    /// Has no role, because it has just started or has not received a ring yet.
    Idle,
    /// Has no role, permanently.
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

/// The progress of a slot migration to this shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImportProgress {
    pub slots: SlotRange,
    pub from: ShardId,
    pub progress: SyncProgress,
}

/// The slowest write of the last minute, timed from when the member started on it until its reply could be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LongestWrite {
    pub took_us: u64,
    /// How many seconds ago the write completed.
    pub ago_s: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaStatus {
    pub copy: Holder,
    pub acknowledged: Position,
    pub lag_records: u64,
    pub in_sync: bool,
    /// Whether the replica is currently connected. A disconnected replica stays in sync until the ring removes it, but
    /// should not be relied on.
    #[serde(default)]
    pub follows: bool,
}

/// The response to an accepted proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProposalSuccess {
    pub ring_epoch: RingEpoch,
}

/// The response to a proposal that failed. If `rejection` is set, the ring refused it. Otherwise no leader answered in
/// time, and the proposal may or may not have been applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", from = "Refusal")]
pub struct ProposalFailure {
    pub rejection: Option<Rejection>,
    pub message: String,
}

/// The deserialized form of [`ProposalFailure`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Refusal {
    rejection: Option<Rejection>,
    message: String,
}

impl From<Refusal> for ProposalFailure {
    /// For a rejection that this version does not know, uses the message, which is more informative than the
    /// rejection's name.
    fn from(Refusal { rejection, message }: Refusal) -> Self {
        let rejection = rejection.map(|rejection| match rejection {
            Rejection::Newer { .. } => Rejection::Newer { why: message.clone() },
            known => known,
        });
        Self { rejection, message }
    }
}
