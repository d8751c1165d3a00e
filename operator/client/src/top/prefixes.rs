//! Groups a sample of keys by their prefixes, without knowing how applications name them.
//!
//! A name is read word by word. A word that many keys have at that place is kept, and any other is an ID and becomes
//! `*`. An ID keeps the letters with which many IDs there begin, so `job17` becomes `job*`. Keys are then grouped by the
//! first word in which their patterns differ.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::top::{Usage, sums};

/// A word is kept if this many sampled keys have it, and a beginning if this many different IDs have it.
const SHARED_MIN: f64 = 6.0;
/// A key with this share of all bytes counts as one more key. So a few large keys are named too.
const BYTES_SHARE_PER_KEY: f64 = 0.01;
/// If a place has more shared words, such as countries or tenants, only those of [`WORD_SHARE_MIN`] are kept.
const WORDS_MAX: usize = 12;
const WORD_SHARE_MIN: f64 = 0.03;
const WORDS_READ: usize = 16;
const STEM_LETTERS_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct Group {
    pub(super) prefix: String,
    pub(super) usage: Usage,
    /// The groups into which the next differing word splits this one. They have no parts themselves.
    pub(super) parts: Vec<Self>,
}

struct Key<'a> {
    /// The words that have been read, each with the separators before it.
    pattern: Vec<String>,
    rest: &'a str,
    weight: f64,
    usage: Usage,
}

pub(super) fn groups(sample: &[(&str, Usage)]) -> Vec<Group> {
    let bytes = sample.iter().map(|(_, usage)| usage.bytes).sum::<f64>().max(1.0);
    let mut keys = Vec::from_iter(sample.iter().map(|&(rest, usage)| Key {
        pattern: Vec::new(),
        rest,
        weight: 1.0 + usage.bytes / bytes / BYTES_SHARE_PER_KEY,
        usage,
    }));
    for _ in 0..WORDS_READ {
        keys.sort_by(|one, other| one.pattern.cmp(&other.pattern));
        keys.chunk_by_mut(|one, other| one.pattern == other.pattern).for_each(read_word);
    }
    keys.sort_by(|one, other| one.pattern.cmp(&other.pattern));
    split(&keys).flat_map(named_groups).collect()
}

/// One group with its parts, or the parts instead if the group has no word to name it by.
fn named_groups(keys: &[Key<'_>]) -> Vec<Group> {
    let whole = group(keys);
    if split(keys).nth(1).is_none() {
        vec![whole]
    } else if whole.prefix.chars().all(is_separator) {
        split(keys).flat_map(named_groups).collect()
    } else {
        let parts = split(keys).map(group).filter(|part| part.prefix != whole.prefix).collect();
        vec![Group { parts, ..whole }]
    }
}

/// Extends the pattern of keys that have had the same one so far.
fn read_word(keys: &mut [Key<'_>]) {
    let words = sums(keys.iter().map(|key| (first_word(key.rest), key.weight)));
    let total: f64 = words.iter().map(|(_, weight)| weight).sum();
    let is_number = |word: &str| word.trim_start_matches(is_separator).starts_with(|it: char| it.is_ascii_digit());
    let mut kept = Vec::from_iter(words.iter().filter(|(word, weight)| *weight >= SHARED_MIN && !is_number(word)));
    if kept.len() > WORDS_MAX {
        kept.retain(|(_, weight)| *weight >= total * WORD_SHARE_MIN);
    }
    let kept = BTreeSet::from_iter(kept.into_iter().map(|(word, _)| *word));
    let ids = words.iter().map(|(word, _)| *word).filter(|word| !kept.contains(word));
    let beginnings = BTreeMap::from_iter(sums(ids.flat_map(beginnings_of).map(|beginning| (beginning, 1.0))));
    for key in keys.iter_mut().filter(|key| !key.rest.is_empty()) {
        let word = first_word(key.rest);
        key.rest = key.rest.strip_prefix(word).unwrap_or_default();
        // An ID of random bytes may begin with a separator, so that its stem looks like a word.
        if kept.contains(word) && beginnings.get(word).is_none_or(|ids| *ids < total / 4.0 || !word.contains('\\')) {
            key.pattern.push(word.to_owned());
            continue;
        }
        let stem = stem_of(word, &beginnings);
        // Separators within an ID, as in a UUID, say nothing.
        if !(stem.chars().all(is_separator) && key.pattern.last().is_some_and(|last| last.ends_with('*'))) {
            key.pattern.push(format!("{stem}*"));
        }
    }
}

/// The longest beginning that enough IDs share, and whose last letter most of them have there. Random letters differ
/// more often than that. Separators need not be shared by that many.
fn stem_of<'a>(id: &'a str, beginnings: &BTreeMap<&str, f64>) -> &'a str {
    let count = |beginning: &str| beginnings.get(beginning).copied().unwrap_or(0.0);
    let steps = beginnings_of(id).zip(beginnings_of(id).skip(1));
    let shared = steps.filter(|(shorter, longer)| {
        count(longer) * 2.0 > count(shorter) && (count(longer) >= SHARED_MIN || longer.chars().all(is_separator))
    });
    shared.last().map_or("", |(_, longer)| longer)
}

/// Each beginning of a word that has no digit, starting with the empty one. An escaped byte counts as one letter.
fn beginnings_of(word: &str) -> impl Iterator<Item = &str> {
    let next = |&len: &usize| match word.as_bytes().get(len..)? {
        [] | [b'0'..=b'9', ..] => None,
        [b'\\', b'x', ..] => Some(len + r"\xff".len()),
        _ => Some(len + 1),
    };
    std::iter::successors(Some(0), next).take(STEM_LETTERS_MAX).filter_map(|len| word.get(..len))
}

/// A backslash begins an escaped byte, which belongs to its word.
fn is_separator(character: char) -> bool {
    !character.is_ascii_alphanumeric() && character != '\\'
}

/// The first word, with the separators before it.
fn first_word(text: &str) -> &str {
    let rest = text.trim_start_matches(is_separator).trim_start_matches(|it| !is_separator(it));
    text.strip_suffix(rest).unwrap_or(text)
}

/// The words that all patterns begin with. The keys are sorted by their patterns.
fn common_words<'a>(keys: &'a [Key<'_>]) -> impl Iterator<Item = &'a str> {
    let [first, last] = [keys.first(), keys.last()].map(|key| key.into_iter().flat_map(|key| &key.pattern));
    first.zip(last).take_while(|(one, other)| one == other).map(|(word, _)| word.as_str())
}

fn split<'a, 'k>(keys: &'a [Key<'k>]) -> impl Iterator<Item = &'a [Key<'k>]> {
    let place = common_words(keys).count();
    keys.chunk_by(move |one, other| one.pattern.get(place) == other.pattern.get(place))
}

fn group(keys: &[Key<'_>]) -> Group {
    let mut prefix = String::from_iter(common_words(keys));
    let place = common_words(keys).count();
    let separator = |key: &Key<'_>| key.pattern.get(place)?.chars().next().filter(|it| is_separator(*it) && *it != '*');
    if !prefix.ends_with('*') && keys.iter().any(|key| key.pattern.len() > place || !key.rest.is_empty()) {
        let first = keys.first().and_then(separator);
        prefix.extend(first.filter(|_| keys.iter().all(|key| separator(key) == first)));
        prefix.push('*');
    }
    let mut usage = Usage::default();
    keys.iter().for_each(|key| usage += key.usage);
    Group { prefix, usage, parts: Vec::new() }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    use super::*;

    /// Fills in `<n>` with a number, `<hex>` and `<uuid>` with random digits, `<letters>` and `<bytes>` with
    /// random ones, and `<one of 50>` with one of 50 words.
    fn name(template: &str, number: u32) -> String {
        let random = |salt: u32| BuildHasherDefault::<DefaultHasher>::default().hash_one((number, salt));
        let letters =
            |seed: u32| String::from_iter((0..10).map(|at| char::from(b'a' + (random(seed + at) % 26) as u8)));
        let uuid = [(1, 32), (2, 16), (3, 16), (4, 16), (5, 48)]
            .map(|(salt, bits)| format!("{:01$x}", random(salt) >> (64 - bits), bits as usize / 4));
        let mut name = template.replace("<n>", &(100_000 + number).to_string());
        for (mark, text) in [
            ("<hex>", format!("{:016x}", random(0))),
            ("<uuid>", uuid.join("-")),
            ("<letters>", letters(10)),
            ("<bytes>", random(0).to_le_bytes().escape_ascii().to_string()),
            (
                "<one of 50>",
                format!("{}{}", char::from(b'a' + (number % 25) as u8), ["land", "stan"][number as usize % 2]),
            ),
        ] {
            name = name.replace(mark, &text);
        }
        name
    }

    /// The groups with at least 2% of the bytes, largest first, with their parts in brackets.
    fn shown(templates: &[(&str, u32, f64)]) -> String {
        fn show(mut groups: Vec<Group>, bytes: f64) -> String {
            groups.retain(|group| group.usage.bytes >= bytes / 50.0);
            groups.sort_by(|one, other| other.usage.bytes.total_cmp(&one.usage.bytes));
            let text = |Group { prefix, parts, .. }| match show(parts, bytes) {
                parts if parts.is_empty() => prefix,
                parts => format!("{prefix} [{parts}]"),
            };
            Vec::from_iter(groups.into_iter().map(text)).join(" ")
        }
        let keys = templates.iter().flat_map(|&(template, count, bytes)| {
            (0..count).map(move |number| (name(template, number), Usage { bytes, ..Usage::default() }))
        });
        let keys = Vec::from_iter(keys);
        let sample = Vec::from_iter(keys.iter().map(|(name, usage)| (name.as_str(), *usage)));
        show(groups(&sample), sample.iter().map(|(_, usage)| usage.bytes).sum())
    }

    #[test]
    fn an_application_is_one_group_however_it_names_its_keys() {
        for (template, prefix) in [
            ("report:<n>", "report:*"),
            ("report:<uuid>:page", "report:*:page"),
            ("<uuid>:cart", "*:cart"),
            ("tenant<n>/report/<hex>", "tenant*/report/*"),
            ("<one of 50>:price:<n>", "*:price:*"),
            ("{<hex>}:lock", "{*}:lock"),
            ("job<n>", "job*"),
            ("thumb<hex>", "thumb*"),
            ("search<letters>", "search*"),
            ("<hex>", "*"),
            (r"\x01\x02<bytes>", r"\x01\x02*"),
        ] {
            let expected = format!("{prefix} session:*");
            assert_eq!(shown(&[(template, 1_500, 1.0), ("session:<hex>", 60, 1.0)]), expected, "{template}");
        }
        assert_eq!(shown(&[("search<letters>", 1_500, 1.0), ("session<hex>", 60, 1.0)]), "search* session*");
    }

    #[test]
    fn applications_are_told_apart_after_a_common_prefix_and_by_a_digit() {
        assert_eq!(shown(&[(":1:views.<hex>", 900, 1.0), (":1:user.<n>", 300, 1.0)]), ":*:views.* :*:user.*");
        assert_eq!(shown(&[("<uuid>:cart", 900, 1.0), ("<n>:mail", 300, 1.0), ("lock", 9, 1.0)]), "*:cart *:mail");
        assert_eq!(shown(&[("app1:<n>", 300, 1.0), ("app2:<n>", 900, 1.0)]), "app2:* app1:*");
    }

    #[test]
    fn a_group_with_several_kinds_of_keys_stays_whole_and_shows_them() {
        let templates = [("shop:item:<n>", 400, 1.0), ("shop:cart:<n>", 300, 1.0), ("mail:<n>", 500, 1.0)];
        assert_eq!(shown(&templates), "shop:* [shop:item:* shop:cart:*] mail:*");
    }

    #[test]
    fn a_single_large_key_is_named() {
        assert_eq!(shown(&[("queue:default", 1, 5_000.0), ("user:<n>", 1_000, 1.0)]), "queue:default user:*");
    }
}
