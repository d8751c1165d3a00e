//! The data node: sockets, threads, disk, Raft transport, HTTP and metrics around the pure crates.
//!
//! Threads: serving threads execute clients' commands where they arrive; the control thread keeps leases, Raft and the
//! ring; the streams thread moves records between members; HTTP, the housekeeper and the graveyard have one each;
//! the main thread watches memory.
//! Decisions are made in `ringmaster-replica` and `ringmaster-ring`; this crate carries them out.

mod admission;
mod anew;
pub mod backup;
mod batch;
pub mod bus;
mod certificate;
pub mod consensus;
pub mod control;
pub mod env;
#[cfg(test)]
mod fixture;
mod graveyard;
pub mod heap;
mod http;
mod link;
mod log;
mod memory;
mod metrics;
mod options;
mod orphan;
pub mod peer;
mod run;
pub mod serve;
mod status;
mod storage;
mod threads;
pub mod wire;

pub use admission::admission_to_slot;
pub use certificate::{Certificate, CertificateFiles, CertificateProblem};
pub use log::LogFormat;
pub use metrics::Sample;
pub use options::{Options, OptionsError, Policy, StorageSync};
pub use run::run;
pub use status::ClientStats;
