//! Wakes the connections that wait for the gate when it changes.
//!
//! The control threads publish the gate and call [`WakeHub::wake`], which wakes only the serving threads that have
//! waiting connections. On each of those, [`Waiters`] wakes the connections whose wait is over.
//!
//! No change is missed: a connection first registers as waiting and then rechecks the gate, while a publisher first
//! changes the gate and then checks for waiters. At least one of the two sees the other.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock};

use ringmaster_replica::{Answer, Gate, Mono, Ticket};
use ringmaster_ring::Seq;
use tokio::sync::Notify;

use super::registry::Client;

/// The handle through which publishers of the gate wake the serving threads.
#[derive(Debug, Default)]
pub(crate) struct WakeHub {
    /// Unset until the serving threads start.
    threads: OnceLock<Vec<Arc<ThreadSignal>>>,
}

/// This member's role and slots at the last wakeup, by which the next wakeup recognizes a change.
#[derive(Debug, Default)]
pub(crate) struct Assignment {
    role: AtomicU64,
    /// The epoch of the ring from which slots were last assigned.
    slots_epoch: AtomicU64,
    /// Signals that slots may have left this shard, so that clients which may have cached their keys can be notified.
    pub(crate) slots_reassigned: Notify,
}

impl Assignment {
    /// Records the gate's role, and returns whether it has changed.
    pub(super) fn update_role(&self, role: u64) -> bool {
        self.role.swap(role, Ordering::SeqCst) != role
    }

    /// Records the epoch of the slot table, and returns whether it has changed.
    pub(super) fn update_slots(&self, epoch: u64) -> bool {
        // Most calls are for committed writes. Load before swapping, so that those do not write to another shared cache
        // line.
        self.slots_epoch.load(Ordering::SeqCst) != epoch && self.slots_epoch.swap(epoch, Ordering::SeqCst) != epoch
    }
}

/// The wakeup signal of one serving thread.
#[derive(Debug, Default)]
pub(crate) struct ThreadSignal {
    has_waiters: AtomicBool,
    notify: Notify,
}

impl WakeHub {
    /// The signals for `threads` serving threads, created on the first call.
    pub(crate) fn signals(&self, threads: usize) -> &[Arc<ThreadSignal>] {
        self.threads.get_or_init(|| (0..threads).map(|_| Arc::default()).collect())
    }

    /// Call this after publishing the gate. Costs one atomic load for each thread without waiters.
    pub(crate) fn wake(&self) {
        fence(Ordering::SeqCst);
        for thread in self.threads.get().into_iter().flatten() {
            if thread.has_waiters.load(Ordering::Relaxed) {
                thread.notify.notify_one();
            }
        }
    }
}

/// The connections of one thread that wait for the gate.
#[derive(Debug)]
pub(crate) struct Waiters {
    signal: Arc<ThreadSignal>,
    waiting: RefCell<Vec<Rc<Waiter>>>,
}

/// One connection's wait state.
#[derive(Debug)]
pub(crate) struct Waiter {
    client: Arc<Client>,
    until: Cell<WaitCondition>,
    /// When the connection's oldest write began waiting, if it waits for a write.
    write_since: Cell<Option<Mono>>,
    listed: Cell<bool>,
}

/// What a connection waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WaitCondition {
    /// Nothing: the connection is running, or waits only for its socket.
    Awake,
    /// Until the gate's answer for the connection's oldest held reply is no longer `Wait`.
    Answered(Ticket, Seq),
    /// Any change of the gate.
    Changed,
}

impl Waiter {
    pub(crate) fn new(client: Arc<Client>) -> Rc<Self> {
        let (write_since, listed) = Default::default();
        Rc::new(Self { client, until: Cell::new(WaitCondition::Awake), write_since, listed })
    }

    pub(crate) fn is_waiting(&self) -> bool {
        !matches!(self.until.get(), WaitCondition::Awake)
    }

    /// Ends the wait.
    pub(crate) fn stop(&self) {
        self.until.set(WaitCondition::Awake);
    }
}

impl Waiters {
    pub(crate) fn new(signal: Arc<ThreadSignal>) -> Self {
        Self { signal, waiting: RefCell::new(Vec::new()) }
    }

    /// Registers a connection as waiting. It must recheck the gate before it sleeps.
    pub(crate) fn wait(&self, waiter: &Rc<Waiter>, until: WaitCondition, write_since: Option<Mono>) {
        waiter.until.set(until);
        waiter.write_since.set(write_since);
        if !waiter.listed.replace(true) {
            self.waiting.borrow_mut().push(Rc::clone(waiter));
        }
        self.signal.has_waiters.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// When the oldest waiting write began. `None` if no write is waiting.
    pub(crate) fn oldest_write(&self) -> Option<Mono> {
        let waiting = self.waiting.borrow();
        waiting.iter().filter(|waiter| waiter.is_waiting()).filter_map(|waiter| waiter.write_since.get()).min()
    }

    /// Passes this thread's wakeups on to its connections, for as long as the thread lives.
    pub(crate) async fn listen(&self, gate: &Gate, now: impl Fn() -> Mono) {
        loop {
            self.signal.notify.notified().await;
            self.wake_ready(gate, now());
        }
    }

    /// Wakes the connections whose wait is over, and removes those that are no longer waiting.
    fn wake_ready(&self, gate: &Gate, now: Mono) {
        let mut waiting = self.waiting.borrow_mut();
        let snapshot = gate.snapshot(now);
        waiting.retain(|waiter| {
            let over = match waiter.until.get() {
                WaitCondition::Awake => {
                    waiter.listed.set(false);
                    return false;
                }
                WaitCondition::Changed => true,
                WaitCondition::Answered(ticket, after) => !matches!(snapshot.answer(&ticket, after), Answer::Wait),
            };
            if over {
                waiter.stop();
                waiter.listed.set(false);
                waiter.client.wake();
            }
            !over
        });
        if waiting.is_empty() {
            self.signal.has_waiters.store(false, Ordering::Relaxed);
        }
    }
}
