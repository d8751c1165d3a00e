//! A request that waits for data, from the side of its connection: when it began, how it ends.
//!
//! Owns the waiter in the engine for as long as the wait lasts ([`Blocked`]). A wait ends by being served, at its time, by CLIENT UNBLOCK,
//! or at the loss of the role; in the last three cases nothing was executed, so the request can still be executed or redirected.

use std::sync::Arc;

use ringmaster_engine::{Attempt, CommandSpec, Executed, ReplyBuf, Served, SlotState, Waiter};
use ringmaster_replica::{Access, Admission, Mono, Ticket};
use ringmaster_ring::Slot;

use super::dispatch::{self, Gated, Moment};
use super::session::{RequestOutcome, Session};
use crate::net::requests::Requests;
use crate::state::Shared;
use crate::state::registry::Client;
use crate::state::thread::Thread;
use crate::state::unblock::Wish;

pub(crate) const UNBLOCKED_BY_CLIENT: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

/// What each argument of a request that waits takes besides its bytes, about: it may be a key with a queue.
const QUEUED_BYTES: usize = 160;

/// A wait, withdrawn when it is dropped.
#[derive(Debug)]
pub(crate) struct Blocked {
    shared: Arc<Shared>,
    client: Arc<Client>,
    waiter: Arc<Waiter>,
    /// Taken before it began to wait.
    pub(crate) ticket: Ticket,
    slot: Option<Slot>,
    /// Whether the waiter asks for something else than the request, as it was sent, would by now: `$` is the end of a stream as it was.
    is_resolved: bool,
    held_bytes: usize,
    /// None if it waits for ever.
    pub(crate) deadline: Option<Mono>,
}

/// How a wait stands.
#[derive(Debug)]
pub(crate) enum Standing {
    Waits,
    Served(Served),
    /// Its time is over, or CLIENT UNBLOCK said so: what the request replies without waiting is its reply.
    TimeOver,
    /// CLIENT UNBLOCK … ERROR.
    Unblocked,
    /// Another member serves its keys.
    Elsewhere,
    /// The data was exchanged for other data: whatever it waited for is to be looked for again.
    /// Or the user has lost the right to the request, which is then refused as a new one would be.
    Again,
}

/// Executes a command that may wait.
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
    // Before the role is asked for: from here on its loss is heard of.
    client.listen_to_role();
    let ticket = shared.gate.ticket(access);
    let (protocol, db) = (reply.protocol(), session.db);
    let (mut waiter, is_permitted) = (None, session.stays_permitted(shared, spec));
    let (mut timeout, mut is_resolved) = (None, false);
    let gated = dispatch::gated(thread, session, access, slot, moment, reply, |ctx, reply| {
        let attempt = shared.engine.execute_or_wait(spec, args, ctx, reply, |asked| {
            is_resolved = !std::ptr::eq(asked, args);
            let woken = Arc::clone(&client);
            waiter
                .insert(Waiter::with_permission(spec, asked, db, protocol, move || woken.poke(), is_permitted))
                .clone()
        });
        match attempt {
            Attempt::Done(Executed::Replied { after, wrote }) => Gated::Replied { after, wrote },
            Attempt::Done(Executed::NotPermitted) => Gated::NotPermitted,
            Attempt::Waiting { timeout: given } => {
                timeout = given;
                Gated::Waiting
            }
        }
    });
    match (gated, waiter) {
        (RequestOutcome::Blocked(None), Some(waiter)) => {
            client.block.begin();
            let held_bytes = args.iter().map(|arg| 2 * arg.len() + QUEUED_BYTES).sum();
            let deadline = timeout.map(|timeout| moment.now.plus(timeout));
            RequestOutcome::Blocked(Some(Box::new(Blocked {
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

impl Blocked {
    /// Looks at everything that can end a wait. Whatever ends it but being served, it is withdrawn then.
    pub(crate) fn look(&self, now: Mono) -> Standing {
        if let Some(served) = self.waiter.take() {
            return Standing::Served(served);
        }
        let gate = &self.shared.gate;
        let standing = match self.client.block.wish() {
            Some(Wish::Timeout) => Standing::TimeOver,
            Some(Wish::Error) => Standing::Unblocked,
            None if gate.may_execute(Access::Write, now) == Admission::Elsewhere || self.has_moved() => {
                Standing::Elsewhere
            }
            None if gate.ticket(Access::Write).lineage != self.ticket.lineage => Standing::Again,
            None if self.waiter.is_refused() => Standing::Again,
            None if self.deadline.is_some_and(|deadline| now >= deadline) => Standing::TimeOver,
            None => return Standing::Waits,
        };
        // It may have been served up to now.
        match self.shared.engine.withdraw(&self.waiter) {
            Some(served) => Standing::Served(served),
            None => standing,
        }
    }

    /// Whether the keys have gone to another shard.
    fn has_moved(&self) -> bool {
        self.slot.is_some_and(|slot| self.shared.engine.slots().of(slot) == SlotState::Elsewhere)
    }

    /// The request to be executed in place of the one that was sent, if that would miss what came meanwhile.
    pub(crate) fn resolved(&self) -> Option<Requests> {
        let mut request = Requests::default();
        request.add(&self.waiter.args());
        self.is_resolved.then_some(request)
    }

    /// What is held for it beside the client's buffers: its arguments twice, and queues.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// The reply where another member serves the keys: cluster clients are sent there, since nothing was executed. Requests that this member forwards
    /// are to be looked at again.
    pub(crate) fn redirect(&self, thread: &Thread, session: &Session, reply: &mut ReplyBuf) -> RequestOutcome {
        self.slot.map_or(RequestOutcome::Parked, |slot| dispatch::send_to_primary(thread, session, slot, reply))
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        self.client.block.end();
        // Whoever drops it has taken what it was served with, or is gone.
        drop(self.shared.engine.withdraw(&self.waiter));
    }
}
