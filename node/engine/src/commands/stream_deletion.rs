//! Streams: deleting entries that consumer groups may still refer to. XDELEX, XACKDEL and trimming.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::options::{Words, is};
use super::stream_limits::{check_pending, check_references};
use super::stream_options::{ReferencePolicy, Trim, id, split_ids};
use super::streams::change;
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::{EntryId, Key, Stream, StreamChange};
use crate::resp::ReplyBuf;

/// The reply codes for each ID.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_REFERENCED: i64 = 2;

pub(crate) fn xdelex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(CommandError::Syntax) };
    delete(txn, &txn.key(key), None, options, reply)
}

pub(crate) fn xackdel(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, group, options @ ..] = args else { return Err(CommandError::Syntax) };
    delete(txn, &txn.key(key), Some(group), options, reply)
}

/// Executes XDELEX or XACKDEL. With a group, only the group's pending entries are deleted, and they are acknowledged
/// first.
fn delete(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    group: Option<&[u8]>,
    options: &[&[u8]],
    reply: &mut ReplyBuf,
) -> CommandResult {
    let exists = txn.stream(key)?.is_some_and(|stream| group.is_none_or(|name| stream.group(name).is_some()));
    let (references, ids) = parse(options)?;
    if !exists {
        reply.array(ids.len());
        ids.iter().for_each(|_| reply.integer(NOT_FOUND));
        return Ok(());
    }
    let ids: Vec<EntryId> = ids.iter().map(|text| id(text, 0)).collect::<Result<_, _>>()?;
    check_pending(txn, ids.len(), (group.unwrap_or_default(), b""))?;
    check_references(txn, key, references)?;
    let mut deleted = BTreeSet::new();
    reply.array(ids.len());
    for id in ids {
        if let Some(group) = group {
            if txn.stream(key)?.and_then(|stream| stream.group(group)?.pending.get(id)).is_none() {
                reply.integer(NOT_FOUND);
                continue;
            }
            change(txn, key, StreamChange::PendingDelete { group, id });
        }
        if references == ReferencePolicy::Delete {
            delete_references(txn, key, id..=id, |_, _| true)?;
        }
        let stream = txn.stream(key)?.ok_or(CommandError::NoSuchKey)?;
        reply.integer(match () {
            () if references == ReferencePolicy::OnlyAcked && stream.is_referenced(id) => STILL_REFERENCED,
            () if stream.contains(id) && deleted.insert(id) || group.is_some() => DELETED,
            () => NOT_FOUND,
        });
    }
    // Apply the deletions last, so that they are consecutive and produce a single keyspace event.
    txn.set_command_name("xdel");
    deleted.into_iter().for_each(|id| change(txn, key, StreamChange::Delete { id }));
    Ok(())
}

fn parse<'a, 'b>(mut rest: Words<'a, 'b>) -> Result<(ReferencePolicy, Words<'a, 'b>), CommandError> {
    const BAD_COUNT: &str = "ERR Number of IDs must be a positive integer";
    const TOO_FEW: &str = "ERR The `numids` parameter must match the number of arguments";
    let mut references = None;
    let mut ids: Words<'a, 'b> = &[];
    loop {
        match rest {
            [] if !ids.is_empty() => return Ok((references.unwrap_or_default(), ids)),
            [word, count, tail @ ..] if is(word, "IDS") => (ids, rest) = split_ids(count, tail, BAD_COUNT, TOO_FEW)?,
            [word, tail @ ..] if references.is_none() => {
                (references, rest) = (Some(ReferencePolicy::parse(word).ok_or(CommandError::Syntax)?), tail);
            }
            _ => return Err(CommandError::Syntax),
        }
    }
}

/// Trims the stream, and returns how many entries were removed. The caller must call [`check_references`] before its
/// first change.
pub(super) fn trim(txn: &mut Txn<'_>, key: &Key<'_>, by: &Trim) -> Result<usize, CommandError> {
    let Some(stream) = txn.stream(key)? else { return Ok(0) };
    let Some((count, last)) = by.count_surplus(stream) else { return Ok(0) };
    let &Stream { last_id, added, deleted_max, .. } = stream;
    let is_prefix =
        by.references != ReferencePolicy::OnlyAcked || stream.oldest(usize::MAX, last) == Some((count, last));
    let before = last.next().filter(|_| is_prefix);
    let scattered: Vec<EntryId> = if before.is_none() { by.surplus(stream).collect() } else { Vec::new() };
    if by.references == ReferencePolicy::Delete {
        delete_references(txn, key, EntryId::MIN..=last, Stream::contains)?;
    }
    match before {
        Some(before) => change(txn, key, StreamChange::Trim { before }),
        None => txn.with_command_name("xtrim", |txn| {
            scattered.into_iter().for_each(|id| change(txn, key, StreamChange::Delete { id }));
            // Restore `deleted_max`, the highest deleted ID, since trimmed entries must not count as deleted.
            change(txn, key, StreamChange::Meta { last_id, added, deleted_max });
        }),
    }
    Ok(count)
}

/// Removes the IDs in `range` that `is_chosen` accepts from the pending entries of all groups.
fn delete_references(
    txn: &mut Txn<'_>,
    key: &Key<'_>,
    range: RangeInclusive<EntryId>,
    is_chosen: fn(&Stream, EntryId) -> bool,
) -> CommandResult {
    let Some(stream) = txn.stream(key)? else { return Ok(()) };
    let by_group = stream.groups().filter_map(|(name, group)| {
        let pending = group.pending.range(*range.start(), *range.end()).map(|(id, _)| id);
        let ids: Vec<EntryId> = pending.filter(|id| is_chosen(stream, *id)).collect();
        (!ids.is_empty()).then(|| (name.to_vec(), ids))
    });
    for (group, ids) in by_group.collect::<Vec<_>>() {
        ids.into_iter().for_each(|id| change(txn, key, StreamChange::PendingDelete { group: &group, id }));
    }
    Ok(())
}
