//! Moves a session to the primary that executes its requests, so that they take no second hop (ADR 0054).
//!
//! Such a move only saves work. So it waits for a moment at which the client loses nothing, or does not happen.

use ringmaster_ring::{Holder, Slot};
use ringmaster_runtime::env::boot_now;
use ringmaster_sidecar::frames::{Kind, Suggestion};

use super::{Sidecar, State};
use crate::proxy::ticket::MOVE_LIFETIME;
use crate::state::topology::Topology;

/// A forwarded request raises a session's score by this much, and any other lowers it by one. So a connection that
/// hardly writes stays at its replica, which takes reads off the primary.
const FORWARDED_SCORE: usize = 16;
/// A long request counts as one more for each of this many bytes.
const REQUEST_BYTES: usize = 16 << 10;
/// A move costs about as much as it saves in this many forwarded requests.
const MOVING_SCORE: usize = 64 * FORWARDED_SCORE;
/// The ticket is dated back so far that it stands in for a password for only 5 s. A client can cause such a move at any
/// time, and could keep the ticket to return after its password has changed.
pub(super) const TICKET_AGE_MS: u64 = MOVE_LIFETIME.as_millis() as u64 - 5_000;

#[derive(Default)]
pub(super) struct Seeking {
    score: usize,
    /// Each primary is suggested once, since the sidecar may be unable to reach it.
    suggested: Option<Holder>,
}

impl Sidecar {
    /// Counts a request of `len` bytes. Returns whether so much is forwarded that the session should move.
    pub(crate) fn count_request(&self, len: usize, is_forwarded: bool) -> bool {
        let score = &mut self.state.borrow_mut().seeking.score;
        *score =
            if is_forwarded { *score + FORWARDED_SCORE * (1 + len / REQUEST_BYTES) } else { score.saturating_sub(1) };
        let is_due = *score >= MOVING_SCORE;
        *score %= MOVING_SCORE;
        is_due
    }

    pub(crate) fn has_suggested(&self) -> bool {
        self.state.borrow().seeking.suggested.is_some()
    }

    /// Asks the sidecar to open a link to the primary of `slot`.
    pub(crate) fn suggest_primary(&self, topology: &Topology, slot: Slot) {
        let state = &mut *self.state.borrow_mut();
        if let Some(primary) = topology.primary_of(slot).filter(|primary| primary.member != topology.me)
            && let Some((host, port)) = topology.address_of(primary.member)
            && state.asked.is_none()
            && state.seeking.suggested.replace(primary) != Some(primary)
        {
            let suggestion = Suggestion { process: primary.boot.0, port, host: host.to_owned() };
            self.link.send(Kind::Suggest, &suggestion.payload());
        }
    }

    /// Whether the input from `offset` on may go to a suggested member now.
    pub(crate) fn can_follow_suggestion(&self, offset: Option<u64>) -> bool {
        let state = self.state.borrow();
        state.seeking.suggested.is_some()
            && self.link.is_ready()
            && state.asked.is_none()
            && !self.is_in_doubt_from(offset)
            && boot_now() >= state.stays_until
    }

    /// Gives up a link that the session has not moved to in time. A later move must not use it: its member may be gone.
    pub(super) fn withdraw_suggestion(&self, state: &mut State) {
        if state.asked.is_none() && self.link.is_ready() && state.seeking.suggested.take().is_some() {
            self.link.withdraw_suggestion();
        }
    }
}
