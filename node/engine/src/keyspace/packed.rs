//! A small collection as one run of encoded [`Item`]s: the representation of small hashes, sets, sorted sets and lists.
//!
//! ```text
//! collection = element* mark*        element = item{N}        mark = tag:u8 size:u8
//! ```
//! The first item of an element is its name, which is used for lookups. The smallest collections are stored inline in
//! their entries, without marks. A [`Packed`] has its own allocation, and one mark per element: an 8-bit hash of its
//! name, and its size in bytes. A lookup then reads only the marks and the matching element. Modifications take time
//! proportional to the collection's size, which is why it stays small.

use std::ops::Range;

use super::relocator::Relocator;
use super::size_class::{heap_allocated, resize_range};
use super::value::item::{Item, copy_parts, with_encoded};
use crate::invariant::OrBug;
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount, require};

/// The longest item that a [`Packed`] holds. Valkey's listpacks have the same limit.
const ITEM_BYTES_MAX: usize = 64;
const _: () = assert!(2 * (ITEM_BYTES_MAX + 1) <= u8::MAX as usize, "a mark holds the size of any element");
/// A lookup tests this many marks at once, which the compiler does with vector instructions.
const MARKS_AT_ONCE: usize = 16;

type Mark = [u8; 2];

/// A packed collection of at most `LEN_MAX` elements, in its own allocation.
#[derive(Debug, Default, Clone)]
pub(crate) struct Packed<const N: usize, const LEN_MAX: usize> {
    bytes: Vec<u8>,
    len: u16,
}

/// A packed collection, wherever it is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PackedRef<'a, const N: usize> {
    bytes: &'a [u8],
    len: u32,
    has_marks: bool,
}

/// The position of consecutive elements. Without elements, it is an insertion point.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) index: usize,
    pub(super) count: usize,
    pub(super) offset: usize,
    pub(super) size: usize,
}

/// A packed collection that can be modified: a [`Packed`], or a collection inline in its entry.
pub(super) trait PackedMut<const N: usize> {
    fn view(&self) -> PackedRef<'_, N>;

    /// Replaces the elements of `span` with one element, or with none. Returns false, and changes nothing, if the
    /// result would be too large for this representation. A removal always succeeds.
    fn splice(&mut self, span: Span, element: Option<[Item<'_>; N]>) -> bool;

    /// Removes the element with this name. Returns whether it existed.
    fn remove(&mut self, name: &[u8]) -> bool {
        let found = self.view().find(Item::of(name)).map(|(span, _)| span);
        found.is_some_and(|span| self.splice(span, None))
    }

    /// Removes a range of elements. Returns false, and removes nothing, if they are not all there.
    fn remove_range(&mut self, range: Range<usize>) -> bool {
        self.view().span(range).is_some_and(|span| self.splice(span, None))
    }
}

impl Span {
    fn point(index: usize, offset: usize) -> Self {
        Self { index, count: 0, offset, size: 0 }
    }

    pub(super) fn bytes(self) -> Range<usize> {
        self.offset..self.offset + self.size
    }
}

impl<'a, const N: usize> PackedRef<'a, N> {
    /// A view of the `len` elements that fill `bytes`.
    pub(super) fn new(bytes: &'a [u8], len: usize) -> Self {
        Self { bytes, len: len as u32, has_marks: false }
    }

    /// The number of elements.
    pub(super) fn len(self) -> usize {
        self.len as usize
    }

    /// The encoded elements.
    pub(super) fn bytes(self) -> &'a [u8] {
        self.split().0
    }

    /// The address that a lookup reads first.
    pub(super) fn lookup_start(self) -> *const u8 {
        if self.has_marks { self.split().1.as_ptr().cast() } else { self.bytes.as_ptr() }
    }

    /// Whether an item is longer than a [`Packed`] allows.
    pub(super) fn has_long_item(self) -> bool {
        !self.has_marks && self.iter().flatten().any(is_long)
    }

    #[inline]
    pub(super) fn iter(self) -> impl Iterator<Item = [Item<'a>; N]> {
        self.iter_from(0)
    }

    /// The elements from `index` on.
    #[inline]
    pub(super) fn iter_from(self, index: usize) -> impl Iterator<Item = [Item<'a>; N]> {
        let mut rest = self.bytes().get(self.advance(Span::point(0, 0), index).offset..).or_bug();
        std::iter::from_fn(move || take(&mut rest))
    }

    /// The elements from `start` up to, not including, `end`, last first.
    pub(super) fn range_rev(self, start: usize, end: usize) -> impl Iterator<Item = [Item<'a>; N]> {
        let count = end.min(self.len()).saturating_sub(start);
        let mut elements = Vec::with_capacity(count);
        elements.extend(self.iter_from(start).take(count));
        elements.into_iter().rev()
    }

    pub(super) fn get(self, index: usize) -> Option<[Item<'a>; N]> {
        self.iter_from(index).next()
    }

    /// The element with this name, which must come from [`Item::of`].
    pub(super) fn find(self, name: Item<'_>) -> Option<(Span, [Item<'a>; N])> {
        let (bytes, marks) = self.split();
        let is_named = |items: &[Item<'_>; N]| items.first().is_some_and(|first| is_same(*first, name));
        if !self.has_marks {
            let mut rest = bytes;
            for index in 0..self.len() {
                let offset = bytes.len() - rest.len();
                let items = take(&mut rest)?;
                if is_named(&items) {
                    return Some((Span { index, count: 1, offset, size: bytes.len() - rest.len() - offset }, items));
                }
            }
            return None;
        }
        let tag = tag_of(name);
        let find_among = |marks: &[Mark], Span { index, mut offset, .. }: Span| {
            (index..).zip(marks).find_map(|(index, &[other, size])| {
                let span = Span { index, count: 1, offset, size: size.into() };
                offset += span.size;
                let items = (other == tag).then(|| take(&mut bytes.get(span.offset..)?))??;
                is_named(&items).then_some((span, items))
            })
        };
        let (chunks, last) = marks.as_chunks::<MARKS_AT_ONCE>();
        let mut start = Span::point(0, 0);
        for chunk in chunks {
            let has_tag =
                chunk.iter().fold(false, |has, mark| has | (u16::from_le_bytes(*mark) & 0xff == u16::from(tag)));
            if has_tag && let found @ Some(_) = find_among(chunk, start) {
                return found;
            }
            start = Span::point(start.index + MARKS_AT_ONCE, start.offset + size_of_marked(chunk));
        }
        find_among(last, start)
    }

    /// The insertion point after the elements that satisfy the predicate, which must all come first.
    pub(super) fn partition_point(self, pred: impl Fn([Item<'a>; N]) -> bool) -> Span {
        let bytes = self.bytes();
        let mut low = Span::point(0, 0);
        let mut high = self.len();
        while low.index < high {
            // Without marks, skipping an element costs as much as testing it.
            let middle = if self.has_marks { self.advance(low, (high - low.index) / 2) } else { low };
            let mut rest = bytes.get(middle.offset..).or_bug();
            if take(&mut rest).is_some_and(&pred) {
                low = Span::point(middle.index + 1, bytes.len() - rest.len());
            } else {
                high = middle.index;
            }
        }
        low
    }

    /// The position of a range of elements. `None` if they are not all there.
    pub(super) fn span(self, range: Range<usize>) -> Option<Span> {
        let count = range.end.checked_sub(range.start).filter(|_| range.end <= self.len())?;
        let start = self.advance(Span::point(0, 0), range.start);
        Some(Span { count, size: self.advance(start, count).offset - start.offset, ..start })
    }

    /// The insertion point after the last element.
    pub(super) fn end(self) -> Span {
        Span::point(self.len(), self.bytes().len())
    }

    /// The insertion point `count` elements after `from`, or at the end.
    #[inline]
    fn advance(self, from: Span, count: usize) -> Span {
        let (bytes, marks) = self.split();
        let index = from.index.saturating_add(count);
        if index >= self.len() {
            return self.end();
        }
        if self.has_marks {
            return Span::point(index, from.offset + size_of_marked(marks.get(from.index..index).or_bug()));
        }
        let mut rest = bytes.get(from.offset..).or_bug();
        for _ in 0..count * N {
            Item::take(&mut rest);
        }
        Span::point(index, bytes.len() - rest.len())
    }

    #[inline]
    fn split(self) -> (&'a [u8], &'a [Mark]) {
        let marks_bytes = if self.has_marks { self.len() * size_of::<Mark>() } else { 0 };
        let (bytes, marks) = self.bytes.split_at_checked(self.bytes.len() - marks_bytes).or_bug();
        (bytes, marks.as_chunks().0)
    }
}

impl<const N: usize, const LEN_MAX: usize> Packed<N, LEN_MAX> {
    pub(super) fn heap_bytes(&self) -> usize {
        heap_allocated(self.bytes.capacity())
    }

    pub(super) fn defragment(&mut self, relocator: &mut Relocator) {
        relocator.vec(&mut self.bytes);
    }
}

impl<const N: usize, const LEN_MAX: usize> PackedMut<N> for Packed<N, LEN_MAX> {
    #[inline]
    fn view(&self) -> PackedRef<'_, N> {
        PackedRef { bytes: &self.bytes, len: self.len.into(), has_marks: true }
    }

    fn splice(&mut self, span: Span, element: Option<[Item<'_>; N]>) -> bool {
        if element.is_some_and(|items| usize::from(self.len) - span.count >= LEN_MAX || items.into_iter().any(is_long))
        {
            return false;
        }
        let first_mark = self.view().bytes().len() + span.index * size_of::<Mark>();
        let old_marks = first_mark..first_mark + span.count * size_of::<Mark>();
        self.len = self.len + u16::from(element.is_some()) - span.count as u16;
        with_encoded(element, |parts, size| {
            let mark = element.and_then(|items| Some([tag_of(*items.first()?), size as u8]));
            let mark = mark.as_slice().as_flattened();
            resize_range(&mut self.bytes, old_marks, mark.len()).copy_from_slice(mark);
            copy_parts(parts, resize_range(&mut self.bytes, span.bytes(), size));
        });
        true
    }
}

#[inline(always)]
fn take<'a, const N: usize>(rest: &mut &'a [u8]) -> Option<[Item<'a>; N]> {
    let mut items = [Item::Int(0); N];
    for item in &mut items {
        *item = Item::take(rest)?;
    }
    Some(items)
}

fn is_long(item: Item<'_>) -> bool {
    matches!(item, Item::Bytes(bytes) if bytes.len() > ITEM_BYTES_MAX)
}

/// The total size of the elements that have these marks.
#[inline]
fn size_of_marked(marks: &[Mark]) -> usize {
    marks.iter().map(|mark| u32::from(u16::from_le_bytes(*mark) >> 8)).sum::<u32>() as usize
}

/// Hashes the end of a name, because the names in a collection often share a prefix.
fn tag_of(name: Item<'_>) -> u8 {
    let word = match name {
        Item::Int(int) => int.cast_unsigned(),
        Item::Bytes(bytes) => match bytes.last_chunk() {
            Some(end) => u64::from_le_bytes(*end) ^ bytes.len() as u64,
            None => bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)),
        },
    };
    ((word ^ word >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8
}

/// Whether two names are equal. Compares their last bytes first, since names often share a prefix.
#[inline(always)]
fn is_same(a: Item<'_>, b: Item<'_>) -> bool {
    match (a, b) {
        (Item::Bytes(a), Item::Bytes(b)) => a.len() == b.len() && a.last() == b.last() && a == b,
        _ => a == b,
    }
}

#[cfg(debug_assertions)]
impl<const N: usize> PackedRef<'_, N> {
    pub(super) fn check(self) -> Checked {
        let (mut rest, marks) = self.split();
        let mut actual = Vec::new();
        for _ in 0..self.len() {
            let before = rest.len();
            let name = take::<N>(&mut rest).and_then(|items| items.first().copied());
            let Some(name) = name else { return require(false, "a packed element is whole") };
            let is_canonical = !matches!(name, Item::Bytes(text) if Item::of(text) != name);
            require(is_canonical, "a packed integer is not stored as text")?;
            if self.has_marks {
                actual.push([tag_of(name), (before - rest.len()) as u8]);
            }
        }
        require(rest.is_empty(), "the elements fill a packed collection")?;
        require(marks == actual, "the marks describe the packed elements")
    }

    /// Like [`check`](Self::check), for any collection but a list.
    pub(super) fn check_named(self) -> Checked {
        self.check()?;
        let names: std::collections::BTreeSet<_> = self.iter().map(|items| items.first().copied()).collect();
        recount("a packed collection's distinct names", self.len(), names.len())
    }
}

#[cfg(debug_assertions)]
impl<const N: usize, const LEN_MAX: usize> Packed<N, LEN_MAX> {
    pub(super) fn check(&self) -> Checked {
        self.view().check_named()?;
        let has_long_item = self.view().iter().flatten().any(is_long);
        require(usize::from(self.len) <= LEN_MAX && !has_long_item, "a packed collection is within its limits")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::value::item::tests::short_text;
    use proptest::prelude::*;

    /// The collection with its marks, and without.
    fn views<const N: usize, const LEN_MAX: usize>(packed: &Packed<N, LEN_MAX>) -> [PackedRef<'_, N>; 2] {
        [packed.view(), PackedRef::new(packed.view().bytes(), packed.view().len())]
    }

    proptest! {
        #[test]
        fn a_packed_collection_equals_a_vector(
            steps in prop::collection::vec((short_text(), short_text(), 0usize..60, 0u8..8), 0..300),
        ) {
            let mut packed = Packed::<2, 50>::default();
            let mut model = Vec::<[Vec<u8>; 2]>::new();
            for (name, value, at, action) in steps {
                let expected = model.iter().position(|[other, _]| *other == name);
                let at = at.min(model.len());
                for view in views(&packed) {
                    let found = view.find(Item::of(&name));
                    let found = found.map(|(span, [_, value])| (span.index, value.text().to_vec()));
                    prop_assert_eq!(found, expected.map(|index| (index, model[index][1].clone())));
                }
                let element = Some([Item::of(&name), Item::of(&value)]);
                match (expected, action) {
                    (_, 0) => {
                        prop_assert_eq!(packed.remove(&name), expected.is_some());
                        model.retain(|[other, _]| *other != name);
                    }
                    (_, 1) => {
                        prop_assert_eq!(packed.remove_range(at..at + 3), at + 3 <= model.len());
                        if at + 3 <= model.len() {
                            model.drain(at..at + 3);
                        }
                    }
                    (Some(index), _) => {
                        prop_assert!(packed.splice(packed.view().find(Item::of(&name)).unwrap().0, element));
                        model[index][1] = value;
                    }
                    (None, _) => {
                        prop_assert_eq!(packed.splice(packed.view().span(at..at).unwrap(), element), model.len() < 50);
                        if model.len() < 50 {
                            model.insert(at, [name, value]);
                        }
                    }
                }
                prop_assert_eq!(packed.view().len(), model.len());
                prop_assert!(packed.heap_bytes() <= packed.bytes.len() * 8 / 5 + 32);
            }
            prop_assert_eq!(packed.check(), Ok(()));
            let texts = |items: [Item<'_>; 2]| items.map(|item| item.text().to_vec());
            for view in views(&packed) {
                prop_assert_eq!(&view.iter().map(texts).collect::<Vec<_>>(), &model);
                for index in 0..=model.len() {
                    prop_assert_eq!(view.get(index).map(texts), model.get(index).cloned());
                }
            }
        }

        #[test]
        fn a_partition_point_is_that_of_a_vector(len in 0i64..100, bound in 0i64..110) {
            let mut packed = Packed::<1, 128>::default();
            (0..len).for_each(|number| assert!(packed.splice(packed.view().end(), Some([Item::Int(number)]))));
            for view in views(&packed) {
                let point = view.partition_point(|[name]| name < Item::Int(bound));
                let index = len.min(bound) as usize;
                prop_assert_eq!((point.index, point.offset), (index, view.span(index..index).unwrap().offset));
            }
        }
    }
}
