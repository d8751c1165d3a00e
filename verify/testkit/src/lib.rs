//! What the tests of several crates share. It depends on no other crate of the workspace, so that every crate can use
//! it and none waits for it to be rebuilt.

#![allow(clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

pub mod http;
pub mod ports;
pub mod process;
pub mod wait;
