use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::keyspace::value::item::tests::short_text;
use crate::time::UnixMs;

const SEED: Seed = Seed([1, 2]);

/// An element's value, score and expiry, as far as its kind has them.
type Model = BTreeMap<Vec<u8>, (Vec<u8>, f64, Option<UnixMs>)>;

fn apply(entry: &mut Entry, change: Change<'_>) {
    assert!(entry.change_collection(SEED, &change), "{change:?}");
}

fn add(entry: &mut Entry, name: &[u8], value: &[u8], score: f64) {
    let change = match entry.value() {
        ValueRef::Hash(_) => Change::HashSet { field: name, value },
        ValueRef::Set(_) => Change::SetAdd { member: name },
        ValueRef::List(list) => Change::ListInsert { index: list.len() as u64, value: name },
        _ => Change::ZSet { member: name, score },
    };
    apply(entry, change);
}

fn remove(entry: &mut Entry, name: &[u8]) -> bool {
    let change = match entry.value().kind() {
        Kind::Hash => Change::HashDel { field: name },
        Kind::Set => Change::SetDel { member: name },
        _ => Change::ZDel { member: name },
    };
    entry.change_collection(SEED, &change)
}

/// A collection of `len` elements. In a name or a value, `#` stands for the element's number, and `@` for that number
/// with 12 digits.
fn filled(kind: Kind, name: &str, value: &str, len: usize) -> Entry {
    let mut entry = Entry::empty(Database::ZERO, b"k", kind);
    for number in 0..len {
        let [name, value] =
            [name, value].map(|text| text.replace('#', &number.to_string()).replace('@', &format!("{number:012}")));
        add(&mut entry, name.as_bytes(), value.as_bytes(), number as f64);
    }
    entry
}

/// The contents of a hash, set or sorted set. Also checks the order of its elements, and that lookups find them.
fn contents(entry: &Entry) -> Model {
    entry.check(SEED).unwrap();
    let text = |item: Item<'_>| item.text().to_vec();
    let elements: Vec<_> = match entry.value() {
        ValueRef::Hash(hash) => {
            let expiries: Vec<_> = hash.expiries().map(|(field, at)| (at, text(field))).collect();
            assert!(expiries.is_sorted() && expiries.iter().all(|(at, field)| hash.expiry(field) == Some(*at)));
            assert_eq!(entry.next_field_expiry(), expiries.first().map(|(at, _)| *at));
            assert_eq!(expiries.len(), hash.iter().filter_map(|(field, _)| hash.expiry(&field.text())).count());
            assert!(hash.iter().all(|(field, value)| hash.get(SEED, &field.text()) == Some(value)));
            hash.iter().map(|(field, value)| (text(field), (text(value), 0.0, hash.expiry(&field.text())))).collect()
        }
        ValueRef::Set(set) => {
            assert!(set.iter().all(|member| set.contains(SEED, &member.text())));
            set.iter().map(|member| (text(member), (Vec::new(), 0.0, None))).collect()
        }
        ValueRef::SortedSet(set) => {
            assert!(set.iter().map(|(member, score)| (score, text(member))).is_sorted());
            assert!(
                (0..).zip(set.iter()).all(|(rank, (member, at))| set.rank(SEED, &member.text()) == Some((rank, at)))
            );
            set.iter().map(|(member, score)| (text(member), (Vec::new(), score, None))).collect()
        }
        other => panic!("{other:?}"),
    };
    let len = elements.len();
    let model = Model::from_iter(elements);
    assert_eq!((model.len(), with_value!(entry.value(), value => value.length(), _ => 0)), (len, len));
    model
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        40 => (0u32..600).prop_map(|number| number.to_string().into_bytes()),
        20 => short_text(),
        1 => (65usize..700).prop_map(|len| vec![b'x'; len]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn a_collection_equals_a_map_in_every_representation(
        kind in prop::sample::select(vec![Kind::Hash, Kind::Set, Kind::SortedSet]),
        start in prop::sample::select(vec![0, 12, 28, 124, 508]),
        steps in prop::collection::vec((text(), text(), -12i32..12, 0u8..12), 0..60),
    ) {
        let mut entry = filled(kind, "#", "#", start);
        let mut model = contents(&entry);
        let copy = entry.duplicate(Database::ZERO, b"copy").unwrap();
        let copied = model.clone();
        for (name, value, number, action) in steps {
            match action {
                0..3 => prop_assert_eq!(remove(&mut entry, &name), model.remove(&name).is_some()),
                3..6 if kind == Kind::Hash => {
                    let at = u64::try_from(number).ok().map(|at| UnixMs(at + 1));
                    let fits = entry.change_collection(SEED, &Change::HashExpire { field: &name, at });
                    prop_assert_eq!(fits, model.get_mut(&name).map(|element| element.2 = at).is_some());
                }
                _ => {
                    let score = if kind == Kind::SortedSet { f64::from(number.pow(3)) / 3.0 } else { 0.0 };
                    add(&mut entry, &name, &value, score);
                    model.insert(name, (if kind == Kind::Hash { value } else { Vec::new() }, score, None));
                }
            }
        }
        prop_assert_eq!(contents(&copy), copied);
        let mut rebuilt = Entry::empty(Database::ZERO, b"k", kind);
        entry.describe(|change| apply(&mut rebuilt, change));
        prop_assert_eq!(rebuilt.digest(), entry.digest());
        let copy = entry.duplicate(Database::ZERO, b"copy").unwrap();
        let copied = model.clone();
        while let Some(name) = model.keys().next().cloned() {
            if model.len() < 20 || model.len() == copied.len() {
                prop_assert_eq!(&contents(&entry), &model);
            }
            prop_assert!(remove(&mut entry, &name) && model.remove(&name).is_some());
        }
        prop_assert!(entry.is_empty_collection() && entry.bytes() < 200);
        prop_assert_eq!(contents(&copy), copied);
    }

    #[test]
    fn a_short_list_equals_a_vector(steps in prop::collection::vec((text(), 0usize..50, 0u8..8), 0..200)) {
        let mut entry = Entry::empty(Database::ZERO, b"k", Kind::List);
        let mut model = Vec::new();
        for (value, at, action) in steps {
            let count = if action == 0 { at % 30 } else { usize::from(action == 1) };
            let at = at % (model.len() + 2);
            let change = match action {
                0 => Change::ListRemove { index: at as u64, count: count as u64 },
                1 => Change::ListReplace { index: at as u64, value: &value },
                _ => Change::ListInsert { index: at as u64, value: &value },
            };
            prop_assert_eq!(entry.change_collection(SEED, &change), at + count <= model.len());
            if at + count <= model.len() {
                model.splice(at..at + count, (action > 0).then_some(value));
            }
            entry.check(SEED).unwrap();
            let ValueRef::List(list) = entry.value() else { panic!("{entry:?}") };
            prop_assert!(list.range(0, usize::MAX).map(|element| element.text().to_vec()).eq(model.iter().cloned()));
        }
    }

    #[test]
    fn a_range_of_ranks_is_removed_like_its_members(
        len in prop_oneof![1usize..200, 1usize..4_000],
        ends in any::<[prop::sample::Index; 2]>(),
    ) {
        let mut ends = ends.map(|end| end.index(len));
        ends.sort_unstable();
        let [mut at_once, mut singly] = [(); 2].map(|()| filled(Kind::SortedSet, "#", "", len));
        let [first, last] = ends.map(|rank| (rank as f64, rank.to_string()));
        let ValueRef::SortedSet(set) = at_once.value() else { panic!("{at_once:?}") };
        let ranks = set.ranks_within((first.0, first.1.as_bytes())..=(last.0, last.1.as_bytes()));
        prop_assert_eq!(&ranks, &(ends[0]..ends[1] + 1));
        prop_assert!(!at_once.remove_ranks(SEED, ranks.start..len + 1) && at_once.remove_ranks(SEED, ranks.clone()));
        ranks.for_each(|rank| assert!(remove(&mut singly, rank.to_string().as_bytes())));
        prop_assert_eq!(contents(&at_once), contents(&singly));
        prop_assert!(len <= 128 || at_once.bytes() == singly.bytes());
    }
}

#[test]
fn a_collection_that_becomes_small_returns_to_its_entry_with_its_expiry() {
    for kind in [Kind::Hash, Kind::Set, Kind::SortedSet] {
        let [mut shrunk, mut small] = [100, 3].map(|len| filled(kind, "#", "#", len));
        [&mut shrunk, &mut small].into_iter().for_each(|entry| entry.set_expires_at(Some(UnixMs(7))));
        (3..100).for_each(|number| assert!(remove(&mut shrunk, number.to_string().as_bytes())));
        assert_eq!((shrunk.bytes(), shrunk.digest()), (small.bytes(), small.digest()), "{kind:?}");
    }
}

#[test]
fn a_duplicate_differs_only_in_its_key() {
    let strings = [10, 2_000].map(|len| Entry::string(Database::ZERO, b"k", &vec![b'x'; len], None));
    let kinds = [Kind::Hash, Kind::Set, Kind::SortedSet, Kind::List];
    let collections = kinds.into_iter().flat_map(|kind| [3, 100, 1_000].map(|len| filled(kind, "#", "#", len)));
    for mut entry in collections.chain(strings) {
        entry.set_expires_at(Some(UnixMs(7)));
        let copy = entry.duplicate(Database::from_byte(1), b"copy").unwrap();
        assert!(copy.has_key(Database::from_byte(1), b"copy"));
        assert_eq!(copy.renamed(Database::ZERO, b"k").digest(), entry.digest());
    }
}
