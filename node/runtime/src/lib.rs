//! The base layer of the cluster and server crates: clocks, files, sockets, memory, and the types that the two
//! exchange.

pub mod admission;
pub mod batch;
pub mod bus;
pub mod control_plane;
pub mod env;
pub mod feed;
#[cfg(any(test, debug_assertions))]
pub mod fixture;
pub mod heap;
pub mod jobs;
pub mod lazy_free;
pub mod log;
pub mod memory;
pub mod peer;
pub mod proc_file;
pub mod shared_task;
pub mod stats;
pub mod threads;
pub mod wire;
