//! Shared fixtures: a ring of one member, and the ring that replaces it after quorum loss.

use std::collections::BTreeMap;

use ringmaster_ring::*;

/// A ring of one member, at this level.
pub fn ring(level: u32) -> Ring {
    let address = Address { host: "10.0.0.1".into(), client_port: 1, peer_port: 2, http_port: 3 };
    let feature_level = FeatureLevel(level);
    let presence = Presence { boot: BootId(1), voter: VoterId(1), address, feature_level, pod: None, disk: None };
    let founder =
        FoundingMember { shard: Some(ShardId(0)), template: String::new(), placement: Placement::default(), presence };
    Ring::form(&Formation {
        cluster: ClusterUuid(7),
        generation: Generation(1),
        settings: Settings::default(),
        next_serial: MemberId(2),
        users: BTreeMap::new(),
        members: BTreeMap::from([(MemberId(1), founder)]),
        shards: BTreeMap::from([(ShardId(0), SlotRange::split(1))]),
    })
    .unwrap()
}

/// The new ring that the member forms after permanent quorum loss.
pub fn successor(former: &Ring) -> Ring {
    let mut presence = former.members[&MemberId(1)].present.clone().unwrap();
    presence.boot = BootId(2);
    let survivor = Survivor { former_boot: BootId(1), presence, position: Position::default() };
    Ring::succeed(&Succession {
        generation: Generation(2),
        former: former.clone(),
        is_former_outdated: false,
        survivors: BTreeMap::from([(MemberId(1), survivor)]),
        takes_stale: false,
        template: String::new(),
        next_serial: MemberId(2),
    })
    .unwrap()
}
