//! `POST /v1/export`, through which `ringmaster export` reads a set of slots. It needs the ring's token.
//!
//! ```text
//! response = RDB entries, the result as JSON, the length of that JSON:u64 (little-endian)
//! ```

use std::io;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use ringmaster_engine::export::ExportRequest;
use ringmaster_runtime::control_plane::ExportEvent;

use super::{HttpState, check_token};

pub(super) async fn export(
    State(http): State<HttpState>,
    headers: HeaderMap,
    Json(request): Json<ExportRequest>,
) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    let events = ringmaster_cluster::export::slots(Arc::clone(http.reporter.driver()), request);
    let body = futures::stream::try_unfold(Some(events), |events| async move {
        let Some(mut events) = events else { return io::Result::Ok(None) };
        match events.recv().await.ok_or(io::ErrorKind::UnexpectedEof)? {
            ExportEvent::Bytes(bytes) => Ok(Some((bytes, Some(events)))),
            ExportEvent::End(result) => {
                let mut end = serde_json::to_vec(&result)?;
                end.extend((end.len() as u64).to_le_bytes());
                Ok(Some((end, None)))
            }
        }
    });
    Body::from_stream(body).into_response()
}
