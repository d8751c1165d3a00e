//! Replication streams from a shard's primary to each replica: a full sync if the replica needs one, and then the log.
//! `moves` does the same for slots that migrate to another shard.
//!
//! The replica connects and reports its position, and the primary replies with what it will send. The replica core
//! makes all decisions on both sides, and this module only transfers data.

mod check;
mod chunk;
mod disk;
mod follower;
mod frame;
mod hints;
mod limiter;
mod moves;
mod pace;
mod queue;
mod receive;
mod sender;
mod work;

pub use check::CheckCounters;
pub(crate) use disk::{DiskLink, DiskProgress, primary_history};
pub use follower::follow;
pub(crate) use frame::ReplicaFrame;
pub use limiter::Bandwidth;
pub use moves::{import_slots, serve_slots};
pub(crate) use pace::{Stage, StreamPosition, Writers};
pub use sender::serve_stream;
pub(crate) use sender::{Order, ReplicaStream};
pub(crate) use work::WorkHistory;
