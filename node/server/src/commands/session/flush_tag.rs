//! The FLUSHTAG command. The receiving member asks all shards to flush the tag, and replies once they have.

use ringmaster_engine::{ReplyBuf, tag_of};

use super::state::PendingOperations;
use super::{Call, RequestOutcome};
use crate::commands::diversion::NO_RING;
use crate::state::flush::PendingFlush;

const INCOMPLETE: &str =
    "TRYAGAIN The tag was not flushed in all shards: one is not served, or has no room for more flushes yet";

impl PendingOperations {
    pub(crate) fn is_flushing_tag(&self) -> bool {
        self.tag_flush.is_some()
    }

    /// Forgets the flush of an abandoned request, so that the next FLUSHTAG does not pick up its outcome.
    pub(crate) fn abandon_tag_flush(&mut self) {
        self.tag_flush = None;
    }
}

/// `FLUSHTAG tag`. The request waits until the shards have replied.
pub(super) fn flush_tag(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    if let Some(flushing) = &call.session.pending.tag_flush {
        match flushing.outcome() {
            None => return RequestOutcome::Parked,
            Some(true) => reply.ok(),
            Some(false) => reply.error(INCOMPLETE),
        }
        call.session.pending.tag_flush = None;
        return RequestOutcome::Replied;
    }
    let shared = call.shared();
    let tag = tag_of(call.arg(1));
    shared.clock.record_use(call.now);
    let begin = |_| PendingFlush::of_tag(shared.control(), call.session.db, tag, &call.session.client);
    call.session.pending.tag_flush = call.topology().and_then(begin);
    if call.session.pending.tag_flush.is_some() {
        return RequestOutcome::Parked;
    }
    reply.error(NO_RING);
    RequestOutcome::Replied
}
