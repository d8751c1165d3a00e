//! How slots change their shard, and how shards begin and end. The letter of it is `docs/internals/protocol.md`, "Slot moves".
//!
//! Three commits move slots. `MoveSlots` says where they are to go, `TakeSlots` gives them to their new shard, and `AbortMove` may come instead
//! of that. The data travels between the first two; the ring only sees to it that nothing else happened to the two shards meanwhile.

use std::collections::BTreeMap;

use crate::apply::{announced_of_shard, living};
use crate::{Feature, Holder, MemberState, Rejection, Ring, Rule, Shard, ShardCondition, ShardId, SlotMove, SlotRange};

impl Ring {
    /// The number that the next shard gets. None is given out twice: epochs begin at 1 in each shard.
    #[must_use]
    pub fn next_shard(&self) -> ShardId {
        self.next_shard.unwrap_or_else(|| self.shards.keys().next_back().map_or(ShardId(0), |last| last.next()))
    }

    /// The epoch and version of a shard, for a command that names them.
    #[must_use]
    pub fn condition(&self, shard: ShardId) -> Option<ShardCondition> {
        self.shards.get(&shard).map(|now| ShardCondition { shard, epoch: now.epoch, version: now.version })
    }

    /// Whether a shard has as many in-sync copies as are wanted, none of them known to be gone. It takes no slots otherwise.
    #[must_use]
    pub fn has_its_copies(&self, shard: ShardId) -> bool {
        self.living_copies(shard) >= usize::from(self.settings.copies)
    }

    fn living_copies(&self, shard: ShardId) -> usize {
        self.shards.get(&shard).map_or(0, |shard| living(&self.members, shard).count())
    }

    /// Lets a member be made for a shard: one that is there, the next one, or one of which members were made and none has begun it yet.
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

    /// A shard begins without slots, on a member without data. The others join it as any replica does.
    pub(crate) fn found_shard(&mut self, shard: ShardId, on: Holder) -> Result<(), Rejection> {
        if self.shards.contains_key(&shard) {
            return Err(Rejection::ShardExists { shard });
        }
        announced_of_shard(&self.members, on, shard)?;
        if self.is_superseded(on) {
            return Err(Rejection::StaleBoot { member: on.member, boot: on.boot });
        }
        self.shards.insert(shard, Shard::new(Vec::new(), on, BTreeMap::from([(on.member, on.boot)])));
        Ok(())
    }

    /// The versions rise also where the same move is under way: that ends a freeze, and refuses a `TakeSlots` that was decided before.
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
        let SlotMove { from, to, .. } = self.end_move(|ends| ends.slots == slots).ok_or(Rejection::NoMove { slots })?;
        self.raise_versions(from, to, Rule::MovesRaiseVersions.holds())
    }

    /// The source has stopped these slots in the epoch and version that the command names, and the target holds all that it had of them. So both
    /// shards have to be as they were then.
    pub(crate) fn take_slots(
        &mut self,
        slots: SlotRange,
        from: ShardCondition,
        to: ShardCondition,
    ) -> Result<(), Rejection> {
        for (named, rule) in [(from, Rule::TakeNamesSource), (to, Rule::TakeNamesTarget)] {
            let shard = self.shards.get(&named.shard).ok_or(Rejection::UnknownShard { shard: named.shard })?;
            if rule.holds() {
                shard.expect(named.epoch, named.version)?;
            }
        }
        let is_meant = |ends: &SlotMove| (ends.slots, ends.from, ends.to) == (slots, from.shard, to.shard);
        self.end_move(is_meant).ok_or(Rejection::NoMove { slots })?;
        if !self.has_its_copies(to.shard) {
            let (left, wanted) = (self.living_copies(to.shard), self.settings.copies);
            return Err(Rejection::TooFewCopies { shard: to.shard, left, wanted });
        }
        for (id, shard) in &mut self.shards {
            if *id == from.shard {
                shard.slots = SlotRange::difference(&shard.slots, &[slots]);
            } else if *id == to.shard {
                shard.slots = SlotRange::union(&shard.slots, &[slots]);
            }
        }
        self.raise_versions(from.shard, to.shard, true)
    }

    /// Nobody needs the members of a shard without slots: they are retired with it. One that votes would take its vote along.
    pub(crate) fn dissolve_shard(&mut self, ends: ShardCondition) -> Result<(), Rejection> {
        let id = ends.shard;
        let shard = self.shards.get(&id).ok_or(Rejection::UnknownShard { shard: id })?;
        shard.expect(ends.epoch, ends.version)?;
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

    fn end_move(&mut self, ends: impl Fn(&SlotMove) -> bool) -> Option<SlotMove> {
        let index = self.moves.iter().position(ends)?;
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
