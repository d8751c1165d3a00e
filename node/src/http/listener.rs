//! Serves HTTP with and without TLS on one port: the operator sends the ring's secret over TLS, while probes and
//! metrics scrapes use plain HTTP.
//!
//! A connection is passed on once its first byte shows whether it uses TLS. A client that sends nothing does not delay
//! other connections.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::serve::Listener;
use ringmaster_cluster::peer::MemberKeys;
use ringmaster_runtime::env::{RealStream, Side};
use ringmaster_runtime::peer::keys::begins_with_tls;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct TlsOrPlain {
    listener: TcpListener,
    keys: MemberKeys,
    handshakes: JoinSet<io::Result<(RealStream, SocketAddr)>>,
}

impl TlsOrPlain {
    pub(crate) fn new(listener: TcpListener, keys: MemberKeys) -> Self {
        Self { listener, keys, handshakes: JoinSet::new() }
    }
}

impl Listener for TlsOrPlain {
    type Io = RealStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (RealStream, SocketAddr) {
        loop {
            tokio::select! {
                (socket, from) = Listener::accept(&mut self.listener) => {
                    self.handshakes.spawn(open(socket, from, self.keys.clone()));
                }
                Some(opened) = self.handshakes.join_next() => match opened.unwrap_or_else(|error| Err(error.into())) {
                    Ok(opened) => return opened,
                    Err(error) => tracing::debug!(%error, "no TLS for a request over HTTP"),
                },
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

async fn open(socket: TcpStream, from: SocketAddr, keys: MemberKeys) -> io::Result<(RealStream, SocketAddr)> {
    if !begins_with_tls(&socket).await {
        return Ok((RealStream::Plain(socket), from));
    }
    socket.set_nodelay(true)?;
    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, keys.handshake(socket, Side::Callee)).await??;
    Ok((RealStream::Tls(Box::new(stream)), from))
}
