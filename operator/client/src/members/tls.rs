//! Sends a request over TLS to a member that has a certificate. The member must prove that it has the key derived from
//! the ring's token before the token is sent.
//!
//! Each request uses a new connection: a reconciliation sends only one or two, and a pool would have to separate the
//! connections of different rings.

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use ringmaster_plan::names::CERTIFICATE_OPTION;
use ringmaster_tls::{Secrets, TlsFailure, connect_over_tls};
use tokio::net::TcpStream;

use super::READ_TIMEOUT;

/// Whether the member in this pod was created with `spec.tls`. The answer comes from the API server, not from the
/// untrusted process at the pod's IP.
pub fn has_certificate(pod: &Pod) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut arguments = containers.flat_map(|container| container.args.iter().flatten());
    arguments.any(|argument| argument.starts_with(CERTIFICATE_OPTION))
}

pub(super) async fn send(
    address: &str,
    token: &str,
    mut request: Request<Bytes>,
) -> Result<Response<Incoming>, TlsFailure> {
    let secrets = Secrets::parse(token).ok_or(TlsFailure::OtherSecret)?;
    let socket = tokio::time::timeout(READ_TIMEOUT, TcpStream::connect(address)).await.map_err(to_failure)??;
    socket.set_nodelay(true)?;
    let stream = TokioIo::new(connect_over_tls(socket, &secrets).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.map_err(to_failure)?;
    // The task ends once the response has been read or dropped.
    tokio::spawn(connection);
    *request.uri_mut() = request.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
    request.headers_mut().insert(HOST, HeaderValue::from_str(address).map_err(to_failure)?);
    sender.send_request(request.map(Full::new)).await.map_err(to_failure)
}

fn to_failure(error: impl std::error::Error + Send + Sync + 'static) -> TlsFailure {
    std::io::Error::other(error).into()
}

#[cfg(test)]
mod tests {
    use axum::routing::post;
    use hyper::StatusCode;
    use ringmaster_tls::{MemberKeys, Side};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::members::{Endpoint, MemberError, Members};

    async fn listen() -> (TcpListener, Endpoint) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port(), true);
        (listener, endpoint)
    }

    async fn request(members: &Members, endpoint: &Endpoint, token: &str) -> Result<(), MemberError> {
        members.restart_in_generation(endpoint, token, ringmaster_ring::Generation(2)).await
    }

    #[tokio::test]
    async fn a_token_is_sent_over_tls_and_only_to_a_member_of_its_ring() {
        let (listener, endpoint) = listen().await;
        let members = Members::default();
        let keys = MemberKeys::new(&Secrets::parse("token").unwrap()).unwrap();
        let receive = async || {
            let mut stream = keys.handshake(listener.accept().await.unwrap().0, Side::Callee).await.ok()?;
            let mut received = String::new();
            while !received.ends_with('}') {
                received.push(stream.read_u8().await.unwrap().into());
            }
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            stream.shutdown().await.unwrap();
            Some(received)
        };
        let (answer, received) = tokio::join!(request(&members, &endpoint, "token"), receive());
        answer.unwrap();
        assert!(
            received
                .is_some_and(|received| received.starts_with("POST /v1/recover ") && received.contains("Bearer token"))
        );
        let (answer, received) = tokio::join!(request(&members, &endpoint, "other"), receive());
        assert!(matches!((&answer, received), (Err(MemberError::OtherToken(_)), None)), "{answer:?}");
    }

    #[tokio::test]
    async fn a_token_is_never_sent_to_a_member_that_has_a_certificate_but_answers_without_tls() {
        let (listener, endpoint) = listen().await;
        let members = Members::default();
        let plain = axum::Router::new().route("/v1/recover", post(|| async { StatusCode::NO_CONTENT }));
        tokio::spawn(axum::serve(listener, plain).into_future());
        let refused = request(&members, &endpoint, "token").await.unwrap_err().to_string();
        assert!(refused.ends_with("it answers without TLS"), "{refused}");
    }

    #[test]
    fn the_pod_spec_shows_whether_its_member_has_a_certificate() {
        let pod = |argument: &str| {
            let spec =
                serde_json::json!({"spec": {"containers": [{"name": "cache", "args": ["--member=1", argument]}]}});
            serde_json::from_value(spec).unwrap()
        };
        assert!(has_certificate(&pod("--tls-certificate-file=tls.crt")) && !has_certificate(&pod("--shard=0")));
    }
}
