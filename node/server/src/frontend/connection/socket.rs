//! What wakes a connection: its socket, its alarm, and what others have for it.

use std::task::{Context, Poll};

use super::{Connection, Front};
use crate::state::registry::READ_AHEAD_BYTES_MAX;

pub(super) enum Event {
    /// There is something to do.
    Go,
    /// The peer has gone, or is to go.
    Gone,
}

impl Connection {
    pub(super) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        self.client().register(cx.waker());
        if self.client().is_to_close() {
            return Poll::Ready(Event::Gone);
        }
        match self.poll_write(cx) {
            Err(_) => return Poll::Ready(Event::Gone),
            Ok(wrote) if wrote && self.waits_for_room() => return Poll::Ready(Event::Go),
            Ok(_) => {}
        }
        let is_cut_short = std::mem::take(&mut self.is_cut_short);
        if is_cut_short || self.client().is_poked() || self.waits && !self.waiter.is_waiting() {
            return Poll::Ready(Event::Go);
        }
        // Behind what is not read ahead the peer's end shows in the socket's state alone.
        if self.front.is_waiting() && !self.waits_briefly() && !self.may_read() && self.stream.has_peer_ended(cx) {
            return Poll::Ready(Event::Gone);
        }
        // Without a buffer it first waits for something to read: thousands of idle connections hold none.
        let may_read = self.may_read() && (!self.input.has_no_buffer() || self.stream.poll_read_ready(cx).is_ready());
        if may_read {
            match self.stream.poll_read_buf(cx, self.input.room()) {
                Poll::Ready(Ok(0)) if self.owes() => {
                    self.has_said_all = true;
                    return Poll::Ready(Event::Go);
                }
                Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(Event::Gone),
                Poll::Ready(Ok(count)) => {
                    self.input.note_read(count);
                    self.thread.counters.bytes_read().add(count as u64);
                    // A client that sends a long pipeline takes no reply until it has sent all of it.
                    self.client().note_progress();
                    return Poll::Ready(Event::Go);
                }
                Poll::Pending => {}
            }
        }
        if let Some(alarm) = &mut self.alarm
            && alarm.as_mut().poll(cx).is_ready()
        {
            self.alarm = None;
            return Poll::Ready(Event::Go);
        }
        self.turns = 0;
        Poll::Pending
    }

    /// Whether there is something to do once replies have left.
    fn waits_for_room(&self) -> bool {
        let is_halted = matches!(self.front, Front::Full | Front::Elsewhere(_));
        // A retired member lets go of such a client only while it owes no reply.
        let may_let_go = self.session.at_proxy_port && self.thread.rings.newest().is_some_and(|ring| ring.is_retired());
        self.ending || self.moves_on || self.has_said_all || is_halted || may_let_go
    }

    /// Whether a peer that sends nothing more is still to get replies to what was executed: it may have closed its own side alone. Whose next
    /// request has to wait is taken for gone: such connections could become many.
    fn owes(&self) -> bool {
        let continues = match self.front {
            Front::Free | Front::Full | Front::Elsewhere(_) => true,
            // The request may only be waiting for the client's earlier ones.
            Front::Parked => self.session.at_proxy_port,
            _ => false,
        };
        continues && !self.replies.are_done() || self.waits_briefly()
    }

    /// Whether more input may be taken. While requests are not executed only a little is, enough to notice that the peer has gone. It is more if
    /// the peer takes no replies, since it may have to get rid of its requests first.
    fn may_read(&self) -> bool {
        let is_stuck = matches!(self.front, Front::Full) && !self.replies.writable().is_empty();
        let executes = matches!(self.front, Front::Free) || is_stuck && self.reads_ahead;
        !self.ending && !self.has_said_all && (executes || self.input.unparsed() < READ_AHEAD_BYTES_MAX)
    }

    /// Writes what may leave, as far as the socket takes it. Says whether it took anything.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> std::io::Result<bool> {
        let mut wrote = false;
        while !self.replies.writable().is_empty() {
            match self.stream.poll_write(cx, self.replies.writable()) {
                Poll::Ready(Ok(0)) => return Err(std::io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(count)) => {
                    self.replies.advance(count);
                    self.thread.counters.bytes_written().add(count as u64);
                    self.client().note_progress();
                    self.sent_more = self.sent_more.saturating_sub(count);
                    wrote = true;
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => {
                    self.client().note_stall(self.thread.shared.now_ms());
                    break;
                }
            }
        }
        Ok(wrote)
    }
}

/// Lets the other connections that have something to do have their turns. Replies of all of them then leave one right after another: a peer
/// on the same machine that reads several is woken for the first of them, and that costs as much as the request did.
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
