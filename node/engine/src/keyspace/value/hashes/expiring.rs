//! Hashes with expiring fields: an ordinary hash, plus the expiry times of the fields that have one.
//!
//! The times are stored in a sorted set, so the next field to expire is found immediately and a few times use little
//! memory. A hash whose last time is removed becomes an ordinary hash again. An expired field stays stored until it is
//! deleted, but a view at a given time omits it.

use super::{Hash, HashRef};
use crate::keyspace::hash::{Rng, Seed};
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::keyspace::value::{SortedSet, Stored};
use crate::time::UnixMs;

#[derive(Debug)]
pub(crate) struct ExpiringHash {
    pub(in crate::keyspace) fields: Hash,
    /// The expiring fields, scored by their expiry times (see [`score_of`]).
    expiries: SortedSet,
    seed: Seed,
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

impl ExpiringHash {
    pub(in crate::keyspace) fn new(seed: Seed, fields: Hash) -> Self {
        Self { fields, expiries: SortedSet::default(), seed }
    }

    pub(in crate::keyspace) fn view(&self) -> ExpiringRef<'_> {
        ExpiringRef { hash: self, now: UnixMs(0) }
    }

    /// When the next field expires.
    pub(in crate::keyspace) fn next_expiry(&self) -> Option<UnixMs> {
        self.expiries.range(0, 1, false).next().map(|(_, score)| time_of(score))
    }

    /// Sets the expiry of a field, which must exist.
    pub(in crate::keyspace) fn set_expiry(&mut self, field: &[u8], at: UnixMs) {
        self.expiries.set(self.seed, field, score_of(at));
    }

    /// Clears a field's expiry. If no expiry remains, returns the fields as an ordinary hash.
    pub(in crate::keyspace) fn persist(&mut self, field: &[u8]) -> Option<Hash> {
        self.expiries.remove(self.seed, field);
        (self.expiries.len() == 0).then(|| std::mem::take(&mut self.fields))
    }

    fn expired_count(&self, now: UnixMs) -> usize {
        if now == UnixMs(0) {
            return 0;
        }
        let now = score_of(now);
        self.expiries.partition_point(|score, _| score <= now)
    }
}

impl Stored for ExpiringHash {
    fn heap_bytes(&self) -> usize {
        self.fields.heap_bytes() + self.expiries.heap_bytes()
    }

    fn element_count(&self) -> usize {
        self.fields.len()
    }

    fn drop_some(&mut self, count: usize) -> usize {
        match self.expiries.drop_some(count) {
            0 => self.fields.drop_some(count),
            expiries => expiries,
        }
    }

    /// Defragments the expiry times first, while `from.part` is below `SortedSet::PARTS`, and then the fields.
    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        if from.part < SortedSet::PARTS {
            return self.expiries.defragment(from, relocator).or(Some(DefragCursor::start_of(SortedSet::PARTS)));
        }
        self.fields.defragment(from, relocator)
    }
}

impl<'a> ExpiringRef<'a> {
    pub(super) fn at(self, now: UnixMs) -> Self {
        Self { now, ..self }
    }

    pub(super) fn len(self) -> usize {
        self.hash.fields.len() - self.hash.expired_count(self.now)
    }

    /// All fields, including expired ones.
    pub(super) fn fields(self) -> HashRef<'a> {
        self.hash.fields.view()
    }

    /// When a field expires. `None` if it has no expiry or does not exist.
    pub(super) fn expiry(self, field: &[u8]) -> Option<UnixMs> {
        self.hash.expiries.score(self.hash.seed, field).map(time_of)
    }

    /// The expiring fields with their times, earliest first.
    pub(super) fn expiries(self) -> impl Iterator<Item = (&'a [u8], UnixMs)> {
        self.hash.expiries.iter().map(|(field, score)| (field, time_of(score)))
    }

    /// Whether a field of the hash has not expired.
    pub(super) fn is_live(self, field: &[u8]) -> bool {
        self.now == UnixMs(0) || self.expiry(field).is_none_or(|at| at > self.now)
    }

    /// A uniformly random field.
    pub(super) fn sample(self, rng: &mut Rng) -> Option<(&'a [u8], &'a [u8])> {
        // A draw usually succeeds, because expired fields are soon deleted.
        let drawn = (0..DRAWS_MAX).filter_map(|_| self.fields().sample(rng)).find(|(field, _)| self.is_live(field));
        drawn.or_else(|| {
            let rank = rng.below(self.len().max(1));
            self.fields().iter().filter(|(field, _)| self.is_live(field)).nth(rank)
        })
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
        let seed = Seed([1, 2]);
        let mut fields = Hash::default();
        (0..300).for_each(|number| fields.set(seed, format!("{number}").as_bytes(), b"v"));
        let mut hash = ExpiringHash::new(seed, fields);
        (0..200).for_each(|number| hash.set_expiry(format!("{number}").as_bytes(), UnixMs(1_000 + number)));
        assert_eq!(hash.next_expiry(), Some(UnixMs(1_000)));
        let view = HashRef::Expiring(hash.view()).at(UnixMs(1_099));
        assert_eq!((view.len(), view.iter().count(), HashRef::Expiring(hash.view()).len()), (200, 200, 300));
        assert_eq!((view.get(seed, b"99"), view.get(seed, b"100")), (None, Some(&b"v"[..])));
        let mut rng = Rng::new(1);
        assert!((0..100).all(|_| view.sample(&mut rng).is_some_and(|(field, _)| view.get(seed, field).is_some())));
        let left = (0..200).find_map(|number| hash.persist(format!("{number}").as_bytes()));
        assert_eq!(left.map(|left| left.len()), Some(300), "an ordinary hash is left");
    }
}
