//! The tokio runtime of one simulated process, which runs only when it is given a turn.
//!
//! In: the true time. Out: all the work that the process does at that time, until it waits for the network or a timer.

use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Runtime;

use crate::time::{Timers, TrueTime};

/// How often a process runs even if nothing woke it, in ms. Raft uses tokio's own timers, which the simulation cannot
/// see. They fire at most this late.
const RUNTIME_TIMERS_MS: u64 = 8;

#[derive(Debug)]
pub(crate) struct SimRuntime {
    runtime: Runtime,
    idle: Arc<IdleSignal>,
    timers: Timers,
    /// The simulation time at which the process last ran, in ms.
    last_ms: u64,
    /// The simulation time to which tokio's own clock has been advanced.
    runtime_ms: u64,
    pub(crate) is_stopped: bool,
}

/// Notifies `run_turn` that all tasks are waiting.
#[derive(Debug, Default)]
struct IdleSignal {
    turn: Mutex<Option<Waker>>,
}

impl IdleSignal {
    /// Called when the runtime is about to park.
    fn notify(&self) {
        if let Some(turn) = self.turn.lock().take() {
            turn.wake();
        }
    }

    async fn wait(&self) {
        let mut is_registered = false;
        std::future::poll_fn(|cx| {
            let mut turn = self.turn.lock();
            if is_registered && turn.is_none() {
                return Poll::Ready(());
            }
            is_registered = true;
            *turn = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

impl SimRuntime {
    pub(crate) fn new(time: &TrueTime) -> std::io::Result<Self> {
        let idle = Arc::<IdleSignal>::default();
        let on_park = Arc::clone(&idle);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).on_thread_park(move || on_park.notify()).build()?;
        let now_ms = time.ms();
        let timers = Timers::new(time.clone());
        Ok(Self { runtime, idle, timers, last_ms: now_ms, runtime_ms: now_ms, is_stopped: false })
    }

    /// The timers of this runtime's tasks.
    pub(crate) fn timers(&self) -> &Timers {
        &self.timers
    }

    /// Whether the process has work to do.
    pub(crate) fn is_due(&self) -> bool {
        let now_ms = self.timers.time().ms();
        !self.is_stopped
            && (now_ms >= self.last_ms + RUNTIME_TIMERS_MS
                || self.runtime.metrics().global_queue_depth() > 0
                || self.timers.is_due())
    }

    /// Runs all tasks until each is waiting. A process that was stopped finds that its clock has jumped, as after
    /// SIGCONT, and all timers that expired meanwhile fire late.
    pub(crate) fn run_turn(&mut self) {
        let now_ms = self.timers.time().ms();
        self.last_ms = now_ms;
        self.timers.wake();
        let passed_ms = now_ms - self.runtime_ms;
        let moves_clock = passed_ms >= RUNTIME_TIMERS_MS;
        if moves_clock {
            self.runtime_ms = now_ms;
        }
        self.runtime.block_on(async {
            if moves_clock {
                tokio::time::advance(Duration::from_millis(passed_ms)).await;
            }
            self.idle.wait().await;
        });
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _entered = self.runtime.enter();
        work()
    }

    /// Whether the process ran at this time.
    pub(crate) fn ran_at(&self, true_ms: u64) -> bool {
        self.last_ms == true_ms
    }
}
