//! Lists. Elements are packed into blocks (`block`), and the blocks of a long list into groups (`groups`).

mod block;
mod groups;
mod rdb;

use std::iter::once;

use self::block::Block;
use self::groups::Groups;
use super::digest::{digest_of, sum};
use super::parts::{ITEM_BYTES, RANGE_BYTES, ranges};
use super::{DataType, Item, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, ValueScan};
#[cfg(debug_assertions)]
use crate::invariant::Checked;
use crate::keyspace::Seed;
use crate::keyspace::packed::PackedRef;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::record::Change;

/// OBJECT ENCODING reports lists up to this size as `listpack`. It is Valkey's default for `list-max-listpack-size`.
const LISTPACK_BYTES_MAX: usize = 8 << 10;

#[derive(Clone, Debug)]
pub(crate) enum List {
    Short(Block),
    Long(Box<Groups>),
}

/// A list, wherever it is stored. Its elements are items as [`Item::of`] makes them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ListRef<'a> {
    Packed(PackedRef<'a, 1>),
    Long(&'a Groups),
}

impl Default for List {
    fn default() -> Self {
        Self::Short(Block::default())
    }
}

impl<'a> ListRef<'a> {
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Packed(block) => block.len(),
            Self::Long(groups) => groups.len(),
        }
    }

    pub(crate) fn get(self, index: usize) -> Option<Item<'a>> {
        let (index, block) = match self {
            Self::Packed(block) => (index, block),
            Self::Long(groups) => {
                groups.blocks_from(index).and_then(|(index, mut blocks)| Some((index, blocks.next()?)))?
            }
        };
        block.get(index).map(|[element]| element)
    }

    /// Elements from `start` up to, not including, `end`.
    pub(crate) fn range(self, start: usize, end: usize) -> impl Iterator<Item = Item<'a>> {
        let (mut skipped, only, several) = match self {
            Self::Packed(block) => (start, Some(block), None),
            Self::Long(groups) => groups.blocks_from(start).map_or((0, None, None), |(at, all)| (at, None, Some(all))),
        };
        let blocks = only.into_iter().chain(several.into_iter().flatten());
        let elements = blocks.flat_map(move |block| block.iter_from(std::mem::take(&mut skipped)));
        elements.map(|[element]| element).take(end.saturating_sub(start))
    }

    /// Like [`ListRef::range`], in reverse order.
    pub(crate) fn range_rev(self, start: usize, end: usize) -> impl Iterator<Item = Item<'a>> {
        let mut missing = end.min(self.len()).saturating_sub(start);
        let last = end.min(self.len()).saturating_sub(1);
        let (last, only, several) = match self {
            Self::Packed(block) => (last, Some(block), None),
            Self::Long(groups) => {
                groups.blocks_back_from(last).map_or((0, None, None), |(at, all)| (at, None, Some(all)))
            }
        };
        let ends = once(last + 1).chain(std::iter::repeat(usize::MAX));
        let parts = only.into_iter().chain(several.into_iter().flatten()).zip(ends).map_while(move |(block, end)| {
            let end = end.min(block.len());
            let count = missing.min(end);
            missing -= count;
            (count > 0).then(|| block.range_rev(end - count, end))
        });
        parts.flatten().map(|[element]| element)
    }
}

impl List {
    /// Prefetches the next step on the path to the first block. Returns whether another step follows.
    pub(super) fn prefetch(&self, step: u8) -> bool {
        match (self, step.checked_sub(1)) {
            (Self::Short(block), _) => block.prefetch(),
            (Self::Long(groups), None) => crate::keyspace::prefetch(&**groups),
            (Self::Long(groups), Some(step)) => return groups.prefetch(step),
        }
        matches!(self, Self::Long(_))
    }

    pub(crate) fn view(&self) -> ListRef<'_> {
        match self {
            Self::Short(block) => ListRef::Packed(block.view()),
            Self::Long(groups) => ListRef::Long(groups),
        }
    }

    /// Inserts an element before the one at `index`, or at the end. Returns false if `index` is beyond the end.
    pub(crate) fn insert(&mut self, index: usize, value: &[u8]) -> bool {
        let value = Item::of(value);
        let in_range = index <= self.view().len();
        if in_range {
            match self.with_room_for(value) {
                Self::Short(block) => block.splice(index..index, Some(value)),
                Self::Long(groups) => groups.insert(index, value),
            }
        }
        in_range
    }

    /// Returns whether there is an element at `index`.
    pub(crate) fn replace(&mut self, index: usize, value: &[u8]) -> bool {
        let value = Item::of(value);
        let in_range = index < self.view().len();
        if in_range {
            match self.with_room_for(value) {
                Self::Short(block) => block.splice(index..index + 1, Some(value)),
                Self::Long(groups) => groups.replace(index, value),
            }
        }
        in_range
    }

    /// Removes `count` elements starting at `index`. Returns false, and removes nothing, if they are not all there.
    pub(crate) fn remove(&mut self, index: usize, count: usize) -> bool {
        let Some(end) = index.checked_add(count).filter(|end| *end <= self.view().len()) else { return false };
        match self {
            Self::Short(block) => block.splice(index..end, None),
            Self::Long(groups) => {
                groups.remove(index, count);
                if let Some(block) = groups.take_if_short() {
                    *self = Self::Short(block);
                }
            }
        }
        true
    }

    /// Makes the list a long one, if `value` does not fit in its only block.
    fn with_room_for(&mut self, value: Item<'_>) -> &mut Self {
        if let Self::Short(block) = self
            && !block.has_room_for(value)
        {
            *self = Self::Long(Box::new(Groups::of(std::mem::take(block))));
        }
        self
    }
}

impl Stored for List {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Short(block) => block.heap_bytes(),
            Self::Long(groups) => size_of::<Groups>() + groups.heap_bytes(),
        }
    }

    fn element_count(&self) -> usize {
        self.view().len()
    }

    /// A list is quick to drop, since each block holds many elements.
    fn drop_some(&mut self, _count: usize) -> usize {
        0
    }

    /// Defragments one group per call. `from.part` is the group's index.
    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        match self {
            Self::Short(block) => {
                block.defragment(relocator);
                None
            }
            Self::Long(groups) => {
                relocator.boxed(groups);
                groups.defragment(from.part, relocator).then(|| DefragCursor::start_of(from.part + 1))
            }
        }
    }

    #[cfg(debug_assertions)]
    fn check(&self, _: Seed) -> Checked {
        match self {
            Self::Short(block) => block.check(),
            Self::Long(groups) => groups.check(),
        }
    }
}

impl<'a> DataType<'a> for ListRef<'a> {
    const KIND: Kind = Kind::List;
    const NAME: &'static str = "list";
    const VALKEY_NUMBER: u32 = 1;

    fn length(self) -> usize {
        self.len()
    }

    fn encoding(self) -> &'static str {
        // A listpack has a header of 7 bytes, and stores each element's length a second time.
        let mut sizes = self.range(0, usize::MAX).map(|element| element.encoded_len() + 1);
        if sizes.try_fold(LISTPACK_BYTES_MAX - 7, usize::checked_sub).is_some() { "listpack" } else { "quicklist" }
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        let elements = (0..).zip(self.range(0, usize::MAX));
        elements.for_each(|(index, value)| visit(Change::ListInsert { index, value: &value.text() }));
    }

    fn invert(self, _: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        match change {
            Change::ListInsert { index, .. } => emit(Change::ListRemove { index, count: 1 }),
            Change::ListReplace { index, .. } => {
                emit(Change::ListReplace { index, value: &self.get(index as usize)?.text() });
            }
            Change::ListRemove { index, count } => {
                let removed = self.range(index as usize, (index + count) as usize);
                for (index, value) in (index..).zip(removed) {
                    emit(Change::ListInsert { index, value: &value.text() });
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn scan_value(self, from: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        let start = usize::try_from(from.index).unwrap_or(usize::MAX);
        let elements = (from.index..).zip(self.range(start, usize::MAX));
        let next =
            scan.add_elements(from.index == 0, elements.map(|element| (element.0, element)), |scan, (index, value)| {
                scan.push(Change::ListInsert { index, value: &value.text() });
            });
        next.map(|index| ScanPosition { index, ..ScanPosition::default() })
    }

    fn digest(self) -> u64 {
        let elements = self.range(0, usize::MAX).zip(0u64..);
        sum(elements.map(|(element, index)| digest_of(5, &[&index.to_le_bytes(), &element.text()])))
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        self.range(0, usize::MAX).for_each(|element| sum.mix(&element.text()));
    }

    fn parts(self, _: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        ranges(from, self.len(), move |end| range_len(self, end))
    }

    fn digest_part(self, _: Seed, part: Part<'_>) -> Option<PartDigest> {
        let Part::Range { start, end } = part else { return None };
        Some(self.range(start, end).fold(PartDigest::default(), |digest, element| digest.with(&element.text())))
    }
}

/// How many list elements before `end` fit into one `Part::Range`, the unit in which two copies compare a list.
fn range_len(list: ListRef<'_>, end: usize) -> usize {
    let mut bytes = 0;
    let fitting = list.range_rev(0, end).take_while(|element| {
        bytes += element.text_len() + ITEM_BYTES;
        bytes <= RANGE_BYTES
    });
    fitting.count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::value::item::tests::short_text;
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
        prop_oneof![3 => short_text(), 4 => filled(0..40), 3 => filled(100..300), 1 => filled(1_900..2_300)]
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (any::<Index>(), element()).prop_map(|(at, value)| Step::Insert(at, value)),
            3 => (any::<bool>(), element(), 1usize..600).prop_map(|(end, value, count)| Step::Push(end, value, count)),
            2 => (any::<Index>(), element()).prop_map(|(at, value)| Step::Replace(at, value)),
            4 => (any::<Index>(), prop_oneof![4 => 1usize..4, 1 => 1usize..2_000])
                .prop_map(|(at, count)| Step::Remove(at, count)),
            2 => (any::<Index>(), any::<Index>()).prop_map(|(a, b)| Step::Range(a, b)),
        ]
    }

    fn check(list: &List) {
        list.check(Seed([1, 2])).unwrap();
    }

    fn items(texts: &[Vec<u8>]) -> impl DoubleEndedIterator<Item = Item<'_>> {
        texts.iter().map(|text| Item::of(text))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn a_list_equals_a_vector(
            steps in prop::collection::vec(step(), 0..120),
            start in prop_oneof![0usize..300, 0usize..40_000],
        ) {
            let mut list = List::default();
            let mut model: Vec<Vec<u8>> = (0..start).map(|n| n.to_string().into_bytes()).collect();
            model.iter().enumerate().for_each(|(at, value)| assert!(list.insert(at, value)));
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
                        let a = a.index(model.len() + 1);
                        let b = b.index(model.len() + 1);
                        let expected = model.get(a..b).unwrap_or_default();
                        prop_assert!(list.view().range(a, b).eq(items(expected)));
                        prop_assert!(list.view().range_rev(a, b).eq(items(expected).rev()));
                        prop_assert_eq!(list.view().get(a), items(&model).nth(a));
                    }
                }
                prop_assert_eq!(list.view().len(), model.len());
                check(&list);
            }
            prop_assert!(list.view().range(0, usize::MAX).eq(items(&model)));
            check(&list.clone());
            prop_assert!(list.remove(0, model.len()));
            check(&list);
            prop_assert_eq!(list.heap_bytes(), 0);
        }
    }

    #[test]
    fn an_element_has_little_overhead() {
        let mut list = List::default();
        (0..100_000).for_each(|n: usize| assert!(list.insert(n, format!("element-{n:08}").as_bytes())));
        assert!(list.heap_bytes() < 100_000 * 18, "{} bytes each", list.heap_bytes() as f64 / 1e5);
    }
}
