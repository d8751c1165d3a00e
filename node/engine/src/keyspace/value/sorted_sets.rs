//! Sorted sets: members ordered by (score, bytes). Small ones are packed in that order. Large ones have a table by
//! member and a sequence by score, which share each member's bytes.

mod rdb;
mod score_text;

use std::cmp::Ordering;

use self::score_text::format_score;
use super::digest::{digest_of, sum};
use super::parts::elements;
use super::{DataType, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, Value, ValueScan};
use crate::keyspace::hash::{Rng, Seed};
use crate::keyspace::packed::{PACKED_ELEMENTS_MAX, PACKED_ITEM_BYTES_MAX, Packed, PackedElement};
use crate::keyspace::prefetch::prefetch;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::keyspace::sequence::{HANDLE_BYTES, Sequence};
use crate::keyspace::table::{Element, HashTable, POINTER_BYTES, in_hash_order};
use crate::keyspace::thin::Thin;
use crate::record::{Change, take_bytes, take_u64, write_bytes};

#[derive(Debug)]
pub(crate) enum SortedSet {
    /// Members with their scores; a score is the 8 bytes of the double.
    Packed(Packed<2>),
    /// Both are boxed to keep the enum small, since most sorted sets are packed.
    Indexed { by_member: Box<HashTable<ScoredMember>>, by_score: Box<Sequence<ScoredMember>>, heap_bytes: usize },
}

/// An iterator over members and their scores.
type Members<'a> = Box<dyn Iterator<Item = (&'a [u8], f64)> + 'a>;
/// Like [`Members`], with the hash of each member.
type HashedMembers<'a> = Box<dyn Iterator<Item = (u64, (&'a [u8], f64))> + 'a>;

/// A member with its score. The table and the sequence each hold a handle to it.
#[derive(Debug, Clone)]
pub(crate) struct ScoredMember(Thin<f64>);

impl ScoredMember {
    fn new(member: &[u8], score: f64) -> Self {
        Self(Thin::new(score, &[member]))
    }

    fn score(&self) -> f64 {
        self.0.head()
    }

    fn member(&self) -> &[u8] {
        self.0.bytes()
    }

    pub(super) fn as_ptr(&self) -> *const u8 {
        self.0.as_ptr()
    }

    fn as_pair(&self) -> (&[u8], f64) {
        (self.member(), self.score())
    }
}

impl Element for ScoredMember {
    fn hash(&self, seed: Seed) -> u64 {
        seed.hash(self.member())
    }

    fn prefetch_hashed(&self) {
        prefetch(self.as_ptr());
    }

    fn tag(&self) -> u16 {
        self.0.tag()
    }

    fn set_tag(&mut self, tag: u16) {
        self.0.set_tag(tag);
    }
}

impl Default for SortedSet {
    fn default() -> Self {
        Self::Packed(Packed::default())
    }
}

impl SortedSet {
    /// Defragmentation has two phases: the members, visited through the hash table, and then the nodes of `by_score`.
    pub(super) const PARTS: usize = 2;

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Packed(packed) => packed.len(),
            Self::Indexed { by_score, .. } => by_score.len(),
        }
    }

    pub(crate) fn is_packed(&self) -> bool {
        matches!(self, Self::Packed(_))
    }

    pub(crate) fn score(&self, seed: Seed, member: &[u8]) -> Option<f64> {
        match self {
            Self::Packed(packed) => {
                packed.view().find(member).map(|PackedElement { items, .. }| decode_packed(items).1)
            }
            Self::Indexed { by_member, .. } => {
                by_member.get(seed.hash(member), |scored| scored.member() == member).map(ScoredMember::score)
            }
        }
    }

    /// Adds a member or moves it to another score.
    pub(crate) fn set(&mut self, seed: Seed, member: &[u8], score: f64) {
        // Normalize -0 to 0.
        let score = score + 0.0;
        if let Self::Packed(packed) = self {
            if set_packed(packed, member, score) {
                return;
            }
            self.unpack(seed);
        }
        self.remove(seed, member);
        let Self::Indexed { by_member, by_score, heap_bytes } = self else { return };
        let scored = ScoredMember::new(member, score);
        *heap_bytes += accounted_bytes(member);
        let rank = by_score.partition_point(|other| order((other.score(), other.member()), (score, member)).is_lt());
        by_member.insert(seed, seed.hash(member), scored.clone());
        by_score.insert(rank, scored);
    }

    pub(crate) fn remove(&mut self, seed: Seed, member: &[u8]) -> bool {
        match self {
            Self::Packed(packed) => {
                let found = packed.view().find(member).map(|found| found.index);
                found.map(|index| packed.remove(index)).is_some()
            }
            Self::Indexed { by_member, by_score, heap_bytes } => {
                let Some(found) = by_member.remove(seed, seed.hash(member), |scored| scored.member() == member) else {
                    return false;
                };
                let rank = by_score
                    .partition_point(|other| order((other.score(), other.member()), (found.score(), member)).is_lt());
                by_score.remove(rank);
                *heap_bytes -= accounted_bytes(member);
                true
            }
        }
    }

    /// The number of members that satisfy the predicate, which must all come first.
    pub(crate) fn partition_point(&self, pred: impl Fn(f64, &[u8]) -> bool) -> usize {
        match self {
            Self::Packed(packed) => packed.view().partition_point(|items| {
                let (member, score) = decode_packed(items);
                pred(score, member)
            }),
            Self::Indexed { by_score, .. } => by_score.partition_point(|scored| pred(scored.score(), scored.member())),
        }
    }

    /// The rank of a member, from the lowest score.
    pub(crate) fn rank(&self, seed: Seed, member: &[u8]) -> Option<(usize, f64)> {
        let score = self.score(seed, member)?;
        Some((self.partition_point(|s, m| order((s, m), (score, member)).is_lt()), score))
    }

    /// Members with their scores, from rank `start` up to, not including, `end`; last first if `reverse`.
    pub(crate) fn range(&self, start: usize, end: usize, reverse: bool) -> Members<'_> {
        match self {
            Self::Packed(packed) => {
                let count = end.saturating_sub(start);
                let part = packed.view().iter().skip(start).take(count).map(decode_packed);
                if reverse { Box::new(part.collect::<Vec<_>>().into_iter().rev()) } else { Box::new(part) }
            }
            Self::Indexed { by_score, .. } => {
                if reverse {
                    Box::new(by_score.range_rev(start, end).map(ScoredMember::as_pair))
                } else {
                    Box::new(by_score.range(start, end).map(ScoredMember::as_pair))
                }
            }
        }
    }

    /// Members with their scores, in some order.
    pub(crate) fn iter(&self) -> Members<'_> {
        self.range(0, usize::MAX, false)
    }

    /// Like [`HashTable::scan`]. A packed set is visited in a single call.
    pub(crate) fn scan(&self, seed: Seed, from: u64, count: usize, mut visit: impl FnMut(&[u8], f64)) -> Option<u64> {
        match self {
            Self::Packed(_) => {
                self.iter().for_each(|(member, score)| visit(member, score));
                None
            }
            Self::Indexed { by_member, .. } => {
                by_member.scan(seed, from, count, |scored| visit(scored.member(), scored.score()))
            }
        }
    }

    /// A uniformly random member.
    pub(crate) fn sample(&self, rng: &mut Rng) -> Option<(&[u8], f64)> {
        let rank = rng.below(self.len());
        self.range(rank, rank.saturating_add(1), false).next()
    }

    /// Members with their hashes and scores, in hash order, starting at the hash `from`.
    pub(crate) fn iter_from(&self, seed: Seed, from: u64) -> HashedMembers<'_> {
        match self {
            Self::Packed(_) => Box::new(in_hash_order(from, self.iter().map(move |pair| (seed.hash(pair.0), pair)))),
            Self::Indexed { by_member, .. } => {
                Box::new(by_member.iter_from(seed, from).map(|(hash, scored)| (hash, scored.as_pair())))
            }
        }
    }

    fn unpack(&mut self, seed: Seed) {
        let (mut by_member, mut by_score, mut heap_bytes) =
            (Box::<HashTable<_>>::default(), Box::<Sequence<_>>::default(), 0);
        for (member, score) in self.iter() {
            let scored = ScoredMember::new(member, score);
            heap_bytes += accounted_bytes(member);
            by_member.insert(seed, seed.hash(member), scored.clone());
            by_score.insert(by_score.len(), scored);
        }
        *self = Self::Indexed { by_member, by_score, heap_bytes };
    }
}

impl Stored for SortedSet {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Packed(packed) => packed.heap_bytes(),
            Self::Indexed { heap_bytes, .. } => *heap_bytes,
        }
    }

    fn element_count(&self) -> usize {
        self.len()
    }

    /// A member is freed when the second of its two handles is dropped.
    fn drop_some(&mut self, count: usize) -> usize {
        match self {
            Self::Packed(_) => 0,
            Self::Indexed { by_member, by_score, .. } => match by_score.drop_some(count) {
                0 => by_member.take_some().map_or(0, |members| members.len()),
                handles => handles,
            },
        }
    }

    fn defragment(&mut self, from: DefragCursor, relocator: &mut Relocator) -> Option<DefragCursor> {
        match self {
            Self::Packed(packed) => {
                packed.defragment(relocator);
                None
            }
            Self::Indexed { by_member, by_score, .. } if from.part == 0 => {
                relocator.boxed(by_member);
                let next = by_member.defragment(from.at.0, relocator, |scored, relocator| {
                    if scored.0.defragment(relocator) {
                        let moved = (scored.score(), scored.member());
                        let rank =
                            by_score.partition_point(|other| order((other.score(), other.member()), moved).is_lt());
                        by_score.replace(rank, scored.clone());
                    }
                });
                Some(next.map_or(DefragCursor::start_of(1), |hash| from.at(hash)))
            }
            Self::Indexed { by_score, .. } => {
                relocator.boxed(by_score);
                by_score.defragment(from.at.0 as usize, relocator).map(|rank| from.at(rank as u64))
            }
        }
    }
}

impl<'a> DataType<'a> for &'a SortedSet {
    const KIND: Kind = Kind::SortedSet;
    const NAME: &'static str = "zset";
    const VALKEY_NUMBER: u32 = 3;
    const HAS_TIER_FORMAT: bool = true;

    fn length(self) -> usize {
        self.len()
    }

    fn encoding(self) -> &'static str {
        if self.is_packed() { "listpack" } else { "skiplist" }
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        self.iter().for_each(|(member, score)| visit(Change::ZSet { member, score }));
    }

    fn invert(self, seed: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        let (Change::ZSet { member, .. } | Change::ZDel { member }) = change else { return None };
        emit(self.score(seed, member).map_or(Change::ZDel { member }, |score| Change::ZSet { member, score }));
        Some(())
    }

    fn scan_value(self, from: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        let members = self.iter_from(scan.seed, from.element);
        scan.add_in_hash_order(from, members.map(|(at, (member, score))| (at, Change::ZSet { member, score })))
    }

    fn digest(self) -> u64 {
        sum(self.iter().map(|(member, score)| digest_of(4, &[&score.to_le_bytes(), member])))
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        self.iter().for_each(|(member, score)| sum.add(&Sha1Sum::of(&[member, format_score(score).as_bytes()]).0));
    }

    fn parts(self, seed: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        elements(seed, from, |hash| self.iter_from(seed, hash).map(|(_, (name, _))| name))
    }

    fn digest_part(self, seed: Seed, part: Part<'_>) -> Option<PartDigest> {
        let Part::Element(name) = part else { return None };
        Some(PartDigest::default().with(name).with(&self.score(seed, name)?.to_le_bytes()))
    }

    /// `(bytes(member) score:f64)*`
    fn tier_payload(self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        self.iter().for_each(|(member, score)| {
            write_bytes(member, &mut out);
            out.extend_from_slice(&score.to_le_bytes());
        });
        Some(out)
    }

    fn describe_tier_payload(mut payload: &[u8], mut visit: impl FnMut(Change<'_>)) -> Option<()> {
        while !payload.is_empty() {
            visit(Change::ZSet { member: take_bytes(&mut payload)?, score: f64::from_bits(take_u64(&mut payload)?) });
        }
        Some(())
    }

    fn load_tier_payload(seed: Seed, payload: &[u8]) -> Option<Value> {
        let mut set = Box::<SortedSet>::default();
        Self::describe_tier_payload(payload, |change| {
            if let Change::ZSet { member, score } = change {
                set.set(seed, member, score);
            }
        })?;
        Some(Value::SortedSet(set))
    }
}

/// Adds or moves a member. Returns false if the set can no longer stay packed.
fn set_packed(packed: &mut Packed<2>, member: &[u8], score: f64) -> bool {
    let present = packed.view().find(member).map(|found| found.index);
    if present.is_none() && packed.len() >= PACKED_ELEMENTS_MAX || member.len() > PACKED_ITEM_BYTES_MAX {
        return false;
    }
    let rank = packed.view().partition_point(|items| {
        let (other, at) = decode_packed(items);
        order((at, other), (score, member)).is_lt()
    });
    let items = [member, &score.to_le_bytes()];
    match present {
        None => packed.insert(rank, items),
        Some(index) => {
            // `rank` counted the member's old position if that came first.
            let rank = if rank > index { rank - 1 } else { rank };
            packed.relocate(index, rank);
            packed.replace(rank, items);
        }
    }
    true
}

/// The order of a sorted set. Scores are never NaN, and -0 equals 0.
fn order(a: (f64, &[u8]), b: (f64, &[u8])) -> Ordering {
    a.0.partial_cmp(&b.0).unwrap_or(Ordering::Equal).then_with(|| a.1.cmp(b.1))
}

/// The memory accounted for a member of a large sorted set, including its handles in the table and the sequence.
fn accounted_bytes(member: &[u8]) -> usize {
    Thin::<f64>::allocated(member.len()) + POINTER_BYTES + HANDLE_BYTES
}

/// A packed member and its score.
fn decode_packed([member, score]: [&[u8]; 2]) -> (&[u8], f64) {
    (member, score.first_chunk().map_or(0.0, |bytes| f64::from_le_bytes(*bytes)))
}
