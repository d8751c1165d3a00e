//! Empties all shards and fills them in parallel. Each shard has a few pieces in flight while its next one is built.
//!
//! A new primary may lack pieces that were already sent, so the loader fails with `MEMBER_FAILED` when an epoch
//! changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use ringmaster_engine::{BadRdb, Pieces, UnixMs};
use ringmaster_replay::ReplayError;
use ringmaster_ring::{Ring, ShardId};
use tokio::task::JoinError;

use super::Bridge;
use crate::backup::{Failure, ShardWriter};

/// A loader cannot be used after a failure or a cancelled call. Create a new one.
pub(super) struct Loader {
    bridge: Arc<Bridge>,
    /// The ring whose primaries the loader writes to.
    pub(super) ring: Arc<Ring>,
    pieces: Pieces,
    writers: BTreeMap<ShardId, ShardWriter>,
}

impl Loader {
    pub(super) async fn begin(bridge: &Arc<Bridge>) -> Result<Self, Failure> {
        let ring = bridge.client.ring().await?;
        let writers =
            ring.epochs().into_keys().map(|shard| ShardWriter::begin(&bridge.client, &ring, bridge.run, shard));
        let writers = futures::future::try_join_all(writers).await?;
        let writers = writers.into_iter().map(|writer| (writer.shard, writer)).collect();
        let pieces = Pieces::of_ring(&ring);
        Ok(Self { bridge: Arc::clone(bridge), ring, pieces, writers })
    }

    /// Replaces a key of database 0 by a string with memcached's flags.
    pub(super) async fn put_string(
        &mut self,
        key: &[u8],
        value: &[u8],
        flags: u32,
        expires_at_ms: Option<u64>,
    ) -> Result<(), Failure> {
        self.pieces.put_string(key, value, flags, expires_at_ms.map(UnixMs));
        self.send_pieces(Pieces::take_full).await
    }

    /// Returns once every shard has committed all pieces. Fails if a shard's primary has changed since `begin`.
    pub(super) async fn flush(&mut self) -> Result<(), Failure> {
        self.send_pieces(Pieces::take_all).await?;
        futures::future::try_join_all(self.writers.values_mut().map(ShardWriter::flush)).await?;
        let now = self.bridge.client.ring().await?;
        if now.generation != self.ring.generation || now.epochs() != self.ring.epochs() {
            return Err(Failure::of_member(&"a shard has a new primary, so the copy begins again"));
        }
        Ok(())
    }

    /// Starts to send a piece, once the shard has room for it.
    pub(super) async fn send(&mut self, shard: ShardId, piece: Bytes) -> Result<(), Failure> {
        let writer = self.writers.get_mut(&shard);
        writer.ok_or_else(|| Failure::of_member(&format!("there is no shard {shard}")))?.send(piece).await
    }

    async fn send_pieces(&mut self, take: fn(&mut Pieces) -> Vec<(ShardId, Bytes)>) -> Result<(), Failure> {
        for (shard, piece) in take(&mut self.pieces) {
            self.send(shard, piece).await?;
        }
        Ok(())
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(task_failure)?
}

fn task_failure(error: JoinError) -> Failure {
    Failure::new("InternalError", error.to_string())
}

impl From<BadRdb> for Failure {
    fn from(error: BadRdb) -> Self {
        Self::new(error.reason(), error.to_string())
    }
}

impl From<ReplayError> for Failure {
    fn from(ReplayError { reason, message }: ReplayError) -> Self {
        Self { reason, message }
    }
}
