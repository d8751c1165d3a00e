//! The invariants of every ring that [`Ring::apply`] produces. Only tests and simulations check them; production relies
//! on `apply`.

use crate::{Feature, Holder, MemberId, Ring, Shard, ShardId, Slot, SlotMove, SlotRange, StableAddress};

/// An invariant that a ring violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BrokenInvariant {
    #[error("slot {slot} has {owners} owners")]
    SlotOwners { slot: Slot, owners: usize },
    #[error("the primary of shard {shard} is not in the in-sync set under its boot")]
    PrimaryNotInSync { shard: ShardId },
    #[error("shard {shard} is handed over from its primary to itself")]
    HandoverToSelf { shard: ShardId },
    #[error("shard {shard} is being handed over, and names what the handover kept")]
    KeptBeforeDone { shard: ShardId },
    #[error("member {member} has a role in shard {shard}, and it is retired, of another shard, or not there")]
    RoleWithoutMember { shard: ShardId, member: MemberId },
    #[error("the version of shard {shard} is below its epoch")]
    VersionBelowEpoch { shard: ShardId },
    #[error("member {member} has a serial that was not given out")]
    UnknownSerial { member: MemberId },
    #[error("member {member} does not support the ring's feature level")]
    FeatureUnsupported { member: MemberId },
    #[error("shard {shard} has a number that was not given out")]
    UnknownNumber { shard: ShardId },
    #[error("slots {slots} move, and not from the one shard that owns them to another one")]
    BadMove { slots: SlotRange },
    #[error("some of the slots {slots} are in two moves")]
    SlotsMoveTwice { slots: SlotRange },
    #[error("two active members have stable address {number} of shard {shard}")]
    AddressShared { shard: ShardId, number: StableAddress },
}

impl Ring {
    /// Checks the invariants that [`Ring::apply`] maintains.
    ///
    /// # Errors
    /// The first violated invariant.
    pub fn check(&self) -> Result<(), BrokenInvariant> {
        let ranges: Vec<SlotRange> = self.shards.values().flat_map(|shard| shard.slots.iter().copied()).collect();
        if let Some((slot, owners)) = slot_without_one_owner(&ranges) {
            return Err(BrokenInvariant::SlotOwners { slot, owners });
        }
        for (id, member) in &self.members {
            if *id >= self.next_serial {
                return Err(BrokenInvariant::UnknownSerial { member: *id });
            }
            let present = member.present.as_ref().filter(|_| member.is_active());
            if present.is_some_and(|present| present.feature_level < self.feature_level) {
                return Err(BrokenInvariant::FeatureUnsupported { member: *id });
            }
        }
        let of_members = self.members.values().filter_map(|member| member.shard);
        if let Some(shard) = self.shards.keys().copied().chain(of_members).find(|shard| *shard >= self.next_shard()) {
            return Err(BrokenInvariant::UnknownNumber { shard });
        }
        self.check_moves()?;
        if let Some((shard, number)) = self.shared_address() {
            return Err(BrokenInvariant::AddressShared { shard, number });
        }
        self.shards.iter().try_for_each(|(id, shard)| self.check_shard(*id, shard))
    }

    fn check_moves(&self) -> Result<(), BrokenInvariant> {
        for (index, SlotMove { slots, from, to, begun }) in self.moves.iter().enumerate() {
            let slots = *slots;
            let owned = self.shards.get(from).map(|source| SlotRange::difference(&[slots], &source.slots).is_empty());
            let is_known = self.has(Feature::SlotMoves) && *begun <= self.epoch && self.shards.contains_key(to);
            if owned != Some(true) || !is_known || slots.is_empty() || from == to {
                return Err(BrokenInvariant::BadMove { slots });
            }
            if self.moves.iter().skip(index + 1).any(|other| other.slots.overlaps(&slots)) {
                return Err(BrokenInvariant::SlotsMoveTwice { slots });
            }
        }
        Ok(())
    }

    fn check_shard(&self, id: ShardId, shard: &Shard) -> Result<(), BrokenInvariant> {
        let Shard {
            slots: _,
            epoch,
            version,
            primary,
            pending_from,
            in_sync,
            kept_through,
            losses: _,
            recovered_at: _,
            disks: _,
            leases: _,
            stale: _,
            former_slots: _,
        } = shard;
        if !shard.has_in_sync(*primary) {
            return Err(BrokenInvariant::PrimaryNotInSync { shard: id });
        }
        let former = pending_from.map(|Holder { member, boot: _ }| member);
        if former == Some(primary.member) {
            return Err(BrokenInvariant::HandoverToSelf { shard: id });
        }
        if former.is_some() && kept_through.is_some() {
            return Err(BrokenInvariant::KeptBeforeDone { shard: id });
        }
        if version.0 < epoch.0 {
            return Err(BrokenInvariant::VersionBelowEpoch { shard: id });
        }
        let of_shard = |member: &MemberId| {
            self.members.get(member).is_some_and(|member| member.is_active() && member.shard == Some(id))
        };
        match in_sync.keys().copied().chain(former).find(|member| !of_shard(member)) {
            Some(member) => Err(BrokenInvariant::RoleWithoutMember { shard: id, member }),
            None => Ok(()),
        }
    }
}

/// Returns the first slot that is not in exactly one range, and the number of ranges that contain it.
pub(crate) fn slot_without_one_owner(ranges: &[SlotRange]) -> Option<(Slot, usize)> {
    // The number of owners changes only at the start of a range, or just after its end.
    let changes = ranges.iter().flat_map(|range| [Some(range.first), Slot::new(range.last.number() + 1)]);
    let mut changes: Vec<Slot> = changes.chain([Slot::new(0)]).flatten().collect();
    changes.sort_unstable();
    let owners = |slot: &Slot| ranges.iter().filter(|range| range.contains(*slot)).count();
    changes.into_iter().map(|slot| (slot, owners(&slot))).find(|(_, owners)| *owners != 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SLOT_COUNT;

    #[test]
    fn a_slot_without_one_owner_is_found_wherever_it_is() {
        let slot = |number| Slot::new(number).expect("a slot");
        let ranges = |ends: &[(u16, u16)]| -> Vec<SlotRange> {
            ends.iter().map(|(first, last)| SlotRange { first: slot(*first), last: slot(*last) }).collect()
        };
        let last = SLOT_COUNT - 1;
        for (ends, found) in [
            (&[(0, last)][..], None),
            (&[(8, last), (0, 3), (4, 7)], None),
            (&[], Some((slot(0), 0))),
            (&[(1, last)], Some((slot(0), 0))),
            (&[(0, last - 1)], Some((slot(last), 0))),
            (&[(0, 5), (7, last)], Some((slot(6), 0))),
            (&[(0, last), (9, 9)], Some((slot(9), 2))),
            (&[(0, 9), (9, last)], Some((slot(9), 2))),
        ] {
            assert_eq!(slot_without_one_owner(&ranges(ends)), found, "{ends:?}");
        }
    }
}
