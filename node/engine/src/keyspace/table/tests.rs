use super::*;
use crate::keyspace::thin::Thin;
use proptest::prelude::*;
use std::collections::BTreeMap;

/// Hashes that crowd together as well as spread out, so that segments split deeply and unevenly.
fn hash_of(number: u16) -> u64 {
    let spread = u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    if number.is_multiple_of(3) { spread >> 8 } else { spread }
}

const SEED: Seed = Seed([1, 2]);

/// A number, and the tag that the table stored for it.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Tagged(u16, u16);

impl Element for Tagged {
    fn hash(&self, _: Seed) -> u64 {
        hash_of(self.0)
    }

    fn tag(&self) -> u16 {
        self.1
    }

    fn set_tag(&mut self, tag: u16) {
        self.1 = tag;
    }
}

proptest! {
    #[test]
    fn table_equals_an_ordered_map(
        steps in prop::collection::vec((0u16..700, prop::bool::weighted(0.6)), 0..3000),
        is_given_up in any::<bool>(),
    ) {
        let mut table = HashTable::default();
        let mut model = BTreeMap::new();
        for (number, add) in steps {
            let hash = hash_of(number);
            let found = table.get(hash, |n: &Tagged| n.0 == number).map(|n| n.0);
            prop_assert_eq!(found, model.get(&(hash, number)).copied());
            if add {
                let is_new = table.insert_if_absent(SEED, hash, |n| n.0 == number, || Tagged(number, 0));
                prop_assert_eq!(is_new, model.insert((hash, number), number).is_none());
            } else {
                let removed = table.remove(SEED, hash, |n| n.0 == number).map(|n| n.0);
                prop_assert_eq!(removed, model.remove(&(hash, number)));
            }
            prop_assert_eq!(table.len(), model.len());
        }
        table.check(SEED).unwrap();
        let order: Vec<u64> = table.iter_from(SEED, 0).map(|(hash, _)| hash).collect();
        let expected: Vec<u64> = model.keys().map(|(hash, _)| *hash).collect();
        prop_assert_eq!(order, expected);
        for (_, number) in model.keys() {
            prop_assert!(table.get(hash_of(*number), |n| n.0 == *number).is_some());
        }
        if is_given_up {
            let mut taken: Vec<u16> = std::iter::from_fn(|| table.take_some()).flatten().map(|n| n.0).collect();
            taken.sort_unstable();
            prop_assert!(taken.into_iter().eq(model.into_values().collect::<std::collections::BTreeSet<_>>()));
            prop_assert!(table.is_empty() && table.more.is_none());
            return Ok(());
        }
        for (_, number) in model.into_keys() {
            prop_assert!(table.remove(SEED, hash_of(number), |n| n.0 == number).is_some());
        }
        prop_assert!(table.more.is_none() && table.first.items.is_empty());
    }

    #[test]
    fn a_scan_visits_items_that_were_present_throughout_exactly_once(
        steps in prop::collection::vec((0u16..400, any::<bool>(), 0usize..5), 1..600),
    ) {
        let mut table = HashTable::default();
        for number in 400..500u16 {
            table.insert(SEED, hash_of(number), Tagged(number, 0));
        }
        let mut visited = Vec::new();
        let mut cursor = Some(0);
        for (number, add, count) in steps {
            let hash = hash_of(number);
            match (add, table.get(hash, |n| n.0 == number).is_some()) {
                (true, false) => table.insert(SEED, hash, Tagged(number, 0)),
                (false, true) => drop(table.remove(SEED, hash, |n| n.0 == number)),
                _ => {}
            }
            if let Some(from) = cursor {
                cursor = table.scan(SEED, from, count, |n| visited.push(n.0));
            }
        }
        table.check(SEED).unwrap();
        while let Some(from) = cursor {
            cursor = table.scan(SEED, from, 10, |n| visited.push(n.0));
        }
        for number in 400..500 {
            prop_assert_eq!(visited.iter().filter(|n| **n == number).count(), 1);
        }
    }
}

#[test]
fn visit_from_yields_each_item_once_with_a_hash_that_finds_it() {
    let mut table = HashTable::default();
    (0..20_000).for_each(|number| table.insert(SEED, hash_of(number), Tagged(number, 0)));
    for step in [1, 7, 100] {
        let mut visited = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            next = table.visit_from(from, &mut { step }, |n| n.0 % 5 > 0, |hash, n| visited.push((n.0, hash)));
        }
        assert!(visited.iter().all(|(number, hash)| table.get(*hash, |n| n.0 == *number).is_some()));
        visited.sort_unstable();
        assert!(visited.into_iter().map(|(number, _)| number).eq((0..20_000).filter(|n| n % 5 > 0)), "{step}");
    }
}

#[test]
fn sampling_is_uniform() {
    let mut table = HashTable::default();
    let mut rng = super::Rng::new(5);
    for number in 0..300u16 {
        table.insert(SEED, hash_of(number), Tagged(number, 0));
    }
    let mut times = [0u32; 300];
    for _ in 0..300_000 {
        times[usize::from(table.sample(&mut rng).unwrap().0)] += 1;
    }
    let fewest = times.iter().min().unwrap();
    let most = times.iter().max().unwrap();
    assert!(*fewest > 850 && *most < 1160, "{fewest} to {most}, expected about 1000");
}

/// The memory of a table of pointers, from its capacities.
fn allocated_bytes<T: Element>(table: &HashTable<T>) -> usize {
    let items: usize = table.segments_from(0).map(|segment| segment.items.capacity() * size_of::<usize>()).sum();
    let Some(more) = &table.more else { return items };
    let segments: usize = more.pages.iter().map(|page| page.capacity() * size_of::<Segment<T>>()).sum();
    items + segments + more.pages.capacity() * size_of::<Vec<T>>() + more.directory.capacity() * size_of::<u32>()
}

/// How many random numbers it takes to sample an item, on average.
fn draws_per_sample<T: Element>(table: &HashTable<T>) -> usize {
    let mut rng = super::Rng::new(5);
    let mut replay = rng.clone();
    (0..50).for_each(|_| assert!(table.sample(&mut rng).is_some()));
    let next = rng.next();
    std::iter::repeat_with(|| replay.next()).take_while(|drawn| *drawn != next).count() / 50
}

#[test]
#[cfg_attr(miri, ignore = "too slow")]
fn a_table_that_has_shrunk_costs_what_its_remaining_items_do() {
    let hash_of = |member: &Thin<()>| member.hash(SEED);
    for is_in_hash_order in [false, true] {
        let mut members: Vec<_> = (0..60_000u32).map(|number| Thin::new((), &[&number.to_le_bytes()])).collect();
        let mut table = HashTable::default();
        members.iter().for_each(|member| table.insert(SEED, hash_of(member), member.clone()));
        assert_eq!(table.excess_bytes(), 0);
        if is_in_hash_order {
            members.sort_by_cached_key(hash_of);
        }
        for len in [30_000, 15_000, 5_000, 1_000, 100, 16, 3] {
            for member in members.drain(len..) {
                assert!(table.remove(SEED, hash_of(&member), |other| other.bytes() == member.bytes()).is_some());
            }
            let allocated = allocated_bytes(&table);
            let counted = len * POINTER_BYTES + table.excess_bytes();
            table.check(SEED).unwrap();
            let draws = draws_per_sample(&table);
            // Crowded items leave one empty segment for each bit of the directory.
            let spare_max = if is_in_hash_order { 3 << 10 } else { 1 << 10 };
            assert!(allocated <= counted + len * 4 + spare_max, "{allocated} bytes for {len}, counted as {counted}");
            assert!(draws <= 24, "{draws} draws for one of {len}");
            assert!(is_in_hash_order || table.excess_bytes() == 0, "{len}");
            assert_eq!(table.more.is_none(), len <= 16);
        }
    }
}
