//! An element of a large collection: a head and some bytes in one reference-counted allocation, behind a thin (8-byte)
//! pointer.
//!
//! ```text
//! head (of any type) │ handles (4) │ length (4) │ bytes
//! ```
//! Several handles may share one element, as in a sorted set, which indexes it by name and by score. A copy of a
//! collection shares its elements too. Each handle stores its own 16 hash bits for the hash table in its pointer
//! (`tagged`).
//!
//! This module contains `unsafe` code. Its invariants:
//! 1. `tagged` points to an allocation of `layout(len)`, whose `Inner` and bytes were written before the first
//!    handle was given out. `len` never changes.
//! 2. `handles` counts the handles. Only the handle that decrements it to 0 frees the allocation.
//! 3. References do not outlive the borrow of the handle. Mutable access to the bytes requires being the only handle.

#![allow(unsafe_code, reason = "one allocation of a length that only it knows; see the invariants above")]

use std::alloc::{Layout, handle_alloc_error};
use std::fmt;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU32, Ordering, fence};

use super::relocator::Relocator;
use super::size_class::allocated;
use super::slabs;
use super::tagged::TaggedPtr;

/// One handle of an element.
pub(crate) struct Thin<H: Copy> {
    tagged: TaggedPtr<Inner<H>>,
    owns: PhantomData<Inner<H>>,
}

#[repr(C)]
struct Inner<H> {
    head: H,
    handles: AtomicU32,
    len: u32,
}

// SAFETY: shared data is only read, except for the atomic count (2) and for writes through the only handle (3).
unsafe impl<H: Copy + Send + Sync> Send for Thin<H> {}
// SAFETY: as for `Send`.
unsafe impl<H: Copy + Send + Sync> Sync for Thin<H> {}

impl<H: Copy> Thin<H> {
    /// Creates an element whose bytes are the concatenation of `parts`.
    pub(super) fn new(head: H, parts: &[&[u8]]) -> Self {
        // The length always fits in 32 bits, since all of `parts` come from a single log record.
        let len = u32::try_from(parts.iter().map(|part| part.len()).sum::<usize>()).unwrap_or(u32::MAX);
        let layout = layout::<H>(len);
        // SAFETY: the layout's size is not zero, since it includes the count.
        let at = unsafe { slabs::allocate(layout) };
        let Some(tagged) = TaggedPtr::new(at.cast::<Inner<H>>(), false) else { handle_alloc_error(layout) };
        // SAFETY: the new allocation starts with aligned space for an `Inner`.
        unsafe { tagged.as_ptr().write(Inner { head, handles: AtomicU32::new(1), len }) };
        let mut written = 0;
        for part in parts {
            let count = part.len().min(len as usize - written);
            // SAFETY: `count` bytes fit after those already written, and the allocation is not shared yet (1).
            unsafe { at.as_ptr().add(size_of::<Inner<H>>() + written).copy_from_nonoverlapping(part.as_ptr(), count) };
            written += count;
        }
        Self { tagged, owns: PhantomData }
    }

    /// The allocated size of an element with `len` bytes.
    pub(super) fn allocated(len: usize) -> usize {
        allocated(size_of::<Inner<H>>() + len)
    }

    pub(super) fn head(&self) -> H {
        self.inner().head
    }

    pub(super) fn bytes(&self) -> &[u8] {
        let len = self.inner().len as usize;
        // SAFETY: `len` bytes are initialized there (1), and the slice borrows from the handle (3).
        unsafe { std::slice::from_raw_parts(self.byte(size_of::<Inner<H>>()), len) }
    }

    /// The bytes for writing, if this is the only handle.
    pub(super) fn bytes_mut(&mut self) -> Option<&mut [u8]> {
        let Inner { ref handles, len, .. } = *self.inner();
        if handles.load(Ordering::Acquire) != 1 {
            return None;
        }
        // SAFETY: as in `bytes`. There is no other handle, and this one is borrowed exclusively (3).
        Some(unsafe { std::slice::from_raw_parts_mut(self.byte(size_of::<Inner<H>>()), len as usize) })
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
        self.inner_ptr().cast()
    }

    /// If the element is in a sparse page, points this handle at a new copy and returns true. Other handles keep the
    /// old element.
    pub(super) fn defragment(&mut self, relocator: &mut Relocator) -> bool {
        let moves = relocator.must_move(self.as_ptr(), || Self::allocated(self.bytes().len()));
        if moves {
            // SAFETY: the element was allocated with this layout, and this handle keeps it alive (1, 2).
            unsafe { slabs::close_slab_of(self.inner_ptr().cast::<u8>(), layout::<H>(self.inner().len)) };
            let mut moved = Self::new(self.head(), &[self.bytes()]);
            moved.set_tag(self.tag());
            *self = moved;
        }
        moves
    }

    fn inner_ptr(&self) -> *mut Inner<H> {
        self.tagged.as_ptr()
    }

    fn inner(&self) -> &Inner<H> {
        // SAFETY: the allocation lives as long as any handle (1, 2).
        unsafe { &*self.inner_ptr() }
    }

    /// A pointer into the allocation. `offset` must not exceed its size.
    fn byte(&self, offset: usize) -> *mut u8 {
        // SAFETY: all callers pass offsets within the allocation (1).
        unsafe { self.inner_ptr().cast::<u8>().add(offset) }
    }
}

impl<H: Copy> Clone for Thin<H> {
    fn clone(&self) -> Self {
        // Relaxed, as in `Arc`.
        if self.inner().handles.fetch_add(1, Ordering::Relaxed) > u32::MAX / 2 {
            // The count must not overflow (2). An element that is this widely shared gets a copy instead.
            self.inner().handles.fetch_sub(1, Ordering::Relaxed);
            let mut copy = Self::new(self.head(), &[self.bytes()]);
            copy.set_tag(self.tag());
            return copy;
        }
        Self { tagged: self.tagged, owns: PhantomData }
    }
}

impl<H: Copy> Drop for Thin<H> {
    fn drop(&mut self) {
        let Inner { ref handles, len, .. } = *self.inner();
        if handles.fetch_sub(1, Ordering::Release) != 1 {
            return;
        }
        // Orders all accesses through other handles before the deallocation.
        fence(Ordering::Acquire);
        // SAFETY: it was allocated with this layout, and this was the last handle (1, 2); a head that is `Copy` needs
        // no drop.
        unsafe { slabs::deallocate(self.inner_ptr().cast::<u8>(), layout::<H>(len)) };
    }
}

impl<H: Copy + fmt::Debug> fmt::Debug for Thin<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?}", self.head(), self.bytes().escape_ascii())
    }
}

fn layout<H>(len: u32) -> Layout {
    let size = size_of::<Inner<H>>() + len as usize;
    #[allow(clippy::expect_used, reason = "a length below 2^32 and a few bytes never overflow an isize of 64 bits")]
    Layout::from_size_align(size, align_of::<Inner<H>>()).expect("the length is below 2^32")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_share_one_element_and_keep_their_own_tags() {
        let mut one = Thin::new(1.5f64, &[b"mem", b"", b"ber"]);
        assert_eq!((one.head(), one.bytes(), one.tag()), (1.5, &b"member"[..], 0));
        let mut other = one.clone();
        one.set_tag(0xffff);
        one.set_tag(0x8001);
        other.set_tag(7);
        assert_eq!((one.tag(), other.tag()), (0x8001, 7));
        assert!(one.bytes_mut().is_none(), "the other would see it");
        drop(one);
        assert_eq!((other.head(), other.bytes()), (1.5, &b"member"[..]));
        other.bytes_mut().unwrap()[0] = b'M';
        assert_eq!((other.bytes(), other.tag()), (&b"Member"[..], 7));
        assert!(Thin::new((), &[]).bytes().is_empty());
    }
}
