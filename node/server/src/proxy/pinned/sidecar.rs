//! What a pinned connection does for a client with a sidecar: checkpoints, and the move to another member.
//!
//! A blocking request has to be withdrawn from the primary before the session can move. So no request is sent after one
//! until it is answered.

use std::rc::Rc;

use ringmaster_engine::RequestName;

use super::PinnedConnection;
use super::effects::{Effect, Request};
use crate::proxy::connection_state::{LEAVING, ReplyMode};
use crate::proxy::sidecar::{Handover, Sidecar, Ties, take_unexecuted};
use crate::proxy::ticket::Snapshot;
use crate::proxy::upstream::{BACKLOG_BYTES_MAX, Upstream, WITHDRAW};

pub(super) struct WithSidecar {
    sidecar: Rc<Sidecar>,
    /// The client has a part of the confirmations that its oldest request gets.
    is_confirming: bool,
    /// The client has used CLIENT REPLY, so the reply mode is known only while no request is unanswered.
    has_silenced: bool,
    /// The primary has refused a request of the open transaction.
    is_aborted: bool,
}

impl WithSidecar {
    pub(super) fn new(sidecar: Rc<Sidecar>, is_aborted: bool) -> Self {
        Self { sidecar, is_confirming: false, has_silenced: false, is_aborted }
    }

    pub(super) fn record_change(&self) {
        self.sidecar.mark_changed_if(true);
    }

    pub(super) fn record_confirmation(&mut self) {
        self.is_confirming = true;
        self.record_change();
    }

    pub(super) fn record_silence(&mut self) {
        self.has_silenced = true;
        self.record_change();
    }

    pub(super) fn record_reply(&mut self, effect: &Effect, aborts: bool) {
        self.is_confirming = false;
        self.is_aborted =
            (self.is_aborted || aborts) && !matches!(effect, Effect::EndsTransaction { .. } | Effect::Resets);
        self.sidecar.mark_changed_if(!matches!(effect, Effect::Nothing | Effect::Waits(_)));
    }
}

impl PinnedConnection {
    /// Whether the next request must not be sent yet.
    pub(super) fn waits_for_sidecar(&self) -> bool {
        self.sidecar.is_some()
            && !self.is_input_closed
            && (self.blocking_request().is_some() || self.temporary.is_none() && self.must_stop())
    }

    /// Whether there is output that need not wait. A reply waits for the primary's report, because no `Ack` could follow
    /// it yet, and a crash would then close the connection.
    pub(super) fn may_write(&self) -> bool {
        let awaits_ticket = self.awaits_report && self.sidecar.is_some() && self.upstream.is_some();
        !self.to_client.is_empty() && (!awaits_ticket || self.to_client.len() >= BACKLOG_BYTES_MAX)
    }

    pub(super) fn is_carrying(&self) -> bool {
        self.sidecar.as_ref().is_some_and(|with| with.sidecar.has_handed_over())
    }

    /// The name of the input's current request, of `len` bytes.
    pub(super) fn name_request(&self, len: usize) -> Option<RequestName> {
        self.sidecar.as_ref()?.sidecar.name_request(&self.input, len)
    }

    /// The outcome of the unanswered requests is unknown, so the sidecar has to offer them again.
    pub(super) fn abandon(&self) {
        self.sidecar.iter().for_each(|with| with.sidecar.abandon());
    }

    pub(super) fn checkpoint(&self) {
        // In a temporary forwarding, the session issues the tickets. Only messages need an `Ack` meanwhile.
        let is_pinned = self.temporary.is_none();
        let Some(with) = self.sidecar.as_ref().filter(|_| is_pinned || self.unanswered() > 0) else { return };
        if is_pinned && (self.upstream.as_ref().is_some_and(Upstream::is_greeted) || !self.state.is_subscribed()) {
            with.sidecar.release_former();
        }
        let is_unknown =
            with.is_confirming || (with.has_silenced || self.mode != ReplyMode::On) && self.unanswered() > 0;
        let answered = self.sent.get(self.answered).map_or(self.input.offset(), |request| request.offset);
        if let Some(offset) = self.input.sent_offset(answered).filter(|_| self.is_between_replies() && !is_unknown) {
            let queued_bytes = self.sent.front().map_or(0, |first| answered.saturating_sub(first.offset));
            let transaction_bytes = self.begun.wire().len() + usize::try_from(queued_bytes).unwrap_or_default();
            with.sidecar.checkpoint(offset, transaction_bytes, is_pinned.then_some(|| self.snapshot()));
        }
    }

    /// Asks the primary to give a blocked request back, if the session is about to move.
    pub(super) fn withdraw_if_moving(&mut self) {
        let is_sent = self.blocking_request().is_some() && self.unsent == self.sent.len();
        if is_sent
            && self.must_stop()
            && let Some(upstream) = self.upstream.as_mut().filter(|upstream| !upstream.is_withdrawing)
        {
            upstream.is_withdrawing = true;
            upstream.requests().into_iter().for_each(|requests| requests.extend_from_slice(WITHDRAW));
        }
    }

    /// Makes the blocked request unexecuted input again. `resolved` is its new form, unless it is empty.
    pub(super) fn take_back(&mut self, resolved: &[u8]) {
        let request = self.sent.pop_back().filter(|_| self.sent.is_empty() && !self.is_input_closed);
        let Some(Request { offset, len, effect: Effect::Waits(until), is_silent, .. }) = request else {
            return self.end_with_replies();
        };
        self.unsent = 0;
        self.input.rewind(offset);
        self.sidecar.iter().for_each(|with| with.sidecar.record_wait(&self.input));
        if !resolved.is_empty() {
            self.input.replace(len, resolved);
        }
        self.waits_until = Some((offset, until));
        if is_silent && self.mode == ReplyMode::On {
            self.mode = ReplyMode::Skip;
        }
    }

    pub(super) fn can_hand_over(&self) -> bool {
        let is_ready = self.sidecar.as_ref().is_some_and(|with| with.sidecar.is_ready());
        is_ready && self.temporary.is_none() && self.unanswered() == 0 && self.is_between_replies() && self.must_stop()
    }

    pub(super) async fn hand_over(&mut self) -> Handover {
        let Some(sidecar) = self.sidecar.as_ref().map(|with| Rc::clone(&with.sidecar)) else { return Handover::Stays };
        let Some(ticket) = sidecar.ticket_for_move(self.snapshot()) else { return Handover::Stays };
        self.state.set_sidecar(true);
        // A transaction would queue the request. The primary then counts the subscriber twice for a moment.
        let is_counted = self.state.is_subscribed() && !self.in_transaction;
        self.upstream.iter_mut().filter(|_| is_counted).for_each(|upstream| upstream.tell(&LEAVING));
        self.sent.clear();
        (self.answered, self.unsent, self.begun) = Default::default();
        (self.in_transaction, self.is_queueing, self.watches) = (false, false, false);
        sidecar.hand_over(&ticket, &take_unexecuted(&mut self.input, self.waits_until, &self.limits)).await
    }

    /// The last request that was taken, if it may block and is not answered.
    fn blocking_request(&self) -> Option<&Request> {
        self.sent.back().filter(|request| matches!(request.effect, Effect::Waits(_)))
    }

    fn must_stop(&self) -> bool {
        let Some(WithSidecar { sidecar, .. }) = &self.sidecar else { return false };
        let offset = self.input.sent_offset(self.input.offset());
        if self.temporary.is_some() {
            // The session is the caller's, which has decided to start this request.
            return sidecar.must_stop(offset, None, None);
        }
        let ties = Ties { is_watching: self.watches, is_subscribed: self.state.is_subscribed() };
        sidecar.must_stop(
            offset,
            Some(ties),
            matches!(self.input.request(), Ok(Some(_))).then(|| self.input.consumed()),
        )
    }

    fn is_between_replies(&self) -> bool {
        let is_amid_reply = self.awaits_report || self.upstream.as_ref().is_some_and(Upstream::is_amid_reply);
        self.to_client.is_empty() && !self.ending && !is_amid_reply
    }

    /// The session's state after the requests that are answered.
    fn snapshot(&self) -> Option<Snapshot> {
        let mut state = self.state.clone();
        let mut transaction = self.begun.wire().to_vec();
        state.set_lost_watch(self.watches);
        for request in self.sent.iter().take(self.answered) {
            transaction.extend_from_slice(self.input.kept_from(request.offset)?.get(..request.len)?);
        }
        let is_aborted = self.sidecar.as_ref().is_some_and(|with| with.is_aborted);
        Some(Snapshot { state, mode: self.mode, transaction, is_aborted, ..Snapshot::default() })
    }
}
