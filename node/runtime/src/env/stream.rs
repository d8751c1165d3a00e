//! A byte stream to the member port or the HTTP port, with or without TLS. Without TLS, each call goes straight to the
//! socket.
//!
//! With TLS, written bytes may stay buffered until they are flushed.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use super::Side;
use crate::peer::MemberKeys;

#[derive(Debug)]
pub enum RealStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl RealStream {
    /// Upgrades the connection to TLS. After an error the connection is unusable.
    pub(super) async fn encrypt(&mut self, keys: &MemberKeys, side: Side) -> io::Result<()> {
        let Self::Plain(socket) = self else { return Ok(()) };
        // Boxed, because the large future would otherwise enlarge every connection's task.
        let stream = Box::pin(keys.handshake(duplicate(socket)?, side)).await?;
        *self = Self::Tls(Box::new(stream));
        Ok(())
    }

    /// Moves the connection to the calling thread.
    pub(super) fn adopt(self) -> io::Result<Self> {
        match self {
            Self::Plain(socket) => TcpStream::from_std(socket.into_std()?).map(Self::Plain),
            Self::Tls(mut stream) => {
                let (socket, _) = stream.get_mut();
                *socket = duplicate(socket)?;
                Ok(Self::Tls(stream))
            }
        }
    }
}

/// Duplicates a socket that cannot be moved, and registers the duplicate with the caller's runtime.
fn duplicate(socket: &TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())
}

impl AsyncRead for RealStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_read(cx, into),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, into),
        }
    }
}

impl AsyncWrite for RealStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_write(cx, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_write_vectored(cx, parts),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
