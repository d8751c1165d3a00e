//! Addresses that clients keep while the members behind them change (docs/internals/adr/0009).
//!
//! Owns which member has which place of its shard, and the addresses of all places. A shard has one place more than copies: so the member
//! that replaces another has an address of its own before it takes over. A retired member gives its place away at once.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Feature, Holder, Member, MemberId, Place, Rejection, Ring, ShardId, Version};

/// Where clients reach the places of each shard. Empty where they are told of the members' own addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Places {
    /// Counts the changes.
    pub version: Version,
    pub addresses: PlaceAddresses,
}

/// The addresses of all places.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlaceAddresses {
    pub port: u16,
    /// For each shard the IP addresses of its places: the first one is that of place 0.
    pub hosts: BTreeMap<ShardId, Vec<String>>,
    /// The DNS name of each place, with [`ANY_SHARD`] and [`ANY_PLACE`] for the numbers.
    pub names: String,
}

/// To whom the address of a place leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Behind {
    pub member: MemberId,
    /// Nobody whom clients may use is there, and the primary serves them.
    pub stands_in: bool,
}

/// Stands for the number of a shard in [`PlaceAddresses::names`].
pub const ANY_SHARD: &str = "{shard}";
/// Stands for the number of a place there.
pub const ANY_PLACE: &str = "{place}";

impl Places {
    /// Whether clients were never told of addresses that stay.
    #[must_use]
    pub fn are_untouched(&self) -> bool {
        self.version == Version::default()
    }

    /// The places after a command that was decided on `if_version`.
    pub(crate) fn after(&self, if_version: Version, addresses: PlaceAddresses) -> Result<Self, Rejection> {
        match if_version == self.version {
            true => Ok(Self { version: self.version.next(), addresses }),
            false => Err(Rejection::StaleVersion { named: if_version, now: self.version }),
        }
    }

    /// The IP addresses of a shard's places. None are there while clients are told of its members' own addresses.
    #[must_use]
    pub fn of_shard(&self, shard: ShardId) -> &[String] {
        self.addresses.hosts.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// The name under which clients over TLS reach a place.
    #[must_use]
    pub fn name(&self, shard: ShardId, place: Place) -> String {
        self.addresses.names.replace(ANY_SHARD, &shard.to_string()).replace(ANY_PLACE, &place.to_string())
    }
}

impl Ring {
    /// Gives each active copy that has no place the first free one of its shard. Where more members than copies and a spare are active, the others
    /// get theirs once one is free. No change is decided on a place, so the member's version stays.
    ///
    /// The address of a free place may still lead to the member that was retired there, which would send clients back to itself. So a primary that
    /// runs is given none: its clients stay with the address that they know, and those who come by that of a free place are its guests.
    pub(crate) fn give_places(&mut self) {
        if !self.has(Feature::Places) {
            return;
        }
        let lacks = |member: &Member| member.is_active() && member.place.is_none();
        let without = self.members.iter().filter(|(id, member)| lacks(member) && !self.keeps_own_address(**id, member));
        let without: Vec<(MemberId, ShardId)> = without.filter_map(|(id, member)| Some((*id, member.shard?))).collect();
        for (id, shard) in without {
            let taken: BTreeSet<Place> = self.members_of(shard).filter_map(|(_, member)| member.place).collect();
            let free = (0..=self.settings.copies).map(Place).find(|place| !taken.contains(place));
            if let Some(member) = self.members.get_mut(&id) {
                member.place = free;
            }
        }
    }

    /// Whether a member without a place is a primary that runs, in a shard whose places have addresses.
    fn keeps_own_address(&self, id: MemberId, member: &Member) -> bool {
        let has_addresses = member.shard.is_some_and(|shard| !self.places.of_shard(shard).is_empty());
        has_addresses && member.present.is_some() && self.is_primary(id)
    }

    /// Whether clients may use a member: it is its shard's primary, or its present process is in sync.
    #[must_use]
    pub fn is_offered(&self, id: MemberId) -> bool {
        let Some(member) = self.members.get(&id).filter(|member| member.is_active()) else { return false };
        let is_primary = self.shard_of_member(id).is_some_and(|(_, shard)| shard.primary.member == id);
        is_primary || member.boot().is_some_and(|boot| self.is_ready(Holder { member: id, boot }))
    }

    /// To whom the address of a place has to lead: the member that clients are told of there or, if there is none, the primary. None for a
    /// shard that has not begun, or is no more.
    #[must_use]
    pub fn behind(&self, shard: ShardId, place: Place) -> Option<Behind> {
        let primary = self.shards.get(&shard)?.primary.member;
        let mut there = self.members_of(shard).filter(|(_, member)| member.place == Some(place)).map(|(id, _)| id);
        let there = there.find(|id| self.is_offered(*id));
        Some(Behind { member: there.unwrap_or(primary), stands_in: there.is_none() })
    }

    /// The place at which clients reach a member, if it has one with an address, and the IP address of that.
    #[must_use]
    pub fn reached_at(&self, id: MemberId) -> Option<(ShardId, Place, &str)> {
        let member = self.members.get(&id).filter(|member| member.is_active())?;
        let (shard, place) = (member.shard?, member.place?);
        let host = self.places.of_shard(shard).get(usize::from(place.0))?;
        Some((shard, place, host))
    }

    /// Two active members of a shard that have the same place.
    pub(crate) fn shared_place(&self) -> Option<(ShardId, Place)> {
        let mut taken = BTreeSet::new();
        let active = self.members.values().filter(|member| member.is_active());
        active.filter_map(|member| Some((member.shard?, member.place?))).find(|place| !taken.insert(*place))
    }
}
