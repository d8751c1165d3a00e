//! Values: what a key can hold.

use std::ptr::from_ref;

use super::cold::Cold;
use super::expiring_hash::ExpiringHash;
use super::hash::Seed;
use super::hashes::{Hash, HashRef};
use super::lists::List;
use super::prefetch::{prefetch, prefetch_lines};
use super::relocator::{DefragCursor, Relocator, reboxed};
use super::sets::Set;
use super::sorted_sets::{ScoredMember, SortedSet};
use super::streams::Stream;
use super::thin::Thin;
use crate::resp::parse_int;

/// A value with more elements or more bytes than these is freed lazily, by a background thread.
const DROP_PIECES_MAX: usize = 64;
const DROP_BYTES_MAX: usize = 8 << 20;

/// OBJECT ENCODING reports strings up to the first size as `embstr`, and lists up to the second as `listpack`.
const EMBEDDED_BYTES_MAX: usize = 44;
const LISTPACK_BYTES_MAX: usize = 8 << 10;

/// A value that is stored outside its entry's allocation: anything but a short string or a small hash.
#[derive(Debug)]
pub(crate) enum Value {
    /// A string that is too long to store inline.
    #[allow(clippy::box_collection, reason = "every entry has room for the largest variant")]
    Bytes(Box<Vec<u8>>),
    Hash(Box<Hash>),
    /// A hash with expiring fields.
    ExpiringHash(Box<ExpiringHash>),
    List(Box<List>),
    Set(Box<Set>),
    SortedSet(Box<SortedSet>),
    Stream(Box<Stream>),
    /// A value that is stored in the disk tier.
    Cold(Box<Cold>),
}

/// A value, wherever it is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ValueRef<'a> {
    String(&'a [u8]),
    Hash(HashRef<'a>),
    List(&'a List),
    Set(&'a Set),
    SortedSet(&'a SortedSet),
    Stream(&'a Stream),
    /// Provides only its kind and its digest. The value is loaded before any command that needs more runs: see
    /// `engine::warm`.
    Cold(&'a Cold),
}

/// The type of a value, as TYPE reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    String,
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
}

impl Kind {
    pub(crate) const ALL: [Self; 6] = [Self::String, Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }
}

impl Value {
    /// Prefetches the next step on the path to the value's first bytes, as a table does for a lookup. Returns whether
    /// another step follows.
    pub(crate) fn prefetch(&self, step: u8) -> bool {
        match (self, step) {
            (Self::Bytes(bytes), 0) => prefetch(&**bytes),
            (Self::Hash(hash), 0) => prefetch(&**hash),
            (Self::List(list), 0) => prefetch(&**list),
            (Self::Set(set), 0) => prefetch(&**set),
            (Self::SortedSet(set), 0) => prefetch(&**set),
            (Self::List(list), _) => return list.prefetch(step - 1),
            _ => {
                let address = match self.view() {
                    ValueRef::String(bytes) => bytes.as_ptr(),
                    ValueRef::Hash(HashRef::Packed(fields)) => fields.bytes().as_ptr(),
                    ValueRef::Hash(HashRef::Table(fields)) => from_ref(fields).cast(),
                    ValueRef::Set(Set::Packed(members)) => members.view().bytes().as_ptr(),
                    ValueRef::Set(Set::Table { members, .. }) => from_ref(&**members).cast(),
                    ValueRef::SortedSet(SortedSet::Packed(members)) => members.view().bytes().as_ptr(),
                    ValueRef::SortedSet(SortedSet::Indexed { by_member, .. }) => from_ref(&**by_member).cast(),
                    _ => return false,
                };
                prefetch(address);
                return false;
            }
        }
        true
    }

    /// Whether it is a collection that finds its elements by their hashes.
    pub(crate) fn has_table(&self) -> bool {
        matches!(
            self.view(),
            ValueRef::Hash(HashRef::Table(_))
                | ValueRef::Set(Set::Table { .. })
                | ValueRef::SortedSet(SortedSet::Indexed { .. })
        )
    }

    /// Prefetches one step of a lookup in the value's table: see [`HashTable::prefetch`](super::HashTable::prefetch).
    pub(crate) fn prefetch_lookup(&self, hash: u64, step: u8) -> bool {
        match self.view() {
            ValueRef::Hash(HashRef::Table(fields)) => fields.prefetch(hash, step),
            ValueRef::Set(Set::Table { members, .. }) => members.prefetch(hash, step),
            ValueRef::SortedSet(SortedSet::Indexed { by_member, .. }) => by_member.prefetch(hash, step),
            _ => false,
        }
    }

    /// Prefetches the element that most likely has this hash.
    pub(crate) fn prefetch_element(&self, hash: u64) {
        let address = match self.view() {
            ValueRef::Hash(HashRef::Table(fields)) => fields.get(hash, |_| true).map(Thin::as_ptr),
            ValueRef::Set(Set::Table { members, .. }) => members.get(hash, |_| true).map(Thin::as_ptr),
            ValueRef::SortedSet(SortedSet::Indexed { by_member, .. }) => {
                by_member.get(hash, |_| true).map(ScoredMember::as_ptr)
            }
            _ => None,
        };
        address.into_iter().for_each(|address| prefetch_lines(address, 2));
    }

    pub(crate) fn view(&self) -> ValueRef<'_> {
        match self {
            Self::Bytes(bytes) => ValueRef::String(bytes),
            Self::Hash(hash) => ValueRef::Hash(hash.view()),
            Self::ExpiringHash(hash) => ValueRef::Hash(HashRef::Expiring(hash.view())),
            Self::List(list) => ValueRef::List(list),
            Self::Set(set) => ValueRef::Set(set),
            Self::SortedSet(set) => ValueRef::SortedSet(set),
            Self::Stream(stream) => ValueRef::Stream(stream),
            Self::Cold(cold) => ValueRef::Cold(cold),
        }
    }

    /// The memory that the value uses outside its entry.
    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Bytes(bytes) => size_of::<Vec<u8>>() + bytes.capacity(),
            Self::Hash(hash) => size_of::<Hash>() + hash.heap_bytes(),
            Self::ExpiringHash(hash) => size_of::<ExpiringHash>() + hash.heap_bytes(),
            Self::List(list) => size_of::<List>() + list.heap_bytes(),
            Self::Set(set) => size_of::<Set>() + set.heap_bytes(),
            Self::SortedSet(set) => size_of::<SortedSet>() + set.heap_bytes(),
            Self::Stream(stream) => size_of::<Stream>() + stream.heap_bytes(),
            Self::Cold(_) => size_of::<Cold>(),
        }
    }

    /// Whether the value should be freed lazily, by a background thread.
    pub(crate) fn is_slow_to_drop(&self) -> bool {
        let pieces = match self {
            Self::Bytes(_) | Self::Cold(_) => 1,
            Self::Hash(hash) => hash.len(),
            Self::ExpiringHash(hash) => hash.fields.len(),
            Self::List(list) => list.len(),
            Self::Set(set) => set.len(),
            Self::SortedSet(set) => set.len(),
            Self::Stream(stream) => stream.len(),
        };
        pieces > DROP_PIECES_MAX || self.heap_bytes() > DROP_BYTES_MAX
    }

    /// Drops about `count` elements of a large collection that is being freed, and returns how many. After 0, the rest
    /// is quick to drop.
    pub(super) fn drop_some(&mut self, count: usize) -> usize {
        match self {
            Self::Hash(hash) => hash.drop_some(),
            Self::ExpiringHash(hash) => hash.drop_some(count),
            Self::Set(set) => set.drop_some(),
            Self::SortedSet(set) => set.drop_some(count),
            Self::Stream(stream) => stream.drop_some(count),
            // A list is quick to drop, since each block holds many elements.
            Self::Bytes(_) | Self::List(_) | Self::Cold(_) => 0,
        }
    }

    /// The address of the value's box.
    pub(super) fn as_ptr(&self) -> *const u8 {
        match self {
            Self::Bytes(bytes) => from_ref::<Vec<u8>>(bytes).cast(),
            Self::Hash(hash) => from_ref(&**hash).cast(),
            Self::ExpiringHash(hash) => from_ref(&**hash).cast(),
            Self::List(list) => from_ref(&**list).cast(),
            Self::Set(set) => from_ref(&**set).cast(),
            Self::SortedSet(set) => from_ref(&**set).cast(),
            Self::Stream(stream) => from_ref(&**stream).cast(),
            Self::Cold(cold) => from_ref(&**cold).cast(),
        }
    }

    /// Moves the value into a new box.
    pub(super) fn reboxed(self) -> Self {
        match self {
            Self::Bytes(bytes) => Self::Bytes(reboxed(bytes)),
            Self::Hash(hash) => Self::Hash(reboxed(hash)),
            Self::ExpiringHash(hash) => Self::ExpiringHash(reboxed(hash)),
            Self::List(list) => Self::List(reboxed(list)),
            Self::Set(set) => Self::Set(reboxed(set)),
            Self::SortedSet(set) => Self::SortedSet(reboxed(set)),
            Self::Stream(stream) => Self::Stream(reboxed(stream)),
            Self::Cold(cold) => Self::Cold(reboxed(cold)),
        }
    }

    /// Moves a few dozen of its allocations out of sparse pages. Returns where to continue, if there are more.
    pub(super) fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        match self {
            Self::Bytes(bytes) => {
                relocator.vec(bytes);
                None
            }
            Self::Hash(hash) => hash.defragment(from, relocator),
            Self::ExpiringHash(hash) => hash.defragment(from, relocator),
            Self::List(list) => list.defragment(from, relocator),
            Self::Set(set) => set.defragment(from, relocator),
            Self::SortedSet(set) => set.defragment(from, relocator),
            Self::Stream(stream) => stream.defragment(from, relocator),
            Self::Cold(_) => None,
        }
    }

    /// Whether it is a collection without elements, whose key must be deleted.
    pub(crate) fn is_empty_collection(&self) -> bool {
        match self {
            // A stream without entries still has its last id and its groups.
            Self::Bytes(_) | Self::Stream(_) | Self::Cold(_) => false,
            Self::Hash(hash) => hash.len() == 0,
            Self::ExpiringHash(hash) => hash.fields.len() == 0,
            Self::List(list) => list.len() == 0,
            Self::Set(set) => set.len() == 0,
            Self::SortedSet(set) => set.len() == 0,
        }
    }
}

impl<'a> ValueRef<'a> {
    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::String(_) => Kind::String,
            Self::Hash(_) => Kind::Hash,
            Self::List(_) => Kind::List,
            Self::Set(_) => Kind::Set,
            Self::SortedSet(_) => Kind::SortedSet,
            Self::Stream(_) => Kind::Stream,
            Self::Cold(cold) => cold.kind,
        }
    }

    /// The name that OBJECT ENCODING reports: the Redis encoding that is closest to how the value is stored here.
    pub(crate) fn encoding(self) -> &'static str {
        match self {
            Self::String(bytes) if is_int(bytes) => "int",
            Self::String(bytes) if bytes.len() <= EMBEDDED_BYTES_MAX => "embstr",
            Self::String(_) => "raw",
            Self::Hash(hash) if hash.is_packed() => "listpack",
            Self::Hash(_) => "hashtable",
            Self::List(list) if list.estimated_bytes() <= LISTPACK_BYTES_MAX => "listpack",
            Self::List(_) => "quicklist",
            Self::Set(set) if set.is_packed() && set.iter().all(|member| parse_int(member).is_some()) => "intset",
            Self::Set(set) if set.is_packed() => "listpack",
            Self::Set(_) => "hashtable",
            Self::SortedSet(set) if set.is_packed() => "listpack",
            Self::SortedSet(_) => "skiplist",
            Self::Stream(_) => "stream",
            Self::Cold(_) => "cold",
        }
    }

    /// The bytes of a string; `None` for the other kinds.
    pub(crate) fn string(self) -> Option<&'a [u8]> {
        match self {
            Self::String(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Calls `read` with the bytes of a string. `None` for the other kinds.
    pub(crate) fn with_string<R>(self, read: impl FnOnce(&[u8]) -> R) -> Option<R> {
        self.string().map(read)
    }

    /// A digest of the value's contents, independent of how it is stored.
    pub(crate) fn digest(self) -> u64 {
        match self {
            Self::String(bytes) => digest_of(1, &[bytes]),
            Self::Hash(hash) => {
                let fields = sum(hash.iter().map(|(field, value)| digest_of(2, &[field, value])));
                let expiries = hash.expiries().map(|(field, at)| digest_of(6, &[&at.0.to_le_bytes(), field]));
                fields.wrapping_add(sum(expiries))
            }
            Self::Set(set) => sum(set.iter().map(|member| digest_of(3, &[member]))),
            Self::SortedSet(set) => {
                sum(set.iter().map(|(member, score)| digest_of(4, &[&score.to_le_bytes(), member])))
            }
            Self::Stream(stream) => stream.digest(),
            Self::Cold(cold) => cold.digest,
            Self::List(list) => sum(list
                .range(0, usize::MAX)
                .zip(0u64..)
                .map(|(element, index)| digest_of(5, &[&index.to_le_bytes(), element]))),
        }
    }
}

/// Whether a string is an integer in canonical form, which is at most 20 bytes long.
fn is_int(bytes: &[u8]) -> bool {
    bytes.len() <= 20 && parse_int(bytes).is_some()
}

/// Digests are compared between members, so their seed is the same everywhere.
const DIGEST_SEED: Seed = Seed([0x52_69_6e_67, 0x6d_61_73_74]);

pub(crate) fn digest_of(tag: u8, parts: &[&[u8]]) -> u64 {
    // Each part's hash seeds the next, so that ("ab", "c") and ("a", "bc") differ.
    let Seed([k0, k1]) = DIGEST_SEED;
    parts.iter().fold(u64::from(tag), |before, part| Seed([k0 ^ before, k1]).hash(part))
}

fn sum(digests: impl Iterator<Item = u64>) -> u64 {
    digests.fold(0, u64::wrapping_add)
}
