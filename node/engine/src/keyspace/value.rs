//! Values: what a key can hold.
//!
//! Each data type has a module that implements [`DataType`] and [`Stored`]. This file lists the types, and its three
//! macros dispatch to them statically. Bloom filters and HyperLogLogs are strings, and geo indexes are sorted sets.

mod data_type;
mod digest;
mod hashes;
pub(super) mod item;
pub(super) mod json;
mod lists;
mod parts;
mod scan;
mod sets;
mod sorted_sets;
pub(crate) mod streams;
mod strings;

use std::borrow::Cow;
use std::ptr::from_ref;
use std::sync::Arc;

pub(crate) use data_type::DataType;
pub(super) use data_type::Stored;
pub(crate) use digest::{Sha1Sum, digest_of};
pub(crate) use hashes::{ExpiringHash, Hash, HashRef};
pub(crate) use item::Item;
pub(crate) use json::JsonRef;
pub(crate) use lists::{List, ListRef};
pub(crate) use parts::{ITEM_BYTES, Part, PartDigest, Parts};
pub use scan::ScanPosition;
pub(crate) use scan::ValueScan;
pub(crate) use sets::{Set, SetRef};
use sorted_sets::ScoredMember;
pub(crate) use sorted_sets::{SortedSet, SortedSetRef};
pub(crate) use streams::{Consumer, EntryId, Fields, Group, NO_OWNER, Pending, Stream, StreamChange, StreamPosition};

use super::cold::Cold;
use super::hash::Seed;
use super::prefetch::{prefetch, prefetch_lines};
use super::relocator::{DefragCursor, Relocator, reboxed};
use super::thin::Thin;
use crate::dictionary::{Compressed, Damaged, Dictionary};
use crate::record::Change;

/// A value with more elements or more bytes than these is freed lazily, by a background thread.
const DROP_PIECES_MAX: usize = 64;
const DROP_BYTES_MAX: usize = 8 << 20;

/// A value that is stored outside its entry's allocation: anything but a short string or a small collection.
#[derive(Debug)]
pub(crate) enum Value {
    /// A string that is too long to store inline. Unsent replies and copies of the key may share it.
    Bytes(Arc<Vec<u8>>),
    /// The dictionary of a compressed string. The entry itself holds the frame.
    Compressed(Arc<Dictionary>),
    Hash(Box<Hash>),
    /// A hash with expiring fields.
    ExpiringHash(Box<ExpiringHash>),
    List(Box<List>),
    Set(Box<Set>),
    SortedSet(Box<SortedSet>),
    Stream(Box<Stream>),
    /// The text of a JSON document.
    Json(Arc<Vec<u8>>),
    /// A value that is stored in the disk tier.
    Cold(Box<Cold>),
}

/// A value, wherever it is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ValueRef<'a> {
    String(&'a [u8]),
    Compressed(Compressed<'a>),
    Hash(HashRef<'a>),
    List(ListRef<'a>),
    Set(SetRef<'a>),
    SortedSet(SortedSetRef<'a>),
    Stream(&'a Stream),
    Json(JsonRef<'a>),
    /// Provides only its kind and its digest. The value is loaded before any command that needs more runs: see
    /// `engine::cold_load`.
    Cold(&'a Cold),
}

/// Why a value cannot be read as a string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StringError {
    WrongType,
    Damaged,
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
    Json,
}

/// Evaluates `$body` with `$value` bound to the [`DataType`] in a [`ValueRef`], or `$otherwise` for a cold or a
/// compressed value.
macro_rules! with_value {
    ($any:expr, $value:ident => $body:expr, _ => $otherwise:expr) => {
        match $any {
            $crate::keyspace::ValueRef::String($value) => $body,
            $crate::keyspace::ValueRef::Hash($value) => $body,
            $crate::keyspace::ValueRef::List($value) => $body,
            $crate::keyspace::ValueRef::Set($value) => $body,
            $crate::keyspace::ValueRef::SortedSet($value) => $body,
            $crate::keyspace::ValueRef::Stream($value) => $body,
            $crate::keyspace::ValueRef::Json($value) => $body,
            $crate::keyspace::ValueRef::Cold(_) | $crate::keyspace::ValueRef::Compressed(_) => $otherwise,
        }
    };
}

/// Evaluates `$body` with `$type` as the name of a [`Kind`]'s [`DataType`].
macro_rules! with_kind {
    ($kind:expr, $type:ident => $body:expr) => {
        match $kind {
            $crate::keyspace::Kind::String => with_kind!(@ $type = &'static [u8], $body),
            $crate::keyspace::Kind::Hash => with_kind!(@ $type = $crate::keyspace::HashRef<'static>, $body),
            $crate::keyspace::Kind::List => with_kind!(@ $type = $crate::keyspace::ListRef<'static>, $body),
            $crate::keyspace::Kind::Set => with_kind!(@ $type = $crate::keyspace::SetRef<'static>, $body),
            $crate::keyspace::Kind::SortedSet => with_kind!(@ $type = $crate::keyspace::SortedSetRef<'static>, $body),
            $crate::keyspace::Kind::Stream => with_kind!(@ $type = &'static $crate::keyspace::Stream, $body),
            $crate::keyspace::Kind::Json => with_kind!(@ $type = $crate::keyspace::JsonRef<'static>, $body),
        }
    };
    (@ $type:ident = $actual:ty, $body:expr) => {{
        type $type = $actual;
        $body
    }};
}

/// Evaluates `$body` with `$stored` bound to the boxed [`Stored`] in a [`Value`].
macro_rules! with_stored {
    ($value:expr, $stored:ident => $body:expr) => {
        match $value {
            Value::Bytes($stored) | Value::Json($stored) => $body,
            Value::Compressed($stored) => $body,
            Value::Hash($stored) => $body,
            Value::ExpiringHash($stored) => $body,
            Value::List($stored) => $body,
            Value::Set($stored) => $body,
            Value::SortedSet($stored) => $body,
            Value::Stream($stored) => $body,
            Value::Cold($stored) => $body,
        }
    };
}

pub(crate) use {with_kind, with_value};

impl Kind {
    pub(crate) const ALL: [Self; 7] =
        [Self::String, Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream, Self::Json];

    pub(crate) fn name(self) -> &'static str {
        with_kind!(self, Type => Type::NAME)
    }
}

impl Value {
    /// Prefetches the next step on the path to the value's first bytes, as a table does for a lookup. Returns whether
    /// another step follows.
    pub(crate) fn prefetch(&self, step: u8) -> bool {
        match (self, step) {
            (Self::Bytes(bytes) | Self::Json(bytes), 0) => prefetch(&**bytes),
            (Self::Hash(hash), 0) => prefetch(&**hash),
            (Self::List(list), 0) => prefetch(&**list),
            (Self::Set(set), 0) => prefetch(&**set),
            (Self::SortedSet(set), 0) => prefetch(&**set),
            (Self::List(list), _) => return list.prefetch(step - 1),
            _ => {
                let address = match self.view() {
                    ValueRef::String(bytes) => bytes.as_ptr(),
                    ValueRef::Json(document) => document.text().as_ptr(),
                    ValueRef::Hash(HashRef::Packed(fields)) => fields.lookup_start(),
                    ValueRef::Hash(HashRef::Table(fields)) => from_ref(fields).cast(),
                    ValueRef::Set(SetRef::Ints(members)) => members.as_ptr(),
                    ValueRef::Set(SetRef::Packed(members)) => members.lookup_start(),
                    ValueRef::Set(SetRef::Table(members)) => from_ref(members).cast(),
                    ValueRef::SortedSet(SortedSetRef::Packed(members)) => members.lookup_start(),
                    ValueRef::SortedSet(SortedSetRef::Indexed { by_member, .. }) => from_ref(by_member).cast(),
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
                | ValueRef::Set(SetRef::Table(_))
                | ValueRef::SortedSet(SortedSetRef::Indexed { .. })
        )
    }

    /// Prefetches one step of a lookup in the value's table: see [`HashTable::prefetch`](super::HashTable::prefetch).
    pub(crate) fn prefetch_lookup(&self, hash: u64, step: u8) -> bool {
        match self.view() {
            ValueRef::Hash(HashRef::Table(fields)) => fields.prefetch(hash, step),
            ValueRef::Set(SetRef::Table(members)) => members.prefetch(hash, step),
            ValueRef::SortedSet(SortedSetRef::Indexed { by_member, .. }) => by_member.prefetch(hash, step),
            _ => false,
        }
    }

    /// Prefetches the element that most likely has this hash.
    pub(crate) fn prefetch_element(&self, hash: u64) {
        let address = match self.view() {
            ValueRef::Hash(HashRef::Table(fields)) => fields.get(hash, |_| true).map(Thin::as_ptr),
            ValueRef::Set(SetRef::Table(members)) => members.get(hash, |_| true).map(Thin::as_ptr),
            ValueRef::SortedSet(SortedSetRef::Indexed { by_member, .. }) => {
                by_member.get(hash, |_| true).map(ScoredMember::as_ptr)
            }
            _ => None,
        };
        address.into_iter().for_each(|address| prefetch_lines(address, 2));
    }

    /// A compressed string lacks its frame here: use [`Entry::value`](super::Entry::value) to read it.
    pub(crate) fn view(&self) -> ValueRef<'_> {
        match self {
            Self::Bytes(bytes) => ValueRef::String(bytes),
            Self::Compressed(dictionary) => ValueRef::Compressed(Compressed { dictionary, bytes: &[] }),
            Self::Hash(hash) => ValueRef::Hash(hash.view()),
            Self::ExpiringHash(hash) => ValueRef::Hash(HashRef::Expiring(hash.view())),
            Self::List(list) => ValueRef::List(list.view()),
            Self::Set(set) => ValueRef::Set(set.view()),
            Self::SortedSet(set) => ValueRef::SortedSet(set.view()),
            Self::Stream(stream) => ValueRef::Stream(stream),
            Self::Json(text) => ValueRef::Json(JsonRef(text)),
            Self::Cold(cold) => ValueRef::Cold(cold),
        }
    }

    /// Applies a change to the elements of a hash, set, sorted set or list. Returns false, and changes nothing, if the
    /// change does not fit the value.
    pub(super) fn change_collection(&mut self, seed: Seed, change: &Change<'_>) -> bool {
        let to_usize = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        match (&mut *self, *change) {
            (Self::Hash(hash), Change::HashSet { field, value }) => hash.set(seed, field, value),
            (Self::Hash(hash), Change::HashDel { field }) => return hash.remove(seed, field),
            (Self::Hash(hash), Change::HashExpire { field, at }) if hash.view().get(seed, field).is_some() => {
                if at.is_some() {
                    let mut expiring = Box::new(ExpiringHash::new(seed, std::mem::take(&mut **hash)));
                    expiring.change(change);
                    *self = Self::ExpiringHash(expiring);
                }
            }
            (Self::ExpiringHash(hash), _) => {
                let fits = hash.change(change);
                if let Some(fields) = hash.take_if_persistent() {
                    *self = Self::Hash(Box::new(fields));
                }
                return fits;
            }
            (Self::Set(set), Change::SetAdd { member }) => set.add(seed, member),
            (Self::Set(set), Change::SetDel { member }) => return set.remove(seed, member),
            (Self::SortedSet(set), Change::ZSet { member, score }) if !score.is_nan() => set.set(seed, member, score),
            (Self::SortedSet(set), Change::ZDel { member }) => return set.remove(seed, member),
            (Self::List(list), Change::ListInsert { index, value }) => return list.insert(to_usize(index), value),
            (Self::List(list), Change::ListReplace { index, value }) => return list.replace(to_usize(index), value),
            (Self::List(list), Change::ListRemove { index, count }) => {
                return list.remove(to_usize(index), to_usize(count));
            }
            _ => return false,
        }
        true
    }

    /// A copy of the value, unless it is in the disk tier. Strings and the elements of tables are shared until
    /// they change, but each copy is accounted in full.
    pub(super) fn duplicate(&self) -> Option<Self> {
        Some(match self {
            Self::Bytes(bytes) => Self::Bytes(Arc::clone(bytes)),
            Self::Compressed(dictionary) => Self::Compressed(Arc::clone(dictionary)),
            Self::Hash(hash) => Self::Hash(hash.clone()),
            Self::ExpiringHash(hash) => Self::ExpiringHash(hash.clone()),
            Self::List(list) => Self::List(list.clone()),
            Self::Set(set) => Self::Set(set.clone()),
            Self::SortedSet(set) => Self::SortedSet(set.clone()),
            Self::Stream(stream) => Self::Stream(stream.clone()),
            Self::Json(text) => Self::Json(Arc::clone(text)),
            Self::Cold(_) => return None,
        })
    }

    /// See [`Stored::expansion_bytes`].
    pub(super) fn expansion_bytes(&self) -> usize {
        with_stored!(self, stored => stored.expansion_bytes())
    }

    /// The memory that the value uses outside its entry.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.box_bytes() + with_stored!(self, stored => stored.heap_bytes())
    }

    /// A dictionary is shared, and counted once for the whole engine.
    fn box_bytes(&self) -> usize {
        if matches!(self, Self::Compressed(_)) { 0 } else { with_stored!(self, stored => size_of_val(&**stored)) }
    }

    /// Whether the value should be freed lazily, by a background thread.
    pub(crate) fn is_slow_to_drop(&self) -> bool {
        with_stored!(self, stored => stored.element_count()) > DROP_PIECES_MAX || self.heap_bytes() > DROP_BYTES_MAX
    }

    /// See [`Stored::drop_some`].
    pub(super) fn drop_some(&mut self, count: usize) -> usize {
        with_stored!(self, stored => stored.drop_some(count))
    }

    /// The address of the value's box.
    pub(super) fn as_ptr(&self) -> *const u8 {
        with_stored!(self, stored => from_ref(&**stored).cast())
    }

    /// Moves the value into a new box.
    pub(super) fn reboxed(self) -> Self {
        let unless_shared =
            |mut bytes: Arc<Vec<u8>>| Arc::get_mut(&mut bytes).map(std::mem::take).map_or(bytes, Arc::new);
        match self {
            Self::Bytes(bytes) => Self::Bytes(unless_shared(bytes)),
            Self::Json(text) => Self::Json(unless_shared(text)),
            Self::Compressed(_) => self,
            Self::Hash(hash) => Self::Hash(reboxed(hash)),
            Self::ExpiringHash(hash) => Self::ExpiringHash(reboxed(hash)),
            Self::List(list) => Self::List(reboxed(list)),
            Self::Set(set) => Self::Set(reboxed(set)),
            Self::SortedSet(set) => Self::SortedSet(reboxed(set)),
            Self::Stream(stream) => Self::Stream(reboxed(stream)),
            Self::Cold(cold) => Self::Cold(reboxed(cold)),
        }
    }

    /// See [`Stored::defragment`].
    pub(super) fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        with_stored!(self, stored => stored.defragment(from, relocator))
    }

    /// See [`Stored::check`].
    #[cfg(debug_assertions)]
    pub(super) fn check(&self, seed: Seed) -> crate::invariant::Checked {
        with_stored!(self, stored => stored.check(seed))
    }

    /// See [`Stored::is_empty_collection`].
    pub(crate) fn is_empty_collection(&self) -> bool {
        with_stored!(self, stored => stored.is_empty_collection())
    }
}

impl<'a> ValueRef<'a> {
    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::Cold(cold) => cold.kind,
            _ => with_value!(self, value => kind_of(value), _ => Kind::String),
        }
    }

    /// See [`DataType::encoding`].
    pub(crate) fn encoding(self) -> &'static str {
        let encoding = self.with_plain(|value| with_value!(value, value => value.encoding(), _ => "cold"));
        encoding.unwrap_or("raw")
    }

    /// The bytes of a string.
    #[inline]
    pub(crate) fn string(self) -> Result<Cow<'a, [u8]>, StringError> {
        match self {
            Self::String(bytes) => Ok(Cow::Borrowed(bytes)),
            Self::Compressed(compressed) => compressed.decompress().map(Cow::Owned).map_err(|_| StringError::Damaged),
            _ => Err(StringError::WrongType),
        }
    }

    /// Calls `read` with the bytes of a string.
    #[inline]
    pub(crate) fn with_string<R>(self, read: impl FnOnce(&[u8]) -> R) -> Result<R, StringError> {
        self.string().map(|bytes| read(&bytes))
    }

    /// The length of a string, without decompressing it. `None` for the other kinds.
    pub(crate) fn string_len(self) -> Option<usize> {
        match self {
            Self::String(bytes) => Some(bytes.len()),
            Self::Compressed(compressed) => Some(compressed.len()),
            _ => None,
        }
    }

    /// Calls `read` with the value, which is decompressed first if necessary.
    pub(crate) fn with_plain<R>(self, read: impl FnOnce(ValueRef<'_>) -> R) -> Result<R, Damaged> {
        match self {
            Self::Compressed(compressed) => Ok(read(ValueRef::String(&compressed.decompress()?))),
            _ => Ok(read(self)),
        }
    }

    /// A digest of the value's contents, independent of how it is stored. It is 0 for a damaged string.
    pub(crate) fn digest(self) -> u64 {
        let digest = |value: ValueRef<'_>| match value {
            ValueRef::Cold(cold) => cold.digest,
            _ => with_value!(value, value => value.digest(), _ => 0),
        };
        self.with_plain(digest).unwrap_or(0)
    }
}

fn kind_of<'a, Type: DataType<'a>>(_: Type) -> Kind {
    Type::KIND
}
