//! The cluster's buckets (tenants), which every member reads from the ring. A bucket has a number, sixteen databases,
//! limits, and a user of the same name.
//!
//! Only the operator changes buckets, and it always replaces the whole list. Members delete a bucket's keys once the
//! ring no longer lists its number.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::{
    Database, Feature, FeatureLevel, Rejection, Ring, SLOT_COUNT, ShardId, Slot, SlotRange, Users, UsersChange, Version,
};

/// The valid bucket numbers.
pub const BUCKET_DATABASES: RangeInclusive<u8> = 16..=215;
/// The passwordless memcached port of an open bucket is this port plus the bucket's number.
pub const MEMCACHED_PORT: u16 = 11_211;
const TEXT_BYTES_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Buckets {
    /// Raised by every change.
    pub version: Version,
    /// By name.
    pub buckets: BTreeMap<String, Bucket>,
    /// The numbers of deleted buckets that have not been reused, oldest first. Members may still hold their keys.
    pub released: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Bucket {
    /// The UID of the bucket's Kubernetes resource. A later resource with the same name is a different bucket.
    pub uid: String,
    /// The bucket's number, one of [`BUCKET_DATABASES`].
    pub db: u8,
    pub password: BucketPassword,
    /// The previous password, while it is still valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<FormerPassword>,
    /// The memory quota, summed over all shards.
    pub memory_bytes: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_s: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_default_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_max_ms: Option<u64>,
    /// Whether the bucket has a memcached port that requires no password.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_open: bool,
    #[serde(default, skip_serializing_if = "BucketPlacement::is_spread")]
    pub placement: BucketPlacement,
    /// Whether the bucket rejects writes above its quota, instead of evicting keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rejects_when_full: bool,
    /// Whether primaries compress the bucket's strings. Requires [`Feature::Compression`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub compresses: bool,
}

/// Which slots a bucket's keys are in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BucketPlacement {
    /// Each key is in the slot that it hashes to.
    #[default]
    Spread,
    /// All keys are in [`Database::slot`].
    OneShard,
}

impl BucketPlacement {
    #[must_use]
    pub const fn is_spread(&self) -> bool {
        matches!(self, Self::Spread)
    }
}

/// SHA-256 of a password, in hexadecimal digits.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BucketPassword(pub String);

impl fmt::Debug for BucketPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("#…")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FormerPassword {
    pub password: BucketPassword,
    /// When the operator removes this password, in seconds since 1970.
    pub until_s: i64,
}

/// The complete new list of buckets, conditional on the current list's version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BucketsChange {
    pub if_version: Version,
    pub buckets: BTreeMap<String, Bucket>,
}

/// One member's usage of one bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BucketUse {
    pub keys: u64,
    pub bytes: u64,
}

impl Bucket {
    /// The bucket's database 0.
    #[must_use]
    pub const fn database(&self) -> Database {
        Database::of_bucket(self.db, self.placement)
    }

    /// Whether the bucket uses settings that require [`Feature::OneServer`].
    #[must_use]
    pub const fn needs_one_server(&self) -> bool {
        !self.placement.is_spread() || self.rejects_when_full
    }

    /// The bucket's passwordless memcached port, if it has one.
    #[must_use]
    pub fn memcached_port(&self) -> Option<u16> {
        self.is_open.then(|| MEMCACHED_PORT.saturating_add(self.db.into()))
    }

    pub fn passwords(&self) -> impl Iterator<Item = &BucketPassword> {
        std::iter::once(&self.password).chain(self.former.as_ref().map(|former| &former.password))
    }
}

impl Buckets {
    pub(crate) fn is_untouched(&self) -> bool {
        *self == Self::default()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    #[must_use]
    pub fn has_database(&self, db: u8) -> bool {
        self.buckets.values().any(|bucket| bucket.db == db)
    }

    /// Validates `change`, and returns the resulting list.
    pub(crate) fn with_change(
        &self,
        change: BucketsChange,
        users: &Users,
        level: FeatureLevel,
    ) -> Result<Self, Rejection> {
        let BucketsChange { if_version, buckets } = change;
        if if_version != self.version {
            return Err(Rejection::StaleVersion { named: if_version, now: self.version });
        }
        let mut used = BTreeSet::new();
        for (name, bucket) in &buckets {
            let bad = |why: &str| Err(Rejection::BadSettings { why: format!("the bucket {name:.64} {why}") });
            let texts = [name, &bucket.uid].into_iter().chain(bucket.passwords().map(|password| &password.0));
            if texts.into_iter().any(|text| text.is_empty() || text.len() > TEXT_BYTES_MAX) {
                return bad("needs a name, a UID and digests of 1 to 64 bytes");
            }
            if name == "default" || users.users.contains_key(name) {
                return bad("has the name of a user");
            }
            if !BUCKET_DATABASES.contains(&bucket.db) || !used.insert(bucket.db) {
                return bad("needs a database of its own, from 16 to 215");
            }
            // A bucket number must be unused in at least one ring version before another bucket gets it, because only
            // then do members delete the old bucket's keys.
            let is_adopted = |former: &Bucket| level.has(Feature::AdoptedBuckets) && former.db == bucket.db;
            let existing = self.buckets.get(name).filter(|former| former.uid == bucket.uid || is_adopted(former));
            if existing.map_or(self.has_database(bucket.db), |former| former.db != bucket.db) {
                return bad("cannot change its database, nor take that of another one");
            }
            if existing.is_some_and(|former| former.placement != bucket.placement) {
                return bad("cannot change its placement");
            }
        }
        let former = self.released.iter().copied().chain(self.buckets.values().map(|bucket| bucket.db));
        let released = former.filter(|db| !used.contains(db)).collect();
        Ok(Self { version: self.version.next(), buckets, released })
    }

    /// Refuses a change to a user that has the name of a bucket.
    pub(crate) fn check_users(&self, change: &UsersChange) -> Result<(), Rejection> {
        match change.users.keys().chain(&change.deleted).find(|name| self.buckets.contains_key(*name)) {
            Some(name) => Err(Rejection::BadSettings { why: format!("the user {name} belongs to a bucket") }),
            None => Ok(()),
        }
    }
}

impl Ring {
    /// Whether a shard owns a slot, or is receiving it.
    #[must_use]
    pub fn holds_slot(&self, shard: ShardId, slot: Slot) -> bool {
        self.shard_of_slot(slot).is_some_and(|(owner, _)| owner == shard)
            || self.moves.iter().any(|moved| moved.to == shard && moved.slots.contains(slot))
    }

    /// A shard's share of a bucket's cluster-wide limit, in proportion to the slots that it owns or is importing.
    #[must_use]
    pub fn share_of(&self, shard: ShardId, whole: u64) -> u64 {
        let own = self.shards.get(&shard).into_iter().flat_map(|shard| &shard.slots);
        let incoming = self.moves.iter().filter(|moved| moved.to == shard).map(|moved| &moved.slots);
        let slots: usize = own.chain(incoming).map(SlotRange::count).sum();
        let share = u128::from(whole).saturating_mul(slots as u128).div_ceil(SLOT_COUNT.into());
        u64::try_from(share).unwrap_or(u64::MAX)
    }
}
