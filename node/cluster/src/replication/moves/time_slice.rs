//! Shares the CPU between a slot migration and the serving threads.

use std::time::Duration;

use ringmaster_replica::Mono;
use ringmaster_runtime::env::Env;

/// How long a migration runs before it yields the CPU. A serving thread may be waiting for that CPU, and the kernel
/// would preempt only at its next tick, milliseconds later. On a busy machine every yield costs that long, so a
/// migration that yields after each piece can fall behind the clients' writes.
const DURATION: Duration = Duration::from_micros(750);

pub(super) struct TimeSlice {
    began: Mono,
}

impl TimeSlice {
    pub(super) fn begin(env: &impl Env) -> Self {
        Self { began: env.now() }
    }

    pub(super) fn yield_if_over(&mut self, env: &impl Env) {
        if env.now().since(self.began) >= DURATION {
            std::thread::yield_now();
            *self = Self::begin(env);
        }
    }
}
