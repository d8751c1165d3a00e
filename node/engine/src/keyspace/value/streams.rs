//! Streams: entries in the order of their ids, and the groups of consumers that read them.
//!
//! All of a stream's state is modified through [`StreamChange`], and can be described as a series of such changes.

pub(crate) mod change;
mod parts;
mod position;
mod rdb;
mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

pub(crate) use self::change::{EntryId, NO_OWNER, StreamChange};
use self::position::GroupPosition;
pub(crate) use self::position::StreamPosition;
use super::digest::digest_of;
use super::{DataType, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, ValueScan};
use crate::keyspace::Seed;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::record::{Change, take_bytes};

/// The overhead accounted for an entry, a pending entry, a consumer and a group.
const ENTRY_OVERHEAD_BYTES: usize = 56;
const PENDING_OVERHEAD_BYTES: usize = 96;
const CONSUMER_OVERHEAD_BYTES: usize = 96;
const GROUP_OVERHEAD_BYTES: usize = 160;

#[derive(Debug, Default, Clone)]
pub(crate) struct Stream {
    entries: BTreeMap<EntryId, Box<[u8]>>,
    pub(crate) last_id: EntryId,
    /// How many entries were ever added.
    pub(crate) added: u64,
    /// The highest id that was deleted, other than by trimming.
    pub(crate) deleted_max: EntryId,
    groups: BTreeMap<Box<[u8]>, Group>,
    heap_bytes: usize,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct Group {
    /// The last entry that was delivered.
    pub(crate) last_id: EntryId,
    /// How many entries were ever added up to `last_id`, if that is known.
    pub(crate) read: Option<u64>,
    pub(crate) pending: BTreeMap<EntryId, Pending>,
    pub(crate) consumers: BTreeMap<Arc<[u8]>, Consumer>,
}

/// An entry that was delivered and not acknowledged.
#[derive(Debug, Clone)]
pub(crate) struct Pending {
    pub(crate) consumer: Arc<[u8]>,
    pub(crate) delivered_ms: u64,
    pub(crate) deliveries: u64,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct Consumer {
    /// When the consumer last tried to read, and when it last received an entry.
    pub(crate) seen_ms: u64,
    pub(crate) active_ms: Option<u64>,
    pub(crate) pending: BTreeSet<EntryId>,
}

/// The field names and values of an entry, alternating.
#[derive(Debug, Clone)]
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = &'a [u8];
    fn next(&mut self) -> Option<&'a [u8]> {
        take_bytes(&mut self.0)
    }
}

impl Stream {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn contains(&self, id: EntryId) -> bool {
        self.entries.contains_key(&id)
    }

    /// The entries from one id to another, both included.
    pub(crate) fn range(&self, from: EntryId, to: EntryId) -> impl DoubleEndedIterator<Item = (EntryId, Fields<'_>)> {
        let entries = (from <= to).then(|| self.entries.range(from..=to)).into_iter().flatten();
        entries.map(|(id, fields)| (*id, Fields(fields)))
    }

    pub(crate) fn first_id(&self) -> Option<EntryId> {
        self.entries.first_key_value().map(|(id, _)| *id)
    }

    /// The id of the last entry that still exists. The entry at [`last_id`](Self::last_id) may have been deleted.
    pub(crate) fn last_entry_id(&self) -> Option<EntryId> {
        self.entries.last_key_value().map(|(id, _)| *id)
    }

    pub(crate) fn groups(&self) -> impl ExactSizeIterator<Item = (&[u8], &Group)> {
        self.groups.iter().map(|(name, group)| (&**name, group))
    }

    pub(crate) fn group(&self, name: &[u8]) -> Option<&Group> {
        self.groups.get(name)
    }

    /// Applies a change. `None` if it does not match the stream's state.
    pub(crate) fn apply(&mut self, change: &StreamChange<'_>) -> Option<()> {
        match *change {
            StreamChange::Add { id, fields } => {
                self.heap_bytes += fields.len() + ENTRY_OVERHEAD_BYTES;
                if let Some(old) = self.entries.insert(id, fields.into()) {
                    self.heap_bytes -= old.len() + ENTRY_OVERHEAD_BYTES;
                }
                self.last_id = self.last_id.max(id);
                self.added += 1;
            }
            StreamChange::Delete { id } => {
                let fields = self.entries.remove(&id)?;
                self.heap_bytes -= fields.len() + ENTRY_OVERHEAD_BYTES;
                self.deleted_max = self.deleted_max.max(id);
            }
            StreamChange::Trim { before } => {
                while let Some(entry) = self.entries.first_entry().filter(|entry| *entry.key() < before) {
                    self.heap_bytes -= entry.remove().len() + ENTRY_OVERHEAD_BYTES;
                }
            }
            StreamChange::Meta { last_id, added, deleted_max } => {
                (self.last_id, self.added, self.deleted_max) = (last_id, added, deleted_max);
            }
            StreamChange::Group { group, last_id, read } => {
                if !self.groups.contains_key(group) {
                    self.heap_bytes += group.len() + GROUP_OVERHEAD_BYTES;
                }
                let group = self.groups.entry(group.into()).or_default();
                (group.last_id, group.read) = (last_id, read);
            }
            StreamChange::GroupDelete { group: name } => {
                let group = self.groups.remove(name)?;
                self.heap_bytes -= name.len() + GROUP_OVERHEAD_BYTES + group.heap_bytes();
            }
            StreamChange::Consumer { group, .. }
            | StreamChange::ConsumerDelete { group, .. }
            | StreamChange::Pending { group, .. }
            | StreamChange::PendingDelete { group, .. } => {
                let group = self.groups.get_mut(group)?;
                let delta = group.apply(change)?;
                self.heap_bytes = self.heap_bytes.checked_add_signed(delta)?;
            }
        }
        Some(())
    }

    /// The change that sets the stream's counters, and creates its key if that is missing.
    fn describe_counters(&self) -> StreamChange<'_> {
        StreamChange::Meta { last_id: self.last_id, added: self.added, deleted_max: self.deleted_max }
    }

    /// The changes that would build the stream from a position on, in the order of their positions.
    pub(crate) fn describe_from<'s>(&'s self, from: &'s StreamPosition<'s>) -> impl Iterator<Item = StreamChange<'s>> {
        let counters = self.describe_counters();
        let (entries, counters, first_group) = match from {
            StreamPosition::Entry(id) => (Some(self.entries.range(*id..)), Some(counters), Unbounded),
            StreamPosition::Counters => (None, Some(counters), Unbounded),
            StreamPosition::Group(name, _) => (None, None, Included(&**name)),
        };
        let entries = entries.into_iter().flatten().map(|(&id, fields)| StreamChange::Add { id, fields });
        let groups = self.groups.range::<[u8], _>((first_group, Unbounded)).flat_map(move |(name, group)| match from {
            StreamPosition::Group(first, part) if **first == **name => group.describe_from(name, part),
            _ => group.describe_from(name, &GroupPosition::Header),
        });
        entries.chain(counters).chain(groups)
    }
}

impl Stored for Stream {
    fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    fn element_count(&self) -> usize {
        self.len()
    }

    /// A stream without entries still has its last id and its groups.
    fn is_empty_collection(&self) -> bool {
        false
    }

    /// Drops up to `count` entries. Returns how many it dropped.
    fn drop_some(&mut self, count: usize) -> usize {
        (0..count).take_while(|_| self.entries.pop_last().is_some()).count()
    }

    /// `from.part` is 0 for the entries, and `n` for the pending entries of the `n`th consumer group. Only the first
    /// few dozen groups and consumers are moved, since they are small compared with their entries.
    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        let id = Some(EntryId { ms: from.at.0, seq: from.at.1 });
        let next = match from.part.checked_sub(1) {
            None => relocator.map(&mut self.entries, id, |fields, relocator| relocator.bytes(fields)),
            Some(number) => relocator.map(&mut self.groups.values_mut().nth(number)?.pending, id, |_, _| {}),
        };
        if from == DefragCursor::default() {
            relocator.map(&mut self.groups, None, |group, relocator| {
                relocator.map(&mut group.consumers, None, |_, _| {});
            });
        }
        match next {
            Some(id) => Some(DefragCursor { at: (id.ms, id.seq), ..from }),
            None => (from.part < self.groups.len()).then(|| DefragCursor::start_of(from.part + 1)),
        }
    }
}

impl<'a> DataType<'a> for &'a Stream {
    const KIND: Kind = Kind::Stream;
    const NAME: &'static str = "stream";
    const VALKEY_NUMBER: u32 = 6;
    /// The changes that recreate a stream repeat the group's and the consumer's name for each pending entry.
    const HAS_LONG_DESCRIPTION: bool = true;

    fn length(self) -> usize {
        self.len()
    }

    fn encoding(self) -> &'static str {
        "stream"
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        self.describe_from(&StreamPosition::START).for_each(|change| visit(Change::Stream(change)));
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
        let parts = self.describe_from(&start).map(|part| (StreamPosition::of(&part), Change::Stream(part)));
        let next = scan.add_elements(from.stream.is_none(), parts)?;
        Some(ScanPosition { stream: Some(next.into_owned()), ..ScanPosition::default() })
    }

    fn digest(self) -> u64 {
        let mut sum = 0u64;
        for (id, fields) in &self.entries {
            sum = sum.wrapping_add(digest_of(6, &[&id.ms.to_le_bytes(), &id.seq.to_le_bytes(), fields]));
        }
        let mut text = Vec::new();
        self.describe_from(&StreamPosition::Counters).for_each(|change| {
            text.clear();
            change.write(&mut text);
            sum = sum.wrapping_add(digest_of(7, &[&text]));
        });
        sum
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        for (id, fields) in self.range(EntryId::MIN, EntryId::MAX) {
            sum.mix(format!("{}.{}", id.ms, id.seq).as_bytes());
            fields.for_each(|part| sum.mix(part));
        }
    }

    fn parts(self, _: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        parts::stream_parts(self, from.unwrap_or(Part::StreamEntry(EntryId::MAX)))
    }

    fn digest_part(self, _: Seed, part: Part<'_>) -> Option<PartDigest> {
        parts::digest(self, part)
    }

    fn digest_header(self, digest: PartDigest) -> PartDigest {
        let (last, deleted, groups) = (self.last_id, self.deleted_max, self.groups.len() as u64);
        digest.with_numbers([last.ms, last.seq, deleted.ms, deleted.seq, self.added, groups, self.len() as u64])
    }
}

impl Group {
    fn describe_from<'s>(
        &'s self,
        group: &'s [u8],
        from: &GroupPosition<'_>,
    ) -> impl Iterator<Item = StreamChange<'s>> + use<'s> {
        let header = StreamChange::Group { group, last_id: self.last_id, read: self.read };
        let (header, first_consumer, first_pending) = match from {
            GroupPosition::Header => (Some(header), Some(Unbounded), EntryId::MIN),
            GroupPosition::Consumer(name) => (None, Some(Included(&**name)), EntryId::MIN),
            GroupPosition::Pending(id) => (None, None, *id),
        };
        let consumers = first_consumer.map(|first| self.consumers.range::<[u8], _>((first, Unbounded)));
        let consumers = consumers.into_iter().flatten().map(move |(consumer, state)| {
            let Consumer { seen_ms, active_ms, pending: _ } = *state;
            StreamChange::Consumer { group, consumer, seen_ms, active_ms }
        });
        let pending = self.pending.range(first_pending..).map(move |(&id, pending)| {
            let Pending { ref consumer, delivered_ms, deliveries } = *pending;
            StreamChange::Pending { group, consumer, id, delivered_ms, deliveries }
        });
        header.into_iter().chain(consumers).chain(pending)
    }

    fn heap_bytes(&self) -> usize {
        let consumers = self.consumers.keys().map(|name| name.len() + CONSUMER_OVERHEAD_BYTES).sum::<usize>();
        consumers + self.pending.len() * PENDING_OVERHEAD_BYTES
    }

    /// Applies a change, and returns the difference in the group's memory use.
    fn apply(&mut self, change: &StreamChange<'_>) -> Option<isize> {
        let pending_bytes = PENDING_OVERHEAD_BYTES.cast_signed();
        match *change {
            StreamChange::Consumer { consumer, seen_ms, active_ms, .. } => {
                let grown = if self.consumers.contains_key(consumer) {
                    0
                } else {
                    (consumer.len() + CONSUMER_OVERHEAD_BYTES).cast_signed()
                };
                let consumer = self.consumers.entry(consumer.into()).or_default();
                (consumer.seen_ms, consumer.active_ms) = (seen_ms, active_ms);
                Some(grown)
            }
            StreamChange::ConsumerDelete { consumer: name, .. } => {
                let consumer = self.consumers.remove(name)?;
                consumer.pending.iter().for_each(|id| drop(self.pending.remove(id)));
                let freed = name.len() + CONSUMER_OVERHEAD_BYTES + consumer.pending.len() * PENDING_OVERHEAD_BYTES;
                Some(-freed.cast_signed())
            }
            StreamChange::Pending { consumer, id, delivered_ms, deliveries, .. } => {
                let (name, _) = self.consumers.get_key_value(consumer)?;
                let consumer = Arc::clone(name);
                let old =
                    self.pending.insert(id, Pending { consumer: Arc::clone(&consumer), delivered_ms, deliveries });
                if let Some(owner) = old.as_ref().and_then(|old| self.consumers.get_mut(&old.consumer)) {
                    owner.pending.remove(&id);
                }
                self.consumers.get_mut(&consumer)?.pending.insert(id);
                Some(if old.is_none() { pending_bytes } else { 0 })
            }
            StreamChange::PendingDelete { id, .. } => {
                let old = self.pending.remove(&id)?;
                self.consumers.get_mut(&old.consumer)?.pending.remove(&id);
                Some(-pending_bytes)
            }
            _ => None,
        }
    }
}
