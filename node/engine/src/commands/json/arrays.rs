//! The commands for arrays.

use ringmaster_json::{Kind, Node, Normalized, normalize};

use super::{NO_KEY, ROOT, Target, document};
use crate::commands::options::{clamped_byte_range, int};
use crate::commands::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::resp::ReplyBuf;

/// Equal values differ in length only by the spelling of their numbers. JSON.ARRINDEX skips elements that are this many
/// times shorter than its value, because each comparison reads the whole value.
const SPELLING_FACTOR: usize = 64;

pub(crate) fn json_arrlen(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let target = Target::of(txn, args)?;
    let Some(document) = document(txn, &target.key)? else { return target.reply_absent(reply) };
    target
        .read(target.select(document.text())?, Kind::Array, reply, |array, reply| reply.count(array.children().count()))
}

/// `key path value [start [stop]]`. The search ends before `stop`, or with 0 at the end.
pub(crate) fn json_arrindex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, path, value, bounds @ ..] = args else { return Err(CommandError::Syntax) };
    let (start, stop) = match bounds {
        [] => (0, 0),
        [start] => (int(start)?, 0),
        [start, stop] => (int(start)?, int(stop)?),
        _ => return Err(CommandError::Syntax),
    };
    let target = Target::new(txn, key, path)?;
    let value = normalize(value)?.text;
    let nodes = target.select(document(txn, &target.key)?.ok_or(NO_KEY)?.text())?;
    target.read(nodes, Kind::Array, reply, |array, reply| {
        let len = array.children().count() as i64;
        let range = from_end(start, len).min(len - 1)..if stop == 0 { len } else { from_end(stop, len) };
        let is_found = |(index, element): &(i64, Node<'_>)| {
            range.contains(index)
                && value.len() <= SPELLING_FACTOR * element.text.len()
                && element.equals(Node::root(&value))
        };
        reply.integer((0..).zip(array.children()).find(is_found).map_or(-1, |(index, _)| index));
    })
}

/// `key path value…`.
pub(crate) fn json_arrappend(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, path, values @ ..] = args else { return Err(CommandError::Syntax) };
    insert(txn, &Target::new(txn, key, path)?, None, values, reply)
}

/// `key path index value…`.
pub(crate) fn json_arrinsert(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, path, index, values @ ..] = args else { return Err(CommandError::Syntax) };
    insert(txn, &Target::new(txn, key, path)?, Some(int(index)?), values, reply)
}

/// `key [path [index]]`. An index beyond either end stands for that end.
pub(crate) fn json_arrpop(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let (key, path, index) = match *args {
        [_, key] => (key, ROOT, -1),
        [_, key, path] => (key, path, -1),
        [_, key, path, index] => (key, path, int(index)?),
        _ => return Err(CommandError::Syntax),
    };
    let target = Target::new(txn, key, path)?;
    let popped = target.edit(txn, &[Kind::Array], |array, edits| {
        let len = array.children().count() as i64;
        let element = array.element(from_end(index, len).min(len - 1).max(0));
        edits.remove(Vec::from_iter(element));
        Ok(element.map(|element| element.text.to_vec()))
    })?;
    target.reply(popped.into_iter().map(Option::flatten).collect(), reply, |reply, text| reply.bulk(&text));
    Ok(())
}

/// `key path start stop`. It keeps the elements from `start` through `stop`.
pub(crate) fn json_arrtrim(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, key, path, start, stop] = args else { return Err(CommandError::Syntax) };
    let target = Target::new(txn, key, path)?;
    let start = int(start)?;
    let stop = int(stop)?;
    let lengths = target.edit(txn, &[Kind::Array], |array, edits| {
        let kept = clamped_byte_range(start, stop, array.children().count());
        // Only the two ends are cut, so that an array inside the rest can be trimmed too.
        let mut elements = array.children().skip(kept.start).take(kept.len()).map(Node::range);
        let first = elements.next().unwrap_or(array.last_offset()..array.last_offset());
        edits.replace(array.start + 1..first.start, &[])?;
        edits.replace(elements.last().unwrap_or(first).end..array.last_offset(), &[])?;
        Ok(kept.len())
    })?;
    target.reply(lengths, reply, ReplyBuf::count);
    Ok(())
}

/// Inserts values before an index, or at the end.
fn insert(
    txn: &mut Txn<'_>,
    target: &Target<'_>,
    index: Option<i64>,
    values: &[&[u8]],
    reply: &mut ReplyBuf,
) -> CommandResult {
    let values: Vec<Normalized> = values.iter().map(|value| normalize(value)).collect::<Result<_, _>>()?;
    let deepest = values.iter().max_by_key(|value| value.depth).ok_or(CommandError::Syntax)?;
    let text = values.iter().map(|value| &value.text[..]).collect::<Vec<_>>().join(&b',');
    let lengths = target.edit(txn, &[Kind::Array], |array, edits| {
        deepest.check_depth(array.depth + 1)?;
        let len = array.children().count();
        match index.filter(|index| *index != len as i64).map(|index| array.element(index)) {
            None => edits.append(array, &[&text])?,
            Some(Some(next)) => edits.replace(next.start..next.start, &[&text, b","])?,
            Some(None) => return Err(CommandError::Other("ERR index out of bounds")),
        }
        Ok(len + values.len())
    })?;
    target.reply(lengths, reply, ReplyBuf::count);
    Ok(())
}

/// Counts a negative index from the end.
fn from_end(index: i64, len: i64) -> i64 {
    if index < 0 { index + len } else { index }
}
