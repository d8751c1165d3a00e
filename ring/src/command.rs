//! What may be asked of the ring. Each command names the versions that it was decided on, so that a stale proposer is
//! refused without every shard contending on one number.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    Acks, Author, CheckResult, ClusterUuid, ConfigChange, Feature, FeatureLevel, Generation, Holder, MemberId,
    OnDataLoss, PlaceAddresses, Placement, Position, Presence, ReplaceReason, Settings, ShardEpoch, ShardId, SlotRange,
    Succession, TlsUse, UserRules, UsersChange, Version,
};

/// A change of the ring. What each requires and does is documented at its arm in `apply`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Command {
    /// Makes the first document. Refused where one exists.
    Form(Box<Formation>),
    /// Makes the first document of a generation that goes on from an earlier one. Refused where one exists.
    Succeed(Box<Succession>),
    /// Gives out a serial for a member to be made.
    ReserveMember(ReserveMember),
    /// Says where a member runs.
    Place { member: MemberId, placement: Placement },
    /// A process says that it is the member now. Roles of the former boot do not pass to it.
    Announce { member: MemberId, if_version: Version, presence: Presence },
    /// The process was asked to end and waits to be replaced.
    Leave(Holder),
    /// Withdraws [`Command::Leave`]: the process goes on.
    Stay(Holder),
    /// The process will never again give or accept a grant for a lease. Only that process may propose this.
    EndGrants(Holder),
    /// Takes every role from a member for good.
    Retire { member: MemberId, if_version: Version },
    /// Deletes a retired member from the document.
    Forget { member: MemberId, if_version: Version },
    /// The operator saw that the pod of this boot is absent.
    Gone(Holder),
    /// Changes the settings.
    Configure { if_version: Version, settings: Settings },
    /// Ends following: every primary holds its requests, and its shard has all that the source has written.
    CutOver { if_version: Version, if_epochs: BTreeMap<ShardId, ShardEpoch>, writes: crate::SourceWrites },
    /// Changes what clients may set.
    Config(ConfigChange),
    /// Changes who may do what.
    Users(UsersChange),
    /// Says which buckets there are.
    Buckets(crate::BucketsChange),
    /// Says where clients reach the places of each shard.
    NamePlaces { if_version: Version, addresses: PlaceAddresses },
    /// Raises what members may send each other.
    RaiseFeatureLevel { to: FeatureLevel },
    /// A change of one shard.
    Shard { shard: ShardId, if_epoch: ShardEpoch, if_version: Version, change: ShardChange },
    /// Begins a shard that owns no slots yet, with one member alone.
    FoundShard { shard: ShardId, on: Holder },
    /// Begins to move slots. The same again raises the versions of both shards, and nothing else: so a source ends its freeze.
    MoveSlots { slots: SlotRange, from: ShardId, to: ShardId },
    /// Ends the move of exactly these slots. They stay where they are.
    AbortMove { slots: SlotRange },
    /// Gives slots that move to their target, which holds everything that the source had of them. The target proposes it.
    TakeSlots { slots: SlotRange, from: ShardCondition, to: ShardCondition },
    /// Ends a shard that owns nothing, and retires its members.
    DissolveShard { shard: ShardId, if_epoch: ShardEpoch, if_version: Version },
    /// Marks a replica as differing from its primary, or clears the mark.
    RecordCheck(CheckResult),
}

/// The epoch and version that a shard has to have, for a command that needs it of two.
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
    /// Puts a replica into the in-sync set. The primary found it to hold everything up to its mark.
    Add(Holder),
    /// Takes a replica out of the in-sync set. Where it is not in the set, only the version is raised.
    Remove(Holder),
    /// Makes `to` the primary of the next epoch while the present one still serves.
    Handover { to: Holder },
    /// The new primary serves from this position on, and the whole in-sync set holds everything before it.
    HandoverDone { start: Position },
    /// Makes `to` the primary of the next epoch. All grants on the shard are over. The former primary is dropped from
    /// the in-sync set where its process is known to be dead.
    Failover { to: Holder, drop_former: bool },
    /// No in-sync copy is left: `on` begins the next epoch without data.
    StartEmpty { on: Holder },
    /// `on` begins the next epoch with what its disk held. All grants on the shard are over, and no in-sync copy is left, or that disk is complete.
    Recover { on: Holder, position: Position },
}

/// A request for a serial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReserveMember {
    /// The serial that the proposer expects. Of two proposers that expect the same one, the second is refused.
    pub if_next_serial: MemberId,
    /// None for a witness.
    pub shard: Option<ShardId>,
    pub template: String,
    pub replaces: Option<MemberId>,
    pub reason: Option<ReplaceReason>,
}

/// The first document of a generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Formation {
    pub cluster: ClusterUuid,
    pub generation: Generation,
    pub settings: Settings,
    /// The founders hold no data, and so are in sync. The first of each shard is its primary.
    pub members: BTreeMap<MemberId, FoundingMember>,
    pub shards: BTreeMap<ShardId, Vec<SlotRange>>,
    /// No serial below this one was ever given out to anybody else.
    pub next_serial: MemberId,
    /// The users that the resource names. If they came later, everybody could come in until then. Of level [`Feature::FirstUsers`].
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
    /// A change of one shard, on the versions in `ring`. None where there is no such shard.
    #[must_use]
    pub fn on_shard(ring: &crate::Ring, shard: ShardId, change: ShardChange) -> Option<Self> {
        let now = ring.shards.get(&shard)?;
        Some(Self::Shard { shard, if_epoch: now.epoch, if_version: now.version, change })
    }

    /// The lowest feature level at which it may stand in the ring's log: members below it could not read the log. Names each variant of each
    /// type in a command, so that a new one does not compile before it has its level here.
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
                        // Below its level it is `Off`, which is not written.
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
            Self::Succeed(_) => Feature::Succession.level(),
            Self::Config(ConfigChange { author: Author::Resource | Author::Client, .. }) => {
                Feature::SharedConfig.level()
            }
            Self::Users(UsersChange { author: Author::Resource | Author::Client, .. }) => Feature::SharedUsers.level(),
            // To drop these fields would put keys into other slots, or evict them.
            Self::Buckets(change) if change.buckets.values().any(crate::Bucket::needs_one_server) => {
                Feature::OneServer.level()
            }
            Self::EndGrants(_) => Feature::ReplicaLeases.level(),
            Self::RecordCheck(_) | Self::ReserveMember(ReserveMember { reason: Some(ReplaceReason::Differs), .. }) => {
                Feature::CopyChecks.level()
            }
            Self::CutOver { .. } => Feature::Following.level(),
            Self::Buckets(_) => Feature::Buckets.level(),
            Self::NamePlaces { .. } => Feature::Places.level(),
            Self::FoundShard { .. }
            | Self::MoveSlots { .. }
            | Self::AbortMove { .. }
            | Self::TakeSlots { .. }
            | Self::DissolveShard { .. } => Feature::SlotMoves.level(),
            Self::Shard { change, .. } => change.level(),
        }
    }

    /// The same as a ring of this level takes it: fields of later levels have their defaults. Names each field of each command, so that a new
    /// one does not compile before it is gated here.
    #[must_use]
    pub fn at(self, level: FeatureLevel) -> Self {
        match self {
            Self::Form(formation) => Self::Form(Box::new(formation.at(level))),
            Self::Succeed(succession) => Self::Succeed(Box::new(succession.at(level))),
            Self::Announce { member, if_version, presence } => {
                Self::Announce { member, if_version, presence: presence.at(level) }
            }
            Self::Configure { if_version, settings } => Self::Configure { if_version, settings: settings.at(level) },
            Self::Shard { shard, if_epoch, if_version, change } => {
                Self::Shard { shard, if_epoch, if_version, change: change.at(level) }
            }
            // Every field of these is as old as the command.
            Self::ReserveMember(ReserveMember { if_next_serial: _, shard: _, template: _, replaces: _, reason: _ })
            | Self::Place { member: _, placement: Placement { zone: _, node: _ } }
            | Self::Leave(Holder { member: _, boot: _ })
            | Self::Stay(Holder { member: _, boot: _ })
            | Self::Retire { member: _, if_version: _ }
            | Self::Forget { member: _, if_version: _ }
            | Self::Gone(Holder { member: _, boot: _ })
            | Self::Config(ConfigChange { if_version: _, author: _, settings: _ })
            | Self::RaiseFeatureLevel { to: _ } => self,
            // These came with all of their fields, or `level` gates the later ones.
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
            | Self::NamePlaces { if_version: _, addresses: PlaceAddresses { port: _, hosts: _, names: _ } } => self,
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
        }
    }

    /// As [`Command::at`]. So far every field is of level 1.
    const fn at(self, _level: FeatureLevel) -> Self {
        match self {
            Self::Add(Holder { member: _, boot: _ })
            | Self::Remove(Holder { member: _, boot: _ })
            | Self::Handover { to: Holder { member: _, boot: _ } }
            | Self::HandoverDone { start: Position { epoch: _, seq: _ } }
            | Self::Failover { to: Holder { member: _, boot: _ }, drop_former: _ }
            | Self::StartEmpty { on: Holder { member: _, boot: _ } }
            | Self::Recover { on: Holder { member: _, boot: _ }, position: Position { epoch: _, seq: _ } } => self,
        }
    }
}

impl Formation {
    /// The level of the ring that it makes: the highest that every founder supports.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        self.members.values().map(|founder| founder.presence.feature_level).min().unwrap_or(FeatureLevel::FIRST)
    }

    /// The same as a ring of this level takes it: fields of later levels have their defaults.
    #[must_use]
    pub fn at(self, level: FeatureLevel) -> Self {
        let Self { cluster, generation, settings, members, shards, next_serial, users } = self;
        let users = if level.has(Feature::FirstUsers) { users } else { BTreeMap::new() };
        let members = members.into_iter().map(|(id, founder)| (id, founder.at(level))).collect();
        Self { cluster, generation, settings: settings.at(level), members, shards, next_serial, users }
    }
}

impl FoundingMember {
    fn at(self, level: FeatureLevel) -> Self {
        let Self { shard, template, placement, presence } = self;
        let Placement { zone: _, node: _ } = &placement;
        Self { shard, template, placement, presence: presence.at(level) }
    }
}
