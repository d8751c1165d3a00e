//! Empties a shard and writes pieces to it, in order and within one of its epochs. A few pieces are in flight at a
//! time, so that the primary need not wait for the next one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use ringmaster_client::members::{Endpoint, MemberError};
use ringmaster_ring::{Ring, ShardId};
use ringmaster_runtime::jobs::backup::{PIECES_IN_FLIGHT_MAX, PieceId};
use tokio::task::JoinHandle;

use super::{Failure, RingClient};

/// The pieces in flight to one shard total at most this many bytes. A longer piece is sent alone.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

/// A primary restarts a shard's restore only for a higher attempt number. A per-process counter is enough, because
/// every process has its own run numbers.
static NEXT_ATTEMPT: AtomicU32 = AtomicU32::new(0);

/// A writer cannot be used after a failure or a cancelled call. Create a new one.
pub(crate) struct ShardWriter {
    client: Arc<RingClient>,
    pub(crate) shard: ShardId,
    primary: Endpoint,
    next: PieceId,
    /// The pieces whose outcomes were not checked yet, oldest first.
    in_flight: VecDeque<SentPiece>,
}

/// The request that sends a piece. It is cancelled when this is dropped.
struct SentPiece {
    bytes: usize,
    request: JoinHandle<Result<(), MemberError>>,
}

impl ShardWriter {
    /// Returns once the shard is empty.
    pub(crate) async fn begin(
        client: &Arc<RingClient>,
        ring: &Ring,
        run: u32,
        shard: ShardId,
    ) -> Result<Self, Failure> {
        check_run(ring, run)?;
        let primary = client.primary(ring, shard)?;
        let epoch = ring.shards.get(&shard).map(|shard| shard.epoch).unwrap_or_default();
        let next = PieceId { run, attempt: NEXT_ATTEMPT.fetch_add(1, Ordering::Relaxed), epoch, piece: 0 };
        let mut writer = Self { client: Arc::clone(client), shard, primary, next, in_flight: VecDeque::new() };
        writer.send(Bytes::new()).await?;
        writer.flush().await.map(|()| writer)
    }

    /// Starts to send a piece, once there is room for it. A later call reports whether the piece has failed.
    pub(crate) async fn send(&mut self, piece: Bytes) -> Result<(), Failure> {
        let bytes = piece.len();
        self.await_room(bytes).await?;
        let client = Arc::clone(&self.client);
        let primary = self.primary.clone();
        let id = self.next;
        let request = tokio::spawn(async move { client.restore(&primary, id, piece).await });
        self.in_flight.push_back(SentPiece { bytes, request });
        self.next.piece += 1;
        Ok(())
    }

    /// Returns once every in-sync copy has all pieces.
    pub(crate) async fn flush(&mut self) -> Result<(), Failure> {
        self.await_room(usize::MAX).await
    }

    /// Waits until a piece of this length may be sent. Outcomes are checked in the order of the pieces, because the
    /// pieces after a failed one are refused with an error that does not name the cause.
    pub(crate) async fn await_room(&mut self, bytes: usize) -> Result<(), Failure> {
        while !self.has_room(bytes)
            && let Some(mut oldest) = self.in_flight.pop_front()
        {
            let outcome = (&mut oldest.request).await;
            let outcome = outcome.map_err(|error| Failure::new("InternalError", error.to_string()))?;
            outcome.map_err(|error| Failure::of_piece(self.shard, error))?;
        }
        Ok(())
    }

    fn has_room(&self, bytes: usize) -> bool {
        let in_flight_bytes: usize = self.in_flight.iter().map(|sent| sent.bytes).sum();
        self.in_flight.len() < PIECES_IN_FLIGHT_MAX && in_flight_bytes.saturating_add(bytes) <= IN_FLIGHT_BYTES_MAX
    }
}

impl Drop for SentPiece {
    fn drop(&mut self) {
        self.request.abort();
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

#[cfg(test)]
mod tests {
    use axum::extract::Query;
    use futures::FutureExt;
    use hyper::StatusCode;
    use ringmaster_ring::{ClusterUuid, ShardEpoch};
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    /// The pieces that have arrived at a mock primary: each one's number, and the sender of its response.
    type Arrivals = mpsc::UnboundedReceiver<(u64, oneshot::Sender<StatusCode>)>;

    async fn connect() -> (ShardWriter, Arrivals) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let primary = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port(), false);
        let (arrived, arrivals) = mpsc::unbounded_channel();
        let answer = move |Query(id): Query<PieceId>| {
            let (respond, response) = oneshot::channel();
            drop(arrived.send((id.piece, respond)));
            response.map(|status| status.unwrap_or(StatusCode::GONE))
        };
        tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(answer)).await });
        let client = Arc::new(RingClient::new(ClusterUuid(1), "token", Vec::new(), false));
        let next = PieceId { run: 1, attempt: 0, epoch: ShardEpoch(1), piece: 1 };
        (ShardWriter { client, shard: ShardId(0), primary, next, in_flight: VecDeque::new() }, arrivals)
    }

    #[tokio::test]
    async fn the_pieces_in_flight_are_limited_in_number_and_in_bytes() {
        for (bytes, expected) in [(1, 3), (IN_FLIGHT_BYTES_MAX / 2, 2), (IN_FLIGHT_BYTES_MAX + 1, 1)] {
            let (mut writer, _arrivals) = connect().await;
            let piece = Bytes::from(vec![0; bytes]);
            let started = (0..10).take_while(|_| writer.send(piece.clone()).now_or_never().is_some()).count();
            assert_eq!(started, expected, "pieces of {bytes} bytes");
        }
    }

    #[tokio::test]
    async fn the_first_piece_that_failed_is_reported_although_later_ones_are_answered_before_it() {
        let (mut writer, mut arrivals) = connect().await;
        let mut arrived = Vec::new();
        for _ in 0..3 {
            writer.send(Bytes::new()).await.unwrap();
            arrived.push(arrivals.recv().await.unwrap());
        }
        assert!(arrived.iter().map(|(piece, _)| *piece).eq(1..=3));
        let statuses = [StatusCode::NO_CONTENT, StatusCode::INSUFFICIENT_STORAGE, StatusCode::CONFLICT];
        arrived.into_iter().zip(statuses).rev().for_each(|((_, respond), status)| respond.send(status).unwrap());
        assert_eq!(writer.flush().await.unwrap_err().reason, "TooLittleMemory");
    }
}
