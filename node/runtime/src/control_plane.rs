//! What the server asks of the cluster. Neither crate imports the other: they meet at these traits.

use std::pin::Pin;

use ringmaster_engine::Tag;
use ringmaster_engine::export::ExportError;
use ringmaster_replica::Mono;
use ringmaster_ring::{
    Command, Database, Position, Rejection, ReplicaStatus, RingEpoch, StorageProblem, StorageState, StorageStatus,
    SyncProgress,
};
use ringmaster_store::DiskSpace;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::stats::Sample;

/// Receives the outcome of a proposal.
pub type OnProposed = Box<dyn FnOnce(Proposed) + Send>;
/// Receives whether a flush succeeded in the other shards.
pub type Flushed = Box<dyn FnOnce(bool) + Send>;

/// The ring and replication, as serving threads use them. The defaults describe a server that runs without a cluster.
pub trait ControlPlane: Send + Sync {
    fn replication(&self) -> Replication {
        Replication::default()
    }

    /// Whether settings and users go through [`Self::propose`]. Otherwise each member has its own.
    fn takes_proposals(&self) -> bool {
        false
    }

    fn propose(&self, _command: Command, _answer: OnProposed) {}

    /// Flushes databases (`None` for all) in slots that recently left this shard. Returns false if there are none.
    fn flush_moved_slots(&self, _databases: Vec<Option<Database>>, _flushed: Flushed) -> bool {
        false
    }

    /// Flushes a tag in all shards. Returns false if this server cannot reach any.
    fn flush_tag(&self, _db: Database, _tag: Tag, _flushed: Flushed) -> bool {
        false
    }

    /// Starts to write this member's shard as an RDB file. Dropping the receiver stops that.
    fn export_file(&self, _functions_only: bool) -> mpsc::Receiver<ExportEvent<()>> {
        mpsc::channel(1).1
    }

    /// Each serving thread calls this after a batch of writes.
    fn announce_writes(&self) {}

    /// Asks for this member to be replaced. Returns false if nothing could replace it.
    fn leave(&self) -> bool {
        false
    }

    fn is_leaving(&self) -> bool {
        false
    }
}

/// A member's disk, as serving threads use it. No method waits for the disk.
pub trait Persistence: Send + Sync {
    fn status(&self, now: Mono) -> StorageStatus;

    fn facts(&self) -> StorageFacts;

    /// Has a snapshot written soon. Returns false if one is being written, or the disk takes no writes.
    fn ask_for_snapshot(&self) -> bool;

    /// The figures of the tier; none without one. INFO has the same names.
    fn tier_samples(&self) -> Vec<Sample>;

    /// Checks the tier. Returns whether it has lost a value, which a restarted process will load from the files.
    fn watch_tier(&self) -> bool;

    /// Completes the tier's asynchronous reads on the calling thread. Returns at once without a tier.
    fn finish_tier_reads(&self) -> Pin<Box<dyn Future<Output = ()> + '_>>;
}

/// What INFO, ROLE and WAIT say about replication, beyond what the ring says.
#[derive(Clone, Debug, Default)]
pub struct Replication {
    /// At a primary: who follows it, and how far they are.
    pub copies: Vec<ReplicaStatus>,
    /// At a replica: the full sync under way.
    pub sync: Option<SyncProgress>,
    /// At a replica: whether records or heartbeats of the primary arrive.
    pub linked: bool,
}

/// The output of an export. Its bytes count only if a successful end follows them.
#[derive(Debug)]
pub enum ExportEvent<T> {
    Bytes(Vec<u8>),
    End(Result<T, ExportError>),
}

/// What came of a proposal.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Proposed {
    Applied(RingEpoch),
    Rejected(Rejection),
    /// Nobody knows yet whether it is or will be applied.
    Unknown,
}

/// What the storage thread knew at its last step.
#[derive(Clone, Debug, Default)]
pub struct StorageFacts {
    pub state: StorageState,
    pub problem: Option<StorageProblem>,
    pub synced: Position,
    /// Every write from before this time is durable.
    pub covered_at: Mono,
    /// Of the snapshots' volume, and of the log's.
    pub rooms: [DiskSpace; 2],
    /// How many bytes were loaded at the start, and of about how many.
    pub load_bytes: (u64, u64),
    pub keys_loaded: u64,
    /// How many bytes of the log a restart would replay.
    pub replay_bytes: u64,
    /// When the snapshot that counts was taken, in milliseconds since 1970, and its size.
    pub snapshot: Option<(u64, u64)>,
    pub is_snapshotting: bool,
    pub is_snapshot_asked_for: bool,
    pub has_snapshot_failed: bool,
    /// How many snapshots this process has written, and how many errors its disk has returned.
    pub snapshots: u64,
    pub errors: u64,
}
