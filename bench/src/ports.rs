//! Finds free ports for the servers.

use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context as _;

/// Returns an unused port, with a gap above it for a playground's members. All are below the kernel's ephemeral port
/// range.
pub(crate) fn free_port() -> anyhow::Result<u16> {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    let begin = std::process::id() as usize + CALLS.fetch_add(1, Ordering::Relaxed);
    let mut ports = (10_000..20_000).step_by(50).cycle().skip(begin % 200).take(200);
    ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).context("no port is free")
}
