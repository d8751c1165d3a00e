//! What a RESP connection does for a client with a sidecar: it starts from a ticket, sends checkpoints, and moves.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Waker};

use ringmaster_ring::{Feature, Slot};
use ringmaster_sidecar::frames::Greeting;

use super::{Connection, Front, limits};
use crate::commands::blocked::BlockedRequest;
use crate::commands::doubt;
use crate::frontend::sidecar::{self, Port, Start};
use crate::net::requests::{Requests, split_requests};
use crate::proxy::pinned::time_left::end_of_wait;
use crate::proxy::sidecar::{Handover, Sidecar, take_unexecuted};
use crate::proxy::ticket::Snapshot;
use crate::proxy::upstream::{WITHDRAW, WITHDRAWN, mark_with};
use crate::state::refusals::Refusal;
use crate::state::sidecar_nodes::home_of;

impl Connection {
    pub(super) fn continue_as_link(self: Box<Self>, greeting: Greeting) {
        let Self { thread, stream, registration, .. } = *self;
        tokio::task::spawn_local(sidecar::serve(thread, stream, registration, greeting, Port::Resp));
    }

    /// Serves the session of a sidecar's link.
    pub(in crate::frontend) async fn serve_sidecar(start: Start) -> Result<(), Refusal> {
        let Start { thread, stream, registration, sidecar, nodes, ticket, input, doubtful_bytes } = start;
        // A cluster client would bypass its sidecar. So it is shown nodes there, and served as at the proxy port.
        let is_cluster_client = thread.config.cluster_mode
            && !registration.client.at_proxy_port.swap(true, Ordering::Relaxed)
            && !ticket.as_ref().is_some_and(|ticket| ticket.snapshot.is_from_proxy_port);
        let mut connection =
            Box::new(Self { sidecar: Some(Rc::clone(&sidecar)), ..Self::new(thread, stream, registration) });
        let Self { thread, session, replies, .. } = &mut *connection;
        session.sidecar_nodes = is_cluster_client.then(|| Box::new(nodes));
        if let Some(slots) = nodes.slots().filter(|_| is_cluster_client) {
            session.client.node_slots.get_or_init(|| slots);
        }
        if let Some(ticket) = ticket {
            session.log_in_by_ticket(&thread.shared.acl, &ticket)?;
            let (protocol, barrier) = session.restore(thread, &ticket.snapshot).await?;
            replies.buf().set_protocol(protocol);
            barrier.into_iter().for_each(|barrier| replies.hold_for_barrier(0, barrier));
        }
        let doubtful = input.get(..doubtful_bytes).unwrap_or_default();
        doubt::last_write(session, doubtful)?.map(|offset| sidecar.doubt_through(offset)).transpose()?;
        if let Some((naming, (_, args))) = sidecar.naming.as_ref().zip(split_requests(doubtful).next()) {
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            connection.waits_until = end_of_wait(&args, naming.waits_since).map(|until| (0, Some(until)));
        }
        connection.input.read_buffer().extend(input);
        connection.run().await;
        Ok(())
    }

    /// Gives the current request, of `len` bytes, its name. Only a sidecar or another member can name one.
    pub(super) fn name_request(&mut self, len: usize) {
        let is_queueing = self.session.is_queueing();
        let request = &mut self.session.request;
        if let Some(sidecar) = &self.sidecar {
            request.name = sidecar.name_request(&self.input, len);
        } else if let Some(name) = request.next_name.take() {
            (request.name, self.named_offset) = (Some(name), self.input.offset());
        } else if self.named_offset != self.input.offset() && !is_queueing {
            request.name = None;
        }
    }

    /// Whether replies must wait for those that are held, because no `Ack` could follow them: a ticket is due, and only
    /// the state after all executed requests is known. Without this, a crash would close a connection that has the
    /// replies to `MULTI` and its commands, but not yet the one to `EXEC`.
    #[inline]
    pub(super) fn withholds_replies(&self) -> bool {
        self.awaits_ticket() && self.replies.held_count() > 0
    }

    fn awaits_ticket(&self) -> bool {
        let is_changed = |sidecar: &Sidecar| self.session.is_changed || sidecar.is_changed();
        self.sidecar.as_ref().is_some_and(|sidecar| is_changed(sidecar) && sidecar.names_requests())
    }

    /// Sends the replies that were withheld. Returns false if they must still wait. No request may start then, or the
    /// replies of a busy connection would wait for ever.
    pub(super) fn send_withheld(&mut self) -> bool {
        if self.replies.writable_bytes() == 0 || !self.awaits_ticket() {
            return true;
        }
        let may_send = self.replies.held_count() == 0;
        if may_send {
            // The connection polls again before it waits, and then finds any error.
            drop(self.poll_write(&mut Context::from_waker(Waker::noop())));
            self.checkpoint();
        }
        may_send
    }

    /// Leaves the requests without a reply to the sidecar, which offers them again. Returns false if there is none.
    pub(super) fn abandon(&mut self) -> bool {
        let Some(sidecar) = &self.sidecar else { return false };
        sidecar.abandon();
        sidecar.mark_changed_if(self.session.is_changed);
        if self.withholds_replies() {
            self.replies.discard_writable();
        } else {
            self.abandoned_at = self.first_held_sent_offset();
        }
        self.replies.discard_held();
        (self.front, self.ending) = (Front::Free, true);
        true
    }

    pub(super) fn first_held_sent_offset(&self) -> Option<u64> {
        self.input.sent_offset(self.replies.first_held_offset()?)
    }

    pub(super) fn acknowledge_before_abandoned(&self) {
        if let Some((sidecar, offset)) =
            self.sidecar.as_ref().zip(self.abandoned_at).filter(|_| self.replies.is_drained())
        {
            sidecar.checkpoint(offset, 0, None::<fn() -> Option<Snapshot>>);
        }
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
        let offset = self.input.sent_offset(self.input.offset());
        self.sidecar.as_ref().is_some_and(|sidecar| {
            sidecar.must_stop(offset, Some(self.session.ties()), executed)
                || sidecar.can_follow_suggestion(offset)
                    && matches!(self.front, Front::Free)
                    && self.session.can_move_unnoticed(&self.thread.shared.acl)
        })
    }

    /// Counts a request of a proxied client. If one primary executes many of them, suggests that the session move there.
    pub(super) fn seek_primary(&self, len: usize, is_forwarded: bool) {
        let Self { sidecar: Some(sidecar), session, thread, .. } = self else { return };
        let home = || session.client.node_slots.get().copied().map(home_of);
        // The sidecar sends a node's later connections to the same member, so that move pays at once.
        let is_astray = || !sidecar.has_suggested() && home().is_some_and(|home| !thread.rings.is_mine(home));
        // A member of the previous release would show such a client a cluster at its client port.
        let is_from_proxy_port = || thread.config.cluster_mode && session.is_from_proxy_port();
        if (sidecar.count_request(len, is_forwarded) || is_forwarded && is_astray())
            && let Some(topology) = thread.rings.newest()
            && (topology.ring.has(Feature::SidecarNodes) || !is_from_proxy_port())
            && let Some(slot) = session.db.slot().or_else(home).or((!topology.is_sharded()).then_some(Slot::FIRST))
            && session.can_move_unnoticed(&thread.shared.acl)
        {
            sidecar.suggest_primary(&topology, slot);
        }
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
