//! Picks free ports for the servers that tests start.

use std::net::TcpListener;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

/// This range is below the kernel's ephemeral ports, so an outgoing connection cannot take a port between its choice
/// and its use.
const PORTS: Range<u16> = 20_000..30_000;

/// A free port of 127.0.0.1 that no other call in this process returns.
pub fn free_port() -> u16 {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    loop {
        // Concurrent test processes start at different offsets.
        let offset = std::process::id() as usize * 97 + CALLS.fetch_add(1, Ordering::Relaxed);
        let port = PORTS.clone().nth(offset % PORTS.len());
        if let Some(port) = port.filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()) {
            return port;
        }
    }
}
