//! A member's HTTP port: health, readiness, metrics, the ring, status, authenticated proposals, and data for backups.
//!
//! The HTTP server runs on its own thread and sends messages to the control plane. Handlers that read the data may have
//! to wait for a long-running command, so they run on blocking threads and health checks are still answered.

mod backup;
mod bridge;
mod digests;
mod export;
mod held;
mod listener;
mod top;
mod verify;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
pub(crate) use listener::TlsOrPlain;
use ringmaster_cluster::peer::{ProposalOutcome, Secrets};
use ringmaster_ring::{
    Command, Formation, Generation, Holder, ProposalFailure, ProposalSuccess, Ring, RingEpoch, STATUS_WAIT, Succession,
};
use serde::Deserialize;
use tokio::sync::{mpsc, oneshot};

use crate::standalone;
use crate::status::Reporter;

/// The maximum size of a request body.
const BODY_BYTES_MAX: usize = 1 << 20;
/// The maximum number of rings in one response of `/v1/rings`.
const RINGS_MAX: usize = 16;
/// How many requests may be queued for the control plane.
pub const CONTROL_REQUESTS_MAX: usize = 256;

/// A request from an HTTP handler to the control plane.
#[derive(Debug)]
pub enum ControlRequest {
    Propose(Command, oneshot::Sender<ProposalOutcome>),
    Form(Box<Formation>, oneshot::Sender<Result<ProposalOutcome, String>>),
    Disband(oneshot::Sender<()>),
    /// Leave the ring but keep the data, and restart for a generation that has yet to be formed.
    Restart(Generation, oneshot::Sender<Result<(), String>>),
    Succeed(Box<Succession>, oneshot::Sender<Result<ProposalOutcome, String>>),
}

#[derive(Clone)]
struct HttpState {
    reporter: Arc<Reporter>,
    secrets: Secrets,
    requests: mpsc::Sender<ControlRequest>,
    /// The last result of `/readyz`. Without a ring leader it does not change.
    ready: Arc<AtomicBool>,
    digest_queue: digests::Queue,
    backups: Arc<backup::Backups>,
    bridge: bridge::LastReport,
}

impl HttpState {
    /// Runs `read` on a blocking thread, so that waiting for the data does not delay other requests.
    async fn blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reporter) -> T + Send + 'static,
    ) -> Result<T, Response> {
        let reporter = Arc::clone(&self.reporter);
        let read = tokio::task::spawn_blocking(move || read(&reporter)).await;
        read.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response())
    }
}

/// Builds the routes of a member's HTTP port.
pub fn router(reporter: Arc<Reporter>, secrets: Secrets, requests: mpsc::Sender<ControlRequest>) -> Router {
    let digest_queue = digests::Queue::default();
    let http = HttpState {
        reporter,
        secrets,
        requests,
        ready: Arc::default(),
        digest_queue,
        backups: Arc::default(),
        bridge: Arc::default(),
    };
    Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/v1/ring", get(ring))
        .route("/v1/logged-ring", get(logged_ring))
        .route("/v1/rings", get(rings))
        .route("/v1/status", get(status))
        .route("/v1/digests", get(digests::digests))
        .route("/v1/check", post(check))
        .route("/v1/accepts", post(accepts))
        .route("/v1/flushes", post(flushes))
        .route("/v1/propose", post(propose))
        .route("/v1/form", post(form))
        .route("/v1/disband", post(disband))
        .route("/v1/recover", post(recover))
        .route("/v1/succeed", post(succeed))
        .route("/v1/snapshot", post(backup::snapshot))
        .route("/v1/restore", post(backup::restore))
        .route("/v1/bridge", get(bridge::fetch).post(bridge::store))
        .route("/v1/barrier", post(bridge::barrier))
        .route("/v1/export", post(export::export))
        .route("/v1/held", post(held::held))
        .route("/v1/follow", post(backup::follow))
        .route("/v1/positions", post(backup::positions))
        .route("/v1/top", post(top::top))
        .route("/v1/verify", post(verify::verify))
        .layer(axum::extract::DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(http)
}

/// A member is ready if it may be offered to clients: the ring lists it as in sync, or it is a witness.
async fn readyz(State(http): State<HttpState>) -> Response {
    let holder = http.reporter.holder();
    if let Some(ring) = http.reporter.ring() {
        http.ready.store(ring.is_ready(holder) && !standalone::is_importing(&ring), Ordering::Release);
    }
    if http.ready.load(Ordering::Acquire) {
        (StatusCode::OK, "ready\n").into_response()
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, why_not_ready(http.reporter.ring().as_deref(), holder)).into_response()
    }
}

fn why_not_ready(ring: Option<&Ring>, holder: Holder) -> String {
    let Some(ring) = ring else { return "not ready: this process knows no ring yet\n".to_owned() };
    match ring.members.get(&holder.member) {
        None => "not ready: the ring does not know this member\n".to_owned(),
        Some(member) if !member.is_active() => "not ready: this member is retired\n".to_owned(),
        Some(member) if member.boot() != Some(holder.boot) => {
            "not ready: this process is not announced yet\n".to_owned()
        }
        Some(_) if standalone::is_importing(ring) => "not ready: the files of Redis are being loaded\n".to_owned(),
        Some(_) => "not ready: this copy is not in sync\n".to_owned(),
    }
}

async fn metrics(State(http): State<HttpState>) -> Result<Response, Response> {
    http.blocking(Reporter::metrics).await.map(metrics_response)
}

pub(crate) fn metrics_response(text: String) -> Response {
    ([(header::CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text).into_response()
}

/// Returns the ring. Only callers with the ring's secret get the users and their password hashes.
async fn ring(State(http): State<HttpState>, headers: HeaderMap) -> Response {
    match http.reporter.ring() {
        Some(ring) if has_token(&http, &headers) => Json(&*ring).into_response(),
        Some(ring) => Json(ring.without_users()).into_response(),
        None => (StatusCode::NOT_FOUND, "this process knows no ring\n").into_response(),
    }
}

/// Only for `ringmaster recover`: see [`Control::logged_ring`](ringmaster_cluster::control::Control::logged_ring).
async fn logged_ring(State(http): State<HttpState>, headers: HeaderMap) -> Result<Response, Response> {
    if !has_token(&http, &headers) {
        return Err((StatusCode::UNAUTHORIZED, "this needs the ring's token\n").into_response());
    }
    Ok(match http.blocking(Reporter::logged_ring).await? {
        Some(ring) => Json(&*ring).into_response(),
        None => (StatusCode::NOT_FOUND, "this process has no ring to tell but that of /v1/ring\n").into_response(),
    })
}

#[derive(Deserialize)]
struct RingsQuery {
    /// The latest ring epoch that the caller has.
    #[serde(default)]
    after: u64,
}

/// Returns the rings of recent commits, for callers that need to see every one: in batches, oldest first, without
/// users. Non-voters return none.
async fn rings(State(http): State<HttpState>, Query(query): Query<RingsQuery>) -> Response {
    let mut rings = http.reporter.rings_after(RingEpoch(query.after));
    rings.truncate(RINGS_MAX);
    Json(rings).into_response()
}

/// The version of the ring that the caller has.
#[derive(Deserialize)]
struct StatusQuery {
    generation: Option<u32>,
    after: Option<u64>,
}

/// With a version in the query, this is a long poll: it responds once this member knows a newer ring, or after
/// [`STATUS_WAIT`].
async fn status(State(http): State<HttpState>, Query(query): Query<StatusQuery>) -> Result<Response, Response> {
    if let Some((generation, epoch)) = query.generation.zip(query.after) {
        let changed = http.reporter.wait_for_ring_after(Generation(generation), RingEpoch(epoch));
        let _ = tokio::time::timeout(STATUS_WAIT, changed).await;
    }
    Ok(Json(http.blocking(Reporter::status).await?).into_response())
}

/// Compares this primary's data with its replicas'. Responds when the check is complete, and reports for each replica
/// whether it differs.
async fn check(State(http): State<HttpState>, headers: HeaderMap) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    Json(http.reporter.driver().check_replicas().await).into_response()
}

/// Responds with 204 if the user `default` may log in with the password whose SHA-256 is the body, in hexadecimal
/// digits, and with 403 otherwise.
async fn accepts(State(http): State<HttpState>, headers: HeaderMap, digest: String) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    if http.reporter.accepts_digest(&digest) { StatusCode::NO_CONTENT } else { StatusCode::FORBIDDEN }.into_response()
}

/// Returns the flushes of clients since the last call. The operator turns them into events.
async fn flushes(State(http): State<HttpState>, headers: HeaderMap) -> Response {
    check_token(&http, &headers).unwrap_or_else(|| Json(http.reporter.server().audit.take_flushes()).into_response())
}

async fn propose(State(http): State<HttpState>, headers: HeaderMap, Json(command): Json<Command>) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    let (reply_to, answer) = oneshot::channel();
    if http.requests.send(ControlRequest::Propose(command, reply_to)).await.is_err() {
        return unavailable("this member is ending");
    }
    match answer.await {
        Ok(proposed) => proposed_response(&proposed),
        Err(_) => unavailable("this member is ending"),
    }
}

async fn form(State(http): State<HttpState>, headers: HeaderMap, Json(formation): Json<Formation>) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    let (reply_to, answer) = oneshot::channel();
    request_formation(&http, ControlRequest::Form(Box::new(formation), reply_to), answer).await
}

/// Forms a generation that succeeds an earlier one.
async fn succeed(State(http): State<HttpState>, headers: HeaderMap, Json(succession): Json<Succession>) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    let (reply_to, answer) = oneshot::channel();
    request_formation(&http, ControlRequest::Succeed(Box::new(succession), reply_to), answer).await
}

async fn request_formation(
    http: &HttpState,
    request: ControlRequest,
    answer: oneshot::Receiver<Result<ProposalOutcome, String>>,
) -> Response {
    if http.requests.send(request).await.is_err() {
        return unavailable("this member is ending");
    }
    match answer.await {
        Ok(Ok(proposed)) => proposed_response(&proposed),
        Ok(Err(why)) => (StatusCode::CONFLICT, Json(ProposalFailure { rejection: None, message: why })).into_response(),
        Err(_) => unavailable("this member is ending"),
    }
}

#[derive(Deserialize)]
struct Recovery {
    generation: Generation,
}

/// Restarts this member in-process, with its data, for a generation that has yet to be formed. Idempotent.
async fn recover(State(http): State<HttpState>, headers: HeaderMap, Json(recovery): Json<Recovery>) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    let (reply_to, answer) = oneshot::channel();
    if http.requests.send(ControlRequest::Restart(recovery.generation, reply_to)).await.is_err() {
        return unavailable("this member is ending");
    }
    match answer.await {
        Ok(Ok(())) => StatusCode::NO_CONTENT.into_response(),
        Ok(Err(why)) => (StatusCode::CONFLICT, Json(ProposalFailure { rejection: None, message: why })).into_response(),
        Err(_) => unavailable("this member is ending"),
    }
}

async fn disband(State(http): State<HttpState>, headers: HeaderMap) -> Response {
    if let Some(refused) = check_token(&http, &headers) {
        return refused;
    }
    let (reply_to, answer) = oneshot::channel();
    if http.requests.send(ControlRequest::Disband(reply_to)).await.is_err() || answer.await.is_err() {
        return unavailable("this member is ending");
    }
    StatusCode::NO_CONTENT.into_response()
}

fn proposed_response(proposed: &ProposalOutcome) -> Response {
    match proposed {
        ProposalOutcome::Applied(ring_epoch) => Json(ProposalSuccess { ring_epoch: *ring_epoch }).into_response(),
        ProposalOutcome::Rejected(rejection) => {
            let body = ProposalFailure { message: rejection.to_string(), rejection: Some(rejection.clone()) };
            (StatusCode::CONFLICT, Json(body)).into_response()
        }
        ProposalOutcome::Unknown => {
            unavailable("no leader of the ring answered in time; it may or may not have been applied")
        }
    }
}

fn unavailable(message: &str) -> Response {
    let body = ProposalFailure { rejection: None, message: message.to_owned() };
    (StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response()
}

/// Whether the request carries the ring's secret as a bearer token.
fn has_token(http: &HttpState, headers: &HeaderMap) -> bool {
    let given = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let token = given.and_then(|value| value.strip_prefix("Bearer "));
    token.is_some_and(|token| http.secrets.accept(token.trim().as_bytes()))
}

/// Returns the refusal to send if the request lacks the ring's token.
fn check_token(http: &HttpState, headers: &HeaderMap) -> Option<Response> {
    if has_token(http, headers) {
        return None;
    }
    let message = "this needs the ring's secret: `Authorization: Bearer TOKEN`\n";
    Some((StatusCode::UNAUTHORIZED, message).into_response())
}
