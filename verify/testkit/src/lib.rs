//! What tests and benchmarks share. Of the workspace, it depends only on the ring and the sidecar,
//! so it is seldom rebuilt.

#![allow(clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

pub mod http;
pub mod playground;
pub mod ports;
pub mod process;
pub mod sidecar;
pub mod wait;

// It is a dependency only for its features: see `Cargo.toml`.
use redis as _;
