//! The second test tier, in which members are real processes. `just system` runs it.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod container;
mod housekeeper;
mod pod;
mod process;
mod recover;
mod retired;
mod sidecar;
mod standalone;
mod storage;
mod tls;
mod users;

mod support {
    pub mod nodes;
    pub mod relay;
}
