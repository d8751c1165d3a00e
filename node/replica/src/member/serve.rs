//! A primary's streams to its replicas, and the message that tells its successor in a handover to start serving.

use ringmaster_ring::{Holder, Position, Ring, Rule, Seq, Shard, ShardEpoch};

use super::progress::ReplicaState;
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
    Defer,
    Refuse(RefuseReason),
    Open(StreamStart),
}

impl MemberCore {
    /// Answers the queued stream requests that can be decided. In a handover, also tells the new primary that this
    /// member has stopped, once running commands have finished.
    pub(super) fn advance_streams(&mut self, ring: &Ring, shard: &Shard, now: Mono, out: &mut Vec<Output>) {
        self.close_streams_of_frozen(shard, out);
        for subscription in self.subscriptions.values().copied().collect::<Vec<_>>() {
            let decision = self.decide(&subscription, ring, shard);
            let Subscription { stream, from: to, .. } = subscription;
            match decision {
                Decision::Defer => continue,
                Decision::Refuse(reason) => {
                    if reason == RefuseReason::MustLeave
                        && let Some(progress) = &mut self.progress
                    {
                        progress.replicas.insert(to.member, ReplicaState::refused(to.boot, stream, now));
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
    pub(super) fn subscribe(&mut self, request: Subscription, out: &mut Vec<Output>) {
        let Subscription { stream, from, .. } = request;
        let waiting = self.subscriptions.get(&from.member).filter(|s| s.from == from).map(|s| s.stream);
        let state = self.progress.as_ref().and_then(|progress| progress.replicas.get(&from.member));
        let newest = state.filter(|state| state.boot == from.boot).map(|state| state.newest);
        if waiting.max(newest) >= Some(stream) {
            out.push(Output::RefuseStream { stream, to: from, reason: RefuseReason::NotPrimary });
        } else {
            self.subscriptions.insert(from.member, request);
        }
    }

    fn decide(&self, request: &Subscription, ring: &Ring, shard: &Shard) -> Decision {
        let Subscription { from, epoch, .. } = *request;
        if epoch < shard.epoch {
            return Decision::Refuse(RefuseReason::NotPrimary);
        }
        match ring.members.get(&from.member) {
            Some(member) if member.is_active() && member.shard == Some(self.shard_id) => {
                // The local ring may be older than the replica's.
                if epoch > shard.epoch || member.boot() != Some(from.boot) {
                    return Decision::Defer;
                }
            }
            None if from.member >= ring.next_serial => return Decision::Defer,
            _ => return Decision::Refuse(RefuseReason::NotWanted),
        }
        if self.is_frozen(shard) && from == shard.primary {
            return self.decide_tail(request);
        }
        if !self.is_mine(shard) {
            return Decision::Refuse(RefuseReason::NotPrimary);
        }
        match &self.progress {
            Some(progress) if self.is_primary(shard) => {
                let needed = progress.is_needed(self.me, shard, from);
                self.decide_start(request, needed)
            }
            _ => Decision::Defer,
        }
    }

    /// Answers the new primary of a handover, if it lost its stream before it had received this member's last records.
    fn decide_tail(&self, request: &Subscription) -> Decision {
        if self.can_resume(request) {
            Decision::Open(StreamStart::After(request.last.seq))
        } else {
            Decision::Refuse(RefuseReason::NotPrimary)
        }
    }

    /// Decides where a replica's stream starts. A replica whose acknowledgements are needed must leave the in-sync set
    /// before a full sync (rule 2).
    fn decide_start(&self, request: &Subscription, needed: bool) -> Decision {
        let may_scan = request.may_discard && !needed;
        // Replaying the whole log would give an empty replica the same keys, but only a full sync carries the usage
        // statistics that eviction relies on.
        let prefers_scan = may_scan && request.last.seq == Seq(0) && self.log.end > Seq(0);
        if self.can_resume(request) && !prefers_scan {
            Decision::Open(StreamStart::After(request.last.seq))
        } else if !may_scan && Rule::NoDiscardInSet.holds() {
            Decision::Refuse(RefuseReason::MustLeave)
        } else {
            Decision::Open(StreamStart::Walk)
        }
    }

    /// Whether the replica's log is a prefix of the local one, and the records after it are still readable.
    fn can_resume(&self, request: &Subscription) -> bool {
        let Subscription { last, kept_after, .. } = *request;
        last.seq >= kept_after && self.log.history.is_prefix(last, self.log.end)
    }

    fn open(&mut self, request: &Subscription, start: StreamStart, now: Mono) {
        let Some(progress) = &mut self.progress else { return };
        let Subscription { stream, from, last, .. } = *request;
        let before = progress.replicas.get(&from.member).filter(|state| state.boot == from.boot);
        // Earlier acknowledgements of this epoch still count, unless the replica starts a full sync or holds less than
        // it acknowledged.
        let acked = before.and_then(|state| state.acked).filter(|acked| match start {
            StreamStart::After(_) => *acked <= last.seq,
            StreamStart::Walk => false,
        });
        let disk = before.and_then(|state| state.disk).filter(|_| acked.is_some());
        progress.replicas.insert(from.member, ReplicaState::opened(from.boot, stream, acked, disk, now));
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
        if let Some(progress) = self.progress.as_mut().filter(|progress| progress.epoch == epoch)
            && !progress.ack(from, stream, seq, disk, now)
        {
            out.push(Output::CloseStream { stream, to: from });
        }
    }

    pub(super) fn replica_lost(&mut self, stream: StreamId, from: Holder, now: Mono) {
        if self.subscriptions.get(&from.member).is_some_and(|s| s.stream == stream && s.from == from) {
            self.subscriptions.remove(&from.member);
        }
        let state = self.progress.as_mut().and_then(|progress| progress.replicas.get_mut(&from.member));
        if let Some(state) = state.filter(|state| state.boot == from.boot && state.stream == Some(stream)) {
            state.stream = None;
            state.lost_at = Some(now);
        }
        if self.released_on == Some(stream) {
            self.released_on = None;
        }
    }

    /// During a handover, the old primary keeps only the new primary's stream open, so that other replicas do not
    /// assume that it still serves. A replica with a read lease needs its stream to give the lease back.
    fn close_streams_of_frozen(&mut self, shard: &Shard, out: &mut Vec<Output>) {
        let keep = self.is_frozen(shard).then_some(shard.primary);
        let Some(progress) = self.progress.as_mut().filter(|progress| progress.epoch < shard.epoch) else { return };
        for (member, state) in &mut progress.replicas {
            let to = Holder { member: *member, boot: state.boot };
            if keep != Some(to)
                && !self.reads.is_issued_to(to)
                && let Some(stream) = state.stream.take()
            {
                out.push(Output::CloseStream { stream, to });
            }
        }
    }

    /// Sends the new primary its missing records, and then the message that this member no longer serves (rule 7).
    fn release(&mut self, shard: &Shard, out: &mut Vec<Output>) {
        // Rule 9: only the previous epoch's primary may send this message.
        if !self.is_frozen(shard) || !Rule::StoppedReleases.holds() {
            return;
        }
        let to = shard.primary;
        // The new primary knows nothing of the other replicas' read leases (rule R5).
        if self.reads.holders().any(|holder| holder != to) {
            return;
        }
        let state = self.progress.as_ref().and_then(|progress| progress.replicas.get(&to.member));
        let stream = state.filter(|state| state.boot == to.boot).and_then(|state| state.stream);
        if let Some(stream) = stream.filter(|stream| self.released_on != Some(*stream)) {
            self.released_on = Some(stream);
            out.push(Output::Release { stream, to, epoch: shard.epoch, last: self.log.position() });
        }
    }

    /// Drops the [`ReplicaProgress`](super::ReplicaProgress) of an epoch that has ended, and closes its streams.
    pub(super) fn close_progress(&mut self, out: &mut Vec<Output>) {
        let Some(progress) = self.progress.take() else { return };
        for (member, state) in progress.replicas {
            if let Some(stream) = state.stream {
                out.push(Output::CloseStream { stream, to: Holder { member, boot: state.boot } });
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
