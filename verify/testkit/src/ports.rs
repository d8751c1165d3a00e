//! Reserves ports of 127.0.0.1 for the servers that tests start.
//!
//! A server binds its port some time after the test has chosen it, and again after each restart. So a port that is
//! unbound may still belong to another test, even in another process. A process therefore locks a whole block of ports,
//! by binding a UDP socket to the block's first port. The kernel releases the lock when the process exits.
//!
//! All blocks are below the kernel's ephemeral range, so outgoing connections cannot take their ports.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::wait::Wait;

/// A playground uses a few ports below its own, and the first few after it, after each of the offsets 1,000, 2,000,
/// 3,000, 3,600 and 3,800, and after every 256th port from the offset 4,000. Playgrounds keep their ports from each
/// other, but a stale client of one must not reach another. So they begin 32 ports apart, six in each of these ranges.
/// Those of the second range stay below port 20,000 as long as each has at most 23 members.
const PLAYGROUNDS: [Range<u16>; 2] = [21_000..21_192, 10_000..10_192];
const PLAYGROUND_LEN: usize = 32;
/// The ports of other servers. The first 200 of each 1,000 are left to the playgrounds.
const SERVERS: Range<u16> = 20_000..24_000;
const BLOCK_LEN: u16 = 100;

/// The ports of one playground, which are reserved until this is dropped.
pub struct PlaygroundPorts {
    /// For `--port`.
    pub first: u16,
    _lock: UdpSocket,
}

impl PlaygroundPorts {
    /// Waits if the maximum number of playgrounds already runs on this machine.
    pub fn reserve() -> Self {
        // The playground would skip a locked port, so the lock is below those that it uses.
        let reserve = |first| Some(Self { first, _lock: lock(first - 5).filter(|_| is_unbound(first))? });
        let wait = Wait::up_to(Duration::from_secs(600)).every_ms(100);
        wait.until("ports for a playground", || {
            PLAYGROUNDS.into_iter().flatten().step_by(PLAYGROUND_LEN).find_map(reserve)
        })
    }
}

/// A port that is reserved for the caller until this process exits.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// Like [`free_port`], but returns the first of `count` consecutive ports.
pub fn free_ports(count: u16) -> u16 {
    /// The ports that remain in the newest block, and the locks of all blocks.
    static RESERVED: Mutex<(Range<u16>, Vec<UdpSocket>)> = Mutex::new((0..0, Vec::new()));
    let (remaining, locks) = &mut *RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let ports = remaining.start..remaining.start + count;
        if ports.end > remaining.end {
            let mut blocks = SERVERS.step_by(BLOCK_LEN.into()).filter(|first| first % 1_000 >= 200);
            let (first, lock) = blocks.find_map(|first| Some((first, lock(first)?))).expect("a free block of ports");
            *remaining = first..first + BLOCK_LEN;
            locks.push(lock);
            continue;
        }
        remaining.start = ports.end;
        // A program that takes no locks may be using one of the ports.
        if ports.clone().all(is_unbound) {
            return ports.start;
        }
    }
}

fn lock(first: u16) -> Option<UdpSocket> {
    UdpSocket::bind(("127.0.0.1", first)).ok()
}

fn is_unbound(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}
