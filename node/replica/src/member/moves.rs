//! The source's side of a slot migration: the streams to the targets, the freeze and the release.
//!
//! A primary migrates slots in four steps. It sends their data to the target's primary. Once the target has nearly
//! caught up, it freezes them, and requests wait. Once its own in-sync set holds all their writes, it releases them.
//! Then the ring assigns them to the target, and requests are redirected. Until that commit the source owns the slots,
//! and resumes serving them after any failure. Rules M1 to M10 are under "Slot moves" in `docs/internals/protocol.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{
    Holder, Position, Ring, RingEpoch, Rule, Seq, Shard, ShardChange, ShardEpoch, ShardId, SlotMove, SlotRange, Version,
};

use super::{AfterPublish, MemberCore, MoveStart, Output, StreamId};
use crate::Mono;
use crate::time::millis;

/// After this long, a source asks the ring to end its freeze. The timeout doubles after each failed freeze, up to
/// [`FREEZE_DOUBLINGS_MAX`] times, so that a slow ring cannot keep the migration from finishing.
const FREEZE_FIRST: Duration = Duration::from_millis(50);
const FREEZE_DOUBLINGS_MAX: u32 = 2;
/// The limit on doublings when the target's disks have to sync before it takes the slots.
const FREEZE_DOUBLINGS_WITH_DISKS_MAX: u32 = 4;
/// The backoff after a failed freeze. It doubles after each failure, up to [`BACKOFF_DOUBLINGS_MAX`] times.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_DOUBLINGS_MAX: u32 = 5;
/// No freeze starts while a replica's acknowledgement is outstanding for longer, because clients would wait for the
/// release.
const PROMPT: Duration = Duration::from_millis(20);

/// A target's request for slots. It is queued until it can be answered, because this member may be about to serve or
/// have an older ring.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    pub(super) stream: StreamId,
    pub(super) from: Holder,
    pub(super) to: ShardId,
    pub(super) begun: RingEpoch,
    pub(super) epoch: ShardEpoch,
    pub(super) at: Option<Position>,
    pub(super) kept_after: Seq,
}

/// A stream to a target.
#[derive(Clone, Copy, Debug)]
struct Giving {
    stream: StreamId,
    to: Holder,
    begun: RingEpoch,
    /// The target has nearly caught up.
    is_close: bool,
    /// When these slots were frozen last.
    frozen_at: Mono,
}

/// Slots that this member's shard still owns, but that it has stopped serving for a migration.
#[derive(Clone, Copy, Debug)]
struct Freeze {
    slots: SlotRange,
    /// The freeze ends once the shard's epoch or version differs from these (rule M2).
    epoch: ShardEpoch,
    version: Version,
    since: Mono,
    /// The last record that can affect these slots. `None` while commands may still be running in them.
    end: Option<Seq>,
    released_on: Option<StreamId>,
}

/// A member's state as the source of slot migrations.
#[derive(Debug, Default)]
pub(super) struct Source {
    asked: BTreeMap<SlotRange, Asked>,
    giving: BTreeMap<SlotRange, Giving>,
    /// At most one at a time, because the commit that ends one freeze ends all freezes of the shard.
    freeze: Option<Freeze>,
    /// An [`Output::Freeze`] is unanswered. Its answer would not cover a later freeze, so no new freeze starts
    /// meanwhile.
    is_stopping: bool,
    /// How many consecutive freezes ended without the target taking the slots.
    in_vain: u32,
    again_at: Mono,
}

enum Decision {
    /// The request cannot be answered yet.
    Keep,
    Refuse,
    Open(MoveStart),
}

impl Source {
    pub(super) fn is_giving(&self) -> bool {
        !self.giving.is_empty()
    }

    /// The frozen slots, whose requests have to wait.
    pub(super) fn frozen(&self, now: Mono) -> Option<SlotRange> {
        let freeze = self.freeze.filter(|_| Rule::FreezeBeforeTake.holds())?;
        let is_over = !Rule::FreezeEndsByVersion.holds() && now.since(freeze.since) > FREEZE_FIRST;
        (!is_over).then_some(freeze.slots)
    }

    /// The released slots, but only when a test disables the rule that slots are emptied after `TakeSlots` commits.
    pub(super) fn emptied_early(&self) -> Option<SlotRange> {
        let released = self.freeze.filter(|freeze| freeze.released_on.is_some())?;
        (!Rule::EmptyAfterTake.holds()).then_some(released.slots)
    }
}

impl MemberCore {
    /// Queues a target's request, unless the same process has sent a newer one.
    pub(super) fn on_move_asked(&mut self, slots: SlotRange, asked: Asked, after: &mut AfterPublish) {
        let Asked { stream, from, .. } = asked;
        let waiting = self.source.asked.get(&slots).filter(|other| other.from == from).map(|other| other.stream);
        let open = self.source.giving.get(&slots).filter(|other| other.to == from).map(|other| other.stream);
        if waiting.max(open) >= Some(stream) {
            after.moves.push(Output::RefuseMove { stream, to: from });
        } else if let Some(Asked { stream, from: to, .. }) = self.source.asked.insert(slots, asked) {
            after.moves.push(Output::RefuseMove { stream, to });
        }
    }

    pub(super) fn on_move_reached(&mut self, stream: StreamId, from: Holder, is_close: bool) {
        let mut streams = self.source.giving.values_mut();
        if let Some(giving) = streams.find(|giving| (giving.stream, giving.to) == (stream, from)) {
            giving.is_close = is_close;
        }
    }

    pub(super) fn on_move_lost(&mut self, stream: StreamId, from: Holder) {
        self.source.asked.retain(|_, asked| (asked.stream, asked.from) != (stream, from));
        self.source.giving.retain(|_, giving| (giving.stream, giving.to) != (stream, from));
    }

    /// Called once no command is running in the slots that were frozen when [`Output::Freeze`] was emitted.
    pub(super) fn on_frozen(&mut self, end: Seq) {
        self.source.is_stopping = false;
        if self.executing || self.draining {
            self.log.end = self.log.end.max(end);
        }
        if let Some(freeze) = &mut self.source.freeze {
            freeze.end = Some(end);
        }
    }

    /// Advances all outgoing slot migrations.
    pub(super) fn give_slots(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish) {
        self.end_freeze(shard, now);
        if ring.moves.iter().all(|moved| moved.from != self.shard_id) {
            // Failures of an aborted migration must not delay the next one.
            self.source.in_vain = 0;
        }
        self.close_moves(Some((ring, shard)), after);
        self.answer_targets(ring, shard, after);
        self.freeze_slots(ring, shard, now, after);
        self.release_slots(shard, after);
    }

    /// Ends the freeze when the shard's version has changed, and only then (rule M2).
    fn end_freeze(&mut self, shard: &Shard, now: Mono) {
        let Some(freeze) = self.source.freeze else { return };
        if self.is_primary(shard) && (freeze.epoch, freeze.version) == (shard.epoch, shard.version) {
            return;
        }
        self.source.freeze = None;
        if SlotRange::difference(&[freeze.slots], &shard.slots).is_empty() {
            let pause = PAUSE_FIRST * 2_u32.pow(self.source.in_vain.min(PAUSE_DOUBLINGS_MAX));
            self.source.in_vain = self.source.in_vain.saturating_add(1);
            self.source.again_at = now.plus(pause);
        } else {
            self.source.in_vain = 0;
        }
    }

    /// Closes the streams of migrations that have ended or whose target has a new primary. Closes all of them if this
    /// member is not serving.
    pub(super) fn close_moves(&mut self, served: Option<(&Ring, &Shard)>, after: &mut AfterPublish) {
        let served = served.filter(|(_, shard)| self.is_primary(shard));
        self.source.giving.retain(|slots, giving| {
            let stands = served.is_some_and(|(ring, _)| {
                let same = |other: &&SlotMove| (other.slots, other.begun) == (*slots, giving.begun);
                let target = ring.moves.iter().find(same).and_then(|same| ring.shards.get(&same.to));
                target.is_some_and(|target| target.primary == giving.to)
            });
            if !stands {
                after.moves.push(Output::CloseMove { stream: giving.stream, to: giving.to });
            }
            stands
        });
    }

    fn answer_targets(&mut self, ring: &Ring, shard: &Shard, after: &mut AfterPublish) {
        for (slots, asked) in self.source.asked.clone() {
            let Asked { stream, from: to, begun, .. } = asked;
            match self.decide_move(slots, &asked, ring, shard) {
                Decision::Keep => continue,
                Decision::Refuse => after.moves.push(Output::RefuseMove { stream, to }),
                Decision::Open(start) => {
                    let giving = Giving { stream, to, begun, is_close: false, frozen_at: Mono::ZERO };
                    self.source.giving.insert(slots, giving);
                    after.moves.push(Output::OpenMove { stream, to, slots, start });
                }
            }
            self.source.asked.remove(&slots);
        }
    }

    fn decide_move(&self, slots: SlotRange, asked: &Asked, ring: &Ring, shard: &Shard) -> Decision {
        let Asked { stream: _, from, to, begun, epoch, at, kept_after } = *asked;
        if epoch < shard.epoch {
            return Decision::Refuse;
        }
        if epoch > shard.epoch || begun > ring.epoch {
            return Decision::Keep;
        }
        let wanted = SlotMove { slots, from: self.shard_id, to, begun };
        if !self.is_mine(shard) || !ring.moves.contains(&wanted) {
            return Decision::Refuse;
        }
        // The local ring may be older than the target's. Otherwise the requester soon learns that it was deposed, and
        // disconnects.
        if !self.is_primary(shard) || ring.shards.get(&to).is_none_or(|target| target.primary != from) {
            return Decision::Keep;
        }
        let is_beginning = |at: &Position| match Rule::ImportMatchesByEpoch.holds() {
            true => self.log.history.is_prefix(*at, self.log.end),
            false => at.seq <= self.log.end,
        };
        let known = at.filter(|at| at.seq >= kept_after && is_beginning(at));
        Decision::Open(known.map_or(MoveStart::Walk, MoveStart::After))
    }

    /// Freezes the slots of one migration, if it is likely to finish within moments. Clients wait during the freeze.
    fn freeze_slots(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish) {
        let Source { asked: _, giving, freeze, is_stopping, in_vain: _, again_at } = &self.source;
        let is_idle = giving.is_empty() || freeze.is_some() || *is_stopping || now < *again_at;
        if is_idle || !self.may_freeze(ring, shard, now) {
            return;
        }
        let can_take = |slots: &SlotRange| {
            let to = ring.moves.iter().find(|other| other.slots == *slots).map(|found| found.to);
            to.is_some_and(|to| {
                ring.has_enough_copies(to) && ring.shards.get(&to).is_some_and(|t| t.pending_from.is_none())
            })
        };
        let close = self.source.giving.iter_mut().filter(|(slots, giving)| giving.is_close && can_take(slots));
        let Some((slots, giving)) = close.min_by_key(|(_, giving)| giving.frozen_at) else { return };
        giving.frozen_at = now;
        let (epoch, version) = (shard.epoch, shard.version);
        self.source.freeze = Some(Freeze { slots: *slots, epoch, version, since: now, end: None, released_on: None });
        self.source.is_stopping = true;
        after.freeze = true;
    }

    /// Whether nothing foreseeable would abort a freeze or prolong it.
    fn may_freeze(&self, ring: &Ring, shard: &Shard, now: Mono) -> bool {
        let Some(books) = self.books.as_ref().filter(|_| self.is_primary(shard)) else { return false };
        // Only a ring commit ends a freeze. A recently renewed lease shows that the ring has a leader.
        let lease = millis(ring.settings.lease_ms);
        let has_leader = self.lease.is_valid(shard.epoch, now.plus(lease / 2));
        let answer = books.all_answer_within(self.me, shard, now, PROMPT) || !Rule::ReleaseNeedsCopies.holds();
        has_leader && shard.pending_from.is_none() && books.adding.is_none() && answer
    }

    /// Releases frozen slots once every in-sync copy holds all their writes (rule M3).
    fn release_slots(&mut self, shard: &Shard, after: &mut AfterPublish) {
        let (Some(books), Some(freeze)) = (&self.books, &mut self.source.freeze) else { return };
        let (Some(end), Some(giving)) = (freeze.end, self.source.giving.get(&freeze.slots)) else { return };
        let is_held = books.all_hold(self.me, shard, end) || !Rule::ReleaseNeedsCopies.holds();
        if is_held && freeze.released_on != Some(giving.stream) {
            freeze.released_on = Some(giving.stream);
            after.moves.push(Output::ReleaseMove {
                stream: giving.stream,
                to: giving.to,
                slots: freeze.slots,
                epoch: freeze.epoch,
                version: freeze.version,
                last: Position { epoch: self.log.history.epoch_at(end).unwrap_or_default(), seq: end },
            });
        }
    }

    /// The change that ends a freeze which takes too long. It removes the target's primary, which is never in this
    /// shard's in-sync set, so it only raises the shard's version. Like every shard change it is conditional on a
    /// version, so it has no effect if it arrives late.
    pub(super) fn end_of_freeze(&self, ring: &Ring, now: Mono) -> Option<ShardChange> {
        let freeze = self.source.freeze.filter(|_| Rule::FreezeEndsByVersion.holds())?;
        let to = ring.moves.iter().find(|other| other.slots == freeze.slots)?.to;
        let has_disks = ring.members_of(to).any(|(_, member)| member.has_disk());
        let doublings_max = if has_disks { FREEZE_DOUBLINGS_WITH_DISKS_MAX } else { FREEZE_DOUBLINGS_MAX };
        let patience = FREEZE_FIRST * 2_u32.pow(self.source.in_vain.min(doublings_max));
        let target = ring.shards.get(&to)?.primary;
        (now.since(freeze.since) > patience).then_some(ShardChange::Remove(target))
    }

    /// Stops all outgoing migrations.
    pub(super) fn give_no_more(&mut self, after: &mut AfterPublish) {
        self.source.freeze = None;
        self.close_moves(None, after);
        for (_, Asked { stream, from: to, .. }) in std::mem::take(&mut self.source.asked) {
            after.moves.push(Output::RefuseMove { stream, to });
        }
    }
}
