//! Sets. Small sets of integers are in ascending order, and other small ones are packed in the order of insertion.
//! Large ones are tables, in hash order.

mod ints;
mod rdb;

use self::ints::IntSet;
use super::digest::{digest_of, sum};
use super::parts::elements;
use super::{DataType, Item, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, ValueScan};
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount};
use crate::keyspace::hash::{Rng, Seed};
use crate::keyspace::packed::{Packed, PackedMut, PackedRef};
use crate::keyspace::prefetch::prefetch;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::keyspace::table::{Element, HashTable, POINTER_BYTES, in_hash_order};
use crate::keyspace::thin::Thin;
use crate::record::{Change, take_bytes, write_bytes};
use crate::resp::parse_int;

/// Valkey's default for `set-max-listpack-entries`.
const PACKED_LEN_MAX: usize = 128;

/// The alignment makes the size of the box one of the allocator's size classes.
#[derive(Clone, Debug)]
#[repr(align(16))]
pub(crate) enum Set {
    Ints(IntSet),
    Packed(Packed<1, PACKED_LEN_MAX>),
    /// The table is boxed to keep the enum small, since most sets are small.
    Table {
        members: Box<HashTable<Member>>,
        heap_bytes: usize,
    },
}

/// A set, wherever it is stored.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SetRef<'a> {
    Ints(&'a IntSet),
    Packed(PackedRef<'a, 1>),
    Table(&'a HashTable<Member>),
}

type Member = Thin<()>;

impl Element for Member {
    fn hash(&self, seed: Seed) -> u64 {
        seed.hash(self.bytes())
    }

    fn prefetch_hashed(&self) {
        prefetch(self.as_ptr());
    }

    fn tag(&self) -> u16 {
        self.tag()
    }

    fn set_tag(&mut self, tag: u16) {
        self.set_tag(tag);
    }
}

impl Default for Set {
    fn default() -> Self {
        Self::Ints(IntSet::default())
    }
}

impl<'a> SetRef<'a> {
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Ints(ints) => ints.len(),
            Self::Packed(packed) => packed.len(),
            Self::Table(members) => members.len(),
        }
    }

    pub(crate) fn contains(self, seed: Seed, member: &[u8]) -> bool {
        self.contains_item(seed, Item::Bytes(member))
    }

    /// Like [`SetRef::contains`], for a member of any collection.
    pub(crate) fn contains_item(self, seed: Seed, member: Item<'_>) -> bool {
        match self {
            Self::Ints(ints) => member.to_int().is_some_and(|int| ints.contains(int)),
            Self::Packed(packed) => packed.find(member.to_int().map_or(member, Item::Int)).is_some(),
            Self::Table(members) => {
                member.with_text(|member| members.get(seed.hash(member), |held| held.bytes() == member).is_some())
            }
        }
    }

    pub(crate) fn iter(self) -> Box<dyn Iterator<Item = Item<'a>> + 'a> {
        match self {
            Self::Ints(ints) => Box::new(ints.iter().map(Item::Int)),
            Self::Packed(packed) => Box::new(packed.iter().map(|[member]| member)),
            Self::Table(members) => Box::new(members.iter().map(item_of)),
        }
    }

    /// Like [`HashTable::scan`]. A small set is visited in a single call.
    pub(crate) fn scan(self, seed: Seed, from: u64, count: usize, mut visit: impl FnMut(Item<'a>)) -> Option<u64> {
        match self {
            Self::Ints(_) | Self::Packed(_) => {
                self.iter().for_each(visit);
                None
            }
            Self::Table(members) => members.scan(seed, from, count, |member| visit(item_of(member))),
        }
    }

    /// A uniformly random member.
    pub(crate) fn sample(self, rng: &mut Rng) -> Option<Item<'a>> {
        match self {
            Self::Ints(ints) => ints.get(rng.below(ints.len())).map(Item::Int),
            Self::Packed(packed) => packed.get(rng.below(packed.len())).map(|[member]| member),
            Self::Table(members) => members.sample(rng).map(item_of),
        }
    }

    /// Members with their hashes, in hash order, starting at the hash `from`.
    pub(crate) fn iter_from(self, seed: Seed, from: u64) -> Box<dyn Iterator<Item = (u64, Item<'a>)> + 'a> {
        match self {
            Self::Ints(_) | Self::Packed(_) => {
                Box::new(in_hash_order(from, self.iter().map(move |member| (seed.hash(&member.text()), member))))
            }
            Self::Table(members) => {
                Box::new(members.iter_from(seed, from).map(|(hash, member)| (hash, item_of(member))))
            }
        }
    }
}

impl Set {
    pub(crate) fn view(&self) -> SetRef<'_> {
        match self {
            Self::Ints(ints) => SetRef::Ints(ints),
            Self::Packed(packed) => SetRef::Packed(packed.view()),
            Self::Table { members, .. } => SetRef::Table(members),
        }
    }

    /// Adds a member to a packed set. Returns false if the set can no longer stay in that representation.
    pub(in crate::keyspace) fn add_packed(packed: &mut impl PackedMut<1>, member: &[u8]) -> bool {
        let view = packed.view();
        let member = Item::of(member);
        if view.find(member).is_some() {
            return true;
        }
        let is_int = |[item]: [Item<'_>; 1]| matches!(item, Item::Int(_));
        let has_only_ints = is_int([member]) && view.iter().all(is_int);
        let at = if has_only_ints { view.partition_point(|[other]| other < member) } else { view.end() };
        packed.splice(at, Some([member]))
    }

    pub(crate) fn add(&mut self, seed: Seed, member: &[u8]) {
        let roomier = match self {
            Self::Ints(ints) => {
                if parse_int(member).is_some_and(|int| ints.add(int)) {
                    return;
                }
                if ints.len() < PACKED_LEN_MAX { Self::Packed(Packed::default()) } else { Self::empty_table() }
            }
            Self::Packed(packed) => {
                if Self::add_packed(packed, member) {
                    return;
                }
                Self::empty_table()
            }
            Self::Table { members, heap_bytes } => {
                let create = || Thin::new((), &[member]);
                if members.insert_if_absent(seed, seed.hash(member), |held| held.bytes() == member, create) {
                    *heap_bytes += accounted_bytes(member);
                }
                return;
            }
        };
        let former = std::mem::replace(self, roomier);
        former.view().iter().for_each(|member| self.add(seed, &member.text()));
        self.add(seed, member);
    }

    pub(crate) fn remove(&mut self, seed: Seed, member: &[u8]) -> bool {
        match self {
            Self::Ints(ints) => parse_int(member).is_some_and(|int| ints.remove(int)),
            Self::Packed(packed) => packed.remove(member),
            Self::Table { members, heap_bytes } => {
                let removed = members.remove(seed, seed.hash(member), |held| held.bytes() == member);
                removed.map(|_| *heap_bytes -= accounted_bytes(member)).is_some()
            }
        }
    }

    fn empty_table() -> Self {
        Self::Table { members: Box::default(), heap_bytes: 0 }
    }
}

impl Stored for Set {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Ints(ints) => ints.heap_bytes(),
            Self::Packed(packed) => packed.heap_bytes(),
            Self::Table { members, heap_bytes } => size_of_val(&**members) + members.excess_bytes() + heap_bytes,
        }
    }

    fn element_count(&self) -> usize {
        self.view().len()
    }

    fn drop_some(&mut self, _count: usize) -> usize {
        match self {
            Self::Ints(_) | Self::Packed(_) => 0,
            Self::Table { members, .. } => members.take_some().map_or(0, |members| members.len()),
        }
    }

    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        match self {
            Self::Ints(ints) => {
                ints.defragment(relocator);
                None
            }
            Self::Packed(packed) => {
                packed.defragment(relocator);
                None
            }
            Self::Table { members, .. } => {
                relocator.boxed(members);
                let next = members.defragment(from.at.0, relocator, |held, relocator| {
                    held.defragment(relocator);
                });
                next.map(|hash| from.at(hash))
            }
        }
    }

    #[cfg(debug_assertions)]
    fn check(&self, seed: Seed) -> Checked {
        match self {
            Self::Ints(ints) => ints.check(),
            Self::Packed(packed) => packed.check(),
            Self::Table { members, heap_bytes } => {
                members.check(seed)?;
                recount("a set's bytes", *heap_bytes, members.iter().map(|held| accounted_bytes(held.bytes())).sum())
            }
        }
    }
}

impl<'a> DataType<'a> for SetRef<'a> {
    const KIND: Kind = Kind::Set;
    const NAME: &'static str = "set";
    const VALKEY_NUMBER: u32 = 2;
    const HAS_TIER_FORMAT: bool = true;

    fn length(self) -> usize {
        self.len()
    }

    fn encoding(self) -> &'static str {
        match self {
            Self::Ints(_) => "intset",
            Self::Packed(packed) if packed.iter().all(|[member]| matches!(member, Item::Int(_))) => "intset",
            Self::Packed(packed) if !packed.has_long_item() => "listpack",
            Self::Packed(_) | Self::Table(_) => "hashtable",
        }
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        self.iter().for_each(|member| visit(Change::SetAdd { member: &member.text() }));
    }

    fn invert(self, seed: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        let (Change::SetAdd { member } | Change::SetDel { member }) = change else { return None };
        emit(if self.contains(seed, member) { Change::SetAdd { member } } else { Change::SetDel { member } });
        Some(())
    }

    fn scan_value(self, from: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        let members = self.iter_from(scan.seed, from.element);
        scan.add_in_hash_order(from, members, |scan, member| scan.push(Change::SetAdd { member: &member.text() }))
    }

    fn digest(self) -> u64 {
        sum(self.iter().map(|member| digest_of(3, &[&member.text()])))
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        self.iter().for_each(|member| sum.add(&member.text()));
    }

    fn parts(self, seed: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        elements(seed, from, |hash| self.iter_from(seed, hash).map(|(_, name)| name))
    }

    fn digest_part(self, seed: Seed, part: Part<'_>) -> Option<PartDigest> {
        let Part::Element(name) = part else { return None };
        self.contains_item(seed, name).then(|| PartDigest::default().with(&name.text()))
    }

    /// `bytes(member)*`
    fn tier_payload(self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        self.iter().for_each(|member| write_bytes(&member.text(), &mut out));
        Some(out)
    }

    fn describe_tier_payload(mut payload: &[u8], mut visit: impl FnMut(Change<'_>)) -> Option<()> {
        while !payload.is_empty() {
            visit(Change::SetAdd { member: take_bytes(&mut payload)? });
        }
        Some(())
    }
}

fn item_of(member: &Member) -> Item<'_> {
    Item::Bytes(member.bytes())
}

/// The memory accounted for a member in a table.
fn accounted_bytes(member: &[u8]) -> usize {
    Member::allocated(member.len()) + POINTER_BYTES
}
