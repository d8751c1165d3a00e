//! What a RESP connection does for a client with a sidecar: it starts from a ticket, sends checkpoints, and moves.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use ringmaster_sidecar::frames::Greeting;

use super::{Connection, Front, limits};
use crate::commands::blocked::BlockedRequest;
use crate::frontend::sidecar::{self, Port, Start};
use crate::net::requests::Requests;
use crate::proxy::sidecar::{Handover, take_unexecuted};
use crate::proxy::ticket::TicketError;
use crate::proxy::upstream::{WITHDRAW, WITHDRAWN, mark_with};

impl Connection {
    pub(super) fn continue_as_link(self: Box<Self>, greeting: Greeting) {
        let Self { thread, stream, registration, .. } = *self;
        tokio::task::spawn_local(sidecar::serve(thread, stream, registration, greeting, Port::Resp));
    }

    /// Serves the session of a sidecar's link.
    pub(in crate::frontend) async fn serve_sidecar(start: Start) -> Result<(), TicketError> {
        let Start { thread, stream, registration, sidecar, address, ticket, input, doubtful_bytes } = start;
        // A cluster client would bypass its sidecar. So it is shown one node, and served as at the proxy port.
        let is_cluster_client =
            thread.config.cluster_mode && !registration.client.at_proxy_port.swap(true, Ordering::Relaxed);
        let mut connection = Box::new(Self { sidecar: Some(sidecar), ..Self::new(thread, stream, registration) });
        let Self { thread, session, replies, .. } = &mut *connection;
        session.one_node = is_cluster_client.then(|| Box::new(address));
        if let Some(ticket) = ticket {
            session.log_in_by_ticket(&thread.shared.acl, &ticket)?;
            let (protocol, barrier) = session.restore(thread, &ticket.snapshot).await?;
            replies.buf().set_protocol(protocol);
            barrier.into_iter().for_each(|barrier| replies.hold_for_barrier(0, barrier));
        }
        if !session.only_reads(input.get(..doubtful_bytes).unwrap_or_default()) {
            return Err(TicketError::WriteInDoubt);
        }
        connection.input.read_buffer().extend(input);
        connection.run().await;
        Ok(())
    }

    /// Call this after writing replies.
    pub(super) fn checkpoint(&mut self) {
        let Self { sidecar: Some(sidecar), session, input, replies, .. } = self else { return };
        sidecar.mark_changed_if(std::mem::take(&mut session.is_changed));
        let first_held = replies.first_held_offset();
        if first_held.is_none() && !self.follows_primary {
            sidecar.release_former();
        }
        // A flush has left the input, but its reply is not held yet.
        let is_between = replies.writable_bytes() == 0 && !self.ending && !matches!(self.front, Front::Flushing { .. });
        if let Some(offset) = input.sent_offset(first_held.unwrap_or(input.offset())).filter(|_| is_between) {
            let protocol = replies.buf().protocol();
            sidecar.checkpoint(
                offset,
                session.queued_bytes(),
                first_held.is_none().then_some(|| session.snapshot(protocol)),
            );
        }
    }

    /// Whether to start no further request, because the session is about to move.
    pub(super) fn must_stop(&self) -> bool {
        let is_next = matches!(self.front, Front::Free) && matches!(self.input.request(), Ok(Some(_)));
        let executed = is_next.then(|| self.input.consumed());
        self.sidecar.as_ref().is_some_and(|sidecar| sidecar.must_stop(Some(self.session.ties()), executed))
    }

    pub(super) fn is_moving(&self) -> bool {
        self.sidecar.as_ref().is_some_and(|sidecar| sidecar.is_ready() && !sidecar.has_handed_over())
    }

    #[inline]
    pub(super) fn can_hand_over(&self) -> bool {
        self.is_moving()
            && matches!(self.front, Front::Free)
            && !self.ending
            && self.replies.bytes() == 0
            && self.replies.held_count() == 0
            && self.must_stop()
    }

    pub(super) async fn hand_over(&mut self) -> Handover {
        let Some(sidecar) = self.sidecar.as_ref().map(Rc::clone) else { return Handover::Stays };
        let Self { thread, session, input, replies, waits_until, .. } = self;
        let Some(ticket) = sidecar.ticket_for_move(session.snapshot(replies.buf().protocol())) else {
            return Handover::Stays;
        };
        session.leave();
        replies.buf().mark_pushes();
        sidecar.hand_over(&ticket, &take_unexecuted(input, *waits_until, &limits(thread, &session.identity))).await
    }

    /// Whether another member forwards these requests for a client with a sidecar.
    pub(super) fn is_for_sidecar(&self) -> bool {
        self.session.peer.marks_replies && self.client().has_sidecar()
    }

    /// Whether the blocked request, of `len` bytes, must stop waiting here.
    pub(super) fn must_withdraw(&self, len: usize) -> bool {
        let next = || self.input.kept_from(self.input.offset() + len as u64).unwrap_or_default();
        self.must_stop() || self.is_for_sidecar() && next().starts_with(WITHDRAW)
    }

    /// Gives a blocked request back to the member that has forwarded it. The next request may be executed.
    pub(super) fn give_back(&mut self, len: usize, wait: &BlockedRequest) -> bool {
        let mark = self.replies.mark();
        let resolved = wait.resolved_request();
        self.replies.buf().raw(&mark_with(WITHDRAWN, resolved.as_ref().map_or(&[], Requests::wire)));
        self.replies.hold_for_order(mark);
        self.waits_until = None;
        self.input.consume(len);
        true
    }
}
