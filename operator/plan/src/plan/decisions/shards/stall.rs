//! Handles slot migrations that stall because their target is full: more was written meanwhile, their slots are larger
//! than average, or too few keys have a TTL.
//!
//! A stalled migration is aborted, so that the target drops the incoming data and has room for its clients again. The
//! measured size is stored in the status, because the original estimate would restart the migration immediately.

use ringmaster_ring::{Command, Ring, ShardId, Slot};

use super::capacity::{Capacity, EvictionScope, Shortage};
use crate::crd::StallReport;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::migrations::{self, Migration};
use crate::plan::facts::rounding::whole_seconds;
use crate::plan::facts::view::View;

/// How long a migration to a full target may make no progress. The target's eviction may lag, or keys may be about to
/// be freed.
const STALL_TIMEOUT_S: i64 = 10;

/// Aborts the migrations that have stalled for too long. Returns the first shortage that keeps new migrations from
/// starting.
pub(super) fn reconcile(
    view: &View<'_>,
    ring: &Ring,
    room: &Capacity,
    moving: &[Migration],
    draft: &mut Draft,
) -> Option<Shortage> {
    let open_stalls: Vec<&StallReport> =
        view.last_status.stalls().iter().filter(|stall| is_open(ring, stall)).collect();
    let mut shortages = Vec::new();
    for moved in moving {
        let former = open_stalls.iter().copied().find(|stall| is_for(stall, moved));
        let Some(shortage) = room.shortage_of(moved) else {
            let is_kept = |stall: &&StallReport| stall.given_up || room.unknown(moved).is_some();
            draft.stalls.extend(former.filter(is_kept).cloned());
            continue;
        };
        let mut stall = measure(view, ring, room, moved, former);
        // With an `allkeys` policy, `memory.max` may have been lowered during the migration, and the source has then
        // evicted as much. The first stall therefore records a size of 0, so that the migration is retried. Later
        // stalls record the measured size.
        if shortage.evicts == EvictionScope::AnyKey
            && former.is_none_or(|former| !former.given_up && former.needed_bytes == 0)
        {
            stall.needed_bytes = 0;
        }
        stall.tier_exhausted = shortage.is_tier_exhausted && shortage.evicts == EvictionScope::Nothing;
        let is_over = view.seconds_since(stall.since.0) >= STALL_TIMEOUT_S || room.refuses_writes(moved.to);
        if is_over {
            let Migration { slots, from, to } = *moved;
            let first = slots.first;
            let last = slots.last;
            let why = format!(
                "Aborting the migration of slots {first} to {last}: they stay in shard {from} until shard {to} has room."
            );
            draft.propose_on_both(from, to, Command::AbortMove { slots }, why);
        }
        // Even in normal operation, a shard that evicts keys may exceed its limit for a moment.
        if is_over || shortage.evicts == EvictionScope::Nothing {
            shortages.push(shortage);
        }
        draft.stalls.push(stall);
    }
    for stall in open_stalls.into_iter().filter(|stall| !moving.iter().any(|moved| is_for(stall, moved))) {
        shortages.extend(shortage_now(room, stall));
        draft.stalls.push(StallReport { given_up: true, ..stall.clone() });
    }
    shortages.into_iter().next()
}

/// Builds the report for a stalled migration. It stays unchanged while no data arrives, or the status would be
/// rewritten after every client write.
fn measure(
    view: &View<'_>,
    ring: &Ring,
    room: &Capacity,
    moved: &Migration,
    former: Option<&StallReport>,
) -> StallReport {
    let (arrived, total) = migrations::progress(view, ring, moved).map_or((0, 0), |it| (it.bytes_done, it.bytes_total));
    let at_least = match former {
        // The last estimate was too low, because the migration was retried with it and stalled again. Data is smaller
        // in transit than in memory.
        Some(former) if former.given_up => former.needed_bytes.saturating_add(former.needed_bytes / 2),
        Some(former) if former.arrived_bytes == signed(arrived) => {
            return StallReport { since: whole_seconds(former.since.0.min(view.now)), ..former.clone() };
        }
        Some(former) => former.needed_bytes,
        None => 0,
    };
    let estimate = room.bytes_in(moved.from, moved.slots.count());
    StallReport {
        from: moved.from.0.into(),
        to: moved.to.0.into(),
        last_slot: moved.slots.last.number().into(),
        since: whole_seconds(view.now),
        given_up: false,
        arrived_bytes: signed(arrived),
        needed_bytes: signed(arrived.max(total).max(estimate)).max(at_least),
        source_bytes: signed(room.used(moved.from).unwrap_or(0)),
        tier_exhausted: false,
    }
}

/// The target's current shortage for an aborted migration. Any data deleted at the source since then is assumed to have
/// been in the migration's slots.
fn shortage_now(room: &Capacity, stall: &StallReport) -> Option<Shortage> {
    let from = shard(stall.from)?;
    let to = shard(stall.to)?;
    let freed = room.used(from).map_or(0, |used| stall.source_bytes.saturating_sub(signed(used)).max(0));
    room.shortage_for(to, u64::try_from(stall.needed_bytes.saturating_sub(freed)).unwrap_or(0), stall.tier_exhausted)
}

/// Whether the slots are still at the source.
fn is_open(ring: &Ring, stall: &StallReport) -> bool {
    let slot = u16::try_from(stall.last_slot).ok().and_then(Slot::new);
    let source = shard(stall.from).and_then(|from| ring.shards.get(&from));
    slot.zip(source).is_some_and(|(slot, source)| source.slots.iter().any(|range| range.contains(slot)))
}

/// Whether a report belongs to this migration. A retried migration ends with the same slot, but may be shorter.
fn is_for(stall: &StallReport, moved: &Migration) -> bool {
    stall.to == i32::from(moved.to.0) && stall.last_slot == i32::from(moved.slots.last.number())
}

fn shard(number: i32) -> Option<ShardId> {
    u16::try_from(number).ok().map(ShardId)
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
