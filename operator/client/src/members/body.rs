//! Reads members' responses within a shared memory budget. Responses are untrusted: anyone who may create pods in a
//! namespace controls them.

use std::pin::pin;
use std::sync::Arc;

use http_body_util::BodyExt;
use hyper::body::{Body, Bytes};
use tokio::sync::Semaphore;

/// A ring of 400 members takes a few hundred kilobytes.
pub const BODY_BYTES_MAX: usize = 8 << 20;
/// The status of a member with the most buckets takes about 15 kilobytes.
pub(super) const STATUS_BYTES_MAX: usize = 128 << 10;
/// The first bytes of each response need no budget, so that ordinary statuses never wait.
const UNCOUNTED_BYTES: usize = 16 << 10;
/// More than the concurrent reconciliations of one namespace can use.
const BUDGET_BYTES: usize = 80 << 20;

/// The memory for all responses that are being read.
#[derive(Clone)]
pub(super) struct BodyBudget(Arc<Semaphore>);

impl BodyBudget {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(BUDGET_BYTES)))
    }

    /// Reads a body of up to `bytes_max`. Waits while the budget is exhausted, so the caller needs a timeout.
    pub(super) async fn read<B>(&self, body: B, bytes_max: usize) -> Result<Bytes, String>
    where
        B: Body<Data = Bytes, Error: std::fmt::Display>,
    {
        let mut body = pin!(body);
        let mut bytes = Vec::new();
        let mut permits = Vec::new();
        while let Some(frame) = body.frame().await.map(|frame| frame.map_err(|error| error.to_string())) {
            let Ok(data) = frame?.into_data() else { continue };
            let total = bytes.len().saturating_add(data.len());
            if total > bytes_max {
                return Err(format!("the response is longer than {bytes_max} bytes"));
            }
            // Acquire in fixed steps, so that a response with many tiny frames does not pile up permits.
            while total > (permits.len() + 1) * UNCOUNTED_BYTES {
                let step = u32::try_from(UNCOUNTED_BYTES).unwrap_or(u32::MAX);
                permits.push(self.0.acquire_many(step).await.map_err(|error| error.to_string())?);
            }
            bytes.extend_from_slice(&data);
        }
        Ok(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use http_body_util::Full;

    use super::*;

    #[test]
    fn only_long_responses_wait_for_the_budget() {
        let budget = BodyBudget::new();
        let read = |len| budget.read(Full::new(Bytes::from(vec![0; len])), BODY_BYTES_MAX).now_or_never();
        let used_up = budget.0.try_acquire_many(u32::try_from(BUDGET_BYTES).unwrap()).unwrap();
        assert_eq!(read(1_000).unwrap().unwrap().len(), 1_000);
        assert!(read(100_000).is_none());
        drop(used_up);
        assert_eq!(read(100_000).unwrap().unwrap().len(), 100_000);
        assert_eq!(budget.0.available_permits(), BUDGET_BYTES);
    }
}
