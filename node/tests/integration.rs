//! Tests that run members inside the test process, in one binary. The `memory` test measures its process's memory, so
//! it has its own binary.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod golden;
mod moves;
mod replication;
mod ring;
mod serve;

mod support {
    pub mod buckets;
    pub mod cluster;
}
