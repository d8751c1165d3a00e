//! The hashes behind the digests of whole values: one that members compare, and one that matches Valkey's.

use sha1::{Digest, Sha1};

use crate::keyspace::Seed;

/// Digests are compared between members, so their seed is the same everywhere.
const DIGEST_SEED: Seed = Seed([0x52_69_6e_67, 0x6d_61_73_74]);

pub(crate) fn digest_of(tag: u8, parts: &[&[u8]]) -> u64 {
    // Each part's hash seeds the next, so that ("ab", "c") and ("a", "bc") differ.
    let Seed([k0, k1]) = DIGEST_SEED;
    parts.iter().fold(u64::from(tag), |before, part| Seed([k0 ^ before, k1]).hash(part))
}

pub(super) fn sum(digests: impl Iterator<Item = u64>) -> u64 {
    digests.fold(0, u64::wrapping_add)
}

/// SHA-1 hashes, combined either in an order-dependent way ([`Sha1Sum::mix`]) or not ([`Sha1Sum::add`]).
#[derive(Clone, Copy, Default)]
pub(crate) struct Sha1Sum(pub(crate) [u8; 20]);

impl Sha1Sum {
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        let hash: [u8; 20] = Sha1::digest(bytes).into();
        self.0.iter_mut().zip(hash).for_each(|(sum, byte)| *sum ^= byte);
    }

    pub(crate) fn mix(&mut self, bytes: &[u8]) {
        self.add(bytes);
        self.0 = Sha1::digest(self.0).into();
    }

    pub(crate) fn combine(&mut self, other: Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, byte)| *sum ^= byte);
    }

    pub(crate) fn of(parts: &[&[u8]]) -> Self {
        let mut sum = Self::default();
        parts.iter().for_each(|part| sum.mix(part));
        sum
    }
}
