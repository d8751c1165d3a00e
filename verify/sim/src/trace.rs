//! Records a run as a hash and, on request, as a log that people can read.
//!
//! In: every packet that a process sends, with its time, and a log line for each event. Out: a hash that is equal for
//! two runs only if they were identical bit for bit, and the lines on standard output. Every event shows up in the
//! packets, so the lines are not hashed, and are not even formatted unless they are printed.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::time::TrueTime;

/// A handle on one run's trace.
#[derive(Clone, Debug)]
pub struct Trace {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    hash: AtomicU64,
    time: TrueTime,
    is_verbose: bool,
}

impl Trace {
    /// With `is_verbose`, every line goes to standard output at once.
    #[must_use]
    pub fn new(time: TrueTime, is_verbose: bool) -> Self {
        Self { shared: Arc::new(Shared { hash: AtomicU64::new(0), time, is_verbose }) }
    }

    /// Prints a log line, if the trace is verbose.
    pub fn log(&self, line: fmt::Arguments<'_>) {
        if self.shared.is_verbose {
            println!("{:>7} ms  {line}", self.shared.time.ms());
        }
    }

    /// Adds a sent packet to the hash. Packets are not logged, since there are thousands per second.
    pub(crate) fn record_packet(&self, connection: u64, kind: u8, bytes: &[u8]) {
        self.mix(self.shared.time.ms());
        self.mix(connection);
        self.mix(u64::from(kind));
        self.mix(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks::<8>();
        words.iter().for_each(|word| self.mix(u64::from_le_bytes(*word)));
        rest.iter().for_each(|byte| self.mix(u64::from(*byte)));
    }

    /// Whether log lines are printed.
    #[must_use]
    pub fn is_verbose(&self) -> bool {
        self.shared.is_verbose
    }

    /// The hash of all packets so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.shared.hash.load(Ordering::Relaxed)
    }

    fn mix(&self, value: u64) {
        let hash = self.shared.hash.load(Ordering::Relaxed);
        let mixed = (hash.rotate_left(5) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.shared.hash.store(mixed, Ordering::Relaxed);
    }
}
