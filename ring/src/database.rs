//! Database IDs: the cluster's sixteen databases, and the sixteen of each bucket (docs/internals/adr/0023).

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::{BUCKET_DATABASES, BucketPlacement, Slot};

/// How many databases the cluster has, and each bucket.
pub const DATABASES: u8 = 16;
const NUMBER_MASK: u8 = DATABASES - 1;
const ONE_SHARD: u8 = 0x10;
/// A first byte with these bits set holds `detail` in its other bits, and is followed by the bucket number.
const ESCAPE: u8 = 0xe0;

/// Identifies a database. The ID alone determines each key's slot, without the ring. The databases of one bucket sort
/// together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
#[repr(C, align(2))]
pub struct Database {
    account: u8,
    /// In a bucket, the database number and [`ONE_SHARD`]. Otherwise 0.
    detail: u8,
}

/// A number that encodes no database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a database")]
pub struct UnknownDatabase(pub u16);

impl Database {
    /// The cluster's database 0.
    pub const ZERO: Self = Self { account: 0, detail: 0 };
    /// Stands for all databases, including those of buckets, when a flush is reported. It holds no keys.
    pub const ALL: Self = Self { account: u8::MAX, detail: 0 };

    /// The database that one byte encodes: 0 to 15 are the cluster's, and 16 to 215 are database 0 of a bucket whose
    /// keys are spread over all shards. For a number that a client gave, use [`with_number`](Self::with_number), which
    /// stays in the client's bucket.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Self {
        Self { account: byte, detail: 0 }
    }

    /// Database 0 of a bucket.
    #[must_use]
    pub const fn of_bucket(bucket: u8, placement: BucketPlacement) -> Self {
        Self { account: bucket, detail: if placement.is_spread() { 0 } else { ONE_SHARD } }
    }

    #[inline]
    #[must_use]
    pub const fn bucket(self) -> Option<u8> {
        let is_bucket = self.account >= *BUCKET_DATABASES.start() && self.account <= *BUCKET_DATABASES.end();
        if is_bucket { Some(self.account) } else { None }
    }

    /// The index under which this database's usage and limits are counted: its bucket's number, or its own number
    /// outside buckets.
    #[inline]
    #[must_use]
    pub const fn account(self) -> u8 {
        self.account
    }

    /// The number that clients see, from 0 to 15.
    #[must_use]
    pub const fn number(self) -> u8 {
        if self.account < DATABASES { self.account } else { self.detail & NUMBER_MASK }
    }

    /// Another database of the same bucket, or of the cluster. `number` is taken modulo 16.
    #[must_use]
    pub const fn with_number(self, number: u8) -> Self {
        match self.bucket() {
            Some(account) => Self { account, detail: self.detail & ONE_SHARD | number & NUMBER_MASK },
            None => Self::from_byte(number & NUMBER_MASK),
        }
    }

    /// The database of the same number and placement in another bucket.
    #[must_use]
    pub const fn with_bucket(self, bucket: u8) -> Self {
        Self::of_bucket(bucket, self.placement()).with_number(self.number())
    }

    /// All databases of the same bucket, or of the cluster.
    pub fn siblings(self) -> impl Iterator<Item = Self> + Clone {
        (0..DATABASES).map(move |number| self.with_number(number))
    }

    /// Like [`siblings`](Self::siblings), but as a range.
    #[must_use]
    pub const fn sibling_range(self) -> RangeInclusive<Self> {
        self.with_number(0)..=self.with_number(NUMBER_MASK)
    }

    #[inline]
    #[must_use]
    pub const fn placement(self) -> BucketPlacement {
        if self.detail & ONE_SHARD == 0 { BucketPlacement::Spread } else { BucketPlacement::OneShard }
    }

    /// The slot of all keys, if the bucket is placed on one shard. Stored data depends on this function, so it must
    /// never change.
    #[inline]
    #[must_use]
    pub fn slot(self) -> Option<Slot> {
        match self.placement() {
            BucketPlacement::Spread => None,
            BucketPlacement::OneShard => Slot::new(u16::from(self.account.reverse_bits()) << 6 | 32),
        }
    }

    #[inline]
    #[must_use]
    pub fn slot_of(self, key: &[u8]) -> Slot {
        self.slot().unwrap_or_else(|| Slot::of_key(key))
    }

    /// The one or two bytes that encode this database in log records and keyspace entries.
    #[inline]
    #[must_use]
    pub const fn encode(self) -> (u8, Option<u8>) {
        if self.detail == 0 { (self.account, None) } else { (ESCAPE | self.detail, Some(self.account)) }
    }

    /// Whether an encoding that starts with this byte has a second one.
    #[inline]
    #[must_use]
    pub const fn has_second_byte(first: u8) -> bool {
        first > ESCAPE
    }

    /// The inverse of [`encode`](Self::encode). Bytes from outside the process also need [`checked`](Self::checked).
    #[inline]
    #[must_use]
    pub const fn decode(first: u8, second: Option<u8>) -> Self {
        match second {
            Some(account) => Self { account, detail: first & !ESCAPE },
            None => Self::from_byte(first),
        }
    }

    /// Returns `self` if it is a valid database that can hold keys.
    #[inline]
    #[must_use]
    pub fn checked(self) -> Option<Self> {
        let is_of_cluster = self.account < DATABASES && self.detail == 0;
        (is_of_cluster || self.bucket().is_some() && self.detail & ESCAPE == 0).then_some(self)
    }
}

/// A database with a one-byte encoding converts to the value of that byte.
impl From<Database> for u16 {
    #[inline]
    fn from(db: Database) -> Self {
        Self::from_le_bytes([db.account, db.detail])
    }
}

impl TryFrom<u16> for Database {
    type Error = UnknownDatabase;

    fn try_from(number: u16) -> Result<Self, Self::Error> {
        let [account, detail] = number.to_le_bytes();
        Self { account, detail }.checked().ok_or(UnknownDatabase(number))
    }
}

/// For logs. Clients are shown [`Database::number`].
impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.bucket() {
            Some(bucket) => write!(f, "{} of bucket {bucket}", self.number()),
            None => self.number().fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_database_survives_its_encoding_and_no_number_leaves_a_bucket() {
        let all: Vec<Database> = (0..=u16::MAX).filter_map(|number| number.try_into().ok()).collect();
        assert_eq!(all.len(), 16 + 200 * 32);
        for db in all {
            let (first, second) = db.encode();
            assert_eq!((Database::decode(first, second), Database::has_second_byte(first)), (db, second.is_some()));
            for other in [0, 15, 16, 255].map(|number| db.with_number(number)) {
                assert_eq!((other.bucket(), other.slot()), (db.bucket(), db.slot()));
                assert!(db.sibling_range().contains(&other));
            }
        }
    }

    #[test]
    fn buckets_on_one_shard_have_these_slots_and_share_none() {
        let slot = |bucket| Database::of_bucket(bucket, BucketPlacement::OneShard).slot_of(b"any").number();
        assert_eq!([16, 17, 18, 19, 215].map(slot), [544, 8_736, 4_640, 12_832, 15_072]);
        assert_eq!(BUCKET_DATABASES.map(slot).collect::<BTreeSet<_>>().len(), 200);
    }
}
