//! An HTTP transport for `object_store`, built on the HTTP client and TLS stack that the program already contains.

use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use ringmaster_store::PART_BYTES_MAX;
use ringmaster_tls::Authorities;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Covers a request and its response. Transferring a part within this time needs about 1 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// S3 closes a connection after about 20 idle seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(super) struct Transport(Client<HttpsConnector<connect::HttpConnector>, HttpRequestBody>);

impl Transport {
    /// Trusts the system's certificate authorities, if there are any, and those in `authorities` (PEM).
    pub(super) fn new(authorities: Option<&str>) -> anyhow::Result<Self> {
        let given = authorities.map(|bundle| Authorities::parse(bundle.as_bytes())).transpose()?;
        let trusted = given.unwrap_or_default().with_system(rustls_native_certs::load_native_certs().certs);
        let tls = trusted.client_config()?.with_no_client_auth();
        let mut plain = connect::HttpConnector::new();
        plain.enforce_http(false);
        plain.set_connect_timeout(Some(CONNECT_TIMEOUT));
        plain.set_nodelay(true);
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
        let mut client = Client::builder(TokioExecutor::new());
        Ok(Self(
            client.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT).build(connector.wrap_connector(plain)),
        ))
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.request(request).await.map_err(|error| {
            let kind = if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Request };
            // Include the error's sources, because hyper's own message does not name the cause.
            HttpError::new_boxed(kind, format!("{:#}", anyhow::Error::new(error)).into())
        })?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, usize::try_from(PART_BYTES_MAX).unwrap_or(usize::MAX)).collect().await;
        let body = body.map_err(|error| HttpError::new_boxed(HttpErrorKind::Interrupted, error))?;
        Ok(HttpResponse::from_parts(head, body.to_bytes().into()))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let answer = tokio::time::timeout(REQUEST_TIMEOUT, self.send(request)).await;
        answer.map_err(|elapsed| HttpError::new(HttpErrorKind::Timeout, elapsed))?
    }
}
