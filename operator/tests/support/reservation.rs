//! Lets several playgrounds run concurrently, each with its own ports.

use std::sync::{Condvar, Mutex, PoisonError};

/// A playground uses the first few ports after its own, after each of several offsets of 600 or more, and after every
/// 256th port beyond those. So playgrounds whose first ports are 64 apart never choose the same port.
const FIRST_PORTS: [u16; 3] = [21_000, 21_064, 21_128];

static TAKEN: Mutex<Vec<u16>> = Mutex::new(Vec::new());
static RELEASED: Condvar = Condvar::new();
/// Held while a test waits for its ports, so that later tests cannot overtake one that needs all of them.
static QUEUE: Mutex<()> = Mutex::new(());

pub struct Reservation {
    /// For `--port`.
    pub port: u16,
    blocks: Vec<u16>,
}

impl Reservation {
    pub fn shared() -> Self {
        Self::of(1)
    }

    /// For a test that needs the CPU to itself.
    pub fn exclusive() -> Self {
        Self::of(FIRST_PORTS.len())
    }

    fn of(count: usize) -> Self {
        let _turn = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
        let mut taken =
            RELEASED.wait_while(TAKEN.lock().unwrap(), |taken| taken.len() + count > FIRST_PORTS.len()).unwrap();
        let blocks: Vec<u16> = FIRST_PORTS.into_iter().filter(|port| !taken.contains(port)).take(count).collect();
        taken.extend(&blocks);
        Self { port: blocks[0], blocks }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        TAKEN.lock().unwrap().retain(|port| !self.blocks.contains(port));
        RELEASED.notify_all();
    }
}
