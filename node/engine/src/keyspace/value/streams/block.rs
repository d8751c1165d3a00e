//! A block: a few dozen consecutive entries of a stream in one allocation.
//!
//! ```text
//! block = length of the names, shared names, entry...
//! entry = head, ms, seq, word..., head with its bytes reversed
//! ```
//!
//! All numbers are varints. The shared names are those of the entry that the block was created with. The head is twice
//! the length of what lies between its two copies, plus 1 if the words include the entry's own names. So entries can be
//! skipped in both directions. IDs are relative to the block's *base*, an ID that no entry in the block precedes. No
//! entry depends on another, so each can be inserted or removed alone.

use super::EntryId;
use super::fields::{Fields, Text, prefixed_bytes, take_word, varint_bytes, word_bytes, word_of, write_word};
use crate::invariant::OrBug;
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount, require};
use crate::keyspace::relocator::Relocator;
use crate::keyspace::size_class::{heap_allocated, shrink};
use crate::keyspace::value::Item;
use crate::record::{take_bytes, take_varint, write_bytes, write_varint};

/// Limits the length of a search, and how many times the entries' text can repeat the shared names.
const ENTRIES_MAX: usize = 64;
/// Only a block with a single entry can be larger.
const BYTES_MAX: usize = 4 << 10;

#[derive(Debug)]
pub(super) struct Block {
    bytes: Vec<u8>,
    len: usize,
    text_bytes: usize,
}

/// A clone has the same capacity, and therefore the same size.
impl Clone for Block {
    fn clone(&self) -> Self {
        let mut bytes = Vec::with_capacity(self.bytes.capacity());
        bytes.extend_from_slice(&self.bytes);
        Self { bytes, ..*self }
    }
}

impl Block {
    pub(super) fn new(base: EntryId, id: EntryId, text: Text<'_>) -> Self {
        let names = text.pairs().map(|(name, _)| Item::Bytes(name));
        let names_bytes = names.clone().map(word_bytes).sum();
        let frame = Frame::of_text(base, id, text, false);
        let mut bytes = Vec::with_capacity(prefixed_bytes(names_bytes) + frame.bytes());
        write_varint(names_bytes as u64, &mut bytes);
        names.for_each(|name| write_word(name, &mut bytes));
        frame.write_text(text, &mut bytes);
        Self { bytes, len: 1, text_bytes: text.len() }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The size of all entries' text.
    pub(super) fn text_bytes(&self) -> usize {
        self.text_bytes
    }

    pub(super) fn heap_bytes(&self) -> usize {
        heap_allocated(self.bytes.capacity())
    }

    pub(super) fn entries(&self, base: EntryId) -> BlockEntries<'_> {
        let mut rest = &self.bytes[..];
        BlockEntries { base, names: take_bytes(&mut rest).or_bug(), rest }
    }

    /// Inserts an entry whose ID the block does not hold. Returns whether there was room for it.
    pub(super) fn insert(&mut self, base: EntryId, id: EntryId, text: Text<'_>) -> bool {
        if self.len == ENTRIES_MAX {
            return false;
        }
        let mut names = self.entries(base).names;
        let is_shared = text.pairs().all(|(name, _)| take_word(&mut names) == Some(Item::Bytes(name)));
        let frame = Frame::of_text(base, id, text, !is_shared || !names.is_empty());
        let end = self.bytes.len();
        let needed = self.bytes.len() + frame.bytes();
        if needed > BYTES_MAX {
            return false;
        }
        if needed > self.bytes.capacity() {
            self.bytes.reserve_exact(heap_allocated(needed + needed / 4).min(BYTES_MAX) - end);
        }
        let at = end - self.entries(base).starting_at(id).rest.len();
        frame.write_text(text, &mut self.bytes);
        if let Some(moved) = self.bytes.get_mut(at..).filter(|_| at < end) {
            moved.rotate_left(end - at);
        }
        self.len += 1;
        self.text_bytes += text.len();
        true
    }

    /// Removes the entries from one ID to another, both included. Returns whether there were any.
    pub(super) fn remove(&mut self, base: EntryId, from: EntryId, to: EntryId) -> bool {
        let following = self.entries(base).starting_at(from);
        let start = self.bytes.len() - following.rest.len();
        let removed = following.ending_at(to);
        let range = start..start + removed.rest.len();
        let (len, text_bytes) =
            removed.fold((0, 0), |(len, bytes), (_, fields)| (len + 1, bytes + fields.text_bytes()));
        self.bytes.drain(range);
        self.len -= len;
        self.text_bytes -= text_bytes;
        if self.len > 0 && 2 * self.bytes.len() < self.bytes.capacity() {
            self.shrink_to_fit();
        }
        len > 0
    }

    /// Moves the entries from `id` on to a new block, if there are any. Returns that block and its base.
    pub(super) fn split_off(&mut self, base: EntryId, id: EntryId) -> Option<(EntryId, Self)> {
        let mut moved = self.entries(base).starting_at(id);
        let (new_base, _) = moved.clone().next()?;
        let mut bytes = Vec::with_capacity(self.bytes.len());
        write_bytes(moved.names, &mut bytes);
        while let Some((id, has_names, words)) = moved.take_first() {
            Frame::new(new_base, id, has_names, words.len()).write(&mut bytes, |out| out.extend_from_slice(words));
        }
        let len = self.len;
        let text_bytes = self.text_bytes;
        self.remove(base, id, EntryId::MAX);
        let mut block = Self { bytes, len: len - self.len, text_bytes: text_bytes - self.text_bytes };
        block.shrink_to_fit();
        Some((new_base, block))
    }

    pub(super) fn shrink_to_fit(&mut self) {
        let capacity = heap_allocated(self.bytes.len());
        shrink(&mut self.bytes, capacity);
    }

    pub(super) fn defragment(&mut self, relocator: &mut Relocator) {
        relocator.vec(&mut self.bytes);
    }
}

/// What surrounds the words of an entry.
#[derive(Clone, Copy)]
struct Frame {
    head: u64,
    ms: u64,
    seq: u64,
}

impl Frame {
    fn new(base: EntryId, id: EntryId, has_names: bool, words_bytes: usize) -> Self {
        let ms = id.ms - base.ms;
        let seq = if id.ms == base.ms { id.seq - base.seq } else { id.seq };
        let len = varint_bytes(ms) + varint_bytes(seq) + words_bytes;
        Self { head: (len as u64) << 1 | u64::from(has_names), ms, seq }
    }

    fn of_text(base: EntryId, id: EntryId, text: Text<'_>, has_names: bool) -> Self {
        let mut words_bytes = 0;
        for_each_word(text, has_names, |word| words_bytes += word_bytes(word));
        Self::new(base, id, has_names, words_bytes)
    }

    /// The size of the whole entry.
    fn bytes(self) -> usize {
        2 * varint_bytes(self.head) + (self.head >> 1) as usize
    }

    fn write_text(self, text: Text<'_>, out: &mut Vec<u8>) {
        self.write(out, |out| for_each_word(text, self.head & 1 == 1, |word| write_word(word, out)));
    }

    fn write(self, out: &mut Vec<u8>, write_words: impl FnOnce(&mut Vec<u8>)) {
        [self.head, self.ms, self.seq].into_iter().for_each(|number| write_varint(number, out));
        write_words(out);
        let end = out.len();
        write_varint(self.head, out);
        out.get_mut(end..).or_bug().reverse();
    }
}

/// Visits the words that an entry stores.
fn for_each_word<'a>(text: Text<'a>, has_names: bool, mut visit: impl FnMut(Item<'a>)) {
    for (name, value) in text.pairs() {
        if has_names {
            visit(Item::Bytes(name));
        }
        visit(word_of(value));
    }
}

/// An entry's ID, whether its words include its names, and those words.
type RawEntry<'a> = (EntryId, bool, &'a [u8]);

/// Consecutive entries of one block.
#[derive(Clone)]
pub(super) struct BlockEntries<'a> {
    base: EntryId,
    names: &'a [u8],
    rest: &'a [u8],
}

impl<'a> BlockEntries<'a> {
    /// Drops the entries before `id`.
    pub(super) fn starting_at(self, id: EntryId) -> Self {
        Self { rest: self.rest.get(self.bytes_before(id)..).or_bug(), ..self }
    }

    /// Drops the entries after `id`.
    pub(super) fn ending_at(self, id: EntryId) -> Self {
        let end = id.next().map_or(self.rest.len(), |next| self.bytes_before(next));
        Self { rest: self.rest.get(..end).or_bug(), ..self }
    }

    /// The size of the entries before `id`. The search starts at the end whose ID is nearer.
    fn bytes_before(&self, id: EntryId) -> usize {
        if id <= self.base {
            return 0;
        }
        let mut forward = self.clone();
        let mut backward = self.clone();
        let Some((last, ..)) = backward.take_last().filter(|(last, ..)| *last >= id) else { return self.rest.len() };
        let Some((first, ..)) = forward.take_first().filter(|(first, ..)| *first < id) else { return 0 };
        if last.number() - id.number() < id.number() - first.number() {
            loop {
                let before = backward.rest.len();
                if backward.take_last().is_none_or(|(other, ..)| other < id) {
                    return before;
                }
            }
        }
        loop {
            let before = self.rest.len() - forward.rest.len();
            if forward.take_first().is_none_or(|(other, ..)| other >= id) {
                return before;
            }
        }
    }

    #[inline]
    fn take_first(&mut self) -> Option<RawEntry<'a>> {
        let head = take_varint(&mut self.rest)?;
        let (inner, rest) = self.rest.split_at_checked((head >> 1) as usize)?;
        self.rest = rest.get(varint_bytes(head)..)?;
        self.decode(head, inner)
    }

    #[inline]
    fn take_last(&mut self) -> Option<RawEntry<'a>> {
        let mut head = 0;
        let mut head_bytes = 0;
        loop {
            let byte = *self.rest.split_off_last()?;
            head |= u64::from(byte & 0x7f) << (7 * head_bytes);
            head_bytes += 1;
            if byte < 0x80 {
                break;
            }
        }
        let (rest, inner) = self.rest.split_at_checked(self.rest.len().checked_sub((head >> 1) as usize)?)?;
        self.rest = rest.get(..rest.len().checked_sub(head_bytes)?)?;
        self.decode(head, inner)
    }

    #[inline]
    fn decode(&self, head: u64, mut inner: &'a [u8]) -> Option<RawEntry<'a>> {
        let ms = take_varint(&mut inner)?;
        let seq = take_varint(&mut inner)?;
        let id = EntryId { ms: self.base.ms + ms, seq: if ms == 0 { self.base.seq + seq } else { seq } };
        Some((id, head & 1 == 1, inner))
    }

    #[inline]
    fn with_fields(&self, (id, has_names, words): RawEntry<'a>) -> (EntryId, Fields<'a>) {
        (id, Fields::new(if has_names { &[] } else { self.names }, words))
    }
}

impl<'a> Iterator for BlockEntries<'a> {
    type Item = (EntryId, Fields<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.take_first().map(|entry| self.with_fields(entry))
    }
}

impl DoubleEndedIterator for BlockEntries<'_> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        self.take_last().map(|entry| self.with_fields(entry))
    }
}

#[cfg(debug_assertions)]
impl Block {
    /// `next_base` is the base of the following block.
    pub(super) fn check(&self, base: EntryId, next_base: Option<EntryId>) -> Checked {
        let is_within_limits = self.len == 1 || (1..=ENTRIES_MAX).contains(&self.len) && self.bytes.len() <= BYTES_MAX;
        require(is_within_limits, "a stream's block is within its limits")?;
        let ids: Vec<EntryId> = self.entries(base).map(|(id, _)| id).collect();
        recount("a block's entries", self.len, ids.len())?;
        require(ids.iter().chain(&next_base).is_sorted_by(|a, b| a < b), "a stream's IDs ascend")?;
        let is_reversible = self.entries(base).rev().map(|(id, _)| id).eq(ids.into_iter().rev());
        require(is_reversible, "a block has the same entries in both directions")?;
        recount("a block's text", self.text_bytes, self.entries(base).map(|(_, fields)| fields.text_bytes()).sum())
    }
}
