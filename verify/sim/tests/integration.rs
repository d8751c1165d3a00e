//! A few simulated runs, in one binary. The long searches are in `system`.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod determinism;

/// The long searches are this many times smaller here than in `system`, which is optimized.
const SEARCH_DIVISOR: u32 = 8;
