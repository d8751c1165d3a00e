//! Empties all shards and fills them in parallel. Each shard has one piece in flight while its next one is built.
//!
//! A new primary may lack pieces that were already sent, so the loader fails with `MEMBER_FAILED` when an epoch
//! changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use ringmaster_engine::{BadRdb, Library, Pieces, UnixMs};
use ringmaster_ring::{Ring, ShardId};
use tokio::task::{JoinError, JoinSet};

use super::Bridge;
use crate::backup::{Failure, ShardWriter};

/// A loader cannot be used after a failure or a cancelled call. Create a new one.
pub(super) struct Loader {
    bridge: Arc<Bridge>,
    /// The ring whose primaries the loader writes to.
    pub(super) ring: Arc<Ring>,
    pieces: Pieces,
    idle: BTreeMap<ShardId, ShardWriter>,
    sending: JoinSet<Result<ShardWriter, Failure>>,
}

impl Loader {
    pub(super) async fn begin(bridge: &Arc<Bridge>) -> Result<Self, Failure> {
        let ring = bridge.client.ring().await?;
        let writers =
            ring.epochs().into_keys().map(|shard| ShardWriter::begin(&bridge.client, &ring, bridge.run, shard));
        let writers = futures::future::try_join_all(writers).await?;
        let idle = writers.into_iter().map(|writer| (writer.shard, writer)).collect();
        let pieces = Pieces::of_ring(&ring);
        Ok(Self { bridge: Arc::clone(bridge), ring, pieces, idle, sending: JoinSet::new() })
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
        while !self.sending.is_empty() {
            self.await_writer().await?;
        }
        let now = self.bridge.client.ring().await?;
        if now.generation != self.ring.generation || now.epochs() != self.ring.epochs() {
            return Err(Failure::of_member(&"a shard has a new primary, so the copy begins again"));
        }
        Ok(())
    }

    /// Starts to send a piece, once the shard has committed its previous one.
    pub(super) async fn send(&mut self, shard: ShardId, piece: Bytes) -> Result<(), Failure> {
        loop {
            if let Some(mut writer) = self.idle.remove(&shard) {
                let client = Arc::clone(&self.bridge.client);
                self.sending.spawn(async move { writer.send(&client, piece).await.map(|()| writer) });
                return Ok(());
            }
            self.await_writer().await?;
        }
    }

    async fn send_pieces(&mut self, take: fn(&mut Pieces) -> Vec<(ShardId, Bytes)>) -> Result<(), Failure> {
        for (shard, piece) in take(&mut self.pieces) {
            self.send(shard, piece).await?;
        }
        Ok(())
    }

    async fn await_writer(&mut self) -> Result<(), Failure> {
        let sent = self.sending.join_next().await.ok_or_else(|| Failure::of_member(&"an earlier piece has failed"))?;
        let writer = sent.map_err(task_failure)??;
        self.idle.insert(writer.shard, writer);
        Ok(())
    }
}

/// Runs a function library's code to find its functions. Blocks for at most half a second.
pub(super) fn compile(code: &[u8]) -> Result<Library, Failure> {
    ringmaster_node::serve::compile_library(code).map_err(|why| {
        let first_line: Vec<u8> = code.iter().copied().take(100).take_while(|byte| *byte != b'\n').collect();
        let (library, why) = (first_line.escape_ascii(), why.escape_debug());
        let message =
            format!("the function library \"{library}\" cannot be loaded ({why}): change or delete it at the source");
        Failure::new("UnsupportedLibrary", message)
    })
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
