//! Drives an adapter's batch to its end: collects replies, starts and retries queued requests, and times out.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use ringmaster_replica::{Answer, Mono, TicketKind};
use ringmaster_ring::{Holder, Slot};

use super::{Adapter, BATCH_BYTES, Disconnect, Executor, NOT_EXECUTED, State, Step, UNKNOWN};
use crate::commands::moment::Moment;
use crate::proxy::pool::Pool;
use crate::proxy::proxied::Progress;
use crate::proxy::upstream::RETRY;
use crate::state::wake::WaitCondition;

const UNFINISHED: &str = "TRYAGAIN the request has waited too long, and may have been executed in part";
/// The maximum number of requests in flight once a batch has hit its bucket's rate limit.
const THROTTLED_STEPS: usize = 8;
/// Large values take time to transfer, so each request byte adds this many nanoseconds to the batch's timeout.
const TIMEOUT_NS_PER_BYTE: u64 = 50;
/// How long a batch may wait if it has to outlast a failover.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);

impl Adapter {
    /// Waits until each request of the batch has a reply.
    pub(crate) async fn complete(&mut self) -> Result<(), Disconnect> {
        let client = Arc::clone(&self.session.client);
        let mut pending_before = usize::MAX;
        let mut deadline = Mono::ZERO;
        let mut is_listed = false;
        let outcome = loop {
            // Clear the wakeup flag before checking its cause, so that no wakeup is lost.
            client.take_poke();
            // Read the clock again: a lease may have expired during execution.
            let moment = Moment::read();
            let waits = self.advance(moment);
            if client.should_close() {
                break Err(Disconnect);
            }
            if waits.pending == 0 {
                break Ok(());
            }
            if waits.pending < std::mem::replace(&mut pending_before, waits.pending) {
                let for_size = Duration::from_nanos(TIMEOUT_NS_PER_BYTE.saturating_mul(self.request_bytes as u64));
                let at_least =
                    if self.outlasts_failover && !self.has_rate_limit { FAILOVER_TIMEOUT } else { Duration::ZERO };
                deadline = moment.now.plus(self.timeout.max(at_least).saturating_add(for_size));
            } else if moment.now >= deadline {
                self.fail_unanswered();
                break Ok(());
            }
            client.blocked.store(true, Ordering::Relaxed);
            let was_listed = is_listed && self.waiter.is_waiting();
            is_listed = waits.gate.is_some();
            if let Some(until) = waits.gate {
                let writes = matches!(until, WaitCondition::Answered(ticket, _) if ticket.kind == TicketKind::Write);
                let since = self.began.filter(|_| writes).map(|(began, _)| began.now);
                self.thread.waiters.wait(&self.waiter, until, since);
                if !was_listed {
                    // The gate may have changed just before the waiter was registered.
                    continue;
                }
            }
            self.record_memory(self.others_bytes, 0);
            let left = deadline.since(moment.now);
            // Poll while requests are queued: a new ring or the end of a pause lets them start without changing the
            // gate.
            let mut alarm = pin!(tokio::time::sleep(if waits.has_queued { left.min(RETRY) } else { left }));
            poll_fn(|cx| {
                client.register(cx.waker());
                let is_woken = client.should_close() || client.is_poked() || is_listed && !self.waiter.is_waiting();
                if is_woken { Poll::Ready(()) } else { alarm.as_mut().poll(cx) }
            })
            .await;
        };
        self.rejects_when_throttled = false;
        self.session.clear_fetches();
        self.waiter.stop();
        client.blocked.store(false, Ordering::Relaxed);
        outcome
    }

    /// Makes as much progress as is possible without waiting.
    fn advance(&mut self, moment: Moment) -> BatchWait {
        let mut steps = std::mem::take(&mut self.steps);
        self.take_replies(&mut steps, moment.now);
        self.awaits_commit = self.awaits_commit && steps.iter().any(|step| step.state.awaits_commit());
        let mut waits = BatchWait::default();
        if steps.iter().any(|step| matches!(step.state, State::Queued)) && self.begin_queued(&mut steps, moment) {
            self.take_replies(&mut steps, moment.refreshed().now);
        }
        for step in &steps {
            match step.state {
                State::Replied(_) => continue,
                State::Queued => (waits.has_queued, waits.gate) = (true, Some(WaitCondition::Changed)),
                State::Gated { ticket, after, .. } => {
                    waits.gate = waits.gate.or(Some(WaitCondition::Answered(ticket, after)))
                }
                State::Proxied { .. } => {}
            }
            waits.pending += 1;
        }
        self.steps = steps;
        waits
    }

    /// Collects the replies that may be sent, and queues the requests that must be retried.
    fn take_replies(&mut self, mut steps: &mut [Step], now: Mono) {
        let thread = Rc::clone(&self.thread);
        let snapshot = thread.shared.gate.snapshot(now);
        while let Some((step, rest)) = std::mem::take(&mut steps).split_first_mut() {
            let slot = step.executor.slot();
            // A retried request must not observe the effects of a later one.
            let is_overtaken = || {
                rest.iter().any(|later| {
                    later.executor.slot() == slot && !later.is_read && !matches!(later.state, State::Queued)
                })
            };
            let next = match &mut step.state {
                State::Queued | State::Replied(_) => None,
                State::Gated { ticket, after, reply } => match snapshot.answer(ticket, *after) {
                    Answer::Send => {
                        if let Some((began, _)) = self.began.filter(|_| ticket.kind == TicketKind::Write) {
                            thread.counters.longest_writes.record(began.now, now);
                        }
                        Some(State::Replied(reply.clone()))
                    }
                    Answer::Wait => {
                        snapshot.record_lease(ticket);
                        None
                    }
                    Answer::Close => Some(self.lose(step.name.is_some(), true)),
                    Answer::Rerun if is_overtaken() => Some(self.fail(NOT_EXECUTED)),
                    Answer::Rerun => {
                        thread.counters.rerun().add(1);
                        Some(State::Queued)
                    }
                },
                State::Proxied { proxied, .. } => match proxied.progress() {
                    Progress::Answered => {
                        let mark = self.replies.len();
                        self.replies.raw(&proxied.reply());
                        match self.take_reply(mark, now) {
                            State::Queued if is_overtaken() => Some(self.fail(NOT_EXECUTED)),
                            next => Some(next),
                        }
                    }
                    // Retry only once: this read's oversized reply may be the reason why the connection was closed.
                    Progress::Lost if step.is_read && step.name.is_none() && !step.was_lost && !is_overtaken() => {
                        step.was_lost = true;
                        Some(State::Queued)
                    }
                    Progress::Lost => Some(self.lose(step.name.is_some(), !proxied.is_given_up())),
                    Progress::InFlight => proxied.take_unsent().next().map(|(_, part)| {
                        self.is_stalled |= part.is_private.get();
                        State::Queued
                    }),
                },
            };
            match (next, step.executor) {
                (Some(State::Queued), Executor::Optional(_)) => step.state = self.fail(NOT_EXECUTED),
                (Some(next), _) => step.state = next,
                (None, _) => {}
            }
            steps = rest;
        }
    }

    /// Starts the queued requests that cannot overtake an earlier request for their slot. Returns whether any started.
    fn begin_queued(&mut self, steps: &mut [Step], moment: Moment) -> bool {
        let topology = self.thread.rings.newest();
        let arg_bytes = std::mem::take(&mut self.arg_bytes);
        let arg_ends = std::mem::take(&mut self.arg_ends);
        // For each slot, the member to which its earlier requests were sent. `None` if later requests must wait.
        let mut earlier: BTreeMap<Option<Slot>, Option<Holder>> = BTreeMap::new();
        let mut has_begun = false;
        let mut in_flight = steps.iter().filter(|step| matches!(step.state, State::Proxied { .. })).count();
        for step in steps {
            if self.resumes_at.is_some_and(|at| moment.now < at || in_flight >= THROTTLED_STEPS)
                || self.exceeds_limits()
            {
                break;
            }
            let slot = step.executor.slot();
            let primary = || topology.as_ref()?.primary_of(slot?);
            if matches!(step.state, State::Queued)
                && earlier.get(&slot).is_none_or(|to| to.is_some() && *to == primary())
            {
                let start =
                    |number: usize| number.checked_sub(1).and_then(|last| arg_ends.get(last).copied()).unwrap_or(0);
                let arg = |number: usize| arg_bytes.get(start(number)..start(number + 1)).unwrap_or_default();
                let args: Vec<&[u8]> = step.args.clone().map(arg).collect();
                self.session.request.name = step.name.as_deref().copied();
                step.state = self.begin(step.executor, (&args, None), topology.as_deref(), moment);
                self.session.request.name = None;
                has_begun |= !matches!(step.state, State::Queued);
                in_flight += usize::from(matches!(step.state, State::Proxied { .. }));
            }
            match step.state {
                State::Queued => drop(earlier.insert(slot, None)),
                State::Proxied { .. } if self.has_rate_limit || self.is_stalled => drop(earlier.insert(slot, None)),
                State::Proxied { to, .. } => drop(earlier.entry(slot).or_insert(Some(to))),
                State::Gated { .. } | State::Replied(_) => {}
            }
        }
        (self.arg_bytes, self.arg_ends) = (arg_bytes, arg_ends);
        has_begun
    }

    /// Enforces the client's memory limits, and returns whether the connection must be closed. Delayed requests may
    /// have replies of any size, which count against the same limits as a RESP client's.
    fn exceeds_limits(&mut self) -> bool {
        if self.replies.len() > BATCH_BYTES {
            self.record_memory(self.others_bytes, 0);
            if self.replies.len() > self.thread.limits().replies.hard_bytes() {
                self.session.client.request_close();
            }
        }
        self.session.client.should_close()
    }

    /// Sets an error reply for each request that has none.
    fn fail_unanswered(&mut self) {
        self.session.pending.abandon_tag_flush();
        Pool::of_thread().withdraw(&self.caller);
        let mut steps = std::mem::take(&mut self.steps);
        for step in &mut steps {
            match step.state {
                State::Replied(_) => {}
                State::Queued if matches!(step.executor, Executor::Local) => step.state = self.fail(UNFINISHED),
                State::Queued => step.state = self.fail(NOT_EXECUTED),
                State::Gated { .. } | State::Proxied { .. } => step.state = self.fail(UNKNOWN),
            }
        }
        self.steps = steps;
    }
}

/// What the requests of a batch wait for.
#[derive(Default)]
struct BatchWait {
    /// The number of requests without a reply.
    pending: usize,
    has_queued: bool,
    gate: Option<WaitCondition>,
}
