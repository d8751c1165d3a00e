//! The time at which requests are executed.

use ringmaster_engine::UnixMs;
use ringmaster_replica::Mono;
use ringmaster_runtime::env::{boot_now, wall_now_ms};

/// The time at which a batch of requests is executed. The clock is read once per batch, and again before replies are
/// sent, because safety depends on that time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) now: Mono,
    pub(crate) wall: UnixMs,
}

impl Moment {
    pub(crate) fn read() -> Self {
        Self { now: boot_now(), wall: UnixMs(wall_now_ms()) }
    }

    /// Reads the monotonic clock again, for sending the batch's replies. The wall-clock time is unchanged.
    pub(crate) fn refreshed(self) -> Self {
        Self { now: boot_now(), ..self }
    }
}
