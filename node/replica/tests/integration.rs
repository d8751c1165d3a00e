//! The protocol's integration tests, in one binary.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod common;
mod disks_model;
mod lead;
mod leave;
mod member;
mod moves;
mod protocol;
mod reads;

/// The long searches are this many times smaller here than in `system`, which is optimized.
const SEARCH_DIVISOR: u32 = 8;
