//! Compresses strings as the primary writes them, and keeps the shard's dictionaries (docs/internals/adr/0043).
//!
//! Records carry the compressed bytes, so every copy stores the same. Dictionaries are added and dropped by records
//! that lock all lanes. So a dictionary precedes its values in the log, and an execution never sees one disappear.

mod compressor;
mod sample;
mod walk;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

pub use compressor::Compressor;
use ringmaster_ring::{CompressionUse, Database};

use super::LaneGuard;
use crate::dictionary::{
    Dictionaries, Dictionary, DictionaryChange, DictionaryId, FLUSHED, Frame, Owner, PLAIN_BYTES_MAX, RETIRED,
};
use crate::keyspace::{Extension, Lane};
use crate::record::{self, BadRecord, Change, Effect, RecordWriter};
use crate::time::UnixMs;
use crate::{bloom, hyperloglog};

/// Shorter strings stay plain.
const PLAIN_BYTES_MIN: usize = 128;
/// Compression must save 1/N of a string.
const SAVING_DIVISOR: usize = 8;
/// What an entry needs for the reference to its dictionary.
const REFERENCE_BYTES: usize = 16;
/// 128 random bytes have about 101 different values, and text has about 40.
const DIFFERENT_BYTES_MAX: u32 = 88;

/// Which strings are compressed, and with which dictionaries.
#[derive(Debug)]
pub struct Compression {
    /// By bucket number. Index 0 is for the keys outside buckets.
    owners: [OwnerFlags; 256],
    is_on_anywhere: AtomicBool,
    is_eager: AtomicBool,
    /// The same set as every lane has.
    dictionaries: Mutex<Arc<Dictionaries>>,
    dictionary_bytes: AtomicU64,
    /// While a walk runs, the memory of the dictionaries before it. Otherwise `u64::MAX`.
    counted_bytes_max: AtomicU64,
}

#[derive(Debug, Default)]
struct OwnerFlags {
    is_on: AtomicBool,
    /// Set by a flush, and by the bucket's deletion. A dictionary that was being trained then is discarded.
    was_flushed: AtomicBool,
}

impl Default for Compression {
    fn default() -> Self {
        Self {
            owners: std::array::from_fn(|_| OwnerFlags::default()),
            is_on_anywhere: AtomicBool::new(false),
            is_eager: AtomicBool::new(false),
            dictionaries: Mutex::default(),
            dictionary_bytes: AtomicU64::new(0),
            counted_bytes_max: AtomicU64::new(u64::MAX),
        }
    }
}

/// A write of a string, after its compression.
pub(super) struct CompressedPut<'a> {
    dictionary: DictionaryId,
    frame: Vec<u8>,
    expires_at: Option<UnixMs>,
    extension: Extension<'a>,
}

impl CompressedPut<'_> {
    pub(super) fn change(&self) -> Change<'_> {
        let frame = Frame { dictionary: self.dictionary, bytes: &self.frame };
        Change::PutCompressed { frame, expires_at: self.expires_at, extension: self.extension }
    }
}

impl Compression {
    /// Sets whose new strings are compressed: those outside buckets, and those of these buckets. Existing strings stay
    /// compressed when it is switched off.
    pub fn configure(&self, outside_buckets: bool, buckets: &[u8]) {
        for (number, OwnerFlags { is_on, .. }) in (0..=u8::MAX).zip(&self.owners) {
            is_on.store(if number == 0 { outside_buckets } else { buckets.contains(&number) }, Ordering::Relaxed);
        }
        self.is_on_anywhere.store(outside_buckets || !buckets.is_empty(), Ordering::Relaxed);
    }

    /// For tests: where compression is on, even strings that grow by it are compressed, and dictionaries are replaced
    /// every few seconds.
    pub fn make_eager(&self) {
        self.is_eager.store(true, Ordering::Relaxed);
    }

    /// Whether a [`Compressor`] may have work.
    pub fn is_in_use(&self) -> bool {
        self.is_on_anywhere() || self.dictionary_bytes() > 0
    }

    /// The compressed strings by bucket number, with 0 for those outside buckets. Owners without a dictionary are
    /// omitted.
    pub fn usage(&self) -> BTreeMap<u8, CompressionUse> {
        let dictionaries = self.dictionaries();
        dictionaries.owners().map(|owner| (owner.number(), dictionaries.usage(owner))).collect()
    }

    /// The memory that counts for all dictionaries.
    #[inline]
    pub fn dictionary_bytes(&self) -> u64 {
        self.dictionary_bytes.load(Ordering::Relaxed)
    }

    /// The memory of the dictionaries whose walk has not ended. They have not saved that much yet, so they must cause
    /// no eviction.
    #[inline]
    pub(super) fn uncounted_bytes(&self) -> u64 {
        self.dictionary_bytes().saturating_sub(self.counted_bytes_max.load(Ordering::Relaxed))
    }

    #[inline]
    pub(super) fn is_on_anywhere(&self) -> bool {
        self.is_on_anywhere.load(Ordering::Relaxed)
    }

    fn is_on(&self, owner: Owner) -> bool {
        self.flags(owner).is_some_and(|flags| flags.is_on.load(Ordering::Relaxed))
    }

    /// Whether the owner was flushed or deleted since the last call.
    fn take_flushed(&self, owner: Owner) -> bool {
        self.flags(owner).is_some_and(|flags| flags.was_flushed.swap(false, Ordering::Relaxed))
    }

    fn flags(&self, owner: Owner) -> Option<&OwnerFlags> {
        self.owners.get(usize::from(owner.number()))
    }

    fn is_eager(&self) -> bool {
        self.is_eager.load(Ordering::Relaxed)
    }

    fn dictionaries(&self) -> Arc<Dictionaries> {
        Arc::clone(&self.dictionaries.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Compresses the string that a change sets, if that is worth it. `lane` is any held lane.
    #[inline(never)]
    pub(super) fn compress<'a>(&self, lane: &Lane, db: Database, change: &Change<'a>) -> Option<CompressedPut<'a>> {
        let (value, expires_at, extension) = match *change {
            Change::Put { value, expires_at } => (value, expires_at, Extension::default()),
            Change::PutExtended { value, expires_at, extension } => (value, expires_at, extension),
            _ => return None,
        };
        let dictionary = lane.dictionaries.current(Some(Owner::of(db)).filter(|owner| self.is_on(*owner))?)?;
        Some(CompressedPut {
            dictionary: dictionary.id,
            frame: self.frame_of(dictionary, value)?,
            expires_at,
            extension,
        })
    }

    /// Rewrites a record's content, such as a piece of an import, with compressed strings. `None` if it needs no
    /// change, or is malformed.
    pub(super) fn compress_record(&self, lane: &Lane, content: &[u8]) -> Option<RecordWriter> {
        let mut writer = self.is_on_anywhere().then(RecordWriter::default)?;
        for effect in record::effects(content) {
            let effect = effect.ok()?;
            if let Effect::Keyed { db, key, change } = effect
                && let Some(compressed) = self.compress(lane, db, &change)
            {
                writer.push(&Effect::Keyed { db, key, change: compressed.change() });
            } else {
                writer.push(&effect);
            }
        }
        (!writer.is_empty()).then_some(writer)
    }

    /// The frame to store instead of a string, if there is a good one.
    fn frame_of(&self, dictionary: &Dictionary, plain: &[u8]) -> Option<Vec<u8>> {
        let bytes_max = if self.is_eager() { usize::MAX } else { frame_bytes_max(plain.len()) };
        self.is_candidate(plain).then(|| dictionary.compress(plain, bytes_max))?
    }

    /// Whether it is worth trying to compress a string. Bloom filters and HyperLogLogs are changed in place.
    fn is_candidate(&self, plain: &[u8]) -> bool {
        plain.len() <= PLAIN_BYTES_MAX
            && !(plain.starts_with(&bloom::MAGIC) || plain.starts_with(hyperloglog::MAGIC))
            && (self.is_eager() || plain.len() >= PLAIN_BYTES_MIN && !looks_random(plain))
    }

    /// Applies a change to the dictionaries. `lanes` must be all lanes.
    pub(super) fn apply(
        &self,
        owner: Owner,
        change: DictionaryChange<'_>,
        lanes: &mut [LaneGuard<'_>],
    ) -> Result<(), BadRecord> {
        self.replace(self.dictionaries().changed(owner, change).ok_or(BadRecord::Dictionary)?, lanes);
        Ok(())
    }

    pub(super) fn replace(&self, dictionaries: Dictionaries, lanes: &mut [LaneGuard<'_>]) {
        debug_assert_eq!(lanes.len(), crate::keyspace::LANE_COUNT);
        self.dictionary_bytes.store(dictionaries.bytes() as u64, Ordering::Relaxed);
        let dictionaries = Arc::new(dictionaries);
        lanes.iter_mut().for_each(|lane| lane.dictionaries = Arc::clone(&dictionaries));
        *self.dictionaries.lock().unwrap_or_else(PoisonError::into_inner) = dictionaries;
    }

    /// Has the dictionaries of a flushed database, or of all, replaced soon: they hold pieces of its values.
    pub(super) fn record_flush(&self, db: Option<Database>) {
        if self.is_in_use() {
            self.backdate(db.map(Owner::of), FLUSHED);
        }
    }

    /// Stops using an owner's dictionaries for new values.
    pub(super) fn retire(&self, owner: Owner) {
        self.backdate(Some(owner), RETIRED);
    }

    /// `None` stands for all owners.
    fn backdate(&self, owner: Option<Owner>, to: UnixMs) {
        let flags = owner.and_then(|owner| self.flags(owner)).map_or(&self.owners[..], std::slice::from_ref);
        flags.iter().for_each(|flags| flags.was_flushed.store(true, Ordering::Relaxed));
        let dictionaries = self.dictionaries();
        owner.map_or(dictionaries.all(), |owner| dictionaries.of(owner)).iter().for_each(|it| it.backdate(to));
    }
}

/// The longest frame that is worth storing for a string of this length.
fn frame_bytes_max(plain_bytes: usize) -> usize {
    (plain_bytes - plain_bytes / SAVING_DIVISOR).saturating_sub(REFERENCE_BYTES)
}

/// Whether a string seems to be compressed or encrypted already, by 128 bytes each in its middle and at its end. That
/// costs about a hundredth of an attempt to compress it.
fn looks_random(plain: &[u8]) -> bool {
    let is_varied = |from: usize| {
        let mut seen = [false; 256];
        for byte in plain.iter().skip(from).take(PLAIN_BYTES_MIN) {
            seen.get_mut(usize::from(*byte)).into_iter().for_each(|seen| *seen = true);
        }
        seen.into_iter().map(u32::from).sum::<u32>() > DIFFERENT_BYTES_MAX
    };
    let last = plain.len().saturating_sub(PLAIN_BYTES_MIN);
    is_varied(last / 2) && is_varied(last)
}
