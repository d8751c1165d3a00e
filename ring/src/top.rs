//! The request and the response of a member's `POST /v1/top`: its busiest and largest keys, slots and buckets, and
//! who uses its memory and time.

mod sample;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::AddAssign;

pub use sample::Sample;
use serde::{Deserialize, Serialize};

use crate::{BucketUse, CompressionEstimate, Database, Slot};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TopRequest {
    /// How long to count requests and search for large keys.
    pub seconds: u8,
    /// The length of each list.
    pub count: u8,
    /// Whether to report sizes, which are the same on all copies of a shard.
    pub with_sizes: bool,
}

impl TopRequest {
    pub const SECONDS_MAX: u8 = 45;
    pub const COUNT_MAX: u8 = 100;
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TopReport {
    pub load: Load,
    pub hot_keys: Vec<(ReportedKey, Load)>,
    pub hot_slots: Vec<(Slot, Load)>,
    /// By bucket number.
    pub bucket_loads: BTreeMap<u8, Load>,
    pub bucket_sizes: BTreeMap<u8, BucketUse>,
    pub big_keys: Vec<BigKey>,
    pub big_slots: Vec<BigSlot>,
    pub keys: u64,
    /// How many keys the search for large ones did not reach in time.
    pub unsearched_keys: u64,
    /// For the keys outside buckets (number 0), and for the largest buckets.
    pub compression: BTreeMap<u8, CompressionEstimate>,
    /// Samples of the keys that are stored, missed and evicted, each with the usage of all keys that it stands for.
    pub sampled_keys: Vec<(ReportedKey, Usage)>,
    /// Estimated from a sample of requests.
    pub calls: Vec<(Call, Work)>,
}

/// What a group of keys holds, and what happens to it per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    pub keys: f64,
    pub keys_without_ttl: f64,
    pub bytes: f64,
    pub misses: f64,
    pub evictions: f64,
}

impl AddAssign for Usage {
    fn add_assign(&mut self, Self { keys, keys_without_ttl, bytes, misses, evictions }: Self) {
        self.keys += keys;
        self.keys_without_ttl += keys_without_ttl;
        self.bytes += bytes;
        self.misses += misses;
        self.evictions += evictions;
    }
}

/// A command, and who sends it. The texts are [printable].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Call {
    pub user: String,
    /// The client's name, or its host if it has none.
    pub client: String,
    pub command: String,
}

/// Requests and the time that they take, per second in a report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Work {
    pub requests: f64,
    pub seconds: f64,
}

impl AddAssign for Work {
    fn add_assign(&mut self, Self { requests, seconds }: Self) {
        self.requests += requests;
        self.seconds += seconds;
    }
}

/// Traffic, per second in a report. A command counts as one operation for each key that it names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Load {
    pub operations: f64,
    /// The operations that may write.
    pub writes: f64,
    /// The size of requests and replies.
    pub traffic_bytes: f64,
}

impl AddAssign for Load {
    fn add_assign(&mut self, Self { operations, writes, traffic_bytes }: Self) {
        self.operations += operations;
        self.writes += writes;
        self.traffic_bytes += traffic_bytes;
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReportedKey {
    /// Made [printable].
    pub name: String,
    pub db: Database,
    pub slot: Slot,
}

impl ReportedKey {
    #[must_use]
    pub fn new(db: Database, slot: Slot, name: &[u8]) -> Self {
        Self { name: printable(name), db, slot }
    }
}

/// A name as printable ASCII: other bytes are escaped, and the middle of a long name is left out.
#[must_use]
pub fn printable(name: &[u8]) -> String {
    const HEAD_BYTES: usize = 160;
    const TAIL_BYTES: usize = 40;
    match (name.first_chunk::<HEAD_BYTES>(), name.last_chunk::<TAIL_BYTES>()) {
        (Some(head), Some(tail)) if name.len() > head.len() + tail.len() => {
            format!("{}...{}", head.escape_ascii(), tail.escape_ascii())
        }
        _ => name.escape_ascii().to_string(),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BigKey {
    pub key: ReportedKey,
    /// The reply of `TYPE`.
    pub kind: String,
    pub bytes: u64,
    /// Absent for a string, and for a value in the disk tier.
    pub elements: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BigSlot {
    pub slot: Slot,
    pub keys: u64,
    pub bytes: u64,
}

impl TopReport {
    /// Adds another member's report. Call [`rank`](Self::rank) afterwards.
    pub fn merge(&mut self, other: Self) {
        self.load += other.load;
        self.hot_keys.extend(other.hot_keys);
        self.hot_slots.extend(other.hot_slots);
        self.big_keys.extend(other.big_keys);
        self.big_slots.extend(other.big_slots);
        self.sampled_keys.extend(other.sampled_keys);
        self.calls.extend(other.calls);
        self.keys = self.keys.saturating_add(other.keys);
        self.unsearched_keys = self.unsearched_keys.saturating_add(other.unsearched_keys);
        for (bucket, load) in other.bucket_loads {
            *self.bucket_loads.entry(bucket).or_default() += load;
        }
        for (bucket, estimate) in other.compression {
            *self.compression.entry(bucket).or_default() += estimate;
        }
        for (bucket, size) in other.bucket_sizes {
            let sum = self.bucket_sizes.entry(bucket).or_default();
            (sum.keys, sum.bytes) = (sum.keys.saturating_add(size.keys), sum.bytes.saturating_add(size.bytes));
        }
    }

    /// Sorts the lists of keys and slots in descending order, and keeps their first `count` rows.
    pub fn rank(&mut self, count: usize) {
        self.calls = sums(self.calls.drain(..));
        rank_by_load(&mut self.hot_keys, count);
        rank_by_load(&mut self.hot_slots, count);
        self.big_keys.sort_by_key(|key| Reverse(key.bytes));
        self.big_keys.truncate(count);
        self.big_slots.sort_by_key(|slot| Reverse(slot.bytes));
        self.big_slots.truncate(count);
    }
}

/// Keeps the `count` busiest rows. Rows of the same key or slot are added up first, because replicas serve reads too.
fn rank_by_load<T: Ord>(rows: &mut Vec<(T, Load)>, count: usize) {
    *rows = sums(rows.drain(..));
    rows.sort_by(|(_, one), (_, other)| other.operations.total_cmp(&one.operations));
    rows.truncate(count);
}

/// Adds up the rows that have the same subject.
pub fn sums<T: Ord, V: AddAssign + Default>(rows: impl Iterator<Item = (T, V)>) -> Vec<(T, V)> {
    let mut sums = BTreeMap::<T, V>::new();
    rows.for_each(|(subject, value)| *sums.entry(subject).or_default() += value);
    sums.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &[u8]) -> ReportedKey {
        ReportedKey::new(Database::ZERO, Slot::of_key(name), name)
    }

    #[test]
    fn names_are_printable_and_short() {
        assert_eq!(key(b"a\x1b[2J\n\xff").name, r"a\x1b[2J\n\xff");
        let long = key(&[&[b'a'; 9_000][..], b":42"].concat()).name;
        assert!(long.len() == 203 && long.ends_with("a:42"), "{long}");
    }

    #[test]
    fn reads_at_replicas_add_to_the_load_of_a_key() {
        let row = |name, operations| (key(name), Load { operations, ..Load::default() });
        let mut report = TopReport { hot_keys: vec![row(b"a", 5.0), row(b"b", 3.0)], ..TopReport::default() };
        report.merge(TopReport { hot_keys: vec![row(b"b", 3.0), row(b"c", 1.0)], ..TopReport::default() });
        report.rank(2);
        assert_eq!(report.hot_keys, [row(b"b", 6.0), row(b"a", 5.0)]);
    }
}
