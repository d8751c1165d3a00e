//! Reads the next chunk of a keyspace scan for a stream, while commands keep running.

use std::time::Duration;

use ringmaster_engine::{Engine, Scan, ScanError, ScanStep};

/// How many times in a row a scan tries to lock a lane that a command holds. Blocking would delay all replicas'
/// acknowledgements, and most commands finish soon.
const LOCK_TRIES: u32 = 20;
/// How long the scan then waits before it tries that lane again.
pub(super) const BUSY_LANE_DELAY: Duration = Duration::from_millis(1);

/// Advances the scan by one step. If the next lane stays busy, the stream sends the log for [`BUSY_LANE_DELAY`], and
/// then retries.
pub(super) async fn next_step(scan: &mut Scan, engine: &Engine, bytes_max: usize) -> Result<ScanStep, ScanError> {
    for _ in 0..LOCK_TRIES {
        // Other streams continue while the disk tier reads.
        match std::future::poll_fn(|cx| scan.poll_step(engine, bytes_max, cx)).await? {
            ScanStep::Busy => tokio::task::yield_now().await,
            step => return Ok(step),
        }
    }
    Ok(ScanStep::Busy)
}
