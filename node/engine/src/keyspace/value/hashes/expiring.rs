//! Hashes with expiring fields: an ordinary hash, plus an index of the fields that expire, ordered by time and name.
//!
//! The next field to expire is found immediately, and a few times use little memory. A hash whose last time is removed
//! becomes an ordinary hash again. An expired field stays stored until it is deleted, but a view at a given time omits
//! it.

use super::{Field, Hash, HashRef, Pair};
#[cfg(debug_assertions)]
use crate::invariant::{Checked, require};
use crate::keyspace::hash::{Rng, Seed};
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::keyspace::sequence::{HANDLE_BYTES, Sequence};
use crate::keyspace::value::{Item, SortedSet, Stored};
use crate::record::Change;
use crate::time::UnixMs;

/// The alignment makes the size of the box one of the allocator's size classes.
#[derive(Clone, Debug)]
#[repr(align(16))]
pub(crate) struct ExpiringHash {
    fields: Hash,
    expiries: Expiries,
    seed: Seed,
}

#[derive(Clone, Debug)]
enum Expiries {
    /// For a packed hash: the names of the expiring fields, scored by their times (see [`score_of`]).
    Named(SortedSet),
    /// For a table, whose fields store their own times: a second handle of each expiring field.
    Shared(Sequence<Field>),
}

/// A view of a hash at a given time, without the fields that have expired by then.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExpiringRef<'a> {
    hash: &'a ExpiringHash,
    /// At time 0, nothing has expired.
    now: UnixMs,
}

/// How many random draws to try before falling back to iterating over all fields.
const DRAWS_MAX: usize = 32;
/// The latest time that can be stored, 292 million years from now. Later times are clamped to it.
const LATEST_MS: u64 = f64::MAX.to_bits();

/// Encodes a time as a score. Positive doubles sort like their bit patterns, so no precision is lost.
fn score_of(UnixMs(at): UnixMs) -> f64 {
    f64::from_bits(at.clamp(1, LATEST_MS))
}

fn time_of(score: f64) -> UnixMs {
    UnixMs(score.to_bits())
}

/// The rank that an expiring field has in the index, or would have.
fn rank_of(by_time: &Sequence<Field>, field: &Field) -> usize {
    let wanted = (field.expiry(), field.name());
    by_time.partition_point(|other| (other.expiry(), other.name()) < wanted)
}

impl ExpiringHash {
    pub(in crate::keyspace) fn new(seed: Seed, fields: Hash) -> Self {
        let mut hash = Self { fields, expiries: Expiries::Named(SortedSet::default()), seed };
        hash.share_with_table();
        hash
    }

    pub(in crate::keyspace) fn view(&self) -> ExpiringRef<'_> {
        ExpiringRef { hash: self, now: UnixMs(0) }
    }

    /// When the next field expires.
    pub(in crate::keyspace) fn next_expiry(&self) -> Option<UnixMs> {
        match &self.expiries {
            Expiries::Named(set) => set.view().get(0).map(|(_, score)| time_of(score)),
            Expiries::Shared(by_time) => by_time.get(0)?.expiry(),
        }
    }

    /// Returns false, and changes nothing, if the change does not fit the hash.
    pub(in crate::keyspace) fn change(&mut self, change: &Change<'_>) -> bool {
        match *change {
            Change::HashSet { field, value } => {
                self.set_expiry(field, None);
                self.fields.set(self.seed, field, value);
                self.share_with_table();
                true
            }
            Change::HashDel { field } => self.set_expiry(field, None) && self.fields.remove(self.seed, field),
            Change::HashExpire { field, at } => {
                let exists = self.set_expiry(field, at);
                if let (None, Hash::Table { fields, heap_bytes }) = (at, &mut self.fields)
                    && let Some(stored) = fields.get_mut(self.seed.hash(field), |stored| stored.name() == field)
                {
                    *heap_bytes -= stored.accounted_bytes();
                    stored.shrink_to_fit();
                    *heap_bytes += stored.accounted_bytes();
                }
                exists
            }
            _ => false,
        }
    }

    /// If no expiry remains, returns the fields as an ordinary hash.
    pub(in crate::keyspace) fn take_if_persistent(&mut self) -> Option<Hash> {
        (self.expiring_count() == 0).then(|| std::mem::take(&mut self.fields))
    }

    /// Sets or clears the expiry of a field. Returns whether the field exists.
    fn set_expiry(&mut self, name: &[u8], at: Option<UnixMs>) -> bool {
        match (&mut self.expiries, &mut self.fields) {
            (Expiries::Shared(by_time), Hash::Table { fields, heap_bytes }) => {
                let Some(field) = fields.get_mut(self.seed.hash(name), |field| field.name() == name) else {
                    return false;
                };
                if field.expiry().is_some() {
                    by_time.remove(rank_of(by_time, field));
                } else if at.is_none() {
                    return true;
                }
                *heap_bytes -= field.accounted_bytes();
                field.set_expiry(at.map(score_of).map(time_of));
                *heap_bytes += field.accounted_bytes();
                if at.is_some() {
                    by_time.insert(rank_of(by_time, field), field.clone());
                }
            }
            (Expiries::Named(set), fields) if fields.view().get(self.seed, name).is_some() => match at {
                Some(at) => set.set(self.seed, name, score_of(at)),
                None => _ = set.remove(self.seed, name),
            },
            _ => return false,
        }
        true
    }

    /// Moves the times into the fields, if those have become a table.
    fn share_with_table(&mut self) {
        if let (Expiries::Named(set), Hash::Table { .. }) = (&mut self.expiries, &self.fields) {
            let named = std::mem::take(set);
            self.expiries = Expiries::Shared(Sequence::default());
            named.view().iter().for_each(|(name, score)| _ = self.set_expiry(&name.text(), Some(time_of(score))));
        }
    }

    fn expiring_count(&self) -> usize {
        match &self.expiries {
            Expiries::Named(set) => set.view().len(),
            Expiries::Shared(by_time) => by_time.len(),
        }
    }
}

impl Stored for ExpiringHash {
    fn heap_bytes(&self) -> usize {
        let expiries = match &self.expiries {
            Expiries::Named(set) => set.heap_bytes(),
            Expiries::Shared(by_time) => by_time.len() * HANDLE_BYTES,
        };
        self.fields.heap_bytes() + expiries
    }

    fn element_count(&self) -> usize {
        self.fields.len()
    }

    fn drop_some(&mut self, count: usize) -> usize {
        let expiries = match &mut self.expiries {
            Expiries::Named(set) => set.drop_some(count),
            Expiries::Shared(by_time) => by_time.drop_some(count),
        };
        if expiries > 0 { expiries } else { self.fields.drop_some(count) }
    }

    /// Defragments the index first, while `from.part` is below `SortedSet::PARTS`, and then the fields.
    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        if from.part < SortedSet::PARTS {
            let next = match &mut self.expiries {
                Expiries::Named(set) => set.defragment(from, relocator),
                Expiries::Shared(by_time) => {
                    by_time.defragment(from.at.0 as usize, relocator).map(|rank| from.at(rank as u64))
                }
            };
            return next.or(Some(DefragCursor::start_of(SortedSet::PARTS)));
        }
        let (Expiries::Shared(by_time), Hash::Table { fields, .. }) = (&mut self.expiries, &mut self.fields) else {
            return self.fields.defragment(from, relocator);
        };
        relocator.boxed(fields);
        let next = fields.defragment(from.at.0, relocator, |field, relocator| {
            if field.defragment(relocator) && field.expiry().is_some() {
                by_time.replace(rank_of(by_time, field), field.clone());
            }
        });
        next.map(|hash| from.at(hash))
    }

    #[cfg(debug_assertions)]
    fn check(&self, seed: Seed) -> Checked {
        self.fields.check(seed)?;
        require(self.expiring_count() > 0, "an expiring hash has a field that expires")?;
        match (&self.expiries, &self.fields) {
            (Expiries::Named(set), Hash::Packed(_)) => {
                set.check(seed)?;
                let exists = |(name, _): (Item<'_>, _)| self.fields.view().get(seed, &name.text()).is_some();
                require(set.view().iter().all(exists), "each time belongs to a field")
            }
            (Expiries::Shared(by_time), Hash::Table { fields, .. }) => {
                by_time.check()?;
                let indexed = || by_time.range(0, usize::MAX);
                let mut expiring: Vec<_> =
                    fields.iter().filter_map(|it| Some((Some(it.expiry()?), it.name()))).collect();
                expiring.sort_unstable();
                let is_same = indexed().map(|field| (field.expiry(), field.name())).eq(expiring);
                require(is_same, "the index of a hash has its expiring fields in order")
            }
            _ => require(false, "the index of a hash suits its encoding"),
        }
    }
}

impl<'a> ExpiringRef<'a> {
    pub(super) fn at(self, now: UnixMs) -> Self {
        Self { now, ..self }
    }

    pub(super) fn len(self) -> usize {
        let expired = match &self.hash.expiries {
            _ if !self.has_expired_fields() => 0,
            Expiries::Named(set) => set.view().partition_point(|score, _| time_of(score) <= self.now),
            Expiries::Shared(by_time) => by_time.partition_point(|field| field.expiry() <= Some(self.now)),
        };
        self.hash.fields.len() - expired
    }

    pub(super) fn has_expired_fields(self) -> bool {
        self.hash.next_expiry().is_some_and(|at| at <= self.now)
    }

    /// All fields, including expired ones.
    pub(super) fn fields(self) -> HashRef<'a> {
        self.hash.fields.view()
    }

    /// The value of a field that has not expired.
    pub(super) fn get(self, name: &[u8]) -> Option<Item<'a>> {
        match self.fields() {
            HashRef::Table(_) => {
                let field = self.table_field(name)?;
                field.expiry().is_none_or(|at| at > self.now).then(|| field.pair().1)
            }
            fields => fields.get(self.hash.seed, name).filter(|_| self.is_live(Item::Bytes(name))),
        }
    }

    /// When a field expires. `None` if it has no expiry or does not exist.
    pub(super) fn expiry(self, name: &[u8]) -> Option<UnixMs> {
        match &self.hash.expiries {
            Expiries::Named(set) => set.view().score(self.hash.seed, name).map(time_of),
            Expiries::Shared { .. } => self.table_field(name)?.expiry(),
        }
    }

    /// The expiring fields with their times, earliest first.
    pub(super) fn expiries(self) -> Box<dyn Iterator<Item = (Item<'a>, UnixMs)> + 'a> {
        match &self.hash.expiries {
            Expiries::Named(set) => Box::new(set.view().iter().map(|(name, score)| (name, time_of(score)))),
            Expiries::Shared(by_time) => {
                Box::new(by_time.range(0, usize::MAX).filter_map(|field| Some((field.pair().0, field.expiry()?))))
            }
        }
    }

    /// Whether a field of the hash has not expired.
    pub(super) fn is_live(self, name: Item<'_>) -> bool {
        !self.has_expired_fields() || self.expiry(&name.text()).is_none_or(|at| at > self.now)
    }

    /// A uniformly random field.
    pub(super) fn sample(self, rng: &mut Rng) -> Option<Pair<'a>> {
        // A draw usually succeeds, because expired fields are soon deleted.
        let drawn = (0..DRAWS_MAX).filter_map(|_| self.fields().sample(rng)).find(|(field, _)| self.is_live(*field));
        drawn.or_else(|| {
            let rank = rng.below(self.len().max(1));
            self.fields().iter().filter(|(field, _)| self.is_live(*field)).nth(rank)
        })
    }

    fn table_field(self, name: &[u8]) -> Option<&'a Field> {
        let Hash::Table { fields, .. } = &self.hash.fields else { return None };
        fields.get(self.hash.seed.hash(name), |field| field.name() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_keep_their_order_to_the_millisecond() {
        let times = [1, 2, 1_700_000_000_000, 1_700_000_000_001, 9_007_199_254_740_993, LATEST_MS].map(UnixMs);
        assert_eq!(times.map(score_of).map(time_of), times);
        assert!(times.map(score_of).is_sorted());
        assert_eq!(time_of(score_of(UnixMs(u64::MAX))), UnixMs(LATEST_MS));
    }

    #[test]
    fn a_field_is_left_out_once_it_has_expired() {
        // The first hash is packed, and the second is a table.
        for value in [&b"v"[..], &[b'v'; 100]] {
            let seed = Seed([1, 2]);
            let mut fields = Hash::default();
            (0..300).for_each(|number| fields.set(seed, format!("{number}").as_bytes(), value));
            let mut hash = ExpiringHash::new(seed, fields);
            (0..200).for_each(|at| assert!(hash.set_expiry(format!("{at}").as_bytes(), Some(UnixMs(1_000 + at)))));
            assert_eq!(hash.next_expiry(), Some(UnixMs(1_000)));
            let view = HashRef::Expiring(hash.view()).at(UnixMs(1_099));
            assert_eq!((view.len(), view.iter().count(), HashRef::Expiring(hash.view()).len()), (200, 200, 300));
            assert_eq!((view.get(seed, b"99"), view.get(seed, b"100")), (None, Some(Item::Bytes(value))));
            let mut rng = Rng::new(1);
            let is_live = |(field, _): Pair<'_>| view.get(seed, &field.text()).is_some();
            assert!((0..100).all(|_| view.sample(&mut rng).is_some_and(is_live)));
            let left = (0..200).find_map(|number| {
                hash.set_expiry(format!("{number}").as_bytes(), None);
                hash.take_if_persistent()
            });
            assert_eq!(left.map(|left| left.len()), Some(300), "an ordinary hash is left");
        }
    }
}
