//! A member's side of backups. Any in-sync copy can send a snapshot of its shard. A primary also applies batches of
//! data (*pieces*) that come from a restore, or from the Redis or Valkey that the cluster migrates from.
//!
//! These requests arrive over HTTP and must carry the ring's token. A member never accesses object storage, and holds
//! no credentials for it.

mod follow;
mod restore;
mod snapshot;

pub use follow::{follow, positions};
pub use restore::{PieceError, RestoreState};
pub use snapshot::Snapshot;
