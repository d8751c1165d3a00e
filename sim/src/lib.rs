//! Seeded simulation of a whole cluster in one process.
//!
//! Owns the world around the production crates: clocks, network, disks, machines, pods, clients and people, all drawn from one
//! seed. The members are the production control plane (`ringmaster-node` with openraft), replica core and engine,
//! through the node's `Env`; the operator is the production planner. In: a seed. Out: a [`world::Report`], with every violation of the system's
//! invariants and a hash of its course that is equal for two runs of the same seed.
//!
//! Each process has a tokio runtime and timers of its own, so that it can be killed with all that runs in it, or stopped while its machine's
//! clock goes on. The world moves time on by one millisecond after the other, and gives a turn to each process that has something to do, in an
//! order that the seed draws.

mod cache;
mod checks;
pub mod client;
pub mod disk;
pub mod env;
mod faults;
pub mod growth;
mod kubernetes;
pub mod ledger;
mod majority;
pub mod net;
mod operator;
mod outages;
mod owner;
mod panics;
pub mod plot;
pub mod process;
mod rest;
pub mod scenario;
mod serve;
pub mod time;
pub mod trace;
mod turns;
pub mod violation;
pub mod volume;
pub mod world;

pub use cache::ledger::CacheCounts;
