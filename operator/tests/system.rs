//! The second tier of tests: playgrounds under load and faults, and backups in a real S3 server. Run it with
//! `just system`.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod examples;
mod playground;
mod recovery;

mod support {
    pub mod permits;
    pub mod playground;
    pub mod stored;
}
