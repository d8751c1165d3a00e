//! How a stream reads the next chunk of a walk while commands run.

use std::time::Duration;

use ringmaster_engine::{Engine, Scan, ScanStep, WalkError};

/// How many times in a row a walk tries to lock a lane in which a command runs. Blocking there would delay the acknowledgements of all replicas,
/// and most commands end soon.
const BUSY_LOOKS: u32 = 20;
/// How long a walk then leaves that lane alone.
pub(super) const LANE_BUSY: Duration = Duration::from_millis(1);

/// Takes a step. If the next lane stays busy, the stream sends the log for [`LANE_BUSY`], and then tries again.
pub(super) async fn next_step(scan: &mut Scan, engine: &Engine, bytes_max: usize) -> Result<ScanStep, WalkError> {
    for _ in 0..BUSY_LOOKS {
        // Other streams continue while the disk tier reads.
        match std::future::poll_fn(|cx| scan.poll_step(engine, bytes_max, cx)).await? {
            ScanStep::Busy => tokio::task::yield_now().await,
            step => return Ok(step),
        }
    }
    Ok(ScanStep::Busy)
}
