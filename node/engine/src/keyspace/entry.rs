//! An entry: a key, its value, its expiry and how recently or how often it was used.

mod collections;
mod compressed;

use std::fmt;
use std::sync::Arc;

use ringmaster_ring::Database;

use super::block::{AREA_BYTES_MAX, Area, Block};
use super::cold::Cold;
use super::extension::{Extension, Marks};
use super::hash::Seed;
use super::prefetch::prefetch_lines;
use super::relocator::Relocator;
use super::size_class::{allocated, heap_allocated};
use super::table::{Element, POINTER_BYTES};
use super::usage::Usage;
use super::value::{DataType, Value, ValueRef, digest_of, with_value};
use crate::invariant::OrBug;
use crate::record::{BadRecord, Change};
use crate::time::UnixMs;

/// A longer string gets a separate allocation, so that a growing string does not reallocate the entry each time.
const SHORT_BYTES_MAX: usize = 1 << 10;
const _: () = assert!(SHORT_BYTES_MAX <= AREA_BYTES_MAX);

pub(crate) struct Entry(Block);

impl Element for Entry {
    fn hash(&self, seed: Seed) -> u64 {
        seed.hash_key(self.db(), self.key())
    }

    fn prefetch_hashed(&self) {
        self.prefetch(1);
    }

    fn tag(&self) -> u16 {
        self.0.tag()
    }

    fn set_tag(&mut self, tag: u16) {
        self.0.set_tag(tag);
    }
}

impl Entry {
    pub(crate) fn new(db: Database, key: &[u8], value: Value) -> Self {
        Self(Block::with_value(db, key, value, None))
    }

    /// An entry with a string.
    pub(crate) fn string(db: Database, key: &[u8], string: &[u8], expires_at: Option<UnixMs>) -> Self {
        let expires = expires_at.map(encode_expiry);
        Self(if string.len() <= SHORT_BYTES_MAX {
            Block::with_area(db, key, Area::String, &[string], expires)
        } else {
            Block::with_value(db, key, Value::Bytes(Arc::new(string.to_vec())), expires)
        })
    }

    /// Creates an entry with a string and an extension (memcached metadata and tags). `stamp`, the tag flush counter at
    /// the time of the write, is stored only if there are tags.
    pub(super) fn extended(
        (db, key): (Database, &[u8]),
        string: &[u8],
        expires_at: Option<UnixMs>,
        extension: &Extension<'_>,
        stamp: u64,
    ) -> Self {
        with_parts(extension, stamp, |parts| {
            let expires = expires_at.map(encode_expiry);
            Self(if string.len() <= SHORT_BYTES_MAX {
                Block::extended_area(db, key, Area::String, &[string], expires, parts)
            } else {
                Block::extended_value(db, key, Value::Bytes(Arc::new(string.to_vec())), expires, parts)
            })
        })
    }

    #[inline]
    pub(super) fn may_be_extended(&self) -> bool {
        self.0.may_be_extended()
    }

    #[inline]
    pub(crate) fn extension(&self) -> Extension<'_> {
        if self.may_be_extended() { self.stamped_extension().0 } else { Extension::default() }
    }

    pub(crate) fn marks(&self) -> Marks {
        self.extension().marks
    }

    /// The extension, and the entry's stamp: the tag flush counter at the time of the write (0 without tags).
    pub(super) fn stamped_extension(&self) -> (Extension<'_>, u64) {
        let Extension { marks, tags } = Extension::read(self.0.extension()).or_bug();
        let (stamp, tags) = tags.split_last().unwrap_or((&[0; 8], &[]));
        (Extension { marks, tags }, u64::from_le_bytes(*stamp))
    }

    /// Sets a string's memcached metadata and its stamp (the tag flush counter at the time of the write), keeping its
    /// tags.
    pub(super) fn set_marks(&mut self, marks: Marks, stamp: u64) {
        let tags = self.extension().tags.to_vec();
        with_parts(&Extension { marks, tags: &tags }, stamp, |parts| {
            if !self.0.overwrite_extension(parts) {
                let db = self.0.db();
                let key = self.0.key().to_vec();
                let expires = self.expires_at().map(encode_expiry);
                let other = self.move_into_extended(db, &key, expires, parts);
                drop(self.replace(other));
            }
        });
    }

    /// Prefetches the entry's first cache lines.
    #[inline]
    pub(crate) fn prefetch(&self, lines: usize) {
        prefetch_lines(self.0.as_ptr(), lines);
    }

    /// The value, unless it is stored inline in the entry's allocation.
    #[inline]
    pub(crate) fn heap_value(&self) -> Option<&Value> {
        self.0.value()
    }

    pub(crate) fn has_key(&self, db: Database, key: &[u8]) -> bool {
        self.0.key() == key && self.0.db() == db
    }

    pub(crate) fn db(&self) -> Database {
        self.0.db()
    }

    /// Moves the entry between two of the databases 0 to 15. If it has tags, it gets the tag flush counter `stamp`, so
    /// that earlier tag flushes in its new database do not invalidate it.
    pub(super) fn set_db(&mut self, db: Database, stamp: u64) {
        self.0.set_db(db);
        if !self.extension().tags.is_empty() {
            self.set_marks(self.marks(), stamp);
        }
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.0.key()
    }

    pub(crate) fn value(&self) -> ValueRef<'_> {
        match (self.0.area(), self.0.value()) {
            (_, Some(value)) => self.compressed().map_or_else(|| value.view(), ValueRef::Compressed),
            (Some((Area::Collection, area)), None) => collections::view(area),
            (area, None) => ValueRef::String(area.unwrap_or((Area::String, &[])).1),
        }
    }

    /// The entry's stub, if its value is in the disk tier.
    #[inline]
    pub(crate) fn cold(&self) -> Option<&Cold> {
        match self.0.value() {
            Some(Value::Cold(cold)) => Some(cold),
            _ => None,
        }
    }

    pub(crate) fn cold_mut(&mut self) -> Option<&mut Cold> {
        match self.0.value_mut() {
            Some(Value::Cold(cold)) => Some(cold),
            _ => None,
        }
    }

    /// Returns a new entry with the same key, expiry and extension, and another value.
    pub(super) fn with_value(&self, value: Value) -> Self {
        Self(Block::extended_value(
            self.db(),
            self.key(),
            value,
            self.expires_at().map(encode_expiry),
            &[self.0.extension()],
        ))
    }

    /// Like [`Entry::with_value`], for a string.
    pub(crate) fn with_string(&self, string: &[u8]) -> Self {
        let (extension, stamp) = self.stamped_extension();
        Self::extended((self.db(), self.key()), string, self.expires_at(), &extension, stamp)
    }

    /// When the next field of a hash expires.
    pub(crate) fn next_field_expiry(&self) -> Option<UnixMs> {
        match self.0.value() {
            Some(Value::ExpiringHash(hash)) => hash.next_expiry(),
            _ => None,
        }
    }

    /// Like [`Entry::heap_value`], but mutable.
    pub(crate) fn value_mut(&mut self) -> Option<&mut Value> {
        self.0.value_mut()
    }

    pub(crate) fn is_empty_collection(&self) -> bool {
        // The area of an empty collection has only its header.
        self.0.value().is_some_and(Value::is_empty_collection) || matches!(self.0.area(), Some((Area::Collection, [_])))
    }

    pub(crate) fn expires_at(&self) -> Option<UnixMs> {
        let at = self.0.expires();
        (at > 0).then_some(UnixMs(at))
    }

    /// Whether the entry has an expiry. Avoids reading the entry's memory if it never had one.
    pub(super) fn has_expiry(&self) -> bool {
        self.0.may_expire() && self.expires_at().is_some()
    }

    pub(crate) fn set_expires_at(&mut self, at: Option<UnixMs>) {
        let at = at.map_or(0, encode_expiry);
        if self.0.set_expires(at) || at == 0 {
            return;
        }
        let db = self.0.db();
        let key = self.0.key().to_vec();
        let roomier = self.move_into_new(db, &key, Some(at));
        drop(self.replace(roomier));
    }

    /// Returns this entry under another key.
    pub(crate) fn renamed(mut self, db: Database, key: &[u8]) -> Self {
        let expires = self.expires_at().map(encode_expiry);
        self.move_into_new(db, key, expires)
    }

    /// Returns a copy of the value, the expiry and the extension under another key. `None` if the value is in the disk
    /// tier.
    pub(crate) fn duplicate(&self, db: Database, key: &[u8]) -> Option<Self> {
        let expires = self.expires_at().map(encode_expiry);
        let extension = &[self.0.extension()];
        if let Some(compressed) = self.compressed() {
            return Some(Self::of_compressed((db, key), compressed, expires, extension));
        }
        Some(Self(match self.0.area() {
            Some((area, bytes)) => Block::extended_area(db, key, area, &[bytes], expires, extension),
            None => Block::extended_value(db, key, self.0.value()?.duplicate()?, expires, extension),
        }))
    }

    /// Moves the value and the extension into a new entry. `self` must not be used afterwards, except to drop it.
    fn move_into_new(&mut self, db: Database, key: &[u8], expires: Option<u64>) -> Self {
        let extension = self.0.extension().to_vec();
        self.move_into_extended(db, key, expires, &[&extension])
    }

    /// Like [`Entry::move_into_new`], but the new entry's extension is the concatenated slices of `extension`.
    fn move_into_extended(&mut self, db: Database, key: &[u8], expires: Option<u64>, extension: &[&[u8]]) -> Self {
        if let Some(compressed) = self.compressed() {
            return Self::of_compressed((db, key), compressed, expires, extension);
        }
        Self(match self.0.area() {
            Some((area, bytes)) => Block::extended_area(db, key, area, &[bytes], expires, extension),
            None => {
                let mut other = Block::extended_value(db, key, placeholder(), expires, extension);
                if let (Some(new), Some(old)) = (other.value_mut(), self.0.value_mut()) {
                    std::mem::swap(new, old);
                }
                other
            }
        })
    }

    /// Replaces the value, of any type, with a string. Returns the old value if it is slow to drop.
    pub(crate) fn put_string(&mut self, string: &[u8], expires_at: Option<UnixMs>) -> Option<Value> {
        if !self.may_be_extended()
            && let Some(old) = self.string_mut()
            && old.len() == string.len()
        {
            old.copy_from_slice(string);
            self.set_expires_at(expires_at);
            return None;
        }
        self.replace(Self::string(self.0.db(), self.0.key(), string, expires_at)).take_slow_value()
    }

    /// The string, if it is stored outside the entry.
    #[inline]
    pub(crate) fn long_string(&self) -> Option<&Arc<Vec<u8>>> {
        if let Some(Value::Bytes(long)) = self.0.value() { Some(long) } else { None }
    }

    /// The bytes of a string that is not shared and has no spare capacity. Spare capacity left by APPEND should be
    /// freed when the value is replaced.
    fn string_mut(&mut self) -> Option<&mut [u8]> {
        if self.0.value().is_none() {
            return self.0.area_mut().filter(|(area, _)| *area == Area::String).map(|(_, bytes)| bytes);
        }
        let Some(Value::Bytes(long)) = self.0.value_mut() else { return None };
        Arc::get_mut(long).filter(|long| long.len() == long.capacity()).map(Vec::as_mut_slice)
    }

    /// As [`Entry::put_string`], for a string with an extension.
    pub(super) fn put_extended(
        &mut self,
        string: &[u8],
        expires_at: Option<UnixMs>,
        extension: &Extension<'_>,
        stamp: u64,
    ) -> Option<Value> {
        if matches!(self.0.area(), Some((Area::String, old)) if old.len() == string.len())
            && with_parts(extension, stamp, |parts| self.0.overwrite_extension(parts))
            && let Some((_, old)) = self.0.area_mut()
        {
            old.copy_from_slice(string);
            self.set_expires_at(expires_at);
            return None;
        }
        self.replace(Self::extended((self.0.db(), self.0.key()), string, expires_at, extension, stamp))
            .take_slow_value()
    }

    /// Moves the entry and the box of its value out of sparsely used memory pages. [`Value::defragment`] moves the
    /// rest.
    pub(super) fn defragment(&mut self, relocator: &mut Relocator) {
        if relocator.must_move(self.0.as_ptr(), || self.0.len()) {
            self.0.relocate();
        }
        if let Some(value) = self.0.value_mut().filter(|value| !matches!(value, Value::Compressed(_)))
            && relocator.must_move(value.as_ptr(), size_of::<Value>)
        {
            *value = std::mem::replace(value, placeholder()).reboxed();
        }
    }

    /// Replaces this entry with another allocation for the same key, keeping its usage data and the hash bits that the
    /// table stored in it. Returns the old entry.
    pub(super) fn replace(&mut self, mut other: Self) -> Self {
        other.0.set_usage(self.0.usage());
        other.0.set_tag(self.0.tag());
        std::mem::replace(self, other)
    }

    /// The address of the value's own allocation, or else that of the entry if it has at least `bytes_min` bytes.
    pub(super) fn data_address(&self, bytes_min: usize) -> Option<usize> {
        match self.0.value() {
            Some(Value::Bytes(string) | Value::Json(string)) => Some(string.as_ptr().addr()),
            Some(Value::Compressed(_)) | None => (self.0.len() >= bytes_min).then(|| self.0.as_ptr().addr()),
            Some(value) => Some(value.as_ptr().addr()),
        }
    }

    /// Takes the value out if it is slow to drop, so that it can be freed lazily. The entry must not be used
    /// afterwards.
    pub(crate) fn take_slow_value(&mut self) -> Option<Value> {
        let value = self.0.value_mut().filter(|value| value.is_slow_to_drop())?;
        Some(std::mem::replace(value, placeholder()))
    }

    /// Writes bytes into a string at an offset, zero-filling any gap before it. Clears memcached's CAS token, which
    /// identified the old value.
    pub(super) fn splice(&mut self, offset: usize, bytes: &[u8]) -> Result<(), BadRecord> {
        if let Some(compressed) = self.compressed() {
            let plain = self.with_string(&compressed.decompress().map_err(|_| BadRecord::Compressed)?);
            drop(self.replace(plain));
        }
        if self.marks().cas != 0 {
            self.set_marks(Marks { cas: 0, ..self.marks() }, self.stamped_extension().1);
        }
        let end = offset.checked_add(bytes.len()).ok_or(BadRecord::Diverged)?;
        let short = match self.0.area_mut() {
            Some((Area::String, short)) => short,
            _ => {
                let Some(Value::Bytes(long)) = self.0.value_mut() else { return Err(BadRecord::Diverged) };
                let long = grown(long, end);
                if let Some(target) = long.get_mut(offset..end) {
                    target.copy_from_slice(bytes);
                }
                return Ok(());
            }
        };
        if let Some(target) = short.get_mut(offset..end) {
            target.copy_from_slice(bytes);
            return Ok(());
        }
        let mut string = short.to_vec();
        string.resize(end, 0);
        if let Some(target) = string.get_mut(offset..end) {
            target.copy_from_slice(bytes);
        }
        let (extension, stamp) = self.stamped_extension();
        let longer = Self::extended((self.0.db(), self.0.key()), &string, self.expires_at(), &extension, stamp);
        drop(self.replace(longer));
        Ok(())
    }

    pub(crate) fn is_expired(&self, now: UnixMs) -> bool {
        self.expires_at().is_some_and(|at| at <= now)
    }

    pub(crate) fn usage(&self) -> Usage {
        Usage::from_bits(self.0.usage())
    }

    pub(crate) fn set_usage(&mut self, usage: Usage) {
        self.0.set_usage(usage.bits());
    }

    pub(crate) fn bytes(&self) -> usize {
        POINTER_BYTES + allocated(self.0.len()) + self.0.value().map_or(0, Value::heap_bytes)
    }

    /// The memory that the entry would use with its value loaded.
    pub(crate) fn data_bytes(&self) -> usize {
        self.bytes() + self.cold().map_or(0, Cold::saved_bytes)
    }

    /// Visits the changes that recreate this entry under any absent key.
    pub(crate) fn describe(&self, mut visit: impl FnMut(Change<'_>)) {
        let expires_at = self.expires_at();
        match self.value() {
            ValueRef::String(string) => return visit(Change::put(string, expires_at, self.extension())),
            ValueRef::Compressed(compressed) => {
                let frame = compressed.frame();
                let extension = self.extension();
                return visit(Change::PutCompressed { frame, expires_at, extension });
            }
            _ => {}
        }
        with_value!(self.value(), value => value.describe(&mut visit), _ => {
            debug_assert!(false, "{self:?} is described without its value");
        });
        if expires_at.is_some() {
            visit(Change::Expire { at: expires_at });
        }
    }

    pub(crate) fn digest(&self) -> u64 {
        let expires = self.0.expires();
        let db: &[u8] = match self.db().encode() {
            (first, None) => &[first],
            (first, Some(second)) => &[first, second],
        };
        let plain = digest_of(0, &[db, self.key(), &expires.to_le_bytes(), &self.value().digest().to_le_bytes()]);
        match self.extension() {
            none if none.is_empty() => plain,
            some => digest_of(8, &[&plain.to_le_bytes(), some.head().bytes(), some.tags.as_flattened()]),
        }
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut builder = f.debug_struct("Entry");
        builder.field("db", &self.db()).field("key", &self.key()).field("expires_at", &self.expires_at());
        builder.field("value", &self.value()).finish()
    }
}

/// Makes a string unshared and at least `len` bytes long.
fn grown(string: &mut Arc<Vec<u8>>, len: usize) -> &mut Vec<u8> {
    // Growing within the allocator's size class copies nothing.
    let capacity = if len <= string.capacity() { string.capacity() } else { heap_allocated(len) };
    if Arc::strong_count(string) > 1 {
        let mut own = Vec::with_capacity(capacity);
        own.extend_from_slice(string);
        *string = Arc::new(own);
    }
    let string = Arc::make_mut(string);
    string.reserve_exact(capacity - string.len());
    string.resize(len.max(string.len()), 0);
    string
}

/// Calls `write` with the parts of an extension as an entry stores them.
fn with_parts<R>(extension: &Extension<'_>, stamp: u64, write: impl FnOnce(&[&[u8]]) -> R) -> R {
    let stamp = stamp.to_le_bytes();
    let stamp: &[u8] = if extension.tags.is_empty() { &[] } else { &stamp };
    write(&[extension.head().bytes(), extension.tags.as_flattened(), stamp])
}

/// Encodes an expiry for a block. 0 means no expiry, so time 0 becomes 1, which is equally in the past.
fn encode_expiry(UnixMs(at): UnixMs) -> u64 {
    at.max(1)
}

/// The placeholder that is left where a value was taken out.
fn placeholder() -> Value {
    Value::Bytes(Arc::default())
}
