//! Empties a shard and writes pieces to it, in order and within one of its epochs.

use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use ringmaster_client::members::Endpoint;
use ringmaster_node::backup::PieceId;
use ringmaster_ring::{Ring, ShardId};

use super::{Failure, RingClient};

/// A primary restarts a shard's restore only for a higher attempt number. A per-process counter is enough, because
/// every process has its own run numbers.
static NEXT_ATTEMPT: AtomicU32 = AtomicU32::new(0);

/// A writer cannot be used after a failure. Create a new one.
pub(crate) struct ShardWriter {
    pub(crate) shard: ShardId,
    primary: Endpoint,
    next: PieceId,
}

impl ShardWriter {
    pub(crate) async fn begin(client: &RingClient, ring: &Ring, run: u32, shard: ShardId) -> Result<Self, Failure> {
        check_run(ring, run)?;
        let primary = client.primary(ring, shard)?;
        let epoch = ring.shards.get(&shard).map(|shard| shard.epoch).unwrap_or_default();
        let next = PieceId { run, attempt: NEXT_ATTEMPT.fetch_add(1, Ordering::Relaxed), epoch, piece: 0 };
        let mut writer = Self { shard, primary, next };
        writer.send(client, Bytes::new()).await?;
        Ok(writer)
    }

    /// Returns once every in-sync copy has the piece.
    pub(crate) async fn send(&mut self, client: &RingClient, piece: Bytes) -> Result<(), Failure> {
        let sent = client.restore(&self.primary, self.next, piece).await;
        sent.map_err(|error| Failure::of_piece(self.shard, error))?;
        self.next.piece += 1;
        Ok(())
    }
}

/// Checks that primaries accept pieces from this run.
pub(super) fn check_run(ring: &Ring, run: u32) -> Result<(), Failure> {
    match ring.settings.restoring {
        Some(number) if number == run => Ok(()),
        Some(number) if number < run => {
            Err(Failure::of_member(&"the members have not registered this restore attempt yet"))
        }
        _ => Err(Failure::new("Superseded", "another attempt has taken over the restore")),
    }
}
