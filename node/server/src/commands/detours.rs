//! When a session's connection is pinned to a primary for some requests, and how it comes back.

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

/// Whether the primary of a slot is to execute a request of a client that is connected here, by way of this member.
pub(crate) fn makes_detour(thread: &Thread, session: &Session, topology: &Topology, slot: Slot) -> bool {
    let (shared, now) = (&thread.shared, boot_now());
    let handovers = &shared.handovers;
    note_ring(thread, topology);
    let is_due = |at: Mono| {
        let has_failed = session.detoured.failed.is_some_and(|failed| failed >= at);
        !has_failed && now.since(at) < lasts_for(session.client.id)
    };
    // Without the members' secret the next primary could not know who the client is. And each detour takes the place of a client.
    let is_possible = || {
        let taken = shared.registry.count().saturating_add(handovers.under_way.load(Ordering::Relaxed));
        shared.secrets.get().is_some() && session.may_be_lent() && taken < thread.limits().connections_max
    };
    handovers.left(slot).is_some_and(is_due) && is_possible()
}

/// The slot that leads a request without keys to the next primary, if that is to execute it by way of this member.
pub(crate) fn detour_without_keys(thread: &Thread, session: &Session) -> Option<Slot> {
    let topology = thread.rings.newest()?;
    note_ring(thread, &topology);
    thread.shared.handovers.last_left().filter(|slot| makes_detour(thread, session, &topology, *slot))
}

impl Session {
    /// Prepares to forward the present request over a connection of its own. `is_watch`: that request is WATCH.
    pub(crate) fn detour(&self, thread: &Rc<Thread>, slot: Slot, is_watch: bool) -> Detour {
        // While requests are queued, the present one is EXEC.
        Detour::new(thread, &self.client, &self.detoured, (self.db, slot), is_watch || self.is_queueing())
    }

    /// Takes the connection back after a detour.
    pub(crate) fn come_back(&mut self, mut detour: Detour) {
        if self.at_proxy_port {
            // Its messages have waited meanwhile.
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
                // The first of them was EXEC.
                self.abort_transaction();
            }
            self.end_caching();
            if detour.was_overtaken {
                self.forget_tracked();
            }
            if self.reply_mode == ReplyMode::Skip {
                // This was the request without a reply.
                self.reply_mode = ReplyMode::On;
            }
        }
        self.detoured.come_back(detour);
    }
}
