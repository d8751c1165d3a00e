//! Stale copies as the ring sees them: when each left the in-sync set, and how a shard resumes from one.
//!
//! A *stale copy* is complete, but may lack the latest writes. Rules S1 to S5 are under "Stale copies" in
//! `docs/internals/protocol.md`. All of this requires [`Feature::StaleCopies`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Acks, BootId, Feature, Holder, MemberId, Position, Ring, Seq, Shard, ShardId};

/// A shard's stale copies, and its history of resuming from them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StaleCopies {
    /// The running processes that have left the in-sync set.
    pub left: BTreeMap<MemberId, Departure>,
    /// How many of [`Shard::losses`] ended with a stale copy instead of an empty start.
    pub resumes: u32,
    pub last_resume: Option<Resume>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Departure {
    pub boot: BootId,
    /// The process has every write that was acknowledged before this time, in milliseconds since 1970.
    pub at_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Resume {
    pub member: MemberId,
    /// As [`Shard::complete_until_ms`].
    pub complete_until_ms: Option<u64>,
}

impl StaleCopies {
    pub(crate) fn is_untouched(&self) -> bool {
        *self == Self::default()
    }
}

impl Shard {
    /// Whether the shard may resume from a complete copy at `position`. The copy must have data, and that data must not
    /// predate an empty start.
    #[must_use]
    pub fn may_resume_from(&self, position: Position) -> bool {
        position.seq > Seq(0) && position.epoch >= self.disks.empty_since
    }

    /// The time before which a stale copy has every acknowledged write, in milliseconds since 1970. `None` if unknown.
    #[must_use]
    pub fn complete_until_ms(&self, copy: Holder) -> Option<u64> {
        self.stale.left.get(&copy.member).filter(|left| left.boot == copy.boot).map(|left| left.at_ms)
    }

    pub(crate) fn record_resume(&mut self, on: Holder) {
        if !self.slots.is_empty() {
            self.stale.resumes = self.stale.resumes.saturating_add(1);
            let complete_until_ms = self.complete_until_ms(on);
            self.stale.last_resume = Some(Resume { member: on.member, complete_until_ms });
        }
    }
}

impl Ring {
    /// Whether an in-sync process of the shard is not proven gone.
    #[must_use]
    pub fn has_live_copy(&self, shard: &Shard) -> bool {
        crate::apply::live_members(&self.members, shard).next().is_some()
    }

    /// Records the processes that were in sync in `before`, and no longer are. A primary acknowledges a write without
    /// them only after that commit, which is later than `proposed_ms` (rule S4).
    pub(crate) fn record_departures(&mut self, before: &Self, id: ShardId, proposed_ms: Option<u64>) {
        let (Some(former), Some(shard)) = (before.shards.get(&id), self.shards.get_mut(&id)) else { return };
        // With `acks: primary`, an in-sync replica may lack acknowledged writes too.
        let is_known = before.has(Feature::StaleCopies) && before.settings.acks == Acks::InSync;
        if let Some(at_ms) = proposed_ms.filter(|_| is_known) {
            shard.stale.left.extend(former.in_sync.iter().map(|(member, &boot)| (*member, Departure { boot, at_ms })));
        }
        shard.stale.left.retain(|member, left| {
            let runs = before.members.get(member).is_some_and(|it| it.is_active() && !it.is_superseded(left.boot));
            runs && shard.in_sync.get(member) != Some(&left.boot)
        });
    }
}
