//! Detects a serving thread that is stuck in a command.
//!
//! A C function that a script calls cannot be interrupted, for example a pattern match that backtracks endlessly.
//! Meanwhile the thread serves neither its connections nor its share of new ones. Leases are renewed on another thread,
//! so they do not reveal the problem.

use super::stats::Stats;

/// Polls the serving threads' heartbeats.
#[derive(Debug)]
pub struct Watchdog {
    /// For each thread, its heartbeat at the last poll, and for how many polls it has been unchanged.
    seen: Vec<(u64, u32)>,
    polls_max: u32,
}

impl Watchdog {
    /// A thread is stuck if its heartbeat is unchanged for more than `polls_max` polls. Polls are counted instead of
    /// time, so a pause of the whole process does not count. The heartbeat advances every second.
    #[must_use]
    pub fn new(polls_max: u32) -> Self {
        Self { seen: Vec::new(), polls_max }
    }

    /// Polls once. Returns whether any thread is stuck.
    pub fn is_any_stuck(&mut self, stats: &Stats) -> bool {
        let now: Vec<u64> = stats.pulses().collect();
        self.seen.resize(now.len(), (0, 0));
        for ((pulse, polls), now) in self.seen.iter_mut().zip(now) {
            *polls = if *pulse == now { polls.saturating_add(1) } else { 0 };
            *pulse = now;
        }
        self.seen.iter().any(|(_, polls)| *polls > self.polls_max)
    }
}
