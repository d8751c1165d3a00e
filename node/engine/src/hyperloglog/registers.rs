//! Decoded registers, one byte each, and the vector loops that unpack, count and pack them.

use super::estimate::{Histogram, from_histogram};
use super::{Corrupt, GROUP_REGISTERS, REGISTERS, View};
use crate::invariant::OrBug;
use crate::simd::vectorized;

/// The registers of one value or of a union of values.
pub(crate) struct Registers(Vec<u8>);

impl Default for Registers {
    fn default() -> Self {
        Self(vec![0; REGISTERS])
    }
}

impl Registers {
    /// Decodes a value's registers, which do not depend on its encoding or its cached estimate. Returns `None` if the
    /// string is not a valid HyperLogLog.
    pub(crate) fn of(value: &[u8]) -> Option<Vec<u8>> {
        let value = View::new(value)?;
        let mut registers = Self::default();
        registers.merge(value).ok()?;
        Some(registers.0)
    }

    /// Merges a value into these registers: each keeps the higher of the two ranks.
    pub(crate) fn merge(&mut self, value: View<'_>) -> Result<(), Corrupt> {
        if value.is_dense() {
            vectorized(
                #[inline(always)]
                || merge_dense(&mut self.0, value.body()),
            );
            return Ok(());
        }
        value.visit_runs(|first, run| {
            if run.rank > 0 {
                for register in self.0.get_mut(first..first + run.count).or_bug() {
                    *register = (*register).max(run.rank);
                }
            }
        })
    }

    /// Estimates the number of distinct elements that were added. The standard error is 0.81%.
    pub(crate) fn estimate(&self) -> u64 {
        from_histogram(&self.histogram())
    }

    pub(super) fn histogram(&self) -> Histogram {
        vectorized(
            #[inline(always)]
            || count_ranks(&self.0),
        )
    }

    /// The index and the rank of each register that is not zero.
    pub(super) fn non_zero(&self) -> impl Iterator<Item = (usize, u8)> {
        self.0.iter().copied().enumerate().filter(|(_, rank)| *rank > 0)
    }

    /// Overwrites the bytes after a dense value's header.
    pub(super) fn write_dense(&self, dense: &mut [u8]) {
        vectorized(
            #[inline(always)]
            || pack(&self.0, dense),
        );
    }
}

#[inline(always)]
fn merge_dense(registers: &mut [u8], dense: &[u8]) {
    // Unpacking whole words and comparing bytes vectorize well only as separate loops.
    const BLOCK_GROUPS: usize = 256;
    let mut unpacked = [[0; GROUP_REGISTERS]; BLOCK_GROUPS];
    let (blocks, _) = registers.as_chunks_mut::<{ BLOCK_GROUPS * GROUP_REGISTERS }>();
    for (block, groups) in blocks.iter_mut().zip(dense.as_chunks().0.as_chunks::<BLOCK_GROUPS>().0) {
        for (ranks, &[a, b, c]) in unpacked.iter_mut().zip(groups) {
            let word = u32::from(a) | u32::from(b) << 8 | u32::from(c) << 16;
            *ranks = (word & 0x3f | word << 2 & 0x3f00 | word << 4 & 0x3f_0000 | word << 6 & 0x3f00_0000).to_le_bytes();
        }
        for (register, rank) in block.iter_mut().zip(unpacked.as_flattened()) {
            *register = (*register).max(*rank);
        }
    }
}

#[inline(always)]
fn pack(registers: &[u8], dense: &mut [u8]) {
    for (group, &[a, b, c, d]) in dense.as_chunks_mut().0.iter_mut().zip(registers.as_chunks().0) {
        *group = [a | b << 6, b >> 2 | c << 4, c >> 4 | d << 2];
    }
}

/// Makes one pass for each rank, until all registers are counted. Only about 16 ranks occur, and a vector compares
/// many registers at once, so this is faster than incrementing a counter in memory for each register.
#[inline(always)]
fn count_ranks(registers: &[u8]) -> Histogram {
    // A block's count fits in a byte, which is the narrowest vector lane.
    const BLOCK_REGISTERS: usize = 128;
    let mut histogram: Histogram = [0; _];
    let mut uncounted = registers.len() as u32;
    for (rank, count) in (0u8..).zip(&mut histogram) {
        for block in registers.as_chunks::<BLOCK_REGISTERS>().0 {
            let mut matches = 0u8;
            for register in block {
                matches += u8::from(*register == rank);
            }
            *count += u32::from(matches);
        }
        uncounted -= *count;
        if uncounted == 0 {
            break;
        }
    }
    histogram
}

#[cfg(test)]
mod tests {
    use super::super::{DENSE_BYTES, HEADER_BYTES, HyperLogLog};
    use super::*;
    use crate::keyspace::Rng;
    use proptest::prelude::*;

    fn random_registers(seed: u64, ranks: u64) -> Registers {
        let mut rng = Rng::new(seed);
        Registers((0..REGISTERS).map(|_| (rng.next() % ranks) as u8).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn both_paths_pack_and_merge_like_single_registers(seeds: [u64; 2], ranks in 1u64..=64) {
            let [ours, theirs] = seeds.map(|seed| random_registers(seed, ranks));
            let mut value = HyperLogLog::default();
            value.make_dense().unwrap();
            theirs.non_zero().for_each(|(index, rank)| _ = value.raise_dense(index, rank));

            let mut packed = [[0xff; DENSE_BYTES - HEADER_BYTES]; 2];
            theirs.write_dense(&mut packed[0]);
            pack(&theirs.0, &mut packed[1]);
            prop_assert!(packed.iter().all(|packed| packed == value.view().body()));

            let expected: Vec<u8> = ours.0.iter().zip(&theirs.0).map(|(a, b)| *a.max(b)).collect();
            let mut portable = ours.0.clone();
            let mut chosen = ours;
            merge_dense(&mut portable, value.view().body());
            chosen.merge(value.view()).unwrap();
            prop_assert!(portable == expected && chosen.0 == expected);
        }

        #[test]
        fn both_paths_count_each_rank(seed: u64, ranks in prop_oneof![Just(1), 1u64..=64]) {
            let registers = random_registers(seed, ranks);
            let mut expected = [0; 64];
            registers.0.iter().for_each(|rank| expected[usize::from(*rank)] += 1);
            prop_assert!(expected.starts_with(&registers.histogram()));
            prop_assert!(expected.starts_with(&count_ranks(&registers.0)));
        }
    }
}
