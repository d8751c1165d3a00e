//! The commands that change the ring. Each command carries the versions that its proposer saw. The ring can thus refuse
//! a stale proposal without all shards contending on a single version number.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    Acks, Author, CheckResult, ClusterUuid, ConfigChange, Feature, FeatureLevel, Generation, Holder, MemberId,
    OnDataLoss, Placement, Position, Presence, ReplaceReason, Settings, ShardEpoch, ShardId, SlotRange,
    StableAddressTable, Succession, TlsUse, UserRules, UsersChange, Version,
};

/// A change of the ring. See the matching arm of `apply` for each command's preconditions and effects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Command {
    /// Creates the first ring. Refused if a ring exists.
    Form(Box<Formation>),
    /// Creates a new ring from the members that survived a permanent loss of quorum. Refused if a ring exists.
    Succeed(Box<Succession>),
    /// Allocates a member number for a member that is about to be created.
    ReserveMember(ReserveMember),
    /// Records the zone and node on which a member runs.
    Place { member: MemberId, placement: Placement },
    /// Registers a process as the member's current one. It does not inherit the roles of the member's previous process.
    Announce { member: MemberId, if_version: Version, presence: Presence },
    /// The process was asked to exit, and waits to be replaced.
    Leave(Holder),
    /// Cancels [`Command::Leave`]: the process keeps running.
    Stay(Holder),
    /// The process will never again give or accept a lease renewal. Only that process may propose this.
    EndGrants(Holder),
    /// Permanently removes all roles from a member.
    Retire { member: MemberId, if_version: Version },
    /// Deletes a retired member from the ring.
    Forget { member: MemberId, if_version: Version },
    /// The operator saw that this process's pod no longer exists.
    Gone(Holder),
    /// Changes the settings.
    Configure { if_version: Version, settings: Settings },
    /// Switches from the source to the cluster's own data. Every primary has paused its requests, and its shard has all
    /// of the source's writes.
    CutOver { if_version: Version, if_epochs: BTreeMap<ShardId, ShardEpoch>, writes: crate::SourceWrites },
    /// Changes the cluster-wide `CONFIG SET` parameters.
    Config(ConfigChange),
    /// Changes the ACL users.
    Users(UsersChange),
    /// Replaces the list of buckets.
    Buckets(crate::BucketsChange),
    /// Sets the hosts, port and DNS names of each shard's stable addresses.
    #[serde(rename = "namePlaces")]
    SetStableAddresses { if_version: Version, addresses: StableAddressTable },
    /// Raises the feature level, which lets members use newer messages.
    RaiseFeatureLevel { to: FeatureLevel },
    /// A change of one shard.
    Shard { shard: ShardId, if_epoch: ShardEpoch, if_version: Version, change: ShardChange },
    /// Creates a shard with one member and no slots.
    FoundShard { shard: ShardId, on: Holder },
    /// Starts a slot migration. Repeating the command only raises the versions of both shards. The source shard does
    /// that to resume serving slots that it had paused for the transfer.
    MoveSlots { slots: SlotRange, from: ShardId, to: ShardId },
    /// Aborts the migration of exactly these slots. They keep their owner.
    AbortMove { slots: SlotRange },
    /// Transfers migrating slots to the target shard. The target shard proposes this once it has all of their data.
    TakeSlots { slots: SlotRange, from: ShardCondition, to: ShardCondition },
    /// Removes a shard that owns no slots, and retires its members.
    DissolveShard { shard: ShardId, if_epoch: ShardEpoch, if_version: Version },
    /// Records whether a replica's data differs from its primary's.
    RecordCheck(CheckResult),
}

/// The epoch and version that a shard must have. Used by commands that are conditional on two shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardCondition {
    pub shard: ShardId,
    pub epoch: ShardEpoch,
    pub version: Version,
}

/// A change of one shard, conditional on its epoch and version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum ShardChange {
    /// Adds a replica to the in-sync set. The primary has verified that the replica has caught up with its log.
    Add(Holder),
    /// Removes a replica from the in-sync set. If it is not in the set, this only raises the version.
    Remove(Holder),
    /// Makes `to` the primary of the next epoch while the current primary still serves.
    Handover { to: Holder },
    /// Completes a handover. The new primary serves from `start`, and the whole in-sync set has every earlier record.
    HandoverDone { start: Position },
    /// Makes `to` the primary of the next epoch, after all leases that the leader issued for the shard have expired.
    /// `drop_former` removes the former primary from the in-sync set, and is set if its process is known to be dead.
    Failover { to: Holder, drop_former: bool },
    /// No in-sync copy is left, so `on` starts the next epoch without data.
    StartEmpty { on: Holder },
    /// `on` starts the next epoch with the data from its disk. All leases on the shard have expired, and either no
    /// in-sync copy is left or that disk has every acknowledged write.
    Recover { on: Holder, position: Position },
    /// No in-sync copy is left, so `on` starts the next epoch with its stale copy.
    Resume { on: Holder },
}

/// A request to allocate a member number (a *serial*).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReserveMember {
    /// The member number that the proposer expects. If two proposers expect the same number, the second is refused.
    pub if_next_serial: MemberId,
    /// None for a witness.
    pub shard: Option<ShardId>,
    pub template: String,
    pub replaces: Option<MemberId>,
    pub reason: Option<ReplaceReason>,
}

/// The input from which a new, empty ring is created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Formation {
    pub cluster: ClusterUuid,
    pub generation: Generation,
    pub settings: Settings,
    /// The founding members. They hold no data, so all are in sync. The first member of each shard is its primary.
    pub members: BTreeMap<MemberId, FoundingMember>,
    pub shards: BTreeMap<ShardId, Vec<SlotRange>>,
    /// The number of the next new member. It is above every member number that was ever allocated.
    pub next_serial: MemberId,
    /// The users that the `CacheCluster` defines. Adding them later would let any client connect in the meantime.
    /// Requires [`Feature::FirstUsers`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub users: BTreeMap<String, UserRules>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FoundingMember {
    pub shard: Option<ShardId>,
    pub template: String,
    pub placement: Placement,
    pub presence: Presence,
}

impl Command {
    /// Builds a shard change that is conditional on the shard's epoch and version in `ring`. `None` if there is no such
    /// shard.
    #[must_use]
    pub fn on_shard(ring: &crate::Ring, shard: ShardId, change: ShardChange) -> Option<Self> {
        let now = ring.shards.get(&shard)?;
        Some(Self::Shard { shard, if_epoch: now.epoch, if_version: now.version, change })
    }

    /// The lowest feature level at which this command may be in the Raft log, since older members could not parse it.
    /// The match lists every variant of every type in a command, so a new variant does not compile until it has a level
    /// here.
    #[must_use]
    pub fn level(&self) -> FeatureLevel {
        match self {
            Self::ReserveMember(ReserveMember {
                reason:
                    None
                    | Some(
                        ReplaceReason::NodeCordoned
                        | ReplaceReason::Terminating
                        | ReplaceReason::Outdated
                        | ReplaceReason::Lost
                        | ReplaceReason::Misplaced,
                    ),
                ..
            })
            | Self::Configure {
                settings:
                    Settings {
                        acks: Acks::InSync | Acks::Primary,
                        on_data_loss: OnDataLoss::Wait | OnDataLoss::StartEmpty,
                        // Below its feature level, `tls` is `Off`, which is not serialized.
                        tls: TlsUse::Off | TlsUse::Optional | TlsUse::Required,
                        ..
                    },
                ..
            }
            | Self::Form(_)
            | Self::Place { .. }
            | Self::Announce { .. }
            | Self::Leave(_)
            | Self::Stay(_)
            | Self::Retire { .. }
            | Self::Forget { .. }
            | Self::Gone(_)
            | Self::RaiseFeatureLevel { .. } => FeatureLevel::FIRST,
            Self::Configure { settings: Settings { on_data_loss: OnDataLoss::ResumeStale, .. }, .. } => {
                Feature::StaleCopies.level()
            }
            Self::Succeed(_) => Feature::Succession.level(),
            Self::Config(ConfigChange { author: Author::Resource | Author::Client, .. }) => {
                Feature::SharedConfig.level()
            }
            Self::Users(UsersChange { author: Author::Resource | Author::Client, .. }) => Feature::SharedUsers.level(),
            Self::Buckets(change) if change.buckets.values().any(|bucket| bucket.compresses) => {
                Feature::Compression.level()
            }
            // An older member would drop these fields, and then put keys into the wrong slots or evict them.
            Self::Buckets(change) if change.buckets.values().any(crate::Bucket::needs_one_server) => {
                Feature::OneServer.level()
            }
            Self::EndGrants(_) => Feature::ReplicaLeases.level(),
            Self::RecordCheck(_) | Self::ReserveMember(ReserveMember { reason: Some(ReplaceReason::Differs), .. }) => {
                Feature::CopyChecks.level()
            }
            Self::CutOver { .. } => Feature::Following.level(),
            Self::Buckets(_) => Feature::Buckets.level(),
            Self::SetStableAddresses { .. } => Feature::StableAddresses.level(),
            Self::FoundShard { .. }
            | Self::MoveSlots { .. }
            | Self::AbortMove { .. }
            | Self::TakeSlots { .. }
            | Self::DissolveShard { .. } => Feature::SlotMoves.level(),
            Self::Shard { change, .. } => change.level(),
        }
    }

    /// Resets fields that need a feature level above `level` to their defaults. The match lists every field of every
    /// command, so a new field does not compile until it is handled here.
    #[must_use]
    pub fn at_level(self, level: FeatureLevel) -> Self {
        match self {
            Self::Form(formation) => Self::Form(Box::new(formation.at_level(level))),
            Self::Succeed(succession) => Self::Succeed(Box::new(succession.at_level(level))),
            Self::Announce { member, if_version, presence } => {
                Self::Announce { member, if_version, presence: presence.at_level(level) }
            }
            Self::Configure { if_version, settings } => {
                Self::Configure { if_version, settings: settings.at_level(level) }
            }
            Self::Shard { shard, if_epoch, if_version, change } => {
                Self::Shard { shard, if_epoch, if_version, change: change.at_level(level) }
            }
            // All fields of these commands are as old as the command itself.
            Self::ReserveMember(ReserveMember { if_next_serial: _, shard: _, template: _, replaces: _, reason: _ })
            | Self::Place { member: _, placement: Placement { zone: _, node: _ } }
            | Self::Leave(Holder { member: _, boot: _ })
            | Self::Stay(Holder { member: _, boot: _ })
            | Self::Retire { member: _, if_version: _ }
            | Self::Forget { member: _, if_version: _ }
            | Self::Gone(Holder { member: _, boot: _ })
            | Self::Config(ConfigChange { if_version: _, author: _, settings: _ })
            | Self::RaiseFeatureLevel { to: _ } => self,
            // These commands were introduced with all of their fields, or `Command::level` requires a higher feature
            // level when a later field is set.
            Self::Users(UsersChange { if_version: _, author: _, users: _, deleted: _ })
            | Self::Buckets(crate::BucketsChange { if_version: _, buckets: _ })
            | Self::CutOver { if_version: _, if_epochs: _, writes: _ }
            | Self::RecordCheck(CheckResult { shard: _, epoch: _, replica: _, differs: _ })
            | Self::EndGrants(Holder { member: _, boot: _ })
            | Self::FoundShard { shard: _, on: Holder { member: _, boot: _ } }
            | Self::MoveSlots { slots: SlotRange { first: _, last: _ }, from: _, to: _ }
            | Self::AbortMove { slots: SlotRange { first: _, last: _ } }
            | Self::TakeSlots {
                slots: SlotRange { first: _, last: _ },
                from: ShardCondition { shard: _, epoch: _, version: _ },
                to: ShardCondition { shard: _, epoch: _, version: _ },
            }
            | Self::DissolveShard { shard: _, if_epoch: _, if_version: _ }
            | Self::SetStableAddresses {
                if_version: _,
                addresses: StableAddressTable { port: _, hosts: _, names: _ },
            } => self,
        }
    }
}

impl ShardChange {
    const fn level(&self) -> FeatureLevel {
        match self {
            Self::Add(_)
            | Self::Remove(_)
            | Self::Handover { .. }
            | Self::HandoverDone { .. }
            | Self::Failover { .. }
            | Self::StartEmpty { .. }
            | Self::Recover { .. } => FeatureLevel::FIRST,
            Self::Resume { .. } => Feature::StaleCopies.level(),
        }
    }

    /// Like [`Command::at_level`]. So far, every field is as old as its variant.
    const fn at_level(self, _level: FeatureLevel) -> Self {
        match self {
            Self::Add(Holder { member: _, boot: _ })
            | Self::Remove(Holder { member: _, boot: _ })
            | Self::Handover { to: Holder { member: _, boot: _ } }
            | Self::HandoverDone { start: Position { epoch: _, seq: _ } }
            | Self::Failover { to: Holder { member: _, boot: _ }, drop_former: _ }
            | Self::StartEmpty { on: Holder { member: _, boot: _ } }
            | Self::Resume { on: Holder { member: _, boot: _ } }
            | Self::Recover { on: Holder { member: _, boot: _ }, position: Position { epoch: _, seq: _ } } => self,
        }
    }
}

impl Formation {
    /// The feature level of the new ring: the highest that every founding member supports.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        self.members.values().map(|founder| founder.presence.feature_level).min().unwrap_or(FeatureLevel::FIRST)
    }

    /// Resets fields that need a feature level above `level` to their defaults.
    #[must_use]
    pub fn at_level(self, level: FeatureLevel) -> Self {
        let Self { cluster, generation, settings, members, shards, next_serial, users } = self;
        let users = if level.has(Feature::FirstUsers) { users } else { BTreeMap::new() };
        let members = members.into_iter().map(|(id, founder)| (id, founder.at_level(level))).collect();
        Self { cluster, generation, settings: settings.at_level(level), members, shards, next_serial, users }
    }
}

impl FoundingMember {
    fn at_level(self, level: FeatureLevel) -> Self {
        let Self { shard, template, placement, presence } = self;
        let Placement { zone: _, node: _ } = &placement;
        Self { shard, template, placement, presence: presence.at_level(level) }
    }
}
