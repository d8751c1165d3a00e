//! A consumer group: its position in the stream, its consumers, and the entries that are pending for them.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use super::position::GroupPosition;
use super::{EntryId, IdMap, StreamChange};
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount, require};
use crate::keyspace::size_class::heap_allocated;

/// The root node of a B-tree from names to boxes, and one item's share of the other nodes.
const ROOT_BYTES: usize = 320;
const NODE_SHARE_BYTES: usize = 48;
/// The reference counts in front of a consumer's name.
const ARC_BYTES: usize = 2 * size_of::<usize>();

#[derive(Debug, Default, Clone)]
pub(crate) struct Group {
    /// The last entry that was delivered.
    pub(crate) last_id: EntryId,
    /// How many entries were ever added up to `last_id`, if that is known.
    pub(crate) read: Option<u64>,
    pub(crate) pending: IdMap<Pending>,
    pub(crate) consumers: BTreeMap<Arc<[u8]>, Box<Consumer>>,
    /// The memory of all consumers.
    consumer_bytes: usize,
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
    pub(crate) pending: IdMap<()>,
}

impl Group {
    pub(super) fn describe_from<'s>(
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
            let Consumer { seen_ms, active_ms, pending: _ } = **state;
            StreamChange::Consumer { group, consumer, seen_ms, active_ms }
        });
        let pending = self.pending.range(first_pending, EntryId::MAX).map(move |(id, pending)| {
            let Pending { ref consumer, delivered_ms, deliveries } = *pending;
            StreamChange::Pending { group, consumer, id, delivered_ms, deliveries }
        });
        header.into_iter().chain(consumers).chain(pending)
    }

    /// The memory of the group and its name.
    pub(super) fn heap_bytes(&self, name: &[u8]) -> usize {
        let consumers = root_bytes(&self.consumers) + self.consumer_bytes;
        item_bytes::<Self>(name.len()) + consumers + self.pending.heap_bytes()
    }

    /// Applies a change. `None` if it does not match the group's state.
    pub(super) fn apply(&mut self, change: &StreamChange<'_>) -> Option<()> {
        match *change {
            StreamChange::Group { last_id, read, .. } => (self.last_id, self.read) = (last_id, read),
            StreamChange::Consumer { consumer: name, seen_ms, active_ms, .. } => {
                if let Some(consumer) = self.consumers.get_mut(name) {
                    (consumer.seen_ms, consumer.active_ms) = (seen_ms, active_ms);
                    return Some(());
                }
                let consumer = Consumer { seen_ms, active_ms, pending: IdMap::default() };
                self.consumer_bytes += consumer.heap_bytes(name);
                self.consumers.insert(name.into(), Box::new(consumer));
            }
            StreamChange::ConsumerDelete { consumer: name, .. } => {
                let consumer = remove_named(&mut self.consumers, name)?;
                consumer.pending.ids().for_each(|id| drop(self.pending.remove(id)));
                self.consumer_bytes -= consumer.heap_bytes(name);
            }
            StreamChange::Pending { consumer: name, id, delivered_ms, deliveries, .. } => {
                if let Some((_, pending)) = self.pending.floor_mut(id).filter(|(found, _)| *found == id)
                    && *pending.consumer == *name
                {
                    (pending.delivered_ms, pending.deliveries) = (delivered_ms, deliveries);
                    return Some(());
                }
                let consumer = Arc::clone(self.consumers.get_key_value(name)?.0);
                if let Some(old) = self.pending.insert(id, Pending { consumer, delivered_ms, deliveries }) {
                    self.edit_owned(&old.consumer, |owned| owned.remove(id))?;
                }
                self.edit_owned(name, |owned| owned.insert(id, ()))?;
            }
            StreamChange::PendingDelete { id, .. } => {
                let old = self.pending.remove(id)?;
                self.edit_owned(&old.consumer, |owned| owned.remove(id))?;
            }
            _ => return None,
        }
        Some(())
    }

    /// Changes the IDs that a consumer owns. `None` if there is no such consumer.
    fn edit_owned<R>(&mut self, name: &[u8], change: impl FnOnce(&mut IdMap<()>) -> R) -> Option<R> {
        let owned = &mut self.consumers.get_mut(name)?.pending;
        self.consumer_bytes -= owned.heap_bytes();
        let result = change(owned);
        self.consumer_bytes += owned.heap_bytes();
        Some(result)
    }
}

impl Consumer {
    fn heap_bytes(&self, name: &[u8]) -> usize {
        item_bytes::<Self>(ARC_BYTES + name.len()) + self.pending.heap_bytes()
    }
}

/// Removes a group or a consumer. An emptied B-tree would keep its root, so this frees the root too.
pub(super) fn remove_named<K: Borrow<[u8]> + Ord, V>(map: &mut BTreeMap<K, V>, name: &[u8]) -> Option<V> {
    let removed = map.remove(name);
    if map.is_empty() {
        *map = BTreeMap::new();
    }
    removed
}

pub(super) fn root_bytes<K, V>(map: &BTreeMap<K, V>) -> usize {
    if map.is_empty() { 0 } else { ROOT_BYTES }
}

/// The memory of a boxed `T` and its name in a B-tree.
fn item_bytes<T>(name_bytes: usize) -> usize {
    NODE_SHARE_BYTES + heap_allocated(name_bytes) + heap_allocated(size_of::<T>())
}

#[cfg(debug_assertions)]
impl Group {
    pub(super) fn check(&self) -> Checked {
        self.pending.check()?;
        let mut owned = 0;
        let mut bytes = 0;
        for (name, consumer) in &self.consumers {
            consumer.pending.check()?;
            let is_own = |id| self.pending.get(id).is_some_and(|pending| pending.consumer == *name);
            require(consumer.pending.ids().all(is_own), "a consumer's entries are pending for it in its group")?;
            owned += consumer.pending.len();
            bytes += consumer.heap_bytes(name);
        }
        recount("a group's pending entries", self.pending.len(), owned)?;
        recount("the bytes of consumers", self.consumer_bytes, bytes)
    }
}
