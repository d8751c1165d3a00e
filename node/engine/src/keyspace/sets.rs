//! Sets. Small ones are packed, in the order of insertion; large ones are tables, in hash order.

use super::hash::{Rng, Seed};
use super::packed::{PACKED_ELEMENTS_MAX, PACKED_ITEM_BYTES_MAX, Packed, PackedElement};
use super::prefetch::prefetch;
use super::relocator::{DefragCursor, Relocator};
use super::table::{Element, HashTable, POINTER_BYTES, in_hash_order};
use super::thin::Thin;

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

    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Packed(packed) => packed.heap_bytes(),
            Self::Table { heap_bytes, .. } => *heap_bytes,
        }
    }

    pub(super) fn drop_some(&mut self) -> usize {
        match self {
            Self::Packed(_) => 0,
            Self::Table { members, .. } => members.take_some().map_or(0, |members| members.len()),
        }
    }

    pub(super) fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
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

/// The memory accounted for a member in a table.
fn accounted_bytes(member: &[u8]) -> usize {
    Member::allocated(member.len()) + POINTER_BYTES
}
