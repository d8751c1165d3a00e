//! Runs the sidecar's relay in this process, on a thread of its own.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use ringmaster_sidecar::{Counters, Target, unix_socket};
use rustls::ClientConfig;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::sync::{oneshot, watch};

/// Makes members move a sidecar's connection after this many requests, and whenever it is idle for half a second.
pub const CONSTANT_MOVES: (&str, &str) = ("RINGMASTER_TEST_MOVES_AFTER_REQUESTS", "5");

/// Dropping this value closes its port and its connections.
pub struct Sidecar {
    pub port: u16,
    /// Its Unix socket, which stands for the port.
    pub path: PathBuf,
    pub counters: Arc<Counters>,
    _folder: TempDir,
    _stop: oneshot::Sender<()>,
}

impl Sidecar {
    /// `service` stands for the Service: for each dial, it chooses a port at 127.0.0.1. Cluster clients see one node.
    pub fn start(service: impl Fn() -> Option<u16> + Send + Sync + 'static, tls: Option<Arc<ClientConfig>>) -> Self {
        Self::new(service, tls, false)
    }

    /// Listening as nodes takes 149 more file descriptors.
    pub fn new(
        service: impl Fn() -> Option<u16> + Send + Sync + 'static,
        tls: Option<Arc<ClientConfig>>,
        listens_as_nodes: bool,
    ) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let listener = runtime.block_on(async { ringmaster_sidecar::listen((Ipv4Addr::LOCALHOST, 0).into()) });
        let listener = listener.expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        let mut listeners = vec![listener];
        if listens_as_nodes {
            listeners
                .extend(runtime.block_on(async { ringmaster_sidecar::listen_as_nodes(port) }).expect("free ports"));
        }
        let _folder = TempDir::new().expect("a folder");
        let path = _folder.path().join("sidecar.sock");
        let unix = runtime.block_on(async { unix_socket::listen(&path, None).and_then(UnixListener::from_std) });
        let address = Box::new(move || service().map(|port| format!("127.0.0.1:{port}")));
        let tls = tls.map(|config| watch::channel(config).1);
        let target = Target { address, is_service: true, tls, is_plain: false };
        let counters = Arc::<Counters>::default();
        let (_stop, stopped) = oneshot::channel();
        runtime.spawn(ringmaster_sidecar::serve(
            listeners,
            Some(unix.expect("a socket")),
            target,
            Arc::clone(&counters),
        ));
        std::thread::spawn(move || runtime.block_on(stopped));
        Self { port, path, counters, _folder, _stop }
    }
}
