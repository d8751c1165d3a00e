//! The engine's integration tests, in one binary. `long_records` measures its process's memory, so it has its own.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod blocking;
mod bloom_filters;
mod bucket_scripts;
mod buckets;
mod collections;
mod commands;
mod common;
mod compression;
mod copy_checks;
mod databases;
mod defrag;
mod dumps;
mod eviction;
mod expiring_fields;
mod exports;
mod extremes;
mod following;
mod functions;
mod hit_curves;
mod key_operations;
mod lanes;
mod long_removals;
mod lookups;
mod maintenance;
mod memcached_binary;
mod migrations;
mod models;
mod permits;
mod receipts;
mod refills;
mod restores;
mod scripts;
mod searches;
mod short_records;
mod stream;
mod tags;
mod tier;
mod usage;

/// The long searches are this many times smaller here than in `system`, which is optimized.
const SEARCH_DIVISOR: u32 = 8;
