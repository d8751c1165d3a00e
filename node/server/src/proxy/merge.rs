//! Merges the replies of several members into the reply of one server.

use std::borrow::Cow;
use std::cmp::Reverse;

use ringmaster_engine::{Merge, parse_int, slot_of_scan};
use ringmaster_ring::frames::ReplyFramer;
use ringmaster_ring::{Slot, SlotRange};
use ringmaster_runtime::env::boot_now;

use super::info::{in_cluster_mode, merge_info, of_every_member};

pub(crate) const OK: &[u8] = b"+OK\r\n";
/// How many log entries a request without a count returns.
const LOG_ENTRIES: i64 = 10;

/// A [`Merge`] strategy, with the details of the request that it needs.
#[derive(Debug)]
pub(crate) enum Join {
    Plain(Merge),
    /// For each reply, the positions of its elements.
    ByKey(Vec<Vec<usize>>),
    Newest(usize),
    /// Like [`Merge::Info`], for a cluster client with a sidecar.
    ClusterInfo,
    /// The keys of all replies that are in these slots.
    KeysIn(SlotRange),
    /// The same for one reply to SCAN. If its cursors follow the slots, the scan ends after these.
    Page {
        slots: SlotRange,
        is_by_slot: bool,
    },
    /// Each reply is an EXEC's. For each queued command: the (reply, element) indices of its results, and how to merge
    /// them.
    Transaction(Vec<(Vec<(usize, usize)>, Join)>),
}

impl Join {
    pub(crate) const ONE: Self = Self::Plain(Merge::Same);

    /// The strategy for a request that is sent unchanged to several members.
    pub(crate) fn of(merge: Merge, args: &[&[u8]]) -> Self {
        if merge != Merge::Newest {
            return Self::Plain(merge);
        }
        let count = args.get(2).and_then(|count| parse_int(count)).unwrap_or(LOG_ENTRIES);
        Self::Newest(usize::try_from(count).unwrap_or(usize::MAX))
    }

    /// Whether even the reply of a single member is changed.
    pub(super) fn rewrites_replies(&self) -> bool {
        matches!(self, Self::ClusterInfo | Self::KeysIn(_) | Self::Page { .. })
    }

    /// What counts of the reply of an optional member. An empty result is skipped.
    pub(super) fn of_optional(&self, reply: Vec<u8>) -> Vec<u8> {
        match self {
            _ if reply.is_empty() || is_error(&reply) => Vec::new(),
            Self::Plain(Merge::Info) | Self::ClusterInfo => {
                text_like(&reply, of_every_member(&lossy(text(&reply))).as_bytes())
            }
            _ => reply,
        }
    }

    pub(crate) fn apply(&self, replies: &[&[u8]]) -> Vec<u8> {
        let all = || replies.iter().copied();
        let first = all().next().unwrap_or_default();
        let error = all().find(|reply| is_error(reply));
        let success = all().find(|reply| !is_error(reply));
        let are_arrays = first.starts_with(b"*");
        match (self, error) {
            (Self::Plain(Merge::AnySuccess), _) => success.unwrap_or(first).to_vec(),
            // Some slots have executed their commands, so the client has to learn which ones failed.
            (Self::Transaction(commands), _) if success.is_some() => {
                let results: Vec<_> = all().map(elements).collect();
                let answer = |&(reply, element): &(usize, usize)| {
                    results.get(reply)?.get(element).or(replies.get(reply)).copied()
                };
                let merged = commands
                    .iter()
                    .map(|(answers, join)| join.apply(&answers.iter().filter_map(answer).collect::<Vec<_>>()));
                array(&merged.collect::<Vec<_>>())
            }
            (_, Some(error)) => error.to_vec(),
            (Self::Plain(Merge::Sum), _) => format!(":{}\r\n", all().map(number).sum::<i64>()).into_bytes(),
            (Self::Plain(Merge::Min), _) if are_arrays => {
                let least = |a, b| std::cmp::min_by_key(a, b, |reply: &&[u8]| number(reply));
                let columns =
                    all().map(elements).reduce(|a, b| a.into_iter().zip(b).map(|(a, b)| least(a, b)).collect());
                array(&columns.unwrap_or_default())
            }
            (Self::Plain(Merge::Min), _) => all().min_by_key(|reply| number(reply)).unwrap_or(first).to_vec(),
            (Self::Plain(Merge::Concat), _) if are_arrays => array(&all().flat_map(elements).collect::<Vec<_>>()),
            (Self::Plain(Merge::Concat), _) => text_like(first, &all().map(text).collect::<Vec<_>>().concat()),
            (Self::Plain(Merge::Info) | Self::ClusterInfo, _) => {
                let texts: Vec<_> = all().map(|reply| lossy(text(reply))).collect();
                let merged = merge_info(&texts.iter().map(|text| &**text).collect::<Vec<_>>());
                text_like(
                    first,
                    if let Self::ClusterInfo = self { in_cluster_mode(&merged) } else { merged }.as_bytes(),
                )
            }
            (Self::Plain(Merge::Random), _) => {
                let found: Vec<_> = all().filter(|reply| !matches!(*reply, b"$-1\r\n" | b"_\r\n")).collect();
                let chosen = usize::try_from(boot_now().0 / 1_000).unwrap_or(0).checked_rem(found.len());
                chosen.and_then(|chosen| found.get(chosen)).unwrap_or(&first).to_vec()
            }
            (Self::KeysIn(slots), _) => keys_in(&[*slots], replies),
            (Self::Page { slots, is_by_slot }, _) if let [cursor, keys] = elements(first)[..] => {
                let is_over = *is_by_slot && slot_of_scan(text(cursor)).is_some_and(|slot| slot > slots.last);
                array(&[if is_over { b"$1\r\n0\r\n" } else { cursor }, &keys_in(&[*slots], &[keys])])
            }
            (Self::ByKey(positions), _) => {
                let mut values: Vec<_> = positions.iter().flatten().zip(all().flat_map(elements)).collect();
                values.sort_unstable_by_key(|(position, _)| **position);
                array(&values.into_iter().map(|(_, value)| value).collect::<Vec<_>>())
            }
            (Self::Newest(count), _) if are_arrays => {
                let mut entries: Vec<_> = all().flat_map(elements).collect();
                entries.sort_by_cached_key(|entry| Reverse(time_of(entry)));
                entries.truncate(*count);
                array(&entries)
            }
            _ => first.to_vec(),
        }
    }
}

pub(crate) fn is_error(reply: &[u8]) -> bool {
    reply.starts_with(b"-")
}

/// The timestamp of a log entry: the field after the id for SLOWLOG, and the last field for ACL LOG.
fn time_of(entry: &[u8]) -> i64 {
    match elements(entry).as_slice() {
        [_, time, _, _, _, _] => number(time),
        fields => fields.last().map_or(0, |time| number(time)),
    }
}

pub(super) fn array(elements: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut array = format!("*{}\r\n", elements.len()).into_bytes();
    elements.iter().for_each(|element| array.extend_from_slice(element.as_ref()));
    array
}

/// One array of those keys in `arrays` that are in `slots`.
pub(super) fn keys_in(slots: &[SlotRange], arrays: &[&[u8]]) -> Vec<u8> {
    let keys = arrays.iter().copied().flat_map(elements);
    array(&keys.filter(|key| slots.iter().any(|range| range.contains(Slot::of_key(text(key))))).collect::<Vec<_>>())
}

/// The content of a bulk or verbatim string.
pub(super) fn text(reply: &[u8]) -> &[u8] {
    let body = reply.splitn(2, |byte| *byte == b'\n').nth(1).and_then(|body| body.strip_suffix(b"\r\n"));
    let skipped = if reply.starts_with(b"=") { "txt:".len() } else { 0 };
    body.and_then(|body| body.get(skipped..)).unwrap_or_default()
}

/// Like [`String::from_utf8_lossy`], which takes ten times as long for valid text.
fn lossy(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed)
}

/// A string of the same type as `model`.
fn text_like(model: &[u8], text: &[u8]) -> Vec<u8> {
    let (kind, format) = if model.starts_with(b"=") { ('=', "txt:") } else { ('$', "") };
    [format!("{kind}{}\r\n{format}", format.len() + text.len()).as_bytes(), text, b"\r\n"].concat()
}

/// The value of an integer reply, or 0 for any other reply.
pub(super) fn number(reply: &[u8]) -> i64 {
    reply.strip_prefix(b":").and_then(|text| text.strip_suffix(b"\r\n")).and_then(parse_int).unwrap_or(0)
}

/// The elements of an array.
pub(super) fn elements(array: &[u8]) -> Vec<&[u8]> {
    let begin = array.iter().position(|byte| *byte == b'\n').map_or(array.len(), |end| end.saturating_add(1));
    let mut frames = ReplyFramer::default();
    let mut elements = Vec::new();
    let mut first = begin;
    let mut at = begin;
    while let Ok(Some(piece)) = frames.next(array.get(at..).unwrap_or_default()) {
        at = at.saturating_add(piece.len);
        if piece.ends {
            elements.push(array.get(first..at).unwrap_or_default());
            first = at;
        }
    }
    elements
}

#[cfg(test)]
mod tests {
    use super::Join::{ByKey, Newest, Plain, Transaction};
    use super::*;

    #[test]
    fn replies_to_parts_become_one() {
        let batch = || Transaction(vec![(vec![(1, 0)], Join::ONE), (vec![(0, 0), (1, 1)], Plain(Merge::Sum))]);
        // A space stands for the end of a line.
        for (join, replies, expected) in [
            (Plain(Merge::Sum), &[":2 ", ":40 "][..], ":42 "),
            (ByKey(vec![vec![2, 0], vec![1]]), &["*2 $1 c $-1 ", "*1 $3 b  "], "*3 $-1 $3 b  $1 c "),
            (Plain(Merge::Concat), &["*1 $1 a ", "*0 ", "*1 $1 b "], "*2 $1 a $1 b "),
            (Plain(Merge::Concat), &["=5 txt:a ", "=4 txt: ", "=5 txt:b "], "=6 txt:ab "),
            (Plain(Merge::Min), &["*2 :1 :1 ", "*2 :1 :0 "], "*2 :1 :0 "),
            (Plain(Merge::Min), &[":10 ", ":9 "], ":9 "),
            (Plain(Merge::Random), &["$-1 ", "$1 a "], "$1 a "),
            (Plain(Merge::Random), &["$-1 ", "$-1 "], "$-1 "),
            (Join::ONE, &["+OK ", "-OOM ", "+OK "], "-OOM "),
            (Plain(Merge::AnySuccess), &["-OOM ", "+OK "], "+OK "),
            (Plain(Merge::AnySuccess), &["-OOM ", "-OOM "], "-OOM "),
            (Newest(2), &["*2 %1 +t :7 %1 +t :1 ", "*1 %1 +t :9 "], "*2 %1 +t :9 %1 +t :7 "),
            (batch(), &["*1 :1 ", "*2 +OK :2 "], "*2 +OK :3 "),
            (batch(), &["-OOM ", "*2 +OK :2 "], "*2 +OK -OOM "),
            (batch(), &["-OOM ", "-OOM "], "-OOM "),
        ] {
            let replies: Vec<String> = replies.iter().map(|reply| reply.replace(' ', "\r\n")).collect();
            let merged = join.apply(&replies.iter().map(String::as_bytes).collect::<Vec<_>>());
            assert_eq!(String::from_utf8(merged).unwrap().replace("\r\n", " "), expected, "{join:?}");
        }
    }
}
