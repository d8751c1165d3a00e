//! Asking the processor for memory before it is needed.
//!
//! This is one of the modules with `unsafe` code. Its invariant: what is asked for is never read or written here, so any address will do.

#![allow(unsafe_code, reason = "an instruction that has no other name; it touches nothing")]

const CACHE_LINE_BYTES: usize = 64;

/// Has what begins at this address come nearer. The address may be of anything, or of nothing any more.
pub(crate) fn prefetch<T>(place: *const T) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: a prefetch reads nothing that the program could see, and faults nowhere.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(place.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = place;
}

/// The same for the first `bytes_max` of these bytes.
#[inline]
pub(crate) fn prefetch_bytes(bytes: &[u8], bytes_max: usize) {
    bytes.iter().take(bytes_max).step_by(CACHE_LINE_BYTES).for_each(|byte| prefetch(byte));
}

/// The same for about so many lines of the cache.
#[inline]
pub(super) fn prefetch_lines(place: *const u8, lines: usize) {
    (0..lines).for_each(|line| prefetch(place.wrapping_add(line * CACHE_LINE_BYTES)));
    // What begins late in its line ends in one more.
    prefetch(place.wrapping_add(lines * CACHE_LINE_BYTES - CACHE_LINE_BYTES / 2 - 1));
}
