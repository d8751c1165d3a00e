//! Decides which slots this member serves, and deletes the stale data of slots that belong to other shards.

use std::time::Duration;

use ringmaster_ring::{Ring, RingEpoch, Rule, Shard, ShardEpoch, SlotRange};

use super::{AfterPublish, MemberCore, Output, SlotShares};
use crate::Mono;

/// How long to wait before retrying a deletion that the gate did not permit.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The pause between emptying one set of slots and the next.
const PAUSE_AFTER_EMPTYING: Duration = Duration::from_millis(2);

/// The inputs that determine [`SlotShares`]: the ring's epoch, the outgoing slots that are paused, and the slots of a
/// pending `TakeSlots`.
pub(super) type SharesKey = (RingEpoch, Option<SlotRange>, Option<SlotRange>);

/// Tracks the deletion of stale data, which migrations leave in slots that the shard neither owns nor imports.
#[derive(Debug, Default)]
pub(super) struct StaleSlots {
    /// The epoch that this member serves. It does not know which slots earlier primaries emptied.
    epoch: ShardEpoch,
    /// The slots that were emptied in this epoch.
    clean: Vec<SlotRange>,
    /// The epoch and slots of the unanswered [`Output::Empty`], if any.
    emptying: Option<(ShardEpoch, Vec<SlotRange>)>,
    /// The last ring epoch in which nothing was left to empty, with the result of `Source::emptied_early` at that time.
    settled: Option<(RingEpoch, Option<SlotRange>)>,
    retry_at: Mono,
}

impl StaleSlots {
    /// Whether any of these slots are being emptied. No import into them may start until that is done.
    pub(super) fn is_emptying(&self, slots: SlotRange) -> bool {
        self.emptying.iter().flat_map(|(_, emptying)| emptying).any(|emptying| emptying.overlaps(&slots))
    }
}

impl MemberCore {
    /// The slots that have left this shard and have not returned. A client's flush of this shard must empty them too.
    #[must_use]
    pub fn former_slots(&self) -> Vec<SlotRange> {
        let Some(shard) = self.view.as_ref().and_then(|ring| ring.shards.get(&self.shard_id)) else {
            return Vec::new();
        };
        SlotRange::difference(&SlotRange::union(&shard.former_slots, &self.owned_earlier), &shard.slots)
    }

    /// Publishes slot ownership to the serving threads, if it has changed. Requests for the slots of a pending
    /// `TakeSlots` wait until this member sees that command committed (rule M7).
    pub(super) fn share_slots(&mut self, ring: &Ring, now: Mono, out: &mut Vec<Output>) {
        let key = (ring.epoch, self.source.frozen(now), self.target.taking());
        if self.shares_key == Some(key) {
            return;
        }
        self.shares_key = Some(key);
        let (_, frozen, taking) = key;
        let (taking, served_early) = if Rule::ServeAfterTake.holds() { (taking, None) } else { (None, taking) };
        let own = ring.shards.get(&self.shard_id).map(|shard| shard.slots.as_slice()).unwrap_or_default();
        let own = SlotRange::union(own, served_early.as_slice());
        let parked = SlotRange::union(frozen.as_slice(), taking.as_slice());
        out.push(Output::Slots(SlotShares { ring: ring.epoch, served: SlotRange::difference(&own, &parked), parked }));
    }

    /// Empties the slots that belong to other shards and are not being imported. This goes through log records, so that
    /// no replica acts on its own view of the ring (rule M9).
    pub(super) fn empty_stale_slots(&mut self, ring: &Ring, shard: &Shard, now: Mono, after: &mut AfterPublish) {
        let early = self.source.emptied_early();
        let settled = Some((ring.epoch, early));
        let empties = self.is_primary(shard) || !Rule::EmptyByLog.holds();
        let is_enabled = empties && Rule::LeftoversAreEmptied.holds();
        let StaleSlots { epoch, clean, emptying, settled: before, retry_at } = &mut self.stale_slots;
        if !is_enabled || *before == settled {
            return;
        }
        if *epoch != shard.epoch {
            *epoch = shard.epoch;
            clean.clear();
        }
        let imports = ring.moves.iter().filter(|other| other.to == self.shard_id);
        let imported: Vec<SlotRange> = imports.map(|import| import.slots).collect();
        let used = SlotRange::union(&shard.slots, &imported);
        // Do this before the early return below: an import may start and be aborted while other slots are being
        // emptied.
        *clean = SlotRange::difference(clean, &used);
        if emptying.is_some() || now < *retry_at {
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
        let StaleSlots { epoch, clean, emptying, settled: _, retry_at } = &mut self.stale_slots;
        match emptying.take() {
            Some((emptied_in, slots)) if is_done && emptied_in == *epoch => {
                *clean = SlotRange::union(clean, &slots);
                // When a test disables certain rules, there is always something to empty, so pause between rounds.
                *retry_at = now.plus(PAUSE_AFTER_EMPTYING);
            }
            Some(_) => *retry_at = now.plus(RETRY_DELAY),
            None => {}
        }
    }
}
