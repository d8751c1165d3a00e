//! Streams: entries in the order of their ids, and the groups of consumers that read them.
//!
//! All of a stream's state is modified through [`StreamChange`], and can be described as a series of such changes.

mod block;
pub(crate) mod change;
mod entries;
mod fields;
mod group;
mod id_map;
mod parts;
mod position;
mod rdb;
mod undo;

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

pub(crate) use self::change::{EntryId, NO_OWNER, StreamChange};
use self::entries::Entries;
pub(crate) use self::fields::Fields;
use self::fields::Text;
pub(crate) use self::group::{Consumer, Group, Pending};
use self::id_map::IdMap;
use self::position::GroupPosition;
pub(crate) use self::position::StreamPosition;
use super::digest::digest_of;
use super::{DataType, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, ValueScan};
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount};
use crate::keyspace::Seed;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::record::Change;

#[derive(Debug, Default, Clone)]
pub(crate) struct Stream {
    entries: Entries,
    pub(crate) last_id: EntryId,
    /// How many entries were ever added.
    pub(crate) added: u64,
    /// The highest id that was deleted, other than by trimming.
    pub(crate) deleted_max: EntryId,
    groups: BTreeMap<Box<[u8]>, Box<Group>>,
    /// The memory of all groups.
    group_bytes: usize,
}

impl Stream {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn get(&self, id: EntryId) -> Option<Fields<'_>> {
        self.entries.get(id)
    }

    pub(crate) fn contains(&self, id: EntryId) -> bool {
        self.get(id).is_some()
    }

    /// The entries from one id to another, both included.
    pub(crate) fn range(&self, from: EntryId, to: EntryId) -> impl DoubleEndedIterator<Item = (EntryId, Fields<'_>)> {
        self.entries.range(from, to)
    }

    /// Counts up to `count_max` of the oldest entries, none after `to`, in time proportional to their blocks. Returns
    /// the count and the last of their IDs, or `None` if there are none.
    pub(crate) fn oldest(&self, count_max: usize, to: EntryId) -> Option<(usize, EntryId)> {
        self.entries.oldest(count_max, to)
    }

    /// The size in a record of the entries before `id`, without those in the last block that begins before it.
    pub(crate) fn text_bytes_before(&self, id: EntryId) -> usize {
        self.entries.text_bytes_before(id)
    }

    pub(crate) fn first_id(&self) -> Option<EntryId> {
        self.entries.first().map(|(id, _)| id)
    }

    /// The id of the last entry that still exists. The entry at [`last_id`](Self::last_id) may have been deleted.
    pub(crate) fn last_entry_id(&self) -> Option<EntryId> {
        self.entries.last().map(|(id, _)| id)
    }

    pub(crate) fn groups(&self) -> impl ExactSizeIterator<Item = (&[u8], &Group)> {
        self.groups.iter().map(|(name, group)| (&**name, &**group))
    }

    pub(crate) fn group(&self, name: &[u8]) -> Option<&Group> {
        self.groups.get(name).map(Box::as_ref)
    }

    /// Applies a change. `None` if it does not match the stream's state.
    pub(crate) fn apply(&mut self, change: &StreamChange<'_>) -> Option<()> {
        match *change {
            StreamChange::Add { id, fields } => {
                self.entries.insert(id, Text::parse(fields)?);
                self.last_id = self.last_id.max(id);
                self.added += 1;
            }
            StreamChange::Delete { id } => {
                self.entries.remove(id).then_some(())?;
                self.deleted_max = self.deleted_max.max(id);
            }
            StreamChange::Trim { before } => {
                if let Some(last) = before.previous() {
                    self.entries.remove_up_to(last);
                }
            }
            StreamChange::Meta { last_id, added, deleted_max } => {
                (self.last_id, self.added, self.deleted_max) = (last_id, added, deleted_max);
            }
            StreamChange::Group { group: name, last_id, read } if !self.groups.contains_key(name) => {
                let mut group = Box::<Group>::default();
                (group.last_id, group.read) = (last_id, read);
                self.group_bytes += group.heap_bytes(name);
                self.groups.insert(name.into(), group);
            }
            StreamChange::GroupDelete { group: name } => {
                let group = group::remove_named(&mut self.groups, name)?;
                self.group_bytes -= group.heap_bytes(name);
            }
            StreamChange::Group { group: name, .. }
            | StreamChange::Consumer { group: name, .. }
            | StreamChange::ConsumerDelete { group: name, .. }
            | StreamChange::Pending { group: name, .. }
            | StreamChange::PendingDelete { group: name, .. } => {
                let group = self.groups.get_mut(name)?;
                self.group_bytes -= group.heap_bytes(name);
                let applied = group.apply(change);
                self.group_bytes += group.heap_bytes(name);
                applied?;
            }
        }
        Some(())
    }

    /// The change that sets the stream's counters, and creates its key if that is missing.
    fn describe_counters(&self) -> StreamChange<'_> {
        StreamChange::Meta { last_id: self.last_id, added: self.added, deleted_max: self.deleted_max }
    }

    /// Visits the changes that would build the stream from a position on, in the order of their positions, until
    /// `visit` returns something.
    fn describe_from<R>(
        &self,
        from: &StreamPosition<'_>,
        mut visit: impl FnMut(StreamChange<'_>) -> Option<R>,
    ) -> Option<R> {
        if let StreamPosition::Entry(first) = *from {
            let mut buffer = Vec::new();
            for (id, fields) in self.range(first, EntryId::MAX) {
                if let result @ Some(_) = visit(StreamChange::Add { id, fields: fields.text(&mut buffer) }) {
                    return result;
                }
            }
        }
        let (counters, first_group) = match from {
            StreamPosition::Group(name, _) => (None, Included(&**name)),
            _ => (Some(self.describe_counters()), Unbounded),
        };
        let groups = self.groups.range::<[u8], _>((first_group, Unbounded)).flat_map(|(name, group)| match from {
            StreamPosition::Group(first, part) if **first == **name => group.describe_from(name, part),
            _ => group.describe_from(name, &GroupPosition::Header),
        });
        counters.into_iter().chain(groups).find_map(visit)
    }

    /// Visits all the changes that would build the stream from a position on.
    fn describe_all_from(&self, from: &StreamPosition<'_>, mut visit: impl FnMut(StreamChange<'_>)) {
        self.describe_from(from, |change| {
            visit(change);
            None::<()>
        });
    }
}

impl Stored for Stream {
    fn heap_bytes(&self) -> usize {
        self.entries.heap_bytes() + group::root_bytes(&self.groups) + self.group_bytes
    }

    /// Entries share the names of their fields, so their text can be many times as large.
    fn expansion_bytes(&self) -> usize {
        self.entries.text_bytes()
    }

    fn element_count(&self) -> usize {
        self.len()
    }

    /// A stream without entries still has its last id and its groups.
    fn is_empty_collection(&self) -> bool {
        false
    }

    fn drop_some(&mut self, count: usize) -> usize {
        let mut dropped = 0;
        while dropped < count
            && let Some(entries) = self.entries.pop_block()
        {
            dropped += entries;
        }
        dropped
    }

    /// `from.part` is 0 for the entries, and `n` for the pending entries of the `n`th consumer group. Only the first
    /// few dozen groups and consumers are moved, since they are small compared with their entries.
    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        let id = EntryId { ms: from.at.0, seq: from.at.1 };
        let next = match from.part.checked_sub(1) {
            None => self.entries.defragment(id, relocator),
            Some(number) => self.groups.values_mut().nth(number)?.pending.defragment(id, relocator, |_, _| {}),
        };
        if from == DefragCursor::default() {
            relocator.map(&mut self.groups, None, |group, relocator| {
                relocator.boxed(group);
                relocator.map(&mut group.consumers, None, |consumer, relocator| relocator.boxed(consumer));
            });
        }
        match next {
            Some(id) => Some(DefragCursor { at: (id.ms, id.seq), ..from }),
            None => (from.part < self.groups.len()).then(|| DefragCursor::start_of(from.part + 1)),
        }
    }

    #[cfg(debug_assertions)]
    fn check(&self, _: Seed) -> Checked {
        self.entries.check()?;
        self.groups.values().try_for_each(|group| group.check())?;
        let bytes = self.groups().map(|(name, group)| group.heap_bytes(name)).sum();
        recount("the bytes of a stream's groups", self.group_bytes, bytes)
    }
}

impl<'a> DataType<'a> for &'a Stream {
    const KIND: Kind = Kind::Stream;
    const NAME: &'static str = "stream";
    const VALKEY_NUMBER: u32 = 6;
    /// The changes that recreate a stream repeat the field names for each entry, and the group's and the consumer's
    /// name for each pending entry.
    const HAS_LONG_DESCRIPTION: bool = true;

    fn length(self) -> usize {
        self.len()
    }

    fn encoding(self) -> &'static str {
        "stream"
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        self.describe_all_from(&StreamPosition::START, |change| visit(Change::Stream(change)));
    }

    fn invert(self, _: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        let Change::Stream(change) = change else { return None };
        undo::invert_stream(self, change, &mut |change| emit(Change::Stream(change)));
        Some(())
    }

    fn scan_value(self, from: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        let start = from.stream.clone().unwrap_or(StreamPosition::START);
        if matches!(start, StreamPosition::Group(..)) {
            // The receiver may lack the key: the stream may have been created by adding a consumer group that the scan
            // had not reached, and that group may have been deleted since. Sending the counters creates the key.
            scan.push(Change::Stream(self.describe_counters()));
        }
        scan.begin_piece(from.stream.is_none());
        let mut is_first = true;
        let next = self.describe_from(&start, |part| {
            if !std::mem::take(&mut is_first) && scan.is_full() {
                return Some(StreamPosition::of(&part).into_owned());
            }
            scan.push(Change::Stream(part));
            None
        });
        if next.is_none() {
            scan.end_value();
        }
        Some(ScanPosition { stream: Some(next?), ..ScanPosition::default() })
    }

    fn digest(self) -> u64 {
        let mut sum = 0u64;
        let mut text = Vec::new();
        self.describe_all_from(&StreamPosition::START, |change| {
            sum = sum.wrapping_add(if let StreamChange::Add { id, fields } = change {
                digest_of(6, &[&id.ms.to_le_bytes(), &id.seq.to_le_bytes(), fields])
            } else {
                text.clear();
                change.write(&mut text);
                digest_of(7, &[&text])
            });
        });
        sum
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        for (id, fields) in self.range(EntryId::MIN, EntryId::MAX) {
            sum.mix(format!("{}.{}", id.ms, id.seq).as_bytes());
            fields.for_each(|word| word.with_text(|text| sum.mix(text)));
        }
    }

    fn parts(self, _: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        parts::stream_parts(self, from.unwrap_or(Part::StreamEntry(EntryId::MAX)))
    }

    fn digest_part(self, _: Seed, part: Part<'_>) -> Option<PartDigest> {
        parts::digest(self, part)
    }

    fn digest_header(self, digest: PartDigest) -> PartDigest {
        let last = self.last_id;
        let deleted = self.deleted_max;
        let groups = self.groups.len() as u64;
        digest.with_numbers([last.ms, last.seq, deleted.ms, deleted.seq, self.added, groups, self.len() as u64])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::Rng;

    #[test]
    fn sizes_and_owners_stay_consistent_through_changes_and_clones() {
        let mut rng = Rng::new(1);
        let mut stream = Stream::default();
        for step in 0..20_000 {
            let id = EntryId { ms: rng.below(500) as u64, seq: 0 };
            let [group, consumer] = [(); 2].map(|()| [&b"a"[..], b"other", b""][rng.below(3)]);
            stream.apply(&match rng.below(2_000) {
                0 => StreamChange::GroupDelete { group },
                1..3 => StreamChange::ConsumerDelete { group, consumer },
                3..6 => StreamChange::Trim { before: id },
                6..50 => StreamChange::Group { group, last_id: id, read: None },
                50..150 => StreamChange::Consumer { group, consumer, seen_ms: step, active_ms: None },
                150..600 => StreamChange::Add { id, fields: b"\x01f\x03-12" },
                600..800 => StreamChange::Delete { id },
                800..1_600 => StreamChange::Pending { group, consumer, id, delivered_ms: step, deliveries: 1 },
                _ => StreamChange::PendingDelete { group, id },
            });
            if step % 100 == 0 {
                let clone = stream.clone();
                assert_eq!((clone.digest(), clone.heap_bytes()), (stream.digest(), stream.heap_bytes()));
                stream.check(Seed([1, 2])).unwrap();
                stream = clone;
                for (_, group) in stream.groups() {
                    for (name, consumer) in &group.consumers {
                        let owned = group.pending.iter().filter(|(_, pending)| pending.consumer == *name);
                        assert!(consumer.pending.ids().eq(owned.map(|(id, _)| id)));
                    }
                }
            }
        }
        [&b"a"[..], b"other", b""].into_iter().for_each(|group| _ = stream.apply(&StreamChange::GroupDelete { group }));
        assert_eq!(stream.group_bytes, 0);
    }

    #[test]
    fn a_pending_entry_takes_few_bytes() {
        let mut stream = Stream::default();
        let group = &b"g"[..];
        let consumer = &b"c"[..];
        stream.apply(&StreamChange::Group { group, last_id: EntryId::MIN, read: None }).unwrap();
        stream.apply(&StreamChange::Consumer { group, consumer, seen_ms: 0, active_ms: None }).unwrap();
        for id in (0..10_000).map(|ms| EntryId { ms, seq: 0 }) {
            stream.apply(&StreamChange::Pending { group, consumer, id, delivered_ms: 1, deliveries: 1 }).unwrap();
        }
        assert!(stream.heap_bytes() < 10_000 * 67, "{}", stream.heap_bytes());
    }
}
