//! The operator's integration tests, in one binary.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod many_clusters;
mod memory;
mod releases;
mod smoke;

#[allow(dead_code, reason = "the system tests use the rest")]
mod support {
    pub mod permits;
    pub mod playground;
    pub mod stored;
}
