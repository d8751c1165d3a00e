//! The ring's rules for migrating slots, and for creating and removing shards. See "Slot moves" in
//! `docs/internals/protocol.md`.
//!
//! A migration uses three commands. `MoveSlots` names the target shard, and then either `TakeSlots` transfers ownership
//! or `AbortMove` cancels the migration. The data is copied between `MoveSlots` and `TakeSlots`. The ring only checks
//! that neither shard has changed since the proposal.

use std::collections::BTreeMap;

use crate::apply::{check_announced, live_members};
use crate::{Feature, Holder, MemberState, Rejection, Ring, Rule, Shard, ShardCondition, ShardId, SlotMove, SlotRange};

impl Ring {
    /// The number of the next shard. Numbers are never reused, because each shard's epochs start at 1.
    #[must_use]
    pub fn next_shard(&self) -> ShardId {
        self.next_shard.unwrap_or_else(|| self.shards.keys().next_back().map_or(ShardId(0), |last| last.next()))
    }

    /// The shard's current epoch and version, for use in a conditional command.
    #[must_use]
    pub fn condition(&self, shard: ShardId) -> Option<ShardCondition> {
        self.shards.get(&shard).map(|now| ShardCondition { shard, epoch: now.epoch, version: now.version })
    }

    /// Whether the shard has `copies` in-sync copies that are not known to be gone. Otherwise it cannot take slots.
    #[must_use]
    pub fn has_enough_copies(&self, shard: ShardId) -> bool {
        self.live_copies(shard) >= usize::from(self.settings.copies)
    }

    fn live_copies(&self, shard: ShardId) -> usize {
        self.shards.get(&shard).map_or(0, |shard| live_members(&self.members, shard).count())
    }

    /// Checks that a member may be reserved for `shard`. The shard must exist, be the next one (whose number this
    /// allocates), or have reserved members while it waits to be created.
    pub(crate) fn reserve_shard(&mut self, shard: ShardId) -> Result<(), Rejection> {
        if self.shards.contains_key(&shard) {
            return Ok(());
        }
        let may_begin = self.has(Feature::SlotMoves);
        if may_begin && shard == self.next_shard() {
            self.next_shard = Some(shard.next());
            return Ok(());
        }
        let is_reserved = may_begin && self.members_of(shard).next().is_some();
        if is_reserved { Ok(()) } else { Err(Rejection::UnknownShard { shard }) }
    }

    /// Creates a shard without slots, on a member without data. Its other members join like any replica.
    pub(crate) fn found_shard(&mut self, shard: ShardId, on: Holder) -> Result<(), Rejection> {
        if self.shards.contains_key(&shard) {
            return Err(Rejection::ShardExists { shard });
        }
        check_announced(&self.members, on, shard)?;
        if self.is_superseded(on) {
            return Err(Rejection::StaleBoot { member: on.member, boot: on.boot });
        }
        self.shards.insert(shard, Shard::new(Vec::new(), on, BTreeMap::from([(on.member, on.boot)])));
        Ok(())
    }

    /// Starts a migration. Both shards' versions rise even if the same migration is already in progress. That lets the
    /// source shard resume serving slots that it had paused, and invalidates any earlier `TakeSlots` proposal.
    pub(crate) fn move_slots(&mut self, slots: SlotRange, from: ShardId, to: ShardId) -> Result<(), Rejection> {
        if from == to {
            return Err(Rejection::MoveToSelf { shard: to });
        }
        let source = self.shards.get(&from).ok_or(Rejection::UnknownShard { shard: from })?;
        if slots.is_empty() || !SlotRange::difference(&[slots], &source.slots).is_empty() {
            return Err(Rejection::NotOwner { shard: from, slots });
        }
        let is_same = |other: &SlotMove| (other.slots, other.from, other.to) == (slots, from, to);
        if !self.moves.iter().any(is_same) {
            if self.moves.iter().any(|other| other.slots.overlaps(&slots)) {
                return Err(Rejection::SlotsMove { slots });
            }
            self.moves.push(SlotMove { slots, from, to, begun: self.epoch.next() });
        }
        self.raise_versions(from, to, Rule::MovesRaiseVersions.holds())
    }

    pub(crate) fn abort_move(&mut self, slots: SlotRange) -> Result<(), Rejection> {
        let SlotMove { from, to, .. } =
            self.end_move(|migration| migration.slots == slots).ok_or(Rejection::NoMove { slots })?;
        self.raise_versions(from, to, Rule::MovesRaiseVersions.holds())
    }

    /// Transfers the slots to the target shard. The command names the epoch and version at which the source shard
    /// stopped serving them and the target shard had all of their data. So neither shard may have changed since.
    pub(crate) fn take_slots(
        &mut self,
        slots: SlotRange,
        from: ShardCondition,
        to: ShardCondition,
    ) -> Result<(), Rejection> {
        for (named, rule) in [(from, Rule::TakeNamesSource), (to, Rule::TakeNamesTarget)] {
            let shard = self.shards.get(&named.shard).ok_or(Rejection::UnknownShard { shard: named.shard })?;
            if rule.holds() {
                shard.check_condition(named.epoch, named.version)?;
            }
        }
        let is_match =
            |migration: &SlotMove| (migration.slots, migration.from, migration.to) == (slots, from.shard, to.shard);
        self.end_move(is_match).ok_or(Rejection::NoMove { slots })?;
        if !self.has_enough_copies(to.shard) {
            let left = self.live_copies(to.shard);
            let wanted = self.settings.copies;
            return Err(Rejection::TooFewCopies { shard: to.shard, left, wanted });
        }
        let remembered = self.has(Feature::FormerSlots).then_some(slots);
        for (id, shard) in &mut self.shards {
            if *id == from.shard {
                shard.slots = SlotRange::difference(&shard.slots, &[slots]);
                shard.former_slots = SlotRange::union(&shard.former_slots, remembered.as_slice());
            } else if *id == to.shard {
                shard.slots = SlotRange::union(&shard.slots, &[slots]);
                shard.former_slots = SlotRange::difference(&shard.former_slots, &[slots]);
                // A stale copy may lack the keys of these slots, however old they are.
                shard.stale.left.clear();
            }
        }
        self.raise_versions(from.shard, to.shard, true)
    }

    /// Removes a shard without slots, and retires its members. Refused while one of them is a voter, since its vote
    /// would be lost.
    pub(crate) fn dissolve_shard(&mut self, condition: ShardCondition) -> Result<(), Rejection> {
        let id = condition.shard;
        let shard = self.shards.get(&id).ok_or(Rejection::UnknownShard { shard: id })?;
        shard.check_condition(condition.epoch, condition.version)?;
        if !shard.slots.is_empty() || self.moves.iter().any(|other| other.from == id || other.to == id) {
            return Err(Rejection::ShardInUse { shard: id });
        }
        let votes = |voter| self.voters.contains(&voter);
        if let Some((member, _)) = self.members_of(id).find(|(_, member)| member.voter().is_some_and(votes)) {
            return Err(Rejection::IsVoter { member });
        }
        self.next_shard = Some(self.next_shard());
        self.shards.remove(&id);
        for member in self.members.values_mut().filter(|member| member.is_active() && member.shard == Some(id)) {
            member.state = MemberState::Retired;
            member.version = member.version.next();
        }
        Ok(())
    }

    fn end_move(&mut self, is_match: impl Fn(&SlotMove) -> bool) -> Option<SlotMove> {
        let index = self.moves.iter().position(is_match)?;
        Some(self.moves.remove(index))
    }

    fn raise_versions(&mut self, from: ShardId, to: ShardId, raises: bool) -> Result<(), Rejection> {
        for id in [from, to] {
            let shard = self.shards.get_mut(&id).ok_or(Rejection::UnknownShard { shard: id })?;
            if raises {
                shard.version = shard.version.next();
            }
        }
        Ok(())
    }
}
