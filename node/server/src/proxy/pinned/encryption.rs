//! Reopens a plaintext upstream connection once the ring requires TLS. That happens between two requests, as after a
//! handover.

use std::ops::ControlFlow;

use super::PinnedConnection;
use crate::proxy::upstream::lacks_tls;
use crate::state::topology::Topology;

impl PinnedConnection {
    /// Drops a plaintext upstream connection as soon as it has no unanswered requests. Returns whether further requests
    /// must wait for that.
    pub(super) fn move_to_tls(&mut self, topology: Option<&Topology>) -> ControlFlow<(), bool> {
        let is_due =
            topology.is_some_and(|now| lacks_tls(self.upstream.as_ref(), self.thread.shared.tls.as_deref(), &now.ring));
        // The client would lose the state that the primary keeps for this connection.
        let is_tied = || self.watches || self.in_transaction || self.state.is_bound();
        if !is_due || is_tied() || self.is_input_closed {
            return ControlFlow::Continue(false);
        }
        let must_wait = !self.sent.is_empty() || self.awaits_report;
        if !must_wait {
            self.leave_primary(true)?;
        }
        ControlFlow::Continue(must_wait)
    }
}
