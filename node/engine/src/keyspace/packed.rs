//! A small collection in one allocation: the representation of small hashes, sets and sorted sets.
//!
//! ```text
//! collection = element*        element = item{N}        item = length:u8 byte*
//! ```
//! The first item of an element is its name, which is unique and is used for lookups. A collection of more than a few
//! elements also keeps an index with one `Mark` per element: its offset, and an 8-bit hash of its name. A lookup then
//! reads only that index and the matching element. Modifications take time proportional to the collection's size, which
//! is why it stays small: see [`PACKED_ELEMENTS_MAX`] and [`PACKED_ITEM_BYTES_MAX`].

use super::relocator::Relocator;

/// A collection with more elements is converted to a table.
pub(crate) const PACKED_ELEMENTS_MAX: usize = 128;
/// A collection with a longer item is converted to a table.
pub(crate) const PACKED_ITEM_BYTES_MAX: usize = 64;
/// Collections with at least this many elements have a lookup index (`marks`).
const MARKED_ELEMENTS_MIN: usize = 16;
const _: () = assert!(PACKED_ITEM_BYTES_MAX <= u8::MAX as usize);
const _: () =
    assert!(PACKED_ELEMENTS_MAX * 2 * (PACKED_ITEM_BYTES_MAX + 1) <= u16::MAX as usize, "marks name any offset");

#[derive(Debug, Default, Clone)]
pub(crate) struct Packed<const N: usize> {
    bytes: Vec<u8>,
    len: usize,
    #[allow(clippy::box_collection, reason = "most collections are too small for marks")]
    marks: Option<Box<Vec<Mark>>>,
}

/// A packed collection, wherever it is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PackedRef<'a, const N: usize> {
    bytes: &'a [u8],
    len: usize,
    marks: Option<&'a [Mark]>,
}

#[derive(Debug, Clone, Copy)]
struct Mark {
    tag: u8,
    /// Little-endian bytes rather than a `u16`, so that a `Mark` takes only three bytes.
    offset: [u8; 2],
}

/// An element and its position.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PackedElement<'a, const N: usize> {
    pub(crate) index: usize,
    /// The byte offset of its first item.
    pub(crate) offset: usize,
    pub(crate) items: [&'a [u8]; N],
}

impl<'a, const N: usize> PackedElement<'a, N> {
    fn name(&self) -> &'a [u8] {
        self.items.first().copied().unwrap_or_default()
    }
}

impl Mark {
    fn new(name: &[u8], offset: usize) -> Self {
        Self { tag: tag_of(name), offset: (offset as u16).to_le_bytes() }
    }

    fn offset(self) -> usize {
        usize::from(u16::from_le_bytes(self.offset))
    }

    /// Adjusts the offset after preceding data has changed in length from `before` to `after`.
    fn shift(&mut self, before: usize, after: usize) {
        self.offset = ((self.offset() + after - before) as u16).to_le_bytes();
    }
}

impl<'a, const N: usize> PackedRef<'a, N> {
    /// A view of `len` consecutive elements in `bytes`.
    pub(crate) fn new(bytes: &'a [u8], len: usize) -> Self {
        Self { bytes, len, marks: None }
    }

    /// The number of elements.
    pub(crate) fn len(self) -> usize {
        self.len
    }

    pub(crate) fn bytes(self) -> &'a [u8] {
        self.bytes
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = [&'a [u8]; N]> {
        self.elements().map(|found| found.items)
    }

    pub(crate) fn find(self, name: &[u8]) -> Option<PackedElement<'a, N>> {
        let Some(marks) = self.marks else {
            return self.elements().find(|found| is_same(found.name(), name));
        };
        let tag = tag_of(name);
        let candidates = marks.iter().enumerate().filter(|(_, mark)| mark.tag == tag);
        candidates.filter_map(|(index, mark)| self.read(index, mark.offset())).find(|found| found.name() == name)
    }

    pub(crate) fn get(self, index: usize) -> Option<PackedElement<'a, N>> {
        match self.marks {
            Some(marks) => self.read(index, marks.get(index)?.offset()),
            None => self.elements().nth(index),
        }
    }

    /// The number of elements that satisfy the predicate, which must all come first.
    pub(crate) fn partition_point(self, pred: impl Fn([&'a [u8]; N]) -> bool) -> usize {
        match self.marks {
            Some(marks) => {
                marks.partition_point(|mark| self.read(0, mark.offset()).is_some_and(|found| pred(found.items)))
            }
            None => self.iter().take_while(|items| pred(*items)).count(),
        }
    }

    pub(crate) fn to_packed(self) -> Packed<N> {
        let mut packed = Packed { bytes: self.bytes.to_vec(), len: self.len, marks: None };
        packed.build_marks();
        packed
    }

    fn elements(self) -> impl Iterator<Item = PackedElement<'a, N>> {
        let mut offset = 0;
        (0..self.len).map_while(move |index| {
            let found = self.read(index, offset)?;
            offset += element_bytes(&found.items);
            Some(found)
        })
    }

    fn read(self, index: usize, offset: usize) -> Option<PackedElement<'a, N>> {
        let mut rest = self.bytes.get(offset..)?;
        let mut items: [&[u8]; N] = [&[]; N];
        for item in &mut items {
            let (&len, tail) = rest.split_first()?;
            (*item, rest) = tail.split_at_checked(usize::from(len))?;
        }
        Some(PackedElement { index, offset, items })
    }
}

impl<const N: usize> Packed<N> {
    /// The number of elements.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let marks =
            self.marks.as_ref().map_or(0, |marks| size_of::<Vec<Mark>>() + marks.capacity() * size_of::<Mark>());
        self.bytes.capacity() + marks
    }

    pub(crate) fn view(&self) -> PackedRef<'_, N> {
        PackedRef { bytes: &self.bytes, len: self.len, marks: self.marks.as_ref().map(|marks| marks.as_slice()) }
    }

    /// Inserts an element before the one at `index`, or at the end. Its name must not be present yet.
    pub(crate) fn insert(&mut self, index: usize, items: [&[u8]; N]) {
        let offset = self.offset_of(index);
        self.splice(offset, 0, &items);
        self.len += 1;
        match &mut self.marks {
            Some(marks) => {
                let name = items.first().copied().unwrap_or_default();
                let index = index.min(marks.len());
                let added = element_bytes(&items);
                marks.iter_mut().skip(index).for_each(|mark| mark.shift(0, added));
                marks.insert(index, Mark::new(name, offset));
            }
            None => self.build_marks(),
        }
    }

    /// Replaces the items of an element. Its name must stay the same.
    pub(crate) fn replace(&mut self, index: usize, items: [&[u8]; N]) {
        let Some(PackedElement { offset, items: old, .. }) = self.view().get(index) else { return };
        let (before, after) = (element_bytes(&old), element_bytes(&items));
        self.splice(offset, before, &items);
        if before != after {
            self.marks
                .iter_mut()
                .flat_map(|marks| marks.iter_mut())
                .skip(index + 1)
                .for_each(|mark| mark.shift(before, after));
        }
    }

    pub(crate) fn remove(&mut self, index: usize) {
        let Some(PackedElement { offset, items, .. }) = self.view().get(index) else { return };
        let old_len = element_bytes(&items);
        self.splice(offset, old_len, &[]);
        self.len -= 1;
        if let Some(marks) = &mut self.marks {
            marks.remove(index);
            marks.iter_mut().skip(index).for_each(|mark| mark.shift(old_len, 0));
        }
        if self.len < MARKED_ELEMENTS_MIN {
            self.marks = None;
        }
    }

    /// Moves the element at `from` to index `to`, shifting the elements in between.
    pub(crate) fn relocate(&mut self, from: usize, to: usize) {
        let (start, end) = (self.offset_of(from.min(to)), self.offset_of(from.max(to) + 1));
        let Some(PackedElement { items, .. }) = self.view().get(from) else { return };
        let size = element_bytes(&items);
        let Some(bytes) = self.bytes.get_mut(start..end) else { return };
        let marks = self.marks.as_mut().and_then(|marks| marks.get_mut(from.min(to)..=from.max(to)));
        let marks = marks.unwrap_or_default();
        let one = marks.len().min(1);
        if from < to {
            bytes.rotate_left(size);
            marks.rotate_left(one);
        } else {
            bytes.rotate_right(size);
            marks.rotate_right(one);
        }
        match marks {
            [others @ .., moved] if from < to => {
                others.iter_mut().for_each(|mark| mark.shift(size, 0));
                moved.shift(moved.offset(), end - size);
            }
            [moved, others @ ..] => {
                others.iter_mut().for_each(|mark| mark.shift(0, size));
                moved.shift(moved.offset(), start);
            }
            [] => {}
        }
    }

    pub(super) fn defragment(&mut self, relocator: &mut Relocator) {
        relocator.vec(&mut self.bytes);
        if let Some(marks) = &mut self.marks {
            relocator.boxed(marks);
            relocator.vec(marks);
        }
    }

    /// Builds the lookup index (`marks`), if the collection is large enough to have one.
    fn build_marks(&mut self) {
        if self.len >= MARKED_ELEMENTS_MIN {
            let marks = self.view().elements().map(|found| Mark::new(found.name(), found.offset)).collect();
            self.marks = Some(Box::new(marks));
        }
    }

    /// The byte offset of an element, or the end of the data if `index` is out of range.
    fn offset_of(&self, index: usize) -> usize {
        if index >= self.len {
            return self.bytes.len();
        }
        self.view().get(index).map_or(self.bytes.len(), |found| found.offset)
    }

    /// Replaces `old_len` bytes at `offset` with `items`.
    fn splice(&mut self, offset: usize, old_len: usize, items: &[&[u8]]) {
        let (len_before, new_len) = (self.bytes.len(), element_bytes(items));
        if new_len > old_len {
            let more = new_len - old_len;
            if self.bytes.capacity() - len_before < more {
                // Doubling would waste much of what packing saves. Allocators round up to multiples of 16 bytes anyway.
                let slack = if len_before < 256 { 0 } else { len_before / 8 };
                self.bytes.reserve_exact(more + slack);
            }
            self.bytes.resize(len_before + more, 0);
        }
        if new_len != old_len {
            self.bytes.copy_within(offset + old_len..len_before, offset + new_len);
            self.bytes.truncate(len_before + new_len - old_len);
        }
        let mut target = self.bytes.get_mut(offset..).unwrap_or_default();
        for item in items {
            let Some((len, tail)) = target.split_first_mut() else { return };
            *len = item.len() as u8;
            let Some((bytes, rest)) = tail.split_at_mut_checked(item.len()) else { return };
            bytes.copy_from_slice(item);
            target = rest;
        }
        if self.bytes.capacity() > 2 * self.bytes.len() + 32 {
            self.bytes.shrink_to_fit();
        }
    }
}

/// The encoded size of an element with these items.
fn element_bytes(items: &[&[u8]]) -> usize {
    items.iter().map(|item| item.len() + 1).sum()
}

/// Hashes the end of a name, because the names in a collection often share a prefix.
fn tag_of(name: &[u8]) -> u8 {
    name.iter().rev().take(8).fold(name.len() as u8, |tag, &byte| tag.wrapping_mul(31).wrapping_add(byte))
}

/// Whether two names are equal. Compares their ends first, since names often share a prefix.
fn is_same(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.last_chunk::<8>() == b.last_chunk::<8>() && a == b
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_packed_collection_equals_a_vector(steps in prop::collection::vec((0u8..60, 0usize..60, 0usize..20, 0u8..4), 0..300)) {
            let (mut packed, mut model) = (Packed::<2>::default(), Vec::<(Vec<u8>, Vec<u8>)>::new());
            for (name, at, len, action) in steps {
                let (name, value) = (vec![b'n'; usize::from(name)], vec![name; len]);
                let found = packed.view().find(&name).map(|found| (found.index, found.items[1].to_vec()));
                let expected = model.iter().position(|(other, _)| *other == name);
                prop_assert_eq!(&found, &expected.map(|index| (index, model[index].1.clone())));
                match (expected, action) {
                    (Some(index), 0) => {
                        packed.remove(index);
                        model.remove(index);
                    }
                    (Some(index), 1) => {
                        let to = at.min(model.len() - 1);
                        packed.relocate(index, to);
                        let moved = model.remove(index);
                        model.insert(to, moved);
                    }
                    (Some(index), _) => {
                        packed.replace(index, [&name, &value]);
                        model[index].1 = value;
                    }
                    (None, 0) => {}
                    (None, _) => {
                        let at = at.min(model.len());
                        packed.insert(at, [&name, &value]);
                        model.insert(at, (name, value));
                    }
                }
                prop_assert_eq!(packed.len(), model.len());
                prop_assert_eq!(packed.marks.is_some(), packed.len() >= MARKED_ELEMENTS_MIN);
            }
            let all: Vec<_> = packed.view().iter().map(|[name, value]| (name.to_vec(), value.to_vec())).collect();
            prop_assert_eq!(&all, &model);
            for (index, (name, _)) in model.iter().enumerate() {
                prop_assert_eq!(packed.view().get(index).map(|found| found.items[0]), Some(name.as_slice()));
            }
            prop_assert!(packed.view().get(model.len()).is_none());
        }

        #[test]
        fn a_partition_point_is_that_of_a_vector(len in 0usize..100, bound in 0usize..110) {
            let mut packed = Packed::<1>::default();
            (0..len).for_each(|number| packed.insert(number, [format!("{number:03}").as_bytes()]));
            let bound = format!("{bound:03}");
            let point = packed.view().partition_point(|[name]| name < bound.as_bytes());
            prop_assert_eq!(point, (0..len).filter(|number| format!("{number:03}") < bound).count());
        }
    }
}
