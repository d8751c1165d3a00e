//! A local port that gives clients on this machine one address, like a Service with a sidecar in front of it. Each
//! connection goes to a member that is ready and not leaving.

use std::sync::Arc;

use ringmaster_sidecar::Target;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::loopback::{HOST, listen};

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
    /// Listens on the first free port, starting at `from`. Without `keeps_connections`, each ends with its member.
    pub(crate) fn open(from: u16, keeps_connections: bool) -> anyhow::Result<Self> {
        let listener = listen(from)?;
        let port = listener.local_addr()?.port();
        let (member, newest) = watch::channel(None);
        let address = Box::new(move || newest.borrow().map(|port: u16| format!("{HOST}:{port}")));
        let target = Target { address, is_service: false, tls: None, is_plain: !keeps_connections };
        let accepting = tokio::spawn(ringmaster_sidecar::serve(vec![listener], None, target, Arc::default()));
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
