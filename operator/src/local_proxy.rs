//! A local TCP proxy that gives clients on this machine one address, like a Service. Each connection goes to a member
//! that is ready and not leaving.

mod conversation;
mod relay;

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::loopback::{HOST, listen};

/// The pause after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct LocalProxy {
    port: u16,
    /// The port of the member that new connections go to.
    member: watch::Sender<Option<u16>>,
    accepting: JoinHandle<()>,
}

impl Drop for LocalProxy {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl LocalProxy {
    /// Listens on the first free port, starting at `from`.
    #[cfg(feature = "node")]
    pub(crate) fn open(from: u16) -> anyhow::Result<Self> {
        Self::open_with(from, proxy_connection)
    }

    /// Like [`open`](Self::open), but for RESP clients: open connections also follow [`route_to`](Self::route_to).
    pub(crate) fn open_as_relay(from: u16) -> anyhow::Result<Self> {
        Self::open_with(from, relay::relay)
    }

    fn open_with<F>(from: u16, serve: fn(TcpStream, watch::Receiver<Option<u16>>) -> F) -> anyhow::Result<Self>
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let listener = listen(from)?;
        let port = listener.local_addr()?.port();
        let (member, newest) = watch::channel(None);
        let accepting = tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((client, _)) => drop(tokio::spawn(serve(client, newest.clone()))),
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                }
            }
        });
        Ok(Self { port, member, accepting })
    }

    /// The port that clients connect to. `None` while no member can serve them.
    pub(crate) fn port(&self) -> Option<u16> {
        self.member.borrow().map(|_| self.port)
    }

    /// The listening port, even while no member can serve clients.
    #[cfg(feature = "node")]
    pub(crate) fn local_port(&self) -> u16 {
        self.port
    }

    pub(crate) fn route_to(&self, member: Option<u16>) {
        self.member.send_replace(member);
    }
}

/// Proxies a connection until either side closes. If no member is available, the connection is closed and the client
/// retries.
#[cfg(feature = "node")]
async fn proxy_connection(mut client: TcpStream, newest: watch::Receiver<Option<u16>>) -> io::Result<()> {
    let Some(port) = *newest.borrow() else { return Ok(()) };
    let mut member = connect(port).await?;
    client.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut member).await.map(drop)
}

async fn connect(port: u16) -> io::Result<TcpStream> {
    let member = TcpStream::connect((HOST, port)).await?;
    // Disable Nagle's algorithm, which would hold a request back and delay its reply.
    member.set_nodelay(true)?;
    Ok(member)
}
