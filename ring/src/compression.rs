//! How much memory the compression of strings saves, or would save.

use std::iter::Sum;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// A member's compressed strings in memory: those of one bucket, or all outside buckets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CompressionUse {
    pub values: u64,
    /// The size of the strings, as clients see them and as they are stored.
    pub plain_bytes: u64,
    pub stored_bytes: u64,
    pub dictionaries: u64,
    pub dictionary_bytes: u64,
}

impl CompressionUse {
    #[must_use]
    pub const fn saved_bytes(&self) -> u64 {
        self.plain_bytes.saturating_sub(self.stored_bytes)
    }

    /// How many times as much memory some keys would need without compression, as text with one decimal. They take
    /// `used_bytes` with these strings and their dictionaries. Empty if nothing is compressed.
    #[must_use]
    pub fn ratio(&self, used_bytes: u64) -> String {
        let ratio = 1.0 + (self.saved_bytes() as f64 - self.dictionary_bytes as f64) / used_bytes.max(1) as f64;
        if self.values == 0 { String::new() } else { format!("{ratio:.1}") }
    }
}

impl Sum for CompressionUse {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        let mut sum = Self::default();
        parts.for_each(|part| sum += part);
        sum
    }
}

impl AddAssign for CompressionUse {
    fn add_assign(&mut self, Self { values, plain_bytes, stored_bytes, dictionaries, dictionary_bytes }: Self) {
        self.values = self.values.saturating_add(values);
        self.plain_bytes = self.plain_bytes.saturating_add(plain_bytes);
        self.stored_bytes = self.stored_bytes.saturating_add(stored_bytes);
        self.dictionaries = self.dictionaries.saturating_add(dictionaries);
        self.dictionary_bytes = self.dictionary_bytes.saturating_add(dictionary_bytes);
    }
}

/// The memory of some keys of all types without compression, and with it and its dictionary, estimated from a sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CompressionEstimate {
    pub plain_bytes: u64,
    pub compressed_bytes: u64,
    /// How many strings the dictionary was tested on. It was trained on others.
    pub tested_values: u64,
}

impl AddAssign for CompressionEstimate {
    fn add_assign(&mut self, Self { plain_bytes, compressed_bytes, tested_values }: Self) {
        self.plain_bytes = self.plain_bytes.saturating_add(plain_bytes);
        self.compressed_bytes = self.compressed_bytes.saturating_add(compressed_bytes);
        self.tested_values = self.tested_values.saturating_add(tested_values);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ratio_counts_dictionaries_as_a_cost() {
        let used = CompressionUse { values: 1, plain_bytes: 900, stored_bytes: 200, ..CompressionUse::default() };
        let with = |dictionary_bytes| CompressionUse { dictionary_bytes, ..used }.ratio(200 + dictionary_bytes);
        assert_eq!([with(0), with(100), with(800)], ["4.5", "3.0", "0.9"]);
    }
}
