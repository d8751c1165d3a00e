//! The second tier: hundreds of seeds, and the search for a failure without each rule. `just system` runs it.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod failover;
mod mutations;
mod seeds;
