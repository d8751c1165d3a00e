//! The planner's integration tests, in one binary.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod addresses;
mod backups;
mod bootstrap;
mod buckets;
mod canary;
mod cases;
mod crd;
mod defaults;
mod differences;
mod following;
mod health;
mod mistakes;
mod nodes;
mod objects;
mod old_releases;
mod pods;
mod properties;
mod recovery;
mod refusals;
mod replacement_rate;
mod resize;
mod retirement;
mod stale_inputs;
mod storage;
mod tls;
mod traffic;
mod users;
mod warnings;
mod world;
mod zones;

/// The long searches are this many times smaller here than in `system`, which is optimized.
const SEARCH_DIVISOR: u32 = 8;
