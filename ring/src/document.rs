//! The ring's data model: members, shards and settings, with common queries on them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    BootId, ClusterUuid, Config, CopyCheck, DiskClaim, Feature, FeatureLevel, Generation, MemberId, Position,
    RingEpoch, ShardDisks, ShardEpoch, ShardId, ShardLeases, Slot, SlotRange, StableAddress, StableAddresses,
    StaleCopies, Users, Version, VoterId,
};

/// The cluster's topology: which member serves which slots. Only [`Ring::apply`] changes it, by returning a new value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ring {
    pub cluster: ClusterUuid,
    pub generation: Generation,
    /// Counts commits. Until the ring is formed again (a new `generation`), a greater epoch means a newer ring.
    pub epoch: RingEpoch,
    pub feature_level: FeatureLevel,
    pub settings: Settings,
    pub settings_version: Version,
    /// The `CONFIG SET` parameters. Empty below the level of [`Feature::SharedConfig`](crate::Feature::SharedConfig).
    #[serde(default, skip_serializing_if = "Config::is_untouched")]
    pub config: Config,
    /// The ACL users. Successive rings share them, since they may make up most of the ring's size. Empty below the
    /// level of [`Feature::SharedUsers`].
    #[serde(default, skip_serializing_if = "Users::is_untouched")]
    pub users: Arc<Users>,
    /// Empty below the level of [`Feature::Buckets`].
    #[serde(default, skip_serializing_if = "crate::Buckets::is_untouched")]
    pub buckets: Arc<crate::Buckets>,
    /// The shards' stable addresses. Empty below the level of [`Feature::StableAddresses`].
    #[serde(default, rename = "places", skip_serializing_if = "StableAddresses::are_untouched")]
    pub stable_addresses: StableAddresses,
    pub members: BTreeMap<MemberId, Member>,
    pub shards: BTreeMap<ShardId, Shard>,
    /// Slot migrations in progress. Empty below the level of [`Feature::SlotMoves`].
    pub moves: Vec<SlotMove>,
    /// The Raft voters, according to the latest membership entry.
    pub voters: BTreeSet<VoterId>,
    /// The number that the next member gets.
    pub next_serial: MemberId,
    /// The number of the next shard. `None` means one more than the highest existing number: see [`Ring::next_shard`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_shard: Option<ShardId>,
}

/// The parts of the user's configuration that the ring acts on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// The desired number of in-sync copies per shard, including the primary.
    pub copies: u16,
    /// Below this many in-sync copies, the primary included, writes are refused.
    pub min_in_sync: u16,
    pub acks: Acks,
    pub on_data_loss: OnDataLoss,
    /// How long a primary may serve after it requested its lease.
    pub lease_ms: u32,
    /// How long a primary, or the new primary in a handover, may be silent before the leader replaces it.
    pub failover_after_ms: u32,
    /// How long writes wait for an in-sync replica to acknowledge them. After that, the replica is removed from the
    /// set.
    pub copy_lag_ms_max: u32,
    /// How long after its last message from the primary an in-sync replica may still answer READONLY reads.
    pub copy_fresh_ms: u32,
    /// How long a retired member waits for its last client.
    pub linger_s: u32,
    /// A cap on each member's data size, from `memory.max`. It can be less than a member was created for, because every
    /// replica must be able to hold all of its primary's data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes_max: Option<u64>,
    /// Whether clients use TLS. Requires [`Feature::Tls`].
    #[serde(default, skip_serializing_if = "TlsUse::is_off")]
    pub tls: TlsUse,
    /// How long a shard waits for disks and stale copies: see [`Settings::disk_wait`]. Requires [`Feature::Storage`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_wait_s: Option<u32>,
    /// Set while the cluster waits for a backup to be restored, and serves no data. Primaries accept restored data only
    /// from the restore attempt with this number, so each attempt raises the number first. A restore can start only
    /// when the ring is formed. Requires [`Feature::Backups`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring: Option<u32>,
    /// The source that the cluster is migrating from. Such a migration can start only when the ring is formed. Requires
    /// [`Feature::Following`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub following: Option<Box<crate::FollowSettings>>,
    /// A retired member may exit before `linger_s` has passed, once no client needs it. Requires
    /// [`Feature::QuickLinger`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub quick_linger: bool,
    /// Whether primaries compress the strings outside buckets. Requires [`Feature::Compression`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub compresses: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            copies: 2,
            min_in_sync: 1,
            acks: Acks::InSync,
            on_data_loss: OnDataLoss::StartEmpty,
            lease_ms: 250,
            failover_after_ms: 500,
            copy_lag_ms_max: 1_000,
            copy_fresh_ms: 1_000,
            linger_s: 60,
            memory_bytes_max: None,
            tls: TlsUse::Off,
            disk_wait_s: None,
            restoring: None,
            following: None,
            quick_linger: false,
            compresses: false,
        }
    }
}

/// A client that never refreshes its topology would use a retired member forever. After this long, the member closes
/// the client's connection.
pub const LINGER_S_MAX: u32 = 600;
/// With [`Settings::quick_linger`], a retired member stays at least this long, so that Services stop routing to it.
const QUICK_LINGER_S: u32 = 6;
/// With [`Settings::quick_linger`], a retired member also stays this long after a client last needed it.
const QUICK_IDLE_S: u32 = 3;

impl Settings {
    /// Resets fields that need a feature level above `level` to their defaults.
    #[must_use]
    pub fn at_level(self, level: FeatureLevel) -> Self {
        let Self {
            copies: _,
            min_in_sync: _,
            acks: _,
            on_data_loss,
            lease_ms: _,
            failover_after_ms: _,
            copy_lag_ms_max: _,
            copy_fresh_ms: _,
            linger_s: _,
            memory_bytes_max: _,
            tls,
            disk_wait_s,
            restoring,
            following,
            quick_linger,
            compresses,
        } = self;
        let quick_linger = quick_linger && level.has(Feature::QuickLinger);
        let following = following.filter(|_| level.has(Feature::Following));
        let restoring = restoring.filter(|_| level.has(Feature::Backups));
        let disk_wait_s = disk_wait_s.filter(|_| level.has(Feature::Storage));
        Self {
            on_data_loss: match on_data_loss {
                OnDataLoss::ResumeStale if !level.has(Feature::StaleCopies) => OnDataLoss::StartEmpty,
                supported => supported,
            },
            tls: if level.has(Feature::Tls) { tls } else { TlsUse::Off },
            disk_wait_s,
            restoring,
            following,
            quick_linger,
            compresses: compresses && level.has(Feature::Compression),
            ..self
        }
    }

    /// Whether a retired member has redirected clients for long enough. `retired_ms` is the time since its retirement,
    /// and `last_use_ms` the time since a client last needed it. Each is `None` if unknown.
    #[must_use]
    pub fn has_lingered(&self, retired_ms: Option<u64>, last_use_ms: Option<u64>) -> bool {
        let has_passed = |ago_ms: u64, seconds: u32| ago_ms >= u64::from(seconds) * 1_000;
        let idle_s = if self.quick_linger { QUICK_IDLE_S } else { self.linger_s };
        let is_early = self.quick_linger && retired_ms.is_some_and(|ago_ms| !has_passed(ago_ms, QUICK_LINGER_S));
        let is_unused = !is_early && last_use_ms.is_none_or(|ago_ms| has_passed(ago_ms, idle_s));
        is_unused || retired_ms.is_some_and(|ago_ms| has_passed(ago_ms, self.linger_s.max(LINGER_S_MAX)))
    }
}

/// Which clients use TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsUse {
    /// Not every member has a certificate, so clients cannot rely on TLS.
    #[default]
    Off,
    /// Clients may connect with or without TLS.
    Optional,
    /// Members reject clients that connect without TLS.
    Required,
}

impl TlsUse {
    fn is_off(&self) -> bool {
        *self == Self::Off
    }
}

/// When a command is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Acks {
    /// Once every in-sync copy has the data that the command wrote or read.
    InSync,
    /// Once the primary has executed it.
    Primary,
}

/// What happens to a shard that has no in-sync copy left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnDataLoss {
    Wait,
    StartEmpty,
    /// Resume from the most advanced stale copy, or start empty if there is none. Requires [`Feature::StaleCopies`],
    /// and means `StartEmpty` below its level.
    ResumeStale,
}

/// A process that holds a copy of one shard, or a witness that holds none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    pub version: Version,
    /// The member's shard, which never changes. `None` for a witness.
    pub shard: Option<ShardId>,
    pub state: MemberState,
    /// The member's stable address within its shard, or its last one if it is retired. `None` below the level of
    /// [`Feature::StableAddresses`], for a witness, and while no address is free.
    #[serde(default, rename = "place", skip_serializing_if = "Option::is_none")]
    pub stable_address: Option<StableAddress>,
    pub placement: Placement,
    /// The hash of the spec from which the member was created.
    pub template: String,
    /// The member that this one was created to replace, and why.
    pub replaces: Option<ReplacedMember>,
    /// The announcement of the member's newest process.
    pub present: Option<Presence>,
    /// The member's process was asked to exit, and waits for its replacement.
    pub leaving: bool,
    /// The boot ID of a process that is proven gone, because its pod no longer exists. Its disk may return if it
    /// [outlives the pod](DiskClaim::lasts).
    pub gone: Option<BootId>,
    /// Whether the member's data differed from its primary's. Has its default value below the level of
    /// [`Feature::CopyChecks`].
    #[serde(default, skip_serializing_if = "CopyCheck::is_clean")]
    pub check: CopyCheck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// May hold roles.
    Active,
    /// Has no role and no data, permanently. The member stays until its clients have left.
    Retired,
}

/// Where a member runs, as reported by the member or the operator. A field is empty if unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Placement {
    pub zone: String,
    pub node: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplacedMember {
    pub member: MemberId,
    pub reason: ReplaceReason,
}

/// Why a member is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ReplaceReason {
    /// Its node is cordoned or tainted for removal.
    NodeCordoned,
    /// Its process was asked to exit, because of an eviction or a deletion.
    Terminating,
    /// It was created from an older spec.
    Outdated,
    /// It failed and did not come back.
    Lost,
    /// It runs on a node that violates the placement rules.
    Misplaced,
    /// Its data differs from its primary's. Requires [`Feature::CopyChecks`].
    Differs,
}

impl fmt::Display for ReplaceReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A running process of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Presence {
    pub boot: BootId,
    pub voter: VoterId,
    pub address: Address,
    /// The highest feature level that the process supports.
    pub feature_level: FeatureLevel,
    /// The UID of the process's pod. `None` outside Kubernetes, and below the level of
    /// [`Feature::PodOfProcess`](crate::Feature::PodOfProcess).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// The data that the process found on its disk. `None` if it stores data only in memory, and below the level of
    /// [`Feature::Storage`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskClaim>,
}

impl Presence {
    /// Resets fields that need a feature level above `level` to their defaults.
    #[must_use]
    pub fn at_level(self, level: FeatureLevel) -> Self {
        let Self { boot, voter, address, feature_level, pod, disk } = self;
        let Address { host: _, client_port: _, peer_port: _, http_port: _ } = &address;
        let pod = pod.filter(|_| level.has(Feature::PodOfProcess));
        Self { boot, voter, address, feature_level, pod, disk: disk.filter(|_| level.has(Feature::Storage)) }
    }
}

/// How clients and peers reach a member. `host` is an IP address or a DNS name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Address {
    pub host: String,
    pub client_port: u16,
    pub peer_port: u16,
    pub http_port: u16,
}

/// One process of a member, identified by member number and boot ID. Roles are assigned to processes, so a member loses
/// its roles when it restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Holder {
    pub member: MemberId,
    pub boot: BootId,
}

/// A share of the slots, and the processes that hold its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Shard {
    pub slots: Vec<SlotRange>,
    pub epoch: ShardEpoch,
    pub version: Version,
    /// The process that serves in this epoch. `in_sync` lists it with the same boot ID.
    pub primary: Holder,
    /// The previous epoch's primary, while its handover is in progress.
    pub pending_from: Option<Holder>,
    pub in_sync: BTreeMap<MemberId, BootId>,
    /// The log position that the whole in-sync set had reached when this epoch's handover completed. It tells the
    /// former primary which of its pending replies are safe to send, even if that member is retired right away.
    pub kept_through: Option<Position>,
    /// How often this shard lost acknowledged writes: it started empty, or from a copy that was not in sync.
    pub losses: u32,
    /// The log position from which this epoch's primary starts after a data loss. It is the recovered disk's position,
    /// or 0:0 to discard any data that the primary still has.
    pub recovered_at: Option<Position>,
    /// Has its default value until a member of the shard has a disk.
    #[serde(default, skip_serializing_if = "ShardDisks::is_untouched")]
    pub disks: ShardDisks,
    /// Has its default value below the level of [`Feature::ReplicaLeases`].
    #[serde(default, skip_serializing_if = "ShardLeases::is_untouched")]
    pub leases: ShardLeases,
    /// Has its default value below the level of [`Feature::StaleCopies`].
    #[serde(default, skip_serializing_if = "StaleCopies::is_untouched")]
    pub stale: StaleCopies,
    /// The slots that have migrated away and have not returned. A client with an outdated topology expects a flush of
    /// this shard to empty them. Requires [`Feature::FormerSlots`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_slots: Vec<SlotRange>,
}

/// A slot migration in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SlotMove {
    pub slots: SlotRange,
    pub from: ShardId,
    pub to: ShardId,
    /// The ring epoch at which the migration started. It identifies the migration, so that the target shard does not
    /// reuse data that it imported for another migration.
    #[serde(default)]
    pub begun: RingEpoch,
}

impl Ring {
    /// The shard that owns `slot`.
    #[must_use]
    pub fn shard_of_slot(&self, slot: Slot) -> Option<(ShardId, &Shard)> {
        self.shards
            .iter()
            .find(|(_, shard)| shard.slots.iter().any(|range| range.contains(slot)))
            .map(|(id, s)| (*id, s))
    }

    /// The shard of which `member` holds a copy.
    #[must_use]
    pub fn shard_of_member(&self, member: MemberId) -> Option<(ShardId, &Shard)> {
        let id = self.members.get(&member)?.shard?;
        self.shards.get(&id).map(|shard| (id, shard))
    }

    /// Whether `member` is the primary of a shard.
    #[must_use]
    pub fn is_primary(&self, member: MemberId) -> bool {
        self.shards.values().any(|shard| shard.primary.member == member)
    }

    /// The members of a shard that are not retired, in sync or not.
    pub fn members_of(&self, shard: ShardId) -> impl Iterator<Item = (MemberId, &Member)> {
        self.members.iter().filter(move |(_, m)| m.shard == Some(shard) && m.is_active()).map(|(id, m)| (*id, m))
    }

    /// Whether this process may be advertised to clients: it is in sync, or it is a witness.
    #[must_use]
    pub fn is_ready(&self, holder: Holder) -> bool {
        let Some(member) = self.members.get(&holder.member) else { return false };
        match member.shard {
            _ if !member.is_active() => false,
            None => member.boot() == Some(holder.boot),
            Some(shard) => self.shards.get(&shard).is_some_and(|s| s.has_in_sync(holder)),
        }
    }

    /// Whether this process is proven gone, or its member is no longer in the ring.
    #[must_use]
    pub fn is_superseded(&self, holder: Holder) -> bool {
        is_superseded(&self.members, holder)
    }

    /// The member whose newest process is this voter.
    #[must_use]
    pub fn member_of_voter(&self, voter: VoterId) -> Option<(MemberId, &Member)> {
        self.members.iter().find(|(_, m)| m.voter() == Some(voter)).map(|(id, m)| (*id, m))
    }

    /// The spare that was created to replace `member`, if there is one.
    #[must_use]
    pub fn spare_of(&self, member: MemberId) -> Option<(MemberId, &Member)> {
        self.members
            .iter()
            .find(|(_, m)| m.is_active() && m.replaces.as_ref().is_some_and(|r| r.member == member))
            .map(|(id, m)| (*id, m))
    }

    /// The size of the smallest in-sync set. Shards without slots are ignored, since they have nothing to lose.
    #[must_use]
    pub fn fewest_copies(&self) -> usize {
        let with_slots = self.shards.values().filter(|shard| !shard.slots.is_empty());
        with_slots.map(|shard| shard.in_sync.len()).min().unwrap_or(0)
    }
}

impl Member {
    /// A member that was just reserved. Only its shard and template hash are known.
    pub(crate) fn new(shard: Option<ShardId>, template: String) -> Self {
        Self {
            version: Version(1),
            shard,
            state: MemberState::Active,
            stable_address: None,
            placement: Placement::default(),
            template,
            replaces: None,
            present: None,
            leaving: false,
            gone: None,
            check: CopyCheck::default(),
        }
    }

    #[must_use]
    pub fn is_active(&self) -> bool {
        self.state == MemberState::Active
    }

    /// The boot ID of the process that the member announced last.
    #[must_use]
    pub fn boot(&self) -> Option<BootId> {
        self.present.as_ref().map(|p| p.boot)
    }

    #[must_use]
    pub fn voter(&self) -> Option<VoterId> {
        self.present.as_ref().map(|p| p.voter)
    }

    /// Whether the member's newest process persists its data on a disk.
    #[must_use]
    pub fn has_disk(&self) -> bool {
        self.present.as_ref().is_some_and(|present| present.disk.is_some())
    }

    /// Whether the process with this boot ID is proven gone.
    #[must_use]
    pub fn is_superseded(&self, boot: BootId) -> bool {
        self.boot().is_some_and(|now| now != boot) || self.gone == Some(boot)
    }
}

/// Like [`Ring::is_superseded`], for callers that have borrowed the rest of the ring mutably.
pub(crate) fn is_superseded(members: &BTreeMap<MemberId, Member>, holder: Holder) -> bool {
    members.get(&holder.member).is_none_or(|member| member.is_superseded(holder.boot))
}

impl Shard {
    /// How often the shard has continued without all of its acknowledged writes, for any reason.
    #[must_use]
    pub fn all_losses(&self) -> u32 {
        self.losses.saturating_add(self.disks.tails_lost).saturating_add(self.stale.resumes)
    }

    /// A shard in its first epoch.
    pub(crate) fn new(slots: Vec<SlotRange>, primary: Holder, in_sync: BTreeMap<MemberId, BootId>) -> Self {
        Self {
            slots,
            epoch: ShardEpoch(1),
            version: Version(1),
            primary,
            pending_from: None,
            in_sync,
            kept_through: None,
            losses: 0,
            recovered_at: None,
            disks: ShardDisks::default(),
            leases: ShardLeases::default(),
            stale: StaleCopies::default(),
            former_slots: Vec::new(),
        }
    }

    /// Whether this process is in the in-sync set.
    #[must_use]
    pub fn has_in_sync(&self, holder: Holder) -> bool {
        self.in_sync.get(&holder.member) == Some(&holder.boot)
    }
}
