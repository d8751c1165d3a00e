//! Deterministic simulation of a whole cluster in one process.
//!
//! This crate simulates everything around the production crates: clocks, network, disks, machines, pods, clients and
//! administrators, all driven by one random seed. Members run the production control plane (`ringmaster-node` with
//! openraft), replica core and engine, through the node's `Env`. The operator runs the production planner. In: a seed.
//! Out: a [`world::Report`], with every invariant violation and a hash of the run, which is the same whenever that seed
//! runs.
//!
//! Each process has its own tokio runtime and timers, so that it can be killed with all its tasks, or stopped while its
//! machine's clock keeps advancing. The simulation advances time in steps of one millisecond. In each step, every
//! process that has work gets a *turn*, in random order, and runs until all its tasks wait.

mod admin;
mod cache;
mod checks;
pub mod client;
pub mod disk;
pub mod env;
mod fault_model;
mod faults;
mod final_checks;
pub mod growth;
mod kubernetes;
pub mod ledger;
pub mod net;
mod operator;
mod outages;
mod panics;
pub mod process;
mod runtime;
pub mod scenario;
pub mod scripted;
mod serve;
pub mod time;
pub mod trace;
pub mod violation;
pub mod volume;
pub mod world;

pub use cache::ledger::CacheCounts;
