//! An ordered map with entry IDs as keys, stored as sorted arrays. It holds a stream's blocks and its pending entries.
//!
//! IDs mostly arrive in ascending order. That leaves the nodes of a `BTreeMap` half empty, but fills these arrays.

use std::collections::VecDeque;

use super::EntryId;
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount, require};
use crate::keyspace::relocator::Relocator;
use crate::keyspace::size_class::{heap_allocated, shrink, shrink_deque_if_sparse};

const CHUNK_ITEMS_MAX: usize = 64;

type Chunk<V> = Vec<(EntryId, V)>;
/// The index of a chunk, and an index within that chunk, which may equal its length.
type Position = (usize, usize);

#[derive(Debug)]
pub(crate) struct IdMap<V> {
    /// No chunk is empty.
    chunks: VecDeque<Chunk<V>>,
    len: usize,
    chunk_bytes: usize,
}

impl<V> Default for IdMap<V> {
    fn default() -> Self {
        Self { chunks: VecDeque::new(), len: 0, chunk_bytes: 0 }
    }
}

/// A clone has the same capacities, and therefore the same size.
impl<V: Clone> Clone for IdMap<V> {
    fn clone(&self) -> Self {
        let mut chunks = VecDeque::with_capacity(self.chunks.capacity());
        for chunk in &self.chunks {
            let mut copy = Vec::with_capacity(chunk.capacity());
            copy.extend_from_slice(chunk);
            chunks.push_back(copy);
        }
        Self { chunks, ..*self }
    }
}

impl<V> IdMap<V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The memory of the map, without any that its values own.
    pub(super) fn heap_bytes(&self) -> usize {
        self.chunk_bytes + heap_allocated(self.chunks.capacity() * size_of::<Chunk<V>>())
    }

    pub(crate) fn contains(&self, id: EntryId) -> bool {
        self.get(id).is_some()
    }

    pub(crate) fn get(&self, id: EntryId) -> Option<&V> {
        self.floor(id).filter(|(found, _)| *found == id).map(|(_, value)| value)
    }

    /// The last item at or before `id`.
    pub(super) fn floor(&self, id: EntryId) -> Option<(EntryId, &V)> {
        let (chunk, index) = self.after(id);
        self.chunks.get(chunk)?.get(index.checked_sub(1)?).map(|(id, value)| (*id, value))
    }

    pub(super) fn floor_mut(&mut self, id: EntryId) -> Option<(EntryId, &mut V)> {
        let (chunk, index) = self.after(id);
        self.chunks.get_mut(chunk)?.get_mut(index.checked_sub(1)?).map(|(id, value)| (*id, value))
    }

    pub(crate) fn first(&self) -> Option<(EntryId, &V)> {
        self.chunks.front()?.first().map(|(id, value)| (*id, value))
    }

    pub(crate) fn last(&self) -> Option<(EntryId, &V)> {
        self.chunks.back()?.last().map(|(id, value)| (*id, value))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (EntryId, &V)> {
        self.chunks.iter().flatten().map(|(id, value)| (*id, value))
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = EntryId> {
        self.iter().map(|(id, _)| id)
    }

    /// The items from one ID to another, both included.
    pub(crate) fn range(&self, from: EntryId, to: EntryId) -> impl DoubleEndedIterator<Item = (EntryId, &V)> {
        self.between(self.partition_point(|id| id < from), self.after(to))
    }

    /// Like [`range`](Self::range), but starts at the [`floor`](Self::floor) of `from` if there is one.
    pub(super) fn range_from_floor(
        &self,
        from: EntryId,
        to: EntryId,
    ) -> impl DoubleEndedIterator<Item = (EntryId, &V)> {
        let (chunk, index) = self.after(from);
        self.between((chunk, index.saturating_sub(1)), self.after(to))
    }

    /// Returns the value that the new one replaces.
    pub(super) fn insert(&mut self, id: EntryId, value: V) -> Option<V> {
        let (at, index) = self.after(id);
        let Some(chunk) = self.chunks.get_mut(at) else {
            self.chunks.reserve_exact(1);
            self.len += 1;
            self.insert_chunk(0, vec![(id, value)]);
            return None;
        };
        if let Some((_, old)) = chunk.get_mut(index.wrapping_sub(1)).filter(|(found, _)| *found == id) {
            return Some(std::mem::replace(old, value));
        }
        if chunk.len() < CHUNK_ITEMS_MAX {
            if chunk.len() == chunk.capacity() {
                self.chunk_bytes -= bytes_of(chunk);
                chunk.reserve_exact((chunk.len() / 2 + 1).min(CHUNK_ITEMS_MAX - chunk.len()));
                self.chunk_bytes += bytes_of(chunk);
            }
            chunk.insert(index, (id, value));
        } else if index == CHUNK_ITEMS_MAX && at + 1 == self.chunks.len() {
            let mut next = Vec::with_capacity(CHUNK_ITEMS_MAX / 4);
            next.push((id, value));
            self.insert_chunk(at + 1, next);
        } else {
            let second_half = self.chunks.get_mut(at)?.split_off(CHUNK_ITEMS_MAX / 2);
            self.insert_chunk(at + 1, second_half);
            return self.insert(id, value);
        }
        self.len += 1;
        None
    }

    pub(super) fn remove(&mut self, id: EntryId) -> Option<V> {
        let (at, after) = self.after(id);
        let chunk = self.chunks.get_mut(at)?;
        let index = after.checked_sub(1)?;
        chunk.get(index).filter(|(found, _)| *found == id)?;
        let (_, value) = chunk.remove(index);
        self.len -= 1;
        self.release_spare(at);
        Some(value)
    }

    /// Removes the items before `id`, and passes their values to `removed`.
    pub(super) fn remove_before(&mut self, id: EntryId, mut removed: impl FnMut(V)) {
        while let Some(chunk) = self.chunks.front_mut()
            && chunk.first().is_some_and(|(first, _)| *first < id)
        {
            let count = chunk.partition_point(|(other, _)| *other < id);
            chunk.drain(..count).for_each(|(_, value)| removed(value));
            self.len -= count;
            self.release_spare(0);
        }
    }

    /// Moves the chunk that holds `from` out of sparsely used memory pages, and visits its values. Returns the first ID
    /// of the next chunk.
    pub(super) fn defragment(
        &mut self,
        from: EntryId,
        relocator: &mut Relocator,
        mut visit: impl FnMut(&mut V, &mut Relocator),
    ) -> Option<EntryId> {
        if from == EntryId::MIN {
            relocator.deque(&mut self.chunks);
        }
        let (at, _) = self.after(from);
        let chunk = self.chunks.get_mut(at)?;
        relocator.vec(chunk);
        chunk.iter_mut().for_each(|(_, value)| visit(value, relocator));
        self.chunks.get(at + 1)?.first().map(|(id, _)| *id)
    }

    fn after(&self, id: EntryId) -> Position {
        self.partition_point(|other| other <= id)
    }

    /// The position that follows the last item that satisfies the predicate, in the chunk of that item.
    fn partition_point(&self, is_before: impl Fn(EntryId) -> bool) -> Position {
        if let Some(chunk) = self.chunks.back().filter(|chunk| chunk.last().is_some_and(|(id, _)| is_before(*id))) {
            return (self.chunks.len() - 1, chunk.len());
        }
        let at = self.chunks.partition_point(|chunk| chunk.first().is_some_and(|(id, _)| is_before(*id)));
        let at = at.saturating_sub(1);
        (at, self.chunks.get(at).map_or(0, |chunk| chunk.partition_point(|(id, _)| is_before(*id))))
    }

    fn between(&self, start: Position, end: Position) -> impl DoubleEndedIterator<Item = (EntryId, &V)> {
        let slices = (start.0..end.0 + 1).filter_map(move |at| {
            let chunk = self.chunks.get(at)?;
            chunk.get(if at == start.0 { start.1 } else { 0 }..if at == end.0 { end.1 } else { chunk.len() })
        });
        slices.flatten().map(|(id, value)| (*id, value))
    }

    fn insert_chunk(&mut self, at: usize, chunk: Chunk<V>) {
        self.chunk_bytes += bytes_of(&chunk);
        self.chunks.insert(at, chunk);
    }

    /// Shrinks a chunk that is less than half full, and removes an empty one.
    fn release_spare(&mut self, at: usize) {
        let Some(chunk) = self.chunks.get_mut(at).filter(|chunk| 2 * chunk.len() < chunk.capacity()) else { return };
        self.chunk_bytes -= bytes_of(chunk);
        if !chunk.is_empty() {
            shrink(chunk, chunk.len() + chunk.len() / 4);
            self.chunk_bytes += bytes_of(chunk);
            return;
        }
        self.chunks.remove(at);
        shrink_deque_if_sparse(&mut self.chunks);
    }
}

fn bytes_of<V>(chunk: &Chunk<V>) -> usize {
    heap_allocated(chunk.capacity() * size_of::<(EntryId, V)>())
}

#[cfg(debug_assertions)]
impl<V> IdMap<V> {
    pub(super) fn check(&self) -> Checked {
        let is_within_limits = |chunk: &Chunk<V>| (1..=CHUNK_ITEMS_MAX).contains(&chunk.len());
        require(self.chunks.iter().all(is_within_limits), "a chunk of IDs is within its limits")?;
        require(self.ids().is_sorted_by(|a, b| a < b), "the IDs of a map ascend")?;
        recount("a map's IDs", self.len, self.ids().count())?;
        recount("the bytes of a map of IDs", self.chunk_bytes, self.chunks.iter().map(bytes_of).sum())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::keyspace::Rng;

    #[test]
    fn an_id_map_equals_a_btree_map() {
        for seed in 0..12 {
            let mut rng = Rng::new(2 * seed);
            let mut map = IdMap::default();
            let mut model = BTreeMap::new();
            for step in 0..6_000 {
                let [id, other] = [(); 2].map(|()| EntryId { ms: rng.below(400) as u64, seq: rng.below(3) as u64 });
                match (rng.below(1_000), step / 1_000 % 3) {
                    (0, _) => {
                        let kept = model.split_off(&id);
                        let mut removed = Vec::new();
                        map.remove_before(id, |value| removed.push(value));
                        assert!(std::mem::replace(&mut model, kept).into_values().eq(removed));
                    }
                    (1..10, _) => map = map.clone(),
                    (10..800, 0) => {
                        let id = model.keys().next_back().and_then(|last: &EntryId| last.next()).unwrap_or(id);
                        assert_eq!(map.insert(id, step), model.insert(id, step));
                    }
                    (10..800, 1) => assert_eq!(map.insert(id, step), model.insert(id, step)),
                    (10..800, _) => {
                        let id = model.range(id..).next().map_or(id, |(id, _)| *id);
                        assert_eq!(map.remove(id), model.remove(&id));
                    }
                    _ => assert_eq!(map.remove(id), model.remove(&id)),
                }
                assert_eq!((map.len(), map.get(other)), (model.len(), model.get(&other)));
                assert_eq!(map.floor(other), model.range(..=other).next_back().map(|(id, value)| (*id, value)));
                assert_eq!(map.chunk_bytes, map.chunks.iter().map(bytes_of).sum::<usize>());
                if step % 20 == 0 {
                    map.check().unwrap();
                    let all = model.iter().map(|(id, value)| (*id, value));
                    assert_eq!((map.first(), map.last()), (all.clone().next(), all.clone().next_back()));
                    assert!(map.iter().eq(all.clone()));
                    assert!(map.range(id, other).rev().eq(all.filter(|(at, _)| (id..=other).contains(at)).rev()));
                }
            }
        }
    }
}
