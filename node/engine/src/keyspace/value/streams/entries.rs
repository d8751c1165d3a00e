//! The entries of a stream: its [`Block`]s in the order of their IDs, and their totals.

use super::block::Block;
use super::fields::Text;
use super::{EntryId, Fields, IdMap};
#[cfg(debug_assertions)]
use crate::invariant::{Checked, recount};
use crate::keyspace::relocator::Relocator;

#[derive(Debug, Default, Clone)]
pub(super) struct Entries {
    /// The keys are the blocks' bases. No block is empty, and its entries precede the base of the next block.
    blocks: IdMap<Block>,
    totals: Totals,
}

#[derive(Debug, Default, Clone, PartialEq)]
struct Totals {
    len: usize,
    text_bytes: usize,
    heap_bytes: usize,
}

impl Totals {
    fn add(&mut self, block: &Block) {
        self.len += block.len();
        self.text_bytes += block.text_bytes();
        self.heap_bytes += block.heap_bytes();
    }

    fn subtract(&mut self, block: &Block) {
        self.len -= block.len();
        self.text_bytes -= block.text_bytes();
        self.heap_bytes -= block.heap_bytes();
    }
}

impl Entries {
    pub(super) fn len(&self) -> usize {
        self.totals.len
    }

    /// The size of all entries' fields in a record.
    pub(super) fn text_bytes(&self) -> usize {
        self.totals.text_bytes
    }

    /// Like [`text_bytes`](Self::text_bytes), for all but the last of the blocks that begin before `id`.
    pub(super) fn text_bytes_before(&self, id: EntryId) -> usize {
        let blocks = self.blocks.iter().zip(self.blocks.ids().skip(1)).take_while(|(_, next)| *next < id);
        blocks.map(|((_, block), _)| block.text_bytes()).sum()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.totals.heap_bytes + self.blocks.heap_bytes()
    }

    pub(super) fn get(&self, id: EntryId) -> Option<Fields<'_>> {
        let (base, block) = self.blocks.floor(id)?;
        block.entries(base).starting_at(id).next().filter(|(found, _)| *found == id).map(|(_, fields)| fields)
    }

    pub(super) fn first(&self) -> Option<(EntryId, Fields<'_>)> {
        self.blocks.first().and_then(|(base, block)| block.entries(base).next())
    }

    pub(super) fn last(&self) -> Option<(EntryId, Fields<'_>)> {
        self.blocks.last().and_then(|(base, block)| block.entries(base).next_back())
    }

    pub(super) fn range(&self, from: EntryId, to: EntryId) -> impl DoubleEndedIterator<Item = (EntryId, Fields<'_>)> {
        let blocks = self.blocks.range_from_floor(from, to);
        blocks.flat_map(move |(base, block)| block.entries(base).starting_at(from).ending_at(to))
    }

    /// Counts up to `count_max` of the oldest entries, none after `to`. Returns the count and the last of their IDs.
    pub(super) fn oldest(&self, count_max: usize, to: EntryId) -> Option<(usize, EntryId)> {
        let mut count = 0;
        let mut last = None;
        for (base, block) in self.blocks.iter().take_while(|(base, _)| *base <= to) {
            let ids = || block.entries(base).map(|(id, _)| id);
            let fits = block.len() <= count_max - count;
            if let Some(id) = fits.then(|| ids().next_back()).flatten().filter(|id| *id <= to) {
                (count, last) = (count + block.len(), Some(id));
                continue;
            }
            for id in ids().take(count_max - count).take_while(|id| *id <= to) {
                (count, last) = (count + 1, Some(id));
            }
            break;
        }
        Some((count, last?))
    }

    /// Inserts or replaces an entry. Only a rollback inserts an entry before the last one.
    pub(super) fn insert(&mut self, id: EntryId, text: Text<'_>) {
        let is_last = self.last().is_none_or(|(last, _)| last < id);
        if !is_last {
            self.remove(id);
        }
        if self.edit(id, |base, block| block.insert(base, id, text)) == Some(true) {
            return;
        }
        if let Some((base, following)) = self.edit(id, |base, block| block.split_off(base, id)).flatten() {
            self.insert_block(base, following);
            return self.insert(id, text);
        }
        let previous = self.edit(id, |base, block| {
            block.shrink_to_fit();
            block.entries(base).next_back()?.0.next()
        });
        // A rollback may restore entries in descending order. The lowest possible base lets them share the new block.
        let base = if is_last { id } else { previous.flatten().unwrap_or(EntryId::MIN) };
        self.insert_block(base, Block::new(base, id, text));
    }

    /// Returns whether the entry existed.
    pub(super) fn remove(&mut self, id: EntryId) -> bool {
        self.edit(id, |base, block| block.remove(base, id, id)) == Some(true)
    }

    pub(super) fn remove_up_to(&mut self, last: EntryId) {
        let Some((base, _)) = self.blocks.floor(last) else { return };
        self.blocks.remove_before(base, |block| self.totals.subtract(&block));
        self.edit(last, |base, block| block.remove(base, base, last));
    }

    /// Removes the last block. Returns how many entries it had.
    pub(super) fn pop_block(&mut self) -> Option<usize> {
        let block = self.blocks.remove(self.blocks.last()?.0)?;
        self.totals.subtract(&block);
        Some(block.len())
    }

    /// See [`IdMap::defragment`].
    pub(super) fn defragment(&mut self, from: EntryId, relocator: &mut Relocator) -> Option<EntryId> {
        self.blocks.defragment(from, relocator, Block::defragment)
    }

    /// Changes the block in which `id` belongs, and removes it if it becomes empty. `None` if `id` precedes all blocks.
    fn edit<R>(&mut self, id: EntryId, change: impl FnOnce(EntryId, &mut Block) -> R) -> Option<R> {
        let (base, block) = self.blocks.floor_mut(id)?;
        self.totals.subtract(block);
        let result = change(base, block);
        if block.len() == 0 {
            self.blocks.remove(base);
        } else {
            self.totals.add(block);
        }
        Some(result)
    }

    fn insert_block(&mut self, base: EntryId, block: Block) {
        self.totals.add(&block);
        self.blocks.insert(base, block);
    }
}

#[cfg(debug_assertions)]
impl Entries {
    pub(super) fn check(&self) -> Checked {
        self.blocks.check()?;
        let mut totals = Totals::default();
        let mut next_bases = self.blocks.ids().skip(1);
        for (base, block) in self.blocks.iter() {
            block.check(base, next_bases.next())?;
            totals.add(block);
        }
        recount("a stream's totals", &self.totals, &totals)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::keyspace::Rng;
    use crate::record::write_bytes;

    const VALUES: [&str; 16] = [
        "",
        "0",
        "-0",
        "007",
        "+7",
        "63",
        "64",
        "-1",
        "1.5",
        "ok",
        "1700000000000",
        "9223372036854775807",
        "9223372036854775808",
        "-4611686018427387904",
        "-4611686018427387905",
        "-9223372036854775808",
    ];

    fn text_of<T: AsRef<[u8]>>(words: impl IntoIterator<Item = T>) -> Vec<u8> {
        let mut text = Vec::new();
        words.into_iter().for_each(|word| write_bytes(word.as_ref(), &mut text));
        text
    }

    fn random_text(rng: &mut Rng, long_one_in: usize) -> Vec<u8> {
        let names: [&[&str]; 6] = [&[], &["a"], &["a", "b", "c"], &["b", "a"], &["7", ""], &["a", "b"]];
        let pairs = names[rng.below(12).min(5)].iter().flat_map(|name| {
            let value = match rng.below(long_one_in) {
                0 => "v".repeat([31, 32, 60, 700, 4_090, 9_000][rng.below(6)]),
                _ => VALUES[rng.below(VALUES.len())].to_owned(),
            };
            [(*name).to_owned(), value]
        });
        text_of(pairs)
    }

    fn random_id(rng: &mut Rng) -> EntryId {
        match rng.below(200) {
            0 => EntryId::MIN,
            _ => EntryId { ms: rng.below(300) as u64, seq: [0, 1, 2, 200, u64::MAX][rng.below(5)] },
        }
    }

    fn with_text((id, fields): (EntryId, Fields<'_>)) -> (EntryId, Vec<u8>) {
        (id, fields.text(&mut Vec::new()).to_vec())
    }

    fn check(entries: &Entries, model: &BTreeMap<EntryId, Vec<u8>>, rng: &mut Rng) {
        entries.check().unwrap();
        let all = || model.iter().map(|(id, text)| (*id, text.clone()));
        assert!(entries.range(EntryId::MIN, EntryId::MAX).map(with_text).eq(all()));
        assert_eq!((entries.first().map(with_text), entries.last().map(with_text)), (all().next(), all().next_back()));
        let from = random_id(rng);
        let to = random_id(rng);
        let count_max = rng.below(model.len() + 2);
        assert!(
            entries.range(from, to).rev().map(with_text).eq(all().rev().filter(|(id, _)| (from..=to).contains(id)))
        );
        assert_eq!(
            entries.oldest(count_max, to),
            (1..).zip(model.range(..=to).map(|(id, _)| *id)).take(count_max).last()
        );
        let stored: Vec<_> = entries.range(EntryId::MIN, EntryId::MAX).map(|(_, fields)| fields).collect();
        for (fields, next) in stored.iter().zip(stored.iter().skip(1)) {
            assert!(fields.values().eq(fields.clone().skip(1).step_by(2)));
            assert_eq!(fields.has_names_of(next), fields.clone().step_by(2).eq(next.clone().step_by(2)));
        }
        let heap_bytes = entries.blocks.iter().map(|(_, block)| block.heap_bytes()).sum();
        let text_bytes = model.values().map(Vec::len).sum();
        assert_eq!(entries.totals, Totals { len: model.len(), text_bytes, heap_bytes });
    }

    #[test]
    fn entries_equal_a_map_of_their_text() {
        for seed in 0..24 {
            let mut rng = Rng::new(2 * seed);
            let mut entries = Entries::default();
            let mut model = BTreeMap::new();
            let long_one_in = [2, 30, 1_000][seed as usize % 3];
            for step in 0..3_000 {
                let id = random_id(&mut rng);
                match (rng.below(500), step / 500 % 3) {
                    (0, _) => {
                        entries.remove_up_to(id);
                        model.retain(|other, _| *other > id);
                    }
                    (1..5, _) => entries = entries.clone(),
                    (5..450, phase @ (0 | 1)) => {
                        let next = model.keys().next_back().and_then(|last: &EntryId| last.next());
                        let id = next.filter(|_| phase == 0).unwrap_or(id);
                        let text = random_text(&mut rng, long_one_in);
                        entries.insert(id, Text::parse(&text).unwrap());
                        model.insert(id, text);
                    }
                    (kind, _) => {
                        let id = model.range(id..).next().filter(|_| kind % 4 > 0).map_or(id, |(id, _)| *id);
                        assert_eq!(entries.remove(id), model.remove(&id).is_some());
                    }
                }
                assert_eq!(entries.get(id).map(|fields| with_text((id, fields)).1).as_ref(), model.get(&id));
                if step % 50 == 0 {
                    check(&entries, &model, &mut rng);
                }
            }
            let text = text_of(["a", "1"]);
            entries.insert(EntryId::MAX, Text::parse(&text).unwrap());
            model.insert(EntryId::MAX, text);
            check(&entries, &model, &mut rng);
            entries.remove_up_to(EntryId::MAX);
            assert_eq!(entries.totals, Totals::default());
        }
    }

    #[test]
    fn text_must_consist_of_whole_pairs() {
        for text in [&b"v"[..], b"\x01f", b"\x01f\x02v", b"\x81\x00f\x01v"] {
            assert!(Text::parse(text).is_none(), "{text:?}");
        }
    }

    #[test]
    fn a_small_entry_takes_few_bytes_in_any_order_of_insertion() {
        const COUNT: u64 = 20_000;
        for (order, bytes_max) in [((|n| n) as fn(u64) -> u64, 13), (|n| COUNT - n, 14), (|n| n * 7_919 % COUNT, 20)] {
            let mut entries = Entries::default();
            for n in (0..COUNT).map(order) {
                let sensor = (n % 100).to_string();
                let temperature = (n % 40).to_string();
                let text = text_of(["sensor", &sensor, "temperature", &temperature, "status", "ok"]);
                entries.insert(EntryId { ms: 1_700_000_000_000 + n / 50, seq: n % 50 }, Text::parse(&text).unwrap());
            }
            assert!(entries.heap_bytes() <= entries.len() * bytes_max, "{} of {bytes_max}", entries.heap_bytes());
        }
    }
}
