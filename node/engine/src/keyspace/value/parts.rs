//! Splits a large value into parts (ranges or elements) and hashes their contents, so that two copies can compare the
//! value incrementally.
//!
//! Strings, lists and streams are listed from their ends backwards, so a pass ends however fast clients append.

use std::iter::{empty, successors};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{DataType, EntryId, Item, ValueRef, with_value};
use crate::keyspace::{Entry, Seed};

/// The bytes charged for each item of a comparison between copies, in addition to the item's data.
pub(crate) const ITEM_BYTES: usize = 32;
/// About how much of a string or list one part covers.
pub(super) const RANGE_BYTES: usize = 4 << 10;

pub(crate) type Parts<'a> = Box<dyn Iterator<Item = Part<'a>> + 'a>;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Part<'a> {
    /// Bytes of a string, or elements of a list.
    Range {
        start: usize,
        end: usize,
    },
    /// A field of a hash, or a member of a set or sorted set.
    Element(Item<'a>),
    StreamEntry(EntryId),
    Group(&'a [u8]),
    Consumer {
        group: &'a [u8],
        name: &'a [u8],
    },
    Pending {
        group: &'a [u8],
        id: EntryId,
    },
}

#[derive(Clone, Copy, Default)]
pub(crate) struct PartDigest {
    pub(crate) hash: u64,
    /// How many bytes were hashed.
    pub(crate) bytes: usize,
}

impl PartDigest {
    pub(crate) fn with(self, bytes: &[u8]) -> Self {
        // An empty element costs work, too.
        Self { hash: xxh3_64_with_seed(bytes, self.hash), bytes: self.bytes + bytes.len().max(size_of::<u64>()) }
    }

    pub(crate) fn with_numbers(self, numbers: impl IntoIterator<Item = u64>) -> Self {
        numbers.into_iter().fold(self, |digest, number| digest.with(&number.to_le_bytes()))
    }
}

impl Entry {
    /// Hashes the attributes of the whole entry, such as its type and expiry, which the digests of its parts do not
    /// cover.
    pub(crate) fn header_digest(&self) -> u64 {
        let value = self.value();
        let extension = self.extension();
        let digest = PartDigest::default()
            .with(value.kind().name().as_bytes())
            .with_numbers(self.expires_at().map(|at| at.0))
            .with(extension.head().bytes())
            .with(extension.tags.as_flattened());
        // The primary compares in parts only values that are too large for the disk tier, so a value that is on disk
        // here must differ.
        with_value!(value, value => value.digest_header(digest), _ => digest.with_numbers([0])).hash
    }
}

impl<'a> ValueRef<'a> {
    /// See [`DataType::parts`]. A value in the disk tier has none.
    pub(crate) fn parts(self, seed: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        with_value!(self, value => value.parts(seed, from), _ => Box::new(empty()))
    }

    pub(crate) fn digest_part(self, seed: Seed, part: Part<'_>) -> Option<PartDigest> {
        with_value!(self, value => value.digest_part(seed, part), _ => None)
    }
}

/// Lists the ranges of a sequence of length `len`, from the part `from` down to 0. `len_before` returns the length of
/// the range that ends at an index.
pub(super) fn ranges<'a>(from: Option<Part<'_>>, len: usize, len_before: impl Fn(usize) -> usize + 'a) -> Parts<'a> {
    let end = match from {
        None => len,
        Some(Part::Range { end, .. }) => end.min(len),
        Some(_) => 0,
    };
    let before = move |end: usize| (end > 0).then(|| (end.saturating_sub(len_before(end)), end));
    Box::new(successors(before(end), move |(start, _)| before(*start)).map(|(start, end)| Part::Range { start, end }))
}

/// Lists named elements in hash order, starting at `from`. `names_from` returns the names, starting at a given hash.
pub(super) fn elements<'a, Names: Iterator<Item = Item<'a>> + 'a>(
    seed: Seed,
    from: Option<Part<'_>>,
    names_from: impl FnOnce(u64) -> Names,
) -> Parts<'a> {
    let hash = match from {
        None => 0,
        Some(Part::Element(name)) => seed.hash(&name.text()),
        Some(_) => return Box::new(empty()),
    };
    Box::new(names_from(hash).map(Part::Element))
}
