//! Compression dictionaries, and the strings that are compressed with them (docs/internals/adr/0043).
//!
//! A compressed string is one Zstandard frame with its content size and a checksum, and without a dictionary ID.

use std::cell::RefCell;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use ringmaster_ring::{CompressionUse, Database};
use sha1::{Digest, Sha1};
use zstd::zstd_safe::{self, CCtx, CDict, CParameter, DCtx, DDict};

use crate::invariant::OrBug;
use crate::time::UnixMs;

/// Longer strings stay plain, because they are compressed while their lane is locked.
pub(crate) const PLAIN_BYTES_MAX: usize = 256 << 10;
/// No frame of a string within the limit is longer.
pub(crate) const FRAME_BYTES_MAX: usize = 2 * PLAIN_BYTES_MAX;
pub(crate) const DICTIONARY_BYTES_MAX: usize = 64 << 10;
/// The memory of a dictionary that compresses, as a multiple of its size. Most of it is search tables.
pub(crate) const CURRENT_MEMORY_FACTOR: usize = 10;
const LEVEL: i32 = 3;
/// The size of a decoder's tables.
const DECODER_BYTES: usize = 32 << 10;

/// The training time of a dictionary that compresses nothing any more.
pub(crate) const RETIRED: UnixMs = UnixMs(0);
/// The training time of a dictionary that is due for replacement, because it may hold pieces of flushed values.
pub(crate) const FLUSHED: UnixMs = UnixMs(1);

thread_local! {
    static ENCODER: RefCell<Option<CCtx<'static>>> = const { RefCell::new(None) };
    static DECODER: RefCell<Option<DCtx<'static>>> = const { RefCell::new(None) };
}

/// Whose values a dictionary is for: those of one bucket, or all outside buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner(pub(crate) Option<u8>);

impl Owner {
    pub(crate) fn of(db: Database) -> Self {
        Self(db.bucket())
    }

    /// The bucket's number, or 0.
    pub(crate) fn number(self) -> u8 {
        self.0.unwrap_or(0)
    }

    /// The owner's database 0.
    pub(crate) fn database(self) -> Database {
        Database::from_byte(self.number())
    }
}

/// A hash of a dictionary's content, which is never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DictionaryId(pub(crate) u64);

impl DictionaryId {
    fn of(content: &[u8]) -> Self {
        Self(u64::from_le_bytes(Sha1::digest(content).first_chunk().copied().unwrap_or_default()) | 1)
    }
}

/// A compressed string does not decompress to what was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Damaged;

/// Every entry that needs a dictionary holds a reference to it.
pub(crate) struct Dictionary {
    pub(crate) owner: Owner,
    pub(crate) id: DictionaryId,
    pub(crate) content: Box<[u8]>,
    trained_at: AtomicU64,
    decoder: DDict<'static>,
    /// Only a primary needs this.
    encoder: OnceLock<Option<CDict<'static>>>,
    /// The strings in memory that use this dictionary.
    values: AtomicU64,
    plain_bytes: AtomicU64,
    frame_bytes: AtomicU64,
}

impl Dictionary {
    /// `None` if the content is not a valid dictionary.
    pub(crate) fn new(owner: Owner, content: &[u8], trained_at: UnixMs) -> Option<Self> {
        let decoder = DDict::try_create(Some(content).filter(|content| content.len() <= DICTIONARY_BYTES_MAX)?)?;
        Some(Self {
            owner,
            id: DictionaryId::of(content),
            content: content.into(),
            trained_at: AtomicU64::new(trained_at.0),
            decoder,
            encoder: OnceLock::new(),
            values: AtomicU64::new(0),
            plain_bytes: AtomicU64::new(0),
            frame_bytes: AtomicU64::new(0),
        })
    }

    pub(crate) fn trained_at(&self) -> UnixMs {
        UnixMs(self.trained_at.load(Ordering::Relaxed))
    }

    /// Marks the dictionary as [`FLUSHED`] or [`RETIRED`].
    pub(crate) fn backdate(&self, to: UnixMs) {
        self.trained_at.fetch_min(to.0, Ordering::Relaxed);
    }

    /// Returns the frame for a string, unless it would be longer than `bytes_max`.
    pub(crate) fn compress(&self, plain: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
        let dictionary = self.encoder.get_or_init(|| CDict::try_create(&self.content, LEVEL)).as_ref()?;
        let mut frame = Vec::with_capacity(zstd_safe::compress_bound(plain.len()));
        ENCODER.with_borrow_mut(|encoder| {
            if encoder.is_none() {
                *encoder = new_encoder();
            }
            let encoder = encoder.as_mut()?;
            let compressed = encoder.ref_cdict(dictionary).and_then(|_| encoder.compress2(&mut frame, plain));
            // Otherwise this thread would keep the dictionary in memory after it is dropped.
            compressed.and(encoder.disable_dictionary()).ok()
        })?;
        (frame.len() <= bytes_max).then_some(frame)
    }

    /// How many strings in memory use this dictionary.
    pub(crate) fn values(&self) -> u64 {
        self.values.load(Ordering::Relaxed)
    }
}

/// The content has pieces of users' values, so it is left out.
impl fmt::Debug for Dictionary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dictionary").field("owner", &self.owner).field("id", &self.id).finish_non_exhaustive()
    }
}

fn new_encoder() -> Option<CCtx<'static>> {
    let mut encoder = CCtx::try_create()?;
    encoder.set_parameter(CParameter::DictIdFlag(false)).ok()?;
    encoder.set_parameter(CParameter::ChecksumFlag(true)).ok()?;
    Some(encoder)
}

/// A compressed string, as a record has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    pub(crate) dictionary: DictionaryId,
    pub(crate) bytes: &'a [u8],
}

/// A compressed string with its dictionary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Compressed<'a> {
    pub(crate) dictionary: &'a Arc<Dictionary>,
    pub(crate) bytes: &'a [u8],
}

impl<'a> Compressed<'a> {
    /// Checks the frame's header, which limits what decompressing it can allocate.
    pub(crate) fn new(dictionary: &'a Arc<Dictionary>, bytes: &'a [u8]) -> Result<Self, Damaged> {
        let is_valid = bytes.len() <= FRAME_BYTES_MAX && content_size(bytes).is_some();
        is_valid.then_some(Self { dictionary, bytes }).ok_or(Damaged)
    }

    /// The length of the plain string.
    pub(crate) fn len(self) -> usize {
        content_size(self.bytes).unwrap_or(0)
    }

    pub(crate) fn frame(self) -> Frame<'a> {
        Frame { dictionary: self.dictionary.id, bytes: self.bytes }
    }

    pub(crate) fn decompress(self) -> Result<Vec<u8>, Damaged> {
        let len = content_size(self.bytes).ok_or(Damaged)?;
        let mut plain = Vec::with_capacity(len);
        let written = DECODER.with_borrow_mut(|decoder| {
            let decoder = decoder.get_or_insert_with(DCtx::create);
            decoder.decompress_using_ddict(&mut plain, self.bytes, &self.dictionary.decoder)
        });
        if written == Ok(len) { Ok(plain) } else { Err(Damaged) }
    }

    /// Adds the string to its dictionary's [usage](Dictionary::usage), or subtracts it.
    pub(crate) fn count(self, is_added: bool) {
        let Dictionary { values, plain_bytes, frame_bytes, .. } = &**self.dictionary;
        for (counter, amount) in [(values, 1), (plain_bytes, self.len()), (frame_bytes, self.bytes.len())] {
            let amount = amount as u64;
            counter.fetch_add(if is_added { amount } else { amount.wrapping_neg() }, Ordering::Relaxed);
        }
    }
}

fn content_size(frame: &[u8]) -> Option<usize> {
    let size = zstd_safe::get_frame_content_size(frame).ok()??;
    usize::try_from(size).ok().filter(|size| *size <= PLAIN_BYTES_MAX)
}

/// A change to a shard's dictionaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DictionaryChange<'a> {
    /// Changes nothing if the owner already has this content.
    Add { content: &'a [u8], trained_at: UnixMs },
    /// No value of the shard needs the dictionary. It may be absent.
    Drop(DictionaryId),
}

/// The dictionaries that a shard's records may name. All lanes share one set, which is replaced while all are locked.
#[derive(Debug, Default)]
pub(crate) struct Dictionaries {
    /// Sorted by owner, and then in the order of their addition.
    all: Vec<Arc<Dictionary>>,
}

impl Dictionaries {
    pub(crate) fn all(&self) -> &[Arc<Dictionary>] {
        &self.all
    }

    pub(crate) fn of(&self, owner: Owner) -> &[Arc<Dictionary>] {
        let start = self.all.partition_point(|dictionary| dictionary.owner < owner);
        let end = self.all.partition_point(|dictionary| dictionary.owner <= owner);
        self.all.get(start..end).or_bug()
    }

    pub(crate) fn get(&self, owner: Owner, id: DictionaryId) -> Option<&Arc<Dictionary>> {
        self.of(owner).iter().find(|dictionary| dictionary.id == id)
    }

    /// The dictionary for an owner's new values: the latest one.
    pub(crate) fn current(&self, owner: Owner) -> Option<&Arc<Dictionary>> {
        self.of(owner).iter().max_by_key(|dictionary| dictionary.trained_at()).filter(|it| it.trained_at() != RETIRED)
    }

    /// The set after a change. `None` if the change adds an invalid dictionary.
    pub(crate) fn changed(&self, owner: Owner, change: DictionaryChange<'_>) -> Option<Self> {
        let mut all = self.all.clone();
        match change {
            DictionaryChange::Add { content, .. } if self.get(owner, DictionaryId::of(content)).is_some() => {}
            DictionaryChange::Add { content, trained_at } => {
                let at = all.partition_point(|dictionary| dictionary.owner <= owner);
                all.insert(at, Arc::new(Dictionary::new(owner, content, trained_at)?));
            }
            DictionaryChange::Drop(id) => all.retain(|dictionary| (dictionary.owner, dictionary.id) != (owner, id)),
        }
        Some(Self { all })
    }

    /// The changes that recreate the set.
    pub(crate) fn describe(&self) -> impl Iterator<Item = (Owner, DictionaryChange<'_>)> {
        self.all
            .iter()
            .map(|it| (it.owner, DictionaryChange::Add { content: &it.content, trained_at: it.trained_at() }))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.all.chunk_by(|a, b| a.owner == b.owner).map(memory_of).sum()
    }

    /// The owners that have a dictionary.
    pub(crate) fn owners(&self) -> impl Iterator<Item = Owner> {
        self.all.chunk_by(|a, b| a.owner == b.owner).filter_map(|owned| Some(owned.first()?.owner))
    }

    /// An owner's compressed strings in memory, and its dictionaries.
    pub(crate) fn usage(&self, owner: Owner) -> CompressionUse {
        let owned = self.of(owner);
        let sum = |counter: fn(&Dictionary) -> &AtomicU64| -> u64 {
            owned.iter().map(|dictionary| counter(dictionary).load(Ordering::Relaxed)).sum()
        };
        CompressionUse {
            values: sum(|it| &it.values),
            plain_bytes: sum(|it| &it.plain_bytes),
            stored_bytes: sum(|it| &it.frame_bytes),
            dictionaries: owned.len() as u64,
            dictionary_bytes: memory_of(owned) as u64,
        }
    }
}

/// About how much memory the dictionaries of one owner take at a primary. Every copy counts that much.
pub(crate) fn memory_of(dictionaries: &[Arc<Dictionary>]) -> usize {
    let sizes = || dictionaries.iter().map(|dictionary| dictionary.content.len());
    let encoder_bytes = (CURRENT_MEMORY_FACTOR - 2) * sizes().max().unwrap_or(0);
    encoder_bytes + sizes().map(|bytes| 2 * bytes + DECODER_BYTES).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &[u8] = br#"{"name":"a product","price":12,"tags":["first","second","third"],"stock":7}"#;

    fn dictionary(content: &[u8]) -> Arc<Dictionary> {
        Arc::new(Dictionary::new(Owner(None), content, UnixMs(5)).unwrap())
    }

    fn decompress(dictionary: &Arc<Dictionary>, frame: &[u8]) -> Result<Vec<u8>, Damaged> {
        Compressed::new(dictionary, frame)?.decompress()
    }

    #[test]
    fn a_damaged_frame_or_another_dictionary_never_gives_wrong_bytes() {
        let right = dictionary(TEXT);
        let wrong = dictionary(&TEXT.to_ascii_uppercase());
        let plain = TEXT.repeat(3);
        let frame = right.compress(&plain, 40).unwrap();
        assert_eq!([decompress(&right, &frame), decompress(&wrong, &frame)], [Ok(plain.clone()), Err(Damaged)]);
        for bit in 0..8 * frame.len() {
            let mut damaged = frame.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decompress(&right, &damaged).unwrap_or_else(|_| plain.clone()), plain, "bit {bit}");
            assert_eq!(decompress(&right, &frame[..bit / 8]), Err(Damaged));
        }
    }

    #[test]
    fn a_frame_that_claims_too_much_is_refused_before_anything_is_allocated() {
        let dictionary = dictionary(TEXT);
        for (len, is_valid) in [(PLAIN_BYTES_MAX, true), (PLAIN_BYTES_MAX + 1, false)] {
            let frame = dictionary.compress(&vec![7; len], 100).unwrap();
            assert_eq!(Compressed::new(&dictionary, &frame).is_ok(), is_valid);
        }
    }

    #[test]
    fn owners_share_no_dictionary_and_each_uses_its_latest() {
        let cluster = Owner(None);
        let bucket = Owner(Some(16));
        let mut set = Dictionaries::default();
        for (owner, content, at) in [(bucket, "first one", 9), (cluster, "second one", 7), (bucket, "third one", 8)] {
            let change = DictionaryChange::Add { content: content.as_bytes(), trained_at: UnixMs(at) };
            set = set.changed(owner, change).unwrap();
        }
        let current = |owner| set.current(owner).map(|dictionary| &*dictionary.content);
        assert_eq!([current(cluster), current(bucket)], [Some(&b"second one"[..]), Some(b"first one")]);
        assert!(set.get(cluster, DictionaryId::of(b"first one")).is_none() && current(Owner(Some(17))).is_none());
        set.of(bucket).iter().for_each(|dictionary| dictionary.backdate(RETIRED));
        assert_eq!(current(bucket), None);
    }
}
