//! The document itself: members, shards, settings, and the questions that everybody asks of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    BootId, ClusterUuid, Config, CopyCheck, DiskClaim, Feature, FeatureLevel, Generation, MemberId, Place, Places,
    Position, RingEpoch, ShardDisks, ShardEpoch, ShardId, ShardLeases, Slot, SlotRange, Users, Version, VoterId,
};

/// Who serves what. Changed by [`Ring::apply`] alone; a value never changes in place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ring {
    pub cluster: ClusterUuid,
    pub generation: Generation,
    /// Counts commits. Of two documents of one generation the greater is the newer.
    pub epoch: RingEpoch,
    pub feature_level: FeatureLevel,
    pub settings: Settings,
    pub settings_version: Version,
    /// What clients may set. Empty below the level of [`Feature::SharedConfig`](crate::Feature::SharedConfig).
    #[serde(default, skip_serializing_if = "Config::is_untouched")]
    pub config: Config,
    /// Who may do what: shared by the rings after each other, since it may be most of them. Empty below the level of [`Feature::SharedUsers`].
    #[serde(default, skip_serializing_if = "Users::is_untouched")]
    pub users: Arc<Users>,
    /// Empty below the level of [`Feature::Buckets`].
    #[serde(default, skip_serializing_if = "crate::Buckets::is_untouched")]
    pub buckets: Arc<crate::Buckets>,
    /// Where clients reach members whose addresses stay. Empty below the level of [`Feature::Places`].
    #[serde(default, skip_serializing_if = "Places::are_untouched")]
    pub places: Places,
    pub members: BTreeMap<MemberId, Member>,
    pub shards: BTreeMap<ShardId, Shard>,
    /// Slot moves under way. Empty below the level of [`Feature::SlotMoves`].
    pub moves: Vec<SlotMove>,
    /// The voters of the consensus that holds this document, as its last membership entry says.
    pub voters: BTreeSet<VoterId>,
    /// The serial that the next member gets.
    pub next_serial: MemberId,
    /// The number that the next shard gets; none while that is one more than the highest: see [`Ring::next_shard`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_shard: Option<ShardId>,
}

/// What the owner of the cluster asked for, as far as the ring acts on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// In-sync copies wanted of each shard, the primary included.
    pub copies: u16,
    /// Below this many in-sync copies, the primary included, writes are refused.
    pub min_in_sync: u16,
    pub acks: Acks,
    pub on_data_loss: OnDataLoss,
    /// How long a primary may serve after it asked for its lease.
    pub lease_ms: u32,
    /// How long a primary or a pending successor may be silent before the leader replaces it.
    pub failover_after_ms: u32,
    /// How long writes wait for an in-sync replica that does not acknowledge them. By then it is taken out of the set.
    pub copy_lag_ms_max: u32,
    /// How long ago an in-sync replica may have heard from its primary and still answer READONLY reads.
    pub copy_fresh_ms: u32,
    /// How long a retired member waits for its last client.
    pub linger_s: u32,
    /// How many bytes the data of a member may occupy, where that is less than it was made for: members made now could
    /// not hold more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes_max: Option<u64>,
    /// Who uses TLS. Of level [`Feature::Tls`].
    #[serde(default, skip_serializing_if = "TlsUse::is_off")]
    pub tls: TlsUse,
    /// How long a shard waits for disks: see [`Settings::disk_wait`]. Of level [`Feature::Storage`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_wait_s: Option<u32>,
    /// The cluster waits for the data of a backup, and serves none. Primaries take pieces from the run with this number alone, so each run
    /// raises it first. Only the first ring can begin so. Of level [`Feature::Backups`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring: Option<u32>,
    /// The server that the cluster follows. Only the first ring can begin so. Of level [`Feature::Following`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub following: Option<Box<crate::Following>>,
    /// A retired member may end before `linger_s` has passed, once no client needs it. Of level [`Feature::QuickLinger`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub quick_linger: bool,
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
        }
    }
}

/// A client that never reads the topology again would use a retired member for ever. After this long the member closes
/// its connection.
pub const LINGER_S_MAX: u32 = 600;
/// With [`Settings::quick_linger`], a retired member stays at least this long, so that Services stop leading to it.
const QUICK_LINGER_S: u32 = 6;
/// It also stays for this long after a client last needed it.
const QUICK_IDLE_S: u32 = 3;

impl Settings {
    /// The same as a ring of this level holds them: fields of later levels have their defaults.
    #[must_use]
    pub fn at(self, level: FeatureLevel) -> Self {
        let Self {
            copies: _,
            min_in_sync: _,
            acks: _,
            on_data_loss: _,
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
        } = self;
        let quick_linger = quick_linger && level.has(Feature::QuickLinger);
        let following = following.filter(|_| level.has(Feature::Following));
        let restoring = restoring.filter(|_| level.has(Feature::Backups));
        let disk_wait_s = disk_wait_s.filter(|_| level.has(Feature::Storage));
        Self {
            tls: if level.has(Feature::Tls) { tls } else { TlsUse::Off },
            disk_wait_s,
            restoring,
            following,
            quick_linger,
            ..self
        }
    }

    /// Whether a retired member has redirected clients for long enough. `retired_ms` and `last_use_ms` say how long ago
    /// it was retired, and was last of use to a client; none where that is not known.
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
    /// Not every member has a certificate.
    #[default]
    Off,
    /// Clients may.
    Optional,
    /// Members turn away who comes without.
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
    /// Once every in-sync copy holds what it wrote or read.
    InSync,
    /// Once the primary has executed it.
    Primary,
}

/// What happens to a shard that has no in-sync copy left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnDataLoss {
    Wait,
    StartEmpty,
}

/// A process that holds a copy of one shard, or a witness that holds none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    pub version: Version,
    /// The shard of which it holds a copy, for as long as it lives; none for a witness.
    pub shard: Option<ShardId>,
    pub state: MemberState,
    /// The place of its shard that it has or, once it is retired, had last. None below the level of [`Feature::Places`], at a witness, and while no
    /// place is free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<Place>,
    pub placement: Placement,
    /// Hash of the specification that it was made from.
    pub template: String,
    /// The member that it was made to replace, and why.
    pub replaces: Option<Replaces>,
    /// What its newest process announced.
    pub present: Option<Presence>,
    /// Its process was asked to end and waits for its replacement.
    pub leaving: bool,
    /// This boot is proven gone: its pod is absent. Its disk may come back if it [lasts](DiskClaim::lasts).
    pub gone: Option<BootId>,
    /// Clean below the level of [`Feature::CopyChecks`].
    #[serde(default, skip_serializing_if = "CopyCheck::is_clean")]
    pub check: CopyCheck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// May hold roles.
    Active,
    /// Holds no role and no data, and gets none again. It stays until its clients have gone.
    Retired,
}

/// Where a member runs, as its announcement or the operator says. Empty where unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Placement {
    pub zone: String,
    pub node: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Replaces {
    pub member: MemberId,
    pub reason: ReplaceReason,
}

/// Why a member is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ReplaceReason {
    /// Its node is cordoned or tainted for removal.
    NodeCordoned,
    /// Its process was asked to end: an eviction or a deletion.
    Terminating,
    /// It was made from an older specification.
    Outdated,
    /// It did not come back.
    Lost,
    /// It stands where the placement rules do not want it.
    Misplaced,
    /// Its data differs from its primary's. Of level [`Feature::CopyChecks`].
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
    /// The highest level that it supports.
    pub feature_level: FeatureLevel,
    /// UID of the pod in which it runs. None outside of Kubernetes, and below the level of
    /// [`Feature::PodOfProcess`](crate::Feature::PodOfProcess).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// What it found on its disk. None if it keeps its data in memory alone, and below the level of [`Feature::Storage`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskClaim>,
}

impl Presence {
    /// The same as a ring of this level holds it: fields of later levels have their defaults.
    #[must_use]
    pub fn at(self, level: FeatureLevel) -> Self {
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

/// A member under one of its boots: the holder of a role.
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
    /// The process that serves in this epoch. It is in the in-sync set under the same boot.
    pub primary: Holder,
    /// The primary of the epoch before, while the handover from it is under way.
    pub pending_from: Option<Holder>,
    pub in_sync: BTreeMap<MemberId, BootId>,
    /// The position up to which the whole in-sync set held everything when this epoch's handover was done. By it the
    /// former primary answers what it executed, however soon it is retired.
    pub kept_through: Option<Position>,
    /// How often this shard lost acknowledged writes: it started empty, or from a copy that was not in sync.
    pub losses: u32,
    /// The position from which the primary of this epoch starts after a loss: what it recovered from a disk, or 0:0,
    /// so that whatever it still holds is discarded.
    pub recovered_at: Option<Position>,
    /// Untouched while no member of the shard has had a disk.
    #[serde(default, skip_serializing_if = "ShardDisks::is_untouched")]
    pub disks: ShardDisks,
    /// Untouched below the level of [`Feature::ReplicaLeases`].
    #[serde(default, skip_serializing_if = "ShardLeases::is_untouched")]
    pub leases: ShardLeases,
}

/// Slots on their way from one shard to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SlotMove {
    pub slots: SlotRange,
    pub from: ShardId,
    pub to: ShardId,
    /// The commit that began it. It names the move: what the target took in for another move is of no use for this one.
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

    /// Whether it is the primary of a shard.
    #[must_use]
    pub fn is_primary(&self, member: MemberId) -> bool {
        self.shards.values().any(|shard| shard.primary.member == member)
    }

    /// The members of a shard that are not retired, in sync or not.
    pub fn members_of(&self, shard: ShardId) -> impl Iterator<Item = (MemberId, &Member)> {
        self.members.iter().filter(move |(_, m)| m.shard == Some(shard) && m.is_active()).map(|(id, m)| (*id, m))
    }

    /// Whether this process of `member` may be offered to clients: in sync, or a witness.
    #[must_use]
    pub fn is_ready(&self, holder: Holder) -> bool {
        let Some(member) = self.members.get(&holder.member) else { return false };
        match member.shard {
            _ if !member.is_active() => false,
            None => member.boot() == Some(holder.boot),
            Some(shard) => self.shards.get(&shard).is_some_and(|s| s.holds(holder)),
        }
    }

    /// Whether this process is proven to be no more, or its member is not in the ring any more.
    #[must_use]
    pub fn is_superseded(&self, holder: Holder) -> bool {
        is_superseded(&self.members, holder)
    }

    /// The member whose newest process is this voter.
    #[must_use]
    pub fn member_of_voter(&self, voter: VoterId) -> Option<(MemberId, &Member)> {
        self.members.iter().find(|(_, m)| m.voter() == Some(voter)).map(|(id, m)| (*id, m))
    }

    /// The member made to replace `member`, if there is one.
    #[must_use]
    pub fn spare_of(&self, member: MemberId) -> Option<(MemberId, &Member)> {
        self.members
            .iter()
            .find(|(_, m)| m.is_active() && m.replaces.as_ref().is_some_and(|r| r.member == member))
            .map(|(id, m)| (*id, m))
    }

    /// The fewest in-sync copies that any shard has, by the ring's word. One without slots has nothing to lose.
    #[must_use]
    pub fn fewest_copies(&self) -> usize {
        let with_slots = self.shards.values().filter(|shard| !shard.slots.is_empty());
        with_slots.map(|shard| shard.in_sync.len()).min().unwrap_or(0)
    }
}

impl Member {
    /// One that has just got its serial: nothing is known of it yet but what it is for.
    pub(crate) fn new(shard: Option<ShardId>, template: String) -> Self {
        Self {
            version: Version(1),
            shard,
            state: MemberState::Active,
            place: None,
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

    /// The boot that it announced last.
    #[must_use]
    pub fn boot(&self) -> Option<BootId> {
        self.present.as_ref().map(|p| p.boot)
    }

    #[must_use]
    pub fn voter(&self) -> Option<VoterId> {
        self.present.as_ref().map(|p| p.voter)
    }

    /// Whether its newest process keeps its data on a disk, too.
    #[must_use]
    pub fn has_disk(&self) -> bool {
        self.present.as_ref().is_some_and(|present| present.disk.is_some())
    }

    /// Whether the process with this boot is proven to be no more.
    #[must_use]
    pub fn is_superseded(&self, boot: BootId) -> bool {
        self.boot().is_some_and(|now| now != boot) || self.gone == Some(boot)
    }
}

/// As [`Ring::is_superseded`], where the rest of the ring is being changed.
pub(crate) fn is_superseded(members: &BTreeMap<MemberId, Member>, holder: Holder) -> bool {
    members.get(&holder.member).is_none_or(|member| member.is_superseded(holder.boot))
}

impl Shard {
    /// One in its first epoch.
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
        }
    }

    /// Whether this process is in the in-sync set.
    #[must_use]
    pub fn holds(&self, holder: Holder) -> bool {
        self.in_sync.get(&holder.member) == Some(&holder.boot)
    }
}
