//! A member's part in its cluster: Raft, leases, replication, slot migration, storage and backups.
//!
//! `ringmaster-replica` and `ringmaster-ring` make the decisions, and this crate carries them out.

pub mod backup;
pub mod bus;
pub mod consensus;
pub mod control;
pub mod export;
mod feed;
pub mod orphan;
pub mod peer;
mod replication;
pub mod restart;
pub mod storage;

pub use replication::CheckCounters;
