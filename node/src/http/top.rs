//! `POST /v1/top`: counts requests for some seconds, and meanwhile searches for large keys and estimates what
//! compression saves.
//!
//! The report names keys of every user and bucket, so it needs the ring's token, whose holder can export all data.

mod sizes;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use ringmaster_engine::Engine;
use ringmaster_ring::CompressionEstimate;
use ringmaster_ring::top::{TopReport, TopRequest};
use tokio::sync::oneshot;

use super::{HttpState, check_token};
use crate::status::Reporter;

/// No further estimate begins after this time.
const ESTIMATES_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn top(
    State(http): State<HttpState>,
    headers: HeaderMap,
    Json(TopRequest { seconds, count, with_sizes }): Json<TopRequest>,
) -> Result<Json<TopReport>, Response> {
    if let Some(refused) = check_token(&http, &headers) {
        return Err(refused);
    }
    let seconds_max = TopRequest::SECONDS_MAX;
    let count_max = TopRequest::COUNT_MAX;
    if !(1..=seconds_max).contains(&seconds) || !(1..=count_max).contains(&count) {
        let message = format!("seconds must be from 1 to {seconds_max}, and count from 1 to {count_max}\n");
        return Err((StatusCode::BAD_REQUEST, message).into_response());
    }
    let busy = || (StatusCode::TOO_MANY_REQUESTS, "other measurements are running: try again later").into_response();
    let sample = http.reporter.server().sample_traffic().ok_or_else(busy)?;
    let lost_keys = http.reporter.engine().lost_keys.sample();
    let began = Instant::now();
    let deadline = began + Duration::from_secs(seconds.into());
    let mut report = TopReport::default();
    if with_sizes {
        // The channel closes when the caller disconnects.
        let (caller, _connected) = oneshot::channel::<()>();
        let is_over = move || caller.is_closed() || Instant::now() >= deadline;
        let measure = move |reporter: &Reporter| {
            let report = sizes::measure(reporter.engine(), count.into(), is_over);
            let compression = estimate_compression(reporter.engine(), &report, count.into());
            TopReport { compression, ..report }
        };
        report = http.blocking(measure).await?;
    }
    tokio::time::sleep_until(deadline.into()).await;
    report.sampled_keys.extend(lost_keys.finish(began.elapsed().as_secs_f64()));
    report.merge(sample.finish());
    report.rank(count.into());
    Ok(Json(report))
}

/// Estimates compression for the keys outside buckets, and for the `count` largest buckets.
fn estimate_compression(engine: &Engine, sizes: &TopReport, count: usize) -> BTreeMap<u8, CompressionEstimate> {
    let mut buckets = Vec::from_iter(&sizes.bucket_sizes);
    buckets.sort_by_key(|(_, used)| Reverse(used.bytes));
    let began = Instant::now();
    let buckets = buckets.into_iter().take(count).map(|(bucket, _)| Some(*bucket));
    let owners = [None].into_iter().chain(buckets).take_while(|_| began.elapsed() < ESTIMATES_TIMEOUT);
    owners.map(|bucket| (bucket.unwrap_or(0), engine.estimate_compression(bucket))).collect()
}
