//! Lists. Elements are packed into blocks (`block`), and blocks into groups that track their element count.
//!
//! Finding a position visits each group and each block of one group: a few hundred steps for a million short elements.

mod block;
mod rdb;

use std::collections::VecDeque;

use self::block::Block;
use super::digest::{digest_of, sum};
use super::parts::{ITEM_BYTES, RANGE_BYTES, ranges};
use super::{DataType, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, ValueScan};
use crate::keyspace::Seed;
use crate::keyspace::prefetch::prefetch;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::record::Change;

/// This many blocks fill a group's deque exactly.
const GROUP_BLOCKS_MAX: usize = 128;
/// The overhead assumed per element when lists are classified by size for clients.
const ELEMENT_OVERHEAD_BYTES: usize = 24;
/// OBJECT ENCODING reports lists up to this size as `listpack`.
const LISTPACK_BYTES_MAX: usize = 8 << 10;

#[derive(Debug, Default)]
pub(crate) struct List {
    /// No group is empty, and neither is any block.
    groups: Vec<Group>,
    len: usize,
    /// The total length of the elements.
    bytes: usize,
    heap_bytes: usize,
}

#[derive(Debug, Default)]
struct Group {
    len: usize,
    blocks: VecDeque<Block>,
}

/// The position of an existing element, or an insertion point.
#[derive(Clone, Copy, Debug)]
struct ElementIndex {
    group: usize,
    block: usize,
    index: usize,
}

impl List {
    /// Prefetches the next step on the path to the first block. Returns whether another step follows.
    pub(super) fn prefetch(&self, step: u8) -> bool {
        let first = || self.groups.first()?.blocks.front();
        match step {
            0 => prefetch(self.groups.as_ptr()),
            1 => first().into_iter().for_each(|block| prefetch(block)),
            _ => first().into_iter().for_each(Block::prefetch),
        }
        step < 2
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The estimated size, which depends only on the elements.
    pub(crate) fn estimated_bytes(&self) -> usize {
        self.bytes + self.len * ELEMENT_OVERHEAD_BYTES
    }

    pub(crate) fn get(&self, index: usize) -> Option<&[u8]> {
        let position = self.position(index)?;
        self.block(position)?.get(position.index)
    }

    /// Inserts an element before the one at `index`, or at the end.
    pub(crate) fn insert(&mut self, index: usize, value: &[u8]) {
        let position = match self.position(index) {
            Some(position) => position,
            None => self.end(),
        };
        self.len += 1;
        self.bytes += value.len();
        let position = self.make_room(position, value);
        self.change(position, |block| block.insert(position.index, value));
    }

    pub(crate) fn replace(&mut self, index: usize, value: &[u8]) -> bool {
        let Some(position) = self.position(index) else { return false };
        let Some(before) = self.get(index).map(<[u8]>::len) else { return false };
        self.bytes = self.bytes + value.len() - before;
        self.change(position, |block| block.replace(position.index, value));
        self.split_large(position);
        true
    }

    /// Removes `count` elements starting at `index`. Returns false, and removes nothing, if they are not all there.
    pub(crate) fn remove(&mut self, index: usize, count: usize) -> bool {
        let in_range = index.checked_add(count).is_some_and(|end| end <= self.len);
        let mut missing = if in_range { count } else { 0 };
        while missing > 0
            && let Some(position) = self.position(index)
        {
            missing -= self.remove_in_block(position, missing);
        }
        in_range
    }

    /// Elements from `start` up to, not including, `end`.
    pub(crate) fn range(&self, start: usize, end: usize) -> impl Iterator<Item = &[u8]> {
        let count = end.min(self.len).saturating_sub(start);
        let found = self.position(start).into_iter().flat_map(move |ElementIndex { group, block, index }| {
            let groups = self.groups.get(group..).unwrap_or_default().iter();
            groups.flat_map(|group| &group.blocks).skip(block).flat_map(Block::iter).skip(index)
        });
        found.take(count)
    }

    /// Like [`List::range`], in reverse order.
    pub(crate) fn range_rev(&self, start: usize, end: usize) -> impl Iterator<Item = &[u8]> {
        let end = end.min(self.len);
        let last = end.checked_sub(1).and_then(|last| self.position(last));
        let found = last.into_iter().flat_map(move |ElementIndex { group, block, index }| {
            let groups = self.groups.get(..=group).unwrap_or_default();
            let (blocks, elements) = groups
                .last()
                .map_or((0, 0), |group| (group.blocks.len(), group.blocks.get(block).map_or(0, Block::len)));
            let blocks_behind = blocks.saturating_sub(block + 1);
            let blocks = groups.iter().rev().flat_map(|group| group.blocks.iter().rev()).skip(blocks_behind);
            blocks.flat_map(Block::iter_rev).skip(elements.saturating_sub(index + 1))
        });
        found.take(end.saturating_sub(start))
    }

    /// Finds the position of an element, searching from the nearer end.
    fn position(&self, index: usize) -> Option<ElementIndex> {
        if index >= self.len {
            return None;
        }
        let (group, in_group) = if index < self.len / 2 {
            find(self.groups.iter().map(|group| group.len), index)?
        } else {
            let (group, behind) = find(self.groups.iter().rev().map(|group| group.len), self.len - 1 - index)?;
            let group = self.groups.len() - 1 - group;
            (group, self.groups.get(group)?.len - 1 - behind)
        };
        let Group { len, blocks } = self.groups.get(group)?;
        let (block, index) = if in_group < len / 2 {
            find(blocks.iter().map(Block::len), in_group)?
        } else {
            let (block, behind) = find(blocks.iter().rev().map(Block::len), len - 1 - in_group)?;
            let block = blocks.len() - 1 - block;
            (block, blocks.get(block)?.len() - 1 - behind)
        };
        Some(ElementIndex { group, block, index })
    }

    /// The insertion point at the end of the list.
    fn end(&mut self) -> ElementIndex {
        if self.groups.is_empty() {
            // Most lists are short.
            let group = Group { len: 0, blocks: VecDeque::with_capacity(1) };
            self.heap_bytes += group.heap_bytes();
            self.groups.reserve_exact(1);
            self.groups.push(group);
        }
        let group = self.groups.len() - 1;
        let blocks = self.groups.last().map_or(0, |group| group.blocks.len());
        let last = self.groups.last().and_then(|group| group.blocks.back());
        ElementIndex { group, block: blocks.saturating_sub(1), index: last.map_or(0, Block::len) }
    }

    /// Makes room for `value` at an insertion point. Returns that point, which may have moved.
    fn make_room(&mut self, position: ElementIndex, value: &[u8]) -> ElementIndex {
        let ElementIndex { group, block, index } = position;
        let Some(blocks) = self.groups.get_mut(group).map(|group| &mut group.blocks) else { return position };
        let Some(present) = blocks.get_mut(block) else { return self.insert_block(position, Block::default()) };
        if present.has_room_for(value) {
            return position;
        }
        let len = present.len();
        if index == 0 {
            // The end of the previous block is the same position in the list.
            if let Some(before) = block.checked_sub(1)
                && let Some(other) = blocks.get(before).filter(|other| other.has_room_for(value))
            {
                return ElementIndex { group, block: before, index: other.len() };
            }
            return self.insert_block(position, Block::default());
        }
        let behind = ElementIndex { group, block: block + 1, index: 0 };
        if index == len {
            return self.insert_block(behind, Block::default());
        }
        let Some((left, right)) = self.split(position, index) else { return position };
        if self.block(left).is_some_and(|block| block.has_room_for(value)) {
            return ElementIndex { index, ..left };
        }
        self.insert_block(right, Block::default())
    }

    fn block(&self, position: ElementIndex) -> Option<&Block> {
        self.groups.get(position.group)?.blocks.get(position.block)
    }

    /// Splits a block before its element `at`. Returns the positions at which the two halves start.
    fn split(&mut self, position: ElementIndex, at: usize) -> Option<(ElementIndex, ElementIndex)> {
        let ElementIndex { group, block, .. } = position;
        let owner = self.groups.get_mut(group)?;
        let present = owner.blocks.get_mut(block)?;
        let before = present.heap_bytes();
        let right = present.split_off(at);
        self.heap_bytes = self.heap_bytes + present.heap_bytes() - before;
        owner.len -= right.len();
        let right = self.insert_block(ElementIndex { group, block: block + 1, index: 0 }, right);
        // Both halves may be in another group now.
        let left = match right.block.checked_sub(1) {
            Some(block) => ElementIndex { group: right.group, block, index: 0 },
            None => ElementIndex { group, block, index: 0 },
        };
        Some((left, right))
    }

    /// Inserts a block before the one at `position`, and returns the new block's position.
    fn insert_block(&mut self, position: ElementIndex, new: Block) -> ElementIndex {
        let ElementIndex { group: mut at, mut block, .. } = position;
        let Some(group) = self.groups.get_mut(at) else { return position };
        if group.blocks.len() >= GROUP_BLOCKS_MAX {
            // Lists grow at their ends more often than in the middle, so a split at an end leaves the group full.
            let kept = match block {
                0 => 0,
                _ if block == group.blocks.len() => block,
                _ => group.blocks.len() / 2,
            };
            let before = group.heap_bytes();
            let right = group.split_off(kept);
            // If either group is empty now, it is about to get the new block.
            self.heap_bytes = self.heap_bytes + group.heap_bytes() + right.heap_bytes() - before;
            self.groups.insert(at + 1, right);
            if block > kept || kept == block && block > 0 {
                (at, block) = (at + 1, block - kept);
            }
        }
        let Some(group) = self.groups.get_mut(at) else { return position };
        let before = group.heap_bytes();
        group.len += new.len();
        self.heap_bytes += new.heap_bytes();
        group.blocks.insert(block, new);
        self.heap_bytes = self.heap_bytes + group.heap_bytes() - before;
        ElementIndex { group: at, block, index: 0 }
    }

    /// Gives an element that became long its own block, so that other elements are not copied along with it.
    fn split_large(&mut self, position: ElementIndex) {
        let mut left = position;
        for at in [position.index + 1, position.index] {
            let Some(block) = self.block(left).filter(|block| !block.has_room_for(&[])) else { return };
            if (1..block.len()).contains(&at)
                && let Some((rest, _)) = self.split(left, at)
            {
                left = rest;
            }
        }
    }

    /// Removes up to `count` elements from one block, starting at `position`. Returns how many it removed.
    fn remove_in_block(&mut self, position: ElementIndex, count: usize) -> usize {
        let ElementIndex { group: at, block, index } = position;
        let Some(present) = self.block(position) else { return count };
        let end = present.len().min(index.saturating_add(count));
        let removed = end - index;
        let bytes: usize = present.iter().skip(index).take(removed).map(<[u8]>::len).sum();
        self.len -= removed;
        self.bytes -= bytes;
        self.change(position, |block| block.remove(index..end));
        let Some(group) = self.groups.get_mut(at) else { return removed };
        let before = group.heap_bytes();
        // Merge a block that became short with a neighbour.
        let mut emptied = (group.blocks.get(block).is_some_and(|block| block.len() == 0)).then_some(block);
        for left in [block.checked_sub(1), Some(block)].into_iter().flatten() {
            if emptied.is_none() && group.join(left, &mut self.heap_bytes) {
                emptied = Some(left + 1);
            }
        }
        if let Some(block) = emptied.and_then(|emptied| group.blocks.remove(emptied)) {
            self.heap_bytes -= block.heap_bytes();
        }
        self.heap_bytes = self.heap_bytes + group.heap_bytes() - before;
        if group.blocks.is_empty() {
            self.heap_bytes -= group.heap_bytes();
            self.groups.remove(at);
        }
        removed
    }

    /// Modifies a block and updates the counters, except for `bytes` and the list's `len`.
    fn change(&mut self, position: ElementIndex, change: impl FnOnce(&mut Block)) {
        let Some(group) = self.groups.get_mut(position.group) else { return };
        let Some(block) = group.blocks.get_mut(position.block) else { return };
        let (heap_bytes, len) = (block.heap_bytes(), block.len());
        change(block);
        self.heap_bytes = self.heap_bytes + block.heap_bytes() - heap_bytes;
        group.len = group.len + block.len() - len;
    }
}

impl Stored for List {
    fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    fn element_count(&self) -> usize {
        self.len()
    }

    /// A list is quick to drop, since each block holds many elements.
    fn drop_some(&mut self, _count: usize) -> usize {
        0
    }

    /// Defragments one group per call. `from.part` is the group's index.
    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        relocator.vec(&mut self.groups);
        let group = self.groups.get_mut(from.part)?;
        relocator.deque(&mut group.blocks);
        group.blocks.iter_mut().for_each(|block| block.defragment(relocator));
        (from.part + 1 < self.groups.len()).then(|| DefragCursor::start_of(from.part + 1))
    }
}

impl<'a> DataType<'a> for &'a List {
    const KIND: Kind = Kind::List;
    const NAME: &'static str = "list";
    const VALKEY_NUMBER: u32 = 1;

    fn length(self) -> usize {
        self.len()
    }

    fn encoding(self) -> &'static str {
        if self.estimated_bytes() <= LISTPACK_BYTES_MAX { "listpack" } else { "quicklist" }
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        (0..).zip(self.range(0, usize::MAX)).for_each(|(index, value)| visit(Change::ListInsert { index, value }));
    }

    fn invert(self, _: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        match change {
            Change::ListInsert { index, .. } => emit(Change::ListRemove { index, count: 1 }),
            Change::ListReplace { index, .. } => {
                emit(Change::ListReplace { index, value: self.get(index as usize).unwrap_or_default() });
            }
            Change::ListRemove { index, count } => {
                let removed = self.range(index as usize, (index + count) as usize);
                (index..).zip(removed).for_each(|(index, value)| emit(Change::ListInsert { index, value }));
            }
            _ => return None,
        }
        Some(())
    }

    fn scan_value(self, from: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        let start = usize::try_from(from.index).unwrap_or(usize::MAX);
        let elements = (from.index..).zip(self.range(start, usize::MAX));
        let changes = elements.map(|(index, value)| (index, Change::ListInsert { index, value }));
        scan.add_elements(from.index == 0, changes).map(|index| ScanPosition { index, ..ScanPosition::default() })
    }

    fn digest(self) -> u64 {
        let elements = self.range(0, usize::MAX).zip(0u64..);
        sum(elements.map(|(element, index)| digest_of(5, &[&index.to_le_bytes(), element])))
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        self.range(0, usize::MAX).for_each(|element| sum.mix(element));
    }

    fn parts(self, _: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        ranges(from, self.len(), move |end| range_len(self, end))
    }

    fn digest_part(self, _: Seed, part: Part<'_>) -> Option<PartDigest> {
        let Part::Range { start, end } = part else { return None };
        Some(self.range(start, end).fold(PartDigest::default(), PartDigest::with))
    }
}

/// How many list elements before `end` fit into one `Part::Range`, the unit in which two copies compare a list.
fn range_len(list: &List, end: usize) -> usize {
    let mut bytes = 0;
    let fitting = list.range_rev(0, end).take_while(|element| {
        bytes += element.len() + ITEM_BYTES;
        bytes <= RANGE_BYTES
    });
    fitting.count().max(1)
}

impl Group {
    /// The group's memory use, excluding the contents of its blocks.
    fn heap_bytes(&self) -> usize {
        size_of::<Self>() + self.blocks.capacity() * size_of::<Block>()
    }

    /// Keeps the first blocks, and returns a group of the others.
    fn split_off(&mut self, kept: usize) -> Self {
        let blocks = self.blocks.split_off(kept);
        let len = blocks.iter().map(Block::len).sum();
        self.len -= len;
        Self { len, blocks }
    }

    /// Merges the next block into block `left`, if both are short. The next block is then empty.
    fn join(&mut self, left: usize, heap_bytes: &mut usize) -> bool {
        if left + 1 >= self.blocks.len() {
            return false;
        }
        let mut pair = self.blocks.range_mut(left..left + 2);
        let (Some(left), Some(right)) = (pair.next(), pair.next()) else { return false };
        let before = left.heap_bytes() + right.heap_bytes();
        let joined = left.absorb(right);
        *heap_bytes = *heap_bytes + left.heap_bytes() + right.heap_bytes() - before;
        joined
    }
}

/// Given the lengths of consecutive parts, returns the part that contains `index` and the offset within it.
fn find(lens: impl Iterator<Item = usize>, mut index: usize) -> Option<(usize, usize)> {
    for (at, len) in lens.enumerate() {
        if index < len {
            return Some((at, index));
        }
        index -= len;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::sample::Index;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(Index, Vec<u8>),
        Push(bool, Vec<u8>, usize),
        Replace(Index, Vec<u8>),
        Remove(Index, usize),
        Range(Index, Index),
    }

    fn element() -> impl Strategy<Value = Vec<u8>> {
        let filled = |len: std::ops::Range<usize>| (any::<u8>(), len).prop_map(|(byte, len)| vec![byte; len]);
        prop_oneof![6 => filled(0..40), 3 => filled(100..300), 1 => filled(1_900..2_300)]
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (any::<Index>(), element()).prop_map(|(at, value)| Step::Insert(at, value)),
            3 => (any::<bool>(), element(), 1usize..600).prop_map(|(end, value, count)| Step::Push(end, value, count)),
            2 => (any::<Index>(), element()).prop_map(|(at, value)| Step::Replace(at, value)),
            4 => (any::<Index>(), prop_oneof![4 => 1usize..4, 1 => 1usize..2_000]).prop_map(|(at, count)| Step::Remove(at, count)),
            2 => (any::<Index>(), any::<Index>()).prop_map(|(a, b)| Step::Range(a, b)),
        ]
    }

    fn check(list: &List) {
        let of_blocks = |group: &Group| group.blocks.iter().map(|block| block.heap_bytes()).sum::<usize>();
        assert_eq!(
            list.heap_bytes,
            list.groups.iter().map(|group| group.heap_bytes() + of_blocks(group)).sum::<usize>()
        );
        for group in &list.groups {
            assert_eq!(group.len, group.blocks.iter().map(Block::len).sum::<usize>());
            assert!(!group.blocks.is_empty() && group.blocks.len() <= GROUP_BLOCKS_MAX);
            assert!(group.blocks.iter().all(|block| block.len() == block.iter().count() && block.len() > 0));
        }
        assert_eq!(list.len, list.groups.iter().map(|group| group.len).sum::<usize>());
        assert_eq!(list.bytes, list.range(0, usize::MAX).map(<[u8]>::len).sum::<usize>());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn a_list_equals_a_vector(steps in prop::collection::vec(step(), 0..120), start in 0usize..40_000) {
            let mut list = List::default();
            let mut model: Vec<Vec<u8>> = (0..start).map(|n| n.to_string().into_bytes()).collect();
            model.iter().enumerate().for_each(|(at, value)| list.insert(at, value));
            for step in steps {
                match step {
                    Step::Insert(at, value) => {
                        let at = at.index(model.len() + 1);
                        list.insert(at, &value);
                        model.insert(at, value);
                    }
                    Step::Push(at_end, value, count) => for _ in 0..count {
                        let at = if at_end { model.len() } else { 0 };
                        list.insert(at, &value);
                        model.insert(at, value.clone());
                    },
                    Step::Replace(at, value) => {
                        let at = at.index(model.len() + 1);
                        prop_assert_eq!(list.replace(at, &value), at < model.len());
                        model.iter_mut().skip(at).take(1).for_each(|element| *element = value.clone());
                    }
                    Step::Remove(at, count) => {
                        let at = at.index(model.len() + 1);
                        let in_range = at + count <= model.len();
                        prop_assert_eq!(list.remove(at, count), in_range);
                        if in_range {
                            model.drain(at..at + count);
                        }
                    }
                    Step::Range(a, b) => {
                        let (a, b) = (a.index(model.len() + 1), b.index(model.len() + 1));
                        let expected = model.get(a..b).unwrap_or_default();
                        prop_assert!(list.range(a, b).eq(expected.iter()));
                        prop_assert!(list.range_rev(a, b).eq(expected.iter().rev()));
                        prop_assert_eq!(list.get(a), model.get(a).map(Vec::as_slice));
                    }
                }
                prop_assert_eq!(list.len(), model.len());
                check(&list);
            }
            prop_assert!(list.range(0, usize::MAX).eq(model.iter()));
            prop_assert!(list.remove(0, model.len()));
            check(&list);
            prop_assert!(list.groups.is_empty());
        }
    }

    #[test]
    fn an_element_has_little_overhead() {
        let mut list = List::default();
        (0..100_000).for_each(|n: usize| list.insert(n, format!("element-{n:08}").as_bytes()));
        assert!(list.heap_bytes() < 100_000 * 18, "{} bytes each", list.heap_bytes() as f64 / 1e5);
    }
}
