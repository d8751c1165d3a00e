//! The byte ranges that a write changes in a HyperLogLog. Records carry these, since a dense value has 12 KB.

use super::{GROUP_BYTES, GROUP_REGISTERS, HEADER_BYTES, STALE_BIT, View, index_and_rank, raise_in_group};
use crate::invariant::OrBug;

/// Changed bytes that are at most this far apart form one range.
const GAP_BYTES_MAX: usize = 8;

/// The offset and the new bytes of each changed range, in ascending order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Patches {
    ranges: Vec<std::ops::Range<usize>>,
    /// The new bytes of all ranges.
    bytes: Vec<u8>,
}

impl Patches {
    /// Compares two values of the same length.
    pub(crate) fn between(before: &[u8], after: &[u8]) -> Self {
        const BLOCK_BYTES: usize = 128;
        let mut patches = Self::default();
        for (number, (old, new)) in before.chunks(BLOCK_BYTES).zip(after.chunks(BLOCK_BYTES)).enumerate() {
            if old != new {
                patches.overwrite(before, number * BLOCK_BYTES, new);
            }
        }
        patches
    }

    /// Returns the patches that add elements to a dense value. There are none if no register changes.
    pub(crate) fn adding(dense: View<'_>, elements: &[&[u8]]) -> Self {
        let (groups, _) = dense.body().as_chunks();
        let group_of = |index: usize| groups.get(index / GROUP_REGISTERS).copied().or_bug();
        let mut raises: Vec<(usize, u8)> = elements
            .iter()
            .map(|element| index_and_rank(element))
            .filter(|&(index, rank)| raise_in_group(&mut group_of(index), index, rank))
            .collect();
        let mut patches = Self::default();
        if raises.is_empty() {
            return patches;
        }
        if let Some(top) = dense.bytes.get(HEADER_BYTES - 1) {
            patches.overwrite(dense.bytes, HEADER_BYTES - 1, &[top | STALE_BIT]);
        }
        raises.sort_unstable();
        for raises in raises.chunk_by(|(a, _), (b, _)| a / GROUP_REGISTERS == b / GROUP_REGISTERS) {
            let Some(&(first, _)) = raises.first() else { continue };
            let mut group = group_of(first);
            for &(index, rank) in raises {
                raise_in_group(&mut group, index, rank);
            }
            patches.overwrite(dense.bytes, HEADER_BYTES + first / GROUP_REGISTERS * GROUP_BYTES, &group);
        }
        patches
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let mut rest = self.bytes.as_slice();
        self.ranges.iter().map(move |range| (range.start, rest.split_off(..range.len()).or_bug()))
    }

    /// Adds the bytes of `new` that differ from `before` at `offset`, which must lie after all ranges.
    fn overwrite(&mut self, before: &[u8], offset: usize, new: &[u8]) {
        for (at, &byte) in (offset..).zip(new).filter(|(at, byte)| before.get(*at) != Some(byte)) {
            match self.ranges.last_mut() {
                Some(range) if at - range.end <= GAP_BYTES_MAX => {
                    self.bytes.extend_from_slice(before.get(range.end..at).or_bug());
                    range.end = at + 1;
                }
                _ => self.ranges.push(at..at + 1),
            }
            self.bytes.push(byte);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::value_of;
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn nearby_changes_form_one_range() {
        let before = [7; 300];
        let mut after = [7; 300];
        [120, 129, 139, 299].into_iter().for_each(|at| after[at] = 1);
        let expected = [(120, &after[120..130]), (139, &[1]), (299, &[1])];
        assert_eq!(Patches::between(&before, &after).iter().collect::<Vec<_>>(), expected);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn adding_in_place_equals_adding_to_a_copy(
            start in 0u32..3000,
            count in prop_oneof![0u32..4, 0u32..9000],
            has_estimate: bool,
        ) {
            let mut before = value_of(0..2000);
            before.make_dense().unwrap();
            if has_estimate {
                before.bytes[HEADER_BYTES - 1] = 0;
            }
            let elements: Vec<_> = (start..start + count).map(u32::to_le_bytes).collect();
            let elements: Vec<&[u8]> = elements.iter().map(|element| &element[..]).collect();
            let mut after = before.clone();
            for element in &elements {
                if after.add(element).unwrap() {
                    after.invalidate_estimate();
                }
            }
            let patches = Patches::adding(before.view(), &elements);
            prop_assert_eq!(&patches, &Patches::between(&before.bytes, &after.bytes));
            patches.iter().for_each(|(at, bytes)| before.bytes[at..at + bytes.len()].copy_from_slice(bytes));
            prop_assert!(before.bytes == after.bytes);
        }
    }
}
