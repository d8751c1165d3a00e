//! Which slots this member serves, and what it empties because they are another shard's.

use std::time::Duration;

use ringmaster_ring::{Feature, Ring, RingEpoch, Rule, Shard, ShardEpoch, SlotRange};

use super::{AfterPublish, MemberCore, Output, SlotShares};
use crate::Mono;

/// After so long the gate may permit what it did not.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a client may take to flush all primaries of a cluster, one after the other.
const REMEMBERED: Duration = Duration::from_secs(60);

/// After slots were emptied, others wait for a moment.
const PAUSE_AFTER_EMPTYING: Duration = Duration::from_millis(2);

/// What [`SlotShares`] follow from: the ring, the frozen slots, and those that this member asked to take.
pub(super) type SharesOf = (RingEpoch, Option<SlotRange>, Option<SlotRange>);

/// Data in slots that the shard neither owns nor imports: what a move left behind.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    /// The epoch that this member serves. What an earlier primary emptied is not known.
    epoch: ShardEpoch,
    /// Slots that were emptied in it.
    clean: Vec<SlotRange>,
    /// What [`Output::Empty`] named, in which epoch, until it is answered.
    emptying: Option<(ShardEpoch, Vec<SlotRange>)>,
    /// The ring after which nothing more had to be emptied, and what is emptied early.
    settled: Option<(RingEpoch, Option<SlotRange>)>,
    again_at: Mono,
}

impl Leftovers {
    /// Whether some of these slots are being emptied: nothing may be taken in there before that is done.
    pub(super) fn is_emptying(&self, slots: SlotRange) -> bool {
        self.emptying.iter().flat_map(|(_, emptying)| emptying).any(|emptying| emptying.overlaps(&slots))
    }
}

/// Slots that have left this shard, and when this member saw that.
#[derive(Debug, Default)]
pub(super) struct Departed(Vec<(SlotRange, Mono)>);

impl Departed {
    pub(super) fn note(&mut self, before: &[SlotRange], after: &[SlotRange], now: Mono) {
        self.0.retain(|(_, left_at)| now.since(*left_at) < REMEMBERED);
        self.0.extend(SlotRange::difference(before, after).into_iter().map(|slots| (slots, now)));
    }
}

impl MemberCore {
    /// Slots that have left this shard lately and are still another one's. A client that flushes one primary after the other means these, too.
    #[must_use]
    pub fn slots_that_left(&self, now: Mono) -> Vec<SlotRange> {
        let lately = self.departed.0.iter().filter(|(_, left_at)| now.since(*left_at) < REMEMBERED);
        let left = lately.fold(Vec::new(), |left, (slots, _)| SlotRange::union(&left, &[*slots]));
        let shard = self.view.as_ref().and_then(|ring| ring.shards.get(&self.shard_id));
        SlotRange::difference(&left, shard.map(|shard| shard.slots.as_slice()).unwrap_or_default())
    }

    /// Tells the serving threads whose the slots are, if that is news. Slots that a proposal of this member may take are parked: it serves them
    /// once it sees the commit, and not before (rule M7).
    pub(super) fn share_slots(&mut self, ring: &Ring, now: Mono, out: &mut Vec<Output>) {
        let of = (ring.epoch, self.source.frozen(now), self.target.taking());
        if !ring.has(Feature::SlotMoves) || self.shares_of == Some(of) {
            return;
        }
        self.shares_of = Some(of);
        let (_, frozen, taking) = of;
        let (taking, served_early) = if Rule::ServeAfterTake.holds() { (taking, None) } else { (None, taking) };
        let own = ring.shards.get(&self.shard_id).map(|shard| shard.slots.as_slice()).unwrap_or_default();
        let own = SlotRange::union(own, served_early.as_slice());
        let parked = SlotRange::union(frozen.as_slice(), taking.as_slice());
        out.push(Output::Slots(SlotShares { ring: ring.epoch, served: SlotRange::difference(&own, &parked), parked }));
    }

    /// Has the slots emptied that are another shard's and not on their way here. Records of the log do it, so that no replica goes by a view
    /// of its own (rule M9).
    pub(super) fn empty_leftovers(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish) {
        let early = self.source.emptied_early();
        let settled = Some((ring.epoch, early));
        let empties = self.is_primary(shard) || !Rule::EmptyByLog.holds();
        let may = empties && ring.has(Feature::SlotMoves) && Rule::LeftoversAreEmptied.holds();
        let Leftovers { epoch, clean, emptying, settled: before, again_at } = &mut self.leftovers;
        if !may || *before == settled {
            return;
        }
        if *epoch != shard.epoch {
            *epoch = shard.epoch;
            clean.clear();
        }
        let imports = ring.moves.iter().filter(|other| other.to == self.shard_id);
        let imported: Vec<SlotRange> = imports.map(|import| import.slots).collect();
        let used = SlotRange::union(&shard.slots, &imported);
        // Before any waiting: an import may begin and be given up while other slots are emptied.
        *clean = SlotRange::difference(clean, &used);
        if emptying.is_some() || now < *again_at {
            return;
        }
        let kept = if Rule::ImportsAreNoLeftovers.holds() { used } else { shard.slots.clone() };
        let kept = SlotRange::difference(&kept, early.as_slice());
        let slots = SlotRange::difference(&SlotRange::difference(&[SlotRange::ALL], &kept), clean);
        if slots.is_empty() {
            *before = settled;
        } else {
            *emptying = Some((shard.epoch, slots.clone()));
            after.moves.push(Output::Empty { slots, ring: ring.epoch });
        }
    }

    pub(super) fn on_emptied(&mut self, is_done: bool, now: Mono) {
        let Leftovers { epoch, clean, emptying, settled: _, again_at } = &mut self.leftovers;
        match emptying.take() {
            Some((of, slots)) if is_done && of == *epoch => {
                *clean = SlotRange::union(clean, &slots);
                // Without some rules there is always something to be emptied.
                *again_at = now.plus(PAUSE_AFTER_EMPTYING);
            }
            Some(_) => *again_at = now.plus(PAUSE),
            None => {}
        }
    }
}
