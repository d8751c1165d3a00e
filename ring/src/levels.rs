//! Which feature level brought what: the one place that says so.
//!
//! Members of two versions share a ring while it is rolled, and stay in one for as long as it takes. All voters have to make the
//! same document of a command, and every member has to read what it is sent. So the ring names a **feature level**
//! ([`Ring::feature_level`]). It decides which rules hold, for all members alike, whatever each was built with. A commit raises it
//! once every active member supports more ([`Command::RaiseFeatureLevel`](crate::Command::RaiseFeatureLevel)), and it never falls. A process
//! that meets a ring above what it supports ends ([`TooNew`]).
//!
//! `docs/internals/formats.md` names the level of each release. `tests/released_levels.rs` holds [`Ring::apply`] to what each release made of the same commands.
//!
//! # How to add something
//! Name it in [`Feature`], and raise [`FeatureLevel::SUPPORTED`] if `docs/internals/formats.md` lists a release with that level. Then gate it by its kind:
//!
//! - **A rule of [`Ring::apply`]** holds where [`Ring::has`] says so. Below that level the rule of before holds, also where it was a
//!   fault.
//! - **A command**, or a variant of a type that commands hold, has its level in [`Command::level`](crate::Command::level). Below it no leader proposes it, since
//!   an older voter could not read its log.
//! - **A rejection** has its level in [`Rejection::level`](crate::Rejection::level), and no rule of an earlier level answers by it.
//! - **A field** of [`Settings`](crate::Settings), [`Presence`](crate::Presence) or another part of a command has a default, is left out
//!   while it has that value (`#[serde(default, skip_serializing_if = …)]`), and is set back to it below its level by
//!   [`Command::at`](crate::Command::at), which does not compile without it. A voter that
//!   dropped the field and one that read it then make the same document. Who compares what it wants with what the ring has, compares
//!   `wanted.at(ring.feature_level)`: else it would propose the same thing for ever.
//! - **A request or an answer between members** is a new variant in the node's `peer::message`, and is sent once the sender's ring has its
//!   level.
//! - **A frame of a stream** is sent once the sender's ring has its level: whoever follows a stream is an active member, and so knows it. The
//!   version on which both sides agreed when the connection was opened (`peer::Peer::version`) is for a change of the framing itself.
//! - **An operation in a record** goes to every replica of the shard, and stays in the log for those that follow later. A primary writes it
//!   once its ring has the level, which `Engine::set_feature_level` tells the engine. Until then it writes what means the same at the level
//!   before, or refuses the command.

use crate::{FeatureLevel, Ring};

/// What came after level 1. Each says what it brought to the ring, to the members' messages, or to their data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// A process says in which pod it runs: the field [`Presence::pod`](crate::Presence::pod).
    PodOfProcess,
    /// A ring that lost its majority for good is followed by one of its survivors: [`Command::Succeed`](crate::Command::Succeed).
    Succession,
    /// What clients set holds for all members: [`Command::Config`](crate::Command::Config).
    SharedConfig,
    /// Fields of hashes expire by themselves: an operation in records.
    ExpiringFields,
    /// Members have functions: an operation in records.
    Functions,
    /// Slots move between shards, and shards come and go: [`Command::MoveSlots`](crate::Command::MoveSlots) and what belongs to it, the streams of
    /// slots between primaries, and the records by which a shard takes slots in and empties them.
    SlotMoves,
    /// With cluster mode off a primary marks the replies and messages of clients that are connected through another member:
    /// `CLIENT FORWARDED MARKED`.
    ForwardedListeners,
    /// The ring says which clients use TLS: the field [`Settings::tls`](crate::Settings::tls).
    Tls,
    /// A member with a certificate has TLS on its port for HTTP, so the operator shows it the ring's token in no other way.
    MemberTls,
    /// With cluster mode on, too, a member has another one execute requests of its clients: `CLIENT FORWARDED`.
    Detours,
    /// All members have the same users: [`Command::Users`](crate::Command::Users).
    SharedUsers,
    /// A ring has users from its first moment on: the field [`Formation::users`](crate::Formation::users).
    FirstUsers,
    /// Clients are told of addresses that stay when members change: the field [`Member::place`](crate::Member::place), and
    /// [`Command::NamePlaces`](crate::Command::NamePlaces).
    Places,
    /// Members keep data on disks, and a shard comes back from them: the fields [`Presence::disk`](crate::Presence::disk) and
    /// [`Settings::disk_wait_s`](crate::Settings::disk_wait_s), the rules that go by them, and the frames of a stream that are about disks.
    Storage,
    /// Strings have marks and tags, and tags are flushed: operations in records, and a request between members.
    Extensions,
    /// The ring lists buckets: [`Command::Buckets`](crate::Command::Buckets).
    Buckets,
    /// Members serve clients of memcached and of HTTP: the commands `MC.*` and the options for refills, which one member has another one execute.
    OtherProtocols,
    /// Members send snapshots for backups, and a ring may begin with a restore: the field [`Settings::restoring`](crate::Settings::restoring).
    Backups,
    /// The ring refuses a process that would displace an in-sync copy in another pod: [`Ring::would_displace_copy`].
    CopiesKeepTheirPlace,
    /// In a cluster with a password, `/v1/digests` gives keyed digests to callers without the ring's token.
    KeyedDigests,
    /// A replica tells its primary when its container is short of memory: a frame of a stream.
    MemoryPressure,
    /// The proxy port and buckets behave like one server: numbered databases, buckets on one shard, their scripts and
    /// channels, and events from all shards.
    OneServer,
    /// A ring may follow a Redis or Valkey server: the field [`Settings::following`](crate::Settings::following),
    /// [`Command::CutOver`](crate::Command::CutOver), and the source's position as an operation in records.
    Following,
    /// A primary holds its lease from its in-sync replicas, within a long lease from the ring: frames of a stream,
    /// requests between members, [`Command::EndGrants`](crate::Command::EndGrants) and [`Shard::leases`](crate::Shard::leases).
    ReplicaLeases,
    /// Traffic between members does not grow with the square of their number: requests between members.
    LargeRings,
    /// Members verify the certificates of clients, and map them to users.
    ClientCertificates,
    /// Retired members report how long clients need them: [`Settings::quick_linger`](crate::Settings::quick_linger).
    QuickLinger,
    /// Primaries compare their data with their replicas: frames of a stream, and
    /// [`Command::RecordCheck`](crate::Command::RecordCheck) with the rules that follow from it.
    CopyChecks,
    /// Every copy knows which keys are in use: an operation in records, and frames of a stream.
    UsageHints,
    /// A bucket that keeps its name and its database may get another UID, and keeps its data.
    AdoptedBuckets,
    /// Another cluster can follow this one: `INFO follow`, and the fence `min-replicas-to-write 99`.
    Followed,
}

impl Feature {
    /// The level that brought it.
    #[must_use]
    pub const fn level(self) -> FeatureLevel {
        match self {
            Self::PodOfProcess | Self::Succession => FeatureLevel(2),
            Self::SharedConfig | Self::ForwardedListeners | Self::ExpiringFields | Self::Functions => FeatureLevel(3),
            Self::SlotMoves => FeatureLevel(4),
            Self::Tls => FeatureLevel(5),
            Self::Storage => FeatureLevel(8),
            Self::MemberTls => FeatureLevel(7),
            Self::Detours => FeatureLevel(6),
            Self::SharedUsers => FeatureLevel(6),
            Self::FirstUsers => FeatureLevel(7),
            Self::Places => FeatureLevel(6),
            Self::Extensions | Self::Buckets => FeatureLevel(8),
            Self::OtherProtocols => FeatureLevel(8),
            Self::Backups => FeatureLevel(9),
            Self::CopiesKeepTheirPlace | Self::KeyedDigests | Self::MemoryPressure => FeatureLevel(10),
            Self::OneServer => FeatureLevel(11),
            Self::Following => FeatureLevel(12),
            Self::ReplicaLeases | Self::LargeRings | Self::ClientCertificates | Self::QuickLinger => FeatureLevel(13),
            Self::CopyChecks | Self::UsageHints | Self::AdoptedBuckets | Self::Followed => FeatureLevel(14),
        }
    }
}

impl FeatureLevel {
    /// The level of the first release.
    pub const FIRST: Self = Self(1);
    /// The highest level that this version supports.
    pub const SUPPORTED: Self = Self(14);

    /// Whether `feature` may be used at this level.
    #[must_use]
    pub const fn has(self, feature: Feature) -> bool {
        self.0 >= feature.level().0
    }
}

/// The ring uses what this version does not know: to go on would be to guess.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the ring is at feature level {ring}, and this version supports {supported} at most: run a later version")]
pub struct TooNew {
    pub ring: FeatureLevel,
    pub supported: FeatureLevel,
}

impl Ring {
    /// Whether a process may act on it that supports features up to `supported`.
    ///
    /// # Errors
    /// The ring is above that.
    pub fn check_supported(&self, supported: FeatureLevel) -> Result<(), TooNew> {
        let ring = self.feature_level;
        if ring > supported { Err(TooNew { ring, supported }) } else { Ok(()) }
    }

    /// Whether every member supports `feature`, and the ring goes by it.
    #[must_use]
    pub const fn has(&self, feature: Feature) -> bool {
        self.feature_level.has(feature)
    }
}
