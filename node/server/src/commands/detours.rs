//! Decides when a member temporarily forwards a client's requests to a primary, and restores the session afterwards.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use ringmaster_replica::Mono;
use ringmaster_ring::Slot;
use ringmaster_runtime::env::boot_now;

use super::session::Session;
use crate::proxy::agreed::ReplyMode;
use crate::proxy::pinned::Detour;
use crate::state::handovers::{lasts_for, note_ring};
use crate::state::thread::Thread;
use crate::state::topology::Topology;

/// Whether this member should forward a request to the primary of `slot` after a handover, instead of redirecting.
pub(crate) fn makes_detour(thread: &Thread, session: &Session, topology: &Topology, slot: Slot) -> bool {
    let (shared, now) = (&thread.shared, boot_now());
    let handovers = &shared.handovers;
    note_ring(thread, topology);
    let is_due = |at: Mono| {
        let has_failed = session.detoured.failed.is_some_and(|failed| failed >= at);
        !has_failed && now.since(at) < lasts_for(session.client.id)
    };
    // The new primary needs the members' secret to verify the client's identity. Each forwarding connection also counts
    // against the client limit.
    let is_possible = || {
        let taken = shared.registry.count().saturating_add(handovers.under_way.load(Ordering::Relaxed));
        shared.secrets.get().is_some() && session.may_be_lent() && taken < thread.limits().connections_max
    };
    handovers.left(slot).is_some_and(is_due) && is_possible()
}

/// If a request without keys should be forwarded after a handover, returns a slot that identifies the new primary.
pub(crate) fn detour_without_keys(thread: &Thread, session: &Session) -> Option<Slot> {
    let topology = thread.rings.newest()?;
    note_ring(thread, &topology);
    thread.shared.handovers.last_left().filter(|slot| makes_detour(thread, session, &topology, *slot))
}

impl Session {
    /// Prepares to forward the current request over a dedicated connection. `is_watch` says whether it is WATCH.
    pub(crate) fn detour(&self, thread: &Rc<Thread>, slot: Slot, is_watch: bool) -> Detour {
        // Inside MULTI, the only request that is forwarded is EXEC.
        Detour::new(thread, &self.client, &self.detoured, (self.db, slot), is_watch || self.is_queueing())
    }

    /// Updates the session after temporary forwarding has ended.
    pub(crate) fn come_back(&mut self, mut detour: Detour) {
        if self.at_proxy_port {
            // Wake the client to deliver the messages that were queued during forwarding.
            self.client.poke();
        }
        if let Some(db) = self.selected_in_transaction() {
            detour.disconnect();
            if detour.was_answered && !detour.was_refused {
                self.set_db(db);
            }
        }
        if detour.was_answered {
            if self.is_queueing() {
                // The first forwarded request was EXEC, so the transaction is over.
                self.abort_transaction();
            }
            self.end_caching();
            if detour.was_overtaken {
                self.forget_tracked();
            }
            if self.reply_mode == ReplyMode::Skip {
                // The forwarded request was the one that CLIENT REPLY SKIP applied to.
                self.reply_mode = ReplyMode::On;
            }
        }
        self.detoured.come_back(detour);
    }
}
