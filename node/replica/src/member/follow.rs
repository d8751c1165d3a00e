//! The replica's end of a replication stream: its stage, its timeouts and the reconnect backoff.
//!
//! `replica.rs` uses this state to decide which records may be applied and acknowledged.

use std::time::Duration;

use ringmaster_ring::{Holder, Seq, ShardEpoch};

use super::StreamId;
use crate::Mono;

/// The first backoff after a stream fails. It is short so that it does not delay a handover.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// How long to wait for the answer to a stream request. A member that is about to serve answers only once it serves.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// How long a stream may be silent. The primary's heartbeats are far more frequent.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The idle timeout during a full sync, whose next chunk may have to wait for free space.
const SILENCE_IN_WALK_MAX: Duration = Duration::from_secs(10);

/// The stage of a replication stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Asked,
    /// The primary chose a full sync, and the old data is still being discarded.
    Clearing,
    Walking,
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
    pub(super) heard_at: Mono,
    /// When the primary's last message really arrived. Pauses count here, because the data becomes stale during them.
    pub(super) fresh_at: Mono,
    /// The end of the primary's log, as last reported.
    pub(super) primary_end: Seq,
}

impl Stream {
    /// Whether the primary may send under `epoch`. That is the stream's epoch, or the next one, under which a former
    /// primary sends its last records (rule 7).
    pub(super) fn carries(&self, epoch: ShardEpoch) -> bool {
        epoch == self.epoch || epoch == self.epoch.next()
    }
}

/// This replica's current stream, and its reconnect backoff.
#[derive(Debug, Default)]
pub(super) struct Follow {
    pub(super) stream: Option<Stream>,
    last_id: u64,
    again_at: Mono,
    pause: Duration,
}

impl Follow {
    /// Starts a new stream, unless the backoff is still running.
    pub(super) fn begin(&mut self, primary: Holder, epoch: ShardEpoch, now: Mono) -> Option<StreamId> {
        if now < self.again_at {
            return None;
        }
        let id = self.next_id();
        let stage = Stage::Asked;
        self.stream = Some(Stream { id, primary, epoch, stage, heard_at: now, fresh_at: now, primary_end: Seq(0) });
        Some(id)
    }

    /// Allocates an id for a replication or migration stream.
    pub(super) fn next_id(&mut self) -> StreamId {
        self.last_id = self.last_id.saturating_add(1);
        StreamId(self.last_id)
    }

    /// Records that a message arrived on stream `id`, which shows that the primary is alive. Returns the stream if it
    /// is the current one.
    pub(super) fn heard(&mut self, id: StreamId, now: Mono) -> Option<&mut Stream> {
        let stream = self.stream.as_mut().filter(|stream| stream.id == id)?;
        (stream.heard_at, stream.fresh_at) = (now, now);
        if stream.stage != Stage::Asked {
            self.pause = Duration::ZERO;
        }
        Some(stream)
    }

    /// Drops the stream, whichever side closed it, and delays the next attempt with exponential backoff.
    pub(super) fn over(&mut self, now: Mono) {
        self.stream = None;
        self.pause = (self.pause * 2).clamp(PAUSE_FIRST, PAUSE_MAX);
        self.again_at = now.plus(self.pause);
    }

    /// Lets the next attempt start at once, because the situation has changed.
    pub(super) fn hurry(&mut self) {
        self.again_at = Mono::ZERO;
    }

    /// Whether a message from `holder` arrived on the accepted stream within the last `window`.
    pub(super) fn hears(&self, holder: Holder, now: Mono, span: Duration) -> bool {
        self.accepted().is_some_and(|stream| stream.primary == holder && now.since(stream.heard_at) <= span)
    }

    /// Whether the stream has been silent for too long.
    pub(super) fn is_silent(&self, now: Mono) -> bool {
        self.stream.is_some_and(|stream| {
            let max = match stream.stage {
                Stage::Asked => ANSWER_WITHIN,
                Stage::Following => SILENCE_MAX,
                Stage::Clearing | Stage::Walking => SILENCE_IN_WALK_MAX,
            };
            now.since(stream.heard_at) > max
        })
    }

    /// Extends the primary's deadline by the time for which this process was paused.
    pub(super) fn forgive(&mut self, gap: Duration) {
        if let Some(stream) = &mut self.stream {
            stream.heard_at = stream.heard_at.plus(gap);
        }
    }

    /// The current stream, if the primary has accepted it.
    pub(super) fn accepted(&self) -> Option<&Stream> {
        self.stream.as_ref().filter(|stream| stream.stage != Stage::Asked)
    }
}
