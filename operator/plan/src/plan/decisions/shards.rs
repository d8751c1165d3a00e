//! Reconciles the number of shards. A new shard is founded with all of its copies before it gets slots. A surplus shard
//! migrates its slots to the others, and is dissolved once it has none.
//!
//! The members transfer the data (`docs/internals/protocol.md`). This module decides which slots migrate where. It
//! decides from scratch in each plan, so reverting `shards` midway needs no special case.

mod balance;
mod buckets;
mod capacity;
mod stall;

use std::collections::BTreeSet;

use ringmaster_ring::{Command, Member, MemberId, ReplaceReason, ReserveMember, Ring, Shard, ShardId, SlotMove};

use super::backups;
use super::draft::Draft;
use crate::plan::facts::members::{holder, tier};
use crate::plan::facts::migrations::{self, Migration};
use crate::plan::facts::shards::{all, staying};
use crate::plan::facts::view::View;
use crate::plan::facts::{disks, image, reasons, tls};
use balance::Balance;
use capacity::{Capacity, EvictionScope, Shortage, room_without_eviction};

pub(crate) fn reconcile(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    let all = all(ring);
    let staying = staying(view.spec, ring);
    add(view, ring, &all, draft);
    found_shards(view, ring, &staying, draft);
    move_slots(view, ring, &staying, draft);
    for (id, shard) in ring.shards.iter().filter(|(id, _)| !staying.contains(id)) {
        dissolve(view, ring, *id, shard, draft);
    }
}

/// Reserves the first member of each missing shard. `copies` adds the others.
fn add(view: &View<'_>, ring: &Ring, all: &BTreeSet<ShardId>, draft: &mut Draft) {
    let missing = usize::from(view.spec.shards).saturating_sub(all.len());
    let mut next = ring.next_shard();
    for _ in 0..missing {
        draft.activities.push(format!("adding shard {next}"));
        let wanted = ReserveMember {
            if_next_serial: MemberId(0),
            shard: Some(next),
            template: image::proven_template(view, ring),
            replaces: None,
            reason: None,
        };
        draft.reserve(wanted, format!("Adding shard {next}."));
        next = next.next();
    }
}

/// Founds each new shard once all of its members have started. Until then they hold no data, so a member that cannot
/// stay is recreated instead of replaced.
fn found_shards(view: &View<'_>, ring: &Ring, staying: &BTreeSet<ShardId>, draft: &mut Draft) {
    for shard in staying.iter().copied().filter(|shard| !ring.shards.contains_key(shard)) {
        for (id, member) in view.regular_members(ring, Some(shard)) {
            let would_be_alike =
                |reason: &ReplaceReason| *reason == ReplaceReason::Outdated && view.is_template_in_use(member);
            if let Some(reason) = reasons::reason(view, ring, id, member).filter(|reason| !would_be_alike(reason)) {
                draft.dismissed.insert(id);
                let command = Command::Retire { member: id, if_version: member.version };
                draft.propose_on(Some(shard), command, format!("Recreating {} ({reason}).", view.name(id)));
            }
        }
        let process = |(id, member): (MemberId, &Member)| {
            let process = holder(id, member).filter(|process| !ring.is_superseded(*process))?;
            view.status(id).filter(|status| status.presence.boot == process.boot).map(|_| process)
        };
        let processes: Vec<_> = view.regular_members(ring, Some(shard)).filter_map(process).collect();
        draft.activities.push(format!("waiting for the members of shard {shard} to start"));
        if let Some(on) = processes.first().filter(|_| processes.len() >= view.desired_count(Some(shard))) {
            let command = Command::FoundShard { shard, on: *on };
            draft.propose_on(
                Some(shard),
                command,
                format!("Initializing shard {shard}, which receives its slots next."),
            );
        }
    }
}

fn move_slots(view: &View<'_>, ring: &Ring, staying: &BTreeSet<ShardId>, draft: &mut Draft) {
    let mut moving: Vec<Migration> =
        ring.moves.iter().map(|&SlotMove { slots, from, to, .. }| Migration { slots, from, to }).collect();
    let room = Capacity::of(view, ring);
    // Balance only once all remaining shards are founded, so that slots are distributed just once.
    let are_founded = staying.iter().all(|shard| ring.shards.contains_key(shard));
    let balance = (staying.len() == usize::from(view.spec.shards) && are_founded).then(|| Balance::of(ring, staying));
    for moved in balance.iter().flat_map(Balance::to_abort) {
        let why = format!(
            "Aborting the migration of slots {} to {}: they stay in shard {}.",
            moved.slots.first, moved.slots.last, moved.from
        );
        draft.propose_on_both(moved.from, moved.to, Command::AbortMove { slots: moved.slots }, why);
    }
    // A stuck migration harms its target, and new shards may never start, so abort it without waiting for them.
    for &Migration { slots, from, to } in &moving {
        let Some(member) = disks::copy_with_failure(view, ring, to) else { continue };
        let first = slots.first;
        let last = slots.last;
        let name = view.name(member);
        let why = format!(
            "Aborting the migration of slots {first} to {last}: they stay in shard {from} until the disk of {name} works."
        );
        draft.propose_on_both(from, to, Command::AbortMove { slots }, why);
    }
    match (stall::reconcile(view, ring, &room, &moving, draft), &balance) {
        (Some(shortage), Some(_)) => report_shortage(view, &shortage, draft),
        (None, Some(balance)) => moving.extend(start_migrations(view, ring, balance, &room, draft)),
        (_, None) => {}
    }
    if !moving.is_empty() {
        let reports: Vec<String> =
            moving.iter().map(|moved| migrations::of_move(view, ring, moved).to_string()).collect();
        let evicts = moving.iter().any(|moved| room.evicts_for(moved));
        let evicts = if evicts { "; full shards evict keys to make room" } else { "" };
        draft.activities.push(format!("migrating {}{evicts}", reports.join(", ")));
    }
}

/// Starts the slot migrations that are due, as far as their targets have room for the data.
fn start_migrations(
    view: &View<'_>,
    ring: &Ring,
    balance: &Balance<'_>,
    room: &Capacity,
    draft: &mut Draft,
) -> Vec<Migration> {
    let next = balance.next();
    if next.is_empty() {
        return Vec::new();
    }
    if let Some(holder) = backups::migration_blocker(view, ring) {
        draft.activities.push(format!("waiting for {holder} to finish before migrating slots"));
        return Vec::new();
    }
    if let Some(shortage) = room.shortage(balance) {
        report_shortage(view, &shortage, draft);
        return Vec::new();
    }
    let mut begun = Vec::new();
    for wanted in next {
        let moved = match buckets::fit(ring, &staying(view.spec, ring), view.spec.memory_max, wanted) {
            // A shard receives one migration at a time.
            Ok(moved) if ring.moves.iter().any(|other| other.to == moved.to) => continue,
            Ok(moved) => moved,
            Err(name) => {
                let why = format!(
                    "no remaining shard has room for the bucket {name}: keep more shards, raise memory.max, or lower the bucket's memory"
                );
                draft.block("TooLittleMemory", why);
                continue;
            }
        };
        if let Some(shard) = room.unknown(&moved) {
            draft.activities.push(format!("waiting for the primary of shard {shard} to report its memory use"));
            continue;
        }
        let target = ring.shards.get(&moved.to);
        if target.is_none_or(|shard| view.copies_in_sync(ring, shard) < usize::from(ring.settings.copies)) {
            draft.activities.push(format!("waiting for shard {} to have all of its copies in sync", moved.to));
            continue;
        }
        if target.is_some_and(|to| to.slots.is_empty() && tls::is_dns_pending(view, to.primary.member)) {
            draft.activities.push(format!("waiting for the DNS record of the primary of shard {}", moved.to));
            continue;
        }
        if let Some(member) = disks::copy_with_problem(view, ring, moved.to) {
            draft.activities.push(format!("waiting for the disk of {} to work", view.name(member)));
            continue;
        }
        let moved = room.limit(moved);
        let Migration { slots, from, to } = moved;
        let why = format!("Migrating slots {} to {} from shard {from} to shard {to}.", slots.first, slots.last);
        if draft.propose_on_both(from, to, Command::MoveSlots { slots, from, to }, why) {
            begun.push(moved);
        } else {
            draft.activities.push(format!("waiting for another change to shard {from} or {to} before migrating slots"));
        }
    }
    begun
}

fn report_shortage(view: &View<'_>, shortage: &Shortage, draft: &mut Draft) {
    // Replacing members does not help a shard whose memory is full of data that cannot move to its disk tier.
    let of_shard = view.observed.statuses.values().filter(|status| status.shard == Some(shortage.shard));
    let is_exhausted = shortage.is_tier_exhausted || of_shard.filter_map(tier).any(|tier| tier.is_exhausted);
    let max = if is_exhausted { view.spec.memory_max } else { view.spec.data_max() };
    let wanted = view.spec.shards;
    let room = room_without_eviction(max);
    // Some members may still have an older spec with less capacity or a stricter eviction policy.
    if shortage.expected <= room || EvictionScope::from(view.spec.policy) > shortage.evicts {
        draft.activities.push(format!("waiting for members to be replaced, because {shortage}"));
        return;
    }
    let more = if max > view.spec.memory_max { "memory.max or storage.tier.size" } else { "memory.max" };
    let message =
        format!("with {}, {shortage}: keep more shards, raise {more}, or delete keys", crate::counted(wanted, "shard"));
    draft.block("TooLittleMemory", message);
}

/// Dissolves a shard that has no slots left, once none of its members votes.
fn dissolve(view: &View<'_>, ring: &Ring, id: ShardId, shard: &Shard, draft: &mut Draft) {
    let is_named = ring.moves.iter().any(|moved| moved.from == id || moved.to == id);
    if !shard.slots.is_empty() || is_named {
        return;
    }
    draft.activities.push(format!("removing shard {id}, which has no slots left"));
    let mut votes = false;
    for (member_id, member) in ring.members_of(id) {
        draft.dismissed.insert(member_id);
        if member.voter().is_some_and(|voter| ring.voters.contains(&voter)) {
            votes = true;
            // Marking the member as leaving makes the ring move its vote away.
            if let Some(process) = holder(member_id, member).filter(|_| !member.leaving) {
                let why = format!("Preparing to retire {} with shard {id}.", view.name(member_id));
                draft.propose_on(Some(id), Command::Leave(process), why);
            }
        }
    }
    if !votes {
        let command = Command::DissolveShard { shard: id, if_epoch: shard.epoch, if_version: shard.version };
        draft.propose_on(
            Some(id),
            command,
            format!("Removing shard {id}: its slots have migrated to the other shards."),
        );
    }
}
