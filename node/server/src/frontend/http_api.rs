//! Serves one connection of the HTTP API. hyper implements the protocol.
//!
//! This module authenticates each request and reads its body. `routes` executes the request. No observable state is
//! carried from one request to the next, because a proxy may send the requests of many users on one connection.

mod failure;
mod query;
mod routes;
pub(super) mod socket;

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use failure::Failure;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use ringmaster_runtime::env::boot_now;
use socket::Socket;
use tokio::sync::Mutex;

use super::adapter::Adapter;
use crate::net::stream::ClientStream;
use crate::state::registry::Registration;
use crate::state::retirement::poll_close_due;
use crate::state::thread::Thread;

/// The maximum size of the request line and headers.
const HEAD_BYTES_MAX: usize = 128 << 10;
/// The approximate memory use of hyper and the socket for an idle connection.
const BUFFER_BYTES: usize = 24 << 10;
/// How long the body of a rejected request is read and discarded. Otherwise a client that is still sending it would not
/// see the error.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) const TOO_MANY: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\nconnection: close\r\n\r\ntoo many connections\n";
pub(crate) const NEEDS_TLS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\nthis cluster needs TLS: use https://\n";

type Response = hyper::Response<Full<Bytes>>;

/// The state that the requests of one connection share.
struct Api {
    adapter: Adapter,
    /// The `Authorization` header that the session was authenticated with, and the ACL's version at that time.
    authorized: Option<(Option<HeaderValue>, u64)>,
}

/// Serves a client until either side closes the connection.
pub(crate) async fn serve(thread: Rc<Thread>, stream: ClientStream, registration: Registration) {
    let client = &registration.client;
    let timeout = Duration::from_millis(thread.config.http_timeout_ms);
    let mut adapter = Adapter::new(Rc::clone(&thread), client, timeout);
    adapter.record_memory(BUFFER_BYTES, 0);
    let api = Mutex::new(Api { adapter, authorized: None });
    let service = service_fn(|request| async { Ok::<_, Infallible>(api.lock().await.answer(request).await) });
    let socket = TokioIo::new(Socket::new(stream, Rc::clone(&thread), Arc::clone(client)));
    let mut builder = http1::Builder::new();
    // The `timeout` setting closes idle clients, as it does for RESP.
    builder.max_buf_size(HEAD_BYTES_MAX).half_close(true).header_read_timeout(None);
    let mut connection = pin!(builder.serve_connection(socket, service));
    let mut close_timer = None;
    poll_fn(|cx| {
        client.register(cx.waker());
        if client.should_close() {
            return Poll::Ready(());
        }
        if let Poll::Ready(ended) = connection.as_mut().poll(cx) {
            thread.counters.protocol_errors().add(ended.is_err_and(|error| error.is_parse()).into());
            return Poll::Ready(());
        }
        ready!(poll_close_due(cx, &thread, client, &mut close_timer));
        connection.as_mut().graceful_shutdown();
        connection.as_mut().poll(cx).map(drop)
    })
    .await;
}

impl Api {
    async fn answer(&mut self, request: Request<Incoming>) -> Response {
        let (head, mut body) = request.into_parts();
        let mut response = match self.authorize(&head.headers).await {
            Ok(()) => self.route(&head, &mut body).await,
            Err(failure) => Err(failure),
        }
        .unwrap_or_else(Failure::into_response);
        self.adapter.clear();
        // With `Expect`, the client sends no body until the server asks for it.
        if !body.is_end_stream() && !head.headers.contains_key(header::EXPECT) {
            // Discard the body in the background, while the response is sent.
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            tokio::task::spawn_local(tokio::time::timeout(DISCARD_TIMEOUT, discard));
        }
        let response_bytes = usize::try_from(response.body().size_hint().lower()).unwrap_or(0);
        self.adapter.record_memory(BUFFER_BYTES + response_bytes, 0);
        let headers = response.headers_mut();
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if self.adapter.thread.rings.newest().is_some_and(|topology| topology.is_retired()) {
            // Announcing the close in a response avoids a race with the client's next request.
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// Authenticates the session as the request's user. Without credentials the user is `default`, as for RESP.
    async fn authorize(&mut self, headers: &HeaderMap) -> Result<(), Failure> {
        let thread = Rc::clone(&self.adapter.thread);
        let given = headers.get(header::AUTHORIZATION);
        let version = thread.shared.acl.version();
        if self.authorized.as_ref().is_none_or(|(last, at)| (last.as_ref(), *at) != (given, version)) {
            self.authorized = None;
            self.adapter.session.reset_login(&thread.shared.acl);
            if let Some(given) = given {
                let credentials = basic(given).ok_or_else(Failure::unauthorized)?;
                let mut parts = credentials.splitn(2, |byte| *byte == b':');
                let (user, password) = parts.next().zip(parts.next()).ok_or_else(Failure::unauthorized)?;
                let user: &[u8] = if user.is_empty() { b"default" } else { user };
                self.adapter.call(&[b"AUTH", user, password]).await??;
            }
            self.authorized = Some((given.cloned(), version));
        }
        self.adapter.session.client.record_end_of_wait(thread.shared.clock.ms_of(boot_now()));
        if self.adapter.is_authenticated() { Ok(()) } else { Err(Failure::unauthorized()) }
    }

    /// Refuses a value that is larger than the client's whole bucket, before the client sends it.
    fn check_fits_bucket(&self, body: &Incoming) -> Result<(), Failure> {
        let (Some(own), Some(topology)) = (self.adapter.session.identity.bucket(), self.adapter.thread.rings.newest())
        else {
            return Ok(());
        };
        match topology.ring.buckets.buckets.values().find(|bucket| bucket.database() == own.db) {
            Some(bucket) if body.size_hint().lower() > bucket.memory_bytes => Err(Failure::too_large(format!(
                "the request is larger than the bucket's {} bytes",
                bucket.memory_bytes
            ))),
            _ => Ok(()),
        }
    }

    /// Reads the whole body. It counts against the memory limit for all clients as it arrives.
    async fn read(&mut self, body: &mut Incoming) -> Result<Vec<u8>, Failure> {
        let bytes_max = self.adapter.thread.limits().argument_bytes_max;
        let too_large = || Failure::too_large(format!("a body may have {bytes_max} bytes at most"));
        if body.size_hint().lower() > bytes_max as u64 {
            return Err(too_large());
        }
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Failure::bad(format!("the body cannot be read: {error}")))?;
            let data = frame.data_ref().map_or(&[][..], |data| data);
            if bytes.len() + data.len() > bytes_max {
                return Err(too_large());
            }
            bytes.extend_from_slice(data);
            self.adapter.record_memory(BUFFER_BYTES + bytes.len(), 0);
        }
        Ok(bytes)
    }
}

/// Decodes `user:password` from a Basic authorization header (RFC 7617).
fn basic(header: &HeaderValue) -> Option<Vec<u8>> {
    let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("basic").then(|| BASE64_STANDARD.decode(encoded.trim()).ok())?
}

fn respond(status: StatusCode, content: Option<(&'static str, Vec<u8>)>) -> Response {
    let mut response = Response::default();
    *response.status_mut() = status;
    if let Some((kind, bytes)) = content {
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        *response.body_mut() = Full::new(bytes.into());
    }
    response
}
