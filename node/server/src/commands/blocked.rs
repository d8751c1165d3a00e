//! Blocking commands such as BLPOP, as their connection sees them: how a wait for data starts and ends.
//!
//! [`BlockedRequest`] owns the engine's waiter for the duration of the wait. A wait ends when data arrives, at its
//! timeout, by CLIENT UNBLOCK, or when this member stops being the primary. In the last three cases nothing was
//! executed, so the request can still be executed or redirected.

use std::sync::Arc;

use ringmaster_engine::{BlockingOutcome, CommandSpec, ExecOutcome, ReplyBuf, SlotState, Waiter, WaiterReply};
use ringmaster_replica::{Access, Admission, Mono, Ticket};
use ringmaster_ring::Slot;

use super::diversion::Diversion;
use super::gated::{self, GatedOutcome};
use super::moment::Moment;
use super::session::{RequestOutcome, Session};
use crate::net::requests::Requests;
use crate::state::Shared;
use crate::state::registry::Client;
use crate::state::thread::Thread;
use crate::state::unblock::UnblockMode;

pub(crate) const UNBLOCKED_BY_CLIENT: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

/// Approximate overhead for each argument of a blocked request, which may be a key with a queue of waiters.
const QUEUED_BYTES: usize = 160;

/// A request that is waiting for data. Dropping it removes its waiter from the engine.
#[derive(Debug)]
pub(crate) struct BlockedRequest {
    shared: Arc<Shared>,
    client: Arc<Client>,
    waiter: Arc<Waiter>,
    /// The gate's ticket, which records this member's role and epoch from before the wait began.
    pub(crate) ticket: Ticket,
    slot: Option<Slot>,
    /// Whether the waiter's arguments differ from those that the client sent: `$` has been replaced by the ID at which
    /// the stream ended when the wait began.
    is_resolved: bool,
    held_bytes: usize,
    /// `None` if the request has no timeout.
    pub(crate) deadline: Option<Mono>,
}

/// The status of a blocked request.
#[derive(Debug)]
pub(crate) enum WaitStatus {
    Waiting,
    Served(WaiterReply),
    /// The timeout expired, or CLIENT UNBLOCK … TIMEOUT was called. The request gets its non-blocking reply.
    TimedOut,
    /// CLIENT UNBLOCK … ERROR.
    Unblocked,
    /// Another member now serves the request's keys.
    Elsewhere,
    /// The request must be dispatched again. Either this member's data was replaced, or the user has lost permission
    /// for the request, which is then refused like a new one.
    Retry,
    /// The client's sidecar takes the request to another member.
    Withdrawn,
}

/// Executes a command that may block.
pub(crate) fn execute(
    thread: &Thread,
    session: &mut Session,
    spec: &'static CommandSpec,
    args: &[&[u8]],
    (access, slot): (Access, Option<Slot>),
    moment: Moment,
    reply: &mut ReplyBuf,
) -> RequestOutcome {
    let shared = &thread.shared;
    let client = Arc::clone(&session.client);
    // Subscribe to role changes before reading the role, so that no loss of the role is missed.
    client.listen_to_role();
    let ticket = shared.gate.ticket(access);
    let protocol = reply.protocol();
    let db = session.db;
    let mut waiter = None;
    let is_permitted = session.permission_check(shared, spec);
    let mut timeout = None;
    let mut is_resolved = false;
    let gated = gated::run_gated(thread, session, access, slot, moment, reply, |ctx, reply| {
        let attempt = shared.engine.execute_or_wait(spec, args, ctx, reply, |resolved_args| {
            is_resolved = !std::ptr::eq(resolved_args, args);
            let client_to_wake = Arc::clone(&client);
            waiter
                .insert(Waiter::with_permission(
                    spec,
                    resolved_args,
                    db,
                    protocol,
                    move || client_to_wake.poke(),
                    is_permitted,
                ))
                .clone()
        });
        match attempt {
            BlockingOutcome::Done(ExecOutcome::Replied { after, wrote }) => GatedOutcome::Replied { after, wrote },
            BlockingOutcome::Done(ExecOutcome::NotPermitted) => GatedOutcome::NotPermitted,
            BlockingOutcome::Waiting { timeout: given } => {
                timeout = given;
                GatedOutcome::Waiting
            }
        }
    });
    match (gated, waiter) {
        (RequestOutcome::Blocked(None), Some(waiter)) => {
            client.block.begin(timeout.is_some());
            let held_bytes = args.iter().map(|arg| 2 * arg.len() + QUEUED_BYTES).sum();
            let deadline = timeout.map(|timeout| moment.now.plus(timeout));
            RequestOutcome::Blocked(Some(Box::new(BlockedRequest {
                shared: Arc::clone(shared),
                client,
                waiter,
                ticket,
                slot,
                is_resolved,
                held_bytes,
                deadline,
            })))
        }
        (outcome, _) => outcome,
    }
}

impl BlockedRequest {
    /// Checks every condition that can end the wait. If the wait ends without data, the waiter is withdrawn. `is_moving`
    /// ends it in any case.
    pub(crate) fn poll(&self, now: Mono, is_moving: bool) -> WaitStatus {
        if let Some(served) = self.waiter.take() {
            return WaitStatus::Served(served);
        }
        let gate = &self.shared.gate;
        let status = match self.client.block.requested() {
            Some(UnblockMode::Timeout) => WaitStatus::TimedOut,
            Some(UnblockMode::Error) => WaitStatus::Unblocked,
            None if gate.may_execute(Access::Write, now) == Admission::Elsewhere || self.has_moved() => {
                WaitStatus::Elsewhere
            }
            None if gate.ticket(Access::Write).lineage != self.ticket.lineage => WaitStatus::Retry,
            None if self.waiter.is_refused() => WaitStatus::Retry,
            None if self.deadline.is_some_and(|deadline| now >= deadline) => WaitStatus::TimedOut,
            None if is_moving => WaitStatus::Withdrawn,
            None => return WaitStatus::Waiting,
        };
        // Data may have arrived just before the waiter is withdrawn.
        match self.shared.engine.lanes.cancel_wait(&self.waiter) {
            Some(served) => WaitStatus::Served(served),
            None => status,
        }
    }

    /// Whether the request's slot has migrated to another shard.
    fn has_moved(&self) -> bool {
        self.slot.is_some_and(|slot| self.shared.engine.slots().of(slot) == SlotState::Elsewhere)
    }

    /// The request with `$` replaced by stream IDs, if it had any `$`. Executing the original again would miss entries
    /// that were added during the wait.
    pub(crate) fn resolved_request(&self) -> Option<Requests> {
        let mut request = Requests::default();
        request.add(&self.waiter.args());
        self.is_resolved.then_some(request)
    }

    /// Memory used in addition to the client's buffers: two copies of the arguments, and the wait queues.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Handles a request whose keys another member now serves. Nothing was executed, so a cluster client can be
    /// redirected. A request that this member would forward has to be dispatched again.
    pub(crate) fn redirect(&self, thread: &Thread, session: &Session, reply: &mut ReplyBuf) -> RequestOutcome {
        self.slot
            .map_or(RequestOutcome::Parked, |slot| Diversion::to_primary(thread, session, slot).apply(thread, reply))
    }
}

impl Drop for BlockedRequest {
    fn drop(&mut self) {
        self.client.block.end();
        // Any result can be discarded: the connection has either taken it already or closed.
        drop(self.shared.engine.lanes.cancel_wait(&self.waiter));
    }
}
