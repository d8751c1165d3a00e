//! Polls a connection's event sources: its socket, its timer, and wakeups from other tasks.

use std::task::{Context, Poll};

use super::{Connection, Front};
use crate::state::long_requests::LONG_REQUEST_BYTES;
use crate::state::registry::READ_AHEAD_BYTES_MAX;

pub(super) enum Event {
    /// There is something to do.
    Ready,
    /// The peer has disconnected, or must be disconnected.
    Closed,
}

impl Connection {
    pub(super) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        self.client().register(cx.waker());
        if self.client().should_close() {
            return Poll::Ready(Event::Closed);
        }
        let has_room = match if self.withholds_replies() { Ok(false) } else { self.poll_write(cx) } {
            Ok(wrote) => wrote,
            Err(_) if self.session.peer.is_forwarded => return Poll::Ready(Event::Closed),
            // A client may close its connection without reading the replies. Its requests are still executed.
            Err(_) => {
                self.replies.discard_writable();
                true
            }
        };
        if self.sidecar.is_some() {
            self.checkpoint();
        }
        if has_room && self.waits_for_room() {
            return Poll::Ready(Event::Ready);
        }
        let is_cut_short = std::mem::take(&mut self.is_cut_short);
        if is_cut_short || self.client().is_poked() || self.waits && !self.waiter.is_waiting() {
            return Poll::Ready(Event::Ready);
        }
        // Once the read-ahead limit stops reads, only the socket's state shows that the peer has disconnected.
        if self.front.is_waiting() && !self.waits_briefly() && !self.may_read() && self.stream.has_peer_closed(cx) {
            return Poll::Ready(Event::Closed);
        }
        // Allocate a buffer only once the socket is readable, so that thousands of idle connections need none.
        let may_read = self.has_turn()
            && self.may_read()
            && (!self.input.has_no_buffer() || self.stream.poll_read_ready(cx).is_ready());
        if may_read {
            self.input.presize();
            match self.stream.poll_read_buf(cx, self.input.read_buffer()) {
                Poll::Ready(Ok(0) | Err(_)) if self.has_pending_replies() => {
                    self.is_input_closed = true;
                    return Poll::Ready(Event::Ready);
                }
                Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(Event::Closed),
                Poll::Ready(Ok(count)) => {
                    self.input.record_read(count);
                    self.thread.record_read(self.client(), count);
                    return Poll::Ready(Event::Ready);
                }
                Poll::Pending => self.input.trim_presized(),
            }
        }
        if let Some(alarm) = &mut self.alarm
            && alarm.as_mut().poll(cx).is_ready()
        {
            self.alarm = None;
            return Poll::Ready(Event::Ready);
        }
        self.turns = 0;
        Poll::Pending
    }

    /// False while a long request waits for those of other connections.
    fn has_turn(&mut self) -> bool {
        let Some((offset, bytes @ LONG_REQUEST_BYTES..)) = self.input.arriving() else {
            if let Some(turn) = &self.long_request {
                turn.record_arrival();
                let held_bytes = self.input.bytes().max(self.session.proxy.held_bytes());
                self.long_request.take_if(|_| held_bytes < LONG_REQUEST_BYTES);
            }
            return true;
        };
        let needed_bytes = match self.long_request.as_deref().filter(|turn| turn.offset == offset) {
            Some(turn) if bytes.saturating_sub(turn.bytes) < LONG_REQUEST_BYTES => return turn.has_begun(),
            // A request with many arguments does not tell its length in advance.
            Some(_) => usize::MAX,
            None => bytes,
        };
        let queues = &self.thread.shared.long_requests;
        let turn =
            queues.join(&self.registration.client, (offset, needed_bytes), self.thread.limits().memory_bytes_max);
        self.long_request = turn.map(Box::new);
        self.long_request.is_none()
    }

    /// Whether the connection has more to do once replies have been written.
    fn waits_for_room(&self) -> bool {
        let is_halted = matches!(self.front, Front::Full | Front::Elsewhere(_));
        // A retired member closes a proxied client's connection only while no reply is pending.
        let may_close =
            self.session.peer.needs_proxy() && self.thread.rings.newest().is_some_and(|ring| ring.is_retired());
        self.ending || self.follows_primary || self.is_input_closed || is_halted || may_close || self.is_moving()
    }

    /// Whether replies to executed requests must still be sent after the end of the input: the peer may have closed
    /// only its sending side. A peer whose next request has to wait counts as disconnected, because such connections
    /// could pile up.
    fn has_pending_replies(&self) -> bool {
        let continues = match self.front {
            Front::Free | Front::Full | Front::Elsewhere(_) => true,
            // A request for other members may only be waiting for the client's earlier requests.
            Front::Parked => {
                let awaits_earlier =
                    self.session.proxy.is_busy() || self.replies.awaits_gate() && !self.thread.config.cluster_mode;
                self.session.peer.needs_proxy() || awaits_earlier
            }
            _ => false,
        };
        let is_blocked = self.session.proxy.caller().is_some_and(|caller| caller.awaits_disks());
        continues && !is_blocked && !self.replies.is_drained() || self.waits_briefly()
    }

    /// Whether more input may be read. While execution is stalled, only a little is read, enough to notice a
    /// disconnect. More is read if the peer is not reading replies, since it may have to finish sending its pipeline
    /// first.
    fn may_read(&self) -> bool {
        let is_stuck = matches!(self.front, Front::Full) && self.replies.writable_bytes() > 0;
        let executes = matches!(self.front, Front::Free) || is_stuck && self.reads_ahead;
        !self.ending && !self.is_input_closed && (executes || self.input.unparsed() < READ_AHEAD_BYTES_MAX)
    }

    /// Writes released replies until the socket is full. Returns whether anything was written.
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>) -> std::io::Result<bool> {
        let mut wrote = false;
        while self.replies.writable_bytes() > 0 {
            let written = self.replies.poll_write(cx, &mut self.stream);
            let Poll::Ready(count) = self.thread.record_write(self.client(), written)? else { break };
            self.surplus_bytes = self.surplus_bytes.saturating_sub(count);
            wrote = true;
        }
        if wrote && self.replies.bytes() == 0 {
            self.surplus_bytes = 0;
        }
        Ok(wrote)
    }
}

/// Yields to the other connections that are ready, so that the replies of all of them are written back to back. A peer
/// on the same machine that reads several connections is then woken only for the first reply. A wakeup costs as much as
/// the request did.
pub(crate) async fn let_others_execute() {
    let mut is_first = true;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut is_first, false) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    })
    .await;
}
