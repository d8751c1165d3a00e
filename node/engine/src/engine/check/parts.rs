//! Splits a large value into parts, and digests their logical content.
//!
//! Strings, lists and streams are listed from their ends backwards, so a pass ends however fast clients append.

use std::iter::{empty, successors};
use std::ops::Bound;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ITEM_BYTES;
use super::item::Part;
use crate::keyspace::{Entry, Group, List, Seed, Stream, ValueRef};
use crate::stream_change::EntryId;

/// About how much of a string or list one part covers.
const RANGE_BYTES: usize = 4 << 10;

type Parts<'a> = Box<dyn Iterator<Item = Part<'a>> + 'a>;

#[derive(Clone, Copy, Default)]
pub(super) struct Digest {
    pub(super) hash: u64,
    /// How many bytes were hashed.
    pub(super) bytes: usize,
}

impl Digest {
    fn with(self, bytes: &[u8]) -> Self {
        // An empty element costs work, too.
        Self { hash: xxh3_64_with_seed(bytes, self.hash), bytes: self.bytes + bytes.len().max(size_of::<u64>()) }
    }

    fn with_numbers(self, numbers: impl IntoIterator<Item = u64>) -> Self {
        numbers.into_iter().fold(self, |digest, number| digest.with(&number.to_le_bytes()))
    }
}

/// Digests the attributes of an entry that none of its parts covers.
pub(super) fn header_digest(entry: &Entry) -> u64 {
    let (value, extension) = (entry.value(), entry.extension());
    let mut digest = Digest::default()
        .with(value.kind().name().as_bytes())
        .with_numbers(entry.expires_at().map(|at| at.0))
        .with(extension.head().bytes())
        .with(extension.tags.as_flattened());
    let len = match value {
        ValueRef::String(bytes) => bytes.len(),
        ValueRef::Hash(hash) => hash.len(),
        ValueRef::List(list) => list.len(),
        ValueRef::Set(set) => set.len(),
        ValueRef::SortedSet(set) => set.len(),
        ValueRef::Stream(stream) => {
            let (last, deleted, groups) = (stream.last_id, stream.deleted_max, stream.groups().len() as u64);
            digest = digest.with_numbers([last.ms, last.seq, deleted.ms, deleted.seq, stream.added, groups]);
            stream.len()
        }
        // The primary's value is too large for the disk tier, so a cold value here must differ.
        ValueRef::Cold(_) => 0,
    };
    digest.with_numbers([len as u64]).hash
}

/// Lists the parts of a value, starting at `from`. If `from` is a part of another type, the key was replaced during the
/// pass, and is left to the next pass.
pub(super) fn list<'a>(seed: Seed, value: ValueRef<'a>, from: Option<Part<'a>>) -> Parts<'a> {
    let (range_end, hash) = match from {
        None => (usize::MAX, Some(0)),
        Some(Part::Range { end, .. }) => (end, None),
        Some(Part::Element(name)) => (0, Some(seed.hash(name))),
        Some(_) => (0, None),
    };
    match (value, hash) {
        (ValueRef::String(bytes), _) => ranges(range_end.min(bytes.len()), |_| RANGE_BYTES),
        (ValueRef::List(list), _) => ranges(range_end.min(list.len()), |end| range_len(list, end)),
        (ValueRef::Hash(fields), Some(hash)) => {
            Box::new(fields.iter_from(seed, hash).map(|(_, (name, _))| Part::Element(name)))
        }
        (ValueRef::Set(set), Some(hash)) => Box::new(set.iter_from(seed, hash).map(|(_, name)| Part::Element(name))),
        (ValueRef::SortedSet(set), Some(hash)) => {
            Box::new(set.iter_from(seed, hash).map(|(_, (name, _))| Part::Element(name)))
        }
        (ValueRef::Stream(stream), _) => stream_parts(stream, from.unwrap_or(Part::StreamEntry(EntryId::MAX))),
        (ValueRef::Hash(_) | ValueRef::Set(_) | ValueRef::SortedSet(_), None) | (ValueRef::Cold(_), _) => {
            Box::new(empty())
        }
    }
}

/// Returns `None` if the value has no such part.
pub(super) fn digest(seed: Seed, value: ValueRef<'_>, part: Part<'_>) -> Option<Digest> {
    let digest = Digest::default();
    Some(match (value, part) {
        (ValueRef::String(bytes), Part::Range { start, end }) => digest.with(bytes.get(start..end)?),
        (ValueRef::List(list), Part::Range { start, end }) => list.range(start, end).fold(digest, Digest::with),
        (ValueRef::Hash(hash), Part::Element(name)) => {
            digest.with(name).with(hash.get(seed, name)?).with_numbers(hash.expiry(name).map(|at| at.0))
        }
        (ValueRef::Set(set), Part::Element(name)) if set.contains(seed, name) => digest.with(name),
        (ValueRef::SortedSet(set), Part::Element(name)) => {
            digest.with(name).with(&set.score(seed, name)?.to_le_bytes())
        }
        (ValueRef::Stream(stream), Part::StreamEntry(id)) => stream.range(id, id).next()?.1.fold(digest, Digest::with),
        (ValueRef::Stream(stream), Part::Group(group)) => {
            let Group { last_id, read, pending, consumers } = stream.group(group)?;
            let numbers = [last_id.ms, last_id.seq, pending.len() as u64, consumers.len() as u64];
            digest.with(group).with_numbers(numbers).with_numbers(*read)
        }
        (ValueRef::Stream(stream), Part::Consumer { group, name }) => {
            let consumer = stream.group(group)?.consumers.get(name)?;
            digest.with(group).with(name).with_numbers([consumer.seen_ms]).with_numbers(consumer.active_ms)
        }
        (ValueRef::Stream(stream), Part::Pending { group, id }) => {
            let pending = stream.group(group)?.pending.get(&id)?;
            digest.with(group).with(&pending.consumer).with_numbers([pending.delivered_ms, pending.deliveries])
        }
        _ => return None,
    })
}

/// Yields ranges from `end` down to 0. `len_before` returns the length of the range that ends at an index.
fn ranges<'a>(end: usize, len_before: impl Fn(usize) -> usize + 'a) -> Parts<'a> {
    let before = move |end: usize| (end > 0).then(|| (end.saturating_sub(len_before(end)), end));
    Box::new(successors(before(end), move |(start, _)| before(*start)).map(|(start, end)| Part::Range { start, end }))
}

fn range_len(list: &List, end: usize) -> usize {
    let mut bytes = 0;
    let fitting = list.range_rev(0, end).take_while(|element| {
        bytes += element.len() + ITEM_BYTES;
        bytes <= RANGE_BYTES
    });
    fitting.count().max(1)
}

/// Lists a stream's entries, and then its groups by name.
fn stream_parts<'a>(stream: &'a Stream, from: Part<'a>) -> Parts<'a> {
    let (last_entry, first_group) = match from {
        Part::StreamEntry(id) => (Some(id), None),
        Part::Group(group) | Part::Consumer { group, .. } | Part::Pending { group, .. } => (None, Some(group)),
        Part::Range { .. } | Part::Element(_) => return Box::new(empty()),
    };
    let entries = last_entry.into_iter().flat_map(|last| stream.range(EntryId::MIN, last).rev());
    let groups =
        stream.groups().skip_while(move |(name, _)| Some(*name) < first_group).flat_map(move |(name, group)| {
            group_parts(name, group, if Some(name) == first_group { from } else { Part::Group(name) })
        });
    Box::new(entries.map(|(id, _)| Part::StreamEntry(id)).chain(groups))
}

/// Lists the group itself, its consumers, and its pending entries.
fn group_parts<'a>(group: &'a [u8], state: &'a Group, from: Part<'a>) -> impl Iterator<Item = Part<'a>> {
    let (itself, first_consumer, last_pending) = match from {
        Part::Consumer { name, .. } => (None, Some(Bound::Included(name)), EntryId::MAX),
        Part::Pending { id, .. } => (None, None, id),
        _ => (Some(from), Some(Bound::Unbounded), EntryId::MAX),
    };
    let consumers = first_consumer.map(|first| state.consumers.range::<[u8], _>((first, Bound::Unbounded)));
    let consumers = consumers.into_iter().flatten().map(move |(name, _)| Part::Consumer { group, name });
    let pending = state.pending.range(..=last_pending).rev().map(move |(&id, _)| Part::Pending { group, id });
    itself.into_iter().chain(consumers).chain(pending)
}
