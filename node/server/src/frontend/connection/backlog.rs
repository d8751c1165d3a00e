//! Limits the requests and replies that a connection holds.

use std::ops::ControlFlow;

use super::{Connection, Front, limits};
use crate::proxy::source::relay::IN_FLIGHT_MAX;
use crate::state::limits::OutputLimit;
use crate::state::registry::{Client, MemoryUsage};

/// No further request is executed while this many replies are held.
const HELD_MAX: usize = 4_096;
/// About how many bytes a connection takes besides its buffers.
const FIXED_BYTES: usize = 2 << 10;

impl Connection {
    /// Whether some replies must be sent before the next request is executed.
    ///
    /// Many clients send a whole pipeline before they read the first reply, so the reply backlog may grow to
    /// `surplus_bytes`. As that is bounded by what the client has sent, short requests cannot make this member buffer
    /// long replies, however long the pipeline is. A pooled connection needs no such room, since its peer always reads.
    pub(super) fn is_full(&self) -> bool {
        let surplus_bytes = if self.session.peer.pooled.is_some() { 0 } else { self.surplus_bytes };
        let bytes_max = self.thread.config.reply_backlog_bytes_max.max(surplus_bytes);
        let proxy = &self.session.proxy;
        let bytes = self.replies.bytes().saturating_add(proxy.held_bytes());
        let awaits_replies =
            self.session.peer.needs_proxy() && proxy.caller().is_some_and(|caller| caller.is_window_full());
        awaits_replies
            || bytes >= bytes_max
            || self.replies.awaits_gate() && self.thread.shared.outbox.is_full()
            || self.replies.held_count()
                >= if self.session.following.relay.is_some() { IN_FLIGHT_MAX } else { HELD_MAX }
    }

    /// Whether more requests may be read while too many replies wait to be sent.
    pub(super) fn may_read_ahead(&mut self) -> bool {
        let waiting = self.input.count_waiting(&limits(&self.thread, &self.session.identity));
        let all_clients_bytes = self.thread.shared.registry.memory_bytes();
        self.thread.limits().can_queue(waiting, self.input.unparsed(), all_clients_bytes)
    }

    /// Breaks if the client exceeds its memory limits. If all clients together exceed theirs, other clients may be
    /// disconnected.
    pub(super) fn check_sizes(&mut self) -> ControlFlow<()> {
        let limits = self.thread.limits();
        let output = self.output_limit();
        let query = self.input.bytes();
        let query_held = self.input.held_bytes();
        let replies = self.replies.bytes();
        let multi = self.session.held_bytes().saturating_add(self.session.proxy.held_bytes());
        let blocked = if let Front::Blocked { wait, .. } = &self.front { wait.held_bytes() } else { 0 };
        let held = query_held.saturating_add(self.replies.held_bytes()).saturating_add(multi).saturating_add(blocked);
        let total = FIXED_BYTES.saturating_add(self.stream.held_bytes()).saturating_add(held);
        let query_free = query_held.saturating_sub(query);
        self.client().record_memory(MemoryUsage { query, query_free, multi, replies, total });
        self.thread.shared.registry.enforce_memory_limit(limits.memory_bytes_max);
        if self.input.unparsed() > limits.query_bytes_max {
            self.thread.counters.protocol_errors().add(1);
            return ControlFlow::Break(());
        }
        let lags = output.is_soft_exceeded(replies);
        if !lags {
            self.lags_since_ms = None;
        }
        if replies > output.hard_bytes() || lags && self.lags_for_more_than(output.soft_s) {
            self.thread.counters.slow_readers().add(1);
            let Client { id, addr, .. } = self.client();
            tracing::warn!(id, %addr, "closed: the client's unsent replies exceed client-output-buffer-limit");
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    pub(super) fn output_limit(&self) -> OutputLimit {
        let limits = self.thread.limits();
        if self.session.peer.is_shared() {
            // The limit applies to each reply, and the member at the other end applies it to each client.
            let hard_bytes = limits.replies.hard_bytes().saturating_add(self.thread.config.reply_backlog_bytes_max);
            return OutputLimit { hard_bytes, soft_bytes: 0, soft_s: 0 };
        }
        if self.session.is_listener() { limits.messages } else { limits.replies }
    }

    fn lags_for_more_than(&mut self, limit_s: u64) -> bool {
        let now_ms = self.thread.shared.clock.now_ms();
        let since_ms = *self.lags_since_ms.get_or_insert(now_ms);
        now_ms.saturating_sub(since_ms) > limit_s.saturating_mul(1_000)
    }
}
