//! One address for clients on this machine, as a Service gives one: whoever connects is passed on to a
//! member that is ready and stays.

mod conversation;
mod relay;

use std::io;
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::loopback::{HOST, listen};

/// How long to wait when nobody can be let in, for want of file descriptors as a rule.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Entrance {
    port: u16,
    /// The port of the member that newcomers are passed on to.
    member: watch::Sender<Option<u16>>,
    accepting: JoinHandle<()>,
}

impl Drop for Entrance {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl Entrance {
    /// Opens at the first free port, `from` this one on.
    pub(crate) fn open(from: u16) -> anyhow::Result<Self> {
        Self::open_with(from, pass_on)
    }

    /// The same for clients of RESP, whose connections follow [`lead_to`](Self::lead_to), too.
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

    /// Where clients connect; none while there is nobody to serve them.
    pub(crate) fn port(&self) -> Option<u16> {
        self.member.borrow().map(|_| self.port)
    }

    /// The same, even while there is nobody to serve them.
    pub(crate) fn local_port(&self) -> u16 {
        self.port
    }

    pub(crate) fn lead_to(&self, member: Option<u16>) {
        self.member.send_replace(member);
    }
}

/// Until either side closes. A client that is turned away tries again.
async fn pass_on(mut client: TcpStream, newest: watch::Receiver<Option<u16>>) -> io::Result<()> {
    let Some(port) = *newest.borrow() else { return Ok(()) };
    let mut member = connect(port).await?;
    client.set_nodelay(true)?;
    copy_bidirectional(&mut client, &mut member).await.map(drop)
}

async fn connect(port: u16) -> io::Result<TcpStream> {
    let member = TcpStream::connect((HOST, port)).await?;
    // A request is sent on as it comes, or an answer waits for the next one.
    member.set_nodelay(true)?;
    Ok(member)
}
