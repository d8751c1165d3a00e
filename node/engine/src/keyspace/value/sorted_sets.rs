//! Sorted sets: members ordered by (score, bytes). Small ones are packed in that order. Large ones have a table by
//! member and a sequence by score, which share each member's bytes.

mod packed_score;
mod rdb;
mod score_text;

use std::cmp::Ordering;
use std::ops::{Range, RangeInclusive};

use self::score_text::format_score;
use super::digest::{digest_of, sum};
use super::parts::elements;
use super::{DataType, Item, Kind, Part, PartDigest, Parts, ScanPosition, Sha1Sum, Stored, ValueScan};
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount, require};
use crate::keyspace::hash::{Rng, Seed};
use crate::keyspace::packed::{Packed, PackedMut, PackedRef, Span};
use crate::keyspace::prefetch::prefetch;
use crate::keyspace::relocator::{DefragCursor, Relocator};
use crate::keyspace::sequence::{HANDLE_BYTES, Sequence};
use crate::keyspace::size_class::heap_allocated;
use crate::keyspace::table::{Element, HashTable, POINTER_BYTES, PREFETCH_STEPS, in_hash_order};
use crate::keyspace::thin::Thin;
use crate::record::{Change, take_bytes, take_u64, write_bytes};

/// Valkey's default for `zset-max-listpack-entries`.
const PACKED_LEN_MAX: usize = 128;

#[derive(Clone, Debug)]
pub(crate) enum SortedSet {
    /// Members with their scores: see `packed_score`.
    Packed(Packed<2, PACKED_LEN_MAX>),
    /// Both are boxed to keep the enum small, since most sorted sets are packed.
    Indexed { by_member: Box<HashTable<ScoredMember>>, by_score: Box<Sequence<ScoredMember>>, heap_bytes: usize },
}

/// A sorted set, wherever it is stored.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SortedSetRef<'a> {
    Packed(PackedRef<'a, 2>),
    Indexed { by_member: &'a HashTable<ScoredMember>, by_score: &'a Sequence<ScoredMember> },
}

/// A member and its score.
type Pair<'a> = (Item<'a>, f64);
type Pairs<'a> = Box<dyn Iterator<Item = Pair<'a>> + 'a>;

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

    fn as_pair(&self) -> Pair<'_> {
        (Item::Bytes(self.member()), self.score())
    }

    /// The rank that the member has in `by_score`, or would have.
    fn rank_in(&self, by_score: &Sequence<Self>) -> usize {
        let own = (self.score(), self.member());
        by_score.partition_point(|other| order(other.as_pair(), own).is_lt())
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

impl<'a> SortedSetRef<'a> {
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Packed(packed) => packed.len(),
            Self::Indexed { by_score, .. } => by_score.len(),
        }
    }

    pub(crate) fn score(self, seed: Seed, member: &[u8]) -> Option<f64> {
        match self {
            Self::Packed(packed) => packed.find(Item::of(member)).map(|(_, items)| decode_packed(items).1),
            Self::Indexed { by_member, .. } => {
                by_member.get(seed.hash(member), |scored| scored.member() == member).map(ScoredMember::score)
            }
        }
    }

    /// The number of members that satisfy the predicate, which must all come first.
    pub(crate) fn partition_point(self, pred: impl Fn(f64, Item<'_>) -> bool) -> usize {
        let pred = |(member, score): Pair<'_>| pred(score, member);
        match self {
            Self::Packed(packed) => packed.partition_point(|items| pred(decode_packed(items))).index,
            Self::Indexed { by_score, .. } => by_score.partition_point(|scored| pred(scored.as_pair())),
        }
    }

    /// The rank of a member, from the lowest score.
    pub(crate) fn rank(self, seed: Seed, member: &[u8]) -> Option<(usize, f64)> {
        match self {
            Self::Packed(packed) => {
                packed.find(Item::of(member)).map(|(span, items)| (span.index, decode_packed(items).1))
            }
            Self::Indexed { by_member, by_score } => {
                let found = by_member.get(seed.hash(member), |scored| scored.member() == member)?;
                Some((found.rank_in(by_score), found.score()))
            }
        }
    }

    /// The ranks of the members within an interval of (score, member). Its ends need not be in the set.
    pub(crate) fn ranks_within(self, interval: RangeInclusive<(f64, &[u8])>) -> Range<usize> {
        let (first, last) = interval.into_inner();
        let start = self.partition_point(|score, member| order((member, score), first).is_lt());
        start..self.partition_point(|score, member| order((member, score), last).is_le()).max(start)
    }

    /// The member at a rank, with its score.
    pub(crate) fn get(self, rank: usize) -> Option<Pair<'a>> {
        match self {
            Self::Packed(packed) => packed.get(rank).map(decode_packed),
            Self::Indexed { by_score, .. } => by_score.get(rank).map(ScoredMember::as_pair),
        }
    }

    /// Members with their scores, from rank `start` up to, not including, `end`; last first if `reverse`.
    pub(crate) fn range(self, start: usize, end: usize, reverse: bool) -> Pairs<'a> {
        match (self, reverse) {
            (Self::Packed(packed), false) => {
                Box::new(packed.iter_from(start).take(end.saturating_sub(start)).map(decode_packed))
            }
            (Self::Packed(packed), true) => Box::new(packed.range_rev(start, end).map(decode_packed)),
            (Self::Indexed { by_score, .. }, false) => Box::new(by_score.range(start, end).map(ScoredMember::as_pair)),
            (Self::Indexed { by_score, .. }, true) => {
                Box::new(by_score.range_rev(start, end).map(ScoredMember::as_pair))
            }
        }
    }

    /// Members with their scores, lowest first.
    pub(crate) fn iter(self) -> Pairs<'a> {
        self.range(0, usize::MAX, false)
    }

    /// Like [`HashTable::scan`]. A packed set is visited in a single call.
    pub(crate) fn scan(self, seed: Seed, from: u64, count: usize, mut visit: impl FnMut(Pair<'a>)) -> Option<u64> {
        match self {
            Self::Packed(_) => {
                self.iter().for_each(visit);
                None
            }
            Self::Indexed { by_member, .. } => by_member.scan(seed, from, count, |scored| visit(scored.as_pair())),
        }
    }

    /// A uniformly random member.
    pub(crate) fn sample(self, rng: &mut Rng) -> Option<Pair<'a>> {
        self.get(rng.below(self.len()))
    }

    /// Members with their hashes and scores, in hash order, starting at the hash `from`.
    pub(crate) fn iter_from(self, seed: Seed, from: u64) -> Box<dyn Iterator<Item = (u64, Pair<'a>)> + 'a> {
        match self {
            Self::Packed(_) => {
                Box::new(in_hash_order(from, self.iter().map(move |pair| (seed.hash(&pair.0.text()), pair))))
            }
            Self::Indexed { by_member, .. } => {
                Box::new(by_member.iter_from(seed, from).map(|(hash, scored)| (hash, scored.as_pair())))
            }
        }
    }
}

impl SortedSet {
    /// Defragmentation has two phases: the members, visited through the hash table, and then the nodes of `by_score`.
    pub(super) const PARTS: usize = 2;

    pub(crate) fn view(&self) -> SortedSetRef<'_> {
        match self {
            Self::Packed(packed) => SortedSetRef::Packed(packed.view()),
            Self::Indexed { by_member, by_score, .. } => SortedSetRef::Indexed { by_member, by_score },
        }
    }

    /// Adds or moves a member of a packed set. Returns false if the set can no longer stay in that representation. The
    /// member may then be missing.
    pub(in crate::keyspace) fn set_packed(packed: &mut impl PackedMut<2>, member: &[u8], score: f64) -> bool {
        let view = packed.view();
        let name = Item::of(member);
        let mut buffer = [0; 8];
        let element = Some([name, packed_score::encode(score, &mut buffer)]);
        let at = view.partition_point(|items| order(decode_packed(items), (score, member)).is_lt());
        match view.find(name).map(|(span, _)| span) {
            None => packed.splice(at, element),
            Some(old) if at.index < old.index => packed.splice(old, None) && packed.splice(at, element),
            Some(old) if at.index <= old.index + 1 => packed.splice(old, element),
            Some(old) => {
                let at = Span { index: at.index - 1, offset: at.offset - old.size, ..at };
                packed.splice(old, None) && packed.splice(at, element)
            }
        }
    }

    /// Adds a member or moves it to another score.
    pub(crate) fn set(&mut self, seed: Seed, member: &[u8], score: f64) {
        if let Self::Packed(packed) = self {
            if Self::set_packed(packed, member, score) {
                return;
            }
            self.unpack(seed);
        }
        let Self::Indexed { by_member, by_score, heap_bytes } = self else { return };
        // Normalize -0 to 0.
        let hash = seed.hash(member);
        let mut scored = ScoredMember::new(member, score + 0.0);
        match by_member.get_mut(hash, |other| other.member() == member) {
            Some(old) => {
                by_score.remove(old.rank_in(by_score));
                scored.set_tag(old.tag());
                *old = scored.clone();
            }
            None => {
                *heap_bytes += accounted_bytes(member);
                by_member.insert(seed, hash, scored.clone());
            }
        }
        // Stored results, copies and timestamps arrive in ascending order.
        let is_last = by_score.last().is_none_or(|last| order(last.as_pair(), (score, member)).is_lt());
        by_score.insert(if is_last { by_score.len() } else { scored.rank_in(by_score) }, scored);
    }

    pub(crate) fn remove(&mut self, seed: Seed, member: &[u8]) -> bool {
        match self {
            Self::Packed(packed) => packed.remove(member),
            Self::Indexed { by_member, by_score, heap_bytes } => {
                let Some(found) = by_member.remove(seed, seed.hash(member), |scored| scored.member() == member) else {
                    return false;
                };
                by_score.remove(found.rank_in(by_score));
                *heap_bytes -= accounted_bytes(member);
                true
            }
        }
    }

    /// Removes a range of ranks. Returns false, and removes nothing, if they are not all there.
    pub(crate) fn remove_ranks(&mut self, seed: Seed, ranks: Range<usize>) -> bool {
        let (by_member, by_score, heap_bytes) = match self {
            Self::Packed(packed) => return packed.remove_range(ranks),
            Self::Indexed { by_score, .. } if ranks.start > ranks.end || ranks.end > by_score.len() => return false,
            Self::Indexed { by_member, by_score, heap_bytes } => (by_member, by_score, heap_bytes),
        };
        let mut batch = Vec::new();
        let mut missing = ranks.len();
        while missing > 0 {
            // The members of a leaf are removed together, so that their cache misses overlap.
            missing -= by_score.remove_some(ranks.start, missing, |members| {
                members.as_slice().iter().for_each(ScoredMember::prefetch_hashed);
                batch.extend(members.map(|scored| (scored.hash(seed), scored)));
            });
            for step in 0..PREFETCH_STEPS {
                batch.iter().for_each(|(hash, _)| _ = by_member.prefetch(*hash, step));
            }
            for (hash, scored) in batch.drain(..) {
                by_member.remove(seed, hash, |other| other.member() == scored.member());
                *heap_bytes -= accounted_bytes(scored.member());
            }
        }
        true
    }

    fn unpack(&mut self, seed: Seed) {
        let indexed = Self::Indexed { by_member: Box::default(), by_score: Box::default(), heap_bytes: 0 };
        let packed = std::mem::replace(self, indexed);
        packed.view().iter().for_each(|(member, score)| self.set(seed, &member.text(), score));
    }
}

impl Stored for SortedSet {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Packed(packed) => packed.heap_bytes(),
            Self::Indexed { by_member, by_score, heap_bytes } => {
                let boxes = size_of_val(&**by_member) + heap_allocated(size_of_val(&**by_score));
                boxes + by_member.excess_bytes() + heap_bytes
            }
        }
    }

    fn element_count(&self) -> usize {
        self.view().len()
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
                        by_score.replace(scored.rank_in(by_score), scored.clone());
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

    #[cfg(debug_assertions)]
    fn check(&self, seed: Seed) -> Checked {
        match self {
            Self::Packed(packed) => packed.check()?,
            Self::Indexed { by_member, by_score, heap_bytes } => {
                by_member.check(seed)?;
                by_score.check()?;
                let is_shared =
                    |scored: &ScoredMember| self.view().score(seed, scored.member()) == Some(scored.score());
                let is_same = by_member.len() == by_score.len() && by_score.range(0, usize::MAX).all(is_shared);
                require(is_same, "a sorted set's table and tree have the same members and scores")?;
                let bytes = by_member.iter().map(|scored| accounted_bytes(scored.member())).sum();
                recount("a sorted set's bytes", *heap_bytes, bytes)?;
            }
        }
        self.view().check_order()
    }
}

impl<'a> DataType<'a> for SortedSetRef<'a> {
    const KIND: Kind = Kind::SortedSet;
    const NAME: &'static str = "zset";
    const VALKEY_NUMBER: u32 = 3;
    const HAS_TIER_FORMAT: bool = true;

    fn length(self) -> usize {
        self.len()
    }

    fn encoding(self) -> &'static str {
        if matches!(self, Self::Packed(packed) if !packed.has_long_item()) { "listpack" } else { "skiplist" }
    }

    fn describe(self, mut visit: impl FnMut(Change<'_>)) {
        self.iter().for_each(|(member, score)| visit(Change::ZSet { member: &member.text(), score }));
    }

    fn invert(self, seed: Seed, change: Change<'_>, mut emit: impl FnMut(Change<'_>)) -> Option<()> {
        if let Change::ZDelRange { first, last } = change {
            let Range { start, end } = self.ranks_within(first..=last);
            self.range(start, end, false)
                .for_each(|(member, score)| emit(Change::ZSet { member: &member.text(), score }));
            return Some(());
        }
        let (Change::ZSet { member, .. } | Change::ZDel { member }) = change else { return None };
        emit(self.score(seed, member).map_or(Change::ZDel { member }, |score| Change::ZSet { member, score }));
        Some(())
    }

    fn scan_value(self, from: &ScanPosition, scan: &mut ValueScan<'_>) -> Option<ScanPosition> {
        let members = self.iter_from(scan.seed, from.element);
        scan.add_in_hash_order(from, members, |scan, (member, score)| {
            scan.push(Change::ZSet { member: &member.text(), score })
        })
    }

    fn digest(self) -> u64 {
        sum(self.iter().map(|(member, score)| digest_of(4, &[&score.to_le_bytes(), &member.text()])))
    }

    fn add_to_debug_digest(self, sum: &mut Sha1Sum) {
        self.iter()
            .for_each(|(member, score)| sum.add(&Sha1Sum::of(&[&member.text(), format_score(score).as_bytes()]).0));
    }

    fn parts(self, seed: Seed, from: Option<Part<'a>>) -> Parts<'a> {
        elements(seed, from, |hash| self.iter_from(seed, hash).map(|(_, (name, _))| name))
    }

    fn digest_part(self, seed: Seed, part: Part<'_>) -> Option<PartDigest> {
        let Part::Element(name) = part else { return None };
        let name = &name.text();
        Some(PartDigest::default().with(name).with(&self.score(seed, name)?.to_le_bytes()))
    }

    /// `(bytes(member) score:f64)*`
    fn tier_payload(self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        self.iter().for_each(|(member, score)| {
            write_bytes(&member.text(), &mut out);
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
}

/// The order of a sorted set. Scores are never NaN, and -0 equals 0.
#[inline]
fn order((member, score): Pair<'_>, (other_score, other): (f64, &[u8])) -> Ordering {
    score.partial_cmp(&other_score).unwrap_or(Ordering::Equal).then_with(|| (*member.text()).cmp(other))
}

/// The memory accounted for a member of a large sorted set, including its handles in the table and the sequence.
fn accounted_bytes(member: &[u8]) -> usize {
    Thin::<f64>::allocated(member.len()) + POINTER_BYTES + HANDLE_BYTES
}

#[inline]
fn decode_packed([member, score]: [Item<'_>; 2]) -> Pair<'_> {
    (member, packed_score::decode(score))
}

#[cfg(debug_assertions)]
impl SortedSetRef<'_> {
    pub(in crate::keyspace) fn check_order(self) -> Checked {
        let ascends = self.iter().is_sorted_by(|pair, (next, score)| order(*pair, (*score, &next.text())).is_lt());
        require(ascends, "a sorted set is in order")
    }
}
