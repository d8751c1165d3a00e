//! Read leases, under which an in-sync replica answers reads that must not be stale. A read lease is the primary's
//! promise that no member acknowledges a write without that replica.
//!
//! Rules R1 to R11 are in `docs/internals/leases.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{Acks, Holder, Member, Ring, RingEpoch, Seq, Shard};

use super::follow::Stream;
use super::lease::LeaseTerms;
use super::{MemberCore, Output, ReadLease, StreamId};
use crate::Mono;
use crate::time::millis;

/// A replica keeps asking for read leases for this long after its last reader.
const READERS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct ReadLeases {
    /// The unexpired leases that this process has issued, in any epoch (rule R3).
    issued: BTreeMap<Holder, Issued>,
    /// As replica: until when to ask for leases.
    wanted_until: Mono,
}

#[derive(Clone, Copy, Debug)]
struct Issued {
    /// The newest stream on which the holder got a lease.
    stream: StreamId,
    until: Mono,
}

/// A replica's read lease. It belongs to a stream, and ends with it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HeldReadLease {
    was_requested: bool,
    until: Mono,
    /// An extension, which counts once this replica has that ring and that record (rule R8).
    pending: Option<(Mono, RingEpoch, Seq)>,
}

impl ReadLeases {
    pub(super) fn are_issued(&self) -> bool {
        !self.issued.is_empty()
    }

    pub(super) fn is_issued_to(&self, replica: Holder) -> bool {
        self.issued.contains_key(&replica)
    }

    pub(super) fn holders(&self) -> impl Iterator<Item = Holder> {
        self.issued.keys().copied()
    }

    pub(super) fn next_expiry(&self) -> Option<Mono> {
        self.issued.values().map(|issued| issued.until).min()
    }

    pub(super) fn record_readers(&mut self, now: Mono) {
        self.wanted_until = now.plus(READERS_TIMEOUT);
    }
}

// ---- as primary
impl MemberCore {
    /// When the last read lease that this process has issued expires.
    #[must_use]
    pub fn read_leases_end(&self) -> Mono {
        self.reads.issued.values().map(|issued| issued.until).max().unwrap_or_default()
    }

    /// Issues a read lease that ends with this primary's own lease (rule R2).
    pub(super) fn on_read_lease_asked(
        &mut self,
        stream: StreamId,
        to: Holder,
        asked_at: Mono,
        now: Mono,
        out: &mut Vec<Output>,
    ) {
        let Some((ring, shard)) = self.own_shard() else { return };
        let until = self.lease_until(shard);
        if until <= now || !self.may_issue_read_lease(ring, shard, (to, stream), now) {
            return;
        }
        let lease = ReadLease { asked_at, length: until.since(now), ring: ring.epoch, end: self.log.end };
        let issued = self.reads.issued.entry(to).or_insert(Issued { stream, until });
        *issued = Issued { stream, until: issued.until.max(until) };
        out.push(Output::SendReadLease { stream, to, lease });
    }

    fn may_issue_read_lease(&self, ring: &Ring, shard: &Shard, (to, stream): (Holder, StreamId), now: Mono) -> bool {
        let Some(progress) = self.progress.as_ref().filter(|_| self.executing && self.is_primary(shard)) else {
            return false;
        };
        let is_current = progress.replicas.get(&to.member).is_some_and(|state| state.stream == Some(stream));
        let keeps_up = progress.keeps_up(to, ring, now, millis(ring.settings.copy_lag_ms_max));
        // Leases expire while the slots are being copied, so they rarely delay the freeze (rule R7).
        let gives_slots_away =
            self.source.frozen(now).is_some() || ring.moves.iter().any(|moved| moved.from == self.shard_id);
        // Rule R9.
        let awaits_replicas = ring.settings.acks == Acks::InSync;
        let is_sound = shard.has_in_sync(to) && !ring.differs(to.member);
        is_sound && is_current && keeps_up && !gives_slots_away && awaits_replicas
    }

    /// Ends a lease that its holder gave back, unless the holder has got a newer one since (rule R6).
    pub(super) fn on_read_lease_returned(&mut self, stream: StreamId, from: Holder) {
        self.end_read_leases(|holder, issued| (holder, issued.stream) == (from, stream));
    }

    pub(super) fn expire_read_leases(&mut self, now: Mono) {
        self.end_read_leases(|_, issued| issued.until <= now);
    }

    fn end_read_leases(&mut self, is_over: impl Fn(Holder, &Issued) -> bool) {
        if self.reads.issued.iter().any(|(holder, issued)| is_over(*holder, issued)) {
            self.reads.issued.retain(|holder, issued| !is_over(*holder, issued));
            self.forget_retired_replicas();
        }
    }

    /// Stops tracking retired replicas. Writes need the acknowledgements of one that still has a read lease.
    pub(super) fn forget_retired_replicas(&mut self) {
        let (Some(ring), Some(progress)) = (&self.view, &mut self.progress) else { return };
        progress.replicas.retain(|member, state| {
            ring.members.get(member).is_none_or(Member::is_active)
                || self.reads.is_issued_to(Holder { member: *member, boot: state.boot })
        });
    }

    /// The last record that every holder of a read lease has acknowledged in this epoch (rule R3).
    pub(super) fn held_by_readers(&self) -> Seq {
        let acked = |holder| self.progress.as_ref().and_then(|progress| progress.acked(holder)).unwrap_or_default();
        self.reads.holders().map(acked).min().unwrap_or(Seq(u64::MAX))
    }
}

// ---- as replica
impl MemberCore {
    /// Asks for a read lease if this replica has readers. The request follows each renewal of the primary's own lease,
    /// so it needs no timer and gets a long answer.
    pub(super) fn request_read_lease(&mut self, now: Mono, out: &mut Vec<Output>) {
        let is_wanted =
            now < self.reads.wanted_until && self.own_shard().is_some_and(|(_, shard)| shard.has_in_sync(self.me));
        if let Some(stream) = self.follow.stream.as_mut().filter(|_| is_wanted) {
            stream.read_lease.was_requested = true;
            out.push(Output::AskReadLease { stream: stream.id, asked_at: now });
        }
    }

    /// Records a read lease. It runs from the request, less the drift (rule R1).
    pub(super) fn on_read_lease(&mut self, id: StreamId, lease: ReadLease, now: Mono) {
        if let (Some(terms), Some(stream)) = (self.lease_terms(), self.follow.on_message(id, now)) {
            let until = LeaseTerms { length: lease.length, ..terms }.end(lease.asked_at, now);
            stream.read_lease.pending = Some((until, lease.ring, lease.end));
        }
    }

    /// Lets a read lease count once this replica has the ring and the log that it names (rule R8).
    pub(super) fn extend_read_lease(&mut self, ring: &Ring) {
        if let Some(Stream { read_lease: held, .. }) = &mut self.follow.stream
            && let Some((until, ..)) =
                held.pending.take_if(|(_, epoch, end)| ring.epoch >= *epoch && self.log.end >= *end)
        {
            held.until = held.until.max(until);
        }
    }

    /// Until when this replica may execute reads that must not be stale.
    pub(super) fn read_until(&self, shard: &Shard) -> Mono {
        let stream = self.follow.stream.as_ref().filter(|_| shard.has_in_sync(self.me));
        stream.map_or(Mono::ZERO, |stream| stream.read_lease.until)
    }

    /// Stops reading, and then gives the lease back in the last message of a stream (rule R6).
    pub(super) fn return_read_lease(&mut self, stream: &Stream, out: &mut Vec<Output>) {
        if stream.read_lease.was_requested {
            self.published.read_until = Mono::ZERO;
            out.extend([Output::Publish(self.published), Output::ReturnReadLease { stream: stream.id }]);
        }
    }
}
