//! The long searches at their full size, in the second tier of tests. `just system` runs them.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod bucket_scripts;
mod buckets;
mod common;
mod compression;
mod copy_checks;
mod databases;
mod defrag;
mod dumps;
mod extremes;
mod key_operations;
mod migrations;
mod models;
mod restores;
mod stream;
mod tier;

const SEARCH_DIVISOR: u32 = 1;
