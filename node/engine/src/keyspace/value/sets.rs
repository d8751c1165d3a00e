//! Sets. Small ones are packed, in the order of insertion; large ones are tables, in hash order.

mod rdb;

use super::digest::{digest_of, sum};
use super::parts::elements;
use super::{DataType, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, Value, ValueScan};
use crate::keyspace::hash::{Rng, Seed};
use crate::keyspace::packed::{PACKED_ELEMENTS_MAX, PACKED_ITEM_BYTES_MAX, Packed, PackedElement};
use crate::keyspace::prefetch::prefetch;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::keyspace::table::{Element, HashTable, POINTER_BYTES, in_hash_order};
use crate::keyspace::thin::Thin;
use crate::record::{Change, take_bytes, write_bytes};
use crate::resp::parse_int;

#[derive(Debug)]
pub(crate) enum Set {
    Packed(Packed<1>),
    /// The table is boxed to keep the enum small, since most sets are packed.
    Table {
        members: Box<HashTable<Member>>,
        heap_bytes: usize,
    },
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
        Self::Packed(Packed::default())
    }
}

impl Set {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Packed(packed) => packed.len(),
            Self::Table { members, .. } => members.len(),
        }
    }

    pub(crate) fn is_packed(&self) -> bool {
        matches!(self, Self::Packed(_))
    }

    pub(crate) fn contains(&self, seed: Seed, member: &[u8]) -> bool {
        match self {
            Self::Packed(packed) => packed.view().find(member).is_some(),
            Self::Table { members, .. } => members.get(seed.hash(member), |m| m.bytes() == member).is_some(),
        }
    }

    pub(crate) fn add(&mut self, seed: Seed, member: &[u8]) {
        if self.contains(seed, member) {
            return;
        }
        if let Self::Packed(packed) = self {
            if member.len() <= PACKED_ITEM_BYTES_MAX && packed.len() < PACKED_ELEMENTS_MAX {
                return packed.insert(packed.len(), [member]);
            }
            self.unpack(seed);
        }
        let Self::Table { members, heap_bytes } = self else { return };
        *heap_bytes += accounted_bytes(member);
        members.insert(seed, seed.hash(member), Thin::new((), &[member]));
    }

    pub(crate) fn remove(&mut self, seed: Seed, member: &[u8]) -> bool {
        match self {
            Self::Packed(packed) => {
                let found = packed.view().find(member).map(|found| found.index);
                found.map(|index| packed.remove(index)).is_some()
            }
            Self::Table { members, heap_bytes } => {
                let removed = members.remove(seed, seed.hash(member), |m| m.bytes() == member).is_some();
                if removed {
                    *heap_bytes -= accounted_bytes(member);
                }
                removed
            }
        }
    }

    pub(crate) fn iter(&self) -> Box<dyn Iterator<Item = &[u8]> + '_> {
        match self {
            Self::Packed(packed) => Box::new(packed.view().iter().map(|[member]| member)),
            Self::Table { members, .. } => Box::new(members.iter().map(Thin::bytes)),
        }
    }

    /// Like [`HashTable::scan`]. A packed set is visited in a single call.
    pub(crate) fn scan(&self, seed: Seed, from: u64, count: usize, mut visit: impl FnMut(&[u8])) -> Option<u64> {
        match self {
            Self::Packed(packed) => {
                packed.view().iter().for_each(|[member]| visit(member));
                None
            }
            Self::Table { members, .. } => members.scan(seed, from, count, |member| visit(member.bytes())),
        }
    }

    /// A uniformly random member.
    pub(crate) fn sample(&self, rng: &mut Rng) -> Option<&[u8]> {
        match self {
            Self::Packed(packed) => {
                packed.view().get(rng.below(packed.len())).map(|PackedElement { items: [member], .. }| member)
            }
            Self::Table { members, .. } => members.sample(rng).map(Thin::bytes),
        }
    }

    /// Members with their hashes, in hash order, starting at the hash `from`.
    pub(crate) fn iter_from(&self, seed: Seed, from: u64) -> Box<dyn Iterator<Item = (u64, &[u8])> + '_> {
        match self {
            Self::Packed(_) => {
                Box::new(in_hash_order(from, self.iter().map(move |member| (seed.hash(member), member))))
            }
            Self::Table { members, .. } => {
                Box::new(members.iter_from(seed, from).map(|(hash, member)| (hash, member.bytes())))
            }
        }
    }

    fn unpack(&mut self, seed: Seed) {
        let (mut members, mut heap_bytes) = (Box::<HashTable<Member>>::default(), 0);
        for member in self.iter() {
            heap_bytes += accounted_bytes(member);
            members.insert(seed, seed.hash(member), Thin::new((), &[member]));
        }
        *self = Self::Table { members, heap_bytes };
    }
}

impl Stored for Set {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Packed(packed) => packed.heap_bytes(),
            Self::Table { heap_bytes, .. } => *heap_bytes,
        }
    }

    fn element_count(&self) -> usize {
        self.len()
    }

    fn drop_some(&mut self, _count: usize) -> usize {
        match self {
            Self::Packed(_) => 0,
            Self::Table { members, .. } => members.take_some().map_or(0, |members| members.len()),
        }
    }

    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        match self {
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
}

impl<'a> DataType<'a> for &'a Set {
    const KIND: Kind = Kind::Set;
    const NAME: &'static str = "set";
    const VALKEY_NUMBER: u32 = 2;
    const HAS_TIER_FORMAT: bool = true;

    fn length(self) -> usize {
        self.len()
    }

    fn encoding(self) -> &'static str {
        match self.is_packed() {
            true if self.iter().all(|member| parse_int(member).is_some()) => "intset",
            true => "listpack",
            false => "hashtable",
        }
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        self.iter().for_each(|member| visit(Change::SetAdd { member }));
    }

    fn invert(self, seed: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        let (Change::SetAdd { member } | Change::SetDel { member }) = change else { return None };
        emit(if self.contains(seed, member) { Change::SetAdd { member } } else { Change::SetDel { member } });
        Some(())
    }

    fn scan_value(self, from: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        let members = self.iter_from(scan.seed, from.element);
        scan.add_in_hash_order(from, members.map(|(at, member)| (at, Change::SetAdd { member })))
    }

    fn digest(self) -> u64 {
        sum(self.iter().map(|member| digest_of(3, &[member])))
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        self.iter().for_each(|member| sum.add(member));
    }

    fn parts(self, seed: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        elements(seed, from, |hash| self.iter_from(seed, hash).map(|(_, name)| name))
    }

    fn digest_part(self, seed: Seed, part: Part<'_>) -> Option<PartDigest> {
        let Part::Element(name) = part else { return None };
        self.contains(seed, name).then(|| PartDigest::default().with(name))
    }

    /// `bytes(member)*`
    fn tier_payload(self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        self.iter().for_each(|member| write_bytes(member, &mut out));
        Some(out)
    }

    fn describe_tier_payload(mut payload: &[u8], mut visit: impl FnMut(Change<'_>)) -> Option<()> {
        while !payload.is_empty() {
            visit(Change::SetAdd { member: take_bytes(&mut payload)? });
        }
        Some(())
    }

    fn load_tier_payload(seed: Seed, payload: &[u8]) -> Option<Value> {
        let mut set = Box::<Set>::default();
        Self::describe_tier_payload(payload, |change| {
            if let Change::SetAdd { member } = change {
                set.add(seed, member);
            }
        })?;
        Some(Value::Set(set))
    }
}

/// The memory accounted for a member in a table.
fn accounted_bytes(member: &[u8]) -> usize {
    Member::allocated(member.len()) + POINTER_BYTES
}
