//! Listens on loopback ports, which only this machine can reach.

use std::io;
use std::net::UdpSocket;

use anyhow::Context as _;
use tokio::net::TcpListener;

pub(crate) const HOST: &str = "127.0.0.1";
const PORTS_TRIED: u16 = 1_000;

/// Listens on the first free port, starting at `from`.
pub(crate) fn listen(from: u16) -> anyhow::Result<TcpListener> {
    let mut ports = from..=from.saturating_add(PORTS_TRIED);
    let listener = ports
        .find_map(|port| claim(port).and_then(|_claim| std::net::TcpListener::bind((HOST, port))).ok())
        .with_context(|| format!("no port from {from} upwards is free; choose another one with --port"))?;
    listener.set_nonblocking(true)?;
    Ok(TcpListener::from_std(listener)?)
}

/// Claims a TCP port among playgrounds, for as long as the socket is open. A member binds its ports some time after
/// its playground has chosen them, so a port without a listener may still be taken.
pub(crate) fn claim(port: u16) -> io::Result<UdpSocket> {
    UdpSocket::bind((HOST, port))
}
