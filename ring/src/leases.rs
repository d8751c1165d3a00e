//! The ring's state for leases that replicas renew: which shards use them, and when a leader must wait for
//! [`LONG_LEASE`] to expire. A renewal from a replica is called a *grant*.
//!
//! Rules L1 to L12 are in `docs/internals/leases.md`. All of this requires [`Feature::ReplicaLeases`].

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Feature, Holder, Presence, Ring, Shard};

/// How long after its last request to the leader a primary may keep serving on lease renewals from its replicas alone.
/// Like `leaseMs`, this must never shrink, or a new leader would wait for less time than its predecessor granted.
pub const LONG_LEASE: Duration = Duration::from_secs(90);

/// A shard's lease state that must survive a change of leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ShardLeases {
    /// Processes that will never again give or accept a lease renewal, because they are terminating or provably dead.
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
    /// An in-sync process that will never again give or accept a lease renewal. Once its last renewal has expired, no
    /// primary can serve on renewals from replicas, so the leader need not wait for [`LONG_LEASE`] (rule L10).
    #[must_use]
    pub fn withdrawn_copy(&self) -> Option<Holder> {
        self.leases.withdrawn.iter().copied().find(|holder| self.has_in_sync(*holder))
    }
}

impl Presence {
    /// Whether the existence of this process proves that `earlier` is dead. Sharing a volume is no proof, because a
    /// volume can be detached from a node that keeps running.
    pub(crate) fn proves_death_of(&self, earlier: &Self) -> bool {
        let is_same_location = self.pod.is_some() || self.voter == earlier.voter || self.address == earlier.address;
        self.boot != earlier.boot && self.pod == earlier.pod && is_same_location
    }
}

impl Ring {
    /// Whether primaries ask their replicas to renew their leases.
    #[must_use]
    pub fn has_replica_leases(&self) -> bool {
        self.has(Feature::ReplicaLeases) && self.settings.copies > 1
    }

    /// Whether the shard's replicas renew the primary's lease and monitor it, so that the leader need not do either.
    #[must_use]
    pub fn is_self_sufficient(&self, shard: &Shard) -> bool {
        self.has_replica_leases()
            && shard.in_sync.len() > 1
            && shard.pending_from.is_none()
            && shard.withdrawn_copy().is_none()
            && crate::apply::live_members(&self.members, shard).count() == shard.in_sync.len()
    }

    /// Whether any leader may have allowed the shard's primary to serve on its replicas' renewals, for [`LONG_LEASE`].
    #[must_use]
    pub fn may_have_long_lease(&self, shard: &Shard) -> bool {
        self.has_replica_leases() || shard.leases.was_replicated
    }

    /// Records that a process will never again give or accept a lease renewal. Does nothing unless it is in sync.
    pub(crate) fn record_withdrawal(&mut self, holder: Holder) {
        let id = self.members.get(&holder.member).and_then(|member| member.shard);
        if let Some(shard) = id.filter(|_| self.has(Feature::ReplicaLeases)).and_then(|id| self.shards.get_mut(&id)) {
            shard.leases.withdrawn.insert(holder);
            shard.leases.withdrawn.retain(|other| shard.in_sync.get(&other.member) == Some(&other.boot));
        }
    }
}
