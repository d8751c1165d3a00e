//! A sequence with fast access by rank: a B+-tree whose inner nodes count the items in each subtree.
//!
//! Sorted sets keep one in score order, where [`Sequence::partition_point`] turns a score into a rank. All operations
//! on one element take logarithmic time.

use std::vec::Drain;

use super::relocator::Relocator;
use super::size_class::shrink;
use crate::invariant::OrBug;
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount, require};

/// A node with more items splits. The limit plus one, which a node holds just before it splits, is a multiple of the
/// step by which its capacity grows.
const LEAF_ITEMS_MAX: usize = 63;
const CHILDREN_MAX: usize = 31;
/// Nodes grow and shrink in these steps. Doubling would waste a third of their memory, and splitting would waste half.
const LEAF_ITEMS_STEP: usize = 8;
const CHILDREN_STEP: usize = 4;
/// The memory accounted for an item that is a pointer: the pointer, plus a share of the nodes.
pub(super) const HANDLE_BYTES: usize = 8 + 2;
/// Into how many parts each round of a search divides a node.
const SEARCH_PARTS: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct Sequence<T> {
    root: Node<T>,
    len: usize,
}

#[derive(Clone, Debug)]
enum Node<T> {
    Leaf(Vec<T>),
    Inner(Vec<Child<T>>),
}

/// Where in the whole sequence an item is inserted. Sequences grow at their ends more often than in the middle, so a
/// split at an end leaves the node full.
#[derive(Debug, Clone, Copy)]
enum InsertPosition {
    AtStart,
    Within,
    AtEnd,
}

impl InsertPosition {
    /// The index at which to split a node with this many items or children.
    fn split_at(self, parts: usize) -> usize {
        match self {
            Self::AtStart => 1,
            Self::Within => parts / 2,
            Self::AtEnd => parts - 1,
        }
    }
}

#[derive(Clone, Debug)]
struct Child<T> {
    /// The number of items in this subtree.
    count: usize,
    node: Node<T>,
}

impl<T> Default for Sequence<T> {
    fn default() -> Self {
        Self { root: Node::Leaf(Vec::new()), len: 0 }
    }
}

impl<T> Sequence<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, rank: usize) -> Option<&T> {
        self.root.leaf(rank).and_then(|(items, offset)| items.get(offset))
    }

    pub(crate) fn last(&self) -> Option<&T> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(items) => return items.last(),
                Node::Inner(children) => node = &children.last()?.node,
            }
        }
    }

    /// Inserts an item before the one at `rank`, or at the end.
    pub(crate) fn insert(&mut self, rank: usize, item: T) {
        let rank = rank.min(self.len);
        let position = match rank {
            0 => InsertPosition::AtStart,
            _ if rank == self.len => InsertPosition::AtEnd,
            _ => InsertPosition::Within,
        };
        self.len += 1;
        if let Some(right) = self.root.insert(rank, item, position) {
            let left = std::mem::replace(&mut self.root, Node::Inner(Vec::new()));
            self.root = Node::Inner(vec![Child::of(left), Child::of(right)]);
        }
    }

    pub(crate) fn remove(&mut self, rank: usize) -> Option<T> {
        let mut item = None;
        self.remove_some(rank, 1, |mut items| item = items.next());
        item
    }

    /// Removes up to `count` items from `rank` on, all from one leaf, and passes them to `take`. Returns how many it
    /// removed.
    pub(crate) fn remove_some(&mut self, rank: usize, count: usize, take: impl FnOnce(Drain<'_, T>)) -> usize {
        let removed = self.root.remove_some(rank, count, take);
        self.len -= removed;
        while let Node::Inner(children) = &mut self.root
            && children.len() <= 1
        {
            self.root = children.pop().map_or(Node::Leaf(Vec::new()), |child| child.node);
        }
        removed
    }

    /// Replaces the item at `rank`.
    pub(super) fn replace(&mut self, rank: usize, item: T) {
        if let Some(held) = self.root.leaf_mut(rank, |_| {}).and_then(|(items, offset)| items.get_mut(offset)) {
            *held = item;
        }
    }

    /// Moves the leaf that holds `rank`, and the nodes above it, out of sparsely used memory pages. Returns the first
    /// rank of the next leaf, if there is one.
    pub(super) fn defragment(&mut self, rank: usize, relocator: &mut Relocator) -> Option<usize> {
        let (items, offset) = self.root.leaf_mut(rank, |children| relocator.vec(children))?;
        relocator.vec(items);
        Some(rank - offset + items.len()).filter(|next| (rank + 1..self.len).contains(next))
    }

    /// Drops up to `count` items of the first leaf. Returns how many it dropped.
    pub(crate) fn drop_some(&mut self, count: usize) -> usize {
        self.remove_some(0, count, |_| {})
    }

    /// The number of items that satisfy the predicate, which must all come first.
    pub(crate) fn partition_point(&self, pred: impl Fn(&T) -> bool) -> usize {
        let mut node = &self.root;
        let mut before = 0;
        loop {
            match node {
                Node::Leaf(items) => return before + search(items, pred),
                Node::Inner(children) => {
                    let after = search(children, |child| child.node.first().is_some_and(&pred));
                    let at = after.saturating_sub(1);
                    before += children.iter().take(at).map(|child| child.count).sum::<usize>();
                    let Some(child) = children.get(at) else { return before };
                    node = &child.node;
                }
            }
        }
    }

    /// Items from rank `start` up to, not including, `end`.
    pub(crate) fn range(&self, start: usize, end: usize) -> impl Iterator<Item = &T> {
        let mut at = start;
        let end = end.min(self.len);
        std::iter::from_fn(move || {
            let (leaf, offset) = (at < end).then(|| self.root.leaf(at))??;
            let part = leaf.iter().skip(offset).take(end - at);
            at += part.len();
            Some(part)
        })
        .flatten()
    }

    /// Like [`Sequence::range`], in reverse order.
    pub(crate) fn range_rev(&self, start: usize, end: usize) -> impl Iterator<Item = &T> {
        let mut end = end.min(self.len);
        std::iter::from_fn(move || {
            let (leaf, offset) = (start < end).then(|| self.root.leaf(end - 1))??;
            let first = offset.saturating_sub(end - 1 - start);
            let part = leaf.get(first..=offset)?;
            end -= part.len();
            Some(part.iter().rev())
        })
        .flatten()
    }
}

impl<T> Node<T> {
    fn count(&self) -> usize {
        match self {
            Self::Leaf(items) => items.len(),
            Self::Inner(children) => children.iter().map(|child| child.count).sum(),
        }
    }

    fn first(&self) -> Option<&T> {
        match self {
            Self::Leaf(items) => items.first(),
            Self::Inner(children) => children.first()?.node.first(),
        }
    }

    /// The leaf that holds a rank, and the offset within that leaf.
    fn leaf(&self, mut rank: usize) -> Option<(&[T], usize)> {
        let mut node = self;
        loop {
            match node {
                Self::Leaf(items) => return (rank < items.len()).then_some((items, rank)),
                Self::Inner(children) => {
                    let (at, inside) = find_child(children, rank);
                    rank = inside;
                    node = &children.get(at)?.node;
                }
            }
        }
    }

    /// Like [`Node::leaf`], but mutable. Calls `visit` for each inner node on the path.
    fn leaf_mut(&mut self, mut rank: usize, mut visit: impl FnMut(&mut Vec<Child<T>>)) -> Option<(&mut Vec<T>, usize)> {
        let mut node = self;
        loop {
            match node {
                Self::Leaf(items) => return (rank < items.len()).then_some((items, rank)),
                Self::Inner(children) => {
                    visit(children);
                    let (at, inside) = find_child(children, rank);
                    rank = inside;
                    node = &mut children.get_mut(at)?.node;
                }
            }
        }
    }

    /// Returns a right neighbour if the node had to split.
    fn insert(&mut self, rank: usize, item: T, position: InsertPosition) -> Option<Self> {
        match self {
            Self::Leaf(items) => {
                reserve(items, LEAF_ITEMS_STEP);
                items.insert(rank.min(items.len()), item);
                (items.len() > LEAF_ITEMS_MAX).then(|| {
                    let right = items.split_off(position.split_at(items.len()));
                    shrink(items, items.len().next_multiple_of(LEAF_ITEMS_STEP));
                    Self::Leaf(right)
                })
            }
            Self::Inner(children) => {
                // An item that goes between two children goes to the end of the left one.
                let (at, inside) = find_child_to_insert(children, rank);
                let child = children.get_mut(at)?;
                let split = child.node.insert(inside, item, position);
                child.count += 1;
                if let Some(right) = split {
                    let right = Child::of(right);
                    child.count -= right.count;
                    reserve(children, CHILDREN_STEP);
                    children.insert(at + 1, right);
                }
                (children.len() > CHILDREN_MAX).then(|| {
                    let right = children.split_off(position.split_at(children.len()));
                    shrink(children, children.len().next_multiple_of(CHILDREN_STEP));
                    Self::Inner(right)
                })
            }
        }
    }

    fn remove_some(&mut self, rank: usize, count: usize, take: impl FnOnce(Drain<'_, T>)) -> usize {
        match self {
            Self::Leaf(items) => {
                let range = rank.min(items.len())..rank.saturating_add(count).min(items.len());
                take(items.drain(range.clone()));
                release_spare(items, LEAF_ITEMS_STEP);
                range.len()
            }
            Self::Inner(children) => {
                let (at, inside) = find_child(children, rank);
                let Some(child) = children.get_mut(at) else { return 0 };
                let removed = child.node.remove_some(inside, count, take);
                child.count -= removed;
                if child.count == 0 {
                    // A search compares the first item of each child, so no child may be empty.
                    children.remove(at);
                } else if child.node.is_sparse() {
                    join_neighbours(children, at.saturating_sub(1));
                }
                release_spare(children, CHILDREN_STEP);
                removed
            }
        }
    }

    /// Whether the node is small enough to try merging it with a neighbour.
    fn is_sparse(&self) -> bool {
        match self {
            Self::Leaf(items) => items.len() < LEAF_ITEMS_MAX / 4,
            Self::Inner(children) => children.len() < CHILDREN_MAX / 4,
        }
    }
}

impl<T> Child<T> {
    fn of(node: Node<T>) -> Self {
        Self { count: node.count(), node }
    }
}

/// Reserves room for one more item or child, growing the capacity to the next multiple of `step` if needed.
fn reserve<T>(parts: &mut Vec<T>, step: usize) {
    if parts.len() == parts.capacity() {
        parts.reserve_exact(step - parts.len() % step);
    }
}

/// Frees spare capacity beyond a step and a half. The half keeps a node from moving whenever it gains and loses a part.
fn release_spare<T>(parts: &mut Vec<T>, step: usize) {
    if parts.capacity() - parts.len() > step + step / 2 {
        shrink(parts, parts.len().next_multiple_of(step));
    }
}

/// The index of the child that holds a rank, and the rank within that child.
fn find_child<T>(children: &[Child<T>], mut rank: usize) -> (usize, usize) {
    for (at, child) in children.iter().enumerate() {
        if rank < child.count {
            return (at, rank);
        }
        rank -= child.count;
    }
    (children.len(), rank)
}

fn find_child_to_insert<T>(children: &[Child<T>], mut rank: usize) -> (usize, usize) {
    for (at, child) in children.iter().enumerate() {
        if rank <= child.count {
            return (at, rank);
        }
        rank -= child.count;
    }
    (children.len().saturating_sub(1), rank)
}

/// Merges the child at `at` with the next one, and splits them evenly again if they do not fit in one node.
fn join_neighbours<T>(children: &mut Vec<Child<T>>, at: usize) {
    if at + 1 >= children.len() {
        return;
    }
    let right = children.remove(at + 1);
    let Some(left) = children.get_mut(at) else { return };
    let rest = match (&mut left.node, right.node) {
        (Node::Leaf(items), Node::Leaf(more)) => join(items, more, LEAF_ITEMS_MAX, LEAF_ITEMS_STEP).map(Node::Leaf),
        (Node::Inner(inner), Node::Inner(more)) => join(inner, more, CHILDREN_MAX, CHILDREN_STEP).map(Node::Inner),
        // All leaves are equally deep, so neighbours are of one kind.
        (_, other) => Some(other),
    };
    left.count = left.node.count();
    if let Some(rest) = rest {
        children.insert(at + 1, Child::of(rest));
    }
}

/// Appends `more` to the items or children of a node. Takes out the second half if they would nearly fill it.
fn join<T>(parts: &mut Vec<T>, more: Vec<T>, len_max: usize, step: usize) -> Option<Vec<T>> {
    let len = parts.len() + more.len();
    parts.reserve_exact(len.next_multiple_of(step) - parts.len());
    parts.extend(more);
    let rest = (len > len_max * 3 / 4).then(|| parts.split_off(len / 2));
    release_spare(parts, step);
    rest
}

/// Like [`slice::partition_point`]. Each probe may miss the cache, and a binary search pays for its misses one after
/// another. Here the probes of a round are independent, so their misses overlap.
fn search<T>(parts: &[T], pred: impl Fn(&T) -> bool) -> usize {
    let mut before = 0;
    let mut remaining = parts;
    while !remaining.is_empty() {
        let step = remaining.len() / SEARCH_PARTS + 1;
        let probes = remaining.iter().skip(step - 1).step_by(step);
        let passed = step * probes.map(|part| usize::from(pred(part))).sum::<usize>();
        before += passed;
        remaining = remaining.get(passed..remaining.len().min(passed + step - 1)).or_bug();
    }
    before
}

#[cfg(debug_assertions)]
impl<T> Sequence<T> {
    pub(super) fn check(&self) -> Checked {
        recount("a tree's items", self.len, self.root.count())?;
        self.root.check()
    }
}

#[cfg(debug_assertions)]
impl<T> Node<T> {
    fn check(&self) -> Checked {
        let (len, capacity, len_max, step) = match self {
            Self::Leaf(items) => (items.len(), items.capacity(), LEAF_ITEMS_MAX, LEAF_ITEMS_STEP),
            Self::Inner(children) => (children.len(), children.capacity(), CHILDREN_MAX, CHILDREN_STEP),
        };
        require(len <= len_max, "a tree's node is within its limit")?;
        require(capacity - len <= step + step / 2, "a tree's node has little spare capacity")?;
        let Self::Inner(children) = self else { return Ok(()) };
        children.iter().try_for_each(|Child { count, node }| {
            require(*count > 0, "no subtree is empty")?;
            require(node.height() + 1 == self.height(), "all leaves are equally deep")?;
            recount("a subtree's items", *count, node.count())?;
            node.check()
        })
    }

    fn height(&self) -> usize {
        match self {
            Self::Leaf(_) => 0,
            Self::Inner(children) => 1 + children.first().map_or(0, |child| child.node.height()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::Rng;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(prop::sample::Index),
        Push,
        Remove(prop::sample::Index),
        Range(prop::sample::Index, prop::sample::Index),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => any::<prop::sample::Index>().prop_map(Step::Insert),
            3 => Just(Step::Push),
            5 => any::<prop::sample::Index>().prop_map(Step::Remove),
            1 => any::<(prop::sample::Index, prop::sample::Index)>().prop_map(|(a, b)| Step::Range(a, b)),
        ]
    }

    #[test]
    fn a_search_is_right_after_the_only_item_of_a_subtree_is_removed() {
        let mut sequence = Sequence::default();
        for item in (1..5_000usize).rev() {
            sequence.insert(0, item);
            // A split at the start leaves a single item in the first subtree.
            let mut shorter = sequence.clone();
            shorter.remove(0);
            assert_eq!(shorter.partition_point(|_| true), shorter.len(), "{item}");
        }
    }

    fn allocated_bytes<T>(node: &Node<T>) -> usize {
        match node {
            Node::Leaf(items) => items.capacity() * size_of::<T>(),
            Node::Inner(children) => {
                let below: usize = children.iter().map(|child| allocated_bytes(&child.node)).sum();
                children.capacity() * size_of::<Child<T>>() + below
            }
        }
    }

    #[test]
    fn a_thinned_sequence_takes_little_more_than_is_counted() {
        let mut sequence = Sequence::default();
        let mut rng = Rng::new(1);
        (0..50_000usize).for_each(|item| sequence.insert(item, item));
        for len in [35_000, 25_000, 12_500, 3_000, 300, 3] {
            while sequence.len() > len {
                sequence.remove(rng.below(sequence.len()));
            }
            sequence.check().unwrap();
            let bytes = allocated_bytes(&sequence.root);
            assert!(bytes <= len * (HANDLE_BYTES + 4) + 128, "{bytes} bytes for {len}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn sequence_equals_a_vector(start in 0usize..5000, steps in prop::collection::vec(step(), 0..2500)) {
            let mut sequence = Sequence::default();
            let mut model: Vec<usize> = (0..start).collect();
            model.iter().for_each(|&n| sequence.insert(n, n));
            for (number, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Insert(at) => {
                        let at = at.index(model.len() + 1);
                        sequence.insert(at, number);
                        model.insert(at, number);
                    }
                    Step::Push => {
                        sequence.insert(model.len(), number);
                        model.push(number);
                    }
                    Step::Remove(at) => {
                        let expected = (!model.is_empty()).then(|| model.remove(at.index(model.len())));
                        prop_assert_eq!(sequence.remove(at.index(model.len() + 1)), expected);
                    }
                    Step::Range(a, b) => {
                        let a = a.index(model.len() + 1);
                        let b = b.index(model.len() + 1);
                        let expected = model.get(a..b).unwrap_or_default();
                        prop_assert!(sequence.range(a, b).eq(expected.iter()));
                        prop_assert!(sequence.range_rev(a, b).eq(expected.iter().rev()));
                    }
                }
                prop_assert_eq!(sequence.len(), model.len());
                prop_assert_eq!(sequence.check(), Ok(()));
            }
            prop_assert!(sequence.range(0, usize::MAX).eq(model.iter()));
            for (rank, item) in model.iter().enumerate() {
                prop_assert_eq!(sequence.range(rank, rank + 1).next(), Some(item));
            }
            while !model.is_empty() {
                prop_assert_eq!(sequence.remove(model.len() / 2), Some(model.remove(model.len() / 2)));
            }
            prop_assert!(matches!(sequence.root, Node::Leaf(ref items) if items.is_empty()));
        }

        #[test]
        fn partition_point_is_that_of_a_vector(
            mut items in prop::collection::vec(0u32..5000, 0..3000),
            bounds in prop::collection::vec(0u32..5100, 20),
        ) {
            items.sort_unstable();
            let mut sequence = Sequence::default();
            items.iter().enumerate().for_each(|(rank, &item)| sequence.insert(rank, item));
            for bound in bounds {
                prop_assert_eq!(sequence.partition_point(|&n| n < bound), items.partition_point(|&n| n < bound));
            }
        }
    }
}
