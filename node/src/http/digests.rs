//! `GET /v1/digests`: a digest of each slot's data, for comparing copies.
//!
//! An unkeyed digest lets a caller confirm a guess at a short value, and computing digests reads all data under the
//! lanes' locks. So in a cluster with a password, a caller without the ring's token gets digests that are keyed with
//! the ring's secret, and all such callers together get a tenth of one thread's time.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use ringmaster_cluster::peer::Secrets;
use ringmaster_engine::Engine;
use ringmaster_ring::Slot;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::{HttpState, has_token};
use crate::status::Reporter;

/// The pause after a throttled request is this many times as long as the request's work.
const PAUSE_FACTOR: u32 = 9;
const HMAC_LABEL: &[u8] = b"digest of a slot";

#[derive(Deserialize)]
pub(super) struct DigestsQuery {
    #[serde(default)]
    first: Option<u16>,
    #[serde(default)]
    last: Option<u16>,
}

/// One digest for each slot that has keys, and the end of the log before and after computing them. If the two positions
/// are equal, no data changed in between.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Digests {
    position: String,
    position_after: String,
    digests: BTreeMap<u16, String>,
}

pub(super) async fn digests(
    State(http): State<HttpState>,
    headers: HeaderMap,
    Query(query): Query<DigestsQuery>,
) -> Result<Response, Response> {
    let is_restricted = !has_token(&http, &headers) && http.reporter.has_passwords();
    let turn = http.digest_queue.acquire(is_restricted).await;
    let key = is_restricted.then(|| http.secrets.clone());
    let read = move |reporter: &Reporter| {
        // If the caller disconnects, the work continues, so it keeps its turn in the queue.
        let _turn = turn;
        digests_of(reporter.engine(), &query, key.as_ref())
    };
    Ok(Json(http.blocking(read).await?).into_response())
}

fn digests_of(engine: &Engine, query: &DigestsQuery, key: Option<&Secrets>) -> Digests {
    let before = engine.log().end();
    let slots = Slot::all().filter(|slot| {
        query.first.is_none_or(|first| slot.number() >= first) && query.last.is_none_or(|last| slot.number() <= last)
    });
    let digest = |plain: u64| {
        key.map_or(plain, |secrets| {
            secrets.prove(HMAC_LABEL, &plain.to_le_bytes()).first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
        })
    };
    let digests = slots
        .map(|slot| (slot, engine.lanes.slot_digest(slot)))
        .filter(|(_, plain)| *plain != 0)
        .map(|(slot, plain)| (slot.number(), format!("{:016x}", digest(plain))))
        .collect();
    let after = engine.log().end();
    Digests { position: before.to_string(), position_after: after.to_string(), digests }
}

/// Admits one request at a time. Throttled requests wait in a separate queue, so they do not delay other requests.
#[derive(Clone, Default)]
pub(super) struct Queue {
    working: Arc<Mutex<()>>,
    /// When the next throttled request may begin.
    throttled_until: Arc<Mutex<Option<Instant>>>,
}

struct Turn {
    began: Instant,
    throttled_until: Option<OwnedMutexGuard<Option<Instant>>>,
    _working: OwnedMutexGuard<()>,
}

impl Queue {
    async fn acquire(&self, is_throttled: bool) -> Turn {
        let throttled_until = match is_throttled {
            true => Some(Arc::clone(&self.throttled_until).lock_owned().await),
            false => None,
        };
        if let Some(until) = throttled_until.as_ref().and_then(|until| **until) {
            tokio::time::sleep_until(until).await;
        }
        let working = Arc::clone(&self.working).lock_owned().await;
        Turn { began: Instant::now(), throttled_until, _working: working }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(until) = &mut self.throttled_until {
            **until = Some(Instant::now() + self.began.elapsed() * PAUSE_FACTOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn throttled_requests_pause_without_delaying_others() {
        let queue = Queue::default();
        let mut first = queue.acquire(true).await;
        first.began -= Duration::from_secs(60);
        drop(first);
        let mut second = Box::pin(queue.acquire(true));
        assert!((&mut second).now_or_never().is_none());
        assert!(queue.acquire(false).now_or_never().is_some());
    }
}
