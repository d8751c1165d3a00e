//! Notices a serving thread that does not come back from a command.
//!
//! Nobody can stop a function of C that a script calls, such as a pattern that tries every way to match. Its thread serves nobody
//! meanwhile, and so does its share of the new connections; the leases, on a thread of their own, know nothing of that.

use super::Shared;

/// Looks at the threads again and again.
#[derive(Debug)]
pub struct Watchdog {
    /// For each thread its pulse at the last look, and how many looks have found the same.
    seen: Vec<(u64, u32)>,
    looks_max: u32,
}

impl Watchdog {
    /// A thread is stuck that has the same pulse at more than so many looks. What counts are looks and not time: where the whole process did not
    /// run, there were none. A pulse comes every second.
    #[must_use]
    pub fn new(looks_max: u32) -> Self {
        Self { seen: Vec::new(), looks_max }
    }

    /// One look. Says whether a thread is stuck.
    pub fn is_any_stuck(&mut self, shared: &Shared) -> bool {
        let now: Vec<u64> = shared.stats.pulses().collect();
        self.seen.resize(now.len(), (0, 0));
        for ((pulse, looks), now) in self.seen.iter_mut().zip(now) {
            *looks = if *pulse == now { looks.saturating_add(1) } else { 0 };
            *pulse = now;
        }
        self.seen.iter().any(|(_, looks)| *looks > self.looks_max)
    }
}
