//! `ringmaster-node sidecar`: runs the relay in an application's pod, with a probe and metrics (ADR 0050).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use axum::Router;
use axum::routing::get;
use clap::Parser;
use ringmaster_ring::MEMCACHED_PORT;
use ringmaster_runtime::log::LogFormat;
use ringmaster_runtime::stats::{Sample, SampleValue, by_reason, gauge};
use ringmaster_sidecar::{Counters, Loss, Target, unix_socket};
use ringmaster_tls::ClientFiles;
use rustls::ClientConfig;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::options::PROXY_PORT;
use crate::run::{Signals, install_log, raise_file_limit};
use crate::{http, metrics};

const LOCALHOST: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// After SIGTERM, how often the sidecar checks whether its last connection has ended.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Keeps an application's connections open while the members of its cache are replaced or lost.
///
/// It listens at localhost. After SIGTERM it exits once no connection is open.
#[derive(Debug, Parser)]
#[command(name = "ringmaster-node sidecar", bin_name = "ringmaster-node sidecar", version)]
pub(crate) struct Sidecar {
    /// The Service of a cluster or a bucket, and one of its ports: `sessions:6379`. To listen at another local port,
    /// put that first: `6380=sessions:6379`.
    #[arg(required = true, value_name = "[LOCAL_PORT=]HOST:PORT", value_parser = parse_route)]
    routes: Vec<Route>,
    /// Connect with TLS. The folder holds the trusted `ca.crt`, and a client certificate's `tls.crt` and `tls.key` if
    /// members ask for one. Changed files are reloaded. Without `ca.crt`, the system's authorities are trusted.
    #[arg(long, value_name = "FOLDER")]
    tls: Option<PathBuf>,
    /// Show cluster clients one node that answers for all keys. Most of their requests then take a second hop.
    #[arg(long)]
    one_node: bool,
    /// Also listen at a Unix socket in this folder for each local port, such as `6379.sock`. Any user may connect to it.
    #[arg(long, value_name = "FOLDER")]
    sockets: Option<PathBuf>,
    /// The port for `/readyz` and `/metrics`, on all addresses. 0 disables it.
    #[arg(long, default_value_t = ringmaster_ring::SIDECAR_HTTP_PORT)]
    http_port: u16,
    /// The log filter: off, error, warn, info, debug or trace.
    #[arg(long, env = "RINGMASTER_LOG", default_value = "info")]
    log: String,
    /// The log format.
    #[arg(long, env = "RINGMASTER_LOG_FORMAT", value_enum, default_value_t)]
    log_format: LogFormat,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Route {
    local_port: u16,
    target: String,
}

fn parse_route(text: &str) -> anyhow::Result<Route> {
    let number =
        |port: &str| port.parse().ok().filter(|port| *port > 0).with_context(|| format!("`{port}` is not a port"));
    let (local_port, target) = text.split_once('=').map_or((None, text), |(port, target)| (Some(port), target));
    let (host, port) = target.rsplit_once(':').context("the port is missing, as in sessions:6379")?;
    ensure!(!host.is_empty() && !host.contains(['/', '@']), "give only a host and a port, as in sessions:6379");
    Ok(Route { local_port: local_port.map(number).transpose()?.unwrap_or(number(port)?), target: target.to_owned() })
}

fn is_local_port(target: &str, port: u16) -> bool {
    let is_local = |address: SocketAddr| address.ip().is_unspecified() || LOCALHOST.contains(&address.ip());
    let resolved = target.replacen("localhost:", "127.0.0.1:", 1).parse();
    resolved.is_ok_and(|address| is_local(address) && address.port() == port)
}

impl Sidecar {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        if let Err(status) = install_log(&self.log, self.log_format) {
            return Ok(status);
        }
        raise_file_limit();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let served = runtime.block_on(self.serve());
        // A DNS lookup may still be running.
        runtime.shutdown_background();
        served.map(|()| ExitCode::SUCCESS)
    }

    async fn serve(self) -> anyhow::Result<()> {
        for Route { target, .. } in &self.routes {
            let is_own = self.routes.iter().any(|route| is_local_port(target, route.local_port));
            ensure!(!is_own, "{target} is the sidecar itself: give it another local port, as in 6380={target}");
        }
        let Signals { mut terminate, mut interrupt } = Signals::listen()?;
        let tls = self.tls.map(follow_tls_files).transpose()?;
        let counters = Arc::<Counters>::default();
        for Route { local_port, target } in self.routes {
            let has_cluster_clients =
                ![PROXY_PORT, MEMCACHED_PORT].iter().any(|it| target.ends_with(&format!(":{it}")));
            let listeners = listen_locally(local_port, has_cluster_clients && !self.one_node)
                .with_context(|| format!("local port {local_port}"))?;
            let unix = self.sockets.as_deref().map(|folder| listen_in_folder(folder, local_port)).transpose()?;
            tracing::info!(tls = tls.is_some(), "relaying localhost:{local_port} to {target}");
            let address = Box::new(move || Some(target.clone()));
            let target = Target { address, is_service: true, tls: tls.clone(), is_plain: false };
            tokio::spawn(ringmaster_sidecar::serve(listeners, unix, target, Arc::clone(&counters)));
        }
        if self.http_port != 0 {
            let addresses = [Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()];
            let addresses = addresses.map(|address: IpAddr| (address, self.http_port).into());
            let listener = TcpListener::bind(&addresses[..]).await;
            let listener = listener.with_context(|| format!("--http-port {}", self.http_port))?;
            tokio::spawn(axum::serve(listener, router(Arc::clone(&counters))).into_future());
        }
        let drained = async {
            terminate.recv().await;
            while counters.open.load(Ordering::Relaxed) > 0 {
                sleep(EXIT_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = drained => Ok(()),
            _ = interrupt.recv() => Ok(()),
        }
    }
}

/// Clients resolve `localhost` to either address. A pod may lack IPv6.
fn listen_locally(port: u16, as_nodes: bool) -> io::Result<Vec<TcpListener>> {
    let mut listeners = vec![ringmaster_sidecar::listen((Ipv4Addr::LOCALHOST, port).into())?];
    match ringmaster_sidecar::listen((Ipv6Addr::LOCALHOST, port).into()) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
        over_ipv6 => listeners.extend(over_ipv6),
    }
    if as_nodes {
        listeners.extend(ringmaster_sidecar::listen_as_nodes(port)?);
    }
    Ok(listeners)
}

/// The application's container may have another user.
fn listen_in_folder(folder: &Path, port: u16) -> anyhow::Result<UnixListener> {
    let path = folder.join(format!("{port}.sock"));
    let listener = unix_socket::listen(&path, Some(0o666)).and_then(UnixListener::from_std);
    let listener = listener.with_context(|| format!("--sockets: cannot listen at {}", path.display()))?;
    tracing::info!("listening at {}", path.display());
    Ok(listener)
}

/// Reads the files, and again whenever they change. Invalid files never replace valid ones.
fn follow_tls_files(folder: PathBuf) -> anyhow::Result<watch::Receiver<Arc<ClientConfig>>> {
    ensure!(folder.is_dir(), "--tls {}: there is no such folder", folder.display());
    if !folder.join("ca.crt").exists() {
        tracing::warn!("{} has no ca.crt, so only the system's authorities are trusted", folder.display());
    }
    let mut files = ClientFiles::read(&folder);
    let config = |files: &Result<ClientFiles, String>| files.as_ref()?.config().map(Arc::new);
    let (current, receiver) =
        watch::channel(config(&files).map_err(|why| anyhow!("--tls {}: {why}", folder.display()))?);
    tokio::spawn(async move {
        loop {
            sleep(RELOAD_INTERVAL).await;
            if std::mem::replace(&mut files, ClientFiles::read(&folder)) != files {
                match config(&files) {
                    Ok(config) => drop(current.send_replace(config)),
                    Err(why) => tracing::warn!(why, "the changed TLS files are not used"),
                }
            }
        }
    });
    Ok(receiver)
}

/// The probe does not depend on the cache, so that the application starts without it.
fn router(counters: Arc<Counters>) -> Router {
    let metrics = move || async move { http::metrics_response(metrics::of_sidecar(samples(&counters))) };
    Router::new().route("/readyz", get(|| async { "ok\n" })).route("/metrics", get(metrics))
}

fn samples(Counters { accepted, open, plain, moved, resumed, lost, unreachable, .. }: &Counters) -> Vec<Sample> {
    let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
    let counter = |name, help, count| Sample { name, help, value: SampleValue::Counter(load(count)) };
    vec![
        gauge("connections", "Open connections of the application", load(open) as f64),
        gauge(
            "plain_connections",
            "Open connections that are only copied, and end with their member",
            load(plain) as f64,
        ),
        counter("connections_accepted", "Connections that the application has opened", accepted),
        counter("moves", "Connections moved to another member in planned work, or to their primary", moved),
        counter("resumptions", "Connections offered to another member after theirs was lost", resumed),
        by_reason("connections_lost", "Connections closed because their member was lost", &Loss::ALL, lost),
        counter("connections_unserved", "Connections closed because no member accepted them in time", unreachable),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_a_host_and_a_port_with_an_optional_local_port() {
        let parsed =
            |text| parse_route(text).map(|route| (route.local_port, route.target)).map_err(|why| why.to_string());
        assert_eq!(parsed("sessions.shop.svc:6379"), Ok((6379, "sessions.shop.svc:6379".to_owned())));
        assert_eq!(parsed("6380=[fd00::1]:6379"), Ok((6380, "[fd00::1]:6379".to_owned())));
        for (text, cause) in [("sessions", "missing"), ("1=a:x", "`x` is not"), ("redis://a:6379", "only a host")] {
            assert!(parsed(text).unwrap_err().contains(cause), "{text}");
        }
        let targets = ["localhost:1", "[::1]:1", "0.0.0.0:1", "127.0.0.1:2", "127.0.0.2:1", "sessions:1"];
        assert_eq!(targets.map(|target| is_local_port(target, 1)), [true, true, true, false, false, false]);
    }
}
