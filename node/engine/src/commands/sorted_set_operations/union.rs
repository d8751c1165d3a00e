//! Collects the distinct members of several sets or sorted sets, without copying them.

use crate::keyspace::{Item, Seed};

/// The members seen so far, each with its score, in the order in which they first occurred.
pub(super) struct Union<'a> {
    seed: Seed,
    members: Vec<(Item<'a>, f64)>,
    /// An index of the members of earlier sources, with linear probing. A slot holds 32 bits of a member's hash and its
    /// position plus one, or zeros. Its length is 0 or a power of two, and at most half of the slots are used.
    slots: Vec<(u32, u32)>,
    indexed: usize,
}

impl<'a> Union<'a> {
    /// `sources` yields the members of each set. `merge` combines the score that a member has so far with its next
    /// one. The members of the last set are not indexed, so that should be the largest.
    pub(super) fn of<Source: Iterator<Item = (Item<'a>, f64)>>(
        seed: Seed,
        sources: impl Iterator<Item = Source>,
        merge: impl Fn(f64, f64) -> f64,
    ) -> Vec<(Item<'a>, f64)> {
        let mut union = Self { seed, members: Vec::new(), slots: Vec::new(), indexed: 0 };
        for source in sources {
            union.index_new_members();
            for (member, score) in source {
                match union.position(member).and_then(|position| union.members.get_mut(position)) {
                    Some((_, present)) => *present = merge(*present, score),
                    None => union.members.push((member, score)),
                }
            }
        }
        union.members
    }

    fn position(&self, member: Item<'_>) -> Option<usize> {
        let mask = self.slots.len().checked_sub(1)?;
        let text = &*member.text();
        let hash = self.seed.hash(text) as u32;
        let probed = (hash as usize..).map_while(|slot| self.slots.get(slot & mask).filter(|(_, number)| *number > 0));
        let mut candidates = probed.filter(|(other, _)| *other == hash).map(|(_, number)| *number as usize - 1);
        candidates.find(|position| self.members.get(*position).is_some_and(|(other, _)| *other.text() == *text))
    }

    fn index_new_members(&mut self) {
        if self.slots.len() < 2 * self.members.len() {
            let former = std::mem::replace(&mut self.slots, vec![(0, 0); (2 * self.members.len()).next_power_of_two()]);
            former.into_iter().filter(|(_, number)| *number > 0).for_each(|slot| insert(&mut self.slots, slot));
        }
        for (position, (member, _)) in self.members.iter().enumerate().skip(self.indexed) {
            insert(&mut self.slots, (self.seed.hash(&member.text()) as u32, position as u32 + 1));
        }
        self.indexed = self.members.len();
    }
}

fn insert(slots: &mut [(u32, u32)], (hash, number): (u32, u32)) {
    let mask = slots.len() - 1;
    for at in hash as usize.. {
        if let Some(free @ (_, 0)) = slots.get_mut(at & mask) {
            *free = (hash, number);
            return;
        }
    }
}
