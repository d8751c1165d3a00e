//! The long searches at their full size, in the second tier of tests. `just system` runs them.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod canary;
mod cases;
mod mistakes;
mod properties;
mod world;

const SEARCH_DIVISOR: u32 = 1;
