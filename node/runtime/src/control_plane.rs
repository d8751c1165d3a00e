//! The traits through which the server calls the cluster crate, so that neither crate imports the other.

use std::pin::Pin;

use ringmaster_engine::Tag;
use ringmaster_engine::export::ExportError;
use ringmaster_replica::{Mono, SyncedDisks};
use ringmaster_ring::{
    Command, Database, Position, Rejection, ReplicaStatus, RingEpoch, Seq, StorageProblem, StorageState, StorageStatus,
    SyncProgress,
};
use ringmaster_store::DiskSpace;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::stats::Sample;

/// Receives the outcome of a proposal.
pub type OnProposed = Box<dyn FnOnce(ProposalOutcome) + Send>;
/// Receives whether a flush succeeded in the other shards.
pub type OnFlushed = Box<dyn FnOnce(bool) + Send>;

/// The ring and replication, as serving threads use them. The defaults describe a server that runs without a cluster.
pub trait ControlPlane: Send + Sync {
    fn replication(&self) -> Replication {
        Replication::default()
    }

    /// When the last read lease that this member has issued to a replica expires.
    fn read_leases_end(&self) -> Mono {
        Mono::ZERO
    }

    /// On a replica with a read lease: asks the primary to report the commit of a record without delay.
    fn await_commit(&self, _seq: Seq) {}

    /// On a primary: asks the shard's disks to sync the log up to a record without delay.
    fn hurry_disks(&self, _seq: Seq) {}

    /// The shard's disks that hold the log up to a record.
    fn disks_with(&self, _seq: Seq) -> SyncedDisks {
        SyncedDisks::default()
    }

    /// Whether settings and ACL users are changed for the whole cluster, through [`Self::propose`]. Otherwise each
    /// member has its own.
    fn accepts_proposals(&self) -> bool {
        false
    }

    fn propose(&self, _command: Command, _answer: OnProposed) {}

    /// Flushes databases (`None` for all) in slots that have left this shard. Returns false if there are none.
    fn flush_moved_slots(&self, _databases: Vec<Option<Database>>, _flushed: OnFlushed) -> bool {
        false
    }

    /// Deletes the keys that carry a tag, in all shards. Returns false if this server cannot reach any shard.
    fn flush_tag(&self, _db: Database, _tag: Tag, _flushed: OnFlushed) -> bool {
        false
    }

    /// Starts exporting this member's shard as an RDB file. Dropping the receiver cancels the export.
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

    /// Requests a snapshot. Returns false if one is already being written, or the disk rejects writes.
    fn request_snapshot(&self) -> bool;

    /// The disk tier's metrics, under the same names as in INFO. Empty without a tier.
    fn tier_samples(&self) -> Vec<Sample>;

    /// Checks the disk tier. Returns whether it has lost a value, which a restarted process will load from the snapshot
    /// and the log.
    fn check_tier(&self) -> bool;

    /// Completes the disk tier's asynchronous reads on the calling thread. Returns at once if there is no disk tier.
    fn finish_tier_reads(&self) -> Pin<Box<dyn Future<Output = ()> + '_>>;
}

/// The replication state that INFO, ROLE and WAIT report in addition to the ring's contents.
#[derive(Clone, Debug, Default)]
pub struct Replication {
    /// On a primary: its replicas and their progress.
    pub copies: Vec<ReplicaStatus>,
    /// On a replica: the full sync in progress.
    pub sync: Option<SyncProgress>,
    /// On a replica: whether records or heartbeats are arriving from the primary.
    pub linked: bool,
}

/// The output of an export. The bytes are valid only if a successful `End` follows them.
#[derive(Debug)]
pub enum ExportEvent<T> {
    Bytes(Vec<u8>),
    End(Result<T, ExportError>),
}

/// The outcome of a proposal.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ProposalOutcome {
    Applied(RingEpoch),
    Rejected(Rejection),
    /// It is not known yet whether the proposal was or will be applied.
    Unknown,
}

/// The storage thread's state as of its last step.
#[derive(Clone, Debug, Default)]
pub struct StorageFacts {
    pub state: StorageState,
    pub problem: Option<StorageProblem>,
    pub synced: Position,
    /// Every write from before this time is durable.
    pub covered_at: Mono,
    /// Disk space on the snapshot volume and on the log volume.
    pub disk_space: [DiskSpace; 2],
    /// Bytes loaded at startup, and the estimated total.
    pub load_bytes: (u64, u64),
    pub keys_loaded: u64,
    /// How many bytes of the log a restart would replay.
    pub replay_bytes: u64,
    /// The time of the current snapshot, in milliseconds since 1970, and its size.
    pub snapshot: Option<(u64, u64)>,
    pub is_snapshotting: bool,
    pub is_snapshot_requested: bool,
    pub has_snapshot_failed: bool,
    /// How many snapshots this process has written, and how many errors its disk has returned.
    pub snapshots: u64,
    pub errors: u64,
}
