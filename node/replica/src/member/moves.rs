//! The sending side of a slot migration: streaming the slots' data to the target shard, and ceasing to serve them.
//!
//! A primary migrates slots in four steps. It sends their data to the target shard's primary. Once the target has
//! nearly caught up, it freezes the slots: requests for them wait. Once its own in-sync set holds all their writes, it
//! releases them: it tells the target that it has stopped serving them. Then the ring assigns them to the target, and
//! requests are redirected. Until that commit the source shard owns the slots, and resumes serving them after any
//! failure. Rules M1 to M10 are under "Slot moves" in `docs/internals/protocol.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{
    Holder, Position, Ring, RingEpoch, Rule, Seq, Shard, ShardChange, ShardEpoch, ShardId, SlotMove, SlotRange, Version,
};

use super::{AfterPublish, MemberCore, MoveStart, Output, StreamId};
use crate::Mono;
use crate::time::millis;

/// After slots have been paused (frozen) for this long, the source shard asks the ring to let it serve them again. The
/// timeout doubles after each failed attempt, up to [`FREEZE_DOUBLINGS_MAX`] times, so that a slow ring cannot keep the
/// migration from finishing.
const FREEZE_TIMEOUT_FIRST: Duration = Duration::from_millis(50);
const FREEZE_DOUBLINGS_MAX: u32 = 2;
/// The limit on doublings when the target's disks have to sync before it takes the slots.
const FREEZE_DOUBLINGS_WITH_DISKS_MAX: u32 = 4;
/// How long to wait before pausing slots again, if the target shard did not take them during the last pause. It doubles
/// after each failure, up to [`BACKOFF_DOUBLINGS_MAX`] times.
const BACKOFF_FIRST: Duration = Duration::from_millis(50);
const BACKOFF_DOUBLINGS_MAX: u32 = 5;
/// Slots are not paused for migration while a replica's acknowledgement has been outstanding for longer than this,
/// because the pause would last until that replica catches up.
const ACK_DELAY_MAX: Duration = Duration::from_millis(20);

/// A target shard's request for slots. It is queued until it can be answered, because this member may be about to serve
/// or have an older ring.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotRequest {
    pub(super) stream: StreamId,
    pub(super) from: Holder,
    pub(super) to: ShardId,
    pub(super) begun: RingEpoch,
    pub(super) epoch: ShardEpoch,
    pub(super) at: Option<Position>,
    pub(super) kept_after: Seq,
}

/// A stream that sends migrating slots to the target shard.
#[derive(Clone, Copy, Debug)]
struct Export {
    stream: StreamId,
    to: Holder,
    begun: RingEpoch,
    /// The target has nearly caught up.
    is_close: bool,
    /// When these slots were last paused for the migration.
    frozen_at: Mono,
}

/// Slots that this member's shard still owns, but that it has stopped serving for a migration.
#[derive(Clone, Copy, Debug)]
struct Freeze {
    slots: SlotRange,
    /// The slots stay paused until the shard's epoch or version differs from these (rule M2).
    epoch: ShardEpoch,
    version: Version,
    since: Mono,
    /// The last record that can affect these slots. `None` while commands may still be running in them.
    end: Option<Seq>,
    released_on: Option<StreamId>,
}

/// A member's state as the sender in slot migrations.
#[derive(Debug, Default)]
pub(super) struct Source {
    requests: BTreeMap<SlotRange, SlotRequest>,
    exports: BTreeMap<SlotRange, Export>,
    /// The paused slots. There is at most one range at a time, because the ring commit that ends one pause would end
    /// all pauses in the shard.
    freeze: Option<Freeze>,
    /// An [`Output::Freeze`] is unanswered. Its answer would not cover slots that are paused later, so none are paused
    /// meanwhile.
    is_stopping: bool,
    /// How many times in a row slots were paused without the target shard taking them.
    failed_freezes: u32,
    retry_at: Mono,
}

enum Decision {
    /// The request cannot be answered yet.
    Defer,
    Refuse,
    Open(MoveStart),
}

impl Source {
    pub(super) fn is_exporting(&self) -> bool {
        !self.exports.is_empty()
    }

    /// The slots that are paused for migration, whose requests have to wait.
    pub(super) fn frozen(&self, now: Mono) -> Option<SlotRange> {
        let freeze = self.freeze.filter(|_| Rule::FreezeBeforeTake.holds())?;
        let is_over = !Rule::FreezeEndsByVersion.holds() && now.since(freeze.since) > FREEZE_TIMEOUT_FIRST;
        (!is_over).then_some(freeze.slots)
    }

    /// The slots that were offered to the target shard but not taken yet. Always `None` unless a test disables the rule
    /// that slots are emptied only after `TakeSlots` commits.
    pub(super) fn emptied_early(&self) -> Option<SlotRange> {
        let released = self.freeze.filter(|freeze| freeze.released_on.is_some())?;
        (!Rule::EmptyAfterTake.holds()).then_some(released.slots)
    }
}

impl MemberCore {
    /// Queues a target's request, unless the same process has sent a newer one.
    pub(super) fn on_move_asked(&mut self, slots: SlotRange, request: SlotRequest, after: &mut AfterPublish) {
        let SlotRequest { stream, from, .. } = request;
        let waiting = self.source.requests.get(&slots).filter(|other| other.from == from).map(|other| other.stream);
        let open = self.source.exports.get(&slots).filter(|other| other.to == from).map(|other| other.stream);
        if waiting.max(open) >= Some(stream) {
            after.moves.push(Output::RefuseMove { stream, to: from });
        } else if let Some(SlotRequest { stream, from: to, .. }) = self.source.requests.insert(slots, request) {
            after.moves.push(Output::RefuseMove { stream, to });
        }
    }

    pub(super) fn on_move_reached(&mut self, stream: StreamId, from: Holder, is_close: bool) {
        let mut streams = self.source.exports.values_mut();
        if let Some(export) = streams.find(|export| (export.stream, export.to) == (stream, from)) {
            export.is_close = is_close;
        }
    }

    pub(super) fn on_move_lost(&mut self, stream: StreamId, from: Holder) {
        self.source.requests.retain(|_, request| (request.stream, request.from) != (stream, from));
        self.source.exports.retain(|_, export| (export.stream, export.to) != (stream, from));
    }

    /// Called once no command is running in the slots that were paused when [`Output::Freeze`] was emitted.
    pub(super) fn on_frozen(&mut self, end: Seq) {
        self.source.is_stopping = false;
        self.on_log_end(end);
        if let Some(freeze) = &mut self.source.freeze {
            freeze.end = Some(end);
        }
    }

    /// Advances all outgoing slot migrations.
    pub(super) fn advance_exports(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish) {
        self.end_freeze(shard, now);
        if ring.moves.iter().all(|moved| moved.from != self.shard_id) {
            // Failures of an aborted migration must not delay the next one.
            self.source.failed_freezes = 0;
        }
        self.close_moves(Some((ring, shard)), after);
        self.answer_targets(ring, shard, after);
        self.freeze_slots(ring, shard, now, after);
        self.release_slots(shard, after);
    }

    /// Ends the pause of migrating slots when the shard's version has changed, and only then (rule M2).
    fn end_freeze(&mut self, shard: &Shard, now: Mono) {
        let Some(freeze) = self.source.freeze else { return };
        if self.is_primary(shard) && (freeze.epoch, freeze.version) == (shard.epoch, shard.version) {
            return;
        }
        self.source.freeze = None;
        if SlotRange::difference(&[freeze.slots], &shard.slots).is_empty() {
            let backoff = BACKOFF_FIRST * 2_u32.pow(self.source.failed_freezes.min(BACKOFF_DOUBLINGS_MAX));
            self.source.failed_freezes = self.source.failed_freezes.saturating_add(1);
            self.source.retry_at = now.plus(backoff);
        } else {
            self.source.failed_freezes = 0;
        }
    }

    /// Closes the streams of migrations that have ended or whose target has a new primary. Closes all of them if this
    /// member is not serving.
    pub(super) fn close_moves(&mut self, served: Option<(&Ring, &Shard)>, after: &mut AfterPublish) {
        let served = served.filter(|(_, shard)| self.is_primary(shard));
        self.source.exports.retain(|slots, export| {
            let is_active = served.is_some_and(|(ring, _)| {
                let same = |other: &&SlotMove| (other.slots, other.begun) == (*slots, export.begun);
                let target = ring.moves.iter().find(same).and_then(|same| ring.shards.get(&same.to));
                target.is_some_and(|target| target.primary == export.to)
            });
            if !is_active {
                after.moves.push(Output::CloseMove { stream: export.stream, to: export.to });
            }
            is_active
        });
    }

    fn answer_targets(&mut self, ring: &Ring, shard: &Shard, after: &mut AfterPublish) {
        for (slots, request) in self.source.requests.clone() {
            let SlotRequest { stream, from: to, begun, .. } = request;
            match self.decide_move(slots, &request, ring, shard) {
                Decision::Defer => continue,
                Decision::Refuse => after.moves.push(Output::RefuseMove { stream, to }),
                Decision::Open(start) => {
                    let export = Export { stream, to, begun, is_close: false, frozen_at: Mono::ZERO };
                    self.source.exports.insert(slots, export);
                    after.moves.push(Output::OpenMove { stream, to, slots, start });
                }
            }
            self.source.requests.remove(&slots);
        }
    }

    fn decide_move(&self, slots: SlotRange, request: &SlotRequest, ring: &Ring, shard: &Shard) -> Decision {
        let SlotRequest { stream: _, from, to, begun, epoch, at, kept_after } = *request;
        if epoch < shard.epoch {
            return Decision::Refuse;
        }
        if epoch > shard.epoch || begun > ring.epoch {
            return Decision::Defer;
        }
        let migration = SlotMove { slots, from: self.shard_id, to, begun };
        if !self.is_mine(shard) || !ring.moves.contains(&migration) {
            return Decision::Refuse;
        }
        // The local ring may be older than the target's. Otherwise the requester soon learns that it was deposed, and
        // disconnects.
        if !self.is_primary(shard) || ring.shards.get(&to).is_none_or(|target| target.primary != from) {
            return Decision::Defer;
        }
        let is_prefix = |at: &Position| match Rule::ImportMatchesByEpoch.holds() {
            true => self.log.history.is_prefix(*at, self.log.end),
            false => at.seq <= self.log.end,
        };
        let known = at.filter(|at| at.seq >= kept_after && is_prefix(at));
        Decision::Open(known.map_or(MoveStart::Walk, MoveStart::After))
    }

    /// Pauses the slots of one migration, if it is likely to finish within moments. Their clients wait meanwhile.
    fn freeze_slots(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish) {
        let Source { requests: _, exports, freeze, is_stopping, failed_freezes: _, retry_at } = &self.source;
        let is_idle = exports.is_empty() || freeze.is_some() || *is_stopping || now < *retry_at;
        if is_idle || !self.can_freeze(ring, shard, now) {
            return;
        }
        let can_take = |slots: &SlotRange| {
            let to = ring.moves.iter().find(|other| other.slots == *slots).map(|found| found.to);
            to.is_some_and(|to| {
                ring.has_enough_copies(to) && ring.shards.get(&to).is_some_and(|t| t.pending_from.is_none())
            })
        };
        let close = self.source.exports.iter_mut().filter(|(slots, export)| export.is_close && can_take(slots));
        let Some((slots, export)) = close.min_by_key(|(_, export)| export.frozen_at) else { return };
        export.frozen_at = now;
        let epoch = shard.epoch;
        let version = shard.version;
        self.source.freeze = Some(Freeze { slots: *slots, epoch, version, since: now, end: None, released_on: None });
        self.source.is_stopping = true;
        after.freeze = true;
    }

    /// Whether slots can be paused now: nothing foreseeable would abort the final step of the migration or prolong it.
    fn can_freeze(&self, ring: &Ring, shard: &Shard, now: Mono) -> bool {
        let Some(progress) = self.progress.as_ref().filter(|_| self.is_primary(shard)) else { return false };
        // Only a ring commit ends the pause. A recently renewed lease shows that the ring has a leader.
        let lease = millis(ring.settings.lease_ms);
        let has_leader = self.lease.is_valid(shard.epoch, now.plus(lease / 2));
        let is_prompt =
            progress.all_ack_within(self.me, shard, now, ACK_DELAY_MAX) || !Rule::ReleaseNeedsCopies.holds();
        // A replica with a read lease would go on reading the slots (rule R7).
        let has_readers = self.reads.are_issued();
        has_leader && shard.pending_from.is_none() && progress.adding.is_none() && is_prompt && !has_readers
    }

    /// Tells the target shard that it may take the paused slots, once every in-sync copy of this shard holds all their
    /// writes (rule M3).
    fn release_slots(&mut self, shard: &Shard, after: &mut AfterPublish) {
        let (Some(progress), Some(freeze)) = (&self.progress, &mut self.source.freeze) else { return };
        let (Some(end), Some(export)) = (freeze.end, self.source.exports.get(&freeze.slots)) else { return };
        let is_held = progress.all_hold(self.me, shard, end) || !Rule::ReleaseNeedsCopies.holds();
        if is_held && freeze.released_on != Some(export.stream) {
            freeze.released_on = Some(export.stream);
            after.moves.push(Output::ReleaseMove {
                stream: export.stream,
                to: export.to,
                slots: freeze.slots,
                epoch: freeze.epoch,
                version: freeze.version,
                last: Position { epoch: self.log.history.epoch_at(end).unwrap_or_default(), seq: end },
            });
        }
    }

    /// The change to propose when slots have been paused for too long. It "removes" the target shard's primary, which
    /// is never in this shard's in-sync set. So it only raises this shard's version, which ends the pause. Like every
    /// shard change it is conditional on a version, so it has no effect if it arrives late.
    pub(super) fn end_of_freeze(&self, ring: &Ring, now: Mono) -> Option<ShardChange> {
        let freeze = self.source.freeze.filter(|_| Rule::FreezeEndsByVersion.holds())?;
        let to = ring.moves.iter().find(|other| other.slots == freeze.slots)?.to;
        let has_disks = ring.members_of(to).any(|(_, member)| member.has_disk());
        let doublings_max = if has_disks { FREEZE_DOUBLINGS_WITH_DISKS_MAX } else { FREEZE_DOUBLINGS_MAX };
        let timeout = FREEZE_TIMEOUT_FIRST * 2_u32.pow(self.source.failed_freezes.min(doublings_max));
        let target = ring.shards.get(&to)?.primary;
        (now.since(freeze.since) > timeout).then_some(ShardChange::Remove(target))
    }

    /// Stops all outgoing migrations.
    pub(super) fn stop_exports(&mut self, after: &mut AfterPublish) {
        self.source.freeze = None;
        self.close_moves(None, after);
        for (_, SlotRequest { stream, from: to, .. }) in std::mem::take(&mut self.source.requests) {
            after.moves.push(Output::RefuseMove { stream, to });
        }
    }
}
