//! Stores the bridge's last report for the operator, which can reach members but not the bridge, and passes
//! clients' `WAIT` on to the bridge.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use ringmaster_ring::BridgeReport;
use ringmaster_runtime::jobs::verify::BarrierId;

use super::{HttpState, check_token};

const REPORT_TTL: Duration = Duration::from_secs(5);
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type LastReport = Arc<Mutex<Option<(Instant, BridgeReport)>>>;

pub(super) async fn store(
    State(http): State<HttpState>,
    headers: HeaderMap,
    Json(report): Json<BridgeReport>,
) -> Response {
    check_token(&http, &headers).unwrap_or_else(|| {
        *http.bridge.lock() = Some((Instant::now(), report));
        Json(()).into_response()
    })
}

pub(super) async fn fetch(State(http): State<HttpState>, headers: HeaderMap) -> Response {
    check_token(&http, &headers).unwrap_or_else(|| match &*http.bridge.lock() {
        Some((at, report)) if at.elapsed() < REPORT_TTL => Json(report).into_response(),
        _ => (StatusCode::NOT_FOUND, "no bridge has reported in the last seconds\n").into_response(),
    })
}

/// The body has the last barrier that the bridge has reached. The response has the next one, or null if no client waits.
pub(super) async fn barrier(
    State(http): State<HttpState>,
    headers: HeaderMap,
    Json(reached): Json<Option<BarrierId>>,
) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    let next = tokio::time::timeout(LONG_POLL_TIMEOUT, http.reporter.server().next_barrier(reached)).await;
    Json(next.ok()).into_response()
}
