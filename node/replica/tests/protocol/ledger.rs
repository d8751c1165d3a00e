//! Records which writes clients have observed, so that the tests can check that none is lost.

use crate::protocol::world::{REGIONS, Region};

/// How many writes a run may have.
pub const WRITES_MAX: usize = 1_024;

/// A set of writes, by number. The region of a write is its number modulo [`REGIONS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writes([u64; WRITES_MAX / 64]);

impl Writes {
    pub const NONE: Self = Self([0; WRITES_MAX / 64]);

    /// Every write of a region, executed or not.
    pub fn of(region: Region) -> Self {
        let ones = (0..64).filter(|bit| bit % REGIONS == region).fold(0, |ones, bit| ones | 1 << bit);
        Self([ones; WRITES_MAX / 64])
    }

    pub fn insert(&mut self, id: u16) {
        self.0[usize::from(id) / 64] |= 1 << (id % 64);
    }

    pub fn remove(&mut self, id: u16) {
        self.0[usize::from(id) / 64] &= !(1 << (id % 64));
    }

    pub fn has(&self, id: u16) -> bool {
        self.0[usize::from(id) / 64] & 1 << (id % 64) != 0
    }

    pub fn add(&mut self, other: &Self) {
        for (mine, theirs) in self.0.iter_mut().zip(other.0) {
            *mine |= theirs;
        }
    }

    pub fn remove_all(&mut self, other: &Self) {
        for (mine, theirs) in self.0.iter_mut().zip(other.0) {
            *mine &= !theirs;
        }
    }

    /// The intersection of both sets.
    pub fn intersection(&self, other: &Self) -> Self {
        let mut common = *self;
        for (mine, theirs) in common.0.iter_mut().zip(other.0) {
            *mine &= theirs;
        }
        common
    }

    pub fn count(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    pub fn iter(self) -> impl Iterator<Item = u16> {
        (0..WRITES_MAX as u16).filter(move |id| self.has(*id))
    }

    /// The highest write number in the set.
    pub fn last(&self) -> Option<u16> {
        let (word, ones) = self.0.iter().enumerate().rfind(|(_, ones)| **ones != 0)?;
        Some((word * 64 + 63) as u16 - ones.leading_zeros() as u16)
    }

    /// The first write of this set that `other` lacks.
    pub fn missing_in(&self, other: &Self) -> Option<usize> {
        let pairs = self.0.iter().zip(other.0).enumerate();
        pairs
            .filter_map(|(word, (mine, theirs))| {
                let lacking = mine & !theirs;
                (lacking != 0).then(|| word * 64 + lacking.trailing_zeros() as usize)
            })
            .next()
    }
}

/// All writes that a client has observed, through an acknowledgement or a read.
#[derive(Clone)]
pub struct Ledger {
    pub observed: Writes,
    /// Writes that were lost together with all copies of their shard, acknowledged or not.
    pub gone: Writes,
    pub acknowledged: usize,
    pub reads: usize,
    pub reruns: usize,
    /// The number of replies that were never sent because the connection was closed.
    pub closed: usize,
}

impl Ledger {
    pub fn new() -> Self {
        Self { observed: Writes::NONE, gone: Writes::NONE, acknowledged: 0, reads: 0, reruns: 0, closed: 0 }
    }

    /// Records that a client has observed these writes.
    pub fn observe(&mut self, writes: &Writes) {
        self.observed.add(writes);
        self.observed.remove_all(&self.gone);
    }

    /// Marks these writes as lost together with all copies of their shard. Clients may still receive replies to them.
    pub fn lose(&mut self, writes: &Writes) {
        self.gone.add(writes);
        self.observed.remove_all(writes);
    }
}
