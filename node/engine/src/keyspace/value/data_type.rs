//! The interface that each data type implements. The rest of the engine measures, copies, compares and moves values
//! only through it. [`RdbType`] is the part that reads and writes the RDB format.

use super::{Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, ValueScan};
#[cfg(debug_assertions)]
use crate::invariant::Checked;
use crate::keyspace::Seed;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::rdb::RdbType;
use crate::record::Change;

/// A borrowed value of one type: a variant of [`ValueRef`](super::ValueRef).
pub(crate) trait DataType<'a>: Copy + RdbType {
    const KIND: Kind;
    /// The reply of TYPE.
    const NAME: &'static str;
    /// Valkey's number for the type, which DEBUG DIGEST includes.
    const VALKEY_NUMBER: u32;
    /// Whether the changes that recreate a value can take far more bytes than the value does in memory.
    const HAS_LONG_DESCRIPTION: bool = false;
    /// Whether the type implements the methods for the disk tier. Other types stay in memory.
    const HAS_TIER_FORMAT: bool = false;

    /// The bytes of a string, or the elements of a collection.
    fn length(self) -> usize;

    /// The name that OBJECT ENCODING reports: the Redis encoding that is closest to how the value is stored here.
    fn encoding(self) -> &'static str;

    /// Visits the changes that recreate the value under an absent key, without the key's expiry and extension.
    fn describe(self, visit: impl FnMut(Change<'_>));

    /// Emits the changes that restore the value after `change`. `None` if `change` does not apply to this type.
    fn invert(self, seed: Seed, change: Change<'_>, emit: impl FnMut(Change<'_>)) -> Option<()>;

    /// Writes the value into a chunk of a full sync or a slot migration, starting at `from`. Returns where to resume,
    /// if the chunk is full before the value ends.
    fn scan_value(self, from: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition>;

    /// A digest of the value's contents, independent of how it is stored.
    fn digest(self) -> u64;

    /// Adds the contents to the sum of DEBUG DIGEST, exactly as Valkey does.
    fn add_to_debug_digest(self, sum: &mut Sha1Sum);

    /// Splits a large value into parts (ranges or elements) that two copies compare one by one, starting at `from`. If
    /// `from` belongs to another type, the key was replaced during the comparison pass, and is left to the next pass.
    fn parts(self, seed: Seed, from: Option<Part<'a>>) -> Parts<'a>;

    /// Hashes one of the [`parts`](Self::parts). Returns `None` if the value has no such part.
    fn digest_part(self, seed: Seed, part: Part<'_>) -> Option<PartDigest>;

    /// Adds the attributes of the whole value, such as its length, to `digest`. The digests of its parts do not cover
    /// them.
    fn digest_header(self, digest: PartDigest) -> PartDigest {
        digest.with_numbers([self.length() as u64])
    }

    /// Whether this value may move to the disk tier, if its size allows that.
    fn can_move_to_tier(self) -> bool {
        Self::HAS_TIER_FORMAT
    }

    /// Encodes the value for the disk tier.
    fn tier_payload(self) -> Option<Vec<u8>> {
        None
    }

    /// Visits the changes that recreate a collection from its tier payload. `None` if the payload is invalid.
    fn describe_tier_payload(_payload: &[u8], _visit: impl FnMut(Change<'_>)) -> Option<()> {
        None
    }
}

/// About how many more bytes an integer takes as text than in a compact collection.
const INT_EXPANSION_BYTES: usize = 8;

/// The owner of a value's memory: a variant of [`Value`].
pub(in crate::keyspace) trait Stored {
    /// The memory that the value uses outside its box.
    fn heap_bytes(&self) -> usize;

    /// Estimates how much larger than [`heap_bytes`](Self::heap_bytes) the elements are as text, in constant time.
    fn expansion_bytes(&self) -> usize {
        self.element_count() * INT_EXPANSION_BYTES
    }

    /// How many elements must be freed with the value. 1 if it is not a collection.
    fn element_count(&self) -> usize {
        1
    }

    /// Whether it is a collection without elements, whose key must be deleted.
    fn is_empty_collection(&self) -> bool {
        self.element_count() == 0
    }

    /// Drops about the given number of elements of a large collection that is being freed, and returns how many. Once
    /// it returns 0, the rest is quick to drop.
    fn drop_some(&mut self, _count: usize) -> usize {
        0
    }

    /// Moves a few dozen of the value's allocations out of sparsely used memory pages. Returns where to continue, if
    /// there are more.
    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor>;

    /// Checks the value's invariants and its counted sizes.
    #[cfg(debug_assertions)]
    fn check(&self, _seed: Seed) -> Checked {
        Ok(())
    }
}
