//! SORT: sorts the elements of a list, set or sorted set, optionally using or returning the values of other keys.
//!
//! A BY or GET pattern builds a key name from each element. These keys are not among the arguments, so with cluster
//! mode off the command locks all lanes. In cluster mode, the pattern must map to the slot of the sorted key.

use std::cmp::Ordering;

use ringmaster_ring::Slot;

use super::options::{int, is};
use super::{CommandError, CommandResult};
use crate::engine::{CopyBudget, Txn};
use crate::invariant::OrBug;
use crate::keyspace::{Entry, Item, ValueRef};
use crate::record::Change;
use crate::resp::{ReplyBuf, parse_double};

/// A BY or GET pattern, which maps an element to a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pattern<'a> {
    /// `#`: the element itself.
    Element,
    /// A pattern without `*`, which maps to no key.
    NoKey,
    /// The value of the key whose name has the element in place of the `*`, or a field of the hash at that key.
    Key { prefix: &'a [u8], suffix: &'a [u8], field: Option<&'a [u8]> },
}

impl<'a> Pattern<'a> {
    fn parse(text: &'a [u8]) -> Self {
        let Some(star) = text.iter().position(|byte| *byte == b'*') else {
            return if text == b"#" { Self::Element } else { Self::NoKey };
        };
        let prefix = text.get(..star).or_bug();
        let suffix = text.get(star + 1..).or_bug();
        let arrow = suffix.windows(2).position(|pair| pair == b"->");
        let split = arrow.and_then(|at| Some((suffix.get(..at)?, suffix.get(at + 2..)?)));
        match split.filter(|(_, field)| !field.is_empty()) {
            Some((suffix, field)) => Self::Key { prefix, suffix, field: Some(field) },
            None => Self::Key { prefix, suffix, field: None },
        }
    }

    /// Loads the values that the pattern selects for `elements` from the disk tier. The request does not name these
    /// keys.
    fn load_cold(self, txn: &mut Txn<'_>, home: Option<Slot>, elements: &[Vec<u8>]) -> CommandResult {
        let (Self::Key { prefix, suffix, .. }, true) = (self, txn.engine.tier.is_attached()) else { return Ok(()) };
        let is_cold = |name: &Vec<u8>| {
            home.is_none_or(|home| home == Slot::of_key(name)) && !txn.cold_keys([txn.key(name)].into_iter()).is_empty()
        };
        let names: Vec<Vec<u8>> =
            elements.iter().map(|element| [prefix, element, suffix].concat()).filter(is_cold).collect();
        let keys: Vec<_> = names.iter().map(|name| txn.key(name)).collect();
        txn.load_cold(&keys).map(drop)
    }

    /// Passes the value that the pattern selects for `element` to `read`. In cluster mode, the key must be in `home`,
    /// the slot of the sorted key.
    fn with_value<R>(
        self,
        txn: &mut Txn<'_>,
        home: Option<Slot>,
        element: &[u8],
        read: impl FnOnce(Option<&[u8]>) -> R,
    ) -> Result<R, CommandError> {
        let (prefix, suffix, field) = match self {
            Self::Element => return Ok(read(Some(element))),
            Self::NoKey => return Ok(read(None)),
            Self::Key { prefix, suffix, field } => (prefix, suffix, field),
        };
        let name = [prefix, element, suffix].concat();
        // Check the slot again, because an element can contain a `}` that closes a hash tag opened by the pattern.
        if home.is_some_and(|home| home != Slot::of_key(&name)) {
            return Ok(read(None));
        }
        let key = txn.key(&name);
        let seed = txn.engine.seed;
        let now = txn.now;
        txn.count_next_lookup();
        let value = match (txn.entry(&key).map(Entry::value), field) {
            (Some(value @ (ValueRef::String(_) | ValueRef::Compressed(_))), None) => {
                return Ok(read(Some(&value.string()?)));
            }
            (Some(ValueRef::Hash(hash)), Some(field)) => hash.at(now).get(seed, field),
            _ => None,
        };
        Ok(read(value.map(Item::text).as_deref()))
    }
}

/// The slot of all keys that a pattern can produce. Returns `None` if the pattern has a wildcard before the end of its
/// hash tag, or a wildcard and no hash tag.
fn slot_of_pattern(pattern: &[u8]) -> Option<Slot> {
    let wild = pattern.iter().position(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\'));
    let fixed = pattern.get(..wild.unwrap_or(pattern.len())).or_bug();
    let tag = fixed.iter().position(|byte| *byte == b'{').and_then(|open| fixed.get(open + 1..));
    let has_tag = tag.is_some_and(|tag| tag.iter().position(|byte| *byte == b'}').is_some_and(|close| close > 0));
    (has_tag || wild.is_none()).then(|| Slot::of_key(fixed))
}

#[derive(Debug)]
struct SortOptions<'a> {
    /// In a cluster, the slot of the sorted key.
    home: Option<Slot>,
    /// `None` sorts by the elements themselves.
    by: Option<Pattern<'a>>,
    get: Vec<Pattern<'a>>,
    offset: i64,
    count: i64,
    descending: bool,
    alphabetic: bool,
    store: Option<&'a [u8]>,
}

impl<'a> SortOptions<'a> {
    fn parse(home: Option<Slot>, mut rest: &[&'a [u8]], may_store: bool) -> Result<Self, CommandError> {
        let is_cross_slot = |pattern| home.is_some() && slot_of_pattern(pattern) != home;
        let mut options = Self {
            home,
            by: None,
            get: Vec::new(),
            offset: 0,
            count: -1,
            descending: false,
            alphabetic: false,
            store: None,
        };
        loop {
            rest = match rest {
                [] => return Ok(options),
                [word, tail @ ..] if is(word, "ASC") || is(word, "DESC") => {
                    options.descending = is(word, "DESC");
                    tail
                }
                [word, tail @ ..] if is(word, "ALPHA") => {
                    options.alphabetic = true;
                    tail
                }
                [word, offset, count, tail @ ..] if is(word, "LIMIT") => {
                    (options.offset, options.count) = (int(offset)?, int(count)?);
                    tail
                }
                [word, key, tail @ ..] if may_store && is(word, "STORE") => {
                    options.store = Some(key);
                    tail
                }
                [word, pattern, tail @ ..] if is(word, "BY") => {
                    if pattern.contains(&b'*') && is_cross_slot(pattern) {
                        return Err(CommandError::Other(
                            "ERR BY option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots.",
                        ));
                    }
                    options.by = Some(Pattern::parse(pattern));
                    tail
                }
                [word, pattern, tail @ ..] if is(word, "GET") => {
                    if *pattern != b"#" && is_cross_slot(pattern) {
                        return Err(CommandError::Other(
                            "ERR GET option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots.",
                        ));
                    }
                    options.get.push(Pattern::parse(pattern));
                    tail
                }
                _ => return Err(CommandError::Syntax),
            }
        }
    }

    /// The range that LIMIT selects from `len` elements.
    fn limit(&self, len: usize) -> std::ops::Range<usize> {
        let start = usize::try_from(self.offset.max(0)).unwrap_or(usize::MAX).min(len);
        let count = usize::try_from(self.count).unwrap_or(usize::MAX);
        start..start.saturating_add(count).min(len)
    }
}

pub(crate) fn sort(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    sort_elements(txn, args, true, reply)
}

pub(crate) fn sort_ro(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    sort_elements(txn, args, false, reply)
}

/// The error with which cluster mode refuses a `SORT` with these arguments, if any.
#[must_use]
pub fn sort_refusal_in_cluster(args: &[&[u8]]) -> Option<&'static str> {
    let [_, name, options @ ..] = args else { return None };
    match SortOptions::parse(Some(Slot::of_key(name)), options, true) {
        Err(CommandError::Other(refusal)) => Some(refusal),
        _ => None,
    }
}

fn sort_elements(txn: &mut Txn<'_>, args: &[&[u8]], may_store: bool, reply: &mut ReplyBuf) -> CommandResult {
    let [_, name, options @ ..] = args else { return Err(CommandError::Syntax) };
    let home = (txn.engine.cluster_mode && txn.db.slot().is_none()).then(|| Slot::of_key(name));
    let mut options = SortOptions::parse(home, options, may_store)?;
    let key = txn.key(name);
    let mut budget = CopyBudget::new(txn, reply);
    let mut copy = |element: Item<'_>| budget.copy(&element.text());
    txn.count_next_lookup();
    let (elements, is_set): (Result<Vec<_>, _>, bool) = match txn.entry(&key).map(Entry::value) {
        None => (Ok(Vec::new()), false),
        Some(ValueRef::List(list)) => (list.range(0, usize::MAX).map(&mut copy).collect(), false),
        Some(ValueRef::Set(set)) => (set.iter().map(&mut copy).collect(), true),
        Some(ValueRef::SortedSet(set)) => (set.iter().map(|(member, _)| copy(member)).collect(), false),
        Some(_) => return Err(CommandError::WrongType),
    };
    let mut elements = elements?;
    let names_keys = |pattern: &Pattern<'_>| matches!(pattern, Pattern::Key { .. });
    if txn.engine.tier.is_attached() && options.by.iter().chain(&options.get).any(names_keys) {
        txn.admit_load()?;
    }
    options.by.iter().try_for_each(|by| by.load_cold(txn, options.home, &elements))?;
    let keeps_order = matches!(options.by, Some(Pattern::NoKey | Pattern::Element));
    // A stored result, or a result that a script receives, must not depend on the set's internal order.
    if keeps_order && is_set && (options.store.is_some() || !txn.is_standalone()) {
        (options.by, options.alphabetic) = (None, true);
        sort_by_options(txn, &mut elements, &options, &mut budget)?;
    } else if !keeps_order {
        sort_by_options(txn, &mut elements, &options, &mut budget)?;
    } else if options.descending && !is_set {
        elements.reverse();
    }
    let selected = options.limit(elements.len());
    elements.truncate(selected.end);
    elements.drain(..selected.start);
    options.get.iter().try_for_each(|get| get.load_cold(txn, options.home, &elements))?;
    let values = elements.iter().flat_map(|element| {
        let patterns = if options.get.is_empty() { &[Pattern::Element] } else { options.get.as_slice() };
        patterns.iter().map(move |pattern| (*pattern, element))
    });
    let Some(to) = options.store else {
        reply.array(elements.len() * options.get.len().max(1));
        for (pattern, element) in values {
            let replied = pattern.with_value(txn, options.home, element, |value| match value {
                Some(value) => reply.bulk(value),
                None => reply.null(),
            });
            replied.unwrap_or_else(|error| reply.error(&error.to_string()));
        }
        return Ok(());
    };
    let values = values.map(|(pattern, element)| {
        pattern.with_value(txn, options.home, element, |value| budget.copy(value.unwrap_or_default()))?
    });
    let values: Vec<Vec<u8>> = if options.get.is_empty() { elements } else { values.collect::<Result<_, _>>()? };
    // In the replication record, each value also needs an operation code, an index and a length.
    txn.reserve_result(values.len(), values.iter().map(|value| value.len() + 12).sum())?;
    let to = txn.key(to);
    txn.clear_destination(&to, !values.is_empty());
    reply.count(values.len());
    txn.add_elements(&to, (0..).zip(values), |(index, value)| Change::ListInsert { index: *index, value });
    Ok(())
}

/// Sorts the elements by their own values or by the weights that the BY pattern selects.
fn sort_by_options(
    txn: &mut Txn<'_>,
    elements: &mut Vec<Vec<u8>>,
    options: &SortOptions<'_>,
    budget: &mut CopyBudget<'_>,
) -> CommandResult {
    let directed = |order: Ordering| if options.descending { order.reverse() } else { order };
    let by = options.by.unwrap_or(Pattern::Element);
    if options.alphabetic {
        if options.by.is_none() {
            elements.sort_unstable_by(|a, b| directed(a.cmp(b)));
            return Ok(());
        }
        let mut weighted: Vec<(Option<Vec<u8>>, Vec<u8>)> = Vec::with_capacity(elements.len());
        for element in std::mem::take(elements) {
            let copy = |weight: Option<&[u8]>| weight.map(|weight| budget.copy(weight)).transpose();
            weighted.push((by.with_value(txn, options.home, &element, copy)??, element));
        }
        // Elements without a weight come first. The sort is stable, so equal weights keep their order.
        weighted.sort_by(|(a, _), (b, _)| directed(a.cmp(b)));
        elements.extend(weighted.into_iter().map(|(_, element)| element));
        return Ok(());
    }
    let not_a_number = CommandError::Other("ERR One or more scores can't be converted into double");
    let mut weighted = Vec::with_capacity(elements.len());
    for element in std::mem::take(elements) {
        // A number ends at the first NUL byte, as C strings do in Redis.
        let number = |text: &[u8]| parse_double(text.split(|byte| *byte == 0).next().unwrap_or_default());
        let weight = by.with_value(txn, options.home, &element, |weight| weight.map_or(Some(0.0), number))?;
        let weight = weight.ok_or_else(|| not_a_number.clone())?;
        weighted.push((weight, element));
    }
    // Adding 0.0 turns -0.0 into 0.0, so that the two compare as equal.
    weighted.sort_unstable_by(|(a, first), (b, second)| {
        directed((a + 0.0).total_cmp(&(b + 0.0)).then_with(|| first.cmp(second)))
    });
    elements.extend(weighted.into_iter().map(|(_, element)| element));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_names_a_key_and_perhaps_a_field() {
        assert_eq!(Pattern::parse(b"#"), Pattern::Element);
        assert_eq!(Pattern::parse(b"nosort"), Pattern::NoKey);
        assert_eq!(Pattern::parse(b"a->*b"), Pattern::Key { prefix: b"a->", suffix: b"b", field: None });
        assert_eq!(Pattern::parse(b"a*b->"), Pattern::Key { prefix: b"a", suffix: b"b->", field: None });
        assert_eq!(Pattern::parse(b"a*b->f->g"), Pattern::Key { prefix: b"a", suffix: b"b", field: Some(b"f->g") });
    }

    #[test]
    fn a_pattern_has_a_slot_if_its_tag_comes_first() {
        assert_eq!(slot_of_pattern(b"a{tag}*"), Some(Slot::of_key(b"{tag}")));
        assert_eq!(slot_of_pattern(b"whole"), Some(Slot::of_key(b"whole")));
        for pattern in [&b"a*{tag}"[..], b"{*}", b"{}*", b"a*"] {
            assert_eq!(slot_of_pattern(pattern), None);
        }
    }
}
