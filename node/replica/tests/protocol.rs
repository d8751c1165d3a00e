//! Simulation tests of the whole protocol: members, a leader and a network driven by a seed, plus the shortest failure
//! for each disabled rule.
//!
//! `RINGMASTER_SEED=n cargo test -p ringmaster-replica --test integration protocol::` replays one seed. Add `TRACE=1`
//! and `-- --nocapture` to print a trace. `RINGMASTER_SEEDS=n` runs that many seeds.

mod disks;
mod grants;
mod ledger;
mod moves;
mod random;
mod rng;
mod scripted;
mod world;
