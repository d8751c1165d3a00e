//! Hashes: fields and their values. Small ones are packed, in the order of insertion; large ones are tables, in hash
//! order.

mod expiring;
mod field;
mod rdb;

pub(crate) use self::expiring::ExpiringHash;
use self::expiring::ExpiringRef;
use self::field::Field;
use super::digest::{digest_of, sum};
use super::parts::elements;
use super::{DataType, Item, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, ValueScan};
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount};
use crate::keyspace::hash::{Rng, Seed};
use crate::keyspace::packed::{Packed, PackedMut, PackedRef};
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::keyspace::table::{HashTable, in_hash_order};
use crate::record::{Change, take_bytes, write_bytes};
use crate::time::UnixMs;

/// Valkey's default for `hash-max-listpack-entries`.
const PACKED_LEN_MAX: usize = 512;

#[derive(Clone, Debug)]
pub(crate) enum Hash {
    /// Fields with their values.
    Packed(Packed<2, PACKED_LEN_MAX>),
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

/// A field and its value.
type Pair<'a> = (Item<'a>, Item<'a>);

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
    pub(crate) fn expiries(self) -> impl Iterator<Item = (Item<'a>, UnixMs)> {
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

    pub(crate) fn get(self, seed: Seed, field: &[u8]) -> Option<Item<'a>> {
        match self {
            Self::Packed(packed) => packed.find(Item::of(field)).map(|(_, [_, value])| value),
            Self::Table(fields) => {
                fields.get(seed.hash(field), |stored| stored.name() == field).map(|stored| stored.pair().1)
            }
            Self::Expiring(hash) => hash.get(field),
        }
    }

    /// Fields with their values.
    pub(crate) fn iter(self) -> Box<dyn Iterator<Item = Pair<'a>> + 'a> {
        match self {
            Self::Packed(packed) => Box::new(packed.iter().map(Pair::from)),
            Self::Table(fields) => Box::new(fields.iter().map(Field::pair)),
            Self::Expiring(hash) if !hash.has_expired_fields() => hash.fields().iter(),
            Self::Expiring(hash) => Box::new(hash.fields().iter().filter(move |(field, _)| hash.is_live(*field))),
        }
    }

    /// Like [`HashTable::scan`]. A packed hash is visited in a single call.
    pub(crate) fn scan(
        self,
        seed: Seed,
        from: u64,
        count: usize,
        visit: &mut dyn FnMut(Item<'a>, Item<'a>),
    ) -> Option<u64> {
        match self {
            Self::Packed(_) => {
                self.iter().for_each(|(field, value)| visit(field, value));
                None
            }
            Self::Table(fields) => fields.scan(seed, from, count, |stored| {
                let (field, value) = stored.pair();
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
    pub(crate) fn sample(self, rng: &mut Rng) -> Option<Pair<'a>> {
        match self {
            Self::Packed(packed) => packed.get(rng.below(packed.len())).map(Pair::from),
            Self::Table(fields) => fields.sample(rng).map(Field::pair),
            Self::Expiring(hash) => hash.sample(rng),
        }
    }

    /// Fields with their hashes and values, in hash order, starting at the hash `from`.
    pub(crate) fn iter_from(self, seed: Seed, from: u64) -> Box<dyn Iterator<Item = (u64, Pair<'a>)> + 'a> {
        match self {
            Self::Packed(_) => {
                Box::new(in_hash_order(from, self.iter().map(move |pair| (seed.hash(&pair.0.text()), pair))))
            }
            Self::Table(fields) => Box::new(fields.iter_from(seed, from).map(|(hash, stored)| (hash, stored.pair()))),
            Self::Expiring(hash) => {
                let fields = hash.fields().iter_from(seed, from);
                Box::new(fields.filter(move |(_, (field, _))| hash.is_live(*field)))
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

    /// Sets a field of a packed hash. Returns false if the hash can no longer stay in that representation.
    pub(in crate::keyspace) fn set_packed(packed: &mut impl PackedMut<2>, field: &[u8], value: &[u8]) -> bool {
        let view = packed.view();
        let field = Item::of(field);
        let span = view.find(field).map_or_else(|| view.end(), |(span, _)| span);
        packed.splice(span, Some([field, Item::of(value)]))
    }

    pub(crate) fn set(&mut self, seed: Seed, field: &[u8], value: &[u8]) {
        if let Self::Packed(packed) = self {
            if Self::set_packed(packed, field, value) {
                return;
            }
            self.unpack(seed);
        }
        let Self::Table { fields, heap_bytes } = self else { return };
        let hash = seed.hash(field);
        match fields.get_mut(hash, |stored| stored.name() == field) {
            Some(stored) => {
                *heap_bytes -= stored.accounted_bytes();
                stored.set_value(value);
                *heap_bytes += stored.accounted_bytes();
            }
            None => {
                let stored = Field::of(field, value);
                *heap_bytes += stored.accounted_bytes();
                fields.insert(seed, hash, stored);
            }
        }
    }

    pub(crate) fn remove(&mut self, seed: Seed, field: &[u8]) -> bool {
        match self {
            Self::Packed(packed) => packed.remove(field),
            Self::Table { fields, heap_bytes } => {
                let removed = fields.remove(seed, seed.hash(field), |stored| stored.name() == field);
                removed.map(|stored| *heap_bytes -= stored.accounted_bytes()).is_some()
            }
        }
    }

    fn unpack(&mut self, seed: Seed) {
        let packed = std::mem::replace(self, Self::Table { fields: Box::default(), heap_bytes: 0 });
        packed.view().iter().for_each(|(field, value)| self.set(seed, &field.text(), &value.text()));
    }
}

impl Stored for Hash {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Packed(packed) => packed.heap_bytes(),
            Self::Table { fields, heap_bytes } => size_of_val(&**fields) + fields.excess_bytes() + heap_bytes,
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

    #[cfg(debug_assertions)]
    fn check(&self, seed: Seed) -> Checked {
        match self {
            Self::Packed(packed) => packed.check(),
            Self::Table { fields, heap_bytes } => {
                fields.check(seed)?;
                recount("a hash's bytes", *heap_bytes, fields.iter().map(Field::accounted_bytes).sum())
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
        if matches!(self, Self::Packed(packed) if !packed.has_long_item()) { "listpack" } else { "hashtable" }
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        self.iter().for_each(|(field, value)| visit(Change::HashSet { field: &field.text(), value: &value.text() }));
        self.expiries().for_each(|(field, at)| visit(Change::HashExpire { field: &field.text(), at: Some(at) }));
    }

    fn invert(self, seed: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        let (Change::HashSet { field, .. } | Change::HashDel { field } | Change::HashExpire { field, .. }) = change
        else {
            return None;
        };
        match self.get(seed, field) {
            Some(value) => emit(Change::HashSet { field, value: &value.text() }),
            None => emit(Change::HashDel { field }),
        }
        if let at @ Some(_) = self.expiry(field) {
            emit(Change::HashExpire { field, at });
        }
        Some(())
    }

    fn scan_value(self, from: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        scan.add_in_hash_order(from, self.iter_from(scan.seed, from.element), |scan, (field, value)| {
            let field = &field.text();
            scan.push(Change::HashSet { field, value: &value.text() });
            if let at @ Some(_) = self.expiry(field) {
                scan.push(Change::HashExpire { field, at });
            }
        })
    }

    fn digest(self) -> u64 {
        let fields = sum(self.iter().map(|(field, value)| digest_of(2, &[&field.text(), &value.text()])));
        let expiries = self.expiries().map(|(field, at)| digest_of(6, &[&at.0.to_le_bytes(), &field.text()]));
        fields.wrapping_add(sum(expiries))
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        self.iter().for_each(|(field, value)| sum.add(&Sha1Sum::of(&[&field.text(), &value.text()]).0));
    }

    fn parts(self, seed: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        elements(seed, from, |hash| self.iter_from(seed, hash).map(|(_, (name, _))| name))
    }

    fn digest_part(self, seed: Seed, part: Part<'_>) -> Option<PartDigest> {
        let Part::Element(name) = part else { return None };
        let name = &name.text();
        let digest = PartDigest::default().with(name).with(&self.get(seed, name)?.text());
        Some(digest.with_numbers(self.expiry(name).map(|at| at.0)))
    }

    /// A hash with expiring fields stays in memory, or the search for expired fields would have to load it from disk.
    fn can_move_to_tier(self) -> bool {
        !self.is_expiring()
    }

    /// `(bytes(field) bytes(value))*`
    fn tier_payload(self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        self.iter().flat_map(<[_; 2]>::from).for_each(|item| write_bytes(&item.text(), &mut out));
        Some(out)
    }

    fn describe_tier_payload(mut payload: &[u8], mut visit: impl FnMut(Change<'_>)) -> Option<()> {
        while !payload.is_empty() {
            visit(Change::HashSet { field: take_bytes(&mut payload)?, value: take_bytes(&mut payload)? });
        }
        Some(())
    }
}
