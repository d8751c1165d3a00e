//! The `MOVING` push for the proxied clients of a retired member.

use std::sync::atomic::Ordering;

use ringmaster_engine::{Protocol, lookup};
use ringmaster_replica::Mono;

use super::Connection;
use crate::state::retirement::moving::push_before;

impl Connection {
    /// Writes the push ahead of the reply to the front request, if it is due.
    pub(super) fn announce_move(&mut self, now: Mono) {
        let Self { thread, session, input, replies, .. } = self;
        if thread.shared.retirement.elapsed(now).is_none() {
            return;
        }
        let Some(command) = input.args().next().and_then(lookup) else { return };
        let watches = session.forwarding.watched().is_some() || session.client.info.watched.load(Ordering::Relaxed) > 0;
        let has_state = watches || session.is_queueing() || session.is_listener();
        let is_free = !has_state && replies.is_drained() && replies.buf().protocol() == Protocol::Resp3;
        if let Some(push) = push_before(&thread.shared, &session.client, command, is_free, now) {
            let mark = replies.mark();
            replies.buf().raw(&push);
            replies.hold_for_order(mark);
        }
    }
}
