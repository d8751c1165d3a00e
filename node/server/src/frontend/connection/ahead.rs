//! Parses a connection's requests ahead of their execution, and prefetches their keys.

use super::{Connection, Front, limits};
use crate::net::buffer_pool::LONG_BYTES;

impl Connection {
    /// Parses the available input. If it holds several requests, prefetches their keys and returns true.
    pub(super) fn parse_ahead(&mut self) -> bool {
        self.session.clear_fetches();
        let are_several =
            self.input.unparsed() > 0 && self.input.parse_ahead(&limits(&self.thread, &self.session.identity));
        if are_several && self.executes_here() {
            self.locate_ahead();
            self.thread.shared.engine.prefetch_requests(self.input.located_ahead(), self.input.elements_ahead());
        }
        are_several
    }

    /// If a single short request has arrived, queues its key on the thread, which prefetches the keys of all its
    /// connections together. Returns whether a key was queued.
    pub(super) fn queue_prefetch(&mut self) -> bool {
        let is_new = matches!(self.front, Front::Free)
            && !self.ending
            && self.executes_here()
            && !self.replies.is_void()
            && self.input.must_parse_ahead();
        let is_short = (1..LONG_BYTES).contains(&self.input.unparsed());
        if !is_new || !is_short || !self.thread.shared.engine.should_prefetch() || self.parse_ahead() {
            return false;
        }
        self.locate_ahead();
        self.input.located().inspect(|key| self.thread.keys_to_prefetch.borrow_mut().push(*key)).is_some()
    }

    /// Whether the next requests probably use this member's keys.
    fn executes_here(&self) -> bool {
        !self.session.peer.at_proxy_port || self.session.proxy.in_place.was_last
    }

    fn locate_ahead(&mut self) {
        let engine = &self.thread.shared.engine;
        let db = self.session.db;
        self.input.locate_ahead(|key| engine.locate(db, key));
    }
}
