//! A list of several blocks. The blocks form groups that track their element count.
//!
//! Finding a position visits each group and each block of one group: a few hundred steps for a million short elements.

use std::collections::VecDeque;

use super::block::Block;
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount, require};
use crate::keyspace::packed::PackedRef;
use crate::keyspace::prefetch::prefetch;
use crate::keyspace::relocator::Relocator;
use crate::keyspace::size_class::{heap_allocated, shrink_deque_if_sparse, shrink_if_sparse};
use crate::keyspace::value::Item;

/// This many blocks fill a group's deque exactly.
const GROUP_BLOCKS_MAX: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// No group is empty, and neither is any block.
    groups: Vec<Group>,
    len: usize,
    heap_bytes: usize,
}

#[derive(Clone, Debug, Default)]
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

impl Clone for Groups {
    /// The copy has no spare capacity, so its memory is counted again.
    fn clone(&self) -> Self {
        let groups = self.groups.clone();
        Self { heap_bytes: groups.iter().map(Group::total_bytes).sum(), groups, ..*self }
    }
}

impl Groups {
    /// A list of one block, which must not be empty.
    pub(super) fn of(block: Block) -> Self {
        let len = block.len();
        let group = Group { len, blocks: VecDeque::from([block]) };
        Self { heap_bytes: group.total_bytes(), groups: vec![group], len }
    }

    /// If at most one block is left and it is far from full, takes it out. The list must not be used afterwards.
    pub(super) fn take_if_short(&mut self) -> Option<Block> {
        match self.groups.as_mut_slice() {
            [] => Some(Block::default()),
            [Group { blocks, .. }] if blocks.len() == 1 => blocks.pop_front_if(|block| block.is_half_empty()),
            _ => None,
        }
    }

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

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    /// Inserts an element before the one at `index`, or at the end.
    pub(super) fn insert(&mut self, index: usize, value: Item<'_>) {
        if index == self.len
            && let Some(group) = self.groups.last_mut()
            && group.blocks.back_mut().is_some_and(|block| block.push_in_place(value))
        {
            group.len += 1;
            self.len += 1;
            return;
        }
        let position = self.make_room(self.position(index).unwrap_or_else(|| self.end()), value);
        self.change(position, |block| block.splice(position.index..position.index, Some(value)));
    }

    pub(super) fn replace(&mut self, index: usize, value: Item<'_>) {
        let Some(position) = self.position(index) else { return };
        self.change(position, |block| block.splice(position.index..position.index + 1, Some(value)));
        self.split_large(position);
    }

    /// Removes `count` elements starting at `index`.
    pub(super) fn remove(&mut self, index: usize, mut count: usize) {
        while count > 0
            && let Some(position) = self.position(index)
        {
            count -= self.remove_in_block(position, count);
        }
    }

    /// The index of an element within its block, and the blocks from that one on.
    pub(super) fn blocks_from(&self, index: usize) -> Option<(usize, impl Iterator<Item = PackedRef<'_, 1>>)> {
        let ElementIndex { group, block, index } = self.position(index)?;
        let (first, later) = self.groups.get(group..)?.split_first()?;
        Some((index, first.blocks.range(block..).chain(later.iter().flat_map(|group| &group.blocks)).map(Block::view)))
    }

    /// Like [`Groups::blocks_from`], towards the start of the list.
    pub(super) fn blocks_back_from(&self, index: usize) -> Option<(usize, impl Iterator<Item = PackedRef<'_, 1>>)> {
        let ElementIndex { group, block, index } = self.position(index)?;
        let (last, earlier) = self.groups.get(..=group)?.split_last()?;
        let blocks = earlier.iter().flat_map(|group| &group.blocks).chain(last.blocks.range(..=block));
        Some((index, blocks.rev().map(Block::view)))
    }

    /// Defragments one group. Returns whether another one follows.
    pub(super) fn defragment(&mut self, group: usize, relocator: &mut Relocator) -> bool {
        relocator.vec(&mut self.groups);
        if let Some(Group { blocks, .. }) = self.groups.get_mut(group) {
            relocator.deque(blocks);
            blocks.iter_mut().for_each(|block| block.defragment(relocator));
        }
        group + 1 < self.groups.len()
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
    fn end(&self) -> ElementIndex {
        let group = self.groups.len().saturating_sub(1);
        let blocks = self.groups.last().map_or(0, |group| group.blocks.len());
        let last = self.groups.last().and_then(|group| group.blocks.back());
        ElementIndex { group, block: blocks.saturating_sub(1), index: last.map_or(0, Block::len) }
    }

    /// Makes room for `value` at an insertion point. Returns that point, which may have moved.
    fn make_room(&mut self, position: ElementIndex, value: Item<'_>) -> ElementIndex {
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
            let Some(block) = self.block(left).filter(|block| block.is_oversized()) else { return };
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
        self.change(position, |block| block.splice(index..end, None));
        let Some(group) = self.groups.get_mut(at) else { return removed };
        let before = group.heap_bytes();
        // Merge a block that became short with a neighbour.
        let mut emptied = (group.blocks.get(block).is_some_and(|block| block.len() == 0)).then_some(block);
        for left in [block.checked_sub(1), Some(block)].into_iter().flatten() {
            if emptied.is_none() && group.join(left, &mut self.heap_bytes) {
                emptied = Some(left + 1);
            }
        }
        let Some(block) = emptied.and_then(|emptied| group.blocks.remove(emptied)) else { return removed };
        shrink_deque_if_sparse(&mut group.blocks);
        self.heap_bytes = self.heap_bytes + group.heap_bytes() - before - block.heap_bytes();
        if group.blocks.is_empty() {
            self.remove_group(at);
        } else {
            self.join_groups(at);
            at.checked_sub(1).into_iter().for_each(|left| self.join_groups(left));
        }
        removed
    }

    /// Merges the next group into group `left`, if together they are at most half full.
    fn join_groups(&mut self, left: usize) {
        let Some([group, next]) = self.groups.get_mut(left..left + 2) else { return };
        if group.blocks.len() + next.blocks.len() <= GROUP_BLOCKS_MAX / 2 {
            let before = group.heap_bytes();
            group.len += next.len;
            group.blocks.append(&mut next.blocks);
            self.heap_bytes = self.heap_bytes + group.heap_bytes() - before;
            self.remove_group(left + 1);
        }
    }

    /// Removes a group that has no blocks.
    fn remove_group(&mut self, at: usize) {
        self.heap_bytes -= self.groups.remove(at).heap_bytes();
        shrink_if_sparse(&mut self.groups);
    }

    /// Modifies a block and updates the counters.
    fn change(&mut self, position: ElementIndex, change: impl FnOnce(&mut Block)) {
        let Some(group) = self.groups.get_mut(position.group) else { return };
        let Some(block) = group.blocks.get_mut(position.block) else { return };
        let heap_bytes = block.heap_bytes();
        let len = block.len();
        change(block);
        self.heap_bytes = self.heap_bytes + block.heap_bytes() - heap_bytes;
        self.len = self.len + block.len() - len;
        group.len = group.len + block.len() - len;
    }
}

impl Group {
    /// The group's memory use, excluding the contents of its blocks.
    fn heap_bytes(&self) -> usize {
        size_of::<Self>() + heap_allocated(self.blocks.capacity() * size_of::<Block>())
    }

    /// The group's memory use, including the contents of its blocks.
    fn total_bytes(&self) -> usize {
        self.heap_bytes() + self.blocks.iter().map(Block::heap_bytes).sum::<usize>()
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

#[cfg(debug_assertions)]
impl Groups {
    pub(super) fn check(&self) -> Checked {
        for Group { len, blocks } in &self.groups {
            blocks.iter().try_for_each(Block::check)?;
            require((1..=GROUP_BLOCKS_MAX).contains(&blocks.len()), "a list's group is within its limits")?;
            require(blocks.iter().all(|block| block.len() > 0), "no block of a list is empty")?;
            recount("a group's elements", *len, blocks.iter().map(Block::len).sum())?;
        }
        recount("a list's elements", self.len, self.groups.iter().map(|group| group.len).sum())?;
        recount("a list's bytes", self.heap_bytes, self.groups.iter().map(Group::total_bytes).sum())
    }
}
