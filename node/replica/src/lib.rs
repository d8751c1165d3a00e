//! The safety protocol of a shard: in-sync set, leases, failover, handover, reply gating and slot migration.
//!
//! This crate makes every decision that keeps two members from serving one slot, and an acknowledged write from being
//! lost. `docs/internals/protocol.md` is the model-checked specification, and comments here cite its rules by number.
//!
//! The I/O driver passes in events ([`Input`], [`LeadInput`]) and the time, and performs the returned actions
//! ([`Output`], [`LeadOutput`]) in order. The crate itself uses no sockets, threads, clock or randomness.
//!
//! | type | purpose |
//! |---|---|
//! | [`MemberCore`] | one per data member: replicates, serves, hands over and migrates slots |
//! | [`Gate`] | shared with the serving threads: decides whether a command may run and its reply may be sent |
//! | [`LeaderCore`] | one per voter, active on the ring's leader: grants leases and replaces dead primaries |
//! | [`Gaps`] | the adaptive timeout for heartbeats |
//! | [`History`] | where each epoch began in a log, which shows whether one log is a prefix of another |

mod gaps;
mod gate;
mod history;
mod lead;
mod member;
mod proposals;
mod time;

pub use gaps::*;
pub use gate::*;
pub use history::*;
pub use lead::*;
pub use member::*;
pub use ringmaster_ring::{Mutations, Rule};
pub use time::*;
