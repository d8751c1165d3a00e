//! Estimates the memory that members of feature level 13 count for a collection. They store integers as text and pack
//! fewer collections, so the same data takes more room there. Each estimate is within an eighth, includes the value's
//! box, and takes constant time.

use super::item::Item;
use crate::keyspace::packed::PackedRef;
use crate::keyspace::size_class::allocated;

/// The box of a hash, set or sorted set.
pub(super) const BOX_BYTES: usize = 40;
const PACKED_LEN_MAX: usize = 128;
const INLINE_HASH_BYTES_MAX: usize = 255;
/// A pointer in a table.
const POINTER_BYTES: usize = 12;
/// A member of a large sorted set besides its name: its header with the score, its two pointers, and its padding.
const SCORED_MEMBER_BYTES: usize = 16 + POINTER_BYTES + 10 + 7;
const LIST_BLOCK_BYTES_MAX: usize = 2 << 10;
const LIST_GROUP_BLOCKS_MAX: usize = 128;

/// Counts the elements of a packed collection, and the sizes that its estimate needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::keyspace) struct Tally {
    len: u16,
    /// The text of the elements' first items, and of their second items.
    name_bytes: u16,
    value_bytes: u16,
    /// What rounding to size classes adds if each element has its own allocation.
    padding_bytes: u16,
}

impl Tally {
    /// Visits all elements, so it is for inline collections.
    pub(in crate::keyspace) fn of<const N: usize>(packed: PackedRef<'_, N>) -> Self {
        packed.iter().fold(Self::default(), Self::with)
    }

    pub(in crate::keyspace) fn len(self) -> usize {
        self.len.into()
    }

    pub(in crate::keyspace) fn with<const N: usize>(self, items: [Item<'_>; N]) -> Self {
        self.combine(items, |total, own| total + own)
    }

    pub(in crate::keyspace) fn without<const N: usize>(self, items: [Item<'_>; N]) -> Self {
        self.combine(items, |total, own| total - own)
    }

    #[inline]
    fn combine<const N: usize>(self, items: [Item<'_>; N], combine: impl Fn(u16, u16) -> u16) -> Self {
        let [name, value] = [0, 1].map(|index| items.get(index).map_or(0, |item| item.text_len()));
        let bytes = element_header_bytes(N) + name + value;
        Self {
            len: combine(self.len, 1),
            name_bytes: combine(self.name_bytes, name as u16),
            value_bytes: combine(self.value_bytes, value as u16),
            padding_bytes: combine(self.padding_bytes, (allocated(bytes) - bytes) as u16),
        }
    }

    fn text_bytes(self) -> usize {
        usize::from(self.name_bytes) + usize::from(self.value_bytes)
    }

    /// The bytes that a hash without long items takes in its entry, if it is stored there.
    pub(in crate::keyspace) fn inline_hash_bytes(self) -> Option<usize> {
        Some(1 + self.text_bytes() + 2 * self.len()).filter(|bytes| *bytes <= INLINE_HASH_BYTES_MAX)
    }

    /// The estimate for a set, whose elements have one item, or for a hash, whose elements have two.
    pub(in crate::keyspace) fn set_or_hash_bytes(self, items: usize, has_long_item: bool) -> usize {
        if has_long_item || self.len() > PACKED_LEN_MAX {
            let overhead = self.len() * (element_header_bytes(items) + POINTER_BYTES);
            return BOX_BYTES + self.text_bytes() + usize::from(self.padding_bytes) + overhead;
        }
        packed_bytes(self.len(), self.text_bytes() + items * self.len())
    }

    pub(in crate::keyspace) fn sorted_set_bytes(self, has_long_item: bool) -> usize {
        sorted_set_bytes(self.len(), self.name_bytes.into(), has_long_item)
    }

    pub(in crate::keyspace) fn list_bytes(self) -> usize {
        // The length of an element of 128 bytes or more takes a second byte.
        list_bytes(self.len(), self.text_bytes() + self.len() + self.text_bytes() / 128)
    }
}

pub(super) fn sorted_set_bytes(len: usize, name_bytes: usize, has_long_item: bool) -> usize {
    if has_long_item {
        // Rounding to a size class adds between nothing and a quarter.
        BOX_BYTES + name_bytes + name_bytes / 8 + len * SCORED_MEMBER_BYTES
    } else if len > PACKED_LEN_MAX {
        BOX_BYTES + name_bytes + len * SCORED_MEMBER_BYTES
    } else {
        packed_bytes(len, name_bytes + len * (2 + size_of::<f64>()))
    }
}

/// The estimate for a list whose elements take `bytes` as text with their lengths, if they are about equally long.
pub(super) fn list_bytes(len: usize, bytes: usize) -> usize {
    let [list_bytes, group_bytes, block_bytes] = [48, 40, 32];
    // A block's spare capacity is between nothing and a quarter.
    let capacity = |bytes: usize| (bytes + bytes / 8).next_multiple_of(32).min(bytes.max(LIST_BLOCK_BYTES_MAX));
    let per_block = (LIST_BLOCK_BYTES_MAX * len / bytes.max(1)).max(1);
    let capacity_of = |count: usize| capacity((bytes as u128 * count as u128).div_ceil(len.max(1) as u128) as usize);
    let full_blocks = len / per_block * capacity_of(per_block);
    // Longer elements than the average leave a little more of each block unused.
    let contents = full_blocks + full_blocks / 64 + capacity_of(len % per_block);
    let blocks = len.div_ceil(per_block);
    let slots = blocks.next_power_of_two().min(blocks.next_multiple_of(LIST_GROUP_BLOCKS_MAX));
    // A queue of blocks grows from one slot to four.
    let slots = if slots == 2 { 4 } else { slots };
    list_bytes + blocks.div_ceil(LIST_GROUP_BLOCKS_MAX) * group_bytes + slots * block_bytes + contents
}

/// A packed collection has spare capacity from 256 bytes on, and an index from 16 elements on.
fn packed_bytes(len: usize, bytes: usize) -> usize {
    let spare = if bytes < 256 { 0 } else { bytes / 8 };
    let index = if len < 16 { 0 } else { 24 + 3 * len.next_power_of_two() };
    BOX_BYTES + bytes + spare + index
}

/// The header of a table's element with this many items.
fn element_header_bytes(items: usize) -> usize {
    4 + 4 * items
}
