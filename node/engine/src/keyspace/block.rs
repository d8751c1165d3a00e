//! The single allocation that holds an entry.
//!
//! ```text
//! header (8 bytes) │ lengths of key and extension (8, if key or area is long, or with an extension) │
//! expiry (8, if there is room for one) │ value (16, unless the area is all) │ key │ area │ extension │
//! the second byte of the encoded database (if it needs two)
//! ```
//! The area stores a short string or a small collection inline, or the frame of a compressed string, whose value is
//! its dictionary. The header describes the whole layout, so a table needs only an 8-byte pointer per entry, and a
//! lookup that has found the pointer needs just one more memory access. The table's tag for the entry is stored in the
//! pointer's spare bits (`tagged`).
//!
//! This module contains `unsafe` code. Its invariants:
//! 1. `tagged` points to an allocation of `layout(form, key_len, area_len + extension_len + tail_len)` that no other
//!    block points to. The form and the lengths never change after creation, so the layout stays the same until the
//!    block is freed. Relocating a block copies all its bytes.
//! 2. If `form` has VALUE, a valid `Value` lies at `value_offset`, which is a multiple of 8, and it is dropped exactly
//!    once, by `drop`.
//! 3. Every byte of the key, the area, the extension and the tail is initialized before any reference to it is handed
//!    out.
//! 4. References into the allocation do not outlive the borrow of the block that they came from.

#![allow(
    unsafe_code,
    reason = "one allocation of a length and form that only its header knows; see the invariants above"
)]

use std::alloc::{Layout, handle_alloc_error};

use ringmaster_ring::Database;

use super::slabs;
use super::tagged::TaggedPtr;
use super::value::Value;

/// An owning pointer to an entry's allocation.
pub(super) struct Block {
    tagged: TaggedPtr<Header>,
}

#[repr(C)]
struct Header {
    usage: u32,
    shape: Shape,
}

/// The rest of the header, in 32 bits: the form (flags such as [`EXPIRY`]), the first byte of the encoded database, and
/// the lengths of the inline value (the area) and the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shape(u32);

/// Form flag: the block has an expiry field.
const EXPIRY: u8 = 1;
/// Form flag: the block holds a `Value`. Its area is then empty, or a compressed string.
const VALUE: u8 = 2;
/// Form flag: the inline value is a collection.
const COLLECTION: u8 = 4;
/// Form flag: [`Lengths`] follows the header.
const LENGTHS: u8 = 8;

/// Lengths that do not fit in the header. 32 bits suffice, since arguments are limited to 512 MiB.
#[derive(Clone, Copy)]
#[repr(C)]
struct Lengths {
    key: u32,
    extension: u32,
}

const DB_SHIFT: u32 = 4;
const AREA_SHIFT: u32 = 12;
const KEY_SHIFT: u32 = 23;
/// The maximum length of an inline value.
pub(super) const AREA_BYTES_MAX: usize = (1 << (KEY_SHIFT - AREA_SHIFT)) - 1;
/// With [`Lengths`], the area's length also gets the bits that otherwise hold the key's length.
const LONG_AREA_BYTES_MAX: usize = (1 << (32 - AREA_SHIFT)) - 1;
const KEY_BYTES_MAX: usize = (1 << (32 - KEY_SHIFT)) - 1;

impl Shape {
    fn new(form: u8, db: u8, key_len: usize, area_len: usize) -> Self {
        let key_len = if form & LENGTHS == 0 { key_len } else { 0 };
        Self(
            u32::from(form)
                | u32::from(db) << DB_SHIFT
                | (area_len as u32) << AREA_SHIFT
                | (key_len as u32) << KEY_SHIFT,
        )
    }

    fn form(self) -> u8 {
        self.0 as u8 & 0xf
    }

    fn has(self, flag: u8) -> bool {
        self.0 & u32::from(flag) != 0
    }

    /// The first byte of the encoded database: see [`Database::encode`].
    fn db(self) -> u8 {
        (self.0 >> DB_SHIFT) as u8
    }

    /// 1 if the encoded database needs a second byte, which is stored at the end of the block, else 0.
    fn tail_len(self) -> usize {
        Database::has_second_byte(self.db()).into()
    }

    fn area_len(self) -> usize {
        (self.0 >> AREA_SHIFT) as usize & if self.has(LENGTHS) { LONG_AREA_BYTES_MAX } else { AREA_BYTES_MAX }
    }

    /// Valid only for a block without [`Lengths`].
    fn key_len(self) -> usize {
        (self.0 >> KEY_SHIFT) as usize
    }
}

/// The type of the inline value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Area {
    String,
    Collection,
}

const HEADER_BYTES: usize = size_of::<Header>();
const _: () = assert!(HEADER_BYTES == 8 && size_of::<Lengths>() == 8 && align_of::<Value>() <= 8);

// SAFETY: a block owns its allocation, which holds only bytes and a `Value`, and follows the usual borrowing rules.
unsafe impl Send for Block where Value: Send {}
// SAFETY: as for `Send`, and nothing is mutated through a shared reference.
unsafe impl Sync for Block where Value: Sync {}

impl Block {
    /// Creates a block whose inline value is the concatenation of `parts`. With `expires`, the block gets an expiry
    /// field, in which 0 means no expiry yet.
    pub(super) fn with_area(db: Database, key: &[u8], area: Area, parts: &[&[u8]], expires: Option<u64>) -> Self {
        Self::extended_area(db, key, area, parts, expires, &[])
    }

    /// Like [`Block::with_area`], but also stores the concatenated slices of `extension` (memcached metadata and tags).
    #[inline(always)]
    pub(super) fn extended_area(
        db: Database,
        key: &[u8],
        area: Area,
        parts: &[&[u8]],
        expires: Option<u64>,
        extension: &[&[u8]],
    ) -> Self {
        let form = if area == Area::Collection { COLLECTION } else { 0 };
        let block = Self::new(db, key, len_of(parts), form, expires, extension);
        // SAFETY: `new` allocated the total length of `parts` after the key, and the block is not shared yet (1, 3).
        unsafe { block.write_parts(block.area_offset(), parts) };
        block
    }

    pub(super) fn with_value(db: Database, key: &[u8], value: Value, expires: Option<u64>) -> Self {
        Self::extended_value(db, key, value, expires, &[])
    }

    /// Like [`Block::with_value`], but also stores the concatenated slices of `extension` (memcached metadata and
    /// tags).
    #[inline(always)]
    pub(super) fn extended_value(
        db: Database,
        key: &[u8],
        value: Value,
        expires: Option<u64>,
        extension: &[&[u8]],
    ) -> Self {
        Self::with_frame(db, key, (value, &[]), expires, extension)
    }

    /// Like [`Block::extended_value`], but also stores the frame of a compressed string.
    #[inline(always)]
    pub(super) fn with_frame(
        db: Database,
        key: &[u8],
        (value, frame): (Value, &[u8]),
        expires: Option<u64>,
        extension: &[&[u8]],
    ) -> Self {
        assert!(frame.len() <= LONG_AREA_BYTES_MAX, "the shape must hold the frame's length");
        let block = Self::new(db, key, frame.len(), VALUE, expires, extension);
        // SAFETY: the form has VALUE, so there is aligned space for a `Value`, and none is stored there yet (2). `new`
        // allocated the frame's length after the key, and the block is not shared yet (1, 3).
        unsafe {
            block.byte(block.value_offset()).cast::<Value>().write(value);
            block.write_parts(block.area_offset(), &[frame]);
        }
        block
    }

    /// The frame that was stored beside the value.
    pub(super) fn frame(&self) -> &[u8] {
        // SAFETY: `area_len` bytes at this offset are initialized (3).
        unsafe { std::slice::from_raw_parts(self.byte(self.area_offset()), self.shape().area_len()) }
    }

    pub(super) fn db(&self) -> Database {
        let shape = self.shape();
        // SAFETY: this block ends with the second byte of the encoded database, which `new` wrote (1, 3).
        let second = (shape.tail_len() > 0).then(|| unsafe { self.byte(self.tail_offset()).read() });
        Database::decode(shape.db(), second)
    }

    /// Moves the block between two of the databases 0 to 15.
    pub(super) fn set_db(&mut self, db: Database) {
        let Shape(shape) = self.shape();
        assert_eq!(self.shape().tail_len(), 0, "the layout must not change");
        let shape = Shape(shape & !(u32::from(u8::MAX) << DB_SHIFT) | u32::from(db.number()) << DB_SHIFT);
        // SAFETY: the header lives as long as the block, which is borrowed exclusively (4). Neither database has a
        // second byte, so the layout stays the same (1).
        unsafe { (*self.header_ptr()).shape = shape };
    }

    pub(super) fn key(&self) -> &[u8] {
        // SAFETY: `new` initialized `key_len` bytes at this offset (3).
        unsafe { std::slice::from_raw_parts(self.byte(key_offset(self.shape().form())), self.key_len()) }
    }

    /// The inline value's type and bytes. `None` if the block holds a `Value` instead.
    pub(super) fn area(&self) -> Option<(Area, &[u8])> {
        let shape = self.shape();
        // SAFETY: `area_len` bytes at this offset are initialized (3).
        (!shape.has(VALUE))
            .then(|| unsafe { std::slice::from_raw_parts(self.byte(self.area_offset()), shape.area_len()) })
            .map(|bytes| (area_of(shape), bytes))
    }

    pub(super) fn area_mut(&mut self) -> Option<(Area, &mut [u8])> {
        let shape = self.shape();
        // SAFETY: as in `area`, and the block is borrowed exclusively while the slice lives (4).
        (!shape.has(VALUE))
            .then(|| unsafe { std::slice::from_raw_parts_mut(self.byte(self.area_offset()), shape.area_len()) })
            .map(|bytes| (area_of(shape), bytes))
    }

    /// Whether the block may have an extension. Tests a single bit.
    #[inline]
    pub(super) fn may_be_extended(&self) -> bool {
        self.shape().has(LENGTHS)
    }

    /// Empty if the block has no extension.
    pub(super) fn extension(&self) -> &[u8] {
        // SAFETY: `extension_len` bytes at this offset are initialized (3).
        unsafe { std::slice::from_raw_parts(self.byte(self.extension_offset()), self.extension_len()) }
    }

    /// Overwrites the extension with `parts`. Returns false, and changes nothing, if their total length differs from
    /// the extension's.
    pub(super) fn overwrite_extension(&mut self, parts: &[&[u8]]) -> bool {
        let fits = len_of(parts) == self.extension_len();
        if fits {
            // SAFETY: the parts fill the extension exactly, and the block is borrowed exclusively (1, 4).
            unsafe { self.write_parts(self.extension_offset(), parts) };
        }
        fits
    }

    pub(super) fn value(&self) -> Option<&Value> {
        // SAFETY: the form has VALUE, so a valid `Value` is there (2), and the reference borrows from the block (4).
        self.shape().has(VALUE).then(|| unsafe { &*self.byte(self.value_offset()).cast::<Value>() })
    }

    pub(super) fn value_mut(&mut self) -> Option<&mut Value> {
        // SAFETY: as in `value`, and the block is borrowed exclusively (4).
        self.shape().has(VALUE).then(|| unsafe { &mut *self.byte(self.value_offset()).cast::<Value>() })
    }

    /// Whether the block has an expiry field. Reads only the pointer, so a search can skip other blocks cheaply.
    pub(super) fn may_expire(&self) -> bool {
        self.tagged.flag()
    }

    /// The expiry time, or 0 for none.
    pub(super) fn expires(&self) -> u64 {
        if !self.shape().has(EXPIRY) {
            return 0;
        }
        // SAFETY: `new` wrote 8 bytes there (3), aligned as the block is.
        unsafe { self.byte(expiry_offset(self.shape().form())).cast::<u64>().read() }
    }

    /// Sets the expiry. Returns false if the block has no expiry field.
    pub(super) fn set_expires(&mut self, at: u64) -> bool {
        let has_room = self.shape().has(EXPIRY);
        if has_room {
            // SAFETY: the block has an expiry field, and is borrowed exclusively (4).
            unsafe { self.byte(expiry_offset(self.shape().form())).cast::<u64>().write(at) };
        }
        has_room
    }

    pub(super) fn usage(&self) -> u32 {
        self.header().usage
    }

    pub(super) fn set_usage(&mut self, usage: u32) {
        // SAFETY: the header lives as long as the block (1), and the block is borrowed exclusively (4).
        unsafe { (*self.header_ptr()).usage = usage };
    }

    /// The value last passed to [`set_tag`](Self::set_tag), initially 0.
    pub(super) fn tag(&self) -> u16 {
        self.tagged.tag()
    }

    pub(super) fn set_tag(&mut self, tag: u16) {
        self.tagged.set_tag(tag);
    }

    /// The address of the allocation.
    pub(super) fn as_ptr(&self) -> *const u8 {
        self.header_ptr().cast()
    }

    /// Moves the block to a new allocation. If it is in a slab, it leaves that slab.
    pub(super) fn relocate(&mut self) {
        let from = self.header_ptr().cast::<u8>();
        let layout = self.layout();
        let tag = self.tag();
        // SAFETY: `from` was allocated with this layout, whose size is not zero (1).
        let to = unsafe {
            slabs::close_slab_of(from, layout);
            slabs::allocate(layout)
        };
        let Some(tagged) = TaggedPtr::new(to.cast::<Header>(), self.may_expire()) else { handle_alloc_error(layout) };
        // SAFETY: both allocations have this layout, and the block is borrowed exclusively (4). The `Value` moves with
        // the bytes and is not dropped (2).
        unsafe {
            to.as_ptr().copy_from_nonoverlapping(from, layout.size());
            slabs::deallocate(from, layout);
        }
        self.tagged = tagged;
        self.set_tag(tag);
    }

    /// The size of the allocation, in bytes.
    pub(super) fn len(&self) -> usize {
        self.layout().size()
    }

    /// Allocates a block and initializes everything except the area or the value.
    #[inline(always)]
    fn new(db: Database, key: &[u8], area_len: usize, form: u8, expires: Option<u64>, extension: &[&[u8]]) -> Self {
        let extension_len = len_of(extension);
        let has_lengths = key.len() > KEY_BYTES_MAX || area_len > AREA_BYTES_MAX || extension_len > 0;
        let form = form | if has_lengths { LENGTHS } else { 0 } | if expires.is_some() { EXPIRY } else { 0 };
        debug_assert!(area_len <= LONG_AREA_BYTES_MAX, "an area of {area_len} bytes");
        let shape = Shape::new(form, db.encode().0, key.len(), area_len);
        let layout = layout(form, key.len(), shape.area_len() + extension_len + shape.tail_len());
        // SAFETY: the layout's size is not zero, since it includes the header.
        let at = unsafe { slabs::allocate(layout) };
        let Some(tagged) = TaggedPtr::new(at.cast::<Header>(), expires.is_some()) else { handle_alloc_error(layout) };
        // SAFETY: the new allocation starts with aligned space for a header.
        unsafe { tagged.as_ptr().write(Header { usage: 0, shape }) };
        let mut block = Self { tagged };
        if has_lengths {
            #[allow(clippy::expect_used, reason = "arguments are limited to 512 MiB, and an entry has few tags")]
            let short = |len| u32::try_from(len).expect("keys and extensions are shorter than 4 GiB");
            let lengths = Lengths { key: short(key.len()), extension: short(extension_len) };
            // SAFETY: the layout has room for the lengths there, aligned as the block is, and for the extension at its
            // end.
            unsafe {
                block.byte(HEADER_BYTES).cast::<Lengths>().write(lengths);
                block.write_parts(block.extension_offset(), extension);
            }
        }
        if shape.tail_len() > 0 {
            // SAFETY: the layout ends with this byte, and the lengths that `tail_offset` reads are already written.
            unsafe { block.byte(block.tail_offset()).write(db.account()) };
        }
        block.set_expires(expires.unwrap_or(0));
        // SAFETY: the layout has room for the key there.
        unsafe { block.byte(key_offset(form)).copy_from_nonoverlapping(key.as_ptr(), key.len()) };
        block
    }

    /// Writes `parts` back to back.
    ///
    /// # Safety
    /// The allocation must have room for the parts at `offset`, and those bytes must not be borrowed.
    #[inline(always)]
    unsafe fn write_parts(&self, mut offset: usize, parts: &[&[u8]]) {
        for part in parts {
            // SAFETY: guaranteed by the caller.
            unsafe { self.byte(offset).copy_from_nonoverlapping(part.as_ptr(), part.len()) };
            offset += part.len();
        }
    }

    fn layout(&self) -> Layout {
        layout(
            self.shape().form(),
            self.key_len(),
            self.shape().area_len() + self.extension_len() + self.shape().tail_len(),
        )
    }

    fn key_len(&self) -> usize {
        self.lengths().map_or(self.shape().key_len(), |lengths| lengths.key as usize)
    }

    fn extension_len(&self) -> usize {
        self.lengths().map_or(0, |lengths| lengths.extension as usize)
    }

    fn lengths(&self) -> Option<Lengths> {
        // SAFETY: `new` wrote the lengths there (3), aligned like the block.
        self.shape().has(LENGTHS).then(|| unsafe { self.byte(HEADER_BYTES).cast::<Lengths>().read() })
    }

    fn extension_offset(&self) -> usize {
        self.area_offset() + self.shape().area_len()
    }

    fn tail_offset(&self) -> usize {
        self.extension_offset() + self.extension_len()
    }

    fn shape(&self) -> Shape {
        self.header().shape
    }

    fn header(&self) -> &Header {
        // SAFETY: the header lives as long as the block (1).
        unsafe { &*self.header_ptr() }
    }

    fn header_ptr(&self) -> *mut Header {
        self.tagged.as_ptr()
    }

    /// A pointer into the allocation. `offset` must not exceed its size.
    fn byte(&self, offset: usize) -> *mut u8 {
        // SAFETY: all callers pass offsets within the allocation (1).
        unsafe { self.header_ptr().cast::<u8>().add(offset) }
    }

    fn value_offset(&self) -> usize {
        value_offset(self.shape().form())
    }

    fn area_offset(&self) -> usize {
        key_offset(self.shape().form()) + self.key_len()
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        let layout = self.layout();
        if let Some(value) = self.value_mut() {
            // SAFETY: the value is dropped only here, and the block is not used afterwards (2).
            unsafe { std::ptr::drop_in_place(value) };
        }
        // SAFETY: the block was allocated with this layout (1).
        unsafe { slabs::deallocate(self.header_ptr().cast::<u8>(), layout) };
    }
}

fn len_of(parts: &[&[u8]]) -> usize {
    parts.iter().map(|part| part.len()).sum()
}

fn area_of(shape: Shape) -> Area {
    if shape.has(COLLECTION) { Area::Collection } else { Area::String }
}

fn expiry_offset(form: u8) -> usize {
    HEADER_BYTES + if form & LENGTHS != 0 { size_of::<Lengths>() } else { 0 }
}

fn value_offset(form: u8) -> usize {
    expiry_offset(form) + if form & EXPIRY != 0 { size_of::<u64>() } else { 0 }
}

fn key_offset(form: u8) -> usize {
    value_offset(form) + if form & VALUE != 0 { size_of::<Value>() } else { 0 }
}

fn layout(form: u8, key_len: usize, trailing_len: usize) -> Layout {
    #[allow(clippy::expect_used, reason = "arguments are limited to 512 MiB, and areas are short")]
    Layout::from_size_align(key_offset(form) + key_len + trailing_len, 8)
        .expect("keys are shorter than an isize has numbers")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contents_round_trip_in_every_form() {
        let databases = [Database::from_byte(215), Database::from_byte(215).with_number(15)];
        for (db, expires) in databases.into_iter().flat_map(|db| [None, Some(0), Some(7)].map(|at| (db, at))) {
            let long = [7; AREA_BYTES_MAX];
            let (below, above) = long.split_at(KEY_BYTES_MAX);
            for (key, string) in [
                (&b""[..], &b""[..]),
                (b"k", b""),
                (b"key", b"some string"),
                (b"", b"x"),
                (below, &long[..]),
                (above, b"string"),
            ] {
                let (head, tail) = string.split_at(string.len() / 2);
                let mut block = Block::with_area(db, key, Area::Collection, &[head, tail], expires);
                block.set_usage(9);
                assert_eq!(block.tag(), 0);
                block.set_tag(0xffff);
                block.set_tag(0x8001);
                assert_eq!(block.tag(), 0x8001);
                assert_eq!(
                    (block.db(), block.key(), block.area(), block.usage()),
                    (db, key, Some((Area::Collection, string)), 9)
                );
                assert_eq!(block.expires(), expires.unwrap_or(0));
                assert_eq!(block.set_expires(8), expires.is_some());
                assert_eq!(block.expires(), if expires.is_some() { 8 } else { 0 });
                assert!(block.value().is_none() && block.value_mut().is_none());
                if let Some(first) = block.area_mut().and_then(|(_, area)| area.first_mut()) {
                    *first = b'!';
                    assert_eq!(block.area().and_then(|(_, area)| area.first()), Some(&b'!'));
                }
                assert_eq!(block.key(), key);
                let mut block = Block::with_value(db, key, Value::Bytes(b"long".to_vec().into()), expires);
                assert_eq!((block.key(), block.area()), (key, None));
                if let Some(Value::Bytes(bytes)) = block.value_mut() {
                    std::sync::Arc::make_mut(bytes).extend_from_slice(b"er");
                }
                assert!(matches!(block.value(), Some(Value::Bytes(bytes)) if **bytes == b"longer"));
            }
        }
    }
}
