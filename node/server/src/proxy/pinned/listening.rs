//! Delivers pushes to a forwarded client while it moves from one primary to the next.
//!
//! Messages come from the current primary and from the former one, which may be this member. The client gets each
//! message once, between two replies, and only while it is subscribed to the channel.

use ringmaster_engine::Flags;

use super::overlap::Overlap;
use super::{PinnedConnection, Protocol};
use crate::proxy::upstream::{Reply, ReplyOptions, Upstream, UpstreamEvent};
use crate::state::mail::push_kind;
use crate::state::pubsub::duplicates::Sender;
use crate::state::pubsub::push::for_client;
use crate::state::pubsub::push_head;

impl PinnedConnection {
    /// Delivers a message to the client, unless the other primary has already delivered it or will do so.
    pub(super) fn pass_message(&mut self, sender: Sender, message: &[u8]) {
        let is_late = sender == Sender::Former && !self.state.wants(message);
        if is_late || self.overlap.as_mut().is_some_and(|overlap| !overlap.should_deliver(sender, message)) {
            return;
        }
        match sender {
            // The current primary sends its messages between replies, and knows which subscriptions have ended.
            Sender::Current => {
                self.take_carried();
                if self.client.mail.carry.admit(message) {
                    self.write_push(message);
                }
            }
            Sender::Former => self.pass_between_replies(message.to_vec()),
        }
    }

    /// Writes a push for the client, or unchanged for the member that the client has moved to.
    pub(super) fn write_push(&mut self, message: &[u8]) {
        match self.is_carrying() {
            true => self.to_client.extend_from_slice(message),
            false => {
                for_client(message, push_kind(self.state.protocol()), |piece| self.to_client.extend_from_slice(piece))
            }
        }
    }

    /// Delivers the messages that a sidecar has carried here from the client's former member.
    fn take_carried(&mut self) {
        self.client.mail.carry.take_due().into_iter().for_each(|message| self.queue_message(message));
    }

    fn pass_between_replies(&mut self, message: Vec<u8>) {
        self.take_carried();
        if self.client.mail.carry.admit(&message) {
            self.queue_message(message);
        }
    }

    fn queue_message(&mut self, message: Vec<u8>) {
        self.message_bytes = self.message_bytes.saturating_add(message.len());
        self.messages.push_back(message);
        self.pass_waiting_messages();
    }

    /// Delivers the messages that arrived in the middle of a reply, once that reply is complete.
    pub(super) fn pass_waiting_messages(&mut self) {
        if self.messages.is_empty() || self.upstream.as_ref().is_some_and(Upstream::is_amid_reply) {
            return;
        }
        self.message_bytes = 0;
        for message in std::mem::take(&mut self.messages) {
            // The request that was just answered may have ended the subscription.
            if self.state.wants(&message) {
                self.write_push(&message);
            }
        }
    }

    /// Handles an event on the connection to the former primary. `None` means that the overlap has timed out.
    pub(super) fn handle_former(&mut self, event: Option<UpstreamEvent>) {
        let Some(overlap) = &mut self.overlap else { return };
        match event {
            Some(UpstreamEvent::Nothing) => {}
            None | Some(UpstreamEvent::Closed | UpstreamEvent::Unreachable) => self.end_overlap(),
            Some(UpstreamEvent::Bytes) => {
                let Some(mut former) = overlap.upstream.take() else { return };
                let options = ReplyOptions { protocol: Protocol::Resp3, is_silent: true };
                let is_open = loop {
                    match former.reply(&mut Vec::new(), options) {
                        Ok(Some(Reply::Message(message))) => self.pass_message(Sender::Former, &message),
                        Ok(None) => break true,
                        Ok(Some(_)) | Err(_) => break false,
                    }
                };
                match &mut self.overlap {
                    Some(overlap) if is_open => overlap.upstream = Some(former),
                    _ => self.end_overlap(),
                }
            }
        }
    }

    /// Keeps receiving from a primary that has lost its role, and no longer from the one before it.
    pub(super) fn overlap_with(&mut self, former: Option<Upstream>) {
        let held = self.overlap.as_mut().and_then(Overlap::end);
        held.into_iter().flatten().for_each(|message| self.pass_between_replies(message));
        self.overlap = Some(Overlap::with_former(former, self.overlap.take()));
        // Messages may have arrived in the same read as MOVED.
        self.handle_former(Some(UpstreamEvent::Bytes));
    }

    /// Stops receiving from the former primary, and delivers the held messages that only the current primary has sent.
    pub(super) fn end_overlap(&mut self) {
        match self.overlap.as_mut().and_then(Overlap::end) {
            Some(rest) => rest.into_iter().for_each(|message| self.pass_between_replies(message)),
            None => self.overlap = None,
        }
    }

    /// Delivers the pushes that this member has queued for the client, which is still subscribed here.
    pub(super) fn take_mail(&mut self) {
        let kind = push_kind(self.state.protocol());
        if let Some(temporary) = self.temporary.as_mut().filter(|temporary| temporary.is_dedicated) {
            // An invalidation must not overtake the reply that it concerns, so pushes wait until this member resumes
            // serving the connection. The exception is a blocking request, which may never end.
            let may_block = |flags: Flags| flags.has(Flags::BLOCKING) || flags.has(Flags::WAIT_OPTION);
            let Some(command) = temporary.command.filter(|it| may_block(it.flags)) else { return };
            if self.upstream.as_ref().is_some_and(Upstream::is_amid_reply) {
                return;
            }
            self.client.for_each_push(|message| {
                let is_invalidation = matches!(push_head(message), Some((b"invalidate", _)));
                temporary.was_overtaken |= is_invalidation && command.flags.has(Flags::READONLY);
                for_client(message, kind, |piece| self.to_client.extend_from_slice(piece));
            });
            return;
        }
        self.take_carried();
        for message in self.client.take_messages() {
            if self.overlap.as_ref().is_some_and(|overlap| overlap.here.is_some()) {
                self.pass_message(Sender::Former, &message);
            }
        }
    }
}
