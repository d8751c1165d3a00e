//! Samples an owner's strings, trains a dictionary on half of them, and tests it on the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringmaster_ring::{CompressionEstimate, Database};

use super::{REFERENCE_BYTES, frame_bytes_max};
use crate::dictionary::{CURRENT_MEMORY_FACTOR, DICTIONARY_BYTES_MAX, Dictionary, Owner, PLAIN_BYTES_MAX, memory_of};
use crate::engine::Engine;
use crate::engine::sampler::Sampler;
use crate::keyspace::{Element, Entry, LANE_COUNT, Pool};
use crate::time::UnixMs;

const SAMPLE_BYTES: usize = 4 << 20;
/// Each round visits about 1,000 keys.
const ROUNDS_MAX: usize = 16;
/// Only the start of a longer string is sampled, so that a few strings do not fill the sample.
const STRING_BYTES_MAX: usize = 16 << 10;
/// About the most that is read while one lane is locked.
const LANE_BYTES_MAX: usize = 256 << 10;
/// With less than this in the sample, a dictionary would save hardly more than it takes.
const TRAINABLE_BYTES_MIN: usize = 128 << 10;
/// The trainer needs about this multiple of a dictionary's size as input.
const INPUT_FACTOR: usize = 8;
/// A dictionary may take 1/N of its owner's memory limit.
const LIMIT_DIVISOR: usize = 25;
const DICTIONARY_BYTES_MIN: usize = 2 << 10;
/// What an entry takes besides its key and value.
const ENTRY_BYTES: usize = 16;

pub(super) struct Sample {
    owner: Owner,
    /// The start of each string that may be compressed, and the memory of all of it. That includes the allocator's
    /// rounding, which shrinks with the string.
    strings: Vec<(Vec<u8>, usize)>,
    /// How many keys of any type were sampled, out of how many, and their memory without compression.
    sampled_keys: usize,
    keys: usize,
    plain_bytes: usize,
    dictionary_bytes_max: usize,
}

impl Sample {
    pub(super) fn take(engine: &Engine, owner: Owner) -> Self {
        let pool = Pool { db: engine.database_of(owner), is_volatile: false };
        let limit = match owner.0 {
            Some(_) => engine.bucket_bytes_max(pool.db),
            None => usize::try_from(engine.limits.maxmemory_bytes()).ok().filter(|it| *it > 0).unwrap_or(usize::MAX),
        };
        let dictionary_bytes_max = limit / LIMIT_DIVISOR / CURRENT_MEMORY_FACTOR;
        let mut sample =
            Self { owner, strings: Vec::new(), sampled_keys: 0, keys: 0, plain_bytes: 0, dictionary_bytes_max };
        let mut sampler = Sampler::default();
        let mut seen = BTreeSet::new();
        let mut bytes = 0;
        // The first round only tells the sampler the size of each lane.
        for round in 0..=ROUNDS_MAX {
            for number in 0..LANE_COUNT {
                let Ok(lane) = engine.lanes.lock_unless_busy(number) else { continue };
                let mut lane_bytes = 0;
                sampler.sample(&lane, (pool, engine.slots.own_in(number)), 0, |_, entry| {
                    let has_room = round > 0 && bytes < SAMPLE_BYTES && lane_bytes < LANE_BYTES_MAX;
                    if has_room && !lane.is_flushed(entry) && seen.insert(entry.hash(engine.seed)) {
                        lane_bytes += entry.value().string_len().unwrap_or(0).min(PLAIN_BYTES_MAX);
                        bytes += sample.add(engine, entry);
                    }
                });
            }
            sample.keys = sampler.pool_len();
            if bytes >= SAMPLE_BYTES || sample.sampled_keys >= sample.keys {
                break;
            }
        }
        sample
    }

    /// Returns how many bytes it has copied.
    fn add(&mut self, engine: &Engine, entry: &Entry) -> usize {
        self.sampled_keys += 1;
        let more_if_plain =
            entry.compressed().map_or(0, |it| it.len().saturating_sub(it.bytes.len() + REFERENCE_BYTES));
        let plain_bytes = entry.bytes() + more_if_plain;
        self.plain_bytes += plain_bytes;
        let Some(plain) = entry.value().string().ok().filter(|it| engine.compression.is_candidate(it)) else {
            return 0;
        };
        let start = plain.get(..STRING_BYTES_MAX).unwrap_or(&plain);
        self.strings
            .push((start.to_vec(), plain_bytes.saturating_sub(entry.key().len() + ENTRY_BYTES).max(plain.len())));
        start.len()
    }

    /// Trains a dictionary on every second string. `None` if there are too few.
    pub(super) fn train(&self, is_eager: bool, now: UnixMs) -> Option<Dictionary> {
        let strings = || self.strings.iter().step_by(2).map(|(start, _)| start.as_slice());
        let input = Vec::from_iter(strings()).concat();
        let sizes = Vec::from_iter(strings().map(<[u8]>::len));
        let bytes_max = self.dictionary_bytes_max.min(input.len() / INPUT_FACTOR);
        let bytes_max = bytes_max.clamp(DICTIONARY_BYTES_MIN, DICTIONARY_BYTES_MAX);
        let content = if is_eager {
            // Any bytes can serve as a dictionary. The time makes each one new.
            [now.0.to_string().as_bytes(), input.get(..bytes_max / 2).unwrap_or(&input)].concat()
        } else if 2 * input.len() < TRAINABLE_BYTES_MIN {
            return None;
        } else {
            let mut content = zstd::dict::from_continuous(&input, &sizes, bytes_max).ok()?;
            // The same sample must give a new dictionary too. So the time replaces Zstandard's ID, which no frame has.
            content.get_mut(4..8)?.copy_from_slice(&(now.0 as u32).to_le_bytes());
            content
        };
        Dictionary::new(self.owner, &content, now)
    }

    /// The size that the strings which were not trained on would have with a dictionary, or without one.
    pub(super) fn stored_bytes(&self, dictionary: Option<&Dictionary>) -> usize {
        let stored = |(start, len): &(Vec<u8>, usize)| {
            let frame = dictionary.and_then(|dictionary| dictionary.compress(start, frame_bytes_max(start.len())));
            frame.map_or(*len, |frame| frame.len() * len / start.len().max(1) + REFERENCE_BYTES)
        };
        self.strings.iter().skip(1).step_by(2).map(stored).sum()
    }
}

impl Engine {
    /// Estimates what compression saves in a bucket, or outside buckets, whether or not it is on. This takes some
    /// tenths of a second, and changes nothing.
    pub fn estimate_compression(&self, bucket: Option<u8>) -> CompressionEstimate {
        let sample = Sample::take(self, Owner(bucket));
        let dictionary = sample.train(false, self.now());
        let tested = sample.stored_bytes(None);
        let stored = sample.stored_bytes(dictionary.as_ref());
        let scaled = |bytes: usize, by: usize, per: usize| (bytes as u128 * by as u128 / per.max(1) as u128) as usize;
        let saved = scaled(tested - stored, sample.strings.iter().map(|(_, len)| len).sum(), tested);
        let for_all_keys = |bytes| scaled(bytes, sample.keys, sample.sampled_keys) as u64;
        let dictionary = dictionary.map(Arc::new);
        CompressionEstimate {
            plain_bytes: for_all_keys(sample.plain_bytes),
            compressed_bytes: for_all_keys(sample.plain_bytes.saturating_sub(saved))
                + memory_of(dictionary.as_slice()) as u64,
            tested_values: dictionary.map_or(0, |_| sample.strings.len() as u64 / 2),
        }
    }

    /// An owner's database 0, with the bucket's placement.
    fn database_of(&self, owner: Owner) -> Database {
        self.buckets.all().find(|db| db.bucket() == owner.0).unwrap_or(owner.database())
    }
}
