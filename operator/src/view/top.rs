//! `/top.json`: measures the busiest and largest keys when the page asks for them.
//!
//! Every user of this machine can reach the page, so key names are only sent to requests that have the secret from its
//! URL.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use ringmaster_client::top::{KeyNames, Measurement};
use tokio::sync::Mutex;

use super::is_local_host;

/// Browsers do not let other sites send this header, so other sites cannot start a measurement.
const SECRET_HEADER: &str = "x-page-secret";

pub(crate) type Measure = Box<dyn Fn() -> BoxFuture<'static, anyhow::Result<Measurement>> + Send>;

pub(super) struct TopSource {
    pub(super) secret: u128,
    /// Locked during a measurement.
    pub(super) measure: Mutex<Measure>,
}

pub(super) async fn top(State(source): State<Arc<TopSource>>, headers: HeaderMap) -> Response {
    let Some(given) = headers.get(SECRET_HEADER).filter(|_| is_local_host(&headers)) else {
        return (StatusCode::FORBIDDEN, "only the live page may ask for this").into_response();
    };
    let given = given.to_str().ok().and_then(|given| u128::from_str_radix(given, 16).ok());
    let names = if given == Some(source.secret) { KeyNames::Shown } else { KeyNames::Hidden };
    let measure = source.measure.lock().await;
    let measurement = measure();
    match measurement.await.and_then(|measurement| Ok(serde_json::to_string(&measurement.tables(names))?)) {
        Ok(text) => {
            ([(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")], text).into_response()
        }
        Err(error) => (StatusCode::BAD_GATEWAY, format!("{error:#}")).into_response(),
    }
}
