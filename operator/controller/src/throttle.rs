//! Slows all requests to the API server while it reports that it is overloaded.
//!
//! After a 429, no request is sent until its `Retry-After` has passed. Requests are then sent one at a time, with a gap
//! that halves with each one that is not refused.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::{Request, Response, StatusCode, header};
use kube::Client;
use kube::client::Body;
use tokio::time::{Instant, sleep_until};

/// The pause after a 429 without `Retry-After`, and the shortest one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause, so that a wrong header does not stop all repairs.
const PAUSE_MAX: Duration = Duration::from_secs(60);
const FIRST_GAP: Duration = Duration::from_millis(250);
/// With a shorter gap, the throttling ends.
const GAP_MIN: Duration = Duration::from_millis(2);

/// A client that sends through `client`, and throttles as described above.
pub(crate) fn throttled(client: &Client) -> Client {
    let inner = client.clone();
    let throttle = Arc::new(Throttle::default());
    let service = tower::service_fn(move |request: Request<Body>| {
        let inner = inner.clone();
        let throttle = Arc::clone(&throttle);
        async move {
            let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
            // The admission plugin `EventRateLimit` refuses events with a 429, which says nothing about other requests.
            let is_event = request.uri().path().starts_with("/apis/events.k8s.io/");
            throttle.admit().await;
            let response = inner.send(request).await?;
            if !is_event {
                throttle.record(requested_pause(&response, is_watch));
            }
            Ok::<_, kube::Error>(response)
        }
    });
    Client::new(service, client.default_namespace())
}

fn requested_pause(response: &Response<Body>, is_watch: bool) -> Option<Duration> {
    let seconds = response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let is_overloaded =
        response.status() == StatusCode::TOO_MANY_REQUESTS || response.status().is_server_error() && seconds.is_some();
    // A watch also gets a 429 while only the cache of its own kind is not ready, and it backs off by itself.
    let pause = Duration::from_secs(seconds.filter(|_| !is_watch).unwrap_or(0));
    is_overloaded.then(|| pause.clamp(PAUSE_MIN, PAUSE_MAX))
}

#[derive(Debug, Default)]
struct Throttle {
    /// `None` while requests are not throttled.
    pace: Mutex<Option<Pace>>,
    /// Throttled requests wait here in order.
    queue: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy, Debug)]
struct Pace {
    paused_until: Instant,
    gap: Duration,
}

impl Throttle {
    async fn admit(&self) {
        if self.pace().is_none() {
            return;
        }
        let _turn = self.queue.lock().await;
        let first_at = Instant::now();
        while let Some(due) = self.due(first_at) {
            sleep_until(due).await;
        }
    }

    /// When the request that has been first in the queue since `first_at` may be sent. `None` for now.
    fn due(&self, first_at: Instant) -> Option<Instant> {
        self.pace().map(|pace| pace.paused_until.max(first_at + pace.gap)).filter(|due| *due > Instant::now())
    }

    fn record(&self, pause: Option<Duration>) {
        let mut pace = self.pace();
        let now = Instant::now();
        *pace = match (*pace, pause) {
            (former, Some(pause)) => {
                if former.is_none() {
                    tracing::warn!(
                        pause_s = pause.as_secs(),
                        "the API server is overloaded, so requests are throttled"
                    );
                }
                let paused_until = former.map_or(now, |former| former.paused_until).max(now + pause);
                Some(Pace { paused_until, gap: FIRST_GAP })
            }
            (Some(former), None) if now >= former.paused_until => {
                Some(Pace { gap: former.gap / 2, ..former }).filter(|pace| pace.gap >= GAP_MIN)
            }
            // A response during the pause belongs to an earlier request.
            (former, None) => former,
        };
    }

    fn pace(&self) -> MutexGuard<'_, Option<Pace>> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse;

    use super::*;

    /// The milliseconds at which 20 concurrent requests arrive, after one more that is refused with this header.
    async fn arrivals(retry_after: &'static str, refused: usize) -> Vec<u128> {
        let began = Instant::now();
        let arrivals = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&arrivals);
        let answer = move || {
            let mut arrivals = recorded.lock().unwrap();
            arrivals.push(began.elapsed().as_millis());
            let status = if arrivals.len() <= refused { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::OK };
            std::future::ready((status, [(header::RETRY_AFTER, retry_after)]).into_response())
        };
        let client = throttled(&Client::new(axum::Router::new().fallback(answer), "here"));
        let send = async || drop(client.send(Request::new(Body::empty())).await.unwrap());
        send().await;
        futures::future::join_all((0..20).map(|_| send())).await;
        arrivals.lock().unwrap().split_off(1)
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_sent_before_retry_after_and_full_speed_returns_within_a_second() {
        let arrivals = arrivals("30", 1).await;
        assert!(arrivals[0] >= 30_000 && arrivals[19] < 31_000, "{arrivals:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_keeps_refusing_gets_one_request_a_second() {
        let arrivals = arrivals("soon", usize::MAX).await;
        assert!(arrivals.windows(2).all(|pair| (1_000..1_100).contains(&(pair[1] - pair[0]))), "{arrivals:?}");
    }
}
