//! Stores the bridge's last report for the operator, which can reach members but not the bridge.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use ringmaster_ring::BridgeReport;

use super::{Http, refuse_stranger};

const KEPT_FOR: Duration = Duration::from_secs(5);

pub(super) type LastReport = Arc<Mutex<Option<(Instant, BridgeReport)>>>;

pub(super) async fn keep(State(http): State<Http>, headers: HeaderMap, Json(report): Json<BridgeReport>) -> Response {
    refuse_stranger(&http, &headers).unwrap_or_else(|| {
        *http.bridge.lock() = Some((Instant::now(), report));
        Json(()).into_response()
    })
}

pub(super) async fn tell(State(http): State<Http>, headers: HeaderMap) -> Response {
    refuse_stranger(&http, &headers).unwrap_or_else(|| match &*http.bridge.lock() {
        Some((at, report)) if at.elapsed() < KEPT_FOR => Json(report).into_response(),
        _ => (StatusCode::NOT_FOUND, "no bridge has reported in the last seconds\n").into_response(),
    })
}
