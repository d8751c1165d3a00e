//! A shard's stream, from its primary to each replica: a walk over the data where the replica needs one, then the log. `moves` has the same for
//! slots that go to another shard.
//!
//! The replica connects and says where it stands; the primary answers with what it will send. Which of both is right to
//! accept is decided by the replica core; this module moves bytes.

mod check;
mod chunk;
mod disk;
mod follower;
mod frame;
mod hints;
mod limiter;
mod moves;
mod pace;
mod receive;
mod sender;

pub use check::CheckCounters;
pub(crate) use disk::{Appended, DiskLink, primary_history};
pub use follower::follow;
pub(crate) use frame::ReplicaFrame;
pub use limiter::Bandwidth;
pub use moves::{import_slots, serve_slots};
pub(crate) use pace::{Reached, Stage, Writers};
pub use sender::serve_stream;
pub(crate) use sender::{Order, ReplicaStream};
