//! The replica's end of a replication stream: its stage, its timeouts and the reconnect backoff.
//!
//! `replica.rs` uses this state to decide which records may be applied and acknowledged.

use std::time::Duration;

use ringmaster_ring::{Holder, Seq, ShardEpoch};

use super::StreamId;
use super::reads::HeldReadLease;
use crate::Mono;

/// The first backoff after a stream fails. It is short so that it does not delay a handover.
const BACKOFF_FIRST: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// How long to wait for the answer to a stream request. A member that is about to serve answers only once it serves.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stream may be silent. The primary's heartbeats are far more frequent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The idle timeout during a full sync, whose next chunk may have to wait for free space.
const SCAN_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The stage of a replication stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Requested,
    /// The primary chose a full sync, and the old data is still being discarded.
    Clearing,
    Scanning,
    Following,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Stream {
    pub(super) id: StreamId,
    pub(super) primary: Holder,
    /// The epoch for which the stream was requested.
    pub(super) epoch: ShardEpoch,
    pub(super) stage: Stage,
    /// When the primary's last message arrived, moved forward by any pauses of this process, which are not the
    /// primary's fault.
    pub(super) received_at: Mono,
    /// When the primary's last message really arrived. Pauses count here, because the data becomes stale during them.
    pub(super) fresh_at: Mono,
    /// The end of the primary's log, as last reported.
    pub(super) primary_end: Seq,
    pub(super) read_lease: HeldReadLease,
}

impl Stream {
    /// Whether the primary may send under `epoch`. That is the stream's epoch, or the next one, under which a former
    /// primary sends its last records (rule 7).
    pub(super) fn allows_epoch(&self, epoch: ShardEpoch) -> bool {
        epoch == self.epoch || epoch == self.epoch.next()
    }
}

/// This replica's current stream, and its reconnect backoff.
#[derive(Debug, Default)]
pub(super) struct Follower {
    pub(super) stream: Option<Stream>,
    last_id: u64,
    retry_at: Mono,
    backoff: Duration,
}

impl Follower {
    /// Starts a new stream, unless the backoff is still running.
    pub(super) fn begin(&mut self, primary: Holder, epoch: ShardEpoch, now: Mono) -> Option<StreamId> {
        if now < self.retry_at {
            return None;
        }
        let id = self.next_id();
        self.stream = Some(Stream {
            id,
            primary,
            epoch,
            stage: Stage::Requested,
            received_at: now,
            fresh_at: now,
            primary_end: Seq(0),
            read_lease: HeldReadLease::default(),
        });
        Some(id)
    }

    /// Allocates an id for a replication or migration stream.
    pub(super) fn next_id(&mut self) -> StreamId {
        self.last_id = self.last_id.saturating_add(1);
        StreamId(self.last_id)
    }

    /// Records that a message arrived on stream `id`, which shows that the primary is alive. Returns the stream if it
    /// is the current one.
    pub(super) fn on_message(&mut self, id: StreamId, now: Mono) -> Option<&mut Stream> {
        let stream = self.stream.as_mut().filter(|stream| stream.id == id)?;
        (stream.received_at, stream.fresh_at) = (now, now);
        if stream.stage != Stage::Requested {
            self.backoff = Duration::ZERO;
        }
        Some(stream)
    }

    /// Drops the stream, whichever side closed it, and delays the next attempt with exponential backoff.
    pub(super) fn back_off(&mut self, now: Mono) {
        self.stream = None;
        self.backoff = (self.backoff * 2).clamp(BACKOFF_FIRST, BACKOFF_MAX);
        self.retry_at = now.plus(self.backoff);
    }

    /// Lets the next attempt start at once, because the situation has changed.
    pub(super) fn retry_now(&mut self) {
        self.retry_at = Mono::ZERO;
    }

    /// Whether a message from `holder` arrived on the accepted stream within the last `window`.
    pub(super) fn has_recent_message(&self, holder: Holder, now: Mono, window: Duration) -> bool {
        self.accepted().is_some_and(|stream| stream.primary == holder && now.since(stream.received_at) <= window)
    }

    /// Whether the stream has been silent for too long.
    pub(super) fn is_silent(&self, now: Mono) -> bool {
        self.stream.is_some_and(|stream| {
            let max = match stream.stage {
                Stage::Requested => REQUEST_TIMEOUT,
                Stage::Following => IDLE_TIMEOUT,
                Stage::Clearing | Stage::Scanning => SCAN_IDLE_TIMEOUT,
            };
            now.since(stream.received_at) > max
        })
    }

    /// Extends the primary's deadline by the time for which this process was paused.
    pub(super) fn extend_deadlines(&mut self, gap: Duration) {
        if let Some(stream) = &mut self.stream {
            stream.received_at = stream.received_at.plus(gap);
        }
    }

    /// The current stream, if the primary has accepted it.
    pub(super) fn accepted(&self) -> Option<&Stream> {
        self.stream.as_ref().filter(|stream| stream.stage != Stage::Requested)
    }
}
