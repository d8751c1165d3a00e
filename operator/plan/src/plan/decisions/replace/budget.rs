//! Limits how many replacements may be in progress at a time.

use std::collections::BTreeSet;

use ringmaster_ring::{Member, MemberId, ReplaceReason, Ring, ShardId};

use crate::plan::facts::members::replaced_by;
use crate::plan::facts::reasons::{self, Urgency};
use crate::plan::facts::view::View;

/// How long the first updated member must be ready before a rolling update replaces the next one.
const FIRST_READY_S: i64 = 10;
/// How many urgent replacements may be in progress in one cluster.
pub const URGENT_MAX: usize = 16;
/// Without `maxSurge`, one in this many members is replaced at a time, as in a Deployment.
const SURGE_ONE_IN: usize = 4;

/// How many replacements may begin now.
pub(super) struct Budget {
    urgent: usize,
    /// The budget for members whose nodes are drained later. It is separate, so that a stuck rolling update delays no
    /// drain.
    ahead_of_drain: usize,
    routine: Result<usize, String>,
    /// The shards that have a spare.
    busy: BTreeSet<ShardId>,
}

impl Budget {
    pub(super) fn of(view: &View<'_>, ring: &Ring) -> Self {
        let surge = surge(view, ring);
        let routine = match first_update(view, ring) {
            FirstUpdate::Passed => Ok(surge),
            FirstUpdate::None => Ok(1),
            FirstUpdate::Waiting(waiting_for) => Err(waiting_for),
        };
        let mut budget = Self { urgent: URGENT_MAX, ahead_of_drain: surge, routine, busy: BTreeSet::new() };
        for spare in ring.members.values().filter(|m| m.is_active() && replaced_by(ring, m).is_some()) {
            budget.busy.extend(spare.shard);
            if let Some(replaces) = &spare.replaces
                && let Ok(left) = budget.left(view, ring, replaces.member, replaces.reason)
            {
                *left = left.saturating_sub(1);
            }
        }
        budget
    }

    /// Takes one replacement from the budget, or returns what it must wait for.
    pub(super) fn take(
        &mut self,
        view: &View<'_>,
        ring: &Ring,
        (id, member): (MemberId, &Member),
        reason: ReplaceReason,
    ) -> Result<(), String> {
        let is_routine = reasons::urgency(reason) == Urgency::Routine;
        // Replacing a member that is out of sync puts no copy at risk.
        let is_in_sync = view.is_in_sync(ring, id);
        if is_routine
            && is_in_sync
            && let Some(shard) = short_shard(view, ring, member)
        {
            return Err(format!("shard {shard} to have all of its copies in sync again"));
        }
        // A shard has a stable address for only one spare.
        let is_one_per_shard = is_routine && view.spec.surge_max.is_none() || reasons::is_drained_later(view, ring, id);
        let waits = is_one_per_shard && is_in_sync && member.shard.is_some_and(|shard| self.busy.contains(&shard));
        let left = self.left(view, ring, id, reason)?;
        *left = left.checked_sub(1).filter(|_| !waits).ok_or_else(|| "other replacements to finish".to_owned())?;
        self.busy.extend(member.shard);
        Ok(())
    }

    /// The part of the budget that the replacement of a member counts against.
    fn left(
        &mut self,
        view: &View<'_>,
        ring: &Ring,
        id: MemberId,
        reason: ReplaceReason,
    ) -> Result<&mut usize, String> {
        match reasons::urgency(reason) {
            Urgency::Urgent if reasons::is_drained_later(view, ring, id) => Ok(&mut self.ahead_of_drain),
            Urgency::Urgent => Ok(&mut self.urgent),
            Urgency::Routine => self.routine.as_mut().map_err(|waiting_for| waiting_for.clone()),
        }
    }
}

fn surge(view: &View<'_>, ring: &Ring) -> usize {
    let members = ring.shards.len().saturating_mul(view.spec.copies.into());
    view.spec.surge_max.unwrap_or_else(|| members.div_ceil(SURGE_ONE_IN).clamp(1, URGENT_MAX))
}

/// A shard that lacks a copy, and that this member has to wait for. A copy waits for its own shard, and a witness for
/// all. Every outdated member waits while an updated one has crashed, because the new spec may be the cause.
fn short_shard(view: &View<'_>, ring: &Ring, member: &Member) -> Option<ShardId> {
    let has_crashed = |(id, copy): (MemberId, &Member)| {
        let has_restarted = view.pod(id).is_some_and(|pod| pod.restarts > 0) && !view.is_on_lost_node(id);
        has_restarted && !view.is_outdated(copy) && !view.is_in_sync(ring, id)
    };
    let short = ring.shards.iter().filter(|(_, shard)| shard.in_sync.len() < usize::from(ring.settings.copies));
    short.map(|(id, _)| *id).find(|shard| {
        member.shard.is_none_or(|own| own == *shard)
            || view.is_outdated(member) && ring.members_of(*shard).any(has_crashed)
    })
}

/// The state of the first member with a new spec, which shows whether the others can follow.
enum FirstUpdate {
    /// No member has this spec yet, so one may be created.
    None,
    Waiting(String),
    Passed,
}

fn first_update(view: &View<'_>, ring: &Ring) -> FirstUpdate {
    let mut waiting = None;
    for (id, member) in ring.members.iter().filter(|(_, m)| m.is_active() && !view.is_outdated(m)) {
        // A witness holds no data, so it proves nothing about the new spec.
        if member.shard.is_none() {
            continue;
        }
        let ready_since = view.pod(*id).and_then(|pod| pod.ready_since);
        if view.is_in_sync(ring, *id) && ready_since.is_some_and(|since| view.seconds_since(since) >= FIRST_READY_S) {
            return FirstUpdate::Passed;
        }
        waiting = Some(format!("{}, the first updated member, to be ready for {FIRST_READY_S} s", view.name(*id)));
    }
    waiting.map_or(FirstUpdate::None, FirstUpdate::Waiting)
}
