//! Hashes: fields and their values. Small ones are packed, in the order of insertion; large ones are tables, in hash
//! order.

mod expiring;
mod rdb;

pub(crate) use self::expiring::ExpiringHash;
use self::expiring::ExpiringRef;
use super::digest::{digest_of, sum};
use super::parts::elements;
use super::{DataType, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, Value, ValueScan};
use crate::keyspace::hash::{Rng, Seed};
use crate::keyspace::packed::{PACKED_ELEMENTS_MAX, PACKED_ITEM_BYTES_MAX, Packed, PackedElement, PackedRef};
use crate::keyspace::prefetch::prefetch;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::keyspace::table::{Element, HashTable, POINTER_BYTES, in_hash_order};
use crate::keyspace::thin::Thin;
use crate::record::{Change, take_bytes, write_bytes};
use crate::time::UnixMs;

#[derive(Debug)]
pub(crate) enum Hash {
    /// Fields with their values.
    Packed(Packed<2>),
    /// The table is boxed to keep the enum small, since most hashes are packed.
    Table { fields: Box<HashTable<Field>>, heap_bytes: usize },
}

/// A hash, wherever it is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) enum HashRef<'a> {
    Packed(PackedRef<'a, 2>),
    Table(&'a HashTable<Field>),
    /// A hash with expiring fields.
    Expiring(ExpiringRef<'a>),
}

/// A field of a large hash. The `Thin`'s head is the length of the name, and its bytes are the name followed by the
/// value.
pub(crate) type Field = Thin<u32>;
/// An iterator over fields and their values.
type Fields<'a> = Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a>;
/// Like [`Fields`], with the hash of each field.
type HashedFields<'a> = Box<dyn Iterator<Item = (u64, (&'a [u8], &'a [u8]))> + 'a>;

impl Element for Field {
    fn hash(&self, seed: Seed) -> u64 {
        seed.hash(split_field(self).0)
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

impl Default for Hash {
    fn default() -> Self {
        Self::Packed(Packed::default())
    }
}

impl<'a> HashRef<'a> {
    /// A view without the fields that have expired at `now`. By default, a view includes all fields.
    #[inline]
    pub(crate) fn at(self, now: UnixMs) -> Self {
        match self {
            Self::Expiring(hash) => Self::Expiring(hash.at(now)),
            other => other,
        }
    }

    /// Whether any of its fields expire.
    pub(crate) fn is_expiring(self) -> bool {
        matches!(self, Self::Expiring(_))
    }

    /// When a field expires. `None` if it has no expiry.
    pub(crate) fn expiry(self, field: &[u8]) -> Option<UnixMs> {
        match self {
            Self::Expiring(hash) => hash.expiry(field),
            _ => None,
        }
    }

    /// The expiring fields with their times, earliest first.
    pub(crate) fn expiries(self) -> impl Iterator<Item = (&'a [u8], UnixMs)> {
        let expiring = if let Self::Expiring(hash) = self { Some(hash) } else { None };
        expiring.into_iter().flat_map(ExpiringRef::expiries)
    }

    pub(crate) fn len(self) -> usize {
        match self {
            Self::Expiring(hash) => hash.len(),
            Self::Packed(packed) => packed.len(),
            Self::Table(fields) => fields.len(),
        }
    }

    pub(crate) fn is_packed(self) -> bool {
        matches!(self, Self::Packed(_))
    }

    pub(crate) fn get(self, seed: Seed, field: &[u8]) -> Option<&'a [u8]> {
        match self {
            Self::Packed(packed) => packed.find(field).map(|PackedElement { items: [_, value], .. }| value),
            Self::Table(fields) => fields
                .get(seed.hash(field), |stored| split_field(stored).0 == field)
                .map(|stored| split_field(stored).1),
            Self::Expiring(hash) => hash.fields().get(seed, field).filter(|_| hash.is_live(field)),
        }
    }

    /// Fields with their values.
    pub(crate) fn iter(self) -> Fields<'a> {
        match self {
            Self::Packed(packed) => Box::new(packed.iter().map(<(&[u8], &[u8])>::from)),
            Self::Table(fields) => Box::new(fields.iter().map(split_field)),
            Self::Expiring(hash) => Box::new(hash.fields().iter().filter(move |(field, _)| hash.is_live(field))),
        }
    }

    /// Like [`HashTable::scan`]. A packed hash is visited in a single call.
    pub(crate) fn scan(self, seed: Seed, from: u64, count: usize, visit: &mut dyn FnMut(&[u8], &[u8])) -> Option<u64> {
        match self {
            Self::Packed(_) => {
                self.iter().for_each(|(field, value)| visit(field, value));
                None
            }
            Self::Table(fields) => fields.scan(seed, from, count, |stored| {
                let (field, value) = split_field(stored);
                visit(field, value);
            }),
            Self::Expiring(hash) => hash.fields().scan(seed, from, count, &mut |field, value| {
                if hash.is_live(field) {
                    visit(field, value);
                }
            }),
        }
    }

    /// A uniformly random field.
    pub(crate) fn sample(self, rng: &mut Rng) -> Option<(&'a [u8], &'a [u8])> {
        match self {
            Self::Packed(_) => self.iter().nth(rng.below(self.len())),
            Self::Table(fields) => fields.sample(rng).map(split_field),
            Self::Expiring(hash) => hash.sample(rng),
        }
    }

    /// Fields with their hashes and values, in hash order, starting at the hash `from`.
    pub(crate) fn iter_from(self, seed: Seed, from: u64) -> HashedFields<'a> {
        match self {
            Self::Packed(_) => Box::new(in_hash_order(from, self.iter().map(move |pair| (seed.hash(pair.0), pair)))),
            Self::Table(fields) => {
                Box::new(fields.iter_from(seed, from).map(|(hash, stored)| (hash, split_field(stored))))
            }
            Self::Expiring(hash) => {
                let fields = hash.fields().iter_from(seed, from);
                Box::new(fields.filter(move |(_, (field, _))| hash.is_live(field)))
            }
        }
    }
}

impl Hash {
    pub(crate) fn view(&self) -> HashRef<'_> {
        match self {
            Self::Packed(packed) => HashRef::Packed(packed.view()),
            Self::Table { fields, .. } => HashRef::Table(fields),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.view().len()
    }

    pub(crate) fn set(&mut self, seed: Seed, field: &[u8], value: &[u8]) {
        if let Self::Packed(packed) = self {
            if value.len() <= PACKED_ITEM_BYTES_MAX && field.len() <= PACKED_ITEM_BYTES_MAX {
                match packed.view().find(field).map(|found| found.index) {
                    Some(index) => return packed.replace(index, [field, value]),
                    None if packed.len() < PACKED_ELEMENTS_MAX => return packed.insert(packed.len(), [field, value]),
                    None => {}
                }
            }
            self.unpack(seed);
        }
        let Self::Table { fields, heap_bytes } = self else { return };
        let hash = seed.hash(field);
        *heap_bytes += accounted_bytes(field.len() + value.len());
        match fields.get_mut(hash, |stored| split_field(stored).0 == field) {
            Some(stored) => {
                let old = split_field(stored).1.len();
                *heap_bytes -= accounted_bytes(field.len() + old);
                let target = stored.bytes_mut().and_then(|bytes| bytes.get_mut(field.len()..));
                match target {
                    Some(target) if old == value.len() => target.copy_from_slice(value),
                    _ => {
                        let mut other = new_field(field, value);
                        other.set_tag(stored.tag());
                        *stored = other;
                    }
                }
            }
            None => {
                fields.insert(seed, hash, new_field(field, value));
            }
        }
    }

    pub(crate) fn remove(&mut self, seed: Seed, field: &[u8]) -> bool {
        match self {
            Self::Packed(packed) => {
                let found = packed.view().find(field).map(|found| found.index);
                found.map(|index| packed.remove(index)).is_some()
            }
            Self::Table { fields, heap_bytes } => {
                match fields.remove(seed, seed.hash(field), |f| split_field(f).0 == field) {
                    Some(stored) => {
                        *heap_bytes -= accounted_bytes(stored.bytes().len());
                        true
                    }
                    None => false,
                }
            }
        }
    }

    fn unpack(&mut self, seed: Seed) {
        let (mut fields, mut heap_bytes) = (Box::<HashTable<Field>>::default(), 0);
        for (field, value) in self.view().iter() {
            heap_bytes += accounted_bytes(field.len() + value.len());
            fields.insert(seed, seed.hash(field), new_field(field, value));
        }
        *self = Self::Table { fields, heap_bytes };
    }
}

impl Stored for Hash {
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
            Self::Table { fields, .. } => fields.take_some().map_or(0, |fields| fields.len()),
        }
    }

    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        match self {
            Self::Packed(packed) => {
                packed.defragment(relocator);
                None
            }
            Self::Table { fields, .. } => {
                relocator.boxed(fields);
                let next = fields.defragment(from.at.0, relocator, |stored, relocator| {
                    stored.defragment(relocator);
                });
                next.map(|hash| from.at(hash))
            }
        }
    }
}

impl<'a> DataType<'a> for HashRef<'a> {
    const KIND: Kind = Kind::Hash;
    const NAME: &'static str = "hash";
    const VALKEY_NUMBER: u32 = 4;
    const HAS_TIER_FORMAT: bool = true;

    fn length(self) -> usize {
        self.len()
    }

    fn encoding(self) -> &'static str {
        if self.is_packed() { "listpack" } else { "hashtable" }
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        self.iter().for_each(|(field, value)| visit(Change::HashSet { field, value }));
        self.expiries().for_each(|(field, at)| visit(Change::HashExpire { field, at: Some(at) }));
    }

    fn invert(self, seed: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        let (Change::HashSet { field, .. } | Change::HashDel { field } | Change::HashExpire { field, .. }) = change
        else {
            return None;
        };
        emit(self.get(seed, field).map_or(Change::HashDel { field }, |value| Change::HashSet { field, value }));
        if let at @ Some(_) = self.expiry(field) {
            emit(Change::HashExpire { field, at });
        }
        Some(())
    }

    fn scan_value(self, from: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        let changes = self.iter_from(scan.seed, from.element).flat_map(|(at, (field, value))| {
            let expires = self.expiry(field).map(|expires| (at, Change::HashExpire { field, at: Some(expires) }));
            std::iter::once((at, Change::HashSet { field, value })).chain(expires)
        });
        scan.add_in_hash_order(from, changes)
    }

    fn digest(self) -> u64 {
        let fields = sum(self.iter().map(|(field, value)| digest_of(2, &[field, value])));
        let expiries = self.expiries().map(|(field, at)| digest_of(6, &[&at.0.to_le_bytes(), field]));
        fields.wrapping_add(sum(expiries))
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        self.iter().for_each(|(field, value)| sum.add(&Sha1Sum::of(&[field, value]).0));
    }

    fn parts(self, seed: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        elements(seed, from, |hash| self.iter_from(seed, hash).map(|(_, (name, _))| name))
    }

    fn digest_part(self, seed: Seed, part: Part<'_>) -> Option<PartDigest> {
        let Part::Element(name) = part else { return None };
        Some(
            PartDigest::default().with(name).with(self.get(seed, name)?).with_numbers(self.expiry(name).map(|at| at.0)),
        )
    }

    /// A hash with expiring fields stays in memory, or the search for expired fields would have to load it from disk.
    fn can_move_to_tier(self) -> bool {
        !self.is_expiring()
    }

    /// `(bytes(field) bytes(value))*`
    fn tier_payload(self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        self.iter().flat_map(<[_; 2]>::from).for_each(|item| write_bytes(item, &mut out));
        Some(out)
    }

    fn describe_tier_payload(mut payload: &[u8], mut visit: impl FnMut(Change<'_>)) -> Option<()> {
        while !payload.is_empty() {
            visit(Change::HashSet { field: take_bytes(&mut payload)?, value: take_bytes(&mut payload)? });
        }
        Some(())
    }

    fn load_tier_payload(seed: Seed, payload: &[u8]) -> Option<Value> {
        let mut hash = Box::<Hash>::default();
        Self::describe_tier_payload(payload, |change| {
            if let Change::HashSet { field, value } = change {
                hash.set(seed, field, value);
            }
        })?;
        Some(Value::Hash(hash))
    }
}

/// The memory accounted for a field in a table, where `len` is the length of its name plus its value.
fn accounted_bytes(len: usize) -> usize {
    Field::allocated(len) + POINTER_BYTES
}

fn new_field(field: &[u8], value: &[u8]) -> Field {
    Thin::new(u32::try_from(field.len()).unwrap_or(u32::MAX), &[field, value])
}

fn split_field(stored: &Field) -> (&[u8], &[u8]) {
    stored.bytes().split_at_checked(stored.head() as usize).unwrap_or_default()
}
