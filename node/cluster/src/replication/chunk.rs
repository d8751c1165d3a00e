//! How a stream reads the next chunk of a walk while commands run.

use std::time::Duration;

use bytes::Bytes;
use ringmaster_engine::{BegunChunk, WalkError, Walked};

/// How many times in a row a walk tries to lock a lane in which a command runs. Blocking there would delay the acknowledgements of all replicas,
/// and most commands end soon.
const BUSY_LOOKS: u32 = 20;
/// How long a walk then leaves that lane alone.
pub(super) const LANE_BUSY: Duration = Duration::from_millis(1);

/// Reads a chunk. None if the lane that is next stays busy: the stream sends the log for [`LANE_BUSY`], and then tries again.
pub(super) async fn next_chunk(
    mut read: impl FnMut() -> Result<BegunChunk, WalkError>,
) -> Result<Option<(Walked, Bytes)>, WalkError> {
    for _ in 0..BUSY_LOOKS {
        match read() {
            Err(WalkError::Busy) => tokio::task::yield_now().await,
            Err(error) => return Err(error),
            Ok(begun) => {
                // Other streams go on while the disk tier reads.
                std::future::poll_fn(|cx| begun.poll(cx)).await;
                return begun.into_bytes().map(Some);
            }
        }
    }
    Ok(None)
}
