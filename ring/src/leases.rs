//! What the ring knows about leases from replicas: which shards use them, and when a long lease must be outwaited.
//!
//! Rules L1 to L12 are those of `docs/internals/leases.md`. All of this is of level [`Feature::ReplicaLeases`].

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Feature, Holder, Presence, Ring, Shard};

/// How long a primary may serve on its replicas' grants after it last asked the leader. Like `leaseMs`, it can never
/// shrink: a leader would wait for less than its predecessor granted.
pub const LONG_LEASE: Duration = Duration::from_secs(90);

/// What a shard's leases depend on that must outlive a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ShardLeases {
    /// Processes that will never give or accept another grant, because they are terminating or provably dead.
    pub withdrawn: BTreeSet<Holder>,
    /// The cluster had several copies before it was reduced to one.
    pub was_replicated: bool,
}

impl ShardLeases {
    pub(crate) fn is_untouched(&self) -> bool {
        *self == Self::default()
    }
}

impl Shard {
    /// An in-sync process that has withdrawn from grants. One lease later, no long lease is of any use (rule L10).
    #[must_use]
    pub fn withdrawn_copy(&self) -> Option<Holder> {
        self.leases.withdrawn.iter().copied().find(|holder| self.holds(*holder))
    }
}

impl Presence {
    /// Whether this process can run only because `earlier` is dead. A volume proves nothing, because it can be
    /// detached from a node that keeps running.
    pub(crate) fn proves_death_of(&self, earlier: &Self) -> bool {
        let has_its_place = self.pod.is_some() || self.voter == earlier.voter || self.address == earlier.address;
        self.boot != earlier.boot && self.pod == earlier.pod && has_its_place
    }
}

impl Ring {
    /// Whether primaries ask their replicas for grants.
    #[must_use]
    pub fn has_replica_leases(&self) -> bool {
        self.has(Feature::ReplicaLeases) && self.settings.copies > 1
    }

    /// Whether the shard can do without the leader's short leases and probes. Its replicas then watch the primary.
    #[must_use]
    pub fn is_self_sufficient(&self, shard: &Shard) -> bool {
        self.has_replica_leases()
            && shard.in_sync.len() > 1
            && shard.pending_from.is_none()
            && shard.withdrawn_copy().is_none()
            && crate::apply::living(&self.members, shard).count() == shard.in_sync.len()
    }

    /// Whether any leader may have granted a long lease on the shard.
    #[must_use]
    pub fn may_have_long_lease(&self, shard: &Shard) -> bool {
        self.has_replica_leases() || shard.leases.was_replicated
    }

    /// Notes that a process has withdrawn from grants, if it is in sync.
    pub(crate) fn note_withdrawn(&mut self, holder: Holder) {
        let id = self.members.get(&holder.member).and_then(|member| member.shard);
        if let Some(shard) = id.filter(|_| self.has(Feature::ReplicaLeases)).and_then(|id| self.shards.get_mut(&id)) {
            shard.leases.withdrawn.insert(holder);
            shard.leases.withdrawn.retain(|other| shard.in_sync.get(&other.member) == Some(&other.boot));
        }
    }
}
