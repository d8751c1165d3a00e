//! Moves the data of backups and restores between members and object storage. Jobs and the playground run this code;
//! the controller does not.
//!
//! ```text
//! take:     member ─ snapshot ─ zstd ─ parts ─▶ folder ─ read back ─ backup.json ─ prune
//! restore:  folder ─ parts ─ zstd ─ snapshot ─ cut to a shard's slots ─ pieces ─▶ its primary
//! ```
//! However large the backup is, memory holds only a few parts and the longest record of each of [`CONCURRENT_SHARDS`]
//! shards.

mod folder;
mod job;
mod memory;
mod objects;
mod parts;
mod prune;
mod restore;
mod ring_client;
mod shard_writer;
mod storage;
mod take;
mod transport;

use std::time::Duration;

use hyper::StatusCode;
use ringmaster_client::members::MemberError;
use ringmaster_ring::ShardId;

pub use job::{JobOptions, VerifyOptions, run_job, verify};
pub(crate) use memory::{Evicts, check_fits, overfull, summaries};
pub(crate) use objects::{RdbObject, is_aof_folder, is_data_name, is_rdb_url, normalized_name};
pub(crate) use restore::restore;
pub use ring_client::RingClient;
pub(crate) use shard_writer::ShardWriter;
pub use storage::Credentials;
pub use take::{BackupTrigger, take};

const CONCURRENT_SHARDS: usize = 2;
/// How often an operation on members is attempted. The delays add up to a minute, which outlasts a failover or the
/// restart of a member.
const ATTEMPTS_MAX: u32 = 12;

/// Why a backup or a restore has failed, as shown in its status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: {message}")]
pub struct Failure {
    /// One CamelCase word.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    fn damaged(message: impl Into<String>) -> Self {
        Self::new("BackupDamaged", message)
    }

    /// Converts the error with which a shard's primary rejected a piece of restore data.
    pub(crate) fn of_piece(shard: ShardId, error: MemberError) -> Self {
        match error {
            MemberError::Unexpected { status: StatusCode::INSUFFICIENT_STORAGE, body, .. } => Self::new(
                "TooLittleMemory",
                format!("in shard {shard} {body}: raise memory.max, or create the cluster again with more shards"),
            ),
            MemberError::Unexpected { status: StatusCode::UNPROCESSABLE_ENTITY, body, .. } => {
                Self::new("BackupDoesNotFit", format!("shard {shard} rejected the data: {body}"))
            }
            other => Self::of_member(&other),
        }
    }

    /// A transient failure of a member. A retry, possibly with another member, may succeed.
    pub(crate) fn of_member(why: &impl ToString) -> Self {
        Self::new(MEMBER_FAILED, why.to_string())
    }
}

pub(crate) const MEMBER_FAILED: &str = "MemberFailed";

/// Retries `work` while it fails with `MEMBER_FAILED`. `work` gets the number of the attempt.
pub(crate) async fn with_retries<T, F>(work: impl Fn(u32) -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let mut attempt = 0;
    loop {
        match work(attempt).await {
            Err(failure) if failure.reason == MEMBER_FAILED && attempt + 1 < ATTEMPTS_MAX => {
                tracing::warn!("retrying: {}", failure.message);
            }
            done => return done,
        }
        attempt += 1;
        tokio::time::sleep(Duration::from_secs(attempt.into())).await;
    }
}
