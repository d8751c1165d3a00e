//! Paces the usage hints of one replication stream, in either direction. They tell the other copy which keys clients
//! have read (ADR 0036).
//!
//! The hints have no timer or task. The stream polls for them whenever it wakes for records or a heartbeat.

use std::time::Duration;

use bytes::Bytes;
use ringmaster_engine::{Engine, HintCursor, UnixMs};
use ringmaster_replica::Mono;
use ringmaster_runtime::env::Env;

/// The minimum time between polls. It leaves room for writes, and lets most wake-ups skip the lock.
const PAUSE: Duration = Duration::from_millis(20);
/// The most batches in one poll. An idle stream wakes only for heartbeats, and must still drain a burst of reads.
const BATCHES_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct HintFeed {
    cursor: HintCursor,
    due_at: Option<Mono>,
}

impl HintFeed {
    /// The batches to send now.
    pub(super) fn poll(&mut self, env: &impl Env, engine: &Engine, now: Mono) -> Vec<Bytes> {
        if self.due_at.is_some_and(|due_at| now < due_at) {
            return Vec::new();
        }
        self.due_at = Some(now.plus(PAUSE));
        // Refresh the engine's clock: a replica executes few commands, and uses this time for the keys that it
        // receives.
        let wall = UnixMs(env.wall_ms());
        engine.set_now(wall);
        std::iter::from_fn(|| engine.next_hints(&mut self.cursor, wall)).take(BATCHES_MAX).collect()
    }
}
