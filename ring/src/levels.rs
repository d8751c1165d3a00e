//! The single definition of which feature level introduced each feature.
//!
//! During a rolling update, members of two versions share a ring, possibly for a long time. All voters must compute the
//! same ring from a command, and every member must be able to parse what it receives. So the ring has a **feature
//! level** ([`Ring::feature_level`]), which selects the rules for all members, whatever their version. A commit raises
//! the level once every active member supports a higher one
//! ([`Command::RaiseFeatureLevel`](crate::Command::RaiseFeatureLevel)), and it never falls. A process exits if the
//! ring's level is higher than it supports ([`RingTooNew`]).
//!
//! A release shares a ring only with the release before it ([`FeatureLevel::PREVIOUS_RELEASE`]), but opens the stored
//! ring of any. So this crate keeps the rules of every level, to replay stored logs. Other crates test only for features
//! that the previous release lacks.
//!
//! `docs/internals/formats.md` lists the level of each release. `tests/released_levels.rs` checks that [`Ring::apply`]
//! gives the same results as each release did.
//!
//! # How to add something
//! Add a variant to [`Feature`], and raise [`FeatureLevel::SUPPORTED`] if `docs/internals/formats.md` lists a release
//! with that level. Then make the change depend on the level, according to its kind:
//!
//! - **A rule of [`Ring::apply`]** applies only if [`Ring::has`] returns true. Below that level the old rule applies,
//!   even if it was a bug.
//! - **A command**, or a variant of a type inside commands, gets its level in
//!   [`Command::level`](crate::Command::level). No leader proposes it below that level, since an older voter could not
//!   parse the log.
//! - **A rejection** gets its level in [`Rejection::level`](crate::Rejection::level). No rule of an earlier level may
//!   return it.
//! - **A field** of [`Settings`](crate::Settings), [`Presence`](crate::Presence) or another part of a command needs a
//!   default, and is not serialized while it has that value (`#[serde(default, skip_serializing_if = …)]`). Below its
//!   level, [`Command::at_level`](crate::Command::at_level) resets it to the default, and does not compile until it
//!   handles the field. A voter that dropped the field and a voter that parsed it then compute the same ring. Code that
//!   compares a desired value with the ring must use `wanted.at_level(ring.feature_level)`, or it would propose the
//!   same change forever.
//! - **A request or response between members** is a new variant in the node's `peer::message`. Send it only once the
//!   sender's ring has its level.
//! - **A stream frame** is sent only once the sender's ring has its level. Every receiver is an active member, so it
//!   supports the frame. The version negotiated when the connection opened (`peer::Peer::version`) is only for changes
//!   to the framing itself.
//! - **An operation in a record** reaches every replica of the shard, and stays in the log for replicas that connect
//!   later. A primary writes it only once its ring has the level, which the engine receives through
//!   `Engine::set_feature_level`. Until then, the primary writes an equivalent older operation, or refuses the command.

use crate::{FeatureLevel, MemberId, Presence, Ring};

/// The features that changed the ring after level 1, and all features that the previous release lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// A process announces its pod: the field [`Presence::pod`](crate::Presence::pod).
    PodOfProcess,
    /// After permanent quorum loss, the surviving members form a new ring:
    /// [`Command::Succeed`](crate::Command::Succeed).
    Succession,
    /// `CONFIG SET` applies to all members: [`Command::Config`](crate::Command::Config).
    SharedConfig,
    /// Slots migrate between shards, and shards can be added and removed:
    /// [`Command::MoveSlots`](crate::Command::MoveSlots) and related commands, migration streams between primaries, and
    /// the records that import and empty slots.
    SlotMoves,
    /// The ring records whether clients use TLS: the field [`Settings::tls`](crate::Settings::tls).
    Tls,
    /// All members have the same users: [`Command::Users`](crate::Command::Users).
    SharedUsers,
    /// A ring can be formed with users: the field [`Formation::users`](crate::Formation::users).
    FirstUsers,
    /// Members advertise stable addresses to clients: the field
    /// [`Member::stable_address`](crate::Member::stable_address), and
    /// [`Command::SetStableAddresses`](crate::Command::SetStableAddresses).
    StableAddresses,
    /// Members persist data, and a shard can recover from their disks: the fields
    /// [`Presence::disk`](crate::Presence::disk) and [`Settings::disk_wait_s`](crate::Settings::disk_wait_s), the rules
    /// that use them, and the stream frames about disks.
    Storage,
    /// The ring lists buckets: [`Command::Buckets`](crate::Command::Buckets).
    Buckets,
    /// Members send snapshots for backups, and a ring may begin with a restore: the field
    /// [`Settings::restoring`](crate::Settings::restoring).
    Backups,
    /// The ring refuses a process that would displace an in-sync copy in another pod: [`Ring::would_displace_copy`].
    DisplacementGuard,
    /// The proxy port and buckets behave like one server: numbered databases, buckets on one shard, their scripts and
    /// channels, and events from all shards.
    OneServer,
    /// A cluster can migrate from a Redis or Valkey server: the field
    /// [`Settings::following`](crate::Settings::following), [`Command::CutOver`](crate::Command::CutOver), and a log
    /// operation that stores the source's replication position.
    Following,
    /// A primary's in-sync replicas renew its lease, for up to [`LONG_LEASE`](crate::LONG_LEASE) after its last request
    /// to the leader: new stream frames, requests between members, [`Command::EndGrants`](crate::Command::EndGrants)
    /// and [`Shard::leases`](crate::Shard::leases).
    ReplicaLeases,
    /// Retired members report how long clients need them: [`Settings::quick_linger`](crate::Settings::quick_linger).
    QuickLinger,
    /// Primaries compare their data with their replicas: new stream frames, and
    /// [`Command::RecordCheck`](crate::Command::RecordCheck) with its related rules.
    CopyChecks,
    /// A bucket can get a new UID and keep its data, as long as its name and number stay the same.
    AdoptedBuckets,
    /// Strings may be compressed: new record operations, and `compresses` in the settings and in a bucket.
    Compression,
    /// A shard can resume from a copy that was not in sync: [`OnDataLoss::ResumeStale`](crate::OnDataLoss::ResumeStale),
    /// [`ShardChange::Resume`](crate::ShardChange::Resume) and [`Shard::stale`](crate::Shard::stale).
    StaleCopies,
    /// Members enforce the setting [`DENIED_COMMANDS`](crate::DENIED_COMMANDS).
    DeniedCommands,
    /// On a pooled connection, a member names the client of a request that may be slow or logged: `NEXTCLIENT`.
    NamedClients,
    /// The ring remembers which slots have left each shard: [`Shard::former_slots`](crate::Shard::former_slots).
    FormerSlots,
    /// `/v1/export` takes all slots of a shard, and shows them at one instant.
    ExportSnapshots,
    /// A cluster that follows this one can tell whether it has lost data, and can copy tags and memcached metadata:
    /// `ringmaster_history` in `INFO`, and `OBJECT EXTENSION`.
    FollowedExactly,
    /// A primary can ask its replicas to sync their disks at once, for a client's `WAITAOF`.
    SyncRequests,
    /// A retired member sends heartbeats to sidecars.
    RetiredHeartbeats,
    /// A write that comes through a sidecar leaves a receipt: new record operations, and `NEXTNAME` on forwarded
    /// connections.
    Receipts,
    /// A primary answers `SESSIONSTATE` on a pinned connection.
    SessionReports,
    /// A cluster client sees several nodes through its sidecar. A ticket says if it is from the proxy port.
    SidecarNodes,
    /// JSON documents and search indexes: new record operations.
    Documents,
}

impl Feature {
    /// The level that introduced this feature.
    #[must_use]
    pub const fn level(self) -> FeatureLevel {
        match self {
            Self::PodOfProcess | Self::Succession => FeatureLevel(2),
            Self::SharedConfig => FeatureLevel(3),
            Self::SlotMoves => FeatureLevel(4),
            Self::Tls => FeatureLevel(5),
            Self::SharedUsers | Self::StableAddresses => FeatureLevel(6),
            Self::FirstUsers => FeatureLevel(7),
            Self::Storage | Self::Buckets => FeatureLevel(8),
            Self::Backups => FeatureLevel(9),
            Self::DisplacementGuard => FeatureLevel(10),
            Self::OneServer => FeatureLevel(11),
            Self::Following => FeatureLevel(12),
            Self::ReplicaLeases | Self::QuickLinger => FeatureLevel(13),
            Self::CopyChecks | Self::AdoptedBuckets | Self::Compression => FeatureLevel(14),
            Self::StaleCopies => FeatureLevel(15),
            Self::DeniedCommands
            | Self::Documents
            | Self::NamedClients
            | Self::FormerSlots
            | Self::ExportSnapshots
            | Self::FollowedExactly
            | Self::RetiredHeartbeats
            | Self::Receipts
            | Self::SessionReports
            | Self::SidecarNodes
            | Self::SyncRequests => FeatureLevel(16),
        }
    }
}

impl FeatureLevel {
    /// The level of the first release.
    pub const FIRST: Self = Self(1);
    /// The level of the previous release. This version works with no process below it: see [`UPGRADE_STEP`].
    pub const PREVIOUS_RELEASE: Self = Self(15);
    /// The highest level that this version supports.
    pub const SUPPORTED: Self = Self(16);

    /// Whether a process that supports at most this level is older than the previous release.
    #[must_use]
    pub const fn is_too_old(self) -> bool {
        self.0 < Self::PREVIOUS_RELEASE.0
    }

    /// Whether `feature` may be used at this level.
    #[must_use]
    pub const fn has(self, feature: Feature) -> bool {
        self.0 >= feature.level().0
    }
}

/// What users must do about a process that [is too old](FeatureLevel::is_too_old).
pub const UPGRADE_STEP: &str =
    "first upgrade the cluster to 0.4.0 with the operator of 0.4.0, until its status.featureLevel is 15";

/// The ring's feature level is higher than this version supports, so the process cannot safely continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the ring is at feature level {ring}, and this version supports {supported} at most: run a later version")]
pub struct RingTooNew {
    pub ring: FeatureLevel,
    pub supported: FeatureLevel,
}

impl Ring {
    /// Checks that a process that supports levels up to `supported` can use this ring.
    ///
    /// # Errors
    /// The ring's level is higher.
    pub fn check_supported(&self, supported: FeatureLevel) -> Result<(), RingTooNew> {
        let ring = self.feature_level;
        if ring > supported { Err(RingTooNew { ring, supported }) } else { Ok(()) }
    }

    /// The active members whose last announced process [is too old](FeatureLevel::is_too_old). In a ring that an old
    /// release has stored, those processes have ended.
    pub fn too_old_members(&self) -> impl Iterator<Item = (MemberId, &Presence)> {
        let active = self.members.iter().filter(|(_, member)| member.is_active());
        let present = active.filter_map(|(id, member)| Some((*id, member.present.as_ref()?)));
        present.filter(|(_, presence)| presence.feature_level.is_too_old())
    }

    /// Whether the ring's level includes `feature`, which implies that every member supports it.
    #[must_use]
    pub const fn has(&self, feature: Feature) -> bool {
        self.feature_level.has(feature)
    }
}
