//! List commands.

use super::options::{int, is, non_negative, rank_range, signed_count};
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::invariant::OrBug;
use crate::keyspace::{Entry, Item, Key, ListRef, ValueRef};
use crate::record::Change;
use crate::resp::ReplyBuf;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Left,
    Right,
}

impl End {
    fn pop_name(self) -> &'static str {
        if self == Self::Left { "lpop" } else { "rpop" }
    }

    fn parse(word: &[u8]) -> Result<Self, CommandError> {
        match () {
            () if is(word, "LEFT") => Ok(Self::Left),
            () if is(word, "RIGHT") => Ok(Self::Right),
            () => Err(CommandError::Syntax),
        }
    }
}

pub(crate) fn lpush(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    push(txn, args, End::Left, false, reply)
}

pub(crate) fn rpush(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    push(txn, args, End::Right, false, reply)
}

pub(crate) fn lpushx(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    push(txn, args, End::Left, true, reply)
}

pub(crate) fn rpushx(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    push(txn, args, End::Right, true, reply)
}

fn push(txn: &mut Txn<'_>, args: &[&[u8]], end: End, only_present: bool, reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, values @ ..] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let Some(len) = txn.list(&key)?.map(|list| list.len()).or((!only_present).then_some(0)) else {
        reply.integer(0);
        return Ok(());
    };
    for (value, len) in values.iter().zip(len..) {
        push_one(txn, &key, end, len, value);
    }
    reply.count(len + values.len());
    Ok(())
}

pub(crate) fn lpop(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    pop(txn, args, End::Left, reply)
}

pub(crate) fn rpop(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    pop(txn, args, End::Right, reply)
}

fn pop(txn: &mut Txn<'_>, args: &[&[u8]], end: End, reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(CommandError::Syntax) };
    let count = match options {
        [] => None,
        [count] => Some(non_negative(count)?),
        _ => return Err(CommandError::Arity(end.pop_name())),
    };
    let key = txn.key(key);
    let Some(list) = txn.list(&key)? else {
        match count {
            None => reply.null(),
            Some(_) => reply.null_array(),
        }
        return Ok(());
    };
    let len = list.len();
    let taken = count.unwrap_or(1).min(len);
    if count.is_some() {
        reply.array(taken);
    }
    let from = match end {
        _ if taken == 1 => {
            let index = if end == End::Left { 0 } else { len - 1 };
            list.get(index).into_iter().for_each(|value| reply.bulk(&value.text()));
            index
        }
        End::Left => {
            list.range(0, taken).for_each(|value| reply.bulk(&value.text()));
            0
        }
        End::Right => {
            list.range_rev(len - taken, len).for_each(|value| reply.bulk(&value.text()));
            len - taken
        }
    };
    txn.set_command_name(end.pop_name());
    remove(txn, &key, from, taken);
    Ok(())
}

pub(crate) fn llen(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    reply.count(txn.list(&key)?.map_or(0, |list| list.len()));
    Ok(())
}

pub(crate) fn lrange(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, start, end] = args else { return Err(CommandError::Syntax) };
    let start = int(start)?;
    let end = int(end)?;
    let key = txn.key(key);
    let list = txn.list(&key)?;
    let range = rank_range(start, end, list.map_or(0, |list| list.len()));
    reply.array(range.len());
    list.into_iter().flat_map(|list| list.range(range.start, range.end)).for_each(|value| reply.bulk(&value.text()));
    Ok(())
}

pub(crate) fn lindex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, index] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let Some(list) = txn.list(&key)? else {
        reply.null();
        return Ok(());
    };
    let index = int(index)?;
    match resolve_index(index, list.len()).and_then(|index| list.get(index)) {
        Some(value) => reply.bulk(&value.text()),
        None => reply.null(),
    }
    Ok(())
}

pub(crate) fn lset(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, index, value] = args else { return Err(CommandError::Syntax) };
    let key = txn.key(key);
    let len = txn.list(&key)?.ok_or(CommandError::NoSuchKey)?.len();
    let index = resolve_index(int(index)?, len).filter(|&index| index < len).ok_or(CommandError::IndexOutOfRange)?;
    txn.apply(&key, &Change::ListReplace { index: index as u64, value });
    reply.ok();
    Ok(())
}

pub(crate) fn linsert(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, side, pivot, value] = args else { return Err(CommandError::Syntax) };
    let offset = match () {
        () if is(side, "BEFORE") => 0,
        () if is(side, "AFTER") => 1,
        () => return Err(CommandError::Syntax),
    };
    let key = txn.key(key);
    let Some(list) = txn.list(&key)? else {
        reply.integer(0);
        return Ok(());
    };
    let pivot = Item::of(pivot);
    let len = list.len();
    let found = list.range(0, usize::MAX).position(|element| element == pivot);
    match found {
        None => reply.integer(-1),
        Some(at) => {
            txn.apply(&key, &Change::ListInsert { index: (at + offset) as u64, value });
            reply.count(len + 1);
        }
    }
    Ok(())
}

pub(crate) fn lrem(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, count, value] = args else { return Err(CommandError::Syntax) };
    let count = signed_count(count)?;
    let limit = if count == 0 { usize::MAX } else { usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX) };
    let key = txn.key(key);
    let value = &Item::of(value);
    let found: Vec<usize> = match txn.list(&key)? {
        None => Vec::new(),
        Some(list) if count >= 0 => {
            let equal = list.range(0, usize::MAX).enumerate().filter(|(_, element)| element == value);
            equal.map(|(index, _)| index).take(limit).collect()
        }
        Some(list) => {
            let last = list.len() - 1;
            let equal = list.range_rev(0, usize::MAX).enumerate().filter(|(_, element)| element == value);
            let mut found: Vec<usize> = equal.map(|(from_end, _)| last - from_end).take(limit).collect();
            found.reverse();
            found
        }
    };
    // Remove from back to front, so that the remaining indexes stay valid.
    for &index in found.iter().rev() {
        remove(txn, &key, index, 1);
    }
    reply.count(found.len());
    Ok(())
}

pub(crate) fn ltrim(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, start, end] = args else { return Err(CommandError::Syntax) };
    let start = int(start)?;
    let end = int(end)?;
    let key = txn.key(key);
    if let Some(len) = txn.list(&key)?.map(|list| list.len()) {
        let kept = rank_range(start, end, len);
        if kept.is_empty() {
            txn.apply(&key, &Change::Del);
        } else {
            remove(txn, &key, kept.end, len - kept.end);
            remove(txn, &key, 0, kept.start);
        }
    }
    reply.ok();
    Ok(())
}

pub(crate) fn lpos(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, value, options @ ..] = args else { return Err(CommandError::Syntax) };
    let mut rank = 1;
    let mut count = None;
    let mut compared_max = usize::MAX;
    let mut rest = options;
    loop {
        rest = match rest {
            [] => break,
            [word, number, tail @ ..] if is(word, "RANK") => {
                rank = signed_count(number)?;
                if rank == 0 {
                    return Err(CommandError::Other(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
                         or use negative to start from the end of the list",
                    ));
                }
                tail
            }
            [word, number, tail @ ..] if is(word, "COUNT") => {
                let negative = |_| CommandError::Other("ERR COUNT can't be negative");
                count = Some(non_negative(number).map_err(negative)?);
                tail
            }
            [word, number, tail @ ..] if is(word, "MAXLEN") => {
                let negative = |_| CommandError::Other("ERR MAXLEN can't be negative");
                compared_max = match non_negative(number).map_err(negative)? {
                    0 => usize::MAX,
                    max => max,
                };
                tail
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let key = txn.key(key);
    let value = &Item::of(value);
    let limit = match count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };
    let skipped = usize::try_from(rank.unsigned_abs()).unwrap_or(usize::MAX) - 1;
    let found: Vec<usize> = match txn.list(&key)? {
        None => Vec::new(),
        Some(list) if rank > 0 => {
            let compared = list.range(0, compared_max).enumerate();
            compared.filter(|(_, element)| element == value).map(|(at, _)| at).skip(skipped).take(limit).collect()
        }
        Some(list) => {
            let last = list.len() - 1;
            let compared = list.range_rev(0, usize::MAX).take(compared_max).enumerate();
            let equal = compared.filter(|(_, element)| element == value).map(|(from_end, _)| last - from_end);
            equal.skip(skipped).take(limit).collect()
        }
    };
    match (count, found.first()) {
        (None, None) => reply.null(),
        (None, Some(&first)) => reply.count(first),
        (Some(_), _) => {
            reply.array(found.len());
            found.iter().for_each(|&at| reply.count(at));
        }
    }
    Ok(())
}

pub(crate) fn lmove(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, from, to, from_end, to_end] = args else { return Err(CommandError::Syntax) };
    move_element(txn, (from, End::parse(from_end)?), (to, End::parse(to_end)?), reply)
}

pub(crate) fn rpoplpush(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, from, to] = args else { return Err(CommandError::Syntax) };
    move_element(txn, (from, End::Right), (to, End::Left), reply)
}

fn move_element(
    txn: &mut Txn<'_>,
    (from, from_end): (&[u8], End),
    (to, to_end): (&[u8], End),
    reply: &mut ReplyBuf,
) -> CommandResult {
    let shifts_source = from == to && to_end == End::Left;
    let from = txn.key(from);
    let to = txn.key(to);
    let Some(list) = txn.list(&from)? else {
        reply.null();
        return Ok(());
    };
    let at = if from_end == End::Left { 0 } else { list.len() - 1 };
    let value = list.get(at).map(|value| value.text().to_vec()).or_bug();
    let len = txn.list(&to)?.map_or(0, |list| list.len());
    txn.set_command_name(if to_end == End::Left { "lpush" } else { "rpush" });
    // Push before popping, so that a one-element list that is rotated never becomes empty and keeps its expiry.
    push_one(txn, &to, to_end, len, &value);
    txn.set_command_name(from_end.pop_name());
    remove(txn, &from, if shifts_source { at + 1 } else { at }, 1);
    reply.bulk(&value);
    Ok(())
}

fn push_one(txn: &mut Txn<'_>, key: &Key<'_>, end: End, len: usize, value: &[u8]) {
    let index = if end == End::Left { 0 } else { len as u64 };
    txn.apply(key, &Change::ListInsert { index, value });
}

fn remove(txn: &mut Txn<'_>, key: &Key<'_>, index: usize, count: usize) {
    if count > 0 {
        txn.apply(key, &Change::ListRemove { index: index as u64, count: count as u64 });
    }
}

/// Resolves an index that may be negative, counting from the end. Returns `None` if it is before the start.
fn resolve_index(index: i64, len: usize) -> Option<usize> {
    let index = if index < 0 { index.checked_add(i64::try_from(len).ok()?)? } else { index };
    usize::try_from(index).ok()
}

impl Txn<'_> {
    pub(crate) fn list(&mut self, key: &Key<'_>) -> Result<Option<ListRef<'_>>, CommandError> {
        match self.entry(key).map(Entry::value) {
            None => Ok(None),
            Some(ValueRef::List(list)) => Ok(Some(list)),
            Some(_) => Err(CommandError::WrongType),
        }
    }
}
