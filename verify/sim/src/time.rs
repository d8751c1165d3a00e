//! The simulation's true time, and the timers that wait for it.
//!
//! In: the time, which `World` advances. Out: woken tasks. Each process has its own timers, so a stopped process wakes
//! no task, and a dead process's timers are dropped. `World` also checks the timers to see whether a process has work.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

/// The true time of a run, in ms since its start. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct TrueTime(Arc<AtomicU64>);

impl TrueTime {
    #[must_use]
    pub fn ms(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, now_ms: u64) {
        self.0.store(now_ms, Ordering::Relaxed);
    }
}

/// The timers of one process. Clones share them.
#[derive(Clone, Debug)]
pub struct Timers {
    time: TrueTime,
    queue: Arc<Mutex<TimerQueue>>,
}

#[derive(Debug, Default)]
struct TimerQueue {
    /// Ordered by due time in ms, and then by when they started to wait.
    tasks: BTreeMap<(u64, u64), Waker>,
    next: u64,
}

impl Timers {
    #[must_use]
    pub fn new(time: TrueTime) -> Self {
        Self { time, queue: Arc::default() }
    }

    #[must_use]
    pub fn time(&self) -> &TrueTime {
        &self.time
    }

    /// Completes once `duration` has passed, rounded up to whole milliseconds.
    pub fn sleep(&self, duration: Duration) -> Sleep {
        let ms = u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        Sleep { due_ms: self.time.ms().saturating_add(ms), timers: self.clone(), number: None }
    }

    pub(crate) fn is_due(&self) -> bool {
        let queue = self.queue.lock();
        queue.tasks.first_key_value().is_some_and(|((due_ms, _), _)| *due_ms <= self.time.ms())
    }

    /// Wakes the tasks that are due.
    pub(crate) fn wake(&self) {
        while let Some(waker) = self.next_due() {
            waker.wake();
        }
    }

    fn next_due(&self) -> Option<Waker> {
        let mut queue = self.queue.lock();
        let first = queue.tasks.first_entry().filter(|first| first.key().0 <= self.time.ms())?;
        Some(first.remove())
    }
}

/// A future that completes at a given true time.
#[derive(Debug)]
pub struct Sleep {
    timers: Timers,
    due_ms: u64,
    /// The timer's number in the queue, assigned at the first poll.
    number: Option<u64>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.due_ms <= self.timers.time.ms() {
            return Poll::Ready(());
        }
        let Self { timers, due_ms, number } = &mut *self;
        let mut queue = timers.queue.lock();
        let number = *number.get_or_insert_with(|| {
            queue.next += 1;
            queue.next
        });
        match queue.tasks.get_mut(&(*due_ms, number)) {
            Some(waker) => waker.clone_from(cx.waker()),
            None => drop(queue.tasks.insert((*due_ms, number), cx.waker().clone())),
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.timers.queue.lock().tasks.remove(&(self.due_ms, number));
        }
    }
}
