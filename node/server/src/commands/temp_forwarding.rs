//! Decides when a member temporarily forwards a client's requests to a primary, and restores the session afterwards.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use ringmaster_replica::Mono;
use ringmaster_ring::Slot;
use ringmaster_runtime::env::boot_now;

use super::session::Session;
use crate::proxy::connection_state::ReplyMode;
use crate::proxy::pinned::TempForwarding;
use crate::state::handovers::{forwarding_duration, record_ring};
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// Whether this member should forward a request to the primary of `slot` after a handover, instead of redirecting.
pub(crate) fn should_forward(thread: &Thread, session: &Session, topology: &Topology, slot: Slot) -> bool {
    let shared = &thread.shared;
    let now = boot_now();
    let handovers = &shared.handovers;
    record_ring(thread, topology);
    let is_recent = |at: Mono| {
        let has_failed = session.forwarding.failed.is_some_and(|failed| failed >= at);
        !has_failed && now.since(at) < forwarding_duration(session.client.id)
    };
    // The new primary needs the members' secret to verify the client's identity. Each forwarding connection also counts
    // against the client limit.
    let is_possible = || {
        let connections = shared.registry.count().saturating_add(handovers.forwarding_count.load(Ordering::Relaxed));
        shared.secrets.is_some() && session.can_forward() && connections < thread.limits().connections_max
    };
    handovers.handed_over_at(slot).is_some_and(is_recent) && is_possible()
}

/// If a request without keys should be forwarded after a handover, returns a slot that identifies the new primary.
pub(crate) fn keyless_forward_slot(thread: &Thread, session: &Session) -> Option<Slot> {
    let topology = thread.rings.newest()?;
    record_ring(thread, &topology);
    thread.shared.handovers.last_handed_over_slot().filter(|slot| should_forward(thread, session, &topology, *slot))
}

impl Session {
    /// Prepares to forward the current request over a dedicated connection. `is_watch` says whether it is WATCH.
    pub(crate) fn begin_forwarding(&self, thread: &Rc<Thread>, slot: Slot, is_watch: bool) -> TempForwarding {
        // Inside MULTI, the only request that is forwarded is EXEC.
        TempForwarding::new(thread, &self.client, &self.forwarding, (self.db, slot), is_watch || self.is_queueing())
    }

    /// Updates the session after temporary forwarding has ended.
    pub(crate) fn end_forwarding(&mut self, mut temporary: TempForwarding) {
        if self.peer.at_proxy_port {
            // Wake the client to deliver the messages that were queued during forwarding.
            self.client.poke();
        }
        if let Some(db) = self.selected_in_transaction() {
            temporary.disconnect();
            if temporary.was_answered && !temporary.was_refused {
                self.set_db(db);
            }
        }
        if temporary.was_answered {
            if self.is_queueing() {
                // The first forwarded request was EXEC, so the transaction is over.
                self.abort_transaction();
            }
            self.reset_caching();
            if temporary.was_overtaken {
                self.invalidate_all();
            }
            if self.reply_mode == ReplyMode::Skip {
                // CLIENT REPLY SKIP applied to the forwarded request, so replies are on again.
                self.reply_mode = ReplyMode::On;
            }
        }
        self.forwarding.finish(temporary);
    }
}
