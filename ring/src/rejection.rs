//! The reasons why the ring refuses a command, and their deserialization, which tolerates reasons from later versions.

use std::collections::BTreeMap;
use std::fmt;
use std::iter::once;

use serde::de::value::{MapAccessDeserializer, MapDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Error, IgnoredAny, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, forward_to_deserialize_any};

use crate::{BootId, Feature, FeatureLevel, MemberId, ShardEpoch, ShardId, SlotRange, Version};

/// Why the ring refused a command. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", remote = "Self")]
pub enum Rejection {
    #[error("the ring is not formed yet")]
    NotFormed,
    #[error("the ring is formed already")]
    AlreadyFormed,
    #[error("the ring's leader decided this in a term that is over")]
    StaleLeadership,
    #[error("the formation is not usable: {why}")]
    BadFormation { why: String },
    #[error("there is no member {member}")]
    UnknownMember { member: MemberId },
    #[error("there is no shard {shard}")]
    UnknownShard { shard: ShardId },
    #[error("member {member} is retired")]
    Retired { member: MemberId },
    #[error("member {member} is not retired")]
    NotRetired { member: MemberId },
    #[error("decided on version {named}, but it is {now}: read the ring again")]
    StaleVersion { named: Version, now: Version },
    #[error("decided in shard epoch {named}, but it is {now}: read the ring again")]
    StaleEpoch { named: ShardEpoch, now: ShardEpoch },
    #[error("boot {boot} of member {member} is not the one that it announced last")]
    StaleBoot { member: MemberId, boot: BootId },
    #[error("expected to get serial {named}, but the next is {now}: read the ring again")]
    StaleSerial { named: MemberId, now: MemberId },
    #[error("member {member} holds no copy of shard {shard}")]
    NotOfShard { member: MemberId, shard: ShardId },
    #[error("member {member} is not in sync under that boot")]
    NotInSync { member: MemberId },
    #[error("member {member} is the last of its shard's in-sync copies whose process is not known to be gone")]
    LastLiving { member: MemberId },
    #[error("member {member} is in sync under another boot")]
    InSyncUnderOtherBoot { member: MemberId },
    #[error("member {member} is the primary of its shard: hand over first")]
    IsPrimary { member: MemberId },
    #[error("member {member} takes part in a handover that is not done")]
    InHandover { member: MemberId },
    #[error("a handover of shard {shard} is under way")]
    HandoverPending { shard: ShardId },
    #[error("no handover of shard {shard} is under way")]
    NoHandover { shard: ShardId },
    #[error("member {member} votes: move its vote first")]
    IsVoter { member: MemberId },
    #[error("shard {shard} would have {left} in-sync copies, and {wanted} are wanted")]
    TooFewCopies { shard: ShardId, left: usize, wanted: u16 },
    #[error("an in-sync copy of shard {shard} may still exist on member {member}")]
    CopyMayExist { shard: ShardId, member: MemberId },
    #[error("settings are not usable: {why}")]
    BadSettings { why: String },
    #[error("a member does not support feature level {level}")]
    FeatureUnsupported { level: FeatureLevel },
    #[error("member {member} has a replacement already: member {spare}")]
    AlreadyReplaced { member: MemberId, spare: MemberId },
    #[error("the CacheCluster sets {name}: change it there")]
    SetByResource { name: String },
    #[error("shard {shard} is there already")]
    ShardExists { shard: ShardId },
    #[error("shard {shard} owns slots, or some are on their way from or to it")]
    ShardInUse { shard: ShardId },
    #[error("shard {shard} does not own all of the slots {slots}")]
    NotOwner { shard: ShardId, slots: SlotRange },
    #[error("shard {shard} cannot take its own slots")]
    MoveToSelf { shard: ShardId },
    #[error("some of the slots {slots} are on their way already")]
    SlotsMove { slots: SlotRange },
    #[error("no move has exactly the slots {slots}")]
    NoMove { slots: SlotRange },
    #[error("member {member} has an in-sync copy in another pod, which is not known to be gone")]
    CopyInOtherPod { member: MemberId },
    #[error("the data of member {member} differs from its primary's")]
    CopyDiffers { member: MemberId },
    /// A rejection that only a later version knows. Members return one only at feature levels above what this version
    /// supports.
    #[error("{why}")]
    Newer {
        /// The later version's message, or at least the name of its rejection.
        why: String,
    },
}

impl Rejection {
    /// The lowest feature level at which the ring returns this rejection.
    #[must_use]
    pub const fn level(&self) -> FeatureLevel {
        match self {
            Self::NotFormed
            | Self::AlreadyFormed
            | Self::StaleLeadership
            | Self::BadFormation { .. }
            | Self::UnknownMember { .. }
            | Self::UnknownShard { .. }
            | Self::Retired { .. }
            | Self::NotRetired { .. }
            | Self::StaleVersion { .. }
            | Self::StaleEpoch { .. }
            | Self::StaleBoot { .. }
            | Self::StaleSerial { .. }
            | Self::NotOfShard { .. }
            | Self::NotInSync { .. }
            | Self::LastLiving { .. }
            | Self::InSyncUnderOtherBoot { .. }
            | Self::IsPrimary { .. }
            | Self::InHandover { .. }
            | Self::HandoverPending { .. }
            | Self::NoHandover { .. }
            | Self::IsVoter { .. }
            | Self::TooFewCopies { .. }
            | Self::CopyMayExist { .. }
            | Self::BadSettings { .. }
            | Self::FeatureUnsupported { .. }
            | Self::AlreadyReplaced { .. }
            | Self::Newer { .. } => FeatureLevel::FIRST,
            Self::SetByResource { .. } => Feature::SharedConfig.level(),
            Self::ShardExists { .. }
            | Self::ShardInUse { .. }
            | Self::NotOwner { .. }
            | Self::MoveToSelf { .. }
            | Self::SlotsMove { .. }
            | Self::NoMove { .. } => Feature::SlotMoves.level(),
            Self::CopyDiffers { .. } => Feature::CopyChecks.level(),
            Self::CopyInOtherPod { .. } => Feature::DisplacementGuard.level(),
        }
    }
}

impl Serialize for Rejection {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, to)
    }
}

/// An unknown rejection is parsed as [`Rejection::Newer`], since the command was still refused.
impl<'de> Deserialize<'de> for Rejection {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::deserialize(OrNewer(from))
    }
}

/// A deserializer that replaces an unknown enum variant with `newer`. It works only with self-describing formats.
struct OrNewer<D>(D);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for OrNewer<D> {
    type Error = D::Error;

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(AnyVariant { variants, visitor })
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct seq
        tuple tuple_struct map struct identifier ignored_any
    }
}

struct AnyVariant<V> {
    variants: &'static [&'static str],
    visitor: V,
}

impl<'de, V: Visitor<'de>> AnyVariant<V> {
    fn newer<E: Error>(self, name: &str) -> Result<V::Value, E> {
        let why = format!("a later version refused it: {name}");
        let variant = MapDeserializer::new(once(("newer", BTreeMap::from([("why", why)]))));
        self.visitor.visit_enum(MapAccessDeserializer::new(variant))
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for AnyVariant<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.expecting(f)
    }

    /// A variant without fields is serialized as its name.
    fn visit_str<E: Error>(self, name: &str) -> Result<V::Value, E> {
        if !self.variants.contains(&name) {
            return self.newer(name);
        }
        self.visitor.visit_enum(StrDeserializer::new(name))
    }

    /// A variant with fields is serialized as a map from its name to its fields.
    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<V::Value, M::Error> {
        let name: String = map.next_key()?.ok_or_else(|| M::Error::invalid_length(0, &self))?;
        if !self.variants.contains(&&*name) {
            map.next_value::<IgnoredAny>()?;
            return self.newer(&name);
        }
        self.visitor.visit_enum(MapAccessDeserializer::new(PeekedMap { name: Some(name), map }))
    }
}

/// A map whose first key was read already.
struct PeekedMap<M> {
    name: Option<String>,
    map: M,
}

impl<'de, M: MapAccess<'de>> MapAccess<'de> for PeekedMap<M> {
    type Error = M::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, M::Error> {
        match self.name.take() {
            Some(name) => seed.deserialize(name.into_deserializer()).map(Some),
            None => self.map.next_key_seed(seed),
        }
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, M::Error> {
        self.map.next_value_seed(seed)
    }
}
