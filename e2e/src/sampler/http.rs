//! A minimal HTTP client that sends one GET at a time on a persistent connection. The sampler polls seven members
//! twenty times per second, so the client must use almost no CPU.
//!
//! In: a member's address and a path. Out: the body, or an error.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// No member sends a larger body.
const BODY_BYTES_MAX: usize = 16 << 20;

/// A connection to one member's HTTP port.
#[derive(Debug)]
pub struct Http {
    address: String,
    stream: Option<BufReader<TcpStream>>,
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
        Self { address: format!("{host}:{port}"), stream: None }
    }

    /// Returns the body of `path`. A status other than 200 yields `HttpError::NoResponse`.
    pub async fn get(&mut self, path: &str, max_wait: Duration) -> Result<Vec<u8>, HttpError> {
        match timeout(max_wait, self.fetch(path)).await {
            Ok(Ok(body)) => Ok(body),
            Ok(Err(error)) => {
                self.stream = None;
                Err(error)
            }
            Err(_) => {
                self.stream = None;
                Err(HttpError::NoResponse(format!("{path} took longer than {} ms", max_wait.as_millis())))
            }
        }
    }

    async fn fetch(&mut self, path: &str) -> Result<Vec<u8>, HttpError> {
        // A broken persistent connection proves little. Reconnect to find out whether the member still listens.
        if let Some(stream) = self.stream.take()
            && let Ok((body, stream)) = request(stream, &self.address, path).await
        {
            self.stream = Some(stream);
            return Ok(body);
        }
        let connected = TcpStream::connect(&self.address).await;
        let stream = BufReader::new(connected.map_err(|error| HttpError::Unreachable(error.to_string()))?);
        let (body, stream) =
            request(stream, &self.address, path).await.map_err(|error| HttpError::NoResponse(format!("{error:#}")))?;
        self.stream = Some(stream);
        Ok(body)
    }
}

async fn request(mut stream: BufReader<TcpStream>, host: &str, path: &str) -> Result<(Vec<u8>, BufReader<TcpStream>)> {
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()).await?;
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    let code = line.split(' ').nth(1).context("no status line")?.to_owned();
    let mut length = None;
    loop {
        line.clear();
        if stream.read_line(&mut line).await? == 0 {
            bail!("the connection ended within the headers");
        }
        let Some((name, value)) = line.split_once(':') else { break };
        if name.eq_ignore_ascii_case("content-length") {
            length = Some(value.trim().parse::<usize>()?);
        }
    }
    let length = length.context("no content-length")?;
    if length > BODY_BYTES_MAX {
        bail!("{length} bytes are no member's answer");
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    if code != "200" {
        bail!("status {code}: {}", String::from_utf8_lossy(&body).trim());
    }
    Ok((body, stream))
}
