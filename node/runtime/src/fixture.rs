//! Shared fixtures for the unit tests of the node's crates.
#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use ringmaster_ring::{
    Address, BootId, ClusterUuid, Command, FeatureLevel, Formation, FoundingMember, Generation, Holder, MemberId,
    Placement, Presence, Ring, Settings, ShardId, SlotRange, VoterId,
};

use crate::peer::{Identity, Secrets};

/// The one member of [`ring_of_one`].
pub const ME: Holder = Holder { member: MemberId(1), boot: BootId(1) };
pub const MY_VOTER: VoterId = VoterId(1);

pub fn address(peer_port: u16) -> Address {
    Address { host: "127.0.0.1".into(), client_port: 1, peer_port, http_port: 1 }
}

pub fn identity() -> Identity {
    let secrets = Secrets::parse("secret").unwrap();
    Identity { cluster: ClusterUuid(1), generation: Generation(1), member: ME.member, boot: ME.boot, secrets }
}

/// A ring of one shard with one copy.
pub fn ring_of_one() -> Ring {
    form(&[ME], Settings { copies: 1, ..Settings::default() })
}

/// A ring of two shards with one copy each, and leases of ten minutes. `ME` serves shard `mine`. Slots 0 to 99 are
/// migrating from the first shard to the second.
pub fn ring_with_slot_migration(mine: ShardId) -> Ring {
    let other = Holder { member: MemberId(2), boot: BootId(2) };
    let primaries = if mine == ShardId(0) { [ME, other] } else { [other, ME] };
    let settings = Settings { copies: 1, lease_ms: 600_000, ..Settings::default() };
    let ring = form(&primaries, settings);
    let slots = SlotRange::new(0, 99).unwrap();
    ring.apply(&Command::MoveSlots { slots, from: ShardId(0), to: ShardId(1) }).unwrap()
}

/// Forms a ring with one shard for each of `primaries`, numbered from 0.
fn form(primaries: &[Holder], settings: Settings) -> Ring {
    let founder = |(shard, holder): (u16, &Holder)| {
        let voter = VoterId(holder.member.0.into());
        let address = address(1);
        let feature_level = FeatureLevel::SUPPORTED;
        let presence = Presence { boot: holder.boot, voter, address, feature_level, pod: None, disk: None };
        let shard = Some(ShardId(shard));
        let template = String::new();
        let placement = Placement::default();
        (holder.member, FoundingMember { shard, template, placement, presence })
    };
    let count = u16::try_from(primaries.len()).unwrap();
    Ring::form(&Formation {
        cluster: ClusterUuid(1),
        generation: Generation(1),
        settings,
        members: (0..).zip(primaries).map(founder).collect(),
        shards: (0..).map(ShardId).zip(SlotRange::split(count).into_iter().map(|range| vec![range])).collect(),
        next_serial: MemberId(u32::from(count) + 1),
        users: Default::default(),
    })
    .unwrap()
}
