//! CPU cache prefetching.
//!
//! This module contains `unsafe` code. Its invariant: a prefetched address is never read or written here, so any
//! address is safe.

#![allow(unsafe_code, reason = "an instruction that has no other name; it touches nothing")]

const CACHE_LINE_BYTES: usize = 64;

/// Prefetches the cache line at an address. The address may be invalid or dangling.
pub(crate) fn prefetch<T>(address: *const T) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: a prefetch has no effect that the program can observe, and never faults.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}

/// Prefetches up to the first `bytes_max` bytes of a slice.
#[inline]
pub(crate) fn prefetch_bytes(bytes: &[u8], bytes_max: usize) {
    bytes.iter().take(bytes_max).step_by(CACHE_LINE_BYTES).for_each(|byte| prefetch(byte));
}

/// Prefetches about `lines` cache lines from an address.
#[inline]
pub(super) fn prefetch_lines(address: *const u8, lines: usize) {
    (0..lines).for_each(|line| prefetch(address.wrapping_add(line * CACHE_LINE_BYTES)));
    // Data that starts late in a cache line extends into one more line.
    prefetch(address.wrapping_add(lines * CACHE_LINE_BYTES - CACHE_LINE_BYTES / 2 - 1));
}
