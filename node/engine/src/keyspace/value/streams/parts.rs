//! Splits a large stream into entries, groups, consumers and pending entries, which two copies compare one by one.

use std::iter::empty;
use std::ops::Bound;

use super::{EntryId, Group, Stream};
use crate::keyspace::{Part, PartDigest, Parts};

/// Lists a stream's entries, and then its groups by name.
pub(super) fn stream_parts<'a>(stream: &'a Stream, from: Part<'a>) -> Parts<'a> {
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
    let pending = state.pending.range(EntryId::MIN, last_pending).rev().map(move |(id, _)| Part::Pending { group, id });
    itself.into_iter().chain(consumers).chain(pending)
}

/// Returns `None` if the stream has no such part.
pub(super) fn digest(stream: &Stream, part: Part<'_>) -> Option<PartDigest> {
    let digest = PartDigest::default();
    Some(match part {
        Part::StreamEntry(id) => stream.get(id)?.fold(digest, |digest, word| word.with_text(|text| digest.with(text))),
        Part::Group(group) => {
            let Group { last_id, read, pending, consumers, .. } = stream.group(group)?;
            let numbers = [last_id.ms, last_id.seq, pending.len() as u64, consumers.len() as u64];
            digest.with(group).with_numbers(numbers).with_numbers(*read)
        }
        Part::Consumer { group, name } => {
            let consumer = stream.group(group)?.consumers.get(name)?;
            digest.with(group).with(name).with_numbers([consumer.seen_ms]).with_numbers(consumer.active_ms)
        }
        Part::Pending { group, id } => {
            let pending = stream.group(group)?.pending.get(id)?;
            digest.with(group).with(&pending.consumer).with_numbers([pending.delivered_ms, pending.deliveries])
        }
        _ => return None,
    })
}
