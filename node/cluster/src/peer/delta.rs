//! The difference between two versions of a ring. Its size depends on what changed, and not on the ring's size.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringmaster_ring::{
    Buckets, Config, Generation, Member, MemberId, Ring, RingEpoch, Shard, ShardId, StableAddresses, Users,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RingDelta {
    base: RingEpoch,
    /// The new ring without the fields below. Any field that is added to [`Ring`] is sent here automatically.
    rest: Ring,
    members: Changes<MemberId, Member>,
    shards: Changes<ShardId, Shard>,
    /// Each of these is `None` if it is unchanged.
    config: Option<Config>,
    users: Option<Arc<Users>>,
    buckets: Option<Arc<Buckets>>,
    #[serde(rename = "places")]
    stable_addresses: Option<StableAddresses>,
}

/// The entries of a map that changed. `None` removes one.
type Changes<K, V> = Vec<(K, Option<V>)>;

impl RingDelta {
    #[must_use]
    pub fn between(base: &Ring, next: &Ring) -> Self {
        let mut rest = next.clone();
        Self {
            base: base.epoch,
            members: take_changes(&base.members, &mut rest.members),
            shards: take_changes(&base.shards, &mut rest.shards),
            config: take_changed(&base.config, &mut rest.config),
            users: take_changed(&base.users, &mut rest.users),
            buckets: take_changed(&base.buckets, &mut rest.buckets),
            stable_addresses: take_changed(&base.stable_addresses, &mut rest.stable_addresses),
            rest,
        }
    }

    /// The version of the new ring.
    #[must_use]
    pub fn version(&self) -> (Generation, RingEpoch) {
        (self.rest.generation, self.rest.epoch)
    }

    /// The new ring, or `None` if this delta is based on another ring than `known`.
    #[must_use]
    pub fn apply(self, known: &Ring) -> Option<Ring> {
        let Self { base, rest, members, shards, config, users, buckets, stable_addresses } = self;
        ((known.generation, known.epoch) == (rest.generation, base)).then(|| Ring {
            members: with_changes(&known.members, members),
            shards: with_changes(&known.shards, shards),
            config: config.unwrap_or_else(|| known.config.clone()),
            users: users.unwrap_or_else(|| Arc::clone(&known.users)),
            buckets: buckets.unwrap_or_else(|| Arc::clone(&known.buckets)),
            stable_addresses: stable_addresses.unwrap_or_else(|| known.stable_addresses.clone()),
            ..rest
        })
    }
}

fn take_changed<T: Default + Eq>(base: &T, next: &mut T) -> Option<T> {
    Some(std::mem::take(next)).filter(|next| next != base)
}

fn take_changes<K: Copy + Ord, V: Eq>(base: &BTreeMap<K, V>, next: &mut BTreeMap<K, V>) -> Changes<K, V> {
    let mut changes: Changes<K, V> =
        base.keys().filter(|key| !next.contains_key(key)).map(|key| (*key, None)).collect();
    let changed = std::mem::take(next).into_iter().filter(|(key, value)| base.get(key) != Some(value));
    changes.extend(changed.map(|(key, value)| (key, Some(value))));
    changes
}

fn with_changes<K: Copy + Ord, V: Clone>(base: &BTreeMap<K, V>, changes: Changes<K, V>) -> BTreeMap<K, V> {
    let mut next = base.clone();
    for (key, value) in changes {
        match value {
            Some(value) => next.insert(key, value),
            None => next.remove(&key),
        };
    }
    next
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::{Command, Version};
    use ringmaster_runtime::fixture::{ME, ring_of_one, ring_with_slot_migration};
    use ringmaster_runtime::wire;

    use super::*;

    fn ring_of(members: u32) -> Ring {
        let mut ring = ring_of_one();
        let member = ring.members.get(&ME.member).unwrap().clone();
        ring.members.extend((2..=members).map(|id| (MemberId(id), member.clone())));
        ring
    }

    fn encoded(base: &Ring, next: &Ring) -> Vec<u8> {
        wire::encode(&RingDelta::between(base, next)).unwrap()
    }

    #[test]
    fn a_delta_restores_whatever_was_added_changed_or_removed() {
        let mut touched = ring_of_one().apply(&Command::Leave(ME)).unwrap();
        let version = Version(7);
        (touched.config.version, touched.stable_addresses.version, touched.settings.copies) = (version, version, 3);
        Arc::make_mut(&mut touched.users).version = version;
        Arc::make_mut(&mut touched.buckets).version = version;
        let rings = [ring_of(1), ring_of(5), ring_with_slot_migration(ShardId(0)), touched];
        for (base, next) in rings.iter().flat_map(|base| rings.iter().map(move |next| (base, next))) {
            assert_eq!(wire::decode::<RingDelta>(&encoded(base, next)).unwrap().apply(base).as_ref(), Some(next));
        }
    }

    #[test]
    fn a_delta_carries_stable_addresses_under_their_released_name() {
        #[derive(Deserialize)]
        struct Released {
            places: StableAddresses,
        }
        let base = ring_of_one();
        let mut next = ring_of_one();
        next.stable_addresses.version = Version(7);
        assert_eq!(wire::decode::<Released>(&encoded(&base, &next)).unwrap().places, next.stable_addresses);
    }

    #[test]
    fn a_delta_applies_only_to_its_base() {
        let base = ring_of_one();
        let delta = RingDelta::between(&base, &base);
        assert_eq!(delta.clone().apply(&Ring { epoch: base.epoch.next(), ..base.clone() }), None);
        assert_eq!(delta.apply(&Ring { generation: base.generation.next(), ..base }), None);
    }

    #[test]
    fn a_delta_does_not_grow_with_the_ring() {
        let [small, large] = [3, 400].map(|members| {
            let mut next = ring_of(members);
            next.members.get_mut(&ME.member).unwrap().leaving = true;
            encoded(&ring_of(members), &next).len()
        });
        assert_eq!(small, large);
    }
}
