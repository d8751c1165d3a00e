//! Stable addresses, which clients keep using while the members behind them are replaced (docs/internals/adr/0009).
//! Serialized names call them "places".
//!
//! This module assigns each member one of its shard's stable addresses, and stores their hosts. A shard has one more
//! address than copies, so that a spare has its own address before it takes over. A retired member's address is freed
//! immediately.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Feature, Holder, Member, MemberId, Rejection, Ring, ShardId, StableAddress, Version};

/// The stable addresses of all shards. Empty if clients are given the members' own addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StableAddresses {
    /// Raised by every change.
    pub version: Version,
    pub addresses: StableAddressTable,
}

/// The port, IP addresses and DNS names of all stable addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StableAddressTable {
    pub port: u16,
    /// Each shard's IP addresses, indexed by [`StableAddress`].
    pub hosts: BTreeMap<ShardId, Vec<String>>,
    /// The template for DNS names. [`SHARD_PLACEHOLDER`] and [`ADDRESS_PLACEHOLDER`] stand for the two numbers.
    pub names: String,
}

/// The member that a stable address routes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressTarget {
    pub member: MemberId,
    /// No member that clients may use has this address, so it routes to the primary.
    pub is_fallback: bool,
}

/// Stands for the number of a shard in [`StableAddressTable::names`].
pub const SHARD_PLACEHOLDER: &str = "{shard}";
/// Stands for the index of a stable address in [`StableAddressTable::names`].
pub const ADDRESS_PLACEHOLDER: &str = "{place}";

impl StableAddresses {
    /// Whether stable addresses were never configured.
    #[must_use]
    pub fn are_untouched(&self) -> bool {
        self.version == Version::default()
    }

    /// Replaces the addresses, if `if_version` is current.
    pub(crate) fn with_change(&self, if_version: Version, addresses: StableAddressTable) -> Result<Self, Rejection> {
        match if_version == self.version {
            true => Ok(Self { version: self.version.next(), addresses }),
            false => Err(Rejection::StaleVersion { named: if_version, now: self.version }),
        }
    }

    /// The IP addresses of a shard's stable addresses. Empty while clients are given its members' own addresses.
    #[must_use]
    pub fn of_shard(&self, shard: ShardId) -> &[String] {
        self.addresses.hosts.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// The DNS name under which TLS clients reach a stable address.
    #[must_use]
    pub fn name(&self, shard: ShardId, number: StableAddress) -> String {
        self.addresses
            .names
            .replace(SHARD_PLACEHOLDER, &shard.to_string())
            .replace(ADDRESS_PLACEHOLDER, &number.to_string())
    }
}

impl Ring {
    /// Assigns the shard's first free stable address to each active member that has none. If there are more active
    /// members than `copies` plus one spare, the others wait until an address is free. No proposal depends on this
    /// assignment, so the member's version is not raised.
    ///
    /// A free address may still route to the retired member that last had it. If that address were given to a running
    /// primary, the retired member would redirect clients back to itself, so such a primary gets none. Its clients keep
    /// using the address that they know, and it also serves clients that arrive at an unassigned address.
    pub(crate) fn assign_addresses(&mut self) {
        if !self.has(Feature::StableAddresses) {
            return;
        }
        let lacks_address = |member: &Member| member.is_active() && member.stable_address.is_none();
        let unassigned =
            self.members.iter().filter(|(id, member)| lacks_address(member) && !self.keeps_own_address(**id, member));
        let unassigned: Vec<(MemberId, ShardId)> =
            unassigned.filter_map(|(id, member)| Some((*id, member.shard?))).collect();
        for (id, shard) in unassigned {
            let taken: BTreeSet<StableAddress> =
                self.members_of(shard).filter_map(|(_, member)| member.stable_address).collect();
            let free = (0..=self.settings.copies).map(StableAddress).find(|number| !taken.contains(number));
            if let Some(member) = self.members.get_mut(&id) {
                member.stable_address = free;
            }
        }
    }

    /// Whether a member without a stable address is a running primary, in a shard that has stable addresses configured.
    fn keeps_own_address(&self, id: MemberId, member: &Member) -> bool {
        let has_addresses = member.shard.is_some_and(|shard| !self.stable_addresses.of_shard(shard).is_empty());
        has_addresses && member.present.is_some() && self.is_primary(id)
    }

    /// Whether clients may use a member: it is its shard's primary, or its current process is in sync.
    #[must_use]
    pub fn is_advertised(&self, id: MemberId) -> bool {
        let Some(member) = self.members.get(&id).filter(|member| member.is_active()) else { return false };
        let is_primary = self.shard_of_member(id).is_some_and(|(_, shard)| shard.primary.member == id);
        is_primary || member.boot().is_some_and(|boot| self.is_ready(Holder { member: id, boot }))
    }

    /// The member that a stable address must route to: the advertised member with that address, or else the primary.
    /// `None` if the shard does not exist yet, or no longer exists.
    #[must_use]
    pub fn address_target(&self, shard: ShardId, number: StableAddress) -> Option<AddressTarget> {
        let primary = self.shards.get(&shard)?.primary.member;
        let mut owner =
            self.members_of(shard).filter(|(_, member)| member.stable_address == Some(number)).map(|(id, _)| id);
        let owner = owner.find(|id| self.is_advertised(*id));
        Some(AddressTarget { member: owner.unwrap_or(primary), is_fallback: owner.is_none() })
    }

    /// The shard, index and IP address of a member's stable address. `None` if it has no such address, or the address
    /// has no IP.
    #[must_use]
    pub fn stable_address_of(&self, id: MemberId) -> Option<(ShardId, StableAddress, &str)> {
        let member = self.members.get(&id).filter(|member| member.is_active())?;
        let shard = member.shard?;
        let number = member.stable_address?;
        let host = self.stable_addresses.of_shard(shard).get(usize::from(number.0))?;
        Some((shard, number, host))
    }

    /// Finds a stable address that is assigned to two active members of one shard.
    pub(crate) fn shared_address(&self) -> Option<(ShardId, StableAddress)> {
        let mut taken = BTreeSet::new();
        let active = self.members.values().filter(|member| member.is_active());
        active.filter_map(|member| Some((member.shard?, member.stable_address?))).find(|key| !taken.insert(*key))
    }
}
