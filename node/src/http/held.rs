//! `POST /v1/held`: a primary confirms that it has stopped forwarding to the source, so that a cut-over can continue.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use ringmaster_ring::{ShardEpoch, Version};

use super::{HttpState, check_token};

const TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The body has the version of the settings that started the cut-over's hold on requests, and the shard's epoch. The
/// response is true if the hold is in effect at this primary.
pub(super) async fn held(
    State(http): State<HttpState>,
    headers: HeaderMap,
    Json((version, epoch)): Json<(Version, ShardEpoch)>,
) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    let began = Instant::now();
    loop {
        let is_held = http.reporter.server().is_held(version, epoch);
        if is_held || began.elapsed() >= TIMEOUT {
            return Json(is_held).into_response();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
