//! As the source of slot moves: the streams to the targets, the freeze, the release.
//!
//! A primary gives slots away in four steps. It sends them to the target's primary. Once the target lacks little, it freezes them: requests
//! wait. Once its own in-sync set holds everything that ran there, it releases them. Then the ring gives them to the target, and requests are sent
//! there. Until that commit the slots are its own: whatever fails on the way, it serves them again. Rules M1 to M10 are those of "Slot moves" in
//! `docs/internals/protocol.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{
    Holder, Position, Ring, RingEpoch, Rule, Seq, Shard, ShardChange, ShardEpoch, ShardId, SlotMove, SlotRange, Version,
};

use super::{AfterPublish, MemberCore, MoveStart, Output, StreamId};
use crate::Mono;
use crate::time::millis;

/// After so long a source asks the ring to end its freeze. Twice as long after each freeze in vain, so that a slow ring does not keep the move
/// from ending, up to so many times.
const FREEZE_FIRST: Duration = Duration::from_millis(50);
const FREEZE_DOUBLINGS_MAX: u32 = 2;
/// The same where the target's disks have to sync before it takes the slots.
const FREEZE_DOUBLINGS_WITH_DISKS_MAX: u32 = 4;
/// The pause after a freeze in vain. Twice as long after each, up to so many times.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_DOUBLINGS_MAX: u32 = 5;
/// Replicas that owe an acknowledgement for longer would make clients wait for the release.
const PROMPT: Duration = Duration::from_millis(20);

/// A target's request for slots. It is kept until it can be answered: this member may be about to serve, or know an older ring.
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
    /// What the target lacks is little.
    is_close: bool,
    /// When these slots were frozen last.
    frozen_at: Mono,
}

/// Slots that this member does not serve, although they are its shard's.
#[derive(Clone, Copy, Debug)]
struct Freeze {
    slots: SlotRange,
    /// The freeze is over once the shard has another one (rule M2).
    epoch: ShardEpoch,
    version: Version,
    since: Mono,
    /// The last record that may be of these slots. None while commands may still run there.
    end: Option<Seq>,
    released_on: Option<StreamId>,
}

/// What a member knows as the source of moves.
#[derive(Debug, Default)]
pub(super) struct Source {
    asked: BTreeMap<SlotRange, Asked>,
    giving: BTreeMap<SlotRange, Giving>,
    /// One at a time: the commit that ends one ends all of its shard.
    freeze: Option<Freeze>,
    /// [`Output::Freeze`] was not answered yet. What answers it says nothing of a later freeze, so none begins before.
    is_stopping: bool,
    /// So many freezes in a row ended without the slots being taken.
    in_vain: u32,
    again_at: Mono,
}

enum Decision {
    /// It cannot be answered yet.
    Keep,
    Refuse,
    Open(MoveStart),
}

impl Source {
    pub(super) fn is_giving(&self) -> bool {
        !self.giving.is_empty()
    }

    /// The slots that requests have to wait for.
    pub(super) fn frozen(&self, now: Mono) -> Option<SlotRange> {
        let freeze = self.freeze.filter(|_| Rule::FreezeBeforeTake.holds())?;
        let is_over = !Rule::FreezeEndsByVersion.holds() && now.since(freeze.since) > FREEZE_FIRST;
        (!is_over).then_some(freeze.slots)
    }

    /// Only where a test dropped the rule that they are emptied after they were taken.
    pub(super) fn emptied_early(&self) -> Option<SlotRange> {
        let released = self.freeze.filter(|freeze| freeze.released_on.is_some())?;
        (!Rule::EmptyAfterTake.holds()).then_some(released.slots)
    }
}

impl MemberCore {
    /// Takes in a request, unless the same process has asked anew since.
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

    /// Nothing runs any more in slots that were frozen when [`Output::Freeze`] came.
    pub(super) fn on_frozen(&mut self, end: Seq) {
        self.source.is_stopping = false;
        if self.executing || self.draining {
            self.log.end = self.log.end.max(end);
        }
        if let Some(freeze) = &mut self.source.freeze {
            freeze.end = Some(end);
        }
    }

    /// Does everything for the moves away from this shard that the facts allow.
    pub(super) fn give_slots(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish) {
        self.end_freeze(shard, now);
        if ring.moves.iter().all(|moved| moved.from != self.shard_id) {
            // What held up a move that was given up says nothing of the next one.
            self.source.in_vain = 0;
        }
        self.close_moves(Some((ring, shard)), after);
        self.answer_targets(ring, shard, after);
        self.freeze_slots(ring, shard, now, after);
        self.release_slots(shard, after);
    }

    /// A freeze ends with the version of its shard, and only with that (rule M2).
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

    /// Closes the streams of moves that are over, or whose target has another primary. All of them where this member serves no shard.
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
        // The ring known here may be behind the target's. If it is not, the target soon hears that it was deposed, and hangs up.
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

    /// Freezes the slots of one move, where it is likely to end within moments: clients wait meanwhile.
    fn freeze_slots(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish) {
        let Source { asked: _, giving, freeze, is_stopping, in_vain: _, again_at } = &self.source;
        let is_idle = giving.is_empty() || freeze.is_some() || *is_stopping || now < *again_at;
        if is_idle || !self.may_freeze(ring, shard, now) {
            return;
        }
        let can_take = |slots: &SlotRange| {
            let to = ring.moves.iter().find(|other| other.slots == *slots).map(|found| found.to);
            to.is_some_and(|to| {
                ring.has_its_copies(to) && ring.shards.get(&to).is_some_and(|t| t.pending_from.is_none())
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

    /// Whether nothing is in sight that would end a freeze, or make it long.
    fn may_freeze(&self, ring: &Ring, shard: &Shard, now: Mono) -> bool {
        let Some(books) = self.books.as_ref().filter(|_| self.is_primary(shard)) else { return false };
        // A commit alone ends the freeze, and the ring's lease was renewed lately only if the ring has a leader.
        let lease = millis(ring.settings.lease_ms);
        let has_leader = self.lease.is_valid(shard.epoch, now.plus(lease / 2));
        let answer = books.all_answer_within(self.me, shard, now, PROMPT) || !Rule::ReleaseNeedsCopies.holds();
        has_leader && shard.pending_from.is_none() && books.adding.is_none() && answer
    }

    /// Releases frozen slots once every in-sync copy holds all that ran there (rule M3).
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

    /// What ends a freeze that takes too long: a change that only raises the shard's version. The target's primary is in no in-sync set of this
    /// shard. Like each change of a shard it names a version, so it does nothing if it comes late.
    pub(super) fn end_of_freeze(&self, ring: &Ring, now: Mono) -> Option<ShardChange> {
        let freeze = self.source.freeze.filter(|_| Rule::FreezeEndsByVersion.holds())?;
        let to = ring.moves.iter().find(|other| other.slots == freeze.slots)?.to;
        let has_disks = ring.members_of(to).any(|(_, member)| member.has_disk());
        let doublings_max = if has_disks { FREEZE_DOUBLINGS_WITH_DISKS_MAX } else { FREEZE_DOUBLINGS_MAX };
        let patience = FREEZE_FIRST * 2_u32.pow(self.source.in_vain.min(doublings_max));
        let target = ring.shards.get(&to)?.primary;
        (now.since(freeze.since) > patience).then_some(ShardChange::Remove(target))
    }

    /// Ends this side of every move.
    pub(super) fn give_no_more(&mut self, after: &mut AfterPublish) {
        self.source.freeze = None;
        self.close_moves(None, after);
        for (_, Asked { stream, from: to, .. }) in std::mem::take(&mut self.source.asked) {
            after.moves.push(Output::RefuseMove { stream, to });
        }
    }
}
