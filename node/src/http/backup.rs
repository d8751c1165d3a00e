//! The routes through which a backup reads a shard, and a restore or the bridge writes to it. All need the ring's
//! token.

use std::cell::Cell;
use std::convert::Infallible;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody};
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{BoxError, Json};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use ringmaster_cluster::backup::{self, PieceError, RestoreState, Snapshot};
use ringmaster_engine::{FollowError, SourceProgress};
use ringmaster_ring::SlotRange;
use ringmaster_runtime::jobs::backup::{FRAMED, PieceFence, PieceId, SnapshotSpec, WHOLE};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{self};

use super::{HttpState, check_token};
use crate::status::Reporter;

/// How many snapshots a member sends at a time.
const SNAPSHOTS_MAX: usize = 2;
/// A snapshot is sent in frames of at most this size. Up to `FRAMES_QUEUED_MAX` of them may be queued for the socket.
const FRAME_BYTES: usize = 128 << 10;
const FRAMES_QUEUED_MAX: usize = 8;
/// A client that reads nothing for this long may have been lost with its node.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(1);
/// A piece (a unit of restore data) holds at least one record, and no stream between members carries a longer record.
const PIECE_BYTES_MAX: usize = 2 << 30;
/// A thread gives up its heap after it has applied this many bytes. A followed source sends many tiny pieces, which are
/// not worth a heap each.
const HEAP_BYTES_MAX: usize = 256 << 10;

thread_local! {
    static HEAP_BYTES: Cell<usize> = const { Cell::new(0) };
}

#[derive(Debug)]
pub(super) struct Backups {
    snapshots: Arc<Semaphore>,
    restoring: RestoreState,
}

impl Default for Backups {
    fn default() -> Self {
        Self { snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)), restoring: RestoreState::default() }
    }
}

pub(super) async fn snapshot(
    State(http): State<HttpState>,
    headers: HeaderMap,
    Json(spec): Json<SnapshotSpec>,
) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    let Ok(permit) = Arc::clone(&http.backups.snapshots).try_acquire_owned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "this member sends other snapshots").into_response();
    };
    let snapshot = match Snapshot::begin(Arc::clone(http.reporter.driver()), spec) {
        Ok(snapshot) => snapshot,
        Err(refusal) => return (StatusCode::CONFLICT, refusal.to_string()).into_response(),
    };
    let (sender, mut frames) = mpsc::channel(FRAMES_QUEUED_MAX);
    tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let writer = BodyWriter(sender);
        let written = snapshot.write(BufWriter::with_capacity(FRAME_BYTES, &writer));
        let outcome = written.map_or_else(|failure| failure.to_string(), |()| WHOLE.to_owned());
        tracing::info!(outcome, "a snapshot for a backup has ended");
        // The client may have disconnected.
        drop(writer.finish(&outcome));
    });
    let frames = futures::stream::poll_fn(move |cx| frames.poll_recv(cx).map(|frame| frame.map(Ok::<_, Infallible>)));
    ([(header::CONTENT_TYPE, FRAMED)], Body::from_stream(frames)).into_response()
}

/// Writes a response body from a thread that may block.
struct BodyWriter(mpsc::Sender<Bytes>);

impl BodyWriter {
    fn finish(&self, outcome: &str) -> io::Result<()> {
        self.send([&[0; 4], outcome.as_bytes()].concat().into())
    }

    fn send(&self, mut frame: Bytes) -> io::Result<()> {
        let began = Instant::now();
        loop {
            match self.0.try_send(frame) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(_)) => return Err(io::ErrorKind::BrokenPipe.into()),
                Err(TrySendError::Full(_)) if began.elapsed() > SEND_TIMEOUT => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                Err(TrySendError::Full(unsent)) => frame = unsent,
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }
}

impl Write for &BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = bytes.get(..FRAME_BYTES).unwrap_or(bytes);
        let length = u32::try_from(chunk.len()).map_err(io::Error::other)?.to_be_bytes();
        let prefix: &[u8] = if chunk.is_empty() { &[] } else { &length };
        self.send([prefix, chunk].concat().into())?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) async fn restore(
    State(http): State<HttpState>,
    headers: HeaderMap,
    Query(id): Query<PieceId>,
    body: Body,
) -> Result<StatusCode, Response> {
    let backups = Arc::clone(&http.backups);
    apply_piece(&http, &headers, body, move |reporter, piece| backups.restoring.apply(reporter.driver(), id, piece))
        .await
}

pub(super) async fn follow(
    State(http): State<HttpState>,
    headers: HeaderMap,
    Query(fence): Query<PieceFence>,
    body: Body,
) -> Result<StatusCode, Response> {
    apply_piece(&http, &headers, body, move |reporter, piece| backup::follow(reporter.driver(), fence, piece)).await
}

pub(super) async fn positions(
    State(http): State<HttpState>,
    headers: HeaderMap,
    Query(fence): Query<PieceFence>,
    Json(counted): Json<Vec<SlotRange>>,
) -> Result<Json<SourceProgress>, Response> {
    if let Some(refused) = check_token(&http, &headers) {
        return Err(refused);
    }
    http.blocking(move |reporter| backup::positions(reporter.driver(), fence, &counted))
        .await?
        .map(Json)
        .map_err(error_response)
}

async fn apply_piece(
    http: &HttpState,
    headers: &HeaderMap,
    body: Body,
    apply: impl FnOnce(&Reporter, &[u8]) -> Result<(), PieceError> + Send + 'static,
) -> Result<StatusCode, Response> {
    // Check the token before reading the body.
    if let Some(refused) = check_token(http, headers) {
        return Err(refused);
    }
    let piece = read_piece(body).await.map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()).into_response())?;
    let result = http.blocking(move |reporter| {
        let result = apply(reporter, &piece);
        // Other requests may keep this thread alive, and it would never reuse or defragment the memory of the restored
        // keys.
        HEAP_BYTES.set(HEAP_BYTES.get() + piece.len());
        if HEAP_BYTES.get() >= HEAP_BYTES_MAX {
            HEAP_BYTES.set(0);
            ringmaster_runtime::heap::give_up_pages();
        }
        result
    });
    result.await?.map(|()| StatusCode::NO_CONTENT).map_err(error_response)
}

/// Copies each part of the body as it arrives. Collecting the parts first would take twice the memory, and keep the
/// connection from reusing its read buffer.
async fn read_piece(body: Body) -> Result<Vec<u8>, BoxError> {
    let mut body = Limited::new(body, PIECE_BYTES_MAX);
    let mut piece = Vec::with_capacity(usize::try_from(body.size_hint().lower())?);
    while let Some(frame) = body.frame().await {
        piece.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(piece)
}

fn error_response(error: PieceError) -> Response {
    let status = match error {
        PieceError::NoRoom(_) => StatusCode::INSUFFICIENT_STORAGE,
        PieceError::Bad(_) | PieceError::Follow(FollowError::Bad(_)) => StatusCode::UNPROCESSABLE_ENTITY,
        PieceError::Follow(FollowError::Command { is_temporary: false, .. }) => StatusCode::NOT_IMPLEMENTED,
        PieceError::Follow(FollowError::PositionMismatch | FollowError::Command { .. }) => {
            StatusCode::PRECONDITION_FAILED
        }
        PieceError::NotRestoring | PieceError::NotPrimary | PieceError::OutOfOrder | PieceError::NotCommitted => {
            StatusCode::CONFLICT
        }
    };
    (status, error.to_string()).into_response()
}
