//! The driver's part in reads at replicas: requests for read leases, and for news of a commit.

use std::sync::atomic::Ordering;

use ringmaster_replica::{Input, Mono, StreamId};
use ringmaster_ring::{Holder, Seq};
use ringmaster_runtime::env::Env;

use super::Driver;
use crate::replication::ReplicaFrame;

impl<E: Env> Driver<E> {
    /// Passes a replica's request for a read lease to the core, unless this member has to see every read. That is
    /// checked while the core is locked, so that `MemberCore::read_leases_end` then covers all leases.
    pub(crate) fn handle_read_lease_request(&self, stream: StreamId, from: Holder, asked_at: Mono) {
        self.handle_with(|| match (self.wants_all_reads)() {
            true => Input::Tick,
            false => Input::ReadLeaseAsked { stream, from, asked_at, log_end: self.engine.log().end().seq },
        });
    }

    /// Asks the primary to report the commit of `seq` without delay. Call this only under a read lease, which shows
    /// that the primary knows the frame.
    pub fn await_commit(&self, seq: Seq) {
        if self.awaited_commit.fetch_max(seq.0, Ordering::Relaxed) < seq.0
            && let Some((_, acks)) = self.acks.lock().as_ref()
        {
            // The stream may have broken, in which case the read goes to the primary.
            drop(acks.send(ReplicaFrame::AwaitCommit { seq }));
        }
    }
}
