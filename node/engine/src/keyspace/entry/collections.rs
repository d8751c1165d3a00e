//! How an entry stores and changes a hash, set, sorted set or list.
//!
//! A collection begins inline, in the entry's area: one byte with its kind and length, then its packed elements. A
//! change of size reallocates the entry, so an inline collection has no spare capacity. One that outgrows the area
//! becomes a [`Value`], and returns only once it is far below the limits again.

use std::ops::Range;

use ringmaster_ring::Database;

use super::{Entry, encode_expiry};
use crate::invariant::OrBug;
#[cfg(debug_assertions)]
use crate::invariant::{Checked, require};
use crate::keyspace::block::{AREA_BYTES_MAX, Area, Block};
use crate::keyspace::hash::Seed;
use crate::keyspace::packed::{PackedMut, PackedRef, Span};
use crate::keyspace::value::item::{Item, copy_parts, with_encoded};
use crate::keyspace::value::{
    DataType, Hash, HashRef, Kind, ListRef, Set, SetRef, SortedSet, SortedSetRef, Value, ValueRef, with_kind,
    with_value,
};
use crate::record::Change;

/// The limits of an inline collection. Each lookup walks its elements, and each change of size copies them.
const INLINE_BYTES_MAX: usize = 1 << 10;
const INLINE_LEN_MAX: usize = 32;
/// A change of a sorted set walks its elements several times.
const INLINE_SORTED_LEN_MAX: usize = 16;
/// The low bits of an area's first byte hold the kind, and the others hold the length.
const KIND_BITS: u32 = 2;
const _: () = assert!(INLINE_BYTES_MAX <= AREA_BYTES_MAX && INLINE_LEN_MAX <= u8::MAX as usize >> KIND_BITS);

/// The inline collection of an entry, whose elements have `N` items.
struct Inline<'e, const N: usize>(&'e mut Entry);

impl Entry {
    /// An entry with an empty hash, set, sorted set or list, which must get an element at once.
    pub(in crate::keyspace) fn empty(db: Database, key: &[u8], kind: Kind) -> Self {
        Self(Block::with_area(db, key, Area::Collection, &[&[header(kind, 0)]], None))
    }

    /// Returns a new entry with the same key and expiry, and the collection in a tier payload. `None` if the payload is
    /// invalid.
    pub(in crate::keyspace) fn with_collection(&self, seed: Seed, kind: Kind, payload: &[u8]) -> Option<Self> {
        let mut entry = self.emptied(kind);
        let mut fits = true;
        let load = |change: Change<'_>| fits &= entry.change_collection(seed, &change);
        with_kind!(kind, Type => Type::describe_tier_payload(payload, load))?;
        fits.then_some(entry)
    }

    /// Applies a change to the elements of a hash, set, sorted set or list, which may become empty. Returns false, and
    /// changes nothing, if the change does not fit the value.
    pub(in crate::keyspace) fn change_collection(&mut self, seed: Seed, change: &Change<'_>) -> bool {
        if let Some((Area::Collection, area)) = self.0.area() {
            let kind = kind_of(area);
            match self.change_inline(kind, change) {
                Some(false) => self.move_out_of_area(seed, kind),
                done => return done.is_some(),
            }
        }
        let fits = self.0.value_mut().is_some_and(|value| value.change_collection(seed, change));
        if fits
            && let Change::HashDel { .. } | Change::SetDel { .. } | Change::ZDel { .. } | Change::ListRemove { .. } =
                change
        {
            self.move_into_area_if_small(seed);
        }
        fits
    }

    /// Removes a range of ranks from a sorted set, which may become empty. Returns false, and changes nothing, if the
    /// value is not a sorted set with all of these ranks.
    pub(crate) fn remove_ranks(&mut self, seed: Seed, ranks: Range<usize>) -> bool {
        if matches!(self.0.area(), Some((Area::Collection, area)) if kind_of(area) == Kind::SortedSet) {
            return Inline::<2>(self).remove_range(ranks);
        }
        let Some(Value::SortedSet(set)) = self.0.value_mut() else { return false };
        let fits = set.remove_ranks(seed, ranks);
        if fits {
            self.move_into_area_if_small(seed);
        }
        fits
    }

    /// Roughly the entry's size with its elements written out as text, which is what a digest or an export has to
    /// process. It takes constant time.
    pub(crate) fn expanded_bytes(&self) -> usize {
        self.bytes() + self.0.value().map_or(0, Value::expansion_bytes)
    }

    /// Returns `None` if the change does not fit the collection, and false if the result does not fit the area. The
    /// change must then be repeated outside the area.
    fn change_inline(&mut self, kind: Kind, change: &Change<'_>) -> Option<bool> {
        match (kind, *change) {
            (Kind::Hash, Change::HashSet { field, value }) => Some(Hash::set_packed(&mut Inline(self), field, value)),
            (Kind::Hash, Change::HashExpire { field, at }) => {
                Inline::<2>(self).view().find(Item::of(field)).map(|_| at.is_none())
            }
            (Kind::Hash, Change::HashDel { field: name }) | (Kind::SortedSet, Change::ZDel { member: name }) => {
                Inline::<2>(self).remove(name).then_some(true)
            }
            (Kind::Set, Change::SetAdd { member }) => Some(Set::add_packed(&mut Inline(self), member)),
            (Kind::Set, Change::SetDel { member }) => Inline::<1>(self).remove(member).then_some(true),
            (Kind::SortedSet, Change::ZSet { member, score }) if !score.is_nan() => {
                Some(SortedSet::set_packed(&mut Inline(self), member, score))
            }
            (Kind::List, Change::ListInsert { index, value }) => self.splice_list(index, 0, Some(value)),
            (Kind::List, Change::ListReplace { index, value }) => self.splice_list(index, 1, Some(value)),
            (Kind::List, Change::ListRemove { index, count }) => self.splice_list(index, count, None),
            _ => None,
        }
    }

    fn splice_list(&mut self, index: u64, count: u64, value: Option<&[u8]>) -> Option<bool> {
        let mut list = Inline(self);
        let span = list.view().span(index.try_into().ok()?..index.checked_add(count)?.try_into().ok()?)?;
        Some(list.splice(span, value.map(|value| [Item::of(value)])))
    }

    #[cold]
    fn move_out_of_area(&mut self, seed: Seed, kind: Kind) {
        let mut value = match kind {
            Kind::Hash => Value::Hash(Box::default()),
            Kind::Set => Value::Set(Box::default()),
            Kind::SortedSet => Value::SortedSet(Box::default()),
            _ => Value::List(Box::default()),
        };
        let add = |change: Change<'_>| _ = value.change_collection(seed, &change);
        with_value!(self.value(), inline => inline.describe(add), _ => {});
        drop(self.replace(self.with_value(value)));
    }

    /// A table stays a table, as in Valkey, so that a scan of it returns no element twice.
    fn move_into_area_if_small(&mut self, seed: Seed) {
        let Some(value) = self.0.value().filter(|value| value.heap_bytes() <= INLINE_BYTES_MAX / 2) else { return };
        let len = with_value!(value.view(), value => value.length(), _ => 0);
        if !(1..=INLINE_SORTED_LEN_MAX / 2).contains(&len) || value.has_table() || self.next_field_expiry().is_some() {
            return;
        }
        let mut inline = self.emptied(value.view().kind());
        let add = |change: Change<'_>| _ = inline.change_collection(seed, &change);
        with_value!(value.view(), value => value.describe(add), _ => {});
        drop(self.replace(inline));
    }

    /// Returns a new entry with the same key and expiry, and an empty collection.
    fn emptied(&self, kind: Kind) -> Self {
        self.with_area(&[&[header(kind, 0)]])
    }

    /// Returns a new entry with the same key and expiry, and an inline collection concatenated from `parts`.
    fn with_area(&self, parts: &[&[u8]]) -> Self {
        Self(Block::with_area(self.db(), self.key(), Area::Collection, parts, self.expires_at().map(encode_expiry)))
    }
}

impl<const N: usize> Inline<'_, N> {
    fn area(&self) -> &[u8] {
        self.0.0.area().map(|(_, area)| area).or_bug()
    }
}

impl<const N: usize> PackedMut<N> for Inline<'_, N> {
    fn view(&self) -> PackedRef<'_, N> {
        elements(self.area())
    }

    fn splice(&mut self, span: Span, element: Option<[Item<'_>; N]>) -> bool {
        let kind = kind_of(self.area());
        let len = self.view().len() - span.count + usize::from(element.is_some());
        let len_max = if kind == Kind::SortedSet { INLINE_SORTED_LEN_MAX } else { INLINE_LEN_MAX };
        with_encoded(element, |encoded, size| {
            if len > len_max || self.area().len() - span.size + size > INLINE_BYTES_MAX {
                return false;
            }
            if (span.count, span.size) == (1, size) {
                let target = self.0.0.area_mut().and_then(|(_, area)| area.get_mut(1 + span.offset..));
                copy_parts(encoded, target.or_bug());
                return true;
            }
            let bytes = self.view().bytes();
            let header = [header(kind, len)];
            let [before, after] = [0..span.offset, span.bytes().end..bytes.len()].map(|range| bytes.get(range));
            let parts = [&header, before.or_bug()].into_iter().chain(encoded.iter().copied()).chain(after);
            // The header, the elements before and after, and two parts for each of at most two items.
            let mut filled = [&[][..]; 7];
            let mut count = 0;
            for (target, part) in filled.iter_mut().zip(parts.filter(|part| !part.is_empty())) {
                (*target, count) = (part, count + 1);
            }
            let resized = self.0.with_area(filled.get(..count).or_bug());
            drop(self.0.replace(resized));
            true
        })
    }
}

/// The collection in an entry's area.
pub(super) fn view(area: &[u8]) -> ValueRef<'_> {
    match kind_of(area) {
        Kind::Hash => ValueRef::Hash(HashRef::Packed(elements(area))),
        Kind::Set => ValueRef::Set(SetRef::Packed(elements(area))),
        Kind::SortedSet => ValueRef::SortedSet(SortedSetRef::Packed(elements(area))),
        _ => ValueRef::List(ListRef::Packed(elements(area))),
    }
}

fn header(kind: Kind, len: usize) -> u8 {
    let code = match kind {
        Kind::Hash => 0,
        Kind::Set => 1,
        Kind::SortedSet => 2,
        _ => 3,
    };
    (len as u8) << KIND_BITS | code
}

fn kind_of(area: &[u8]) -> Kind {
    match area.first().map(|header| header % (1 << KIND_BITS)) {
        Some(0) => Kind::Hash,
        Some(1) => Kind::Set,
        Some(2) => Kind::SortedSet,
        _ => Kind::List,
    }
}

fn elements<const N: usize>(area: &[u8]) -> PackedRef<'_, N> {
    let (header, bytes) = area.split_first().map(|(header, bytes)| (*header, bytes)).or_bug();
    PackedRef::new(bytes, usize::from(header >> KIND_BITS))
}

#[cfg(debug_assertions)]
impl Entry {
    /// Checks the value, wherever it is stored.
    pub(in crate::keyspace) fn check(&self, seed: Seed) -> Checked {
        let Some((Area::Collection, area)) = self.0.area() else {
            return self.0.value().map_or(Ok(()), |value| value.check(seed));
        };
        let len = elements::<1>(area).len();
        require(area.len() <= INLINE_BYTES_MAX && len <= INLINE_LEN_MAX, "an inline collection is within its limits")?;
        match kind_of(area) {
            Kind::Hash => elements::<2>(area).check_named(),
            Kind::Set => elements::<1>(area).check_named(),
            Kind::SortedSet => {
                elements::<2>(area).check_named()?;
                SortedSetRef::Packed(elements(area)).check_order()
            }
            _ => elements::<1>(area).check(),
        }
    }
}

#[cfg(test)]
mod tests;
