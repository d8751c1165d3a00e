//! A request that stays at the front of its connection while the migration source executes it.

use std::rc::Rc;

use ringmaster_replica::Mono;

use super::request::is_silent;
use super::{Connection, Front};
use crate::commands::blocked::UNBLOCKED_BY_CLIENT;
use crate::commands::session::following::{NextStep, SourceWait};
use crate::proxy::merge::is_error;
use crate::proxy::proxied::Progress;
use crate::proxy::source::request::{error, is_null};
use crate::state::unblock::UnblockMode;

impl Connection {
    #[cold]
    pub(super) fn wait_for_source(&mut self, len: usize, wait: Box<SourceWait>) {
        if let NextStep::Repeat { deadline, .. } = wait.next {
            // A blocking request is sent to the source in time slices, and keeps the deadline of the first one.
            let offset = self.input.offset();
            self.waits_until = self.waits_until.filter(|(began, _)| *began == offset).or(Some((offset, deadline)));
            self.client().block.begin(deadline.is_some());
        }
        self.front = Front::AtSource { len, wait };
    }

    /// Acts on the source's reply. Returns whether the next request may be executed, which may be this request again.
    #[cold]
    pub(super) fn finish_at_source(&mut self, now: Mono) -> bool {
        let Front::AtSource { len, wait } = &self.front else { return true };
        let (len, next, mut reply) = match wait.proxied.progress() {
            Progress::InFlight => return false,
            Progress::Answered => (*len, wait.next, wait.proxied.reply()),
            Progress::Lost => {
                self.replies.hold_for_proxied(Rc::clone(&wait.proxied), false);
                self.ending = true;
                return true;
            }
        };
        let unblock = self.client().block.requested();
        self.client().block.end();
        let has_time = self.waits_until.and_then(|(_, deadline)| deadline).is_none_or(|deadline| now < deadline);
        match (next, is_null(&reply)) {
            _ if is_error(&reply) => {}
            (NextStep::Replace, _) => {
                self.input.replace(len, &reply);
                return true;
            }
            (NextStep::Repeat { .. }, true) if unblock == Some(UnblockMode::Error) => {
                reply = error(UNBLOCKED_BY_CLIENT)
            }
            (NextStep::Repeat { .. }, true) if unblock.is_none() && has_time => return true,
            (NextStep::Select(db), false) => self.session.set_db(db),
            _ => {}
        }
        if matches!(next, NextStep::Repeat { is_read: true, .. } | NextStep::Select(_)) {
            // An invalidation may have overtaken this reply.
            self.session.invalidate_all();
        }
        if !is_silent(self.session.reply_mode, &mut self.session.reply_mode) {
            let mark = self.replies.mark();
            self.replies.buf().raw(&reply);
            self.replies.hold_for_order(mark);
        }
        self.waits_until = None;
        self.input.consume(len);
        true
    }
}
