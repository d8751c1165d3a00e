//! A pointer with a 16-bit tag and a flag in its unused bits. Addresses have 48 bits on the supported systems, and a
//! table stores hash bits in the other 16 to avoid a cache miss. The flag uses the lowest bit, which is free because
//! addresses are aligned.
//!
//! This module never dereferences the pointer.

use std::ptr::NonNull;

const TAG_SHIFT: u32 = 48;
const FLAG: usize = 1;
const ADDRESS: usize = (1 << TAG_SHIFT) - 1 - FLAG;

/// A non-null pointer to a `T`, with a tag and a flag.
#[derive(Debug)]
pub(super) struct TaggedPtr<T>(NonNull<T>);

impl<T> TaggedPtr<T> {
    /// The tag starts at 0. `None` if the address uses the spare bits. Linux returns such high addresses only on
    /// request.
    pub(super) fn new(at: NonNull<T>, flag: bool) -> Option<Self> {
        (at.addr().get() & !ADDRESS == 0).then(|| Self(at.map_addr(|addr| addr | usize::from(flag))))
    }

    pub(super) fn flag(self) -> bool {
        self.0.addr().get() & FLAG != 0
    }

    pub(super) fn as_ptr(self) -> *mut T {
        self.0.as_ptr().map_addr(|addr| addr & ADDRESS)
    }

    /// The value last passed to [`set_tag`](Self::set_tag), initially 0.
    pub(super) fn tag(self) -> u16 {
        (self.0.addr().get() >> TAG_SHIFT) as u16
    }

    pub(super) fn set_tag(&mut self, tag: u16) {
        let tagged = self.0.as_ptr().map_addr(|addr| addr & (ADDRESS | FLAG) | usize::from(tag) << TAG_SHIFT);
        self.0 = NonNull::new(tagged).unwrap_or(self.0);
    }
}

impl<T> Clone for TaggedPtr<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for TaggedPtr<T> {}
