//! HyperLogLog in Redis's byte layout, so that values can be exchanged with any Redis or Valkey.
//!
//! ```text
//! value  = "HYLL" encoding:u8 0 0 0 cardinality:u64 registers      encoding 0 is dense, 1 sparse; a cardinality with
//!                                                                  its top bit set is out of date
//! dense  = 16384 registers of 6 bits, the first in the low bits of the first byte
//! sparse = ( 00nnnnnn             n+1 registers of 0
//!          | 01nnnnnn nnnnnnnn    n+1 registers of 0
//!          | 1vvvvvnn )*          n+1 registers of v+1
//! ```
//! Source: the layout, and the way runs are split and joined, follow `hyperloglog.c`, so that the same additions give
//! the same bytes. The estimator is Otmar Ertl's ("New cardinality estimation algorithms for HyperLogLog sketches",
//! 2017).

use crate::invariant::OrBug;

mod estimate;
mod patches;
mod registers;

pub(crate) use patches::Patches;
pub(crate) use registers::Registers;

pub(crate) const MAGIC: &[u8; 4] = b"HYLL";
const HEADER_BYTES: usize = 16;
const INDEX_BITS: u32 = 14;
/// How many bits of a hash are left for a register's rank.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;
const REGISTERS: usize = 1 << INDEX_BITS;
const REGISTER_BITS: usize = 6;
/// In the dense form, this many registers fill `GROUP_BYTES` whole bytes.
const GROUP_REGISTERS: usize = 4;
const GROUP_BYTES: usize = GROUP_REGISTERS * REGISTER_BITS / 8;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * REGISTER_BITS / 8;
/// A sparse value that would grow beyond this size becomes dense (`hll-sparse-max-bytes`).
const SPARSE_BYTES_MAX: usize = 3000;
/// The highest rank that the sparse form can hold.
const SPARSE_RANK_MAX: u8 = 32;
const SHORT_ZEROS_MAX: usize = 64;
const VALUES_MAX: usize = 4;
/// This bit of the header's last byte marks the cached estimate as out of date.
const STALE_BIT: u8 = 0x80;
const HASH_SEED: u64 = 0xadc8_3b19;

/// The error for bytes that begin like a HyperLogLog but are not a valid one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Corrupt;

/// A HyperLogLog value that is read in place. Its header is valid, but its sparse runs may be corrupt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View<'a> {
    bytes: &'a [u8],
}

impl<'a> View<'a> {
    /// Returns `None` if the bytes are not a HyperLogLog.
    pub(crate) fn new(bytes: &'a [u8]) -> Option<Self> {
        let is_valid = bytes.len() >= HEADER_BYTES
            && bytes.starts_with(MAGIC)
            && match bytes.get(MAGIC.len())? {
                0 => bytes.len() == DENSE_BYTES,
                1 => true,
                _ => false,
            };
        is_valid.then_some(Self { bytes })
    }

    pub(crate) fn is_dense(self) -> bool {
        self.bytes.get(MAGIC.len()) == Some(&0)
    }

    /// The bytes after the header.
    fn body(self) -> &'a [u8] {
        self.bytes.get(HEADER_BYTES..).or_bug()
    }

    /// Visits each run of a sparse value with the index of its first register. Fails unless the runs cover exactly all
    /// registers.
    fn visit_runs(self, mut visit: impl FnMut(usize, Run)) -> Result<(), Corrupt> {
        let mut rest = self.body();
        let mut first = 0;
        while !rest.is_empty() {
            let run = Run::read(rest).filter(|run| first + run.count <= REGISTERS).ok_or(Corrupt)?;
            visit(first, run);
            first += run.count;
            rest = rest.get(run.bytes..).or_bug();
        }
        if first == REGISTERS { Ok(()) } else { Err(Corrupt) }
    }
}

/// An owned copy of a HyperLogLog value, which can be modified.
#[derive(Clone, Debug)]
pub(crate) struct HyperLogLog {
    bytes: Vec<u8>,
}

impl Default for HyperLogLog {
    fn default() -> Self {
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&[1, 0, 0, 0]);
        bytes.extend_from_slice(&0u64.to_le_bytes());
        push_zeros(REGISTERS, &mut bytes);
        Self { bytes }
    }
}

impl From<View<'_>> for HyperLogLog {
    fn from(value: View<'_>) -> Self {
        Self { bytes: value.bytes.to_vec() }
    }
}

impl HyperLogLog {
    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn view(&self) -> View<'_> {
        View { bytes: &self.bytes }
    }

    fn is_dense(&self) -> bool {
        self.view().is_dense()
    }

    /// Adds an element. Returns whether the estimate may have changed.
    pub(crate) fn add(&mut self, element: &[u8]) -> Result<bool, Corrupt> {
        let (index, rank) = index_and_rank(element);
        self.raise(index, rank)
    }

    /// Raises each register to its rank in `union`, which must already include this value.
    pub(crate) fn raise_to(&mut self, union: &Registers) -> Result<(), Corrupt> {
        if self.is_dense() {
            self.store_dense(union);
        } else {
            for (index, rank) in union.non_zero() {
                self.raise(index, rank)?;
            }
        }
        self.invalidate_estimate();
        Ok(())
    }

    /// Marks the cached estimate in the header as out of date.
    pub(crate) fn invalidate_estimate(&mut self) {
        if let Some(top) = self.bytes.get_mut(HEADER_BYTES - 1) {
            *top |= STALE_BIT;
        }
    }

    pub(crate) fn make_dense(&mut self) -> Result<(), Corrupt> {
        if self.is_dense() {
            return Ok(());
        }
        let mut registers = Registers::default();
        registers.merge(self.view())?;
        self.store_dense(&registers);
        Ok(())
    }

    /// Replaces all registers, and makes the value dense.
    fn store_dense(&mut self, registers: &Registers) {
        self.bytes.resize(DENSE_BYTES, 0);
        if let Some(encoding) = self.bytes.get_mut(MAGIC.len()) {
            *encoding = 0;
        }
        registers.write_dense(self.bytes.get_mut(HEADER_BYTES..).or_bug());
    }

    fn raise(&mut self, index: usize, rank: u8) -> Result<bool, Corrupt> {
        if self.is_dense() {
            return Ok(self.raise_dense(index, rank));
        }
        match self.raise_sparse(index, rank)? {
            Some(raised) => Ok(raised),
            None => {
                self.make_dense()?;
                Ok(self.raise_dense(index, rank))
            }
        }
    }

    fn raise_dense(&mut self, index: usize, rank: u8) -> bool {
        let (groups, _) = self.bytes.get_mut(HEADER_BYTES..).or_bug().as_chunks_mut();
        groups.get_mut(index / GROUP_REGISTERS).is_some_and(|group| raise_in_group(group, index, rank))
    }

    /// Raises a register of the sparse form, and returns whether it changed. Returns `None`, without changing anything,
    /// if the sparse form cannot hold the result.
    fn raise_sparse(&mut self, index: usize, rank: u8) -> Result<Option<bool>, Corrupt> {
        if rank > SPARSE_RANK_MAX {
            return Ok(None);
        }
        let mut at = HEADER_BYTES;
        let mut first = 0;
        let mut before = None;
        let run = loop {
            let run = Run::read(self.bytes.get(at..).or_bug()).ok_or(Corrupt)?;
            if index < first + run.count {
                break run;
            }
            before = Some(at);
            (at, first) = (at + run.bytes, first + run.count);
        };
        if run.rank >= rank {
            return Ok(Some(false));
        }
        let leading = index - first;
        let trailing = first + run.count - 1 - index;
        let mut runs = Vec::with_capacity(5);
        push_run(run.rank, leading, &mut runs);
        push_run(rank, 1, &mut runs);
        push_run(run.rank, trailing, &mut runs);
        if runs.len() > run.bytes && self.bytes.len() + runs.len() - run.bytes > SPARSE_BYTES_MAX {
            return Ok(None);
        }
        self.bytes.splice(at..at + run.bytes, runs);
        self.join_runs(before.unwrap_or(HEADER_BYTES));
        Ok(Some(true))
    }

    /// Joins neighbouring runs of the same rank. Only checks the few runs that one change can have created.
    fn join_runs(&mut self, mut at: usize) {
        for _ in 0..5 {
            let Some(run) = self.bytes.get(at..).and_then(Run::read) else { return };
            let next = self.bytes.get(at + run.bytes..).and_then(Run::read);
            match next {
                Some(next) if run.rank > 0 && next.rank == run.rank && run.count + next.count <= VALUES_MAX => {
                    let mut joined = Vec::with_capacity(1);
                    push_run(run.rank, run.count + next.count, &mut joined);
                    self.bytes.splice(at..at + run.bytes + next.bytes, joined);
                }
                _ => at += run.bytes,
            }
        }
    }
}

/// A run of the sparse form.
#[derive(Clone, Copy, Debug)]
struct Run {
    rank: u8,
    count: usize,
    bytes: usize,
}

impl Run {
    fn read(bytes: &[u8]) -> Option<Self> {
        match *bytes {
            [first, ..] if first & 0x80 != 0 => {
                Some(Self { rank: (first >> 2 & 0x1f) + 1, count: usize::from(first & 3) + 1, bytes: 1 })
            }
            [first, second, ..] if first & 0x40 != 0 => {
                Some(Self { rank: 0, count: (usize::from(first & 0x3f) << 8 | usize::from(second)) + 1, bytes: 2 })
            }
            [first, ..] if first & 0x40 == 0 => Some(Self { rank: 0, count: usize::from(first) + 1, bytes: 1 }),
            _ => None,
        }
    }
}

fn push_run(rank: u8, count: usize, out: &mut Vec<u8>) {
    match (rank, count) {
        (_, 0) => {}
        (0, _) => push_zeros(count, out),
        _ => out.push(0x80 | (rank - 1) << 2 | (count - 1) as u8),
    }
}

fn push_zeros(count: usize, out: &mut Vec<u8>) {
    let less = count - 1;
    if count > SHORT_ZEROS_MAX {
        out.extend_from_slice(&[0x40 | (less >> 8) as u8, less as u8]);
    } else {
        out.push(less as u8);
    }
}

/// Raises the dense register `index`, given the group that holds it. Returns whether the register changed.
fn raise_in_group(group: &mut [u8; GROUP_BYTES], index: usize, rank: u8) -> bool {
    let [a, b, c] = *group;
    let word = u32::from_le_bytes([a, b, c, 0]);
    let shift = index % GROUP_REGISTERS * REGISTER_BITS;
    let mask = ((1 << REGISTER_BITS) - 1) << shift;
    let rank = u32::from(rank) << shift;
    if word & mask >= rank {
        return false;
    }
    let [a, b, c, _] = (word & !mask | rank).to_le_bytes();
    *group = [a, b, c];
    true
}

/// The register that an element belongs to, and the rank that the element gives it.
fn index_and_rank(element: &[u8]) -> (usize, u8) {
    let hash = murmur64(element);
    (hash as usize & (REGISTERS - 1), (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() as u8 + 1)
}

/// Austin Appleby's MurmurHash64A, which every HyperLogLog of this layout uses.
fn murmur64(bytes: &[u8]) -> u64 {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    const R: u32 = 47;
    let mut hash = HASH_SEED ^ (bytes.len() as u64).wrapping_mul(M);
    let (words, rest) = bytes.as_chunks::<8>();
    for word in words {
        let mut word = u64::from_le_bytes(*word).wrapping_mul(M);
        word ^= word >> R;
        hash = (hash ^ word.wrapping_mul(M)).wrapping_mul(M);
    }
    if !rest.is_empty() {
        let last = rest.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte));
        hash = (hash ^ last).wrapping_mul(M);
    }
    hash ^= hash >> R;
    hash = hash.wrapping_mul(M);
    hash ^ hash >> R
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A value with the numbers as its elements, and an estimate that is out of date.
    pub(super) fn value_of(numbers: std::ops::Range<u32>) -> HyperLogLog {
        let mut value = HyperLogLog::default();
        numbers.for_each(|number| _ = value.add(&number.to_le_bytes()).unwrap());
        value.invalidate_estimate();
        value
    }

    fn estimate(of: &HyperLogLog) -> u64 {
        let mut registers = Registers::default();
        registers.merge(of.view()).unwrap();
        registers.estimate()
    }

    #[test]
    fn the_estimate_is_within_two_percent() {
        let mut value = HyperLogLog::default();
        for number in 0..200_000u64 {
            value.add(&number.to_le_bytes()).unwrap();
            if [10, 100, 1000, 10_000, 199_999].contains(&number) {
                let estimate = estimate(&value) as f64;
                let truth = (number + 1) as f64;
                assert!((estimate - truth).abs() / truth < 0.02, "{estimate} for {truth}");
            }
        }
        assert!(value.is_dense());
    }

    proptest! {
        #[test]
        fn sparse_and_dense_count_the_same(numbers in prop::collection::vec(0u32..5000, 0..1500)) {
            let mut sparse = HyperLogLog::default();
            let mut dense = HyperLogLog::default();
            dense.make_dense().unwrap();
            for number in &numbers {
                let raised = sparse.add(&number.to_le_bytes()).unwrap();
                prop_assert_eq!(raised, dense.add(&number.to_le_bytes()).unwrap());
            }
            prop_assert_eq!(estimate(&sparse), estimate(&dense));
            sparse.make_dense().unwrap();
            prop_assert_eq!(sparse.as_bytes(), dense.as_bytes());
        }

        #[test]
        fn garbage_never_causes_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..40), index in 0usize..REGISTERS) {
            let mut whole = HyperLogLog::default().bytes;
            whole.truncate(HEADER_BYTES);
            whole.extend(bytes);
            if let Some(value) = View::new(&whole) {
                let _ = Registers::default().merge(value);
                let _ = HyperLogLog::from(value).raise(index, 7);
            }
        }
    }
}
