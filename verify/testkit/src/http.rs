//! Sends HTTP requests, each on a connection of its own.

use std::io;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

pub struct Request<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub headers: &'a [(&'a str, &'a str)],
    pub body: &'a [u8],
}

impl Request<'_> {
    /// Sends the request to a port of 127.0.0.1, and blocks until it has the response's status and body.
    pub fn send(&self, port: u16, timeout: Duration) -> io::Result<(u16, Vec<u8>)> {
        block_on(timeout, async { self.send_over(TcpStream::connect(("127.0.0.1", port)).await?).await })
    }

    /// Like [`Self::send`], on a connection that the caller has opened.
    pub async fn send_over(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> io::Result<(u16, Vec<u8>)> {
        let mut request = hyper::Request::builder().method(self.method).uri(self.path);
        for (name, value) in [("host", "localhost"), ("connection", "close")].iter().chain(self.headers) {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::new(Bytes::copy_from_slice(self.body))).expect("a well-formed request");
        let exchange = async {
            let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            let response = sender.send_request(request).await?;
            hyper::Result::Ok((response.status().as_u16(), response.collect().await?.to_bytes().to_vec()))
        };
        exchange.await.map_err(io::Error::other)
    }
}

/// Runs `task` on a new runtime, so the caller must not be on one. Fails with `TimedOut` after `timeout`.
pub fn block_on<T>(timeout: Duration, task: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(timeout, task).await? })
}
