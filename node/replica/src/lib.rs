//! The safety protocol of a shard: in-sync set, leases, failover, handover, reply gating, and slots on their way to or from another shard.
//!
//! Owns: every decision that keeps two members from serving one slot and an acknowledged write from being lost. The
//! letter of it is `docs/internals/protocol.md`, model-checked; comments here name its rules by number.
//! In: what happened ([`Input`], [`LeadInput`]) and the time. Out: what to do ([`Output`], [`LeadOutput`]), in order.
//! Pure: no sockets, threads, clock or randomness.
//!
//! | part | runs where |
//! |---|---|
//! | [`MemberCore`] | one a data member: follows, serves, freezes, hands over, gives slots away and takes them in |
//! | [`Gate`] | shared with the threads that serve clients: may this command run, may this reply go out |
//! | [`Lead`] | one a voter, at work on the ring's leader: grants leases, replaces the dead |
//! | [`Gaps`] | how long to wait for a sign of life |
//! | [`History`] | where each epoch began in a log: whether one log continues another |

mod gaps;
mod gate;
mod history;
mod lead;
mod member;
mod time;
mod wanted;

pub use gaps::*;
pub use gate::*;
pub use history::*;
pub use lead::*;
pub use member::*;
pub use ringmaster_ring::{Mutations, Rule};
pub use time::*;
