//! A primary's streams to its replicas, and the release that ends a handover.

use ringmaster_ring::{Feature, Holder, Position, Ring, Rule, Seq, Shard, ShardEpoch};

use super::books::ReplicaBook;
use super::{DiskAck, MemberCore, Output, RefuseReason, StreamId, StreamStart};
use crate::Mono;

/// A replica's request for a stream. It is queued until it can be answered, so that a handover's successor accepts its
/// replicas the moment it starts to serve.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subscription {
    pub(super) stream: StreamId,
    pub(super) from: Holder,
    pub(super) epoch: ShardEpoch,
    pub(super) last: Position,
    pub(super) may_discard: bool,
    pub(super) kept_after: Seq,
}

/// What to do with a request for a stream.
enum Decision {
    /// The request cannot be answered yet.
    Keep,
    Refuse(RefuseReason),
    Open(StreamStart),
}

impl MemberCore {
    /// Answers the queued stream requests that can be decided, and sends the handover release once running commands
    /// have finished.
    pub(super) fn tend_streams(&mut self, ring: &Ring, shard: &Shard, now: Mono, out: &mut Vec<Output>) {
        self.close_streams_of_frozen(shard, out);
        for subscription in self.subscriptions.values().copied().collect::<Vec<_>>() {
            let decision = self.decide(&subscription, ring, shard);
            let Subscription { stream, from: to, .. } = subscription;
            match decision {
                Decision::Keep => continue,
                Decision::Refuse(reason) => {
                    if reason == RefuseReason::MustLeave
                        && let Some(books) = &mut self.books
                    {
                        books.replicas.insert(to.member, ReplicaBook::refused(to.boot, stream, now));
                    }
                    out.push(Output::RefuseStream { stream, to, reason });
                }
                Decision::Open(start) => {
                    self.open(&subscription, start, now);
                    out.push(Output::OpenStream { stream, to, epoch: subscription.epoch, start });
                }
            }
            self.subscriptions.remove(&to.member);
        }
        self.release(shard, out);
    }

    /// Queues a replica's request, unless the same process has sent a newer one.
    pub(super) fn subscribe(&mut self, wanted: Subscription, out: &mut Vec<Output>) {
        let Subscription { stream, from, .. } = wanted;
        let waiting = self.subscriptions.get(&from.member).filter(|s| s.from == from).map(|s| s.stream);
        let book = self.books.as_ref().and_then(|books| books.replicas.get(&from.member));
        let newest = book.filter(|book| book.boot == from.boot).map(|book| book.newest);
        if waiting.max(newest) >= Some(stream) {
            out.push(Output::RefuseStream { stream, to: from, reason: RefuseReason::NotPrimary });
        } else {
            self.subscriptions.insert(from.member, wanted);
        }
    }

    fn decide(&self, wanted: &Subscription, ring: &Ring, shard: &Shard) -> Decision {
        let Subscription { from, epoch, .. } = *wanted;
        if epoch < shard.epoch {
            return Decision::Refuse(RefuseReason::NotPrimary);
        }
        match ring.members.get(&from.member) {
            Some(member) if member.is_active() && member.shard == Some(self.shard_id) => {
                // The local ring may be older than the replica's.
                if epoch > shard.epoch || member.boot() != Some(from.boot) {
                    return Decision::Keep;
                }
            }
            None if from.member >= ring.next_serial => return Decision::Keep,
            _ => return Decision::Refuse(RefuseReason::NotWanted),
        }
        if self.is_frozen(shard) && from == shard.primary {
            return self.decide_tail(wanted);
        }
        if !self.is_mine(shard) {
            return Decision::Refuse(RefuseReason::NotPrimary);
        }
        match &self.books {
            Some(books) if self.is_primary(shard) => {
                let needed = books.is_needed(self.me, shard, from);
                self.decide_start(wanted, needed, ring.has(Feature::UsageHints))
            }
            _ => Decision::Keep,
        }
    }

    /// Answers a successor that lost its stream before it held the last records.
    fn decide_tail(&self, wanted: &Subscription) -> Decision {
        if self.fits(wanted) {
            Decision::Open(StreamStart::After(wanted.last.seq))
        } else {
            Decision::Refuse(RefuseReason::NotPrimary)
        }
    }

    /// Decides where a replica's stream starts. A replica whose acknowledgements are needed must leave the in-sync set
    /// before a full sync (rule 2).
    fn decide_start(&self, wanted: &Subscription, needed: bool, has_usage: bool) -> Decision {
        let may_walk = wanted.may_discard && !needed;
        // Replaying the whole log would give an empty replica the same keys, but only a full sync carries their usage
        // hints.
        let prefers_walk = has_usage && may_walk && wanted.last.seq == Seq(0) && self.log.end > Seq(0);
        if self.fits(wanted) && !prefers_walk {
            Decision::Open(StreamStart::After(wanted.last.seq))
        } else if !may_walk && Rule::NoDiscardInSet.holds() {
            Decision::Refuse(RefuseReason::MustLeave)
        } else {
            Decision::Open(StreamStart::Walk)
        }
    }

    /// Whether the replica's log is a prefix of the local one, and the records after it are still readable.
    fn fits(&self, wanted: &Subscription) -> bool {
        let Subscription { last, kept_after, .. } = *wanted;
        last.seq >= kept_after && self.log.history.is_prefix(last, self.log.end)
    }

    fn open(&mut self, wanted: &Subscription, start: StreamStart, now: Mono) {
        let Some(books) = &mut self.books else { return };
        let Subscription { stream, from, last, .. } = *wanted;
        let before = books.replicas.get(&from.member).filter(|book| book.boot == from.boot);
        // Earlier acknowledgements of this epoch still count, unless the replica starts a full sync or holds less than
        // it acknowledged.
        let acked = before.and_then(|book| book.acked).filter(|acked| match start {
            StreamStart::After(_) => *acked <= last.seq,
            StreamStart::Walk => false,
        });
        let disk = before.and_then(|book| book.disk).filter(|_| acked.is_some());
        books.replicas.insert(from.member, ReplicaBook::opened(from.boot, stream, acked, disk, now));
    }

    pub(super) fn on_ack(
        &mut self,
        stream: StreamId,
        from: Holder,
        epoch: ShardEpoch,
        (seq, disk): (Seq, Option<DiskAck>),
        now: Mono,
        out: &mut Vec<Output>,
    ) {
        if let Some(books) = self.books.as_mut().filter(|books| books.epoch == epoch)
            && !books.ack(from, stream, seq, disk, now)
        {
            out.push(Output::CloseStream { stream, to: from });
        }
    }

    pub(super) fn replica_lost(&mut self, stream: StreamId, from: Holder, now: Mono) {
        if self.subscriptions.get(&from.member).is_some_and(|s| s.stream == stream && s.from == from) {
            self.subscriptions.remove(&from.member);
        }
        let book = self.books.as_mut().and_then(|books| books.replicas.get_mut(&from.member));
        if let Some(book) = book.filter(|book| book.boot == from.boot && book.stream == Some(stream)) {
            book.stream = None;
            book.lost_at = Some(now);
        }
        if self.released_on == Some(stream) {
            self.released_on = None;
        }
    }

    /// A frozen primary keeps only its successor's stream open, so that other replicas do not assume that it still
    /// serves.
    fn close_streams_of_frozen(&mut self, shard: &Shard, out: &mut Vec<Output>) {
        let keep = self.is_frozen(shard).then_some(shard.primary);
        let Some(books) = self.books.as_mut().filter(|books| books.epoch < shard.epoch) else { return };
        for (member, book) in &mut books.replicas {
            let to = Holder { member: *member, boot: book.boot };
            if keep != Some(to)
                && let Some(stream) = book.stream.take()
            {
                out.push(Output::CloseStream { stream, to });
            }
        }
    }

    /// Sends the successor its missing records and then the release, which confirms that this member no longer serves
    /// (rule 7).
    fn release(&mut self, shard: &Shard, out: &mut Vec<Output>) {
        // Rule 9: only a member that served in the epoch before releases.
        if !self.is_frozen(shard) || !Rule::StoppedReleases.holds() {
            return;
        }
        let to = shard.primary;
        let book = self.books.as_ref().and_then(|books| books.replicas.get(&to.member));
        let stream = book.filter(|book| book.boot == to.boot).and_then(|book| book.stream);
        if let Some(stream) = stream.filter(|stream| self.released_on != Some(*stream)) {
            self.released_on = Some(stream);
            out.push(Output::Release { stream, to, epoch: shard.epoch, last: self.log.position() });
        }
    }

    /// Drops the [`ReplicaProgress`](super::ReplicaProgress) of an epoch that has ended, and closes its streams.
    pub(super) fn close_books(&mut self, out: &mut Vec<Output>) {
        let Some(books) = self.books.take() else { return };
        for (member, book) in books.replicas {
            if let Some(stream) = book.stream {
                out.push(Output::CloseStream { stream, to: Holder { member, boot: book.boot } });
            }
        }
        self.released_on = None;
    }

    pub(super) fn refuse_all(&mut self, out: &mut Vec<Output>) {
        for (_, subscription) in std::mem::take(&mut self.subscriptions) {
            let Subscription { stream, from: to, .. } = subscription;
            out.push(Output::RefuseStream { stream, to, reason: RefuseReason::NotPrimary });
        }
    }
}
