//! A minimal HTTP client that sends one GET at a time on a persistent connection. The sampler polls seven members
//! twenty times per second, so the client must use almost no CPU.
//!
//! In: a member's address and a path. Out: the body, or an error.

use std::time::Duration;

use anyhow::{Error, Result, ensure};
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// No member sends a larger body.
const BODY_BYTES_MAX: usize = 16 << 20;

/// A connection to one member's HTTP port.
#[derive(Debug)]
pub struct Http {
    address: String,
    sender: Option<SendRequest<String>>,
}

/// Why a request failed: the connection could not be opened, or the member sent no successful response, which can have
/// any cause.
#[derive(Debug)]
pub enum HttpError {
    Unreachable(String),
    NoResponse(String),
}

impl Http {
    #[must_use]
    pub fn new(host: &str, port: u16) -> Self {
        Self { address: format!("{host}:{port}"), sender: None }
    }

    /// Returns the body of `path`. A status other than 200 yields `HttpError::NoResponse`.
    pub async fn get(&mut self, path: &str, max_wait: Duration) -> Result<Vec<u8>, HttpError> {
        let timed_out = |_| HttpError::NoResponse(format!("{path} took longer than {} ms", max_wait.as_millis()));
        timeout(max_wait, self.fetch(path)).await.map_err(timed_out)?
    }

    async fn fetch(&mut self, path: &str) -> Result<Vec<u8>, HttpError> {
        // A broken persistent connection proves little. Reconnect to find out whether the member still listens.
        if let Some(sender) = self.sender.take()
            && let Ok(body) = self.request(sender, path).await
        {
            return Ok(body);
        }
        let connected = TcpStream::connect(&self.address).await;
        let stream = connected.map_err(|error| HttpError::Unreachable(error.to_string()))?;
        let exchange = async {
            let (sender, connection) = handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            self.request(sender, path).await
        };
        exchange.await.map_err(|error| HttpError::NoResponse(format!("{error:#}")))
    }

    /// Keeps the connection only after a success.
    async fn request(&mut self, mut sender: SendRequest<String>, path: &str) -> Result<Vec<u8>> {
        sender.ready().await?;
        let request = hyper::Request::get(path).header("host", &self.address).body(String::new())?;
        let response = sender.send_request(request).await?;
        let status = response.status().as_u16();
        let body = Limited::new(response, BODY_BYTES_MAX).collect().await.map_err(Error::from_boxed)?.to_bytes();
        ensure!(status == 200, "status {status}: {}", String::from_utf8_lossy(&body).trim());
        self.sender = Some(sender);
        Ok(body.to_vec())
    }
}
