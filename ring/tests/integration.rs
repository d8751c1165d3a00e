//! The ring's integration tests, in one binary.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod buckets;
mod common;
mod config;
mod disks;
mod following;
mod golden;
mod leases;
mod levels;
mod moves;
mod properties;
mod released_levels;
mod stable_addresses;
mod succession;
mod users;

/// The long searches are this many times smaller here than in `system`, which is optimized.
const SEARCH_DIVISOR: u32 = 8;
