//! Error responses of the HTTP API: a status, and a line of human-readable text.

use hyper::StatusCode;
use hyper::header::{self, HeaderName, HeaderValue};

use super::{Response, respond};
use crate::frontend::adapter::{Disconnect, Refusal};

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) status: StatusCode,
    text: String,
    header: Option<Box<(HeaderName, HeaderValue)>>,
}

impl Failure {
    pub(super) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), header: None }
    }

    pub(super) fn bad(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    pub(super) fn too_large(text: impl Into<String>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    }

    pub(super) fn unauthorized() -> Self {
        let challenge = HeaderValue::from_static("Basic realm=\"ringmaster\", charset=\"UTF-8\"");
        Self::new(StatusCode::UNAUTHORIZED, "the user or the password is missing or wrong")
            .with(header::WWW_AUTHENTICATE, challenge)
    }

    pub(super) fn not_allowed(allowed: &'static str) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, format!("this path takes {allowed}"))
            .with(header::ALLOW, HeaderValue::from_static(allowed))
    }

    fn unavailable(text: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text).with(header::RETRY_AFTER, 1.into())
    }

    fn with(self, name: HeaderName, value: HeaderValue) -> Self {
        Self { header: Some(Box::new((name, value))), ..self }
    }

    pub(super) fn into_response(self) -> Response {
        let Self { status, text, header } = self;
        let mut response = respond(status, Some(("text/plain; charset=utf-8", (text + "\n").into_bytes())));
        response.headers_mut().extend(header.map(|header| *header));
        response
    }
}

impl From<Refusal<'_>> for Failure {
    fn from(refusal: Refusal<'_>) -> Self {
        let text = refusal.text();
        match refusal.code() {
            b"NOAUTH" | b"WRONGPASS" => Self::unauthorized(),
            b"NOPERM" => Self::new(StatusCode::FORBIDDEN, text),
            b"WRONGTYPE" => Self::new(StatusCode::CONFLICT, "the key holds a Redis type other than a string"),
            b"OOM" if text.starts_with("the request is larger") => Self::too_large(text),
            b"OOM" => Self::new(StatusCode::INSUFFICIENT_STORAGE, text),
            b"THROTTLED" => {
                let wait_s = refusal.throttled_for().unwrap_or_default().as_secs_f64().ceil().max(1.0) as u64;
                Self::new(StatusCode::TOO_MANY_REQUESTS, text).with(header::RETRY_AFTER, wait_s.into())
            }
            b"ERR" if text.starts_with("invalid refill token") => Self::new(StatusCode::PRECONDITION_FAILED, text),
            b"ERR" if !text.starts_with("the member that has the data") => Self::bad(text),
            _ => Self::unavailable(text),
        }
    }
}

impl From<Disconnect> for Failure {
    fn from(_: Disconnect) -> Self {
        Self::unavailable("the connection is being closed")
    }
}
