//! A member's behaviour as replica: which primary it follows, which records it accepts, and when it discards its data.

use ringmaster_ring::{Holder, Member, Position, Ring, Rule, Seq, Shard, ShardEpoch};

use super::follow::Stage;
use super::log::Data;
use super::{AfterPublish, MemberCore, Output, RefuseReason, StreamId, StreamStart};
use crate::time::millis;
use crate::{History, Mono};

impl MemberCore {
    /// Maintains a stream to the primary that the ring names, and closes any other.
    pub(super) fn follow_primary(
        &mut self,
        ring: &Ring,
        shard: &Shard,
        now: Mono,
        after: &mut AfterPublish,
        out: &mut Vec<Output>,
    ) {
        let target = self.upstream(ring, shard);
        if let Some(stream) = self.follow.stream {
            let is_current = target == Some(stream.primary) && stream.epoch == shard.epoch;
            // In a handover, the old primary's stream still brings its last records and its report that it has stopped.
            let tail = target == Some(stream.primary) && self.is_mine(shard) && stream.stage == Stage::Following;
            if !is_current && !tail {
                self.unfollow(out);
                self.follow.retry_now();
            } else if self.follow.is_silent(now) {
                self.unfollow(out);
                self.follow.back_off(now);
            }
        }
        if self.follow.stream.is_some() || !self.log.is_applied() || self.is_primary(shard) {
            return;
        }
        if self.log.data == Data::Partial {
            // A partial full sync is useless, and none of it was acknowledged.
            return self.discard(after, out);
        }
        let Some(primary) = target else { return };
        if let Some(stream) = self.follow.begin(primary, shard.epoch, now) {
            let last = self.log.position();
            let may_discard = self.may_discard(shard, shard.epoch);
            out.push(Output::Follow { stream, primary, epoch: shard.epoch, last, may_discard });
        }
    }

    fn upstream(&self, ring: &Ring, shard: &Shard) -> Option<Holder> {
        let announced = |holder: &Holder| ring.members.get(&holder.member).and_then(Member::boot) == Some(holder.boot);
        let source = if self.is_mine(shard) { shard.pending_from? } else { shard.primary };
        let is_pinned = self.is_disk_pinned() || self.keeps_stale_copy(ring, shard);
        (announced(&self.me) && announced(&source) && source.member != self.me.member && !is_pinned).then_some(source)
    }

    /// Whether the shard may resume from this member's data. A primary that was declared gone may still run, and must
    /// not order a full sync (rule S1).
    fn keeps_stale_copy(&self, ring: &Ring, shard: &Shard) -> bool {
        !shard.has_in_sync(self.me) && !ring.has_live_copy(shard)
    }

    /// The position of the stale copy that this member keeps for its shard, or 0:0 if it has no complete copy (rule S2).
    /// `None` until it knows that no in-sync copy is left, and what its own data is.
    #[must_use]
    pub fn stale_position(&self) -> Option<Position> {
        let ring = self.view.as_ref()?;
        let is_settled = !self.is_loading() && !self.executing && !self.draining && self.log.is_applied();
        (is_settled && self.keeps_stale_copy(ring, ring.shards.get(&self.shard_id)?))
            .then(|| if self.log.data == Data::Whole { self.log.position() } else { Position::default() })
    }

    /// Whether this replica may discard its data: it has seen itself outside the in-sync set in this epoch, or has no
    /// data (rule 2).
    fn may_discard(&self, shard: &Shard, epoch: ShardEpoch) -> bool {
        let outside = shard.epoch == epoch && !shard.has_in_sync(self.me);
        outside || self.log.is_empty() || !Rule::NoDiscardInSet.holds()
    }

    pub(super) fn unfollow(&mut self, out: &mut Vec<Output>) {
        if let Some(stream) = self.follow.stream.take() {
            self.return_read_lease(&stream, out);
            out.push(Output::Unfollow { stream: stream.id });
        }
    }

    /// Closes a stream that delivered an unexpected message.
    fn abort_stream(&mut self, now: Mono, out: &mut Vec<Output>) {
        self.unfollow(out);
        self.follow.back_off(now);
    }

    pub(super) fn on_accepted(
        &mut self,
        id: StreamId,
        epoch: ShardEpoch,
        start: StreamStart,
        now: Mono,
        after: &mut AfterPublish,
        out: &mut Vec<Output>,
    ) {
        let may_discard = self.view.as_ref().and_then(|ring| ring.shards.get(&self.shard_id));
        let may_discard = may_discard.is_some_and(|shard| self.may_discard(shard, epoch));
        let whole = self.log.data == Data::Whole && self.log.is_applied();
        let Some(stream) = self.follow.on_message(id, now) else { return };
        if stream.stage != Stage::Requested || stream.epoch != epoch || epoch < self.accepted || !whole {
            return self.abort_stream(now, out);
        }
        match start {
            StreamStart::After(seq) if seq == self.log.end => {
                stream.stage = Stage::Following;
                self.accept_epoch(epoch, out);
                self.acknowledge(out);
            }
            StreamStart::Walk if may_discard && self.log.is_empty() => {
                stream.stage = Stage::Scanning;
                self.accept_epoch(epoch, out);
                self.begin_scan(id, out);
            }
            StreamStart::Walk if may_discard => {
                stream.stage = Stage::Clearing;
                self.accept_epoch(epoch, out);
                self.discard(after, out);
            }
            StreamStart::After(_) | StreamStart::Walk => self.abort_stream(now, out),
        }
    }

    /// Accepts `epoch`, after which this member rejects all older epochs.
    fn accept_epoch(&mut self, epoch: ShardEpoch, out: &mut Vec<Output>) {
        if epoch > self.accepted {
            self.accepted = epoch;
            self.survived = self.survived.max(self.replica_mark());
            self.primary_mark = Seq(0);
            self.close_progress(out);
        }
    }

    pub(super) fn on_refused(&mut self, id: StreamId, reason: RefuseReason, now: Mono) {
        if self.follow.on_message(id, now).is_some() {
            match reason {
                // A newer ring cancels the backoff: it may name another primary, or remove this member from the in-sync
                // set.
                RefuseReason::NotPrimary | RefuseReason::MustLeave | RefuseReason::NotWanted => {
                    self.follow.back_off(now)
                }
            }
        }
    }

    /// Returns whether the records are to be applied.
    #[allow(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn on_records(
        &mut self,
        id: StreamId,
        epoch: ShardEpoch,
        entry_epoch: ShardEpoch,
        (first, last): (Seq, Seq),
        committed: Seq,
        now: Mono,
        out: &mut Vec<Output>,
    ) -> bool {
        let whole = self.log.data == Data::Whole;
        let fits = whole && entry_epoch <= epoch && self.log.continues_with(entry_epoch, first, last);
        let Some(stream) = self.follow.on_message(id, now) else { return false };
        if stream.stage != Stage::Following || !stream.allows_epoch(epoch) || !fits {
            self.abort_stream(now, out);
            return false;
        }
        stream.primary_end = stream.primary_end.max(last);
        self.primary_mark = self.primary_mark.max(committed);
        self.log.allow(entry_epoch, first, last);
        out.push(Output::Apply { stream: id, first, last });
        true
    }

    pub(super) fn on_heartbeat(
        &mut self,
        id: StreamId,
        epoch: ShardEpoch,
        end: Seq,
        committed: Seq,
        now: Mono,
        out: &mut Vec<Output>,
    ) {
        let Some(stream) = self.follow.on_message(id, now) else { return };
        if !stream.allows_epoch(epoch) {
            return self.abort_stream(now, out);
        }
        stream.primary_end = stream.primary_end.max(end);
        if stream.stage == Stage::Following {
            self.primary_mark = self.primary_mark.max(committed);
            self.acknowledge(out);
        }
    }

    pub(super) fn on_applied(&mut self, last: Position, out: &mut Vec<Output>) {
        if self.log.data == Data::Whole {
            self.log.mark_applied(last.seq);
            self.acknowledge(out);
        }
    }

    /// Sends the primary an acknowledgement of this member's progress, under the stream's epoch.
    pub(super) fn acknowledge(&self, out: &mut Vec<Output>) {
        if let Some(stream) = self.follow.stream.filter(|stream| stream.stage == Stage::Following) {
            let to = stream.primary;
            let epoch = stream.epoch;
            let seq = self.ackable(Rule::AcksFollowSync);
            out.push(Output::SendAck { stream: stream.id, to, epoch, seq, disk: self.disk_ack() });
        }
    }

    pub(super) fn on_scan_done(
        &mut self,
        id: StreamId,
        epoch: ShardEpoch,
        end: Position,
        history: History,
        now: Mono,
        out: &mut Vec<Output>,
    ) {
        let consistent = history.epoch_at(end.seq) == Some(end.epoch);
        let Some(stream) = self.follow.on_message(id, now) else { return };
        if stream.stage != Stage::Scanning || stream.epoch != epoch || !consistent {
            return self.abort_stream(now, out);
        }
        stream.stage = Stage::Following;
        self.log.reset(history, end.seq);
        self.acknowledge(out);
    }

    pub(super) fn on_discarded(&mut self, out: &mut Vec<Output>) {
        if self.log.data != Data::Discarding {
            return;
        }
        self.log.reset(History::new(), Seq(0));
        if let Some(stream) = self.follow.stream.as_mut().filter(|stream| stream.stage == Stage::Clearing) {
            stream.stage = Stage::Scanning;
            let id = stream.id;
            self.begin_scan(id, out);
        }
    }

    fn begin_scan(&mut self, stream: StreamId, out: &mut Vec<Output>) {
        self.log.data = Data::Partial;
        self.begin_lineage();
        out.push(Output::BeginScan { stream });
    }

    /// Records the old primary's report that it has stopped executing. The report may arrive before this member sees
    /// the handover in the ring, and takes effect only then.
    pub(super) fn on_release(&mut self, id: StreamId, epoch: ShardEpoch, last: Position, now: Mono) {
        if let Some(stream) = self.follow.on_message(id, now)
            && stream.allows_epoch(epoch)
        {
            self.release = Some((stream.primary, epoch, last));
        }
    }

    /// The last local record that the primary has reported as committed (rules 8 and 15).
    pub(super) fn replica_mark(&self) -> Seq {
        if Rule::FormerAnswersByMark.holds() { self.primary_mark.min(self.log.end) } else { self.log.end }
    }

    /// Until when this replica may answer READONLY reads. It must be in sync, and have a recent message from this
    /// epoch's primary.
    pub(super) fn fresh_until(&self, ring: &Ring, shard: &Shard) -> Mono {
        let stream = self.follow.stream.filter(|stream| stream.stage == Stage::Following);
        match stream {
            Some(stream) if shard.has_in_sync(self.me) => stream.fresh_at.plus(millis(ring.settings.copy_fresh_ms)),
            _ => Mono::ZERO,
        }
    }
}
