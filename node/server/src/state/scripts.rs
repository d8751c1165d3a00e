//! Runs scripts on this member: scheduling, time limits and termination.
//!
//! A script runs on the thread that received its request, on its own stack ([`Fibers`]). After each time slice the
//! script is suspended, and the thread serves its other connections before it resumes. So a long script blocks only the
//! requests that need its lanes. Once the script has run longer than `busy_reply_threshold_ms`, those requests get the
//! error BUSY. SCRIPT KILL stops a script unless it has written. A long transaction runs in time slices, too. A
//! bucket's script is stopped at its time limit.
//!
//! ```text
//! Fibers      stacks, one for each connection that runs something long
//! TimeSlices  decides when to yield to other connections
//! Runner      interpreters, one for each script in progress on this thread
//! Supervisor  one execution of a script, and the reasons to stop it
//! ```

mod budget;
mod runner;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::ScriptTxn;
use ringmaster_replica::{Access, Admission, Gate, Mono};
use ringmaster_runtime::env::boot_now;
use ringmaster_script::{Fiber, Progress, ResumeAction, Stack, Tick, suspend};

use self::budget::Budget;
pub(crate) use self::budget::TIME_LIMIT_MS_MAX;
pub(crate) use self::runner::{InterpreterGuard, Owner, Runner};
use super::registry::Client;
use super::{Shared, tracking};

pub(crate) const BUSY: &str = "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";
const OUT_OF_TIME: &str = "the script exceeded bucket-script-time-limit";
const KILLED: &str = "Script killed by user with SCRIPT KILL.";
const EVICTED: &str = "The script uses too much memory.";
const BLOCKS_REPLICATION: &str = "The script takes too long for a member that has to follow its primary.";
const ROLE_LOST: &str = "The script takes too long: another member serves its keys now.";
/// How long a script runs before it yields to other connections.
const SLICE: Duration = Duration::from_micros(500);
/// The memory limit of a bucket's interpreter. A script's writes may take as much again.
const BUCKET_MEMORY_BYTES_MAX: usize = 32 << 20;
/// How many scripts may be in progress on one thread.
const CONCURRENT_MAX: usize = 4;
/// How long a script that has not written may block a replica from applying its primary's log records.
const BLOCKING_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a script that has not written and cannot be restarted may continue while another member serves its keys, or
/// is about to.
const ROLE_LOST_TIMEOUT: Duration = Duration::from_secs(5);

/// The scripts that run on this member.
#[derive(Debug)]
pub(crate) struct Scripts {
    running: Mutex<Vec<Arc<RunningScript>>>,
    /// How many of these scripts have taken longer than the threshold.
    busy: AtomicUsize,
    busy_reply_threshold_ms: AtomicU64,
    memory_bytes_max: AtomicUsize,
    pub(crate) bucket_time_limit_ms: AtomicU64,
    /// When each bucket may start its next script, in ms after the member's start.
    next_start_ms: [AtomicU64; 256],
}

impl Default for Scripts {
    fn default() -> Self {
        Self {
            running: Mutex::default(),
            busy: AtomicUsize::new(0),
            busy_reply_threshold_ms: AtomicU64::new(5_000),
            memory_bytes_max: AtomicUsize::new(256 << 20),
            bucket_time_limit_ms: AtomicU64::new(500),
            next_start_ms: [const { AtomicU64::new(0) }; 256],
        }
    }
}

/// A script that has been suspended at least once, and can be killed.
#[derive(Debug)]
struct RunningScript {
    wrote: AtomicBool,
    kill: AtomicBool,
    began: Mono,
    /// The request's arguments, if it calls a library function.
    function: Option<Vec<Vec<u8>>>,
}

/// Why SCRIPT KILL stopped no script.
pub(crate) enum KillError {
    NotBusy,
    HasWritten,
}

impl Scripts {
    pub(crate) fn configure(&self, busy_reply_threshold_ms: u64, memory_bytes_max: usize) {
        self.busy_reply_threshold_ms.store(busy_reply_threshold_ms, Ordering::Relaxed);
        self.memory_bytes_max.store(memory_bytes_max, Ordering::Relaxed);
    }

    /// How many bytes one script may hold.
    pub(crate) fn memory_bytes_max(&self) -> usize {
        self.memory_bytes_max.load(Ordering::Relaxed)
    }

    pub(crate) fn bucket_memory_bytes_max(&self) -> usize {
        self.memory_bytes_max().min(BUCKET_MEMORY_BYTES_MAX)
    }

    pub(crate) fn next_start_ms(&self, bucket: u8) -> u64 {
        self.next_start_ms.get(usize::from(bucket)).map_or(0, |next| next.load(Ordering::Relaxed))
    }

    pub(crate) fn threshold_ms(&self) -> &AtomicU64 {
        &self.busy_reply_threshold_ms
    }

    /// Whether requests that are blocked by a script's lanes get the error BUSY.
    pub(crate) fn are_busy(&self) -> bool {
        self.busy.load(Ordering::Relaxed) > 0
    }

    /// When the oldest suspended script began.
    pub(crate) fn oldest_began(&self) -> Option<Mono> {
        self.running.lock().iter().map(|running| running.began).min()
    }

    /// The arguments of a long-running function call, and how long it has run.
    pub(crate) fn running_function(&self) -> Option<(Vec<Vec<u8>>, Duration)> {
        let running = self.running.lock();
        running.iter().find_map(|running| Some((running.function.clone()?, boot_now().since(running.began))))
    }

    /// Stops the long-running scripts that have not written.
    pub(crate) fn kill(&self) -> Result<(), KillError> {
        let running = self.running.lock();
        if running.is_empty() {
            return Err(KillError::NotBusy);
        }
        let mut result = Err(KillError::HasWritten);
        for script in running.iter().filter(|script| !script.wrote.load(Ordering::Acquire)) {
            script.kill.store(true, Ordering::Release);
            result = Ok(());
        }
        result
    }
}

/// The stacks of one thread, for work that may be suspended.
#[derive(Debug, Default)]
pub(crate) struct Fibers {
    idle: RefCell<Vec<Stack>>,
    in_use: Cell<usize>,
}

impl Fibers {
    /// Whether all stacks are in use, so that new work has to wait.
    pub(crate) fn are_exhausted(&self) -> bool {
        self.in_use.get() >= CONCURRENT_MAX
    }

    /// Runs work that may be suspended. While it is suspended, this thread serves other connections and polls the
    /// network.
    ///
    /// # Errors
    /// There is no memory for a stack.
    pub(crate) async fn run<T: 'static>(&self, work: impl FnOnce() -> T + 'static) -> std::io::Result<T> {
        /// Counts a stack as in use until dropped.
        struct UseGuard<'a>(&'a Cell<usize>);
        impl Drop for UseGuard<'_> {
            fn drop(&mut self) {
                self.0.set(self.0.get().saturating_sub(1));
            }
        }
        let idle = self.idle.borrow_mut().pop();
        let stack = idle.map_or_else(Stack::new, Ok)?;
        self.in_use.set(self.in_use.get().saturating_add(1));
        let _used = UseGuard(&self.in_use);
        let mut fiber = Fiber::new(stack, work);
        loop {
            match fiber.resume() {
                Some(Progress::Done(result, stack)) => {
                    self.idle.borrow_mut().push(stack);
                    return Ok(result);
                }
                Some(Progress::Suspended) => tokio::task::yield_now().await,
                None => return Err(std::io::ErrorKind::Other.into()),
            }
        }
    }
}

/// Time-slices an execution that holds lanes. When it finishes, the requests that waited for those lanes are woken.
#[derive(Debug)]
pub(crate) struct TimeSlices<'a> {
    shared: &'a Shared,
    /// When the current time slice was first checked for expiry. Most executions end before any check, and so never
    /// read the clock.
    began: Option<Mono>,
    has_yielded: bool,
    budget: Option<Budget>,
}

impl<'a> TimeSlices<'a> {
    pub(crate) fn new(shared: &'a Shared) -> Self {
        Self { shared, began: None, has_yielded: false, budget: None }
    }

    /// Starts counting CPU time against a bucket's limit, unless that has already started.
    pub(crate) fn limit(&mut self, bucket: Option<u8>) {
        self.budget = self.budget.take().or_else(|| bucket.map(Budget::new));
    }

    /// Adds the CPU time used so far to the bucket's count. Returns whether the limit is reached.
    pub(crate) fn charge(&self) -> bool {
        self.budget.iter().for_each(|budget| budget.charge(&self.shared.scripts, &self.shared.clock));
        self.is_out_of_time(|| 0)
    }

    fn is_out_of_time(&self, freed_bytes: impl FnOnce() -> usize) -> bool {
        self.budget.as_ref().is_some_and(|budget| budget.is_spent(&self.shared.scripts, freed_bytes))
    }

    pub(crate) fn is_over(&mut self, now: Mono) -> bool {
        now.since(*self.began.get_or_insert(now)) >= SLICE
    }

    /// Yields to other connections. The engine must be told first that the execution is suspended, so that no thread
    /// blocks on its lanes.
    pub(crate) fn suspend(&mut self) -> ResumeAction {
        self.has_yielded = true;
        let writer = tracking::suspend();
        self.charge();
        let next = suspend();
        self.budget.iter().for_each(Budget::resume);
        tracking::resume(writer);
        self.began = Some(boot_now());
        next
    }
}

impl Drop for TimeSlices<'_> {
    fn drop(&mut self) {
        self.charge();
        if self.has_yielded {
            self.shared.hub.wake();
        }
    }
}

/// Supervises one execution of a script, and decides when it yields or is stopped.
#[derive(Debug)]
pub(crate) struct Supervisor<'a, 's> {
    shared: &'s Shared,
    client: Arc<Client>,
    slices: &'a mut TimeSlices<'s>,
    /// The access that the script needs from the gate, and whether the script can be rerun instead of failing.
    access: Access,
    can_be_abandoned: bool,
    /// When the supervisor first checked on the running script.
    began: Option<Mono>,
    /// Since when another member has served the script's keys, or has been about to.
    without_role: Option<Mono>,
    wrote: bool,
    is_busy: bool,
    function: Option<&'a [&'a [u8]]>,
    running: Option<Arc<RunningScript>>,
}

impl<'a, 's> Supervisor<'a, 's> {
    pub(crate) fn new(
        client: &Arc<Client>,
        slices: &'a mut TimeSlices<'s>,
        access: Access,
        can_be_abandoned: bool,
    ) -> Self {
        Self {
            shared: slices.shared,
            client: Arc::clone(client),
            slices,
            access,
            can_be_abandoned,
            began: None,
            without_role: None,
            wrote: false,
            is_busy: false,
            function: None,
            running: None,
        }
    }

    /// Marks the script as a function call, which `FUNCTION STATS` shows.
    pub(crate) fn of_function(mut self, request: Option<&'a [&'a [u8]]>) -> Self {
        self.function = request;
        self
    }

    pub(crate) fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Records that the script has changed data, so it can no longer be killed.
    pub(crate) fn record_write(&mut self) {
        self.wrote = true;
        if let Some(running) = &self.running {
            running.wrote.store(true, Ordering::Release);
        }
    }

    /// Decides whether the script continues. If its slice is over, it yields first.
    pub(crate) fn tick(&mut self, txn: &mut ScriptTxn<'_, '_>, memory_bytes: usize) -> Tick {
        if self.slices.is_out_of_time(|| txn.freed_bytes()) {
            return Tick::Abort(OUT_OF_TIME);
        }
        let now = boot_now();
        let began = *self.began.get_or_insert(now);
        if !self.slices.is_over(now) {
            return Tick::Continue;
        }
        let elapsed = now.since(began);
        self.register(elapsed);
        self.client.record_script_bytes(memory_bytes);
        self.shared.registry.enforce_memory_limit(self.shared.limits.memory_bytes_max());
        if let Some(end) = self.stop_reason(txn, now, elapsed) {
            return end;
        }
        txn.suspend();
        match self.slices.suspend() {
            ResumeAction::Abort if !self.wrote && !txn.has_written() => Tick::Abort(ROLE_LOST),
            // The process is stopping. Either the script ends in time and is stored whole, or none of it is.
            ResumeAction::Abort | ResumeAction::Continue => Tick::Continue,
        }
    }

    /// Registers the script, so that it can be killed. Once it has run long enough, requests that wait for it get the
    /// error BUSY.
    fn register(&mut self, elapsed: Duration) {
        let scripts = &self.shared.scripts;
        if self.running.is_none() {
            let running = Arc::new(RunningScript {
                wrote: AtomicBool::new(self.wrote),
                kill: AtomicBool::new(false),
                began: self.began.unwrap_or_else(boot_now),
                function: self.function.map(|request| request.iter().map(|word| word.to_vec()).collect()),
            });
            scripts.running.lock().push(Arc::clone(&running));
            self.running = Some(running);
        }
        let threshold_ms = scripts.busy_reply_threshold_ms.load(Ordering::Relaxed);
        // A bucket's script has a time limit, and must not make other tenants' requests fail.
        if threshold_ms > 0
            && self.slices.budget.is_none()
            && elapsed >= Duration::from_millis(threshold_ms)
            && !self.is_busy
        {
            self.is_busy = true;
            tracing::warn!(?elapsed, "a script takes long");
            scripts.busy.fetch_add(1, Ordering::AcqRel);
            // This makes the requests that wait for the script's lanes retry, and get the error BUSY.
            self.shared.hub.wake();
        }
    }

    fn stop_reason(&mut self, txn: &ScriptTxn<'_, '_>, now: Mono, elapsed: Duration) -> Option<Tick> {
        let is_killed = self.running.as_ref().is_some_and(|running| running.kill.load(Ordering::Acquire));
        if is_killed && !self.wrote {
            return Some(Tick::Abort(KILLED));
        }
        if self.client.is_evicted() && !self.wrote {
            return Some(Tick::Abort(EVICTED));
        }
        if is_permitted(&self.shared.gate, self.access, now) {
            self.without_role = None;
            let blocks_replication =
                self.access == Access::ReplicaRead && elapsed > BLOCKING_TIMEOUT && txn.has_lane_waiters();
            return blocks_replication.then_some(Tick::Abort(BLOCKS_REPLICATION));
        }
        if self.can_be_abandoned && !self.wrote {
            return Some(Tick::Abandon);
        }
        let since = *self.without_role.get_or_insert(now);
        let has_written = self.wrote || txn.has_written();
        ends_without_role(has_written, now.since(since), self.shared.has_successor()).then_some(Tick::Abort(ROLE_LOST))
    }
}

/// Whether to stop a script after the member has lost its role for this long. A script's writes are kept entirely or
/// not at all. So a script that has written runs to completion, unless another member already serves the shard: that
/// member never gets the log record of a script that was still running.
fn ends_without_role(has_written: bool, without_role: Duration, has_successor: bool) -> bool {
    if has_written { has_successor } else { without_role > ROLE_LOST_TIMEOUT }
}

/// Whether the gate would let the script start now. Having too few replicas for writes does not stop a script.
fn is_permitted(gate: &Gate, access: Access, now: Mono) -> bool {
    matches!(gate.may_execute(access, now), Admission::Yes | Admission::Refused)
}

impl Drop for Supervisor<'_, '_> {
    fn drop(&mut self) {
        let Some(running) = self.running.take() else { return };
        self.client.record_script_bytes(0);
        let scripts = &self.shared.scripts;
        scripts.running.lock().retain(|other| !Arc::ptr_eq(other, &running));
        if self.is_busy {
            scripts.busy.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_that_has_written_is_stopped_only_if_all_its_writes_are_discarded() {
        let long = ROLE_LOST_TIMEOUT * 100;
        assert!(!ends_without_role(true, long, false), "its record would be kept half done");
        assert!(ends_without_role(true, Duration::ZERO, true));
        assert!(ends_without_role(false, long, false));
        assert!(!ends_without_role(false, Duration::ZERO, true), "its client may still get the reply");
    }
}
