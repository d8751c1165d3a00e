//! Tests of a store on an in-memory disk: faults at every call, damaged and foreign files, and golden files of the
//! first version.

#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod backups;
mod damage;
mod faults;
mod golden;
mod shard;
mod tier;
