//! The slow test tier, which `just system` runs: hundreds of seeds, and the mutation tests.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod determinism;
mod failover;
mod mutations;
mod seeds;

const SEARCH_DIVISOR: u32 = 1;
