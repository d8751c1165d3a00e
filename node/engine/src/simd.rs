//! Runs plain loops with the vector instructions that the CPU has.
//!
//! The program is built for the baseline of its architecture. On x86-64, [`vectorized`] compiles a loop a second time,
//! for AVX2, and chooses a version at run time. The baseline of aarch64 already includes NEON.
//!
//! This module contains `unsafe` code. Its invariant: code for a CPU feature runs only after that feature was detected.

#![allow(unsafe_code, reason = "a call of code that needs a CPU feature")]

/// Calls `work`, compiled for AVX2 if the CPU has it. Only inlined code is compiled again, so mark the closure and the
/// functions that it calls `#[inline(always)]`. A direct call of those functions is the portable path.
#[inline]
pub(crate) fn vectorized<R>(work: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("popcnt") {
        // SAFETY: the CPU has both features that `with_avx2` enables.
        return unsafe { with_avx2(work) };
    }
    work()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,popcnt")]
fn with_avx2<R>(work: impl FnOnce() -> R) -> R {
    work()
}
